"""One slow or failing key does not delay the others. All tests run on virtual time. See also `tests/models/worker.py`."""

from __future__ import annotations

import asyncio
import dataclasses
from collections import defaultdict
from typing import Any

import pytest
from structlog.testing import capture_logs

from sixfold import Context, Event, Retry, TemporaryError, function, publisher
from sixfold.bus import TopicPartition, TopicSpec, offset_metadata
from sixfold.bus.base import PositionError
from sixfold.declaration.functions import AnyFunction
from sixfold.operations import rewind
from sixfold.testing import LIMITS, Harness, simulation


class Call(Event, topic="calls", key="customer", partitions=1):
    customer: str
    number: int = 0


BACKLOG_S_MAX = 600
"""In virtual time."""


class Customers:
    """A function that counts the calls of each customer. Those of a customer in `failing` fail without a limit."""

    def __init__(self, *failing: str, call_s: float = 0.0, **options: Any) -> None:
        self.failing = set(failing)
        self.numbers: dict[str, list[int]] = defaultdict(list)
        self._call_s = call_s
        options = {"ordering": "key", "concurrency": 4, "tables": {"counts": int}, **options}
        retry = Retry(attempts_max=10**9, backoff_s=5, backoff_max_s=5)
        self.function: AnyFunction = function(name="count", on=Call, retry=retry, **options)(self._count)

    async def _count(self, call: Call, ctx: Context) -> None:
        if call.customer in self.failing:
            raise TemporaryError("its endpoint is away")
        if self._call_s and call.customer.startswith("slow"):
            await ctx.clock.sleep(self._call_s)
        self.numbers[call.customer].append(call.number)
        if ctx.function.tables:
            counts = ctx.table("counts", int)
            counts.put(call.customer, await counts.get(call.customer, 0) + 1)

    def open_harness(self, **options: Any) -> Harness:
        return Harness(self.function, clock=simulation.VirtualClock(), **options)


def list_calls(customer: str, count: int) -> list[Call]:
    return [Call(customer=customer, number=number) for number in range(count)]


def list_others(count: int) -> list[Call]:
    return [Call(customer=f"other-{number}") for number in range(count)]


async def read_finished(harness: Harness) -> offset_metadata.Finished:
    partition = TopicPartition("calls", 0)
    offset = (await harness.bus.committed("count"))[partition]
    return offset_metadata.decode(offset, (await harness.bus.committed_metadata("count"))[partition])


def test_one_failing_event_holds_no_other_key() -> None:
    async def scenario() -> None:
        customers = Customers("hot")
        async with customers.open_harness() as harness:
            await harness.publish(Call(customer="hot"), *list_others(300))
            await harness.clock.sleep(1)
            assert len(customers.numbers) == 300

    simulation.run(scenario())


@pytest.mark.parametrize("tables", [{}, {"counts": int}])
def test_other_keys_pass_a_long_backlog_of_one_key_also_after_a_restart(tables: dict[str, type]) -> None:
    async def scenario() -> None:
        customers = Customers("hot", tables=tables)
        async with customers.open_harness() as harness:
            await harness.publish(*list_calls("hot", 3_000), *list_others(100))
            await harness.clock.sleep(2)
            assert len(customers.numbers) == 100
            assert [
                (key.record.key, key.is_parked) for key in harness.worker(customers.function).list_waiting_keys()
            ] == [(b"hot", True)]
            assert sum(harness.worker(customers.function).count_backlog().values()) == 0

            await harness.stop()
            harness.start()
            await harness.publish(Call(customer="late"))
            await harness.clock.sleep(2)
            assert "late" in customers.numbers

            customers.failing.clear()
            await harness.clock.sleep(10)
            await harness.until_idle()
            assert customers.numbers.pop("hot") == list(range(3_000))
            assert set(map(len, customers.numbers.values())) == {1}
            assert await read_finished(harness) == (3_101, [], [])

    simulation.run(scenario())


def test_no_key_is_parked_if_all_are_slow() -> None:
    async def scenario() -> None:
        customers = Customers(call_s=0.1)
        async with customers.open_harness() as harness:
            await harness.publish(*(Call(customer=f"slow-{number % 300}") for number in range(1_500)))
            await harness.until_idle(BACKLOG_S_MAX)

    with capture_logs() as logs:
        simulation.run(scenario())
    assert not [line for line in logs if line.get("action") == "key.parked"]


