"""The metrics that handlers keep with `prometheus_client` are in `/metrics`, summed over the processes."""

from __future__ import annotations

import collections
import os
import signal
from collections.abc import Iterator

import httpx
import prometheus_client
import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families
from structlog.testing import capture_logs
from tests.framework.cli.commands import Sixfold
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually, eventually_sync

from sixfold import bus
from sixfold.catalog import load_catalog
from sixfold.gateway.function_monitor import FunctionMonitor
from sixfold.network import credentials
from sixfold.telemetry import handler_metrics, metrics
from sixfold.testing import Harness
from sixfold.topics import REPORTS
from sixfold_events import Tombstone
from sixfold_events.types.system import FunctionReport, ProcessMetricsReported, SampleReport

APP = """
from prometheus_client import Counter, Gauge, Histogram
from sixfold import function

CALLS = Counter("calls", "Calls.", ["kind"])
SIZES = Histogram("sizes", "Sizes.", buckets=[1, 10])
LAST = Gauge("last", "The last size.")
Gauge("sixfold_bus_up", "Collides.").set(7)
for kind in ("async", "def", "cpu"):
    CALLS.labels(kind)

@function(on="jobs")
async def on_loop(job: dict):
    CALLS.labels("async").inc()
    SIZES.observe(job["size"])
    LAST.set(job["size"])

@function(on="jobs")
def in_thread(job: dict):
    CALLS.labels("def").inc()

@function(on="jobs", cpu_bound=True)
def in_child(job: dict):
    CALLS.labels("cpu").inc()
"""


def count(value: float, label: str = "a", kind: str = "counter", metric: str = "calls") -> SampleReport:
    return SampleReport(metric=metric, kind=kind, help="", suffix="_total", labels={"label": label}, value=value)


def read_series(text: str, name: str) -> dict[str, float]:
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    return {",".join(sample.labels.values()): sample.value for sample in samples if sample.name == name}


@given(st.lists(st.tuples(st.sampled_from("pqr"), st.sampled_from(["a", "b", "restart", "delete", "reset"]))))
def test_a_sum_rises_by_each_count_and_never_falls_while_it_is_reported(steps: list[tuple[str, str]]) -> None:
    sums = handler_metrics.Sums()
    counts = collections.defaultdict(collections.Counter)
    starts = collections.Counter()
    expected = collections.Counter()
    for process, step in steps:
        if step in ("restart", "delete"):
            starts[process] += 1
            counts[process] = collections.Counter(a=0) if step == "restart" else collections.Counter()
        elif step == "reset":
            counts[process] = collections.Counter(dict.fromkeys(counts[process], 0))
        else:
            counts[process][step] += 1
            expected[step] += 1
        sums.add(process, starts[process], [count(value, label) for label, value in counts[process].items()])
        expected = collections.Counter({label: expected[label] for own in counts.values() for label in own})
        assert {sample.labels["label"]: sample.value for sample in sums.list_samples()} == dict(expected)


async def test_a_new_gateway_has_the_same_sums_after_compaction() -> None:
    def report(process: str, start: int, *samples: SampleReport) -> ProcessMetricsReported:
        functions = [] if process == "gateway" else [FunctionReport(function="f")]
        return ProcessMetricsReported(
            process=process, pid=1, started_at_ms=start, reported_at_ms=1, functions=functions, samples=list(samples)
        )

    async with Harness(events=[ProcessMetricsReported], topics=[REPORTS]) as harness:
        # The first start of p has counted 5, and only the gateway's report still says so.
        await harness.publish(report("p", 2, count(1)), report("gateway", 1, count(5)), report("q", 1, count(10)))
        await harness.publish(report("p", 3, count(100)), Tombstone(ProcessMetricsReported, "q"), report("end", 1))
        monitor = FunctionMonitor(harness.process, load_catalog())
        await monitor.start()
        try:
            await eventually(lambda: "end" in monitor.reports.newest, "all reports are read")
        finally:
            await monitor.stop()
    assert monitor.handler_sums.list_samples() == [count(116)]
    assert monitor.handler_sums.ended == [count(16)]


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[prometheus_client.CollectorRegistry]:
    monkeypatch.setattr(prometheus_client, "REGISTRY", prometheus_client.CollectorRegistry())
    monkeypatch.setattr(handler_metrics, "OWN_SUMS", handler_metrics.Sums())
    yield prometheus_client.REGISTRY
    handler_metrics._warn_once.cache_clear()


