"""Tests whether a disk accepts writes, without blocking the event loop if it hangs."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import tempfile
import threading
from pathlib import Path

from sixfold.machine import platform

_BLOCK = bytes(4096)


class DiskProbe:
    """Writes to the file system of `directory`, which need not exist yet. It leaves no file."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._result: concurrent.futures.Future[int] | None = None

    async def run(self) -> int:
        """Writes one block to stable storage, and returns the free bytes. Raises OSError.

        If an earlier call was cancelled and its write still hangs, this call waits for that write.
        """
        if self._result is None or self._result.done():
            self._result = concurrent.futures.Future()
            self._result.set_running_or_notify_cancel()
            # Python waits for the threads of an executor when it exits.
            threading.Thread(target=self._resolve, args=(self._result,), name="disk-probe", daemon=True).start()
        return await asyncio.wrap_future(self._result)

    def _resolve(self, result: concurrent.futures.Future[int]) -> None:
        try:
            result.set_result(self._write())
        except OSError as error:
            result.set_exception(error)

    def _write(self) -> int:
        directory = next(path for path in (self._directory, *self._directory.parents) if path.exists())
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            file.write(_BLOCK)
            platform.sync_file(file.fileno())
        stats = os.statvfs(directory)
        return stats.f_bavail * stats.f_frsize
