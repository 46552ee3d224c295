"""A volume as it is measured: six storage nodes as processes, their fsyncs counted, and the process that appends."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec

from bench.runtime.lab import Lab
from bench.runtime.sides import ROOT, SideProcess, start_process
from bench.volume import counted
from bench.volume.job import Job
from sixfold.bus import Bus
from sixfold.catalog import load_catalog
from sixfold_functions.volume import topics
from sixfold_functions.volume.client import VolumeClient
from sixfold_functions.volume.nodes.local_cluster import LocalCluster
from sixfold_functions.volume.protocol import placement

REDO_BYTES = 64 * 1024 * 1024
"""Redo that the topic keeps per node where gigabytes are written. What nodes have fsynced they do not read again."""

POLL_INTERVAL_S = 0.5
"""Between looks at how far nodes are."""


class Volume:
    """One volume on `bus`, its nodes in `data_dir`. `volume()` makes and removes it."""

    def __init__(
        self, bus: Bus, data_dir: Path, name: str, *, broker: int | None = None, redo_bytes: int | None = REDO_BYTES
    ) -> None:
        self.name = name
        self._redo_bytes = redo_bytes
        """None for a week's redo, as in production."""
        self._bus = bus
        self._data_dir = data_dir
        self._syncs = data_dir / "syncs"
        self._broker = broker
        """The pid of the broker, or of the embedded bus's owner, where it is ours."""
        self._cluster: LocalCluster | None = None

    async def create(self) -> None:
        """Make its topics."""
        redo = placement.topics(self.name).redo
        await self._bus.create_topics(
            [
                msgspec.structs.replace(spec, retention_bytes=self._redo_bytes) if spec.name == redo else spec
                for spec in topics.build_specs(self.name)
            ]
        )

    @contextlib.asynccontextmanager
    async def nodes(self) -> AsyncIterator[LocalCluster]:
        """The six processes."""
        async with LocalCluster(
            self._data_dir,
            bus_url=self._bus.url,
            volume=self.name,
            environment={counted.DIRECTORY: str(self._syncs), "PYTHONPATH": str(ROOT)},
            program=(sys.executable, "-m", "bench.volume.counted"),
        ) as self._cluster:
            yield self._cluster

    async def wait_until_synced(self) -> None:
        """Return once all nodes have all records: those that a fill left behind get them from the others."""
        registry = load_catalog().registry
        async with self.nodes(), VolumeClient(self._bus, registry=registry, volume=self.name) as client:
            while True:
                status = await client.status()
                complete_lsns = [node.complete_lsn for node in status.nodes]
                if status.responding_nodes == len(placement.NODES) and min(complete_lsns) >= status.durable_lsn:
                    return
                await asyncio.sleep(POLL_INTERVAL_S)

    def job(self, **more: Any) -> Job:
        """What its writer's process is told; it reads the CPU time of the nodes and of the broker as well."""
        processes = {name: process.pid for name, process in self._cluster.processes.items()} if self._cluster else {}
        if self._broker is not None:
            processes["broker"] = self._broker
        return Job(
            data_dir=str(self._data_dir),
            url=self._bus.url,
            volume=self.name,
            processes=processes,
            syncs=str(self._syncs),
            **more,
        )

    @contextlib.asynccontextmanager
    async def writing(self, **more: Any) -> AsyncIterator[tuple[SideProcess, dict[str, Any]]]:
        """The process that does such a job, and what it said of its first append."""
        async with start_process(self.job(**more).command()) as running:
            yield running, await running.read_report()

    async def remove(self) -> None:
        """Leave nothing of it."""
        for spec in topics.build_specs(self.name):
            await self._bus.delete_topic(spec.name)
        shutil.rmtree(self._data_dir / "volume" / self.name, ignore_errors=True)


@contextlib.asynccontextmanager
async def volume(
    bus: Bus, data_dir: Path, name: str, *, broker: int | None = None, redo_bytes: int | None = REDO_BYTES
) -> AsyncIterator[Volume]:
    """A new volume, removed at the end of the block."""
    test_volume = Volume(bus, data_dir, name, broker=broker, redo_bytes=redo_bytes)
    await test_volume.create()
    try:
        yield test_volume
    finally:
        await test_volume.remove()


def volume_name(lab: Lab, label: str) -> str:
    """A name for a volume that nobody used before; volumes' names have no dots."""
    return lab.name(label).replace(".", "-")
