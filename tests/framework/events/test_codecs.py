"""A user's class has one meaning in all codecs: Avro, JSON, rows, histories, the outbox and encrypted fields.

Each example draws fields, and declares them as two kinds of classes, each in two versions. The expected values are plain
data, which no codec has computed.
"""

from __future__ import annotations

import base64
import copy
import dataclasses
import datetime
import enum
import functools
import io
import json
import math
import uuid
from collections.abc import Callable, Coroutine
from decimal import Decimal
from types import GenericAlias
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import fastavro
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.examples import examples

from sixfold import encryption, row_codec
from sixfold.sql import stored_events
from sixfold.state import row_types
from sixfold.testing.harness import LocalKeys
from sixfold.workflows import stored_values
from sixfold_events import DecodeError, Event, Field, event_type
from sixfold_events.formats import avro, json_format
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry

ATTRIBUTES = cloudevents.Attributes(id="1", type="odd", source="/tests", time_ms=0)
INNER_KINDS = {
    "event": ["dataclass", "struct", "slots", "model"],
    "struct": ["dataclass", "struct", "model"],
    "dataclass": ["dataclass", "struct", "model"],
    "slots": ["dataclass", "slots"],
    "model": ["model", "dataclass", "pydantic dataclass"],
    "pydantic dataclass": ["model", "pydantic dataclass"],
}
"""The kinds of classes that each kind can contain. `slots` is a frozen dataclass with slots."""
PYDANTIC_KINDS = ("model", "pydantic dataclass")
EVENT_KINDS = [kind for kind in INNER_KINDS if kind != "struct"]
TIMES = [datetime.datetime(1969, 1, 2, 3, 4, 5, 6, datetime.UTC), datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC)]


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Scalar(NamedTuple):
    hint: Any
    values: list[Any]


class Container(NamedTuple):
    origin: Any
    """None for an optional value."""
    element: Shape


class Member(NamedTuple):
    """A field of a record."""

    name: str
    shape: Shape
    default_style: str = "required"
    defaults: tuple[Any, Any] = (None, None)
    """For each version."""
    is_renamed: bool = False
    """Whether records have another name for it, if its kind of class allows that."""
    has_alias: bool = False


class Record(NamedTuple):
    name: str
    members: list[Member]
    kind_index: int


Shape = Scalar | Container | Record
MONEY = Scalar(Annotated[Decimal, Field(precision=6, scale=2)], list(map(Decimal, ["1.50", "-9999.99", "7", "2.500"])))
POSITIVE = Scalar(Annotated[int, msgspec.Meta(gt=0), pydantic.Field(gt=0)], [1, 300])
INTEGER = Scalar(int, [0, -(2**63), 2**63 - 1])
FLOAT = Scalar(float, [0.0, -1.5, 1e300])
SCALARS = [
    Scalar(str, ["EUR", "USD", "", "ü\0", "null"]),
    Scalar(bool, [False, True]),
    Scalar(bytes, [b"", "\0ü".encode()]),
    Scalar(Annotated[bytes, Field(name="Digest", size=2)], [b"ab", b"\0\1"]),
    Scalar(datetime.datetime, TIMES),
    Scalar(datetime.date, [time.date() for time in TIMES]),
    Scalar(datetime.time, [time.time() for time in TIMES]),
    Scalar(uuid.UUID, [uuid.UUID(int=7), uuid.UUID(int=2**127)]),
    Scalar(Color, list(Color)),
    Scalar(Annotated[Color, Field(name="Color")], list(Color)),
    Scalar(Literal["a", "b"], ["a", "b"]),
    *(INTEGER, MONEY, POSITIVE, FLOAT),
]
FACTORIES: dict[str, tuple[Any, Callable[[int], Any]]] = {
    "id": (uuid.UUID, lambda now: uuid.uuid4()),
    "seconds": (int, lambda now: 1_800_000_000 + now),
    "hour": (int, lambda now: now % 24),
    "day": (datetime.date, lambda now: datetime.date.fromordinal(1 + now)),
    "days": (list[datetime.date], lambda now: [datetime.date.fromordinal(1 + now)]),
}
"""Computed defaults: their types, and their values at a time."""
OMITTED = "<omitted>"
"""In place of the value of a field that the producer leaves out."""


