"""Runs the statements of a dump on one connection, and stops at the first one that fails or changes a value."""

from __future__ import annotations

import asyncio
import collections
import zlib
from typing import IO

import msgspec

from sixfold import errors
from sixfold_functions.mysql import accounts
from sixfold_functions.mysql.dumps import rewrite
from sixfold_functions.mysql.dumps.reader import DumpError, DumpReader, Quoting, Statement
from sixfold_functions.mysql.errors import DatabaseError, ProtocolError, SqlError
from sixfold_functions.mysql.replication import protocol

CHANGE_KINDS_MAX = 200
_UNSAFE_CHARACTER_SETS = ("big5", "cp932", "gbk", "gb18030", "sjis")
"""The second byte of their characters can be a backslash or a backtick."""
_GENERATED_VALUE_IGNORED = "1906"
"""mariadb-dump writes the values of generated columns, and the server computes them again."""
_ROW_VERBS = ("INSERT", "REPLACE", "UPDATE")
_VALUE_WARNINGS = ("1048", "1062", "1263", "1264", "1265", "1292", "1300", "1364", "1366", "1406")
"""With these codes, other statements such as ALTER TABLE report a changed value or a dropped row."""
_SESSION = "SET NAMES utf8mb4, autocommit=1, max_statement_time=0, wait_timeout=86400, idle_transaction_timeout=0"
_CHECKS = "SET unique_checks=1, sql_notes=1, max_error_count=65535"
"""Dumps turn these off. But keys that differed in MySQL can be equal in MariaDB's collation, and a rounded number gives
only a note."""


class ImportReport(msgspec.Struct, frozen=True, kw_only=True):
    """What an import has done."""

    statements: int
    size_bytes: int
    """Without compression."""
    schemas: list[str]
    changes: dict[str, int]
    """How often each kind of change was made."""
    has_end_mark: bool
    """Otherwise the dump may have been cut off between two statements."""


