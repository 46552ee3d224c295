"""DDL for the load of the crash rounds. Its client notices if an acknowledged column or one of its values is lost."""

from __future__ import annotations

import itertools
import math
import threading
import time
from typing import Any

from pymysql.cursors import Cursor

TABLES = (
    "CREATE TABLE notes (id INT PRIMARY KEY)",
    "INSERT INTO notes SELECT seq FROM seq_1_to_100",
    "CREATE TABLE prices (id INT PRIMARY KEY, cents INT)",
    "CREATE TABLE next_prices LIKE prices",
)
REINDEX = (
    "TRUNCATE next_prices",
    "INSERT INTO next_prices SELECT seq, RAND() * 1000 FROM seq_1_to_100",
    "RENAME TABLE prices TO old_prices, next_prices TO prices, old_prices TO next_prices",
)
"""Fills a table and swaps it in, as a shop's indexer does."""
DETERMINISTIC = "BIGINT DEFAULT (id * {number})"
RANDOM = "CHAR(36) DEFAULT UUID()"
"""Definitions of new columns. With the second, a replica computes other values than the primary."""
COLUMNS = 20
"""Each column is checked until this number of later ones exists."""


class Migrations:
    """Adds columns to the table `notes`, and drops the oldest. Several threads may use it."""

    def __init__(self) -> None:
        self.acknowledged = 0
        self.lost: set[str] = set()
        """The acknowledged columns that were missing later, or had other values."""
        self.ended_s = -math.inf
        """When the last change ended, by the monotonic clock; infinite while one runs."""
        self._columns: dict[str, tuple[Any, ...] | None] = {}
        """The values of each acknowledged column; None until they have been read."""
        self._numbers = itertools.count()
        self._lock = threading.Lock()

    def add_column(self, cursor: Cursor, definition: str) -> None:
        """Checks the table before and after the change. Raises MySQLError."""
        with self._lock:
            oldest = self.check(cursor)[:-COLUMNS]
            for name in oldest:
                self._columns.pop(name, None)
            number = next(self._numbers)
            changes = [f"ADD c{number} {definition.format(number=number)}", *(f"DROP {name}" for name in oldest)]
            self.ended_s = math.inf
            try:
                cursor.execute(f"ALTER TABLE notes {', '.join(changes)}")
            finally:
                self.ended_s = time.monotonic()
            self._columns[f"c{number}"] = None
            self.acknowledged += 1
            self.check(cursor)

    def check(self, cursor: Cursor) -> list[str]:
        """Updates `lost`. Returns the names of the added columns, oldest first. Raises MySQLError."""
        cursor.execute("SELECT * FROM notes ORDER BY id")
        names = [column[0] for column in cursor.description]
        stored = dict(zip(names, zip(*cursor.fetchall(), strict=True), strict=True))
        for name, values in self._columns.items():
            if name not in stored or values not in (None, stored[name]):
                self.lost.add(name)
            else:
                self._columns[name] = stored[name]
        return names[1:]
