"""Functions, clients and commands take pydantic models and dataclasses wherever they take an `Event`."""

import contextlib
import dataclasses
import datetime
import decimal
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from opentelemetry.sdk.trace import TracerProvider
from pydantic import BaseModel

from sixfold import Batch, BatchContext, ClosedWindow, Context, Event, Field, Tombstone, Tumbling, event_type, function
from sixfold.bus import NewRecord
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.operations.replay.invoke import invoke
from sixfold.telemetry import tracing
from sixfold.testing import Harness
from sixfold.worker.calls.handler_call import ResultError
from sixfold_events import EventDefinitionError
from sixfold_events.classes import models
from sixfold_events.errors import EventDataError


@event_type(topic="orders", key="order_id", format="json")
class Order(BaseModel):
    order_id: str = pydantic.Field(alias="orderId")
    customer: str = "ada"
    count: pydantic.PositiveInt = 1


class RushOrder(Order):
    courier: str = "bike"


@event_type(key="order_id")
@dataclasses.dataclass(slots=True)
class Shipment:
    order_id: str
    steps: list[str]


class Total(BaseModel):
    amount: Decimal = pydantic.Field(default=Decimal(0), max_digits=8, decimal_places=2)


class Billed(Event, key="customer"):
    customer: str
    total: Total


class Charged(Event):
    total: Annotated[Total, Field(encrypted=True)]


async def test_models_are_consumed_under_another_key_kept_in_rows_and_emitted_as_fields() -> None:
    @function(emits=[Billed, Charged], key_by={Order: "customer"}, tables={"totals": Total})
    async def bill(order: Order, ctx: Context) -> Billed:
        totals = ctx.table("totals", Total)
        total = await totals.get(order.customer, Total())
        total.amount += order.count
        totals.put(order.customer, total)
        ctx.emit(Charged(total=total))
        return Billed(customer=order.customer, total=total)

    async with Harness(bill) as harness:
        await harness.publish(Order(orderId="o-1", count=2), Order(orderId="o-2", count=2))
        await harness.advance(1)
        assert [billed.total.amount for billed in await harness.emitted(Billed)] == [2, 4]
        assert sorted(charged.total.amount for charged in await harness.emitted(Charged)) == [2, 4]
        assert sorted(record.key or b"" for record in await harness.records("orders")) == [b"o-1", b"o-2"]


async def test_a_change_after_emit_schedule_or_reply_does_not_reach_the_event() -> None:
    @function(emits=Shipment, timers=True, replies=Shipment)
    async def ship(order: Order, ctx: Context) -> None:
        shipment = Shipment(order.order_id, ["emitted"])
        ctx.emit(shipment)
        shipment.steps[0] = "scheduled"
        ctx.schedule(datetime.timedelta(seconds=5), shipment)
        shipment.steps[0] = "replied"
        ctx.reply(shipment)
        shipment.steps.clear()
        ctx.emit(Tombstone(Shipment, "o-0"))

    async with Harness(ship) as harness:
        assert await harness.client.request(Order(orderId="o-1")) == Shipment("o-1", ["replied"])
        await harness.advance(5)
        assert [shipment.steps for shipment in await harness.emitted(Shipment)] == [["emitted"], ["scheduled"]]


@pytest.mark.parametrize("has_tracing", [False, True])
@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_value_is_encoded_once_and_never_copied(is_batch: bool, has_tracing: bool) -> None:
    calls: list[str] = []

    @event_type(format="json")
    class Note(BaseModel):
        text: str

        @pydantic.field_serializer("text")
        def serialize_text(self, text: str) -> str:
            calls.append(text)
            return text

        def __deepcopy__(self, memo: Any = None) -> Any:
            calls.append("copy")
            return self

    async def write_notes(orders: Any, contexts: Any) -> None:
        ctx = contexts[0] if is_batch else contexts
        ctx.emit(Note(text="emit"))
        ctx.table("notes").put("o-1", Note(text="put"))
        ctx.schedule(datetime.timedelta(seconds=5), Note(text="schedule"))
        ctx.reply(Note(text="reply"))

    options: dict[str, Any] = {"batch": Batch(size=1), "delivery": "exactly-once"} if is_batch else {}
    writer = function(on=Order, emits=Note, replies=Note, timers=True, tables={"notes": Note}, **options)(write_notes)
    async with Harness(writer) as harness:
        if has_tracing:
            harness.process.tracing = tracing.Tracing(TracerProvider())
        assert await harness.client.request(Order(orderId="o-1")) == Note(text="reply")
        await harness.advance(5)
        assert sorted(note.text for note in await harness.emitted(Note)) == ["emit", "schedule"]
    assert calls == ["emit", "put", "schedule", "reply"]


