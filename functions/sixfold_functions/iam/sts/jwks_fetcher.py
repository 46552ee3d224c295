"""Fetches and caches the public keys of issuers that were registered without keys.

`URL/.well-known/openid-configuration` contains the URL of the keys, which must be on the issuer's own host. Only https
is used (or http on this machine), redirects are not followed, and the response size is limited. Tokens with unknown key
ids cause at most one request per minute.

Sources: OpenID Connect Discovery 1.0, sections 3 and 4; RFC 8725, section 3.8; RFC 9111 (max-age).
"""

from __future__ import annotations

import asyncio
import json
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import structlog

from sixfold.gateway.aws.errors import AwsError
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_functions.iam import directory
from sixfold_functions.iam.tokens import oidc

if TYPE_CHECKING:
    import httpx

FRESH_S_MIN = 300.0
FRESH_S_DEFAULT = 600.0
FRESH_S_MAX = 900.0
"""Minimum, default and maximum of the time after which an issuer's keys are fetched again (`max-age` of its
response)."""
REFETCH_DELAY_S = 60.0
"""Minimum time between two requests to the same issuer, even if tokens have unknown key ids."""
STALE_S_MAX = 3600.0
"""How long the last keys are used while the issuer does not respond. After that, a revoked key is no longer accepted."""
TIMEOUT_S = 10.0
"""Timeout for both requests together."""
BYTES_MAX = oidc.JWKS_CHARS_MAX
ISSUERS_MAX = 100
"""The same as AWS's quota for providers."""
_MAX_AGE = re.compile(r"(?:^|[,\s])max-age=(\d{1,9})(?:$|[,\s])", re.ASCII)


class FetchError(Exception):
    """The keys of an issuer could not be fetched."""


@dataclass
class _CachedKeys:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    keys: oidc.KeySet = field(default_factory=lambda: oidc.KeySet(()))
    fetched_s: float = float("-inf")
    fresh_s: float = 0.0
    requested_s: float = float("-inf")


class JwksClient:
    """Fetches and caches the public keys (JWKS) of OIDC token issuers. One instance per process."""

    def __init__(self, clock: clocks.Clock, verify: ssl.SSLContext | None = None) -> None:
        self._clock = clock
        self._verify = verify
        self._cache: dict[str, _CachedKeys] = {}

    async def with_keys(
        self, issuers: Mapping[str, oidc.Issuer], unverified: oidc.UnverifiedToken
    ) -> Mapping[str, oidc.Issuer]:
        """Returns `issuers` with the public keys that are needed to verify the token `unverified`.

        Raises AwsError (IDPCommunicationError) if the keys cannot be fetched.
        """
        issuer = issuers.get(unverified.issuer)
        if issuer is None or not issuer.fetched:
            return issuers
        return {issuer.url: issuer._replace(keys=await self._get_keys(issuer.url, unverified))}

    async def _get_keys(self, url: str, unverified: oidc.UnverifiedToken) -> oidc.KeySet:
        if url not in self._cache and len(self._cache) >= ISSUERS_MAX:
            self._cache.pop(next(iter(self._cache)))
        cached = self._cache.setdefault(url, _CachedKeys())
        async with cached.lock:
            now_s = self._clock.monotonic()
            has_key = cached.keys.find(unverified.signed.key_id, unverified.signed.algorithm) is not None
            if (
                now_s - cached.fetched_s >= cached.fresh_s or not has_key
            ) and now_s - cached.requested_s >= REFETCH_DELAY_S:
                cached.requested_s = now_s
                try:
                    cached.keys, cached.fresh_s = await self._fetch(url)
                    cached.fetched_s = now_s
                except FetchError as error:
                    structlog.get_logger().warning(
                        "cannot fetch the keys of an issuer", action="iam.jwks.failed", issuer=url, reason=str(error)
                    )
            if now_s - cached.fetched_s >= STALE_S_MAX:
                raise AwsError(
                    "IDPCommunicationError", "Couldn't retrieve verification key from your identity provider"
                )
            return cached.keys

    async def _fetch(self, url: str) -> tuple[oidc.KeySet, float]:
        import httpx  # most systems have no such issuer, and need not load it

        if problem := directory.find_issuer_url_problem(url):
            raise FetchError(problem)
        verify: ssl.SSLContext | bool = self._verify or True
        try:
            async with (
                asyncio.timeout(TIMEOUT_S),
                httpx.AsyncClient(follow_redirects=False, trust_env=False, verify=verify, timeout=TIMEOUT_S) as http,
            ):
                discovery, _ = await _get(http, url.rstrip("/") + "/.well-known/openid-configuration")
                text, fresh_s = await _get(http, keys_url(url, discovery))
        except TimeoutError as error:
            raise FetchError(f"no response within {TIMEOUT_S:g} s") from error
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            raise FetchError(f"{type(error).__name__}: {error}") from error
        try:
            return oidc.parse_jwks(text, lenient=True), fresh_s
        except oidc.MalformedKeySetError as error:
            raise FetchError(str(error)) from error


def keys_url(issuer: str, text: str) -> str:
    """Returns the URL of the issuer's public keys, from the discovery document `text`.

    Raises FetchError if the URL is not on the issuer's own host.
    """
    try:
        document: Any = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise FetchError("the discovery document is not JSON") from error
    if not isinstance(document, dict) or document.get("issuer") != issuer:
        raise FetchError(f"the discovery document does not belong to {issuer}")
    jwks_uri = document.get("jwks_uri")
    if not isinstance(jwks_uri, str) or _parse_origin(jwks_uri) != _parse_origin(issuer) or "#" in jwks_uri:
        raise FetchError(
            f"jwks_uri is {str(jwks_uri)[:256]!r}, expected a URL on the issuer's own host; register the issuer with its keys"
        )
    return jwks_uri


def _parse_origin(url: str) -> tuple[str, str | None, int | None] | None:
    try:
        parts = urlsplit(url)
        port = parts.port or {"https": 443, "http": 80}.get(parts.scheme)
    except ValueError:
        return None
    return None if parts.username or parts.password else (parts.scheme, parts.hostname, port)


async def _get(http: httpx.AsyncClient, url: str) -> tuple[str, float]:
    """Returns (response text, seconds for which it is fresh). Raises FetchError."""
    body = b""
    # Request no compression, so that a small response cannot expand to a large one.
    headers = {"Accept": "application/json", "Accept-Encoding": "identity"}
    async with http.stream("GET", url, headers=headers) as response:
        if response.status_code != 200:
            raise FetchError(f"{url} responded with {response.status_code}, expected 200 (redirects are not followed)")
        async for part in response.aiter_raw():
            body += part
            if len(body) > BYTES_MAX:
                raise FetchError(f"{url} is larger than {BYTES_MAX:,} bytes")
        max_age = _MAX_AGE.search(response.headers.get("cache-control", ""))
    try:
        return body.decode(), min(
            max(float(max_age.group(1)) if max_age else FRESH_S_DEFAULT, FRESH_S_MIN), FRESH_S_MAX
        )
    except UnicodeDecodeError as error:
        raise FetchError(f"{url} is not valid UTF-8") from error


def open_fetcher(process: Process) -> JwksClient:
    """Creates the client that fetches the public keys of token issuers.

    To share one client in a process, pass this function to `process.resources.get`.
    """
    return JwksClient(process.clock)
