"""A redrive never undoes a later event of its key, unless the operator says so."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.support import naming
from tests.support.waiting import wait_until_equal

from sixfold import ALL, Batch, Context, EffectivelyOnce, Event, PermanentError, Retry, TableSpec, function
from sixfold.bus.base import Bus, BusUnavailableError, Cleanup, NewRecord, Placement, TopicPartition, TopicSpec
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.machine.clock import SystemClock
from sixfold.process import Process
from sixfold.testing import Harness, simulation
from sixfold.testing.harness import LIMITS
from sixfold.worker import lifecycle
from sixfold.worker.failures import dead_letters
from sixfold.worker.failures.dead_letters import DeadLetter, DeadLetters
from sixfold.worker.processing import redrive_order
from sixfold_events.records.type_registry import TypeRegistry


class Moved(Event, type="home.moved", key="person"):
    person: str
    number: int
    is_test: bool = False


class Renamed(Event, type="home.renamed", key="person"):
    person: str
    number: int
    is_test: bool = False


class Registry:
    """A function that writes to an outside database, and fails for the numbers in `broken`."""

    def __init__(self, **options: Any) -> None:
        self.broken: set[int] = set()
        self.handled: list[int] = []

        async def handle(event: Moved | Renamed, ctx: Context) -> None:
            if event.number in self.broken:
                raise PermanentError(f"broken {event.number}")
            self.handled.append(event.number)

        async def handle_batch(events: Any, ctx: Any) -> None:
            for index, event in enumerate(events):
                try:
                    await handle(event, ctx)
                except PermanentError as error:
                    ctx.fail(index, error)

        declare = function(name="register", on=(Moved, Renamed), filter={"value": {"is_test": [False]}}, **options)
        self.function: AnyFunction = declare(handle_batch if "batch" in options else handle)
        self.harness = Harness(
            self.function,
            topics=[TopicSpec(name=name, partitions=2) for name in ("home.moved", "home.renamed")],
            limits=dataclasses.replace(LIMITS, topics_s=0.02),
            clock=SystemClock(),
            allow_dead_letters=True,
        )

    async def publish(self, *events: Event) -> None:
        for event in events:
            await self.harness.publish(event)
        await self.harness.until_idle()

    async def list_waiting(self, target: AnyFunction | None = None) -> dict[int, DeadLetter]:
        async with DeadLetters(self.harness.bus, target or self.function) as letters:
            return {listed.number: listed.letter async for listed in letters.iter_letters()}

    async def redrive(self, numbers: Any = None, target: AnyFunction | None = None, **options: Any) -> Sequence[int]:
        target = target or self.function
        bus = self.harness.bus
        async with DeadLetters(bus, target) as letters:
            result = await letters.redrive(numbers, **({"rate_per_s": 1000} | options))

        async def read_lag() -> int:
            return sum((await bus.lag(target.name, [target.retry_topic])).values())

        await wait_until_equal(read_lag, 0)
        await self.harness.until_idle()
        return result.sent


def get_number(letter: DeadLetter) -> int:
    return int(letter.error_message.split()[-1])


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    "options",
    [{}, {"ordering": "key", "concurrency": 4}, {"batch": Batch(size=5, window_s=0.01)}, {"ordering": "time"}],
    ids=str,
)
async def test_a_letter_is_handled_unless_a_later_event_of_its_key_was(options: dict[str, Any], seed: int) -> None:
    rng = random.Random(seed)
    registry = Registry(**options)
    people: dict[int, str] = {}
    expected: list[int] = []
    async with registry.harness:
        for first in range(0, 32, 8):
            classes: list[type[Moved | Renamed]] = [Moved, Renamed]
            events = [
                rng.choice(classes)(person=rng.choice("abcde"), number=number, is_test=rng.random() < 0.2)
                for number in range(first, first + 8)
            ]
            people |= {event.number: event.person for event in events if not event.is_test}
            registry.broken = {event.number for event in events if rng.random() < 0.7}
            await registry.publish(*events)
            expected += [event.number for event in events if event.number in people.keys() - registry.broken]

            registry.broken = set()
            waiting = await registry.list_waiting()
            selected = {number: get_number(letter) for number, letter in waiting.items() if rng.random() < 0.7}
            await registry.redrive(selected, redrives_max=1)
            for number in sorted(selected.values()):
                if not any(other > number and people[other] == people[number] for other in expected):
                    expected.append(number)
            assert sorted(registry.handled) == sorted(expected)
            assert set(map(get_number, (await registry.list_waiting()).values())) == people.keys() - expected
    for person in "abcde":
        numbers = [number for number in registry.handled if people[number] == person]
        assert numbers == sorted(numbers)


async def test_a_skipped_letter_keeps_its_error_and_can_be_forced() -> None:
    registry = Registry()
    registry.broken = {0}
    async with registry.harness:
        await registry.publish(Moved(person="a", number=0), Renamed(person="a", number=1))
        (before,) = (await registry.list_waiting()).values()
        registry.broken = set()
        with capture_logs() as logs:
            await registry.redrive()
        (after,) = (await registry.list_waiting()).values()
        assert (after.error_type, after.error_stack, after.attempts) == (before.error_type, before.error_stack, 1)
        assert "later event home.renamed:" in after.skipped
        assert any("--out-of-order" in log["event"] for log in logs if log.get("action") == "redrive.skipped")
        await registry.redrive(out_of_order=True, redrives_max=1)
        assert (registry.handled, await registry.list_waiting()) == ([1, 0], {})


@pytest.mark.parametrize("options", [{"ordering": "none"}, {"retry": Retry(mode="topic")}], ids=["none", "topic"])
async def test_a_function_without_an_order_handles_each_letter(options: dict[str, Any]) -> None:
    registry = Registry(**options)
    registry.broken = {0}
    async with registry.harness:
        await registry.publish(Moved(person="a", number=0), Moved(person="a", number=1))
        registry.broken = set()
        await registry.redrive()
    assert registry.handled == [1, 0]


@pytest.mark.parametrize("topic", ["home.moved", "home.renamed"])
async def test_a_letter_stays_if_later_records_were_deleted(topic: str) -> None:
    registry = Registry()
    registry.broken = {0}
    async with registry.harness as harness:
        later = {"home.moved": Moved(person="a", number=1), "home.renamed": Renamed(person="a", number=1)}[topic]
        await registry.publish(Moved(person="a", number=0), later)
        for partition in (TopicPartition(topic, 0), TopicPartition(topic, 1)):
            await harness.bus.delete_records(partition, (await harness.bus.offsets(partition)).end)
        registry.broken = set()
        await registry.redrive()
        (letter,) = (await registry.list_waiting()).values()
    assert f"unknown, because {topic} has deleted records" in letter.skipped


@pytest.mark.parametrize("options", [{}, {"batch": Batch(size=5, window_s=0.01)}], ids=str)
async def test_the_log_is_read_once_and_an_outage_costs_no_attempt(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = Registry(retry=Retry(attempts_max=1, backoff_s=0.001), **options)
    registry.broken = set(range(100))
    read_new = redrive_order.RedriveOrder._read_new
    outages = [BusUnavailableError("down")] * 3
    topics: list[str] = []

    async def read_and_count(*arguments: Any) -> Any:
        if outages:
            raise outages.pop()
        async for record in read_new(*arguments):
            topics.append(record.topic)
            yield record

    monkeypatch.setattr(redrive_order.RedriveOrder, "_read_new", read_and_count)
    async with registry.harness:
        await registry.publish(*(Moved(person=str(number % 7), number=number) for number in range(100)))
        registry.broken = set()
        await registry.redrive(rate_per_s=300)
    assert sorted(registry.handled) == list(range(100))
    assert topics.count("home.moved") == 100


async def test_a_letter_of_key_by_is_compared_with_the_events_of_its_new_key() -> None:
    broken = {0, 2}

    def find_street(event: Any) -> str:
        if event.number in broken:
            raise ValueError(event.number)
        return "north" if event.number < 2 else "south"

    registry = Registry(key_by={Moved: find_street, Renamed: find_street}, ordering="partition")
    _, copier = key_by.expand([registry.function])
    async with registry.harness:
        await registry.publish(*(Moved(person=str(number), number=number) for number in range(3)))
        broken.clear()
        await registry.redrive(target=copier)
        (letter,) = (await registry.list_waiting(copier)).values()
    assert (registry.handled, letter.key) == ([1, 2], b"0")
    assert "later event register.by-key:" in letter.skipped


@pytest.mark.parametrize("retry", [Retry(), Retry(mode="topic")])
@pytest.mark.parametrize(("failure_count", "out_of_order"), [(1, False), (2, False), (1, True)])
def test_a_redrive_does_not_count_an_event_again_whose_id_has_expired(
    failure_count: int, out_of_order: bool, retry: Retry
) -> None:
    """The event is delivered twice, and the first or both deliveries fail."""
    counted: list[int] = []
    failures = [PermanentError("down")] * failure_count

    @function(delivery=EffectivelyOnce(dedupe_s=3), retry=retry)
    async def count(event: Moved) -> None:
        if event.number and failures:
            raise failures.pop()
        counted.append(event.number)

    async def scenario() -> None:
        topics = [TopicSpec(name="home.moved", partitions=1)]
        async with Harness(count, topics=topics, clock=simulation.VirtualClock(), allow_dead_letters=True) as harness:
            for _ in range(2):
                await harness.client.publish(Moved(person="ada", number=1), event_id="move-1")
            for number in range(failure_count):
                for _ in range(100):
                    await asyncio.sleep(1)
                    await harness.publish(Moved(person="bob", number=0))
                async with DeadLetters(harness.bus, count) as letters:
                    await letters.redrive(
                        None if out_of_order else {number}, rate_per_s=1000, out_of_order=out_of_order
                    )
            await asyncio.sleep(60)
            assert sum(counted) == 1
            async with DeadLetters(harness.bus, count) as letters:
                (letter,) = [listed.letter async for listed in letters.iter_letters()]
            assert "has the same id" in letter.skipped

    simulation.run(scenario())


class Addresses(Registry):
    """Stores the last plain value of each key from the topics `web` and `crm`. Values in `broken` fail."""

    def __init__(self, crm_partitions: int = 2, **options: Any) -> None:
        self.broken = set()
        self.rows: dict[str, int] = {}

        async def store(address: dict[str, int], ctx: Context) -> None:
            if address["n"] in self.broken:
                raise PermanentError(f"broken {address['n']}")
            self.rows[ctx.key] = address["n"]
            if "emits" in options:
                ctx.emit(address, key=ctx.key)

        self.function = function(on=["web", "crm"], **options)(store)
        self.harness = Harness(
            self.function,
            topics=[
                TopicSpec(name="web", partitions=2),
                TopicSpec(name="crm", partitions=crm_partitions),
                TopicSpec(name="copies", cleanup=Cleanup.COMPACT),
            ],
            limits=dataclasses.replace(LIMITS, topics_s=0.02),
            clock=SystemClock(),
            allow_dead_letters=True,
        )

    async def send(self, topic: str, number: int | None, *, skew_s: int = 0, keys: Sequence[str] = ("ada",)) -> None:
        value = None if number is None else b'{"n": %d}' % number
        stamp_ms = clocks.now_ms(SystemClock()) + skew_s * 1000
        await self.harness.bus.publish([NewRecord(topic, value, key.encode(), timestamp_ms=stamp_ms) for key in keys])
        await self.harness.until_idle()


def drop_positions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes workers write the dead letters of 0.1.0."""
    to_dead_letter = dead_letters.to_dead_letter

    def to_old_letter(*arguments: Any, positions: str = "", **options: Any) -> NewRecord:
        return to_dead_letter(*arguments, **options)

    monkeypatch.setattr(dead_letters, "to_dead_letter", to_old_letter)


