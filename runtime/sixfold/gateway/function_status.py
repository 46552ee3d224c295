"""Status of each function: lag on the bus, reports of its processes, and whether it is healthy.

A function is unhealthy in three cases. `halted`: its code contradicts its declaration. `get_lost`: the process that ran it
stopped responding, and no other one runs it. `stalled`: there are unhandled records, and nothing has moved for a
minute. Waiting for a handler within its time limit, for a retry or for a circuit breaker does not count as stalled.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec
import structlog

from sixfold import bus, errors
from sixfold import clock as clocks
from sixfold.bus import reader
from sixfold.bus.base import Bus, TopicPartition
from sixfold.catalog import Catalog
from sixfold.process import Process
from sixfold.telemetry import metrics
from sixfold_events import DecodeError
from sixfold_events.types.system import FunctionReport, ProcessMetricsReported

# Age of the oldest record that a group has not committed, read from the bus even if no process consumes.
# The record at an offset changes only by retention, so its timestamp is cached for a minute. Each check reads at most
# `PARTITIONS_MAX` partitions with one record each, and takes at most `WAIT_S` seconds.

PARTITIONS_MAX = 64
"""Partitions read per check. Further ones are read in the next checks."""
WAIT_S = 5.0
CACHE_TTL_S = 60.0
"""How long a timestamp is cached. Afterwards, retention may have deleted the record."""
_FETCH_S = 0.5

GroupPosition = tuple[TopicPartition, int]
"""A partition and a group's position in it; -1 is the start of the partition."""


