"""The one way in which a command changes the rows and offsets of a function.

The function is paused meanwhile, and its pause names the command. So after a kill it stays paused until the command is
repeated. Rows are written with ordinary commits, which all replicas read from the changelogs.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping

import msgspec

from sixfold import errors
from sixfold.bus.base import Bus, BusError, BusRejectedError, OffsetAndMetadata, State, TopicPartition
from sixfold.concurrency.waits import Wait
from sixfold.files.lock import FileLock
from sixfold.invocation import event_ids
from sixfold.machine import clock as clocks
from sixfold.operations.tables.row_store import Change, RowStore
from sixfold.operations.tables.snapshot import Revision, Snapshot
from sixfold.process import Process
from sixfold.state import rows, timers
from sixfold.state.timer_store import TimerStore
from sixfold.worker.control import pause

PAGE_ROWS = 2_000
PAGE_BYTES = 4_000_000
ATTEMPTS_MAX = 3


class Writes:
    """Collects changes to the state in `live`, with the entries that its indexes need."""

    def __init__(self, live: Snapshot, now_ms: int) -> None:
        self.live = live
        self.rows = RowStore(live.rows.database, "writes")
        self._now_ms = now_ms
        self._timer_stores: dict[int, TimerStore] = {}

    def __iter__(self) -> Iterator[Change]:
        return self.rows.iterate_writes(self.live.rows)

    def put_row(self, table: str, number: int, key: bytes, stored: bytes | None) -> None:
        """Sets or deletes a row of a declared table."""
        self.rows.put(table, number, key, stored)
        if expires_ms := rows.get_expiry_ms(stored):
            self.rows.put(table, number, rows.IndexEntry(expires_ms, key).encode(), b"")

    async def put_timer(self, number: int, name: bytes, value: bytes | None) -> None:
        """Sets or deletes a timer."""
        if self.live.list_timer_rows(number, name) == ([] if value is None else [value]):
            return
        if number not in self._timer_stores:
            self._timer_stores = {number: TimerStore(number, self.live.rows, lambda: self._now_ms)}
            await self._timer_stores[number].load()
        deletions: dict[bytes, bytes | None] = {name: None, timers.FAR_PREFIX + name: None}
        for key, stored in {**deletions, **self._timer_stores[number].apply_writes({name: value})}.items():
            self.rows.put(timers.TABLE, number, key, stored)

    def put_revision(self, tables: Iterable[str], numbers: Collection[int], revision: Revision) -> None:
        for table, number in itertools.product(tables, numbers):
            self.rows.put(table, number, rows.REVISION_KEY, msgspec.json.encode(revision))

    async def commit(self, bus: Bus, offsets: Mapping[TopicPartition, OffsetAndMetadata]) -> None:
        """Stores `offsets`, and then the rows. Call it within `run_paused`. Raises BusError and UsageError."""
        name = self.live.name
        positions = {partition: entry.offset for partition, entry in offsets.items()}
        first_offsets = await event_ids.read_first_offsets(bus, name)
        metadata = {tp: event_ids.add_part(entry.metadata, tp, first_offsets) for tp, entry in offsets.items()}
        with Wait(f"writing the offsets and rows of {name}") as wait:
            await bus.reset_offsets(name, positions, metadata=metadata, state=self._iterate_pages(wait))
        committed = await bus.committed(name)
        if any(committed.get(partition) != offset for partition, offset in positions.items()):
            raise errors.UsageError("another program has committed offsets for its group meanwhile; stop it")

    def _iterate_pages(self, wait: Wait) -> Iterator[State]:
        count = 0
        for place, changes in itertools.groupby(self, lambda change: (change.table, change.partition)):
            while page := _take_page(changes):
                yield {place: page}
                count += len(page)
                wait.count(count, unit="rows")


def _take_page(changes: Iterator[Change]) -> dict[bytes, bytes | None]:
    page = {}
    size_bytes = 0
    for change in itertools.islice(changes, PAGE_ROWS):
        page[change.key] = change.new
        size_bytes += len(change.key) + len(change.new or b"")
        if size_bytes >= PAGE_BYTES:
            break
    return page


@contextlib.asynccontextmanager
async def lock_function(process: Process, name: str) -> AsyncIterator[None]:
    """Excludes the data directory's other commands that change the function `name`.

    Without the lock, as in a read-only directory or on another machine, they take each other's pause for the user's.
    """
    digest = hashlib.sha256(name.encode(errors="replace")).hexdigest()  # a mapping's group can have any name
    lock = FileLock(process.data_dir / "run" / f"function-{digest}.lock")
    activity = f"waiting for another command that changes {name}"
    async with contextlib.AsyncExitStack() as stack:
        with contextlib.suppress(OSError):
            process.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
            await stack.enter_async_context(lock.hold(process.clock, activity=activity))
        yield


async def run_paused(
    bus: Bus,
    name: str,
    clock: clocks.Clock,
    marker: pause.UnfinishedRewind,
    write: Callable[[], Awaitable[None]],
    *,
    version: int,
) -> None:
    """Awaits `write`, which must be idempotent, while the pause of the function `name` has `marker`.

    `version` is that of the pause from which `marker` was decided. Raises SixfoldError, after which the function stays paused.
    """
    state = await pause.read(bus, name) or pause.Pause(since_ms=clocks.now_ms(clock))
    marked = msgspec.structs.replace(state, rewind=marker)
    await pause.write(bus, name, marked)
    try:
        await pause.restore_if_overwritten(bus, name, clock, version)
        await _write_with_retries(bus, name, clock, write)
        version = await pause.read_version(bus, name)
        marker = await _check_marker(bus, name, marked, marker)
    except errors.SixfoldError as error:
        raise errors.SixfoldError(
            f"the command has not finished, so {name} stays paused: {error}. Then run it again: {marker.command}"
        ) from error
    finished = (
        None if marker.resumes else pause.Pause(since_ms=state.since_ms, saved_offsets=await bus.save_offsets(name))
    )
    await pause.write(bus, name, finished)
    await pause.restore_if_overwritten(bus, name, clock, version)


async def _check_marker(
    bus: Bus, name: str, marked: pause.Pause, marker: pause.UnfinishedRewind
) -> pause.UnfinishedRewind:
    """Returns the stored `marker`, which a `pause` may have changed.

    If another command has replaced or removed it, stores `marked` again, and raises UsageError.
    """
    state = await pause.read(bus, name)
    if state is not None and state.rewind is not None and state.rewind.command == marker.command:
        return state.rewind
    await pause.write(bus, name, marked)
    raise errors.UsageError("another command has resumed or changed it meanwhile; wait for the end of that command")


async def _write_with_retries(bus: Bus, name: str, clock: clocks.Clock, write: Callable[[], Awaitable[None]]) -> None:
    """A worker that has checked for a pause just before it began still joins once, which fences this command."""
    for remaining in reversed(range(ATTEMPTS_MAX)):
        await pause.wait_for_workers(bus, name, clock)
        try:
            await write()
        except (BusError, errors.UsageError) as error:
            if not remaining or isinstance(error, BusRejectedError):
                raise
        else:
            await pause.wait_for_workers(bus, name, clock)  # one that has joined may have read half of the changes
            return


class Interruption:
    """Pauses a function in a block. If the block ends without `write`, a function that ran before continues."""

    def __init__(self, bus: Bus, name: str, clock: clocks.Clock, command: str) -> None:
        self.resumes = False
        """Whether the function continues after `write`."""
        self._bus = bus
        self._name = name
        self._clock = clock
        self._command = command
        self._has_marker = False
        self._version = 0

    async def __aenter__(self) -> Interruption:
        version = await self._read_version()
        state = await pause.read(self._bus, self._name)
        self._has_marker = bool(state and state.rewind)
        self.resumes = state is None or (state.rewind.resumes if state.rewind else state.command == self._command)
        try:
            if not self._has_marker:
                await pause.pause(self._bus, self._name, self._clock, command=self._command)
            self._version = await self._read_version()
        except asyncio.CancelledError:
            if state is None:
                await pause.resume(self._bus, self._name)
            raise
        own_writes = pause.WRITES_MAX if state is None else int(not self._has_marker)
        if self._version > version + own_writes:  # another command has paused it too
            self.resumes = False
        return self

    async def _read_version(self) -> int:
        return await pause.read_version(self._bus, self._name)

    async def __aexit__(self, *_: object) -> None:
        if self.resumes and not self._has_marker and await self._read_version() == self._version:
            await pause.resume(self._bus, self._name)
            await pause.restore_if_overwritten(self._bus, self._name, self._clock, self._version)

    async def write(self, numbers: Collection[int], write: Callable[[], Awaitable[None]]) -> None:
        """Does the same as `run_paused`, for a `write` that changes the partitions `numbers`."""
        if await self._read_version() != self._version:
            raise errors.UsageError(
                f"another command has paused, resumed or changed {self._name} meanwhile; run this one again"
            )
        marker = pause.UnfinishedRewind(command=self._command, emptied_partitions=sorted(numbers), resumes=self.resumes)
        await run_paused(self._bus, self._name, self._clock, marker, write, version=self._version)
