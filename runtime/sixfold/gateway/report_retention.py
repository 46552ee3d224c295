"""Deletes old metrics reports. Their topic keeps one for each process name, and each pod has a new name."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

import structlog

from sixfold import errors
from sixfold.bus import reader
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.topics import REPORTS
from sixfold_events import DecodeError, Tombstone
from sixfold_events.types.system import ProcessMetricsReported

RETENTION_MS = 7 * 24 * 3600_000
"""Longer than any canary, which needs the reports of its ended workers."""
FIRST_DELAY_S = 60.0
INTERVAL_S = 24 * 3600.0


async def run(process: Process) -> None:
    """Deletes expired reports soon after the start, and then daily, until cancelled."""
    await process.clock.sleep(FIRST_DELAY_S)
    while True:
        try:
            await delete_expired(process)
        except errors.SixfoldError as error:
            structlog.get_logger().info("old reports were not deleted", action="reports.kept", reason=str(error))
        await process.clock.sleep(INTERVAL_S)


async def delete_expired(process: Process) -> None:
    """Several processes may call this at the same time. Raises BusError."""
    bus = process.require_bus()
    newest = {record.key: record async for page in reader.read_topic(bus, REPORTS.name) for record in page}
    reports = []
    for record in newest.values():
        with contextlib.suppress(DecodeError):
            report = process.registry.decode_as(ProcessMetricsReported, record.value, record.headers)
            if isinstance(report, ProcessMetricsReported):
                reports.append(report)
    names = _list_expired(reports, clocks.now_ms(process.clock))
    publisher = Publisher(bus, source=f"/processes/{process.name}", clock=process.clock)
    await publisher.publish(*(Tombstone(ProcessMetricsReported, name) for name in names))


def _list_expired(reports: Iterable[ProcessMetricsReported], now_ms: int) -> list[str]:
    """The last report of each function stays, because commands find its topics and tables there."""
    by_time = sorted(reports, key=lambda report: report.reported_at_ms)
    last_by_function = {entry.function: report.process for report in by_time for entry in report.functions}
    old_names = {report.process for report in by_time if now_ms - report.reported_at_ms > RETENTION_MS}
    return sorted(old_names.difference(last_by_function.values()))
