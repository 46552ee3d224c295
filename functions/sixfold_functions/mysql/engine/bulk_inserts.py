"""Rejects a transaction of which InnoDB has undone more than the binlog.

With `unique_checks=0` and `foreign_key_checks=0`, InnoDB fills an empty table as a bulk insert, with one undo record for
all rows. A failed statement, or a duplicate that IGNORE skips, then undoes earlier statements too, and the binlog keeps
them. No option or privilege turns this off (`row_ins_clust_index_entry_low` in MariaDB 10.11 and 11.8).

Neither side can be repaired afterwards: the primary lacks rows, and the binlog may have one key twice. So the check runs
while the commit waits for the recorder. If it fails, the primary ends, and its crash recovery removes the transaction.

That needs a proof: InnoDB has fewer rows or undo records than the transaction's own events require. Without one, the
commit succeeds, and its tables are compared. Global counters only tell which transactions need neither.
"""
# ruff: noqa: S608 (names and values are quoted)

from __future__ import annotations

import asyncio
import collections
import dataclasses
import re
from typing import NamedTuple

from sixfold_functions.mysql.comparison.catalog import match_name
from sixfold_functions.mysql.comparison.ddl import Ddl, Risk
from sixfold_functions.mysql.errors import DatabaseError, SqlError
from sixfold_functions.mysql.replication import binlog, protocol, tables
from sixfold_functions.mysql.replication.columns import RowError
from sixfold_functions.mysql.replication.tables import Name

COUNTED_BYTES_MAX = 2 << 20
"""Only the last rows of a larger transaction are counted, because all commits wait for that."""
_COUNTERS = (
    "SHOW GLOBAL STATUS LIKE 'Innodb_bulk_operations'",
    "SELECT name, count FROM information_schema.innodb_metrics WHERE name='trx_rollbacks_savepoint'",
)
"""Bulk inserts, and rollbacks of a part of a transaction. A transaction that loses rows increases both."""
_ROW_FLAGS_OFFSET = binlog.HEADER.size + 6
_NO_FOREIGN_KEY_CHECKS = 0x02
_CHECKS_OFF = _NO_FOREIGN_KEY_CHECKS | 0x04
_TRANSACTION = re.compile(
    r"^---TRANSACTION (?P<id>\d+), ACTIVE(?P<prepared> \(PREPARED\))?.*\n"
    r"(?:mysql tables in use.*\n)?"
    r"(?:.*lock struct.*?(?:undo log entries (?P<undo>\d+))?\n)?"
    r"MariaDB thread id (?P<connection>\d+),.*\n"
    r"(?i:(?P<xa>.*\bXA\s+PREPARE\b))?",
    re.MULTILINE,
)


class OpenTransaction(NamedTuple):
    """A transaction as InnoDB shows it."""

    id: int
    connection_id: int
    undo_records: int
    is_committing: bool


@dataclasses.dataclass
class RowCounts:
    """What a transaction has logged for one table."""

    inserted: int = 0
    updated_or_deleted: int = 0
    remaining: int = 0
    """The table must have at least this many rows. No other session can delete them before the commit ends."""


