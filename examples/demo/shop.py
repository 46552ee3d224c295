"""A function that adds up the revenue of each product. Run it with `sixfold run shop.py`."""

from sixfold import Context, Event, PermanentError, function


# Both inputs have the same topic and key, so the function gets a product's prices and orders in order.
class PriceSet(Event, topic="shop", key="product"):
    """A product has a new price."""

    product: str
    price_cents: int


class OrderPlaced(Event, topic="shop", key="product"):
    """A customer has ordered a product."""

    product: str
    quantity: int


class RevenueChanged(Event, key="product"):
    """The total of all orders of a product."""

    product: str
    revenue_cents: int


@function(on=(PriceSet, OrderPlaced), emits=RevenueChanged, tables=["prices", "revenue"])
async def add_revenue(event: PriceSet | OrderPlaced, ctx: Context) -> None:
    """Store prices, and add each order to the revenue of its product."""
    prices = ctx.table("prices")
    revenue = ctx.table("revenue")
    if isinstance(event, PriceSet):
        prices.put(event.product, event.price_cents)
        return
    price_cents = await prices.get(event.product)
    if price_cents is None:
        # The order becomes a dead letter, and later events continue. Other exceptions are retried first.
        raise PermanentError(f"{event.product} has no price")
    revenue_cents = await revenue.get(event.product, 0) + event.quantity * price_cents
    revenue.put(event.product, revenue_cents)
    ctx.emit(RevenueChanged(product=event.product, revenue_cents=revenue_cents))
