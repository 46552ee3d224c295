"""The tables of a server, and the SQL that computes checksums of their rows and of all definitions."""

# ruff: noqa: S608 (names and values are quoted)

from __future__ import annotations

import collections
import hashlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sixfold_functions.mysql.comparison.ddl import Risk
from sixfold_functions.mysql.errors import SqlError
from sixfold_functions.mysql.replication import protocol
from sixfold_functions.mysql.replication.protocol import quote_name
from sixfold_functions.mysql.replication.tables import Name

SESSION = "sql_mode='', time_zone='+00:00', lock_wait_timeout=1, sql_select_limit=1000000000"
"""Session variables for all statements of this module. The first two change checksums, and the binlog has them."""
ER_LOCK_WAIT_TIMEOUT = 1205
_ER_TABLE_SKIPPED = 1684
_SYSTEM_SCHEMAS = "('information_schema', 'mysql', 'performance_schema', 'sixfold', 'sys')"
_RANGE_TYPES = frozenset(
    {"tinyint", "smallint", "mediumint", "int", "bigint", "decimal", "char", "varchar", "binary", "varbinary"}
    | {"date", "datetime", "timestamp", "uuid"}
)
"""Types whose values keep their order in a user variable."""


def build_checksum(values: Iterable[str]) -> str:
    """Returns an aggregate expression of `values`. It ignores the order of rows, and is the sum of those of parts."""
    fields = ", ".join(f"IFNULL(CRC32({value}), '')" for value in values)
    return f"IFNULL(SUM(CAST(CONV(LEFT(MD5(CONCAT_WS(',', {fields})), 15), 16, 10) AS UNSIGNED)), 0)"


def _select_from(view: str, schema: str = "table_schema") -> str:
    return f"FROM information_schema.{view} WHERE BINARY {schema} NOT IN {_SYSTEM_SCHEMAS}"


def match_name(name: Name) -> str:
    """Returns a condition with which a view of `information_schema` opens only this table."""
    schema, table = map(protocol.quote, name)
    return f"table_schema = {schema} AND table_name = {table}"


def _sum_view(view: str, columns: str, condition: str = "TRUE") -> str:
    names = columns.split()
    return f"(SELECT {build_checksum(names)} {_select_from(view, names[0])} AND {condition})"


# InnoDB names a table `schema/table` in MariaDB's encoding of file names. Partitions have a suffix that starts with #.
_INNODB_NAME = "BINARY SUBSTRING_INDEX(name, '#', 1)"
_INNODB_TABLES = (
    f"FROM information_schema.innodb_sys_tables WHERE BINARY SUBSTRING_INDEX(name, '/', 1) NOT IN {_SYSTEM_SCHEMAS} "
    "AND name LIKE '%/%' AND name NOT LIKE '%/#%' AND name NOT REGEXP '/FTS_[0-9a-f]{16}_'"
)
TABLE_IDS = (
    f"(SELECT {build_checksum(['path', 'id'])} FROM "
    f"(SELECT {_INNODB_NAME} AS path, MIN(table_id) AS id {_INNODB_TABLES} GROUP BY 1) AS ids)"
)
"""An expression that changes when a table is created, renamed or rebuilt. Each server has its own value."""
_TABLE_FIELDS = "table_schema table_name table_type engine table_collation create_options table_comment"
_COLUMN_FIELDS = (
    "table_schema table_name column_name ordinal_position column_default is_nullable column_type collation_name extra "
    "column_comment generation_expression"
)
DEFINITIONS = " + ".join(
    (
        _sum_view("schemata", "schema_name default_collation_name schema_comment"),
        _sum_view("tables", _TABLE_FIELDS, "table_type != 'VIEW'"),
        _sum_view(
            "columns",
            _COLUMN_FIELDS,
            # The types of a view's columns depend on the session that reads them.
            f"(table_schema, table_name) NOT IN (SELECT table_schema, table_name {_select_from('views')})",
        ),
        _sum_view(
            "statistics",
            "table_schema table_name index_name seq_in_index column_name non_unique sub_part collation index_type ignored",
        ),
        _sum_view(
            "key_column_usage",
            "table_schema table_name constraint_name column_name ordinal_position referenced_table_schema "
            "referenced_table_name referenced_column_name",
        ),
        _sum_view("referential_constraints", "constraint_schema table_name constraint_name update_rule delete_rule"),
        _sum_view("check_constraints", "constraint_schema table_name constraint_name check_clause"),
        _sum_view(
            "partitions",
            "table_schema table_name partition_name subpartition_name partition_method partition_expression "
            "partition_description",
            "partition_method != 'SYSTEM_TIME'",  # each server adds these partitions by itself
        ),
        _sum_view("views", "table_schema table_name view_definition check_option definer security_type algorithm"),
        _sum_view(
            "triggers",
            "trigger_schema trigger_name event_object_table event_manipulation action_timing action_order "
            "action_statement sql_mode definer collation_connection database_collation",
        ),
        _sum_view(
            "routines",
            "routine_schema routine_name routine_type dtd_identifier collation_name routine_definition security_type "
            "sql_mode definer collation_connection database_collation",
        ),
        _sum_view("events", "event_schema event_name event_definition interval_value interval_field"),
    )
)
"""An expression for the checksum of all definitions. Servers with the same version of MariaDB have the same value."""


