"""Runs a function on a file from `sixfold record`, without a bus, and compares the results with expected ones.

Records are handled sorted by time, and in order within each partition. A batch function gets `Batch.size` records of
one partition. `ctx.clock` shows the record's time, and a sleep advances it. Ids are derived from the records' original
positions. Timers fire before the first record with a later time, or at the end of the recording. Nothing is retried.
A time-ordered function gets the records in the order of their origins, and its windows close between them.

A recording also has table rows. If they were saved before its records were handled, the replay starts with these rows.
If they are the result of exactly its records, from the start of the log, the replay starts with empty tables and must
produce these rows. Otherwise, the replay starts with these rows and notes that the results may differ.
"""

from __future__ import annotations

import enum
import heapq
import operator
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from sixfold import encryption, errors
from sixfold.bus import binding, origin
from sixfold.bus.base import EARLIEST, NewRecord, Record, State
from sixfold.declaration.functions import AnyFunction
from sixfold.files import text_files
from sixfold.operations.replay import dry_run, recording
from sixfold.operations.replay.replayer import RecordClock, Replayer, find_next_due_ms, get_time_ms
from sixfold.process import Process
from sixfold.state import rows as state_rows
from sixfold.state import timers, windows
from sixfold.worker.ordering.origins import OriginReader
from sixfold_events import DecodeError
from sixfold_events.classes import models
from sixfold_events.records import cloudevents, plain
from sixfold_events.records.type_registry import TypeRegistry


class NothingToReplayError(errors.UsageError):
    """The recording contains no record that the function consumes."""


class SnapshotTiming(enum.Enum):
    """Says whether the table rows in a recording were saved before, after or while its records were handled."""

    BEFORE = "before"
    """Only records before the captured ones."""
    AFTER = "after"
    """Exactly the captured records, which start at the beginning of the log."""
    SOME = "some"
    """Some of the captured records."""


