"""Limits the rate of failed logins, without locking out valid callers at the same address.

Failures are counted by address, and by address and claimed identity. The first count turns further failures into status
429. The second one limits how many credentials are checked at all, so it limits guessing. It does not apply to a
credential that has logged in from that address before.
"""

from __future__ import annotations

import collections
import functools
import ipaddress
import re
from collections.abc import Hashable
from typing import NamedTuple

import structlog
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sixfold.gateway import auth, problems
from sixfold.gateway import aws_protocols as protocols
from sixfold.gateway.problems import Problem
from sixfold.gateway.signed_requests import is_presigned
from sixfold.machine import clock as clocks
from sixfold.network import sigv4

FAILURES_MAX = 20
"""Number of failures after which the limit applies."""
FAILURE_INTERVAL_S = 3.0
"""One failure is forgotten in this time."""
DELAY_S = 1.0
"""Under the limit, a credential waits this long before it is checked."""
WAITING_PER_IDENTITY_MAX = 8
WAITING_MAX = 512
"""Maximum number of requests that wait. Further ones are rejected without a check."""
ENTRIES_MAX = 10_000
"""Maximum size of each table. One more entry removes the one that was written longest ago."""
_LOG_INTERVAL_S = 60.0
_ACCESS_KEY_CHARS_MAX = 128
_SIGNATURE_CHARS = 64
_SIGNED_PASSWORD = re.compile(r"\d{8}T\d{6}Z[0-9a-f]{64}")
"""A password of Git that is a signature. Its user name is an access key."""


class FailureCounter:
    """Counts recent failures for each key, as a leaky bucket."""

    def __init__(self, clock: clocks.Clock) -> None:
        self._clock = clock
        self._empty_at_s: collections.OrderedDict[Hashable, float] = collections.OrderedDict()
        """When all failures of a key are forgotten, on the monotonic clock."""

    def __len__(self) -> int:
        return len(self._empty_at_s)

    def add(self, key: Hashable) -> None:
        """Counts a failure."""
        now_s = self._clock.monotonic()
        empty_at_s = max(self._empty_at_s.pop(key, now_s), now_s) + FAILURE_INTERVAL_S
        self._empty_at_s[key] = min(empty_at_s, now_s + FAILURES_MAX * FAILURE_INTERVAL_S)
        if len(self._empty_at_s) > ENTRIES_MAX:
            self._empty_at_s.popitem(last=False)

    def is_limited(self, key: Hashable) -> bool:
        """Whether `key` has used up its failures."""
        empty_at_s = self._empty_at_s.get(key)
        if empty_at_s is None:
            return False
        return empty_at_s - self._clock.monotonic() > (FAILURES_MAX - 1) * FAILURE_INTERVAL_S


def to_network(address: str) -> str:
    """Returns the key under which the failures of a client are counted. An IPv6 client usually owns a whole /64."""
    if ":" not in address:
        return address[:64]
    try:
        ip = ipaddress.IPv6Address(address)
    except ValueError:  # a proxy has reported it
        return address[:64]
    return str(ip.ipv4_mapped or ipaddress.IPv6Network((int(ip), 64), strict=False))


class _Login(NamedTuple):
    """What a request says about its caller."""

    network: str
    access_key: str
    """Empty for a token, which names no identity."""
    fingerprint: int
    """Hash of the network, with the access key or else the token."""


