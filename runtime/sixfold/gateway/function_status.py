"""Status of each function: lag on the bus, reports of its processes, and whether it is healthy.

A function is unhealthy in three cases. `halted`: it cannot run until a person acts. `gone`: the process that ran it
stopped responding, and no other one runs it. `stalled`: there are unhandled records, and nothing has moved for a
minute. The time in which a worker reports that it waits as declared (`FunctionReport.is_waiting`) does not count.
Neither does a slow commit or restore that advances. An event source mapping may retry or wait without a limit,
so it is `stalled` as soon as a problem holds up its records.

A time-ordered function is `waiting` while its time stands still. It counts as healthy: it works, the cause is upstream,
and each backfill has such a phase. A function that an operator has `paused` is healthy too, even if no process runs it.
A function that has left records out and handled none is `skipping`. It is healthy, but its filter or its types are
probably wrong. A released function without a worker is `sleeping`. The host reports it, so it is `gone` if the host is, and `stalled` if
an event does not wake it.

A function is `failing` while a record fails again and again, and `blocked` while a partition has more waiting keys than
it can park. It is `stopped` after its processes were shut down. All three count as healthy: a restart would not help.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from sixfold.bus import own_events
from sixfold.telemetry import failing_records, metrics
from sixfold.telemetry.outcome_counts import OutcomeCounts, count_outcomes
from sixfold_events.types.system import Blocker, FailingRecord, FunctionReport, ProcessMetricsReported

STALL_TIMEOUT_S = 60.0
"""A function with unhandled records counts as stalled after this time without progress. Workers detect that they are
stuck after the same time (`WorkerSettings.stuck_s`), so they usually restart first."""
LOST_AFTER_S = 3 * metrics.HEARTBEAT_S
FORGOTTEN_S = 24 * 3600.0
"""A process without reports for this long is ignored."""
STOPPED_S = 7 * 24 * 3600.0
"""How long a function stays `stopped`. Then it counts as removed, unless the catalog has it."""
FAILING_MS = 10_000
"""A record that succeeds within this time after its first failure needs no attention."""

LastReports = dict[str, tuple[ProcessMetricsReported, FunctionReport]]
"""By the name of a function: the latest report that has it, and its entry there."""


class FunctionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Status of one function over all its processes."""

    name: str
    status: str
    """`ok`, `sleeping`, `skipping`, `waiting`, `paused`, `failing`, `blocked`, `stopped`, `stalled`, `halted`, `gone`, or
    `idle` if no process runs it and no records are waiting."""
    reason: str = ""
    """Why it is unhealthy, or what it waits for."""
    processes: tuple[str, ...] = ()
    """Processes that currently run it."""
    ended_at_ms: int | None = None
    """The time of its last report, if no process runs it."""
    lag: int | None = None
    """Number of unhandled records; None if the bus does not report it."""
    age_s: float | None = None
    """Age of the oldest unhandled record; 0 if there is none, None if the bus does not report it."""
    records: int = 0
    """Records read since its processes started. All counters here start then."""
    outcomes: OutcomeCounts = OutcomeCounts()
    attempts: int = 0
    failures: int = 0
    dead_letters: int = 0
    restarts: int = 0
    running: int = 0
    retrying: int = 0
    rate_limited: int = 0
    """Calls that wait for a permit of its rate limit."""
    stragglers: int = 0
    """Events that it handled out of order, because they reached the log too late."""
    breaker: str = ""
    records_per_s: float = 0.0
    """Rate between the last two reports of each process."""
    p50_s: float | None = None
    """Median duration of the attempts between the last two reports, or else of all; None if there were none."""
    p99_s: float | None = None
    blockers: tuple[Blocker, ...] = ()
    parked_keys: int = 0
    failing: tuple[FailingRecord, ...] = ()
    """Some of the records that wait for another attempt, with their newest errors."""
    failing_count: int = 0

    @property
    def is_healthy(self) -> bool:
        """Whether the function is healthy."""
        return self.status not in ("stalled", "halted", "gone", "unknown")

    @property
    def needs_attention(self) -> bool:
        """Whether the function does not simply work, or has a blocker."""
        return self.status not in ("ok", "idle", "sleeping") or bool(self.blockers)


class FunctionsResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The response of `/functions`."""

    at_ms: int
    """Unix milliseconds of the gateway's clock, so that a client can compute rates from two responses."""
    functions: list[FunctionStatus]


