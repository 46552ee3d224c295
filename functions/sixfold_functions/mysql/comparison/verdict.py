"""Tells whether a server equals the primary.

A server's own tables tell whether it has applied any DDL since the last comparison of all definitions. So a snapshot
keeps this state, and so does a restart. A running server also knows that DDL, and most of it cannot make a difference.
"""

# ruff: noqa: S608 (names and values are quoted)

from __future__ import annotations

from typing import NamedTuple

import structlog

from sixfold_functions.mysql.comparison import catalog
from sixfold_functions.mysql.comparison.ddl import DdlHistory, Risk
from sixfold_functions.mysql.election import DIFFERENT, PENDING, VERIFIED
from sixfold_functions.mysql.errors import ER_NO_SUCH_TABLE, DivergedError, SqlError
from sixfold_functions.mysql.replication import protocol

CREATE_TABLES = (
    # `difference` is this server's checksum minus the primary's. The row with empty names is for the definitions.
    # `good` is the last transaction before the DDL that caused the comparison.
    (
        "CREATE TABLE IF NOT EXISTS sixfold.comparisons (schema_name VARBINARY(256), table_name VARBINARY(256), "
        "difference DECIMAL(65) NOT NULL, good BIGINT UNSIGNED NOT NULL, PRIMARY KEY (schema_name, table_name))"
    ),
    # One row, with this server's own values at the end of the last comparison. For `is_copy`, see `mark_as_copy`.
    (
        "CREATE TABLE IF NOT EXISTS sixfold.verification (id INT PRIMARY KEY, table_ids DECIMAL(65), "
        "definitions DECIMAL(65), version VARBINARY(200), number BIGINT NOT NULL DEFAULT 0, "
        "is_copy BOOL NOT NULL DEFAULT 0, compared_ms BIGINT NOT NULL DEFAULT 0, unverified_ms BIGINT NOT NULL DEFAULT 0)"
    ),
    # Numbers that the primary writes. `ddl` is the transaction up to which no DDL needs a comparison any more.
    "CREATE TABLE IF NOT EXISTS sixfold.progress (name VARBINARY(20) PRIMARY KEY, value DECIMAL(65))",
)
CHANGES_MAX = 200
"""A server with more changed tables does not examine them. It waits for the primary's comparison."""
_NAMES_MAX = 10
OWN_VALUES = f"table_ids = {catalog.TABLE_IDS}, definitions = {catalog.DEFINITIONS}, version = VERSION()"
"""Assignments that make a server verified until it applies the next DDL."""
_IS_COVERED = (
    f"SET STATEMENT {catalog.SESSION}, max_statement_time=15 FOR SELECT table_ids = {catalog.TABLE_IDS} "
    f"AND (version != VERSION() OR definitions = {catalog.DEFINITIONS}) FROM sixfold.verification"
)


class Verification(NamedTuple):
    """What the comparisons that a server has applied say about it."""

    verdict: str
    compared_ms: int = 0
    """When the last complete comparison of all tables started; 0 if there was none."""
    good: int = 0
    """If the server differs: the sequence number of the last transaction before the cause."""
    differences: tuple[str, ...] = ()
    """Some of the tables that differ. Do not publish these names on a topic."""
    unverified_ms: int = 0
    """When a server that was not verified became the primary; 0 if none did, or a user has seen the warning."""

    def check(self, applied: int) -> None:
        """Raises DivergedError if the server, which has applied the transaction `applied`, differs."""
        if self.verdict == DIFFERENT:
            structlog.get_logger().error(
                "this copy differs from the primary; clients that have read these tables from it got other values",
                action="mysql.compare.differs",
                tables=self.differences,
                equal_until=self.good,
            )
            raise DivergedError("its data differs from the primary's", good=self.good, bad=max(applied, self.good + 1))


def build_progress_update(name: str, value: str) -> str:
    """Returns a statement that sets the row `name` of `sixfold.progress` to the expression `value`."""
    return f"REPLACE INTO sixfold.progress VALUES ('{name}', {value})"


