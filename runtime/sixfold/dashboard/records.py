"""Reads the dashboard's data from the bus, within limits: newest records, rates, dead letters and table rows."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import msgspec

from sixfold.bus import reader
from sixfold.bus.base import Header, Record, TopicPartition, TopicSpec
from sixfold.cli import output, schema
from sixfold.dashboard.blocks import Chart, Code, Link, Table, Time, link, shorten
from sixfold.dashboard.panel import View
from sixfold.declaration.functions import AnyFunction
from sixfold.files.lock import FileLock
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold.worker.failures import dead_letters

RECORDS_MAX = 50
PARTITIONS_MAX = 64
"""Maximum number of partitions that one page reads."""
VALUE_CHARS_MAX = 4_000
LETTERS_MAX = 200
"""Maximum number of one function's dead letters that are listed and handled at once."""
CHART_POINTS = 30
CHART_STEP_S = 30
_OFFSETS_MAX = 20_000


def list_partitions(view: View, specs: Mapping[str, TopicSpec], names: Sequence[str]) -> Sequence[TopicPartition]:
    """Returns the first `PARTITIONS_MAX` partitions of those topics in `names` that exist."""
    partitions = [
        TopicPartition(name, index) for name in names if name in specs for index in range(specs[name].partitions)
    ]
    return view.limit(partitions, PARTITIONS_MAX, f"of {len(partitions):,} partitions, with their events and rate,")


