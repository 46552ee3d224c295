"""The `Clock` interface, and waits on it.

Only this module reads the real clock. Other modules take a `Clock` as a parameter, so tests and the simulator can
control the time and replay a failure from its seed.
"""

from __future__ import annotations

import asyncio
import time
import weakref
from typing import NamedTuple, Protocol

from sixfold.machine import platform


class BootTime(NamedTuple):
    """A reading of the clock that cannot be set, and that keeps running while the machine is suspended."""

    boot_id: str
    """Changes with each start of the machine. Readings can be compared only if it is the same."""
    seconds: float


class Clock(Protocol):
    """Reads the time and waits."""

    def now(self) -> float:
        """Wall-clock time in Unix seconds. May jump when the machine's clock is set."""

    def monotonic(self) -> float:
        """Seconds since an arbitrary start; never decreases. For intervals and deadlines."""

    def boot_time(self) -> BootTime:
        """Time since the start of the machine. All its processes read the same. See `clock_guard.py`."""

    async def sleep(self, seconds: float) -> None:
        """Returns after `seconds` have passed on this clock."""


class SystemClock:
    """The machine's clock."""

    # Methods would double the cost, and workers call these for each record.
    now = staticmethod(time.time)
    monotonic = staticmethod(time.monotonic)

    def boot_time(self) -> BootTime:
        return BootTime(platform.find_boot_id(), time.clock_gettime(platform.BOOT_TIME_CLOCK))

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


def now_ms(clock: Clock) -> int:
    """Wall-clock time of `clock` in Unix milliseconds, the unit of Kafka's timestamps."""
    return int(clock.now() * 1000)


STEP_CHECK_S = 3.0
"""Longest sleep of a task that waits for a wall-clock time. The clock may be set, or the machine suspended."""
STEP_BACK_US_MAX = 10_000_000
"""If a clock is set back by more than this, the times of events follow it. Otherwise they would lie in the future."""


class _EventTimes:
    """The last time that `next_time_us` returned for a clock."""

    last_us = 0


_system_times = _EventTimes()
"""Shared by all instances of `SystemClock`, because they read the same clock."""
_times_by_clock: weakref.WeakKeyDictionary[Clock, _EventTimes] = weakref.WeakKeyDictionary()


def next_time_us(clock: Clock) -> int:
    """Returns the time for a new event, in Unix microseconds. Each result for `clock` is greater than the last.

    A function with several topics finds the order of events by these times. While the clock stands still, each call
    adds one microsecond, so the result can be ahead of the clock.
    """
    return reserve_times_us(clock, 1).start


def reserve_times_us(clock: Clock, count: int) -> range:
    """Returns `count` results of `next_time_us`, with one reading of the clock."""
    times = _system_times if type(clock) is SystemClock else _times_by_clock.setdefault(clock, _EventTimes())
    time_us = int(clock.now() * 1000 * 1000)  # two steps, so that it is rounded as in `now_ms`
    if 0 <= times.last_us - time_us < STEP_BACK_US_MAX:
        time_us = times.last_us + 1
    if count:
        times.last_us = time_us + count - 1
    return range(time_us, time_us + count)


async def wait_for_event(clock: Clock, event: asyncio.Event, timeout_s: float) -> None:
    """Returns when `event` is set, or after `timeout_s` on `clock`."""
    due_s = clock.monotonic() + timeout_s

    async def sleep() -> None:
        await clock.sleep(due_s - clock.monotonic())  # the clock may move before this task starts

    waits = [asyncio.ensure_future(sleep()), asyncio.ensure_future(event.wait())]
    try:
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()


async def wait_until(clock: Clock, event: asyncio.Event, due_ms: int | None) -> None:
    """Returns when `event` is set, or at the wall-clock time `due_ms`, if there is one.

    Returns after about `STEP_CHECK_S` if that time is further away, so call it in a loop.
    """
    if due_ms is None:
        await event.wait()
        return
    # Not from `now_ms`, which rounds down: a test's clock that stops at `due_ms` must end the wait.
    remaining_s = max(due_ms / 1000 - clock.now(), 1e-6) if due_ms > now_ms(clock) else 0.0
    await wait_for_event(clock, event, min(remaining_s, compute_tick_delay_s(clock.monotonic(), STEP_CHECK_S)))


def compute_tick_delay_s(now_s: float, every_s: float) -> float:
    """Returns how long periodic work should sleep: the seconds from `now_s` to the next multiple of `every_s`.

    A multiple that is at most a tenth of `every_s` away is skipped. All periodic tasks thus wake at the same moments,
    which saves CPU time. Measured: a request to a local broker costs 240 µs alone, and 50 µs together with others.
    """
    remaining_s = every_s - now_s % every_s
    return remaining_s if remaining_s > every_s / 10 else remaining_s + every_s  # timers may fire slightly early
