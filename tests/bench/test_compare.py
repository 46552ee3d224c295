"""What `make compare` makes of two benchmarks' reports, without running one."""

from __future__ import annotations

from typing import Any

import pytest
from bench.compare import ratios, work
from bench.compare.ratios import Run, Usage


def run(report: dict[str, Any], *, cpu_s: float = 1.0) -> Run:
    """A run of ten seconds on two processors, which noted 1,000 calls in the second half."""
    usage = [Usage(0, 0, 0, 0), Usage(5, 3, 3, 10), Usage(10, 3 + cpu_s, 3 + cpu_s, 20)]
    return Run(report, [work.Work("gdk_*", 10, 0, 1), work.Work("gdk_*", 1000, 5, 10, client_cpu_s=0.5)], usage)


@pytest.mark.parametrize(
    ("key", "better"),
    [
        ("publish_batch_per_s", "higher"),
        ("deployments_per_min", "higher"),
        ("push_vs_gitea", "lower"),
        ("append_128_vs_etcd", "higher"),
        ("restore_right_seconds", "higher"),
        ("append_p50_ms_1", "lower"),
        ("flat_volume", "lower"),
        ("details.appends.kafka_cpu_us_128", "lower"),
        ("details.turns.moto.per_s", None),
    ],
)
def test_a_key_says_whether_higher_or_lower_is_better(key: str, better: str | None) -> None:
    """Settings, sizes and peers' figures are no results of ours."""
    assert ratios.direction(key) == better


def test_a_ratio_is_the_median_of_the_turns_and_is_judged_by_its_direction() -> None:
    """A rate may lose 5 %, a time may gain 5 %; one disturbed turn decides nothing."""
    old = run({"a_per_s": 100, "b_per_s": 100, "c_ms": 100, "d_ms": 100, "details": {"e_ms": [2, 9]}})
    new = run({"a_per_s": 96, "b_per_s": 94, "c_ms": 104, "d_ms": 106, "details": {"e_ms": [1, 9]}})
    disturbed = run({"a_per_s": 1, "b_per_s": 1, "c_ms": 900, "d_ms": 900, "details": {"e_ms": [1, 9]}})
    comparison = ratios.compare([(new, old), (disturbed, old), (new, old)], by_cpu=False)
    assert comparison["a_per_s"] == ratios.Ratio("value", "higher", 0.96, 0.01, 0.96, missed=False, new=96, old=100)
    assert comparison["details.e_ms"] == ratios.Ratio("value", "lower", 0.5, 0.5, 0.5, missed=False, new=1, old=2)
    assert [key for key, ratio in comparison.items() if ratio and ratio.missed] == ["b_per_s", "d_ms"]
    assert ratios.table(comparison)[-1].endswith(": b_per_s, d_ms")


def test_processor_time_is_that_of_the_noted_operations_without_their_clients() -> None:
    """Rates and times are left out then; counts are compared as they are."""
    new = run({"gdk_per_s": 9, "fsyncs": 2, "x_ms": 1}, cpu_s=2.0)
    old = run({"gdk_per_s": 1, "fsyncs": 1, "x_ms": 1})
    assert ratios.cpu_us(old, "gdk_per_s") == pytest.approx(500)
    comparison = ratios.compare([(new, old)], by_cpu=True)
    assert comparison["gdk_per_s"] == pytest.approx(("cpu", "lower", 3, 3, 3, True, 1500, 500))
    assert comparison["fsyncs"] == ratios.Ratio("value", "lower", 2, 2, 2, missed=True, new=2, old=1)
    assert comparison["x_ms"] is None


@pytest.mark.parametrize(
    ("key", "old", "accepted", "missed"),
    [
        ("noop_vs_bare", 1, 0.89, 0.87),
        ("gdk_per_s", 100, 76, 74),
        ("agent_mb", 8, 14, 15),
        ("noop_vs_quix", 1.1, 1, 0.99),
    ],
)
def test_some_results_have_their_own_limit(key: str, old: float, accepted: float, missed: float) -> None:
    for new in (accepted, missed):
        ratio = ratios.compare([(run({key: new}), run({key: old}))], by_cpu=False)[key]
        assert ratio is not None
        assert ratio.missed == (new == missed)
