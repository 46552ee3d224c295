"""Authenticates signed requests. Their bodies are buffered until the signature is verified, within a memory limit.

Only S3's bodies are streamed. Requests can be signed with the bootstrap credential (access key id
`bootstrap`, its token as the secret) and with access keys that capabilities know.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from starlette.types import Message, Receive, Scope

from sixfold.gateway import aws_protocols as protocols
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import BODY_BYTES_MAX, BODY_TIMEOUT_S, SignedCallback, Signer
from sixfold.machine import clock as clocks
from sixfold.network import sigv4
from sixfold.network.credentials import Principal, Verifier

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


class UnverifiedBodies:
    """Buffers the bodies of requests whose signatures are not verified yet, within limits of time and total size."""

    def __init__(self) -> None:
        self._sizes: dict[asyncio.Timeout, int] = {}
        """Buffered bytes of each request. The key is the timeout for receiving the rest of its body."""
        self._buffered_bytes = 0

    async def read(self, receive: Receive, bytes_max: int = BODY_BYTES_MAX) -> bytes:
        """Returns the whole body of a request. Raises Problem."""
        parts: list[bytes] = []
        wait = asyncio.timeout(BODY_TIMEOUT_S)
        self._sizes[wait] = 0
        try:
            async with wait:
                has_more = True
                while has_more:
                    message = await receive()
                    if message["type"] != "http.request":
                        raise Problem(400, "the client disconnected before the end of its request's body")
                    parts.append(message.get("body", b""))
                    self._reserve(wait, len(parts[-1]), bytes_max)
                    has_more = message.get("more_body", False)
        except TimeoutError as error:
            if wait not in self._sizes:
                raise _overloaded_error() from error
            raise Problem(408, f"the request's body did not arrive within {BODY_TIMEOUT_S:g} s") from error
        finally:
            self._buffered_bytes -= self._sizes.pop(wait, 0)
        return b"".join(parts)

    def _reserve(self, wait: asyncio.Timeout, size: int, bytes_max: int) -> None:
        """Adds `size` bytes to the buffered body of a request. Raises Problem if this request is rejected.

        If all bodies together exceed `BUFFERED_BYTES_MAX`, the request with the largest body is rejected, so that large
        requests of unauthenticated clients do not block small ones.
        """
        if wait in self._sizes:
            self._sizes[wait] += size
            self._buffered_bytes += size
            if self._sizes[wait] > bytes_max:
                raise Problem(413, f"the body of a signed request exceeds {bytes_max:,} bytes")
        while self._buffered_bytes > BUFFERED_BYTES_MAX:
            largest = max(self._sizes, key=self._sizes.__getitem__)
            self._buffered_bytes -= self._sizes.pop(largest)
            if largest is not wait and not largest.expired():
                largest.reschedule(0.0)
        if wait not in self._sizes:
            raise _overloaded_error()


@dataclass(eq=False)
class SignatureAuthenticator:
    """Authenticates HTTP requests that are signed with AWS Signature Version 4."""

    verifier: Verifier
    clock: clocks.Clock
    signers: Sequence[Signer] = ()
    on_signed: Sequence[SignedCallback] = ()
    _bodies: UnverifiedBodies = field(default_factory=UnverifiedBodies, init=False)

    async def authenticate(self, header: str, scope: Scope, receive: Receive) -> tuple[Principal, Receive]:
        """Verifies the signature of a request. Raises Problem if it is not valid.

        `header` is the Authorization header; it is empty for a presigned URL. The check reads the body. So this returns
        the caller, and a new ASGI `receive` that delivers the body again.
        """
        request = _to_sigv4_request(scope)
        if not header:  # continues as the same call with its parameters in a form, also if it is rejected
            scope["method"] = "POST"
            scope["aws_presigned"] = True
            scope["headers"] = [(b"content-type", protocols.FORM.encode()), *scope["headers"]]
        claim = await self._look_up_key(header, request)
        scope["aws_region"] = claim.signed.region
        scope["aws_service"] = claim.signed.service
        if header and claim.signed.service == protocols.S3 and (aws := protocols.find()):
            await self._verify(claim, aws.get_s3_payload_hash(scope))
            return claim.principal, aws.open_s3_body(scope, receive)
        has_code = claim.signed.service == "lambda"  # an archive can be in the body; its route has a limit too
        body = await self._bodies.read(receive, BUFFERED_BYTES_MAX if has_code else BODY_BYTES_MAX)
        await self._verify(claim, hashlib.sha256(body).hexdigest())
        if not header:
            body = claim.request.query.encode()
        scope["read_body"] = body
        return claim.principal, _replay_body(body, receive)

    async def _look_up_key(self, header: str, request: sigv4.Request) -> UnverifiedRequest:
        """Looks up the access key of a signed request, and does the checks that need no body. Raises Problem.

        The signature itself is not verified yet. To verify it, pass the result to the method `_verify`.
        """
        try:
            if header:
                signed = sigv4.parse(header)
                examined = sigv4.examine(signed, request, self.clock.now())
            else:
                fields = protocols.require().parse_form(request.query.encode())
                signed, request, examined = sigv4.examine_presigned(fields, request, self.clock.now())
            return UnverifiedRequest(
                signed, request, examined, *await self._require_secret(signed.access_key, examined)
            )
        except sigv4.SignatureError as error:
            raise to_problem(error) from error
        except AwsError as aws_error:
            raise Problem(400, aws_error.message, headers={"x-amzn-ErrorType": aws_error.code}) from aws_error

    async def _verify(self, claim: UnverifiedRequest, body_sha256: str) -> None:
        """Verifies the signature of the request `claim`, whose body has this hash. Raises Problem if it is wrong."""
        signed = claim.signed
        try:
            sigv4.verify(signed, claim.request, claim.examined, body_sha256, claim.secret)
            for callback in self.on_signed:
                await callback(claim.principal, signed.service, signed.region)
        except sigv4.SignatureError as error:
            raise to_problem(error) from error

    async def look_up_secret(self, access_key: str, session_token: str | None) -> tuple[str, Principal] | None:
        """Returns the secret and the owner of an access key; None if it is unknown.

        Raises SignatureError for a known key that is not accepted.
        """
        credential = self.verifier.find_signer(access_key) if session_token is None else None
        for signer in self.signers:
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


def _overloaded_error() -> Problem:
    return Problem(503, "too many signed requests at once; try again", headers={"Retry-After": "1"})


def to_problem(error: sigv4.SignatureError) -> Problem:
    """Converts the error of a signature to an HTTP error with AWS's error code."""
    return Problem(error.status, str(error), headers={"x-amzn-ErrorType": error.code})


def is_presigned(scope: Scope) -> bool:
    """Whether a request without an Authorization header is an AWS call by a presigned URL."""
    is_call = scope["path"] == "/" and scope["method"] in ("GET", "POST")
    return is_call and b"X-Amz-Signature=" in scope["query_string"] and protocols.find() is not None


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
