"""Records a function's inputs and outputs from the bus to a file, for replays.

It only reads from the bus: it joins no consumer group and commits no offset. The recorded table rows and committed
offsets of a function belong to the same moment, so a replay knows which records had already changed the rows.
"""

from __future__ import annotations

import contextlib
import functools
import heapq
import itertools
import os
import uuid
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from sixfold import errors
from sixfold.bus import base, binding, offset_metadata, reader
from sixfold.bus.base import Bus, OffsetAndMetadata, State, TopicPartition
from sixfold.declaration.functions import AnyFunction
from sixfold.files import text_files
from sixfold.machine import clock as clocks
from sixfold.operations.tables import row_store
from sixfold.operations.tables.snapshot import Snapshot, read_checkpoint
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state import timers
from sixfold.state.rows import DECLARATION_KEY
from sixfold.worker.failures import dead_letters
from sixfold.worker.processing import output_topics
from sixfold_events import DecodeError
from sixfold_events.formats import avro
from sixfold_events.records import cloudevents

# The file format of a capture: records of the log and, for a function, its outputs and table rows.
# The file is NDJSON with one object per line and its type in `kind`. Bytes are base64; header values may be null:
# =========  =========================================================================================================
# `head`     `format` ("sixfold-capture"), `version` (1), `function` (null for plain topics), `captured_ms`, and
#            `partitions`: of each its `topic`, `partition`, `log_start`, the captured range `first` to `end`, and
#            `committed`, up to where the function had handled it (null: nothing);
#            `writers`: by topic, the functions whose origins the function accepts
# `schema`   `id` (a number, or a GUID as text) and the Avro `schema` that the records' bytes name
# `record`   `topic`, `partition`, `offset`, `timestamp_ms`, `key`, `value`, `headers`, as in the log
# `output`   the same, for a record that the function emitted for one of them
# `letter`   `topic`, `partition`, `offset` of a record in the dead-letter topic, and the `error`
# `row`      `table`, `partition`, `key`, `value` (MessagePack) of what its tables held, its timers included
# `end`      number of lines before this one; without it, the file is truncated
# =========  =========================================================================================================
# Events may contain secrets, so only the owner can read the file. Existing files are never overwritten.

FORMAT = "sixfold-capture"
VERSION = 1
RECORDS_MAX = 100_000
BYTES_MAX = 256 * 1024 * 1024
"""Maximum size of a file, because it is loaded into memory."""


class CaptureError(errors.UsageError):
    """A recording cannot be written or read, for example because its file is truncated or too large."""


class PartitionRange(msgspec.Struct, frozen=True, kw_only=True):
    """The range of one partition that a recording contains.

    The range starts at offset `first` and ends before `end`. The function had handled the offsets below `committed`.
    """

    topic: str
    partition: int
    log_start: int
    first: int
    end: int
    committed: int | None = None
    has_later: bool = False
    """Whether it may also have handled records from `committed` on."""


class HeadLine(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="head"):
    """The first line of a recording's file: its format, and what was recorded when."""

    format: str = FORMAT
    version: int = VERSION
    function: str | None = None
    captured_ms: int
    partitions: list[PartitionRange]
    writers: dict[str, list[str]] = {}
    """By topic, the names of the functions whose origins the recorded function accepts."""


class SchemaLine(msgspec.Struct, frozen=True, tag_field="kind", tag="schema", omit_defaults=True):
    """A line of a recording's file: an Avro schema, with the id by which records refer to it."""

    id: int | str
    schema: Any
    subject: str | None = None
    """Set if the id means other schemas in other topics."""

    @property
    def identifier(self) -> int | uuid.UUID:
        """The schema's id as a schema registry has it: a number or a UUID."""
        return self.id if isinstance(self.id, int) else uuid.UUID(self.id)


class RecordLine(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="record"):
    """A line of a recording's file: one input record, as it was read from the bus."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None
    headers: list[base.Header]

    def to_record(self) -> base.Record:
        """Converts this line of a recording to a record of the bus."""
        return base.Record(
            self.topic, self.partition, self.offset, self.timestamp_ms, self.key, self.value, self.headers
        )


class OutputLine(RecordLine, frozen=True, kw_only=True, tag_field="kind", tag="output"):
    """A line of a recording's file: a record that the recorded function emitted."""


class DeadLetterLine(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="letter"):
    """A line of a recording's file: the position and error of an input record that became a dead letter."""

    topic: str
    partition: int
    offset: int
    error: str


class RowLine(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="row"):
    """A line of a recording's file: one stored row of a table of the recorded function."""

    table: str
    partition: int
    key: bytes
    value: bytes


