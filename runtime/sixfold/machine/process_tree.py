"""Lists the descendants of a process. It needs Linux's /proc.

Source: proc(5).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from typing import NamedTuple

from sixfold.machine import platform


class Tree(NamedTuple):
    """A process and its descendants."""

    pids: list[int]
    thread_count: int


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
