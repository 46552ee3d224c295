"""Gives a build the credentials of its role, and access to the gateway even if it has no network.

The files with the credentials are deleted with the build's directory. If the build has a network of its own, the builder
listens on the build's 127.0.0.1 and passes each connection on to the gateway.

Source: setns(2), ioctl_ns(2).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

from sixfold import errors
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.files import system_file
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import permission
from sixfold_functions.pipeline.build.isolation import Isolation
from sixfold_functions.pipeline.build.logs import BuildLog
from sixfold_functions.pipeline.model import Work
from sixfold_functions.shared.policy import trust_policy

CONNECTIONS_MAX = 64
SOURCE_ADDRESS = "127.0.0.2"
"""Source address of builds' connections to a gateway on 127.0.0.1.

It keeps the gateway from mistaking a build for a local proxy or another local client.
"""
_DIRECTORY = "aws"
_HELPER_TIMEOUT_S = 60.0
# Only a process with one thread can enter a user namespace. The socket stays in the build's network.
_HELPER = """
import ctypes, fcntl, os, socket
libc, parent = ctypes.CDLL(None, use_errno=True), socket.socket(fileno=0)
while request := parent.recv(100):
    if os.fork():
        os.wait()
        continue
    try:
        pid, port = map(int, request.split())
        network = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY)
        if os.geteuid():
            libc.setns(fcntl.ioctl(network, 0xB701), 0)  # NS_GET_USERNS: the namespace that owns the network
        if libc.setns(network, 0):
            raise OSError(os.strerror(ctypes.get_errno()))
        listener = socket.create_server(("127.0.0.1", port))
        socket.send_fds(parent, [b"."], [listener.fileno()])
    except OSError as error:
        parent.send(str(error).encode())
    finally:
        os._exit(0)
"""


class CredentialsError(errors.SixfoldError):
    """The build cannot get its credentials, or cannot reach the gateway."""


@contextlib.asynccontextmanager
async def serve_credentials(
    process: Process, work: Work, isolation: Isolation, init: int | None, log: BuildLog
) -> AsyncIterator[dict[str, str]]:
    """Gives a build the credentials of its role. Yields the environment variables that AWS's SDKs need.

    The variables say where the gateway and the credentials are. There are no variables if the pipeline action (`work`)
    has no role, or if no gateway uses this data directory. `init` is the id of a process in the build's sandbox or
    container. Raises CredentialsError or permission.DeniedError.
    """
    inside = isolation.inside / _DIRECTORY
    url = system_file.read_gateway_url(process.data_dir)
    if not (work.role_arn and url):
        # Without the gateway's root key, this process would create one of its own, and sign worthless credentials.
        if await permission.assume_role(process, work):
            log.write_line("this build has no credentials: its builder runs apart from the gateway and the root key")
        yield {}
        return

    async def issue() -> iam.Credentials:
        session = await permission.assume_role(process, work)
        assert session is not None
        credentials = await iam.issue_for_service(process, session, trust_policy.PIPELINES, f"build-{work.run}"[:64])
        log.mask(credentials.secret_access_key, credentials.session_token)
        return credentials

    def on_error(error: Exception) -> None:
        log.write_line(f"the role's credentials were not renewed: {error}")

    files = iam.serve_credentials(
        process, isolation.directory / _DIRECTORY, visible_as=inside, gateway_url=url, issue=issue, on_error=on_error
    )
    async with contextlib.AsyncExitStack() as exit_stack:
        try:
            variables = await exit_stack.enter_async_context(files)
        except AwsError as error:
            raise CredentialsError(f"the role's credentials cannot be created: {error.message}") from error
        if init and isolation.own_loopback:
            url = await exit_stack.enter_async_context(_relay_gateway(process, url, init))
        yield variables | {"AWS_ENDPOINT_URL": url}


@contextlib.asynccontextmanager
async def _relay_gateway(process: Process, url: str, pid: int) -> AsyncIterator[str]:
    """Relays connections from a build to the gateway at `url`. Yields the URL to which the build must connect.

    `pid` is the id of the build's process.
    """
    gateway = urlsplit(url)
    port = gateway.port or 80
    source = (SOURCE_ADDRESS, 0) if gateway.hostname == "127.0.0.1" else None
    relay_tasks: set[asyncio.Task[None]] = set()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            gateway_reader, gateway_writer = await asyncio.open_connection(gateway.hostname, port, local_addr=source)
            with contextlib.closing(gateway_writer):
                send_task = asyncio.create_task(_copy(reader, gateway_writer))
                try:
                    await _copy(gateway_reader, writer)
                finally:
                    await cancel_and_wait(send_task)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(relay_tasks) >= CONNECTIONS_MAX:
            writer.close()
            return
        task = asyncio.create_task(relay(reader, writer))
        relay_tasks.add(task)
        task.add_done_callback(relay_tasks.discard)

    listeners = await process.resources.get(_Listeners)
    server = await asyncio.start_server(accept, sock=await asyncio.to_thread(listeners.open, pid, port))
    try:
        yield f"{gateway.scheme}://127.0.0.1:{port}"
    finally:
        server.close()
        await cancel_and_wait(*relay_tasks)


class _Listeners:
    """Opens listening sockets inside the network namespaces of builds, through a helper process.

    The helper keeps running, because starting it would add 25 ms to each build. It ends with this process.
    """

    def __init__(self, _: Process) -> None:
        self._lock = threading.RLock()
        self._helper: tuple[subprocess.Popen[bytes], socket.socket] | None = None

    def open(self, pid: int, port: int) -> socket.socket:
        """Returns a socket that listens on the loopback of the process `pid`. Raises CredentialsError or OSError."""
        with self._lock:
            if self._helper is None:
                parent_socket, child_socket = socket.socketpair(type=socket.SOCK_SEQPACKET)
                with child_socket:
                    command = [sys.executable, "-I", "-S", "-c", _HELPER]
                    self._helper = (
                        subprocess.Popen(command, stdin=child_socket.fileno(), start_new_session=True),
                        parent_socket,
                    )
                parent_socket.settimeout(_HELPER_TIMEOUT_S)
            try:
                self._helper[1].send(b"%d %d" % (pid, port))
                reason, handles, _, _ = socket.recv_fds(self._helper[1], 1000, 1)
                if not reason:
                    raise ConnectionError("the helper that opens sockets for builds has ended")
            except OSError:
                self.close()  # the build is tried again, with a new one
                raise
        if not handles:
            raise CredentialsError(
                f"the gateway cannot be made reachable for the build ({reason.decode()}); with docker Sixfold must run "
                "as root, or else use podman"
            )
        os.set_inheritable(handles[0], False)
        return socket.socket(fileno=handles[0])

    def close(self) -> None:
        """Kills the helper process that opens the sockets, if it is running."""
        with self._lock:
            if self._helper is not None:
                (child, parent_socket), self._helper = self._helper, None
                parent_socket.close()
                child.kill()
                child.wait()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while chunk := await reader.read(1 << 16):
        writer.write(chunk)
        await writer.drain()
    if not writer.is_closing():
        writer.write_eof()
