"""Sends the writer's log records (redo) to the storage nodes, without letting an unavailable zone delay other zones.

Normally each batch is published to all nodes in one call. If a call hangs or fails because a zone's broker is
unavailable, each node gets its own bounded queue, with one call at a time. A full queue drops new batches. Its
node then has a gap, which is repaired later. Once all queues are empty, batches are published in joint calls again.
A writer starts with separate queues, because it often takes over after the loss of a zone.
"""

from __future__ import annotations

import asyncio
import collections
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

import msgspec
import structlog

from sixfold import publisher
from sixfold.bus.base import BusError, Channel, NewRecord, RecordTooLargeError, UnknownTopicError
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold_events import Event
from sixfold_events.records.cloudevents import Header
from sixfold_events.types.volume import VolumeLogTruncated, VolumeNodeAcknowledged, VolumeNodeAdmitted, VolumeRedoBatch
from sixfold_functions.volume.nodes.record_encoder import RecordEncoder
from sixfold_functions.volume.protocol import recovery, redo_codec, sequencer
from sixfold_functions.volume.protocol.membership import INITIAL, Membership
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX

CALLS_MAX = 2
"""Maximum number of publish calls to all nodes in flight: the records of one are being stored while the next one is
collected. More calls would only make batches smaller."""
STALL_S = 3.0
"""Duration after which a publish call counts as hanging, because a partition's leader is probably unavailable."""
QUEUE_BYTES_MAX = 32 * 1024 * 1024
RETRY_S = 0.2


class EncodedBatch(NamedTuple):
    """An event for the storage nodes, encoded once with its headers, so that it can be sent to each of them."""

    value: bytes
    headers: Sequence[Header]


class _NodeQueue:
    """The queue of events for one storage node. With separate queues, an unreachable node does not delay the others."""

    def __init__(self) -> None:
        self.batches: collections.deque[EncodedBatch] = collections.deque()
        self.size_bytes = 0
        self.task: asyncio.Task[None] | None = None
        self.dropped = 0


class PartitionSender:
    """Publishes the writer's encoded events to the bus partitions of the storage nodes, one partition per node.

    The method `has_capacity` says whether more may be sent now. The event `send_due` is set when sending may be
    possible again.
    """

    def __init__(
        self, channel: Channel, topic: str, key: bytes, *, clock: clocks.Clock, send_due: asyncio.Event
    ) -> None:
        self._channel = channel
        self._topic = topic
        self._key = key
        self._clock = clock
        self._calls: dict[asyncio.Task[None], float] = {}
        self._queues: dict[str, _NodeQueue] = {}
        self._joint = False
        self._closed = False
        self._log = structlog.get_logger()
        self._send_due = send_due
        self._failure: Exception | None = None
        self._failed = asyncio.Event()
        self.last_error = ""
        """Last error of the bus, as text; empty if there was none."""
        self.set_membership(INITIAL)

    def set_membership(self, membership: Membership) -> None:
        """Sets the storage nodes that receive all events.

        Removed nodes get only the events that are addressed to them.
        """
        self._sets = membership.quorum_sets
        self._members = membership.members
        self._partitions = {node_placement.node: node_placement.partition for node_placement in membership.placements}
        for node in self._partitions:
            self._queues.setdefault(node, _NodeQueue())

    @property
    def dropped(self) -> int:
        """Number of events that were not sent because a node's queue was full."""
        return sum(queue.dropped for queue in self._queues.values())

    def has_capacity(self) -> bool:
        """Whether more events may be sent now.

        Normally, fewer than `CALLS_MAX` publish calls must be in flight. While each node has its own queue, a write
        quorum of nodes must have fewer than `CALLS_MAX` queued events.
        """
        if self._joint:
            return len(self._calls) < CALLS_MAX
        free = [node for node in self._members if len(self._queues[node].batches) < CALLS_MAX]
        return FOUR_OF_SIX.is_write_quorum(free, self._sets)

    def send(self, batch: EncodedBatch, nodes: Iterable[str]) -> None:
        """Sends the encoded event `batch` to the storage nodes named in `nodes`, without waiting.

        Events may arrive out of order.
        """
        names = tuple(nodes)
        if self._joint and names == self._members:
            task = asyncio.create_task(self._store([batch], names), name="volume-redo")
            self._calls[task] = self._clock.monotonic()
            task.add_done_callback(self._on_call_done)
            return
        for node in names:
            self._enqueue(node, batch)

    async def _store(self, batches: Sequence[EncodedBatch], nodes: Iterable[str]) -> None:
        """Publishes the encoded batches in `batches` to the storage nodes that are named in `nodes`.

        Retries while the bus is unavailable, so a batch may be stored twice. The nodes detect duplicates by epoch and
        LSN.
        """
        partitions = [self._partitions[node] for node in nodes]
        records = [
            NewRecord(topic=self._topic, value=batch.value, key=self._key, headers=batch.headers) for batch in batches
        ]
        while not self._closed:
            try:
                await self._channel.store(records, partitions)
                return
            except (UnknownTopicError, RecordTooLargeError) as error:
                self._fail(error)
                return
            except BusError as error:
                self.last_error = str(error)
                self._log.warning("cannot publish redo; retrying", action="volume.redo.rejected", error=str(error))
                await self._clock.sleep(RETRY_S)

    def _on_call_done(self, task: asyncio.Task[None]) -> None:
        self._calls.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(error if isinstance(error, Exception) else RuntimeError(repr(error)))
        self._rejoin()
        self._send_due.set()

    def _fail(self, error: Exception) -> None:
        if self._failure is None:
            self._failure = error
        self._failed.set()

    async def raise_on_failure(self) -> None:
        """Waits until a publish call fails with an error that no retry can fix, and raises that error."""
        await self._failed.wait()
        assert self._failure is not None
        raise self._failure

    def _enqueue(self, node: str, batch: EncodedBatch) -> None:
        queue = self._queues[node]
        if queue.size_bytes + len(batch.value) > QUEUE_BYTES_MAX:
            queue.dropped += 1
            return
        queue.batches.append(batch)
        queue.size_bytes += len(batch.value)
        if queue.task is None:
            queue.task = asyncio.create_task(self._drain(node, queue), name=f"volume-redo-{node}")
            queue.task.add_done_callback(self._on_call_done)

    async def _drain(self, node: str, queue: _NodeQueue) -> None:
        while queue.batches:
            batches: list[EncodedBatch] = []
            size = 0
            while queue.batches and (not batches or size + len(queue.batches[0].value) <= 1_000_000):
                batches.append(queue.batches.popleft())
                size += len(batches[-1].value)
            await self._store(batches, [node])
            queue.size_bytes -= size
            self._send_due.set()
        queue.task = None

    def check(self) -> None:
        """Switches to a separate send queue for each node if a publish to all nodes hangs. Call it regularly."""
        now = self._clock.monotonic()
        if self._joint and any(now - started > STALL_S for started in self._calls.values()):
            self._joint = False
            self._log.warning("publishing redo hangs; sending to each node separately", action="volume.redo.split")
            self._send_due.set()

    def _rejoin(self) -> None:
        if not self._joint and not self._calls and all(self._queues[node].task is None for node in self._members):
            self._joint = True

    def _list_tasks(self) -> list[asyncio.Task[None]]:
        return [*self._calls, *(queue.task for queue in self._queues.values() if queue.task is not None)]

    async def flush(self) -> None:
        """Waits until the bus has all events."""
        while tasks := [task for task in self._list_tasks() if not task.done()]:
            await asyncio.wait(tasks)

    async def close(self) -> None:
        """Cancels all sending. Events that were not sent yet are lost."""
        self._closed = True
        await cancel_and_wait(*self._list_tasks())


