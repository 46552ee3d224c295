"""Caches the state table rows of one partition, and lets handlers read their own uncommitted writes.

The worker that owns a partition is the only writer of its rows. So a row stays valid after it was read, until the
worker changes it or loses the partition. Without the cache, a record could not see what an earlier record of the same
batch wrote.

Writes are collected in the mapping that the bus later stores. Until the commit, reads look in this mapping before the
stored rows. So rows are never converted from one form to another.

If the bus returns rows without waiting (`Consumer.get_row_nowait`), they are not cached. Caching a row would cost as
much as reading it again, and with a million rows, few are read again soon.
"""

from __future__ import annotations

from collections import deque

from sixfold.bus.base import Rows, State, StateNow
from sixfold.state.table import TableReader

ROWS_MAX = 4_000
"""Maximum number of cached rows per table partition. More rows would slow down reads, because they exceed the CPU
caches."""
BYTES_MAX = 4_000_000
"""Maximum size of cached keys and values, for rows above 1 KB."""


class _Kept:
    """Cached rows of one table partition."""

    __slots__ = ("bytes", "earlier", "rows", "settles")

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes | None] = {}
        """Recently used rows, as stored on the bus. None means that the row does not exist."""
        self.earlier: Rows = {}
        """Less recently used rows. They are dropped all at once; dropping them one by one would cost more than reading
        some again."""
        self.bytes = 0
        """Size of what was added to `rows`. Rows that were added again count again."""
        self.settles = 0


class Tables:
    """A function's state tables as its handlers see them: the stored rows, overlaid with uncommitted writes.

    Stored rows are read through a `TableReader`. They are cached only if that reader cannot return them without
    waiting.
    """

    def __init__(self, reader: TableReader, *, rows_max: int = ROWS_MAX, bytes_max: int = BYTES_MAX) -> None:
        self._reader = reader
        self._rows_max = rows_max
        self._bytes_max = bytes_max
        self._open: dict[tuple[str, int], dict[bytes, bytes | None]] = {}
        """Writes since the last `take`."""
        self._taken: deque[State] = deque()
        """Writes that are being committed, oldest first."""
        self._kept: dict[tuple[str, int], _Kept] = {}
        self._stored = reader.get_row_nowait

    @property
    def get_row_nowait(self) -> StateNow | None:
        """A synchronous version of the method `get_row`; None if the bus cannot read rows synchronously."""
        return None if self._stored is None else self._row

    def _row(self, table: str, partition: int, key: bytes) -> bytes | None:
        assert self._stored is not None
        place = table, partition
        rows: Rows | None = self._open.get(place)
        if rows is not None and key in rows:
            return rows[key]
        for state in reversed(self._taken):
            rows = state.get(place)
            if rows is not None and key in rows:
                return rows[key]
        return self._stored(table, partition, key)

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        """Returns the newest value of `key`, including uncommitted writes; None if the row does not exist."""
        if self._stored is not None:
            return self._row(table, partition, key)
        place = table, partition
        while True:
            written = self._written(place, key)
            if written is not None:
                return written[key]
            kept = self._kept.get(place)
            if kept is None:
                kept = self._kept[place] = _Kept()
            rows = kept.rows
            if key in rows:
                return rows[key]
            if key in kept.earlier:
                value = kept.earlier[key]
            else:
                settles = kept.settles
                value = await self._reader.get_row(table, partition, key)
                if kept.settles != settles or key in kept.rows or self._written(place, key) is not None:
                    continue  # it may have been written meanwhile, and even committed and removed from memory
                rows = kept.rows
            rows[key] = value
            kept.bytes += len(key) + (len(value) if value else 0)
            if len(rows) >= self._rows_max // 2 or kept.bytes >= self._bytes_max // 2:
                self._turn(kept)
            return value

    async def scan_rows(self, table: str, partition: int) -> list[tuple[bytes, bytes]]:
        """All rows of a table's partition, sorted by key, including uncommitted writes."""
        place = table, partition
        # Writes that are committed during the read may be missing in its result.
        layers = [*self._taken, self._open]
        rows: dict[bytes, bytes | None] = dict(await self._reader.scan_rows(table, partition))
        for layer in (*layers, *self._taken, self._open):
            rows.update(layer.get(place, {}))
        return [(key, value) for key, value in sorted(rows.items()) if value is not None]

    def _written(self, place: tuple[str, int], key: bytes) -> Rows | None:
        """Returns the newest set of uncommitted rows that contains `key`, or None. `place` is (table, partition)."""
        rows: Rows | None = self._open.get(place)
        if rows is not None and key in rows:
            return rows
        for state in reversed(self._taken):
            rows = state.get(place)
            if rows is not None and key in rows:
                return rows
        return None

    def wrote(self, state: State) -> None:
        """Adds the rows that a finished handler wrote to the uncommitted rows, so that later reads see them."""
        for place, rows in state.items():
            written = self._open.get(place)
            if written is None:
                self._open[place] = dict(rows)
            else:
                written.update(rows)

    @property
    def written(self) -> bool:
        """Whether there are table writes that have not yet been collected for a commit."""
        return bool(self._open)

    def take(self) -> State:
        """Returns the table writes since the last call, so that the caller can commit them.

        Commit the results of these calls in order, and call the method `settled` after each commit.
        """
        taken, self._open = self._open, {}
        self._taken.append(taken)
        return taken

    def settled(self) -> None:
        """Moves the writes of the oldest pending commit into the cache. Call this when that commit has succeeded.

        A commit is pending from the moment when the method `take` returns its writes.
        """
        for place, rows in self._taken.popleft().items():
            kept = self._kept.get(place)
            if kept is None:
                continue  # this table partition is never read
            kept.settles += 1
            kept.rows.update(rows)
            kept.bytes += sum(map(len, rows)) + sum(map(len, filter(None, rows.values())))
            if len(kept.rows) >= self._rows_max // 2 or kept.bytes >= self._bytes_max // 2:
                self._turn(kept)

    def _turn(self, kept: _Kept) -> None:
        kept.earlier, kept.rows, kept.bytes = kept.rows, {}, 0
