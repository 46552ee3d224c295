"""What is measured: one event type of 200 bytes as Avro, with every CloudEvents header that an emitted event carries."""

from __future__ import annotations

import asyncio
import functools
import itertools
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import msgspec
from aiokafka import AIOKafkaProducer

from bench.runtime.job import KEYS, NOTE, Job
from sixfold import Event
from sixfold.bus import Bus, NewRecord, Record, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.machine.clock import SystemClock
from sixfold.publisher import create_record
from sixfold_events.formats import avro
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry

PARTITIONS = 12
FILL = 10_000
"""Records of one call while a topic is filled."""
REVEAL_TIMEOUT_S = 300


class Reading(Event, type="reading.taken", topic="bench.readings", key="sensor"):
    """A sensor's reading; 200 bytes as Avro."""

    sensor: str
    number: int
    value: float
    note: str


class SecondReading(Event, type="reading.second", topic="bench.second", key="sensor"):
    """A reading in the second topic of a function with two topics; as large."""

    sensor: str
    number: int
    value: float
    note: str


class Transformed(Event, type="reading.transformed", topic="bench.transformed", key="sensor"):
    """What a function that transforms makes of a reading; as large."""

    sensor: str
    number: int
    value: float
    note: str


CODEC = avro.codec(Reading)
REGISTRY = TypeRegistry([Reading, SecondReading, Transformed])


def set_topics(topic: str, output: str = Transformed.__event__.topic) -> None:
    """From now on this process publishes and takes readings by `topic`, and emits by `output`: each run has its own."""
    Reading.__event__ = Reading.__event__._replace(topic=topic)
    SecondReading.__event__ = SecondReading.__event__._replace(topic=second_topic(topic))
    Transformed.__event__ = Transformed.__event__._replace(topic=output)


def second_topic(topic: str) -> str:
    """The topic that a function with two topics reads beside `topic`."""
    return f"{topic}.second"


def output_topic(job: Job) -> str:
    """The topic that a transforming job fills."""
    return f"{job.group}.output"


def decode_transformed(record: Record) -> Transformed:
    """The event in a record of such a topic."""
    event = REGISTRY.decode_as(Transformed, record.value)
    assert isinstance(event, Transformed)
    return event


def reading(number: int, keys: int = KEYS, value: float | None = None) -> Reading:
    """The `number`-th reading; its key is one of `keys`, in turn."""
    return Reading(
        sensor=f"sensor-{number % keys:04}",
        number=number,
        value=number / 7 if value is None else value,
        note=NOTE,
    )


@functools.cache
def list_balanced_sensors() -> list[str]:
    """`KEYS` names. Kafka's partitioner puts the one at index N into partition N modulo `PARTITIONS`."""
    names = (f"sensor-{number:04}" for number in itertools.count())
    return [
        next(name for name in names if select_partition(name.encode(), PARTITIONS) == index % PARTITIONS)
        for index in range(KEYS)
    ]


def balanced_reading(number: int) -> Reading:
    """As `reading`, with the keys of `list_balanced_sensors`."""
    return msgspec.structs.replace(reading(number), sensor=list_balanced_sensors()[number % KEYS])


def place_reading(number: int, keys: int, partitions: int = PARTITIONS) -> tuple[Reading, int]:
    """Returns a reading and its partition. A function with state needs each event in the partition of its key."""
    if keys == KEYS:
        return balanced_reading(number), number % keys % partitions
    event = reading(number, keys)
    return event, select_partition(event.sensor.encode(), partitions)


def records(
    topic: str, numbers: range, *, keys: int = KEYS, partitions: int = PARTITIONS, plain_json: bool = False
) -> list[NewRecord]:
    """Readings as records with all headers, or as JSON with none.

    A key is always in one partition. With the usual number of keys, partitions are equally full.
    """
    now_ms = time.time_ns() // 1_000_000
    new_records = []
    for number in numbers:
        if plain_json:
            event = reading(number, keys)
            partition = number % keys % partitions
            text = msgspec.json.encode(event)
            new_records.append(NewRecord(topic=topic, value=text, key=event.sensor.encode(), partition=partition))
            continue
        attributes = cloudevents.Attributes(
            id=f"{number:032x}",
            type=Reading.__event__.type,
            source="/functions/bench.source",
            time_ms=now_ms,
            correlation_id=f"{number // 3:032x}",
            causation_id=f"{number // 2:032x}",
            traceparent=f"00-{number:032x}-{number:016x}-01",
        )
        event, partition = place_reading(number, keys, partitions)
        message = cloudevents.encode(event, attributes)
        new_records.append(
            NewRecord(
                topic=topic,
                value=message.value,
                key=message.key,
                headers=message.headers,
                partition=partition,
            )
        )
    return new_records


async def fill(
    bus: Bus,
    topic: str,
    numbers: range,
    *,
    keys: int = KEYS,
    partitions: int = PARTITIONS,
    create: bool = True,
    plain_json: bool = False,
) -> None:
    """Publish readings to `topic`, made first unless `create` is off."""
    if create:
        await bus.create_topics([TopicSpec(name=topic, partitions=partitions)])
    for start in range(0, len(numbers), FILL):
        # One call after the other: two on the way would mix the order of a key.
        part = numbers[start : start + FILL]
        await bus.publish(records(topic, part, keys=keys, partitions=partitions, plain_json=plain_json))


async def fill_two_topics(bus: Bus, topic: str, count: int) -> None:
    """Creates `topic` and its second topic. The readings of each partition number alternate between them."""
    await bus.create_topics([TopicSpec(name=name, partitions=PARTITIONS) for name in (topic, second_topic(topic))])
    clock = SystemClock()
    for start in range(0, count, FILL):
        new_records = []
        for number in range(start, min(start + FILL, count)):
            is_second = number // PARTITIONS % 2
            event = SecondReading(**msgspec.structs.asdict(reading(number))) if is_second else reading(number)
            name = second_topic(topic) if is_second else topic
            new_records.append(
                create_record(event, source="/bench", clock=clock, topic=name, partition=number % PARTITIONS)
            )
        await bus.publish(new_records)


@asynccontextmanager
async def open_transaction(bootstrap: str, new_records: Sequence[NewRecord]) -> AsyncIterator[None]:
    """Records that lie in their topics and that our consumers see at once when the block ends.

    They are one open transaction: thus processes can start and join before anything is measured, and no producer
    takes part in the measurement.
    """
    producer = AIOKafkaProducer(
        bootstrap_servers=bootstrap,
        transactional_id=f"bench-{time.monotonic_ns()}",
        transaction_timeout_ms=REVEAL_TIMEOUT_S * 1000,
        max_batch_size=256 * 1024,
    )
    await producer.start()
    try:
        await producer.begin_transaction()
        sent = [
            await producer.send(record.topic, record.value, record.key, record.partition, headers=list(record.headers))
            for record in new_records
        ]
        await asyncio.gather(*sent)
        yield
        await producer.commit_transaction()
    finally:
        await producer.stop()
