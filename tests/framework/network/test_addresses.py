"""An address is checked where it is parsed, and a name is reachable if one of its addresses is."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from sixfold import errors
from sixfold.bus import open_bus
from sixfold.bus.kafka.client import aiokafka_internals, client_lifecycle
from sixfold.bus.kafka.client import settings as kafka_settings
from sixfold.network.tls import settings as tls_settings
from sixfold.schema_registry import settings as registry_settings
from sixfold.supervisor.listener import open_listener
from sixfold_functions.deploy.entries import Alarm
from sixfold_functions.deploy.task import alarms
from sixfold_functions.iam.directory import find_issuer_url_problem
from sixfold_functions.mysql.engine import engine
from sixfold_functions.pipeline.connections import connection as connections

NEVER_S = 3600.0
ALARM = Alarm(name="a", state="OK", reason="", state_time=0)
OUTCOMES = {
    "refused": ConnectionRefusedError(errno.ECONNREFUSED, "refused"),
    "no-route": OSError(errno.EHOSTUNREACH, "no route"),
    "no-ipv6": OSError(errno.EADDRNOTAVAIL, "no such address"),
}


def resolve_to(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    results = [(0, socket.SOCK_STREAM, 0, "", (address, 0)) for address in addresses]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *arguments, **options: results)


async def check_advertised(monkeypatch: pytest.MonkeyPatch, host: str, port: int) -> None:
    cluster = SimpleNamespace(brokers=lambda: [SimpleNamespace(host=host, port=port)])
    monkeypatch.setattr(aiokafka_internals, "get_network_client", lambda client: SimpleNamespace(cluster=cluster))
    await client_lifecycle.check_advertised("bootstrap:9092", None, NEVER_S)


async def test_a_broker_at_the_second_address_of_its_name_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        resolve_to(monkeypatch, "::1", "127.0.0.1")
        await check_advertised(monkeypatch, "localhost", server.getsockname()[1])


async def test_a_broker_that_advertises_an_ipv6_address_is_probed_at_its_port(monkeypatch: pytest.MonkeyPatch) -> None:
    probe = mock.AsyncMock()
    monkeypatch.setattr(client_lifecycle, "probe_broker", probe)
    await check_advertised(monkeypatch, "2001:db8::1", 9093)
    assert probe.call_args.args[0] == "[2001:db8::1]:9093"


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        (("silent", "open"), None),
        (("no-route", "refused"), ConnectionRefusedError),
        (("silent", "refused"), ConnectionRefusedError),
        (("no-ipv6", "silent"), TimeoutError),
    ],
)
async def test_a_probe_reports_the_best_address(
    monkeypatch: pytest.MonkeyPatch, addresses: tuple[str, ...], expected: type[OSError] | None
) -> None:
    """A refusal shows that the machine is not lost. An address that this machine cannot use shows nothing."""

    async def open_connection(address: str, port: int) -> Any:
        if address in OUTCOMES:
            raise OUTCOMES[address]
        if address == "silent":
            await asyncio.Event().wait()
        return None, SimpleNamespace(close=lambda: None)

    resolve_to(monkeypatch, *addresses)
    monkeypatch.setattr(asyncio, "open_connection", open_connection)
    timeout_s = NEVER_S if expected is None else 0.01
    [result] = await asyncio.gather(
        client_lifecycle.probe_broker("kafka:9092", timeout_s, NEVER_S), return_exceptions=True
    )
    assert result is None if expected is None else isinstance(result, expected)


async def test_an_invalid_advertised_name_is_not_reachable() -> None:
    with pytest.raises(socket.gaierror):
        await client_lifecycle.probe_broker("kafka..example:9092", 1, 1)


@pytest.mark.parametrize(
    "address",
    ["kafka..example:9092", f"{'a' * 64}:1", "kafka:9o92", "kafka:99999", "kafka:", ":9092", "[::1:9092", "a b"],
)
@pytest.mark.parametrize("others", ["", "good:9092,"])
def test_an_invalid_broker_is_a_usage_error_that_names_it(tmp_path: Path, address: str, others: str) -> None:
    with pytest.raises(errors.UsageError) as raised:
        open_bus(f"kafka://{others}{address}", data_dir=tmp_path)
    assert repr(address) in str(raised.value)


@pytest.mark.parametrize("brokers", ["kafka", "my_kafka.example.:9092", "[::1]:9092", "::1", "a:1, b:2,", "bücher:1"])
def test_valid_brokers_are_accepted(tmp_path: Path, brokers: str) -> None:
    open_bus(f"kafka://{brokers}", data_dir=tmp_path)


def read_public_url(url: str) -> str:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(tls_settings.PUBLIC_URL, url)
        return tls_settings.get_public_url()


def read_token_url(url: str) -> object:
    variables = {"MECHANISM": "OAUTHBEARER", "TOKEN_URL": url, "CLIENT_ID": "id", "CLIENT_SECRET": "secret"}
    return kafka_settings.read(
        {kafka_settings.PREFIX + name: value for name, value in variables.items()}, Path("/none")
    )


def check_issuer(url: str) -> None:
    if problem := find_issuer_url_problem(url):
        raise errors.UsageError(problem)


@pytest.mark.parametrize("url", ["https://host..example", "https://[::1", "https://host:99999"])
@pytest.mark.parametrize(
    "parse",
    [
        read_public_url,
        read_token_url,
        check_issuer,
        lambda url: registry_settings.from_environment({"SIXFOLD_REGISTRY_URL": url}),
        lambda url: alarms.with_query(ALARM, url, "up"),
        lambda url: connections._validate_url("--url", url),
    ],
)
def test_an_invalid_host_in_a_url_is_a_usage_error(parse: Callable[[str], object], url: str) -> None:
    parse("https://host.example")
    with pytest.raises(errors.UsageError):
        parse(url)


@pytest.mark.parametrize("host", ["host..example", "bücher..example"])
def test_an_invalid_host_to_listen_on_is_named(host: str) -> None:
    with pytest.raises(errors.UsageError, match=host), open_listener(host, 0):
        pass
    with pytest.raises(errors.SixfoldError, match=host):
        engine.listen(host)
