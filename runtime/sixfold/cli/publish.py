"""`sixfold publish`: publishes events from JSON after checking them.

`sixfold events`: event types and samples.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import typer
from rich.markup import escape
from rich.syntax import Syntax
from rich.table import Table

from sixfold import bus, encryption, publisher, released
from sixfold.bus import binding, validation
from sixfold.cli import base, completion, input_files, output, schema, topics
from sixfold.cli.command import Result, Verbatim, command, table
from sixfold.cli.input_files import InputError
from sixfold.concurrency.waits import Wait
from sixfold.errors import SixfoldError, UnknownNameError, UsageError, unknown_name_error
from sixfold.machine import clock as clocks
from sixfold.operations.repair import output_files
from sixfold.operations.replay.samples import build_sample
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold_events import Event, Tombstone
from sixfold_events.classes import models
from sixfold_events.errors import EventDataError
from sixfold_events.formats import avro, json_format
from sixfold_events.records import cloudevents

CHECKED_BYTES_MAX = 64 * 1024 * 1024
"""Input is held in parts of this size. A longer file is read twice, to check it first; a pipe is checked by parts."""
CHECKED_EVENTS_MAX = 50_000
"""The same limit as a number of events. A small event takes about a kilobyte of memory until it is published."""
BATCH_SIZE = 500
PRINTED_EVENTS_MAX = 20
SOURCE = "/cli"

RecordChunk = list[tuple[int, bus.NewRecord]]
"""Checked records that are not published yet, with their line numbers."""
Reader = Callable[[str], Iterator[input_files.Entry]]
Encoder = Callable[[bytes], Awaitable[bus.NewRecord]]


class PublishError(SixfoldError):
    """The bus failed during publishing. The message says which input lines were already published."""


def publish(
    ctx: typer.Context,
    event_type: Annotated[
        str | None,
        typer.Argument(
            metavar="[TYPE]",
            help="An event type, for example git.pushed; see `sixfold events list`.",
            autocompletion=completion.complete_event_type,
        ),
    ] = None,
    data: Annotated[str | None, typer.Option("--data", help="The event's fields as one JSON object.")] = None,
    file: Annotated[
        str | None, typer.Option("--file", help="File with JSON or with one record per line, or - for standard input.")
    ] = None,
    binary: input_files.BinaryOption = False,
    count: Annotated[int, typer.Option("--count", min=1, help="Publish --data this many times.")] = 1,
    topic: Annotated[
        str | None, typer.Option("--topic", help="In place of TYPE: publish --data or --file to TOPIC as it is.")
    ] = None,
    key: Annotated[str | None, typer.Option("--key", help="With --topic: the record's key.")] = None,
    delete: Annotated[
        bool, typer.Option("--delete", help="Publish a tombstone, which deletes --key from the topic.")
    ] = False,
    header: Annotated[
        list[str] | None, typer.Option("--header", metavar="NAME=VALUE", help="Add a header. Can be repeated.")
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Publish events of one type, raw records, or with only --file the missing outputs of `tables repair`.

    If one event is invalid, nothing is stored. A pipe is checked and stored in parts of 50,000 events or 64 MiB.

    Example:  sixfold events sample git.pushed | sixfold publish git.pushed --file -

    Example:  sixfold publish --topic orders --key o-1 --data '{"id": "o-1"}'
    """
    if binary and (topic is None or file is None):
        raise UsageError("--binary works only with --topic and --file")
    if file is not None and count == 1 and not any((event_type, topic, data, key, delete, header)):
        base.run(_publish_missing(ctx, file, as_json=as_json))
        return
    if (event_type is None) == (topic is None):
        raise UsageError("expected an event type or --topic TOPIC; `sixfold events list` lists the types")
    if delete and (key is None or data is not None or file is not None):
        raise UsageError("--delete needs --key KEY, and neither --data nor --file")
    if not delete and (data is None) == (file is None):
        sample = f"; `sixfold events sample {event_type}` prints a sample" if event_type else ""
        raise UsageError(f"expected --data DATA or --file FILE{sample}")
    if key is not None and topic is None and not delete:
        raise UsageError("--key works only with --topic or --delete; an event's key is one of its fields")
    if file is not None and count != 1:
        raise UsageError("--count works only with --data; with --file, repeat the lines")
    headers = _parse_headers(header or ())
    if topic is not None:
        base.run(_publish_raw(ctx, topic, data, file, key, count, headers, is_binary=binary, as_json=as_json))
    else:
        assert event_type is not None
        base.run(
            _publish(ctx, event_type, data, file, count, headers, deleted_key=key if delete else None, as_json=as_json)
        )


