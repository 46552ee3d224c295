"""The partitioners that fit all keys of a function's state, so that its producers may keep their defaults.

At first, the defaults of all clients fit. Before a worker handles a record on which they disagree, it appends a claim to
the topic `NAME.sixfold-partitioners`, and reads that topic. Each claim removes the partitioners that it does not name.
One that would remove all is a conflict: it changes nothing, and its record is not handled. All workers apply this rule to
the same claims, so each remaining partitioner finds all state. What a worker has read earlier includes what remains now.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable

import msgspec

from sixfold import errors, topics
from sixfold.bus import partitioner, reader
from sixfold.bus.base import Bus, BusRejectedError, NewRecord, Record, TopicPartition, UnknownTopicError
from sixfold.bus.partitioner import MURMUR2, PARTITIONERS
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.declaration.functions import AnyFunction


class Growth(msgspec.Struct, frozen=True, kw_only=True):
    """How far `sixfold grow` has come. Offsets are those of `NAME.by-key`, by partition."""

    partitions: int
    ends: list[int]
    """Of the old partitions, before it began."""
    starts: list[int] = []
    """Where the function continues; empty until its waiting events are there."""
    finished_ms: int = 0


class _Claim(msgspec.Struct, frozen=True, omit_defaults=True):
    partitioners: list[str]
    partitions: int
    """The number of partitions of the function's state."""
    growth: Growth | None = None


class Partitioners:
    """What one worker or command knows about the partitioners of a function. Its coroutines raise BusError."""

    def __init__(self, bus: Bus, function: AnyFunction) -> None:
        self._bus = bus
        self._function = function
        self._topic = topics.build_partitioners_spec(function.name).name
        self._lock = SingleFlightLock()
        self.conflicts: set[int] = set()
        """The function has stopped for a misplaced record while its state had these numbers of partitions."""
        self.growth: Growth | None = None
        """The last one."""
        self._set_names(PARTITIONERS if topics.has_partitioners_topic(function) else [MURMUR2])

    def _set_names(self, names: Iterable[str]) -> None:
        self.names = list(names)
        """The partitioners that remain, the preferred one first."""
        self.select = PARTITIONERS[self.names[0]] if len(self.names) == 1 else self._select_common
        """Returns the partition of a key for a number of partitions; None if the partitioners disagree."""

    def _select_common(self, key: bytes, partitions: int) -> int | None:
        if partitions == 1:
            return 0
        number, *others = {PARTITIONERS[name](key, partitions) for name in self.names}
        return None if others else number

    async def load(self) -> None:
        """Reads the stored claims."""
        async with self._lock:
            await self._load()

    async def _load(self) -> None:
        if not topics.has_partitioners_topic(self._function) or not await self._bus.count_partitions([self._topic]):
            return
        partition = TopicPartition(self._topic, 0)
        _, end = (await self._bus.written_offsets([partition]))[partition]
        names = list(PARTITIONERS)
        for record in await reader.read_last_records(self._bus, {partition: end}, end) if end else ():
            claim = self._decode(record)
            self.growth = claim.growth or self.growth
            if remaining := [name for name in names if name in claim.partitioners]:
                names = remaining
            else:
                self.conflicts.add(claim.partitions)
        self._set_names(names)

    def _decode(self, record: Record) -> _Claim:
        try:
            return msgspec.json.decode(record.value or b"", type=_Claim)
        except msgspec.DecodeError as error:
            raise errors.DeclarationError(
                f"{self._function.name}: cannot read {self._topic}:0:{record.offset} ({error}); if a newer version of "
                "Sixfold has written it, run that version"
            ) from error

    async def claim(self, names: Collection[str], partitions: int) -> bool:
        """Durably removes the partitioners that are not among `names`. Returns False if none would remain."""
        async with self._lock:
            if not self._is_decided(names, partitions):
                await self._load()
            if not self._is_decided(names, partitions) and topics.has_partitioners_topic(self._function):
                await self._append(_Claim(list(names), partitions))
        return set(self.names).issubset(names)

    async def store(self, growth: Growth) -> None:
        """Stores `growth`, and keeps only the preferred partitioner: with more partitions, the others may disagree."""
        await self._append(_Claim(self.names[:1], growth.partitions, growth))

    async def _append(self, claim: _Claim) -> None:
        key = os.urandom(16).hex().encode()  # compaction must keep each claim, because the first one wins
        await self._bus.publish([NewRecord(self._topic, msgspec.json.encode(claim), key, partition=0)])
        await self._load()

    def _is_decided(self, names: Collection[str], partitions: int) -> bool:
        remaining = set(self.names)
        return remaining.issubset(names) or (remaining.isdisjoint(names) and partitions in self.conflicts)

    async def predict(self) -> str:
        """Returns the remaining partitioner that also fits the last records of the function's topics. Stores nothing."""
        await self.load()
        names = self.names
        function = self._function
        sources = function.resolve_sources(await self._bus.count_partitions() if function.topic_patterns else ())
        for topic in sources:
            if len(names) > 1 and topic != function.retry_topic:
                with contextlib.suppress(BusRejectedError, UnknownTopicError):
                    count = (await self._bus.count_partitions([topic])).get(topic, 0)
                    fitting = partitioner.list_fitting(
                        await reader.sample_keyed_records(self._bus, topic, count), count
                    )
                    names = [name for name in names if name in fitting] or names
        return names[0]

    async def place(self, key: bytes, partitions: int) -> int:
        """Returns the partition for a record that Sixfold writes to an input. Chooses a partitioner if that matters."""
        while (number := self.select(key, partitions)) is None:
            await self.claim([await self.predict()], partitions)
        return number
