"""The synchronous client, and both kinds of client under real web servers."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from tests.framework.hosting.shop import SUFFIX_VARIABLE, Shop, create_shop
from tests.support import buses, naming
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually, wait_until_equal

from sixfold.bus import Bus, TopicPartition, embedded, reader
from sixfold.client.async_client import RequestTimeoutError
from sixfold.client.sync_client import ClientTimeoutError
from sixfold.errors import UsageError
from sixfold.testing import SyncHarness
from sixfold.worker import lifecycle
from sixfold_events.records.type_registry import TypeRegistry

ROOT = Path(__file__).parents[3]


@pytest.fixture
async def shop(
    bus_location: buses.BusLocation, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Shop]:
    """The app that child processes import. The test holds no bus, so one of them owns the embedded log."""
    monkeypatch.setenv("SIXFOLD_BUS", bus_location.url)
    monkeypatch.setenv("SIXFOLD_DATA_DIR", str(bus_location.data_dir))
    monkeypatch.setenv(SUFFIX_VARIABLE, names(""))
    yield create_shop()
    if bus_location.is_kafka:
        await names.delete_all(bus_location)


async def create_topics(shop: Shop, bus_location: buses.BusLocation) -> None:
    async with buses.open_bus(bus_location) as bus:
        await lifecycle.create_topics(bus, shop.app.functions, events=shop.app.event_classes)


async def read_numbers(shop: Shop, bus: Bus) -> list[int]:
    """Returns the numbers of all stored orders, sorted."""
    registry = TypeRegistry([shop.order])
    numbers = []
    partitions = [TopicPartition(shop.order.__event__.topic, number) for number in range(2)]
    async with bus.assign(partitions) as consumer:
        async for records in reader.read_to_end(consumer, await reader.end_offsets(bus, partitions)):
            orders: list[Any] = [registry.decode(record.value, record.headers) for record in records]
            numbers += [order.number for order in orders]
    return sorted(numbers)


@pytest.mark.slow
@pytest.mark.parametrize(
    "bus_location", ["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.long])], indirect=True
)
@pytest.mark.integrity
async def test_forks_among_publishing_threads_lose_and_repeat_nothing(
    shop: Shop, bus_location: buses.BusLocation
) -> None:
    await create_topics(shop, bus_location)
    command = [sys.executable, "-W", "error", "-m", "tests.framework.hosting.forking_script"]
    script = await asyncio.to_thread(
        subprocess.run, command, cwd=ROOT, capture_output=True, text=True, timeout=2 * HANG_TIMEOUT_S
    )
    assert script.returncode == 0, script.stderr
    assert "Traceback" not in script.stderr
    acknowledged = sorted(map(int, script.stdout.split()))
    assert acknowledged[:5] == [-4, -3, -2, -1, 0], script.stderr
    async with buses.open_bus(bus_location) as bus:
        assert await read_numbers(shop, bus) == acknowledged


def test_a_call_times_out_and_the_next_one_connects_again(tmp_path: Path) -> None:
    shop = create_shop()
    lock = embedded.acquire(tmp_path / "bus")  # an owner that never responds
    assert lock is not None
    client = shop.app.sync_client(data_dir=tmp_path, timeout_s=0.2)
    with client:
        with pytest.raises(ClientTimeoutError, match="nothing was published"):
            client.publish(shop.order(customer="ada"))
        lock.release()
        while True:
            with contextlib.suppress(ClientTimeoutError):  # on a busy machine
                assert client.table(shop.count, "orders").scan() == []
                break
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("sixfold-client")]


def test_a_request_has_its_own_timeout() -> None:
    shop = create_shop()
    with SyncHarness(shop.count) as harness:
        harness.stop()
        with pytest.raises(RequestTimeoutError, match=r"0\.05 s"):
            shop.app.sync_client().request(shop.order(customer="ada"), timeout_s=0.05)
        harness.start()
        assert shop.app.sync_client().request(shop.order(customer="bob")).orders == 1


async def test_a_call_in_an_event_loop_is_rejected(tmp_path: Path) -> None:
    shop = create_shop()
    with pytest.raises(UsageError, match=r"running event loop.*async with app\.client"):
        shop.app.sync_client(data_dir=tmp_path).publish(shop.order(customer="ada"))


@contextlib.asynccontextmanager
async def serve(*arguments: str) -> AsyncIterator[httpx.AsyncClient]:
    """Runs a web server on the socket `{fd}`. Each request of the yielded client uses a new connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [argument.format(fd=listener.fileno()) for argument in arguments]
        server = await asyncio.create_subprocess_exec(
            sys.executable, "-m", *command, cwd=ROOT, pass_fds=[listener.fileno()], start_new_session=True
        )
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    try:
        async with httpx.AsyncClient(
            base_url=url, headers={"connection": "close"}, timeout=2 * HANG_TIMEOUT_S, trust_env=False
        ) as http:
            yield http
        server.terminate()
        assert await server.wait() in (0, -signal.SIGTERM)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        await server.wait()


@pytest.mark.slow
@pytest.mark.integrity
async def test_django_under_gunicorn_loses_no_acknowledged_event(shop: Shop, bus_location: buses.BusLocation) -> None:
    """The master has used the client before it forks. Workers are killed, also the owner of the embedded log."""
    await create_topics(shop, bus_location)
    numbers = itertools.count()
    acknowledged = set[int]()
    pids = set[int]()
    options = ["--preload", "--workers=2", "--threads=4", "--timeout=100", "--bind=fd://{fd}"]
    async with serve("gunicorn", *options, "tests.framework.hosting.django_front") as http:

        async def place_order() -> None:
            number = next(numbers)
            with contextlib.suppress(httpx.TransportError):  # its worker was killed
                pids.add((await http.get(f"/orders/ada/{number}")).raise_for_status().json()["pid"])
                acknowledged.add(number)

        async def have_workers_responded(count: int) -> bool:
            await asyncio.gather(*(place_order() for _ in range(8)))
            return len(pids) >= count

        await eventually(lambda: have_workers_responded(2), "both workers respond")
        first_pids = [*pids]
        ongoing = asyncio.gather(*(place_order() for _ in range(20)))
        for pid in first_pids:
            await place_order()
            os.kill(pid, signal.SIGKILL)
        await ongoing
        await eventually(lambda: have_workers_responded(4), "both new workers respond")
    async with buses.open_bus(bus_location) as bus:
        stored = await read_numbers(shop, bus)
    assert acknowledged <= set(stored)
    assert len(stored) == len(set(stored))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
async def test_two_workers_of_uvicorn_share_the_partitions(shop: Shop) -> None:
    pids = set[int]()
    options = ["--workers=2", "--fd={fd}", "--no-access-log", "--timeout-worker-healthcheck=100"]
    async with serve("uvicorn", *options, "tests.framework.hosting.fastapi_front:api") as http:

        async def have_both_responded() -> bool:
            responses = await asyncio.gather(*(http.get("/health") for _ in range(8)))
            pids.update(response.raise_for_status().json() for response in responses)
            return len(pids) == 2

        await eventually(have_both_responded, "both workers respond")
        customers = [f"c{number}" for number in range(8)]
        for count in (1, 2, 3):
            responses = await asyncio.gather(*(http.post(f"/orders/{customer}") for customer in customers))
            assert [response.json() for response in responses] == [{"orders": count}] * len(customers)
    async with shop.app.client() as client:
        await wait_until_equal(client.table(shop.count, "orders").scan, [(customer, 3) for customer in customers])
