"""Functions on topics without event classes: what they read, what they write, and under which key."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import decimal
import json
import re
import uuid
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict

import pydantic
import pytest
from structlog.testing import capture_logs
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import QUICK_DISCOVERY, eventually

from sixfold import Batch, BatchContext, Context, Event, SyncContext, Tombstone, Tumbling, errors, function
from sixfold.bus import Cleanup, NewRecord, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.declaration import topic_patterns
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold.declaration.topology import MissingOrderingError, Topology
from sixfold.gateway.function_status import summarize_reports
from sixfold.generate import kafka_acls
from sixfold.operations.replay import invoke, recording, replay
from sixfold.testing import Harness
from sixfold.worker.processing import output_topics

COMPACTED = TopicSpec(name="out", cleanup=Cleanup.COMPACT, retention_ms=None)


class Payment(pydantic.BaseModel):
    payment_id: str = pydantic.Field(alias="paymentId")
    cents: decimal.Decimal


@dataclasses.dataclass
class Line:
    sku: str
    count: int = 1


@dataclasses.dataclass
class Order:
    id: str
    lines: list[Line]


class Created(pydantic.BaseModel):
    type: Literal["created"]
    id: str
    cents: int


@dataclasses.dataclass
class Deleted:
    type: Literal["deleted", "purged"]
    order_id: str


class Placed(Event, key="id"):
    id: str
    cents: int


class Noted(Event):
    text: str


def create_record(value: Any, key: str | None = "k", topic: str = "in", **options: Any) -> NewRecord:
    """Returns a record as another program writes it: without Sixfold's headers."""
    data = value if value is None or isinstance(value, bytes) else json.dumps(value).encode()
    return NewRecord(topic, data, None if key is None else key.encode(), **options)


def declare_identity(hint: Any, **options: Any) -> AnyFunction:
    async def forward(value: Any) -> Any:
        return value

    forward.__annotations__["value"] = hint
    return function(**{"on": "in", "emits": "out", **options})(forward)


async def run(declared: AnyFunction, *values: Any) -> tuple[list[bytes | None], list[str]]:
    """Returns the values of the topic `out`, and the reasons of the dead letters."""
    async with Harness(declared) as harness:
        await harness.publish_records(*map(create_record, values))
        await harness.until_idle()
        letters = await harness.dead_letters(declared)
        return [record.value for record in await harness.records("out")], [letter.error_message for letter in letters]


class Partial(TypedDict):
    id: str


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (bytes, b"\x00\xff{"),
        (bytes, b""),
        (bytes, b"null"),
        (str, "Tromsø\n".encode()),
        (dict, b'{"a":[1,2.5,null,{"b":true}],"big":123456789012345678901234567890}'),
        (dict[str, int], b"{}"),
        (Any, b"0"),
        (Partial, b'{"id":"a","other":1}'),
        (Payment, b'{"paymentId": "p", "cents": 12.50, "note": {"x": 1}}'),
        (Order, b'{"id": "o", "lines": [{"sku": "s", "colour": "red"}], "at": 1700000000}'),
    ],
)
async def test_a_forwarded_value_is_unchanged(hint: Any, value: bytes) -> None:
    assert await run(declare_identity(hint), value) == ([value], [])


@pytest.mark.parametrize(
    ("hint", "value", "reason"),
    [
        (dict, b"<order/>", "annotate the handler's parameter as bytes or str"),
        (dict, b"[1]", "expected object, got array"),
        (list[dict[str, Any]], b"{}", "add batch=Batch()"),
        (str, b"\xff", "expected UTF-8 text"),
        (Payment, b'{"cents": 1}', "field paymentId: is required"),
        (Created | Deleted, b'{"id": "a"}', "field type: expected one of 'created', 'deleted', 'purged'"),
    ],
)
async def test_a_value_that_does_not_fit_the_annotation_is_a_dead_letter(hint: Any, value: bytes, reason: str) -> None:
    outputs, (message,) = await run(declare_identity(hint), value)
    assert not outputs
    assert reason in message


async def test_a_changed_model_is_written_by_its_aliases() -> None:
    @function(on="in", emits="out")
    def double(payment: Payment) -> Payment:
        payment.cents *= 2
        return payment

    outputs, _ = await run(double, {"paymentId": "p", "cents": 2, "note": "x"})
    assert outputs == [b'{"paymentId":"p","cents":"4","note":"x"}']


