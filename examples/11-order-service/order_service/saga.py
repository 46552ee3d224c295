"""The saga of an order, as a workflow: reserve, approve, charge and ship. If a part fails, the others are undone."""

import asyncio
import contextlib
from decimal import Decimal

from order_service.models import (
    OrderAccepted,
    OrderApproved,
    OrderPaid,
    OrderRejected,
    OrderShipped,
    ShipmentRejected,
)
from order_service.resources import open_carrier
from sixfold import PermanentError, Run, StepContext, step, workflow

APPROVAL_ABOVE = Decimal(500)
APPROVAL_S = 3 * 24 * 3600


async def call_carrier(ctx: StepContext, method: str, path: str, body: object = None) -> None:
    """Each path names the order, so a repeated call changes nothing. Errors other than a rejection are retried."""
    carrier = await ctx.resource(open_carrier)
    response = await carrier.request(method, path, json=body)
    if response.status_code == 422:
        raise PermanentError(response.json()["detail"])
    response.raise_for_status()


@step(resources=[open_carrier])
async def reserve(order: OrderAccepted, ctx: StepContext) -> None:
    await call_carrier(ctx, "PUT", f"/reservations/{order.order_id}", {"pieces": order.pieces})


@step(resources=[open_carrier])
async def release(order: OrderAccepted, ctx: StepContext) -> None:
    await call_carrier(ctx, "DELETE", f"/reservations/{order.order_id}")


@step(resources=[open_carrier])
async def charge(order: OrderAccepted, ctx: StepContext) -> None:
    await call_carrier(ctx, "PUT", f"/payments/{order.order_id}", {"cents": int(order.total * 100)})


@step(resources=[open_carrier])
async def refund(order: OrderAccepted, ctx: StepContext) -> None:
    await call_carrier(ctx, "DELETE", f"/payments/{order.order_id}")


@workflow(
    name="shop.fulfil",
    steps=[reserve, release, charge, refund],
    signals=[OrderApproved, OrderShipped, ShipmentRejected],
    emits=[OrderPaid, OrderRejected],
)
async def fulfil(order: OrderAccepted, run: Run) -> str:
    try:
        await run.step(reserve, order)
        if order.total > APPROVAL_ABOVE:
            async with asyncio.timeout(APPROVAL_S):
                await run.receive(OrderApproved)
        await run.step(charge, order)
        run.emit(OrderPaid(order_id=order.order_id, country=order.country))
        while True:
            with contextlib.suppress(asyncio.CancelledError):  # it is too late to cancel a paid order
                shipment = await run.receive(OrderShipped, ShipmentRejected)
                if isinstance(shipment, ShipmentRejected):
                    raise PermanentError(shipment.reason)
                return shipment.tracking_number
    except (PermanentError, TimeoutError, asyncio.CancelledError) as error:
        async with run.compensation():
            await asyncio.gather(run.step(refund, order), run.step(release, order))
            run.emit(OrderRejected(order_id=order.order_id, reason=str(error) or "cancelled, or not approved in time"))
        raise
