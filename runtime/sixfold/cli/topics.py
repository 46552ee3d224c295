"""`sixfold topics` lists topics and applies their declared settings; `sixfold tail` prints events."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import itertools
import math
import os
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table

from sixfold import bus, released, user_code
from sixfold import topics as required
from sixfold.bus import has_changelogs, reader
from sixfold.catalog import Catalog
from sixfold.cli import base, completion, functions, output, topic_details
from sixfold.cli.command import Markup, Result, command, table
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import INTERNAL_TOPIC_SUFFIXES
from sixfold.errors import SixfoldError, UsageError, unknown_name_error
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold.topics import checks as topic_checks
from sixfold.topics import plan as planner
from sixfold.topics.plan import TopicPlan, TopicStep

if TYPE_CHECKING:
    from sixfold.operations.search.scan import Gap
    from sixfold.operations.search.topic import Query


def parse_start(text: str) -> bus.Start:
    """Parses `earliest`, `latest` or a time. Raises UsageError."""
    if text == "earliest":
        return bus.EARLIEST
    if text == "latest":
        return bus.LATEST
    return bus.Start("timestamp", parse_time_ms(text, "--from: expected earliest, latest or a time"))


def parse_time_ms(text: str, context: str) -> int:
    """As `times.parse_time`, but returns at least 0. The message of its error begins with `context`."""
    try:
        return max(0, times.parse_time(text))
    except UsageError as error:
        raise UsageError(f"{context}: {error}") from None


async def list_partitions(
    event_bus: bus.Bus, topic: str, *, advice: str = "`sixfold topics list` lists all"
) -> list[bus.TopicPartition]:
    """The partitions of `topic`. Raises UnknownNameError with similar names and `advice` if it does not exist."""
    topics = await event_bus.topics([topic])
    if topic not in topics:
        raise unknown_name_error("topic", topic, await event_bus.count_partitions(), advice)
    return [bus.TopicPartition(topic, index) for index in range(topics[topic].partitions)]


def parse_position(text: str) -> bus.Position:
    """Parses `TOPIC:PARTITION:OFFSET`. Raises UsageError."""
    topic, _, rest = text.partition(":")
    partition, _, offset = rest.partition(":")
    if not topic or not partition.isdecimal() or not offset.isdecimal():
        raise UsageError(
            f"--from {text!r}: expected TOPIC:PARTITION:OFFSET, for example order.placed:0:17; `sixfold tail` "
            "prints them"
        )
    return bus.Position(topic, int(partition), int(offset))


async def read_from(event_bus: bus.Bus, position: bus.Position, count: int) -> list[bus.Record]:
    """The record at `position` and the following ones in its partition, at most `count`.

    Raises UsageError if the partition or the record does not exist.
    """
    partition = bus.TopicPartition(position.topic, position.partition)
    partitions = await list_partitions(event_bus, position.topic)
    if partition not in partitions:
        raise UsageError(
            f"--from: partition {position.partition} does not exist; {position.topic} has partitions 0 to "
            f"{len(partitions) - 1}"
        )
    if await reader.record_at(event_bus, partition, position.offset) is None:
        start, end = await event_bus.offsets(partition)
        available = f"offsets {start} to {end - 1}, some of which may have no record" if end > start else "none"
        raise UsageError(
            f"there is no record at {position.topic}:{position.partition}:{position.offset}; the partition has {available}"
        )
    collected: list[bus.Record] = []
    ends = await reader.end_offsets(event_bus, [partition])
    batches = reader.read_pages(event_bus, {partition: position.offset}, ends, records_max=min(count, 500))
    async with contextlib.aclosing(batches):
        async for records in batches:
            collected += [record for record in records if record.offset >= position.offset]
            if len(collected) >= count:
                break
    return collected[:count]


app = typer.Typer(
    help="List, show, create and delete topics; compare them with their declared settings and apply these.",
    epilog="Example:  sixfold topics apply --dry-run",
    no_args_is_help=True,
)

AllowOption = Annotated[
    bool, typer.Option("--allow-partitions", help="Add declared partitions. This moves keys to other partitions.")
]
AllOption = Annotated[
    bool, typer.Option("--all", help="With --app, include the topics of the whole system, as `sixfold up` needs them.")
]
_COLOURS = {"create": "green", "change": "yellow", "grow": "yellow", "conflict": "red"}
_CONCURRENT_TOPICS_MAX = 32
"""Topics whose offsets are read together. On the embedded bus, their lags then share one list of all topics."""


@command(app, "list")
async def list_topics(ctx: typer.Context) -> Result:
    """List all topics with their number of records and the lag of each function.

    Example:  sixfold topics list --json
    """
    consumed: dict[str, Sequence[str]] = {function.name: function.topics for function in base.functions(ctx)}
    async with base.process(ctx, events=()) as process:
        event_bus = process.require_bus()
        for name, reports in (await functions.read_latest_reports(process)).items():
            consumed.setdefault(name, reports[-1].topics)
        topics = await event_bus.topics()
        waiting = collections.Counter[str]()
        for partition, records in (await event_bus.in_transaction(list(topics))).items():
            waiting[partition.topic] += records
        rows = []
        for batch in itertools.batched(sorted(topics), _CONCURRENT_TOPICS_MAX, strict=False):
            rows += await asyncio.gather(
                *(_describe_topic(event_bus, topics[name], consumed, waiting[name]) for name in batch)
            )
    return Result(rows, _render_table(rows))


async def _describe_topic(
    event_bus: bus.Bus, spec: bus.TopicSpec, consumed: Mapping[str, Sequence[str]], waiting: int
) -> dict[str, Any]:
    offsets = [await event_bus.offsets(bus.TopicPartition(spec.name, index)) for index in range(spec.partitions)]
    lag: dict[str, int] = {}
    for name, topics in consumed.items():
        if spec.name in topics:
            try:
                lag[name] = sum((await event_bus.lag(name, [spec.name])).values())
            except SixfoldError:
                continue
    return {
        "name": spec.name,
        "partitions": spec.partitions,
        "records": sum(offset_range.end - offset_range.start for offset_range in offsets),
        "in_transaction": waiting,
        "cleanup": spec.cleanup.value,
        "retention_ms": spec.retention_ms,
        "lag": lag,
    }


def _render_table(rows: list[dict[str, Any]]) -> Table:
    table = Table("Topic", "Partitions", "Records,\nat most", "Cleanup", "Lag of its functions")
    table.columns[0].no_wrap = True
    table.columns[0].min_width = max((len(row["name"]) for row in rows), default=0)
    table.columns[1].justify = table.columns[2].justify = "right"
    for row in rows:
        lag = ", ".join(f"{name} {records}" for name, records in row["lag"].items())
        if waiting := row["in_transaction"]:
            lag = f"{lag}\n{waiting:,} records wait for an open transaction".lstrip()
        table.add_row(escape(row["name"]), str(row["partitions"]), f"{row['records']:,}", row["cleanup"], escape(lag))
    return table


@command(app, "create")
async def create(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(metavar="TOPIC")],
    partitions: Annotated[int, typer.Option("--partitions", min=1, help="Number of partitions.")] = 6,
    compact: Annotated[
        bool, typer.Option("--compact", help="Keep the newest record of each key, instead of records for a time.")
    ] = False,
    retention_h: Annotated[
        float | None, typer.Option("--retention-h", min=0, help="Delete records after this many hours.")
    ] = None,
) -> Result:
    """Create a topic that no function declares.

    Example:  sixfold topics create orders --partitions 12
    """
    if compact and retention_h is not None:
        raise UsageError("--compact keeps records without a time limit; omit --retention-h")
    spec = bus.TopicSpec(name=name, partitions=partitions)
    if compact:
        spec = msgspec.structs.replace(spec, cleanup=bus.Cleanup.COMPACT, retention_ms=None)
    elif retention_h is not None:
        spec = msgspec.structs.replace(spec, retention_ms=round(retention_h * 3_600_000), is_retention_declared=True)
    async with base.process(ctx) as process:
        if spec.name in await process.require_bus().topics([spec.name]):
            raise UsageError(f"topic {spec.name!r} exists already; `sixfold topics list` shows its settings")
        await process.require_bus().create_topics([spec])
    return Result(spec, f"created topic {name} ({partitions} partitions)")


command(app)(topic_details.show)
command(app, "delete")(topic_details.delete)


@command(app, "apply")
async def apply(
    ctx: typer.Context,
    process: Process,
    allow_partitions: AllowOption = False,
    include_all: AllOption = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the changes.")] = False,
) -> Result:
    """Create missing topics, and change those that differ from their declarations. A conflict stays, and gives exit code 1.

    With --app, these are the topics that `sixfold run` needs for your functions, including the changelogs of
    their tables and timers. The totals count the declared topics as they will be, without replicas.

    Example:  sixfold topics apply --dry-run
    """
    bus = process.require_bus()
    catalog = base.get_catalog(ctx)
    existing = await bus.topics()
    declared = {spec.name: spec for spec in catalog.resolve_topics(existing)}
    functions = tuple(catalog.functions.values())
    required_specs = declared
    if not include_all and (catalog.user_functions or catalog.client_events):
        functions = catalog.user_functions
        events = catalog.client_events
        required_specs = required.collect_required_topics(functions, catalog.topic_settings, existing, events)
    required_specs, existing = await topic_checks.add_changelogs(
        bus,
        functions,
        user_code.load_catalog_topology(catalog, base.get_settings(ctx).apps),
        required_specs,
        existing,
        allow_partitions=allow_partitions,
    )
    if has_changelogs(bus.url):  # on Kafka, operators may not be allowed to create topics
        required_specs |= required.collect_operator_topics(functions)
    allowed_specs = await planner.adapt_to_cluster(bus, required_specs.values(), existing)
    topic_plan = planner.plan(
        allowed_specs, existing, allow_partitions=allow_partitions, functions=catalog.functions.values()
    )
    # Exclude the own topics of functions that are not selected, so that nobody deletes them.
    owned = tuple(f"{name}." for name in catalog.functions)
    unknown = tuple(
        topic
        for topic in topic_plan.unknown
        if topic not in declared and not (topic.startswith(owned) and topic.endswith(INTERNAL_TOPIC_SUFFIXES))
    )
    topic_plan = msgspec.structs.replace(topic_plan, unknown=unknown)
    if not dry_run:
        await planner.apply(bus, topic_plan.todo)
    view = _render_plan(topic_plan, is_applied=not dry_run)
    return Result(_as_json(topic_plan), view, exit_code=1 if topic_plan.conflicts else 0)


def _as_json(topic_plan: TopicPlan) -> dict[str, Any]:
    return {
        "steps": [{"topic": step.topic, "action": step.action, **_describe_details(step)} for step in topic_plan.steps],
        "unknown": topic_plan.unknown,
        "unchanged": topic_plan.unchanged,
        "totals": topic_plan.totals,
    }


def _describe_details(step: TopicStep) -> dict[str, Any]:
    if step.action == "create":
        return {"spec": step.spec}
    changes = {name: {"before": before, "after": after} for name, (before, after) in step.changes.items()}
    return {"changes": changes, **({"reason": step.reason} if step.reason else {})}


def _render_plan(topic_plan: TopicPlan, *, is_applied: bool) -> RenderableType:
    parts: list[RenderableType] = []
    if topic_plan.steps:
        parts.append(
            table(
                topic_plan.steps,
                {
                    "Topic": "topic",
                    "Action": lambda step: Markup(output.colorize(step.action, _COLOURS)),
                    "What": _describe_step,
                },
            )
        )
    parts.append(f"{topic_plan.unchanged} topics match their declarations")
    totals = topic_plan.totals
    parts.append(
        f"total: {totals.topics} topics, {totals.partitions} partitions, {totals.compacted_partitions} of them compacted"
    )
    if topic_plan.unknown:
        parts.append(f"not declared, not changed: {escape(', '.join(topic_plan.unknown))}")
    grown = [step.topic for step in topic_plan.steps if step.action == "grow"]
    if is_applied and grown:
        parts.append(
            f"[yellow]restart the publishers to {escape(', '.join(grown))}, which do not know the new "
            "partitions[/yellow]"
        )
    if not is_applied and topic_plan.todo:
        parts.append(f"{len(topic_plan.todo)} changes; apply them with `sixfold topics apply`")
    return Group(*parts)


def _describe_step(step: TopicStep) -> str:
    spec = step.spec
    if step.action == "create":
        retention = "forever" if spec.retention_ms is None else f"{spec.retention_ms} ms"
        return f"{spec.partitions} partitions, {spec.cleanup.value}, kept {retention}"
    changes = ", ".join(
        f"{name} {'none' if before is None else before} → {'none' if after is None else after}"
        for name, (before, after) in step.changes.items()
    )
    return f"{changes}: {step.reason}" if step.reason else changes


# `sixfold tail`: prints the decoded events of a topic.

_TOPIC_POLL_S = 0.25


def tail(
    ctx: typer.Context,
    topic: Annotated[
        str,
        typer.Argument(
            help="Name of a topic, or of an event type; see `sixfold topics list`.",
            autocompletion=completion.complete_topic,
        ),
    ],
    start: Annotated[
        str,
        typer.Option("--from", help="earliest, latest, or a time: 2026-11-25T12:00Z, 10m (ago), Unix milliseconds."),
    ] = "earliest",
    count: Annotated[int | None, typer.Option("--count", min=1, help="Stop after this many records.")] = None,
    until: Annotated[str | None, typer.Option("--until", help="Only records before this time.")] = None,
    key: Annotated[str | None, typer.Option("--key", help="Only records with this key.")] = None,
    is_key_partitioned: Annotated[
        bool,
        typer.Option("--key-partition", help="Read only the partition that Kafka's partitioner selects for --key."),
    ] = False,
    offsets: Annotated[
        str | None, typer.Option("--offset", help="Read only these partitions, from these offsets: 0:17,3:0.")
    ] = None,
    pattern: Annotated[
        str | None, typer.Option("--filter", help="Only records that match this pattern of `filter=`, in JSON.")
    ] = None,
    text: Annotated[str, typer.Option("--text", help="Only records with this text in key, headers or data.")] = "",
    timeout_s: Annotated[
        float | None, typer.Option("--timeout", min=0, help="Stop reading after this many seconds.")
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Wait for new records; stop with Ctrl-C.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Print the events of a topic up to its current end, oldest first within each partition.

    With --json, each event is a CloudEvent on one line. Records that cannot be decoded are shown raw. With --follow,
    waits for a declared topic that does not exist yet. After a search, standard error says what was not searched, and
    how to continue.

    Example:  sixfold tail git.pushed --from latest --follow
    """
    from sixfold.operations.search import scan
    from sixfold.operations.search import topic as search

    follow = follow or start == "latest"
    if follow and (until or offsets or is_key_partitioned or timeout_s is not None):
        raise UsageError("--until, --offset, --key-partition and --timeout search existing records; omit --follow")
    start_position = parse_start(start)
    query = search.Query(
        key=None if key is None else os.fsencode(key),
        is_key_partitioned=is_key_partitioned,
        start_ms=max(0, start_position.timestamp_ms) if start_position.at == "timestamp" else None,
        end_ms=None if until is None else parse_time_ms(until, "--until"),
        offsets=None if offsets is None else scan.parse_offsets(offsets),
        filter=None if pattern is None else search.parse_filter(pattern),
        text=text,
    )
    with Wait(
        f"waiting for new events of {topic}; stop with Ctrl-C" if follow else f"reading {topic}", is_endless=follow
    ):
        base.run(_tail(ctx, topic, start_position, query, count, timeout_s, follow=follow, as_json=as_json))


