"""`sixfold volume backups`, `verify` and `rotate-backup-key`: lists, checks and re-encrypts backups."""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import Annotated

import msgspec
import typer
from rich.table import Column, Table

from sixfold import clock
from sixfold import clock as clocks
from sixfold.cli import base, output
from sixfold.cli.command import Result, command
from sixfold.files import object_store
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_functions.volume import discovery, settings
from sixfold_functions.volume.backup import archive, keys, object_format, restore, snapshots, uploader
from sixfold_functions.volume.backup import verify as backup_verify
from sixfold_functions.volume.backup.chain import BackupObject
from sixfold_functions.volume.encryption.keyring import KeyMissingError
from sixfold_functions.volume.encryption.settings import read
from sixfold_functions.volume.node_client import NodeClient
from sixfold_functions.volume.protocol import placement

# Options of the commands for backups.

From = Annotated[
    str | None,
    typer.Option(
        "--from",
        help="Place of the backups: a directory, s3://…, gs://… or az://…; by default where the system backs up.",
        metavar="URL",
    ),
]
Source = Annotated[str, typer.Option("--volume", help="The volume that was backed up.")]
New = Annotated[str, typer.Argument(help="Name of the new volume.", metavar="NEW")]


def resolve_url(ctx: typer.Context, option: str | None) -> str:
    """Returns the backup URL that the user has given, or else the one to which the system backs up."""
    return option or settings.list_backup_urls(base.get_settings(ctx).data_dir)[-1]


class BackupSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Summary of one volume's backup for `sixfold volume backups`: its restorable times, its size and its clones."""

    volume: str
    earliest: str
    """The earliest time to which the backup can be restored: that of its first record or oldest snapshot."""
    latest: str
    """The latest time to which the backup can be restored."""
    latest_ms: int
    behind_s: float
    """Time since `latest`."""
    last_lsn: int
    objects: int
    bytes: int
    levels: dict[str, int]
    """Number of objects per merge level."""
    clones: list[str]
    """Clones that read shared records from this backup."""
    gap: bool
    """Whether objects are missing. Records after them cannot be restored."""


@command()
def backups(
    ctx: typer.Context,
    name: Annotated[str | None, typer.Argument(help="Only this volume.", metavar="NAME")] = None,
    source: From = None,
) -> Result:
    """List backups with their size and restorable times. Needs only the object store.

    Example:  sixfold volume backups --from s3://bucket/sixfold
    """
    url = resolve_url(ctx, source)
    summaries = _list_backups(url, name)
    return Result(summaries, _build_table(summaries) if summaries else f"no backups in {url}")


def _list_backups(url: str, name: str | None) -> list[BackupSummary]:
    now_ms = clocks.now_ms(clocks.SystemClock())
    store = object_store.open_store(url)
    volume_names = archive.list_volumes(store)
    if name is not None and name not in volume_names:
        raise archive.BackupError(
            f"{store.url} has no backup of volume {name}; existing backups: {', '.join(volume_names) or 'none'}"
        )
    return [
        _summarize_backup(archive.Archive(store, volume), now_ms) for volume in volume_names if name in (None, volume)
    ]


def _summarize_backup(backup: archive.Archive, now_ms: int) -> BackupSummary:
    backup.refresh()
    levels = [backup_object.level for backup_object in backup.backup_objects]
    return BackupSummary(
        volume=backup.volume,
        earliest=clock.format_ms(restore.find_earliest_ms(backup)),
        latest=clock.format_ms(backup.latest_ms),
        latest_ms=backup.latest_ms,
        behind_s=max(now_ms - backup.latest_ms, 0) / 1000,
        last_lsn=backup.chain.last_lsn,
        objects=len(backup.backup_objects),
        bytes=sum(backup_object.size for backup_object in backup.backup_objects),
        levels={str(level): levels.count(level) for level in sorted(set(levels))},
        clones=sorted(archive.list_clones(backup)),
        gap=bool(backup.chain.after_gap),
    )


