"""The command `sixfold mysql queries`, which shows the statements that take the most time."""

from __future__ import annotations

from typing import Annotated

import msgspec
import typer
from rich.table import Table

from sixfold import errors
from sixfold.cli import output
from sixfold.cli.command import Result
from sixfold.process import Process
from sixfold_functions.mysql import primary_connection
from sixfold_functions.mysql.cli.creation import Name

# The timers count picoseconds. The row without a digest sums up the statements for which the table had no room.
_SELECT_DIGESTS = (
    "SELECT IFNULL(digest_text, '(other statements)') AS statement, schema_name AS `schema`, count_star AS calls, "
    "sum_timer_wait / 1e9 AS total_ms, avg_timer_wait / 1e9 AS mean_ms, max_timer_wait / 1e9 AS max_ms, "
    "sum_rows_examined AS rows_examined, sum_no_index_used AS calls_without_index "
    "FROM performance_schema.events_statements_summary_by_digest ORDER BY sum_timer_wait DESC"
)


class Digest(msgspec.Struct, frozen=True, kw_only=True):
    """Totals of all statements that differ only in their values."""

    statement: str
    """Their text, with `?` for each value."""
    schema: str
    calls: int
    total_ms: float
    mean_ms: float
    max_ms: float
    rows_examined: int
    calls_without_index: int


async def queries(
    process: Process,
    name: Name = "",
    limit: Annotated[int, typer.Option("--limit", "-n", min=1, max=1000, help="Number of statements.")] = 10,
    reset: Annotated[bool, typer.Option("--reset", help="Afterwards, start counting from zero.")] = False,
) -> Result:
    """Show the statements that have taken the most time on the primary since it started, without their values.

    Example:  sixfold mysql queries shop --limit 5
    """
    async with primary_connection.open_session(process, name) as (database, _, connection):
        if await connection.values("SELECT @@performance_schema") != ["1"]:
            raise errors.UsageError(
                "expected performance_schema to be ON, found OFF; turn it on: sixfold mysql settings reset "
                f"performance_schema --database {database.name}"
            )
        rows = await connection.query(f"{_SELECT_DIGESTS} LIMIT {limit}")
        if reset:
            await connection.execute(
                "SET sql_log_bin=0", "TRUNCATE performance_schema.events_statements_summary_by_digest"
            )
    digests = msgspec.convert(rows, list[Digest], strict=False)
    table = Table("total, ms", "calls", "mean, ms", "max, ms", "rows examined", "statement", box=None)
    for digest in digests:
        table.add_row(
            f"{digest.total_ms:,.0f}",
            f"{digest.calls:,}",
            f"{digest.mean_ms:,.1f}",
            f"{digest.max_ms:,.1f}",
            f"{digest.rows_examined:,}",
            output.escape_markup(digest.statement),
        )
    return Result(digests, table if digests else "no statements yet")
