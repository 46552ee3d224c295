"""`sixfold record` and `replay`: record a function's outputs and compare versions."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Group
from rich.text import Text

from sixfold import bus, encryption, user_code
from sixfold.catalog import load_catalog
from sixfold.cli import base, completion, invoke, topics
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.errors import UsageError
from sixfold.operations.replay import recording
from sixfold.operations.replay import replay as local_replay

# `sixfold record`: writes a function's inputs and outputs, or the records of a topic, to a file.

DEFAULT_RECORD_COUNT = 10_000


@command()
def record(
    ctx: typer.Context,
    name: Annotated[
        str | None,
        typer.Argument(
            help="A function's name, MODULE:ATTRIBUTE, or FILE.py:ATTRIBUTE.",
            autocompletion=completion.complete_function,
        ),
    ] = None,
    out: Annotated[Path, typer.Option("--output", "-o", help="Output file; it must not exist.")] = Path(
        "capture.ndjson"
    ),
    topic: Annotated[str | None, typer.Option("--topic", help="Record this topic instead of a function.")] = None,
    start: Annotated[
        str,
        typer.Option(
            "--from", help="earliest, committed (the function's position), a time, or TOPIC:PARTITION:OFFSET."
        ),
    ] = "earliest",
    count: Annotated[
        int, typer.Option("--count", min=1, max=recording.RECORDS_MAX, help="Maximum number of records.")
    ] = DEFAULT_RECORD_COUNT,
) -> Result:
    """Write a function's inputs, outputs and table rows to a file for `sixfold replay`.

    The file contains unmodified events, including secrets. Only you can read it.

    Example:  sixfold record pipeline.source --output pushes.ndjson
    """
    if (name is None) == (topic is None):
        raise UsageError("nothing to record; name either a function or --topic TOPIC")
    if out.exists():  # fail before the work, not after it
        raise recording.CaptureError(f"{out} already exists and is never overwritten; choose another name")
    function = invoke.resolve_function(ctx, name) if name is not None else None
    topology = _load_topology(ctx, function, name) if function and name else Topology()
    with Wait(f"recording {topic or name}"):
        recorded, size = base.run(_record(ctx, function, topology, topic or "", start, count, out))
    summary = {
        "file": str(out),
        "bytes": size,
        "function": recorded.head.function,
        "records": len(recorded.records),
        "outputs": len(recorded.outputs),
        "dead_letters": len(recorded.letters),
        "rows": len(recorded.rows),
        "schemas": len(recorded.schemas),
    }
    message = (
        f"{len(recorded.records):,} records, {len(recorded.outputs):,} outputs, {len(recorded.rows):,} rows: "
        f"{out}, {size:,} bytes"
    )
    return Result(summary, message)


def _load_topology(ctx: typer.Context, function: AnyFunction, name: str) -> Topology:
    """Returns the topology that `sixfold run NAME` has."""
    settings = base.get_settings(ctx)
    references = [name] if user_code.is_reference(name) or user_code.is_module(name, base.get_catalog(ctx)) else []
    return user_code.load_worker_topology([function], [*settings.apps, *references], settings.only)


async def _record(
    ctx: typer.Context, function: AnyFunction | None, topology: Topology, topic: str, start: str, count: int, out: Path
) -> tuple[recording.Recording, int]:
    async with base.process(ctx) as process:
        process.topology = topology
        event_bus = process.require_bus()
        if function is not None:
            partitions = await recording.list_source_partitions(event_bus, function)
        else:
            partitions = await topics.list_partitions(event_bus, topic)
        if not partitions:
            raise UsageError("nothing to record: none of the function's topics exists yet")
        starts = await _resolve_start_offsets(event_bus, partitions, start, function)
        recorded = await recording.capture(process, function, starts, count=count)
        return recorded, recording.write(recorded, out)


async def _resolve_start_offsets(
    event_bus: bus.Bus, partitions: list[bus.TopicPartition], text: str, function: AnyFunction | None
) -> dict[bus.TopicPartition, int]:
    ranges = {tp: await event_bus.offsets(tp) for tp in partitions}
    if text == "committed":
        if function is None:
            raise UsageError("--from committed needs a function; for a topic, use earliest or a time")
        committed = await event_bus.committed(function.name)
        return {tp: max(offsets.start, committed.get(tp, 0)) for tp, offsets in ranges.items()}
    if re.fullmatch(r"(?!\d{4}-\d\d-\d\dT\d\d:)[^:]*:[^:]*:\d+", text):  # a position, and not a time
        position = topics.parse_position(text)
        tp = bus.TopicPartition(position.topic, position.partition)
        if tp not in ranges:
            raise UsageError(f"--from {text}: not a partition of the recorded topics; see `sixfold topics list`")
        return {tp: max(ranges[tp].start, min(position.offset, ranges[tp].end))}
    start = topics.parse_start(text)
    if start.at == "timestamp":
        return {tp: await event_bus.offset_at(tp, start.timestamp_ms) for tp in partitions}
    return {tp: offsets.start if start == bus.EARLIEST else offsets.end for tp, offsets in ranges.items()}


PRINTED_DIFFERENCES_MAX = 50
"""Maximum number of printed differences; --json prints all."""


@command()
async def replay(
    ctx: typer.Context,
    file: Annotated[Path, typer.Argument(help="A file written by `sixfold record`.")],
    name: invoke.FunctionArgument,
    expect: Annotated[
        Path | None, typer.Option("--expect", help="Compare with this file instead of the recorded outputs.")
    ] = None,
    update: Annotated[bool, typer.Option("--update", help="Write the new outputs to the file of --expect.")] = False,
) -> Result:
    """Run a function against recorded events and compare outputs, rows and timers.

    Exit code 1 on a difference. Nothing is written to the bus. It is needed only to decrypt fields, with your
    permissions. `ctx.clock` shows the time of the records.

    The handler's resources are real. A function with an inbox is rejected.

    Example:  sixfold replay pushes.ndjson pipeline.source

    Example:  sixfold replay pushes.ndjson pipeline.source --expect expected.json --update
    """
    if update and expect is None:
        raise UsageError("--update needs --expect, the file to write")
    with Wait("replaying the recorded events", is_endless=True):  # no spinner: the handler may start a debugger
        function = invoke.resolve_function(ctx, name)
        recorded = recording.read(file)
        invoke.print_resources_note(function)
        registry = load_catalog([function, *base.get_catalog(ctx).user_functions]).registry
        async with contextlib.AsyncExitStack() as stack:
            keys = None
            if encryption.has_encrypted_fields(function.on):
                keys = await encryption.open_keys(await stack.enter_async_context(base.process(ctx)))
            result = await local_replay.replay(recorded, function, registry, keys=keys)
        compared = len(result.outcomes)
        differences: list[local_replay.Difference] = []
        if expect is None:
            differences, compared = local_replay.compare_with_recorded(recorded, result, registry)
        elif update:
            local_replay.write(expect, local_replay.to_expectation(function.name, result))
        else:
            differences = local_replay.compare_with_expected(local_replay.read(expect), result)
    report = {
        "function": function.name,
        "records": len(result.outcomes),
        "compared": compared,
        "updated": str(expect) if update else None,
        "notes": result.notes,
        "differences": differences,
    }
    view = Group(_format_summary(report), *format_differences(differences))
    return Result(report, view, exit_code=1 if differences else 0)


def _format_summary(report: dict[str, Any]) -> Text:
    text = Text()
    for note in report["notes"]:
        text.append(f"note: {note}\n", style="yellow")
    if report["updated"]:
        return text.append(f"{report['records']:,} records replayed; outputs written to {report['updated']}")
    count = len(report["differences"])
    text.append(f"{report['records']:,} records replayed, {report['compared']:,} compared: ")
    return text.append(f"{count:,} differences" if count else "no difference", style="bold red" if count else "green")


def format_differences(differences: Sequence[local_replay.Difference]) -> list[Text]:
    """Formats the first `PRINTED_DIFFERENCES_MAX` differences of a replay for the terminal, and says how many more there are."""
    lines = [format_difference(difference) for difference in differences[:PRINTED_DIFFERENCES_MAX]]
    if len(differences) > PRINTED_DIFFERENCES_MAX:
        lines.append(Text(f"… and {len(differences) - PRINTED_DIFFERENCES_MAX:,} more; --json prints all"))
    return lines


def format_difference(difference: local_replay.Difference) -> Text:
    """Formats one difference that a replay found: its position, then the expected (-) and the actual (+) items."""
    text = Text(f"{difference.where or 'at the end'}", style="bold cyan")
    text.append(f" {difference.what}", style="bold")
    for sign, items, style in (("-", difference.expected, "red"), ("+", difference.actual, "green")):
        for item in items:
            text.append(f"\n  {sign} {msgspec.json.encode(item).decode()}", style=style)
    return text
