"""Serves credentials of the instance's role to the scripts of a command, as AWS SDKs expect.

The endpoint listens on loopback and requires the command's token, which is in files that only the scripts' users can
read. Endpoint and token exist only during the command. The agent requests credentials from the gateway when a script
first asks for them.

Source: AWS SDKs and Tools Reference Guide, "Container credential provider".
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import h11
import msgspec

from sixfold import clock as clocks
from sixfold.single_flight import SingleFlightLock
from sixfold_functions.deploy.agent import messages
from sixfold_functions.deploy.agent.gateway_client import REGION, Connection, RejectedError, UnreachableError

REQUEST_TIMEOUT_S = 10.0
"""Timeout for receiving a request."""
RENEWAL_RETRY_S = 5.0
"""Pause after a failed renewal, so that waiting requests get the old credentials immediately."""
REQUEST_BYTES_MAX = 16 * 1024
CONNECTIONS_MAX = 64
"""Maximum number of open connections. Any local user can connect, and the agent must not run out of file descriptors."""
_PATH = b"/credentials"


class CredentialsEndpoint:
    """An HTTP endpoint from which deployment scripts get the credentials of the instance's IAM role.

    It serves the scripts of one command that the agent runs.
    """

    def __init__(self, directory: Path, connection: Connection, clock: clocks.Clock) -> None:
        self._directory = directory
        self._connection = connection
        self._clock = clock
        self._token = secrets.token_urlsafe(32)
        self._refresh_lock = SingleFlightLock()
        self._credentials: messages.InstanceCredentials | None = None
        self._renew_at_s = 0.0
        self._tasks: set[asyncio.Task[None]] = set()
        self.port = 0

    def build_environment(self, uid: int | None) -> dict[str, str]:
        """Returns the environment variables that give AWS SDKs the URL, the region and the source of credentials.

        Also writes this endpoint's access token to a file for the Unix user `uid` (None: the agent's own user).
        """
        path = self._directory / f"{os.geteuid() if uid is None else uid}"
        if not path.exists():
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
                file.write(self._token)
                if uid is not None:
                    os.fchown(file.fileno(), uid, -1)
        url = self._connection.url()
        return {
            **(self._write_ca_bundle() if url.startswith("https:") else {}),
            "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"http://127.0.0.1:{self.port}{_PATH.decode()}",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(path.resolve()),
            "AWS_ENDPOINT_URL": url,
            "AWS_REGION": REGION,
            "AWS_DEFAULT_REGION": REGION,
            # AWS SDKs prefer the keys in a user's own files to those of a role, so hide these files.
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        }

    def _write_ca_bundle(self) -> dict[str, str]:
        """Copies the agent's `--ca-file` to where the scripts of all users can read it. Returns its variable."""
        ca_pem = self._connection.read_ca()
        if not ca_pem:
            return {}
        path = self._directory / "ca.pem"
        if not path.exists():
            path.write_text(ca_pem)
            path.chmod(0o644)
        return {"AWS_CA_BUNDLE": str(path.resolve())}

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serves a new connection, or closes it if there are too many."""
        if len(self._tasks) >= CONNECTIONS_MAX:
            writer.close()
            return
        task = asyncio.create_task(self._serve(reader, writer), name="deploy.agent.credentials")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Cancels all open requests."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        http = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                request = await _read_request(http, reader)
            status, body = await self._respond(request)
            headers = [
                ("Content-Type", "application/json"),
                ("Content-Length", str(len(body))),
                ("Connection", "close"),
            ]
            head = http.send(h11.Response(status_code=status, headers=[*headers, ("Cache-Control", "no-store")]))
            writer.write((head or b"") + body)
            await writer.drain()
        except (h11.RemoteProtocolError, TimeoutError, OSError):
            pass  # invalid HTTP, a timeout or a lost connection: there is no client to respond to
        finally:
            writer.close()

    async def _respond(self, request: h11.Request) -> tuple[int, bytes]:
        token = dict(request.headers).get(b"authorization", b"")
        if not hmac.compare_digest(token, self._token.encode()):
            return _build_error_response(
                401,
                "AccessDenied",
                "missing or wrong token; send the content of AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE as Authorization header",
            )
        if (request.method, request.target) != (b"GET", _PATH):
            return _build_error_response(404, "NotFound", f"expected GET {_PATH.decode()}")
        try:
            return 200, msgspec.json.encode(await self._get_credentials())
        except RejectedError as error:
            return _build_error_response(403, "AccessDenied", str(error))
        except UnreachableError as error:
            return _build_error_response(503, "ServiceUnavailable", str(error))

    async def _get_credentials(self) -> messages.InstanceCredentials:
        """Returns cached credentials, or new ones after half of their lifetime.

        If the gateway is unavailable, returns the old ones until they expire.
        """
        async with self._refresh_lock:
            now_s = self._clock.now()
            if self._credentials is None or now_s >= self._renew_at_s:
                try:
                    self._credentials = await asyncio.to_thread(self._request_credentials)
                except UnreachableError:
                    if self._credentials is None or now_s >= self._credentials.expiration.timestamp():
                        raise
                    retry_at_s = self._clock.now() + RENEWAL_RETRY_S
                    self._renew_at_s = min(retry_at_s, self._credentials.expiration.timestamp())
                else:
                    self._renew_at_s = (now_s + self._credentials.expiration.timestamp()) / 2
            return self._credentials

    def _request_credentials(self) -> messages.InstanceCredentials:
        try:
            return msgspec.json.decode(self._connection.fetch_credentials(), type=messages.InstanceCredentials)
        except msgspec.DecodeError as error:
            raise UnreachableError(f"the gateway sent an invalid response: {error}") from error


@contextlib.asynccontextmanager
async def serve_credentials(
    directory: Path, connection: Connection, clock: clocks.Clock
) -> AsyncIterator[CredentialsEndpoint]:
    """Runs the local HTTP endpoint that gives AWS credentials to deployment scripts, during the `with` block.

    Token files are created in `directory`; old ones are deleted first.
    """
    _delete_tokens(directory)
    endpoint = CredentialsEndpoint(directory, connection, clock)
    server = await asyncio.start_server(endpoint.accept, "127.0.0.1", 0, limit=REQUEST_BYTES_MAX)
    endpoint.port = server.sockets[0].getsockname()[1]
    try:
        yield endpoint
    finally:
        server.close()
        await endpoint.close()
        _delete_tokens(directory)


def _delete_tokens(directory: Path) -> None:
    """Deletes the files in `directory`, which hold the tokens for the credentials endpoint."""
    for path in directory.iterdir():
        path.unlink()


async def _read_request(http: h11.Connection, reader: asyncio.StreamReader) -> h11.Request:
    """Reads the head of a request. Raises RemoteProtocolError if the client sends none."""
    while True:
        event = http.next_event()
        if isinstance(event, h11.Request):
            return event
        if event is not h11.NEED_DATA:
            raise h11.RemoteProtocolError("the connection ended before a request")
        http.receive_data(await reader.read(REQUEST_BYTES_MAX))


def _build_error_response(status: int, code: str, message: str) -> tuple[int, bytes]:
    return status, msgspec.json.encode({"code": code, "message": message})
