"""Keeps the OK of a cancelled commit from its client until the commit is durable.

`KILL QUERY` ends the wait of a commit for the recorder, and MariaDB responds OK. No setting prevents that. The endpoint
cannot read responses, because of TLS. But drivers and people cancel only a statement that is slow. So the endpoint holds
each slow response of the primary, and connects to that one's binlog server. The binlog server sends its greeting only
when all cancelled commits are durable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from sixfold.machine import clock as clocks
from sixfold_functions.mysql.replication import binlog, protocol

SLOW_S = 0.1
"""A response is slow if its connection was silent for this time."""
POLL_S = 0.01
CONFIRMED = 1
"""The connection id in the greeting of the primary's binlog server."""
UNCONFIRMED = 2
"""The same for any other server. It may have been the primary, and have lost such a commit."""


async def read_count(primary: protocol.Connection) -> int:
    """Returns how many commits have stopped waiting for the recorder. MariaDB counts each one before it responds."""
    _, count = await primary.values("SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_no_tx'")
    return int(count)


class CancellationReader:
    """Finds the cancelled commits of the primary to which `connection` leads."""

    def __init__(self, connection: protocol.Connection) -> None:
        self._connection = connection
        self._count = 0
        self._sequence = 0

    async def read_sequence(self) -> int:
        """Returns a sequence number that no cancelled commit exceeds."""
        if (count := await read_count(self._connection)) != self._count:
            (position,) = await self._connection.values("SELECT @@gtid_binlog_pos")
            self._sequence = binlog.parse_gtid(position).sequence
            self._count = count
        return self._sequence


class Barrier:
    """Lets the binlog server wait until the primary's cancelled commits are durable."""

    def __init__(self) -> None:
        self._is_running = False
        self._requests = asyncio.Queue[asyncio.Future[int]]()

    async def wait(self) -> int:
        """Returns `CONFIRMED` or `UNCONFIRMED`."""
        if not self._is_running:
            return UNCONFIRMED
        request = asyncio.Future[int]()
        self._requests.put_nowait(request)
        return await request

    async def run(
        self, read_cancelled: Callable[[], Awaitable[int]], get_durable: Callable[[], int], clock: clocks.Clock
    ) -> None:
        """Responds to `wait` until cancelled. Run it on the primary. The callbacks return sequence numbers."""
        self._is_running = True
        request = asyncio.Future[int]()
        try:
            while True:
                request = await self._requests.get()
                cancelled = await read_cancelled()
                while get_durable() < cancelled and not request.done():
                    await clock.sleep(POLL_S)
                _respond(request, CONFIRMED)
        finally:
            self._is_running = False
            _respond(request, UNCONFIRMED)
            while not self._requests.empty():
                _respond(self._requests.get_nowait(), UNCONFIRMED)


def _respond(request: asyncio.Future[int], result: int) -> None:
    if not request.done():  # the binlog server has a time limit
        request.set_result(result)
