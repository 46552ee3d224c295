"""Publishes the input of a job as Sixfold's events, with their times as origins. Prints the prefix of its values."""

from __future__ import annotations

import asyncio
import datetime
import itertools
import tempfile
from pathlib import Path
from typing import Any

import msgspec

from bench.stateful import orders, work
from bench.stateful.events import JOB, Auction, Bid
from sixfold import Publisher
from sixfold.bus import Bus, open_bus, origin
from sixfold_events.formats import avro

BATCH_EVENTS = 2_000


async def publish(bus: Bus) -> None:
    """Has the effect of `publish(bid, origin=…)` for each bid, with many bids in one request."""
    publisher = Publisher(bus, source="/bench")
    await publisher.publish(*(Auction(**auction) for auction in work.list_auctions()))
    times = origin.HistoryTimes()
    bids = work.generate_bids(JOB.event_count)
    while batch := list(itertools.islice(bids, BATCH_EVENTS)):
        records = []
        for bid in batch:
            record = await publisher.record(Bid(**bid))
            assert record.timestamp_ms is not None
            moment = datetime.datetime.fromtimestamp(bid["at_ms"] / 1000, datetime.UTC)
            header = times.encode_header(moment, record.timestamp_ms)
            records.append(msgspec.structs.replace(record, headers=[*record.headers, header]))
        await publisher.publish_records(*records)


async def main() -> None:
    if JOB.event_count:
        with tempfile.TemporaryDirectory() as directory:
            async with open_bus(f"kafka://{JOB.bootstrap}", data_dir=Path(directory)) as bus:
                await publish(bus)
    input_type: Any = orders.Order if JOB.workload in work.ORDERS else Bid
    print(avro.codec(input_type).prefix.hex())


if __name__ == "__main__":
    asyncio.run(main())
