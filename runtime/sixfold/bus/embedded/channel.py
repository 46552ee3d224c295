"""The `Channel` of the embedded bus: a connection with low delay that reads one partition and writes to any.

Once a channel has written, it has a datagram socket for the partition that it reads. Other channels send records
directly to this socket, bypassing the process that owns the log. If the socket is missing or full, the records arrive
through the log. So the socket only saves time.

- `store` sends a batch to the sockets of its partitions, and to the log's owner. The batch carries the offset that the
  writer expects it to get. The reader accepts it only if it follows the previous batch without a gap. The owner then
  does not send it to the reader again, unless it got another offset.
- `send` sends a record that replaces the previous one, so the log does not need all of them. Only the newest one is
  stored every `Settings.reply_flush_delay_s`.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import math
import mmap
import os
import secrets
import socket
import struct
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self

import msgspec

from sixfold import clock as clocks
from sixfold import errors, platform
from sixfold.bus import validation
from sixfold.bus.base import BusError, NewRecord, Record, TopicPartition
from sixfold.bus.embedded import Settings, consumer, get_socket_path, protocol, record_batch
from sixfold.bus.embedded.client import TopicCache
from sixfold.bus.embedded.connection import BrokerConnection

RECORDS_MAX = 500
"""Maximum records that `receive` returns, and that are kept from the socket until then."""
REPLY_BYTES_MAX = 2048
"""Larger replies go through the log."""
BATCH_BYTES_MAX = 256 * 1024
"""Larger batches go through the log."""
_HEADER = struct.Struct(">qq?")


class DatagramHeader(NamedTuple):
    """Header of a datagram in which a writer sends records directly to a reader. The encoded records follow it."""

    offset: int
    """Offset that the writer expects the first record to get."""
    sequence: int
    """Number of that record among all that the writer has stored in the partition. Each writer starts at random."""
    predecessors_stored: bool
    """Whether the writer's earlier records are in the log, and so before `offset`."""


_REPLY_HEADER = DatagramHeader(-1, 0, predecessors_stored=False)


class Inbox:
    """A datagram socket on which the reader of a partition receives records directly from their writers.

    If several readers (`Channel` objects) read the same partition, only one of them has the socket. A reader can also
    write records, and the reader that wrote most recently gets the socket.
    """

    def __init__(self, directory: Path, on_datagram: Callable[[DatagramHeader, bytes], None]) -> None:
        self._directory = directory
        self._path = directory
        self._on_datagram = on_datagram
        self._socket: socket.socket | None = None
        self._inode = 0
        self._buffer = mmap.mmap(-1, _HEADER.size + BATCH_BYTES_MAX, mmap.MAP_PRIVATE)  # takes memory only where used

    def claim(self, partition: int) -> None:
        """Opens the socket on which writers send records of `partition` directly, unless it is already open here.

        Errors are ignored: without the socket, the records arrive more slowly, through the log.
        """
        if self.is_claimed():
            return
        self.close()
        with contextlib.suppress(OSError, BusError), contextlib.ExitStack() as cleanup:
            self._path = get_inbox_path(self._directory, partition)
            sock = cleanup.enter_context(_open_datagram_socket())
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * BATCH_BYTES_MAX)  # the default of macOS is 4 KiB
            self._path.unlink(missing_ok=True)
            platform.bind_private(sock, self._path)
            self._inode = self._path.stat().st_ino
            asyncio.get_running_loop().add_reader(sock.fileno(), self.read)
            self._socket = sock
            cleanup.pop_all()

    def is_claimed(self) -> bool:
        """Whether this inbox is open, and no other inbox has replaced its socket file since it was opened."""
        try:
            return self._socket is not None and self._path.stat().st_ino == self._inode
        except OSError:
            return False

    def read(self) -> None:
        """Reads the datagrams that wait in the socket, and passes each one to the inbox's callback."""
        if self._socket is None:
            return
        try:
            for _ in range(RECORDS_MAX):
                if (size := self._socket.recv_into(self._buffer)) > _HEADER.size:
                    self._on_datagram(
                        DatagramHeader(*_HEADER.unpack_from(self._buffer)), self._buffer[_HEADER.size : size]
                    )
        except BlockingIOError:
            pass

    def close(self) -> None:
        """Closes the socket, and removes its file unless another inbox has replaced it."""
        if self._socket is None:
            return
        if self.is_claimed():
            with contextlib.suppress(OSError):
                self._path.unlink()
        self.read()
        asyncio.get_running_loop().remove_reader(self._socket.fileno())
        self._socket.close()
        self._socket = None


