"""Faults that are planted in workflows on purpose. Their model must find each of them."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator
from unittest import mock

from sixfold import outcomes
from sixfold.workflows import checksum, repeats, signal_order, store, stored_values
from sixfold.workflows.execution import Execution
from sixfold.workflows.history import Command, Entry
from sixfold.workflows.operations import Operations
from sixfold.workflows.run import Run
from sixfold.workflows.step_context import StepContext
from sixfold.workflows.transition import Transition
from sixfold.workflows.unreceived_signals import UnreceivedSignals


async def end_cancelled_step(transition: Transition, command: Command) -> None:
    """Does not wait for the running attempt."""
    transition._add(Entry("cancelled", transition._now_ms, command.number), transition._head.history_id)


async def skip_wait(operations: Operations) -> None:
    pass


def forget_signals() -> contextlib.AbstractContextManager[object]:
    keys = (f"signal/{number}" for number in itertools.count())
    return mock.patch.object(store, "format_signal_key", side_effect=keys)


def derive_key_from_attempt(ctx: StepContext) -> str:
    return f"{ctx._task.path}/{ctx.attempt}"


@contextlib.contextmanager
def rebuild_defaults() -> Iterator[None]:
    """A replay calls default factories again, and the checksum leaves out their fields."""
    with (
        mock.patch.object(stored_values, "_get_stable_default", lambda _, field: field.get_default()),
        mock.patch.object(checksum, "list_changed_fields", return_value=[]),
    ):
        yield


MUTATIONS: dict[str, Callable[[], contextlib.AbstractContextManager[object]]] = {
    "cancel-does-not-wait": functools.partial(mock.patch.object, Transition, "_cancel_step", end_cancelled_step),
    "gather-does-not-wait": functools.partial(mock.patch.object, Operations, "wait_for_cancelled_steps", skip_wait),
    "key-for-each-attempt": lambda: mock.patch.object(StepContext, "event_id", property(derive_key_from_attempt)),
    "compensation-interrupted": lambda: mock.patch.object(Run, "compensation", return_value=contextlib.nullcontext()),
    "defaults-rebuilt": rebuild_defaults,
    "signal-twice": forget_signals,
    "signal-seems-late": lambda: mock.patch.object(signal_order, "compute_published_ms", lambda _, __, now_ms: now_ms),
    "changed-code-ignored": lambda: mock.patch.object(Execution, "_reconcile"),
    "second-start-skipped": lambda: mock.patch.object(repeats, "judge_start", return_value=outcomes.DUPLICATE),
    "unreceived-signal-dropped": lambda: mock.patch.object(UnreceivedSignals, "_reject"),
    "result-not-published": lambda: mock.patch.object(Execution, "_emit_result"),
    "unretrieved-error-ignored": lambda: mock.patch.object(Execution, "_add_unretrieved_error", lambda _, end: end),
    "pages-never-expire": lambda: mock.patch.object(store.Head, "add_expiring_key", return_value=None),
}
