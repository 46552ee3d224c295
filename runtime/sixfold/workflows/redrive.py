"""Plans how a failed run continues from its failed step, as a redrive does in AWS Step Functions. Free of I/O.

The history is cut before the step's error. That is only right if the run has had no effect since: a saga that has
released its goods must not go on to charge for them.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from sixfold.workflows import history
from sixfold.workflows.failures import RunNotResumableError
from sixfold.workflows.history import Command, Entry
from sixfold.workflows.store import Pending

_EFFECTS = {
    "step": "started the step",
    "child": "started the child",
    "cancel_child": "cancelled the child",
    "emit": "emitted",
}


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
    cancelled_children: list[Command]
    """Children that the failure has cancelled. The plan is right only if they had ended before they got the request."""


def plan(entries: Sequence[Entry]) -> Plan:
    """Returns the plan for the history of a failed run. Raises RunNotResumableError."""
    length = _find_failed_step(entries)
    open_commands = {command.number: command for command in history.list_open_commands(entries[:length])}
    later = [entry for entry in entries[length:] if entry.kind != "timer" or entry.number in open_commands]
    ended = {entry.number for entry in later}
    failed = {entry.number for entry in later if entry.kind in ("error", "cancelled")} - _list_cancelled(
        entries[:length]
    )
    cancelled = _list_cancelled(later)
    children = [command for command in open_commands.values() if command.kind == "child"]
    return Plan(
        length,
        [Pending(history.reset(entry), is_repeated=entry.kind in ("error", "cancelled")) for entry in later],
        timers=[
            command for number, command in open_commands.items() if command.kind == "timer" and number not in ended
        ],
        children=[child for child in children if child.number in failed],
        cancelled_children=[child for child in children if child.number in cancelled],
    )


def _find_failed_step(entries: Sequence[Entry]) -> int:
    """Returns the position of the first error that the code has got since its last effect."""
    cancelled = _list_cancelled(entries)
    errors = [
        position for position, entry in enumerate(entries) if entry.kind == "error" and entry.number not in cancelled
    ]
    if not errors:
        raise RunNotResumableError("no step or child has failed, so it would fail again; start a run with another id")
    undone = {entry.number for entry in entries if entry.kind == "cancelled"}
    effects = [_find_effect(entry, undone) for entry in entries]
    last_effect = max((position for position, effect in enumerate(effects) if effect), default=-1)
    if errors[-1] <= last_effect:
        effect = next(filter(None, effects[errors[-1] :]))
        raise RunNotResumableError(
            f"after {entries[errors[-1]].name} failed, it {effect}, which cannot be taken back; start a run with another id"
        )
    return next(position for position in errors if position > last_effect)


def _list_cancelled(entries: Sequence[Entry]) -> set[int]:
    """Returns the numbers of the steps and children that the code has cancelled."""
    commands = (command for entry in entries for command in entry.commands)
    return {command.number for command in commands if command.kind in ("cancel_step", "cancel_child")}


def _find_effect(entry: Entry, undone: Collection[int]) -> str:
    for command in entry.commands:
        if command.kind in _EFFECTS and (command.kind != "cancel_child" or command.number in undone):
            return f"{_EFFECTS[command.kind]} {command.name}"
    return "replied to a request" if entry.has_replied else ""
