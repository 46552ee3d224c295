"""A value that has one right conversion is converted, and not refused."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import operator
import types
import uuid
import zoneinfo
from typing import Any

import pytest
from tests.support import waiting

from sixfold import Context, Event, Hopping, TemporaryError, Tombstone, Tumbling, function
from sixfold.publisher import create_record
from sixfold.row_codec import RowValueError, get_codec
from sixfold.testing import Harness
from sixfold_events.classes.event import find_key_text, get_key
from sixfold_events.errors import EventDataError

MINUTE = datetime.timedelta(minutes=1)
NOON = datetime.datetime.fromisoformat("2014-01-01T12:00:00+01:00")


class Size(enum.Enum):
    SMALL = 1


class Order(Event, topic="conversions.orders", key="id", format="json"):
    id: int
    customer: int = 3
    at: datetime.datetime = NOON


class Reminded(Event, topic="conversions.reminded"):
    id: int


@pytest.mark.parametrize("key", [7, uuid.UUID(int=7), Size.SMALL, datetime.date(2026, 1, 1), (7, "a/b"), (7, None)])
def test_a_key_has_the_text_that_it_has_in_an_event(key: Any) -> None:
    values = key if isinstance(key, tuple) else (key,)
    fields = dict(zip("ab", values, strict=False))
    event: Any = types.SimpleNamespace(**fields)
    assert Tombstone(Order, key).key.encode() == get_key(event, tuple(fields))


@pytest.mark.parametrize("key", [None, 7.0, NOON, [7], (), "\ud800"])
def test_a_value_without_one_text_is_no_key(key: object) -> None:
    assert find_key_text(key) is None


async def test_tables_windows_and_timers_take_the_values_of_an_event() -> None:
    minutes = Tumbling(name="minutes", size_s=MINUTE, grace_s=MINUTE, initial=0, add=operator.add)
    reads = []

    @function(tables={"orders": Order}, windows=minutes, timers=True, emits=Reminded)
    async def store(order: Order, ctx: Context) -> None:
        orders = ctx.table("orders", Order)
        orders.put(order.id, order, ttl_s=60 * MINUTE)
        reads.append((await orders.get(order.id), await orders.scan(order.id, after=0)))
        await ctx.window(minutes).add(order.id, order.at, 1)
        await ctx.window(minutes).add(order.id, order.at.timestamp() * 1000, 1)
        assert await ctx.window(minutes).get(order.id)
        ctx.schedule(MINUTE, Reminded(id=1), name=order.id)
        ctx.schedule(MINUTE, Reminded(id=2), name=str(order.id))

    async with Harness(store) as harness:
        await harness.publish(Order(id=7))
        await harness.advance(2 * MINUTE)
        assert reads == [(Order(id=7), [("7", Order(id=7))])]
        assert await harness.emitted(Reminded) == [Reminded(id=2)]
        [window] = await harness.client.window(store, minutes).get(7)
        assert (window.start_ms, window.end_ms - window.start_ms, window.value) == (NOON.timestamp() * 1000, 60_000, 2)
        assert await harness.client.table(store, "orders").get(7) == Order(id=7)
        await harness.advance(60 * MINUTE)
        assert await harness.client.table(store, "orders").get(7) is None


async def test_a_named_timer_behind_key_by_needs_no_delivery() -> None:
    @function(key_by={Order: "customer"}, timers=True, emits=Reminded)
    async def remind(order: Order, ctx: Context) -> None:
        ctx.schedule(MINUTE, Reminded(id=order.id), name=ctx.key)

    assert remind.delivery == "effectively-once"
    async with Harness(remind) as harness:
        await harness.publish(Order(id=7))
        await harness.advance(2 * MINUTE)
        assert await harness.emitted(Reminded) == [Reminded(id=7)]


def test_durations_can_be_timedeltas() -> None:
    assert Hopping(name="h", size_s=2 * MINUTE, step_s=MINUTE, grace_s=0, add=operator.add).step_ms == 60_000
    assert TemporaryError(delay_s=MINUTE).delay_s == 60


@dataclasses.dataclass
class Visit:
    times: list[datetime.datetime]


def test_a_row_keeps_the_offset_of_a_time() -> None:
    values: list[Any] = [NOON, Order(id=7), Visit([NOON, NOON.astimezone(datetime.UTC)])]
    for value in values:
        row_codec = get_codec(value.__class__)
        assert repr(row_codec.decode_checked(row_codec.encode(value))) == repr(value)
    codec = get_codec(datetime.datetime)
    with pytest.raises(RowValueError, match="would be read back"):
        codec.encode(NOON.astimezone(zoneinfo.ZoneInfo("Europe/Berlin")))


class Float64(float):
    """As `numpy.float64`."""

    __module__ = "numpy"
    shape = ()
    dtype = types.SimpleNamespace(kind="f")

    def item(self) -> float:
        return float(self)


@dataclasses.dataclass(frozen=True)
class Summary:
    means: dict[str, list[float]]


@pytest.mark.parametrize("event_format", ["avro", "json"])
def test_a_field_takes_a_number_of_numpy(event_format: Any) -> None:
    class Measured(Event, format=event_format):
        mean: float
        summary: Summary
        count: int = 0

    def encode(number: float, **fields: Any) -> bytes | None:
        event = Measured(mean=number, summary=Summary({"a": [number]}), **fields)
        return create_record(event, source="/test", clock=waiting.CLOCK).value

    assert encode(Float64(1.5)) == encode(1.5)
    with pytest.raises(EventDataError, match="count"):
        encode(1.5, count=Float64(1.5))


def test_a_row_takes_a_number_of_numpy() -> None:
    assert get_codec(Any).encode(Float64(1.5)) == get_codec(Any).encode(1.5)
    assert get_codec(Summary).encode(Summary({"a": [Float64(1.5)]})) == get_codec(Summary).encode(Summary({"a": [1.5]}))
    with pytest.raises(RowValueError):
        get_codec(int).encode(Float64(1.5))