def draw_shape(draw: st.DrawFn, path: str) -> Shape:
    is_record = len(path) < 6 and draw(st.integers(0, 3)) == 3
    shape: Shape = draw_record(draw, path) if is_record else SCALARS[draw(st.integers(0, len(SCALARS) - 1))]
    for origin in draw(st.sampled_from([(), (), (), (None,), (list,), (tuple,), (dict,), (tuple, None), (None, dict)])):
        shape = Container(origin, shape)
    return shape


def draw_member(draw: st.DrawFn, name: str, path: str, default_styles: list[str]) -> Member:
    shape = draw_shape(draw, path)
    style = draw(st.sampled_from(default_styles))
    member = Member(name, shape, style, is_renamed=draw(st.booleans()), has_alias=draw(st.integers(0, 4)) == 4)
    if style == "required" or (isinstance(shape, Container) and shape.origin is None):
        return member
    return member._replace(defaults=(draw_value(draw, shape), draw_value(draw, shape)))


def draw_record(draw: st.DrawFn, name: str) -> Record:
    styles = ["required", "constant", "constant", "factory"]
    members = [draw_member(draw, f"a{index}", f"{name}{index}", styles) for index in range(draw(st.integers(1, 3)))]
    return Record(name, members, draw(st.integers(0, 3)))


def draw_value(draw: st.DrawFn, shape: Shape, *, may_omit: bool = False) -> Any:
    if isinstance(shape, Scalar):
        return shape.values[draw(st.integers(0, len(shape.values) - 1))]
    if isinstance(shape, Record):
        values = {}
        for member in shape.members:
            is_omitted = may_omit and member.default_style != "required" and draw(st.booleans())
            values[member.name] = OMITTED if is_omitted else draw_value(draw, member.shape, may_omit=may_omit)
        return values
    elements = [draw_value(draw, shape.element, may_omit=may_omit) for _ in range(draw(st.integers(0, 2)))]
    if shape.origin is None:
        return elements[0] if elements else None
    return dict(zip(["a0", "null"], elements, strict=False)) if shape.origin is dict else shape.origin(elements)


def map_elements(shape: Container, value: Any, convert: Callable[[Shape, Any], Any]) -> Any:
    if shape.origin is None:
        return None if value is None else convert(shape.element, value)
    if shape.origin is dict:
        return {key: convert(shape.element, element) for key, element in value.items()}
    return shape.origin(convert(shape.element, element) for element in value)


def to_plain(shape: Shape, value: Any) -> Any:
    """Returns an object or a drawn value as plain data. An omitted field gets its first default."""
    if isinstance(shape, Scalar):
        return type(value), value
    if isinstance(shape, Container):
        assert shape.origin in (None, type(value))
        return map_elements(shape, value, to_plain)
    plain = {}
    for member in shape.members:
        element = value[member.name] if isinstance(value, dict) else getattr(value, member.name)
        plain[member.name] = to_plain(member.shape, member.defaults[0] if element is OMITTED else element)
    return plain


