"""The endpoint's connections, with servers that only send a greeting."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
from collections.abc import AsyncIterator
from unittest import mock

import pytest

from sixfold_events.types.mysql import DatabaseServerReported
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.endpoint import connection_ids, endpoint
from sixfold_functions.mysql.engine import engine
from sixfold_functions.mysql.replication import protocol

HOST = "127.0.0.1"
TIMEOUT_S = 60.0


class Server:
    """Counts connection ids from 1, like MariaDB. Its version is its name."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.ids = itertools.count(1)
        self.error = b""

    async def greet(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        greeting = b"\x0a" + self.name.encode() + b"\0" + next(self.ids).to_bytes(4, "little")
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(protocol.build_packet(self.error or greeting, 0))
            if not self.error:
                await reader.read()


class Cluster:
    """An endpoint with the primary a, and the replicas b and c."""

    def __init__(self, stack: contextlib.AsyncExitStack) -> None:
        self.stack = stack
        self.now_s = 0.0
        self.servers = {name: Server(name) for name in "abc"}
        self.listeners = [engine.listen(HOST) for _ in endpoint.KINDS]
        self.is_routing = asyncio.Event()
        process = mock.Mock(**{"clock.monotonic": lambda: self.now_s, "clock.sleep": asyncio.sleep})
        self.endpoint = endpoint.Endpoint(process, mock.Mock(port=0, failover_ms=1500), HOST)

    async def follow_servers(self, *_: object) -> AsyncIterator[DatabaseServerReported]:
        for name, server in self.servers.items():
            listener = await asyncio.start_server(server.greet, HOST)
            self.stack.callback(listener.close)
            role = "primary" if name == "a" else "replica"
            port = listener.sockets[0].getsockname()[1]
            yield DatabaseServerReported(server=name, role=role, at_ms=0, host=HOST, port=port)
        self.is_routing.set()
        await asyncio.Event().wait()

    async def connect(self, kind: endpoint.EndpointKind) -> tuple[bytes, asyncio.StreamReader, asyncio.StreamWriter]:
        """Returns the first packet of a new connection, and its streams."""
        reader, writer = await asyncio.open_connection(*self.listeners[endpoint.KINDS.index(kind)].getsockname())
        self.stack.callback(writer.close)
        header = await reader.readexactly(4)
        return header + await reader.readexactly(header[0]), reader, writer

    async def read_new_id(self, kind: endpoint.EndpointKind) -> int | None:
        greeting, _, _ = await self.connect(kind)
        return connection_ids.parse_greeting(greeting)

    async def connect_and_close(self, lifetime_s: float) -> None:
        """Opens the only connection, to the primary, and waits until the endpoint has seen its end."""
        _, _, writer = await self.connect("primary")
        [forwarding] = self.endpoint._tasks
        self.now_s += lifetime_s
        writer.close()
        await forwarding


@contextlib.asynccontextmanager
async def start_cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    async with asyncio.timeout(TIMEOUT_S), contextlib.AsyncExitStack() as stack:
        cluster = Cluster(stack)
        monkeypatch.setattr(engine, "listen", lambda _, port: cluster.listeners[port])
        monkeypatch.setattr(topics, "follow_servers", cluster.follow_servers)
        task = asyncio.create_task(cluster.endpoint.run())
        try:
            await cluster.is_routing.wait()
            yield cluster
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def test_clients_on_different_servers_never_share_a_connection_id(monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(monkeypatch) as cluster:
        kinds: list[endpoint.EndpointKind] = ["replicas", "replicas", "primary"]
        greetings = [(await cluster.connect(kind))[0] for kind in kinds * 3]
    assert len({connection_ids.parse_greeting(greeting) for greeting in greetings}) == len(greetings)
    assert sorted(chr(greeting[5]) for greeting in greetings) == list("aaabbbccc")


@pytest.mark.parametrize("lifetime_s", [0, connection_ids.LIFETIME_S_MIN])
async def test_a_restarted_server_gives_the_id_of_a_lost_connection_only_later(
    monkeypatch: pytest.MonkeyPatch, lifetime_s: float
) -> None:
    async with start_cluster(monkeypatch) as cluster:
        await cluster.connect_and_close(lifetime_s)
        cluster.servers["a"].ids = itertools.count(1)
        assert await cluster.read_new_id("primary") == 2
        cluster.now_s += connection_ids.LINGER_S
        cluster.servers["a"].ids = itertools.count(1)
        assert await cluster.read_new_id("primary") == 1


async def test_short_connections_that_their_server_outlived_cause_no_discards(monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(monkeypatch) as cluster:
        for _ in range(2):
            await cluster.connect_and_close(0)
        assert await cluster.read_new_id("replicas") == 1


async def test_an_error_in_place_of_the_greeting_reaches_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(monkeypatch) as cluster:
        cluster.servers["a"].error = b"\xff\x10\x04Too many connections"
        for _ in range(2):
            packet, reader, _ = await cluster.connect("primary")
            assert packet.endswith(b"Too many connections")
            assert await reader.read() == b""


async def test_both_sockets_of_a_connection_send_keepalives(monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(monkeypatch) as cluster:
        await cluster.connect("primary")
        [client] = cluster.endpoint._clients["primary", "a"]
        assert client.other is not None
        for transport in (client.transport, client.other):
            assert transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_after_a_long_silence_one_report_of_the_former_primary_ends_no_isolation() -> None:
    routes = endpoint.Routes(silence_s=3.0)
    report = DatabaseServerReported(server="a", role="primary", at_ms=0, epoch=1)
    routes.on_status(report, 100.0)
    assert [routes.is_isolated(now_s) for now_s in (129.0, 131.0)] == [False, True]
    isolated = []
    for step in range(12):
        routes.on_status(report, 200 + step / 4)
        isolated.append(routes.is_isolated(200 + step / 4))
    assert isolated == [True] * 10 + [False] * 2
