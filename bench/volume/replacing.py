"""From `replace` until a volume of a gigabyte has its new node in quorum and the old one is out, with appends going on.

The new node starts with nothing and is filled by the other ones; its process is started at once, as a supervisor would.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from bench.load import percentile
from bench.runtime import rounds
from bench.runtime.lab import Lab
from bench.runtime.outcome import Outcome
from bench.runtime.sides import SideError
from bench.volume.appending import fill, open_writer
from bench.volume.lag import append_paced
from bench.volume.volumes import Volume, volume, volume_name
from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold_functions.volume.client import VolumeClient, VolumeWriter
from sixfold_functions.volume.nodes.local_cluster import LocalCluster

RESULTS = ("replace_1gb_s",)
GIGABYTE = 1_000_000_000
OLD = "a2"
PER_S = 500
"""Appends of 300 bytes that continue all the time."""
WAIT_S = 300.0
"""At 4 MB/s a gigabyte takes so long; what is slower is an error, so that the other results are kept."""
PART_S = 1.0
"""Appends are paced in parts of so long, so that they end soon after the replacement."""


async def replacing(lab: Lab, broker: int | None) -> Outcome:
    """Seconds of one replacement: a gigabyte is enough to be no matter of chance."""
    filled_bytes = round(GIGABYTE * min(lab.scale.share, 1.0))
    async with (
        volume(lab.bus, lab.directory, volume_name(lab, "replace"), broker=broker) as test_volume,
        test_volume.nodes() as cluster,
    ):
        duration_s, appends_ms = await measure_replacement(test_volume, cluster, filled_bytes=filled_bytes)
    outcome = Outcome()
    outcome.add("replace_1gb_s", rounds.figure([duration_s]))
    outcome.details["replace"] = {
        "bytes": filled_bytes,
        "mb_per_s": round(filled_bytes / duration_s / 1e6, 1),
        "appends_meanwhile": len(appends_ms),
        "append_p50_ms": round(percentile(appends_ms, 0.5), 1),
        "append_p99_ms": round(percentile(appends_ms, 0.99), 1),
    }
    return outcome


async def measure_replacement(
    test_volume: Volume, cluster: LocalCluster, *, filled_bytes: int, per_s: int = PER_S
) -> tuple[float, list[float]]:
    """Seconds, and how long each append took meanwhile in milliseconds. Raises SideError where it takes too long."""
    job = test_volume.job()
    registry = load_catalog().registry
    async with open_writer(job) as writer, open_bus(job.url, data_dir=Path(job.data_dir)) as bus:
        await fill(writer, filled_bytes)
        async with VolumeClient(bus, registry=registry, volume=test_volume.name) as client:
            finished = asyncio.Event()
            load = asyncio.create_task(_append_until(writer, finished, per_s), name="bench-appends")
            try:
                started_at = time.monotonic()
                change = (await client.replace(OLD)).change
                assert change is not None
                await cluster.start(change[1])
                async with asyncio.timeout(WAIT_S):
                    while not (client.membership.is_committed and OLD not in client.membership.members):
                        await writer.wait_change()
                duration_s = time.monotonic() - started_at
            except TimeoutError:
                raise SideError(
                    f"expected a new node in place of {OLD} within {WAIT_S:g} s, found {client.membership.members}"
                ) from None
            finally:
                finished.set()
                appends_ms = await load
    return duration_s, appends_ms


async def _append_until(writer: VolumeWriter, finished: asyncio.Event, per_s: int) -> list[float]:
    """Append until `finished`."""
    latencies_ms: list[float] = []
    while not finished.is_set():
        latencies_ms += [
            commit.duration_ms for commit in (await append_paced(writer, per_s=per_s, seconds=PART_S)).values()
        ]
    return latencies_ms
