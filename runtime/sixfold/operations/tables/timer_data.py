"""Shows the payload of an exported timer as JSON, and applies a change of it. Free of I/O.

The stored bytes stay in the line, so that an unchanged timer returns exactly, also after a change of its class.
"""

from __future__ import annotations

import msgspec

from sixfold.bus import binding
from sixfold.declaration.functions import AnyFunction
from sixfold.operations.tables import json_values, lines
from sixfold_events import Event
from sixfold_events.classes import models
from sixfold_events.classes.event import get_key
from sixfold_events.formats import avro, json_format
from sixfold_events.records import cloudevents, plain


def add(timer: lines.TimerValue, function: AnyFunction) -> lines.TimerValue:
    """Returns `timer` with `data`, if it is JSON, or Avro with the current schema of its class."""
    value = timer.value or b""
    cls = _find_class(timer, function)
    if cls is not None and cls.__event__.format == "avro" and value.startswith(avro.codec(cls).prefix):
        data = models.to_json_data(avro.codec(cls).decode_current(value))
    elif value.startswith((b"{", b"[")) and plain.is_json(value):
        data = json_format.parse(value)
    else:
        return timer
    text = msgspec.json.encode(data)
    return msgspec.structs.replace(timer, data=msgspec.Raw(text), checksum=_compute_checksum(text))


def apply(timer: lines.TimerValue, function: AnyFunction) -> lines.TimerValue:
    """Returns `timer` with the value that its `data` describes. Raises ValueError and DecodeError."""
    value = bytes(timer.data)
    if not value or timer.checksum == _compute_checksum(value):
        return timer
    cls = _find_class(timer, function)
    if (
        timer.topic == function.retry_topic
        or not add(msgspec.structs.replace(timer, data=msgspec.Raw()), function).data
    ):
        raise ValueError(
            'expected an unchanged "data": this timer is a retry, or its class has changed since the export'
        )
    if cls is not None:
        fields, _ = cloudevents.unwrap(cls, value, timer.headers)
        event = json_format.decode(cls, fields)
        if cls.__event__.key and get_key(event) != timer.key:
            raise ValueError(f"expected the key {timer.key!r} in the timer's data, found {get_key(event)!r}")
        encoded = cloudevents.get_encoder(cls).encode(event, None).value or b""
        value = value if cls.__event__.format == "cloudevents" else encoded
    record = binding.rebind(msgspec.structs.replace(timer.to_timer().record(), value=value))
    return msgspec.structs.replace(timer, value=value, headers=list(record.headers))


def _find_class(timer: lines.TimerValue, function: AnyFunction) -> type[Event] | None:
    event_type = cloudevents.parse_attributes(timer.headers).type
    return next((cls for cls in function.written_classes if cls.__event__.type == event_type), None)


def _compute_checksum(text: bytes) -> str:
    return json_values.compute_checksum(msgspec.json.decode(text))
