"""Consumers of the embedded bus.

Each consumer has at most one open fetch request. The process that owns the log answers it when records arrive.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from types import TracebackType
from typing import NamedTuple, Self

import msgspec

from sixfold import errors
from sixfold.bus import validation
from sixfold.bus.base import (
    EARLIEST,
    LATEST,
    BusError,
    FencedError,
    NewRecord,
    Offsets,
    Record,
    Start,
    State,
    TopicPartition,
)
from sixfold.bus.embedded import Settings, connection, protocol, record_batch
from sixfold.bus.embedded.client import TopicCache
from sixfold.bus.embedded.connection import BrokerConnection

# Fetch state: the waiting fetch, and earlier ones that may still be answered.

_REMEMBERED = 8
"""Number of earlier fetches whose responses are still accepted."""


class FetchState:
    """Tracks the fetch requests of one consumer: the current one, and earlier ones that may still get a reply."""

    def __init__(self) -> None:
        self._token = 0
        self._wants: dict[int, dict[int, int]] = {}
        self._partitions: frozenset[int] = frozenset()

    def fetch(self, consumer: int, wants: Mapping[int, int], bytes_max: int) -> protocol.Fetch | None:
        """Creates a fetch request. `wants` maps each partition id to the next offset to read.

        Returns None if `wants` is empty, or if the pending fetch request already includes all these partitions.
        """
        if not wants or self._partitions.issuperset(wants):
            return None
        self._token += 1
        self._wants = {self._token: dict(wants)} | {
            token: old for token, old in self._wants.items() if token > self._token - _REMEMBERED
        }
        self._partitions = frozenset(wants)
        return protocol.Fetch(consumer=consumer, token=self._token, wants=list(wants.items()), bytes_max=bytes_max)

    def answered(self, answer: protocol.Fetched) -> dict[int, int] | None:
        """Marks a fetch as answered. Returns the offsets that it had requested, by partition id.

        Returns None if the answer must be ignored, because the fetch was given up.
        """
        if answer.token == self._token:
            self._partitions = frozenset()
        return self._wants.pop(answer.token, None)

    def drop(self, partition: int) -> None:
        """Marks `partition` as not requested, so that the next fetch asks for it again, from its new offset."""
        self._partitions -= {partition}

    def lost(self) -> None:
        """Notes that the waiting fetch will get no response, so that a new fetch can be sent."""
        self._partitions = frozenset()

    def give_up(self) -> None:
        """Abandons all fetches that were sent. Their responses will be ignored."""
        self._wants.clear()
        self.lost()


# Records of one partition that were fetched but not returned yet.


class Buffer:
    """Fetched batches of a partition. They are decoded when their records are needed."""

    def __init__(self, partition: TopicPartition, identity: int, offset: int) -> None:
        self.partition = partition
        self.id = identity
        self.next = offset
        """Next offset to fetch."""
        self.bytes = 0
        """Size of the buffered batches, encoded."""
        self.paused = False
        self.active = True
        """False while the partition is being assigned or revoked. Nothing is fetched or returned then."""
        self.revoking = False
        self.is_announced = False
        """Whether the listener's `on_assigned` was called for the partition."""
        self._batches: deque[protocol.Stored] = deque()
        self._records: list[Record] = []
        self._given = 0
        self._from = offset
        self.deleted: Offsets | None = None
        """Offsets that retention deleted before they were fetched."""

    @property
    def position(self) -> int:
        """Offset of the next record to return, or to fetch if none is buffered."""
        if self._given < len(self._records):
            return self._records[self._given].offset
        return max(self._batches[0].base_offset, self._from) if self._batches else self.next

    def add(self, batch: protocol.Stored) -> None:
        """Adds a fetched batch to the buffer. Ignores the batch if it ends before the next offset to fetch."""
        if batch.last_offset >= self.next:
            if not batch.payload:  # retention deleted everything up to there
                first = self.next if self.deleted is None else self.deleted.start
                self.deleted = Offsets(first, batch.last_offset + 1)
            self._batches.append(batch)
            self.bytes += len(batch.payload)
            self.next = batch.last_offset + 1

    def take(self, records_max: int) -> list[Record]:
        """Returns up to `records_max` records in order.

        Raises BusError for a damaged batch, each time it is reached.
        """
        taken: list[Record] = []
        while len(taken) < records_max:
            left = len(self._records) - self._given
            if left == 0:
                if not self._batches:
                    break
                try:
                    self._decode(self._batches[0])
                except msgspec.DecodeError as error:
                    if taken:
                        break  # the batch stays the next one, so that the damage is not skipped
                    raise damaged(self.partition, self._batches[0], error) from error
                self._batches.popleft()
                continue
            room = records_max - len(taken)
            if self._given == 0 and left <= room:
                taken = taken + self._records if taken else self._records
                self._records = []
            else:
                taken = taken + self._records[self._given : self._given + room]
                self._given += min(room, left)
        return taken

    def _decode(self, batch: protocol.Stored) -> None:
        self._records = record_batch.records(batch.payload, batch.base_offset, self.partition) if batch.payload else []
        self.bytes -= len(batch.payload)
        self._given = 0
        if batch.base_offset < self._from:
            self._records = [record for record in self._records if record.offset >= self._from]

    def clear(self) -> None:
        """Discards the buffered records."""
        self._batches.clear()
        self._records = []
        self._given = 0
        self.bytes = 0

    def seek(self, offset: int) -> None:
        """Discards the buffered records and continues at `offset`."""
        self.clear()
        self.next = self._from = offset


