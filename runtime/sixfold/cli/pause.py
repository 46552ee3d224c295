"""`sixfold pause`, `resume`, `rewind` and `grow`."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
from typing import Annotated

import msgspec
import typer

from sixfold import errors, released
from sixfold.bus import reader
from sixfold.bus.base import EARLIEST, LATEST, Bus
from sixfold.catalog import Catalog
from sixfold.cli import base, completion, functions, output
from sixfold.cli.command import Result, View, command, table
from sixfold.cli.topics import parse_time_ms
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.machine import times
from sixfold.operations import grow, rewind
from sixfold.operations.tables import writer
from sixfold.process import Process
from sixfold.user_code import load_catalog_topology
from sixfold.worker.control import pause
from sixfold.worker.failures import dead_letters
from sixfold_events import Event
from sixfold_events.types.aws_lambda import EventSourceMappingChanged

FunctionArgument = Annotated[
    str, typer.Argument(help="The function's name.", autocompletion=completion.complete_function)
]


@command(events=[EventSourceMappingChanged])
async def pause_function(
    ctx: typer.Context,
    process: Process,
    function: FunctionArgument,
    timeout: Annotated[float, typer.Option(min=0, help="Seconds to wait for the workers.")] = pause.TIMEOUT_S,
) -> Result:
    """Pause a function on all machines, also across restarts. Its events wait in their topics.

    Returns when all its workers have committed their results and stopped.

    Example:  sixfold pause accept
    """
    await _check_name(ctx, process, function, mapping_option="--no-enabled")
    state = await pause.pause(process.require_bus(), function, process.clock, timeout_s=timeout)
    data = {"function": function, "paused": True, "since_ms": state.since_ms}
    return Result(data, f"{function} is paused; continue with `sixfold resume {function}`")


@command(events=[EventSourceMappingChanged])
async def resume_function(ctx: typer.Context, process: Process, function: FunctionArgument) -> Result:
    """Resume a paused function. Its workers continue within a few seconds.

    Example:  sixfold resume accept
    """
    was_paused = await pause.resume(process.require_bus(), function) is not None
    if not was_paused:
        await _check_name(ctx, process, function, mapping_option="--enabled")
    data = {"function": function, "paused": False, "was_paused": was_paused}
    return Result(data, f"{function} is resumed" if was_paused else f"{function} was not paused")


async def _check_name(ctx: typer.Context, process: Process, name: str, *, mapping_option: str) -> None:
    """Raises UsageError unless `name` is a function that is declared, has run on this bus, or is paused."""
    if mapping := await _find_mapping(process, name):
        raise errors.UsageError(f"{name} is an event source mapping; use {_format_update(mapping, mapping_option)}")
    bus = process.require_bus()
    names = {function.name for function in base.functions(ctx)}
    if name in names or await pause.read(bus, name) or await bus.committed(name) or await bus.list_members(name):
        return
    names.update(await functions.read_latest_reports(process, include_ended=True))
    if name not in names:
        advice = base.get_catalog(ctx).advise_app("`sixfold functions list --all` lists all")
        raise errors.unknown_name_error("function", name, names, advice)


async def _find_mapping(process: Process, group: str) -> EventSourceMappingChanged | None:
    """Returns the event source mapping whose consumer group is `group`."""
    bus = process.require_bus()
    topic = EventSourceMappingChanged.__event__.topic
    mappings: dict[str, EventSourceMappingChanged] = {}

    def add(event: Event) -> None:
        assert isinstance(event, EventSourceMappingChanged)
        mappings[event.uuid] = event

    if topic in await bus.topics([topic]):
        await reader.read_once(bus, process.registry, topic, add)
    return next((entry for entry in mappings.values() if entry.consumer_group == group and not entry.deleted), None)


def _format_update(mapping: EventSourceMappingChanged, option: str) -> str:
    return f"`aws lambda update-event-source-mapping --uuid {mapping.uuid} {option}`"


class TableOption(enum.Enum):
    """The values of `--tables`."""

    EMPTY = "empty"
    KEEP = "keep"


@command(events=[EventSourceMappingChanged])
async def rewind_function(
    ctx: typer.Context,
    process: Process,
    function: FunctionArgument,
    *,
    to: Annotated[
        str,
        typer.Option(
            metavar="TARGET",
            help="earliest, latest, committed, remaining, an offset, a time such as 2026-03-01T12:00Z, or 1h (ago).",
        ),
    ],
    topic: Annotated[str | None, typer.Option(help="Only this topic.")] = None,
    partition: Annotated[int | None, typer.Option(min=0, help="Only this partition.")] = None,
    tables: Annotated[
        TableOption | None,
        typer.Option(help="Delete or keep rows, windows and timers. Required with tables."),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the plan, and change nothing.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Allow it for Sixfold's services, and for state that cannot be built again.")
    ] = False,
    new_batch_ids: Annotated[
        bool, typer.Option("--new-batch-ids", help="Accept new ids for repeatable batches. Required with them.")
    ] = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Move a paused or stopped function to other offsets, to handle events again or to skip them.

    A function that is not released needs --app, except for `--to remaining`.

    `--to committed` accepts the offsets that the function's group has now, for example after a failover to a mirror.
    `--to remaining` accepts the loss of deleted records or offsets, and changes nothing else.

    Example:  sixfold rewind accept --to 2026-03-01T12:00Z --dry-run
    """
    table_choice: rewind.TableChoice | None = None if tables is None else tables.value
    request = rewind.Request(_parse_target(to), topic, partition, table_choice, force, new_batch_ids)
    bus = process.require_bus()
    catalog = base.get_catalog(ctx)
    application = {} if function in catalog.functions else await released.load_functions(process, catalog, function)
    declared = application.get(function) or await _find_function(process, catalog, function, request, dry_run=dry_run)
    if not force:
        await _check_unforced(bus, catalog, declared, request, dry_run=dry_run)
    async with contextlib.nullcontext() if dry_run else writer.lock_function(process, function):
        if not dry_run:
            await rewind.check_stopped(bus, function, process.clock)
            if state := await pause.read(bus, function):
                await bus.restore_offsets(function, state.saved_offsets)
        offsets = await rewind.read_offsets(bus, declared, request.target)
        apps = base.get_settings(ctx).apps
        topology = Topology(application.values()) if application else load_catalog_topology(catalog, apps)
        plan = await rewind.add_state_losses(bus, rewind.build_plan(declared, request, offsets, topology))
        if plan.losses and not (force or dry_run):
            raise errors.UsageError(rewind.describe_losses(plan))
        if not dry_run:
            plan = await rewind.save_state(bus, declared, plan, process.data_dir, process.clock)
        if not as_json:
            Result(plan, _render_plan(plan, is_dry_run=dry_run)).print(as_json=False)
        if dry_run:
            outcome = "dry run: nothing was changed"
        elif await rewind.apply(bus, plan, process.clock):
            outcome = f"{function} was rewound and is still paused; continue with `sixfold resume {function}`"
        else:
            outcome = f"{function} was rewound, and continues there when you start it"
    return Result({**msgspec.structs.asdict(plan), "dry_run": dry_run}, outcome)


