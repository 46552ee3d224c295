"""Finds the zones of a system on the bus, and asks their supervisors to follow the stored definitions.

Requests and reports share one partition. A zone that was cut off reads the requests when it returns, and one that
starts reads the definitions anyway.
"""

from __future__ import annotations

import contextlib
import functools
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import NamedTuple

from sixfold import errors, publisher
from sixfold.bus import own_events, reader
from sixfold.bus.base import Bus, BusUnavailableError, Cleanup, TopicPartition, TopicSpec
from sixfold.concurrency.tasks import race
from sixfold.concurrency.waits import Wait
from sixfold.network import zones
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.zones import HomeClaimed, SystemSealed, ZoneReported, ZoneSyncRequested

TOPIC = TopicSpec(name="system.zones", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
RESPONSE_TIMEOUT_S = 10.0
"""A zone is away if it has not read a request after this time."""
APPLY_TIMEOUT_S = 180.0
RETRY_S = 1.0
LEASE_S = 30.0
"""The home zone keeps its role for this long after it has sent a report that no other zone's claim precedes. It exceeds
the time that Kafka needs to replace a lost broker."""
LEASE_MARGIN_S = 2.0
"""For clocks of different speed, and for the end of the processes."""
_PARTITION = TopicPartition(TOPIC.name, 0)
_PROBE = ZoneSyncRequested(subject="a probe", is_probe=True)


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
    return TypeRegistry([HomeClaimed, SystemSealed, ZoneReported, ZoneSyncRequested])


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


def choose_claim(current: HomeClaimed | None, event: Event) -> HomeClaimed | None:
    """Returns the claim that counts after `event`. `current` is the one that counted before it."""
    if isinstance(event, HomeClaimed) and (current is None or event.generation > current.generation):
        return event
    return current


async def load_home(bus: Bus) -> HomeClaimed | None:
    """Returns the claim of the home zone; None if it has never run. Raises BusError."""
    return functools.reduce(choose_claim, await load_events(bus), None)


async def load_events(bus: Bus) -> list[Event]:
    """Returns the events of the topic, oldest first. Raises BusError."""
    events: list[Event] = []
    await reader.read_once(bus, _get_registry(), TOPIC.name, events.append)
    return events


async def claim_home(process: Process, previous: HomeClaimed | None) -> HomeClaimed:
    """Publishes this zone's claim to succeed `previous`, and returns it. Raises BusError."""
    generation = previous.generation + 1 if previous else 1
    claim = HomeClaimed(claim_id=uuid.uuid4().hex, zone=zones.get_name(), generation=generation)
    await publish(process, claim)
    return claim


async def take_over(process: Process, previous: HomeClaimed, prepare: Callable[[], Awaitable[None]]) -> None:
    """Makes this zone the home zone on the bus. Returns when the zone of `previous` has certainly stopped to act.

    That takes `LEASE_S`, unless that zone was stopped. `prepare` runs meanwhile, and must succeed before the claim.
    Raises ZoneError if that zone reaches the bus or another one takes over, and BusError.
    """
    offset = await publish(process, _PROBE)
    _reject_other_claim(await load_home(process.require_bus()), previous)
    is_stopped = (await load_reports(process.require_bus()))[previous.zone].is_stopped
    silence_s = 0.0 if is_stopped else LEASE_S + LEASE_MARGIN_S
    end_s = process.clock.monotonic() + silence_s

    async def prepare_and_wait() -> None:
        await prepare()
        with Wait(f"waiting {silence_s:g} s for the lease of zone {previous.zone} to end"):
            await process.clock.sleep(max(0.0, end_s - process.clock.monotonic()))

    await race(_reject_rivals(process, offset, previous), prepare_and_wait())

    claim = await claim_home(process, previous)
    has_renewed = False
    async with contextlib.aclosing(_follow_events(process, offset)) as events:
        async for event in events:
            has_renewed |= _is_renewal(event, previous)
            if event == claim:
                break
            _reject_other_claim(event, previous)
    if has_renewed:  # it has returned just before the claim
        await process.clock.sleep(LEASE_S + LEASE_MARGIN_S)


async def _reject_rivals(process: Process, offset: int, previous: HomeClaimed) -> None:
    async with contextlib.aclosing(_follow_events(process, offset)) as events:
        async for event in events:
            _reject_other_claim(event, previous)
            if isinstance(event, ZoneReported) and _is_renewal(event, previous):
                raise ZoneError(
                    f"the home zone {event.zone} runs on {event.machine}, and reaches the bus; nothing was changed. To "
                    "move the role anyway, run `sixfold down` there first"
                )


def _is_renewal(event: Event, claim: HomeClaimed) -> bool:
    return isinstance(event, ZoneReported) and event.zone == claim.zone and event.lease_start_s is not None


def _reject_other_claim(event: Event | None, previous: HomeClaimed) -> None:
    if isinstance(event, HomeClaimed) and event.generation > previous.generation:
        raise ZoneError(f"zone {event.zone} has taken over first, and is the home zone now; nothing was changed here")


async def _follow_events(process: Process, offset: int) -> AsyncGenerator[Event]:
    async with contextlib.aclosing(follow(process, offset)) as batches:
        async for events in batches:
            for event in events.values():
                yield event


async def publish(process: Process, event: HomeClaimed | SystemSealed | ZoneReported | ZoneSyncRequested) -> int:
    """Publishes `event`, and returns its offset. Raises BusError."""
    record = publisher.create_record(event, source="/zones", clock=process.clock, partition=0)
    [position] = await process.require_bus().publish([record])
    return position.offset


async def follow(process: Process, offset: int = 0, *, wait_s: float = 5.0) -> AsyncGenerator[dict[int, Event]]:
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


async def follow_reports(process: Process) -> AsyncGenerator[dict[str, ZoneReported]]:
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
    return await _request(process, _PROBE)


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
