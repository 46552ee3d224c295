"""Authentication of HTTP requests, in front of all routes."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass

from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Match
from starlette.routing import Route as StarletteRoute
from starlette.types import ASGIApp, Receive, Scope, Send

from sixfold.bus.base import BusUnavailableError
from sixfold.gateway import aws_protocols as protocols
from sixfold.gateway import problems
from sixfold.gateway.host_names import HostNames
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import PasswordCheck
from sixfold.gateway.signed_requests import SignatureAuthenticator, is_presigned, to_problem
from sixfold.network import sigv4
from sixfold.network.credentials import Principal, Verifier

HEADER_BYTES_MAX = 32 * 1024
"""Maximum size of all headers. nginx also accepts 32 KiB (four buffers of 8)."""
# Offers both schemes: Bearer for programs, and Basic because git asks its credential helper only then.
CHALLENGE = 'Basic realm="sixfold", charset="UTF-8", Bearer realm="sixfold"'

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
"""Methods that change nothing, so links from other sites are allowed."""


@dataclass(eq=False)
class Authentication:
    """ASGI middleware that identifies the caller and stores it in `scope["principal"]`.

    A request without a valid credential gets status 401, unless its route is public.
    """

    app: ASGIApp
    _: KW_ONLY
    names: HostNames
    verifier: Verifier
    signatures: SignatureAuthenticator
    passwords: Sequence[PasswordCheck]
    public: Sequence[StarletteRoute]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self.app(scope, receive, send)
            return
        if scope["type"] != "http":
            return  # websockets are not supported; the server closes the connection
        try:
            receive = await self._authenticate(scope, receive)
        except (Problem, BusUnavailableError) as error:
            await to_rejection(scope, problems.from_exception(error))(scope, receive, send)
            return
        await self.app(scope, receive, send)

    async def _authenticate(self, scope: Scope, receive: Receive) -> Receive:
        """Identifies the caller and stores it in `scope["principal"]`. Raises Problem if the request is rejected.

        Returns the ASGI `receive` from which the app must read the body. It is a new one for a signed request, because
        the signature check has already read the body.
        """
        if sum(len(name) + len(value) for name, value in scope["headers"]) > HEADER_BYTES_MAX:
            raise Problem(431, f"the headers exceed {HEADER_BYTES_MAX:,} bytes")
        headers = Headers(scope=scope)
        if "is_from_zone" not in scope:  # that zone has compared it with its own names
            self.names.check(headers.get("host"), (scope.get("server") or ("",))[0])
        header = headers.get("authorization", "")
        if header.startswith(sigv4.ALGORITHM) or (not header and is_presigned(scope)):
            scope["principal"], receive = await self.signatures.authenticate(header, scope, receive)
            return receive
        # Protection against cross-site requests. Browsers do not add signatures or bearer tokens automatically, but
        # they can send forms to public routes.
        if header[:7].lower() != "bearer " and scope["method"] not in SAFE_METHODS and _is_cross_site(headers):
            raise Problem(
                403, "rejected a request from a page of another site; only the gateway's own pages may make changes"
            )
        user, password = parse_basic_auth(header)
        principal = self.verifier.find_principal(password) if header else None
        if user and principal is None:
            principal = await self._authenticate_user(user, password, scope)
        scope["principal"] = principal
        if principal is not None or any(route.matches(scope)[0] is Match.FULL for route in self.public):
            return receive
        reason = "invalid credential" if header else "missing credential"
        raise Problem(
            401,
            f"{reason}: send the token in {self.verifier.token_location} as `Authorization: "
            "Bearer TOKEN`, or as the password with git",
            headers={"WWW-Authenticate": CHALLENGE},
        )

    async def _authenticate_user(self, user: str, password: str, scope: Scope) -> Principal | None:
        try:
            for check in self.passwords:
                if (principal := await check(user, password, scope, self.signatures.look_up_secret)) is not None:
                    return principal
        except sigv4.SignatureError as error:
            raise to_problem(error) from error
        return None


def to_rejection(scope: Scope, problem: Problem) -> Response:
    """Returns the response to a request that reaches no route, in a format that its client shows."""
    if problem.status >= 500 and Headers(scope=scope).get("user-agent", "").startswith("git/"):
        return PlainTextResponse(f"{problem}\n", problem.status)
    return protocols.to_rejection_response(scope, problem) or problems.to_response(problem)


def _is_cross_site(headers: Headers) -> bool:
    """Whether a browser marks the request as cross-site.

    Other programs, such as git, send no such headers.

    Sources: W3C Fetch Metadata Request Headers, section 2.3; RFC 6454, section 7 (Origin).
    """
    site = headers.get("sec-fetch-site")
    origin = headers.get("origin")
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
        except binascii.Error, ValueError:
            return "", ""
        return user, password
    return "", ""
