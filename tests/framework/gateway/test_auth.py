"""Authentication at the gateway."""

from __future__ import annotations

import asyncio
import contextlib
import re
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple
from unittest import mock

import pytest
from botocore.auth import S3SigV4Auth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from tests.cloud.iam import principals
from tests.framework.gateway.conftest import RunningGateway
from tests.support.records import read_all

from sixfold import capability
from sixfold.catalog import load_catalog
from sixfold.gateway import auth, dashboard_routes, signed_requests
from sixfold.gateway.events_api import routes as event_routes
from sixfold.gateway.monitoring_api import MonitoringApi
from sixfold.gateway.routes import Gateway, Route
from sixfold.network import credentials
from sixfold_functions.shared.aws.endpoint import AwsEndpoint, AwsRequest

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.fixture
def gateway(shared: RunningGateway) -> RunningGateway:
    return shared


def all_routes(gateway: RunningGateway) -> list[Route]:
    context = Gateway(gateway.process, gateway.url)
    catalog = load_catalog()
    monitoring = MonitoringApi(context, catalog)
    routes = [*monitoring.routes(), *event_routes(context, catalog, monitoring)]
    routes += dashboard_routes.routes(
        dashboard_routes.DashboardContext(context, catalog, monitoring.monitor, monitoring.attention, mock.AsyncMock())
    )
    for installed_capability in catalog.capabilities:
        if installed_capability.routes:
            routes += capability.resolve(installed_capability.routes)(context)
    return routes + [route for api_routes in context.rest_apis.values() for route in api_routes]


def example_path(route: Route) -> str:
    return re.sub(r"\{[^}]+\}", lambda field: "1" if field[0].endswith(":int}") else "x", route.path)


async def test_every_route_but_the_public_ones_requires_a_credential(gateway: RunningGateway) -> None:
    routes = all_routes(gateway)
    assert len(routes) >= 3
    for route in routes:
        for method in route.methods:
            for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "Basic d3Jvbmc6d3Jvbmc="}):
                response = await gateway.anonymous.request(method, example_path(route), headers=headers)
                if route.public:
                    assert "WWW-Authenticate" not in response.headers, route
                else:
                    assert response.status_code == 401, route
                    assert "Bearer" in response.headers["WWW-Authenticate"]
                    assert "Basic" in response.headers["WWW-Authenticate"]
                    assert response.headers["Content-Type"] == "application/problem+json"


async def test_only_health_webhooks_and_web_identity_calls_are_public(gateway: RunningGateway) -> None:
    """A new public route is a decision, so this list must be changed with it."""
    public = {(method, route.path) for route in all_routes(gateway) if route.public for method in route.methods}
    # AssumeRoleWithWebIdentity, which AWS's clients send to the root, brings its own proof.
    # Webhooks have a signature, or a URL that cannot be guessed.
    webhooks = {("POST", "/pipeline/connections/{repository}"), ("POST", "/pipeline/webhooks/{id}/trigger")}
    # The dashboard checks its own tokens: tests/framework/dashboard/test_access.py.
    dashboard = {("GET", "/dashboard"), *((method, "/dashboard/{path:path}") for method in ("GET", "POST", "DELETE"))}
    # GetFunction returns this URL with a signature: tests/cloud/serverless/test_lambda_api.py.
    code = ("GET", "/lambda/code/{application_id}/{digest}/{expires_at_s}")
    assert public <= {("GET", "/health"), ("POST", "/"), *webhooks, *dashboard, code}
    assert ("GET", "/health") in public


@pytest.mark.parametrize(
    "path", ["/", "/nothing/here", "/health/", "//health", "/health/..%2Fmetrics", "/metrics?x=/health"]
)
async def test_an_unknown_path_reveals_nothing_without_a_credential(gateway: RunningGateway, path: str) -> None:
    assert (await gateway.anonymous.get(path)).status_code == 401