async def test_a_change_deep_in_a_dataclass_is_written_with_its_defaults() -> None:
    @function(on="in", emits="out")
    def rename(order: Order) -> Order:
        order.lines[0].sku = "t"
        return order

    outputs, _ = await run(rename, {"id": "o", "lines": [{"sku": "s", "colour": "red"}]})
    assert outputs == [b'{"id":"o","lines":[{"sku":"t","count":1,"colour":"red"}]}']


class Card(pydantic.BaseModel):
    number: Annotated[str, pydantic.AfterValidator(lambda number: number[-4:].rjust(len(number), "*"))]
    holder: str = pydantic.Field("", exclude=True)
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def digits(self) -> int:
        return len(self.number)


async def test_what_a_class_does_to_a_forwarded_model_is_written_with_the_other_fields() -> None:
    (output,), _ = await run(declare_identity(Card), {"number": "12345678", "holder": "Ada", "bank": "b"})
    written = json.loads(output or b"")
    assert uuid.UUID(written.pop("id"))
    assert written == {"number": "****5678", "digits": 8, "bank": "b"}


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ({"mean": [float("nan")]}, "expected a finite number"),
        (Login(password=pydantic.SecretStr("x")), "asterisks"),
        ({"socket": object()}, "cannot write a dict as JSON"),
    ],
)
async def test_a_value_that_json_would_change_is_a_dead_letter(value: Any, reason: str) -> None:
    outputs, (message,) = await run(function(name="f", on="in", emits="out")(lambda _: value), {})
    assert not outputs
    assert reason in message


async def test_avro_is_read_as_a_dict_and_as_a_model() -> None:
    @dataclasses.dataclass
    class Amount:
        cents: int

    functions = [declare_identity(hint, on="placed", name=f"f{index}") for index, hint in enumerate((dict, Amount))]
    async with Harness(*functions, events=[Placed]) as harness:
        await harness.publish(Placed(id="a", cents=5))
        await harness.until_idle()
        assert await harness.emitted("out") == [{"id": "a", "cents": 5}] * 2


async def test_records_are_routed_to_topics_that_are_created_at_their_first_use(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @function(on="orders", emits="by-country.*")
    async def route(order: dict[str, Any], ctx: Context) -> None:
        ctx.emit(order, topic=f"by-country.{order['country']}")

    monkeypatch.setattr(output_topics, "TOPICS_MAX", 2)
    countries = ["no", "de", "no", "Côte d'Ivoire", "dlq", "fr", "de"]
    async with Harness(route) as harness:
        await harness.publish(*({"country": country} for country in countries), topic="orders", key="k")
        await harness.until_idle()
        assert [len(await harness.emitted(f"by-country.{country}")) for country in ("no", "de", "fr")] == [2, 2, 0]
        invalid, reserved, surplus = (letter.error_message for letter in await harness.dead_letters(route))
        assert "cannot emit to the topic" in invalid
        assert "cannot emit to the topic" in reserved
        assert "creates at most 2" in surplus
    grants = kafka_acls.list_required_grants(route, [])
    assert any(grant.name == "by-country." and {"Write", "Create"} <= set(grant.operations) for grant in grants)


@pytest.mark.parametrize(
    ("options", "call", "message"),
    [
        ({}, lambda value, ctx: ctx.emit(value, topic="other"), "add its name to emits="),
        ({"emits": ["a", "b"]}, lambda value, ctx: value, "name its topic"),
        ({"emits": "a.*"}, lambda value, ctx: value, "name its topic"),
        ({"emits": ()}, lambda value, ctx: ctx.emit(value), "add its topic to emits="),
        ({}, lambda value, ctx: ctx.emit("out", value), "expected one value in each call"),
        ({}, lambda value, ctx: ("key", value), "for a key, call ctx.emit"),
        ({}, lambda value, ctx: bool(value), "to keep a record, return its value"),
        ({}, lambda value, ctx: map(str, value), "return a list"),
        ({"on": "i*", "emits": "*"}, lambda value, ctx: ctx.emit(value, topic="it"), "handle its own outputs"),
    ],
)
async def test_an_output_without_a_clear_place_stops_the_function(options: Any, call: Any, message: str) -> None:
    async with Harness(
        function(name="f", **{"on": "in", "emits": "out", **options})(call), limits=QUICK_DISCOVERY
    ) as harness:
        await harness.publish({"a": 1}, topic="in")
        with pytest.raises(errors.DeclarationError, match=message):
            await harness.until_idle()


async def test_a_returned_list_is_one_record() -> None:
    @function(on="in", emits="out")
    def split(line: str) -> list[str]:
        return line.split()

    assert await run(split, b"a b", b"") == ([b'["a","b"]', b"[]"], [])


async def test_a_json_string_that_is_read_as_text_is_logged_once() -> None:
    with capture_logs() as logs:
        await run(declare_identity(str, name="text"), b'"a" or "b"')
        await run(declare_identity(str, name="json"), "a", "b")
    assert [line["function"] for line in logs if line.get("action") == "decode.json_string"] == ["json"]


class Price(pydantic.BaseModel):
    at: datetime.datetime
    cents: decimal.Decimal
    currency: str = "EUR"


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda price: price.model_copy(), {}),
        (
            lambda price: setattr(price, "at", price.at.astimezone(datetime.UTC)),
            {"at": "2027-01-04T10:00:00Z", "secret": "x"},
        ),
        (lambda price: setattr(price, "cents", round(price.cents, 2)), {"cents": "5.00", "secret": "x"}),
        (lambda price: setattr(price, "currency", "EUR"), {"secret": "x"}),
    ],
    ids=["copy", "zone", "digits", "default"],
)
async def test_a_model_that_only_equals_its_input_is_written_itself(change: Any, expected: dict[str, str]) -> None:
    @function(on="in", emits="out")
    def convert(price: Price) -> Price:
        return change(price) or price

    fields = {"at": "2027-01-04T12:00:00+02:00", "cents": "5"}
    (output,), _ = await run(convert, fields | {"secret": "x"})
    assert json.loads(output or b"") == fields | {"currency": "EUR"} | expected


