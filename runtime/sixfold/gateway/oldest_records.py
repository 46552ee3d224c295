"""Age of the oldest record that a group has not committed, read from the bus even if no process consumes.

The record at an offset changes only by retention, so its timestamp is cached for a minute. Each check reads at most
`PARTITIONS_MAX` partitions with one record each, and takes at most `WAIT_S` seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Mapping

from sixfold import errors
from sixfold.bus.base import Bus, TopicPartition
from sixfold.machine import clock as clocks

PARTITIONS_MAX = 64
"""Partitions read per check. Further ones are read in the next checks."""
WAIT_S = 5.0
CACHE_TTL_S = 60.0
"""How long a timestamp is cached. Afterwards, retention may have deleted the record."""
_FETCH_S = 0.5

GroupPosition = tuple[TopicPartition, int]
"""A partition and a group's position in it; -1 is the start of the partition."""


class OldestRecordTimes:
    """Reads and caches the timestamp of the oldest unhandled record of each consumer group and partition."""

    def __init__(self, bus: Bus, clock: clocks.Clock) -> None:
        self._bus = bus
        self._clock = clock
        self._cache: dict[GroupPosition, tuple[float, int]] = {}
        self._last: GroupPosition | None = None
        """The last position that was chosen for reading. The next check continues after it."""

    async def get_timestamps(self, positions: Collection[GroupPosition]) -> dict[GroupPosition, int | None]:
        """Returns the time (Unix ms) of the first record at or after each `positions` position; None if there is none.

        A call reads a limited number of partitions, for a limited time. A position that it could not read keeps
        its last time, or is omitted. The time is negative if the record has no timestamp.
        """
        now_s = self._clock.monotonic()
        cached = {position: cache_entry for position, cache_entry in self._cache.items() if position in positions}
        due = set(positions) - {position for position, (read_s, _) in cached.items() if now_s - read_s < CACHE_TTL_S}
        missing = sorted(due, key=lambda position: (self._last is not None and position <= self._last, position))[
            :PARTITIONS_MAX
        ]
        self._last = missing[-1] if missing else None
        timestamps: dict[GroupPosition, int | None] = {}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                ends = await self._fetch_ends({tp for tp, _ in missing})
                missing = [(tp, offset) for tp, offset in missing if tp in ends]
                while missing:
                    # A consumer reads one position per partition. Other groups' positions in the same partition are
                    # read next.
                    batch = dict(reversed(missing))
                    await self._read_or_split(batch, ends, timestamps)
                    missing = [position for position in missing if position not in batch.items()]
        self._cache = {position: cache_entry for position, cache_entry in cached.items() if position not in timestamps}
        self._cache.update({position: (now_s, stamp) for position, stamp in timestamps.items() if stamp is not None})
        return {**{position: stamp for position, (_, stamp) in self._cache.items()}, **timestamps}

    async def _fetch_ends(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """Returns the end offsets of the partitions that respond in half of the time."""
        ends = {}

        async def fetch_end(tp: TopicPartition) -> None:
            with contextlib.suppress(errors.SixfoldError, TimeoutError):
                async with asyncio.timeout(WAIT_S / 2):
                    ends[tp] = (await self._bus.offsets(tp)).end

        await asyncio.gather(*map(fetch_end, partitions))
        return ends

    async def _read_or_split(
        self,
        positions: Mapping[TopicPartition, int],
        ends: Mapping[TopicPartition, int],
        timestamps: dict[GroupPosition, int | None],
    ) -> None:
        """One unreadable partition fails the whole consumer, so each half gets its own after an error."""
        try:
            await self._read(positions, ends, timestamps)
        except errors.SixfoldError:
            entries = list(positions.items())
            if middle := len(entries) // 2:
                await self._read_or_split(dict(entries[:middle]), ends, timestamps)
                await self._read_or_split(dict(entries[middle:]), ends, timestamps)

    async def _read(
        self,
        positions: Mapping[TopicPartition, int],
        ends: Mapping[TopicPartition, int],
        timestamps: dict[GroupPosition, int | None],
    ) -> None:
        async with self._bus.assign(list(positions)) as consumer:
            for tp, offset in positions.items():
                if offset >= 0:
                    await consumer.seek(tp, offset)
            waiting = set(positions)
            while waiting:
                batches = await consumer.fetch(records_max=len(waiting), wait_s=_FETCH_S)
                for tp, records in batches.items():
                    if tp in waiting:
                        timestamps[tp, positions[tp]] = records[0].timestamp_ms
                        waiting.discard(tp)
                        consumer.pause([tp])
                for tp in [tp for tp in waiting if consumer.position(tp) >= ends[tp]]:
                    timestamps[tp, positions[tp]] = None
                    waiting.discard(tp)
