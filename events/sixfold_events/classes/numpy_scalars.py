"""Converts NumPy's scalars, such as the result of `numpy.mean`, to Python's. It does not import NumPy.

Codecs call this only after a value was rejected, so other values cost nothing.
"""

from __future__ import annotations

from typing import Any

from sixfold_events.classes import models

_KINDS = frozenset("biufU")
"""The `dtype.kind` of booleans, integers, floats and text. `item()` of a time can be a number without its unit."""


def is_scalar(value: Any) -> bool:
    """Whether `value` is a boolean, a number or a text of NumPy."""
    return type(value).__module__ == "numpy" and getattr(value, "shape", None) == () and value.dtype.kind in _KINDS


def convert[T](value: T) -> T:
    """Returns a copy of `value` with Python's scalars in place of NumPy's; `value` itself if it has none to convert."""
    count = _count_scalars(value)
    if not count:
        return value
    try:
        converted: T = models.replace_leaves(value, lambda leaf: leaf.item() if is_scalar(leaf) else leaf)
    except RecursionError:
        return value
    return converted if _count_scalars(converted) < count else value


def _count_scalars(value: object) -> int:
    return sum(is_scalar(part) for _, part in models.walk_value(value))
