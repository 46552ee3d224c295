"""Converts `on=`, `emits=` and `key_by=`, with the handler's annotations, to classes.

A topic that is given by its name or by a pattern gets a `PlainType`, unless the annotation has event classes for it. The
functions raise EventDefinitionError or ValueError, whose message lacks the name of the function.
"""

from __future__ import annotations

import enum
import functools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, get_args

from sixfold.bus.base import Record
from sixfold.declaration import code_digest, handler_types, topic_patterns
from sixfold.declaration.handler_types import Annotation
from sixfold_events import Event, Tombstone, is_event_class
from sixfold_events.classes import models
from sixfold_events.classes.event import (
    Key,
    format_key,
    get_encrypted_fields,
    is_key_of,
    list_outer_fields,
    list_paths,
    read_path,
)
from sixfold_events.records import keys, plain
from sixfold_events.types.system import ScheduleFired

Classes = tuple[type[Event], ...]


class Inputs(NamedTuple):
    """The fields `on` and `topic_patterns` of a function."""

    classes: Classes
    patterns: tuple[str, ...] = ()


class Broadcast(enum.Enum):
    """The type of `ALL` and `PER_PARTITION`."""

    ALL = "all"
    PER_PARTITION = "per-partition"


class KeyFunction:
    """A function in `key_by=`. It takes the event, or the event and its record, and returns the key."""

    def __init__(self, compute: Callable[..., Any]) -> None:
        self.takes_record = not handler_types.accepts_arguments(compute, 1)
        if self.takes_record and not handler_types.accepts_arguments(compute, 2):
            raise ValueError("key_by=: expected a function that takes (event) or (event, record)")
        if self.takes_record and (mismatch := handler_types.find_mismatch(compute, 1, ["Record"])):
            raise ValueError(f"key_by=: {mismatch}; annotate it as that, or remove it")
        self._compute = compute

    def __call__(self, value: Any, record: Record) -> bytes | None:
        return format_key(self._compute(value, record) if self.takes_record else self._compute(value))

    @functools.cached_property
    def code_digest(self) -> str:
        """Changes with what the function computes."""
        return code_digest.compute_digest(self._compute)

    def __repr__(self) -> str:
        """It is stored with the tables, so it has no address, and is the same in each version of Python."""
        code = getattr(self._compute, "__code__", None)
        if not self.takes_record or code is None:
            return "the result of a function"
        texts = (text for text in code.co_consts if isinstance(text, str) and text != self._compute.__doc__)
        return f"the result of a function of {', '.join((*code.co_names, *map(repr, texts)))}"


NewKey = Key | Broadcast | KeyFunction


def list_items(option: Any) -> tuple[Any, ...]:
    """Returns the items of an option that takes a name, a class, a union, or several of these."""
    is_list = isinstance(option, Iterable) and not isinstance(option, type | str) and not get_args(option)
    return tuple(member for item in (option if is_list else [option]) for member in handler_types.list_members(item))


def _is_name(item: object) -> bool:
    return isinstance(item, str | re.Pattern)


def select_inputs(on: Any, annotation: Annotation, *, is_batch: bool) -> Inputs:
    """Returns what a handler consumes whose first parameter has `annotation`."""
    items = list_items(on)
    names = tuple(dict.fromkeys(topic_patterns.parse(item) for item in items if _is_name(item)))
    classes = tuple(item for item in items if not _is_name(item))
    if not names:
        return Inputs(classes or _list_annotated_classes(annotation))
    if annotation.problem:
        raise ValueError(
            f"the annotation of the handler's first parameter selects the decoding, but has {annotation.problem}; "
            "define or import its types before the handler"
        )
    own_topics = [cls.__event__.topic for cls in classes if is_event_class(cls)]
    members = [hint for hint in annotation.list_hints(is_batch=is_batch) if hint not in (Tombstone, ScheduleFired)]
    hints = tuple(hint for hint in members if not is_event_class(hint) and hint not in (Event, Any, object))
    declared = tuple(dict.fromkeys((*classes, *filter(is_event_class, members))))
    if declared and not hints and any(hint is Event or is_event_class(hint) for hint in members):
        is_default = {*names, *own_topics} == {cls.__event__.topic for cls in declared if is_event_class(cls)}
        return Inputs(declared, () if is_default else tuple(dict.fromkeys((*own_topics, *names))))
    if shared := set(names).intersection(own_topics):
        raise ValueError(f"on= has the topic {min(shared)} and an event class of it; remove one")
    if annotation.constraints:
        raise ValueError(
            f"the annotation of the handler's first parameter has {annotation.constraints[0]!r}, which only the field of "
            "a model can have; take a model, such as a RootModel of pydantic, or check the value in the handler"
        )
    plain_types = tuple(plain.get_type(name, hints or (Any,)) for name in names)
    plain.Reader(plain_types[0])  # checks the types
    has_patterns = any(map(topic_patterns.has_wildcard, names))
    return Inputs((*classes, *plain_types), tuple(dict.fromkeys((*own_topics, *names))) if has_patterns else ())


