"""The HTTP API. The functions run inside its process, for as long as it serves."""

import contextlib
import datetime
import uuid
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Annotated

from fastapi import FastAPI, Header, HTTPException
from sqlalchemy import insert, select
from sqlalchemy.exc import IntegrityError

from order_service.functions import HOURS, accept, add_revenue, app
from order_service.models import Cart, Country, Customer, Id, OrderApproved, OrderPlaced
from order_service.resources import open_database
from order_service.tables import history, orders, outbox
from sixfold import FunctionStoppedError


@contextlib.asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    async with open_database() as api.state.database, app.running() as api.state.client:
        yield


api = FastAPI(title="Shop", lifespan=lifespan)


@api.post("/customers", status_code=202)
async def save_customer(customer: Customer) -> None:
    """The event takes the same way as the orders, and so keeps its place between them."""
    async with api.state.database.begin() as connection:
        await outbox.add(connection, customer)


@api.get("/customers/{customer_id}")
async def get_customer(customer_id: Id) -> Customer:
    customer: Customer | None = await api.state.client.table(accept, "customers").get(customer_id)
    if customer is None:
        raise HTTPException(404, f"unknown customer {customer_id}")
    return customer


@api.post("/orders", status_code=202)
async def place_order(cart: Cart, idempotency_key: Annotated[str, Header()]) -> dict[str, str]:
    """Stores the order with its event. A request that is sent again gets the same id, and counts once."""
    order_id = str(uuid.uuid5(uuid.NAMESPACE_URL, f"{cart.customer_id}/{idempotency_key}"))
    placed_at = datetime.datetime.now(datetime.UTC)
    order = OrderPlaced(order_id=order_id, placed_at=placed_at, customer_id=cart.customer_id, items=cart.items)
    with contextlib.suppress(IntegrityError):  # the order exists
        async with api.state.database.begin() as connection:
            await connection.execute(insert(orders).values(order_id=order_id))
            await outbox.add(connection, order)
    return {"order_id": order_id}


@api.post("/orders/{order_id}/approval", status_code=202)
async def approve_order(order_id: Id) -> None:
    """The event reaches the order's run as a signal."""
    async with api.state.database.begin() as connection:
        await outbox.add(connection, OrderApproved(order_id=order_id))


@api.get("/orders/{order_id}")
async def get_order(order_id: Id) -> dict[str, object]:
    async with api.state.database.connect() as connection:
        rows = await connection.execute(select(orders).where(orders.c.order_id == order_id))
        row = rows.mappings().first()
        changes = select(history.c.status).where(history.c.order_id == order_id).order_by(history.c.id)
        statuses = list(await connection.scalars(changes))
    if row is None:
        raise HTTPException(404, f"unknown order {order_id}")
    return {**row, "history": statuses}


@api.get("/revenue/{country}")
async def get_revenue(country: Country) -> dict[int, Decimal]:
    """Returns the totals of the hours that are still open, by their start in Unix milliseconds."""
    windows = await api.state.client.window(add_revenue, HOURS).get(country)
    return {window.start_ms: window.value for window in windows}


@api.get("/health", status_code=204)
async def check_health() -> None:
    try:
        api.state.client.check()
    except FunctionStoppedError as error:
        raise HTTPException(503, "a function has stopped; see the log") from error
