"""TLS at the gateway: certificates, their replacement, plain requests and limits on handshakes."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import io
import os
import random
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import boto3
import httpx
import pytest
import structlog
from botocore.config import Config
from botocore.exceptions import ClientError
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send
from tests.conftest import missing
from tests.framework.gateway.conftest import LateClock, RunningGateway, running
from tests.framework.gateway.test_auth import all_routes, example_path
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.catalog import Catalog
from sixfold.cli import deep_checks, doctor
from sixfold.files import system_file
from sixfold.gateway import guard, http_protocol
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.network.tls import authority, certificates, settings, trust
from sixfold_functions.shared.aws import gateway_client
from sixfold_functions.shared.root_key import sync

EVERYWHERE = "0.0.0.0"
DAY_S = 24 * 3600


class SetClock(clocks.SystemClock):
    ahead_s = 0.0

    def now(self) -> float:
        return super().now() + self.ahead_s


class OperatorFiles:
    """The files of `--tls-cert` and `--tls-key`, from a CA that Sixfold does not know."""

    def __init__(self, directory: Path) -> None:
        self.authority = authority.Authority(b"of the operator")
        self.certificate = directory / "cert.pem"
        self.key = directory / "key.pem"
        self.options = {"tls-cert": str(self.certificate), "tls-key": str(self.key)}

    def write(self, *hosts: str, age_days: int = 0, with_ca: bool = False) -> x509.Certificate:
        now = datetime.datetime.fromtimestamp(clocks.SystemClock().now() - age_days * DAY_S, datetime.UTC)
        key, [certificate] = self.authority.issue(hosts, now)
        self.certificate.write_bytes(authority.to_pem([certificate, *[self.authority.certificate] * with_ca]))
        form = serialization.PrivateFormat.PKCS8
        self.key.write_bytes(key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()))
        return certificate


def create_strict_context(ca_pem: bytes) -> ssl.SSLContext:
    """Verifies as Python 3.13 does by default."""
    context = ssl.create_default_context(cadata=ca_pem.decode())
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


def shake_hands(server: ssl.SSLContext, name: str, client: ssl.SSLContext | None = None) -> x509.Certificate:
    """Returns the certificate that `server` presents for `name`. Without `client`, it is not verified."""
    if client is None:
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = False
        client.verify_mode = ssl.CERT_NONE
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname=name), server.wrap_bio(up, down, server_side=True)
    for end in ends * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return x509.load_der_x509_certificate(ends[0].getpeercert(binary_form=True) or b"")


def open_certificates(data_dir: Path, options: dict[str, str], clock: clocks.Clock) -> certificates.ServerCertificates:
    return certificates.ServerCertificates(settings.read(options), data_dir, "https://127.0.0.1:6480", clock)


def create_client(gateway: RunningGateway, service: str, url: str = "") -> Any:
    client = boto3.client(
        service,
        endpoint_url=url or gateway.url,
        region_name="local",
        aws_access_key_id="bootstrap",
        aws_secret_access_key=gateway.token,
        verify=str(trust.get_ca_path(gateway.process.data_dir)),
        config=Config(proxies={}, retries={"total_max_attempts": 1}),
    )
    return contextlib.closing(client)


@pytest.mark.parametrize(
    ("options", "on_loopback", "beyond"),
    [({}, False, True), ({"tls": "on"}, True, True), ({"tls": "proxy"}, False, False)],
)
def test_beyond_loopback_there_is_tls_unless_a_proxy_terminates_it(
    options: dict[str, str], on_loopback: bool, beyond: bool
) -> None:
    tls = settings.read(options)
    assert {tls.is_enabled(address) for address in ("127.0.0.1", "127.8.8.8", "::1")} == {on_loopback}
    assert {tls.is_enabled(address) for address in (EVERYWHERE, "::", "192.0.2.7", "2001:db8::7")} == {beyond}
    assert settings.read(tls.to_options()) == tls


@pytest.mark.parametrize(
    "options", [{"tls": "off"}, {"tls-cert": "c"}, {"tls-key": "k"}, {"tls": "proxy", "tls-cert": "c", "tls-key": "k"}]
)
def test_contradicting_options_are_rejected(options: dict[str, str]) -> None:
    with pytest.raises(errors.UsageError, match="--tls"):
        settings.read(options)


def test_a_generated_certificate_covers_the_gateways_names_and_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(settings.NAMES, "Build.example, 203.0.113.9")
    monkeypatch.setenv(settings.PUBLIC_URL, "https://git.example")
    clock = SetClock()
    server = open_certificates(tmp_path, {}, clock)
    ca_pem = trust.get_ca_path(tmp_path).read_bytes()
    client = create_strict_context(ca_pem)
    context = server.get_context("::ffff:192.0.2.7")
    for name in ("localhost", "127.0.0.1", "::1", "build.example", "git.example", "203.0.113.9", "192.0.2.7"):
        shake_hands(context, name, client)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(context, "evil.example", client)
    for day in (*range(0, 200, 7), 4000, 0):  # at the end, a wrong clock is corrected
        clock.ahead_s = day * DAY_S
        server.refresh()
        certificate = shake_hands(server.get_context("192.0.2.7"), "localhost")
        assert not list(certificates.find_expiry_problems([certificate], clock.now()))
    open_certificates(tmp_path, {}, clock)
    assert trust.get_ca_path(tmp_path).read_bytes() == ca_pem


def test_local_clients_verify_a_gateway_whose_certificate_has_another_name(tmp_path: Path) -> None:
    files = OperatorFiles(tmp_path)
    certificate = files.write("build.example")
    server = open_certificates(tmp_path, files.options, SetClock())
    shake_hands(server.get_context("127.0.0.1"), "127.0.0.1", trust.create_context("https://127.0.0.1:1", tmp_path))
    for address, name in (("127.0.0.1", "build.example"), ("192.0.2.7", "build.example"), ("192.0.2.7", "192.0.2.7")):
        assert shake_hands(server.get_context(address), name) == certificate


def test_programs_behind_an_agent_verify_a_gateway_whose_certificate_has_another_name(tmp_path: Path) -> None:
    files = OperatorFiles(tmp_path)
    files.write("build.example")
    server = open_certificates(tmp_path, files.options, SetClock())
    client = create_strict_context(trust.get_ca_path(tmp_path).read_bytes())
    shake_hands(server.get_context("192.0.2.7"), "localhost", client)
    certificate = files.write("build.example", "localhost")
    server.refresh()
    assert shake_hands(server.get_context("192.0.2.7"), "localhost") == certificate


def iter_damaged(content: bytes, rng: random.Random) -> Iterator[bytes]:
    """Yields prefixes of a PEM file, and copies with another character."""
    yield from (content[:size] for size in range(0, len(content), 29))
    for position in rng.sample(range(len(content)), 30):
        yield content[:position] + bytes([content[position] ^ 1 << rng.randrange(8)]) + content[position + 1 :]


def test_a_certificate_without_its_chain_does_not_replace_one_with_it(tmp_path: Path) -> None:
    """As when a renewal copies certbot's cert.pem instead of fullchain.pem."""
    files = OperatorFiles(tmp_path)
    previous = files.write("build.example", with_ca=True)
    server = open_certificates(tmp_path, files.options, SetClock())
    files.write("build.example")
    with structlog.testing.capture_logs() as logs:
        server.refresh()
    assert "only the gateway's own" in logs[0]["error"]
    assert shake_hands(server.get_context("192.0.2.7"), "build.example") == previous


