"""All processes of a run: six copies, writers, the tracker, clients, a database. Started again when they end, as a supervisor does."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import signal
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from tests.models.faults import database
from tests.support.checkout import ROOT

from sixfold.machine import clock as clocks
from sixfold_functions.volume.protocol import placement

POLL_INTERVAL_S = 0.2
RESTART_DELAY_S = (0.5, 8.0)
"""Between the end of a process and its next start: twice as long each time, at most so long, until one runs longer than that."""
STOP_S = 60.0
WRITERS = ("writer1", "writer2")
"""Names; one of them is at work at a time, or both where one does not know yet that it was followed."""
TRACKER = "tracker"
CLIENTS = ("clients1", "clients2")
DATABASE_NODES = {node: f"mysql-{node}" for node in placement.NODES}
"""The storage nodes of the database's own volume. A fault of a node strikes this one too."""
SERVERS = {server: f"mysql-server-{server}" for server in database.SERVERS}
ENDPOINT = "mysql-endpoint"


@dataclasses.dataclass(frozen=True)
class ProcessExit:
    name: str
    code: int
    last_line: str


def _list_database_processes(gateway_port: int) -> dict[str, list[str]]:
    """Returns the arguments of `sixfold run` for each process that a database needs."""
    kms = ["--gateway-url", f"http://127.0.0.1:{gateway_port}"]
    return {
        "gateway": ["gateway", "--port", str(gateway_port)],
        "functions": ["--all", "--without", "volume.tracker"],
        **{name: ["mysql.storage", "--node", node] for node, name in DATABASE_NODES.items()},
        **{name: ["mysql.server", "--server", server, *kms] for server, name in SERVERS.items()},
        ENDPOINT: ["mysql.endpoint"],
        "mysql-backup": ["mysql.backup", *kms],
    }


