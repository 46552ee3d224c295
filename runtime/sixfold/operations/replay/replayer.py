"""Handles a series of records as a worker would, on a copy of the tables. `replay` and `tables repair` use it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from sixfold import outcomes
from sixfold.bus import binding, origin
from sixfold.bus.base import NewRecord, Record, decode_outputs
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.operations.replay import dry_run, recording
from sixfold.operations.tables.row_store import RowStore
from sixfold.process import Process
from sixfold.state import deduplication, windows
from sixfold.state.overlay import TableReader
from sixfold.state.window_store import WindowChanges, WindowedTables, open_store
from sixfold.worker.event_time.triggers import WINDOWS_PER_STEP, encode_results, format_window_id
from sixfold.worker.failures import retry


class RecordClock:
    """The clock of a replay. It shows the timestamp of the record that is being handled, not the real time."""

    def __init__(self) -> None:
        self._now_s = 0.0

    def now(self) -> float:
        return self._now_s

    def monotonic(self) -> float:
        return self._now_s

    def boot_time(self) -> clocks.BootTime:
        return clocks.BootTime("replay", self._now_s)

    async def sleep(self, seconds: float) -> None:
        """Advances the clock without waiting."""
        self._now_s += max(0.0, seconds)
        await asyncio.sleep(0)

    def advance_to(self, time_ms: int) -> None:
        """Advances the clock to `time_ms`. It never goes back, because partitions may have different times."""
        if time_ms / 1000 > self._now_s:
            self._now_s = time_ms / 1000


class WindowResult(NamedTuple):
    cause: str
    """The causation id that a worker gives the result."""
    record: NewRecord | None


class Replayer:
    """Skips duplicates, calls the handler, and closes windows. Timers are stored by name, and do not fire."""

    def __init__(
        self, function: AnyFunction, process: Process, rows: dry_run.OverlayTables | RowStore | WindowedTables
    ) -> None:
        """Raises DryRunError for a relay or an inbox."""
        self._function = function
        self._process = process
        self._rows = rows
        self._dry_run = dry_run.DryRun(function, process, rows)
        self._deduplicators: dict[int, deduplication.Deduplicator] = {}

    async def call(self, records: Sequence[Record]) -> list[dry_run.DryRunResult]:
        """Returns a result for each record. Pass them to `commit` before the next call."""
        skipped = {}
        for index, record in enumerate(records):
            original = retry.parse_retry_record(record).record if record.topic == self._function.retry_topic else record
            if await self.has_handled(original):
                skipped[index] = await self._judge_repeat(original)
        results = iter(
            await self._dry_run.call([record for index, record in enumerate(records) if index not in skipped])
        )
        return [skipped.get(index) or next(results) for index in range(len(records))]

    async def _judge_repeat(self, record: Record) -> dry_run.DryRunResult:
        event_id = recording.get_event_id(record)
        _, content = self._dry_run.compute_digests(binding.verify(record))
        try:
            outcomes.judge_repeat(record, has_same_content=await self._has_digest(record, content))
        except outcomes.ConflictError as error:
            return dry_run.DryRunResult(record=record, event_id=event_id, error=error)
        return dry_run.DryRunResult(record=record, event_id=event_id, skipped=True)

    def commit(self, results: Sequence[dry_run.DryRunResult]) -> None:
        """Stores the rows and the event ids of the successful `results`."""
        for result in results:
            if result.error is None and not result.skipped:
                assert not isinstance(self._rows, WindowedTables)
                self._rows.apply_writes(result.rows)
                record = result.record
                if deduplicator := self._deduplicators.get(record.partition):
                    digests = self._dry_run.compute_digests(binding.verify(record))
                    deduplicator.add(digests, clocks.now_ms(self._process.clock), record.topic)

    async def has_handled(self, record: Record) -> bool:
        """Whether the function skips duplicates, and knows the event of `record`."""
        digests = self._dry_run.compute_digests(binding.verify(record))
        return bool(digests) and await self._has_digest(record, digests[0])

    async def _has_digest(self, record: Record, digest: int) -> bool:
        function = self._function
        if record.partition not in self._deduplicators:
            lagging_topics = self._process.topology.list_lagging_topics(function)
            self._deduplicators[record.partition] = deduplication.Deduplicator(
                record.partition, self._rows, function.dedupe_s, lagging_topics=lagging_topics
            )
            await self._deduplicators[record.partition].load()
        now_ms = clocks.now_ms(self._process.clock)
        published_ms = deduplication.find_published_ms(record)
        return self._deduplicators[record.partition].get_search(now_ms, published_ms)(digest)

    async def close_due(self, spec: windows.Spec, number: int, now_ms: int) -> list[WindowResult] | None:
        """Closes the next windows of the partition `number`. Returns None if nothing is due by `now_ms`."""
        due_ms = await find_next_due_ms(spec, number, self._rows)
        if due_ms is None or due_ms > now_ms:
            return None
        changes = WindowChanges(open_store(spec, number, self._rows))
        results = []
        for window in await windows.close_due(changes, due_ms, WINDOWS_PER_STEP):
            records = decode_outputs(await encode_results(self._function, self._process, changes.store, [window], None))
            results.append(WindowResult(format_window_id(spec, number, window), records[0] if records else None))
        if isinstance(self._rows, WindowedTables):
            changes.store.apply(changes)
        else:
            self._rows.apply_writes(changes.encode())
        return results


async def find_next_due_ms(spec: windows.Spec, number: int, rows: TableReader) -> int | None:
    """Returns when the next window of a partition closes; None if none waits for a time."""
    store = open_store(spec, number, rows)
    await store.load_progress()
    return store.due_ms


def get_time_ms(record: Record) -> int:
    """Returns the time of a record's origin, or else its timestamp."""
    return origin.get_time_us(record.origin) // 1000 if record.origin else record.timestamp_ms
