"""Runs a new version of a function on live traffic, and compares the outputs.

The new version is called the shadow. It starts at the committed offsets of the running version, with a copy of the
table rows of that moment. It updates this copy. It handles each record once, and publishes, stores and
commits nothing. Its resources are real.

The outputs of the running version are read from its output topics. They are the events with source `/functions/NAME`
that the record's event caused. A record is compared after the running version has committed it. If the results differ,
the shadow waits for `GRACE_S` before it reports this.

Limits: a record counts as handled as soon as the running version sends it to its retry topic. So the outputs of a later
attempt may be reported as missing. Timers that have not fired on either side are not compared.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

import apsw
import msgspec

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import offset_metadata
from sixfold.bus.base import Consumer, OffsetAndMetadata, Position, Record, TopicPartition
from sixfold.declaration.functions import AnyFunction
from sixfold.devtools import dry_run, recording
from sixfold.devtools.replay import Difference, extract_comparable_fields
from sixfold.devtools.replayer import Replayer
from sixfold.operations.tables import row_store
from sixfold.operations.tables.snapshot import Snapshot
from sixfold.process import Process
from sixfold.worker import dead_letters
from sixfold_events import cloudevents

GRACE_S = 3.0
"""How long the shadow waits for missing outputs. A transaction may become visible shortly after its commit."""
FETCH_WAIT_S = 0.2
PENDING_MAX = 50_000
"""Maximum number of records that wait for the running version. The shadow pauses at this limit."""
STORED_OUTPUTS_MAX = 200_000
"""Maximum number of stored outputs of records that the shadow has not handled yet."""


@dataclass
class Report:
    """The result of `sixfold shadow`: how many records were compared between two versions, and their differences."""

    handled: int = 0
    """Records handled by the new version."""
    compared: int = 0
    skipped: int = 0
    """Records that the new version does not consume."""
    waiting: int = 0
    """Records that the running version had parked, or had not handled at the end."""
    differing: int = 0
    """Compared records with differences."""
    differences: list[Difference] = field(default_factory=list)


class _PendingRecord:
    __slots__ = ("result", "since_s")

    def __init__(self, result: dry_run.DryRunResult) -> None:
        self.result = result
        self.since_s: float | None = None
        """When a difference was first found after the running version had handled the record."""


class Shadow:
    """Runs a `new` version of a function on live records, and compares its outputs with the `running` version's.

    The new version publishes and stores nothing. The running version is in another process.
    """

    def __init__(
        self,
        new: AnyFunction,
        running: AnyFunction,
        process: Process,
        *,
        identifier: str,
        on_start: Callable[[], None] = lambda: None,
        on_difference: Callable[[Difference], None] = lambda difference: None,
    ) -> None:
        """Prepares the comparison of the `new` version of a function with the `running` one.

        `on_start` is called once when the comparison starts. `on_difference` is called for each difference.
        Raises UsageError if a version is ordered by time, or if the new one has an inbox or is a relay.
        """
        if "time" in (new.ordering, running.ordering):
            raise errors.UsageError(
                f'{running.name}: a shadow handles events as they arrive, so it cannot compare ordering="time"; use '
                "`sixfold record` and `sixfold replay`"
            )
        self.group = f"{running.name}.shadow.{identifier}"
        """Its consumer group, for which no offset is ever committed."""
        self.report = Report()
        self._new = new
        self._replayer = Replayer(new, process, dry_run.OverlayTables())
        self._running = running
        self._process = process
        self._bus = process.require_bus()
        self._on_start = on_start
        self._on_difference = on_difference
        self._pending: dict[Position, _PendingRecord] = {}
        self._emitted: dict[str, dict[str, Any]] = {}
        """Outputs of the running version, by the id of the event that caused them, then by their own id."""
        self._stored_outputs = 0
        self._finished: dict[TopicPartition, offset_metadata.Finished] = {}
        """The records beyond its first offsets that the copied rows include."""
        self._dead_letter_errors: dict[Position, str] = {}

    async def run(self, stopping: asyncio.Event, *, count: int | None = None) -> Report:
        """Runs until `stopping` is set, or `count` records were compared.

        Raises errors of the bus, and UsageError if the running function has no topic or damaged state.
        """
        with row_store.open_database() as database:
            return await self._run(database, stopping, count)

    async def _run(self, database: apsw.Connection, stopping: asyncio.Event, count: int | None) -> Report:
        output_partitions = await recording.list_partitions(
            self._bus,
            dict.fromkeys(
                (
                    *self._running.output_topics,
                    *self._new.output_topics,
                    self._running.dead_letter_topic,
                )
            ),
        )
        since_ms = max(0, clocks.now_ms(self._process.clock) - recording.SKEW_MS)
        start_offsets = {tp: await self._bus.offset_at(tp, since_ms) for tp in output_partitions}
        sources = await recording.list_source_partitions(self._bus, self._running)
        if not sources:
            raise recording.CaptureError(
                f"none of the topics that {self._running.name} consumes exists yet; start it first"
            )
        snapshot = await Snapshot.take_intact(database, self._bus, self._running)
        self._replayer = Replayer(self._new, self._process, snapshot.rows)
        self._finished = {tp: offset_metadata.decode(*entry) for tp, entry in snapshot.offsets.items()}
        async with (
            self._bus.assign(sources, group=self.group) as records,
            self._bus.assign(output_partitions or sources) as outputs,
        ):
            for tp in sources:
                start = (await self._bus.offsets(tp)).start
                await records.seek(tp, max(start, snapshot.offsets.get(tp, OffsetAndMetadata(0)).offset))
            for tp, offset in start_offsets.items():
                await outputs.seek(tp, offset)
            self._on_start()
            while not stopping.is_set() and not self._has_compared_enough(count):
                if len(self._pending) < PENDING_MAX:
                    await self._handle_records(records)
                else:
                    await self._process.clock.sleep(FETCH_WAIT_S)
                handled = await offset_metadata.read_finished(self._bus, self._running.name)
                if output_partitions:
                    await self._read_outputs(outputs, output_partitions)
                self._compare(handled, count)
        self.report.waiting += len(self._pending)
        return self.report

    def _has_compared_enough(self, count: int | None) -> bool:
        return count is not None and self.report.compared >= count

    async def _handle_records(self, consumer: Consumer) -> None:
        size = 1 if self._new.batch is None else self._new.batch.size
        for tp, fetched in (await consumer.fetch(records_max=500, wait_s=FETCH_WAIT_S)).items():
            finished = self._finished.get(tp, offset_metadata.Finished(0))
            records = [record for record in fetched if not finished.has(record)]
            for start in range(0, len(records), size):
                results = await self._replayer.call(records[start : start + size])
                self._replayer.commit(results)
                for result in results:
                    self.report.handled += 1
                    record = result.record
                    self._pending[Position(record.topic, record.partition, record.offset)] = _PendingRecord(result)

    async def _read_outputs(self, consumer: Consumer, partitions: Collection[TopicPartition]) -> None:
        """Reads all new records of the output topics."""
        until = {tp: (await self._bus.offsets(tp)).end for tp in partitions}
        while any(consumer.position(tp) < end for tp, end in until.items()):
            for records in (await consumer.fetch(records_max=500, wait_s=FETCH_WAIT_S)).values():
                for record in records:
                    self._store_output(record)

    def _store_output(self, record: Record) -> None:
        if record.topic == self._running.dead_letter_topic:
            letter = dead_letters.parse_dead_letter(record)
            if letter.function == self._running.name:
                position = Position(letter.topic, letter.partition, letter.offset)
                self._dead_letter_errors[position] = f"{letter.error_type.rpartition('.')[2]}: {letter.error_message}"
            return
        if not recording.is_output(record, self._running.name):
            return
        attributes = cloudevents.parse_attributes(record.headers)
        output = recording.OutputLine(
            topic=record.topic,
            partition=record.partition,
            offset=record.offset,
            timestamp_ms=record.timestamp_ms,
            key=record.key,
            value=record.value,
            headers=list(record.headers),
        )
        emitted = self._emitted.setdefault(attributes.causation_id, {})
        self._stored_outputs += attributes.id not in emitted
        emitted[attributes.id] = extract_comparable_fields(output, self._process.registry)
        while self._stored_outputs > STORED_OUTPUTS_MAX:  # of records long before the start of the shadow, oldest first
            self._stored_outputs -= len(self._emitted.pop(next(iter(self._emitted))))

    def _compare(self, handled: dict[TopicPartition, offset_metadata.Finished], count: int | None) -> None:
        now_s = self._process.clock.monotonic()
        for position, pending in list(self._pending.items()):
            if self._has_compared_enough(count):
                return
            finished = handled.get(TopicPartition(position.topic, position.partition), offset_metadata.Finished(0))
            if finished.is_parked(pending.result.record):  # such records would fill the list, and stop the comparison
                del self._pending[position]
                self.report.waiting += 1
            if not finished.has(pending.result.record):
                continue
            differences = self._find_differences(position, pending.result)
            if differences and pending.since_s is None:
                pending.since_s = now_s
            if differences and pending.since_s is not None and now_s - pending.since_s < GRACE_S:
                continue
            del self._pending[position]
            self._stored_outputs -= len(self._emitted.pop(pending.result.event_id, ()))
            self._dead_letter_errors.pop(position, None)
            self.report.compared += 1
            self.report.skipped += pending.result.skipped
            self.report.differing += bool(differences)
            for difference in differences:
                self.report.differences.append(difference)
                self._on_difference(difference)

    def _find_differences(self, position: Position, result: dry_run.DryRunResult) -> list[Difference]:
        location = f"{position.topic}:{position.partition}:{position.offset}"
        differences = []
        dead_letter_error = self._dead_letter_errors.get(position)
        if (dead_letter_error is None) != (result.error is None):
            error = None if result.error is None else f"{type(result.error).__name__}: {result.error}"
            differences.append(
                Difference(where=location, what="error", expected=_as_list(dead_letter_error), actual=_as_list(error))
            )
        missing = list(self._emitted.get(result.event_id, {}).values())
        extra = []
        for output in (extract_comparable_fields(record, self._process.registry) for record in result.outputs):
            if output in missing:
                missing.remove(output)
            else:
                extra.append(output)
        # An event that a timer published counts as an output of this version if it would publish the same event.
        fires = [_build_comparison_key(timer) for timer in dry_run.to_outcome(result).timers if timer["at"] is not None]
        missing = [output for output in missing if _build_comparison_key(output) not in fires]
        if missing or extra:
            differences.append(Difference(where=location, what="outputs", expected=missing, actual=extra))
        return differences


def _as_list(value: str | None) -> list[Any]:
    return [] if value is None else [value]


def _build_comparison_key(output: dict[str, Any]) -> bytes:
    return msgspec.json.encode([output.get(name) for name in ("topic", "type", "data")], order="sorted")


def generate_run_id(clock: clocks.Clock) -> str:
    """Returns the default id of a shadow run: the current Unix time in seconds, as hex digits."""
    return f"{int(clock.now()):x}"
