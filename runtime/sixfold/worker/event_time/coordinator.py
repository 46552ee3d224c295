"""Runs the rounds and the sequencers of one worker, and reports what time waits for."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from typing import Any

import structlog

from sixfold import errors
from sixfold.bus import origin
from sixfold.bus.base import BusUnavailableError, FencedError, Record
from sixfold.concurrency.repeat_filter import RepeatFilter
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold.telemetry.metrics import Counters
from sixfold.worker.committer import Committer
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.event_time.partition import NO_CHECKPOINT, TimeOrderedPartition
from sixfold.worker.event_time.sequencer import RELEASED_RECORDS, Checkpoint, Round, Sequencer
from sixfold.worker.event_time.triggers import Triggers
from sixfold.worker.ordering.origins import OriginReader
from sixfold.worker.ordering.queues import Run, Submit
from sixfold.worker.partition import Partition, PartitionState
from sixfold.worker.timers import upstream_monitor

IDLE_AFTER_S = 5.0
"""A function that has handled nothing for this long makes its rounds `IDLE_ROUND_FACTOR` times less often."""
IDLE_ROUND_FACTOR = 5
IDLE_CHECK_S = 4.0
"""A function that needs no round checks its upstream functions at its first wake-up after this time."""
SLEEP_S_MAX = 5.0
"""Longest sleep without reading the clock, which may be set."""
WAITING_REPORT_S = 5.0
"""Time counts as standing still after a round has waited this long. The log repeats it whenever the wait has doubled."""
STRAGGLER_LOG_INTERVAL_S = 60.0
LAG_MS_MAX = 60_000
"""A partition counts as up to date while its time is at most this far behind the clock."""


class TimeCoordinator:
    """Advances the time of a worker's partitions. `start` returns the tasks that do this."""

    def __init__(
        self,
        function: AnyFunction,
        process: Process,
        *,
        triggers: Triggers,
        committer: Committer,
        counters: Counters,
        settings: WorkerSettings,
        bus_clock: clocks.Clock,
        submit: Submit,
        on_change: Callable[[], None],
        on_advanced: Callable[[PartitionState], None],
    ) -> None:
        self._function = function
        self._process = process
        self._bus = process.require_bus()
        self._triggers = triggers
        self._committer = committer
        self._counters = counters
        self._settings = settings
        self._bus_clock = bus_clock
        self._submit = submit
        self._on_change = on_change
        self._on_advanced = on_advanced
        self.delay_ms = math.ceil(upstream_monitor.compute_delay_s(function, process.topology) * 1000)
        self._is_awaited = process.topology.forwards_origin(function.name)
        self._has_feedback = bool(function.feedback_topics)
        self._upstream = upstream_monitor.UpstreamMonitor(
            process.topology.get_upstream(function.name), self._bus, bus_clock, settings.round_s, self._report_waiting
        )
        self._sequencers: dict[int, Sequencer] = {}
        self._step_requested = asyncio.Event()
        self._work_changed = asyncio.Event()
        self._log = structlog.get_logger().bind(function=function.name)
        self._active_s = bus_clock.monotonic()
        """When records were last released."""
        self._round_started_s = bus_clock.monotonic()
        self._obstacle = ""
        """The upstream function and partition for which time stands still."""
        self._reading_since_s: dict[int, float] = {}
        """When each partition number got its last round."""
        self._log_after_s = WAITING_REPORT_S
        self._straggler_logged_s = -STRAGGLER_LOG_INTERVAL_S
        self._has_durations = bool(function.tables or function.timers)
        self._checked_ms = 0
        """The mark at which it last looked whether its input has a lag."""

    def start(self, stopping: asyncio.Event) -> list[asyncio.Task[Any]]:
        """Starts and returns the tasks. They run until they are cancelled; one that ends has failed."""
        name = self._function.name
        return [
            asyncio.create_task(self._run_rounds(), name=f"{name} rounds"),
            asyncio.create_task(self._run_sequencers(stopping), name=f"{name} sequencers"),
        ]

    def close(self) -> None:
        """Drops the waiting records."""
        self._counters.waiting_for = ""
        while self._sequencers:
            _, sequencer = self._sequencers.popitem()
            sequencer.buffer.close()

    def add_partition(self, partition: TimeOrderedPartition, stored: Checkpoint | None, metadata: str) -> None:
        """Sets a newly assigned partition to the `stored` checkpoint of its number. Its time advances after `enable`."""
        state = partition.state
        sequencer = state.progress
        if not isinstance(sequencer, Sequencer):
            read_mark_ms = self._read_mark_ms if self._has_durations else None
            sequencer = Sequencer(state, self._function.windows, self._count_straggler, read_mark_ms)
        checkpoint = sequencer.load(stored).get(partition.tp.topic, NO_CHECKPOINT)
        origins = OriginReader(self._function, self._process, partition.tp.topic, checkpoint.floor_us)
        partition.attach(sequencer, origins, checkpoint, metadata)
        sequencer.partitions[partition.tp.topic] = partition
        sequencer.mark_ms = 0
        sequencer.round = None  # earlier rounds did not read this partition
        state.progress = sequencer

    def enable(self, partition: Partition) -> None:
        """Lets the time of a new partition advance. Its timers must be loaded."""
        if partition.owned and isinstance(partition.state.progress, Sequencer):
            self._sequencers[partition.state.number] = partition.state.progress
            self._checked_ms = 0
            self.wake()

    def remove_partition(self, partition: Partition) -> None:
        """Drops the waiting records of a revoked partition, and of the others with its number."""
        sequencer = partition.state.progress
        if isinstance(sequencer, Sequencer):
            sequencer.buffer.close()
            partition.state.tables.evict_windows()
            if self._sequencers.get(partition.state.number) is sequencer:
                del self._sequencers[partition.state.number]

    def wake(self) -> None:
        """Looks for records to release. Call this after records were handled."""
        self._step_requested.set()

    def on_fetched(self) -> None:
        """Looks for records to release, and keeps the buffers within their limit."""
        self.wake()
        self._limit_buffers()

    def _limit_buffers(self) -> None:
        """Moves the largest buffer to a file if all together are too large."""
        buffers = [sequencer.buffer for sequencer in self._sequencers.values()]
        if sum(buffer.memory_bytes for buffer in buffers) > self._settings.buffer_bytes_max:
            max(buffers, key=lambda buffer: buffer.memory_bytes).spill()

    @property
    def has_waiting_records(self) -> bool:
        """Whether fetched records wait for time to advance, and none waits for the handler."""
        sequencers = self._sequencers.values()
        has_buffered = any(sequencer.buffer.first_key is not None for sequencer in sequencers)
        return has_buffered and not any(sequencer.backlog_records for sequencer in sequencers)

    @property
    def needs_idle_check(self) -> bool:
        """Whether it cannot tell an overdue record from a backlog yet, as after its start or a step of the clock."""
        return self._has_durations and bool(self._sequencers) and self._read_mark_ms() - self._checked_ms > LAG_MS_MAX

    @property
    def is_overdue(self) -> bool:
        """Whether the clock allows records, windows, timers or deletions of rows that are not done yet."""
        mark_ms = self._read_mark_ms()
        for sequencer in self._sequencers.values():
            times_ms = (sequencer.find_first_record_ms(), *sequencer.list_needed_times_ms())
            is_unknown = not sequencer.has_loaded_windows
            if is_unknown or any(time_ms is not None and time_ms <= mark_ms for time_ms in times_ms):
                return True
        return self.needs_idle_check

    def describe_wait(self) -> str:
        """Returns what time has been waiting for; empty if it advances.

        This can be an upstream function, or the function's own input: a long backlog, or an open transaction.
        """
        if self._obstacle:
            return self._obstacle
        now_s = self._bus_clock.monotonic()
        for number, sequencer in self._sequencers.items():
            is_slow = now_s - self._reading_since_s.get(number, now_s) >= WAITING_REPORT_S
            if sequencer.round is None or sequencer.backlog_records or not is_slow:
                continue
            for partition in filter(sequencer.is_reading, sequencer.partitions.values()):
                position = f"offset {partition.next_offset} of {sequencer.round.ends[partition.tp]}"
                return f"its input {partition.tp.topic}:{number}, which it has read up to {position}"
        return ""

    def list_due_times_s(self) -> list[float]:
        """Returns when the clock allows the first waiting record of each partition number, on the monotonic clock."""
        return self._to_future_times_s([sequencer.find_first_record_ms() for sequencer in self._sequencers.values()])

    def list_closing_times_s(self) -> list[float]:
        """Returns the same for the windows that handled records have made due."""
        stores = [store for sequencer in self._sequencers.values() for store in sequencer.window_stores]
        return self._to_future_times_s([store.due_ms for store in stores if store.is_closing])

    def _to_future_times_s(self, times_ms: list[int | None]) -> list[float]:
        mark_ms = self._read_mark_ms()
        now_s = self._process.clock.monotonic()
        future_ms = [time_ms for time_ms in times_ms if time_ms is not None and time_ms > mark_ms]
        return [now_s + self._compute_wait_s(time_ms + 1) for time_ms in future_ms]

    def _compute_wait_s(self, mark_ms: int) -> float:
        return (mark_ms + self.delay_ms - clocks.now_ms(self._process.clock)) / 1000

    def find_next_due_ms(self) -> int | None:
        """Returns when the clock allows the next window, timer or deletion of a row. Unknown while `is_overdue`."""
        times_ms = [time_ms for sequencer in self._sequencers.values() for time_ms in sequencer.list_needed_times_ms()]
        return min(times_ms) + self.delay_ms if times_ms else None

    def _read_mark_ms(self) -> int:
        now_ms = clocks.now_ms(self._process.clock)
        return max(now_ms - self.delay_ms, min(now_ms, self._process.published_until_ms))

    def _find_needed_mark_ms(self) -> int | None:
        """Returns the earliest mark that would let a partition continue; None if none waits for a round."""
        needed: list[int] = []
        for sequencer in self._sequencers.values():
            if sequencer.round is None:
                times_ms = [sequencer.find_first_record_ms(), *sequencer.list_needed_times_ms()]
                if self._is_awaited:
                    times_ms.append(0)  # a downstream function needs the frontier, also without records
                if any(partition.paused for partition in sequencer.partitions.values()):
                    times_ms.append(0)  # its unread records may be earlier than those that wait
                needed += [max(time_ms, sequencer.mark_ms + 1) for time_ms in times_ms if time_ms is not None]
        return min(needed, default=None)

    async def _run_rounds(self) -> None:
        while True:
            self._work_changed.clear()
            needed_ms = self._find_needed_mark_ms()
            mark_ms = self._read_mark_ms()
            if needed_ms is None or needed_ms > mark_ms:
                if self._bus_clock.monotonic() - self._round_started_s < IDLE_CHECK_S and not self.needs_idle_check:
                    await self._sleep(SLEEP_S_MAX if needed_ms is None else self._compute_wait_s(needed_ms))
                    continue
                with contextlib.suppress(BusUnavailableError):
                    await self._check_idle(mark_ms)
                self._checked_ms = mark_ms
                self._on_change()
                continue
            with contextlib.suppress(BusUnavailableError):  # the fetcher logs it
                await self._run_round(mark_ms)
            self._checked_ms = mark_ms
            is_idle = self._bus_clock.monotonic() - self._active_s > IDLE_AFTER_S and not self.has_waiting_records
            await self._bus_clock.sleep(self._settings.round_s * (IDLE_ROUND_FACTOR if is_idle else 1))

    async def _sleep(self, wait_s: float) -> None:
        """Waits until `wait_s` have passed on the process's clock, or until there is other work."""
        clock = self._process.clock
        due_s = clock.monotonic() + min(wait_s, SLEEP_S_MAX)

        async def wake_when_due() -> None:
            await clock.sleep(due_s - clock.monotonic())
            self._work_changed.set()

        alarm = asyncio.create_task(wake_when_due(), name=f"{self._function.name} next round")
        try:
            await self._work_changed.wait()
        finally:
            alarm.cancel()

    async def _wait_for_upstream(self, mark_ms: int) -> None:
        self._round_started_s = self._bus_clock.monotonic()
        await self._upstream.wait_for(mark_ms)
        if self._obstacle:
            self._log.info("time advances again", action="time.resumed")
        self._obstacle = ""
        self._log_after_s = WAITING_REPORT_S

    async def _check_idle(self, mark_ms: int) -> None:
        """Nothing waits here, but events may wait in an upstream function, and that must be reported."""
        await self._wait_for_upstream(mark_ms)
        if not self._has_durations:
            return
        partitions = [partition.tp for other in self._sequencers.values() for partition in other.partitions.values()]
        ends = await upstream_monitor.fetch_ends(self._bus, partitions)
        for sequencer in self._sequencers.values():
            if sequencer.is_accepting and all(partition.tp in ends for partition in sequencer.partitions.values()):
                sequencer.note_idle(mark_ms, ends)

    async def _run_round(self, mark_ms: int) -> None:
        """Gives `mark_ms`, which was just read from the clock, to each sequencer that has finished its last round."""
        await self._wait_for_upstream(mark_ms)
        sequencers = [sequencer for sequencer in self._sequencers.values() if sequencer.round is None]
        partitions = [partition.tp for sequencer in sequencers for partition in sequencer.partitions.values()]
        ends = await upstream_monitor.fetch_ends(self._bus, partitions)
        for sequencer in sequencers:
            if sequencer.round is None and all(partition.tp in ends for partition in sequencer.partitions.values()):
                sequencer.round = Round(mark_ms, ends)
                self._reading_since_s[sequencer.state.number] = self._bus_clock.monotonic()
        self.wake()

    def _report_waiting(self, obstacle: str) -> None:
        self._checked_ms = self._read_mark_ms()
        waiting_s = self._bus_clock.monotonic() - self._round_started_s
        if waiting_s >= WAITING_REPORT_S:
            self._obstacle = obstacle
        if waiting_s >= self._log_after_s:
            self._log_after_s *= 2
            self._log.warning(
                f"time stands still: waiting for {obstacle}; if this position does not move, check that it runs",
                action="time.waiting",
                waiting_s=round(waiting_s),
            )

    def _count_straggler(self, record: Record) -> None:
        self._counters.stragglers += 1
        now_s = self._bus_clock.monotonic()
        if now_s - self._straggler_logged_s >= STRAGGLER_LOG_INTERVAL_S:
            self._straggler_logged_s = now_s
            self._log.warning(
                "an event arrived after later ones and is handled out of order; raise delay_s, correct the producer's "
                "clock, or import history before the function first starts",
                action="time.straggler",
                record=f"{record.topic}:{record.partition}:{record.offset}",
                origin=times.format_time(origin.get_time_us(record.origin) // 1000),
                stragglers=self._counters.stragglers,
            )

    async def _run_sequencers(self, stopping: asyncio.Event) -> None:
        failures = 0
        repeats = RepeatFilter()
        while True:
            await self._step_requested.wait()
            self._step_requested.clear()
            try:
                for sequencer in list(self._sequencers.values()):
                    if sequencer.is_accepting and not stopping.is_set():
                        await self._step(sequencer)
                        self._on_advanced(sequencer.state)
                failures = 0
            except (BusUnavailableError, FencedError, errors.TemporaryError) as error:
                failures += 1
                if failures == 1:  # a single failure is normal in a rebalance
                    repeats.reset()
                elif repeats.is_new(error):
                    self._log.warning("cannot advance time; will be retried", action="time.retry", reason=str(error))
                await self._bus_clock.sleep(self._settings.compute_bus_delay_s(failures))
                self.wake()
            self._work_changed.set()
            await asyncio.sleep(0)

    async def _fire(self, sequencer: Sequencer, due_ms: int) -> None:
        """A window's `result=` could end the process, so nothing fires while a record runs alone. Step again afterwards."""
        call_lock = self._process.call_lock
        if call_lock.is_locked:
            await call_lock.wait_until_unlocked()
            return
        call_lock.add(self)
        try:
            await self._triggers.fire(sequencer, due_ms)
        finally:
            call_lock.discard(self)

    async def _step(self, sequencer: Sequencer) -> None:
        """Does the next thing for one partition number: releases records, or does what is due before the next one."""
        if sequencer.backlog_records:
            # The processor does what is due between released records. But a timer for the function itself must come
            # back before the next record is released.
            if sequencer.backlog_records < RELEASED_RECORDS and not self._has_feedback:
                self._release(sequencer, sequencer.compute_limit())
            return
        if sequencer.has_unread_feedback:
            if not await self._committer.flush(sequencer.state.partitions):
                await asyncio.Future()  # until the committer's error has ended the worker
            sequencer.restart_round(
                await upstream_monitor.fetch_ends(
                    self._bus, [partition.tp for partition in sequencer.partitions.values()]
                )
            )
        due_ms = await self._triggers.find_next_due_ms(sequencer)
        if not sequencer.is_accepting:
            return
        limit = sequencer.compute_limit()
        first_key = sequencer.buffer.first_key
        horizon = limit if first_key is None else min(limit, first_key)
        if due_ms is not None and origin.format_time(due_ms * 1000) <= horizon:
            await self._fire(sequencer, due_ms)
            self.wake()
        elif horizon < limit:
            self._release(sequencer, limit)
        else:
            await self._advance(sequencer, limit)
        self._on_change()

    async def _advance(self, sequencer: Sequencer, limit: bytes) -> None:
        """Moves the frontier to `limit`. Without a lag, it then looks for quiet keys: no event of theirs can wait."""
        if sequencer.advance(limit) and self._is_awaited:
            sequencer.state.partitions[0].is_note_outdated = True
            self._committer.add(sequencer.state.partitions[0], 0, records=0)
        for store in sequencer.window_stores:
            is_due = store.sweep_ms is not None and store.sweep_ms <= sequencer.time_ms
            if is_due and self._read_mark_ms() - sequencer.time_ms <= LAG_MS_MAX:
                await self._triggers.sweep(sequencer, store)
                self.wake()

    def _release(self, sequencer: Sequencer, limit: bytes) -> None:
        for partition, records in sequencer.release(limit, 1 if self._has_feedback else RELEASED_RECORDS):
            self._active_s = self._bus_clock.monotonic()
            self._submit([Run(partition, list(records))])
        self._limit_buffers()  # the buffer may have read pages of its file
