"""Monitors the functions for the gateway: reads the reports of their processes, and their lag from the bus.

The bus is asked at most once per `STATUS_CACHE_TTL_S`, regardless of the number of requests. Without requests, it is
asked every `POLL_INTERVAL_S`, so that a stall is noticed.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable

import msgspec
import structlog

from sixfold import bus, errors
from sixfold.bus import reader
from sixfold.bus.base import Bus, TopicPartition
from sixfold.catalog import Catalog
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.declaration.functions import PAUSE_SUFFIX
from sixfold.gateway.function_status import (
    Backlog,
    FunctionStatus,
    ProcessReports,
    StallDetector,
    compute_statuses,
    find_last_reports,
)
from sixfold.gateway.oldest_records import OldestRecordTimes
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.telemetry import handler_metrics
from sixfold.worker.control.pause import PauseReader
from sixfold_events import DecodeError
from sixfold_events.types.system import ProcessMetricsReported

STATUS_CACHE_TTL_S = 5.0
POLL_INTERVAL_S = 30.0
BUS_WAIT_S = 2.0
"""Timeout for reading the lag of one function."""
CONCURRENT_LAG_READS_MAX = 32
"""Functions whose lag is read together. On the embedded bus they share one list of all topics, which is most of the cost."""
_READ_RETRY_DELAY_S = 1.0
_RECENT_REPORTS_MS = 5 * 60 * 1000

Lags = dict[str, dict[TopicPartition, int]]


class FunctionMonitor:
    """Determines the status of all functions from the reports of their processes and from their lag."""

    def __init__(
        self,
        process: Process,
        catalog: Catalog,
        *,
        cache_ttl_s: float = STATUS_CACHE_TTL_S,
        is_scoped: bool = False,
        is_own: Callable[[ProcessMetricsReported], bool] = lambda _: True,
    ) -> None:
        """Creates the monitor. It caches the computed status of the functions for `cache_ttl_s` seconds.

        With `is_scoped`, it ignores the functions on the bus that are not in `catalog`. `is_own` selects the reports
        whose handlers' metrics it sums.
        """
        self.is_scoped = is_scoped
        self.reports = ProcessReports()
        self.handler_sums = handler_metrics.Sums()
        self._is_own = is_own
        self._process = process
        self._catalog = catalog
        self._cache_ttl_s = cache_ttl_s
        self._stall_detector = StallDetector()
        self._ages = OldestRecordTimes(process.require_bus(), process.clock)
        self._refresh_lock = SingleFlightLock()
        self._cached: tuple[float, list[FunctionStatus], Lags] | None = None
        self._paused: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Starts reading reports and checking the bus."""
        self._tasks = [
            asyncio.create_task(self._read(), name="read process reports"),
            asyncio.create_task(self._poll(), name="look at functions"),
        ]

    async def load(self) -> None:
        """Reads the stored reports once. It replaces `start` for a single look. Raises BusError."""
        event_bus = self._process.require_bus()
        topic = ProcessMetricsReported.__event__.topic
        if await event_bus.count_partitions([topic]):
            async for records in reader.read_topic(event_bus, topic):
                for record in records:
                    self._add_report(record, is_history=True)

    async def stop(self) -> None:
        """Stops reading reports and checking the bus."""
        await cancel_and_wait(*self._tasks)

    async def get_statuses(self) -> tuple[list[FunctionStatus], Lags]:
        """Returns the status of every function, and the lag of each by partition if the bus reports it."""
        async with self._refresh_lock:
            clock = self._process.clock
            if self._cached is None or clock.monotonic() - self._cached[0] > self._cache_ttl_s:
                topics = await _list_topics(self._process.require_bus())
                lags, backlogs = await self._read_backlogs(topics)
                statuses = compute_statuses(
                    self._catalog.functions,
                    self.reports,
                    backlogs,
                    self._stall_detector,
                    clock.monotonic(),
                    await self._read_paused(topics),
                )
                self._cached = (clock.monotonic(), statuses, lags)
            return self._cached[1], self._cached[2]

    def get_cached_statuses(self) -> list[FunctionStatus]:
        """Returns the status of all functions as last computed, without asking the bus; empty at first."""
        return self._cached[1] if self._cached else []

    async def _read_paused(self, topics: set[str]) -> set[str]:
        """Returns the names of the paused functions. Uses the last known state where the bus does not respond."""
        pauses = await self._process.resources.get(PauseReader)
        names = {*self._catalog.functions, *find_last_reports(self.reports.newest.values())}
        if not self.is_scoped:  # a function can be paused before its first start
            names |= {topic.removesuffix(PAUSE_SUFFIX) for topic in topics if topic.endswith(PAUSE_SUFFIX)}

        async def read(name: str) -> None:
            with contextlib.suppress(errors.SixfoldError):
                if await pauses.is_paused(name):
                    self._paused.add(name)
                else:
                    self._paused.discard(name)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(BUS_WAIT_S):
                await asyncio.gather(*map(read, sorted(names | self._paused)))
        return self._paused

    async def _read_backlogs(self, topics: set[str]) -> tuple[Lags, dict[str, Backlog]]:
        event_bus = self._process.require_bus()
        lags: Lags = {}
        committed: dict[str, dict[TopicPartition, int]] = {}
        functions = self._list_sources(topics)
        starts = {name: start for name, _, start in functions}

        async def read(name: str, sources: tuple[str, ...]) -> None:
            try:
                async with asyncio.timeout(BUS_WAIT_S):
                    lags[name] = await event_bus.lag(name, sources)
                    committed[name] = await event_bus.committed(name)
            except errors.SixfoldError, TimeoutError:
                lags.pop(name, None)  # the topic does not exist yet, or the bus became unavailable; report the others

        for batch in itertools.batched(functions, CONCURRENT_LAG_READS_MAX, strict=False):
            await asyncio.gather(*(read(name, sources) for name, sources, _ in batch))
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
        stamps = await self._ages.get_timestamps(
            {position for group_positions in positions.values() for position in group_positions}
        )
        now_ms = clocks.now_ms(self._process.clock)
        backlogs = {}
        for name, lag in lags.items():
            read_stamps = [stamps[position] for position in positions[name] if position in stamps]
            timestamps = [stamp for stamp in read_stamps if stamp is not None]
            ages_s = [max(0.0, (now_ms - stamp) / 1000) for stamp in timestamps if stamp >= 0]
            is_age_unknown = bool(timestamps) or len(read_stamps) < len(positions[name])
            backlogs[name] = Backlog(
                lag=sum(lag.values()),
                age_s=max(ages_s, default=None if is_age_unknown else 0.0),
                waiting=bool(timestamps),
                committed=sum(committed[name].values()),
            )
        return lags, backlogs

    def _list_sources(self, topics: set[str]) -> list[tuple[str, tuple[str, ...], str]]:
        """Returns (name, consumed topics, start position) for each function that is installed, runs or has run."""
        now_s = self._process.clock.monotonic()
        sources_by_function = {
            function_report.function: (tuple(function_report.topics), function_report.start)
            for report in self.reports.get_alive(now_s)
            for function_report in report.functions
            if function_report.topics
        }
        for function in self._catalog.functions.values():
            if function.name not in sources_by_function:
                sources_by_function[function.name] = function.resolve_sources(topics), function.start.at
        for name, (_, last) in self.reports.get_last(now_s).items():
            if sources := tuple(filter(topics.__contains__, last.topics)):  # they may have been deleted since
                sources_by_function.setdefault(name, (sources, last.start))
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
                spec = (await event_bus.topics([topic])).get(topic)
                if spec is not None:
                    partitions = [bus.TopicPartition(topic, index) for index in range(spec.partitions)]
                    ends = await reader.end_offsets(event_bus, partitions)
                    async with event_bus.assign(partitions, start=self._select_start()) as consumer:
                        async for records in reader.follow(consumer):
                            for record in records:
                                end = ends[partitions[record.partition]]
                                self._add_report(record, is_history=record.offset < end)
            except errors.SixfoldError as error:
                structlog.get_logger().warning(
                    "cannot read process reports; will be retried", action="reports_interrupted", error=str(error)
                )
            await self._process.clock.sleep(_READ_RETRY_DELAY_S)

    def _select_start(self) -> bus.Start:
        """Readiness waits for the newest reports, so a scoped monitor skips those of processes that ended long ago."""
        if not self.is_scoped:
            return bus.EARLIEST
        return bus.Start("timestamp", clocks.now_ms(self._process.clock) - _RECENT_REPORTS_MS)

    def _add_report(self, record: bus.Record, *, is_history: bool) -> None:
        clock = self._process.clock
        if record.value is None:
            self.handler_sums.add((record.key or b"").decode(errors="replace"), 0, ())
        with contextlib.suppress(DecodeError):
            report = self._process.registry.decode_as(ProcessMetricsReported, record.value, record.headers)
            if not isinstance(report, ProcessMetricsReported):
                return
            if report.functions and self._is_own(report):
                self.handler_sums.add(report.process, report.started_at_ms, report.samples)
            elif (
                report.samples and is_history and not self.is_scoped
            ):  # of a gateway, which saw what compaction deletes
                self.handler_sums.ended = report.samples
            if self.is_scoped:
                functions = [entry for entry in report.functions if entry.function in self._catalog.functions]
                report = msgspec.structs.replace(report, functions=functions)
            self.reports.add(report, clock.monotonic(), clocks.now_ms(clock), is_history=is_history)


async def _list_topics(event_bus: Bus) -> set[str]:
    try:
        async with asyncio.timeout(BUS_WAIT_S):
            return set(await event_bus.count_partitions())
    except errors.SixfoldError, TimeoutError:
        return set()
