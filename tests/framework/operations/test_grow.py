"""`sixfold grow`: what it refuses, and what follows it. `tests/models/grow.py` moves all kinds of state."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import functools
import operator
import urllib.parse
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from tests.framework.operations.test_pause import BOTH_BUSES, SETTINGS
from tests.models.grow import KilledBus
from tests.models.repair_kills import Killed
from tests.support import buses, naming, wrapped
from tests.support.waiting import CLOCK, eventually, wait_for_next_ms

from sixfold import Context, Event, Retry, TableSpec, TimeOrder, Tumbling, errors, function, topics
from sixfold.bus import reader
from sixfold.bus.base import Bus, NewRecord, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.operations import grow, importing, rewind
from sixfold.operations.repair import session
from sixfold.operations.tables import exporting
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.testing import Harness, simulation
from sixfold.worker import lifecycle
from sixfold.worker.control import pause
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold.worker.timers.upstream_monitor import UpstreamMonitor
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = pytest.mark.integrity

SHOPS = "abcdefgh"


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(**arguments: Any) -> None:
        async def scenario() -> None:
            await test(**arguments)

        simulation.run(scenario())

    return run


class Shop:
    """A function that lists the numbers of each shop's sales. Its events have no ids, so a repeat would show."""

    def __init__(self, bus: Bus, names: naming.Names, directory: Path) -> None:
        class Sale(Event, topic=names("sales"), key="shop", format="json"):
            shop: str
            number: int

        self.bus = bus
        self.directory = directory
        self.sale = Sale
        self.name = names("list")
        self.topic = names("sales")
        self.numbers: dict[str, list[int]] = {}
        self.failing_number: int | None = None

    def declare(self, **options: Any) -> AnyFunction:
        async def append(sale: Any, ctx: Context) -> None:
            if (sale.shop, sale.number) == (SHOPS[-1], self.failing_number):
                raise errors.TemporaryError("not yet")
            table = ctx.table("numbers", list[int])
            self.numbers[sale.shop] = [*await table.get(sale.shop, []), sale.number]
            table.put(sale.shop, self.numbers[sale.shop])

        return function(on=self.sale, name=self.name, tables={"numbers": list[int]}, **options)(append)

    def create_process(self, declared: AnyFunction) -> Process:
        registry = TypeRegistry([self.sale])
        topology = Topology([declared])
        return Process(name="test", data_dir=self.directory, registry=registry, bus=self.bus, topology=topology)

    @contextlib.asynccontextmanager
    async def run(self, declared: AnyFunction) -> AsyncIterator[list[lifecycle.FunctionRunner]]:
        process = self.create_process(declared)
        await lifecycle.create_topics(self.bus, [declared])
        functions = process.topology.functions.values()
        runners = [lifecycle.FunctionRunner(member, process, settings=SETTINGS) for member in functions]
        tasks = [asyncio.create_task(function_runner.run(process.stopping)) for function_runner in runners]
        try:
            yield runners
        finally:
            process.stopping.set()
            await asyncio.gather(*tasks)
            await process.resources.close()

    async def grow(self, declared: AnyFunction, partitions: int) -> grow.Plan:
        return await grow.grow(self.create_process(declared), declared, partitions)

    async def read_error(self, declared: AnyFunction) -> str:
        async with self.run(declared) as runners:
            await eventually(lambda: all(function_runner.bug for function_runner in runners), "it stops")
        return str(runners[0].bug)

    async def publish(self, number: int, partitions: int) -> None:
        """Publishes a sale of each shop, as a producer that knows `partitions` partitions."""
        for shop in SHOPS:
            record = create_record(self.sale(shop=shop, number=number), source="/test", clock=CLOCK)
            partition = select_partition(shop.encode(), partitions)
            await self.bus.publish([msgspec.structs.replace(record, headers=(), partition=partition)])
        await wait_for_next_ms()


