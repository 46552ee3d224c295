"""Exclusive file locks between processes. The kernel releases a lock when its holder ends for any reason."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from collections.abc import AsyncIterator
from pathlib import Path

from sixfold import errors
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks

_POLL_INTERVAL_S = 0.005
_POLL_INTERVAL_MAX_S = 0.1
"""Wait between attempts of `hold`; it grows with the total wait."""


class LockHeldError(errors.UsageError, BlockingIOError):
    """A file lock cannot be acquired, because it is already held, usually by another process."""

    def __init__(self, path: Path, holder: str) -> None:
        super().__init__(f"{path} is locked by process {holder}; stop that process, or wait until it ends")
        self.holder = holder
        """Its process id, or `unknown` if it could not be written to the file."""


class FileLock:
    """A lock on the file `path`. The file and its directory are created if necessary.

    Two objects for the same path exclude each other, even in one process. A forked process shares its locks with the
    child. Methods that acquire the lock raise OSError if the file cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor = -1
        """Descriptor of the locked file; -1 while the lock is not held. Closing it releases the lock."""
        self._tasks = asyncio.Lock()

    def acquire(self, *, wait: bool = False) -> None:
        """Acquires the lock and holds it until the method `release` is called.

        If the lock is already held, raises LockHeldError. If `wait` is true, blocks the thread until the lock is free
        instead.
        """
        self.path.parent.mkdir(mode=0o700, exist_ok=True)
        descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            with os.fdopen(descriptor, errors="replace") as file:
                raise LockHeldError(self.path, file.read(20).strip() or "unknown") from None
        except BaseException:
            os.close(descriptor)
            raise
        with contextlib.suppress(OSError):  # if the disk is full, only the holder's id is missing
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        self.descriptor = descriptor

    def try_acquire(self) -> bool:
        """Acquires the lock unless it is already held. Returns whether it has done so."""
        try:
            self.acquire()
        except LockHeldError:
            return False
        return True

    def release(self) -> None:
        """Releases the lock. Does nothing if it is not held."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1

    @contextlib.asynccontextmanager
    async def hold(
        self, clock: clocks.Clock, *, timeout_s: float | None = None, activity: str = ""
    ) -> AsyncIterator[None]:
        """Holds the lock in the `async with` block. Waits for it without blocking the event loop.

        Several tasks may share the object. Raises LockHeldError if another process still holds the lock after
        `timeout_s`; None waits forever. While it waits, a command shows `activity` with the holder's process id.
        """
        async with self._tasks:
            deadline_s = float("inf") if timeout_s is None else clock.monotonic() + timeout_s
            poll_s = _POLL_INTERVAL_S
            wait = Wait(activity)
            with wait if activity else contextlib.nullcontext():
                while True:
                    try:
                        self.acquire()
                        break
                    except LockHeldError as error:
                        if clock.monotonic() >= deadline_s:
                            raise
                        wait.update(f"process {error.holder}")
                    await clock.sleep(poll_s)
                    poll_s = min(poll_s * 1.1, _POLL_INTERVAL_MAX_S)
            try:
                yield
            finally:
                self.release()
