"""Writes a file into the state of a function.

An export replaces all state, so the function must not have moved since. A file without a head changes only what it lists.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from sixfold import errors, topics
from sixfold.bus import has_changelogs, is_same_log, offset_metadata
from sixfold.bus.base import Bus, OffsetAndMetadata, TopicPartition
from sixfold.bus.partitioner import describe
from sixfold.concurrency.waits import Wait
from sixfold.declaration import key_by
from sixfold.declaration.functions import BY_KEY_SUFFIX, INTERNAL_TABLES, AnyFunction
from sixfold.machine import clock as clocks
from sixfold.operations import repeated_letters, rewind
from sixfold.operations.tables import erasure, exporting, imported_keys, lines, row_store, writer
from sixfold.operations.tables.file_reader import FileReader, read_export_name
from sixfold.operations.tables.snapshot import Revision, Snapshot, unfinished_error
from sixfold.state import rows, timers, windows
from sixfold.state.partitioners import Partitioners
from sixfold.state.window_store import parse_index_key
from sixfold.topics import TICKS
from sixfold.worker.control import pause
from sixfold.workflows.functions import WorkflowFunction

_Offsets = Mapping[TopicPartition, OffsetAndMetadata]


class TableChanges(msgspec.Struct):
    """The numbers of rows that an import writes in one table."""

    table: str
    added: int = 0
    changed: int = 0
    deleted: int = 0


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that an import changes."""

    function: str
    tables: list[TableChanges]
    new_offsets: list[lines.Offset]
    warnings: list[str]


def check_function(function: AnyFunction) -> None:
    """Raises UsageError if only the framework may write the state of `function`."""
    if isinstance(function, WorkflowFunction):
        raise errors.UsageError(f"{function.name} belongs to a workflow; change its runs with `sixfold workflows`")
    if isinstance(function, key_by.KeyByFunction):
        raise errors.UsageError(f"{function.name} only copies events; name {function.target.name} instead")


async def import_file(
    bus: Bus,
    function: AnyFunction,
    path: Path,
    clock: clocks.Clock,
    *,
    on_plan: Callable[[Plan], None],
    dry_run: bool = False,
    force: bool = False,
    kept_paths: Sequence[Path] = (),
) -> None:
    """Checks the file, calls `on_plan`, and then writes it. A function that runs is paused meanwhile.

    The plan names the exports among `kept_paths` that hold a deleted row. With `force`, an outdated export of this
    function replaces its state and its offsets.

    Raises UsageError before any change. After another error or a kill, repeat the call.
    """
    check_function(function)
    with row_store.open_database() as database:
        live = await Snapshot.take(database, bus, function)
        partitions = await exporting.count_partitions(bus, function)
        source = dataclasses.replace(function, name=read_export_name(path) or function.name)
        partitioner = await Partitioners(bus, source).predict()
        file = FileReader(path, function, live, partitions, partitioner)
        file.read()
        command = _format_command(function, file, force=force)
        planner = _Planner(bus, function, file, live, clock, force=force)
        plan = await planner.plan()
        kept_warnings = erasure.list_warnings(kept_paths, (file.rows, planner.writes.rows))  # slow, so before the pause
        if file.head is None:
            kept_warnings += erasure.describe_remains(function, live, file.rows)
        if dry_run:
            plan.warnings.extend(kept_warnings)
            on_plan(plan)
            return
        async with writer.Interruption(bus, function.name, clock, command) as interruption:
            await live.update()
            plan = await planner.plan()
            plan.warnings.extend(kept_warnings)
            on_plan(plan)
            if not planner.has_work:
                return
            await _claim_partitioner(bus, function, partitioner, partitions)
            await bus.create_tables(function.name, sorted({*function.tables, *planner.changed_tables}), partitions)
            numbers = range(partitions)
            previous = live.revision.skip_imports() if planner.keys else None
            revision = Revision(time_ms=planner.revision_ms, command=command, previous=previous)
            planner.writes.put_revision(function.tables, numbers, revision)
            for table, number in itertools.product(function.tables, numbers):
                planner.writes.put_row(table, number, rows.IMPORTED_KEY, planner.keys.get(number, b""))
            if has_changelogs(bus.url):
                erased = {counts.table for counts in plan.tables if counts.deleted or counts.changed} - {timers.TABLE}
                erasure.schedule_compaction(planner.writes.rows, erased, numbers, clocks.now_ms(clock))
            interruption.resumes &= not file.retyped_tables  # the running code may have the old type
            await interruption.write(numbers, planner.commit)


