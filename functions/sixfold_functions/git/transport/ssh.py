"""Git over SSH, with asyncssh. Users sign in with the SSH keys of their IAM users; the login name does not matter.

A session can run `git-upload-pack`, `git-receive-pack` or `git-lfs-authenticate`. There is no shell, terminal,
forwarding or SFTP.

Sources: git's `gitprotocol-pack`, section "SSH Transport"; git-lfs, `docs/api/server-discovery.md`.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ipaddress
import re
import shlex
import uuid
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

import asyncssh
import msgspec
import structlog

from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.files import private_files
from sixfold.gateway import login_limit
from sixfold.gateway.aws.service import Call
from sixfold.network.tls import settings as tls_settings
from sixfold.process import Process
from sixfold_functions.git import access, settings
from sixfold_functions.git.storage.command import CHUNK_BYTES
from sixfold_functions.git.transport import ssh_access
from sixfold_functions.git.transport.service import (
    PROGRAMS,
    ClientDisconnectedError,
    Exchange,
    GitService,
    RequestError,
    get_operation,
)
from sixfold_functions.iam import client as iam

LOGIN_TIMEOUT_S = 30.0
UNAUTHENTICATED_MAX = 100
"""Maximum number of connections that have not signed in yet."""
CONNECTIONS_PER_KEY_MAX = 64
REJECTED_KEYS_MAX = 20
"""Maximum number of rejected keys in one connection. An SSH agent offers all of its keys."""
KEEPALIVE_S = 60.0
_PATH = re.compile(r"/?(?:git/|v1/repos/)?([^/]+?)(?:\.git)?/?")
log = structlog.get_logger()


class SshServer:
    """The SSH server for git, with its open connections."""

    def __init__(self, process: Process, service: GitService, gateway_url: str) -> None:
        self.process = process
        self.connections: set[_Connection] = set()
        self.failed_logins = login_limit.FailureCounter(process.clock)
        self._service = service
        self._gateway_url = urlsplit(gateway_url)
        self._tokens = ssh_access.LfsTokens(process)
        self._sessions: set[asyncio.Task[None]] = set()
        self._acceptor: asyncssh.SSHAcceptor

    @classmethod
    async def start(
        cls, process: Process, service: GitService, gateway_url: str, address: tuple[str, int]
    ) -> SshServer:
        """Starts the SSH server on `address`. Creates the host key first if there is none. Raises UsageError."""
        server = cls(process, service, gateway_url)
        host_key = await asyncio.to_thread(_load_host_key, process)
        asyncssh.set_log_level("WARNING")
        try:
            server._acceptor = await asyncssh.listen(
                *address,
                config=None,
                server_factory=lambda: _Connection(server),
                process_factory=server._handle_session,
                server_host_keys=[host_key],
                server_version="sixfold",
                login_timeout=LOGIN_TIMEOUT_S,
                max_startups=UNAUTHENTICATED_MAX,
                max_auth_tries=REJECTED_KEYS_MAX,
                keepalive_interval=KEEPALIVE_S,
                encoding=None,
                allow_pty=False,
                agent_forwarding=False,
                gss_host=None,
                compression_algs=["none"],  # packs are compressed already
            )
        except OSError as error:
            raise errors.UsageError(
                f"the SSH server cannot listen on {address[0]}:{address[1]}: {error.strerror}; "
                f"choose another address with {settings.SSH_VARIABLE}, and start the system again"
            ) from error
        host = "127.0.0.1" if address[0] in ("0.0.0.0", "::") else address[0]  # noqa: S104 (compared, not bound)
        url = f"ssh://git@{_format_host(host)}:{server._acceptor.get_port()}"
        public_key = host_key.export_public_key().decode().strip()
        await asyncio.to_thread(ssh_access.announce, process.data_dir, url=url, host_key=public_key)
        log.info("the SSH server listens", action="git.ssh", url=url)
        return server

    async def close(self) -> None:
        """Stops listening, and ends all connections and their git processes."""
        self._acceptor.close()
        for client in tuple(self.connections):
            client.connection.abort()
        await cancel_and_wait(*self._sessions)

    async def _handle_session(self, channel: asyncssh.SSHServerProcess[bytes]) -> None:
        """Runs the command of a session. An error goes to its stderr, which git shows."""
        key_id = channel.get_extra_info("key_id")
        task = asyncio.create_task(self._run(key_id, channel))
        self._sessions.add(task)
        try:
            await task
        except errors.SixfoldError as error:
            with contextlib.suppress(OSError):
                channel.stderr.write(f"sixfold: {error}\n".encode(errors="replace"))
        except ClientDisconnectedError, ConnectionError, asyncssh.Error:
            log.info("client disconnected", action="git.client_disconnected", key=key_id)
        except Exception:
            log.exception("an SSH session failed", action="git.ssh", key=key_id)
        finally:
            self._sessions.discard(task)
            channel.exit(1)  # has no effect after a success, which has closed the channel

    async def _run(self, key_id: str, channel: asyncssh.SSHServerProcess[bytes]) -> None:
        # A connection can stay open for days, so each command checks the key again.
        principal = await ssh_access.find_key_owner(self.process, key_id)
        if principal is None:
            raise access.ForbiddenError("this SSH key is no longer accepted; add one with `sixfold git ssh-keys add`")
        program, name, rest = _parse_command(channel.command or "")
        writes = program == "git-receive-pack" or rest[:1] == ["upload"]
        call = self._service.open_call(
            Call(
                request_id=str(uuid.uuid4()),
                service="codecommit",
                operation=get_operation(writes=writes),
                parameters={"repositoryName": name, "protocol": "SSH"},
                principal=principal,
                source_ip=channel.get_extra_info("peername")[0],
                user_agent="ssh",
                region="",
                is_tls=True,  # aws:SecureTransport asks whether the connection is encrypted
            )
        )

        async def write(data: bytes) -> None:
            channel.stdout.write(data)
            await channel.stdout.drain()

        async def end() -> None:
            channel.exit(0)

        if program in PROGRAMS and not rest:
            exchange = Exchange(
                call=call,
                repository=name,
                protocol=channel.env.get("GIT_PROTOCOL", ""),
                stateless=False,
                request=_read_request(channel, self._service.request_bytes_max(PROGRAMS[program])),
                write=write,
                end=end,
                wait_for_disconnect=channel.wait_closed,
            )
            await self._service.serve(PROGRAMS[program], exchange)
        elif program == "git-lfs-authenticate" and rest[:1] in (["download"], ["upload"]):
            await self._service.admit(call, name, writes=writes)
            await write(self._build_lfs_access(key_id, name, channel.get_extra_info("sockname")[0]))
            await end()
        else:
            raise RequestError(
                400,
                f"you are signed in as user {principal.name}, but this server has no shell; "
                "it runs git-upload-pack, git-receive-pack and git-lfs-authenticate for one repository",
            )

    def _build_lfs_access(self, key_id: str, name: str, local_address: str) -> bytes:
        """Returns the response to `git-lfs-authenticate`: the URL of the LFS API and a token.

        For a client on another machine, the URL has the address that the client connected to, unless a public URL is set.
        """
        url = self._gateway_url
        is_local = ipaddress.ip_address(local_address).is_loopback
        authority = (
            url.netloc if is_local or tls_settings.get_public_url() else f"{_format_host(local_address)}:{url.port}"
        )
        return msgspec.json.encode(
            {
                "href": f"{url.scheme}://{authority}/git/{name}.git/info/lfs",
                "header": {"Authorization": self._tokens.create_authorization(key_id, name)},
                "expires_in": ssh_access.TOKEN_TTL_S,
            }
        )


class _Connection(asyncssh.SSHServer):
    """The SSH connection of one client.

    The library asyncssh rejects whatever this class does not allow, such as passwords and forwarding.
    """

    def __init__(self, server: SshServer) -> None:
        self.connection: asyncssh.SSHServerConnection
        self.key_id = ""
        """Id of the key with which the client has signed in."""
        self._server = server
        self._offered_key_id = ""
        self._network = ""
        self._has_offered_key = False

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        self.connection = conn
        self._network = login_limit.to_network(conn.get_extra_info("peername", ("",))[0])
        self._server.connections.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.connections.discard(self)
        if self._has_offered_key and not self.key_id:
            self._server.failed_logins.add(self._network)

    def public_key_auth_supported(self) -> bool:
        return True

    async def validate_public_key(self, username: str, key: asyncssh.SSHKey) -> bool:
        """Returns whether a key may sign in.

        The library asyncssh calls this for each offered key, one at a time. It accepts a signature only for the key
        that was checked last. After many failed logins from an address, each unknown key is rejected with a delay.
        """
        self._has_offered_key = True
        try:
            directory = await iam.read_directory(self._server.process)
        except BusError as error:
            log.warning("an SSH key cannot be checked", action="git.ssh", error=str(error))
            return False
        key_id = iam.find_active_ssh_key_id(directory, base64.b64encode(key.public_data).decode())
        if key_id is None:
            if self._server.failed_logins.is_limited(self._network):
                await self._server.process.clock.sleep(login_limit.DELAY_S)
            return False
        self._offered_key_id = key_id
        return sum(client.key_id == key_id for client in self._server.connections) < CONNECTIONS_PER_KEY_MAX

    def auth_completed(self) -> None:
        self.key_id = self._offered_key_id
        self.connection.set_extra_info(key_id=self.key_id)


def _load_host_key(process: Process) -> asyncssh.SSHKey:
    file = ssh_access.get_host_key_file(process.data_dir)
    if not file.exists():
        private_files.make_directory(file.parent)
        private_files.write_new(file, asyncssh.generate_private_key("ssh-ed25519").export_private_key())
    private_files.check(file)
    try:
        return asyncssh.import_private_key(file.read_bytes())
    except asyncssh.KeyImportError:
        raise errors.UsageError(f"expected a private SSH key in {file}; delete the file to get a new one") from None


def _parse_command(command: str) -> tuple[str, str, list[str]]:
    """Splits the command of an SSH session into the program, the repository's name and further arguments.

    All are empty if the command does not have this form. Raises RequestError if the repository's path is invalid.
    """
    try:
        program, path, *rest = shlex.split(command[:1000])
    except ValueError:
        return "", "", []
    match = _PATH.fullmatch(path)
    if match is None:
        raise RequestError(404, f"expected a path such as /git/NAME, found {path!r}; see `sixfold git list --ssh`")
    return program, match[1], rest


async def _read_request(channel: asyncssh.SSHServerProcess[bytes], bytes_max: int) -> AsyncIterator[bytes]:
    received_bytes = 0
    try:
        while chunk := await channel.stdin.read(CHUNK_BYTES):
            received_bytes += len(chunk)
            if received_bytes > bytes_max:
                raise RequestError(413, f"the request is larger than {bytes_max} bytes; push fewer commits at a time")
            yield chunk
    except asyncssh.BreakReceived, asyncssh.SignalReceived, asyncssh.TerminalSizeChanged:
        raise ClientDisconnectedError from None


def _format_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host
