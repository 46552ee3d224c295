"""Opening, tuning and closing the clients of aiokafka."""

from __future__ import annotations

import asyncio
import gc
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from sixfold import clock as clocks
from sixfold.bus.base import FencedError, Record, TopicPartition
from sixfold.bus.kafka import admin, connection, consumer, offsets, rebalance
from sixfold.bus.kafka import producer as producers
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client_thread import ClientThread, ThreadedConsumer, _ThreadedListener
from sixfold.bus.kafka.connection import FetchTuner
from sixfold.bus.kafka.record_buffer import Portion
from sixfold.bus.kafka.settings import KafkaSettings

NEVER_S = 3600.0


class Connection:
    def __init__(self) -> None:
        self.closed = False

    def close(self) -> None:
        self.closed = True


class Stuck:
    """An aiokafka client that ignores cancellations while it closes, until the end of the test."""

    def __init__(self) -> None:
        self.over = asyncio.Event()
        self.ended = asyncio.Event()
        self.cancelled = 0
        self.connection = Connection()
        self._sync_task = None
        self._conns = {0: self.connection}
        self._client = self.client = self._sender = self
        self._coordinator = self._fetcher = None
        self._message_accumulator = self
        self._batches: dict[object, object] = {}
        self._pending_batches: set[object] = set()

    def fail_all(self, error: Exception) -> None: ...

    async def stop(self) -> None:
        while not self.over.is_set():
            try:
                await self.over.wait()
            except asyncio.CancelledError:
                self.cancelled += 1
        self.ended.set()

    close = stop


@pytest.fixture
async def stuck() -> AsyncIterator[Stuck]:
    client = Stuck()
    yield client
    client.over.set()
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(tasks)


def _bus(tmp_path: Path) -> KafkaBus:
    return KafkaBus("127.0.0.1:1", data_dir=tmp_path, clock=clocks.SystemClock())


def _admin(bus: KafkaBus, client: Any) -> Awaitable[None]:
    bus._admin._client = client
    return bus._admin.close()


def _reader(bus: KafkaBus, client: Any) -> Awaitable[None]:
    bus._reader._client = client
    return bus._reader.close()


def _publisher(bus: KafkaBus, client: Any) -> Awaitable[None]:
    bus._publisher._producers[0] = client
    return bus._publisher.close()


def _consumer(bus: KafkaBus, client: Any) -> Awaitable[None]:
    member = bus.assign([TopicPartition("t", 0)])
    assert isinstance(member, consumer.KafkaConsumer)
    member._client = client
    return member.__aexit__(None, None, None)


@pytest.mark.parametrize("close", [_admin, _reader, _publisher, _consumer])
async def test_a_client_that_does_not_close_is_abandoned(
    stuck: Stuck,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    close: Callable[[KafkaBus, Any], Awaitable[None]],
) -> None:
    for module in (admin, offsets, consumer):
        monkeypatch.setattr(module, "STOP_S", 0.01)
    monkeypatch.setattr(producers.stop, "__defaults__", (0.01,))
    monkeypatch.setattr(connection, "CANCEL_S", 0.01)
    await close(_bus(tmp_path), stuck)
    assert not stuck.ended.is_set()
    assert stuck.cancelled >= connection.CANCELS
    assert stuck.connection.closed
    assert "abandoned" in caplog.text


