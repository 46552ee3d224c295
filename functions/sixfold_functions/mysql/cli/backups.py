"""`sixfold mysql …`: backups, snapshot, retain, restore and clone."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from typing import Annotated

import msgspec
import typer
from rich.table import Table
from rich.text import Text

from sixfold import errors
from sixfold.cli import base, output
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock, times
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_events.types.mysql import (
    DatabaseBackupChecked,
    DatabaseDefined,
    DatabaseGapFound,
    DatabaseSnapshotRequested,
)
from sixfold_functions.mysql import client, election, keys, primary_connection, saved_accounts, topics
from sixfold_functions.mysql.backup import gaps, restore_check, snapshots
from sixfold_functions.mysql.cli import creation, processes, verify
from sixfold_functions.mysql.cli.creation import Name
from sixfold_functions.mysql.connection_files import ConnectionInfo
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.replication.log import TransactionLog, parse_label
from sixfold_functions.volume import client as volumes

COMPLETE_TIMEOUT_S = 20.0
"""How long a command waits for the last commits to reach the backup."""
DELETE_TIMEOUT_S = 5.0
"""How long `delete` waits for the backup. It is short, because `delete` must also remove a stopped database."""
SAVE_TIMEOUT_S = 10.0
POLL_S = 0.5
ATTEMPTS_MAX = 3

New = Annotated[str, typer.Argument(help="Name of the new database.", metavar="NEW")]
Source = Annotated[
    str, typer.Option("--from", help="The database to begin with; not needed if there is only one.", metavar="NAME")
]


class StoredSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """One snapshot of a database."""

    at: str
    """When its last transaction was committed."""
    gtid: str
    lsn: int
    size_bytes: int
    from_primary: bool
    """Whether it is a copy of the primary's files. Other snapshots are made by applying the log."""


class BackupStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The backup of one database."""

    name: str
    url: str
    restorable: list[gaps.Period]
    """The times to which the database can be restored. Between two periods, the log does not reproduce the primary."""
    latest_ms: int
    """The time up to which the backup has the log."""
    open_gap: DatabaseGapFound | None
    """Why the last period ends before `latest_ms`."""
    retention_days: int
    snapshot_every_s: int
    snapshots: list[StoredSnapshot]
    check: DatabaseBackupChecked | None


async def _load_backup_status(process: Process, database: DatabaseDefined) -> BackupStatus:
    backup = volumes.Backup(process, database.volume)
    window = await backup.window()
    stored = await backup.all()
    known_gaps = await gaps.load(process, database.volume)
    labels = [parse_label(stored_snapshot.label) for stored_snapshot in stored]
    empty_ms = window.earliest_ms if window.earliest_ms and await snapshots.can_start_empty(backup) else None
    return BackupStatus(
        name=database.name,
        url=f"{window.url}/{database.volume}",
        restorable=gaps.compute_periods(known_gaps, stored, empty_ms, window.latest_ms),
        open_gap=gaps.find_open(known_gaps, stored),
        latest_ms=window.latest_ms,
        retention_days=database.retention_days,
        snapshot_every_s=database.snapshot_every_s,
        snapshots=[
            StoredSnapshot(
                at=times.format_optional_time(stored_snapshot.committed_ms),
                gtid=str(label.gtid),
                from_primary=label.gtid == label.copied_at,
                lsn=stored_snapshot.lsn,
                size_bytes=stored_snapshot.size_bytes,
            )
            for stored_snapshot, label in zip(stored, labels, strict=True)
        ],
        check=await topics.load_last_check(process, database.volume),
    )


def format_check(check: DatabaseBackupChecked | None) -> Text:
    """Says how the last check of a backup ended."""
    if check is None:
        return Text("no restore was tried yet")
    checked_at = times.format_time(check.at_ms, "seconds")
    if check.error:
        return Text(f"the restore at {checked_at} failed: {check.error}", "red")
    return Text(
        f"a restore up to {check.gtid or 'the start'} worked at {checked_at}, in {check.duration_ms / 1000:.1f} s"
    )


def _render_status(status: BackupStatus) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="bold")
    table.add_column(overflow="fold")
    for index, period in enumerate(status.restorable):
        if index:
            table.add_row("gap", Text("the log does not reproduce the primary", "yellow"))
        table.add_row("restorable", f"from {times.format_time(period.from_ms)} to {times.format_time(period.to_ms)}")
    if not status.restorable:
        table.add_row("restorable", "not yet")
    if status.open_gap:
        table.add_row("gap", Text(f"{gaps.describe(status.open_gap)}, until the primary takes a snapshot", "red"))
    table.add_row("last check", format_check(status.check))
    table.add_row("stored in", output.escape_markup(status.url))
    table.add_row("kept for", f"{status.retention_days} days, with a snapshot every {status.snapshot_every_s:,} s")
    for stored_snapshot in status.snapshots:
        table.add_row(
            "snapshot",
            output.escape_markup(
                f"{stored_snapshot.at}  {stored_snapshot.gtid}  {stored_snapshot.size_bytes / 1e6:,.0f} MB"
                + ("  from the primary" if stored_snapshot.from_primary else "")
            ),
        )
    return table


@command()
async def backups(process: Process, name: Name = "") -> Result:
    """Show the times to which a database can be restored, its snapshots, and the last check. Also of a deleted one.

    Example:  sixfold mysql list-backups shop
    """
    database = await topics.load_definition(process, name, deleted=True)
    status = await _load_backup_status(process, database)
    if not database.deleted and not await _has_replica(process, database):
        warning = (
            "warning: no replica applies the log, so the times since the last successful check may have an unknown gap; "
            f"check them with: sixfold mysql snapshot {database.name}"
        )
        output.errors.print(Text(warning, "yellow"))
    return Result(status, _render_status(status))


async def _has_replica(process: Process, database: DatabaseDefined) -> bool:
    reports = await client.load_server_reports(process, database)
    return any(report.role == election.REPLICA for report in reports)


@command()
async def snapshot(
    process: Process,
    name: Name = "",
    from_primary: Annotated[
        bool, typer.Option("--from-primary", help="Copy the primary's files instead, and check nothing.")
    ] = False,
) -> Result:
    """Check the backup now by restoring it, and store the result as a snapshot.

    Example:  sixfold mysql snapshot shop
    """
    database = await topics.load_definition(process, name)
    await (_request_primary_snapshot if from_primary else _check_backup)(process, database)
    status = await _load_backup_status(process, database)
    return Result(status, _render_status(status))


async def _check_backup(process: Process, database: DatabaseDefined) -> None:
    secrets = await keys.unlock(process, database, wait=False)
    await verify.wait_until_compared(process, database, secrets)
    with Wait(f"checking the backup of {database.name}", "backing up the last commits") as wait:
        with contextlib.suppress(volumes.ObjectDamagedError):  # the check reports what it cannot restore
            await volumes.Backup(process, database.volume).update()
        result = await restore_check.run(process, database, secrets, wait.update)
    if result.error:
        raise DatabaseError(f"the check of {database.name} failed: {result.error}")


async def _request_primary_snapshot(process: Process, database: DatabaseDefined) -> None:
    """Asks the primary for a snapshot of its files, and waits until it is stored. Raises SixfoldError."""
    backup = volumes.Backup(process, database.volume)
    requested_ms = clock.now_ms(process.clock)

    async def read_copied_at() -> int:
        return max((parse_label(stored.label).copied_at.sequence for stored in await backup.all()), default=0)

    await client.wait_for_primary(process, database, timeout_s=COMPLETE_TIMEOUT_S)
    secrets = await keys.unlock(process, database, wait=False)
    with Wait(f"copying the files of the primary of {database.name}"):
        _, durable = await TransactionLog(process, database.volume, secrets).find()
        request = DatabaseSnapshotRequested(
            id=f"{database.volume}/user", volume=database.volume, after=durable.sequence
        )
        await topics.publish_to_backups(process, request)
        while await read_copied_at() <= request.after:
            await snapshots.check_primary_attempt(process, database.volume, requested_ms)
            await client.wait_for_primary(process, database, timeout_s=COMPLETE_TIMEOUT_S)
            await process.clock.sleep(POLL_S)
        await backup.update()


@command()
async def retain(
    process: Process,
    name: Name = "",
    days: Annotated[
        int | None, typer.Option("--days", min=1, max=35, help="It can be restored to any second of so many days.")
    ] = None,
    every_s: Annotated[
        int | None, typer.Option("--snapshot-every-s", min=1, max=86_400, help="Interval of checks and snapshots.")
    ] = None,
) -> Result:
    """Change how long a database's backup is kept, and how often it is checked.

    Example:  sixfold mysql retain shop --days 14
    """
    async with topics.lock_database(process, name):
        previous = await topics.load_definition(process, name)
        database = msgspec.structs.replace(
            previous,
            retention_days=days or previous.retention_days,
            snapshot_every_s=every_s or previous.snapshot_every_s,
        )
        if database != previous:
            await topics.define(process, database, previous=previous)
            with Wait("restarting its backup"), contextlib.suppress(control.NoSystemError):
                away = await processes.start(process, database, [f"mysql.backup.{database.name}"], restart=True)
                processes.warn_about_away(away)
    status = await _load_backup_status(process, database)
    return Result(status, _render_status(status))


@command()
def restore(
    ctx: typer.Context,
    new: New,
    source: Source = "",
    to: Annotated[
        str | None,
        typer.Option("--to", help="For example 2026-12-24T10:15:03Z; by default the latest.", metavar="TIMESTAMP"),
    ] = None,
    replicas: creation.Replicas = None,
    port: creation.Port = None,
) -> Result:
    """Make a new database with all that another one had committed at a time. That one may be running, lost or deleted.

    The new one has that one's present users, passwords and privileges. The command lists those that have changed.

    Example:  sixfold mysql restore yesterday --from shop --to 2026-12-24T10:15:03Z
    """
    at_ms = None if to is None else times.parse_time(to)
    return _create_from_backup(ctx, new, source, at_ms, replicas, port, shared=False)


@command()
def clone(
    ctx: typer.Context, new: New, source: Source = "", replicas: creation.Replicas = 0, port: creation.Port = None
) -> Result:
    """Make a new database with all that a running one has committed now. It shares that one's backup.

    Example:  sixfold mysql clone experiment --from shop
    """
    return _create_from_backup(ctx, new, source, None, replicas, port, shared=True)


def _create_from_backup(
    ctx: typer.Context,
    new: str,
    source_name: str,
    at_ms: int | None,
    replicas: int | None,
    port: int | None,
    *,
    shared: bool,
) -> Result:
    async def create() -> Result | None:
        """Returns None if the new database has found a gap in the log. The next attempt knows it."""
        async with base.process(ctx) as process, topics.lock_database(process, new):
            bus = process.require_bus()
            source = await topics.load_definition(process, source_name, deleted=True)
            if new == source.name:
                raise errors.UsageError(f"expected another name than {new}, so that its backup stays restorable")
            existing = await topics.load_definitions(bus, process.registry, deleted=True)
            zones = await creation.choose_zones(process)
            database = DatabaseDefined(
                zones=zones,
                name=new,
                volume=creation.choose_volume_name(new, existing.values()),
                port=creation.find_free_port("127.0.0.1", existing.values(), port),
                servers=creation.generate_server_names(max(len(zones), 2) if replicas is None else replicas + 1),
                **{field: getattr(source, field) for field in _INHERITED},
            )
            secrets = await keys.unlock(process, source, wait=False)
            if at_ms is None:
                await verify.wait_until_compared(process, source, secrets)
            with Wait(f"backing up the last commits of {source.name}"):
                await (_complete_backup(process, source) if shared else _update_backup_until(process, source, at_ms))
            if at_ms is None:
                await _wait_for_primary_snapshot(process, source)
            await _check_time(process, source, at_ms)
            if new in existing:  # what an interrupted command has left
                await volumes.delete_volume(process, existing[new].volume)
            # After a crash from here on, the next database with this name gets another volume.
            reservation = msgspec.structs.replace(database, deleted=True)
            await topics.define(process, reservation, previous=existing.get(new))
            with Wait("making its volume"):
                restored = await volumes.Backup(process, source.volume).restore(database.volume, at_ms, shared=shared)
            await wait_until_users_saved(process, source, secrets)
            await pass_users_on(process, source, secrets, database)
            started_ms = clock.now_ms(process.clock)
            database = await creation.add(process, database, previous=reservation, requested_port=port)
            try:
                await creation.start(process, database)
            except DatabaseError:
                if not await _move_gaps(process, database, source):
                    raise
                return None
            is_verified = await _warn_if_unverified(process, database, secrets, started_ms)
            connection_info = await describe_restored(process, database, secrets)
        at = times.format_optional_time(restored.origin.at_ms)
        origin = f"{new} has what {source.name} had at {at}" if is_verified else f"{new} has the commits up to {at}"
        return Result(connection_info, [origin, creation.render_connection_info(connection_info)])

    topics.check_name(new)
    creation.prepare(ctx)
    for _ in range(ATTEMPTS_MAX):
        if (result := base.run(create())) is not None:
            return result
    raise DatabaseError(
        f"found {ATTEMPTS_MAX} new gaps in the log; see which times remain with: sixfold mysql list-backups"
    )


_INHERITED = (
    "settings",
    "kms_key",
    "data_key",
    "origin",
    "failover_ms",
    "buffer_pool_mb",
    "snapshot_every_s",
    "retention_days",
)
"""The fields that a new database takes from its source. The address is not one of them."""


async def wait_until_users_saved(process: Process, source: DatabaseDefined, secrets: keys.Keys) -> None:
    """Waits until the primary of `source` has saved the last change of its users, if it has one that responds."""
    if source.deleted or not client.find_primary(await client.load_server_reports(process, source)):
        return
    with Wait(f"reading the users of {source.name}"), contextlib.suppress(DatabaseError, TimeoutError):
        async with asyncio.timeout(SAVE_TIMEOUT_S), primary_connection.open_session(process, source.name) as session:
            while True:
                saved = await saved_accounts.load(process, secrets)
                if saved and saved.rows == await saved_accounts.read(session.primary):
                    return
                await process.clock.sleep(client.POLL_S)


async def pass_users_on(process: Process, source: DatabaseDefined, secrets: keys.Keys, target: DatabaseDefined) -> None:
    """Makes the first primary of `target` take the saved users of `source`, whose keys are `secrets`."""
    if saved := await saved_accounts.load(process, secrets):
        await saved_accounts.store(process, secrets.for_database(target), saved._replace(restore_id=uuid.uuid4().hex))
    else:
        warning = f"warning: no primary of {source.name} has saved its users, so they go back in time with the data; check them"
        output.errors.print(Text(warning, "yellow"))


async def describe_restored(process: Process, database: DatabaseDefined, secrets: keys.Keys) -> ConnectionInfo:
    """Writes the files for the clients of the restored `database`. The result lists the users that have changed."""
    connection_info = await creation.write_connection_info(process, database, secrets)
    async with primary_connection.open_session(process, database.name) as session:
        saved = await saved_accounts.load(process, session.keys)
        changes = await saved_accounts.list_changes(session.primary, saved.restore_id) if saved else {}
    return msgspec.structs.replace(connection_info, changed_users=changes)


async def _complete_backup(process: Process, source: DatabaseDefined) -> None:
    hint = f"For what its backup has: sixfold mysql restore NEW --from {source.name}"
    if source.deleted:
        raise errors.UsageError(f"expected a running database, but {source.name} is deleted. {hint}")
    try:
        await volumes.Backup(process, source.volume).complete(COMPLETE_TIMEOUT_S)
    except errors.SixfoldError as error:
        raise DatabaseError(f"{error}. {hint}") from error


async def _update_backup_until(process: Process, source: DatabaseDefined, at_ms: int | None) -> None:
    """Tries to update the backup of the database `source`, so that it can be restored to the time `at_ms`.

    None means the latest time. Retries for up to `COMPLETE_TIMEOUT_S` seconds, because an idle volume confirms only
    every 3 s that it has no new records.
    """
    backup = volumes.Backup(process, source.volume)
    deadline_s = process.clock.monotonic() + COMPLETE_TIMEOUT_S + process.require_bus().failover_s
    if source.deleted or (at_ms is not None and not (await backup.window()).latest_ms < at_ms):
        return
    while True:
        with contextlib.suppress(errors.SixfoldError):  # a restore needs only the store
            await backup.update()
        is_past = at_ms is not None and (await backup.window()).latest_ms < at_ms <= clock.now_ms(process.clock)
        if not is_past or process.clock.monotonic() >= deadline_s:
            return
        await process.clock.sleep(POLL_S)


async def _check_time(process: Process, source: DatabaseDefined, at_ms: int | None) -> None:
    """Raises SixfoldError unless `source` can be restored to `at_ms`. None means the end of its backup."""
    status = await _load_backup_status(process, source)
    periods = status.restorable
    target_ms = status.latest_ms if at_ms is None else at_ms
    if not periods:
        raise DatabaseError(f"expected a backup of {source.name} in {status.url}, found none that can be restored")
    if any(period.from_ms <= target_ms <= period.to_ms for period in periods):
        return
    if not periods[0].from_ms <= target_ms <= status.latest_ms:
        raise errors.UsageError(
            f"expected a time from {times.format_time(periods[0].from_ms)} to {times.format_time(periods[-1].to_ms)}, which the "
            f"backup of {source.name} covers, found {times.format_time(target_ms)}"
        )
    last_ms = max(period.to_ms for period in periods if period.to_ms < target_ms)
    next_times = [times.format_time(period.from_ms) for period in periods if period.from_ms > target_ms]
    raise errors.UsageError(
        f"expected a time that can be restored, but at {times.format_time(target_ms)} the log of {source.name} does not "
        f"reproduce its primary. The last good time is {times.format_optional_time(last_ms)}, and the next one is "
        f"{next_times[0] if next_times else 'that of the next snapshot of the primary'}. Choose one with: sixfold mysql "
        f"restore NEW --from {source.name} --to TIMESTAMP"
    )


async def _wait_for_primary_snapshot(process: Process, source: DatabaseDefined) -> None:
    """Waits until the present of `source` can be restored, if it has a primary that can take a snapshot."""
    if source.deleted or not client.find_primary(await client.load_server_reports(process, source)):
        return
    with Wait(f"backing up {source.name}") as wait:
        await restore_check.wait_until_gaps_close(process, source, wait.update)


async def _warn_if_unverified(process: Process, database: DatabaseDefined, secrets: keys.Keys, started_ms: int) -> bool:
    """Returns whether the `database` that was started at `started_ms` is known to equal its source."""
    await verify.wait_until_compared(process, database, secrets)
    primary = client.find_primary(await client.load_server_reports(process, database))
    if not primary or not primary.unverified_ms:
        return True
    is_inherited = primary.unverified_ms < started_ms
    warning = (
        f"in its source, {client.describe_unverified(primary)}. Check them, and run: sixfold mysql verify {database.name}"
        if is_inherited
        else "at that time, the last DDL was not compared yet. Values that it computed, such as UUID(), may differ from "
        "those of the source. A time before that DDL, or after its comparison, avoids this"
    )
    output.errors.print(Text(f"warning: {warning}", "yellow"))
    return is_inherited


async def _move_gaps(process: Process, database: DatabaseDefined, source: DatabaseDefined) -> bool:
    """Reports the gaps that the servers of the new `database` have found as gaps of `source`, and removes `database`.

    Returns False, and does nothing, if they have found none.
    """
    new_gaps = await gaps.load(process, database.volume)
    if not new_gaps:
        return False
    for gap in new_gaps:
        key = gap.id.replace(database.volume, source.volume, 1)
        await topics.publish_to_backups(process, msgspec.structs.replace(gap, id=key, volume=source.volume))
    with Wait(f"removing {database.name}"):
        await creation.delete(process, database)
    return True
