"""Queues the records of one idempotent producer by partition, and sends them in Produce requests.

A batch is built only when its leader can take a request. Until then, records can be withdrawn, and the size of the
request can follow the measured rate. A batch is retried with the same sequence number until the broker responds, so no
retry stores a record twice. Each partition has at most one batch in flight.

The results of a consumer are sent only while it owns their input partitions. That is checked before a batch is built,
before each retry, and when the request is written. A batch has the results of only one commit: the records of other
callers could not be sent again without duplicates after their batch was given up.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from aiokafka import AIOKafkaClient
from aiokafka import errors as kafka

from sixfold.bus.base import BusError, BusUnavailableError, FencedError, Output, TopicPartition
from sixfold.bus.kafka.client import api_versions, client_lifecycle, error_codes, pacing
from sixfold.bus.kafka.client.broker_tasks import BrokerTasks
from sixfold.bus.kafka.client.connector import Connector
from sixfold.bus.kafka.client.raw_protocol import NO_BROKER, ProduceRequest, ProduceResult
from sixfold.bus.kafka.client.record_batch import RecordBatch
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.client.transaction_manager import TransactionManager
from sixfold.concurrency.rate_budget import RateBudget

STOP_TIMEOUT_S = 5.0
"""How long a closing producer may take for each step: to flush, to abort its transaction, and to disconnect."""
CHECK_INTERVAL_S = 2.0
"""Interval at which waiting records are checked for progress."""
REQUEST_S = 2.0
"""Requests are sized to take this long at the measured rate, so that heartbeats on the same link are not delayed."""
REQUEST_BYTES_FIRST = 128 * 1024
REQUEST_BYTES_MIN = 16 * 1024
REQUEST_BYTES_MAX = 8 * 1024 * 1024
_ALL_REPLICAS = -1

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


class _Batch(NamedTuple):
    data: bytes
    appends: list[Append]
    """Each has `in_flight` records in the batch, in this order. They stay here if they end earlier."""
    size_bytes: int
    """Before compression."""

    @property
    def check_owned(self) -> OwnershipCheck | None:
        return self.appends[0].check_owned


@dataclass(slots=True)
class _Queue:
    """The unfinished appends of one partition."""

    appends: deque[Append] = field(default_factory=deque)
    batch: _Batch | None = None
    """The batch that a broker has neither stored nor rejected yet."""
    is_sending: bool = False
    """Whether a request has that batch. Otherwise it waits for its retry."""
    acknowledged_s: float = -math.inf


@dataclass(slots=True)
class _Request:
    """The batches that go to one leader together."""

    batches: dict[TopicPartition, _Batch] = field(default_factory=dict)
    size_bytes: int = 0
    is_full: bool = False

    def check_owned(self) -> None:
        for check in {batch.check_owned for batch in self.batches.values()}:
            if check is not None:
                check()


class Sender:
    """An idempotent producer. Call `start` first, and `close` at the end.

    With a `transactional_id`, it stores records in a transaction, which `transactions.end` commits.
    `check_topic` is called for a topic whose records make no progress. Its BusError fails them, unless that is
    BusUnavailableError.
    """

    def __init__(
        self,
        settings: KafkaSettings,
        transactional_id: str | None = None,
        check_topic: Callable[[str], Awaitable[object]] | None = None,
    ) -> None:
        self.network = AIOKafkaClient(request_timeout_ms=int(settings.request_timeout_s * 1000))
        self.transactions = TransactionManager(self.network, settings, transactional_id)
        self._settings = settings
        self._check_topic = check_topic
        self._loop = asyncio.get_running_loop()
        self._is_transactional = transactional_id is not None
        backoff_ms = settings.transaction_backoff_ms if self._is_transactional else settings.retry_backoff_ms
        self._backoff_s = backoff_ms / 1000
        self._tasks = BrokerTasks(self.network, self._start_requests, self.fail, settings.retry_backoff_ms / 1000)
        self._topics: set[str] = set()
        """Those whose metadata `network` keeps up to date."""
        self._queues: dict[TopicPartition, _Queue] = {}
        """In the order in which the partitions get room in a request."""
        self._budget = RateBudget(
            size_bytes=REQUEST_BYTES_FIRST, bytes_min=REQUEST_BYTES_MIN, bytes_max=REQUEST_BYTES_MAX, target_s=REQUEST_S
        )
        self._acknowledged_s: dict[int, float] = {}
        """By broker: when it last stored a batch."""
        self._batch_ended = asyncio.Event()
        self._failure: BaseException | None = None
        self._watch_task: asyncio.Task[None] | None = None

    @property
    def has_failed(self) -> bool:
        """Whether this sender accepts no more records."""
        return self._failure is not None

    async def start(self, connector: Connector, timeout_s: float) -> None:
        """Connects, and gets a producer id. Raises the errors of `Connector.start`, and is closed then."""
        connector.check_apis(api_versions.TRANSACTIONS if self._is_transactional else api_versions.PRODUCER)
        try:
            await connector.start(self.network, timeout_s)
            async with asyncio.timeout(timeout_s):
                await self.transactions.init_producer_id()
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Fails the records that are not stored, aborts the open transaction, and disconnects."""
        self.fail(kafka.ProducerClosed())
        await client_lifecycle.run_shielded(self._close())

    async def _close(self) -> None:
        self.transactions.stop()
        # Otherwise the broker aborts it when it times out, or when the next owner opens its id.
        with contextlib.suppress(kafka.KafkaError, TimeoutError):
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._abort()
        await self._tasks.close()
        await self.transactions.close()
        await client_lifecycle.stop(self.network.close(), self.network, STOP_TIMEOUT_S)

    async def _abort(self) -> None:
        """A batch that arrives after the abort would block the readers of its partition for good (KIP-890)."""
        while self.transactions.is_open and any(queue.batch for queue in self._queues.values()):
            self._batch_ended.clear()
            await self._batch_ended.wait()
        if self.transactions.is_open:
            await self.transactions.end(commits=False)

    async def append(self, appends: Sequence[Append]) -> None:
        """Stores the records of `appends`, and waits until each append has ended. Raises the first error.

        Raises TimeoutError if a partition makes no progress for `publish_timeout_s`. Time in which the broker throttles
        the producer or stores other records does not count. After an error or a cancellation, only the records that
        are in flight may still be stored.
        """
        if self._is_transactional:
            async with pacing.timeout(self.network, self._settings.publish_timeout_s):
                await self.transactions.add_partitions(append.partition for append in appends)
        try:
            for append in appends:
                self._enqueue(append)
            self._tasks.request_plan()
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
        if self._watch_task is not None:
            self._watch_task.cancel()

    def _enqueue(self, append: Append) -> None:
        if self._failure is not None:
            raise self._failure
        if append.partition.topic not in self._topics:
            self._topics.add(append.partition.topic)
            self.network.add_topic(append.partition.topic)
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

    def _start_requests(self) -> None:
        """Sends the next batches to each leader that can take a request."""
        requests: dict[int, _Request] = defaultdict(_Request)
        for partition, queue in list(self._queues.items()):
            if queue.is_sending:
                continue
            self._drop_unsendable(queue)
            if queue.batch is None and not queue.appends:
                del self._queues[partition]
            elif (leader := self._find_ready_leader(partition)) is not None:
                self._add_batch(partition, queue, requests[leader])
        for leader, request in requests.items():
            if request.batches:
                self._tasks.start(leader, self._send(leader, request))

    def _drop_unsendable(self, queue: _Queue) -> None:
        """Gives up the batch of `queue` if it is fenced. Then ends the appends at the head that are empty or fenced."""
        if queue.batch is not None and (error := _find_fenced_error(queue.batch.check_owned)):
            self._on_rejected(self._pop_batch(queue), error)
        while queue.appends and queue.batch is None:
            first = queue.appends[0]
            error = _find_fenced_error(first.check_owned)
            if first.records and error is None:
                return
            self._withdraw(first, error)

    def _find_ready_leader(self, partition: TopicPartition) -> int | None:
        """Returns the partition's leader if it can take a request now. Otherwise, a task waits for that."""
        if self.transactions.producer_id is None:
            if NO_BROKER not in self._tasks.running and not self.has_failed:
                self._tasks.start(NO_BROKER, self.transactions.init_producer_id())
            return None
        leader = self._tasks.find_leader(partition)
        if leader is None or leader in self._tasks.running:
            return None
        if (delay_s := self._compute_ready_s(leader) - self._loop.time()) > 0:
            self._tasks.start(leader, asyncio.sleep(min(delay_s, CHECK_INTERVAL_S)))
            return None
        return leader

    def _compute_ready_s(self, leader: int) -> float:
        """Returns when a quota lets `leader` take the next request."""
        pacer = pacing.get_pacer(self.network, leader)
        return -math.inf if pacer is None else pacer.throttled_until_s

    def _add_batch(self, partition: TopicPartition, queue: _Queue, request: _Request) -> None:
        room_bytes = self._budget.size_bytes - request.size_bytes
        if room_bytes < REQUEST_BYTES_MIN:
            request.is_full = True
            return
        batch = queue.batch = queue.batch or self._build_batch(queue, room_bytes)
        if batch is None:
            return
        request.batches[partition] = batch
        request.size_bytes += batch.size_bytes
        last = batch.appends[-1]
        has_later = bool(queue.appends) and last is not queue.appends[-1]
        has_more = has_later or len(last.offsets) + last.in_flight < len(last.records)
        request.is_full |= has_more and room_bytes < last.batch_bytes_max
        queue.is_sending = True
        self._queues[partition] = self._queues.pop(partition)

    def _build_batch(self, queue: _Queue, room_bytes: int) -> _Batch | None:
        """Returns a batch with the next records of `queue`. It exceeds `room_bytes` only with a single record."""
        first = queue.appends[0]
        records = RecordBatch(min(room_bytes, first.batch_bytes_max))
        appends: list[Append] = []
        for append in queue.appends:
            if appends and (append.is_alone or first.is_alone or append.check_owned is not first.check_owned):
                break
            start = len(append.offsets)
            unsent = map(append.records.__getitem__, range(start, len(append.records)))  # a slice would copy them all
            try:
                append.in_flight = records.add(unsent, append.now_ms)
            except Exception as error:  # a field has the wrong type; only its caller may fail
                for earlier in appends:
                    earlier.in_flight = 0
                self._withdraw(append, error)
                self._tasks.request_plan()
                return None
            if append.in_flight:
                appends.append(append)
            if start + append.in_flight < len(append.records):
                break
        batch_id = self.transactions.take_sequences(first.partition, records.count)
        data = records.build(batch_id, is_transactional=self._is_transactional, compression=self._settings.compression)
        return _Batch(data, appends, records.size_bytes)

    async def _send(self, leader: int, request: _Request) -> None:
        """Sends one request. The batches that need a retry stay in their queues, and wait for a backoff."""
        sent_s = self._loop.time()
        produce = ProduceRequest(
            {partition: batch.data for partition, batch in request.batches.items()},
            _ALL_REPLICAS,
            int(self._settings.request_timeout_s * 1000),
            self.transactions.transactional_id,
            before_write=request.check_owned,
        )
        queues = [self._queues[partition] for partition in request.batches]
        try:
            results = (await self.network.send(leader, produce)).partitions
        except FencedError:
            results = {}  # the next plan gives the fenced batches up
        except kafka.KafkaError as error:
            if not error_codes.is_retriable(error):
                raise
            self._on_retry(leader, error)
            results = {}
        for partition, result in results.items():
            self._on_result(leader, partition, result)
        if any(not result.error_code for result in results.values()):
            self._acknowledged_s[leader] = now_s = self._loop.time()
            duration_s = max(now_s, self._compute_ready_s(leader)) - sent_s
            self._budget.observe(request.size_bytes, duration_s, was_full=request.is_full)
        if any(queue.batch for queue in queues):
            await asyncio.sleep(self._backoff_s)
        for queue in queues:
            queue.is_sending = False

    def _on_result(self, leader: int, partition: TopicPartition, result: ProduceResult) -> None:
        queue = self._queues[partition]
        if result.error_code not in (0, kafka.DuplicateSequenceNumber.errno):
            error = error_codes.create_error(result.error_code, partition.topic)
            if error_codes.is_retriable(error):
                self._on_retry(leader, error)
            else:
                self._on_rejected(self._pop_batch(queue), error)
            return
        queue.acknowledged_s = self._loop.time()
        offset = result.base_offset
        for append in self._pop_batch(queue).appends:
            append.offsets += range(offset, offset + append.in_flight)
            offset += append.in_flight
            append.in_flight = 0
            if len(append.offsets) == len(append.records):
                self._withdraw(append, None)

    def _on_retry(self, leader: int, error: Exception) -> None:
        client_lifecycle.RETRY_LOG.warning("cannot store records at broker %s yet: %r", leader, error)
        if getattr(error, "invalid_metadata", False):
            self.network.force_metadata_update()

    def _pop_batch(self, queue: _Queue) -> _Batch:
        batch, queue.batch = queue.batch, None
        assert batch is not None
        self._batch_ended.set()
        return batch

    def _on_rejected(self, batch: _Batch, error: BaseException) -> None:
        """Fails the append that `error` is about. The others stay at the head of their queue and are sent again.

        The failed batch has used sequence numbers, for which the broker would wait forever. A transaction can only be
        aborted then. Other producers start new sequences with the next epoch (KIP-360). Batches that
        were built before keep their epoch.
        """
        if not self._is_transactional:
            self.transactions.restart_sequences()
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
        """Fails the appends that make no progress. Their batch would wait forever for a missing broker or topic."""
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
            leader = self.network.cluster.leader_for_partition(partition)
            pacer = pacing.get_pacer(self.network, leader)
            progress_s = max(queue.acknowledged_s, -math.inf if pacer is None else pacer.active_s)
            if queue.batch is None:  # it waits for room in a request
                progress_s = max(progress_s, self._acknowledged_s.get(leader, -math.inf))
            stalled += [append for append in queue.appends if max(progress_s, append.queued_s) <= before_s]
        return stalled
