"""A pydantic model or a dataclass is read back unchanged from each format, or is rejected with the reason."""

import dataclasses
import datetime
import enum
import functools
import io
import json
import subprocess
import sys
import uuid
import zoneinfo
from decimal import Decimal
from types import GenericAlias
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import fastavro
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AliasChoices, AliasPath, BaseModel, ConfigDict
from pydantic.alias_generators import to_camel
from tests.support.examples import examples

from sixfold import row_codec
from sixfold.operations.replay.samples import build_sample
from sixfold_events import DecodeError, Event, EventDefinitionError, Field, event_type
from sixfold_events.errors import EventDataError
from sixfold_events.formats import avro, json_format
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry

T = TypeVar("T")
ATTRIBUTES = cloudevents.Attributes(id="1", type="odd", source="/tests", time_ms=0)
FORMATS = pytest.mark.parametrize("event_format", ["avro", "json"])
ZONES = st.sampled_from([datetime.UTC, datetime.timezone(datetime.timedelta(hours=5, minutes=45))])
DATETIMES = st.datetimes(datetime.datetime(1, 1, 2), datetime.datetime(9999, 12, 30), timezones=ZONES)  # noqa: DTZ001
NAIVE = datetime.datetime(2024, 1, 1)  # noqa: DTZ001


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Kind(NamedTuple):
    """The type of a field, with its valid values."""

    hint: Any
    values: st.SearchStrategy[Any]


SCALARS = st.sampled_from(
    [
        Kind(str, st.text(max_size=4)),
        Kind(int, st.integers(-(2**63), 2**63 - 1)),
        Kind(float, st.floats(allow_nan=False, allow_infinity=False)),
        Kind(bool, st.booleans()),
        Kind(bytes, st.text(max_size=4).map(str.encode)),
        Kind(uuid.UUID, st.uuids()),
        Kind(Color, st.sampled_from(Color)),
        Kind(Literal["a", "b"], st.sampled_from("ab")),
        Kind(datetime.date, st.dates()),
        Kind(datetime.datetime, DATETIMES.map(lambda time: time.replace(fold=0))),  # a row rejects fold=1
        Kind(Annotated[Decimal, Field(precision=6, scale=2)], st.decimals(-9999, 9999, places=2)),
    ]
)
ALIASES = st.sampled_from(["none", "alias", "validation_alias", "serialization_alias", "both", "choices"])
CONFIGS = st.fixed_dictionaries(
    {}, optional={"strict": st.just(True), "extra": st.just("forbid"), "alias_generator": st.just(to_camel)}
)


def build_field(name: str, alias: str) -> Any:
    options: dict[str, Any] = {
        "none": {},
        "both": {"validation_alias": f"in_{name}", "serialization_alias": f"out_{name}"},
        "choices": {"validation_alias": AliasChoices(f"new_{name}", f"old_{name}")},
    }
    return pydantic.Field(**options.get(alias, {alias: f"other_{name}"}))


def draw_kind(draw: st.DrawFn, path: str, styles: list[str]) -> Kind:
    is_nested = len(path) < 5 and draw(st.integers(0, 2)) == 0
    kind = draw_class(draw, path, styles) if is_nested else draw(SCALARS)
    wrappers = [
        kind,
        Kind(kind.hint | None, st.none() | kind.values),
        Kind(GenericAlias(list, kind.hint), st.lists(kind.values, max_size=2)),
        Kind(GenericAlias(tuple, (kind.hint, ...)), st.lists(kind.values, max_size=2).map(tuple)),
        Kind(GenericAlias(dict, (str, kind.hint)), st.dictionaries(st.sampled_from(["a_0", "k"]), kind.values)),
    ]
    return wrappers[draw(st.integers(0, len(wrappers) - 1))]