@command()
async def grow_function(
    ctx: typer.Context,
    process: Process,
    function: FunctionArgument,
    *,
    partitions: Annotated[int, typer.Option(min=1, help="A multiple of the present number.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the plan, and change nothing.")] = False,
) -> Result:
    """Give a function with state more partitions, or continue it after partitions were added to its input.

    It is paused while its rows, windows and timers move; its producers continue. The command prints the `key_by=` that
    the function then needs. Repeat it after a failure.

    Example:  sixfold --app app.py grow total --partitions 24
    """
    declared = base.get_function(ctx, function)
    catalog = base.get_catalog(ctx)
    for application in await released.list_applications(process, catalog):
        if function in application.function_names and application.has_open_release:
            raise errors.UsageError(f"a release of {application.name} is open, and may be undone; wait for its end")
    process.topology = load_catalog_topology(catalog, base.get_settings(ctx).apps)
    async with contextlib.nullcontext() if dry_run else writer.lock_function(process, function):
        plan = await grow.grow(process, declared, partitions, dry_run=dry_run)
    verb = "would have" if dry_run else "has"
    lines: list[View] = [f"{function} {verb} {partitions} partitions (before: {plan.old_partitions}).", *plan.warnings]
    if plan.copied_topics or plan.key_by:
        pairs = ", ".join(f'{name}: "{field}"' for name, field in plan.key_by.items())
        lines.append(f'Start it with {f"key_by={{{pairs}}}" if pairs else "its key_by="} and ordering="time".')
        lines.append("With another ordering, the events of a key that has moved in its input can change their order.")
    if dry_run:
        lines.append("dry run: nothing was changed")
    elif await pause.read(process.require_bus(), function):
        lines.append(f"It is paused; continue with `sixfold resume {function}`.")
    return Result({**msgspec.structs.asdict(plan), "dry_run": dry_run}, lines)


