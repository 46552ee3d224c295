"""Finds module-level values that the user's code changes. The workers had them from earlier events; a replay does not."""

from __future__ import annotations

import collections
import functools
import gc
import inspect
import types
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

DEPTH_MAX = 5
_PURE_CACHE = type(functools.cache(len))
"""Its key has all arguments, so it changes no result."""
_BUILT_IN_CONTAINERS = (dict, list, tuple, set, collections.deque)


class _Variable(NamedTuple):
    namespace: dict[str, Any]
    name: str
    contents: list[object]


class GlobalState:
    """Compares the globals that some code names with what they were before it first ran."""

    def __init__(self, is_own: Callable[[str], bool]) -> None:
        """`is_own` says whether the module with a name is the user's. Of a library's objects, only containers and wrappers count."""
        self._is_own = is_own
        self._variables: dict[str, _Variable] = {}

    def add(self, code: types.CodeType, namespace: dict[str, Any]) -> None:
        """Notes the globals that `code` names, also as attributes of the user's modules."""
        values = [namespace.get(name) for name in code.co_names]
        modules = [vars(value) for value in values if inspect.ismodule(value) and self._is_own(value.__name__)]
        for scope in (namespace, *modules):
            for name in scope.keys() & code.co_names:
                qualified_name = f"{scope.get('__name__')}.{name}"
                if qualified_name not in self._variables:
                    self._variables[qualified_name] = _Variable(scope, name, list(self._walk(scope[name], DEPTH_MAX)))

    def list_changed(self) -> Iterator[str]:
        """Yields `MODULE.NAME` of each global that has another object now, or other contents."""
        for qualified_name, variable in self._variables.items():
            contents = list(self._walk(variable.namespace.get(variable.name), DEPTH_MAX))
            if list(map(id, contents)) != list(map(id, variable.contents)):
                yield qualified_name

    def _walk(self, value: object, depth: int) -> Iterator[object]:
        yield value
        for part in self._list_parts(value) if depth else ():
            yield from self._walk(part, depth - 1)

    def _list_parts(self, value: object) -> list[object]:
        """Returns the objects that `value` stores. It calls no method of a container, which could compute them."""
        if isinstance(value, _PURE_CACHE | types.ModuleType):
            return []
        parts: list[object] = []
        if isinstance(value, _BUILT_IN_CONTAINERS):
            parts += gc.get_referents(value)
        if inspect.isfunction(value):
            parts += gc.get_referents(*value.__closure__ or ())
        cls = value if isinstance(value, type) else type(value)
        attributes: Mapping[str, object] = getattr(value, "__dict__", {})
        is_container = isinstance(value, Collection) and not isinstance(value, type)
        if is_container or "__wrapped__" in attributes or self._is_own(cls.__module__):
            parts += [part for name, part in attributes.items() if not name.startswith("__")]
        return parts
