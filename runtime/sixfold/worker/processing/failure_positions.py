"""How far a function was in all its partitions when a record failed. A dead letter keeps that for `redrive_order.py`."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

import msgspec

from sixfold import errors
from sixfold.bus import offset_metadata
from sixfold.bus.base import BusError, TopicPartition
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.worker.event_time.partition import TimeOrderedPartition
from sixfold.worker.partition import Partition

TEXT_BYTES_MAX = 16_000
"""A quarter of `FAILURE_BYTES`. A dead letter without positions is redriven with more caution."""
REFRESH_S = 60.0
"""Interval between reads of the offsets of other workers. An old offset only makes more events count as later."""


class Positions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The records that were finished at a failure. All others are later than the failed record."""

    time_ms: int
    offsets: dict[str, list[int | None]]
    """By topic and partition number; None if it was unknown. Further partitions were added since."""
    gaps: dict[str, str] = {}
    """The metadata of the offsets with the failed record's partition number, by `topic:number`."""

    def find_finished(self, partition: TopicPartition) -> offset_metadata.Finished | None:
        """Returns what was finished in `partition`; None if that is unknown."""
        offsets = self.offsets.get(partition.topic)
        if offsets is None:
            return None
        offset = offsets[partition.partition] if partition.partition < len(offsets) else 0
        if offset is None:
            return None
        with contextlib.suppress(errors.DeclarationError):  # a damaged text
            return offset_metadata.decode(offset, self.gaps.get(_format_name(partition), ""))
        return offset_metadata.Finished(offset)


def decode(text: str | bytes | None) -> Positions | None:
    """Reads the result of `PositionTracker.encode`; None if it is missing or damaged."""
    try:
        return msgspec.json.decode(text or "", type=Positions)
    except msgspec.DecodeError, UnicodeError:
        return None


def _format_name(partition: TopicPartition) -> str:
    return f"{partition.topic}:{partition.partition}"


class PositionTracker:
    """Knows the positions of one worker's function, also in the partitions of other workers."""

    def __init__(self, function: AnyFunction, process: Process, partitions: Mapping[TopicPartition, Partition]) -> None:
        self._function = function
        self._process = process
        self._partitions = partitions
        self._counts: Mapping[str, int] = {}
        self.committed: Mapping[TopicPartition, int] = {}
        """The group's offsets, from the last takeover or later."""

    async def run(self, counts: Mapping[str, int], bus_clock: clocks.Clock) -> None:
        """Follows the other workers until it is cancelled. `counts` has the partitions of each topic of the worker."""
        self._counts = counts
        while True:
            await bus_clock.sleep(REFRESH_S)
            if len(self._partitions) < sum(counts.values()):
                with contextlib.suppress(BusError):
                    self.committed = await self._process.require_bus().committed(self._function.name)

    def encode(self, failed: Partition) -> str:
        """Returns the positions for the record that fails now in `failed`; empty if they are too many."""
        known = {**self.committed, **{tp: _find_position(partition) for tp, partition in self._partitions.items()}}
        counts = {topic: count for topic, count in self._counts.items() if topic != self._function.retry_topic}
        for topic, number in known:
            if topic in counts:
                counts[topic] = max(counts[topic], number + 1)
        offsets = {
            topic: [known.get(TopicPartition(topic, number)) for number in range(count)]
            for topic, count in counts.items()
        }
        gaps = {
            _format_name(partition.tp): text
            for partition in failed.state.partitions
            if partition.owned and partition is not failed and (text := _encode_gaps(partition))
        }
        encoded = msgspec.json.encode(Positions(clocks.now_ms(self._process.clock), offsets, gaps))
        return encoded.decode() if len(encoded) <= TEXT_BYTES_MAX else ""


def _find_position(partition: Partition) -> int:
    if isinstance(partition, TimeOrderedPartition):
        checkpoint = partition.build_checkpoint()
        return max(checkpoint.offset, checkpoint.outside_end)
    return partition.position


def _encode_gaps(partition: Partition) -> str:
    return "" if isinstance(partition, TimeOrderedPartition) else Partition.encode_metadata(partition)