async def read_newest(process: Process, partitions: Sequence[TopicPartition], count: int = RECORDS_MAX) -> list[Record]:
    """Returns about the last `count` records, newest first. With many partitions, it reads a few of each."""
    bus = process.require_bus()
    records = list[Record]()
    offsets = dict(zip(partitions, await asyncio.gather(*map(bus.offsets, partitions)), strict=True))
    ends = {
        partition: offset_range.end
        for partition, offset_range in offsets.items()
        if offset_range.end > offset_range.start
    }
    if not ends:
        return []
    share = max(2, min(count, 2 * count // len(ends)))
    async with bus.assign(list(ends)) as consumer:
        for partition, end in ends.items():
            await consumer.seek(partition, max(offsets[partition].start, end - share))
        async for batch in reader.read_to_end(consumer, ends, records_max=2 * count):
            partition = TopicPartition(batch[0].topic, batch[0].partition)
            records += [record for record in batch if record.offset < ends[partition]]
            if batch[-1].offset + 1 >= ends[partition]:
                consumer.pause([partition])  # a busy partition must not delay the others
    return sorted(records, key=lambda record: (-record.timestamp_ms, -record.offset))[:count]


async def record_to_json(process: Process, record: Record) -> dict[str, Any]:
    """Returns a record as `sixfold tail --json` prints it, with a type for people. Encrypted fields stay encrypted."""
    await schema.load_record_schema(process, record)
    event = output.record_to_json(record, process.registry)
    return event | {"type": output.format_type(event)}


def format_code(value: object) -> Code:
    """Formats `value` as JSON for a page of the dashboard. Truncates it after `VALUE_CHARS_MAX` characters."""
    text = msgspec.json.format(msgspec.json.encode(value, enc_hook=repr), indent=0).decode()
    return Code(shorten(text, VALUE_CHARS_MAX))


def format_data(event: Mapping[str, Any]) -> Code:
    """Formats the data of a CloudEvent for a page. Without data, shows the decoding error or "tombstone"."""
    if "data" in event:
        return format_code(event["data"])
    return Code(f"cannot decode: {event['decodeerror']}" if "decodeerror" in event else "tombstone")


def format_key(event: Mapping[str, Any]) -> str:
    """Formats the key of a CloudEvent for a page. It escapes the control characters of a binary key."""
    return output.escape_control(shorten(event.get("partitionkey", "")))


def format_headers(headers: Sequence[Header], summary: str = "") -> Code:
    """Formats a record's headers, one on each line. They are collapsed below `summary`, or else below their number."""
    lines = [
        shorten(f"{name}: {'(no value)' if value is None else value.decode(errors='backslashreplace')}", 500)
        for name, value in headers
    ]
    text = "\n".join(lines) or "No headers."
    count = f"{len(headers)} header{'' if len(headers) == 1 else 's'}"
    return Code(shorten(text, VALUE_CHARS_MAX), f"{summary}, {count}" if summary else count)


def link_to_trace(topic: str, partition: int, offset: int) -> Link:
    """Returns a link to the trace of the record at a position."""
    return link("Trace", "trace", subject=f"{topic}:{partition}:{offset}")


async def build_events_table(process: Process, partitions: Sequence[TopicPartition]) -> Table:
    """Returns a dashboard table with the newest events in `partitions`."""
    return await render_events(process, "Last events", await read_newest(process, partitions), "No events yet.")


async def render_events(process: Process, title: str, records: Sequence[Record], empty: str) -> Table:
    """Returns a dashboard table of `records`, each with its headers and a link to its trace."""
    rows = []
    for record in records:
        event = await record_to_json(process, record)
        rows.append(
            (
                None if record.timestamp_ms < 0 else Time(record.timestamp_ms),
                shorten(event["type"]),
                format_key(event),
                format_data(event),
                format_headers(record.headers),
                f"{record.partition}:{record.offset}",
                link_to_trace(record.topic, record.partition, record.offset),
            )
        )
    return Table(title, ("Time", "Type", "Key", "Data", "Headers", "Offset", "Trace"), rows, empty)


class RateHistory:
    """Computes how many records per second arrived in the past, for the dashboard's charts.

    It asks the bus for the offsets at past times, so no rates need to be stored.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self._offsets: dict[tuple[TopicPartition, int], int] = {}

    async def build_chart(self, partitions: Sequence[TopicPartition]) -> Chart:
        """Returns a chart of the records per second that arrived in `partitions`.

        Each value covers `CHART_STEP_S` seconds. The last one covers the current interval, which is not complete.
        """
        bus = self._process.require_bus()
        now_s = self._process.clock.now()
        last_s = int(now_s - 1) // CHART_STEP_S * CHART_STEP_S  # records of the last second may be on their way
        times_s = range(last_s - CHART_POINTS * CHART_STEP_S, last_s + 1, CHART_STEP_S)
        offsets = {} if len(self._offsets) > _OFFSETS_MAX else self._offsets
        self._offsets = offsets
        totals = []
        for at_s in times_s:
            missing = [partition for partition in partitions if (partition, at_s) not in offsets]
            searches = (bus.offset_at(partition, at_s * 1000, is_exact=False) for partition in missing)
            fetched_offsets = await asyncio.gather(*searches)
            offsets.update(
                {(partition, at_s): offset for partition, offset in zip(missing, fetched_offsets, strict=True)}
            )
            totals.append(sum(offsets[partition, at_s] for partition in partitions))
        rates = [max(0, after - before) / CHART_STEP_S for before, after in itertools.pairwise(totals)]
        end = sum((await reader.end_offsets(bus, partitions)).values())
        rates.append(max(0, end - totals[-1]) / (now_s - last_s))
        return Chart("Events per second", [*times_s[1:], int(now_s)], [round(rate, 2) for rate in rates])


class DeadLetterStore:
    """Gives the dashboard access to the dead letters of functions."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._lock = FileLock(process.data_dir / control.DIRECTORY / "dashboard.lock")

    @contextlib.asynccontextmanager
    async def open(self, function: AnyFunction) -> AsyncIterator[dead_letters.DeadLetters]:
        """Opens the dead letters of `function` under a lock, so that two clicks cannot redrive a dead letter twice."""
        bus = self._process.require_bus()
        clock = self._process.clock
        async with self._lock.hold(clock), dead_letters.DeadLetters(bus, function, clock=clock) as letters:
            yield letters

    async def list_pending(self, function: AnyFunction) -> list[dead_letters.ListedDeadLetter]:
        """Returns the oldest dead letters that were not handled."""
        pending_letters = []
        async with (
            self.open(function) as letters,
            contextlib.aclosing(letters.iter_letters(is_complete=False)) as waiting,
        ):
            async for listed in waiting:
                pending_letters.append(listed)
                if len(pending_letters) == LETTERS_MAX:
                    break
        return pending_letters
