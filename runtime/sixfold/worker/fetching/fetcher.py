"""Fetches records for one worker, limits its backlog, and pauses partitions that are behind.

The backlog is the number of fetched, unfinished records. At its limit, fetching stops briefly. If this does not help,
the partitions with the largest backlog are paused, so that the others continue. A partition is also paused if too many
records follow its first unfinished one; the log then names that record. If one key causes a pause, it is parked instead
(`parking.py`). While no records arrive, each fetch waits
longer than the last one, so that an idle function costs almost nothing.

Records that wait for those of another topic (`merge.py`) count as backlog of their own partition only. At the limit, that
partition is paused immediately, because only a fetch of the other topic can help.

If there is more to read than one fetch returns, the functions of a process take turns. A function starts to handle its
records before the next one fetches, while they are still in the CPU cache. Measured: fetching for fifty functions first
and handling later costs 50 % more per event.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterable, Mapping, Sequence

import structlog

from sixfold.bus import binding
from sixfold.bus.base import BusUnavailableError, Consumer, Offsets, Record, TopicPartition
from sixfold.concurrency.repeat_filter import RepeatFilter
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.telemetry.metrics import Counters
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.fetching.parking import get_parking
from sixfold.worker.partition import Partition

CAPACITY_WAIT_S = 0.05
"""A busy handler finishes records within this time. If not, it is slow or waits for a retry."""
COMMIT_WAIT_S = 2.0
"""Replaces it while all handlers wait for a commit. A pause would not help, and each paused partition holds memory."""
PAUSED_BACKLOGS_MAX = 2
"""If paused partitions hold this multiple of the backlog's limit, each other partition gets only its share of it."""
BUSY_RECORDS = 10
"""If handlers finish this many records in one turn of the event loop, they do not wait for anything."""
PAUSED_WAIT_S = 0.1
"""Maximum wait of a fetch while partitions are paused, because one may be resumed meanwhile."""
LOG_INTERVAL_S = 300.0
"""Interval between log messages about a record that blocks a partition."""
POLL_INTERVAL_S = 1.0
"""Interval between checks of partitions that return no records while others do."""
TRANSACTION_WARNING_S = 5.0
"""An open transaction is logged after this time. Most take a few milliseconds."""


class FetchLock:
    """Lock by which the functions of a process take turns to fetch.

    Get it with `process.resources.get(FetchLock)`.
    """

    def __init__(self, process: Process) -> None:
        self.lock = asyncio.Lock()


class TransactionLog:
    """Logs a warning when records cannot be read because a transaction in their partition is still open.

    The first warning comes after `TRANSACTION_WARNING_S` seconds. Another one follows whenever the waiting time has
    doubled.
    """

    def __init__(self, function: str) -> None:
        self._function = function
        self._due: dict[tuple[TopicPartition, int], tuple[float, float]] = {}
        """By read position: when the wait started, and after how many seconds it is logged next."""

    def check(self, waiting: Mapping[tuple[TopicPartition, int], int], now_s: float) -> None:
        """Logs a warning for each partition whose records have waited too long for an open transaction to end.

        `waiting` maps (partition, offset of the reader) to the number of records that now wait there.
        """
        self._due = {position: self._due.get(position, (now_s, TRANSACTION_WARNING_S)) for position in waiting}
        for position, (since_s, after_s) in self._due.items():
            if now_s - since_s >= after_s:
                self._due[position] = since_s, after_s * 2
                tp, offset = position
                structlog.get_logger().warning(
                    f"{waiting[position]} records wait for an open transaction",
                    action="fetch.transaction",
                    function=self._function,
                    topic=tp.topic,
                    partition=tp.partition,
                    offset=offset,
                    waiting_s=round(now_s - since_s),
                )