async def _tail(
    ctx: typer.Context,
    topic: str,
    start_position: bus.Start,
    query: Query,
    count: int | None,
    timeout_s: float | None,
    *,
    follow: bool,
    as_json: bool,
) -> None:
    from sixfold.cli import schema

    async with base.process(ctx) as process:
        event_bus = process.require_bus()
        existing = await event_bus.topics([topic]) or await event_bus.topics()
        if topic not in existing:
            topic = await _resolve_topic(process, base.get_catalog(ctx), topic, existing)
        if topic not in existing:
            if not follow:
                raise UsageError(
                    f"the topic {topic!r} is declared, but does not exist yet; wait for it with --follow, or create it "
                    "with `sixfold run` or `sixfold topics apply`"
                )
            await _wait_for_topic(event_bus, topic, process.clock)
            if start_position == bus.LATEST:
                start_position = bus.EARLIEST  # all of its records are newer than this command
        if follow:
            matches = _follow(process, topic, start_position, query, count)
        else:
            matches = _search(process, existing[topic], query, count, timeout_s)
        async with contextlib.aclosing(matches):
            async for record in matches:
                await schema.load_record_schema(process, record)
                if as_json:
                    output.print_json(output.record_to_json(record, process.registry))
                else:
                    output.print_view(output.record_to_text(record, process.registry))


