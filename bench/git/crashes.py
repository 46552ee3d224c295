"""`kill -9` at random times while pushes, merges and pipelines run, and what must hold afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

import httpx

from bench.deploy.system import System
from bench.git.sides import WAIT_S, Signals, Sixfold, WorkingCopy, create_working_copy, run
from bench.runtime.sides import SideError
from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_functions.pipeline import client
from sixfold_functions.pipeline.model import Execution

FAULTS = ("lost_pushes", "broken_repositories", "executions_not_continued", "builds_repeated_unseen")
"""Results that must be 0 on every machine."""
VICTIMS = ("gateway", "functions")
CLIENTS = 2
PAUSE_S = 0.5
"""Between two changes of a client, so that builds keep up."""
PROGRESS_TIMEOUT_S = 120.0
"""How long the executions may make no progress after the last crash."""
_MERGED = "run-merged"


class Client:
    """Pushes to `main`, and merges pull requests into another branch. Both start the pipeline."""

    def __init__(self, side: Sixfold, copy: WorkingCopy) -> None:
        self._side = side
        self.copy = copy
        self.accepted: dict[str, str] = {}
        """The branch of each commit whose push or merge the server has confirmed."""
        self.stopping = False

    async def work(self, first: str) -> None:
        """Makes changes until `stopping`, and one more of each kind after it, which must succeed."""
        newest = first
        for index in itertools.count():
            is_last = self.stopping
            try:
                await self.copy.git("checkout", "--quiet", newest)
                newest = await self.copy.commit()
                await self._push(newest, "main")
                await self.copy.git("checkout", "--quiet", first)
                await self._push(await self.copy.commit({f"{index}.txt": "new\n"}), f"feature-{index}")
                self.accepted[await self._side.merge(self.copy.repository, f"feature-{index}", _MERGED)] = _MERGED
            except SideError, httpx.TransportError:
                if is_last:
                    raise
            if is_last:
                return
            await asyncio.sleep(PAUSE_S)

    async def _push(self, commit: str, branch: str) -> None:
        await self.copy.push(branch)
        self.accepted[commit] = branch

    @property
    def to_build(self) -> set[str]:
        """The accepted commits that start the pipeline."""
        return {commit for commit, branch in self.accepted.items() if branch in ("main", _MERGED)}


def judge(commits: Collection[str], executions: Sequence[Execution], starts: Mapping[str, int]) -> dict[str, float]:
    """Compares the executions with the commits that must have one, and with the `starts` that each build has signalled."""
    counts = Counter(execution.origin.commit for execution in executions if execution.origin)
    recorded_starts = {
        execution.id: sum(run.starts for run in execution.runs if run.stage == "build") for execution in executions
    }
    return {
        "executions": len(executions),
        "executions_not_continued": sum(execution.status != "Succeeded" for execution in executions)
        + sum(commit not in counts for commit in commits),
        "builds_repeated": sum(count > 1 for count in starts.values()),
        "builds_repeated_unseen": sum(count > max(1, recorded_starts.get(name, 0)) for name, count in starts.items())
        + sum(count > 1 for count in counts.values()),
    }


async def _kill(system: System, name: str) -> None:
    """Kills a process, and returns when it runs again. Skips the supervisor's wait, which grows with each crash."""
    os.kill(pid := (await system.pids())[name], signal.SIGKILL)
    async with asyncio.timeout(WAIT_S):
        while (await system.pids()).get(name) == pid:  # noqa: ASYNC110 (it is not our child)
            await asyncio.sleep(0.02)
    await control.send_request(system.data_dir, "start", [name], timeout_s=WAIT_S)


async def _wait_for_executions(system: System, clients: Sequence[Client]) -> list[Execution]:
    """Returns all executions, once each accepted commit has one and all have ended, or nothing changes any more."""
    expected_commits = {commit for user in clients for commit in user.to_build}
    async with open_bus(data_dir=system.data_dir) as bus, contextlib.AsyncExitStack() as stack:
        process = Process(name="bench", data_dir=system.data_dir, registry=load_catalog().registry, bus=bus)
        stack.push_async_callback(process.resources.close)
        ended = -1
        deadline_s = 0.0
        while True:
            history = await client.read_history(process)
            executions = [execution for user in clients for execution in history.executions(user.copy.repository)]
            finished = [execution for execution in executions if execution.status != "InProgress"]
            if len(finished) > ended:
                ended = len(finished)
                deadline_s = time.monotonic() + PROGRESS_TIMEOUT_S
            complete = len(finished) == len(executions) and expected_commits <= {
                execution.origin.commit for execution in finished if execution.origin
            }
            if complete or time.monotonic() > deadline_s:
                return executions
            await asyncio.sleep(0.5)


async def _check_repository(system: System, user: Client) -> tuple[int, bool]:
    """Returns how many accepted commits are not on their branches, and whether `git fsck` finds a fault."""
    directory = system.data_dir / "git" / f"{user.copy.repository}.git"
    lost = 0
    broken = False
    for branch in set(user.accepted.values()):
        listed = await run("git", "rev-list", "--ignore-missing", f"refs/heads/{branch}", "--", cwd=directory)
        lost += sum(on == branch and commit not in listed for commit, on in user.accepted.items())
    try:
        await run("git", "fsck", "--full", "--no-dangling", cwd=directory)
    except SideError as error:
        print(f"  {error}", flush=True)
        broken = True
    return lost, broken


async def measure(side: Sixfold, kills: int, seed: int) -> dict[str, float]:
    """Kills the gateway or the functions `kills` times, each time after both run again."""
    rng = random.Random(seed)
    system = side.system
    signals = Signals()
    clients = list[Client]()
    async with signals.listening():
        async with asyncio.TaskGroup() as group:
            for index in range(CLIENTS):
                copy = await create_working_copy(side, f"crash-{index}")
                files = side.build_files(signals.command("$SIXFOLD_EXECUTION") + "; sleep 0.2")
                first = await copy.commit({**files, "name": copy.repository})  # `judge` needs ids that differ
                await copy.push(_MERGED)
                clients.append(Client(side, copy))
                group.create_task(clients[-1].work(first))
            for index, victim in enumerate(rng.choices(VICTIMS, k=kills)):
                await asyncio.sleep(rng.uniform(0.3, 2.0))
                await _kill(system, victim)
                changes = sum(len(user.accepted) for user in clients)
                print(f"  {index}: {victim} killed; {changes} changes accepted so far", flush=True)
            for user in clients:
                user.stopping = True
        executions = await _wait_for_executions(system, clients)
    for execution in executions:
        if execution.status != "Succeeded":
            print(f"  {execution.pipeline} {execution.number}: {execution.status} {execution.reason}", flush=True)
    checked = [await _check_repository(system, user) for user in clients]
    branches = [branch for user in clients for branch in user.accepted.values()]
    starts = {name: len(times) for name, times in signals.times.items() if name}
    if not starts:
        raise SideError("no build has signalled its start, so repeated builds cannot be counted")
    return {
        "kills": kills,
        "accepted_pushes": len(branches) - branches.count(_MERGED),
        "accepted_merges": branches.count(_MERGED),
        "lost_pushes": sum(lost for lost, _ in checked),
        "broken_repositories": sum(broken for _, broken in checked),
        **judge({commit for user in clients for commit in user.to_build}, executions, starts),
    }
