"""Makes a snapshot from the files of a primary that no longer runs, also after a crash of its machine.

It is the last way past a gap in the log (`gaps.py`). InnoDB syncs its redo log before it writes pages, so its crash recovery
gives the state after some commit, even with `innodb_flush_log_at_trx_commit=2`. But the unsynced binlog may end before or
after that commit, so its GTID cannot be trusted. InnoDB stores the binlog offset of each commit with the commit, and the
events in the volume have their original offsets. Together they give the GTID.

The work is done on a copy, so the files never change.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from pathlib import Path

from sixfold_functions.mysql.backup import snapshots
from sixfold_functions.mysql.engine.engine import SOCKET, Engine
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.member import Member
from sixfold_functions.mysql.replication import binlog, protocol
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.log import EventBatch
from sixfold_functions.volume import client as volumes


class Locator:
    """Finds the last transaction in a server's files, from the events of the log after the transaction `gtid`. No I/O.

    The files are known to have `gtid`. Their last InnoDB commit ends at `offset` of a binlog file of the server
    `server_id`, and the events must not start before that file.
    """

    def __init__(self, gtid: Gtid, server_id: int, offset: int) -> None:
        self.gtid = gtid
        """The last transaction that the files are known to have."""
        self.is_done = False
        """Whether a transaction was found that the files lack."""
        self._server_id = server_id
        self._offset = offset
        self._open_gtid = gtid
        self._is_standalone = False
        self._last_offset = 0
        self._last_offset_before_commit = 0

    def check(self) -> None:
        """Raises DatabaseError if the offset is not that of a commit of this server. Call it after the last event.

        After a snapshot or `RESET MASTER`, InnoDB can name a commit of the earlier binlog for some hundred more commits.
        """
        if self._last_offset_before_commit not in (0, self._offset):
            raise DatabaseError(
                f"expected a transaction that ends at InnoDB's binlog offset {self._offset}, found none"
            )

    def add(self, event: bytes) -> None:
        """Takes the next event. Raises DatabaseError if it cannot be known whether the files have its transaction."""
        if self.is_done:
            return
        if event[4] == binlog.GTID:
            self._open_gtid = binlog.parse_gtid_event(event)
            self._is_standalone = binlog.is_standalone(event)
            self.is_done = self._open_gtid.server != self._server_id
            return
        if not binlog.is_transaction_end(event, standalone=self._is_standalone):
            return
        offset = int.from_bytes(event[13:17], "little")
        is_before_commit = self._last_offset < offset <= self._offset
        self._last_offset = max(self._last_offset, offset) if is_before_commit else self._offset  # or in the next file
        if is_before_commit:
            self._last_offset_before_commit = offset
        is_xa = event[4] == binlog.XA_PREPARE or (self._is_standalone and binlog.parse_statement(event)[:3] == b"XA ")
        if is_xa and not is_before_commit:
            raise DatabaseError(f"it is not known whether they have the XA transaction {self._open_gtid}")
        if is_before_commit or self._is_standalone:  # DDL syncs its changes before it is logged
            self.gtid = self._open_gtid
        elif event[4] == binlog.XID:
            self.is_done = True
        # Other transactions only advance sequences. Applying them again changes nothing.


class _FoundError(Exception):
    """Ends the reading of the log."""


async def _locate(member: Member, scratch: Engine) -> Gtid:
    """Returns the last durable transaction in the files on which `scratch` has just started."""
    file, offset = scratch.read_last_commit_offset()
    files = [row["Log_name"] for row in await scratch.admin.query("SHOW BINARY LOGS")]
    if file < files[0]:  # it has expired, so InnoDB has no commit of the other files
        file = files[0]
        offset = 0
    name = protocol.quote(file)
    (first_event,) = await scratch.admin.query(f"SHOW BINLOG EVENTS IN {name} LIMIT 1")  # a new file's start is synced
    # As a replica, the server stored its position in an InnoDB table, together with each transaction.
    positions = await scratch.admin.values(f"SELECT @@gtid_slave_pos, BINLOG_GTID_POS({name}, 4)")
    stored_gtid = max(map(binlog.parse_gtid, positions), key=lambda gtid: gtid.sequence)
    _, end = await member.log.find()
    if stored_gtid.sequence > end.sequence:
        if stored_gtid == end._replace(sequence=end.sequence + 1):  # DDL that was running; its client got no response
            return end
        raise DatabaseError(
            f"expected them to end at or before the last durable transaction {end}, found {stored_gtid}"
        )
    _, oldest = await member.log.find(stored_gtid)
    start = oldest if oldest.sequence > stored_gtid.sequence else stored_gtid  # the log may be deleted up to a snapshot
    locator = Locator(start, int(first_event["Server_id"]), offset)

    async def deliver(batch: EventBatch) -> None:
        for event in batch.events:
            locator.add(event)
        if locator.is_done or (batch.gtid and batch.gtid.sequence >= end.sequence):
            raise _FoundError

    with contextlib.suppress(_FoundError):
        await member.log.follow(start, deliver)
    locator.check()
    if locator.gtid == start != stored_gtid:
        raise DatabaseError(f"expected them to have a transaction after {start}, with which the log starts, found none")
    return locator.gtid


async def save_snapshot(member: Member, files: Path, scratch: Engine, bad: int) -> volumes.Snapshot:
    """Stores a snapshot past the transaction `bad`, from the data directory `files` and the log. `scratch` has no files yet.

    The files may end before `bad`: a crash loses their last commits, which can be those that showed an earlier difference.
    Raises SixfoldError or OSError, for example if the files are damaged, or cannot follow the log either.
    """
    await asyncio.to_thread(snapshots.check_free_space_for_copy, files)
    with scratch.replace_data_dir() as data:
        await asyncio.to_thread(shutil.copytree, files, data, ignore=shutil.ignore_patterns(SOCKET), dirs_exist_ok=True)
    await snapshots.start_scratch(scratch, member.database)
    if (server := await scratch.read_last_primary()) != member.name:
        raise DatabaseError(f"expected the files of a primary, but they have since been a replica of server {server}")
    gtid = await _locate(member, scratch)
    await scratch.reset_position(gtid)
    await snapshots.check_tables(scratch)
    return await snapshots.catch_up_and_save(member.process, member.database, member.keys, scratch, bad)
