"""`PendingEntries`: the entries of a run that are not in its history yet, and the order in which it gets them."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable

from sixfold.state.table import Table
from sixfold.workflows import store
from sixfold.workflows.execution import Execution
from sixfold.workflows.signal_backlog import SignalBacklog
from sixfold.workflows.signal_order import HeldSignals
from sixfold.workflows.store import Head, Pending


class PendingEntries:
    """The pending entries of one run during one transition. `save` stores those that remain."""

    def __init__(self, head: Head, rows: Table[bytes], now_ms: int) -> None:
        self.first: deque[Pending] = deque()
        """Entries that come before the stored ones."""
        self.last: deque[Pending] = deque()
        """Entries that come after them."""
        self.backlog = SignalBacklog(head, rows)
        self.held_signals = HeldSignals(head, rows)
        self._head = head
        self._rows = rows
        self._now_ms = now_ms

    async def pop(self, load_execution: Callable[[], Awaitable[Execution]]) -> Pending | None:
        """Removes and returns the next entry that the run can take. Raises the errors of `load_execution`."""
        if self.first:
            return self.first.popleft()
        head = self._head
        stored = None
        if head.pending_start >= head.held_after and (head.held_queues or not head.backlog.is_empty):
            stored = await self._pop_signal(await load_execution())
        if (stored := stored or await self._pop_stored()) is not None:
            # With its old time, a timeout that the code sets now could be over already.
            stored.entry.time_ms = self._now_ms
            return stored
        return self.last.popleft() if self.last else None

    async def pop_leftover(self) -> Pending | None:
        """After the run's end, removes and returns the next entry that is not in the backlog."""
        if self.first:
            return self.first.popleft()
        if self._head.held_queues and self._head.pending_start >= self._head.held_after:
            return await self.held_signals.pop_first()
        return await self._pop_stored() or (self.last.popleft() if self.last else None)

    def has_next(self, execution: Execution | None) -> bool:
        """After `save`: whether `pop` would return an entry."""
        if self._head.pending_start < self._head.pending_end:
            return True
        return execution is not None and (
            self.held_signals.has_released(execution) or self.backlog.is_wanted(execution)
        )

    def save(self) -> None:
        """Stores the entries of `first` and `last`."""
        head = self._head
        if self.first:
            head.held_after = max(head.held_after, head.pending_start)
        head.pending_start -= len(self.first)
        for index, pending in (*enumerate(self.first, head.pending_start), *enumerate(self.last, head.pending_end)):
            self._rows.put(store.format_pending_key(head.token, index), store.encode(pending))
        head.pending_end += len(self.last)
        self.first.clear()
        self.last.clear()

    async def _pop_signal(self, execution: Execution) -> Pending | None:
        if self.backlog.is_wanted(execution) and (signal := await self.backlog.pop_first()) is not None:
            return Pending(signal)
        return await self.held_signals.pop_first() if self.held_signals.has_released(execution) else None

    async def _pop_stored(self) -> Pending | None:
        head = self._head
        while head.pending_start < head.pending_end:
            key = store.format_pending_key(head.token, head.pending_start)
            head.pending_start += 1
            if (data := await self._rows.get(key)) is not None:
                self._rows.delete(key)
                return store.decode_pending(data)
        return None
