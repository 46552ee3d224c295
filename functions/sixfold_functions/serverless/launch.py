"""Prepares the command line, the environment and the directories with which the processes of a version start.

Each launch has a directory below `LAUNCHES`, with its /tmp and the files that the host keeps current for it. The data
directory belongs to the application, so that a new version finds the local copies of tables. Each worker and each
execution environment also gets a temporary directory that ends with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

from sixfold import bus
from sixfold.bus.acls import AccessList
from sixfold.files import private_files, system_file
from sixfold.files.temporary import reserve_directory
from sixfold.gateway.aws import account
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_functions.serverless.isolation import client_settings, role, variables
from sixfold_functions.serverless.isolation.launches import SANDBOX_TMP, Launch
from sixfold_functions.serverless.isolation.limits import FILES_MB_MAX, LimitedDirectory
from sixfold_functions.serverless.model import Version
from sixfold_functions.shared.programs import sandbox

if TYPE_CHECKING:
    from sixfold_functions.serverless.build.installation import Installation

LAUNCHES = "serverless/launches"
DATA = "serverless/data"
TASK_ROOT = Path("/var/task")
"""Where a handler of Lambda has its code."""
_TABLES = "tables"
"""The subdirectory of a data directory with the local copies of Kafka's tables."""
_SOCKET_DIRECTORY = Path("/run/sixfold-bus")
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
        private_files.make_directory(system_dir / LAUNCHES)
        directory = await stack.enter_async_context(reserve_directory(system_dir / LAUNCHES))
        temporary = directory / "tmp"
        settings_dir = directory / "settings"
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
            tmpfs_bytes=0 if has_bus else FILES_MB_MAX << 20,
            extra_options=(
                *sandbox.build_shared_memory_options(temporary),
                *(("--ro-bind", str(owner_socket.parent), str(_SOCKET_DIRECTORY)) if owner_socket else ()),
                *(("--chdir", str(installation.code_dir)) if has_bus else _build_task_options(installation.code_dir)),
            ),
        )
        if owner_socket and wrapper:
            owner_socket = _SOCKET_DIRECTORY / owner_socket.name
        bus_url = f"embedded:{owner_socket}" if owner_socket else bus_url

        home = str(SANDBOX_TMP if wrapper else temporary)
        environment = {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
        environment |= {"PATH": sandbox.search_path(), "HOME": home, "TMPDIR": home}
        environment |= {"SIXFOLD_DATA_DIR": str(data_dir), "SIXFOLD_BUS": bus_url, "PYTHONDONTWRITEBYTECODE": "1"}
        if owner_socket:
            access = access or AccessList(version.acls)
            environment[bus.TOKEN_VARIABLE] = bus.issue_token(process.data_dir, access, directory / "acls.json")
        if has_bus:
            # Otherwise `import numpy` starts threads, and the fork server cannot import the module for its workers.
            environment["OMP_NUM_THREADS"] = "1"
            environment |= await stack.enter_async_context(
                client_settings.serve_settings(process, settings_dir, own_variables)
            )
        else:
            environment.pop("TZ", None)  # a handler gets Lambda's time zone
            environment |= {} if wrapper else {"LD_LIBRARY_PATH": _format_library_path(installation.code_dir)}
        has_aws_keys = "AWS_ACCESS_KEY_ID" in own_variables
        credentials = role.serve_credentials(process, version, settings_dir, has_aws_keys=has_aws_keys)
        environment |= await stack.enter_async_context(credentials)
        command = installation.python
        if own_variables:
            environment[_PACKED] = json.dumps(own_variables)
            command = (sys.executable, "-I", "-S", "-c", _UNPACK, *command)
        worker_directories: set[str] = set()
        tables = [str(data_dir / _TABLES)] if has_bus else []
        yield Launch(
            command=(*wrapper, *command),
            environment=environment,
            directory=installation.code_dir,
            data_dir=data_dir,
            bus_url=bus_url,
            is_sandboxed=bool(wrapper),
            variables=own_variables,
            task_root=TASK_ROOT if wrapper and not has_bus else installation.code_dir,
            temporary=LimitedDirectory(temporary, "the /tmp and home directory of its version", worker_directories),
            data=LimitedDirectory(
                data_dir, f"its data directory; delete the files that it wrote to {data_dir}", tables
            ),
            worker_directories=worker_directories,
        )


def _build_task_options(code_dir: Path) -> tuple[str, ...]:
    """Returns the options of bubblewrap that put a handler's code where Lambda has it."""
    return (
        *("--ro-bind", str(code_dir), str(TASK_ROOT)),
        *("--chdir", str(TASK_ROOT)),
        *("--setenv", "LD_LIBRARY_PATH", _format_library_path(TASK_ROOT)),
    )


def _format_library_path(task_root: Path) -> str:
    return f"{task_root}:{task_root}/lib"