@BOTH_BUSES
@pytest.mark.parametrize("count", [2, 4])
async def test_state_is_kept_after_partitions_were_added(
    count: int, bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path
) -> None:
    async with buses.open_bus(bus_location) as bus:
        shop = Shop(bus, names, tmp_path)
        before = shop.declare(ordering="key", concurrency=4)
        after = shop.declare(key_by={shop.sale: "shop"}, ordering=TimeOrder(delay_s=0.1))
        await bus.create_topics([TopicSpec(name=shop.topic, partitions=2)])
        shop.failing_number = 0  # later events finish, and only the metadata of an offset says so
        for number in (0, 1):
            await shop.publish(number, 2)
        async with shop.run(before):
            await eventually(lambda: shop.numbers == dict.fromkeys(SHOPS[:-1], [0, 1]), "the other shops finish")  # noqa: RUF024
            with pytest.raises(errors.UsageError, match="expected a multiple of the 2 partitions of the state"):
                await shop.grow(before, 3)
        shop.failing_number = None

        await bus.alter_topic(TopicSpec(name=shop.topic, partitions=3))
        for number, partitions in ((2, 3), (3, 2), (4, 3)):
            await shop.publish(number, partitions)
        for declared in (before, after):
            assert f"grow {shop.name} --partitions N" in await shop.read_error(declared)
        for declared in (before, after):
            plan = await shop.grow(declared, count)
            assert plan.key_by == ({} if declared is after else {"Sale": "shop"})
        assert await pause.resume(bus, shop.name)
        assert "when the state was created" in await shop.read_error(before)
        async with shop.run(after):
            await eventually(lambda: all(4 in shop.numbers.get(name, ()) for name in SHOPS), "the backlog is handled")
            assert not (await shop.grow(after, count)).warnings  # it changes nothing now
        await shop.publish(5, 3)
        async with shop.run(after):
            await eventually(lambda: all(5 in shop.numbers[name] for name in SHOPS), "the last sales are handled")
        assert shop.numbers == {name: list(range(6)) for name in SHOPS}


@pytest.mark.parametrize("step", ["delete_topic", "create_topics", "commit"])
async def test_a_growth_that_ends_after_any_step_is_repeated(step: str, tmp_path: Path, names: naming.Names) -> None:
    async def call_and_fail(call: Any, *arguments: Any, **options: Any) -> None:
        await call(*arguments, **options)
        raise errors.SixfoldError("killed")

    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        shop = Shop(bus, names, tmp_path)
        after = shop.declare(key_by={shop.sale: "shop"}, ordering=TimeOrder(delay_s=0.01))
        await bus.create_topics([TopicSpec(name=shop.topic, partitions=2)])
        await shop.publish(0, 2)
        async with shop.run(shop.declare()):
            await eventually(lambda: len(shop.numbers) == len(SHOPS), "the first sales are handled")
        await bus.alter_topic(TopicSpec(name=shop.topic, partitions=3))
        await shop.publish(1, 3)
        await lifecycle.create_topics(bus, [after])  # with three partitions
        await pause.create_compacted_topic(bus, topics.build_pause_spec(shop.name))
        await pause.create_compacted_topic(bus, topics.build_pause_spec(shop.name + key_by.SUFFIX))
        failing: Any = wrapped.WrappedBus(bus, commit=call_and_fail)
        if step != "commit":
            setattr(failing, step, functools.partial(call_and_fail, getattr(bus, step)))
        with pytest.raises(errors.SixfoldError, match="killed"):
            await grow.grow(dataclasses.replace(shop.create_process(after), bus=failing), after, 4)
        await shop.grow(after, 4)
        await pause.resume(bus, shop.name)
        async with shop.run(after):
            await eventually(lambda: all(1 in shop.numbers[name] for name in SHOPS), "the later sales are handled")
        assert shop.numbers == {name: [0, 1] for name in SHOPS}


