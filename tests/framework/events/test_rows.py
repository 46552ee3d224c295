"""Topics of rows, and the keys and schemas of other programs."""

import collections
import datetime
import io
import json
import random
import struct
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any

import fastavro
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support import debezium

from sixfold import Context, Event, Field, PermanentError, Tombstone, event_type, function
from sixfold.bus import NewRecord, Record
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold.errors import DeclarationError
from sixfold.testing import Harness, simulation
from sixfold.testing.harness import UnexpectedDeadLetterError
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import DecodeError, EventDefinitionError
from sixfold_events.classes.event import EventMeta, get_key
from sixfold_events.formats import avro
from sixfold_events.records import cloudevents, keys
from sixfold_events.records.type_registry import TypeRegistry

FORMATS = ["avro", "json", "connect-json"]
ATTRIBUTES = cloudevents.Attributes(id="1", type="test", source="/")
KINDS = {
    "price": Decimal,
    "ratio": Decimal,
    "at": datetime.datetime,
    "at3": datetime.datetime,
    "atz": datetime.datetime,
    "day": datetime.date,
    "doc": dict[str, Any],
    "fee": Decimal,
}


def declare(fields: dict[str, Any], name: str = "Row", **options: Any) -> Any:
    return EventMeta(name, (Event,), {"__annotations__": fields, "__module__": __name__}, **options)


def declare_row(case: str, key: Any = "id", **fields: Any) -> Any:
    return declare(fields, topic=debezium.load_records(case)[0].topic, key=key, rows=True)


async def ignore(event: Any, ctx: Context) -> None:
    pass


def decode_case(cls: Any, case: str, index: int = 0) -> Any:
    registry = TypeRegistry([cls])
    debezium.add_schemas(registry)
    new = debezium.load_records(case)[index]
    record = Record(new.topic, 0, 1, 0, new.key, new.value, new.headers)
    return create_decoder(function(on=cls)(ignore), registry).decode(record)


def declare_keeper(cls: Any, **options: Any) -> AnyFunction:
    @function(on=cls, tables="rows", **options)
    async def keep(change: Any | Tombstone, ctx: Context) -> None:
        name = f"{ctx.key}/{ctx.row_key}"
        if isinstance(change, Tombstone):
            ctx.table("rows").delete(name)
        else:
            ctx.table("rows").put(name, msgspec.to_builtins(change))

    return keep


def apply_records(keep: AnyFunction, records: list[NewRecord]) -> Any:
    async def scenario() -> Any:
        async with Harness(keep) as harness:
            debezium.add_schemas(harness.process.registry)
            await harness.publish_records(*records)
            await harness.until_idle()
            return await harness.table(keep, "rows")

    return simulation.run(scenario())


@pytest.mark.parametrize("is_grouped", [False, True])
@pytest.mark.parametrize("case", [name for name, case in debezium.CASES.items() if "rows_at_end" in case])
def test_recorded_changes_give_the_rows_of_the_table(case: str, is_grouped: bool) -> None:
    if case == "lines-json":
        cls = declare_row(case, ("order_id", "line"), line=int, order_id=int)
        keep = declare_keeper(cls, key_by={cls: "line"} if is_grouped else {})
        *changes, truncate = debezium.load_records(case)
        assert list(apply_records(keep, changes).values()) == [{"line": 2, "order_id": 2}]
        with pytest.raises(DeclarationError, match=r"TRUNCATE.*new snapshot"):
            apply_records(keep, [truncate])
        return
    group, group_type = ("customer_id", int) if case.startswith("orders") else ("name", str)
    cls = declare_row(case, id=int, **{group: group_type})
    rows = apply_records(declare_keeper(cls, key_by={cls: group} if is_grouped else {}), debezium.load_records(case))
    expected = [{"id": row["id"], group: row[group]} for row in debezium.CASES[case]["rows_at_end"]]
    assert rows == {f"{row[group if is_grouped else 'id']}/{row['id']}": row for row in expected}