async def _follow(
    process: Process, topic: str, start: bus.Start, query: Query, count: int | None
) -> AsyncGenerator[bus.Record]:
    """Yields the matches of `query` as they arrive. Reports the first value of each kind that it cannot test."""
    from sixfold.operations.search.topic import Matcher

    event_bus = process.require_bus()
    matcher = Matcher(process, query)
    yielded_count = reported_count = 0
    async with (
        event_bus.assign(await list_partitions(event_bus, topic), start=start) as consumer,
        contextlib.aclosing(reader.follow(consumer)) as batches,
    ):
        async for records in batches:
            matches = await matcher.select(records)
            if len(gaps := matcher.list_gaps()) > reported_count:
                reported_count = len(gaps)
                _print_gaps(gaps)
            for record in matches:
                yield record
                yielded_count += 1
                if yielded_count == count:
                    return


async def _search(
    process: Process, spec: bus.TopicSpec, query: Query, count: int | None, timeout_s: float | None
) -> AsyncGenerator[bus.Record]:
    """Yields the existing matches of `query`. Then reports what it did not cover, unless it only listed the topic."""
    from sixfold.operations.search.scan import Budget
    from sixfold.operations.search.topic import Query, TopicSearch

    budget = Budget(process.clock, math.inf if timeout_s is None else timeout_s)
    search = TopicSearch(process, spec, query, budget)
    await search.plan()
    total = search.scan.count_remaining()
    with Wait(f"reading {spec.name}", lambda: f"{budget.records_read:,} of {total:,} records"):
        async with contextlib.aclosing(search.stream(count)) as matches:
            async for record in matches:
                yield record
    if query != Query() or timeout_s is not None:
        _print_gaps(search.list_gaps())
        if offsets := search.scan.format_remaining():
            output.errors.print(f"continue with --offset {offsets}", highlight=False, soft_wrap=True)


