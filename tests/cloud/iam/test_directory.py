"""The directory of users and roles, and the keys of issuers."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.iam import principals
from tests.cloud.iam.principals import ALLOW_ALL, call, rejected
from tests.cloud.iam.tokens import TestIssuer
from tests.cloud.kms.local_system import run_kms
from tests.support import buses

from sixfold.gateway.aws.errors import AwsError
from sixfold.testing import ManualClock
from sixfold_events.types.iam import PolicyChanged, RoleDefined, UserChanged
from sixfold_functions.iam import authorization
from sixfold_functions.iam.directory import Directory, InvalidEntryError, format_policy_arn, format_role_arn
from sixfold_functions.iam.sts import jwks_fetcher
from sixfold_functions.iam.tokens import oidc, sessions

DISCOVERY = "/.well-known/openid-configuration"
KEYS = "/keys"


@dataclass
class Site:
    """An issuer's web site: (status, headers, body) for each path, and the paths that were asked for."""

    url: str = ""
    responses: dict[str, tuple[int, dict[str, str], bytes]] = field(default_factory=dict)
    requested_paths: list[str] = field(default_factory=list)

    def publish(self, keys: list[dict[str, Any]], *, jwks_uri: str = "", issuer: str = "", max_age: int = 0) -> None:
        document = {"issuer": issuer or self.url, "jwks_uri": jwks_uri or f"{self.url}{KEYS}"}
        headers = {"Cache-Control": f"public, max-age={max_age}"} if max_age else {}
        self.responses[DISCOVERY] = (200, {}, json.dumps(document).encode())
        self.responses[KEYS] = (200, headers, json.dumps({"keys": keys}).encode())

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            head = await reader.readuntil(b"\r\n\r\n")
            path = head.split(b" ")[1].decode()
            self.requested_paths.append(path)
            status, headers, body = self.responses.get(path, (404, {}, b""))
            lines = {**headers, "Content-Length": str(len(body)), "Connection": "close"}
            text = "".join(f"{name}: {value}\r\n" for name, value in lines.items())
            writer.write(f"HTTP/1.1 {status} -\r\n{text}\r\n".encode() + body)
            await writer.drain()
        writer.close()


def issuer_at(issuer_site: Site, key_id: str = "k1") -> TestIssuer:
    """An issuer of that address with a key of its own."""
    return TestIssuer("ES256", url=issuer_site.url, key_id=key_id)


def role(condition: dict[str, dict[str, str]]) -> RoleDefined:
    return RoleDefined(
        entry="role/r",
        name="r",
        trust_policy=principals.trust(f"{principals.ACCOUNT}:user/alice"),
        policies={"permission": principals.document({**ALLOW_ALL, "Condition": condition})},
        defined_at_ms=1,
        role_id="AROAR",
        created_at_ms=1,
    )


def session(kind: str = sessions.ROLE, *, role: str = "r", name: str = "s", **more: Any) -> sessions.Session:
    return sessions.Session(
        access_key_id="ASIA", kind=kind, role=role, name=name, issued_at_s=0, expires_at_s=1, **more
    )


def test_a_definition_that_cannot_be_read_leaves_no_older_one_in_force() -> None:
    """A role that was written past the checks permits nothing, not what it permitted before."""
    directory = Directory()
    directory.apply(role({}))
    assert "r" in directory.roles
    with pytest.raises(InvalidEntryError, match="unknown"):
        directory.apply(role({"StringEquals": {"aws:NoSuch": "key"}}))
    assert "r" not in directory.roles
    directory.apply(role({}))
    assert "r" in directory.roles


def test_request_context_cannot_override_the_principal() -> None:
    directory = Directory()
    admin = format_role_arn("admin")
    directory.apply(role({"StringEquals": {"aws:PrincipalArn": admin}}))
    context = {"aws:PrincipalArn": (admin,)}
    caller = authorization.Caller.without_connection(session())
    assert not authorization.authorize(caller, "kms:Decrypt", "*", context, directory=directory, now_s=0).allowed
    assert authorization.simulate(caller, "kms:Decrypt", "*", context, directory=directory, now_s=0).allowed