async def test_an_invalid_output_fails_only_its_record_whatever_the_handler_does_afterwards() -> None:
    @function(emits=Shipment, batch=Batch(size=2), delivery="at-least-once")
    async def ship(orders: list[Order], ctx: BatchContext) -> None:
        for index, order in enumerate(orders):
            steps: list[Any] = [None if order.order_id == "o-1" else "packed"]
            with contextlib.suppress(Exception):
                ctx[index].emit(Shipment(order.order_id, steps))
            steps.clear()

    async with Harness(ship) as harness:
        await harness.publish(Order(orderId="o-1"), Order(orderId="o-2"))
        await harness.advance(60)
        assert await harness.emitted(Shipment) == [Shipment("o-2", ["packed"])]
        assert len(await harness.dead_letters(ship)) == 1


@pytest.mark.parametrize("is_batch", [False, True])
async def test_an_output_is_read_back_without_the_context_variables_of_its_handler(is_batch: bool) -> None:
    @event_type(format="json")
    class Rate(BaseModel):
        value: Annotated[Decimal, pydantic.AfterValidator(lambda value: value.normalize())]

    async def divide(orders: Any, contexts: Any) -> None:
        with decimal.localcontext(prec=50):
            ctx = contexts[0] if is_batch else contexts
            ctx.emit(Rate(value=Decimal(1) / 3))

    divider = function(on=Order, emits=Rate, batch=Batch(size=1) if is_batch else None, delivery="at-least-once")(
        divide
    )
    async with Harness(divider) as harness:
        await harness.publish(Order(orderId="o-1"))
        await harness.advance(60)
        assert await harness.emitted(Rate) == []
        assert len(await harness.dead_letters(divider)) == 1


@pytest.mark.parametrize("hint", [Any, object])
def test_a_change_does_not_reach_the_snapshot_of_an_untyped_field(hint: Any) -> None:
    cls: Any = type("Untyped", (Event,), {"__annotations__": {"content": hint}}, format="json")
    shipment = Shipment("o-1", [])
    snapshot = models.snapshot(cls(content=shipment))
    shipment.steps.append("packed")
    assert snapshot.content == Shipment("o-1", [])


async def test_a_retry_gets_the_event_without_the_changes_of_the_failed_attempt() -> None:
    counts = []

    @function()
    async def count(order: Order, ctx: Context) -> None:
        counts.append(order.count)
        order.count += 1
        if ctx.attempt == 1:
            raise ConnectionError

    async with Harness(count) as harness:
        await harness.publish(Order(orderId="o-1"))
        await harness.until_idle()
    assert counts == [1, 1]


async def test_a_window_aggregates_into_a_model_and_emits_one() -> None:
    def to_shipment(window: ClosedWindow) -> Shipment:
        return Shipment(window.key, [str(window.value.amount)])

    def add_count(total: Total, count: int) -> Total:
        total.amount += count
        return total

    totals = Tumbling(name="totals", size_s=60, grace_s=0, idle_s=0, initial=Total(), add=add_count, result=to_shipment)

    @function(emits=Shipment, windows=[totals])
    async def add(order: Order, ctx: Context) -> None:
        await ctx.window(totals).add(order.order_id, ctx.record.timestamp_ms, order.count)

    async with Harness(add) as harness:
        await harness.publish(Order(orderId="o-1", count=2), Order(orderId="o-1", count=3), Order(orderId="o-2"))
        await harness.until_idle()
        await harness.advance(120)
        assert sorted(shipment.steps for shipment in await harness.emitted(Shipment)) == [["1"], ["5"]]


@pytest.mark.parametrize("is_batch", [False, True])
async def test_an_invalid_record_becomes_a_dead_letter_with_the_field(is_batch: bool) -> None:
    handled: list[Any] = []

    async def take(orders: Any | Tombstone, ctx: Context | BatchContext) -> None:
        handled.extend(orders if isinstance(orders, list) else [orders])

    consumer = function(
        on=Order, batch=Batch(size=10, window_s=0) if is_batch else None, filter=[{"value": {"orderId": ["o-1"]}}]
    )(take)
    values = [b'{"orderId": "o-1", "count": 0}', b'{"orderId": "o-2"}', b'{"orderId": "o-1"}']
    async with Harness(consumer) as harness:
        await harness.publish_records(*(NewRecord("orders", value, b"o-1") for value in values))
        await harness.until_idle()
        [letter] = await harness.dead_letters(consumer)
    assert "field count: input should be greater than 0" in letter.error_message
    assert handled == [Order(orderId="o-1")]