def test_the_secret_of_the_ca_is_not_taken_for_another_state_file(tmp_path: Path) -> None:
    authority.open_authority(tmp_path)
    assert not list(deep_checks.check_state_files(tmp_path, Catalog(())))


@pytest.mark.slow
def test_a_damaged_or_half_written_pair_never_replaces_a_working_one(tmp_path: Path) -> None:
    """If the damage leaves a pair that works, it may be loaded. Otherwise the previous one stays, and an error is logged."""
    files = OperatorFiles(tmp_path)
    files.write("build.example", with_ca=True)
    server = open_certificates(tmp_path, files.options, SetClock())
    client = create_strict_context(authority.to_pem([files.authority.certificate]))
    old_pair = {path: path.read_bytes() for path in (files.certificate, files.key)}
    files.write("build.example", age_days=100, with_ca=True)
    expired_pair = {path: path.read_bytes() for path in old_pair}
    new_certificate = files.write("build.example", with_ca=True)
    new_pair = {path: path.read_bytes() for path in old_pair}
    pairs = [expired_pair, *({**new_pair, path: content} for path, content in old_pair.items())]
    rng = random.Random(1)
    pairs += [{**new_pair, path: damaged} for path in new_pair for damaged in iter_damaged(new_pair[path], rng)]

    def replace(pair: dict[Path, bytes]) -> list[str]:
        for path, content in pair.items():
            path.write_bytes(content)
        with structlog.testing.capture_logs() as logs:
            server.refresh()
            server.refresh()
        return [entry["action"] for entry in logs]

    for pair in pairs:
        replace(old_pair)
        previous = shake_hands(server.get_context("192.0.2.7"), "build.example")
        actions = replace(pair)
        current = shake_hands(server.get_context("192.0.2.7"), "build.example", client)
        assert actions == ["tls.reload_failed" if current == previous else "tls.reloaded"]
    replace(new_pair)
    files.key.unlink()
    assert replace({}) == ["tls.reload_failed"]
    assert shake_hands(server.get_context("192.0.2.7"), "build.example", client) == new_certificate


