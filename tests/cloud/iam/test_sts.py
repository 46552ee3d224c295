"""The token service over HTTP, with the client that people have: boto3."""

from __future__ import annotations

import datetime
import hashlib
import re
from typing import Any

import botocore.config
import botocore.exceptions
import httpx
import msgspec
import pytest
import pytest_asyncio
from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials as Signer
from tests.cloud.iam import principals
from tests.cloud.iam.principals import call, rejected
from tests.cloud.kms.local_system import System
from tests.support.http_clients import NO_CERTIFICATES
from tests.support.shifted_clock import ShiftedClock
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.network import credentials as files
from sixfold_functions.iam.client import format_role_arn
from sixfold_functions.iam.tokens import development_issuer

ASSUME_PARAMETERS = {"RoleArn": format_role_arn("payments"), "RoleSessionName": "batch", "DurationSeconds": 900}
pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(loop_scope="module")
async def system(system: System) -> System:
    """With a role."""
    await system.put_role("payments", [{"Effect": "Allow", "Action": "kms:*", "Resource": "*"}])
    return system


async def test_boto3_assumes_a_role_with_a_web_identity(system: System) -> None:
    assume = principals.anonymous_sts(system).assume_role_with_web_identity
    response = await call(assume, **ASSUME_PARAMETERS, WebIdentityToken=system.token(team="risk"))
    assert response["SubjectFromWebIdentityToken"] == "alice@example.com"
    assert response["Audience"] == "sixfold"
    assert response["Provider"] == development_issuer.format_issuer_url("local")
    assert response["AssumedRoleUser"]["Arn"].endswith(":assumed-role/payments/batch")
    credentials = response["Credentials"]
    assert credentials["AccessKeyId"].startswith("ASIA")
    assert 880 < credentials["Expiration"].timestamp() - system.clock.now() <= 900
    assert await call(principals.client(system, "kms", credentials).list_keys)
    record = await system.wait_for_audit_record("AssumeRoleWithWebIdentity")
    assert record["responseElements"] == {"credentials": {"accessKeyId": credentials["AccessKeyId"]}}
    assert record["userIdentity"]["userName"] == "alice@example.com"
    caller = await call(principals.client(system, "sts", credentials).get_caller_identity)
    assert re.fullmatch(r"AROA[A-Z2-7]{17}:batch", caller["UserId"])
    identity = (await system.wait_for_audit_record("GetCallerIdentity"))["userIdentity"]
    assert (identity["type"], identity["principalId"]) == ("AssumedRole", response["AssumedRoleUser"]["Arn"])


async def test_each_rejection_has_awss_code(system: System) -> None:
    good = {**ASSUME_PARAMETERS, "WebIdentityToken": system.token()}
    system.clock.ahead_s -= 7200
    old = system.token()
    system.clock.ahead_s += 7200
    rejections: list[tuple[dict[str, Any], tuple[str, int]]] = [
        ({"WebIdentityToken": "not.a.token"}, ("InvalidIdentityToken", 400)),
        ({"WebIdentityToken": old}, ("ExpiredTokenException", 400)),
        ({"WebIdentityToken": system.token("mallory@evil.test")}, ("AccessDenied", 403)),
        ({"RoleArn": format_role_arn("nobody")}, ("AccessDenied", 403)),
        ({"RoleArn": "arn:aws:iam::111111111111:role/x"}, ("ValidationError", 400)),
        ({"DurationSeconds": 43201}, ("ValidationError", 400)),
        ({"Policy": principals.document()}, ("MalformedPolicyDocument", 400)),
    ]
    assume = principals.anonymous_sts(system).assume_role_with_web_identity
    for changes, expected in rejections:
        assert await rejected(assume, **{**good, **changes}) == expected, changes
        await system.wait_for_audit_record("AssumeRoleWithWebIdentity", expected[0])


async def post(system: System, **kwargs: Any) -> httpx.Response:
    async with system.http() as http:
        return await http.post("/", **kwargs)


