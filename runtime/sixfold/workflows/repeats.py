"""The outcome of a start whose run exists, and of a signal whose id the run has seen. Free of I/O."""

from __future__ import annotations

import hashlib

import msgspec

from sixfold import outcomes
from sixfold.invocation.effects import Effects
from sixfold.workflows import inbox
from sixfold.workflows.store import StartIdentity


def compute_digest(event_type: str, data: bytes) -> bytes:
    """Returns what tells the contents of two encoded events apart."""
    return hashlib.blake2b(event_type.encode() + b"\0" + data, digest_size=8).digest()


def identify_start(message: inbox.Message, effects: Effects) -> StartIdentity:
    """The router derives the id of a message from that of its event, so each delivery has the same."""
    has_id = inbox.SOURCE_HEADER in dict(effects.record.headers)
    return StartIdentity(compute_digest(message.name, message.data), effects.event_id if has_id else "")


def judge_start(first: StartIdentity, message: inbox.Message, effects: Effects, cure: str) -> outcomes.Skip:
    """`first` has started the run. Raises ConflictError, which ends with `cure`.

    Events with different ids are no copies, even with one content: a customer can order the same thing twice. If one has
    no id, the run's id stands for it.
    """
    second = identify_start(message, effects)
    has_same_content = first.digest == second.digest
    has_ids = bool(first.event_id and second.event_id)
    if first.event_id == second.event_id if has_ids else has_same_content:
        return judge_event(effects, has_same_content=has_same_content, cure=cure)
    raise outcomes.ConflictError(
        f"expected a new run id or a copy, found another {message.name} for the run {message.run_id!r}. {cure}"
    )


def judge_event(effects: Effects, *, has_same_content: bool, cure: str) -> outcomes.Skip:
    """Judges the event behind a message of the inbox, whose own id is always derived. Raises ConflictError."""
    source = dict(effects.record.headers).get(inbox.SOURCE_HEADER)
    headers = [("ce_id", effects.attributes.causation_id.encode()), ("ce_source", source)]
    original = msgspec.structs.replace(effects.record, headers=headers)
    return outcomes.judge_repeat(original, has_same_content=has_same_content, cure=cure)
