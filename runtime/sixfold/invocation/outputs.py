"""`OutputEncoder`: turns the events that a function emits into records.

Its records equal those of `publisher.to_record`, which takes twice the time: most headers are the same for all events
of a class and a function, and the others are copied from the handled record without being decoded.
"""

from __future__ import annotations

import functools
import hashlib
from typing import Any

import msgspec

from sixfold.bus import binding
from sixfold.bus.base import NewRecord, Record
from sixfold_events import Tombstone, cloudevents
from sixfold_events.avro import SchemaIdPrefix
from sixfold_events.event import get_key


class Cause(msgspec.Struct, frozen=True, gc=False):
    """What an emitted event takes from the handled one, as UTF-8."""

    source_key: bytes
    """See `cloudevents.build_source_key`."""
    id: bytes
    correlation_id: bytes
    traceparent: bytes | None


def read_cause(record: Record) -> Cause | None:
    """Returns the cause in the headers of `record`; None unless they have an id, and its attributes are ASCII."""
    headers = dict(record.headers)
    event_id = headers.get("ce_id")
    if not event_id:
        return None
    source_key = b"\0".join((b"event", record.topic.encode(), headers.get("ce_source") or b"", event_id))
    correlation_id = headers.get("ce_correlationid") or event_id
    traceparent = headers.get("traceparent")
    if source_key.isascii() and correlation_id.isascii() and (traceparent is None or traceparent.isascii()):
        return Cause(source_key, event_id, correlation_id, traceparent)
    return None


class OutputEncoder:
    """Encodes the events of one class that one function emits. Get it with `get_encoder`."""

    def __init__(self, cls: type[Any], function: str) -> None:
        declaration = cls.__event__
        self._topic = declaration.topic
        self._key_field = declaration.key
        self._encoder = cloudevents.get_encoder(cls)
        self._type = "ce_type", declaration.type.encode()
        self._source = "ce_source", f"/functions/{function}".encode()
        self._content_type = "content-type", cloudevents.CONTENT_TYPES[declaration.format]
        self._id_hash = hashlib.blake2b(f"{function}\0".encode(), digest_size=16)
        """The first step of `cloudevents.derive_event_id`. A copy is cheaper than a new hash."""

    def encode(
        self, event: Any, cause: Cause, index: int, time_us: int, schema_prefix: SchemaIdPrefix | None
    ) -> NewRecord:
        """Returns the record of the `index`-th event that is emitted for `cause`. Raises as `cloudevents.encode`."""
        value = self._encoder.encode_value(event, schema_prefix)
        key = get_key(event, self._key_field)
        id_hash = self._id_hash.copy()
        id_hash.update(b"%b\0%d" % (cause.source_key, index))
        event_id = id_hash.hexdigest().encode()
        headers: list[cloudevents.Header] = [
            ("ce_specversion", b"1.0"),
            ("ce_id", event_id),
            self._type,
            self._source,
            ("ce_time", cloudevents.format_time_us(time_us)),
            self._content_type,
            ("ce_correlationid", cause.correlation_id),
            ("ce_causationid", cause.id),
        ]
        if cause.traceparent:
            headers.append(("traceparent", cause.traceparent))
        if self._encoder.schema_headers:
            headers += self._encoder.schema_headers
        if schema_prefix is not None:
            headers += schema_prefix.headers
        headers.append(binding.create_header(self._topic, key, value, event_id))
        return NewRecord(self._topic, value, key, headers, None, time_us // 1000)


@functools.cache
def get_encoder(cls: Any, function: str) -> OutputEncoder | None:
    """Returns the encoder of `cls` for `function`; None for tombstones, and if the value also has the attributes."""
    return None if issubclass(cls, Tombstone) or cls.__event__.format == "cloudevents" else OutputEncoder(cls, function)
