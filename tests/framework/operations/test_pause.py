"""Pause, resume and rewind of running functions, on both buses."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import itertools
import operator
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from structlog.testing import capture_logs
from tests.support import brokers, buses, naming, wrapped
from tests.support.waiting import CLOCK, eventually, wait_for_next_ms, wait_until_equal

from sixfold import Context, Event, TableSpec, TimeOrder, Tumbling, errors, function
from sixfold.bus import changelog_topics, reader
from sixfold.bus.base import Bus, Cleanup, NewRecord, Offsets, PositionError, State, TopicPartition, TopicSpec
from sixfold.declaration.functions import TIMERS_TABLE, AnyFunction
from sixfold.operations import importing, rewind
from sixfold.operations.rewind import PartitionOffsets, Request
from sixfold.operations.tables import exporting, writer
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.state import timers
from sixfold.testing import LIMITS
from sixfold.worker import lifecycle
from sixfold.worker.control import pause
from sixfold.worker.failures import dead_letters
from sixfold.worker.takeover import truncated_inputs
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless.sandboxed.checks import continuity
from sixfold_functions.serverless.sandboxed.checks.protocol import Manifest

pytestmark = pytest.mark.integrity

SETTINGS = dataclasses.replace(LIMITS, topics_s=0.05)
REBUILD = Request("earliest", tables="empty")
BOTH_BUSES = pytest.mark.parametrize(
    "bus_location", ["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.slow])], indirect=True
)
BOTH_BUSES_LONG = pytest.mark.parametrize(
    "bus_location",
    ["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.slow, pytest.mark.long])],
    indirect=True,
)


class Shop:
    """A function that counts payments by key, and sets a timer for each."""

    def __init__(self, bus: Bus, names: naming.Names, directory: Path, *inputs: type[Event], **options: Any) -> None:
        class Pay(Event, topic=names("pay"), key="key", format="json"):
            key: str

        class Paid(Event, topic=names("paid"), key="key", format="json"):
            key: str

        options.setdefault("tables", "totals")

        @function(on=(Pay, *inputs), emits=Paid, timers=True, name=names("count"), **options)
        async def count(event: Any, ctx: Context) -> None:
            totals = ctx.table("totals")
            total = await totals.get(event.key, 0) + 1
            totals.put(event.key, total)
            ctx.schedule(datetime.timedelta(days=1), Paid(key=event.key))
            for spec in options.get("windows", ()):
                self.windows[event.key] = await ctx.window(spec).add(event.key, 4_000_000_000_000, 1)
            self.calls += 1
            self.totals[event.key] = total

        self.bus = bus
        self.directory = directory
        self.function = count
        self.name = count.name
        self.types = (Pay, Paid)
        self.inputs = inputs
        self.topic = names("pay")
        self.calls = 0
        self.totals: dict[str, int] = {}
        self.windows: dict[str, int] = {}

    @contextlib.asynccontextmanager
    async def run(
        self, machine: str = "a", bus: Any = None, topics_s: float = SETTINGS.topics_s
    ) -> AsyncIterator[None]:
        await self.create_topics()
        registry = TypeRegistry([*self.types, *self.inputs])
        process = Process(name=machine, data_dir=self.directory / machine, registry=registry, bus=bus or self.bus)
        settings = dataclasses.replace(SETTINGS, topics_s=topics_s)
        function_runner = lifecycle.FunctionRunner(self.function, process, settings=settings)
        task = asyncio.create_task(function_runner.run(process.stopping))
        try:
            yield
        finally:
            process.stopping.set()
            await task
        assert (function_runner.crash, function_runner.bug) == (None, None)

    async def create_topics(self) -> None:
        await lifecycle.create_topics(self.bus, [self.function], [TopicSpec(name=self.topic, partitions=2)])

    async def publish(self, times: int) -> None:
        """Publishes `times` events for each of the keys a (partition 0) and d (partition 1)."""
        pay, _ = self.types
        await self.bus.publish([create_record(pay(key=key), source="/test", clock=CLOCK) for key in "ad" * times])

    async def wait_for(self, a: int, d: int) -> None:
        await eventually(lambda: self.totals == {"a": a, "d": d}, f"the totals are {a} and {d}")
        await wait_until_equal(self.count_lag, 0)
        assert self.totals == {"a": a, "d": d}

    async def count_lag(self) -> int:
        return sum((await self.bus.lag(self.name, [self.topic])).values())

    async def count_timers(self) -> int:
        rows = [row for number in range(2) for row in await self.bus.read_rows(self.name, TIMERS_TABLE, number)]
        return len(timers.list_by_name(rows))

    async def rewind(self, request: Request, bus: Any = None) -> bool:
        await rewind.check_stopped(self.bus, self.name, CLOCK)
        offsets = await rewind.read_offsets(self.bus, self.function, request.target)
        self.totals.clear()
        return await rewind.apply(bus or self.bus, rewind.build_plan(self.function, request, offsets), CLOCK)


class CountingBus(wrapped.WrappedBus):
    """Counts the checks for a pause, and the attempts to join a group."""

    checks = joins = 0

    async def written_offsets(self, partitions: Sequence[TopicPartition]) -> Any:
        self.checks += 1
        return await self._bus.written_offsets(partitions)

    def subscribe(self, *arguments: Any, **options: Any) -> Any:
        self.joins += 1
        return self._bus.subscribe(*arguments, **options)


@BOTH_BUSES
async def test_a_pause_holds_for_all_workers_and_restarts_and_loses_nothing(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path
) -> None:
    shop = Shop(bus, names, tmp_path, start="latest")
    async with shop.run("a"), shop.run("b"):

        async def has_started() -> bool:
            return len(await bus.list_members(shop.name)) == 2 == len(await bus.committed(shop.name))

        await eventually(has_started, "both workers run")
        await shop.publish(20)
        await eventually(lambda: shop.calls, "they have work")
        await pause.pause(bus, shop.name, CLOCK)
        calls = shop.calls
        assert sum((await bus.committed(shop.name)).values()) == calls
        await shop.publish(5)
    if bus_location.is_kafka:
        await brokers.delete_group(bus_location.url, shop.name)
    counting = CountingBus(bus)
    async with shop.run("a", counting):
        await eventually(lambda: counting.checks >= 3, "the new worker has checked repeatedly")
        assert (counting.joins, shop.calls) == (0, calls)
        assert await pause.resume(bus, shop.name)
        await shop.wait_for(25, 25)
    assert shop.calls == 50
    assert await pause.resume(bus, shop.name) is None


@BOTH_BUSES_LONG
async def test_a_worker_that_joins_after_the_pause_was_confirmed_handles_nothing(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    shop = Shop(bus, names, tmp_path)
    await shop.create_topics()
    await shop.publish(1)

    class LateBus(CountingBus):
        async def create_tables(self, *arguments: Any) -> Any:  # between the worker's check and its join
            await pause.pause(bus, shop.name, CLOCK)
            return await bus.create_tables(*arguments)

    late = LateBus(bus)
    async with shop.run(bus=late, topics_s=3600):
        await eventually(lambda: late.checks >= 2 or shop.calls, "the worker has joined and left")
    assert (late.joins, shop.calls) == (1, 0)


async def test_a_rewind_changes_nothing_if_the_tables_have_other_partitions(
    tmp_path: Path, names: naming.Names
) -> None:
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        shop = Shop(bus, names, tmp_path)
        async with shop.run():
            await shop.publish(1)
            await shop.wait_for(1, 1)
        await bus.delete_topic(shop.topic)
        await bus.create_topics([TopicSpec(name=shop.topic, partitions=1)])
        with pytest.raises(errors.UsageError, match=r"expected 2 partitions in .*, as in the table totals, found 1"):
            await shop.rewind(REBUILD)
        assert await bus.read_rows(shop.name, "totals", 0)


async def test_a_pause_of_a_newer_version_is_not_resumed(tmp_path: Path) -> None:
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        await pause.pause(bus, "count", CLOCK)
        await bus.publish([NewRecord("count.sixfold-pause", b'{"since_ms": 1, "replaced_by": 4}', b"pause")])
        with pytest.raises(errors.SixfoldError, match=r"replaced_by.* stays paused"):
            await pause.resume(bus, "count")


async def test_a_member_that_does_not_stop_fails_the_pause(tmp_path: Path, names: naming.Names) -> None:
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        await bus.create_topics([TopicSpec(name="t")])
        async with bus.subscribe("a/b", ["t"], member="other-program"):
            with pytest.raises(errors.SixfoldError, match=r"may still handle events: other-program"):
                await pause.pause(bus, "a/b", CLOCK, timeout_s=0)
        assert await pause.read(bus, "a/b")


async def test_the_functions_of_a_process_share_their_checks(tmp_path: Path) -> None:
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        await pause.pause(bus, "f7", CLOCK)
        await pause.write(bus, "f8", None)
        counting = CountingBus(bus)
        process = Process(name="p", data_dir=tmp_path, registry=TypeRegistry(()), bus=cast("Bus", counting))
        pauses = pause.PauseReader(process)
        results = await asyncio.gather(*(pauses.is_paused(f"f{number}") for number in range(50)))
    assert ([number for number, is_paused in enumerate(results) if is_paused], counting.checks) == ([7], 1)


@BOTH_BUSES_LONG
@pytest.mark.parametrize("kind", ["default", "exactly-once", "windows"])
async def test_a_rewind_rebuilds_or_keeps_the_state_on_every_machine(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path, kind: str
) -> None:
    """Machine b is down during the rewinds, and has an outdated copy of all rows."""
    window = Tumbling(name="days", size_s=86400, grace_s=0, initial=0, add=operator.add)
    options: dict[str, dict[str, Any]] = {
        "default": {},
        "exactly-once": {"delivery": "exactly-once"},
        "windows": {"windows": [window], "ordering": TimeOrder(delay_s=0.01)},
    }
    shop = Shop(bus, names, tmp_path, tables=TableSpec("totals", standby=True), **options[kind])
    other_place = dataclasses.replace(bus_location, data_dir=tmp_path / "b") if bus_location.is_kafka else bus_location
    async with buses.open_bus(other_place) as other:
        async with shop.run("b", other):
            await shop.publish(3)
            middle = datetime.datetime.fromtimestamp((await wait_for_next_ms() + 1) / 1000, datetime.UTC)
            await shop.publish(2)
            await shop.wait_for(5, 5)
            with pytest.raises(errors.UsageError, match="is running"):
                await shop.rewind(REBUILD)
        async with shop.run("a"):
            await pause.pause(bus, shop.name, CLOCK)
            assert await shop.rewind(Request(middle, tables="keep"))
            await pause.resume(bus, shop.name)
            await shop.wait_for(7, 7)
        assert not await shop.rewind(Request(4, partition=1, tables="empty"))
        assert await shop.count_timers() >= 5
        await shop.publish(1)
        async with shop.run("b", other):
            await shop.wait_for(8, 2)
        await shop.rewind(REBUILD)
        assert await shop.count_timers() == 0
        async with shop.run("b", other):
            await shop.wait_for(6, 6)
    assert await shop.count_timers() == 12
    assert shop.windows == (shop.totals if kind == "windows" else {})


@BOTH_BUSES_LONG
async def test_a_rewind_that_fails_at_any_step_keeps_the_function_paused_until_it_is_repeated(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    class FailingBus(wrapped.WrappedBus):
        """Fails after a given number of pages of rows."""

        pages = 0

        async def reset_offsets(self, *arguments: Any, state: Iterable[State], **options: Any) -> None:
            await bus.reset_offsets(*arguments, state=itertools.islice(state, self.pages), **options)
            raise errors.SixfoldError("killed")

    shop = Shop(bus, names, tmp_path)
    failing = FailingBus(bus)
    async with shop.run():
        await shop.publish(3)
        await shop.wait_for(3, 3)
    for pages in range(6):
        failing.pages = pages
        with pytest.raises(errors.SixfoldError, match="stays paused: killed"):
            await shop.rewind(REBUILD, failing)
        with pytest.raises(errors.UsageError, match=f"again: sixfold rewind {shop.name} --to earliest --tables empty"):
            await pause.resume(bus, shop.name)
    with pytest.raises(errors.UsageError, match="may have deleted a part of the state"):
        await shop.rewind(Request("committed", tables="keep"))
    async with shop.run():
        assert not await shop.rewind(REBUILD)
        await shop.wait_for(3, 3)


@BOTH_BUSES_LONG
async def test_a_worker_that_joins_in_the_middle_of_a_rewind_stops_neither(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    shop = Shop(bus, names, tmp_path)
    has_checked = asyncio.Event()
    may_join = asyncio.Event()
    async with shop.run():
        await shop.publish(3)
        await shop.wait_for(3, 3)

    class LateBus(CountingBus):
        async def create_tables(self, *arguments: Any) -> Any:
            has_checked.set()
            await may_join.wait()
            return await bus.create_tables(*arguments)

    class InterruptedBus(wrapped.WrappedBus):
        async def reset_offsets(self, *arguments: Any, state: Iterator[State], **options: Any) -> None:
            if not may_join.is_set():
                await bus.reset_offsets(*arguments, state=[next(state)], **options)
                checks = late.checks
                may_join.set()
                await eventually(lambda: late.joins and late.checks >= checks + 2, "the worker has joined and left")
            await bus.reset_offsets(*arguments, state=state, **options)

    late = LateBus(bus)
    async with shop.run(bus=late):
        await has_checked.wait()
        await shop.rewind(REBUILD, InterruptedBus(bus))
        await shop.wait_for(3, 3)
    assert shop.calls == 12


@BOTH_BUSES
async def test_a_rewind_discards_only_the_dead_letters_whose_events_it_repeats(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    shop = Shop(bus, names, tmp_path)
    await shop.create_topics()
    await shop.publish(2)
    partition = TopicPartition(shop.topic, 0)
    await bus.reset_offsets(shop.name, {partition: 2, TopicPartition(shop.topic, 1): 2})
    earlier = await reader.record_at(bus, partition, 0)
    repeated = await reader.record_at(bus, partition, 1)
    assert earlier is not None
    assert repeated is not None
    mirrored = msgspec.structs.replace(repeated, timestamp_ms=1)
    await dead_letters.ensure_failure_topics(bus, shop.function, [shop.function.dead_letter_topic])
    for record in (earlier, repeated, mirrored):
        await bus.publish([dead_letters.to_dead_letter(shop.function, record, 1, ValueError())])
    for _ in range(2):
        await shop.rewind(Request(1, tables="keep"))
        async with dead_letters.DeadLetters(bus, shop.function) as letters:
            assert [listed.number async for listed in letters.iter_letters()] == [0, 2]


@BOTH_BUSES
@pytest.mark.parametrize("has_run", [False, True])
async def test_only_a_first_start_on_a_truncated_input_is_reported_also_after_a_restart(
    bus: Bus, names: naming.Names, tmp_path: Path, has_run: bool
) -> None:
    shop = Shop(bus, names, tmp_path)
    await shop.create_topics()
    await shop.publish(3)
    if has_run:
        async with shop.run():
            await shop.wait_for(3, 3)
    await bus.delete_records(TopicPartition(shop.topic, 0), 3)
    expected = [] if has_run else [truncated_inputs.describe(shop.topic, 3)]
    process = Process(name="check", data_dir=tmp_path, registry=TypeRegistry(shop.types), bus=bus)
    manifest = Manifest(functions=continuity.describe([shop.function]))
    report = await continuity.check(process, [shop.function], manifest, Manifest())
    assert ("starts at offset 3" in report.detail) != has_run
    with capture_logs() as logs:
        for total in (4, 5):
            assert await truncated_inputs.list_warnings(bus, shop.function) == expected
            await shop.publish(1)
            async with shop.run():
                await shop.wait_for(total if has_run else total - 3, total)
    assert await truncated_inputs.list_warnings(bus, shop.function) == expected
    assert [log.get("action") for log in logs].count("state.incomplete") == len(expected)


@pytest.mark.parametrize("tombstones", [False, True])
async def test_only_a_first_start_on_a_compacted_input_is_reported_unless_the_function_gets_tombstones(
    tmp_path: Path, names: naming.Names, tombstones: bool
) -> None:
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        shop = Shop(bus, names, tmp_path)
        shop.function = dataclasses.replace(shop.function, tombstones=tombstones)
        await bus.create_topics([TopicSpec(name=shop.topic, partitions=2, cleanup=Cleanup.COMPACT)])
        assert not await truncated_inputs.list_warnings(bus, shop.function), "an empty topic has lost nothing"
        await shop.publish(1)
        assert bool(await truncated_inputs.list_warnings(bus, shop.function)) != tombstones
        with capture_logs() as logs:
            for total in (1, 2):
                async with shop.run():
                    await shop.wait_for(total, total)
                await shop.publish(1)
    assert [log.get("action") for log in logs].count("state.incomplete") == (0 if tombstones else 1)


@BOTH_BUSES_LONG
async def test_emptying_rows_is_a_loss_after_the_input_was_created_again(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    async def list_losses() -> list[str]:
        offsets = await rewind.read_offsets(bus, shop.function, REBUILD.target)
        plan = await rewind.add_state_losses(bus, rewind.build_plan(shop.function, REBUILD, offsets))
        return plan.losses

    shop = Shop(bus, names, tmp_path)
    async with shop.run():
        await shop.publish(1)
        await shop.wait_for(1, 1)
    assert not await list_losses()
    await bus.delete_topic(shop.topic)
    await shop.create_topics()
    assert "created again" in (await eventually(list_losses, "the offsets are deleted"))[0]
    async with shop.run():
        await shop.publish(1)
        await eventually(lambda: bus.committed(shop.name), "the new topic is read")
    await shop.rewind(Request("committed", tables="keep"))
    assert "created again" in "".join(await list_losses())
    await shop.rewind(REBUILD._replace(force=True))
    assert not await list_losses()


@BOTH_BUSES_LONG
async def test_emptying_rows_warns_if_one_of_several_inputs_was_created_again(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    """Kafka's topic ids prove it, so there it is a loss."""

    class Refund(Event, topic=names("refund"), key="key", format="json"):
        key: str

    async def refund() -> None:
        await bus.publish([create_record(Refund(key="a"), source="/test", clock=CLOCK)])
        await wait_until_equal(count_lag, 0)

    async def count_lag() -> int:
        return sum((await bus.lag(shop.name, [shop.topic, refunds.name])).values())

    async def list_warnings() -> list[str]:
        offsets = await rewind.read_offsets(bus, shop.function, REBUILD.target)
        plan = rewind.build_plan(shop.function, REBUILD, offsets)
        return [text for text in (*plan.warnings, *plan.losses) if "created again" in text]

    refunds = TopicSpec(name=names("refund"), partitions=2)
    await bus.create_topics([refunds])
    shop = Shop(bus, names, tmp_path, Refund)
    async with shop.run():
        await shop.publish(1)
        await refund()
    assert not await list_warnings()
    await bus.delete_topic(refunds.name)
    await bus.create_topics([refunds])
    [warning] = await eventually(list_warnings, "the offsets are deleted")
    assert f"no committed offset in {refunds.name}" in warning
    for _ in range(2):
        async with shop.run():
            await refund()
        [warning] = await list_warnings()
        assert "rows before" in warning
        assert refunds.name in warning
    await shop.rewind(REBUILD)
    assert not await list_warnings()


