"""Frames of a segment log. Each fsync writes one frame, with the changes of one batch of bus records.

    magic "S6FR" | body length u32 | CRC-32 u32 of sequence and body | sequence u64 | body
    body: entries, each   kind u8 | bus offset i64 | length u32 | bytes

Because each fsync writes one frame, a frame is either complete or was not synced yet. So an invalid frame with a valid
one after it is damage. The last one may instead be a torn write, of which the disk has any subset of the sectors.
"""

from __future__ import annotations

import contextlib
import enum
import struct
import zlib
from collections.abc import Iterable
from typing import NamedTuple

from sixfold_events import Event
from sixfold_events.types.volume import (
    VolumeEpochStarted,
    VolumeLogTruncated,
    VolumeMembershipChanged,
    VolumeNodeAdmitted,
    VolumeRedoBatch,
    VolumeRestored,
)

SUFFIX = ".seg"
"""Suffix of a segment's file name."""
MAGIC = b"S6FR"
_HEAD = struct.Struct(">4sIIQ")
_ENTRY = struct.Struct(">BqI")
HEAD_BYTES = _HEAD.size
ENTRY_HEAD_BYTES = _ENTRY.size
BODY_BYTES_MAX = 1 << 28
"""Maximum length of a frame's body. A greater length means damage. It is far above the largest group of records that a
storage node writes at once."""


class EntryKind(enum.IntEnum):
    """What an entry in a storage node's log file contains. It is stored as the entry's first byte."""

    SEGMENT = 1
    """JSON about the file. It is the first entry of each segment."""
    STARTED = 2
    """A start of the node's process: its incarnation, 8 bytes."""
    POSITION = 3
    """Only a bus offset: all records before it were read."""
    BATCH = 4
    BUMP = 5
    TRUNCATION = 6
    ADMISSION = 7
    JOINING = 8
    """The node found no log, and its partition no longer starts with the first record."""
    CHECKPOINT = 9
    """The complete state at the start of a segment, so that no earlier segment needs to be read."""
    SEALED = 10
    """The last frame of a segment, with its own position. It proves that nothing before it is missing."""
    REPAIRED = 13
    """A batch from another node that replaces a damaged one. Zeros may follow it."""
    LOST = 14
    """Zeros in place of a damaged entry that no reader needs."""
    RESTORED = 15
    """The event that says from which backup the volume was restored or cloned."""
    MEMBERSHIP = 16


_KINDS = {kind.value: kind for kind in EntryKind}
"""Kinds by value. A start looks up a kind for each record that it reads; `EntryKind(…)` takes several times as long."""


class FrameEntry(NamedTuple):
    """One item in a storage node's log file, for example a batch or a checkpoint."""

    kind: EntryKind
    offset: int
    """Offset in the node's partition; for POSITION the next offset to read."""
    data: bytes


class Frame(NamedTuple):
    """The entries that a storage node wrote to its log with one fsync, under one checksum and sequence number."""

    sequence: int
    entries: list[FrameEntry]
    size: int
    """Bytes in the file, including the head."""


def _encode_parts(entries: Iterable[FrameEntry]) -> list[bytes]:
    parts = []
    for kind, offset, data in entries:
        parts.append(_ENTRY.pack(kind, offset, len(data)))
        parts.append(data)
    return parts


def decode_entries(body: bytes) -> list[FrameEntry]:
    """Splits the body of a frame into its entries."""
    entries = []
    position = 0
    end = len(body)
    unpack = _ENTRY.unpack_from
    while position < end:
        kind, offset, size = unpack(body, position)
        position += ENTRY_HEAD_BYTES
        entries.append(FrameEntry(_KINDS[kind], offset, body[position : position + size]))
        position += size
    return entries


def encode(sequence: int, entries: Iterable[FrameEntry]) -> bytes:
    """Encodes `entries` as one frame of the log file: magic bytes, length, CRC-32, `sequence`, and the entries."""
    parts = _encode_parts(entries)  # joined once, with the head, because a frame may have megabytes
    checksum = zlib.crc32(sequence.to_bytes(8, "big"))
    for part in parts:
        checksum = zlib.crc32(part, checksum)
    return b"".join((_HEAD.pack(MAGIC, sum(map(len, parts)), checksum, sequence), *parts))


def decode(data: bytes, start: int = 0) -> Frame | None:
    """The frame at `start`; None if there is no complete and valid one."""
    if len(data) < start + HEAD_BYTES:
        return None
    magic, length, checksum, sequence = _HEAD.unpack_from(data, start)
    body = data[start + HEAD_BYTES : start + HEAD_BYTES + length]
    if magic != MAGIC or not 0 < length <= BODY_BYTES_MAX or len(body) < length:
        return None
    if zlib.crc32(body, zlib.crc32(sequence.to_bytes(8, "big"))) != checksum:
        return None
    return Frame(sequence, decode_entries(body), HEAD_BYTES + length)


def parse_length(head: bytes) -> int:
    """Returns the total size in bytes of the frame whose header is `head`; 0 if the header is invalid."""
    if len(head) < HEAD_BYTES:
        return 0
    magic, length, _, _ = _HEAD.unpack(head)
    return HEAD_BYTES + int(length) if magic == MAGIC and length <= BODY_BYTES_MAX else 0


def find_next_frame(data: bytes, start: int) -> int | None:
    """Position of the first valid frame after `start`, or None."""
    position = data.find(MAGIC, start + 1)
    while position >= 0:
        with contextlib.suppress(KeyError, struct.error):  # a user's record may look like the head of a frame
            if decode(data, position) is not None:
                return position
        position = data.find(MAGIC, position + 1)
    return None


def seal(position: int) -> FrameEntry:
    """Creates the entry that marks the end of a full segment file.

    `position` is the byte offset in the file of the frame that will contain this entry.
    """
    return FrameEntry(EntryKind.SEALED, -1, position.to_bytes(8, "big"))


SEAL_BYTES = len(encode(0, [seal(0)]))


# Event types of the entries.

EVENT_TYPES: dict[EntryKind, type[Event]] = {
    EntryKind.BATCH: VolumeRedoBatch,
    EntryKind.BUMP: VolumeEpochStarted,
    EntryKind.TRUNCATION: VolumeLogTruncated,
    EntryKind.ADMISSION: VolumeNodeAdmitted,
    EntryKind.RESTORED: VolumeRestored,
    EntryKind.MEMBERSHIP: VolumeMembershipChanged,
}
"""Event types of the records in a node's partition, by the kind of their log entries."""
REPLAYED_TYPES: dict[EntryKind, type[Event]] = {**EVENT_TYPES, EntryKind.REPAIRED: VolumeRedoBatch}
"""Event types of the log entries that a node reads at its start, by kind."""
KIND_BY_TYPE_NAME = {cls.__event__.type.encode(): kind for kind, cls in EVENT_TYPES.items()}
KIND_BY_CLASS = {cls: kind for kind, cls in EVENT_TYPES.items()}


def parse_kind(headers: Iterable[tuple[str, bytes | None]]) -> EntryKind | None:
    """Returns the kind of log entry for a bus record with these `headers`; None if nodes do not store such events."""
    for name, value in headers:
        if name == "ce_type":
            return KIND_BY_TYPE_NAME.get(value) if value is not None else None
    return None
