"""Starts and stops `program.py` processes, and finds the owner of the bus."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.waiting import DEADLINE_S, eventually

from sixfold.bus import embedded

PROGRAM = Path(__file__).parent / "program.py"


def owner_pid(directory: Path) -> int | None:
    """Process that listens on the socket of the bus, or None."""
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(embedded.get_socket_path(directory)))
        except OSError:
            return None
        pid, _, _ = struct.unpack("3i", probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        return int(pid)


class Processes:
    def __init__(self, directory: Path, notes: Path) -> None:
        self.directory = directory
        self._notes = notes
        self._count = 0
        self.running: dict[str, tuple[str, subprocess.Popen[bytes]]] = {}

    async def start(self, role: str) -> str:
        """Start a process and wait until its bus is open."""
        self._count += 1
        name = f"{role}{self._count}"
        command = [sys.executable, "-W", "error", str(PROGRAM), role, str(self.directory), str(self._path(name)), name]
        self.running[name] = (role, await asyncio.to_thread(subprocess.Popen, command))
        await eventually(lambda: any("ready" in note for note in self.notes(name)), f"{name} is ready")
        return name

    def _path(self, name: str) -> Path:
        return self._notes / f"{name}.notes"

    def notes(self, name: str) -> Iterator[dict[str, Any]]:
        path = self._path(name)
        if path.exists():
            for line in path.read_bytes().splitlines(keepends=True):
                if line.endswith(b"\n"):
                    yield json.loads(line)

    def all_notes(self, key: str) -> list[dict[str, Any]]:
        names = [path.stem for path in sorted(self._notes.glob("*.notes"))]
        return [note for name in names for note in self.notes(name) if key in note]

    async def kill_owner(self) -> str:
        """Kill the owner and wait for the next one. Returns the role of the killed one."""
        old = owner_pid(self.directory)
        name, (role, process) = next(item for item in self.running.items() if item[1][1].pid == old)
        process.kill()
        process.wait()
        del self.running[name]
        await eventually(lambda: owner_pid(self.directory) not in (None, old), f"another owns the bus after {name}")
        return role

    async def stop(self, *roles: str) -> None:
        selected = {name: process for name, (role, process) in self.running.items() if role in roles}
        for process in selected.values():
            process.send_signal(signal.SIGTERM)
        for name, process in selected.items():
            code = await asyncio.to_thread(process.wait, DEADLINE_S)
            assert code == 0, f"{name} ended with {code}"
            del self.running[name]

    def close(self) -> None:
        for _, process in self.running.values():
            process.kill()
            process.wait()