class OldestRecordTimes:
    """Reads and caches the timestamp of the oldest unhandled record of each consumer group and partition."""

    def __init__(self, bus: Bus, clock: clocks.Clock) -> None:
        self._bus = bus
        self._clock = clock
        self._cache: dict[GroupPosition, tuple[float, int]] = {}
        self._last: GroupPosition | None = None
        """The last position that was chosen for reading. The next check continues after it."""

    async def get_timestamps(self, positions: Collection[GroupPosition]) -> dict[GroupPosition, int | None]:
        """Returns the time (Unix ms) of the first record at or after each `positions` position; None if there is none.

        A call reads a limited number of partitions, for a limited time. A position that it could not read keeps
        its last time, or is omitted.
        """
        now_s = self._clock.monotonic()
        cached = {position: cache_entry for position, cache_entry in self._cache.items() if position in positions}
        due = set(positions) - {position for position, (read_s, _) in cached.items() if now_s - read_s < CACHE_TTL_S}
        missing = sorted(due, key=lambda position: (self._last is not None and position <= self._last, position))[
            :PARTITIONS_MAX
        ]
        self._last = missing[-1] if missing else None
        timestamps: dict[GroupPosition, int | None] = {}
        with contextlib.suppress(errors.SixfoldError, TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while missing:
                    # A consumer reads one position per partition. Other groups' positions in the same partition are
                    # read next.
                    batch = dict(reversed(missing))
                    await self._read(batch, timestamps)
                    missing = [position for position in missing if position not in batch.items()]
        self._cache = {position: cache_entry for position, cache_entry in cached.items() if position not in timestamps}
        self._cache.update({position: (now_s, stamp) for position, stamp in timestamps.items() if stamp is not None})
        return {**{position: stamp for position, (_, stamp) in self._cache.items()}, **timestamps}

    async def _read(self, positions: Mapping[TopicPartition, int], timestamps: dict[GroupPosition, int | None]) -> None:
        ends = {tp: (await self._bus.offsets(tp)).end for tp in positions}
        async with self._bus.assign(list(positions)) as consumer:
            for tp, offset in positions.items():
                if offset >= 0:
                    await consumer.seek(tp, offset)
            waiting = set(positions)
            while waiting:
                batches = await consumer.fetch(records_max=len(waiting), wait_s=_FETCH_S)
                for tp, records in batches.items():
                    if tp in waiting:
                        timestamps[tp, positions[tp]] = records[0].timestamp_ms
                        waiting.discard(tp)
                        consumer.pause([tp])
                for tp in [tp for tp in waiting if consumer.position(tp) >= ends[tp]]:
                    timestamps[tp, positions[tp]] = None
                    waiting.discard(tp)


STALL_TIMEOUT_S = 60.0
"""A function with unhandled records counts as stalled after this time without progress. Workers detect that they are
stuck after the same time (`WorkerSettings.stuck_s`), so they usually restart first."""
LOST_AFTER_S = 3 * metrics.HEARTBEAT_S
FORGOTTEN_S = 24 * 3600.0
"""A process without reports for this long is ignored."""


class FunctionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Status of one function over all its processes."""

    name: str
    status: str
    """`ok`, `stalled`, `halted`, `get_lost`, or `idle` if no process runs it and no records are waiting."""
    reason: str = ""
    """Why it is unhealthy."""
    processes: tuple[str, ...] = ()
    """Processes that currently run it."""
    lag: int | None = None
    """Number of unhandled records; None if the bus does not report it."""
    age_s: float | None = None
    """Age of the oldest unhandled record; 0 if there is none, None if the bus does not report it."""
    records: int = 0
    """Records handled since its processes started. All counters here start then."""
    attempts: int = 0
    failures: int = 0
    dead_letters: int = 0
    restarts: int = 0
    running: int = 0
    retrying: int = 0
    breaker: str = ""
    records_per_s: float = 0.0
    """Rate between the last two reports of each process."""
    p50_s: float | None = None
    """Median duration of the attempts between the last two reports, or else of all; None if there were none."""
    p99_s: float | None = None

    @property
    def is_healthy(self) -> bool:
        """Whether the function is healthy."""
        return self.status in ("ok", "idle")


class FunctionsResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The response of `/functions`."""

    at_ms: int
    """Unix milliseconds of the gateway's clock, so that a client can compute rates from two responses."""
    functions: list[FunctionStatus]


class Backlog(msgspec.Struct, frozen=True, kw_only=True):
    """How many records wait on the bus for a function, and how old the oldest one is."""

    lag: int
    age_s: float | None
    """Age of the oldest record; None if it was not read."""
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

    def add(self, report: ProcessMetricsReported, now_s: float, now_ms: int) -> None:
        """Stores `report` as the newest one of its process. `now_s` is monotonic time, `now_ms` is Unix time.

        The first report that is read from a process may be old. So its arrival time is taken from its own timestamp.
        """
        previous = self.newest.get(report.process)
        if previous is not None and previous.started_at_ms == report.started_at_ms:
            self._previous[report.process] = previous
        else:
            self._previous.pop(report.process, None)  # another process with the same name, whose counters start at zero
        self.newest[report.process] = report
        age_s = max(0.0, (now_ms - report.reported_at_ms) / 1000) if previous is None else 0.0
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

    def compute_recent(
        self, report: ProcessMetricsReported, current: FunctionReport, now_s: float
    ) -> tuple[float, list[int]]:
        """Returns a function's records per second, and its histogram of durations, since the previous report.

        `report` is the newest report of a process, and `current` is the function's entry in it.
        """
        before = self._previous.get(report.process)
        earlier = (
            next(
                (
                    function_report
                    for function_report in before.functions
                    if function_report.function == current.function
                ),
                None,
            )
            if before
            else None
        )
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
    names: Iterable[str],
    reports: ProcessReports,
    backlogs: Mapping[str, Backlog],
    detector: StallDetector,
    now_s: float,
    timeouts_s: Mapping[str, float],
) -> list[FunctionStatus]:
    """The status of every known or running function, sorted by name."""
    live_reports, lost_reports = reports.get_alive(now_s), reports.get_lost(now_s)
    running: dict[str, list[tuple[ProcessMetricsReported, FunctionReport]]] = {}
    for report in live_reports:
        for function_report in report.functions:
            running.setdefault(function_report.function, []).append((report, function_report))
    statuses = []
    for name in sorted(
        {
            *names,
            *running,
            *(function_report.function for report in lost_reports for function_report in report.functions),
        }
    ):
        instances = running.get(name, [])
        lost = [
            report
            for report in lost_reports
            if any(function_report.function == name for function_report in report.functions)
        ]
        status = _compute_status(name, instances, lost, backlogs.get(name), detector, now_s, timeouts_s.get(name, 0.0))
        recent = [reports.compute_recent(report, function_report, now_s) for report, function_report in instances]
        bounds = instances[0][0].duration_bounds_s if instances else []
        counts = _sum_histograms([counts for _, counts in recent])
        if not any(counts):
            counts = _sum_histograms([function_report.duration_counts for _, function_report in instances])
        statuses.append(
            msgspec.structs.replace(
                status,
                records_per_s=round(sum(rate for rate, _ in recent), 3),
                p50_s=quantile(bounds, counts, 0.5),
                p99_s=quantile(bounds, counts, 0.99),
            )
        )
    return statuses


