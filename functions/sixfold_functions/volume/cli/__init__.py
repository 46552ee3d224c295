"""`sixfold volume …`: append, read, follow, status, stop and start."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from sixfold import errors
from sixfold.cli import base, output, progress
from sixfold.supervisor import control
from sixfold.waits import Wait
from sixfold_functions.volume import client, discovery
from sixfold_functions.volume.cli import backups as backup_commands
from sixfold_functions.volume.cli import keys, nodes, records, retention, snapshots, status
from sixfold_functions.volume.cli import records as record_commands
from sixfold_functions.volume.cli.restore import clone, delete, restore, serve
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.status import VolumeState

app = typer.Typer(
    no_args_is_help=True,
    help="Volumes: six copies in three zones, with a write quorum.",
    epilog="Example:  sixfold volume append --data hello",
)
keys.add_to(app)
app.add_typer(snapshots.app, name="snapshot")

app.command()(nodes.scrub)
app.command()(retention.trim)
app.command()(retention.retain)

VolumeOption = Annotated[str, typer.Option("--volume", help="Name of the volume.")]
STORAGE = "volume.storage."
"""Prefix of the names of storage processes."""


@app.command()
def append(
    ctx: typer.Context,
    data: Annotated[str | None, typer.Option("--data", help="Text of a single record.")] = None,
    file: Annotated[
        Path | None, typer.Option("--file", help="File with one record per line; - for standard input.")
    ] = None,
    count: Annotated[int | None, typer.Option("--count", min=1, help="Number of generated records.")] = None,
    size: Annotated[int, typer.Option("--size", min=1, max=500_000, help="Bytes of each generated record.")] = 300,
    timeout: Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds to wait for the quorum.")] = 10.0,
    skip: Annotated[int, typer.Option("--skip", min=0, help="Skip this many records at the start.")] = 0,
    volume: VolumeOption = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Append records. Returns once four of the six copies have fsynced them.

    Example:  sixfold volume append --data "hello"
    """
    what = "record" if file is None else "line"
    try:
        records = record_commands.checked(_records(data, file, count, size), what)
    except errors.UsageError as error:
        output.fail(error)
    if skip >= len(records):
        output.fail(errors.UsageError(f"--skip {skip} skips all {len(records)} records"))
    done, seconds = base.run(_append(ctx, volume, record_commands.parts(records, skip=skip), timeout))
    if as_json or not done.error:
        output.show(
            {**msgspec.structs.asdict(done), "seconds": seconds},
            as_json=as_json,
            render=lambda: (
                f"{done.records} record{'s'[: done.records != 1]} durable, "
                f"LSN {done.first_lsn} to {done.last_lsn}, in {seconds:.2f} s"
            ),
        )
    if done.error:
        output.say(record_commands.ended(done, len(records), what, volume))
        raise typer.Exit(130 if done.error == record_commands.INTERRUPTED else 1)


def _records(data: str | None, file: Path | None, count: int | None, size: int) -> Iterable[bytes]:
    if sum(given is not None for given in (data, file, count)) != 1:
        output.fail(errors.UsageError("use one of --data TEXT, --file FILE, or --count N (with --size BYTES)"))
    if data is not None:
        return [data.encode()]
    if count is not None:
        return (f"{number:020d} ".encode().ljust(size, b".")[:size] for number in range(count))
    assert file is not None
    try:
        with progress.reporting(), base.standard_input() if str(file) == "-" else file.open("rb") as opened:
            raw = opened.read()
    except OSError as error:
        output.fail(errors.UsageError(f"cannot read {file}: {error.strerror}"))
    lines = raw.splitlines()
    if not lines:
        output.fail(errors.UsageError(f"{file} is empty; expected one record per line"))
    return lines


def _interrupted() -> asyncio.Event:
    """Returns an asyncio event that is set by the first Ctrl-C. A second Ctrl-C stops the command at once."""
    loop, asked = asyncio.get_running_loop(), asyncio.Event()

    def ask() -> None:
        asked.set()
        loop.remove_signal_handler(signal.SIGINT)

    loop.add_signal_handler(signal.SIGINT, ask)
    return asked


