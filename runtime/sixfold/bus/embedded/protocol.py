"""Protocol between clients and the owner of the embedded log: msgpack arrays on a Unix socket.

A reply repeats the `id` of its request. `consumer` is the number of a consumer within its connection, or 0. Partitions
are identified by numeric ids, which are never reused: if a topic is deleted and created again, it gets new ids.
"""

from __future__ import annotations

import abc
import asyncio
import itertools
import os
from collections.abc import Callable
from typing import Any, Protocol, cast

import msgspec

from sixfold import errors
from sixfold.bus import export_format
from sixfold.bus.base import (
    ANY_PARTITION,
    BusError,
    BusRejectedError,
    BusUnavailableError,
    DiskFullError,
    FencedError,
    GroupConflictError,
    Placement,
    RecordTooLargeError,
    TopicConflictError,
    TopicSpec,
    UnknownTopicError,
)
from sixfold.machine import platform

# Framing: a length of four bytes, big-endian, then one message.

_HEADER_BYTES = 4
_WRITE_BUFFER_BYTES = 2 * 1024 * 1024
"""If more bytes than this are unsent, a connection counts as slow. Equals two fetch responses."""
_encoder = msgspec.msgpack.Encoder()


def encode(message: msgspec.Struct) -> bytearray:
    """Encodes `message` as a frame: its length in four bytes, then the message as msgpack."""
    frame = bytearray(_HEADER_BYTES)
    _encoder.encode_into(message, frame, _HEADER_BYTES)
    frame[:_HEADER_BYTES] = (len(frame) - _HEADER_BYTES).to_bytes(_HEADER_BYTES, "big")
    return frame


class FrameError(Exception):
    """The peer sent an invalid frame."""


class FrameProtocol(asyncio.Protocol, abc.ABC):
    """One end of a socket that carries msgpack messages, each after its length. Subclasses implement `on_message`."""

    def __init__(self, decoder: msgspec.msgpack.Decoder[Any], frame_bytes_max: int) -> None:
        self._decoder = decoder
        self._frame_bytes_max = frame_bytes_max
        self._buffer = bytearray()
        self._needed = _HEADER_BYTES
        self.transport: asyncio.Transport | None = None

    @abc.abstractmethod
    def on_message(self, message: Any) -> None:
        """Handles one decoded message from the other end of the socket."""

    def on_protocol_error(self, reason: str) -> None:
        """Called when the peer violates the protocol. The connection is then closed."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)  # uvloop's class is not a subclass
        self.transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        try:
            if buffer:
                buffer += data
                if len(buffer) >= self._needed:
                    del buffer[: self._parse(buffer)]
            elif (position := self._parse(data)) < len(data):  # most frames arrive whole, and need no copy
                buffer += memoryview(data)[position:]
        except (msgspec.DecodeError, FrameError) as error:
            self.on_protocol_error(str(error))
            if self.transport is not None:
                self.transport.abort()

    def _parse(self, buffer: bytes | bytearray) -> int:
        """Decodes each complete frame in `buffer`, and passes its message to the method `on_message`.

        Returns the number of bytes that were decoded.
        """
        position = 0
        size = len(buffer)
        with memoryview(buffer) as view:
            while True:
                if size - position < _HEADER_BYTES:
                    self._needed = _HEADER_BYTES
                    break
                length = int.from_bytes(view[position : position + _HEADER_BYTES], "big")
                if length > self._frame_bytes_max:
                    raise FrameError(f"the frame has {length} bytes, the limit is {self._frame_bytes_max}")
                end = position + _HEADER_BYTES + length
                if size < end:
                    self._needed = end - position
                    break
                message = self._decoder.decode(view[position + _HEADER_BYTES : end])
                position = end
                self.on_message(message)
        return position

    def send(self, frame: bytes | bytearray) -> None:
        """Sends a frame. Does nothing if the connection is closed."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(frame)


