"""A history gives back each value as it was, whatever its validators, defaults and zones are, or the run is stuck."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import decimal
import enum
import ipaddress
import itertools
import pathlib
import uuid
import zoneinfo
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypedDict

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.workflow_driver import Driver, Order

from sixfold import Event, Field, Run, event_type, workflow
from sixfold.bus.base import NewRecord
from sixfold.row_codec import RowTypeError, RowValueError
from sixfold.testing import Harness
from sixfold.workflows import stored_values
from sixfold.workflows.declaration import encode_value
from sixfold.workflows.failures import ChangedCodeError, StuckError

pytestmark = pytest.mark.integrity
Id = NewType("Id", int)
REJECTS: list[bool] = []
"""While it has an item, each validator fails, as one does that compares with the current time."""
ZONES = st.sampled_from(
    [None, datetime.UTC, datetime.timezone(-datetime.timedelta(hours=3.5)), zoneinfo.ZoneInfo("CET")]
)
LEAVES = st.one_of(
    *(st.none(), st.booleans(), st.integers(), st.floats(), st.text(), st.binary(), st.decimals(allow_nan=False)),
    *(st.uuids(), st.dates(), st.timedeltas(), st.datetimes(timezones=ZONES).map(lambda time: time.replace(fold=0))),
)
PLAIN_DATA = st.recursive(
    LEAVES, lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(LEAVES, inner), max_leaves=8
)


def store(value: Any, hint: Any) -> bytes:
    return encode_value(stored_values.get_codec(hint), value, "it")


def load(data: bytes, hint: Any) -> Any:
    return stored_values.get_codec(hint).decode(data)


@given(PLAIN_DATA)
def test_plain_data_needs_no_annotation(value: Any) -> None:
    data = store(value, Any)
    assert repr(load(data, Any)) == repr(value)
    msgspec.json.encode(stored_values.to_json_data(data))


def mark(text: str) -> str:
    if REJECTS:
        raise ValueError("too late")
    return f"{text}!"


class Color(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: decimal.Decimal
    tags: frozenset[Color] = frozenset({Color.RED})


class Line(TypedDict, total=False):
    point: Point


class Struct(msgspec.Struct, frozen=True, rename="camel", tag=True):
    long_name: str

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "long_name", mark(self.long_name))


@dataclasses.dataclass(frozen=True)
class Box[T]:
    name: str
    items: list[T]

    def __post_init__(self) -> None:
        object.__setattr__(self, "size", len(self.items))
        object.__setattr__(self, "name", mark(self.name))


class Hosts(pydantic.RootModel[set[ipaddress.IPv4Address]]):
    pass


@pydantic.dataclasses.dataclass
class Link:
    url: pydantic.HttpUrl


class Model(pydantic.BaseModel, frozen=True, extra="allow", use_enum_values=True):
    name: Annotated[str, pydantic.AfterValidator(mark), pydantic.Field(alias="Name")]
    at: pydantic.NaiveDatetime | pydantic.AwareDatetime
    color: Color
    url: pydantic.HttpUrl
    hosts: Hosts
    link: Link
    child: Model | None = None
    note: str = None  # type: ignore[assignment]
    password: pydantic.SecretStr | None = pydantic.Field(None, exclude=True)
    _length: int = 0

    @pydantic.model_validator(mode="after")
    def _measure(self) -> Model:
        self._length = len(self.name)  # type: ignore[misc]
        return self


def create_model() -> Model:
    fields = {"Name": "a", "at": "2026-01-01T10:00+02:00", "color": "red", "url": "https://example.com", "other": [1]}
    nested = {**fields, "hosts": ["10.0.0.1", "10.0.0.2"], "link": {"url": "https://example.org"}}
    return Model.model_validate({**nested, "child": nested})


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Mapping[uuid.UUID, Sequence[Line]], {uuid.UUID(int=1): [{"point": Point(decimal.Decimal("1.10"))}]}),
        (Box[Struct | Box[Color]], Box("a", [Struct("b"), Box("c", [Color.RED])])),
        (tuple[Id, Literal["a"], float], (2**70, "a", 1)),
        (Model | None, create_model()),
    ],
)
def test_no_validator_runs_again(hint: Any, value: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    data = store(value, hint)
    monkeypatch.setitem(globals(), "REJECTS", [True])
    loaded = load(data, hint)
    assert loaded == value
    assert getattr(loaded, "size", None) == getattr(value, "size", None)
    if isinstance(value, Model):
        assert (loaded.model_fields_set, loaded.at.isoformat()) == (value.model_fields_set, "2026-01-01T10:00:00+02:00")


class Card(Event):
    number: Annotated[str, Field(encrypted="alias/cards")]


class Cheaper(Point):
    pass


@pytest.mark.parametrize(
    ("hint", "value", "problem"),
    [
        (Any, [Card(number="4111")], "encrypted field Card.number"),
        (Model, create_model().model_copy(update={"password": pydantic.SecretStr("a")}), "SecretStr in Model.password"),
        (Point, Cheaper(decimal.Decimal(1)), "found a Cheaper, and the annotation has Point"),
        (list[str], "text", "found a value of the type str"),
        (dict[str, list[str]], {"a": "text"}, "found a value of the type str"),
    ],
)
def test_secrets_and_values_of_another_type_are_rejected(hint: Any, value: Any, problem: str) -> None:
    with pytest.raises(RowValueError, match=problem):
        store(value, hint)


def test_an_enum_with_other_numbers_is_noticed() -> None:
    create_enum: Any = enum.Enum
    old = create_enum("State", "NEW PAID")
    with pytest.raises(RowTypeError, match=r"State\.PAID was stored with the value 2"):
        load(store(old.PAID, old), create_enum("State", "PAID NEW"))


def test_a_class_may_be_renamed_but_no_member_of_a_union_becomes_another() -> None:
    approved, rejected = (dataclasses.make_dataclass(name, [("id", int)]) for name in ("Approved", "Rejected"))
    assert load(store(rejected(1), rejected | None), approved) == approved(1)
    with pytest.raises(RowTypeError, match="found a Rejected, and the annotation has Approved"):
        load(store(rejected(1), approved | rejected), approved)


def define_payment(*fields: Any) -> Any:
    return dataclasses.make_dataclass("Payment", [("cents", int), *fields])


def declare_saga(payment_type: Any, create: Any = None) -> Any:
    async def quote() -> Any: ...
    async def charge(payment: Any) -> None: ...

    quote.__annotations__["return"] = charge.__annotations__["payment"] = payment_type

    @workflow(steps=[quote, charge], name="saga")
    async def saga(order: Order, run: Run) -> None:
        payment = create() if create else await run.step(quote)
        await run.step(charge, payment)
        await asyncio.sleep(1)
        await run.step(charge, payment)

    return saga


def count_references() -> Any:
    return dataclasses.field(default_factory=itertools.count(10**9).__next__)


def test_a_new_field_needs_a_constant_default() -> None:
    old = define_payment()
    driver = Driver(declare_saga(old))
    driver.start()
    driver.complete("quote", old(5))
    driver.replay(declare_saga(define_payment(("note", str, ""))))
    with pytest.raises(StuckError, match=r"Payment\.reference, whose default factory would give each replay another"):
        driver.replay(declare_saga(define_payment(("reference", int, count_references()))))


@pytest.mark.parametrize("default", ["USD", count_references()], ids=["changed", "factory"])
def test_another_default_in_an_argument_makes_the_run_stuck(default: Any) -> None:
    new = define_payment(("reference", Any, default))
    old = define_payment(("reference", Any, "EUR")) if default == "USD" else new
    driver = Driver(declare_saga(old, lambda: old(5)))
    driver.replays = False
    driver.start()
    with pytest.raises(ChangedCodeError, match="step charge has got another value in the field reference"):
        driver.replay(declare_saga(new, lambda: new(5)))


class Paid(Event, key="order_id"):
    order_id: str
    reference: int = msgspec.field(default_factory=itertools.count(10**9).__next__)


@pytest.mark.parametrize("convert", [None, "payment {}".format, int])
def test_an_emitted_event_may_have_a_new_id_unless_a_step_gets_it(convert: Any) -> None:
    async def refund(reference: str | int) -> None: ...

    @workflow(steps=[refund], emits=[Paid])
    async def pay(order: Order, run: Run) -> None:
        run.emit(paid := Paid(order_id=run.id))
        await asyncio.sleep(1)
        await run.step(refund, convert(paid.reference) if convert else "payment")

    driver = Driver(pay)
    driver.start()
    driver.execution = driver.replay(pay)
    if convert:
        with pytest.raises(ChangedCodeError, match=r"another value of Paid\.reference"):
            driver.fire_timer()
    else:
        assert driver.fire_timer() == ["step refund"]


class Booked(Event, key="id", format="json", topic="values.booked"):
    id: str
    at: datetime.datetime


@event_type(key="id", format="json", topic="values.validated")
class Validated(pydantic.BaseModel):
    id: Annotated[str, pydantic.AfterValidator(mark)]
    at: pydantic.FutureDatetime


@pytest.mark.parametrize(("cls", "run_id"), [(Booked, "1"), (Validated, "1!")])
async def test_a_run_gets_the_event_that_a_function_would_get(
    cls: Any, run_id: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def echo(at: datetime.datetime) -> datetime.datetime:
        return at

    @workflow(on=cls, steps=[echo])
    async def book(event: Any, run: Run) -> str:
        await asyncio.sleep(86400)
        return f"{event.id} {await run.step(echo, event.at)}"

    async with Harness(book) as harness:
        await harness.publish_records(NewRecord(cls.__event__.topic, b'{"id": "1", "at": "2999-01-01T10:00:00+02:00"}'))
        await harness.until_idle()
        monkeypatch.setitem(globals(), "REJECTS", [True])
        await harness.advance(datetime.timedelta(days=2))
        assert await harness.client.get_run(book, run_id).result() == f"{run_id} 2999-01-01 10:00:00+02:00"


TODAY = ["2026-01-01"]


class Invoice(pydantic.BaseModel):
    number: int
    note: Color | None = pydantic.Field(None, exclude=True)
    _day: str = pydantic.PrivateAttr(default_factory=lambda: TODAY[0])


@dataclasses.dataclass
class Report:
    name: str

    def __post_init__(self) -> None:
        self.path = pathlib.PurePath(TODAY[0], self.name)


def test_attributes_and_excluded_fields_keep_their_values(monkeypatch: pytest.MonkeyPatch) -> None:
    invoice = Invoice(number=1, note=Color.RED)
    data = store(invoice, Invoice)
    monkeypatch.setitem(globals(), "TODAY", ["2026-01-02"])
    assert load(data, Invoice) == invoice


def test_an_attribute_that_cannot_be_stored_must_be_computed_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    data = store(Report("a"), Report)
    assert str(load(data, Report).path) == "2026-01-01/a"
    monkeypatch.setitem(globals(), "TODAY", ["2026-01-02"])
    with pytest.raises(RowTypeError, match=r"Report\.path now gets another value"):
        load(data, Report)


def test_a_default_that_a_waiting_step_got_cannot_change() -> None:
    old = define_payment()
    driver = Driver(declare_saga(old))
    driver.replays = False
    driver.start()
    driver.complete("quote", old(5))
    driver.execution = driver.replay(declare_saga(define_payment(("currency", str, "EUR"))))
    driver.complete("charge", None)
    with pytest.raises(
        ChangedCodeError, match=r"entry 2 \(result charge\) has got another value in the field currency"
    ):
        driver.replay(declare_saga(define_payment(("currency", str, "USD"))))


def test_an_attribute_that_no_run_has_stored_cannot_differ_between_replays() -> None:
    @event_type(key="id", format="json", topic="values.accounts")
    class Account(pydantic.BaseModel):
        id: str
        _reference: uuid.UUID = pydantic.PrivateAttr(default_factory=uuid.uuid4)

    @workflow(on=Account, signals=[Booked], signal_with_start=Booked)
    async def entity(account: Any, run: Run) -> None: ...

    data = entity.encode_event(entity.create_start_event("a"))
    assert load(data, Account) == load(data, Account)
    old = pydantic.create_model("Account", id=(str, ...))
    with pytest.raises(RowTypeError, match=r"lacks the attribute Account\._reference"):
        load(store(old(id="a"), old), Account)
