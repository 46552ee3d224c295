"""The primary's part of a comparison: it writes checksum statements and its own results to the log."""

# ruff: noqa: S608 (names and values are quoted)

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Protocol

import msgspec
import structlog

from sixfold.files import private_files
from sixfold.machine import clock as clocks
from sixfold_functions.mysql.comparison import catalog, verdict
from sixfold_functions.mysql.comparison.catalog import Table
from sixfold_functions.mysql.comparison.ddl import Change, Ddl, DdlHistory, Risk
from sixfold_functions.mysql.errors import ER_NO_SUCH_TABLE, DatabaseError, SqlError
from sixfold_functions.mysql.replication import binlog, protocol
from sixfold_functions.mysql.replication.protocol import quote
from sixfold_functions.mysql.replication.tables import Name

POLL_S = 0.05
DELAY_S_MAX = 2.0
"""A comparison starts when no DDL has come for `POLL_S`, but no later than this after the first statement."""
CHUNK_ROWS = 10_000
CHUNK_S = 0.1
"""The next chunk has fewer rows if one takes longer than this. Writes to its rows wait that long."""
TABLE_LOCK_INTERVAL_S_MIN = 2.0
TABLE_LOCK_INTERVAL_S_MAX = 30.0
"""The time between two attempts to lock a whole table doubles between these limits."""
URGENT_WAIT_S = 3.0
"""How long a lock may delay a comparison for which a switch-over waits."""
PERIOD_MS = 7 * 24 * 3600 * 1000
"""Time between two comparisons of all tables."""
KEYLESS_ROWS_MAX = 100_000
"""That comparison skips a larger table without a usable key, because writes to it would wait for all its rows."""
CHECKPOINT_S = 1.0
"""Time between two checkpoints without DDL; longer if they would take over 1 % of the time.

After a restart, a gap starts at the last checkpoint.
"""
_LOCK_ERRORS = (catalog.ER_LOCK_WAIT_TIMEOUT, 1213)
_SESSION = (
    (
        f"SET SESSION {catalog.SESSION}, binlog_format=STATEMENT, autocommit=0, innodb_lock_wait_timeout=0, "
        "innodb_table_locks=1, max_statement_time=0, sql_safe_updates=0, sql_big_selects=1, completion_type=0, max_error_count=65535, "
        "wait_timeout=31536000, idle_transaction_timeout=0, "
        "idle_readonly_transaction_timeout=0, idle_write_transaction_timeout=0"
    ),
    "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
)


class Triggers(Protocol):
    """What makes the primary compare, and where it reports."""

    @property
    def sequence(self) -> int:
        """The sequence number of the last durable transaction."""

    @property
    def requested_ms(self) -> int:
        """When a user last asked to compare all tables; 0 for never."""

    @property
    def is_urgent(self) -> bool:
        """Whether a switch-over waits for the comparison."""

    def report(self, **fields: int) -> None:
        """Gets new values of `compared_sequence`, `compared_ms` and `unverified_ms` for the primary's report."""


class Checkpoint(msgspec.Struct, frozen=True):
    """What the primary has compared. It is in a file, so a primary that restarts compares only the rest."""

    sequence: int
    signatures: dict[str, str]
    undecided_sequence: int = 0
    """The last commit that may have lost rows of a bulk insert."""

    @property
    def has_undecided_commits(self) -> bool:
        """Whether such a commit is not compared yet."""
        return self.undecided_sequence > self.sequence


