"""The client of a schema registry."""

from __future__ import annotations

import base64
import dataclasses
import ssl
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.schema_registry import local_server
from tests.cloud.schema_registry.local_server import NEEDED, V1
from tests.framework.schema_registry.stub_server import StubResponse, serve_responses
from tests.support import authorities, brokers, buses

from sixfold import errors
from sixfold.schema_registry import IncompatibleError, NotRegisteredError, RegistryError, RegistryUnavailableError
from sixfold.schema_registry.client import RegistryClient
from sixfold.schema_registry.settings import (
    Identifier,
    RegistrySettings,
    SubjectStrategy,
    format_subject_name,
    from_environment,
)
from sixfold_events.formats import avro, canonical

SCHEMA_RESPONSE = StubResponse(200, {"schema": canonical.to_text(V1)})
UNAVAILABLE_RESPONSE = StubResponse(503, {"error_code": 50301, "message": "no leader"})


def build_settings(*urls: str, **changes: Any) -> RegistrySettings:
    return dataclasses.replace(RegistrySettings(urls=urls, backoff_s=0.0, timeout_s=5.0), **changes)


async def test_the_client_registers_and_reads_schemas_at_our_own_registry(tmp_path: Path) -> None:
    async with (
        local_server.serve_registry(buses.BusLocation("embedded:", tmp_path)) as served,
        RegistryClient(build_settings(served.url, user="me", password=served.token)) as client,
    ):
        first = await client.register("order/value", V1)
        assert first == (avro.fingerprint(V1), 1, canonical.compute_guid(canonical.to_text(V1)))
        assert await client.lookup("order/value", V1) == first
        assert first.guid is not None
        assert await client.get_schema(first.id) == await client.get_schema(first.guid) == V1
        with pytest.raises(IncompatibleError, match="price has no default"):
            await client.register("order/value", NEEDED)
        await served.request("PUT", "/config/order%2Fvalue", {"compatibility": "NONE"})
        assert await client.get_compatibility("order/value") == "NONE"
        assert await client.get_compatibility() == await client.get_compatibility("other") == "BACKWARD"
        assert (await client.register("order/value", NEEDED)).version == 2
        assert await client.versions("order/value") == [1, 2]
        assert await client.version("order/value", 1) == ("order/value", 1, first.id, V1)
        assert (await client.version("order/value")).schema == NEEDED


async def test_the_embedded_registry_needs_a_running_gateway(tmp_path: Path) -> None:
    async with RegistryClient(build_settings("embedded:"), data_dir=tmp_path) as client:
        with pytest.raises(RegistryUnavailableError, match="sixfold up"):
            await client.get_schema(7)


async def test_credentials_are_sent_as_configured() -> None:
    async with serve_responses(SCHEMA_RESPONSE) as app:
        async with RegistryClient(build_settings(app.url, user="me", password="päss:word")) as client:
            await client.get_schema(7)
        async with RegistryClient(build_settings(app.url, user="me", password="x", token="t0ken")) as client:
            await client.get_schema(7)
        basic, bearer = (request.headers["authorization"] for request in app.requests)
        assert base64.b64decode(basic.removeprefix("Basic ")).decode() == "me:päss:word"
        assert bearer == "Bearer t0ken"


async def test_tls_uses_the_configured_certificates(tmp_path: Path) -> None:
    authority = authorities.Authority(tmp_path)
    ca = str(authority.certificate)
    server = dict(zip(("ssl_certfile", "ssl_keyfile"), map(str, authority.sign("server", "127.0.0.1")), strict=True))
    async with serve_responses(SCHEMA_RESPONSE, **server) as app:
        async with RegistryClient(build_settings(app.url, ca_file=ca)) as client:
            assert await client.get_schema(7) == V1
        async with RegistryClient(build_settings(app.url)) as client:
            with pytest.raises(RegistryUnavailableError, match="certificate"):
                await client.get_schema(7)
    async with serve_responses(SCHEMA_RESPONSE, ssl_ca_certs=ca, ssl_cert_reqs=ssl.CERT_REQUIRED, **server) as app:
        client_files = dict(zip(("certificate_file", "key_file"), map(str, authority.sign("client")), strict=True))
        async with RegistryClient(build_settings(app.url, ca_file=ca, **client_files)) as client:
            assert await client.get_schema(7) == V1
        async with RegistryClient(build_settings(app.url, ca_file=ca)) as client:
            with pytest.raises(RegistryUnavailableError):
                await client.get_schema(7)
    async with RegistryClient(build_settings("https://127.0.0.1:1", ca_file=str(tmp_path / "no.pem"))) as client:
        with pytest.raises(errors.UsageError, match="certificates"):
            await client.get_schema(7)


async def test_a_request_to_a_busy_registry_is_retried_and_its_response_is_cached() -> None:
    async with (
        serve_responses(UNAVAILABLE_RESPONSE, UNAVAILABLE_RESPONSE, SCHEMA_RESPONSE) as app,
        RegistryClient(build_settings(app.url)) as client,
    ):
        assert await client.get_schema(7) == await client.get_schema(7) == V1
        assert len(app.requests) == 3
    async with (
        serve_responses(UNAVAILABLE_RESPONSE) as app,
        RegistryClient(build_settings(app.url, attempts_max=3)) as client,
    ):
        with pytest.raises(RegistryUnavailableError, match="503: no leader"):
            await client.get_schema(7)
        assert len(app.requests) == 3


