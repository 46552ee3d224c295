"""`sixfold generate function`: a function for a topic that others write."""

from __future__ import annotations

import datetime
import io
import json
import subprocess
import sys
import types
import uuid
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any, cast

import fastavro
import msgspec
import pytest
from tests.framework.cli.commands import Sixfold
from tests.support import debezium

from sixfold import Tombstone, bus
from sixfold.declaration.functions import Function
from sixfold.generate import event_class, topic_module
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import Event, is_event_class
from sixfold_events.formats import avro
from sixfold_events.records import plain
from sixfold_events.records.type_registry import TypeRegistry

ORDER = {"orderId": "o-1", "lines": [{"sku": "milk", "count": 2}], "at": "2014-11-12T17:00:00Z", "class": "b", "net": 1}
LATER = {**ORDER, "net": 1.5, "lines": [{"sku": "milk", "count": 2, "note": None}], "tags": {"gift": True}}
JAVA = {
    "type": "record",
    "name": "com.acme.OrderPlaced",
    "fields": [
        {"name": "order_id", "type": "string"},
        {"name": "status", "type": {"type": "enum", "name": "Status", "symbols": ["NEW", "PAID"]}},
        {"name": "before", "type": ["null", "Status"], "default": None},
        {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}},
        {"name": "day", "type": {"type": "int", "logicalType": "date"}},
        {"name": "digest", "type": {"type": "fixed", "name": "Digest", "size": 4}},
        {
            "name": "address",
            "type": {"type": "record", "name": "Address", "fields": [{"name": "zip", "type": "string", "default": ""}]},
        },
        {"name": "weights", "type": {"type": "map", "values": {"type": "array", "items": "float"}}},
    ],
}


def load_event_class(source: str, name: str) -> type[Event]:
    """The event class in `source`."""
    module = sys.modules["written"] = types.ModuleType("written")
    exec(compile(source, "written.py", "exec", dont_inherit=True), vars(module))
    return cast("type[Event]", getattr(module, name))


def from_avro(schema: dict[str, Any], topic: str) -> str:
    return event_class.write_module(schema, event_class.Options(topic))


def from_json(samples: list[Any], topic: str) -> str:
    return generate([bus.NewRecord(topic, json.dumps(sample).encode()) for sample in samples]).source


def to_stored(records: Sequence[bus.NewRecord]) -> list[bus.Record]:
    return [
        bus.Record(new.topic, 0, offset, offset, new.key, new.value, list(new.headers))
        for offset, new in enumerate(records)
    ]


def create_registry() -> TypeRegistry:
    registry = TypeRegistry()
    debezium.add_schemas(registry)
    return registry


def generate(records: Sequence[bus.NewRecord]) -> topic_module.Module:
    return topic_module.generate(records[0].topic, to_stored(records), create_registry(), {})


def decode_all(module: topic_module.Module, records: Sequence[bus.NewRecord]) -> list[Any]:
    """What the generated function gets for `records`."""
    assert module.problem == "", module.source
    load_event_class(module.source, "function")
    (function,) = (value for value in vars(sys.modules["written"]).values() if isinstance(value, Function))
    decoder = create_decoder(function, create_registry())
    return [plain.get_value(decoder.decode(record)) for record in to_stored(records)]


def test_the_class_of_json_samples_reads_all_of_them() -> None:
    """Names become Python's. What is missing in a sample is optional."""
    cls = load_event_class(from_json([ORDER, LATER], "orders"), "Orders")
    assert not is_event_class(cls)
    for sample in (ORDER, LATER):
        event: Any = msgspec.json.decode(json.dumps(sample), type=cls)
        assert (event.order_id, event.class_, event.net, event.lines[0].sku) == ("o-1", "b", sample["net"], "milk")
        assert event.at.year == 2014


def test_the_class_says_that_its_integers_may_be_floats() -> None:
    assert "# Go and JavaScript write 5.0 as 5" in from_json([{"lines": [{"price": 5}]}], "orders")
    assert "#" not in from_json([{"price": 5.5}], "orders")


def test_unusual_names_give_a_valid_class_and_never_become_code() -> None:
    sample = {"名": 1, "姓": 2, 'a "quoted" key': 3}
    cls = load_event_class(from_json([sample], "2024.orders"), "Record2024Orders")
    assert msgspec.json.decode(json.dumps(sample), type=cls) == cast("Any", cls)(field=1, field_1=2)
    source = from_avro({"name": "A", "fields": [{"name": 'a"b', "type": "int"}]}, "a")
    assert 'name="a\\"b"' in source


