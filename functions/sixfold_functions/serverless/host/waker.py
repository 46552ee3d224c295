"""Wakes sleeping functions. One consumer without a group waits at the end of the partitions of all of them.

A function sleeps at the offsets of its `Idle` moment, before its last worker was stopped. So it also wakes for an event
that arrived during the stop, or while the host was down. In doubt it is woken: an unneeded worker goes to sleep again.

| a function wakes | noticed |
|---|---|
| for a record in its topics or its pause topic, also for a transaction marker | immediately |
| before its next timer, and when the clock is set back | by an alarm |
| for a new partition or topic that it must read, such as that of its first redrive or pause | every `TOPICS_S` |
| when its offsets change or expire | every `OFFSETS_S` |
"""

from __future__ import annotations

import asyncio
import contextlib
import fnmatch
from collections import defaultdict
from collections.abc import Callable, Mapping

import msgspec
import structlog

from sixfold import errors
from sixfold.bus.base import LATEST, Bus, BusUnavailableError, Consumer, Record, TopicPartition, UnknownTopicError
from sixfold.declaration import topic_patterns
from sixfold.declaration.functions import PAUSE_SUFFIX, is_internal_topic
from sixfold.machine import clock as clocks
from sixfold.topics import TICKS
from sixfold.worker.control import foreign_topics, topic_monitor
from sixfold_functions.serverless.load import Idle, Load
from sixfold_functions.serverless.model import Sleep

WAKE_AHEAD_MS = 5_000
"""A worker starts this long before a timer is due. Kafka delays the first member of a group by 3 s."""
START_MARGIN = 2
"""A worker that takes time to start, as a pod does, starts earlier by this multiple of that time."""
SCHEDULED_SLEEP_MS_MAX = 12 * 3_600_000
"""A scheduled function must pass the ticks of other functions before they are deleted, or it reports them as lost."""
PARTITIONS_MAX = 1000
IDLE_BYTES_MAX = 100_000
"""A function with more partitions or a larger `Idle` stays awake, because its sleep must fit in one record."""
TOPICS_S = 5.0
OFFSETS_S = 60.0
FETCH_WAIT_S = 1.0
RETRY_S = 1.0
_TICKS = TopicPartition(TICKS.name, 0)


def may_sleep(load: Load, idle_timeout_s: float, now_ms: int, start_ms: int) -> bool:
    """Whether the only worker of a function has been idle for long enough, and is not needed again immediately."""
    if load.idle is None or load.idle_s < idle_timeout_s:
        return False
    if len(load.idle.offsets) > PARTITIONS_MAX or len(msgspec.json.encode(load.idle)) > IDLE_BYTES_MAX:
        return False
    return load.idle.wake_at_ms is None or load.idle.wake_at_ms - now_ms > 2 * _compute_ahead_ms(start_ms)


def _compute_ahead_ms(start_ms: int) -> int:
    return WAKE_AHEAD_MS + START_MARGIN * start_ms


async def create_sleep(bus: Bus, name: str, idle: Idle, version_id: str, revision: int) -> Sleep:
    """Returns the sleep of the function `name`, whose last worker has stopped. Raises BusError."""
    return Sleep(
        wake_at_ms=idle.wake_at_ms,
        idle=idle,
        version_id=version_id,
        revision=revision,
        saved_offsets=await bus.save_offsets(name),
        committed_total=sum((await bus.committed(name)).values()),
    )


async def prepare_offsets(bus: Bus, name: str, sleep: Sleep) -> None:
    """Makes the next worker continue as if the last one had never stopped. Safe to repeat. Raises BusError."""
    with contextlib.suppress(errors.UsageError):  # the group has a member, so the offsets are its concern
        await bus.restore_offsets(name, sleep.saved_offsets)
        if sleep.idle is None or sleep.idle.description.start != LATEST.at:
            return
        # It would skip the records of partitions that were created during its sleep.
        is_foreign: dict[str, bool] = {}
        counts = await _count_partitions(bus, {name: sleep.idle}, is_foreign)
        partitions = _list_partitions(name, sleep.idle, counts, is_foreign)
        inputs = [tp for tp in partitions if not is_internal_topic(tp.topic, is_foreign)]
        committed = await bus.committed(name)
        ranges = await bus.written_offsets([tp for tp in inputs if tp not in committed])
        await bus.reset_offsets(name, {tp: offsets.start for tp, offsets in ranges.items()})


