"""`Types`: the classes that an annotation allows. A history finds the classes of its values among them."""

from __future__ import annotations

import enum
import functools
import types
import typing
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, NamedTuple, TypeVar

from sixfold_events.classes import instances, models

_WRAPPERS = (typing.Union, types.UnionType, typing.Final, typing.Required, typing.NotRequired)
_COLLECTIONS = (list, tuple, set, frozenset)


class Types:
    """The union of `hints`, without their constraints. A type variable in them stands for `arguments`."""

    def __init__(self, hints: Sequence[Any], arguments: Sequence[Any] = (Any,), *, is_lenient: bool = False) -> None:
        """With `is_lenient`, it accepts any class at any depth."""
        self.classes: set[type] = set()
        self.allows_any = is_lenient
        self._hints = hints
        self._arguments = arguments
        self._key_hints: list[Any] = []
        self._element_hints: list[Any] = []
        """Also the values of mappings, and the arguments of generic records."""
        self._fields: dict[tuple[type, str], Types] = {}
        for hint in hints:
            self._add(hint)

    def _add(self, hint: Any) -> None:
        origin = typing.get_origin(hint) or hint
        arguments = typing.get_args(hint)
        if origin is Annotated or origin in _WRAPPERS:
            for argument in arguments[:1] if origin is Annotated else arguments:
                self._add(argument)
        elif origin is Literal or hint is None:
            self.classes.update(map(type, arguments or [None]))
        elif isinstance(hint, TypeVar):
            for argument in self._arguments:
                self._add(hint.__bound__ or Any if argument is Any or isinstance(argument, TypeVar) else argument)
        elif isinstance(origin, type) and origin not in (Any, object):
            self._add_class(origin, [argument for argument in arguments if argument is not ...])
        elif hasattr(origin, "__supertype__"):  # a NewType
            self._add(origin.__supertype__)
        elif hasattr(origin, "__value__"):  # a `type` statement
            self._add(origin.__value__[arguments] if arguments else origin.__value__)
        else:
            self.allows_any = True

    def _add_class(self, cls: type, arguments: list[Any]) -> None:
        if issubclass(cls, dict) and hasattr(cls, "__total__"):  # a TypedDict, also that of typing_extensions
            cls, arguments = dict, [str, *typing.get_type_hints(cls).values()]
        cls = models.get_plain_type(cls)
        self.classes.add(cls)
        if issubclass(cls, Mapping):
            self._key_hints += arguments[:1] or [Any]
            arguments = arguments[1:]
        if cls in (dict, *_COLLECTIONS) or cls.__module__ == "collections.abc" or _is_generic(cls):
            self._element_hints += arguments or [Any]
        elif cls.__module__.startswith("pydantic") and not instances.is_record(cls):
            self.allows_any = True  # such as NaiveDatetime, which only stands for a check

    @functools.cached_property
    def keys(self) -> Types:
        """The types of the keys of a dict."""
        return Types(self._key_hints, self._arguments, is_lenient=self.allows_any)

    @functools.cached_property
    def elements(self) -> Types:
        """The types of the elements of a collection, or of the values of a dict."""
        return Types(self._element_hints, self._arguments, is_lenient=self.allows_any)

    @functools.cached_property
    def records(self) -> list[type]:
        return list(filter(instances.is_record, self.classes))

    @functools.cached_property
    def enums(self) -> list[type]:
        return [cls for cls in self.classes if issubclass(cls, enum.Enum)]

    @functools.cached_property
    def lenient(self) -> Types:
        return Types(self._hints, self._arguments, is_lenient=True)

    def get_field(self, cls: type, name: str) -> Types:
        """Returns the types of a field of `cls`, which is a record among these types."""
        field = index_fields(cls)[name]
        if not _is_generic(cls):
            return field.types
        if (cls, name) not in self._fields:
            variables = [hint for hint in self._element_hints if isinstance(hint, TypeVar)]
            arguments = [*self._element_hints, *(self._arguments if variables else ())]
            self._fields[cls, name] = Types([field.info.type], arguments)
        return self._fields[cls, name]

    def accepts(self, cls: type) -> bool:
        """As in annotations, an int is a valid float."""
        if self.allows_any or cls in self.classes or (cls is int and float in self.classes):
            return True
        return any(other in cls.__mro__ or _is_abstract_base(other, cls) for other in self.classes)

    def accepts_value(self, value: Any) -> bool:
        """Whether it accepts `value` and its elements. It does not look into records."""
        if not self.accepts(type(value)):
            return False
        if type(value) is dict:
            return all(map(self.keys.accepts_value, value)) and all(map(self.elements.accepts_value, value.values()))
        return type(value) not in _COLLECTIONS or all(map(self.elements.accepts_value, value))


def _is_generic(cls: type) -> bool:
    return bool(getattr(cls, "__parameters__", ()))


def _is_abstract_base(base: type, cls: type) -> bool:
    return base.__module__ == "collections.abc" and cls not in (str, bytes) and issubclass(cls, base)


class FieldTypes(NamedTuple):
    """A field of a record."""

    info: models.FieldInfo
    types: Types


@functools.lru_cache(1024)
def index_fields(cls: Any) -> dict[str, FieldTypes]:
    """Returns the fields of a record by name."""
    return {info.name: FieldTypes(info, Types([info.type])) for info in instances.list_fields(cls)}


@functools.lru_cache(1024)
def get_attribute_types(cls: Any, name: str) -> Types:
    """Returns the types of an attribute that is not in `index_fields`. Only an excluded field has known ones."""
    field = instances.index_excluded_fields(cls).get(name)
    return Types([Any if field is None else field.annotation], is_lenient=True)
