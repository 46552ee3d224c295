"""`sixfold volume backups`, `verify` and `rotate-backup-key`: lists, checks and re-encrypts backups."""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import Annotated

import msgspec
import typer
from rich.table import Column, Table

from sixfold import clock, errors
from sixfold import clock as clocks
from sixfold.cli import base, output
from sixfold.files import object_store
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_functions.volume import discovery, settings
from sixfold_functions.volume.backup import archive, keys, object_format, restore, snapshots, uploader
from sixfold_functions.volume.backup import verify as backup_verify
from sixfold_functions.volume.backup.chain import Piece
from sixfold_functions.volume.encryption.keyring import KeyMissingError
from sixfold_functions.volume.encryption.settings import read
from sixfold_functions.volume.node_client import NodeClient
from sixfold_functions.volume.protocol import placement

# Options of the commands for backups.

From = Annotated[
    str | None,
    typer.Option(
        "--from",
        help="Place of the backups: a folder, s3://…, gs://… or az://…; by default where the system backs up.",
        metavar="URL",
    ),
]
Source = Annotated[str, typer.Option("--volume", help="The volume that was backed up.")]
New = Annotated[str, typer.Argument(help="Name of the new volume.", metavar="NEW")]


def url(ctx: typer.Context, given: str | None) -> str:
    """Returns the backup URL that the user has given, or else the one to which the system backs up."""
    return given or settings.backup_urls(base.settings(ctx).data_dir)[-1]


class Backup(msgspec.Struct, frozen=True, kw_only=True):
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


def backups(
    ctx: typer.Context,
    name: Annotated[str | None, typer.Argument(help="Only this volume.", metavar="NAME")] = None,
    source: From = None,
    as_json: output.JsonOption = False,
) -> None:
    """List backups with their size and restorable times. Needs only the object store.

    Example:  sixfold volume backups --from s3://bucket/sixfold
    """
    found = _backups(url(ctx, source), name)
    output.show(found, as_json=as_json, render=lambda: _table(found) if found else f"no backups in {url(ctx, source)}")


def _backups(url: str, name: str | None) -> list[Backup]:
    now_ms = clocks.now_ms(clocks.SystemClock())
    try:
        opened = object_store.open_store(url)
        there = archive.volumes(opened)
        if name is not None and name not in there:
            raise archive.BackupError(
                f"{opened.url} has no backup of volume {name}; existing backups: {', '.join(there) or 'none'}"
            )
        return [_backup(archive.Archive(opened, volume), now_ms) for volume in there if name in (None, volume)]
    except errors.SixfoldError as error:
        output.fail(error)


def _backup(kept: archive.Archive, now_ms: int) -> Backup:
    kept.refresh()
    levels = [piece.level for piece in kept.pieces]
    return Backup(
        volume=kept.volume,
        earliest=clock.text(restore.earliest_ms(kept)),
        latest=clock.text(kept.latest_ms),
        latest_ms=kept.latest_ms,
        behind_s=max(now_ms - kept.latest_ms, 0) / 1000,
        last_lsn=kept.chain.last_lsn,
        objects=len(kept.pieces),
        bytes=sum(piece.size for piece in kept.pieces),
        levels={str(level): levels.count(level) for level in sorted(set(levels))},
        clones=sorted(archive.clones(kept)),
        gap=bool(kept.chain.beyond),
    )


def _table(found: list[Backup]) -> Table:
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
    for each in found:
        table.add_row(
            each.volume,
            each.earliest,
            each.latest,
            f"{each.behind_s:.0f} s",
            f"{each.last_lsn:,}",
            f"{each.objects:,}",
            f"{each.bytes / 1e6:,.1f}",
            ", ".join(f"{count} on {level}" for level, count in each.levels.items()),
            ", ".join(each.clones),
            "[red]objects are missing; see sixfold volume verify[/red]" if each.gap else "",
        )
    return output.fit(table, "levels", "objects", "MB", "last LSN", "clones")


