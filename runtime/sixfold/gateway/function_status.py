"""Status of each function: lag on the bus, reports of its processes, and whether it is healthy.

A function is unhealthy in three cases. `halted`: its code contradicts its declaration. `gone`: the process that ran it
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

from sixfold import bus, capability, errors
from sixfold import clock as clocks
from sixfold.bus import reader
from sixfold.bus.base import Bus, TopicPartition
from sixfold.process import Process
from sixfold.telemetry import metrics
from sixfold_events import DecodeError
from sixfold_events.types.system import FunctionReport, ProcessMetricsReported

# Age of the oldest record that a group has not committed, read from the bus even if no process consumes.
#
# The record at an offset changes only by retention, so its timestamp is cached for a minute. Each check reads at most
# `PARTITIONS_MAX` partitions with one record each, and takes at most `WAIT_S` seconds.

PARTITIONS_MAX = 64
"""Partitions read per check. Further ones are read in the next checks."""
WAIT_S = 5.0
AGAIN_S = 60.0
"""How long a timestamp is cached. Afterwards, retention may have deleted the record."""
_FETCH_S = 0.5

At = tuple[TopicPartition, int]
"""A partition and a group's position in it; -1 is the start of the partition."""


class OldestRecordTimes:
    """Reads and caches the timestamp of the oldest unhandled record of each consumer group and partition."""

    def __init__(self, bus: Bus, clock: clocks.Clock) -> None:
        self._bus = bus
        self._clock = clock
        self._known: dict[At, tuple[float, int]] = {}
        self._last: At | None = None
        """The last position that was chosen for reading. The next check continues after it."""

    async def first(self, wanted: Collection[At]) -> dict[At, int | None]:
        """Returns the time (Unix ms) of the first record at or after each `wanted` position; None if there is none.

        A call reads a limited number of partitions, for a limited time. A position that it could not read keeps
        its last time, or is omitted.
        """
        now_s = self._clock.monotonic()
        known = {at: each for at, each in self._known.items() if at in wanted}
        due = set(wanted) - {at for at, (read_s, _) in known.items() if now_s - read_s < AGAIN_S}
        missing = sorted(due, key=lambda at: (self._last is not None and at <= self._last, at))[:PARTITIONS_MAX]
        self._last = missing[-1] if missing else None
        found: dict[At, int | None] = {}
        with contextlib.suppress(errors.SixfoldError, TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while missing:
                    # A consumer reads one position per partition. Other groups' positions in the same partition are
                    # read next.
                    now = dict(reversed(missing))
                    await self._read(now, found)
                    missing = [at for at in missing if at not in now.items()]
        self._known = {at: each for at, each in known.items() if at not in found}
        self._known.update({at: (now_s, stamp) for at, stamp in found.items() if stamp is not None})
        return {**{at: stamp for at, (_, stamp) in self._known.items()}, **found}

    async def _read(self, positions: Mapping[TopicPartition, int], found: dict[At, int | None]) -> None:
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
                        found[tp, positions[tp]] = records[0].timestamp_ms
                        waiting.discard(tp)
                        consumer.pause([tp])
                for tp in [tp for tp in waiting if consumer.position(tp) >= ends[tp]]:
                    found[tp, positions[tp]] = None
                    waiting.discard(tp)


STALLED_S = 60.0
"""A function with unhandled records counts as stalled after this time without progress. Workers detect that they are
stuck after the same time (`WorkerSettings.stuck_s`), so they usually restart first."""
GONE_S = 3 * metrics.HEARTBEAT_S
FORGOTTEN_S = 24 * 3600.0
"""A process without reports for this long is ignored."""


class FunctionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Status of one function over all its processes."""

    name: str
    status: str
    """`ok`, `stalled`, `halted`, `gone`, or `idle` if no process runs it and no records are waiting."""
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
    def well(self) -> bool:
        """Whether the function is healthy."""
        return self.status in ("ok", "idle")


class Functions(msgspec.Struct, frozen=True, kw_only=True):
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
class Reports:
    """The newest reports of all processes, with the time of their arrival."""

    newest: dict[str, ProcessMetricsReported] = field(default_factory=dict)
    _before: dict[str, ProcessMetricsReported] = field(default_factory=dict)
    _heard_s: dict[str, float] = field(default_factory=dict)

    def fold(self, report: ProcessMetricsReported, now_s: float, now_ms: int) -> None:
        """Stores `report` as the newest one of its process. `now_s` is monotonic time, `now_ms` is Unix time.

        The first report that is read from a process may be old. So its arrival time is taken from its own timestamp.
        """
        known = self.newest.get(report.process)
        if known is not None and known.started_at_ms == report.started_at_ms:
            self._before[report.process] = known
        else:
            self._before.pop(report.process, None)  # another process with the same name, whose counters start at zero
        self.newest[report.process] = report
        age_s = max(0.0, (now_ms - report.reported_at_ms) / 1000) if known is None else 0.0
        self._heard_s[report.process] = now_s - age_s

    def living(self, now_s: float) -> list[ProcessMetricsReported]:
        """Reports of running processes."""
        return [each for each in self.newest.values() if not each.stopped and self.silent_s(each, now_s) <= GONE_S]

    def gone(self, now_s: float) -> list[ProcessMetricsReported]:
        """Returns the last metrics report of each process that went silent without reporting a shutdown."""
        return [
            each
            for each in self.newest.values()
            if not each.stopped and GONE_S < self.silent_s(each, now_s) <= FORGOTTEN_S
        ]

    def recent(self, report: ProcessMetricsReported, now: FunctionReport, now_s: float) -> tuple[float, list[int]]:
        """Returns a function's records per second, and its histogram of durations, since the previous report.

        `report` is the newest report of a process, and `now` is the function's entry in it.
        """
        before = self._before.get(report.process)
        then = next((each for each in before.functions if each.function == now.function), None) if before else None
        if before is None or then is None:
            return 0.0, []
        counts = [new - old for new, old in zip(now.duration_counts, then.duration_counts, strict=False)]
        took_s = (report.reported_at_ms - before.reported_at_ms) / 1000
        if took_s <= 0 or self.silent_s(report, now_s) > 2 * metrics.INTERVAL_S + 1.0:
            return 0.0, counts  # it would have sent a report if there had been more
        return max(0, now.records - then.records) / took_s, counts

    def silent_s(self, report: ProcessMetricsReported, now_s: float) -> float:
        """Time since the last report of a process."""
        return now_s - self._heard_s[report.process]


class StallDetector:
    """Remembers since when each function has made no progress."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[tuple[int, ...], float]] = {}

    def still_s(self, name: str, mark: tuple[int, ...], now_s: float, *, work: bool) -> float:
        """Returns how long the function `name` has had work without making progress.

        `mark` is any value that changes with progress. `work` is whether records are waiting.
        """
        if not work or self._seen.get(name, (None, 0.0))[0] != mark:
            self._seen[name] = (mark, now_s)
        return now_s - self._seen[name][1]


def function_statuses(
    names: Iterable[str],
    reports: Reports,
    backlogs: Mapping[str, Backlog],
    watch: StallDetector,
    now_s: float,
    timeouts_s: Mapping[str, float],
) -> list[FunctionStatus]:
    """The status of every known or running function, sorted by name."""
    living, gone = reports.living(now_s), reports.gone(now_s)
    running: dict[str, list[tuple[ProcessMetricsReported, FunctionReport]]] = {}
    for report in living:
        for each in report.functions:
            running.setdefault(each.function, []).append((report, each))
    found = []
    for name in sorted({*names, *running, *(each.function for report in gone for each in report.functions)}):
        here = running.get(name, [])
        lost = [report for report in gone if any(each.function == name for each in report.functions)]
        status = _status(name, here, lost, backlogs.get(name), watch, now_s, timeouts_s.get(name, 0.0))
        recent = [reports.recent(report, each, now_s) for report, each in here]
        bounds = here[0][0].duration_bounds_s if here else []
        counts = _summed([counts for _, counts in recent])
        if not any(counts):
            counts = _summed([each.duration_counts for _, each in here])
        found.append(
            msgspec.structs.replace(
                status,
                records_per_s=round(sum(rate for rate, _ in recent), 3),
                p50_s=quantile(bounds, counts, 0.5),
                p99_s=quantile(bounds, counts, 0.99),
            )
        )
    return found


def quantile(bounds: Sequence[float], counts: Sequence[int], share: float) -> float | None:
    """Estimates a quantile from a histogram, as Prometheus' histogram_quantile does.

    Returns the last bound if the value is above it, and None without observations.
    """
    left, low = share * sum(counts), 0.0
    if not sum(counts) or not bounds:
        return None
    for bound, count in zip(bounds, counts, strict=False):
        if count and left <= count:
            return low + (bound - low) * left / count
        left, low = left - count, bound
    return bounds[-1]


def _summed(many: Sequence[Sequence[int]]) -> list[int]:
    return [sum(each) for each in zip(*(counts for counts in many if counts), strict=False)]


def _status(
    name: str,
    here: list[tuple[ProcessMetricsReported, FunctionReport]],
    lost: list[ProcessMetricsReported],
    backlog: Backlog | None,
    watch: StallDetector,
    now_s: float,
    timeout_s: float,
) -> FunctionStatus:
    ours = [each for _, each in here]
    mark = (
        backlog.committed if backlog else 0,
        sum(each.records for each in ours),
        sum(each.attempts for each in ours),
        len(ours),
    )
    work = backlog is not None and backlog.waiting
    still_s = watch.still_s(name, mark, now_s, work=work)
    allowed_s = STALLED_S + (
        max([timeout_s, *(each.timeout_s for each in ours)]) if any(each.running for each in ours) else 0.0
    )
    waits = any(each.retrying or each.breaker in ("open", "half-open") for each in ours)
    halted = next((each.halted for each in ours if each.halted), "")
    status, reason = "ok" if ours else "idle", ""
    if halted:
        status, reason = "halted", halted
    elif work and still_s > allowed_s and not waits:
        what = f"{backlog.lag if backlog else 0} unhandled records and no progress for {still_s:.0f} s"
        status, reason = "stalled", what if ours else f"{what}; no process runs it"
    elif lost and not ours:
        status, reason = (
            "gone",
            f"the process {lost[0].process} (pid {lost[0].pid}) stopped reporting without a shutdown",
        )
    return FunctionStatus(
        name=name,
        status=status,
        reason=reason,
        processes=tuple(sorted(report.process for report, _ in here)),
        lag=None if backlog is None else backlog.lag,
        age_s=None if backlog is None else backlog.age_s,
        records=sum(each.records for each in ours),
        attempts=sum(each.attempts for each in ours),
        failures=sum(each.failures for each in ours),
        dead_letters=sum(each.dead_letters for each in ours),
        restarts=sum(each.restarts for each in ours),
        running=sum(each.running for each in ours),
        retrying=sum(each.retrying for each in ours),
        breaker=_worst([each.breaker for each in ours]),
    )


def _worst(states: list[str]) -> str:
    return max(states, key=lambda each: ("", "closed", "half-open", "open").index(each), default="")


# Monitors the functions for the gateway: reads the reports of their processes, and their lag from the bus.
#
# The bus is asked at most once per `FRESH_S`, regardless of the number of requests. Without requests, it is asked every
# `LOOK_S`, so that a stall is noticed.

FRESH_S = 5.0
LOOK_S = 30.0
BUS_WAIT_S = 2.0
"""Timeout for reading the lag of one function."""
LAGS_AT_ONCE = 32
"""Functions whose lag is read together. On the embedded bus they share one list of all topics, which is most of the cost."""
_READ_AGAIN_S = 1.0

Lags = dict[str, dict[TopicPartition, int]]


class FunctionMonitor:
    """Determines the status of all functions from the reports of their processes and from their lag."""

    def __init__(self, process: Process, known: capability.Catalog, *, fresh_s: float = FRESH_S) -> None:
        """Creates the monitor. It caches the computed status of the functions for `fresh_s` seconds."""
        self.reports = Reports()
        self._process = process
        self._known = known
        self._fresh_s = fresh_s
        self._watch = StallDetector()
        self._ages: OldestRecordTimes | None = None
        self._asking = asyncio.Lock()
        self._seen: tuple[float, list[FunctionStatus], Lags] | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Starts reading reports and checking the bus."""
        self._ages = OldestRecordTimes(self._process.require_bus(), self._process.clock)
        self._tasks = [
            asyncio.create_task(self._read(), name="read process reports"),
            asyncio.create_task(self._look(), name="look at functions"),
        ]

    async def stop(self) -> None:
        """Stops reading reports and checking the bus."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def now(self) -> tuple[list[FunctionStatus], Lags]:
        """Returns the status of every function, and the lag of each by partition if the bus reports it."""
        async with self._asking:
            clock = self._process.clock
            if self._seen is None or clock.monotonic() - self._seen[0] > self._fresh_s:
                lags, backlogs = await self._read_backlogs()
                found = function_statuses(
                    self._known.functions,
                    self.reports,
                    backlogs,
                    self._watch,
                    clock.monotonic(),
                    {name: each.timeout_s for name, each in self._known.functions.items()},
                )
                self._seen = (clock.monotonic(), found, lags)
            return self._seen[1], self._seen[2]

    def stale(self) -> list[FunctionStatus]:
        """Returns the status of all functions as last computed, without asking the bus; empty at first."""
        return self._seen[1] if self._seen else []

    async def _read_backlogs(self) -> tuple[Lags, dict[str, Backlog]]:
        opened = self._process.require_bus()
        lags: Lags = {}
        committed: dict[str, dict[TopicPartition, int]] = {}
        functions = await self._sources(opened)
        starts = {name: start for name, _, start in functions}

        async def read(name: str, sources: tuple[str, ...]) -> None:
            try:
                async with asyncio.timeout(BUS_WAIT_S):
                    lags[name] = await opened.lag(name, sources)
                    committed[name] = await opened.committed(name)
            except (errors.SixfoldError, TimeoutError):
                lags.pop(name, None)  # the topic does not exist yet, or the bus became unavailable; report the others

        for at in range(0, len(functions), LAGS_AT_ONCE):
            await asyncio.gather(*(read(name, sources) for name, sources, _ in functions[at : at + LAGS_AT_ONCE]))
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
        stamps = await self._ages.first({at for each in positions.values() for at in each})
        now_ms = clocks.now_ms(self._process.clock)
        backlogs = {}
        for name, lag in lags.items():
            known = [stamps[at] for at in positions[name] if at in stamps]
            found = [stamp for stamp in known if stamp is not None]
            unread = len(known) < len(positions[name])
            backlogs[name] = Backlog(
                lag=sum(lag.values()),
                age_s=max(0.0, (now_ms - min(found)) / 1000) if found else None if unread else 0.0,
                waiting=bool(found),
                committed=sum(committed[name].values()),
            )
        return lags, backlogs

    async def _sources(self, opened: Bus) -> list[tuple[str, tuple[str, ...], str]]:
        """Returns (name, consumed topics, start position) for each function that is installed or running."""
        topics: set[str] | None = None
        found: dict[str, tuple[tuple[str, ...], str]] = {}
        for report in self.reports.living(self._process.clock.monotonic()):
            for each in report.functions:
                if each.topics:
                    found[each.function] = tuple(each.topics), each.start
        for function in self._known.functions.values():
            if function.name in found:
                continue
            if topics is None:
                topics = await _topics(opened)
            found[function.name] = function.sources_among(topics), function.start.at
        return [(name, sources, start) for name, (sources, start) in found.items()]

    async def _look(self) -> None:
        while True:
            with contextlib.suppress(errors.SixfoldError, TimeoutError):
                await self.now()
            await self._process.clock.sleep(LOOK_S)

    async def _read(self) -> None:
        """Reads the processes' reports until cancelled. Retries while the bus is unavailable."""
        topic = ProcessMetricsReported.__event__.topic
        opened = self._process.require_bus()
        while True:
            try:
                spec = (await opened.topics()).get(topic)
                if spec is not None:
                    partitions = [bus.TopicPartition(topic, number) for number in range(spec.partitions)]
                    async with opened.assign(partitions) as consumer:
                        async for records in reader.follow(consumer):
                            for record in records:
                                self._fold(record)
            except errors.SixfoldError as error:
                structlog.get_logger().warning(
                    "cannot read process reports; will be retried", action="reports_interrupted", error=str(error)
                )
            await self._process.clock.sleep(_READ_AGAIN_S)

    def _fold(self, record: bus.Record) -> None:
        clock = self._process.clock
        with contextlib.suppress(DecodeError):
            report = self._process.registry.decode_as(ProcessMetricsReported, record.value, record.headers)
            if isinstance(report, ProcessMetricsReported):
                self.reports.fold(report, clock.monotonic(), clocks.now_ms(clock))


async def _topics(opened: Bus) -> set[str]:
    try:
        async with asyncio.timeout(BUS_WAIT_S):
            return set(await opened.topics())
    except (errors.SixfoldError, TimeoutError):
        return set()