async def test_a_row_that_needs_a_type_stops_the_function_and_loses_nothing(tmp_path: Path) -> None:
    async def join(name: str, ctx: Context) -> None:
        assert ctx.record.key is not None
        ctx.table("teams").put(ctx.record.key, await ctx.table("teams").get(ctx.record.key, set()) | {name})

    async with Harness(function(on="in", tables="teams")(join), data_dir=tmp_path) as harness:
        await harness.publish("ada", "bob", topic="in", key="k")
        with pytest.raises(errors.DeclarationError, match=re.escape('tables={"teams": set[str]}')):
            await harness.until_idle()
    declared = function(on="in", tables={"teams": set[str]})(join)
    async with Harness(declared, data_dir=tmp_path) as harness:
        await harness.until_idle()
        assert await harness.table(declared, "teams") == {"k": {"ada", "bob"}}


@pytest.mark.parametrize("key", ["ada", "all", None])
async def test_the_record_has_its_original_key_after_key_by(key: str | None) -> None:
    @function(on="in", emits="out", key_by=lambda value: "all")
    async def restore(value: bytes, ctx: Context) -> None:
        ctx.emit([ctx.key, ctx.row_key], key=ctx.record.key)

    async with Harness(restore) as harness:
        await harness.publish_records(create_record(b"x", key))
        await harness.until_idle()
        (record,) = await harness.records("out")
    assert (record.key, json.loads(record.value or b"")) == (key and key.encode(), ["all", key or "(no key)"])


async def test_an_output_has_the_key_of_its_call_or_its_class_or_its_input() -> None:
    @function(on="in", emits=["out", Noted, Placed])
    async def emit_all(value: dict[str, Any], ctx: Context) -> None:
        for options in ({}, {"key": 7}, {"key": None}):
            ctx.emit(str(options), **options)
            ctx.emit(Noted(text=str(options)), **options)
        ctx.emit(Placed(id="own", cents=1))

    async with Harness(emit_all) as harness:
        await harness.publish_records(create_record({}, "row-1"))
        await harness.until_idle()
        for topic in ("out", "noted"):
            assert {record.key for record in await harness.records(topic)} == {b"row-1", b"7", None}
        assert [record.key for record in await harness.records("placed")] == [b"own"]
        (record,) = (record for record in await harness.records("out") if record.key == b"7")
        assert record.partition == select_partition(b"7", 6)
        names = {name for name, _ in record.headers}
        assert names == {"ce_id", "ce_source", "ce_time", "ce_correlationid", "ce_causationid", "sixfold-binding"}