def draw_class(draw: st.DrawFn, name: str, styles: list[str]) -> Kind:
    """Draws a class in one of `styles`. Its fields have only those styles that can be inside it."""
    style = draw(st.sampled_from(styles))
    inner_styles = ["model", "pydantic dataclass" if style in ("model", "pydantic dataclass") else "dataclass"]
    kinds = {f"a_{index}": draw_kind(draw, f"{name}{index}", inner_styles) for index in range(draw(st.integers(1, 3)))}
    hints = {field: kind.hint for field, kind in kinds.items()}
    values = st.fixed_dictionaries({field: kind.values for field, kind in kinds.items()})
    cls: Any
    if style == "event":
        cls = type(name, (Event,), {"__annotations__": hints})
    elif style == "dataclass":
        cls = dataclasses.make_dataclass(name, hints.items(), frozen=draw(st.booleans()), slots=draw(st.booleans()))
    else:
        config: Any = draw(CONFIGS)
        namespace = {"__annotations__": hints, **{field: build_field(field, draw(ALIASES)) for field in hints}}
        if style == "model":
            cls = type(name, (BaseModel,), {**namespace, "model_config": config, "__module__": __name__})
        else:
            cls = pydantic.dataclasses.dataclass(type(name, (), namespace), config=config)
        validate = pydantic.TypeAdapter(cls).validate_python
        return Kind(cls, values.map(lambda fields: validate(fields, strict=False, by_alias=False, by_name=True)))
    return Kind(cls, values.map(lambda fields: cls(**fields)))


@st.composite
def draw_event(draw: st.DrawFn) -> Any:
    return draw(draw_class(draw, "Odd", ["model", "pydantic dataclass", "dataclass", "event"]).values)


def encode(event: Any) -> bytes:
    value = cloudevents.encode(event, ATTRIBUTES).value
    assert value is not None
    return value


def read_back(event: Any) -> Any:
    return TypeRegistry([type(event)]).decode_as(type(event), encode(event))


def declare(event_format: Any, hint: Any, default: Any = ..., **config: Any) -> Any:
    """Returns an event class with the one field `value`."""
    model = pydantic.create_model("Odd", __config__=ConfigDict(**config), value=(hint, default))  # type: ignore[typeddict-item]
    return event_type(format=event_format)(model)


@examples(60)
@given(draw_event(), st.sampled_from(["avro", "json"]))
def test_a_generated_model_is_read_back_as_an_event_a_row_and_a_sample(event: Any, event_format: Any) -> None:
    cls = type(event)
    if isinstance(event, Event):
        cls.__event__ = cls.__event__._replace(format=event_format)
    else:
        event_type(format=event_format)(cls)
    assert read_back(event) == event
    assert type(read_back(json_format.convert(cls, build_sample(cls)))) is cls
    if isinstance(event, BaseModel):
        codec = row_codec.Codec[Any](cls)
        assert codec.decode(codec.encode(event)) == event
        if event_format == "json":  # as a consumer without Sixfold reads it
            assert cls.model_validate_json(encode(event)) == event


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    lives: int = pydantic.Field(gt=0, alias="livesLeft")


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Puppy(Dog):
    age: int = 0


class Page[T](BaseModel):
    items: list[T]


@pydantic.dataclasses.dataclass
class Point:
    x: pydantic.PositiveInt


Pet = Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]
Cents = Annotated[int, pydantic.AfterValidator(lambda amount: amount * 100)]
BERLIN = zoneinfo.ZoneInfo("Europe/Berlin")


