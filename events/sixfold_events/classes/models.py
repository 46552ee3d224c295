"""The adapter for models: dataclasses and pydantic models, as events, as fields and as table rows.

`list_fields` describes the fields of each kind of class, for all codecs.

The codecs work with msgspec. This module converts a model from and to plain data, and reports failed validation as
`msgspec.ValidationError`. It imports pydantic only after it has seen a pydantic class.

A model can be changed after its validation, and its validators can change a value again. So a codec decodes each model
that it encodes, and rejects it if the result differs (`check_unchanged`), unless `round_trip.py` proves it equal.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import dataclasses
import datetime
import dis
import enum
import functools
import inspect
import operator
import re
import types
import typing
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Annotated, Any, NamedTuple, TypeVar

import msgspec

from sixfold_events.classes import type_hints
from sixfold_events.classes.event import EventDefinitionError, Field

ERRORS_MAX = 5
"""Number of validation errors that a message lists."""
NO_TIME_ZONE = 'has no time zone; add one, or declare the event with format="json"'
_PYDANTIC_VERSION_MIN = (2, 11)
_PLAIN_TYPES: dict[str, type] = {
    "AnyUrl": str,
    "EmailStr": str,
    "AwareDatetime": datetime.datetime,
    "PastDatetime": datetime.datetime,
    "FutureDatetime": datetime.datetime,
    "PastDate": datetime.date,
    "FutureDate": datetime.date,
}
"""Types of pydantic that only restrict a plain type."""


_TRANSFORMATIONS = (
    *("function", "serialization", "serialization_exclude", "computed_fields", "post_init", "custom_init"),
    *("to_lower", "to_upper", "strip_whitespace", "str_to_lower", "str_to_upper", "str_strip_whitespace"),
)
"""Keys of pydantic's core schema and of its configuration."""
_JSON_SCALARS = frozenset({type(None), bool, int, float, str})
_SCALARS = _JSON_SCALARS | {bytes}


def _cache[T](function: Callable[[Any], T]) -> Callable[[Any], T]:
    """`functools.cache` for a function of a class. To mypy, a class is not `Hashable`."""
    return functools.cache(function)


class UnresolvedTypeError(EventDefinitionError):
    """An annotation of a model names a type that is not defined, or not yet."""


@dataclasses.dataclass(frozen=True)
class FieldInfo:
    """A field of a user's class."""

    name: str
    encode_name: str
    """The name in records. For pydantic, it is the name that validation reads."""
    type: Any
    """With all annotations."""
    get_default: Callable[[], Any] | None
    """None if the field is required, or if its default depends on other fields."""
    factory: Callable[..., Any] | None = None
    """The `default_factory`, unless it is a built-in type such as `list`."""
    other_names: tuple[str, ...] = ()
    """Further names that pydantic's validation reads."""
    examples: Sequence[Any] = ()

    @functools.cached_property
    def has_computed_default(self) -> bool:
        """Whether the default can differ between two calls or processes, as a new id or the time does."""
        if self.factory is None:
            return False
        if self.get_default is None:
            return True
        if has_fields(self.factory) and any(field.has_computed_default for field in list_fields(self.factory)):
            return True
        first = self.get_default()
        second = self.get_default()
        if first is second:  # Python has only one object for a small number, such as the current hour
            return _has_calls(self.factory)
        return _is_computed(first, second)


def _has_calls(factory: Callable[..., Any]) -> bool:
    if not isinstance(factory, types.FunctionType):
        return True
    return any(instruction.opname.startswith("CALL") for instruction in dis.get_instructions(factory))


def _is_computed(first: Any, second: Any) -> bool:
    """Compares two results of a factory. An equal time, number or text is computed too if it is a new object."""
    if first is second:
        return False
    first_parts = _index_parts(first)
    second_parts = _index_parts(second)
    if first_parts and first_parts.keys() == second_parts.keys():
        return any(map(_is_computed, first_parts.values(), second_parts.values()))
    return first != second or isinstance(first, datetime.date | datetime.time | int | float | str | bytes)


def is_pydantic(hint: Any) -> bool:
    """Whether `hint` is a model or a dataclass of pydantic 2."""
    return isinstance(hint, type) and "__pydantic_validator__" in hint.__dict__


def is_model(hint: Any) -> bool:
    """Whether `hint` is a dataclass or a pydantic model."""
    return is_pydantic(hint) or (isinstance(hint, type) and dataclasses.is_dataclass(hint))


def is_root_model(hint: Any) -> bool:
    """Whether `hint` is a `RootModel`, which stands for a single value."""
    return bool(getattr(hint, "__pydantic_root_model__", False))


def has_fields(hint: Any) -> bool:
    """Whether `hint` is a Struct or a model."""
    return isinstance(hint, msgspec.StructMeta) or is_model(hint)


_class_has_fields = _cache(has_fields)


@_cache
def has_models(cls: Any) -> bool:
    """Whether `cls` is a model, or has one in a field at any depth."""
    return contains_model(cls)


def contains_model(hint: Any) -> bool:
    """As `has_models`, for any type."""
    parts = list(_walk(hint))  # all, so that each class has resolved annotations before msgspec reads them
    return any(is_model(typing.get_origin(part.hint) or part.hint) for part in parts)


def has_pydantic(hint: Any) -> bool:
    """Whether the type `hint` is or contains a class of pydantic, of any version."""
    return any(is_pydantic(part.hint) or "BaseModel" in _list_pydantic_bases(part.hint) for part in _walk(hint))