async def test_outputs_of_batches_windows_and_timers_have_the_key_of_their_cause() -> None:
    counts = Tumbling(
        name="counts",
        size_s=60,
        grace_s=0,
        idle_s=1,
        initial=0,
        add=lambda count, _: count + 1,
        result=lambda w: w.value,
    )

    @function(on="in", emits="batched", batch=Batch(), delivery="at-least-once")
    async def batched(values: list[dict[str, Any]], ctx: BatchContext) -> None:
        for index, value in enumerate(values):
            ctx[index].emit(value)

    @function(on="in", emits="counted", windows=counts, key_by="page.name")
    async def counted(view: dict[str, Any], ctx: Context) -> None:
        await ctx.window(counts).add(ctx.key, ctx.record.timestamp_ms, 1)

    @function(on="in", emits="timed", timers=True, key_by=lambda view: view["page"]["name"].upper())
    async def timed(view: dict[str, Any], ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(seconds=30), ctx.record.topic)

    async with Harness(batched, counted, timed) as harness:
        await harness.publish_records(*(create_record({"page": {"name": "home"}}, key) for key in "ab"))
        await harness.until_idle()
        await harness.advance(200)
        outputs = {
            topic: sorted((record.key or b"", record.value) for record in await harness.records(topic))
            for topic in ("batched", "counted", "timed")
        }
    assert [key for key, _ in outputs["batched"]] == [b"a", b"b"]
    assert outputs["counted"] == [(b"home", b"2")]
    assert outputs["timed"] == [(b"HOME", b"in")] * 2


async def test_a_compacted_topic_needs_an_explicit_key() -> None:
    declared = declare_identity(dict)
    async with Harness(declared, topics=[COMPACTED]) as harness:
        await harness.publish({}, topic="in", key="k")
        with pytest.raises(errors.DeclarationError, match=re.escape("key=ctx.key")):
            await harness.until_idle()
        assert not await harness.dead_letters(declared)


async def test_the_key_function_that_a_refusal_suggests_keeps_the_field_as_the_key() -> None:
    keys = []

    async def visit(view: dict | None, ctx: Context) -> None:
        keys.append(ctx.key)

    with pytest.raises(FunctionDefinitionError) as refusal:
        function(on="in", key_by="user")(visit)
    (suggestion,) = re.findall(r"pass (lambda .*?)\. Or", str(refusal.value))
    async with Harness(function(on="in", key_by=eval(suggestion))(visit)) as harness:
        await harness.publish_records(NewRecord("in", b'{"user": "ada"}'), NewRecord("in", None, b"bob"))
        await harness.until_idle()
    assert sorted(keys) == ["ada", "bob"]


@pytest.mark.parametrize(
    ("hint", "expected"), [(bytes | Tombstone, [b"1", None]), (bytes | None, [b"1"]), (bytes, [b"1"])]
)
async def test_a_handler_forwards_a_tombstone_only_by_returning_it(hint: Any, expected: list[bytes | None]) -> None:
    assert await run(declare_identity(hint), 1, None) == (expected, [])


async def test_copied_headers_are_kept_but_not_those_that_describe_another_record() -> None:
    @function(on="placed", emits="out")
    async def forward(value: bytes, ctx: Context) -> None:
        ctx.emit(value, headers=ctx.record.headers)
        ctx.emit("other", headers=dict(ctx.record.headers) | {"traceparent": b"mine"})

    async with Harness(forward, events=[Placed]) as harness:
        await harness.publish(Placed(id="a", cents=1), headers={"tenant": "acme"})
        await harness.until_idle()
        (original,) = await harness.records("placed")
        same, other = await harness.records("out")
    for record in (same, other):
        headers = dict(record.headers)
        assert len(headers) == len(record.headers)
        assert headers["tenant"] == b"acme"
        assert headers["ce_causationid"] == dict(original.headers)["ce_id"] != headers["ce_id"]
    assert dict(same.headers)["content-type"] == b"application/avro"
    assert not {"content-type", "ce_type", "traceparent"} & dict(other.headers).keys()


