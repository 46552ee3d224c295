"""Kills the largest worker of a container before the container reaches its memory limit.

At the limit, the kernel kills all processes of the container, and Kubernetes waits up to five minutes before a restart.

Source: Linux, "Control Group v2", `memory.oom.group`; Kubernetes documentation, "Downward API".
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from sixfold import errors
from sixfold.machine import platform, process_memory, process_tree
from sixfold.machine.clock import Clock
from sixfold.supervisor.child import Child

LIMIT_VARIABLE = "SIXFOLD_MEMORY_LIMIT_BYTES"
"""In a pod: the memory limit of the container, if its control group does not show one. The manifests set it."""
_MIB = 1 << 20
_RESERVE_SHARE = 0.1
_RESERVE_BYTES_MAX = 256 * _MIB
"""The reserve below the limit is for the kernel's own memory, and for the growth between two measurements."""
_INTERVAL_MIN_S = 0.02
_INTERVAL_MAX_S = 0.5
_CPU_SHARE_MAX = 0.05


class _Measurement(NamedTuple):
    limit_bytes: int
    free_bytes: int
    """Without the reserve."""
    cpu_s: float


def check_variable() -> None:
    """Raises UsageError if `LIMIT_VARIABLE` is invalid."""
    text = os.environ.get(LIMIT_VARIABLE, "")
    if text and not text.isdecimal():
        raise errors.UsageError(f"{LIMIT_VARIABLE}={text[:64]}: expected a number of bytes, for example 536870912")


async def enforce_limit(clock: Clock, list_children: Callable[[], Iterable[Child]]) -> None:
    """Measures this process and its descendants until it is cancelled. Calls `list_children` only to kill one."""
    while True:
        measurement = await asyncio.to_thread(_measure)
        if measurement.free_bytes < 0:
            _kill_largest(list_children(), measurement.limit_bytes)
            wait_s = _INTERVAL_MAX_S  # the kernel frees its memory meanwhile
        else:
            wait_s = min(measurement.free_bytes / process_memory.GROWTH_BYTES_PER_S, _INTERVAL_MAX_S)
        await clock.sleep(max(wait_s, _INTERVAL_MIN_S, measurement.cpu_s / _CPU_SHARE_MAX))


def _read_limit_bytes() -> int:
    """The control group comes first, because it also shows the new limit of a resized pod."""
    return platform.read_memory_limit_bytes() or int(os.environ.get(LIMIT_VARIABLE) or 0) or sys.maxsize


def _measure() -> _Measurement:
    started_s = time.thread_time()
    limit_bytes = _read_limit_bytes()
    bytes_max = limit_bytes - min(int(limit_bytes * _RESERVE_SHARE), _RESERVE_BYTES_MAX)
    used_bytes = process_memory.measure_bytes(_list_tree(os.getpid()), exact_above_bytes=bytes_max)
    return _Measurement(limit_bytes, bytes_max - used_bytes, time.thread_time() - started_s)


def _list_tree(pid: int) -> Sequence[int]:
    return process_tree.sample_tree(pid, exempt=(), threads_max=sys.maxsize).pids


def _kill_largest(children: Iterable[Child], limit_bytes: int) -> None:
    trees = {child: _list_tree(pid) for child in children if (pid := child.status().pid or 0) > 0}
    if not trees:
        return
    largest = max(trees, key=lambda child: process_memory.measure_bytes(trees[child], exact_above_bytes=sys.maxsize))
    largest.abort(f"it was the largest process when its container neared the memory limit of {limit_bytes // _MIB} MiB")
    for descendant in trees[largest][1:]:
        with contextlib.suppress(OSError):
            os.kill(descendant, signal.SIGKILL)