def has_validators(hint: Any) -> bool:
    """Whether creating a value of the type `hint` can run code of its author."""
    return any(is_pydantic(part.hint) or hasattr(part.hint, "__post_init__") for part in _walk(hint))


@_cache
def may_change_values(cls: Any) -> bool:
    """Whether the JSON of an instance can differ in content from the JSON that it was read from, if nobody changes it."""
    if is_pydantic(cls):
        return _has_transformation(cls.__pydantic_core_schema__)
    return has_validators(cls) or has_factories(cls)


@_cache
def list_untracked_fields(cls: Any) -> list[FieldInfo]:
    """Returns the fields whose default cannot be told from an assignment of it. A dataclass keeps a plain one in the class."""
    config = getattr(cls, "__struct_config__", None) or getattr(cls, "__dataclass_params__", None)
    if config is None or config.frozen or getattr(config, "omit_defaults", False) or is_pydantic(cls):
        return []
    fields = [field for field in list_fields(cls) if field.get_default]
    return [field for field in fields if field.name in list_slots(cls) or not hasattr(cls, field.name)]


@_cache
def has_untracked_fields(cls: Any) -> bool:
    """Whether `cls`, or a class within it, has such fields."""
    return not is_pydantic(cls) and any(
        list_untracked_fields(part.hint) for part in _walk(cls) if has_fields(part.hint)
    )


def _has_transformation(schema: Any) -> bool:
    """Whether a part of pydantic's core schema runs user code, edits text, or renames or excludes a field."""
    if isinstance(schema, list | tuple):
        return any(map(_has_transformation, schema))
    if not isinstance(schema, dict):
        return False
    if isinstance(schema.get("type"), str):  # otherwise its keys are the names of fields
        is_renamed = schema.get("serialization_alias") not in (None, schema.get("validation_alias"))
        has_factory = getattr(schema.get("default_factory", list), "__module__", "") != "builtins"
        settings = {**schema, **schema.get("config", {})}
        if is_renamed or has_factory or any(map(settings.get, _TRANSFORMATIONS)):
            return True
    return any(map(_has_transformation, schema.values()))


def has_aliases(hint: Any) -> bool:
    """Whether a field at any depth of the type `hint` has former names."""
    return any(isinstance(part.hint, Field) and part.hint.aliases for part in _walk(hint))


def reads_any_field(cls: Any) -> bool:
    """Whether a class of pydantic can read members that are not named after its fields."""
    return has_own_parser(cls) or get_config(cls).get("extra") == "allow"


def has_own_parser(cls: Any) -> bool:
    """Whether a class of pydantic can take the value of a field from a member with another name."""
    if not is_pydantic(cls):
        return False
    has_parser = any(item.info.mode != "after" for item in cls.__pydantic_decorators__.model_validators.values())
    has_paths = any("AliasPath(" in repr(field.validation_alias) for field in cls.__pydantic_fields__.values())
    return has_parser or has_paths or getattr(cls, "__pydantic_custom_init__", False) or is_root_model(cls)


def has_typed_dicts(hint: Any) -> bool:
    """Whether the type `hint` is a `TypedDict`, or a container of them."""
    return any(hasattr(part.hint, "__total__") for part in _walk(hint) if not part.field)


def has_factories(hint: Any) -> bool:
    """Whether a field at any depth of the type `hint` has a `FieldInfo.factory`."""
    return bool(list_fields_with_factories(hint))


def list_fields_with_factories(hint: Any) -> list[FieldInfo]:
    """Returns the fields at any depth of the type `hint` that have a `FieldInfo.factory`."""
    return [field for part in _walk(hint) for field in list_declared_fields(part.hint) if field.factory]


def get_name(cls: type) -> str:
    """The name of `cls` as an identifier: `Page_Order` for `Page[Order]`."""
    return re.sub(r"\W+", "_", cls.__name__.rstrip("]"))


def get_config(cls: type) -> dict[str, Any]:
    """The configuration of a pydantic class; empty for other classes."""
    name = "__pydantic_config__" if dataclasses.is_dataclass(cls) else "model_config"
    return getattr(cls, name, {}) if is_pydantic(cls) else {}


def get_plain_type(hint: Any) -> Any:
    """Returns `str` for pydantic's `EmailStr`, and so on. Returns other types unchanged."""
    return next((_PLAIN_TYPES[name] for name in _list_pydantic_bases(hint) if name in _PLAIN_TYPES), hint)


def find_constraint(hint: Any, name: str) -> Any:
    """Returns a constraint such as `gt` or `max_digits` of the type `Annotated[…]`; None if it has none."""
    for metadata in getattr(hint, "__metadata__", ()):
        for constraint in getattr(metadata, "metadata", None) or [metadata]:
            if (value := getattr(constraint, name, None)) is not None:
                return value
    return None


def allows_none(hint: Any) -> bool:
    """Whether None may be a value of the type `hint`."""
    return any(part.hint in (Any, None, type(None)) for part in _walk(hint) if not part.field)


def _list_pydantic_bases(hint: Any) -> list[str]:
    bases = hint.__mro__ if isinstance(hint, type) else ()
    return [base.__name__ for base in bases if base.__module__.startswith("pydantic.")]


