"""`rate=`. tests/models/rate.py has the generated test with many workers."""

from __future__ import annotations

import asyncio
import datetime
import itertools
from collections.abc import Sequence
from typing import Any

import pytest
from tests.framework.sample_events import ONE, Order, orders, run_second_worker, wait_until_committed
from tests.support import buses, naming
from tests.support.waiting import CLOCK, deliver, eventually

from sixfold import Batch, Breaker, Context, Event, Retry, TemporaryError, function, topics
from sixfold.bus import NewRecord
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold.gateway import function_status
from sixfold.telemetry import metrics
from sixfold.testing import Harness, ManualClock, simulation
from sixfold.worker.calls.rate_schedule import Schedule
from sixfold.worker.lifecycle import Reporter

HOUR_S = 3600.0
CLAIMS = "limited.sixfold-rate"


def create_limited(calls_s: list[float], *, failures: int = 0, **options: Any) -> AnyFunction:
    """Returns a function that appends the time of each call to `calls_s`, and fails in the first `failures` calls."""

    async def limited(event: Any, ctx: Any) -> None:
        calls_s.append(ctx.clock.monotonic())
        if len(calls_s) <= failures:
            raise TemporaryError("not yet")

    return function(**{"on": Order, "rate": "1/h", **options})(limited)


def list_gaps_s(calls_s: Sequence[float]) -> list[int]:
    return [round(later - earlier) for earlier, later in itertools.pairwise(calls_s)]


@pytest.mark.parametrize(
    ("text", "interval_s"), [("50/s", 0.02), ("2.5/m", 24), ("1/h", 3600), ("100/10s", 0.1), ("4/2d", 43_200)]
)
def test_a_rate_has_calls_and_a_period(text: str, interval_s: float) -> None:
    assert create_limited([], rate=text).rate == (text, interval_s)


@pytest.mark.parametrize("rate", [50, "50", "", "0/s", "1/0s", "-1/s", "5/min", "1/2d", "100001/s", "1/s\n"])
def test_an_invalid_rate_is_rejected(rate: object) -> None:
    with pytest.raises(FunctionDefinitionError, match=r"rate=.*, expected .*/s"):
        create_limited([], rate=rate)


def test_only_a_function_with_a_rate_uses_the_topic_of_claims() -> None:
    (use,) = set(topics.list_uses(create_limited([]))) - set(topics.list_uses(create_limited([], rate=None)))
    assert (use.name, use.operations[0], use.operations[-1]) == (CLAIMS, "Read", "Write")
    assert topics.collect_required_topics([create_limited([])], {}, {})[CLAIMS].partitions == 1


@pytest.mark.parametrize(
    ("options", "calls"),
    [
        ({}, 5),
        ({"ordering": "key", "concurrency": 3}, 5),
        ({"ordering": "time"}, 5),
        ({"retry": Retry(mode="topic")}, 5),
        ({"batch": Batch(size=2, bisect=False)}, 3),
        ({"filter": {"value": {"number": [1]}}}, 2),
    ],
)
async def test_each_attempt_needs_a_permit_and_the_wait_is_no_part_of_it(options: dict[str, Any], calls: int) -> None:
    calls_s: list[float] = []
    limited = create_limited(calls_s, failures=1, timeout_s=5, **options)
    async with Harness(limited, topics=ONE) as harness:
        await deliver(harness, *orders(4))
        await harness.advance(10)
        counters = harness.worker(limited).counters
    assert list_gaps_s(calls_s) == [HOUR_S] * (calls - 1)
    assert calls_s[0] < 5
    assert (counters.attempts, counters.failures) == (calls, 1)
    assert counters.duration_sum_s == 0


async def test_the_event_of_a_timer_needs_a_permit() -> None:
    calls_s: list[float] = []

    @function(on=Order, emits=Order, timers=True, rate="1/h")
    async def remind(order: Order, ctx: Context) -> None:
        calls_s.append(ctx.clock.monotonic())
        if not order.number:
            ctx.schedule(datetime.timedelta(seconds=1), Order(number=1))

    async with Harness(remind) as harness:
        await deliver(harness, Order(number=0))
        await harness.advance(1)
    assert list_gaps_s(calls_s) == [HOUR_S]


@pytest.mark.parametrize("batch", [None, Batch(size=1)])
async def test_waiting_calls_do_not_pass_a_breaker_that_has_opened(batch: Batch | None) -> None:
    calls_s: list[float] = []
    breaker = Breaker(failure_threshold=1, reset_timeout_s=100)
    limited = create_limited(
        calls_s, failures=1, rate="1/10s", retry=Retry(breaker=breaker), ordering="none", concurrency=3, batch=batch
    )
    async with Harness(limited, topics=ONE) as harness:
        await deliver(harness, *orders(3))
    assert list_gaps_s(calls_s) == [100, 10, 10]


