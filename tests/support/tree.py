"""Runs a system as real processes, with `sixfold up`.

`run_detached` is for plain tests. `ProcessTree` is for async tests, and can kill all processes at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.framework.cli.commands import Sixfold
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.files import system_file
from sixfold.supervisor import control

START_S = 90.0
COMMAND_TIMEOUT_S = 200.0


def start_detached(sixfold: Sixfold, *options: str) -> None:
    """Runs `sixfold up --detach` with `options`, which returns when all processes are ready."""
    started = sixfold.spawn("up", "--detach", "--port", "0", *options, timeout_s=COMMAND_TIMEOUT_S)
    assert started.returncode == 0, started.stderr


@contextlib.contextmanager
def run_detached(sixfold: Sixfold, *options: str) -> Iterator[Sixfold]:
    """Runs a system during the block. Other commands that `sixfold` has started end with it."""
    try:
        start_detached(sixfold, *options)
        yield sixfold
    finally:
        sixfold.kill()
        sixfold.spawn("down", timeout_s=COMMAND_TIMEOUT_S)


class ProcessTree:
    """`sixfold up` on one data directory."""

    def __init__(self, data_dir: Path, *, bus_url: str = "embedded:", only: str = "", host: str = "127.0.0.1") -> None:
        self.data_dir = data_dir
        self.bus_url = bus_url
        self._host = host
        self._only = ["--only", only] if only else []
        self._up: asyncio.subprocess.Process | None = None

    @property
    def pid(self) -> int:
        assert self._up is not None
        return self._up.pid

    @property
    def log(self) -> str:
        return (self.data_dir / "up.log").read_text(errors="replace")

    async def start(self) -> None:
        """Start the system and wait until all processes are ready."""
        self.data_dir.mkdir(parents=True, exist_ok=True)
        args = ["--data-dir", str(self.data_dir), "--bus", self.bus_url, "up", "--port", "0", *self._only]
        args += ["--host", self._host]
        with (self.data_dir / "up.log").open("ab") as log:
            self._up = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "sixfold", *args, stdout=log, stderr=log, start_new_session=True
            )
        await eventually(self._is_ready, f"sixfold up is ready; see {self.data_dir / 'up.log'}", START_S)

    async def _is_ready(self) -> bool:
        assert self._up is not None
        assert self._up.returncode is None, f"sixfold up ended: {self.log[-2000:]}"
        try:
            status = await control.send_request(self.data_dir, "status")
        except errors.SixfoldError:
            return False
        return status.pid == self._up.pid and all(process.state == "running" for process in status.processes)

    async def kill(self, *others: int) -> None:
        """Kill the supervisor, all children and `others`. All are stopped first, so that none notices the end of another."""
        assert self._up is not None
        recorded = system_file.read(self.data_dir)
        pids = [self._up.pid, *(recorded.processes.values() if recorded else ()), *others]
        for signal_number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal_number)
        await self._up.wait()

    async def stop(self) -> int:
        assert self._up is not None
        with contextlib.suppress(ProcessLookupError):
            self._up.send_signal(signal.SIGTERM)
        return await asyncio.wait_for(self._up.wait(), HANG_TIMEOUT_S)