class LoginLimit:
    """ASGI middleware around authentication. A login has failed if a request with a credential gets no principal."""

    def __init__(self, app: ASGIApp, clock: clocks.Clock) -> None:
        self._app = app
        self._clock = clock
        self._by_network = FailureCounter(clock)
        self._by_identity = FailureCounter(clock)
        self._accepted: collections.OrderedDict[int, None] = collections.OrderedDict()
        """Fingerprints of successful logins, the most recent one last."""
        self._waiting: collections.Counter[tuple[str, str]] = collections.Counter()
        self._log_again_at_s = float("-inf")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        login = _parse_login(scope) if scope["type"] == "http" else None
        if login is None:
            await self._app(scope, receive, send)
            return
        identity = (login.network, login.access_key)
        must_wait = login.fingerprint not in self._accepted and self._by_identity.is_limited(identity)
        if must_wait and not await self._wait_for_turn(identity):
            await self._reject(login, "this credential was not checked; try again", scope, receive, send)
            return
        is_replaced = False

        async def send_and_count(message: Message) -> None:
            nonlocal is_replaced
            if message["type"] == "http.response.start":
                is_replaced = self._count(login, scope, message["status"])
            if not is_replaced:
                await send(message)

        await self._app(scope, receive, send_and_count)
        if is_replaced:
            await self._reject(login, "this credential is not valid either; correct it", scope, receive, send)

    async def _wait_for_turn(self, identity: tuple[str, str]) -> bool:
        """Delays a request. Returns False immediately if too many wait already."""
        if self._waiting[identity] >= WAITING_PER_IDENTITY_MAX or self._waiting.total() >= WAITING_MAX:
            return False
        self._waiting[identity] += 1
        try:
            await self._clock.sleep(DELAY_S)
        finally:
            self._waiting[identity] -= 1
            if not self._waiting[identity]:
                del self._waiting[identity]
        return True

    def _count(self, login: _Login, scope: Scope, status: int) -> bool:
        """Records the result of a login. Returns whether its response must be replaced by status 429."""
        if scope.get("principal") is not None:
            self._accepted[login.fingerprint] = None
            self._accepted.move_to_end(login.fingerprint)
            if len(self._accepted) > ENTRIES_MAX:
                self._accepted.popitem(last=False)
            return False
        if status >= 500 or "is_forwarded" in scope:  # the credential may be valid
            return False
        was_limited = self._by_network.is_limited(login.network)
        self._by_network.add(login.network)
        self._by_identity.add((login.network, login.access_key))
        return was_limited and status in (401, 403)

    async def _reject(self, login: _Login, detail: str, scope: Scope, receive: Receive, send: Send) -> None:
        now_s = self._clock.monotonic()
        if now_s >= self._log_again_at_s:
            self._log_again_at_s = now_s + _LOG_INTERVAL_S
            structlog.get_logger().warning("too many failed logins", action="login.limited", address=login.network)
        headers = {"Retry-After": f"{FAILURE_INTERVAL_S:.0f}", "x-amzn-ErrorType": "ThrottlingException"}
        problem = Problem(429, f"too many failed logins from {login.network}, and {detail}", headers=headers)
        response = protocols.to_rejection_response(scope, problem) or problems.to_response(problem)
        await response(scope, receive, send)


def _parse_login(scope: Scope) -> _Login | None:
    """Returns None for a request without a credential, such as the first one of git."""
    header = ""
    for name, value in scope["headers"]:
        if name == b"authorization":
            header = value.decode("latin-1")
            break
    if not header and not is_presigned(scope):
        return None
    address = scope["client"][0] if scope.get("client") else ""
    is_signed = header.startswith(sigv4.ALGORITHM) and len(header) <= sigv4.CACHED_CHARS_MAX
    if is_signed and (login := _parse_signed_login(address, header[:-_SIGNATURE_CHARS])):
        return login
    user, password = auth.parse_basic_auth(header)
    if user and _SIGNED_PASSWORD.fullmatch(password):
        return _build_key_login(address, user.partition("%")[0])
    network = to_network(address)
    return _Login(network, "", hash((network, "token", header or scope["query_string"])))


@functools.lru_cache(maxsize=sigv4.CACHE_ENTRIES_MAX)
def _parse_signed_login(address: str, header_start: str) -> _Login | None:
    """`header_start` is an Authorization header without its signature, so it is the same in a client's requests."""
    try:
        signed = sigv4.parse(header_start + "0" * _SIGNATURE_CHARS)
    except sigv4.SignatureError:
        return None
    return _build_key_login(address, signed.access_key)


def _build_key_login(address: str, access_key: str) -> _Login:
    network = to_network(address)
    return _Login(network, access_key[:_ACCESS_KEY_CHARS_MAX], hash((network, "access key", access_key)))
