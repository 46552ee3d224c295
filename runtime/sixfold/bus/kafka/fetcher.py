"""Fetches the partitions of one consumer, and keeps their positions.

Each broker has at most one fetch, and gets the next one when the consumer has taken the last response. A position
advances at that moment. `fetch_scheduler.py` may delay a fetch, and `long_polling.py` may extend it.
"""

from __future__ import annotations

import asyncio
import functools
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from aiokafka import errors as kafka

from sixfold.bus.base import TopicPartition, compute_fetch_share_bytes
from sixfold.bus.kafka.client import client_lifecycle, error_codes
from sixfold.bus.kafka.client.batch_reader import FetchedRecords
from sixfold.bus.kafka.client.broker_tasks import BrokerTasks
from sixfold.bus.kafka.client.fetch_scheduler import FetchScheduler
from sixfold.bus.kafka.client.raw_protocol import NO_BROKER, FetchPosition, FetchRequest, FetchResponse, FetchResult
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.leader_epochs import EpochTracker
from sixfold.bus.kafka.long_polling import LongPoller, SharedFetcher

REPLICA_S = 300.0
"""How long a partition is read from the replica that its leader has named (KIP-392), as in Kafka's own client."""

_REPORTED_ERRORS = (kafka.OffsetOutOfRangeError, kafka.TopicAuthorizationFailedError)
_MOVED_ERRORS = (kafka.NotLeaderForPartitionError, kafka.UnknownTopicOrPartitionError)


@dataclass(slots=True)
class _PartitionState:
    offset: int = 0
    """Where the records that were not taken start."""
    is_paused: bool = True
    high_watermark: int = 0
    last_stable_offset: int = 0
    replica: int = NO_BROKER
    replica_until_s: float = 0.0


