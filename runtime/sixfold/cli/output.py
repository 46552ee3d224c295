"""Output of commands: tables, JSON, records, and errors with their exit codes."""

from __future__ import annotations

import base64
import contextlib
import copy
import json
import math
import os
import sys
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import Annotated, Any, NoReturn, Self

import msgspec
import typer
from rich.cells import cell_len
from rich.console import Console, Group, RenderableType
from rich.markup import escape, render
from rich.segment import Segment, Segments
from rich.table import Column, Row, Table
from rich.text import Text

from sixfold import bus
from sixfold.bus import binding
from sixfold.errors import SixfoldError, UsageError
from sixfold.machine import times
from sixfold.telemetry.logs import escape_control as escape_control
from sixfold_events import DecodeError, EventDefinitionError
from sixfold_events.classes import models
from sixfold_events.errors import EventDataError
from sixfold_events.formats import avro, scalars
from sixfold_events.formats.json_dialects import Number
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry

# Formats a record: as a CloudEvent with its event, JSON, Avro or text, otherwise raw. Never raises.


def record_to_json(record: bus.Record, registry: TypeRegistry) -> dict[str, Any]:
    """Returns `record` as a CloudEvent in JSON format, with the extensions topic, partition and offset.

    If the record's value cannot be decoded, the result has the raw value in the field `data_base64` and the reason in
    the extension `decodeerror`. Source: CloudEvents JSON Format 1.0.2.
    """
    record = binding.verify(record)
    attributes = cloudevents.parse_attributes(record.headers, record.timestamp_ms, record.value)
    cloud_event: dict[str, Any] = {
        "specversion": "1.0",
        "id": attributes.id or f"{record.topic}-{record.partition}-{record.offset}",
        "type": attributes.type or _find_record_name(record, registry) or "unknown",
        "source": attributes.source or "unknown",
        "time": None if record.timestamp_ms < 0 else format_timestamp(record.timestamp_ms),
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
    }
    if record.key is not None:
        cloud_event["partitionkey"] = format_key(record, registry)
    for name, value in (
        ("correlationid", attributes.correlation_id),
        ("causationid", attributes.causation_id),
        ("traceparent", attributes.traceparent),
    ):
        if value:
            cloud_event[name] = value
    if record.value is None:
        cloud_event["tombstone"] = True
        return cloud_event
    try:
        data = registry.decode_any(record.value, record.headers, record.topic, is_exact=True)
        builtins = msgspec.to_builtins(models.dump(data), builtin_types=[Number], enc_hook=models.enc_hook)
        cloud_event["data"] = models.replace_leaves(builtins, _format_number)
        cloud_event["datacontenttype"] = "text/plain" if isinstance(data, str) else "application/json"
    except (DecodeError, RecursionError) as error:
        cloud_event["data_base64"] = base64.b64encode(record.value).decode()
        cloud_event["datacontenttype"] = "application/octet-stream"
        cloud_event["decodeerror"] = str(error)
    return cloud_event


def format_type(cloud_event: dict[str, Any]) -> str:
    """Returns the type of a result of `record_to_json` for people. JSON and text need no type: they are "plain"."""
    is_plain = cloud_event["type"] == "unknown" and "decodeerror" not in cloud_event
    return "plain" if is_plain else str(cloud_event["type"])


def _format_number(value: Any) -> Any:
    """Keeps all digits of a number. JSON has no NaN and no Infinity, so they become text, as in Protobuf's JSON."""
    if isinstance(value, Number):
        return float(value) if scalars.is_float(value) else msgspec.Raw(str(value))
    return json.dumps(value) if isinstance(value, float) and not math.isfinite(value) else value


def record_to_text(record: bus.Record, registry: TypeRegistry) -> Text:
    """Formats a record as one line: time, position, key, type, data. Control characters are escaped."""
    cloud_event = record_to_json(record, registry)
    line = Text(overflow="ignore", no_wrap=True)
    line.append(f"{cloud_event['time'] or '(no timestamp)'} ", style="dim")
    line.append(f"{record.topic}:{record.partition}:{record.offset} ", style="cyan")
    if record.key is not None:
        line.append(f"{escape_control(cloud_event['partitionkey'])} ", style="magenta")
    line.append(f"{escape_control(format_type(cloud_event))} ", style="bold")
    if "data" in cloud_event:
        line.append(escape_control(msgspec.json.encode(cloud_event["data"]).decode()))
    elif "tombstone" in cloud_event:
        line.append("(tombstone)", style="yellow")
    else:
        line.append(
            f"(cannot decode: {escape_control(cloud_event['decodeerror'])}) {(record.value or b'').hex()}",
            style="yellow",
        )
    return line


def format_timestamp(time_ms: int) -> str:
    """Formats a record's timestamp with milliseconds, or as a number if it is not a time."""
    if not times.FIRST_MS <= time_ms <= times.LAST_MS:  # its producer counts in smaller units
        return str(time_ms)
    return times.format_time(time_ms, "milliseconds")