class Table(NamedTuple):
    """An InnoDB table of an application."""

    schema: str
    name: str
    values: tuple[str, ...]
    """Expressions for all that a row stores. Empty if MariaDB cannot log a statement that reads the table."""
    key: tuple[str, ...]
    """The quoted first columns of the primary key, as far as ranges of them can be selected."""
    has_history: bool
    has_fulltext_index: bool
    has_vector_index: bool
    has_stored_column: bool
    """Whether it stores a generated column."""
    innodb_names: tuple[str, ...]
    """What InnoDB calls the table, or each of its partitions."""
    signature: str
    """Changes with each DDL statement that can compute values. It is valid only on this server."""

    @property
    def quoted_name(self) -> str:
        """The table's name for SQL statements."""
        return quote_name(self.schema, self.name)

    @property
    def definition_checksum(self) -> str:
        """An expression for the checksum of its options and columns, like `DEFINITIONS`."""
        condition = match_name((self.schema, self.name))
        return f"{_sum_view('tables', _TABLE_FIELDS, condition)} + {_sum_view('columns', _COLUMN_FIELDS, condition)}"

    def may_differ(self, risk: Risk, *, has_rows: bool = True) -> bool:
        """Whether statements with `risk` can have given this table another result on another server."""
        if risk == Risk.NONE:
            return False
        if risk >= Risk.UNSAFE or self.has_history or self.has_fulltext_index or self.has_vector_index:
            return True
        return has_rows and (risk == Risk.COMPUTES or self.has_stored_column)


_Row = dict[str, str]


def decode_name(position: int) -> str:
    """Returns an expression for the schema (`position` 1) or the table (-1) in InnoDB's column `name`."""
    return f"CONVERT(CONVERT(SUBSTRING_INDEX({_INNODB_NAME}, '/', {position}) USING filename) USING utf8mb4)"


async def read_tables(connection: protocol.Connection) -> list[Table]:
    """Returns all tables of applications, except those that DDL has locked. Raises SqlError."""
    return await _read_matching(connection, "TRUE", await _read_files(connection), is_strict=False)


async def read_named_tables(connection: protocol.Connection, names: Sequence[Name]) -> dict[Name, Table]:
    """Returns those of the tables `names` that exist. Raises SqlError, also if DDL has locked one of them."""
    files = await _read_files(connection) if names else {}
    tables = {}
    for name in names:
        for table in await _read_matching(connection, match_name(name), files, is_strict=True):
            tables[name] = table
    return tables