async def test_concurrent_commands_fail_or_keep_the_function_paused(tmp_path: Path, names: naming.Names) -> None:
    class ConcurrentBus(wrapped.WrappedBus):
        """Runs another command before the first call of one method."""

        def __init__(self, method: str, command: Callable[[], Awaitable[object]]) -> None:
            super().__init__(bus)
            self._commands = {method: command}

        async def _run_command(self, method: str) -> None:
            if command := self._commands.pop(method, None):
                await command()

        async def reset_offsets(self, *arguments: Any, **options: Any) -> None:
            await self._run_command("reset_offsets")
            await bus.reset_offsets(*arguments, **options)

        async def list_members(self, group: str) -> Any:
            await self._run_command("list_members")
            return await bus.list_members(group)

    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        shop = Shop(bus, names, tmp_path)
        await shop.create_topics()
        await shop.publish(2)
        keep = Request("committed", tables="keep")

        def skip() -> Awaitable[bool]:
            return shop.rewind(Request("latest", tables="keep"))

        with pytest.raises(errors.UsageError, match=r"found 2: .* Nothing was changed"):
            await shop.rewind(keep, ConcurrentBus("list_members", skip))
        with pytest.raises(errors.SixfoldError, match="stays paused: another command"):
            await shop.rewind(keep, ConcurrentBus("reset_offsets", skip))
        with pytest.raises(errors.UsageError, match="--to committed"):
            await pause.resume(bus, shop.name)

        assert await shop.rewind(keep, ConcurrentBus("reset_offsets", lambda: pause.pause(bus, shop.name, CLOCK)))
        assert await pause.resume(bus, shop.name), "the rewind has not ended the pause"

        marker = pause.UnfinishedRewind(command="sixfold rewind", emptied_partitions=[0], resumes=False)
        marked = pause.Pause(since_ms=1, rewind=marker)
        late_bus: Any = ConcurrentBus("list_members", lambda: pause.write(bus, shop.name, marked))
        assert (await pause.pause(late_bus, shop.name, CLOCK)).rewind == marker