@BOTH_BUSES
async def test_dead_letters_are_redriven_before_the_state_moves(
    bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path
) -> None:
    async with buses.open_bus(bus_location) as bus:
        shop = Shop(bus, names, tmp_path)
        before = shop.declare(retry=Retry(attempts_max=1))
        after = shop.declare(key_by={shop.sale: "shop"})
        await bus.create_topics([TopicSpec(name=shop.topic, partitions=2)])
        shop.failing_number = 0
        await shop.publish(0, 2)
        async with shop.run(before) as [function_runner]:
            await eventually(lambda: function_runner.counters.records == len(SHOPS), "one becomes a dead letter")
        shop.failing_number = None
        await bus.alter_topic(TopicSpec(name=shop.topic, partitions=3))
        with pytest.raises(errors.UsageError, match=r"expected no failed events.*with the present number"):
            await shop.grow(after, 4)
        await shop.grow(after, 2)
        async with DeadLetters(bus, after) as letters:
            await letters.redrive(None)
        with pytest.raises(errors.UsageError, match="expected no failed events"):
            await shop.grow(after, 4)
        await pause.resume(bus, shop.name)
        async with shop.run(after):
            await eventually(lambda: SHOPS[-1] in shop.numbers, "the dead letter is handled")
        for old_count, count in ((2, 4), (4, 8)):
            assert (await shop.grow(after, count)).old_partitions == old_count
            await shop.publish(count, 3)
        async with shop.run(after):
            await eventually(lambda: all(8 in shop.numbers[name] for name in SHOPS), "the later sales are handled")
        assert shop.numbers == {name: [0, 4, 8] for name in SHOPS}


class Visit(Event, topic="visits", key="user", partitions=2):
    user: str


class Counted(Event, topic="counted", key="user", partitions=1):
    user: str


USERS = [f"{name}@example.com" for name in SHOPS]


def declare_count(to_row_key: Callable[[str], str] = str, **options: Any) -> AnyFunction:
    async def count(visit: Visit, ctx: Context) -> None:
        table = ctx.table("visits", int)
        table.put(to_row_key(visit.user), await table.get(to_row_key(visit.user), 0) + 1)
        ctx.emit(Counted(user=visit.user))

    defaults: dict[str, Any] = {"key_by": {Visit: "user"}, "tables": {"visits": int}}
    return function(on=Visit, emits=Counted, **(defaults | options))(count)


async def visit_all(harness: Harness) -> None:
    for user in USERS:
        await harness.publish(Visit(user=user))
    await harness.until_idle()


async def grow_until_killed(harness: Harness, declared: AnyFunction, step: str) -> None:
    bus = cast("Bus", KilledBus(harness.bus, step, 1))
    with pytest.raises(Killed):
        await grow.grow(dataclasses.replace(harness.process, bus=bus), declared, 8)


@pytest.mark.parametrize(
    ("declared", "message"),
    [
        (declare_count(tables=TableSpec("visits", shared=True)), "found a shared table"),
        (declare_count(urllib.parse.quote), r"expected one key that can own '\w%40example.com'.*found 2"),
    ],
)
@simulated
async def test_state_that_cannot_move_is_rejected_before_the_pause(declared: AnyFunction, message: str) -> None:
    async with Harness(declared) as harness:
        await visit_all(harness)
        with pytest.raises(errors.UsageError, match=message):
            await grow.grow(harness.process, declared, 8)
        assert await pause.read_version(harness.bus, "count") == 0


@simulated
async def test_a_repeated_command_that_is_rejected_lets_the_function_continue() -> None:
    declared = declare_count()
    async with Harness(declared, limits=SETTINGS, allow_dead_letters=True) as harness:
        await visit_all(harness)
        await grow_until_killed(harness, declared, "alter_topic")
        await harness.publish_records(NewRecord("count.dlq", b"", partition=0))
        with pytest.raises(errors.UsageError, match="expected no failed events"):
            await grow.grow(harness.process, declared, 8)
        await wait_for_visits(harness, declared, 2)
        assert await harness.bus.count_table_partitions("count", "visits") == 2


async def wait_for_visits(harness: Harness, declared: AnyFunction, count: int) -> None:
    """Publishes one more visit of each user."""

    async def has_counted() -> bool:
        return await harness.table(declared, "visits") == dict.fromkeys(USERS, count)

    await harness.publish(*(Visit(user=user) for user in USERS))
    await eventually(has_counted, "the visits are counted")


