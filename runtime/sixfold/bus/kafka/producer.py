"""Publishes to Kafka: selects partitions, checks sizes, fills batches, retries deliveries."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from aiokafka import AIOKafkaProducer
from aiokafka import errors as kafka

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import partitioner, validation
from sixfold.bus.base import (
    BusError,
    BusUnavailableError,
    Header,
    NewRecord,
    PartialWriteError,
    Position,
    RecordTooLargeError,
    UnknownTopicError,
)
from sixfold.bus.kafka import admin, aiokafka_internals, auth, connection, topic_config
from sixfold.bus.kafka.settings import KafkaSettings
from sixfold.bus.kafka.state import changelog
from sixfold.single_flight import SingleFlightLock

# Delivery timeouts. aiokafka would try forever to reach a missing broker or topic.

CHECK_INTERVAL_S = 2.0
"""Interval at which a waiting delivery is checked."""


class DeliveryTimeouts:
    """Ends the wait for a record's delivery with an error if the wait times out or the record's topic is deleted.

    aiokafka alone would wait forever. A background task checks regularly, but only while a record waits.
    """

    def __init__(self, clock: clocks.Clock, check: Callable[[str, float], Awaitable[None]]) -> None:
        self._clock = clock
        self._check = check
        self._waiting: dict[asyncio.Future[Any], tuple[str, float]] = {}
        self._task: asyncio.Task[None] | None = None

    async def wait(self, future: asyncio.Future[Any], topic: str) -> Any:
        """Waits for `future`, the delivery of a record to `topic`, and returns its result.

        During the wait, the check function that was given to the constructor is called every `CHECK_INTERVAL_S`
        seconds, with the topic and the time waited. If the check raises an error, this method raises it too.
        """
        if not future.done():
            self._waiting[future] = (topic, self._clock.monotonic())
            if self._task is None:
                self._task = asyncio.create_task(self._watch(), name="overdue deliveries")
            try:
                return await future
            finally:
                del self._waiting[future]
        return future.result()

    async def close(self) -> None:
        """Stops the background task that looks for overdue deliveries."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait({task})

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if not self._waiting:
                self._task = None
                return
            now_s = self._clock.monotonic()
            overdue: dict[str, list[tuple[asyncio.Future[Any], float]]] = {}
            for future, (topic, since_s) in self._waiting.items():
                if now_s - since_s >= CHECK_INTERVAL_S:
                    overdue.setdefault(topic, []).append((future, now_s - since_s))
            for topic, futures in overdue.items():
                try:
                    await self._check(topic, max(waited_s for _, waited_s in futures))
                except BusError as error:
                    for future, _ in futures:
                        if not future.done():  # aiokafka ignores a future that is done
                            future.set_exception(error)


# Creating and closing aiokafka's producers.

STOP_TIMEOUT_S = 5.0
"""How long a closing producer may take to flush."""
REQUEST_BYTES_MAX = 100_000_000
"""Brokers reject larger requests (`socket.request.max.bytes`). The topic's own limit is checked before."""


def create_producer(
    bootstrap: str,
    settings: KafkaSettings,
    *,
    batch_bytes: int,
    transactional_id: str | None = None,
) -> Any:
    """Creates an idempotent producer, which must be started. Its retries never store a record twice."""
    options: dict[str, Any] = auth.build_options(settings)
    if transactional_id is not None:
        options["transactional_id"] = transactional_id
        options["transaction_timeout_ms"] = int(settings.transaction_timeout_s * 1000)
    producer = AIOKafkaProducer(
        bootstrap_servers=bootstrap,
        acks="all",
        enable_idempotence=True,
        linger_ms=settings.linger_ms,
        max_batch_size=batch_bytes,
        compression_type=settings.compression,
        max_request_size=REQUEST_BYTES_MAX,
        request_timeout_ms=int(settings.request_timeout_s * 1000),
        retry_backoff_ms=settings.transaction_backoff_ms if transactional_id else settings.retry_backoff_ms,
        **options,
    )
    aiokafka_internals.set_leader_timeout(producer, settings.publish_timeout_s)
    return producer


