"""Measures the memory of processes, for limits that need no control groups. It needs Linux's /proc.

Source: proc(5).
"""

from __future__ import annotations

from collections.abc import Iterable

from sixfold.machine import platform

GROWTH_BYTES_PER_S = 2 << 30
"""About the fastest that one thread fills new memory."""


def measure_bytes(pids: Iterable[int], *, exact_above_bytes: int) -> int:
    """Returns the memory that the processes use together, without the page cache.

    In a result above `exact_above_bytes`, shared pages count once. A smaller result may be too high.
    """
    resident = {pid: _sum_bytes(read_fields(pid, "status"), b"RssAnon", b"RssShmem", b"VmSwap") for pid in pids}
    if sum(resident.values()) <= exact_above_bytes:
        return sum(resident.values())
    # Read proportional sizes (PSS) only now, because the kernel needs much longer for them.
    shares = {pid: read_fields(pid, "smaps_rollup") for pid in resident}
    return sum(
        _sum_bytes(fields, b"Pss_Anon", b"Pss_Shmem", b"SwapPss") if b"Pss_Anon" in fields else resident[pid]
        for pid, fields in shares.items()
    )


def read_fields(pid: int, name: str) -> dict[bytes, list[bytes]]:
    """Returns the words of each `NAME: …` line in a file of a process; nothing if the process has ended."""
    lines = platform.read_process_file(pid, name).split(b"\n")
    return {key: rest.split() for key, _, rest in (line.partition(b":") for line in lines)}


def _sum_bytes(fields: dict[bytes, list[bytes]], *keys: bytes) -> int:
    return sum(int(fields[key][0]) * 1024 for key in keys if key in fields)
