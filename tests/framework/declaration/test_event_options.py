"""An option that an event class leaves out does not change what others read."""

from __future__ import annotations

import dataclasses
import json

import pytest
from tests.support import naming, orders_pb2, waiting

from sixfold import Event, Publisher, event_type
from sixfold.bus.base import Bus, NewRecord, TopicSpec
from sixfold.errors import DeclarationError
from sixfold.publisher import create_record
from sixfold_events import is_event_class


class Payment(Event, topic="payments", format="json", key="payment_id", rename="camel", version=3, partitions=2):
    payment_id: str


def test_a_subclass_is_written_like_its_base_class_to_its_own_topic() -> None:
    class UniquePayment(Payment):
        seen_count: int

    record = create_record(UniquePayment(payment_id="a", seen_count=1), source="/test", clock=waiting.CLOCK)
    assert (record.topic, record.key) == ("unique.payment", b"a")
    assert json.loads(record.value or b"") == {"paymentId": "a", "seenCount": 1}
    declared = UniquePayment.__event__
    assert (declared.type, declared.version, declared.topic_options.partitions) == ("unique.payment", 1, None)


def test_a_subclass_can_replace_each_inherited_option() -> None:
    class Anonymous(Payment, key=None, format="avro"): ...

    assert (Anonymous.__event__.key, Anonymous.__event__.format) == (None, "avro")


def test_a_subclass_inherits_the_protobuf_message() -> None:
    class Cancelled(Event, format=orders_pb2.OrderCancelled):
        order_id: str

    class Refunded(Cancelled): ...

    assert (Refunded.__event__.format, Refunded.__event__.message) == ("protobuf", orders_pb2.OrderCancelled)


def test_rows_are_inherited_only_with_their_key() -> None:
    class Order(Event, key="id", rows=True):
        id: int
        customer: str

    class OpenOrder(Order): ...

    class OrderByCustomer(Order, key="customer"): ...

    assert (OpenOrder.__event__.rows, OrderByCustomer.__event__.rows) == (True, False)


def test_the_declaration_of_a_model_inherits_format_and_key() -> None:
    @event_type(topic="refunds", format="json", key="id")
    @dataclasses.dataclass
    class Refund:
        id: str

    unique: object = event_type()(dataclasses.make_dataclass("UniqueRefund", [], bases=(Refund,)))
    assert is_event_class(unique)
    assert (unique.__event__.topic, unique.__event__.format, unique.__event__.key) == ("unique.refund", "json", "id")


async def test_only_a_class_that_names_avro_writes_it_into_a_topic_of_json(bus: Bus, names: naming.Names) -> None:
    class Sale(Event, topic=names("sales")):
        id: str

    class AvroSale(Sale, topic=names("sales"), format="avro"): ...

    await bus.create_topics([TopicSpec(name=names("sales"), partitions=1)])
    await bus.publish([NewRecord(names("sales"), b'{"id": "a"}'), NewRecord(names("sales"), None, b"a")])
    publisher = Publisher(bus, source="/test")
    with pytest.raises(DeclarationError, match=r'Sale has no format=.*format="json"'):
        await publisher.publish(Sale(id="b"))

    [position] = await publisher.publish(AvroSale(id="b"))
    assert position.offset == 2
    await publisher.publish(Sale(id="c"))  # the topic now has both formats