def test_the_class_of_an_avro_schema_writes_what_its_owner_reads() -> None:
    """The schema of the class is the owner's, but for names of records."""
    cls = load_event_class(from_avro(JAVA, "shop.orders"), "OrderPlaced")
    assert cls.__event__.topic == "shop.orders"
    written = avro.build_schema(cls)["fields"]
    expected: Any = json.loads(json.dumps(JAVA["fields"]))
    expected[2]["type"][1] = "events.Status" if written[2]["type"][1].startswith("events.") else written[2]["type"][1]
    expected[6]["type"]["namespace"] = written[6]["type"]["namespace"]
    expected[7]["type"]["values"]["items"] = "double"
    for field, written_field in zip(expected, written, strict=True):
        assert {"doc": None, **written_field} == {"doc": None, **field}


@pytest.mark.parametrize(
    "name", ["address", "mpc_orbits", "Event", "Field", "function", "list", "uuid", "msgspec", "str", "None", "__x"]
)
@pytest.mark.parametrize("is_outermost", [False, True])
def test_a_record_or_field_can_have_any_name(name: str, is_outermost: bool) -> None:
    outer, inner = (name, "Inner") if is_outermost else ("Outer", name)
    record = {"type": "record", "name": inner, "fields": [{"name": "zip", "type": "string"}]}
    field_types = {
        name: ["null", record],
        "Others": {"type": "array", "items": inner},
        "id": {"type": "string", "logicalType": "uuid"},
        "text": "string",
        "digest": {"type": "fixed", "name": "Digest", "size": 1},
        "next": ["null", outer],
    }
    fields = [{"name": field, "type": field_type} for field, field_type in field_types.items()]
    schema = {"type": "record", "name": outer, "fields": fields}
    datum = {name: {"zip": "1"}, "Others": [{"zip": "2"}], "id": "0" * 32, "text": "", "digest": b"a", "next": None}
    buffer = io.BytesIO()
    fastavro.schemaless_writer(buffer, schema, datum)
    registry = TypeRegistry()
    registry.add_schema(7, schema)

    load_event_class(from_avro(schema, "orders"), "Event")
    (cls,) = filter(is_event_class, vars(sys.modules["written"]).values())
    event: Any = registry.decode_as(cls, avro.build_id_prefix(7).prefix + buffer.getvalue())
    assert event.others[0].zip == "2"


def test_a_class_that_cannot_read_its_samples_is_no_success(sixfold: Sixfold) -> None:
    sixfold.run_ok("topics", "create", "orders", "--partitions", "1")
    sixfold.run_ok("publish", "--topic", "orders", "--data", '{"at": "20141112T170000Z"}')
    assert "cannot read orders: field at" in sixfold.run_failing("generate", "function", "orders", code=2)


def test_odd_json_gets_advice_and_fausts_field_is_left_out(sixfold: Sixfold) -> None:
    sixfold.run_ok("topics", "create", "sensors", "--partitions", "1")
    sixfold.run_ok("publish", "--topic", "sensors", "--data", "90.5")
    assert "event: float" in sixfold.run_ok("generate", "function", "sensors")
    for celsius in (20, 20.5, "hot"):
        reading = {"celsius": celsius, "__faust": {"ns": "app.Reading"}}
        sixfold.run_ok("publish", "--topic", "sensors", "--data", json.dumps(reading))
    result = sixfold.run("generate", "function", "sensors")
    assert "'celsius' has values of the types float and str" in " ".join(result.stderr.split())
    assert "faust" not in result.stdout


def test_a_function_is_written_for_a_topic_and_runs(sixfold: Sixfold, tmp_path: Path) -> None:
    """From the JSON that another program has published. The file passes a type check, and is not overwritten."""
    sixfold.run_ok("topics", "create", "orders", "--partitions", "1")
    assert "no record with a JSON object" in sixfold.run_failing("generate", "function", "orders", code=2)
    sixfold.run_ok("publish", "--topic", "orders", "--key", "o-1", "--data", json.dumps(ORDER))
    file = tmp_path / "written_app.py"
    sixfold.run_ok("generate", "function", "orders", "--output", str(file))
    assert "exists already" in sixfold.run_failing("generate", "function", "orders", "--output", str(file), code=2)
    assert '@function(on="orders")' in file.read_text()
    event = sixfold.json("--app", str(file), "invoke", "handle-orders", "--from", "orders:0:0")
    assert event["error"] is None
    result = subprocess.run(
        [sys.executable, "-m", "ruff", "check", "--no-cache", "--select", "E,F,I", file], check=False
    )
    assert result.returncode == 0


@pytest.mark.parametrize(
    ("samples", "key"),
    [
        ([(b"a", {"id": "a", "n": 1}), (None, {"id": "b"}), (b"1", {"id": "1", "n": 1})], "id"),
        ([(b"1", {"n": 1}), (b"2", {"n": 1})], ""),
        ([(None, {"n": 1})], ""),
        ([], ""),
    ],
)
def test_the_key_is_the_field_that_equals_it_in_all_records(samples: Any, key: str) -> None:
    assert "".join(topic_module.find_key_field(samples)) == key


def is_applicable(record: bus.NewRecord) -> bool:
    """False for a TRUNCATE, and for a row with a placeholder."""
    return record.key is not None and b"__debezium_unavailable_value" not in (record.value or b"")


