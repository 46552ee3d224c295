"""Buffers fetched batches of a Kafka consumer, and decodes records when they are needed.

aiokafka would first create a `ConsumerRecord` with eleven fields. Creating that and then our record costs more than a
small handler. The code depends on `consumer/fetcher.py` of aiokafka 0.14: the fetcher stores responses as
`FetchResult`s in a dictionary until they are read. The `PartitionRecords` of a `FetchResult` decodes batches while it
is iterated, and calls a method to create each record.
"""

from __future__ import annotations

import functools
import itertools
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, NamedTuple

from aiokafka.consumer.fetcher import FetchError, FetchResult
from aiokafka.errors import CorruptRecordException

from sixfold import clock as clocks
from sixfold.bus.base import Record, TopicPartition
from sixfold.bus.kafka import connection


class Portion(NamedTuple):
    """Batches of one partition from one fetch response."""

    partition: TopicPartition
    records: Any
    """An aiokafka `PartitionRecords`: an iterator of `Record`s with the offset after the last one,
    `next_fetch_offset`."""
    assignment: Collection[TopicPartition]
    """The consumer's partitions when the response was read. The same object until the assignment changes."""


class _Batches:
    """Fetched record batches, with the interface that aiokafka's `PartitionRecords` needs to iterate over them."""

    def __init__(self, batches: Sequence[Any]) -> None:
        self._batches = deque(batches)

    def has_next(self) -> bool:
        return bool(self._batches)

    def next_batch(self) -> Any:
        return self._batches.popleft()


class _FetchResults(OrderedDict[Any, Any]):
    """A replacement for the dictionary in which aiokafka keeps its Fetch responses.

    It changes each stored response, so that a consumer gets the whole response at once, with the records still encoded.
    """

    def __setitem__(self, partition: Any, result: Any) -> None:
        if isinstance(result, FetchResult):
            records, batches = result._partition_records, []
            try:
                while records._records.has_next():
                    batches.append(records._records.next_batch())
            except CorruptRecordException as error:
                result = FetchError(error=error, backoff=result._backoff)
            else:
                records._consumer_record, records._records = _record, _Batches(batches)
                result.getall = functools.partial(_taken_whole, result, batches[-1].next_offset)
        super().__setitem__(partition, result)


def _taken_whole(result: Any, next_offset: int, records_max: int | None = None) -> list[Any]:
    """Returns all undecoded records of a fetch response as one list item. Replaces aiokafka's `FetchResult.getall`."""
    partition = result._topic_partition
    if not result.check_assignment(partition) or not result.has_more():
        return []
    records, result._partition_records = result._partition_records, None
    result._assignment.state_value(partition).consumed_to(next_offset)
    return [records]


def install(client: Any) -> None:
    """Changes an aiokafka consumer so that it returns undecoded record batches (`PartitionRecords`), not records.

    The consumer must be started and have no partitions yet.
    """
    client._fetcher._records = _FetchResults()


_LOG_APPEND_TIME = 1
"""Kafka's flag in a batch's attributes."""


def _record(partition: Any, raw: Any) -> Record:
    return Record(
        partition.topic,
        partition.partition,
        raw.offset,
        raw.timestamp,
        raw.key,
        raw.value,
        tuple(raw.headers),
        raw.timestamp_type == _LOG_APPEND_TIME,
    )


class RecordBuffer:
    """Holds the fetched batches of a Kafka consumer and decodes their records on demand. Fetches more when empty."""

    def __init__(
        self,
        clock: clocks.Clock,
        bootstrap: str,
        *,
        is_ready: Callable[[], bool],
        fetch: Callable[[float], Awaitable[bool]],
        seek: Callable[[TopicPartition, int], Awaitable[None]],
    ) -> None:
        """Creates an empty buffer for the fetched records of a consumer.

        The buffer uses three callbacks. While `is_ready` returns False (a rebalance is running), the
        buffer returns no records. `fetch` waits up to the given seconds for more records, passes them to the buffer's
        method `add`, and returns whether there were any. `seek` changes the offset of the next fetch.
        """
        self._clock = clock
        self._bootstrap = bootstrap
        self._is_ready = is_ready
        self._fetch = fetch
        self._seek = seek
        self._portions: list[Portion] = []
        self._paused: set[TopicPartition] = set()
        self._broken: tuple[Portion, Exception] | None = None
        self.assignment: Collection[TopicPartition] = ()
        """The consumer's partitions at the last assignment that the worker knows. The buffered records belong to it."""

    def clear(self, assignment: Collection[TopicPartition] = ()) -> None:
        """Empties the buffer after a rebalance. Afterwards, it accepts only records fetched for `assignment`."""
        self._portions.clear()
        self._paused.clear()
        self._broken = None
        self.assignment = assignment

    def add(self, portions: Sequence[Portion]) -> None:
        """Adds fetched record batches to the buffer. Ignores those that were fetched before the last rebalance."""
        self._portions += [each for each in portions if each.assignment is self.assignment]

    def drop(self, partition: TopicPartition) -> None:
        """Discards the records of `partition`."""
        self._portions = [each for each in self._portions if each.partition != partition]

    def position(self, partition: TopicPartition) -> int | None:
        """The offset after the last returned record; None if no records of the partition are buffered."""
        here = self._portions if self._broken is None else [self._broken[0], *self._portions]
        return next((int(each.records.next_fetch_offset) for each in here if each.partition == partition), None)

    def pause(self, partitions: Collection[TopicPartition]) -> None:
        """Pauses `partitions`: their records stay in the buffer and are not returned until they are resumed."""
        self._paused.update(partitions)

    def resume(self, partitions: Collection[TopicPartition]) -> None:
        self._paused.difference_update(partitions)

    async def fetch(self, records_max: int, wait_s: float) -> dict[TopicPartition, list[Record]]:
        """Returns up to `records_max` records by partition. Waits up to `wait_s` for the first one.

        Errors of fetching and decoding are raised as bus errors.
        """
        until_s = self._clock.monotonic() + wait_s
        while True:
            if self._is_ready():
                if self._broken is not None:
                    await self._raise_broken(*self._broken)
                if found := self._take(records_max):
                    return found
            if not await self._fetch(max(0.0, until_s - self._clock.monotonic())):
                return {}

    async def _raise_broken(self, portion: Portion, error: Exception) -> None:
        """Raises `error`, which occurred while decoding `portion`.

        First seeks back to the damaged records, so that they are fetched again and not skipped.
        """
        await self._seek(portion.partition, portion.records.next_fetch_offset)
        self._broken = None
        with connection.translated(self._bootstrap, f"reading {portion.partition.topic}:{portion.partition.partition}"):
            raise error

    def _take(self, records_max: int) -> dict[TopicPartition, list[Record]]:
        found: dict[TopicPartition, list[Record]] = {}
        for portion in list(self._portions):
            if portion.partition in self._paused:
                continue
            taken: list[Record] = []
            try:
                taken.extend(itertools.islice(portion.records, records_max))  # keeps the records before an error
            except Exception as error:
                self._portions.remove(portion)
                self._broken = (portion, error)
                return {**found, portion.partition: taken} if taken else found
            records_max -= len(taken)
            if taken:
                found[portion.partition] = found.get(portion.partition, []) + taken
            if not records_max:
                break
            self._portions.remove(portion)
        return found
