"""Finds the partitioner of each topic's other producers, so that a key stays in the partition where they put it."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import structlog

from sixfold.bus import binding, own_events, partitioner, reader
from sixfold.bus.base import Bus, BusRejectedError, Record
from sixfold.bus.partitioner import MURMUR2, PARTITIONERS
from sixfold.concurrency.single_flight import SingleFlightLock


class TopicPartitioners:
    """Reads the last records of a topic once, before the first key is published to it."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self._locks: dict[str, SingleFlightLock] = {}
        self.by_topic: dict[str, Callable[[bytes, int], int]] = {}

    async def detect(self, topic: str, partitions: int) -> None:
        """Adds `topic` to `by_topic`. Warns if its keys may be split. Raises BusUnavailableError."""
        async with self._locks.setdefault(topic, SingleFlightLock()):
            if topic in self.by_topic:
                return
            if own_events.is_own_topic(topic):  # its readers accept only murmur2, whatever another client has written
                self.by_topic[topic] = PARTITIONERS[MURMUR2]
                return
            try:
                name, doubt = choose(await reader.sample_keyed_records(self._bus, topic, partitions), partitions)
            except BusRejectedError:
                name = MURMUR2
                doubt = "this user may not read it, to see how its other producers choose partitions"
            self.by_topic[topic] = PARTITIONERS[name]
        if doubt:
            structlog.get_logger().warning(
                f"a key of {topic} may be in two partitions: {doubt}. Sixfold uses {partitioner.describe([name])}",
                action="publish.partitioner_unknown",
                topic=topic,
            )


def choose(records: Sequence[Record], partitions: int) -> tuple[str, str]:
    """Returns the partitioner for a topic with these keyed records, and the reason if it may be the wrong one."""
    foreign = [record for record in records if not binding.is_original(record)]
    if not foreign:
        # Sixfold's own records from before partitions were added can fit another partitioner by chance.
        is_default = any(MURMUR2 in partitioner.list_fitting(records, count) for count in range(partitions, 0, -1))
        return MURMUR2 if is_default else next(iter(partitioner.list_fitting(records, partitions)), MURMUR2), ""
    if fitting := partitioner.list_fitting(records, partitions):
        return fitting[0], "" if len(fitting) == 1 else f"its few keys fit {partitioner.describe(fitting)}"
    doubt = "no known partitioner fits all its last records, so its producers differ, or partitions were added"
    for name in PARTITIONERS:
        if 2 * sum(name in partitioner.list_fitting([record], partitions) for record in foreign) > len(foreign):
            return name, doubt
    return MURMUR2, doubt
