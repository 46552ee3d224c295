"""Signatures, credentials, and the fast parser of signed calls."""

from __future__ import annotations

import contextlib
import datetime
import hashlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import httptools
import httpx
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from hypothesis import given
from hypothesis import strategies as st
from tests.runtime.gateway.conftest import Running

from sixfold import sigv4
from sixfold.files import credentials
from sixfold.files.credentials import Principal
from sixfold.gateway import auth, fast_path

NOW = datetime.datetime(2014, 11, 13, 17, 0, 0, tzinfo=datetime.UTC)
SECRET = "a secret"
BODY = b'{"n": 1}'
URL = "http://127.0.0.1:6480/2015-03-31/functions/a%3Ab/invocations?Qualifier=1&A=x%20y"


def signed(
    body: bytes = BODY, /, *, url: str = URL, method: str = "POST", **headers: str
) -> tuple[sigv4.Signed, sigv4.Request, str]:
    """A request that botocore signed, as the gateway reads it, with the hash of its body."""
    request = AWSRequest(
        method, url, headers={"Host": "127.0.0.1:6480", "X-Amz-Log-Type": "Tail", **headers}, data=body
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("botocore.auth.get_current_datetime", lambda: NOW.replace(tzinfo=None))
        SigV4Auth(Credentials("bootstrap", SECRET), "lambda", "eu-central-1").add_auth(request)
    path, _, query = url.removeprefix("http://127.0.0.1:6480").partition("?")
    found = {name.lower(): str(value) for name, value in request.headers.items()}
    one = sigv4.parse(found.pop("authorization"))
    return one, sigv4.Request(method, path, query, [*found.items()]), hashlib.sha256(body).hexdigest()


def refused(request: tuple[sigv4.Signed, sigv4.Request, str], *, secret: str = SECRET, at_s: float = 0) -> str:
    with pytest.raises(sigv4.SignatureError) as caught:
        sigv4.check(*request, secret, NOW.timestamp() + at_s)
    assert caught.value.code == "InvalidSignatureException"
    return str(caught.value)


def test_signatures_of_botocore_are_accepted() -> None:
    sigv4.check(*signed(), SECRET, NOW.timestamp())
    sigv4.check(*signed(b"", method="GET", **{"X-Amz-B": "  two   spaces "}), SECRET, NOW.timestamp())
    sigv4.check(*signed(url="http://127.0.0.1:6480/2015-03-31/event-source-mappings/"), SECRET, NOW.timestamp())


def test_the_example_of_aws_has_the_same_signature() -> None:
    one = sigv4.Signed("AKIDEXAMPLE", "20150830", "us-east-1", "service", ("host", "x-amz-date"), "")
    request = sigv4.Request("GET", "/", "", [("host", "example.amazonaws.com"), ("x-amz-date", "20150830T123600Z")])
    one = one._replace(signature="5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31")
    at_s = datetime.datetime(2015, 8, 30, 12, 36, tzinfo=datetime.UTC).timestamp()
    secret = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY"
    sigv4.check(one, request, hashlib.sha256(b"").hexdigest(), secret, at_s)


def test_anything_that_differs_from_what_was_signed_is_refused() -> None:
    one, request, digest = signed()
    other = hashlib.sha256(b'{"n": 2}').hexdigest()
    changes: list[tuple[sigv4.Signed, sigv4.Request, str]] = [
        (one, request._replace(method="PUT"), digest),
        (one, request._replace(path=request.path.replace("a%3Ab", "a%3Ac")), digest),
        (one, request._replace(query="Qualifier=2&A=x%20y"), digest),
        (one, request._replace(query=request.query + "&B=1"), digest),
        (one, request._replace(headers=[(n, "None" if n == "x-amz-log-type" else v) for n, v in request.headers]), digest),
        (one, request, other),
        (one._replace(region="us-east-1"), request, digest),
        (one._replace(service="kms"), request, digest),
        (one._replace(signature="0" * 64), request, digest),
    ]  # fmt: skip
    for change in changes:
        assert "does not match" in refused(change)
    assert "does not match" in refused((one, request, digest), secret="another secret")


def test_a_signature_is_good_for_five_minutes() -> None:
    request = signed()
    for at_s in (-300.0, 0.0, 300.0):
        sigv4.check(*request, SECRET, NOW.timestamp() + at_s)
    for at_s in (-301.0, 301.0, 86_400.0):
        assert "more than 300 s" in refused(request, at_s=at_s)
    assert "another day" in refused((request[0]._replace(date="20141112"), *request[1:]))


@pytest.mark.parametrize(
    ("change", "why"),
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
def test_required_parts_must_be_signed(change: dict[str, Any], why: str) -> None:
    one, request, digest = signed()
    headers = [*(each for each in request.headers if each[0] != change.get("drop")), *change.get("headers", [])]
    request = request._replace(headers=headers, path=change.get("path", request.path))
    assert why in refused((one._replace(headers=change.get("signed", one.headers)), request, digest))


def test_the_content_hash_header_may_be_unsigned() -> None:
    """Some clients sign only the host and the time, such as the package aws-requests-auth."""
    one, request, digest = signed()
    headers = [*request.headers, ("x-amz-content-sha256", digest)]
    sigv4.check(one, request._replace(headers=headers), digest, SECRET, NOW.timestamp())


def test_the_content_hash_header_must_match_the_body() -> None:
    claimed = signed(**{"X-Amz-Content-SHA256": "UNSIGNED-PAYLOAD"})
    assert "does not match the body" in refused(claimed)


async def call(
    gateway: Running, body: bytes = b"", *, access_key: str = "bootstrap", secret: str = "", sent: bytes | None = None
) -> httpx.Response:
    """The answer to a signed `body`, in place of which `sent` arrives."""
    request = AWSRequest("POST", f"{gateway.url}/events/nothing", data=body, headers={"Content-Type": "text/plain"})
    SigV4Auth(Credentials(access_key, secret or gateway.token), "events", "local").add_auth(request)
    content = body if sent is None else sent
    return await gateway.stranger.post("/events/nothing", content=content, headers=dict(request.headers.items()))


async def test_the_gateway_accepts_signatures_of_the_bootstrap_credential(gateway: Running) -> None:
    assert (await call(gateway, BODY)).status_code == 404
    for changed in ({"secret": "wrong"}, {"access_key": "operator"}, {"sent": b'{"n": 2}'}):
        answer = await call(gateway, BODY, **changed)
        assert answer.status_code == 403
        assert answer.headers["x-amzn-errortype"] in ("InvalidSignatureException", "UnrecognizedClientException")
        assert gateway.token not in answer.text
    assert (await call(gateway, b"x" * (9 * 1024 * 1024))).status_code == 413


async def test_unverified_bodies_share_a_memory_limit(gateway: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "HELD_BYTES_MAX", 1000)
    found = [(await call(gateway, b"x" * size)).status_code for size in (1001, 1000, 1001, 1000)]
    assert found == [503, 404, 503, 404]


def test_a_credential_is_made_once_and_private(tmp_path: Path) -> None:
    path = credentials.create(tmp_path, kind="agent", name="i-1")
    token = credentials.token(path)
    assert credentials.create(tmp_path, kind="agent", name="i-1") == path
    assert credentials.token(path) == token
    assert len(token) >= 43
    folder = tmp_path / "credentials"
    assert folder.stat().st_mode & 0o777 == 0o700
    assert {each.stat().st_mode & 0o777 for each in folder.iterdir()} == {0o600}
    assert token not in (folder / "agent-i-1.json").read_text()
    with ThreadPoolExecutor(8) as pool:
        tokens = set(pool.map(lambda _: credentials.token(credentials.bootstrap(tmp_path)), range(32)))
    assert len(tokens) == 1, "whoever comes later reads the first one's"


def test_credentials_are_read_again_after_a_passing_error(tmp_path: Path) -> None:
    token = credentials.token(credentials.bootstrap(tmp_path))
    verifier = credentials.Verifier(tmp_path, mock.Mock(now=lambda: 1e12))
    with mock.patch.object(Path, "read_text", side_effect=OSError("too many open files")), contextlib.suppress(OSError):
        verifier.principal(token)
    assert verifier.principal(token) is not None


def test_the_verifier_finds_a_principal_by_its_token(tmp_path: Path) -> None:
    verifier = credentials.Verifier(tmp_path)
    assert verifier.principal("anything") is None
    agent = credentials.token(credentials.create(tmp_path, kind="agent", name="i-1"))
    operator = credentials.token(credentials.bootstrap(tmp_path))
    assert verifier.principal(agent) == Principal("agent", "i-1")
    assert verifier.principal(operator) == Principal("operator", "bootstrap")
    for wrong in ("", agent[:-1], agent + "x", agent.swapcase(), "x" * 100_000, "\udc80"):
        assert verifier.principal(wrong) is None


def test_attributes_of_a_credential_stay_until_they_are_replaced(tmp_path: Path) -> None:
    path = credentials.create(tmp_path, kind="agent", name="i-1", attributes={"group": "a"})
    verifier, token = credentials.Verifier(tmp_path), credentials.token(path)
    for attributes, kept in ((None, {"group": "a"}), ({"group": "b"}, {"group": "b"}), ({}, {})):
        credentials.create(tmp_path, kind="agent", name="i-1", attributes=attributes)
        assert verifier.principal(token) == Principal("agent", "i-1", attributes=kept)


def test_a_lost_record_of_a_credential_is_created_again(tmp_path: Path) -> None:
    path = credentials.bootstrap(tmp_path)
    (tmp_path / "credentials" / "bootstrap.json").write_text("{")
    verifier = credentials.Verifier(tmp_path)
    assert verifier.principal(credentials.token(path)) is None
    credentials.bootstrap(tmp_path)
    assert verifier.principal(credentials.token(path)) == Principal("operator", "bootstrap")


@pytest.mark.parametrize("name", ["../x", "a/b", "", ".hidden", "x" * 65, "a b", "a\n"])
def test_an_invalid_credential_name_is_rejected(tmp_path: Path, name: str) -> None:
    with pytest.raises(credentials.CredentialError):
        credentials.create(tmp_path, kind="agent", name=name)


def test_a_missing_token_is_reported_with_its_path(tmp_path: Path) -> None:
    with pytest.raises(credentials.CredentialError, match="sixfold up"):
        credentials.token(tmp_path / "credentials" / "bootstrap.token")


def test_a_token_is_read_from_bearer_and_basic_headers() -> None:
    for header, token in (("Bearer abc", "abc"), ("bearer  abc ", "abc"), ("Basic Z2l0OmFiYw==", "abc")):
        assert auth.shown(header)[1] == token
    assert auth.shown("Basic Z2l0OmE6Yg==")[1] == "a:b"
    for header in ("Basic !!!", "Basic /w==", "Digest abc", ""):
        assert auth.shown(header)[1] == ""


ASKED = b'{"KeyId": "alias/orders"}'
LINES = (
    b"POST / HTTP/1.1",
    b"Host: 127.0.0.1:6480",
    b"X-Amz-Target: TrentService.GenerateDataKey",
    b"User-Agent: Boto3/1.45.6  md/Botocore#1.45.6",
    b"Authorization: AWS4-HMAC-SHA256 Credential=a/20261222/eu-north-1/kms/aws4_request, Signature=00",
    b"amz-sdk-invocation-id: 0fe20198-7fac-47db-a5cd-76c64512f666",
    b"Content-Length: 25",
)
CALL = b"\r\n".join(LINES) + b"\r\n\r\n" + ASKED


class Parsed:
    def __init__(self, data: bytes) -> None:
        self.url = self.body = b""
        self.headers: list[tuple[str, str]] = []
        self.messages = 0
        parser = httptools.HttpRequestParser(self)
        parser.feed_data(data)
        self.line = parser.get_method(), self.url, parser.get_http_version(), parser.should_keep_alive()

    def on_url(self, url: bytes) -> None:
        self.url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name.decode("latin-1").lower(), value.decode("latin-1")))

    def on_body(self, body: bytes) -> None:
        self.body += body

    def on_message_complete(self) -> None:
        self.messages += 1


