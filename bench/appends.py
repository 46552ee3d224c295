"""Measuring the quorum volume: appends by a writer in this process to six storage-node processes, 300-byte records."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from bench import load
from bench.parts import measures
from sixfold.bus import Bus
from sixfold.catalog import Catalog, load_catalog
from sixfold_functions.volume.capability import capability as volume
from sixfold_functions.volume.nodes.local_cluster import LocalCluster
from sixfold_functions.volume.writer.writer import VolumeWriter

RECORD = b"r" * 300


@measures("append_p50_ms_1", "append_p99_ms_1", "append_per_s_64")
async def appends(bus: Bus, directory: Path, *, seconds: float = 4.0) -> dict[str, float]:
    """Median latency of one task, and the rate of 64 tasks, each awaiting its own append."""
    await bus.create_topics(Catalog([volume]).topics)
    registry = load_catalog().registry
    async with LocalCluster(directory, bus_url=bus.url), VolumeWriter(bus, registry=registry, name="bench") as writer:
        await run(writer, tasks=64, seconds=1.0)  # every node is up and warm
        alone = await run(writer, tasks=1, seconds=seconds)
        together = await run(writer, tasks=64, seconds=seconds)
    return {
        "append_p50_ms_1": load.percentile(alone, 0.5),
        "append_p99_ms_1": load.percentile(alone, 0.99),
        "append_per_s_64": len(together) / seconds,
    }


async def run(writer: VolumeWriter, *, tasks: int, seconds: float) -> list[float]:
    """Milliseconds of each append."""
    latencies_ms: list[float] = []
    end = time.perf_counter() + seconds

    async def task() -> None:
        while (start_s := time.perf_counter()) < end:
            await writer.append([RECORD])
            latencies_ms.append((time.perf_counter() - start_s) * 1000)

    await asyncio.gather(*(task() for _ in range(tasks)))
    return latencies_ms
