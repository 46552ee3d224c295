"""A running gateway on an embedded bus, with the routes of all capabilities."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import httpx
import pytest
import pytest_asyncio
from tests.support.system import run_gateway_service
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import bus
from sixfold.catalog import load_catalog
from sixfold.declaration.functions import AnyFunction
from sixfold.gateway import login_limit
from sixfold.machine import clock as clocks
from sixfold.network import credentials
from sixfold.network.tls import trust
from sixfold.process import Process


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
    service = run_gateway_service(load_catalog(functions), data_dir, clock or clocks.SystemClock(), host, options or {})
    async with service as (process, url):
        token = credentials.read_token(credentials.bootstrap(data_dir))
        bearer = {"Authorization": f"Bearer {token}"}
        context = trust.create_context(url, data_dir)
        async with (
            httpx.AsyncClient(
                base_url=url, headers=bearer, verify=context, trust_env=False, timeout=HANG_TIMEOUT_S
            ) as operator,
            httpx.AsyncClient(base_url=url, verify=context, trust_env=False, timeout=HANG_TIMEOUT_S) as anonymous,
        ):
            yield RunningGateway(url, token, process, process.require_bus(), operator, anonymous)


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
