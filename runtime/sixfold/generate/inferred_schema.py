"""Describes samples of JSON by an Avro schema, from which `event_class.py` writes a class."""

from __future__ import annotations

import datetime
import re
from collections.abc import Mapping, Sequence
from typing import Any

from sixfold.generate.event_class import to_pascal_case

_NO_KEY = re.compile(r'["\\\x00-\x1f]')
"""msgspec rejects a field whose name has one of these characters. The class omits such a key."""
_FAUST_KEY = "__faust"
"""Faust adds the name of its class to each object. Other producers of the same topic do not."""


def infer_record(samples: Sequence[Mapping[str, Any]], name: str, *, is_nullable: bool = False) -> dict[str, Any]:
    """Returns the schema of a record. A field is optional if a sample lacks it.

    With `is_nullable`, all fields and elements are optional: samples do not show which columns can be NULL.
    """
    fields = []
    keys = dict.fromkeys(key for sample in samples for key in sample)
    for field in (key for key in keys if key != _FAUST_KEY and not _NO_KEY.search(key)):
        values = [sample.get(field) for sample in samples]
        inner_name = name + (to_pascal_case(field) or "Item")
        fields.append({"name": field, "type": _infer_optional(values, inner_name, is_nullable=is_nullable)})
    return {"type": "record", "name": name, "fields": fields}


def _infer_optional(values: Sequence[Any], name: str, *, is_nullable: bool) -> Any:
    value_type = _infer_type([value for value in values if value is not None], name, is_nullable=is_nullable)
    return ["null", value_type] if is_nullable or None in values else value_type


def _infer_type(values: Sequence[Any], name: str, *, is_nullable: bool) -> Any:
    """Infers an Avro type that can hold all JSON `values`. A record type gets `name`."""
    kinds = {type(value) for value in values}
    if kinds == {dict}:
        return infer_record(values, name, is_nullable=is_nullable)
    if kinds == {list}:
        elements = [element for value in values for element in value]
        return {"type": "array", "items": _infer_optional(elements, name, is_nullable=is_nullable)}
    if kinds == {str}:
        return {"type": "long", "logicalType": "timestamp-micros"} if all(map(_is_time, values)) else "string"
    if kinds and kinds <= {int, float}:
        return "double" if float in kinds else "long"
    return "boolean" if kinds == {bool} else {"type": "any"}


def _is_time(text: str) -> bool:
    try:
        return "T" in text and datetime.datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        return False