VERSION = 15
"""Version of this protocol. Both ends must use the same."""
TABLES_TABLE = "\0tables"
"""Internal table of each consumer group, with the partition counts of the group's other tables. Functions cannot use
this name."""
OFFSET_METADATA_TABLE = "\0notes"
"""Table with the metadata of committed offsets."""


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Records to append to one partition. `payload` is encoded by `record_batch.py`."""

    partition: int
    count: int
    timestamp_max_ms: int
    record_bytes: int
    """Size of the largest record."""
    payload: bytes
    partition_count: int = 0
    """The number of partitions from which the client chose this one; 0 if the records name their partition."""


class Topic(msgspec.Struct, frozen=True, array_like=True):
    """A topic with the ids of its partitions, in order."""

    spec: TopicSpec
    partitions: tuple[int, ...]


class StateRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A row to write to a consumer group's state table. The value None deletes the row."""

    table: str
    partition: int
    key: bytes
    value: bytes | None


class StoredBatch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stored batch of records with its range of offsets, as the broker sends it to a reader.

    `payload` is empty if these offsets have no records any more.
    """

    partition: int
    base_offset: int
    last_offset: int
    payload: bytes


class Grant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A partition assigned to a group member, with the offset to read from."""

    partition: int
    topic: str
    number: int
    offset: int
    last_commit: tuple[int, int, int] | None
    """The group's last commit for the partition, as (offset, producer, sequence)."""


class _Message(msgspec.Struct, array_like=True):
    pass


class Hello(_Message, tag=1, kw_only=True):
    """First message of a client."""

    version: int
    token: str = ""


class ListTopics(_Message, tag=2, kw_only=True):
    """Requests the topics that the client may describe. Fails if it may not describe one of `required`."""

    id: int = 0
    required: list[str] = []


class ListGroups(_Message, tag=50, kw_only=True):
    id: int = 0


class CreateTopics(_Message, tag=3, kw_only=True):
    id: int = 0
    specs: list[TopicSpec]


class DeleteTopic(_Message, tag=4, kw_only=True):
    id: int = 0
    name: str


class DeleteRecords(_Message, tag=40, kw_only=True):
    id: int = 0
    partition: int
    before: int


class Write(_Message, tag=5, kw_only=True):
    """A request to append records, store state and commit offsets, all atomically.

    The field `retry` is true if the request is sent again. The previous broker process may already have stored it.
    """

    id: int = 0
    producer: int
    sequence: int = 0
    """Ascends with each write of the producer."""
    sent_ms: int
    """Time of the first sending. It limits the search for an already stored write."""
    retry: bool = False
    batches: list[Batch] = []
    consumer: int = 0
    group: str = ""
    state: list[StateRow] = []
    offsets: list[tuple[int, int]] = []
    durable: bool = True
    """Whether the reply waits until the write is synced to disk."""
    sources: list[int] = []
    """Partitions that `consumer` must own, besides those in `offsets`."""


class GetOffsets(_Message, tag=6, kw_only=True):
    id: int = 0
    partitions: list[int]


class OffsetAt(_Message, tag=7, kw_only=True):
    id: int = 0
    partition: int
    timestamp_ms: int


class GetCommitted(_Message, tag=8, kw_only=True):
    id: int = 0
    group: str


class ListMembers(_Message, tag=60, kw_only=True):
    id: int = 0
    group: str


class GetState(_Message, tag=9, kw_only=True):
    id: int = 0
    group: str
    table: str
    partition: int
    key: bytes


class ScanState(_Message, tag=10, kw_only=True):
    """Requests the rows of a state table with keys from `start` to before `end`: at most `limit`, and about 1 MiB."""

    id: int = 0
    group: str
    table: str
    partition: int
    start: bytes = b""
    end: bytes | None = None
    limit: int | None = None


