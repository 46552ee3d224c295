"""Gives processes on one machine the latencies of network disks and of zones, with the library in `latency.c`."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import struct
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from bench.runtime.sides import SideError
from sixfold.machine import platform

SYNC_S = ROUND_TRIP_S = 0.0007
_PIDS = 1 << 22
"""Linux's highest `pid_max`."""
_PROCESS = struct.Struct("III")
"""The library's `struct process`."""
_TABLES_BYTES = _PIDS * _PROCESS.size + (1 << 32)


class Delayed(NamedTuple):
    """Numbers of calls that the library has delayed."""

    syncs: int
    sends: int


class Latency:
    """Controls the library. Processes that start with `environment`, and their descendants, can be put into zones."""

    def __init__(self, library: Path, tables: int) -> None:
        self._library = library
        self._tables = tables
        self.environment = {"LD_PRELOAD": str(library)}

    def place(self, pid: int, zone: str) -> None:
        """Delays the syncs of a process from now on, and its sends to other zones. `zone` is a letter.

        Raises SideError if the process has not loaded the library.
        """
        if str(self._library) not in Path(f"/proc/{pid}/maps").read_text():
            name = Path(f"/proc/{pid}/comm").read_text().strip()
            raise SideError(f"expected that {name} (pid {pid}) has loaded {self._library}, found that it has not")
        os.pwrite(self._tables, _PROCESS.pack(ord(zone), 0, 0), pid * _PROCESS.size)

    def count(self, pids: Iterable[int]) -> Delayed:
        """Returns the delayed calls of all `pids` together."""
        syncs = sends = 0
        for pid in pids:
            _, own_syncs, own_sends = _PROCESS.unpack(os.pread(self._tables, _PROCESS.size, pid * _PROCESS.size))
            syncs += own_syncs
            sends += own_sends
        return Delayed(syncs, sends)


@contextlib.contextmanager
def compiled() -> Iterator[Latency]:
    """Compiles the library. Its processes must end within the block. Raises SideError."""
    if shutil.which("cc") is None:
        raise SideError("expected a C compiler `cc` for the keys that start with slow_, found none; install gcc")
    with tempfile.TemporaryDirectory() as directory, open(platform.create_memory_file("latency"), "r+b") as tables:
        tables.truncate(_TABLES_BYTES)
        library = Path(directory).resolve() / "latency.so"
        constants = {
            "LIBRARY": str(library),
            "TABLES": f"/proc/{os.getpid()}/fd/{tables.fileno()}",
            "PIDS": _PIDS,
            "SYNC_NS": round(SYNC_S * 1e9),
            "ONE_WAY_NS": round(ROUND_TRIP_S / 2 * 1e9),
        }
        definitions = [f"-D{name}={json.dumps(value)}" for name, value in constants.items()]
        source = Path(__file__).with_suffix(".c")
        command = ["cc", "-O2", "-shared", "-fPIC", "-pthread", *definitions, "-o", str(library), str(source)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise SideError(f"expected that {source} compiles, found: {result.stderr[-2000:]}")
        yield Latency(library, tables.fileno())
