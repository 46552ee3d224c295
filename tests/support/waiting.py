"""Waits for conditions with a deadline: `eventually` in async tests, `eventually_sync` in plain ones."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, overload

from tests.support.timeouts import TIMEOUT_FACTOR

from sixfold.bus.base import Bus, Consumer, NewRecord, Record, TopicPartition
from sixfold.machine import clock as clocks
from sixfold.testing import LIMITS, Harness, simulation
from sixfold_events import Event

DEADLINE_S = 30.0
POLL_S = 0.02
SYNC_DEADLINE_S = 100.0
SYNC_POLL_S = 0.1
"""Plain tests wait for other processes, and each check is a command or a request."""
SYNC_POLL_MAX_S = 0.5
CLOCK = clocks.SystemClock()
QUICK_DISCOVERY = dataclasses.replace(LIMITS, topics_s=0.05)
"""Workers notice a new or changed topic without the default wait of five seconds."""


@overload
async def eventually[T](
    check: Callable[[], Awaitable[T]], description: str, deadline_s: float = ..., *, every_s: float = ...
) -> T: ...
@overload
async def eventually[T](
    check: Callable[[], T], description: str, deadline_s: float = ..., *, every_s: float = ...
) -> T: ...
async def eventually(
    check: Callable[[], Any], description: str, deadline_s: float = DEADLINE_S, *, every_s: float = POLL_S
) -> Any:
    """Returns the first true result of `check`. Fails with `description` and the last result after the deadline.

    The deadline is multiplied by `TIMEOUT_FACTOR`, except on virtual time.
    """
    loop = asyncio.get_running_loop()
    if simulation.get_loop() is None:
        deadline_s *= TIMEOUT_FACTOR
    deadline = loop.time() + deadline_s
    while True:
        result = check()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        if loop.time() >= deadline:
            raise _deadline_error(description, deadline_s, result)
        await asyncio.sleep(every_s)


def eventually_sync[T](
    check: Callable[[], T], description: str, deadline_s: float = SYNC_DEADLINE_S, *, every_s: float | None = None
) -> T:
    """Like `eventually`, but blocks the thread. Without `every_s`, a long wait checks less often, to save CPU time."""
    deadline_s *= TIMEOUT_FACTOR
    started_s = CLOCK.monotonic()
    while not (result := check()):
        waited_s = CLOCK.monotonic() - started_s
        if waited_s >= deadline_s:
            raise _deadline_error(description, deadline_s, result)
        time.sleep(every_s or min(SYNC_POLL_S * (1 + waited_s), SYNC_POLL_MAX_S))
    return result


def _deadline_error(description: str, deadline_s: float, result: object) -> AssertionError:
    return AssertionError(f"not in {deadline_s:g} s: {description}; last result: {result!r}")


async def wait_until_equal(
    read: Callable[[], Awaitable[object]], expected: object, deadline_s: float = DEADLINE_S
) -> None:
    """Waits until `read` returns `expected`. Fails with the last value after the deadline."""

    async def compare() -> _Comparison:
        return _Comparison(await read(), expected)

    await eventually(compare, f"it is {expected!r}", deadline_s)


@dataclasses.dataclass
class _Comparison:
    actual: object
    expected: object

    def __bool__(self) -> bool:
        return self.actual == self.expected

    def __repr__(self) -> str:
        return repr(self.actual)


async def collect(consumer: Consumer, count: int, deadline_s: float = DEADLINE_S) -> list[Record]:
    """At least the next `count` records, in the order in which they arrived."""
    loop = asyncio.get_running_loop()
    deadline_s *= TIMEOUT_FACTOR
    deadline = loop.time() + deadline_s
    collected: list[Record] = []
    while len(collected) < count:
        if loop.time() >= deadline:
            raise AssertionError(f"{len(collected)} of {count} records in {deadline_s:g} s: {collected[-3:]}")
        for records in (await consumer.fetch(wait_s=0.2)).values():
            collected += records
    return collected


async def deliver(harness: Harness, *inputs: Event | NewRecord) -> None:
    """Publish events or records, and wait until the functions have handled them and everything that follows."""
    await harness.publish(*(message for message in inputs if isinstance(message, Event)))
    await harness.publish_records(*(message for message in inputs if isinstance(message, NewRecord)))
    await harness.until_idle()


async def wait_for_assignment(
    consumer: Consumer, count: int, deadline_s: float = DEADLINE_S
) -> frozenset[TopicPartition]:
    """The partitions of the consumer, once there are `count`."""
    await eventually(lambda: len(consumer.assignment()) == count, f"{count} partitions assigned", deadline_s)
    return consumer.assignment()


@contextlib.asynccontextmanager
async def member(
    bus: Bus, group: str, topics: Sequence[str], partitions: int, **options: Any
) -> AsyncIterator[Consumer]:
    """A member of a group, once it has `partitions` partitions."""
    async with bus.subscribe(group, topics, **options) as consumer:
        await wait_for_assignment(consumer, partitions)
        yield consumer


async def wait_for_next_ms() -> int:
    """The current time in Unix milliseconds. Later timestamps are greater."""
    moment_ms = clocks.now_ms(CLOCK)
    await eventually(lambda: clocks.now_ms(CLOCK) > moment_ms, "the clock goes on")
    return moment_ms
