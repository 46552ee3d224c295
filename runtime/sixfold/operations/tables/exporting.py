"""Writes the state of a function to a file. `lines.py` has its format."""

from __future__ import annotations

import asyncio
import collections
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold.bus.base import Bus
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import AnyFunction
from sixfold.files import private_files
from sixfold.machine import clock as clocks
from sixfold.operations.tables import json_values, lines, row_store, timer_data
from sixfold.operations.tables.snapshot import Snapshot
from sixfold.state import rows, timers, windows
from sixfold.topics import TICKS
from sixfold.worker.control import topic_monitor

_PROGRESS_STEPS = 1000
"""Of SQLite's virtual machine. A row takes about ten."""


class NoStateError(errors.UsageError):
    """The function has not run on this bus."""


async def count_partitions(bus: Bus, function: AnyFunction) -> int:
    """Returns over how many partitions the keys of `function` are spread."""
    names = function.resolve_sources(await topic_monitor.list_source_candidates(bus, function))
    counts = await bus.count_partitions(names)
    return max((count for topic, count in counts.items() if topic not in (function.retry_topic, TICKS.name)), default=1)


async def export(
    bus: Bus, function: AnyFunction, path: Path, clock: clocks.Clock, on_progress: Callable[[], object] | None = None
) -> dict[str, int]:
    """Creates `path` with mode 0600, completely or not at all. Returns the number of rows by table, and of timers.

    It calls `on_progress` whenever it has read or written some rows.
    Raises UsageError if the file exists, or if the state is missing or damaged. Raises BusError.
    """
    if await asyncio.to_thread(path.exists):
        raise _exists_error(path)
    with row_store.open_database() as database:
        if on_progress is not None:
            database.set_progress_handler(lambda: bool(on_progress()), _PROGRESS_STEPS)  # True would interrupt
        snapshot = await Snapshot.take_intact(database, bus, function)
        if not snapshot.offsets:
            raise NoStateError(
                f"{function.name} has no offsets or state on this bus; wait for its first commit, or check --bus and --data-dir"
            )
        snapshot.check_has_all_tables()
        return write(snapshot, function, path, await count_partitions(bus, function), clocks.now_ms(clock))


def write(snapshot: Snapshot, function: AnyFunction, path: Path, partitions: int, time_ms: int) -> dict[str, int]:
    """Does the same as `export`, for an intact snapshot of the time `time_ms`."""
    private_files.delete_drafts(path)  # of a killed export
    counts = collections.Counter(dict.fromkeys((*function.tables, timers.TABLE), 0))
    head = lines.Head(
        export=function.name,
        version=1,
        time_ms=time_ms,
        partitions=partitions,
        log_ids=dict(snapshot.log_ids),
        revision=snapshot.revision,
        pending_digest=snapshot.compute_pending_digest(function),
    )
    with Wait(f"writing {path}", lambda: f"{counts.total():,} rows"):
        if not private_files.write_new(path, _encode(_iterate_lines(head, snapshot, function, counts))):
            raise _exists_error(path)
    return {table: count for table, count in counts.items() if count or table in function.tables}


def _exists_error(path: Path) -> errors.UsageError:
    return errors.UsageError(f"{path} exists, and may be the only copy of older state; choose another name")


def _iterate_lines(
    head: lines.Head, snapshot: Snapshot, function: AnyFunction, counts: collections.Counter[str]
) -> Iterator[lines.Line]:
    yield head
    for (topic, number), (offset, metadata) in sorted(snapshot.offsets.items()):
        yield lines.Offset(topic=topic, partition=number, offset=offset, metadata=metadata)
    for row in snapshot.rows.iterate():
        if not is_derived(function, row.table, row.key):
            line = _to_line(row, function)
            if not isinstance(line, lines.Internal):
                counts[row.table] += 1
            yield line


def _encode(content: Iterator[lines.Line]) -> Iterator[bytes]:
    """Adds the last line."""
    checksum = lines.create_checksum()
    for line in content:
        text = msgspec.json.encode(line) + b"\n"
        checksum.update(text)
        yield text
    yield msgspec.json.encode(lines.End(end=True, checksum=checksum.hexdigest())) + b"\n"


def is_derived(function: AnyFunction, table: str, key: bytes) -> bool:
    """Whether a file leaves out this row, because an import writes it again."""
    if table == timers.TABLE:
        return key >= timers.SUMMARY_KEY
    is_index = rows.INDEX_START <= key < rows.DECLARATION_KEY
    return table in function.tables and (is_index or key in (rows.IMPORTED_KEY, rows.REVISION_KEY))


def _to_line(row: row_store.Row, function: AnyFunction) -> lines.Line:
    table, number, key, stored = row
    if table == timers.TABLE:
        value = timer_data.add(lines.TimerValue(**msgspec.structs.asdict(timers.decode(stored))), function)
        return lines.Timer(timer=key.removeprefix(timers.FAR_PREFIX).decode(), partition=number, value=value)
    is_readable = table in function.tables and key < rows.INDEX_START
    if any(spec.name == table for spec in function.windows):
        is_readable = windows.is_value_row(key)
    if is_readable and (text := json_values.to_json(rows.unwrap(stored, 0) or b"")):
        expires_ms = rows.get_expiry_ms(stored) or None
        return lines.Row(
            table=table, partition=number, key=key.decode(), value=msgspec.Raw(text), expires_ms=expires_ms
        )
    return lines.Internal(internal=table, partition=number, key=key, value=stored)
