"""Ends the metrics reports of workers that were killed.

A process that ends in order says so in its last report. Without that, its function would count as `gone` for a day
after the function was removed or went to sleep.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgspec
import structlog

from sixfold.bus import reader
from sixfold.bus.base import BusError
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.topics import REPORTS
from sixfold_events import Event
from sixfold_events.types.system import ProcessMetricsReported

_TIMEOUT_S = 2.0
"""The next worker waits this long at most."""


async def end_reports(process: Process, has_ended: Callable[[str], bool]) -> None:
    """Marks the last report of each process whose name `has_ended` as stopped. Only logs a failure of the bus."""
    bus = process.require_bus()
    newest = dict[str, ProcessMetricsReported]()

    def add(event: Event) -> None:
        if isinstance(event, ProcessMetricsReported) and has_ended(event.process.partition("@")[0]):
            newest[event.process] = event

    try:
        async with asyncio.timeout(_TIMEOUT_S):
            await reader.read_once(bus, process.registry, REPORTS.name, add)
            ended = [msgspec.structs.replace(report, stopped=True) for report in newest.values() if not report.stopped]
            await Publisher(bus, source=f"/processes/{process.name}", clock=process.clock).publish(*ended)
    except (TimeoutError, BusError) as error:
        structlog.get_logger().info(
            "reports of killed workers were not ended", action="report.missed", reason=str(error)
        )
