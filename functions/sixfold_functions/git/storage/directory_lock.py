"""Shared and exclusive locks on directories, between tasks and processes. The kernel releases them after a crash."""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from sixfold.machine import clock as clocks

_POLL_S = 0.01


@contextlib.asynccontextmanager
async def try_lock(directory: Path, *, exclusive: bool, timeout_s: float) -> AsyncIterator[bool]:
    """Tries to lock `directory` for the `async with` block. Yields False on timeout, or if the directory is missing."""
    clock = clocks.SystemClock()
    deadline_s = clock.monotonic() + timeout_s
    descriptor = None
    with contextlib.suppress(FileNotFoundError):
        while (descriptor := _acquire(directory, exclusive=exclusive)) is None and clock.monotonic() < deadline_s:
            await clock.sleep(_POLL_S)
    try:
        yield descriptor is not None
    finally:
        if descriptor is not None:
            os.close(descriptor)


@contextlib.contextmanager
def hold_shared(directory: Path) -> Iterator[None]:
    """Holds a shared lock on `directory` for the `with` block. Blocks until it gets the lock, so call it in a thread."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH)
        yield
    finally:
        os.close(descriptor)


def _acquire(directory: Path, *, exclusive: bool) -> int | None:
    with contextlib.ExitStack() as stack:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
        except BlockingIOError:
            return None
        if not os.path.samestat(os.fstat(descriptor), directory.stat()):
            return None  # it was renamed after it was opened
        stack.pop_all()
        return descriptor