class Fetcher:
    """Other threads may call `get_position` and `count_blocked`."""

    def __init__(
        self, settings: KafkaSettings, tuner: client_lifecycle.FetchTuner, shared: SharedFetcher, epochs: EpochTracker
    ) -> None:
        self.scheduler = FetchScheduler()
        self._settings = settings
        self._tuner = tuner
        self._epochs = epochs
        self._poller = LongPoller(shared, functools.partial(self.scheduler.fetch, self._send))
        self._states: dict[TopicPartition, _PartitionState] = {}
        self._unread: dict[TopicPartition, FetchResult | Exception] = {}
        self._changed = asyncio.Event()
        self._failure: Exception | None = None
        self._network: Any = None
        self._tasks: BrokerTasks

    def start(self, network: Any) -> None:
        """Uses the aiokafka network client `network`, which must track the topics of all assignments."""
        self._network = network
        self._tasks = BrokerTasks(network, self._start_fetches, self._fail, self._settings.retry_backoff_ms / 1000)
        self._tuner.consumers.add(self)

    async def close(self) -> None:
        """Ends the fetches, and the waits for them."""
        self._tuner.consumers.discard(self)
        self.wake()
        if self._network is not None:
            await self._tasks.close()
        self._unread.clear()

    @property
    def is_idle(self) -> bool:
        """Whether the consumer waits for records, and has had none for about `long_polling.WAIT_MS_MAX`."""
        return bool(self._poller.idle_brokers) and self._tasks.running.keys() <= self._poller.idle_brokers

    def assign(self, partitions: Iterable[TopicPartition]) -> None:
        """Replaces the partitions. Each needs `seek` and `resume` before it is fetched."""
        self._states = {partition: _PartitionState() for partition in partitions}
        self._unread.clear()
        for broker in self._poller.extended:
            self._tasks.running[broker].cancel()

    def seek(self, partition: TopicPartition, offset: int) -> None:
        """Continues at `offset`, and discards what was fetched. Ignores a partition that is no longer assigned."""
        if (state := self._states.get(partition)) is not None:
            state.offset = offset
            self._unread.pop(partition, None)
            self._tasks.request_plan()

    def pause(self, partitions: Iterable[TopicPartition]) -> None:
        for partition in partitions:
            self._states[partition].is_paused = True

    def resume(self, partitions: Iterable[TopicPartition]) -> None:
        for partition in partitions:
            self._states[partition].is_paused = False
            self._tasks.request_plan()

    def get_position(self, partition: TopicPartition) -> int:
        """Returns the offset after the records that were taken; 0 if the partition was just revoked."""
        state = self._states.get(partition)
        return 0 if state is None else state.offset

    def count_blocked(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """Implements `Consumer.in_transaction`."""
        counts = {}
        for partition in partitions:
            state = self._states.get(partition) or _PartitionState()
            stable_offset = state.last_stable_offset
            if stable_offset <= state.offset and stable_offset < state.high_watermark:
                counts[partition] = state.high_watermark - stable_offset
        return counts

    def take(self) -> dict[TopicPartition, FetchedRecords]:
        """Returns the fetched records, and moves the positions past them. Those of paused partitions are dropped.

        Raises KafkaError. The argument of OffsetOutOfRangeError has the rejected offset by partition.
        """
        if self._failure is not None:
            raise self._failure
        self._changed.clear()
        taken: dict[TopicPartition, FetchedRecords] = {}
        for partition, unread in list(self._unread.items()):
            if isinstance(unread, Exception) and taken:
                break
            del self._unread[partition]
            self._tasks.request_plan()
            state = self._states[partition]
            if state.is_paused:
                continue
            if isinstance(unread, Exception):
                raise unread
            taken[partition] = FetchedRecords(partition, unread.records, state.offset, unread.aborted)
            state.offset = taken[partition].end_offset
        return taken

    async def wait(self, timeout_s: float) -> bool:
        """Waits for a response or a call of `wake` since the last `take`. Returns False after `timeout_s`."""
        if timeout_s <= 0:
            return False
        try:
            async with asyncio.timeout(timeout_s):
                return await self._changed.wait()
        except TimeoutError:
            return False

    def wake(self) -> None:
        self._changed.set()

    def _fail(self, error: Exception) -> None:
        self._failure = error
        self.wake()

    def _start_fetches(self) -> None:
        """Sends a fetch to each broker that can take one. Interrupts an extended fetch that lacks a position."""
        if self._failure is not None:
            return
        wanted: dict[int, dict[TopicPartition, FetchPosition]] = defaultdict(dict)
        unread_brokers = set()
        for partition, state in self._states.items():
            if state.is_paused or (broker := self._select_broker(partition, state)) is None:
                continue
            if partition in self._unread:
                unread_brokers.add(broker)
            else:
                wanted[broker][partition] = FetchPosition(state.offset, self._epochs.get_epoch(partition))
        for broker, positions in wanted.items():
            if broker in self._poller.extended:
                if not positions.items() <= self._poller.extended[broker].items():
                    self._tasks.running[broker].cancel()
            elif broker not in self._tasks.running and broker not in unread_brokers:
                self._tasks.start(broker, self._fetch(broker, positions))

    def _select_broker(self, partition: TopicPartition, state: _PartitionState) -> int | None:
        if state.replica != NO_BROKER:
            is_known = self._network.cluster.broker_metadata(state.replica) is not None
            if is_known and asyncio.get_running_loop().time() < state.replica_until_s:
                return state.replica
            state.replica = NO_BROKER
        return self._tasks.find_leader(partition)

    async def _send(self, broker: int, request: FetchRequest) -> FetchResponse:
        response: FetchResponse = await self._network.send(broker, request)
        return response

    async def _fetch(self, broker: int, positions: Mapping[TopicPartition, FetchPosition]) -> None:
        """Sends one fetch. Pauses afterwards if it got only errors, because the next one would get them immediately."""
        states = self._states
        partition_bytes = self._tuner.partition_bytes
        request = FetchRequest(
            positions,
            self._tuner.wait_ms,
            bytes_max=client_lifecycle.FULL_PARTITIONS_PER_FETCH * partition_bytes,
            partition_bytes_max=min(partition_bytes, compute_fetch_share_bytes(len(states))),
            rack=self._settings.rack or "",
        )
        try:
            response = await self._poller.fetch(broker, request)
            if response.error_code:
                raise error_codes.create_error(response.error_code)
        except kafka.KafkaError as error:
            if not error_codes.is_retriable(error):
                raise
            client_lifecycle.RETRY_LOG.error("cannot fetch from broker %s: %r", broker, error)
            for partition in positions:
                states[partition].replica = NO_BROKER
        else:
            if states is not self._states or self._on_response(positions, response):
                return
        self._network.force_metadata_update()
        if self._unread.keys().isdisjoint(positions):
            await asyncio.sleep(self._settings.retry_backoff_ms / 1000)

    def _on_response(self, positions: Mapping[TopicPartition, FetchPosition], response: FetchResponse) -> bool:
        """Returns False if the next fetch needs new metadata."""
        is_current = True
        for partition, result in response.partitions.items():
            state = self._states[partition]
            position = positions[partition]
            if state.offset != position.offset or partition in self._unread:  # a seek, or another leader was faster
                continue
            if code := self._epochs.check_response(partition, position.leader_epoch, result.error_code):
                state.replica = NO_BROKER
                is_current &= self._on_error(partition, position.offset, code)
            else:
                is_current &= self._on_result(partition, state, result)
        if self._unread:
            self.wake()
        return is_current

    def _on_result(self, partition: TopicPartition, state: _PartitionState, result: FetchResult) -> bool:
        """Returns False if the leader names a replica that is not known yet, because its broker has just returned."""
        state.high_watermark = result.high_watermark
        state.last_stable_offset = result.last_stable_offset
        if result.records:
            self._unread[partition] = result
        if result.preferred_replica == NO_BROKER:
            return True
        state.replica = result.preferred_replica
        state.replica_until_s = asyncio.get_running_loop().time() + REPLICA_S
        return self._network.cluster.broker_metadata(state.replica) is not None

    def _on_error(self, partition: TopicPartition, offset: int, code: int) -> bool:
        """Returns True if the consumer gets the error. Otherwise the fetch is repeated."""
        error = error_codes.create_error(code, partition.topic)
        if isinstance(error, _REPORTED_ERRORS):
            is_out_of_range = isinstance(error, kafka.OffsetOutOfRangeError)
            self._unread[partition] = kafka.OffsetOutOfRangeError({partition: offset}) if is_out_of_range else error
            return True
        if not isinstance(error, _MOVED_ERRORS):
            client_lifecycle.RETRY_LOG.warning("cannot fetch %s:%s: %r", *partition, error)
        return False
