"""Prepares the sandbox and starts the whole system."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil

from examples.demo.context import APP, Demo, SkipError
from examples.demo.system import deadline, short_path

from sixfold.machine import platform
from sixfold.supervisor import control
from sixfold_functions.shared.programs import sandbox

_NEEDS_LINUX = "the services need Linux; use a container or a virtual machine (docs/operations/install.md)"


async def set_up_sandbox(demo: Demo) -> str:
    """Puts bubblewrap on the PATH of the demo's commands, and checks that it works."""
    if not platform.has_procfs():
        raise SkipError(_NEEDS_LINUX)
    try:
        bubblewrap = await demo.require_program("bwrap")
    except SkipError as error:
        raise SkipError(f"builds run without a sandbox: {error}") from None
    if shutil.which("bwrap") != bubblewrap.path:
        os.environ["PATH"] = os.pathsep.join([os.path.dirname(bubblewrap.path), os.environ.get("PATH", os.defpath)])
    if reason := await asyncio.to_thread(sandbox.unavailable_reason):
        raise SkipError(f"builds run without a sandbox: {reason}")
    return "bubblewrap isolates builds, deployment scripts and released functions"


async def start_system(demo: Demo) -> str:
    """Starts `sixfold up`, and waits until all its processes are ready."""
    if not platform.has_procfs():
        raise SkipError(_NEEDS_LINUX)
    demo.log(f"$ sixfold up --app {short_path(APP)}")
    await demo.shell.start("up", "--app", str(APP), "--port", "0")
    async with deadline("all processes to be ready"):
        while True:
            with contextlib.suppress(control.NoSystemError, control.ControlError):
                status = await control.send_request(demo.shell.data_dir, "status")
                if {process.state for process in status.processes} == {"running"}:
                    return f"{len(status.processes)} processes are running"
            await demo.pause()
