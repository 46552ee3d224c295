"""Finds processes that still use a directory."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from tests.support.waiting import eventually


def find_processes(directory: Path) -> dict[int, str]:
    """Other living processes whose command line or environment contains a path below `directory`."""
    processes = {}
    for pid in _others():
        with contextlib.suppress(OSError):
            command_line = Path(f"/proc/{pid}/cmdline").read_bytes()
            if os.fsencode(directory) in command_line + Path(f"/proc/{pid}/environ").read_bytes():
                processes[pid] = command_line.replace(b"\0", b" ").decode(errors="replace")
    return processes


def find_file_holders(directory: Path) -> dict[int, str]:
    """Processes, including this one, that have opened a file below `directory`."""
    holders = {}
    for pid in [os.getpid(), *_others()]:
        with contextlib.suppress(OSError):
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    path = descriptor.readlink()
                    if path.is_relative_to(directory):
                        holders[pid] = str(path)
    return holders


def is_alive(pid: int) -> bool:
    """Whether the process exists and has not ended."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


async def wait_until_none_left(directory: Path, deadline_s: float = 0.0) -> None:
    """Wait until no process uses `directory` any more."""
    await eventually(
        lambda: not find_processes(directory), f"nothing is left of {find_processes(directory)}", deadline_s
    )


def _others() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit() and int(name) != os.getpid()]
