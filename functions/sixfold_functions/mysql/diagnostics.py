"""Queries that find what harms replication: sessions whose locks block it, and the definitions of some tables."""
# ruff: noqa: S608 (the statements contain only constants)

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from sixfold import clock as clocks
from sixfold_functions.mysql.comparison import catalog
from sixfold_functions.mysql.errors import SqlError
from sixfold_functions.mysql.replication import protocol

KEYS_CHECK_S = 2.0
ROW_LOCKS_CHECK_S = 0.5
PREPARED = "0"
"""The connection id of a prepared XA transaction."""
_APPLIER = "system user"
_USER_TABLES = "table_schema NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')"


class Session(NamedTuple):
    """A client's connection to MariaDB."""

    id: int
    user: str
    host: str

    def __str__(self) -> str:
        return f"connection {self.id} of {self.user}@{self.host.rpartition(':')[0] or self.host}"


async def list_clients(admin: protocol.Connection, condition: str = "TRUE") -> list[Session]:
    """Returns the sessions that meet `condition`, except MariaDB's own, and those of the user of `admin`."""
    rows = await admin.query(
        "SELECT id, user, host FROM information_schema.processlist "
        f"WHERE user NOT IN ('{_APPLIER}', 'event_scheduler', SUBSTRING_INDEX(USER(), '@', 1)) AND {condition}"
    )
    return [Session(int(row["id"]), row["user"], row["host"]) for row in rows]


class RowLockMonitor:
    """Finds the transactions for whose row locks replication waits.

    InnoDB updates its tables of locks only if nobody has read them for 0.1 s (MariaDB 10.11.19). So frequent calls
    share one result.
    """

    def __init__(self, clock: clocks.Clock) -> None:
        self._clock = clock
        self._holder_ids: set[str] = set()
        self._expires_at_s = -math.inf

    async def read_holder_ids(self, admin: protocol.Connection) -> set[str]:
        """Returns the ids of their connections, or `PREPARED`. The result is at most `ROW_LOCKS_CHECK_S` old."""
        if self._clock.monotonic() >= self._expires_at_s:
            holders = await admin.query(
                "SELECT holder.trx_mysql_thread_id AS id FROM information_schema.innodb_lock_waits "
                "JOIN information_schema.innodb_trx holder ON holder.trx_id=blocking_trx_id "
                "JOIN information_schema.innodb_trx waiter ON waiter.trx_id=requesting_trx_id "
                f"JOIN information_schema.processlist ON id=waiter.trx_mysql_thread_id WHERE user='{_APPLIER}'"
            )
            self._holder_ids = {holder["id"] for holder in holders}
            self._expires_at_s = self._clock.monotonic() + ROW_LOCKS_CHECK_S
        return self._holder_ids


async def find_blockers(admin: protocol.Connection, holder_ids: set[str]) -> list[Session]:
    """Returns the clients for whose locks replication waits now. `holder_ids` are those with row locks.

    MariaDB does not show which metadata lock a session waits for. So these are the clients with a lock on a table that
    the waiting statement names, or else all clients with a metadata lock.
    """
    waiting = await admin.query(
        f"SELECT info FROM information_schema.processlist WHERE user='{_APPLIER}' AND state LIKE 'Waiting for % lock'"
    )
    if not holder_ids and not waiting:
        return []
    clients = {str(session.id): session for session in await list_clients(admin)}
    if not holder_ids:
        locks = await admin.query("SELECT thread_id AS id, table_name FROM information_schema.metadata_lock_info")
        locks = [lock for lock in locks if lock["id"] in clients]
        statements = " ".join(row["info"] for row in waiting)
        holders = [lock for lock in locks if _has_word(statements, lock["table_name"])] or locks
        holder_ids = {holder["id"] for holder in holders}
    return [session for session_id, session in clients.items() if session_id in holder_ids]


def _has_word(text: str, word: str) -> bool:
    return bool(word) and re.search(rf"(?<!\w){re.escape(word)}(?!\w)", text) is not None


