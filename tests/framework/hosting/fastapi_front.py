"""A FastAPI application that runs the functions of `shop` in its lifespan."""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator

from fastapi import FastAPI, Request
from tests.framework.hosting.shop import create_shop

from sixfold import Client

shop = create_shop()


@contextlib.asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    async with shop.app.running() as api.state.client:
        yield


api = FastAPI(lifespan=lifespan)


@api.post("/orders/{customer}")
async def place_order(customer: str, request: Request) -> dict[str, int]:
    reply = await request.app.state.client.request(shop.order(customer=customer), timeout_s=100)
    return {"orders": reply.orders}


@api.get("/health")
async def check_health(request: Request) -> int:
    client: Client = request.app.state.client
    client.check()
    return os.getpid()