def check(data: bytes) -> bool:
    """Whether the fast parser accepts `data`. Both parsers must then agree."""
    found = fast_path.read(data)
    if found is None:
        return False
    parsed = Parsed(data)
    assert parsed.line == (b"POST", b"/", "1.1", True)
    assert parsed.headers == list(found.headers.items())
    assert (parsed.body, parsed.messages) == (found.body, 1)
    return True


@pytest.mark.parametrize(
    ("part", "other"),
    [
        (b"POST", b"PUT"),
        (b"POST / ", b"POST /?Action=ListKeys "),
        (b"HTTP/1.1", b"HTTP/1.0"),
        (b"Content-Length: 25", b"Content-Length: 24"),
        (b"Content-Length: 25", b"Content-Length: 26"),
        (b"Content-Length: 25", b"Content-Length: +25"),
        (b"Content-Length: 25", b"Content-Length: 25\r\nContent-Length: 25"),
        (b"Content-Length: 25", b"Content-Length: 25\r\nTransfer-Encoding: chunked"),
        (b"Content-Length: 25", b"Content-Length: 25\r\nConnection: close"),
        (b"Content-Length: 25", b"Content-Length: 25\r\nExpect: 100-continue"),
        (b"Content-Length: 25", b"Content-Length: 25\r\nX-Forwarded-For: 10.0.0.1"),
        (b"Host: ", b"Host : "),
        (b"Host: ", b"Host:"),
        (b"Host: ", b"Host:  "),
        (b"\r\nHost", b"\r\n Host"),
        (b"\r\nHost", b"\nHost"),
        (b"\r\nHost", b"\rHost"),
        (b"6480", b"6480 "),
        (b"6480", b"6480\0"),
        (b"6480", b"6480\r\nX-Empty: "),
        (b"6480", b"6480\r\nNothing"),
        (b"6480", b"6480\r\n: nameless"),
        (b"6480", b"6480\xe9"),
        (b"AWS4-HMAC-SHA256", b"Bearer"),
        (ASKED, ASKED + CALL),
    ],
)
def test_an_unusual_request_is_left_to_the_full_parser(part: bytes, other: bytes) -> None:
    assert check(CALL)
    assert not check(CALL.replace(part, other, 1))


PIECES = (*LINES, ASKED, b"\r\n", b": ", b"25", b"GET /", b"a-b", *(bytes([each]) for each in b"\r\n \t:,\0\x7f\xff0"))


@given(
    st.lists(
        st.tuples(st.integers(0, len(CALL)), st.integers(0, 30), st.sampled_from(PIECES) | st.binary(max_size=3)),
        max_size=3,
    )
)
def test_both_parsers_agree_on_every_request(edits: list[tuple[int, int, bytes]]) -> None:
    data = CALL
    for at, size, piece in edits:
        data = data[:at] + piece + data[at + size :]
    check(data)
    head, _, body = data.partition(b"\r\n\r\n")
    check(head.replace(b"Content-Length: 25", b"Content-Length: %d" % len(body)) + b"\r\n\r\n" + body)
