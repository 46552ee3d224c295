"""Workers that are stopped, rebalanced or stuck, or whose bus fails."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import datetime
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.framework.sample_events import (
    ONE,
    Bill,
    Order,
    create_record,
    filter_logs,
    orders,
    read_billed_numbers,
    recording_function,
    run_second_worker,
    wait_until_committed,
)
from tests.support.waiting import eventually
from tests.support.wrapped import WrappedBus

from sixfold import Batch, Breaker, Context, Retry, Run, TableSpec, TemporaryError, errors, function, step, workflow
from sixfold.bus import BusUnavailableError, DiskFullError, FencedError, TopicPartition, TopicSpec, UnknownTopicError
from sixfold.bus.base import Placement
from sixfold.declaration.functions import AnyFunction
from sixfold.testing import LIMITS, Harness, ManualClock, simulation
from sixfold.worker import lifecycle
from sixfold.worker.control import settings
from sixfold.worker.worker import STUCK_CHECKS, Worker
from sixfold.workflows.functions import list_functions

FOUR = [TopicSpec(name="shop.orders", partitions=4)]
FIRST = TopicPartition("shop.orders", 0)


def count_partitions(*workers: Worker | None) -> list[int]:
    return [0 if worker is None else len(worker.count_backlog()) for worker in workers]


@pytest.mark.parametrize(("ends", "calls"), [(True, [0, 1]), (False, [0, 0, 1])])
async def test_a_stop_commits_a_handler_that_ends_and_cancels_one_that_does_not(ends: bool, calls: list[int]) -> None:
    """The cancelled call does not count as an attempt."""
    started = asyncio.Event()
    gate = asyncio.Event()
    attempts = list[tuple[int, int]]()

    @function(on=Order, emits=[Bill], name="stopped")
    async def stopped(order: Order, ctx: Context) -> None:
        attempts.append((order.number, ctx.attempt))
        started.set()
        await gate.wait()
        ctx.emit(Bill(number=order.number))

    async with Harness(stopped, topics=ONE, limits=dataclasses.replace(LIMITS, drain_s=2 if ends else 0.05)) as harness:
        await harness.publish(*orders(2))
        await started.wait()
        stop = asyncio.create_task(harness.stop())
        await asyncio.sleep(0)
        if ends:
            gate.set()
        await stop
        assert (
            sum((await harness.bus.committed("stopped")).values())
            == len(await read_billed_numbers(harness))
            == int(ends)
        )
        gate.set()
        harness.start()
        await harness.until_idle()
    assert attempts == [(number, 1) for number in calls]


async def hang() -> None:
    """Never returns, and ignores one cancellation."""
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    await asyncio.Event().wait()


def test_a_stop_has_a_deadline() -> None:
    stuck = asyncio.Event()

    async def never(commit: Any, **options: Any) -> None:
        await asyncio.Event().wait()

    @function(on=Order)
    async def hung(order: Order, ctx: Context) -> None:
        if order.number == 1:
            stuck.set()
            await hang()

    limits = dataclasses.replace(LIMITS, drain_s=0.5)

    async def measure_stop_s() -> float:
        loop = asyncio.get_running_loop()
        async with Harness(events=[Order], topics=ONE) as harness:
            await harness.publish(*orders(2))
            async with run_second_worker(harness, hung, WrappedBus(harness.bus, commit=never), settings=limits):
                await stuck.wait()
                started_s = loop.time()
            return loop.time() - started_s

    assert simulation.run(measure_stop_s(), seed=0) == pytest.approx(limits.stop_s, abs=0.1)


async def test_a_rebalance_does_not_repeat_a_running_record() -> None:
    handled: collections.Counter[int] = collections.Counter()
    started = asyncio.Event()
    gate = asyncio.Event()

    @function(on=Order, name="moving", ordering="key", concurrency=16)
    async def moving(order: Order, ctx: Context) -> None:
        started.set()
        await gate.wait()
        handled[order.number] += 1

    async with Harness(moving, topics=FOUR) as harness:
        await harness.publish(*orders(200))
        await started.wait()
        async with run_second_worker(harness, moving) as second:
            gate.set()
            await eventually(
                lambda: count_partitions(harness.worker(moving), second.worker) == [2, 2], "they are shared"
            )
            await harness.until_idle()
        assert await harness.dead_letters(moving) == []
    assert handled == dict.fromkeys(range(200), 1)


@pytest.mark.parametrize("kind", ["function", "step"])
@pytest.mark.parametrize(("change", "is_cancelled"), [("rebalance", False), ("retirement", False), ("shutdown", True)])
def test_only_a_shutdown_cancels_a_call_within_its_time_limit(kind: str, change: str, is_cancelled: bool) -> None:
    started = asyncio.Event()
    endings = list[str]()

    async def work(order: Order) -> None:
        started.set()
        try:
            await asyncio.sleep(200)
        finally:
            endings.append("cancelled" if sys.exception() else "finished")

    @function(on=Order, timeout_s=300)
    async def slow(order: Order, ctx: Context) -> None:
        await work(order)

    slow_step = step(timeout_s=300)(work)

    @workflow(steps=[slow_step], start="earliest", by={Order: "number"})
    async def flow(order: Order, run: Run) -> None:
        await run.step(slow_step, order)

    limits = LIMITS.fit_to_calls(300)
    *others, tested = [slow] if kind == "function" else list_functions(flow)

    async def change_worker() -> None:
        async with (
            Harness(events=[Order, *tested.event_classes], topics=ONE) as harness,
            contextlib.AsyncExitStack() as stack,
        ):
            await lifecycle.create_topics(harness.bus, [*others, tested])
            await harness.publish(Order(number=0))
            for router in others:
                await stack.enter_async_context(run_second_worker(harness, router))
            process = dataclasses.replace(harness.process, stopping=asyncio.Event())
            stopping = process.stopping if change == "shutdown" else asyncio.Event()
            first = lifecycle.FunctionRunner(tested, process, settings=limits, bus_clock=simulation.VirtualClock())
            running = asyncio.create_task(first.run(stopping))
            await started.wait()
            if change == "rebalance":
                successor = dataclasses.replace(limits, placement=Placement(priority=1))
                async with run_second_worker(harness, tested, settings=successor):
                    await asyncio.sleep(250)
            stopping.set()
            await running

    simulation.run(change_worker(), seed=0)
    assert endings == ["cancelled" if is_cancelled else "finished"]


async def test_a_sync_handler_that_outlasts_a_rebalance_blocks_no_later_call() -> None:
    release = threading.Event()
    calls = list[int]()

    @function(on=Order)
    def hung(order: Order, ctx: Context) -> None:
        calls.append(order.number)
        if order.number == 0:
            release.wait()

    async with Harness(hung, topics=FOUR, limits=dataclasses.replace(LIMITS, revoke_s=0.05)) as harness:
        try:
            await harness.publish_records(create_record(Order(number=0), partition=0))
            await eventually(lambda: calls, "the handler runs")
            await harness.worker(hung).on_revoked([FIRST])
            await harness.publish_records(create_record(Order(number=1), partition=1))
            await eventually(lambda: calls == [0, 1], "another partition goes on")
        finally:
            release.set()


async def test_no_record_of_a_lost_partition_is_started() -> None:
    gate = asyncio.Event()
    handled = list[str]()

    @function(on=Order, ordering="key", concurrency=2)
    async def take(order: Order, ctx: Context) -> None:
        if order.text == "slow":
            await gate.wait()
        handled.append(order.text)

    async with Harness(take, topics=ONE) as harness:
        await harness.publish(Order(number=0, text="slow"), Order(number=0, text="behind"), Order(number=1))
        await eventually(lambda: handled, "the other key is handled")
        await harness.worker(take).on_lost([FIRST])
        gate.set()
    assert "behind" not in handled


async def test_a_stop_notices_a_batch_that_finishes_after_its_handler() -> None:
    @function(
        on=Order, emits=Bill, timers=True, batch=Batch(window_s=0), ordering="partition", delivery="at-least-once"
    )
    async def remind(orders: list[Order], ctx: Any) -> None:
        [(_, slot)] = worker.list_calls()
        await eventually(lambda: not slot.partitions[0].accepting, "the worker stops")
        # The first name needs a call of the bus.
        ctx[0].schedule(datetime.timedelta(hours=1), Bill(number=0), name=str(orders[0].number))

    with capture_logs() as logs:
        async with Harness(remind, topics=ONE, limits=dataclasses.replace(LIMITS, drain_s=20)) as harness:
            worker = harness.worker(remind)
            await harness.publish(Order(number=0))
            await eventually(worker.list_calls, "the handler runs")
    assert not filter_logs(logs, "drain.abandoned")


async def test_a_member_that_releases_too_late_is_fenced_and_continues() -> None:
    stuck = asyncio.Event()
    gate = asyncio.Event()

    @function(on=Order, emits=[Bill], name="late", ordering="key", concurrency=16)
    async def late(order: Order, ctx: Context) -> None:
        if not stuck.is_set():
            stuck.set()
            while not gate.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await gate.wait()
        ctx.emit(Bill(number=order.number))

    limits = dataclasses.replace(LIMITS, revoke_s=0.3)
    async with Harness(late, topics=FOUR, limits=limits) as harness:
        await harness.publish(*orders(100))
        await stuck.wait()
        async with run_second_worker(harness, late, settings=limits) as second:
            await eventually(lambda: count_partitions(second.worker) == [2], "the second member has its share")
            gate.set()
            await harness.until_idle()
            await eventually(lambda: count_partitions(harness.worker(late), second.worker) == [2, 2], "both go on")
        assert harness.worker(late).counters.restarts == 0
        assert await read_billed_numbers(harness) == list(range(100))


async def copy_despite(call: str, errors: list[Exception]) -> tuple[lifecycle.FunctionRunner, int]:
    """Copies 100 orders on a bus whose `call` raises `errors`. Returns the runner and the number of handler calls."""
    handled: list[int] = []

    @function(on=Order, emits=[Bill], tables=TableSpec("count", shared=True))
    async def copy(order: Order, ctx: Context) -> None:
        table = ctx.table("count")
        table.put("n", await table.get("n", 0) + 1)
        handled.append(order.number)
        ctx.emit(Bill(number=order.number))

    async def failing(original: Callable[..., Awaitable[Any]], **options: Any) -> Any:
        if errors:
            raise errors.pop()
        return await original(**options)

    limits = dataclasses.replace(LIMITS, bus_backoff_s=0.001)
    async with Harness(events=[Order, Bill], topics=ONE) as harness:
        await harness.publish(*orders(100))
        bus = WrappedBus(harness.bus, **{call: failing})
        async with run_second_worker(harness, copy, bus, settings=limits, restart_s=0.001) as run:
            await wait_until_committed(harness, "copy", 100)
        assert await read_billed_numbers(harness) == list(range(100))
        assert await harness.table(copy, "count") == {"n": 100}
    return run, len(handled)


@pytest.mark.parametrize(
    ("call", "action", "error"),
    [
        ("commit", "commit", BusUnavailableError("no broker")),
        ("commit", "commit", DiskFullError("disk full")),
        ("fetch", "fetch", BusUnavailableError("no broker")),
    ],
)
async def test_a_worker_waits_for_an_unavailable_bus_and_logs_once(call: str, action: str, error: Exception) -> None:
    with capture_logs() as logs:
        run, calls = await copy_despite(call, [error] * 5)
    assert (run.counters.restarts, calls) == (0, 100)
    actions = [log["action"] for log in logs if log["action"].startswith(action)]
    assert actions == [f"{action}.waiting", f"{action}.resumed"]


@pytest.mark.parametrize(("commit_s", "is_committed"), [(15, True), (60, False)])
def test_a_stop_gives_its_remaining_time_to_a_slow_commit(commit_s: float, is_committed: bool) -> None:
    """A commit that is cancelled may have stored outputs without their offsets, so the log must report it."""

    @function(on=Order, emits=[Bill])
    async def bill(order: Order, ctx: Context) -> None:
        ctx.emit(Bill(number=order.number))

    async def stop_during_commit() -> list[int]:
        committing = asyncio.Event()

        async def commit_slowly(original: Callable[..., Awaitable[Any]], **options: Any) -> None:
            committing.set()
            await asyncio.sleep(commit_s)
            await original(**options)

        async with Harness(events=[Order, Bill], topics=ONE) as harness:
            await harness.publish(Order(number=0))
            bus = WrappedBus(harness.bus, commit=commit_slowly)
            async with run_second_worker(harness, bill, bus, settings=dataclasses.replace(LIMITS, drain_s=20)):
                await committing.wait()
            return await read_billed_numbers(harness)

    with capture_logs() as logs:
        assert simulation.run(stop_during_commit(), seed=0) == ([0] if is_committed else [])
    assert bool(filter_logs(logs, "drain.uncommitted")) != is_committed


@pytest.mark.parametrize("cause", ["stop", "rebalance"])
def test_a_drain_does_not_wait_for_a_commit_that_has_failed(cause: str) -> None:
    @function(on=Order, emits=[Bill])
    async def bill(order: Order, ctx: Context) -> None:
        ctx.emit(Bill(number=order.number))

    async def drain_during_commit() -> float:
        committing = asyncio.Event()

        async def fail_slowly(original: Callable[..., Awaitable[Any]], **options: Any) -> None:
            if committing.is_set():
                return await original(**options)  # type: ignore[no-any-return]
            committing.set()
            await asyncio.sleep(1)
            raise UnknownTopicError("gone")

        async with Harness(events=[Order, Bill], topics=FOUR) as harness:
            await harness.publish(*orders(40))
            bus = WrappedBus(harness.bus, commit=fail_slowly)
            limits = dataclasses.replace(LIMITS, drain_s=20)
            started_s = harness.clock.monotonic()
            async with run_second_worker(harness, bill, bus, settings=limits):
                await committing.wait()
                if cause == "rebalance":
                    async with run_second_worker(harness, bill):
                        await wait_until_committed(harness, "bill", 40)
            return harness.clock.monotonic() - started_s

    with capture_logs() as logs:
        assert simulation.run(drain_during_commit(), seed=0) < 10
    assert "gone" in filter_logs(logs, "drain.uncommitted")[0]["reason"]


async def test_fencing_restarts_the_worker_only_if_it_lasts() -> None:
    run, calls = await copy_despite("commit", [FencedError("rebalance")] * 3)
    assert (run.counters.restarts, run.counters.fenced, calls) == (0, 3, 100)
    run, _ = await copy_despite("commit", [FencedError("forgotten")] * (LIMITS.fenced_max + 1))
    assert run.counters.restarts == 1


async def test_a_crashed_worker_restarts_from_the_committed_offsets() -> None:
    run, calls = await copy_despite("commit", [UnknownTopicError("gone")] * 2)
    assert run.counters.restarts == 2
    assert calls > 100


FAST = dataclasses.replace(LIMITS, stuck_s=60.0, drain_s=0.2, fetch_wait_s=0.01, idle_wait_s=0.01, bus_backoff_s=0.001)


class HangingBus(WrappedBus):
    """A bus whose first consumer blocks in one call until another one subscribes, or that is unavailable."""

    def __init__(self, harness: Harness, fault: str) -> None:
        super().__init__(harness.bus, fetch=self._fetch, commit=self._commit)
        self.fault = fault

    @property
    def hanging(self) -> bool:
        return self.fault == "away" or (self.fault == "fetch" and self.consumers == 1)

    async def _fetch(self, fetch: Callable[..., Awaitable[Any]], **options: Any) -> Any:
        if self.fault == "away":
            raise BusUnavailableError("no broker")
        if self.hanging:
            await asyncio.get_running_loop().create_future()
        return await fetch(**options)

    async def _commit(self, commit: Callable[..., Awaitable[None]], **options: Any) -> None:
        if self.fault == "commit" and self.consumers == 1:
            await asyncio.get_running_loop().create_future()
        await commit(**options)


@dataclasses.dataclass
class WatchdogScenario:
    harness: Harness
    bus: HangingBus
    clock: ManualClock
    run: lifecycle.FunctionRunner

    async def wait_for_restart(self) -> None:
        """Let the watchdog check until the worker is replaced."""
        checks = 0
        consumers = self.bus.consumers
        while not self.run.counters.restarts:
            assert checks < STUCK_CHECKS * 3, "the watchdog sees nothing wrong"
            await self.wait_for_fetch()
            if not self.run.counters.restarts:
                self.clock.advance(FAST.stuck_s / STUCK_CHECKS)
            checks += not self.bus.hanging

        def has_restarted() -> bool:
            self.clock.advance(
                lifecycle.RESTART_DELAY_S
            )  # it is counted before the wait starts, which an advance may miss
            return self.bus.consumers > consumers

        await eventually(has_restarted, "the next worker is there")

    async def wait_for_fetch(self) -> None:
        assert self.run.worker is not None
        if self.bus.hanging:
            await self.harness.bus.topics()  # a call to the bus and back: whatever was ready before it has run
            return
        worker = self.run.worker
        restarts = self.run.counters.restarts
        before = worker.take_snapshot().fetches
        await eventually(
            lambda: worker.take_snapshot().fetches > before or self.run.counters.restarts > restarts,
            "a fetch comes back",
        )


@contextlib.asynccontextmanager
async def run_with_fault(fault: str, tested_function: AnyFunction) -> AsyncIterator[WatchdogScenario]:
    async with Harness(events=[Order]) as harness:
        await harness.publish(*orders(3))
        clock = ManualClock()
        bus = HangingBus(harness, fault)
        async with run_second_worker(harness, tested_function, bus, clock, settings=FAST, bus_clock=clock) as run:
            await eventually(lambda: run.worker is not None and run.worker.get_activity(), "the worker is there")
            yield WatchdogScenario(harness, bus, clock, run)


@pytest.mark.parametrize("fault", ["fetch", "commit"])
async def test_a_worker_with_a_blocked_bus_call_is_restarted(fault: str) -> None:
    handled: list[int] = []
    with capture_logs() as logs:
        async with run_with_fault(fault, recording_function(handled)) as scenario:
            await eventually(lambda: fault == "fetch" or len(handled) == 3, "all is handled that can be")
            await scenario.wait_for_restart()
            await wait_until_committed(scenario.harness, "note", 3)
            assert scenario.bus.consumers == 2
            assert sorted(set(handled)) == [0, 1, 2]
    (line,) = filter_logs(logs, "stuck")
    assert "is stuck" in line["reason"]
    assert ("a fetch does not return" if fault == "fetch" else "some to commit") in line["reason"]


async def test_a_worker_with_a_handler_beyond_its_time_limit_is_restarted() -> None:
    started: list[int] = []

    @function(on=Order, timeout_s=30.0)
    async def stubborn(order: Order, ctx: Context) -> None:
        started.append(order.number)
        if len(started) == 1:
            await hang()

    async with run_with_fault("", stubborn) as scenario:
        await eventually(lambda: started, "the handler runs")
        await scenario.wait_for_restart()
        await wait_until_committed(scenario.harness, "stubborn", 3)


@function(on=Order, timeout_s=3600.0, ordering="none")
async def slow(order: Order, ctx: Context) -> None:
    await asyncio.Event().wait()


async def failing(order: Order, ctx: Context) -> None:
    raise TemporaryError("not yet", delay_s=3000.0)


@pytest.mark.parametrize(
    ("fault", "tested_function", "counter_name"),
    [
        ("", slow, ""),
        ("", function(on=Order, retry=Retry(backoff_s=3000, backoff_max_s=3000))(failing), "failures"),
        (
            "",
            function(
                on=Order, retry=Retry(breaker=Breaker(failure_threshold=1, reset_timeout_s=5000, pause_max_s=5000))
            )(failing),
            "failures",
        ),
        ("", recording_function([]), "records"),
        ("away", slow, ""),
    ],
    ids=["a slow handler", "a retry", "an open circuit breaker", "nothing to do", "a bus that is away"],
)
async def test_a_worker_that_has_to_wait_is_not_restarted(
    fault: str, tested_function: AnyFunction, counter_name: str
) -> None:
    async with run_with_fault(fault, tested_function) as scenario:
        await eventually(lambda: not counter_name or getattr(scenario.run.counters, counter_name), "it waits")
        for _ in range(STUCK_CHECKS * 3):
            await scenario.wait_for_fetch()
            scenario.clock.advance(FAST.stuck_s / STUCK_CHECKS)
        await scenario.wait_for_fetch()
        assert scenario.run.counters.restarts == 0


def test_the_stop_timeout_also_applies_to_a_rebalance() -> None:
    long = settings.read_settings({settings.STOP_VARIABLE: "90"})
    assert (long.drain_s, long.revoke_s * settings.REVOKE_SHARE) == (90, 90)
    assert settings.read_settings({settings.STOP_VARIABLE: "2"}).revoke_s == settings.read_settings({}).revoke_s


@pytest.mark.parametrize("value", ["soon", "0", "-1", "nan", "inf", "3601"])
def test_an_invalid_stop_timeout_is_rejected(value: str) -> None:
    with pytest.raises(errors.UsageError, match=f"SIXFOLD_STOP_TIMEOUT_S={value}: expected seconds"):
        settings.read_settings({settings.STOP_VARIABLE: value})
