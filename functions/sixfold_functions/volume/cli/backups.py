"""`sixfold volume list-backups` and `verify`: lists and checks backups."""

from __future__ import annotations

import asyncio
from typing import Annotated

import msgspec
import typer
from rich.table import Column, Table

from sixfold.cli import base, output
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import archive, restore
from sixfold_functions.volume.backup import verify as backup_verify
from sixfold_functions.volume.backup.stores import VolumeStore
from sixfold_functions.volume.nodes import node_client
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


def open_store(ctx: typer.Context, url: str | None) -> VolumeStore:
    """Opens the store that the user has named, or else the one to which the system backs up."""
    data_dir = base.get_settings(ctx).data_dir
    return VolumeStore(url or settings.list_backup_urls(data_dir)[-1], data_dir)


class BackupSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Summary of one volume's backup for `sixfold volume list-backups`: its restorable times, its size and its clones."""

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

    Example:  sixfold volume list-backups --from s3://bucket/sixfold
    """
    store = open_store(ctx, source)
    summaries = _list_backups(store, name)
    return Result(summaries, _build_table(summaries) if summaries else f"no backups in {store.url}")


def _list_backups(store: VolumeStore, name: str | None) -> list[BackupSummary]:
    now_ms = clocks.now_ms(clocks.SystemClock())
    volume_names = archive.list_volumes(store)
    if name is not None and name not in volume_names:
        raise archive.BackupError(archive.describe_missing_backup(store, name))
    return [
        _summarize_backup(archive.Archive(store, volume), now_ms) for volume in volume_names if name in (None, volume)
    ]


def _summarize_backup(backup: archive.Archive, now_ms: int) -> BackupSummary:
    backup.refresh()
    levels = [backup_object.level for backup_object in backup.backup_objects]
    return BackupSummary(
        volume=backup.volume,
        earliest=times.format_optional_time(restore.find_earliest_ms(backup)),
        latest=times.format_optional_time(backup.latest_ms),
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
    backup = archive.Archive(open_store(ctx, source), volume)
    report = await asyncio.to_thread(backup_verify.verify, backup)
    if not report.objects:
        raise archive.BackupError(archive.describe_missing_backup(backup.root_store, volume))
    if deep:
        async with base.process(ctx) as process:
            nodes, findings = await _compare_with_nodes(process, backup)
        report = msgspec.structs.replace(report, nodes=nodes, findings=[*report.findings, *findings])
    return Result(report, _format_report(report), exit_code=1 if report.findings else 0)


async def _compare_with_nodes(
    process: Process, backup: archive.Archive
) -> tuple[list[str], list[backup_verify.Finding]]:
    """Compares the backup with all storage nodes. Returns the nodes that replied, and the differences."""
    async with node_client.open_client(process, backup.volume) as client:
        with Wait("comparing the backup with the storage nodes") as wait:

            def on_progress(node: str, lsn: int, last_lsn: int) -> None:
                wait.count(lsn, last_lsn, f"records of {node}")

            compared, findings = await backup_verify.compare(backup, client.membership.members, client, on_progress)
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
        f"are valid{compared}; latest restorable time {times.format_optional_time(report.latest_ms)}"
    )
    return "\n".join([*lines, summary])
