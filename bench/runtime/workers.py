"""5 ms of CPU time per event: two worker processes of one group against one."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import Sequence
from typing import Any

from bench.runtime import load, rounds
from bench.runtime.lab import Lab
from bench.runtime.outcome import Outcome
from bench.runtime.sides import RUN_TIMEOUT_S, SideError, SideProcess, command, job, start_process, wait_for_commit
from sixfold.bus import TopicSpec

WORKERS = 2
RECORDS = 2_400
"""Twelve seconds of work for one processor."""
WARM = load.PARTITIONS
"""Records 0 to 11, one a partition, are given out until every process has had some: then all run and own their share."""
POLL_S = 0.02


async def workers(lab: Lab) -> Outcome:
    """The rate of two processes over that of one, from the first measured record to the last."""
    rates = await rounds.interleaved(
        {
            f"{WORKERS} processes": functools.partial(_rate, lab, WORKERS),
            "1 process": functools.partial(_rate, lab, 1),
        },
        lab.scale.rounds,
    )
    outcome = Outcome()
    outcome.add_ratio("workers2_vs_1", rates[f"{WORKERS} processes"], rates["1 process"])
    return outcome


class _Follower:
    """What a process said last."""

    def __init__(self, running: SideProcess) -> None:
        self.last: dict[str, Any] = {"handled": 0, "numbers": 0}
        self.task = asyncio.create_task(self._follow(running))

    async def _follow(self, running: SideProcess) -> None:
        while True:
            self.last = await running.read_report()


async def _rate(lab: Lab, processes: int) -> float:
    topic = lab.name("cpu")
    count = lab.scale.records(RECORDS, load.PARTITIONS)
    await lab.bus.create_topics([TopicSpec(name=topic, partitions=load.PARTITIONS)])
    work = job(lab, topic, count, mode="cpu", warm=WARM)
    async with contextlib.AsyncExitStack() as stack:
        running = [await stack.enter_async_context(start_process(command("ours", work))) for _ in range(processes)]
        followers = [_Follower(process) for process in running]
        try:
            warm_up_count = 0
            while not warm_up_count or not all(follower.last["handled"] > 0 for follower in followers):
                await load.fill(lab.bus, topic, range(WARM), create=False)
                warm_up_count += WARM
                await _wait_for_handled(followers, warm_up_count)
            async with load.open_transaction(lab.bootstrap, load.records(topic, range(WARM, WARM + count))):
                pass
            await _wait_for_handled(followers, warm_up_count + count)
            await wait_for_commit(lab, work.group, topic, warm_up_count + count)
        finally:
            for follower in followers:
                follower.task.cancel()
    numbers = sum(range(WARM)) * warm_up_count // WARM + sum(range(WARM, WARM + count))
    totals = (
        sum(follower.last["handled"] for follower in followers),
        sum(follower.last["numbers"] for follower in followers),
    )
    if totals != (warm_up_count + count, numbers):
        raise SideError(f"{topic}: expected {warm_up_count + count} records that add up to {numbers}, found {totals}")
    first_s = min(follower.last["first_s"] for follower in followers)
    return float(count / (max(follower.last["last_s"] for follower in followers) - first_s))


async def _wait_for_handled(followers: Sequence[_Follower], handled: int) -> None:
    """Return once all processes together have handled so many. Raises SideError where that does not come about."""
    deadline = time.monotonic() + RUN_TIMEOUT_S
    while sum(follower.last["handled"] for follower in followers) < handled:
        for follower in followers:
            if follower.task.done():
                follower.task.result()
        if time.monotonic() > deadline:
            raise SideError(f"expected {handled} records, found {[follower.last for follower in followers]}")
        await asyncio.sleep(POLL_S)