@dataclasses.dataclass
class Crew:
    """Starts processes and sees to it that those that are wanted run."""

    data_dir: Path
    bus_url: str
    history: Path
    seed: str
    clock: clocks.Clock
    mutation: str
    enter: Callable[[str], Sequence[str]]
    """What comes before a command that shall run in a zone."""
    gateway_port: int
    """A free port for the gateway, which a database needs for its key; 0 in a run without a database."""

    def __post_init__(self) -> None:
        self._database_args = _list_database_processes(self.gateway_port) if self.gateway_port else {}
        self.names = [*placement.NODES, *WRITERS, TRACKER, *CLIENTS, *self._database_args]
        self._running: dict[str, asyncio.subprocess.Process] = {}
        self._starts: collections.Counter[str] = collections.Counter()
        self._start_blocks: collections.Counter[str] = collections.Counter()
        """Processes that a fault keeps from starting, by how many faults do."""
        self._desired: dict[str, None] = {}
        self._started_s: dict[str, float] = {}
        self._next_s: dict[str, float] = {}
        """When one that ended by itself may start again."""
        self._waits_s: dict[str, float] = {}
        self._task: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()
        """No process is started while another one is ended: it would not be found."""
        self.ended: list[ProcessExit] = []

    def command(self, name: str) -> list[str]:
        """How the process `name` is started."""
        python = [sys.executable]
        sixfold = ["-m", "tests.models.faults.broken", self.mutation] if self.mutation else ["-m", "sixfold"]
        location_args = ["--data-dir", str(self.data_dir), "--bus", self.bus_url]
        if name in placement.NODES:
            return [*self._enter_zone(name), *python, *sixfold, *location_args, "run", "volume.storage", "--node", name]
        if args := self._database_args.get(name):
            return [*self._enter_zone(name), *python, *sixfold, *location_args, "run", "--only", "mysql", *args]
        if name in WRITERS:
            # Two of one name do not run on one data directory; with its volume named the second has another name.
            args = ["--volume", placement.DEFAULT_VOLUME] if name == WRITERS[1] else []
            return [*python, *sixfold, *location_args, "run", "volume.writer", *args]
        if name == TRACKER:
            # By its module it needs no topics of other capabilities, which a killed broker would have to recover.
            return [*python, *sixfold, *location_args, "run", "sixfold_functions.volume.handlers:track"]
        args = [str(self.data_dir), self.bus_url, str(self.history), self.seed, f"{name}-{self._starts[name]}"]
        return [*python, "-m", "tests.models.faults.clients", *args]

    def _enter_zone(self, name: str) -> Sequence[str]:
        """Only storage nodes run in a zone."""
        for place in placement.INITIAL_PLACEMENTS:
            if name in (place.node, DATABASE_NODES[place.node]):
                return self.enter(place.zone)
        return ()

    async def open(self) -> None:
        """Start all but the second writer. The tracker comes first: on the embedded bus it then owns the log."""
        for name in (TRACKER, *placement.NODES, WRITERS[0], *CLIENTS, *self._database_args):
            self._desired[name] = None
            await self._start(name)
        self._task = asyncio.create_task(self._supervise(), name="crew")

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        for process in self._running.values():
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        await asyncio.gather(*(process.wait() for process in self._running.values()))

    def log_path(self, name: str) -> Path:
        return self.data_dir / "logs" / f"{name}.log"

    async def _start(self, name: str) -> None:
        self._starts[name] += 1
        self._started_s[name] = self.clock.monotonic()
        path = self.log_path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as log:
            self._running[name] = await asyncio.create_subprocess_exec(
                *self.command(name),
                cwd=ROOT,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C is for the runner
            )

    async def _supervise(self) -> None:
        while True:
            await self.clock.sleep(POLL_INTERVAL_S)
            for name in [name for name, process in self._running.items() if process.returncode is not None]:
                process = self._running.pop(name)
                self.ended.append(ProcessExit(name, process.returncode or 0, self._read_last_line(name)))
                self._schedule_restart(name)
                if name in WRITERS and any(self.is_running(other) for other in WRITERS):
                    self._desired.pop(name, None)  # it was followed
            for name in list(self._desired):
                async with self._starting:
                    if self._is_due(name):
                        await self._start(name)

    def _schedule_restart(self, name: str) -> None:
        """A process that ends again and again, as while the bus is away, must not take the machine's time from the others."""
        now = self.clock.monotonic()
        first, longest = RESTART_DELAY_S
        ran_long = now - self._started_s[name] > longest
        self._waits_s[name] = first if ran_long else min(2 * self._waits_s.get(name, first / 2), longest)
        self._next_s[name] = now + self._waits_s[name]

    def _is_due(self, name: str) -> bool:
        should_start = name in self._desired and name not in self._running and not self._start_blocks[name]
        return should_start and self.clock.monotonic() >= self._next_s.get(name, 0.0)

    def _read_last_line(self, name: str) -> str:
        lines = self.log_path(name).read_text(errors="replace").splitlines()
        return lines[-1].strip()[:300] if lines else ""

    # -- what happens to them --------------------------------------------------------------------------------------

    def is_running(self, name: str) -> bool:
        """Whether it runs, or is paused."""
        process = self._running.get(name)
        return process is not None and process.returncode is None

    def find_pid(self, name: str) -> int | None:
        return self._running[name].pid if self.is_running(name) else None

    def find_name(self, pid: int) -> str | None:
        return next((name for name, process in self._running.items() if process.pid == pid), None)

    def hold(self, names: Iterable[str]) -> None:
        """Do not start these again until `release`."""
        self._start_blocks.update(names)

    def release(self, names: Iterable[str]) -> None:
        """Start them again, unless another fault holds them."""
        self._start_blocks.subtract(names)

    def send(self, names: Iterable[str], signal_number: signal.Signals) -> None:
        """Send it to those that run."""
        for name in names:
            if self.is_running(name):
                with contextlib.suppress(ProcessLookupError):
                    self._running[name].send_signal(signal_number)

    async def end(self, names: Iterable[str], signal_number: signal.Signals) -> None:
        """Send `signal_number` and wait until they are gone; what does not go is killed. They do not count as ended by themselves."""
        async with self._starting:
            ending = {name: self._running.pop(name) for name in names if name in self._running}
        for process in ending.values():
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(signal_number)
                process.send_signal(signal.SIGCONT)  # one that is paused takes a kill, and nothing else
        for name, process in ending.items():
            try:
                async with asyncio.timeout(STOP_S):
                    await process.wait()
            except TimeoutError:
                process.kill()
                await process.wait()
                self.ended.append(
                    ProcessExit(name, process.returncode or 0, f"did not end {STOP_S:g} s after {signal_number.name}")
                )

    def writers(self) -> list[str]:
        return [name for name in WRITERS if name in self._desired]

    async def start_successor(self) -> None:
        """Start the writer that is not at work, if there is one, as the successor of the one that is."""
        successor = next((name for name in WRITERS if name not in self._desired), None)
        if successor is not None:
            self._desired[successor] = None
            async with self._starting:
                await self._start(successor)

    async def dismiss(self, names: Sequence[str]) -> None:
        for name in names:
            self._desired.pop(name, None)
        await self.end(names, signal.SIGTERM)