@pytest.mark.slow
async def test_a_running_gateway_loads_a_new_certificate_and_its_clients_follow(tmp_path: Path) -> None:
    """The certificate covers 127.0.0.1, and nothing on this machine knows its CA."""
    files = OperatorFiles(tmp_path)
    data_dir = tmp_path / "data"
    files.write("127.0.0.1")
    async with running(data_dir, options=files.options) as gateway:
        system_file.write(data_dir, system_file.System(pid=1, bus_url="embedded:", gateway_url=gateway.url))
        assert (await gateway.operator.get("/functions")).status_code == 200
        certificate = files.write("127.0.0.1")
        address = ("127.0.0.1", urlsplit(gateway.url).port or 0)

        async def is_served() -> bool:
            pem = await asyncio.to_thread(ssl.get_server_certificate, address)
            return x509.load_pem_x509_certificate(pem.encode()) == certificate

        await eventually(is_served, "the new certificate is served")
        assert (await gateway_client.call(data_dir, "iam", "list_users"))["Users"] == []
        trust.get_bundle_path(data_dir).unlink()
        with pytest.raises(errors.SixfoldError, match="CERTIFICATE_VERIFY_FAILED"):
            await gateway_client.call(data_dir, "iam", "list_users")


@pytest.mark.parametrize(("age_days", "warnings"), [(0, []), (68, []), (70, [True]), (91, [False]), (-2, [False])])
def test_doctor_reports_a_certificate_that_expires(tmp_path: Path, age_days: int, warnings: list[bool]) -> None:
    """Also if it is only served, and a damaged file has replaced it."""
    files = OperatorFiles(tmp_path)
    files.write("build.example", age_days=age_days)
    open_certificates(tmp_path, files.options, SetClock())
    paths = {"tls_certificate_file": str(files.certificate), "tls_key_file": str(files.key)}
    system_file.write(tmp_path, system_file.System(pid=os.getpid(), bus_url="", gateway_url="", **paths))  # type: ignore[arg-type]
    assert [problem.is_warning for problem in doctor.check_certificates(tmp_path, SetClock())] == warnings
    files.certificate.write_bytes(b"")
    assert [problem.is_warning for problem in doctor.check_certificates(tmp_path, SetClock())] == [False, *warnings]