class PausingBus(wrapped.WrappedBus):
    """Pauses a function, as another command would, before the call with the number `step`."""

    def __init__(self, bus: Bus, name: str, step: int) -> None:
        super().__init__(bus)
        self.remaining_calls = step
        self._name = name

    async def _count_call(self) -> None:
        self.remaining_calls -= 1
        if self.remaining_calls == 0:
            await pause.pause(self._bus, self._name, CLOCK)

    async def publish(self, records: Sequence[NewRecord]) -> Any:
        await self._count_call()
        return await self._bus.publish(records)

    async def count_partitions(self, *arguments: Any) -> Any:
        await self._count_call()
        return await self._bus.count_partitions(*arguments)


@pytest.mark.parametrize("command", ["rewind", "import", "import without changes"])
async def test_a_pause_at_any_step_of_a_command_outlasts_it(tmp_path: Path, names: naming.Names, command: str) -> None:
    async def run_command(pausing_bus: Any) -> None:
        if command == "rewind":
            await shop.rewind(Request("committed", tables="keep"), pausing_bus)
            return
        async with writer.Interruption(pausing_bus, shop.name, CLOCK, command) as interruption:
            if command == "import":
                await interruption.write([], lambda: asyncio.sleep(0))

    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        shop = Shop(bus, names, tmp_path)
        await shop.create_topics()
        for step in itertools.count(1):
            pausing_bus = PausingBus(bus, shop.name, step)
            with contextlib.suppress(errors.UsageError):  # "another command has changed it"
                await run_command(pausing_bus)
            was_paused = await pause.resume(bus, shop.name) is not None
            if pausing_bus.remaining_calls > 0:
                assert not was_paused
                break
            assert was_paused, step
        assert step > 5


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.parametrize("bus_location", ["kafka"], indirect=True)
async def test_the_local_copy_of_a_deleted_changelog_is_kept_and_named(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path
) -> None:
    shop = Shop(bus, names, tmp_path)
    async with shop.run():
        await shop.publish(3)
        await shop.wait_for(3, 3)
    topic = changelog_topics.format_topic_name(shop.name, "totals")
    await bus.delete_topic(topic)
    await bus.create_tables(shop.name, ["totals"], 2)

    async def read() -> None:
        async with bus.subscribe(shop.name, [shop.topic], member="a") as consumer:
            await anext(reader.follow(consumer))

    for _ in range(2):
        with pytest.raises(PositionError, match=f"is kept in .*tables/lost/{topic}"):
            await read()
    with pytest.raises(errors.UsageError, match="was deleted"):
        await exporting.export(bus, shop.function, tmp_path / "export", CLOCK)

    await pause.pause(bus, shop.name, CLOCK)
    await shop.rewind(Request("committed", tables="keep"))
    for path in (bus_location.data_dir / "tables" / "lost" / topic).glob("*.jsonl"):
        await importing.import_file(bus, shop.function, path, CLOCK, on_plan=print)
    await pause.resume(bus, shop.name)
    async with shop.run():
        await shop.publish(1)
        await shop.wait_for(4, 4)