def list_field_names(cls: Any) -> tuple[str, ...]:
    """The names of the fields that records of `cls` have. Unlike `list_fields`, it resolves no annotation."""
    if is_pydantic(cls):
        return tuple(name for name, field in cls.__pydantic_fields__.items() if not field.exclude)
    if is_model(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    return tuple(cls.__struct_fields__)


@_cache
def list_fields(cls: Any) -> tuple[FieldInfo, ...]:
    """The fields of a Struct or a model, without computed and excluded ones. Raises UnresolvedTypeError."""
    if is_pydantic(cls):
        return _list_pydantic_fields(cls)
    try:
        hints = type_hints.resolve(cls)
    except NameError as error:
        raise UnresolvedTypeError(f"{cls.__name__}: {error}; define this type at the top level of a module") from None
    fields: Sequence[Any] = dataclasses.fields(cls) if is_model(cls) else msgspec.structs.fields(cls)
    return tuple(_describe_field(field, hints[field.name]) for field in fields)


def _describe_field(field: Any, hint: Any) -> FieldInfo:
    encode_name = getattr(field, "encode_name", field.name)
    missing = dataclasses.MISSING if isinstance(field, dataclasses.Field) else msgspec.NODEFAULT
    if field.default_factory is not missing:
        return FieldInfo(field.name, encode_name, hint, field.default_factory, _get_own_factory(field))
    return FieldInfo(field.name, encode_name, hint, None if field.default is missing else lambda: field.default)


def _get_own_factory(field: Any) -> Any:
    factory = field.default_factory
    cls = typing.get_origin(factory) or factory
    return None if isinstance(cls, type) and cls.__module__ == "builtins" else factory


def list_declared_fields(cls: Any) -> tuple[FieldInfo, ...]:
    """As `list_fields`, for any type. Named tuples, typed dicts and classes of attrs have fields without defaults."""
    if has_fields(cls):
        return list_fields(cls)
    if not isinstance(cls, type):
        return ()
    is_named_tuple = issubclass(cls, tuple) and hasattr(cls, "_fields")
    if not is_named_tuple and not hasattr(cls, "__total__") and not hasattr(cls, "__attrs_attrs__"):
        return ()
    hints = {}
    with contextlib.suppress(NameError):
        hints = type_hints.resolve(cls)
    names = getattr(cls, "_fields", hints)
    return tuple(FieldInfo(name, name, hints.get(name, Any), None) for name in names)


def _list_pydantic_fields(cls: Any) -> tuple[FieldInfo, ...]:
    import pydantic

    if tuple(map(int, pydantic.VERSION.split(".")[:2])) < _PYDANTIC_VERSION_MIN:
        raise EventDefinitionError(f"{cls.__name__}: expected pydantic 2.11 or newer, found {pydantic.VERSION}")
    try:
        cls.__pydantic_validator__.title  # noqa: B018 (completes a model with forward references)
    except pydantic.PydanticUserError as error:
        raise UnresolvedTypeError(error.message) from None
    fields = []
    for name, field in cls.__pydantic_fields__.items():
        if field.exclude:
            continue
        names = list_accepted_names(name, field, get_config(cls)) or [name]
        has_default = not field.is_required() and not field.default_factory_takes_validated_data
        fields.append(
            FieldInfo(
                name,
                names[0],
                Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation,
                functools.partial(field.get_default, call_default_factory=True) if has_default else None,
                _get_own_factory(field),
                tuple(names[1:]),
                field.examples or (),
            )
        )
    return tuple(fields)


def list_accepted_names(name: str, field: Any, config: dict[str, Any]) -> list[str]:
    """Returns the names under which pydantic reads its field `name`."""
    alias = field.validation_alias
    if alias is None or config.get("validate_by_alias") is False:
        return [name]
    names = [choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)]
    is_name_accepted = config.get("validate_by_name") or config.get("populate_by_name")
    return [*names, name] if is_name_accepted and name not in names else names


def list_names(field: FieldInfo) -> list[str]:
    """Returns the names that `field` can have in records, the current one first."""
    hints = (field.type, *typing.get_args(field.type))
    options = [item for hint in hints for item in getattr(hint, "__metadata__", ()) if isinstance(item, Field)]
    return [field.encode_name, *field.other_names, *(alias for option in options for alias in option.aliases)]


def list_excluded_names(cls: Any) -> list[str]:
    """Returns the names under which pydantic reads the fields that it does not write."""
    fields = cls.__pydantic_fields__.items() if is_pydantic(cls) else ()
    return [
        alias for name, field in fields if field.exclude for alias in list_accepted_names(name, field, get_config(cls))
    ]


class _Part(NamedTuple):
    """A type within another type."""

    hint: Any
    field: str = ""
    """`CLASS.FIELD` of the innermost field that has it; empty if it is in no field."""
    in_pydantic: bool = False
    """Whether pydantic validates it, because an enclosing class is pydantic's."""


def _walk(hint: Any) -> Iterator[_Part]:
    """Yields `hint` and all types within it."""
    pending = [_Part(hint)]
    visited = set()
    while pending:
        part = pending.pop()
        yield part
        if part.hint is str or part.hint is int:
            continue  # most parts; each command walks all event classes at its start
        cls = typing.get_origin(part.hint) or part.hint
        inner_hints = list(typing.get_args(part.hint))
        if (id(cls), part.in_pydantic) not in visited:
            visited.add((id(cls), part.in_pydantic))
            if fields := list_declared_fields(cls):
                in_pydantic = part.in_pydantic or is_pydantic(cls)
                pending += [_Part(field.type, f"{cls.__name__}.{field.name}", in_pydantic) for field in fields]
            elif not isinstance(cls, type):  # a NewType or a `type` statement
                inner_hints += [getattr(cls, name) for name in ("__supertype__", "__value__") if hasattr(cls, name)]
        pending += [part._replace(hint=inner_hint) for inner_hint in inner_hints]


