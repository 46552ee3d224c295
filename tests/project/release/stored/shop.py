"""The application whose state is in the stored data. It may follow the API, but keeps its names, events and steps."""

from __future__ import annotations

import asyncio
import datetime
import operator
from typing import Annotated

from sixfold import Context, Event, Field, PermanentError, Run, Tumbling, function, workflow

DAY_S = 86_400


class PriceSet(Event, topic="shop", key="product"):
    product: str
    cents: int


class OrderPlaced(Event, topic="shop", key="product"):
    product: str
    quantity: int
    card: Annotated[str, Field(encrypted=True, key="alias/shop")]


class ReminderWanted(Event, key="name"):
    name: str
    days: int


class SaleMade(Event, key="region"):
    region: str
    at_ms: int
    cents: int


class ParcelOrdered(Event, key="parcel"):
    parcel: str
    wait_days: int = 0


class ParcelSigned(Event, key="parcel"):
    parcel: str
    recipient: str


class Reported(Event, topic="reports", key="subject"):
    """The output of all functions."""

    subject: str
    text: str


@function(on=[PriceSet, OrderPlaced], emits=Reported, tables=["prices", "revenue"])
async def add_revenue(event: PriceSet | OrderPlaced, ctx: Context) -> None:
    prices = ctx.table("prices", int)
    revenue = ctx.table("revenue", int)
    if isinstance(event, PriceSet):
        prices.put(event.product, event.cents)
        return
    price_cents = await prices.get(event.product)
    if price_cents is None:
        raise PermanentError(f"{event.product} has no price")
    cents = await revenue.get(event.product, 0) + event.quantity * price_cents
    revenue.put(event.product, cents)
    ctx.emit(Reported(subject=event.product, text=f"{cents} cents after card {event.card}"))


@function(on=ReminderWanted, emits=Reported, timers=True, delivery="exactly-once", ordering="partition")
async def remind(reminder: ReminderWanted, ctx: Context) -> None:
    delay = datetime.timedelta(days=reminder.days)
    ctx.schedule(delay, Reported(subject=reminder.name, text="due"), name=reminder.name)
    ctx.emit(Reported(subject=reminder.name, text="scheduled"))


DAYS = Tumbling(
    name="days",
    size_s=DAY_S,
    grace_s=DAY_S,
    idle_s=0,
    initial=0,
    add=operator.add,
    result=lambda window: Reported(subject=window.key, text=f"{window.value} cents in a day"),
)


@function(on=SaleMade, windows=DAYS, emits=Reported)
async def total_sales(sale: SaleMade, ctx: Context) -> None:
    await ctx.window(DAYS).add(sale.region, sale.at_ms, sale.cents)
    ctx.emit(Reported(subject=sale.region, text=f"added {sale.cents}"))


async def pack(parcel: str) -> str:
    return f"box of {parcel}"


@workflow(on=ParcelOrdered, steps=[pack], signals=[ParcelSigned], emits=[Reported], start="earliest")
async def ship(order: ParcelOrdered, run: Run) -> None:
    box = await run.step(pack, order.parcel)
    run.set_state("box", box)
    run.emit(Reported(subject=order.parcel, text="packed"))
    if order.wait_days:
        await asyncio.sleep(order.wait_days * DAY_S)
    signature = await run.receive(ParcelSigned)
    run.emit(Reported(subject=order.parcel, text=f"{signature.recipient} has the {box}"))