def quantile(bounds: Sequence[float], counts: Sequence[int], share: float) -> float | None:
    """Estimates a quantile from a histogram, as Prometheus' histogram_quantile does.

    Returns the last bound if the value is above it, and None without observations.
    """
    remaining, low = share * sum(counts), 0.0
    if not sum(counts) or not bounds:
        return None
    for bound, count in zip(bounds, counts, strict=False):
        if count and remaining <= count:
            return low + (bound - low) * remaining / count
        remaining, low = remaining - count, bound
    return bounds[-1]


def _sum_histograms(histograms: Sequence[Sequence[int]]) -> list[int]:
    return [sum(bucket_counts) for bucket_counts in zip(*(counts for counts in histograms if counts), strict=False)]


def _compute_status(
    name: str,
    instances: list[tuple[ProcessMetricsReported, FunctionReport]],
    lost: list[ProcessMetricsReported],
    backlog: Backlog | None,
    detector: StallDetector,
    now_s: float,
    timeout_s: float,
) -> FunctionStatus:
    function_reports = [function_report for _, function_report in instances]
    mark = (
        backlog.committed if backlog else 0,
        sum(function_report.records for function_report in function_reports),
        sum(function_report.attempts for function_report in function_reports),
        len(function_reports),
    )
    has_work = backlog is not None and backlog.waiting
    stall_s = detector.measure_stall_s(name, mark, now_s, has_work=has_work)
    allowed_s = STALL_TIMEOUT_S + (
        max([timeout_s, *(function_report.timeout_s for function_report in function_reports)])
        if any(function_report.running for function_report in function_reports)
        else 0.0
    )
    waits = any(
        function_report.retrying or function_report.breaker in ("open", "half-open")
        for function_report in function_reports
    )
    halted = next((function_report.halted for function_report in function_reports if function_report.halted), "")
    status, reason = "ok" if function_reports else "idle", ""
    if halted:
        status, reason = "halted", halted
    elif has_work and stall_s > allowed_s and not waits:
        description = f"{backlog.lag if backlog else 0} unhandled records and no progress for {stall_s:.0f} s"
        status, reason = "stalled", description if function_reports else f"{description}; no process runs it"
    elif lost and not function_reports:
        status, reason = (
            "gone",
            f"the process {lost[0].process} (pid {lost[0].pid}) stopped reporting without a shutdown",
        )
    return FunctionStatus(
        name=name,
        status=status,
        reason=reason,
        processes=tuple(sorted(report.process for report, _ in instances)),
        lag=None if backlog is None else backlog.lag,
        age_s=None if backlog is None else backlog.age_s,
        records=sum(function_report.records for function_report in function_reports),
        attempts=sum(function_report.attempts for function_report in function_reports),
        failures=sum(function_report.failures for function_report in function_reports),
        dead_letters=sum(function_report.dead_letters for function_report in function_reports),
        restarts=sum(function_report.restarts for function_report in function_reports),
        running=sum(function_report.running for function_report in function_reports),
        retrying=sum(function_report.retrying for function_report in function_reports),
        breaker=_get_worst_breaker_state([function_report.breaker for function_report in function_reports]),
    )


