"""`python -m tests.framework.kafka.pair_publisher URL DIRECTORY`: eight tasks publish pairs of events to two topics."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from sixfold import Event, Publisher
from sixfold.bus import open_bus

PAIRS = 2_000
TASKS = 8


class First(Event, topic="pairs.first", key="number"):
    number: int


class Second(Event, topic="pairs.second", key="number"):
    number: int


async def publish_pairs(publisher: Publisher, numbers: range) -> None:
    for number in numbers:
        await publisher.publish(First(number=number))
        await publisher.publish(Second(number=number))


async def main(url: str, directory: str) -> None:
    async with open_bus(url, data_dir=Path(directory)) as bus:
        publisher = Publisher(bus, source="/test")
        await asyncio.gather(*(publish_pairs(publisher, range(first, PAIRS, TASKS)) for first in range(TASKS)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
