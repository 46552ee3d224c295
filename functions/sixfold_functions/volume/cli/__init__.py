"""`sixfold volume …`: append, read, status and replace."""

from __future__ import annotations

import asyncio
import os
import signal
import string
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from sixfold import errors
from sixfold.cli import base, input_files, output, progress
from sixfold.cli.command import Result, Verbatim, command
from sixfold.concurrency.waits import Wait
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume import client
from sixfold_functions.volume.cli import backups as backup_commands
from sixfold_functions.volume.cli import keys, nodes, retention, status
from sixfold_functions.volume.cli import records as record_commands
from sixfold_functions.volume.cli.keys import VolumeOption
from sixfold_functions.volume.cli.restore import clone, delete, restore, serve
from sixfold_functions.volume.encryption.settings import read_settings
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.tracker.status import VolumeState

app = typer.Typer(
    no_args_is_help=True,
    help="Volumes: six copies in three zones, with a write quorum.",
    epilog="Example:  sixfold volume append --data hello",
)

app.command("list-keys")(keys.show)
app.command("rotate-key")(keys.rotate)
app.command()(nodes.scrub)
app.command()(retention.retain)

READ_COUNT = 10


@command(app)
def append(
    ctx: typer.Context,
    data: Annotated[str | None, typer.Option("--data", help="Text of a single record.")] = None,
    file: Annotated[
        Path | None, typer.Option("--file", help="File with one record per line; - for standard input.")
    ] = None,
    binary: input_files.BinaryOption = False,
    count: Annotated[int | None, typer.Option("--count", min=1, help="Number of generated records.")] = None,
    size: Annotated[int, typer.Option("--size", min=1, max=500_000, help="Bytes of each generated record.")] = 300,
    timeout_s: Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds to wait for the quorum.")] = 30.0,
    skip: Annotated[int, typer.Option("--skip", min=0, help="Skip this many records at the start.")] = 0,
    volume: VolumeOption = placement.DEFAULT_VOLUME,
) -> Result:
    """Append records. Returns once four of the six copies have fsynced them.

    Example:  sixfold volume append --data "hello"
    """
    unit = "record" if file is None else "line"
    records = record_commands.validate_sizes(_load_records(data, file, count, size, binary=binary), unit)
    if skip >= len(records):
        raise errors.UsageError(f"--skip {skip} skips all {len(records)} records")
    appended, seconds = base.run(_append(ctx, volume, record_commands.split_into_parts(records, skip=skip), timeout_s))
    report = {**msgspec.structs.asdict(appended), "seconds": seconds}
    if appended.error:
        error = record_commands.interrupted_error(appended, len(records), unit, volume)
        return Result(report, [], error=error, exit_code=130 if appended.error == record_commands.INTERRUPTED else 1)
    noun = "record" if appended.records == 1 else "records"
    view = f"{appended.records} {noun} durable, LSN {appended.first_lsn} to {appended.last_lsn}, in {seconds:.2f} s"
    return Result(report, view)


def _load_records(
    data: str | None, file: Path | None, count: int | None, size: int, *, binary: bool
) -> Iterable[bytes]:
    if sum(option is not None for option in (data, file, count)) != 1:
        raise errors.UsageError("use one of --data TEXT, --file FILE, or --count N (with --size BYTES)")
    if data is not None:
        return [data.encode()]
    if count is not None:
        return (f"{number:020d} ".encode().ljust(size, b".")[:size] for number in range(count))
    assert file is not None
    read = input_files.read_bytes if binary else input_files.read_unchecked_text
    with progress.report_waits():
        lines = b"".join(line.value for line in read(str(file))).splitlines()
    if not lines:
        raise errors.UsageError(f"{file} is empty; expected one record per line")
    return lines


def _watch_interrupt() -> asyncio.Event:
    """Returns an asyncio event that is set by the first Ctrl-C. A second Ctrl-C stops the command at once."""
    loop = asyncio.get_running_loop()
    interrupted = asyncio.Event()

    def on_interrupt() -> None:
        interrupted.set()
        loop.remove_signal_handler(signal.SIGINT)

    loop.add_signal_handler(signal.SIGINT, on_interrupt)
    return interrupted


async def _append(
    ctx: typer.Context, name: str, parts: list[record_commands.InputSlice], timeout_s: float
) -> tuple[record_commands.AppendReport, float]:
    total = sum(len(part.records) for part in parts)
    async with base.process(ctx) as process:
        started = process.clock.monotonic()
        counts: list[int] = []
        with Wait(f"appending to volume {name}", lambda: f"{sum(counts):,} of {total:,} records are durable"):
            async with _create_client(process, name) as volume:
                appended = await record_commands.append(
                    volume,
                    parts,
                    timeout_s=timeout_s,
                    progress=counts.append,
                    stopping=_watch_interrupt(),
                )
        return appended, process.clock.monotonic() - started


