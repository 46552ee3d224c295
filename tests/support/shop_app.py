"""An application with two functions, for the pods of tests. With `FAULT=crash` or `FAULT=halt`, `accept` is broken."""

import os

from sixfold import Context, Event, function


class OrderPlaced(Event, topic="shop.placed", key="order_id"):
    """A customer ordered something."""

    order_id: str


class OrderAccepted(Event, topic="shop.accepted", key="order_id"):
    """The shop takes the order."""

    order_id: str


@function(name="shop.accept", on=OrderPlaced, emits=[OrderAccepted], delivery="exactly-once")
async def accept(order: OrderPlaced, ctx: Context) -> None:
    """Accept every order."""
    if os.environ.get("FAULT") == "crash":
        os._exit(3)
    if os.environ.get("FAULT") == "halt":
        ctx.emit(order)  # not declared
    ctx.emit(OrderAccepted(order_id=order.order_id))


@function(name="shop.ship", on=OrderAccepted)
async def ship(order: OrderAccepted, ctx: Context) -> None:
    """Ship an order."""
    ctx.log.info("shipped", action="shipped", order_id=order.order_id)
