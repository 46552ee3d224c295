"""Sample events: stored ones for the types that Sixfold's functions consume, generated ones for all others."""

from __future__ import annotations

import datetime
import decimal
import enum
import json
import typing
import uuid
from types import NoneType, UnionType
from typing import Any

from sixfold.catalog import SAMPLES
from sixfold.errors import UsageError
from sixfold_events import Event
from sixfold_events.classes import models
from sixfold_events.errors import EventDataError
from sixfold_events.formats import json_format

_SCALAR_SAMPLES: dict[Any, Any] = {
    bool: True,
    bytes: "Ynl0ZXM=",
    datetime.datetime: "2014-11-12T17:00:00Z",
    datetime.date: "2014-11-12",
    datetime.time: "17:00:00",
    uuid.UUID: "123e4567-e89b-42d3-a456-426614174000",
    datetime.timedelta: "PT1S",
}
_NUMBER_SAMPLES: dict[Any, Any] = {int: 1, float: 1.5, decimal.Decimal: decimal.Decimal(0)}
_PYDANTIC_SAMPLES = {
    "EmailStr": "ada@example.com",
    "AnyUrl": "https://example.com/",
    "AnyHttpUrl": "https://example.com/",
    "HttpUrl": "https://example.com/",
    "NaiveDatetime": "2014-11-12T17:00:00",
}


def build_sample(cls: type[Event]) -> dict[str, Any]:
    """Returns a valid event of type `cls` as JSON values. Raises UsageError if its validation rejects the sample."""
    path = SAMPLES / f"{cls.__event__.type}.json"
    sample: dict[str, Any] = json.loads(path.read_text()) if path.is_file() else _build_fields(cls, ())
    try:
        json_format.convert(cls, sample)
    except EventDataError as error:
        raise UsageError(
            f"cannot generate a valid sample of {cls.__event__.type}: {error}; give the field a default or pydantic's "
            f"examples=[…], or correct this and pass it as the event's data: {json.dumps(sample)}"
        ) from None
    return sample


def _build_fields(cls: type[Any], outer: tuple[type[Any], ...]) -> Any:
    data: dict[str, Any] = {}
    for field in models.list_fields(cls):
        if field.examples:
            data[field.encode_name] = models.to_json_data(field.examples[0])
        elif field.get_default is not None:
            data[field.encode_name] = models.to_json_data(field.get_default())
        else:
            data[field.encode_name] = _build_value(field.type, field.name, (*outer, cls))
    return data["root"] if models.is_root_model(cls) else data


def _build_value(annotated: Any, name: str, outer: tuple[type[Any], ...]) -> Any:
    """Returns a sample JSON value of the type `annotated`, for the field `name`.

    `outer` lists the classes that enclose the field. A list or map of such a class stays empty, to end the recursion.
    """
    hint = typing.get_args(annotated)[0] if typing.get_origin(annotated) is typing.Annotated else annotated
    if isinstance(hint, typing.NewType):
        return _build_value(hint.__supertype__, name, outer)
    if typing.get_args(hint):
        return _build_composite(hint, name, outer)
    if models.has_fields(hint):
        return _build_fields(hint, outer)
    if isinstance(hint, enum.EnumType):
        return next(iter(hint.__members__.values())).value
    if hint in _NUMBER_SAMPLES:
        return models.to_json_data(_build_number(hint, annotated))
    text = f"a {name}".ljust(models.find_constraint(annotated, "min_length") or 0, "x")
    text = text[: models.find_constraint(annotated, "max_length")]
    text = _PYDANTIC_SAMPLES.get(getattr(hint, "__name__", ""), text)
    return hint() if hint in (dict, list) else _SCALAR_SAMPLES.get(models.get_plain_type(hint), text)


def _build_composite(hint: Any, name: str, outer: tuple[type[Any], ...]) -> Any:
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if origin in (typing.Union, UnionType):
        return None if NoneType in arguments else _build_value(arguments[0], name, outer)
    if origin is typing.Literal:
        return models.to_json_data(arguments[0])
    if origin is tuple and ... not in arguments:
        return [_build_value(argument, name, outer) for argument in arguments]
    if origin is not tuple and len(arguments) == 2:
        key = "name" if arguments[0] is str else str(_build_value(arguments[0], name, outer))
        return {} if arguments[1] in outer else {key: _build_value(arguments[1], name, outer)}
    return [] if arguments[0] in outer else [_build_value(arguments[0], name, outer)]


def _build_number(kind: type[Any], annotated: Any) -> Any:
    """Returns a number of the type `kind` within the bounds that `annotated` has."""
    above, at_least, below, at_most = (models.find_constraint(annotated, name) for name in ("gt", "ge", "lt", "le"))
    if at_least is not None or at_most is not None:
        return kind(at_most if at_least is None else at_least)
    if above is not None and below is not None:
        return kind((above + below) / 2)
    if above is not None or below is not None:
        return kind(below - 1 if above is None else above + 1)
    return _NUMBER_SAMPLES[kind]