def read_checkpoint(path: Path) -> Checkpoint:
    """Reads the file of a `Comparer`. After damage, nothing counts as compared. Raises OSError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Checkpoint)
    except msgspec.DecodeError:
        return Checkpoint(0, {}, undecided_sequence=1)


class Comparer:
    """Logs the comparisons of one primary. Its methods raise DatabaseError and OSError.

    `connect` opens a connection with all privileges. `ddl` must get each statement before a later commit ends. `path`
    is the file for the checkpoint.
    """

    def __init__(
        self, connect: Callable[[], Awaitable[protocol.Connection]], ddl: DdlHistory, path: Path, clock: clocks.Clock
    ) -> None:
        self._connect = connect
        self._ddl = ddl
        self._path = path
        self._clock = clock
        self._signatures: dict[str, str] = {}
        """The signature that each table had when it was compared, or was known to be equal."""
        self._compared: dict[Name, int] = {}
        """For tables that `ddl` names, the last statement that needs no comparison any more."""
        self._good = 0
        """The last transaction before the first DDL that is not compared yet."""
        self._saved_sequence = 0
        self._save_at_s = 0.0
        self._save_lock = asyncio.Lock()
        self._undecided_sequence = 0
        self._undecided_tables: dict[str, int] = {}
        """The last undecided commit of each table. Such a commit does not change the table's signature."""

    @contextlib.asynccontextmanager
    async def _open_session(self) -> AsyncIterator[protocol.Connection]:
        with contextlib.closing(await self._connect()) as session:
            await session.execute(*_SESSION)
            yield session

    async def prepare(self, sequence: int, *, is_verified: bool, was_primary: bool) -> None:
        """Makes this server's data the truth. Call it after the transaction `sequence`, before writes are allowed.

        If the server is not verified, all tables will be compared.
        """
        self._good = self._ddl.start = sequence
        self._ddl.is_complete = False
        async with self._open_session() as session:
            if was_primary:
                checkpoint = read_checkpoint(self._path)
                self._undecided_sequence = checkpoint.undecided_sequence
                self._good = checkpoint.sequence
                self._signatures = checkpoint.signatures
            elif not is_verified:
                await session.execute(
                    "DELETE FROM sixfold.comparisons",
                    f"UPDATE sixfold.verification SET table_ids = NULL, unverified_ms = {clocks.now_ms(self._clock)}",
                    "COMMIT",
                )
            if not await session.query("SHOW TABLES FROM sixfold LIKE 'progress'"):
                await session.execute(*verdict.CREATE_TABLES)
            if not await session.query("SELECT 1 FROM sixfold.verification"):
                # The files of all servers come from the same snapshot, or are empty.
                await session.execute(
                    f"INSERT INTO sixfold.verification SET id = 1, compared_ms = {clocks.now_ms(self._clock)}"
                )
                await self._compare_definitions(session)
            if (
                is_verified
                and not was_primary
                and await session.values("SELECT is_copy FROM sixfold.verification") == ["0"]
            ):
                self._signatures = {table.quoted_name: table.signature for table in await catalog.read_tables(session)}
                self._ddl.mark_compared(sequence)
        await self._save(self._good)

    async def add_undecided(self, commits: Sequence[Ddl]) -> None:
        """Has the tables of `commits` compared, also after a restart. Call it before they are acknowledged."""
        for commit in commits:
            self._ddl.append(commit)
            self._undecided_sequence = commit.sequence
            self._undecided_tables |= {protocol.quote_name(*name): commit.sequence for name in commit.names}
        await self._save(self._good)

    async def _save(self, sequence: int) -> None:
        async with self._save_lock:
            started_s = self._clock.monotonic()
            self._undecided_tables = {name: last for name, last in self._undecided_tables.items() if last > sequence}
            signatures = {name: value for name, value in self._signatures.items() if name not in self._undecided_tables}
            content = msgspec.json.encode(Checkpoint(sequence, signatures, self._undecided_sequence))
            try:
                await asyncio.to_thread(private_files.replace, self._path, content)  # a hung disk must be reported
            finally:
                self._save_at_s = started_s + max(CHECKPOINT_S, 100 * (self._clock.monotonic() - started_s))
            self._saved_sequence = sequence

    async def run(self, triggers: Triggers) -> None:
        """Compares after DDL, on request and every `PERIOD_MS`, until it is cancelled. Starts again after an error."""
        while True:
            try:
                async with self._open_session() as session, self._open_session() as scan_session:
                    await self._run(session, scan_session, triggers)
            except (DatabaseError, OSError) as error:
                reason = f"MariaDB error {error.code}" if isinstance(error, SqlError) else str(error)
                structlog.get_logger().warning("a comparison starts again", action="mysql.compare.failed", error=reason)
            await self._clock.sleep(DELAY_S_MAX)

    async def _run(self, session: protocol.Connection, scan_session: protocol.Connection, triggers: Triggers) -> None:
        compared_ms = await _report_times(session, triggers)
        is_pending = True
        started_ms = 0
        resume_at_s = 0.0
        scan: AsyncIterator[float] | None = None
        while True:
            if is_pending:
                await self._compare_changes(session, triggers)
            now_ms = clocks.now_ms(self._clock)
            is_due = scan is None and (triggers.requested_ms > compared_ms or now_ms > compared_ms + PERIOD_MS)
            if is_due:
                scan = self._compare_all(scan_session, triggers, is_requested=triggers.requested_ms > compared_ms)
                started_ms = max(now_ms, triggers.requested_ms)
            elif scan is None or self._clock.monotonic() < resume_at_s:
                await self._clock.sleep(POLL_S)
            elif (pause_s := await anext(scan, None)) is not None:
                resume_at_s = self._clock.monotonic() + pause_s
            else:
                await session.execute(
                    f"UPDATE sixfold.verification SET compared_ms = {started_ms}, "
                    f"unverified_ms = IF(unverified_ms < {triggers.requested_ms}, 0, unverified_ms)"
                )
                scan = None
                compared_ms = await _report_times(session, triggers)
            first_ddl = min((ddl.sequence for ddl in self._ddl.statements), default=0)
            is_pending = bool(first_ddl) or is_due
            self._good = first_ddl - 1 if first_ddl else triggers.sequence
            triggers.report(compared_sequence=self._good)
            has_changes = first_ddl or self._undecided_sequence > self._saved_sequence
            if self._good > self._saved_sequence and (has_changes or self._clock.monotonic() >= self._save_at_s):
                with contextlib.suppress(private_files.PrivateFileError, OSError):  # the disk's probe reports it
                    await self._save(self._good)

    async def _compare_all(
        self, session: protocol.Connection, triggers: Triggers, *, is_requested: bool
    ) -> AsyncIterator[float]:
        for table in await self._read_tables(session):
            if not (table.key or is_requested) and await _is_large(session, table):
                structlog.get_logger().warning(
                    "skipped a large table without a usable primary key; `sixfold mysql verify` compares it",
                    action="mysql.compare.skipped",
                    table=table.quoted_name,
                )
            elif table.values:
                async for pause_s in self._compare_rows(session, table, triggers.sequence, None):
                    yield pause_s

    async def _read_tables(self, session: protocol.Connection) -> list[Table]:
        while True:
            try:
                tables = await catalog.read_tables(session)
                await session.execute("COMMIT")
                return tables
            except SqlError as error:
                await self._pause_after(error, session)

    async def _pause_after(self, error: SqlError, session: protocol.Connection) -> None:
        await session.execute("ROLLBACK")
        if error.code not in _LOCK_ERRORS:
            structlog.get_logger().warning("a comparison starts again", action="mysql.compare.failed", code=error.code)
        await self._clock.sleep(POLL_S if error.code in _LOCK_ERRORS else DELAY_S_MAX)

    async def _compare_changes(self, session: protocol.Connection, triggers: Triggers) -> None:
        """Compares the tables that DDL names, which makes running replicas verified, and then all definitions."""
        for attempt in itertools.count():
            await self._wait_for_pause_in_ddl()
            try:
                await self._compare_named(session, triggers)
                others = await self._finish(session, triggers, blocking_s=DELAY_S_MAX if attempt else 0.0)
                if others is None:
                    return
                for table in others:
                    await self._compare_table(session, table, self._good, triggers)
            except SqlError as error:
                await self._pause_after(error, session)

    async def _wait_for_pause_in_ddl(self) -> None:
        deadline_s = self._clock.monotonic() + DELAY_S_MAX
        count = None
        while count != len(self._ddl.statements) and self._clock.monotonic() < deadline_s:
            count = len(self._ddl.statements)
            await self._clock.sleep(POLL_S)

    def _list_uncompared(self) -> list[Change]:
        return [change for change in self._ddl.list_changes() if self._compared.get(change.name) != change.last]

    async def _compare_named(
        self, session: protocol.Connection, triggers: Triggers, deadline_s: float = math.inf
    ) -> None:
        """Compares the tables that DDL names, if they can differ. Then logs how far that has come."""
        changes = self._list_uncompared()
        if not changes and not (self._ddl.statements and self._ddl.names_all_changes):
            return
        tables = await catalog.read_named_tables(session, [change.name for change in changes])
        await session.execute("COMMIT")
        equal_tables = {}
        for change in changes:
            table = tables.get(change.name)
            if table is None or not table.may_differ(change.risk):
                equal_tables[change.name] = table
            elif not await self._compare_change(session, table, change, triggers, deadline_s):
                continue
            self._compared[change.name] = change.last
        sequence = await _commit_barrier(session)
        if not self._ddl.names_all_changes:
            return
        uncompared = self._list_uncompared()
        for change in uncompared:
            equal_tables.pop(change.name, None)
        self._signatures |= {table.quoted_name: table.signature for table in equal_tables.values() if table}
        await self._log_progress(session, min([sequence, *(change.first - 1 for change in uncompared)]))

    async def _compare_change(
        self, session: protocol.Connection, table: Table, change: Change, triggers: Triggers, deadline_s: float
    ) -> bool:
        if self._clock.monotonic() >= deadline_s:
            return False
        if change.risk == Risk.UNSAFE and table.values:
            await _compare_definition(session, table, change.first - 1)
        return await self._compare_table(session, table, change.first - 1, triggers, deadline_s)

    async def _log_progress(self, session: protocol.Connection, sequence: int) -> None:
        await session.execute(verdict.build_progress_update("ddl", str(sequence)), "COMMIT")
        self._ddl.mark_compared(sequence)
        self._compared = {name: last for name, last in self._compared.items() if last > sequence}

    async def _compare_table(
        self, session: protocol.Connection, table: Table, good: int, triggers: Triggers, deadline_s: float = math.inf
    ) -> bool:
        """Compares the rows of `table`. Returns False if the time has run out, or DDL has changed the table."""
        self._signatures[table.quoted_name] = table.signature
        try:
            if (
                not table.values
                or await _has_own_stopwords(session, table)
                or await _has_own_vector_options(session, table)
            ):
                await _mark_copies_different(session, table, good)
            else:
                async for pause_s in self._compare_rows(session, table, good, triggers):
                    if self._clock.monotonic() + pause_s > deadline_s:
                        self._signatures.pop(table.quoted_name, None)
                        return False
                    await self._clock.sleep(pause_s)
        except BaseException:
            self._signatures.pop(table.quoted_name, None)
            raise
        return table.quoted_name in self._signatures

    def _select_changed(self, tables: Sequence[Table]) -> list[Table]:
        return [table for table in tables if self._signatures.get(table.quoted_name) != table.signature]

    async def _finish(
        self, session: protocol.Connection, triggers: Triggers, *, blocking_s: float
    ) -> list[Table] | None:
        """Compares the definitions while DDL waits, and returns None. Or it returns tables to compare first.

        Those are the changed tables that no statement explains. For up to `blocking_s`, it compares tables itself.
        Otherwise frequent DDL could always come first.

        Each wait for a lock must have a short timeout here. An ALTER TABLE locks its table before it waits for this
        method, and MariaDB sees no deadlock between two connections.
        """
        async with self._open_session() as lock:  # the lock ends with its connection
            await lock.execute("BACKUP STAGE START", "BACKUP STAGE BLOCK_DDL")
            sequence = await _commit_barrier(session)
            deadline_s = self._clock.monotonic() + blocking_s
            await self._compare_named(session, triggers, deadline_s)
            if self._list_uncompared():
                return []
            tables = await catalog.read_tables(session)
            await session.execute("COMMIT")
            for table in self._select_changed(tables):
                if self._clock.monotonic() < deadline_s:
                    await self._compare_table(session, table, self._good, triggers, deadline_s)
            if others := self._select_changed(tables):
                return others
            await self._compare_definitions(session)
            await self._log_progress(session, sequence)
        self._signatures = {table.quoted_name: table.signature for table in tables}
        await self._save(sequence)
        return None

    async def _compare_definitions(self, session: protocol.Connection) -> None:
        await session.execute(f"UPDATE sixfold.verification SET {verdict.OWN_VALUES}, is_copy = 0, number = number + 1")
        await catalog.check_none_skipped(session)
        definitions, version = await session.values("SELECT definitions, version FROM sixfold.verification")
        difference = f"IF(version = {quote(version)}, definitions - {definitions}, 0)"
        await session.execute(
            _build_addition("", "", self._good, difference, "FROM sixfold.verification"),
            "DELETE FROM sixfold.comparisons WHERE difference = 0",
            "COMMIT",
        )

    async def _compare_rows(
        self, session: protocol.Connection, table: Table, good: int, triggers: Triggers | None
    ) -> AsyncIterator[float]:
        """Compares a table in chunks by key. Between two attempts, yields how many seconds to pause.

        If that fails, and DDL is not the reason, all copies count as different. For `triggers`, see `_ChunkComparer`.
        """
        history = " FOR SYSTEM_TIME ALL" if table.has_history else ""
        source = f"FROM {table.quoted_name}{history}{' FORCE INDEX (PRIMARY)' if table.key else ''}"
        lower, upper = ([f"@{name}{index}" for index in range(len(table.key))] for name in ("lower", "upper"))
        after = "TRUE"
        rows = CHUNK_ROWS
        chunks = _ChunkComparer(session, table, good, triggers, self._clock)
        try:
            while True:
                has_bound = bool(table.key) and await _find_bound(
                    session, table, f"{source} WHERE {after}", upper, rows
                )
                if has_bound is None:
                    yield DELAY_S_MAX  # a caller that blocks DDL gives up, because that DDL may have the lock
                    continue
                is_last = not has_bound
                until = "TRUE" if is_last else _build_range(table.key, "<", "<=", upper)
                started_at_s = self._clock.monotonic()
                is_compared = await chunks.compare(f"{source} WHERE {after} AND {until}")
                duration_s = self._clock.monotonic() - started_at_s
                if not is_compared:
                    rows = max(rows // 4, 1) if chunks.has_long_transaction else rows
                    yield max(CHUNK_S, 4 * chunks.attempt_s)
                    continue
                if is_last:
                    break
                await session.execute("SET " + ", ".join(map("{} = {}".format, lower, upper)))
                after = _build_range(table.key, ">", ">", lower)
                rows = max(rows // 2, CHUNK_ROWS // 8) if duration_s > CHUNK_S else min(2 * rows, 8 * CHUNK_ROWS)
                yield min(duration_s, CHUNK_S)  # writers that have waited go first
        except SqlError as error:
            await session.execute("ROLLBACK")
            if table in await self._read_tables(session):
                structlog.get_logger().warning(
                    "cannot compare a table", action="mysql.compare.failed", table=table.quoted_name, code=error.code
                )
                await _mark_copies_different(session, table, good)
            else:
                self._signatures.pop(table.quoted_name, None)
        yield 0.0


class _ChunkComparer:
    """Logs the checksums of the chunks of one table, also while writers have locked rows.

    It never waits for a row, so it causes no deadlock. Now and then it waits up to a second for the whole table,
    because writers may always have some row locked. With `triggers`, a failover or a switch-over may wait for the
    comparison. Then it also reads past the locks of long transactions.
    """

    def __init__(
        self, session: protocol.Connection, table: Table, good: int, triggers: Triggers | None, clock: clocks.Clock
    ) -> None:
        self._session = session
        self._table = table
        self._good = good
        self._triggers = triggers
        self._clock = clock
        self.has_long_transaction = False
        """Whether it reads past locks, because the table could not be locked. Smaller chunks then fail less often."""
        self.attempt_s = 0.0
        """How long the last attempt has locked rows."""
        self._blocked_since_s: float | None = None
        self._table_lock_at_s = 0.0
        self._table_lock_interval_s = TABLE_LOCK_INTERVAL_S_MIN

    async def compare(self, source: str) -> bool:
        """Tries to log the checksum of the rows in `source`. Returns whether that worked."""
        started_at_s = self._clock.monotonic()
        is_compared = await _log_checksum(self._session, self._table, self._good, source)
        self.attempt_s = self._clock.monotonic() - started_at_s
        if not is_compared and self._blocked_since_s is None:
            self._blocked_since_s = started_at_s
            self._table_lock_at_s = max(self._table_lock_at_s, started_at_s + 2 * CHUNK_S)
        if is_compared or await self._compare_locked(source):
            self._blocked_since_s = None
            return True
        return False

    async def _compare_locked(self, source: str) -> bool:
        session = self._session
        table = self._table
        clock = self._clock
        assert self._blocked_since_s is not None
        if self._triggers and self._triggers.is_urgent and clock.monotonic() - self._blocked_since_s >= URGENT_WAIT_S:
            if not await _end_idle_transactions(session, table) and await session.query("XA RECOVER"):
                await _mark_copies_different(session, table, self._good)  # a prepared transaction must survive
                return True
            self._blocked_since_s = self._table_lock_at_s = clock.monotonic()
        if clock.monotonic() >= self._table_lock_at_s:
            if await _log_checksum(session, table, self._good, source, lock_table=True):
                self._table_lock_interval_s = TABLE_LOCK_INTERVAL_S_MIN
                return True
            self._table_lock_at_s = clock.monotonic() + self._table_lock_interval_s
            self._table_lock_interval_s = min(2 * self._table_lock_interval_s, TABLE_LOCK_INTERVAL_S_MAX)
            self.has_long_transaction = self._triggers is not None
        return self.has_long_transaction and await _log_checksum_without_locks(session, table, self._good, source)


async def _commit_barrier(session: protocol.Connection) -> int:
    """Commits a transaction, and returns its sequence number. The recorder has then seen all earlier ones."""
    await session.execute(verdict.build_progress_update("barrier", "0"), "COMMIT")
    (gtid,) = await session.values("SELECT @@last_gtid")
    return binlog.parse_gtid(gtid).sequence


async def _compare_definition(session: protocol.Connection, table: Table, good: int) -> None:
    """Logs the checksum of the options and columns of `table`. Raises SqlError."""
    await session.execute(f"SELECT 1 FROM {table.quoted_name} LIMIT 0")  # DDL now waits for this transaction
    checksum, version = await session.values(f"SELECT {table.definition_checksum}, VERSION()")
    await catalog.check_none_skipped(session)
    difference = f"IF(VERSION() = {quote(version)}, {table.definition_checksum} - {checksum}, 0)"
    await session.execute(_build_addition(table.schema, table.name, good, difference), "COMMIT")


async def _report_times(session: protocol.Connection, triggers: Triggers) -> int:
    """Commits, and reports the times in `sixfold.verification`. Returns `compared_ms`."""
    compared_ms, unverified_ms = map(
        int, await session.values("SELECT compared_ms, unverified_ms FROM sixfold.verification")
    )
    await session.execute("COMMIT")
    triggers.report(compared_ms=compared_ms, unverified_ms=unverified_ms)
    return compared_ms


async def _is_large(session: protocol.Connection, table: Table) -> bool:
    """Whether `table` has more than `KEYLESS_ROWS_MAX` rows. It locks no row."""
    query = (
        f"SET STATEMENT lock_wait_timeout=31536000 FOR SELECT 1 FROM {table.quoted_name} LIMIT {KEYLESS_ROWS_MAX}, 1"
    )
    try:
        return bool(await session.query(query))
    except SqlError:  # for example, the table has been dropped; its comparison handles that
        return False
    finally:
        await session.execute("COMMIT")


async def _end_idle_transactions(session: protocol.Connection, table: Table) -> bool:
    """Closes the connections that use `table` and have been idle for a second. Returns whether any uses the table."""
    users = await session.query(
        "SELECT DISTINCT id, command = 'Sleep' AND time_ms >= 1000 AS is_idle FROM information_schema.processlist "
        "JOIN information_schema.metadata_lock_info ON thread_id = id "
        f"WHERE table_schema = {quote(table.schema)} AND table_name = {quote(table.name)}"
    )
    for user in users:
        if user["is_idle"] == "1":
            with contextlib.suppress(SqlError):  # it has ended by itself
                await session.execute(f"KILL {user['id']}")
    return bool(users)


async def _find_bound(
    session: protocol.Connection, table: Table, source: str, upper: Sequence[str], rows: int
) -> bool | None:
    """Sets the variables `upper` to the key of the row number `rows` in `source`.

    Returns whether there is that row; None if the table is locked.
    """
    key = ", ".join(table.key)
    select = f"SELECT {key} INTO {', '.join(upper)} {source} ORDER BY {key} LIMIT {rows - 1}, 1"
    try:
        await session.execute(f"SET {upper[0]} = NULL", select, "COMMIT")
    except SqlError as error:
        if error.code not in _LOCK_ERRORS:
            raise
        await session.execute("ROLLBACK")
        return None
    return await session.values(f"SELECT {upper[0]} IS NULL") == ["0"]


def _build_range(key: Sequence[str], operator: str, last_operator: str, bound: Sequence[str]) -> str:
    """Returns a condition that compares `key` with `bound`. MariaDB uses no index for a comparison of tuples."""
    if len(key) == 1:
        return f"{key[0]} {last_operator} {bound[0]}"
    rest = _build_range(key[1:], operator, last_operator, bound[1:])
    return f"({key[0]} {operator} {bound[0]} OR {key[0]} = {bound[0]} AND {rest})"


def _build_addition(schema: str, name: str, good: int, amount: str, source: str = "") -> str:
    """Returns a statement that adds `amount` to a table's difference. So a difference stays in later comparisons."""
    return (
        f"INSERT INTO sixfold.comparisons SELECT {quote(schema)}, {quote(name)}, {amount}, {good} {source} "
        "ON DUPLICATE KEY UPDATE sixfold.comparisons.good = "
        "IF(sixfold.comparisons.difference = 0, VALUES(sixfold.comparisons.good), sixfold.comparisons.good), "
        "sixfold.comparisons.difference = sixfold.comparisons.difference + VALUES(sixfold.comparisons.difference)"
    )


async def _lock_table(session: protocol.Connection, table: Table) -> bool:
    """Makes writers of `table` wait. Returns False if their transactions have not ended within a second.

    With READ, new writers would overtake this request forever (MariaDB 10.11.19). WRITE would stop readers too, and make
    writers the victims of deadlocks. WRITE CONCURRENT takes only InnoDB's table lock, whose victim is the transaction
    with the fewest locks.
    """
    tables = f"{table.quoted_name} WRITE CONCURRENT, sixfold.comparisons WRITE CONCURRENT"
    try:
        await session.execute(f"SET STATEMENT innodb_lock_wait_timeout=1 FOR LOCK TABLES {tables}")
    except SqlError:  # an attempt without this lock reports what is wrong with the table
        await session.execute("ROLLBACK", "UNLOCK TABLES")
        return False
    return True


async def _log_checksum(
    session: protocol.Connection, table: Table, good: int, source: str, *, lock_table: bool = False
) -> bool:
    """Logs the checksum of the rows in `source`. Returns False if they are locked.

    The statement's shared locks tie the rows to its place in the log.
    """
    row = f"WHERE schema_name = {quote(table.schema)} AND table_name = {quote(table.name)}"
    chunk = f"FROM (SELECT {catalog.build_checksum(table.values)} AS checksum {source} LOCK IN SHARE MODE) AS chunk"
    if lock_table and not await _lock_table(session, table):
        return False
    try:
        await session.execute(_build_addition(table.schema, table.name, good, "checksum", chunk))
        (checksum,) = await session.values(f"SELECT difference FROM sixfold.comparisons {row}")
        await session.execute(f"UPDATE sixfold.comparisons SET difference = difference - {checksum} {row}", "COMMIT")
    except SqlError as error:
        await session.execute("ROLLBACK", "UNLOCK TABLES")
        if error.code not in _LOCK_ERRORS:
            raise
        return False
    await session.execute("UNLOCK TABLES")
    return True


async def _log_checksum_without_locks(session: protocol.Connection, table: Table, good: int, source: str) -> bool:
    """Logs the checksum of the committed rows in `source`. Returns False if they change meanwhile.

    Only the other servers run the logged query. The primary reads the rows before and after it. If a row changes in
    between and changes back, the other servers count as different, which costs a copy but no data.
    """
    if await session.query("XA RECOVER"):  # the other servers have the locks of a prepared transaction too
        return False
    query = f"SELECT {catalog.build_checksum(table.values)} {source}"
    try:
        checksum, server_id = await session.values(f"SELECT ({query}), @@global.server_id")
        other_checksum = f"IF(@@global.server_id = {server_id}, NULL, ({query}))"
        await session.execute(verdict.build_progress_update("checksum", other_checksum), "COMMIT")
        is_unchanged = await session.values(query) == [checksum]
        if is_unchanged:
            logged = "FROM sixfold.progress WHERE name = 'checksum'"
            await session.execute(
                _build_addition(table.schema, table.name, good, f"IFNULL(value - {checksum}, 0)", logged)
            )
        await session.execute("COMMIT")
    except SqlError as error:
        await session.execute("ROLLBACK")
        if error.code not in _LOCK_ERRORS:
            raise
        return False
    return is_unchanged


async def _mark_copies_different(session: protocol.Connection, table: Table, good: int) -> None:
    """Logs a difference for every server but this one, so that they are re-created from its files."""
    (server_id,) = await session.values("SELECT @@global.server_id")
    await session.execute(
        _build_addition(table.schema, table.name, good, f"@@global.server_id != {server_id}"), "COMMIT"
    )


async def _has_own_vector_options(session: protocol.Connection, table: Table) -> bool:
    """Whether a session's variables may have chosen the options of a vector index. No view has them for a checksum.

    MariaDB 11.8.9 shows such options in lower case, and those of the statement as they were written.
    """
    if not table.has_vector_index:
        return False
    try:
        _, definition = await session.values(
            f"SET STATEMENT sql_quote_show_create=1 FOR SHOW CREATE TABLE {table.quoted_name}"
        )
    except SqlError as error:
        if error.code != ER_NO_SUCH_TABLE:
            raise
        return False
    return bool(re.search(r"VECTOR KEY .*`(distance|m)`=", definition))


async def _has_own_stopwords(session: protocol.Connection, table: Table) -> bool:
    """Whether a session's variables chose the stopwords of a full-text index. A replica has used the defaults."""
    if not table.has_fulltext_index:
        return False
    try:
        for name in table.innodb_names:
            if await _has_other_settings(session, name):
                return True
        return False
    finally:
        await session.execute("SET GLOBAL innodb_ft_aux_table = NULL", "COMMIT")


async def _has_other_settings(session: protocol.Connection, innodb_name: str) -> bool:
    """Whether the full-text index of a table or partition may have other stopwords than the default ones."""
    try:
        await session.execute(f"SET GLOBAL innodb_ft_aux_table = {quote(innodb_name)}")
    except SqlError:  # if DDL has just removed the index, the table will be compared again
        query = (
            "SELECT 1 FROM information_schema.innodb_sys_tables JOIN information_schema.innodb_sys_indexes AS indexes "
            f"USING (table_id) WHERE innodb_sys_tables.name = BINARY {quote(innodb_name)} AND indexes.type & 32"
        )
    else:
        query = (
            "SELECT 1 FROM information_schema.innodb_ft_config "
            "WHERE `key` = 'use_stopword' AND value != '' AND value != @@global.innodb_ft_enable_stopword "
            "OR `key` = 'stopword_table_name' AND value != ''"
        )
    return bool(await session.query(query))