def group_rows(rows: Iterable[RowLine]) -> State:
    """Groups recorded table rows as {(table, partition): {key: value}}."""
    state: dict[tuple[str, int], dict[bytes, bytes | None]] = {}
    for row in rows:
        state.setdefault((row.table, row.partition), {})[row.key] = row.value
    return state


class EndLine(msgspec.Struct, frozen=True, tag_field="kind", tag="end"):
    """The last line of a recording's file. It counts the lines before it, so that truncation is detected."""

    lines: int


Line = HeadLine | SchemaLine | RecordLine | OutputLine | DeadLetterLine | RowLine | EndLine


@dataclass(kw_only=True)
class Recording:
    """What `sixfold record` saves for a replay: a function's input records, outputs, dead letters and table rows."""

    head: HeadLine
    schemas: Sequence[SchemaLine] = ()
    records: Sequence[RecordLine] = ()
    """Sorted by time; the records of each partition are in order."""
    outputs: Sequence[OutputLine] = ()
    letters: Sequence[DeadLetterLine] = ()
    rows: Sequence[RowLine] = field(default=())

    def lines(self) -> list[Line]:
        """All lines of the file except the last one, which marks its end."""
        return [self.head, *self.schemas, *self.records, *self.outputs, *self.letters, *self.rows]


def write(recording: Recording, path: Path) -> int:
    """Writes `recording` to a new file `path` with mode 0600. Returns the size in bytes.

    Raises CaptureError if the file exists, cannot be created, or would exceed `BYTES_MAX`. No partial file is left.
    """
    encoder = msgspec.json.Encoder()
    lines = recording.lines()
    size = 0
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise CaptureError(f"{path} already exists and is never overwritten; choose another name") from None
    except OSError as error:
        raise CaptureError(f"cannot write {path}: {error.strerror}") from error
    try:
        with os.fdopen(descriptor, "wb") as file:
            for line in lines:
                size += file.write(encoder.encode(line) + b"\n")
                if size > BYTES_MAX:
                    raise CaptureError(
                        f"the capture exceeds {BYTES_MAX:,} bytes; record fewer records with --count, or later ones"
                    )
            size += file.write(encoder.encode(EndLine(len(lines))) + b"\n")
    except BaseException as error:
        path.unlink(missing_ok=True)
        if isinstance(error, OSError):
            raise CaptureError(f"cannot write {path}: {error.strerror}") from error
        raise
    return size


def read(path: Path) -> Recording:
    """Reads a file that `sixfold record` wrote. Raises CaptureError if it is unreadable, invalid or truncated."""
    try:
        if path.stat().st_size > BYTES_MAX * 2:
            raise CaptureError(f"{path} is too large for a capture; expected a file made by `sixfold record`")
        data = text_files.read(path).encode()
    except OSError as error:
        raise CaptureError(f"cannot read {path}: {error.strerror}") from error
    decoder: msgspec.json.Decoder[Line] = msgspec.json.Decoder(Line)
    lines_by_type: dict[type, list[Any]] = {}
    lines: list[Line] = []
    for number, line in enumerate(data.splitlines(), 1):
        try:
            lines.append(decoder.decode(line))
        except msgspec.MsgspecError as error:
            raise CaptureError(f"{path}, line {number}: not a line of a capture: {error}") from error
        lines_by_type.setdefault(type(lines[-1]), []).append(lines[-1])
    head = lines[0] if lines else None
    if not isinstance(head, HeadLine) or (head.format, head.version) != (FORMAT, VERSION):
        raise CaptureError(f"{path} is not a capture of version {VERSION}; create one with `sixfold record`")
    if lines[-1] != EndLine(len(lines) - 1):
        raise CaptureError(f"{path} is truncated after line {len(lines)}; record it again")
    return Recording(
        head=head,
        schemas=lines_by_type.get(SchemaLine, ()),
        records=lines_by_type.get(RecordLine, ()),
        outputs=lines_by_type.get(OutputLine, ()),
        letters=lines_by_type.get(DeadLetterLine, ()),
        rows=lines_by_type.get(RowLine, ()),
    )


SKEW_MS = 60_000
"""Maximum difference between clocks of machines. The search for outputs starts this long before the first record."""


