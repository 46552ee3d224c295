"""`sixfold topics` lists topics and applies their declared settings; `sixfold tail` prints events."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import datetime
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table

from sixfold import bus, capability
from sixfold import clock as clocks
from sixfold import topics as required
from sixfold.bus import reader
from sixfold.cli import base, completion, functions, output
from sixfold.errors import SixfoldError, UsageError
from sixfold.function import DERIVED
from sixfold.topics import Plan, Step
from sixfold.waits import Wait

# Reads a topic from a start to its current end, or continuously.

_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


def start_of(text: str) -> bus.Start:
    """Parses `earliest`, `latest` or a time (RFC 3339, or Unix milliseconds). Raises UsageError."""
    if text == "earliest":
        return bus.EARLIEST
    if text == "latest":
        return bus.LATEST
    try:
        return bus.Start("timestamp", (moment_of(text) - _EPOCH) // datetime.timedelta(milliseconds=1))
    except (ValueError, OverflowError):
        raise UsageError(
            f"--from {text!r}: expected earliest, latest, a time, for example 2014-11-12T17:00:00Z, or Unix "
            "milliseconds"
        ) from None


def moment_of(text: str) -> datetime.datetime:
    """Parses a time in RFC 3339 format (without a zone, local time) or Unix milliseconds.

    Raises ValueError or OverflowError.
    """
    if text.isdigit():
        return datetime.datetime.fromtimestamp(int(text) / 1000, datetime.UTC)
    moment = datetime.datetime.fromisoformat(text)
    return moment if moment.tzinfo else moment.astimezone()


async def partitions_of(
    opened: bus.Bus, topic: str, *, advice: str = "`sixfold topics` lists all"
) -> list[bus.TopicPartition]:
    """The partitions of `topic`. Raises UnknownNameError with similar names and `advice` if it does not exist."""
    topics = await opened.topics()
    if topic not in topics:
        raise capability.unknown("topic", topic, topics, advice)
    return [bus.TopicPartition(topic, number) for number in range(topics[topic].partitions)]


async def read(
    opened: bus.Bus,
    partitions: Sequence[bus.TopicPartition],
    *,
    start: bus.Start,
    follow: bool,
    count: int | None = None,
) -> AsyncIterator[bus.Record]:
    """Yields the records of `partitions`, beginning at the position `start`. `count` limits their number.

    If `follow` is false, stops at the current ends of the partitions, and raises BusUnavailableError if the bus fails
    before they are reached.
    """
    if not follow and start == bus.LATEST:
        return
    until = {} if follow else await reader.end_offsets(opened, partitions)
    given = 0
    async with opened.assign(partitions, start=start) as consumer:
        batches = reader.follow(consumer) if follow else reader.read_to_end(consumer, until)
        async with contextlib.aclosing(batches):
            async for records in batches:
                for record in records:
                    if not follow and record.offset >= until[bus.TopicPartition(record.topic, record.partition)]:
                        break
                    yield record
                    given += 1
                    if count is not None and given >= count:
                        return


def position_of(text: str) -> bus.Position:
    """Parses `TOPIC:PARTITION:OFFSET`. Raises UsageError."""
    topic, _, rest = text.partition(":")
    partition, _, offset = rest.partition(":")
    if not topic or not partition.isdecimal() or not offset.isdecimal():
        raise UsageError(
            f"--from {text!r}: expected TOPIC:PARTITION:OFFSET, for example order.placed:0:17; `sixfold tail` "
            "prints them"
        )
    return bus.Position(topic, int(partition), int(offset))


async def following(opened: bus.Bus, position: bus.Position, count: int) -> list[bus.Record]:
    """The record at `position` and the following ones in its partition, at most `count`.

    Raises UsageError if the partition or the record does not exist.
    """
    partition = bus.TopicPartition(position.topic, position.partition)
    known = await partitions_of(opened, position.topic)
    if partition not in known:
        raise UsageError(
            f"--from: partition {position.partition} does not exist; {position.topic} has partitions 0 to "
            f"{len(known) - 1}"
        )
    if await reader.record_at(opened, partition, position.offset) is None:
        start, end = await opened.offsets(partition)
        has = f"offsets {start} to {end - 1}, some of which may have no record" if end > start else "none"
        raise UsageError(
            f"there is no record at {position.topic}:{position.partition}:{position.offset}; the partition has {has}"
        )
    found: list[bus.Record] = []
    async with opened.assign([partition]) as consumer:
        await consumer.seek(partition, position.offset)
        end = (await opened.offsets(partition)).end
        batches = reader.read_to_end(consumer, {partition: end}, records_max=min(count, 500))
        async with contextlib.aclosing(batches):
            async for records in batches:
                found += [record for record in records if record.offset >= position.offset]
                if len(found) >= count:
                    break
    return found[:count]


app = typer.Typer(
    help="List topics; compare them with their declared settings and apply these.",
    epilog="Example:  sixfold topics plan",
    invoke_without_command=True,
)

AllowOption = Annotated[
    bool, typer.Option("--allow-partitions", help="Add declared partitions. This moves keys to other partitions.")
]
AllOption = Annotated[
    bool, typer.Option("--all", help="With --app, include the topics of the whole system, as `sixfold up` needs them.")
]
_COLOURS = {"create": "green", "change": "yellow", "grow": "yellow", "conflict": "red"}
_TOPICS_AT_ONCE = 32
"""Topics whose offsets are read together. On the embedded bus, their lags then share one list of all topics."""


@app.callback()
def topics(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List topics; compare them with their declared settings and apply these.

    Example:  sixfold topics --json
    """
    if ctx.invoked_subcommand is None:
        _list(ctx, as_json=as_json)


