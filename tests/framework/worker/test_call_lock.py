"""While a call holds the lock of its process, no handler or step of any function runs."""

from __future__ import annotations

import asyncio
import operator

import pytest

from sixfold import Context, Event, Run, Tumbling, function, workflow
from sixfold.concurrency.call_lock import WAIT_S, CallLock
from sixfold.testing import Harness, simulation


class ScanRequested(Event, key="name"):
    name: str


@pytest.mark.parametrize("is_step", [False, True])
def test_the_lock_waits_for_a_running_call_and_delays_the_next(is_step: bool) -> None:
    notes: list[str] = []
    started = asyncio.Event()

    async def scan() -> None:
        notes.append("start")
        started.set()
        await asyncio.sleep(5)
        notes.append("end")

    @function(on=ScanRequested)
    async def handle(event: ScanRequested, ctx: Context) -> None:
        await scan()

    @workflow(steps=[scan])
    async def review(event: ScanRequested, run: Run) -> None:
        await run.step(scan)

    async def run() -> None:
        async with Harness(review if is_step else handle) as harness:
            await harness.publish(ScanRequested(name="first"))
            await started.wait()
            async with harness.process.call_lock.hold(harness.process.clock):
                assert notes == ["start", "end"]
                await harness.publish(ScanRequested(name="second"))
                await asyncio.sleep(300)
                assert notes == ["start", "end"]
            await harness.until_idle()
            assert notes == ["start", "end"] * 2

    simulation.run(run(), seed=0)


def test_a_running_call_that_needs_another_one_causes_no_deadlock() -> None:
    async def run() -> None:
        lock = CallLock()
        lock.add("caller")

        async def reply() -> None:
            assert lock.is_locked
            await lock.wait_until_unlocked()
            lock.discard("caller")

        replying = asyncio.create_task(reply())
        async with asyncio.timeout(2 * WAIT_S), lock.hold(simulation.VirtualClock()):
            replying.result()

    simulation.run(run(), seed=0)


def test_no_window_closes_while_the_lock_is_held() -> None:
    """Its `result=` is the user's code, and could end the process."""
    closed: list[object] = []
    minutes = Tumbling(
        name="minutes", size_s=60, grace_s=0, idle_s=60, initial=0, add=operator.add, result=closed.append
    )

    class Scanned(Event, key="name"):
        name: str

    @function(on=ScanRequested, windows=minutes, emits=Scanned)
    async def count(event: ScanRequested, ctx: Context) -> None:
        await ctx.window(minutes).add(event.name, 0, 1)

    async def run() -> None:
        async with Harness(count) as harness:
            await harness.publish(ScanRequested(name="first"))
            await harness.until_idle()
            async with harness.process.call_lock.hold(harness.process.clock):
                await asyncio.sleep(300)
                assert not closed
            await asyncio.sleep(60)
            assert len(closed) == 1

    simulation.run(run(), seed=0)
