"""The processes of a measurement: `python -m bench.roles ROLE URL DIRECTORY [NUMBER]` prints one JSON line when done."""

from __future__ import annotations

import asyncio
import json
import random
import sys
import time
from pathlib import Path
from typing import Any

import uvloop

from bench import load
from sixfold import Context, function
from sixfold.bus import Bus, open_bus
from sixfold.process import Process
from sixfold.worker import lifecycle
from sixfold_events.records.type_registry import TypeRegistry

BATCH = 500
TASKS = 32


async def publish_batches(bus: Bus, count: int) -> dict[str, float]:
    """Publish `count` readings in batches of 500, two on the way at a time; encoding is part of the time."""
    start_s = time.perf_counter()
    waiting: set[asyncio.Task[Any]] = set()
    for start in range(0, count, BATCH):
        waiting.add(asyncio.create_task(bus.publish(load.records(BATCH, start))))
        if len(waiting) > 1:
            _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    await asyncio.gather(*waiting)
    return {"per_s": count / (time.perf_counter() - start_s)}


async def publish_awaited(bus: Bus, count: int) -> dict[str, float]:
    """32 tasks publish one reading at a time and wait for each."""

    async def task(index: int) -> None:
        for number in range(count // TASKS):
            await bus.publish(load.records(1, index * count + number))

    start_s = time.perf_counter()
    await asyncio.gather(*(task(index) for index in range(TASKS)))
    return {"per_s": count / (time.perf_counter() - start_s)}


async def count_committed(bus: Bus) -> int:
    """How many readings the no-op function has committed."""
    return sum((await bus.committed(load.noop.name)).values())


async def consume(bus: Bus, directory: Path, count: int) -> dict[str, float]:
    """A worker runs a no-op function over `count` readings that lie there; done when all offsets are committed."""
    process = Process(name="bench", data_dir=directory, registry=TypeRegistry([load.Reading]), bus=bus)
    start_s = time.perf_counter()
    worker = asyncio.create_task(lifecycle.run_functions(process, [load.noop], stopping=process.stopping))
    while await count_committed(bus) < count:  # noqa: ASYNC110 (the judge looks from outside; nothing signals it)
        await asyncio.sleep(0.02)
    elapsed = time.perf_counter() - start_s
    process.stopping.set()
    await worker
    return {"per_s": count / elapsed}


async def handle(bus: Bus, directory: Path, count: int) -> dict[str, float]:
    """A function that notes how long each reading took from its publisher to here."""
    latencies: list[float] = []
    done = asyncio.Event()

    @function(on=load.Reading, name="bench.latency")
    async def note(event: load.Reading, ctx: Context) -> None:
        """Note the latency of one reading."""
        if event.note != "noise":
            latencies.append((time.monotonic_ns() - event.sent_ns) / 1e6)
            if len(latencies) >= count:
                done.set()

    process = Process(name="bench", data_dir=directory, registry=TypeRegistry([load.Reading]), bus=bus)
    worker = asyncio.create_task(lifecycle.run_functions(process, [note], stopping=process.stopping))
    await done.wait()
    process.stopping.set()
    await worker
    measured = latencies[count // 10 :]  # the first tenth warms up
    return {
        "p50_ms": load.percentile(measured, 0.5),
        "p99_ms": load.percentile(measured, 0.99),
        "max_ms": max(measured),
    }


async def pace(bus: Bus, count: int) -> dict[str, float]:
    """Publish 100 readings a second, each on its own tick."""
    start_s = time.perf_counter()
    for number in range(count):
        await asyncio.sleep(max(0.0, start_s + number / 100 - time.perf_counter()))
        await bus.publish(load.records(1, number))
    return {"seconds": time.perf_counter() - start_s}


async def disturb(bus: Bus, seed: int) -> None:
    """Write a reading now and then, until killed."""
    rng = random.Random(seed)
    while True:
        await asyncio.sleep(rng.uniform(0.05, 0.25))
        record = load.records(1)[0]
        await bus.publish([type(record)(topic="bench.noise", value=record.value, headers=record.headers)])


async def main(role: str, url: str, directory: Path, number: int) -> None:
    """Run one role to its end."""
    async with open_bus(url, data_dir=directory) as bus:
        if role == "disturb":
            await disturb(bus, number)
        without_directory = {"publish_batches": publish_batches, "publish_awaited": publish_awaited, "pace": pace}
        with_directory = {"consume": consume, "handle": handle}
        result = (
            await without_directory[role](bus, number)
            if role in without_directory
            else await with_directory[role](bus, directory, number)
        )
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1], sys.argv[2], Path(sys.argv[3]), int(sys.argv[4])))
