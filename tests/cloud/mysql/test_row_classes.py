"""Functions read Sixfold's own row events with `rows=True`. The records are made without a server."""

from __future__ import annotations

import datetime
import sys
import types
from typing import Any

import pytest

from sixfold import Context, Event, Tombstone, function
from sixfold.bus import NewRecord, Record
from sixfold.testing import Harness
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events.classes.event import get_key
from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.mysql import RowSubscription
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.columns import ColumnKind
from sixfold_functions.mysql.replication.tables import Table
from sixfold_functions.mysql.rows.envelope import Envelope, RowChange

SUBSCRIPTION = RowSubscription(schema="shop", table="orders", topic="shop.orders", added_ms=0)
VALUES = {
    ColumnKind.INTEGER: 1,
    ColumnKind.FLOAT: 0.5,
    ColumnKind.DECIMAL: "1.50",
    ColumnKind.TEXT: "a/b",
    ColumnKind.BYTES: b"\xff\0",
    ColumnKind.DATE: datetime.date(2026, 3, 1),
    ColumnKind.DATETIME: datetime.datetime.fromisoformat("1969-07-20T20:17:40.123456"),
    ColumnKind.TIMESTAMP: datetime.datetime(2026, 3, 1, tzinfo=datetime.UTC),
    ColumnKind.TIME: -1,
    ColumnKind.SET: ["a"],
}


def create_envelope(table: Table, registry: TypeRegistry) -> Envelope:
    envelope = Envelope("shop", SUBSCRIPTION, table)
    for identifier, (part, schema) in enumerate(envelope.schemas.items(), 1):
        registry.add_schema(identifier, schema)
        envelope.prefixes[part] = avro.build_id_prefix(identifier).prefix
    return envelope


def encode(envelope: Envelope, changes: list[tuple[str, Any, Any]]) -> list[NewRecord]:
    records = []
    for number, (op, before, after) in enumerate(changes):
        records += envelope.records(RowChange(op, before, after, Gtid(0, 1, 1), number, 0), 0)
    return records


@pytest.mark.parametrize("kind", ColumnKind)
@pytest.mark.parametrize("key", [(), ("id",), ("from",), ("from", "id")])
def test_the_generated_function_reads_an_insert_and_a_delete(
    kind: ColumnKind, key: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = TypeRegistry()
    envelope = create_envelope(Table((("id", ColumnKind.INTEGER), ("from", kind)), key), registry)
    module = types.ModuleType("written")
    monkeypatch.setitem(sys.modules, "written", module)
    exec(compile(envelope.generate_module(), "written.py", "exec", dont_inherit=True), vars(module))
    decoder: Any = create_decoder(module.handle_shop_orders, registry)
    row = {"id": 1, "from": VALUES[kind]}
    records = encode(envelope, [("c", None, row), ("d", row, None)])
    inserted, *deleted = (
        decoder.decode(Record(new.topic, 0, 0, 0, new.key, new.value, list(new.headers))) for new in records
    )
    if key and not (kind is ColumnKind.SET and "from" in key):
        assert inserted.from_ == VALUES[kind]
        assert list(map(get_key, deleted)) == [get_key(inserted)] * 2
    else:
        assert inserted.after.from_ == deleted[0].before.from_ == VALUES[kind]


class Order(Event, topic="shop.orders", key="id", rows=True):
    id: int
    customer: int


class Counted(Event, key="customer"):
    customer: str
    orders: int


@function(on=Order, key_by={Order: "customer"}, tables="orders", emits=Counted)
async def count(order: Order | Tombstone, ctx: Context) -> None:
    orders = ctx.table("orders")
    if isinstance(order, Tombstone):
        orders.delete(f"{ctx.key}/{ctx.row_key}")
    else:
        orders.put(f"{ctx.key}/{ctx.row_key}", 1)
    ctx.emit(Counted(customer=str(ctx.key), orders=len(await orders.scan(f"{ctx.key}/"))))


async def test_a_group_follows_moves_deletes_and_changed_keys() -> None:
    table = Table((("id", ColumnKind.INTEGER), ("customer", ColumnKind.INTEGER)), ("id",))
    rows = [{"id": number, "customer": 7} for number in range(4)]
    changes: list[tuple[str, Any, Any]] = [("c", None, row) for row in rows]
    changes += [
        ("u", rows[0], {"id": 0, "customer": 8}),
        ("d", rows[1], None),
        ("u", rows[2], {"id": 9, "customer": 7}),
    ]
    async with Harness(count) as harness:
        await harness.publish_records(*encode(create_envelope(table, harness.process.registry), changes))
        await harness.until_idle()
        assert {event.customer: event.orders for event in await harness.emitted(Counted)} == {"7": 2, "8": 1}
