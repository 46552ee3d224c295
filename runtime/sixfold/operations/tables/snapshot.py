"""A copy of a function's rows, timers and windows, with the offsets that they reflect.

It has one commit of each partition number. Partitions share no state, so the function can run meanwhile.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping

import apsw
import msgspec

from sixfold import errors
from sixfold.bus import offset_metadata
from sixfold.bus.base import Bus, OffsetAndMetadata, Record, TopicPartition
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import INTERNAL_TABLES, PROGRESS_TABLE, AnyFunction
from sixfold.operations.tables.row_store import RowStore
from sixfold.state import ownership, rows, stored_declarations, timers, windows
from sixfold.topics import list_uses
from sixfold.worker.control import pause
from sixfold.worker.event_time.partition import NO_CHECKPOINT
from sixfold.worker.event_time.sequencer import CHECKPOINT_ROW, Checkpoint
from sixfold.worker.ordering import origins
from sixfold.worker.takeover import progress_conversion


class Revision(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The last change by an operator. Each changed partition has it in the row `rows.REVISION_KEY`, as JSON."""

    time_ms: int = 0
    command: str = ""
    base_revision_ms: int = 0
    base_ms: int = 0
    """For a repair: the revision and the time of its export. Later exports have the rows that it has corrected."""
    previous: Revision | None = None
    """For an import whose keys are stored (`imported_keys.py`): the last change of another kind."""

    def skip_imports(self) -> Revision:
        """Returns the last change that a repair cannot leave alone."""
        return self.previous or self


class Snapshot:
    """It is empty until `update` is called."""

    def __init__(self, database: apsw.Connection, bus: Bus, name: str, tables: Collection[str]) -> None:
        self.name = name
        self.rows = RowStore(database, "live")
        self.offsets: Mapping[TopicPartition, OffsetAndMetadata] = {}
        self.log_ids: Mapping[str, str] = {}
        self.problem = ""
        """Why the rows do not match the offsets."""
        self._tables = tables
        self._exporter = bus.open_state_exporter(name, tables)

    @classmethod
    async def take(cls, database: apsw.Connection, bus: Bus, function: AnyFunction) -> Snapshot:
        """Reads all state of `function`, also if it has a `problem`. Raises BusError."""
        for use in list_uses(function):
            if use.table and not use.is_optional:  # raises for a changelog that this user may not see
                await bus.count_table_partitions(function.name, use.table)
        snapshot = cls(database, bus, function.name, (*function.tables, *INTERNAL_TABLES))
        await snapshot.update()
        return snapshot

    @classmethod
    async def take_intact(cls, database: apsw.Connection, bus: Bus, function: AnyFunction) -> Snapshot:
        """As `take`, but raises UsageError if the state is damaged, or if a command has not finished changing it."""
        await _check_finished(bus, function.name)
        snapshot = await cls.take(database, bus, function)
        await _check_finished(bus, function.name)
        if snapshot.problem:
            raise errors.UsageError(snapshot.problem)
        return snapshot

    async def update(self) -> None:
        """Reads what has changed. Raises BusError."""
        with Wait(f"reading the state of {self.name}", lambda: f"{self.rows.write_count:,} rows"):
            self.offsets, self.log_ids, self.problem = await self._exporter.read(self.rows)

    @property
    def numbers(self) -> list[int]:
        """The partition numbers that can have rows."""
        return sorted({partition.partition for partition in self.offsets})

    @property
    def revision(self) -> Revision:
        copies = {self.rows.get_row_nowait(table, n, rows.REVISION_KEY) for table in self._tables for n in self.numbers}
        revisions = [msgspec.json.decode(copy, type=Revision) for copy in copies if copy]
        return max(revisions, key=lambda revision: revision.time_ms, default=Revision())

    def list_selections(self) -> list[stored_declarations.Selection]:
        """Returns what the code that has last run in each partition has stored about itself."""
        tables = [table for table in self._tables if table not in INTERNAL_TABLES]
        copies = (self.rows.get_row_nowait(table, n, rows.SELECTION_KEY) for table in tables for n in self.numbers)
        return [msgspec.json.decode(copy, type=stored_declarations.Selection) for copy in copies if copy]

    def check_has_all_tables(self) -> None:
        """Raises UsageError if the code that has last run declares a table that this snapshot lacks."""
        for selection in self.list_selections():
            if missing := sorted(set(selection.tables).difference(self._tables)):
                raise errors.UsageError(
                    f"{self.name} has the table {missing[0]!r}, which this code lacks; pass the running code with --app"
                )

    def check_row_types(self, function: AnyFunction, tables: Iterable[str]) -> None:
        """Raises UsageError if the code that has last run gives one of `tables` another type than `function`."""
        declared = stored_declarations.describe(function)
        for table, number in itertools.product(tables, self.numbers):
            row = self.rows.get_row_nowait(table, number, rows.DECLARATION_KEY)
            if (
                row
                and stored_declarations.decode(self.name, table, row).row_type.digest != declared[table].row_type.digest
            ):
                raise errors.UsageError(
                    f"this code gives {table!r} another type than its rows have. Start this code first, or pass the running "
                    "code with --app. To convert the rows, import a whole export"
                )

    def read_usage(self, table: str, number: int) -> ownership.Usage:
        """Returns how the keys of a partition have used `table`."""
        row = self.rows.get_row_nowait(table, number, rows.USAGE_KEY)
        return msgspec.json.decode(row or b"{}", type=ownership.Usage)

    def iterate_timers(self, number: int) -> Iterator[tuple[bytes, bytes]]:
        """Yields the name and the row of each timer of a partition."""
        for key, value in self.rows.scan(timers.TABLE, number, end=timers.SUMMARY_KEY):
            yield key.removeprefix(timers.FAR_PREFIX), value

    def list_timer_rows(self, number: int, name: bytes) -> list[bytes]:
        """Returns the row of a timer, if there is one. An interrupted command can leave a near and a far one."""
        values = (self.rows.get_row_nowait(timers.TABLE, number, key) for key in (name, timers.FAR_PREFIX + name))
        return [value for value in values if value is not None]

    def compute_pending_digest(self, function: AnyFunction) -> str:
        """Returns a text that changes when a timer fires or a window closes. That need not move an offset."""
        digest = 0
        for number in self.numbers:
            indexes = [self.rows.scan(spec.name, number, *windows.DUE_RANGE) for spec in function.windows]
            for entries in (self.iterate_timers(number), *indexes):
                digest += sum(
                    int.from_bytes(hashlib.blake2b(key + value, digest_size=8).digest()) for key, value in entries
                )
        return f"{digest % 2**64:x}"


