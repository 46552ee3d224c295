"""Plans how a failed run continues from its failed step, as a redrive does in AWS Step Functions. Free of I/O.

The history is cut before the step's error. That is only right if the run has had no effect since: a saga that has
released its goods must not go on to charge for them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sixfold import errors
from sixfold.workflows import history
from sixfold.workflows.history import Command, Entry
from sixfold.workflows.store import Pending

_EFFECTS = {
    "step": "started the step",
    "child": "started the child",
    "cancel_child": "cancelled the child",
    "emit": "emitted",
}


class RunNotResumableError(errors.SixfoldError):
    """A failed run cannot continue from its failed step. The message says why."""


class Plan(NamedTuple):
    """How to continue a failed run."""

    length: int
    """Number of the entries that stay in the history."""
    pending: list[Pending]
    """The later entries. Results and signals are applied again, and the steps without a result are repeated."""
    timers: list[Command]
    """The timers that the end of the run has cancelled."""
    children: list[Command]
    """The children that must continue too."""


def plan(entries: Sequence[Entry]) -> Plan:
    """Returns the plan for the history of a failed run. Raises RunNotResumableError."""
    error_positions = [position for position, entry in enumerate(entries) if entry.kind == "error"]
    if not error_positions:
        raise RunNotResumableError("no step or child has failed, so it would fail again; start a run with another id")
    last_effect = max((position for position, entry in enumerate(entries) if _find_effect(entry)), default=-1)
    length = next((position for position in error_positions if position > last_effect), None)
    if length is None:
        last_error = error_positions[-1]
        effect = next(filter(None, map(_find_effect, entries[last_error:])))
        raise RunNotResumableError(
            f"after {entries[last_error].name} failed, it {effect}, which cannot be taken back; start a run with another id"
        )
    open_commands = {command.number: command for command in history.list_open_commands(entries[:length])}
    later = [entry for entry in entries[length:] if entry.kind != "timer" or entry.number in open_commands]
    ended = {entry.number for entry in later}
    cancelled = {command.number for entry in entries for command in entry.commands if command.kind == "cancel_child"}
    failed = {entry.number for entry in later if entry.kind in ("error", "cancelled")} - cancelled
    return Plan(
        length,
        [Pending(history.reset(entry), is_repeated=entry.kind in ("error", "cancelled")) for entry in later],
        [command for number, command in open_commands.items() if command.kind == "timer" and number not in ended],
        [command for number, command in open_commands.items() if command.kind == "child" and number in failed],
    )


def _find_effect(entry: Entry) -> str:
    return next(
        (f"{_EFFECTS[command.kind]} {command.name}" for command in entry.commands if command.kind in _EFFECTS), ""
    )
