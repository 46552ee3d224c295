"""The service `mysql.backup`: backs up a database's log continuously, and regularly tests a restore (`cycle.py`)."""

from __future__ import annotations

import asyncio

import structlog

from sixfold import clock as clocks
from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseBackupChecked, DatabaseDefined
from sixfold_functions.mysql import topics
from sixfold_functions.volume import client as volumes

RETRY_S = 600
"""A check that failed is repeated after at most this time."""
IDLE_MS = 24 * 3_600_000
"""A backup without new transactions is checked at this interval, because objects in a store can be lost too."""


async def run(process: Process) -> None:
    """Runs the backup of one database: `sixfold run mysql.backup --database shop`."""
    database = await topics.definition(process, process.options.get("database", ""))
    process.options = {**process.options, "volume": database.volume, "retention-days": str(database.retention_days)}
    checking = asyncio.create_task(_check_regularly(process, database))
    checking.add_done_callback(lambda _: process.stopping.set())
    try:
        await volumes.run_backup(process)
    finally:
        checking.cancel()
        await asyncio.wait([checking])
    if not checking.cancelled():
        checking.result()


async def _check_regularly(process: Process, database: DatabaseDefined) -> None:
    clock, every_s = process.clock, database.snapshot_every_s
    while True:
        wait_s: float = min(every_s, RETRY_S)
        try:
            last = await topics.last_check(process, database.volume)
            due_ms = last.at_ms if last else _first_start_ms(process, database)
            due_ms += 1000 * (min(every_s, RETRY_S) if last and last.error else every_s)
            if (left_ms := due_ms - clocks.now_ms(clock)) > 0:
                wait_s = min(left_ms / 1000, every_s)
            else:
                await _check(process, database, last)
        except (SixfoldError, OSError) as error:
            structlog.get_logger().warning(
                "cannot check the backup; retrying", action="mysql.backup.postponed", error=str(error)
            )
        await clock.sleep(wait_s)


def _first_start_ms(process: Process, database: DatabaseDefined) -> int:
    """Returns when the database's backup service first ran on this machine.

    The time is kept in a file, so that a restart does not delay the first snapshot.
    """
    folder = topics.folder_of(process.data_dir, database.name)
    private_files.make_folder(folder)
    private_files.write_new(folder / "backup-began", b"%d" % clocks.now_ms(process.clock))
    return int((folder / "backup-began").read_bytes())


async def _check(process: Process, database: DatabaseDefined, last: DatabaseBackupChecked | None) -> None:
    """Checks the database's backup by restoring it. `last` is the result of the previous check.

    Does nothing if the previous check was recent and successful, and the database has not changed since. Also skips an
    external server that has no snapshot yet, because `sixfold mysql protect` makes the first snapshot.
    """
    from sixfold_functions.mysql import keys  # the log's backup needs neither these modules nor KMS
    from sixfold_functions.mysql.backup import cycle, snapshots

    backup = volumes.Backup(process, database.volume)
    if database.external and not await backup.all():
        return
    if last and not last.error and clocks.now_ms(process.clock) - last.at_ms < IDLE_MS:
        end = await snapshots.end_of(backup)
        if end and str(end.gtid) == last.gtid:
            return
    await cycle.run(process, database, await keys.unlock(process, database))