def list_types(hint: Any) -> list[Any]:
    """Returns `hint` and all types within it."""
    return [part.hint for part in _walk(hint)]


def contains(hint: Any, *classes: type) -> bool:
    """Whether the type `hint` is one of `classes`, or has one at any depth."""
    return any(get_plain_type(part.hint) in classes for part in _walk(hint))


def _may_contain(hint: Any, is_match: Callable[[Any], bool]) -> bool:
    """Whether a valid value of the type `hint` can be or contain an object whose class satisfies `is_match`."""
    for part in _walk(hint):
        cls = typing.get_origin(part.hint) or part.hint
        is_untyped_container = _is_container(cls) and not typing.get_args(part.hint)
        if cls is Any or cls is object or isinstance(cls, TypeVar) or is_untyped_container:
            return True
        if isinstance(cls, type) and is_match(cls):  # a constraint such as `Gt(0)` is an instance of a dataclass
            return True
    return False


def _is_container(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, Collection) and not issubclass(hint, str | bytes)


def find_encrypted_field(hint: Any) -> str:
    """Returns `CLASS.FIELD` of an encrypted field at any depth of the type `hint`; empty if there is none."""
    for part in _walk(hint):
        if isinstance(part.hint, Field) and part.hint.encrypted:
            return part.field or "value"
    return ""


find_encrypted_class_field = _cache(find_encrypted_field)
"""The same for a class, with a cache."""


def find_undecodable_collection(hint: Any) -> str:
    """Returns the name of a class of `collections` in the type `hint` that msgspec cannot decode; empty if there is none."""
    for part in _walk(hint):
        cls = typing.get_origin(part.hint) or part.hint
        name: str = getattr(cls, "__name__", "")
        if name and not part.in_pydantic and cls is vars(collections).get(name):
            return name
    return ""


def find_encrypted_value(value: Any) -> str:
    """As `find_encrypted_field`, for the classes of `value` and its parts. So it also looks behind `Any`."""
    for _, part in walk_value(value):
        if isinstance(part, msgspec.Struct):
            with contextlib.suppress(TypeError):  # a class with invalid annotations is no event
                if name := find_encrypted_class_field(type(part)):
                    return name
    return ""


def check_no_plaintext(value: Any) -> None:
    """Raises msgspec.ValidationError if `value` or a part of it has an encrypted field."""
    if name := find_encrypted_value(value):
        raise msgspec.ValidationError(describe_plaintext(name))


def check_no_secrets(value: Any) -> None:
    """Raises msgspec.ValidationError if a part of `value` is a secret, which pydantic writes as asterisks."""
    for location, part in walk_value(value):
        if type(part) not in _SCALARS and "_SecretBase" in _list_pydantic_bases(type(part)):
            raise msgspec.ValidationError(
                f"a secret would be written as asterisks; exclude the field, or declare it as str - at `${format_path(location)}`"
            )


def describe_plaintext(field_name: str) -> str:
    """Returns the reason why a value with this encrypted field is not stored."""
    return f"it would hold the encrypted field {field_name} as plaintext; use a type without this field"