# What a writer sends to the nodes: new and repeated batches, the durable LSN, truncations.


class Transport(Protocol):
    """Sends encoded events to nodes: a `PartitionSender`, or the bus of a simulator."""

    def send(self, batch: EncodedBatch, nodes: Iterable[str]) -> None:
        """Sends the event `batch` to the partitions of the storage nodes named in `nodes`, without waiting."""


class Retention(Protocol):
    """Knows which old records the nodes must keep: a `ReadPointRegistry`, or the model of a simulator."""

    def compute_low_water(self, durable_lsn: int) -> int:
        """Returns the LSN below which no reader reads."""

    def compute_retention_limits(self, low_water_lsn: int) -> tuple[int, int]:
        """Returns the last LSN that all backups have, and the last LSN that the user allowed to delete."""


class RedoSender:
    """Builds the events that a writer sends to the storage nodes (batches, heartbeats, truncations) and sends them."""

    def __init__[T](
        self,
        transport: Transport,
        writer_recovery: recovery.Recovery,
        writer_sequencer: sequencer.Sequencer[T],
        retention: Retention,
        *,
        volume: str,
        source: str,
        clock: clocks.Clock,
    ) -> None:
        self._transport = transport
        self._recovery = writer_recovery
        self._sequencer = writer_sequencer
        self.retention = retention
        self._volume = volume
        self._source = source
        self._clock = clock
        self._envelope = RecordEncoder(VolumeRedoBatch, source, "", clock, encode=redo_codec.encode)
        self.durable_at_ms = 0
        """Time at which the records up to the current durable LSN became durable."""
        self.announced_lsn = 0
        """Highest durable LSN that was sent to all nodes."""
        self.sent_at = 0.0
        """When a batch was last sent to all nodes; monotonic."""

    def send(self, event: Event, *nodes: str) -> None:
        """Sends `event` to the storage nodes `nodes`, or to all members if none are given.

        It is encoded once, because it is the same for every node.
        """
        if not nodes and isinstance(event, VolumeRedoBatch):
            self.on_sent(event)
        self._transport.send(self._encode(event), nodes or self._recovery.membership.members)

    def on_sent(self, batch: VolumeRedoBatch) -> None:
        """Notes that `batch` is on its way to all members."""
        self.announced_lsn = max(self.announced_lsn, batch.durable_lsn)
        self.sent_at = self._clock.monotonic()

    def _encode(self, event: Event) -> EncodedBatch:
        if isinstance(event, VolumeRedoBatch):
            record = self._envelope.record(event)
        else:
            record = publisher.create_record(event, source=self._source, clock=self._clock)
        assert record.value is not None
        return EncodedBatch(record.value, record.headers)

    def build_batch(self, batch: sequencer.RedoBatch) -> VolumeRedoBatch:
        """Builds the event that carries `batch` to the storage nodes.

        Adds the epoch, the durable LSN, and the LSNs that tell the nodes which old records they may delete.
        """
        epoch = self._recovery.epoch
        low_water_lsn = self.retention.compute_low_water(self._sequencer.durable_lsn)
        backup_lsn, trimmed_lsn = self.retention.compute_retention_limits(low_water_lsn)
        return VolumeRedoBatch(
            volume=self._volume,
            epoch=epoch,
            origin_epoch=epoch,
            first_lsn=batch.first_lsn,
            backlink_lsn=batch.first_lsn - 1,
            backlink_epoch=batch.backlink_epoch,
            payloads=batch.payloads,
            consistency_points=batch.consistency_points,
            durable_lsn=self._sequencer.durable_lsn,
            request_ids=[request.request_id for request, _, _ in batch.requests],
            request_last_lsns=[last_lsn for _, last_lsn, _ in batch.requests],
            request_sizes=[size for _, _, size in batch.requests],
            request_offsets=[request.offset for request, _, _ in batch.requests],
            committed_at_ms=batch.committed_at_ms,
            durable_at_ms=self.durable_at_ms,
            low_water_lsn=low_water_lsn,
            backup_lsn=backup_lsn,
            trimmed_lsn=trimmed_lsn,
        )

    def build_heartbeat(self) -> VolumeRedoBatch:
        """Creates a batch without records, which tells the storage nodes the last LSN and the durable LSN.

        All later records have a higher timestamp than this batch.
        """
        first_lsn = self._sequencer.last_lsn + 1
        backlink_epoch = self._sequencer.backlink_epoch
        timestamp_ms = self._sequencer.issue_heartbeat_timestamp(clocks.now_ms(self._clock))
        return self.build_batch(sequencer.RedoBatch(first_lsn, backlink_epoch, [], [], [], 0, timestamp_ms))

    def from_memory(self, first_lsn: int, last_lsn: int) -> list[VolumeRedoBatch]:
        """Returns the batches with records from `first_lsn` to `last_lsn` from the writer's memory.

        The writer keeps only batches that are not durable yet. The list is empty if `first_lsn` is older than those.
        """
        if first_lsn < self._sequencer.get_window_first_lsn():
            return []
        return [self.build_batch(batch) for batch in self._sequencer.window(first_lsn, last_lsn)]

    def resend(self, batch: VolumeRedoBatch, node: str) -> None:
        """Sends a stored batch again to the storage node named `node`, which lacks it.

        The batch is sent with the current epoch; its field `origin_epoch` does not change. The current durable LSN is
        included, so the node need not keep the batch in memory.
        """
        resent = msgspec.structs.replace(batch, epoch=self._recovery.epoch)
        if self._sequencer.durable_lsn > batch.durable_lsn:
            resent = msgspec.structs.replace(
                resent, durable_lsn=self._sequencer.durable_lsn, durable_at_ms=self.durable_at_ms
            )
        self.send(resent, node)

    def build_admission(self, ack: VolumeNodeAcknowledged) -> VolumeNodeAdmitted:
        """Creates the event that lets a storage node count for the quorum, after the node was added or lost its log.

        The node is the sender of `ack`. The event has the volume's last LSN; the node counts once it has all records up
        to that LSN.
        """
        epoch_start = self._recovery.epoch_start
        assert epoch_start is not None
        return VolumeNodeAdmitted(
            volume=self._volume,
            epoch=self._recovery.epoch,
            node=ack.node,
            incarnation=ack.incarnation,
            last_lsn=max(epoch_start.durable_lsn, self._sequencer.last_lsn),
        )

    def build_truncation(self, ahead_records_max: int) -> VolumeLogTruncated:
        """Creates the event that starts this writer's epoch. It tells the nodes where to truncate their logs."""
        epoch_start = self._recovery.epoch_start
        assert epoch_start is not None
        return VolumeLogTruncated(
            volume=self._volume,
            epoch=self._recovery.epoch,
            source_epoch=epoch_start.source.log_epoch,
            durable_lsn=epoch_start.durable_lsn,
            upper_lsn=epoch_start.durable_lsn + ahead_records_max,
        )