def test_a_key_is_not_parked_across_records_that_have_overtaken_it() -> None:
    """A span would read the finished record again."""

    async def scenario() -> None:
        is_released = asyncio.Event()
        numbers = []

        async def count(call: Call, ctx: Context) -> None:
            if call.number == 0:
                await is_released.wait()
            numbers.append(call.number)

        limits = dataclasses.replace(LIMITS, drain_s=0.1, backlog_records_max=20)
        unordered = function(on=Call, ordering="none", concurrency=4)(count)
        async with Harness(unordered, clock=simulation.VirtualClock(), limits=limits) as harness:
            await harness.publish(*list_calls("hot", 5))
            await harness.clock.sleep(1)
            await harness.stop()
            harness._runners[0].function = dataclasses.replace(unordered, ordering="key")
            await harness.publish(*list_calls("hot", 600)[5:])
            harness.start()
            await harness.clock.sleep(5)
            is_released.set()
            await harness.until_idle()
        assert sorted(numbers) == list(range(600))

    simulation.run(scenario())


@pytest.mark.parametrize("restarts", [False, True])
def test_parked_records_that_retention_deletes_stop_the_function_and_after_a_rewind_the_others_are_handled_once(
    restarts: bool,
) -> None:
    async def scenario() -> None:
        customers = Customers("hot")
        async with customers.open_harness() as harness:
            calls = list_calls("hot", 2_000)
            await harness.publish(*calls[:1_000])  # the embedded log deletes only whole batches
            await harness.publish(*calls[1_000:], *list_others(10))
            await harness.clock.sleep(2)
            if restarts:
                await harness.stop()
            await harness.bus.delete_records(TopicPartition("calls", 0), 1_000)
            customers.failing.clear()
            if restarts:
                harness.start()
            await harness.clock.sleep(10)
            with pytest.raises(PositionError, match="rewind count --to remaining"):
                await harness.until_idle()
            assert max(customers.numbers.get("hot", [0])) < 1_000
            await harness.stop()
            (run,) = harness._runners
            declared, run.bug = run.function, None
            offsets = await rewind.read_offsets(harness.bus, declared, "remaining")
            plan = rewind.build_plan(declared, rewind.Request("remaining"), offsets)
            await rewind.apply(harness.bus, plan, harness.clock)
            harness.start()
            await harness.clock.sleep(10)
            await harness.until_idle()
            assert [number for number in customers.numbers.pop("hot") if number >= 1_000] == list(range(1_000, 2_000))
            assert list(customers.numbers.values()) == [[0]] * 10

    simulation.run(scenario())


@pytest.mark.parametrize("ordering", ["key", "partition", "none", "time"])
def test_a_duplicate_is_recognized_however_long_it_has_waited(ordering: str) -> None:
    async def scenario() -> None:
        options: dict[str, Any] = {"tables": {}, "concurrency": 1} if ordering == "none" else {}
        customers = Customers(call_s=10, ordering=ordering, delivery="exactly-once", **options)
        async with customers.open_harness() as harness:
            records = [
                publisher.create_record(call, source="/shop", clock=harness.clock) for call in list_calls("slow", 150)
            ]
            await harness.publish_records(*records, records[0])
            for call in list_others(60):
                await harness.clock.sleep(30)
                await harness.publish(call)
            await harness.until_idle(BACKLOG_S_MAX)
            assert customers.numbers["slow"] == list(range(150))

    simulation.run(scenario())


def test_ids_expire_although_all_timestamps_are_old() -> None:
    async def scenario() -> None:
        customers = Customers()
        async with customers.open_harness(topics=[TopicSpec(name="calls", partitions=1, retention_ms=None)]) as harness:
            records = [
                publisher.create_record(call, source="/shop", clock=harness.clock) for call in list_calls("a", 30)
            ]
            for record in [*records, records[0]]:
                await harness.publish_records(record)
                await harness.clock.sleep(100)
            assert customers.numbers["a"] == [*range(30), 0]

    simulation.run(scenario())
