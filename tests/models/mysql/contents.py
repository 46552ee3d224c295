"""What a client can read in one schema. It uses ordinary queries, and no checksum or code of the service."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable
from typing import Any

import pymysql

Contents = dict[str, list[str]]
"""The sorted rows of each query, by its text. A query that fails has its error number as its only row."""
Rows = tuple[tuple[Any, ...], ...]
CLIENT_ERRORS = range(2000, 3000)
_INTERRUPTIONS = {1053, 1205, 1317, 1927}
"""The errors for a shutdown, a lock timeout, and a query or connection that was killed."""
_LINES_MAX = 12
_DEFINITIONS = (
    "SELECT default_collation_name, schema_comment FROM information_schema.schemata WHERE schema_name = DATABASE()",
    (
        "SELECT table_name, view_definition, check_option, definer FROM information_schema.views "
        "WHERE table_schema = DATABASE()"
    ),
    (
        "SELECT trigger_name, event_object_table, action_order, action_statement, sql_mode FROM information_schema.triggers "
        "WHERE trigger_schema = DATABASE()"
    ),
    (
        "SELECT routine_name, routine_definition, sql_mode, dtd_identifier FROM information_schema.routines "
        "WHERE routine_schema = DATABASE()"
    ),
    "SELECT event_name, event_definition, execute_at FROM information_schema.events WHERE event_schema = DATABASE()",
)


def is_interruption(error: pymysql.MySQLError) -> bool:
    """Whether `error` comes from the state of the connection or the server, and not from the statement."""
    return error.args[0] in CLIENT_ERRORS or error.args[0] in _INTERRUPTIONS or not error.args[0]


def query(connection: pymysql.Connection[Any], statement: str) -> Rows:
    """Runs `statement`, and returns its rows."""
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return tuple(cursor.fetchall())


def read(connection: pymysql.Connection[Any], schema: str, earlier: Iterable[str] = ()) -> Contents:
    """Reads definitions, rows, the rows of each partition and index, and the results of searches and views.

    Without DDL, the queries stay the same. Then pass `earlier` contents, to save the time for finding them.
    """
    connection.select_db(schema)
    statements = [statement for statement in earlier if statement != "XA RECOVER"]
    if not statements:
        statements += _DEFINITIONS
        for table, kind in query(connection, "SHOW FULL TABLES"):
            statements += [f"SELECT * FROM {table}"] if kind == "VIEW" else _list_queries(connection, table, kind)
    contents = {statement: _read_rows(connection, statement) for statement in statements}
    prepared = [repr(row) for row in query(connection, "XA RECOVER")]
    return {**contents, "XA RECOVER": sorted(row for row in prepared if f"{schema}-" in row)}


def _list_queries(connection: pymysql.Connection[Any], table: str, kind: str) -> list[str]:
    if kind == "SEQUENCE":  # a promotion changes its next value
        return [f"SHOW CREATE SEQUENCE {table}"]
    where = f"WHERE table_schema = DATABASE() AND table_name = '{table}'"
    # `*` leaves out invisible columns.
    columns = [
        f"`{name}`" for (name,) in query(connection, f"SELECT column_name FROM information_schema.columns {where}")
    ]
    statements = [f"SHOW CREATE TABLE {table}", f"SELECT {', '.join(columns)} FROM {table}"]
    if kind == "SYSTEM VERSIONED":
        statements.append(f"SELECT {', '.join(columns)}, row_start, row_end FROM {table} FOR SYSTEM_TIME ALL")
    # As the docs say, each server adds and fills partitions of history rows by itself.
    partitions = (
        f"SELECT partition_name FROM information_schema.partitions {where} AND partition_method != 'SYSTEM_TIME'"
    )
    statements += [f"SELECT * FROM {table} PARTITION ({partition})" for (partition,) in query(connection, partitions)]
    indexes = (
        f"SELECT index_name, index_type, column_name FROM information_schema.statistics {where} AND seq_in_index = 1"
    )
    for index, index_type, column in query(connection, indexes):
        if index_type == "FULLTEXT":
            statements += [f"SELECT v FROM {table} WHERE MATCH (v) AGAINST ('{word}')" for word in ("about", "apple")]
        elif index_type == "BTREE":
            statements.append(f"SELECT `{column}` FROM {table} FORCE INDEX (`{index}`) ORDER BY 1")
    return statements


def _read_rows(connection: pymysql.Connection[Any], statement: str) -> list[str]:
    try:
        rows = query(connection, statement)
    except pymysql.MySQLError as error:
        if is_interruption(error):
            raise
        return [f"error {error.args[0]}"]
    if statement.startswith("SHOW CREATE"):
        # A rollback uses up numbers only on the primary. No row has them.
        definition = re.sub(r" AUTO_INCREMENT=\d+", "", str(rows[0][1]))
        return re.sub(r"(?<= AUTO)\nPARTITIONS \d+", "", definition).splitlines()
    return sorted(map(repr, rows))


def describe_difference(expected: Contents, actual: Contents) -> str:
    """Returns the queries with different results, and some of their rows; empty if there is none."""
    lines = []
    for statement in sorted(expected.keys() | actual.keys()):
        old, new = (contents.get(statement, ["not there"]) for contents in (expected, actual))
        if old != new:
            changes = [line[:200] for line in difflib.unified_diff(old, new, n=0) if not line.startswith("@@")][2:]
            lines += [f"{statement} (- expected, + found)", *(f"    {line}" for line in changes[:_LINES_MAX])]
    return "\n".join(lines[: 4 * _LINES_MAX])
