"""`python -m … PROBE ADDRESS DIRECTORY COUNT`: a client that does one thing at a time, and prints one JSON object."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import uvloop
from tests.support.waiting import eventually

from bench.workflows import app, checker, load
from sixfold import App, Client, RunCancelledError

WARM_UP_CALLS = 30
SHORT_STEPS = 10
LONG_STEPS = 110
ENDLESS_STEPS = 10**9
CHAIN_S = (0.2, 0.4)
"""How long an endless chain runs. It is random, so that its end is not in phase with fetches and commits."""

Samples = dict[str, list[float]]


async def time_runs(client: Client, count: int) -> Samples:
    """Returns the milliseconds from the start of each run of `app.count` to its result."""

    async def execute(number: int) -> int:
        handle = await client.start(app.count, app.Started(run_id=str(number)))
        return await handle.result()

    durations_s = await load.execute_all(execute, range(WARM_UP_CALLS + count), 1)
    return {"ms": [1000 * seconds for seconds in durations_s[WARM_UP_CALLS:]]}


async def time_requests(client: Client, count: int) -> Samples:
    """Returns the milliseconds of requests to one entity. Each has a new handle, as in a web application."""
    entity = await client.start(app.echo, app.Started(run_id="entity"))
    await entity.describe()
    durations_ms = []
    for number in range(WARM_UP_CALLS + count):
        started_s = time.perf_counter()
        reply = await client.get_run(app.echo, entity.id).request(app.Question(run_id=entity.id, number=number))
        durations_ms.append(1000 * (time.perf_counter() - started_s))
        if reply != number:
            raise ValueError(f"expected the reply {number}, found {reply!r}")
    return {"ms": durations_ms[WARM_UP_CALLS:]}


async def run_short_and_long(client: Client, count: int) -> Samples:
    """Returns the Unix times before and after `count` short runs, and the same for long runs."""
    periods = {}
    for name, steps in (("warm-up", SHORT_STEPS), ("short", SHORT_STEPS), ("long", LONG_STEPS)):
        started_s = time.time()
        for number in range(count):
            handle = await client.start(app.chain, app.ChainStarted(run_id=f"{name}-{number}", steps=steps))
            await handle.result()
        periods[name] = [started_s, time.time()]
    return periods


async def measure_cancellations(client: Client, count: int) -> Samples:
    """Returns the overruns of endless chains, from the return of `handle.cancel()`."""
    calls_path = Path(os.environ[app.CALLS_VARIABLE])

    def read_size() -> int:
        return calls_path.stat().st_size

    async def cancel_chain(run_id: str) -> float:
        size = read_size()
        handle = await client.start(app.chain, app.ChainStarted(run_id=run_id, steps=ENDLESS_STEPS))
        await eventually(lambda: read_size() > size, f"the first step of the run {run_id} begins")
        await asyncio.sleep(random.uniform(*CHAIN_S))
        await handle.cancel()
        cancelled_s = time.time()
        with contextlib.suppress(RunCancelledError):
            await handle.result()
        return cancelled_s

    return await _measure_overruns(client, count, cancel_chain)


async def measure_timeouts(client: Client, count: int) -> Samples:
    """Returns the overruns of endless chains, from the deadline of their `asyncio.timeout`."""

    async def time_out_chain(run_id: str) -> float:
        event = app.ChainStarted(run_id=run_id, steps=ENDLESS_STEPS, timeout_s=random.uniform(*CHAIN_S))
        handle = await client.start(app.chain, event)
        deadline_s = await handle.result()
        assert deadline_s is not None
        return deadline_s

    return await _measure_overruns(client, count, time_out_chain)


async def _measure_overruns(client: Client, count: int, run_chain: Callable[[str], Awaitable[float]]) -> Samples:
    warm_up = await client.start(app.chain, app.ChainStarted(run_id="warm-up", steps=WARM_UP_CALLS))
    await warm_up.result()
    ends_s = {run_id: await run_chain(run_id) for run_id in map(str, range(count))}
    return compute_overruns(checker.read_calls(Path(os.environ[app.CALLS_VARIABLE])), ends_s)


def compute_overruns(calls: list[checker.Call], ends_s: Mapping[str, float]) -> Samples:
    """Returns how many steps of each run began after its time in `ends_s`, and how much later the last one began."""
    samples: Samples = {"steps": [], "ms": []}
    for run_id, end_s in ends_s.items():
        delays_s = [call.at_s - end_s for call in calls if call.run_id == run_id and call.at_s > end_s]
        samples["steps"].append(len(delays_s))
        samples["ms"].append(1000 * max(delays_s, default=0))
    return samples


class Probe(NamedTuple):
    """A client, and what it needs."""

    workflow: str
    """Its name in `app`."""
    measure: Callable[[Client, int], Awaitable[Samples]]


PROBES = {
    "run": Probe("count", time_runs),
    "request": Probe("echo", time_requests),
    "lengths": Probe("chain", run_short_and_long),
    "cancel": Probe("chain", measure_cancellations),
    "timeout": Probe("chain", measure_timeouts),
}


async def main(name: str, address: str, directory: str, count: str) -> None:
    probe = PROBES[name]
    application = App("bench", functions=(getattr(app, probe.workflow),))
    async with application.client(address, data_dir=Path(directory)) as client:
        print(json.dumps(await probe.measure(client, int(count))), flush=True)


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