async def test_an_agent_may_not_do_what_an_operator_may(gateway: RunningGateway) -> None:
    path = credentials.create(gateway.process.data_dir, kind="agent", name="i-7")
    bearer = {"Authorization": f"Bearer {credentials.read_token(path)}"}
    for route in all_routes(gateway):
        if not (route.public or route.signed_for) and "agent" not in route.allow:
            response = await gateway.anonymous.request(route.methods[0], example_path(route), headers=bearer)
            assert response.status_code == 403, route
            assert "agent i-7" in response.json()["detail"]
    form = {"Action": "ListUsers", "Version": "2010-05-08"}
    target = {"X-Amz-Target": "TrentService.ListKeys"}
    assert (await gateway.operator.post("/", data=form)).status_code == 200
    assert "AccessDenied" in (await gateway.anonymous.post("/", data=form, headers=bearer)).text
    assert (await gateway.operator.post("/", json={}, headers=target)).status_code == 200
    assert "AccessDenied" in (await gateway.anonymous.post("/", json={}, headers={**target, **bearer})).text


async def test_a_user_or_role_may_not_do_what_an_operator_may(gateway: RunningGateway) -> None:
    """Its policies allow all that there is, and let it in to the routes of git, logs, releases and uploads alone: a further one is a decision."""

    def create_credentials() -> list[Credentials]:
        system: Any = gateway
        iam = principals.client(system, "iam", {"AccessKeyId": "bootstrap", "SecretAccessKey": gateway.token})
        iam.create_user(UserName="ann")
        iam.put_user_policy(UserName="ann", PolicyName="all", PolicyDocument=principals.document(principals.ALLOW_ALL))
        iam.create_role(RoleName="all", AssumeRolePolicyDocument=principals.trust(f"{principals.ACCOUNT}:user/ann"))
        iam.put_role_policy(RoleName="all", PolicyName="all", PolicyDocument=principals.document(principals.ALLOW_ALL))
        user = iam.create_access_key(UserName="ann")["AccessKey"]
        sts = principals.client(system, "sts", user)
        role = sts.assume_role(RoleArn=f"{principals.ACCOUNT}:role/all", RoleSessionName="session")["Credentials"]
        names = ("AccessKeyId", "SecretAccessKey", "SessionToken")
        return [Credentials(*map(keys.get, names)) for keys in (user, role)]

    for credential in await asyncio.to_thread(create_credentials):
        allowed_paths = set()
        for route in all_routes(gateway):
            for method in route.methods if not route.public else ():
                request = AWSRequest(method, gateway.url + example_path(route))
                signer = S3SigV4Auth if route.signed_for else SigV4Auth
                signer(credential, route.signed_for or "sixfold", "local").add_auth(request)
                response = await gateway.anonymous.request(method, example_path(route), headers=dict(request.headers))
                if response.status_code != 403:
                    allowed_paths.add(route.path)
        transport: tuple[str, ...] = ("git-upload-pack", "git-receive-pack", "info/lfs/locks{rest:path}")
        transport += tuple(f"info/lfs/objects/{last}" for last in ("batch", "verify", "{oid}"))
        review: tuple[str, ...] = (
            "statuses/{revision}",
            "commits/{revision:path}/status",
            "commits/{revision:path}/statuses",
        )
        review += ("protections", "pulls/{number}/checks", "pulls/{number}/diff")
        releases = ("", "/releases", "/releases/{release}", "/rollback", "/promotion", "/configuration")
        assert allowed_paths - {f"{prefix}/{{repository}}/info/refs" for prefix in ("/git", "/v1/repos")} == {
            *(f"/git/{{repository}}/{last}" for last in (*transport, *review)),
            *(f"/v1/repos/{{repository}}/{last}" for last in transport),
            *("/applications", *(f"/applications/{{name}}{last}" for last in releases)),
            "/{year:int}-{month:int}-{day:int}/{path:path}",  # says that Lambda's operation is not supported
            *("/git-ssh", "/pipelines/{pipeline}/runs/{run}/log", "/{path:path}"),
        }


async def test_a_credential_without_its_record_is_rejected(gateway: RunningGateway) -> None:
    path = credentials.create(gateway.process.data_dir, kind="operator", name="second")
    bearer = {"Authorization": f"Bearer {credentials.read_token(path)}"}
    assert (await gateway.anonymous.get("/nothing", headers=bearer)).json()["status"] == 404
    path.with_suffix(".json").unlink()
    assert (await gateway.anonymous.get("/nothing", headers=bearer)).status_code == 401


