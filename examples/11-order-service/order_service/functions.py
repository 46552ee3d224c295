"""The functions: a join, a call to a rate-limited API, a window, and a writer to the database."""

import operator
from decimal import Decimal

from sqlalchemy import insert, update

from order_service.models import (
    Customer,
    HourlyRevenue,
    OrderAccepted,
    OrderPaid,
    OrderPlaced,
    OrderRejected,
    OrderShipped,
    ShipmentRejected,
)
from order_service.resources import open_carrier, open_database, orders
from order_service.saga import fulfil
from sixfold import App, Context, TemporaryError, Tumbling, function

IDEMPOTENCY_S = 7 * 24 * 3600
"""How long an order that is sent again is recognized."""

HOURS = Tumbling(
    name="hours",
    size_s=3600,
    grace_s=300,
    initial=Decimal(0),
    add=operator.add,
    result=lambda window: HourlyRevenue(country=window.key, start_ms=window.start_ms, total=window.value),
)


@function(name="shop.accept", key_by={OrderPlaced: "customer_id"}, tables={"customers": Customer, "orders": bool})
async def accept(event: Customer | OrderPlaced, ctx: Context) -> OrderAccepted | OrderRejected | None:
    """Joins each order with its customer, as the customer was when the order was placed."""
    customers = ctx.table("customers", Customer)
    known_orders = ctx.table("orders", bool)
    if isinstance(event, Customer):
        customers.put(event.customer_id, event)
        return None

    row_key = f"{event.customer_id}/{event.order_id}"
    if await known_orders.get(row_key):
        return None
    known_orders.put(row_key, True, ttl_s=IDEMPOTENCY_S)

    customer = await customers.get(event.customer_id)
    if customer is None:
        return OrderRejected(order_id=event.order_id, reason=f"unknown customer {event.customer_id}")
    total = sum((item.price * item.quantity for item in event.items), Decimal(0))
    pieces = sum(item.quantity for item in event.items)
    return OrderAccepted(
        order_id=event.order_id, country=customer.country, pieces=pieces, total=total, placed_at=event.placed_at
    )


@function(name="shop.ship", rate="10/s", ordering="key", concurrency=16, resources=[open_carrier])
async def ship(order: OrderPaid, ctx: Context) -> OrderShipped | ShipmentRejected:
    """Books a shipment. After a crash the call is repeated, and the carrier recognizes its key."""
    carrier = await ctx.resource(open_carrier)
    headers = {"Idempotency-Key": order.order_id}
    response = await carrier.post("/shipments", json={"country": order.country}, headers=headers)
    if response.status_code == 429:
        raise TemporaryError("the carrier is busy", delay_s=float(response.headers["Retry-After"]))
    if response.status_code == 422:
        return ShipmentRejected(order_id=order.order_id, reason=response.json()["detail"])
    response.raise_for_status()
    return OrderShipped(order_id=order.order_id, tracking_number=response.json()["tracking_number"])


@function(name="shop.revenue", key_by={OrderAccepted: "country"}, windows=HOURS, emits=HourlyRevenue)
async def add_revenue(order: OrderAccepted, ctx: Context) -> None:
    await ctx.window(HOURS).add(order.country, int(order.placed_at.timestamp() * 1000), order.total)


@function(name="shop.record", resources=[open_database])
async def record(event: OrderAccepted | OrderRejected | OrderShipped, ctx: Context) -> None:
    """Keeps a row for each order. Each event sets its own column, so a repeated event changes nothing."""
    values: dict[str, int | str]
    match event:
        case OrderAccepted():
            values = {"total_cents": int(event.total * 100)}
        case OrderRejected():
            values = {"rejection": event.reason}
        case OrderShipped():
            values = {"tracking_number": event.tracking_number}

    database = await ctx.resource(open_database)
    async with database.begin() as connection:
        updated = await connection.execute(update(orders).where(orders.c.order_id == event.order_id).values(values))
        if updated.rowcount == 0:
            await connection.execute(insert(orders).values(order_id=event.order_id, **values))


app = App("shop", functions=(accept, fulfil, ship, add_revenue, record))