def _open_datagram_socket() -> socket.socket:
    datagram_socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    datagram_socket.setblocking(False)
    return datagram_socket


class Outbox:
    """Sends encoded records as datagrams directly to the reader of their partition, bypassing the log."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._sockets: dict[int, tuple[socket.socket, bytes]] = {}
        """A socket and an address for each partition. Unread datagrams count against the socket that sent them, so a
        stopped reader would fill a shared one."""

    def send(self, partition: int, header: DatagramHeader, payload: bytes) -> bool:
        """Sends a datagram to the reader of `partition` without waiting. Returns whether the datagram was accepted."""
        try:
            if partition not in self._sockets:
                address = os.fsencode(get_inbox_path(self._directory, partition))
                self._sockets[partition] = _open_datagram_socket(), address
                self._sockets[partition][0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * BATCH_BYTES_MAX)
            sock, address = self._sockets[partition]
            sock.sendmsg((_HEADER.pack(*header), payload), (), 0, address)
        except (OSError, BusError):
            return False
        return True

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1][0].close()


def get_inbox_path(directory: Path, partition: int) -> Path:
    """Returns the path of the socket that receives the records of `partition`. Raises BusUnavailableError."""
    return get_socket_path(directory, f"channel-{partition}")


class EmbeddedChannel:
    """The `Channel` of the embedded bus: reads one partition and writes to any, with low delay.

    Writes do not wait for the disk. A large batch for several partitions is stored only once. A reader gets records
    from the log, and also directly from writers. It buffers about `Settings.fetch_bytes_max` from each of the two.
    """

    def __init__(
        self,
        topic_cache: TopicCache,
        connection: BrokerConnection,
        settings: Settings,
        partition: TopicPartition,
        offset: int | None,
    ) -> None:
        self._topic_cache = topic_cache
        self._connection = connection
        self._settings = settings
        self._partition = partition
        self._offset = offset
        self._consumer_id = self._partition_id = 0
        self._next_offset = 0
        """Next offset to fetch."""
        self._unconfirmed: dict[int, bytes] = {}
        """Payloads that came directly and that the log has not confirmed yet, by their expected offset."""
        self._unconfirmed_end = 0
        """Expected offset after the last of them."""
        self._unconfirmed_sequence = -1
        """`DatagramHeader.sequence` of the batch that follows the last of them."""
        self._direct_bytes = 0
        """Bytes that came directly since `receive` last returned."""
        self._direct = False
        """Whether the owner may leave out of the current fetch what comes directly."""
        self._sequences: dict[int, int] = collections.defaultdict(lambda: secrets.randbits(62))
        """Next `DatagramHeader.sequence`, by partition."""
        self._stored_positions: dict[int, tuple[int, int]] = {}
        """Sequence and offset after the last batch that the owner has stored, by partition."""
        self._token = 0
        self._fetch_bytes = 0
        """Bytes that the current fetch may still bring; 0 or less if there is no fetch."""
        self._records: list[Record] = []
        self._error: errors.SixfoldError | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._count = 1
        """Number of records for which `receive` waits."""
        self._deadline_s = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf
        self._inbox = Inbox(connection.directory, self._on_datagram)
        self._claimed_s = -math.inf
        self._outbox = Outbox(connection.directory)
        self._last_sent: protocol.Forward | None = None
        """The last record passed to `send`."""
        self._stored_s = -math.inf
        self._store_timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        start, end = await self._topic_cache.offsets(self._partition)
        self._partition_id = await self._topic_cache.get_partition_id(self._partition)
        offset = end if self._offset is None else self._offset
        self._next_offset = offset if start <= offset <= end else start
        self._consumer_id = self._connection.attach(self)
        self._fetch()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        consumer_id, self._consumer_id = self._consumer_id, 0
        if not consumer_id:
            return
        if self._store_timer is not None:
            self._store_last()
        if self._timer is not None:
            self._timer.cancel()
        self._inbox.close()
        self._outbox.close()
        self._wake()
        try:
            with contextlib.suppress(BusError):  # an owner that cannot be reached notices the closed connection
                await self._connection.call(protocol.Leave(consumer=consumer_id), protocol.Done)
        finally:
            self._connection.detach(consumer_id)

    # -- reading ---------------------------------------------------------------------------------------------------

    async def receive(self, *, wait_s: float, count: int = 1) -> list[Record]:
        if not self._consumer_id:
            raise errors.UsageError("the channel is not open; use it inside `async with`")
        self._count = min(count, RECORDS_MAX)
        if len(self._records) < self._count and self._error is None:
            await self._wait(wait_s)
        if self._error is not None and not self._records:
            error, self._error = self._error, None
            raise error
        records, self._records = self._records[:RECORDS_MAX], self._records[RECORDS_MAX:]
        if not self._records:
            self._direct_bytes = 0
        return records

    def _wait(self, wait_s: float) -> asyncio.Future[None]:
        if self._fetch_bytes <= 0:
            self._fetch()
        self._deadline_s = self._loop.time() + wait_s
        # A timer for each call would cost as much as the rest of it. So an earlier one stays, and sets the next one.
        if self._deadline_s < self._timer_s:
            self._set_timer()
        self._waiter = self._loop.create_future()
        return self._waiter

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = self._deadline_s
        self._timer = self._loop.call_at(self._timer_s, self._on_timer)

    def _on_timer(self) -> None:
        if self._deadline_s > self._timer_s:
            self._set_timer()
        else:
            self._timer, self._timer_s = None, math.inf
            if self._direct and not self._inbox.is_claimed():
                self._drop_fetch()  # the owner may have left out what another channel got
            self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _fetch(self, *, direct: bool = False) -> None:
        self._token += 1
        self._direct = direct
        self._fetch_bytes = self._settings.fetch_bytes_max
        self._connection.post(
            protocol.Fetch(
                consumer=self._consumer_id,
                token=self._token,
                positions=[(self._partition_id, self._next_offset)],
                bytes_max=self._fetch_bytes,
                stream=True,
                direct=direct,
            )
        )

    def _drop_fetch(self) -> None:
        self._token += 1
        self._fetch_bytes, self._direct = 0, False

    def _on_fetched(self, batches: Sequence[protocol.StoredBatch]) -> None:
        for batch in batches:
            skipped_to = batch.base_offset if batch.payload else batch.last_offset + 1
            if self._direct and skipped_to > max(self._next_offset, self._unconfirmed_end):
                self._drop_fetch()  # another channel got what the owner left out
                break
            self._fetch_bytes -= len(batch.payload)
            is_new = batch.payload and batch.payload != self._unconfirmed.get(batch.base_offset)
            try:
                records = (
                    record_batch.decode_records(batch.payload, batch.base_offset, self._partition) if is_new else []
                )
            except msgspec.DecodeError as error:
                self.on_error(
                    consumer.corrupt_batch_error(self._partition, batch, error)
                )  # the batch stays the next one
                return
            if batch.base_offset < self._next_offset:
                records = [record for record in records if record.offset >= self._next_offset]
            self._records += records
            self._next_offset = batch.last_offset + 1
        if self._unconfirmed:
            self._unconfirmed = {
                offset: payload for offset, payload in self._unconfirmed.items() if offset >= self._next_offset
            }
        self._wake_or_fetch()

    def _on_datagram(self, header: DatagramHeader, payload: bytes) -> None:
        """Handles a datagram that came directly from its sender instead of through the broker.

        Keeps the datagram's records if they are the next ones that the reader expects.
        """
        if header == _REPLY_HEADER:
            if len(self._records) < RECORDS_MAX:  # otherwise the reader gets the newest replies from the log
                self._enqueue_records(payload, -1)
        elif (
            self._is_next(header)
            and self._direct_bytes < self._settings.fetch_bytes_max
            and (count := self._enqueue_records(payload, self._next_offset - 1))
        ):
            self._unconfirmed[header.offset] = payload
            self._unconfirmed_end, self._unconfirmed_sequence = header.offset + count, header.sequence + count
            self._direct_bytes += len(payload)
            if self._consumer_id and not self._direct:
                self._fetch(direct=True)
        elif self._direct:
            self._drop_fetch()  # the next fetch brings this batch too
        self._wake_or_fetch()

    def _is_next(self, header: DatagramHeader) -> bool:
        """Whether the batch with `header` is the next one in order, so that no earlier batch is missing.

        Comparing offsets is not enough if the partition has several writers.
        """
        if header.offset != max(self._next_offset, self._unconfirmed_end):
            return False
        return header.sequence == self._unconfirmed_sequence or (
            header.predecessors_stored and header.offset == self._next_offset
        )

    def _enqueue_records(self, payload: bytes, offset: int) -> int:
        """Decodes the records of a datagram and queues them for `receive`. Each one gets `offset`.

        Returns the number of records; 0 if the payload is damaged.
        """
        try:
            entries = record_batch.decode_entries(payload, 0)
        except msgspec.DecodeError:
            return 0
        topic, partition = self._partition
        records = [
            Record(topic, partition, offset, ms, key, value, headers) for _, (key, value, ms, headers) in entries
        ]
        self._records += records
        return len(records)

    def _wake_or_fetch(self) -> None:
        if len(self._records) >= self._count:
            self._wake()
        elif self._consumer_id and self._fetch_bytes <= 0 and self._waiter is not None and not self._waiter.done():
            self._fetch()

    # -- writing ---------------------------------------------------------------------------------------------------

    def _claim(self) -> None:
        if self._consumer_id and (now_s := self._loop.time()) >= self._claimed_s + self._settings.reply_flush_delay_s:
            self._claimed_s = now_s
            self._inbox.claim(self._partition_id)

    async def store(self, records: Sequence[NewRecord], partitions: Sequence[int]) -> None:
        self._claim()
        await self._topic_cache.retry_if_stale(lambda: self._store(records, partitions))

    async def _store(self, records: Sequence[NewRecord], partitions: Sequence[int]) -> None:
        forward = await self._build_forward(records, partitions)
        payload, ends = forward.batch.payload, []
        for partition_id in forward.partitions:
            sequence = self._sequences[partition_id]
            self._sequences[partition_id] = end = sequence + len(records)
            ends.append(end)
            if partition_id in self._stored_positions and len(payload) <= BATCH_BYTES_MAX:
                stored_sequence, stored_offset = self._stored_positions[partition_id]
                header = DatagramHeader(
                    stored_offset + sequence - stored_sequence, sequence, sequence == stored_sequence
                )
                if self._outbox.send(partition_id, header, payload):
                    forward.direct[partition_id] = header.offset
        try:
            bases = (await self._connection.call(forward, protocol.Written)).bases
        except BaseException:
            self._stored_positions.clear()  # while the log rejects batches, readers must not get ahead of it
            raise
        for partition_id, end, base in zip(forward.partitions, ends, bases, strict=True):
            self._stored_positions[partition_id] = end, base + len(records)

    async def send(self, record: NewRecord) -> None:
        assert record.partition is not None
        self._claim()
        forward = await self._build_forward([record], [record.partition])
        if (
            self._store_timer is not None
            and self._last_sent is not None
            and self._last_sent.partitions != forward.partitions
        ):
            self._store_last()  # the new record does not replace it
        self._last_sent, payload = forward, forward.batch.payload
        due_s = self._stored_s + self._settings.reply_flush_delay_s
        if (
            self._loop.time() >= due_s
            or len(payload) > REPLY_BYTES_MAX
            or not self._outbox.send(forward.partitions[0], _REPLY_HEADER, payload)
        ):
            self._store_last()
        elif self._store_timer is None:
            self._store_timer = self._loop.call_at(due_s, self._store_last)

    def _store_last(self) -> None:
        if self._store_timer is not None:
            self._store_timer.cancel()
            self._store_timer = None
        if self._last_sent is not None:
            self._stored_s = self._loop.time()
            self._connection.post(self._last_sent)

    async def _build_forward(self, records: Sequence[NewRecord], partitions: Sequence[int]) -> protocol.Forward:
        topic = await self._topic_cache.get_topic(records[0].topic)
        if max(partitions) < len(topic.partitions):
            partition_ids = [topic.partitions[partition] for partition in partitions]
        else:  # it may have more partitions meanwhile
            partition_ids = [
                await self._topic_cache.get_partition_id(TopicPartition(topic.spec.name, partition))
                for partition in partitions
            ]
        encoded, max_timestamp_ms, max_record_bytes = [], 0, 0
        for record in records:
            timestamp_ms = clocks.now_ms(self._connection.clock) if record.timestamp_ms is None else record.timestamp_ms
            encoded.append(record_batch.encode_record(record, timestamp_ms))
            size = len(encoded[-1])
            if size > topic.spec.record_bytes_max:  # the exact size, without the overhead of the encoding
                size = validation.compute_size_bytes(record.key, record.value, record.headers)
            max_timestamp_ms, max_record_bytes = max(max_timestamp_ms, timestamp_ms), max(max_record_bytes, size)
        if max_record_bytes > topic.spec.record_bytes_max:
            await self._topic_cache.refresh()  # its limit may have been raised meanwhile
            if await self._topic_cache.get_topic(topic.spec.name) != topic:
                return await self._build_forward(records, partitions)
            raise validation.record_too_large_error(topic.spec, max_record_bytes)
        batch = protocol.Batch(
            0, len(encoded), max_timestamp_ms, max_record_bytes, record_batch.encode_payload(encoded)
        )
        return protocol.Forward(partitions=partition_ids, batch=batch)

    # -- callbacks of the connection -------------------------------------------------------------------------------

    def on_message(self, message: protocol.Push) -> None:
        """Handles a message from the process that owns the log: fetched records, an error, or a deleted topic."""
        if isinstance(message, protocol.Fetched):
            if self._direct:
                self._inbox.read()  # what the owner left out comes first
            if message.token == self._token:
                self._on_fetched(message.batches)
        elif isinstance(message, protocol.FetchFailed):
            self.on_error(protocol.decode_error(message.kind, message.message))
        elif isinstance(message, protocol.Lost):
            self._error = validation.unknown_topic_error(
                self._partition.topic
            )  # the fetch stays, so this is raised once
            self._wake()

    def on_reconnect(self) -> None:
        """After a reconnect, repeats the pending fetch request and the last write of the method `send`.

        The process that owned the log before may not have stored the record of that write.
        """
        if self._consumer_id and self._fetch_bytes > 0:
            self._fetch()
        self._store_last()

    def on_error(self, error: errors.SixfoldError) -> None:
        """Handles a failed fetch: `receive` raises `error` once, and the next call of `receive` fetches again."""
        self._drop_fetch()
        self._error = error
        self._wake()
