"""An agent uses any gateway that responds, and remembers those of all zones."""

from __future__ import annotations

import contextlib
import http.server
import json
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from sixfold.machine import clock as clocks
from sixfold.network.tls import certificates, trust
from sixfold.network.tls.settings import TlsSettings
from sixfold_functions.deploy.agent import agent, gateways, role_files
from sixfold_functions.deploy.agent.gateway_client import (
    Connection,
    GatewayError,
    RejectedError,
    UnauthenticatedError,
    UnreachableError,
)
from sixfold_functions.deploy.agent.settings import Settings


@contextlib.contextmanager
def serve(status: int, context: ssl.SSLContext | None = None) -> Iterator[str]:
    """Yields the URL of a server that responds with `status`, and with the request's Host as the body."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response_only(status)
            self.end_headers()
            self.wfile.write(self.headers["Host"].encode())

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        if context:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"{'https' if context else 'http'}://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def build_settings(directory: Path, gateway: str, *zone_urls: str) -> Settings:
    (directory / "token").write_text("token")
    (directory / gateways.FILE).write_text(json.dumps({gateway: [zone_urls, False]}))
    return Settings("i-1", gateway, str(directory), str(directory / "token"), "unused", root=str(directory))


def test_a_request_passes_gateways_that_are_down_or_unavailable(tmp_path: Path) -> None:
    with serve(503) as unavailable, serve(200) as working:
        settings = build_settings(tmp_path, "http://127.0.0.1:1", "http://[invalid", unavailable, working)
        assert f"http://{Connection(settings).fetch_credentials().decode()}" == working


@pytest.mark.parametrize(
    ("status", "expected"),
    [(503, UnreachableError), (401, UnauthenticatedError), (429, UnauthenticatedError), (404, RejectedError)],
)
def test_a_denial_is_final_and_differs_from_an_outage(tmp_path: Path, status: int, expected: type[Exception]) -> None:
    with serve(status) as first, serve(503 if status == 503 else 200) as second:
        with pytest.raises(GatewayError, match=f"responded with {status}") as raised:
            Connection(build_settings(tmp_path, first, second, "http://127.0.0.1:1")).fetch_credentials()
        assert raised.type is expected


def test_each_address_of_a_name_is_tried_and_one_that_has_failed_last(monkeypatch: pytest.MonkeyPatch) -> None:
    connector = gateways.Connector()

    def list_reached(port: int) -> list[str]:
        hosts = []
        with contextlib.suppress(ConnectionError):
            for _, connection in connector.connect_each([f"http://common.test:{port}"], 60):
                with connection:
                    hosts.append(connection.getpeername()[0])
                    assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        return hosts

    def resolve(name: str, port: int, *_: object, **__: object) -> list[tuple[object, ...]]:
        hosts = ["127.0.0.2", "127.0.0.1"] if name == "common.test" else [name]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port)) for host in hosts]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        assert list_reached(port) == ["127.0.0.1"]
        with socket.create_server(("127.0.0.2", port)):
            assert list_reached(port) == ["127.0.0.1", "127.0.0.2"]


def test_gateways_of_another_system_or_from_a_damaged_file_are_not_used(tmp_path: Path) -> None:
    settings = build_settings(tmp_path, "https://a", "https://b")
    assert gateways.read_zone_gateways(settings).urls == ["https://b"]
    assert gateways.read_zone_gateways(settings._replace(gateway="https://other")).urls == []
    (tmp_path / gateways.FILE).write_text('{"https://a": [')
    assert gateways.read_zone_gateways(settings).urls == []


@pytest.mark.parametrize("is_trusted", [True, False])
def test_programs_get_the_agents_port_only_if_they_would_trust_the_certificate(
    tmp_path: Path, is_trusted: bool
) -> None:
    server = certificates.ServerCertificates(TlsSettings(), tmp_path, "https://127.0.0.1:1", clocks.SystemClock())
    log = mock.Mock()
    with serve(200, server.get_context("127.0.0.1")) as url:
        ca_file = str(trust.get_ca_path(tmp_path)) if is_trusted else ""
        settings = build_settings(tmp_path, url)._replace(ca_file=ca_file)
        agent.Agent(settings, log=log, ready=mock.Mock())._store_gateways(["https://127.0.0.2", "http://127.0.0.3"])
    assert gateways.read_zone_gateways(settings).urls == ["https://127.0.0.2"]
    environment = role_files.RoleFiles(settings, role_files.Endpoint(7, "token")).build_environment(None)
    assert environment["AWS_ENDPOINT_URL_KMS"] == ("https://localhost:7" if is_trusted else url)
    assert log.called != is_trusted
