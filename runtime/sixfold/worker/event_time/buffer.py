"""Holds fetched records until it is their turn, sorted by a key: in memory, or in a temporary SQLite file.

The buffer is not durable. After a restart, the records are fetched again. Each row of the file has a checksum,
and the rows are counted, so a damaged file cannot change or lose a record unnoticed.
"""

from __future__ import annotations

import contextlib
import heapq
import sqlite3
import zlib
from collections.abc import Iterator, Sequence

import msgspec

from sixfold import errors
from sixfold.bus.base import Record

RECORD_OVERHEAD_BYTES = 1_500
"""Memory for a record without its value: the Python objects of its headers, origin and sort key."""
_DECODER = msgspec.msgpack.Decoder(Record)
_ENCODER = msgspec.msgpack.Encoder(enc_hook=list)  # headers may be any sequence

Entry = tuple[bytes, Record]
"""A sort key, which is unique in the buffer, and its record."""


class BufferStorageError(errors.SixfoldError):
    """The temporary file of a buffer cannot be written or read. Nothing is lost, because the log has the records."""


class SortBuffer:
    """A priority queue of records. After `spill`, it keeps them in a file until it is empty."""

    def __init__(self) -> None:
        self.first_key: bytes | None = None
        """The lowest key; None if the buffer is empty."""
        self.memory_bytes = 0
        """Estimated size of the records in memory."""
        self._heap: list[Entry] = []
        self._database: sqlite3.Connection | None = None
        self._stored_count = 0

    def add(self, entries: Sequence[Entry]) -> None:
        """Adds records. Raises BufferStorageError."""
        if not entries:
            return
        lowest_key = min(key for key, _ in entries)
        self.first_key = lowest_key if self.first_key is None else min(lowest_key, self.first_key)
        if self._database is not None:
            self._insert(self._database, entries)
            return
        for entry in entries:
            heapq.heappush(self._heap, entry)
        self.memory_bytes += _estimate_bytes(entries)

    def pop_before(self, limit: bytes, count: int, bytes_max: int) -> list[Entry]:
        """Removes and returns the first records with keys below `limit`: up to `count`, and about `bytes_max`."""
        entries: list[Entry] = []
        size_bytes = 0
        sorted_entries = self._pop_from_memory(limit) if self._database is None else self._read(self._database, limit)
        with _translate_errors():
            for entry in sorted_entries:
                entries.append(entry)
                size_bytes += len(entry[1].value or b"")
                if len(entries) >= count or size_bytes >= bytes_max:
                    break
            if self._database is None:
                self.memory_bytes -= _estimate_bytes(entries)
                self.first_key = self._heap[0][0] if self._heap else None
            elif entries:
                self._stored_count -= len(entries)
                self._delete_through(self._database, entries[-1][0])
        return entries

    def spill(self) -> None:
        """Moves the records from memory to a temporary file. Raises BufferStorageError."""
        if not self._heap:
            return
        with _translate_errors():
            database = self._database = sqlite3.connect("")  # SQLite deletes this file, also after a crash
            database.execute("PRAGMA journal_mode = OFF")
            database.execute("CREATE TABLE records (key BLOB PRIMARY KEY, record BLOB, checksum INTEGER) WITHOUT ROWID")
        self._insert(database, sorted(self._heap))
        self._heap = []
        self.memory_bytes = 0

    def close(self) -> None:
        """Drops all records."""
        if self._database is not None:
            self._database.close()
        self._database = None
        self._heap = []
        self.first_key = None
        self.memory_bytes = 0
        self._stored_count = 0

    def _pop_from_memory(self, limit: bytes) -> Iterator[Entry]:
        while self._heap and self._heap[0][0] < limit:
            yield heapq.heappop(self._heap)

    def _insert(self, database: sqlite3.Connection, entries: Sequence[Entry]) -> None:
        rows = (_encode_row(key, record) for key, record in entries)
        with _translate_errors(), database:
            database.executemany("INSERT INTO records VALUES (?, ?, ?)", rows)
        self._stored_count += len(entries)

    def _read(self, database: sqlite3.Connection, limit: bytes) -> Iterator[Entry]:
        rows = database.execute("SELECT key, record, checksum FROM records WHERE key < ? ORDER BY key", (limit,))
        return (_decode_row(*row) for row in rows)

    def _delete_through(self, database: sqlite3.Connection, last_key: bytes) -> None:
        with database:
            database.execute("DELETE FROM records WHERE key <= ?", (last_key,))
        (self.first_key,) = database.execute("SELECT min(key) FROM records").fetchone()
        if self.first_key is None:
            if self._stored_count:
                raise sqlite3.DatabaseError(f"{self._stored_count} records are missing")
            self.close()


def _encode_row(key: bytes, record: Record) -> tuple[bytes, bytes, int]:
    data = _ENCODER.encode(record)
    return key, data, zlib.crc32(data, zlib.crc32(key))


def _decode_row(key: object, data: object, checksum: object) -> Entry:
    if not isinstance(key, bytes) or not isinstance(data, bytes) or zlib.crc32(data, zlib.crc32(key)) != checksum:
        raise sqlite3.DatabaseError("the checksum of a record does not match")
    return key, _DECODER.decode(data)


def _estimate_bytes(entries: Sequence[Entry]) -> int:
    return sum([len(record.value or b"") + RECORD_OVERHEAD_BYTES for _, record in entries])


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise BufferStorageError(
            f"cannot sort the backlog in a temporary file: {error}; free space in /var/tmp, or set SQLITE_TMPDIR to a "
            "directory with room for the backlog"
        ) from error
    except sqlite3.DatabaseError as error:
        raise BufferStorageError(
            f"the temporary file that sorts the backlog is damaged: {error}; check the disk of /var/tmp or "
            "SQLITE_TMPDIR. After a restart, the records are fetched again"
        ) from error
