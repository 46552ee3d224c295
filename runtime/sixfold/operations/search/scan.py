"""Reads ranges of a topic within limits, and describes what it did not read."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Collection, Mapping
from typing import Literal

import msgspec

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import Bus, Record, TopicPartition, TopicSpec
from sixfold.machine import clock as clocks

_FETCH_RECORDS_MAX = 2_000
_NAMES_MAX = 8


class Gap(msgspec.Struct, frozen=True):
    """A part of the data that a search did not cover, so its result may be incomplete."""

    reason: Literal["limit", "partitions", "retention", "compaction", "transaction", "unreadable", "undecodable"]
    message: str


class Budget:
    """Limits how long scans run together, and counts their records. One fetch may exceed the limit."""

    def __init__(self, clock: clocks.Clock, timeout_s: float = math.inf) -> None:
        self.records_read = 0
        self._clock = clock
        self._deadline_s = clock.monotonic() + timeout_s

    def is_spent(self) -> bool:
        """Whether the time is over."""
        return self._clock.monotonic() >= self._deadline_s


class Scan:
    """One pass over a topic, up to the end that it had when `plan` was called."""

    def __init__(self, bus: Bus, spec: TopicSpec) -> None:
        self.spec = spec
        self.remaining: dict[int, int] = {}
        """The first offset that is not read yet, by partition. Finished partitions are missing."""
        self.deleted: dict[int, int] = {}
        """For each partition whose requested range may begin with deleted records, its first existing offset."""
        self._bus = bus
        self._ends: dict[int, int] = {}
        self._stopped: set[int] = set()
        self._blocked_records = 0

    async def plan(self, *, start_ms: int | None = None, offsets: Mapping[int, int] | None = None) -> None:
        """Selects the records from the time `start_ms` on. With `offsets`, only these partitions, from these offsets.

        Raises UsageError for a partition or an offset that does not exist, and BusError.
        """
        starts = dict.fromkeys(range(self.spec.partitions), 0) if offsets is None else offsets
        for number in starts:
            if number >= self.spec.partitions:
                raise errors.UsageError(
                    f"{self.spec.name}: expected a partition from 0 to {self.spec.partitions - 1}, found {number}"
                )
        partitions = [TopicPartition(self.spec.name, number) for number in starts]
        written = await self._bus.written_offsets(partitions)
        ends = await reader.end_offsets(self._bus, [tp for tp in partitions if written[tp].end])
        for tp in partitions:
            start = starts[tp.partition]
            end = ends.get(tp, 0)
            if start > max(end, written[tp].end):
                raise errors.UsageError(f"{tp.topic}:{tp.partition}: expected an offset up to {end}, found {start}")
            if start_ms is not None and end:
                time_offset = await self._bus.offset_at(tp, start_ms)
                start = max(start, time_offset) if time_offset > written[tp].start else start
            if start < written[tp].start:
                self.deleted[tp.partition] = start = written[tp].start
            if start < end:
                self.remaining[tp.partition] = start
            self._ends[tp.partition] = end
            self._blocked_records += max(0, written[tp].end - end)

    def count_remaining(self) -> int:
        """Returns the number of offsets that are not read yet."""
        return sum(self._ends[number] - start for number, start in self.remaining.items())

    async def read(self, budget: Budget, numbers: Collection[int] | None = None) -> AsyncGenerator[list[Record]]:
        """Yields lists of records, each of one partition, until the partitions `numbers` end or `budget` is spent.

        A list counts as read when the next one is requested. Raises BusError.
        """
        ends = {
            TopicPartition(self.spec.name, number): self._ends[number]
            for number in self.remaining
            if number not in self._stopped and (numbers is None or number in numbers)
        }
        if not ends or budget.is_spent():
            return
        async with self._bus.assign(list(ends)) as consumer:
            for tp in ends:
                await consumer.seek(tp, self.remaining[tp.partition])
            batches = reader.read_to_end(consumer, ends, records_max=_FETCH_RECORDS_MAX)
            async with contextlib.aclosing(batches):
                async for fetched in batches:
                    self.deleted |= {tp.partition: lost.end for tp, lost in consumer.pop_deleted_ranges().items()}
                    tp = TopicPartition(self.spec.name, fetched[0].partition)
                    if tp not in ends:
                        continue
                    end = ends[tp]
                    records = [record for record in fetched if record.offset < end]
                    budget.records_read += len(records)
                    if records:
                        yield records
                    if tp.partition not in self._stopped:
                        self._advance(tp.partition, fetched[-1].offset + 1)
                    if tp.partition in self._stopped or tp.partition not in self.remaining:
                        del ends[tp]
                        consumer.pause([tp])
                    await asyncio.sleep(0)  # buffered records must not block a gateway's other requests
                    if ends and budget.is_spent():
                        return
            self.deleted |= {tp.partition: lost.end for tp, lost in consumer.pop_deleted_ranges().items()}
            for tp in ends:  # their last offsets have no records
                del self.remaining[tp.partition]

    def stop_at(self, partition: int, offset: int) -> None:
        """Reads no more of `partition`, and counts its records from `offset` on as not read."""
        self._advance(partition, offset)
        self._stopped.add(partition)

    def _advance(self, partition: int, offset: int) -> None:
        if offset < self._ends[partition]:
            self.remaining[partition] = offset
        else:
            self.remaining.pop(partition, None)

    def format_remaining(self) -> str:
        """Returns the offsets at which another scan can continue, as `parse_offsets` reads them."""
        return ",".join(f"{number}:{start}" for number, start in sorted(self.remaining.items()))

    def list_gaps(self) -> list[Gap]:
        """Returns what was not read so far, and what the topic no longer has."""
        name = self.spec.name
        gaps = []
        if count := self.count_remaining():
            gaps.append(Gap("limit", f"the remaining {count:,} offsets of {name}, because a limit was reached"))
        if self.deleted:
            positions = format_names([f"{name}:{number}:{offset}" for number, offset in sorted(self.deleted.items())])
            gaps.append(Gap("retention", f"the deleted records before {positions}"))
        if self.spec.cleanup.is_compacted:
            gaps.append(Gap("compaction", f"records of {name} that compaction has replaced by newer ones"))
        if self._blocked_records:
            gaps.append(Gap("transaction", f"{self._blocked_records:,} offsets of {name} behind an open transaction"))
        return gaps


def parse_offsets(text: str) -> dict[int, int]:
    """Parses `PARTITION:OFFSET`, or several of them with commas. Raises UsageError."""
    offsets = {}
    for part in text.split(","):
        partition, _, offset = part.strip().partition(":")
        if not (partition.isdecimal() and offset.isdecimal() and len(part) < 30):
            raise errors.UsageError(f"expected offsets as PARTITION:OFFSET, such as 0:17,3:0, found {part[:40]!r}")
        offsets[int(partition)] = int(offset)
    return offsets


def format_names(names: list[str]) -> str:
    """Joins the first few of `names` for a message, and counts the others."""
    others = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
    return ", ".join(names[:_NAMES_MAX]) + others
