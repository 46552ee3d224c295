"""Isolates a build from the machine with a sandbox, a container, or at least a separate Unix user.

In a sandbox or a container, the build's files are always in `INSIDE`, so that cached tools find their paths again.
A container never runs as root and has no capabilities, whatever its image says.

Source: bwrap(1), podman-run(1), Docker's reference of `docker container run`.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from sixfold import errors
from sixfold.concurrency import commands
from sixfold.machine import platform
from sixfold_functions.pipeline.build.build_user import BuildUser
from sixfold_functions.pipeline.build.processes import MARK
from sixfold_functions.pipeline.model import BuildOptions
from sixfold_functions.shared.programs import sandbox

ENGINE_VARIABLE = "SIXFOLD_SANDBOX_ENGINE"
"""The program that runs the builds that name an image: `podman` or `docker`. By default the first that is installed."""
INSIDE = Path("/sixfold-build")
PROCESSES_MAX = 4096
SHELL = "/bin/sh"
_PASSED_ON = ("TZ", "SYSTEMROOT", "SSL_CERT_FILE", "SSL_CERT_DIR")
_REMOVE_TIMEOUT_S = 60.0


class IsolationError(errors.SixfoldError):
    """This machine cannot give the build the isolation that it needs."""


@dataclass(frozen=True, kw_only=True)
class Isolation:
    """How a build is kept apart from the machine: the settings with which its shell is started."""

    run: str
    directory: Path
    """Contains all that the build can change: `work`, `home`, `tmp` and `inputs`."""
    command: tuple[str, ...]
    """The command line. It ends with the shell program, so the shell's arguments can be appended."""
    environment: dict[str, str] = field(repr=False)
    """The environment of `command`, which runs outside the sandbox. It has no value that a pusher chose."""
    confined: bool = False
    """True if the build runs in a sandbox or in a container."""
    own_loopback: bool = False
    """True if the build has its own loopback interface, and so cannot reach the machine's 127.0.0.1."""
    engine: str = ""
    user: BuildUser | None = None

    @property
    def inside(self) -> Path:
        """The path of the build's directory as the build sees it, which is different in a sandbox or container."""
        return INSIDE if self.confined else self.directory


def is_offline(options: BuildOptions) -> bool:
    """Returns whether `plan` cuts a build off from the network. That needs a container or a sandbox."""
    return not options.network and (bool(options.image) or not sandbox.unavailable_reason())


def plan(
    data_dir: Path, run: str, directory: Path, options: BuildOptions, user: BuildUser | None, readable: Iterable[Path]
) -> Isolation:
    """Decides how to isolate a build: in a container if `options` names an image, else in a sandbox if possible.

    A build in a sandbox can also read the paths in `readable`. Raises IsolationError and UnsupportedPlatformError.
    """
    platform.require_procfs("a build")  # otherwise its limits would not hold
    if options.image:
        return _plan_container(run, directory, options, user)
    environment = {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
    environment |= {"PATH": sandbox.search_path(), MARK: run}
    extra_options = (
        *("--bind", str(directory), str(INSIDE), "--chdir", str(INSIDE)),
        *sandbox.build_shared_memory_options(directory / "tmp"),
        *(() if options.network else ("--unshare-net",)),
    )
    wrapper = sandbox.build_wrapper(
        data_dir.resolve(), directory / "tmp", readable=readable, extra_options=extra_options
    )
    return Isolation(
        run=run,
        directory=directory,
        command=(*wrapper, *(user.command if user else ()), SHELL),
        environment=environment,
        confined=bool(wrapper),
        own_loopback=bool(wrapper) and not options.network,
        user=user,
    )


def _plan_container(run: str, directory: Path, options: BuildOptions, user: BuildUser | None) -> Isolation:
    engine = _find_engine()
    uid, gid = (user.uid, user.uid) if user else (os.geteuid(), os.getegid())
    if not engine:
        raise IsolationError(f"the build names the image {options.image}, but neither podman nor docker is installed")
    if uid == 0:
        raise IsolationError("a container must not run as root; install setpriv (Debian: `apt install util-linux`)")
    # The builder stops the build at its limit and says why. The kernel's limit covers the time between measurements.
    memory = f"{options.memory_mb * 2}m"
    podman_options = ("--http-proxy=false", "--image-volume=ignore", *(() if user else ("--userns=keep-id",)))
    command = (
        *(engine, "run", "--rm", "--interactive", f"--name={_format_container_name(run)}", f"--env={MARK}={run}"),
        *(f"--user={uid}:{gid}", "--cap-drop=ALL", "--security-opt=no-new-privileges", "--read-only"),
        *(f"--memory={memory}", f"--memory-swap={memory}", f"--pids-limit={PROCESSES_MAX}"),
        *("--log-driver=none", "--no-healthcheck", *(() if options.network else ("--network=none",))),
        *(f"--volume={directory}:{INSIDE}:z", f"--volume={directory / 'tmp'}:/tmp:z", f"--workdir={INSIDE}"),
        *(podman_options if Path(engine).name == "podman" else ()),
        *(f"--entrypoint={SHELL}", options.image),
    )
    return Isolation(
        run=run,
        directory=directory,
        command=command,
        environment=dict(os.environ),  # podman and docker do not pass it to the container
        confined=True,
        own_loopback=True,
        engine=engine,
        user=user,
    )


async def remove_container(run: str) -> None:
    """Kills and removes the container of the build with the id `run`, if there is one."""
    if engine := _find_engine():
        command = (engine, "rm", "--force", "--volumes", _format_container_name(run))
        await commands.run(
            command,
            timeout_s=_REMOVE_TIMEOUT_S,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            may_leave_children=True,
        )


def _find_engine() -> str:
    engine_name = os.environ.get(ENGINE_VARIABLE)
    return next(filter(None, map(shutil.which, [engine_name] if engine_name else ["podman", "docker"])), "")


def _format_container_name(run: str) -> str:
    return f"sixfold-build-{run}"
