"""Limits for unauthenticated clients, host names, and requests from other sites."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import logging
import os
import re
import socket
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import structlog
from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from starlette.responses import Response
from tests.framework.cli.commands import Sixfold
from tests.framework.gateway.conftest import LateClock, RunningGateway, running
from tests.framework.gateway.test_auth import HEALTH, connected, send_request, sign_call, wait_until_received
from tests.support.records import read_all
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import eventually

from sixfold.files import system_file
from sixfold.gateway import http_protocol, server, signed_requests
from sixfold.gateway.host_names import HostNames
from sixfold.network import credentials
from sixfold_functions.shared.aws import endpoint

ASSUME = b"Action=AssumeRoleWithWebIdentity&Version=2011-06-15"
POST = b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-www-form-urlencoded\r\n"
SOON_S = 5.0


@pytest.mark.parametrize(
    ("sent", "response_count", "after_s"),
    [
        (b"", 0, 10),
        (HEALTH, 0, 10),
        (HEALTH + b"\r\n" + HEALTH, 1, 10),
        (HEALTH + b"Content-Length: 9\r\n\r\nhalf", 1, 30),
        (POST + b"Content-Length: 99\r\n\r\n" + ASSUME, 0, 60),
    ],
    ids=["nothing", "half a head", "half the next head", "half a body after its response", "half a body"],
)
async def test_a_connection_whose_request_does_not_come_is_closed(
    gateway: RunningGateway, clock: LateClock, sent: bytes, response_count: int, after_s: float
) -> None:
    async with connected(gateway) as connection:
        connection.writer.write(sent)
        for _ in range(response_count):
            await connection.exchange()
        # A byte more now and then keeps no connection open.
        await wait_until_received(gateway)
        connection.writer.write(b"x" if sent else b"")
        await wait_until_received(gateway)
        clock.ahead_s += after_s + 1
        async with asyncio.timeout(SOON_S * TIMEOUT_FACTOR):
            with contextlib.suppress(ConnectionError):
                await connection.reader.read()


async def test_an_unsigned_body_times_out(gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "BODY_TIMEOUT_S", 0.05)
    async with asyncio.timeout(SOON_S * TIMEOUT_FACTOR):
        status, _, body = await send_request(gateway, POST + b"Content-Length: 99\r\n\r\n" + ASSUME)
    assert (status, b"<Code>RequestTimeout</Code>" in body) == (408, True)


async def test_a_connection_with_many_pipelined_requests_is_closed_after_the_first_responses(
    gateway: RunningGateway,
) -> None:
    async with connected(gateway) as connection:
        connection.writer.write((HEALTH + b"\r\n") * 7)
        responses = [await connection.exchange() for _ in range(5)]
        assert [(status, headers.get("connection")) for status, headers, _ in responses[3:]] == [
            (200, None),
            (200, "close"),
        ]


async def test_trailers_have_the_limit_of_headers(gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_protocol, "_HEAD_BYTES_MAX", 200)
    async with connected(gateway) as connection:
        assert (await connection.exchange(HEALTH + b"Transfer-Encoding: chunked\r\n\r\n0\r\n"))[0] == 200
        connection.writer.write(b"name: " + b"x" * 200 + b"\r\n")
        await wait_until_received(gateway)
        with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
            await connection.exchange(b"\r\n" + HEALTH + b"\r\n")


async def test_the_bodies_of_webhooks_have_a_memory_limit(
    gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(signed_requests, "BUFFERED_BYTES_MAX", 10)
    responses = [await gateway.anonymous.post("/pipeline/connections/web", content=bytes(size)) for size in (11, 10)]
    assert [response.status_code for response in responses] == [503, 401]


@pytest.fixture
def connections_max(monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 16)
    monkeypatch.setattr(http_protocol, "UNAUTHENTICATED_CONNECTIONS_MAX", 4)
    return 16


async def test_unauthenticated_clients_cannot_take_all_connections(
    connections_max: int, gateway: RunningGateway
) -> None:
    health_request = HEALTH + f"Authorization: Bearer {gateway.token}\r\n\r\n".encode()
    call = sign_call(gateway, "ListKeys", b"{}")
    async with contextlib.AsyncExitStack() as stack:
        authenticated = [
            (await stack.enter_async_context(connected(gateway)), request) for request in (health_request, call)
        ]
        for connection, request in authenticated:
            assert (await connection.exchange(request))[0] == 200
        for _ in range(connections_max):
            await stack.enter_async_context(connected(gateway))
        assert (await gateway.operator.get("/functions")).status_code == 200
        for connection, request in authenticated:
            assert (await connection.exchange(request))[0] == 200
        assert (await send_request(gateway, call))[0] == 200


async def test_the_sender_of_a_presigned_url_counts_as_unauthenticated(
    connections_max: int, gateway: RunningGateway
) -> None:
    """The URL may come from a log. Its request counts as what it was, a GET."""
    request = AWSRequest("GET", f"{gateway.url}/?Action=GetCallerIdentity&Version=2011-06-15")
    SigV4QueryAuth(Credentials("bootstrap", gateway.token), "sts", "local").add_auth(request)
    host, _, query = request.url.removeprefix("http://").partition("/")
    async with connected(gateway) as connection, contextlib.AsyncExitStack() as stack:
        assert (await connection.exchange(f"GET /{query} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()))[0] == 200
        assert 'method="GET",process="gateway",status="200"' in (await gateway.operator.get("/metrics")).text
        for _ in range(connections_max):
            await stack.enter_async_context(connected(gateway))
        await wait_until_received(gateway)
        with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
            await connection.exchange(HEALTH + b"\r\n")


async def test_large_unauthenticated_bodies_do_not_block_signed_calls(
    gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Anyone can name an access key and sign wrongly, which shows at the body's end only: the largest body gives way."""
    monkeypatch.setattr(signed_requests, "BUFFERED_BYTES_MAX", 10_000)
    async with contextlib.AsyncExitStack() as stack:
        attackers = [await stack.enter_async_context(connected(gateway)) for _ in range(3)]
        for attacker in attackers:
            attacker.writer.write(sign_call(gateway, "ListKeys", b" " * 3_333, secret="another")[:-1])
            await wait_until_received(gateway)
        # A header that the short way leaves to the app: the body is held until its signature is checked.
        call = sign_call(gateway, "ListKeys", b"{}" + b" " * 98, **{"X-Forwarded-For": "127.0.0.1"})
        assert (await send_request(gateway, call))[0] == 200
        assert (await attackers[0].exchange())[0] == 503