@dataclass(kw_only=True)
class Replay:
    """What a function did in a replay: its outcome for each record, its outputs, and its final rows and timers."""

    outcomes: dict[str, dry_run.Outcome] = field(default_factory=dict)
    """By TOPIC:PARTITION:OFFSET, in the order of handling."""
    outputs: dict[str, list[dict[str, Any]]] = field(default_factory=lambda: defaultdict(list))
    """Emitted events by the id of the event that caused them, including fired timers."""
    rows: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Final table rows by `TABLE/PARTITION` and key."""
    timers: list[dict[str, Any]] = field(default_factory=list)
    """Timers that did not fire before the end."""
    windows: list[dict[str, Any]] = field(default_factory=list)
    """Results of the windows that closed."""
    notes: list[str] = field(default_factory=list)


async def replay(
    capture: recording.Recording,
    function: AnyFunction,
    registry: TypeRegistry,
    *,
    keys: encryption.FieldKeys | None = None,
) -> Replay:
    """Calls `function` with the records of the recording `capture`, and returns what it did. Publishes nothing.

    Adds the recording's schemas to `registry`. `keys` decrypt the fields of input events. Encrypted fields of outputs
    stay empty. Raises SchemaConflictError if a schema id already has another schema, and NothingToReplayError if the
    function consumes none of the records.
    """
    for schema in capture.schemas:
        registry.add_schema(schema.identifier, schema.schema, schema.subject)
    with tempfile.TemporaryDirectory(prefix="sixfold-replay-") as directory:
        clock = RecordClock()
        process = Process(name="replay", data_dir=Path(directory), registry=registry, clock=clock)
        process.resources.provide(encryption.open_encryptor, encryption.RedactingEncryptor(keys or encryption.NoKeys()))
        async with process.resources:
            return await _RecordingReplay(capture, function, process, clock).run()


def compute_snapshot_timing(capture: recording.Recording) -> dict[int, SnapshotTiming]:
    """Returns, for each partition of a recording, at which moment its table rows were saved.

    The moment is before, after or while the recorded events were handled. The result is by partition number, because
    partitions with the same number share their rows, even across topics.
    """
    parts: dict[int, list[recording.PartitionRange]] = defaultdict(list)
    for part in capture.head.partitions:
        parts[part.partition].append(part)
    timings = {}
    for number, ranges in parts.items():
        if any(part.has_later for part in ranges):
            timings[number] = SnapshotTiming.SOME
        elif all((part.committed or 0) <= part.first for part in ranges):
            timings[number] = SnapshotTiming.BEFORE
        elif all(part.first == 0 and (part.committed or 0) == part.end for part in ranges):
            timings[number] = SnapshotTiming.AFTER
        else:
            timings[number] = SnapshotTiming.SOME
    return timings


def extract_comparable_fields(
    record: NewRecord | Record | recording.OutputLine, registry: TypeRegistry
) -> dict[str, Any]:
    """Returns the parts of an emitted record that a replay compares: topic, type, key and data.

    Data that cannot be decoded is returned as base64. Encrypted fields are emptied, because their ciphertexts differ.
    """
    kind = cloudevents.parse_attributes(record.headers).type
    key = {} if record.key is None else {"partitionkey": record.key.decode(errors="replace")}
    if not kind:
        is_text = record.value is None or record.value.decode(errors="replace").encode() == record.value
        content = (
            {"data": plain.to_json_data(record.value)}
            if is_text
            else {"data_base64": msgspec.to_builtins(record.value)}
        )
        return {"topic": record.topic, "type": kind, **key, **content}
    try:
        data = {
            "data": models.to_json_data(encryption.redact(registry.decode(record.value, record.headers, record.topic)))
        }
    except DecodeError:
        data = {"data_base64": msgspec.to_builtins(record.value)}
    return {"topic": record.topic, "type": kind, **key, **data}


class _RecordingReplay:
    def __init__(
        self, capture: recording.Recording, function: AnyFunction, process: Process, clock: RecordClock
    ) -> None:
        self._capture = capture
        self._function = function
        self._process = process
        self._registry = process.registry
        self._clock = clock
        self._rows = dry_run.OverlayTables()
        self._replayer = Replayer(function, process, self._rows)
        self._timers: dict[tuple[int, bytes], timers.Timer] = {}
        self._heap: list[tuple[int, int, bytes]] = []
        self._result = Replay()

    async def run(self) -> Replay:
        self._load_initial_state()
        for chunk in self._iter_chunks():
            now_ms = get_time_ms(chunk[-1])
            for spec in self._function.windows:
                await self._close_windows(spec, chunk[0].partition, get_time_ms(chunk[0]))
            self._fire(now_ms)
            self._clock.advance_to(now_ms)
            for result in await self._replayer.call(chunk):
                self._replayer.commit([result])
                self._add_result(result)
        self._fire(self._capture.head.captured_ms)
        await self._close_last_windows()
        for (table, number), written in sorted(self._rows.written.items()):
            stored = await written.scan(None, table, number, start=b"", end=None, limit=None)
            visible = state_rows.list_visible(stored, self._capture.head.captured_ms)
            live_rows = {key.decode(): dry_run.decode_row(data) for key, data in visible}
            if live_rows and table != timers.TABLE:
                self._result.rows[f"{table}/{number}"] = live_rows
        self._result.timers = serialize_timers(self._timers.values(), self._registry)
        return self._result

    def _load_initial_state(self) -> None:
        timings = compute_snapshot_timing(self._capture)
        rows = [row for row in self._capture.rows if timings.get(row.partition) is not SnapshotTiming.AFTER]
        state = recording.group_rows(rows)
        self._rows.apply_writes(state)
        self._apply_timer_writes(state)
        if self._function.start != EARLIEST and any(part.first == 0 for part in self._capture.head.partitions):
            self._result.notes.append(
                f"{self._function.name} does not start with the earliest record, so the first captured "
                "records may precede its start and differ for this reason; record from its start: --from "
                "TOPIC:PARTITION:OFFSET"
            )
        partial = sorted(number for number, timing in timings.items() if timing is SnapshotTiming.SOME)
        if partial and self._function.tables:
            self._result.notes.append(
                f"the captured rows of partition {', '.join(map(str, partial))} already reflect some of the "
                "captured records, so rows and outputs may differ; record from the start of the log, or from "
                "the function's position"
            )

    def _iter_chunks(self) -> Iterator[Sequence[Record]]:
        topics = self._function.resolve_sources({line.topic for line in self._capture.records})
        records = [line.to_record() for line in self._capture.records if line.topic in topics]
        if not self._function.raw_topics:
            records = [binding.verify(record) for record in records]  # before their origins are read
        if self._capture.records and not records:
            recorded_topics = ", ".join(sorted({line.topic for line in self._capture.records}))
            raise NothingToReplayError(
                f"{self._function.name} consumes none of the captured topics ({recorded_topics}), so there is nothing "
                "to compare; name the recorded function, or record this one"
            )
        if self._function.ordering == "time":
            yield from ([record] for record in self._sort_by_origin(records))
            return
        size = 1 if self._function.batch is None else self._function.batch.size
        batches: dict[tuple[str, int], list[Record]] = defaultdict(list)
        for record in records:
            batch = batches[record.topic, record.partition]
            batch.append(record)
            if len(batch) == size:
                yield list(batch)
                batch.clear()
        yield from [batch for batch in batches.values() if batch]

    def _sort_by_origin(self, records: Sequence[Record]) -> list[Record]:
        """Gives the records their origins as the recorded worker did, and notes whose origins were ignored."""
        readers: dict[tuple[str, int], OriginReader] = {}
        stamped = []
        ignored_writers: set[str] = set()
        for record in records:
            partition = record.topic, record.partition
            if partition not in readers:
                writers = self._capture.head.writers.get(record.topic, ())
                readers[partition] = OriginReader(
                    self._function, self._process, record.topic, floor_us=0, writers=writers
                )
            stamped.append(readers[partition].stamp(record))
            header = dict(record.headers).get(origin.HEADER) or b""
            if stamped[-1].origin != header and (writer := origin.parse_writer(header, record.timestamp_ms)):
                ignored_writers.add(writer.decode(errors="replace"))
        if ignored_writers:
            self._result.notes.append(
                f"the events of {', '.join(sorted(ignored_writers))} are ordered by the time of writing, because the "
                f"capture does not list them as writers; if {self._function.name} awaits them, record it by its name, "
                "with the --app of its worker"
            )
        return sorted(stamped, key=lambda record: record.origin)

    async def _close_windows(self, spec: windows.Spec, number: int, now_ms: int) -> None:
        """Closes the windows of the partition `number` that are due by `now_ms`."""
        while (results := await self._replayer.close_due(spec, number, now_ms)) is not None:
            self._result.windows += [
                extract_comparable_fields(record, self._registry) for _, record in results if record
            ]

    async def _close_last_windows(self) -> None:
        """Closes the windows that are due at the end of the recording, unless the recorded function had not yet."""
        recorded = dry_run.OverlayTables()
        recorded.apply_writes(recording.group_rows(self._capture.rows))
        for number, timing in sorted(compute_snapshot_timing(self._capture).items()):
            for spec in self._function.windows:
                end_ms = self._capture.head.captured_ms
                open_due_ms = await find_next_due_ms(spec, number, recorded)
                if timing is SnapshotTiming.AFTER and open_due_ms is not None:
                    end_ms = min(end_ms, open_due_ms - 1)
                await self._close_windows(spec, number, end_ms)

    def _add_result(self, result: dry_run.DryRunResult) -> None:
        record = result.record
        self._result.outcomes[f"{record.topic}:{record.partition}:{record.offset}"] = _strip_ids(
            dry_run.to_outcome(result)
        )
        self._result.outputs[result.event_id] += [
            extract_comparable_fields(output, self._registry) for output in result.outputs
        ]
        if result.error is None:
            self._apply_timer_writes(result.rows)

    def _apply_timer_writes(self, state: State) -> None:
        """Schedules the timers that are stored in `state`, and cancels the deleted ones."""
        for (table, number), rows in state.items():
            for key, value in rows.items() if table == timers.TABLE else ():
                self._timers.pop((number, key), None)
                if value is not None:
                    timer = timers.decode(value)
                    self._timers[number, key] = timer
                    heapq.heappush(self._heap, (timer.due_ms, number, key))

    def _fire(self, now_ms: int) -> None:
        while self._heap and self._heap[0][0] <= now_ms:
            due_ms, number, key = heapq.heappop(self._heap)
            timer = self._timers.get((number, key))
            if timer is None or timer.due_ms != due_ms:
                continue  # the timer was replaced or cancelled
            del self._timers[number, key]
            self._rows.apply_writes({(timers.TABLE, number): {key: None}})
            record = timer.record()
            cause = cloudevents.parse_attributes(record.headers).causation_id
            self._result.outputs[cause].append(extract_comparable_fields(record, self._registry))


def serialize_timers(pending: Iterable[timers.Timer], registry: TypeRegistry) -> list[dict[str, Any]]:
    """Converts timers that have not fired to JSON values, sorted by due time, so that a replay can compare them."""
    descriptions = [
        {"at": cloudevents.format_rfc3339(timer.due_ms).decode(), **extract_comparable_fields(timer.record(), registry)}
        for timer in pending
    ]
    return sorted(descriptions, key=lambda description: msgspec.json.encode(description, order="sorted"))


def _strip_ids(outcome: dry_run.Outcome) -> dry_run.Outcome:
    """Returns a copy of a handler's `outcome` in which each emitted event has only its topic, type, key and data.

    Ids and times are removed, because they differ in each run.
    """
    compared_fields = ("topic", "type", "partitionkey", "data")
    outputs = [{name: output[name] for name in compared_fields if name in output} for output in outcome.outputs]
    return msgspec.structs.replace(outcome, outputs=outputs)


# Compares the results of a replay with the recorded ones, or with a file of expected results.

FORMAT = "sixfold-expectation"


class ExpectationError(errors.UsageError):
    """A file of expected results is invalid."""


class Difference(msgspec.Struct, frozen=True):
    """A difference between expected and actual results."""

    where: str
    """TOPIC:PARTITION:OFFSET of the record; empty for the final state."""
    what: str
    """For example `outputs`, `error`, `rows totals/0`."""
    expected: list[Any]
    """Expected items that are missing or different."""
    actual: list[Any]


class Expectation(msgspec.Struct, frozen=True, kw_only=True):
    """The expected results of a replay, as one JSON document."""

    format: str = FORMAT
    function: str
    records: dict[str, dry_run.Outcome]
    """By TOPIC:PARTITION:OFFSET."""
    rows: dict[str, dict[str, Any]] = {}
    """Final table rows by TABLE/PARTITION and key."""
    timers: list[dict[str, Any]] = []
    """Timers that must not have fired at the end."""
    windows: list[dict[str, Any]] = []
    """Results of closed windows."""


def to_expectation(function: str, replay: Replay) -> Expectation:
    """Creates the expected results for later replays of `function` from the actual results of `replay`."""
    return Expectation(
        function=function, records=replay.outcomes, rows=replay.rows, timers=replay.timers, windows=replay.windows
    )


def write(path: Path, expected: Expectation) -> None:
    """Writes the expected results of a replay as indented JSON. A new file gets mode 0600: it may contain secrets."""
    path.touch(0o600)
    path.write_bytes(msgspec.json.format(msgspec.json.encode(expected), indent=2) + b"\n")


def read(path: Path) -> Expectation:
    """Reads a file of expected results. Raises ExpectationError."""
    try:
        expectation = msgspec.json.decode(text_files.read(path), type=Expectation)
    except OSError as error:
        raise ExpectationError(f"cannot read {path} ({error.strerror}); create it with --update") from error
    except msgspec.MsgspecError as error:
        raise ExpectationError(f"{path} has no valid expected results: {error}; replace it with --update") from error
    if expectation.format != FORMAT:
        raise ExpectationError(
            f"{path} has the format {expectation.format!r}, expected {FORMAT!r}; replace it with --update"
        )
    return expectation


def compare_with_expected(expected: Expectation, replay: Replay) -> list[Difference]:
    """Compares `replay` with expected results: each record's outcome, then the final rows, windows and timers."""
    differences: list[Difference] = []
    # As in the file, where a tuple is a list and NaN is null.
    actual = msgspec.json.decode(msgspec.json.encode(to_expectation(expected.function, replay)), type=Expectation)
    for position in dict.fromkeys([*expected.records, *actual.records]):
        old = expected.records.get(position)
        new = actual.records.get(position)
        if old is None or new is None:
            differences.append(
                Difference(position, "record", [] if old is None else [old], [] if new is None else [new])
            )
            continue
        for name in dry_run.Outcome.__struct_fields__:
            differences += _compare_items(position, name, _as_list(getattr(old, name)), _as_list(getattr(new, name)))
    differences += _compare_rows(expected.rows, actual.rows)
    differences += _compare_items("", "windows", expected.windows, actual.windows)
    return differences + _compare_items("", "timers", expected.timers, actual.timers)


