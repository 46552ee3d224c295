"""Replays the records of one partition number on a copy of an export."""

from __future__ import annotations

import dataclasses

from sixfold import encryption, errors, origin, tracebacks
from sixfold.bus.base import Record
from sixfold.declaration.functions import AnyFunction
from sixfold.devtools import replayer
from sixfold.devtools.repair.outputs import Outputs
from sixfold.operations.tables.row_store import RowStore
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state import timers, window_store, windows
from sixfold.worker import retry


class PartitionReplay:
    """One of the two replays of a partition number. Call `open` first."""

    def __init__(
        self, function: AnyFunction, process: Process, rows: RowStore, outputs: Outputs, *, replay: int, number: int
    ) -> None:
        self.clock = replayer.RecordClock()
        self._function = function
        self._parent = process
        self._process = dataclasses.replace(process, clock=self.clock, tracing=None)
        self._replayer = replayer.Replayer(function, self._process, rows)
        self._rows = rows
        self._outputs = outputs
        self._replay = replay
        self._number = number

    async def open(self) -> None:
        """Takes the clients of the command's process, because they need the real clock."""
        resources = self._parent.resources
        self._process.resources.provide(resolver.open_schemas, await resources.get(resolver.open_schemas))
        if encryption.has_encrypted_fields(self._function.event_classes):
            self._process.resources.provide(encryption.open_encryptor, await resources.get(encryption.open_encryptor))

    async def handle(self, record: Record) -> None:
        """Raises UsageError if the code fails."""
        time_ms = replayer.get_time_ms(record)
        await self._close_windows(time_ms)
        self.clock.advance_to(time_ms)
        (result,) = await self._replayer.call([record])
        if result.error is not None:
            raise _code_error(f"{record.topic}:{record.partition}:{record.offset}", result.error)
        if result.skipped and await self._replayer.has_handled(result.record):
            return  # the outputs of a duplicate's original may be older than the export

        self._outputs.add_event(result.event_id, result.record)
        for output in result.outputs:
            await self._outputs.add_replayed(self._replay, output)
        for name in result.rows.get((timers.TABLE, self._number), ()):
            replaced = self._rows.get_row_nowait(timers.TABLE, self._number, name)
            if replaced is not None and (timer := timers.decode(replaced)).due_ms <= time_ms:  # it has fired before
                await self._outputs.add_replayed(self._replay, timer.record())
        self._replayer.commit([result])

    async def finish(self, frontier: bytes, live: RowStore, now_ms: int) -> None:
        """Closes the windows before the function's `frontier`. Of those exactly at it, `live` may have kept some.

        No frontier is stored if only the clock has moved. So an idle window that `live` has closed may be due until now.
        """
        frontier_ms = origin.get_time_us(frontier) // 1000
        await self._close_windows(frontier_ms - 1)
        for spec in self._function.windows:
            progress = await window_store.open_store(spec, self._number, live).load_progress()
            while first := next(self._rows.scan(spec.name, self._number, *windows.DUE_RANGE, limit=1), None):
                index_key, _ = first
                end_ms, _ = window_store.parse_index_key(index_key)
                time_ms = now_ms if window_store.CLOSING_END_MS < end_ms <= progress.closed_ms else frontier_ms
                if live.has(spec.name, self._number, index_key) or not await self._close_next(spec, time_ms):
                    break

    async def _close_windows(self, time_ms: int) -> None:
        for spec in self._function.windows:
            while await self._close_next(spec, time_ms):
                pass

    async def _close_next(self, spec: windows.Spec, time_ms: int) -> bool:
        try:
            results = await self._replayer.close_due(spec, self._number, time_ms)
        except Exception as error:
            raise _code_error(f"a window of {spec.name!r}", error) from error
        for cause, record in results or ():
            await self._outputs.add_window(self._replay, cause, record)
        return results is not None


def _code_error(subject: str, error: BaseException) -> errors.UsageError:
    location = tracebacks.locate_user_code(error)
    return errors.UsageError(
        f"this code fails for {subject}: {retry.describe(error)}{f' ({location})' if location else ''}. A repair writes no "
        "dead letter, so let the code handle or skip it. Nothing was changed"
    )
