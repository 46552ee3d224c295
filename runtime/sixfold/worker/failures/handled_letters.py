"""Remembers which dead letters of a function were redriven or discarded, in the compacted topic `NAME.dlq-handled`.

A mark's key is a hash of the dead letter's record, not its offset. So it stays valid on a mirror, whose offsets differ,
and does not match a new letter in a topic that was created again. Its value is the record's timestamp. A mark is
deleted after its letter.

One more record, the checkpoint, names a letter up to which all are handled. It only saves reading them, and is ignored
unless that letter is still at its offset.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import AsyncIterator, Collection, Mapping, Sequence

import msgspec

from sixfold import topics
from sixfold.bus import reader
from sixfold.bus.base import Bus, Consumer, FencedError, NewRecord, Record, TopicPartition
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold.worker.control import pause

_CHECKPOINT_KEY = b"checkpoint"


class Mark(msgspec.Struct, frozen=True, gc=False):
    """Identifies one record of a dead-letter topic."""

    letter_id: bytes
    timestamp_ms: int
    offset: int

    @classmethod
    def from_record(cls, record: Record) -> Mark:
        """Returns the mark of a dead letter."""
        content = msgspec.msgpack.encode((record.timestamp_ms, record.key, record.value, record.headers))
        return cls(hashlib.blake2b(content, digest_size=16).hexdigest().encode(), record.timestamp_ms, record.offset)


class HandledLetters:
    """The marks of one function. Call `load` first."""

    def __init__(self, bus: Bus, name: str) -> None:
        self._bus = bus
        self._name = name
        self._spec = topics.build_handled_spec(name)
        self._partition = TopicPartition(self._spec.name, 0)
        self._timestamps_ms: dict[bytes, int] = {}
        self._checkpoint: Mark | None = None
        self._read_offset = 0
        self._writer: Consumer | None = None

    def __contains__(self, mark: Mark) -> bool:
        return mark.letter_id in self._timestamps_ms

    @property
    def version(self) -> int:
        """A number that changes when `load` finds other marks."""
        return self._read_offset

    async def load(self) -> None:
        """Reads the marks that were stored since the last call."""
        if not await self._bus.count_partitions([self._spec.name]):
            return
        # The high watermark, because the last transaction may not be readable yet.
        start, end = (await self._bus.written_offsets([self._partition]))[self._partition]
        if max(start, self._read_offset) >= end:
            return
        async for record in reader.read_range(self._bus, self._partition, max(start, self._read_offset), end):
            self._apply(record.key or b"", record.value)
        self._read_offset = end

    def _apply(self, key: bytes, value: bytes | None) -> None:
        if key == _CHECKPOINT_KEY:
            self._checkpoint = None
            with contextlib.suppress(msgspec.DecodeError):
                self._checkpoint = msgspec.json.decode(value or b"", type=Mark)
        elif value is None:
            self._timestamps_ms.pop(key, None)
        else:
            self._timestamps_ms[key] = int(value) if value.isdigit() else 0

    async def find_first_unhandled(self, letters: TopicPartition) -> int:
        """Returns an offset of the dead-letter partition `letters` before which the function has no waiting letter."""
        if self._checkpoint is None:
            return 0
        record = await reader.record_at(self._bus, letters, self._checkpoint.offset)
        return record.offset + 1 if record is not None and Mark.from_record(record) == self._checkpoint else 0

    @contextlib.asynccontextmanager
    async def open_writer(self, clock: clocks.Clock) -> AsyncIterator[None]:
        """Creates the topic if necessary, loads the newest marks, and allows `add` and `clean_up` within the block.

        There is one writer at a time. On the embedded bus, a new one waits. On Kafka, the old one gets FencedError.
        """
        await pause.create_compacted_topic(self._bus, self._spec)
        async with self._lock(clock):
            # A transaction needs a group and an offset. Nothing depends on the offset later, so it may expire.
            await self._bus.reset_offsets(self._spec.name, {self._partition: 0})
            async with self._bus.assign([self._partition], group=self._spec.name) as self._writer:
                await self.add([])  # on Kafka, this aborts the transaction of any other writer, and fences that writer
                await self.load()
                yield

    def _lock(self, clock: clocks.Clock) -> contextlib.AbstractAsyncContextManager[None]:
        shared_path = self._bus.get_socket_path(self._spec.name)
        if shared_path is None:
            return contextlib.nullcontext()
        activity = f"waiting for another redrive or deletion of the dead letters of {self._name}"
        return FileLock(shared_path.with_suffix(".lock")).hold(clock, activity=activity)

    async def add(self, marks: Sequence[Mark], records: Sequence[NewRecord] = ()) -> None:
        """Marks letters as handled, and publishes `records` in the same transaction."""
        assert self._writer is not None
        changes = {mark.letter_id: b"%d" % mark.timestamp_ms for mark in marks}
        try:
            await self._writer.commit(
                records=[*records, *self._to_records(changes)], offsets={self._partition: 0}, atomic=True
            )
        except FencedError as error:
            raise FencedError(
                f"another command has started to redrive or delete the dead letters of {self._name}, so this one has "
                f"stopped; `sixfold dlq list {self._name}` shows those that still wait"
            ) from error
        self._timestamps_ms.update({mark.letter_id: mark.timestamp_ms for mark in marks})

    async def clean_up(self, existing: Collection[Mark], checkpoint: Mark | None) -> None:
        """Deletes the marks of letters that are not among `existing`, and stores `checkpoint`.

        Marks that are newer than all existing letters stay, because a mirror may not have copied their letters yet.
        """
        existing_ids = {mark.letter_id for mark in existing}
        newest_ms = max((mark.timestamp_ms for mark in existing), default=-1)
        changes: dict[bytes, bytes | None] = {
            letter_id: None
            for letter_id, timestamp_ms in self._timestamps_ms.items()
            if letter_id not in existing_ids and timestamp_ms <= newest_ms
        }
        if checkpoint not in (None, self._checkpoint):
            changes[_CHECKPOINT_KEY] = msgspec.json.encode(checkpoint)
        if changes:
            await self._bus.publish(self._to_records(changes))
            for key, value in changes.items():
                self._apply(key, value)

    def _to_records(self, changes: Mapping[bytes, bytes | None]) -> list[NewRecord]:
        return [NewRecord(self._spec.name, value, key, partition=0) for key, value in changes.items()]