def _build_table(summaries: list[BackupSummary]) -> Table:
    table = Table(
        "volume",
        Column("restorable from", no_wrap=True),
        Column("to", no_wrap=True),
        Column("ago", no_wrap=True),
        "last LSN",
        "objects",
        "MB",
        "levels",
        "clones",
        "",
    )
    for summary in summaries:
        table.add_row(
            summary.volume,
            summary.earliest,
            summary.latest,
            f"{summary.behind_s:.0f} s",
            f"{summary.last_lsn:,}",
            f"{summary.objects:,}",
            f"{summary.bytes / 1e6:,.1f}",
            ", ".join(f"{count} on {level}" for level, count in summary.levels.items()),
            ", ".join(summary.clones),
            "[red]objects are missing; see sixfold volume verify[/red]" if summary.gap else "",
        )
    return output.fit(table, "levels", "objects", "MB", "last LSN", "clones")


@command()
async def verify(
    ctx: typer.Context,
    source: From = None,
    volume: Source = placement.DEFAULT_VOLUME,
    deep: Annotated[bool, typer.Option("--deep", help="Also compare with the nodes of the running volume.")] = False,
) -> Result:
    """Read a whole backup with its snapshots, and check all checksums, LSNs, epochs and times.

    Exit code 1 if it finds a problem.

    Example:  sixfold volume verify --deep
    """
    report = await _verify(ctx, resolve_url(ctx, source), volume, deep=deep)
    return Result(report, _format_report(report), exit_code=1 if report.findings else 0)


async def _verify(ctx: typer.Context, url: str, volume: str, *, deep: bool) -> backup_verify.VerificationReport:
    backup = archive.Archive(object_store.open_store(url), volume)
    is_encrypted = bool(await asyncio.to_thread(backup.store.names, archive.KEYS))
    async with contextlib.AsyncExitStack() as stack:
        process = await stack.enter_async_context(base.process(ctx)) if deep or is_encrypted else None
        if process is not None:
            await keys.unlock(process, backup, read({}, os.environ))
        report = await asyncio.to_thread(backup_verify.verify, backup)
        if not report.objects:
            volume_names = ", ".join(archive.list_volumes(backup.root_store)) or "none"
            raise archive.BackupError(
                f"{backup.url} has no backup of volume {volume}; existing backups: {volume_names}"
            )
        if not deep or process is None:
            return report
        nodes, findings = await _compare_with_nodes(process, backup)
    return msgspec.structs.replace(report, nodes=nodes, findings=[*report.findings, *findings])


async def _compare_with_nodes(
    process: Process, backup: archive.Archive
) -> tuple[list[str], list[backup_verify.Finding]]:
    """Compares the backup with all storage nodes. Returns the nodes that replied, and the differences."""
    bus, registry = process.require_bus(), process.registry
    async with NodeClient(bus, registry=registry, clock=process.clock, volume=backup.volume) as client:
        members = (await discovery.load(bus, registry, backup.volume))[0].membership
        client.set_membership(members)
        with Wait("comparing the backup with the storage nodes") as wait:

            def on_progress(node: str, lsn: int, last_lsn: int) -> None:
                wait.count(lsn, last_lsn, f"records of {node}")

            compared, findings = await backup_verify.compare(
                bus, backup, members.members, client, registry, on_progress
            )
    if not compared:
        findings = [
            backup_verify.Finding("", f"no node of volume {backup.volume} responds, so nothing could be compared")
        ]
    return compared, findings


def _format_report(report: backup_verify.VerificationReport) -> str:
    lines = [f"{finding.object or f'volume {report.volume}'}: {finding.problem}" for finding in report.findings]
    compared = f", the same as in {', '.join(report.nodes)}" if report.nodes and not report.findings else ""
    snapshot = f" and {report.snapshots} snapshot{'s'[: report.snapshots != 1]}" if report.snapshots else ""
    summary = (
        f"{report.objects:,} objects, {report.bytes / 1e6:,.1f} MB: LSN {report.first_lsn:,} to {report.last_lsn:,}{snapshot} "
        f"are valid{compared}; latest restorable time {clock.format_ms(report.latest_ms)}"
    )
    return "\n".join([*lines, summary])


