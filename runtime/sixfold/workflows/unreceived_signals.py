"""`UnreceivedSignals`: a signal becomes a dead letter as soon as no run can receive it.

It returns to the inbox with a failure, so it takes the way of every dead letter, and can be redriven.
"""

from __future__ import annotations

import datetime
from collections.abc import AsyncIterator, Callable

from sixfold.invocation.context import Context
from sixfold.state.table import Table
from sixfold.workflows import history, inbox, store
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.history import Entry, Failure
from sixfold.workflows.signal_backlog import SignalBacklog
from sixfold.workflows.store import Head

EARLY_SIGNAL_MS = 7 * 86_400_000
"""How long a signal waits for its run to start."""
_CURE = (
    "If it is for another run with this id, start that run and redrive it. If it is late or repeated, drop the dead "
    "letter"
)


def describe_end(info: store.RunInfo, event_type: str) -> str:
    """Returns the error of the dead letter of a signal whose run has ended."""
    return f"expected an open run {info.id!r} that receives {event_type}, but it has ended as {info.status}. {_CURE}"


class UnreceivedSignals:
    """The signals of one run that has not started or has ended, during one transition."""

    def __init__(self, workflow: AnyWorkflow, head: Head, rows: Table[bytes], ctx: Context, now_ms: int) -> None:
        self._workflow = workflow
        self._head = head
        self._rows = rows
        self._ctx = ctx
        self._now_ms = now_ms
        self._message_class = inbox.get_message_class(workflow.name)
        self._timer_name = f"{head.info.id}/early-signals"  # version 0.1.0 has stored timers under this name

    def set_timer(self, due_ms: int) -> None:
        """Lets the run look at its signals again."""
        delay = datetime.timedelta(milliseconds=max(0, due_ms - self._now_ms))
        self._ctx.schedule(delay, self._message_class(run_id=self._head.info.id, kind="timer"), name=self._timer_name)

    def cancel_timer(self) -> None:
        self._ctx.unschedule(self._timer_name)

    async def expire_early(self, take_room: Callable[[Entry], bool]) -> None:
        """Removes the signals that have waited too long for the start. `take_room` says whether one fits the commit."""
        backlog = SignalBacklog(self._head, self._rows)
        async for _, signal in self._iter_backlog(0):
            due_ms = signal.time_ms + EARLY_SIGNAL_MS
            if due_ms > self._now_ms or not take_room(signal):
                self.set_timer(due_ms)
                return
            await backlog.pop_first()
            problem = f"expected a run {self._head.info.id!r} for {signal.name}, but none has started in seven days"
            self._reject(signal, f"{problem}. {_CURE}")
        await backlog.pop_first()  # it passes the rows that are gone

    async def reject_after_end(self, take_room: Callable[[Entry], bool]) -> bool:
        """Returns whether some signals still wait. The rejected ones stay too, so that the run can list them."""
        head = self._head
        if not head.info.unreceived_signals:
            return False
        if head.checked_entries < head.info.entries:
            for position, signal in history.find_unreceived(await store.read_history(self._rows, head) or []).items():
                if position >= head.checked_entries and not self._reject_if_due(signal, take_room):
                    head.checked_entries = position
                    return True
            head.checked_entries = head.info.entries
        async for index, signal in self._iter_backlog(head.checked_backlog):
            if not self._reject_if_due(signal, take_room):
                return True
            head.checked_backlog = index + 1
        return False

    def _reject_if_due(self, signal: Entry, take_room: Callable[[Entry], bool]) -> bool:
        """A signal waits while somebody can resume its run, or the next run of an entity can get it."""
        info = self._head.info
        if info.status == "failed" and self._workflow.signal_with_start:
            return False  # this run does not expire
        if info.status == "failed" or self._workflow.starts_on_signal(signal.name):
            expiry_ms = info.ended_ms + round(self._workflow.retention.total_seconds() * 1000)
            if expiry_ms > self._now_ms or info.may_restart:
                self.set_timer(expiry_ms)
                return False
        if not take_room(signal):
            return False
        self._reject(signal, describe_end(info, signal.name))
        return True

    def _reject(self, signal: Entry, problem: str) -> None:
        failure = inbox.encode_failure(Failure("UndeliverableError", problem))
        run_id = self._head.info.id
        self._ctx.emit(
            self._message_class(run_id=run_id, kind="signal", name=signal.name, data=signal.data, failure=failure)
        )

    async def _iter_backlog(self, first: int) -> AsyncIterator[tuple[int, Entry]]:
        backlog = self._head.backlog
        for index in range(max(first, backlog.start), backlog.end):
            if (data := await self._rows.get(store.format_backlog_key(self._head.token, index))) is not None:
                yield index, store.decode_entry(data)