class Fetch(_Message, tag=11, kw_only=True):
    """A consumer's request for records. The field `positions` lists the partitions and the offsets to start at.

    The reply, a `Fetched` message, is sent once there are records. A request replaces the consumer's previous one.
    """

    consumer: int
    token: int
    positions: list[tuple[int, int]]
    bytes_max: int


class Join(_Message, tag=12, kw_only=True):
    """A request to join a consumer group, or to rejoin it after another process has taken over the log.

    The field `claims` has the partitions that the member had before, each with the `last_commit` of its grant. The
    member must send `Revoked` for those that it may not keep. Until then, its commits for them are rejected.
    """

    consumer: int
    group: str
    topics: list[str]
    start: str
    start_timestamp_ms: int
    from_beginning: list[str]
    member: str | None
    revoke_timeout_s: float
    claims: dict[int, tuple[int, int, int] | None]
    producer: int = 0
    """Identifies the member's own commits."""
    placement: Placement = ANY_PARTITION


class Leave(_Message, tag=13, kw_only=True):
    """Closes a consumer. Its partitions are reassigned."""

    id: int = 0
    consumer: int


class Revoked(_Message, tag=14, kw_only=True):
    """A group member's message that it has finished with these revoked partitions, or with rejected claims."""

    consumer: int
    partitions: list[int]


class AlterTopic(_Message, tag=15, kw_only=True):
    id: int = 0
    spec: TopicSpec


class Export(_Message, tag=19, kw_only=True):
    """Requests the next page of an export of the bus, for a backup.

    `number` identifies the export within the connection. Topics and groups that match `without` are left out.
    """

    id: int = 0
    number: int
    positions: dict[str, int]
    without: tuple[str, ...]
    """Regular expressions for whole names."""
    group: str = ""
    """If set, the page needs no records, and only the rows of this group."""


class Welcome(_Message, tag=20, kw_only=True):
    version: int


class Done(_Message, tag=21, kw_only=True):
    id: int


class Failed(_Message, tag=22, kw_only=True):
    id: int
    kind: str
    message: str


class Topics(_Message, tag=23, kw_only=True):
    id: int
    topics: list[Topic]
    log_id: str = ""


class Written(_Message, tag=24, kw_only=True):
    """Reply to a write: the first offset of each stored batch, in the order of the request."""

    id: int
    bases: list[int]


class Ranges(_Message, tag=25, kw_only=True):
    """Reply to `GetOffsets`: the start offset and the end offset of each requested partition."""

    id: int
    ranges: list[tuple[int, int]]


class OffsetReply(_Message, tag=26, kw_only=True):
    id: int
    offset: int


class Groups(_Message, tag=51, kw_only=True):
    id: int
    names: list[str]


class Committed(_Message, tag=27, kw_only=True):
    id: int
    offsets: list[tuple[int, int]]


class Members(_Message, tag=61, kw_only=True):
    id: int
    members: list[str] | None
    """None while the members of the previous owner may still reconnect."""


class Rows(_Message, tag=28, kw_only=True):
    id: int
    rows: list[tuple[bytes, bytes]]
    has_more: bool


class Fetched(_Message, tag=29, kw_only=True):
    consumer: int
    token: int
    batches: list[StoredBatch]


class Joined(_Message, tag=30, kw_only=True):
    """The reply to a request to join a consumer group.

    The field `assigned` lists the partitions that the member keeps. If the request failed, the fields `kind` and
    `message` have the error's class name and text.
    """

    consumer: int
    assigned: list[int]
    kind: str = ""
    message: str = ""


class Assigned(_Message, tag=31, kw_only=True):
    consumer: int
    grants: list[Grant]


class Revoke(_Message, tag=32, kw_only=True):
    consumer: int
    partitions: list[int]


class Lost(_Message, tag=33, kw_only=True):
    consumer: int
    partitions: list[int]


class FetchFailed(_Message, tag=34, kw_only=True):
    """Tells a consumer that its fetch failed. If `consumer` is 0, this applies to all consumers of the connection."""

    consumer: int
    kind: str
    message: str