@pytest.mark.parametrize("older", [session(role="gone"), session(principal_id="AROAOLD")], ids=["gone", "made again"])
def test_a_session_ends_with_its_role_whatever_else_allows_it(older: sessions.Session) -> None:
    """A key's policy or a grant may still name the role."""
    directory = Directory()
    directory.apply(role({}))
    caller = authorization.Caller.without_connection(older)
    assert authorization.authorize(caller, "kms:Decrypt", "*", {}, directory=directory, now_s=0).denied


@pytest.mark.parametrize(("kind", "final"), [(sessions.USER, False), (sessions.FEDERATED, True)])
def test_key_policy_can_bypass_the_boundary_of_a_user_but_not_of_its_federated_session(kind: str, final: bool) -> None:
    """Not whom the user let in under another name."""
    allow_all = principals.document(ALLOW_ALL)
    list_only = principals.document({**ALLOW_ALL, "Action": "kms:List*"})
    directory = Directory()
    limit = format_policy_arn("limit")
    event = PolicyChanged(
        entry="policy/limit",
        name="limit",
        policy_id="p",
        created_at_ms=1,
        updated_at_ms=1,
        document=list_only,
        versions={},
    )
    directory.apply(event)
    directory.apply(
        UserChanged(
            entry="user/u", name="u", user_id="id", created_at_ms=1, policies={"all": allow_all}, boundary=limit
        )
    )
    name, user = ("u", "") if kind == sessions.USER else ("guest", "u")
    bounded_session = session(kind, role="", principal_id="id", policies=(allow_all,), name=name, user=user)
    caller = authorization.Caller.without_connection(bounded_session)
    verdict = authorization.authorize(caller, "kms:Decrypt", "*", {}, directory=directory, now_s=0)
    assert (verdict.allowed, verdict.denied) == (False, final)


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    issuer_site = Site()
    async with await asyncio.start_server(issuer_site.serve, "127.0.0.1", 0) as server:
        issuer_site.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield issuer_site


async def fetch_key_ids(fetcher: jwks_fetcher.JwksClient, issuer: TestIssuer, key_id: str = "k1") -> list[str | None]:
    """The ids of the keys that a token of this key id is checked with."""
    registered = {issuer.url: oidc.Issuer(issuer.url, ("sixfold",), oidc.KeySet(()), fetched=True)}
    unverified = oidc.UnverifiedToken(oidc.Jws("", "ES256", key_id, b""), issuer.url, {})
    issuers = await fetcher.with_keys(registered, unverified)
    return [key.key_id for key in issuers[issuer.url].keys.keys]


async def test_a_provider_without_pinned_keys_opens_roles(site: Site, tmp_path: Path) -> None:
    issuer = issuer_at(site)
    site.publish([issuer.jwk()])
    async with run_kms(buses.BusLocation("embedded:", tmp_path)) as system:
        iam = await principals.operator(system)
        sts = principals.client(system, "sts", await system.operator())
        response = await call(iam.create_open_id_connect_provider, Url=site.url, ClientIDList=["sixfold"])
        arn = response["OpenIDConnectProviderArn"]
        trust = principals.web_trust(arn, {"StringEquals": {f"{site.url}:sub": "alice"}})
        role = await principals.create_role(system, "r", trust)
        now_s = int(system.clock.now())

        def build_parameters(signer: TestIssuer) -> dict[str, str]:
            text = signer.token(iat=now_s, exp=now_s + 600)
            return {"RoleArn": role, "RoleSessionName": "batch", "WebIdentityToken": text}

        assert (await call(sts.assume_role_with_web_identity, **build_parameters(issuer)))["Provider"] == site.url
        newer = issuer_at(site, "k2")
        site.publish([newer.jwk()])
        system.clock.ahead_s += jwks_fetcher.REFETCH_DELAY_S
        assert (await call(sts.assume_role_with_web_identity, **build_parameters(newer)))["Provider"] == site.url
        http_provider = {"Url": "http://login.example.com", "ClientIDList": ["sixfold"]}
        assert await rejected(iam.create_open_id_connect_provider, **http_provider) == ("InvalidInput", 400)
        await call(iam.delete_open_id_connect_provider, OpenIDConnectProviderArn=arn)
        assert await rejected(sts.assume_role_with_web_identity, **build_parameters(newer)) == (
            "InvalidIdentityToken",
            400,
        )


