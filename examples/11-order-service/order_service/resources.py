"""The database pool and the carrier's client. Each is opened at the start and closed at the stop."""

import contextlib
import os
from collections.abc import AsyncIterator

import httpx
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine


@contextlib.asynccontextmanager
async def open_database() -> AsyncIterator[AsyncEngine]:
    engine = create_async_engine(os.environ.get("SHOP_DATABASE_URL", "sqlite+aiosqlite:///shop.db"))
    try:
        async with engine.connect():  # a wrong address fails the start
            pass
        yield engine
    finally:
        await engine.dispose()


async def open_carrier() -> AsyncIterator[httpx.AsyncClient]:
    url = os.environ.get("SHOP_CARRIER_URL", "http://127.0.0.1:8001")
    async with httpx.AsyncClient(base_url=url, timeout=10) as carrier:
        yield carrier