class Waker:
    """Tells sleeping functions when they have work. `run` must run as a task."""

    def __init__(self, bus: Bus, clock: clocks.Clock) -> None:
        self._bus = bus
        self._clock = clock
        self._sleepers: dict[str, Idle] = {}
        self._committed_totals: dict[str, int] = {}
        self._alarms_ms: dict[str, int | None] = {}
        self._callbacks: dict[str, Callable[[], None]] = {}
        self._is_foreign: dict[str, bool] = {}
        self._added = asyncio.Event()
        self._alarms_changed = asyncio.Event()

    def add(self, name: str, sleep: Sleep, on_wake: Callable[[], None]) -> None:
        """Watches a function until it has work, and then calls `on_wake` once."""
        if sleep.idle is None:
            on_wake()
            return
        self._callbacks[name] = on_wake
        self._sleepers[name] = sleep.idle
        self._committed_totals[name] = sleep.committed_total
        self._alarms_ms[name] = _compute_alarm_ms(sleep.idle, sleep.start_ms)
        self._added.set()
        self._alarms_changed.set()

    def remove(self, name: str) -> None:
        """Stops watching a function, if it is watched."""
        self._sleepers.pop(name, None)
        self._committed_totals.pop(name, None)
        self._alarms_ms.pop(name, None)
        self._callbacks.pop(name, None)

    async def run(self) -> None:
        """Watches until cancelled. While the bus is unavailable, only alarms wake functions."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._ring_alarms(), name="waker alarms")
            tasks.create_task(self._poll_topics(), name="waker topics")
            tasks.create_task(self._poll_offsets(), name="waker offsets")
            while True:
                self._added.clear()
                # A consumer has fixed partitions, so each further function needs a new one.
                reading = tasks.create_task(self._read(), name="waker consumer")
                await self._added.wait()
                reading.cancel()

    def _wake(self, name: str, idle: Idle, reason: str) -> None:
        if self._sleepers.get(name) is idle:  # otherwise the reason belongs to an earlier sleep
            self._callbacks[name]()
            self.remove(name)
            structlog.get_logger().info("a function wakes", action="function.woken", function=name, reason=reason)

    async def _ring_alarms(self) -> None:
        while True:
            self._alarms_changed.clear()
            now_ms = clocks.now_ms(self._clock)
            for name, idle in list(self._sleepers.items()):
                alarm_ms = self._alarms_ms[name]
                if alarm_ms is not None and alarm_ms <= now_ms:
                    self._wake(name, idle, "a timer")
                elif alarm_ms is not None and now_ms < idle.at_ms - clocks.STEP_BACK_US_MAX // 1000:
                    self._wake(name, idle, "the clock was set back")  # its worker corrects its timers
            alarms_ms = filter(None, self._alarms_ms.values())
            await clocks.wait_until(self._clock, self._alarms_changed, min(alarms_ms, default=None))

    async def _poll_topics(self) -> None:
        topic_count = 0
        while True:
            await self._clock.sleep(topic_monitor.compute_interval_s(TOPICS_S, topic_count))
            try:
                counts = await self._check_topics()
                topic_count = len(counts) if _has_wildcard(self._sleepers) else 0
            except errors.SixfoldError as error:
                self._on_error(error)

    async def _check_topics(self) -> Mapping[str, int]:
        """Wakes the functions that have other partitions now. Returns the partition counts that it has read."""
        sleepers = dict(self._sleepers)
        counts = await _count_partitions(self._bus, sleepers, self._is_foreign)
        for name, idle in sleepers.items():
            if _list_partitions(name, idle, counts, self._is_foreign) != dict(idle.offsets).keys():
                self._wake(name, idle, "its topics have changed")
        return counts

    async def _poll_offsets(self) -> None:
        while True:
            for name, idle in list(self._sleepers.items()):
                try:
                    if sum((await self._bus.committed(name)).values()) != self._committed_totals.get(name):
                        self._wake(name, idle, "its offsets have changed")
                except errors.SixfoldError as error:
                    self._on_error(error)
                    break
            await self._clock.sleep(OFFSETS_S)

    async def _read(self) -> None:
        while self._sleepers:
            try:
                await self._check_topics()
                await self._follow(dict(self._sleepers))
            except errors.SixfoldError as error:
                self._on_error(error)
                await self._clock.sleep(RETRY_S)

    def _on_error(self, error: errors.SixfoldError) -> None:
        """Wakes all functions, unless a retry can help."""
        structlog.get_logger().warning("cannot watch the sleeping functions", action="waker.failed", reason=str(error))
        if not isinstance(error, BusUnavailableError | UnknownTopicError):
            for name, idle in list(self._sleepers.items()):
                self._wake(name, idle, "its topics cannot be watched")

    async def _follow(self, sleepers: Mapping[str, Idle]) -> None:
        """Returns when all `sleepers` are awake. Raises BusError."""
        offsets: dict[TopicPartition, dict[str, int]] = defaultdict(dict)
        for name, idle in sleepers.items():
            for tp, offset in idle.offsets:
                offsets[tp][name] = offset
        async with self._bus.assign(list(offsets), start=LATEST) as consumer:
            if ticks := offsets.get(_TICKS):
                await consumer.seek(_TICKS, min(ticks.values()))
            fetched: Mapping[TopicPartition, list[Record]] = {}
            while True:
                for record in fetched.get(_TICKS, ()):
                    name = (record.key or b"").decode(errors="replace")
                    if name in offsets[_TICKS] and record.offset >= offsets[_TICKS][name]:
                        self._wake(name, sleepers[name], "its schedule")
                self._check_positions(consumer, sleepers, offsets)
                if not offsets:
                    return
                fetched = await consumer.fetch(wait_s=FETCH_WAIT_S)

    def _check_positions(
        self, consumer: Consumer, sleepers: Mapping[str, Idle], offsets: dict[TopicPartition, dict[str, int]]
    ) -> None:
        """Wakes the functions whose partitions end elsewhere now. Drops from `offsets` what nobody waits for."""
        for tp in offsets.keys() & consumer.assignment():
            position = consumer.position(tp)
            for name, offset in offsets[tp].items():
                if tp != _TICKS and position != offset:
                    self._wake(name, sleepers[name], f"a record in {tp.topic}")
        unwatched = [tp for tp, names in offsets.items() if self._sleepers.keys().isdisjoint(names)]
        if unwatched:
            consumer.pause(unwatched)
        for tp in unwatched:
            del offsets[tp]


def _compute_alarm_ms(idle: Idle, start_ms: int) -> int | None:
    if idle.wake_at_ms is None:
        return None
    alarm_ms = idle.wake_at_ms - _compute_ahead_ms(start_ms)
    return min(alarm_ms, idle.at_ms + SCHEDULED_SLEEP_MS_MAX) if TICKS.name in idle.description.topics else alarm_ms


def _has_wildcard(sleepers: Mapping[str, Idle]) -> bool:
    return any(topic_patterns.has_wildcard(pattern) for idle in sleepers.values() for pattern in idle.topic_patterns)


async def _count_partitions(bus: Bus, sleepers: Mapping[str, Idle], is_foreign: dict[str, bool]) -> Mapping[str, int]:
    """Returns the partition counts of at least those topics that `sleepers` must read. Updates `is_foreign`."""
    if _has_wildcard(sleepers):
        counts = await bus.count_partitions()
        patterns = {pattern for idle in sleepers.values() for pattern in idle.topic_patterns}
        await foreign_topics.classify(bus, counts, patterns, is_foreign)
        return counts
    names = {topic for name, idle in sleepers.items() for topic in (*_list_topics(name, idle), *idle.topic_patterns)}
    return await bus.count_partitions(sorted(names)) if names else {}


def _list_topics(name: str, idle: Idle) -> set[str]:
    return {f"{name}.retry", name + PAUSE_SUFFIX, *(tp.topic for tp, _ in idle.offsets)}


def _list_partitions(
    name: str, idle: Idle, counts: Mapping[str, int], is_foreign: Mapping[str, bool]
) -> set[TopicPartition]:
    """Returns the partitions that a worker would read now, with that of its pause topic; see `resolve_sources`."""
    topics = _list_topics(name, idle)
    for pattern in idle.topic_patterns:
        matches = {topic for topic in fnmatch.filter(counts, pattern) if not is_internal_topic(topic, is_foreign)}
        topics |= matches - {idle.description.dead_letter_topic, *idle.description.emits}
    return {TopicPartition(topic, number) for topic in topics for number in range(counts.get(topic, 0))}
