"""Selects the class of a JSON object by a field that is a different `Literal` in each class, such as `type`."""

from __future__ import annotations

import enum
import typing
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from sixfold_events.classes import models
from sixfold_events.classes.event import EventDefinitionError
from sixfold_events.errors import EventDataError, OtherTypeError


class Discriminator(NamedTuple):
    """A field whose value names the class of its record."""

    field: str
    """Its name in records."""
    classes: Mapping[Any, Any]
    """By each value of the field."""
    others: Sequence[Discriminator] = ()
    """Further such fields. If one of them names a class, the record is a wrong one of that class."""

    def select(self, data: Any) -> Any:
        """Returns the class of the parsed JSON `data`. Raises EventDataError, and OtherTypeError."""
        tag = data.get(self.field) if isinstance(data, dict) else None
        if not isinstance(tag, str | int):
            tags = ", ".join(map(repr, self.classes))
            raise EventDataError(f"expected one of {tags}, which selects the class, found none", field=self.field)
        for field, classes, _ in (self, *self.others):
            if isinstance(value := data.get(field), str | int) and value in classes:
                return classes[value]
        raise OtherTypeError(str(tag))


def find(classes: Sequence[Any]) -> Discriminator | None:
    """Returns the first field that tells `classes` apart. The `Literal` of a single class only validates."""
    if len(classes) < 2 or not all(map(models.has_fields, classes)):
        return None
    literals = {cls: _index_literals(cls) for cls in classes}
    candidates = []
    for field in literals[classes[0]]:
        if all(field in fields for fields in literals.values()):
            pairs = [(tag, cls) for cls, fields in literals.items() for tag in fields[field]]
            if len(dict(pairs)) == len(pairs):
                candidates.append(Discriminator(field, dict(pairs)))
    return candidates[0]._replace(others=candidates[1:]) if candidates else None


def _index_literals(cls: Any) -> dict[str, list[Any]]:
    """Returns the values of each field of `cls` that is a `Literal`."""
    try:
        fields = models.list_fields(cls)
    except EventDefinitionError:  # a model that only pydantic can read
        return {}
    literals = {}
    for field in fields:
        hint, *_ = typing.get_args(field.type) if typing.get_origin(field.type) is typing.Annotated else [field.type]
        if typing.get_origin(hint) is typing.Literal:
            tags = typing.get_args(hint)
            literals[field.encode_name] = [tag.value if isinstance(tag, enum.Enum) else tag for tag in tags]
    return literals
