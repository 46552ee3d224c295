"""A gateway with the registry's routes on a real server, as often as a test wants one."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import AsyncIterator, Iterator
from typing import Any, NamedTuple

import httpx
import uvicorn
from tests.support import buses
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import credentials
from sixfold.catalog import Catalog
from sixfold.gateway.app import create_app
from sixfold.process import Process
from sixfold.supervisor import listener
from sixfold_functions.schema_registry.capability import capability


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


@contextlib.asynccontextmanager
async def running(app: Any, listen: socket.socket, **options: Any) -> AsyncIterator[None]:
    """Serves an ASGI application on `listen` during the block."""
    server = _Server(uvicorn.Config(app, log_config=None, ws="none", **options))
    serving = asyncio.create_task(server.serve(sockets=[listen]))
    try:
        await eventually(lambda: server.started, "the registry serves")
        yield
    finally:
        server.should_exit = True
        await serving


class RunningRegistry(NamedTuple):
    url: str
    """With the path, as clients take it."""
    token: str
    http: httpx.AsyncClient
    """Shows the operator's credential; paths are relative to `url`."""

    async def request(self, method: str, path: str, body: Any = None, *, status: int = 200) -> Any:
        response = await self.http.request(method, self.url + path, json=body)
        assert response.status_code == status, response.text
        return response.json()

    async def request_error(self, method: str, path: str, body: Any = None) -> tuple[int, int]:
        response = await self.http.request(method, self.url + path, json=body)
        error_body = response.json()
        assert error_body["message"]
        return response.status_code, error_body["error_code"]

    async def register(self, subject: str, schema: Any) -> dict[str, Any]:
        registered: dict[str, Any] = await self.request("POST", f"/subjects/{subject}/versions", build_body(schema))
        return registered


def record(*fields: dict[str, Any]) -> dict[str, Any]:
    return {"type": "record", "name": "Order", "namespace": "shop", "fields": list(fields)}


ID = {"name": "id", "type": "string"}
V1 = record(ID)
V2 = record(ID, {"name": "note", "type": "string", "default": ""})
NEEDED = record(ID, {"name": "price", "type": "long"})
"""It cannot read what the others wrote."""


def build_body(schema: Any, **more: Any) -> dict[str, Any]:
    return {"schema": json.dumps(schema), **more}


@contextlib.asynccontextmanager
async def serve_registry(place: buses.BusLocation) -> AsyncIterator[RunningRegistry]:
    token = credentials.read_token(credentials.bootstrap(place.data_dir))
    catalog = Catalog([capability])
    async with buses.open_bus(place) as bus:
        await bus.create_topics(catalog.topics)
        process = Process(name="gateway", data_dir=place.data_dir, registry=catalog.registry, bus=bus)
        with listener.open_listener("127.0.0.1", 0) as listen:
            url, bearer = listener.get_local_url(listen), {"Authorization": f"Bearer {token}"}
            try:
                async with (
                    running(create_app(process, [capability], url), listen, lifespan="on"),
                    httpx.AsyncClient(headers=bearer, trust_env=False, verify=False, timeout=HANG_TIMEOUT_S) as http,
                ):
                    yield RunningRegistry(f"{url}/registry", token, http)
            finally:
                await process.resources.close()
