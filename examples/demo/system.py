"""Runs the demo's commands and background processes, and stops them."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shlex
import signal
import sys
import sysconfig
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sixfold import errors
from sixfold.machine import clock as clocks
from sixfold_functions.deploy.instances import local_processes

CLOCK = clocks.SystemClock()
TIMEOUT_S = 120.0
"""Default time limit of a command, and of a wait for a result."""
STOP_TIMEOUT_S = 40.0
"""Time from SIGTERM to SIGKILL for `sixfold up`, which gives each of its stages 20 seconds."""
POLL_S = 0.1
_OUTPUT_CHARACTERS_MAX = 2000
_USER_VARIABLES = ("SIXFOLD_DATA_DIR", "SIXFOLD_BUS", "SIXFOLD_APP")
"""They describe the user's own system, which the demo must not touch."""


class StepError(errors.SixfoldError):
    """A command failed, or a result was wrong."""


@contextlib.asynccontextmanager
async def deadline(expectation: str, timeout_s: float = TIMEOUT_S) -> AsyncIterator[None]:
    """Raises StepError if the block takes longer than `timeout_s`. `expectation` follows "expected" in the message."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise StepError(f"expected {expectation} within {timeout_s:g} s") from None


@dataclass
class Shell:
    """Runs commands for one data directory."""

    data_dir: Path
    bus_url: str
    repository: Path
    """The working copy in which the method `git` runs."""
    _background: dict[str, Process] = field(default_factory=dict, init=False)

    @property
    def sixfold(self) -> tuple[str, ...]:
        """The command `sixfold` of this installation, with its global options."""
        # With -P, files in the current directory do not shadow installed modules.
        return (sys.executable, "-P", "-m", "sixfold", "--data-dir", str(self.data_dir), "--bus", self.bus_url)

    async def run(self, *command: str, stdin: str = "", timeout_s: float = TIMEOUT_S) -> str:
        """Runs `command` and returns its standard output. Raises StepError if it fails or times out."""
        label = shlex.join(command).replace(shlex.join(self.sixfold), "sixfold")
        async with spawn(*command, has_input=bool(stdin)) as process, deadline(f"`{label}` to finish", timeout_s):
            has_reader = process.stdin is not None and not process.stdin.is_closing()
            stdout, stderr = await process.communicate(stdin.encode() if has_reader else None)
        if process.returncode:
            message = (stderr or stdout).decode(errors="replace").strip()[-_OUTPUT_CHARACTERS_MAX:]
            raise StepError(f"`{label}` failed with exit code {process.returncode}: {message}")
        return stdout.decode()

    async def call(self, *arguments: str, stdin: str = "") -> Any:
        """Runs `sixfold ARGUMENTS --json` and returns the parsed output. Raises StepError."""
        stdout = await self.run(*self.sixfold, *arguments, "--json", stdin=stdin)
        try:
            return json.loads(stdout)
        except ValueError:
            raise StepError(f"expected JSON from `sixfold {shlex.join(arguments)}`, found {stdout[:200]!r}") from None

    async def git(self, *arguments: str) -> str:
        """Runs git in the repository and returns its output. Raises StepError."""
        return await self.run("git", "-C", str(self.repository), *arguments)

    async def start(self, name: str, *arguments: str) -> None:
        """Starts the command `sixfold NAME ARGUMENTS` in the background. Its output goes to `NAME.log`."""
        with (self.data_dir / f"{name}.log").open("wb") as log:
            self._background[name] = await asyncio.create_subprocess_exec(
                *(*self.sixfold, name, *arguments),
                env=environment(),
                stdin=DEVNULL,
                stdout=log,
                stderr=STDOUT,
                start_new_session=True,
            )

    def check_background(self) -> None:
        """Raises StepError if a background command has exited by itself."""
        for name, process in self._background.items():
            if process.returncode is not None:
                message = (self.data_dir / f"{name}.log").read_text(errors="replace").strip()[-_OUTPUT_CHARACTERS_MAX:]
                raise StepError(f"`sixfold {name}` exited with code {process.returncode}: {message}")

    def terminate(self) -> None:
        """Sends SIGTERM to the background commands. At the second one, `sixfold up` kills its processes."""
        for process in self._background.values():
            with contextlib.suppress(ProcessLookupError):
                process.terminate()

    async def stop(self) -> None:
        """Stops the background commands and waits for them. Kills those that take longer than `STOP_TIMEOUT_S`."""
        self.terminate()
        for process in self._background.values():
            try:
                await asyncio.wait_for(process.wait(), STOP_TIMEOUT_S)
            except TimeoutError:
                await _kill_group(process)
        self._background.clear()


@contextlib.asynccontextmanager
async def spawn(*command: str, has_input: bool, variables: dict[str, str] | None = None) -> AsyncIterator[Process]:
    """Starts `command` with pipes. Kills it and its children if it still runs after the block. Raises StepError."""
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=PIPE if has_input else DEVNULL,
            stdout=PIPE,
            stderr=PIPE,
            env=environment() | (variables or {}),
            start_new_session=True,  # Ctrl-C reaches only the demo, which then stops its processes in order
        )
    except OSError as error:
        raise StepError(f"cannot start {command[0]}: {error.strerror}; check that it is installed") from error
    try:
        yield process
    finally:
        await _kill_group(process)


async def _kill_group(process: Process) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


def environment() -> dict[str, str]:
    """Returns the environment of the demo's commands, without the user's settings for Sixfold and git."""
    variables = {
        name: value for name, value in os.environ.items() if name not in _USER_VARIABLES and not name.startswith("GIT_")
    }
    return variables | {"GIT_TERMINAL_PROMPT": "0", "GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}


def short_path(path: Path) -> str:
    """Returns `path` relative to the current directory if it is inside it, and unchanged otherwise."""
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)


def sixfold_executable() -> str:
    """Returns the shell's words for this installation's `sixfold`. They work without activating an environment."""
    script = Path(sysconfig.get_path("scripts"), "sixfold")
    return shlex.join([short_path(script)] if script.exists() else [sys.executable, "-m", "sixfold"])


async def stop_deployed_services(data_dir: Path) -> None:
    """Stops the processes that deployments have started in `data_dir`. A system that was killed leaves them running."""
    await local_processes.end_all(data_dir)


def kill_processes(pids: Collection[int], signal_number: signal.Signals = signal.SIGKILL) -> None:
    """Sends a signal to those of `pids` that still exist."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal_number)
