"""Format of a backup's objects: a head that describes the content, and blocks of records.

    magic "S6BACKUP" | version u16 | length of the head u32 | SHA-256 of the head | head: JSON | blocks

A block is a MessagePack array of batches. Its CRC-32 is in the head, so that a block can be read and checked without
the rest of the object. The head repeats the information in the object's name.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import struct
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import restore_plan
from sixfold_functions.volume.backup.chain import BackupBatch, BackupObject

MAGIC = b"S6BACKUP"
VERSION = 1
_PRELUDE = struct.Struct(">8sHI32s")
PRELUDE_BYTES = _PRELUDE.size
BLOCK_BYTES = 256 * 1024
"""A block is closed at this payload size. Reading one shared record of a clone loads about this much."""
HEAD_BYTES_GUESS = 16 * 1024
"""Number of bytes that are read first to get an object's head. Nearly all heads fit."""


class ObjectDamagedError(errors.SixfoldError):
    """An object of the backup does not contain what was written to it."""


class Block(msgspec.Struct, frozen=True, array_like=True):
    """Describes one block of records in a backup object: its LSNs, its position, its size and its checksum."""

    first_lsn: int
    last_lsn: int
    position: int
    """Counted from the end of the head."""
    size: int
    crc: int


class ObjectHead(msgspec.Struct, frozen=True, kw_only=True):
    """The header of a backup object: its volume, the LSNs and commit times of its records, and its blocks."""

    volume: str
    first_lsn: int
    last_lsn: int
    first_ms: int
    last_ms: int
    first_backlink_epoch: int
    last_origin_epoch: int
    blocks: list[Block]

    def to_backup_object(self, level: int, size: int = 0) -> BackupObject:
        """Returns a `BackupObject` that describes this backup object by the LSNs and times of its records.

        Small objects are merged into larger ones in stages. `level` is this object's stage; 0 if it was never merged.
        """
        return BackupObject(level, self.first_lsn, self.last_lsn, self.first_ms, self.last_ms, size)


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[BackupBatch])


class ObjectBuilder:
    """Builds an object of a backup from batches."""

    def __init__(self, volume: str) -> None:
        self._volume = volume
        self._blocks: list[Block] = []
        self._parts: list[bytes] = []
        """The encoded batches of each block."""
        self._batches: list[BackupBatch] = []
        self._block_bytes = 0
        self._first: BackupBatch | None = None
        self._last: BackupBatch | None = None
        self.size = 0
        """Payload bytes so far."""

    def add(self, batch: BackupBatch) -> None:
        self._first = self._first or batch
        self._last = batch
        self._batches.append(batch)
        size = sum(map(len, batch.payloads)) + 64
        self._block_bytes += size
        self.size += size
        if self._block_bytes >= BLOCK_BYTES:
            self._end_block()

    def _end_block(self) -> None:
        first_lsn = self._batches[0].first_lsn
        last_lsn = self._batches[-1].last_lsn
        position = self._blocks[-1].position + self._blocks[-1].size if self._blocks else 0
        part = _encoder.encode(self._batches)
        self._blocks.append(Block(first_lsn, last_lsn, position, len(part), zlib.crc32(part)))
        self._parts.append(part)
        self._batches = []
        self._block_bytes = 0

    def finish(self) -> tuple[ObjectHead, bytes]:
        """Finishes the object, which must not be empty. Returns its header and its complete bytes."""
        assert self._first is not None
        assert self._last is not None
        if self._batches:
            self._end_block()
        head = ObjectHead(
            volume=self._volume,
            first_lsn=self._first.first_lsn,
            last_lsn=self._last.last_lsn,
            first_ms=self._first.committed_at_ms,
            last_ms=self._last.committed_at_ms,
            first_backlink_epoch=self._first.backlink_epoch,
            last_origin_epoch=self._last.origin_epoch,
            blocks=self._blocks,
        )
        return head, pack_object(head, self._parts)


def pack_object(head: ObjectHead, blocks: Iterable[bytes]) -> bytes:
    """Returns the bytes of a backup object: a fixed-size prefix with a checksum, the header as JSON, and the blocks."""
    head_json = msgspec.json.encode(head)
    prelude = _PRELUDE.pack(MAGIC, VERSION, len(head_json), hashlib.sha256(head_json).digest())
    return b"".join([prelude, head_json, *blocks])


def compute_blocks_offset(head: ObjectHead) -> int:
    """Returns the byte position of the first block in the backup object that has the header `head`."""
    return PRELUDE_BYTES + len(msgspec.json.encode(head))