class Backlog(msgspec.Struct, frozen=True, kw_only=True):
    """How many records wait on the bus for a function, and how old the oldest one is."""

    lag: int
    age_s: float | None
    """Age of the oldest record; None if it was not read, or has no timestamp."""
    waiting: bool
    """Whether there is a readable record. If not, the lag consists of open transactions or offsets without records."""
    committed: int
    """Sum of the committed offsets. It changes when the function makes progress."""


@dataclass
class ProcessReports:
    """The newest reports of all processes, with the time of their arrival."""

    newest: dict[str, ProcessMetricsReported] = field(default_factory=dict)
    _previous: dict[str, ProcessMetricsReported] = field(default_factory=dict)
    _received_at_s: dict[str, float] = field(default_factory=dict)

    def add(self, report: ProcessMetricsReported, now_s: float, now_ms: int, *, is_history: bool = False) -> None:
        """Stores `report` as the newest one of its process. `now_s` is monotonic time, `now_ms` is Unix time.

        `is_history` means that the report was stored before the reading began. Such a report, and the first one of a
        process, counts at its own time. Others count at their arrival, because the process's clock may be behind.
        """
        previous = self.newest.get(report.process)
        if previous is not None and previous.started_at_ms == report.started_at_ms:
            self._previous[report.process] = previous
        else:
            self._previous.pop(report.process, None)  # another process with the same name, whose counters start at zero
        self.newest[report.process] = report
        age_s = max(0.0, (now_ms - report.reported_at_ms) / 1000) if is_history or previous is None else 0.0
        self._received_at_s[report.process] = now_s - age_s

    def get_alive(self, now_s: float) -> list[ProcessMetricsReported]:
        """Reports of running processes."""
        return [
            report
            for report in self.newest.values()
            if not report.stopped and self.get_report_age_s(report, now_s) <= LOST_AFTER_S
        ]

    def get_lost(self, now_s: float) -> list[ProcessMetricsReported]:
        """Returns the last metrics report of each process that went silent without reporting a shutdown."""
        return [
            report
            for report in self.newest.values()
            if not report.stopped and LOST_AFTER_S < self.get_report_age_s(report, now_s) <= FORGOTTEN_S
        ]

    def get_last(self, now_s: float) -> LastReports:
        """Returns the last report of each function that has reported within `STOPPED_S`."""
        return find_last_reports(
            report for report in self.newest.values() if self.get_report_age_s(report, now_s) <= STOPPED_S
        )

    def compute_recent(
        self, report: ProcessMetricsReported, current: FunctionReport, now_s: float
    ) -> tuple[float, list[int]]:
        """Returns a function's records per second, and its histogram of durations, since the previous report.

        `report` is the newest report of a process, and `current` is the function's entry in it.
        """
        before = self._previous.get(report.process)
        entries = before.functions if before else ()
        earlier = next((entry for entry in entries if entry.function == current.function), None)
        if before is None or earlier is None:
            return 0.0, []
        counts = [new - old for new, old in zip(current.duration_counts, earlier.duration_counts, strict=False)]
        elapsed_s = (report.reported_at_ms - before.reported_at_ms) / 1000
        if elapsed_s <= 0 or self.get_report_age_s(report, now_s) > 2 * metrics.INTERVAL_S + 1.0:
            return 0.0, counts  # it would have sent a report if there had been more
        return max(0, current.records - earlier.records) / elapsed_s, counts

    def get_report_age_s(self, report: ProcessMetricsReported, now_s: float) -> float:
        """Time since the last report of a process."""
        return now_s - self._received_at_s[report.process]


def find_last_reports(reports: Iterable[ProcessMetricsReported]) -> LastReports:
    """Returns the latest report of each function, also if its process has ended."""
    by_time = sorted(reports, key=lambda report: report.reported_at_ms)
    return {function.function: (report, function) for report in by_time for function in report.functions}


def find_halted(reports: Iterable[ProcessMetricsReported]) -> LastReports:
    """Returns, by name, the functions whose latest report says that they have halted. Their process usually has ended.

    It leaves out the workers of released functions. The host reports these, and knows whether they are still wanted.
    """
    return {
        name: (report, function)
        for name, (report, function) in find_last_reports(reports).items()
        if function.halted and not report.released_version
    }