def _parse_headers(options: Sequence[str]) -> dict[str, str]:
    headers = dict(option.partition("=")[::2] for option in options)
    for option in options:
        if "=" not in option:
            raise UsageError(f"--header {option!r}: expected NAME=VALUE, for example tenant=acme")
    return headers


async def _publish_missing(ctx: typer.Context, file: str, *, as_json: bool) -> None:
    async def decode(line: bytes) -> bus.NewRecord:
        return output_files.decode_record(line)

    chunks = _read_records(file, _read_json, decode)
    first: RecordChunk = await anext(chunks, [])
    async with base.process(ctx, ()) as process:
        await _store(process.require_bus(), first, chunks, as_json=as_json)


async def _read_records(file: str, read: Reader, encode: Encoder) -> AsyncIterator[RecordChunk]:
    """Yields the records of `file` in parts. Unless it is a pipe, all are checked before the first part is yielded."""
    is_rest_unchecked = file != "-" and os.path.isfile(file)  # noqa: ASYNC240 (a command, which does nothing else)
    chunk: RecordChunk = []
    size = 0
    for entry in read(file):
        chunk.append((entry.line, await _encode_entry(file, entry, encode)))
        size += len(entry.value)
        if size < CHECKED_BYTES_MAX and len(chunk) < CHECKED_EVENTS_MAX:
            continue
        if is_rest_unchecked:
            for later_entry in itertools.islice(read(file), len(chunk), None):
                await _encode_entry(file, later_entry, encode)
            is_rest_unchecked = False
        yield chunk
        chunk = []
        size = 0
    yield chunk


async def _encode_entry(file: str, entry: input_files.Entry, encode: Encoder) -> bus.NewRecord:
    try:
        return await encode(entry.value)
    except (ValueError, bus.RecordTooLargeError) as error:
        raise InputError(f"{entry.describe(file)}: {error}") from error


def _read_json(file: str) -> Iterator[input_files.Entry]:
    values = input_files.split_values(file, input_files.read_text(file))
    return itertools.chain.from_iterable(map(input_files.split_array, values))


def _read_plain(file: str) -> Iterator[input_files.Entry]:
    return input_files.split_values(file, input_files.read_unchecked_text(file))


def _read_binary(file: str) -> Iterator[input_files.Entry]:
    return (line._replace(value=line.value.rstrip(b"\r\n")) for line in input_files.read_bytes(file))


async def _publish_raw(
    ctx: typer.Context,
    topic: str,
    data: str | None,
    file: str | None,
    key: str | None,
    count: int,
    headers: Mapping[str, str],
    *,
    is_binary: bool,
    as_json: bool,
) -> None:
    """Publishes records to `topic` without encoding their values. Without `data` and `file`, it is a tombstone."""
    encoded = [(name, value.encode()) for name, value in headers.items()]

    async def build_record(value: bytes | None) -> bus.NewRecord:
        record = bus.NewRecord(topic=topic, value=value, key=None if key is None else key.encode(), headers=encoded)
        size = validation.compute_size_bytes(record.key, value, encoded)
        if size > spec.record_bytes_max:
            raise validation.record_too_large_error(spec, size)
        return record

    async with base.process(ctx) as process:
        await topics.list_partitions(process.require_bus(), topic, advice=f"`sixfold topics create {topic}` creates it")
        spec = (await process.require_bus().topics([topic]))[topic]
        if file is None:
            chunks = _repeat(await build_record(None if data is None else data.encode(errors="surrogateescape")), count)
        else:
            chunks = _read_records(file, _read_binary if is_binary else _read_plain, build_record)
        await _store(process.require_bus(), await anext(chunks, []), chunks, as_json=as_json)


async def _publish(
    ctx: typer.Context,
    event_type: str,
    data: str | None,
    file: str | None,
    count: int,
    headers: Mapping[str, str],
    *,
    deleted_key: str | None,
    as_json: bool,
) -> None:
    catalog = base.get_catalog(ctx)
    cls = await _find_class(ctx, event_type)
    spec = catalog.topic(cls.__event__.topic)
    if released.is_rebuilt(cls):
        async with base.process(ctx, ()) as reader:
            spec = await released.fetch_topic(reader, cls)
    async with contextlib.AsyncExitStack() as stack:
        schema_prefix = await schema.resolve_schema_prefix(ctx, cls)
        encoder = _Encoder(cls, spec, schema_prefix, headers)
        if encryption.has_encrypted_fields([cls]):
            encoder.process = await stack.enter_async_context(base.process(ctx))
        chunks: AsyncIterator[RecordChunk]
        if deleted_key is not None:
            chunks = _repeat(encoder.encode(Tombstone(cls, deleted_key)), 1)
        elif data is not None:
            try:
                chunks = _repeat(await encoder.encode_json(data.encode(errors="surrogateescape")), count)
            except EventDataError as error:
                raise InputError(f"--data: {error}") from error
        else:
            assert file is not None
            chunks = _read_records(file, _read_json, encoder.encode_json)
        # All events, unless the input is very long. They are checked before the bus is opened, unless fields must be
        # encrypted.
        first: RecordChunk = await anext(chunks, [])
        process = encoder.process or await stack.enter_async_context(base.process(ctx))
        if spec is not None and spec.name not in await process.require_bus().topics([spec.name]):
            await process.require_bus().create_topics([spec])
        if schema_prefix is not None:
            process.registry.set_schema_prefix(cls, schema_prefix)
        await resolver.get_schema_prefix(process, cls)  # makes the schema known to readers
        await _store(process.require_bus(), first, chunks, as_json=as_json)