@app.command("list")
def list_topics(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List all topics with their number of records and the lag of each function.

    Example:  sixfold topics list --json
    """
    _list(ctx, as_json=as_json)


def _list(ctx: typer.Context, *, as_json: bool) -> None:
    rows = base.run(_topics(ctx))
    output.show(rows, as_json=as_json, render=lambda: _table(rows))


async def _topics(ctx: typer.Context) -> list[dict[str, Any]]:
    consumed: dict[str, Sequence[str]] = {each.name: each.topics for each in base.functions(ctx)}
    async with base.process(ctx, events=()) as process:
        opened = process.require_bus()
        for name, report in (await functions.reported(process)).items():
            consumed.setdefault(name, report.topics)
        topics = await opened.topics()
        waiting = collections.Counter[str]()
        for partition, records in (await opened.in_transaction(list(topics))).items():
            waiting[partition.topic] += records
        names, rows = sorted(topics), []
        for at in range(0, len(names), _TOPICS_AT_ONCE):
            some = names[at : at + _TOPICS_AT_ONCE]
            rows += await asyncio.gather(*(_topic(opened, topics[name], consumed, waiting[name]) for name in some))
        return rows


async def _topic(
    opened: bus.Bus, spec: bus.TopicSpec, consumed: Mapping[str, Sequence[str]], waiting: int
) -> dict[str, Any]:
    offsets = [await opened.offsets(bus.TopicPartition(spec.name, number)) for number in range(spec.partitions)]
    lag: dict[str, int] = {}
    for name, topics in consumed.items():
        if spec.name in topics:
            try:
                lag[name] = sum((await opened.lag(name, [spec.name])).values())
            except SixfoldError:
                continue
    return {
        "name": spec.name,
        "partitions": spec.partitions,
        "records": sum(each.end - each.start for each in offsets),
        "in_transaction": waiting,
        "cleanup": spec.cleanup.value,
        "retention_ms": spec.retention_ms,
        "lag": lag,
    }


def _table(rows: list[dict[str, Any]]) -> Table:
    table = Table("Topic", "Partitions", "Records", "Cleanup", "Lag of its functions")
    table.columns[0].no_wrap = True
    table.columns[0].min_width = max((len(row["name"]) for row in rows), default=0)
    table.columns[1].justify = table.columns[2].justify = "right"
    for row in rows:
        lag = ", ".join(f"{name} {records}" for name, records in row["lag"].items())
        if waiting := row["in_transaction"]:
            lag = f"{lag}\n{waiting:,} records wait for an open transaction".lstrip()
        table.add_row(escape(row["name"]), str(row["partitions"]), f"{row['records']:,}", row["cleanup"], escape(lag))
    return output.merge_rows(table)


@app.command("create")
def create(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(metavar="TOPIC")],
    partitions: Annotated[int, typer.Option("--partitions", min=1, help="Number of partitions.")] = 6,
    compact: Annotated[
        bool, typer.Option("--compact", help="Keep the newest record of each key, instead of records for a time.")
    ] = False,
    retention_h: Annotated[
        float | None, typer.Option("--retention-h", min=0, help="Delete records after this many hours.")
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create a topic that no function declares.

    Example:  sixfold topics create orders --partitions 12
    """
    if compact and retention_h is not None:
        raise UsageError("--compact keeps records without a time limit; omit --retention-h")
    spec = bus.TopicSpec(name=name, partitions=partitions)
    if compact:
        spec = msgspec.structs.replace(spec, cleanup=bus.Cleanup.COMPACT, retention_ms=None)
    elif retention_h is not None:
        spec = msgspec.structs.replace(spec, retention_ms=round(retention_h * 3_600_000))
    base.run(_create(ctx, spec))
    output.show(spec, as_json=as_json, render=lambda: f"created topic {escape(name)} ({partitions} partitions)")


async def _create(ctx: typer.Context, spec: bus.TopicSpec) -> None:
    async with base.process(ctx) as process:
        if spec.name in await process.require_bus().topics():
            raise UsageError(f"topic {spec.name!r} exists already; `sixfold topics` shows its settings")
        await process.require_bus().create_topics([spec])


@app.command("plan")
def plan(
    ctx: typer.Context,
    allow_partitions: AllowOption = False,
    everything: AllOption = False,
    as_json: output.JsonOption = False,
) -> None:
    """Show which topics are missing, and how existing ones differ from their declarations. Exit code 1 on a conflict.

    With --app, these are the topics that `sixfold run` needs for your functions.

    Example:  sixfold topics plan
    """
    found = base.run(_planned(ctx, allow_partitions=allow_partitions, everything=everything, do=False))
    _show(found, as_json=as_json, done=False)


@app.command("apply")
def apply(
    ctx: typer.Context,
    allow_partitions: AllowOption = False,
    everything: AllOption = False,
    as_json: output.JsonOption = False,
) -> None:
    """Execute the changes that `plan` shows. Conflicts are not changed and give exit code 1.

    Example:  sixfold topics apply
    """
    found = base.run(_planned(ctx, allow_partitions=allow_partitions, everything=everything, do=True))
    _show(found, as_json=as_json, done=True)


async def _planned(ctx: typer.Context, *, allow_partitions: bool, everything: bool, do: bool) -> Plan:
    async with base.process(ctx) as process:
        bus = process.require_bus()
        known = base.known(ctx)
        existing = await bus.topics()
        declared = {spec.name: spec for spec in known.topics_on(existing)}
        own = () if everything else known.user_functions
        wanted = required.required_topics(own, known.topic_settings, existing) if own else declared
        found = required.plan(
            wanted.values(), existing, allow_partitions=allow_partitions, functions=known.functions.values()
        )
        # Exclude retry topics and changelogs of functions, which are created when needed, so that nobody deletes them.
        owned = tuple(f"{name}." for name in known.functions)
        unknown = tuple(
            each
            for each in found.unknown
            if each not in declared and not (each.startswith(owned) and each.endswith(DERIVED))
        )
        found = msgspec.structs.replace(found, unknown=unknown)
        if do:
            await required.apply(bus, found.todo)
        return found


def _show(found: Plan, *, as_json: bool, done: bool) -> None:
    output.show(_as_json(found), as_json=as_json, render=lambda: _rendered(found, done=done))
    if found.conflicts:
        raise typer.Exit(1)


def _as_json(found: Plan) -> dict[str, Any]:
    return {
        "steps": [{"topic": step.topic, "action": step.action, **_details(step)} for step in found.steps],
        "unknown": found.unknown,
        "unchanged": found.unchanged,
    }


def _details(step: Step) -> dict[str, Any]:
    if step.action == "create":
        return {"spec": step.spec}
    changes = {name: {"before": before, "after": after} for name, (before, after) in step.changes.items()}
    return {"changes": changes, **({"why": step.why} if step.why else {})}


def _rendered(found: Plan, *, done: bool) -> RenderableType:
    parts: list[RenderableType] = []
    if found.steps:
        table = Table("Topic", "Action", "What")
        table.columns[0].overflow = table.columns[2].overflow = "fold"
        for step in found.steps:
            colour = _COLOURS[step.action]
            table.add_row(escape(step.topic), f"[{colour}]{step.action}[/{colour}]", escape(_words(step)))
        parts.append(table)
    parts.append(f"{found.unchanged} topics match their declarations")
    if found.unknown:
        parts.append(f"not declared, not changed: {escape(', '.join(found.unknown))}")
    grown = [step.topic for step in found.steps if step.action == "grow"]
    if done and grown:
        parts.append(
            f"[yellow]restart the publishers to {escape(', '.join(grown))}, which do not know the new "
            "partitions[/yellow]"
        )
    if not done and found.todo:
        parts.append(f"{len(found.todo)} changes; apply them with `sixfold topics apply`")
    return Group(*parts)


def _words(step: Step) -> str:
    spec = step.spec
    if step.action == "create":
        kept = "forever" if spec.retention_ms is None else f"{spec.retention_ms} ms"
        return f"{spec.partitions} partitions, {spec.cleanup.value}, kept {kept}"
    changes = ", ".join(
        f"{name} {'none' if before is None else before} → {'none' if after is None else after}"
        for name, (before, after) in step.changes.items()
    )
    return f"{changes}: {step.why}" if step.why else changes


# `sixfold tail`: prints the decoded events of a topic.

_TOPIC_POLL_S = 0.25


def tail(
    ctx: typer.Context,
    topic: Annotated[
        str,
        typer.Argument(
            help="Name of a topic, or of an event type; see `sixfold topics`.", autocompletion=completion.complete_topic
        ),
    ],
    start: Annotated[
        str, typer.Option("--from", help="earliest, latest, a time (RFC 3339), or Unix milliseconds.")
    ] = "earliest",
    count: Annotated[int | None, typer.Option("--count", min=1, help="Stop after this many records.")] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Wait for new records; stop with Ctrl-C.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Print the events of a topic up to its current end, oldest first within each partition.

    With --json, each event is a CloudEvent on one line. Records that cannot be decoded are shown raw. With --follow,
    waits for a declared topic that does not exist yet.

    Example:  sixfold tail git.pushed --from latest --follow
    """
    follow = follow or start == "latest"
    with Wait(
        f"waiting for new events of {topic}; stop with Ctrl-C" if follow else f"reading {topic}", is_endless=follow
    ):
        base.run(_tail(ctx, topic, start, count, follow=follow, as_json=as_json))


async def _tail(ctx: typer.Context, topic: str, start: str, count: int | None, *, follow: bool, as_json: bool) -> None:
    from sixfold.cli import schema

    begin = start_of(start)
    async with base.process(ctx) as process:
        opened = process.require_bus()
        existing = await opened.topics()
        if topic not in existing:
            topic = _resolve_topic(base.known(ctx), topic, existing)
        if topic not in existing:
            if not follow:
                raise UsageError(
                    f"the topic {topic!r} is declared, but does not exist yet; wait for it with --follow, or create it "
                    "with `sixfold run` or `sixfold topics apply`"
                )
            await _wait_for_topic(opened, topic, process.clock)
            if begin == bus.LATEST:
                begin = bus.EARLIEST  # all of its records are newer than this command
        partitions = await partitions_of(opened, topic)
        async for record in read(opened, partitions, start=begin, follow=follow, count=count):
            await schema.prepare(process, record)
            if as_json:
                output.line(output.as_json(record, process.registry))
            else:
                output.console.print(output.as_text(record, process.registry), soft_wrap=True)


def _resolve_topic(known: capability.Catalog, name: str, existing: Mapping[str, bus.TopicSpec]) -> str:
    """Returns the topic of the event type `name`, or `name` if it is a declared topic. Raises UnknownNameError."""
    if name in known.events:
        return known.events[name].__event__.topic
    if known.topic(name) is not None:
        return name
    own_topics = required.required_topics(known.user_functions, known.topic_settings, existing)
    advice = known.advise_app("`sixfold topics` lists all")
    raise capability.unknown("topic", name, {*existing, *own_topics}, advice)


async def _wait_for_topic(opened: bus.Bus, topic: str, clock: clocks.Clock) -> None:
    message = f"waiting for the topic {topic}, which does not exist yet; `sixfold run` creates it"
    output.errors.print(message, markup=False, highlight=False, soft_wrap=True)
    while topic not in await opened.topics():
        await clock.sleep(_TOPIC_POLL_S)
