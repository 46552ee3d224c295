"""Finds module-level values that the user's code changes. The workers had them from earlier events; a replay does not."""

from __future__ import annotations

import collections
import functools
import gc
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
        values: list[Any] = [namespace.get(name) for name in code.co_names]
        modules = [vars(value) for value in values if type(value) is types.ModuleType and self._is_own(value.__name__)]
        for scope in (namespace, *modules):
            for name in scope.keys() & code.co_names:
                qualified_name = f"{scope.get('__name__')}.{name}"
                if qualified_name not in self._variables:
                    self._variables[qualified_name] = _Variable(scope, name, self._list_contents(scope[name]))

    def list_changed(self) -> Iterator[str]:
        """Yields `MODULE.NAME` of each global that has another object now, or other contents."""
        for qualified_name, variable in self._variables.items():
            contents = self._list_contents(variable.namespace.get(variable.name))
            if list(map(id, contents)) != list(map(id, variable.contents)):
                yield qualified_name

    def _list_contents(self, value: object) -> list[object]:
        """Returns `value` and the objects within it, level by level."""
        contents = [value]
        level = [value]
        visited: set[int] = set()
        for _ in range(DEPTH_MAX):
            parents = {id(parent): parent for parent in level if id(parent) not in visited}
            visited.update(parents)
            level = [part for parent in parents.values() for part in self._list_parts(parent)]
            contents += level
        return contents

    def _list_parts(self, value: Any) -> list[object]:
        """Returns the objects that `value` stores. It avoids its methods and `isinstance`, which load a lazy object."""
        cls = type(value)
        if issubclass(cls, _PURE_CACHE | types.ModuleType):
            return []
        parts: list[object] = []
        if issubclass(cls, _BUILT_IN_CONTAINERS):
            parts += gc.get_referents(value)
        if cls is types.FunctionType:
            parts += gc.get_referents(*value.__closure__ or ())
        attributes: Mapping[str, object] = getattr(value, "__dict__", {})
        module = value.__module__ if issubclass(cls, type) else cls.__module__
        if issubclass(cls, Collection) or "__wrapped__" in attributes or self._is_own(module):
            parts += [part for name, part in attributes.items() if not name.startswith("__")]
        return parts
