"""The process of a replica that is measured: `python -m bench.volume.visible JOB`. It notes when each record is visible."""

from __future__ import annotations

import array
import asyncio
import logging
import os
import time
from pathlib import Path

import uvloop

from bench.runtime.tally import print_report
from bench.volume.job import Job, parse_job
from bench.volume.lag import LAST
from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.telemetry import logs
from sixfold_functions.volume.client import ConsistencyPoint, VolumeReplica


async def main(job: Job) -> None:
    """Follow until the last record; then say where the times are, one of 8 bytes for each LSN."""
    visible_at_ns = array.array("q")
    finished = asyncio.Event()

    def note(point: ConsistencyPoint) -> None:
        visible_at_ns.extend([time.monotonic_ns()] * len(point.records))
        if point.records[-1] == LAST:
            finished.set()

    directory = Path(job.data_dir)
    async with (
        open_bus(job.url, data_dir=directory) as bus,
        VolumeReplica(bus, registry=load_catalog().registry, volume=job.volume, apply=note),
    ):
        print_report(follows=True)
        await finished.wait()
    path = directory / f"visible-{os.getpid()}"
    path.write_bytes(visible_at_ns.tobytes())
    print_report(path=str(path), last_lsn=len(visible_at_ns))


if __name__ == "__main__":
    logs.to_terminal(level=logging.WARNING)
    uvloop.run(main(parse_job()))
