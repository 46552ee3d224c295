"""The relay's statements. Each function works in the open transaction of its cursor.

The column `is_stopping_key` has the state of a row:

======  =======  ==============================================================================
NULL    ready    The relay publishes these in the order of their ids.
1       failed   It cannot be published, and is retried.
2       blocked  An earlier row of its key was not ready. It becomes ready when that one is gone.
======  =======  ==============================================================================

The states only keep rows out of the way. The order comes from `find_predecessors`, which sees the rows of all states.
"""

from __future__ import annotations

import collections
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from sixfold.sql.database import BINDING_TABLE, OUTBOX_TABLE, Cursor, Parameters, format_insert_if_absent

BATCH_ROWS = 200
_UNBLOCKED_ROWS_MAX = 2000
_FAILED = 1
_BLOCKED = 2


class Row(NamedTuple):
    """An event in the outbox."""

    id: int
    event_id: str
    key_hash: str
    payload: str
    attempts: int
    """Each claim raises it, so a relay notices that another one has taken the row."""
    attempted_at_ms: int | None
    """Set if it may have been published since."""
    is_stopping_key: int | None
    error: str | None

    def has_failed_with(self, reason: str) -> bool:
        return self.is_stopping_key == _FAILED and self.error == reason


class Predecessor(NamedTuple):
    """The first row of a key outside a batch."""

    id: int
    is_stopping: bool
    """Whether the key has a failed or blocked row."""


class Backlog(NamedTuple):
    """A summary of the table."""

    oldest_ms: int | None = None
    failed_rows: int = 0
    blocked_rows: int = 0
    error: str = ""
    """Of one of the failed rows."""


def set_isolation(cursor: Cursor) -> None:
    """Must be first in a transaction. At other levels, the relay could lock requests out, or see uncommitted rows."""
    if cursor.dialect != "sqlite":
        cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED", {})


def select_bus_id(cursor: Cursor) -> str | None:
    """Returns the bus to which the outbox is bound, if any."""
    rows = cursor.execute(f"SELECT bus_id FROM {BINDING_TABLE} WHERE id = 1", {}).rows
    return rows[0][0] if rows else None


def bind(bus_id: str, cursor: Cursor) -> None:
    """Binds the outbox to a bus, unless it has one."""
    statement = format_insert_if_absent(f"{BINDING_TABLE} (id, bus_id) VALUES (1, :bus_id)", cursor)
    cursor.execute(statement, {"bus_id": bus_id})


def rebind(bus_id: str, cursor: Cursor) -> None:
    """Replaces the id of the outbox's bus."""
    cursor.execute(f"UPDATE {BINDING_TABLE} SET bus_id = :bus_id WHERE id = 1", {"bus_id": bus_id})


def find_sqlite_file(cursor: Cursor) -> str:
    """Returns the absolute path of the database, without symbolic links; empty if it is in memory."""
    [(path,)] = cursor.execute("SELECT file FROM pragma_database_list WHERE name = 'main'", {}).rows
    return str(path)


def list_other_outboxes(cursor: Cursor) -> set[str]:
    """Returns the outboxes that a request reaches with another `search_path`."""
    if cursor.dialect != "postgresql":
        return set()
    statement = f"""
        SELECT CAST(CAST(oid AS regclass) AS text) FROM pg_class
        WHERE relname = '{OUTBOX_TABLE}' AND NOT pg_table_is_visible(oid)"""
    return {name for (name,) in cursor.execute(statement, {}).rows}


def has_several_writers(cursor: Cursor) -> bool:
    """Whether the server leaves ids to others, as those of Galera and of a multi-primary group do."""
    if cursor.dialect != "mysql":
        return False
    return bool(cursor.execute("SELECT 1 FROM DUAL WHERE @@auto_increment_increment > 1", {}).rows)


