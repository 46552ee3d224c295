"""A field can have the name of its type. This module must not import `annotations` from `__future__`."""

import dataclasses
from datetime import date, time
from typing import Any

import msgspec
import pytest

from sixfold import row_codec
from sixfold_events import Event
from sixfold_events.formats import avro, json_format

DAY = date(2030, 1, 2)


def declare_sale() -> Any:
    class Delivery(msgspec.Struct):
        date: date

    @dataclasses.dataclass(slots=True)
    class Pickup:
        time: time

    class Dated(Event):
        date: date

    class Sale(Dated):
        deliveries: list[Delivery]
        pickup: Pickup
        bytes: bytes = b""

    return Sale(date=DAY, deliveries=[Delivery(DAY)], pickup=Pickup(time(3)))


@pytest.mark.parametrize("get_codec", [avro.codec, json_format.codec, row_codec.get_codec])
def test_a_field_does_not_hide_its_type(get_codec: Any) -> None:
    sale = declare_sale()
    codec = get_codec(type(sale))
    decode = getattr(codec, "decode_current", None) or codec.decode
    assert decode(codec.encode(sale)) == sale


def test_a_default_does_not_hide_the_type_of_its_field() -> None:
    scope = dict(globals())
    exec("class Sale(Event):\n    date: date | None = None", scope)
    assert json_format.decode(scope["Sale"], b'{"date": "2030-01-02"}') == scope["Sale"](date=DAY)