async def test_aborted_or_malformed_requests_are_not_logged(
    gateway: RunningGateway, caplog: pytest.LogCaptureFixture
) -> None:
    async def traces() -> bool:
        return bool(logged) or bool(await read_all(gateway.bus, "iam.calls"))

    with structlog.testing.capture_logs() as logged, caplog.at_level(logging.WARNING):
        webhook = POST.replace(b"/", b"/pipeline/connections/web", 1) + b"Content-Length: 99\r\n\r\n"
        for sent in (b"nonsense\r\n\r\n", webhook, POST + b"Content-Length: 99\r\n\r\n" + ASSUME):
            async with connected(gateway) as connection:
                connection.writer.write(sent)
                await wait_until_received(gateway)
        await eventually(traces, "the call that broke off is recorded")
    assert [log_entry["event"] for log_entry in logged] + caplog.messages == []


@pytest.mark.parametrize("origin_headers", [{"Origin": "https://evil.example"}, {"Sec-Fetch-Site": "cross-site"}])
async def test_a_page_of_another_site_calls_nothing(gateway: RunningGateway, origin_headers: dict[str, str]) -> None:
    """A plain form needs no leave of ours to be sent, so the call is rejected before it is looked at."""
    form = {"Action": "AssumeRoleWithWebIdentity", "Version": "2011-06-15"}
    response = await gateway.anonymous.post("/", data=form, headers=origin_headers)
    assert (response.status_code, await read_all(gateway.bus, "iam.calls")) == (403, [])


@pytest.fixture
def extra_host_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SIXFOLD_GATEWAY_NAMES", "sixfold.example, functions")


async def test_the_gateway_accepts_only_its_own_host_names(extra_host_names: None, gateway: RunningGateway) -> None:
    own = ["localhost", "LOCALHOST.:1", "a.localhost", "127.0.0.1", "127.8.8.8:80", "[::1]:6480", socket.gethostname()]
    for host in (*own, "sixfold.example:443", "functions:6480"):
        assert (await gateway.anonymous.get("/health", headers={"Host": host})).status_code == 200, host
    for host in ("evil.example", "evil.example:6480", "127.0.0.1.evil.example", "192.0.2.7", "[2001:db8::7]:6480"):
        for client in (gateway.anonymous, gateway.operator):
            response = await client.get("/health", headers={"Host": host})
            assert response.status_code == 421, host
            assert "SIXFOLD_GATEWAY_NAMES" in response.json()["detail"]
    elsewhere = gateway._replace(url="http://evil.example:6480")
    status, _, body = await send_request(gateway, sign_call(elsewhere, "ListKeys", b"{}"))
    assert (status, b"SIXFOLD_GATEWAY_NAMES" in body) == (421, True)