@pytest.mark.parametrize("has_positions", [True, False])
async def test_a_later_event_in_an_added_partition_is_found(
    has_positions: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_positions:
        drop_positions(monkeypatch)
    addresses = Addresses()
    addresses.broken = {1}
    keys = [f"key-{number}" for number in range(20)]
    async with addresses.harness as harness:
        await addresses.send("web", 1, keys=[*keys, "alone"])
        await harness.stop()
        for topic in ("web", "crm"):
            await harness.bus.alter_topic(TopicSpec(name=topic, partitions=4))
        harness.start()
        await addresses.send("web", 2, skew_s=-120, keys=keys)
        addresses.broken = set()
        await addresses.redrive()
    assert addresses.rows == {**dict.fromkeys(keys, 2), "alone": 1}


@pytest.mark.slow
async def test_a_letter_has_the_positions_of_other_workers(bus: Bus, names: naming.Names, tmp_path: Path) -> None:
    """Each key is in partition 0 of `web`. Another worker has handled its events in partition 1 of `crm`."""
    web, crm = names("web"), names("crm")
    rows: dict[str, int] = {}
    broken = {1}

    @function(on=[web, crm], name=names("store"))
    async def store(address: dict[str, int], ctx: Context) -> None:
        if address["n"] in broken:
            raise PermanentError("broken")
        rows[ctx.key] = address["n"]

    async def handle(topic: str, number: int, keys: Sequence[bytes], skew_s: int = 0) -> None:
        partition = TopicPartition(topic, int(topic == crm))
        stamp_ms = clocks.now_ms(SystemClock()) + skew_s * 1000
        await bus.publish(
            [NewRecord(topic, b'{"n": %d}' % number, key, (), partition.partition, stamp_ms) for key in keys]
        )
        await run_until_committed(partition)

    async def run_until_committed(partition: TopicPartition) -> None:
        async def read_lag() -> int:
            return (await bus.lag(store.name, [partition.topic]))[partition]

        process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry([]), bus=bus)
        settings = dataclasses.replace(LIMITS, placement=Placement(partitions=frozenset({partition.partition})))
        task = asyncio.create_task(
            lifecycle.run_functions(process, [store], stopping=process.stopping, settings=settings, tunes_gc=False)
        )
        try:
            await wait_until_equal(read_lag, 0)
        finally:
            process.stopping.set()
            await task

    await bus.create_topics([TopicSpec(name=web, partitions=1), TopicSpec(name=crm, partitions=2)])
    await handle(crm, 0, [b"ada", b"bob"], skew_s=120)
    await handle(web, 1, [b"ada", b"bob"])
    await handle(crm, 2, [b"bob"], skew_s=-120)
    broken.clear()
    async with DeadLetters(bus, store) as letters:
        await letters.redrive(None)
    await run_until_committed(TopicPartition(store.retry_topic, 0))
    assert rows == {"ada": 1, "bob": 2}


