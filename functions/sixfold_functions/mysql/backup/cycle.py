"""The cycle that checks a database's backup by restoring it, and stores the result as the next snapshot.

A cycle restores from the object store, so it puts no load on the servers. To store the snapshot, it needs one storage
node.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import structlog

from sixfold import clock as clocks
from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseBackupChecked, DatabaseDefined
from sixfold_functions.mysql import engine, topics
from sixfold_functions.mysql.backup import retention, snapshots
from sixfold_functions.mysql.backup.snapshots import LogPosition
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import binlog
from sixfold_functions.volume import client as volumes

CYCLE_S_MAX = 12 * 3600.0
SPARE_BYTES = 512 << 20
"""Free space that a cycle leaves for the servers and the copies on the same disk."""
LOCK_RETRY_S = 0.2
_TABLES = (
    "SELECT table_schema AS s, table_name AS t FROM information_schema.tables "
    "WHERE table_type NOT LIKE '%VIEW' AND table_schema != 'performance_schema'"
)

Progress = Callable[[str], None]


async def run(
    process: Process, database: DatabaseDefined, keys: Keys, progress: Progress = lambda _: None
) -> DatabaseBackupChecked:
    """Checks a database's backup by restoring it, and stores the restored files as the next snapshot.

    Logs, publishes and returns the result of the check, also if it failed. First waits until no other check of this
    database runs on this machine.
    """
    logger, clock = structlog.get_logger().bind(database=database.name), process.clock
    progress("waiting for a check that runs")
    async with _open_scratch_directory(process, database) as directory:
        started_at_s, gtid, message = clock.monotonic(), "", ""
        try:
            async with asyncio.timeout(CYCLE_S_MAX):
                scratch = engine.Engine(await asyncio.to_thread(engine.find_programs), directory, keys, clock)
                gtid = str(await _Cycle(process, database, keys, scratch, progress).run())
        except (SixfoldError, OSError) as error:
            message = str(error) or f"the check took more than {CYCLE_S_MAX / 3600:g} hours"
        duration_ms = int((clock.monotonic() - started_at_s) * 1000)
        result = DatabaseBackupChecked(
            volume=database.volume, at_ms=clocks.now_ms(clock), duration_ms=duration_ms, gtid=gtid, error=message
        )
        if message:
            logger.error("the check of the backup failed", action="mysql.backup.failed", error=message)
        else:
            logger.info("the backup was restored and checked", action="mysql.backup.checked", gtid=gtid, ms=duration_ms)
        await topics.report_check(process, result)
    return result


@contextlib.asynccontextmanager
async def _open_scratch_directory(process: Process, database: DatabaseDefined) -> AsyncIterator[Path]:
    """Yields a locked directory for a test restore. Afterwards, deletes the restored files but not MariaDB's log."""
    directory = topics.get_database_directory(process.data_dir, database.name) / "check"

    def clear() -> None:
        for subdirectory in list(directory.glob("*/")):
            shutil.rmtree(subdirectory, ignore_errors=True)

    private_files.make_directory(directory)
    with (directory / "lock").open("wb") as lock:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            await process.clock.sleep(LOCK_RETRY_S)
        await asyncio.to_thread(clear)
        try:
            yield directory
        finally:
            await asyncio.to_thread(clear)


