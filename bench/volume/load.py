"""Clients that append one after the other in the measured process: how long each append took, and which was the last."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from bench.volume.rates import Point

RECORD = b"r" * 300

Append = Callable[[], Awaitable[int]]
"""Appends one record; gives its LSN once it is durable."""


class Load:
    """`clients` tasks, each of which awaits its append before the next one. Use as an async context manager."""

    def __init__(self, append: Append, clients: int) -> None:
        self.latencies_ms: list[float] = []
        """Of each append, in the order in which they were acknowledged."""
        self.last_lsn = 0
        """The highest that was acknowledged."""
        self._append = append
        self._clients = clients
        self._is_running = True

    async def __aenter__(self) -> Load:
        self._tasks = [asyncio.create_task(self._client()) for _ in range(self._clients)]
        return self

    async def __aexit__(self, *error: object) -> None:
        self._is_running = False
        await asyncio.gather(*self._tasks)

    async def _client(self) -> None:
        append = self._append
        record_latency = self.latencies_ms.append
        clock = time.perf_counter
        while self._is_running:
            started_at = clock()
            lsn = await append()
            record_latency((clock() - started_at) * 1000)
            self.last_lsn = max(self.last_lsn, lsn)

    async def sample(self) -> Point:
        """How many are acknowledged. Raises what a client failed with."""
        for task in self._tasks:
            if task.done():
                task.result()
        return Point(len(self.latencies_ms), time.perf_counter())
