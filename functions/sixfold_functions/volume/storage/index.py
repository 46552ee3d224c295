"""Index of a node's durable batches, on disk: one row per batch, in the order of LSNs.

    row: first LSN u64 | last LSN u64 | segment u32 | position u64 | entry u32 | CRC-32 u32 of the rest

Durable batches never change, so rows are only appended, and memory use does not grow with the volume. The file is
synced before a checkpoint counts its rows. Later rows are cut off at the next start. If the file is too short or
damaged, it is rebuilt by reading all segments.

Rows are numbered from the volume's first batch on. When the first rows are deleted with their segments, a new file is
written. It starts with a row of LSN 0 that contains the number of deleted rows (as its position) and their last LSN.
The new file is synced and renamed to the old name.
"""

from __future__ import annotations

import bisect
import contextlib
import errno
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgspec

from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.nodes.disk import Disk, File
from sixfold_functions.volume.storage import segment_log

_ROW = struct.Struct(">QQIQI")
_CHECK = struct.Struct(">I")
_CHECKED = struct.Struct(">QQIQII")
ROW_BYTES = _CHECKED.size
TAIL_ROWS_MAX = 2048
"""Rows kept in memory until they are written together."""
_READ_ROWS = 256
_NEW = ".new"
_COPY_BYTES = 256 * 1024


class BatchLocation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The location of a batch on disk: the frame of the log that contains it, and its number within that frame."""

    frame: segment_log.FrameLocation
    entry: int


class IndexRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One row of the index: the first and last LSN of a durable batch, and where the batch is in the log files."""

    first_lsn: int
    last_lsn: int
    location: BatchLocation