async def test_a_takeover_that_does_not_end_does_not_block_closing(
    stuck: Stuck, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(rebalance, "LEAVE_S", 0.01)
    monkeypatch.setattr(connection, "CANCEL_S", 0.01)
    member = _bus(tmp_path).assign([TopicPartition("t", 0)])
    assert isinstance(member, consumer.KafkaConsumer)
    member._members._taking = asyncio.create_task(stuck.stop(), name="taking")
    await asyncio.sleep(0)
    await member._members.leave()
    assert "taking did not end" in caplog.text
    assert not stuck.ended.is_set()


async def test_a_cancelled_close_completes() -> None:
    """A second cancellation ends it."""
    begun, closing = asyncio.Event(), asyncio.Event()

    async def stop() -> None:
        begun.set()
        await closing.wait()

    client = Stuck()
    first = asyncio.create_task(connection.stop(stop(), client, NEVER_S))
    await begun.wait()
    first.cancel()
    for _ in range(10):
        await asyncio.sleep(0)
    assert not first.done()
    closing.set()
    with pytest.raises(asyncio.CancelledError):
        await first
    assert not client.connection.closed  # by aiokafka itself, had it one

    begun.clear()
    closing.clear()
    second = asyncio.create_task(connection.stop(stop(), client, NEVER_S))
    await begun.wait()
    second.cancel()
    await asyncio.sleep(0)
    second.cancel()
    with pytest.raises(asyncio.CancelledError):
        await second


async def test_a_failed_close_still_closes_connections() -> None:
    """A task that aiokafka itself cancelled is not an error."""

    async def fail() -> None:
        raise ValueError("unforeseen")

    async def cancel_own_task() -> None:
        own = asyncio.create_task(asyncio.sleep(NEVER_S))
        own.cancel()
        await own

    client = Stuck()
    with pytest.raises(ValueError, match="unforeseen"):
        await connection.stop(fail(), client, NEVER_S)
    assert client.connection.closed
    client = Stuck()
    assert not await connection.stop(cancel_own_task(), client, NEVER_S)
    assert client.connection.closed


class Slow:
    """A client that opens in two steps."""

    def __init__(self) -> None:
        self.begun, self.answered = asyncio.Event(), asyncio.Event()
        self.open = 0

    async def start(self) -> None:
        self.open += 1
        self.begun.set()
        await self.answered.wait()
        self.open -= 1


async def test_opening_a_client_is_not_interrupted() -> None:
    client = Slow()
    opening = asyncio.create_task(connection.start(client, NEVER_S))
    await client.begun.wait()
    opening.cancel()
    for _ in range(10):
        await asyncio.sleep(0)
    client.answered.set()
    with pytest.raises(asyncio.CancelledError):
        await opening
    assert client.open == 0


async def test_a_client_that_does_not_open_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TimeoutError):
        await connection.start(Slow(), 0.01)
    monkeypatch.setattr(connection, "OPENING_S", 0.01)
    client = Slow()
    opening = asyncio.create_task(connection.start(client, NEVER_S))
    await client.begun.wait()
    opening.cancel()
    with pytest.raises(asyncio.CancelledError):
        await opening


class _Undelivered(Stuck):
    """A producer with a batch that cannot be delivered."""

    def __init__(self) -> None:
        super().__init__()
        self._drain_waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._pending_batches = {self}

    def fail_all(self, error: Exception) -> None:
        self._drain_waiter.set_exception(error)


async def test_dropping_a_producer_logs_no_unretrieved_error() -> None:
    """Its publishers already got the error."""
    unseen: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unseen.append(context))
    producer = _Undelivered()
    await producers.stop(producer, 0.01)
    producer.over.set()
    await producer.ended.wait()
    producer._drain_waiter = asyncio.get_running_loop().create_future()
    gc.collect()
    assert not unseen


@pytest.fixture
async def listening() -> AsyncIterator[str]:
    server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
    async with server:
        host, port = server.sockets[0].getsockname()
        yield f"{host}:{port}"


@pytest.fixture
def slow_names(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """A name server that answers for `gone` and `slow` only once the event is set, at the latest after the test."""
    over, known = threading.Event(), socket.getaddrinfo

    def look(host: str, *rest: Any, **more: Any) -> Any:
        if host in ("gone", "slow"):
            over.wait()
        if host == "gone":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return known("127.0.0.1" if host == "slow" else host, *rest, **more)

    monkeypatch.setattr(socket, "getaddrinfo", look)
    yield over
    over.set()


@pytest.mark.parametrize(
    ("servers", "found", "timeout_s"),
    [
        ("gone:9092,{0}", "{0}", 30),
        ("127.0.0.1:1,{0}", "{0}", 30),
        ("{0},gone:9092,127.0.0.1:1", "{0}", 30),
        ("gone:9092,{0},{1}", "{0},{1}", 30),  # the first one may accept connections only
        ("127.0.0.1:1,127.0.0.1:2", "127.0.0.1:1,127.0.0.1:2", 0.2),
        ("gone:1,127.0.0.1:2", "gone:1,127.0.0.1:2", 0.2),
        ("nobody.invalid:9092", "nobody.invalid:9092", 30),  # a single one is not checked
    ],
)
async def test_all_reachable_brokers_are_used_or_all_if_none_is_reachable(
    listening: str, slow_names: threading.Event, servers: str, found: str, timeout_s: float
) -> None:
    async with await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0) as server:
        both = listening, f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        chosen = await connection.reachable_brokers(servers.format(*both), timeout_s=timeout_s, names_s=timeout_s)
    assert sorted(chosen.split(",")) == sorted(found.format(*both).split(","))