@pytest.mark.parametrize("is_model", [False, True])
@pytest.mark.parametrize("case", ["kinds-avro", "kinds-schemas"])
def test_columns_have_their_python_types(case: str, is_model: bool) -> None:
    fields: dict[str, Any] = {"id": uuid.UUID, **KINDS}
    cls = declare_row(case, **fields)
    if is_model:
        cls = event_type(topic=cls.__event__.topic, key="id", rows=True)(pydantic.create_model("Kind", **fields))
    row = decode_case(cls, case)
    for name, text in debezium.CASES[case]["first_row"].items():
        assert getattr(row, name) == msgspec.convert(text, KINDS[name])


@pytest.mark.parametrize(
    ("case", "index", "fields", "cure"),
    [
        ("kinds-json", 0, {"price": Decimal}, "decimal.handling.mode=string"),
        ("kinds-json", 0, {"at": datetime.datetime}, "time.precision.mode=isostring"),
        *[
            (case, 2, {name: Any}, "REPLICA IDENTITY FULL")
            for case in ("kinds-json", "kinds-avro")
            for name in ("doc", "tags", "nums")
        ],
        ("apicurio-default", 0, {}, "as-confluent=true"),
        ("lines-json", 0, {"key": "line", "line": int, "id": None}, "it has the fields order_id, line"),
    ],
)
def test_a_value_that_cannot_be_known_names_the_cure(case: str, index: int, fields: Any, cure: str) -> None:
    fields = {name: hint for name, hint in ({"id": str} | fields).items() if hint}
    with pytest.raises(DecodeError, match=cure):
        decode_case(declare_row(case, **fields), case, index)


def test_an_envelope_without_the_old_row_stops_a_function_that_reads_it() -> None:
    cls = declare({"op": str, "before": Any, "after": Any}, topic="j.public.pay", format="json")
    with pytest.raises(DeclarationError, match="REPLICA IDENTITY FULL"):
        decode_case(cls, "paid-once", 1)


@pytest.mark.parametrize("seed", range(6))
def test_groups_equal_a_model_through_moves_repeats_and_restarts(seed: int) -> None:
    rng = random.Random(seed)
    fields = {"order": int, "line": str, "group": str | None}
    cls = declare(fields, topic="lines", key=("order", "line"), rows=True, format=FORMATS[seed % 3])
    keep = declare_keeper(cls, key_by={cls: "group"})
    groups: dict[str, str] = {}

    async def scenario() -> None:
        recent = collections.deque[tuple[str, Any]](maxlen=8)
        async with Harness(keep) as harness:
            for step in range(100):
                row = cls(order=rng.choice((1, 10_000)), line=rng.choice("ab/"), group=rng.choice([None, *"uvwxyz"]))
                key = (get_key(row) or b"").decode()
                groups[key] = row.group or "(no key)"
                if rng.random() < 0.25:
                    row = Tombstone(cls, key)
                    del groups[key]
                recent.append((str(step), row))
                for event_id, change in recent if rng.random() < 0.1 else [recent[-1]]:
                    await harness.publish(change, event_id=event_id)
                if step % 25 == 24:
                    await harness.until_idle()
                    assert set(await harness.table(keep, "rows")) == {f"{group}/{key}" for key, group in groups.items()}
                    await harness.stop()
                    harness.start()

    simulation.run(scenario())


async def test_a_failed_row_stops_the_function_but_a_failed_fact_does_not() -> None:
    row = declare({"id": int}, topic="rows", key="id", rows=True)
    fact = declare({"id": int}, "Fact", key="id")

    @function(on=[row, fact])
    async def reject(event: Any, ctx: Context) -> None:
        raise PermanentError("rejected")

    async with Harness(reject) as harness:
        await harness.publish(fact(id=1))
        await harness.until_idle()
        await harness.publish(row(id=1))
        with pytest.raises(DeclarationError, match=r"stops at rows:\d:0: .*rejected"):
            await harness.until_idle()
        assert [letter.topic for letter in await harness.dead_letters(reject)] == ["fact"]


