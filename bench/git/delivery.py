"""From a push, through a build, to a deployment by real agents: how many in a minute, and how soon."""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import sys
import time
from collections.abc import AsyncIterator

from bench.git.sides import WAIT_S, Sixfold, WorkingCopy, create_working_copy
from bench.load import percentile
from sixfold_functions.deploy.instances import signed_command

TEAMS = 4
"""Each has a repository, an agent, and one push at a time."""
_PIPELINE = """\
version: 1
stages:
  - {{name: build, actions: [{{name: build, category: Build, commands: [cp changed.txt version], artifact: {{}}}}]}}
  - {{name: deploy, actions: [{{name: deploy, category: Deploy, application: {name}, group: {name}}}]}}
"""
_ACTIONS = (b"deploy.agent.received", b"deploy.agent.started")
"""The agent has a command; and the process that it starts for it has checked the signature."""
_APPSPEC = """\
version: 0.0
os: linux
files: [{source: version, destination: /srv}]
hooks: {ValidateService: [{location: check.sh}]}
"""


class Team:
    """A working copy whose pushes are deployed to one agent."""

    def __init__(self, side: Sixfold, copy: WorkingCopy) -> None:
        self._side = side
        self._copy = copy
        self.moments: dict[bytes, float] = {}
        """When the agent first logged each of `_ACTIONS` in this release."""

    async def release(self) -> list[float]:
        """Pushes a commit and waits for its execution. Returns the milliseconds from the push to each of `_ACTIONS`."""
        commit = await self._copy.commit()
        self.moments.clear()
        await self._copy.push()
        pushed_s = time.monotonic()
        await self._side.wait_for_builds(self._copy.repository, [commit])
        return [(self.moments[action] - pushed_s) * 1000 for action in _ACTIONS]


@contextlib.asynccontextmanager
async def _team(side: Sixfold, name: str) -> AsyncIterator[Team]:
    system = side.system
    copy = await create_working_copy(side, name)
    files = {"pipeline.yaml": _PIPELINE.format(name=name), "appspec.yml": _APPSPEC, "check.sh": "#!/bin/sh\ntrue\n"}
    await copy.commit(files)
    (copy.directory / "check.sh").chmod(0o755)
    credential = (await system.run("deploy", "instances", "register", name, "--fleet", name))["credential"]
    agent = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "sixfold_functions.deploy.agent", "--instance", name, "--credential", credential),
        *("--gateway", f"http://127.0.0.1:{system.port}", "--directory", str(system.data_dir / f"agent-{name}")),
        *("--root", str(system.data_dir / f"agent-{name}" / "root")),
        *("--public-key", str(signed_command.ensure_key_pair(system.data_dir))),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    team = Team(side, copy)
    ready = asyncio.Event()

    async def read() -> None:
        assert agent.stdout is not None
        async for line in agent.stdout:
            if line == b"ready\n":
                ready.set()
            for action in _ACTIONS:
                if action in line:
                    team.moments.setdefault(action, time.monotonic())

    reading = asyncio.create_task(read())
    try:
        await asyncio.wait_for(ready.wait(), WAIT_S)
        await team.release()  # creates pipeline and group
        yield team
    finally:
        agent.terminate()
        await reading
        await agent.wait()


async def measure(side: Sixfold, seconds: float, pushes: int) -> dict[str, float]:
    """Makes `pushes` releases one after the other. Then all teams release for `seconds`."""
    async with contextlib.AsyncExitStack() as stack:
        teams = [await stack.enter_async_context(_team(side, f"team-{index}")) for index in range(TEAMS)]
        received_ms, started_ms = zip(*[await teams[index % TEAMS].release() for index in range(pushes)], strict=True)
        start_s = time.monotonic()
        count = 0

        async def release(team: Team) -> None:
            nonlocal count
            while time.monotonic() < start_s + seconds:
                await team.release()
                count += 1

        await asyncio.gather(*map(release, teams))
        return {
            "end_to_end_per_min": count / (time.monotonic() - start_s) * 60,
            "push_to_first_command_p50_ms": statistics.median(received_ms),
            "push_to_first_command_p99_ms": percentile(received_ms, 0.99),
            "push_to_running_command_p99_ms": percentile(started_ms, 0.99),
        }