def read_checkpoint(rows: RowStore, number: int) -> Checkpoint:
    """Returns what time order has stored for a partition number; an empty checkpoint if nothing."""
    row = rows.get_row_nowait(PROGRESS_TABLE, number, CHECKPOINT_ROW)
    return Checkpoint(b"0", {}) if row is None else msgspec.msgpack.decode(row, type=Checkpoint)


class Handled:
    """The records of one partition that the rows of a snapshot include."""

    def __init__(self, partition: TopicPartition, entry: OffsetAndMetadata, rows: RowStore) -> None:
        checkpoint = read_checkpoint(rows, partition.partition)
        self.start = entry.offset
        self.end = offset_metadata.find_end(*entry)
        """It has all records before `start`, and none from `end` on."""
        self.stored = checkpoint.partitions.get(partition.topic, NO_CHECKPOINT)
        self._finished = offset_metadata.decode(*entry)
        self._read = offset_metadata.decode_read(*entry)
        self._frontier = self.stored.frontier or checkpoint.frontier

    def __contains__(self, record: Record) -> bool:
        if self._finished.has(record):
            return True
        writers = self.stored.writers or origins.Writers((), None)
        return record.offset < self._read and progress_conversion.is_handled(
            record, self.stored, writers, self._frontier
        )


async def _check_finished(bus: Bus, name: str) -> None:
    if (state := await pause.read(bus, name)) and state.rewind:
        raise unfinished_error(name, state.rewind)


def unfinished_error(name: str, marker: pause.UnfinishedRewind) -> errors.UsageError:
    force = f"`sixfold rewind {name} --to committed --tables keep --force` accepts the partly changed state"
    return errors.UsageError(
        f"a command has not finished changing the state of {name}; with its --app, run it again: {marker.command}"
        + ("" if marker.is_growth else f". If that is impossible, {force}")
    )
