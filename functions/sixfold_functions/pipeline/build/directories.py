"""Manages the directories of builds: where they are, and when they are deleted.

Each run has the directory `<data_dir>/pipeline/builds/<run>/` with the files `log`, `starts`, `tests.json` and
`result.json`. During the build, the subdirectory `files/` holds the files that the build's commands can change. Nothing
in `files/` is trusted: any path may be a link. A build with its own Unix user has these files in that user's directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

from sixfold import errors
from sixfold.concurrency.tasks import shield
from sixfold.files.lock import FileLock, LockHeldError
from sixfold_functions.shared.programs import sandbox

LOG = "log"
TESTS = "tests.json"
RESULT = "result.json"
STARTS = "starts"
LOCK = "lock"
FILES = "files"
_FILE_COMMAND_TIMEOUT_S = 3600.0
RETENTION_S = 30 * 24 * 3600
RETAINED_BUILDS_MAX = 5000
RETENTION_BYTES = 2 << 30
"""The logs of builds are deleted, oldest first, beyond this age, this number or this total size."""
_SCRATCH_RETENTION_S = 24 * 3600
_RUN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,199}")


def run_directory(data_dir: Path, run: str) -> Path:
    """Returns the directory of a run. Raises UsageError if the id is invalid."""
    if not _RUN.fullmatch(run):
        raise errors.UsageError(f"{run[:100]!r} is not the id of a build; list them with `sixfold pipeline show`")
    return _get_root(data_dir) / "builds" / run


def get_scratch_directory(data_dir: Path) -> Path:
    """Returns the directory for temporary files. What a crash leaves there is deleted after a day."""
    return _get_root(data_dir) / "scratch"


def get_cache_directory(data_dir: Path) -> Path:
    """Returns the directory that holds the caches of all builds."""
    return _get_root(data_dir) / "caches"


def _get_root(data_dir: Path) -> Path:
    return data_dir.resolve() / "pipeline"  # symbolic links to the data directory do not exist in a sandbox


def resolve_within(top: Path, path: Path) -> Path | None:
    """Returns `path` with all symbolic links resolved; None if the result is outside the directory `top`.

    The path need not exist.
    """
    try:
        resolved = path.resolve()
    except OSError, RuntimeError, ValueError:  # a loop of links, or a null character
        return None
    return resolved if resolved.is_relative_to(top) and resolved == resolved.resolve() else None


def run_file_command(*command: str | Path) -> None:
    """Runs a command such as `cp` or `chmod`, and blocks until its end. Raises OSError or SubprocessError."""
    subprocess.run(command, check=True, capture_output=True, timeout=_FILE_COMMAND_TIMEOUT_S)


async def run_in_thread[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs `work` in a thread. If cancelled, first waits for the thread, so that the directory it uses can be deleted."""
    task = asyncio.create_task(asyncio.to_thread(work, *args, **kwargs))
    try:
        return await shield(task)
    finally:
        await asyncio.gather(task, return_exceptions=True)


def prune(data_dir: Path, compute_cutoff_ms: Callable[[int], int]) -> None:
    """Deletes the directories of old builds, unless they are still running. Also deletes old temporary files.

    `compute_cutoff_ms` is that of the clock guard.
    """
    scratch_cutoff_s = compute_cutoff_ms(_SCRATCH_RETENTION_S * 1000) / 1000
    cutoff_s = compute_cutoff_ms(RETENTION_S * 1000) / 1000
    for changed_s, directory in list_newest_first(get_scratch_directory(data_dir)):
        if changed_s < scratch_cutoff_s:
            sandbox.remove_directory(directory)
    total = 0
    for count, (changed_s, directory) in enumerate(list_newest_first(_get_root(data_dir) / "builds"), 1):
        for name in (LOG, TESTS):
            with contextlib.suppress(FileNotFoundError):
                total += (directory / name).stat().st_size
        if count > RETAINED_BUILDS_MAX or total > RETENTION_BYTES or changed_s < cutoff_s:
            lock = FileLock(directory / LOCK)
            with contextlib.suppress(LockHeldError, FileNotFoundError):
                lock.acquire()
                sandbox.remove_directory(directory)
            lock.release()


def list_newest_first(parent: Path) -> list[tuple[float, Path]]:
    """Returns the directories in `parent` with the times of their last change."""
    directories = []
    for path in parent.glob("*/"):
        with contextlib.suppress(FileNotFoundError):
            if path.is_dir():
                directories.append((path.stat().st_mtime, path))
    return sorted(directories, reverse=True)