async def stop(producer: Any, timeout_s: float = STOP_TIMEOUT_S) -> None:
    """Flushes and closes the producer.

    Undelivered records are dropped; their publishers have already got an error.
    """
    await connection.run_shielded(_stop(producer, timeout_s))


async def _stop(producer: Any, timeout_s: float) -> None:
    if await connection.stop(producer.stop(), producer, timeout_s):
        return
    with contextlib.suppress(Exception):
        await connection.stop(aiokafka_internals.abort_producer(producer), producer, timeout_s)


BATCHED_RECORDS_MIN = 8
"""From this number of records per partition on, a publish builds its own batches, without a future per record."""
FRAME_BYTES = 32
"""Upper bound of the bytes that a batch adds to a record, and to each of its headers."""
KEYS_CACHED = 65_536
"""Number of cached key hashes. In Python, murmur2 takes as long as the rest of a small publish."""


async def send(producer: Any, record: NewRecord, partition: int, now_ms: int) -> asyncio.Future[Any]:
    """Hands one record to the producer, which batches it with others. The future is done when Kafka has stored it."""
    aiokafka_internals.track_topic(producer, record.topic)
    timestamp_ms = now_ms if record.timestamp_ms is None else record.timestamp_ms
    future: asyncio.Future[Any] = await producer.send(
        record.topic, record.value, record.key, partition, timestamp_ms, list(record.headers)
    )
    return future


