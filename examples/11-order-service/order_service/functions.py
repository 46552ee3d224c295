"""The functions: a join, a call to a rate-limited API, a window, a writer to the database, and the outbox's relay."""

import operator
from decimal import Decimal

from sqlalchemy import insert, update
from sqlalchemy.ext.asyncio import AsyncConnection

from order_service.models import (
    Customer,
    HourlyRevenue,
    OrderAccepted,
    OrderApproved,
    OrderPaid,
    OrderPlaced,
    OrderRejected,
    OrderShipped,
    ShipmentRejected,
)
from order_service.resources import open_carrier, open_database
from order_service.saga import fulfil
from order_service.tables import history, inbox, orders, outbox
from sixfold import App, Context, TemporaryError, Tumbling, function

HOURS = Tumbling(
    name="hours",
    size_s=3600,
    grace_s=300,
    idle_s=600,
    initial=Decimal(0),
    add=operator.add,
    result=lambda window: HourlyRevenue(country=window.key, start_ms=window.start_ms, total=window.value),
)


@function(name="shop.accept", key_by={OrderPlaced: "customer_id"}, tables={"customers": Customer})
async def accept(event: Customer | OrderPlaced, ctx: Context) -> OrderAccepted | OrderRejected | None:
    """Joins each order with its customer, as the customer was when the order was placed."""
    customers = ctx.table("customers", Customer)
    if isinstance(event, Customer):
        customers.put(event.customer_id, event)
        return None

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
@inbox.transactional
async def record(
    event: OrderAccepted | OrderRejected | OrderShipped, ctx: Context, connection: AsyncConnection
) -> None:
    """Updates the order and extends its history. The inbox skips a repeated event."""
    change = update(orders).where(orders.c.order_id == event.order_id)
    match event:
        case OrderAccepted():
            status = "accepted"
            change = change.values(total_cents=int(event.total * 100))
        case OrderRejected():
            status = "rejected"
            change = change.values(rejection=event.reason)
        case OrderShipped():
            status = "shipped"
            change = change.values(tracking_number=event.tracking_number)
    await connection.execute(change)
    await connection.execute(insert(history).values(order_id=event.order_id, status=status))


relay = outbox.relay(name="shop.relay", events=[Customer, OrderPlaced, OrderApproved])

app = App("shop", functions=(relay, accept, fulfil, ship, add_revenue, record))
