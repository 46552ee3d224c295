"""Runs a new version of a function on live traffic without side effects, and compares the outputs.

The new version is called the shadow. It starts at the committed offsets of the running version, with a copy of the
table rows of that moment. It updates this copy in memory. It handles each record once, and publishes, stores and
commits nothing.

The outputs of the running version are read from its output topics. They are the events with source `/functions/NAME`
that the record's event caused. A record is compared after the running version has committed it. If the results differ,
the shadow waits for `GRACE_S` before it reports this.

Limits: a record counts as handled as soon as the running version sends it to its retry topic. So the outputs of a later
attempt may be reported as missing. Timers that have not fired on either side are not compared.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

import msgspec

from sixfold import clock as clocks
from sixfold.bus.base import Consumer, Position, Record, TopicPartition
from sixfold.devtools import dry_run, recording
from sixfold.devtools.replay import Difference, essence
from sixfold.function import AnyFunction
from sixfold.process import Process
from sixfold.state import timers
from sixfold.worker import dead_letters
from sixfold_events import cloudevents

GRACE_S = 3.0
"""How long the shadow waits for missing outputs. A transaction may become visible shortly after its commit."""
FETCH_S = 0.2
PENDING_MAX = 50_000
"""Maximum number of records that wait for the running version. The shadow pauses at this limit."""
KEPT_MAX = 200_000
"""Maximum number of stored outputs of records that the shadow has not handled yet."""


@dataclass
class Report:
    """The result of `sixfold shadow`: how many records were compared between two versions, and their differences."""

    handled: int = 0
    """Records handled by the new version."""
    compared: int = 0
    skipped: int = 0
    """Records that the new version does not consume."""
    waiting: int = 0
    """Records that the running version had not handled at the end."""
    differing: int = 0
    """Compared records with differences."""
    differences: list[Difference] = field(default_factory=list)


class _Pending:
    __slots__ = ("made", "since_s")

    def __init__(self, made: dry_run.DryRunResult) -> None:
        self.made = made
        self.since_s: float | None = None
        """When a difference was first found after the running version had handled the record."""


class Shadow:
    """Runs a `new` version of a function on live records, and compares its outputs with the `running` version's.

    The new version publishes and stores nothing. The running version is in another process.
    """

    def __init__(
        self,
        new: AnyFunction,
        running: AnyFunction,
        process: Process,
        *,
        identifier: str,
        begins: Callable[[], None] = lambda: None,
        differs: Callable[[Difference], None] = lambda difference: None,
    ) -> None:
        """Prepares the comparison of the `new` version of a function with the `running` one.

        `begins` is called once when the comparison starts. `differs` is called for each difference.
        """
        self.group = f"{running.name}.shadow.{identifier}"
        """Its consumer group, for which no offset is ever committed."""
        self.report = Report()
        self._new = new
        self._running = running
        self._process = process
        self._bus = process.require_bus()
        self._begins = begins
        self._differs = differs
        self._pending: dict[Position, _Pending] = {}
        self._emitted: dict[str, dict[str, Any]] = {}
        """Outputs of the running version, by the id of the event that caused them, then by their own id."""
        self._kept = 0
        self._parked: dict[Position, str] = {}

    async def run(self, stopping: asyncio.Event, *, count: int | None = None) -> Report:
        """Runs until `stopping` is set, or `count` records were compared.

        Raises NoMomentError and errors of the bus, and CaptureError if none of the running function's topics exists.
        """
        results = await recording.partitions_of(
            self._bus,
            dict.fromkeys(
                (
                    *recording.output_topics(self._running),
                    *recording.output_topics(self._new),
                    self._running.dead_letter_topic,
                )
            ),
        )
        since_ms = max(0, clocks.now_ms(self._process.clock) - recording.SKEW_MS)
        begins = {tp: await self._bus.offset_at(tp, since_ms) for tp in results}
        sources = await recording.sources_of(self._bus, self._running)
        if not sources:
            raise recording.CaptureError(
                f"none of the topics that {self._running.name} consumes exists yet; start it first"
            )
        committed, rows = await recording.moment(self._bus, self._running, sources)
        rehearsal = dry_run.DryRun(self._new, self._process)
        rehearsal.rows.wrote(recording.state_of(row for row in rows if row.table != timers.TABLE))
        async with (
            self._bus.assign(sources, group=self.group) as records,
            self._bus.assign(results or sources) as outputs,
        ):
            for tp in sources:
                start = (await self._bus.offsets(tp)).start
                await records.seek(tp, max(start, committed.get(tp, 0)))
            for tp, offset in begins.items():
                await outputs.seek(tp, offset)
            self._begins()
            while not stopping.is_set() and not self._is_enough(count):
                if len(self._pending) < PENDING_MAX:
                    await self._take(records, rehearsal)
                else:
                    await self._process.clock.sleep(FETCH_S)
                handled = await self._bus.committed(self._running.name)
                if results:
                    await self._read(outputs, results)
                self._compare(handled, count)
        self.report.waiting = len(self._pending)
        return self.report

    def _is_enough(self, count: int | None) -> bool:
        return count is not None and self.report.compared >= count

    async def _take(self, consumer: Consumer, rehearsal: dry_run.DryRun) -> None:
        size = 1 if self._new.batch is None else self._new.batch.size
        for records in (await consumer.fetch(records_max=500, wait_s=FETCH_S)).values():
            for start in range(0, len(records), size):
                made = await rehearsal.call(records[start : start + size])
                rehearsal.keep(made)
                for each in made:
                    self.report.handled += 1
                    record = each.record
                    self._pending[Position(record.topic, record.partition, record.offset)] = _Pending(each)

    async def _read(self, consumer: Consumer, partitions: Collection[TopicPartition]) -> None:
        """Reads all new records of the output topics."""
        until = {tp: (await self._bus.offsets(tp)).end for tp in partitions}
        while any(consumer.position(tp) < end for tp, end in until.items()):
            for records in (await consumer.fetch(records_max=500, wait_s=FETCH_S)).values():
                for record in records:
                    self._note(record)

    def _note(self, record: Record) -> None:
        if record.topic == self._running.dead_letter_topic:
            letter = dead_letters.read(record)
            if letter.function == self._running.name:
                place = Position(letter.topic, letter.partition, letter.offset)
                self._parked[place] = f"{letter.error_type.rpartition('.')[2]}: {letter.error_message}"
            return
        if not recording.is_output(record, self._running.name):
            return
        attributes = cloudevents.attributes_of(record.headers)
        output = recording.Output(
            topic=record.topic,
            partition=record.partition,
            offset=record.offset,
            timestamp_ms=record.timestamp_ms,
            key=record.key,
            value=record.value,
            headers=list(record.headers),
        )
        emitted = self._emitted.setdefault(attributes.causation_id, {})
        self._kept += attributes.id not in emitted
        emitted[attributes.id] = essence(output, self._process.registry)
        while self._kept > KEPT_MAX:  # of records long before the start of the shadow, oldest first
            self._kept -= len(self._emitted.pop(next(iter(self._emitted))))

    def _compare(self, handled: dict[TopicPartition, int], count: int | None) -> None:
        now_s = self._process.clock.monotonic()
        for place, each in list(self._pending.items()):
            if self._is_enough(count):
                return
            if place.offset >= handled.get(TopicPartition(place.topic, place.partition), 0):
                continue
            found = self._differences(place, each.made)
            if found and each.since_s is None:
                each.since_s = now_s
            if found and each.since_s is not None and now_s - each.since_s < GRACE_S:
                continue
            del self._pending[place]
            self._kept -= len(self._emitted.pop(each.made.event_id, ()))
            self._parked.pop(place, None)
            self.report.compared += 1
            self.report.skipped += each.made.skipped
            self.report.differing += bool(found)
            for difference in found:
                self.report.differences.append(difference)
                self._differs(difference)

    def _differences(self, place: Position, made: dry_run.DryRunResult) -> list[Difference]:
        where = f"{place.topic}:{place.partition}:{place.offset}"
        found = []
        parked = self._parked.get(place)
        if (parked is None) != (made.error is None):
            error = None if made.error is None else f"{type(made.error).__name__}: {made.error}"
            found.append(Difference(where=where, what="error", expected=_some(parked), found=_some(error)))
        missing = list(self._emitted.get(made.event_id, {}).values())
        extra = []
        for output in (essence(record, self._process.registry) for record in made.outputs):
            if output in missing:
                missing.remove(output)
            else:
                extra.append(output)
        # An event that a timer published counts as an output of this version if it would publish the same event.
        fires = [_meaning(timer) for timer in dry_run.of(made).timers if timer["at"] is not None]
        missing = [output for output in missing if _meaning(output) not in fires]
        if missing or extra:
            found.append(Difference(where=where, what="outputs", expected=missing, found=extra))
        return found


def _some(value: str | None) -> list[Any]:
    return [] if value is None else [value]


def _meaning(output: dict[str, Any]) -> bytes:
    return msgspec.json.encode([output.get(name) for name in ("topic", "type", "data")], order="sorted")


def suffix(clock: clocks.Clock) -> str:
    """Returns the default id of a shadow run: the current Unix time in seconds, as hex digits."""
    return f"{int(clock.now()):x}"
