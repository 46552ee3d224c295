"""The file `backup/journal` in the data directory: a local list of what this system has put into its backup.

Each restore point has an entry, which is synced to disk before the point is uploaded. So the journal always has the
backup's newest restore point, unless another system wrote that point. The entries up to that point say which files and
records the backup has. A restarted backup service therefore does not read or upload them again. All functions block and
raise OSError or PrivateFileError.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold.files import private_files
from sixfold.files.state_file import DamagedFileError
from sixfold.machine import platform
from sixfold_functions.backup import settings
from sixfold_functions.backup.scanner import Stamp

_HEAD = struct.Struct(">II")
"""The length and the CRC-32 of an entry."""


class JournalEntry(msgspec.Struct, frozen=True, array_like=True):
    """The journal's record of one restore point: its digest, and the offsets and file metadata that changed."""

    digest: bytes
    """SHA-256 of the point's object."""
    is_base: bool
    positions: dict[str, int]
    stamps: dict[bytes, Stamp | None]
    sequence: int
    """Number of the point."""


class Cursor(NamedTuple):
    """What a backup already contains: the next offset of each partition, and each file's inode, size and mtime."""

    positions: dict[str, int]
    stamps: dict[bytes, Stamp]


def _get_path(data_dir: Path) -> Path:
    return data_dir / settings.DIRECTORY / "journal"


def _frame_entry(entry: JournalEntry) -> bytes:
    data = msgspec.msgpack.encode(entry)
    return _HEAD.pack(len(data), zlib.crc32(data)) + data


def _parse_entries(data: bytes) -> Iterator[tuple[JournalEntry, int]]:
    """Yields each journal entry in `data` with the offset of its end. Stops at one that is cut off or damaged."""
    end = 0
    while end + _HEAD.size < len(data):
        length, checksum = _HEAD.unpack_from(data, end)
        start = end + _HEAD.size
        end = start + length
        if not length or zlib.crc32(data[start:end]) != checksum:
            return
        yield msgspec.msgpack.decode(data[start:end], type=JournalEntry), end


def _read(data_dir: Path) -> bytes:
    path = _get_path(data_dir)
    return path.read_bytes() if path.exists() else b""


def check(data_dir: Path) -> None:
    """Raises DamagedFileError if the journal has an invalid entry. Call it if it lacks the newest point."""
    path = _get_path(data_dir)
    data = _read(data_dir)
    valid_bytes = max((end for _, end in _parse_entries(data)), default=0)
    if valid_bytes < len(data):
        fix = "run `sixfold backup stop`, then `sixfold backup start` with another place"
        raise DamagedFileError(path, f"the entry at byte {valid_bytes} is invalid", fix)


def truncate_after(data_dir: Path, sequence: int) -> bool:
    """Deletes the entries after that of the restore point `sequence`. Returns False if the journal lacks this point."""
    for entry, end in _parse_entries(_read(data_dir)):
        if entry.sequence == sequence:
            os.truncate(_get_path(data_dir), end)
            return True
    return False


def append(data_dir: Path, entry: JournalEntry) -> None:
    """Appends `entry` to the journal, durably. The function `resume` or `replace` must have been called before."""
    with _get_path(data_dir).open("ab") as file:
        file.write(_frame_entry(entry))
        file.flush()
        platform.sync_data(file.fileno())


def replace(data_dir: Path, base: JournalEntry | None) -> None:
    """Replaces the backup's journal with the single entry `base`, which describes a full copy in the backup.

    If `base` is None, the journal becomes empty.
    """
    private_files.replace(_get_path(data_dir), b"" if base is None else _frame_entry(base))


def resume(data_dir: Path, digest: bytes) -> Cursor | None:
    """Returns the offsets and file metadata that were backed up at the restore point with the hash `digest`.

    Deletes the journal's entries after that point. Returns None if the journal does not have that point.
    """
    path = _get_path(data_dir)
    cursor = Cursor({}, {})
    for entry, end in _parse_entries(_read(data_dir)):
        if entry.is_base:
            cursor = Cursor({}, {})
        cursor.positions.update(entry.positions)
        for name, stamp in entry.stamps.items():
            if stamp is None:
                cursor.stamps.pop(name, None)
            else:
                cursor.stamps[name] = stamp
        if entry.digest == digest:
            os.truncate(path, end)
            return cursor
    return None