@pytest.mark.parametrize(
    ("formats", "hint", "value"),
    [
        ("avro json", Annotated[Decimal | None, pydantic.Field(max_digits=5, decimal_places=2)], "1.5"),
        ("avro json", pydantic.condecimal(max_digits=5, decimal_places=2), "1.5"),
        ("avro json", pydantic.AwareDatetime, datetime.datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=datetime.UTC)),
        ("avro json", pydantic.HttpUrl, "https://example.com/a"),
        ("avro json", Page[Cat], {"items": [{"livesLeft": 1}]}),
        ("avro json", Annotated[str, pydantic.AfterValidator(str.upper)], "a"),
        ("avro", bytes, b"\xff"),
        ("avro", float, float("inf")),
        ("json", datetime.datetime, NAIVE),
        ("avro", list[Pet], [{"kind": "cat", "livesLeft": 9}, {"kind": "dog"}]),
        ("json", list[Pet], [{"kind": "cat", "livesLeft": 9}, {"kind": "dog"}]),
        ("json", pydantic.RootModel[list[Cat]], [{"livesLeft": 9}]),
        ("json", set[int], {1, 2}),
        ("json", Decimal, "1E+40"),
    ],
)
def test_a_type_of_pydantic_is_read_back_and_has_a_sample(formats: str, hint: Any, value: Any) -> None:
    for event_format in formats.split():
        cls = declare(event_format, hint)
        assert read_back(cls(value=value)) == cls(value=value)
        json_format.convert(cls, build_sample(cls))


@pytest.mark.parametrize("prefix", [avro.build_id_prefix(7), avro.build_guid_prefix(uuid.UUID(int=7))])
def test_a_model_is_written_with_the_schema_id_of_a_registry(prefix: avro.SchemaIdPrefix) -> None:
    cls = declare("avro", Cat)
    registry = TypeRegistry()
    event = cls(value=Cat(livesLeft=1))
    message = cloudevents.encode(event, ATTRIBUTES, prefix)
    registry.add_schema(7 if prefix.prefix else uuid.UUID(int=7), avro.build_schema(cls))
    assert registry.decode_as(cls, message.value, message.headers) == event


@FORMATS
def test_a_time_in_the_repeated_hour_keeps_its_instant(event_format: str) -> None:
    time = datetime.datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)
    assert read_back(declare(event_format, datetime.datetime)(value=time)).value.timestamp() == time.timestamp()


@pytest.mark.parametrize(
    ("formats", "hint", "value", "reason"),
    [
        ("avro json", Cents, 100, "field value: would be read back with another value"),
        ("avro json", pydantic.PositiveInt, -1, "field value: input should be greater than 0"),
        ("avro json", int, 1.9, "field value: input should be a valid integer"),
        ("avro json", list[Dog], [Puppy()], r"field value\[0\]: has the type Puppy, but would be read back as Dog"),
        ("avro", datetime.datetime, NAIVE, "field value: has no time zone"),
        ("json", float | None, float("inf"), "field value: expected a finite number, found inf"),
        ("json", Any, uuid.UUID(int=1), "field value: has the type UUID, but would be read back as str"),
        ("json", bytes, b"\xff", "cannot be written as json"),
    ],
)
def test_a_value_that_would_not_be_read_back_is_rejected(formats: str, hint: Any, value: Any, reason: str) -> None:
    for event_format in formats.split():
        event = declare(event_format, hint).model_construct(value=value)  # as after an assignment
        with pytest.raises(EventDataError, match=reason):
            encode(event)


@pytest.mark.parametrize(
    ("event_format", "hint", "default", "reason"),
    [
        ("json", list[pydantic.SecretStr], ..., "Odd.value: a secret would be stored as asterisks"),
        ("json", pydantic.Secret[int], ..., "Odd.value: a secret"),
        ("json", int, pydantic.Field(exclude=True), "Odd.value: an excluded field .* needs a default"),
        ("json", int, pydantic.Field(validation_alias=AliasPath("a", 0)), "Odd.value: an AliasPath"),
        ("avro", Annotated[str, Field(encrypted=True)], ..., "Odd.value: only an Event has encrypted fields"),
        ("avro", list[int] | list[str], ..., 'Odd.value: the members of a union .* format="json"'),
        ("avro", Decimal, ..., "Odd.value: a Decimal .* max_digits"),
        ("avro", int | None, 5, "Odd.value: an Optional field's default"),
        ("avro", str, None, "give each default the type of its field"),
        ("avro", pydantic.NaiveDatetime, ..., 'Odd.value: .* format="json"'),
    ],
)
def test_a_field_that_cannot_be_stored_is_rejected_at_the_declaration(
    event_format: str, hint: Any, default: Any, reason: str
) -> None:
    with pytest.raises(EventDefinitionError, match=reason):
        declare(event_format, hint, default)


