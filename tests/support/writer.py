"""A program that writes until it is killed, and says what was acknowledged: `python -m tests.support.writer DATA_DIR WHAT FIRST`.

WHAT is `publish` (records on a topic), `append` (records of the volume) or `watch` (a group's committed offsets). Each
acknowledgement is one line of JSON on standard output, written at once. What fails ends the program with a traceback.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from sixfold.bus import Bus, NewRecord, TopicSpec, open_bus
from sixfold.catalog import load_catalog
from sixfold_functions.volume.client import VolumeClient

TOPIC = TopicSpec(name="test.written", partitions=6)
GROUP = "volume.tracker"
STREAMS = 3
NUMBERS_PER_STREAM = 1_000_000
"""Each stream has numbers of its own, so that each number is written at most once."""
BATCH_MAX = 20


class Written(msgspec.Struct, frozen=True, tag=True):
    """An acknowledged record."""

    number: int
    partition: int
    """-1 for the volume."""
    place: int
    """Its offset or its LSN."""


class Committed(msgspec.Struct, frozen=True, tag=True):
    """Committed offsets of GROUP as (topic, partition, offset)."""

    offsets: list[tuple[str, int, int]]


def payload(number: int) -> bytes:
    """The bytes for a number."""
    return b"%d." % number * (1 + number % 40)


def report(*lines: Written | Committed) -> None:
    """Report acknowledged records in one write, so that a reader sees at most one incomplete line."""
    data = b"".join(msgspec.json.encode(line) + b"\n" for line in lines)
    assert os.write(1, data) == len(data)


async def publish(bus: Bus, numbers: range) -> None:
    records = [NewRecord(TOPIC.name, payload(number), key=b"%d" % number) for number in numbers]
    positions = await bus.publish(records)
    report(
        *(
            Written(number, position.partition, position.offset)
            for number, position in zip(numbers, positions, strict=True)
        )
    )


async def append(volume: VolumeClient, numbers: range) -> None:
    result = await volume.append([payload(number) for number in numbers])
    report(*(Written(number, -1, result.first_lsn + index) for index, number in enumerate(numbers)))


async def watch(bus: Bus) -> None:
    while True:
        offsets = await bus.committed(GROUP)
        report(Committed([(*partition, offset) for partition, offset in sorted(offsets.items())]))
        await asyncio.sleep(0.02)


async def write_stream(write: Callable[[range], Awaitable[None]], first: int) -> None:
    """Write batches one after the other. Their sizes depend on the first number."""
    rng = random.Random(first)
    while True:
        count = rng.randint(1, BATCH_MAX)
        await write(range(first, first + count))
        first += count


async def main(data_dir: Path, mode: str, first: int) -> None:
    """Write until the process is killed."""
    firsts = [first + number * NUMBERS_PER_STREAM for number in range(STREAMS)]
    async with open_bus(data_dir=data_dir) as bus, asyncio.TaskGroup() as group:
        if mode == "watch":
            await watch(bus)
        elif mode == "publish":
            await bus.create_topics([TOPIC])
            for first_number in firsts:
                group.create_task(write_stream(lambda numbers: publish(bus, numbers), first_number))
        else:
            async with VolumeClient(bus, registry=load_catalog().events_only.registry) as volume:
                await asyncio.gather(
                    *(write_stream(lambda numbers: append(volume, numbers), first_number) for first_number in firsts)
                )


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
