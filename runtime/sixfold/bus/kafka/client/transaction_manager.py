"""The id and the sequence numbers of one producer, and its requests to the coordinators of its transactions.

Source: KIP-98 and KIP-360, and the class of this name in Kafka's own client.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from aiokafka import errors as kafka
from aiokafka.client import ConnectionGroup, CoordinationType
from aiokafka.protocol import transaction as requests
from aiokafka.structs import OffsetAndMetadata

from sixfold.bus.base import TopicPartition
from sixfold.bus.kafka.client import error_codes
from sixfold.bus.kafka.client.raw_protocol import group_by_topic
from sixfold.bus.kafka.client.record_batch import BatchId
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.concurrency import tasks
from sixfold.concurrency.backoff import Backoff

EPOCH_MAX = 2**15 - 2
SEQUENCE_MODULUS = 2**31
MARKER_BACKOFF = Backoff(0.001, 0.02)
"""Delays a transaction while the brokers write the markers of the last one. That takes about a millisecond."""


class _Coordinator(NamedTuple):
    """Selects a broker. Without a key, any broker will do."""

    kind: int
    key: str | None


class TransactionManager:
    """A transaction begins with its first partition or offset. After an error, it can only be aborted.

    The methods retry until a broker accepts or rejects their request, so callers need a timeout. They raise KafkaError.
    """

    def __init__(self, network: Any, settings: KafkaSettings, transactional_id: str | None) -> None:
        self.transactional_id = transactional_id
        self.producer_id: int | None = None
        self.is_open = False
        """Whether a transaction may have begun, and its end was not requested."""
        self._network = network
        self._settings = settings
        self._coordinator = _Coordinator(CoordinationType.TRANSACTION, transactional_id)
        self._brokers: dict[_Coordinator, int] = {}
        self._epoch = 0
        self._sequences: dict[TopicPartition, int] = {}
        self._partitions: set[TopicPartition] = set()
        """Those of the open transaction."""
        self._attempt: asyncio.Task[Any] | None = None
        self._is_stopped = False
        self._is_closed = False

    async def init_producer_id(self) -> None:
        """Gets a new id or epoch. That fences earlier producers with the transactional id, and ends their transaction."""
        timeout_ms = int(self._settings.transaction_timeout_s * 1000)
        response = await self._call(requests.InitProducerIdRequest(self.transactional_id, timeout_ms))
        self.producer_id = response.producer_id
        self._epoch = response.producer_epoch
        self._sequences.clear()

    def take_sequences(self, partition: TopicPartition, count: int) -> BatchId:
        """Returns the id of the partition's next batch, which has `count` records."""
        assert self.producer_id is not None
        sequence = self._sequences.get(partition, 0)
        self._sequences[partition] = (sequence + count) % SEQUENCE_MODULUS
        return BatchId(self.producer_id, self._epoch, sequence)

    def restart_sequences(self) -> None:
        """Gives a producer without transactions its next epoch. After the last one, it needs `init_producer_id`."""
        self._sequences.clear()
        self._epoch += 1
        if self._epoch > EPOCH_MAX:
            self.producer_id = None

    async def add_partitions(self, partitions: Iterable[TopicPartition]) -> None:
        """Lets the transaction write to `partitions`. Each gets a marker, also without a record."""
        if missing := sorted(set(partitions) - self._partitions):
            self.is_open = True
            topics = [(topic, [number for _, number in own]) for topic, own in group_by_topic(missing)]
            await self._call(requests.AddPartitionsToTxnRequest(*self._identity, topics))
            self._partitions.update(missing)

    async def add_offsets(self, group: str, offsets: Mapping[TopicPartition, OffsetAndMetadata]) -> None:
        """Makes the transaction commit offsets of `group`."""
        self.is_open = True
        await self._call(requests.AddOffsetsToTxnRequest(*self._identity, group))
        topics = [
            (topic, [(partition.partition, *offsets[partition]) for partition in own])
            for topic, own in group_by_topic(sorted(offsets))
        ]
        request = requests.TxnOffsetCommitRequest(self.transactional_id, group, self.producer_id, self._epoch, topics)
        await self._call(request, _Coordinator(CoordinationType.GROUP, group))

    async def end(self, *, commits: bool) -> None:
        """Commits or aborts the transaction, if one has begun. None of its batches may be in flight."""
        if self._is_stopped and commits:
            raise kafka.ProducerClosed
        if self._attempt is not None and not self._attempt.done():  # it must not arrive after the end
            await asyncio.wait({self._attempt})
        if self.is_open:
            self.is_open = False
            self._partitions.clear()
            await self._call(requests.EndTxnRequest(*self._identity, commits), is_abort=not commits)

    def stop(self) -> None:
        """Fails all further requests, except that of an abort."""
        self._is_stopped = True

    async def close(self) -> None:
        self._is_stopped = self._is_closed = True
        if self._attempt is not None:
            await tasks.cancel_and_wait(self._attempt)

    @property
    def _identity(self) -> tuple[str | None, int | None, int]:
        return self.transactional_id, self.producer_id, self._epoch

    async def _call(self, request: Any, coordinator: _Coordinator | None = None, *, is_abort: bool = False) -> Any:
        coordinator = coordinator or self._coordinator
        for attempt_count in itertools.count(1):
            if self._is_closed or (self._is_stopped and not is_abort):
                break
            # In a task, so that it outlives a cancelled caller, and ends with the producer.
            attempt = self._attempt = asyncio.Task(
                self._send(request, coordinator), loop=asyncio.get_running_loop(), eager_start=True
            )
            attempt.add_done_callback(tasks.discard_error)
            await asyncio.wait({attempt})
            if attempt.cancelled():
                break
            error = attempt.exception()
            if error is None or not error_codes.is_retriable(error):
                return attempt.result()
            if isinstance(error, kafka.ConcurrentTransactions):
                await asyncio.sleep(MARKER_BACKOFF.compute_delay_s(attempt_count))
            else:
                self._brokers.pop(coordinator, None)
                self._network.force_metadata_update()
                await asyncio.sleep(self._settings.retry_backoff_ms / 1000)
        raise kafka.ProducerClosed

    async def _send(self, request: Any, coordinator: _Coordinator) -> Any:
        try:
            broker = await self._find_broker(coordinator)
            response = await self._network.send(broker, request, group=ConnectionGroup.COORDINATION)
            _check_response(response)
        except kafka.TransactionalIdAuthorizationFailed:
            raise kafka.TransactionalIdAuthorizationFailed(self.transactional_id) from None
        return response

    async def _find_broker(self, coordinator: _Coordinator) -> int:
        if coordinator.key is None:
            return int(self._network.get_random_node())
        if coordinator not in self._brokers:
            self._brokers[coordinator] = await self._network.coordinator_lookup(*coordinator)
        return self._brokers[coordinator]


def _check_response(response: Any) -> None:
    """Raises the error of a response. If one partition has an error, the others report that they were not tried."""
    if not hasattr(response, "errors"):
        if response.error_code:
            raise error_codes.create_error(response.error_code)
        return
    errors = [error_codes.create_error(code, topic) for topic, own in response.errors for _, code in own if code]
    if errors:
        raise min(errors, key=lambda error: isinstance(error, kafka.OperationNotAttempted))
