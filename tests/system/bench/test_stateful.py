"""The benchmark of stateful functions runs, and notices wrong results."""

from __future__ import annotations

import argparse
import collections
import functools
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from bench.stateful import backlog, chart, live, long_run, work
from bench.stateful.__main__ import Samples, build_measurements, summarize, take_turns
from bench.stateful.lab import Lab, Output, open_lab
from bench.stateful.workers import BARE, QUIX, SIXFOLD, Side, Usage

EVENTS = 3_000
ORDERS = 300


def test_missing_changed_and_repeated_results_are_wrong() -> None:
    expected = work.compute_results("session", EVENTS)
    first, *others = expected
    changed = first._replace(value=first.value + 1)
    assert backlog.count_wrong(collections.Counter([*others, first]), expected) == 0
    assert backlog.count_wrong(collections.Counter(others), expected) == 1
    assert backlog.count_wrong(collections.Counter([*others, first, first]), expected) == 1
    assert backlog.count_wrong(collections.Counter([*others, changed]), expected) == 2


def test_the_summary_has_medians_of_ratios_and_keeps_a_single_wrong_round() -> None:
    samples: Samples = {("map", "wrong", "quix"): [0, 1, 0], ("restart", "rebalances", "sixfold"): [0, 0, 1]}
    for workload in work.WORKLOADS:
        samples[workload, "cpu_us", "sixfold"] = [10, 20, 10]
        samples[workload, "cpu_us", "quix"] = [1, 1, 1] if workload == "session" else [20, 40, 90]
        samples[workload, "pss_mb", "sixfold"] = [90, 90, 90]
        samples[workload, "pss_mb", "quix"] = [60, 60, 60] if workload == "join" else [100, 100, 100]
    results = summarize(samples)
    assert results["map_cpu_us_ratio_quix"] == 0.5
    assert results["pss_mb_ratio_quix_max"] == 1.5
    assert results["total_eos_vs_quix"] == results["geometric_mean_vs_quix"] == 2
    assert results["wrong"] == results["restart_rebalances_sixfold"] == 1
    del samples["map", "cpu_us", "quix"]
    assert "geometric_mean_vs_quix" not in summarize(samples)


def test_costs_ratios_and_means_have_the_range_of_their_rounds() -> None:
    samples: Samples = {}
    for workload in work.PLAIN:
        samples[workload, "cpu_us", "sixfold"] = [10, 20, 10]
        samples[workload, "cpu_us", "quix"] = [20, 20, 40]
    results = summarize(samples)
    for key, expected in {
        "map_plain_cpu_us_quix": [20, 20, 40],
        "map_plain_vs_quix": [1, 2, 4],
        "plain_geometric_mean_vs_quix": [1, 2, 4],
    }.items():
        assert [results[f"{key}_lowest"], results[key], results[f"{key}_highest"]] == expected
    assert "geometric_mean_vs_quix" not in results


def test_quix_runs_once_in_a_round_for_all_forms_of_a_workload() -> None:
    runs: list[str] = []

    def run(name: str, _lab: Lab, side: Side) -> dict[str, float]:
        runs.append("quix" if side == QUIX else name)
        return {"cpu_us": len(runs)}

    known = build_measurements(argparse.Namespace(events=1, steady_s=1, overload_s=1))
    names = ["total", "total-plain", "total-def"]
    measurements = {name: known[name]._replace(run=functools.partial(run, name)) for name in names}
    no_lab: Any = None
    samples = take_turns(no_lab, measurements, [SIXFOLD, QUIX], 2)
    assert runs == ["total", "quix", "total-plain", "total-def", "quix", *names]
    assert [samples[name, "cpu_us", "quix"] for name in names] == [[2, 5]] * 3
    assert "total_def_vs_quix" in summarize(samples)


def test_the_measured_time_ends_with_the_last_result_although_markers_take_offsets() -> None:
    result = work.Result("a", 0, 1)
    outputs = [Output(result, 0, 0), Output(result, 1, 0), Output(result, 1, 2)]
    early, final, late = (
        backlog.Sample(end_offsets, Usage(cpu_s, 0)) for cpu_s, end_offsets in enumerate([[2, 2], [2, 4], [3, 4]])
    )
    assert backlog.find_final_usage([early, final, late], outputs) == final.usage
    assert backlog.find_final_usage([early], outputs) is None


def test_the_chart_has_bars_to_scale_for_the_median_round_of_what_both_sides_have_run() -> None:
    samples: Samples = {
        ("total-eos", "cpu_us", "sixfold"): [40, 50, 60],
        ("total-eos", "cpu_us", "quix"): [80, 25, 6],
        ("join", "cpu_us", "sixfold"): [80],
    }
    rows = chart.list_rows(samples)
    assert rows == [chart.Row("total-eos", {"sixfold": 50, "quix": 25})]
    *_, ours, theirs = ElementTree.fromstring(chart.draw(rows)).iterfind("{*}rect")
    assert int(ours.attrib["width"]) == 2 * int(theirs.attrib["width"]) > 0


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("side", [SIXFOLD, BARE], ids=lambda side: side.name)
def test_each_workload_has_right_results(side: Side, kafka_bootstrap: str, tmp_path: Path) -> None:
    with open_lab(kafka_bootstrap, tmp_path) as lab:
        wrong = {workload: backlog.measure(lab, side, workload, EVENTS)["wrong"] for workload in work.WORKLOADS}
        wrong["steady"] = live.measure_steady(lab, side, rate=100, duration_s=1)["wrong"]
        if side == SIXFOLD:
            wrong |= {workload: backlog.measure(lab, side, workload, ORDERS)["wrong"] for workload in work.ORDERS}
            wrong |= {workload: backlog.measure(lab, side, workload, EVENTS)["wrong"] for workload in work.FORMS}
            wrong["long"] = long_run.measure(lab, side, EVENTS)["wrong"]
    assert wrong == dict.fromkeys(wrong, 0)


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.timeout(300)
def test_totals_are_right_after_a_killed_worker_is_replaced(kafka_bootstrap: str, tmp_path: Path) -> None:
    with open_lab(kafka_bootstrap, tmp_path) as lab:
        assert live.measure_takeover(lab, SIXFOLD, is_replaced=True)["wrong"] == 0
