"""Discards the dead letters whose events a function will read again, so that a redrive does not count them twice."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from sixfold.bus import reader
from sixfold.bus.base import Bus, TopicPartition
from sixfold.bus.offset_metadata import Finished
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import AnyFunction
from sixfold.worker.failures.dead_letters import DeadLetters


class _Original(NamedTuple):
    """Identifies a record. On a mirror, or in a topic that was created again, its offset has another record."""

    offset: int
    timestamp_ms: int


async def discard(bus: Bus, function: AnyFunction, offsets: Mapping[TopicPartition, Finished]) -> None:
    """Marks the waiting letters as handled whose events are unfinished at `offsets`. Repeating it changes nothing.

    A letter stays if its topic no longer has the event. The function must not run. Raises BusError.
    """
    if not offsets:
        return
    with Wait(f"reading the dead letters of {function.name}"):
        async with DeadLetters(bus, function) as letters:
            candidates: dict[TopicPartition, dict[_Original, list[int]]] = {}
            async for listed in letters.iter_letters():
                letter = listed.letter
                partition = TopicPartition(letter.topic, letter.partition)
                if partition in offsets and letter.offset >= offsets[partition].position:
                    originals = candidates.setdefault(partition, {})
                    originals.setdefault(_Original(letter.offset, letter.timestamp_ms), []).append(listed.number)

            numbers = set[int]()
            for partition, originals in candidates.items():
                numbers |= await _select_existing(bus, partition, originals, offsets[partition])
            if numbers:
                await letters.drop(numbers, may_split_batches=True)


async def _select_existing(
    bus: Bus, partition: TopicPartition, originals: Mapping[_Original, list[int]], finished: Finished
) -> set[int]:
    """Returns the numbers of the letters whose original records are in `partition`, and not `finished`."""
    readable = await bus.offsets(partition)
    start = max(readable.start, min(originals).offset)
    end = min(readable.end, max(originals).offset + 1)
    numbers = set[int]()
    async for record in reader.read_range(bus, partition, start, end):
        if not finished.has(record):
            numbers.update(originals.get(_Original(record.offset, record.timestamp_ms), ()))
    return numbers