def _print_gaps(gaps: Sequence[Gap]) -> None:
    for gap in gaps:
        message = f"[yellow]not searched:[/yellow] {output.escape_markup(gap.message)}"
        output.errors.print(message, highlight=False, soft_wrap=True)


async def _resolve_topic(process: Process, catalog: Catalog, name: str, existing: Mapping[str, bus.TopicSpec]) -> str:
    """Returns the topic of the event type `name`, or `name` if it is a declared topic. Raises UnknownNameError."""
    if name in catalog.events:
        return catalog.event(name).__event__.topic
    if catalog.topic(name) is not None:
        return name
    applications = await released.list_applications(process, catalog)
    if topics := {stored.topic for owner in applications for stored in owner.types if stored.type == name}:
        if len(topics) > 1:
            raise UsageError(f"{name} has several topics; choose one of {', '.join(sorted(topics))}")
        return topics.pop()
    own_topics = required.collect_required_topics(
        catalog.user_functions, catalog.topic_settings, existing, catalog.client_events
    )
    advice = catalog.advise_app("`sixfold topics list` lists all")
    raise unknown_name_error("topic", name, {*existing, *own_topics}, advice)


async def _wait_for_topic(event_bus: bus.Bus, topic: str, clock: clocks.Clock) -> None:
    message = f"waiting for the topic {topic}, which does not exist yet; `sixfold run` creates it"
    output.print_note(message)
    while topic not in await event_bus.topics([topic]):
        await clock.sleep(_TOPIC_POLL_S)
