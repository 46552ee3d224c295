"""Publishes due timers of a worker's partitions, including the ticks of scheduled functions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import msgspec
import structlog

from sixfold import publisher, topics
from sixfold.bus.base import BusUnavailableError, FencedError, NewRecord, State, TopicPartition
from sixfold.declaration import schedule
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.state import timers
from sixfold.state.rows import compute_rows_bytes
from sixfold.state.timers import TICK
from sixfold.telemetry.metrics import Counters
from sixfold.worker.committer import Committer
from sixfold.worker.partition import Partition, PartitionState, compute_record_bytes
from sixfold.worker.timers.timer_gate import TimerGate
from sixfold_events.records import cloudevents
from sixfold_events.types.system import ScheduleFired

CADENCE = "sixfold_cadence"
"""Header of a tick's timer with the schedule that set it, so that a changed schedule replaces the timer."""
STEP_BACK_MS_MAX = clocks.STEP_BACK_US_MAX // 1000
"""Timers are corrected if the clock is further back than this. The clocks of two machines may differ a little."""
RETRY_S = 1.0
"""Wait after a failed read."""


class TimerService:
    """Publishes the records of a worker's timers when they are due. `run` does this and must run as a task."""

    def __init__(
        self,
        function: AnyFunction,
        clock: clocks.Clock,
        partitions: Mapping[TopicPartition, Partition],
        committer: Committer,
        counters: Counters,
        bus_clock: clocks.Clock,
        gate: TimerGate | None = None,
    ) -> None:
        self._function = function
        self._clock = clock
        self._partitions = partitions
        self._committer = committer
        self._counters = counters
        self._bus_clock = bus_clock
        self._gate = gate
        self._changed = asyncio.Event()
        self._is_stepping = False

    async def load_partition(self, partition: Partition) -> None:
        """Loads the near timers of a newly assigned partition.

        If the function runs on a schedule, also sets the timer for its next run, unless that timer exists.
        """
        state = partition.state
        if state.partitions[0] is partition:  # partitions with the same number share the timers
            await state.timers.load()
        every = self._function.every
        if every is not None and partition.tp == TopicPartition(topics.TICKS.name, 0):
            stored_tick = state.timers.near.get(TICK.encode())
            if stored_tick is None or dict(stored_tick.headers).get(CADENCE) != str(every).encode():
                corrections = 0 if stored_tick is None else stored_tick.corrections
                tick = self._create_tick_timer(every, clocks.now_ms(self._clock), corrections)
                self._add_to_commit(partition, [], TICK, tick)
        self.wake()

    def wake(self) -> None:
        """Wakes the timer loop to find the next due timer. Call this after setting a timer or getting partitions."""
        self._changed.set()

    @property
    def is_overdue(self) -> bool:
        """Whether a timer is due and not published yet, or far timers are being read."""
        next_ms = self.find_next_due_ms()
        return self._is_stepping or (next_ms is not None and next_ms <= clocks.now_ms(self._clock))

    def count_retries(self) -> int:
        """Returns the number of failed records that wait in timers."""
        states = self._list_states()
        return sum(len(self._list_near_retry_times_ms(state)) + state.timers.far_retries for state in states)

    def list_retry_times_s(self) -> list[float]:
        """Returns the times at which failed records will be retried, in seconds of the monotonic clock.

        For the far timers of a partition, it has only the time at which more of them are read.
        """
        offset_s = self._clock.monotonic() - clocks.now_ms(self._clock) / 1000
        times_ms: list[int] = []
        for state in self._list_states():
            times_ms += self._list_near_retry_times_ms(state)
            if state.timers.far_retries and state.timers.next_page_ms is not None:
                times_ms.append(state.timers.next_page_ms)
        return [time_ms / 1000 + offset_s for time_ms in times_ms]

    def _list_near_retry_times_ms(self, state: PartitionState) -> list[int]:
        topic = self._function.retry_topic  # only retries use this topic
        return [timer.due_ms for timer in state.timers.near.all() if timer.topic == topic]

    async def run(self) -> None:
        """Publishes due timers until cancelled."""
        while True:
            self._changed.clear()
            self._is_stepping = True
            has_work = False
            for state in self._list_states():
                try:
                    has_work |= await self._step(state)
                except (BusUnavailableError, FencedError) as error:
                    has_work = True
                    await self._on_read_failed(state, error)
            if has_work:
                await self._committer.wait_for_capacity()
                await asyncio.sleep(0)  # reads need not wait, and handlers must get their turn
            else:
                self._is_stepping = False
                await clocks.wait_until(self._clock, self._changed, self.find_next_due_ms())

    async def _step(self, state: PartitionState) -> bool:
        """Fires due timers, or else reads one page of far timers. Returns whether there was anything to do."""
        now_ms = clocks.now_ms(self._clock)
        if not state.is_accepting:
            return False
        self._correct(state, state.timers.near.list_set_after(now_ms + STEP_BACK_MS_MAX), now_ms)
        next_page_ms = state.timers.next_page_ms
        if (due := state.timers.find_due(now_ms)) is not None:
            _, timer = due
            until_ms = now_ms if self._gate is None else await self._gate.wait_for(timer.due_ms)
            if state.is_accepting:
                self.fire(state, until_ms)
        elif next_page_ms is not None and next_page_ms <= now_ms:
            await self.load_page(state, now_ms)
        elif state.timers.has_far_set_after(now_ms + STEP_BACK_MS_MAX):
            correction = await state.timers.read_set_after(now_ms + STEP_BACK_MS_MAX)
            if state.is_accepting:
                self._correct(state, correction.set_later, now_ms)
                if rows := state.timers.finish_correction(correction):
                    self._add_rows(state.partitions[0], [], {(timers.TABLE, state.number): rows})
        else:
            return False
        return True

    async def _on_read_failed(self, state: PartitionState, error: Exception) -> None:
        if state.is_accepting:
            structlog.get_logger().warning(
                "cannot fire timers; will be retried",
                action="timers.failed",
                function=self._function.name,
                reason=str(error),
            )
            await self._bus_clock.sleep(RETRY_S)

    async def load_page(self, state: PartitionState, time_ms: int) -> None:
        """Brings some far timers that are due around `time_ms` closer to firing. Raises BusError, which changes nothing."""
        page = await state.timers.read_page(time_ms)
        if state.is_accepting:
            self._add_rows(state.partitions[0], [], {(timers.TABLE, state.number): state.timers.advance(page)})

    def _correct(self, state: PartitionState, set_later: list[tuple[bytes, timers.Timer]], now_ms: int) -> None:
        """Starts the delays of `set_later` again. They began after `now_ms`, because the clock was set back since."""
        every = self._function.every
        for key, timer in set_later:
            if every is not None and key == TICK.encode():
                corrected = self._create_tick_timer(every, now_ms, timer.corrections + 1)
            else:
                delay_ms = timer.due_ms - timer.set_ms
                corrected = msgspec.structs.replace(timer, due_ms=now_ms + delay_ms, set_ms=now_ms)
            self._add_to_commit(state.partitions[0], [], key.decode(), corrected)

    def _list_states(self) -> list[PartitionState]:
        """Returns the state of each partition whose timers this worker may fire.

        Partitions that the worker is handing over to another worker are left out.
        """
        if self._function.ordering == "time":
            return []  # its timers fire between its records (`event_time/triggers.py`)
        states = dict.fromkeys(partition.state for partition in self._partitions.values())
        return [state for state in states if state.is_accepting]

    def find_next_due_ms(self) -> int | None:
        """Returns when the next timer is due, or the next page of far timers must be read."""
        times = [time for state in self._list_states() for time in (state.timers.next_ms, state.timers.next_page_ms)]
        return min((time for time in times if time is not None), default=None)

    def fire(
        self,
        state: PartitionState,
        until_ms: int,
        stamp: Callable[[bytes, NewRecord], NewRecord] = lambda name, record: record,
    ) -> None:
        """Publishes the timers of `state` that are due by `until_ms`, up to the first far one or a full commit.

        `stamp` gets the name and record of each timer that a handler has set, and returns the record to publish.
        """
        every = self._function.every
        while state.partitions and (due := state.timers.find_due(until_ms)) is not None:
            key, timer = due
            if every is not None and key == TICK.encode():
                after_ms = max(clocks.now_ms(self._clock), timer.due_ms)
                next_timer = self._create_tick_timer(every, after_ms, timer.corrections)
                self._add_to_commit(state.partitions[0], [timer.record()], TICK, next_timer)
            else:
                record = stamp(key, timer.record())
                self._add_to_commit(state.partitions[0], [record], key.decode(), None)
                state.note_timer_output(record)
            if self._committer.is_full:
                return

    def _add_to_commit(
        self, partition: Partition, outputs: list[NewRecord], name: str, timer: timers.Timer | None
    ) -> None:
        self._add_rows(partition, outputs, timers.to_writes(partition.state.number, {name: timer}))

    def _add_rows(self, partition: Partition, outputs: list[NewRecord], rows: State) -> None:
        size = sum(map(compute_record_bytes, outputs)) + sum(map(compute_rows_bytes, rows.values()))
        partition.add_output(outputs, rows, size)
        self._counters.emitted += len(outputs)
        self._committer.add(partition, size, records=0)

    def _create_tick_timer(self, every: schedule.Schedule, after_ms: int, corrections: int) -> timers.Timer | None:
        """Returns the timer for a scheduled function's first run after `after_ms`; None if there is no further run.

        `corrections` is part of the event's id. Otherwise a tick whose time comes twice would be skipped as a duplicate.
        """
        name = self._function.name
        topic = topics.TICKS.name
        try:
            due_ms = every.compute_next_ms(after_ms)
        except schedule.ScheduleError as error:
            structlog.get_logger().error(
                "the schedule has no further tick", action="tick.none", function=name, reason=str(error)
            )
            return None
        attributes = cloudevents.Attributes(
            id=cloudevents.derive_event_id(name, cloudevents.build_source_key(topic, 0, due_ms), corrections),
            type=ScheduleFired.__event__.type,
            source=f"/functions/{name}",
            time_ms=due_ms,
        )
        timer = timers.create_timer(
            publisher.to_record(ScheduleFired(function=name, at_ms=due_ms), attributes), due_ms=due_ms, set_ms=after_ms
        )
        timer.headers.append((CADENCE, str(every).encode()))
        return msgspec.structs.replace(timer, corrections=corrections)
