"""The process that appends: `python -m bench.volume.appending JOB`. The clients are coroutines beside the writer."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path

import uvloop

from bench.load import percentile
from bench.runtime.tally import print_report
from bench.volume import meter, rates
from bench.volume.bare import BareFiles
from bench.volume.job import Job, parse_job
from bench.volume.load import RECORD, Append, Load
from sixfold import process
from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.telemetry import logs
from sixfold_functions.volume.client import VolumeWriter, WriterSettings

PAGE = b"p" * 4096
FILL_PAGES = 1024
"""Records of one append that fills: 4 MiB, so that the writer makes batches that are as large as they may be."""
FILLING = 8
"""Such appends on the way."""
START_S = 90.0
"""For six processes that start on a busy machine."""


@contextlib.asynccontextmanager
async def open_writer(job: Job) -> AsyncIterator[VolumeWriter]:
    """The volume's writer, in this process."""
    settings = WriterSettings(takeover_timeout_s=START_S, append_timeout_s=START_S)
    async with (
        open_bus(job.url, data_dir=Path(job.data_dir)) as bus,
        VolumeWriter(
            bus, registry=load_catalog().registry, name="bench", volume=job.volume, settings=settings
        ) as writer,
    ):
        yield writer


async def fill(writer: VolumeWriter, target_bytes: int) -> None:
    """Append pages until the volume has `target_bytes` more, rounded up to one append."""
    remaining_appends = -(-target_bytes // (len(PAGE) * FILL_PAGES))

    async def client() -> None:
        nonlocal remaining_appends
        while remaining_appends > 0:
            remaining_appends -= 1
            await writer.append([PAGE] * FILL_PAGES)

    started_at = time.perf_counter()
    await asyncio.gather(*(client() for _ in range(FILLING)))
    print_report(filled_bytes=target_bytes, seconds=time.perf_counter() - started_at)


async def measure(append: Append, clients: int, job: Job) -> None:
    """Say what one load did, once its rate is level."""
    processes = {"writer": os.getpid(), **job.processes}
    syncs = Path(job.syncs)
    process.tune_gc()  # as in every process that `sixfold run` starts
    async with Load(append, clients) as load:
        await rates.wait_until_steady(load.sample)
        usage = meter.read(processes, syncs)
        first = await load.sample()
        await asyncio.sleep(job.seconds)
        last = await load.sample()
        usage = meter.read(processes, syncs).since(usage)
    latencies_ms = load.latencies_ms[first.total : last.total]
    print_report(
        clients=clients,
        appends=len(latencies_ms),
        per_s=rates.per_s(first, last),
        p50_ms=percentile(latencies_ms, 0.5),
        p99_ms=percentile(latencies_ms, 0.99),
        cpu_s=usage.cpu_s,
        syncs=usage.syncs,
    )


async def append_until_killed(append: Append, clients: int, every_s: float) -> None:
    """Append until killed; say now and then what was acknowledged."""
    async with Load(append, clients) as load:
        while True:
            await asyncio.sleep(every_s)
            print_report(acknowledged=(await load.sample()).total, last_lsn=load.last_lsn)


async def main(job: Job) -> None:
    """Do what `job` says."""
    logs.to_terminal(level=logging.WARNING)
    if not job.url:
        async with BareFiles(Path(job.data_dir)) as files:
            for clients in job.clients:
                await measure(files.append, clients, job)
        return
    async with open_writer(job) as writer:

        async def append() -> int:
            return (await writer.append([RECORD])).last_lsn

        lsn = await append()
        print_report(first_lsn=lsn, at_s=time.monotonic())
        if job.fill_bytes:
            await fill(writer, job.fill_bytes)
        for clients in job.clients:
            if job.say_s:
                await append_until_killed(append, clients, job.say_s)
            await measure(append, clients, job)


if __name__ == "__main__":
    uvloop.run(main(parse_job()))