async def test_another_registry_replaces_an_unreachable_one() -> None:
    unreachable_url = f"http://127.0.0.1:{brokers.free_port()}"
    async with (
        serve_responses(SCHEMA_RESPONSE) as app,
        RegistryClient(build_settings(unreachable_url, app.url, attempts_max=2)) as client,
    ):
        assert await client.get_schema(7) == await client.get_schema(8) == V1
        assert len(app.requests) == 2
    async with RegistryClient(build_settings(unreachable_url, attempts_max=1)) as client:
        with pytest.raises(RegistryUnavailableError, match=f"registry at {unreachable_url}"):
            await client.get_schema(7)


@pytest.mark.parametrize(
    ("response", "kind", "message"),
    [
        (StubResponse(404, {"error_code": 40403, "message": "Schema 7 not found"}), NotRegisteredError, "Schema 7"),
        (StubResponse(404, {"error_code": 404, "message": "HTTP 404"}), RegistryError, "found none at this address"),
        (StubResponse(401, b"who are you"), RegistryError, "SIXFOLD_REGISTRY_USER"),
        (StubResponse(403, {"error_code": 40301, "message": "not yours"}), RegistryError, "not yours"),
        (StubResponse(422, {"error_code": 42201, "message": "bad"}), RegistryError, "42201: bad"),
        (StubResponse(409, {"error_code": 409, "message": "breaks"}), IncompatibleError, "breaks"),
        (StubResponse(200, b"<html>"), RegistryError, "check its URL"),
        (StubResponse(200, {"schema": "{}", "schemaType": "JSON"}), RegistryError, "type JSON"),
        (StubResponse(200, {"schema": '"x"', "references": [{"name": "x"}]}), RegistryError, "field `subject`"),
        (StubResponse(200, {"schema": "{"}), RegistryError, "returned an invalid"),
    ],
)
async def test_a_rejection_is_reported_with_a_solution(
    response: StubResponse, kind: type[Exception], message: str
) -> None:
    async with serve_responses(response) as app, RegistryClient(build_settings(app.url)) as client:
        with pytest.raises(kind, match=message) as caught:
            await client.get_schema(7)
        assert len(app.requests) == 1
        if response.status != 200:
            assert isinstance(caught.value, RegistryError)
            assert caught.value.status == response.status


def test_the_environment_selects_the_registry(tmp_path: Path) -> None:
    secret = tmp_path / "password"
    secret.write_text("hunter2\n")
    settings = from_environment(
        {
            "SIXFOLD_REGISTRY_URL": "https://a:8081/, https://me:p%40ss@b/path/?x=1",
            "SIXFOLD_REGISTRY_CA_FILE": "ca.pem",
            "SIXFOLD_REGISTRY_CERTIFICATE_FILE": "me.pem",
            "SIXFOLD_REGISTRY_KEY_FILE": "me.key",
            "SIXFOLD_REGISTRY_AUTO_REGISTER": "False",
            "SIXFOLD_REGISTRY_SUBJECTS": "topic",
            "SIXFOLD_REGISTRY_IDENTIFIER": "header",
        }
    )
    assert settings == RegistrySettings(
        urls=("https://a:8081", "https://b/path"),
        user="me",
        password="p@ss",
        ca_file="ca.pem",
        certificate_file="me.pem",
        key_file="me.key",
        auto_register=False,
        subjects=SubjectStrategy.TOPIC,
        identifier=Identifier.HEADER,
    )
    files = {"SIXFOLD_REGISTRY_USER": "me", "SIXFOLD_REGISTRY_PASSWORD_FILE": str(secret)}
    assert from_environment(files).password == "hunter2"
    assert from_environment({"SIXFOLD_REGISTRY_TOKEN_FILE": str(secret)}).token == "hunter2"
    assert from_environment({}) == RegistrySettings()
    assert "hunter2" not in repr(from_environment(files))
    secret.write_bytes(b"\xff")
    with pytest.raises(errors.UsageError, match="password:1: not UTF-8 text"):
        from_environment(files)


@pytest.mark.parametrize(
    ("environ", "message"),
    [
        ({"URL": "ftp://a"}, "expected http://HOST:PORT"),
        ({"URL": "http://"}, "expected http://HOST:PORT"),
        *(({"URL": url}, "registry URL: .*percent-encode") for url in ("http://k:a/b@h", "http://k:1/b@h", "k:a@h")),
        ({"URL": " , "}, "no schema registry is given"),
        ({"AUTO_REGISTER": "maybe"}, "expected true or false"),
        ({"SUBJECTS": "type"}, "topic, record, topic-record"),
        ({"ULR": "http://a"}, "SIXFOLD_REGISTRY_ULR is not a setting"),
        ({"IDENTIFIER": "guid"}, "prefix, header"),
        ({"TOKEN_FILE": "/no/such"}, "cannot read"),
        ({"TOKEN_FILE": "/no/such", "TOKEN": "x"}, "both set"),
    ],
)
def test_an_invalid_setting_is_rejected(environ: dict[str, str], message: str) -> None:
    with pytest.raises(errors.UsageError, match=message):
        from_environment({f"SIXFOLD_REGISTRY_{name}": value for name, value in environ.items()})


@pytest.mark.parametrize(
    ("strategy", "subject"),
    [
        (SubjectStrategy.TOPIC, "orders-value"),
        (SubjectStrategy.RECORD, "shop.Order"),
        (SubjectStrategy.TOPIC_RECORD, "orders-shop.Order"),
    ],
)
def test_the_strategy_determines_the_subject(strategy: SubjectStrategy, subject: str) -> None:
    assert format_subject_name(strategy, "orders", V1) == subject
