"""The judges of `make bench NAME=runtime` and `make bench NAME=volume` let no wrong figure through."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from bench.runtime import memory, rounds, scale, sides, tally
from bench.runtime.job import Job
from bench.runtime.lab import Lab
from bench.volume import appends, bars, counted, meter, restored
from bench.volume.measured import to_figures

from sixfold.bus import open_bus
from sixfold_functions.volume.protocol import placement


@pytest.mark.parametrize("wrong", [{"handled": 2}, {"numbers": 4}, {"violations": 1}])
def test_a_side_that_skips_repeats_or_reorders_a_record_has_no_rate(wrong: dict[str, int]) -> None:
    work = Job(bootstrap="", topic="t", group="g", count=3, warm=0, mode="noop")
    right = {"handled": 3, "numbers": 3, "violations": 0}
    sides.check(work, right, numbers=3)
    with pytest.raises(sides.SideError):
        sides.check(work, right | wrong, numbers=3)


def test_records_of_one_key_that_overlap_or_change_places_are_noticed() -> None:
    """Both break the order that a keyed function promises."""
    overlapping = tally.OrderedTally(9, 1)
    swapped = tally.OrderedTally(9, 1)
    overlapping.begin("a", 0)
    overlapping.begin("a", 1)
    swapped.begin("a", 1)
    swapped.end("a", 1)
    swapped.begin("a", 0)
    assert (overlapping.violations, swapped.violations) == (1, 1)


def test_memory_that_grows_is_seen_and_noise_is_not() -> None:
    """Medians of the first and the last tenth are compared."""
    assert memory.growth_mb([100.0, 101.0] * 50) == 0
    assert memory.growth_mb([100.0 + index for index in range(100)]) == 90


def test_flatness_is_the_highest_cost_over_the_lowest() -> None:
    """Each point is the median of its rounds."""
    assert rounds.worst_over_best([[1.0, 1.0, 5.0], [2.0, 2.0, 2.0]]) == rounds.Figure(2.0, 2.0, 2.5)


def test_a_ratio_is_the_median_of_ours_over_theirs_and_a_missing_peer_gives_none() -> None:
    values = {"kafka_128": [10.0, 30.0], "etcd_128": [5.0, 10.0]}
    names = ("append_128_vs_etcd", "append_128_vs_mariadb")
    outcome = appends.build_outcome(names, values, {"mariadb": "no such package"})
    assert outcome.values == {"append_128_vs_etcd": 2.5, "append_128_vs_mariadb": None}


def test_figures_are_those_of_all_processes_and_of_the_node_that_syncs_most() -> None:
    rates = {"clients": 128, "appends": 1000, "per_s": 250.0, "p50_ms": 1.0, "p99_ms": 2.0}
    syncs = {"writer": 9000, **dict.fromkeys(placement.NODES, 10), "b2": 20}
    figures = to_figures({**rates, "cpu_s": {"writer": 0.1, "a1": 0.02, "broker": 0.08}, "syncs": syncs})
    assert (figures["128"], figures["fsyncs_128"], round(figures["cpu_us_128"])) == (250, 0.02, 200)


def test_a_bar_is_held_or_missed_and_a_missing_figure_is_neither() -> None:
    lines = bars.table({"flat_volume": 1.15, "recovery_s": 5.0, "append_128_vs_etcd": None})
    assert [" ".join(line.split()[1:]) for line in lines] == ["1.15 <= 1.15 holds", "5 < 5 MISSED", "null >= 2.5"]


def test_every_fsync_of_a_counted_process_is_counted(tmp_path: Path) -> None:
    sync = counted.counting(os.fdatasync, meter.Counter(tmp_path))
    before = meter.read({"me": os.getpid()}, tmp_path)
    with (tmp_path / "file").open("wb") as file:
        sync(file.fileno())
        sync(file.fileno())
    assert meter.read({"me": os.getpid()}, tmp_path).since(before).syncs == {"me": 2}


@pytest.mark.slow
async def test_a_restore_is_measured_at_the_requested_share(tmp_path: Path) -> None:
    """On the real processes of a `LocalCluster`. All of it is read in the end."""
    async with open_bus("embedded:", data_dir=tmp_path) as bus:
        outcome = await restored.measure_restore(Lab(bus, "", tmp_path, scale.Scale(share=0.001)), None)
    assert outcome.values["restore_1gb_s"]
    assert outcome.details["restore"]["bytes"] == 1_000_000