async def test_any_other_call_without_credentials_is_rejected_in_awss_shape(system: System) -> None:
    for form in ({}, {"Action": "GetCallerIdentity", "Version": "2011-06-15"}, {"Action": "AssumeRole"}):
        response = await post(system, data=form)
        assert response.status_code == 403
        assert "<Code>MissingAuthenticationToken</Code>" in response.text
    incomplete = {"Authorization": "AWS4-HMAC-SHA256 Credential=AKIA/20260101/us-east-1/kms/aws4_request"}
    for headers, code in (({}, "MissingAuthenticationTokenException"), (incomplete, "IncompleteSignatureException")):
        response = await post(system, json={}, headers={"X-Amz-Target": "TrentService.ListKeys", **headers})
        assert (response.status_code, response.json()["__type"]) == (400, code)
    response = await post(system, data={"Action": "GetCallerIdentity"}, headers=incomplete)
    assert response.status_code == 400
    assert "<Code>IncompleteSignature</Code>" in response.text


async def test_a_broken_form_is_rejected_and_never_a_crash(system: System) -> None:
    """Fields that stand twice, bytes that are no form, too much of it."""
    form = {"Content-Type": "application/x-www-form-urlencoded; charset=utf-8"}
    for body in (
        b"Action=AssumeRoleWithWebIdentity&Action=AssumeRole&Version=2011-06-15",
        b"&&&&",
        b"Action",
        b"\xff\xfe",
        b"a=1&" * 100 + b"a=1",
        b"Action=" + b"x" * 70_000,
    ):
        assert (await post(system, content=body, headers=form)).status_code in (400, 403, 413), body[:50]


async def test_the_operators_session_needs_the_bootstrap_credential(system: System) -> None:
    async with system.http() as http:
        assert (await http.post("/identity/operator-session")).status_code == 401
    await system.operator()
    await system.wait_for_audit_record("GetSessionToken")


async def test_s3_clients_get_the_list_of_supported_services(system: System) -> None:
    client = principals.client(system, "s3", await system.assume("payments"))
    with pytest.raises(botocore.exceptions.ClientError, match="this endpoint serves IAM, KMS, STS, by POST"):
        await call(client.list_buckets)


async def test_a_signature_that_is_not_the_sessions_own_is_rejected(system: System) -> None:
    credentials = await system.assume("payments")
    other = await system.assume("payments")
    wrong: list[tuple[dict[str, str], str]] = [
        ({"secret_access_key": other.secret_access_key}, "SignatureDoesNotMatch"),
        ({"access_key_id": other.access_key_id}, "InvalidClientTokenId"),
        ({"session_token": other.session_token}, "InvalidClientTokenId"),
        ({"session_token": credentials.session_token[:-4]}, "InvalidClientTokenId"),
        ({"session_token": ""}, "InvalidClientTokenId"),
        ({"access_key_id": "bootstrap"}, "InvalidClientTokenId"),
    ]
    for changes, code in wrong:
        client = principals.client(system, "sts", msgspec.structs.replace(credentials, **changes))
        assert (await rejected(client.get_caller_identity))[0] == code, changes


@pytest.fixture
def signing_clock(system: System, monkeypatch: pytest.MonkeyPatch) -> ShiftedClock:
    """The clock of botocore's signatures. It starts with the gateway's time."""
    clock = ShiftedClock()
    clock.ahead_s = system.clock.ahead_s

    def now() -> datetime.datetime:
        return datetime.datetime.fromtimestamp(clock.now(), datetime.UTC).replace(tzinfo=None)

    monkeypatch.setattr("botocore.auth.get_current_datetime", now)
    return clock


def presigned(client: Any, method: str = "GET", operation: str = "get_caller_identity", **options: Any) -> str:
    return str(client.generate_presigned_url(operation, HttpMethod=method, **options))


async def send(url: str, method: str = "GET", **options: Any) -> tuple[int, str]:
    """The status of the response, and the caller's ARN or the error's code and message in it."""
    async with httpx.AsyncClient(trust_env=False, timeout=HANG_TIMEOUT_S, verify=NO_CERTIFICATES) as http:
        response = await http.request(method, url, **options)
    assert response.headers["content-type"].startswith("text/xml"), response.text
    return response.status_code, " ".join(re.findall(r"<(?:Arn|Code|Message)>(.*?)</", response.text))


