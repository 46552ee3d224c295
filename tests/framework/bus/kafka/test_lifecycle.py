"""Opening and closing the clients of aiokafka, and the thread in which they run."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.bus.base import FencedError, Record, TopicPartition
from sixfold.bus.kafka import admin, consumer, offsets, rebalance
from sixfold.bus.kafka import producer as producers
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client import client_lifecycle, sender
from sixfold.bus.kafka.client.record_buffer import FetchedBatches
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.client_thread import ClientThread, ThreadedConsumer, _ThreadedListener, _ThreadProxy
from sixfold.machine import clock as clocks

NEVER_S = 3600.0
ORDERS = TopicPartition("orders", 0)


class Stuck:
    """An aiokafka client that ignores cancellations while it closes, until the end of the test."""

    def __init__(self) -> None:
        self.over = asyncio.Event()
        self.cancelled = 0
        self.connection = mock.Mock()
        self._sync_task = None
        self._conns = {0: self.connection}
        self._client = self
        self._coordinator = None

    async def stop(self) -> None:
        while not self.over.is_set():
            try:
                await self.over.wait()
            except asyncio.CancelledError:
                self.cancelled += 1

    close = stop


@pytest.mark.parametrize("part", ["_admin", "_reader", "_publisher", "consumer"])
async def test_a_client_that_does_not_close_is_abandoned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, part: str
) -> None:
    for module in (admin, offsets, consumer, sender, producers):
        monkeypatch.setattr(module, "STOP_TIMEOUT_S", 0.01)
    monkeypatch.setattr(client_lifecycle, "CANCEL_WAIT_S", 0.01)
    bus = KafkaBus("127.0.0.1:1", data_dir=tmp_path, clock=clocks.SystemClock())
    stuck = Stuck()
    user: Any = bus.assign([ORDERS]) if part == "consumer" else getattr(bus, part)
    user._client = stuck
    bus._publisher._sender = sender.Sender(KafkaSettings())
    bus._publisher._sender.network = stuck
    try:
        await (user.__aexit__(None, None, None) if part == "consumer" else user.close())
    finally:
        stuck.over.set()
    assert stuck.cancelled >= client_lifecycle.CANCEL_ATTEMPTS_MAX
    stuck.connection.close.assert_called()
    assert "abandoned" in caplog.text


async def test_a_takeover_that_hangs_does_not_block_closing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rebalance, "LEAVE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(client_lifecycle, "CANCEL_WAIT_S", 0.01)
    member: Any = KafkaBus("127.0.0.1:1", data_dir=tmp_path, clock=clocks.SystemClock()).assign([ORDERS])
    stuck = Stuck()
    member._membership._takeover_task = asyncio.create_task(stuck.stop())
    ended, _ = await asyncio.wait({asyncio.create_task(member._membership.leave())}, timeout=HANG_TIMEOUT_S)
    stuck.over.set()
    assert [task.result() for task in ended] == [None]
    assert stuck.cancelled


async def test_a_takeover_that_is_fenced_requests_a_rebalance(tmp_path: Path) -> None:
    member: Any = KafkaBus("127.0.0.1:1", data_dir=tmp_path, clock=clocks.SystemClock()).subscribe("g", ["orders"])
    member._membership._prepare = mock.AsyncMock(side_effect=FencedError("by a late request"))
    member._membership.watch(client := mock.Mock(), mock.Mock())
    await member._membership._take_over([ORDERS])
    client._coordinator.request_rejoin.assert_called_once()


async def test_a_cancelled_close_completes() -> None:
    client = Stuck()
    closing = asyncio.create_task(client_lifecycle.stop(client.stop(), client, NEVER_S))
    await asyncio.sleep(0)
    closing.cancel()
    assert not (await asyncio.wait({closing}, timeout=0.05))[0]
    client.over.set()
    with pytest.raises(asyncio.CancelledError):
        await closing
    assert client.cancelled == 0


async def test_a_failed_close_still_closes_connections() -> None:
    client = Stuck()
    with pytest.raises(ValueError, match="unforeseen"):
        await client_lifecycle.stop(mock.AsyncMock(side_effect=ValueError("unforeseen"))(), client, NEVER_S)
    client.connection.close.assert_called()


@pytest.mark.parametrize(
    ("servers", "expected", "timeout_s"),
    [
        ("gone:9092,127.0.0.1:1,{0}", "{0}", 30),
        ("gone:9092,{0},{1}", "{0},{1}", 30),  # the first one may accept connections only
        ("gone:1,127.0.0.1:2", "gone:1,127.0.0.1:2", 0.2),
        ("gone:9092", "gone:9092", 30),  # a single one is not checked
    ],
)
async def test_all_reachable_brokers_are_used_or_all_if_none_is_reachable(
    monkeypatch: pytest.MonkeyPatch, servers: str, expected: str, timeout_s: float
) -> None:
    over = threading.Event()
    getaddrinfo = socket.getaddrinfo

    def look_up(host: str, *rest: Any, **more: Any) -> Any:
        """A name server that does not respond for `gone`."""
        if host == "gone":
            over.wait()
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return getaddrinfo(host, *rest, **more)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as two:
        both = [f"127.0.0.1:{server.getsockname()[1]}" for server in (one, two)]
        try:
            reachable = await client_lifecycle.find_reachable_brokers(
                servers.format(*both), timeout_s=timeout_s, dns_timeout_s=timeout_s
            )
        finally:
            over.set()
    assert sorted(reachable.split(",")) == sorted(expected.format(*both).split(","))


class FetchedOnce(list[Record]):
    """Stands for `FetchedRecords`."""

    inflated_bytes = 0

    def take(self, count_max: int) -> list[Record]:
        records = self[:count_max]
        del self[:count_max]
        return records


class Member:
    bootstrap = "127.0.0.1:1"

    def __init__(self) -> None:
        self.owned = frozenset({ORDERS})
        self.committed: list[dict[TopicPartition, int]] = []
        self.fetched: list[FetchedBatches] = []
        self.is_ready = True
        self.fetch_started = threading.Event()

    async def fetch_batches(self, wait_s: float) -> list[FetchedBatches]:
        batches, self.fetched = self.fetched, []
        self.fetch_started.set()
        return batches

    async def commit(self, *, offsets: dict[TopicPartition, int]) -> None:
        self.committed.append(offsets)


@pytest.fixture
async def member() -> AsyncIterator[tuple[ThreadedConsumer, Any, Callable[[], Awaitable[None]]]]:
    """A consumer, its counterpart in the thread of the client, and a call that assigns the partition."""
    client = ClientThread()
    listener = _ThreadedListener(None)
    inner = Member()
    client.start()
    consumer = ThreadedConsumer(client, cast("Any", inner), clocks.SystemClock(), listener)
    consumer.loop = asyncio.get_running_loop()

    async def assign() -> None:
        await client.call(listener.on_assigned([ORDERS]))

    await assign()
    yield consumer, inner, assign
    await client.close()


async def test_records_from_before_a_reassignment_are_not_committed(member: Any) -> None:
    """Another member may have continued from there."""
    consumer, inner, assign = member
    await consumer.commit(offsets={ORDERS: 1})
    inner.owned = frozenset({ORDERS})
    with pytest.raises(FencedError):
        await consumer.commit(offsets={ORDERS: 2})
    await assign()
    await consumer.commit(offsets={ORDERS: 3})
    assert inner.committed == [{ORDERS: 1}, {ORDERS: 3}]


async def test_records_that_arrive_while_a_fetch_is_cancelled_are_returned_by_the_next_one(member: Any) -> None:
    """The client has counted them as read, so it does not fetch them again."""
    consumer, inner, _ = member
    record = Record("orders", 0, 0, 0, None, b"first", ())
    inner.fetched = [FetchedBatches(ORDERS, FetchedOnce([record]), inner.owned)]
    fetching = asyncio.create_task(consumer.fetch(wait_s=5))
    await asyncio.sleep(0)
    assert inner.fetch_started.wait(HANG_TIMEOUT_S)  # blocks this event loop, so the fetch cannot return yet
    fetching.cancel()
    with pytest.raises(asyncio.CancelledError):
        await fetching
    assert await consumer.fetch(wait_s=5) == {ORDERS: [record]}


class Entered:
    """A context manager that counts its exits."""

    def __init__(self) -> None:
        self.was_entered = threading.Event()
        self.exits = 0

    async def __aenter__(self) -> None:
        self.was_entered.set()

    async def __aexit__(self, *error: object) -> None:
        self.exits += 1


async def test_a_client_is_closed_if_its_caller_is_cancelled_after_the_thread_has_opened_it() -> None:
    thread = ClientThread()
    target = Entered()
    thread.start()
    entering = asyncio.create_task(_ThreadProxy(thread, target).__aenter__())
    await asyncio.sleep(0)
    assert target.was_entered.wait(NEVER_S)  # blocks this loop, so the task cannot take the result
    entering.cancel()
    with pytest.raises(asyncio.CancelledError):
        await entering
    await thread.close()
    assert target.exits == 1
