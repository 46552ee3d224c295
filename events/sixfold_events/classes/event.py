"""`Event`: the base class of event types, with topic, key, version and encrypted fields.

`avro.py` derives the Avro schema and the codec from a type. `cloudevents.py` encodes events as records.
"""

from __future__ import annotations

import builtins
import datetime
import enum
import functools
import numbers
import re
import typing
import urllib.parse
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal, NamedTuple, Never, Protocol, TypeGuard, dataclass_transform

import msgspec
from msgspec import UNSET, UnsetType

from sixfold_events.classes import type_hints
from sixfold_events.classes.options import unknown_option_error

_WORD = re.compile(r"[A-Z]+(?=[A-Z][a-z])|[A-Z]?[a-z0-9]+|[A-Z]+")


Format = Literal["avro", "json", "json-schema", "connect-json", "cloudevents", "protobuf"]
Key = str | tuple[str, ...]
"""A field, or several. Each can be nested: `"customer.id"`."""
NULL_KEY_NAME = "(no key)"
"""The text for None in a key. It is reserved, because the events with such a real key would be in another partition."""
Message = type[Any]
"""A class that `protoc` generated for a Protobuf message."""
Rename = Literal["lower", "upper", "camel", "pascal", "kebab"] | Callable[[str], str | None] | Mapping[str, str] | None
"""How field names are changed in records, as in msgspec."""


class TopicOptions(NamedTuple):
    """The settings that an event class declares for its topic. None leaves a setting as it is, or to the default."""

    partitions: int | None = None
    retention: datetime.timedelta | Literal["forever"] | None = None
    """How long the topic keeps an event."""
    compact: bool | None = None
    """Whether the topic keeps only the newest event of each key. It keeps that forever, unless `retention` is set."""

    def check(self, name: str, key: Key | None) -> None:
        """Raises EventDefinitionError for an invalid value. `name` and `key` are those of the event class."""
        if self.partitions is not None and not (type(self.partitions) is int and self.partitions >= 1):
            raise EventDefinitionError(f"{name}: partitions={self.partitions!r}, expected a number from 1")
        is_duration = isinstance(self.retention, datetime.timedelta) and self.retention.total_seconds() >= 1
        if not is_duration and self.retention not in (None, "forever"):
            raise EventDefinitionError(
                f'{name}: retention={self.retention!r}, expected a timedelta of a second or more, or "forever"'
            )
        if self.compact and key is None:
            raise EventDefinitionError(f"{name}: compact=True keeps the newest event of each key; add key=")


class Declaration(NamedTuple):
    """The settings of an event class: its type name, topic, key field, schema version and format."""

    type: str
    """CloudEvents `type`, for example `git.pushed`. Derived from the class name by default."""
    topic: str
    """Topic of the events. The type by default."""
    key: Key | None
    """Field that becomes the record's key (for partitioning and compaction); None for no key."""
    version: int
    """Schema version from 1. A new version must be compatible with all earlier ones."""
    compatibility: str
    """`BACKWARD` (new readers can read old events) or `FULL` (old readers can also read new ones), for all versions."""
    format: Format
    """How events are written: `avro`; `json`, an object with the event's fields; `cloudevents`, a JSON object with the
    CloudEvents attributes and the fields in `data`; or `protobuf`. Readers also recognize some other formats; see
    the table in `type_registry.py`."""
    message: Message | None = None
    """The class of the Protobuf message, which was given as `format`."""
    topic_options: TopicOptions = TopicOptions()
    rows: bool = False
    """Whether an event is the current row of its key, and replaces the earlier one."""
    is_plain: bool = False
    """Whether its records have no class and name no type; see `plain.py`."""
    has_default_format: bool = False
    """Whether neither the class nor a base class has `format=`."""

    @property
    def has_record_key(self) -> bool:
        """Whether the key is written as a record, in the format of the value, and not as text."""
        return self.key is not None and (self.rows or isinstance(self.key, tuple) or self.format == "connect-json")

    @property
    def has_connect_types(self) -> bool:
        """Whether its schema has the types that the sinks of Kafka Connect know."""
        return self.has_record_key or self.format == "connect-json"


_DEFAULTS = Declaration("", "", key=None, version=1, compatibility="FULL", format="avro", has_default_format=True)


class EventDefinitionError(TypeError):
    """The declaration of an event class is invalid. The message names the class and the fix."""