def walk_value(value: Any) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yields `value` and the objects within it, except for texts and integers, each once and after its location."""
    pending: list[tuple[tuple[Any, ...], Any]] = [((), value)]
    visited = set()
    while pending:
        location, value = pending.pop()
        yield location, value
        for step, part in _index_parts(value).items():
            if type(part) is not str and type(part) is not int and id(part) not in visited:
                visited.add(id(part))
                pending.append(((*location, step), part))


def _index_parts(value: Any) -> dict[Any, Any]:
    """Returns the fields or elements of `value` by name, key or index. Keys that can have fields are parts too."""
    cls: Any = type(value)
    if cls in _SCALARS:
        return {}
    if names := _list_part_names(cls):
        return {name: getattr(value, name, None) for name in names}
    if isinstance(value, dict):
        return {**value, **{("key", index): key for index, key in enumerate(value) if type(key) not in _SCALARS}}
    if isinstance(value, list | tuple | set | frozenset):
        return dict(enumerate(value))
    return {}


@_cache
def _list_part_names(cls: Any) -> tuple[str, ...]:
    if has_fields(cls):
        return list_field_names(cls)
    return tuple(field.name for field in getattr(cls, "__attrs_attrs__", ()))


def check(hint: Any) -> None:
    """Raises EventDefinitionError if the type `hint` has a model that would be stored or validated incompletely."""
    for part in _walk(hint):
        bases = _list_pydantic_bases(part.hint)
        path = part.field or getattr(part.hint, "__name__", "")
        if ("BaseModel" in bases or hasattr(part.hint, "__pydantic_model__")) and not is_pydantic(part.hint):
            raise EventDefinitionError(f"{path}: expected a model of pydantic 2, found one of pydantic 1; migrate it")
        if "_SecretBase" in bases or "_SecretBase" in _list_pydantic_bases(typing.get_origin(part.hint)):
            raise EventDefinitionError(
                f"{path}: a secret would be stored as asterisks; exclude the field, declare it as str, or use an "
                "encrypted field of an Event"
            )
        if part.field and not part.in_pydantic and is_pydantic(part.hint) and "BaseModel" not in bases:
            raise EventDefinitionError(
                f"{path}: the pydantic dataclass {part.hint.__name__} is validated only inside another class of "
                "pydantic; make it a BaseModel"
            )
        if get_config(part.hint).get("table"):
            raise EventDefinitionError(
                f"{path}: SQLModel does not validate a class with table=True, and its relationships would be lost; "
                f"use a base model of {part.hint.__name__} without table=True"
            )
        if is_model(part.hint):
            _check_model(part.hint)


def _check_model(cls: Any) -> None:
    for name, field in cls.__pydantic_fields__.items() if is_pydantic(cls) else ():
        if field.exclude and field.is_required():
            raise EventDefinitionError(
                f"{cls.__name__}.{name}: an excluded field is not stored, so it needs a default; add one"
            )
        if not field.exclude and not list_accepted_names(name, field, get_config(cls)):
            raise EventDefinitionError(
                f"{cls.__name__}.{name}: an AliasPath cannot be written; add validate_by_name=True to the model's config"
            )
    has_alias_generator = get_config(cls).get("alias_generator") is not None
    for part in _walk(cls):
        if isinstance(part.hint, Field) and part.hint.encrypted:
            raise EventDefinitionError(
                f"{part.field}: only an Event has encrypted fields; make the model the type of such a field"
            )
        if has_alias_generator and is_model(part.hint) and not is_pydantic(part.hint):
            raise EventDefinitionError(
                f"{part.field}: the alias_generator of {cls.__name__} would rename the fields of a plain dataclass; "
                f"make {part.hint.__name__} a class of pydantic"
            )


def snapshot(event: object) -> Any:
    """Returns a copy of `event` that later changes do not reach; `event` itself if nothing in it can change."""
    if _is_immutable(type(event)):
        return event
    return copy.deepcopy(event) if has_models(type(event)) else _copy_containers(event)


@_cache
def _is_immutable(cls: Any) -> bool:
    def is_mutable(kind: Any) -> bool:
        is_frozen = not isinstance(kind, msgspec.StructMeta) or kind.__struct_config__.frozen
        return is_model(kind) or _is_container(kind) or not is_frozen

    return not _may_contain(cls, is_mutable)


def _copy_containers(value: Any) -> Any:
    """Does the same as `copy.deepcopy` for Structs and built-in containers, but faster."""
    if type(value) in _SCALARS:
        return value
    if isinstance(value, list):
        return [item if type(item) in _SCALARS else _copy_containers(item) for item in value]
    if isinstance(value, dict):
        return {key: _copy_containers(item) for key, item in value.items()}
    if type(value) is tuple:
        return tuple(map(_copy_containers, value))
    if not isinstance(value, msgspec.Struct):
        is_mutable = isinstance(value, set | bytearray | tuple) or _list_part_names(type(value))
        return copy.deepcopy(value) if is_mutable else value
    copied = copy.copy(value)
    for name in value.__struct_fields__:
        msgspec.structs.force_setattr(copied, name, _copy_containers(getattr(value, name)))
    return copied


def replace_leaves(value: Any, replace: Callable[[Any], Any]) -> Any:
    """Returns a copy of `value` in which each part without fields or elements is `replace(part)`. Nothing is validated."""
    cls: Any = type(value)
    if cls in (list, tuple, set, frozenset):
        return cls(replace_leaves(item, replace) for item in value)
    if cls is dict:
        return {replace_leaves(key, replace): replace_leaves(item, replace) for key, item in value.items()}
    if isinstance(value, tuple) and hasattr(cls, "_make"):
        return cls._make(replace_leaves(item, replace) for item in value)
    if not has_fields(cls):
        return replace(value)
    copied = copy.copy(value)
    set_field = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
    for name in list_field_names(cls):
        set_field(copied, name, replace_leaves(getattr(value, name), replace))
    return copied


def get_values(value: Any) -> dict[str, Any]:
    """The field values of a Struct or a model, by their names in records, with pydantic's extra fields."""
    values = {field.encode_name: getattr(value, field.name) for field in list_fields(type(value))}
    return {**values, **(getattr(value, "__pydantic_extra__", None) or {})}


def get_other_attributes(value: Any) -> dict[str, Any]:
    """The attributes of a Struct or a model that are not stored: all but its fields and its cached properties."""
    slots, ignored = _list_attribute_names(type(value))
    names = (*slots, *getattr(value, "__dict__", ()), *(getattr(value, "__pydantic_private__", None) or ()))
    if ignored.issuperset(names):
        return {}
    return {name: getattr(value, name, None) for name in names if name not in ignored and not name.startswith("__")}


def list_slots(cls: Any) -> list[str]:
    """Returns the names in the `__slots__` of `cls` and its bases, without special ones."""
    slots, _ = _list_attribute_names(cls)
    return slots


@_cache
def _list_attribute_names(cls: Any) -> tuple[list[str], set[str]]:
    """Returns the names of the slots of `cls`, and those of its fields and cached properties."""
    members = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()}
    slots = [name for name, member in members.items() if isinstance(member, types.MemberDescriptorType)]
    slots = [name for name in slots if not name.startswith("__")]
    cached = [name for name, member in members.items() if isinstance(member, functools.cached_property)]
    return slots, {*cached, *(cls.__pydantic_fields__ if is_pydantic(cls) else list_field_names(cls))}


