"""The measured applications. Names of topics and functions begin with `BENCH_PREFIX`, because a Kafka may be shared."""

from __future__ import annotations

import operator
import os

from sixfold import App, Context, Event, Tumbling, function

PREFIX = os.environ.setdefault("BENCH_PREFIX", f"bench-{os.urandom(4).hex()}.")
DAY_MS = 86_400_000


class Reserved(Event, key="ticket", topic=f"{PREFIX}reserved"):
    ticket: str


class Paid(Event, key="ticket", topic=f"{PREFIX}paid"):
    ticket: str


class Sold(Event, key="ticket", topic=f"{PREFIX}sold"):
    ticket: str
    was_reserved: bool


@function(on=[Paid, Reserved], tables="reserved", emits=Sold, ordering="partition", name=f"{PREFIX}sell")
async def sell(event: Paid | Reserved, ctx: Context) -> None:
    """Has two topics and the default ordering."""
    reserved = ctx.table("reserved", bool)
    if isinstance(event, Reserved):
        reserved.put(event.ticket, True)
    else:
        ctx.emit(Sold(ticket=event.ticket, was_reserved=await reserved.get(event.ticket, False)))


class Purchase(Event, key="customer", topic=f"{PREFIX}purchases"):
    customer: str
    region: str
    at_ms: int
    cents: int


class DayTotal(Event, key="region", topic=f"{PREFIX}totals"):
    region: str
    start_ms: int
    cents: int


DAYS = Tumbling(
    name="days",
    size_s=DAY_MS / 1000,
    grace_s=DAY_MS / 1000,
    idle_s=0,
    initial=0,
    add=operator.add,
    result=lambda window: DayTotal(region=window.key, start_ms=window.start_ms, cents=window.value),
)


@function(on=Purchase, key_by={Purchase: "region"}, windows=DAYS, emits=DayTotal, name=f"{PREFIX}total")
async def total(purchase: Purchase, ctx: Context) -> None:
    """Has windows after a change of key."""
    await ctx.window(DAYS).add(purchase.region, purchase.at_ms, purchase.cents)


class Customer(Event, key="customer", topic=f"{PREFIX}customers"):
    customer: str
    revision: int


class Order(Event, key="order", topic=f"{PREFIX}orders"):
    order: str
    customer: str
    revision: int
    """Of the customer, when the order was published."""


class Invoice(Event, key="order", topic=f"{PREFIX}invoices"):
    order: str
    has_right_revision: bool


@function(on=[Customer, Order], key_by={Order: "customer"}, tables="customers", emits=Invoice, name=f"{PREFIX}bill")
async def bill(event: Customer | Order, ctx: Context) -> None:
    """Joins after a change of key."""
    customers = ctx.table("customers", int)
    if isinstance(event, Customer):
        customers.put(event.customer, event.revision)
    else:
        revision = await customers.get(event.customer)
        ctx.emit(Invoice(order=event.order, has_right_revision=revision == event.revision))


pairs = App("pairs", (sell,))
windows = App("windows", (total,))
joins = App("joins", (bill,))