@pytest.mark.parametrize("crm_partitions", [2, 3])
@pytest.mark.parametrize("options", [{}, {"ordering": "key", "concurrency": 4}], ids=str)
@pytest.mark.parametrize(
    ("steps", "broken", "waiting"),
    [
        ([("web", 0), ("crm", -120)], {0}, {0}),
        ([("web", 0), ("crm", -5 * 86400)], {0}, {0}),
        ([("crm", 120), ("web", 0)], {1}, set()),
        ([("web", 0), ("crm", -120), ("web", -240)], {0, 1, 2}, set()),
    ],
    ids=["behind", "far behind", "ahead", "all fail"],
)
async def test_offsets_decide_what_is_later_and_not_the_clocks_of_producers(
    steps: list[tuple[str, int]], broken: set[int], waiting: set[int], options: dict[str, Any], crm_partitions: int
) -> None:
    addresses = Addresses(crm_partitions, **options)
    addresses.broken = broken
    async with addresses.harness:
        for number, (topic, skew_s) in enumerate(steps):
            await addresses.send(topic, number, skew_s=skew_s)
        await addresses.redrive()  # they fail again, and keep their positions
        addresses.broken = set()
        await addresses.redrive()
        assert addresses.rows == {"ada": len(steps) - 1}
        if crm_partitions != 2 and len(broken) > 1:  # letters of different partitions are redriven side by side
            waiting = broken - {max(broken)}
        assert set(map(get_number, (await addresses.list_waiting()).values())) == waiting


