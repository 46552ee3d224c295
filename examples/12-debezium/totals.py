"""Joins two tables of PostgreSQL, and sums the orders of each customer. README.md says how to run it."""

from datetime import date, datetime
from decimal import Decimal
from typing import Annotated

from sixfold import Context, Event, Field, Tombstone, function


class Customer(Event, topic="shop.public.customers", key=("region", "id"), rows=True):
    region: str
    id: int
    name: str


class Order(Event, topic="shop.public.orders", key=("region", "id"), rows=True):
    region: str
    id: int
    customer_id: int
    amount: Decimal
    placed_at: datetime
    due: date | None


class Total(Event, topic="totals", key=("region", "id"), rows=True, format="connect-json"):
    region: str
    id: int
    name: str
    amount: Annotated[Decimal, Field(precision=14, scale=2)]
    last_order: datetime
    due: date | None


@function(on=[Customer, Order], key_by={Order: ("region", "customer_id")}, tables=["customers", "orders"], emits=Total)
async def sum_orders(row: Customer | Order | Tombstone, ctx: Context) -> None:
    """Stores the change, and computes the customer's total again. A repeated change adds nothing."""
    customers = ctx.table("customers", Customer)
    orders = ctx.table("orders", Order)
    if isinstance(row, Customer):
        customers.put(ctx.key, row)
    elif isinstance(row, Order):
        orders.put(f"{ctx.key}/{ctx.row_key}", row)
    elif row.type is Customer:
        customers.delete(ctx.key)
    else:  # the order was deleted, or now belongs to another customer
        orders.delete(f"{ctx.key}/{ctx.row_key}")

    customer = await customers.get(ctx.key)
    group = [order for _, order in await orders.scan(f"{ctx.key}/")]
    if customer is None or not group:
        ctx.emit(Tombstone(Total, ctx.key))
        return
    amount = sum((order.amount for order in group), Decimal(0))
    last = max(order.placed_at for order in group)
    due = min((order.due for order in group if order.due), default=None)
    ctx.emit(Total(region=customer.region, id=customer.id, name=customer.name, amount=amount, last_order=last, due=due))
