"""Keeps what a handler's value has lost of its record, for the outputs that contain this value (`originals.py`)."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import msgspec

from sixfold.bus.base import Record
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.effects import BatchEffects, Effects
from sixfold_events import DecodeError, avro, cloudevents, is_event, json_format, models, originals, plain

OPEN_FORMATS = ("json", "cloudevents")
"""The formats in which an event can have members that its schema lacks."""


def can_forward(function: AnyFunction) -> bool:
    """Whether an output of `function` can have undeclared fields or long numbers of its input."""
    return bool(function.plain_outputs) or any(
        cls in function.emits and cls.__event__.format in OPEN_FORMATS for cls in function.on
    )


def select_remember(function: AnyFunction) -> Callable[[Any, Any], None] | None:
    """Returns the cheapest form of `remember` for the calls of `function`; None if they need none."""
    if not can_forward(function):
        return None
    hints = [hint for cls in function.on for hint in (cls.hints if plain.is_plain(cls) else [cls])]
    return remember if function.batch is not None or any(map(_has_models, hints)) else _remember_long_numbers


def _remember_long_numbers(effects: Effects, event: Any) -> None:
    if (effects.record.value or b"").translate(originals.NUMBER_MASK).find(originals.LONG_NUMBER) >= 0:
        remember(effects, event)


def _has_models(hint: Any) -> bool:
    return models.has_fields(hint) or any(map(models.has_fields, models.list_types(hint)))


def remember(effects: Effects | BatchEffects, event: Any) -> None:
    """Sets `effects.originals` for the decoded `event`, or the list of a batch. Call it before the handler."""
    if not can_forward(effects.function):
        return
    pairs = [(effects.record, event)] if isinstance(effects, Effects) else zip(effects.records, event, strict=True)
    effects.originals = {}
    for record, decoded in pairs:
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