class Fetcher:
    """Fetches records for one worker, and pauses partitions that have too many unfinished records.

    The caller must start the method `run` as a task.
    """

    def __init__(
        self,
        function: str,
        consumer: Consumer,
        clock: clocks.Clock,
        settings: WorkerSettings,
        counters: Counters,
        on_fetched: Callable[[Mapping[Partition, Sequence[Record]]], None],
        *,
        keeps_headers: bool = False,
        is_waiting_for_commit: Callable[[], bool],
        is_starved: Callable[[], bool],
        are_threads_busy: Callable[[], bool],
        check_deleted: Callable[[Mapping[TopicPartition, Offsets]], None],
    ) -> None:
        """With `keeps_headers`, records keep the headers that another program has copied (`bus/binding.py`)."""
        self._keeps_headers = keeps_headers
        self._is_waiting_for_commit = is_waiting_for_commit
        self._is_starved = is_starved
        self._are_threads_busy = are_threads_busy
        self._check_deleted = check_deleted
        self.partitions: dict[TopicPartition, Partition] = {}
        """The partitions that are assigned to the worker."""
        self.started = False
        """Whether the first fetch has returned, so that the first assignment is known."""
        self.fetch_count = 0
        """Number of fetches that returned, successful or not. It stops growing if a fetch hangs."""
        self.is_bus_unavailable = False
        """Whether the last fetch failed because the bus is unavailable."""
        self.has_open_transaction = False
        """Whether records could not be read at the last check, because a transaction was still open."""
        self._function = function
        self._consumer = consumer
        self._clock = clock
        self._settings = settings
        self._counters = counters
        self._on_fetched = on_fetched
        self._transactions = TransactionLog(function)
        self._polled_s = float("-inf")
        self._progress = asyncio.Event()
        self._paused: set[Partition] = set()
        self._paused_ahead: set[Partition] = set()
        """The paused partitions that are resumed as soon as they no longer wait for another topic."""
        self._empty_fetches = 0
        """Number of fetches in a row that returned nothing while no record was about to arrive."""
        self._logged_s: dict[Partition, float] = {}
        """When the log last named the record that blocks a partition."""

    async def run(self, fetch_lock: FetchLock) -> None:
        """Fetches records from the bus until cancelled.

        Retries while the bus is unavailable. Other errors of the consumer's method `fetch` are raised.
        """
        failures = 0
        repeats = RepeatFilter()
        has_more = False
        log = structlog.get_logger().bind(function=self._function)
        while True:
            if self._paused:
                await asyncio.sleep(0)  # otherwise the records of the last fetch would seem to wait for a slot
                if self._is_starved():
                    self._park_keys(self._paused - self._paused_ahead)
            self._resume()
            self._log_blocked()
            if not self._has_capacity():
                await self._wait_for_capacity()
            try:
                if has_more:
                    if not self._settings.parks_early:
                        await self._let_handlers_catch_up()
                    async with fetch_lock.lock:
                        has_more = await self._fetch(0.0)
                        await asyncio.sleep(0)  # wakes the tasks that handle records
                        await asyncio.sleep(0)  # and lets them start
                else:
                    has_more = await self._fetch(
                        PAUSED_WAIT_S if self._paused else self._settings.wait_s(self._empty_fetches)
                    )
            except BusUnavailableError as error:
                failures += 1
                self.fetch_count += 1
                self.is_bus_unavailable = True
                if repeats.is_new(error):
                    log.warning("bus unavailable; fetching will be retried", action="fetch.waiting", reason=str(error))
                await self._clock.sleep(self._settings.compute_bus_delay_s(failures))
                continue
            self.started = True
            self.is_bus_unavailable = False
            self.fetch_count += 1
            if failures:
                log.info("bus available again", action="fetch.resumed", attempts=failures + 1)
                repeats.reset()
                failures = 0

    async def _let_handlers_catch_up(self) -> None:
        """Waits while handlers quickly finish earlier records. A decoded record takes 2 kB, also in the CPU's cache."""
        while sum(part.backlog_records for part in self.partitions.values()) >= self._settings.fetch_records_max:
            finished_count = self._counters.records
            await asyncio.sleep(0)
            if self._are_threads_busy():
                await self._wait_for_progress(asyncio.get_running_loop().time() + CAPACITY_WAIT_S)
            if self._counters.records - finished_count < BUSY_RECORDS:
                return

    async def _fetch(self, wait_s: float) -> bool:
        """Fetches once. Returns whether the fetch was full, so that more records are probably waiting."""
        limit = self._settings.fetch_records_max
        count = 0
        fetched = await self._consumer.fetch(records_max=limit, wait_s=wait_s)
        assignment = self._consumer.assignment()
        positions = self._read_positions(assignment.intersection(fetched))
        added: dict[Partition, Sequence[Record]] = {}
        for tp, records in fetched.items():
            count += len(records)
            partition = self.partitions.get(tp)
            if partition is not None and partition.accepting:
                added[partition] = partition.track(records if self._keeps_headers else binding.verify_all(records))
                if tp in positions:
                    partition.read_to(positions[tp])
        self._on_fetched(added)
        now_s = self._clock.monotonic()
        waiting = False
        if not fetched or now_s - self._polled_s >= POLL_INTERVAL_S:
            self._polled_s = now_s
            waiting = self.has_open_transaction = self._update_positions(assignment, now_s)
        self._empty_fetches = 0 if fetched or waiting or not assignment else self._empty_fetches + 1
        return count >= limit

    def _read_positions(self, partitions: Container[TopicPartition]) -> dict[TopicPartition, int]:
        """Looks for deleted records afterwards, because the bus's thread may move a position past them at any time."""
        positions = {
            tp: self._consumer.position(tp)
            for tp, partition in self.partitions.items()
            if tp in partitions and partition.accepting
        }
        self._check_deleted(self._consumer.pop_deleted_ranges())
        return positions

    def _update_positions(self, assignment: frozenset[TopicPartition], now_s: float) -> bool:
        """Updates the read position of each partition in `assignment`. A position can advance even if no record was fetched.

        Returns True if some records cannot be read yet because their transaction is still open.
        """
        positions = self._read_positions(assignment)
        for tp, partition in self.partitions.items():
            if tp in positions:
                partition.read_to(positions[tp])
        self._on_fetched({self.partitions[tp]: () for tp in positions})
        waiting = self._consumer.in_transaction()
        self._transactions.check(
            {(tp, self._consumer.position(tp)): waiting[tp] for tp in assignment & waiting.keys()}, now_s
        )
        return bool(waiting)

    def notify_progress(self) -> None:
        """Notes that handlers have finished records.

        If the fetch loop is waiting for the backlog to shrink, this call wakes the loop.
        """
        self._progress.set()

    def _has_capacity(self) -> bool:
        records = size = 0
        for partition in self.partitions.values():
            if not partition.paused:
                records += partition.backlog_records
                size += partition.backlog_bytes
                if self._is_blocked(partition) or partition.state.rejections or partition.is_saturated:
                    return False
        if self._has_large_paused_backlog() and any(map(self._may_pause, self.partitions.values())):
            return False
        return records < self._compute_records_max() and size < self._settings.backlog_bytes_max

    def _has_large_paused_backlog(self) -> bool:
        records = sum(partition.backlog_records for partition in self._paused)
        size = sum(partition.backlog_bytes for partition in self._paused)
        return (
            max(records / self._compute_records_max(), size / self._settings.backlog_bytes_max) >= PAUSED_BACKLOGS_MAX
        )

    def _may_pause(self, partition: Partition) -> bool:
        """Whether `partition` is still fetched, and uses more than its share of the limit for unfinished records."""
        return not partition.paused and self._compute_backlog_fraction(partition) > 1 / (len(self.partitions) + 1)

    def _compute_records_max(self) -> int:
        return self._settings.backlog_records_max + self._settings.batching_records_max * len(self.partitions)

    async def _wait_for_capacity(self) -> None:
        wait_s = 0.0 if self._settings.parks_early else CAPACITY_WAIT_S
        if self._settings.parks_early and self._is_starved():  # a pause would delay the other keys by a whole fetch
            self._park_keys(set(filter(self._may_pause, self.partitions.values())))
        if self._is_waiting_for_commit():
            wait_s = COMMIT_WAIT_S
        deadline = asyncio.get_running_loop().time() + wait_s
        while not self._has_capacity():
            if paused := self._pause(partition for partition in self.partitions.values() if partition.is_ahead):
                self._paused_ahead.update(paused)
            elif not await self._wait_for_progress(deadline):
                self._pause(self.partitions.values())
                return

    async def _wait_for_progress(self, deadline_s: float) -> bool:
        """Returns False if no record has finished by `deadline_s`."""
        self._progress.clear()
        try:
            async with asyncio.timeout_at(deadline_s):
                return await self._progress.wait()
        except TimeoutError:
            return False

    def _park_keys(self, partitions: Container[Partition]) -> None:
        """Parks keys of each of `partitions` until its backlog is small enough to resume it."""
        for partition in self.partitions.values():
            parking = get_parking(partition.state)
            while parking and partition in partitions and not self._may_resume(partition):
                if not parking.park_key(partition, is_blocked=self._is_blocked(partition)):
                    break

    def _pause(self, partitions: Iterable[Partition]) -> list[Partition]:
        """Pauses those `partitions` that use more than their share of the limit for unfinished records. Returns them.

        If the worker has reached that limit, at least one of its partitions uses more than its share.
        """
        assignment = self._consumer.assignment()
        paused = []
        for partition in partitions:
            tp = partition.tp
            if tp in assignment and self._may_pause(partition):
                partition.paused = True
                paused.append(partition)
                self._consumer.pause([tp])
        self._paused.update(paused)
        return paused

    def _resume(self) -> None:
        assignment = self._consumer.assignment() if self._paused else frozenset()
        for partition in list(self._paused):
            if not partition.accepting or self._may_resume(partition):
                partition.paused = False
                self._paused.discard(partition)
                self._paused_ahead.discard(partition)
                if partition.accepting and partition.tp in assignment:
                    self._consumer.resume([partition.tp])
                elif not partition.accepting:
                    self._logged_s.pop(partition, None)

    def _may_resume(self, partition: Partition) -> bool:
        if partition in self._paused_ahead:
            return not partition.is_ahead
        return self._compute_backlog_fraction(partition) <= 0.5 / (len(self.partitions) + 1)

    def _compute_backlog_fraction(self, partition: Partition) -> float:
        """Returns the fraction of the worker's backlog limit that `partition` uses.

        It counts records or bytes, whichever gives the larger fraction. A blocked partition counts as 1.
        """
        if partition.lacks_batch_records:  # an earlier version may have had larger batches
            return 0.0
        if self._is_blocked(partition) or partition.state.rejections or partition.is_saturated:
            return 1.0
        return max(
            partition.backlog_records / self._compute_records_max(),
            partition.backlog_bytes / self._settings.backlog_bytes_max,
        )

    def _is_blocked(self, partition: Partition) -> bool:
        """Whether too many records cannot be committed because an earlier record of `partition` is unfinished."""
        return partition.offset_tracker.span >= self._settings.span_records_max

    def _log_blocked(self) -> None:
        """Logs a warning, from time to time, for each failing record that keeps its partition paused."""
        now_s = self._clock.monotonic()
        for partition in self._paused:
            offset = partition.offset_tracker.lowest
            if (
                offset is None
                or not self._is_blocked(partition)
                or now_s < self._logged_s.get(partition, -LOG_INTERVAL_S) + LOG_INTERVAL_S
            ):
                continue
            self._logged_s[partition] = now_s
            structlog.get_logger().warning(
                "a failing record blocks its partition: fix the cause, or send it to the dead-letter topic "
                "with a smaller attempts_max",
                action="fetch.blocked",
                function=self._function,
                record=f"{partition.tp.topic}:{partition.tp.partition}:{offset}",
                attempt=partition.attempts.get(offset, 0) + 1,
                behind=partition.offset_tracker.span - 1,
            )
