"""`event_type`: declares a dataclass or a pydantic model as an event class."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Callable
from typing import Any, Literal

from msgspec import UNSET, UnsetType

from sixfold_events.classes import models
from sixfold_events.classes.event import EventDefinitionError, Format, Key, TopicOptions, build_declaration
from sixfold_events.classes.options import reject_unknown
from sixfold_events.formats import avro, json_format


@reject_unknown(EventDefinitionError)
def event_type[T: type](
    *,
    topic: str | None = None,
    key: Key | UnsetType | None = UNSET,
    version: int = 1,
    type: str | None = None,  # noqa: A002 (as for Event)
    compatibility: str = "FULL",
    format: Format | UnsetType = UNSET,  # noqa: A002
    partitions: int | None = None,
    retention: datetime.timedelta | Literal["forever"] | None = None,
    compact: bool | None = None,
    rows: bool | UnsetType = UNSET,
) -> Callable[[T], T]:
    """Declares a pydantic model or a dataclass as an event class, with the options of `Event`::

        @event_type(key="order_id", format="json")
        class OrderPlaced(BaseModel):
            order_id: str

        event_type(topic="payments")(Payment)  # a class of another package

    The class itself is returned; it only gets the attribute `__event__`. A subclass needs its own declaration, which
    inherits `format`, and `key` with `rows`. `key` is
    the name of an attribute, not an alias. Raises EventDefinitionError for an invalid option, and for a class that the
    format cannot store. docs/reference/handlers.md#models has the rules.
    """

    def declare(cls: Any) -> Any:
        _check_class(cls)
        options = TopicOptions(partitions, retention, compact)
        declaration = build_declaration(
            cls,
            models.list_field_names(cls),
            type,
            topic,
            key,
            version,
            compatibility,
            format,
            options,
            rows=rows,
        )
        if declaration.format == "protobuf":
            raise EventDefinitionError(f"{cls.__name__}: only an Event can be Protobuf; use Avro or JSON for a model")
        previous = cls.__dict__.get("__event__", declaration)
        if previous != declaration:
            raise EventDefinitionError(
                f"{cls.__name__} is already declared with other options, as {previous.type}; declare a subclass"
            )
        cls.__event__ = declaration
        try:
            _check_format(cls)
        except EventDefinitionError:
            del cls.__event__
            raise
        return cls

    return declare


def _check_class(cls: Any) -> None:
    if not models.is_model(cls):
        models.check(cls)  # names pydantic 1
        raise EventDefinitionError(
            f"event_type expected a pydantic model or a dataclass, found {cls!r}; write it above @dataclass, and give "
            "the options of an Event after its base class"
        )
    if models.is_root_model(cls):
        raise EventDefinitionError(f"{cls.__name__}: an event has named fields, found a RootModel; make it a field")
    generic_metadata = getattr(cls, "__pydantic_generic_metadata__", None)
    if generic_metadata["parameters"] if generic_metadata else getattr(cls, "__parameters__", ()):
        raise EventDefinitionError(
            f"{cls.__name__} is generic; declare a pydantic model with its type arguments, such as {cls.__name__}[Order]"
        )


def _check_format(cls: Any) -> None:
    # If the class refers to a later one, the same checks run when it is first used.
    with contextlib.suppress(models.UnresolvedTypeError):
        if cls.__event__.format == "avro":
            avro.codec(cls)
        else:
            json_format.codec(cls)
