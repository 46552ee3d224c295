"""The floor: a plain aiokafka loop that reads and writes Sixfold's records.

It decodes and encodes Avro with fastavro, writes the same headers with derived ids, and keeps its state in dicts. After
each fetch it stores results, changed rows and offsets, in this order. It has no retries, deduplication, local store or
restore. Its windows close by each partition's own time, so `rekey` keeps all of them open until the end. A session
closes at the next bid of its key.
"""

import asyncio
import functools
import hashlib
import io
import time

import fastavro
import msgspec
import uvloop
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.partitioner import murmur2

from bench.stateful import schemas, work

JOB = work.read_job()
BIDS = JOB.bids
OUTPUT = JOB.output
BY_KEY = JOB.bare_by_key
CHANGELOG = JOB.bare_changelog
SELLERS = {auction["auction"]: auction["seller"] for auction in work.list_auctions()}
STEP_MS = work.STEP_MS if JOB.workload == "hopping" else work.SIZE_MS

unsent_records = {}
changed_rows = {}
totals = {}
windows = {}
sessions = {}
ended_keys = set()


@functools.lru_cache(4096)
def compute_partition(key):
    return (murmur2(key) & 0x7FFFFFFF) % work.PARTITIONS


@functools.lru_cache(4)
def format_second(second):
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second)).encode()


def emit(cause, key, at_ms, value, note=""):
    buffer = io.BytesIO()
    buffer.write(b"\0\0\0\0\1")
    fastavro.schemaless_writer(buffer, schemas.RESULT, {"key": key, "at_ms": at_ms, "value": value, "note": note})
    second, microsecond = divmod(time.time_ns() // 1000, 1_000_000)
    headers = [
        ("ce_specversion", b"1.0"),
        ("ce_id", hashlib.blake2b(cause, digest_size=16).hexdigest().encode()),
        ("ce_type", b"result"),
        ("ce_source", b"/functions/bare"),
        ("ce_time", b"%b.%06dZ" % (format_second(second), microsecond)),
        ("content-type", b"application/avro"),
        ("ce_correlationid", cause),
        ("ce_causationid", cause),
    ]
    key = key.encode()
    unsent_records.setdefault((OUTPUT, compute_partition(key)), []).append((key, buffer.getvalue(), headers))


def add_to_windows(partition, key, at_ms, price):
    open_windows = windows.setdefault(partition, {})
    for start_ms in range(at_ms - at_ms % STEP_MS, at_ms - work.SIZE_MS, -STEP_MS):
        sums = open_windows.setdefault(start_ms, {})
        changed_rows[partition, f"{key}/{start_ms}"] = sums[key] = sums.get(key, 0) + price


def close_windows(partition, at_ms):
    open_windows = windows[partition]
    while open_windows and (start_ms := min(open_windows)) + work.SIZE_MS + work.GRACE_MS <= at_ms:
        for key, total in open_windows.pop(start_ms).items():
            changed_rows[partition, f"{key}/{start_ms}"] = None
            emit(f"{key}/{start_ms}".encode(), key, start_ms, total)


def add_to_session(partition, key, at_ms, price):
    start_ms, last_ms, total = sessions.get(key, (at_ms, at_ms, 0))
    if at_ms - last_ms >= work.GAP_MS:
        emit(f"{key}/{start_ms}".encode(), key, start_ms, total)
        start_ms = at_ms
        total = 0
    changed_rows[partition, key] = sessions[key] = (start_ms, at_ms, total + price)


def sum_by_bidder(record, bid):
    if record.topic == BIDS:
        bidder = bid["bidder"].encode()
        copies = unsent_records.setdefault((BY_KEY, compute_partition(bidder)), [])
        copies.append((bidder, record.value, list(record.headers)))
        return
    add_to_windows(record.partition, bid["bidder"], bid["at_ms"], bid["price"])
    if bid["at_ms"] == work.END_MS:
        ended_keys.add(bid["auction"])
        if len(ended_keys) == work.KEYS:
            for partition in windows:
                close_windows(partition, work.END_MS)


def handle(record):
    bid = fastavro.schemaless_reader(io.BytesIO(record.value[schemas.PREFIX_BYTES :]), schemas.BID, None)
    key = bid["auction"]
    at_ms = bid["at_ms"]
    price = bid["price"]
    cause = dict(record.headers)["ce_id"]
    match JOB.workload:
        case "map":
            emit(cause, key, at_ms, price * 908 // 1000, bid["bidder"])
        case "total" | "total-eos":
            changed_rows[record.partition, key] = totals[key] = totals.get(key, 0) + price
            emit(cause, key, at_ms, totals[key])
        case "join":
            emit(cause, key, at_ms, price, SELLERS[key])
        case "session":
            add_to_session(record.partition, key, at_ms, price)
        case "rekey":
            sum_by_bidder(record, bid)
        case _:
            add_to_windows(record.partition, key, at_ms, price)
            close_windows(record.partition, at_ms)


async def flush(producer):
    deliveries = []
    for (topic, partition), records in unsent_records.items():
        batch = producer.create_batch()
        for key, value, headers in records:
            if batch.append(key=key, value=value, timestamp=None, headers=headers) is None:
                deliveries.append(await producer.send_batch(batch, topic, partition=partition))
                batch = producer.create_batch()
                batch.append(key=key, value=value, timestamp=None, headers=headers)
        deliveries.append(await producer.send_batch(batch, topic, partition=partition))
    unsent_records.clear()
    await asyncio.gather(*deliveries)


async def store(producer):
    await flush(producer)
    for (partition, key), value in changed_rows.items():
        row = None if value is None else msgspec.msgpack.encode(value)
        unsent_records.setdefault((CHANGELOG, partition), []).append((key.encode(), row, []))
    changed_rows.clear()
    await flush(producer)


async def main():
    is_atomic = JOB.workload == "total-eos"
    consumer = AIOKafkaConsumer(
        *([BIDS, BY_KEY] if JOB.workload == "rekey" else [BIDS]),
        bootstrap_servers=JOB.bootstrap,
        group_id=JOB.group,
        auto_offset_reset="earliest",
        enable_auto_commit=False,
    )
    producer = AIOKafkaProducer(
        bootstrap_servers=JOB.bootstrap,
        enable_idempotence=True,
        max_batch_size=500_000,
        transactional_id=JOB.group if is_atomic else None,
    )
    async with consumer, producer:
        print(work.READY, flush=True)
        while True:
            offsets = {}
            for partition, records in (await consumer.getmany(timeout_ms=500, max_records=2000)).items():
                for record in records:
                    handle(record)
                offsets[partition] = records[-1].offset + 1
            if offsets and is_atomic:
                async with producer.transaction():
                    await store(producer)
                    await producer.send_offsets_to_transaction(offsets, JOB.group)
            elif offsets:
                await store(producer)
                await consumer.commit(offsets)


if __name__ == "__main__":
    uvloop.run(main())
