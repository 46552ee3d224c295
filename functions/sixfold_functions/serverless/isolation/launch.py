"""Prepares the command line, the environment and the directories with which the processes of a version start.

Each launch has a directory below `LAUNCHES`, with its /tmp and the files that the host keeps current for it. The data
directory belongs to the application, so that a new version finds the local copies of tables.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import uuid
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from sixfold import bus, platform
from sixfold.bus.acls import AccessList
from sixfold.files import private_files, system_file
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_functions import sandbox
from sixfold_functions.serverless.isolation import client_settings, role, variables
from sixfold_functions.serverless.model import Version

if TYPE_CHECKING:
    from sixfold_functions.serverless.build.installation import Installation

LAUNCHES = "serverless/launches"
DATA = "serverless/data"
_SOCKET_DIRECTORY = Path("/run/sixfold-bus")
_SECRET_CHARS_MIN = 6
_PASSED_ON = (
    *("TZ", "LANG", "LC_ALL", "SSL_CERT_FILE", "SSL_CERT_DIR"),
    *(account.VARIABLE, "SIXFOLD_ZONE", *variables.TUNABLE),
)
# bubblewrap starts outside the sandbox, where a variable such as LD_PRELOAD would run the application's code. So the
# application's variables pass it as one value, and are unpacked inside.
_PACKED = "_PACKED_VARIABLES"
_UNPACK = (
    f"import json,os,sys;os.environ.update(json.loads(os.environ.pop({_PACKED!r})));os.execv(sys.argv[1],sys.argv[1:])"
)


@dataclass(frozen=True, kw_only=True)
class Launch:
    """How to start an interpreter for a version. All paths are the same inside and outside the sandbox."""

    command: tuple[str, ...]
    """Ends with the interpreter, so its arguments can be appended."""
    environment: dict[str, str] = field(repr=False)
    """The complete environment of `command`. It has secrets."""
    directory: Path
    """The working directory: the code."""
    data_dir: Path
    """The data directory of its processes. They can change it, so never follow a link in it."""
    bus_url: str
    is_sandboxed: bool
    variables: dict[str, str] = field(repr=False)
    """The version's own variables."""

    def hide_variables(self, text: str) -> str:
        """Replaces the values of the variables by their names, in an error that the version's code has caused."""
        for name, value in sorted(self.variables.items(), key=lambda variable: -len(variable[1])):
            if len(value) >= _SECRET_CHARS_MIN:
                text = text.replace(value, f"${name}")
        return text


@contextlib.asynccontextmanager
async def open_launch(
    process: Process,
    version: Version,
    installation: Installation,
    *,
    is_temporary: bool = False,
    access: AccessList | None = None,
) -> AsyncIterator[Launch]:
    """Prepares the start of a version, and keeps its credentials current. End its processes before leaving the block.

    With `is_temporary`, the data directory is empty, and is deleted afterwards. `access` replaces the version's ACLs.
    Raises SixfoldError, whose message is for the user, if the role, the variables or the settings of the bus cannot be
    used. Raises OSError.
    """
    platform.require_procfs("a released function")  # otherwise its memory limit would not hold
    system_dir = process.data_dir.resolve()
    has_bus = not version.configuration.runtime  # a handler of Lambda gets its events from the host
    own_variables = await variables.decrypt_variables(process, version)
    own_variables |= await variables.decrypt_secrets(process, version)
    async with contextlib.AsyncExitStack() as stack:
        directory = await stack.enter_async_context(_reserve_directory(system_dir / LAUNCHES))
        temporary, settings_dir = directory / "tmp", directory / "settings"
        data_dir = directory / "data" if is_temporary else system_dir / DATA / version.application_id
        for path in (temporary, settings_dir, data_dir):
            private_files.make_directory(path)

        bus_url = process.bus_url if has_bus else system_file.NO_BUS_URL
        owner_socket = bus.get_token_socket(bus_url, process.data_dir)
        wrapper = await asyncio.to_thread(
            sandbox.build_wrapper,
            system_dir,
            temporary,
            readable=(installation.code_dir, *installation.readable, settings_dir),
            writable=(data_dir,),
            extra_options=(
                *sandbox.build_shared_memory_options(temporary),
                *(("--ro-bind", str(owner_socket.parent), str(_SOCKET_DIRECTORY)) if owner_socket else ()),
                *("--chdir", str(installation.code_dir)),
            ),
        )
        if owner_socket and wrapper:
            owner_socket = _SOCKET_DIRECTORY / owner_socket.name
        bus_url = f"embedded:{owner_socket}" if owner_socket else bus_url

        home = "/tmp" if wrapper else str(temporary)  # noqa: S108 (the sandbox's own)
        environment = {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
        environment |= {"PATH": sandbox.search_path(), "HOME": home, "TMPDIR": home}
        environment |= {"SIXFOLD_DATA_DIR": str(data_dir), "SIXFOLD_BUS": bus_url, **installation.variables}
        if owner_socket:
            access = access or AccessList(version.acls)
            environment[bus.TOKEN_VARIABLE] = bus.issue_token(process.data_dir, access, directory / "acls.json")
        if has_bus:
            # Otherwise `import numpy` starts threads, and the fork server cannot import the module for its workers.
            environment["OMP_NUM_THREADS"] = "1"
            environment |= await stack.enter_async_context(
                client_settings.serve_settings(process, settings_dir, own_variables)
            )
        environment |= await stack.enter_async_context(role.serve_credentials(process, version, settings_dir))
        command = installation.python
        if own_variables:
            environment[_PACKED] = json.dumps(own_variables)
            command = (sys.executable, "-I", "-S", "-c", _UNPACK, *command)
        yield Launch(
            command=(*wrapper, *command),
            environment=environment,
            directory=installation.code_dir,
            data_dir=data_dir,
            bus_url=bus_url,
            is_sandboxed=bool(wrapper),
            variables=own_variables,
        )


@contextlib.asynccontextmanager
async def _reserve_directory(parent: Path) -> AsyncIterator[Path]:
    """Creates a directory that is deleted after the block. Also deletes those that killed processes have left."""
    private_files.make_directory(parent)
    directory = parent / uuid.uuid4().hex
    with _lock(directory):
        try:
            directory.mkdir(mode=0o700)
            await asyncio.to_thread(_remove_abandoned, parent)
            yield directory
        finally:
            await asyncio.to_thread(sandbox.remove_directory, directory)


def _remove_abandoned(parent: Path) -> None:
    for directory in filter(Path.is_dir, parent.iterdir()):
        with contextlib.suppress(LockHeldError), _lock(directory):
            sandbox.remove_directory(directory)


@contextlib.contextmanager
def _lock(directory: Path) -> Iterator[None]:
    lock = FileLock(directory.with_suffix(".lock"))
    lock.acquire()
    try:
        yield
    finally:
        lock.path.unlink(missing_ok=True)
        lock.release()
