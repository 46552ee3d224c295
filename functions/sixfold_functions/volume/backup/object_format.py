"""Format of a backup's objects: a head that describes the content, and blocks of records.

    magic "S6BACKUP" | version u16 | length of the head u32 | SHA-256 of the head | head: JSON | blocks

A block is a MessagePack array of batches. Its CRC-32 is in the head, so that a block can be read and checked without
the rest of the object. The head repeats the information in the object's name. If the backup has a data key, the blocks
are encrypted under a key for this object, and bound to the head's information and to their position. The head itself is
not encrypted.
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
from sixfold_functions.volume.backup.chain import Batch, Piece
from sixfold_functions.volume.encryption.file_cipher import OVERHEAD_BYTES, Envelope, FileCipher
from sixfold_functions.volume.encryption.keyring import Keyring, KeyWrongError

MAGIC = b"S6BACKUP"
VERSION = 1
_PURPOSE = b"backup block"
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


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """The header of a backup object: its volume, the LSNs and commit times of its records, and its blocks."""

    volume: str
    first_lsn: int
    last_lsn: int
    first_ms: int
    last_ms: int
    first_backlink_epoch: int
    last_origin_epoch: int
    blocks: list[Block]
    envelope: Envelope | None = None
    """Envelope of the object's key; None if the blocks are unencrypted."""

    @property
    def sealed_name(self) -> str:
        """A text that names this backup object's volume, LSNs and times. It is an input to the object's encryption.

        So if somebody changes one of these values in the object's header, the decryption fails.
        """
        return f"backup of {self.volume}, LSN {self.first_lsn} to {self.last_lsn}, {self.first_ms} to {self.last_ms} ms"

    def piece(self, level: int, size: int = 0) -> Piece:
        """Returns a `Piece` that describes this backup object by the LSNs and times of its records.

        Small objects are merged into larger ones in stages. `level` is this object's stage; 0 if it was never merged.
        """
        return Piece(level, self.first_lsn, self.last_lsn, self.first_ms, self.last_ms, size)


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[Batch])


class Writing:
    """Builds an object of a backup from batches."""

    def __init__(self, volume: str, keyring: Keyring | None = None) -> None:
        self._volume = volume
        self._keyring = keyring or Keyring()
        self._parts: list[tuple[int, int, bytes]] = []
        """First and last LSN of each block, and its encoded batches."""
        self._batches: list[Batch] = []
        self._block_bytes = 0
        self._first: Batch | None = None
        self._last: Batch | None = None
        self.size = 0
        """Payload bytes so far."""

    def add(self, batch: Batch) -> None:
        self._first = self._first or batch
        self._last = batch
        self._batches.append(batch)
        size = sum(map(len, batch.payloads)) + 64
        self._block_bytes += size
        self.size += size
        if self._block_bytes >= BLOCK_BYTES:
            self._end_block()

    def _end_block(self) -> None:
        first_lsn, last_lsn = self._batches[0].first_lsn, self._batches[-1].last_lsn
        self._parts.append((first_lsn, last_lsn, _encoder.encode(self._batches)))
        self._batches, self._block_bytes = [], 0

    def done(self) -> tuple[Head, bytes]:
        """Finishes the object, which must not be empty. Returns its header and its complete bytes."""
        assert self._first is not None
        assert self._last is not None
        if self._batches:
            self._end_block()
        head = Head(
            volume=self._volume,
            first_lsn=self._first.first_lsn,
            last_lsn=self._last.last_lsn,
            first_ms=self._first.committed_at_ms,
            last_ms=self._last.committed_at_ms,
            first_backlink_epoch=self._first.backlink_epoch,
            last_origin_epoch=self._last.origin_epoch,
            blocks=[],
        )
        begun = self._keyring.begin(head.sealed_name)
        parts: list[bytes] = []
        blocks: list[Block] = []
        position = 0
        for number, (first_lsn, last_lsn, data) in enumerate(self._parts):
            part = data if begun is None else begun[1].seal(_PURPOSE, position, number, len(data), data)
            parts.append(part)
            blocks.append(Block(first_lsn, last_lsn, position, len(part), zlib.crc32(part)))
            position += len(part)
        envelope = begun[0] if begun is not None else None
        head = msgspec.structs.replace(head, blocks=blocks, envelope=envelope)
        return head, packed(head, parts)


def packed(head: Head, blocks: Iterable[bytes]) -> bytes:
    """Returns the bytes of a backup object: a fixed-size prefix with a checksum, the header as JSON, and the blocks."""
    about = msgspec.json.encode(head)
    prelude = _PRELUDE.pack(MAGIC, VERSION, len(about), hashlib.sha256(about).digest())
    return b"".join([prelude, about, *blocks])


def start_of(head: Head) -> int:
    """Returns the byte position of the first block in the backup object that has the header `head`."""
    return PRELUDE_BYTES + len(msgspec.json.encode(head))


def head_bytes(data: bytes, where: str) -> int:
    """Returns the byte position at which the header ends in the backup object that begins with `data`.

    Raises ObjectDamagedError. `where` names the object in the error message.
    """
    if len(data) < PRELUDE_BYTES:
        raise ObjectDamagedError(
            f"{where}: expected at least {PRELUDE_BYTES} bytes, found {len(data)}; the object is incomplete"
        )
    magic, version, length, _ = _PRELUDE.unpack_from(data)
    if magic != MAGIC:
        raise ObjectDamagedError(f"{where}: expected {MAGIC.decode()} at the start, found {magic!r}")
    if version != VERSION:
        raise ObjectDamagedError(
            f"{where}: has format {version}, but this version of Sixfold reads {VERSION}; update Sixfold"
        )
    return PRELUDE_BYTES + int(length)