class StallDetector:
    """Remembers since when each function has made no progress."""

    def __init__(self) -> None:
        self._last_progress: dict[str, tuple[tuple[int, ...], float]] = {}

    def measure_stall_s(self, name: str, mark: tuple[int, ...], now_s: float, *, has_work: bool) -> float:
        """Returns how long the function `name` has had work without making progress.

        `mark` is any value that changes with progress. `has_work` is whether records are waiting.
        """
        if not has_work or self._last_progress.get(name, (None, 0.0))[0] != mark:
            self._last_progress[name] = (mark, now_s)
        return now_s - self._last_progress[name][1]


def compute_statuses(
    names: Collection[str],
    reports: ProcessReports,
    backlogs: Mapping[str, Backlog],
    detector: StallDetector,
    now_s: float,
    paused: Collection[str] = (),
) -> list[FunctionStatus]:
    """The status of every known or running function, sorted by name. `paused` has the names of the paused ones."""
    live_reports = reports.get_alive(now_s)
    lost_reports = reports.get_lost(now_s)
    running: dict[str, list[tuple[ProcessMetricsReported, FunctionReport]]] = {}
    for report in live_reports:
        for function_report in report.functions:
            running.setdefault(function_report.function, []).append((report, function_report))
    halt_reasons = {
        name: function_report.halted
        for name, (report, function_report) in find_halted(reports.newest.values()).items()
        if name in names or reports.get_report_age_s(report, now_s) <= FORGOTTEN_S
    }
    last_reports = reports.get_last(now_s)
    stopped = {
        name
        for name, (report, function_report) in last_reports.items()
        if report.stopped and not report.released_version and not function_report.halted
    }
    statuses = []
    for name in sorted(
        {
            *names,
            *paused,
            *stopped,
            *running,
            *halt_reasons,
            *(function_report.function for report in lost_reports for function_report in report.functions),
        }
    ):
        instances = running.get(name, [])
        lost = [
            report
            for report in lost_reports
            if any(function_report.function == name for function_report in report.functions)
        ]
        backlog = backlogs.get(name)
        is_wanted = name in names or bool(instances)  # any other one may have been removed
        has_events = backlog is not None and backlog.waiting
        if backlog is not None and (name in paused or not is_wanted):
            backlog = msgspec.structs.replace(backlog, waiting=False)  # this is no time without progress
        status = _compute_status(name, instances, lost, backlog, detector, now_s)
        if name in paused and status.status != "halted":
            status = msgspec.structs.replace(status, status="paused", reason=describe_pause(name))
        elif name in halt_reasons and not instances:
            status = msgspec.structs.replace(status, status="halted", reason=halt_reasons[name])
        elif name in stopped and status.status == "idle" and (has_events or not is_wanted):
            status = msgspec.structs.replace(status, status="stopped")
        recent = [reports.compute_recent(report, function_report, now_s) for report, function_report in instances]
        bounds = instances[0][0].duration_bounds_s if instances else []
        counts = _sum_histograms([counts for _, counts in recent])
        if not any(counts):
            counts = _sum_histograms([function_report.duration_counts for _, function_report in instances])
        statuses.append(
            msgspec.structs.replace(
                status,
                ended_at_ms=last_reports[name][0].reported_at_ms if name in last_reports and not instances else None,
                records_per_s=round(sum(rate for rate, _ in recent), 3),
                p50_s=estimate_quantile(bounds, counts, 0.5),
                p99_s=estimate_quantile(bounds, counts, 0.99),
            )
        )
    return statuses


def describe_pause(name: str) -> str:
    """Returns the reason for the status `paused`."""
    return f"until `sixfold resume {name}`"


def estimate_quantile(bounds: Sequence[float], counts: Sequence[int], share: float) -> float | None:
    """Estimates a quantile from a histogram, as Prometheus' histogram_quantile does.

    Returns the last bound if the value is above it, and None without observations.
    """
    remaining = share * sum(counts)
    low = 0.0
    if not sum(counts) or not bounds:
        return None
    for bound, count in zip(bounds, counts, strict=False):
        if count and remaining <= count:
            return low + (bound - low) * remaining / count
        remaining = remaining - count
        low = bound
    return bounds[-1]


def _sum_histograms(histograms: Sequence[Sequence[int]]) -> list[int]:
    return [sum(bucket_counts) for bucket_counts in zip(*(counts for counts in histograms if counts), strict=False)]


