"""What a handler has not touched stays as it was: long numbers, and the undeclared fields of the objects that it got."""

import copy
import dataclasses
import datetime
import decimal
import json
from typing import Annotated, Any, TypedDict

import msgspec
import pydantic
import pytest
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import Batch, Event, event_type, function
from sixfold.bus import NewRecord, TopicSpec
from sixfold.operations.replay import invoke
from sixfold.sql import stored_events
from sixfold.testing import Harness
from sixfold_events.records import cloudevents

LONG = decimal.Decimal("1.123456789012345678")
SOURCE = (
    b'{"name":"Bob ","email":"e","rate":%b,"home":{"name":"h","zip":1},'
    b'"lines":[{"name":"b","note":"B"},{"name":"a","note":"A"}]}' % str(LONG).encode()
)


def parse(text):
    return json.loads(text, parse_float=decimal.Decimal)


RECORD = parse(SOURCE)
DECLARED = {"name": "Bob ", "rate": LONG, "home": {"name": "h"}, "lines": [{"name": "b"}, {"name": "a"}]}


def define(kind, name, /, **fields):
    if kind == "dataclass":
        return dataclasses.make_dataclass(name, fields.items())
    if kind == "struct":
        return msgspec.defstruct(name, fields.items())
    return pydantic.create_model(name, **{field: (hint, ...) for field, hint in fields.items()})


def define_user(kind):
    part = define(kind, "Part", name=str)
    return define(kind, "User", name=str, rate=float, home=part, lines=list[part])


def replace(model):
    if isinstance(model, pydantic.BaseModel):
        return model.model_copy(update={"name": "*"})
    return (msgspec.structs.replace if isinstance(model, msgspec.Struct) else dataclasses.replace)(model, name="*")


async def run(declared, *sources, topic="out"):
    async with Harness(declared, topics=[TopicSpec(name="in")]) as harness:
        await harness.publish_records(*(NewRecord("in", source, b"k") for source in sources))
        await harness.until_idle(HANG_TIMEOUT_S)
        await harness.advance(2)
        assert await harness.dead_letters(declared) == []
        return [parse(record.value) for record in await harness.records(topic)]


def declare(hint, change, **options):
    async def handle(value: hint):
        return change(value) or value

    return function(**{"on": "in", "emits": "out", **options})(handle)


CHANGES = {
    "field": (lambda user: setattr(user, "name", "Bob"), RECORD | {"name": "Bob"}),
    "nested": (lambda user: setattr(user.home, "name", "g"), RECORD | {"home": {"name": "g", "zip": 1}}),
    "number": (lambda user: setattr(user, "rate", user.rate * 2), RECORD | {"rate": parse(repr(float(LONG) * 2))}),
    "order": (lambda user: user.lines.reverse(), RECORD | {"lines": RECORD["lines"][::-1]}),
    "removed": (lambda user: user.lines.remove(user.lines[0]), RECORD | {"lines": RECORD["lines"][1:]}),
    "new part": (lambda user: setattr(user, "home", type(user.home)(name="h")), RECORD | {"home": {"name": "h"}}),
    "part": (lambda user: user.home, RECORD["home"]),
    "in a dict": (lambda user: {"user": user, "rates": [user.rate]}, {"user": RECORD, "rates": [LONG]}),
    "new": (lambda user: type(user)(name=user.name, rate=user.rate, home=user.home, lines=user.lines), DECLARED),
    "copy": (copy.copy, DECLARED),
    "deep copy": (copy.deepcopy, DECLARED),
    "replace": (replace, DECLARED | {"name": "*"}),
}


@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("kind", ["pydantic", "dataclass", "struct"])
@pytest.mark.parametrize("is_declared", [False, True], ids=["model", "event"])
async def test_only_the_objects_that_the_handler_got_keep_their_undeclared_fields(is_declared, kind, name):
    cls = define_user(kind)
    if is_declared and kind == "struct":
        part = define(kind, "Part", name=str)

        class Frozen(Event, topic="in", format="json"):
            name: str
            rate: float
            home: part
            lines: list[part]

        cls = Frozen
        name = {"field": "nested", "number": "order", "new part": "part"}.get(name, name)
    elif is_declared:
        event_type(topic="in", format="json")(cls)
    change, expected = CHANGES[name]
    assert await run(declare(cls, change), SOURCE) == [expected]


def rename_pan(data):
    return {"number" if name == "pan" else name: value for name, value in data.items()}


class Card(pydantic.BaseModel):
    name: str = ""
    number: str = ""


class RenamedCard(Card):
    _rename = pydantic.model_validator(mode="before")(staticmethod(rename_pan))


class CardAtPath(Card):
    number: str = pydantic.Field(validation_alias=pydantic.AliasPath("pans", 0))


class InitializedCard(Card):
    def __init__(self, **data):
        super().__init__(**rename_pan(data))


class Wallet(pydantic.BaseModel):
    card: Annotated[Card, pydantic.BeforeValidator(rename_pan)]


@pytest.mark.parametrize(
    ("cls", "source"),
    [
        (RenamedCard, b'{"pan":"4111","note":"n"}'),
        (InitializedCard, b'{"pan":"4111","note":"n"}'),
        (CardAtPath, b'{"pans":["4111"],"note":"n"}'),
        (Wallet, b'{"card":{"pan":"4111","note":"n"}}'),
    ],
)
@pytest.mark.parametrize("field", ["name", "number"])
async def test_the_member_that_a_changed_field_was_taken_from_does_not_return(cls, source, field):
    (output,) = await run(declare(cls, lambda value: setattr(getattr(value, "card", value), field, "*")), source)
    card = output.get("card", output)
    assert card[field] == "*"
    assert ("4111" in str(card), "note" in card) == ((False, False) if field == "number" else (True, True))


