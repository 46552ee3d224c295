"""Authentication of HTTP requests, in front of all routes.

Only the bodies of signed requests are buffered, to verify their signatures.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
import ipaddress
import socket
from collections.abc import Mapping, Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.routing import Match
from starlette.routing import Route as StarletteRoute
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sixfold import clock as clocks
from sixfold import sigv4
from sixfold.credentials import Principal, Verifier
from sixfold.gateway import problems
from sixfold.gateway.aws import endpoint, parser
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import BODY_BYTES_MAX, BODY_TIMEOUT_S, PasswordCheck, Route, SignedCallback, Signer

# Host names of the gateway.

NAMES_VARIABLE = "SIXFOLD_GATEWAY_NAMES"
"""Names that the gateway accepts in the `Host` header besides its own, separated by commas: of a proxy, a container or in
DNS."""
_HOST_CHARS_MAX = 255


class HostNames:
    """The names in the Host header that the gateway accepts."""

    def __init__(self, environment: Mapping[str, str], url: str) -> None:
        """Accepts loopback names, this machine's name, the host in `url`, and the names that `environment` adds.

        `url` is the gateway's address for local clients.
        """
        added = [name.strip() for name in environment.get(NAMES_VARIABLE, "").split(",")]
        names = ("localhost", "127.0.0.1", "::1", socket.gethostname(), urlsplit(url).hostname or "", *added)
        self._names = frozenset(name.lower() for name in names if name)

    def has(self, host: str, address: str) -> bool:
        """Whether a `Host` header names this gateway. `address` is the local address of the connection."""
        name = _without_port(host)
        if name in self._names or name == address or name.endswith(".localhost"):
            return True
        ip = _parse_address(name)
        return ip is not None and (ip.is_loopback or ip.is_unspecified or ip == _parse_address(address))

    def check(self, host: str | None, address: str) -> None:
        """Raises Problem (421) if the Host header `host` does not name this gateway. A missing header is accepted."""
        if host and not self.has(host, address):
            name = _without_port(host)[:_HOST_CHARS_MAX]
            raise Problem(
                421,
                f"expected one of the gateway's own names, found {name!r} in the Host header; use the "
                f"gateway's address, or add the name to {NAMES_VARIABLE} (separated by commas) where the "
                "gateway is started",
            )


def _without_port(host: str) -> str:
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    return name.lower().removesuffix(".")


def _parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        ip = ipaddress.ip_address(text)
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip  # a dual-stack socket reports IPv4 addresses this way


# Signed requests. Their bodies are buffered until the signature was verified, within a memory limit.
# Requests can be signed with the bootstrap credential (access key id `bootstrap`, its token as the secret) and with
# access keys that capabilities know.

BUFFERED_BYTES_MAX = 64 * 1024 * 1024
"""Maximum total size of buffered request bodies whose signatures are not verified yet; enough for eight of the
largest. If it is exceeded, the largest body is rejected."""


class UnverifiedRequest(NamedTuple):
    """A signed request whose signature is not verified yet."""

    signed: sigv4.AuthorizationHeader
    request: sigv4.Request
    examined: sigv4.SigningInput
    secret: str
    """The secret that must have signed the request."""
    principal: Principal
    """Owner of the secret."""

    def __repr__(self) -> str:
        return f"Claim({self.signed.access_key})"


class SignatureAuthenticator:
    """Authenticates HTTP requests that are signed with AWS Signature Version 4."""

    def __init__(
        self,
        verifier: Verifier,
        clock: clocks.Clock,
        signers: Sequence[Signer] = (),
        on_signed: Sequence[SignedCallback] = (),
    ) -> None:
        self._verifier = verifier
        self._signers = signers
        self._on_signed = on_signed
        self._clock = clock
        self._bodies = UnverifiedBodies()

    async def authenticate(self, header: str, scope: Scope, receive: Receive) -> tuple[Principal, Receive]:
        """Verifies the signature of a request. Raises Problem if it is not valid.

        `header` is the Authorization header; it is empty for a presigned URL. The check reads the body. So this returns
        the caller, and a new ASGI `receive` that delivers the body again.
        """
        request = _to_sigv4_request(scope)
        if not header:  # continues as the same call with its parameters in a form, also if it is rejected
            scope["method"], scope["aws_presigned"] = "POST", True
            scope["headers"] = [(b"content-type", endpoint.FORM.encode()), *scope["headers"]]
        claim = await self._look_up_key(header, request)
        body = await self._bodies.read(receive)
        await self._verify(claim, body)
        scope["aws_region"], scope["aws_service"] = claim.signed.region, claim.signed.service
        if not header:
            body = claim.request.query.encode()
        return claim.principal, _replay_body(body, receive)

    async def _look_up_key(self, header: str, request: sigv4.Request) -> UnverifiedRequest:
        """Looks up the access key of a signed request, and does the checks that need no body. Raises Problem.

        The signature itself is not verified yet. To verify it, pass the result to the method `_verify`.
        """
        try:
            if header:
                signed = sigv4.parse(header)
                examined = sigv4.examine(signed, request, self._clock.now())
            else:
                fields = parser.parse_form(request.query.encode())
                signed, request, examined = sigv4.examine_presigned(fields, request, self._clock.now())
            return UnverifiedRequest(
                signed, request, examined, *await self._require_secret(signed.access_key, examined)
            )
        except sigv4.SignatureError as error:
            raise _to_problem(error) from error
        except AwsError as aws_error:
            raise Problem(400, aws_error.message, headers={"x-amzn-ErrorType": aws_error.code}) from aws_error

    async def _verify(self, claim: UnverifiedRequest, body: bytes) -> None:
        """Verifies the signature of the request `claim`, which has this `body`. Raises Problem if it is wrong."""
        signed = claim.signed
        try:
            sigv4.verify(signed, claim.request, claim.examined, hashlib.sha256(body).hexdigest(), claim.secret)
            for callback in self._on_signed:
                await callback(claim.principal, signed.service, signed.region)
        except sigv4.SignatureError as error:
            raise _to_problem(error) from error

    async def look_up_secret(self, access_key: str, session_token: str | None) -> tuple[str, Principal] | None:
        """Returns the secret and the owner of an access key; None if it is unknown.

        Raises SignatureError for a known key that is not accepted.
        """
        credential = self._verifier.signer(access_key) if session_token is None else None
        for signer in self._signers:
            credential = credential or await signer(access_key, session_token)
        return credential

    async def _require_secret(self, access_key: str, examined: sigv4.SigningInput) -> tuple[str, Principal]:
        # With two session tokens, the values are joined to an unknown one.
        credential = await self.look_up_secret(access_key, examined.values.get("x-amz-security-token"))
        if credential is None:
            raise sigv4.SignatureError(
                "UnrecognizedClientException",
                "unknown access key or session token; sign with the credentials of a session, or with the "
                "access key id `bootstrap` and the token in <data directory>/credentials/bootstrap.token as "
                "the secret, without a session token",
            )
        return credential


class UnverifiedBodies:
    """Buffers the bodies of requests whose signatures are not verified yet, within limits of time and total size."""

    def __init__(self) -> None:
        self._sizes: dict[asyncio.Timeout, int] = {}
        """Buffered bytes of each request. The key is the timeout for receiving the rest of its body."""
        self._buffered_bytes = 0

    async def read(self, receive: Receive) -> bytes:
        """Returns the whole body of a request. Raises Problem."""
        parts: list[bytes] = []
        wait = asyncio.timeout(BODY_TIMEOUT_S)
        self._sizes[wait] = 0
        try:
            async with wait:
                more = True
                while more:
                    message = await receive()
                    if message["type"] != "http.request":
                        raise Problem(400, "the client disconnected before the end of its request's body")
                    parts.append(message.get("body", b""))
                    self._reserve(wait, len(parts[-1]))
                    more = message.get("more_body", False)
        except TimeoutError as error:
            if wait not in self._sizes:
                raise _overloaded_error() from error
            raise Problem(408, f"the request's body did not arrive within {BODY_TIMEOUT_S:g} s") from error
        finally:
            self._buffered_bytes -= self._sizes.pop(wait, 0)
        return b"".join(parts)

    def _reserve(self, wait: asyncio.Timeout, size: int) -> None:
        """Adds `size` bytes to the buffered body of a request. Raises Problem if this request is rejected.

        If all bodies together exceed `BUFFERED_BYTES_MAX`, the request with the largest body is rejected, so that large
        requests of unauthenticated clients do not block small ones.
        """
        if wait in self._sizes:
            self._sizes[wait] += size
            self._buffered_bytes += size
            if self._sizes[wait] > BODY_BYTES_MAX:
                raise Problem(413, f"the body of a signed request exceeds {BODY_BYTES_MAX:,} bytes")
        while self._buffered_bytes > BUFFERED_BYTES_MAX:
            largest = max(self._sizes, key=self._sizes.__getitem__)
            self._buffered_bytes -= self._sizes.pop(largest)
            if largest is not wait and not largest.expired():
                largest.reschedule(0.0)
        if wait not in self._sizes:
            raise _overloaded_error()


def _overloaded_error() -> Problem:
    return Problem(503, "too many signed requests at once; try again", headers={"Retry-After": "1"})


def _to_problem(error: sigv4.SignatureError) -> Problem:
    return Problem(error.status, str(error), headers={"x-amzn-ErrorType": error.code})


def _is_presigned(scope: Scope) -> bool:
    """Whether a request without an Authorization header is an AWS call by a presigned URL."""
    return scope["path"] == "/" and scope["method"] in ("GET", "POST") and b"X-Amz-Signature=" in scope["query_string"]


def _to_sigv4_request(scope: Scope) -> sigv4.Request:
    return sigv4.Request(
        method=scope["method"],
        path=scope["raw_path"].decode("latin-1"),
        query=scope["query_string"].decode("latin-1"),
        headers=[(name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in scope["headers"]],
    )


def _replay_body(body: bytes, receive: Receive) -> Receive:
    """Wraps the ASGI callable `receive`, so that its first call returns `body`, which was already read."""
    is_replayed = False

    async def replay() -> Message:
        nonlocal is_replayed
        if is_replayed:
            return await receive()
        is_replayed = True
        return {"type": "http.request", "body": body, "more_body": False}

    return replay


HEADER_BYTES_MAX = 32 * 1024
"""Maximum size of all headers. nginx also accepts 32 KiB (four buffers of 8)."""
# Offers both schemes: Bearer for programs, and Basic because git asks its credential helper only then.
CHALLENGE = 'Basic realm="sixfold", charset="UTF-8", Bearer realm="sixfold"'

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
"""Methods that change nothing, so links from other sites are allowed."""


class Authentication:
    """ASGI middleware that identifies the caller and stores it in `scope["principal"]`.

    A request without a valid credential gets status 401, unless its route is public.
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        names: HostNames,
        verifier: Verifier,
        signatures: SignatureAuthenticator,
        passwords: Sequence[PasswordCheck],
        public: Sequence[StarletteRoute],
    ) -> None:
        self._app = app
        self._names = names
        self._verifier = verifier
        self._signatures = signatures
        self._passwords = passwords
        self._public = tuple(public)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["type"] != "http":
            return  # websockets are not supported; the server closes the connection
        try:
            receive = await self._authenticate(scope, receive)
        except Problem as problem:
            response = endpoint.to_rejection_response(scope, problem) or problems.to_response(problem)
            await response(scope, receive, send)
            return
        await self._app(scope, receive, send)

    async def _authenticate(self, scope: Scope, receive: Receive) -> Receive:
        """Identifies the caller and stores it in `scope["principal"]`. Raises Problem if the request is rejected.

        Returns the ASGI `receive` from which the app must read the body. It is a new one for a signed request, because
        the signature check has already read the body.
        """
        if sum(len(name) + len(value) for name, value in scope["headers"]) > HEADER_BYTES_MAX:
            raise Problem(431, f"the headers exceed {HEADER_BYTES_MAX:,} bytes")
        headers = Headers(scope=scope)
        self._names.check(headers.get("host"), (scope.get("server") or ("",))[0])
        header = headers.get("authorization", "")
        public = any(route.matches(scope)[0] is Match.FULL for route in self._public)
        if header.startswith(sigv4.ALGORITHM) or (not header and _is_presigned(scope)):
            scope["principal"], receive = await self._signatures.authenticate(header, scope, receive)
            return receive
        # Protection against cross-site requests. Browsers do not add signatures or bearer tokens automatically, but
        # they can send forms to public routes.
        if header[:7].lower() != "bearer " and scope["method"] not in SAFE_METHODS and _is_cross_site(headers):
            raise Problem(
                403, "rejected a request from a page of another site; only the gateway's own pages may make changes"
            )
        user, password = parse_basic_auth(header)
        principal = self._verifier.principal(password) if header else None
        if user and principal is None:
            principal = await self._authenticate_user(user, password, scope)
        scope["principal"] = principal
        if principal is not None or public:
            return receive
        reason = "invalid credential" if header else "missing credential"
        raise Problem(
            401,
            f"{reason}: send the token in <data directory>/credentials/bootstrap.token as `Authorization: "
            "Bearer TOKEN`, or as the password with git",
            headers={"WWW-Authenticate": CHALLENGE},
        )

    async def _authenticate_user(self, user: str, password: str, scope: Scope) -> Principal | None:
        try:
            for check in self._passwords:
                if (principal := await check(user, password, scope, self._signatures.look_up_secret)) is not None:
                    return principal
        except sigv4.SignatureError as error:
            raise _to_problem(error) from error
        return None


