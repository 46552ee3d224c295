"""A running gateway on an embedded bus, with the routes of all capabilities."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import httpx
import pytest
import pytest_asyncio

from sixfold import bus, credentials
from sixfold import clock as clocks
from sixfold.catalog import load_catalog
from sixfold.functions import AnyFunction
from sixfold.gateway import login_limit, server
from sixfold.process import Process
from sixfold.supervisor import entrypoint, listener
from sixfold.tls import settings as tls_settings
from sixfold.tls import trust


class RunningGateway(NamedTuple):
    url: str
    token: str
    process: Process
    bus: bus.Bus
    operator: httpx.AsyncClient
    anonymous: httpx.AsyncClient


class LateClock(clocks.SystemClock):
    ahead_s = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.ahead_s


@pytest.fixture
def clock() -> LateClock:
    return LateClock()


@contextlib.asynccontextmanager
async def running(
    data_dir: Path,
    clock: clocks.Clock | None = None,
    functions: Sequence[AnyFunction] = (),
    *,
    host: str = "127.0.0.1",
    options: Mapping[str, str] | None = None,
) -> AsyncIterator[RunningGateway]:
    catalog = load_catalog(functions)
    token = credentials.read_token(credentials.bootstrap(data_dir))
    ready = asyncio.Event()
    async with bus.open_bus("embedded:", data_dir=data_dir) as event_bus:
        await event_bus.create_topics(catalog.topics)
        process = Process(
            name="gateway",
            data_dir=data_dir,
            registry=catalog.registry,
            clock=clock or clocks.SystemClock(),
            bus=event_bus,
            ready=ready.set,
            options=options or {},
        )
        with listener.open_listener(host, 0) as listen:
            url = listener.get_local_url(listen, has_tls=tls_settings.read(process.options).is_enabled(host))
            variables = {entrypoint.LISTEN_VARIABLE: str(listen.detach())}
        with mock.patch.dict(os.environ, variables):
            serving = asyncio.create_task(server.run(process, catalog=catalog))
            await asyncio.wait((serving, asyncio.ensure_future(ready.wait())), return_when=asyncio.FIRST_COMPLETED)
        bearer = {"Authorization": f"Bearer {token}"}
        context = trust.create_context(url, data_dir)
        try:
            async with (
                httpx.AsyncClient(base_url=url, headers=bearer, verify=context, trust_env=False) as operator,
                httpx.AsyncClient(base_url=url, verify=context, trust_env=False) as anonymous,
            ):
                yield RunningGateway(url, token, process, event_bus, operator, anonymous)
        finally:
            process.stopping.set()
            await serving
            await process.resources.close()


@pytest.fixture
async def gateway(tmp_path: Path, clock: clocks.Clock) -> AsyncIterator[RunningGateway]:
    async with running(tmp_path, clock) as running_gateway:
        yield running_gateway


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[RunningGateway]:
    """One gateway for all tests of a module. Their failed logins add up, so it does not limit them."""
    with mock.patch.object(login_limit, "FAILURES_MAX", 1_000_000):
        async with running(tmp_path_factory.mktemp("gateway")) as running_gateway:
            yield running_gateway
