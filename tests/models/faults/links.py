"""Faults of single links on the embedded bus, while both processes and the bus continue. They need Linux 5.6."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
from collections.abc import Iterator
from pathlib import Path

from sixfold.bus import reader
from sixfold.bus.base import Bus
from sixfold.machine import platform
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeRedoBatch
from sixfold_functions.volume.protocol import placement

_PIDFD_GETFD = 438
"""The number of this system call on all architectures. Python has no function for it."""
_CONNECTED = "03"
"""The column `St` of /proc/net/unix."""


@contextlib.contextmanager
def interrupt(pid: int, path: Path, *, stall: bool) -> Iterator[int]:
    """Cuts the links of the node `pid`, which listens at `path`. Yields their number.

    While the block runs, a writer cannot connect again. With `stall` it can, but nobody reads what it sends.
    """
    hidden = path.with_suffix(".hidden")
    with socket.socket(socket.AF_UNIX) as listener:
        with contextlib.suppress(FileNotFoundError):  # another fault has stopped the node
            path.rename(hidden)
            if stall:
                listener.bind(str(hidden.with_suffix(".deaf")))
                listener.listen()
                hidden.with_suffix(".deaf").rename(path)
        stand_in = _read_inode(path) if stall else None
        try:
            yield _shut_down_connections(pid, path)
        finally:
            with contextlib.suppress(FileNotFoundError):
                if _read_inode(path) == stand_in:
                    hidden.rename(path)
                else:  # a new process of the node listens there
                    hidden.unlink()


def _read_inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None


def _shut_down_connections(pid: int, path: Path) -> int:
    """Shuts down copies of the sockets that the process `pid` has accepted at `path`. Returns their number."""
    rows = [line.split(maxsplit=7) for line in Path("/proc/net/unix").read_text().splitlines()]
    accepted = {f"socket:[{row[6]}]" for row in rows if row[5] == _CONNECTED and row[7:] == [str(path)]}
    count = 0
    with contextlib.suppress(ProcessLookupError, FileNotFoundError), open(platform.open_process(pid), "rb") as process:
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            if os.path.basename(os.path.realpath(descriptor)) not in accepted:
                continue
            copy = ctypes.CDLL(None).syscall(_PIDFD_GETFD, process.fileno(), int(descriptor.name), 0)
            if copy >= 0:
                with socket.socket(fileno=copy) as connection:
                    connection.shutdown(socket.SHUT_RDWR)
                count += 1
    return count


async def measure_share(bus: Bus, registry: TypeRegistry, volume: str) -> float:
    """Returns the share of the volume's records that went over links, as far as `volume.log` tells."""
    spans: list[range] = []

    def add(event: Event) -> None:
        assert isinstance(event, VolumeRedoBatch)
        spans.append(range(event.first_lsn, event.first_lsn + len(event.payloads)))

    await reader.read_once(bus, registry, placement.topics(volume).log, add)
    return sum(map(len, spans)) / max((span[-1] for span in spans), default=1)
