"""Fixes what `start="latest"` means: the ends of the topics at the user's command, and not when a worker joins."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

import msgspec
import structlog

from sixfold.bus import offset_metadata
from sixfold.bus.base import LATEST, Bus, TopicPartition
from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import AnyFunction
from sixfold.files import private_files
from sixfold.machine import times
from sixfold.state import journal

StartOffsets = tuple[tuple[TopicPartition, int], ...]
"""The first offset to read in each partition. A partition that is not named is read from its beginning."""
CLOCK_SKEW_MS = 5_000
"""A record whose timestamp is further in the future can have any age."""


def list_patterns(function: AnyFunction) -> tuple[str, ...]:
    """Returns the topics and patterns whose existing events `function` skips; none unless it has `start="latest"`."""
    if function.start.at != LATEST.at:
        return ()
    from_beginning = (function.by_key_topic, *function.earliest_topics)
    return (*(topic for topic in function.topics if topic not in from_beginning), *function.topic_patterns)


async def read_ends(bus: Bus, patterns: Collection[str]) -> StartOffsets:
    """Returns the current ends of the topics that match `patterns`. Raises BusError."""
    counts = await bus.count_partitions(None if any(map(topic_patterns.has_wildcard, patterns)) else sorted(patterns))
    partitions = [
        TopicPartition(topic, number)
        for topic, count in sorted(counts.items())
        if topic_patterns.is_match(topic, *patterns)
        for number in range(count)
    ]
    ranges = await bus.written_offsets(partitions) if partitions else {}
    return tuple((partition, ranges[partition].end) for partition in partitions)


async def commit_ends(bus: Bus, group: str, patterns: Collection[str]) -> None:
    """Makes a group without members start at the current ends. Offsets that it has stay. Raises BusError."""
    committed = await bus.committed(group)
    missing = {partition: end for partition, end in await read_ends(bus, patterns) if partition not in committed}
    if missing and not await bus.list_members(group):
        await bus.reset_offsets(group, missing)


async def read_first_counts(bus: Bus, function: AnyFunction) -> dict[str, int]:
    """Returns the number of partitions that each topic had when `function` first read it. Raises BusError."""
    counts = {}
    for partition, text in (await bus.committed_metadata(function.name)).items():
        if count := offset_metadata.decode_time(offset_metadata.PARTITIONS_PREFIX, text):
            counts[partition.topic] = count
    return counts


async def save(bus: Bus, data_dir: Path, functions: Iterable[AnyFunction], elapsed_ms: range = range(0)) -> None:
    """Stores the ends for `functions`, before a supervisor starts each in its own process. Raises BusError.

    `elapsed_ms` has the Unix times from the user's command until now. The topics are known only after the import of the
    user's code, so the records from that period are found by their timestamps. A backdated record looks like an older
    one, so a warning names the offsets below which a new function skips records.
    """
    for function in key_by.expand(functions):
        if patterns := list_patterns(function):
            ends = await read_ends(bus, patterns)
            committed = await bus.committed(function.name)
            first_counts = await read_first_counts(bus, function)
            # A partition that was added since the function's first start is read from its beginning.
            added = {tp for tp, _ in ends if tp.partition >= first_counts.get(tp.topic, math.inf)}
            searches = [
                _find_start(bus, tp, end, elapsed_ms) for tp, end in ends if tp not in committed and tp not in added
            ]
            new_starts = dict(await asyncio.gather(*searches))
            if elapsed_ms and any(new_starts.values()):
                _log_skipped(function, new_starts, elapsed_ms.start)
            starts = [(partition, new_starts.get(partition, end)) for partition, end in ends]
            path = _get_path(data_dir, function)
            private_files.make_directory(path.parent)
            private_files.replace(path, msgspec.msgpack.encode(starts))


def _log_skipped(function: AnyFunction, starts: Mapping[TopicPartition, int], started_ms: int) -> None:
    structlog.get_logger().warning(
        'with start="latest", a new function skips the records before these offsets; that includes records with a '
        "timestamp before this command that arrived during its import; `sixfold rewind` goes back",
        action="start.skipped",
        function=function.name,
        command_time=times.format_time(started_ms),
        offsets=" ".join(f"{tp.topic}:{tp.partition}:{offset}" for tp, offset in starts.items() if offset),
    )


async def _find_start(bus: Bus, partition: TopicPartition, end: int, elapsed_ms: range) -> tuple[TopicPartition, int]:
    if not end or not elapsed_ms:
        return partition, end
    stable_end = (await bus.offsets(partition)).end  # a search by time does not look into open transactions
    first = await bus.offset_at(partition, elapsed_ms.start)
    if first >= end:
        return partition, end
    if first < stable_end <= await bus.offset_at(partition, elapsed_ms.stop + CLOCK_SKEW_MS):
        return partition, first
    structlog.get_logger().warning(
        'a partition has timestamps in the future or an open transaction; for a new function, start="latest" there '
        "means now, and not the start of this command",
        action="start.uncertain",
        topic=partition.topic,
        partition=partition.partition,
        offset=end,
    )
    return partition, end


def load(data_dir: Path, function: AnyFunction) -> StartOffsets | None:
    """Returns what the supervisor has saved for `function`; None if it has saved nothing."""
    try:
        return msgspec.msgpack.decode(_get_path(data_dir, function).read_bytes(), type=StartOffsets)
    except FileNotFoundError:
        return None


def _get_path(data_dir: Path, function: AnyFunction) -> Path:
    return data_dir / journal.DIRECTORY / f"{function.name}.start-offsets"
