"""`sixfold invoke`: calls a function once. It publishes the outputs only with `--emit`."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Group

from sixfold import user_code
from sixfold.aws_lambda import LambdaFunction
from sixfold.aws_lambda.invoke import invoke_for_cli
from sixfold.cli import base, completion, output, topics
from sixfold.cli.command import Markup, Result, command, styled
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import UsageError
from sixfold.operations.replay import invoke as local_invoke
from sixfold.process import Process
from sixfold.telemetry import logs
from sixfold.worker import lifecycle
from sixfold.workflows.functions import WorkflowFunction

EVENT_BYTES_MAX = 16 * 1024 * 1024
FunctionArgument = Annotated[
    str,
    typer.Argument(
        help="A function's name, MODULE:ATTRIBUTE, or FILE.py:ATTRIBUTE.", autocompletion=completion.complete_function
    ),
]


@command()
async def invoke(
    ctx: typer.Context,
    function: FunctionArgument,
    data: Annotated[str | None, typer.Option("--data", help="The event's fields as one JSON object.")] = None,
    event: Annotated[
        str | None,
        typer.Option("--event", help="File with the event's fields or a CloudEvent in JSON, or - for stdin."),
    ] = None,
    position: Annotated[str | None, typer.Option("--from", help="A record of the log: TOPIC:PARTITION:OFFSET.")] = None,
    count: Annotated[
        int | None,
        typer.Option(
            "--count", min=1, max=10_000, help="With --from: number of consecutive records, passed as a list."
        ),
    ] = None,
    event_type: Annotated[
        str | None, typer.Option("--type", help="Type or topic of the event, if the function consumes several.")
    ] = None,
    key: Annotated[str | None, typer.Option("--key", help="Key of the record, if it has no event class.")] = None,
    emit: Annotated[bool, typer.Option("--emit", help="Publish the emitted events.")] = False,
) -> Result:
    """Call a function with an event or a record of the log. Print its result and the events it would emit.

    Exit code 1 if it fails. A batch function gets all records of --count in one call.

    The transaction of an inbox is rolled back. The handler's other resources are real.

    Example:  sixfold invoke app.py:check_limit --data '{"customer": "ada", "amount_cents": 40000}'

    Example:  sixfold events sample git.pushed | sixfold invoke pipeline.source --event -

    Example:  sixfold invoke pipeline.source --from git.pushed:0:17 --count 3
    """
    sources = [source for source in (data, event, position) if source is not None]
    if len(sources) != 1:
        raise UsageError(
            f"expected one of --data JSON, --event FILE and --from TOPIC:PARTITION:OFFSET, found {len(sources)}"
        )
    if position is None and count is not None:
        raise UsageError("--count needs --from, because --data and --event give one event")
    if position is not None and key is not None:
        raise UsageError("--key needs --data or --event, because a record of the log has its own")
    logs.to_terminal(include_stdlib=False)  # shows what the handler logs
    with Wait(f"waiting for {function} to return", is_endless=True):  # no spinner: the handler may start a debugger
        declared = resolve_function(ctx, function)
        print_resources_note(declared, rolls_back=not emit)
        if position is not None:
            invocations = await _invoke_from(ctx, declared, position, count or 1, emit=emit)
        else:
            payload = _read(event or "-") if data is None else data.encode(errors="surrogateescape")
            invocations = [await _invoke(ctx, declared, payload, event_type, key, emit=emit)]
    has_failed = any(invocation.error is not None for invocation in invocations)
    view = Group(*map(_render, invocations))
    return Result(invocations[0] if count is None else invocations, view, exit_code=int(has_failed))


async def _invoke(
    ctx: typer.Context, function: AnyFunction, data: bytes, event_type: str | None, key: str | None, *, emit: bool
) -> local_invoke.Invocation:
    async with _process(ctx, emit=emit) as process:
        if emit:
            await lifecycle.create_topics(
                process.require_bus(), [function], base.get_catalog(ctx).topic_settings.values()
            )
        if isinstance(function, LambdaFunction):
            return await invoke_for_cli(function, data, process)
        return await local_invoke.invoke(function, data, process=process, event_type=event_type, key=key, emit=emit)


async def _invoke_from(
    ctx: typer.Context, function: AnyFunction, position: str, count: int, *, emit: bool
) -> list[local_invoke.Invocation]:
    start = topics.parse_position(position)
    async with base.process(ctx) as process:
        bus = process.require_bus()
        records = await topics.read_from(bus, start, count)
        if emit:
            await lifecycle.create_topics(bus, [function], base.get_catalog(ctx).topic_settings.values())
        return await local_invoke.invoke_from(function, records, process=process, emit=emit)


def print_resources_note(function: AnyFunction, *, rolls_back: bool = False) -> None:
    """Says what a dry run does not prevent. A handler can have side effects without declaring a resource."""
    note = "the handler's resources are real, such as its databases and HTTP calls"
    if rolls_back and function.has_inbox:
        note = (
            "each call sees the inbox's database as it is now, with the writes of real deliveries, and is rolled back; "
            "the handler's other resources are real"
        )
    output.errors.print(f"note: {note}", style="dim", highlight=False, soft_wrap=True)


def resolve_function(ctx: typer.Context, name: str) -> AnyFunction:
    """Returns the function that `name` refers to. Raises UsageError.

    `name` is the name of an installed function, or a reference to user code such as `app.py` or `shop.app`.
    """
    if not user_code.is_reference(name) and not user_code.is_module(name, base.get_catalog(ctx)):
        functions: Sequence[AnyFunction] = [base.get_function(ctx, name)]
    else:
        functions = user_code.load_functions(name)
    if functions and all(isinstance(function, WorkflowFunction) for function in functions):
        raise UsageError(
            f"{name} is a workflow, expected a function; `sixfold publish` starts a run, `sixfold workflows check` replays "
            "the open runs with new code, and Harness tests it"
        )
    if not functions:
        raise user_code.AppReferenceError(f"{name}: contains no function; decorate one with @function(on=…)")
    if len(functions) > 1:
        names = ", ".join(function.name for function in functions)
        raise UsageError(f"{name} contains several functions ({names}); select one with {name}:ATTRIBUTE")
    return functions[0]


@contextlib.asynccontextmanager
async def _process(ctx: typer.Context, *, emit: bool) -> AsyncIterator[Process]:
    """Yields the `Process` in which `sixfold invoke` calls the user's function.

    The process gets no bus if `emit` is false and the embedded bus does not exist yet. So a dry run does not create the
    bus.
    """
    settings = base.get_settings(ctx)
    if emit or settings.bus_url != base.BUS_URL or (settings.data_dir / "bus").exists():
        async with base.process(ctx) as process:
            yield process
        return
    process = Process(name="invoke", data_dir=settings.data_dir, registry=base.get_catalog(ctx).events_only.registry)
    async with process.resources:
        yield process


def _read(event: str) -> bytes:
    data = base.read_input(event, chars_max=EVENT_BYTES_MAX + 1).encode()
    if len(data) > EVENT_BYTES_MAX:
        raise UsageError(f"{event} is larger than {EVENT_BYTES_MAX:,} bytes; expected a single event")
    return data


def _render(outcome: local_invoke.Invocation) -> Group:
    parts = []
    if outcome.position:
        parts.append(styled("[bold cyan]{}[/bold cyan]", outcome.position))
    if outcome.error is not None:
        parts.append(styled("[bold red]{}[/bold red]: {}", outcome.error.errorType, outcome.error.errorMessage))
        parts.append(styled("[dim]{}[/dim]", "\n".join(outcome.error.stackTrace)))
        parts.append(styled("a worker would {} it", outcome.verdict))
    elif outcome.skipped:
        parts.append(styled("a worker would skip it because of its type or the filter"))
    else:
        parts.append(styled("[bold]result[/bold] {}", _to_json(outcome.result)))
        word = "emitted" if outcome.emitted else "would emit"
        for event in outcome.outputs:
            target = f"{event['type'] or 'a record'} to {event['topic']}{_format_key(event)}"
            parts.append(styled("[bold]{}[/bold] {}: {}", word, target, _to_json(event["data"])))
        if outcome.reply is not None:
            parts.append(styled("[bold]reply[/bold] {}: {}", outcome.reply["type"], _to_json(outcome.reply["data"])))
        parts += [
            styled("[bold]row[/bold] {} {}: {}", table, key, _to_json(value))
            for table, rows in outcome.tables.items()
            for key, value in rows.items()
        ]
        parts += [_format_timer(timer) for timer in outcome.timers]
    parts.append(styled("[dim]{} took {} ms[/dim]", outcome.function, f"{outcome.duration_ms:.1f}"))
    return Group(*parts)


def _format_key(event: dict[str, Any]) -> str:
    """The key of an event class is among its fields."""
    return f" with the key {event['partitionkey']}" if "partitionkey" in event and not event["type"] else ""


def _format_timer(timer: dict[str, Any]) -> Markup:
    name = timer["name"] or "(without a name)"
    if timer["at"] is None:
        return styled("[bold]timer[/bold] {} cancelled", name)
    return styled("[bold]timer[/bold] {} at {}: {} {}", name, timer["at"], timer["type"], _to_json(timer["data"]))


def _to_json(value: object) -> str:
    return msgspec.json.encode(value).decode()