def measure(cursor: Cursor) -> Backlog:
    oldest = cursor.execute(f"SELECT created_at_ms FROM {OUTBOX_TABLE} ORDER BY id LIMIT 1", {}).rows
    if not oldest:
        return Backlog()
    statement = f"SELECT is_stopping_key, COUNT(*) FROM {OUTBOX_TABLE} WHERE is_stopping_key >= 0 GROUP BY 1"
    counts = _to_dict(cursor.execute(statement, {}).rows)
    blocked_rows = counts.pop(_BLOCKED, 0)
    error = None
    if counts:
        errors = cursor.execute(f"SELECT error FROM {OUTBOX_TABLE} WHERE is_stopping_key = {_FAILED} LIMIT 1", {}).rows
        error = errors[0][0] if errors else None
    return Backlog(oldest[0][0], sum(counts.values()), blocked_rows, error or "")


def select_ready(cursor: Cursor) -> list[Row]:
    """PostgreSQL's statistics miss a new backlog. Unless an index has exactly this order, it would sort it for each batch."""
    if cursor.dialect != "postgresql":
        return _select("is_stopping_key IS NULL", cursor)
    return _select("is_stopping_key IS NULL", cursor, order="is_stopping_key, id")


def select_failed(after_id: int, cursor: Cursor) -> list[Row]:
    # The sum hides the index of the state, with which each batch would sort all failed rows.
    return _select(f"id > {after_id:d} AND is_stopping_key + 0 = {_FAILED}", cursor)


def find_predecessors(rows: Sequence[Row], cursor: Cursor) -> dict[str, Predecessor]:
    """Looks for other rows with the keys of the batch `rows`, before its end. Returns them by `key_hash`."""
    placeholders, parameters = _format_list({row.key_hash for row in rows})
    statement = f"""
        SELECT key_hash, MIN(id), COUNT(is_stopping_key) FROM {OUTBOX_TABLE}
        WHERE key_hash IN ({placeholders}) AND id < {rows[-1].id:d} AND id + 0 NOT IN ({_format_ids(_list_ids(rows))})
        GROUP BY key_hash"""
    keys = cursor.execute(statement, parameters).rows
    return {key_hash: Predecessor(row_id, bool(count)) for key_hash, row_id, count in keys}


def select_unblocked(cursor: Cursor) -> list[int]:
    """Returns the ids of blocked rows whose failed row was published or deleted."""
    statement = f"""
        SELECT key_hash FROM {OUTBOX_TABLE} WHERE is_stopping_key >= 0 GROUP BY key_hash
        HAVING MIN(id) = MIN(CASE WHEN is_stopping_key = {_BLOCKED} THEN id END) LIMIT {_UNBLOCKED_ROWS_MAX}"""
    placeholders, parameters = _format_list([key_hash for (key_hash,) in cursor.execute(statement, {}).rows])
    if not parameters:
        return []
    statement = f"""
        SELECT id FROM {OUTBOX_TABLE} WHERE is_stopping_key = {_BLOCKED} AND key_hash IN ({placeholders})
        ORDER BY id LIMIT {_UNBLOCKED_ROWS_MAX}"""
    return [row_id for (row_id,) in cursor.execute(statement, parameters).rows]


def unblock(ids: Sequence[int], cursor: Cursor) -> None:
    for start in range(0, len(ids), BATCH_ROWS):
        table, condition = _format_source(ids[start : start + BATCH_ROWS], cursor)
        statement = f"UPDATE {table} SET is_stopping_key = NULL WHERE {condition} AND is_stopping_key = {_BLOCKED}"
        cursor.execute(statement, {})


def lock(rows: Collection[Row], cursor: Cursor, *, may_wait: bool = True) -> bool:
    """Locks `rows`. Returns False if another relay has taken or deleted one of them. On SQLite, the caller has a lock."""
    if cursor.dialect == "sqlite":
        return True
    table, condition = _format_source(_list_ids(rows), cursor)
    option = "" if may_wait else "SKIP LOCKED"
    locked = cursor.execute(f"SELECT id, attempts FROM {table} WHERE {condition} ORDER BY id FOR UPDATE {option}", {})
    return _to_dict(locked.rows) == {row.id: row.attempts for row in rows}