class Version:
    """The classes of a record. Version 1 has other defaults than version 0."""

    def __init__(self, record: Record, kind: str, index: int = 0, now: int = 0) -> None:
        self.record = record
        self.now = now
        self._index = index
        self._kinds: dict[str, str] = {}
        self._classes: dict[str, Any] = {}
        self._validated_by_pydantic: set[str] = set()
        self.cls = self._declare(record, kind, in_pydantic=False)
        if kind != "event":
            event_type()(self.cls)
        self.registry = TypeRegistry([self.cls])
        self.rows = row_codec.Codec[Any](self.cls)
        self.history = stored_values.Codec[Any](self.cls)

    @functools.cached_property
    def envelope(self) -> Any:
        """An event that has the class in an encrypted field."""
        hint: Any = Annotated[self.cls, Field(encrypted=True)]
        return type("Envelope", (Event,), {"__annotations__": {"content": hint}})

    def _declare(self, record: Record, kind: str, *, in_pydantic: bool) -> Any:
        self._kinds[record.name] = kind
        if in_pydantic or kind in PYDANTIC_KINDS:
            self._validated_by_pydantic.add(record.name)
        hints: dict[str, Any] = {}
        body = {"__annotations__": hints, "__module__": __name__}
        for member in record.members:
            hint = self._build_hint(member.shape, record)
            if member.has_alias:
                hint = Annotated[hint, Field(aliases=(f"old_{member.name}",))]
            hints[member.name] = hint
            body[member.name] = self._build_field(record, member)
        if kind == "struct":
            cls = type(record.name, (msgspec.Struct,), body, kw_only=True)
        elif kind in ("event", "model"):
            cls = type(record.name, (Event if kind == "event" else pydantic.BaseModel,), body)
        else:
            decorate: Any = pydantic.dataclasses.dataclass if kind in PYDANTIC_KINDS else dataclasses.dataclass
            cls = decorate(type(record.name, (), body), kw_only=True, slots=kind == "slots", frozen=kind == "slots")
        self._classes[record.name] = cls
        return cls

    def _build_hint(self, shape: Shape, owner: Record) -> Any:
        if isinstance(shape, Scalar):
            return shape.hint
        if isinstance(shape, Record):
            in_pydantic = owner.name in self._validated_by_pydantic
            kinds = [kind for kind in INNER_KINDS[self._kinds[owner.name]] if kind != "struct" or not in_pydantic]
            return self._declare(shape, kinds[shape.kind_index % len(kinds)], in_pydantic=in_pydantic)
        hint = self._build_hint(shape.element, owner)
        if shape.origin is None:
            return hint | None
        return GenericAlias(shape.origin, {list: (hint,), tuple: (hint, ...), dict: (str, hint)}[shape.origin])

    def _build_field(self, record: Record, member: Member) -> Any:
        options: dict[str, Any] = {}
        default = member.defaults[self._index]
        if member.default_style in FACTORIES:
            _, compute = FACTORIES[member.default_style]
            options["default_factory"] = lambda: compute(self.now)
        elif member.default_style == "constant" and (isinstance(member.shape, Scalar) or default is None):
            options["default"] = default
        elif member.default_style != "required":
            instance = self.construct(member.shape, default)
            options["default_factory"] = lambda: instance
        name = self.get_name(record, member)
        if self._kinds[record.name] in PYDANTIC_KINDS:
            return pydantic.Field(alias=name, **options)
        if self._kinds[record.name] in ("event", "struct"):
            return msgspec.field(name=name, **options)
        return dataclasses.field(**options)

    def get_name(self, record: Record, member: Member) -> str:
        """Returns the name of a field in records."""
        is_renamed = member.is_renamed and self._kinds[record.name] not in ("dataclass", "slots")
        return member.name.upper() if is_renamed else member.name

    def construct(self, shape: Shape, value: Any) -> Any:
        """Returns the object that a user's code creates for `value`."""
        if isinstance(shape, Scalar):
            return value
        if isinstance(shape, Container):
            return map_elements(shape, value, self.construct)
        arguments = {}
        for member in shape.members:
            if value[member.name] is not OMITTED:
                name = self.get_name(shape, member) if self._kinds[shape.name] in PYDANTIC_KINDS else member.name
                arguments[name] = self.construct(member.shape, value[member.name])
        return self._classes[shape.name](**arguments)

    def to_foreign_json(self, shape: Shape, value: Any, owner: str = "") -> Any:
        """Returns the JSON of an older producer, which uses the aliases."""
        if isinstance(shape, Container):
            return map_elements(shape, value, functools.partial(self.to_foreign_json, owner=owner))
        if isinstance(value, bytes):
            return (value if owner in self._validated_by_pydantic else base64.b64encode(value)).decode()
        if isinstance(shape, Scalar):
            return msgspec.to_builtins(value)
        data = {}
        for member in shape.members:
            if value[member.name] is not OMITTED:
                name = f"old_{member.name}" if member.has_alias else self.get_name(shape, member)
                data[name] = self.to_foreign_json(member.shape, value[member.name], shape.name)
        return data


class Codec(NamedTuple):
    write: Callable[[Version, Any], Any]
    read: Callable[[Version, Any], Any]
    read_without_class: Callable[[Version, Any], Any]