class Address(TypedDict):
    city: str


@dataclasses.dataclass(frozen=True)
class Tag:
    name: str


@dataclasses.dataclass
class Post:
    name: str
    address: Address
    tags: frozenset[Tag]


async def test_typed_dicts_and_the_items_of_sets_keep_their_undeclared_fields():
    tags = [{"name": name, "color": name.upper()} for name in "abcdef"]
    source = json.dumps({"name": "p", "address": {"city": "c", "zip": 1}, "tags": tags}).encode()
    (changed,) = await run(declare(Post, lambda post: setattr(post, "name", "*")), source)
    assert changed["address"] == {"city": "c", "zip": 1}
    assert sorted(changed["tags"], key=lambda tag: tag["name"]) == tags
    (new,) = await run(declare(Post, replace), source)
    assert (new["address"], set(map(len, new["tags"]))) == ({"city": "c"}, {1})


async def test_an_event_that_is_emitted_to_the_topic_of_its_class_keeps_its_undeclared_fields():
    cls = event_type(topic="out", format="json")(define_user("pydantic"))
    change, expected = CHANGES["field"]
    assert await run(declare(cls, change, emits=cls), SOURCE) == [expected]
    assert await run(declare(cls, replace, emits=cls), SOURCE) == [
        DECLARED | {"name": "*", "rate": parse(repr(float(LONG)))}
    ]


def test_an_inbox_stores_such_an_event_with_its_undeclared_fields():
    cls = event_type(format="json")(define_user("pydantic"))
    payload = cloudevents.Payload(cls, None, None, SOURCE, ())
    assert stored_events.to_payload(stored_events.store(payload), cls, None) == payload


async def test_a_list_of_models_keeps_the_fields_of_its_items():
    declared = declare(list[define("dataclass", "Part", name=str)], lambda parts: parts[1:])
    assert await run(declared, json.dumps(RECORD["lines"]).encode()) == [RECORD["lines"][1:]]


class Payment(pydantic.BaseModel):
    name: str
    amount: decimal.Decimal
    at: datetime.datetime


async def test_the_other_fields_of_a_changed_model_keep_their_json():
    source = b'{"name":"Bob ","amount":12.50,"at":"2027-01-04T10:00:00.123456789Z"}'
    change, _ = CHANGES["field"]
    assert await run(declare(Payment, change), source) == [parse(source) | {"name": "Bob"}]
    converted = {"amount": "12.50", "at": "2027-01-04T10:00:00.123456Z"}
    assert await run(declare(Payment, lambda payment: {"amount": payment.amount, "at": payment.at}), source) == [
        converted
    ]


@pytest.mark.parametrize(
    "text", ["1.123456789012345678", "-12345678901234567.891", "0.10000000000000001", "9.000000000000001e300"]
)
@pytest.mark.parametrize(
    "change",
    [
        lambda order: order | {"seen": True},
        lambda order: {**order, "seen": True},
        lambda order: order.update(seen=True),
        lambda order: {"total": order.pop("amount"), "items": order["items"][::-1]},
        lambda order: [copy.deepcopy(order)],
    ],
)
async def test_a_long_number_keeps_its_digits(text, change):
    source = f'{{"amount":{text},"items":[0.5,{{"price":{text}}}]}}'.encode()
    exact = parse(source)
    assert await run(declare(dict, change), source) == [change(exact) or exact]


@pytest.mark.parametrize("text", ["1e-400", "-2.5E-0400", "1.2345678e-320"])
async def test_a_number_that_is_too_small_for_a_float_keeps_its_digits(text):
    outputs = await run(declare(dict, lambda value: value | {"seen": True}), *[b'{"n": %b}' % text.encode()] * 2)
    assert outputs == [{"n": decimal.Decimal(text), "seen": True}] * 2


async def test_a_long_number_is_a_float_and_an_equal_one_does_not_get_its_digits():
    declared = declare(dict, lambda order: {"type": type(order["rate"]).__name__, "rate": 1.0})
    (output,) = await run(declared, b'{"rate":1.0000000000000000001}')
    assert output == {"type": "float", "rate": 1}


@function(on="in", emits="out", cpu_bound=True)
def in_child(order: dict):
    return order | {"seen": True}


@function(on="in", emits="out", key_by="name")
def in_thread(order: dict):
    return order | {"seen": True}


@function(on="in", emits="out", timers=True)
async def in_timer(order: Any, ctx):
    ctx.schedule(datetime.timedelta(seconds=1), order | {"seen": True})


@pytest.mark.parametrize("declared", [in_child, in_thread, in_timer], ids=lambda declared: declared.name)
async def test_each_kind_of_handler_keeps_long_numbers(declared):
    assert await run(declared, SOURCE) == [RECORD | {"seen": True}]


@pytest.mark.parametrize("hint", [dict, define_user("dataclass")])
async def test_an_output_of_a_batch_keeps_the_values_of_all_its_records(hint):
    @function(on="in", emits="out", batch=Batch(size=2, window_s=60), delivery="exactly-once")
    async def combine(users: list[hint], ctx):
        ctx[0].emit({"users": users})

    assert await run(combine, SOURCE, SOURCE) == [{"users": [RECORD, RECORD]}]


async def test_an_invocation_keeps_undeclared_fields():
    change, _ = CHANGES["field"]
    declared = declare(define_user("pydantic"), change)
    async with Harness(declared) as harness:
        (output,) = (await invoke.invoke(declared, SOURCE, process=harness.process)).outputs
    assert output["data"]["email"] == "e"
