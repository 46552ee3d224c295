"""The order service of `examples/`: its own tests, and real web servers on both buses."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import signal
import socket
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import httpx
import pytest
from tests.support import brokers, buses, naming, waiting
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.system.test_move import read_files

from sixfold.bus import NewRecord, open_bus
from sixfold.declaration.functions import TIMERS_TABLE
from sixfold.files import system_file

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


RECORDING_CARRIER = """
from carrier import api

calls = []
api.get("/calls")(lambda: sorted(calls))

@api.middleware("http")
async def record(request, call_next):
    response = await call_next(request)
    if request.method != "GET" and response.status_code == 200:
        calls.append(f"{request.method} {request.url.path}")
    return response
"""
API_WITHOUT_FUNCTIONS = """
from order_service.web import api, app

type(app).running = type(app).client
"""


@pytest.fixture
def empty_cluster(java: object) -> Iterator[str]:
    with brokers.local() as bootstrap:
        yield f"kafka://{bootstrap}"


async def run_sixfold(directory: Path, *arguments: str) -> Any:
    command = [sys.executable, "-m", "sixfold", *arguments, "--json"]
    return json.loads(await asyncio.to_thread(subprocess.check_output, command, cwd=directory))


async def place_large_order(http: httpx.AsyncClient, number: int) -> str:
    cart = {"customer_id": "ada", "items": [{"sku": "urn", "quantity": 1, "price": "600"}]}
    response = await http.post("/orders", json=cart, headers={"Idempotency-Key": str(number)})
    return str(response.raise_for_status().json()["order_id"])


async def read_timers(url: str, data_dir: Path) -> list[tuple[bytes, bytes]]:
    timers = []
    async with open_bus(url, data_dir=data_dir) as bus:
        for number in range(await bus.count_table_partitions("shop.fulfil", TIMERS_TABLE)):
            timers += await bus.read_rows("shop.fulfil", TIMERS_TABLE, number)
    return timers


async def kill_move(directory: Path, arguments: list[str], mark: Path) -> None:
    """Starts a move, and kills it after it has created the topics."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "sixfold", *arguments, cwd=directory)
    try:
        await waiting.eventually(
            lambda: mark.exists() and b'"topic_ids":["' in mark.read_bytes(), "the topics exist", HANG_TIMEOUT_S
        )
    finally:
        process.kill()
        await process.wait()


@pytest.mark.long
@pytest.mark.kafka
@pytest.mark.integrity
@pytest.mark.timeout(600)
async def test_move_to_kafka_loses_nothing_and_repeats_no_step(empty_cluster: str, tmp_path: Path) -> None:
    old = tmp_path / ".sixfold"
    new = tmp_path / "new"
    on_kafka = ["--bus", empty_cluster, "--data-dir", str(new)]
    (tmp_path / "recording_carrier.py").write_text(RECORDING_CARRIER)
    (tmp_path / "without_functions.py").write_text(API_WITHOUT_FUNCTIONS)
    migrate = [sys.executable, "-m", "alembic", f"--config={EXAMPLE}/alembic.ini", "upgrade", "head"]
    await asyncio.to_thread(subprocess.run, migrate, cwd=tmp_path, check=True)

    async def count_runs_with_timers() -> int:
        rows = b"".join(key + value for key, value in await read_timers("embedded:", old))
        return sum(order_id.encode() in rows for order_id in order_ids)

    async def read_histories() -> set[tuple[str, ...]]:
        return {tuple(sorted((await http.get(f"/orders/{order_id}")).json()["history"])) for order_id in order_ids}

    async def read_revenue() -> Decimal:
        return sum(map(Decimal, (await http.get("/revenue/GB")).json().values()), Decimal(0))

    async with serve("recording_carrier:api", tmp_path) as (_, carrier):
        # Eight runs wait for their approval, each with a timer.
        environment = {"SIXFOLD_BUS": "embedded:", "SHOP_CARRIER_URL": str(carrier.base_url)}
        async with serve("order_service.web:api", tmp_path, **environment) as (server, http):
            await http.post("/customers", json={"customer_id": "ada", "country": "GB"})
            order_ids = [await place_large_order(http, number) for number in range(8)]
            async with open_bus("embedded:", data_dir=old) as bus:
                await bus.publish([NewRecord("shop.paid", b"not an event", b"key")])
            dead_letters = await waiting.eventually(
                lambda: run_sixfold(tmp_path, "dlq", "list", "shop.ship"), "a dead letter", HANG_TIMEOUT_S
            )
            await waiting.wait_until_equal(count_runs_with_timers, 8, HANG_TIMEOUT_S)
            await waiting.wait_until_equal(read_revenue, 8 * 600, HANG_TIMEOUT_S)
            server.terminate()
            await waiting.eventually(lambda: server.poll() is not None, "the server stops", HANG_TIMEOUT_S)
        assert len((await carrier.get("/calls")).json()) == 8

        # Four approvals and another order stay in the outbox.
        async with serve("without_functions:api", tmp_path, **environment) as (_, http):
            for order_id in order_ids[:4]:
                await http.post(f"/orders/{order_id}/approval")
            order_ids.append(await place_large_order(http, 8))
            timers = await read_timers("embedded:", old)
        files = read_files(old)

        move = [*on_kafka, "backup", "restore", str(old)]
        await kill_move(tmp_path, move, new / system_file.RESTORING_FILE)
        moved = await run_sixfold(tmp_path, *move)
        assert await read_timers(empty_cluster, new) == timers
        with contextlib.closing(sqlite3.connect(tmp_path / "shop.db")) as database, database:
            assert database.execute("SELECT count(*) FROM sixfold_outbox").fetchone() == (5,)
            database.execute(moved["outbox_statement"])

        environment |= {"SIXFOLD_BUS": empty_cluster, "SIXFOLD_DATA_DIR": str(new)}
        async with serve("order_service.web:api", tmp_path, **environment) as (_, http):
            await waiting.wait_until_equal(read_histories, {("accepted",), ("accepted", "shipped")}, HANG_TIMEOUT_S)
            for order_id in order_ids[4:]:
                await http.post(f"/orders/{order_id}/approval")
            await waiting.wait_until_equal(read_histories, {("accepted", "shipped")}, HANG_TIMEOUT_S)
            await waiting.wait_until_equal(read_revenue, 9 * 600, HANG_TIMEOUT_S)
            assert (await http.get("/health")).status_code == 204

        steps = [f"PUT /{kind}/{order_id}" for kind in ("reservations", "payments") for order_id in order_ids]
        assert (await carrier.get("/calls")).json() == sorted(steps + ["POST /shipments"] * 9)
    assert await run_sixfold(tmp_path, *on_kafka, "dlq", "list", "shop.ship") == dead_letters
    (old / system_file.MOVED_FILE).unlink()
    assert read_files(old) == files
