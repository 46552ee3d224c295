"""Keeps sequences (`CREATE SEQUENCE`) from giving a value again after a promotion, a restore or a clone.

MariaDB logs a reservation of values when the statement that made it ends, but other sessions use the values at once. So
the log can lack the reservation of a committed value. A new primary therefore skips values.

A primary that hands over saves the position of each sequence in `sixfold.sequences`. These rows exist only while no
application can write. So a new primary that finds them continues from there, and skips nothing.

AUTO_INCREMENT needs none of this: each server raises its counter when it applies a row.
"""

# ruff: noqa: S608 (names and values are quoted)

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import structlog

from sixfold_functions.mysql.comparison import catalog
from sixfold_functions.mysql.engine import diagnostics
from sixfold_functions.mysql.errors import ER_NO_SUCH_TABLE, SqlError
from sixfold_functions.mysql.replication.protocol import Connection, quote, quote_name

SKIPPED_CACHES = 100
SKIPPED_VALUES_MIN = 1000
DEFINITIONS_MAX = 5000
"""How many definitions a promotion searches for columns whose default is a sequence. Each takes about 0.02 ms."""
TABLES_MAX = 100
"""How many tables with such columns it reads. Each takes about 1 ms."""
COLUMN_ROWS_MAX = 2000
"""A column without an index is read only if its table has fewer rows."""
COLUMN_LEAD_MAX = 10**8
"""A column's value that is more steps ahead of its sequence is assumed to have another source."""
_LOGGED_NAMES_MAX = 10
_INTEGER_BITS = {"tinyint": 8, "smallint": 16, "mediumint": 24, "int": 32, "bigint": 64, "decimal": 64}
_CREATE_TABLE = (
    "CREATE TABLE IF NOT EXISTS sixfold.sequences (name VARBINARY(600) PRIMARY KEY, "
    "cycle_count DECIMAL(20) NOT NULL, next_value DECIMAL(20) NOT NULL)"
)
_NAMES = f"{catalog.decode_name(1)} AS table_schema, {catalog.decode_name(-1)} AS table_name"
# Only sequences have InnoDB's flag NO_ROLLBACK. `information_schema.tables` would open the definition of each table.
_LIST_SEQUENCES = (
    f"SELECT {_NAMES} FROM information_schema.innodb_sys_tables WHERE flag & 12288 = 12288 AND name NOT LIKE '%/#%'"
)
_NO_WAIT = "SET STATEMENT lock_wait_timeout = 0 FOR"


class Position(NamedTuple):
    """Where a sequence continues."""

    cycle_count: int
    next_value: int