def _find_record_name(record: bus.Record, registry: TypeRegistry) -> str:
    """Returns the name in the Avro schema of the record's value; empty if it has none."""
    schema = registry.get_record_schema(record.value or b"", record.headers, f"{record.topic}-value")
    return str(schema.get("name", "")) if isinstance(schema, dict) else ""


def decode_key(record: bus.Record, registry: TypeRegistry) -> Any:
    """Returns the data of a key in Avro; None for another key. Raises DecodeError and UnknownSchemaError.

    A binary number also begins with a zero. So a key counts as Avro only if the record's value has a schema id, too.
    """
    key = record.key or b""
    has_schema_id = record.value is None or avro.count_schema_id_bytes(record.value)
    prefix_bytes = avro.count_schema_id_bytes(key)
    if not has_schema_id or not 0 < prefix_bytes < len(key) or not any(key[:prefix_bytes]):
        return None
    return registry.decode_any(key, (), subject=f"{record.topic}-key")


def format_key(record: bus.Record, registry: TypeRegistry) -> str:
    """Returns the key of `record` as text; empty if it has none."""
    with contextlib.suppress(DecodeError):
        if (data := decode_key(record, registry)) is not None:
            return data if isinstance(data, str) else msgspec.json.encode(data).decode()
    return (record.key or b"").decode(errors="backslashreplace")


def escape_markup(text: str) -> str:
    """Escapes brackets and control characters, so that Rich prints `text` literally and not as markup.

    Use it for text that other users wrote.
    """
    return escape(escape_control(text))


def colorize(word: str, colours: Mapping[str, str]) -> str:
    """Returns `word` with the markup for its colour in `colours`, if it has one."""
    colour = colours.get(word)
    return f"[{colour}]{word}[/{colour}]" if colour else word


PIPE_WIDTH = 240
"""Width of output that does not go to a terminal."""


class _Console(Console):
    def on_broken_pipe(self) -> None:
        exit_on_broken_pipe()


console = _Console(emoji=False)  # others' text may contain `:key:`
"""Standard output: results."""
errors = _Console(stderr=True, emoji=False)
"""Standard error: progress, warnings, errors."""

JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON for machines instead of a table.")]


def reset_error_console() -> None:
    """Sets up the console for errors again. Call this after standard error was redirected to a file.

    The library Rich decides whether to use colours only when a console is set up.
    """
    Console.__init__(errors, stderr=True, emoji=False)


def exit_on_broken_pipe() -> NoReturn:
    """Exits without a message, with the exit code for SIGPIPE.

    Call it when the program that reads the output has closed the pipe, as `head` does.
    """
    # Discard buffered output; otherwise the interpreter would report an error at its exit.
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    raise typer.Exit(141)


def as_failure(error: BaseException) -> SixfoldError | None:
    """Returns `error` as a SixfoldError to show to the user; None if it is unexpected, which means a bug.

    An exception group with one exception is unwrapped. A connection error of httpx becomes "the gateway does not
    respond".
    """
    error = unwrap_group(error)
    if isinstance(error, SixfoldError):
        return error
    if isinstance(error, EventDataError | EventDefinitionError):
        return UsageError(str(error))
    httpx_module = sys.modules.get("httpx")
    if httpx_module is not None and isinstance(error, httpx_module.TransportError):
        return SixfoldError(
            f"the gateway does not respond ({str(error) or type(error).__name__}); check with `sixfold status` "
            "that the system is running"
        )
    return None