def test_a_new_schema_of_the_key_stops_the_function() -> None:
    first, second, *_ = debezium.load_records("orders-schemas")
    widened = msgspec.structs.replace(second, key=(second.key or b"").replace(b"int32", b"int64"))
    with pytest.raises(DeclarationError, match="has changed the schema of its keys"):
        apply_records(declare_keeper(declare_row("orders-schemas", id=int)), [first, widened])


@pytest.mark.parametrize("key", [b"7", b'{"id":7}', struct.pack(">i", 7), struct.pack(">q", 7), b"\0\0\0\0\x0b\x0e"])
def test_a_tombstone_deletes_its_row_in_each_form_of_the_key(key: bytes) -> None:
    cls = declare({"id": int}, topic="products", key="id", format="json")
    keep = declare_keeper(cls, key_by={cls: "id"})
    row = NewRecord("products", b'{"id":7}', key)
    assert apply_records(keep, [row]) == {"7/7": {"id": 7}}
    assert apply_records(keep, [row, NewRecord("products", None, key)]) == {}
    with pytest.raises(UnexpectedDeadLetterError, match="would delete another key"):
        apply_records(keep, [NewRecord("products", b'{"id":8}', key)])


KEY_FIELDS = {"number": int, "text": str | None, "data": bytes, "id": uuid.UUID, "day": datetime.date, "flag": bool}
KEYED_CLASSES = [declare(KEY_FIELDS, key=tuple(KEY_FIELDS), format=event_format) for event_format in FORMATS]


@given(st.sampled_from(KEYED_CLASSES).flatmap(lambda cls: st.builds(cls, number=st.integers(-(2**63), 2**63 - 1))))
def test_a_row_and_its_tombstone_have_one_key(row: Any) -> None:
    key = keys.encode_key(row)
    assert key is not None
    text = keys.decode_key(type(row), key, TypeRegistry([type(row)]))
    assert text == get_key(row)
    assert keys.encode_key(Tombstone(type(row), text.decode(errors="surrogateescape"))) == key


def test_connect_json_is_what_the_sink_accepts() -> None:
    money = Annotated[Decimal, Field(precision=12, scale=2)]
    fields: dict[str, Any] = {"order_id": int, "line": int, "price": money, "at": datetime.datetime}
    fields |= {"day": datetime.date, "uid": uuid.UUID, "doc": dict[str, int], "tags": list[str]}
    cls = declare(fields, topic="p_json", key=("order_id", "line"), format="connect-json")
    message = cloudevents.encode(decode_case(cls, "sink-accepts"), ATTRIBUTES)
    accepted, _ = debezium.load_records("sink-accepts")
    for written, expected in ((message.key, accepted.key), (message.value, accepted.value)):
        assert json.loads((written or b"").replace(b',"optional":false', b"").replace(b": ", b":")) == json.loads(
            expected or b""
        )


class Card(msgspec.Struct):
    number: int


class Invoice(msgspec.Struct):
    number: int


class Paid(Event, topic="payments", key="card.number"):
    card: Card
    means: list[Card | Invoice]
    attributes: dict[str, bool | int | float | str | bytes | None]


def test_unions_keep_their_members_and_a_key_can_be_nested() -> None:
    attributes: Any = dict(zip("abcdef", (True, 1, 1.0, "1", b"1", None), strict=True))
    paid = Paid(card=Card(7), means=[Invoice(1), Card(1)], attributes=attributes)
    message = cloudevents.encode(paid, ATTRIBUTES)
    assert message.key == b"7"
    assert repr(TypeRegistry([Paid]).decode_as(Paid, message.value)) == repr(paid)
    body = io.BytesIO((message.value or b"")[avro.PREFIX_BYTES :])
    datum: Any = fastavro.schemaless_reader(body, avro.build_schema(Paid), None, return_record_name=True)
    assert [name for name, _ in datum["means"]] == ["events.Invoice", "events.Card"]


