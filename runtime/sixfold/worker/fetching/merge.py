"""Merges the topics of a function, so that it handles the events of a key in the order in which they were published.

The merger stands between the fetcher and the dispatcher. For each partition number, it holds the fetched records of all
topics and releases the earliest of their first records. Times are those of `cloudevents.get_time_us`; ties follow the
order of the function's topics. The records of one partition always keep their order, whatever their times are.

If a partition has no fetched record, an earlier record may still be on its way. The merger then asks the bus for that
partition's high watermark, and waits until the consumer has reached it. Only a request that was sent after the waiting
record was known to exist counts: after it was fetched, or after a response showed it below a high watermark. So live
records need one request for each fetch, and a backlog needs only a few. The end offsets in fetch responses (KIP-695) are
not enough, because the responses of different brokers have different ages.

The merger never waits for a time or for a record that does not exist yet. So a timestamp in the future delays its
partition only while the other topics have records. A record without a timestamp sorts first, so it directly follows
the record before it in its partition.

The retry topic and the topic of schedules are not merged. Their records have no place among the events of a key, so
they neither wait nor make others wait.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec
import structlog

from sixfold import topics
from sixfold.bus.base import Bus, BusUnavailableError, Record, TopicSpec, UnknownTopicError
from sixfold.concurrency.repeat_filter import RepeatFilter
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.fetching.fetcher import Fetcher
from sixfold.worker.ordering.queues import Run, Submit
from sixfold.worker.partition import Partition, PartitionState
from sixfold_events.records.cloudevents import get_time_us

RECHECK_INTERVAL_S = 1.0
"""Interval between requests while records wait. A high watermark is never reached if the log lost its last records."""


def select_merged_topics(function: AnyFunction, names: Sequence[str]) -> list[str]:
    """Returns those of a worker's topics, `names`, that must be merged: none, or at least two."""
    merged = [name for name in names if name not in (function.retry_topic, topics.TICKS.name)]
    return merged if len(merged) > 1 and function.ordering in ("partition", "key") else []


class _HeldRun(msgspec.Struct, order=True, gc=False):
    """Fetched records that are not released yet. Runs of different topics sort in the order of their next release."""

    time_us: int
    """That of its first record."""
    rank: int
    """The index of its topic among the function's topics."""
    request_number: int
    """The number of the first request for high watermarks that is sent after its records were known to exist."""
    run: Run

    def cut_before(self, other: _HeldRun) -> Run:
        """Removes and returns its first record, and those that follow it before the first one of `other`."""
        records = self.run.records
        for count in range(1, len(records)):
            self.time_us = get_time_us(records[count].headers, records[count].timestamp_ms)
            if self > other:
                return self.run.cut(count)
        return self.run.cut(len(records))


class _HighWatermark(NamedTuple):
    offset: int
    request_number: int


class _Input:
    """The held records of one partition, and how far the partition is known to be read."""

    def __init__(self, partition: Partition) -> None:
        self.partition = partition
        self.buffer: deque[_HeldRun] = deque()
        self.target: _HighWatermark | None = None
        """A high watermark that the consumer has not reached yet."""
        self.reached_request = 0
        """All records that were stored before the request with this number have been fetched."""

    def set_target(self, target: _HighWatermark) -> None:
        """Notes a new high watermark. An earlier one stays, so that a busy writer cannot prolong the wait."""
        if self.target is None or target.offset < self.target.offset:
            self.target = target

    def check_target(self) -> None:
        """Notes whether the consumer has reached the high watermark."""
        if self.target is not None and self.partition.read_offset >= self.target.offset:
            self.reached_request = self.target.request_number
            self.target = None