def derive_type_name(class_name: str) -> str:
    """Derives an event type's name from its class name: `OrderPlaced` becomes `order.placed`."""
    return ".".join(word.lower() for word in _WORD.findall(class_name))


def build_declaration(
    cls: type,
    field_names: Sequence[str],
    event_type: str | None,
    topic: str | None,
    key: Key | UnsetType | None,
    version: int,
    compatibility: str,
    format: Format | Message | UnsetType,  # noqa: A002
    topic_options: TopicOptions,
    *,
    rows: bool | UnsetType = UNSET,
) -> Declaration:
    """Checks the options of the event class `cls` and fills in the defaults. Raises EventDefinitionError.

    The nearest declared base class gives the defaults of `format` and `key`. `rows` is inherited with the key.
    """
    name = cls.__name__
    base = next((parent.__event__ for parent in cls.__mro__[1:] if is_event_class(parent)), _DEFAULTS)
    if key is UNSET:
        key = base.key
    if rows is UNSET:
        rows = base.rows and key == base.key
    event_type = event_type or (topic if rows else None) or derive_type_name(name)
    if compatibility not in ("BACKWARD", "FULL"):
        raise EventDefinitionError(f"{name}: compatibility is {compatibility!r}, expected BACKWARD or FULL")
    if version < 1:
        raise EventDefinitionError(f"{name}: version is {version}, expected 1 or more")
    if key is not None and not is_key_of(key, field_names):
        raise EventDefinitionError(f"{name}: key={key!r} is not one of its fields: {', '.join(field_names) or 'none'}")
    event_format, message = (base.format, base.message) if format is UNSET else _parse_format(name, format)
    topic_options.check(name, key)
    if rows and key is None:
        raise EventDefinitionError(f"{name}: rows=True needs the primary key of the rows; add key=")
    declaration = Declaration(
        event_type,
        topic or event_type,
        key,
        version,
        compatibility,
        event_format,
        message,
        topic_options,
        rows,
        has_default_format=format is UNSET and base.has_default_format,
    )
    if declaration.has_record_key and event_format not in ("avro", "json", "connect-json"):
        raise EventDefinitionError(
            f"{name}: rows=True and a key of several fields need the format avro, json or connect-json, found {event_format}"
        )
    return declaration


def _parse_format(name: str, format: Format | Message) -> tuple[Format, Message | None]:  # noqa: A002
    if isinstance(format, str) and format != "protobuf" and format in typing.get_args(Format):
        return format, None
    if not isinstance(format, str) and hasattr(format, "FromString"):
        return "protobuf", format
    raise EventDefinitionError(
        f"{name}: format={format!r}, expected avro, json, json-schema, connect-json, cloudevents, or the class that "
        "protoc generated for a Protobuf message"
    )


def list_paths(key: Key | None) -> tuple[str, ...]:
    """Returns the fields of `key`."""
    return (key,) if isinstance(key, str) else key or ()


def list_outer_fields(key: Key | None) -> list[str]:
    """Returns the top-level fields from which `key` is read."""
    return [path.partition(".")[0] for path in list_paths(key)]


def is_key_of(key: object, field_names: Sequence[str]) -> bool:
    """Whether `key` is a `Key` that begins at these fields. `keys.resolve_fields` checks the rest."""
    if not key or not isinstance(key, str | tuple) or not all(isinstance(path, str) for path in key):
        return False
    return set(list_outer_fields(key)) <= set(field_names)


def is_event_class(value: object) -> TypeGuard[type[Event]]:
    """Whether `value` is a subclass of `Event`, or was declared with `event_type`. A model's subclass is not."""
    return isinstance(value, type) and "__event__" in value.__dict__ and value is not Event and value is not Tombstone


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(msgspec.field,))
class EventMeta(msgspec.StructMeta):
    """Makes event classes frozen and keyword-only, and stores their declaration in `__event__`."""

    def __new__(
        mcls,
        name: str,
        bases: tuple[type, ...],
        namespace: dict[str, Any],
        *,
        topic: str | None = None,
        key: Key | UnsetType | None = UNSET,
        version: int = 1,
        type: str | None = None,  # noqa: A002 (CloudEvents' own word)
        compatibility: str = "FULL",
        format: Format | Message | UnsetType = UNSET,  # noqa: A002 (the word of Kafka's own tools)
        rename: Rename | UnsetType = UNSET,
        partitions: int | None = None,
        retention: datetime.timedelta | Literal["forever"] | None = None,
        compact: bool | None = None,
        rows: bool | UnsetType = UNSET,
        **unknown: Never,
    ) -> EventMeta:
        if unknown:
            raise unknown_option_error(name, next(iter(unknown)), EventMeta.__new__, EventDefinitionError)
        renaming: dict[str, Any] = {} if rename is UNSET else {"rename": rename}  # msgspec inherits it
        cls = super().__new__(mcls, name, bases, namespace, frozen=True, kw_only=True, **renaming)
        options = TopicOptions(partitions, retention, compact)
        cls.__event__ = build_declaration(  # type: ignore[attr-defined]
            cls, cls.__struct_fields__, type, topic, key, version, compatibility, format, options, rows=rows
        )
        return cls