class LoggedTransaction:
    """A transaction as the binlog shows it. Its last events alone also give lower limits for rows and undo records."""

    def __init__(self, gtid_event: bytes) -> None:
        self.gtid_event = gtid_event
        self.has_checks_off = False
        self._table_maps: dict[bytes, bytes] = {}
        self._changed_table_ids: set[bytes] = set()
        self._row_events = collections.deque[bytes]()
        self._size_bytes = 0

    def add(self, event: bytes) -> None:
        """Adds the transaction's next event."""
        kind = event[4]
        if kind == tables.TABLE_MAP:
            self._table_maps[event[tables.TABLE_ID]] = event
        elif kind in tables.ROW_EVENTS:
            self.has_checks_off |= event[_ROW_FLAGS_OFFSET] & _CHECKS_OFF == _CHECKS_OFF
            self._changed_table_ids.add(event[tables.TABLE_ID])
            while self._size_bytes > COUNTED_BYTES_MAX:
                self._size_bytes -= len(self._row_events.popleft())
            self._row_events.append(event)
            self._size_bytes += len(event)
        elif kind == binlog.QUERY and not binlog.parse_statement(event).startswith((b"SAVEPOINT", b"XA END")):
            self._row_events.clear()  # ROLLBACK TO, or DML as text, may have removed these rows
            self._size_bytes = 0

    def list_tables(self) -> list[Name]:
        """Returns the tables whose rows it changes."""
        return sorted({tables.parse_table_name(self._table_maps[table_id]) for table_id in self._changed_table_ids})

    def count_rows(self) -> dict[Name, RowCounts]:
        """Decodes the events. Raises RowError."""
        counts_by_table = collections.defaultdict[Name, RowCounts](RowCounts)
        for event in self._row_events:
            table_map = self._table_maps[event[tables.TABLE_ID]]
            counts = counts_by_table[tables.parse_table_name(table_map)]
            has_deleted = False
            for before, after in tables.get_reader(table_map, ()).read_changes(event):
                counts.inserted += before is None
                counts.updated_or_deleted += before is not None
                counts.remaining += (before is None) - (after is None)
                has_deleted = after is None
            if has_deleted and not event[_ROW_FLAGS_OFFSET] & _NO_FOREIGN_KEY_CHECKS:
                for other_counts in counts_by_table.values():  # the binlog lacks the rows that a cascade deletes
                    other_counts.remaining = 0
        return counts_by_table