async def capture(
    process: Process,
    function: AnyFunction | None,
    starts: Mapping[TopicPartition, int],
    *,
    count: int = RECORDS_MAX,
) -> Recording:
    """Makes a recording of at most `count` records, from the offsets in `starts` to the ends of the partitions.

    If `function` is given, the recording also has that function's outputs, dead letters and table rows. Raises
    CaptureError if the records are larger than `BYTES_MAX`, and UsageError if the function's state is damaged.
    Also raises errors of the bus.
    """
    bus = process.require_bus()
    for cls in function.event_classes if function is not None else ():
        process.registry.add(cls)  # for a function from a file that is not in --app
    inputs = []
    size = 0
    end_offsets = await reader.end_offsets(bus, starts)
    async with contextlib.aclosing(reader.read_records(bus, starts, end_offsets)) as records:
        async for record in records:
            if record.offset >= end_offsets[TopicPartition(record.topic, record.partition)]:
                continue
            inputs.append(record)
            size += len(record.value or b"") + len(record.key or b"")
            if size > BYTES_MAX:
                raise CaptureError(f"the capture exceeds {BYTES_MAX:,} bytes; record fewer records with --count")
            if len(inputs) >= count:
                break
    inputs = _merge_by_time(inputs)
    captured_ms = clocks.now_ms(process.clock)
    committed: Mapping[TopicPartition, OffsetAndMetadata] = {}
    rows: list[RowLine] = []
    outputs: list[base.Record] = []
    letters: list[DeadLetterLine] = []
    writers: dict[str, list[str]] = {}
    if function is not None:
        writers = {tp.topic: sorted(process.topology.get_writers(function.name, tp.topic)) for tp in starts}
        committed, rows, stored_writers = await _read_state(
            bus, function, {partition.partition for partition in starts}
        )
        writers = {topic: stored_writers.get(topic, names) for topic, names in writers.items()}
        outputs = [record async for record in _read_outputs(bus, function, inputs)]
        letters = [letter async for letter in _read_dead_letters(bus, function, inputs)]
    parts = [await _build_range(bus, tp, start, inputs, committed.get(tp)) for tp, start in sorted(starts.items())]
    return Recording(
        head=HeadLine(
            function=function.name if function is not None else None,
            captured_ms=captured_ms,
            partitions=parts,
            writers=writers,
        ),
        schemas=await _collect_schemas(process, [*inputs, *outputs]),
        records=[_to_line(RecordLine, record) for record in inputs],
        outputs=[_to_line(OutputLine, record) for record in outputs],
        letters=letters,
        rows=rows,
    )


def _merge_by_time(records: Iterable[base.Record]) -> list[base.Record]:
    """Merges the partitions by time. Each keeps its order, although producers may give a later record an earlier time."""
    ordered = sorted(records, key=lambda record: (record.topic, record.partition, record.offset))
    partitions = [
        list(group) for _, group in itertools.groupby(ordered, key=lambda record: (record.topic, record.partition))
    ]
    return list(heapq.merge(*partitions, key=lambda record: record.timestamp_ms))


class _FunctionState(NamedTuple):
    offsets: Mapping[TopicPartition, OffsetAndMetadata]
    rows: list[RowLine]
    writers: dict[str, list[str]]
    """By topic, the functions whose origins the worker has accepted. Its `--app` may differ from this process's."""


async def _read_state(bus: Bus, function: AnyFunction, numbers: set[int]) -> _FunctionState:
    """Returns the function's offsets, and the rows and timers that it has there in the partitions `numbers`."""
    rows: list[RowLine] = []
    writers: dict[str, list[str]] = {}
    with row_store.open_database() as database:
        snapshot = await Snapshot.take_intact(database, bus, function)
        for number in sorted(numbers):
            tables = {table: snapshot.rows.scan(table, number, end=DECLARATION_KEY) for table in function.tables}
            for table, stored in {**tables, timers.TABLE: snapshot.iterate_timers(number)}.items():
                rows += [RowLine(table=table, partition=number, key=key, value=value) for key, value in stored]
            if function.ordering == "time":
                writers |= _read_writers(snapshot, number)
    return _FunctionState(snapshot.offsets, rows, writers)


def _read_writers(snapshot: Snapshot, number: int) -> dict[str, list[str]]:
    """Returns the writers of each topic in the checkpoint of a partition number; none without a checkpoint."""
    checkpoint = read_checkpoint(snapshot.rows, number)
    return {
        topic: [name.decode() for name in stored.writers.names]
        for topic, stored in checkpoint.partitions.items()
        if stored.writers is not None
    }


def is_output(record: base.Record, function: str) -> bool:
    """Whether `function` emitted `record`."""
    return dict(binding.verify(record).headers).get("ce_source") == f"/functions/{function}".encode()


def get_event_id(record: base.Record) -> str:
    """Returns the event id of `record`, or `TOPIC-PARTITION-OFFSET` if it has none."""
    event_id = cloudevents.parse_attributes(binding.verify(record).headers, record.timestamp_ms, record.value).id
    return event_id or f"{record.topic}-{record.partition}-{record.offset}"


async def list_partitions(bus: Bus, topics: Iterable[str]) -> list[TopicPartition]:
    """Returns all partitions of `topics`. Topics that do not exist are skipped."""
    topic_specs = await bus.topics()
    return [
        TopicPartition(topic, number)
        for topic in topics
        if topic in topic_specs
        for number in range(topic_specs[topic].partitions)
    ]


