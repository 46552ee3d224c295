"""A default is never taken for what the producer meant: not for a misspelled member, and not for an unset field."""

import dataclasses
import json

import msgspec
import pydantic
import pytest

from sixfold import Batch, Event, event_type, function
from sixfold.bus import NewRecord, binding
from sixfold.bus.base import Record
from sixfold.sql import stored_events
from sixfold.testing import Harness
from sixfold_events.classes import unset_fields
from sixfold_events.records import cloudevents


class StructPrice(msgspec.Struct):
    amount_cents: int = 0
    currency: str = "EUR"


@dataclasses.dataclass
class DataclassPrice:
    amount_cents: int = 0
    currency: str = "EUR"


class ModelPrice(pydantic.BaseModel):
    amount_cents: int = 0
    currency: str = "EUR"


class OpenPrice(ModelPrice, extra="allow"): ...


class ParsedPrice(ModelPrice):
    @pydantic.model_validator(mode="before")
    @classmethod
    def read_former_name(cls, data):
        return {"amount_cents" if name == "AmountCents" else name: value for name, value in data.items()}


class Order(Event, format="json", rename="camel", topic="in"):
    price: StructPrice
    amount_cents: int = 0


class Priced(Event, topic="in", rename="camel"):
    amount_cents: int
    currency: str


async def handle_all(hint, publish, **options):
    """Returns the values that a handler of `hint` gets, and the reasons of its dead letters."""
    values = []

    async def handle(value: hint):
        values.append(value)

    declared = function(**options)(handle)
    async with Harness(declared) as harness:
        await publish(harness)
        await harness.until_idle()
        return values, [letter.error_message for letter in await harness.dead_letters(declared)]


def publish_json(*values):
    return lambda harness: harness.publish_records(
        *(NewRecord("in", json.dumps(value).encode(), b"k") for value in values)
    )


PLACES = {
    "whole": (lambda cls: cls, lambda price: price),
    "list": (lambda cls: list[cls], lambda price: [{}, price]),
    "dict": (lambda cls: dict[str, cls], lambda price: {"amountCents": price}),
    "field": (lambda cls: pydantic.create_model("Cart", price=(cls | None, None)), lambda price: {"price": price}),
}


@pytest.mark.parametrize(
    ("cls", "place"),
    [
        *((cls, place) for cls in (DataclassPrice, ModelPrice, OpenPrice, ParsedPrice) for place in PLACES),
        *((StructPrice, place) for place in ("whole", "list", "dict")),
    ],
)
async def test_a_misspelled_member_is_a_dead_letter(cls, place):
    to_hint, to_value = PLACES[place]
    right = [{"currency": "USD", "amount": 1}, {"amount_cents": 1, "amountCents": 2}, {"currency": '"amountCents":'}]
    wrong = [{"currency": "USD", name: 250} for name in ("amountCents", "AMOUNT-CENTS", "amountCents")]
    values, reasons = await handle_all(to_hint(cls), publish_json(*map(to_value, right + wrong)), on="in")
    assert len(values) == len(right)
    assert ["expected the field amount_cents" in reason for reason in reasons] == [True] * len(wrong)


async def test_a_member_that_a_validator_reads_is_not_misspelled():
    values, reasons = await handle_all(ParsedPrice, publish_json({"AmountCents": 250, "rate": 1.5}), on="in")
    assert ([value.amount_cents for value in values], reasons) == ([250], [])


async def test_the_attribute_of_a_field_with_an_alias_is_a_misspelling():
    """`model_dump_json` writes it by default."""
    cls = pydantic.create_model("Price", id=(str, ...), amount=(int, pydantic.Field(0, alias="cents")))
    values, (reason,) = await handle_all(cls, publish_json({"id": "a", "amount": 250}), on="in")
    assert not values
    assert "expected the field cents of Price, found 'amount'" in reason


async def test_a_name_is_judged_by_the_class_at_its_place():
    right = {"amountCents": 1, "price": {"amount_cents": 2}}
    wrong = [{"price": {"amountCents": 2}}, {"amount_cents": 1, "price": {}}]
    values, (inner, outer) = await handle_all(Order, publish_json(right, *wrong))
    assert values == [Order(amount_cents=1, price=StructPrice(2))]
    assert "field price: expected the field amount_cents of StructPrice, found 'amountCents'" in inner
    assert "expected the field amountCents of Order" in outer


async def test_a_misspelled_field_of_an_avro_schema_is_a_dead_letter():
    priced = Priced(amount_cents=250, currency="USD")
    values, (reason,) = await handle_all(ModelPrice, lambda harness: harness.publish(priced), on="in")
    assert not values
    assert "found 'amountCents'" in reason


class Update(pydantic.BaseModel):
    title: str | None = None
    description: str | None = None


def define_patch():
    class Patch(pydantic.BaseModel):
        id: str
        note: str | None = pydantic.Field(None, alias="theNote")
        size: int = 1
        updates: list[Update]

    return Patch


def create_patch(cls):
    return cls(id="1", size=1, updates=[Update(title="new"), Update(description=None)])


SET = {"id": "1", "size": 1, "updates": [{"title": "new"}, {"description": None}]}


@pytest.mark.parametrize("event_format", ["avro", "json", "cloudevents", None])
@pytest.mark.parametrize("options", [{}, {"key_by": "id"}, {"filter": {"value": {"id": ["1"]}}}, {"batch": Batch()}])
async def test_unset_fields_stay_unset(event_format, options):
    cls = define_patch()
    if event_format:
        event_type(topic="in", format=event_format)(cls)
    hint = list[cls] if "batch" in options else cls
    (value,), _ = await handle_all(
        hint, lambda harness: harness.publish(create_patch(cls), topic="in"), on="in", **options
    )
    patch = value[0] if "batch" in options else value
    assert patch.model_dump(exclude_unset=True) == SET


@pytest.mark.parametrize("is_declared", [False, True])
async def test_an_output_has_all_fields_and_names_the_unset_ones(is_declared):
    cls = event_type(topic="out", format="json")(define_patch()) if is_declared else define_patch()
    declared = function(name="emit", on="in", emits=cls if is_declared else "out")(lambda _: create_patch(cls))
    async with Harness(declared) as harness:
        await harness.publish({}, topic="in")
        await harness.until_idle()
        (record,) = await harness.records("out")
    patch = cls.model_validate_json(record.value)
    assert patch.model_fields_set == set(cls.model_fields)
    unset_fields.restore(patch, record.headers)
    assert patch.model_dump(exclude_unset=True) == SET

    changed = Record("other", 0, 0, 0, record.key, record.value + b" ", record.headers)
    assert unset_fields.HEADER not in dict(binding.verify(changed).headers)


def test_a_stored_event_keeps_its_unset_fields():
    cls = event_type(format="json")(define_patch())
    payload = stored_events.to_payload(stored_events.store(create_patch(cls)), cls, None)
    assert payload == cloudevents.get_encoder(cls).encode(create_patch(cls), None)
    assert unset_fields.HEADER in dict(payload.schema_headers)