class Sequence(NamedTuple):
    """A sequence that counts from `first` to `last`. `step` may be negative."""

    name: str
    """The quoted name, with the schema."""
    first: int
    last: int
    step: int
    cache_size: int
    is_cyclic: bool
    position: Position

    def count_values(self, start: int, end: int) -> int:
        """Returns how many values the sequence gives from `start` to `end`, including both."""
        return max((end - start) // self.step + 1, 0)


class Column(NamedTuple):
    """An integer column whose default is the next value of a sequence. All names are quoted."""

    sequence: str
    table: str
    name: str
    minimum: int
    maximum: int


def skip_values(sequence: Sequence) -> Position:
    """Returns a position after the values that the log may lack. It leaves at least half of the remaining values."""
    cycle_count, next_value = sequence.position
    remaining = sequence.count_values(next_value, sequence.last)
    available = sequence.count_values(sequence.first, sequence.last) if sequence.is_cyclic else remaining
    skipped_max = max(SKIPPED_CACHES * sequence.cache_size, SKIPPED_VALUES_MIN)
    one_cache = min(sequence.cache_size, available // 2)
    skipped = min(skipped_max, max(available // 10, one_cache))
    if sequence.is_cyclic and skipped >= remaining:
        return Position(cycle_count + 1, sequence.first + (skipped - remaining) * sequence.step)
    return Position(cycle_count, next_value + skipped * sequence.step)


async def save(admin: Connection) -> None:
    """Commits the positions of all sequences. Call it when applications cannot write. Raises SqlError."""
    rows = []
    for name in await _list_names(admin):
        with contextlib.suppress(SqlError):  # the next primary then skips values
            position = (await _read(admin, name)).position
            rows.append(f"({quote(name)}, {position.cycle_count}, {position.next_value})")
    if rows:
        await admin.execute(f"REPLACE INTO sixfold.sequences VALUES {', '.join(rows)}")


async def discard_saved(admin: Connection) -> None:
    """Deletes the saved positions. Call it after `advance`, and before applications can write. Raises SqlError."""
    if await admin.query("SELECT 1 FROM sixfold.sequences LIMIT 1"):
        await admin.execute("DELETE FROM sixfold.sequences")


async def advance(connection: Connection, data: Path) -> None:
    """Moves each sequence of a new primary past the values that commits may have. Raises SqlError.

    `data` is MariaDB's data directory. Do not use `connection` afterwards.
    """
    saved = await _load_saved(connection)
    names = await _list_names(connection)
    # This level also shows the rows of prepared XA transactions.
    await connection.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED", "SET lock_wait_timeout = 0")
    sequences = {}
    for name in names:
        try:
            sequences[name] = await _read(connection, name)
        except SqlError as error:
            _log_failure(name, error)
    unsaved = {name: sequence for name, sequence in sequences.items() if name not in saved}
    unsaved = await _follow_columns(connection, unsaved, data)
    positions = saved | {name: skip_values(sequence) for name, sequence in unsaved.items()}
    calls = {name: _format_setval(sequence, positions[name]) for name, sequence in sequences.items()}
    if calls:
        await _run_calls(connection, calls)
    if unsaved:
        structlog.get_logger().warning(
            "sequences continue at an estimated position; if a statement was taking very many values from one, compare "
            "its next value with the stored ones, and advance it with SETVAL",
            action="mysql.server.sequences_estimated",
            count=len(unsaved),
            sequences=sorted(unsaved)[:_LOGGED_NAMES_MAX],
        )


async def _load_saved(connection: Connection) -> dict[str, Position]:
    try:
        rows = await connection.query("SELECT * FROM sixfold.sequences")
    except SqlError as error:
        if error.code != ER_NO_SUCH_TABLE:
            raise
        await connection.execute(_CREATE_TABLE)
        return {}
    return {row["name"]: Position(int(row["cycle_count"]), int(row["next_value"])) for row in rows}


async def _list_names(connection: Connection) -> list[str]:
    rows = await connection.query(_LIST_SEQUENCES)
    return [quote_name(row["table_schema"], row["table_name"]) for row in rows]


async def _read(connection: Connection, name: str) -> Sequence:
    values = await connection.values(
        f"{_NO_WAIT} SELECT minimum_value, maximum_value, IF(increment, increment, @@GLOBAL.auto_increment_increment), "
        f"cache_size, cycle_option, cycle_count, next_not_cached_value FROM {name}"
    )
    minimum, maximum, step, cache_size, cycle_option, cycle_count, next_value = map(int, values)
    first, last = (minimum, maximum) if step > 0 else (maximum, minimum)
    return Sequence(name, first, last, step, cache_size, bool(cycle_option), Position(cycle_count, next_value))


def _format_setval(sequence: Sequence, position: Position) -> str:
    """Returns a call that moves `sequence` to `position`. SETVAL never moves a sequence back."""
    next_value = position.next_value
    cycle_count = position.cycle_count
    if (sequence.last - next_value) * sequence.step < 0:
        return f"SETVAL({sequence.name}, {sequence.last}, 1, {cycle_count})"
    return f"SETVAL({sequence.name}, {next_value}, 0, {cycle_count})"


async def _run_calls(connection: Connection, calls: dict[str, str]) -> None:
    """Runs the call for each sequence; if possible in one statement, which waits for the volume only once."""
    columns = [f"{call} AS c{number}" for number, call in enumerate(calls.values())]
    with contextlib.suppress(SqlError):
        await connection.execute(f"SELECT {', '.join(columns)}")
        return
    await diagnostics.disconnect(connection, await diagnostics.list_clients(connection))  # a reader may have a lock
    for name, call in calls.items():
        try:
            await connection.execute(f"SET STATEMENT lock_wait_timeout = 1 FOR SELECT {call}")
        except SqlError as error:
            _log_failure(name, error)


def _log_failure(name: str, error: SqlError) -> None:
    structlog.get_logger().error(
        "a sequence was not advanced, and may give values again; advance it with SETVAL",
        action="mysql.server.sequence_failed",
        sequence=name,
        code=error.code,
    )


async def _follow_columns(connection: Connection, sequences: dict[str, Sequence], data: Path) -> dict[str, Sequence]:
    """Returns `sequences`, each moved past the values of the columns that have it as their default."""
    if all(sequence.is_cyclic for sequence in sequences.values()):
        return sequences
    moved = dict(sequences)
    for path in await asyncio.to_thread(_find_definitions, data):
        with contextlib.suppress(SqlError):  # the table is locked or damaged
            for column in await _read_columns(connection, path):
                sequence = moved.get(column.sequence)
                if sequence and not sequence.is_cyclic:
                    moved[column.sequence] = await _follow_column(connection, sequence, column)
    return moved


def _find_definitions(data: Path) -> list[str]:
    """Returns `schema/table`, in MariaDB's encoding of file names, for the tables whose definition uses a sequence.

    With thousands of tables, `information_schema.columns` takes longer than a failover may.
    """
    paths: list[str] = []
    for number, (schema, file) in enumerate(_list_definition_files(data)):
        if number == DEFINITIONS_MAX or len(paths) == TABLES_MAX:
            structlog.get_logger().info(
                "not all columns that sequences fill are read, because the database has too many tables",
                action="mysql.server.sequence_columns_skipped",
            )
            break
        with contextlib.suppress(OSError), open(f"{data}/{schema}/{file}", "rb", buffering=0) as definition:
            if b"nextval(" in definition.read():
                paths.append(f"{schema}/{file.removesuffix('.frm')}")
    return paths


def _list_definition_files(data: Path) -> Iterator[tuple[str, str]]:
    for schema in data.iterdir():
        if schema.is_dir() and schema.name not in ("mysql", "sys"):
            yield from ((schema.name, file) for file in os.listdir(schema) if file.endswith(".frm"))


async def _read_columns(connection: Connection, path: str) -> list[Column]:
    schema, table = await connection.values(f"SELECT {_NAMES} FROM (SELECT {quote(path)} AS name) AS file")
    rows = await connection.query(
        "SELECT column_name, column_default, data_type, column_type FROM information_schema.columns "
        f"WHERE table_schema = {quote(schema)} AND table_name = {quote(table)} AND column_default LIKE 'nextval(%)'"
    )
    columns = []
    for row in rows:
        if bits := _INTEGER_BITS.get(row["data_type"]):
            sequence = row["column_default"].removeprefix("nextval(").removesuffix(")")
            minimum = 0 if "unsigned" in row["column_type"] else -(2 ** (bits - 1))
            name = quote_name(row["column_name"])
            columns.append(Column(sequence, quote_name(schema, table), name, minimum, minimum + 2**bits - 1))
    return columns


async def _follow_column(connection: Connection, sequence: Sequence, column: Column) -> Sequence:
    """Returns `sequence` after the furthest value of `column`, and with an end that fits into the column."""
    last = min(max(sequence.last, column.minimum), column.maximum)
    cycle_count, next_value = sequence.position
    # The last value is left out, because it would exhaust the sequence.
    lead = min(sequence.count_values(next_value, last) - 1, COLUMN_LEAD_MAX)
    if lead > 0:
        low, high = sorted((next_value, next_value + (lead - 1) * sequence.step))
        order = "DESC" if sequence.step > 0 else "ASC"
        with contextlib.suppress(SqlError):  # it has examined too many rows
            for row in await connection.query(
                f"SELECT FLOOR({column.name}) AS value FROM {column.table} WHERE {column.name} BETWEEN {low} AND {high} "
                f"ORDER BY {column.name} {order} LIMIT 1 ROWS EXAMINED {COLUMN_ROWS_MAX}"
            ):
                next_value += sequence.count_values(next_value, int(row["value"])) * sequence.step
    return sequence._replace(last=last, position=Position(cycle_count, next_value))
