"""Manages the folders of builds: where they are, how their size is measured, and when they are deleted.

Each run has the folder `<data_dir>/pipeline/builds/<run>/` with the files `log`, `starts`, `tests.json` and
`result.json`. During the build, the subfolder `files/` holds the files that the build's commands can change. Nothing in
`files/` is trusted: any path may be a link. A build with its own Unix user has these files in that user's folder.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import ParamSpec, TypeVar

from sixfold import errors, platform
from sixfold.files.lock import FileLock, LockHeldError

LOG, TESTS, RESULT, STARTS, LOCK, FILES = "log", "tests.json", "result.json", "starts", "lock", "files"
KEPT_S = 30 * 24 * 3600
KEPT_MAX = 5000
KEPT_BYTES_MAX = 2 << 30
"""The logs of builds are deleted, oldest first, beyond this age, this number or this total size."""
_SCRATCH_S = 24 * 3600
_BLOCK_BYTES = 4096
_RUN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,199}")
P = ParamSpec("P")
T = TypeVar("T")


def of_run(data_dir: Path, run: str) -> Path:
    """Returns the folder of a run. Raises UsageError if the id is invalid."""
    if not _RUN.fullmatch(run):
        raise errors.UsageError(f"{run[:100]!r} is not the id of a build; list them with `sixfold pipeline show`")
    return _top(data_dir) / "builds" / run


def scratch(data_dir: Path) -> Path:
    """Returns the folder for temporary files. What a crash leaves there is deleted after a day."""
    return _top(data_dir) / "scratch"


def caches(data_dir: Path) -> Path:
    """Returns the folder that holds the caches of all builds."""
    return _top(data_dir) / "caches"


def _top(data_dir: Path) -> Path:
    return data_dir.resolve() / "pipeline"  # symbolic links to the data folder do not exist in a sandbox


def within(top: Path, path: Path) -> Path | None:
    """Returns `path` with all symbolic links resolved; None if the result is outside the folder `top`.

    The path need not exist.
    """
    try:
        resolved = path.resolve()
    except (OSError, RuntimeError, ValueError):  # a loop of links, or a null character
        return None
    return resolved if resolved.is_relative_to(top) and resolved == resolved.resolve() else None


def size_of(folder: Path, bytes_max: int) -> int:
    """Returns the disk space that a folder's content uses, in bytes. Each entry counts as at least one block.

    Stops counting once the total exceeds `bytes_max`.
    """
    total, waiting, linked = 0, [str(folder)], set()
    while waiting and total <= bytes_max:
        with contextlib.suppress(OSError), os.scandir(waiting.pop()) as entries:
            for entry in entries:
                with contextlib.suppress(OSError):  # deleted meanwhile
                    found = entry.stat(follow_symlinks=False)
                    total += max(_BLOCK_BYTES, 0 if found.st_ino in linked else found.st_blocks * 512)
                    if entry.is_dir(follow_symlinks=False):
                        waiting.append(entry.path)
                    elif found.st_nlink > 1:
                        linked.add(found.st_ino)
    return total


def remove(folder: Path) -> None:
    """Deletes a folder if it exists, also if parts of it are read-only or very deep."""
    with contextlib.suppress(RecursionError):
        shutil.rmtree(folder, ignore_errors=True)
    if folder.exists():
        for command in (("chmod", "-R", "u+rwx"), ("rm", "-rf")):
            subprocess.run([*command, "--", folder], check=False, capture_output=True)


def write(path: Path, content: bytes) -> None:
    """Replaces a file atomically and durably."""
    partial = path.with_suffix(".partial")
    with partial.open("wb") as file:
        file.write(content)
        file.flush()
        platform.sync_file(file.fileno())
    partial.replace(path)
    platform.sync_path(path.parent)


async def in_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs `work` in a thread. If cancelled, first waits for the thread, so that the folder it uses can be deleted."""
    running = asyncio.create_task(asyncio.to_thread(work, *args, **kwargs))
    try:
        return await asyncio.shield(running)
    finally:
        await asyncio.gather(running, return_exceptions=True)


def prune(data_dir: Path, now_s: float) -> None:
    """Deletes the folders of old builds, unless they are still running. Also deletes old temporary files."""
    for changed_s, folder in newest_first(scratch(data_dir)):
        if now_s - changed_s > _SCRATCH_S:
            remove(folder)
    total = 0
    for count, (changed_s, folder) in enumerate(newest_first(_top(data_dir) / "builds"), 1):
        for name in (LOG, TESTS):
            with contextlib.suppress(FileNotFoundError):
                total += (folder / name).stat().st_size
        if count > KEPT_MAX or total > KEPT_BYTES_MAX or now_s - changed_s > KEPT_S:
            lock = FileLock(folder / LOCK)
            with contextlib.suppress(LockHeldError, FileNotFoundError):
                lock.acquire()
                remove(folder)
            lock.release()


def newest_first(parent: Path) -> list[tuple[float, Path]]:
    """Returns the folders in `parent` with the times of their last change."""
    found = []
    for each in parent.glob("*/"):
        with contextlib.suppress(FileNotFoundError):
            if each.is_dir():
                found.append((each.stat().st_mtime, each))
    return sorted(found, reverse=True)