async def _claim_partitioner(bus: Bus, function: AnyFunction, name: str, partitions: int) -> None:
    """Makes the function accept only records that find the imported rows."""
    if partitions == 1 or not topics.has_partitioners_topic(function):
        return
    await bus.create_topics([topics.build_partitioners_spec(function.name)])
    partitioners = Partitioners(bus, function)
    if not await partitioners.claim([name], partitions):
        raise errors.UsageError(
            f"the rows are placed by {describe([name])}, but {function.name} has handled keys that fit only "
            f"{describe(partitioners.names)}; import an export under an unused name=, and other files again"
        )


def _format_command(function: AnyFunction, file: FileReader, *, force: bool) -> str:
    """It ends with the checksum, by which a repeated import is recognized."""
    words = ["sixfold", "tables", "import", function.name, str(file.path.resolve()), *(["--force"] if force else [])]
    return f"{shlex.join(words)} # with the same content, {file.checksum.hexdigest()}"


class _Planner:
    """Compares a file with the live state."""

    def __init__(
        self, bus: Bus, function: AnyFunction, file: FileReader, live: Snapshot, clock: clocks.Clock, *, force: bool
    ) -> None:
        self.writes = writer.Writes(live, clocks.now_ms(clock))
        self.offsets: _Offsets = {}
        self.changed_tables: set[str] = set()
        self.has_work = False
        self.revision_ms = 0
        self.keys: dict[int, bytes] = {}
        """The result of `imported_keys.encode`."""
        self._bus = bus
        self._function = function
        self._file = file
        self._live = live
        self._is_restore = force
        if force and (file.head is None or file.head.export != function.name):
            raise errors.UsageError(f"expected a whole export of {function.name} for --force, found another file")
        self._clock = clock

    async def plan(self) -> Plan:
        """Sets the public attributes. Raises UsageError."""
        name = self._function.name
        live = self._live
        state = await pause.read(self._bus, name)
        marker = state.rewind if state else None
        if marker and not (self._is_restore or marker.command.endswith(self._file.checksum.hexdigest())):
            raise unfinished_error(name, marker)
        with Wait(f"comparing {self._file.path} with the state of {name}"):
            await self._collect_writes()
            tables = self._count_changes()
        self.offsets = await self._plan_offsets()

        head = self._file.head
        if head is not None:
            await self._check_export(head, is_repeated=marker is not None)
        else:
            self._check_single_rows(is_repeated=marker is not None)
        new_offsets = [
            lines.Offset(topic=partition.topic, partition=partition.partition, offset=entry.offset)
            for partition, entry in sorted(self.offsets.items())
            if self._is_restore or (partition in self._file.offsets and partition not in live.offsets)
        ]
        self.has_work = bool(self.changed_tables or new_offsets or marker or live.problem)
        self.revision_ms = max(clocks.now_ms(self._clock), live.revision.time_ms + 1)
        if head is None and not (new_offsets or self._file.is_saved_replica):
            self.keys = imported_keys.encode(live, self._function, self._file.rows, self.revision_ms)
        return Plan(function=name, tables=tables, new_offsets=new_offsets, warnings=self._list_warnings(tables))

    async def commit(self) -> None:
        await self.writes.commit(self._bus, self.offsets)
        if self._is_restore:
            finished = {  # time order may have handled each record that it has read
                partition: offset_metadata.decode(*entry)._replace(position=offset_metadata.decode_read(*entry))
                for partition, entry in self.offsets.items()
            }
            await repeated_letters.discard(self._bus, self._function, finished)

    async def _collect_writes(self) -> None:
        live = self._live
        target = self._file.rows
        writes = self.writes = writer.Writes(live, clocks.now_ms(self._clock))
        changes = target.iterate_differences(live.rows) if self._file.head else target.iterate_writes(live.rows)
        for table, number, key, _, value in changes:
            if table == timers.TABLE or exporting.is_derived(self._function, table, key):
                continue
            put = writes.rows.put if table in INTERNAL_TABLES else writes.put_row
            put(table, number, key, value)
        for number in range(await exporting.count_partitions(self._bus, self._function)):
            for name, _ in itertools.chain(target.scan(timers.TABLE, number), live.iterate_timers(number)):
                is_listed = self._file.head is not None or target.has(timers.TABLE, number, name)
                if is_listed and not writes.rows.has(timers.TABLE, number, name):
                    await writes.put_timer(number, name, target.get_row_nowait(timers.TABLE, number, name))
            self._delete_expiry_entries(number)

    def _delete_expiry_entries(self, number: int) -> None:
        """They have the key of their row, which must not outlast its deletion."""
        written = self.writes.rows
        for table in self._function.tables:
            for entry, _ in self._live.rows.scan(table, number, rows.INDEX_START, rows.DECLARATION_KEY):
                key = rows.parse_index_entry(entry).key
                if written.has(table, number, key) and written.get_row_nowait(table, number, key) is None:
                    written.put(table, number, entry, None)

    def _count_changes(self) -> list[TableChanges]:
        by_table = {table: TableChanges(table) for table in (*self._function.tables, timers.TABLE)}
        self.changed_tables = set()
        for change in self.writes:
            self.changed_tables.add(change.table)
            if change.table in by_table and change.key < timers.SUMMARY_KEY:  # later keys are those of indexes
                counts = by_table[change.table]
                counts.added += change.old is None
                counts.deleted += change.new is None
                counts.changed += None not in (change.old, change.new)
        return [counts for counts in by_table.values() if counts.added or counts.changed or counts.deleted]

    async def _plan_offsets(self) -> _Offsets:
        """Rows are stored together with an offset, so each partition gets one."""
        function = self._function
        sources = await rewind.read_offsets(self._bus, function, "committed")
        if not sources or set(function.topics) - {partition.topic for partition in sources}:
            raise errors.UsageError(f"a topic of {function.name} does not exist; run `sixfold --app APP topics apply`")
        unchanged = {} if self._is_restore else self._live.offsets
        for partition in self._file.offsets.keys() - unchanged.keys():
            await self._check_new_offset(partition, sources)
        offsets = {partition: entry for partition, entry in self._file.offsets.items() if partition in sources}
        offsets |= unchanged
        for partition in sorted(sources.keys() - offsets.keys()):
            source = sources[partition]
            is_first_seed = not self._live.offsets and self._file.head is None
            if is_first_seed and source.readable.end and partition.topic != TICKS.name:
                example = lines.Offset(topic=partition.topic, partition=partition.partition, offset=source.readable.end)
                raise errors.UsageError(
                    f"{function.name} has not run yet, so {self._file.path} must name the first event that its rows do "
                    f"not include; add a line for each partition, such as {msgspec.json.encode(example).decode()}"
                )
            offsets[partition] = OffsetAndMetadata(source.initial)
        return offsets

    async def _check_new_offset(
        self, partition: TopicPartition, sources: Mapping[TopicPartition, rewind.PartitionOffsets]
    ) -> None:
        file = self._file
        offset = file.offsets[partition].offset
        place = f"{partition.topic}:{partition.partition}"
        if partition in sources:
            start, end = sources[partition].readable
            if not start <= offset <= end and partition.topic != TICKS.name:
                raise file.offset_error(
                    partition, f"expected an offset from {start} to {end} in {place}, found {offset}"
                )
        elif file.head is not None and partition.topic == f"{file.head.export}.retry":
            if offset < (await self._bus.offsets(partition)).end:
                raise file.offset_error(partition, f"events wait in {place}; let {file.head.export} handle them first")
        elif partition.topic.endswith(BY_KEY_SUFFIX):
            raise file.offset_error(
                partition, "the state of a function with key_by= cannot move to another name; keep its name="
            )
        else:
            topics = ", ".join(sorted({source.topic for source in sources}))
            raise file.offset_error(partition, f"expected a partition of {topics}, found {place}")

    def _check_single_rows(self, *, is_repeated: bool) -> None:
        function = self._function
        live = self._live
        if live.problem and not is_repeated:
            raise errors.UsageError(live.problem)
        if function.key_by and not live.offsets:
            raise errors.UsageError(
                f"{function.name} has key_by= and has not run yet, so offsets cannot say which events the rows include. "
                'Stop the producers, start it with start="latest", and then import the rows without offsets'
            )
        for partition, entry in self._file.offsets.items():
            current = live.offsets.get(partition, entry)
            if _describe_progress(current) != _describe_progress(entry):
                problem = f"{function.name} is at offset {current.offset} there, and an import moves no offset"
                raise self._file.offset_error(partition, f"{problem}; use `sixfold rewind` first")
        live.check_row_types(function, self.changed_tables.intersection(function.tables))

    async def _check_export(self, head: lines.Head, *, is_repeated: bool) -> None:
        name = self._function.name
        path = self._file.path
        self._check_windows(head)
        source = self._live
        if head.export != name:
            with row_store.open_database() as database:
                tables = (*self._function.tables, *INTERNAL_TABLES)
                source = Snapshot(database, self._bus, head.export, tables)
                await source.update()
                self._check_current(head, source)
            if await self._bus.list_members(head.export):
                raise errors.UsageError(
                    f"both functions would emit each event; first run `sixfold pause {head.export}`"
                )
            if self._live.offsets and self.changed_tables and not is_repeated:
                raise errors.UsageError(
                    f"{name} has run already, so {path} would replace its state; use an unused name="
                )
        elif (
            self._is_restore
            or self.changed_tables
            or source.problem
            or self._file.offsets.keys() - source.offsets.keys()
        ):
            self._check_current(head, source, is_repeated=is_repeated)

    def _check_current(self, head: lines.Head, source: Snapshot, *, is_repeated: bool = False) -> None:
        """Raises UsageError unless the export has the current state of its function."""
        path = self._file.path
        if not all(is_same_log(source.log_ids.get(topic, ""), log_id) for topic, log_id in head.log_ids.items()):
            raise errors.UsageError(
                f"{path} is from another bus, or a topic or group was deleted since, so its offsets mean other events. "
                'To take only its rows, import its lines with "table", and new offsets'
            )
        exported = self._file.offsets
        start = OffsetAndMetadata(0)
        has_moved = any(
            _describe_progress(exported.get(partition, start))
            != _describe_progress(source.offsets.get(partition, start))
            for partition in (exported if is_repeated else {*exported, *source.offsets})
        )
        if not is_repeated:
            has_moved |= head.pending_digest != source.compute_pending_digest(self._function)
            is_revision_lost = bool(source.problem) and source.revision == Revision()
            has_moved |= head.revision != source.revision and not is_revision_lost
        if has_moved and not self._is_restore:
            advice = f"Run `sixfold pause {head.export}`, and export again"
            if head.export == self._function.name:
                advice += ". To return to the export and its offsets, as after a rewind, add --force"
            raise errors.UsageError(
                f"{head.export} has changed since {path} was exported, and an import would undo that. {advice}"
            )

    def _check_windows(self, head: lines.Head) -> None:
        target = self._file.rows
        for spec, number in itertools.product(self._function.windows, range(head.partitions)):
            start, end = windows.get_value_range(spec)
            entries = (parse_index_key(key) for key, _ in target.scan(spec.name, number, *windows.DUE_RANGE))
            values = (target.get_row_nowait(spec.name, number, key) for _, key in entries if start <= key < end)
            by_presence = collections.Counter(value is not None for value in values)
            if by_presence[False] or by_presence[True] != sum(1 for _ in target.scan(spec.name, number, start, end)):
                raise errors.UsageError(
                    f"{self._file.path}: the windows of {spec.name!r} in partition {number} do not match their index; "
                    "change only their values, and add or delete none of their lines"
                )

    def _list_warnings(self, tables: list[TableChanges]) -> list[str]:
        name = self._function.name
        head = self._file.head
        warnings = [
            f"{table} gets the row type of this code, so {name} stays paused: start this code before you resume it."
            for table in sorted(self._file.retyped_tables)
        ]
        if self._file.is_edited:
            warnings.append("The file has changed since it was exported.")
        if self.has_work and self._live.offsets and not self.keys:
            warnings.append("Afterwards, `sixfold tables repair` cannot use an export from before this import.")
        if self._file.is_saved_replica:
            warnings.append(
                "A saved local copy has no offsets, so its rows may be outdated. Use that of the worker that last owned "
                "the partition, and check the rows before you resume."
            )
        if self._is_restore:
            warnings.append(
                "All changes since the export are undone, also those of imports. Later events and redrives are handled and "
                "emitted again, their dead letters are discarded, and timers and windows fire again."
            )
        if head is not None and head.export != name:
            warnings.append(f"{head.export} keeps its rows and its dead letters. Do not run it again.")
            if self._function.has_inbox:
                warnings.append("The inbox does not recognize duplicates of the events that it got under the old name.")
        if any(counts.deleted for counts in tables):
            warnings.append(
                "Deleted rows stay in earlier exports and backups, and on Kafka for 25 hours if the function runs."
            )
        return warnings


def _describe_progress(entry: OffsetAndMetadata) -> object:
    """Returns what says which records are handled. The metadata also has times and failed attempts."""
    return offset_metadata.decode(*entry), offset_metadata.decode_read(*entry)
