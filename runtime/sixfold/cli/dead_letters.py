"""`sixfold dlq`: lists, shows, redrives and discards dead letters."""

from __future__ import annotations

import base64
import contextlib
from typing import Annotated, Any

import msgspec
import typer
from rich.markup import escape
from rich.table import Table

from sixfold import bus
from sixfold.bus import reader
from sixfold.cli import base, completion, output, schema
from sixfold.errors import UsageError
from sixfold.function import AnyFunction
from sixfold.waits import Wait
from sixfold.worker import dead_letters
from sixfold_events import cloudevents

MAPPED = "lambda."
"""Prefix of the dead-letter topics of event source mappings, whose functions no app declares."""

app = typer.Typer(
    help="List, show, redrive and discard dead letters: records that functions could not handle.",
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
        typer.Argument(help="Only this function.", show_default=False, autocompletion=completion.complete_function),
    ] = None,
    everything: Annotated[bool, typer.Option("--all", help="Include redriven and discarded ones.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """List dead letters, oldest first, with their errors.

    Example:  sixfold dlq list pipeline.source
    """
    base.run(_list(ctx, function, everything=everything, as_json=as_json))


@app.command()
def show(
    ctx: typer.Context,
    function: FunctionArgument,
    offset: Annotated[int, typer.Argument(min=0, help="Its number in `dlq list`.")],
    as_json: output.JsonOption = False,
) -> None:
    """Show a dead letter with its event, raw value and stack trace.

    Example:  sixfold dlq show pipeline.source 0
    """
    found = base.run(_show(ctx, function, offset))
    output.show(found, as_json=as_json, render=lambda: _details(found))


NumbersArgument = Annotated[
    list[int] | None, typer.Argument(min=0, help="Numbers in `dlq list`; or use --all.", show_default=False)
]
AllOption = Annotated[bool, typer.Option("--all", help="All dead letters that were not handled yet.")]


@app.command()
def redrive(
    ctx: typer.Context,
    function: FunctionArgument,
    numbers: NumbersArgument = None,
    everything: AllOption = False,
    rate: Annotated[float, typer.Option(min=0.1, help="Maximum dead letters per second.")] = dead_letters.RATE_PER_S,
    redrives_max: Annotated[
        int, typer.Option(min=1, help="Skip dead letters that were redriven this often.")
    ] = dead_letters.REDRIVES_MAX,
    as_json: output.JsonOption = False,
) -> None:
    """Send dead letters back to the function that failed. Other functions do not get them again.

    Example:  sixfold dlq redrive pipeline.source --all --rate 20
    """
    wanted = _wanted(function, numbers, everything=everything)
    done = base.run(_redrive(ctx, function, wanted, rate=rate, redrives_max=redrives_max))
    data = {"function": function, "redriven": done.sent, "looping": done.looping, "gone": done.gone}
    text = f"dead letters sent back to {function}: {len(done.sent)}"
    if done.looping:
        shown = ", ".join(map(str, done.looping[:10]))
        text += f"; {len(done.looping)} were skipped because they were redriven {redrives_max} times or more ({shown})"
    if done.gone:
        shown = ", ".join(map(str, done.gone[:10]))
        text += (
            f"; {len(done.gone)} cannot be sent ({shown}): they were too large to store with their value, and "
            f"the original record no longer exists; discard them with `sixfold dlq drop {function}`"
        )
    output.show(data, as_json=as_json, render=lambda: escape(text))


@app.command()
def drop(
    ctx: typer.Context,
    function: FunctionArgument,
    numbers: NumbersArgument = None,
    everything: AllOption = False,
    as_json: output.JsonOption = False,
) -> None:
    """Discard dead letters: they are no longer listed or redriven. Their data stays in the topic.

    Example:  sixfold dlq drop pipeline.source 3 4
    """
    wanted = _wanted(function, numbers, everything=everything)
    dropped = base.run(_drop(ctx, function, wanted))
    data = {"function": function, "dropped": dropped}
    output.show(data, as_json=as_json, render=lambda: f"dead letters discarded: {len(dropped)}")


def _wanted(function: str, numbers: list[int] | None, *, everything: bool) -> set[int] | None:
    if everything == bool(numbers):
        raise UsageError(f"expected either numbers of dead letters or --all; `sixfold dlq list {function}` lists them")
    return None if everything else set(numbers or ())


async def _redrive(
    ctx: typer.Context, name: str, numbers: set[int] | None, *, rate: float, redrives_max: int
) -> dead_letters.RedriveResult:
    async with contextlib.AsyncExitStack() as exits:
        process = await exits.enter_async_context(base.process(ctx))
        function = await _function(ctx, process.require_bus(), name)
        if name not in base.known(ctx).functions and not function.dead_letter_topic.startswith(MAPPED):
            raise UsageError(
                f"the function {name} is unknown here, so its retry topic cannot be determined; name its app with --app"
            )
        opened = dead_letters.DeadLetters(process.require_bus(), function, clock=process.clock)
        letters = await exits.enter_async_context(opened)
        await _check(letters, name, numbers)
        with Wait(f"redriving to {name}") as wait:
            return await letters.redrive(
                numbers,
                rate_per_s=rate,
                redrives_max=redrives_max,
                progress=lambda count: wait.count(count, unit="sent"),
            )


async def _drop(ctx: typer.Context, name: str, numbers: set[int] | None) -> list[int]:
    async with base.process(ctx) as process:
        function = await _function(ctx, process.require_bus(), name)
        async with dead_letters.DeadLetters(process.require_bus(), function, clock=process.clock) as letters:
            await _check(letters, name, numbers)
            return await letters.drop(numbers)


async def _function(ctx: typer.Context, opened: bus.Bus, name: str) -> AnyFunction:
    """Returns the function `name`. Raises UnknownNameError.

    If it is neither installed nor in `--app`, returns a placeholder made from its dead-letter topic.
    """
    known = base.known(ctx)
    if name not in known.functions:
        unlisted = await dead_letters.unknown_functions(opened, known.functions.values())
        if name in unlisted:
            return unlisted[name]
    return known.function(name)


async def _check(letters: dead_letters.DeadLetters, name: str, numbers: set[int] | None) -> None:
    """Raises UsageError unless each of `numbers` is the offset of an unhandled dead letter of the function `name`."""
    if numbers:
        missing = sorted(numbers - {each.number async for each in letters.letters()})
        if missing:
            raise UsageError(f"{name} has no unhandled dead letter {missing[0]}; `sixfold dlq list {name}` lists them")


async def _list(ctx: typer.Context, name: str | None, *, everything: bool, as_json: bool) -> None:
    known = base.known(ctx)
    async with base.process(ctx) as process:
        opened = process.require_bus()
        topics = await opened.topics()
        if name:
            wanted = [await _function(ctx, opened, name)]
        else:
            unlisted = await dead_letters.unknown_functions(opened, known.functions.values())
            wanted = [*known.functions.values(), *unlisted.values()]
        with output.rows(as_json=as_json, render=_table) as rows:
            for function in wanted:
                if function.dead_letter_topic not in topics:
                    continue
                async with dead_letters.DeadLetters(opened, function) as letters:
                    async for each in letters.letters(handled=everything):
                        rows.add(_row(each.number, each.letter, handled=letters.is_handled(each.number)))


def _row(offset: int, letter: dead_letters.DeadLetter, *, handled: bool) -> dict[str, Any]:
    return {
        "function": letter.function,
        "offset": offset,
        "handled": handled,
        "topic": letter.topic,
        "partition": letter.partition,
        "original_offset": letter.offset,
        "attempts": letter.attempts,
        "redrives": letter.redrives,
        "error_type": letter.error_type,
        "error_message": letter.error_message,
        "missing": letter.missing,
        "type": cloudevents.attributes_of(letter.headers).type,
    }


def _table(rows: list[dict[str, Any]]) -> Table | str:
    if not rows:
        return (
            "no dead letters; a record becomes one after its last attempt. `sixfold top` shows functions with retries"
        )
    table = Table("Function", "Number", "Source", "Type", "Attempts", "Error")
    for row in rows:
        table.add_row(
            output.literal(row["function"]),
            str(row["offset"]) + (" (handled)" if row["handled"] else ""),
            output.literal(f"{row['topic']}:{row['partition']}:{row['original_offset']}")
            + (" (value only there)" if row["missing"] else ""),
            output.literal(row["type"]),
            str(row["attempts"]) + (f" (redriven {row['redrives']}x)" if row["redrives"] else ""),
            output.literal(f"{row['error_type'].removeprefix('builtins.')}: {row['error_message']}"),
        )
    return table


async def _show(ctx: typer.Context, name: str, offset: int) -> dict[str, Any]:
    async with base.process(ctx) as process:
        opened = process.require_bus()
        function = await _function(ctx, opened, name)
        record = None
        if function.dead_letter_topic in await opened.topics():
            record = await reader.record_at(opened, bus.TopicPartition(function.dead_letter_topic, 0), offset)
        if record is None:
            raise UsageError(f"{name} has no dead letter {offset}; `sixfold dlq list {name}` lists them")
        letter = dead_letters.read(record)
        async with dead_letters.DeadLetters(opened, function) as letters:
            row = _row(record.offset, letter, handled=letters.is_handled(record.offset))
        found = await dead_letters.original_of(opened, letter) if letter.missing else None
        if found is not None:
            letter = dead_letters.whole(letter, found)
        original = bus.Record(
            topic=letter.topic,
            partition=letter.partition,
            offset=letter.offset,
            timestamp_ms=max(letter.timestamp_ms, 0),
            key=letter.key,
            value=letter.value,
            headers=letter.headers,
        )
        await schema.prepare(process, original)
        return {
            **row,
            "gone": bool(letter.missing),
            "event": output.as_json(original, process.registry),
            "value_base64": base64.b64encode(letter.value or b"").decode(),
            "error_stack": letter.error_stack,
        }


def _details(found: dict[str, Any]) -> str:
    event = msgspec.json.format(msgspec.json.encode(found["event"]), indent=2).decode()
    place = f"{found['topic']}:{found['partition']}:{found['original_offset']}"
    where = "which no longer has it, so it cannot be redriven" if found["gone"] else "where it was read"
    note = f"the value is only in {place} (it {found['missing']}), {where}\n" if found["missing"] else ""
    handled = "it was redriven or discarded since\n" if found["handled"] else ""
    text = "\n".join(map(output.literal, f"{note}{event}\n{found['error_stack']}".split("\n")))
    return (
        f"[bold]{output.literal(found['function'])}[/bold] could not handle {output.literal(place)} in {found['attempts']} attempts\n"
        f"{handled}"
        f"{text}"
    )
