"""Reads from the bus how far the upstream functions are, and waits until they have passed a mark.

Progress is read, not sent. The bus never stores an offset without the outputs of the records below it. So once a
function has committed the end offsets that its inputs had after the mark, its outputs for all earlier origins are in the
log. An idle partition has no lag and delays nothing. A slow one is awaited without a limit: a timeout would take it for
idle, and its events would be missing from their windows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from sixfold.bus import offset_metadata
from sixfold.bus.base import Bus, TopicPartition
from sixfold.concurrency.backoff import Backoff
from sixfold.declaration import topic_patterns
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.worker.control import foreign_topics

FIRST_POLL_SHARE = 0.05
"""The first wait for an upstream function, as a share of the longest."""
CHECKS_PER_REFRESH = 25
"""Failed checks after which a round looks whether the records that it waits for still exist."""


def compute_delay_s(function: AnyFunction, topology: Topology) -> float:
    """Returns how far the marks of `function` stay behind the clock: the longest `delay_s` of it and those it awaits."""
    upstream = [other for other in topology.get_upstream(function.name) if other.ordering == "time"]
    return max([function.delay_s, *(compute_delay_s(other, topology) for other in upstream)])


async def fetch_ends(bus: Bus, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
    """Returns the offset that a reader of each partition must reach, including open transactions; 0 if it is empty."""
    offsets = await bus.written_offsets(list(partitions))
    return {partition: end if end > start else 0 for partition, (start, end) in offsets.items()}


class UpstreamMonitor:
    """Waits for the functions whose events reach one time-ordered function."""

    def __init__(
        self,
        upstream: Iterable[AnyFunction],
        bus: Bus,
        clock: clocks.Clock,
        poll_s_max: float,
        on_waiting: Callable[[str], None],
    ) -> None:
        """`upstream` must be in topological order. `on_waiting` gets what is awaited, after each check that fails."""
        self._upstream = tuple(upstream)
        self._bus = bus
        self._clock = clock
        self._backoff = Backoff(poll_s_max * FIRST_POLL_SHARE, poll_s_max)
        self._on_waiting = on_waiting

    async def wait_for(self, mark_ms: int) -> None:
        """Returns when all events with an origin before `mark_ms` are in the function's topics. Raises BusError.

        The caller must have read the mark from the clock before this call.
        """
        if not self._upstream:
            return
        counts = await self._count_partitions()
        for function in self._upstream:
            partitions = _list_inputs(function, counts)
            # The ends are read only now, because they must include the outputs of the functions before this one.
            ends = {} if function.ordering == "time" else await fetch_ends(self._bus, partitions)
            checks = 0
            while obstacle := await self._find_obstacle(function, partitions, ends, mark_ms):
                checks += 1
                self._on_waiting(f"function {function.name}, {obstacle}")
                await self._clock.sleep(self._backoff.compute_delay_s(checks))
                if checks % CHECKS_PER_REFRESH == 0:
                    current = set(_list_inputs(function, await self._count_partitions()))
                    partitions = [partition for partition in partitions if partition in current]
                    ends = await self._lower_ends({tp: end for tp, end in ends.items() if tp in current})
        if any(function.key_by for function in self._upstream) and await self._count_partitions() != counts:
            await self.wait_for(mark_ms)  # `sixfold grow` has moved waiting events to new partitions

    async def _count_partitions(self) -> dict[str, int]:
        """Returns the number of partitions by topic, at least for the inputs of the upstream functions."""
        patterns = {pattern for function in self._upstream for pattern in function.topic_patterns}
        if any(map(topic_patterns.has_wildcard, patterns)):
            counts = await self._bus.count_partitions()
            for function in self._upstream:
                await foreign_topics.classify(self._bus, counts, function.topic_patterns, function.foreign_topics)
            return counts
        names = {name for function in self._upstream for name in (*function.topics, function.retry_topic)}
        return await self._bus.count_partitions(sorted(names | patterns))

    async def _lower_ends(self, ends: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Returns `ends` without the records that were deleted since they were read. Nobody will commit those."""
        return {tp: min(end, ends[tp]) for tp, end in (await fetch_ends(self._bus, ends)).items()}

    async def _find_obstacle(
        self,
        function: AnyFunction,
        partitions: Iterable[TopicPartition],
        ends: Mapping[TopicPartition, int],
        mark_ms: int,
    ) -> str:
        """Returns which partition of `function` has not passed the mark; empty if all have."""
        if function.ordering == "time":
            return _describe_frontier(await self._bus.committed_metadata(function.name), partitions, mark_ms)
        committed = await self._bus.committed(function.name) if any(ends.values()) else {}
        for (topic, number), end in sorted(ends.items()):
            offset = committed.get(TopicPartition(topic, number), 0)
            if offset < end:
                return f"which has committed {topic}:{number} up to offset {offset} of {end}"
        return ""


def _list_inputs(function: AnyFunction, counts: Mapping[str, int]) -> list[TopicPartition]:
    topics = [topic for topic in function.resolve_sources(counts) if topic in counts]
    return [TopicPartition(topic, number) for topic in topics for number in range(counts[topic])]


def _describe_frontier(
    metadata: Mapping[TopicPartition, str], partitions: Iterable[TopicPartition], mark_ms: int
) -> str:
    """A time-ordered function commits offsets only after it has handled them, but also closes windows without any."""
    for partition in partitions:
        frontier_ms = offset_metadata.decode_time(offset_metadata.FRONTIER_PREFIX, metadata.get(partition, "")) // 1000
        if frontier_ms < mark_ms:
            position = f"{partition.topic}:{partition.partition}"
            if not frontier_ms:
                return f"which has not started on {position}"
            return f"whose time in {position} stands at {times.format_optional_time(frontier_ms)}"
    return ""
