"""What a subject provides, and how the CPU time of its operations is measured."""

from __future__ import annotations

import asyncio
import resource
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

import httpx

from bench.deploy.system import System
from bench.git.sides import Sixfold
from bench.runtime.sides import SideError
from bench.size import cpu_s
from sixfold.dashboard import tokens
from sixfold.network import credentials

MEASURED_CPU_S = 1.0
"""An operation is repeated until it has taken this long. The kernel counts in steps of 10 ms."""
REPETITIONS_MIN = 3
_IDLE_WINDOW_S = 0.5
_IDLE_CPU_S_MAX = 0.025
_IDLE_TIMEOUT_S = 600.0


class Operation(NamedTuple):
    """Something that a user does."""

    run: Callable[[], Awaitable[object]]
    items: int = 1
    """The cost is divided by this number. It is for an operation that shows more items at the larger size."""


type Fill = Callable[[int], Awaitable[Mapping[str, Operation]]]
"""Adds items until the system has the given number. Returns the operations to time, by name."""


class Subject(NamedTuple):
    """Something of which a service can hold many."""

    prepare: Callable[[Sixfold], AbstractAsyncContextManager[Fill]]
    size: int
    """The usual number of items."""


async def measure_cpu_ms(system: System, operation: Operation) -> float:
    """Returns the mean CPU time of an operation, in all processes of the system and in the commands that it runs."""
    await operation.run()  # imports, and the first read of a topic
    await _wait_until_idle(system)
    before_s = _read_cpu_s(system)
    count = 0
    while count < REPETITIONS_MIN or _read_cpu_s(system) - before_s < MEASURED_CPU_S:
        for _ in range(count // 2 + 1):  # reading /proc takes longer than some operations
            await operation.run()
            count += 1
    return (_read_cpu_s(system) - before_s) * 1000 / count / operation.items


def _read_cpu_s(system: System) -> float:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return cpu_s(system.data_dir) + commands.ru_utime + commands.ru_stime


async def _wait_until_idle(system: System) -> None:
    async with asyncio.timeout(_IDLE_TIMEOUT_S):
        while True:
            before_s = cpu_s(system.data_dir)
            await asyncio.sleep(_IDLE_WINDOW_S)
            if cpu_s(system.data_dir) - before_s <= _IDLE_CPU_S_MAX:
                return


def open_page(system: System, http: httpx.AsyncClient, panel: str, *, items: int = 1, **query: str) -> Operation:
    """Returns the operation that loads a page of the dashboard as the operator."""
    secret = credentials.read_token(credentials.bootstrap(system.data_dir))
    claims = tokens.Claims(
        purpose="session", id=secrets.token_hex(16), signed_s=int(time.time()), access_key="bootstrap"
    )
    headers = {"authorization": f"Bearer {tokens.sign(claims, secret)}"}
    url = f"http://127.0.0.1:{system.port}/dashboard/api/pages/{panel}"

    async def load() -> None:
        async with http.stream("GET", url, params=query, headers=headers) as response:
            async for line in response.aiter_lines():
                if line.startswith('data: {"page"'):
                    return
        raise SideError(f"{url} {query}: expected a page, found the status {response.status_code}")

    return Operation(load, items)
