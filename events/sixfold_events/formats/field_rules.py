"""What a reader needs of a value beyond its Avro type: the declared constraints, and the context of its encryption.

These rules are not in the schema, whose text identifies it in a registry. Validators are code, and are not compared.
"""

from __future__ import annotations

import decimal
import types
import typing
from collections.abc import Iterator
from typing import Any

import msgspec

from sixfold_events.classes import models
from sixfold_events.classes.event import Event, get_encrypted_fields
from sixfold_events.formats import avro

_LOWER_BOUNDS = {"gt": ("gt", "ge"), "ge": ("gt", "ge"), "min_length": ("min_length",)}
"""For each constraint: those that can guarantee it."""
_UPPER_BOUNDS = {
    "lt": ("lt", "le"),
    "le": ("lt", "le"),
    **{name: (name,) for name in ("max_length", "max_digits", "decimal_places")},
}
_CONSTRAINTS = (*_LOWER_BOUNDS, *_UPPER_BOUNDS, "multiple_of", "pattern", "tz", "allow_inf_nan", "uuid_version")
_CONFIG_CONSTRAINTS: dict[Any, dict[str, str]] = {
    str: {"str_min_length": "min_length", "str_max_length": "max_length"},
    float: {"allow_inf_nan": "allow_inf_nan"},
}
"""The settings of a pydantic class that constrain all its values of a type."""
_ELEMENTS = "[]"


class Rules(msgspec.Struct, omit_defaults=True):
    """The rules of a value and of its parts."""

    constraints: dict[str, str] = {}
    encryption: dict[str, str] = {}
    """All that a ciphertext is bound to."""
    aliases: tuple[str, ...] = ()
    parts: dict[str, Rules] = {}
    """The fields by their names in records, or the elements."""

    @property
    def is_empty(self) -> bool:
        """Whether each value of the Avro type is accepted."""
        return not self.constraints and not self.encryption and all(part.is_empty for part in self.parts.values())


def describe(cls: type[Event]) -> Rules:
    """Returns the rules of an event class that has an Avro schema."""
    rules = _describe(cls, ())
    encrypted = get_encrypted_fields(cls)
    for info in models.list_fields(cls):
        if info.name in encrypted:
            rules.parts[info.encode_name].encryption = {**encrypted[info.name].context(cls), "sixfold:field": info.name}
    return rules


def _describe(hint: Any, ancestors: tuple[Any, ...]) -> Rules:
    origin = typing.get_origin(hint)
    arguments = [argument for argument in typing.get_args(hint) if argument is not types.NoneType]
    if origin in (typing.Annotated, typing.Union, types.UnionType):
        rules = _describe(arguments[0], ancestors)
        for name in _CONSTRAINTS:
            if (value := models.find_constraint(hint, name)) is not None:
                rules.constraints[name] = str(getattr(value, "pattern", value))
        return rules
    if origin in (list, tuple, dict):
        element_hint = arguments[1] if origin is dict else arguments[0]
        return Rules(parts={_ELEMENTS: _describe(element_hint, ancestors)})
    if not models.has_fields(hint):
        return _describe_scalar(hint, models.get_config(ancestors[-1]))
    rules = Rules()
    for info in () if hint in ancestors else models.list_fields(hint):
        part = _describe(info.type, (*ancestors, hint))
        part.aliases = (*avro.get_aliases(info.type), *info.other_names)
        rules.parts[info.encode_name] = part
    return rules


def _describe_scalar(hint: Any, config: dict[str, Any]) -> Rules:
    if models.get_plain_type(hint) is not hint:
        return Rules(constraints={"type": hint.__name__})
    settings = _CONFIG_CONSTRAINTS.get(hint, {})
    return Rules({name: str(config[setting]) for setting, name in settings.items() if config.get(setting) is not None})


def explain_incompatibilities(reader: Rules | None, writer: Rules | None) -> list[str]:
    """Returns why `reader` can reject values that were written with `writer`. None stands for unknown rules."""
    if reader is None or writer is None:
        return []
    return [reason.removeprefix(".") for reason in _compare(reader, writer, "")]


def _compare(reader: Rules, writer: Rules, path: str) -> Iterator[str]:
    if reader.encryption and writer.encryption and reader.encryption != writer.encryption:
        changed = sorted({name for name, _ in reader.encryption.items() ^ writer.encryption.items()})
        yield (
            f"{path} was encrypted with another context ({', '.join(changed)}), so it cannot be decrypted; keep its "
            "labels, its name and the topic, or use a new field"
        )
    for name, value in reader.constraints.items():
        if not _is_guaranteed(name, value, writer.constraints):
            yield (
                f"{path} must satisfy {name}={value}, which the writer does not guarantee; keep the constraints, and "
                "check the value in the handler"
            )
    for name, part in reader.parts.items():
        written_names = [candidate for candidate in (name, *part.aliases) if candidate in writer.parts]
        if written_names:
            step = name if name == _ELEMENTS else f".{name}"
            yield from _compare(part, writer.parts[written_names[0]], path + step)


def _is_guaranteed(name: str, value: str, written: dict[str, str]) -> bool:
    """Whether each value with the constraints `written` satisfies this one. Bounds that are no numbers must be equal."""
    if written.get(name) == value or (name, value) in (("allow_inf_nan", "True"), ("min_length", "0")):
        return True
    for other in written.keys() & (_LOWER_BOUNDS | _UPPER_BOUNDS).get(name, ()):
        try:
            difference = decimal.Decimal(written[other]) - decimal.Decimal(value)
        except decimal.InvalidOperation:
            continue
        margin = difference if name in _LOWER_BOUNDS else -difference
        if margin > 0 or (margin == 0 and other in (name, "gt", "lt")):
            return True
    return False
