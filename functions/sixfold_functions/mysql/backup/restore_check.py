"""The cycle that checks a database's backup by restoring it, and stores the result as the next snapshot.

A cycle restores from the object store, so it puts no load on the servers. To store the snapshot, it needs one storage
node.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import structlog

from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseBackupChecked, DatabaseDefined
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.backup import gaps, retention, snapshots
from sixfold_functions.mysql.backup.snapshots import LogPosition
from sixfold_functions.mysql.engine import engine
from sixfold_functions.mysql.errors import ApplyError, DatabaseError, DivergedError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import binlog
from sixfold_functions.mysql.replication.log import TransactionLog, parse_label
from sixfold_functions.volume import client as volumes

CYCLE_S_MAX = 12 * 3600.0
POLL_S = 0.2
GAP_TIMEOUT_S = 60.0
"""How long a cycle waits for the primary's snapshot, plus one second for each `GAP_BYTES_PER_S` of the last snapshot."""
GAP_BYTES_PER_S = 5_000_000

Progress = Callable[[str], None]


async def run(
    process: Process, database: DatabaseDefined, keys: Keys, progress: Progress = lambda _: None
) -> DatabaseBackupChecked:
    """Checks a database's backup by restoring it, and stores the restored files as the next snapshot.

    Logs, publishes and returns the result of the check, also if it failed. First waits until no other check of this
    database runs on this machine.
    """
    logger = structlog.get_logger().bind(database=database.name)
    clock = process.clock
    progress("waiting for a check that runs")
    async with _open_scratch_directory(process, database) as directory:
        started_at_s = clock.monotonic()
        gtid = ""
        message = ""
        try:
            async with asyncio.timeout(CYCLE_S_MAX):
                scratch = engine.Engine(await asyncio.to_thread(engine.find_programs), directory, keys, clock)
                gtid = str(await _run_past_gaps(process, database, keys, scratch, progress))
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
        await topics.publish_to_backups(process, result)
    return result


async def _run_past_gaps(
    process: Process, database: DatabaseDefined, keys: Keys, scratch: engine.Engine, progress: Progress
) -> binlog.Gtid:
    """Runs cycles until one works. After a gap is found, the next cycle starts with the primary's snapshot."""
    log = TransactionLog(process, database.volume, keys)
    rejected_after = None
    while True:
        await wait_until_gaps_close(process, database, progress)
        await asyncio.to_thread(shutil.rmtree, scratch.data, ignore_errors=True)
        try:
            return await _run_cycle(process, database, keys, scratch, progress)
        except DivergedError as error:
            is_known = any(
                (gap.good, gap.bad) == (error.good, error.bad) for gap in await gaps.load(process, database.volume)
            )
            await gaps.report(process, log, good=error.good, bad=error.bad, differs=error.differs)
            if is_known and await gaps.load_open(process, database.volume) is None:
                raise
        except ApplyError as error:
            if error.applied == rejected_after:
                await gaps.report(process, log, good=error.applied, bad=error.applied + 1, differs=False)
                if await gaps.load_open(process, database.volume) is None:
                    raise  # the snapshot after it is damaged, or is newer than this cycle
            rejected_after = error.applied


async def wait_until_gaps_close(process: Process, database: DatabaseDefined, progress: Progress) -> None:
    """Waits until a snapshot leads past all gaps in the log, and the backup has the log up to that snapshot.

    Raises DatabaseError if the primary fails to take the snapshot, or takes none in time.
    """
    backup = volumes.Backup(process, database.volume)
    clock = process.clock
    started_s = process.clock.monotonic()
    if not await gaps.load(process, database.volume):
        return
    timeout_s = (
        GAP_TIMEOUT_S + max((snapshot.size_bytes for snapshot in await backup.all()), default=0) / GAP_BYTES_PER_S
    )
    while gap := await gaps.load_open(process, database.volume):
        await snapshots.check_primary_attempt(process, database.volume, gap.at_ms)
        if clock.monotonic() - started_s > timeout_s:
            raise DatabaseError(
                f"{gaps.describe(gap)}, and the primary took no snapshot within {timeout_s:.0f} s; see: sixfold mysql "
                f"status {database.name}"
            )
        progress(f"waiting for a snapshot of the primary's files, because {gaps.describe(gap)}")
        await clock.sleep(POLL_S)
    last_lsn = (await backup.window()).last_lsn
    if any(snapshot.lsn > last_lsn for snapshot in await backup.all()):
        await backup.update()


