"""Divides the state of each partition among several, for `sixfold grow`. Reads only a snapshot.

Each partitioner takes the remainder of a hash, and the new number of partitions is a multiple of the old one. So a new
partition gets all its keys from one old partition, its parent. It also inherits what has no key: declarations, seen ids
and times. `Writes` stores the higher partitions first, so a row is never deleted before its copy is stored.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import msgspec

from sixfold import errors
from sixfold.bus.partitioner import NULL_KEY_PARTITION
from sixfold.declaration.functions import NAMED_TIMERS_TABLE, PROGRESS_TABLE, AnyFunction
from sixfold.operations.tables.row_store import Row, RowStore
from sixfold.operations.tables.writer import Writes
from sixfold.state import ownership, rows, timers, window_store, windows
from sixfold.worker.event_time.sequencer import CHECKPOINT_ROW, Checkpoint
from sixfold_events.classes.event import NULL_KEY_NAME


class Splitter:
    """Adds the changes to `writes` that spread the state over `new_count` partitions. Some may be stored already."""

    def __init__(
        self, function: AnyFunction, writes: Writes, select: Callable[[bytes, int], int], old_count: int, new_count: int
    ) -> None:
        self._function = function
        self._writes = writes
        self._select = select
        self._old_count = old_count
        self._new_count = new_count
        self._window_names = {spec.name for spec in function.windows}
        self._get_usage = functools.cache(writes.live.read_usage)

    async def split(self) -> None:
        """Raises UsageError for state that cannot be moved."""
        live = self._writes.live
        for row in live.rows.iterate():
            if row.partition < self._old_count and row.table != timers.TABLE:
                self._split_row(row)

        moved_timers = RowStore(live.rows.database, "moved_timers")  # `put_timer` needs them by partition
        for parent in range(self._old_count):
            for name, value in live.iterate_timers(parent):
                if (number := self._place_timer(parent, name, value)) != parent:
                    moved_timers.put(timers.TABLE, number, name, value)
                    await self._writes.put_timer(parent, name, None)
        for row in moved_timers.iterate():
            await self._writes.put_timer(row.partition, row.key, row.value)

    def _split_row(self, row: Row) -> None:
        table, parent, key, value = row
        put = self._writes.rows.put
        if (name := self._find_name(table, key)) is not None:
            if (number := self._place(table, parent, name)) != parent:
                put(table, number, key, value)
                put(table, parent, key, None)
            return

        if (table, key) == (PROGRESS_TABLE, CHECKPOINT_ROW):  # its offsets describe neither new copies nor partitions
            checkpoint = msgspec.msgpack.decode(value, type=Checkpoint)
            checkpoint.partitions.pop(self._function.by_key_topic, None)
            put(table, parent, key, msgspec.msgpack.encode(checkpoint))
            value = msgspec.msgpack.encode(msgspec.structs.replace(checkpoint, partitions={}))
        for number in range(parent + self._old_count, self._new_count, self._old_count):
            put(table, number, key, value)

    def _find_name(self, table: str, key: bytes) -> bytes | None:
        """Returns the key that a handler has used for the stored `key`; None if that belongs to the whole partition."""
        if table not in self._function.tables or key >= rows.DECLARATION_KEY:
            return None
        if table in self._window_names:
            return None if key == window_store.PROGRESS_ROW else windows.parse_key(key)
        return rows.parse_index_entry(key).key if key >= rows.INDEX_START else key

    def _place_timer(self, parent: int, name: bytes, value: bytes) -> int:
        if name.startswith(timers.RETRY_PREFIX.encode()):
            raise waiting_retries_error(self._function)
        if name.startswith(timers.NAMED_PREFIX.encode()):
            return self._place(NAMED_TIMERS_TABLE, parent, name.removeprefix(timers.NAMED_PREFIX.encode()))
        # Any partition can fire a timer without a name. It stays in order with the later ones of its event's key.
        key = timers.decode(value).key
        number = parent if key is None else self._select(key, self._new_count)
        return number if number % self._old_count == parent else parent

    def _place(self, table: str, parent: int, name: bytes) -> int:
        owners = ownership.list_possible_keys(name, self._get_usage(table, parent))
        null_key = NULL_KEY_NAME.encode()
        candidates = {NULL_KEY_PARTITION if key == null_key else self._select(key, self._new_count) for key in owners}
        numbers = [number for number in candidates if number % self._old_count == parent]
        if len(numbers) != 1:
            raise errors.UsageError(
                f"{self._function.name}: expected one key that can own {name[:100].decode(errors='replace')!r} in "
                f"partition {parent} of {table!r}, found {len(numbers)}. A row that an import has written, or whose key "
                "is percent-encoded, can have several. Delete it with `sixfold tables import`, and import it afterwards"
            )
        return numbers[0]


def waiting_retries_error(function: AnyFunction) -> errors.UsageError:
    return errors.UsageError(
        f"expected no failed events of {function.name}, because they return to their old partition, found dead letters "
        "or retries; let it handle them, or discard them with `sixfold dlq delete`. If it has stopped for added "
        "partitions, first run this command with the present number of its state"
    )
