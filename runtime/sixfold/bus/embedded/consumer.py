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
    Output,
    Record,
    Start,
    State,
    TopicPartition,
    compute_fetch_share_bytes,
    decode_outputs,
)
from sixfold.bus.embedded import connection, protocol, record_batch
from sixfold.bus.embedded.topic_cache import TopicCache

# Fetch state: the waiting fetch, and earlier ones that may still be answered.

_FETCHES_TRACKED_MAX = 8
"""Number of earlier fetches whose responses are still accepted."""


class FetchState:
    """Tracks the fetch requests of one consumer: the current one, and earlier ones that may still get a reply."""

    def __init__(self) -> None:
        self._token = 0
        self._positions_by_token: dict[int, dict[int, int]] = {}
        self._partitions: frozenset[int] = frozenset()

    def build_fetch(self, consumer: int, positions: Mapping[int, int], bytes_max: int) -> protocol.Fetch | None:
        """Creates a fetch request. `positions` maps each partition id to the next offset to read.

        Returns None if `positions` is empty, or if the pending fetch request already includes all these partitions.
        """
        if not positions or self._partitions.issuperset(positions):
            return None
        self._token += 1
        self._positions_by_token = {self._token: dict(positions)} | {
            token: old_positions
            for token, old_positions in self._positions_by_token.items()
            if token > self._token - _FETCHES_TRACKED_MAX
        }
        self._partitions = frozenset(positions)
        return protocol.Fetch(
            consumer=consumer, token=self._token, positions=list(positions.items()), bytes_max=bytes_max
        )

    def complete(self, response: protocol.Fetched) -> dict[int, int] | None:
        """Marks a fetch as answered. Returns the offsets that it had requested, by partition id.

        Returns None if the response must be ignored, because the fetch was given up.
        """
        if response.token == self._token:
            self._partitions = frozenset()
        return self._positions_by_token.pop(response.token, None)

    def drop(self, partition: int) -> None:
        """Marks `partition` as not requested, so that the next fetch asks for it again, from its new offset."""
        self._partitions -= {partition}

    def clear_pending(self) -> None:
        """Notes that the waiting fetch will get no response, so that a new fetch can be sent."""
        self._partitions = frozenset()

    def cancel_all(self) -> None:
        """Abandons all fetches that were sent. Their responses will be ignored."""
        self._positions_by_token.clear()
        self.clear_pending()


# Records of one partition that were fetched but not returned yet.


class PartitionBuffer:
    """Fetched batches of a partition. They are decoded when their records are needed."""

    def __init__(self, partition: TopicPartition, partition_id: int, offset: int) -> None:
        self.partition = partition
        self.id = partition_id
        self.next_offset = offset
        """Next offset to fetch."""
        self.bytes = 0
        """Size of the buffered batches, encoded."""
        self.paused = False
        self.active = True
        """False while the partition is being assigned or revoked. Nothing is fetched or returned then."""
        self.revoking = False
        self.is_announced = False
        """Whether the listener's `on_assigned` was called for the partition."""
        self._batches: deque[protocol.StoredBatch] = deque()
        self._records: list[Record] = []
        """The decoded records that were not returned yet."""
        self._start_offset = offset
        self.deleted: Offsets | None = None
        """Offsets that retention deleted before they were fetched."""

    @property
    def position(self) -> int:
        """Offset of the next record to return, or to fetch if none is buffered."""
        if self._records:
            return self._records[0].offset
        return max(self._batches[0].base_offset, self._start_offset) if self._batches else self.next_offset

    def add(self, batch: protocol.StoredBatch) -> None:
        """Adds a fetched batch to the buffer. Ignores the batch if it ends before the next offset to fetch."""
        if batch.last_offset >= self.next_offset:
            if not batch.payload:  # retention deleted everything up to there
                first = self.next_offset if self.deleted is None else self.deleted.start
                self.deleted = Offsets(first, batch.last_offset + 1)
            self._batches.append(batch)
            self.bytes += len(batch.payload)
            self.next_offset = batch.last_offset + 1

    def take(self, records_max: int) -> list[Record]:
        """Returns up to `records_max` records in order.

        Raises BusError for a damaged batch, each time it is reached.
        """
        records: list[Record] = []
        while len(records) < records_max:
            if not self._records:
                if not self._batches:
                    break
                try:
                    self._decode(self._batches[0])
                except msgspec.DecodeError as error:
                    if records:
                        break  # the batch stays the next one, so that the damage is not skipped
                    raise corrupt_batch_error(self.partition, self._batches[0], error) from error
                self._batches.popleft()
                continue
            capacity = records_max - len(records)
            records += self._records[:capacity]
            del self._records[:capacity]
        return records

    def _decode(self, batch: protocol.StoredBatch) -> None:
        self._records = (
            record_batch.decode_records(batch.payload, batch.base_offset, self.partition) if batch.payload else []
        )
        self.bytes -= len(batch.payload)
        if batch.base_offset < self._start_offset:
            self._records = [record for record in self._records if record.offset >= self._start_offset]

    def clear(self) -> None:
        """Discards the buffered records."""
        self._batches.clear()
        self._records = []
        self.bytes = 0

    def seek(self, offset: int) -> None:
        """Discards the buffered records and continues at `offset`."""
        self.clear()
        self.next_offset = self._start_offset = offset


