"""A running gateway on an embedded bus, with the routes of all capabilities."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import httpx
import pytest
import pytest_asyncio

from sixfold import bus, capability
from sixfold import clock as clocks
from sixfold.files import credentials
from sixfold.function import AnyFunction
from sixfold.gateway import server
from sixfold.process import Process
from sixfold.supervisor import entrypoint, listener


class Running(NamedTuple):
    url: str
    token: str
    process: Process
    bus: bus.Bus
    operator: httpx.AsyncClient
    stranger: httpx.AsyncClient


class LateClock(clocks.SystemClock):
    ahead_s = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.ahead_s


@pytest.fixture
def clock() -> LateClock:
    return LateClock()


@contextlib.asynccontextmanager
async def running(
    data_dir: Path, clock: clocks.Clock | None = None, functions: Sequence[AnyFunction] = ()
) -> AsyncIterator[Running]:
    known = capability.installed(functions)
    token = credentials.token(credentials.bootstrap(data_dir))
    ready = asyncio.Event()
    async with bus.open_bus("embedded:", data_dir=data_dir) as opened:
        await opened.create_topics(known.topics)
        process = Process(
            name="gateway",
            data_dir=data_dir,
            registry=known.registry,
            clock=clock or clocks.SystemClock(),
            bus=opened,
            ready=ready.set,
        )
        with listener.listening("127.0.0.1", 0) as listen:
            url = listener.url_of(listen)
            variables = {entrypoint.LISTEN_VARIABLE: str(listen.detach())}
        with mock.patch.dict(os.environ, variables):
            serving = asyncio.create_task(server.run(process, known=known))
            await asyncio.wait((serving, asyncio.ensure_future(ready.wait())), return_when=asyncio.FIRST_COMPLETED)
        bearer = {"Authorization": f"Bearer {token}"}
        try:
            async with (
                httpx.AsyncClient(base_url=url, headers=bearer, trust_env=False) as operator,
                httpx.AsyncClient(base_url=url, trust_env=False) as stranger,
            ):
                yield Running(url, token, process, opened, operator, stranger)
        finally:
            process.stopping.set()
            await serving
            await process.resources.close()


@pytest.fixture
async def gateway(tmp_path: Path, clock: clocks.Clock) -> AsyncIterator[Running]:
    async with running(tmp_path, clock) as found:
        yield found


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Running]:
    """One gateway for all tests of a module."""
    async with running(tmp_path_factory.mktemp("gateway")) as found:
        yield found
