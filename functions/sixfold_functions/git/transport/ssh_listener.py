"""Starts the SSH server in a gateway as soon as an IAM user has an SSH key.

Until the first user key is added, the gateway opens no SSH port, imports no SSH library and reads no data for SSH. The
server's host key is created together with the first user key. If the host key exists, a gateway looks for users' keys
at its start.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
from typing import TYPE_CHECKING

import structlog

from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.process import Process
from sixfold_functions.git import settings
from sixfold_functions.git.transport import ssh_access
from sixfold_functions.git.transport.service import GitService
from sixfold_functions.iam import client as iam

if TYPE_CHECKING:
    from sixfold_functions.git.transport.ssh import SshServer

RETRY_DELAY_S = 1.0
"""Delay between attempts to read the users while the bus is unavailable."""
log = structlog.get_logger()


class SshListener:
    """Runs the SSH server for Git, as soon as any user has an SSH key.

    If several gateways share a data directory, only the first one that sees a key runs the server.
    """

    def __init__(self, process: Process, service: GitService, gateway_url: str) -> None:
        self._process = process
        self._service = service
        self._gateway_url = gateway_url
        self._start_requested = asyncio.Event()
        self._start_lock = asyncio.Lock()
        self._owner = FileLock(ssh_access.get_ssh_directory(process.data_dir) / "lock")
        self._server: SshServer | None = None

    async def run(self) -> None:
        """Waits until an IAM user has an SSH key, and then runs the SSH server until cancelled."""
        directory_cache = await self._process.resources.get(iam.open_directory)
        directory_cache.on_ssh_key.append(self._start_requested.set)
        try:
            if iam.has_ssh_keys(directory_cache.directory):
                self._start_requested.set()
            elif ssh_access.get_host_key_file(self._process.data_dir).exists():
                await self._read_users(directory_cache)
            while await self._start_requested.wait():
                self._start_requested.clear()
                try:
                    await self._start_for_keys(directory_cache.directory)
                except errors.SixfoldError as error:  # tried again with the next key, or by `sixfold git ssh-keys`
                    log.error("the SSH server cannot start", action="git.ssh", error=str(error))
        finally:
            directory_cache.on_ssh_key.remove(self._start_requested.set)
            if self._server is not None:
                await self._server.close()
            self._owner.release()

    async def describe(self) -> dict[str, str] | None:
        """Returns the URL and the public host key of the SSH server, once it listens; None if no user has an SSH key.

        Raises SixfoldError if the server cannot start.
        """
        directory = await iam.read_directory(self._process)
        await self._start_for_keys(directory)
        return ssh_access.read_announcement(self._process.data_dir) if iam.has_ssh_keys(directory) else None

    async def _read_users(self, directory_cache: iam.DirectoryView) -> None:
        while True:
            with contextlib.suppress(BusError):
                await directory_cache.read_current()
                return
            await self._process.clock.sleep(RETRY_DELAY_S)

    async def _start_for_keys(self, directory: iam.Directory) -> None:
        async with self._start_lock:
            if self._server is not None or not iam.has_ssh_keys(directory):
                return
            address = settings.parse_ssh_address(os.environ)
            self._owner.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            # `start.lock` makes other gateways wait until the address is announced.
            async with FileLock(self._owner.path.with_name("start.lock")).hold(self._process.clock):
                try:
                    self._owner.acquire()
                except LockHeldError:
                    return
                try:
                    ssh = await asyncio.to_thread(importlib.import_module, f"{__package__}.ssh")
                    self._server = await ssh.SshServer.start(self._process, self._service, self._gateway_url, address)
                except BaseException:
                    self._owner.release()
                    raise