class _InputGroup:
    """Merges the partitions that have one number. Free of I/O and time."""

    def __init__(self, state: PartitionState, ranks: Mapping[str, int]) -> None:
        self._state = state
        self._ranks = ranks
        self.inputs: dict[int, _Input] = {}
        """The inputs by the rank of their topic."""
        self.awaited: list[_Input] = []
        """The inputs that may have a record before the earliest held one."""
        self._has_reported_missing_time = False

    def update_inputs(self) -> None:
        """Follows the worker's assignment. Drops the records of revoked partitions; the next owner fetches them."""
        inputs_by_partition = {source.partition: source for source in self.inputs.values()}
        self.inputs = {
            self._ranks[partition.tp.topic]: inputs_by_partition.get(partition) or _Input(partition)
            for partition in self._state.partitions
            if partition.tp.topic in self._ranks
        }

    def add(self, rank: int, run: Run, next_request_number: int, submit: Submit) -> None:
        """Holds a fetched `run` of the topic with `rank`, or submits it if no other record can precede it."""
        source = self.inputs[rank]
        records = run.records
        number = next_request_number
        if source.target is not None and records[-1].offset < source.target.offset:
            number = source.target.request_number + 1
        others = (other for other in self.inputs.values() if other is not source)
        if all(other.reached_request >= number for other in others) and not self.has_records:
            submit([run])
            return
        source.buffer.append(_HeldRun(get_time_us(records[0].headers, records[0].timestamp_ms), rank, number, run))
        if not self._has_reported_missing_time:
            self._report_missing_time(records)

    def _report_missing_time(self, records: Sequence[Record]) -> None:
        for record in records:
            if record.timestamp_ms < 0:
                self._has_reported_missing_time = True
                structlog.get_logger().warning(
                    "a record has no timestamp, so it may overtake earlier events of other topics; let the producer set "
                    "timestamps, or give the topic message.timestamp.type=LogAppendTime",
                    action="merge.no_timestamp",
                    record=f"{record.topic}:{record.partition}:{record.offset}",
                )
                return

    @property
    def has_records(self) -> bool:
        return any(source.buffer for source in self.inputs.values())

    def release(self, submit: Submit) -> None:
        """Submits all records whose place in the order is certain, and notes what the others wait for."""
        inputs = self.inputs.values()
        if not all(source.partition.accepting for source in inputs):
            self.awaited = []  # a partition that is being released is no longer fetched
            return
        for source in inputs:
            source.check_target()
        heads = [source.buffer[0] for source in inputs if source.buffer]
        heapq.heapify(heads)
        if runs := self._pop_in_order(heads):
            submit(runs)
        request_number = heads[0].request_number if heads else 0
        self.awaited = [source for source in inputs if not source.buffer and source.reached_request < request_number]
        needs_fetch = any(source.target is not None for source in self.awaited)
        for source in inputs:
            source.partition.is_ahead = needs_fetch and bool(source.buffer)

    def _pop_in_order(self, heads: list[_HeldRun]) -> list[Run]:
        """Removes records until one must wait. `heads` is a heap with the first run of each input that has one."""
        inputs = self.inputs
        reached_request = min(
            (source.reached_request for source in inputs.values() if not source.buffer), default=math.inf
        )
        runs: list[Run] = []
        while heads and heads[0].request_number <= reached_request:
            head = heapq.heappop(heads)
            source = inputs[head.rank]
            runs.append(head.cut_before(heads[0]) if heads else head.run.cut(len(head.run.records)))
            if not head.run.records:
                source.buffer.popleft()
            if source.buffer:
                heapq.heappush(heads, source.buffer[0])
            else:
                reached_request = min(reached_request, source.reached_request)
        return runs


