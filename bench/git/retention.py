"""Measures whether the artifacts of a pipeline stop growing: `make bench NAME=retention`.

A pipeline with a retention of ten executions builds 5 MB of new content, and deploys it to a real agent. The first size is
read after `sixfold gc`, the second after the gateway's next automatic collection. The last line of the output is one JSON object.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time

from bench.deploy.system import System, running
from bench.runtime.sides import SideError
from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.operations import garbage_collection
from sixfold.process import Process
from sixfold_functions.pipeline import client, model

RETENTION = 10
EARLY = 20
LATE = 200
RATIO_MAX = 1.5
EXECUTION_TIMEOUT_S = 120.0
FILES = {
    "appspec.yml": "version: 0.0\nos: linux\nfiles: [{source: data, destination: /srv}]\n",
    "pipeline.yaml": """\
version: 1
stages:
  - {name: build, actions: [{name: build, category: Build, commands: [head -c 5000000 /dev/urandom > data], artifact: {}}]}
  - {name: deploy, actions: [{name: deploy, category: Deploy, application: web, group: web}]}
""",
}


def _git(system: System, *args: str) -> None:
    options = ("-c", "user.name=bench", "-c", "user.email=bench@example.com")
    subprocess.run(["git", "-C", str(system.data_dir / "work"), *options, *args], check=True, capture_output=True)


def _measure_mb(system: System, name: str) -> float:
    # du fails if a file is deleted meanwhile, but still prints the total.
    result = subprocess.run(["du", "-sk", str(system.data_dir / name)], capture_output=True, check=False)
    return int(result.stdout.split()[0]) * 1024 / 1e6


async def _release(system: System, process: Process, url: str, number: int) -> None:
    """Pushes a commit, and waits until its execution has succeeded."""
    await asyncio.to_thread(_git, system, "commit", "--allow-empty", "-m", str(number))
    await asyncio.to_thread(_git, system, "push", url, "HEAD:refs/heads/main")
    async with asyncio.timeout(EXECUTION_TIMEOUT_S):
        while True:
            history = await client.read_history(process)
            state = history.pipeline("web")
            if state.executions == number and not state.active:
                break
            await asyncio.sleep(0.05)
    execution = history.executions("web")[0]
    if execution.status != model.SUCCEEDED:
        raise SideError(f"execution {number} did not succeed: {execution.reason}")


async def _wait_for_collection(system: System) -> None:
    """Waits until the gateway has deleted all garbage by itself."""
    deadline_s = time.monotonic() + 2 * garbage_collection.INTERVAL_S
    while time.monotonic() < deadline_s:
        if not (await system.run("gc", "--dry-run"))["objects"]:
            return
        await asyncio.sleep(3)


async def measure() -> dict[str, float]:
    """Returns the sizes of `artifacts/` and of the agent's directory in MB."""
    figures = {"artifacts_peak_mb": 0.0}
    async with running() as system, open_bus("embedded:", data_dir=system.data_dir) as bus:
        process = Process(name="bench", data_dir=system.data_dir, registry=load_catalog().registry, bus=bus)
        await system.run("git", "create", "web")
        await system.run("deploy", "fleets", "create", "web", "--size", "1")
        token = (system.data_dir / "credentials" / "bootstrap.token").read_text().strip()
        url = f"http://bootstrap:{token}@127.0.0.1:{system.port}/git/web"
        (system.data_dir / "work").mkdir()
        for name, text in FILES.items():
            (system.data_dir / "work" / name).write_text(text)
        _git(system, "init")
        _git(system, "add", ".")
        for number in range(1, LATE + 1):
            await _release(system, process, url, number)
            figures["artifacts_peak_mb"] = max(figures["artifacts_peak_mb"], _measure_mb(system, "artifacts"))
            if number == 1:
                await system.run("pipeline", "retention", "web", str(RETENTION))
            if number in (EARLY, LATE):
                await (system.run("gc") if number == EARLY else _wait_for_collection(system))
                figures[f"artifacts_after_{number}_mb"] = _measure_mb(system, "artifacts")
                figures[f"agent_after_{number}_mb"] = _measure_mb(system, "deploy/instances")
            if number % EARLY == 0:
                print(f"{number} executions: {figures}", file=sys.stderr)
        await process.resources.close()
    return {**figures, "ratio": figures[f"artifacts_after_{LATE}_mb"] / figures[f"artifacts_after_{EARLY}_mb"]}


if __name__ == "__main__":
    result = asyncio.run(measure())
    print(json.dumps({name: round(value, 2) for name, value in result.items()}))
    sys.exit(result["ratio"] > RATIO_MAX)