@pytest.mark.parametrize(
    ("content_type", "output", "is_kept"),
    [
        (b"application/json; charset=utf-8", {"a": 1}, True),
        (b"application/json", "text", False),
        (b"text/plain", "7", True),
        (b"application/x-protobuf", b"\x08\x02", True),
        (b"application/x-protobuf", {"a": 1}, False),
    ],
)
async def test_a_copied_content_type_is_kept_if_it_fits_the_output(
    content_type: bytes, output: Any, is_kept: bool
) -> None:
    @function(on="in", emits="out")
    async def convert(value: bytes, ctx: Context) -> None:
        ctx.emit(output, headers=ctx.record.headers)

    async with Harness(convert) as harness:
        await harness.publish_records(create_record(b"1", headers=[("content-type", content_type)]))
        await harness.until_idle()
        (record,) = await harness.records("out")
    assert (("content-type", content_type) in record.headers) == is_kept


class User(pydantic.BaseModel):
    name: str = pydantic.Field(validation_alias="userName")


class CheckedUser(pydantic.BaseModel):
    name: Annotated[str, pydantic.AfterValidator(str.title)] = pydantic.Field(validation_alias="userName")
    age: int = pydantic.Field(serialization_alias="years")


async def test_a_forwarded_model_keeps_the_names_by_which_it_was_read() -> None:
    value = b'{"userName": "ada", "age": 36}'
    assert await run(declare_identity(User), value) == ([value], [])
    (output,), _ = await run(declare_identity(CheckedUser), value)
    assert json.loads(output or b"") == {"userName": "Ada", "age": 36, "years": 36}


class Basket(pydantic.BaseModel):
    lines: Annotated[list[Line], pydantic.AfterValidator(lambda lines: sorted(lines, key=lambda line: line.sku))]


class Account(pydantic.BaseModel, extra="allow"):
    @pydantic.model_validator(mode="before")
    @classmethod
    def remove_password(cls, data: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in data.items() if name != "password"}


class Secret(pydantic.BaseModel):
    password: str = pydantic.Field(exclude=True)


async def test_unknown_fields_do_not_undo_what_a_validator_has_done() -> None:
    lines = [{"sku": sku, "count": 1, "note": sku} for sku in "acb"]
    (output,), _ = await run(declare_identity(Basket), {"lines": lines})
    assert [line.get("note") for line in json.loads(output or b"")["lines"]] == ["a", "b", "c"]
    assert await run(declare_identity(Account), {"name": "ada", "password": "x"}) == ([b'{"name":"ada"}'], [])


async def test_a_required_field_can_be_excluded() -> None:
    assert await run(declare_identity(Secret), {"name": "ada", "password": "x"}) == ([b'{"name":"ada"}'], [])


async def test_a_batch_that_emits_without_an_index_stops_the_function() -> None:
    @function(on="in", emits="out", batch=Batch(), delivery="exactly-once")
    async def count(values: list[bytes], ctx: Any) -> None:
        ctx.emit(len(values))

    with pytest.raises(errors.DeclarationError, match=re.escape("use ctx[index].emit")):
        await run(count, b"1")


class OrderCreated(Event, topic="in", format="json"):
    type: Literal["created"]
    id: str


class OrderDeleted(Event, topic="in", format="json"):
    type: Literal["deleted"]
    order_id: str


@pytest.mark.parametrize(
    ("hint", "options", "count"),
    [
        (Created | Deleted, {}, 2),
        (OrderCreated | OrderDeleted, {}, 2),
        (Created | Deleted, {"key_by": {Created: "id", Deleted: "order_id"}}, 2),
        (Created, {"filter": {"value": {"type": ["created"]}}}, 1),
        (OrderCreated, {"filter": {"value": {"id": ["a"]}}}, 1),
        (dict, {"filter": {"value": {"type": ["created"]}}}, 1),
    ],
)
async def test_a_literal_field_selects_the_class(hint: Any, options: dict[str, Any], count: int) -> None:
    values = [{"type": "created", "id": "a", "cents": 1}, {"type": "deleted", "order_id": "a"}, {"type": "shipped"}]
    outputs, letters = await run(declare_identity(hint, **options), *values)
    assert ([json.loads(output or b"") for output in outputs], letters) == (values[:count], [])


