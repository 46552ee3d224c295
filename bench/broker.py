"""A Kafka broker and directories for one run of a benchmark."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.support import brokers

from bench.runtime.sides import ROOT


class Broker:
    """A Kafka broker that nobody else uses, so that its CPU time can be counted and it can be killed.

    With a `count` of 3 it is a cluster, whose topics have three replicas by default. `pid` and `log` are of node 1.
    """

    def __init__(self, directory: Path, count: int = 1) -> None:
        self.url = ""
        self.log = directory / "broker-1" / "log"
        self._count = count
        self._nodes = itertools.cycle(range(1, count + 1))
        self._directory = directory

    @property
    def pid(self) -> int:
        return int((self._directory / "broker-1" / "pid").read_text())

    async def start(self) -> None:
        """Starts it unless it runs. `brokers.start_local` would turn off Java's optimizing compiler."""
        command = [str(brokers.LOCAL), "start", str(self._directory), "--parent", str(os.getpid())]
        command += ["--brokers", str(self._count)]
        started = await asyncio.to_thread(subprocess.run, command, stdout=subprocess.PIPE, text=True, check=True)
        self.url = f"kafka://{started.stdout.split()[-1]}"

    async def kill(self) -> None:
        """Sends SIGKILL to one node, each in turn. `start` starts it again."""
        await asyncio.to_thread(brokers.kill_local, self._directory, next(self._nodes))

    async def crash(self) -> None:
        """Sends it SIGKILL, and starts it again."""
        await self.kill()
        await self.start()


@contextlib.contextmanager
def create_directory() -> Iterator[Path]:
    """Yields a directory beside the project, so that it is on a disk."""
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=ROOT) as path:
        yield Path(path)
