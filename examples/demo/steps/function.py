"""Runs the function in shop.py: events, state, a failure, a dead letter and a redrive."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

from examples.demo.context import APP, Demo
from examples.demo.shop import RevenueChanged, add_revenue
from examples.demo.system import StepError, deadline, short_path


async def run_function(demo: Demo) -> str:
    """Orders two products that have no price, sets their prices, and redrives one of the failed orders."""
    tea, cocoa, juice = (f"{product}{demo.suffix}" for product in ("tea", "cocoa", "juice"))
    await demo.shell.call("--app", str(APP), "topics", "apply")
    async with demo.subscribe(RevenueChanged) as changes:
        demo.log(f"$ sixfold run {short_path(APP)}")
        await demo.shell.start("run", str(APP))
        await _publish(demo, "price.set", "price_cents", {tea: 300})
        await _publish(demo, "order.placed", "quantity", {tea: 2, cocoa: 3, juice: 1})
        await _expect_revenue(demo, changes, tea, 600)
        dead_letters = await _wait_for_dead_letters(demo, [cocoa, juice])

        await _publish(demo, "price.set", "price_cents", {cocoa: 400, juice: 250})
        await _publish(demo, "order.placed", "quantity", {cocoa: 1})
        await _expect_revenue(demo, changes, cocoa, 400)
        redrive = ("dlq", "redrive", add_revenue.name, str(dead_letters[cocoa]), "--out-of-order")  # after its price
        demo.log(f"$ sixfold {' '.join(redrive)}")
        await demo.shell.call("--app", str(APP), *redrive)
        await _expect_revenue(demo, changes, cocoa, 1600)
        await demo.shell.stop()
    return f"the revenue of {cocoa} includes the failed order; see that of {juice} in the dashboard"


async def _publish(demo: Demo, event_type: str, field: str, values: dict[str, int]) -> None:
    """Publishes one event for each product in `values`."""
    lines = [json.dumps({"product": product, field: value}) for product, value in values.items()]
    for line in lines:
        demo.log(f"→ {event_type} {line}")
    await demo.shell.call("--app", str(APP), "publish", event_type, "--file", "-", stdin="\n".join(lines))


async def _expect_revenue(demo: Demo, changes: AsyncIterator[RevenueChanged], product: str, cents: int) -> None:
    """Checks the next revenue that the function emits for `product`."""
    async with deadline(f"a new revenue of {product}"):
        change = await anext(changes)
        while change.product != product:
            change = await anext(changes)
    demo.log(f"← revenue.changed {json.dumps({'product': product, 'revenue_cents': change.revenue_cents})}")
    if change.revenue_cents != cents:
        raise StepError(f"expected a revenue of {cents} cents for {product}, found {change.revenue_cents}")


async def _wait_for_dead_letters(demo: Demo, products: list[str]) -> dict[str, int]:
    """Returns the number of the dead letter of each product."""
    demo.log(f"$ sixfold dlq list {add_revenue.name}")
    errors = {product: f"{product} has no price" for product in products}
    async with deadline(f"dead letters for {' and '.join(products)}"):
        while True:
            letters = await demo.shell.call("--app", str(APP), "dlq", "list", add_revenue.name)
            offsets = {letter["error_message"]: letter["offset"] for letter in letters}
            if all(error in offsets for error in errors.values()):
                break
            await demo.pause()
    for error in errors.values():
        demo.log(f"dead letter {offsets[error]}: {error}")
    return {product: offsets[error] for product, error in errors.items()}
