"""A function without a pod: how soon an event wakes it, and whether its timers fire on time."""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import time
from collections.abc import Sequence

from tests.cloud.kubernetes.clusters import Cluster
from tests.support.waiting import eventually

from bench.kubernetes import alarms, checker, installation
from bench.kubernetes.alarms import Accepted, Fired, Requested
from bench.kubernetes.installation import TIMEOUT_S, Installation, Received
from bench.runtime.outcome import Outcome
from bench.runtime.sides import SideError
from sixfold_functions.serverless.catalog import FUNCTIONS, STATUS
from sixfold_functions.serverless.host import autoscaler, waker
from sixfold_functions.serverless.model import Sleep

TIMERS = 100
WAKES = 3
IDLE_S = 2
SPREAD_S = 5.0
"""The timers are due within this time."""
FIRE_TIMEOUT_S = 60.0


async def measure(cluster: Cluster, share: float, seed: int) -> Outcome:
    """Raises SideError if the function still has a pod when it must be woken for its timers."""
    outcome = Outcome()
    async with installation.install(cluster, {autoscaler.IDLE_VARIABLE: str(IDLE_S)}) as system:
        await system.release_first(alarms)
        async with system.receive(Accepted) as accepted:
            wakes_s = [await _time_wake_s(system, accepted) for _ in range(max(1, round(WAKES * share)))]
            outcome.values["event_wake_s"] = statistics.median(wakes_s)
            [pod] = await system.list_pods(installation.FUNCTIONS)
            outcome.values["pod_mb"] = installation.read_pod_memory_mb(pod)
            outcome.merge(await _measure_timers(system, accepted, random.Random(seed)))
        [controller] = await system.list_pods(installation.CONTROLLER)
        outcome.values["controller_mb"] = installation.read_pod_memory_mb(controller)
    outcome.details["timers"]["event_wakes_s"] = [round(wake_s, 2) for wake_s in wakes_s]
    return outcome


async def _wait_for_sleep(system: Installation) -> Sleep:
    """Waits until the function sleeps, and Kubernetes has no pod of it, not even one that is ending."""

    async def find_sleep() -> Sleep | None:
        [status] = (await STATUS.read(system.process))[FUNCTIONS].values()
        return None if status.sleep is None or await system.list_pods(installation.FUNCTIONS) else status.sleep

    sleep = await eventually(find_sleep, "the function has no pod", TIMEOUT_S, every_s=0.5)
    assert sleep is not None
    return sleep


async def _time_wake_s(system: Installation, accepted: Sequence[Received[Accepted]]) -> float:
    """Returns the time from publishing an event to receiving its result."""
    await _wait_for_sleep(system)
    count = len(accepted)
    published_s = time.time()
    await system.publisher.publish(Requested(name=f"wake-{count}", due_s=None))
    await eventually(lambda: len(accepted) > count, "the function wakes", TIMEOUT_S)
    wake_s = accepted[count].at_s - published_s
    print(f"an event woke the function in {wake_s:.2f} s", flush=True)
    return wake_s


async def _measure_timers(system: Installation, accepted: Sequence[Received[Accepted]], rng: random.Random) -> Outcome:
    start_ms = (await _wait_for_sleep(system)).start_ms
    # It sleeps only if its timer is twice as far away as its wake. Before that, it starts once more, perhaps slower.
    ahead_s = (waker.WAKE_AHEAD_MS + waker.START_MARGIN * start_ms) / 1000
    first_s = time.time() + 4 * ahead_s
    due_s = {f"timer-{number}": first_s + rng.uniform(0, SPREAD_S) for number in range(TIMERS)}
    print(f"{TIMERS} timers are due in {4 * ahead_s:.0f} s", flush=True)
    async with system.receive(Fired) as fired:
        count = len(accepted)
        await system.publisher.publish(*(Requested(name=name, due_s=at_s) for name, at_s in due_s.items()))
        await eventually(lambda: len(accepted) >= count + TIMERS, "the timers are set", TIMEOUT_S)
        sleep = await _wait_for_sleep(system)
        without_pod_s = first_s - time.time()
        if without_pod_s <= 0:
            raise SideError("expected no pod before the first timer, found one until it was due")
        print(f"no pod is left, {without_pod_s:.0f} s before the first timer", flush=True)
        await asyncio.sleep(without_pod_s)
        with contextlib.suppress(AssertionError):
            await eventually(lambda: len(fired) >= TIMERS, "the timers fire", FIRE_TIMEOUT_S)
        await _time_wake_s(system, accepted)  # a timer that was not deleted would fire again in the next pod
        await _wait_for_sleep(system)
    delays_s = [at_s - event.due_s for event, at_s in fired]
    values: dict[str, float | None] = {
        "timers_fired_once": checker.count_fired_once(due_s, [(event.name, at_s) for event, at_s in fired]),
        "timer_late_s": max(delays_s, default=None),
    }
    details = {
        "median_late_s": round(statistics.median(delays_s), 3) if delays_s else None,
        "no_pod_before_first_timer_s": round(without_pod_s, 1),
        "pod_start_s": sleep.start_ms / 1000,
    }
    return Outcome(values, details={"timers": details})
