"""`sixfold volume snapshot …`: stores, lists, reads and deletes snapshots."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape
from rich.table import Column, Table

from sixfold import clock, errors, platform
from sixfold.cli import base, output
from sixfold.waits import Wait
from sixfold_functions.volume.backup.snapshots import PART_BYTES, Snapshot, SnapshotError
from sixfold_functions.volume.cli.backups import From
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.snapshot_client import Snapshots

app = typer.Typer(
    no_args_is_help=True,
    help="Snapshots: your state at an LSN, stored beside the backup. The log behind the oldest one is deleted.",
    epilog="Example:  sixfold volume snapshot list",
)

Volume = Annotated[str, typer.Option("--volume", help="Name of the volume.")]
Lsn = Annotated[int, typer.Argument(min=1, help="LSN of the last record that the state contains.", metavar="LSN")]


@contextlib.asynccontextmanager
async def _opened(ctx: typer.Context, volume: str, url: str | None) -> AsyncIterator[Snapshots]:
    async with base.process(ctx) as process:
        yield Snapshots(process, volume, url)


@app.command()
def put(
    ctx: typer.Context,
    lsn: Lsn,
    file: Annotated[Path, typer.Argument(help="File with the state.", metavar="FILE")],
    label: Annotated[str, typer.Option("--label", help="A short text to keep with it. It is not encrypted.")] = "",
    source: From = None,
    volume: Volume = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Store a file as the state at an LSN. The records behind the oldest snapshot are then deleted.

    Example:  sixfold volume snapshot put 1000 state.tar --label nightly
    """

    async def chunks() -> AsyncIterator[bytes]:
        try:
            with await asyncio.to_thread(file.open, "rb") as stream, Wait(f"storing {file}") as wait:
                stored_bytes, size_bytes = 0, os.fstat(stream.fileno()).st_size
                while chunk := await asyncio.to_thread(stream.read, PART_BYTES):
                    yield chunk
                    stored_bytes += len(chunk)
                    wait.count(stored_bytes, size_bytes, "bytes")
        except OSError as error:
            raise errors.UsageError(f"cannot read {file}: {error.strerror}") from error

    async def work() -> Snapshot:
        async with _opened(ctx, volume, source) as snapshots:
            return await snapshots.save(lsn, chunks(), label=label)

    snapshot = base.run(work())
    output.show(
        snapshot, as_json=as_json, render=lambda: f"stored the snapshot at LSN {lsn}, {snapshot.size_bytes:,} bytes"
    )


@app.command("list")
def list_all(
    ctx: typer.Context,
    source: From = None,
    volume: Volume = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """List the snapshots of a volume, the oldest first.

    Example:  sixfold volume snapshot list
    """

    async def work() -> list[Snapshot]:
        async with _opened(ctx, volume, source) as snapshots:
            return await snapshots.all()

    stored = base.run(work())
    table = Table("LSN", Column("state of", no_wrap=True), "MB", "label")
    for snapshot in stored:
        table.add_row(
            str(snapshot.lsn),
            clock.format_ms(snapshot.committed_ms),
            f"{snapshot.size_bytes / 1e6:,.1f}",
            escape(snapshot.label),
        )
    output.show(stored, as_json=as_json, render=lambda: table if stored else f"volume {volume} has no snapshots")


@app.command()
def get(
    ctx: typer.Context,
    lsn: Lsn,
    file: Annotated[Path, typer.Argument(help="The file to create.", metavar="FILE")],
    source: From = None,
    volume: Volume = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Write a snapshot to a new file. The file appears when it is complete and checked.

    Example:  sixfold volume snapshot get 1000 state.tar
    """

    async def work() -> Snapshot:
        async with _opened(ctx, volume, source) as snapshots:
            snapshot = await snapshots.get(lsn)
            with os.fdopen(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as stream:
                with Wait("reading the snapshot") as wait:
                    async for part in snapshots.read(snapshot):
                        await asyncio.to_thread(stream.write, part)
                        wait.count(stream.tell(), snapshot.size_bytes, "bytes")
                stream.flush()
                platform.sync_file(stream.fileno())
            partial.rename(file)
            return snapshot

    async def download() -> Snapshot:
        try:
            return await work()
        except OSError as error:
            raise SnapshotError(f"cannot write {file}: {error.strerror}") from error
        finally:
            with contextlib.suppress(OSError):
                partial.unlink()

    if os.path.lexists(file):
        output.fail(errors.UsageError(f"{file} already exists; name a new file"))
    partial = file.with_name(f".{file.name}.{os.getpid()}")
    snapshot = base.run(download())
    output.show(
        snapshot, as_json=as_json, render=lambda: f"wrote the snapshot at LSN {lsn}, {snapshot.size_bytes:,} bytes"
    )


@app.command()
def delete(
    ctx: typer.Context,
    lsn: Lsn,
    source: From = None,
    volume: Volume = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Delete a snapshot, unless a clone or the restore window needs it.

    Example:  sixfold volume snapshot delete 1000
    """

    async def work() -> None:
        async with _opened(ctx, volume, source) as snapshots:
            await snapshots.delete(lsn)

    base.run(work())
    output.show({"volume": volume, "lsn": lsn}, as_json=as_json, render=lambda: f"deleted the snapshot at LSN {lsn}")