def damaged(partition: TopicPartition, batch: protocol.Stored, error: Exception) -> BusError:
    """The error for a batch that cannot be decoded."""
    topic, number = partition
    return BusError(
        f"the log is damaged: cannot read {topic}:{number} from offset {batch.base_offset} to "
        f"{batch.last_offset} ({error}). Restore log.sqlite from a copy, or seek to "
        f"{batch.last_offset + 1} to skip these records"
    )


class _Doubt(NamedTuple):
    """A commit that got no reply in time, so it may or may not be stored.

    If the caller repeats the commit, the consumer waits for the same request again, so it is stored only once.
    """

    records: Sequence[NewRecord]
    state: State
    offsets: Mapping[TopicPartition, int]
    call: connection.Call


_NOTES = "\0notes"
"""Table with the metadata of committed offsets."""


class BaseConsumer:
    """Base class of the consumers of the embedded bus. It fetches records, commits, and reads state tables.

    Subclasses decide which partitions are read.
    """

    get_row_nowait = None

    def __init__(self, log: TopicCache, link: BrokerConnection, settings: Settings, *, group: str | None) -> None:
        self._log = log
        self._link = link
        self._settings = settings
        self._group = group
        self._number = 0
        self._buffers: dict[TopicPartition, Buffer] = {}
        self._by_id: dict[int, Buffer] = {}
        self._turns: deque[Buffer] = deque()
        self._asked = FetchState()
        self._arrived: asyncio.Future[None] | None = None
        self._error: BaseException | None = None
        self._doubts: list[_Doubt] = []
        """Commits without a reply. There can be several, because partitions may be committed concurrently."""
        self._noteless: set[TopicPartition] = set()
        """Partitions that this consumer committed without metadata."""

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._number:
            try:
                with contextlib.suppress(BusError):  # an owner that cannot be reached notices the closed connection
                    await self._link.call(protocol.Leave(consumer=self._number), protocol.Done)
            finally:
                self._link.detach(self._number)
                self._number = 0
                self._wake()  # ends a waiting fetch
        while self._doubts:
            self._link.forget(self._doubts.pop().call)
        for one in list(self._buffers.values()):
            self._drop(one)

    @property
    def standby_lag(self) -> None:
        """Always returns None. The embedded bus has no standby replicas, because all members read the same log."""

    def assignment(self) -> frozenset[TopicPartition]:
        return frozenset(self._buffers)

    async def fetch(self, *, records_max: int = 500, wait_s: float = 0.5) -> dict[TopicPartition, list[Record]]:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        while True:
            if self._error is not None:
                error, self._error = self._error, None
                raise error
            self._check_open()
            taken = self._take(records_max)
            self._pump()
            if taken:
                return taken
            left_s = deadline - loop.time()
            if left_s <= 0:
                return {}
            arrived = self._arrived = loop.create_future()
            timer = loop.call_later(left_s, _settle_future, arrived)
            try:
                await arrived
            finally:
                timer.cancel()

    def _check_open(self) -> None:
        if not self._number:
            raise errors.UsageError("the consumer is not open; use it inside `async with`")

    def _take(self, records_max: int) -> dict[TopicPartition, list[Record]]:
        taken: dict[TopicPartition, list[Record]] = {}
        for _ in range(len(self._turns)):
            one = self._turns[0]
            self._turns.rotate(-1)  # the partition served first comes last next time
            if one.paused or not one.active:
                continue
            try:
                records = one.take(records_max)
            except BusError:
                if taken:
                    break  # return the records taken so far first; this partition comes next
                raise
            if records:
                taken[one.partition] = records
                records_max -= len(records)
                if records_max <= 0:
                    break
        return taken

    def _pump(self) -> None:
        """Requests more records for the partitions that have little data in their buffers.

        Sends nothing if an earlier request already asks for the same records.
        """
        if not self._number:
            return
        wants = {
            one.id: one.next
            for one in self._turns
            if one.active and not one.paused and one.bytes < self._settings.fetch_bytes_max // 2
        }
        fetch = self._asked.fetch(self._number, wants, self._settings.fetch_bytes_max)
        if fetch is not None:
            self._link.post(fetch)

    def _again(self) -> None:
        """Abandons the fetch request that is waiting at the broker, and sends a new one."""
        self._asked.give_up()
        self._pump()

    def _wake(self) -> None:
        if self._arrived is not None:
            _settle_future(self._arrived)

    def pushed(self, message: protocol.Push) -> None:
        """Handles the broker's response to a fetch request: buffers the records.

        If the response is an error, the next call of the method `fetch` raises it.
        """
        if isinstance(message, protocol.Fetched):
            wants = self._asked.answered(message)
            if wants is not None:
                self._fetched(message.batches, wants)
            self._pump()
        elif isinstance(message, protocol.FetchFailed):
            self.failed(protocol.error(message.kind, message.message))

    def _fetched(self, batches: Sequence[protocol.Stored], wants: dict[int, int]) -> None:
        for batch in batches:
            one = self._by_id.get(batch.partition)
            # The partition's offset may have changed since this fetch, by a seek or an earlier response.
            if one is not None and one.active and wants.get(batch.partition) == one.next:
                one.add(batch)
                wants[batch.partition] = one.next
        self._wake()

    def reconnected(self) -> None:
        """Sends the unanswered fetch request again after a reconnect, to the process that now owns the log."""
        self._again()

    def failed(self, error: errors.SixfoldError) -> None:
        """Stores an error, which the next fetch raises."""
        self._asked.lost()
        self._error = error
        self._wake()

    def position(self, partition: TopicPartition) -> int:
        return self._owned(partition).position

    def take_deleted(self) -> Mapping[TopicPartition, Offsets]:
        found: dict[TopicPartition, Offsets] = {}
        for one in self._turns:
            if one.deleted is not None:
                found[one.partition], one.deleted = one.deleted, None
        return found

    def in_transaction(self) -> Mapping[TopicPartition, int]:
        return {}

    async def commit(
        self,
        *,
        records: Sequence[NewRecord] = (),
        state: State | None = None,
        offsets: Mapping[TopicPartition, int] | None = None,
        metadata: Mapping[TopicPartition, str] | None = None,
        atomic: bool = False,
    ) -> None:
        self._check_open()
        if self._group is None and (state or offsets):
            raise errors.UsageError("this consumer has no group to commit for; give `assign` a group")
        state, offsets, noted = state or {}, offsets or {}, metadata or {}
        validation.settle(state, offsets, noted)
        if not (records or state or offsets):
            return
        state = {**state, **self._note_rows(offsets, noted)}
        doubt = self._take_doubt(records, state, offsets) if self._doubts else None
        try:
            if doubt is not None:
                await self._link.again(doubt.call)
                self._noteless = self._noteless.union(offsets).difference(noted)
                return
            by_id: dict[int, int] = {}
            for partition, offset in offsets.items():
                by_id[await self._settled_id(partition)] = offset
            await self._log.write(
                records,
                consumer=self._fence(),
                group=self._group or "",
                state=[
                    protocol.State(table, number, key, value)
                    for (table, number), rows in state.items()
                    for key, value in rows.items()
                ],
                offsets=by_id,
                keep=True,
            )
            self._noteless = self._noteless.union(offsets).difference(noted)
        except connection.InDoubtError as error:
            self._doubts.append(_Doubt(records, state, offsets, error.call))
            raise

    def _note_rows(self, offsets: Mapping[TopicPartition, int], notes: Mapping[TopicPartition, str]) -> State:
        """Returns the table rows that store the metadata of an offset commit. `notes` has the text for each partition.

        The rows belong to an internal table, and are written in the same transaction as the offsets.
        """
        rows: dict[tuple[str, int], dict[bytes, bytes | None]] = {}
        for each in offsets:
            if notes.get(each) or each not in self._noteless:
                note = notes.get(each, "").encode() or None
                rows.setdefault((_NOTES, each.partition), {})[each.topic.encode()] = note
        return rows

    async def metadata(self, partition: TopicPartition) -> str:
        if self._group is None:
            return ""
        found = await self._row(_NOTES, partition.partition, partition.topic.encode())
        # The row outlives its offset if the topic is deleted.
        return found.decode() if found and partition in await self._log.committed(self._group) else ""

    def _take_doubt(
        self, records: Sequence[NewRecord], state: State, offsets: Mapping[TopicPartition, int]
    ) -> _Doubt | None:
        """Returns the earlier commit that got no reply and that the caller now repeats; None if there is none.

        A commit that is no repetition makes the consumer forget the earlier ones for the same partitions.
        """
        for index, doubt in enumerate(self._doubts):
            if doubt[:3] == (records, state, offsets):
                return self._doubts.pop(index)
        for doubt in [each for each in self._doubts if each.offsets.keys() & offsets.keys()]:
            self._doubts.remove(doubt)
            self._link.forget(doubt.call)
        return None

    def _fence(self) -> int:
        return 0

    async def _settled_id(self, partition: TopicPartition) -> int:
        return await self._log.partition_id(partition)

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        self._check_state(table, partition)
        return await self._row(table, partition, key)

    async def _row(self, table: str, partition: int, key: bytes) -> bytes | None:
        request = protocol.GetState(group=self._group or "", table=table, partition=partition, key=key)
        rows = (await self._link.call(request, protocol.Rows)).rows
        return rows[0][1] if rows else None

    async def scan_rows(self, table: str, partition: int) -> list[tuple[bytes, bytes]]:
        self._check_state(table, partition)
        rows, more = list[tuple[bytes, bytes]](), True
        while more:
            request = protocol.ScanState(
                group=self._group or "", table=table, partition=partition, after=rows[-1][0] if rows else None
            )
            reply = await self._link.call(request, protocol.Rows)
            rows += reply.rows
            more = reply.more
        return rows

    def _check_state(self, table: str, partition: int) -> None:
        validation.table(table)
        if self._group is None:
            raise errors.UsageError("this consumer has no group, so no state; give `assign` a group")
        if all(each.partition != partition for each in self._mine()):
            raise FencedError(f"partition {partition} of table {table!r} is not assigned to this consumer")

    def _mine(self) -> Collection[TopicPartition]:
        """The partitions whose state tables this consumer may read."""
        return self._buffers.keys()

    async def seek(self, partition: TopicPartition, offset: int) -> None:
        validation.offset(partition, offset)
        if partition not in self._buffers:
            raise FencedError(f"{partition.topic}:{partition.partition} is not assigned to this consumer")
        self._buffers[partition].seek(offset)
        self._again()

    def pause(self, partitions: Sequence[TopicPartition]) -> None:
        for partition in self._buffers.keys() & set(partitions):
            self._buffers[partition].paused = True

    def resume(self, partitions: Sequence[TopicPartition]) -> None:
        for partition in self._buffers.keys() & set(partitions):
            self._buffers[partition].paused = False
        self._pump()
        self._wake()

    def _owned(self, partition: TopicPartition) -> Buffer:
        found = self._buffers.get(partition)
        if found is None:
            raise errors.UsageError(
                f"{partition.topic}:{partition.partition} is not assigned to this consumer; see `assignment()`"
            )
        return found

    def _hold(self, one: Buffer) -> None:
        self._asked.drop(one.id)  # a waiting fetch of an earlier assignment does not count
        self._noteless.discard(one.partition)
        self._buffers[one.partition] = self._by_id[one.id] = one
        self._turns.append(one)

    def _drop(self, one: Buffer) -> None:
        one.active = False
        one.clear()
        self._by_id.pop(one.id, None)
        if self._buffers.get(one.partition) is one:
            del self._buffers[one.partition]
            self._turns.remove(one)