async def test_headers_have_a_limit(gateway: RunningGateway) -> None:
    response = await gateway.anonymous.get("/health", headers={"X-Much": "x" * (auth.HEADER_BYTES_MAX + 1)})
    assert response.status_code == 431
    async with connected(gateway) as (reader, writer):
        writer.write(b"GET /health HTTP/1.1\r\nhost: x\r\nx-much: ")
        try:
            for _ in range(64):
                writer.write(b"x" * 64 * 1024)
                await writer.drain()
            response_bytes = await reader.read(64)
        except ConnectionError:
            response_bytes = b""
    assert not response_bytes or b"431" in response_bytes


async def test_a_body_has_a_limit_with_or_without_content_length(gateway: RunningGateway) -> None:
    large_body = b"x" * (8 * 1024 * 1024 + 1)
    headers = {"Content-Type": "application/cloudevents+json"}
    assert (await gateway.operator.post("/events", content=large_body, headers=headers)).status_code == 413

    async def chunks() -> AsyncIterator[bytes]:
        for start in range(0, len(large_body), 1 << 20):
            yield large_body[start : start + (1 << 20)]

    response = await gateway.operator.post("/events", content=chunks(), headers=headers)
    assert response.status_code == 413
    assert "8,388,608" in response.json()["detail"]


FORM = {"Action": "ListUsers", "Version": "2010-05-08"}


