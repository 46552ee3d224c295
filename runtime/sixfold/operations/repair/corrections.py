"""Decides which rows, windows and timers a repair writes. What differs between its two replays is left alone."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from sixfold import row_codec
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import times
from sixfold.operations.repair.outputs import Outputs, get_id
from sixfold.operations.replay import dry_run, recording
from sixfold.operations.tables import exporting
from sixfold.operations.tables.imported_keys import ImportedKeys
from sixfold.operations.tables.row_store import Change, RowStore
from sixfold.operations.tables.writer import Writes
from sixfold.state import rows, timers, windows
from sixfold_events.records import cloudevents

LISTED_MAX = 100_000
_FRAMEWORK_TIMERS = (timers.TICK.encode(), timers.RETRY_PREFIX.encode())


class RowDifference(msgspec.Struct, frozen=True, kw_only=True):
    """A row, an open window or a timer that the replay gives another value. None is a missing one."""

    table: str
    partition: int
    key: str
    stored: Any
    corrected: Any
    is_reproducible: bool
    """Only then is it written."""


class _TimerDescription(NamedTuple):
    event_id: str
    time_ms: int
    """Its delay if it has one, because that began when the event was handled."""
    content: bytes


class Corrections:
    """Compares the replays `first` and `second` with the live state, and adds to `writes`."""

    def __init__(
        self,
        function: AnyFunction,
        writes: Writes,
        first: RowStore,
        second: RowStore,
        outputs: Outputs,
        times_ms: Mapping[int, int],
        imported: ImportedKeys,
        imported_causes: set[str],
    ) -> None:
        """`times_ms` has the time of each partition number, by which its rows expire and its timers fire.

        `imported_causes` has the ids of the events with the keys `imported`. It gets those of their timers too.
        """
        self.differences: list[RowDifference] = []
        """The first `LISTED_MAX`."""
        self.corrected_count = 0
        self.unreproducible_count = 0
        self.early_timer_count = 0
        self.imported_count = 0
        self._imported = imported
        self._imported_causes = imported_causes
        self._function = function
        self._writes = writes
        self._live = writes.live
        self._first = first
        self._second = second
        self._outputs = outputs
        self._times_ms = times_ms
        self._windows = {spec.name: spec for spec in function.windows}

    def compare_rows(self, *, may_agree_by_chance: bool) -> None:
        """With `may_agree_by_chance`, a table in which the replays differ is left alone as a whole. Windows always are."""
        unstable = set()
        if may_agree_by_chance or self._windows:
            for table, _, key, old, new in self._first.iterate_differences(self._second):
                if table in self._function.tables and key < rows.INDEX_START and not self._is_same(table, old, new, 0):
                    unstable.add(table)
        for change in self._first.iterate_differences(self._live.rows):
            table, number, key, old, new = change
            if table not in self._function.tables or exporting.is_derived(self._function, table, key):
                continue
            if key >= rows.INDEX_START:
                if old is None:  # its changelog was lost
                    self._writes.put_row(table, number, key, new)
            elif table in self._windows:
                self._compare_window_row(change, is_stable=table not in unstable)
            else:
                self._compare_row(change, is_stable=not (may_agree_by_chance and table in unstable))

    def _compare_window_row(self, change: Change, *, is_stable: bool) -> None:
        start, end = windows.get_value_range(self._windows[change.table])
        if start <= change.key < end:
            self._report(
                change, dry_run.decode_row(change.old), dry_run.decode_row(change.new), is_reproducible=is_stable
            )
        if is_stable:
            self._writes.put_row(change.table, change.partition, change.key, change.new)

    def _compare_row(self, change: Change, *, is_stable: bool) -> None:
        table, number, key, stored, first = change
        time_ms = self._times_ms[number]
        second = self._second.get_row_nowait(table, number, key)
        data = rows.unwrap(first, time_ms)
        skew_ms = 0 if self._function.ordering == "time" else recording.SKEW_MS
        expires_ms = rows.get_expiry_ms(stored)
        has_valid_expiry = rows.get_expiry_ms(first) - skew_ms <= expires_ms <= rows.get_expiry_ms(second) + skew_ms
        if self._is_same(table, stored, first, time_ms) and (data is None or has_valid_expiry):
            return
        if table not in self._function.shared_tables and self._imported.owns(key):
            self.imported_count += 1
            return
        is_reproducible = is_stable and self._is_same(table, first, second, time_ms)
        old = dry_run.decode_row(rows.unwrap(stored, time_ms))
        new = dry_run.decode_row(data)
        if old == new and not has_valid_expiry:
            old = {"value": old, "expires": _format_expiry(expires_ms)}
            new = {"value": new, "expires": _format_expiry(rows.get_expiry_ms(first))}
        self._report(change, old, new, is_reproducible=is_reproducible)
        if not is_reproducible:
            return
        if data is not None and has_valid_expiry and expires_ms > time_ms:
            first = rows.add_expiry(data, expires_ms)
        self._writes.put_row(table, number, key, first)

    def _is_same(self, table: str, left: bytes | None, right: bytes | None, time_ms: int) -> bool:
        """A set has another order in each process, and a new field has a default."""
        left = rows.unwrap(left, time_ms)
        right = rows.unwrap(right, time_ms)
        if left is None or right is None or left == right:
            return left == right
        with contextlib.suppress(row_codec.RowTypeError):
            codec = row_codec.get_codec(self._function.table_types.get(table, Any))
            return row_codec.is_same(codec.decode(left), codec.decode(right))
        return False

    async def compare_timers(self, number: int) -> None:
        """A timer that has fired, or that is overdue and missing, counts as an output."""
        for _, row in self._live.iterate_timers(number):
            self._outputs.add_waiting_timer(timers.decode(row).record())
        only_live = (
            entry for entry in self._live.iterate_timers(number) if not self._first.has(timers.TABLE, number, entry[0])
        )
        for name, _ in itertools.chain(self._first.scan(timers.TABLE, number), only_live):
            if not name.startswith(_FRAMEWORK_TIMERS):
                await self._compare_timer(number, name)

    async def _compare_timer(self, number: int, name: bytes) -> None:
        stored_rows = self._live.list_timer_rows(number, name)
        first_row = self._first.get_row_nowait(timers.TABLE, number, name)
        if stored_rows == [first_row]:
            return
        candidates = (next(iter(stored_rows), None), first_row, self._second.get_row_nowait(timers.TABLE, number, name))
        stored, first, second = (None if row is None else timers.decode(row) for row in candidates)
        is_imported = self._imported.owns(name) or any(map(self._has_imported_cause, (stored, first)))
        if is_imported and first is not None:
            self._imported_causes.add(_get_cause(first))  # it may be from the export, and deleted by the import
        if first is not None and await self._has_passed(number, stored, first, second):
            first = second = None

        old, new, other = [await self._describe(timer) for timer in (stored, first, second)]
        if old == new and len(stored_rows) < 2:
            return
        if is_imported:
            self.imported_count += 1
            return
        if stored and first and old and new and (old.event_id, old.time_ms) == (new.event_id, new.time_ms):
            first = msgspec.structs.replace(first, due_ms=stored.due_ms, set_ms=stored.set_ms)
        change = Change(timers.TABLE, number, name, None, None)
        self._report(change, await self._format(stored), await self._format(first), is_reproducible=new == other)
        if new == other:
            await self._writes.put_timer(number, name, None if first is None else msgspec.msgpack.encode(first))

    def _has_imported_cause(self, timer: timers.Timer | None) -> bool:
        return bool(self._imported_causes) and timer is not None and _get_cause(timer) in self._imported_causes

    async def _has_passed(
        self, number: int, stored: timers.Timer | None, first: timers.Timer, second: timers.Timer | None
    ) -> bool:
        """Whether the replayed timer must not wait any more. If it is due, it becomes an output of the replays."""
        if stored is not None and get_id(stored.record()) == get_id(first.record()):
            return False
        if first.due_ms > self._times_ms[number]:
            has_fired = await self._outputs.has_fired(first.record())
            self.early_timer_count += has_fired
            return has_fired
        for replay, timer in enumerate((first, second)):
            if timer is not None:
                await self._outputs.add_replayed(replay, timer.record(), is_provisional=True)
        return True

    async def _describe(self, timer: timers.Timer | None) -> _TimerDescription | None:
        if timer is None:
            return None
        return _TimerDescription(
            get_id(timer.record()), timer.due_ms - timer.set_ms, await self._outputs.describe(timer.record())
        )

    async def _format(self, timer: timers.Timer | None) -> dict[str, Any] | None:
        if timer is None:
            return None
        return {"due_ms": timer.due_ms, **msgspec.json.decode(await self._outputs.describe(timer.record()))}

    def _report(self, change: Change, stored: Any, corrected: Any, *, is_reproducible: bool) -> None:
        self.corrected_count += is_reproducible
        self.unreproducible_count += not is_reproducible
        if len(self.differences) < LISTED_MAX:
            self.differences.append(
                RowDifference(
                    table=change.table,
                    partition=change.partition,
                    key=change.key.decode(),
                    stored=stored,
                    corrected=corrected,
                    is_reproducible=is_reproducible,
                )
            )


def _get_cause(timer: timers.Timer) -> str:
    return cloudevents.parse_attributes(timer.headers, 0, timer.value).causation_id


def _format_expiry(expires_ms: int) -> str:
    return times.format_time(expires_ms) if expires_ms else "never"
