"""An Avro schema defines a named type at its first use, which a new field can change."""

import msgspec

from sixfold_events import Event
from sixfold_events.formats import avro, conversion


class Address(msgspec.Struct):
    city: str


class Old:
    class Shipped(Event):
        recipient: Address


class New:
    class Shipped(Event, version=2):
        sender: Address | None = None
        recipient: Address


def test_old_events_are_read_after_a_new_field_has_reused_a_struct() -> None:
    writer = avro.codec(Old.Shipped)
    reader = avro.codec(New.Shipped)
    value = writer.encode(Old.Shipped(recipient=Address("Oslo")))
    assert reader.decode(value, conversion.Converter(writer.schema)) == New.Shipped(recipient=Address("Oslo"))
