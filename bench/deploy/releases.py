"""Releases of a web service behind HAProxy: under load, with an instance that dies, and with crashes of the system."""

from __future__ import annotations

import asyncio
import contextlib
import csv
import itertools
import os
import random
import shutil
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path
from typing import Any

from bench.deploy.fleets import store_revision
from bench.deploy.system import Connection, System, running
from bench.runtime.sides import SideError
from bench.volume.etcd import free_ports
from sixfold_functions.deploy.balancers import haproxy

INSTANCES = 4
CLIENTS = {"keep-alive": 14, "new": 6, "slow": 2}
"""Clients by kind: with one connection, with a new one for each request, and with requests of two seconds."""
PAUSE_S = 0.025
"""Between two requests of a client, so that the load leaves CPU time for the deployments."""
POLL_INTERVAL_S = 0.02
COUNTERS = ("hrsp_5xx", "econ", "eresp", "wretr", "wredis")
"""HAProxy's counters of failed and repeated requests."""
_HOOKS = {
    "ApplicationStop": 'echo stopped > state; kill -9 "$(cat pid)" || true',
    "BeforeInstall": "echo installing > state",
    "ApplicationStart": """[ ! -f pid ] || kill -9 "$(cat pid)" || true
rm -f log
setsid {python} -S srv/service.py "$INSTANCE_ADDRESS" {port} {collector} >log 2>&1 </dev/null &
echo $! > pid
until grep -qs ready log; do kill -0 $!; sleep 0.05; done""",
    "ValidateService": "{validate}; echo installed > state",
}