def _list_annotated_classes(annotation: Annotation) -> Classes:
    members = [member for member in annotation.members if member is not Tombstone]
    if members and all(map(is_event_class, members)):
        return tuple(members)
    others = ", ".join(getattr(member, "__name__", repr(member)) for member in members if not is_event_class(member))
    raise ValueError(
        f"on= is empty, so expected event types as the annotation of the handler's first parameter, found "
        f'{annotation.problem or others or "none"}; name the topic, as in on="orders", define or import the event types '
        "before the handler, or declare a model with event_type(…). If it is a step of a workflow, remove @function"
    )


def select_outputs(emits: Any, replies: Sequence[Any], result: Annotation) -> Classes:
    """Returns the classes of `emits`. Unless it names a topic, those of the handler's `result` are added."""
    items = list_items(emits)
    if any(isinstance(item, re.Pattern) for item in items):
        raise ValueError('emits= takes no regular expression; write a pattern such as "by-country.*"')
    classes = [plain.get_type(topic_patterns.parse(item)) if _is_name(item) else item for item in items]
    if not any(map(_is_name, items)):
        declared = [cls for cls in (*classes, *replies) if isinstance(cls, type)]
        returned = filter(is_event_class, result.members)
        classes += [member for member in returned if not any(issubclass(cls, member) for cls in declared)]
    return tuple(classes)


def select_keys(key_by: Any, consumed: Classes) -> dict[type[Any], NewKey]:
    """Returns the new key of each class that `key_by` names. A single key applies to all `consumed` classes."""
    consumed = tuple(cls for cls in consumed if cls is not ScheduleFired and is_event_class(cls))
    if key_by is None:
        return {}
    if not isinstance(key_by, Mapping):
        return {cls: _parse_key(cls, key_by) for cls in consumed}
    unused = dict(key_by)
    new_keys = {}
    for cls in consumed:
        names = (cls.__event__.topic, *cls.hints) if plain.is_plain(cls) else (cls,)
        if keys_by_name := {name: key_by[name] for name in names if name in key_by}:
            new_keys[cls] = _parse_key(cls, _merge_keys(cls, keys_by_name))
            unused = {name: key for name, key in unused.items() if name not in keys_by_name}
    for name in unused:
        expected = ", ".join(cls.__name__ for cls in consumed) or "none"
        raise ValueError(
            f"key_by= contains {getattr(name, '__name__', repr(name))}, expected a type of on=: {expected}"
        )
    return new_keys


def _merge_keys(cls: Any, keys_by_name: Mapping[Any, Any]) -> Any:
    """The models of one topic can each have a field of their own."""
    first, *others = keys_by_name.values()
    is_complete = (
        not plain.is_plain(cls) or cls.__event__.topic in keys_by_name or keys_by_name.keys() == set(cls.hints)
    )
    if not is_complete or (others and not all(isinstance(key, str) for key in keys_by_name.values())):
        raise ValueError(
            f"key_by=: expected a field for each class of the topic {cls.__name__}, or one key for the topic"
        )
    if all(key == first for key in others):
        return first
    for hint, key in keys_by_name.items():
        _check_fields(hint, key)
    return lambda value: read_path(value, keys_by_name[type(value)])


def _parse_key(cls: Any, key: Any) -> NewKey:
    if isinstance(key, Broadcast):
        return key
    if callable(key):
        return KeyFunction(key)
    for hint in cls.hints if plain.is_plain(cls) else [cls]:
        _check_fields(hint, key)
    checked: Key = key
    return checked


def _check_fields(hint: Any, key: Any) -> None:
    if hint in (bytes, str):
        raise ValueError(
            f"key_by= has {key!r}, but {hint.__name__} has no fields; pass a function, such as lambda value, record: record.key"
        )
    if not models.has_fields(hint):
        if not isinstance(key, str | tuple) or not all(isinstance(path, str) and path for path in list_paths(key)):
            raise ValueError(f"key_by= has {key!r}, expected a field, a tuple of fields, a function or sixfold.ALL")
        return
    if not is_key_of(key, models.list_field_names(hint)):
        raise ValueError(
            f"key_by= has {key!r} for {hint.__name__}, expected sixfold.ALL, a function or one of its fields: "
            f"{', '.join(models.list_field_names(hint)) or 'none'}"
        )
    if is_event_class(hint) and get_encrypted_fields(hint).keys() & list_outer_fields(key):
        raise ValueError(
            f"key_by= has the encrypted field {hint.__name__}.{key}, but a record's key is never encrypted; choose "
            "another field"
        )
    try:
        keys.resolve_fields(hint, key)
    except TypeError as error:
        raise ValueError(f"key_by=: {error}") from None