async def test_a_presigned_url_tells_who_signed_it(system: System, signing_clock: ShiftedClock) -> None:
    key = await principals.create_user(system, "alice")
    token = files.read_token(system.data_dir / files.DIRECTORY / files.BOOTSTRAP)
    bootstrap = {"AccessKeyId": "bootstrap", "SecretAccessKey": token}
    callers = (
        (principals.client(system, "sts", await system.assume("payments")), ":assumed-role/payments/sixfold"),
        (principals.client(system, "sts", key), ":user/alice"),
        (await principals.operator(system, "sts"), ":root"),
        (principals.client(system, "sts", bootstrap), ":root"),
    )
    for client, arn in callers:
        for method in ("GET", "POST"):
            status, caller_arn = await send(presigned(client, method), method)
            assert (status, caller_arn.endswith(arn)) == (200, True), caller_arn
    await system.wait_for_audit_record("GetCallerIdentity")


async def test_a_presigned_url_may_sign_more_headers(system: System, signing_clock: ShiftedClock) -> None:
    """Tokens for Kubernetes name their cluster so."""
    client = principals.client(system, "sts", await system.assume("payments"))
    client.meta.events.register(
        "before-sign.sts.GetCallerIdentity", lambda request, **_: request.headers.add_header("x-k8s-aws-id", "blue")
    )
    url = presigned(client, ExpiresIn=60)
    assert (await send(url, headers={"x-k8s-aws-id": "blue"}))[0] == 200
    for headers in ({"x-k8s-aws-id": "green"}, {}, {"x-k8s-aws-id": "blue", "x-amz-extra": "1"}):
        status, reason = await send(url, headers=headers)
        assert (status, reason.split()[0]) == (403, "SignatureDoesNotMatch"), headers


async def test_a_presigned_url_is_valid_for_15_minutes(system: System, signing_clock: ShiftedClock) -> None:
    """Whatever it says itself, as at AWS."""
    client = await principals.operator(system, "sts")
    now_s = system.clock.ahead_s
    for expires_s, age_s, status in ((60, 870, 200), (3600, 902, 403), (60, -200, 200), (60, -330, 403)):
        signing_clock.ahead_s = now_s - age_s
        outcome = await send(presigned(client, ExpiresIn=expires_s))
        assert outcome[0] == status, (expires_s, age_s, outcome)
        assert status == 200 or outcome[1].startswith(
            "SignatureDoesNotMatch invalid request signature: the URL is valid"
        )


async def test_a_changed_presigned_url_is_rejected(system: System, signing_clock: ShiftedClock) -> None:
    """Nothing of the URL is in the response, as its session token is a secret."""
    session = await system.assume("payments")
    other = await system.assume("payments")

    def signed_by(**changes: str) -> Any:
        return principals.client(system, "sts", msgspec.structs.replace(session, **changes))

    url = presigned(signed_by())
    mismatch = "SignatureDoesNotMatch"
    without_token = {"AccessKeyId": session.access_key_id, "SecretAccessKey": session.secret_access_key}
    wrong: list[tuple[str, dict[str, Any], int, str]] = [
        (url.replace("127.0.0.1", "localhost"), {}, 403, mismatch),
        (url + "&More=1", {}, 403, mismatch),
        (url.replace("Expires=3600", "Expires=3601"), {}, 403, mismatch),
        (url.replace("Expires=3600", "Expires=-1"), {}, 403, mismatch),
        (url.replace("eu-north-1", "us-east-1"), {}, 403, mismatch),
        (url.replace("Action=GetCallerIdentity", "Action=GetSessionToken"), {}, 403, mismatch),
        (url, {"method": "POST"}, 403, mismatch),
        (presigned(signed_by(), "POST"), {"method": "POST", "content": b"Action=GetSessionToken"}, 403, mismatch),
        (url, {"headers": {"X-Amz-Security-Token": other.session_token}}, 403, mismatch),
        (url + "&Action=GetCallerIdentity", {}, 400, "MalformedQueryString"),
        (url + "&X-Amz-Signature=" + "0" * 64, {}, 400, "MalformedQueryString"),
        (url + "&X-Amz%2DDate=20260101T000000Z", {}, 400, "MalformedQueryString"),
        (url.replace("X-Amz-Algorithm=AWS4-HMAC-SHA256", "X-Amz-Algorithm=AWS4"), {}, 400, "IncompleteSignature"),
        (url.replace("X-Amz-Credential", "Credential"), {}, 400, "IncompleteSignature"),
        (presigned(signed_by(secret_access_key=other.secret_access_key)), {}, 403, mismatch),
        (presigned(signed_by(session_token=other.session_token)), {}, 400, "InvalidClientTokenId"),
        (presigned(principals.client(system, "sts", without_token)), {}, 403, "InvalidClientTokenId"),
    ]
    for changed, options, status, code in wrong:
        actual_status, reason = await send(changed, **options)
        assert (actual_status, reason.split()[0]) == (status, code), (changed, reason)
        assert session.session_token[:40] not in reason
    assert (await send(url))[0] == 200


