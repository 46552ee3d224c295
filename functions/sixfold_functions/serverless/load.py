"""What a worker of a released function tells the host, which decides how many workers run. Free of I/O."""

from __future__ import annotations

from typing import Annotated

import msgspec

from sixfold.bus.base import TopicPartition
from sixfold_events.types.system import FunctionReport


class Idle(msgspec.Struct, frozen=True, kw_only=True):
    """A moment at which a worker had handled and committed all that it had read.

    Only a record at or after `offsets`, another partition, or the time `wake_at_ms` can give the function new work. This
    stays true whatever the worker does afterwards. So the host needs no last message from a worker that it stops.
    """

    at_ms: int
    wake_at_ms: int | None
    """When its next timer, schedule, window, expiry or retry of a step is due; None if there is none."""
    offsets: tuple[tuple[TopicPartition, int], ...]
    """The next offset in each partition that it reads, including that of its pause topic."""
    topic_patterns: tuple[str, ...] = ()
    description: FunctionReport
    """Its metrics, which also name its topics, tables and start position."""


class Load(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """How busy a worker was since its last report."""

    partitions: frozenset[Annotated[int, msgspec.Meta(ge=0, lt=100_000)]] = frozenset()
    """The partition numbers that it owns."""
    busy_share: float = 0.0
    """The used share of its `concurrency`, from 0 to 1."""
    delay_s: float = 0.0
    """The age of the oldest event that waits only for a free handler. It is 0 while a rate limit or a circuit breaker
    holds events back. Events that wait for a retry, for a batch to fill, or for event time do not count."""
    busy_partitions: int = 0
    """Number of partition numbers with events that are being handled, or could be."""
    idle_s: float = 0.0
    """Time since it last read an event or called the handler. The ticks of other functions' schedules do not count."""
    idle: Idle | None = None
    """Set if the function may sleep now."""
