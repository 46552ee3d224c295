"""Copies of a function's tables in a temporary SQLite database, so that their size does not depend on the memory."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

import apsw

from sixfold import errors
from sixfold.bus.base import State

_CACHE_KIB = 32 * 1024
_ROW = "name = ? AND partition = ? AND key = ?"


class Row(NamedTuple):
    table: str
    partition: int
    key: bytes
    value: bytes


class Change(NamedTuple):
    """A row with two values. None is a missing row."""

    table: str
    partition: int
    key: bytes
    old: bytes | None
    new: bytes | None


@contextlib.contextmanager
def open_database() -> Iterator[apsw.Connection]:
    """Opens a database whose file has no name, so that it also ends with a killed process. Raises SixfoldError."""
    try:
        with contextlib.closing(apsw.Connection("")) as database:
            database.pragma("journal_mode", "off")
            database.pragma("cache_size", -_CACHE_KIB)
            database.execute("BEGIN")
            yield database
    except (apsw.FullError, apsw.IOError, apsw.CantOpenError) as error:
        raise errors.SixfoldError(
            f"cannot write a temporary copy of the tables ({error}); set TMPDIR to a directory with more free space"
        ) from error


class RowStore:
    """The rows of all tables of a function. Implements `RowSink` and `TableReader`."""

    def __init__(self, database: apsw.Connection, name: str) -> None:
        """Creates an empty store, which replaces one with this `name`."""
        self.database = database
        self.write_count = 0
        """The rows that `apply_writes` has got. Another thread may read it."""
        self._name = name
        self._get_statement = f"SELECT value FROM {name} WHERE {_ROW}"  # noqa: S608
        self._execute(
            "CREATE TABLE IF NOT EXISTS $ (name, partition, key, value, PRIMARY KEY (name, partition, key)) WITHOUT ROWID"
        )
        self.clear()

    def _execute(self, statement: str, *parameters: apsw.SQLiteValue) -> apsw.Cursor:
        return self.database.execute(statement.replace("$", self._name), parameters)

    def clear(self) -> None:
        self._execute("DELETE FROM $")

    def copy(self, name: str) -> RowStore:
        store = RowStore(self.database, name)
        store._execute(f"INSERT INTO $ SELECT * FROM {self._name}")  # noqa: S608 (a constant of the caller)
        return store

    def put(self, table: str, partition: int, key: bytes, value: bytes | None) -> None:
        """Stores a write. None is a tombstone, which only `has` and `iterate_writes` show."""
        self._execute("INSERT OR REPLACE INTO $ VALUES (?, ?, ?, ?)", table, partition, key, value)

    def apply_writes(self, state: State) -> None:
        for (table, partition), rows in state.items():
            self.write_count += len(rows)
            deleted = [(table, partition, key) for key, value in rows.items() if value is None]
            written = [(table, partition, key, value) for key, value in rows.items() if value is not None]
            self.database.executemany(f"DELETE FROM {self._name} WHERE {_ROW}", deleted)  # noqa: S608
            self.database.executemany(f"INSERT OR REPLACE INTO {self._name} VALUES (?, ?, ?, ?)", written)  # noqa: S608

    def has(self, table: str, partition: int, key: bytes) -> bool:
        return bool(self._execute(f"SELECT 1 FROM $ WHERE {_ROW}", table, partition, key).get)  # noqa: S608

    def get_row_nowait(self, table: str, partition: int, key: bytes) -> bytes | None:
        value: bytes | None = self.database.execute(self._get_statement, (table, partition, key)).get
        return value

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        return self.get_row_nowait(table, partition, key)

    async def scan_rows(
        self, table: str, partition: int, *, start: bytes = b"", end: bytes | None = None, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        return list(self.scan(table, partition, start, end, limit))

    def scan(
        self, table: str, partition: int, start: bytes = b"", end: bytes | None = None, limit: int | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Does the same as `scan_rows`, one row at a time."""
        yield from self._execute(
            "SELECT key, value FROM $ WHERE name = ? AND partition = ? AND key >= ? AND key < ? AND value NOT NULL"
            " ORDER BY key LIMIT ?",
            *(table, partition, start, b"\xff" * 16 if end is None else end, -1 if limit is None else limit),
        )

    def iterate(self) -> Iterator[Row]:
        """Yields all rows by table, partition and key."""
        return map(Row._make, self._execute("SELECT * FROM $ WHERE value NOT NULL ORDER BY name, partition, key"))

    def iterate_keys(self) -> Iterator[tuple[str, int, bytes]]:
        """Yields the table, the partition and the key of each row and tombstone."""
        yield from self._execute("SELECT name, partition, key FROM $")

    def iterate_tombstones(self) -> Iterator[tuple[str, bytes]]:
        """Yields the table and the key of each tombstone."""
        yield from self._execute("SELECT name, key FROM $ WHERE value IS NULL")

    def iterate_writes(self, base: RowStore) -> Iterator[Change]:
        """Yields the rows and tombstones that would change `base`. Keys descend, so an index precedes its rows."""
        statement = (
            f"SELECT name, partition, key, base.value, own.value FROM $ own LEFT JOIN {base._name} base"  # noqa: S608
            " USING (name, partition, key) WHERE base.value IS NOT own.value"
            " ORDER BY own.name DESC, own.partition DESC, own.key DESC"
        )
        return map(Change._make, self._execute(statement))

    def iterate_differences(self, base: RowStore) -> Iterator[Change]:
        """Yields the changes that turn `base` into this store."""
        yield from self.iterate_writes(base)
        for change in base.iterate_writes(self):
            if not self.has(change.table, change.partition, change.key):
                yield change._replace(old=change.new, new=None)
