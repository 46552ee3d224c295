"""Lists the descendants of a process. It needs Linux's /proc.

Source: proc(5).
"""

from __future__ import annotations

import collections
import contextlib
import os
from collections.abc import Collection
from typing import NamedTuple

from sixfold import platform
from sixfold.supervisor.process_memory import read_fields


class Tree(NamedTuple):
    """A process and its descendants."""

    pids: list[int]
    thread_count: int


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


def sample_tree(root_pid: int, *, exempt: Collection[int], threads_max: int) -> Tree:
    """Returns a process and its descendants, without the subtrees of `exempt`. Stops above `threads_max`.

    It reads only these processes, so it suits frequent checks. It may miss a child while another one ends.
    """
    pids = [root_pid]
    thread_count = 0
    for pid in pids:  # grows meanwhile
        with contextlib.suppress(OSError):
            threads = os.listdir(platform.process_path(pid, "task"))
            thread_count += len(threads)
            for thread in threads:
                children = map(int, platform.read_process_file(pid, f"task/{thread}/children").split())
                pids += [child for child in children if child not in exempt]
        if thread_count > threads_max:
            break
    return Tree(pids, thread_count)
