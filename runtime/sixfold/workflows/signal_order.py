"""Applies the signals and timers of a run in the order of their times, also if they reach the inbox in another order.

A timer enters the inbox only after the router has copied all that came before it (`worker/timers/timer_gate.py`). A signal that
overtakes an earlier timer waits here, until that timer has fired or was cancelled. The ends of children count as signals.
"""

from __future__ import annotations

from sixfold.bus.base import Record
from sixfold.state.table import Table
from sixfold.workflows import store
from sixfold.workflows.execution import Execution
from sixfold.workflows.inbox import Message
from sixfold.workflows.store import Head, Pending


def compute_published_ms(message: Message, record: Record, now_ms: int) -> int:
    """Returns when a signal was published. Its producer's clock may be ahead, so each later time is a limit."""
    timestamps_ms = [time_ms for time_ms in (message.source_ms, record.timestamp_ms) if time_ms > 0]
    return min([*timestamps_ms, now_ms])


class HeldSignals:
    """The signals of one run that wait for timers.

    There is a queue for each due time. So signals between the same two timers keep their order, whatever their times.
    """

    def __init__(self, head: Head, rows: Table[bytes]) -> None:
        self._head = head
        self._rows = rows

    def hold_if_late(self, pending: Pending, execution: Execution) -> bool:
        """Stores `pending` if an open timer was due before it was published. Returns whether it did."""
        earlier = [due_ms for due_ms in _list_due_times_ms(execution) if due_ms < pending.published_ms]
        if not earlier:
            return False
        queues = self._head.held_queues
        # The timer of a queue may have been cancelled. This signal must still follow those in it.
        due_ms = max(earlier + [due_ms for due_ms in queues if due_ms < pending.published_ms])
        start, end = queues.get(due_ms, (0, 0))
        queues[due_ms] = start, end + 1
        self._rows.put(self._format_key(due_ms, end), store.encode(pending))
        return True

    def has_released(self, execution: Execution) -> bool:
        """Whether the first signal no longer waits for a timer."""
        queues = self._head.held_queues
        return bool(queues) and min(queues) < min(_list_due_times_ms(execution), default=max(queues) + 1)

    async def pop_first(self) -> Pending:
        """Removes and returns the first signal. There must be one."""
        queues = self._head.held_queues
        due_ms = min(queues)
        start, end = queues.pop(due_ms)
        if start + 1 < end:
            queues[due_ms] = start + 1, end
        key = self._format_key(due_ms, start)
        data = await self._rows.get(key)
        assert data is not None
        self._rows.delete(key)
        return store.decode_pending(data)

    def _format_key(self, due_ms: int, index: int) -> str:
        return store.format_held_key(self._head.token, due_ms, index)


def _list_due_times_ms(execution: Execution) -> list[int]:
    commands = (action.command for action in execution.open_actions.values())
    return [command.due_ms for command in commands if command.kind == "timer" and command.due_ms]
