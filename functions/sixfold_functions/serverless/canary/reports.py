"""Adds up the metrics reports of an application's workers, by version. Free of I/O."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sixfold.bus.base import Record
from sixfold.telemetry.metrics import (
    COMPLETED_STEPS,
    FAILED_RUNS,
    FAILED_STEPS,
    NEWLY_STUCK_RUNS,
    OUTBOX_PUBLISHED_ROWS,
    STEP_AGE,
    Metric,
)
from sixfold_events import DecodeError
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import FunctionReport, ProcessMetricsReported
from sixfold_functions.serverless.canary.duration import STEP_S_MAX
from sixfold_functions.serverless.canary.verdict import Sample, StepSample


class _Entry(NamedTuple):
    """The newest report of one function in one process."""

    process: ProcessMetricsReported
    function: FunctionReport
    step_age_s: int = 0


class Reports:
    """The newest report of each process that has run one of some versions.

    Counters start at zero in each process. So a killed process and its successor are both kept.
    """

    def __init__(self, version_ids: Collection[str]) -> None:
        self._version_ids = version_ids
        self._newest: dict[tuple[str, int, int], ProcessMetricsReported] = {}
        self._reported_at_ms = 0
        self.reporting_s = 0.0
        """A clock that runs only while the workers report. On a busy bus, one observation can take many seconds."""

    def add(self, report: ProcessMetricsReported) -> None:
        """Keeps `report` if it is of one of the versions. Add the reports of a process in their order."""
        if report.released_version in self._version_ids:
            self._newest[report.process, report.pid, report.started_at_ms] = report
            if report.reported_at_ms > self._reported_at_ms:
                self.reporting_s += min((report.reported_at_ms - self._reported_at_ms) / 1000, STEP_S_MAX)
                self._reported_at_ms = report.reported_at_ms

    def summarize(self, function: str, version_id: str, priority_min: int = 0) -> Sample:
        """Returns the counters of a version's workers that have at least `priority_min`."""
        entries = [
            _build_entry(report, entry)
            for report in self._newest.values()
            if report.released_version == version_id and report.priority >= priority_min
            for entry in report.functions
            if entry.function == function
        ]
        return _add_up(sorted(entries, key=lambda entry: entry.process.started_at_ms))


def decode_reports(registry: TypeRegistry, records: Sequence[Record]) -> list[ProcessMetricsReported]:
    """Returns the reports in `records`, without tombstones and invalid records."""
    reports = []
    for record in records:
        with contextlib.suppress(DecodeError):
            report = registry.decode_as(ProcessMetricsReported, record.value, record.headers)
            if isinstance(report, ProcessMetricsReported):
                reports.append(report)
    return reports


def _build_entry(process: ProcessMetricsReported, report: FunctionReport) -> _Entry:
    """A workflow is judged by its steps and runs, because it handles the messages of its inbox also while they fail.

    The stuck runs that it has found in its partitions do not count. They are those of the version before.
    The rows that a relay has published count as its events, because it has only one tick a minute.
    """
    counts = {count.metric: count.count for count in process.counts if count.labels == {"function": report.function}}
    bad_runs = counts.get(NEWLY_STUCK_RUNS.name, 0) + counts.get(FAILED_RUNS.name, 0)
    if STEP_AGE.name not in counts:  # a function, or a workflow without steps
        records = report.records + counts.get(OUTBOX_PUBLISHED_ROWS.name, 0)
        report = replace(report, records=records, skipped=report.skipped + bad_runs)
    else:
        steps = _count_steps([_Entry(process, report)], COMPLETED_STEPS).total()
        failures = report.failures
        report = replace(
            report, records=steps, skipped=0, attempts=steps + failures, duration_sum_s=0.0, duration_counts=[]
        )
    report = replace(report, failures=report.failures + bad_runs, first_failures=report.first_failures + bad_runs)
    return _Entry(process, report, counts.get(STEP_AGE.name, 0))


def _count_steps(entries: Sequence[_Entry], metric: Metric) -> Counter[str]:
    totals: Counter[str] = Counter()
    for entry in entries:
        for count in entry.process.counts:
            if count.metric == metric.name and count.labels.get("function") == entry.function.function:
                totals[count.labels.get("step", "")] += count.count
    return totals


def _add_up(entries: Sequence[_Entry]) -> Sample:
    completed = _count_steps(entries, COMPLETED_STEPS)
    failed = _count_steps(entries, FAILED_STEPS)
    reports = [entry.function for entry in entries]
    latest = {entry.process.process: entry for entry in entries}
    alive = [entry.function for entry in latest.values() if not entry.process.stopped]
    histograms = itertools.zip_longest(*(report.duration_counts for report in reports), fillvalue=0)
    return Sample(
        records=sum(report.records for report in reports),
        skipped=sum(report.skipped for report in reports),
        batch_records=sum(report.batch_records for report in reports),
        attempts=sum(report.attempts for report in reports),
        failures=sum(report.failures for report in reports),
        first_failures=sum(report.first_failures for report in reports),
        dead_letters=sum(report.dead_letters for report in reports),
        duration_sum_s=sum(report.duration_sum_s for report in reports),
        duration_counts=tuple(map(sum, histograms)),
        crashes=max((report.restarts for report in reports), default=0),
        halted=next((report.halted for report in reports if report.halted), ""),
        running=sum(report.running for report in alive),
        retrying=sum(report.retrying for report in alive),
        steps={name: StepSample(completed[name], failed[name]) for name in completed},
        step_age_s=max((entry.step_age_s for entry in latest.values() if not entry.process.stopped), default=0),
        skips_history=any(report.start != "earliest" for report in reports),
        has_tried=any(report.records or report.attempts or report.running for report in alive),
    )
