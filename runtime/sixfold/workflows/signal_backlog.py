"""`SignalBacklog`: the signals of a run that stay in the table, in order, until the run can take them.

They wait here before the run's start, while it has `SIGNALS_MAX` signals in memory, and after its end.
"""

from __future__ import annotations

import math

from sixfold.state.table import Table
from sixfold.workflows import history, store
from sixfold.workflows.execution import Execution
from sixfold.workflows.history import Entry
from sixfold.workflows.store import Head


class SignalBacklog:
    """Changes `Head.backlog` together with its rows."""

    def __init__(self, head: Head, rows: Table[bytes]) -> None:
        self._token = head.token
        self._range = head.backlog
        self._rows = rows

    def is_needed(self, execution: Execution) -> bool:
        """Whether a new signal must wait here."""
        return not self._range.is_empty or execution.buffered_signals >= history.SIGNALS_MAX

    def is_wanted(self, execution: Execution) -> bool:
        """Whether the run should get the first signal now. It also gets all that precede one for which it waits."""
        if self._range.is_empty:
            return False
        is_awaited = not self._range.counts.keys().isdisjoint(execution.describe_waiting(0).signals)
        return is_awaited or execution.buffered_signals < min(history.SIGNALS_MIN, history.SIGNALS_MAX)

    def append(self, signal: Entry) -> None:
        backlog = self._range
        self._rows.put(store.format_backlog_key(self._token, backlog.end), store.encode(signal))
        backlog.end += 1
        backlog.counts[signal.name] = backlog.counts.get(signal.name, 0) + 1

    async def pop_first(self, *, end: float = math.inf) -> Entry | None:
        """Removes and returns the first signal before the index `end`; None if all have expired."""
        backlog = self._range
        signal = None
        while signal is None and backlog.start < min(end, backlog.end):
            key = store.format_backlog_key(self._token, backlog.start)
            backlog.start += 1
            if (data := await self._rows.get(key)) is not None:
                self._rows.delete(key)
                signal = store.decode_entry(data)
                backlog.counts[signal.name] -= 1
        backlog.expiring_end = max(backlog.expiring_end, backlog.start)
        backlog.counts = {name: count for name, count in backlog.counts.items() if count and not backlog.is_empty}
        return signal