@pytest.mark.parametrize("broken", [{0}, {0, 1}], ids=str)
async def test_a_letter_without_positions_undoes_no_event_of_a_slow_clock(
    broken: set[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    drop_positions(monkeypatch)
    addresses = Addresses()
    addresses.broken = broken
    async with addresses.harness:
        await addresses.send("web", 0)
        await addresses.send("crm", 1, skew_s=-120)
        addresses.broken = set()
        await addresses.redrive()
    assert addresses.rows == {"ada": 1}


@pytest.mark.parametrize("options", [{"emits": "copies"}, {"tables": "rows"}], ids=["forwarded", "a dead letter"])
async def test_a_redrive_does_not_bring_back_a_deleted_key(options: dict[str, Any]) -> None:
    addresses = Addresses(**options)
    addresses.broken = {1}
    async with addresses.harness:
        await addresses.send("crm", 0)
        await addresses.send("web", 1)
        await addresses.send("crm", None, skew_s=-120)
        first, *deletions = await addresses.list_waiting()
        assert len(deletions) == ("tables" in options)
        async with DeadLetters(addresses.harness.bus, addresses.function) as letters:
            await letters.drop(deletions)  # the operator has deleted the rows
        addresses.broken = set()
        await addresses.redrive({first})
        (letter,) = (await addresses.list_waiting()).values()
    assert (addresses.rows, "later event crm:" in letter.skipped) == ({"ada": 0}, True)


async def test_with_time_order_the_origin_decides_among_the_copies_of_a_key() -> None:
    """The copies of a backlog are written partition by partition, so a later event can have the lower offset."""
    registry = Registry(key_by=dict.fromkeys((Moved, Renamed), lambda event: str(event.number // 2)), ordering="time")
    async with registry.harness as harness:
        await harness.stop()
        for number in range(32):
            await harness.publish(Moved(person=f"person-{number}", number=number))
        registry.broken = {*range(0, 16, 2), *range(17, 32, 2)}
        harness.start()
        await harness.until_idle()
        registry.broken = set()
        await registry.redrive()
        assert sorted(map(get_number, (await registry.list_waiting()).values())) == list(range(0, 16, 2))


async def test_with_time_order_the_letters_of_a_key_return_in_the_order_of_their_origins() -> None:
    registry = Registry(key_by=dict.fromkeys((Moved, Renamed), lambda event: "all"), ordering="time")
    async with registry.harness as harness:
        await harness.stop()
        for number in range(8):
            await harness.publish(Moved(person=f"person-{number}", number=number))
        registry.broken = set(range(8))
        harness.start()
        await harness.until_idle()
        registry.broken = set()
        await registry.redrive()
    assert registry.handled == list(range(8))


async def test_an_event_for_all_partitions_is_redriven_in_each() -> None:
    registry = Registry(key_by={Moved: ALL}, tables=TableSpec("people", shared=True))
    async with registry.harness:
        registry.broken = {1}
        await registry.publish(Moved(person="a", number=1))
        registry.broken = set()
        assert len(await registry.redrive()) == 2
    assert registry.handled == [1, 1]


@pytest.mark.parametrize("has_one_time", [False, True])
async def test_letters_of_key_by_with_one_new_key_are_handled_in_their_order(*, has_one_time: bool) -> None:
    broken = {0, 1}

    def find_street(event: Any) -> str:
        if event.number in broken:
            raise ValueError(event.number)
        return "north"

    registry = Registry(key_by={Moved: find_street, Renamed: find_street}, ordering="partition")
    _, copier = key_by.expand([registry.function])
    async with registry.harness:
        now_ms = clocks.now_ms(SystemClock())
        values = [b'{"person":"a","number":%d}' % number for number in (0, 1)]
        for index, value in enumerate(values):
            time_ms = now_ms - 1 if has_one_time else now_ms - 2 + index
            await registry.harness.publish_records(NewRecord("home.moved", value, b"a", timestamp_ms=time_ms))
        await registry.harness.until_idle()
        broken.clear()
        for number in await registry.list_waiting(copier):
            await registry.redrive({number}, target=copier)
    assert registry.handled == [0, 1]