async def disconnect(admin: protocol.Connection, sessions: Iterable[Session]) -> None:
    """Closes the connections `sessions`, which rolls their transactions back."""
    for session in sessions:
        with contextlib.suppress(SqlError):  # it has ended by itself
            await admin.execute(f"KILL {session.id}")


class ProblemTables(NamedTuple):
    """Tables that replicate badly, each as `schema.table`."""

    without_key: list[str]
    with_versioned_cascade: list[str]
    """A foreign key changes their rows, and they have system versioning. The binlog has neither those rows nor the
    microseconds of their time, so each server writes other history."""
    with_other_engine: list[str]
    """`enforce_storage_engine` does not apply to the engines of partitions."""
    with_history_limit: list[str]
    """With `PARTITION BY SYSTEM_TIME LIMIT`, each server chooses the partition of a history row."""
    with_fulltext_and_virtual: list[str]
    """They have a full-text index and a virtual column. After `ALTER TABLE`, MariaDB's searches can miss a new row."""
    with_time_zone_column: list[str]
    """They store a generated column that depends on the session's time zone. A replica of MariaDB 11.8.9 computes it
    again in its own time zone; one of 10.11.19 takes the primary's value."""


async def watch_tables(
    admin: protocol.Connection, clock: clocks.Clock, on_change: Callable[[ProblemTables], None]
) -> None:
    """Calls `on_change` with the tables that replicate badly, now and after DDL, until cancelled."""
    checked_state = None
    while True:
        started_s = clock.monotonic()
        if (state := await _read_ddl_state(admin)) != checked_state:
            tables = ProblemTables(
                without_key=await _find_tables_without_key(admin),
                with_versioned_cascade=await _find_versioned_cascades(admin),
                with_other_engine=await _find_other_engines(admin),
                with_history_limit=await _find_history_limits(admin),
                with_fulltext_and_virtual=await _find_fulltext_with_virtual_columns(admin),
                with_time_zone_column=await _find_time_zone_columns(admin),
            )
            on_change(tables)
            checked_state = state
        await clock.sleep(KEYS_CHECK_S + min(100 * (clock.monotonic() - started_s), 600))  # 1 % of the time


async def _read_ddl_state(admin: protocol.Connection) -> tuple[int, int]:
    """Returns how many statements that can change keys have started, and how many such statements still run."""
    counters = await admin.query(
        "SHOW GLOBAL STATUS WHERE variable_name RLIKE '^Com_(create|alter|drop|rename)_(table|index|db)$'"
    )
    running = await admin.query(
        "SELECT id FROM information_schema.processlist "
        "WHERE id<>CONNECTION_ID() AND LEFT(info, 200) RLIKE '(create|alter|drop|rename).+(table|index)'"
    )
    return sum(int(counter["Value"]) for counter in counters), len(running)


async def _find_other_engines(admin: protocol.Connection) -> list[str]:
    tables = await admin.query(
        "SELECT CONCAT(table_schema, '.', table_name) AS name FROM information_schema.tables "
        f"WHERE {_USER_TABLES} AND engine <> 'InnoDB' AND create_options LIKE '%partitioned%'"
    )
    return sorted(row["name"] for row in tables)


async def _find_history_limits(admin: protocol.Connection) -> list[str]:
    partitioned = await admin.query(
        "SELECT table_schema, table_name FROM information_schema.tables "
        f"WHERE {_USER_TABLES} AND table_type = 'SYSTEM VERSIONED' AND create_options LIKE '%partitioned%'"
    )
    return await _filter_by_definition(admin, partitioned, "\n PARTITION BY SYSTEM_TIME LIMIT ")


async def _find_fulltext_with_virtual_columns(admin: protocol.Connection) -> list[str]:
    with_virtual_column = await admin.query(
        "SELECT DISTINCT table_schema, table_name FROM information_schema.columns "
        f"WHERE {_USER_TABLES} AND extra LIKE 'VIRTUAL%'"
    )
    return await _filter_by_definition(admin, with_virtual_column, "\n  FULLTEXT KEY ")