def verify(
    ctx: typer.Context,
    source: From = None,
    volume: Source = placement.DEFAULT_VOLUME,
    deep: Annotated[bool, typer.Option("--deep", help="Also compare with the copies of the running volume.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Read a whole backup with its snapshots, and check all checksums, LSNs, epochs and times.

    Exit code 1 if it finds a problem.

    Example:  sixfold volume verify --deep
    """
    found = base.run(_verify(ctx, url(ctx, source), volume, deep=deep))
    output.show(found, as_json=as_json, render=lambda: _verified(found))
    if found.findings:
        raise typer.Exit(1)


async def _verify(ctx: typer.Context, url: str, volume: str, *, deep: bool) -> backup_verify.Verified:
    kept = archive.Archive(object_store.open_store(url), volume)
    locked = bool(await asyncio.to_thread(kept.store.names, archive.KEYS))
    async with contextlib.AsyncExitStack() as stack:
        process = await stack.enter_async_context(base.process(ctx)) if deep or locked else None
        if process is not None:
            await keys.unlock(process, kept, read({}, os.environ))
        found = await asyncio.to_thread(backup_verify.verify, kept)
        if not found.objects:
            there = ", ".join(archive.volumes(kept.whole_store)) or "none"
            raise archive.BackupError(f"{kept.url} has no backup of volume {volume}; existing backups: {there}")
        if not deep or process is None:
            return found
        copies, findings = await _compared(process, kept)
    return msgspec.structs.replace(found, copies=copies, findings=[*found.findings, *findings])


async def _compared(process: Process, kept: archive.Archive) -> tuple[list[str], list[backup_verify.Finding]]:
    """Compares the backup with all storage nodes. Returns the nodes that replied, and the differences."""
    bus, registry = process.require_bus(), process.registry
    async with NodeClient(bus, registry=registry, clock=process.clock, volume=kept.volume) as reader:
        members = (await discovery.load(bus, registry, kept.volume))[0].membership
        reader.use(members)
        with Wait("comparing the backup with the storage nodes") as wait:

            def moved(copy: str, lsn: int, last_lsn: int) -> None:
                wait.count(lsn, last_lsn, f"records of {copy}")

            compared, findings = await backup_verify.compare(bus, kept, members.members, reader, registry, moved)
    if not compared:
        findings = [
            backup_verify.Finding("", f"no copy of volume {kept.volume} responds, so nothing could be compared")
        ]
    return compared, findings


def _verified(found: backup_verify.Verified) -> str:
    lines = [f"{each.object or f'volume {found.volume}'}: {each.problem}" for each in found.findings]
    compared = f", the same as in {', '.join(found.copies)}" if found.copies and not found.findings else ""
    snapshot = f" and {found.snapshots} snapshot{'s'[: found.snapshots != 1]}" if found.snapshots else ""
    sound = (
        f"{found.objects:,} objects, {found.bytes / 1e6:,.1f} MB: LSN {found.first_lsn:,} to {found.last_lsn:,}{snapshot} "
        f"are valid{compared}; latest restorable time {clock.text(found.latest_ms)}"
    )
    return "\n".join([*lines, sound])


# `sixfold volume rotate-backup-key`: sets a new data key for a backup, and re-encrypts older objects.

HEARD_S = 1.5 * keys.FOLLOW_S
"""After this time, all running processes that read the backup have loaded the new data key."""


class Rotated(msgspec.Struct, frozen=True, kw_only=True):
    """Result of `sixfold volume rotate-backup-key`."""

    volume: str
    url: str
    data_key: str
    kms_key: str
    rewritten: int
    """Number of re-encrypted objects."""
    left: list[str]
    """Objects that could not be re-encrypted, and why."""


def rotate(
    ctx: typer.Context,
    source: From = None,
    volume: Source = placement.DEFAULT_VOLUME,
    reencrypt: Annotated[
        bool, typer.Option("--reencrypt", help="Also re-encrypt older objects under the new data key.")
    ] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Use a new data key for a backup from now on. Running processes load it within half a minute.

    Example:  sixfold volume rotate-backup-key --reencrypt
    """
    done = base.run(_rotate(ctx, url(ctx, source), volume, reencrypt=reencrypt))
    output.show(done, as_json=as_json, render=lambda: _said(done, reencrypt=reencrypt))
    if done.left:
        raise typer.Exit(1)


async def _rotate(ctx: typer.Context, url: str, volume: str, *, reencrypt: bool) -> Rotated:
    kept = archive.Archive(object_store.open_store(url), volume)
    await asyncio.to_thread(kept.refresh)
    if not kept.chain.last_lsn:
        there = ", ".join(archive.volumes(kept.whole_store)) or "none"
        raise archive.BackupError(f"{kept.url} has no backup of volume {volume}; existing backups: {there}")
    chosen = read({}, os.environ)
    async with base.process(ctx) as process:
        await keys.unlock(process, kept, chosen)
        key = await keys.rotate(process, kept, chosen, reencrypt=reencrypt)
        rewritten, left = await _rewrite(process, kept) if reencrypt else (0, [])
    return Rotated(
        volume=volume,
        url=kept.url,
        data_key=key.id,
        kms_key=key.kms_key,
        rewritten=rewritten,
        left=left,
    )


async def _rewrite(process: Process, kept: archive.Archive) -> tuple[int, list[str]]:
    rewritten, left = 0, list[str]()
    with Wait("re-encrypting the backup", "waiting until all processes have loaded the key") as wait:
        await process.clock.sleep(HEARD_S)
        stale = await asyncio.to_thread(_stale, kept)
        for done, piece in enumerate(stale):
            wait.count(done, len(stale), "objects")
            try:
                await asyncio.to_thread(uploader.rewrite, kept, piece)
                rewritten += 1
            except (object_format.ObjectDamagedError, KeyMissingError, object_store.StoreError) as error:
                left.append(f"{kept.volume}/{piece.name}: {error}")
        wait.update("snapshots")
        for snapshot in (await asyncio.to_thread(snapshots.catalog, kept)).snapshots:
            try:
                rewritten += await asyncio.to_thread(_rewrite_snapshot, kept, snapshot)
            except (object_format.ObjectDamagedError, KeyMissingError, object_store.StoreError) as error:
                left.append(f"{kept.volume}/{snapshot.name}: {error}")
    return rewritten, left


def _rewrite_snapshot(kept: archive.Archive, snapshot: snapshots.Snapshot) -> int:
    return sum(snapshots.reencrypt(kept, snapshot))


def _stale(kept: archive.Archive) -> list[Piece]:
    kept.refresh()
    return list(uploader.stale_pieces(kept))


def _said(done: Rotated, *, reencrypt: bool) -> str:
    said = f"the backup of volume {done.volume} now uses data key {done.data_key} of {done.kms_key}"
    if reencrypt:
        said += f"; {done.rewritten} objects were re-encrypted, {len(done.left)} were not"
    return "\n".join([said, *done.left])
