"""Tables that only get inserts, so that the client knows from the responses alone which rows they must have."""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Callable
from typing import Any, NamedTuple

import pymysql
from tests.models.mysql import contents
from tests.models.mysql.sessions import Sessions, run_slowly

TABLES = ("e0", "e1", "e2")
"""There are several, because InnoDB treats the first inserts into a table differently."""
CHECKS_OFF = "unique_checks = 0, foreign_key_checks = 0"
_SESSION = "L"
_KEYS = ("PRIMARY KEY (n), KEY (id)", "PRIMARY KEY (id), UNIQUE (n)")
_OPTIONS = ("", "", "", "WITH SYSTEM VERSIONING")
_CACHES = (0, 3, 20, 1000)


class Entry(NamedTuple):
    table: str
    n: int


class Ledger:
    """Writes to `TABLES` in a session of its own. Each row has an AUTO_INCREMENT id, and a ticket from a sequence."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions
        self._numbers = itertools.count(1)
        self._step = 1
        self._cache_size = 0
        self.acknowledged: set[Entry] = set()
        """The rows whose insert and commit have both succeeded."""

    def create_objects(self, rng: random.Random) -> None:
        self._step = rng.choice((1, 1, 5, -1))
        self._cache_size = rng.choice(_CACHES)
        self._run(f"CREATE SEQUENCE tickets INCREMENT {self._step} CACHE {self._cache_size}")
        default = rng.choice(("", " DEFAULT NEXTVAL(tickets)"))
        for table in TABLES:
            columns = f"n INT NOT NULL, v TEXT, id INT AUTO_INCREMENT, ticket BIGINT{default}"
            self._run(f"CREATE TABLE {table} ({columns}, {rng.choice(_KEYS)}) {rng.choice(_OPTIONS)}")

    def run_transaction(self, rng: random.Random, settings: str) -> None:
        """Runs a transaction that continues after errors, as long as the server keeps it open."""
        self._run(f"SET unique_checks = 1, foreign_key_checks = 1, sql_mode = DEFAULT, {settings}")
        self._run("BEGIN")
        pending: set[Entry] = set()
        at_savepoint: set[Entry] = set()
        tables = rng.sample(TABLES, rng.choice((1, 1, 2)))
        for _ in range(rng.randrange(2, 7)):
            action = rng.choice(("insert", "insert", "insert", "duplicate", "ignore", "savepoint", "undo"))
            if action == "savepoint":
                at_savepoint = set(pending) if self._run("SAVEPOINT a") else at_savepoint
            elif action == "undo":
                pending = set(at_savepoint) if self._run("ROLLBACK TO a") else pending
            else:
                pending |= self._insert(rng.choice(tables), action)
            if not self._sessions.is_in_transaction(_SESSION):
                return
        if rng.random() < 0.2:
            self._run("ROLLBACK")
        elif self._run("COMMIT"):
            self.acknowledged |= pending

    def commit_rows(self) -> None:
        """Commits a few rows, with the default settings."""
        self._run("SET unique_checks = 1, foreign_key_checks = 1")
        self.acknowledged |= self._insert(TABLES[0], "insert")

    def reserve_slowly(
        self, rng: random.Random, connect: Callable[..., pymysql.Connection[Any]]
    ) -> contextlib.AbstractContextManager[None]:
        """Returns a block in which a running statement has taken tickets, up to several caches of them."""
        count = rng.choice((1, self._cache_size + 1, 3 * self._cache_size + 2))
        self._sessions.transcript.append(f"-- a slow statement takes {count} tickets")
        return run_slowly(connect, self._sessions.schema, "tickets", count)

    def find_lost(self, connection: pymysql.Connection[Any]) -> list[Entry]:
        """Returns the acknowledged rows that the server lacks."""
        return sorted(self.acknowledged - self._read_entries(connection))

    def find_unacknowledged(self, connection: pymysql.Connection[Any]) -> list[Entry]:
        """Returns the server's rows that the client has seen fail, or has rolled back."""
        return sorted(self._read_entries(connection) - self.acknowledged)

    def find_repeated(self, connection: pymysql.Connection[Any]) -> list[str]:
        """Takes a ticket and ids from a primary. Describes those that do not come after the ones of all its rows."""
        connection.select_db(self._sessions.schema)
        contents.query(connection, "BEGIN")
        ticket = int(contents.query(connection, "SELECT NEXTVAL(tickets)")[0][0])
        repeated = []
        for table in TABLES:
            rows = contents.query(connection, f"SELECT id, ticket FROM {table}")
            if any((int(used) - ticket) * self._step >= 0 for _, used in rows):
                repeated.append(f"the next ticket is {ticket}, but {table} has that or a later one")
            ((new_id,),) = contents.query(connection, f"INSERT INTO {table} (n, ticket) VALUES (0, 0) RETURNING id")
            if any(int(used) >= int(new_id) for used, _ in rows):
                repeated.append(f"the next id is {new_id}, but {table} has that or a later one")
        contents.query(connection, "ROLLBACK")
        return repeated

    def _read_entries(self, connection: pymysql.Connection[Any]) -> set[Entry]:
        selects = [f"SELECT '{table}', n FROM {self._sessions.schema}.{table}" for table in TABLES]
        return {Entry(table, int(n)) for table, n in contents.query(connection, " UNION ALL ".join(selects))}

    def _insert(self, table: str, action: str) -> set[Entry]:
        """Returns the rows that the server has accepted. With "duplicate" and "ignore", the last row repeats a key."""
        numbers = [next(self._numbers), next(self._numbers)]
        repeated = [] if action == "insert" else numbers[:1]
        rows = ", ".join(f"({number}, NEXTVAL(tickets))" for number in numbers + repeated)
        verb = "INSERT IGNORE" if action == "ignore" else "INSERT"
        is_accepted = self._run(f"{verb} INTO {table} (n, ticket) VALUES {rows}")
        return {Entry(table, number) for number in numbers} if is_accepted else set()

    def _run(self, statement: str) -> bool:
        return self._sessions.run(_SESSION, statement)
