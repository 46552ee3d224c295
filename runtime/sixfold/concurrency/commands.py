"""Runs a command to its end with a time limit, and describes how a process has ended."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from sixfold.machine import platform

OUTPUT_BYTES_MAX = 4000
_SIGNAL_NAMES = {signal_number.value: signal_number.name for signal_number in signal.Signals}


class Capture(enum.Enum):
    """Where `run` keeps a stream of a command."""

    TAIL = enum.auto()
    """Its end becomes `Outcome.output`. It goes to a temporary file, because a child could keep a pipe open."""


Destination = Capture | IO[bytes] | int | None
"""`Capture.TAIL`, or a value that `subprocess.Popen` accepts for a stream."""


class Outcome(NamedTuple):
    """How a command has ended."""

    exit_code: int | None
    """None if it was killed at its time limit."""
    output: str
    """The end of the streams with `Capture.TAIL`."""
    stdout: bytes = b""
    """All of its standard output, if that was `subprocess.PIPE` and the command has ended in time."""


async def run(
    command: Sequence[str],
    *,
    timeout_s: float,
    directory: Path | None = None,
    environment: Mapping[str, str] | None = None,
    stdin: bytes | IO[bytes] | int = subprocess.DEVNULL,
    stdout: Destination = Capture.TAIL,
    stderr: Destination = Capture.TAIL,
    pass_fds: Sequence[int] = (),
    may_leave_children: bool = False,
    on_start: Callable[[int], None] = lambda pid: None,
) -> Outcome:
    """Runs `command` in a process group of its own. Raises OSError if it cannot be started.

    The group is killed at the time limit, and if the caller is cancelled. It is also killed when the command has ended
    by itself, unless `may_leave_children` is true.
    """
    input_bytes = stdin if isinstance(stdin, bytes) else None
    with contextlib.ExitStack() as stack:
        output_file = None
        if Capture.TAIL in (stdout, stderr):
            output_file = stack.enter_context(tempfile.TemporaryFile())
        child = await asyncio.create_subprocess_exec(
            *command,
            cwd=directory,
            env=environment,
            stdin=subprocess.PIPE if isinstance(stdin, bytes) else stdin,
            stdout=output_file if stdout is Capture.TAIL else stdout,
            stderr=output_file if stderr is Capture.TAIL else stderr,
            pass_fds=pass_fds,
            start_new_session=True,
        )
        exit_code = None
        piped_bytes = None
        try:
            on_start(child.pid)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    piped_bytes, _ = await child.communicate(input_bytes)
                exit_code = child.returncode
        finally:
            if exit_code is None or not may_leave_children:
                platform.signal_group(child.pid, signal.SIGKILL)
            await child.wait()
        output = "" if output_file is None else read_tail(output_file)
        return Outcome(exit_code, output, piped_bytes or b"")


def read_tail(file: IO[bytes]) -> str:
    """Returns the end of a command's output. Keeps the file's position, which children that still run share."""
    size_bytes = os.fstat(file.fileno()).st_size
    tail = os.pread(file.fileno(), OUTPUT_BYTES_MAX, max(0, size_bytes - OUTPUT_BYTES_MAX))
    return tail.decode(errors="replace").strip()


def describe_exit(code: int) -> str:
    """Returns a text such as `exit code 3`, or `killed by SIGKILL` for a negative `code`."""
    if code >= 0:
        return f"exit code {code}"
    signal_name = _SIGNAL_NAMES.get(-code, f"signal {-code}")
    return f"killed by {signal_name}"