def _settle_future(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class PinnedConsumer(BaseConsumer):
    """A consumer that reads a fixed list of partitions, which the caller chooses instead of a consumer group."""

    def __init__(
        self,
        log: TopicCache,
        link: BrokerConnection,
        settings: Settings,
        *,
        partitions: Sequence[TopicPartition],
        start: Start,
        group: str | None,
    ) -> None:
        super().__init__(log, link, settings, group=group)
        self._partitions = partitions
        self._start = start

    async def __aenter__(self) -> Self:
        committed = {} if self._group is None else await self._log.committed(self._group)
        for partition in self._partitions:
            identity = await self._log.partition_id(partition)
            offset = committed.get(partition)
            if offset is None:
                offset = await self._begin(partition)
            else:
                start, end = await self._log.offsets(partition)
                offset = offset if offset <= end else start
            self._hold(Buffer(partition, identity, offset))
        self._number = self._link.attach(self)
        self._pump()
        return self

    def pushed(self, message: protocol.Push) -> None:
        super().pushed(message)
        if isinstance(message, protocol.Lost):
            for one in [self._by_id[identity] for identity in message.partitions if identity in self._by_id]:
                self._drop(one)
                self.failed(validation.unknown_topic(one.partition.topic))

    async def _begin(self, partition: TopicPartition) -> int:
        wanted = EARLIEST if partition.topic in self._start.whole else self._start
        if wanted.at == "timestamp":
            return await self._log.offset_at(partition, wanted.timestamp_ms)
        start, end = await self._log.offsets(partition)
        return end if wanted.at == LATEST.at else start