# Repeated for the class, because type checkers prefer msgspec's declaration for Struct to that of a metaclass.
@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(msgspec.field,))
class Event(msgspec.Struct, metaclass=EventMeta):
    """Base class of all event types.

    A subclass declares its fields with types. Options follow the base class::

        class OrderPlaced(Event, key="order_id"):
            order_id: str
            amount_cents: int

    Here, type and topic are `order.placed`, and the version is 1. They can be changed with `topic=`, `type=`,
    `version=` and `compatibility=`. `format="json"` writes JSON instead of Avro, and
    `format=orders_pb2.OrderPlaced` this Protobuf message. `rename="camel"` gives the fields other names in records:
    `orderId` for `order_id`; `msgspec.field(name="orderId")` does so for one field. Fields can be str, int, float,
    bool, bytes, datetime, Enum, Literal, Optional, list, dict with str keys, and Structs or models of these. Values of an
    Enum or Literal must be text. If an Enum's `_missing_` returns a member, it is used for symbols that later versions
    add; otherwise, decoding them fails.

    `key=` names a field, a nested one (`"customer.id"`), or a tuple of fields. With `rows=True`, each event is the
    current row of its key, as in Debezium's topics; see docs/coming-from/debezium.md.

    `partitions=12`, `retention=timedelta(days=30)` or `"forever"`, and `compact=True` declare settings of the topic.

    A subclass inherits `format`, `rename`, and `key` with `rows`. `key=None` removes the key. It has its own type,
    topic and version.
    """

    __event__: ClassVar[Declaration]

    def __repr__(self) -> str:
        """Hides encrypted fields, because this text reaches logs and the reasons of dead letters."""
        try:
            encrypted = get_encrypted_fields(type(self))
        except NameError, EventDefinitionError:  # such a class cannot be published or read
            encrypted = {}
        if not encrypted:
            return msgspec.Struct.__repr__(self)
        fields = []
        for name, value in msgspec.structs.asdict(self).items():
            fields.append(f"{name}=<encrypted>" if name in encrypted else f"{name}={value!r}")
        return f"{type(self).__name__}({', '.join(fields)})"


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _PydanticModel(Protocol):
    @property
    def model_fields_set(self) -> set[str]: ...


AnyEvent = Event | _Dataclass | _PydanticModel
"""An `Event`, or a dataclass or pydantic model that was declared with `event_type`.

A type checker cannot see that declaration. So public functions take `AnyEvent` and check it at run time, and the code
behind them annotates all three kinds as `Event`. It may use `__event__` and the fields; `models.py` has the rest.
"""


EVENT_CLASS_HINT = "a subclass of Event, or a pydantic model or dataclass that is itself declared with event_type(…)"


def is_event(value: object) -> TypeGuard[Event]:
    """Whether `value` is an instance of an event class. A `Tombstone` is not."""
    return isinstance(value, Event) or (value is not None and is_event_class(type(value)))


def require_event(value: AnyEvent) -> Event:
    """Returns `value`. Raises EventDefinitionError if its class is not declared."""
    if not is_event(value):
        raise EventDefinitionError(f"expected an event, found a {type(value).__name__}; use {EVENT_CLASS_HINT}")
    return value


class Tombstone(msgspec.Struct, frozen=True):
    """The deletion of a key: a record without a value.

    A function gets it in place of an event of a class with `rows=True`, or if its handler is annotated as
    `CustomerChanged | Tombstone`. `ctx.emit(Tombstone(CustomerChanged, "c-1"))` writes one.
    A topic with compaction then forgets the key.
    """

    type: builtins.type[Any]  # the field hides the built-in name
    """Event type of the deleted key. If several types share the topic and the record does not name one, this is the
    first type of the topic that the function declares."""
    key: str
    """The text of the key, such as `7`, or `7/2` for two fields. Bytes that are not UTF-8 are kept as surrogate escapes."""

    def __post_init__(self) -> None:
        if type(self.key) is not str and (text := find_key_text(self.key)) is not None:
            msgspec.structs.force_setattr(self, "key", text)

    @property
    def __event__(self) -> Declaration:
        declaration: Declaration = self.type.__event__
        return declaration


