"""`sixfold volume keys` and `rotate-key`: shows and rotates the data keys of storage nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Annotated

import msgspec
import typer
from rich.console import Group, RenderableType
from rich.filesize import decimal
from rich.table import Table
from rich.text import Text

from sixfold.cli import base, output
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_events.types.volume import VolumeKeysReplied
from sixfold_functions.volume import discovery, topics
from sixfold_functions.volume.errors import VolumeError
from sixfold_functions.volume.node_client import NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import placement

ROTATE_S = 25.0
"""Timeout for the rotation of a node's data key. The node requests a session and a key, and each may take ten
seconds."""
LOOK_S = 0.5

Names = Annotated[list[str] | None, typer.Argument(help="Zones or copies, for example a or b1; by default all.")]


class CopyKeys(msgspec.Struct, frozen=True, kw_only=True):
    """Data keys of one storage node, as `--json` prints them."""

    copy: str
    answers: bool
    state: VolumeKeysReplied | None = None
    error: str = ""


def add_to(app: typer.Typer) -> None:
    """Adds the commands `keys` and `rotate-key` to `sixfold volume`."""
    app.command("keys")(show)
    app.command("rotate-key")(rotate)


def show(
    ctx: typer.Context,
    names: Names = None,
    volume: Annotated[str, typer.Option("--volume", help="Name of the volume.")] = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Show the data keys of each copy's files, and the progress of re-encryption.

    Example:  sixfold volume keys
    """
    found = base.run(_ask(ctx, volume, names, rotate=False, reencrypt=False, wait=False))
    output.show(found, as_json=as_json, render=lambda: _drawn(found))


def rotate(
    ctx: typer.Context,
    names: Names = None,
    reencrypt: Annotated[
        bool, typer.Option("--reencrypt", help="Also re-encrypt older files under the new data key.")
    ] = False,
    wait: Annotated[
        bool, typer.Option(help="With --reencrypt: wait until all files are done. They are re-encrypted in any case.")
    ] = True,
    volume: Annotated[str, typer.Option("--volume", help="Name of the volume.")] = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Create a new data key for each copy, for everything that it writes from now on.

    Example:  sixfold volume rotate-key --reencrypt
    """
    found = base.run(_ask(ctx, volume, names, rotate=True, reencrypt=reencrypt, wait=wait and reencrypt))
    output.show(found, as_json=as_json, render=lambda: _drawn(found))
    failed = [each for each in found if each.error or (wait and reencrypt and each.state and each.state.left_files)]
    if failed:
        texts = dict.fromkeys(each.error or (each.state.problem if each.state else "") for each in failed)
        output.fail(
            VolumeError(
                f"{len(found) - len(failed)} of {len(found)} copies have a new data key; failed for "
                f"{', '.join(each.copy for each in failed)}: {' | '.join(texts)}"
            )
        )


async def _ask(
    ctx: typer.Context,
    volume: str,
    names: Sequence[str] | None,
    *,
    rotate: bool,
    reencrypt: bool,
    wait: bool,
) -> list[CopyKeys]:
    async with base.process(ctx) as process:
        bus = process.require_bus()
        await bus.create_topics(topics.specs(volume))
        reader = NodeClient(bus, registry=process.registry, clock=process.clock, volume=volume)
        members = (await discovery.load(bus, process.registry, volume))[0].membership
        reader.use(members)
        copies = discovery.named(names or ["all"], members.member_places)
        async with reader:
            asked = (_one(reader, copy, rotate=rotate, reencrypt=reencrypt) for copy in copies)
            found = list(await asyncio.gather(*asked))
            return await _finished(process, reader, found) if wait else found


async def _one(reader: NodeClient, copy: str, *, rotate: bool = False, reencrypt: bool = False) -> CopyKeys:
    try:
        state = await reader.keys(copy, rotate=rotate, reencrypt=reencrypt, timeout_s=ROTATE_S if rotate else 3.0)
    except NodeUnavailableError as error:
        return CopyKeys(copy=copy, answers=False, error=f"{error}; its log shows whether it is waiting for KMS")
    return CopyKeys(copy=copy, answers=True, state=state, error=state.error)


async def _finished(process: Process, reader: NodeClient, found: list[CopyKeys]) -> list[CopyKeys]:
    """Waits until each storage node in `found` has re-encrypted its files or reports a problem.

    Returns their states.
    """
    total = _left(found)
    with Wait("re-encrypting") as wait:
        while any(map(_is_reencrypting, found)):
            await process.clock.sleep(LOOK_S)
            found = [each if each.error else await _one(reader, each.copy) for each in found]
            wait.count(max(total - _left(found), 0), total, "bytes")
    return found


def _is_reencrypting(copy: CopyKeys) -> bool:
    return not copy.error and copy.state is not None and copy.state.left_files > 0 and not copy.state.problem


def _left(found: Sequence[CopyKeys]) -> int:
    return sum(each.state.left_bytes for each in found if each.state is not None)


def _drawn(found: Sequence[CopyKeys]) -> RenderableType:
    table = Table(box=None)
    for column in ("copy", "data key", "KMS key", "files", "on disk", ""):
        table.add_column(column, no_wrap=column != "KMS key", overflow="fold")
    notes: list[Text] = []
    for each in found:
        if each.state is None:
            table.add_row(each.copy, "-", "", "", "", Text("does not respond", style="red"))
            continue
        for use in each.state.keys:
            state = Text("current", style="green") if use.current else Text("old", style="yellow")
            if not use.data_key:
                state = Text("not encrypted", style="yellow")
            row = each.copy, use.data_key or "-", use.kms_key, str(use.files), decimal(use.bytes)
            table.add_row(*row, state)
        if each.state.left_files:
            left = f"{each.state.left_files} files ({decimal(each.state.left_bytes)}) must still be re-encrypted"
            notes.append(Text(f"{each.copy}: {left}{f': {each.state.problem}' if each.state.problem else ''}"))
    return Group(table, *notes)
