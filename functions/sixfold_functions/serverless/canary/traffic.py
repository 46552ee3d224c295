"""Measures traffic, so that a canary gets a partition with events, and waits only for events that are likely to come."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Sequence
from typing import NamedTuple

from sixfold.bus import reader
from sixfold.bus.base import Bus, Start, TopicPartition
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.telemetry.metrics import INTERVAL_S
from sixfold.topics import REPORTS, TICKS
from sixfold_functions.serverless.canary.reports import decode_reports
from sixfold_functions.serverless.model import Declaration

IDLE_S = 60.0
"""A function is idle if it has had no call for this long, and no event waits."""
HISTORY_S = 180.0
GAP_S_MAX = 45.0
"""A release does not wait for calls that are further apart, such as those of a schedule of one minute."""
WAIT_S_MIN = 5.0
WAIT_S_MAX = 55.0
"""Less than `duration.EVIDENCE_S`, after which a canary that still waits fails."""


class Traffic(NamedTuple):
    """The number of events in one partition of a topic."""

    recent: int
    stored: int


class Activity(NamedTuple):
    """The recent traffic of one function, by its calls. Its topics lack its timers, and have events that it skips."""

    call_ages_s: Sequence[float]
    """The ages of the reports that had new calls, in ascending order."""
    has_backlog: bool = False
    has_new_events: bool = False
    """Whether its topics have events that are too new for a report."""

    @property
    def is_idle(self) -> bool:
        return not (self.has_backlog or self.has_new_events) and all(age_s >= IDLE_S for age_s in self.call_ages_s)

    @property
    def wait_s(self) -> float:
        """How long to wait for its next event: three times its longest gap. 0 if its traffic has ended."""
        gaps_s = [older_s - newer_s for newer_s, older_s in itertools.pairwise(self.call_ages_s)]
        longest_s = max((gap_s for gap_s in gaps_s if gap_s <= GAP_S_MAX), default=0.0)
        wait_s = min(max(WAIT_S_MIN, 3 * longest_s), WAIT_S_MAX)
        return wait_s if self.has_backlog or any(age_s < wait_s for age_s in self.call_ages_s) else 0.0


async def measure_activity(process: Process, declarations: Sequence[Declaration]) -> dict[str, Activity]:
    """Returns the activity of each function. Raises BusError."""
    bus = process.require_bus()
    since_ms = clocks.now_ms(process.clock) - round(2 * INTERVAL_S * 1000)
    lags = {item.name: await read_backlog(bus, item) for item in declarations}
    partitions = {partition for own in lags.values() for partition in own}
    traffic = await measure_traffic(bus, list(partitions), since_ms)
    ages_s = await _read_call_ages_s(process)
    return {
        name: Activity(
            sorted(ages_s.get(name, ())),
            has_backlog=any(own.values()),
            has_new_events=any(traffic[partition].recent for partition in own),
        )
        for name, own in lags.items()
    }


async def measure_traffic(
    bus: Bus, partitions: Sequence[TopicPartition], since_ms: int
) -> dict[TopicPartition, Traffic]:
    """Counts the events of each partition. Those from `since_ms` are recent. Raises BusError."""
    if not partitions:
        return {}
    async with bus.assign(partitions, start=Start("timestamp", since_ms)) as consumer:
        positions = {partition: consumer.position(partition) for partition in partitions}
    ranges = {partition: await bus.offsets(partition) for partition in partitions}
    return {partition: Traffic(end - positions[partition], end - start) for partition, (start, end) in ranges.items()}


async def read_backlog(bus: Bus, declaration: Declaration) -> dict[TopicPartition, int]:
    """Returns the number of events that wait for a function, for each of its partitions. Raises BusError."""
    counts = await bus.count_partitions(declaration.topics)
    topics = [topic for topic in counts if topic != TICKS.name]  # it has the ticks of all functions
    return await bus.lag(declaration.name, topics) if topics else {}


async def _read_call_ages_s(process: Process) -> dict[str, list[float]]:
    bus = process.require_bus()
    now_ms = clocks.now_ms(process.clock)
    partitions = await reader.list_partitions(bus, REPORTS.name)
    attempts: dict[tuple[str, int, str], int] = {}
    ages_s = collections.defaultdict(list)
    # It starts earlier, because the first report of a process also counts all its calls before.
    start = Start("timestamp", now_ms - round((HISTORY_S + IDLE_S) * 1000))
    async with bus.assign(partitions, start=start) as consumer:
        async for records in reader.read_to_end(consumer, await reader.end_offsets(bus, partitions)):
            for report in decode_reports(process.registry, records):
                age_s = (now_ms - report.reported_at_ms) / 1000
                for entry in report.functions:
                    key = report.process, report.started_at_ms, entry.function
                    if age_s < HISTORY_S and (entry.running or entry.attempts > attempts.get(key, 0)):
                        ages_s[entry.function].append(age_s)
                    attempts[key] = entry.attempts
    return ages_s