async def test_an_event_that_gets_too_old_leaves_its_permit_to_the_next() -> None:
    calls_s: list[float] = []
    limited = create_limited(calls_s, retry=Retry(age_max_s=HOUR_S / 2))
    async with Harness(limited, topics=ONE) as harness:
        await deliver(harness, *orders(2))
        assert len(await harness.dead_letters(limited)) == 1
        await deliver(harness, Order(number=2))
    assert list_gaps_s(calls_s) == [HOUR_S]


@pytest.mark.parametrize(("is_same_boot", "gap_s"), [(True, HOUR_S), (False, HOUR_S + 600)])
async def test_a_restart_keeps_the_interval_whatever_the_clock_shows(is_same_boot: bool, gap_s: float) -> None:
    """The time without a worker counts only if the machine can measure it."""
    calls_s: list[float] = []
    clock = ManualClock()
    async with Harness(create_limited(calls_s), clock=clock) as harness:
        await deliver(harness, Order(number=0))
        await harness.advance(1200)
        await harness.stop()
        await harness.advance(600)
        clock.step(10 * HOUR_S)
        if not is_same_boot:
            clock.reboot(0)
        harness.start()
        await deliver(harness, Order(number=1))
    assert list_gaps_s(calls_s) == [gap_s]


@pytest.mark.parametrize("batch", [None, Batch(size=1, window_s=0)])
def test_a_wait_is_visible_and_delays_no_commit_rebalance_or_stop(batch: Batch | None) -> None:
    calls_s: list[float] = []
    limited = create_limited(calls_s, ordering="key", concurrency=3, batch=batch)

    async def scenario() -> None:
        async with Harness(limited) as harness:
            await harness.publish(*orders(30))
            await asyncio.sleep(5)
            worker = harness.worker(limited)
            assert sum((await harness.bus.committed("limited")).values()) == 1
            worker.update_gauges()
            reporter = Reporter(harness.process, [worker.counters])
            await reporter.report()
            assert reporter.last is not None
            values = {sample.name: sample.value for sample in metrics.to_samples([reporter.last])}
            assert (values["sixfold_function_rate_limited"], values["sixfold_function_running"]) == (3, 0)
            backlogs = {"limited": function_status.Backlog(lag=29, age_s=5, waiting=True, committed=1)}
            reports = function_status.ProcessReports()
            detector = function_status.StallDetector()
            for now_s in (0, 600):
                reports.add(reporter.last, now_s, reporter.last.reported_at_ms)
                (status,) = function_status.compute_statuses([], reports, backlogs, detector, now_s)
                assert (status.status, status.rate_limited) == ("ok", 3)

            started_s = harness.clock.monotonic()
            async with run_second_worker(harness, limited, clock=harness.clock, bus_clock=harness.clock) as second:
                await eventually(lambda: second.worker and second.worker.count_backlog(), "a rebalance")
            await harness.stop()
            assert harness.clock.monotonic() - started_s < 1  # virtual time
            assert (len(calls_s), worker.counters.failures) == (1, 0)

    simulation.run(scenario())


def test_concurrent_claims_reserve_no_distant_permits_that_a_crash_would_lose() -> None:
    schedule = Schedule(HOUR_S, now_s=0)
    claim = schedule.create_claim(1, position=0, now_s=0, boot=ManualClock().boot_time())
    assert [schedule.apply(claim, now_s=0) for _ in range(3)] == [0, None, None]
    assert schedule.next_s == HOUR_S


def test_workers_continue_after_invalid_claims_and_the_loss_of_their_topic() -> None:
    calls_s: list[float] = []

    async def scenario() -> None:
        async with Harness(create_limited(calls_s, rate="1/10s")) as harness:
            await deliver(harness, Order(number=0), NewRecord(CLAIMS, b"\xff"), NewRecord(CLAIMS, None))
            await harness.stop()
            harness.start()
            await deliver(harness, Order(number=1))
            assert list_gaps_s(calls_s) == [10]
            await harness.bus.delete_topic(CLAIMS)
            await deliver(harness, *orders(2, 5))
            assert list_gaps_s(calls_s)[2:] == [10, 10]

    simulation.run(scenario())


async def test_two_workers_share_the_rate(bus_location: buses.BusLocation, names: naming.Names) -> None:
    class Request(Event, topic=names("requests"), key="number"):
        number: int

    calls_s: list[float] = []
    limited = create_limited(calls_s, on=Request, name=names("limited"), rate="20/s", concurrency=4)
    async with Harness(limited, bus=bus_location.url, clock=CLOCK) as harness:
        await deliver(harness, Request(number=0))  # so that the second worker starts from a claim
        async with run_second_worker(harness, limited, clock=CLOCK) as second:
            await eventually(lambda: second.worker and second.worker.count_backlog(), "a rebalance")
            started_s = CLOCK.monotonic()
            await harness.publish(*(Request(number=number) for number in range(24)))
            await wait_until_committed(harness, limited.name, 25)
            assert second.counters.attempts > 0
    assert calls_s[-1] - started_s >= 23 / 20 - 0.3  # a lower bound, which a slow machine cannot break