class Order(Event, topic="orders", key="key"):
    key: str


class Refund(Event, topic="refunds", key="key"):
    key: str


class Reminder(Event, topic="reminders", key="key"):
    key: str


@function(on=[Order, Refund, Reminder], emits=Reminder, tables="sums", every="* * * * *")
async def book(event: Event, ctx: Context) -> None: ...


def plan_booking(request: Request, declared: AnyFunction = book, committed: int = 6) -> rewind.Plan:
    offsets = PartitionOffsets(Offsets(2, 10), committed=committed, initial=2)
    return rewind.build_plan(
        declared, request, {TopicPartition(topic, 0): offsets for topic in (*declared.sources, declared.retry_topic)}
    )


@pytest.mark.parametrize(
    ("request_", "inputs", "derived", "emptied", "warning"),
    [
        (REBUILD, 2, 10, ["table", "timers", "seen ids"], "will lack the events of orders"),
        (Request("earliest", tables="keep"), 2, 6, ["seen ids"], "count twice in sums"),
        (Request(7, tables="keep"), 7, 6, [], "Up to 1 unhandled records of orders"),
        (Request("latest", tables="keep"), 10, 6, [], "Up to 4 unhandled records of refunds"),
        (Request("committed", tables="keep"), 6, 6, [], "even if they were handled before"),
    ],
)
def test_a_plan_never_repeats_what_the_function_produces_itself(
    request_: Request, inputs: int, derived: int, emptied: list[str], warning: str
) -> None:
    plan = plan_booking(request_)
    expected = {"orders": inputs, "refunds": inputs, "reminders": derived, "book.retry": derived}
    assert {move.topic: move.new_offset for move in plan.moves} == {**expected, book.topics[-1]: 6}
    assert [step.kind for step in plan.state if step.emptied_partitions] == emptied
    assert warning in " ".join(plan.warnings)


