"""Asks the primary about a table: its definition, its foreign keys, and its rows at one GTID."""
# ruff: noqa: S608 (all names are quoted)

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncIterator
from typing import NamedTuple

from sixfold.process import Process
from sixfold_events.types.mysql import Cascade, DatabaseDefined
from sixfold_functions.mysql import primary_connection
from sixfold_functions.mysql.errors import SqlError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import binlog, columns, protocol
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.columns import ColumnKind, RowError
from sixfold_functions.mysql.replication.protocol import quote_name
from sixfold_functions.mysql.replication.tables import Name, Row, Table

_SESSION = (
    "SET NAMES utf8mb4, sql_mode='', time_zone='+00:00', max_statement_time=0, sql_select_limit=18446744073709551615, "
    "net_write_timeout=3600, wait_timeout=86400, system_versioning_asof=DEFAULT"
)
_NO_ACCESS = (1044, 1045, 1049, 1102, 1103, 1142, 1143, 1146)
"""MariaDB's errors for a wrong password, a missing privilege, and a wrong name."""
_PERIOD = ["row_start", "row_end"]
"""The default names of the columns for system versioning."""
_TYPES = {
    **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", "bigint"), (ColumnKind.INTEGER, "{}")),
    **dict.fromkeys(("bit", "year"), (ColumnKind.INTEGER, "CAST({} AS UNSIGNED)")),
    **dict.fromkeys(
        ("float", "double"), (ColumnKind.FLOAT, "CAST({} AS DOUBLE)")
    ),  # without the cast, they are rounded
    **dict.fromkeys(("uuid", "inet6"), (ColumnKind.BYTES, "CAST({} AS BINARY(16))")),
    "inet4": (ColumnKind.BYTES, "CAST({} AS BINARY(4))"),
    "enum": (ColumnKind.TEXT, "{}"),
    **{
        kind.name.lower(): (kind, "{}")
        for kind in (
            ColumnKind.DECIMAL,
            ColumnKind.SET,
            ColumnKind.DATE,
            ColumnKind.DATETIME,
            ColumnKind.TIMESTAMP,
            ColumnKind.TIME,
        )
    },
}
"""For each SQL type, the type in events and the expression that selects it. Text and byte types are not listed."""
_STORED_TEXT = (ColumnKind.TEXT, "CAST({} AS BINARY)")
"""Text is selected as it is stored, because the server's conversion replaces invalid bytes with question marks."""


class TableDefinition(NamedTuple):
    """The current columns and primary key of a table, and the statement that reads its rows."""

    table: Table
    period: list[str]
    """See `RowSubscription.period`."""
    select: str
    """The statement that reads all rows."""
    charsets: dict[str, str]
    """The character set of each column whose text the statement returns as it is stored."""


@contextlib.asynccontextmanager
async def open_connection(
    process: Process, database: DatabaseDefined, keys: Keys
) -> AsyncIterator[protocol.Connection]:
    """Yields a connection to the database's primary server.

    Raises RowError if a query on it names a table that cannot be read. Also raises DatabaseError.
    """
    try:
        primary, _ = await primary_connection.connect(process, database, keys)
        with contextlib.closing(primary):
            await primary.execute(_SESSION)
            yield primary
    except SqlError as error:
        if error.code in _NO_ACCESS:
            raise RowError(f"expected a table that can be read, found {error}; check its name and grants") from error
        raise


async def start_snapshot(primary: protocol.Connection) -> Gtid:
    """Starts a consistent snapshot without locks. Returns the GTID of the last transaction that it sees."""
    await primary.execute(
        "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY"
    )
    status = await primary.query("SHOW STATUS LIKE 'binlog\\_snapshot\\_%'")
    file, position = (row["Value"] for row in sorted(status, key=lambda row: row["Variable_name"]))
    (gtid,) = await primary.values(f"SELECT BINLOG_GTID_POS({protocol.quote(file)}, {int(position)})")
    return binlog.parse_gtid(gtid)


def _format_table_condition(name: Name, schema_column: str = "table_schema") -> str:
    return f"{schema_column}={protocol.quote(name[0])} AND table_name={protocol.quote(name[1])}"


