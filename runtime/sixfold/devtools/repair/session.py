"""The steps of a repair. It changes rows, open windows and waiting timers. It moves no offset, and sends nothing.

1. Replay the events between the export and a new snapshot, while the function runs.
2. Replay what it has handled meanwhile, until little is left.
3. Pause the function, replay the rest, and write the differences.

Each event is replayed twice: with the time of its record, and with the current time. The worker's time was between them.
"""

from __future__ import annotations

import dataclasses
import itertools
import shlex
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import msgspec

from sixfold import clock as clocks
from sixfold import encryption, errors, origin, times
from sixfold.bus.base import OffsetAndMetadata, TopicPartition
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import AnyFunction
from sixfold.devtools.repair.corrections import LISTED_MAX, Corrections, RowDifference
from sixfold.devtools.repair.differences import Differences, OutputCount
from sixfold.devtools.repair.inputs import Input, Inputs
from sixfold.devtools.repair.output_files import OutputDifference
from sixfold.devtools.repair.outputs import Comparison, Outputs
from sixfold.devtools.repair.replays import PartitionReplay
from sixfold.devtools.repair.unstable_calls import UnstableCalls
from sixfold.devtools.replayer import Replayer
from sixfold.files import private_files
from sixfold.operations.tables import exporting, importing, kept_exports, row_store, writer
from sixfold.operations.tables.file_reader import FileReader
from sixfold.operations.tables.snapshot import Handled, Revision, Snapshot, read_checkpoint, unfinished_error
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state import rows, timers
from sixfold.state.partitioners import Partitioners
from sixfold.worker import pause, retry
from sixfold_events import plain

CATCH_UP_S = 2.0
"""The function is paused when the last snapshot is at most this old, or after `CATCH_UP_PASSES_MAX`."""
CATCH_UP_PASSES_MAX = 5


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """What a repair changes, and what stays wrong. Each list has at most `LISTED_MAX` entries."""

    function: str
    events: int
    dead_letters: int
    """The events that were left out. A redrive handles them."""
    corrected_rows: int
    unreproducible_rows: int
    output_counts: list[OutputCount]
    moved_outputs: int
    """They were sent for another event than they should have been, and are not listed."""
    rows: list[RowDifference]
    outputs: list[OutputDifference]
    warnings: list[str]
    export: str | None = None
    """The file that has the state from before the repair."""


def check_function(function: AnyFunction) -> None:
    """Raises UsageError if the events of `function` do not determine its state."""
    importing.check_function(function)
    if function.resources or function.has_inbox or function.reads or function.background:
        raise errors.UsageError(
            f"{function.name} has resources or reads=, which a replay would use again, with other results; correct its rows "
            "with `sixfold tables import`"
        )
    if not function.tables:
        raise errors.UsageError(f"expected a function with tables or windows, found {function.name}")


async def repair(
    process: Process,
    function: AnyFunction,
    path: Path,
    *,
    apply: bool,
    on_report: Callable[[Report], None],
    force: bool = False,
) -> None:
    """Calls `on_report`, and with `apply` then writes the rows and `output_files`. The handler is called twice for each event.

    Code that reads the system's clock or the module `random` needs `force` to write rows. So does a data directory in
    which the old state cannot be saved.

    Raises UsageError before any change. After another error or a kill, repeat the call.
    """
    check_function(function)
    bus = process.require_bus()
    for cls in function.written_classes:  # a stored timer and a missing output need the id of their schema
        await resolver.get_schema_prefix(process, cls)
    with row_store.open_database() as database:
        live = await Snapshot.take(database, bus, function)
        partitions = await exporting.count_partitions(bus, function)
        session = _Session(process, function, live, path, partitions, await Partitioners(bus, function).predict())
        report = await session.advance()
        if not apply:
            on_report(report)
            return
        live.check_row_types(function, function.tables)
        if live.problem and report.unreproducible_rows and not session.is_repeated:
            raise errors.UsageError(
                f"{report.unreproducible_rows:,} rows cannot be reproduced, and may be lost. Import the rows that you need "
                f"after this is resolved: {live.problem}"
            )
        if not force:
            session.check_stable(report)
        export = session.save_state(force=force) if report.corrected_rows else None
        await session.catch_up()
        async with writer.Interruption(bus, function.name, process.clock, session.command) as interruption:
            report = await session.advance()
            if not force:
                session.check_stable(report)
            on_report(msgspec.structs.replace(report, export=export))
            await session.write(interruption)
        if function.emits:
            session.differences.write_files(path)