@function(on=Order, emits=Reminder, timers=True)
async def remind(event: Order, ctx: Context) -> None: ...


@pytest.mark.parametrize(
    ("declared", "offsets", "loss"),
    [
        (remind, PartitionOffsets(Offsets(2, 9), 6, 2), "starts at offset 2"),
        (remind, PartitionOffsets(Offsets(0, 5), 6, 0), "ends at offset 5"),
        (remind, PartitionOffsets(Offsets(0, 9), 6, 0, is_compacted=True), "is compacted"),
        (book, PartitionOffsets(Offsets(0, 9), 6, 0), "past ticks"),
    ],
)
def test_a_plan_names_what_the_input_cannot_repeat(declared: AnyFunction, offsets: PartitionOffsets, loss: str) -> None:
    inputs = {TopicPartition("orders", 0): offsets}
    assert loss in " ".join(rewind.build_plan(declared, REBUILD, inputs).losses)
    assert not rewind.build_plan(declared, Request("earliest", tables="keep"), inputs).losses


def test_a_replay_warns_of_ignored_corrections_and_repeated_timers() -> None:
    warnings = " ".join(plan_booking(REBUILD, remind).warnings)
    assert "ignores corrected outputs" in warnings
    assert "fire once more" in warnings


def test_a_replay_warns_that_a_redrive_would_repeat_its_events() -> None:
    assert "`sixfold dlq delete book`" in " ".join(plan_booking(REBUILD).warnings)
    assert "dlq delete" not in " ".join(plan_booking(Request("latest", tables="keep")).warnings)


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (Request("earliest"), "choose what happens to them"),
        (Request("earliest", topic="orders", tables="empty"), "orders alone cannot rebuild it"),
        (Request("earliest", topic="other", tables="keep"), "does not consume other"),
        (Request("earliest", partition=1, tables="keep"), "expected 0 to 0"),
        (Request(1, tables="keep"), "has the offsets 2 to 10, found 1"),
        (Request("committed", tables="keep"), "has the offsets 2 to 10, found 11"),
    ],
)
def test_an_unsafe_rewind_is_rejected(request_: Request, message: str) -> None:
    with pytest.raises(errors.UsageError, match=message):
        plan_booking(request_, committed=11)
