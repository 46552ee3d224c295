"""Serves credentials of the instance's role on loopback, as AWS's SDKs expect, for as long as the agent runs.

A request needs the token of `role_files`. Each start of the agent replaces it, because another program may have
listened on the port in the meantime. If the role has further users, the kernel says whose connection it is. Their names
are resolved for each request, so a user can be created or deleted at any time. Credentials stay in memory.
The same port accepts TLS connections for `relay.py`.

Source: AWS SDKs and Tools Reference Guide, "Container credential provider".
"""

from __future__ import annotations

import contextlib
import datetime
import hmac
import http.client
import io
import json
import os
import pwd
import socket
import threading
from collections.abc import Callable, Sequence
from http import HTTPStatus

from sixfold import errors
from sixfold.machine import platform
from sixfold_functions.deploy.agent import relay
from sixfold_functions.deploy.agent.gateway_client import (
    GatewayError,
    RejectedError,
    UnauthenticatedError,
    UnreachableError,
)
from sixfold_functions.deploy.agent.role_files import PATH, Endpoint

REUSE_S = 10.0
"""How long credentials are given to further requests. A changed profile or a revocation takes effect after this time."""
REFRESH_WAIT_S = 1.0
"""How long a request waits for new credentials while the last ones are valid. AWS's SDKs give up after 2 s."""
REQUEST_TIMEOUT_S = 10.0
"""Timeout for the next bytes of a request."""
REQUEST_BYTES_MAX = 16 * 1024
CONNECTIONS_MAX = 256
"""Maximum number of connections that are relayed or have sent no request yet, and also of those that wait for the gateway."""