@pytest.mark.parametrize(
    ("origin_headers", "status"),
    [
        ({}, 200),
        ({"Origin": "https://evil.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Origin": "https://evil.example", "Sec-Fetch-Site": "cross-site"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Origin": "https://behind.a.proxy", "Sec-Fetch-Site": "same-origin"}, 200),
    ],
)
async def test_another_sites_page_cannot_use_the_password_that_a_browser_remembers(
    gateway: RunningGateway, origin_headers: dict[str, str], status: int
) -> None:
    """A form of any page may be sent here, and the browser adds the password; it also says whose page it is."""
    response = await gateway.anonymous.post("/", data=FORM, auth=("operator", gateway.token), headers=origin_headers)
    assert response.status_code == status, response.text


async def test_pages_of_the_gateway_itself_may_use_it(gateway: RunningGateway) -> None:
    """Older browsers send only the origin. Links from other sites change nothing."""
    password = ("operator", gateway.token)
    own = {"Origin": gateway.url}
    link = {"Sec-Fetch-Site": "cross-site"}
    assert (await gateway.anonymous.post("/", data=FORM, auth=password, headers=own)).status_code == 200
    assert (await gateway.anonymous.get("/functions", auth=password, headers=link)).status_code == 200


RANDOM = b'{"NumberOfBytes": 16}'


def sign_call(gateway: RunningGateway, operation: str, body: bytes, *, secret: str = "", **more: str) -> bytes:
    """A call like one of boto3, with unsigned headers in `more`."""
    target = {"X-Amz-Target": f"TrentService.{operation}", "Content-Type": "application/x-amz-json-1.1"}
    request = AWSRequest("POST", f"{gateway.url}/", data=body, headers=target)
    SigV4Auth(Credentials("bootstrap", secret or gateway.token), "kms", "eu-north-1").add_auth(request)
    host = {"Host": gateway.url.removeprefix("http://"), "Content-Length": str(len(body))}
    lines = [f"{name}: {value}\r\n" for name, value in {**host, **dict(request.headers.items()), **more}.items()]
    return f"POST / HTTP/1.1\r\n{''.join(lines)}\r\n".encode() + body


class Connection(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def exchange(self, request: bytes = b"") -> tuple[int, dict[str, str], bytes]:
        """The next response, after `request` is sent."""
        self.writer.write(request)
        first, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().rstrip().split("\r\n")
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        return int(first.split()[1]), headers, await self.reader.readexactly(int(headers["content-length"]))


@contextlib.asynccontextmanager
async def connected(gateway: RunningGateway) -> AsyncIterator[Connection]:
    host, _, port = gateway.url.removeprefix("http://").partition(":")
    connection = Connection(*await asyncio.open_connection(host, int(port)))
    with contextlib.closing(connection.writer):
        yield connection


async def send_request(gateway: RunningGateway, request: bytes) -> tuple[int, dict[str, str], bytes]:
    """The response to the only request of a connection."""
    async with connected(gateway) as connection:
        return await connection.exchange(request)


HEALTH = b"GET /health HTTP/1.1\r\nHost: localhost\r\n"


async def wait_until_received(gateway: RunningGateway) -> None:
    """Wait until the gateway has read everything sent before."""
    await send_request(gateway, HEALTH + b"\r\n")


@pytest.mark.parametrize(
    ("operation", "body", "secret", "status"),
    [
        ("ListKeys", b"{}", "", 200),
        ("DescribeKey", b"{}", "", 400),
        ("DescribeKey", b"{", "", 400),
        ("DescribeCloud", b"{}", "", 400),
        ("ListKeys", b"{}", "another", 403),
    ],
)
async def test_a_signed_call_gets_a_request_id_and_is_not_cached(
    gateway: RunningGateway, operation: str, body: bytes, secret: str, status: int
) -> None:
    code, headers, _ = await send_request(gateway, sign_call(gateway, operation, body, secret=secret))
    request_id = uuid.UUID(headers["x-amzn-requestid"])
    assert (str(request_id), request_id.version) == (headers["x-amzn-requestid"], 4)
    assert (code, headers["cache-control"]) == (status, "no-store")


@pytest.mark.parametrize(
    ("part", "replacement"),
    [
        (b"Content-Length: 2", b"Content-Length: +2"),
        (b"Content-Length: 2", b"Content-Length: 2\r\nContent-Length: 2"),
        (b"Content-Length: 2", b"Content-Length: 2\r\nTransfer-Encoding: chunked"),
        (b"Host: ", b"Host : "),
        (b"\r\nHost", b"\r\n Host"),
        (b"\r\nHost", b"\rHost"),
        (b"\r\nHost", b"\r\nX-Null: \0\r\nHost"),
        (b"\r\nHost", b"\r\nNothing\r\nHost"),
        (b"\r\nHost", b"\r\n: nameless\r\nHost"),
    ],
)
async def test_an_ambiguous_signed_call_is_rejected(gateway: RunningGateway, part: bytes, replacement: bytes) -> None:
    call = sign_call(gateway, "ListKeys", b"{}").replace(part, replacement, 1)
    status, _, _ = await send_request(gateway, call)
    assert status == 400


async def test_x_forwarded_for_of_an_untrusted_client_is_ignored(gateway: RunningGateway) -> None:
    """Policies ask for the address, and the trail has it: it is the connection's."""
    call = sign_call(gateway, "ListKeys", b"{}", **{"X-Forwarded-For": "203.0.113.9"})
    assert (await send_request(gateway, call))[0] == 200
    *_, recorded = await read_all(gateway.bus, "kms.calls")
    assert b'"sourceIPAddress":"127.0.0.1"' in (recorded.value or b"")


async def test_responses_to_pipelined_calls_are_in_order(
    gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = asyncio.Event()
    original = AwsEndpoint.dispatch

    async def late(self: AwsEndpoint, request: AwsRequest, read: Callable[[], Awaitable[bytes]]) -> object:
        await release.wait()
        return await original(self, request, read)

    monkeypatch.setattr(AwsEndpoint, "dispatch", late)
    random = sign_call(gateway, "GenerateRandom", RANDOM)
    last = sign_call(gateway, "GenerateRandom", RANDOM, Connection="close")
    async with connected(gateway) as connection:
        for sent in (random, sign_call(gateway, "ListKeys", b"{}") + last):
            connection.writer.write(sent)
            await wait_until_received(gateway)
        release.set()
        bodies = [await connection.exchange() for _ in range(3)]
        assert [b"Plaintext" in body for _, _, body in bodies] == [True, False, True]
        assert bodies[2][1]["connection"] == "close"
        assert await connection.reader.read() == b""


async def test_a_call_may_arrive_in_parts(gateway: RunningGateway) -> None:
    call = sign_call(gateway, "GenerateRandom", RANDOM)
    async with connected(gateway) as connection:
        for split_at in (3, 400, len(call) - len(RANDOM), len(call) - 1):
            connection.writer.write(call[:split_at])
            await wait_until_received(gateway)
            assert (await connection.exchange(call[split_at:]))[0] == 200
        assert (await connection.exchange(call))[0] == 200


@pytest.mark.slow
async def test_an_incomplete_body_times_out(gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signed_requests, "BODY_TIMEOUT_S", 0.05)
    async with connected(gateway) as connection:
        status, _, body = await connection.exchange(sign_call(gateway, "GenerateRandom", RANDOM)[:-1])
        assert (status, b"did not arrive within" in body) == (408, True)
        assert await connection.reader.read() == b""
