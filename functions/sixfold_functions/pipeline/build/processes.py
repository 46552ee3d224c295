"""Finds the processes of a build, and kills them. It needs Linux's /proc.

Source: proc(5).
"""

from __future__ import annotations

import collections
import contextlib
import os
import signal
from collections.abc import Iterable

from sixfold.machine import platform
from sixfold.machine.process_memory import read_fields

MARK = "SIXFOLD_ACTION_EXECUTION"
"""Id of the action execution, set for all processes that a build starts, so that they can be found and ended."""


def find_marked(run: str) -> list[int]:
    """Returns the pids of the processes whose environment variables contain the build id `run`."""
    mark = f"{MARK}={run}".encode()
    return [pid for pid in list_other_pids() if mark in platform.read_process_file(pid, "environ").split(b"\0")]


def kill_marked(run: str) -> None:
    """Kills all processes of the build with the id `run`. Finds them by this id in their environment variables."""
    # Repeat until none is found: a process that was just being forked may have been missed. A zombie has no environment.
    while send_signal(find_marked(run), signal.SIGKILL):
        pass


def send_signal(pids: Iterable[int], signal_number: signal.Signals) -> int:
    """Sends a signal to processes. Returns how many got it."""
    count = 0
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal_number)
            count += 1
    return count


def find_init(run: str, starter: int) -> int | None:
    """Returns the id of the first process (init) in the sandbox or container of the build `run`, or None.

    All other processes of the build descend from it, and end with it. In a sandbox, it is a child of the process
    `starter`. In a container, it is found by its environment variables, which takes longer.
    """
    children = [int(pid) for pid in platform.read_process_file(starter, f"task/{starter}/children").split()]
    return _find_first_init(children) or _find_first_init(find_marked(run))


def _find_first_init(pids: Iterable[int]) -> int | None:
    for pid in pids:
        numbers = read_fields(pid, "status").get(b"NSpid", [])
        if len(numbers) > 1 and numbers[-1] == b"1":
            return pid
    return None


def list_other_pids() -> list[int]:
    """Returns the pids of all processes but this one."""
    return [pid for pid in platform.process_ids() if pid != os.getpid()]


def list_descendants(root_pid: int, uid: int | None = None) -> list[int]:
    """Returns the pids of the process `root_pid`, of all processes of the user `uid`, and of their descendants.

    It reads every process of the machine.
    """
    children = collections.defaultdict(list)
    pids = {root_pid}
    for pid in list_other_pids():
        if fields := platform.read_process_file(pid, "stat").rpartition(b")")[2].split(maxsplit=2):
            children[int(fields[1])].append(pid)
        if uid is not None and read_fields(pid, "status").get(b"Uid", [])[:1] == [b"%d" % uid]:
            pids.add(pid)
    pending = list(pids)
    while pending:
        child_pids = children.pop(pending.pop(), [])
        pids.update(child_pids)
        pending += child_pids
    return sorted(pids)
