"""The connection pool on virtual time, against a model of a broker. `test_kafka_idle.py` has real ones."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import gc
import math
import random
import weakref
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import pytest
from aiokafka import errors as kafka
from aiokafka.conn import CloseReason
from aiokafka.protocol.group import HeartbeatRequest

from sixfold.bus.kafka.client import broker_connection, pool
from sixfold.bus.kafka.client.broker_connection import BrokerConnection
from sixfold.bus.kafka.client.raw_protocol import FetchRequest, ProduceRequest
from sixfold.testing import simulation

TIMEOUT_S = 15.0
CONNECT_S = 0.01


@dataclasses.dataclass(eq=False)
class Response:
    throttle_time_ms: int
    partitions = ()


class Connection(BrokerConnection):
    """Its broker handles one request at a time, each in its `duration_s`."""

    def __init__(self, broker: Broker, on_close: Callable[[Any, Any], None]) -> None:
        opened = mock.Mock(host="broker", port=9092, _versions={HeartbeatRequest.API_KEY: (0, 1)})
        opened._writer.is_closing.return_value = False
        super().__init__(opened, "test", TIMEOUT_S)
        self.transport = mock.Mock(write=lambda data: None, abort=self.on_abort)
        self.on_close = on_close
        self.broker = broker
        self.busy_until_s = 0.0
        self.client = None

    def send(self, request: Any, on_done: Any = None) -> Awaitable[Any]:
        assert not self._pending or self.client is request.client, "a request waits behind another client"
        self.client = request.client
        responding = super().send(request, on_done)
        duration_s = min(request.duration_s, getattr(request, "wait_ms", math.inf) / 1000)
        self.busy_until_s = max(self.busy_until_s, self._loop.time()) + duration_s
        self._loop.call_at(self.busy_until_s, self.respond, request)
        return responding

    def respond(self, request: Any) -> None:
        if self.connected():
            self.broker.handled.append(request)
            response = Response(request.throttle_ms)
            self.broker.responses.add(response)
            with mock.patch.object(broker_connection, "_decode_response", lambda *_: response):  # noqa: PT008 (a mock would keep it)
                self.data_received(bytes(4))

    def on_abort(self) -> None:
        self.broker.connections.remove(self)
        self._loop.call_soon(self.connection_lost, None)


class Fetch(FetchRequest, dict=True, gc=True):
    """Takes further attributes."""


class Produce(ProduceRequest, dict=True):
    """Takes further attributes."""


class Broker:
    def __init__(self, connections_max: float = math.inf) -> None:
        self.connections_max = connections_max
        self.connections: list[Connection] = []
        self.handled: list[Any] = []
        self.responses = weakref.WeakSet[Response]()
        self.failure_count = 0
        self.pool = pool.ConnectionPool(self.accept, TIMEOUT_S)

    async def accept(self, on_close: Callable[[Any, Any], None]) -> Connection:
        await asyncio.sleep(CONNECT_S)
        if len(self.connections) >= self.connections_max:
            raise ConnectionRefusedError
        self.connections.append(Connection(self, on_close))
        return self.connections[-1]

    def add_client(self) -> pool.VirtualConnection:
        return pool.VirtualConnection(self.pool, "broker", 9092, self.on_failure)

    def on_failure(self) -> None:
        self.failure_count += 1


async def send(client: pool.VirtualConnection, kind: str, duration_s: float = 0.002, throttle_ms: int = 0) -> float:
    """Returns how long the request has waited for its turn."""
    request = {
        "fetch": Fetch({}, 5000, 1, 1),
        "produce": Produce({}, -1, 0),
        "heartbeat": HeartbeatRequest("group", 1, "member"),
    }[kind]
    sent_s = asyncio.get_running_loop().time()
    vars(request).update(client=client, duration_s=duration_s, throttle_ms=throttle_ms, sent_s=sent_s)
    await client.send(request)
    return asyncio.get_running_loop().time() - sent_s - duration_s


@pytest.mark.parametrize("seed", range(20))
def test_requests_keep_their_order_and_heartbeats_pass_through_cancellations_quotas_and_breaks(seed: int) -> None:
    rng = random.Random(seed)

    async def work(broker: Broker) -> None:
        client = broker.add_client()
        for _ in range(30):
            with contextlib.suppress(TimeoutError, kafka.KafkaConnectionError):
                async with asyncio.timeout(rng.choice([0.005, 0.3, 100])):
                    duration_s = rng.choices([0.002, 0.1, 4, 2 * TIMEOUT_S], [20, 10, 4, 1])[0]
                    await send(client, rng.choice(["fetch", "produce"]), duration_s, 3000 * (rng.random() < 0.05))
            if rng.random() < 0.03 and broker.connections:
                rng.choice(broker.connections).close(CloseReason.CONNECTION_BROKEN)
            if rng.random() < 0.05:
                await client.close(CloseReason.SHUTDOWN)
                client = broker.add_client()

    async def scenario() -> None:
        broker = Broker()
        member = broker.add_client()
        working = asyncio.gather(*(work(broker) for _ in range(12)))
        while not working.done():
            with contextlib.suppress(kafka.KafkaConnectionError):
                assert await send(member, "heartbeat") < pool.QUEUE_DELAY_S_MAX[pool.RequestKind.BACKGROUND]
            await asyncio.sleep(0.5)
        await working
        await asyncio.sleep(10 * pool.IDLE_TIMEOUT_S)
        assert len(broker.connections) <= 1, "a lease has not ended"
        writes = [request for request in broker.handled if isinstance(request, ProduceRequest)]
        assert len(writes) > 50
        for client in {request.client for request in writes}:
            times_s = [request.sent_s for request in writes if request.client is client]
            assert times_s == sorted(times_s)
        await asyncio.gather(*(client.close() for client in list(broker.pool.clients)))
        assert not broker.connections

    simulation.run(scenario())


@pytest.mark.parametrize(("kind", "expected"), [("produce", 8), ("heartbeat", 1)])
def test_the_number_of_connections_does_not_follow_the_number_of_clients(kind: str, expected: int) -> None:
    async def scenario() -> None:
        broker = Broker()
        clients = [broker.add_client() for _ in range(48)]
        for _ in range(5):
            await asyncio.gather(*(send(client, kind) for client in clients))
        assert len(broker.connections) == expected
        while broker.connections:
            broker.connections[0].close(CloseReason.CONNECTION_BROKEN)
        assert broker.failure_count == 48, "each client must check whether the broker has moved"

    simulation.run(scenario())


@pytest.mark.parametrize("connections_max", [1, 2])
def test_all_requests_take_turns_if_the_broker_accepts_no_further_connection(connections_max: int) -> None:
    async def scenario() -> None:
        broker = Broker(connections_max)
        clients = [broker.add_client() for _ in range(4)]
        await asyncio.gather(*(send(client, "fetch", 5) for client in clients))
        async with asyncio.timeout(1):
            await asyncio.gather(*(send(client, "fetch", 5) for client in clients), send(clients[0], "heartbeat"))

    simulation.run(scenario())


def test_a_quota_delays_the_client_that_has_exceeded_it() -> None:
    async def scenario() -> None:
        broker = Broker()
        producer = broker.add_client()
        await send(producer, "produce", throttle_ms=10_000)
        assert round(await send(broker.add_client(), "heartbeat")) == 0
        assert round(await send(producer, "produce")) == 10

    simulation.run(scenario())


def test_a_response_is_freed_without_the_garbage_collector() -> None:
    async def scenario() -> None:
        broker = Broker()
        await send(broker.add_client(), "fetch")
        await asyncio.sleep(1)
        assert len(broker.handled) == 1
        assert not broker.responses

    gc.disable()
    try:
        simulation.run(scenario())
    finally:
        gc.enable()