async def _find_time_zone_columns(admin: protocol.Connection) -> list[str]:
    with_stored_column = await admin.query(
        "SELECT DISTINCT table_schema, table_name FROM information_schema.columns "
        f"WHERE {_USER_TABLES} AND extra LIKE 'STORED%'"
    )
    names = []
    for row in with_stored_column:
        table = row["table_schema"], row["table_name"]
        columns = await admin.query(
            "SELECT column_name, data_type, extra, generation_expression FROM information_schema.columns "
            f"WHERE {catalog.match_name(table)} ORDER BY ordinal_position"
        )
        if _has_time_zone_column(columns):
            names.append(".".join(table))
    return sorted(names)


def _has_time_zone_column(columns: list[dict[str, str]]) -> bool:
    """Whether a stored column depends on the time zone, also through generated columns before it."""
    timestamps = [column["column_name"] for column in columns if column["data_type"] == "timestamp"]
    dependent_names: list[str] = []
    for column in columns:
        if not column["extra"].startswith(("STORED", "VIRTUAL")):
            continue
        expression = column["generation_expression"]
        has_dependent_source = any(name in expression for name in dependent_names)
        if column["data_type"] == "timestamp" or has_dependent_source or _converts_time_zone(expression, timestamps):
            if column["extra"].startswith("STORED"):
                return True
            dependent_names.append(protocol.quote_name(column["column_name"]))
    return False


def _converts_time_zone(expression: str, timestamp_columns: Iterable[str]) -> bool:
    """Whether `expression` converts between a TIMESTAMP and a local time. MariaDB rejects other uses of the session."""
    for name in map(protocol.quote_name, timestamp_columns):
        for independent_use in (f"unix_timestamp({name})", f"{name} is null", f"{name} is not null"):
            expression = expression.replace(independent_use, "")
        if name in expression:
            return True
    return "unix_timestamp(" in expression


async def _filter_by_definition(admin: protocol.Connection, tables: list[dict[str, str]], text: str) -> list[str]:
    """Returns the names of those `tables` whose `SHOW CREATE TABLE` contains `text`."""
    names = []
    for table in tables:
        schema = table["table_schema"]
        name = table["table_name"]
        with contextlib.suppress(SqlError):  # it has been dropped
            _, definition, *_ = await admin.values(f"SHOW CREATE TABLE {protocol.quote_name(schema, name)}")
            if text in definition:
                names.append(f"{schema}.{name}")
    return sorted(names)


async def _find_versioned_cascades(admin: protocol.Connection) -> list[str]:
    versioned = await admin.query(
        "SELECT CONCAT(table_schema, '.', table_name) AS name FROM information_schema.tables "
        f"WHERE {_USER_TABLES} AND table_type = 'SYSTEM VERSIONED'"
    )
    if not versioned:
        return []
    children = await admin.query(
        "SELECT CONCAT(constraint_schema, '.', table_name) AS name FROM information_schema.referential_constraints "
        "WHERE CONCAT(update_rule, delete_rule) RLIKE 'CASCADE|SET'"
    )
    return sorted({row["name"] for row in versioned} & {row["name"] for row in children})


async def _find_tables_without_key(admin: protocol.Connection) -> list[str]:
    """Opens the definitions of all tables. A unique key without NULL counts as a primary key."""
    name = "CONCAT(table_schema, '.', table_name) AS name"
    tables = await admin.query(
        f"SELECT {name} FROM information_schema.tables "
        f"WHERE {_USER_TABLES} AND table_type IN ('BASE TABLE', 'SYSTEM VERSIONED')"
    )
    keyed = await admin.query(
        f"SELECT {name} FROM information_schema.columns WHERE {_USER_TABLES} AND column_key='PRI'"
    )
    return sorted({row["name"] for row in tables} - {row["name"] for row in keyed})