async def test_a_bad_metric_is_left_out_with_one_warning(registry: prometheus_client.CollectorRegistry) -> None:
    registry.register(prometheus_client.PROCESS_COLLECTOR)
    prometheus_client.Counter("process_orders", "Good.", registry=registry).inc()
    prometheus_client.Counter("sixfold_function_records", "Reserved.", registry=registry)
    by_user = prometheus_client.Counter("by_user", "Too many series.", ["user"], registry=registry)
    for user in range(6000):
        by_user.labels(user)
    with capture_logs() as logs:
        first = await handler_metrics.collect()
        prometheus_client.Gauge("broken", "Raises.", registry=registry).set_function(lambda: 1 / 0)
        assert await handler_metrics.collect() == first
    assert [(sample.metric, sample.suffix, sample.value) for sample in first] == [("process_orders", "_total", 1)]
    assert [line["metric"] for line in logs] == ["sixfold_function_records", "by_user", "all"]


def test_no_report_breaks_the_page_or_changes_a_metric_of_sixfold() -> None:
    bad = [count(2, kind="gauge"), count(3, kind="new"), count(4, metric=""), count(5, metric=metrics.BUS_UP.name)]
    assert metrics.render([], (), [count(1), *bad]).splitlines()[1:] == [
        "# TYPE calls_total counter",
        'calls_total{label="a"} 1.0',
    ]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("command", [("run", "--workers", "2"), ("up", "--only", "iam")], ids=["run", "up"])
def test_counts_of_all_kinds_of_handlers_are_summed_through_a_kill(
    sixfold: Sixfold, command: tuple[str, ...], request: pytest.FixtureRequest
) -> None:
    request.addfinalizer(lambda: sixfold.spawn("down"))
    sixfold.rewrite(APP)
    sixfold.create_topics(bus.TopicSpec(name="jobs", partitions=2))
    result = sixfold.spawn("--app", str(sixfold.app), *command, "--port", "0", "--detach")
    assert result.returncode == 0, result.stderr
    token = credentials.read_token(sixfold.data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
    url = sixfold.json("status")["gateway_url"] + "/metrics"
    totals = []

    def publish_and_scrape(total: int) -> str:
        def scrape() -> str:
            headers = {"Authorization": f"Bearer {token}"}
            text = httpx.get(url, headers=headers, trust_env=False, timeout=HANG_TIMEOUT_S).text
            calls = read_series(text, "calls_total")
            totals.append(sum(calls.values()))
            is_committed = not any(read_series(text, metrics.LAG.name).values())
            return text if is_committed and calls == dict.fromkeys(("async", "def", "cpu"), total) else ""

        for key in "abcdef":
            sixfold.run_ok("publish", "--topic", "jobs", "--key", key, "--data", '{"size": 5}')
        return eventually_sync(scrape, f"each handler has counted {total} calls", 120)

    publish_and_scrape(6)
    workers = [process for process in sixfold.json("status")["processes"] if "on-loop" in process["name"]]
    os.kill(workers[0]["pid"], signal.SIGKILL)
    text = publish_and_scrape(12)
    assert totals == sorted(totals)
    assert read_series(text, "sizes_bucket") == {"1.0": 0, "10.0": 12, "+Inf": 12}
    assert {value for process, value in read_series(text, "last").items() if "on-loop" in process} <= {0, 5}
    assert 5 in read_series(text, "last").values()
    assert read_series(text, metrics.BUS_UP.name) == {"": 1}
    assert "python_gc" not in text