def compare_with_recorded(
    capture: recording.Recording, replay: Replay, registry: TypeRegistry
) -> tuple[list[Difference], int]:
    """Compares `replay` with what the function did when `capture` was recorded.

    Returns the differences and the number of compared records. Records that the function had not handled yet are
    skipped. A record must fail in the replay exactly if it became a dead letter. Final rows, timers and results of
    windows are compared only for partitions that were recorded from offset 0 to the function's committed offset.

    Raises ExpectationError if `capture` is the recording of a topic, not of a function.
    """
    if capture.head.function is None:
        raise ExpectationError(
            "the capture is of topics and has no outputs; record a function by its name, or use --expect with a file"
        )
    committed = {(part.topic, part.partition): part.committed or 0 for part in capture.head.partitions}
    dead_letter_errors = {
        f"{letter.topic}:{letter.partition}:{letter.offset}": letter.error for letter in capture.letters
    }
    outputs: dict[str, list[Any]] = {}
    for output in capture.outputs:
        outputs.setdefault(cloudevents.parse_attributes(output.headers).causation_id, []).append(
            extract_comparable_fields(output, registry)
        )
    differences: list[Difference] = []
    compared = 0
    for record in capture.records:
        position = f"{record.topic}:{record.partition}:{record.offset}"
        outcome = replay.outcomes.get(position)
        if outcome is None or record.offset >= committed[record.topic, record.partition]:
            continue
        compared += 1
        expected = [dead_letter_errors[position]] if position in dead_letter_errors else []
        # Compare only whether it failed, because error messages may contain times or addresses.
        if bool(expected) != (outcome.error is not None):
            differences.append(
                Difference(position, "error", expected, [] if outcome.error is None else [outcome.error])
            )
        cause = recording.get_event_id(record.to_record())
        differences += _compare_items(position, "outputs", outputs.get(cause, []), replay.outputs.get(cause, []))
    return [*differences, *_compare_final_state(capture, replay, registry)], compared


