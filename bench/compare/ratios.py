"""Compares the reports of two revisions: pairs keys, computes ratios of new over old, and applies the limits."""

from __future__ import annotations

import fnmatch
import re
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from bench.compare.work import Work

LOWEST = 0.95
HIGHEST = 1.05
"""Limits of a ratio: the lowest if higher is better, the highest if lower is better."""
ACCEPTED_LOSSES = {"noop_vs_*": 0.12, "gdk_*": 0.25}
"""Share of a rate that these results may lose instead: an empty handler, and a signed KMS call."""
ACCEPTED_GROWTH_MB = {"agent_mb": 6.0}
"""Memory by which these results may grow instead."""
FLOORS = {"noop_vs_quix": 1.0}
"""Lowest values of results, whatever the old revision measures."""
OTHERS_MAX = 0.05
"""Share of the processors that other programs may use. Above it, they alone could push a rate below its limit."""
PEERS = ("bare", "etcd", "faststream", "mariadb", "moto", "quix")
SAME_ANYWHERE = re.compile(r"^flat_(?!.*elapsed)|fsyncs|_cpu_us|_mb$|_mb_max|growth_mb|duplicates|right_seconds")
"""Counts, memory and CPU time, which other programs change little."""


class Usage(NamedTuple):
    """Processor seconds since boot, at the time `at_s` of the monotonic clock."""

    at_s: float
    ours_s: float
    """Used by all processes of the benchmark."""
    busy_s: float
    """Used by all processes of the machine, plus time that the host took (steal)."""
    all_s: float
    """Used and idle."""


class Run(NamedTuple):
    """One run of one revision's benchmark."""

    report: Mapping[str, Any]
    work: Sequence[Work]
    usage: Sequence[Usage]


class Ratio(NamedTuple):
    """New over old: the median of the turns, the lowest and the highest."""

    measure: str
    """`value` as reported, or `cpu`: CPU time per operation."""
    better: str
    ratio: float
    lowest: float
    highest: float
    missed: bool
    new: float
    """The median of the turns, in microseconds for CPU time."""
    old: float


def others_share(usage: Sequence[Usage]) -> float:
    """Return the share of the processors that other programs used during a run."""
    first = usage[0]
    last = usage[-1]
    return max(0.0, last.busy_s - first.busy_s - (last.ours_s - first.ours_s)) / (last.all_s - first.all_s)


def figures(report: Any, path: str = "") -> Iterator[tuple[str, float]]:
    """Yield all numbers with their dotted path. A list counts by its first item: the only round, or ours before a peer's."""
    if isinstance(report, Mapping):
        for name, value in report.items():
            if path or name not in ("spread", "missing"):
                yield from figures(value, f"{path}.{name}" if path else name)
    elif isinstance(report, list) and report:
        yield from figures(report[0], path)
    elif isinstance(report, int | float) and not isinstance(report, bool):
        yield path, float(report)


def direction(key: str) -> str | None:
    """Return whether `higher` or `lower` is better; None for sizes, settings and figures of peers."""
    if any(part.startswith(PEERS) for part in key.split(".")) or "piece" in key or key.endswith("_bytes"):
        return None
    if key.endswith("_vs_gitea"):  # ratios of times
        return "lower"
    if re.search(r"per_s|per_min|_vs_|right_seconds|\.(appends|flat_volume)\.[a-z]+_\d+$", key):
        return "higher"
    units = {"ms", "us", "s", "mb", "fsyncs", "duplicates"}
    return "lower" if key.startswith("flat_") or units & set(re.split(r"[._]", key)) else None


def cpu_us(run: Run, key: str) -> float | None:
    """Return microseconds of CPU time per operation of `key`; None if the run logged no operations for it."""
    if clients := re.match(r"(append|embedded)_(?:p50_ms_)?(\d+)", key):  # the volume's benchmark meters these itself
        bus = "kafka" if clients[1] == "append" else "embedded"
        metered = dict(figures(run.report)).get(f"details.appends.{bus}_cpu_us_{clients[2]}")
        if metered is not None:
            return metered
    matching = [work for work in run.work if fnmatch.fnmatch(key, work.keys)]
    if not matching:
        return None
    last = matching[-1]  # what came before warmed up
    used_s = _interpolate(run.usage, last.end_s) - _interpolate(run.usage, last.begin_s) - last.client_cpu_s
    return used_s / last.operations * 1e6