async def _find_class(ctx: typer.Context, name: str) -> type[Event]:
    """As `Catalog.event`, but also knows the types of released applications."""
    catalog = base.get_catalog(ctx)
    try:
        return catalog.event(name)
    except UnknownNameError:
        if catalog.registry.list_topic_classes(name):
            raise
    applications = await base.list_released(ctx)
    names = released.list_type_names(applications)
    on_topic = [name] if name in names else released.list_type_names(applications, name)
    if len(on_topic) > 1:
        raise UnknownNameError(f"{name!r} is a topic with several event types; choose one of {', '.join(on_topic)}")
    if not on_topic:
        advice = catalog.advise_app(f"`sixfold events list` lists all, and `--topic {name}` publishes plain records")
        raise unknown_name_error("event type", name, [*catalog.events, *names], advice)
    return released.load_type(applications, on_topic[0])


@dataclass
class _Encoder:
    """Checks JSON against one event type, and encodes it as records."""

    cls: type[Event]
    spec: bus.TopicSpec | None
    schema_prefix: avro.SchemaIdPrefix | None
    headers: Mapping[str, str]
    process: Process | None = None
    """The process that encrypts fields; None if the type has no encrypted fields."""

    async def encode_json(self, text: bytes) -> bus.NewRecord:
        """Encodes one JSON object as a record. Raises EventDataError."""
        event = json_format.decode(self.cls, text)
        if released.is_rebuilt(self.cls):
            return self.encode(event, released.build_headers(event, json_format.parse(text)))
        return self.encode(event if self.process is None else await encryption.encrypt(self.process, event))

    def encode(self, event: Event | Tombstone, headers: Sequence[tuple[str, bytes]] = ()) -> bus.NewRecord:
        """Encodes an event as a record with a new id."""
        time_ms, microsecond = divmod(clocks.next_time_us(clocks.SystemClock()), 1000)
        attributes = cloudevents.Attributes(
            id=uuid.uuid4().hex, type=self.cls.__event__.type, source=SOURCE, time_ms=time_ms, microsecond=microsecond
        )
        return publisher.encode(event, attributes, self.spec, self.schema_prefix, [*self.headers.items(), *headers])


async def _repeat(record: bus.NewRecord, count: int) -> AsyncIterator[RecordChunk]:
    """Yields `count` records with the content of `record`, each with its own event id."""
    step = min(CHECKED_EVENTS_MAX, 10_000)
    for start in range(0, count, step):
        numbers = range(start, min(count, start + step))
        yield [(index + 1, record if index == 0 else _copy_with_new_id(record)) for index in numbers]


def _copy_with_new_id(record: bus.NewRecord) -> bus.NewRecord:
    event_id = uuid.uuid4().hex.encode()
    headers = [(name, event_id if name in ("ce_id", "ce_correlationid") else value) for name, value in record.headers]
    return binding.rebind(msgspec.structs.replace(record, headers=headers))


class _PublishTracker:
    """Prints each published event with `rows`. Without that printer, it keeps the first ones for `render`."""

    def __init__(self, rows: output.JsonArrayPrinter | None) -> None:
        self.count = 0
        self.last_line = 0
        self._first: list[dict[str, Any]] = []
        self._partitions: set[tuple[str, int]] = set()
        self._rows = rows

    def add(self, batch: Sequence[tuple[int, bus.NewRecord]], positions: Sequence[bus.Position]) -> None:
        """Reports that the records of `batch` are stored at `positions`."""
        for (_, record), position in zip(batch, positions, strict=True):
            row = {**position._asdict(), "id": cloudevents.parse_attributes(record.headers).id}
            if self._rows is not None:
                self._rows.add(row)
            elif len(self._first) < PRINTED_EVENTS_MAX:
                self._first.append(row)
            self._partitions.add((position.topic, position.partition))
        self.count += len(batch)
        self.last_line = batch[-1][0]

    def describe_progress(self) -> str:
        """Returns a text for error messages that says which input lines were already published."""
        if not self.count:
            return "nothing was published"
        return f"lines up to {self.last_line} were published ({self.count:,} events)"

    def render(self) -> Table | str:
        if self.count > PRINTED_EVENTS_MAX:
            topic = escape(self._first[0]["topic"])
            return f"published {self.count:,} events to {len(self._partitions)} partitions of {topic}"
        if not self.count:
            return "nothing to publish: the input is empty"
        return table(self._first, {"Position": "{topic}:{partition}:{offset}".format_map, "Event id": "id"})


