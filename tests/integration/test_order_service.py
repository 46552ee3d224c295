"""The order service of `examples/`: its own tests, and real web servers on both buses."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from decimal import Decimal
from pathlib import Path

import httpx
import pytest
from tests.support import buses, naming, waiting
from tests.support.timeouts import HANG_TIMEOUT_S

pytestmark = pytest.mark.slow
EXAMPLE = Path(__file__).parents[2] / "examples" / "11-order-service"
ORDERS = 40
CUSTOMERS = {"ada": "GB", "bob": "GB", "eve": "FR", "joe": "US"}


def test_its_own_tests_pass_under_a_plain_pytest(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-c", os.devnull, f"--rootdir={tmp_path}", str(EXAMPLE)]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert not (tmp_path / ".sixfold").exists()


@contextlib.asynccontextmanager
async def serve(
    reference: str, directory: Path, **environment: str
) -> AsyncIterator[tuple[subprocess.Popen[bytes], httpx.AsyncClient]]:
    """Runs uvicorn, and yields its process and a client. Requests wait until the application has started."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        descriptor = listener.fileno()
        command = [sys.executable, "-m", "uvicorn", reference, f"--app-dir={EXAMPLE}", f"--fd={descriptor}"]
        process = subprocess.Popen(  # noqa: ASYNC220 (it returns immediately)
            [*command, "--no-access-log"], cwd=directory, env=os.environ | environment, pass_fds=[descriptor]
        )
    with process:
        try:
            async with httpx.AsyncClient(base_url=url, timeout=HANG_TIMEOUT_S) as http:
                yield process, http
        finally:
            process.kill()


@pytest.mark.integrity
async def test_each_order_counts_once_although_the_server_is_killed(
    bus_location: buses.BusLocation, tmp_path: Path
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        if bus_location.is_kafka:
            stack.push_async_callback(naming.delete_topics, bus_location, lambda topic: topic.startswith("shop."))
        _, carrier = await stack.enter_async_context(serve("carrier:api", tmp_path))
        environment = {"SIXFOLD_BUS": bus_location.url, "SHOP_CARRIER_URL": str(carrier.base_url)}

        for arguments in (["upgrade", "head"], ["check"]):  # `check` compares the result with the declared tables
            command = [sys.executable, "-m", "alembic", f"--config={EXAMPLE}/alembic.ini", *arguments]
            await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, check=True)

        async def has_shipments() -> bool:
            return bool((await carrier.get("/statistics")).json()["shipments"] >= 5)

        async with serve("order_service.web:api", tmp_path, **environment) as (_, http):
            for customer_id, country in CUSTOMERS.items():
                await http.post("/customers", json={"customer_id": customer_id, "country": country})
            order_ids = await place_orders(http)
            await waiting.eventually(has_shipments, "the first shipments are booked", 60)

        async with serve("order_service.web:api", tmp_path, **environment) as (server, http):
            assert await place_orders(http) == order_ids

            async def read_orders() -> set[tuple[object, ...]]:
                orders = [(await http.get(f"/orders/{order_id}")).json() for order_id in order_ids]
                return {(order["total_cents"], *sorted(order["history"])) for order in orders}

            async def read_revenue() -> Decimal:
                return sum(map(Decimal, (await http.get("/revenue/GB")).json().values()), Decimal(0))

            await waiting.wait_until_equal(read_orders, {(990, "accepted", "shipped")}, 60)
            await waiting.wait_until_equal(read_revenue, Decimal("9.90") * ORDERS / 2)
            statistics = (await carrier.get("/statistics")).json()
            assert statistics["shipments"] == statistics["reservations"] == statistics["payments"] == ORDERS
            assert (await http.get("/health")).status_code == 204
            server.terminate()
            await waiting.eventually(lambda: server.poll() is not None, "the server stops")
            assert server.returncode in (0, -signal.SIGTERM)
    assert (tmp_path / ".sixfold" / "bus").exists() != bus_location.is_kafka


async def place_orders(http: httpx.AsyncClient) -> list[str]:
    order_ids = []
    for number, customer_id in zip(range(ORDERS), itertools.cycle(CUSTOMERS)):
        cart = {"customer_id": customer_id, "items": [{"sku": "tea", "quantity": 2, "price": "4.95"}]}
        response = await http.post("/orders", json=cart, headers={"Idempotency-Key": str(number)})
        order_ids.append(response.raise_for_status().json()["order_id"])
    return order_ids