def to_typed_data(value: Any, builtin_types: Iterable[type]) -> Any:
    """Converts `value` to dicts, lists and scalars, without pydantic's serializers. Keeps `builtin_types`."""
    if type(value) in _JSON_SCALARS:
        return value
    if isinstance(value, list | tuple):
        return [part if type(part) in _JSON_SCALARS else to_typed_data(part, builtin_types) for part in value]
    if isinstance(value, msgspec.Struct) and _is_complete_in_msgspec(type(value)):
        return msgspec.to_builtins(value, builtin_types=builtin_types)
    if is_root_model(value):
        return to_typed_data(value.root, builtin_types)
    if _class_has_fields(type(value)):
        value = get_values(value)
    if isinstance(value, dict):
        return {
            name: part if type(part) in _JSON_SCALARS else to_typed_data(part, builtin_types)
            for name, part in value.items()
        }
    return msgspec.to_builtins(value, builtin_types=builtin_types, enc_hook=str)


@_cache
def _is_complete_in_msgspec(cls: Any) -> bool:
    return not has_models(cls) and not omits_defaults(cls)


def omits_defaults(hint: Any) -> bool:
    """Whether the type `hint` is or contains a Struct with `omit_defaults`."""
    structs = [part.hint for part in _walk(hint) if isinstance(part.hint, msgspec.StructMeta)]
    return any(struct.__struct_config__.omit_defaults for struct in structs)


def to_json_data(value: Any, *, str_keys: bool = False) -> Any:
    """Converts `value` to JSON types, as in a JSON record. Raises TypeError or ValueError if that is impossible."""
    return msgspec.to_builtins(dump(value), str_keys=str_keys, enc_hook=enc_hook)


def dump(value: Any, *, by_name: bool = False) -> Any:
    """Prepares `value` for an encoder of msgspec with `enc_hook`. Each value that can contain a model needs this."""
    pending = [value]
    visited = set()
    while pending:
        part = pending.pop()
        cls: Any = type(part)
        if cls in _SCALARS or id(part) in visited:
            continue
        visited.add(id(part))
        if _has_class_defaults(cls) and hasattr(part, "__dict__"):
            _store_defaults(part)
        names = _list_fields_with_dataclasses(cls)
        pending += _index_parts(part).values() if names is None else [getattr(part, name, None) for name in names]
    return _dump_pydantic(value, by_name=by_name)


@_cache
def _has_class_defaults(cls: type) -> bool:
    """Whether `cls` is a dataclass that has a field's default as an attribute."""
    return dataclasses.is_dataclass(cls) and any(hasattr(cls, field.name) for field in dataclasses.fields(cls))


@_cache
def _list_fields_with_dataclasses(cls: type) -> list[str] | None:
    """Returns the fields of a model that can contain a dataclass. None for other classes, and if that is unknown."""
    if not is_model(cls):
        return None
    try:
        return [field.name for field in list_fields(cls) if _may_contain(field.type, dataclasses.is_dataclass)]
    except Exception:  # behind `Any`, a class can have annotations that only a type checker resolves
        return None


def _store_defaults(instance: Any) -> None:
    """msgspec encodes only the attributes of the instance, and its decoders leave a default in the class."""
    cls = type(instance)
    for name in _list_part_names(cls):
        if name not in vars(instance):
            default = inspect.getattr_static(cls, name, dataclasses.MISSING)
            if default is not dataclasses.MISSING and not inspect.isdatadescriptor(default):
                vars(instance)[name] = default


def _dump_pydantic(value: Any, *, by_name: bool) -> Any:
    """msgspec would take pydantic's dataclasses for plain ones, and not call `enc_hook`."""
    if type(value) is list or type(value) is tuple:
        return [_dump_pydantic(element, by_name=by_name) for element in value]
    if type(value) is dict:
        return {name: _dump_pydantic(element, by_name=by_name) for name, element in value.items()}
    return enc_hook(value, by_name=by_name) if is_pydantic(type(value)) else value


def enc_hook(value: Any, *, by_name: bool = False) -> Any:
    """Converts a pydantic model to JSON types; without aliases if `by_name`. Raises TypeError for other objects."""
    if not is_pydantic(type(value)):
        raise TypeError(f"objects of the type {type(value).__name__} are not supported")
    # Not by pydantic's aliases for serialization, which validation may not read. Reading back replaces the warnings.
    data = value.__pydantic_serializer__.to_python(value, mode="json", by_alias=False, round_trip=True, warnings=False)
    return _rename(data, value) if not by_name and _has_renamed_fields(type(value)) else data


@_cache
def _has_renamed_fields(cls: type) -> bool:
    classes = [part.hint for part in _walk(cls) if is_pydantic(part.hint)]
    return any(field.name != field.encode_name for model in classes for field in list_fields(model))


def _rename(data: Any, value: Any) -> Any:
    """Gives the fields in `data`, which is the serialized `value`, their names in records."""
    if is_root_model(value):
        return _rename(data, value.root)
    if isinstance(data, dict) and is_model(type(value)):
        names = {field.name: field.encode_name for field in list_fields(type(value))}
        return {names.get(name, name): _rename(element, getattr(value, name, None)) for name, element in data.items()}
    if isinstance(data, dict) and isinstance(value, dict) and len(data) == len(value):
        return dict(zip(data, map(_rename, data.values(), value.values()), strict=True))
    if isinstance(data, list) and isinstance(value, Sequence | set | frozenset) and len(data) == len(value):
        return list(map(_rename, data, value))
    return data


def build_json_decoder(hint: Any) -> Callable[[Any], Any]:
    """Returns a function that decodes and validates JSON text of the type `hint`. It raises msgspec.DecodeError."""
    if (validator := _find_validator(hint)) is not None:
        return _report_errors(lambda text: validator.validate_json(bytes(text)))
    if not contains_model(hint):
        return msgspec.json.Decoder(hint).decode
    return _report_errors(msgspec.json.Decoder(hint, dec_hook=_to_dec_hook(_validate_json_data)).decode)


