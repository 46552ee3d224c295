"""Signatures and credentials."""

from __future__ import annotations

import contextlib
import datetime
import hashlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from tests.framework.gateway.conftest import RunningGateway

from sixfold.gateway import auth, signed_requests
from sixfold.network import credentials, sigv4
from sixfold.network.credentials import Principal

NOW = datetime.datetime(2014, 11, 13, 17, 0, 0, tzinfo=datetime.UTC)
SECRET = "a secret"
BODY = b'{"n": 1}'
URL = "http://127.0.0.1:6480/2015-03-31/functions/a%3Ab/invocations?Qualifier=1&A=x%20y"


def check(signed: sigv4.AuthorizationHeader, request: sigv4.Request, digest: str, secret: str, now_s: float) -> None:
    """Does both steps of the gateway."""
    sigv4.verify(signed, request, sigv4.examine(signed, request, now_s), digest, secret)


def sign_request(
    body: bytes = BODY, /, *, url: str = URL, method: str = "POST", **headers: str
) -> tuple[sigv4.AuthorizationHeader, sigv4.Request, str]:
    """A request that botocore signed, as the gateway reads it, with the hash of its body."""
    request = AWSRequest(
        method, url, headers={"Host": "127.0.0.1:6480", "X-Amz-Log-Type": "Tail", **headers}, data=body
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("botocore.auth.get_current_datetime", lambda: NOW.replace(tzinfo=None))
        SigV4Auth(Credentials("bootstrap", SECRET), "lambda", "eu-central-1").add_auth(request)
    path, _, query = url.removeprefix("http://127.0.0.1:6480").partition("?")
    request_headers = {name.lower(): str(value) for name, value in request.headers.items()}
    authorization = sigv4.parse(request_headers.pop("authorization"))
    return (
        authorization,
        sigv4.Request(method, path, query, [*request_headers.items()]),
        hashlib.sha256(body).hexdigest(),
    )


def get_rejection(
    request: tuple[sigv4.AuthorizationHeader, sigv4.Request, str], *, secret: str = SECRET, at_s: float = 0
) -> str:
    with pytest.raises(sigv4.SignatureError) as caught:
        check(*request, secret, NOW.timestamp() + at_s)
    assert caught.value.code == "InvalidSignatureException"
    return str(caught.value)


def test_signatures_of_botocore_are_accepted() -> None:
    check(*sign_request(), SECRET, NOW.timestamp())
    check(*sign_request(b"", method="GET", **{"X-Amz-B": "  two   spaces "}), SECRET, NOW.timestamp())
    check(*sign_request(url="http://127.0.0.1:6480/2015-03-31/event-source-mappings/"), SECRET, NOW.timestamp())


def test_a_signature_covers_the_meaning_of_the_query_and_not_its_spelling() -> None:
    request = AWSRequest("GET", "http://127.0.0.1:6480/", params={"prefix": "a b/c+d"})
    with mock.patch("botocore.auth.get_current_datetime", return_value=NOW.replace(tzinfo=None)):
        SigV4Auth(Credentials("bootstrap", SECRET), "s3", "eu-central-1").add_auth(request)
    authorization = sigv4.parse(request.headers["Authorization"])
    headers = [("host", "127.0.0.1:6480"), ("x-amz-date", request.headers["X-Amz-Date"])]
    digest = hashlib.sha256().hexdigest()
    for query in (request.prepare().url.partition("?")[2], "prefix=a%20b/c%2bd", "%70refix=a+b%2Fc%2Bd"):
        check(authorization, sigv4.Request("GET", "/", query, headers), digest, SECRET, NOW.timestamp())
    for query in ("prefix=a+b/c+d", "prefix=a%2Bb/c%2Bd", "prefix%3Da+b/c%2Bd", "prefix=a%2520b/c%2Bd"):
        assert "does not match" in get_rejection((authorization, sigv4.Request("GET", "/", query, headers), digest))
    check(*sign_request(url="http://127.0.0.1:6480/?pattern=release/*"), SECRET, NOW.timestamp())


def test_the_example_of_aws_has_the_same_signature() -> None:
    authorization = sigv4.AuthorizationHeader(
        "AKIDEXAMPLE", "20150830", "us-east-1", "service", ("host", "x-amz-date"), ""
    )
    request = sigv4.Request("GET", "/", "", [("host", "example.amazonaws.com"), ("x-amz-date", "20150830T123600Z")])
    authorization = authorization._replace(signature="5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31")
    at_s = datetime.datetime(2015, 8, 30, 12, 36, tzinfo=datetime.UTC).timestamp()
    secret = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY"
    check(authorization, request, hashlib.sha256(b"").hexdigest(), secret, at_s)


def test_anything_that_differs_from_what_was_signed_is_rejected() -> None:
    authorization, request, digest = sign_request()
    other = hashlib.sha256(b'{"n": 2}').hexdigest()
    changes: list[tuple[sigv4.AuthorizationHeader, sigv4.Request, str]] = [
        (authorization, request._replace(method="PUT"), digest),
        (authorization, request._replace(path=request.path.replace("a%3Ab", "a%3Ac")), digest),
        (authorization, request._replace(query="Qualifier=2&A=x%20y"), digest),
        (authorization, request._replace(query=request.query + "&B=1"), digest),
        (authorization, request._replace(headers=[(n, "None" if n == "x-amz-log-type" else v) for n, v in request.headers]), digest),
        (authorization, request, other),
        (authorization._replace(region="us-east-1"), request, digest),
        (authorization._replace(service="kms"), request, digest),
        (authorization._replace(signature="0" * 64), request, digest),
    ]  # fmt: skip
    for change in changes:
        assert "does not match" in get_rejection(change)
    assert "does not match" in get_rejection((authorization, request, digest), secret="another secret")


def test_a_signature_is_good_for_five_minutes() -> None:
    request = sign_request()
    for at_s in (-300.0, 0.0, 300.0):
        check(*request, SECRET, NOW.timestamp() + at_s)
    for at_s in (-301.0, 301.0, 86_400.0):
        assert "more than 300 s" in get_rejection(request, at_s=at_s)
    assert "another day" in get_rejection((request[0]._replace(date="20141112"), *request[1:]))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"headers": [("x-amz-extra", "1")]}, "x-amz-extra must be signed"),
        ({"drop": "host"}, "host is not in the request"),
        ({"drop": "x-amz-date"}, "x-amz-date is not in the request"),
        ({"headers": [("x-amz-date", "20141113T170001Z")]}, "one X-Amz-Date"),
        ({"path": "/2015-03-31/../x"}, "not normalized"),
        ({"path": "/2015-03-31//x"}, "not normalized"),
        ({"signed": ("host",)}, "must be signed"),
        ({"signed": ("x-amz-date", "host")}, "sorted"),
    ],
)
def test_required_parts_must_be_signed(change: dict[str, Any], reason: str) -> None:
    authorization, request, digest = sign_request()
    headers = [*(header for header in request.headers if header[0] != change.get("drop")), *change.get("headers", [])]
    request = request._replace(headers=headers, path=change.get("path", request.path))
    assert reason in get_rejection(
        (authorization._replace(headers=change.get("signed", authorization.headers)), request, digest)
    )