def _interpolate(usage: Sequence[Usage], at_s: float) -> float:
    """Return the benchmark's CPU time at `at_s`, interpolated between two readings."""
    before = max((reading for reading in usage if reading.at_s <= at_s), default=usage[0])
    after = min((reading for reading in usage if reading.at_s > at_s), default=usage[-1])
    if after.at_s <= before.at_s:
        return before.ours_s
    return before.ours_s + (after.ours_s - before.ours_s) * (at_s - before.at_s) / (after.at_s - before.at_s)


def compare(turns: Sequence[tuple[Run, Run]], *, by_cpu: bool, only: Sequence[str] = ()) -> dict[str, Ratio | None]:
    """Return the ratio of each result over all turns (new, old); None if a run lacks the figure."""
    comparison: dict[str, Ratio | None] = {}
    for key in {key: 0 for turn in turns for run in turn for key in (*run.report, *dict(figures(run.report)))}:
        better = direction(key)
        measure = "value"
        if better is None or (only and "." not in key and key not in only):
            continue
        if by_cpu and not SAME_ANYWHERE.search(key):
            better = "lower"
            measure = "cpu"
        read = cpu_us if measure == "cpu" else _value
        pairs = [
            (new, old)
            for new_run, old_run in turns
            if (new := read(new_run, key)) is not None and (old := read(old_run, key)) is not None
        ]
        if len(pairs) == len(turns):
            ratios = [_ratio(new, old) for new, old in pairs]
            ratio = statistics.median(ratios)
            medians = [statistics.median(side) for side in zip(*pairs, strict=True)]
            missed = _misses_limit(key, better, ratio, growth=medians[0] - medians[1]) or _is_below_floor(key, turns)
            comparison[key] = Ratio(measure, better, ratio, min(ratios), max(ratios), missed, *medians)
        elif "." not in key:
            comparison[key] = None
    return comparison


def _misses_limit(key: str, better: str, ratio: float, *, growth: float) -> bool:
    """Return whether a result has become worse than its limit allows. `growth` is new minus old."""
    if key in ACCEPTED_GROWTH_MB:
        return growth > ACCEPTED_GROWTH_MB[key]
    lowest = LOWEST
    highest = HIGHEST
    for pattern, loss in ACCEPTED_LOSSES.items():
        if fnmatch.fnmatch(key, pattern):
            lowest = 1 - loss
            highest = 1 / (1 - loss)
    return ratio < lowest if better == "higher" else ratio > highest


def _is_below_floor(key: str, turns: Sequence[tuple[Run, Run]]) -> bool:
    return key in FLOORS and statistics.median(_value(new, key) or 0.0 for new, _ in turns) < FLOORS[key]


def _value(run: Run, key: str) -> float | None:
    return dict(figures(run.report)).get(key)


def _ratio(new: float, old: float) -> float:
    """Return a finite ratio also if the old value is 0, because JSON has no infinity."""
    return 1.0 if new == old else new / (old or 1e-9)


def table(comparison: Mapping[str, Ratio | None]) -> list[str]:
    """Return one line per result, and a last line with the results that miss their limit."""
    lines = [f"{'new over old':44} {'better':7} {'measure':7} {'ratio':>7}   lowest to highest"]
    for key, ratio in comparison.items():
        if ratio is None:
            lines.append(f"{key:44} not compared: a run has no such figure")
        else:
            spread = f"{ratio.lowest:.3f} to {ratio.highest:.3f}"
            lines.append(
                f"{key:44} {ratio.better:7} {ratio.measure:7} {ratio.ratio:7.3f}   {spread}{'  MISSED' * ratio.missed}"
            )
    missed = [key for key, ratio in comparison.items() if ratio and ratio.missed]
    return [
        *lines,
        f"Results that miss their limit: {', '.join(missed) or 'none'}",
    ]
