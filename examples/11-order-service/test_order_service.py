"""Tests of the shop, through its HTTP API. They need no broker, and an hour passes in an instant."""

import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

import carrier
import httpx
import pytest
from order_service.functions import app
from order_service.models import HourlyRevenue, OrderShipped
from order_service.resources import open_carrier, open_database
from order_service.saga import APPROVAL_S, fulfil
from order_service.tables import metadata
from order_service.web import api, lifespan

from sixfold.testing import Harness, ManualClock


@dataclass
class Shop:
    harness: Harness
    http: httpx.AsyncClient
    carrier: httpx.AsyncClient

    async def save_customer(self, customer_id: str, country: str) -> None:
        response = await self.http.post("/customers", json={"customer_id": customer_id, "country": country})
        response.raise_for_status()

    async def order(self, customer_id: str, idempotency_key: str, quantity: int = 2) -> httpx.Response:
        cart = {"customer_id": customer_id, "items": [{"sku": "tea", "quantity": quantity, "price": "4.95"}]}
        return await self.http.post("/orders", json=cart, headers={"Idempotency-Key": idempotency_key})

    async def read_order(self, placed: httpx.Response) -> Any:
        await self.harness.until_idle()
        return (await self.http.get(f"/orders/{placed.json()['order_id']}")).json()


def connect(asgi_app: Any) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(asgi_app), base_url="http://localhost")


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setenv("SHOP_DATABASE_URL", f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    async with open_database() as database, database.begin() as connection:
        await connection.run_sync(metadata.create_all)
    clock = ManualClock(time.time())
    async with (
        connect(carrier.create_api(clock.monotonic)) as carrier_client,
        Harness(app, clock=clock, resources={open_carrier: carrier_client}) as harness,
        lifespan(api),
        connect(api) as http,
    ):
        yield Shop(harness, http, carrier_client)


async def test_an_order_is_priced_and_shipped(shop: Shop) -> None:
    await shop.save_customer("ada", "GB")
    order = await shop.read_order(await shop.order("ada", "1"))
    assert (order["total_cents"], order["tracking_number"]) == (990, "T00000001")
    assert order["history"] == ["accepted", "shipped"]
    assert (await shop.http.get("/customers/ada")).json()["country"] == "GB"


async def test_an_order_of_an_unknown_customer_is_rejected(shop: Shop) -> None:
    order = await shop.read_order(await shop.order("eve", "1"))
    assert (order["rejection"], order["tracking_number"]) == ("unknown customer eve", None)


async def test_an_invalid_order_is_not_published(shop: Shop) -> None:
    assert (await shop.order("ada", "1", quantity=0)).status_code == 422
    await shop.harness.until_idle()
    assert await shop.harness.records("shop.placed") == []


async def test_each_order_counts_once_in_the_country_that_its_customer_had_then(shop: Shop) -> None:
    await shop.save_customer("ada", "GB")
    await shop.order("ada", "1")
    await shop.order("ada", "1")
    await shop.save_customer("ada", "FR")
    await shop.order("ada", "2", quantity=10)
    await shop.harness.until_idle()
    assert list((await shop.http.get("/revenue/GB")).json().values()) == ["9.90"]

    await shop.harness.advance(2 * 3600)
    hours = await shop.harness.emitted(HourlyRevenue)
    assert {hour.country: hour.total for hour in hours} == {"GB": Decimal("9.90"), "FR": Decimal("49.50")}


async def test_a_burst_of_orders_stays_within_the_carriers_limit(shop: Shop) -> None:
    await shop.save_customer("ada", "GB")
    for number in range(40):
        await shop.order("ada", str(number))
    await shop.harness.until_idle()
    assert len(await shop.harness.emitted(OrderShipped)) == 40
    statistics = (await shop.carrier.get("/statistics")).json()
    assert statistics == {"shipments": 40, "rejected": 0, "reservations": 40, "payments": 40}


@pytest.mark.parametrize(
    ("country", "quantity", "reason"),
    [("AQ", 2, "no delivery to AQ"), ("GB", 150, "not approved in time")],
)
async def test_an_order_that_fails_is_undone(shop: Shop, country: str, quantity: int, reason: str) -> None:
    await shop.save_customer("ada", country)
    placed = await shop.order("ada", "1", quantity)
    await shop.harness.until_idle()
    await shop.harness.advance(APPROVAL_S + 1)
    assert reason in (await shop.read_order(placed))["rejection"]
    assert set((await shop.carrier.get("/statistics")).json().values()) == {0}


@pytest.mark.parametrize(("quantity", "is_shipped"), [(150, True), (300, False)])
async def test_a_large_order_is_charged_after_its_approval(shop: Shop, quantity: int, is_shipped: bool) -> None:
    await shop.save_customer("ada", "GB")
    placed = await shop.order("ada", "1", quantity)
    order = await shop.read_order(placed)
    assert (order["rejection"], order["tracking_number"]) == (None, None)

    await shop.http.post(f"/orders/{order['order_id']}/approval")
    order = await shop.read_order(placed)
    assert order["tracking_number"] if is_shipped else "the card was declined" in order["rejection"]
    statistics = (await shop.carrier.get("/statistics")).json()
    assert statistics["reservations"] == statistics["payments"] == is_shipped


async def test_a_cancelled_order_releases_its_goods(shop: Shop) -> None:
    await shop.save_customer("ada", "GB")
    placed = await shop.order("ada", "1", quantity=150)
    order = await shop.read_order(placed)
    await api.state.client.get_run(fulfil, order["order_id"]).cancel()
    assert "cancelled" in (await shop.read_order(placed))["rejection"]
    assert (await shop.carrier.get("/statistics")).json()["reservations"] == 0
