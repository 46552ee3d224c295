"""Makes a worker's calls wait for permits, and claims permits as they are needed. `rate_schedule.py` has the rules.

A worker claims only for records that it has, so the rate goes to the workers that have work.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec
import structlog

from sixfold import errors, topics
from sixfold.bus import reader
from sixfold.bus.base import (
    BusUnavailableError,
    Consumer,
    DiskFullError,
    NewRecord,
    Record,
    TopicPartition,
    UnknownTopicError,
)
from sixfold.concurrency.repeat_filter import RepeatFilter
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.worker.calls.rate_schedule import ROUNDING_S, Claim, Permits, Schedule
from sixfold.worker.partition import Partition

CLAIM_INTERVAL_S = 0.05
"""Shortest time between two claims of a worker."""
PREFETCH_S = 0.15
"""A busy worker holds the permits that it will use within this time plus a round trip, judged by its recent calls."""
HORIZON_S = 1.0
"""Permits are claimed at most this long before their time, plus a round trip."""
CHECKPOINT_S = 5.0
"""While the next permit is further away than this, the workers record the log time this often, for their successors.
For slow rates, it is a hundredth of the interval between calls."""
RECONNECT_S = 1.0


class PermitCancelledError(errors.SixfoldError):
    """A call that waited for a permit must not start now. Its records return to their queue, and use no attempt."""


class _Waiter(NamedTuple):
    partitions: Sequence[Partition]
    may_start: Callable[[], bool]
    is_permitted: asyncio.Future[bool]


class _Alarm:
    """The sleep of one task, which others can end early."""

    def __init__(self, clock: clocks.Clock, on_sleep: Callable[[], None]) -> None:
        self.due_s = -math.inf
        """When the task wakes up; in the past while it is awake."""
        self._clock = clock
        self._on_sleep = on_sleep
        self._woken = asyncio.Event()

    def wake(self) -> None:
        self.due_s = -math.inf
        self._woken.set()

    async def sleep_until(self, due_s: float) -> None:
        self.due_s = due_s
        self._woken.clear()
        self._on_sleep()
        if due_s == math.inf:
            await self._woken.wait()
        else:
            await clocks.wait_for_event(self._clock, self._woken, due_s - self._clock.monotonic())
        self.due_s = -math.inf


class RateLimiter:
    """Gives permits to the calls of one worker, in the order in which they ask."""

    def __init__(
        self,
        function: AnyFunction,
        process: Process,
        *,
        count_queued: Callable[[], int],
        bus_clock: clocks.Clock,
        rng: random.Random,
        on_change: Callable[[], None],
    ) -> None:
        """`count_queued` returns the number of fetched records that are not being handled."""
        assert function.rate is not None
        self._interval_s = function.rate.interval_s
        self._spec = topics.build_rate_spec(function.name)
        self._bus = process.require_bus()
        self._clock = process.clock
        self._bus_clock = bus_clock
        self._count_queued = count_queued
        self._rng = rng
        self._log = structlog.get_logger().bind(function=function.name, topic=self._spec.name)
        self._permits = Permits(self._interval_s)
        self._waiters: deque[_Waiter] = deque()
        self._calls_s: deque[float] = deque()
        """Start times of the recent calls."""
        self._round_trips_s: deque[float] = deque(maxlen=3)
        self._grant_alarm = _Alarm(self._clock, on_change)
        self._claim_alarm = _Alarm(self._clock, on_change)
        self._schedule = Schedule(self._interval_s, self._clock.monotonic())
        self._position = 0
        self._read_s = self._claimed_s = -math.inf
        """When the last claim was read, and when the last one was sent."""
        self._starts_s: dict[int, float | None] | None = None
        """While a claim is under way: the result of each claim that is read, by offset."""
        self._has_read = asyncio.Event()

    @property
    def waiting(self) -> int:
        """Number of calls that wait for a permit."""
        return len(self._waiters)

    @property
    def due_s(self) -> float:
        """When the limiter next grants or claims a permit, on the monotonic clock. Checkpoints do not count."""
        if self.is_busy:
            return self._clock.monotonic()
        return min(self._grant_alarm.due_s, max(self._claim_alarm.due_s, self._schedule.next_s - HORIZON_S))

    @property
    def is_busy(self) -> bool:
        """Whether the limiter works or waits for the bus."""
        return min(self._grant_alarm.due_s, self._claim_alarm.due_s) <= self._clock.monotonic()

    def start(self) -> list[asyncio.Task[None]]:
        """Starts and returns the limiter's tasks. They end only with a bus error that a retry cannot fix."""
        return [
            asyncio.create_task(self._grant_permits(), name=f"{self._spec.name} grant"),
            asyncio.create_task(self._claim_permits(), name=f"{self._spec.name} claim"),
        ]

    async def acquire(self, partitions: Sequence[Partition], may_start: Callable[[], bool]) -> None:
        """Waits for a permit, and uses it.

        Raises PermitCancelledError if the worker is releasing one of `partitions`, or if `may_start` returns False at
        the end of a wait. The permit then goes to the next call.
        """
        if not self._waiters and self._take_permit():
            return
        waiter = _Waiter(partitions, may_start, asyncio.get_running_loop().create_future())
        self._waiters.append(waiter)
        if not all(partition.accepting for partition in partitions):
            self.cancel_revoked()
        self._grant_alarm.wake()
        self._claim_alarm.wake()
        if not await waiter.is_permitted:
            raise PermitCancelledError("the call was cancelled while it waited for a permit")

    def cancel_revoked(self) -> None:
        """Ends the waits for partitions that the worker is releasing."""
        waiters, self._waiters = self._waiters, deque()
        for waiter in waiters:
            if all(partition.accepting for partition in waiter.partitions):
                self._waiters.append(waiter)
            elif not waiter.is_permitted.done():
                waiter.is_permitted.set_result(False)

    async def _grant_permits(self) -> None:
        """Ends each wait when its permit is due."""
        while True:
            while self._waiters and self._permits.is_due(self._clock.monotonic()):
                waiter = self._waiters.popleft()
                if not waiter.is_permitted.done():
                    waiter.is_permitted.set_result(waiter.may_start() and self._take_permit())
            self._claim_alarm.wake()  # permits may have expired
            await self._grant_alarm.sleep_until(self._permits.next_s if self._waiters else math.inf)

    def _take_permit(self) -> bool:
        now_s = self._clock.monotonic()
        if not self._permits.is_due(now_s):
            return False
        self._permits.remove_next()
        self._calls_s.append(now_s)
        self._claim_alarm.wake()
        return True

    async def _claim_permits(self) -> None:
        """Follows the topic and claims permits. Starts again after an outage, and if the topic was deleted."""
        repeats = RepeatFilter()
        while True:
            try:
                async with self._bus.assign([TopicPartition(self._spec.name, 0)]) as consumer:
                    await self._restore(consumer)
                    repeats.reset()
                    await self._follow_and_claim(consumer)
            except (BusUnavailableError, DiskFullError, UnknownTopicError) as error:
                if repeats.is_new(error):
                    self._log.warning("cannot claim permits; retrying", action="rate.waiting", reason=str(error))
                await self._bus_clock.sleep(RECONNECT_S)
                if isinstance(error, UnknownTopicError):
                    with contextlib.suppress(BusUnavailableError, DiskFullError):
                        await self._bus.create_topics([self._spec])

    async def _restore(self, consumer: Consumer) -> None:
        """Builds the schedule from the end of the topic, and moves `consumer` there."""
        partition = TopicPartition(self._spec.name, 0)
        first, end = (await self._bus.written_offsets([partition]))[partition]
        claims = await self._read_claims(consumer, partition, max(first, end - 1), end)
        if claims and claims[0].position < end - 1:
            claims = await self._read_claims(consumer, partition, max(first, claims[0].position), end)
        await consumer.seek(partition, end)
        self._position = end
        self._read_s = self._clock.monotonic()
        self._schedule = Schedule(self._interval_s, self._read_s)
        if claims:
            self._schedule.restore(claims, self._read_s, self._clock.boot_time())
        elif first < end:
            self._schedule.assume_call(self._read_s)

    async def _read_claims(self, consumer: Consumer, partition: TopicPartition, start: int, end: int) -> list[Claim]:
        await consumer.seek(partition, start)
        records = [record async for batch in reader.read_to_end(consumer, {partition: end}) for record in batch]
        return [claim for record in records if record.offset < end and (claim := self._decode(record)) is not None]

    def _decode(self, record: Record) -> Claim | None:
        try:
            return msgspec.json.decode(record.value or b"", type=Claim)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            self._log.warning(
                "skipped a record that is no claim", action="rate.skipped", offset=record.offset, reason=str(error)
            )
            return None

    async def _follow_and_claim(self, consumer: Consumer) -> None:
        tasks = [asyncio.create_task(self._follow(consumer)), asyncio.create_task(self._claim_on_demand())]
        try:
            await asyncio.gather(*tasks)
        finally:
            self._claim_alarm.wake()
            await cancel_and_wait(*tasks)

    async def _follow(self, consumer: Consumer) -> None:
        async for records in reader.follow(consumer):
            self._read_s = self._clock.monotonic()
            for record in records:
                claim = self._decode(record)
                start_s = None if claim is None else self._schedule.apply(claim, self._read_s)
                if self._starts_s is not None:
                    self._starts_s[record.offset] = start_s
                self._position = record.offset + 1
            self._has_read.set()
            self._claim_alarm.wake()

    async def _claim_on_demand(self) -> None:
        while True:
            now_s = self._clock.monotonic()
            count = self._count_missing(now_s)
            due_s = self._choose_claim_time_s(count, now_s)
            if due_s > now_s + ROUNDING_S:
                await self._claim_alarm.sleep_until(due_s)
                now_s = self._clock.monotonic()
                if due_s > now_s + ROUNDING_S or count != self._count_missing(now_s):
                    continue
            await self._claim(count)

    def _count_missing(self, now_s: float) -> int:
        """Returns how many permits to claim: for the calls that wait, and for those that will follow soon."""
        prefetch_s = PREFETCH_S + self._schedule.round_trip_s
        while self._calls_s and self._calls_s[0] < now_s - prefetch_s:
            self._calls_s.popleft()
        expected = len(self._calls_s) if len(self._calls_s) > 1 else 0  # a single call may take very long
        demand = len(self._waiters) + min(expected, self._count_queued())
        self._permits.expire(now_s)
        return max(0, min(demand, math.ceil(prefetch_s / self._interval_s)) - len(self._permits))

    def _choose_claim_time_s(self, count: int, now_s: float) -> float:
        """Returns when to claim `count` permits. The time is random, so that each worker has the same chance."""
        next_s = self._schedule.next_s
        share = self._rng.uniform(0.5, 1.0)
        every_s = max(CHECKPOINT_S, self._interval_s / 100)
        checkpoint_s = self._read_s + every_s * share
        if next_s - max(checkpoint_s, now_s) > CHECKPOINT_S:
            return checkpoint_s
        if not count:
            return math.inf
        return max(next_s - HORIZON_S * share - self._schedule.round_trip_s, self._claimed_s + CLAIM_INTERVAL_S)

    async def _claim(self, count: int) -> None:
        """Appends a claim, waits until it is read, and keeps the permits that it got."""
        self._claimed_s = self._clock.monotonic()
        if self._schedule.next_s - self._claimed_s > HORIZON_S + self._schedule.round_trip_s + ROUNDING_S:
            count = 0  # a checkpoint
        claim = self._schedule.create_claim(count, self._position, self._claimed_s, self._clock.boot_time())
        starts_s = self._starts_s = {}
        try:
            (stored,) = await self._bus.publish([NewRecord(self._spec.name, msgspec.json.encode(claim), partition=0)])
            async with asyncio.timeout(reader.STALL_TIMEOUT_S):
                while stored.offset not in starts_s:
                    self._has_read.clear()
                    await self._has_read.wait()
        except TimeoutError:
            raise BusUnavailableError(f"a stored claim was not read within {reader.STALL_TIMEOUT_S:g} s") from None
        finally:
            self._starts_s = None
        self._round_trips_s.append(self._clock.monotonic() - self._claimed_s)
        self._schedule.round_trip_s = min(self._round_trips_s)
        if (start_s := starts_s[stored.offset]) is not None:
            self._permits.add(start_s, count)
            self._grant_alarm.wake()