def test_the_content_hash_header_may_be_unsigned() -> None:
    """Some clients sign only the host and the time, such as the package aws-requests-auth."""
    authorization, request, digest = sign_request()
    headers = [*request.headers, ("x-amz-content-sha256", digest)]
    check(authorization, request._replace(headers=headers), digest, SECRET, NOW.timestamp())


def test_the_content_hash_header_must_match_the_body() -> None:
    claimed = sign_request(**{"X-Amz-Content-SHA256": "UNSIGNED-PAYLOAD"})
    assert "does not match the body" in get_rejection(claimed)


async def call(
    gateway: RunningGateway,
    body: bytes = b"",
    *,
    access_key: str = "bootstrap",
    secret: str = "",
    sent: bytes | None = None,
) -> httpx.Response:
    """The response to a signed `body`, in place of which `sent` arrives."""
    request = AWSRequest("POST", f"{gateway.url}/events/nothing", data=body, headers={"Content-Type": "text/plain"})
    SigV4Auth(Credentials(access_key, secret or gateway.token), "events", "local").add_auth(request)
    content = body if sent is None else sent
    return await gateway.anonymous.post("/events/nothing", content=content, headers=dict(request.headers.items()))


async def test_the_gateway_accepts_signatures_of_the_bootstrap_credential(gateway: RunningGateway) -> None:
    assert (await call(gateway, BODY)).status_code == 404
    for changed in ({"secret": "wrong"}, {"access_key": "operator"}, {"sent": b'{"n": 2}'}):
        response = await call(gateway, BODY, **changed)
        assert response.status_code == 403
        assert response.headers["x-amzn-errortype"] in ("InvalidSignatureException", "UnrecognizedClientException")
        assert gateway.token not in response.text
    assert (await call(gateway, b"x" * (9 * 1024 * 1024))).status_code == 413