def parse_head_end(data: bytes, location: str) -> int:
    """Returns the byte position at which the header ends in the backup object that starts with `data`.

    Raises ObjectDamagedError. `location` names the object in the error message.
    """
    if len(data) < PRELUDE_BYTES:
        raise ObjectDamagedError(
            f"{location}: expected at least {PRELUDE_BYTES} bytes, found {len(data)}; the object is incomplete"
        )
    magic, version, length, _ = _PRELUDE.unpack_from(data)
    if magic != MAGIC:
        raise ObjectDamagedError(f"{location}: expected {MAGIC.decode()} at the start, found {magic!r}")
    if version != VERSION:
        raise ObjectDamagedError(
            f"{location}: has format {version}, but this version of Sixfold reads {VERSION}; update Sixfold"
        )
    return PRELUDE_BYTES + int(length)


def parse_head(data: bytes, location: str, *, backup_object: BackupObject, volume: str) -> ObjectHead:
    """Decodes and checks the header of the backup object that starts with `data`.

    Raises ObjectDamagedError if the header is damaged, or does not match `backup_object` or `volume`. `location` names
    the object in the error message.
    """
    end = parse_head_end(data, location)
    head_json = data[PRELUDE_BYTES:end]
    if len(data) < end or hashlib.sha256(head_json).digest() != _PRELUDE.unpack_from(data)[3]:
        problem = "is incomplete" if len(data) < end else "was changed"
        raise ObjectDamagedError(f"{location}: its head {problem}: the SHA-256 does not match")
    head = msgspec.json.decode(head_json, type=ObjectHead)
    if head.volume != volume:
        raise ObjectDamagedError(f"{location}: expected records of volume {volume}, found records of {head.volume}")
    if head.to_backup_object(backup_object.level)[:5] != backup_object.stored[:5]:
        raise ObjectDamagedError(
            f"{location}: contains LSN {head.first_lsn} to {head.last_lsn}, committed at {head.first_ms} to "
            f"{head.last_ms} ms, which does not match its name; it has the content of another object"
        )
    return head


def decode_block(data: bytes, block: Block, location: str) -> list[BackupBatch]:
    """Checks and decodes `data`, a block of a backup object. Raises ObjectDamagedError."""
    if len(data) != block.size or zlib.crc32(data) != block.crc:
        problem = "is incomplete" if len(data) < block.size else "was changed: the CRC-32 does not match"
        raise ObjectDamagedError(f"{location}: the block of LSN {block.first_lsn} to {block.last_lsn} {problem}")
    return _decoder.decode(data)


def decode_batches(data: bytes, location: str, *, backup_object: BackupObject, volume: str) -> Iterator[BackupBatch]:
    """Yields all batches of the backup object in `data`, and checks checksums, LSNs, epochs and timestamps.

    Raises ObjectDamagedError. `location` names the object in the error message.
    """
    head = parse_head(data, location, backup_object=backup_object, volume=volume)
    start = parse_head_end(data, location)
    expected = start + sum(block.size for block in head.blocks)
    if len(data) > expected:
        raise ObjectDamagedError(f"{location}: expected {expected} bytes, found {len(data)}")
    blocks = (
        decode_block(data[start + block.position : start + block.position + block.size], block, location)
        for block in head.blocks
    )
    yield from _check_continuity((batch for block in blocks for batch in block), head, location)


def _check_continuity(batches: Iterable[BackupBatch], head: ObjectHead, location: str) -> Iterator[BackupBatch]:
    before = BackupBatch(head.first_lsn, head.first_backlink_epoch, 0, head.first_ms, [], [])
    last: BackupBatch | None = None
    try:
        for last in restore_plan.check_continuity(batches, before):
            yield last
    except restore_plan.DamagedHistoryError as error:
        raise ObjectDamagedError(f"{location}: {error}") from error
    actual_end = (last.last_lsn, last.committed_at_ms, last.origin_epoch) if last else (0, 0, 0)
    if actual_end != (head.last_lsn, head.last_ms, head.last_origin_epoch):
        raise ObjectDamagedError(f"{location}: ends at LSN {actual_end[0]}, expected LSN {head.last_lsn}")


def list_format_versions(data_dir: Path) -> Iterator[tuple[str, int]]:
    """Yields path and version of the newest object in each local backup directory, for `sixfold doctor --upgrade`."""
    for directory, _, names in os.walk(settings.get_default_directory(data_dir)):
        if names:
            path = Path(directory, max(names))
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:  # objects are merged and deleted
                head = file.read(PRELUDE_BYTES)
                if head.startswith(MAGIC) and len(head) == PRELUDE_BYTES:
                    yield str(path), _PRELUDE.unpack(head)[1]