class Merger:
    """Passes a worker's fetched records to `submit`, in the order of their times across the topics `names`.

    The caller must start the method `run` as a task.
    """

    def __init__(
        self,
        function: str,
        names: Sequence[str],
        bus: Bus,
        clock: clocks.Clock,
        settings: WorkerSettings,
        *,
        submit: Submit,
        fetcher: Fetcher,
    ) -> None:
        self._is_bus_unavailable = False
        """Whether the last request for high watermarks failed."""
        self._log = structlog.get_logger().bind(function=function)
        self._ranks = {name: rank for rank, name in enumerate(names)}
        self._bus = bus
        self._clock = clock
        self._settings = settings
        self._submit = submit
        self._fetcher = fetcher
        self._groups: dict[PartitionState, _InputGroup] = {}
        self._next_request_number = 1
        self._started_waiting = asyncio.Event()
        self._needs_request = asyncio.Event()

    def add(self, fetched: Mapping[Partition, Sequence[Record]], read_ahead: Callable[[Run], None]) -> None:
        """Takes the records of one fetch. Call it also for partitions where only the consumer's position has moved."""
        states = dict.fromkeys(partition.state for partition in fetched if partition.tp.topic in self._ranks)
        for state in states:
            if state not in self._groups:
                self._groups = {other: group for other, group in self._groups.items() if other.owned or other in states}
                self._groups[state] = _InputGroup(state, self._ranks)
            self._groups[state].update_inputs()
        for partition, records in fetched.items():
            rank = self._ranks.get(partition.tp.topic)
            partition.is_merged = rank is not None
            if records and rank is None:
                self._submit([Run(partition, list(records))])
            elif records and rank is not None:
                run = Run(partition, list(records))
                read_ahead(run)
                self._groups[partition.state].add(rank, run, self._next_request_number, self._submit)
        for state in states:
            self._release(self._groups[state])

    @property
    def is_waiting(self) -> bool:
        """Whether records are held for a reason that a restart cannot remove: an open transaction, or a bus error."""
        has_reason = self._is_bus_unavailable or self._fetcher.has_open_transaction
        return has_reason and bool(self._list_waiting_groups())

    @property
    def is_busy(self) -> bool:
        """Whether held records wait only for the bus. A paused partition waits for a handler, a retry or a batch."""
        return any(
            source.target is None or not source.partition.paused
            for group in self._groups.values()
            for source in group.awaited
            if source.partition.accepting
        )

    async def run(self, topic_specs: Mapping[str, TopicSpec]) -> None:
        """Requests high watermarks while records wait for them, until cancelled. `topic_specs` has its topics.

        Retries while the bus is unavailable, and while a deleted topic is still assigned. Raises other errors.
        """
        self._check_partition_counts(topic_specs)
        failures = 0
        repeats = RepeatFilter()
        while True:
            await self._wait_until_request_is_due()
            try:
                await self._request_high_watermarks()
                failures = 0
            except (BusUnavailableError, UnknownTopicError) as error:
                failures += 1
                if failures == 1:
                    repeats.reset()
                if repeats.is_new(error):
                    self._log.warning(
                        "cannot read the end offsets of the topics; records wait until a retry succeeds",
                        action="merge.waiting",
                        reason=str(error),
                    )
            self._is_bus_unavailable = failures > 0
            self._needs_request.clear()
            for group in self._list_waiting_groups():
                group.update_inputs()
                self._release(group)
            self._fetcher.notify_progress()
            if failures:
                await self._clock.sleep(self._settings.compute_bus_delay_s(failures))

    def _check_partition_counts(self, topic_specs: Mapping[str, TopicSpec]) -> None:
        counts = {name: topic_specs[name].partitions for name in self._ranks if name in topic_specs}
        if len(set(counts.values())) > 1:
            self._log.info(
                "the topics have different numbers of partitions, so the events of a key do not stay in order across "
                "them; give them the same number if the function needs this order",
                action="merge.partitions",
                partitions=counts,
            )

    async def _wait_until_request_is_due(self) -> None:
        if not self._list_waiting_groups():
            self._started_waiting.clear()
            await self._started_waiting.wait()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RECHECK_INTERVAL_S):
                await self._needs_request.wait()

    async def _request_high_watermarks(self) -> None:
        """Reads the high watermarks of all partitions whose number has held records, in one call."""
        number = self._next_request_number
        self._next_request_number += 1
        inputs: list[_Input] = []
        for group in self._list_waiting_groups():
            group.update_inputs()
            inputs += group.inputs.values()
        if not inputs:
            return
        offsets = await self._bus.written_offsets([source.partition.tp for source in inputs])
        for source in inputs:
            source.set_target(_HighWatermark(offsets[source.partition.tp].end, number))

    def _release(self, group: _InputGroup) -> None:
        group.release(self._submit)
        if group.awaited:
            self._started_waiting.set()
        if any(source.target is None for source in group.awaited):
            self._needs_request.set()

    def _list_waiting_groups(self) -> list[_InputGroup]:
        return [group for group in self._groups.values() if group.awaited or group.has_records]
