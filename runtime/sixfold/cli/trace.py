"""`sixfold trace`: shows the causes and effects of an event across topics."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
import typer

from sixfold.bus.base import BusRejectedError
from sixfold.cli import base, completion, functions, output, schema, topics
from sixfold.cli.command import Markup, Result, View, command, styled
from sixfold.errors import unknown_name_error
from sixfold.operations.search.scan import Gap
from sixfold.operations.search.trace import FunctionInfo, Tracer
from sixfold.operations.search.tree import Node
from sixfold.process import Process
from sixfold.worker.processing import output_topics

_DEPTH_MAX = 20
"""Deeper lines are not indented further, but show their depth."""
_STYLES = {"dead letter": "red", "missing": "yellow", "retry": "yellow", "waiting": "yellow"}


@command()
async def trace(
    ctx: typer.Context,
    process: Process,
    subject: Annotated[str, typer.Argument(help="A key, an event id, a correlation id, or TOPIC:PARTITION:OFFSET.")],
    start: Annotated[
        str | None,
        typer.Option("--from", help="Read no older records: 2026-11-25T12:00Z, 10m (ago), Unix milliseconds."),
    ] = None,
    names: Annotated[
        list[str] | None,
        typer.Option(
            "--topic", help="Read only this topic; can be repeated.", autocompletion=completion.complete_topic
        ),
    ] = None,
    timeout_s: Annotated[float, typer.Option("--timeout", min=0, help="Stop reading after this many seconds.")] = 120,
) -> Result:
    """Show what happened to a key or an event: its causes and effects in all topics, with retries and dead letters.

    The last lines say what was not searched. Exits with 1 if nothing was found.

    Example:  sixfold trace o-1042
    """
    start_ms = None if start is None else topics.parse_time_ms(start, "--from")
    specs = await process.require_bus().topics(names or None)
    for name in set(names or ()) - specs.keys():
        existing = await process.require_bus().count_partitions()
        raise unknown_name_error("topic", name, existing, "`sixfold topics list` lists all")
    infos, gaps = await _list_functions(ctx, process)
    result = await Tracer(process, specs, infos, timeout_s=timeout_s, start_ms=start_ms).trace(subject)
    gaps += result.gaps
    entries = [await _describe(process, node) for node in result.nodes]
    views: list[View] = [_render(entry) for entry in entries] or [f"no record has the key or the id {subject!r}"]
    views += [styled("[yellow]not searched:[/yellow] {}", output.escape_control(gap.message)) for gap in gaps]
    if any(gap.reason == "limit" for gap in gaps):
        views.append("narrow the search with --from or --topic, trace a single event, or raise --timeout")
    data = {"nodes": entries, "not_searched": gaps, "records_read": result.records_read}
    return Result(data, views, exit_code=0 if entries else 1)


async def _list_functions(ctx: typer.Context, process: Process) -> tuple[list[FunctionInfo], list[Gap]]:
    """Returns the functions of `--app` and those that have run on this bus, and a gap if the latter are unknown."""
    infos = {}
    gaps = []
    try:
        for name, (*_, report) in (await functions.read_latest_reports(process, include_ended=True)).items():
            emits = (*report.emits, report.dead_letter_topic or f"{name}.dlq")
            infos[name] = FunctionInfo(name, report.topics, emits, report.windows, report.dead_letter_topic)
    except BusRejectedError as error:
        gaps.append(Gap("unreadable", f"timers, windows and offsets of functions outside --app: {error}"))
    for function in base.get_catalog(ctx).user_functions:
        consumes = function.resolve_sources(await process.require_bus().topics()) if function.topic_patterns else None
        emits = (*await output_topics.list_names(process.require_bus(), function), function.dead_letter_topic)
        windows = [spec.name for spec in function.windows]
        infos[function.name] = FunctionInfo(
            function.name, consumes or function.topics, emits, windows, function.dead_letter_topic
        )
    return list(infos.values()), gaps


async def _describe(process: Process, node: Node) -> dict[str, Any]:
    entry: dict[str, Any] = {"depth": node.depth, "kind": node.kind, "function": node.function, "detail": node.detail}
    entry["time"] = None if node.time_ms is None else output.format_timestamp(node.time_ms)
    if node.kind == "run":
        entry["run_id"] = node.run_id
    elif node.record is not None:
        await schema.load_record_schema(process, node.record)
        entry["event"] = output.record_to_json(node.record, process.registry)
    return entry


def _render(entry: dict[str, Any]) -> Markup:
    depth = entry["depth"]
    kind = entry["kind"]
    event = entry.get("event")
    indent = "  " * min(depth, _DEPTH_MAX) + (f"({depth}) " if depth > _DEPTH_MAX else "")
    title = kind
    parts = [entry["function"], entry.get("run_id", ""), entry["detail"]]
    if event is not None:
        position = (
            f"{event['topic']}:{event['partition']}:{event['offset']}" if event["offset"] >= 0 else event["topic"]
        )
        if kind == "event":
            title = event["topic"] if event["type"] == "unknown" else event["type"]
            parts[0] = f"from {entry['function']}" if entry["function"] else ""
        parts.append(position)
        if kind in ("event", "copy", "timer") and "partitionkey" in event:
            parts.append(f"key {event['partitionkey']}")
        if kind in ("event", "timer"):
            parts.append(_format_data(event))
    text = output.escape_control("  ".join(filter(None, parts)))
    template = f"[dim]{{}}[/dim] {{}}[bold {_STYLES.get(kind, 'default')}]{{}}[/]  {{}}"
    return styled(template, (entry["time"] or "").ljust(24), indent, output.escape_control(title), text)


def _format_data(event: dict[str, Any]) -> str:
    if "data" not in event:
        return f"(cannot decode: {event['decodeerror']})" if "decodeerror" in event else "(tombstone)"
    return output.shorten(msgspec.json.encode(event["data"]).decode())
