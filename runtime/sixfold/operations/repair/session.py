"""The steps of a repair. It changes rows, open windows and waiting timers. It moves no offset, and sends nothing.

1. Replay the events between the export and a new snapshot, while the function runs.
2. Replay what it has handled meanwhile, until little is left.
3. Pause the function, replay the rest, and write the differences.

Each event is replayed twice: with the time of its record, and with the current time. The worker's time was between them.
A preview saves its replays, and step 1 continues from them.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import itertools
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

import msgspec

from sixfold import app_imports, encryption, errors
from sixfold.bus import is_same_log, offset_metadata, origin
from sixfold.bus.base import OffsetAndMetadata, Record, TopicPartition
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.concurrency.waits import Wait
from sixfold.declaration import key_by
from sixfold.declaration.functions import PROGRESS_TABLE, AnyFunction
from sixfold.files import private_files
from sixfold.invocation import dry_run_mode, event_ids
from sixfold.invocation.resources import FunctionResources
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.operations import importing
from sixfold.operations.repair import outside_reads, saved_replay, set_order, spool
from sixfold.operations.repair.corrections import LISTED_MAX, Corrections, RowDifference
from sixfold.operations.repair.differences import Differences, OutputCount
from sixfold.operations.repair.inputs import Inputs
from sixfold.operations.repair.output_files import OutputDifference
from sixfold.operations.repair.outputs import Comparison, Outputs
from sixfold.operations.repair.replays import PartitionReplay
from sixfold.operations.repair.unstable_calls import UnstableCalls
from sixfold.operations.replay import recording
from sixfold.operations.replay.replayer import Replayer
from sixfold.operations.tables import exporting, kept_exports, row_store, writer
from sixfold.operations.tables.file_reader import FileReader
from sixfold.operations.tables.imported_keys import ImportedKeys
from sixfold.operations.tables.snapshot import Handled, Revision, Snapshot, read_checkpoint, unfinished_error
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state import rows, stored_declarations, timers
from sixfold.state.partitioners import Partitioners
from sixfold.worker.control import pause, settings
from sixfold.worker.event_time import arrivals
from sixfold.worker.event_time.sequencer import CHECKPOINT_ROW
from sixfold.worker.failures import retry
from sixfold_events.records import plain

CATCH_UP_S = 2.0
"""The function is paused when the last snapshot is at most this old, or after `CATCH_UP_PASSES_MAX`."""
CATCH_UP_PASSES_MAX = 5
PAUSE_S_MAX = 60.0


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


def check_function(function: AnyFunction, *, force: bool = False) -> None:
    """Raises UsageError if the events of `function` may not determine its state. `force` accepts resources."""
    importing.check_function(function)
    if function.has_inbox or function.reads or function.background:
        raise errors.UsageError(
            f"{function.name} has an inbox, an outbox or reads=, which a replay would use again, with other results; "
            "correct its rows with `sixfold tables import`"
        )
    if function.resources and not force:
        raise errors.UsageError(
            f"{function.name} has resources, which a replay would use twice for each event. If that does no harm, and no row "
            "depends on them, as with a client of metrics, add --force. Otherwise correct its rows with `sixfold tables import`"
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
    import_reads: Collection[str] = (),
) -> None:
    """Calls `on_report`, and with `apply` then writes the rows and `output_files`. The handler is called twice for each event.

    Code that reads the system's clock, the module `random`, the environment or one of `outside_reads.py` needs `force` to
    write anything. So do workers with other code or another time zone, copies that another filter has selected, and a data
    directory in which the old state cannot be saved. `import_reads` is the result of `unstable_calls.watch_import`.

    Raises UsageError before any change. After another error or a kill, repeat the call.
    """
    check_function(function, force=force)
    bus = process.require_bus()
    process.first_suffixed_offsets[function.name] = await event_ids.read_first_offsets(bus, function.name)
    resources = await process.resources.get(FunctionResources)
    await resources.open([function], settings.DEFAULT.open_s)
    for cls in function.written_classes:  # a stored timer and a missing output need the id of their schema
        await resolver.get_schema_prefix(process, cls)
    with row_store.open_database() as database:
        live = await Snapshot.take(database, bus, function)
        partitions = await exporting.count_partitions(bus, function)
        if apply and not force and _has_other_code(live, function) and await bus.list_members(function.name):
            raise errors.UsageError(
                f"the workers of {function.name} run other code than --app, so the bug would write wrong rows again. Start "
                "or release this code first. If they have the fix, add --force"
            )
        partitioner = await Partitioners(bus, function).predict()
        session = _Session(process, function, live, path, partitions, partitioner, import_reads, continues=apply)
        report = await session.advance()
        if not apply:
            if not session.save_replay():
                report.warnings.append("The data directory cannot keep this replay, so --apply starts again.")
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
        kept_exports.delete_replay(process.data_dir, function.name)
        if function.emits:
            session.differences.write_files(path)


class _Session:
    def __init__(
        self,
        process: Process,
        function: AnyFunction,
        live: Snapshot,
        path: Path,
        partitions: int,
        partitioner: str,
        import_reads: Collection[str],
        *,
        continues: bool,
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
        self._replays: dict[int, tuple[PartitionReplay, PartitionReplay]] = {}
        self.is_repeated = False
        self._is_paused = False
        self._has_other_filter = False
        self._snapshot_ms = 0
        self._replay_s = self._comparison_s = 0.0
        """How long each has taken the last time."""
        self._imported = ImportedKeys(live, function, file.head.revision.time_ms)
        self._unstable_calls = UnstableCalls(function)
        self._writes = writer.Writes(live, 0)

        database = live.rows.database
        self._outputs = Outputs(database, process, function)
        self.differences = Differences(database, process.registry, file.head.time_ms)
        for number in range(partitions):
            for _, row in file.rows.scan(timers.TABLE, number):
                self._outputs.add_exported_timer(timers.decode(row).record())

        self._second = file.rows.copy("second")
        self._saved_path = kept_exports.get_replay_path(process.data_dir, function.name)
        code = function.module, app_imports.get_import(function.module).code_digest
        identity = repr((file.checksum.hexdigest(), code, sorted(self._imported.digests)))
        saved = saved_replay.load(database, self._saved_path, identity) if continues else None
        progress = self._progress = saved or saved_replay.Progress(
            identity=identity, offsets=list(file.offsets.items())
        )
        self._unstable_calls.descriptions |= progress.unstable_calls
        progress.unstable_calls = self._unstable_calls.descriptions
        self._unstable_calls.outside_reads.descriptions.update(progress.outside_reads, import_reads)
        progress.outside_reads = self._unstable_calls.outside_reads.descriptions
        for neighbor in (function, *process.topology.functions.values()):  # it may have imported a shared module first
            progress.environment_reads |= app_imports.get_import(neighbor.module).environment_reads
        reached = _list_handled(dict(progress.offsets), file.rows)
        self._inputs = Inputs(database, process, function, progress, reached, file.head.revision.time_ms)
        event_count = sum(offset for offset, _ in live.offsets.values()) - sum(
            offset for offset, _ in file.offsets.values()
        )
        self._spool = spool.Spool(database, process, function, progress, max(0, event_count))

    def save_replay(self) -> bool:
        """Returns whether `--apply` can continue from it."""
        with Wait("saving the replay"):
            kept_exports.delete_replay(self._process.data_dir, self._function.name)
            return saved_replay.save(self._live.rows.database, self._saved_path, self._progress)

    async def catch_up(self) -> None:
        """Shortens the pause, in which the events since the last snapshot are replayed. Raises UsageError if it stays long."""
        for _ in range(CATCH_UP_PASSES_MAX):
            if self._is_paused or clocks.now_ms(self._process.clock) - self._snapshot_ms <= CATCH_UP_S * 1000:
                break
            await self._replay_to_new_snapshot()
        pause_s = self._replay_s + self._comparison_s
        if pause_s > PAUSE_S_MAX and not self._is_paused:
            name = self._function.name
            raise errors.UsageError(
                f"{name} would be paused for about {pause_s:,.0f} s, expected at most {PAUSE_S_MAX:.0f} s. Nothing was "
                f"changed. Repeat this when it has less traffic, or accept the pause: first run `sixfold pause {name}`"
            )

    async def _replay_to_new_snapshot(self) -> None:
        live = self._live
        clock = self._process.clock
        started_s = clock.monotonic()
        await live.update()
        now_ms = self._snapshot_ms = clocks.now_ms(clock)
        await self._check_history()
        await self._replay_all(await self._inputs.advance(_list_handled(live.offsets, live.rows)))
        self._progress.offsets = list(live.offsets.items())
        await self._spool.read_sent(min(self._head.time_ms, self._progress.first_timestamp_ms or now_ms))
        self._outputs.clear_provisional()
        with Wait("selecting the outputs that may differ"):
            await self._spool.load(self._outputs)
        self._replay_s = clock.monotonic() - started_s

    async def advance(self) -> Report:
        """Replays up to a new snapshot, and compares the result with it."""
        live = self._live
        started_ms = clocks.now_ms(self._process.clock)
        await self._replay_to_new_snapshot()
        now_ms = self._snapshot_ms
        replayed_s = self._process.clock.monotonic()

        times_ms = dict.fromkeys(live.numbers, now_ms)
        if self._function.ordering == "time":
            times_ms = {n: origin.get_time_us(read_checkpoint(live.rows, n).frontier) // 1000 for n in live.numbers}
        self._writes = writer.Writes(live, now_ms)
        imported = self._imported, self._progress.imported_causes
        corrections = Corrections(
            self._function, self._writes, self._first, self._second, self._outputs, times_ms, *imported
        )
        self.differences.clear()
        with Wait("comparing rows and outputs"):
            corrections.compare_rows(may_agree_by_chance=bool(self._unstable_calls.descriptions))
            for number in live.numbers:
                await corrections.compare_timers(number)
            self._outputs.discard(self._progress.imported_causes)
            for comparison in self._outputs.compare(live.rows, self._first, range(self._head.time_ms + 1, started_ms)):
                self._check_feedback(comparison)
                self.differences.add(comparison)
            moved_count = self.differences.cancel_moved()
        self._comparison_s = self._process.clock.monotonic() - replayed_s
        report = Report(
            function=self._function.name,
            events=self._progress.events,
            dead_letters=self._progress.dead_letters,
            corrected_rows=corrections.corrected_count,
            unreproducible_rows=corrections.unreproducible_count,
            output_counts=self.differences.count(),
            moved_outputs=moved_count,
            rows=sorted(corrections.differences, key=lambda row: (row.table, row.key, row.partition)),
            outputs=list(itertools.islice(self.differences.iterate(), LISTED_MAX)),
            warnings=[],
        )
        report.warnings.extend(self._list_warnings(report, corrections))
        return report

    def check_stable(self, report: Report) -> None:
        """Raises UsageError if the replay may have had other events, times, random values or variables than the workers."""
        if self._has_other_filter:
            raise errors.UsageError(
                f"{self._describe_other_filter()} If that change was the bug, correct the rows with `sixfold tables "
                "import`, or give the function a new name=. Otherwise add --force"
            )
        output_count = sum(count.missing + count.surplus + count.changed for count in report.output_counts)
        if (report.corrected_rows or output_count) and (reason := next(self._list_unstable_reads(report), None)):
            raise errors.UsageError(
                f"the code {reason}, so right ones may be among the {report.corrected_rows:,} rows and {output_count:,} "
                "outputs that differ. Check them without --apply. Then add --force, or correct the rows with `sixfold "
                "tables import`"
            )

    def _describe_other_filter(self) -> str:
        return (
            f"{self._function.name} has another filter=, or other types in key_by=, than at some time since the export. "
            f"The replay reads {self._function.by_key_topic}, which has the events that were selected then."
        )

    def _list_unstable_reads(self, report: Report) -> Iterator[str]:
        own_zone = stored_declarations.describe_time_zone()
        for zone in sorted({stored.time_zone for stored in self._live.list_selections()} - {"", own_zone}):
            yield f"runs in this shell's time zone {own_zone}, not in the workers' {zone} (set TZ as they have it)"
        for place, variable in sorted(self._progress.environment_reads.items()):
            yield f"reads {variable} from this shell's environment at {place}, not from that of the workers"
        for call in sorted(self._unstable_calls.descriptions):
            yield f"calls {call}"
        yield from sorted(self._progress.outside_reads)
        pairs = [(row.stored, row.corrected) for row in report.rows]
        pairs += [
            (output.sent.get("data"), output.corrected.get("data"))
            for output in report.outputs
            if output.sent and output.corrected
        ]
        if any(itertools.starmap(set_order.is_reordered, pairs)):
            yield "gives a list in another order than the workers did, as if it had come from a set"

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
            base_revision_ms=self._head.revision.skip_imports().time_ms,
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
        if self._function.key_by:
            texts = await self._bus.committed_metadata(live.name + key_by.SUFFIX)
            self._has_other_filter = any(
                _has_other_filter(text, self._function, head.time_ms) for text in texts.values()
            )
        if not all(is_same_log(live.log_ids.get(topic, ""), log_id) for topic, log_id in head.log_ids.items()):
            raise errors.UsageError(
                "the export is from another bus, or a topic or group was deleted since; use a newer one"
            )
        if live.problem and self._function.ordering == "time" and not self.is_repeated:
            raise errors.UsageError(live.problem)  # its checkpoint may be lost too

        if ImportedKeys(live, self._function, head.revision.time_ms).digests - self._imported.digests:
            raise errors.UsageError(f"an import has changed {live.name} meanwhile; run this command again")
        revision = live.revision.skip_imports()
        exported = head.revision.skip_imports()
        is_base = revision.base_revision_ms == exported.time_ms and head.time_ms <= revision.base_ms
        if revision != exported and not is_base and not (live.problem and live.revision == Revision()):
            raise errors.UsageError(
                f"a repair from this export would undo `{revision.command}` of {times.format_time(revision.time_ms)}; use a "
                "newer export, or correct the rows with `sixfold tables import`"
            )

    async def _replay_all(self, total: int) -> None:
        """Replays as many partitions side by side as a worker may call the handler."""
        progress = self._progress
        earlier_count = progress.events + progress.dead_letters
        started_s = self._process.clock.monotonic()
        numbers = iter(self._live.numbers)

        def describe() -> str:
            count = progress.events + progress.dead_letters - earlier_count
            left_s = (self._process.clock.monotonic() - started_s) * (total - count) / max(count, 1)
            return f"{count:,} of {total:,}" + f", {datetime.timedelta(seconds=round(left_s))} left" * bool(count)

        async def replay_next() -> None:
            dry_run_mode.MODE.set(dry_run_mode.Mode.REJECT)
            outside_reads.OBSERVER.set(self._unstable_calls.outside_reads)
            for number in numbers:
                await self._replay(number)

        tasks = [asyncio.create_task(replay_next()) for _ in self._live.numbers[: self._function.concurrency]]
        watch = app_imports.watch_environment(self._function.module, progress.environment_reads)
        with watch, Wait("replaying events", describe):
            try:
                await asyncio.gather(*tasks)
            finally:
                await cancel_and_wait(*tasks)
        self._unstable_calls.outside_reads.note_changed_globals()

    async def _replay(self, number: int) -> None:
        live = self._live.rows
        if number not in self._replays:
            self._replays[number] = (
                PartitionReplay(self._function, self._process, self._first, number),
                PartitionReplay(self._function, self._process, self._second, number, self._unstable_calls),
            )
        first, second = self._replays[number]
        await first.open(self._head.time_ms)
        await second.open(self._snapshot_ms)
        has_handled = Replayer(self._function, self._process, live).has_handled
        arrival_rows = live.scan(PROGRESS_TABLE, number, *arrivals.KEY_RANGE)
        arrival_reader = arrivals.ArrivalReader(arrival_rows, self._head.revision.time_ms)
        async with contextlib.aclosing(self._inputs.read(number, has_handled)) as pages:
            async for records in pages:
                self._note_imported(records)
                restored = arrival_reader.restore(records)
                watched_outputs = await second.handle(restored)  # before the other replay can fill a cache
                self._spool.add_replayed(await first.handle(restored), watched_outputs)
                self._spool.add_causes(first.pop_causes())
        end = read_checkpoint(live, number).frontier, live, self._snapshot_ms
        self._spool.add_replayed(await first.finish(*end), await second.finish(*end))
        self._spool.add_causes(first.pop_causes())
        checkpoint = live.get_row_nowait(PROGRESS_TABLE, number, CHECKPOINT_ROW)  # it belongs to `Progress.offsets`
        self._first.apply_writes({(PROGRESS_TABLE, number): {CHECKPOINT_ROW: checkpoint}})

    def _note_imported(self, records: list[Record]) -> None:
        for record in records if self._imported.digests else ():
            if record.key is None:
                raise errors.UsageError(
                    f"{record.topic}:{record.partition}:{record.offset} has no key, so its handler may have read a row that "
                    "was imported since the export; use a newer export, or correct the rows with `sixfold tables import`"
                )
            if self._imported.owns(record.key):
                self._progress.imported_causes.add(recording.get_event_id(retry.parse_retry_record(record).record))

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

    def _list_warnings(self, report: Report, corrections: Corrections) -> Iterator[str]:
        function = self._function
        if count := corrections.early_timer_count:
            yield f"Timers that have fired too early: {count:,}. They are not set again, because they would fire twice."
        for reason in self._list_unstable_reads(report):
            yield f"The code {reason}. A row or an output that depends on it can differ without a bug, so --apply needs --force."
        if self._has_other_filter:
            yield f"{self._describe_other_filter()} So --apply needs --force."
        if _has_other_code(self._live, function):
            yield f"{function.name} has last run with other code than --app. If that has the bug, start this code first."
        if self._imported.digests:
            yield (
                "An import has changed some keys since the export. Their outputs are not compared, and their rows and timers "
                f"are left alone: {corrections.imported_count:,} differ."
                + " Their windows are computed without the import."
                * bool(function.windows)
            )
        if self._progress.has_unordered:
            yield "Redrives and ticks are replayed at their own time. A row that depends on their place can differ without a bug."
        indexes = (
            self._first.scan(table, n, rows.INDEX_START, rows.DECLARATION_KEY, 1)
            for table in function.tables
            for n in self._live.numbers
        )
        if function.ordering != "time" and any(map(any, indexes)):
            yield "Rows with ttl_s expire by the clock. After an outage, a row that depends on them can differ without a bug."
        for topic in sorted(self._progress.incomplete_topics):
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


def _has_other_filter(metadata: str, function: AnyFunction, exported_ms: int) -> bool:
    """Whether `NAME.key-by`, which has committed `metadata`, may have copied other records than `function` selects."""
    since_us = offset_metadata.decode_time(offset_metadata.FILTER_TIME_PREFIX, metadata)
    stored_hash = offset_metadata.get_part(offset_metadata.FILTER_PREFIX, metadata)
    return since_us > 1000 * exported_ms or stored_hash not in ("", stored_declarations.hash_filter(function))


def _has_other_code(live: Snapshot, function: AnyFunction) -> bool:
    """False if it is unknown, as for a function that runs inside another program."""
    digest = app_imports.get_import(function.module).code_digest
    return bool(digest) and any(stored.code_digest not in ("", digest) for stored in live.list_selections())
