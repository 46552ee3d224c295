"""Gives a build the credentials of its role, and access to the gateway even if it has no network.

The credentials are in a file that AWS's SDKs read by `credential_process`. It is replaced after half of their lifetime,
and deleted with the build's folder. If the build has a network of its own, the builder listens on the build's 127.0.0.1
and passes each connection on to the gateway.

Source: AWS SDKs and Tools Reference Guide, "Process credential provider"; setns(2), ioctl_ns(2).
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import os
import shlex
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

import msgspec

from sixfold import errors
from sixfold.files import system_file
from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import permission
from sixfold_functions.pipeline.build.isolation import Isolation
from sixfold_functions.pipeline.build.logs import BuildLog
from sixfold_functions.pipeline.model import Work

CONNECTIONS_MAX = 64
SOURCE_ADDRESS = "127.0.0.2"
"""Source address of builds' connections to a gateway on 127.0.0.1.

It keeps the gateway from mistaking a build for a local proxy or another local client.
"""
_RETRY_S = 60.0
_FOLDER, _FILE = "aws", "credentials.json"
_HELPER_S = 60.0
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
async def lent(
    process: Process, work: Work, isolation: Isolation, init: int | None, log: BuildLog
) -> AsyncIterator[dict[str, str]]:
    """Gives a build the credentials of its role. Yields the environment variables that AWS's SDKs need.

    The variables say where the gateway and the credentials are. There are no variables if the pipeline action (`work`)
    has no role, or if no gateway uses this data folder. `init` is the id of a process in the build's sandbox or
    container. Raises CredentialsError or permission.DeniedError.
    """
    inside, url = isolation.inside / _FOLDER, system_file.gateway_url(process.data_dir)
    if not (work.role_arn and url):
        # Without the gateway's root key, this process would create one of its own, and sign worthless credentials.
        if await permission.session_of(process, work):
            log.line("this build has no credentials: its builder runs apart from the gateway and the root key")
        yield {}
        return
    variables = {"AWS_CONFIG_FILE": str(inside / "config"), "AWS_SHARED_CREDENTIALS_FILE": os.devnull}
    variables |= {"AWS_REGION": account.REGION, "AWS_DEFAULT_REGION": account.REGION, "AWS_SDK_LOAD_CONFIG": "1"}
    async with contextlib.AsyncExitStack() as opened:
        (isolation.folder / _FOLDER).mkdir()
        # The build can replace the folder by a link, so it is opened before the first command.
        folder = os.open(isolation.folder / _FOLDER, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        opened.callback(os.close, folder)
        os.fchmod(folder, 0o755)
        _write(folder, "config", f"[default]\ncredential_process = cat {shlex.quote(str(inside / _FILE))}\n".encode())
        try:
            wait_s = await _issue(process, work, folder, log)
        except iam.IamApiError as error:
            raise CredentialsError(f"the role's credentials cannot be created: {error.message}") from error
        renewing = asyncio.create_task(_renew(process, work, folder, log, wait_s))
        opened.push_async_callback(_cancel, {renewing})
        if init and isolation.own_loopback:
            url = await opened.enter_async_context(_relayed(process, url, init))
        yield variables | {"AWS_ENDPOINT_URL": url}


async def _issue(process: Process, work: Work, folder: int, log: BuildLog) -> float:
    """Writes new credentials of the build's role to a file in `folder`. Returns half of their lifetime in seconds."""
    session = await permission.session_of(process, work)
    assert session is not None
    made = await iam.issue_for_pipeline(process, session, f"build-{work.run}"[:64])
    log.mask(made.secret_access_key, made.session_token)
    document = {
        "Version": 1,
        "AccessKeyId": made.access_key_id,
        "SecretAccessKey": made.secret_access_key,
        "SessionToken": made.session_token,
        "Expiration": datetime.datetime.fromtimestamp(made.expires_at_s, datetime.UTC),
    }
    _write(folder, _FILE, msgspec.json.encode(document))
    return (made.expires_at_s - process.clock.now()) / 2


async def _renew(process: Process, work: Work, folder: int, log: BuildLog, wait_s: float) -> None:
    while True:
        await process.clock.sleep(wait_s)
        try:
            wait_s = await _issue(process, work, folder, log)
        except (errors.SixfoldError, iam.IamApiError, OSError) as error:
            log.line(f"the role's credentials were not renewed: {error}")
            wait_s = _RETRY_S


def _write(folder: int, name: str, content: bytes) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink("partial", dir_fd=folder)  # left by a write that failed
    with open(os.open("partial", os.O_WRONLY | os.O_CREAT | os.O_EXCL, dir_fd=folder), "wb") as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(content)
    os.replace("partial", name, src_dir_fd=folder, dst_dir_fd=folder)


@contextlib.asynccontextmanager
async def _relayed(process: Process, url: str, pid: int) -> AsyncIterator[str]:
    """Relays connections from a build to the gateway at `url`. Yields the URL to which the build must connect.

    `pid` is the id of the build's process.
    """
    gateway = urlsplit(url)
    port = gateway.port or 80
    source = (SOURCE_ADDRESS, 0) if gateway.hostname == "127.0.0.1" else None
    relaying: set[asyncio.Task[None]] = set()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            answers, requests = await asyncio.open_connection(gateway.hostname, port, local_addr=source)
            with contextlib.closing(requests):
                sending = asyncio.create_task(_copy(reader, requests))
                try:
                    await _copy(answers, writer)
                finally:
                    await _cancel({sending})

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(relaying) >= CONNECTIONS_MAX:
            writer.close()
            return
        task = asyncio.create_task(relay(reader, writer))
        relaying.add(task)
        task.add_done_callback(relaying.discard)

    listeners = await process.resources.get(_Listeners)
    server = await asyncio.start_server(accept, sock=await asyncio.to_thread(listeners.open, pid, port))
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        server.close()
        await _cancel(relaying)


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
                ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
                with theirs:
                    command = [sys.executable, "-I", "-S", "-c", _HELPER]
                    self._helper = subprocess.Popen(command, stdin=theirs.fileno(), start_new_session=True), ours
                ours.settimeout(_HELPER_S)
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
                (child, ours), self._helper = self._helper, None
                ours.close()
                child.kill()
                child.wait()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while chunk := await reader.read(1 << 16):
        writer.write(chunk)
        await writer.drain()
    if not writer.is_closing():
        writer.write_eof()


async def _cancel(tasks: set[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
