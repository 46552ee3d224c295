"""The one outcome of each record that a function reads: handled, a dead letter, or left out for a `SkipReason`.

Functions, batches and workflows all decide by this module. A `Skip` leaves a record out. An error of this module makes
it a dead letter. Nothing else keeps a record from its handler. Free of I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Container
from typing import NamedTuple

from sixfold import errors
from sixfold.bus.base import Record
from sixfold_events import DecodeError
from sixfold_events.records import cloudevents

BAD_KEYS_MAX = 100
"""So many records in a row with a missing or wrong key stop a function, because its code is then the likely cause."""
_DERIVED_SOURCE = "/functions/"
_SHOWN_MAX = 100
_CONFLICT_CURE = (
    "Let its producer give each event its own id. If this one is another event, `sixfold dlq redrive --out-of-order` "
    "handles it"
)


class SkipReason(enum.Enum):
    """Why a record is left out."""

    FILTER = "filter"
    """The function's `filter` does not match."""
    DUPLICATE = "duplicate"
    """It is a copy of a handled event: it has the same id and content, or the same id that Sixfold has derived."""
    OTHER_TYPE = "other_type"
    """It names a type that the function has not declared, on a topic with several types."""
    TOMBSTONE = "tombstone"
    """It deletes its key, and the function has no tables and no compacted output with its input's keys."""


class Skip(NamedTuple):
    """Takes the place of the event of a record that is left out."""

    reason: SkipReason
    type_name: str = ""
    """For `OTHER_TYPE`: the type that the record names."""


FILTERED = Skip(SkipReason.FILTER)
DUPLICATE = Skip(SkipReason.DUPLICATE)
DELETION = Skip(SkipReason.TOMBSTONE)
"""A worker leaves it out only if it has no output to forward it to; see `worker/processing/deletions.py`."""


class ConflictError(errors.PermanentError):
    """A record has the id of a handled event, but is no copy of it."""


class DeletionError(DecodeError):
    """A record deletes its key, but the handler takes no deletions, and only it knows what else must be deleted."""


class RecordKeyError(errors.PermanentError):
    """A record lacks the key that its function needs, or has another one."""


def skip_other_type(name: str | bytes) -> Skip:
    """Returns the outcome of a record that names the undeclared type `name`, on a topic with several types."""
    text = name.decode(errors="replace") if isinstance(name, bytes) else name
    return Skip(SkipReason.OTHER_TYPE, text[:_SHOWN_MAX])


def judge_repeat(record: Record, *, has_same_content: bool, cure: str = _CONFLICT_CURE) -> Skip:
    """Returns the outcome of a record with the id of a handled event. Raises ConflictError, which ends with `cure`.

    A function that repeats its work can compute another value, such as the time, for the same output. So an id that
    Sixfold has derived counts alone.
    """
    if has_same_content:
        return DUPLICATE
    attributes = cloudevents.parse_attributes(record.headers, value=record.value)
    if attributes.source.startswith(_DERIVED_SOURCE):
        return DUPLICATE
    raise ConflictError(
        f"expected a new id or a copy, found the id {attributes.id[:_SHOWN_MAX]!r} of a handled event with another "
        f"value, key or topic. {cure}"
    )


def judge_deletion(record: Record, tables: Container[str], cure: str) -> Skip:
    """Returns the outcome of a deletion that the handler cannot take. Raises DeletionError, which ends with `cure`."""
    if not tables:
        return DELETION
    raise DeletionError(f"{describe_deletion(record)}, whose rows only the handler knows. {cure}")


def describe_deletion(record: Record) -> str:
    """Returns the start of the message of a DeletionError."""
    if record.key is None:
        return "expected a value, found a deletion without a key"
    return f"expected a value, found a deletion of the key {record.key[:_SHOWN_MAX].decode(errors='replace')!r}"


class BadKeyStreak:
    """Tells a bad record from bad code, by the number of `RecordKeyError`s with no handled record between them."""

    def __init__(self) -> None:
        self._length = 0
        self._handled_count = 0

    def add(self, handled_count: int) -> bool:
        """Counts a record with a bad key, and returns whether the function must stop at it.

        `handled_count` is the number of records that the function has handled so far.
        """
        self._length = self._length + 1 if handled_count == self._handled_count else 1
        self._handled_count = handled_count
        return self._length >= BAD_KEYS_MAX
