"""A Kafka broker and directories for one run of a benchmark."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.support import brokers

from bench.runtime.sides import ROOT


class Broker:
    """A Kafka broker that nobody else uses, so that its CPU time can be counted and it can be killed."""

    def __init__(self, directory: Path) -> None:
        self.url = ""
        self._directory = directory

    @property
    def pid(self) -> int:
        return int((self._directory / "broker-1" / "pid").read_text())

    async def start(self) -> None:
        """Starts it unless it runs. `brokers.start_local` would turn off Java's optimizing compiler."""
        command = [str(brokers.LOCAL), "start", str(self._directory), "--parent", str(os.getpid())]
        started = await asyncio.to_thread(subprocess.run, command, stdout=subprocess.PIPE, text=True, check=True)
        self.url = f"kafka://{started.stdout.split()[-1]}"

    async def crash(self) -> None:
        """Sends it SIGKILL, and starts it again."""
        await asyncio.to_thread(brokers.kill_local, self._directory)
        await self.start()


@contextlib.contextmanager
def create_directory() -> Iterator[Path]:
    """Yields a directory beside the project, so that it is on a disk."""
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=ROOT) as path:
        yield Path(path)
