"""Each command that reads or writes committed offsets is right while a key is parked, or refuses."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from tests.framework.operations.test_grow import Shop, simulated
from tests.framework.operations.test_pause import BOTH_BUSES
from tests.framework.worker.test_hot_keys import Call, Customers, list_calls, list_others
from tests.support import brokers, buses, naming
from tests.support.waiting import CLOCK, eventually

from sixfold import Batch, Context, Event, Retry, errors, function, publisher
from sixfold.bus import TopicPartition, TopicSpec, offset_metadata
from sixfold.bus.base import OFFSET_METADATA_CHARS_MAX, Bus, NewRecord
from sixfold.bus.offset_metadata import ParkedSpan
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.operations import grow, importing, rewind
from sixfold.operations.repair import session
from sixfold.operations.replay import recording, replay
from sixfold.operations.tables import exporting
from sixfold.testing import LIMITS, Harness, simulation
from sixfold.worker.control import pause
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold.worker.takeover import declaration_check
from sixfold_functions.serverless.canary import watch
from sixfold_functions.serverless.sandboxed.checks import continuity
from sixfold_functions.serverless.sandboxed.checks.protocol import Manifest

CALLS = TopicPartition("calls", 0)
HOT = 1_500
BACKLOG_S_MAX = 600
"""In virtual time."""
OTHERS = {f"other-{number}": 1 for number in range(10)}
ROWS = {"hot": HOT, **OTHERS}


def remove_id(record: NewRecord) -> NewRecord:
    """An event without an id counts twice if it is repeated."""
    return msgspec.structs.replace(record, headers=())


async def park(directory: Path, **options: Any) -> None:
    """Leaves the calls of "hot" parked from offset 0 on, and those of the others handled behind them."""
    limits = dataclasses.replace(LIMITS, backlog_records_max=500)
    async with Customers("hot", **options).open_harness(data_dir=directory, limits=limits) as harness:
        calls = [*list_calls("hot", HOT), *list_others(10)]
        records = [publisher.create_record(call, source="/shop", clock=harness.clock) for call in calls]
        await harness.publish_records(*map(remove_id, records))
        await harness.clock.sleep(2)
        assert any(entry.parked for entry in (await offset_metadata.read_finished(harness.bus, "count")).values())


@contextlib.asynccontextmanager
async def open_parked(directory: Path, customers: Customers) -> AsyncIterator[Harness]:
    """Yields a stopped harness."""
    await park(directory)
    async with customers.open_harness(data_dir=directory, allow_dead_letters=True) as harness:
        await harness.stop()
        yield harness


async def finish(harness: Harness, customers: Customers) -> dict[Any, Any]:
    customers.failing.clear()
    harness.start()
    await harness.until_idle(BACKLOG_S_MAX)
    return dict(await harness.table(customers.function, "counts"))


async def plan_rebuild(bus: Bus, declared: AnyFunction) -> rewind.Plan:
    offsets = await rewind.read_offsets(bus, declared, "earliest")
    return rewind.build_plan(declared, rewind.Request("earliest", tables="empty"), offsets)


async def check_release(harness: Harness, *functions: AnyFunction, live: AnyFunction) -> str:
    process = dataclasses.replace(harness.process, topology=Topology(functions))
    manifests = [Manifest(functions=continuity.describe(version)) for version in (functions, [live])]
    return "; ".join((await continuity.check(process, functions, *manifests)).problems)


@pytest.mark.parametrize(
    ("arguments", "rows", "counts_twice"),
    [
        (rewind.Request("earliest", tables="empty"), ROWS, False),
        (rewind.Request("committed", tables="empty"), ROWS, False),
        (rewind.Request("earliest", tables="keep"), {**dict.fromkeys(OTHERS, 2), "hot": HOT}, True),
        (rewind.Request("committed", tables="keep"), {**dict.fromkeys(OTHERS, 2), "hot": HOT}, True),
        (rewind.Request(100, "calls", 0, "keep"), {**OTHERS, "hot": HOT - 100}, False),
        (rewind.Request(HOT + 1, "calls", 0, "keep"), OTHERS, False),
        (rewind.Request("latest", tables="keep"), OTHERS, False),
    ],
)
@simulated
async def test_a_rewind_does_what_its_plan_says(
    arguments: rewind.Request, rows: dict[str, int], counts_twice: bool, tmp_path: Path
) -> None:
    customers = Customers("hot")
    async with open_parked(tmp_path, customers) as harness:
        offsets = await rewind.read_offsets(harness.bus, customers.function, arguments.target)
        plan = rewind.build_plan(customers.function, arguments, offsets)
        await rewind.apply(harness.bus, plan, harness.clock)
        assert await finish(harness, customers) == rows
        assert any("count twice" in warning for warning in plan.warnings) == counts_twice


@simulated
async def test_a_rewind_replaces_a_damaged_list_of_parked_keys(tmp_path: Path) -> None:
    customers = Customers("hot")
    async with open_parked(tmp_path, customers) as harness:
        await harness.bus.reset_offsets("count", {CALLS: 0}, metadata={CALLS: "parked:AA"})
        await rewind.apply(harness.bus, await plan_rebuild(harness.bus, customers.function), harness.clock)
        assert await finish(harness, customers) == ROWS


@simulated
async def test_an_import_restores_parked_keys_and_discards_their_later_dead_letters(tmp_path: Path) -> None:
    class Rejecting(Customers):
        rejects = True

        async def _count(self, call: Call, ctx: Context) -> None:
            if self.rejects and not self.failing and call.number == 7:
                raise errors.PermanentError("rejected")
            await super()._count(call, ctx)

    customers = Rejecting("hot")
    async with open_parked(tmp_path, customers) as harness:
        await exporting.export(harness.bus, customers.function, tmp_path / "export", harness.clock)
        assert await finish(harness, customers) == {**OTHERS, "hot": HOT - 1}
        await harness.stop()
        await importing.import_file(
            harness.bus, customers.function, tmp_path / "export", harness.clock, on_plan=print, force=True
        )
        async with DeadLetters(harness.bus, customers.function) as letters:
            assert not [letter async for letter in letters.iter_letters()]
        customers.rejects = False
        assert await finish(harness, customers) == ROWS


@pytest.mark.parametrize("has_caught_up", [False, True])
@simulated
async def test_a_repair_replays_only_the_handled_events(has_caught_up: bool, tmp_path: Path) -> None:
    customers = Customers("hot")
    async with open_parked(tmp_path, customers) as harness:
        await exporting.export(harness.bus, customers.function, tmp_path / "export", harness.clock)
        await harness.publish(Call(customer="late"))
        if has_caught_up:
            customers.failing.clear()
        harness.start()
        await harness.clock.sleep(10)
        await harness.stop()
        reports: list[session.Report] = []
        await session.repair(
            harness.process, customers.function, tmp_path / "export", apply=True, on_report=reports.append
        )
        assert (reports[-1].events, reports[-1].corrected_rows) == (1 + HOT * has_caught_up, 0)
        assert await finish(harness, customers) == {**ROWS, "late": 1}


@simulated
async def test_a_recording_says_that_its_rows_include_some_events(tmp_path: Path) -> None:
    customers = Customers("hot")
    async with open_parked(tmp_path, customers) as harness:
        capture = await recording.capture(harness.process, customers.function, {CALLS: 0})
        assert replay.compute_snapshot_timing(capture) == {0: replay.SnapshotTiming.SOME}


@simulated
async def test_a_canary_catches_up_without_the_parked_events_and_its_worker_does_not_sleep(tmp_path: Path) -> None:
    customers = Customers("hot")
    async with open_parked(tmp_path, customers) as harness:
        await harness.publish(Call(customer="late"))
        pair: Any = SimpleNamespace(function="count", due_offsets={CALLS: HOT + 11})
        assert not await watch._check_caught_up(harness.bus, [pair])
        harness.start()
        await harness.clock.sleep(2)
        assert await watch._check_caught_up(harness.bus, [pair])
        assert not harness.worker(customers.function).is_idle


@pytest.mark.parametrize("ordering", ["none", "time"])
@simulated
async def test_a_release_refuses_an_ordering_that_cannot_finish_parked_keys(ordering: str, tmp_path: Path) -> None:
    await park(tmp_path, tables={})
    live = Customers("hot", tables={})
    new = Customers(tables={}, ordering=ordering)
    async with live.open_harness(data_dir=tmp_path) as harness:
        assert "keys of calls:0 are parked" in await check_release(harness, new.function, live=live.function)
        assert not await check_release(harness, live.function, live=live.function)
    with pytest.raises(declaration_check.IncompatibleChangeError, match="keys of calls:0 are parked"):
        async with new.open_harness(data_dir=tmp_path) as harness:
            await harness.until_idle()


@simulated
async def test_a_release_sees_what_is_handled_behind_offset_0_and_who_waits_for_it(tmp_path: Path) -> None:
    class Counted(Event, topic="counted", key="customer", partitions=1):
        customer: str

    class Moved(Event, topic="moved", type=Call.__event__.type, key="customer", partitions=1):
        customer: str

    async def ignore(event: Any, ctx: Context) -> None: ...

    await park(tmp_path, tables={})
    customers = Customers("hot", tables={}, emits=Counted)
    live = customers.function
    async with customers.open_harness(data_dir=tmp_path) as harness:
        behind = function(name="behind", on=Counted, ordering="time")(ignore)
        renamed = function(name="renamed", on=Call)(ignore)
        moved = function(name="count", on=Moved)(ignore)
        problems = [await check_release(harness, *new, live=live) for new in ([live, behind], [renamed], [moved])]
    expected = ["are parked", "it would repeat", "would skip"]
    assert [text for text, problem in zip(expected, problems, strict=True) if text in problem] == expected


@pytest.mark.parametrize("batch", [False, True])
@pytest.mark.parametrize("ordering", ["key", "partition"])
@simulated
async def test_other_versions_finish_parked_keys(ordering: Any, batch: bool, tmp_path: Path) -> None:
    calls: list[Call] = []

    async def add(call: Call, ctx: Context) -> None:
        calls.append(call)

    async def add_all(events: list[Call]) -> None:
        calls.extend(events)

    await park(tmp_path, tables={})
    options: Any = {"batch": Batch()} if batch else {}
    handler: Any = add_all if batch else add
    new = function(name="count", on=Call, ordering=ordering, **options)(handler)
    async with Harness(new, clock=simulation.VirtualClock(), data_dir=tmp_path) as harness:
        await harness.publish(Call(customer="hot", number=HOT))
        await harness.until_idle(BACKLOG_S_MAX)
    assert [(call.customer, call.number) for call in calls] == [("hot", number) for number in range(HOT + 1)]


@simulated
async def test_a_growth_keeps_parked_keys(tmp_path: Path) -> None:
    topic = TopicSpec(name="calls", partitions=2)
    customers = Customers("hot")
    async with open_parked(tmp_path, customers) as harness:
        await harness.bus.alter_topic(topic)
        await grow.grow(harness.process, customers.function, 2)
        await pause.resume(harness.bus, "count")
    with pytest.raises(declaration_check.IncompatibleChangeError, match=r'are parked.*run count with ordering="key"'):
        async with Customers(key_by={Call: "customer"}, ordering="time").open_harness(
            data_dir=tmp_path, topics=[topic]
        ) as harness:
            await harness.until_idle()
    grown = Customers(key_by={Call: "customer"})
    async with grown.open_harness(data_dir=tmp_path, topics=[topic]) as harness:
        await harness.until_idle(BACKLOG_S_MAX)
        assert await harness.table(grown.function, "counts") == ROWS
    assert grown.numbers == {"hot": list(range(HOT))}


@simulated
async def test_a_growth_moves_the_parked_copies(tmp_path: Path) -> None:
    await park(tmp_path, key_by={Call: "customer"})
    customers = Customers("hot", key_by={Call: "customer"})
    async with customers.open_harness(data_dir=tmp_path) as harness:
        await harness.stop()
        await grow.grow(harness.process, customers.function, 4)
        assert await finish(harness, customers) == ROWS
    assert customers.numbers == {"hot": list(range(HOT))}


def test_the_longest_list_fits_an_offset_and_a_truncated_log_cuts_its_spans() -> None:
    million = 10**6
    parked = [ParkedSpan(2**32 - 1 - number, 10**9 + number, 10**10) for number in range(25)]
    ranges = [(0, 10**10), *((10**10 + number * million + 1, 10**10 + (number + 1) * million) for number in range(500))]
    text = offset_metadata.encode(0, ranges, parked)
    assert offset_metadata.decode(0, text) == (0, ranges, parked)

    full = offset_metadata.encode(0, [(2 * number + 1, 2 * number + 2) for number in range(2_000)], parked)
    attempts = offset_metadata.encode_attempts(0, dict.fromkeys(range(0, 1_000, 2), 1))
    fixed = f"key-order:1;partitions:10000;first-offset:{10**13};re-created:1;late-input:1"
    assert len(f"{full};{attempts};{fixed}") <= OFFSET_METADATA_CHARS_MAX

    cut = offset_metadata.restrict(0, text, start=5, end=10**9 + 1)
    assert offset_metadata.decode(5, cut) == (5, [(5, 10**9 + 1)], [parked[0]._replace(end=10**9 + 1)])


@BOTH_BUSES
async def test_parked_keys_survive_a_rewind_forward_an_import_and_saved_offsets(
    bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path
) -> None:
    async with buses.open_bus(bus_location) as bus:
        shop = Shop(bus, names, tmp_path)
        declared = shop.declare(ordering="key", concurrency=4, retry=Retry(attempts_max=10**9, backoff_max_s=1))
        await bus.create_topics([TopicSpec(name=shop.topic, partitions=1)])
        sales = [shop.sale(shop="h", number=number) for number in range(600)] + [shop.sale(shop="a", number=0)]
        await bus.publish([remove_id(publisher.create_record(sale, source="/shop", clock=CLOCK)) for sale in sales])
        shop.failing_number = 0
        async with shop.run(declared):
            await eventually(lambda: "a" in shop.numbers, "the other shop passes")

        offsets = await rewind.read_offsets(bus, declared, 100)
        await rewind.apply(bus, rewind.build_plan(declared, rewind.Request(100, tables="keep"), offsets), CLOCK)
        await exporting.export(bus, declared, tmp_path / "export", CLOCK)
        await rewind.apply(bus, await plan_rebuild(bus, declared), CLOCK)
        await importing.import_file(bus, declared, tmp_path / "export", CLOCK, on_plan=print, force=True)
        saved = await bus.save_offsets(shop.name)
        if bus_location.is_kafka:
            await brokers.delete_group(bus.url, shop.name)
        await bus.restore_offsets(shop.name, saved)

        await bus.publish(
            [remove_id(publisher.create_record(shop.sale(shop="a", number=1), source="/shop", clock=CLOCK))]
        )
        async with shop.run(declared):
            await eventually(lambda: 599 in shop.numbers.get("h", ()) and 1 in shop.numbers["a"], "all are handled")
        assert shop.numbers == {"h": list(range(100, 600)), "a": [0, 1]}
