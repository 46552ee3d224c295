"""A model with a proof gets the same bytes as one that is read back, and passes that check too."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import uuid
from decimal import Decimal
from types import GenericAlias
from typing import Annotated, Any, Literal, Optional
from unittest import mock

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field, create_model
from tests.support.examples import examples

from sixfold import row_codec
from sixfold_events.classes import round_trip
from sixfold_events.formats import json_format


class Color(enum.StrEnum):
    RED = "red"


class Shape(enum.Enum):
    ROUND = "round"


class Level(enum.IntEnum):
    LOW = 1


class Rank(enum.Enum):
    FIRST = 1


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Part(BaseModel):
    name: str = ""


class WiderPart(Part):
    size: int = 0


class Tagged(BaseModel):
    tags: set[str]
    level: Level


ZONED_TIMES = st.datetimes(timezones=st.timezones())
OFFSETS = st.sampled_from(["", "Z", "+05:45", "-00:30"])
PARSED_TIMES = st.builds("{}{}".format, st.datetimes(), OFFSETS).map(
    pydantic.TypeAdapter(datetime.datetime).validate_python
)
TIMES = PARSED_TIMES | ZONED_TIMES | st.datetimes(timezones=st.sampled_from([None, datetime.UTC]))
KINDS: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (bool, st.booleans()),
    (int, st.integers(-(2**63), 2**63)),
    (pydantic.PositiveInt, st.integers(-1, 2)),
    (float, st.floats()),
    (str, st.text()),
    (Annotated[str, Field(pattern="^a", max_length=2)], st.text("ab", max_size=3)),
    (Annotated[list[int], Field(min_length=1)], st.lists(st.just(1), max_size=1)),
    (Literal["red"], st.sampled_from(["red", "blue"])),
    (Color, st.just(Color.RED)),
    (Shape, st.just(Shape.ROUND)),
    (Level, st.just(Level.LOW)),
    (Rank, st.just(Rank.FIRST)),
    (Access, st.sampled_from([Access.READ, Access.READ | Access.WRITE])),
    (Decimal, st.decimals() | st.sampled_from([Decimal("1E+3"), Decimal("-0.0")])),
    (uuid.UUID, st.uuids()),
    (datetime.date, st.dates()),
    (datetime.datetime, TIMES),
    (pydantic.AwareDatetime, TIMES),
    (Part, st.sampled_from([Part(), WiderPart(), Part().model_copy(update={"other": 1})])),
]


def wrap_in_sets(hint: Any, value: Any) -> list[tuple[Any, Any]]:
    """Returns each kind of set of `hint`, with a value. The last value has the other kind."""
    try:
        elements = {value}
    except TypeError:
        return []
    kinds = [(set, set), (frozenset, frozenset), (set, frozenset)]
    return [(GenericAlias(declared, hint), actual(elements)) for declared, actual in kinds]


def encode(value: BaseModel) -> tuple[bytes, bytes]:
    return json_format.ValueCodec(type(value)).encode(value), row_codec.Codec[Any](type(value)).encode(value)


@pytest.mark.parametrize(("hint", "values"), KINDS, ids=map(str, range(len(KINDS))))
@examples(30)
@given(data=st.data())
def test_a_proof_never_changes_the_result(hint: Any, values: st.SearchStrategy[Any], data: st.DataObject) -> None:
    _, other_values = data.draw(st.sampled_from(KINDS))
    value = data.draw(values if data.draw(st.integers(0, 3)) < 3 else other_values | st.none())
    for _ in range(data.draw(st.integers(0, 2))):
        key = data.draw(st.sampled_from(["a", "", 1]))
        wrapped = [
            (hint | None, value),
            (GenericAlias(list, hint), [value]),
            (GenericAlias(dict, (str, hint)), {key: value}),
            *wrap_in_sets(hint, value),
        ]
        hint, value = data.draw(st.sampled_from(wrapped))
    config = pydantic.ConfigDict(strict=data.draw(st.booleans()))
    model = create_model("Model", value=hint, __config__=config).model_construct(value=value)
    if round_trip.build_predicate(type(model))(model):
        with mock.patch.object(round_trip, "build_predicate", return_value=lambda value: False):
            expected = encode(model)
        assert encode(model) == expected


@dataclasses.dataclass
class Line:
    sku: str = "a"
    cents: float = 1.5


class Entry(msgspec.Struct):
    sku: str = "a"
    note: str | None = None
    price: Decimal = Decimal(1)
    at: datetime.datetime = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
    tags: list[str] = []


PLAIN_DATA = st.recursive(
    st.none() | st.floats() | st.binary() | st.sampled_from([1, "a", Color.RED, (1,), bytearray(), Line()]),
    lambda parts: st.lists(parts) | st.dictionaries(st.sampled_from(["a", 1, None, Color.RED, (1,)]), parts),
    max_leaves=4,
)
ROW_KINDS = [*KINDS, (bytes, st.binary()), (Any, PLAIN_DATA), (list, PLAIN_DATA), (dict, PLAIN_DATA)]


def wrap(hint: Any, value: Any, key: Any) -> list[tuple[Any, Any]]:
    """Returns each container of `hint`, with a value."""
    struct = msgspec.defstruct("Row", [("value", hint)])
    dataclass = dataclasses.make_dataclass("Row", [("value", hint)])
    return [
        (Optional[hint], value),  # noqa: UP045 (not every hint has `|`)
        (GenericAlias(list, hint), [value]),
        (GenericAlias(dict, (str, hint)), {key: value}),
        (GenericAlias(tuple, (hint, ...)), (value, value)),
        (GenericAlias(tuple, (hint, ...)), [value]),
        (GenericAlias(tuple, (hint, Any)), (value, b"\xff")),
        (GenericAlias(tuple, (str, hint)), (key, value)),
        (GenericAlias(tuple, hint), (value, value)),
        *wrap_in_sets(hint, value),
        (struct, struct(value)),
        (dataclass, dataclass(value)),
    ]


def encode_row(hint: Any, value: Any) -> bytes | type[Exception]:
    try:
        return row_codec.Codec[Any](hint).encode(value)
    except (row_codec.RowTypeError, row_codec.RowValueError) as error:
        return type(error)


@pytest.mark.parametrize(("hint", "values"), ROW_KINDS, ids=map(str, range(len(ROW_KINDS))))
@examples(30)
@given(data=st.data())
def test_a_proof_never_changes_a_row(hint: Any, values: st.SearchStrategy[Any], data: st.DataObject) -> None:
    _, other_values = data.draw(st.sampled_from(ROW_KINDS))
    value = data.draw(values if data.draw(st.integers(0, 3)) < 3 else other_values | st.none())
    for _ in range(data.draw(st.integers(0, 3))):
        hint, value = data.draw(st.sampled_from(wrap(hint, value, data.draw(st.sampled_from(["a", "", 1])))))
    with mock.patch.object(round_trip, "build_predicate", return_value=lambda value: False):
        expected = encode_row(hint, value)
    assert encode_row(hint, value) == expected


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Any, [{"sku": "a", "tags": ["b"]}]),
        (list, [{"sku": "a"}]),
        (dict, {"items": [1, None]}),
        (list[dict[str, Any]], [{"sku": "a"}]),
        (Entry, Entry()),
        (list[Entry], [Entry()]),
        (list[Line], [Line()]),
        (dict[str, list[Part]] | None, {"a": [Part()]}),
        (list[tuple[int, Entry]], [(1, Entry())]),
        (tuple[Part, ...], (Part(),)),
        (dict[str, set[str]], {"a": {"b"}}),
        (frozenset[Level], frozenset({Level.LOW})),
        (tuple[Color, Shape, Rank, Literal["a"]], (Color.RED, Shape.ROUND, Rank.FIRST, "a")),
        (Tagged, Tagged(tags={"a"}, level=Level.LOW)),
    ],
    ids=str,
)
def test_a_row_of_containers_and_classes_is_not_read_back(hint: Any, value: Any) -> None:
    codec = row_codec.Codec[Any](hint)
    with mock.patch.object(row_codec, "_find_difference", return_value=None) as compare:
        data = codec.encode(value)
    assert compare.call_count == 0
    assert codec.decode(data) == value


def test_a_plain_nested_model_has_a_proof() -> None:
    cls = create_model("Model", first=Part | None, others=list[Part], count=pydantic.PositiveInt, at=datetime.datetime)
    model = cls.model_validate_json('{"first": null, "others": [{}], "count": 1, "at": "2026-01-01T10:00:00+01:00"}')
    assert round_trip.build_predicate(cls)(model)
    assert not round_trip.may_run_user_code(cls)
    assert round_trip.may_run_user_code(create_model("Other", id=(uuid.UUID, Field(default_factory=uuid.uuid4))))


@pytest.mark.parametrize(
    "feature",
    [
        pydantic.AfterValidator(str.upper),
        pydantic.PlainSerializer(lambda value: "other"),
        pydantic.StringConstraints(strip_whitespace=True),
        Field(alias="other"),
        Field(exclude=True),
        pydantic.Json,
        pydantic.ConfigDict(str_to_upper=True),
        pydantic.ConfigDict(extra="allow"),
    ],
)
def test_a_feature_that_can_change_a_value_prevents_a_proof(feature: Any) -> None:
    config: Any = feature if isinstance(feature, dict) else {}
    cls = create_model("Model", value=(Annotated[str, feature], "a"), __config__=config)
    assert not round_trip.build_predicate(cls)(cls.model_construct())


def test_json_of_a_proven_model_does_not_depend_on_its_base_classes() -> None:
    @dataclasses.dataclass
    class Audited:
        author: str = ""

    class Size(enum.StrEnum):
        def __new__(cls, value: str, label: str) -> Size:
            member = str.__new__(cls, label)
            member._value_ = value
            return member

        SMALL = "s", "Small"

    inherited: Any = create_model("Model", __base__=(BaseModel, Audited), size=(str, "s"))
    labeled: Any = create_model("Model", author=(str, ""), size=(Size, Size.SMALL))
    for cls in (inherited, labeled):
        text, row = encode(cls())
        assert text == b'{"author":"","size":"s"}'
        assert msgspec.msgpack.decode(row) == {"author": "", "size": "s"}


def test_a_model_with_more_nested_lists_than_python_has_nested_loops_is_encoded() -> None:
    hint: Any = int
    for _ in range(30):
        hint = GenericAlias(list, hint)
    text, _ = encode(create_model("Model", value=hint)(value=[[]]))
    assert text == b'{"value":[[]]}'


def test_an_integer_that_no_reader_accepts_is_rejected() -> None:
    cls = create_model("Model", value=int)
    with pytest.raises(ValueError, match="digits"):
        json_format.ValueCodec(cls).encode(cls(value=10**5000))
