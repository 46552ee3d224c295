"""Signs requests to the gateway, so that the secret itself is never sent.

After a crash, another program may listen on the gateway's address. It would only get a signature, which is valid for
one request and five minutes.
"""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path
from typing import Any

import httpx

from sixfold import clock as clocks
from sixfold.auth import credentials, sigv4
from sixfold.concurrency.waits import Wait

REGION = "local"
SERVICE = "sixfold"


class Signature(httpx.Auth):
    """Signs requests with an access key (AWS Signature Version 4)."""

    requires_request_body = True

    def __init__(self, access_key: str, secret: str, clock: clocks.Clock | None = None) -> None:
        self._access_key = access_key
        self._secret = secret
        self._clock = clock or clocks.SystemClock()

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response, None]:
        """Adds the signature to a request."""
        path, _, query = request.url.raw_path.decode().partition("?")
        signable = sigv4.Request(request.method, path, query, [("host", request.headers["host"])])
        request.headers.update(
            sigv4.build_auth_headers(
                self._access_key, self._secret, signable, request.content, SERVICE, REGION, self._clock.now()
            )
        )
        yield request


class WaitingClient(httpx.AsyncClient):
    """An HTTP client for the gateway whose requests are declared as waits, so that a command can show them."""

    async def send(self, request: httpx.Request, **options: Any) -> httpx.Response:
        """Sends `request` and returns the response."""
        with Wait(f"waiting for the gateway at {self.base_url}", f"{request.method} {request.url.path}"):
            return await super().send(request, **options)


class OperatorSignature(Signature):
    """Signs requests as the operator, with the initial ("bootstrap") credential in the data directory."""

    def __init__(self, data_dir: Path, clock: clocks.Clock | None = None) -> None:
        """Reads the operator's credential, which signs requests. Raises CredentialError if it is missing."""
        secret = credentials.read_token(data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
        super().__init__(credentials.BOOTSTRAP.removesuffix(".token"), secret, clock)
