"""The history of a run: the entries that it received, and the commands that its code issued after each.

These types are stored. They can be read without the workflow's code, because all values are MessagePack.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from sixfold_events import Event

ENTRIES_MAX = 50_000
"""Entries of one history. `run.again` starts a new history."""
VALUE_BYTES_MAX = 500_000
"""Size of an encoded event, argument or result. An entry with its commands must fit into one row."""
COMMANDS_BYTES_MAX = 400_000
"""Size of the encoded commands of one entry. This is about 10,000 commands."""
SIGNALS_MAX = 1_000
"""Signals of one run that wait for `run.receive` in memory. Further ones wait in the table (`signal_backlog.py`)."""
SIGNALS_MIN = 100
"""With fewer in memory, a run gets the next one from the table. `run.again` copies those in memory to its new history."""
STATE_BYTES_MAX = 100_000
"""Size of all names and values of `run.set_state` in one run."""

EntryKind = Literal["start", "signal", "cancel", "timer", "result", "error", "cancelled", "retry", "terminate"]
CommandKind = Literal["step", "child", "timer", "emit", "cancel_step", "cancel_child", "cancel_timer", "end"]
EndStatus = Literal["completed", "failed", "cancelled", "again"]


def escape_surrogates(text: str) -> str:
    """Returns `text` in a form that UTF-8 can encode. A file name, for example, can have lone surrogates."""
    return text.encode(errors="backslashreplace").decode()


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """An exception as data. `failures.py` converts in both directions."""

    type: str
    """Name of the exception's class."""
    message: str
    declared: str = ""
    """Name of the nearest class in `raises=` that the exception is an instance of; empty if there is none."""
    args: bytes = b""
    """The encoded `args` of a declared error."""
    attributes: dict[str, bytes] = {}
    """The encoded attributes of a declared error."""
    dropped: tuple[str, ...] = ()
    """Names of its attributes that could not be stored."""

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "message", escape_surrogates(self.message))

    def __str__(self) -> str:
        return f"{self.type}: {self.message}" if self.message else self.type


class Command(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Something that the code of a run requested."""

    kind: CommandKind
    number: int
    """Steps, children, timers, emitted events and the end share one sequence from 1. A cancellation has the number of
    what it cancels."""
    name: str = ""
    """Name of the step or the child's workflow, type of the emitted event, or status of the end."""
    checksum: int = 0
    """Of the argument or the event; see `checksum.py`."""
    due_ms: int = 0
    """When a timer fires, in milliseconds since 1970."""
    run_id: str = ""
    """Id of a child run."""
    defaults: tuple[tuple[str, int], ...] = ()
    """Checksums of the fields that `checksum` leaves out."""


class Action(NamedTuple):
    """A command with the value that is needed to execute it. The history stores only the command."""

    command: Command
    data: bytes = b""
    """The encoded argument of a step, or the encoded event that starts a child."""
    event: Event | None = None
    """The event to emit."""


class Entry(msgspec.Struct, omit_defaults=True):
    """One input of a run.

    - `start`, `signal`: an event, with its type in `name` and its value in `data`. Signals can precede the start.
    - `cancel`: a request to cancel the run.
    - `timer`: the timer `number` has fired.
    - `result`, `error`, `cancelled`: the step or child `number` has ended, with `data`, with `failure`, or after a
      cancellation. Each step and child needs exactly one of these, also after `cancel_step` or `cancel_child`.
      A `result` with a `failure` did not have the step's annotated type, or could not be stored at all.
    - `retry`: an attempt of the step `number` ended with `failure`, and another follows. The code does not see it.
    - `terminate`: the run was ended without its code. No `Execution` gets this entry.
    """

    kind: EntryKind
    time_ms: int
    """When the entry reached the inbox, in milliseconds since 1970. This is the run's only clock."""
    number: int = 0
    name: str = ""
    data: bytes = b""
    failure: Failure | None = None
    version: int = 0
    """For a start: the `version=` of the workflow at that time."""
    attempt: int = 0
    """For a step: the number of the attempt, from 1."""
    started_ms: int = 0
    """For a step: when the attempt started."""
    ended_ms: int = 0
    """For a step: when the attempt ended. It is before `time_ms` if the run was stuck."""
    event_id: str = ""
    """For a start or a signal: the id of the event."""
    is_request: bool = False
    """For a signal: whether its sender waits for `run.reply`."""
    commands: tuple[Command, ...] = ()
    """What the code did after this entry, ordered by number. `Execution.apply` sets it and the following fields."""
    received: tuple[int, ...] = ()
    """Positions in the history of the signals that the code received after this entry."""
    unfinished_steps: tuple[str, ...] = ()
    """Names of the steps that were in progress when the body or the run ended after this entry."""
    awaits_steps: bool = False
    """Whether the body has ended after this entry, and the run waits for steps that it has left to tasks."""
    has_replied: bool = False
    """Whether the code answered a request after this entry."""
    random_checksum: int = 0
    """Of the state of `run.random()`, if the code used it after this entry."""
    new_defaults: tuple[tuple[str, int], ...] = ()
    """For a step or a child: as `Command.defaults`, for the fields that its argument has gained since its command."""


class Outcome(NamedTuple):
    """How a run has ended."""

    status: EndStatus
    data: bytes = b""
    """The encoded result. For `again`, the encoded event that starts the next history."""
    failure: Failure | None = None
    signals: tuple[Entry, ...] = ()
    """The signals that were not received. After `again`, apply them to the next history, before its start."""


class Waiting(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a run waits for."""

    commands: tuple[Command, ...] = ()
    """Its open steps, children and timers. A timer that never fires has `due_ms` 0."""
    signals: tuple[str, ...] = ()
    """The event types of its open calls of `run.receive`."""
    cancelling: tuple[int, ...] = ()
    """Numbers of the open steps and children that were cancelled."""


def list_open_commands(entries: Sequence[Entry]) -> list[Command]:
    """Returns the steps, children and timers that have not ended in a history."""
    commands: dict[int, Command] = {}
    for entry in entries:
        if entry.kind != "retry":
            commands.pop(entry.number, None)
        for command in entry.commands:
            if command.kind in ("step", "child", "timer"):
                commands[command.number] = command
            elif command.kind == "cancel_timer":
                commands.pop(command.number, None)
    return list(commands.values())


def find_unreceived(entries: Sequence[Entry]) -> dict[int, Entry]:
    """Returns the signals of a history that the code has not received, by their positions."""
    received = {position for entry in entries for position in entry.received}
    signals = {position: entry for position, entry in enumerate(entries) if entry.kind == "signal"}
    return {position: entry for position, entry in signals.items() if position not in received}


def reset(entry: Entry) -> Entry:
    """Returns a copy of `entry` as it was before a run applied it."""
    return msgspec.structs.replace(
        entry,
        commands=(),
        received=(),
        awaits_steps=False,
        unfinished_steps=(),
        has_replied=False,
        random_checksum=0,
        new_defaults=(),
    )
