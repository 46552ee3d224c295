"""Queues records by partition, and fills the produce requests of one aiokafka producer with them.

A batch is built only when its leader can take a request. Until then, records can be withdrawn, and the size of the
request can follow the measured rate. aiokafka retries a batch with the same sequence number until the broker responds,
so no retry stores a record twice. Each partition has at most one batch in flight.

The results of a consumer are sent only while it owns their input partitions. That is checked before a batch is built,
before each retry, and when the request is written. A batch has the results of only one commit: the records of other
callers could not be sent again without duplicates after their batch was given up.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from aiokafka import errors as kafka

from sixfold.bus.base import (
    BusError,
    BusUnavailableError,
    FencedError,
    Output,
    TopicPartition,
)
from sixfold.bus.kafka.client import aiokafka_internals, pacing
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.concurrency.rate_budget import RateBudget

CHECK_INTERVAL_S = 2.0
"""Interval at which waiting records are checked for progress."""
REQUEST_S = 2.0
"""Requests are sized to take this long at the measured rate, so that heartbeats on the same link are not delayed."""
REQUEST_BYTES_FIRST = 128 * 1024
REQUEST_BYTES_MIN = 16 * 1024
REQUEST_BYTES_MAX = 8 * 1024 * 1024

_SIZE_ERRORS = (kafka.MessageSizeTooLargeError, kafka.RecordListTooLargeError)
_RECORD_CODES = frozenset({-1, 2, 10, 18, 32, 87})
"""Errors with which a broker rejects a whole batch for one record: UNKNOWN_SERVER_ERROR, CORRUPT_MESSAGE,
MESSAGE_TOO_LARGE, RECORD_LIST_TOO_LARGE, INVALID_TIMESTAMP and INVALID_RECORD."""
_SEQUENCE_ERRORS = (kafka.OutOfOrderSequenceNumber, kafka.UnknownProducerId)
"""The broker has forgotten the producer's last batches, and has not stored this one."""

OwnershipCheck = Callable[[], None]
"""Raises FencedError if a consumer has lost the partitions whose results it publishes."""


@dataclass(slots=True, eq=False)
class Append:
    """The records of one call for one partition. They are stored in order; none is sent after one has failed."""

    partition: TopicPartition
    records: Sequence[Output]
    batch_bytes_max: int
    """A broker applies the topic's size limit to the whole batch."""
    now_ms: int
    """Timestamp of the records that have none."""
    check_owned: OwnershipCheck | None = None
    offsets: list[int] = field(default_factory=list)
    """Offsets of the first records, which are stored. After an error, those in flight may still be added."""
    in_flight: int = 0
    """Number of further records that were sent, and whose result is unknown."""
    error: BaseException | None = None
    is_alone: bool = False
    """Whether its batches must not have records of other calls, to find out which call the broker rejects."""
    was_out_of_sequence: bool = False
    queued_s: float = field(init=False)
    finished: asyncio.Future[None] = field(init=False)


def _find_fenced_error(check_owned: OwnershipCheck | None) -> FencedError | None:
    try:
        if check_owned is not None:
            check_owned()
    except FencedError as error:
        return error
    return None


@dataclass(slots=True)
class _Queue:
    """The unfinished appends of one partition."""

    appends: deque[Append] = field(default_factory=deque)
    is_sending: bool = False
    check_owned: OwnershipCheck | None = None
    """The check of the batch that is being sent. It stays if the batch's appends end earlier."""
    acknowledged_s: float = -math.inf


class _Batch(NamedTuple):
    builder: aiokafka_internals.Batch
    appends: list[Append]
    """Each has `in_flight` records in the batch, in this order."""
    size_bytes: int


@dataclass(slots=True)
class _Request:
    """The batches that go to one leader together."""

    leader: int
    sent_s: float
    size_bytes: int = 0
    is_full: bool = False
    is_measured: bool = False


