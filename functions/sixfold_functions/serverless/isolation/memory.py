"""The memory limit of a released function's processes. The host measures them from outside, and kills those above it.

A process counts together with its descendants. Only memory in use counts: no reserved addresses, and no mapped files.
RLIMIT_DATA would also count the stack of each thread and untouched buffers, and would let each subprocess start again
at zero. A process can exceed the limit between two measurements, so it is also the first that the kernel kills.

Source: proc_pid_oom_score_adj(5), proc_tid_children(5).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Collection

from sixfold import platform
from sixfold.clock import Clock
from sixfold_functions import process_memory

INTERVAL_MIN_S, INTERVAL_MAX_S = 0.05, 0.5
"""The time between two measurements, which is shorter near the limit."""
_GROWTH_BYTES_PER_S = 2 << 30
"""About the fastest that one thread fills new memory."""
_MIB = 1 << 20


class MemoryLimit:
    """Runs `enforce_limit` for one process in the background, from `watch` until `close`."""

    def __init__(self, clock: Clock, memory_mb: int) -> None:
        self._clock = clock
        self._memory_mb = memory_mb
        self._watched_pids: set[int] = set()
        """Shared with the limits from `create_separate`."""
        self._task: asyncio.Task[str] | None = None

    def create_separate(self) -> MemoryLimit:
        """Returns an equal limit for a descendant, which then no longer counts toward this one."""
        limit = MemoryLimit(self._clock, self._memory_mb)
        limit._watched_pids = self._watched_pids
        return limit

    def watch(self, pid: int) -> None:
        """Starts to measure the process `pid` and its descendants."""
        self._watched_pids.add(pid)
        self._task = asyncio.create_task(enforce_limit(self._clock, pid, self._memory_mb, exempt=self._watched_pids))
        self._task.add_done_callback(lambda _: self._watched_pids.discard(pid))

    @property
    def reason(self) -> str:
        """Says that the limit has killed the process; empty if it has not."""
        return self._task.result() if self._task and self._task.done() and not self._task.cancelled() else ""

    def close(self) -> None:
        """Stops measuring. Call it when the process has ended."""
        if self._task is not None:
            self._task.cancel()


async def enforce_limit(clock: Clock, pid: int, memory_mb: int, *, exempt: Collection[int] = ()) -> str:
    """Waits until the process and its descendants use more than `memory_mb` MiB, kills them, and returns the reason.

    Cancel it when the process has ended. `exempt` may change meanwhile, and has descendants with a limit of their own.
    """
    assert pid > 0, "kill(2) takes other numbers for groups of processes"
    bytes_max = memory_mb * _MIB
    _prefer_for_oom_killer(pid)

    def measure() -> tuple[list[int], int]:
        pids = _list_tree(pid, exempt)
        return pids, process_memory.measure_bytes(pids, exact_above_bytes=bytes_max)

    while True:
        pids, used_bytes = await asyncio.to_thread(measure)
        if used_bytes > bytes_max:
            break
        await clock.sleep(min(max((bytes_max - used_bytes) / _GROWTH_BYTES_PER_S, INTERVAL_MIN_S), INTERVAL_MAX_S))
    for member in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(member, signal.SIGKILL)
    return f"exceeded its memory limit of {memory_mb} MB"


def _list_tree(root_pid: int, exempt: Collection[int]) -> list[int]:
    pids = [root_pid]
    for pid in pids:  # grows meanwhile
        with contextlib.suppress(OSError):
            for thread in os.listdir(platform.process_path(pid, "task")):
                children = map(int, platform.read_process_file(pid, f"task/{thread}/children").split())
                pids += [child for child in children if child not in exempt]
    return pids


def _prefer_for_oom_killer(pid: int) -> None:
    with contextlib.suppress(OSError), open(platform.process_path(pid, "oom_score_adj"), "w") as file:
        file.write("1000")