class Exported(_Message, tag=39, kw_only=True):
    id: int
    page: export_format.Page


Call = (
    ListTopics
    | CreateTopics
    | DeleteTopic
    | DeleteRecords
    | AlterTopic
    | Write
    | GetOffsets
    | OffsetAt
    | GetCommitted
    | ListGroups
    | ListMembers
    | GetState
    | ScanState
    | Export
    | Leave
)
"""Requests that have a reply with the same id. They are sent again to the next owner when the connection breaks."""
Request = Hello | Call | Fetch | Join | Revoked
Reply = Done | Failed | Topics | Groups | Written | Ranges | OffsetReply | Committed | Members | Rows | Exported
Push = Fetched | Joined | Assigned | Revoke | Lost | FetchFailed
Response = Welcome | Reply | Push

_KINDS: dict[str, type[errors.SixfoldError]] = {
    kind.__name__: kind
    for kind in (
        GroupConflictError,
        BusError,
        BusRejectedError,
        BusUnavailableError,
        UnknownTopicError,
        RecordTooLargeError,
        DiskFullError,
        FencedError,
        TopicConflictError,
        errors.UsageError,
    )
}


def decode_error(kind: str, message: str) -> errors.SixfoldError:
    """Builds the exception for an error that the broker has sent. `kind` is the name of the exception class."""
    return _KINDS.get(kind, BusError)(message)


# The owner's end of a client connection.

_session_numbers = itertools.count(1)
_decoder: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)


class Handler(Protocol):
    """Callbacks of the broker: a client has connected, has sent a request, or has disconnected."""

    def on_open(self, session: Session) -> None: ...

    def on_request(self, session: Session, request: Request) -> None: ...

    def on_close(self, session: Session) -> None: ...


class Session(FrameProtocol):
    """The broker's end of a client connection. Accepts requests after a `Hello` with the same protocol version."""

    def __init__(
        self, handler: Handler, frame_bytes_max: int, log: Callable[[str], None], *, requires_token: bool
    ) -> None:
        super().__init__(_decoder, frame_bytes_max)
        self._handler = handler
        self._log = log
        self._has_handshake = False
        self.number = next(_session_numbers)
        self.process = 0
        self.requires_token = requires_token
        self.token = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self.transport is not None
        try:
            self.process, user = platform.peer_credentials(self.transport.get_extra_info("socket"))
        except (OSError, platform.UnsupportedPlatformError) as error:
            self._log(f"rejected a connection of an unknown user: {error}")
            self.transport.abort()
            return
        if user not in (os.getuid(), 0):
            self._log(f"rejected a connection of user {user}; the log belongs to user {os.getuid()}")
            self.transport.abort()
            return
        self._handler.on_open(self)

    def on_message(self, message: Request) -> None:
        if isinstance(message, Hello):
            self._has_handshake = True
            self.token = message.token
            self.send(encode(Welcome(version=VERSION)))
            if message.version != VERSION and self.transport is not None:
                self.transport.close()
        elif self._has_handshake:
            self._handler.on_request(self, message)
        else:
            raise FrameError("a request before hello")

    def on_protocol_error(self, reason: str) -> None:
        self._log(f"connection {self.number} closed: {reason}")

    def connection_lost(self, _error: Exception | None) -> None:
        self._handler.on_close(self)

    def pause_writing(self) -> None:
        # Stop reading from a client that does not read its replies.
        if self.transport is not None and not self.transport.is_closing():
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()

    def push(self, message: Response) -> None:
        """Sends a message to the client."""
        self.send(encode(message))

    def fail(self, request_id: int, error: errors.SixfoldError) -> None:
        """Sends `error` as the reply to the request whose id is `request_id`."""
        self.push(Failed(id=request_id, kind=type(error).__name__, message=str(error)))