class CredentialsServer:
    """The HTTP server from which programs on an instance get the credentials of its role."""

    def __init__(
        self,
        port: int,
        fetch: Callable[[], bytes],
        connect: Callable[[], socket.socket],
        now: Callable[[], float],
        users: Sequence[str] = (),
    ) -> None:
        """Listens on `port`, or on a free port if that one is 0 or in use. Raises OSError.

        `fetch` requests credentials from a gateway, `connect` connects to one, and `now` returns the time in seconds.
        `users` have the role besides the agent's own user.
        """
        try:
            self._listener = socket.create_server(("127.0.0.1", port))
        except OSError:
            self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = Endpoint(self._listener.getsockname()[1], os.urandom(32).hex())
        self._fetch = fetch
        self._connect = connect
        self._now = now
        self._users = users
        self._is_closed = False
        self._cached: tuple[float, bytes] | None = None
        """The time at which credentials arrived, and their JSON."""
        self._refresher = threading.Thread()
        self._refresh_error: GatewayError = UnreachableError("the instance's role may have changed; try again")
        self._fetch_lock = threading.Lock()
        self._fetch_slots = threading.Semaphore(CONNECTIONS_MAX)
        self._unauthenticated: list[socket.socket] = []
        """The connections that are relayed or whose requests are being read, oldest first."""
        self._unauthenticated_lock = threading.Lock()

    def serve(self) -> None:
        """Accepts connections until `close` is called. Raises OSError."""
        while True:
            try:
                connection, _ = self._listener.accept()
            except ConnectionAbortedError:
                continue
            except OSError:
                if self._is_closed:
                    return
                raise
            with self._unauthenticated_lock:
                # Any local user can connect. Closing the oldest connection keeps idle ones from blocking the role.
                if len(self._unauthenticated) >= CONNECTIONS_MAX:
                    with contextlib.suppress(OSError):
                        self._unauthenticated.pop(0).shutdown(socket.SHUT_RDWR)
                self._unauthenticated.append(connection)
            threading.Thread(target=self._handle, args=(connection,), daemon=True).start()

    def close(self) -> None:
        """Stops listening."""
        self._is_closed = True
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts
        self._listener.close()

    def clear_cache(self) -> None:
        """Makes the next request get new credentials."""
        self._cached = None

    def _handle(self, connection: socket.socket) -> None:
        # After invalid HTTP, a timeout or a lost connection, there is no client to respond to.
        with connection, contextlib.suppress(OSError, http.client.HTTPException, GatewayError):
            try:
                connection.settimeout(REQUEST_TIMEOUT_S)
                if relay.is_tls(connection):
                    with self._connect() as gateway:
                        relay.copy_both_ways(connection, gateway)
                    return
                head = _read_head(connection)
            finally:
                with self._unauthenticated_lock, contextlib.suppress(ValueError):
                    self._unauthenticated.remove(connection)
            status, body = self._respond(connection, head)
            response_head = (
                f"HTTP/1.1 {status.value} {status.phrase}\r\n"
                "Content-Type: application/json\r\n"
                f"Content-Length: {len(body)}\r\n"
                "Cache-Control: no-store\r\n"
                "Connection: close\r\n\r\n"
            )
            connection.sendall(response_head.encode() + body)

    def _respond(self, connection: socket.socket, head: bytes) -> tuple[HTTPStatus, bytes]:
        request_line, _, header_lines = head.partition(b"\r\n")
        token = str(http.client.parse_headers(io.BytesIO(header_lines)).get("Authorization", ""))
        if not hmac.compare_digest(token.encode(errors="replace"), self.endpoint.token.encode()):
            message = (
                "missing or wrong token; send the current content of AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE as "
                "Authorization header"
            )
            return HTTPStatus.UNAUTHORIZED, _encode_error("AccessDenied", message)
        if request_line.split()[:2] != [b"GET", PATH.encode()]:
            return HTTPStatus.NOT_FOUND, _encode_error("NotFound", f"expected GET {PATH}")
        try:
            self._check_user(connection)
            return HTTPStatus.OK, self._get_credentials()
        except RejectedError as error:
            return HTTPStatus.FORBIDDEN, _encode_error("AccessDenied", str(error))
        except UnreachableError as error:
            return HTTPStatus.SERVICE_UNAVAILABLE, _encode_error("ServiceUnavailable", str(error))

    def _check_user(self, connection: socket.socket) -> None:
        """Raises RejectedError unless the user of the connection has the role."""
        if not self._users:
            return  # only the agent's user can read the token
        try:
            uid = platform.find_tcp_peer_uid(connection)
        except (OSError, errors.SixfoldError) as error:
            raise RejectedError(f"cannot identify the user of this request: {error}") from error
        if uid != os.geteuid() and uid not in map(_find_uid, self._users):
            raise RejectedError(f"the user {uid} does not have the instance's role; the agent's --role-user gives it")

    def _get_credentials(self) -> bytes:
        """Returns recent credentials, or the last valid ones while no gateway decides. Raises GatewayError."""
        if not self._fetch_slots.acquire(blocking=False):
            raise UnreachableError(f"{CONNECTIONS_MAX} requests already wait for the gateway")
        try:
            with self._fetch_lock:
                if (cached := self._cached) is not None:
                    fetched_at_s, credentials = cached
                    if 0 <= self._now() - fetched_at_s < REUSE_S:
                        return credentials
                if not self._refresher.is_alive():
                    self._refresher = threading.Thread(target=self._refresh, daemon=True)
                    self._refresher.start()
                refresher = self._refresher
            for timeout_s in (REFRESH_WAIT_S, None):
                refresher.join(timeout_s)
                if credentials := self._get_unexpired():
                    return credentials
            raise self._refresh_error.with_traceback(None)
        finally:
            self._fetch_slots.release()

    def _refresh(self) -> None:
        try:
            credentials = self._fetch()
            self._cached = self._now(), credentials
        except GatewayError as error:
            self._refresh_error = error
            if isinstance(error, RejectedError | UnauthenticatedError):
                self._cached = None

    def _get_unexpired(self) -> bytes:
        fetched_at_s, credentials = self._cached or (0.0, b"")
        expires_at_s = fetched_at_s + REUSE_S
        with contextlib.suppress(LookupError, TypeError, ValueError):
            expires_at_s = datetime.datetime.fromisoformat(json.loads(credentials)["Expiration"]).timestamp()
        return credentials if self._now() < expires_at_s else b""


def _find_uid(user: str) -> int | None:
    try:
        return pwd.getpwnam(user).pw_uid
    except KeyError:  # a hook may create the user later
        return None


def _read_head(connection: socket.socket) -> bytes:
    """Reads a request up to the end of its headers. Raises OSError."""
    head = b""
    while b"\r\n\r\n" not in head:
        chunk = connection.recv(REQUEST_BYTES_MAX)
        head += chunk
        if not chunk or len(head) > REQUEST_BYTES_MAX:
            raise ConnectionError("the request is incomplete or too long")
    return head


def _encode_error(code: str, message: str) -> bytes:
    return json.dumps({"code": code, "message": message}).encode()