@pytest.mark.parametrize("event_format", ["avro", "json"])
async def test_the_topic_selects_the_class(event_format: str) -> None:
    user, order = (declare({"id": int}, "Created", topic=topic, format=event_format) for topic in ("users", "orders"))
    other = declare({"id": int}, "Other", format=event_format)
    events: list[Any] = []
    collect = function(on=[user, order, other], name="collect")(lambda event, ctx: events.append(event))
    async with Harness(collect) as harness:
        await harness.publish(user(id=1), order(id=2))
        await harness.publish_records(NewRecord("users", b'{"id":3}', None, [("ce_type", b"other")]))
        await harness.until_idle()
    assert sorted(events, key=lambda event: event.id) == [user(id=1), order(id=2), user(id=3)]


async def test_an_avro_record_of_another_type_is_skipped_on_a_shared_topic() -> None:
    placed, cancelled = (declare({"id": int}, name, topic="orders") for name in ("Placed", "Cancelled"))
    events: list[Any] = []
    async with Harness(function(on=placed, name="collect")(lambda event, ctx: events.append(event))) as harness:
        harness.process.registry.add_schema(avro.codec(cancelled).id, avro.build_schema(cancelled))
        await harness.publish_records(
            *(NewRecord("orders", avro.codec(cls).encode(cls(id=1))) for cls in (placed, cancelled))
        )
        await harness.until_idle()
    assert events == [placed(id=1)]


def test_an_envelope_and_its_parts_can_have_any_names() -> None:
    order = msgspec.defstruct("Order", [("amount", Annotated[Decimal, Field(precision=10, scale=2)])])
    cls = declare({"after": order | None}, "OrderChanged", topic="a.public.orders")
    assert decode_case(cls, "orders-avro").after.amount == Decimal("19.99")


def test_declarations_that_would_lose_changes_are_rejected() -> None:
    row = declare({"id": int, "group": int}, key="id", rows=True)
    fact = declare({"id": int, "group": int}, key="id")
    cures: dict[str, Any] = {
        "no longer matches": {"on": row, "filter": {"value": {"id": [1]}}},
        "in its order": {"on": row, "ordering": "none"},
        "its own with type=": {"on": [row, fact]},
        "one class of rows": {"on": [row, declare({"id": int}, topic="row", type="other", key="id", rows=True)]},
        "name them": {"on": Paid, "key_by": {Paid: "card"}},
    }
    for cure, options in cures.items():
        with pytest.raises(FunctionDefinitionError, match=cure):
            function(**options)(ignore)
    with pytest.raises(FunctionDefinitionError, match="rows=True"):
        declare_keeper(fact, key_by={fact: "group"})
    with pytest.raises(EventDefinitionError, match="name them"):
        TypeRegistry([declare({"card": Card}, key="card")])


def test_an_output_that_two_groups_would_write_is_rejected() -> None:
    order = declare_row("orders-json", id=int, customer_id=int)
    output = declare({"id": int}, topic="enriched", key="id", rows=True)

    @function(on=order, key_by={order: "customer_id"}, emits=output, tables="rows")
    async def enrich(change: Any, ctx: Context) -> None:
        ctx.emit(Tombstone(output, ctx.row_key) if isinstance(change, Tombstone) else output(id=change.id))

    with pytest.raises(DeclarationError, match="Begin the key= of the output with the group"):
        apply_records(enrich, debezium.load_records("orders-json"))


def test_a_class_of_envelopes_does_not_hide_the_rows_of_its_topic() -> None:
    envelope = declare({"op": str}, "Envelope", topic="a.public.orders")
    keep = declare_keeper(declare_row("orders-avro", id=int), reads=envelope)
    assert set(apply_records(keep, debezium.load_records("orders-avro"))) == {"2/2", "30/30"}