@pytest.mark.parametrize(
    ("cls", "reason"),
    [
        (type("Plain", (), {}), "write it above @dataclass"),
        (type("Old", (type("BaseModel", (), {"__module__": "pydantic.v1.main"}),), {}), "found one of pydantic 1"),
        (Page, "is generic"),
        (pydantic.RootModel[int], "found a RootModel"),
        (dataclasses.make_dataclass("Outer", [("point", Point)]), "Outer.point: the pydantic dataclass Point"),
        (dataclasses.make_dataclass("Outer", [("seed", dataclasses.InitVar[int])]), "InitVar"),
        (declare("avro", int), "already declared"),
    ],
)
def test_a_class_that_cannot_be_an_event_is_rejected(cls: Any, reason: str) -> None:
    with pytest.raises(EventDefinitionError, match=reason):
        event_type(format="json")(cls)


@FORMATS
def test_computed_and_excluded_fields_are_not_written(event_format: Any) -> None:
    @event_type(format=event_format)
    class Login(BaseModel, extra="forbid"):
        user: str
        password: pydantic.SecretStr = pydantic.Field(default=pydantic.SecretStr(""), exclude=True)

        @pydantic.computed_field
        def greeting(self) -> str:
            return "hello"

    value = encode(Login(user="ada", password=pydantic.SecretStr("hunter2")))
    assert not any(text in value for text in (b"hunter2", b"*", b"hello"))
    assert TypeRegistry().decode_as(Login, value) == Login(user="ada")  # type: ignore[arg-type, comparison-overlap]


def test_extra_fields_are_kept_in_json_and_rejected_for_avro() -> None:
    assert read_back(declare("json", int, extra="allow")(value=1, other=[2])).other == [2]
    with pytest.raises(EventDefinitionError, match='extra="allow"'):
        declare("avro", int, extra="allow")


@FORMATS
def test_a_generic_model_is_declared_with_its_arguments(event_format: Any) -> None:
    class Batch(BaseModel, Generic[T]):
        items: list[T]

    event_type(format=event_format)(Batch[Dog])
    assert read_back(Batch[Dog](items=[Dog()])) == Batch[Dog](items=[Dog()])


@event_type()
class Early(BaseModel):
    later: Later


@dataclasses.dataclass
class Later:
    amount: int

    def __post_init__(self) -> None:
        {1: "known"}[self.amount]


def test_an_alias_generator_is_rejected_above_a_plain_dataclass() -> None:
    with pytest.raises(EventDefinitionError, match="make Later a class of pydantic"):
        declare("json", Later, alias_generator=to_camel)


def test_a_model_may_refer_to_a_later_class() -> None:
    assert read_back(Early(later=Later(1))) == Early(later=Later(1))


class Adopted(Event, format="json"):
    cats: list[Cat]
    later: Later | None = None


@pytest.mark.parametrize(
    ("cls", "text", "reason"),
    [
        (Adopted, '{"cats": [{"livesLeft": -77}]}', "field cats[0].livesLeft: input should be greater than 0"),
        (Adopted, '{"cats": [], "later": {"amount": 2}}', "validation raised KeyError: 2"),
        (declare("json", Pet), '{"value": {"kind": "77"}}', "field value: expected one of 'cat', 'dog' in 'kind'"),
        (
            declare("json", Cat),
            '{"value": {"kind": "77"}}',
            "field value.kind: input should be 'cat'; field value.livesLeft: is required but missing",
        ),
        (declare("json", int), '{"value"', "not valid JSON: EOF while parsing an object at line 1 column 8"),
    ],
)
def test_an_invalid_record_is_reported_by_field_and_without_its_values(cls: Any, text: str, reason: str) -> None:
    with pytest.raises(DecodeError) as raised:
        TypeRegistry([cls]).decode_as(cls, text.encode())
    assert str(raised.value) == reason