async def test_a_presigned_url_has_no_body(
    system: System, signing_clock: ShiftedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not even one that was signed."""
    body = b"Action=GetSessionToken&Version=2011-06-15"
    client = await principals.operator(system, "sts")
    for payload in (hashlib.sha256(body).hexdigest(), "UNSIGNED-PAYLOAD"):
        monkeypatch.setattr(SigV4QueryAuth, "payload", lambda *_, payload=payload: payload)
        status, reason = await send(presigned(client, "POST"), "POST", content=body)
        assert (status, reason.endswith("must be empty for a presigned URL")) == (403, True), reason


async def test_a_presigned_url_calls_nothing_but_get_caller_identity(
    system: System, signing_clock: ShiftedClock
) -> None:
    session = await system.operator()
    for service, operation in (("sts", "get_session_token"), ("iam", "list_users"), ("iam", "get_user")):
        for method in ("GET", "POST"):
            status, reason = await send(
                presigned(principals.client(system, service, session), method, operation), method
            )
            assert (status, reason.split()[0]) == (403, "AccessDenied")
            assert "cannot be called by a presigned URL; sign the request's headers" in reason
    await system.wait_for_audit_record("GetSessionToken", "AccessDenied")
    signer = Signer(session.access_key_id, session.secret_access_key, session.session_token)
    target = {"X-Amz-Target": "TrentService.ListKeys"}
    for signed_for, headers, code in (("kms", {}, "SignatureDoesNotMatch"), ("kms", target, "AccessDenied")):
        request = AWSRequest("GET", f"{system.url}/?Action=GetCallerIdentity&Version=2011-06-15", headers=headers)
        SigV4QueryAuth(signer, signed_for, "eu-north-1").add_auth(request)
        async with system.http() as http:
            response = await http.get(request.url, headers=headers)
        assert response.status_code in (400, 403)
        assert code in response.text
    async with system.http() as http:
        for path in ("/functions", "/identity/operator-session"):
            query = presigned(principals.client(system, "sts", session)).partition("?")[2]
            assert (await http.get(f"{path}?{query}")).status_code == 401


async def test_a_presigned_url_ends_with_its_access_key_or_session(system: System, signing_clock: ShiftedClock) -> None:
    key = await principals.create_user(system, "alice")
    url = presigned(principals.client(system, "sts", key))
    assert (await send(url))[0] == 200
    iam = await principals.operator(system)
    await call(iam.update_access_key, UserName="alice", AccessKeyId=key["AccessKeyId"], Status="Inactive")
    system.clock.ahead_s += 1
    assert (await send(url))[1].startswith("InvalidClientTokenId")
    session = await system.assume("payments", duration_s=900)
    system.clock.ahead_s += 600
    signing_clock.ahead_s = system.clock.ahead_s
    url = presigned(principals.client(system, "sts", session))
    assert (await send(url))[0] == 200
    system.clock.ahead_s += 301
    assert (await send(url))[1].startswith("ExpiredToken")
