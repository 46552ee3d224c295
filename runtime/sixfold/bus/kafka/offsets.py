"""Offsets of partitions: start, end, and the first record from a given time on."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any

from aiokafka import AIOKafkaConsumer
from aiokafka import errors as kafka

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import Bus, Offsets, Start, TopicPartition
from sixfold.bus.kafka import admin
from sixfold.bus.kafka.client import aiokafka_internals, client_lifecycle, pacing
from sixfold.bus.kafka.client.connector import Connector
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.concurrency.single_flight import SingleFlightLock

OffsetLookup = Callable[[Any, Iterable[TopicPartition]], Awaitable[dict[TopicPartition, int]]]

STOP_TIMEOUT_S = 5.0
"""Timeout of disconnecting."""


async def fetch_start_offsets(client: Any, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
    """Returns the first readable offset of each partition. `client` is any started aiokafka consumer."""
    kafka_offsets = await client.beginning_offsets([admin.to_kafka_partition(partition) for partition in partitions])
    return _convert_keys(kafka_offsets)


async def fetch_end_offsets(client: Any, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
    """End offsets of the readable records. Records of open transactions are not readable."""
    kafka_offsets = await client.end_offsets([admin.to_kafka_partition(partition) for partition in partitions])
    return _convert_keys(kafka_offsets)


async def fetch_high_watermarks(client: Any, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
    """End offsets of all records, including those of open transactions."""
    kafka_partitions = [admin.to_kafka_partition(partition) for partition in partitions]
    return _convert_keys(await aiokafka_internals.fetch_high_watermarks(client, kafka_partitions))


async def offsets_for_times(client: Any, partitions: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """Returns, for each partition, the first offset at or after a given time. `skip_to_time` finds its record.

    `partitions` has that time in milliseconds for each partition. Without such an offset, the result is the end offset.
    """
    # An end that is read after the search could lie behind a record that the search did not see.
    ends = await fetch_end_offsets(client, partitions)
    # In this request, negative times have other meanings: -1 selects the end.
    times_ms = {admin.to_kafka_partition(p): max(0, timestamp_ms) for p, timestamp_ms in partitions.items()}
    entries = await client.offsets_for_times(times_ms)
    return ends | _convert_keys({p: entry.offset for p, entry in entries.items() if entry})


async def skip_to_time(bus: Bus, starts: Mapping[TopicPartition, int], timestamp_ms: int) -> dict[TopicPartition, int]:
    """Reads on from `starts` to the first record with `timestamp_ms` or a later timestamp, or to the current end.

    A broker's search also finds aborted records, and the markers of transactions, which have the time of the commit
    (findings/kafka-search-by-time-finds-commit-markers.sh).
    """
    ends = await reader.end_offsets(bus, starts)
    pending = {partition: end for partition, end in ends.items() if starts[partition] < end}
    first_offsets = dict(starts) | pending
    if not pending:
        return first_offsets
    async with bus.assign(list(pending)) as consumer:
        for partition in pending:
            await consumer.seek(partition, starts[partition])
        async for records in reader.read_to_end(consumer, pending):
            partition = TopicPartition(records[0].topic, records[0].partition)
            offsets = [record.offset for record in records if record.timestamp_ms >= timestamp_ms]
            if offsets:
                first_offsets[partition] = min(offsets[0], pending.pop(partition))
                consumer.pause([partition])
    return first_offsets


async def resolve_start_offsets(
    client: Any, partitions: Iterable[TopicPartition], start: Start
) -> dict[TopicPartition, int]:
    """Returns the offset that `start` selects in each partition: the first one, the end, or that of a timestamp."""
    requested = list(partitions)
    if not requested:
        return {}
    if start.at == "timestamp":
        return await offsets_for_times(client, dict.fromkeys(requested, start.timestamp_ms))
    return await (fetch_end_offsets if start.at == "latest" else fetch_start_offsets)(client, requested)


async def _lookup_with_retry(
    lookup: OffsetLookup, client: Any, partitions: Collection[TopicPartition]
) -> dict[TopicPartition, int]:
    """Gets the offsets of `partitions` with the function `lookup`, and retries after each timeout.

    The retries are needed because aiokafka gives up too soon while a partition has no leader.
    """
    while True:
        with contextlib.suppress(kafka.KafkaTimeoutError):
            return await lookup(client, partitions)


def _convert_keys(kafka_offsets: Mapping[Any, int]) -> dict[TopicPartition, int]:
    return {TopicPartition(p.topic, p.partition): offset for p, offset in kafka_offsets.items()}


LOST_AFTER_S = 30.0
"""How long brokers must report a position as beyond the end of a replicated partition before that is believed."""
RETRY_DELAY_S = 0.2
"""Wait before such a position is fetched again."""
_REPORT_EXPIRY_S = 10.0


class LogTruncationDetector:
    """Decides whether a partition has really lost records when a broker reports that an offset is beyond its end.

    The broker may only be behind: after a network failure, it lacks the newest records and may still act as the leader.
    If the consumer trusted that report, a function would handle the whole partition again.
    """

    def __init__(self) -> None:
        self._reported: dict[TopicPartition, tuple[int, float, float]] = {}
        """The position, and when it was reported first and last."""

    def is_lost(self, client: Any, partition: TopicPartition, offset: int, now_s: float) -> bool:
        """Whether the partition has really lost its last records, so that it now ends before `offset`.

        Call this method each time a broker tells `client`, an aiokafka consumer, that `offset` is beyond the end. If
        the partition has one replica, the result is True at once. If it has several, the result is True only after
        these reports have continued for `LOST_AFTER_S` seconds.
        """
        network = aiokafka_internals.get_network_client(client)
        if aiokafka_internals.get_replica_count(network, partition.topic, partition.partition) == 1:
            return True
        before, first_s, last_s = self._reported.get(partition, (offset, now_s, now_s))
        if before != offset or now_s - last_s > _REPORT_EXPIRY_S:
            first_s = now_s
        self._reported[partition] = offset, first_s, now_s
        network.force_metadata_update()
        return now_s - first_s >= LOST_AFTER_S


class OffsetReader:
    """Asks Kafka for the start and end offsets of partitions. It opens its own connection at the first request."""

    def __init__(self, connector: Connector, settings: KafkaSettings) -> None:
        self._connector = connector
        self._bootstrap = connector.bootstrap
        self._settings = settings
        self._client: Any = None
        self._open_lock = SingleFlightLock()
        self._closed = False

    async def close(self) -> None:
        """Disconnects."""
        self._closed = True
        client, self._client = self._client, None
        if client is not None:
            await client_lifecycle.stop(client.stop(), client, STOP_TIMEOUT_S)

    async def fetch_ranges(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, Offsets]:
        """Returns the range of readable offsets of each partition. Sends two requests to each broker."""
        async with self.use_client_for_leaders() as client:
            first = await _lookup_with_retry(fetch_start_offsets, client, partitions)
            last = await _lookup_with_retry(fetch_end_offsets, client, partitions)
        return {partition: Offsets(first[partition], last[partition]) for partition in partitions}

    async def fetch_written_ranges(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, Offsets]:
        """As `fetch_ranges`, but each range ends at the high watermark, so it includes open transactions."""
        async with self.use_client_for_leaders() as client:
            starts, ends = await asyncio.gather(
                _lookup_with_retry(fetch_start_offsets, client, partitions),
                _lookup_with_retry(fetch_high_watermarks, client, partitions),
            )
        return {partition: Offsets(starts[partition], ends[partition]) for partition in partitions}

    @contextlib.asynccontextmanager
    async def use_client(self, operation: str) -> AsyncIterator[Any]:
        """Yields the client for requests with the usual time limit. Raises their errors as BusError about `operation`."""
        client = await self.get_client()
        with client_lifecycle.translate_errors(self._bootstrap, operation):
            async with pacing.timeout(client, self._settings.request_timeout_s):
                yield client

    @contextlib.asynccontextmanager
    async def use_client_for_leaders(self) -> AsyncIterator[Any]:
        """As `use_client`, but the time limit allows for the election of a leader."""
        client = await self.get_client()
        with client_lifecycle.translate_errors(self._bootstrap, "reading the offsets of partitions"):
            async with asyncio.timeout(self._settings.leader_timeout_s):
                yield client

    async def get_client(self) -> Any:
        """The started aiokafka consumer used for the requests."""
        self._connector.check_cluster()
        async with self._open_lock:
            if self._closed:
                raise errors.UsageError("the bus is not open while reading offsets; use it inside `async with`")
            if self._client is None:
                client = AIOKafkaConsumer(
                    enable_auto_commit=False,
                    isolation_level="read_committed",
                    request_timeout_ms=int(self._settings.request_timeout_s * 1000),
                    retry_backoff_ms=self._settings.retry_backoff_ms,
                )
                try:
                    with client_lifecycle.translate_errors(self._bootstrap, "reading offsets"):
                        await self._connector.start(client, self._settings.request_timeout_s)
                except BaseException:
                    await client_lifecycle.stop(client.stop(), client, STOP_TIMEOUT_S)
                    raise
                self._client = client
            return self._client
