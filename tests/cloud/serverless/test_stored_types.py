"""A class that is rebuilt from a stored type writes the records of the real class, or does not exist."""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import uuid
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest

from sixfold import released
from sixfold.catalog import load_catalog
from sixfold.operations.replay.samples import build_sample
from sixfold.released import StoredType
from sixfold_events import Event, EventDefinitionError, Field, event_type
from sixfold_events.classes import models
from sixfold_events.errors import EventDataError
from sixfold_events.formats import json_format
from sixfold_events.records import cloudevents
from sixfold_functions.serverless import stored_types

CET = datetime.timezone(datetime.timedelta(hours=1))


class Colour(enum.Enum):
    RED = "red"
    OTHER = "other"

    @classmethod
    def _missing_(cls, value: object) -> Colour:
        return cls.RED if value == "RED" else cls.OTHER


class Line(msgspec.Struct, frozen=True):
    """A line of an order."""

    sku: str = "none"
    count: int = 1


class Order(Event, key="order_id", rename="camel", topic="orders", version=3):
    """An order."""

    order_id: uuid.UUID
    lines: list[Line] = msgspec.field(default_factory=list)
    first: Line = Line()
    colour: Colour = Colour.RED
    size: Annotated[Literal["s", "m"], Field(name="Size")] = "m"
    other_size: Annotated[Literal["s", "m"], Field(name="Size")] | None = None
    price: Annotated[decimal.Decimal, Field(precision=6, scale=2, aliases=("cost",))] = decimal.Decimal("1.50")
    weight: float = 0
    at: datetime.datetime = datetime.datetime(2026, 1, 1, tzinfo=CET)
    day: datetime.date | None = None
    digest: Annotated[bytes, Field(name="Digest", size=2)] = b"\xff\x00"
    labels: dict[str, tuple[int, ...]] = msgspec.field(default_factory=dict)
    odd: str = msgspec.field(name="__class__", default="")


class JsonOrder(Order, key="colour", format="json"):
    pass


class StructuredOrder(Order, key="at", format="cloudevents"):
    pass


@event_type(key="user_id")
class Signup(pydantic.BaseModel):
    user_id: int = pydantic.Field(alias="userId")
    tags: list[str] = pydantic.Field(default_factory=list)
    score: float = 0.5


@event_type(format="json")
class JsonSignup(Signup):
    pass


@event_type()
@dataclasses.dataclass
class Ping:
    host: str
    port: int = 80


@event_type(format="json")
@dataclasses.dataclass
class JsonPing(Ping):
    pass


class Stamped(Event):
    id: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)


class Dated(Event):
    day: datetime.date = msgspec.field(default_factory=datetime.date.today)


def rebuild(cls: Any) -> type[Event]:
    return stored_types.rebuild(msgspec.json.decode(msgspec.json.encode(stored_types.describe(cls)), type=StoredType))


def encode(cls: Any, data: Any) -> cloudevents.Message:
    attributes = cloudevents.Attributes(id="1", type=cls.__event__.type, source="/test")
    return cloudevents.encode(json_format.convert(cls, data), attributes)


@pytest.mark.parametrize(
    ("cls", "required"),
    [
        (Order, {"orderId": "A" * 32}),
        (JsonOrder, {"orderId": "A" * 32, "lines": [{}]}),
        (StructuredOrder, {"orderId": "A" * 32}),
        (JsonSignup, {"score": 1, "userId": 7}),
        (Signup, {"userId": 7}),
        (Ping, {"host": "ä"}),
        (JsonPing, {"host": "ä"}),
        (Dated, {"day": "2030-01-02"}),
        (Stamped, {"id": "A" * 32}),
    ],
)
def test_both_classes_write_the_same_record(cls: Any, required: Any) -> None:
    for data in (required, build_sample(cls)):
        message = encode(rebuild(cls), data)
        if models.has_pydantic(cls):
            unset = released.build_headers(json_format.convert(rebuild(cls), data), data)
            message = msgspec.structs.replace(message, headers=[*message.headers, *unset])
        assert message == encode(cls, data)


def test_the_types_of_the_services_keep_their_key_and_value() -> None:
    classes = [cls for cls in load_catalog().events.values() if not stored_types.describe(cls).obstacle]
    assert len(classes) > 50
    for cls in classes:
        real = encode(cls, build_sample(cls))
        stored = encode(rebuild(cls), build_sample(cls))
        assert (stored.topic, stored.key, stored.value) == (real.topic, real.key, real.value)


@pytest.mark.parametrize(("cls", "data"), [(Stamped, {}), (Order, {"orderId": "A" * 32, "colour": "RED"})])
def test_input_that_needs_the_real_class_is_rejected(cls: Any, data: Any) -> None:
    encode(cls, data)
    with pytest.raises(EventDataError, match=r"id|colour"):
        encode(rebuild(cls), data)


class Secret(Event):
    card: Annotated[str, Field(encrypted=True)]


class Tagged(Event):
    tags: list[str] = msgspec.field(default_factory=lambda: ["new"])


class Positive(Event):
    counts: list[Annotated[int, msgspec.Meta(gt=0)]]


class Checked(Event):
    def __post_init__(self) -> None: ...


class Free(Event, format="json"):
    data: dict[str, Any]


class Tree(Event):
    children: list[Tree]


class KeyedByLine(Event, key="line"):
    line: Line | None


@event_type(key="name")
class Lowered(pydantic.BaseModel):
    name: str

    @pydantic.field_validator("name")
    @classmethod
    def lower(cls, name: str) -> str:
        return name.lower()


@event_type()
class Stripped(pydantic.BaseModel, str_strip_whitespace=True):
    name: str


@pytest.mark.parametrize(
    ("cls", "reason"),
    [
        (Secret, "encrypted fields"),
        (Tagged, "computes a default"),
        (Positive, "Positive.counts has a constraint"),
        (Checked, "validators"),
        (Free, "Any in Free.data"),
        (Tree, "recursive"),
        (KeyedByLine, "its key"),
        (Lowered, "validators"),
        (Stripped, "settings"),
    ],
)
def test_a_type_with_behavior_beyond_its_schema_is_rejected(cls: Any, reason: str) -> None:
    with pytest.raises(EventDefinitionError, match=reason):
        rebuild(cls)


def build_record(name: str, *types: Any) -> Any:
    fields = [{"name": f"f{index}", "type": field_type} for index, field_type in enumerate(types)]
    return {"type": "record", "name": name, "namespace": "events", "fields": fields}


def test_a_forged_schema_is_rejected() -> None:
    doubling = build_record("R0", "long")
    for level in range(1, 20):
        doubling = build_record(f"R{level}", doubling, f"events.R{level - 1}")
    valid = StoredType(type="a", topic="a", schema=build_record("A", "long"))
    stored_types.rebuild(valid)
    forgeries: list[dict[str, Any]] = [
        {"schema": None},
        {"schema": doubling},
        {"schema": build_record("A", "print(1)")},
        {"schema": build_record("A", {"type": "array", "items": build_record("Empty")})},
        {"schema": {**valid.schema, "doc": "x" * stored_types.BYTES_MAX}},
        {"type": "../a"},
        {"key": "missing"},
        {"defaults": {"A.f0": "text"}},
    ]
    for forgery in forgeries:
        with pytest.raises(EventDefinitionError):
            stored_types.rebuild(msgspec.structs.replace(valid, **forgery))