@contextlib.asynccontextmanager
async def _open_scratch_directory(process: Process, database: DatabaseDefined) -> AsyncIterator[Path]:
    """Yields a locked directory for a test restore. Afterwards, deletes the restored files but not MariaDB's log."""
    directory = topics.get_database_directory(process.data_dir, database.name) / "check"

    private_files.make_directory(directory)
    async with FileLock(directory / "lock").hold(process.clock):
        await asyncio.to_thread(snapshots.remove_subdirectories, directory)
        try:
            yield directory
        finally:
            await asyncio.to_thread(snapshots.remove_subdirectories, directory)


async def _run_cycle(
    process: Process, database: DatabaseDefined, keys: Keys, scratch: engine.Engine, progress: Progress
) -> binlog.Gtid:
    """Tests the backup: restores it into a temporary server, checks the tables, and stores a new snapshot.

    Stores no snapshot if there are no new transactions. Returns the GTID of the last restored transaction.
    """
    backup = volumes.Backup(process, database.volume)
    stored_snapshots = gaps.filter_right(await gaps.load(process, database.volume), await backup.all())
    if (end := await snapshots.read_end_position(backup)) is None:
        raise DatabaseError(f"the backup has no transactions yet; see: sixfold mysql status {database.name}")
    snapshots.check_free_space(scratch.directory, stored_snapshots[-1].size_bytes if stored_snapshots else 0)
    candidates = [snapshot for snapshot in stored_snapshots if snapshot.lsn <= end.lsn]
    progress("restoring the newest snapshot")
    with scratch.replace_data_dir() as data:
        base = await _unpack(backup, database, keys, candidates, data)
        if base is None:
            await scratch.install(data)
    label = parse_label(base.label) if base else gaps.EMPTY
    start = LogPosition(base.lsn if base else 0, label.gtid)
    try:
        await snapshots.start_scratch(scratch, database)
        progress("applying the log")
        await snapshots.replay(process, database.volume, keys, scratch, start, end)
        progress("checking all tables")
        await snapshots.check_tables(scratch)
        await scratch.stop()
    finally:
        await scratch.kill()
    if gap := gaps.find_crossed(
        [gap for gap in await gaps.load(process, database.volume) if gap.differs], label, end.gtid.sequence
    ):
        raise DatabaseError(f"{gaps.describe(gap)}; the next check starts with a snapshot of the primary's files")
    damaged = candidates[candidates.index(base) + 1 :] if base else candidates
    for snapshot in reversed(damaged):  # the restore has just worked without them
        with contextlib.suppress(volumes.SnapshotError):
            await backup.delete(snapshot.lsn)
    if end.gtid != start.gtid:
        progress("storing the snapshot")
        snapshots.check_free_space(
            scratch.directory, sum(entry.size_bytes for entry in snapshots.list_entries(scratch.data)) // 2
        )
        base = await snapshots.save(process, database, keys, scratch, end.lsn, label._replace(gtid=end.gtid))
    if base is not None:
        await asyncio.to_thread(
            snapshots.save_local_copy, topics.get_database_directory(process.data_dir, database.name), base, scratch
        )
    await retention.prune(process, database)
    return end.gtid


async def _unpack(
    backup: volumes.Backup, database: DatabaseDefined, keys: Keys, stored_snapshots: list[volumes.Snapshot], data: Path
) -> volumes.Snapshot | None:
    """Unpacks the newest undamaged snapshot in `stored_snapshots` into the directory `data`, and returns that snapshot.

    If there is none, leaves `data` empty and returns None. Raises DatabaseError if the log alone cannot
    restore the database.
    """
    reason = "it has no snapshot yet"
    for snapshot in reversed(stored_snapshots):
        try:
            await snapshots.unpack(backup.read(snapshot), keys, snapshot.label, data)
            return snapshot
        except (snapshots.DamagedSnapshotError, volumes.ObjectDamagedError) as error:
            reason = str(error)
            structlog.get_logger().error(
                "a snapshot is damaged", action="mysql.backup.damaged", database=database.name, error=reason
            )
            await asyncio.to_thread(snapshots.clear_directory, data)
    if not await snapshots.can_start_empty(backup):
        raise DatabaseError(f"cannot restore {database.name}: {reason}")
    return None