def get_key(event: Event | Tombstone, field: Key | None = None) -> bytes | None:
    """The key of `event` as UTF-8 text. Bytes are unchanged, and an Enum gives its value.

    `field` names the key's fields, by default the declared ones. Returns None if there is no such field, or if the value
    of the only one is None.
    """
    if isinstance(event, Tombstone):
        return event.key.encode(errors="surrogateescape")
    field = field or event.__event__.key
    if field is None:
        return None
    if isinstance(field, tuple) or "." in field:
        return join_key([read_path(event, path) for path in list_paths(field)])
    value = getattr(event, field)
    return value.encode() if type(value) is str else _format_key_part(value)


def format_key(value: Any) -> bytes | None:
    """Returns a key that a user's code has computed, as `get_key` would. A tuple is a key of several fields."""
    if type(value) is str:
        return value.encode(errors="surrogateescape")
    return join_key(value if isinstance(value, tuple) else [value])


KeyValue = str | bytes | int | uuid.UUID | enum.Enum | datetime.date | tuple[Any, ...]
"""A key as a handler has it: the value of a key field, or a tuple with those of several."""


def find_key_text(key: object) -> str | None:
    """Returns `format_key(key)` as text; None if `key` is no `KeyValue`.

    Floats, decimals and times are none, because equal ones can have different texts.
    """
    values = key if isinstance(key, tuple) else (key,)
    if not values or not all(map(_is_key_part, values)):
        return None
    try:
        text = join_key([value.decode() if isinstance(value, bytes) else value for value in values])
    except UnicodeError:
        return None
    return None if text is None else text.decode(errors="surrogateescape")


def _is_key_part(value: object) -> bool:
    is_known = isinstance(value, str | bytes | numbers.Integral | uuid.UUID | enum.Enum | datetime.date | None)
    return is_known and not isinstance(value, datetime.datetime)


def read_path(event: object, path: str) -> Any:
    """Returns a nested field or item; None if a field around it is None."""
    value = event
    for name in path.split("."):
        if value is not None:
            value = value[name] if isinstance(value, dict) else getattr(value, name)
    return value


_FIELD_LISTS = ("__struct_fields__", "__dataclass_fields__", "__pydantic_fields__")


def _format_key_part(value: Any) -> bytes | None:
    if type(value) is int:
        return b"%d" % value
    if value is None or isinstance(value, bytes):
        return value
    if type(value) is str:
        return value.encode()
    if isinstance(value, dict | list | tuple | set) or any(hasattr(value, name) for name in _FIELD_LISTS):
        raise EventDefinitionError(
            f"expected text, a number, a time or an id as a key, found a {type(value).__name__}; name its fields"
        )
    return str(value.value if isinstance(type(value), enum.EnumType) else value).encode()


def join_key(values: Sequence[Any]) -> bytes | None:
    """Returns the text of a key. Several values are joined by `/`, with `%`, `/` and `(` percent-encoded."""
    parts = list(map(_format_key_part, values))
    if len(parts) == 1:
        return parts[0]
    return b"/".join(NULL_KEY_NAME.encode() if part is None else _escape_key_part(part) for part in parts)


def _escape_key_part(part: bytes) -> bytes:
    return part.replace(b"%", b"%25").replace(b"/", b"%2F").replace(b"(", b"%28")


def split_key(text: bytes) -> list[bytes | None]:
    """Returns the text of each value in a key of several fields."""
    return [
        None if part == NULL_KEY_NAME.encode() else urllib.parse.unquote_to_bytes(part) for part in text.split(b"/")
    ]


# Encrypted fields. They are declared in the event type, and only principals with access to the KMS key can read them.
# ::
#     class OrderPlaced(Event, key="order_id"):
#         order_id: str
#         card: Annotated[str, Field(encrypted=True, key="alias/payments", labels={"purpose": "card"})]
# Such a field is encoded as bytes. Decoding the event gives an `EncryptedValue`, which `sixfold.encryption` decrypts
# with keys from KMS.

