"""Rejects a transaction of which InnoDB may have undone more than the binlog has.

With `unique_checks=0` and `foreign_key_checks=0`, InnoDB fills an empty table as a bulk insert, with one undo record for
all rows. A failed statement, or a duplicate that IGNORE skips, then undoes earlier statements too, and the binlog keeps
them. No option or privilege turns this off (`row_ins_clust_index_entry_low` in MariaDB 10.11 and 11.8).

Neither side can be repaired afterwards: the primary lacks rows, and the binlog may have one key twice. So the check runs
while the commit waits for the recorder. If it fails, the primary ends, and its crash recovery removes the transaction.
"""
# ruff: noqa: S608 (the statements contain only numbers and constants)

from __future__ import annotations

import asyncio
import collections
import contextlib
import re
from collections.abc import AsyncIterator
from typing import NamedTuple

from sixfold import clock as clocks
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.replication import binlog, protocol
from sixfold_functions.mysql.rows.tables import Name, parse_table_name

SAMPLE_S = 1.0
SAMPLES_MAX = 10_000
_TRANSACTIONS_CACHE_S = 0.12
"""InnoDB updates `innodb_trx` only if nobody has read it for 0.1 s."""
_BULK_INSERTS = "Innodb_bulk_operations"
_TABLE_MAP = 19
_ROW_EVENTS = frozenset((23, 24, 25, 30, 31, 32, *range(166, 172)))
_ROW_FLAGS_OFFSET = binlog.HEADER.size + 6
_CHECKS_OFF = 0x02 | 0x04
"""The flags of a row event for `foreign_key_checks=0` and `unique_checks=0`."""
_TRANSACTION = re.compile(
    r"^---TRANSACTION (?P<id>\d+), ACTIVE(?P<prepared> \(PREPARED\))?.*\n"
    r"(?:mysql tables in use.*\n)?"
    r"(?:.*lock struct.*?(?:undo log entries (?P<undo>\d+))?\n)?"
    r"MariaDB thread id (?P<connection>\d+),.*\n"
    r"(?i:(?P<insert>INSERT INTO )|(?P<xa>.*\bXA\s+PREPARE\b))?",
    re.MULTILINE,
)


class Counters(NamedTuple):
    """What all sessions of a server have done. InnoDB does not count these for each transaction."""

    bulk_inserts: int = 0
    partial_rollbacks: int = 0
    """Of a row or a statement, or to a savepoint."""
    unchecked_commits: int = 0
    """Commits with both checks off that may have had a bulk insert."""


class Sample(NamedTuple):
    """The counters before the transaction `next_transaction_id` and all later ones started to write."""

    next_transaction_id: int
    counters: Counters


class Transaction(NamedTuple):
    """An open transaction of InnoDB."""

    id: int
    connection_id: int
    undo_records: int
    is_committing: bool
    is_in_plain_insert: bool
    """Whether its session runs INSERT without IGNORE. If that commits, it is the transaction's only statement."""