async def _store(event_bus: bus.Bus, chunk: RecordChunk, rest: AsyncIterator[RecordChunk], *, as_json: bool) -> None:
    """Publishes `chunk` and then the parts in `rest`. An error's message says which input lines were stored."""
    total = len(chunk)
    rows = output.JsonArrayPrinter() if as_json else None
    tracker = _PublishTracker(rows)
    wait = Wait(f"publishing to {event_bus.url}", lambda: f"{tracker.count:,} of {total:,} events are stored")
    with rows or contextlib.nullcontext(), wait:
        while chunk:
            for batch in itertools.batched(chunk, BATCH_SIZE, strict=False):
                try:
                    positions = await event_bus.publish([record for _, record in batch])
                except bus.BusError as error:
                    raise PublishError(_describe_failure(tracker, batch, error)) from error
                tracker.add(batch, positions)
            chunk.clear()  # before the next part is read, so that only one is in memory
            try:
                chunk = await anext(rest, [])
            except UsageError as error:
                raise InputError(f"{error}; {tracker.describe_progress()}, the rest was not") from error
            total += len(chunk)
    if not as_json:
        output.print_view(tracker.render())


def _describe_failure(tracker: _PublishTracker, batch: Sequence[tuple[int, bus.NewRecord]], error: bus.BusError) -> str:
    lines = f"{batch[0][0]} to {batch[-1][0]}"
    is_nothing_stored = isinstance(error, bus.RecordTooLargeError | bus.UnknownTopicError | bus.DiskFullError)
    outcome = f"lines {lines} were not" if is_nothing_stored else f"lines {lines} may be stored"
    return f"{error}; {tracker.describe_progress()}, {outcome}, later ones were not"


# `sixfold events`: lists event types and prints samples.

app = typer.Typer(
    help="Event types and samples.",
    epilog="Example:  sixfold events sample git.pushed",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
)


@command(app, "list")
async def list_types(ctx: typer.Context) -> Result:
    """List all event types with their topics and fields, those of your own and of released functions first.

    Example:  sixfold events list --json
    """
    catalog = base.get_catalog(ctx)
    own_classes = set(catalog.user_events)
    rows = [
        _build_row(cls)
        for cls in sorted(catalog.event_classes, key=lambda cls: (cls not in own_classes, cls.__event__.type))
    ]
    applications = await base.list_released(ctx)
    names = [name for name in released.list_type_names(applications) if name not in catalog.events]
    rows[:0] = [_build_released_row(applications, name) for name in names]
    return Result(rows, table(rows, {"Type": "type", "Topic": "topic", "Key": "key", "Fields": "fields"}))


@command(app, "sample")
async def show_sample(
    ctx: typer.Context,
    event_type: Annotated[
        str,
        typer.Argument(metavar="TYPE", help="For example git.pushed.", autocompletion=completion.complete_event_type),
    ],
) -> Result:
    """Print a sample event as JSON, as input for `publish` or `invoke`.

    Example:  sixfold events sample git.pushed > event.json
    """
    cls = await _find_class(ctx, event_type)
    data = build_sample(cls)
    encoded = msgspec.json.encode(data)
    if not output.console.is_terminal:
        return Result(data, Verbatim(f"{encoded.decode()}\n"))
    text = msgspec.json.format(encoded, indent=2).decode()
    return Result(data, Syntax(text, "json", background_color="default"))


def _build_released_row(applications: Sequence[released.Application], name: str) -> dict[str, Any]:
    try:
        return _build_row(released.load_type(applications, name))
    except released.StoredTypeError as error:
        stored = next(stored for owner in applications for stored in owner.types if stored.type == name)
        unknown: dict[str, Any] = {"key": None, "fields": [], "summary": str(error)}
        return {"type": name, "topic": stored.topic, "version": stored.version, **unknown}


def _build_row(cls: type[Event]) -> dict[str, Any]:
    declaration = cls.__event__
    return {
        "type": declaration.type,
        "topic": declaration.topic,
        "key": declaration.key,
        "version": declaration.version,
        "fields": list(models.list_field_names(cls)),
        "summary": avro.get_summary(cls),
    }