async def test_a_request_without_a_host_is_served(gateway: RunningGateway) -> None:
    """Health checks of proxies may use HTTP/1.0."""
    assert (await send_request(gateway, b"GET /health HTTP/1.0\r\n\r\n"))[0] == 200


@pytest.fixture
def tls_flags(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each AWS call, whether it counts as sent over TLS."""
    flags: list[bool] = []
    original = endpoint.AwsEndpoint.dispatch

    async def record_call(
        self: endpoint.AwsEndpoint, request: endpoint.AwsRequest, read: Callable[[], Awaitable[bytes]]
    ) -> Response:
        flags.append(request.is_tls)
        return await original(self, request, read)

    monkeypatch.setattr(endpoint.AwsEndpoint, "dispatch", record_call)
    return flags


@pytest.mark.parametrize("proxies", ["", "203.0.113.9", "127.0.0.1"])
async def test_only_a_trusted_proxy_can_report_tls(
    proxies: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tls_flags: list[bool]
) -> None:
    """Policies ask for it (aws:SecureTransport), so nobody else may choose it by a header."""
    if proxies:
        monkeypatch.setenv(server.PROXIES, proxies)
    async with running(tmp_path) as gateway:
        for more in ({}, {"X-Forwarded-Proto": "https"}, {"X-Forwarded-Proto": "http"}, {"Forwarded": "proto=https"}):
            assert (await send_request(gateway, sign_call(gateway, "ListKeys", b"{}", **more)))[0] == 200
    assert tls_flags == [False, proxies == "127.0.0.1", False, False]


@pytest.mark.parametrize(
    ("name", "host"),
    [
        ("gw.example.com.", "gw.example.com:6480"),
        ("GW.example.com", "gw.example.com.:6480"),
        ("2001:0db8:0:0:0:0:0:7", "[2001:db8::7]:6480"),
        ("2001:db8::7", "[2001:0db8:0:0:0:0:0:7]"),
        ("bücher.example", "xn--bcher-kva.example"),
    ],
)
def test_an_added_name_is_accepted_in_each_spelling(name: str, host: str) -> None:
    assert HostNames({"SIXFOLD_GATEWAY_NAMES": name}, "http://127.0.0.1:6480").has(host, "10.0.0.5")
    assert not HostNames({}, "http://127.0.0.1:6480").has(host, "10.0.0.5")


def test_a_connections_own_address_is_a_name_of_the_gateway() -> None:
    names = HostNames({}, "http://127.0.0.1:6480")
    assert names.has("192.0.2.7:6480", "192.0.2.7")
    assert names.has("192.0.2.7:6480", "::ffff:192.0.2.7")
    assert names.has("[2001:db8:0::7]:6480", "2001:db8::7")
    assert names.has("0.0.0.0:6480", "127.0.0.1")
    assert not names.has("192.0.2.8:6480", "192.0.2.7")
    assert not names.has("", "127.0.0.1")
    assert not names.has("[", "127.0.0.1")


async def test_another_server_on_the_gateways_port_gets_no_secret(tmp_path: Path) -> None:
    """Neither from commands nor from git, which sign what they send."""
    sixfold = Sixfold(tmp_path / "data")
    directory = tmp_path / "work"
    heads = list[str]()
    secret = credentials.read_token(credentials.bootstrap(sixfold.data_dir))

    async def reject(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Request a password from everybody."""
        heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
        challenge = b'WWW-Authenticate: Basic realm="sixfold"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n'
        writer.write(b"HTTP/1.1 401 Unauthorized\r\n" + challenge)
        writer.close()

    async with await asyncio.start_server(reject, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        system_file.write(sixfold.data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=url))
        await asyncio.to_thread(subprocess.run, ["git", "init", "--quiet", str(directory)], check=True)
        await asyncio.to_thread(sixfold.run_ok, "git", "setup", str(directory), "--remote", "web")
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "GIT_TERMINAL_PROMPT": "0"}
        for line in ("top --once", "iam users list", "schemas register --registry embedded:"):
            heads.append(line)
            assert (await asyncio.to_thread(sixfold.run, *line.split())).returncode, line
            assert "authorization: " in heads[-1].lower(), f"{line} did not sign in"
        heads.append("git")
        fetch = ["git", "-C", str(directory), "ls-remote", "sixfold"]
        assert (await asyncio.to_thread(subprocess.run, fetch, env=environment, capture_output=True)).returncode
        assert "authorization: " in heads[-1].lower(), "git did not sign in"
    basic = [base64.b64decode(text).decode() for text in re.findall("Basic (.*)", "\n".join(heads))]
    assert [text for text in (*heads, *basic) if secret in text] == []