class BulkInsertGuard:
    """Checks the commits of the primary to which the operator's `connection` leads."""

    def __init__(self, connection: protocol.Connection, clock: clocks.Clock) -> None:
        self._connection = connection
        self._clock = clock
        self._lock = asyncio.Lock()
        self._samples = collections.deque[Sample](maxlen=SAMPLES_MAX)
        self._unchecked_commits = 0
        self._finished_bulk_inserts = 0
        """A value of the counter at which no transaction with a bulk insert was open."""
        self._tables: set[Name] = set()
        self._is_unchecked = False
        self._is_ddl = False

    @contextlib.asynccontextmanager
    async def sample_counters(self) -> AsyncIterator[None]:
        """Reads the counters regularly during the `with` block, which must start before clients can write."""
        await self._connection.execute("SET GLOBAL innodb_monitor_enable='trx_rollbacks_savepoint'")
        self._finished_bulk_inserts = (await self._take_sample()).bulk_inserts
        task = asyncio.create_task(self._take_samples())
        try:
            yield
        finally:
            await cancel_and_wait(task)  # `check` reports a broken connection

    async def check(self, events: list[bytes]) -> None:
        """Raises DatabaseError if the next `events` of the binlog must not be stored. Their commits must still wait."""
        commits = self._find_unchecked_commits(events)
        if not commits:
            return
        async with self._lock:
            if await self._read_status(_BULK_INSERTS) == self._finished_bulk_inserts:
                return
            self._unchecked_commits += len(commits)
            counters = await self._take_sample()
            transactions = await self._list_transactions_with_bulk_inserts(counters)
            if not transactions:
                self._finished_bulk_inserts = counters.bulk_inserts
                return
            for tables in commits:
                await self._check_commit(tables, transactions, counters)

    def _find_unchecked_commits(self, events: list[bytes]) -> list[set[Name]]:
        """Returns the tables of each transaction that ends in `events` and has changed rows with both checks off."""
        commits = []
        for event in events:
            kind = event[4]
            if kind == binlog.GTID:
                self._tables = set()
                self._is_unchecked = False
                self._is_ddl = binlog.is_ddl(event)
            elif kind == _TABLE_MAP:
                self._tables.add(parse_table_name(event))
            elif kind in _ROW_EVENTS:
                self._is_unchecked |= event[_ROW_FLAGS_OFFSET] & _CHECKS_OFF == _CHECKS_OFF
            elif self._is_unchecked and not self._is_ddl and kind in (binlog.XID, binlog.XA_PREPARE):
                # Not the reservation of a sequence, which ends with COMMIT. It would count as another loader's commit.
                commits.append(self._tables)
        return commits

    async def _check_commit(self, tables: set[Name], transactions: list[Transaction], counters: Counters) -> None:
        writer_ids = await self._list_writer_ids(tables)  # the binlog does not name the connection
        for transaction in transactions:
            if not transaction.is_committing or transaction.connection_id not in writer_ids:
                continue
            if transaction.is_in_plain_insert and len(tables) == 1:  # it would have failed as a whole
                continue
            if await self._may_have_lost_rows(transaction, len(tables), counters):
                raise DatabaseError(
                    f"rejected a commit of connection {transaction.connection_id}, because InnoDB may have undone rows "
                    "that the binlog has: with unique_checks=0 and foreign_key_checks=0, it filled an empty table, and "
                    "an error or IGNORE may have followed. Set unique_checks=1, and run the transaction again"
                )

    async def _may_have_lost_rows(self, transaction: Transaction, table_count: int, counters: Counters) -> bool:
        start = self._find_counters_before(transaction)
        if counters.partial_rollbacks == start.partial_rollbacks:
            return False
        if not transaction.undo_records or await self._has_rolled_back(transaction.connection_id):
            return True
        # IGNORE leaves no trace in the session. But each bulk insert that was not undone has one undo record. Rows of
        # other tables have undo records too, which could hide a missing one.
        bulk_inserts = counters.bulk_inserts - start.bulk_inserts
        if table_count == 1 and transaction.undo_records >= bulk_inserts:
            return False
        if transaction.undo_records == bulk_inserts >= table_count:
            return False
        # If the bulk inserts may be those of another session, the counts prove nothing. Parallel imports must work.
        has_other_commits = counters.unchecked_commits - start.unchecked_commits > 1
        return not has_other_commits and not await self._has_other_loader(transaction.connection_id)

    def _find_counters_before(self, transaction: Transaction) -> Counters:
        for sample in reversed(self._samples):
            if sample.next_transaction_id <= transaction.id:
                return sample.counters
        return Counters()

    async def _take_samples(self) -> None:
        while True:
            await self._clock.sleep(SAMPLE_S)
            async with self._lock:
                await self._take_sample()

    async def _take_sample(self) -> Counters:
        (partial_rollbacks,) = await self._connection.values(
            "SELECT count FROM information_schema.innodb_metrics WHERE name='trx_rollbacks_savepoint'"
        )
        counters = Counters(await self._read_status(_BULK_INSERTS), int(partial_rollbacks), self._unchecked_commits)
        if not self._samples or self._samples[-1].counters != counters:
            self._samples.append(Sample(await self._read_status("Innodb_max_trx_id"), counters))
        return counters

    async def _read_status(self, name: str) -> int:
        _, value = await self._connection.values(f"SHOW GLOBAL STATUS LIKE '{name}'")
        return int(value)

    async def _list_transactions_with_bulk_inserts(self, counters: Counters) -> list[Transaction]:
        """Returns the open transactions during which any session may have started a bulk insert."""
        (row,) = await self._connection.query("SHOW ENGINE INNODB STATUS")
        return [
            transaction
            for transaction in parse_transactions(row["Status"])
            if self._find_counters_before(transaction).bulk_inserts != counters.bulk_inserts
        ]

    async def _list_writer_ids(self, tables: set[Name]) -> set[int]:
        """Returns the connections that have locked one of `tables` to change it."""
        locks = await self._connection.query(
            "SELECT thread_id AS id, table_schema AS db, table_name AS name FROM information_schema.metadata_lock_info "
            "WHERE lock_mode LIKE '%WRITE'"
        )
        return {int(lock["id"]) for lock in locks if (lock["db"], lock["name"]) in tables}

    async def _has_rolled_back(self, connection_id: int) -> bool:
        """Whether the session has ever rolled back a statement or a transaction. False without `performance_schema`."""
        rows = await self._connection.query(
            "SELECT 1 FROM performance_schema.status_by_thread JOIN performance_schema.threads USING (thread_id) "
            f"WHERE processlist_id={connection_id} AND variable_name='Handler_rollback' AND variable_value != '0'"
        )
        return bool(rows)

    async def _has_other_loader(self, connection_id: int) -> bool:
        """Whether another connection has an open transaction with both checks off."""
        await self._clock.sleep(_TRANSACTIONS_CACHE_S)
        rows = await self._connection.query(
            "SELECT 1 FROM information_schema.innodb_trx WHERE NOT trx_unique_checks AND NOT trx_foreign_key_checks "
            f"AND trx_rows_modified AND trx_mysql_thread_id != {connection_id}"
        )
        return bool(rows)


def parse_transactions(status: str) -> list[Transaction]:
    """Returns the transactions of connections that write, from the text of `SHOW ENGINE INNODB STATUS`."""
    return [
        Transaction(
            id=int(match["id"]),
            connection_id=int(match["connection"]),
            undo_records=int(match["undo"] or 0),
            is_committing=bool(match["prepared"] or match["xa"]),  # XA PREPARE writes to the binlog first
            is_in_plain_insert=bool(match["insert"]),
        )
        for match in _TRANSACTION.finditer(status)
    ]