async def test_unknown_key_ids_cause_one_fetch_a_minute(site: Site) -> None:
    clock = ManualClock()
    issuer = issuer_at(site)
    site.publish([issuer.jwk()], max_age=100_000)
    fetcher = jwks_fetcher.JwksClient(clock)
    await asyncio.gather(*(fetch_key_ids(fetcher, issuer, f"made-up-{number}") for number in range(50)))
    assert site.requested_paths == [DISCOVERY, KEYS]
    for waited_s, key_id, fetches in (
        (jwks_fetcher.REFETCH_DELAY_S, "k1", 1),
        (0, "made-up", 2),
        (jwks_fetcher.FRESH_S_MAX - 1, "k1", 2),
        (1, "k1", 3),
    ):
        clock.advance(waited_s)
        await fetch_key_ids(fetcher, issuer, key_id)
        assert site.requested_paths == [DISCOVERY, KEYS] * fetches


async def test_last_good_keys_are_used_for_an_hour_while_the_issuer_is_unavailable(site: Site) -> None:
    clock = ManualClock()
    issuer = issuer_at(site)
    site.publish([issuer.jwk()])
    fetcher = jwks_fetcher.JwksClient(clock)
    assert await fetch_key_ids(fetcher, issuer) == ["k1"]
    site.responses.clear()
    clock.advance(jwks_fetcher.STALE_S_MAX - 1)
    assert await fetch_key_ids(fetcher, issuer) == ["k1"]
    clock.advance(1)
    with pytest.raises(AwsError, match="IDPCommunicationError"):
        await fetch_key_ids(fetcher, issuer)
    site.publish([issuer.jwk()])
    clock.advance(jwks_fetcher.REFETCH_DELAY_S)
    assert await fetch_key_ids(fetcher, issuer) == ["k1"]


def add_redirect(site: Site, issuer: TestIssuer) -> None:
    site.responses["/elsewhere"] = site.responses[KEYS]
    site.responses[KEYS] = (302, {"Location": "/elsewhere"}, b"")


def prefix_response(body: bytes) -> Callable[[Site, TestIssuer], None]:
    return lambda site, _: site.responses.update({KEYS: (200, {}, body + site.responses[KEYS][2])})


INVALID_SITES: dict[str, Callable[[Site, TestIssuer], None]] = {
    "other host": lambda site, issuer: site.publish(
        [issuer.jwk()], jwks_uri=f"{site.url.replace('127.0.0.1', 'localhost')}{KEYS}"
    ),
    "other issuer": lambda site, issuer: site.publish([issuer.jwk()], issuer="https://login.example.com"),
    "redirect": add_redirect,
    "too large": prefix_response(b" " * jwks_fetcher.BYTES_MAX),
    "no JSON": prefix_response(b"<html>"),
    "two keys of one id": lambda site, issuer: site.publish([issuer.jwk(), issuer_at(site).jwk()]),
    "a private key": lambda site, issuer: site.publish([{**issuer.jwk(), "d": "AAAA"}]),
    "no https": lambda _, issuer: setattr(issuer, "url", "http://login.example.com"),
}


@pytest.mark.parametrize("change", INVALID_SITES)
async def test_keys_that_are_not_the_issuers_own_are_rejected(site: Site, change: str) -> None:
    issuer = issuer_at(site)
    site.publish([issuer.jwk()])
    INVALID_SITES[change](site, issuer)
    with pytest.raises(AwsError, match="IDPCommunicationError"):
        await fetch_key_ids(jwks_fetcher.JwksClient(ManualClock()), issuer)
    assert "/elsewhere" not in site.requested_paths


async def test_unsupported_keys_in_a_fetched_set_are_ignored(site: Site) -> None:
    issuer = issuer_at(site)
    others = [{"kty": "EC", "crv": "P-384", "kid": "p384", "x": "AA", "y": "AA"}, {**issuer.jwk(), "alg": "ES384"}]
    site.publish([*others, {**issuer.jwk(), "x5c": ["AA"], "key_ops": ["verify"]}])
    assert await fetch_key_ids(jwks_fetcher.JwksClient(ManualClock()), issuer) == ["k1"]