@pytest.mark.parametrize("case", sorted(debezium.CASES.keys() - {"apicurio-default"}))
def test_the_class_for_the_first_row_reads_later_deletes_and_nulls(case: str) -> None:
    records = list(filter(is_applicable, debezium.load_records(case)))
    for samples in (records[:1], records):
        module = generate(samples)
        events = decode_all(module, records)
        assert all(event.__event__.rows for event in events)
        assert all(
            isinstance(event, Tombstone) for event, record in zip(events, records, strict=True) if not record.value
        )


@pytest.mark.parametrize(("case", "cure"), [("customers-avro", "REPLICA IDENTITY FULL"), ("lines-json", "TRUNCATE")])
def test_a_sample_that_would_stop_the_function_is_reported(case: str, cure: str) -> None:
    assert cure in generate(debezium.load_records(case)).problem


@pytest.mark.parametrize("case", ["kinds-avro", "kinds-schemas"])
def test_columns_get_the_types_that_their_schema_names(case: str) -> None:
    records = debezium.load_records(case)[:1]
    module = generate(records)
    [row] = decode_all(module, records)
    assert module.warnings == []
    assert isinstance(row.id, uuid.UUID)
    assert (row.price, row.ratio, row.doc) == (Decimal("19.99"), Decimal("3.14159"), {"a": [1, 2]})
    assert (row.day, row.at.microsecond, row.atz.hour) == (datetime.date(2026, 3, 1), 123456, 11)


def test_the_key_has_the_order_of_the_primary_key() -> None:
    assert 'key=("order_id", "line"), rows=True' in generate(debezium.load_records("lines-json")[:1]).source


def test_registered_schemas_are_enough_for_a_row_class() -> None:
    registry = create_registry()
    registered = {"key": registry.find_schema(11), "value": registry.find_schema(12)}
    records = debezium.load_records("orders-avro")
    module = topic_module.generate(records[0].topic, [], registry, registered)
    assert decode_all(module, records)[0].amount == Decimal("19.99")


@pytest.mark.parametrize("case", ["orders-json", "orders-avro", "orders-schemas", "kinds-avro"])
def test_a_table_without_a_key_gets_a_class_for_its_changes(case: str) -> None:
    records = [bus.NewRecord(record.topic, record.value) for record in debezium.load_records(case)]
    deletes = [record for record in records if b'"op":"d"' in (record.value or b"")]
    first, *later = decode_all(generate(records[:1]), [records[0], *deletes])
    assert all(type(change.before) is type(first.after) and change.after is None for change in later)


@pytest.mark.parametrize("value", [1, "a", None, ("card", {"number": "1"}), ("account", {"number": "2"})])
def test_a_union_keeps_its_branch(value: Any) -> None:
    branches = [
        {"type": "record", "name": name, "fields": [{"name": "number", "type": "string"}]}
        for name in ("card", "account")
    ]
    fields = [{"name": "account", "type": ["null", "int", "long", "string", *branches]}]
    schema = {"type": "record", "name": "Paid", "fields": fields}
    buffer = io.BytesIO()
    fastavro.schemaless_writer(buffer, schema, {"account": value})
    registry = TypeRegistry()
    registry.add_schema(7, schema)
    cls = load_event_class(from_avro(schema, "payments"), "Paid")
    event: Any = registry.decode_as(cls, avro.build_id_prefix(7).prefix + buffer.getvalue())
    if isinstance(value, tuple):
        assert type(event.account).__name__.lower() == value[0]
    else:
        assert event.account == value


def test_records_of_one_name_in_two_namespaces_stay_apart() -> None:
    user = {"type": "record", "name": "users.Id", "fields": [{"name": "name", "type": "string"}]}
    order = {"type": "record", "name": "orders.Id", "fields": [{"name": "number", "type": "long"}]}
    fields = [{"name": "buyer", "type": user}, {"name": "order", "type": order}, {"name": "seller", "type": "users.Id"}]
    assert "buyer: Id\n    order: Id_\n    seller: Id\n" in from_avro({"name": "Sold", "fields": fields}, "sales")


def test_json_without_schemas_names_the_settings_for_real_types(sixfold: Sixfold) -> None:
    records = debezium.load_records("orders-json")
    sixfold.create_topics(bus.TopicSpec(name=records[0].topic, partitions=3), records=records)
    result = sixfold.run("generate", "function", records[0].topic)
    assert result.returncode == 0, result.stderr
    for text in (result.stdout, result.stderr):
        assert "decimal.handling.mode=string" in text
        assert "base64: 'amount'" in text


def test_a_schema_id_in_the_header_of_apicurio_names_the_settings(sixfold: Sixfold) -> None:
    records = debezium.load_records("apicurio-default")
    sixfold.create_topics(bus.TopicSpec(name=records[0].topic, partitions=3), records=records)
    assert "as-confluent" in sixfold.run_failing("generate", "function", records[0].topic, code=2)
