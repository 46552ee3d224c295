"""Publishes due timers of a worker's partitions, including the ticks of scheduled functions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import publisher, schedule, topics
from sixfold.bus.base import NewRecord, TopicPartition
from sixfold.functions import AnyFunction
from sixfold.state import timers
from sixfold.telemetry.metrics import Counters
from sixfold.worker.committer import Committer
from sixfold.worker.partition import Partition, PartitionState, compute_record_bytes, compute_rows_bytes
from sixfold_events import cloudevents
from sixfold_events.types.system import ScheduleFired

TICK = "tick"
"""Name of the timer that publishes the next tick, the event by which a scheduled function is called."""
CADENCE = "sixfold_cadence"
"""Header of that timer with the schedule that set it, so that a changed schedule replaces the timer."""
STEP_BACK_MS_MAX = clocks.STEP_BACK_US_MAX // 1000
"""Timers are corrected if the clock is further back than this. The clocks of two machines may differ a little."""


class TimerService:
    """Publishes the records of a worker's timers when they are due. `run` does this and must run as a task."""

    def __init__(
        self,
        function: AnyFunction,
        clock: clocks.Clock,
        partitions: Mapping[TopicPartition, Partition],
        committer: Committer,
        counters: Counters,
    ) -> None:
        self._function = function
        self._clock = clock
        self._partitions = partitions
        self._committer = committer
        self._counters = counters
        self._changed = asyncio.Event()

    async def load_partition(self, partition: Partition) -> None:
        """Loads the timers of a newly assigned partition.

        If the function runs on a schedule, also sets the timer for its next run, unless that timer exists.
        """
        state = partition.state
        if state.partitions[0] is partition:  # partitions with the same number share the timers
            state.timers.load(await state.reader.scan_rows(timers.TABLE, state.number))
        every = self._function.every
        if every is not None and partition.tp == TopicPartition(topics.TICKS.name, 0):
            stored_tick = state.timers.get(TICK.encode())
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
        """Whether a timer is due and not published yet."""
        next_ms = self._find_next_due_ms()
        return next_ms is not None and next_ms <= clocks.now_ms(self._clock)

    def list_retry_times_s(self) -> list[float]:
        """Returns the times at which failed records will be retried, in seconds of the monotonic clock."""
        offset_s = self._clock.monotonic() - clocks.now_ms(self._clock) / 1000
        topic = self._function.retry_topic  # only retries use this topic
        return [
            timer.due_ms / 1000 + offset_s
            for state in self._list_states()
            for timer in state.timers.all()
            if timer.topic == topic
        ]

    async def run(self) -> None:
        """Publishes due timers until cancelled."""
        while True:
            self._changed.clear()
            now_ms = clocks.now_ms(self._clock)
            self._correct(now_ms)
            next_ms = self._find_next_due_ms()
            if next_ms is not None and next_ms <= now_ms:
                self._fire(now_ms)
                await self._committer.wait_for_capacity()
                continue
            await clocks.wait_until(self._clock, self._changed, next_ms)

    def _correct(self, now_ms: int) -> None:
        """Starts the delays again that began later than `now_ms`, because the clock was set back since."""
        every = self._function.every
        for state in self._list_states():
            for key, timer in state.timers.list_set_after(now_ms + STEP_BACK_MS_MAX):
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
        return [state for state in states if all(sibling.accepting for sibling in state.partitions)]

    def _find_next_due_ms(self) -> int | None:
        times = [state.timers.next_ms for state in self._list_states()]
        return min((time for time in times if time is not None), default=None)

    def _fire(self, now_ms: int) -> None:
        for state in self._list_states():
            self.fire(state, now_ms)
            if self._committer.is_full:
                return

    def fire(
        self,
        state: PartitionState,
        until_ms: int,
        stamp: Callable[[bytes, NewRecord], NewRecord] = lambda name, record: record,
    ) -> None:
        """Publishes the timers of `state` that are due by `until_ms`, until the next commit is full.

        `stamp` gets the name and record of each timer that a handler has set, and returns the record to publish.
        """
        every = self._function.every
        for key, timer in state.timers.pop_due(until_ms):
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
        rows = timers.to_writes(partition.state.number, {name: timer})
        size = sum(map(compute_record_bytes, outputs)) + sum(map(compute_rows_bytes, rows.values()))
        partition.add_output(outputs, rows, size)
        self._counters.emitted += len(outputs)
        self._committer.add(partition, size, records=0)

    def _create_tick_timer(self, every: schedule.Schedule, after_ms: int, corrections: int) -> timers.Timer | None:
        """Returns the timer for a scheduled function's first run after `after_ms`; None if there is no further run.

        `corrections` is part of the event's id. Otherwise a tick whose time comes twice would be skipped as a duplicate.
        """
        name, topic = self._function.name, topics.TICKS.name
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