async def read_definition(primary: protocol.Connection, name: Name) -> TableDefinition:
    """Reads the definition of the table `name` from the primary server. Raises RowError if the table is unsupported.

    Nobody can alter the table until the connection's current transaction ends.
    """
    await primary.execute(f"SELECT 1 FROM {quote_name(*name)} LIMIT 0")
    (engine_name,) = await primary.values(
        f"SELECT engine FROM information_schema.tables WHERE {_format_table_condition(name)}"
    )
    if engine_name != "InnoDB":
        raise RowError(f"expected that {'.'.join(name)} is an InnoDB table, found {engine_name or 'a view'}")
    column_rows = await primary.query(
        "SELECT column_name AS name, data_type AS type, character_set_name AS charset, column_key AS in_key, "
        f"generation_expression AS made FROM information_schema.columns WHERE {_format_table_condition(name)} "
        "ORDER BY ordinal_position"
    )
    period = [
        row for expression_text in ("ROW START", "ROW END") for row in column_rows if row["made"] == expression_text
    ]
    if any(row["type"] != "timestamp" for row in period):
        raise RowError("expected system versioning by time, found it by transaction ids; the binlog has no such rows")
    columns_by_name = {row["name"]: row for row in column_rows if row not in period}
    types = {column: _resolve_type(row) for column, row in columns_by_name.items()}
    # MariaDB lists first the key that it uses as the primary one.
    indexes = await primary.query(f"SHOW INDEX FROM {quote_name(*name)}")
    first_index_columns = [row["Column_name"] for row in indexes if row["Key_name"] == indexes[0]["Key_name"]]
    key = tuple(column for column in first_index_columns if column in columns_by_name)
    key = key if all(columns_by_name[column]["in_key"] == "PRI" for column in key) else ()
    selected = ", ".join(expression.format(quote_name(column)) for column, (_, expression) in types.items())
    # Rows are read in the table's own order. That needs no sorting, and a repeated snapshot gives a row the same id.
    return TableDefinition(
        Table(tuple((column, kind) for column, (kind, _) in types.items()), key),
        [row["name"] for row in period] or ([] if _PERIOD[1] in columns_by_name else _PERIOD),
        f"SELECT {selected} FROM {quote_name(*name)} USE INDEX ()",
        {column: columns_by_name[column]["charset"] for column in types if types[column] == _STORED_TEXT},
    )


def _resolve_type(column: dict[str, str]) -> tuple[ColumnKind, str]:
    charset = column["charset"].removeprefix("binary")
    if charset and charset not in columns.CHARSETS:
        raise RowError(f"column {column['name']} has the character set {charset}, which Python lacks; use utf8mb4")
    return _TYPES.get(column["type"]) or (_STORED_TEXT if charset else (ColumnKind.BYTES, "{}"))


async def find_cascades(primary: protocol.Connection, name: Name) -> list[Cascade]:
    """Returns the tables whose changes reach the table `name`, as with ON DELETE CASCADE, also through other tables."""
    cascades = []
    children = [name]
    for child in children:
        keys = await primary.query(
            "SELECT referenced_table_schema AS db, usages.referenced_table_name AS parent, referenced_column_name AS name, "
            "delete_rule RLIKE 'CASCADE|SET' AS deletes, update_rule RLIKE 'CASCADE|SET' AS updates "
            "FROM information_schema.referential_constraints JOIN information_schema.key_column_usage AS usages "
            f"USING (constraint_schema, constraint_name, table_name) WHERE {_format_table_condition(child)} "
            f"AND constraint_schema={protocol.quote(child[0])} AND referenced_column_name IS NOT NULL "
            "HAVING deletes OR updates"
        )
        for key in keys:
            on_update = [key["name"]] if key["updates"] == "1" else []
            cascades.append(
                Cascade(schema=key["db"], table=key["parent"], on_delete=key["deletes"] == "1", on_update=on_update)
            )
            if (parent := (key["db"], key["parent"])) not in children:
                children.append(parent)
    return cascades


async def read_rows(primary: protocol.Connection, definition: TableDefinition) -> AsyncIterator[Row]:
    """Yields all rows of a table. The server sends them only as fast as the caller reads them."""
    parsers = {name: columns.PARSERS[kind] for name, kind in definition.table.columns}
    for name, charset in definition.charsets.items():
        parsers[name] = functools.partial(columns.decode_text, charset=charset)
    await primary.start_query(definition.select)
    while (texts := await primary.read_row()) is not None:
        yield {
            name: None if text is None else parse(text)
            for (name, parse), text in zip(parsers.items(), texts, strict=True)
        }
