"""The two topics of a workflow: `NAME.inbox` has all inputs of its runs, and `NAME.status` reports their ends and replies.

Each workflow has its own event classes, because a class names its topic. They need only the workflow's name.
"""

from __future__ import annotations

import functools
from typing import Literal, cast

import msgspec

from sixfold.workflows.history import Failure
from sixfold_events import Event
from sixfold_events.classes.event import EventMeta

INBOX_SUFFIX = ".inbox"
STATUS_SUFFIX = ".status"
ROUTER_SUFFIX = ".route"
"""Ends the name of the function that fills the inbox."""
SOURCE_HEADER = "original_source"
"""The router's copy of an event with an id has this header, with the event's source."""

MessageKind = Literal["start", "signal", "cancel", "terminate", "resume", "continue", "timer", "attempt", "child"]
Ending = Literal["", "completed", "failed", "cancelled", "retryable", "interrupted", "released", "unrunnable"]
"""How an attempt or a child has ended. The last four are only for attempts:

- `retryable`: with an error after which another attempt may follow.
- `interrupted`: its process has died, or has lost the partition.
- `released`: its worker gave up the partition, so the step is not at fault.
- `unrunnable`: the worker's code lacks the step or contradicts its declaration.
"""
ReportedStatus = Literal["stuck", "completed", "failed", "cancelled", "rejected", "replied"]


class Parent(msgspec.Struct, frozen=True, kw_only=True):
    """The call of `run.child` that has started a run."""

    workflow: str
    run_id: str
    history_id: str
    number: int


class Message(Event, format="avro"):
    """An input of a run. Create it with the class that `get_message_class` returns.

    Clients send `start` and `signal` (with `name` and `data`), `cancel`, `terminate` and `resume`. `terminate` ends a
    run without running its code. The other kinds are internal; `continue` goes on with work that exceeded one commit.
    With a `failure`, it makes the run stuck. A `timer` without a history expires signals that no run has received;
    each then returns as a `signal` with a `failure`, and becomes a dead letter.
    """

    run_id: str
    kind: MessageKind
    name: str = ""
    """For a start or a signal: the event's type."""
    data: bytes = b""
    """The encoded event or result."""
    source_ms: int = 0
    """For a copy of an event: the timestamp of the original, or -1 if it has none. 0 if this message is the original."""
    history_id: str = ""
    """For a timer, an attempt or a child: the history with its command. Other histories of the run's id ignore it."""
    number: int = 0
    """The number of that command. For `resume`: the run's new version, or 0."""
    ending: Ending = ""
    failure: bytes = b""
    """See `encode_failure`."""
    starts: int = 0
    """For an attempt: how often the step had been started. Only the end of the latest start counts."""
    delay_ms: int = 0
    """For a `retryable` attempt: the minimum wait that its error asked for."""
    parent: Parent | None = None
    """For a start, a cancellation or a `resume` by a parent run."""
    is_automatic: bool = False
    """For a `resume`: whether a new owner has sent it, to replay the run with its code. It repeats no step."""
    is_request: bool = False
    """For a signal: whether its sender waits for `run.reply`."""


class StatusChanged(Event, format="avro"):
    """A run has ended, is stuck, or has replied. `rejected` tells a parent or a client that the id of its start is in use."""

    run_id: str
    status: ReportedStatus
    parent: Parent | None = None
    data: bytes = b""
    """The encoded result or reply."""
    failure: bytes = b""
    """See `encode_failure`."""
    start_offset: int = -1
    """Offset in the inbox of the message that started the run."""
    request_id: str = ""
    """For a reply: the event id of its request."""


@functools.cache
def get_message_class(workflow: str) -> type[Message]:
    """Returns the event class of the topic `NAME.inbox`."""
    cls = EventMeta("Message", (Message,), _describe(Message), type=workflow + INBOX_SUFFIX, key="run_id")
    return cast("type[Message]", cls)


@functools.cache
def get_status_class(workflow: str) -> type[StatusChanged]:
    """Returns the event class of the topic `NAME.status`, which has one partition."""
    namespace = _describe(StatusChanged)
    cls = EventMeta(
        "StatusChanged", (StatusChanged,), namespace, type=workflow + STATUS_SUFFIX, key="run_id", partitions=1
    )
    return cast("type[StatusChanged]", cls)


def _describe(base: type[Event]) -> dict[str, object]:
    return {"__module__": __name__, "__doc__": (base.__doc__ or "").partition(". ")[0] + "."}


def encode_failure(failure: Failure | None) -> bytes:
    """Returns `failure` as MessagePack; empty for None."""
    return b"" if failure is None else msgspec.msgpack.encode(failure)


def decode_failure(data: bytes) -> Failure | None:
    """The reverse of `encode_failure`. Malformed data becomes a failure that says so."""
    try:
        return msgspec.msgpack.decode(data, type=Failure) if data else None
    except msgspec.DecodeError as error:
        return Failure("DecodeError", f"the error of this message cannot be read: {error}")
