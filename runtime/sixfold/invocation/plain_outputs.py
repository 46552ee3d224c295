"""Turns the values that a handler emits to a named topic into payloads."""

from __future__ import annotations

import functools
from typing import Any

from sixfold import errors
from sixfold.bus import validation
from sixfold.declaration import topic_patterns
from sixfold.declaration.functions import AnyFunction, is_reserved_topic
from sixfold.invocation import handled_values
from sixfold.invocation.effects import Effects
from sixfold_events import Tombstone, is_event_class
from sixfold_events.classes import unset_fields
from sixfold_events.records import plain, plain_encoding
from sixfold_events.records.cloudevents import Payload


class UndeclaredEmitError(errors.DeclarationError):
    """A handler has an output whose event type or topic its function does not list in `emits=`."""


def select_type(function: AnyFunction, value: Any, topic: str | None) -> Any:
    """Returns the `PlainType` of the topic that gets `value`. Raises UndeclaredEmitError, and PermanentError."""
    if isinstance(value, type):
        advice = "emit an instance of this class" if is_event_class(value) else "emit a value"
        raise UndeclaredEmitError(f"{function.name} emitted the class {value.__name__}; {advice}")
    if topic is not None:
        return _check_topic(function, topic if isinstance(topic, str) else repr(topic))
    if function.default_output is not None:
        return function.default_output
    cls = value.type if isinstance(value, Tombstone) else type(value)
    if function.plain_outputs:
        advice = "name its topic with ctx.emit(value, topic=…)"
    else:
        advice = "add it to emits=" if is_event_class(cls) else 'add its topic to emits=, as in emits="orders"'
    raise UndeclaredEmitError(
        f"{function.name} emitted {cls.__name__}, but declares {_format_emits(function)}; {advice}"
    )


@functools.lru_cache(maxsize=plain.TYPES_CACHED)
def _check_topic(function: AnyFunction, topic: str) -> Any:
    if topic in function.plain_outputs and topic not in function.output_patterns:
        return plain.get_type(topic)
    if not topic_patterns.is_match(topic, *function.output_patterns):
        raise UndeclaredEmitError(
            f"{function.name} emitted to the topic {topic[:250]!r}, but declares {_format_emits(function)}; add its name "
            'to emits=, or a pattern such as "orders.*"'
        )
    # The name probably comes from the record, so other records can still be handled.
    if not validation.is_topic_name(topic) or is_reserved_topic(topic):
        raise errors.PermanentError(
            f"cannot emit to the topic {topic[:250]!r}: expected at most {validation.NAME_LENGTH_MAX} letters, digits, "
            "dots, underscores and dashes, and no name of Sixfold's own topics, such as one that ends in .dlq"
        )
    if topic not in (*function.topics, *function.topic_patterns) and topic in function.resolve_sources([topic]):
        raise errors.DeclarationError(
            f"{function.name} emitted to the topic {topic}, which a pattern of its on= matches, so it would handle its "
            "own outputs without an end; give the outputs another prefix"
        )
    return plain.get_type(topic)


def _format_emits(function: AnyFunction) -> str:
    return ", ".join(cls.__name__ for cls in function.emits) or "nothing"


def encode(effects: Effects, cls: Any, value: Any) -> Payload:
    """Returns `value` as a payload of the `PlainType` `cls`. Raises EventDataError."""
    event = effects.event
    is_handled = value is (event.value if type(type(event)) is plain.PlainType else event)
    if type(value) is dict and not (is_handled or effects.originals) and (data := plain_encoding.encode_dict(value)):
        return Payload(cls, None, None, data, ())
    handled = handled_values.to_plain_event(effects.record, event) if is_handled else None
    data = plain_encoding.encode(None if isinstance(value, Tombstone) else value, handled, effects.originals)
    return Payload(cls, None, None, data, () if type(value) is dict else unset_fields.build_headers(value))
