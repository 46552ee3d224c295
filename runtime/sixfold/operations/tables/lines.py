"""The lines of an export. Each is a JSON object, whose first field says what it is. Free of I/O."""

from __future__ import annotations

import hashlib
from typing import Annotated, Any, Literal

import msgspec

from sixfold.bus.base import OFFSET_METADATA_CHARS_MAX, Header
from sixfold.operations.tables.snapshot import Revision
from sixfold.state import timers

_Natural = Annotated[int, msgspec.Meta(ge=0, lt=2**62)]


class _Line(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    pass


class Head(_Line, frozen=True, kw_only=True):
    """The first line of an export. A file without it changes only what it lists."""

    export: str
    """The name of the function."""
    version: Literal[1]
    time_ms: int
    partitions: int
    log_ids: dict[str, str]
    revision: Revision
    pending_digest: str
    """See `Snapshot.compute_pending_digest`."""


class Offset(_Line, frozen=True, kw_only=True):
    """The first record of a partition that the rows do not include."""

    topic: str
    partition: _Natural
    offset: _Natural
    metadata: Annotated[str, msgspec.Meta(pattern=r"^[!-~]*\Z", max_length=OFFSET_METADATA_CHARS_MAX)] = ""


class Row(_Line, frozen=True, kw_only=True):
    """A row of a table or of windows. `json_values.py` describes its value."""

    table: str
    partition: _Natural | None = None
    key: str
    event_key: str | None = None
    """The key of the events that use the row. It decides the partition of a new row whose key has a slash."""
    value: msgspec.Raw = msgspec.Raw()
    expires_ms: _Natural | None = None
    """0 is never."""
    delete: bool = False


class TimerValue(_Line, frozen=True, kw_only=True):
    """A `timers.Timer` with the names of its fields."""

    due_ms: _Natural
    topic: str
    key: bytes | None
    value: bytes | None
    headers: list[Header]
    partition: _Natural | None = None
    set_ms: _Natural = 0
    corrections: _Natural = 0
    data: msgspec.Raw = msgspec.Raw()
    """`value` as JSON. It replaces `value` if `checksum` shows that it was edited; see `timer_data.py`."""
    checksum: str = ""

    def to_timer(self) -> timers.Timer:
        return timers.Timer(*(getattr(self, name) for name in timers.Timer.__struct_fields__))


class Timer(_Line, frozen=True, kw_only=True):
    timer: str
    """Its stored name."""
    partition: _Natural
    value: TimerValue | None = None
    delete: bool = False


class Internal(_Line, frozen=True, kw_only=True):
    """A row as it is stored, such as a declaration or the ids of handled events."""

    internal: str
    """Its table."""
    partition: _Natural
    key: bytes
    value: bytes


class End(_Line, frozen=True, kw_only=True):
    """The last line of an export."""

    end: bool
    checksum: str = ""
    """Of all earlier lines; see `create_checksum`."""

    def __post_init__(self) -> None:
        if not self.end:  # the oldest supported msgspec has no `Literal[True]`
            raise ValueError('expected "end": true, found false')


Line = Head | Offset | Row | Timer | Internal | End
_FIELDS = msgspec.json.Decoder(dict[str, msgspec.Raw])
_DECODERS: dict[str, msgspec.json.Decoder[Any]] = {
    cls.__struct_fields__[0]: msgspec.json.Decoder(cls) for cls in (Row, Timer, Offset, Internal, Head, End)
}


def create_checksum() -> hashlib.blake2s:
    """Returns an empty checksum for the bytes of a file."""
    return hashlib.blake2s(digest_size=8)


def decode(text: bytes) -> Line:
    """Raises ValueError and msgspec.DecodeError."""
    fields = _FIELDS.decode(text)
    for name, decoder in _DECODERS.items():
        if name in fields:
            line: Line = decoder.decode(text)
            return line
    raise ValueError('expected an object with "table", "timer" or "topic", found none of them')