def summarize_reports(function_reports: Sequence[FunctionReport]) -> tuple[str, str]:
    """Returns the status of a function and its reason, as far as the reports of its running processes show them."""
    for report in function_reports:
        if report.halted:
            return "halted", report.halted
    for report in function_reports:
        if report.problem and (report.retrying or report.running):
            return "stalled", report.problem
    if any(blocker.holds_all_keys for report in function_reports for blocker in report.blockers):
        return "blocked", ""
    if any(is_lasting(record) for report in function_reports for record in report.failing):
        return "failing", ""
    for report in function_reports:
        if report.waiting_for:
            return "waiting", f"for {report.waiting_for}"
    if function_reports and all(report.is_sleeping for report in function_reports):
        return "sleeping", ""
    if skipped_count := _count_if_all_skipped(function_reports):
        name = function_reports[0].function
        return "skipping", f"it has handled no record, and left out {skipped_count:,}; see `sixfold status {name}`"
    return "ok" if function_reports else "idle", ""


def is_lasting(record: FailingRecord) -> bool:
    """Whether a record will have failed for `FAILING_MS` at its next attempt."""
    return record.next_at_ms - record.since_ms >= FAILING_MS


def _count_if_all_skipped(function_reports: Sequence[FunctionReport]) -> int:
    """Returns the number of left-out records if none was handled. Sixfold's own topics have many types, some rare."""
    skipped_count = sum(report.skipped for report in function_reports)
    if not skipped_count or any(map(metrics.count_handled, function_reports)):
        return 0
    inputs = {topic for report in function_reports for topic in report.topics if topic != f"{report.function}.retry"}
    return 0 if all(map(own_events.is_own_topic, inputs)) else skipped_count


def select_blockers(function_reports: Sequence[FunctionReport]) -> tuple[Blocker, ...]:
    """Returns the most urgent blockers of all processes of a function."""
    blockers = [blocker for report in function_reports for blocker in report.blockers]
    return tuple(sorted(blockers, reverse=True)[: metrics.BLOCKERS_MAX])


def _compute_status(
    name: str,
    instances: list[tuple[ProcessMetricsReported, FunctionReport]],
    lost: list[ProcessMetricsReported],
    backlog: Backlog | None,
    detector: StallDetector,
    now_s: float,
) -> FunctionStatus:
    function_reports = [function_report for _, function_report in instances]
    mark = (
        backlog.committed if backlog else 0,
        sum(function_report.records for function_report in function_reports),
        sum(function_report.attempts for function_report in function_reports),
        len(function_reports),
    )
    status, reason = summarize_reports(function_reports)
    may_stand_still = any(report.is_waiting or report.is_transferring for report in function_reports)
    waits_for_time = any(report.waiting_for for report in function_reports)
    has_work = backlog is not None and backlog.waiting and not waits_for_time and not may_stand_still
    stall_s = detector.measure_stall_s(name, mark, now_s, has_work=has_work)
    if status not in ("halted", "stalled") and stall_s > STALL_TIMEOUT_S:
        description = f"{backlog.lag if backlog else 0} unhandled records and no progress for {stall_s:.0f} s"
        status = "stalled"
        reason = description if function_reports else f"{description}; no process runs it"
    elif lost and not function_reports:
        status = "gone"
        reason = f"the process {lost[0].process} (pid {lost[0].pid}) stopped reporting without a shutdown"
    return FunctionStatus(
        name=name,
        status=status,
        reason=reason,
        processes=tuple(
            sorted(report.process for report, function_report in instances if not function_report.is_sleeping)
        ),
        lag=None if backlog is None else backlog.lag,
        age_s=None if backlog is None else backlog.age_s,
        records=sum(function_report.records for function_report in function_reports),
        outcomes=count_outcomes(name, [report for report, _ in instances]),
        attempts=sum(function_report.attempts for function_report in function_reports),
        failures=sum(function_report.failures for function_report in function_reports),
        dead_letters=sum(function_report.dead_letters for function_report in function_reports),
        restarts=sum(function_report.restarts for function_report in function_reports),
        running=sum(function_report.running for function_report in function_reports),
        retrying=sum(function_report.retrying for function_report in function_reports),
        rate_limited=sum(function_report.rate_limited for function_report in function_reports),
        stragglers=sum(function_report.stragglers for function_report in function_reports),
        breaker=_get_worst_breaker_state([function_report.breaker for function_report in function_reports]),
        blockers=select_blockers(function_reports),
        failing=failing_records.merge(function_reports),
        failing_count=sum(function_report.failing_count for function_report in function_reports),
        parked_keys=sum(function_report.parked_keys for function_report in function_reports),
    )


def _get_worst_breaker_state(states: list[str]) -> str:
    return max(states, key=lambda state: ("", "closed", "half-open", "open").index(state), default="")