async def test_an_invalid_or_undeclared_object_is_not_published() -> None:
    @function(emits=Order)
    async def upgrade(shipment: Shipment, ctx: Context) -> BaseModel:
        return RushOrder(orderId="o-1")

    order = Order(orderId="o-1")
    order.count = 0
    async with Harness(upgrade) as harness:
        with pytest.raises(EventDataError, match="field count"):
            await harness.publish(Order(orderId="o-0"), order)
        with pytest.raises(EventDefinitionError, match=r"found a RushOrder.*event_type"):
            await harness.publish(RushOrder(orderId="o-1"))
        await harness.publish(Shipment("o-1", []))
        with pytest.raises(ResultError, match=r"RushOrder.*event_type"):
            await harness.until_idle()
        assert await harness.records("orders") == []
        await harness.publish(Tombstone(Order, "o-1"))
        assert [record.value for record in await harness.records("orders")] == [None]


@pytest.mark.parametrize("options", [{}, {"on": RushOrder}])
def test_a_function_rejects_an_undeclared_model(options: dict[str, Any]) -> None:
    async def handle(order: RushOrder, ctx: Context) -> None: ...

    with pytest.raises(FunctionDefinitionError, match="event_type"):
        function(**options)(handle)


class PlainModel(BaseModel):
    pass


@dataclasses.dataclass
class PlainDataclass:
    pass


class PlainStruct(msgspec.Struct):
    pass


@pytest.mark.parametrize("cls", [PlainModel, PlainDataclass, PlainStruct])
async def test_a_forgotten_event_type_does_not_drop_a_returned_object(cls: Any) -> None:
    async def mix(shipment: Shipment, ctx: Context) -> Order | list[cls] | None: ...

    with pytest.raises(FunctionDefinitionError, match=f"{cls.__name__}.*event_type"):
        function()(mix)

    @function(emits=Order)
    async def summarize(shipment: Shipment, ctx: Context) -> Any:
        return [cls()] if cls is PlainStruct else cls()

    shipment: Any = Shipment("o-1", [])
    async with Harness(summarize) as harness:
        assert (await invoke(summarize, shipment, process=harness.process)).result in ({}, [{}])
        await harness.publish(Shipment("o-1", []))
        with pytest.raises(ResultError, match=f"{cls.__name__}.*event_type"):
            await harness.until_idle()


class Renamed(Event, rename="camel"):
    shop_id: str


@event_type(format="json")
class Aliased(pydantic.BaseModel):
    user_id: str = pydantic.Field(alias="userId")


@event_type(format="json")
class Open(pydantic.BaseModel, extra="allow"):
    name: str


async def ignore(event: Any, ctx: Context) -> None:
    pass


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"user_id": ["1"]}, "value.user_id: .* write 'userId'"),
        ({"shop_id": [{"exists": False}]}, "value.shop_id: .* write 'shopId'"),
        ({"$or": [{"userId": ["1"]}, {"shopID": ["1"]}]}, r"value.shopID: .* did you mean 'shopId'\?"),
    ],
)
def test_a_filter_on_a_field_that_no_consumed_event_has_is_rejected(fields: Any, reason: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=reason):
        function(on=(Renamed, Aliased), filter={"value": fields})(ignore)


async def test_a_filter_may_name_a_field_of_one_class_an_absent_field_or_an_extra_field() -> None:
    patterns: Any = [{"value": {"userId": ["1"], "other": [{"exists": False}]}}, {"value": {"shopId": ["1"]}}]
    take = function(on=(Renamed, Aliased), key_by={Renamed: "shop_id"}, filter=patterns)(ignore)
    take_open = function(on=Open, name="open", filter={"value": {"other": [1]}})(ignore)
    async with Harness(take, take_open) as harness:
        await harness.publish(Aliased(userId="1"), Aliased(userId="2"), Open.model_validate({"name": "a", "other": 1}))
        await harness.until_idle()
        assert [harness.worker(target).counters.skipped for target in (take, take_open)] == [1, 0]