def run(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Returns the result of a coroutine that does not wait."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    pytest.fail("the coroutine waits")


def write_avro(version: Version, value: Any) -> Any:
    return cloudevents.encode(value, ATTRIBUTES).value


def read_record(version: Version, data: bytes) -> Any:
    return version.registry.decode_as(version.cls, data)


def decrypt(envelope: Any, ciphertext: Any) -> Any:
    return run(ENCRYPTOR.decrypt(envelope(content=ciphertext))).content


class Envelope(Event):
    content: Annotated[Any, Field(encrypted=True)]


ENCRYPTOR = encryption.FieldEncryptor(LocalKeys())
CODECS = {
    "avro": Codec(
        write_avro,
        read_record,
        lambda version, data: fastavro.schemaless_reader(io.BytesIO(data[5:]), avro.codec(version.cls).schema, None),
    ),
    "json": Codec(
        lambda version, value: json_format.codec(version.cls).encode(value),
        read_record,
        lambda _, data: json.loads(data),
    ),
    "row": Codec(
        lambda version, value: version.rows.encode(value),
        lambda version, data: version.rows.decode_checked(data),
        lambda _, data: msgspec.msgpack.decode(data),
    ),
    "history": Codec(
        lambda version, value: version.history.encode(value),
        lambda version, data: version.history.decode(data),
        lambda _, data: stored_values.to_json_data(data),
    ),
    "outbox": Codec(
        lambda _, value: stored_events.to_text(stored_events.store(value)),
        lambda version, text: stored_events.load(
            msgspec.json.decode(text, type=stored_events.StoredEvent), [version.cls]
        ),
        lambda _, text: json.loads(text)["data"],
    ),
    "encrypted": Codec(
        lambda version, value: run(ENCRYPTOR.encrypt(version.envelope(content=value))).content,
        lambda version, ciphertext: decrypt(version.envelope, ciphertext),
        lambda _, ciphertext: decrypt(Envelope, ciphertext),
    ),
}


def has_aliases(shape: Shape) -> bool:
    if isinstance(shape, Record):
        return any(member.has_alias or has_aliases(member.shape) for member in shape.members)
    return isinstance(shape, Container) and has_aliases(shape.element)


class Example(NamedTuple):
    record: Record
    value: Any
    kinds: list[str]
    added: Member
    """The field that the second version adds."""

    @property
    def codecs(self) -> dict[str, Codec]:
        """An encrypted field can have no aliases."""
        is_encryptable = not has_aliases(self.record) and not has_aliases(self.added.shape) and not self.added.has_alias
        return {name: codec for name, codec in CODECS.items() if name != "encrypted" or is_encryptable}


@st.composite
def draw_example(draw: st.DrawFn) -> Example:
    record = draw_record(draw, "Odd")
    if draw(st.booleans()):
        factory = draw(st.sampled_from(list(FACTORIES)))
        hint, _ = FACTORIES[factory]
        added = Member("added", Scalar(hint, []), factory)
    else:
        added = draw_member(draw, "added", "Added", ["constant", "factory"])
    kinds = draw(st.lists(st.sampled_from(EVENT_KINDS), min_size=2, max_size=2, unique=True))
    return Example(record, draw_value(draw, record, may_omit=True), kinds, added)


def check_has_all_fields(shape: Shape, data: Any) -> None:
    if isinstance(shape, Container):
        map_elements(shape, data, check_has_all_fields)
    elif isinstance(shape, Record):
        fields = {name.lower(): element for name, element in data.items()}
        assert fields.keys() == {member.name for member in shape.members}, "the bytes lack a field"
        for member in shape.members:
            check_has_all_fields(member.shape, fields[member.name])


def check_all_paths(example: Example, old: Version, new: Version) -> None:
    """Passes a value from each source to each codec. Each gets a new object, so that no other codec has touched it."""
    record = example.record
    expected = to_plain(record, example.value)
    construct = functools.partial(old.construct, record, example.value)
    foreign_json = json.dumps(old.to_foreign_json(record, example.value)).encode()
    sources = [construct, functools.partial(read_record, old, foreign_json)]
    sources += [functools.partial(codec.read, old, codec.write(old, construct())) for codec in example.codecs.values()]

    outputs = [(name, codec.write(old, source())) for name, codec in example.codecs.items() for source in sources]
    for name, data in dict.fromkeys(outputs):
        codec = CODECS[name]
        check_has_all_fields(record, codec.read_without_class(old, data))
        assert to_plain(record, codec.read(old, data)) == expected, name
        if example.added.default_style not in FACTORIES:
            with_default = {**expected, "added": to_plain(example.added.shape, example.added.defaults[1])}
            assert to_plain(new.record, codec.read(new, data)) == with_default, f"{name}: changed with the class"


def check_computed_default(example: Example, old: Version, new: Version) -> None:
    """Each old event gets its own value. Stored state would get another one at each read, so it is rejected."""
    value = old.construct(example.record, example.value)
    for name, codec in example.codecs.items():
        data = codec.write(old, value)
        if name in ("row", "history"):
            with pytest.raises(row_codec.RowTypeError, match=r"Odd\.added.*constant default"):
                codec.read(new, data)
            continue
        first = codec.read(new, data)
        new.now += 1
        assert codec.read(new, data).added != first.added, f"{name}: old events share a computed default"
        assert to_plain(example.record, first) == to_plain(example.record, example.value)
    with pytest.raises(row_codec.RowTypeError, match=r"Odd\.added.*constant default"):
        row_types.RowCheck(row_types.describe(old.cls), new.cls).check(old.rows.encode(value))


@examples(40)
@given(draw_example())
def test_a_class_has_one_meaning_in_all_codecs(example: Example) -> None:
    new_record = example.record._replace(members=[*example.record.members, example.added])
    for kind in example.kinds:
        old = Version(example.record, kind)
        new = Version(new_record, kind, index=1)
        new.registry.add(old.cls)
        check_all_paths(example, old, new)
        if example.added.default_style in FACTORIES:
            check_computed_default(example, old, new)
            later = Version(new_record, kind, index=1, now=1)
            assert avro.codec(later.cls).id == avro.codec(new.cls).id, "the schema depends on the time of the import"


def is_record(value: Any) -> bool:
    return hasattr(value, "a0")


def list_parts(value: Any) -> dict[Any, Any]:
    if is_record(value):
        return {name: getattr(value, name) for name in ("a0", "a1", "a2", "choice") if hasattr(value, name)}
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else {}


def list_places(value: Any) -> list[tuple[Any, Any]]:
    """Returns each object within `value` that can be changed, with each of its names, keys or indexes."""
    parts = list_parts(value)
    places = [] if isinstance(value, tuple) else [(value, step) for step in parts]
    return places + [place for part in parts.values() for place in list_places(part)]


def to_comparable(value: Any) -> Any:
    """Returns plain data, without a call of a record's `__eq__`."""
    parts = {step: to_comparable(part) for step, part in list_parts(value).items()}
    if is_record(value):
        return type(value), parts
    if isinstance(value, list | tuple | dict):
        return parts if isinstance(value, dict) else list(parts.values())
    if isinstance(value, float) and math.isnan(value):
        return "not a number"
    return value.value if isinstance(value, Color) else value


def change(data: st.DataObject, value: Any) -> None:
    """Replaces one part of `value`, without validation."""
    places = list_places(value)
    owner, step = places[data.draw(st.integers(0, len(places) - 1))]
    old = list_parts(owner)[step]
    candidates: list[Any] = [
        None,
        -1,
        1.9,
        math.nan,
        "1",
        "red",
        b"\xff",
        Decimal("1.005"),
        TIMES[1].replace(tzinfo=None),
    ]
    candidates += [scalar.values[-1] for scalar in SCALARS]
    candidates += [[old], {1: old}, list_parts(old)]
    new = candidates[data.draw(st.integers(0, len(candidates) - 1))]
    if is_record(old) and not isinstance(old, msgspec.Struct) and data.draw(st.booleans()):
        new = copy.copy(old)
        object.__setattr__(new, "__class__", type("Subclass", (type(old),), {"__slots__": (), "__module__": __name__}))
    if isinstance(owner, msgspec.Struct):
        msgspec.structs.force_setattr(owner, step, new)
    elif is_record(owner):
        object.__setattr__(owner, step, new)
    else:
        owner[step] = new


@examples(150)
@given(st.data())
def test_a_model_that_was_changed_after_its_validation_is_rejected_or_read_back_unchanged(data: st.DataObject) -> None:
    draw: Any = data.draw
    record = draw_record(draw, "Odd")
    if draw(st.booleans()):  # Avro has another encoder for unions
        record.members.append(Member("choice", Scalar(int | str, [1, "a"])))
    version = Version(record, draw(st.sampled_from([kind for kind in EVENT_KINDS if kind != "event"])))
    value = version.construct(record, draw_value(draw, record))
    for owner, _ in list_places(value):
        if is_record(owner):
            owner.__class__.__eq__ = lambda self, other: is_record(other)  # as in a class that compares only ids
    change(data, value)
    expected = to_comparable(value)
    for name in ("avro", "json", "row"):
        try:
            encoded = CODECS[name].write(version, value)
        except DecodeError, row_codec.RowValueError, ValueError, TypeError:
            continue
        assert to_comparable(CODECS[name].read(version, encoded)) == expected, name


@pytest.mark.parametrize(
    ("event_format", "hint"), [("avro", int), ("avro", int | str), ("json", int), ("connect-json", int)]
)
def test_each_format_rejects_a_value_that_a_validator_would_change_again(event_format: Any, hint: Any) -> None:
    cents: Any = Annotated[int, pydantic.AfterValidator(lambda amount: amount * 100)]
    cls: Any = event_type(format=event_format)(pydantic.create_model("Odd", cents=cents, other=hint))
    with pytest.raises(DecodeError, match=r"cents.*would be read back"):
        cloudevents.encode(cls(cents=1, other=1), ATTRIBUTES)


def test_an_extra_value_cannot_replace_a_field() -> None:
    @event_type(format="json")
    class Charge(pydantic.BaseModel, extra="allow"):
        amount_cents: int = pydantic.Field(alias="amountCents")

    assigned: Any = Charge(amountCents=100)
    assigned.amountCents = 5
    parsed: Any = Charge.model_validate({"amountCents": 100, "amount_cents": 5})
    for charge in (assigned, parsed):
        with pytest.raises(DecodeError, match="extra value"):
            cloudevents.encode(charge, ATTRIBUTES)


@pytest.mark.parametrize("kind", EVENT_KINDS)
def test_a_format_names_the_field_whose_value_it_does_not_have(kind: str) -> None:
    extremes: list[tuple[Scalar, Any, str]] = [(INTEGER, 2**63, "avro")]
    extremes += [(FLOAT, value, "json") for value in (math.inf, -math.inf, math.nan)]
    extremes += [(MONEY, Decimal(text), "avro") for text in ("1.005", "10000", "1E+9")]
    for scalar, value, event_format in extremes:
        version = Version(Record("Odd", [Member("extreme", Container(None, scalar))], 0), kind)
        with pytest.raises((DecodeError, msgspec.ValidationError), match="extreme"):
            CODECS[event_format].write(version, version.cls(extreme=value))


@pytest.mark.parametrize("number", ["NaN", "Infinity", "-Infinity"])
def test_a_number_that_json_lacks_is_named_also_in_an_unused_field(number: str) -> None:
    version = Version(Record("Odd", [], 0), "event")
    with pytest.raises(DecodeError, match=f"found {number} "):
        read_record(version, f'{{"ü": {number}}}'.encode())


@pytest.mark.parametrize("kind", EVENT_KINDS)
def test_each_reader_applies_a_constraint(kind: str) -> None:
    lax, strict = (Version(Record("Odd", [Member("count", shape)], 0), kind) for shape in (INTEGER, POSITIVE))
    for name in ("avro", "json", "row", "outbox"):  # a history runs no validation
        data = CODECS[name].write(lax, lax.cls(count=0))
        with pytest.raises((DecodeError, row_codec.RowTypeError), match="count"):
            CODECS[name].read(strict, data)


@pytest.mark.parametrize("kind", EVENT_KINDS)
def test_a_row_from_before_a_field_does_not_change_with_its_default(kind: str) -> None:
    members = [Member("cents", INTEGER), Member("currency", Scalar(str, []), "constant", ("EUR", "USD"))]
    first = Version(Record("Odd", members[:1], 0), kind)
    euros, dollars = (Version(Record("Odd", members, 0), kind, index) for index in (0, 1))
    assert row_types.describe(euros.cls) != row_types.describe(dollars.cls)
    row_check = row_types.RowCheck(row_types.describe(euros.cls), dollars.cls)
    row_check.check(euros.rows.encode(euros.cls(cents=5)))
    with pytest.raises(row_codec.RowTypeError, match=r"Odd\.currency.*Keep the old default"):
        row_check.check(first.rows.encode(first.cls(cents=5)))


@dataclasses.dataclass(frozen=True)
class Money:
    cents: int
    currency: str = "EUR"


class Pair(NamedTuple):
    price: Money


class Prices(TypedDict):
    net: Money


@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (Any, lambda money: [money]),
        (Pair, Pair),
        (Prices, lambda money: {"net": money}),
        (set[Money], lambda money: {money}),
    ],
)
def test_a_decoded_dataclass_keeps_its_defaults_in_types_that_avro_lacks(hint: Any, wrap: Any) -> None:
    cls: Any = type("Odd", (Event,), {"__annotations__": {"odd": hint}}, format="json")
    decode = functools.partial(msgspec.json.decode, b'{"cents": 5}', type=Money)
    assert b"EUR" in json_format.codec(cls).encode(cls(odd=wrap(decode())))
    assert hint is Any or b"EUR" in row_codec.get_codec(hint).encode(wrap(decode()))