def _is_cross_site(headers: Headers) -> bool:
    """Whether a browser marks the request as cross-site.

    Other programs, such as git, send no such headers.

    Sources: W3C Fetch Metadata Request Headers, section 2.3; RFC 6454, section 7 (Origin).
    """
    site, origin = headers.get("sec-fetch-site"), headers.get("origin")
    if site is not None:
        return site not in ("same-origin", "none")
    return origin is not None and origin.partition("://")[2] != headers.get("host")


def parse_basic_auth(header: str) -> tuple[str, str]:
    """User name and password of an Authorization header.

    For Bearer, the user is empty and the password is the token.
    """
    scheme, _, value = header.partition(" ")
    value = value.strip()
    if scheme.lower() == "bearer":
        return "", value
    if scheme.lower() == "basic":
        try:
            user, _, password = base64.b64decode(value, validate=True).decode().partition(":")
        except (binascii.Error, ValueError):
            return "", ""
        return user, password
    return "", ""


class Guard:
    """ASGI middleware for one route. Rejects callers that the route does not allow, and too large bodies."""

    def __init__(self, app: ASGIApp, route: Route) -> None:
        self._app = app
        self._route = route

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        route, principal = self._route, scope.get("principal")
        if not route.public and (principal is None or principal.kind not in route.allow):
            raise Problem(403, f"only {' and '.join(route.allow)} may call this; {_describe_caller(principal)}")
        limit = route.body_bytes_max
        if limit is not None:
            length = Headers(scope=scope).get("content-length", "0")
            if length.isdigit() and int(length) > limit:
                raise _too_large_error(limit)
            receive = _limit_body(receive, limit)
        await self._app(scope, receive, send)


def _describe_caller(principal: Principal | None) -> str:
    return (
        f"the credential belongs to {principal.kind} {principal.name}" if principal else "the request has no credential"
    )


def _too_large_error(limit: int) -> Problem:
    # The server reads and discards the rest of the body, so that the client gets this response instead of a reset
    # connection.
    return Problem(413, f"the request's body exceeds {limit:,} bytes")


def _limit_body(receive: Receive, limit: int) -> Receive:
    received_bytes = 0

    async def receive_and_count() -> Message:
        nonlocal received_bytes
        message = await receive()
        if message["type"] == "http.request":
            received_bytes += len(message.get("body", b""))
            if received_bytes > limit:
                raise _too_large_error(limit)
        return message

    return receive_and_count