RESERVED_LABEL_PREFIX = "sixfold:"
"""Prefix of the labels that Sixfold itself adds to the encryption context."""
LABELS_MAX = 32
"""Maximum number of labels of a field. They are part of the encryption context, which is in each line of the audit
trail."""


@dataclass(frozen=True, kw_only=True)
class Field:
    """Options of a field, declared as `Annotated[…, Field(…)]`."""

    aliases: tuple[str, ...] = ()
    """Former names of the field in records. Events with one of these names are still read."""
    precision: int = 0
    """For a `Decimal` in Avro: number of digits in total."""
    scale: int = 0
    """For a `Decimal` in Avro: number of digits after the decimal point."""
    name: str = ""
    """For topics of other systems whose Avro schema has a named type: the name of the `enum` for an Enum or Literal, or
    of the `fixed` for bytes with `size`. Without a name, the field is written as string or bytes."""
    size: int = 0
    """For a `fixed` type: number of bytes."""

    encrypted: bool = False
    """Whether the field is encrypted when it is published."""
    key: str = "alias/events"
    """Key id, ARN or alias of the KMS key that protects the field's data keys."""
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    """Additional encryption context. Policies and the audit trail see it in plaintext, so it must not contain personal
    data."""

    def context(self, cls: type[Event]) -> dict[str, str]:
        """Returns the field's KMS encryption context, which binds the ciphertext to its event type and topic."""
        declared = cls.__event__
        return {
            f"{RESERVED_LABEL_PREFIX}event": declared.type,
            f"{RESERVED_LABEL_PREFIX}topic": declared.topic,
            **self.labels,
        }


class EncryptedValue(msgspec.Struct, frozen=True):
    """The encrypted value of a field, for readers without permission to decrypt it."""

    encrypted: bytes


class PlaintextError(ValueError):
    """An event cannot be encoded, because a field that is declared as encrypted still has its plaintext value."""


@functools.cache
def get_encrypted_fields(cls: type[Event]) -> Mapping[str, Field]:
    """The encrypted fields of an event type by name.

    Raises EventDefinitionError for an invalid declaration.
    """
    fields: dict[str, Field] = {}
    if not hasattr(cls, "__struct_fields__"):
        return fields  # `models.check` rejects them
    for name, hint in type_hints.resolve(cls).items():
        if name not in cls.__struct_fields__:
            continue
        declared = [
            metadata
            for metadata in getattr(hint, "__metadata__", ())
            if isinstance(metadata, Field) and metadata.encrypted
        ]
        inner = typing.get_args(hint)[0] if typing.get_origin(hint) is typing.Annotated else hint
        field_path = f"{cls.__name__}.{name}"
        if _declares(inner, "encrypted", set()):
            raise EventDefinitionError(
                f"{field_path}: only top-level fields of an event can be encrypted; encrypt the whole field"
            )
        if not declared:
            continue
        if cls.__event__.format != "avro":
            raise EventDefinitionError(f'{field_path}: encrypted fields exist only in Avro; declare format="avro"')
        if name in list_outer_fields(cls.__event__.key):
            raise EventDefinitionError(
                f"{field_path}: the record's key is never encrypted; choose another field as key="
            )
        if _declares(hint, "aliases", set()):
            raise EventDefinitionError(
                f"{field_path}: an encrypted field and its parts cannot be renamed; keep the old name, and remove aliases="
            )
        labels = declared[0].labels
        if len(labels) > LABELS_MAX or any(label.startswith(RESERVED_LABEL_PREFIX) for label in labels):
            raise EventDefinitionError(
                f"{field_path}: expected at most {LABELS_MAX} labels, none starting with {RESERVED_LABEL_PREFIX!r}"
            )
        fields[name] = declared[0]
    return fields


def _declares(hint: typing.Any, option: Literal["encrypted", "aliases"], visited: set[typing.Any]) -> bool:
    """Returns whether the type `hint`, or any type nested in it, has a `Field` that sets `option`."""
    if any(isinstance(metadata, Field) and getattr(metadata, option) for metadata in getattr(hint, "__metadata__", ())):
        return True
    if any(_declares(inner_hint, option, visited) for inner_hint in typing.get_args(hint)):
        return True
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct) and hint not in visited:
        visited.add(hint)
        return any(_declares(inner_hint, option, visited) for inner_hint in type_hints.resolve(hint).values())
    return False