def encode_row(value: Any) -> bytes:
    """Encodes a value with models as MessagePack. pydantic's classes get the types of JSON, and no aliases."""
    return msgspec.msgpack.encode(dump(value, by_name=True), enc_hook=functools.partial(enc_hook, by_name=True))


def build_row_decoder(hint: Any) -> Callable[[bytes], Any]:
    """As `build_json_decoder`, for the results of `encode_row`. Raises EventDefinitionError if it needs an alias."""
    _check_readable_by_name(hint)
    if (validator := _find_validator(hint)) is not None:
        return _report_errors(lambda data: _validate_by_name(validator, msgspec.msgpack.decode(data)))
    if not contains_model(hint):
        return msgspec.msgpack.Decoder(hint).decode
    dec_hook = _to_dec_hook(lambda cls, data: _validate_by_name(cls.__pydantic_validator__, data))
    return _report_errors(msgspec.msgpack.Decoder(hint, dec_hook=dec_hook).decode)


def _validate_by_name(validator: Any, data: Any) -> Any:
    return validator.validate_json(_to_json_text(data), by_alias=False, by_name=True)


def _check_readable_by_name(hint: Any) -> None:
    """A model's own `__init__` starts a new validation, which ignores the options of `_validate_by_name`."""
    outer_classes = [part.hint for part in _walk(hint) if getattr(part.hint, "__pydantic_custom_init__", False)]
    for outer in outer_classes:
        for cls in (part.hint for part in _walk(outer) if is_pydantic(part.hint)):
            for field in list_fields(cls):
                if field.name not in (field.encode_name, *field.other_names):
                    raise EventDefinitionError(
                        f"{cls.__name__}.{field.name}: rows have no aliases, but the __init__ of {outer.__name__} "
                        f"reads only the alias; add validate_by_name=True to the config of {cls.__name__}"
                    )


def from_json_data[T](data: Any, cls: type[T]) -> T:
    """Converts parsed JSON to `cls`. Raises msgspec.ValidationError."""
    if not has_models(cls):
        return msgspec.convert(data, cls)
    return _convert(data, cls, _validate_json_data)


def from_typed_data[T](data: Any, cls: type[T], builtin_types: Iterable[type]) -> T:
    """The reverse of `to_typed_data`. Raises msgspec.ValidationError."""
    return _convert(data, cls, _validate_typed_data, builtin_types)


def _convert[T](data: Any, cls: type[T], validate: Callable[[Any, Any], T], builtin_types: Iterable[type] = ()) -> T:
    try:
        if is_pydantic(cls):
            return validate(cls, data)
        return msgspec.convert(data, cls, builtin_types=builtin_types, dec_hook=_to_dec_hook(validate))
    except Exception as error:  # a validator or __post_init__ can raise any type
        raise _to_decode_error(error) from None


def _validate_json_data(cls: Any, data: Any) -> Any:
    """Validates from text, because only there a strict model accepts a string for a datetime or a UUID."""
    return cls.__pydantic_validator__.validate_json(_to_json_text(data))


def _validate_typed_data(cls: Any, data: Any) -> Any:
    """Validates in lax mode, because strict mode rejects a list for a tuple. The schema has fixed the types already."""
    return cls.__pydantic_validator__.validate_python(data, strict=False)


