"""Finds a member of a record that its producer has spelled otherwise than the field, whose default would replace it."""

from __future__ import annotations

import functools
from collections.abc import Collection, Sequence
from typing import Any

from sixfold_events.classes import models

_SEPARATORS = str.maketrans("", "", "_-")


def _normalize(name: str) -> str:
    """Returns what all spellings of `name` have in common."""
    return name.translate(_SEPARATORS).lower()


@functools.cache
def index_optional_fields(cls: Any) -> dict[str, Sequence[str]]:
    """Returns the names of each field that has a default, by the result of `_normalize` for those and its attribute."""
    if not models.has_fields(cls):
        return {}
    optional = {
        field.name: models.list_names(field) for field in models.list_fields(cls) if field.get_default or field.factory
    }
    return {_normalize(name): names for attribute, names in optional.items() for name in (attribute, *names)}


@functools.cache
def _list_known_names(cls: Any) -> set[str]:
    names = {name for field in models.list_fields(cls) for name in models.list_names(field)}
    tag_field = getattr(getattr(cls, "__struct_config__", None), "tag_field", None)
    return names.union(models.list_excluded_names(cls), filter(None, [tag_field]))


def find_misspelling(cls: Any, members: Collection[str]) -> str:
    """Describes an unknown one of `members` that differs from a missing field of `cls` only in case, `_` or `-`."""
    optional = index_optional_fields(cls)
    for member in members if optional else ():
        names = () if member in _list_known_names(cls) else optional.get(_normalize(member), ())
        if names and not any(name in members for name in names):
            return (
                f"expected the field {names[0]} of {cls.__name__}, found {member[:100]!r}, whose value its default would "
                "replace; give the field this name or alias. If they differ, declare both"
            )
    return ""