async def append(producer: Any, records: Sequence[tuple[NewRecord, int]], now_ms: int) -> list[Position]:
    """Writes records to Kafka and returns their positions. `records` has pairs of (record, partition number).

    Records of the same partition keep their order.
    """
    by_partition: dict[tuple[str, int], list[int]] = {}
    for index, (record, partition) in enumerate(records):
        by_partition.setdefault((record.topic, partition), []).append(index)
    positions: list[Position | None] = [None] * len(records)
    waits = []
    for (topic, partition), indexes in by_partition.items():
        use_batches = len(indexes) >= BATCHED_RECORDS_MIN or any(_is_bare(records[i][0]) for i in indexes)
        work = _append_batches if use_batches else _append_individually
        waits.append(work(producer, topic, partition, [(i, records[i][0]) for i in indexes], positions, now_ms))
    if len(waits) == 1:
        await waits[0]
    else:
        results = await asyncio.gather(*waits, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result
    return positions  # type: ignore[return-value]  # every place is filled, or an error was raised


async def append_rows(producer: Any, write: changelog.ChangelogWrite, now_ms: int) -> int:
    """Appends the table rows in `write` to one partition of a changelog topic. Returns the offset of the last row."""
    topic, partition = write.log
    aiokafka_internals.track_topic(producer, topic)
    headers, no_headers, carrier = list(write.headers), list[Header](), write.carrier
    rows, offset = write.rows, -1
    while rows:
        builder = producer.create_batch()
        append_record = aiokafka_internals.get_record_appender(builder)
        count = 0
        for key, value in rows.items():
            if append_record(count, now_ms, key, value, headers if key is carrier else no_headers) is None:
                break
            count += 1
        aiokafka_internals.close_batch(builder, count)
        record_metadata = await (await producer.send_batch(builder, topic, partition=partition))
        offset = record_metadata.offset + count - 1
        rows = dict(itertools.islice(rows.items(), count, None))
    return int(offset)


async def _append_individually(
    producer: Any,
    topic: str,
    partition: int,
    records: Sequence[tuple[int, NewRecord]],
    positions: list[Position | None],
    now_ms: int,
) -> None:
    """Stores records of one partition one by one, so that the producer batches them with those of other tasks.

    Best for a few records. Writes the position of each record into `positions`, at the record's index.
    """
    sent = [(index, await send(producer, record, partition, now_ms)) for index, record in records]
    try:
        for index, future in sent:
            positions[index] = Position(topic, partition, (await future).offset)
    except BaseException:
        for _, future in sent:
            future.add_done_callback(_retrieve_exception)
        raise


async def _append_batches(
    producer: Any,
    topic: str,
    partition: int,
    records: Sequence[tuple[int, NewRecord]],
    positions: list[Position | None],
    now_ms: int,
) -> None:
    """Writes records to one partition in batches of their own. For many records, this is faster than single sends.

    Each item of `records` is (index, record). The position of the stored record is put into `positions[index]`.
    """
    aiokafka_internals.track_topic(producer, topic)
    start = 0
    while start < len(records):
        builder = producer.create_batch()
        append_record = aiokafka_internals.get_record_appender(builder)
        count = 0
        for _, record in itertools.islice(records, start, None):
            timestamp_ms = now_ms if record.timestamp_ms is None else record.timestamp_ms
            if append_record(count, timestamp_ms, record.key, record.value, list(record.headers)) is None:
                break
            count += 1
        aiokafka_internals.close_batch(builder, count)
        end = start + count
        record_metadata = await (await producer.send_batch(builder, topic, partition=partition))
        for index in range(start, end):
            positions[records[index][0]] = Position(topic, partition, record_metadata.offset + index - start)
        start = end


def _is_bare(record: NewRecord) -> bool:
    """Whether the record has neither key nor value. aiokafka sends such a record only in a batch built by Sixfold."""
    return record.value is None and record.key is None


def _retrieve_exception(future: asyncio.Future[Any]) -> None:
    """Retrieves a future's exception, so that asyncio does not warn that it was never retrieved."""
    if not future.cancelled():
        future.exception()


class KafkaProducer:
    """Publishes records to Kafka: checks them, selects their partitions, and waits until they are stored."""

    def __init__(self, servers: str, clock: clocks.Clock, settings: KafkaSettings, admin: admin.TopicAdmin) -> None:
        self._bootstrap = servers
        self._clock = clock
        self._settings = settings
        self._admin = admin
        self._producers: dict[int, Any] = {}
        self._start_lock = SingleFlightLock()
        self._retiring: set[asyncio.Task[None]] = set()
        self._round_robin: dict[str, int] = {}
        self._delivery_timeouts = DeliveryTimeouts(clock, self._check)
        self._closed = False
        self._partition_for = functools.lru_cache(KEYS_CACHED)(partitioner.select_partition)

    async def close(self) -> None:
        """Flushes and closes the producers."""
        self._closed = True
        producers, self._producers = list(self._producers.values()), {}
        await asyncio.gather(*(stop(producer) for producer in producers), *self._retiring)
        await self._delivery_timeouts.close()

    async def refresh(self) -> None:
        """Refreshes the metadata of the producers, because a topic has more partitions."""
        for producer in self._producers.values():
            await producer.client.force_metadata_update()

    async def assign_partitions(self, records: Sequence[NewRecord]) -> list[tuple[NewRecord, int]]:
        """Returns each record with its target partition. Stores nothing; raises an error for an invalid record."""
        names = {record.topic for record in records}
        if len(names) > 1:
            await self._admin.confirm(names)
        assigned = []
        for record in records:
            topic = self._admin.get_cached(record.topic) or await self._admin.find(record.topic)
            if record.partition is not None and record.partition >= topic.partitions:
                topic = await self._admin.refresh(record.topic)  # it may have more partitions meanwhile
                await self.refresh()
            size = validation.compute_size_bytes(record.key, record.value, record.headers)
            if size > topic.record_bytes_max:
                topic = await self._admin.refresh(record.topic)  # its limit may have been raised meanwhile
            if size > topic.record_bytes_max:
                raise RecordTooLargeError(
                    f"a record for topic {record.topic!r} has {size} bytes, the topic allows "
                    f"{topic.record_bytes_max}; make it smaller, or raise the topic's record_bytes_max"
                )
            if record.key is None and topic.compacted:
                raise validation.missing_key_error(record.topic)
            assigned.append((record, self._select_partition(record, topic.partitions)))
        return assigned

    def split(self, assigned: Sequence[tuple[NewRecord, int]]) -> list[Sequence[tuple[NewRecord, int]]]:
        """Splits the result of `assign_partitions` into groups that a transaction appends one after another.

        A transaction's producer builds large batches, and a broker applies a topic's size limit to the whole batch. So
        a group has at most `small_batch_bytes`, or one record, for topics with a small limit.
        """
        small = set(filter(self._is_small, {record.topic for record, _ in assigned}))
        groups, start, total = [], 0, 0
        for index, (record, _) in enumerate(assigned if small else ()):
            if record.topic in small:
                size = validation.compute_size_bytes(record.key, record.value, record.headers)
                size += FRAME_BYTES * (1 + len(record.headers))
                if total and total + size > self._settings.small_batch_bytes:
                    groups.append(assigned[start:index])
                    start, total = index, 0
                total += size
        return [*groups, assigned[start:]] if assigned else []

    def _select_partition(self, record: NewRecord, partitions: int) -> int:
        if record.partition is not None:
            if not 0 <= record.partition < partitions:
                raise validation.unknown_partition_error(record.topic, record.partition, partitions)
            return record.partition
        if record.key is not None:
            return self._partition_for(record.key, partitions)
        counter = self._round_robin.get(record.topic, os.getpid())  # processes start with different partitions
        self._round_robin[record.topic] = counter + 1
        return counter % partitions

    async def publish(self, records: Sequence[NewRecord]) -> list[Position]:
        """Stores records durably, in the given order within each partition. Returns the position of each record."""
        if not records:
            return []
        if self._closed:
            raise errors.UsageError("the bus is not open while publishing; use it inside `async with`")
        assigned = await self.assign_partitions(records)
        try:
            return await self._send(assigned)
        except (UnknownTopicError, RecordTooLargeError) as error:
            names = {record.topic for record in records}
            for name in names:
                self._admin.forget(name)
            # If all records were for one deleted topic, nothing is stored. Otherwise, other records of the call may be
            # stored.
            if len(names) > 1 or (isinstance(error, RecordTooLargeError) and len(records) > 1):
                raise PartialWriteError(
                    f"only some of the {len(records)} records for {', '.join(sorted(names))} may have been "
                    f"stored: {error}"
                ) from error
            raise

    async def _send(self, assigned: Sequence[tuple[NewRecord, int]]) -> list[Position]:
        now_ms = clocks.now_ms(self._clock)
        small: list[tuple[int, tuple[NewRecord, int]]] = []
        large: list[tuple[int, tuple[NewRecord, int]]] = []
        for index, pair in enumerate(assigned):
            (small if self._is_small(pair[0].topic) else large).append((index, pair))
        if not small:
            return await self._deliver_by(self._settings.batch_bytes, assigned, now_ms)
        positions: dict[int, Position] = {}
        for subset, batch_bytes in ((large, self._settings.batch_bytes), (small, self._settings.small_batch_bytes)):
            if subset:
                stored = await self._deliver_by(batch_bytes, [pair for _, pair in subset], now_ms)
                positions.update(zip((index for index, _ in subset), stored, strict=True))
        return [positions[index] for index in range(len(assigned))]

    def _is_small(self, topic: str) -> bool:
        cached_topic = self._admin.get_cached(topic)
        return (
            cached_topic is not None
            and cached_topic.record_bytes_max + topic_config.RECORD_OVERHEAD_BYTES < self._settings.batch_bytes
        )

    async def _get_producer(self, batch_bytes: int) -> Any:
        producer = self._producers.get(batch_bytes)
        if producer is not None and not aiokafka_internals.has_sender_stopped(producer):
            return producer
        async with self._start_lock:
            broken = self._producers.get(batch_bytes)
            if broken is not None and aiokafka_internals.has_sender_stopped(broken):
                del self._producers[batch_bytes]
                await stop(broken)
            if batch_bytes not in self._producers:
                bootstrap_servers = await connection.find_reachable_brokers(
                    self._bootstrap, self._settings.connect_timeout_s
                )
                producer = create_producer(bootstrap_servers, self._settings, batch_bytes=batch_bytes)
                try:
                    with connection.translate_errors(self._bootstrap, "opening a producer"):
                        await connection.start(producer, self._settings.request_timeout_s)
                except BaseException:
                    await stop(producer)
                    raise
                self._producers[batch_bytes] = producer
            return self._producers[batch_bytes]

    async def _deliver_by(
        self, batch_bytes: int, assigned: Sequence[tuple[NewRecord, int]], now_ms: int
    ) -> list[Position]:
        producer = await self._get_producer(batch_bytes)
        try:
            return await self._deliver(producer, assigned, now_ms)
        except BusUnavailableError as error:
            if not isinstance(error.__cause__, kafka.OutOfOrderSequenceNumber):
                raise
            # A batch that expired while its partition had no leader has used up sequence numbers. The broker waits for
            # them forever, and aiokafka does not request new ones (KIP-360), so a new producer is needed.
            if self._producers.get(batch_bytes) is producer:
                del self._producers[batch_bytes]
                retiring = asyncio.create_task(stop(producer), name="retire a producer")
                self._retiring.add(retiring)
                retiring.add_done_callback(self._retiring.discard)
            if len(assigned) > 1:  # some may be stored
                raise
        return await self._deliver(await self._get_producer(batch_bytes), assigned, now_ms)

    async def _deliver(self, producer: Any, assigned: Sequence[tuple[NewRecord, int]], now_ms: int) -> list[Position]:
        operation = f"publishing to {assigned[0][0].topic}"
        with connection.translate_errors(self._bootstrap, operation):
            if len(assigned) < BATCHED_RECORDS_MIN and not any(_is_bare(record) for record, _ in assigned):
                return await self._deliver_few(producer, assigned, now_ms)
            append_task = asyncio.ensure_future(append(producer, assigned, now_ms))
            names = {record.topic for record, _ in assigned}
            waited_s = 0.0
            try:
                while not (await asyncio.wait({append_task}, timeout=CHECK_INTERVAL_S))[0]:
                    waited_s += CHECK_INTERVAL_S
                    for name in names:
                        await self._check(name, waited_s)
                return append_task.result()
            finally:
                append_task.cancel()

    async def _deliver_few(
        self, producer: Any, assigned: Sequence[tuple[NewRecord, int]], now_ms: int
    ) -> list[Position]:
        futures: list[asyncio.Future[Any]] = []
        try:
            for record, partition in assigned:
                futures.append(await send(producer, record, partition, now_ms))
            return [
                Position(record.topic, partition, (await self._delivery_timeouts.wait(future, record.topic)).offset)
                for (record, partition), future in zip(assigned, futures, strict=True)
            ]
        except BaseException:
            for future in futures:
                future.add_done_callback(_retrieve_exception)
            raise

    async def _check(self, topic: str, waited_s: float) -> None:
        """Raises an error if a delivery that has waited for `waited_s` can no longer succeed.

        Either `topic` was deleted, or the delivery has reached its timeout.
        """
        self._admin.forget(topic)
        try:
            await self._admin.find(topic)
        except BusUnavailableError:
            if waited_s < self._settings.publish_timeout_s:
                return  # unknown whether the topic still exists; the broker may be restarting
            raise
        if waited_s >= self._settings.publish_timeout_s:
            raise connection.unavailable_error(
                self._bootstrap,
                f"publishing to {topic}",
                f"no response for {waited_s:.0f} s; the record may still be stored",
            )
