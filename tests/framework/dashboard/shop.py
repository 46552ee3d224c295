"""The application that the dashboard's tests look at."""

from __future__ import annotations

import datetime
from pathlib import Path

from sixfold import Context, Event, PermanentError, Retry, TemporaryError, function

FIXED_MARKER = "cards-work-again"
"""While this file is missing in the data directory, large payments fail."""


class OrderPlaced(Event, key="order_id"):
    order_id: str
    customer: str
    amount_cents: int


class PaymentTaken(Event, key="customer"):
    order_id: str
    customer: str
    amount_cents: int


class OrderShipped(Event, key="order_id"):
    order_id: str


class ReviewWanted(Event, key="order_id"):
    order_id: str


@function(on=OrderPlaced, emits=[PaymentTaken], name="charge", retry=Retry(attempts_max=2, backoff_s=0.01))
async def charge(order: OrderPlaced, ctx: Context) -> None:
    """Takes the payment of an order."""
    if order.amount_cents < 0:
        raise PermanentError(f"{order.customer} cannot pay a negative amount")
    if order.amount_cents > 90_000 and not (Path(ctx.data_dir) / FIXED_MARKER).exists():
        raise TemporaryError(f"the bank did not confirm {order.amount_cents} cents")
    ctx.emit(PaymentTaken(order_id=order.order_id, customer=order.customer, amount_cents=order.amount_cents))


@function(
    on=PaymentTaken,
    emits=[OrderShipped, ReviewWanted],
    timers=True,
    name="ship",
    tables=["customers"],
    ordering="partition",
)
async def ship(payment: PaymentTaken, ctx: Context) -> None:
    """Ships what was paid, and asks for a review a week later."""
    customers = ctx.table("customers")
    spent_cents = (await customers.get(payment.customer, {})).get("spent_cents", 0) + payment.amount_cents
    customers.put(payment.customer, {"spent_cents": spent_cents, "last_order": payment.order_id})
    ctx.emit(OrderShipped(order_id=payment.order_id))
    ctx.schedule(datetime.timedelta(days=7), ReviewWanted(order_id=payment.order_id), name=payment.customer)