async def _append(
    ctx: typer.Context, name: str, parts: list[record_commands.Part], timeout_s: float
) -> tuple[record_commands.Appended, float]:
    total = sum(len(part.records) for part in parts)
    async with base.process(ctx) as process:
        bus = process.require_bus()
        started = process.clock.monotonic()
        counts: list[int] = []
        with Wait(f"appending to volume {name}", lambda: f"{sum(counts):,} of {total:,} records are durable"):
            async with client.VolumeClient(bus, registry=process.registry, clock=process.clock, volume=name) as volume:
                done = await record_commands.append(
                    volume,
                    parts,
                    timeout_s=timeout_s,
                    progress=counts.append,
                    stopping=_interrupted(),
                )
        return done, process.clock.monotonic() - started


@app.command()
def read(
    ctx: typer.Context,
    start: Annotated[int, typer.Option("--from", min=1, help="LSN of the first record.")] = 1,
    count: Annotated[int, typer.Option("--count", min=1, max=1_000_000, help="Maximum number of records.")] = 10,
    copy: Annotated[str | None, typer.Option("--copy", help="Read from this copy, for example a1.")] = None,
    volume: VolumeOption = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Read durable records. This needs one copy, not a quorum.

    Example:  sixfold volume read --from 1 --count 3
    """
    found = base.run(_read(ctx, volume, start, count, copy))
    data = {
        "copy": found.copy,
        "records": [{"lsn": found.first_lsn + index, "data": each} for index, each in enumerate(found.payloads)],
    }
    if not as_json and len(found.payloads) > status.TABLE_ROWS_MAX:
        for page in status.pages(found):
            output.console.out(page, highlight=False)
        return
    output.show(data, as_json=as_json, render=lambda: status.records(found))


async def _read(ctx: typer.Context, name: str, start: int, count: int, copy: str | None) -> client.ReadResult:
    async with base.process(ctx) as process:
        bus = process.require_bus()
        async with client.VolumeClient(bus, registry=process.registry, clock=process.clock, volume=name) as volume:
            return await volume.read(start, count, copy=copy)


app.command()(records.follow)


@app.command("status")
def show_status(
    ctx: typer.Context, volume: VolumeOption = placement.DEFAULT_VOLUME, as_json: output.JsonOption = False
) -> None:
    """Show the six copies in their zones, with their LSNs and the durable LSN.

    Example:  sixfold volume status
    """
    found = base.run(_status(ctx, volume))
    output.show(found, as_json=as_json, render=lambda: status.volume(found))


async def _status(ctx: typer.Context, name: str) -> VolumeState:
    async with base.process(ctx) as process:
        bus = process.require_bus()
        async with client.VolumeClient(bus, registry=process.registry, clock=process.clock, volume=name) as volume:
            return await volume.status()


app.command()(backup_commands.backups)
app.command()(restore)
app.command()(clone)
app.command()(backup_commands.verify)
app.command("rotate-backup-key")(backup_commands.rotate)
app.command()(serve)
app.command()(delete)


@app.command()
def replace(
    ctx: typer.Context,
    copy: Annotated[str, typer.Argument(help="The copy to replace, for example a2.", metavar="COPY")],
    undo: Annotated[bool, typer.Option("--undo", help="Keep COPY, whose replacement is not complete yet.")] = False,
    timeout: Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds to wait for the writer.")] = 10.0,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="Return as soon as the replacement has started.")] = False,
    volume: VolumeOption = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Replace a copy by a new one in its zone, without interrupting appends.

    The new copy counts once it has caught up. Then COPY is removed. Until then two sets of six copies count, and --undo
    keeps COPY. Ctrl-C does not stop the replacement.

    Example:  sixfold volume replace a2
    """
    done, note = base.run(_replace(ctx, volume, copy, undo=undo, timeout_s=timeout, wait=not no_wait))
    if note and not as_json:
        output.errors.print(note)
    output.show(done, as_json=as_json, render=lambda: _replaced(done))


def _replaced(done: nodes.Replaced) -> str:
    if done.undone:
        return f"{done.copy} stays, {done.replacement} {'was' if done.complete else 'will be'} removed"
    if done.complete:
        return f"{done.copy} was replaced by {done.replacement}; the copies are {', '.join(done.members)}"
    which = "" if done.volume == placement.DEFAULT_VOLUME else f" --volume {done.volume}"
    return (
        f"{done.replacement} will replace {done.copy}, without further action; to see the progress: sixfold "
        f"volume status{which}. To keep {done.copy}: sixfold volume replace {done.copy} --undo{which}"
    )


async def _replace(
    ctx: typer.Context, name: str, copy: str, *, undo: bool, timeout_s: float, wait: bool
) -> tuple[nodes.Replaced, str]:
    async with base.process(ctx) as process:
        bus = process.require_bus()
        async with client.VolumeClient(bus, registry=process.registry, clock=process.clock, volume=name) as volume:
            begun = await nodes.begin(volume, copy, undo=undo, timeout_s=timeout_s)
            note = "" if undo else await _start_process(ctx, name, begun.replacement)
            if not wait:
                return begun, note
            if note:
                output.errors.print(note)
            with Wait(
                f"filling {begun.replacement}", outcome=_replaced(begun), needs=_node_process(name, begun)
            ) as filling:

                def look(state: VolumeState) -> None:
                    held = {each.copy: each.complete_lsn for each in state.copies}
                    filling.count(held.get(begun.replacement, 0), state.durable_lsn, "records")

                try:
                    return await nodes.watch(volume, begun, clock=process.clock, progress=look), ""
                except asyncio.CancelledError:  # Ctrl-C
                    output.errors.print(_replaced(begun))
                    raise


def _node_process(name: str, begun: nodes.Replaced) -> str:
    """Returns the supervised process that a replacement needs; empty if that is not known."""
    is_known = name == placement.DEFAULT_VOLUME and not begun.undone
    return f"{STORAGE}{begun.replacement}" if is_known else ""


async def _start_process(ctx: typer.Context, name: str, copy: str) -> str:
    """Asks the running system to start the storage node `copy`.

    Returns an empty string on success, and otherwise a message that tells the user what to do.
    """
    which = "" if name == placement.DEFAULT_VOLUME else f" --volume {name}"
    there = f"start the new copy on its machine: sixfold run volume.storage --copy {copy}{which}"
    if which:  # the running system only has the default volume
        return there
    try:
        await control.request(base.settings(ctx).data_dir, "start", [f"{STORAGE}{copy}"])
    except control.ControlError as error:
        return str(error)
    except errors.SixfoldError:
        return there
    return ""


Names = Annotated[list[str], typer.Argument(help="Zones (a, b, c), copies (a1 … c2) or all.", metavar="ZONE|COPY…")]


@app.command()
def stop(ctx: typer.Context, names: Names, as_json: output.JsonOption = False) -> None:
    """Stop storage nodes of the running system, as if their zone or machine had failed.

    Example:  sixfold volume stop a
    """
    _control(ctx, "stop", names, as_json=as_json)


@app.command()
def start(ctx: typer.Context, names: Names, as_json: output.JsonOption = False) -> None:
    """Start storage nodes again. They catch up without further action.

    Example:  sixfold volume start all
    """
    _control(ctx, "start", names, as_json=as_json)


def _control(ctx: typer.Context, action: control.Action, names: list[str], *, as_json: bool) -> None:
    states: dict[str, Any] = base.run(_controlled(ctx, action, names))
    output.show(states, as_json=as_json, render=lambda: "\n".join(f"{name}: {state}" for name, state in states.items()))


async def _controlled(ctx: typer.Context, action: control.Action, names: list[str]) -> dict[str, Any]:
    processes = [f"{STORAGE}{copy}" for copy in discovery.named(names, await _places(ctx))]
    return await control.request(base.settings(ctx).data_dir, action, processes)


async def _places(ctx: typer.Context) -> tuple[placement.Place, ...]:
    """Returns the storage nodes that the running system manages; the six initial nodes if no system runs."""
    try:
        found = await control.ask(base.settings(ctx).data_dir, "status")
    except control.NoSystemError:
        return placement.PLACES
    copies = [each.name.removeprefix(STORAGE) for each in found.processes if each.name.startswith(STORAGE)]
    return tuple(placement.Place(copy, copy[:1], number) for number, copy in enumerate(copies)) or placement.PLACES