def _parse_target(text: str) -> rewind.Target:
    match text:
        case "earliest" | "latest" | "committed" | "remaining":
            return text
    if text.isdecimal():
        return int(text)
    return times.to_datetime(
        parse_time_ms(text, "--to: expected earliest, latest, committed, remaining, an offset or a time")
    )


async def _find_function(
    process: Process, catalog: Catalog, name: str, request: rewind.Request, *, dry_run: bool
) -> AnyFunction:
    """Returns the declaration of the function or event source mapping `name`. Only that says which state it has."""
    mapping = None if name in catalog.functions else await _find_mapping(process, name)
    if mapping is None:
        needs_code = name in catalog.functions or request.target != "remaining"
        return (None if needs_code else await _find_reported(process, name)) or catalog.function(name)
    if mapping.enabled and not dry_run:
        raise errors.UsageError(f"the mapping {name} is enabled; first run {_format_update(mapping, '--no-enabled')}")
    return dead_letters.create_placeholder(name, (mapping.topic,), mapping.destination)


async def _find_reported(process: Process, name: str) -> AnyFunction | None:
    """Returns a placeholder with the topics and the start that the function has last reported."""
    reports = (await functions.read_latest_reports(process, include_ended=True)).get(name)
    if not reports or reports[-1].start == "timestamp":  # a report lacks that time
        return None
    entry = reports[-1]
    placeholder = dead_letters.create_placeholder(name, tuple(entry.topics), None)
    return dataclasses.replace(placeholder, start=LATEST if entry.start == "latest" else EARLIEST)


async def _check_unforced(
    bus: Bus, catalog: Catalog, function: AnyFunction, request: rewind.Request, *, dry_run: bool
) -> None:
    await grow.check_rewind(bus, function, request)
    if not dry_run:
        _check_not_service(catalog, function.name)
    await rewind.check_workflow_state(bus, function)


def _check_not_service(catalog: Catalog, name: str) -> None:
    if name in catalog.functions and name not in {function.name for function in key_by.expand(catalog.user_functions)}:
        raise errors.UsageError(
            f"{name} belongs to a service of Sixfold. A rewind can repeat or skip its effects, such as deployments and "
            "deletions, and its tables may be the only copy of its data. Check the plan with --dry-run, then add --force"
        )


def _render_plan(plan: rewind.Plan, *, is_dry_run: bool) -> list[View]:
    columns = {"Topic": "topic", "Partition": "partition", "Old offset": "old_offset", "New offset": "new_offset"}
    views: list[View] = [table(plan.moves, {**columns, "End": "end_offset"})]
    numbers = {move.partition for move in plan.moves}
    effects = [(_describe_state(step), _describe_effect(step, numbers)) for step in plan.state]
    effects += [(f"output {topic}", "old events stay; new ones get the same ids") for topic in plan.repeated_outputs]
    if effects:
        views.append(table(effects, {"State": lambda effect: effect[0], "Effect": lambda effect: effect[1]}))
    if plan.losses:
        views.append(f"{rewind.describe_losses(plan)}.")
    if plan.export:
        views.append(
            f"The old state is kept for a week: `sixfold tables import {plan.function} {plan.export} --force` restores it."
        )
    elif plan.emptied_partitions and is_dry_run:
        views.append("The old state is first saved in the data directory.")
    return [*views, *plan.warnings]


def _describe_state(step: rewind.StateStep) -> str:
    return f"{step.kind} {step.table}" if step.kind in ("table", "windows") else step.kind


def _describe_effect(step: rewind.StateStep, numbers: set[int]) -> str:
    if not step.emptied_partitions:
        return "kept"
    if len(numbers) > 1 and numbers == set(step.emptied_partitions):
        return "emptied"
    return f"emptied in partition {', '.join(map(str, step.emptied_partitions))}"
