"""The files and the server through which programs find an instance's role, without a gateway."""

from __future__ import annotations

import contextlib
import os
import pwd
import queue
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import pytest
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.machine import platform
from sixfold_functions.deploy.agent import agent, credentials_endpoint, role_files
from sixfold_functions.deploy.agent.gateway_client import RejectedError, UnauthenticatedError, UnreachableError
from sixfold_functions.deploy.agent.settings import Settings
from sixfold_functions.iam import policy_check

ENDPOINT = role_files.Endpoint(1, "token")


@contextlib.contextmanager
def run_server(fetch: Callable[[], bytes], now: Callable[[], float], *users: str) -> Iterator[role_files.Endpoint]:
    server = credentials_endpoint.CredentialsServer(0, fetch, mock.Mock(), now, users)
    thread = threading.Thread(target=server.serve)
    thread.start()
    try:
        yield server.endpoint
    finally:
        server.close()
        thread.join()


def get(endpoint: role_files.Endpoint) -> httpx.Response:
    url = f"http://127.0.0.1:{endpoint.port}/credentials"
    return httpx.get(url, headers={"Authorization": endpoint.token}, trust_env=False, timeout=HANG_TIMEOUT_S)


def test_credentials_are_reused_for_ten_seconds_and_failures_are_not() -> None:
    fetch = mock.Mock(side_effect=[b"1", UnreachableError("away"), b"2", b"3"])
    now = mock.Mock()
    with run_server(fetch, now) as endpoint:
        for now.return_value, expected in ((100, "1"), (109, "1"), (110, "away"), (110, "2"), (50, "3")):
            response = get(endpoint)
            assert (response.text if response.is_success else response.json()["message"]) == expected


CREDENTIALS = b'{"Expiration": "1970-01-01T01:00:00Z"}'


@pytest.mark.parametrize(
    ("error", "statuses"),
    [
        (UnreachableError("away"), [200, 200, 200, 503]),
        (UnauthenticatedError("unknown key"), [200, 503, 503, 503]),
        (RejectedError("no profile"), [200, 403, 503, 503]),
    ],
)
def test_the_last_credentials_are_returned_until_they_expire_or_a_gateway_denies_them(
    error: Exception, statuses: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials_endpoint, "REFRESH_WAIT_S", HANG_TIMEOUT_S)
    fetch = mock.Mock(side_effect=[CREDENTIALS, error, UnreachableError("away"), UnreachableError("away")])
    now = mock.Mock()
    with run_server(fetch, now) as endpoint:
        for now.return_value, status in zip((0, 20, 3599, 3600), statuses, strict=True):
            assert get(endpoint).status_code == status


def test_a_request_does_not_wait_for_a_silent_gateway_while_credentials_are_valid(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(credentials_endpoint, "REFRESH_WAIT_S", 0.0)
    responses: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    responses.put(CREDENTIALS)
    now = mock.Mock()
    with run_server(responses.get, now) as endpoint:
        for now.return_value in (0, 20, 40):
            assert get(endpoint).content == CREDENTIALS
        responses.put(b"")


def test_idle_connections_do_not_block_the_role() -> None:
    with run_server(lambda: b"1", lambda: 0) as endpoint, contextlib.ExitStack() as stack:
        connections = [
            stack.enter_context(socket.create_connection(("127.0.0.1", endpoint.port), HANG_TIMEOUT_S))
            for _ in range(credentials_endpoint.CONNECTIONS_MAX + 1)
        ]
        assert get(endpoint).text == "1"
        assert connections[0].recv(1) == b""


def test_a_user_has_the_role_from_its_creation_to_its_deletion(monkeypatch: pytest.MonkeyPatch) -> None:
    accounts: dict[str, pwd.struct_passwd] = {}
    monkeypatch.setattr(pwd, "getpwnam", accounts.__getitem__)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)  # the agent is another user than this client
    with run_server(lambda: b"1", lambda: 0, "late") as endpoint:
        assert "--role-user" in get(endpoint).json()["message"]
        accounts["late"] = pwd.getpwuid(os.getuid())
        assert get(endpoint).text == "1"
        del accounts["late"]
        assert get(endpoint).status_code == 403


@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])  # Java connects in the second way
def test_the_user_of_a_connection_is_known_only_while_it_is_open(host: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection((host, listener.getsockname()[1])):
            connection, _ = listener.accept()
            assert platform.find_tcp_peer_uid(connection) == os.geteuid()
        with connection, pytest.raises(OSError, match="no open socket"):
            platform.find_tcp_peer_uid(connection)


def build_settings(directory: Path, **changes: Any) -> Settings:
    return Settings("i-1", "http://gateway", str(directory), "unused", "unused", root=str(directory))._replace(
        **changes
    )


@pytest.mark.parametrize(
    ("option", "machine", "expected"),
    [("", "", "local"), ("", "AWS_DEFAULT_REGION=eu-west-1", "eu-west-1"), ("us-east-1", "AWS_REGION=a", "us-east-1")],
)
def test_the_region_is_that_of_the_agent_or_the_machine(
    tmp_path: Path, option: str, machine: str, expected: str
) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "environment").write_text(machine)
    environment = role_files.RoleFiles(build_settings(tmp_path, region=option), ENDPOINT).build_environment(None)
    assert environment["AWS_REGION"] == environment["AWS_DEFAULT_REGION"] == expected


def test_the_ca_bundle_trusts_the_gateway_and_what_the_machine_trusts(tmp_path: Path) -> None:
    machine_bundle = ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"
    (tmp_path / "ca.pem").write_text("the gateway's")
    files = role_files.RoleFiles(build_settings(tmp_path, gateway="https://a", ca_file=f"{tmp_path}/ca.pem"), ENDPOINT)
    files.reset()
    files.update()
    bundle = Path(files.build_environment(None)["AWS_CA_BUNDLE"]).read_bytes()
    assert bundle == b"the gateway's\n" + Path(machine_bundle).read_bytes()


@pytest.mark.parametrize("changes", [{"region": "US East"}, {"role_users": ("a,b",)}, {"role_users": ("../a",)}])
def test_an_invalid_region_or_user_is_rejected(tmp_path: Path, changes: dict[str, Any]) -> None:
    with pytest.raises(agent.StartError, match="expected"):
        agent.check_settings(build_settings(tmp_path, **changes))


def test_the_role_has_an_endpoint_for_each_service_of_the_gateway() -> None:
    assert role_files.SERVICES == policy_check.SERVICES