@pytest.mark.parametrize("name", ["count", "count.key-by"])
@simulated
async def test_no_other_command_ends_the_pause_of_an_unfinished_growth(name: str) -> None:
    declared = declare_count()
    async with Harness(declared, limits=SETTINGS) as harness:
        await visit_all(harness)
        await grow_until_killed(harness, declared, "page")
        member = harness.process.topology.functions[name]
        request = rewind.Request("committed", tables="keep", force=True)
        plan = rewind.build_plan(member, request, await rewind.read_offsets(harness.bus, member, "committed"))
        for command in (
            pause.resume(harness.bus, name),
            rewind.apply(harness.bus, plan, harness.clock),
            grow.grow(harness.process, declared, 16),
        ):
            with pytest.raises(errors.UsageError, match=r"run it again: sixfold grow count --partitions 8$"):
                await command


@pytest.mark.parametrize("partitions", [2, 8])
@simulated
async def test_earlier_exports_and_rewinds_to_earlier_times_are_rejected(partitions: int, tmp_path: Path) -> None:
    before = declare_count(key_by=None)
    after = declare_count()
    path = tmp_path / "export.jsonl"
    async with Harness(before, data_dir=tmp_path, limits=SETTINGS) as harness:
        await visit_all(harness)
        await exporting.export(harness.bus, before, path, harness.clock)
        earlier = times.to_datetime(clocks.now_ms(harness.clock))
        await grow.grow(harness.process, before, partitions)
        await pause.resume(harness.bus, "count")
    async with Harness(after, data_dir=tmp_path, limits=SETTINGS) as harness:
        await wait_for_visits(harness, after, 2)
        with pytest.raises(errors.UsageError, match=r"sixfold grow.*use a newer export"):
            await session.repair(harness.process, after, path, apply=True, on_report=print)
        with pytest.raises(errors.UsageError, match=r"use a newer export|expected a partition of count.by-key"):
            await importing.import_file(harness.bus, after, path, harness.clock, on_plan=print, force=True)
        for request in (("earliest", "keep"), (earlier, "keep"), ("latest", "empty")):
            with pytest.raises(errors.UsageError, match="lacks the events before `sixfold grow`"):
                await grow.check_rewind(harness.bus, after, rewind.Request(request[0], tables=request[1]))
        now = times.to_datetime(clocks.now_ms(harness.clock))
        await grow.check_rewind(harness.bus, after, rewind.Request(now, tables="keep"))

        newer = tmp_path / "newer.jsonl"
        await exporting.export(harness.bus, after, newer, harness.clock)
        await wait_for_visits(harness, after, 3)
        reports: list[session.Report] = []
        await session.repair(harness.process, after, newer, apply=False, on_report=reports.append)
        assert not reports[0].rows


@simulated
async def test_a_time_ordered_reader_waits_for_the_new_partitions() -> None:
    declared = declare_count(ordering="partition")
    async with Harness(declared, limits=SETTINGS) as harness:
        await visit_all(harness)
        await harness.stop()
        bus = harness.bus
        await bus.publish([NewRecord(declared.by_key_topic, b"", user.encode()) for user in USERS])
        monitor = UpstreamMonitor([declared], bus, harness.clock, 0.1, lambda obstacle: None)
        waiting = asyncio.create_task(monitor.wait_for(0))
        await grow.grow(harness.process, declared, 8)
        ends = await reader.end_offsets(bus, await reader.list_partitions(bus, declared.by_key_topic))
        await bus.reset_offsets("count", {partition: end for partition, end in ends.items() if partition.partition < 2})
        await harness.clock.sleep(60)
        assert not waiting.done()
        await bus.reset_offsets("count", ends)
        await waiting


class Left(Event, topic="left", key="session", partitions=2):
    session: str
    user: str


