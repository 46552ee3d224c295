"""`python -m bench.event_time.publishers CASE URL DIRECTORY COUNT SECONDS`: publishes the input of one case."""

from __future__ import annotations

import asyncio
import datetime
import itertools
import random
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import uvloop

from bench.event_time import app
from sixfold import Event, publisher
from sixfold.bus import Bus, open_bus, origin

PUBLISHERS = 8
REGIONS = [f"region-{number}" for number in range(6)]
FIRST_DAY_MS = 10_000 * app.DAY_MS
DAYS = 546
BATCH_RECORDS = 2_000


def generate_purchases(count: int) -> Iterator[app.Purchase]:
    """Yields the purchases of `DAYS` days, in the order of their times."""
    rng = random.Random(count)
    for number in range(count):
        at_ms = FIRST_DAY_MS + number * DAYS * app.DAY_MS // count
        customer = f"customer-{rng.randrange(2_000)}"
        yield app.Purchase(customer=customer, region=rng.choice(REGIONS), at_ms=at_ms, cents=rng.randint(1, 10_000))


def generate_pairs(count: int, publisher_number: int) -> Iterator[tuple[Event, ...]]:
    for number in range(publisher_number, count, PUBLISHERS):
        yield app.Reserved(ticket=str(number)), app.Paid(ticket=str(number))


def generate_orders(count: int, publisher_number: int) -> Iterator[tuple[Event, ...]]:
    """Each publisher changes its own customers, so it knows the revision that an order must see."""
    for number in range(publisher_number, count, PUBLISHERS):
        customer = f"customer-{number % (2 * PUBLISHERS)}"
        order = app.Order(order=str(number), customer=customer, revision=number)
        yield app.Customer(customer=customer, revision=number), order


async def publish_live(bus: Bus, case: str, count: int, duration_s: float) -> None:
    """Each publisher waits until an event is stored before it sends the next. Pauses stretch this to `duration_s`."""
    client = publisher.Publisher(bus, source="/bench")
    purchases = ((purchase,) for purchase in generate_purchases(count))

    async def publish_share(number: int) -> None:
        shares = {"pairs": generate_pairs(count, number), "joins": generate_orders(count, number), "windows": purchases}
        for events in shares[case]:
            for event in events:
                await client.publish(event)
            await asyncio.sleep(duration_s * PUBLISHERS / count)

    await asyncio.gather(*(publish_share(number) for number in range(PUBLISHERS)))
    if case == "windows":  # otherwise the last windows would close in two days
        at_ms = FIRST_DAY_MS + (DAYS + 2) * app.DAY_MS
        await client.publish(*(app.Purchase(customer="", region=region, at_ms=at_ms, cents=0) for region in REGIONS))


async def publish_history(bus: Bus, count: int) -> None:
    """Publishes purchases with their own times as origins."""
    client = publisher.Publisher(bus, source="/bench")
    purchases = generate_purchases(count)
    times = origin.HistoryTimes()
    while batch := list(itertools.islice(purchases, BATCH_RECORDS)):
        records = []
        for purchase in batch:
            moment = datetime.datetime.fromtimestamp(purchase.at_ms / 1000, datetime.UTC)
            record = await client.record(purchase)
            header = times.encode_header(moment, record.timestamp_ms or 0)
            records.append(msgspec.structs.replace(record, headers=[*record.headers, header]))
        await client.publish_records(*records)


async def main(case: str, url: str, directory: str, count: str, duration_s: str) -> None:
    async with open_bus(url, data_dir=Path(directory)) as bus:
        if case == "backfill":
            await publish_history(bus, int(count))
        else:
            await publish_live(bus, case, int(count), float(duration_s))
    print("{}")


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