async def check_none_skipped(connection: protocol.Connection) -> None:
    """Raises SqlError if the last statement has left a locked table out of a view of `information_schema`."""
    warnings = await connection.query("SHOW WARNINGS")
    if any(int(warning["Code"]) in (ER_LOCK_WAIT_TIMEOUT, _ER_TABLE_SKIPPED) for warning in warnings):
        raise SqlError(ER_LOCK_WAIT_TIMEOUT, "DDL has locked a table")


async def _read_by_table(connection: protocol.Connection, columns: str, source: str) -> dict[Name, list[_Row]]:
    groups = collections.defaultdict(list)
    for row in await connection.query(
        f"SET STATEMENT {SESSION} FOR SELECT table_schema, table_name, {columns} {source}"
    ):
        groups[row["table_schema"], row["table_name"]].append(row)
    return groups


async def _read_files(connection: protocol.Connection) -> dict[Name, list[_Row]]:
    return await _read_by_table(
        connection,
        "name, table_id",
        f"FROM (SELECT {decode_name(1)} AS table_schema, {decode_name(-1)} AS table_name, name, table_id "
        f"{_INNODB_TABLES}) AS files ORDER BY table_id",
    )


async def _read_matching(
    connection: protocol.Connection, condition: str, files: dict[Name, list[_Row]], *, is_strict: bool
) -> list[Table]:
    async def read_view(view: str, columns: str, rest: str) -> dict[Name, list[_Row]]:
        groups = await _read_by_table(connection, columns, f"{_select_from(view)} AND {condition} {rest}")
        if is_strict:
            await check_none_skipped(connection)
        return groups

    tables = await read_view("tables", "table_type", "AND engine = 'InnoDB' AND table_type != 'SEQUENCE'")
    if not tables:
        return []
    columns = await read_view(
        "columns",
        "column_name, data_type, column_type, collation_name, is_nullable, extra, generation_expression",
        "ORDER BY ordinal_position",
    )
    indexes = await read_view(
        "statistics", "index_name, index_type, column_name, sub_part, collation", "ORDER BY seq_in_index"
    )
    return [_build_table(rows[0], columns[name], indexes[name], files[name]) for name, rows in tables.items()]


def _build_table(table: _Row, columns: Sequence[_Row], indexes: Sequence[_Row], files: Sequence[_Row]) -> Table:
    values = [
        quote_name(column["column_name"]) + (" + 0e0" if column["data_type"] == "float" else "")  # for all its digits
        for column in columns
        if "VIRTUAL" not in column["extra"]
    ]
    has_history = table["table_type"] == "SYSTEM VERSIONED"
    period_types = [column["data_type"] for column in columns if column["generation_expression"] == "ROW START"]
    if has_history and not period_types:
        values += ["row_start", "row_end"]
    fulltext, vector = ([index for index in indexes if index["index_type"] == kind] for kind in ("FULLTEXT", "VECTOR"))
    return Table(
        schema=table["table_schema"],
        name=table["table_name"],
        values=() if period_types == ["bigint"] else tuple(values or ["1"]),
        key=_find_key(columns, [index for index in indexes if index["index_name"] == "PRIMARY"]),
        has_history=has_history,
        has_fulltext_index=bool(fulltext),
        has_vector_index=bool(vector),
        has_stored_column=any("STORED" in column["extra"] for column in columns),
        innodb_names=tuple(file["name"] for file in files),
        signature=hashlib.sha256(repr((table, columns, files, fulltext, vector)).encode()).hexdigest()[:32],
    )


def _find_key(columns: Sequence[_Row], parts: Sequence[_Row]) -> tuple[str, ...]:
    types = {column["column_name"]: column["data_type"] for column in columns}
    key = []
    for part in parts:
        is_ordered = not part["sub_part"] and part["collation"] == parts[0]["collation"]
        if not is_ordered or types.get(part["column_name"]) not in _RANGE_TYPES:
            break
        key.append(quote_name(part["column_name"]))
    return tuple(key)
