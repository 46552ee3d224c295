"""Buffers fetched batches of a Kafka consumer, and decodes records when they are needed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, NamedTuple

from sixfold.bus.base import Record, TopicPartition
from sixfold.bus.kafka.client import batch_reader
from sixfold.machine import clock as clocks


class FetchedBatches(NamedTuple):
    """Batches of one partition from one fetch response."""

    partition: TopicPartition
    records: Any
    """See `batch_reader.FetchedRecords`."""
    assignment: Collection[TopicPartition]
    """The consumer's partitions when the response was read. The same object until the assignment changes."""


DECODED_BYTES_MAX = 1024 * 1024
"""One call stops decoding at this size of values. The size of compressed batches says little about that."""


class RecordBuffer:
    """Holds the fetched batches of a Kafka consumer and decodes their records on demand. Fetches more when empty."""

    def __init__(
        self,
        clock: clocks.Clock,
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
        self._is_ready = is_ready
        self._fetch = fetch
        self._seek = seek
        self._fetched: list[FetchedBatches] = []
        self._paused: set[TopicPartition] = set()
        self._decode_failure: tuple[FetchedBatches, Exception] | None = None
        self.assignment: Collection[TopicPartition] = ()
        """The consumer's partitions at the last assignment that the worker knows. The buffered records belong to it."""

    def clear(self, assignment: Collection[TopicPartition] = ()) -> None:
        """Empties the buffer after a rebalance. Afterwards, it accepts only records fetched for `assignment`."""
        self._fetched.clear()
        self._paused.clear()
        self._decode_failure = None
        self.assignment = assignment

    def add(self, fetched: Sequence[FetchedBatches]) -> None:
        """Adds fetched record batches to the buffer. Ignores those that were fetched before the last rebalance."""
        self._fetched += [batches for batches in fetched if batches.assignment is self.assignment]
        self._fetched.sort(key=lambda batches: batches.partition.partition)  # stable; see `_rotate`

    def drop(self, partition: TopicPartition) -> None:
        """Discards the records of `partition`."""
        self._fetched = [batches for batches in self._fetched if batches.partition != partition]

    def position(self, partition: TopicPartition) -> int | None:
        """The offset after the last returned record; None if no records of the partition are buffered."""
        buffered = self._fetched if self._decode_failure is None else [self._decode_failure[0], *self._fetched]
        return next(
            (int(batches.records.next_fetch_offset) for batches in buffered if batches.partition == partition), None
        )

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
                if self._decode_failure is not None:
                    await self._raise_decode_failure(*self._decode_failure)
                if records_by_partition := self._take(records_max):
                    return records_by_partition
            if not await self._fetch(max(0.0, until_s - self._clock.monotonic())):
                return {}

    async def _raise_decode_failure(self, batches: FetchedBatches, error: Exception) -> None:
        """Raises `error`, which occurred while decoding `batches`.

        First seeks back to the damaged records, so that they are fetched again and not skipped.
        """
        await self._seek(batches.partition, batches.records.next_fetch_offset)
        self._decode_failure = None
        raise error

    def _take(self, records_max: int) -> dict[TopicPartition, list[Record]]:
        records_by_partition: dict[TopicPartition, list[Record]] = {}
        room_bytes = DECODED_BYTES_MAX
        inflation_room_bytes = batch_reader.INFLATED_BYTES_MAX  # also keys and headers can be large
        for batches in list(self._fetched):
            if batches.partition in self._paused:
                continue
            records: list[Record] = []
            source = batches.records
            inflated_bytes_max = source.inflated_bytes + inflation_room_bytes
            try:
                while len(records) < records_max and (run := source.take(records_max - len(records))):
                    records += run
                    room_bytes -= sum(map(len, filter(None, [record.value for record in run])))
                    if room_bytes <= 0 or source.inflated_bytes >= inflated_bytes_max:
                        room_bytes = 0
                        break
            except Exception as error:
                self._fetched.remove(batches)
                self._decode_failure = (batches, error)
                return {**records_by_partition, batches.partition: records} if records else records_by_partition
            records_max -= len(records)
            inflation_room_bytes = inflated_bytes_max - source.inflated_bytes
            if records:
                records_by_partition[batches.partition] = records_by_partition.get(batches.partition, []) + records
            if not records_max or room_bytes <= 0:
                self._rotate(batches)
                break
            self._fetched.remove(batches)
        return records_by_partition

    def _rotate(self, batches: FetchedBatches) -> None:
        """Moves `batches` behind those of other topics with the same partition number.

        A worker that merges topics then gets them in turn, and holds few records until the other topic follows.
        """
        topic, number = batches.partition
        for index in range(self._fetched.index(batches) + 1, len(self._fetched)):
            following = self._fetched[index]
            if following.partition.partition != number or following.partition.topic == topic:
                return
            self._fetched[index - 1 : index + 1] = following, batches
