"""HTTP client for the gateway. Requests are signed with the agent's credential, so its token is never sent.

`messages.py` defines the bodies.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import http.client
import json
import socket
import ssl
import time
import urllib.parse
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

from sixfold.network import sigv4
from sixfold_functions.deploy.agent import gateways, relay
from sixfold_functions.deploy.agent.settings import Settings

REGION = "local"
RESPONSE_TIMEOUT_S = 30.0
"""Longest wait for the next bytes of a response, in addition to the wait time of a long poll."""
RESPONSE_BYTES_MAX = 1 << 20
_SERVICE = "sixfold"
_CHUNK_BYTES = 1 << 18
_ERROR_BYTES_MAX = 300


class GatewayError(Exception):
    """A request to the gateway failed."""


class UnreachableError(GatewayError):
    """The gateway does not respond or is temporarily unavailable. A retry may succeed."""


class UnauthenticatedError(UnreachableError):
    """The gateway does not accept the credential. It may not be registered yet, or this machine's clock may be wrong."""


class RejectedError(GatewayError):
    """The gateway rejected the request. A retry does not help."""


class Connection:
    """Sends requests to any gateway. Every method blocks, may be called from any thread, and raises GatewayError."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._connector = gateways.Connector()

    def url(self) -> str:
        """Returns the current URL of the gateway in `--gateway`."""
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

    def poll_commands(
        self, after: int, wait_s: float, group_ids: list[str]
    ) -> tuple[list[dict[str, Any]], bool, list[str], list[str]]:
        """Fetches this instance's signed commands from the gateway, starting after the offset given as `after`.

        Waits up to `wait_s` for a command. Returns the commands, whether the instance has an IAM role, those of
        `group_ids` whose groups were deleted, and the URLs of the zones' gateways.
        """
        path = f"/deploy/agents/{self._settings.instance}/commands?after={after}&wait={wait_s:g}"
        if group_ids:
            path += f"&groups={'.'.join(group_ids)}"
        with self._request("GET", path, wait_s=wait_s) as response:
            body = _read(response, RESPONSE_BYTES_MAX)
        try:
            document = json.loads(body)
            envelopes = [
                {
                    "position": int(envelope["position"]),
                    "payload": str(envelope["payload"]),
                    "signature": str(envelope["signature"]),
                }
                for envelope in document["commands"]
            ]
            deleted_ids = [group_id for group_id in group_ids if group_id in document.get("deleted_groups", ())]
            gateway_urls = [str(url) for url in document.get("gateways", ())]
            return envelopes, bool(document.get("role")), deleted_ids, gateway_urls
        except (LookupError, TypeError, ValueError, OverflowError, RecursionError) as error:
            raise UnreachableError(f"the gateway sent an invalid response: {error!r}") from error

    def fetch_credentials(self) -> bytes:
        """Requests new credentials for the role of this instance. Returns the JSON that AWS's SDKs expect."""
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

    def connect(self) -> socket.socket:
        """Opens a TCP connection to a gateway. Raises OSError too."""
        _, connection = next(self._connect_each(RESPONSE_TIMEOUT_S))
        return connection

    def can_relay(self) -> bool:
        """Returns whether a program would trust the gateway's certificate through `relay.py`. Raises OSError too."""
        context = _create_tls_context(self.read_ca())
        try:
            with self.connect() as connection, context.wrap_socket(connection, server_hostname=relay.HOST):
                return True
        except ssl.SSLEOFError:  # the gateway is stopping
            raise
        except ssl.SSLError:
            return False

    def _connect_each(self, timeout_s: float) -> Iterator[tuple[str, socket.socket]]:
        urls = [self.url(), *gateways.read_zone_gateways(self._settings).urls]
        return self._connector.connect_each(urls, timeout_s)

    @contextlib.contextmanager
    def _request(
        self, method: str, target: str, body: bytes = b"", wait_s: float = 0.0
    ) -> Iterator[http.client.HTTPResponse]:
        """Sends a signed request to one gateway after another, until one decides it. Yields a successful response."""
        failure: UnreachableError | None = None
        with contextlib.ExitStack() as stack:
            try:
                for url, connected in self._connect_each(wait_s + RESPONSE_TIMEOUT_S):
                    try:
                        response = stack.enter_context(self._send(url, connected, method, target, body))
                        break
                    except UnauthenticatedError:
                        raise
                    except UnreachableError as error:
                        failure = failure or error
            except OSError as error:
                raise failure or UnreachableError(f"the gateway does not respond: {error}") from error
            yield response

    @contextlib.contextmanager
    def _send(
        self, gateway_url: str, connected: socket.socket, method: str, target: str, body: bytes
    ) -> Iterator[http.client.HTTPResponse]:
        url = urllib.parse.urlsplit(gateway_url)
        target = url.path.rstrip("/") + target
        with connected, contextlib.ExitStack() as stack:
            try:
                headers = self._sign(method, url.netloc, target, body)
                connection = stack.enter_context(contextlib.closing(http.client.HTTPConnection(url.netloc)))
                connection.sock = connected
                if url.scheme == "https":
                    context = _create_tls_context(self.read_ca())
                    connection.sock = context.wrap_socket(connected, server_hostname=url.hostname)
                connection.request(method, target, body, {**headers, "Connection": "close"})
                response = stack.enter_context(connection.getresponse())
            except ssl.SSLCertVerificationError as error:
                raise UnreachableError(
                    f"the gateway's certificate is not trusted ({error.verify_message}); check the name in --gateway, "
                    "and that --ca-file has the output of `sixfold tls ca`"
                ) from error
            except (OSError, ValueError, http.client.HTTPException) as error:
                raise UnreachableError(f"the gateway does not respond: {error}") from error
            _check_status(response)
            yield response

    def read_ca(self) -> str:
        """Returns the content of `--ca-file`; empty without that option. The file may change while the agent runs."""
        path = self._settings.ca_file
        if not path:
            return ""
        try:
            with open(path, encoding="ascii", errors="ignore") as file:
                return file.read()
        except OSError as error:
            raise UnreachableError(f"cannot read {path} ({error.strerror}); `sixfold tls ca` prints it") from error

    def _sign(self, method: str, host: str, target: str, body: bytes) -> dict[str, str]:
        """Returns the headers of a request, with its signature. `target` is the path with the query string."""
        path, _, query = target.partition("?")
        request = sigv4.Request(method, path, query, [("host", host)])
        access_key = f"agent-{self._settings.instance}"
        secret = hashlib.sha256(self._read_token()).hexdigest()
        now_s = time.time()  # noqa: TID251 (a separate program has no injected clock)
        return {"Host": host, **sigv4.build_auth_headers(access_key, secret, request, body, _SERVICE, REGION, now_s)}

    def _read_token(self) -> bytes:
        try:
            with open(self._settings.credential, "rb") as file:
                return file.read().strip()
        except OSError as error:
            raise UnreachableError(
                f"no credential at {self._settings.credential} ({error.strerror}); `sixfold deploy instances register` creates it"
            ) from error


@functools.lru_cache(maxsize=1)
def _create_tls_context(ca_pem: str) -> ssl.SSLContext:
    """Returns a context that trusts `ca_pem` and the machine's authorities, which are slow to load."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_default_certs()
    if ca_pem:
        context.load_verify_locations(cadata=ca_pem)
    return context


def _read(response: http.client.HTTPResponse, bytes_max: int) -> bytes:
    try:
        return response.read(bytes_max)
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise UnreachableError(f"the gateway's response was interrupted: {error}") from error


def _check_status(response: http.client.HTTPResponse) -> None:
    """Raises GatewayError unless the status of `response` is 2xx."""
    status = response.status
    if 200 <= status < 300:
        return
    reason = _read(response, _ERROR_BYTES_MAX).decode(errors="replace")
    message = f"the gateway responded with {status}: {reason}"
    if status == 408 or status >= 500:
        raise UnreachableError(message)
    if "x-amzn-ErrorType" in response.headers or status in (401, 429):  # 429 replaces repeated rejections
        raise UnauthenticatedError(message)
    raise RejectedError(message)