def _compare_final_state(capture: recording.Recording, replay: Replay, registry: TypeRegistry) -> list[Difference]:
    timings = compute_snapshot_timing(capture)
    after = {number for number, timing in timings.items() if timing is SnapshotTiming.AFTER}
    others = {part.partition for part in capture.head.partitions if part.end > part.first} - after
    rows: dict[str, dict[str, Any]] = {}
    recorded_timers = []
    for row in capture.rows:
        if row.table == timers.TABLE:
            recorded_timers.append(timers.decode(row.value))
        elif row.partition in after:
            for key, data in state_rows.list_visible([(row.key, row.value)], capture.head.captured_ms):
                rows.setdefault(f"{row.table}/{row.partition}", {})[key.decode()] = dry_run.decode_row(data)
    actual_rows = {
        name: table_rows for name, table_rows in replay.rows.items() if int(name.rpartition("/")[2]) in after
    }
    differences = _compare_rows(rows, actual_rows)
    if after and not others:
        causes = {recording.get_event_id(line.to_record()) for line in capture.records}
        window_results = [
            extract_comparable_fields(output, registry)
            for output in capture.outputs
            if cloudevents.parse_attributes(output.headers).causation_id not in causes
        ]
        differences += _compare_items("", "windows", window_results, replay.windows)
        differences += _compare_items(
            "", "timers", serialize_timers(recorded_timers, registry), replay.timers, _is_same_timer
        )
    return differences


