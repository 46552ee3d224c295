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

from sixfold.cli.command import Result, command
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_events.types.volume import VolumeKeysReplied
from sixfold_functions.volume import discovery, topics
from sixfold_functions.volume.errors import VolumeError
from sixfold_functions.volume.node_client import NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import placement

ROTATE_TIMEOUT_S = 25.0
"""Timeout for the rotation of a node's data key. The node requests a session and a key, and each may take ten
seconds."""
POLL_INTERVAL_S = 0.5

Names = Annotated[list[str] | None, typer.Argument(help="Zones or nodes, for example a or b1; by default all.")]


class NodeKeys(msgspec.Struct, frozen=True, kw_only=True):
    """Data keys of one storage node, as `--json` prints them."""

    node: str
    responds: bool
    state: VolumeKeysReplied | None = None
    error: str = ""


def add_to(app: typer.Typer) -> None:
    """Adds the commands `keys` and `rotate-key` to `sixfold volume`."""
    app.command("keys")(show)
    app.command("rotate-key")(rotate)


@command()
async def show(
    process: Process,
    names: Names = None,
    volume: Annotated[str, typer.Option("--volume", help="Name of the volume.")] = placement.DEFAULT_VOLUME,
) -> Result:
    """Show the data keys of each node's files, and the progress of re-encryption.

    Example:  sixfold volume keys
    """
    reports = await _request_keys(process, volume, names, rotate=False, reencrypt=False, wait=False)
    return Result(reports, _render(reports))


@command()
async def rotate(
    process: Process,
    names: Names = None,
    reencrypt: Annotated[
        bool, typer.Option("--reencrypt", help="Also re-encrypt older files under the new data key.")
    ] = False,
    wait: Annotated[
        bool, typer.Option(help="With --reencrypt: wait until all files are done. They are re-encrypted in any case.")
    ] = True,
    volume: Annotated[str, typer.Option("--volume", help="Name of the volume.")] = placement.DEFAULT_VOLUME,
) -> Result:
    """Create a new data key for each node, for everything that it writes from now on.

    Example:  sixfold volume rotate-key --reencrypt
    """
    reports = await _request_keys(process, volume, names, rotate=True, reencrypt=reencrypt, wait=wait and reencrypt)
    failed = [
        report
        for report in reports
        if report.error or (wait and reencrypt and report.state and report.state.left_files)
    ]
    if not failed:
        return Result(reports, _render(reports))
    reasons = dict.fromkeys(report.error or (report.state.problem if report.state else "") for report in failed)
    error = VolumeError(
        f"{len(reports) - len(failed)} of {len(reports)} nodes have a new data key; failed for "
        f"{', '.join(report.node for report in failed)}: {' | '.join(reasons)}"
    )
    return Result(reports, _render(reports), error=error)


async def _request_keys(
    process: Process,
    volume: str,
    names: Sequence[str] | None,
    *,
    rotate: bool,
    reencrypt: bool,
    wait: bool,
) -> list[NodeKeys]:
    bus = process.require_bus()
    await bus.create_topics(topics.build_specs(volume))
    client = NodeClient(bus, registry=process.registry, clock=process.clock, volume=volume)
    members = (await discovery.load(bus, process.registry, volume))[0].membership
    client.set_membership(members)
    nodes = discovery.select_nodes(names or ["all"], members.member_placements)
    async with client:
        requests = (_request_node_keys(client, node, rotate=rotate, reencrypt=reencrypt) for node in nodes)
        reports = list(await asyncio.gather(*requests))
        return await _wait_for_reencryption(process, client, reports) if wait else reports


async def _request_node_keys(
    client: NodeClient, node: str, *, rotate: bool = False, reencrypt: bool = False
) -> NodeKeys:
    try:
        state = await client.request_keys(
            node, rotate=rotate, reencrypt=reencrypt, timeout_s=ROTATE_TIMEOUT_S if rotate else 3.0
        )
    except NodeUnavailableError as error:
        return NodeKeys(node=node, responds=False, error=f"{error}; its log shows whether it is waiting for KMS")
    return NodeKeys(node=node, responds=True, state=state, error=state.error)


async def _wait_for_reencryption(process: Process, client: NodeClient, reports: list[NodeKeys]) -> list[NodeKeys]:
    """Waits until each storage node in `reports` has re-encrypted its files or reports a problem.

    Returns their states.
    """
    total = _count_remaining_bytes(reports)
    with Wait("re-encrypting") as wait:
        while any(map(_is_reencrypting, reports)):
            await process.clock.sleep(POLL_INTERVAL_S)
            reports = [report if report.error else await _request_node_keys(client, report.node) for report in reports]
            wait.count(max(total - _count_remaining_bytes(reports), 0), total, "bytes")
    return reports


def _is_reencrypting(report: NodeKeys) -> bool:
    return not report.error and report.state is not None and report.state.left_files > 0 and not report.state.problem


def _count_remaining_bytes(reports: Sequence[NodeKeys]) -> int:
    return sum(report.state.left_bytes for report in reports if report.state is not None)


def _render(reports: Sequence[NodeKeys]) -> RenderableType:
    table = Table(box=None)
    for column in ("node", "data key", "KMS key", "files", "on disk", ""):
        table.add_column(column, no_wrap=column != "KMS key", overflow="fold")
    notes: list[Text] = []
    for report in reports:
        if report.state is None:
            table.add_row(report.node, "-", "", "", "", Text("does not respond", style="red"))
            continue
        for use in report.state.keys:
            state = Text("current", style="green") if use.current else Text("old", style="yellow")
            if not use.data_key:
                state = Text("not encrypted", style="yellow")
            row = report.node, use.data_key or "-", use.kms_key, str(use.files), decimal(use.bytes)
            table.add_row(*row, state)
        if report.state.left_files:
            remaining = (
                f"{report.state.left_files} files ({decimal(report.state.left_bytes)}) must still be re-encrypted"
            )
            notes.append(
                Text(f"{report.node}: {remaining}{f': {report.state.problem}' if report.state.problem else ''}")
            )
    return Group(table, *notes)