async def mark_as_copy(connection: protocol.Connection) -> None:
    """Makes a copy of the primary's files verified, also if the primary had not compared its last DDL yet.

    Other servers still need that comparison. So if this copy is promoted first, it compares all tables.
    """
    if (await VerdictReader().read(connection)).verdict == PENDING:
        await connection.execute(
            f"SET STATEMENT sql_log_bin=0, {catalog.SESSION} FOR UPDATE sixfold.verification SET {OWN_VALUES}, is_copy = 1"
        )


class VerdictReader:
    """Reads the verdict of one running MariaDB. It reads the definitions again only if they may have changed."""

    def __init__(self) -> None:
        self._ddl_count = ""
        self._ddl_position = ""
        """The position when `_ddl_count` was first seen. MariaDB counts DDL when it starts to apply it."""
        self._inputs: object = None
        self._is_covered = False

    async def read(self, connection: protocol.Connection, ddl: DdlHistory | None = None) -> Verification:
        """Returns the server's state. Raises SqlError or ProtocolError.

        `ddl` has at least the statements that the server has applied since its start; this method updates it. Without
        it, the server is `pending` after any DDL.
        """
        # A comparison comes before its progress in the log, so the differences must be read afterwards.
        progress = await _query_if_exists(connection, "SELECT value FROM sixfold.progress WHERE name = 'ddl'")
        rows = await _query_if_exists(connection, "SELECT * FROM sixfold.verification")
        if not rows:  # no primary has allowed writes yet
            return Verification(VERIFIED)
        pending = Verification(PENDING, int(rows[0]["compared_ms"]), unverified_ms=int(rows[0]["unverified_ms"]))
        if differences := await connection.query(
            f"SELECT * FROM sixfold.comparisons WHERE difference != 0 ORDER BY good LIMIT {_NAMES_MAX}"
        ):
            names = [f"{row['schema_name']}.{row['table_name']}".strip(".") or "definitions" for row in differences]
            return pending._replace(verdict=DIFFERENT, good=int(differences[0]["good"]), differences=tuple(names))
        if ddl is not None and progress:
            ddl.mark_compared(int(progress[0]["value"]))
        is_reset = not rows[0]["table_ids"]  # by a primary that was not verified
        if ddl is None or not ddl.is_complete or is_reset:
            if not await self._check_covered(connection, rows):
                return pending
            if ddl is not None:
                ddl.mark_compared(ddl.start)
        return pending if ddl and await _may_differ(connection, ddl) else pending._replace(verdict=VERIFIED)

    async def _check_covered(self, connection: protocol.Connection, rows: list[dict[str, str]]) -> bool:
        """Whether the server's definitions and tables are those of the last comparison, which `rows` describe."""
        ddl_count = "".join(status["Slave_DDL_Groups"] for status in await connection.query("SHOW ALL SLAVES STATUS"))
        (position,) = await connection.values("SELECT @@gtid_slave_pos")
        if ddl_count != self._ddl_count:
            self._ddl_count = ddl_count
            self._ddl_position = position
        inputs = rows, ddl_count, position == self._ddl_position
        if inputs != self._inputs:
            try:
                self._is_covered = await connection.values(_IS_COVERED) == ["1"]
            except SqlError:  # DDL that is being applied has locked or removed a table
                return False
            self._inputs = inputs
        return self._is_covered


async def _query_if_exists(connection: protocol.Connection, query: str) -> list[dict[str, str]]:
    try:
        return await connection.query(query)
    except SqlError as error:
        if error.code != ER_NO_SUCH_TABLE:
            raise
        return []


async def _may_differ(connection: protocol.Connection, ddl: DdlHistory) -> bool:
    """Whether a statement of `ddl` can have had another result than on the primary."""
    risks = {change.name: change.risk for change in ddl.list_changes() if change.risk != Risk.NONE}
    if not ddl.names_all_changes or len(risks) > CHANGES_MAX:
        return True
    try:
        for name, table in (await catalog.read_named_tables(connection, list(risks))).items():
            if table.may_differ(risks[name], has_rows=False):
                return True
            first_row = f"SET STATEMENT {catalog.SESSION} FOR SELECT 1 FROM {table.quoted_name} LIMIT 1"
            if table.may_differ(risks[name]) and await connection.query(first_row):
                return True
    except SqlError:  # DDL that is being applied has locked or removed a table
        return True
    return False
