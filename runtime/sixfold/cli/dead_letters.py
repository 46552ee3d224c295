"""`sixfold dlq`: lists, shows, redrives and discards dead letters."""

from __future__ import annotations

import base64
import collections
import contextlib
import sys
from collections.abc import AsyncIterator
from typing import Annotated, Any

import msgspec
import typer
from rich.table import Table

from sixfold import bus, released
from sixfold.bus import reader
from sixfold.cli import base, completion, output, schema
from sixfold.cli.command import Markup, Result, View, command, styled
from sixfold.concurrency.waits import OUTCOME_WAIT_S, Wait
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold.worker.failures import dead_letters
from sixfold.worker.failures.error_groups import ErrorGroups
from sixfold.worker.failures.handled_letters import Mark
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry

MAPPING_TOPIC_PREFIX = "lambda."
"""Prefix of the dead-letter topics of event source mappings, whose functions no app declares."""
_NUMBERS_MAX = 10

app = typer.Typer(
    help="List, show, redrive and delete dead letters: records that functions could not handle.",
    epilog="Example:  sixfold dlq show pipeline.source 0",
    no_args_is_help=True,
)

FunctionArgument = Annotated[
    str, typer.Argument(help="The function that failed.", autocompletion=completion.complete_function)
]


@app.command("list")
def list_dead_letters(
    ctx: typer.Context,
    function: Annotated[
        str | None,
        typer.Argument(help="Only this function.", autocompletion=completion.complete_function),
    ] = None,
    include_all: Annotated[bool, typer.Option("--all", help="Include redriven and discarded ones.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """List dead letters, oldest first, and then their number for each error.

    Example:  sixfold dlq list pipeline.source
    """
    base.run(_list(ctx, function, include_all=include_all, as_json=as_json))


@command(app)
async def show(
    ctx: typer.Context,
    process: Process,
    function: FunctionArgument,
    offset: Annotated[int, typer.Argument(min=0, help="Its number in `dlq list`.")],
) -> Result:
    """Show a dead letter with its event, raw value and stack trace.

    Example:  sixfold dlq show pipeline.source 0
    """
    details = await _read_details(ctx, process, function, offset)
    return Result(details, _render_details(details))


NumbersArgument = Annotated[list[int] | None, typer.Argument(min=0, help="Numbers in `dlq list`; or use --all.")]
AllOption = Annotated[bool, typer.Option("--all", help="All that wait now, also those that you have not seen.")]


@command(app)
async def redrive(
    ctx: typer.Context,
    function: FunctionArgument,
    numbers: NumbersArgument = None,
    include_all: AllOption = False,
    rate: Annotated[float, typer.Option(min=0.1, help="Maximum dead letters per second.")] = dead_letters.RATE_PER_S,
    redrives_max: Annotated[
        int, typer.Option(min=1, help="Skip dead letters that were redriven this often.")
    ] = dead_letters.REDRIVES_MAX,
    out_of_order: Annotated[
        bool, typer.Option("--out-of-order", help="Also after later events of their keys.")
    ] = False,
) -> Result:
    """Send dead letters back to the function that failed. Other functions do not get them again.

    If the function runs, this waits up to 15 seconds, and shows which letters have returned.

    Example:  sixfold dlq redrive pipeline.source --all --rate 20
    """
    offsets = _select_offsets(function, numbers, include_all=include_all)
    async with _open_letters(ctx, function, offsets, needs_topics=True) as letters:
        with Wait(f"redriving to {function}") as wait:
            result = await letters.redrive(
                offsets,
                rate_per_s=rate,
                redrives_max=redrives_max,
                progress=lambda count: wait.count(count, unit="sent"),
                out_of_order=out_of_order,
            )
        with Wait(f"waiting until {function} has handled them"):
            returned = await letters.wait_for_returned(result, OUTCOME_WAIT_S)
    data: dict[str, Any] = {"function": function, "redriven": result.sent, "looping": result.looping}
    data |= {"gone": result.missing, "incomplete": result.incomplete}
    data["returned"] = None if returned is None else [listed.number for listed in returned]
    text = f"dead letters sent back to {function}: {len(result.sent)}"
    if result.looping:
        text += (
            f"; {len(result.looping)} were skipped because they were redriven {redrives_max} times or more"
            + _format_numbers(result.looping)
        )
    if result.missing:
        text += (
            f"; {len(result.missing)} cannot be sent{_format_numbers(result.missing)}: they were too large to store with "
            f"their value, and the original record no longer exists; discard them with `sixfold dlq delete {function}`"
        )
    if result.incomplete:
        text += (
            f"; {len(result.incomplete)} stay{_format_numbers(result.incomplete)}: a repeatable batch is sent whole, and "
            "other letters of theirs have expired, have failed too often, or lack their value"
            + ("" if include_all else "; for the last case, try --all")
        )
    if returned is None:
        outcome = f"{result.describe_wait(function)}; see `sixfold status {function}`. What fails is listed again."
        return Result(data, [text, outcome])
    views: list[View] = [text]
    if result.sent:
        views.append(f"{function} has handled {len(result.sent) - len(returned):,} of {len(result.sent):,}.")
    if returned:
        registry = base.get_catalog(ctx).registry
        rows = [_build_row(listed.number, listed.letter, registry, handled=False) for listed in returned[:_NUMBERS_MAX]]
        views += [f"dead letters again: {len(returned):,}{_format_numbers(data['returned'])}", _render_table(rows)]
    return Result(data, views)


@command(app)
def delete(
    ctx: typer.Context,
    function: FunctionArgument,
    numbers: NumbersArgument = None,
    include_all: AllOption = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask.")] = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Delete dead letters: they are no longer listed or redriven. Their data stays in the topic.

    In a terminal, --all first shows their errors and asks. Letters that arrive meanwhile stay.

    Example:  sixfold dlq delete pipeline.source 3 4
    """
    named = _select_offsets(function, numbers, include_all=include_all)
    offsets = named
    if include_all and not (yes or as_json) and sys.stdin.isatty() and output.console.is_terminal:
        offsets, groups = base.run(_read_waiting(ctx, function))
        if offsets:
            output.console.print(_render_groups({function: groups}))
            typer.confirm(f"Discard these dead letters ({len(offsets):,})?", abort=True, err=True)

    async def drop() -> list[int]:
        async with _open_letters(ctx, function, named) as letters:
            return await letters.drop(offsets)

    dropped = base.run(drop())
    text = f"dead letters discarded: {len(dropped)}{_format_numbers(dropped)}"
    return Result({"function": function, "dropped": dropped}, text)


async def _read_waiting(ctx: typer.Context, name: str) -> tuple[set[int], ErrorGroups]:
    """Returns the numbers of the unhandled dead letters of the function `name`, and their errors."""
    numbers = set[int]()
    groups = ErrorGroups()
    async with _open_letters(ctx, name, None) as letters:
        async for listed in letters.iter_letters():
            numbers.add(listed.number)
            groups.add(listed.number, listed.letter.error_type, listed.letter.error_message)
    return numbers, groups


def _format_numbers(numbers: list[int]) -> str:
    more = f", … {numbers[-1]}" if len(numbers) > _NUMBERS_MAX else ""
    return f" ({', '.join(map(str, numbers[:_NUMBERS_MAX]))}{more})" if numbers else ""


def _select_offsets(function: str, offsets: list[int] | None, *, include_all: bool) -> set[int] | None:
    if include_all == bool(offsets):
        raise UsageError(f"expected either numbers of dead letters or --all; `sixfold dlq list {function}` lists them")
    return None if include_all else set(offsets or ())


async def _add_reported_topics(process: Process, placeholder: AnyFunction) -> AnyFunction:
    """Returns `placeholder` with the topics in its last metrics report, which determine its retry topic's settings."""
    from sixfold.cli.functions import read_latest_reports

    name = placeholder.name
    reports = None
    with contextlib.suppress(bus.BusRejectedError):
        reports = (await read_latest_reports(process, include_ended=True)).get(name)
    if not reports or not reports[-1].topics:
        raise UsageError(
            f"no worker has reported the topics of {name}, so its retry topic cannot be determined; name its app with "
            f"--app, as in `sixfold --app FILE dlq redrive {name} --all`"
        )
    return dead_letters.create_placeholder(name, tuple(reports[-1].topics), placeholder.dead_letter_topic)


async def _find_function(ctx: typer.Context, process: Process, name: str) -> AnyFunction:
    """Returns the function `name`. Raises UnknownNameError.

    If it is neither installed nor in `--app`, returns a placeholder made from its release or its dead-letter topic.
    """
    catalog = base.get_catalog(ctx)
    if name not in catalog.functions:
        if function := (await released.load_functions(process, catalog, name)).get(name):
            return function
        own_topics = {f"{name}.dlq"}.intersection(await process.require_bus().count_partitions())
        unlisted = await dead_letters.find_unknown_functions(
            process.require_bus(), catalog.functions.values(), own_topics
        )
        if name in unlisted or own_topics:  # its topic can be empty
            return unlisted.get(name) or dead_letters.create_placeholder(name, (f"{name}.retry",), None)
    return catalog.function(name)


@contextlib.asynccontextmanager
async def _open_letters(
    ctx: typer.Context, name: str, offsets: set[int] | None, *, needs_topics: bool = False
) -> AsyncIterator[dead_letters.DeadLetters]:
    """Opens the dead letters of the function `name`. Raises UsageError unless each of `offsets` is an unhandled one."""
    async with base.process(ctx) as process:
        function = await _find_function(ctx, process, name)
        is_mapping = function.dead_letter_topic.startswith(MAPPING_TOPIC_PREFIX)
        if needs_topics and name not in base.get_catalog(ctx).functions and not is_mapping:
            function = await _add_reported_topics(process, function)
        async with dead_letters.DeadLetters(process.require_bus(), function, clock=process.clock) as letters:
            if offsets and (missing := offsets - {listed.number async for listed in letters.iter_letters()}):
                advice = f"`sixfold dlq list {name}` lists them"
                raise UsageError(f"{name} has no unhandled dead letter {min(missing)}; {advice}")
            yield letters


async def _list(ctx: typer.Context, name: str | None, *, include_all: bool, as_json: bool) -> None:
    catalog = base.get_catalog(ctx)
    async with base.process(ctx) as process:
        event_bus = process.require_bus()
        topics = await event_bus.topics()
        if name:
            names = [name, name + key_by.SUFFIX] if f"{name}{key_by.SUFFIX}.dlq" in topics else [name]
            functions = [await _find_function(ctx, process, member) for member in names]
        else:
            unlisted = await dead_letters.find_unknown_functions(event_bus, catalog.functions.values())
            functions = [*catalog.functions.values(), *unlisted.values()]
        groups: dict[str, ErrorGroups] = collections.defaultdict(ErrorGroups)
        with output.JsonArrayPrinter() if as_json else output.TablePrinter(_render_table) as rows:
            for function in functions:
                if function.dead_letter_topic not in topics:
                    continue
                async with dead_letters.DeadLetters(event_bus, function) as letters:
                    async for listed in letters.iter_letters(handled=include_all):
                        letter = listed.letter
                        if (letter.key or b"").startswith(b"\0"):  # it may be Avro
                            await schema.load_record_schema(process, letter.to_record())
                        is_handled = letters.is_handled(listed.mark)
                        rows.add(_build_row(listed.number, letter, process.registry, handled=is_handled))
                        groups[function.name].add(listed.number, letter.error_type, letter.error_message)
    if not as_json and any(function_groups.count > 1 for function_groups in groups.values()):
        output.console.print(_render_groups(groups))


def _render_groups(groups: dict[str, ErrorGroups]) -> Table:
    table = Table("Function", "Count", "Oldest", "Error")
    for name, function_groups in groups.items():
        for group in function_groups.list_by_count():
            error = output.escape_markup(group.error)
            table.add_row(output.escape_markup(name), f"{group.count:,}", str(group.first_number), error)
    return table


def _build_row(
    offset: int, letter: dead_letters.DeadLetter, registry: TypeRegistry, *, handled: bool
) -> dict[str, Any]:
    return {
        "function": letter.function,
        "offset": offset,
        "handled": handled,
        "topic": letter.topic,
        "partition": letter.partition,
        "original_offset": letter.offset,
        "key": None if letter.key is None else output.format_key(letter.to_record(), registry),
        "attempts": letter.attempts,
        "redrives": letter.redrives,
        "error_type": letter.error_type,
        "error_message": letter.error_message,
        "missing": letter.missing,
        "skipped": "" if handled else dead_letters.advise_skipped(letter.function, letter.skipped, offset),
        "type": cloudevents.parse_attributes(letter.headers).type,
    }


def _render_table(rows: list[dict[str, Any]]) -> Table | str:
    if not rows:
        return (
            "no dead letters; a record becomes one after its last attempt. `sixfold top` shows functions with retries"
        )
    table = Table("Function", "Number", "Source", "Key", "Type", "Attempts", "Error")
    for row in rows:
        table.add_row(
            output.escape_markup(row["function"]),
            str(row["offset"]) + (" (handled)" if row["handled"] else ""),
            output.escape_markup(f"{row['topic']}:{row['partition']}:{row['original_offset']}")
            + (" (value only there)" if row["missing"] else ""),
            output.escape_markup(row["key"] or ""),
            output.escape_markup(row["type"]),
            str(row["attempts"]) + (f" (redriven {row['redrives']}x)" if row["redrives"] else ""),
            output.escape_markup(f"{row['error_type'].removeprefix('builtins.')}: {row['error_message']}")
            + (output.escape_markup(f"; {row['skipped']}") if row["skipped"] else ""),
        )
    return table


async def _read_details(ctx: typer.Context, process: Process, name: str, offset: int) -> dict[str, Any]:
    event_bus = process.require_bus()
    function = await _find_function(ctx, process, name)
    record = None
    if function.dead_letter_topic in await event_bus.topics([function.dead_letter_topic]):
        record = await reader.record_at(event_bus, bus.TopicPartition(function.dead_letter_topic, 0), offset)
    if record is None:
        raise UsageError(f"{name} has no dead letter {offset}; `sixfold dlq list {name}` lists them")
    letter = dead_letters.parse_dead_letter(record)
    async with dead_letters.DeadLetters(event_bus, function) as letters:
        row = _build_row(record.offset, letter, process.registry, handled=letters.is_handled(Mark.from_record(record)))
    source_record = await dead_letters.read_original(event_bus, letter) if letter.missing else None
    if source_record is not None:
        letter = dead_letters.with_original_record(letter, source_record)
    original = letter.to_record()
    await schema.load_record_schema(process, original)
    return {
        **row,
        "gone": bool(letter.missing),
        "event": output.record_to_json(original, process.registry),
        "value_base64": base64.b64encode(letter.value or b"").decode(),
        "error_stack": letter.error_stack,
    }


def _render_details(details: dict[str, Any]) -> Markup:
    event = msgspec.json.format(msgspec.json.encode(details["event"]), indent=2).decode()
    position = f"{details['topic']}:{details['partition']}:{details['original_offset']}"
    availability = "which no longer has it, so it cannot be redriven" if details["gone"] else "where it was read"
    note = f"the value is only in {position} (it {details['missing']}), {availability}\n" if details["missing"] else ""
    handled = "it was redriven or discarded since\n" if details["handled"] else ""
    skipped = details["skipped"] and details["skipped"] + "\n"
    return styled(
        "[bold]{}[/bold] could not handle {} in {} attempts\n{}",
        output.escape_control(details["function"]),
        output.escape_control(position),
        details["attempts"],
        f"{handled}{skipped}{note}{event}\n{details['error_stack']}",
    )