class _Cycle:
    def __init__(
        self, process: Process, database: DatabaseDefined, keys: Keys, scratch: engine.Engine, progress: Progress
    ) -> None:
        self._process = process
        self._database = database
        self._keys = keys
        self._engine = scratch
        self._progress = progress
        self._backup = volumes.Backup(process, database.volume)
        self._damaged: list[volumes.Snapshot] = []

    async def run(self) -> binlog.Gtid:
        """Tests the backup: restores it into a temporary server, checks the tables, and stores a new snapshot.

        Stores no snapshot if there are no new transactions. Returns the GTID of the last restored transaction.
        """
        process, database, keys, scratch = self._process, self._database, self._keys, self._engine
        stored_snapshots = await self._backup.all()
        if (end := await snapshots.read_end_position(self._backup)) is None:
            raise DatabaseError(f"the backup has no transactions yet; see: sixfold mysql status {database.name}")
        self._check_free_space(stored_snapshots[-1].size_bytes if stored_snapshots else 0)
        self._progress("restoring the newest snapshot")
        with scratch.replace_data_dir() as data:
            base = await self._unpack([snapshot for snapshot in stored_snapshots if snapshot.lsn <= end.lsn], data)
        start = LogPosition(base.lsn, binlog.parse_gtid(base.label)) if base else LogPosition(0, binlog.START)
        try:
            await scratch.start(
                options=[f"--innodb-buffer-pool-size={database.buffer_pool_mb}M", "--log-slave-updates=0"]
            )
            self._progress("applying the log")
            await snapshots.replay(process, database.volume, keys, scratch, start, end)
            self._progress("checking all tables")
            await self._check_tables()
            await scratch.stop()
        finally:
            await scratch.kill()
        for snapshot in self._damaged:  # the restore has just worked without them
            with contextlib.suppress(volumes.SnapshotError):
                await self._backup.delete(snapshot.lsn)
        if end.gtid != start.gtid:
            self._progress("storing the snapshot")
            self._check_free_space(sum(entry.size_bytes for entry in snapshots.list_entries(scratch.data)) // 2)
            base = await snapshots.save(process, database, keys, scratch, end)
        if base is not None:
            await asyncio.to_thread(
                snapshots.save_local_copy, topics.get_database_directory(process.data_dir, database.name), base, scratch
            )
        await retention.prune(process, database)
        return end.gtid

    def _check_free_space(self, size_bytes: int) -> None:
        """Raises DatabaseError unless the disk has room for `SPARE_BYTES` plus twice `size_bytes` (files, snapshot)."""
        needed, free = 2 * size_bytes + SPARE_BYTES, shutil.disk_usage(self._engine.directory).free
        if free < needed:
            raise DatabaseError(
                f"expected {needed >> 20:,} MiB of free space in {self._engine.directory}, found {free >> 20:,}; make room"
            )

    async def _unpack(self, stored_snapshots: list[volumes.Snapshot], data: Path) -> volumes.Snapshot | None:
        """Unpacks the newest undamaged snapshot in `stored_snapshots` into the directory `data`, and returns that snapshot.

        If there is none, installs an empty server and returns None. Raises DatabaseError if the log alone cannot
        restore the database.
        """
        reason = "it has no snapshot yet"
        for snapshot in reversed(stored_snapshots):
            try:
                await snapshots.unpack(self._backup.read(snapshot), self._keys, snapshot.label, data)
                return snapshot
            except (snapshots.DamagedSnapshotError, volumes.ObjectDamagedError) as error:
                reason = str(error)
                structlog.get_logger().error(
                    "a snapshot is damaged", action="mysql.backup.damaged", database=self._database.name, error=reason
                )
                self._damaged.append(snapshot)
                await asyncio.to_thread(snapshots.clear_directory, data)
        if not await snapshots.can_start_empty(self._backup, self._database):
            raise DatabaseError(f"cannot restore {self._database.name}: {reason}")
        await self._engine.install(data)
        return None

    async def _check_tables(self) -> None:
        """Checks the rows and indexes of all restored tables. Raises DatabaseError if a table is damaged.

        Only MariaDB's log names the damaged tables. The error does not, because it is published on a topic.
        """
        admin, damaged = self._engine.admin, 0
        for table in await admin.query(_TABLES):
            name = ".".join("`" + part.replace("`", "``") + "`" for part in table.values())
            damaged += any(row["Msg_type"].lower() == "error" for row in await admin.query(f"CHECK TABLE {name}"))
        if damaged:
            raise DatabaseError(f"{damaged} restored tables are damaged; see {self._engine.directory / 'mariadb.log'}")