def _to_dec_hook(validate: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    def dec_hook(cls: Any, data: Any) -> Any:
        try:
            return validate(cls, data) if is_pydantic(cls) else data
        except Exception as error:
            raise ValueError(_to_decode_error(error)) from None  # msgspec adds the path only to this type

    return dec_hook


def _to_json_text(data: Any) -> bytes:
    import pydantic_core

    return pydantic_core.to_json(data)  # keeps infinite floats, which msgspec writes as null


def _find_validator(hint: Any) -> Any:
    """Returns pydantic's validator if `hint` is one of its classes, or a container or union of them; else None."""
    classes = [hint] if is_pydantic(hint) else [part.hint for part in _walk(hint) if not part.field]
    classes = list(filter(has_fields, classes))
    if not classes or not all(map(is_pydantic, classes)):
        return None
    import pydantic

    return pydantic.TypeAdapter(hint).validator


def _report_errors(decode: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def decode_and_report(data: Any) -> Any:
        try:
            return decode(data)
        except Exception as error:
            raise _to_decode_error(error) from None

    return decode_and_report


def _to_decode_error(error: Exception) -> msgspec.DecodeError:
    """Converts the error of a validation to msgspec's form. Omits the input, because messages reach logs."""
    if isinstance(error, msgspec.DecodeError):
        return error
    if type(error).__name__ != "ValidationError" or not type(error).__module__.startswith("pydantic_core"):
        return msgspec.ValidationError(f"validation raised {type(error).__name__}: {error}")
    first, *others = typing.cast("Any", error).errors(include_url=False)
    if first["type"] == "json_invalid" and not first["loc"]:
        return msgspec.DecodeError(first["ctx"]["error"])
    message = _describe_problem(first)
    for problem in others[: ERRORS_MAX - 1]:
        message += f"; field {format_path(problem['loc']).removeprefix('.')}: {_describe_problem(problem)}"
    if len(others) >= ERRORS_MAX:
        message += f"; and {len(others) - ERRORS_MAX + 1} more"
    return msgspec.ValidationError(f"{message} - at `${format_path(first['loc'])}`")


def _describe_problem(problem: dict[str, Any]) -> str:
    if problem["type"] == "missing":
        return "is required but missing"
    if problem["type"] in ("list_type", "dict_type") and problem["input"] is None:
        return f"expected {'array' if problem['type'] == 'list_type' else 'object'}, got null"
    if problem["type"] == "union_tag_invalid":
        return f"expected one of {problem['ctx']['expected_tags']} in {problem['ctx']['discriminator']}"
    message: str = problem["msg"].removeprefix("Value error, ")
    return message if message[:2].isupper() else message[:1].lower() + message[1:]


def format_path(location: Iterable[Any]) -> str:
    """Returns the names and indexes in `location` as text, such as `.lines[0].price`."""
    return "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in location)


def check_unchanged(written: Any, read: Any, location: tuple[Any, ...] = ()) -> None:
    """Raises msgspec.ValidationError unless `read`, which was decoded from `written`, has the same values."""
    steps: Iterable[Any]
    cls: Any = type(written)
    if cls is type(read) and (comparison := _plan_comparison(cls)) is not None:
        if comparison.get_plain_values(written) == comparison.get_plain_values(read):
            for field in comparison.nested_fields:
                check_unchanged(getattr(written, field.name), getattr(read, field.name), (*location, field.encode_name))
            return
        _check_extra_names(written, location)
        written = get_values(written)  # the difference can be harmless, such as a tuple for a list
        read = get_values(read)
    if isinstance(written, dict) and isinstance(read, dict) and written.keys() == read.keys():
        steps = written
    elif isinstance(written, list | tuple) and isinstance(read, list | tuple) and len(written) == len(read):
        steps = range(len(written))
    elif _is_same_value(written, read):
        return
    else:
        raise msgspec.ValidationError(f"{_describe_change(written, read)} - at `${format_path(location)}`")
    for step in steps:
        value = written[step]
        read_value = read[step]
        if type(value) not in (str, int, float) or value != read_value:  # saves most calls
            check_unchanged(value, read_value, (*location, step))


def _check_extra_names(value: Any, location: tuple[Any, ...]) -> None:
    """With `extra="allow"`, pydantic keeps an assignment to an alias as an extra value, beside the field."""
    extra = getattr(value, "__pydantic_extra__", None) or ()
    for field in list_fields(type(value)):
        if field.name in extra or field.encode_name in extra:
            raise msgspec.ValidationError(
                f"an extra value would replace this field; remove it from model_extra, and assign to {field.name}"
                f" - at `${format_path((*location, field.encode_name))}`"
            )


class _Comparison(NamedTuple):
    """How two objects of a class are compared. Its own `__eq__` could ignore a field."""

    get_plain_values: Callable[[Any], Any]
    """Returns the values of all fields whose types have no objects with fields, so that one `==` compares them."""
    nested_fields: Sequence[FieldInfo]


@_cache
def _plan_comparison(cls: Any) -> _Comparison | None:
    if not has_fields(cls):
        return None
    nested_fields = [field for field in list_fields(cls) if _may_contain(field.type, has_fields)]
    names = [field.name for field in list_fields(cls) if field not in nested_fields]
    if "BaseModel" in _list_pydantic_bases(cls):
        names.append("__pydantic_extra__")
    return _Comparison(operator.attrgetter(*names) if names else type, nested_fields)


def _is_same_value(written: Any, read: Any) -> bool:
    if has_fields(type(written)):
        return False
    if isinstance(written, datetime.datetime) and isinstance(read, datetime.datetime):
        # With ==, a time in the repeated hour of its zone equals no time of another zone.
        return (written.utcoffset() is None) == (read.utcoffset() is None) and not written - read
    if isinstance(written, enum.Enum) and not isinstance(read, enum.Enum):
        written = written.value
    return bool(written == read or (written != written and read != read))  # NaN does not equal itself


def _describe_change(written: Any, read: Any) -> str:
    if isinstance(written, datetime.datetime) and isinstance(read, datetime.datetime) and written.tzinfo is None:
        return NO_TIME_ZONE
    if type(written) is not type(read):
        return f"has the type {type(written).__name__}, but would be read back as {type(read).__name__}; convert it"
    return "would be read back with another value; check that validators do not change a value that is already valid"


def build_json_schemas(classes: Sequence[type[Any]], prefix: str) -> tuple[dict[type[Any], Any], dict[str, Any]]:
    """Returns the JSON Schema of each class as a reference that starts with `prefix`, and the schemas by name."""
    pydantic_classes = [part.hint for cls in classes for part in _walk(cls) if is_pydantic(part.hint)]
    references: dict[type[Any], Any] = {}
    schemas: dict[str, Any] = {}
    if pydantic_classes:
        import pydantic

        by_key, document = pydantic.TypeAdapter.json_schemas(
            [(cls, "validation", pydantic.TypeAdapter(cls)) for cls in dict.fromkeys(pydantic_classes)],
            ref_template=prefix + "pydantic.{model}",  # msgspec may describe a class of the same name
        )
        references = {cls: reference for (cls, _), reference in by_key.items()}
        schemas = {f"pydantic.{name}": schema for name, schema in document["$defs"].items()}
    others = [cls for cls in classes if not is_pydantic(cls)]
    other_references, other_schemas = msgspec.json.schema_components(
        others, ref_template=prefix + "{name}", schema_hook=references.__getitem__
    )
    return references | dict(zip(others, other_references, strict=True)), schemas | other_schemas