class Site:
    """A fleet behind Sixfold's HAProxy, the clients of its service, and what they and the service have seen."""

    def __init__(self, system: System) -> None:
        self.system = system
        self.api = system.api()
        self.port, self._instance_port, self._collector_port = free_ports(3)
        self.sent = 0
        self.failed = set[int]()
        self.handled = Counter[int]()
        self.handlers: dict[int, int] = {}
        """Process id of the service by request."""
        self.killed = 0
        self._stopping = False
        self.half_installed = set[str]()
        self._revisions = itertools.count()
        self._socket = str(system.data_dir / "deploy" / "balancers" / "web" / "admin.sock")

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Starts fleet and load balancer, and deploys the first revision. The services end with the collector."""
        services: list[asyncio.StreamWriter] = []

        async def collect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            services.append(writer)
            with contextlib.closing(writer), contextlib.suppress(OSError):
                async for line in reader:
                    request, pid = map(int, line.split())
                    self.handled[request] += 1
                    self.handlers[request] = pid

        run = self.system.run
        with contextlib.closing(await asyncio.start_server(collect, "127.0.0.1", self._collector_port)):
            try:
                await run("deploy", "fleets", "create", "web", "--size", str(INSTANCES))
                ports = ("--port", str(self.port), "--instance-port", str(self._instance_port))
                await run("deploy", "balancers", "create", "web", *ports, "--health-path", "/health")
                await run("deploy", "groups", "create", "web", "web", "--balancer", "web")
                await self.release()
                yield
            finally:
                self.api.connection.close()
                for writer in services:
                    writer.close()

    async def set_style(self, style: str) -> None:
        """Makes the next releases `in-place` or `blue-green`."""
        await self.system.run("deploy", "groups", "create", "web", "web", f"--{style}")

    async def create(self, *, good: bool = True) -> str:
        """Creates a deployment of a new revision, and returns its id."""
        directory = self.system.data_dir / f"revision-{next(self._revisions)}"
        directory.mkdir()
        shutil.copy(Path(__file__).with_name("service.py"), directory)
        spec = f"# {directory.name}\nversion: 0.0\nos: linux\nfiles:\n  - {{source: service.py, destination: /srv}}\nhooks:\n"
        values = {"python": sys.executable, "port": self._instance_port, "collector": self._collector_port}
        for event, script in _HOOKS.items():
            spec += f"  {event}:\n    - location: {event}.sh\n"
            text = script.format(**values, validate="true" if good else "false")
            (directory / f"{event}.sh").write_text(f'#!/bin/sh\nset -e\ncd "$INSTANCE_ROOT"\n{text}\n')
            (directory / f"{event}.sh").chmod(0o755)
        (directory / "appspec.yml").write_text(spec)
        return await self.api.create("web", "web", await store_revision(self.system, directory))

    async def outcome(self, deployment: str) -> Any:
        """Returns the `DeploymentInfo` of a deployment once it and its rollback have ended."""
        info = await self.api.wait_for_end(deployment)
        if undo := info.get("rollbackInfo", {}).get("rollbackDeploymentId"):
            info["rollback"] = await self.api.wait_for_end(undo)
        return info

    async def release(self, *, good: bool = True) -> None:
        """Deploys a new revision. Raises SideError unless a good one succeeds and a bad one is taken back."""
        info = await self.outcome(await self.create(good=good))
        undone = info.get("rollback", {"status": "Succeeded"})["status"] == "Succeeded"
        if info["status"] != ("Succeeded" if good else "Failed") or not undone:
            raise SideError(f"a {'good' if good else 'bad'} revision ended as {info}")

    async def _request(self, kind: str) -> None:
        connection = Connection(self.port)
        headers = {"connection": "close"} if kind == "new" else {}
        while not self._stopping:
            request, self.sent = self.sent, self.sent + 1
            path = f"/{kind}/{request}"
            body = b"x" * 1000 if request % 3 == 0 else b""
            try:
                async with asyncio.timeout(60):
                    response = await connection.request("POST" if body else "GET", path, body, headers)
            except OSError, EOFError:
                response = None
            if response != (200, path.encode()):
                self.failed.add(request)
            await asyncio.sleep(PAUSE_S)
        connection.close()

    @contextlib.asynccontextmanager
    async def under_load(self) -> AsyncIterator[None]:
        """Sends requests. At the end, waits for those under way."""
        self._stopping = False
        async with asyncio.TaskGroup() as group:
            for kind in Counter(CLIENTS).elements():
                group.create_task(self._request(kind))
            yield
            self._stopping = True

    async def until_sent(self, count: int) -> None:
        """Returns when `count` requests were sent."""
        while self.sent < count:  # noqa: ASYNC110 (a counter has no event)
            await asyncio.sleep(0.1)

    async def reading(self) -> haproxy.BackendState:
        """Returns HAProxy's process and servers; no servers while it does not respond."""
        try:
            return await haproxy.read(self._socket, "web")
        except haproxy.HAProxyError:
            return haproxy.BackendState(0, {})

    async def counted_by_haproxy(self) -> int:
        """Returns the sum of `COUNTERS`."""
        table = await haproxy.send_command(self._socket, "show stat web 2 -1")
        [row] = csv.DictReader(table.removeprefix("# ").splitlines())
        return sum(int(row[name]) for name in COUNTERS)

    def read_file(self, instance: str, name: str) -> str:
        """Returns what the hooks of an instance have written to a file; empty if there is none."""
        with contextlib.suppress(OSError):
            return (self.system.data_dir / "deploy" / "instances" / instance / "root" / name).read_text().strip()
        return ""

    async def kill_drained(self) -> None:
        """Kills the service of an instance as soon as it has left the traffic and has no connection."""
        serving: dict[str, str] = {}
        while True:
            for name, server in (await self.reading()).servers.items():
                if server.status == "UP":
                    serving[name] = self.read_file(name, "pid")
                elif server.drained and (pid := serving.pop(name, "")):
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(int(pid), signal.SIGKILL)
                        self.killed += 1
            await asyncio.sleep(POLL_INTERVAL_S)

    async def detect_half_installed(self) -> None:
        """Notes each instance that may get requests while its installation is not complete."""
        while True:
            before = {name: self.read_file(name, "state") for name in (await self.reading()).servers}
            for name, server in (await self.reading()).servers.items():
                states = (before.get(name, "installed"), self.read_file(name, "state"))
                if server.status != "MAINT" and "installed" not in states:
                    self.half_installed.add(name)
            await asyncio.sleep(POLL_INTERVAL_S)


