"""HTTP client for the gateway. Requests are signed with the agent's credential, so its token is never sent.

`messages.py` defines the bodies. To keep the agent small, this module signs requests and speaks HTTP itself:
`sixfold.sigv4` would import the framework, and `http.client` needs 2.6 MB. It uses HTTP/1.0, where a response is never
chunked and ends with its connection. Sources: RFC 1945; AWS IAM User Guide, "Create a signed AWS API request".
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import json
import re
import socket
import time
import urllib.parse
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

from sixfold_functions.deploy.agent.settings import Settings

REGION = "local"
RESPONSE_TIMEOUT_S = 30.0
"""Longest wait for the next bytes of a response, in addition to the wait time of a long poll."""
RESPONSE_BYTES_MAX = 1 << 20
_SERVICE = "sixfold"
_CHUNK_BYTES = 1 << 18
_LINE_BYTES_MAX, _HEADERS_MAX = 8192, 100


class GatewayError(Exception):
    """A request to the gateway failed."""


class UnreachableError(GatewayError):
    """The gateway does not respond or is temporarily unavailable. A retry may succeed."""


class RejectedError(GatewayError):
    """The gateway rejected the request. A retry does not help."""


class Connection:
    """Sends requests to the gateway. Every method blocks, may be called from any thread, and raises GatewayError."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def url(self) -> str:
        """Returns the gateway's current URL."""
        gateway = self._settings.gateway
        if gateway.startswith(("http://", "https://")):
            return gateway
        try:
            with open(gateway, "rb") as file:
                return str(json.load(file)["url"])
        except (OSError, LookupError, TypeError, ValueError) as error:
            raise UnreachableError(
                f"{gateway} does not contain the gateway's URL ({error}); start the system, or set --gateway to a URL"
            ) from error

    def poll_commands(self, after: int, wait_s: float) -> tuple[list[dict[str, Any]], bool]:
        """Fetches this instance's signed commands from the gateway, starting after the offset given as `after`.

        Waits up to `wait_s` for a command. Returns the commands, and whether the instance has an IAM role.
        """
        path = f"/deploy/agents/{self._settings.instance}/commands?after={after}&wait={wait_s:g}"
        with self._request("GET", path, wait_s=wait_s) as response:
            body = _read(response, RESPONSE_BYTES_MAX)
        try:
            document = json.loads(body)
            return [
                {
                    "position": int(envelope["position"]),
                    "payload": str(envelope["payload"]),
                    "signature": str(envelope["signature"]),
                }
                for envelope in document["commands"]
            ], bool(document.get("role"))
        except (LookupError, TypeError, ValueError, OverflowError, RecursionError) as error:
            raise UnreachableError(f"the gateway sent an invalid response: {error!r}") from error

    def fetch_credentials(self) -> bytes:
        """Requests new credentials for the role of this instance. Returns `InstanceCredentials` as JSON."""
        with self._request("POST", "/identity/instance-credentials") as response:
            return _read(response, RESPONSE_BYTES_MAX)

    def send_reports(self, reports: Sequence[dict[str, Any]]) -> None:
        """Sends the agent's status reports about its commands to the gateway, oldest first."""
        with self._request("POST", f"/deploy/agents/{self._settings.instance}/reports", json.dumps(reports).encode()):
            pass

    def download(self, digest: str, file: BinaryIO, bytes_max: int) -> None:
        """Writes the artifact `digest` to `file` and verifies it. Raises OSError if the file cannot be written."""
        hasher = hashlib.sha256()
        with self._request("GET", f"/deploy/artifacts/{digest}") as response:
            while chunk := _read(response, _CHUNK_BYTES):
                if file.tell() + len(chunk) > bytes_max:
                    raise RejectedError(f"the artifact is larger than {bytes_max} bytes; make it smaller")
                hasher.update(chunk)
                file.write(chunk)
        if hasher.hexdigest() != digest:
            raise UnreachableError(f"the downloaded file has digest {hasher.hexdigest()}; expected {digest}")

    @contextlib.contextmanager
    def _request(self, method: str, target: str, body: bytes = b"", wait_s: float = 0.0) -> Iterator[BinaryIO]:
        """Sends a signed HTTP request to the gateway. Yields the body of the response if it is successful."""
        with contextlib.ExitStack() as stack:
            try:
                url = urllib.parse.urlsplit(self.url())
                target = url.path.rstrip("/") + target
                headers = {**self._sign(method, url.netloc, target, body), "Content-Length": len(body)}
                head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
                connection = stack.enter_context(_connect(url, wait_s + RESPONSE_TIMEOUT_S))
                connection.sendall(f"{method} {target} HTTP/1.0\r\n{head}\r\n".encode() + body)
                response = stack.enter_context(connection.makefile("rb"))
                _read_head(response)
            except (OSError, ValueError) as error:
                raise UnreachableError(f"the gateway does not respond: {error}") from error
            yield response

    def _sign(self, method: str, host: str, target: str, body: bytes) -> dict[str, str]:
        """Returns the headers of a request, with its signature.

        `target` is the path with the query string, whose parameters must be sorted.
        """
        timestamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = (timestamp[:8], REGION, _SERVICE, "aws4_request")
        path, _, query = target.partition("?")
        headers = f"host:{host}\nx-amz-date:{timestamp}\n\nhost;x-amz-date"
        request = "\n".join((method, urllib.parse.quote(path), query, headers, _sha256(body)))
        key = f"AWS4{_sha256(self._read_token())}".encode()
        for part in (*scope, "\n".join(("AWS4-HMAC-SHA256", timestamp, "/".join(scope), _sha256(request.encode())))):
            key = hmac.digest(key, part.encode(), "sha256")
        credential = "/".join((f"agent-{self._settings.instance}", *scope))
        return {
            "Host": host,
            "X-Amz-Date": timestamp,
            "Authorization": f"AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders=host;x-amz-date, "
            f"Signature={key.hex()}",
        }

    def _read_token(self) -> bytes:
        try:
            with open(self._settings.credential, "rb") as file:
                return file.read().strip()
        except OSError as error:
            raise UnreachableError(
                f"no credential at {self._settings.credential} ({error.strerror}); `sixfold deploy register` creates it"
            ) from error


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def _connect(url: urllib.parse.SplitResult, timeout_s: float) -> socket.socket:
    is_secure = url.scheme == "https"
    connection = socket.create_connection((url.hostname, url.port or (443 if is_secure else 80)), timeout_s)
    if not is_secure:
        return connection
    import ssl

    return ssl.create_default_context().wrap_socket(connection, server_hostname=url.hostname)


def _read(response: BinaryIO, bytes_max: int) -> bytes:
    try:
        return response.read(bytes_max)
    except OSError as error:
        raise UnreachableError(f"the gateway's response was interrupted: {error}") from error


def _read_head(response: BinaryIO) -> None:
    """Reads the status line and the headers of an HTTP response. Raises GatewayError unless the status is 2xx."""
    lines: list[bytes] = []
    while len(lines) < _HEADERS_MAX and (line := response.readline(_LINE_BYTES_MAX).strip()):
        lines.append(line.lower())
    match = re.match(rb"http/1\.[01] ([0-9]{3})", lines[0]) if lines else None
    if match is None:
        raise UnreachableError("the gateway does not respond: the connection ended without an HTTP response")
    status = int(match[1])
    if 200 <= status < 300:
        return
    message = f"the gateway responded with {status}: {_read(response, 300).decode(errors='replace')}"
    # A rejected signature may be temporary: the credential may not be registered yet, or this machine's clock may be
    # wrong.
    if any(line.startswith(b"x-amzn-errortype:") for line in lines) or status in (401, 408, 429) or status >= 500:
        raise UnreachableError(message)
    raise RejectedError(message)