@FORMATS
def test_an_old_record_gets_renamed_fields_and_defaults_of_its_own(event_format: Any) -> None:
    @event_type(format=event_format, version=2)
    class Order(BaseModel):
        name: Annotated[str, Field(aliases=("title",))]
        count: int = pydantic.Field(0, validation_alias=AliasChoices("count", "n"))
        tags: list[str] = []
        price: Cents = 5
        dog: Dog = Dog()
        token: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    cls: Any = Order
    registry = TypeRegistry([cls])
    old = {"title": "a", "n": 2, "removed": 3}
    value = json.dumps(old).encode()
    if event_format == "avro":
        fields = [{"name": name, "type": "string" if name == "title" else "long"} for name in old]
        schema = {"type": "record", "name": "Order", "fields": fields}
        buffer = io.BytesIO()
        fastavro.schemaless_writer(buffer, schema, old)
        registry.add_schema(7, schema)
        value = avro.build_id_prefix(7).prefix + buffer.getvalue()
    orders: list[Any] = [registry.decode_as(cls, value) for _ in range(2)]
    assert [(order.name, order.count, order.tags, order.price) for order in orders] == [("a", 2, [], 5)] * 2
    assert orders[0].token != orders[1].token


class Shelter(msgspec.Struct):
    cat: Cat


@pytest.mark.parametrize(
    ("hint", "value"),
    [(Cat | Dog, Dog()), (list[tuple[int, Point]], [(1, Point(1))]), (Shelter, Shelter(Cat(livesLeft=1)))],
)
def test_a_row_may_contain_models(hint: Any, value: Any) -> None:
    codec = row_codec.Codec[Any](hint)
    assert codec.decode(codec.encode(value)) == value


def test_a_row_is_validated_when_it_is_written_and_read() -> None:
    codec = row_codec.Codec[Any](Cat)
    with pytest.raises(row_codec.RowValueError, match="greater than 0"):
        codec.encode(Cat.model_construct(lives=0))
    with pytest.raises(row_codec.RowTypeError, match="greater than 0"):
        codec.decode(msgspec.msgpack.encode({"lives": 0}))
    for hint, value in ((Cents, 1), (datetime.datetime, NAIVE.replace(tzinfo=BERLIN))):
        cls = declare("json", hint)
        with pytest.raises(row_codec.RowValueError, match="would be read back"):
            row_codec.Codec[Any](cls).encode(cls(value=value))
    with pytest.raises(row_codec.RowTypeError, match="asterisks"):
        row_codec.Codec(pydantic.create_model("Login", password=pydantic.SecretStr))


def build_counter(base: Any = BaseModel, default: Any = 0, **config: Any) -> Any:
    namespace = {"__annotations__": {"total_cents": int}, "total_cents": default, "model_config": config}
    return type("Counter", (base,), {**namespace, "__module__": __name__})


class Wrapping(BaseModel):
    @pydantic.model_validator(mode="wrap")
    @classmethod
    def wrap(cls, data: Any, handler: Any) -> Any:
        return handler(data)


class Initializing(BaseModel):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


@pytest.mark.parametrize(
    "cls",
    [
        build_counter(alias_generator=to_camel),
        build_counter(default=pydantic.Field(0, alias="cents")),
        build_counter(Wrapping, alias_generator=to_camel),
        build_counter(Initializing, alias_generator=to_camel, validate_by_name=True),
    ],
)
def test_a_stored_row_survives_adding_and_removing_an_alias(cls: Any) -> None:
    plain = build_counter()
    for old, new in ((plain, cls), (cls, plain)):
        row = old.model_construct(total_cents=2)
        data = row_codec.Codec[Any](GenericAlias(list, old)).encode([row])
        assert row_codec.Codec[Any](GenericAlias(list, new)).decode(data)[0].total_cents == 2
        holder = msgspec.defstruct("Holder", [("counter", new)], array_like=True)
        assert row_codec.Codec[Any](holder).decode(data).counter.total_cents == 2


