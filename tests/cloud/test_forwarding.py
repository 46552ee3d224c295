"""A gateway outside the home zone passes on what it does not serve. An app that shows each request is the home zone."""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
import random
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.types import Receive, Scope, Send
from tests.cloud.kms.local_system import System, run_kms
from tests.support import buses, servers

from sixfold.network import zones
from sixfold.network.gateway_client import OperatorSignature
from sixfold_functions.shared.root_key import root_key
from sixfold_functions.shared.zones.forwarding import AcceptForwarded

pytestmark = pytest.mark.slow
CLIENT_ADDRESS = "127.0.0.7"


@dataclasses.dataclass
class Home:
    url: str
    is_polled: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    has_lost_client: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        body = await request.body()
        if scope["path"] == "/poll":
            self.is_polled.set()
            await receive()
            self.has_lost_client.set()
        description = {
            "target": (scope["raw_path"] + b"?" + scope["query_string"]).decode(),
            "host": request.headers["host"],
            "client": scope["client"][0],
            "body": hashlib.sha256(body).hexdigest(),
        }
        await JSONResponse(description, 201)(scope, receive, send)


@pytest.fixture
async def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Home]:
    monkeypatch.setenv(zones.SECRET_FILE, str(tmp_path / "secret"))
    zones.prepare()
    with servers.open_listener() as listener:
        home = Home(f"http://127.0.0.1:{listener.getsockname()[1]}")
        async with servers.serve_app(AcceptForwarded(home), listener, lifespan="off"):
            yield home


@pytest.fixture
async def zone(tmp_path: Path, home: Home) -> AsyncIterator[System]:
    root_key.ensure(tmp_path / "b")
    zones.set_home_url(tmp_path / "b", home.url)
    async with run_kms(buses.BusLocation("embedded:", tmp_path / "b")) as system:
        yield system


@pytest.fixture
async def client(zone: System) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.AsyncHTTPTransport(local_address=CLIENT_ADDRESS)
    async with httpx.AsyncClient(base_url=zone.url, transport=transport, timeout=None) as client:
        yield client


async def test_the_home_zone_gets_the_request_as_the_client_has_sent_it(
    zone: System, client: httpx.AsyncClient
) -> None:
    body = random.Random(1).randbytes(12 << 20)
    target = "/git/a%2Fb//./c?x=%7E&y"

    async def stream() -> AsyncIterator[bytes]:
        yield body

    for content in (body, stream()):
        headers = {"x-sixfold-client": "https 10.0.0.1 00"}
        response = await client.put("/", content=content, headers=headers, extensions={"target": target.encode()})
        assert response.status_code == 201
        assert response.json() == {
            "target": target,
            "host": zone.url.removeprefix("http://"),
            "client": CLIENT_ADDRESS,
            "body": hashlib.sha256(body).hexdigest(),
        }
    assert (await client.get("/git", headers={"host": "other.example.com"})).status_code == 421


async def test_only_what_this_zone_cannot_do_is_forwarded(zone: System, client: httpx.AsyncClient) -> None:
    async def is_forwarded(service: str, path: str = "/", **form: str) -> bool:
        auth = OperatorSignature(zone.data_dir, service=service)
        return (await client.post(path, data=form, auth=auth)).status_code == 201

    assert await is_forwarded("iam", Action="CreateUser", Version="2010-05-08", UserName="ada")
    assert not await is_forwarded("iam", Action="ListUsers", Version="2010-05-08")
    assert not await is_forwarded("sts", Action="GetCallerIdentity", Version="2011-06-15")
    assert await is_forwarded("codecommit")
    async with zone.http(operator=True) as http:  # a token names no service
        headers = {"X-Amz-Target": "CodeCommit_20150413.ListRepositories", "Content-Type": "application/x-amz-json-1.1"}
        assert (await http.post("/", content="{}", headers=headers)).json()["body"] == hashlib.sha256(b"{}").hexdigest()
    async with zone.http(operator=True) as http:  # only the home zone knows the types of released applications
        event = {"specversion": "1.0", "id": "1", "source": "/shop", "type": "order.placed", "data": {}}
        response = await http.post("/events", json=event, headers={"Content-Type": "application/cloudevents+json"})
        assert response.json()["body"] == hashlib.sha256(response.request.content).hexdigest()
    assert await is_forwarded("s3", "/health")
    assert await is_forwarded("lambda", "/2015-03-31/functions/released/invocations")
    assert (await client.get("/health")).status_code == 200


async def test_a_client_cannot_name_its_own_address(home: Home) -> None:
    async with httpx.AsyncClient(trust_env=False) as client:
        assert (await client.get(home.url, headers={"x-sixfold-client": "https 10.0.0.1 00"})).status_code == 403


async def test_a_request_ends_with_its_client(home: Home, client: httpx.AsyncClient) -> None:
    poll = asyncio.create_task(client.get("/poll"))
    await home.is_polled.wait()
    poll.cancel()
    await home.has_lost_client.wait()


async def test_a_client_learns_that_the_home_zone_is_away(zone: System, client: httpx.AsyncClient) -> None:
    with servers.open_listener() as listener:
        zones.set_home_url(zone.data_dir, f"http://127.0.0.1:{listener.getsockname()[1]}")
    response = await client.get("/git/web/info/refs", headers={"user-agent": "git/2.39.5"})
    assert (response.status_code, response.headers["content-type"]) == (503, "text/plain; charset=utf-8")
    assert "nothing was changed. That zone is away, or has lost the bus" in response.text
