"""A gateway with the registry's routes on a real server, as often as a test wants one."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import httpx
from tests.support import buses
from tests.support.http_clients import NO_CERTIFICATES
from tests.support.system import run_system
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.network import credentials
from sixfold_functions.schema_registry.capability import capability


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
    async with run_system([capability], place.data_dir, bus=buses.open_bus(place)) as running:
        token = credentials.read_token(credentials.bootstrap(place.data_dir))
        bearer = {"Authorization": f"Bearer {token}"}
        async with httpx.AsyncClient(
            headers=bearer, trust_env=False, verify=NO_CERTIFICATES, timeout=HANG_TIMEOUT_S
        ) as http:
            yield RunningRegistry(f"{running.gateway.url}/registry", token, http)
