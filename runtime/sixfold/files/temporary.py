"""Temporary directories that are deleted even if their process is killed: the next process deletes them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from sixfold.files.lock import FileLock

_REMOVE_TIMEOUT_S = 3600.0


@contextlib.asynccontextmanager
async def reserve_directory(parent: Path, prefix: str = "") -> AsyncIterator[Path]:
    """Creates a directory that is deleted after the block. Also deletes those with `prefix` that killed processes left."""
    directory = parent / f"{prefix}{os.urandom(8).hex()}"
    with _lock(directory):
        try:
            directory.mkdir(mode=0o700)
            await asyncio.to_thread(_remove_abandoned, parent, prefix)
            yield directory
        finally:
            await asyncio.to_thread(remove_directory, directory)


def remove_directory(directory: Path) -> None:
    """Deletes a directory if it exists, also if parts of it are read-only or very deep."""
    with contextlib.suppress(RecursionError):
        shutil.rmtree(directory, ignore_errors=True)
    if directory.exists():
        for command in (("chmod", "-R", "u+rwx"), ("rm", "-rf")):
            with contextlib.suppress(subprocess.TimeoutExpired):
                subprocess.run([*command, "--", directory], check=False, capture_output=True, timeout=_REMOVE_TIMEOUT_S)


def _remove_abandoned(parent: Path, prefix: str) -> None:
    for directory in parent.glob(f"{prefix}*"):
        with contextlib.suppress(OSError):  # it is in use, or was deleted meanwhile
            if directory.lstat().st_uid == os.geteuid() and directory.is_dir():
                with _lock(directory):
                    remove_directory(directory)


@contextlib.contextmanager
def _lock(directory: Path) -> Iterator[None]:
    lock = FileLock(directory.with_suffix(".lock"))
    lock.acquire()
    try:
        yield
    finally:
        lock.path.unlink(missing_ok=True)
        lock.release()
