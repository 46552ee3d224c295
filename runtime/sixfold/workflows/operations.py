"""`Operations`: numbers the commands of a run, and tracks its open steps, children and timers."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable
from typing import Any, cast

import msgspec

from sixfold.workflows.checksum import Checksums, compute_checksums
from sixfold.workflows.failures import ErrorClasses
from sixfold.workflows.history import Action, Command, CommandKind, Entry, Waiting
from sixfold.workflows.loop import Future, Task, WorkflowLoop
from sixfold_events import Event
from sixfold_events.classes import models

_CANCELLATIONS: dict[CommandKind, CommandKind] = {
    "step": "cancel_step",
    "child": "cancel_child",
    "timer": "cancel_timer",
}
_NO_CHECKSUMS = Checksums(0, ())


class _Completion(Future):
    """Gets the entry that ends a step or a child. A task that waits for it is cancelled only after that entry."""

    def __init__(self, loop: WorkflowLoop, request_cancellation: Callable[[], bool]) -> None:
        super().__init__(loop)
        self.task = cast("Task | None", asyncio.current_task(loop))
        self._request_cancellation = request_cancellation

    def cancel(self, msg: Any = None) -> bool:
        # After False, asyncio keeps the task waiting, and raises CancelledError when it wakes up.
        return not self.done() and self._request_cancellation() and super().cancel(msg)


class Operations:
    """The state that `Run` and `Execution` share."""

    def __init__(self, run_id: str, raises: ErrorClasses) -> None:
        self.raises = raises
        self.loop = WorkflowLoop(self, run_id)  # type: ignore[abstract]  # it has no I/O
        self.open: dict[int, Action] = {}
        """The steps, children and timers that have not ended, by number."""
        self.cancelling: dict[int, Command] = {}
        """The open steps and children that were cancelled."""
        self.signals: dict[int, Entry] = {}
        """The signals that were not received yet, by their positions in the history."""
        self.received: list[int] = []
        """The positions of the signals that were received after the current entry."""
        self.replies: dict[str, bytes] = {}
        """The values of `run.reply` after the current entry."""
        self.compensations = 0
        """Number of open blocks of `run.compensation`."""
        self.compensating: set[int] = set()
        """The numbers of the steps and children that these blocks have started."""
        self.state: dict[str, bytes] = {}
        """The values of `run.set_state`."""
        self.random: random.Random | None = None
        """The generator of `run.random`, after its first use."""
        self.is_ending = False
        """Whether the body has ended, or has called `run.again`, after which a `TaskGroup` cancels its steps."""
        self.unfinished_steps: dict[int, str] = {}
        """The names of the steps that the end of the body has interrupted after the current entry, by number."""
        self.is_replaying = False
        self._completions: dict[int, _Completion] = {}
        self._waiters: dict[Future, tuple[str, ...]] = {}
        self._new_actions: dict[int, Action] = {}
        self._emitted: set[tuple[type, Checksums]] = set()
        self._last_number = 0

    def issue(
        self,
        kind: CommandKind,
        name: str = "",
        *,
        checksums: Checksums = _NO_CHECKSUMS,
        due_ms: int = 0,
        run_id: str = "",
        data: bytes = b"",
        event: Event | None = None,
    ) -> int:
        """Adds a command, and returns its number."""
        self._last_number = number = self._last_number + 1
        action = Action(Command(kind, number, name, checksums.value, due_ms, run_id, checksums.defaults), data, event)
        if kind in _CANCELLATIONS:
            self.open[number] = action
        if kind != "timer" or due_ms:
            self._new_actions[number] = action
        return number

    def emit(self, event: Event) -> None:
        """Adds the command to publish `event`."""
        snapshot: Event = models.snapshot(event)  # a replay compares it, and does not encode it
        checksums = compute_checksums(snapshot)
        self._emitted.add((type(event), checksums))
        self.issue("emit", snapshot.__event__.type, checksums=checksums, event=snapshot)

    def has_emitted(self, event: Event) -> bool:
        """Whether this history has emitted an equal event."""
        return (type(event), compute_checksums(event)) in self._emitted

    def take_actions(self) -> list[Action]:
        """Returns the actions since the last call, ordered by number."""
        actions, self._new_actions = self._new_actions, {}
        return [actions[number] for number in sorted(actions)]

    def start_timer(self, due_ms: int) -> int:
        return self.issue("timer", due_ms=due_ms)

    def cancel_timer(self, number: int) -> None:
        action = self.open.pop(number, None)
        if action and action.command.due_ms and self._new_actions.pop(number, None) is None:
            self._new_actions[number] = Action(Command("cancel_timer", number))

    def keep_due_time(self, recorded: Command) -> None:
        """Gives an open timer the time at which it was first set to fire."""
        self.open[recorded.number] = Action(recorded)

    def fire_timer(self, number: int) -> None:
        self.loop.now_ms = max(self.loop.now_ms, self.open.pop(number).command.due_ms)
        self.loop.fire_timer(number)

    def wait_for_end(self, number: int) -> Future:
        """Returns a future for the entry that ends a step or a child."""
        self._completions[number] = _Completion(self.loop, lambda: self._request_cancellation(number))
        return self._completions[number]

    def find_timeouts(self, number: int) -> dict[int, int]:
        """Returns the durations in milliseconds of the timeouts around an open step or child, by timer number."""
        timeouts = self.loop.find_timeouts(self._completions[number].task)
        return {timer: duration_ms for timer, duration_ms in timeouts.items() if timer < number}

    def complete(self, entry: Entry) -> None:
        """Ends a step or a child."""
        del self.open[entry.number]
        self.compensating.discard(entry.number)
        self._completions.pop(entry.number).set_result(entry)
        if self.cancelling.pop(entry.number, None):
            self._wake(None)

    async def wait_for_cancelled_steps(self) -> None:
        """Returns when no cancelled step is open. `gather` does not wait for all the steps that it cancels."""
        while any(command.kind == "step" for command in self.cancelling.values()):
            await self._wait(())

    def add_signal(self, position: int, entry: Entry) -> None:
        self.signals[position] = entry
        self._wake(entry.name)

    async def take_signal(self, event_types: tuple[str, ...]) -> Entry:
        """Removes and returns the oldest signal of these types. A task that is cancelled removes none."""
        while True:
            for position, entry in self.signals.items():
                if entry.name in event_types:
                    self.received.append(position)
                    return self.signals.pop(position)
            await self._wait(event_types)

    def compute_random_checksum(self) -> int:
        """Returns a number that tells how far the random generator has advanced; 0 before its first use."""
        if self.random is None:
            return 0
        _, (first_word, *_, position), _ = self.random.getstate()
        return int(first_word << 10 | position) + 1

    def describe_waiting(self, commands_max: int | None = None) -> Waiting:
        signals = dict.fromkeys(event_type for event_types in self._waiters.values() for event_type in event_types)
        commands = tuple(action.command for action in itertools.islice(self.open.values(), commands_max))
        return Waiting(commands, tuple(signals), tuple(self.cancelling))

    @property
    def is_waiting(self) -> bool:
        """Whether an entry other than a cancellation can continue the run."""
        return bool(self.open or self._waiters)

    def _request_cancellation(self, number: int) -> bool:
        """Returns whether the step or child has ended at once, because it was never started."""
        if number in self.cancelling and not self.loop.is_closing:
            return False
        if self.is_ending and self.open[number].command.kind == "step":
            self.unfinished_steps[number] = self.open[number].command.name
        if self.loop.is_closing or self._new_actions.pop(number, None) is not None:
            del self.open[number], self._completions[number]
            self.cancelling.pop(number, None)
            return True
        command = self.cancelling[number] = self.open[number].command
        self._new_actions[number] = Action(
            msgspec.structs.replace(command, kind=_CANCELLATIONS[command.kind], defaults=())
        )
        return False

    async def _wait(self, event_types: tuple[str, ...]) -> None:
        """Waits for a signal of these types. Without types, waits for the end of a cancelled step or child."""
        waiter = self.loop.create_future()
        self._waiters[waiter] = event_types
        try:
            await waiter
        finally:
            del self._waiters[waiter]

    def _wake(self, event_type: str | None) -> None:
        for waiter, event_types in self._waiters.items():
            if (event_type in event_types if event_type else not event_types) and not waiter.done():
                waiter.set_result(None)
