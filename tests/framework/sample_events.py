"""Events, records and functions for the tests of workers."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, cast

from tests.support.waiting import wait_until_equal

from sixfold import Batch, BatchContext, Context, Event, PermanentError, TemporaryError, function
from sixfold.bus import Bus, NewRecord, TopicSpec
from sixfold.bus.base import Header
from sixfold.declaration.functions import AnyFunction
from sixfold.machine.clock import Clock, SystemClock
from sixfold.process import Process
from sixfold.testing import LIMITS, Harness, simulation
from sixfold.worker import lifecycle
from sixfold_events.records import cloudevents


class Order(Event, topic="shop.orders", key="number"):
    number: int
    text: str = ""


class Bill(Event, topic="shop.bills", key="number"):
    number: int
    text: str = ""


class Payment(Event, topic="shop.payments", key="number"):
    number: int


ONE = [TopicSpec(name="shop.orders", partitions=1)]


def orders(*bounds: int) -> list[Order]:
    """Orders whose numbers are those of `range(*bounds)`."""
    return [Order(number=number) for number in range(*bounds)]


def create_record(
    event: Event,
    *,
    event_id: str = "",
    source: str = "/test",
    topic: str = "",
    partition: int | None = None,
    headers: Sequence[Header] = (),
    timestamp_ms: int | None = None,
) -> NewRecord:
    """The record of an event from another program. By default, equal events have equal ids."""
    event_id = event_id or str(hash(str(event)))
    message = cloudevents.encode(event, cloudevents.Attributes(id=event_id, type=event.__event__.type, source=source))
    headers = (*message.headers, *headers)
    return NewRecord(topic or message.topic, message.value, message.key, headers, partition, timestamp_ms)


def recording_function(handled: list[int], **options: Any) -> AnyFunction:
    """A function that appends the number of each order to `handled`."""

    async def note(order: Any, ctx: Context) -> None:
        handled.append(order.number)

    return function(**{"on": Order, **options})(note)


@function(on=Order, emits=[Bill])
async def billing(order: Order, ctx: Context) -> None:
    """Emits a bill for each order. Fails for good at a negative number."""
    if order.number < 0:
        raise PermanentError("a negative number")
    ctx.emit(Bill(number=order.number))


def batched(single: AnyFunction, size: int = 10, window_s: float = 0) -> AnyFunction:
    """The same function for batches. It reports the records for which `single` raises one of Sixfold's errors."""

    async def handle(events: list[Any], ctx: BatchContext) -> None:
        for index, event in enumerate(events):
            try:
                await single(event, ctx[index])
            except (TemporaryError, PermanentError) as error:
                ctx.fail(index, error)

    return dataclasses.replace(single, handler=handle, batch=Batch(size=size, window_s=window_s))


async def read_billed_numbers(harness: Harness) -> list[int]:
    """Sorted numbers of all bills."""
    return sorted(bill.number for bill in await harness.emitted(Bill))


def filter_logs(logs: Sequence[Any], action: str) -> list[Any]:
    return [log for log in logs if log.get("action") == action]


class StoredRows:
    """Committed rows of one table and partition. `on_read` is called during each read."""

    def __init__(self, *, now: bool = False) -> None:
        self.rows: dict[bytes, bytes | None] = {}
        self.reads = 0
        self.on_read: Callable[[], object] = lambda: None
        self.get_row_nowait = self._now if now else None

    def _now(self, table: str, partition: int, key: bytes) -> bytes | None:
        return self.rows.get(key)

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        self.reads += 1
        value = self.rows.get(key)
        self.on_read()
        return value

    async def scan_rows(
        self, table: str, partition: int, *, start: bytes = b"", end: bytes | None = None, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        rows = [(key, value) for key, value in sorted(self.rows.items()) if value is not None]
        self.on_read()
        return [(key, value) for key, value in rows if start <= key and (end is None or key < end)][:limit]


class _RunningClock(SystemClock):
    """Runs in real time from `start_s`. The log of a harness rejects the machine's date, which lies in its future."""

    def __init__(self, start_s: float) -> None:
        self._offset_s = start_s - self.monotonic()

    def now(self) -> float:
        return self.monotonic() + self._offset_s


def _create_running_clock(start_s: float) -> Clock:
    loop = simulation.get_loop()
    return _RunningClock(start_s) if loop is None else simulation.VirtualClock(start_s - loop.time())


@contextlib.asynccontextmanager
async def run_second_worker(
    harness: Harness, tested_function: AnyFunction, bus: Any = None, clock: Clock | None = None, **options: Any
) -> AsyncIterator[lifecycle.FunctionRunner]:
    """Run `tested_function` in another process, on the bus of the harness or on `bus`."""
    await lifecycle.create_topics(harness.bus, [tested_function])
    process = Process(
        name="beside",
        data_dir=harness.data_dir,
        registry=harness.process.registry,
        clock=clock or _create_running_clock(harness.clock.now()),
        bus=cast("Bus", bus or harness.bus),
    )
    if simulation.get_loop() is not None:
        options.setdefault("bus_clock", simulation.VirtualClock())
    run = lifecycle.FunctionRunner(tested_function, process, **{"settings": LIMITS, **options})
    task = asyncio.create_task(run.run(process.stopping))
    try:
        yield run
    finally:
        process.stopping.set()
        await task


async def wait_until_committed(harness: Harness, group: str, count: int) -> None:
    """Wait until a group has committed `count` records."""

    async def committed() -> int:
        return sum((await harness.bus.committed(group)).values())

    await wait_until_equal(committed, count)
