"""Running functions in a process: topics, reports and skipped records."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import re
import types
from collections.abc import AsyncIterator
from typing import Any, cast

import msgspec
import pytest
from structlog.testing import capture_logs
from tests.framework.sample_events import (
    ONE,
    Bill,
    Order,
    billing,
    filter_logs,
    orders,
    wait_until_committed,
)
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import CLOCK, QUICK_DISCOVERY, deliver, eventually
from tests.support.wrapped import WrappedBus

from sixfold import Batch, BatchContext, Breaker, Context, Event, Retry, TemporaryError, function
from sixfold.bus import BusRejectedError, NewRecord, TopicSpec
from sixfold.bus.base import Bus
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.plain_outputs import UndeclaredEmitError
from sixfold.machine import clock as clocks
from sixfold.telemetry import metrics
from sixfold.telemetry.metrics import INTERVAL_S
from sixfold.testing import Harness, ManualClock
from sixfold.worker import lifecycle
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.lifecycle import FunctionRunner, create_topics, run_functions
from sixfold_events.types.system import FunctionReport, ProcessMetricsReported


@function(on=Order)
async def bad(order: Order, ctx: Context) -> None:
    ctx.emit(Bill(number=order.number))


@contextlib.asynccontextmanager
async def run(harness: Harness, *functions: AnyFunction) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(run_functions(harness.process, functions, stopping=harness.process.stopping))
    try:
        yield task
    finally:
        harness.process.stopping.set()
        await asyncio.wait([task])


async def test_a_function_waits_for_its_deleted_topic() -> None:
    clock = ManualClock()
    async with Harness(billing, clock=clock, limits=QUICK_DISCOVERY) as harness:
        await harness.stop()
        await harness.bus.delete_topic("shop.orders")
        with capture_logs() as logs:
            harness.start()
            await eventually(lambda: filter_logs(logs, "topics.waiting"), "it says so")
            await harness.bus.create_topics([TopicSpec(name="shop.orders")])
            await harness.publish(Order(number=1))

            async def is_billed() -> bool:
                clock.advance(1)
                return await harness.emitted(Bill) == [Bill(number=1)]

            await eventually(is_billed, "it goes on")
        assert [line["action"] for line in logs if line["log_level"] != "info"] == ["topics.waiting"]


@function(on=Order, retry=Retry(breaker=Breaker(failure_threshold=2, reset_timeout_s=1000.0)), timeout_s=12.0)
async def failing(order: Order, ctx: Context) -> None:
    raise TemporaryError("down", delay_s=0.0)


@function(on=Order, batch=Batch(size=100, window_s=0.01), ordering="none")
async def batched(orders: list[Order], ctx: BatchContext) -> None: ...


async def test_a_process_reports_its_counters_and_its_end() -> None:
    clock = ManualClock()
    async with Harness(events=[Order, Bill, ProcessMetricsReported], clock=clock) as harness:
        await harness.publish(*orders(-10, 90))
        async with run(harness, billing, failing, batched) as task:

            async def read_complete_reports() -> dict[str, FunctionReport] | None:
                clock.advance(INTERVAL_S)
                reports = await harness.emitted(ProcessMetricsReported)
                by_function = {
                    function_report.function: function_report
                    for report in reports
                    for function_report in report.functions
                }
                finished = [
                    by_function[reporter_function.name].records == 100
                    for reporter_function in (billing, batched)
                    if by_function
                ]
                stored = finished and all(finished) and by_function[billing.name].dead_letters == 10
                return by_function if stored and by_function[failing.name].breaker == "open" else None

            by_function = await eventually(read_complete_reports, "the report has it all")
        assert task.exception() is None
        assert by_function is not None
        first = by_function["failing"]
        second = by_function["batched"]
        counts = by_function["billing"]
        assert first.breaker_openings >= 1
        assert (first.topics, first.start, first.timeout_s) == (["shop.orders"], "earliest", 12.0)
        assert (second.breaker, second.batch_records) == ("", 100)
        assert sum(second.batch_counts) == second.attempts
        assert (counts.attempts, counts.failures, counts.dead_letters, counts.emitted) == (100, 10, 10, 90)
        assert (counts.running, counts.retrying, counts.halted) == (0, 0, "")
        *_, last = await harness.emitted(ProcessMetricsReported)
        assert (last.process, last.stopped) == ("harness", True)
        page = metrics.render(metrics.to_samples([msgspec.structs.replace(last, stopped=False)]))
        assert 'sixfold_function_records_total{function="billing",process="harness"} 100' in page
        assert 'sixfold_function_duration_seconds_count{function="billing",process="harness"} 100' in page


async def test_a_function_counts_as_halted_while_the_bus_rejects_it() -> None:
    is_allowed = False

    async def fetch(original: Any, **options: Any) -> Any:
        if not is_allowed:
            raise BusRejectedError("an ACL is missing")
        return await original(**options)

    def read_halted() -> str:
        function_runner.update_gauges()
        return function_runner.counters.halted

    async with Harness(events=[Order, Bill]) as harness:
        await create_topics(harness.bus, [billing])
        process = dataclasses.replace(
            harness.process, clock=clocks.SystemClock(), bus=cast("Bus", WrappedBus(harness.bus, fetch=fetch))
        )
        function_runner = FunctionRunner(billing, process, restart_s=0.01)
        stopping = asyncio.Event()
        task = asyncio.create_task(function_runner.run(stopping))
        await eventually(lambda: "an ACL is missing" in read_halted(), "its report has the reason")
        is_allowed = True
        await harness.publish(*orders(1, 1))
        await eventually(lambda: not read_halted(), "it works again")
        stopping.set()
        await task


async def test_a_halted_function_ends_its_process_only_if_it_is_alone() -> None:
    clock = ManualClock()
    async with Harness(events=[Order, Bill, ProcessMetricsReported], clock=clock) as harness:
        await create_topics(harness.bus, [billing, bad])
        await harness.publish(*orders(1, 10))
        async with run(harness, billing, bad) as task:
            await wait_until_committed(harness, "billing", 9)

            async def is_halted() -> bool:
                clock.advance(metrics.INTERVAL_S)
                reports = await harness.emitted(ProcessMetricsReported)
                return any(
                    "add it to emits=" in function_report.halted
                    for report in reports
                    for function_report in report.functions
                )

            await eventually(is_halted, "the halt is reported")
            assert not task.done()
        assert isinstance(task.exception(), UndeclaredEmitError)
        assert sum((await harness.bus.committed("bad")).values()) == 0
        with pytest.raises(UndeclaredEmitError):
            await asyncio.wait_for(
                run_functions(harness.process, [bad], stopping=asyncio.Event()), timeout=HANG_TIMEOUT_S
            )


class Note(Event, topic="shop.orders", key="number"):
    number: int


async def test_skipped_records_are_counted_and_logged_by_reason() -> None:
    @function(on=Order, delivery="effectively-once", filter={"value": {"number": [{"numeric": ["<", 900]}]}})
    async def take(order: Order, ctx: Context) -> None:
        pass

    async with Harness(take, topics=ONE, events=[Note, ProcessMetricsReported]) as harness:
        with capture_logs() as logs:
            await harness.publish(Order(number=800), Order(number=1), Order(number=900), Order(number=901))
            (first, *_) = await harness.records("shop.orders")
            again = NewRecord(first.topic, first.value, first.key, first.headers)
            newer = NewRecord("shop.orders", b"?", b"k", [("ce_type", b"order.cancelled")])
            await harness.publish_records(again, newer, NewRecord("shop.orders", None, b"k"))
            await deliver(harness, *(Note(number=number) for number in range(250)))
        await lifecycle.Reporter(harness.process, [harness.worker(take).counters]).report()
        page = metrics.render(metrics.to_samples(await harness.emitted(ProcessMetricsReported)))
        skip_counts = re.findall(r"^sixfold_function_skipped_total\{.*reason=(.*)\} (\d+)\.0$", page, re.MULTILINE)
        assert dict(skip_counts) == {
            '"duplicate"': "1",
            '"tombstone"': "1",
            '"filter"': "2",
            '"other_type",type="order.cancelled"': "1",
            '"other_type",type="note"': "250",
        }
        assert re.findall(r"^sixfold_function_(records|handled)_total.* (\d+)\.0$", page, re.MULTILINE) == [
            ("records", "257"),
            ("handled", "2"),
        ]
        assert await harness.dead_letters(take) == []
    assert len(filter_logs(logs, "skip")) == len(skip_counts)


@pytest.mark.parametrize("iterations", range(1, 7))
async def test_a_crash_does_not_swallow_a_cancellation(iterations: int) -> None:
    """The runner would restart the worker, and never end. The seed 1944 of the workflow model found this."""

    async def crash(stopping: asyncio.Event) -> None:
        raise RuntimeError("a crash")

    worker = cast("Any", types.SimpleNamespace(function=billing, run=crash))
    task = asyncio.create_task(lifecycle.run_with_watchdog(worker, asyncio.Event(), CLOCK, WorkerSettings()))
    for _ in range(iterations):
        await asyncio.sleep(0)
    is_cancelled = task.cancel()
    with pytest.raises(asyncio.CancelledError if is_cancelled else RuntimeError):
        await task