class BulkInsertGuard:
    """Checks the commits of the primary to which the operator's `connection` leads."""

    def __init__(self, connection: protocol.Connection) -> None:
        self._connection = connection
        self._logged: LoggedTransaction | None = None
        self._counters: dict[str, int] = {}
        self._unchanged_since_id = dict.fromkeys(_COUNTERS, 0)
        """For each counter, an id from which on no transaction has increased it."""
        self._oldest_open_id = 0

    async def start(self) -> None:
        """Call it before clients can write."""
        await self._connection.execute("SET GLOBAL innodb_monitor_enable='trx_rollbacks_savepoint'")
        await self._connection.execute("SET lock_wait_timeout=0")  # the lock's owner may wait for this check
        self._counters = {query: await self._read_number(query) for query in _COUNTERS}

    async def check(self, events: list[bytes]) -> list[Ddl]:
        """Raises DatabaseError if the next `events` of the binlog must not be stored. Their commits must still wait.

        Returns the undecided commits, whose tables need a comparison.
        """
        undecided = []
        for event in events:
            if event[4] == binlog.GTID:
                self._logged = None if binlog.is_ddl(event) else LoggedTransaction(event)
            elif self._logged is not None:
                self._logged.add(event)
                is_commit = event[4] in (binlog.XID, binlog.XA_PREPARE)
                if is_commit and self._logged.has_checks_off and (commit := await self._check_commit(self._logged)):
                    undecided.append(commit)
        return undecided

    async def _check_commit(self, logged: LoggedTransaction) -> Ddl | None:
        first_safe_id = await self._find_first_safe_id()
        if self._oldest_open_id >= first_safe_id:
            return None
        names = logged.list_tables()
        writers = await self._list_writers(names)
        if writers and all(writer.id >= first_safe_id for writer in writers):
            return None
        if loss := await self._find_loss(logged, writers):
            raise DatabaseError(
                f"rejected a commit, because InnoDB has undone rows that the binlog has ({loss}). With unique_checks=0 "
                "and foreign_key_checks=0, an error or IGNORE does that after an insert into an empty table. Set "
                "unique_checks=1, and run the transaction again"
            )
        return Ddl(binlog.parse_gtid_event(logged.gtid_event).sequence, Risk.COMPUTES, tuple(names))

    async def _find_first_safe_id(self) -> int:
        """Returns an id from which on no transaction has lost rows so far."""
        for query in _COUNTERS:
            value = await self._read_number(query)
            if value != self._counters[query]:
                self._counters[query] = value
                self._unchanged_since_id[query] = await self._read_number("SHOW GLOBAL STATUS LIKE 'Innodb_max_trx_id'")
        return min(self._unchanged_since_id.values())

    async def _read_number(self, query: str) -> int:
        _, value = await self._connection.values(query)
        return int(value)

    async def _list_writers(self, names: list[Name]) -> list[OpenTransaction]:
        """Returns the transactions that change one of the tables `names`; none if the waiting one may be missing.

        The binlog does not name the connection.
        """
        (row,) = await self._connection.query("SHOW ENGINE INNODB STATUS")
        if "... truncated..." in row["Status"]:
            return []
        transactions = parse_transactions(row["Status"])
        self._oldest_open_id = min((transaction.id for transaction in transactions), default=0)
        locks = await self._connection.query(
            "SELECT thread_id AS id, table_schema AS db, table_name AS name FROM information_schema.metadata_lock_info "
            "WHERE lock_mode LIKE '%WRITE'"
        )
        connection_ids = {int(lock["id"]) for lock in locks if (lock["db"], lock["name"]) in names}
        writers = [transaction for transaction in transactions if transaction.connection_id in connection_ids]
        return writers if any(writer.is_committing for writer in writers) else []

    async def _find_loss(self, logged: LoggedTransaction, writers: list[OpenTransaction]) -> str:
        """Returns the proof that InnoDB lacks a logged change; empty if there is none. It names no table."""
        try:
            counts_by_table = await asyncio.to_thread(logged.count_rows)
        except RowError:
            return ""
        undo_records_min = 0
        for name, counts in counts_by_table.items():
            definitions = await self._connection.query(
                "SELECT table_type AS kind, create_options AS options FROM information_schema.tables "
                f"WHERE {match_name(name)} AND engine = 'InnoDB' AND table_type != 'SEQUENCE'"
            )
            if not definitions:
                continue
            history = " FOR SYSTEM_TIME ALL" if definitions[0]["kind"] == "SYSTEM VERSIONED" else ""
            source = protocol.quote_name(*name) + history
            rows = await self._count_rows(source, max(counts.remaining, 0), "READ UNCOMMITTED")
            if rows is not None and rows < counts.remaining:
                return f"expected at least {counts.remaining} rows in a table, found {rows}"

            is_partitioned = "partitioned" in definitions[0]["options"]
            may_be_bulk_insert = is_partitioned or not await self._count_rows(source, 1, "READ COMMITTED")
            undo_records_min += min(counts.inserted, 1) if may_be_bulk_insert else counts.inserted
            undo_records_min += counts.updated_or_deleted
        undo_records = max((writer.undo_records for writer in writers), default=undo_records_min)
        if undo_records < undo_records_min:
            return f"expected at least {undo_records_min} undo records, found {undo_records}"
        return ""

    async def _count_rows(self, source: str, rows_max: int, isolation: str) -> int | None:
        """Counts up to `rows_max` rows. Returns None if the table cannot be read now, as under LOCK TABLES."""
        await self._connection.execute(f"SET SESSION TRANSACTION ISOLATION LEVEL {isolation}")
        try:
            (count,) = await self._connection.values(
                "SET STATEMENT max_statement_time=5 FOR "
                f"SELECT COUNT(*) FROM (SELECT 1 FROM {source} USE INDEX () LIMIT {rows_max}) AS found"
            )
        except SqlError:
            return None
        return int(count)


def parse_transactions(status: str) -> list[OpenTransaction]:
    """Returns the transactions of connections that write, from the text of `SHOW ENGINE INNODB STATUS`."""
    return [
        OpenTransaction(
            id=int(match["id"]),
            connection_id=int(match["connection"]),
            undo_records=int(match["undo"] or 0),
            is_committing=bool(match["prepared"] or match["xa"]),  # XA PREPARE writes to the binlog first
        )
        for match in _TRANSACTION.finditer(status)
    ]
