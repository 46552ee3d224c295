"""Runs the workers and the web processes, and sends requests to these."""

from __future__ import annotations

import asyncio
import collections
import concurrent.futures
import contextlib
import itertools
import os
import random
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Mapping
from http import HTTPStatus

from tests.support.buses import BusLocation
from tests.support.waiting import eventually

from bench.deploy.system import Connection
from bench.outbox import app, web
from bench.runtime.sides import ROOT, start_process
from bench.workflows.load import list_descendants
from sixfold.supervisor import control

CLIENTS = 8
"""Concurrent requests."""
START_S = 180.0
RETRY_S = 0.1
_UPGRADED = {app.UPGRADE_VARIABLE: "1"}


class Workers:
    """The processes of `sixfold run --detach`, which restarts those that are killed."""

    def __init__(self, name: str, place: BusLocation, count: int, environment: Mapping[str, str]) -> None:
        self._name = name
        self._place = place
        self._count = count
        self._environment = {**os.environ, **environment}
        self._canary: subprocess.Popen[bytes] | None = None

    def start(self, *, is_upgraded: bool = False) -> None:
        """Replaces the workers of an earlier call. Returns when the new ones are ready."""
        command = self._create_command(self._name, "--detach", f"--workers={self._count}", "--member-prefix=bench")
        environment = self._environment | _UPGRADED if is_upgraded else self._environment
        subprocess.run(command, cwd=ROOT, env=environment, check=True, timeout=START_S)

    def start_canary(self) -> None:
        """Starts `app.canary` with the new version, beside the other workers."""
        command = self._create_command("canary", "--workers=1", "--member-prefix=canary")
        with (self._place.data_dir / "logs" / "canary.log").open("wb") as log:
            self._canary = subprocess.Popen(
                command, cwd=ROOT, env=self._environment | _UPGRADED, stdout=log, stderr=log
            )

    def close(self) -> None:
        if self._canary is not None:
            _kill_tree(self._canary.pid)
            self._canary.wait()
        if status := self._fetch_status():
            _kill_tree(status.pid)

    def _fetch_status(self) -> control.SystemStatus | None:
        with concurrent.futures.ThreadPoolExecutor() as pool:  # this thread already runs an event loop
            return pool.submit(asyncio.run, control.find_status(self._place.data_dir, control.DETACHED)).result()

    def _create_command(self, name: str, *options: str) -> list[str]:
        command = [sys.executable, "-m", "sixfold", "run", f"{app.__name__}:{name}", *options]
        return [*command, f"--data-dir={self._place.data_dir}", f"--bus={self._place.url}"]

    def list_running(self, function: str) -> list[int]:
        """Returns the pids of the function's workers that are ready."""
        status = self._fetch_status()
        assert status is not None, "sixfold run has ended"
        running = [process for process in status.processes if process.state == "running"]
        return [process.pid for process in running if process.pid and process.name[:-2] == f"bench.{function}"]


@contextlib.contextmanager
def run_workers(name: str, place: BusLocation, count: int, environment: Mapping[str, str]) -> Iterator[Workers]:
    """Runs `count` workers of each function of `app.NAME`."""
    with contextlib.closing(Workers(name, place, count, environment)) as workers:
        try:
            workers.start()
            yield workers
        except Exception:
            print_logs(place)
            raise


def _kill_tree(root_pid: int) -> None:
    for pid in list_descendants(root_pid):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def print_logs(place: BusLocation) -> None:
    """Prints the end of each worker's log."""
    for path in sorted(place.data_dir.glob("logs/*.log")):
        print(f"{path.name}:\n{path.read_text()[-2000:]}", file=sys.stderr)


class Site:
    """Web processes, and their client."""

    def __init__(self) -> None:
        self.ports: dict[int, int] = {}
        """Of the processes that are ready, by pid."""
        self.open_requests = collections.Counter[int]()
        """By pid."""
        self.committed_us: dict[int, int] = {}
        """The time of each acknowledged transfer."""
        self.responses = collections.Counter[str]()
        self._ids = itertools.count(1)
        self._upgraded_pids: set[int] = set()
        """Processes whose successors have the new version."""

    def upgrade_one(self) -> None:
        """Kills a process with the old version. It starts again with the new one."""
        pid = min(self.ports.keys() - self._upgraded_pids)
        self._upgraded_pids.add(pid)
        os.kill(pid, signal.SIGKILL)

    async def keep_running(self, command: list[str], environment: Mapping[str, str]) -> None:
        """Runs one web process, and starts it again when it ends."""
        while True:
            async with start_process(command, environment) as server:
                pid = server.process.pid
                if app.UPGRADE_VARIABLE in environment:
                    self._upgraded_pids.add(pid)
                self.ports[pid] = (await server.read_report(START_S))["port"]
                await server.process.wait()
                del self.ports[pid]
            if pid in self._upgraded_pids:
                environment = {**environment, **_UPGRADED}

    async def request(self) -> None:
        """Requests a new transfer. After an error it waits briefly, and does not repeat the request."""
        await eventually(lambda: self.ports, "a web process runs", START_S)
        pid = random.choice(list(self.ports))
        transfer_id = next(self._ids)
        self.open_requests[pid] += 1
        try:
            with contextlib.closing(Connection(self.ports[pid])) as connection:
                status, body = await connection.request("POST", f"/{transfer_id}")
        except OSError, EOFError:
            status = HTTPStatus.BAD_GATEWAY
            body = b""
        self.open_requests[pid] -= 1
        if status == HTTPStatus.OK:
            self.committed_us[transfer_id] = int(body)
            self.responses["committed"] += 1
        elif status == HTTPStatus.CONFLICT:
            self.responses["rolled_back"] += 1
        else:
            self.responses["failed"] += 1
            await asyncio.sleep(RETRY_S)


@contextlib.asynccontextmanager
async def run_site(python: str, module: str, count: int, environment: Mapping[str, str]) -> AsyncIterator[Site]:
    """Runs `count` web processes that call `enqueue` of `module`."""
    site = Site()
    command = [python, "-m", web.__name__, module]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(site.keep_running(command, environment)) for _ in range(count)]
        await eventually(lambda: len(site.ports) == count, "the web processes start", START_S)
        yield site
        for task in tasks:
            task.cancel()
