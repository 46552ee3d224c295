"""The app of the tests in this directory. Its names end with a suffix, because tests share a Kafka."""

from __future__ import annotations

import os
from typing import Any, NamedTuple

from sixfold import App, Context, Event, function
from sixfold.declaration.functions import AnyFunction

SUFFIX_VARIABLE = "SHOP_SUFFIX"


class Shop(NamedTuple):
    app: App
    count: AnyFunction
    order: Any
    """An event class with the fields `customer` and `number`."""
    view: Any
    """An event class that no function knows."""


def create_shop(suffix: str | None = None) -> Shop:
    """Returns an app whose function counts the orders of each customer, and replies with the count."""
    suffix = os.environ.get(SUFFIX_VARIABLE, "") if suffix is None else suffix

    class Order(Event, key="customer", topic=f"orders{suffix}", partitions=2):
        customer: str
        number: int = 0

    class Counted(Event, topic=f"counted{suffix}", partitions=1):
        orders: int

    class View(Event, topic=f"views{suffix}", partitions=3):
        page: str

    @function(name=f"count{suffix}", on=Order, replies=Counted, tables={"orders": int})
    async def count(order: Any, ctx: Context) -> Any:
        orders = await ctx.table("orders").get(order.customer, 0) + 1
        ctx.table("orders").put(order.customer, orders)
        return Counted(orders=orders)

    return Shop(App(f"shop{suffix}", (count,), events=[View]), count, Order, View)
