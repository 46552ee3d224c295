"""Evaluates the annotations of a class so that a field never hides a type of the same name, as in `date: date`.

Python evaluates annotations at their first use, and looks into the class first (PEP 649). By then, the name is the
field's slot or default. In an annotation that is text, a field hides a built-in type in the same way.
"""

from __future__ import annotations

import builtins
import inspect
import re
import sys
import types
import typing
from typing import Any

_CLASS_SCOPE = "__classdict__"
"""The variable through which the function `__annotate__` sees the attributes of its class."""
_VALUE_FORMAT = 1


def resolve(cls: type) -> dict[str, Any]:
    """Returns the annotations of `cls` and its bases, with `Annotated`. Raises NameError.

    Corrected annotations are stored in the class, because msgspec reads them there.
    """
    field_names = {*getattr(cls, "__struct_fields__", ()), *getattr(cls, "__dataclass_fields__", ())}
    for base in cls.__mro__:
        if own_names := field_names.intersection(vars(base)):
            scope = {name: value for name, value in vars(base).items() if name not in own_names}
            _evaluate_deferred(base, own_names, scope)
            _evaluate_text(base, own_names, scope)
    return typing.get_type_hints(cls, include_extras=True)


def _evaluate_deferred(cls: type, field_names: set[str], scope: dict[str, Any]) -> None:
    annotate = getattr(cls, "__annotate__", None)
    if not isinstance(annotate, types.FunctionType):
        return
    code = annotate.__code__
    if _CLASS_SCOPE not in code.co_freevars or field_names.isdisjoint(code.co_names + code.co_freevars):
        return
    cells = list(annotate.__closure__ or ())
    cells[code.co_freevars.index(_CLASS_SCOPE)] = types.CellType(scope)
    annotate_without_fields = types.FunctionType(code, annotate.__globals__, closure=tuple(cells))
    cls.__annotations__ = annotate_without_fields(_VALUE_FORMAT)


def _evaluate_text(cls: type, field_names: set[str], scope: dict[str, Any]) -> None:
    hidden_names = field_names.intersection(vars(builtins))
    if not hidden_names:
        return
    module_scope = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    for name, text in inspect.get_annotations(cls).items():
        if isinstance(text, str) and hidden_names.intersection(re.findall(r"(?<![.'\"])\b\w+", text)):
            cls.__annotations__[name] = eval(text, module_scope, scope)  # noqa: S307 (as `typing` does)