async def list_source_partitions(bus: Bus, function: AnyFunction) -> list[TopicPartition]:
    """The partitions that the function consumes, without its retry topic."""
    topics = [topic for topic in function.resolve_sources(await bus.topics()) if topic != function.retry_topic]
    return await list_partitions(bus, topics)


async def _read_outputs(bus: Bus, function: AnyFunction, records: Sequence[base.Record]) -> AsyncIterator[base.Record]:
    causes = {get_event_id(record).encode() for record in records}
    output_ids = set()
    window_causes = tuple(f"{spec.name}/".encode() for spec in function.windows)
    since_ms = min((record.timestamp_ms for record in records), default=0) - SKEW_MS
    partitions = await list_partitions(bus, await output_topics.list_names(bus, function)) if records else []
    starts = {tp: await bus.offset_at(tp, max(0, since_ms)) for tp in partitions}
    async for record in reader.read_written(bus, starts):
        headers = dict(record.headers)
        cause = headers.get("ce_causationid") or b""
        if not is_output(record, function.name) or not (cause in causes or cause.startswith(window_causes)):
            continue
        if headers["ce_id"] not in output_ids:  # a redelivery emits the same event again
            output_ids.add(headers["ce_id"])
            yield record


async def _read_dead_letters(
    bus: Bus, function: AnyFunction, records: Sequence[base.Record]
) -> AsyncIterator[DeadLetterLine]:
    positions = {(record.topic, record.partition, record.offset) for record in records}
    partitions = await list_partitions(bus, [function.dead_letter_topic]) if records else []
    starts = {tp: (await bus.offsets(tp)).start for tp in partitions}
    async for record in reader.read_written(bus, starts):
        letter = dead_letters.parse_dead_letter(record)
        if letter.function == function.name and (letter.topic, letter.partition, letter.offset) in positions:
            error = f"{letter.error_type.rpartition('.')[2]}: {letter.error_message}"
            yield DeadLetterLine(topic=letter.topic, partition=letter.partition, offset=letter.offset, error=error)


async def _build_range(
    bus: Bus, tp: TopicPartition, start: int, inputs: Iterable[base.Record], committed: OffsetAndMetadata | None
) -> PartitionRange:
    last = max((record.offset for record in inputs if (record.topic, record.partition) == tp), default=start - 1)
    has_later = committed is not None and bool(
        offset_metadata.decode(*committed).ranges or offset_metadata.decode_read(*committed) > committed.offset
    )
    log_start = (await bus.offsets(tp)).start
    return PartitionRange(
        topic=tp.topic,
        partition=tp.partition,
        log_start=log_start,
        first=start,
        end=last + 1,
        committed=committed.offset if committed else None,
        has_later=has_later,
    )


async def _collect_schemas(process: Process, records: Iterable[base.Record]) -> list[SchemaLine]:
    """Returns the Avro schemas that `records` were written with. Schemas that cannot be found are omitted."""
    registry = process.registry
    schemas: dict[tuple[str, avro.Identifier], avro.Schema | None] = {}
    for record in records:
        is_record_key = any(cls.__event__.has_record_key for cls in registry.list_topic_classes(record.topic))
        parts = [("value", record.value, record.headers), ("key", record.key if is_record_key else None, ())]
        for part, data, headers in parts:
            subject = f"{record.topic}-{part}"
            try:
                identifier, _ = avro.read_schema_id(data or b"", headers)
            except DecodeError:
                continue  # not Avro, so no schema is needed
            if data and (subject, identifier) not in schemas:
                with contextlib.suppress(Exception):  # a broken record is captured as it is
                    decode = functools.partial(registry.decode_any, data, headers, record.topic, subject=subject)
                    await resolver.decode_with_lookup(process, decode)
                schemas[subject, identifier] = registry.find_schema(identifier, subject)
    lines: list[SchemaLine] = []
    for (subject, identifier), schema in schemas.items():
        is_ambiguous = any(
            number == identifier and other not in (schema, None) for (_, number), other in schemas.items()
        )
        line = SchemaLine(
            identifier if isinstance(identifier, int) else str(identifier), schema, subject if is_ambiguous else None
        )
        if schema is not None and line not in lines:
            lines.append(line)
    return lines


def _to_line[LineT: (RecordLine, OutputLine)](kind: type[LineT], record: base.Record) -> LineT:
    return kind(
        topic=record.topic,
        partition=record.partition,
        offset=record.offset,
        timestamp_ms=record.timestamp_ms,
        key=record.key,
        value=record.value,
        headers=list(record.headers),
    )
