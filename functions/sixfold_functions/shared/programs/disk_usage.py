"""Measures the disk space that programs use, for limits that need no quota of the file system."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Collection, Iterable
from pathlib import Path

from sixfold.machine import platform

_BLOCK_BYTES = 4096


def measure_size(directory: Path, bytes_max: int, excluded: Collection[str] = ()) -> int:
    """Returns the disk space that a directory's content uses, in bytes. Each entry counts as at least one block.

    Stops counting once the total exceeds `bytes_max`. The content of the directories `excluded` does not count.
    """
    total = 0
    pending = [str(directory)]
    linked_inodes = set()
    while pending and total <= bytes_max:
        with contextlib.suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                with contextlib.suppress(OSError):  # deleted meanwhile
                    file_stat = entry.stat(follow_symlinks=False)
                    total += max(_BLOCK_BYTES, 0 if file_stat.st_ino in linked_inodes else file_stat.st_blocks * 512)
                    if entry.is_dir(follow_symlinks=False) and entry.path not in excluded:
                        pending.append(entry.path)
                    elif file_stat.st_nlink > 1:
                        linked_inodes.add(file_stat.st_ino)
    return total


def measure_unlinked_bytes(pids: Iterable[int]) -> int:
    """Returns the size of the files that the processes hold open but that have no name, such as deleted files."""
    sizes = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            for name in os.listdir(platform.process_path(pid, "fd")):
                with contextlib.suppress(OSError):
                    file_stat = os.stat(platform.process_path(pid, f"fd/{name}"))
                    if stat.S_ISREG(file_stat.st_mode) and not file_stat.st_nlink:
                        sizes[file_stat.st_dev, file_stat.st_ino] = file_stat.st_blocks * 512
    return sum(sizes.values())