def claim(rows: Collection[Row], now_ms: int, cursor: Cursor) -> list[Row]:
    """Notes an attempt. The returned rows have its number, and the time of an earlier one."""
    assignments = "attempts = attempts + 1, attempted_at_ms = COALESCE(attempted_at_ms, :now_ms)"
    _update(rows, assignments, {"now_ms": now_ms}, cursor)
    return [row._replace(attempts=row.attempts + 1) for row in rows]


def block(rows: Collection[Row], cursor: Cursor) -> None:
    _update(rows, f"attempts = attempts + 1, is_stopping_key = {_BLOCKED}", {}, cursor)


def mark_failed(reasons: Mapping[Row, str], cursor: Cursor) -> None:
    rows_by_reason = collections.defaultdict(list)
    for row, reason in reasons.items():
        rows_by_reason[reason].append(row)
    for reason, rows in rows_by_reason.items():
        assignments = f"attempts = attempts + 1, is_stopping_key = {_FAILED}, error = :error"
        _update(rows, assignments, {"error": reason}, cursor)


def finish(claimed: Sequence[Row], published: Collection[Row], reasons: Mapping[Row, str], cursor: Cursor) -> None:
    """Ends an attempt. `reasons` has the rows that the bus has rejected."""
    if published:
        target = OUTBOX_TABLE if cursor.dialect == "mysql" else ""
        table, condition = _format_source(_list_ids(published), cursor)
        cursor.execute(f"DELETE {target} FROM {table} WHERE {condition}", {})
    # Nobody has published these, so the next attempt need not search for them.
    unsent = [row for row in claimed if row not in published and row.attempted_at_ms is None]
    _update(unsent, "attempted_at_ms = NULL", {}, cursor)
    mark_failed(reasons, cursor)


def _select(condition: str, cursor: Cursor, order: str = "id") -> list[Row]:
    statement = (
        f"SELECT {', '.join(Row._fields)} FROM {OUTBOX_TABLE} WHERE {condition} ORDER BY {order} LIMIT {BATCH_ROWS}"
    )
    return [Row(*values) for values in cursor.execute(statement, {}).rows]


def _update(rows: Collection[Row], assignments: str, parameters: Parameters, cursor: Cursor) -> None:
    if rows:
        table, condition = _format_source(_list_ids(rows), cursor)
        cursor.execute(f"UPDATE {table} SET {assignments} WHERE {condition}", parameters)


def _to_dict(pairs: Iterable[Sequence[int]]) -> dict[int, int]:
    return {key: value for key, value in pairs}  # noqa: C416 (the rows are not tuples)


def _list_ids(rows: Iterable[Row]) -> list[int]:
    return sorted(row.id for row in rows)


def _format_ids(ids: Iterable[int]) -> str:
    return ", ".join(f"{row_id:d}" for row_id in ids)


def _format_list(values: Iterable[str]) -> tuple[str, Parameters]:
    parameters = {f"value_{index}": value for index, value in enumerate(values)}
    return ", ".join(f":{name}" for name in parameters), parameters


def _format_source(ids: Sequence[int], cursor: Cursor) -> tuple[str, str]:
    """Returns the table and the condition of a statement that locks these rows and no others."""
    if cursor.dialect != "mysql":
        return OUTBOX_TABLE, f"id IN ({_format_ids(ids)})"
    # For `id IN (…)`, MariaDB 10.11 can scan the whole index, even with FORCE INDEX. It then waits for open
    # transactions, and blocks new ones. A join looks up each row.
    numbers = " UNION ALL ".join(f"SELECT {row_id:d} AS chosen_id" for row_id in ids)
    return f"({numbers}) AS chosen STRAIGHT_JOIN {OUTBOX_TABLE} FORCE INDEX (PRIMARY)", "id = chosen_id"
