"""A function never continues silently after its input was deleted, and has no false alarm."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import re
import shlex
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.support import buses, naming
from tests.support.waiting import eventually, wait_until_equal

from sixfold import Context, Event, Retry, Run, function, workflow
from sixfold.bus.base import Bus, Cleanup, NewRecord, Offsets, PositionError, TopicPartition, TopicSpec
from sixfold.catalog import load_catalog
from sixfold.declaration import key_by
from sixfold.process import Process
from sixfold.testing import LIMITS
from sixfold.topics import TICKS
from sixfold.worker import lifecycle
from sixfold.worker.fetching import lost_input
from sixfold.workflows.functions import build_functions
from sixfold.workflows.inbox import STATUS_SUFFIX
from sixfold_events.records.type_registry import TypeRegistry


class Shop:
    """A function on a topic of two partitions, which notes the numbers that it handles."""

    def __init__(
        self, bus: Bus, names: naming.Names, data_dir: Path, *, is_copied: bool = False, **options: Any
    ) -> None:
        class Pay(Event, topic=names("pay"), key="customer", format="json"):
            customer: str
            number: int

        async def count(pay: Pay, ctx: Context) -> None:
            if "tables" in options:
                self.totals[pay.customer] = await ctx.table("totals").get(pay.customer, 0) + 1
                ctx.table("totals").put(pay.customer, self.totals[pay.customer])
            self.handled.append(pay.number)

        self.bus = bus
        self.data_dir = data_dir
        self.topic = names("pay")
        self.registry = TypeRegistry([Pay])
        self.handled: list[int] = []
        self.totals: dict[str, int] = {}
        self.function = function(
            on=Pay, name=names("count"), **options, **({"key_by": {Pay: "customer"}} if is_copied else {})
        )(count)

    async def create_topic(self) -> None:
        await self.bus.create_topics([TopicSpec(name=self.topic, partitions=2)])

    async def publish(self, customer: str, number: int) -> None:
        await self.create_topic()
        value = b'{"customer": "%b", "number": %d}' % (customer.encode(), number)
        await self.bus.publish([NewRecord(self.topic, value, customer.encode())])

    async def delete_all(self, topic: str) -> None:
        for number in range((await self.bus.count_partitions([topic]))[topic]):
            partition = TopicPartition(topic, number)
            await self.bus.delete_records(partition, (await self.bus.offsets(partition)).end)

    @contextlib.asynccontextmanager
    async def run(self, *functions: Any) -> AsyncIterator[asyncio.Task[None]]:
        process = Process(name="test", data_dir=self.data_dir, registry=self.registry, bus=self.bus)
        work = lifecycle.run_functions(
            process,
            functions or key_by.expand([self.function]),
            stopping=process.stopping,
            settings=LIMITS,
            tunes_gc=False,
            runs_key_by=False,
        )
        task = asyncio.create_task(work)
        try:
            yield task
        finally:
            process.stopping.set()
            await asyncio.wait([task])
        task.result()

    async def run_until(self, number: int) -> None:
        async with self.run() as task:
            await eventually(lambda: number in self.handled or task.done(), f"it handles {number}")

    async def publish_and_handle(self, number: int) -> None:
        async with self.run() as task:
            await eventually(lambda: self.bus.committed(self.function.name), "it has started")
            await self.publish("ada", number)
            await eventually(lambda: number in self.handled or task.done(), f"it handles {number}")

    async def run_until_stopped(self, *functions: Any) -> str:
        """Returns the error with which it stops before it handles anything."""
        count = len(self.handled)
        with pytest.raises(PositionError) as raised:
            async with self.run(*functions) as task:
                await eventually(lambda: len(self.handled) > count or task.done(), "it stops")
        assert len(self.handled) == count
        return str(raised.value)

    async def run_printed_command(self, message: str, url: str) -> None:
        (line,) = re.findall(r"`sixfold ([^`]+)`", message)
        options = ["--bus", url, "--data-dir", str(self.data_dir)]
        command = await asyncio.create_subprocess_exec(sys.executable, "-m", "sixfold", *options, *shlex.split(line))
        assert await command.wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "lost_customer"),
    [({"tables": "totals"}, "ada"), ({}, "bob"), ({"start": "earliest", "ordering": "time"}, "ada")],
    ids=["tables", "a partition without earlier events", "time order"],
)
async def test_a_function_stops_at_deleted_records_until_the_printed_command_accepts_the_loss(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, options: dict[str, Any], lost_customer: str
) -> None:
    shop = Shop(bus, names, bus_location.data_dir, **options)
    await shop.publish("ada", 1)
    await shop.run_until(1)
    await shop.publish(lost_customer, 2)
    await shop.delete_all(shop.topic)
    await shop.publish(lost_customer, 3)
    await shop.run_until_stopped()
    message = await shop.run_until_stopped()
    assert "were deleted before they were handled" in message

    await shop.run_printed_command(message, bus_location.url)
    await shop.run_until(3)
    assert shop.handled == [1, 3]
    assert shop.totals == ({"ada": 2} if "tables" in options else {})


@pytest.mark.slow
async def test_a_function_stops_at_deleted_copies_of_key_by(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names
) -> None:
    shop = Shop(bus, names, bus_location.data_dir, tables="totals", is_copied=True)
    target, copier = key_by.expand([shop.function])
    await shop.publish("ada", 1)
    await shop.run_until(1)
    await shop.publish("ada", 2)

    async def count_uncopied() -> int:
        return sum((await bus.lag(copier.name, [shop.topic])).values())

    async def has_copy() -> bool:
        lags = await bus.lag(target.name, [target.by_key_topic])
        return any(lags.values()) and not await bus.in_transaction([target.by_key_topic])

    async with shop.run(copier):
        await wait_until_equal(count_uncopied, 0)
        await eventually(has_copy, "the copy is readable")
    await shop.delete_all(target.by_key_topic)
    await shop.run_printed_command(await shop.run_until_stopped(target), bus_location.url)
    await shop.publish("ada", 3)
    await shop.run_until(3)

    await shop.delete_all(target.by_key_topic)  # handled copies, and on Kafka the markers of their transactions
    await shop.publish("ada", 4)
    await shop.run_until(4)
    assert (shop.handled, shop.totals) == ([1, 3, 4], {"ada": 3})


@pytest.mark.slow
async def test_a_workflow_stops_at_deleted_messages_of_its_inbox(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names
) -> None:
    shop = Shop(bus, names, bus_location.data_dir)

    async def note(number: int) -> None:
        shop.handled.append(number)

    @workflow(on=shop.function.on[0], steps=[note], name=names("pay-out"), start="earliest")
    async def pay_out(pay: Any, run: Run) -> None:
        await run.step(note, pay.number)

    router, owner = build_functions(pay_out)
    shop.registry = TypeRegistry([*router.event_classes, *owner.event_classes])
    await shop.publish("ada", 1)

    async def has_ended() -> bool:
        return any((await bus.lag(names("nobody"), [pay_out.name + STATUS_SUFFIX])).values()) and bool(shop.handled)

    async with shop.run(router, owner):
        await eventually(has_ended, "the first run has ended")
    await shop.publish("bob", 2)

    async def has_message() -> bool:
        unrouted = await bus.lag(router.name, [shop.topic])
        waiting = await bus.lag(owner.name, owner.topics)
        return any(waiting.values()) and not any(unrouted.values()) and not await bus.in_transaction(owner.topics)

    async with shop.run(router):
        await eventually(has_message, "the start is in the inbox")
    await shop.delete_all(owner.topics[0])
    await shop.run_printed_command(await shop.run_until_stopped(owner), bus_location.url)
    await shop.publish("eve", 3)
    async with shop.run(router, owner):
        await eventually(lambda: 3 in shop.handled, "a later run has a step")
    assert set(shop.handled) == {1, 3}


async def test_records_that_were_deleted_before_the_first_start_or_after_their_handling_stop_nothing(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    shop = Shop(bus, names, tmp_path)
    await shop.publish("bob", 0)
    for number in (1, 2):
        await shop.delete_all(shop.topic)
        await shop.publish("ada", number)
        await shop.run_until(number)
    assert shop.handled == [1, 2]


@pytest.mark.parametrize(
    ("age_max_s", "spec", "outcome"),
    [
        (None, TopicSpec(name="pay"), "stop"),
        (None, TopicSpec(name="pay", cleanup=Cleanup.COMPACT_DELETE), "stop"),
        (None, TopicSpec(name="pay", cleanup=Cleanup.COMPACT), "nothing"),
        (None, TICKS, "nothing"),
        (60, TopicSpec(name="pay", retention_ms=60_000), "warning"),
        (61, TopicSpec(name="pay", retention_ms=60_000), "stop"),
    ],
)
def test_only_a_declaration_excuses_a_gap(age_max_s: float | None, spec: TopicSpec, outcome: str) -> None:
    @function(on="pay", retry=Retry(age_max_s=age_max_s))
    async def count(pay: dict[str, int]) -> None: ...

    assert judge_gap(count, spec) == outcome


def test_the_functions_of_services_continue_after_a_gap() -> None:
    functions = load_catalog().functions.values()
    assert {judge_gap(declared, TopicSpec(name="t")) for declared in functions} == {"warning"}
    mapping = dataclasses.replace(next(iter(functions)), raw_topics=("t",))
    assert judge_gap(mapping, TopicSpec(name="t")) == "stop"


def judge_gap(declared: Any, spec: TopicSpec) -> str:
    bus: Any = None
    check = lost_input.DeletionCheck(declared, bus, lambda: {spec.name: spec})
    try:
        with capture_logs() as logs:
            check.check({TopicPartition(spec.name, 0): Offsets(1, 2)})
    except PositionError:
        return "stop"
    return "warning" if logs else "nothing"