@simulated
async def test_a_join_without_tables_keeps_its_named_timers(tmp_path: Path) -> None:
    async def remind(event: Visit | Left, ctx: Context) -> None:
        if isinstance(event, Visit):
            ctx.schedule(datetime.timedelta(minutes=10), Counted(user=event.user), name=event.user)
        else:
            ctx.unschedule(event.user)

    declare = functools.partial(function, on=[Visit, Left], emits=Counted, timers=True)
    before = declare(key_by={Left: "user"})(remind)
    async with Harness(before, data_dir=tmp_path, limits=SETTINGS) as harness:
        await visit_all(harness)
        await harness.publish(*(Left(session="1", user=user) for user in USERS[:3]))
        assert (await grow.grow(harness.process, before, 8)).key_by == {"Visit": "user"}
        await harness.stop()
        await pause.resume(harness.bus, "remind")
    after = declare(key_by={Left: "user", Visit: "user"})(remind)
    async with Harness(after, data_dir=tmp_path, limits=dataclasses.replace(SETTINGS, topics_s=5)) as harness:
        await harness.publish(*(Left(session="2", user=user) for user in USERS[3:6]))
        await harness.advance(700)
        assert sorted(event.user for event in await harness.emitted(Counted)) == USERS[6:]


@simulated
async def test_a_function_that_was_paused_stays_paused() -> None:
    declared = declare_count()
    async with Harness(declared, limits=SETTINGS) as harness:
        await visit_all(harness)
        await pause.pause(harness.bus, "count", harness.clock)
        await grow.grow(harness.process, declared, 8)
        assert [bool(await pause.resume(harness.bus, name)) for name in ("count", "count.key-by")] == [True, False]


@pytest.mark.parametrize("has_id", [True, False])
@simulated
async def test_an_output_keeps_its_id_when_its_function_gets_key_by(has_id: bool) -> None:
    """A worker may have sent it before a crash."""

    async def count(visit: Visit, ctx: Context) -> None:
        ctx.emit(Counted(user=visit.user))

    record = create_record(Visit(user=USERS[0]), source="/web", clock=simulation.VirtualClock())
    record = msgspec.structs.replace(record, headers=record.headers if has_id else ())
    ids = []
    for fields in ({}, {Visit: "user"}):
        async with Harness(function(key_by=fields or None, emits=Counted)(count), limits=SETTINGS) as harness:
            await harness.bus.publish([record])
            await harness.advance(5)
            ids += [dict(output.headers)["ce_id"] for output in await harness.records("counted")]
    assert len(ids) == 2
    assert ids[0] == ids[1]


@simulated
async def test_a_moved_window_keeps_the_id_of_its_result() -> None:
    """A worker may have sent the result before a crash."""
    minutes = Tumbling(
        name="minutes",
        size_s=60,
        grace_s=0,
        initial=0,
        add=operator.add,
        result=lambda window: Counted(user=window.key),
    )

    @function(key_by={Visit: "user"}, windows=minutes, emits=Counted)
    async def count(visit: Visit, ctx: Context) -> None:
        await ctx.window(minutes).add(visit.user, next(times_ms[visit.user]), 1)

    ids = []
    for partitions in (2, 8):
        times_ms = {user: iter((10**12, 10**12 + 60_000)) for user in USERS}
        async with Harness(count, limits=SETTINGS) as harness:
            await visit_all(harness)
            await grow.grow(harness.process, count, partitions)
            await harness.advance(1)
            await visit_all(harness)
            ids.append({dict(record.headers)["ce_id"] for record in await harness.records("counted")})
    assert len(ids[0]) == len(USERS)
    assert ids[0] == ids[1]


@BOTH_BUSES
async def test_latest_skips_no_event_of_an_added_partition(
    bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path
) -> None:
    async with buses.open_bus(bus_location) as bus:
        shop = Shop(bus, names, tmp_path)
        numbers = list[int]()

        @function(on=shop.sale, name=shop.name, start="latest")
        async def note(sale: Any, ctx: Context) -> None:
            numbers.append(sale.number)

        await bus.create_topics([TopicSpec(name=shop.topic, partitions=1)])
        await shop.publish(0, 1)
        async with shop.run(note) as [function_runner]:
            await eventually(lambda: function_runner.worker and function_runner.worker.has_started, "it starts")
        await bus.alter_topic(TopicSpec(name=shop.topic, partitions=3))
        await shop.publish(1, 3)
        async with shop.run(note):
            await eventually(lambda: len(numbers) == len(SHOPS), "each later sale is handled")
        assert set(numbers) == {1}
