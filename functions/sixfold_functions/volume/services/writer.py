"""The process of the service `volume.writer`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random

import structlog

from sixfold.network import zones
from sixfold.process import Process
from sixfold_functions.volume import topics
from sixfold_functions.volume.backup import system
from sixfold_functions.volume.encryption.settings import read_settings
from sixfold_functions.volume.errors import StaleWriterError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.writer import standby
from sixfold_functions.volume.writer.append_requests import AppendRequests
from sixfold_functions.volume.writer.writer import VolumeWriter


async def run_writer(process: Process) -> None:
    """Runs a volume's writer, for the command `sixfold run volume.writer`.

    Raises StaleWriterError if another writer takes over the volume. In a system with several zones, this error is not
    raised: the process waits as a standby until the volume has no other writer.
    """
    volume = process.options.get("volume", placement.DEFAULT_VOLUME)
    await process.unless_stopped(system.complete_restore(process, volume))
    if not zones.is_multi_zone():
        await _serve_as_writer(process, volume)
        return
    bus = process.require_bus()
    log = structlog.get_logger().bind(volume=volume)
    await bus.create_topics(topics.build_specs(volume))
    process.ready()
    while not process.stopping.is_set():
        log.info("this writer takes over when the volume has no other one", action="volume.writer.standby")
        waiting = standby.wait_until_no_writer(bus, volume, clock=process.clock, rng=random.SystemRandom())
        await process.unless_stopped(waiting)
        with contextlib.suppress(StaleWriterError):
            await _serve_as_writer(process, volume)


async def _serve_as_writer(process: Process, volume: str) -> None:
    if process.stopping.is_set():
        return
    writer = VolumeWriter(
        process.require_bus(),
        registry=process.registry,
        name=process.name,
        volume=volume,
        clock=process.clock,
        clock_guard=process.clock_guard,
        key_settings=read_settings(process.options, os.environ, process.data_dir),
    )
    await writer.start()
    try:
        writer.start_task(asyncio.create_task(AppendRequests(writer).run(process.ready), name="volume-append-requests"))
        stopping = asyncio.create_task(process.stopping.wait())
        stopping.add_done_callback(lambda _: writer.changed.set())
        while not stopping.done():
            if writer.failure is not None:
                raise writer.failure
            await writer.wait_change()
    finally:
        await writer.close()
