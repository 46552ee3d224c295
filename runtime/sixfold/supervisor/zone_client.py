"""Finds the zones of a system on the bus, and asks their supervisors to follow the stored definitions.

Requests and reports share one partition. A zone that was cut off reads the requests when it returns, and one that
starts reads the definitions anyway.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncGenerator, Sequence
from typing import NamedTuple

from sixfold import errors, publisher
from sixfold.bus import own_events, reader
from sixfold.bus.base import Bus, BusUnavailableError, Cleanup, TopicPartition, TopicSpec
from sixfold.concurrency.waits import Wait
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.zones import ZoneReported, ZoneSyncRequested

TOPIC = TopicSpec(name="system.zones", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
RESPONSE_TIMEOUT_S = 10.0
"""A zone is away if it has not read a request after this time."""
APPLY_TIMEOUT_S = 180.0
RETRY_S = 1.0
_PARTITION = TopicPartition(TOPIC.name, 0)


class ZoneError(errors.SixfoldError):
    """A zone cannot do its part."""


class Responses(NamedTuple):
    """The result of a request to all zones."""

    reports: dict[str, ZoneReported]
    """The last report of each zone that has ever run, by name."""
    away: list[str]
    """The zones that are stopped or have not responded. The latter may still run."""


@functools.cache
def _get_registry() -> TypeRegistry:
    """A registry imports fastavro, which most commands do not need."""
    return TypeRegistry([ZoneReported, ZoneSyncRequested])


def add_report(reports: dict[str, ZoneReported], event: Event) -> None:
    """Adds `event` to `reports`, if it is a report of a supervisor that was not replaced."""
    if isinstance(event, ZoneReported) and event.generation >= reports.get(event.zone, event).generation:
        reports[event.zone] = event


async def load_reports(bus: Bus) -> dict[str, ZoneReported]:
    """Returns the last report of each zone, sorted by name; nothing for a system without zones. Raises BusError."""
    reports: dict[str, ZoneReported] = {}
    if await bus.topics([TOPIC.name]):
        await reader.read_once(bus, _get_registry(), TOPIC.name, lambda event: add_report(reports, event))
    return dict(sorted(reports.items()))


async def publish(process: Process, event: ZoneReported | ZoneSyncRequested) -> int:
    """Publishes `event`, and returns its offset. Raises BusError."""
    record = publisher.create_record(event, source="/zones", clock=process.clock, partition=0)
    [position] = await process.require_bus().publish([record])
    return position.offset


async def follow(process: Process, offset: int = 0, *, wait_s: float = 5.0) -> AsyncGenerator[dict[int, Event], None]:
    """Yields batches of events by offset, from `offset` on; an empty one after `wait_s` or while the bus is away."""
    async with process.require_bus().assign([_PARTITION]) as consumer:
        if offset:
            await consumer.seek(_PARTITION, offset)
        while True:
            try:
                records = (await consumer.fetch(wait_s=wait_s)).get(_PARTITION, [])
            except BusUnavailableError:
                records = []
                await process.clock.sleep(RETRY_S)
            events = {record.offset: own_events.try_decode(_get_registry(), record) for record in records}
            yield {offset: event for offset, event in events.items() if event is not None}


async def follow_reports(process: Process) -> AsyncGenerator[dict[str, ZoneReported], None]:
    """Yields the last report of each zone, and again whenever one may have changed. Raises BusError."""
    reports = await load_reports(process.require_bus())
    async with contextlib.aclosing(follow(process)) as batches:
        async for events in batches:
            for event in events.values():
                add_report(reports, event)
            yield reports


async def notify(process: Process) -> None:
    """Tells the zones that a definition has changed, and does not wait for them. Raises BusError."""
    await publish(process, ZoneSyncRequested(subject="a change"))


async def probe(process: Process) -> Responses:
    """Finds the zones that are away. That takes `RESPONSE_TIMEOUT_S` if one is. Raises BusError."""
    return await _request(process, ZoneSyncRequested(subject="a probe", is_probe=True))


async def sync(process: Process, *, stop: Sequence[str] = (), start: Sequence[str] = ()) -> Responses:
    """Makes each zone run the processes that the stored definitions need. Does nothing in a system without zones.

    `stop` and `start` have names or prefixes of processes; one in both restarts. Returns when all zones that respond
    have ended the old processes and launched the new ones. Raises BusError and ZoneError.
    """
    subject = f"stop {','.join(stop)} start {','.join(start)}"
    return await _request(process, ZoneSyncRequested(subject=subject, stop=list(stop), start=list(start)))


async def _request(process: Process, request: ZoneSyncRequested) -> Responses:
    reports = await load_reports(process.require_bus())
    if not reports:
        return Responses({}, [])
    offset = await publish(process, request)
    started_s = process.clock.monotonic()
    async with contextlib.aclosing(follow(process, offset, wait_s=RETRY_S)) as batches:
        with Wait("waiting for the zones") as wait:
            while True:
                for event in (await anext(batches)).values():
                    add_report(reports, event)

                away = [
                    zone for zone, report in reports.items() if report.is_stopped or report.received_offset < offset
                ]
                present = [report for report in reports.values() if report.zone not in away]
                pending = (
                    [] if request.is_probe else [report.zone for report in present if report.applied_offset < offset]
                )
                elapsed_s = process.clock.monotonic() - started_s
                if elapsed_s < RESPONSE_TIMEOUT_S:
                    pending += [zone for zone in away if not reports[zone].is_stopped]

                if not pending:
                    return Responses(reports, away)
                if elapsed_s > APPLY_TIMEOUT_S:
                    raise _timeout_error(reports[pending[0]])
                wait.update(f"zone {', '.join(pending)}")


def _timeout_error(report: ZoneReported) -> ZoneError:
    reason = "; ".join(report.problems) or "it is still busy"
    return ZoneError(
        f"expected zone {report.zone} to apply the change within {APPLY_TIMEOUT_S:g} s, but {reason}. It keeps trying; "
        f"see `sixfold status` on {report.machine}"
    )
