"""Finds the tables whose definitions harm replication, and names them in the log."""
# ruff: noqa: S608 (the statements contain only constants)

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

import structlog

from sixfold.machine import clock as clocks
from sixfold_functions.mysql.comparison import catalog
from sixfold_functions.mysql.errors import ProtocolError, SqlError
from sixfold_functions.mysql.replication import protocol
from sixfold_functions.mysql.replication.tables import Name

CHECK_S = 2.0
TABLES_REPORTED_MAX = 5
TABLES_LOGGED_MAX = 100
_PARTITIONED = "create_options LIKE '%partitioned%'"
_VERSIONED = "table_type = 'SYSTEM VERSIONED'"


async def watch(
    connect: Callable[[], Awaitable[protocol.Connection]], clock: clocks.Clock, report: Callable[..., None]
) -> None:
    """Looks for such tables now and after DDL, until cancelled. `report` gets fields of the server's status report."""
    checked_state = None
    known: dict[str, set[str]] = {}
    while True:
        with contextlib.suppress(SqlError, ProtocolError), contextlib.closing(await connect()) as admin:
            while True:
                started_s = clock.monotonic()
                if (state := await _read_ddl_state(admin)) != checked_state:
                    known = {check.action: await check.run(admin, known.get(check.action, set())) for check in _CHECKS}
                    report(
                        tables_without_key=sorted(known["tables_without_key"])[:TABLES_REPORTED_MAX],
                        tables_with_versioned_cascade=sorted(known["versioned_cascade"])[:TABLES_REPORTED_MAX],
                    )
                    checked_state = state
                await clock.sleep(CHECK_S + min(100 * (clock.monotonic() - started_s), 600))  # 1 % of the time
        await clock.sleep(CHECK_S)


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


async def _select(admin: protocol.Connection, view: str, condition: str) -> set[Name]:
    """Returns the tables of users that have a row with `condition` in a `view` of `information_schema`."""
    schema = "constraint_schema" if view == "referential_constraints" else "table_schema"
    rows = await admin.query(
        f"SELECT {schema} AS db, table_name AS name FROM information_schema.{view} "
        f"WHERE {schema} NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema') AND {condition}"
    )
    return {(row["db"], row["name"]) for row in rows}


async def _filter_by_definition(admin: protocol.Connection, tables: set[Name], text: str) -> set[Name]:
    """Returns those `tables` whose `SHOW CREATE TABLE` contains `text`."""
    matches = set()
    for table in tables:
        with contextlib.suppress(SqlError):  # it has been dropped
            _, definition, *_ = await admin.values(f"SHOW CREATE TABLE {protocol.quote_name(*table)}")
            if text in definition:
                matches.add(table)
    return matches


async def _find_tables_without_key(admin: protocol.Connection) -> set[Name]:
    """Opens the definitions of all tables. A unique key without NULL counts as a primary key."""
    tables = await _select(admin, "tables", "table_type IN ('BASE TABLE', 'SYSTEM VERSIONED')")
    return tables - await _select(admin, "columns", "column_key='PRI'")


async def _find_versioned_cascades(admin: protocol.Connection) -> set[Name]:
    """The binlog has neither the rows that a cascade changes, nor the microseconds of their time."""
    versioned = await _select(admin, "tables", _VERSIONED)
    if not versioned:
        return set()
    cascades = "CONCAT(update_rule, delete_rule) RLIKE 'CASCADE|SET'"
    return versioned & await _select(admin, "referential_constraints", cascades)


async def _find_other_engines(admin: protocol.Connection) -> set[Name]:
    """`enforce_storage_engine` does not apply to the engines of partitions."""
    return await _select(admin, "tables", f"engine <> 'InnoDB' AND {_PARTITIONED}")


async def _find_history_limits(admin: protocol.Connection) -> set[Name]:
    partitioned = await _select(admin, "tables", f"{_VERSIONED} AND {_PARTITIONED}")
    return await _filter_by_definition(admin, partitioned, "\n PARTITION BY SYSTEM_TIME LIMIT ")


async def _find_fulltext_with_virtual_columns(admin: protocol.Connection) -> set[Name]:
    with_virtual_column = await _select(admin, "columns", "extra LIKE 'VIRTUAL%'")
    return await _filter_by_definition(admin, with_virtual_column, "\n  FULLTEXT KEY ")


async def _find_time_zone_columns(admin: protocol.Connection) -> set[Name]:
    """A replica of MariaDB 11.8.9 computes a stored column again; one of 10.11.19 takes the primary's value."""
    matches = set()
    for table in await _select(admin, "columns", "extra LIKE 'STORED%'"):
        columns = await admin.query(
            "SELECT column_name, data_type, extra, generation_expression FROM information_schema.columns "
            f"WHERE {catalog.match_name(table)} ORDER BY ordinal_position"
        )
        if _has_time_zone_column(columns):
            matches.add(table)
    return matches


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


class _Check(NamedTuple):
    """One kind of table, and what the log says about it."""

    action: str
    find: Callable[[protocol.Connection], Awaitable[set[Name]]]
    message: str
    level: int = logging.WARNING

    async def run(self, admin: protocol.Connection, known: set[str]) -> set[str]:
        """Returns the tables as `schema.table`, and logs those that are not `known`."""
        names = set(map(".".join, await self.find(admin)))
        if new_names := sorted(names - known):
            logger = structlog.get_logger().bind(action=f"mysql.server.{self.action}", count=len(new_names))
            logger.log(self.level, self.message, tables=new_names[:TABLES_LOGGED_MAX])
        return names


_CHECKS = (
    _Check(
        "tables_without_key",
        _find_tables_without_key,
        "tables without a primary key slow replicas and failovers down; add one",
    ),
    _Check(
        "versioned_cascade",
        _find_versioned_cascades,
        "cascades into tables with system versioning give each server other history; use RESTRICT",
        logging.ERROR,
    ),
    _Check(
        "other_engine",
        _find_other_engines,
        "tables whose partitions are not InnoDB show changes before they are durable, and are not encrypted; "
        "create them again without ENGINE",
        logging.ERROR,
    ),
    _Check(
        "history_limit",
        _find_history_limits,
        "with PARTITION BY SYSTEM_TIME LIMIT, each server may put a history row into another partition; name no "
        "partitions in queries, and use DELETE HISTORY",
    ),
    _Check(
        "fulltext_virtual",
        _find_fulltext_with_virtual_columns,
        "searches can miss new rows after ALTER TABLE on a table with a full-text index and a virtual column; "
        "run ALTER TABLE with FORCE after each change of such a table",
    ),
    _Check(
        "time_zone_column",
        _find_time_zone_columns,
        "a stored generated column depends on the session's time zone, and replicas of MariaDB 11.8 compute it in "
        "their own; let no session change time_zone, or use DATETIME for it and its sources",
    ),
)