class Index:
    """The index file of a storage node, which maps LSNs to positions in the log files.

    It has one fixed-size row for each durable batch. Before use, call the methods `open` and `trim`, in this order.
    """

    def __init__(self, disk: Disk, directory: Path, *, label: str) -> None:
        self._disk = disk
        self._directory = directory
        self._path = directory / "index"
        self._label = label
        self._file: File | None = None
        self._written = 0
        self._tail: list[IndexRow] = []
        self.base = 0
        """Number of the first row that exists."""
        self.base_lsn = 0
        """Last LSN of the row before `base`."""
        self._skip = 0
        """Bytes in the file before the row `base`."""
        self.has_damage = False
        """Whether a reader found a damaged row. The scrubber resets it after the repair."""
        self.start_lsn = 0
        """Last LSN that a clone shares with its source volume; 0 if the volume is not a clone. The first row follows
        it."""
        self._read = 0, 0
        """End of the last row that was read, and the number of the next one. Most readers continue there."""

    def __len__(self) -> int:
        return self._written + len(self._tail)

    @property
    def last_lsn(self) -> int:
        """Last LSN of the newest batch in the index. If the index is empty, the LSN after which it starts.

        Raises LogDamagedError.
        """
        if self._tail:
            return self._tail[-1].last_lsn
        if self._written > self.base:
            return self._read_row(self._written - 1).last_lsn
        return max(self.base_lsn, self.start_lsn)

    def open(self) -> None:
        """Opens the file or creates it. Raises LogFailedError."""
        try:
            self._file = self._disk.open(self._path, create=True)
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error
        self._read_header()

    def _read_header(self) -> None:
        """Reads the optional header of the index file, which says how many old rows were deleted."""
        self.base = self.base_lsn = self._skip = 0
        try:
            head = self._decode_row(disk.read_or_zeros(self._require_file(), 0, ROW_BYTES))
        except disk.LogDamagedError:
            self.has_damage = False
            return
        if not head.first_lsn:
            self.base = head.location.frame.position
            self.base_lsn = head.last_lsn
            self._skip = ROW_BYTES

    def trim(self, rows: int, last_lsn: int) -> bool:
        """Removes the index rows from the row number `rows` on. The row before them must end at `last_lsn`.

        Returns False if the file does not have these rows. The caller must then empty the index (method `restart`).
        """
        file = self._require_file()
        self._tail = []
        self._written = rows
        self._read = (0, 0)
        try:
            is_valid = rows >= self.base and file.size() >= self._compute_position(rows) and self.last_lsn == last_lsn
        except disk.LogDamagedError:
            is_valid = False
        if not is_valid:
            return False
        try:
            file.truncate(self._compute_position(rows))
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error
        return True

    def restart(self, rows: int, last_lsn: int) -> None:
        """Empties the index of the node's log. Raises LogFailedError.

        The next row that is added gets the row number `rows`, and describes the records that follow the LSN `last_lsn`.
        """
        self._tail = []
        self._written = rows
        self.base = rows
        self.base_lsn = last_lsn
        self._read = (0, 0)
        self._skip = ROW_BYTES if rows or last_lsn else 0
        try:
            self._require_file().truncate(0)
            if self._skip:
                self._require_file().append(_encode_row(_build_header_row(rows, last_lsn)))
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error

    def truncate_prefix(self, rows: int, last_lsn: int) -> bool:
        """Deletes the first rows of the index, those with numbers below `rows`, by writing a new file.

        `last_lsn` is the last LSN of the deleted rows. Returns False, and changes nothing, if the disk is too full.
        After a crash, the file is either the old or the new one. An unfinished new file is overwritten later. Raises
        LogFailedError.
        """
        self._write()
        new = self._path.with_name(self._path.name + _NEW)
        try:
            with contextlib.ExitStack() as on_failure:
                source = self._require_file()
                target = self._disk.open(new, create=True)
                on_failure.callback(target.close)
                target.truncate(0)
                target.append(_encode_row(_build_header_row(rows, last_lsn)))
                for position in range(self._compute_position(rows), source.size(), _COPY_BYTES):
                    target.append(disk.read_or_zeros(source, position, min(_COPY_BYTES, source.size() - position)))
                target.fdatasync()
                self._disk.rename(new, self._path)
                on_failure.pop_all()
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                return False
            raise disk.write_error(error, self._directory, self._label) from error
        source.close()
        self._file = target
        self.base = rows
        self.base_lsn = last_lsn
        self._skip = ROW_BYTES
        try:
            self._disk.sync_directory(self._directory)
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error
        return True

    def _compute_position(self, number: int) -> int:
        """Returns the byte position in the index file of the row with this number."""
        return self._skip + (number - self.base) * ROW_BYTES

    def add(self, row: IndexRow) -> None:
        """Appends the index row of the next durable batch. Raises LogFailedError."""
        self._tail.append(row)
        if len(self._tail) >= TAIL_ROWS_MAX:
            self._write()

    def sync(self) -> None:
        """Writes all new index rows to the file and fsyncs it.

        For a new file, the caller must also sync the directory.
        """
        self._write()
        try:
            self._require_file().fdatasync()
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error

    def _write(self) -> None:
        try:
            self._require_file().append(b"".join(map(_encode_row, self._tail)))
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error
        self._written += len(self._tail)
        self._tail = []

    def between(self, first_lsn: int, last_lsn: int) -> Iterator[IndexRow]:
        """Yields the index row of each batch that has a record from `first_lsn` to `last_lsn`, in LSN order.

        A row says where its batch is stored in the log files. Raises LogDamagedError.
        """
        end_lsn, number = self._read
        if first_lsn != end_lsn + 1 or number < self.base:
            numbers = range(self.base, len(self))
            number = self.base + bisect.bisect_left(
                numbers, first_lsn, key=lambda number: self._read_row(number).last_lsn
            )
        while number < len(self):
            written = number < self._written
            for row in self._read_rows(number, _READ_ROWS) if written else self._tail[number - self._written :]:
                if row.first_lsn > last_lsn:
                    return
                number += 1
                self._read = row.last_lsn, number
                yield row

    def try_read_row(self, number: int) -> IndexRow | None:
        """Returns the index row with this number; None if it is damaged. The volume's first batch has number 0."""
        has_damage = self.has_damage
        try:
            return self._read_row(number)
        except disk.LogDamagedError:
            self.has_damage = has_damage
            return None

    def find_row(self, lsn: int) -> IndexRow | None:
        """Returns the index row of the batch that contains `lsn`, or None. Raises LogDamagedError."""
        return next(self.between(lsn, lsn), None)

    def repair(self, number: int, row: IndexRow) -> None:
        """Overwrites the damaged index row `number` with `row`. Raises LogFailedError."""
        file = self._require_file()
        self._read = (0, 0)
        try:
            file.write_at(self._compute_position(number), _encode_row(row))
            file.fdatasync()
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error

    def _read_row(self, number: int) -> IndexRow:
        if number >= self._written:
            return self._tail[number - self._written]
        return self._decode_row(disk.read_or_zeros(self._require_file(), self._compute_position(number), ROW_BYTES))

    def _read_rows(self, number: int, count: int) -> Iterator[IndexRow]:
        """Yields up to `count` index rows, starting at row `number`. Reads them together, and decodes them lazily."""
        count = min(count, self._written - number)
        data = disk.read_or_zeros(self._require_file(), self._compute_position(number), count * ROW_BYTES)
        for start in range(0, count * ROW_BYTES, ROW_BYTES):
            yield self._decode_row(data[start : start + ROW_BYTES])

    def _decode_row(self, data: bytes) -> IndexRow:
        fields = _CHECKED.unpack(data) if len(data) == ROW_BYTES else None
        if fields is None or fields[-1] != zlib.crc32(data[: _ROW.size]):
            self.has_damage = True
            raise disk.LogDamagedError(
                f"{self._path} is damaged. Check the disk, then delete this file and start {self._label} "
                "again; the file is rebuilt from the segments"
            )
        first_lsn, last_lsn, segment, position, entry, _ = fields
        return IndexRow(first_lsn, last_lsn, BatchLocation(segment_log.FrameLocation(segment, position), entry))

    def _require_file(self) -> File:
        assert self._file is not None, "call open first"
        return self._file

    def close(self) -> None:
        """Closes the file."""
        if self._file is not None:
            self._file.close()
            self._file = None


def _build_header_row(rows: int, last_lsn: int) -> IndexRow:
    return IndexRow(0, last_lsn, BatchLocation(segment_log.FrameLocation(0, rows), 0))


def _encode_row(row: IndexRow) -> bytes:
    frame = row.location.frame
    data = _ROW.pack(row.first_lsn, row.last_lsn, frame.segment, frame.position, row.location.entry)
    return data + _CHECK.pack(zlib.crc32(data))


def find_damaged_row(path: Path) -> int | None:
    """Returns the number of the first row in the index file at `path` whose checksum is wrong; None if there is none."""
    with path.open("rb") as file:
        number = 0
        while len(data := file.read(ROW_BYTES)) == ROW_BYTES:
            if _CHECKED.unpack(data)[-1] != zlib.crc32(data[: _ROW.size]):
                return number
            number += 1
    return None