async def test_a_join_of_plain_topics_and_a_class_shares_rows_by_key() -> None:
    @function(on=["orders", "refunds", Placed], tables="totals", key_by={"orders": "buyer", "refunds": "payee"})
    async def total(event: dict[str, Any] | Placed, ctx: Context) -> None:
        cents = event.cents if isinstance(event, Placed) else event["cents"]
        totals = ctx.table("totals")
        totals.put(ctx.key, await totals.get(ctx.key, 0) + (-cents if ctx.record.topic == "refunds" else cents))

    async with Harness(total) as harness:
        await harness.publish_records(
            create_record({"buyer": 7, "cents": 100}, None, "orders", headers=[("ce_type", b"theirs")]),
            create_record({"payee": 7, "cents": 30}, "other", "refunds"),
            create_record({"cents": 30}, None, "refunds"),
        )
        await harness.publish(Placed(id="7", cents=1))
        await harness.until_idle()
        assert await harness.table(total, "totals") == {"7": 71}
        (letter,) = await harness.dead_letters(total)
        assert "KeyError: 'payee'" in letter.error_message


@pytest.mark.parametrize("pattern", ["logs.*", re.compile(r"LOGS\.(web|db|errors)", re.IGNORECASE)])
async def test_a_pattern_reads_later_topics_but_not_the_own_output(pattern: Any) -> None:
    async with Harness(declare_identity(str, on=pattern, emits="logs.errors"), limits=QUICK_DISCOVERY) as harness:
        await harness.until_idle()
        for topic in ("logs.web", "logs.db"):
            await harness.publish(topic, topic=topic, key="k")
            await harness.until_idle()
        assert await harness.emitted("logs.errors", str) == ["logs.web", "logs.db"]


@pytest.mark.parametrize("others", [[], ["in"]])
async def test_a_pattern_without_a_topic_is_logged_and_shown(others: list[str]) -> None:
    declared = declare_identity(str, on=["logs-.*", *others])
    with capture_logs() as logs:
        async with Harness(declared, topics=[TopicSpec(name="logs-web"), TopicSpec(name="in")]) as harness:
            await eventually(lambda: any(line.get("action") == "topics.unmatched" for line in logs), "a warning")
            await harness.until_idle()
            (runner,) = harness._runners
            runner.update_gauges()
            status = summarize_reports([runner.counters.report()])
    assert status == ("waiting", "for input: no topic matches logs-.*; the dot is no wildcard, so write logs-*")


@pytest.mark.parametrize(
    ("hint", "options", "message"),
    [
        (dict, {"on": r"logs\.(web|db)"}, "re.compile"),
        (dict, {"on": "logs.{level}"}, "no topic can have the name"),
        (dict, {"on": "a,b"}, "several names as a list"),
        (dict, {"on": ()}, 'as in on="orders"'),
        (dict, {"emits": re.compile("a")}, "no regular expression"),
        (Payment | Order | int, {}, "a different Literal in each"),
        (asyncio.Lock, {}, "expected bytes, str, dict, list"),
        (Payment, {"key_by": "paymentId"}, "one of its fields: payment_id, cents"),
        (bytes, {"key_by": "id"}, "bytes has no fields"),
        (dict | None, {"key_by": "id"}, "a tombstone of"),
        (dict, {"batch": Batch(), "delivery": "exactly-once"}, "annotate its first parameter with list"),
    ],
)
def test_a_declaration_that_cannot_work_is_rejected(hint: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=message):
        declare_identity(hint, **options)


@pytest.mark.parametrize(
    ("expression", "glob"),
    [(r"logs\.(web|db)", "logs.*"), ("^ab?c", "a*"), ("logs|other", "*"), ("(?i)logs", "*"), ("a.b", "a*")],
)
def test_the_glob_of_a_regular_expression_matches_at_least_its_topics(expression: str, glob: str) -> None:
    assert topic_patterns.to_glob(topic_patterns.parse(re.compile(expression))) == glob


async def test_a_parameter_with_a_default_does_not_get_the_context() -> None:
    def scale(value: int, factor: int = 3) -> int:
        return value * factor

    assert await run(function(on="in", emits="out")(scale), 2) == ([b"6"], [])