async def test_a_slow_name_server_does_not_use_up_the_connect_timeout(
    listening: str, slow_names: threading.Event
) -> None:
    slow = listening.replace("127.0.0.1", "slow")
    asking = asyncio.create_task(connection.reachable_brokers(f"slow:1,{slow}", timeout_s=0.2))
    await asyncio.wait({asking}, timeout=0.5)
    slow_names.set()
    assert await asking == slow


SETTINGS = KafkaSettings()


class Fetcher:
    _fetch_max_wait_ms = 0
    _prefetch_backoff = 0.0
    _max_partition_fetch_bytes = 0


@pytest.mark.parametrize(
    ("consumers", "wait_ms", "pause_s", "parts", "beat_s"),
    [
        (1, 250, 0.1, 1, 0.5),
        (4, 250, 0.1, 1, 0.5),
        (8, 250, 0.2, 2, 0.5),
        (20, 500, 0.5, 4, 0.5),
        (25, 625, 0.625, 4, 0.5),
        (50, 1000, 1.0, 4, 1.0),
        (200, 1000, 1.0, 4, 2.0),
    ],
)
def test_many_consumers_fetch_less_often_and_less_at_once(
    consumers: int, wait_ms: int, pause_s: float, parts: int, beat_s: float
) -> None:
    """A batch of our publisher still fits into a fetch, and several heartbeats into the session timeout."""
    tuner, fetchers, more = FetchTuner(SETTINGS), [Fetcher() for _ in range(consumers)], [Fetcher() for _ in range(50)]
    assert SETTINGS.fetch_partition_bytes // parts >= SETTINGS.batch_bytes
    assert beat_s < SETTINGS.session_timeout_s / 4

    def check() -> None:
        for each in fetchers:
            assert (each._fetch_max_wait_ms, each._prefetch_backoff) == (wait_ms, pause_s)
            assert each._max_partition_fetch_bytes == SETTINGS.fetch_partition_bytes // parts
        moments = [now_s + tuner.until_beat_s(now_s) for now_s in (100.0, 100.3, 100.9, 101.7)]
        assert [moment % beat_s for moment in moments] == pytest.approx([0.0] * 4)
        assert tuner.until_beat_s(100.0) == pytest.approx(beat_s)

    for fetcher in fetchers:
        tuner.add(fetcher)
    check()
    for fetcher in more:
        tuner.add(fetcher)
    for closed in (*more, None):  # one that was never opened is closed, too
        tuner.remove(closed)
    check()


async def test_a_client_thread_accepts_calls_right_after_its_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also on a busy machine."""
    work = ClientThread._work

    def late(thread: ClientThread) -> None:
        threading.Event().wait(0.05)
        work(thread)

    async def answer() -> int:
        return 42

    monkeypatch.setattr(ClientThread, "_work", late)
    client = ClientThread()
    client.start()
    assert await client.call(answer()) == 42
    await client.close()


class Member:
    bootstrap = "127.0.0.1:1"

    def __init__(self) -> None:
        self.owned = frozenset({TopicPartition("orders", 0)})
        self.committed: list[dict[TopicPartition, int]] = []
        self.fetched: list[Portion] = []
        self.is_ready = True

    async def fetch_portions(self, wait_s: float) -> list[Portion]:
        portions, self.fetched = self.fetched, []
        return portions

    async def commit(self, *, offsets: dict[TopicPartition, int]) -> None:
        self.committed.append(offsets)


ORDERS = TopicPartition("orders", 0)


@pytest.fixture
async def member() -> AsyncIterator[tuple[ThreadedConsumer, Any, Callable[[], Awaitable[None]]]]:
    """A consumer, its counterpart in the thread of the client, and a call that assigns the partition."""
    client, listener, inner = ClientThread(), _ThreadedListener(None), Member()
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
    inner.fetched = [Portion(ORDERS, iter([record]), inner.owned)]
    fetching = asyncio.create_task(consumer.fetch(wait_s=5))
    await asyncio.sleep(0)
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01), consumer._thread._loop).result()  # blocks this event loop
    fetching.cancel()
    with pytest.raises(asyncio.CancelledError):
        await fetching
    assert await consumer.fetch(wait_s=5) == {ORDERS: [record]}
