"""A broker of its own with quotas, and a slow connection to it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from typing import NamedTuple
from unittest import mock

from tests.support import brokers
from tests.support.timeouts import HANG_TIMEOUT_S

_USER = ("--entity-type", "users", "--entity-name", "ANONYMOUS")
_UNLIMITED = {"producer_byte_rate": 10**12, "consumer_byte_rate": 10**12, "request_percentage": 10**6}


def set_quotas(bootstrap: str, **quotas: float) -> None:
    """Sets the quotas that all clients without a login share, and lifts the others."""
    entries = ",".join(f"{name}={value}" for name, value in (_UNLIMITED | quotas).items())
    command = ["tool", "kafka.admin.ConfigCommand", "--bootstrap-server", bootstrap, "--alter", "--add-config", entries]
    subprocess.run([brokers.LOCAL, *command, *_USER], check=True, capture_output=True, timeout=2 * HANG_TIMEOUT_S)


class Broker(NamedTuple):
    bootstrap: str
    proxy_port: int
    """The port that a second listener advertises. Nothing listens there, except during `slow_link`."""
    listener_port: int


@contextlib.contextmanager
def start_broker(*settings: str) -> Iterator[Broker]:
    """Starts a broker with further lines for its `server.properties`."""
    client, controller, proxy, listener = (brokers.free_port() for _ in range(4))
    lines = (
        f"listeners=CLIENT://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller},FAR://127.0.0.1:{listener}",
        f"advertised.listeners=CLIENT://127.0.0.1:{client},FAR://127.0.0.1:{proxy}",
        f"controller.quorum.voters=1@127.0.0.1:{controller}",
        "listener.security.protocol.map=CLIENT:PLAINTEXT,CONTROLLER:PLAINTEXT,FAR:PLAINTEXT",
        *settings,
    )
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, KAFKA_SETTINGS="\n".join(lines)):
            stack.enter_context(brokers.local())
        yield Broker(f"127.0.0.1:{client}", proxy, listener)


@contextlib.asynccontextmanager
async def slow_link(broker: Broker, bytes_per_s: int) -> AsyncIterator[str]:
    """Yields a bootstrap address whose connections each carry `bytes_per_s` in each direction."""
    tasks: set[asyncio.Task[None]] = set()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(8192):
                await asyncio.sleep(len(data) / bytes_per_s)
                writer.write(data)
                await writer.drain()

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", broker.listener_port)
        tasks.update(map(asyncio.create_task, (copy(reader, far_writer), copy(far_reader, writer))))

    server = await asyncio.start_server(connect, "127.0.0.1", broker.proxy_port)
    try:
        yield f"127.0.0.1:{broker.proxy_port}"
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