@app.command()
def read(
    ctx: typer.Context,
    start: Annotated[
        int | None,
        typer.Option(
            "--from", min=1, help="LSN of the first record.", show_default="1; with --follow, only new records"
        ),
    ] = None,
    count: Annotated[
        int | None,
        typer.Option(
            "--count",
            min=1,
            max=1_000_000,
            help="Maximum number of records.",
            show_default=f"{READ_COUNT}; with --follow, all",
        ),
    ] = None,
    node: Annotated[str | None, typer.Option("--node", help="Read from this node, for example a1.")] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Print records as they become visible, until Ctrl-C.")
    ] = False,
    volume: VolumeOption = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Read durable records. This needs one node, not a quorum.

    With --follow, the command is a read replica, and --json prints one object per line, with its bytes in base64.

    Example:  sixfold volume read --from 1 --count 3
    """
    if not follow:
        base.run(_read(ctx, volume, start or 1, count or READ_COUNT, node)).print(as_json=as_json)
    elif node is None:
        base.run(record_commands.follow(ctx, volume, start, count, as_json=as_json))
    else:
        output.fail(errors.UsageError("--follow chooses its nodes itself; omit --node"))


async def _read(ctx: typer.Context, volume: str, start: int, count: int, node: str | None) -> Result:
    async with base.process(ctx) as process, _create_client(process, volume) as volume_client:
        timeout_s = client.SLOW_NODE_TIMEOUT_S + process.require_bus().failover_s
        with Wait(f"reading from the storage nodes of volume {volume}"):
            result = await volume_client.read(start, count, node=node, timeout_s=timeout_s)
    data = {
        "node": result.node,
        "records": [
            {"lsn": result.first_lsn + index, "data": payload} for index, payload in enumerate(result.payloads)
        ],
    }
    if len(result.payloads) > status.TABLE_ROWS_MAX:
        return Result(data, Verbatim(f"{page}\n" for page in status.format_pages(result)))
    return Result(data, status.render_records(result))


def _create_client(process: Process, volume: str) -> client.VolumeClient:
    key_settings = read_settings({}, os.environ, process.data_dir)
    return client.VolumeClient(
        process.require_bus(), registry=process.registry, clock=process.clock, volume=volume, key_settings=key_settings
    )


@command(app, "status")
async def show_status(process: Process, volume: VolumeOption = placement.DEFAULT_VOLUME) -> Result:
    """Show the six copies and where they are, with their LSNs and the durable LSN.

    Example:  sixfold volume status
    """
    async with _create_client(process, volume) as volume_client:
        state = await volume_client.poll_status()
    return Result(state, status.render_volume(state))


app.command("list-backups")(backup_commands.backups)
app.command()(restore)
app.command()(clone)
app.command()(backup_commands.verify)
app.command()(serve)
app.command()(delete)


@command(app)
async def replace(
    process: Process,
    node: Annotated[str, typer.Argument(help="The node to replace, for example a2.", metavar="NODE")],
    undo: Annotated[bool, typer.Option("--undo", help="Keep NODE, whose replacement is not complete yet.")] = False,
    timeout_s: Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds to wait for the writer.")] = 30.0,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="Return as soon as the replacement has started.")] = False,
    volume: VolumeOption = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> Result:
    """Replace a node by a new one in its zone, without interrupting appends.

    The new node counts once it has caught up. Then NODE is removed. Until then two sets of six copies count, and --undo
    keeps NODE. Ctrl-C does not stop the replacement.

    Example:  sixfold volume replace a2
    """
    replacement, note = await _replace(process, volume, node, undo=undo, timeout_s=timeout_s, wait=not no_wait)
    if note and not as_json:
        output.errors.print(note)
    return Result(replacement, _format_replacement(replacement))


def _format_replacement(replacement: nodes.Replacement) -> str:
    if replacement.undone:
        return f"{replacement.node} stays, {replacement.replacement} {'was' if replacement.complete else 'will be'} removed"
    if replacement.complete:
        return f"{replacement.node} was replaced by {replacement.replacement}; the nodes are {', '.join(replacement.members)}"
    volume_option = "" if replacement.volume == placement.DEFAULT_VOLUME else f" --volume {replacement.volume}"
    return (
        f"{replacement.replacement} will replace {replacement.node}, without further action; to see the progress: sixfold "
        f"volume status{volume_option}. To keep {replacement.node}: sixfold volume replace {replacement.node} --undo{volume_option}"
    )


async def _replace(
    process: Process, name: str, node: str, *, undo: bool, timeout_s: float, wait: bool
) -> tuple[nodes.Replacement, str]:
    async with _create_client(process, name) as volume:
        replacement = await nodes.start_replacement(volume, node, undo=undo, timeout_s=timeout_s)
        note = "" if undo else await _start_process(process, name, replacement.replacement)
        if not wait:
            return replacement, note
        if note:
            output.errors.print(note)
        has_zones = bool(await zone_client.load_reports(process.require_bus()))
        with Wait(
            f"filling {replacement.replacement}",
            outcome=_format_replacement(replacement),
            needs="" if replacement.undone or has_zones else placement.get_process_name(name, replacement.replacement),
        ) as catch_up:

            def show_progress(state: VolumeState) -> None:
                complete_lsns = {node.node: node.complete_lsn for node in state.nodes}
                catch_up.count(complete_lsns.get(replacement.replacement, 0), state.durable_lsn, "records")

            try:
                return await nodes.watch(volume, replacement, clock=process.clock, progress=show_progress), ""
            except asyncio.CancelledError:  # Ctrl-C
                output.errors.print(_format_replacement(replacement))
                raise


async def _start_process(process: Process, name: str, node: str) -> str:
    """Asks the running system to start the storage node `node`.

    Returns an empty string on success, and otherwise a message that tells the user what to do.
    """
    volume_option = "" if name == placement.DEFAULT_VOLUME else f" --volume {name}"
    manual_hint = f"start the new node on its machine: sixfold run volume.storage --node {node}{volume_option}"
    process_name = placement.get_process_name(name, node)
    if not process_name:
        return manual_hint
    reports, away = await zone_client.sync(process)
    if reports:
        zone = node.rstrip(string.digits)
        is_present = zone in reports and zone not in away
        return "" if is_present else f"zone {zone} is away; `sixfold up` there starts {node}"
    try:
        await control.request(process.data_dir, "start", [process_name])
    except control.ControlError as error:
        return str(error)
    except errors.SixfoldError:
        return manual_hint
    return ""
