"""Runs a command with a time limit, and keeps the end of its output."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from sixfold import platform

OUTPUT_BYTES_MAX = 4000


class Outcome(NamedTuple):
    """How a command has ended."""

    exit_code: int | None
    """None if it was killed at its time limit."""
    output: str
    """The end of its standard output and error."""


async def run(
    command: Sequence[str],
    *,
    directory: Path,
    environment: Mapping[str, str],
    timeout_s: float,
    stdin: IO[bytes] | int = subprocess.DEVNULL,
    pass_fds: Sequence[int] = (),
    on_start: Callable[[int], None] = lambda pid: None,
) -> Outcome:
    """Runs `command`. It is killed with its children at the end, also if the caller is cancelled. Raises OSError."""
    with tempfile.TemporaryFile() as output:
        child = await asyncio.create_subprocess_exec(
            *command,
            cwd=directory,
            env=environment,
            stdin=stdin,
            pass_fds=pass_fds,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        on_start(child.pid)
        exit_code = None
        try:
            with contextlib.suppress(TimeoutError):
                exit_code = await asyncio.wait_for(child.wait(), timeout_s)
        finally:
            platform.signal_group(child.pid, signal.SIGKILL)
            await child.wait()
        output.seek(max(0, output.seek(0, os.SEEK_END) - OUTPUT_BYTES_MAX))
        return Outcome(exit_code, output.read(OUTPUT_BYTES_MAX).decode(errors="replace").strip())