def _get_worst_breaker_state(states: list[str]) -> str:
    return max(states, key=lambda state: ("", "closed", "half-open", "open").index(state), default="")


# Monitors the functions for the gateway: reads the reports of their processes, and their lag from the bus.
# The bus is asked at most once per `STATUS_CACHE_TTL_S`, regardless of the number of requests. Without requests, it is asked every
# `POLL_INTERVAL_S`, so that a stall is noticed.

STATUS_CACHE_TTL_S = 5.0
POLL_INTERVAL_S = 30.0
BUS_WAIT_S = 2.0
"""Timeout for reading the lag of one function."""
CONCURRENT_LAG_READS_MAX = 32
"""Functions whose lag is read together. On the embedded bus they share one list of all topics, which is most of the cost."""
_READ_RETRY_DELAY_S = 1.0

Lags = dict[str, dict[TopicPartition, int]]


class FunctionMonitor:
    """Determines the status of all functions from the reports of their processes and from their lag."""

    def __init__(self, process: Process, catalog: Catalog, *, cache_ttl_s: float = STATUS_CACHE_TTL_S) -> None:
        """Creates the monitor. It caches the computed status of the functions for `cache_ttl_s` seconds."""
        self.reports = ProcessReports()
        self._process = process
        self._catalog = catalog
        self._cache_ttl_s = cache_ttl_s
        self._stall_detector = StallDetector()
        self._ages: OldestRecordTimes | None = None
        self._refresh_lock = asyncio.Lock()
        self._cached: tuple[float, list[FunctionStatus], Lags] | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Starts reading reports and checking the bus."""
        self._ages = OldestRecordTimes(self._process.require_bus(), self._process.clock)
        self._tasks = [
            asyncio.create_task(self._read(), name="read process reports"),
            asyncio.create_task(self._poll(), name="look at functions"),
        ]

    async def stop(self) -> None:
        """Stops reading reports and checking the bus."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def get_statuses(self) -> tuple[list[FunctionStatus], Lags]:
        """Returns the status of every function, and the lag of each by partition if the bus reports it."""
        async with self._refresh_lock:
            clock = self._process.clock
            if self._cached is None or clock.monotonic() - self._cached[0] > self._cache_ttl_s:
                lags, backlogs = await self._read_backlogs()
                statuses = compute_statuses(
                    self._catalog.functions,
                    self.reports,
                    backlogs,
                    self._stall_detector,
                    clock.monotonic(),
                    {name: function.timeout_s for name, function in self._catalog.functions.items()},
                )
                self._cached = (clock.monotonic(), statuses, lags)
            return self._cached[1], self._cached[2]

    def get_cached_statuses(self) -> list[FunctionStatus]:
        """Returns the status of all functions as last computed, without asking the bus; empty at first."""
        return self._cached[1] if self._cached else []

    async def _read_backlogs(self) -> tuple[Lags, dict[str, Backlog]]:
        event_bus = self._process.require_bus()
        lags: Lags = {}
        committed: dict[str, dict[TopicPartition, int]] = {}
        functions = await self._list_sources(event_bus)
        starts = {name: start for name, _, start in functions}

        async def read(name: str, sources: tuple[str, ...]) -> None:
            try:
                async with asyncio.timeout(BUS_WAIT_S):
                    lags[name] = await event_bus.lag(name, sources)
                    committed[name] = await event_bus.committed(name)
            except (errors.SixfoldError, TimeoutError):
                lags.pop(name, None)  # the topic does not exist yet, or the bus became unavailable; report the others

        for batch_start in range(0, len(functions), CONCURRENT_LAG_READS_MAX):
            await asyncio.gather(
                *(
                    read(name, sources)
                    for name, sources, _ in functions[batch_start : batch_start + CONCURRENT_LAG_READS_MAX]
                )
            )
        lags = {name: lags[name] for name in starts if name in lags}
        positions = {
            name: {
                (tp, committed[name].get(tp, -1))
                for tp, records in lag.items()
                # Without a committed offset and with another start, the function will not handle the existing records.
                if records and (tp in committed[name] or starts[name] == "earliest")
            }
            for name, lag in lags.items()
        }
        assert self._ages is not None
        stamps = await self._ages.get_timestamps(
            {position for group_positions in positions.values() for position in group_positions}
        )
        now_ms = clocks.now_ms(self._process.clock)
        backlogs = {}
        for name, lag in lags.items():
            read_stamps = [stamps[position] for position in positions[name] if position in stamps]
            timestamps = [stamp for stamp in read_stamps if stamp is not None]
            unread = len(read_stamps) < len(positions[name])
            backlogs[name] = Backlog(
                lag=sum(lag.values()),
                age_s=max(0.0, (now_ms - min(timestamps)) / 1000) if timestamps else None if unread else 0.0,
                waiting=bool(timestamps),
                committed=sum(committed[name].values()),
            )
        return lags, backlogs

    async def _list_sources(self, event_bus: Bus) -> list[tuple[str, tuple[str, ...], str]]:
        """Returns (name, consumed topics, start position) for each function that is installed or running."""
        topics: set[str] | None = None
        sources_by_function: dict[str, tuple[tuple[str, ...], str]] = {}
        for report in self.reports.get_alive(self._process.clock.monotonic()):
            for function_report in report.functions:
                if function_report.topics:
                    sources_by_function[function_report.function] = tuple(function_report.topics), function_report.start
        for function in self._catalog.functions.values():
            if function.name in sources_by_function:
                continue
            if topics is None:
                topics = await _list_topics(event_bus)
            sources_by_function[function.name] = function.sources_among(topics), function.start.at
        return [(name, sources, start) for name, (sources, start) in sources_by_function.items()]

    async def _poll(self) -> None:
        while True:
            with contextlib.suppress(errors.SixfoldError, TimeoutError):
                await self.get_statuses()
            await self._process.clock.sleep(POLL_INTERVAL_S)

    async def _read(self) -> None:
        """Reads the processes' reports until cancelled. Retries while the bus is unavailable."""
        topic = ProcessMetricsReported.__event__.topic
        event_bus = self._process.require_bus()
        while True:
            try:
                spec = (await event_bus.topics()).get(topic)
                if spec is not None:
                    partitions = [bus.TopicPartition(topic, index) for index in range(spec.partitions)]
                    async with event_bus.assign(partitions) as consumer:
                        async for records in reader.follow(consumer):
                            for record in records:
                                self._add_report(record)
            except errors.SixfoldError as error:
                structlog.get_logger().warning(
                    "cannot read process reports; will be retried", action="reports_interrupted", error=str(error)
                )
            await self._process.clock.sleep(_READ_RETRY_DELAY_S)

    def _add_report(self, record: bus.Record) -> None:
        clock = self._process.clock
        with contextlib.suppress(DecodeError):
            report = self._process.registry.decode_as(ProcessMetricsReported, record.value, record.headers)
            if isinstance(report, ProcessMetricsReported):
                self.reports.add(report, clock.monotonic(), clocks.now_ms(clock))


async def _list_topics(event_bus: Bus) -> set[str]:
    try:
        async with asyncio.timeout(BUS_WAIT_S):
            return set(await event_bus.topics())
    except (errors.SixfoldError, TimeoutError):
        return set()
