"""Keeps what a handler's value has lost of its record, for the outputs that contain this value (`originals.py`)."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable
from typing import Any

import msgspec

from sixfold.bus.base import Record
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.effects import BatchEffects, Effects
from sixfold_events import DecodeError, is_event
from sixfold_events.classes import models
from sixfold_events.formats import avro, json_format
from sixfold_events.records import cloudevents, originals, plain

OPEN_FORMATS = ("json", "cloudevents")
"""The formats in which an event can have members that its schema lacks."""


@functools.lru_cache(1024)
def can_forward(function: AnyFunction) -> bool:
    """Whether an output of `function` can have undeclared fields or long numbers of its input."""
    return bool(function.plain_outputs) or any(
        cls in function.emits and cls.__event__.format in OPEN_FORMATS for cls in function.on
    )


@functools.lru_cache(1024)
def _forwards_models(function: AnyFunction) -> bool:
    hints = [hint for cls in function.on for hint in (cls.hints if plain.is_plain(cls) else [cls])]
    return any(map(_has_models, hints))


def needs_originals(function: AnyFunction, records: Iterable[Record]) -> bool:
    """Whether an output could lack a part of one of `records`: a field that a model drops, or the digits of a number."""
    if not can_forward(function):
        return False
    if function.batch is not None or _forwards_models(function):
        return True
    return originals.may_be_rounded(b" ".join([record.value or b"" for record in records]))


def _has_models(hint: Any) -> bool:
    return models.has_fields(hint) or any(map(models.has_fields, models.list_types(hint)))


def remember(effects: Effects | BatchEffects, event: Any) -> None:
    """Sets `effects.originals` for the decoded `event`, or the list of a batch. Call it before the handler."""
    records, events = ([effects.record], [event]) if isinstance(effects, Effects) else (effects.records, event)
    effects.originals = {}
    for record, decoded in zip(records, events, strict=True) if needs_originals(effects.function, records) else ():
        handled = to_plain_event(record, decoded)
        if handled is not None and handled.source is not None:
            effects.originals |= originals.collect(handled.value, handled.source)


def to_plain_event(record: Record, event: Any) -> plain.PlainEvent | None:
    """An event of a declared class can also have been read from JSON with further fields."""
    if isinstance(event, plain.PlainEvent):
        return event
    if not is_event(event) or event.__event__.rows or record.value is None:
        return None
    text, _ = cloudevents.unwrap(type(event), record.value, record.headers)
    if event.__event__.format == "json-schema":
        text = text[avro.count_schema_id_bytes(text) :]
    is_object = text.startswith(b"{") and not text.startswith(json_format.ENVELOPE_PREFIX)
    return plain.PlainEvent(event, text) if is_object else None


def capture(effects: Effects, event: Any) -> Any:
    """Does the same as `Effects.capture`. An event that the handler got is written with its undeclared fields."""
    if effects.originals and id(event) in effects.originals and event.__event__.format in OPEN_FORMATS:
        with contextlib.suppress(DecodeError):  # raised again after the call
            payload = cloudevents.get_encoder(type(event)).encode(event, None)
            data = originals.restore(msgspec.json.decode(payload.value or b""), event, effects.originals)
            if (value := msgspec.json.encode(data)) != payload.value:
                return msgspec.structs.replace(payload, value=value)
    return effects.capture(event)
