"""Starts each side with an empty store, and returns what a step costs there."""

from __future__ import annotations

import hashlib
import json
import os
import platform
import subprocess
from pathlib import Path
from typing import NamedTuple

import httpx
from tests.support import npm
from tests.support.waiting import eventually

from bench.runtime import environments
from bench.runtime.scale import Scale
from bench.runtime.sides import SideError, start_process
from bench.volume.etcd import free_ports
from bench.workflows import load

PINNED: dict[str, tuple[str, ...]] = {
    "dbos": ("dbos==3.9.0", "psycopg[binary]==3.3.11", "sqlalchemy==2.1.10", "uvloop==0.24.0"),
    "restate": ("restate-sdk==1.5.5", "granian==2.8.10", "aiohttp==3.14.5", "uvloop==0.24.0"),
}
POSTGRESQL = "postgresql=18.6"
"""A package of conda-forge."""
RESTATE_SERVER = "1.8.1"
"""The version of `@restatedev/restate-server` on npm."""
RUNS = 600
WARM_UP_RUNS = 200
SINGLE_RUNS = 40
START_S = 60.0


class Cost(NamedTuple):
    """What one step costs."""

    cpu_ms: float
    """In all processes together."""
    per_s: float
    latency_ms: float
    """The median duration of a run that is alone, from its start to its result, divided by its steps."""
    cpu_ms_by_part: dict[str, float]


def install_postgresql() -> Path:
    """Returns the directory of PostgreSQL's programs. Installs them first if they are missing. Raises InstallError."""
    home = environments.directory() / f"postgresql-{hashlib.sha256(POSTGRESQL.encode()).hexdigest()[:12]}"
    if not (home / "complete").exists():
        print(f"installing {POSTGRESQL}", flush=True)
        options = ("--yes", "--quiet", "--channel", "conda-forge", "--override-channels", "--prefix", str(home))
        try:
            subprocess.run(
                ["micromamba", "create", *options, POSTGRESQL], check=True, timeout=environments.INSTALL_TIMEOUT_S
            )
        except (OSError, subprocess.SubprocessError) as error:
            raise environments.InstallError(f"{POSTGRESQL} cannot be installed with micromamba: {error}") from error
        (home / "complete").touch()
    return home / "bin"


def install_restate() -> Path:
    """Returns Restate's server. Downloads it first if it is missing. Raises NoPackageError."""
    architecture = "arm64" if platform.machine() == "aarch64" else "x64"
    return npm.package(f"@restatedev/restate-server-linux-{architecture}", RESTATE_SERVER) / "bin" / "restate-server"


async def run_client(
    command: list[str], address: str, pids: dict[str, int], scale: Scale, environment: dict[str, str] | None = None
) -> Cost:
    """Runs `command` with a `load.Job` as its last argument. `pids` are the other parts of the side."""
    job = load.Job(
        address=address,
        warm_up_runs=scale.records(WARM_UP_RUNS, 10),
        runs=scale.records(RUNS, 10),
        single_runs=min(scale.records(SINGLE_RUNS, 5), SINGLE_RUNS),
        pids=list(pids.values()),
    )
    async with start_process([*command, json.dumps(job)], environment) as client:
        report = await client.read_report()
    parts = dict(zip(["client", *pids], report["cpu_ms"], strict=True))
    return Cost(sum(parts.values()), report["per_s"], report["latency_ms"], parts)


async def measure_dbos(threads: str, directory: Path, scale: Scale) -> Cost:
    """DBOS with plain functions in so many threads, or with `async` ones. PostgreSQL syncs each commit by default."""
    programs = install_postgresql()
    data = directory / "postgresql"
    # PostgreSQL refuses to run as root. In a user namespace it has another id, and can still read root's cache.
    as_user = ["unshare", "--map-user=1", "--map-group=1"] if os.geteuid() == 0 else []
    initdb = [*as_user, str(programs / "initdb"), "--username=bench", "--auth=trust", "--no-sync", str(data)]
    async with start_process(initdb) as initializing:
        if await initializing.process.wait():
            raise SideError(f"initdb failed:\n{initializing.read_errors()}")
    [port] = free_ports(1)
    postgres = [*as_user, str(programs / "postgres"), "-D", str(data), "-h", "127.0.0.1", "-p", str(port), "-k", ""]
    async with start_process(postgres) as server:
        try:
            await eventually(lambda: "ready to accept" in server.read_errors(), "PostgreSQL starts", START_S)
            command = [environments.ensure_python("dbos", PINNED), "-m", "bench.workflows.peers.dbos_app", threads]
            address = f"postgresql://bench@127.0.0.1:{port}/bench"
            return await run_client(command, address, {"postgresql": server.process.pid}, scale)
        finally:
            server.process.terminate()  # its children have sessions of their own
            await server.process.wait()


async def measure_restate(tuning: dict[str, str], directory: Path, scale: Scale) -> Cost:
    """One Restate server, which syncs its log by default, and one process with the workflow."""
    python = environments.ensure_python("restate", PINNED)
    module = "bench.workflows.peers.restate_app"
    node, admin, ingress, service = free_ports(4)
    settings = {
        "RESTATE_BASE_DIR": str(directory / "restate"),
        "RESTATE_LISTEN_MODE": "tcp",
        "RESTATE_BIND_ADDRESS": f"127.0.0.1:{node}",
        "RESTATE_ADVERTISED_ADDRESS": f"http://127.0.0.1:{node}",
        "RESTATE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{admin}",
        "RESTATE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{ingress}",
        "RESTATE_DISABLE_TELEMETRY": "true",
        "RESTATE_LOG_FILTER": "error",
        **tuning,
    }
    granian = [python, "-m", "granian", "--interface=asginl", "--http=2", "--loop=uvloop", f"--port={service}"]
    async with (
        start_process([str(install_restate())], settings) as server,
        start_process([*granian, f"{module}:app"]) as worker,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{admin}", timeout=START_S, trust_env=False) as http,
    ):

        async def register() -> bool:
            try:
                response = await http.post("/deployments", json={"uri": f"http://127.0.0.1:{service}"})
            except httpx.TransportError:
                return False
            return response.is_success

        await eventually(register, "Restate accepts the service", START_S, every_s=0.2)
        pids = {"worker": worker.process.pid, "server": server.process.pid}
        return await run_client([python, "-m", module], f"http://127.0.0.1:{ingress}", pids, scale)
