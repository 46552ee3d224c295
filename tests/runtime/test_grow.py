"""A function keeps its state after partitions were added, on both buses."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.runtime.test_pause import BOTH_BUSES, SETTINGS
from tests.support import buses, naming, wrapped
from tests.support.waiting import CLOCK, eventually, wait_for_next_ms

from sixfold import Context, Event, Retry, TimeOrder, errors, function
from sixfold.bus.base import Bus, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.operations import grow
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.worker import runner
from sixfold.worker.dead_letters import DeadLetters
from sixfold_events.type_registry import TypeRegistry

pytestmark = pytest.mark.integrity

SHOPS = "abcdefgh"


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
    async def run(self, declared: AnyFunction) -> AsyncIterator[list[runner.FunctionRunner]]:
        process = self.create_process(declared)
        await runner.create_topics(self.bus, [declared])
        functions = process.topology.functions.values()
        runners = [runner.FunctionRunner(member, process, settings=SETTINGS) for member in functions]
        tasks = [asyncio.create_task(function_runner.run(process.stopping)) for function_runner in runners]
        try:
            yield runners
        finally:
            process.stopping.set()
            await asyncio.gather(*tasks)
            await process.resources.close()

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
async def test_state_is_kept_after_partitions_were_added(
    bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path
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
            with pytest.raises(errors.UsageError, match="more than the 2 partitions of its state, found none"):
                await grow.keep_state(shop.create_process(before), before)
        shop.failing_number = None

        await bus.alter_topic(TopicSpec(name=shop.topic, partitions=3))
        for number, partitions in ((2, 3), (3, 2), (4, 3)):
            await shop.publish(number, partitions)
        for declared in (before, after):
            assert f"grow {shop.name} --keep-state" in await shop.read_error(declared)
        for declared in (before, after):
            growth = await grow.keep_state(shop.create_process(declared), declared)
            assert (growth.partitions, growth.key_by) == (2, {} if declared is after else {"Sale": "shop"})
        async with shop.run(after):
            await eventually(lambda: all(4 in shop.numbers.get(name, ()) for name in SHOPS), "the backlog is handled")
            await grow.keep_state(shop.create_process(after), after)  # changes nothing now
        await shop.publish(5, 3)
        async with shop.run(after):
            await eventually(lambda: all(5 in shop.numbers[name] for name in SHOPS), "the last sales are handled")
        assert shop.numbers == {name: list(range(6)) for name in SHOPS}
        with pytest.raises(errors.UsageError, match="a rewind cannot build its tables again"):
            await grow.check_rebuild(bus, after)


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
        await runner.create_topics(bus, [after])  # with three partitions
        failing: Any = wrapped.WrappedBus(bus, commit=call_and_fail)
        if step != "commit":
            setattr(failing, step, functools.partial(call_and_fail, getattr(bus, step)))
        with pytest.raises(errors.SixfoldError, match="killed"):
            await grow.keep_state(dataclasses.replace(shop.create_process(after), bus=failing), after)
        await grow.keep_state(shop.create_process(after), after)
        async with shop.run(after):
            await eventually(lambda: all(1 in shop.numbers[name] for name in SHOPS), "the later sales are handled")
        assert shop.numbers == {name: [0, 1] for name in SHOPS}


async def test_a_dead_letter_from_before_the_growth_is_redriven(tmp_path: Path, names: naming.Names) -> None:
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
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
        await grow.keep_state(shop.create_process(after), after)
        async with DeadLetters(bus, after) as letters:
            await letters.redrive(None)
        async with shop.run(after):
            await eventually(lambda: SHOPS[-1] in shop.numbers, "the dead letter is handled")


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