def head_of(data: bytes, where: str, *, piece: Piece | None = None, volume: str | None = None) -> Head:
    """Decodes and checks the header of the backup object that begins with `data`.

    Raises ObjectDamagedError if the header is damaged, or does not match `piece` or `volume`. `where` names the object
    in the error message.
    """
    end = head_bytes(data, where)
    about = data[PRELUDE_BYTES:end]
    if len(data) < end or hashlib.sha256(about).digest() != _PRELUDE.unpack_from(data)[3]:
        what = "is incomplete" if len(data) < end else "was changed"
        raise ObjectDamagedError(f"{where}: its head {what}: the SHA-256 does not match")
    head = msgspec.json.decode(about, type=Head)
    if volume is not None and head.volume != volume:
        raise ObjectDamagedError(f"{where}: expected records of volume {volume}, found records of {head.volume}")
    if piece is not None and head.piece(piece.level)[:5] != piece.stored[:5]:
        raise ObjectDamagedError(
            f"{where}: contains LSN {head.first_lsn} to {head.last_lsn}, committed at {head.first_ms} to "
            f"{head.last_ms} ms, which does not match its name; it has the content of another object"
        )
    return head


def cipher_of(head: Head, keyring: Keyring, where: str) -> FileCipher | None:
    """Returns the cipher for an object's blocks; None if they are unencrypted.

    Raises KeyMissingError or ObjectDamagedError.
    """
    if head.envelope is None:
        return None
    try:
        return keyring.open(head.envelope, head.sealed_name)
    except KeyWrongError as error:
        raise ObjectDamagedError(f"{where}: {error}") from error


def _check_block(data: bytes, block: Block, where: str) -> None:
    if len(data) != block.size or zlib.crc32(data) != block.crc:
        what = "is incomplete" if len(data) < block.size else "was changed: the CRC-32 does not match"
        raise ObjectDamagedError(f"{where}: the block of LSN {block.first_lsn} to {block.last_lsn} {what}")


def check(data: bytes, where: str, *, piece: Piece, volume: str) -> Head:
    """Checks all checksums of the backup object `data`, without a key.

    Returns its header. Raises ObjectDamagedError.
    """
    head = head_of(data, where, piece=piece, volume=volume)
    start = head_bytes(data, where)
    for block in head.blocks:
        _check_block(data[start + block.position : start + block.position + block.size], block, where)
    return head


def block_of(data: bytes, block: Block, where: str, cipher: FileCipher | None = None, number: int = 0) -> list[Batch]:
    """Checks, decrypts and decodes `data`, the block `number` of a backup object. Raises ObjectDamagedError."""
    _check_block(data, block, where)
    if cipher is not None:
        opened = cipher.open(_PURPOSE, block.position, number, max(block.size - OVERHEAD_BYTES, 0), data)
        if opened is None:
            raise ObjectDamagedError(
                f"{where}: cannot decrypt the block of LSN {block.first_lsn} to {block.last_lsn} with the "
                "object's key; the block was changed or copied from another object"
            )
        data = opened
    return _decoder.decode(data)


def batches_of(
    data: bytes, where: str, *, piece: Piece | None = None, volume: str | None = None, keyring: Keyring | None = None
) -> Iterator[Batch]:
    """Yields all batches of the backup object in `data`, and checks checksums, LSNs, epochs and timestamps.

    Raises ObjectDamagedError. `where` names the object in the error message.
    """
    head = head_of(data, where, piece=piece, volume=volume)
    start = head_bytes(data, where)
    expected = start + sum(block.size for block in head.blocks)
    if len(data) > expected:
        raise ObjectDamagedError(f"{where}: expected {expected} bytes, found {len(data)}")
    cipher = cipher_of(head, keyring or Keyring(), where)
    blocks = (
        block_of(data[start + block.position : start + block.position + block.size], block, where, cipher, number)
        for number, block in enumerate(head.blocks)
    )
    yield from _followed((batch for block in blocks for batch in block), head, where)


def _followed(batches: Iterable[Batch], head: Head, where: str) -> Iterator[Batch]:
    before = Batch(head.first_lsn, head.first_backlink_epoch, 0, head.first_ms, [], [])
    last: Batch | None = None
    try:
        for last in restore_plan.follow(batches, before):
            yield last
    except restore_plan.DamagedHistoryError as error:
        raise ObjectDamagedError(f"{where}: {error}") from error
    found = (last.last_lsn, last.committed_at_ms, last.origin_epoch) if last else (0, 0, 0)
    if found != (head.last_lsn, head.last_ms, head.last_origin_epoch):
        raise ObjectDamagedError(f"{where}: ends at LSN {found[0]}, expected LSN {head.last_lsn}")


def versions(data_dir: Path) -> Iterator[tuple[str, int]]:
    """Yields path and version of the newest object in each local backup folder, for `sixfold upgrade --check`."""
    for folder, _, names in os.walk(settings.default_folder(data_dir)):
        if names:
            path = Path(folder, max(names))
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:  # objects are merged and deleted
                head = file.read(PRELUDE_BYTES)
                if head.startswith(MAGIC) and len(head) == PRELUDE_BYTES:
                    yield str(path), _PRELUDE.unpack(head)[1]
