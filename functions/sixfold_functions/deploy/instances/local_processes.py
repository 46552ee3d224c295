"""Finds and ends the processes that hooks have left running on the instances of this machine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Collection
from pathlib import Path

import structlog

from sixfold.machine import clock as clocks
from sixfold.machine import platform

KILL_AFTER_S = 10.0
"""Time between SIGTERM and SIGKILL."""
_POLL_S = 0.05


async def end(directories: Collection[Path], clock: clocks.Clock) -> list[int]:
    """Ends the processes of the instances in `directories`. Returns the ids of those that even SIGKILL does not end."""
    kill_at_s = clock.monotonic() + KILL_AFTER_S
    signaled = set[int]()
    while pids := await asyncio.to_thread(find, directories):
        late_s = clock.monotonic() - kill_at_s
        if late_s > KILL_AFTER_S:
            break
        for pid in pids if late_s > 0 else pids - signaled:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL if late_s > 0 else signal.SIGTERM)
        signaled |= pids
        await clock.sleep(_POLL_S)
    return sorted(pids)


async def end_all(data_dir: Path) -> None:
    """Ends the processes of all local instances. Their agents start the applications again with the system."""
    directories = await asyncio.to_thread(lambda: list(data_dir.resolve().glob("deploy/instances/*/")))
    if directories and platform.has_procfs() and (pids := await end(directories, clocks.SystemClock())):
        structlog.get_logger().error("deployed processes do not end", action="deploy.stop_failed", pids=pids)


def find(directories: Collection[Path]) -> set[int]:
    """Returns the ids of the processes that belong to the instances in `directories`.

    A process belongs to one if it has the instance's value of the environment variable INSTANCE_ROOT, or uses the /tmp
    of the instance's sandbox. The check of /tmp finds programs that clear or overwrite their environment, as nginx
    does.
    """
    variables = {b"INSTANCE_ROOT=" + os.fsencode(directory / "root") for directory in directories}
    statuses = [path.lstat() for directory in directories for path in directory.glob("*")]
    inodes = {(status.st_dev, status.st_ino) for status in statuses}
    pids = set()
    for pid in platform.process_ids():
        if not variables.isdisjoint(platform.read_process_file(pid, "environ").split(b"\0")):
            pids.add(pid)
        with contextlib.suppress(OSError):  # it has ended, or belongs to another user
            temporary = os.stat(platform.process_path(pid, "root/tmp"))
            if (temporary.st_dev, temporary.st_ino) in inodes:
                pids.add(pid)
    return pids