class Sender:
    """Sends records through `producer`, a started idempotent aiokafka producer.

    `check_topic` is called for a topic whose records make no progress. Its BusError fails them, unless that is
    BusUnavailableError.
    """

    def __init__(
        self, producer: Any, settings: KafkaSettings, check_topic: Callable[[str], Awaitable[object]] | None = None
    ) -> None:
        self.producer = producer
        self._settings = settings
        self._check_topic = check_topic
        self._loop = asyncio.get_running_loop()
        self._is_transactional = aiokafka_internals.is_transactional(producer)
        self._queues: dict[TopicPartition, _Queue] = {}
        """In the order in which the partitions get room in a request."""
        self._budget = RateBudget(
            size_bytes=REQUEST_BYTES_FIRST, bytes_min=REQUEST_BYTES_MIN, bytes_max=REQUEST_BYTES_MAX, target_s=REQUEST_S
        )
        self._acknowledged_s: dict[int, float] = {}
        """By broker: when it last stored a batch."""
        self._has_sequence_gap = False
        self._failure: BaseException | None = None
        self._wake_timer: asyncio.TimerHandle | None = None
        self._wake_s = math.inf
        self._watch_task: asyncio.Task[None] | None = None
        aiokafka_internals.watch_sender(producer, before_drain=self._fill_requests, on_stopped=self.fail)
        aiokafka_internals.check_produce_requests(producer, self._may_send)

    @property
    def has_failed(self) -> bool:
        """Whether this sender accepts no more records. aiokafka does not recover from an error of its sending task."""
        return self._failure is not None

    async def append(self, appends: Sequence[Append]) -> None:
        """Stores the records of `appends`, and waits until each append has ended. Raises the first error.

        Raises TimeoutError if a partition makes no progress for `publish_timeout_s`. Time in which the broker throttles
        the producer or stores other records does not count. After an error or a cancellation, only the records that
        are in flight may still be stored.
        """
        try:
            for append in appends:
                self._enqueue(append)
            aiokafka_internals.wake_sender(self.producer)
            for append in appends:
                await append.finished
        except BaseException:
            for append in appends:
                self._withdraw(append, kafka.ProducerClosed())
            raise
        for append in appends:
            if append.error is not None:
                raise append.error

    async def wait_for_in_flight(self, appends: Sequence[Append]) -> None:
        """Waits until the result of the records that failed `appends` have in flight is known. Raises as `append`."""
        partitions = {append.partition for append in appends if append.in_flight}
        if partitions and not self.has_failed:
            await self.append([Append(partition, (), 0, 0) for partition in partitions])

    async def flush(self, timeout_s: float) -> None:
        """Waits up to `timeout_s` for the end of the current appends."""
        if waiting := [append.finished for queue in self._queues.values() for append in queue.appends]:
            await asyncio.wait(waiting, timeout=timeout_s)

    def fail(self, error: BaseException) -> None:
        """Ends the current and all later appends with `error`."""
        self._failure = self._failure or error
        for queue in self._queues.values():
            for append in list(queue.appends):
                self._withdraw(append, error)
        if self._wake_timer is not None:
            self._wake_timer.cancel()
        if self._watch_task is not None:
            self._watch_task.cancel()

    def _enqueue(self, append: Append) -> None:
        if self._failure is not None:
            raise self._failure
        aiokafka_internals.track_topic(self.producer, append.partition.topic)
        if self._is_transactional:
            aiokafka_internals.add_partition_to_transaction(self.producer, append.partition)
        append.queued_s = self._loop.time()
        append.finished = self._loop.create_future()
        queue = self._queues.get(append.partition)
        if queue is None:
            queue = self._queues[append.partition] = _Queue()
        queue.appends.append(append)
        if self._watch_task is None:
            self._watch_task = asyncio.create_task(self._watch(), name="overdue deliveries")

    def _withdraw(self, append: Append, error: BaseException | None) -> None:
        """Ends `append` with `error`, unless it has ended."""
        queue = self._queues.get(append.partition)
        if queue is not None and append in queue.appends:
            queue.appends.remove(append)
            append.error = error
            if not append.finished.done():
                append.finished.set_result(None)

    def _fill_requests(self, busy_brokers: set[int], muted: set[Any]) -> bool:
        """Hands batches to aiokafka just before it sends its requests. Returns False if it must not send any now."""
        for partition in aiokafka_internals.list_queued_partitions(self.producer):
            if error := _find_fenced_error(self._queues[partition].check_owned):
                aiokafka_internals.fail_queued_batch(self.producer, partition, error)
            else:
                self._find_ready_leader(partition, busy_brokers)  # the batch may have lost its leader
        if self._has_sequence_gap:
            self._has_sequence_gap = False
            if not aiokafka_internals.restart_sequences(self.producer):
                return False
        requests: dict[int, _Request] = {}
        for partition, queue in list(self._queues.items()):
            if queue.is_sending or partition in muted:
                continue
            self._withdraw_unsendable(queue)
            if not queue.appends:
                del self._queues[partition]
            elif (leader := self._find_ready_leader(partition, busy_brokers)) is not None:
                request = requests.get(leader) or requests.setdefault(leader, _Request(leader, self._loop.time()))
                self._add_batch(partition, queue, request)
        return True

    def _withdraw_unsendable(self, queue: _Queue) -> None:
        """Ends the appends at the head of `queue` that are empty or fenced."""
        while queue.appends:
            first = queue.appends[0]
            error = _find_fenced_error(first.check_owned)
            if first.records and error is None:
                return
            self._withdraw(first, error)

    def _may_send(self, partitions: list[Any]) -> bool:
        """Whether no batch that is being sent to `partitions` is fenced."""
        checks = {self._queues[partition].check_owned for partition in partitions}
        return not any(map(_find_fenced_error, checks))

    def _find_ready_leader(self, partition: TopicPartition, busy_brokers: set[int]) -> int | None:
        """Returns the partition's leader if it can take a request now. Otherwise, the sender is woken up later."""
        leader: int | None = self.producer.client.cluster.leader_for_partition(partition)
        if leader is None or leader < 0:
            self.producer.client.force_metadata_update().add_done_callback(self._on_metadata)
            return None
        if leader in busy_brokers:
            return None
        pacer = pacing.get_pacer(self.producer, leader)
        if pacer is not None and (delay_s := pacer.throttled_until_s - self._loop.time()) > 0:
            self._wake_after(min(delay_s, CHECK_INTERVAL_S))
            return None
        return leader

    def _on_metadata(self, _: object) -> None:
        self._wake_after(0.001 if self._has_leaders() else self._settings.retry_backoff_ms / 1000)

    def _has_leaders(self) -> bool:
        leaders = map(self.producer.client.cluster.leader_for_partition, self._queues)
        return all(leader is not None and leader >= 0 for leader in leaders)

    def _wake_after(self, delay_s: float) -> None:
        wake_s = self._loop.time() + delay_s
        if wake_s < self._wake_s:
            if self._wake_timer is not None:
                self._wake_timer.cancel()
            self._wake_s = wake_s
            self._wake_timer = self._loop.call_later(delay_s, self._wake)

    def _wake(self) -> None:
        self._wake_s = math.inf  # uvloop may call this a little early, so the time does not tell whether it has run
        aiokafka_internals.wake_sender(self.producer)

    def _add_batch(self, partition: TopicPartition, queue: _Queue, request: _Request) -> None:
        if self._is_transactional and (error := aiokafka_internals.get_transaction_error(self.producer)):
            self.fail(error)
            return
        room_bytes = self._budget.size_bytes - request.size_bytes
        if room_bytes < REQUEST_BYTES_MIN:
            request.is_full = True
            return
        batch = self._build_batch(queue, room_bytes)
        if batch is None:
            return
        request.size_bytes += batch.size_bytes
        last = batch.appends[-1]
        has_more = last is not queue.appends[-1] or len(last.offsets) + last.in_flight < len(last.records)
        request.is_full |= has_more and room_bytes < last.batch_bytes_max
        queue.is_sending = True
        queue.check_owned = last.check_owned
        self._queues[partition] = self._queues.pop(partition)
        delivery = aiokafka_internals.enqueue_batch(self.producer, batch.builder, partition)
        delivery.add_done_callback(functools.partial(self._on_response, queue, batch, request))

    def _build_batch(self, queue: _Queue, room_bytes: int) -> _Batch | None:
        """Returns a batch with the next records of `queue`. It exceeds `room_bytes` only with a single record."""
        first = queue.appends[0]
        bytes_max = min(room_bytes, first.batch_bytes_max)
        builder = aiokafka_internals.create_batch(self.producer, bytes_max, first.records[len(first.offsets)])
        appends = list[Append]()
        for append in queue.appends:
            if appends and (append.is_alone or first.is_alone or append.check_owned is not first.check_owned):
                break
            start = len(append.offsets)
            unsent = map(append.records.__getitem__, range(start, len(append.records)))  # a slice would copy them all
            try:
                append.in_flight = builder.add(unsent, append.now_ms)
            except Exception as error:  # a field has the wrong type; only its caller may fail
                for earlier in appends:
                    earlier.in_flight = 0
                self._withdraw(append, error)
                self._wake_after(0.001)
                return None
            if append.in_flight:
                appends.append(append)
            if start + append.in_flight < len(append.records):
                break
        builder.close()
        return _Batch(builder, appends, builder.size())

    def _on_response(self, queue: _Queue, batch: _Batch, request: _Request, delivery: asyncio.Future[Any]) -> None:
        queue.is_sending = False
        queue.check_owned = None
        if (error := delivery.exception()) is not None:
            self._on_rejected(batch, error)
        else:
            queue.acknowledged_s = self._acknowledged_s[request.leader] = self._loop.time()
            self._measure(request)
            offset = delivery.result().offset
            for append in batch.appends:
                append.offsets += range(offset, offset + append.in_flight)
                offset += append.in_flight
                append.in_flight = 0
                if len(append.offsets) == len(append.records):
                    self._withdraw(append, None)
        if queue.appends:
            aiokafka_internals.wake_sender(self.producer)

    def _measure(self, request: _Request) -> None:
        if not request.is_measured:
            request.is_measured = True
            pacer = pacing.get_pacer(self.producer, request.leader)
            ready_s = max(self._loop.time(), -math.inf if pacer is None else pacer.throttled_until_s)
            self._budget.observe(request.size_bytes, ready_s - request.sent_s, was_full=request.is_full)

    def _on_rejected(self, batch: _Batch, error: BaseException) -> None:
        """Fails the append that `error` is about. The others stay at the head of their queue and are sent again.

        The failed batch has used sequence numbers, for which the broker would wait forever. A transaction can only be
        aborted then. Other producers start new sequences with the next epoch (KIP-360).
        """
        self._has_sequence_gap = not self._is_transactional
        for append in batch.appends:
            record_count, append.in_flight = append.in_flight, 0
            if self._is_transactional:
                self._withdraw(append, error)
            elif isinstance(error, _SEQUENCE_ERRORS) and not append.was_out_of_sequence:
                append.was_out_of_sequence = True
            elif getattr(error, "errno", None) in _RECORD_CODES and len(batch.appends) > 1:
                append.is_alone = True
            elif isinstance(error, _SIZE_ERRORS) and record_count > 1:
                append.batch_bytes_max = batch.size_bytes // 2
                append.is_alone = True
            else:
                self._withdraw(append, error)

    async def _watch(self) -> None:
        """Fails the appends that make no progress. aiokafka would wait forever for a missing broker or topic."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if not any(queue.appends for queue in self._queues.values()):
                self._watch_task = None
                return
            for topic in {append.partition.topic for append in self._list_stalled(CHECK_INTERVAL_S)}:
                await self._fail_if_missing(topic)
            timeout_s = self._settings.publish_timeout_s
            for append in self._list_stalled(timeout_s):
                self._withdraw(append, TimeoutError(f"no response for {timeout_s:g} s; the record may still be stored"))

    async def _fail_if_missing(self, topic: str) -> None:
        try:
            with contextlib.suppress(BusUnavailableError):  # the broker may be restarting
                if self._check_topic is not None:
                    await self._check_topic(topic)
        except BusError as error:
            for append in self._list_stalled(CHECK_INTERVAL_S):
                if append.partition.topic == topic:
                    self._withdraw(append, error)

    def _list_stalled(self, stalled_s: float) -> list[Append]:
        """Returns the appends for which nothing has advanced for `stalled_s`."""
        stalled: list[Append] = []
        before_s = self._loop.time() - stalled_s
        for partition, queue in self._queues.items():
            leader = self.producer.client.cluster.leader_for_partition(partition)
            pacer = pacing.get_pacer(self.producer, leader)
            progress_s = max(queue.acknowledged_s, -math.inf if pacer is None else pacer.active_s)
            if not queue.is_sending:  # it waits for room in a request
                progress_s = max(progress_s, self._acknowledged_s.get(leader, -math.inf))
            stalled += [append for append in queue.appends if max(progress_s, append.queued_s) <= before_s]
        return stalled