# `sixfold volume rotate-backup-key`: sets a new data key for a backup, and re-encrypts older objects.

KEY_PROPAGATION_S = 1.5 * keys.POLL_INTERVAL_S
"""After this time, all running processes that read the backup have loaded the new data key."""


class RotationResult(msgspec.Struct, frozen=True, kw_only=True):
    """Result of `sixfold volume rotate-backup-key`."""

    volume: str
    url: str
    data_key: str
    kms_key: str
    rewritten: int
    """Number of re-encrypted objects."""
    left: list[str]
    """Objects that could not be re-encrypted, and why."""


@command()
async def rotate(
    ctx: typer.Context,
    source: From = None,
    volume: Source = placement.DEFAULT_VOLUME,
    reencrypt: Annotated[
        bool, typer.Option("--reencrypt", help="Also re-encrypt older objects under the new data key.")
    ] = False,
) -> Result:
    """Use a new data key for a backup from now on. Running processes load it within half a minute.

    Example:  sixfold volume rotate-backup-key --reencrypt
    """
    rotation = await _rotate(ctx, resolve_url(ctx, source), volume, reencrypt=reencrypt)
    return Result(rotation, _format_rotation(rotation, reencrypt=reencrypt), exit_code=1 if rotation.left else 0)


async def _rotate(ctx: typer.Context, url: str, volume: str, *, reencrypt: bool) -> RotationResult:
    backup = archive.Archive(object_store.open_store(url), volume)
    await asyncio.to_thread(backup.refresh)
    if not backup.chain.last_lsn:
        volume_names = ", ".join(archive.list_volumes(backup.root_store)) or "none"
        raise archive.BackupError(f"{backup.url} has no backup of volume {volume}; existing backups: {volume_names}")
    key_settings = read({}, os.environ)
    async with base.process(ctx) as process:
        await keys.unlock(process, backup, key_settings)
        key = await keys.rotate(process, backup, key_settings, reencrypt=reencrypt)
        rewritten, failures = await _rewrite(process, backup) if reencrypt else (0, [])
    return RotationResult(
        volume=volume,
        url=backup.url,
        data_key=key.id,
        kms_key=key.kms_key,
        rewritten=rewritten,
        left=failures,
    )


async def _rewrite(process: Process, backup: archive.Archive) -> tuple[int, list[str]]:
    rewritten, failures = 0, list[str]()
    with Wait("re-encrypting the backup", "waiting until all processes have loaded the key") as wait:
        await process.clock.sleep(KEY_PROPAGATION_S)
        stale = await asyncio.to_thread(_find_stale_objects, backup)
        for index, backup_object in enumerate(stale):
            wait.count(index, len(stale), "objects")
            try:
                await asyncio.to_thread(uploader.reencrypt_object, backup, backup_object)
                rewritten += 1
            except (object_format.ObjectDamagedError, KeyMissingError, object_store.StoreError) as error:
                failures.append(f"{backup.volume}/{backup_object.name}: {error}")
        wait.update("snapshots")
        for snapshot in (await asyncio.to_thread(snapshots.read_catalog, backup)).snapshots:
            try:
                rewritten += await asyncio.to_thread(_rewrite_snapshot, backup, snapshot)
            except (object_format.ObjectDamagedError, KeyMissingError, object_store.StoreError) as error:
                failures.append(f"{backup.volume}/{snapshot.name}: {error}")
    return rewritten, failures


def _rewrite_snapshot(backup: archive.Archive, snapshot: snapshots.Snapshot) -> int:
    return sum(snapshots.reencrypt(backup, snapshot))


def _find_stale_objects(backup: archive.Archive) -> list[BackupObject]:
    backup.refresh()
    return list(uploader.find_stale_objects(backup))


def _format_rotation(rotation: RotationResult, *, reencrypt: bool) -> str:
    message = f"the backup of volume {rotation.volume} now uses data key {rotation.data_key} of {rotation.kms_key}"
    if reencrypt:
        message += f"; {rotation.rewritten} objects were re-encrypted, {len(rotation.left)} were not"
    return "\n".join([message, *rotation.left])