def test_a_row_that_could_be_read_only_by_its_aliases_is_rejected() -> None:
    outer = pydantic.create_model("Outer", __base__=Initializing, counter=build_counter(alias_generator=to_camel))
    for cls in (build_counter(Initializing, alias_generator=to_camel), outer):
        with pytest.raises(row_codec.RowTypeError, match=r"Counter.total_cents: .* validate_by_name=True"):
            row_codec.Codec(cls)


@dataclasses.dataclass
class Tally:
    name: str = "a"

    def __post_init__(self) -> None:
        self._count = 0

    @functools.cached_property
    def title(self) -> str:
        return self.name.title()


class PrivateTally(BaseModel):
    _count: int = 0


@dataclasses.dataclass
class SlotTally:
    __slots__ = ("_count",)


class StructTally(msgspec.Struct, dict=True):
    name: str = "a"


@pytest.mark.parametrize("cls", [Tally, PrivateTally, SlotTally, StructTally])
def test_a_row_is_rejected_if_an_attribute_outside_its_fields_would_be_lost(cls: Any) -> None:
    row = cls()
    codec = row_codec.Codec[Any](cls)
    list_codec = row_codec.Codec[Any](GenericAlias(list, cls))
    getattr(row, "title", None)  # a cached property is not state
    assert codec.decode(codec.encode(row)) == row
    row._count = 1
    for encode_row in (codec.encode, lambda row: list_codec.encode([row])):
        with pytest.raises(row_codec.RowValueError, match=f"{cls.__name__}._count is not a field"):
            encode_row(row)


@FORMATS
def test_a_table_class_of_sqlmodel_is_rejected(event_format: Any) -> None:
    hero = build_counter(table=True)
    reason = "table=True, .* base model"  # SQLModel marks the class in its config
    with pytest.raises(EventDefinitionError, match=reason):
        event_type(format=event_format)(hero)
    with pytest.raises(EventDefinitionError, match=reason):
        declare(event_format, hero | None)
    with pytest.raises(row_codec.RowTypeError, match=reason):
        row_codec.Codec(hero)


@FORMATS
def test_all_fields_of_a_value_without_its_headers_are_set_but_foreign_json_keeps_its_own(event_format: Any) -> None:
    cls = declare(event_format, str | None, None)
    assert read_back(cls()).model_dump(exclude_unset=True) == {"value": None}
    foreign: Any = TypeRegistry([cls]).decode_as(cls, b"{}", [("content-type", b"application/json")])
    assert foreign.model_dump(exclude_unset=True) == {}


@pytest.mark.parametrize("text", ["aGk=", "YUdrPQ=="])  # the second is valid Base64 after decoding, too
def test_an_avro_error_advises_json_if_that_can_store_the_value(text: str) -> None:
    with pytest.raises(EventDataError, match=r'field value: .*format="json"'):
        encode(declare("avro", pydantic.Base64Str)(value=text))
    event = declare("json", pydantic.Base64Str)(value=text)
    assert read_back(event) == event
    with pytest.raises(EventDataError, match=r"greater than 0$"):
        encode(declare("avro", pydantic.PositiveInt).model_construct(value=0))


def test_dataclasses_work_without_importing_pydantic() -> None:
    program = """
import dataclasses, sys
from sixfold.machine import clock; from sixfold import event_type; from sixfold import publisher; from sixfold import row_codec
for name in ("avro", "json"):
    cls = event_type(format=name)(dataclasses.make_dataclass("Order", [("count", int)]))
    publisher.create_record(cls(1), source="/", clock=clock.SystemClock())
    row_codec.Codec(cls).encode(cls(1))
sys.exit(any(name.startswith("pydantic") for name in sys.modules))
"""
    subprocess.run([sys.executable, "-c", program], check=True)
