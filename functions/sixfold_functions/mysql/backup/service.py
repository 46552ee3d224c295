"""The service `mysql.backup`: backs up a database's log continuously, and regularly tests a restore."""

from __future__ import annotations

import asyncio

import structlog

from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseBackupChecked, DatabaseDefined
from sixfold_functions.mysql import topics
from sixfold_functions.volume import client as volumes

RETRY_S = 600
"""A check that failed is repeated after at most this time."""
IDLE_MS = 24 * 3_600_000
"""A backup without new transactions is checked at this interval, because objects in a store can be lost too."""
FIRST_START = StateFile("mysql/*/backup-started", int, on_damage="recreate")


async def run(process: Process) -> None:
    """Runs the backup of one database: `sixfold run mysql.backup --database shop`."""
    database = await topics.load_definition(process, process.options.get("database", ""))
    process.options = {**process.options, "volume": database.volume, "retention-days": str(database.retention_days)}
    check_task = asyncio.create_task(_check_regularly(process, database))
    check_task.add_done_callback(lambda _: process.stopping.set())
    try:
        await volumes.run_backup(process)
    finally:
        check_task.cancel()
        await asyncio.wait([check_task])
    if not check_task.cancelled():
        check_task.result()


async def _check_regularly(process: Process, database: DatabaseDefined) -> None:
    clock = process.clock
    interval_s = database.snapshot_every_s
    while True:
        wait_s: float = min(interval_s, RETRY_S)
        try:
            last_check = await topics.load_last_check(process, database.volume)
            due_ms = last_check.at_ms if last_check else _read_first_start_ms(process, database)
            due_ms += 1000 * (min(interval_s, RETRY_S) if last_check and last_check.error else interval_s)
            remaining_s = (due_ms - clocks.now_ms(clock)) / 1000
            if 0 < remaining_s <= interval_s + RETRY_S:  # if it is further away, the clock was set back
                wait_s = min(remaining_s, wait_s)
            else:
                await _check(process, database, last_check)
        except (SixfoldError, OSError) as error:
            structlog.get_logger().warning(
                "cannot check the backup; retrying", action="mysql.backup.postponed", error=str(error)
            )
        await clock.sleep(wait_s)


def _read_first_start_ms(process: Process, database: DatabaseDefined) -> int:
    """Returns when the database's backup service first ran on this machine.

    The time is kept in a file, so that a restart does not delay the first snapshot.
    """
    directory = topics.get_database_directory(process.data_dir, database.name)
    private_files.make_directory(directory)
    return FIRST_START.create(directory / "backup-started", clocks.now_ms(process.clock))


async def _check(process: Process, database: DatabaseDefined, last_check: DatabaseBackupChecked | None) -> None:
    """Checks the database's backup by restoring it. `last_check` is the result of the previous check.

    Does nothing if the previous check was recent and successful, and the database has not changed since.
    """
    from sixfold_functions.mysql import keys  # the log's backup needs neither these modules nor KMS
    from sixfold_functions.mysql.backup import restore_check, snapshots

    backup = volumes.Backup(process, database.volume)
    latest = await topics.load_definition(process, database.name)  # new settings do not restart this service
    database = latest if latest.volume == database.volume else database
    if last_check and not last_check.error and 0 <= clocks.now_ms(process.clock) - last_check.at_ms < IDLE_MS:
        end = await snapshots.read_end_position(backup)
        if end and str(end.gtid) == last_check.gtid:
            return
    await restore_check.run(process, database, await keys.unlock(process, database))
