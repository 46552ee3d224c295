"""Health, metrics and error responses."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.framework.gateway.conftest import LateClock, RunningGateway, running
from tests.framework.sample_events import Order
from tests.support import waiting
from tests.support.records import read_all

from sixfold import Batch, Breaker, Retry, TimeOrder, bus, errors, topics
from sixfold import function as declare_function
from sixfold.catalog import SAMPLES, load_catalog
from sixfold.clock_guard import ClockGuard
from sixfold.errors import UnknownNameError
from sixfold.gateway import monitoring_api, problems, report_retention
from sixfold.gateway.function_monitor import STATUS_CACHE_TTL_S
from sixfold.gateway.function_status import (
    LOST_AFTER_S,
    STALL_TIMEOUT_S,
    Backlog,
    FunctionStatus,
    ProcessReports,
    StallDetector,
    compute_statuses,
    estimate_quantile,
)
from sixfold.gateway.routes import Gateway
from sixfold.machine import clock as clocks
from sixfold.publisher import Publisher
from sixfold.telemetry import metrics
from sixfold.testing import Harness, ManualClock
from sixfold_events import Tombstone
from sixfold_events.types.system import FunctionReport, ProcessMetricsReported
from sixfold_events.types.volume import NodeStatus, VolumeStatusChanged

PUSHED = json.loads((SAMPLES / "git.pushed.json").read_bytes())
NOW_MS = 1_415_811_600_000


def report(process: str = "p", *, stopped: bool = False, at_ms: int = NOW_MS, **counts: Any) -> ProcessMetricsReported:
    return ProcessMetricsReported(
        process=process,
        pid=7,
        started_at_ms=1,
        reported_at_ms=at_ms,
        stopped=stopped,
        duration_bounds_s=[0.1, 1.0],
        batch_bounds=[1, 10],
        functions=[FunctionReport(**{"function": "f", **counts})],
    )


async def test_health_reports_a_step_of_the_clock_until_it_is_confirmed(
    gateway: RunningGateway, clock: LateClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check_health() -> tuple[int, str, list[str]]:
        clock.ahead_s += 1  # the last result is cached
        response = await gateway.operator.get("/health?verbose")
        return response.status_code, response.json()["status"], response.json()["problems"]

    wall_clock = ManualClock()
    guard = ClockGuard(None, wall_clock)
    monkeypatch.setattr(gateway.process, "clock_guard", guard)
    guard.observe()
    wall_clock.suspend(86400)
    assert await check_health() == (200, "ok", [])
    wall_clock.step(-3600)
    problem = "the clock moved back from 2014-11-13T17:00:00Z to 2014-11-13T16:00:00Z"
    assert await check_health() == (200, "degraded", [problem])
    guard.confirm()
    assert await check_health() == (200, "ok", [])


async def test_health_depends_on_the_bus(gateway: RunningGateway) -> None:
    response = await gateway.anonymous.get("/health")
    assert (response.status_code, response.json()) == (200, {"status": "ok", "bus": "up", "processes": {}})
    await gateway.bus.__aexit__(None, None, None)

    async def is_down() -> bool:
        return (await gateway.anonymous.get("/health")).status_code == 503

    await waiting.eventually(is_down, "health says 503")
    assert (await gateway.anonymous.get("/health")).json() == {"status": "down", "bus": "down", "processes": {}}
    assert "sixfold_bus_up 0" in (await gateway.operator.get("/metrics")).text
    event = {"specversion": "1.0", "id": "e", "source": "/tests", "type": "git.pushed", "data": PUSHED}
    response = await gateway.operator.post(
        "/events", json=event, headers={"Content-Type": "application/cloudevents+json"}
    )
    assert (response.status_code, response.headers["Retry-After"]) == (503, "1"), response.text


async def test_metrics_contain_lag_counters_and_requests(gateway: RunningGateway, clock: LateClock) -> None:
    function = next(iter(load_catalog().functions.values()))
    topic = function.topics[0]
    now_ms = clocks.now_ms(clock)
    counts: dict[str, Any] = {"records": 7, "failures": 2, "breaker": "open", "breaker_openings": 3}
    counts |= {"duration_sum_s": 1.25, "duration_counts": [3, 2, 1], "batch_records": 5, "batch_counts": [1, 1, 0]}
    await Publisher(gateway.bus, source="/tests").publish(
        report(at_ms=now_ms, function=function.name, topics=list(function.topics), **counts),
        report("ended", at_ms=now_ms, function=function.name, stopped=True),
    )
    await gateway.bus.publish([bus.NewRecord(topic, b"x", partition=0, timestamp_ms=now_ms - 3_600_000)])
    await gateway.anonymous.get("/nothing")
    clock.ahead_s += STATUS_CACHE_TTL_S

    async def reported() -> str:
        text = (await gateway.operator.get("/metrics")).text
        return text if "sixfold_function_records_total" in text and f'partition="0",topic="{topic}"}} 1' in text else ""

    text = await waiting.eventually(reported, "the report is folded in")
    labels = f'function="{function.name}",process="p"'
    assert {line.removesuffix(".0") for line in text.splitlines()} >= {
        f"sixfold_function_records_total{{{labels}}} 7",
        f"sixfold_function_failures_total{{{labels}}} 2",
        f'sixfold_function_duration_seconds_bucket{{function="{function.name}",le="1",process="p"}} 5',
        f'sixfold_function_duration_seconds_bucket{{function="{function.name}",le="+Inf",process="p"}} 6',
        f"sixfold_function_duration_seconds_sum{{{labels}}} 1.25",
        f"sixfold_function_duration_seconds_count{{{labels}}} 6",
        f'sixfold_function_lag_records{{function="{function.name}",partition="0",topic="{topic}"}} 1',
        f"sixfold_function_breaker_state{{{labels}}} 2",
        f"sixfold_function_breaker_openings_total{{{labels}}} 3",
        f"sixfold_function_batch_records_sum{{{labels}}} 5",
        f'sixfold_function_stalled{{function="{function.name}"}} 0',
        'sixfold_gateway_requests_total{method="GET",process="gateway",status="401"} 1',
        "sixfold_bus_up 1",
    }
    assert 'process="ended"' not in text
    [age_s] = re.findall(rf'oldest_record_age_seconds\{{function="{function.name}"\}} (.+)', text)
    assert 3600 <= float(age_s) < 3700


def test_a_function_stays_halted_after_its_process_until_it_has_run_again() -> None:
    reports = ProcessReports()

    def describe(names: list[str], now_s: float) -> list[tuple[str, str]]:
        return [
            (status.status, status.reason) for status in compute_statuses(names, reports, {}, StallDetector(), now_s)
        ]

    reports.add(report(stopped=True, halted="a wrong key"), 0, NOW_MS)
    assert describe([], 3600) == describe(["f"], 10**6) == [("halted", "a wrong key")]
    assert describe([], 10**6) == []
    reports.add(report("fixed", at_ms=NOW_MS + 1), 0, NOW_MS + 1)
    assert describe(["f"], 0) == [("ok", "")]
    reports.add(report("fixed", stopped=True, at_ms=NOW_MS + 2), 0, NOW_MS + 2)
    assert describe(["f"], 0) == [("idle", "")]


async def test_a_halted_function_degrades_the_health(gateway: RunningGateway, clock: LateClock) -> None:
    """Only operators see the details."""
    name = next(iter(load_catalog().functions))
    halted = "emitted what it does not declare"
    publisher = Publisher(gateway.bus, source="/tests")
    await publisher.publish(report(at_ms=clocks.now_ms(clock), function=name, halted=halted))

    async def is_degraded() -> bool:
        clock.ahead_s = min(clock.ahead_s + 1, LOST_AFTER_S / 2)
        return (await gateway.anonymous.get("/health")).status_code == 503

    await waiting.eventually(is_degraded, "health says 503")
    assert (await gateway.anonymous.get("/health")).json() == {"status": "degraded", "bus": "up", "processes": {}}
    for path in ("/health?verbose", "/functions"):
        (status,) = [
            function for function in (await gateway.operator.get(path)).json()["functions"] if function["name"] == name
        ]
        assert (status["status"], status["reason"], status["processes"]) == ("halted", halted, ["p"])
        assert (await gateway.anonymous.get(path)).status_code == 401

    async def is_reported_without_a_process() -> bool:
        clock.ahead_s += 1
        return f'sixfold_function_stopped{{function="{name}"}} 1' in (await gateway.operator.get("/metrics")).text

    await publisher.publish(report(stopped=True, at_ms=clocks.now_ms(clock), function=name, halted=halted))
    await waiting.eventually(is_reported_without_a_process, "the metric stays after the process has ended")


async def test_metrics_show_a_volume_without_running_nodes(gateway: RunningGateway) -> None:
    assert "sixfold_volume" not in (await gateway.operator.get("/metrics")).text, (
        "a volume that was never started is no alarm"
    )
    node = NodeStatus(node="a1", incarnation=1, epoch=1, log_epoch=1, complete_lsn=7, received_at_ms=1)
    await Publisher(gateway.bus, source="/tests").publish(
        VolumeStatusChanged(volume="default", epoch=1, durable_lsn=7, nodes=[node])
    )
    text = (await gateway.operator.get("/metrics")).text
    assert 'sixfold_volume_writable{volume="default"} 0' in text
    assert 'sixfold_volume_node_up{node="a1",volume="default",zone="a"} 0' in text

    async def fails() -> list[metrics.Sample]:
        raise errors.SixfoldError("no")

    monitoring = monitoring_api.MonitoringApi(Gateway(gateway.process, gateway.url), load_catalog())
    assert await monitoring._collect_samples(metrics.MetricSource((), fails)) == []


def test_each_metric_has_a_description_and_escaped_labels() -> None:
    samples = [metrics.Sample(metrics.PROCESS_UP.name, {"process": name}, 1) for name in ('a"b\\c\nd', "e")]
    assert metrics.render(samples).splitlines() == [
        f"# HELP sixfold_process_up {metrics.PROCESS_UP.help}",
        "# TYPE sixfold_process_up gauge",
        'sixfold_process_up{process="a\\"b\\\\c\\nd"} 1.0',
        'sixfold_process_up{process="e"} 1.0',
    ]


WORK = Backlog(lag=3, age_s=7.0, waiting=True, committed=10)
NOTHING = Backlog(lag=0, age_s=0.0, waiting=False, committed=10)


class StatusProbe:
    def __init__(self) -> None:
        self.reports = ProcessReports()
        self.detector = StallDetector()

    def status_at(self, now_s: float, backlog: Backlog, *reports: ProcessMetricsReported) -> FunctionStatus:
        for process_report in reports:
            self.reports.add(process_report, now_s, NOW_MS)
        (status,) = compute_statuses(["f"], self.reports, {"f": backlog}, self.detector, now_s)
        return status


def test_a_function_without_progress_for_a_minute_is_stalled() -> None:
    probe = StatusProbe()
    assert probe.status_at(0, WORK, report()).status == "ok"
    assert probe.status_at(STALL_TIMEOUT_S, WORK, report()).status == "ok"
    stalled = probe.status_at(STALL_TIMEOUT_S + 1, WORK, report())
    assert (stalled.status, stalled.is_healthy) == ("stalled", False)
    assert "3 unhandled records and no progress for 61 s" in stalled.reason
    assert probe.status_at(STALL_TIMEOUT_S + 2, msgspec.structs.replace(WORK, committed=11), report()).status == "ok"
    assert (
        probe.status_at(STALL_TIMEOUT_S * 2 + 1, msgspec.structs.replace(WORK, committed=11), report(attempts=1)).status
        == "ok"
    )
    assert probe.status_at(STALL_TIMEOUT_S * 4, NOTHING, report(attempts=1)).status == "ok"
    assert probe.status_at(STALL_TIMEOUT_S * 4 + 1, WORK, report(attempts=1)).status == "ok"


def test_a_paused_function_is_healthy_and_its_pause_is_no_stall() -> None:
    probe = StatusProbe()
    for now_s in (0, 1000):
        (paused,) = compute_statuses(["f"], probe.reports, {"f": WORK}, probe.detector, now_s, ["f"])
        assert (paused.status, paused.is_healthy, paused.lag) == ("paused", True, 3)
    assert probe.status_at(1001, WORK).status == "idle"


def test_a_function_that_has_to_wait_is_not_stalled() -> None:
    """The minute begins when the wait ends."""
    for waiting_report in (report(is_waiting=True), report(is_transferring=True)):
        probe = StatusProbe()
        probe.status_at(0, WORK, waiting_report)
        assert probe.status_at(1000, WORK, waiting_report).status == "ok"
        assert probe.status_at(1000 + STALL_TIMEOUT_S, WORK, report()).status == "ok"
        assert probe.status_at(1001 + STALL_TIMEOUT_S, WORK, report()).status == "stalled"


WAITS: dict[str, dict[str, Any]] = {
    "batch": {"batch": Batch(window_s=300)},
    "retry": {"retry": Retry(backoff_s=300, backoff_max_s=300)},
    "breaker": {"retry": Retry(attempts_max=1, breaker=Breaker(failure_threshold=1, reset_timeout_s=300))},
    "handler": {"timeout_s": 300},
    "time": {"ordering": TimeOrder(delay_s=300)},
}


@pytest.mark.parametrize("cause", WAITS)
async def test_a_worker_that_waits_as_declared_is_not_stalled(cause: str) -> None:
    may_end = asyncio.Event()

    async def handle(event: Any, ctx: Any) -> None:
        if cause == "handler":
            await may_end.wait()
        elif cause in ("retry", "breaker"):
            raise ConnectionError("no response")

    waiter = declare_function(on=Order, name="f", **WAITS[cause])(handle)
    async with Harness(waiter, allow_dead_letters=True) as harness:
        worker = harness.worker(waiter)

        def get_status() -> str:
            worker.update_gauges()
            current = msgspec.structs.replace(report(), functions=[worker.counters.report()])
            probe = StatusProbe()
            probe.status_at(0, WORK, current)
            return probe.status_at(90, WORK, current).status

        assert get_status() == "stalled", "it has no reason to wait"
        await harness.publish(Order(number=1), Order(number=1))
        expected = "failing" if cause == "retry" else "ok"
        await waiting.eventually(lambda: get_status() == expected, "its wait is no stall")
        may_end.set()


def test_a_function_whose_time_stands_still_names_what_it_waits_for() -> None:
    probe = StatusProbe()
    cause = "function rekey, which has not committed sales:3 (120 records)"
    probe.status_at(0, WORK, report(waiting_for=cause))
    status = probe.status_at(1000, WORK, report("a", stragglers=1), report("b", waiting_for=cause, stragglers=2))
    assert (status.status, status.reason, status.stragglers) == ("waiting", f"for {cause}", 3)
    assert status.is_healthy
    assert status.needs_attention
    assert probe.status_at(1001, WORK, report("b")).status == "ok", "the wait does not count as a stall"


def test_a_function_without_a_process_is_idle_until_records_arrive() -> None:
    probe = StatusProbe()
    assert (probe.status_at(0, NOTHING).status, probe.status_at(0, NOTHING).is_healthy) == ("idle", True)
    assert probe.status_at(1000, NOTHING).status == "idle"
    assert probe.status_at(1000, WORK).status == "idle"
    assert "no process runs it" in probe.status_at(1000 + STALL_TIMEOUT_S + 1, WORK).reason


def test_a_process_that_stopped_reporting_is_gone() -> None:
    probe = StatusProbe()
    assert probe.status_at(0, NOTHING, report("p")).status == "ok"
    gone = probe.status_at(LOST_AFTER_S + 1, NOTHING)
    assert (gone.status, gone.processes) == ("gone", ())
    assert "p (pid 7) stopped reporting" in gone.reason
    assert probe.status_at(LOST_AFTER_S + 2, NOTHING, report("q")).status == "ok"
    assert (
        probe.status_at(LOST_AFTER_S + 3, NOTHING, report("q", stopped=True), report("p", stopped=True)).status
        == "idle"
    )


def test_an_old_report_does_not_count_as_a_heartbeat() -> None:
    probe = StatusProbe()
    assert probe.status_at(1000, NOTHING, report(at_ms=NOW_MS - 120_000)).status == "gone"
    assert probe.status_at(1001, NOTHING, report(at_ms=NOW_MS - 120_000)).status == "ok"


async def test_a_new_gateway_ignores_the_reports_of_a_process_that_died_long_ago(
    tmp_path: Path, clock: LateClock
) -> None:
    now_ms = clocks.now_ms(clock)
    old_report = report("dead", at_ms=now_ms - 10 * 86_400_000)
    async with bus.open_bus("embedded:", data_dir=tmp_path) as event_bus:
        await event_bus.create_topics([topics.REPORTS])
        await Publisher(event_bus, source="/tests").publish(old_report, old_report, report("alive", at_ms=now_ms))
    async with running(tmp_path, clock) as gateway:

        async def list_processes() -> list[str]:
            clock.ahead_s = min(clock.ahead_s + 1, LOST_AFTER_S / 2)
            statuses = (await gateway.operator.get("/functions")).json()["functions"]
            processes = [process for status in statuses if status["name"] == "f" for process in status["processes"]]
            return processes if "alive" in processes else []

        assert await waiting.eventually(list_processes, "the reports are read") == ["alive"]


async def test_old_reports_are_deleted_except_the_last_of_each_function(
    tmp_path: Path, clock: LateClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(report_retention, "FIRST_DELAY_S", 0)
    now_ms = clocks.now_ms(clock)
    old_ms = now_ms - 2 * report_retention.RETENTION_MS
    async with bus.open_bus("embedded:", data_dir=tmp_path) as event_bus:
        await event_bus.create_topics([topics.REPORTS])
        await Publisher(event_bus, source="/tests").publish(
            report("deleted", at_ms=old_ms),
            Tombstone(ProcessMetricsReported, "deleted"),
            report("replaced", at_ms=old_ms),
            report("last", at_ms=old_ms, function="removed"),
            report("recent", at_ms=now_ms - 1, stopped=True),
            report("alive", at_ms=now_ms),
        )

        async def list_new_tombstones() -> list[bytes | None]:
            records = await read_all(event_bus, topics.REPORTS.name)
            return [record.key for record in records if record.value is None][1:]

        async with running(tmp_path, clock):
            assert await waiting.eventually(list_new_tombstones, "a report is deleted") == [b"replaced"]


def test_the_reports_of_several_processes_are_combined() -> None:
    status = StatusProbe().status_at(
        0, WORK, report("p", records=1, breaker="closed"), report("q", records=2, breaker="half-open")
    )
    assert (status.processes, status.records, status.breaker) == (("p", "q"), 3, "half-open")
    assert (status.lag, status.age_s) == (3, 7.0)


def test_rates_and_durations_are_of_the_last_two_reports() -> None:
    probe = StatusProbe()
    first = report(records=1000, duration_counts=[0, 100, 0])
    assert probe.status_at(0, NOTHING, first).records_per_s == 0.0
    assert probe.status_at(0, NOTHING).p50_s == pytest.approx(0.55)
    second = report(at_ms=NOW_MS + 5000, records=1050, duration_counts=[50, 100, 0])
    status = probe.status_at(5, NOTHING, second)
    assert status.records_per_s == 10.0
    assert status.p50_s == pytest.approx(0.05)
    assert status.p99_s == pytest.approx(0.099)
    assert probe.status_at(17, NOTHING).records_per_s == 0.0
    again = msgspec.structs.replace(report(records=5, at_ms=NOW_MS + 9000), started_at_ms=9)
    assert probe.status_at(18, NOTHING, again).records_per_s == 0.0, "a new process of that name counts from zero"


def test_quantiles_are_estimated_as_in_prometheus() -> None:
    assert estimate_quantile([1.0, 2.0], [10, 10, 0], 0.75) == pytest.approx(1.5)
    assert estimate_quantile([1.0, 2.0], [0, 0, 5], 0.5) == 2.0
    assert estimate_quantile([1.0], [0, 0], 0.5) is None


CASES: list[tuple[Exception, int]] = [
    (bus.RecordTooLargeError("x"), 413),
    (UnknownNameError("x"), 404),
    (bus.UnknownTopicError("x"), 404),
    (errors.UsageError("x"), 400),
    (bus.BusUnavailableError("x"), 503),
    (bus.DiskFullError("x"), 503),
    (RecursionError("a secret of the inside"), 400),
    (TimeoutError(), 503),
    (ZeroDivisionError("a secret of the inside"), 500),
]


@pytest.mark.parametrize(("error", "status"), CASES, ids=[type(error).__name__ for error, _ in CASES])
def test_each_error_has_its_status_and_hides_internals(error: Exception, status: int) -> None:
    response = problems.to_response(problems.from_exception(error))
    body = json.loads(bytes(response.body))
    assert (response.status_code, body["status"], response.media_type) == (status, status, "application/problem+json")
    assert ("Retry-After" in response.headers) == (status == 503)
    assert body["detail"]
    assert "secret" not in body["detail"]