def corrupt_batch_error(partition: TopicPartition, batch: protocol.StoredBatch, error: Exception) -> BusError:
    """The error for a batch that cannot be decoded."""
    topic, partition_index = partition
    return BusError(
        f"the log is damaged: cannot read {topic}:{partition_index} from offset {batch.base_offset} to "
        f"{batch.last_offset} ({error}). Restore log.sqlite from a copy, or seek to "
        f"{batch.last_offset + 1} to skip these records"
    )


class _InDoubtCommit(NamedTuple):
    """A commit that got no reply in time, so it may or may not be stored.

    If the caller repeats the commit, the consumer waits for the same request again, so it is stored only once.
    """

    records: Sequence[NewRecord]
    state: State
    offsets: Mapping[TopicPartition, int]
    call: connection.PendingCall


async def read_row(
    broker: connection.BrokerConnection, group: str, table: str, partition: int, key: bytes
) -> bytes | None:
    """Returns the committed row with `key`, or None."""
    request = protocol.GetState(group=group, table=table, partition=partition, key=key)
    rows = (await broker.call(request, protocol.Rows)).rows
    return rows[0][1] if rows else None


async def scan_state(broker: connection.BrokerConnection, request: protocol.ScanState) -> list[tuple[bytes, bytes]]:
    """Returns all rows that `request` selects. The broker sends them in pages."""
    rows = list[tuple[bytes, bytes]]()
    has_more = True
    while has_more and len(rows) != request.limit:
        start = rows[-1][0] + b"\0" if rows else request.start
        limit = None if request.limit is None else request.limit - len(rows)
        reply = await broker.call(msgspec.structs.replace(request, start=start, limit=limit), protocol.Rows)
        rows += reply.rows
        has_more = reply.has_more
    return rows


