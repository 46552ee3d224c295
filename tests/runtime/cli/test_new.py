"""`sixfold generate function`: a function for a topic that others write."""

from __future__ import annotations

import io
import json
import subprocess
import sys
import types
from pathlib import Path
from typing import Any, cast

import fastavro
import pytest
from tests.runtime.cli.commands import Sixfold

from sixfold.devtools import event_class
from sixfold_events import Event, avro, is_event_class, json_format
from sixfold_events.type_registry import TypeRegistry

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


def test_the_class_of_json_samples_reads_all_of_them() -> None:
    """Names become Python's. What is missing in a sample is optional."""
    cls = load_event_class(event_class.from_json([ORDER, LATER], "orders"), "Orders")
    assert (cls.__event__.topic, cls.__event__.format) == ("orders", "json")
    for sample in (ORDER, LATER):
        event: Any = json_format.codec(cls).decode_current(json.dumps(sample).encode())
        assert (event.order_id, event.class_, event.net, event.lines[0].sku) == ("o-1", "b", sample["net"], "milk")
        assert event.at.year == 2014


def test_unusual_names_give_a_valid_class_and_never_become_code() -> None:
    sample = {"名": 1, "姓": 2, 'a "quoted" key': 3}
    cls = load_event_class(event_class.from_json([sample], "2024.orders"), "Record2024Orders")
    assert json_format.codec(cls).decode_current(json.dumps(sample).encode()) == cast("Any", cls)(field=1, field_1=2)
    source = event_class.from_avro({"name": "A", "fields": [{"name": 'a"b', "type": "int"}]}, "a")
    assert 'name="a\\"b"' in source


def test_the_class_of_an_avro_schema_writes_what_its_owner_reads() -> None:
    """The schema of the class is the owner's, but for names of records."""
    cls = load_event_class(event_class.from_avro(JAVA, "shop.orders"), "OrderPlaced")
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

    load_event_class(event_class.from_avro(schema, "orders"), "Event")
    (cls,) = filter(is_event_class, vars(sys.modules["written"]).values())
    event: Any = registry.decode_as(cls, avro.build_id_prefix(7).prefix + buffer.getvalue())
    assert event.others[0].zip == "2"


def test_a_class_that_cannot_read_its_samples_is_no_success(sixfold: Sixfold) -> None:
    sixfold.run_ok("topics", "create", "orders", "--partitions", "1")
    sixfold.run_ok("publish", "--topic", "orders", "--data", '{"at": "20141112T170000Z"}')
    assert "cannot read orders: field at" in sixfold.run_failing("generate", "function", "orders", code=2)


def test_a_function_is_written_for_a_topic_and_runs(sixfold: Sixfold, tmp_path: Path) -> None:
    """From the JSON that another program has published. The file passes a type check, and is not overwritten."""
    sixfold.run_ok("topics", "create", "orders", "--partitions", "1")
    assert "no record with a JSON object" in sixfold.run_failing("generate", "function", "orders", code=2)
    sixfold.run_ok("publish", "--topic", "orders", "--key", "o-1", "--data", json.dumps(ORDER))
    file = tmp_path / "written_app.py"
    sixfold.run_ok("generate", "function", "orders", "--output", str(file))
    assert "exists already" in sixfold.run_failing("generate", "function", "orders", "--output", str(file), code=2)
    assert 'key="order_id"' in file.read_text()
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
    assert event_class.find_key_field(samples) == key