async def test_unverified_bodies_share_a_memory_limit(gateway: RunningGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signed_requests, "BUFFERED_BYTES_MAX", 1000)
    statuses = [(await call(gateway, b"x" * size)).status_code for size in (1001, 1000, 1001, 1000)]
    assert statuses == [503, 404, 503, 404]


def test_a_credential_is_made_once_and_private(tmp_path: Path) -> None:
    path = credentials.create(tmp_path, kind="agent", name="i-1")
    token = credentials.read_token(path)
    assert credentials.create(tmp_path, kind="agent", name="i-1") == path
    assert credentials.read_token(path) == token
    assert len(token) >= 43
    directory = tmp_path / "credentials"
    assert directory.stat().st_mode & 0o777 == 0o700
    assert {child.stat().st_mode & 0o777 for child in directory.iterdir()} == {0o600}
    assert token not in (directory / "agent-i-1.json").read_text()
    with ThreadPoolExecutor(8) as pool:
        tokens = set(pool.map(lambda _: credentials.read_token(credentials.bootstrap(tmp_path)), range(32)))
    assert len(tokens) == 1, "later callers read the first token"


def test_credentials_are_read_again_after_a_passing_error(tmp_path: Path) -> None:
    token = credentials.read_token(credentials.bootstrap(tmp_path))
    verifier = credentials.Verifier(tmp_path, mock.Mock(now=lambda: 1e12))
    with mock.patch.object(Path, "read_text", side_effect=OSError("too many open files")), contextlib.suppress(OSError):
        verifier.find_principal(token)
    assert verifier.find_principal(token) is not None


def test_the_verifier_finds_a_principal_by_its_token(tmp_path: Path) -> None:
    verifier = credentials.Verifier(tmp_path)
    assert verifier.find_principal("anything") is None
    agent = credentials.read_token(credentials.create(tmp_path, kind="agent", name="i-1"))
    operator = credentials.read_token(credentials.bootstrap(tmp_path))
    assert verifier.find_principal(agent) == Principal("agent", "i-1")
    assert verifier.find_principal(operator) == Principal("operator", "bootstrap")
    for wrong in ("", agent[:-1], agent + "x", agent.swapcase(), "x" * 100_000, "\udc80"):
        assert verifier.find_principal(wrong) is None


def test_attributes_of_a_credential_stay_until_they_are_replaced(tmp_path: Path) -> None:
    path = credentials.create(tmp_path, kind="agent", name="i-1", attributes={"group": "a"})
    verifier = credentials.Verifier(tmp_path)
    token = credentials.read_token(path)
    for attributes, expected in ((None, {"group": "a"}), ({"group": "b"}, {"group": "b"}), ({}, {})):
        credentials.create(tmp_path, kind="agent", name="i-1", attributes=attributes)
        assert verifier.find_principal(token) == Principal("agent", "i-1", attributes=expected)


def test_a_lost_record_of_a_credential_is_created_again(tmp_path: Path) -> None:
    path = credentials.bootstrap(tmp_path)
    (tmp_path / "credentials" / "bootstrap.json").write_text("{")
    verifier = credentials.Verifier(tmp_path)
    assert verifier.find_principal(credentials.read_token(path)) is None
    credentials.bootstrap(tmp_path)
    assert verifier.find_principal(credentials.read_token(path)) == Principal("operator", "bootstrap")


@pytest.mark.parametrize("name", ["../x", "a/b", "", ".hidden", "x" * 65, "a b", "a\n"])
def test_an_invalid_credential_name_is_rejected(tmp_path: Path, name: str) -> None:
    with pytest.raises(credentials.CredentialError):
        credentials.create(tmp_path, kind="agent", name=name)


def test_a_missing_token_is_reported_with_its_path(tmp_path: Path) -> None:
    with pytest.raises(credentials.CredentialError, match="sixfold up"):
        credentials.read_token(tmp_path / "credentials" / "bootstrap.token")


def test_a_token_is_read_from_bearer_and_basic_headers() -> None:
    for header, token in (("Bearer abc", "abc"), ("bearer  abc ", "abc"), ("Basic Z2l0OmFiYw==", "abc")):
        assert auth.parse_basic_auth(header)[1] == token
    assert auth.parse_basic_auth("Basic Z2l0OmE6Yg==")[1] == "a:b"
    for header in ("Basic !!!", "Basic /w==", "Digest abc", ""):
        assert auth.parse_basic_auth(header)[1] == ""