def unwrap_group(error: BaseException) -> BaseException:
    """Unwraps an exception group that contains exactly one exception. Returns any other error unchanged."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def fail(error: SixfoldError) -> NoReturn:
    """Prints `error` and exits with its exit code."""
    print_error(error)
    raise typer.Exit(to_exit_code(error))


def print_error(error: SixfoldError) -> None:
    """Prints `error` to standard error."""
    message = "\n".join(map(escape_markup, str(error).split("\n")))
    errors.print(f"[bold red]error:[/bold red] {message}", highlight=False, soft_wrap=True)


def print_note(text: str) -> None:
    """Prints `text` to standard error as it is: without markup, colours or wrapping."""
    errors.print(text, markup=False, highlight=False, soft_wrap=True)


def to_exit_code(error: SixfoldError) -> int:
    """2 for a UsageError, 1 for any other error."""
    return 2 if isinstance(error, UsageError) else 1


def print_view(rendered: RenderableType) -> None:
    """Prints a table or text to standard output. Nothing is truncated, and text is not wrapped."""
    _widen()
    for part in rendered.renderables if isinstance(rendered, Group) else (rendered,):
        for column in part.columns if isinstance(part, Table) else ():
            if not column.no_wrap:
                column.overflow = "fold"
    if isinstance(rendered, Text) and not console.is_terminal:
        print(rendered.plain, flush=True)  # noqa: T201 (Rich is slow, and a file needs no styles)
    else:
        view = _merge_rows(rendered) if isinstance(rendered, Table) else rendered
        console.print(view, soft_wrap=isinstance(view, str | Text))


def _widen() -> None:
    if not console.is_terminal and "COLUMNS" not in os.environ:
        console.width = PIPE_WIDTH  # files and pipes have no width


def fit(table: Table, *optional_headers: str) -> Table:
    """Returns a copy of `table` with columns removed until it fits the terminal.

    Empty columns go first, then those whose headers are in `optional_headers`. Without this, Rich would shrink all
    columns until names are unreadable.
    """
    _widen()
    columns = list(table.columns)
    empty = [column for column in columns if not any(column.cells)]
    for column in (*empty, *(column for name in optional_headers for column in columns if column.header == name)):
        if column in columns and sum(map(_measure_min_width, columns)) + 1 > console.width:
            columns = [other for other in columns if other is not column]
    fitted = Table(*(column.copy() for column in columns))
    for row in zip(*(column.cells for column in columns), strict=True):
        fitted.add_row(*row)
    return fitted


def _measure_min_width(column: Column) -> int:
    """Returns the minimum width of a table column, including its border. Words stay whole unless they are too long."""
    texts = [Text.from_markup(str(cell)).plain for cell in (column.header, *column.cells)]
    parts = [part for text in texts for part in (text.splitlines() if column.no_wrap else text.split())]
    return 3 + min(max(map(cell_len, parts), default=0), column.min_width or PIPE_WIDTH)


def _merge_rows(table: Table) -> Table:
    """Joins all rows of `table` into one row of many lines. It looks the same, but Rich draws it much faster.

    Returns `table` itself if its rows have lines between them or styles, or if a cell needs several lines.
    """
    if not all(isinstance(cell, str) for column in table.columns for cell in column.cells):
        return table
    texts = [[render(str(cell), emoji=False) for cell in (column.header, *column.cells)] for column in table.columns]
    columns = [[text.plain for text in column] for column in texts]
    is_plain = all(text.plain.isprintable() and not text.spans for column in texts for text in column[1:])
    has_row_settings = table.show_lines or any(row != Row() for row in table.rows)
    width = 1 + sum(3 + max(map(cell_len, cells)) for cells in columns)
    if not table.rows or not is_plain or has_row_settings or width > console.width:
        return table
    merged = copy.copy(table)
    merged.columns = [column.copy() for column in table.columns]
    merged.rows = []
    blocks = []
    for column, cells in zip(merged.columns, columns, strict=True):
        # With a fixed width and finished lines, Rich neither measures nor wraps the cells.
        column.width = width = max(column.min_width or 0, *map(cell_len, cells))
        lines = [" " * (width - cell_len(cell)) + cell if column.justify == "right" else cell for cell in cells[1:]]
        blocks.append(Segments([Segment("\n".join(lines) + "\n")]))
    merged.add_row(*blocks)
    return merged


def print_json(data: Any) -> None:
    """Prints `data` as one line of JSON, without wrapping and colours."""
    sys.stdout.write(msgspec.json.encode(data).decode() + "\n")
    sys.stdout.flush()


def format_json(value: object) -> str:
    """Formats `value` as one line of JSON for people, with spaces."""
    return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()


def shorten(text: str, chars_max: int = 200) -> str:
    """Returns the beginning of `text`, with an ellipsis if there is more."""
    return text if len(text) <= chars_max else f"{text[:chars_max]}…"


# Long lists, printed while they are read: as one JSON array, or as several tables.
# Nothing is printed before the first row, so an earlier failure leaves standard output empty. A later failure closes
# the array, which then contains all rows so far.

ROWS_MAX = 200
"""Maximum number of rows per table."""


class JsonArrayPrinter:
    """Prints one JSON array on one line, item by item."""

    def __init__(self) -> None:
        self._is_started = False

    def add(self, row: Any) -> None:
        """Prints `row`, of any type that msgspec encodes."""
        sys.stdout.write(f"{',' if self._is_started else '['}{msgspec.json.encode(row).decode()}")
        self._is_started = True

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, BrokenPipeError) or (error is not None and not self._is_started):
            return
        sys.stdout.write("]\n" if self._is_started else "[]\n")
        sys.stdout.flush()


class TablePrinter:
    """Prints a long list while it is read, as a series of tables with up to `ROWS_MAX` rows each.

    `render` makes a table from some rows. If the list is empty, it is called once without rows.
    """

    def __init__(self, render: Callable[[list[Any]], RenderableType]) -> None:
        self._render = render
        self._pending_rows: list[Any] = []
        self._has_printed = False

    def add(self, row: Any) -> None:
        """Adds a row. When `ROWS_MAX` rows are collected, prints them as one table."""
        self._pending_rows.append(row)
        if len(self._pending_rows) == ROWS_MAX:
            self._print()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._pending_rows or (error is None and not self._has_printed):
            self._print()

    def _print(self) -> None:
        print_view(self._render(self._pending_rows))
        self._pending_rows = []
        self._has_printed = True