class Loader:
    """Imports one dump with the privileges of `connection`.

    Statements before the first USE go to `schema`. With `is_only_schema`, the dump must not select another one. With
    `overwrite`, a schema may have tables already. With `allow_warnings`, MariaDB may adjust values.
    """

    def __init__(
        self,
        connection: protocol.Connection,
        schema: str,
        *,
        is_only_schema: bool = False,
        overwrite: bool = False,
        allow_warnings: bool = False,
    ) -> None:
        self._connection = connection
        self._first_schema = schema
        self._is_only_schema = is_only_schema
        self._overwrite = overwrite
        self._allow_warnings = allow_warnings
        self._current_schema = ""
        self._schemas: list[str] = []
        self._changes = collections.Counter[str]()
        self._statements = 0
        self._reader: DumpReader | None = None

    def describe_progress(self) -> str:
        """Returns how far the import is."""
        return f"line {self._reader.line:,}, {self._reader.read_bytes / 1e6:,.0f} MB" if self._reader else ""

    async def run(self, file: IO[bytes]) -> ImportReport:
        """Imports the dump in `file`. Raises DatabaseError, with the line and the state that it leaves."""
        await self._connection.execute(_SESSION, _CHECKS)
        (packet_bytes_max,) = await self._connection.values("SELECT @@max_allowed_packet")
        self._reader = reader = DumpReader(file, int(packet_bytes_max) - 1024)
        try:
            await self._run_all(reader)
        except DumpError as error:
            state = "Nothing was imported"
            if self._schemas:
                state = (
                    f"What the lines before it have committed stays in {', '.join(self._schemas)}, and no later line has "
                    "run. Fix the cause, and import the whole dump again with --overwrite. If the dump does not drop its "
                    "tables and routines, first run: sixfold mysql schemas delete SCHEMA"
                )
            raise DatabaseError(f"{error}. {state}") from None
        return ImportReport(
            statements=self._statements,
            size_bytes=reader.read_bytes,
            schemas=self._schemas,
            changes=dict(sorted(self._changes.items())),
            has_end_mark=reader.has_end_mark,
        )

    async def _run_all(self, reader: DumpReader) -> None:
        statements = iter(reader)
        line = 1
        try:
            reader.quoting = await self._read_quoting(line)
            while statement := await asyncio.to_thread(next, statements, None):
                line = statement.line
                if await self._run_statement(statement, reader.quoting) not in (*_ROW_VERBS, ""):
                    await self._connection.execute(_CHECKS)
                    reader.quoting = await self._read_quoting(line)
            if await self._connection.values("SELECT @@in_transaction LIMIT 1") != ["0"]:
                raise DumpError(line, "expected COMMIT after it, found the end; the open transaction is rolled back")
        except (SqlError, errors.UsageError) as error:
            raise DumpError(line, str(error)) from None
        except ProtocolError as error:
            raise DumpError(line, f"{error}, so this statement may or may not have run") from None
        except (OSError, EOFError, zlib.error) as error:
            raise DumpError(reader.line, f"cannot read further: {error}") from None
        if not self._schemas:
            raise DumpError(reader.line, "expected a dump with a schema of applications, found none")

    async def _read_quoting(self, line: int) -> Quoting:
        """Asks the server, so that the dump is split as the server reads it."""
        sql_mode, character_set = await self._connection.values("SELECT @@sql_mode, @@character_set_client LIMIT 1")
        if character_set in _UNSAFE_CHARACTER_SETS:
            raise DumpError(line, f"cannot split a dump in {character_set}; dump with --default-character-set=utf8mb4")
        return Quoting.from_sql_mode(sql_mode)

    async def _run_statement(self, statement: Statement, quoting: Quoting) -> str:
        """Returns the statement's first word, or "" if it was skipped."""
        is_in_system_schema = accounts.is_system_schema(self._current_schema)
        try:
            plan = rewrite.plan(statement, quoting)
        except DumpError:
            if not is_in_system_schema:
                raise
            plan = rewrite.Plan(statement.sql, "CREATE", [])
        if plan.verb == "USE":
            self._current_schema = plan.schema
        schema = plan.schema or ("" if plan.verb == "SET" else self._current_schema)
        if accounts.is_system_schema(schema):
            self._count(f"statement for the reserved schema {schema} skipped")
            return ""
        for change in plan.changes:
            self._count(change)
        if not plan.sql:
            return ""
        if plan.schema:
            await self._claim(plan.schema)
        elif not self._current_schema and plan.verb != "SET":
            await self._use_first_schema()
        if await self._connection.start_query(plan.sql):
            while await self._connection.read_row() is not None:
                pass
        self._statements += 1
        if self._connection.warnings:
            await self._check_warnings(statement.line, plan.verb)
        return plan.verb

    def _count(self, change: str) -> None:
        self._changes[change if change in self._changes or len(self._changes) < CHANGE_KINDS_MAX else "other"] += 1

    async def _claim(self, schema: str) -> None:
        """Checks that the dump may change `schema`."""
        if schema in self._schemas:
            return
        if self._is_only_schema and schema != self._first_schema:
            raise errors.UsageError(
                f"expected only the schema {self._first_schema}, but the dump names {schema}; leave --schema out, or "
                "dump without --databases"
            )
        if not self._overwrite and (count := await accounts.count_tables(self._connection, schema)):
            raise errors.UsageError(
                f"expected an empty schema {schema}, found {count} tables; to run the dump there anyway, add --overwrite"
            )
        self._schemas.append(schema)

    async def _use_first_schema(self) -> None:
        await self._claim(self._first_schema)
        name = protocol.quote_name(self._first_schema)
        (character_set,) = await self._connection.values("SELECT @@character_set_client")
        await self._connection.execute(
            "SET character_set_client=utf8mb4",
            f"CREATE DATABASE IF NOT EXISTS {name}",
            f"USE {name}",
            f"SET character_set_client={protocol.quote(character_set)}",
        )
        self._current_schema = self._first_schema

    async def _check_warnings(self, line: int, verb: str) -> None:
        """Dumps turn the strict mode off, so a value that does not fit gives only a warning."""
        for warning in await self._connection.query("SHOW WARNINGS"):
            if warning["Code"] == _GENERATED_VALUE_IGNORED:
                continue
            if verb not in _ROW_VERBS and warning["Code"] not in _VALUE_WARNINGS:
                if warning["Level"] != "Note":
                    self._count(f"MariaDB's warning {warning['Code']} for {verb}")
                continue
            if not self._allow_warnings:
                raise DumpError(
                    line,
                    f"this statement has run, but MariaDB may have changed a value (warning {warning['Code']}: "
                    f"{warning['Message']}); --allow-warnings accepts that",
                )
            self._count(f"warning {warning['Code']} accepted")
