"""Storage nodes as child processes, for programs with their own bus: benchmarks, tests, notebooks.

They are forked from a process that has already imported the code, like those of the supervisor.

async with open_bus(data_dir=directory) as bus, LocalCluster(directory) as nodes, VolumeWriter(bus, …) as writer: …
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Self

from sixfold import bus
from sixfold.supervisor import spawn
from sixfold_functions.volume.protocol import placement

STOP_TIMEOUT_S = 10.0


class LocalCluster:
    """Runs the processes of one volume as child processes, without the supervisor.

    Use it as an async context manager. Entering starts the six storage nodes.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        bus_url: str = "embedded:",
        volume: str = placement.DEFAULT_VOLUME,
        nodes: Iterable[str] = placement.NODES,
        environment: Mapping[str, str] | None = None,
        program: Sequence[str] = (*spawn.PYTHON, "sixfold"),
    ) -> None:
        self._data_dir = data_dir
        self._bus_url = bus_url
        self.volume = volume
        self._nodes = tuple(nodes)
        self._environment = {**os.environ, **(environment or {})}
        self._program = tuple(program)
        """The command that runs `sixfold`. Benchmarks replace it."""
        self._spawner: spawn.Spawner | None = None
        self._stack = contextlib.AsyncExitStack()
        self.processes: dict[str, spawn.ChildProcess] = {}
        """Running processes by name: the nodes, `writer` and `backup`."""

    async def __aenter__(self) -> Self:
        if self._program[: len(spawn.PYTHON)] == spawn.PYTHON:
            log = self._data_dir / "logs" / f"volume.{self.volume}.{spawn.FORKSERVER}.log"
            fork_spawner = spawn.ForkSpawner(os.environ, log, modules=bus.get_backend_modules(self._bus_url))
            self._spawner = await self._stack.enter_async_context(fork_spawner)
        else:
            self._spawner = spawn.ExecSpawner()
        await asyncio.gather(*(self.start(node) for node in self._nodes))
        return self

    async def __aexit__(self, *_: object) -> None:
        for name in ("writer", "backup"):  # the backup gets the writer's last records from the nodes
            if name in self.processes:
                await self.stop(name)
        await asyncio.gather(*(self.stop(name) for name in list(self.processes)))
        await self._stack.aclose()

    async def start(self, node: str) -> None:
        """Starts the storage node `node`."""
        await self._spawn(node, "volume.storage", "--node", node)

    async def start_writer(self) -> None:
        """Starts the writer service."""
        await self._spawn("writer", "volume.writer")

    async def start_backup(self, *arguments: str) -> None:
        """Starts the backup service with `arguments` as its command-line options."""
        await self._spawn("backup", "volume.backup", *arguments)

    async def _spawn(self, name: str, *arguments: str) -> None:
        logs = self._data_dir / "logs"
        logs.mkdir(parents=True, exist_ok=True)
        global_options = ("--data-dir", str(self._data_dir), "--bus", self._bus_url)
        assert self._spawner is not None, "enter the LocalCluster first"
        with open(self._log_path(name), "ab") as log:  # noqa: ASYNC230 (opened once, at the start of a process)
            self.processes[name] = await self._spawner.spawn(
                spawn.Launch(
                    name=f"{arguments[0]}.{name}",
                    command=(*self._program, *global_options, "run", *arguments, "--volume", self.volume),
                    environment=self._environment,
                    output=log.fileno(),
                )
            )

    def read_log(self, name: str) -> str:
        """Returns everything that the process `name` has written to its log file."""
        return self._log_path(name).read_text()

    def _log_path(self, name: str) -> Path:
        return self._data_dir / "logs" / f"volume.{name}.log"

    async def stop(self, name: str) -> int:
        """Stops a process (SIGTERM). Returns its exit code."""
        return await self._terminate(name, signal.SIGTERM)

    async def kill(self, name: str) -> int:
        """Kills a process (SIGKILL). Returns its exit code."""
        return await self._terminate(name, signal.SIGKILL)

    async def _terminate(self, name: str, signal_number: signal.Signals) -> int:
        process = self.processes.pop(name)
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signal_number)
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                return await process.wait()
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(signal.SIGKILL)
            return await process.wait()