async def test_a_function_with_state_cannot_begin_to_read_its_events_as_rows(tmp_path: Path) -> None:
    fact, row = (declare({"id": int, "group": int}, key="id", format="json", rows=rows) for rows in (False, True))

    @function(on=fact, tables="rows", key_by={fact: "group"})
    async def keep(event: Any, ctx: Context) -> None:
        ctx.table("rows").put(f"{ctx.key}/{ctx.row_key}", msgspec.to_builtins(event))

    async with Harness(keep, data_dir=tmp_path) as harness:
        await harness.publish(fact(id=1, group=2))
        await harness.until_idle()
    with pytest.raises(DeclarationError, match="new name="):
        async with Harness(declare_keeper(row, key_by={row: "group"}), data_dir=tmp_path) as harness:
            await harness.until_idle()


def test_a_second_snapshot_stops_the_function() -> None:
    snapshot = debezium.load_records("orders-json")[:2]
    with pytest.raises(DeclarationError, match="found the start of another snapshot"):
        apply_records(declare_keeper(declare_row("orders-json", id=int)), snapshot * 2)


def test_a_new_schema_is_noticed_in_a_key_with_the_size_of_a_long() -> None:
    cls = declare({"id": int}, topic="a.public.orders", key="id", rows=True)
    own_key = keys.encode_key(cls(id=10_000)) or b""
    recorded_key = avro.build_id_prefix(11).prefix + own_key[avro.PREFIX_BYTES :]
    assert len(own_key) == 8
    records = [NewRecord("a.public.orders", b'{"id":10000}', key, partition=0) for key in (recorded_key, own_key)]
    with pytest.raises(DeclarationError, match="has changed the schema of its keys"):
        apply_records(declare_keeper(cls), records)


async def test_the_first_row_in_an_added_partition_stops_the_function() -> None:
    cls = declare({"id": int, "group": int}, topic="items", key="id", rows=True)
    async with Harness(declare_keeper(cls, key_by={cls: "group"})) as harness:
        await harness.publish(cls(id=1, group=1))
        await harness.until_idle()
        await harness.stop()
        spec = (await harness.bus.topics(["items"]))["items"]
        await harness.bus.alter_topic(msgspec.structs.replace(spec, partitions=spec.partitions + 1))
        await harness.publish_records(NewRecord("items", b'{"id":1,"group":2}', b"1", partition=spec.partitions))
        harness.start()
        with pytest.raises(DeclarationError, match="has changed its number of partitions"):
            await harness.until_idle()


def test_null_and_a_time_without_a_zone_are_written_as_such_columns() -> None:
    fields = {"at": Annotated[datetime.datetime, msgspec.Meta(tz=False)], "doc": Any, "other": Any | None}
    cls = declare(fields, key="at", format="connect-json")
    row = cls(at=datetime.datetime.fromisoformat("1970-01-01T00:00:01"), doc=None, other=[1])
    message = cloudevents.encode(row, ATTRIBUTES)
    assert json.loads(message.value or b"")["payload"] == {"at": 1_000_000, "doc": None, "other": "[1]"}
    assert keys.encode_key(Tombstone(cls, str(row.at))) == message.key


@pytest.mark.parametrize(("group", "rows"), [("my%20file", False), ("my%20file", True), ("a/b", True)])
def test_a_tombstone_whose_parts_are_not_quoted_deletes_no_other_key(group: str, rows: bool) -> None:
    item = declare({"group": str, "id": int}, topic="items", key="id", rows=rows)
    output = declare({"group": str, "id": int}, topic="enriched", key=("group", "id"), rows=True)

    @function(on=item, key_by={item: "group"}, emits=output, tables="rows")
    async def delete(change: Any, ctx: Context) -> None:
        ctx.emit(Tombstone(output, f"{ctx.key}/{ctx.row_key}"))

    with pytest.raises(DeclarationError, match=r"urllib\.parse\.quote"):
        apply_records(delete, [NewRecord("items", json.dumps({"group": group, "id": 1}).encode(), b"1")])