async def test_no_route_but_the_health_check_accepts_plain_http(tmp_path: Path) -> None:
    async with running(tmp_path, host=EVERYWHERE) as gateway:
        url = gateway.url.replace("https:", "http:")
        credential = {"Authorization": f"Bearer {gateway.token}", "X-Forwarded-Proto": "https"}
        async with httpx.AsyncClient(base_url=url, trust_env=False) as plain:
            assert (await plain.get("/health")).status_code == 200
            for route in all_routes(gateway):
                for method in set(route.methods) - {"HEAD"}:
                    response = await plain.request(method, example_path(route), headers=credential)
                    assert (response.status_code, "use https://" in response.text) == (400, True), route.path
        with create_client(gateway, "kms", url) as kms, pytest.raises(ClientError, match="use https://"):
            await asyncio.to_thread(kms.list_keys)
        with create_client(gateway, "kms") as kms:
            assert (await asyncio.to_thread(kms.list_keys))["Keys"] == []


async def test_boto3_uploads_over_tls_as_it_does_to_s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Over TLS it signs no body, and sends it in chunks. The largest part of an upload must fit."""
    content = random.Random(1).randbytes(8 << 20)
    bodies = list[bytes]()

    async def store(_guard: object, scope: Scope, receive: Receive, send: Send) -> None:
        bodies.append(await Request(scope, receive).body())
        await Response()(scope, receive, send)

    monkeypatch.setattr(guard.Guard, "__call__", store)
    async with running(tmp_path, options={"tls": "on"}) as gateway:
        [bucket] = [route.path.split("/")[1] for route in all_routes(gateway) if route.path.endswith("{run}/{name}")]
        with create_client(gateway, "s3") as s3:
            for body in (content, b""):
                await asyncio.to_thread(s3.put_object, Bucket=bucket, Key="run/name", Body=io.BytesIO(body))
    assert bodies == [content, b""]


async def is_closed(reader: asyncio.StreamReader) -> bool:
    async with asyncio.timeout(5 * TIMEOUT_FACTOR):
        with contextlib.suppress(ConnectionError):
            await reader.read()
    return True


@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01\x02\x00\x01"], ids=["nothing", "half a hello"])
async def test_handshakes_have_the_limits_of_unauthenticated_connections(
    tmp_path: Path, clock: LateClock, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(http_protocol, "UNAUTHENTICATED_CONNECTIONS_MAX", 4)
    async with running(tmp_path, clock, options={"tls": "on"}) as gateway, contextlib.AsyncExitStack() as stack:
        readers = []
        for _ in range(12):
            reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(gateway.url).port)
            stack.callback(writer.close)
            writer.write(sent)
            readers.append(reader)
            assert (await gateway.operator.get("/health")).status_code == 200
        assert all([await is_closed(reader) for reader in readers[:8]])
        clock.ahead_s += http_protocol.HEADER_TIMEOUT_S + 1
        assert all([await is_closed(reader) for reader in readers[8:]])


async def test_a_zone_verifies_the_home_zone_by_the_zones_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret_file = tmp_path / "secret"
    monkeypatch.setenv(zones.SECRET_FILE, str(secret_file))
    monkeypatch.setenv("NO_PROXY", "*")
    zones.prepare()
    async with running(tmp_path / "home", host=EVERYWHERE) as gateway:
        monkeypatch.setenv(zones.HOME_URL, gateway.url)
        async with sync.open_client(tmp_path / "b") as home:
            assert (await home.get("/health")).status_code == 200
        secret_file.write_text("another secret " * 3)
        async with sync.open_client(tmp_path / "b") as home:
            with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
                await home.get("/health")


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", socket.gethostname()], ids=range(3))
async def test_curl_verifies_the_generated_certificate(tmp_path: Path, host: str) -> None:
    if shutil.which("curl") is None:
        missing("curl")
    async with running(tmp_path, host=EVERYWHERE) as gateway:
        port = urlsplit(gateway.url).port
        command = ["curl", "--fail", "--silent", "--noproxy", "*", f"https://{host}:{port}/health"]
        command += ["--resolve", f"{socket.gethostname()}:{port}:127.0.0.1"]
        for options, code in ((["--cacert", str(trust.get_ca_path(tmp_path))], 0), ([], 60)):
            result = await asyncio.to_thread(subprocess.run, [*command, *options], capture_output=True)
            assert result.returncode == code
