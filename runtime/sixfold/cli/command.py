"""Declares a command that prints one result: a view for people, or JSON with `--json`.

    @command(app, "list")
    async def list_keys(process: Process, prefix: PrefixOption = "") -> Result:
        rows = await read_keys(process, prefix)
        return Result(rows, table(rows, {"key": "key_id", "state": "state"}))

A command that prints while it runs is a plain Typer command, and calls `base.run` itself.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass
from inspect import Parameter
from typing import Any

import typer
from rich.console import RenderableType
from rich.table import Table

from sixfold.cli import base, output
from sixfold.errors import SixfoldError
from sixfold_events import Event


class Markup(str):
    """Text whose Rich markup is applied. Any other string in a view is printed literally.

    Prefer `styled`, which escapes the values. Concatenating or formatting a `Markup` returns a plain string.
    """

    __slots__ = ()


def styled(template: str, *values: object) -> Markup:
    """Formats `template`, which has Rich markup, with the escaped `values`: `styled("[bold]{}[/bold]", name)`."""
    return Markup(template.format(*map(_to_markup, values)))


def _to_markup(value: object) -> str:
    """Escapes `value` unless it is a `Markup`. Line breaks stay."""
    if isinstance(value, Markup):
        return value
    return "\n".join(map(output.escape_markup, str(value).split("\n")))


def table[Row](rows: Iterable[Row], columns: Mapping[str, str | Callable[[Row], object]] | Sequence[str]) -> Table:
    """Builds a table with escaped cells.

    `columns` maps each header to the name of a row's key or attribute, or to a function of the row. In a sequence, each
    header is also that name. None is an empty cell, and the items of a list or tuple are joined by commas.
    """
    fields = columns.values() if isinstance(columns, Mapping) else columns
    result = Table(*columns)
    for row in rows:
        result.add_row(*(_format_cell(_get_field(row, field)) for field in fields))
    return result


def _get_field(row: Any, field: str | Callable[[Any], object]) -> object:
    if callable(field):
        return field(row)
    return row.get(field) if isinstance(row, Mapping) else getattr(row, field)


def _format_cell(value: object) -> str:
    if value is None:
        return ""
    if isinstance(value, list | tuple):
        return ", ".join(map(_format_cell, value))
    return value if isinstance(value, Markup) else output.escape_markup(str(value))


@dataclass(frozen=True)
class Verbatim:
    """Output that users save to a file. It is written as it is: not escaped, not wrapped, and without a final newline."""

    text: str | Iterable[str]
    """The text, or its parts if it is long."""


View = RenderableType | Verbatim


@dataclass(frozen=True)
class Result:
    """What a command prints, and how it exits."""

    data: Any
    """Printed with `--json`: any type that msgspec encodes."""
    view: View | list[View]
    """Printed otherwise: a string, a `Markup`, a table or anything else that Rich renders, or a list of these."""
    exit_code: int = 0
    error: SixfoldError | None = None
    """A failure that is reported after the output. It sets the exit code if `exit_code` is 0."""

    def print(self, *, as_json: bool) -> None:
        """Prints the data or the view to standard output. Exits with 141 if the reader has closed the pipe."""
        try:
            if as_json:
                output.print_json(self.data)
            else:
                for view in self.view if isinstance(self.view, list) else [self.view]:
                    _print_view(view)
        except BrokenPipeError:  # Typer would exit with 1
            output.exit_on_broken_pipe()


def _print_view(view: View) -> None:
    if isinstance(view, Verbatim):
        for part in [view.text] if isinstance(view.text, str) else view.text:
            sys.stdout.write(part)
        sys.stdout.flush()
    elif isinstance(view, str):
        output.print_view(_to_markup(view))
    else:
        output.print_view(view)


CommandFunction = Callable[..., Coroutine[Any, Any, Result] | Result]


class Command:
    """The callback that Typer calls for a function that is decorated with `command`."""

    def __init__(self, function: CommandFunction, events: Sequence[type[Event]] | None) -> None:
        functools.update_wrapper(self, function, assigned=("__module__", "__name__", "__qualname__", "__doc__"))
        self.__annotations__ = {}  # Typer requires them, but `__signature__` has the types
        self._function = function
        self._events = events

    @functools.cached_property
    def _parameters(self) -> Mapping[str, Parameter]:
        # Evaluating annotations takes about a millisecond, so only the command that is called does it.
        return inspect.signature(self._function, eval_str=True).parameters

    @property
    def __signature__(self) -> inspect.Signature:
        """The parameters that Typer sees: the function's own without `process`, and `ctx` and `--json`."""
        parameters = {
            name: parameter.replace(kind=Parameter.KEYWORD_ONLY) for name, parameter in self._parameters.items()
        }
        parameters.pop("process", None)
        parameters.setdefault("ctx", Parameter("ctx", Parameter.KEYWORD_ONLY, annotation=typer.Context))
        json_option = Parameter("as_json", Parameter.KEYWORD_ONLY, default=False, annotation=output.JsonOption)
        parameters.setdefault("as_json", json_option)
        return inspect.Signature(list(parameters.values()))

    def __call__(self, **arguments: Any) -> None:
        try:
            result = self._run(arguments)
            base.confirm_changes(arguments["ctx"])
        except SixfoldError as error:
            output.fail(error)
        result.print(as_json=arguments["as_json"])
        if result.error is not None:
            output.print_error(result.error)
            raise typer.Exit(result.exit_code or output.to_exit_code(result.error))
        if result.exit_code:
            raise typer.Exit(result.exit_code)

    def _run(self, arguments: Mapping[str, Any]) -> Result:
        own_arguments = {name: value for name, value in arguments.items() if name in self._parameters}
        if "process" in self._parameters:
            return base.run(self._call_with_process(arguments["ctx"], own_arguments))
        outcome = self._function(**own_arguments)
        return outcome if isinstance(outcome, Result) else base.run(outcome)

    async def _call_with_process(self, ctx: typer.Context, arguments: Mapping[str, Any]) -> Result:
        async with base.process(ctx, self._events) as process:
            call = self._function(process=process, **arguments)
            assert not isinstance(call, Result), "a command that takes `process` must be `async`"
            return await call


def command(
    app: typer.Typer | None = None,
    name: str | None = None,
    *,
    events: Sequence[type[Event]] | None = None,
    **options: Any,
) -> Callable[[CommandFunction], Command]:
    """Makes a function that returns a `Result` a command of `app`, with the option `--json`.

    The function's parameters are the command's arguments and options, as in Typer, except for these optional ones:

    - `process: Process` is open while the function runs, and decodes `events` (see `base.process`). Without this
      parameter the bus is not opened, and the function need not be `async`.
    - `ctx: typer.Context` gives access to the global options, and to `base.process` if the bus is not always needed.
    - `as_json: output.JsonOption` is for a function that prints progress only for people.

    `name` and `options` are passed to `app.command`. A top-level command has no `app`: `main.COMMANDS` lists it.
    """

    def register(function: CommandFunction) -> Command:
        callback = Command(function, events)
        if app is not None:
            app.command(name, **options)(callback)
        return callback

    return register
