"""Places orders at a steady rate, and compares their effects with what the shop has acknowledged."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import json
import random
import time
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import httpx
import sqlalchemy as sa

from bench.day import journal
from bench.day.monitor import SAMPLE_INTERVAL_S
from bench.day.system import System

ORDERS_PER_S = 2.0
CUSTOMERS = 30
COUNTRIES = ("DE", "FR", "GB", "US", "AQ")
UNSERVED_COUNTRY = "AQ"
"""The carrier rejects it, so the workflow undoes the order."""
PRICE = Decimal("4.95")
LARGE_QUANTITY = 150
"""Such an order waits for an approval."""
LARGE_SHARE = 0.05
RETRY_S = 2.0
DRAIN_S = 300.0
_COUNT_ENDED_ORDERS = "SELECT COUNT(*) FROM history WHERE status != 'accepted'"


class Order(NamedTuple):
    """An order that the shop has acknowledged."""

    order_id: str
    country: str
    total: Decimal

    @property
    def expected_history(self) -> list[str]:
        return ["accepted", "rejected" if self.country == UNSERVED_COUNTRY else "shipped"]


def compare_histories(orders: Sequence[Order], histories: Mapping[str, list[str]]) -> dict[str, int]:
    """Counts the orders that lack a status, and those with a repeated or unexpected one."""
    lost = 0
    twice = len(histories.keys() - {order.order_id for order in orders})
    for order in orders:
        expected = collections.Counter(order.expected_history)
        recorded = collections.Counter(histories.get(order.order_id, ()))
        lost += bool(expected - recorded)
        twice += bool(recorded - expected)
    return {"lost": lost, "twice": twice}


class Customers:
    """The shop's clients. They repeat a failed request with its idempotency key."""

    def __init__(self, system: System, http: httpx.AsyncClient, rng: random.Random) -> None:
        self.orders: list[Order] = []
        self._system = system
        self._http = http
        self._rng = rng
        self._countries = {f"customer-{number}": rng.choice(COUNTRIES) for number in range(CUSTOMERS)}
        self._started_orders = 0
        self._repeated_requests = 0

    async def register(self) -> None:
        for customer_id, country in self._countries.items():
            await self._request("POST", "/customers", json={"customer_id": customer_id, "country": country})
        for customer_id in self._countries:
            await self._request("GET", f"/customers/{customer_id}")

    async def place_orders(self, duration_s: float, operating: asyncio.Task[None]) -> None:
        """Starts each request at its time, whether or not earlier ones have ended.

        Continues after `duration_s` until `operating` is done, because a canary waits for events.
        """
        started_s = time.monotonic()
        async with asyncio.TaskGroup() as group:
            while self._started_orders < duration_s * ORDERS_PER_S or not operating.done():
                number = self._started_orders
                await asyncio.sleep(started_s + number / ORDERS_PER_S - time.monotonic())
                group.create_task(self._place_order(number))
                self._started_orders += 1

    async def sample_backlog(self) -> None:
        """Writes to the journal how many orders were started, and are neither shipped nor rejected in the database."""
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            with contextlib.suppress(sa.exc.OperationalError):
                [(ended_orders,)] = await asyncio.to_thread(self._system.query, _COUNT_ENDED_ORDERS)
                backlog = journal.Backlog(time.time(), self._started_orders - ended_orders)
                journal.append(self._system.directory, backlog)

    async def _place_order(self, number: int) -> None:
        customer_id = self._rng.choice(list(self._countries))
        quantity = LARGE_QUANTITY if self._rng.random() < LARGE_SHARE else self._rng.randint(1, 9)
        cart = {"customer_id": customer_id, "items": [{"sku": "tea", "quantity": quantity, "price": str(PRICE)}]}
        placed = await self._request("POST", "/orders", json=cart, headers={"Idempotency-Key": str(number)})
        self.orders.append(Order(placed["order_id"], self._countries[customer_id], PRICE * quantity))
        if quantity == LARGE_QUANTITY:
            await self._request("POST", f"/orders/{placed['order_id']}/approval")

    async def _request(self, method: str, path: str, **options: Any) -> Any:
        deadline_s = time.monotonic() + 2 * DRAIN_S
        while True:
            try:
                response = await self._http.request(method, self._system.shop_url + path, **options)
                return response.raise_for_status().json()
            except httpx.HTTPError:
                if time.monotonic() > deadline_s:
                    raise
            self._repeated_requests += 1
            await asyncio.sleep(RETRY_S)

    async def check(self) -> dict[str, int]:
        """Waits for the last orders. Then compares the database, the carrier's books and the tables with all orders."""
        deadline_s = time.monotonic() + DRAIN_S
        while time.monotonic() < deadline_s:
            with contextlib.suppress(sa.exc.OperationalError):
                if not any((await self._count_differences()).values()):
                    break
            await asyncio.sleep(RETRY_S)
        differences = await self._count_differences()
        return {"orders": len(self.orders), "repeated_requests": self._repeated_requests, **differences}

    async def _count_differences(self) -> dict[str, int]:
        histories = await asyncio.to_thread(self._read_histories)
        books = (await self._http.get(f"{self._system.carrier_url}/statistics")).json()
        shipped = sum(order.country != UNSERVED_COUNTRY for order in self.orders)
        revenue = await self._read_revenue()
        for order in self.orders:
            revenue[order.country] -= order.total
        return {
            **compare_histories(self.orders, histories),
            "wrong_at_carrier": sum(abs(books[name] - shipped) for name in ("shipments", "reservations", "payments")),
            "wrong_revenues": sum(difference != 0 for difference in revenue.values()),
            "wrong_invoices": await self._count_wrong_invoices(),
        }

    def _read_histories(self) -> dict[str, list[str]]:
        histories = collections.defaultdict(list)
        for order_id, status in self._system.query("SELECT order_id, status FROM history"):
            histories[order_id].append(status)
        return histories

    async def _count_wrong_invoices(self) -> int:
        export = await self._system.export_tables("shop.invoice")
        lines = map(json.loads, export.read_text().splitlines())
        invoices = {line["key"]: line["value"] for line in lines if line.get("table") == "invoices"}
        expected = {order.order_id: int(order.total * 100) for order in self.orders}
        return sum(invoices.get(order_id) != expected.get(order_id) for order_id in invoices | expected)

    async def _read_revenue(self) -> dict[str, Decimal]:
        """Returns the sum of the closed and the open hours, by country."""
        printed = await self._system.call("tail", "shop.revenue", "--json")
        closed_hours = [json.loads(line)["data"] for line in printed.splitlines()]
        revenue = {}
        for country in COUNTRIES:
            totals = await self._request("GET", f"/revenue/{country}")
            totals |= {str(hour["start_ms"]): hour["total"] for hour in closed_hours if hour["country"] == country}
            revenue[country] = sum(map(Decimal, totals.values()), Decimal(0))
        return revenue