def test_the_topology_follows_topics_and_patterns() -> None:
    writer = declare_identity(dict, name="writer", emits="mid.*", ordering="none")
    for on in ("mid.a", "mid*", "*.a"):
        reader = declare_identity(dict, name="reader", on=on, ordering="time")
        assert Topology([writer, reader]).get_writers("reader", "mid.a") == {"writer"}
    with pytest.raises(MissingOrderingError):
        Topology([writer, declare_identity(dict, name="reader", on="mid.a", tables="rows")])
    assert not Topology([writer, declare_identity(dict, on="other.*", ordering="time")]).forwards_origin("writer")


@function(on="in", emits="out.*", cpu_bound=True)
def in_child(payment: Payment | Tombstone, ctx: SyncContext) -> None:
    ctx.emit(payment, topic="out.a")


async def test_a_cpu_bound_handler_forwards_models_and_tombstones() -> None:
    value = b'{"paymentId": "p", "cents": 1, "other": 2}'
    async with Harness(in_child) as harness:
        await harness.publish_records(create_record(value), create_record(None))
        await harness.until_idle(HANG_TIMEOUT_S)
        assert [(record.key, record.value) for record in await harness.records("out.a")] == [
            (b"k", value),
            (b"k", None),
        ]


async def test_invoke_and_replay_take_plain_records() -> None:
    def declare(factor: int) -> AnyFunction:
        @function(on="in", emits="out.*", tables="totals", key_by="id")
        async def total(order: dict[str, Any], ctx: Context) -> None:
            totals = ctx.table("totals")
            totals.put(ctx.key, cents := await totals.get(ctx.key, 0) + order["cents"] * factor)
            ctx.emit({"total": cents}, topic=f"out.{ctx.key}")

        return total

    async with Harness(declare(1)) as harness:
        await harness.publish({"id": "a", "cents": 2}, {"id": "a", "cents": 3}, topic="in")
        await harness.until_idle()
        process = harness.process
        starts = dict.fromkeys(await recording.list_source_partitions(harness.bus, declare(1)), 0)
        recorded = await recording.capture(process, declare(1), starts)
        for factor, expected in ((1, set()), (2, {"outputs", "rows"})):
            result = await replay.replay(recorded, declare(factor), process.registry)
            differences, count = replay.compare_with_recorded(recorded, result, process.registry)
            assert ({difference.what.split()[0] for difference in differences}, count) == (expected, 2)
        invocation = await invoke.invoke(declare(1), b'{"id": "a", "cents": 5}', process=process)
        assert invocation.tables == {"totals": {"a": 10}}
        assert [(output["topic"], output["data"]) for output in invocation.outputs] == [("out.a", {"total": 10})]
        await invoke.invoke(declare(1), {"id": "b", "cents": 1}, process=process, emit=True)
        assert await harness.client.read("out.b") == [{"total": 1}]
        (output,) = (await invoke.invoke(declare_identity(dict), {}, process=process, key="c")).outputs
        assert output["partitionkey"] == "c"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (lambda order: order["id"] % 2, lambda order: order["id"] % 3),
        (lambda order, record: record.key, lambda order, record: record.topic),
    ],
    ids=["value", "record"],
)
async def test_a_key_function_that_would_miss_the_rows_stops_its_function(
    before: Any, after: Any, tmp_path: Path
) -> None:
    async def count(order: dict[str, Any], ctx: Context) -> None:
        ctx.table("counts").put(ctx.key, await ctx.table("counts").get(ctx.key, 0) + 1)

    async def start(key: Any) -> int:
        declared = function(on="in", tables="counts", key_by=key)(count)
        async with Harness(declared, data_dir=tmp_path) as harness:
            await harness.publish({"id": 2}, topic="in", key="k")
            await harness.until_idle()
            (total,) = (await harness.table(declared, "counts")).values()
            return int(total)

    assert [await start(before), await start(before)] == [1, 2]
    with pytest.raises(errors.DeclarationError, match="but the state is stored by another key"):
        await start(after)
    assert await start(before) == 4


async def test_a_topic_beside_a_class_is_read_as_json_without_an_annotation() -> None:
    declared = declare_identity(Any, on=[Placed, "in"])
    async with Harness(declared) as harness:
        await harness.publish_records(create_record({"a": 1}, headers=[("ce_type", b"theirs")]))
        await harness.until_idle()
        assert await harness.emitted("out") == [{"a": 1}]
