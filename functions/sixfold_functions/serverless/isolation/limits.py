"""The limits of a version's processes: memory, threads and files. The host measures them, and kills those above a limit.

A process counts together with its descendants. Only memory in use counts: no reserved addresses, and no mapped files.
RLIMIT_DATA would also count the stack of each thread and untouched buffers, and would let each subprocess start again
at zero. A process can exceed the limit between two measurements, so it is also the first that the kernel kills.
RLIMIT_NPROC does not apply to root, and would count all workers of a version together.

Source: proc_pid_oom_score_adj(5), proc_tid_children(5); AWS Lambda Developer Guide, "Lambda quotas".
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from sixfold.aws_lambda.execution_environment import ExceededLimit
from sixfold.machine import platform, process_memory, process_tree
from sixfold.machine.clock import Clock
from sixfold_functions.shared.programs import disk_usage

THREADS_MAX = 1024
"""The limit for the threads of a process and its descendants. Each process has at least one."""
FILES_MB_MAX = 512
INTERVAL_MIN_S = 0.05
INTERVAL_MAX_S = 0.5
"""The time between two measurements, which is shorter near the limit."""
_SCAN_SHARE_MAX = 0.1
"""The share of the time that measuring the directories of a process may take. Many files are measured less often."""
_MIB = 1 << 20


class LimitedDirectory(NamedTuple):
    """A directory that may have `FILES_MB_MAX`."""

    path: Path
    description: str
    excluded: Collection[str] = ()
    """The paths of subdirectories that do not count. They may change meanwhile."""


class Limits:
    """Runs `enforce_limits` for one process in the background, from `watch` until `close`."""

    def __init__(self, clock: Clock, memory_mb: int, directories: Sequence[LimitedDirectory]) -> None:
        self._clock = clock
        self._memory_mb = memory_mb
        self._directories = directories
        self._parent: Limits | None = None
        self._watched_pids: set[int] = set()
        """Shared with the limits from `create_separate`."""
        self._task: asyncio.Task[ExceededLimit] | None = None

    def create_separate(self, directory: LimitedDirectory) -> Limits:
        """Returns equal limits for a descendant, which then no longer counts toward these."""
        limits = Limits(self._clock, self._memory_mb, [directory])
        limits._parent = self
        limits._watched_pids = self._watched_pids
        return limits

    def watch(self, pid: int) -> None:
        """Starts to measure the process `pid` and its descendants, unless the memory limit is 0."""
        if not self._memory_mb:
            return
        self._watched_pids.add(pid)
        self._task = asyncio.create_task(
            enforce_limits(self._clock, pid, self._memory_mb, self._directories, exempt=self._watched_pids)
        )
        self._task.add_done_callback(lambda _: self._watched_pids.discard(pid))

    @property
    def reason(self) -> str:
        """Says which limit has killed the process or its parent; empty if none has."""
        if self._task and self._task.done() and not self._task.cancelled():
            return self._task.result().reason
        return self._parent.reason if self._parent else ""

    def close(self) -> None:
        """Stops measuring. Call it when the process has ended."""
        if self._task is not None:
            self._task.cancel()


async def enforce_limits(
    clock: Clock,
    pid: int,
    memory_mb: int,
    directories: Sequence[LimitedDirectory] = (),
    *,
    exempt: Collection[int] = (),
) -> ExceededLimit:
    """Waits until the process and its descendants exceed a limit, kills them, and returns which one it was.

    Cancel it when the process has ended. Open files without a name count toward the first of `directories`. `exempt`
    may change meanwhile, and has descendants with limits of their own.
    """
    assert pid > 0, "kill(2) takes other numbers for groups of processes"
    bytes_max = memory_mb * _MIB
    scan_at_s = clock.monotonic()
    _prefer_for_oom_killer(pid)

    def measure() -> _Measurement:
        nonlocal scan_at_s
        pids, thread_count = process_tree.sample_tree(pid, exempt=exempt, threads_max=THREADS_MAX)
        if thread_count > THREADS_MAX:
            return _Measurement(pids, ExceededLimit(f"exceeded its limit of {THREADS_MAX} processes and threads"))
        used_bytes = process_memory.measure_bytes(pids, exact_above_bytes=bytes_max)
        if used_bytes > bytes_max:
            return _Measurement(pids, ExceededLimit(f"exceeded its memory limit of {memory_mb} MB", is_memory=True))
        exceeded = None
        if (started_s := clock.monotonic()) >= scan_at_s:
            exceeded = _check_files(pids, directories)
            scan_at_s = started_s + max(INTERVAL_MAX_S, (clock.monotonic() - started_s) / _SCAN_SHARE_MAX)
        return _Measurement(pids, exceeded, bytes_max - used_bytes)

    while (measurement := await asyncio.to_thread(measure)).exceeded is None:
        wait_s = measurement.free_bytes / process_memory.GROWTH_BYTES_PER_S
        await clock.sleep(min(max(wait_s, INTERVAL_MIN_S), INTERVAL_MAX_S))
    for member in measurement.pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(member, signal.SIGKILL)
    return measurement.exceeded


class _Measurement(NamedTuple):
    pids: list[int]
    exceeded: ExceededLimit | None
    free_bytes: int = 0
    """The memory that remains below the limit."""


def _check_files(pids: Sequence[int], directories: Sequence[LimitedDirectory]) -> ExceededLimit | None:
    for index, directory in enumerate(directories):
        unlinked_bytes = 0 if index else disk_usage.measure_unlinked_bytes(pids)
        used_bytes = unlinked_bytes + disk_usage.measure_size(directory.path, FILES_MB_MAX * _MIB, directory.excluded)
        if used_bytes > FILES_MB_MAX * _MIB:
            return ExceededLimit(f"exceeded the limit of {FILES_MB_MAX} MB for {directory.description}")
    return None


def _prefer_for_oom_killer(pid: int) -> None:
    with contextlib.suppress(OSError), open(platform.process_path(pid, "oom_score_adj"), "w") as file:
        file.write("1000")