def _is_same_timer(recorded: dict[str, Any], replayed: dict[str, Any]) -> bool:
    """The recorded timer may be later: its delay started when the record was handled, not at the record's time."""
    return recorded["at"] >= replayed["at"] and {**recorded, "at": replayed["at"]} == replayed


def _compare_rows(expected: dict[str, dict[str, Any]], actual: dict[str, dict[str, Any]]) -> list[Difference]:
    differences = []
    for table in sorted({*expected, *actual}):
        old = expected.get(table, {})
        new = actual.get(table, {})
        keys = [key for key in sorted({*old, *new}) if old.get(key, ...) != new.get(key, ...)]
        if keys:
            before, after = [{key: rows[key] for key in keys if key in rows} for rows in (old, new)]
            differences.append(Difference("", f"rows {table}", _as_list(before), _as_list(after)))
    return differences


def _compare_items(
    where: str,
    what: str,
    expected: Sequence[Any],
    actual: Sequence[Any],
    is_same: Callable[[Any, Any], bool] = operator.eq,
) -> list[Difference]:
    """Returns the items that are only in `expected` or only in `actual`, as one difference.

    Their order is ignored, because outputs go to several topics.
    """
    missing = list(expected)
    extra = []
    for actual_item in actual:
        if (index := next((index for index, old in enumerate(missing) if is_same(old, actual_item)), None)) is not None:
            del missing[index]
        else:
            extra.append(actual_item)
    return [Difference(where, what, missing, extra)] if missing or extra else []


def _as_list(value: Any) -> list[Any]:
    """Wraps `value` in a list, unless it is one. None, False and an empty dict give an empty list."""
    if isinstance(value, list):
        return value
    return [] if value in (None, False, {}) else [value]
