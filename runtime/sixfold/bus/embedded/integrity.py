"""Detects damage in the files of the embedded log.

- Each page of the database ends with a checksum, which SQLite's extension `cksumvfs` writes and verifies
  (sqlite.org/cksumvfs.html). This covers rows, keys and the structure of the b-trees, and runs no Python code.
- A page of zeros has a valid checksum. SQLite rejects it, except as the last page of a long row. So such rows end with
  a byte that is not zero, the column `end_marker`.
- The write-ahead log has checksums of its own, but SQLite silently drops everything after a damaged frame. So the file
  `log.committed` says how many frames were synced. That it exists also shows that there was a log.
"""

from __future__ import annotations

import contextlib
import functools
import os
import struct
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import apsw
import apsw.sqlite_extra

from sixfold.bus.base import BusError
from sixfold.machine import platform

PAGE_BYTES = 4096
CHECKSUM_BYTES = 8
END_MARKER = 127
COMMITTED_FILE = "log.committed"
_VFS = "cksmvfs"
_COMMITTED = struct.Struct(">II")
"""The number of frames, and its CRC-32."""
_WAL_HEADER_BYTES = 32
_FRAME_HEADER_BYTES = 24


@functools.cache
def load_vfs() -> str:
    """Loads the VFS that verifies checksums, and returns its name. Raises BusError."""
    default_vfs = apsw.vfs_names()[0]
    try:
        with contextlib.closing(apsw.Connection(":memory:")) as connection:
            apsw.sqlite_extra.load(connection, "cksumvfs")
    except (apsw.Error, apsw.sqlite_extra.NotAvailable) as error:
        raise BusError(
            f"cannot load SQLite's extension cksumvfs: {error}; install the wheel of apsw, which includes it"
        ) from error
    apsw.set_default_vfs(default_vfs)  # the extension has made itself the default
    return _VFS


def select_checked(column: str) -> str:
    """Returns an SQL expression for `column` that fails if its row has lost its end. See `add_functions`."""
    return f"CASE WHEN end_marker = {END_MARKER} THEN {column} ELSE raise_damaged_row() END"


def add_functions(connection: apsw.Connection) -> None:
    """Defines the SQL function that the expressions of `select_checked` need."""
    connection.create_scalar_function("raise_damaged_row", _raise_damaged_row, 0, flags=apsw.SQLITE_INNOCUOUS)


def _raise_damaged_row(*_: object) -> NoReturn:
    raise apsw.CorruptError("the end of a row was overwritten")


def get_wal_path(path: Path) -> Path:
    """Returns the path of the write-ahead log of the database at `path`."""
    return Path(f"{path}-wal")


def check_size(path: Path) -> None:
    """Raises CorruptError if the database at `path` was deleted, emptied or cut off.

    Call it before SQLite opens the file, because SQLite deletes the write-ahead log of an empty database.
    """
    was_created = path.with_name(COMMITTED_FILE).exists()
    size = path.stat().st_size if path.exists() else 0
    if not was_created:
        return
    if not size:
        raise apsw.CorruptError(f"it is {'empty' if path.exists() else 'missing'}, but this directory had a log")
    if size % PAGE_BYTES and not get_wal_path(path).exists():  # a full disk can interrupt a checkpoint within a page
        raise apsw.CorruptError(f"it has {size} bytes, expected a multiple of {PAGE_BYTES}")


def check_header(connection: apsw.Connection) -> None:
    """Raises CorruptError if the byte of the header that turns the checksums on was changed."""
    reserved_bytes = connection.reserve_bytes("main", -1)
    if reserved_bytes != CHECKSUM_BYTES:
        raise apsw.CorruptError(f"its header reserves {reserved_bytes} bytes for checksums, expected {CHECKSUM_BYTES}")


def check_wal(connection: apsw.Connection, path: Path) -> None:
    """Raises CorruptError if SQLite has recovered fewer frames of the write-ahead log than were synced."""
    expected_frames = _read_committed(path.with_name(COMMITTED_FILE))
    frames = _count_frames(connection)
    if frames < expected_frames:
        raise apsw.CorruptError(
            f"{get_wal_path(path).name} has {frames} valid frames, expected {expected_frames}, so the newest commits "
            f"are lost (to continue without them, delete {COMMITTED_FILE})"
        )


def _count_frames(connection: apsw.Connection) -> int:
    connection.pragma("schema_version")  # SQLite opens the write-ahead log only at the first read
    frames, _ = connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
    return max(frames, 0)  # -1 without a write-ahead log


def _encode_committed(frames: int) -> bytes:
    return _COMMITTED.pack(frames, zlib.crc32(frames.to_bytes(4)))


def _read_committed(path: Path) -> int:
    """Returns the number in the file `log.committed`; 0 if the file is missing or damaged."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return 0
    frames = int.from_bytes(content[:4])
    return frames if content == _encode_committed(frames) else 0


class CommittedFile:
    """The file `log.committed`. Its number may be too low, but never too high, also after a power loss."""

    def __init__(self, directory: Path) -> None:
        """Opens or creates the file. Raises OSError."""
        path = directory / COMMITTED_FILE
        self._frames = _read_committed(path)
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def advance(self, frames: int) -> None:
        """Notes that the write-ahead log has this many synced frames."""
        self._frames = frames
        with contextlib.suppress(OSError):  # the number is then too low
            os.pwrite(self._descriptor, _encode_committed(frames), 0)

    def try_reset(self) -> bool:
        """Sets the number to 0, durably. Returns whether that worked; only then may the write-ahead log be reused."""
        if self._frames:
            try:
                os.pwrite(self._descriptor, _encode_committed(0), 0)
                platform.sync_data(self._descriptor)
            except OSError:
                return False
            self._frames = 0
        return True

    def close(self) -> None:
        os.close(self._descriptor)


def check_pages(path: Path, on_progress: Callable[[int, int], None]) -> None:
    """Verifies the checksum of each page of the database at `path`. Raises CorruptError and OSError.

    Another process may write to the log meanwhile. `on_progress` gets the bytes that were read, and all bytes.
    """
    load_vfs()
    with path.open("rb") as file, contextlib.closing(apsw.Connection(":memory:")) as connection:

        def is_valid(position: int) -> bool:
            page = os.pread(file.fileno(), PAGE_BYTES, position)
            return bool(connection.execute("SELECT verify_checksum(?)", (page,)).get)

        size = os.fstat(file.fileno()).st_size
        for position in range(0, size, PAGE_BYTES):
            on_progress(position, size)
            number = position // PAGE_BYTES + 1
            # A checkpoint may be writing the page, or was interrupted. Then the write-ahead log has the page.
            if not is_valid(position) and number not in _iter_wal_pages(path) and not is_valid(position):
                raise apsw.CorruptError(f"the checksum of page {number} does not match")


def _iter_wal_pages(path: Path) -> Iterator[int]:
    """Yields the numbers of the pages in the write-ahead log. Source: sqlite.org/fileformat.html#the_write_ahead_log."""
    with contextlib.suppress(FileNotFoundError), get_wal_path(path).open("rb") as file:
        salt = file.read(_WAL_HEADER_BYTES)[16:24]
        while (frame := file.read(_FRAME_HEADER_BYTES + PAGE_BYTES)) and frame[8:16] == salt:
            yield int.from_bytes(frame[:4])