@contextlib.asynccontextmanager
async def _in_background(work: Coroutine[None, None, None]) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        task = group.create_task(work)
        yield
        task.cancel()


async def under_load(releases: int, requests_min: int) -> dict[str, float]:
    """Makes `releases` rolling and as many blue/green releases, and a bad one of each. Then kills an instance."""
    async with running() as system, (site := Site(system)).running():
        async with _in_background(site.kill_drained()), site.under_load():
            for style in ("in-place", "blue-green"):
                await site.set_style(style)
                for index in range(releases + 1):
                    await site.release(good=index != releases // 2)
                    print(f"  {style} {index}: {len(site.failed)} of {site.sent:,} requests failed", flush=True)
            await site.until_sent(requests_min)
        results = {
            "requests": site.sent,
            "failed_requests": len(site.failed),
            "failed_by_haproxy": await site.counted_by_haproxy(),
            "not_handled_once": sum(site.handled[request] != 1 for request in range(site.sent)),
            "killed_when_drained": site.killed,
        }
        site.failed.clear()
        async with site.under_load():
            await site.until_sent(site.sent + 1000)
            pid = int(
                site.read_file(
                    next(name for name, server in (await site.reading()).servers.items() if server.status == "UP"),
                    "pid",
                )
            )
            os.kill(pid, signal.SIGKILL)
            while _has_sockets(pid):  # noqa: ASYNC110 (it is not our child)
                await asyncio.sleep(0)
            before = site.sent
            await site.until_sent(site.sent + 3000)
        # A request that the service had received but not yet read has no handler.
        own = sum(request < before and site.handlers.get(request, pid) == pid for request in site.failed)
        return {
            **results,
            "failed_at_dead_instance": own,
            "failed_beside_dead_instance": len(site.failed) - own,
            "handled_twice": sum(count > 1 for count in site.handled.values()),
        }


def _has_sockets(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return bool(os.listdir(f"/proc/{pid}/fd"))
    return False


async def crashes(count: int, seed: int) -> dict[str, float]:
    """Kills the gateway, the functions, an agent or HAProxy once in each of `count` deployments."""
    rng = random.Random(seed)
    outcomes = Counter[str]()
    wrong = 0
    async with running() as system, (site := Site(system)).running(), _in_background(site.detect_half_installed()):
        await system.run("deploy", "groups", "create", "web", "web", "--config", "HalfAtATime")
        while (number := outcomes.total()) < count:
            if number == count // 2:
                await site.set_style("blue-green")
            deployment = await site.create()
            victim = rng.choice(("gateway", "functions", "agent", "haproxy"))
            ending = asyncio.create_task(site.outcome(deployment))
            await asyncio.wait([ending], timeout=rng.uniform(0, 5))
            pid = 0 if ending.done() else await _find_pid(site, victim, rng)
            if pid:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            info = await ending
            reason = " ".join(info.get("deploymentStatusMessages", ()))
            wrong += info["status"] != "Succeeded" and not reason
            outcomes[info["status"]] += bool(pid)
            print(f"  {number}: {victim if pid else 'nobody'} killed: {info['status']} {reason[:150]}", flush=True)
        await site.release()
        return {
            "kills": count,
            "kills_survived": outcomes["Succeeded"],
            "kills_without_reason": wrong,
            "half_installed_in_traffic": len(site.half_installed),
        }


async def _find_pid(site: Site, victim: str, rng: random.Random) -> int:
    """Returns the process to kill; 0 if it does not run."""
    if victim == "haproxy":
        return (await site.reading()).pid
    pids = await site.system.pids()
    agents = [
        pid for name, pid in pids.items() if name.startswith("deploy.agent.") and len(name.rpartition(".")[2]) > 3
    ]
    return rng.choice(agents or [0]) if victim == "agent" else pids.get(victim, 0)