class _Session:
    def __init__(
        self, process: Process, function: AnyFunction, live: Snapshot, path: Path, partitions: int, partitioner: str
    ) -> None:
        file = FileReader(path, function, live, partitions, partitioner, is_for_repair=True)
        file.read()
        if file.head is None or file.head.export != function.name:
            content = f"one of {file.head.export}" if file.head else "single rows"
            raise errors.UsageError(f"expected a whole export of {function.name}, found {content} in {path}")
        if file.is_edited:
            raise errors.UsageError(
                f"{path} has changed since it was exported, and a repair would take its rows as right. If you have edited it "
                'on purpose, remove "checksum" from its last line'
            )
        self.command = shlex.join(
            ["sixfold", "tables", "repair", function.name, str(path.resolve()), "--allow-side-effects", "--apply"]
        )
        self._process = process
        self._bus = process.require_bus()
        self._function = function
        self._live = live
        self._head = file.head
        self._first = file.rows
        self._second = file.rows.copy("second")
        self._replays: dict[int, list[PartitionReplay]] = {}
        self._dead_letters = 0
        self.is_repeated = False
        self._is_paused = False
        self._snapshot_ms = 0
        self._unstable_calls = UnstableCalls(function)
        self._writes = writer.Writes(live, 0)

        database = live.rows.database
        self._inputs = Inputs(
            database, process, function, _list_handled(file.offsets, file.rows), file.head.revision.time_ms
        )
        self._outputs = Outputs(database, process, function)
        self.differences = Differences(database, process.registry, file.head.time_ms)
        for number in range(partitions):
            for _, row in file.rows.scan(timers.TABLE, number):
                self._outputs.add_exported_timer(timers.decode(row).record())

    async def catch_up(self) -> None:
        """Shortens the pause, in which the events since the last snapshot are replayed."""
        for _ in range(CATCH_UP_PASSES_MAX):
            if self._is_paused or clocks.now_ms(self._process.clock) - self._snapshot_ms <= CATCH_UP_S * 1000:
                return
            await self._replay_to_new_snapshot()

    async def _replay_to_new_snapshot(self) -> None:
        live = self._live
        await live.update()
        now_ms = self._snapshot_ms = clocks.now_ms(self._process.clock)
        await self._check_history()
        await self._inputs.advance(_list_handled(live.offsets, live.rows))
        for number in live.numbers:
            await self._replay(number, now_ms)
        await self._outputs.read_sent(min(self._head.time_ms, self._inputs.first_timestamp_ms or now_ms))

    async def advance(self) -> Report:
        """Replays up to a new snapshot, and compares the result with it."""
        live = self._live
        started_ms = clocks.now_ms(self._process.clock)
        await self._replay_to_new_snapshot()
        now_ms = self._snapshot_ms

        times_ms = dict.fromkeys(live.numbers, now_ms)
        if self._function.ordering == "time":
            times_ms = {n: origin.get_time_us(read_checkpoint(live.rows, n).frontier) // 1000 for n in live.numbers}
        self._writes = writer.Writes(live, now_ms)
        corrections = Corrections(self._function, self._writes, self._first, self._second, self._outputs, times_ms)
        self.differences.clear()
        with Wait("comparing rows and outputs"):
            corrections.compare_rows(may_agree_by_chance=bool(self._unstable_calls.descriptions))
            for number in live.numbers:
                await corrections.compare_timers(number)
            for comparison in self._outputs.compare(live.rows, self._first, range(self._head.time_ms + 1, started_ms)):
                self._check_feedback(comparison)
                self.differences.add(comparison)
            moved_count = self.differences.cancel_moved()
        return Report(
            function=self._function.name,
            events=self._inputs.count - self._dead_letters,
            dead_letters=self._dead_letters,
            corrected_rows=corrections.corrected_count,
            unreproducible_rows=corrections.unreproducible_count,
            output_counts=self.differences.count(),
            moved_outputs=moved_count,
            rows=sorted(corrections.differences, key=lambda row: (row.table, row.key, row.partition)),
            outputs=list(itertools.islice(self.differences.iterate(), LISTED_MAX)),
            warnings=list(self._list_warnings(corrections)),
        )

    def check_stable(self, report: Report) -> None:
        """Raises UsageError if a row of `report` may differ only because the clock or a random value does."""
        if report.corrected_rows and self._unstable_calls.descriptions:
            raise errors.UsageError(
                f"the code calls {min(self._unstable_calls.descriptions)}, so a right row may be among the "
                f"{report.corrected_rows:,} that differ. Check them without --apply. Then add --force, or correct them with "
                "`sixfold tables import`"
            )

    def save_state(self, *, force: bool) -> str | None:
        """Exports the last snapshot, because a row may differ for another reason than the bug. Raises UsageError."""
        if self.is_repeated or self._live.problem:
            return None
        name = self._function.name
        clock = self._process.clock
        try:
            path = kept_exports.prepare_path(self._process.data_dir, name, "repair", clock.now())
            if not path.exists():
                exporting.write(self._live, self._function, path, self._head.partitions, self._snapshot_ms)
        except (OSError, private_files.PrivateFileError) as error:
            if force:
                return None
            raise errors.UsageError(
                f"the state of {name} cannot be saved before it is changed: {error}. Fix that, or add --force"
            ) from error
        return str(path)

    async def write(self, interruption: writer.Interruption) -> None:
        live = self._live
        tables = {change.table for change in self._writes}
        if not (tables or self.is_repeated or live.problem):
            return
        await self._bus.create_tables(live.name, sorted(tables.union(self._function.tables)), self._head.partitions)
        revision = Revision(
            time_ms=max(clocks.now_ms(self._process.clock), live.revision.time_ms + 1),
            command=self.command,
            base_revision_ms=self._head.revision.time_ms,
            base_ms=self._head.time_ms,
        )
        self._writes.put_revision(self._function.tables, live.numbers, revision)
        await interruption.write(live.numbers, lambda: self._writes.commit(self._bus, live.offsets))

    async def _check_history(self) -> None:
        """Raises UsageError unless only events have changed the state since the export."""
        live = self._live
        head = self._head
        state = await pause.read(self._bus, live.name)
        if state and state.rewind and state.rewind.command != self.command:
            raise unfinished_error(live.name, state.rewind)
        self._is_paused = state is not None
        self.is_repeated = bool(state and state.rewind)
        if any(live.log_ids.get(topic) != log_id for topic, log_id in head.log_ids.items()):
            raise errors.UsageError(
                "the export is from another bus, or a topic or group was deleted since; use a newer one"
            )
        if live.problem and self._function.ordering == "time" and not self.is_repeated:
            raise errors.UsageError(live.problem)  # its checkpoint may be lost too

        revision = live.revision
        is_base = revision.base_revision_ms == head.revision.time_ms and head.time_ms <= revision.base_ms
        if revision != head.revision and not is_base and not (live.problem and revision == Revision()):
            raise errors.UsageError(
                f"a repair from this export would undo `{revision.command}` of {times.format_time(revision.time_ms)}; use a "
                "newer export, or correct the rows with `sixfold tables import`"
            )

    async def _replay(self, number: int, now_ms: int) -> None:
        if number not in self._replays:
            watched = dataclasses.replace(self._function, around=(self._unstable_calls.watch, *self._function.around))
            self._replays[number] = [
                PartitionReplay(self._function, self._process, self._first, self._outputs, replay=0, number=number),
                PartitionReplay(watched, self._process, self._second, self._outputs, replay=1, number=number),
            ]
        replays = self._replays[number]
        for replay, time_ms in zip(replays, (self._head.time_ms, now_ms), strict=True):
            await replay.open()
            replay.clock.advance_to(time_ms)
        live = Replayer(self._function, self._process, self._live.rows)
        with Wait(f"replaying partition {number}") as wait:
            for count, entry in enumerate(self._inputs.iterate(number)):
                wait.count(count, unit="events")
                if await _has_failed(entry, live):
                    self._dead_letters += 1
                    continue
                for replay in replays:
                    await replay.handle(entry.record)
        for replay in replays:
            await replay.finish(read_checkpoint(self._live.rows, number).frontier, self._live.rows, now_ms)

    def _check_feedback(self, comparison: Comparison) -> None:
        function = self._function
        differing = (*comparison.list_only_sent(), *comparison.list_only_corrected())
        outputs = [msgspec.json.decode(output.content) for output in differing]
        types = {output["type"] for output in outputs} & {cls.__event__.type for cls in function.on}
        plain_topics = {output["topic"] for output in outputs if function.plain_inputs or not output["type"]}
        types |= {
            f"record of {topic}" for topic in plain_topics if function.find_consumed(topic, plain.get_type(topic))
        }
        if types:
            raise errors.UsageError(
                f"for {comparison.cause}, this code sends itself another {min(types)} than {self._function.name} did, so the "
                "replay would read the wrong one; correct the rows with `sixfold tables import`"
            )

    def _list_warnings(self, corrections: Corrections) -> Iterator[str]:
        function = self._function
        if count := corrections.early_timer_count:
            yield f"Timers that have fired too early: {count:,}. They are not set again, because they would fire twice."
        for call in sorted(self._unstable_calls.descriptions):
            yield f"The code calls {call}. A row that depends on it can differ without a bug, so --apply needs --force."
        if self._inputs.has_unordered:
            yield "Redrives and ticks are replayed at their own time. A row that depends on their place can differ without a bug."
        indexes = (
            self._first.scan(table, n, rows.INDEX_START, rows.DECLARATION_KEY, 1)
            for table in function.tables
            for n in self._live.numbers
        )
        if function.ordering != "time" and any(map(any, indexes)):
            yield "Rows with ttl_s expire by the clock. After an outage, a row that depends on them can differ without a bug."
        for topic in sorted(self._outputs.incomplete_topics):
            yield f"{topic} may have lost outputs, which are then listed as missing. Do not publish those again."
        if encryption.emits_encrypted_fields(function):
            yield "Encrypted fields of outputs and timers are not compared."
        if self._live.problem and not self.is_repeated:
            yield "A changelog has lost records. The ids of handled events are not restored, so duplicates may count again."
        if self._is_paused and (count := self._outputs.count_uncommitted(self._head.time_ms)):
            yield f"Outputs that a worker sent before a crash, and that are not compared: {count:,}. They will be sent again."
        if function.replies:
            yield "Replies are not compared."


def _list_handled(
    offsets: Mapping[TopicPartition, OffsetAndMetadata], store: row_store.RowStore
) -> dict[TopicPartition, Handled]:
    return {partition: Handled(partition, entry, store) for partition, entry in sorted(offsets.items())}


async def _has_failed(entry: Input, live: Replayer) -> bool:
    """On Kafka, a crash can leave the dead letter of an event that then succeeds. Its redrive would be skipped."""
    if entry.is_redriven:
        return True
    original = retry.parse_retry_record(entry.record).record
    return entry.failed_ms is not None and not await live.has_handled(original)
