"""The HTTP client for the gateway. It signs requests, so that the secret itself is never sent.

After a crash, another program may listen on the gateway's address. It would only get a signature, which is valid for
one request and five minutes.
"""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path
from typing import Any

import httpx

from sixfold import errors
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.network import credentials, sigv4
from sixfold.network.tls import trust

REGION = "local"
SERVICE = "sixfold"
TIMEOUT_S = 60.0


class Signature(httpx.Auth):
    """Signs requests with an access key (AWS Signature Version 4)."""

    requires_request_body = True

    def __init__(
        self,
        access_key: str,
        secret: str,
        clock: clocks.Clock | None = None,
        *,
        service: str = SERVICE,
        session_token: str = "",
    ) -> None:
        self._access_key = access_key
        self._secret = secret
        self._clock = clock or clocks.SystemClock()
        self._service = service
        self._session_token = session_token

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response]:
        """Adds the signature to a request. It covers the headers `host` and `x-amz-*`."""
        if self._session_token:
            request.headers["x-amz-security-token"] = self._session_token
        request.headers.pop("x-amz-date", None)  # of an earlier signature
        headers = [
            (name, value) for name, value in request.headers.items() if name == "host" or name.startswith("x-amz-")
        ]
        path, _, query = request.url.raw_path.decode().partition("?")
        signable = sigv4.Request(request.method, path, query, headers)
        request.headers.update(
            sigv4.build_auth_headers(
                self._access_key, self._secret, signable, request.content, self._service, REGION, self._clock.now()
            )
        )
        yield request


class OperatorSignature(Signature):
    """Signs requests as the operator, with the initial ("bootstrap") credential in the data directory."""

    def __init__(self, data_dir: Path, clock: clocks.Clock | None = None, *, service: str = SERVICE) -> None:
        """Reads the operator's credential, which signs requests. Raises CredentialError if it is missing."""
        secret = credentials.read_token(data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
        super().__init__(credentials.BOOTSTRAP.removesuffix(".token"), secret, clock, service=service)


class _WaitingClient(httpx.AsyncClient):
    """Declares its requests as waits, so that a command can show them."""

    async def send(self, request: httpx.Request, **options: Any) -> httpx.Response:
        with Wait(f"waiting for the gateway at {self.base_url}", f"{request.method} {request.url.path}"):
            return await super().send(request, **options)


def open_client(
    data_dir: Path, url: str, auth: Signature | None, *, timeout_s: float = TIMEOUT_S, ca_file: str = ""
) -> httpx.AsyncClient:
    """Returns a client for the gateway at `url`. Use it as an async context manager.

    It uses no proxy, and trusts the certificates that `trust.create_context` lists. Raises UsageError.
    """
    context = trust.create_context(url, data_dir, ca_file=ca_file)
    try:
        return _WaitingClient(base_url=url, auth=auth, verify=context, timeout=timeout_s, trust_env=False)
    except httpx.InvalidURL as error:
        raise errors.UsageError(f"expected a URL like http://HOST:6480, found {url!r}: {error}") from None