class BaseConsumer:
    """Base class of the consumers of the embedded bus. It fetches records, commits, and reads state tables.

    Subclasses decide which partitions are read.
    """

    get_row_nowait = None

    def __init__(self, topic_cache: TopicCache, group: str | None) -> None:
        self._topic_cache = topic_cache
        self._connection = topic_cache.connection
        self._settings = topic_cache.settings
        self._group = group
        self._consumer_id = 0
        self._buffers: dict[TopicPartition, PartitionBuffer] = {}
        self._by_id: dict[int, PartitionBuffer] = {}
        self._round_robin: deque[PartitionBuffer] = deque()
        self._fetch_state = FetchState()
        self._waiter: asyncio.Future[None] | None = None
        self._error: BaseException | None = None
        self._in_doubt_commits: list[_InDoubtCommit] = []
        """Commits without a reply. There can be several, because partitions may be committed concurrently."""
        self._without_metadata: set[TopicPartition] = set()
        """Partitions that this consumer committed without metadata."""

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._consumer_id:
            try:
                with contextlib.suppress(BusError):  # an owner that cannot be reached notices the closed connection
                    await self._connection.call(protocol.Leave(consumer=self._consumer_id), protocol.Done)
            finally:
                self._connection.detach(self._consumer_id)
                self._consumer_id = 0
                self._wake()  # ends a waiting fetch
        while self._in_doubt_commits:
            self._connection.forget(self._in_doubt_commits.pop().call)
        for buffer in list(self._buffers.values()):
            self._remove_buffer(buffer)

    def pace_fetches(self, interval_s: float) -> None:
        """Has no effect, because a fetch from the embedded bus is cheap."""

    @property
    def standby_lag(self) -> None:
        """Always returns None. The embedded bus has no standby replicas, because all members read the same log."""

    @property
    def is_transferring(self) -> bool:
        """Always returns False. The embedded bus has neither quotas nor slow connections."""
        return False

    @property
    def throttled_s(self) -> float:
        return 0.0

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
            records = self._take(records_max)
            self._request_more()
            if records:
                return records
            remaining_s = deadline - loop.time()
            if remaining_s <= 0:
                return {}
            waiter = self._waiter = loop.create_future()
            timer = loop.call_later(remaining_s, _resolve_future, waiter)
            try:
                await waiter
            finally:
                timer.cancel()

    def _check_open(self) -> None:
        if not self._consumer_id:
            raise errors.UsageError("the consumer is not open; use it inside `async with`")

    def _take(self, records_max: int) -> dict[TopicPartition, list[Record]]:
        records_by_partition: dict[TopicPartition, list[Record]] = {}
        for _ in range(len(self._round_robin)):
            buffer = self._round_robin[0]
            self._round_robin.rotate(-1)  # the partition served first comes last next time
            if buffer.paused or not buffer.active:
                continue
            try:
                records = buffer.take(records_max)
            except BusError:
                if records_by_partition:
                    break  # return the records taken so far first; this partition comes next
                raise
            if records:
                records_by_partition[buffer.partition] = records
                records_max -= len(records)
                if records_max <= 0:
                    break
        return records_by_partition

    def _request_more(self) -> None:
        """Requests more records for the partitions that have little data in their buffers.

        Sends nothing if an earlier request already asks for the same records.
        """
        if not self._consumer_id:
            return
        partition_count = max(len(self._round_robin), 1)
        share_bytes = self._settings.fetch_bytes_max // 2 // partition_count
        positions = {
            buffer.id: buffer.next_offset
            for buffer in self._round_robin
            if buffer.active and not buffer.paused and buffer.bytes <= share_bytes
        }
        # One partition may get the whole response.
        bytes_max = min(self._settings.fetch_bytes_max, compute_fetch_share_bytes(partition_count))
        fetch = self._fetch_state.build_fetch(self._consumer_id, positions, bytes_max)
        if fetch is not None:
            self._connection.post(fetch)

    def _restart_fetch(self) -> None:
        """Abandons the fetch request that is waiting at the broker, and sends a new one."""
        self._fetch_state.cancel_all()
        self._request_more()

    def _wake(self) -> None:
        if self._waiter is not None:
            _resolve_future(self._waiter)

    def on_message(self, message: protocol.Push) -> None:
        """Handles the broker's response to a fetch request: buffers the records.

        If the response is an error, the next call of the method `fetch` raises it.
        """
        if isinstance(message, protocol.Fetched):
            positions = self._fetch_state.complete(message)
            if positions is not None:
                self._on_fetched(message.batches, positions)
            self._request_more()
        elif isinstance(message, protocol.FetchFailed):
            self.on_error(protocol.decode_error(message.kind, message.message))

    def _on_fetched(self, batches: Sequence[protocol.StoredBatch], positions: dict[int, int]) -> None:
        for batch in batches:
            buffer = self._by_id.get(batch.partition)
            # The partition's offset may have changed since this fetch, by a seek or an earlier response.
            if buffer is not None and buffer.active and positions.get(batch.partition) == buffer.next_offset:
                buffer.add(batch)
                positions[batch.partition] = buffer.next_offset
        self._wake()

    def on_reconnect(self) -> None:
        """Sends the unanswered fetch request again after a reconnect, to the process that now owns the log."""
        self._restart_fetch()

    def on_error(self, error: errors.SixfoldError) -> None:
        """Stores an error, which the next fetch raises."""
        self._fetch_state.clear_pending()
        self._error = error
        self._wake()

    def position(self, partition: TopicPartition) -> int:
        return self._get_buffer(partition).position

    async def pop_truncations(self) -> Mapping[TopicPartition, int]:
        return {}

    def pop_deleted_ranges(self) -> Mapping[TopicPartition, Offsets]:
        deleted_ranges: dict[TopicPartition, Offsets] = {}
        for buffer in self._round_robin:
            if buffer.deleted is not None:
                deleted_ranges[buffer.partition], buffer.deleted = buffer.deleted, None
        return deleted_ranges

    def in_transaction(self) -> Mapping[TopicPartition, int]:
        return {}

    async def commit(
        self,
        *,
        records: Sequence[Output] = (),
        state: State | None = None,
        offsets: Mapping[TopicPartition, int] | None = None,
        metadata: Mapping[TopicPartition, str] | None = None,
        atomic: bool = False,
        sources: Collection[TopicPartition] = (),
        state_first: bool = False,
    ) -> None:
        self._check_open()
        new_records = decode_outputs(records)
        if self._group is None and (state or offsets):
            raise errors.UsageError("this consumer has no group to commit for; give `assign` a group")
        state = state or {}
        offsets = offsets or {}
        offset_metadata = metadata or {}
        validation.check_commit(state, offsets, offset_metadata)
        if not (records or state or offsets):
            return
        state = {**state, **self._build_metadata_rows(offsets, offset_metadata)}
        in_doubt = self._pop_in_doubt_commit(new_records, state, offsets) if self._in_doubt_commits else None
        try:
            if in_doubt is not None:
                await self._connection.resume_waiting(in_doubt.call)
                self._without_metadata = self._without_metadata.union(offsets).difference(offset_metadata)
                return
            by_id: dict[int, int] = {}
            for partition, offset in offsets.items():
                by_id[await self._get_commit_partition_id(partition)] = offset
            source_ids = [await self._get_commit_partition_id(partition) for partition in sources]
            await self._topic_cache.write(
                new_records,
                consumer=self._get_fencing_id(),
                group=self._group or "",
                state=[
                    protocol.StateRow(table, partition_index, key, value)
                    for (table, partition_index), rows in state.items()
                    for key, value in rows.items()
                ],
                offsets=by_id,
                sources=source_ids,
                keep_after_timeout=True,
            )
            self._without_metadata = self._without_metadata.union(offsets).difference(offset_metadata)
        except connection.InDoubtError as error:
            self._in_doubt_commits.append(_InDoubtCommit(new_records, state, offsets, error.call))
            raise

    def _build_metadata_rows(
        self, offsets: Mapping[TopicPartition, int], metadata: Mapping[TopicPartition, str]
    ) -> State:
        """Returns the table rows that store the metadata of an offset commit. `metadata` has the text for each partition.

        The rows belong to an internal table, and are written in the same transaction as the offsets.
        """
        rows: dict[tuple[str, int], dict[bytes, bytes | None]] = {}
        for partition in offsets:
            if metadata.get(partition) or partition not in self._without_metadata:
                encoded_metadata = metadata.get(partition, "").encode() or None
                rows.setdefault((protocol.OFFSET_METADATA_TABLE, partition.partition), {})[partition.topic.encode()] = (
                    encoded_metadata
                )
        return rows

    async def metadata(self, partition: TopicPartition) -> str:
        if self._group is None:
            return ""
        encoded_metadata = await read_row(
            self._connection, self._group, protocol.OFFSET_METADATA_TABLE, partition.partition, partition.topic.encode()
        )
        # The row outlives its offset if the topic is deleted.
        return (
            encoded_metadata.decode()
            if encoded_metadata and partition in await self._topic_cache.committed(self._group)
            else ""
        )

    def _pop_in_doubt_commit(
        self, records: Sequence[NewRecord], state: State, offsets: Mapping[TopicPartition, int]
    ) -> _InDoubtCommit | None:
        """Returns the earlier commit that got no reply and that the caller now repeats; None if there is none.

        A commit that is no repetition makes the consumer forget the earlier ones for the same partitions.
        """
        for index, in_doubt in enumerate(self._in_doubt_commits):
            if in_doubt[:3] == (records, state, offsets):
                return self._in_doubt_commits.pop(index)
        for in_doubt in [commit for commit in self._in_doubt_commits if commit.offsets.keys() & offsets.keys()]:
            self._in_doubt_commits.remove(in_doubt)
            self._connection.forget(in_doubt.call)
        return None

    def _get_fencing_id(self) -> int:
        return 0

    async def _get_commit_partition_id(self, partition: TopicPartition) -> int:
        return await self._topic_cache.get_partition_id(partition)

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        self._check_state(table, partition)
        return await read_row(self._connection, self._group or "", table, partition, key)

    async def scan_rows(
        self, table: str, partition: int, *, start: bytes = b"", end: bytes | None = None, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        self._check_state(table, partition)
        group = self._group or ""
        request = protocol.ScanState(group=group, table=table, partition=partition, start=start, end=end, limit=limit)
        return await scan_state(self._connection, request)

    def _check_state(self, table: str, partition: int) -> None:
        validation.check_table_name(table)
        if self._group is None:
            raise errors.UsageError("this consumer has no group, so no state; give `assign` a group")
        if all(assigned.partition != partition for assigned in self._get_state_partitions()):
            raise FencedError(f"partition {partition} of table {table!r} is not assigned to this consumer")

    def _get_state_partitions(self) -> Collection[TopicPartition]:
        """The partitions whose state tables this consumer may read."""
        return self._buffers.keys()

    async def seek(self, partition: TopicPartition, offset: int) -> None:
        validation.check_offset(partition, offset)
        if partition not in self._buffers:
            raise FencedError(f"{partition.topic}:{partition.partition} is not assigned to this consumer")
        self._buffers[partition].seek(offset)
        self._restart_fetch()

    def pause(self, partitions: Sequence[TopicPartition]) -> None:
        for partition in self._buffers.keys() & set(partitions):
            self._buffers[partition].paused = True

    def resume(self, partitions: Sequence[TopicPartition]) -> None:
        for partition in self._buffers.keys() & set(partitions):
            self._buffers[partition].paused = False
        self._request_more()
        self._wake()

    def _get_buffer(self, partition: TopicPartition) -> PartitionBuffer:
        buffer = self._buffers.get(partition)
        if buffer is None:
            raise errors.UsageError(
                f"{partition.topic}:{partition.partition} is not assigned to this consumer; see `assignment()`"
            )
        return buffer

    def _add_buffer(self, buffer: PartitionBuffer) -> None:
        self._fetch_state.drop(buffer.id)  # a waiting fetch of an earlier assignment does not count
        self._without_metadata.discard(buffer.partition)
        self._buffers[buffer.partition] = self._by_id[buffer.id] = buffer
        self._round_robin.append(buffer)

    def _remove_buffer(self, buffer: PartitionBuffer) -> None:
        buffer.active = False
        buffer.clear()
        self._by_id.pop(buffer.id, None)
        if self._buffers.get(buffer.partition) is buffer:
            del self._buffers[buffer.partition]
            self._round_robin.remove(buffer)


def _resolve_future(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class PinnedConsumer(BaseConsumer):
    """A consumer that reads a fixed list of partitions, which the caller chooses instead of a consumer group."""

    def __init__(
        self, topic_cache: TopicCache, partitions: Sequence[TopicPartition], start: Start, group: str | None
    ) -> None:
        super().__init__(topic_cache, group)
        self._partitions = partitions
        self._start = start

    async def __aenter__(self) -> Self:
        committed = {} if self._group is None else await self._topic_cache.committed(self._group)
        for partition in self._partitions:
            partition_id = await self._topic_cache.get_partition_id(partition)
            offset = committed.get(partition)
            if offset is None:
                offset = await self._find_start_offset(partition)
            else:
                start, end = await self._topic_cache.offsets(partition)
                offset = offset if offset <= end else start
            self._add_buffer(PartitionBuffer(partition, partition_id, offset))
        self._consumer_id = self._connection.attach(self)
        self._request_more()
        return self

    def on_message(self, message: protocol.Push) -> None:
        super().on_message(message)
        if isinstance(message, protocol.Lost):
            for buffer in [
                self._by_id[partition_id] for partition_id in message.partitions if partition_id in self._by_id
            ]:
                self._remove_buffer(buffer)
                self.on_error(validation.unknown_topic_error(buffer.partition.topic))

    async def _find_start_offset(self, partition: TopicPartition) -> int:
        start_policy = EARLIEST if partition.topic in self._start.from_beginning else self._start
        if start_policy.at == "timestamp":
            return await self._topic_cache.offset_at(partition, start_policy.timestamp_ms)
        start, end = await self._topic_cache.offsets(partition)
        return end if start_policy.at == LATEST.at else start
