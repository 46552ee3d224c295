"""The service `volume.storage`: runs one storage node of a volume as a process.

The node reads one fixed partition and never joins a consumer group. In a group, a rebalance could give the partition of
a stopped node to another node, and two replicas would be on one disk. The node stores its read position in its own log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence

import msgspec
import structlog

from sixfold import publisher
from sixfold.bus.base import (
    LATEST,
    Bus,
    BusError,
    Channel,
    Consumer,
    NewRecord,
    Record,
    RecordTooLargeError,
    TopicPartition,
)
from sixfold.concurrency.tasks import cancel_and_wait, race
from sixfold.machine import clock as clocks
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeNodeAcknowledged,
    VolumeReadReplied,
    VolumeReadRequested,
    VolumeScrubReported,
    VolumeScrubRequested,
)
from sixfold_functions.volume import topics
from sixfold_functions.volume.nodes import discovery, disk
from sixfold_functions.volume.nodes.node_client import PREFETCHES_MAX
from sixfold_functions.volume.nodes.record_encoder import RecordEncoder
from sixfold_functions.volume.protocol import link, placement, redo_codec
from sixfold_functions.volume.storage import garbage_collector, gossip, links, node, scrub, state_sync
from sixfold_functions.volume.storage.node import StorageNode

# Groups of records from a node's partition. Each group becomes one frame of its log, with one fsync.

GROUP_BYTES_MAX = 8 * 1024 * 1024
"""Size at which a group ends. It also limits what a failed write can lose."""


def group_records(records: Sequence[Record]) -> Iterator[list[Record]]:
    """Splits `records` into groups, in order. A group ends once it has `GROUP_BYTES_MAX` bytes."""
    group: list[Record] = []
    size = 0
    for record in records:
        group.append(record)
        size += len(record.value or b"")
        if size >= GROUP_BYTES_MAX:
            yield group
            group = []
            size = 0
    if group:
        yield group


FETCH_RECORDS_MAX = 500
PEER_REPLIES_MAX = 2 * PREFETCHES_MAX
"""Number of replies to one other node that may wait for its broker. Further ones are dropped."""


class StorageService:
    """Runs one storage node on the bus: stores the writer's batches, acknowledges them, and replies to requests.

    It also runs the node's background tasks, such as repair and garbage collection.
    """

    def __init__(
        self,
        bus: Bus,
        node: StorageNode,
        node_placement: placement.NodePlacement,
        *,
        registered: bool,
        free_space: disk.FreeSpace,
        registry: TypeRegistry,
        clock: clocks.Clock,
        pace: scrub.ScrubRate | None = None,
    ) -> None:
        """Creates the service for the storage node `node`.

        `registered` is True if the membership topic already records that this node has had a log.
        """
        name = node.acceptor.node
        volume = node.acceptor.volume
        self._registered = registered
        self._bus = bus
        self._node = node
        self._free_space = free_space
        self._peer_replies: dict[asyncio.Task[None], int] = {}
        """Tasks that send replies to other nodes, with the partition of each."""
        self._registry = registry
        self._clock = clock
        self._topics = placement.topics(volume)
        self._redo = TopicPartition(self._topics.redo, node_placement.partition)
        self._reads = TopicPartition(self._topics.node_requests, node_placement.partition)
        self._source = f"/volumes/{volume}/nodes/{name}"
        self._log = structlog.get_logger().bind(volume=volume, node=name)
        self._acks = RecordEncoder(
            VolumeNodeAcknowledged, self._source, self._topics.acks, clock, encode=redo_codec.encode_ack
        )
        self._ack: VolumeNodeAcknowledged | None = None
        self._ack_due = asyncio.Event()
        path = bus.get_socket_path(link.socket_name(volume, name))
        self._links = links.LinkServer(node, path, acknowledge=self._acknowledge)
        self._gossip = gossip.Gossip(
            node, bus, registry=registry, clock=clock, partition=node_placement.partition, acknowledge=self._acknowledge
        )
        self._state_sync = state_sync.StateSync(
            node, bus, registry=registry, clock=clock, acknowledge=self._acknowledge
        )
        self._scrubber = scrub.Scrubber(node, bus, registry=registry, clock=clock, report=self._report, pace=pace)

    async def run(self, stopping: asyncio.Event, ready: Callable[[], None] | None = None) -> None:
        """Runs the storage node until `stopping` is set or the node is no longer a member.

        Calls `ready` once the node handles requests. Raises the segment log's error after any failure of the disk.
        """
        start = await self._start_offset()
        async with (
            self._bus.channel(self._redo, start) as redo,
            self._bus.assign([self._reads], start=LATEST) as reads,
            self._links,
        ):
            await reads.seek(self._reads, (await self._bus.offsets(self._reads)).end)
            self._acknowledge(self._node.acceptor.build_acknowledgement())
            if ready is not None:
                ready()
            self._log.info("node started", action="volume.node.started", position=start, **self._get_lsns())
            try:
                await race(
                    self._consume(redo),
                    self._links.watch(),
                    self._send_acks(redo),
                    self._serve_requests(reads),
                    self._gossip.run(),
                    self._state_sync.run(),
                    garbage_collector.run(self._node.collector, self._clock),
                    self._scrubber.run(),
                    stopping.wait(),
                )
            finally:
                await cancel_and_wait(*self._peer_replies)
        self._log.info("node stopped", action="volume.node.stopped", **self._get_lsns())

    def _get_lsns(self) -> dict[str, int]:
        acceptor = self._node.acceptor
        return {"complete_lsn": acceptor.prefix.complete_lsn, "incarnation": acceptor.incarnation}

    async def _start_offset(self) -> int:
        """Returns the bus offset from which the node continues to read the writer's batches.

        That is the offset that the node has stored in its log, unless the broker no longer has it. If the node lost its
        log, or cannot get all records from the bus, it is marked as joining: it must first get the records from other
        nodes.
        """
        offsets = await self._bus.offsets(self._redo)
        position = self._node.position
        new = self._node.acceptor.node not in placement.NODES
        lacks_first = position == 0 and not self._node.acceptor.epoch and (offsets.start > 0 or new)
        # Reading the whole partition again is not enough: it may lack records that the node had acknowledged.
        lost_log = self._registered and not self._has_writer_epoch()
        if lacks_first or lost_log:
            self._log.warning(
                "the node is new or lost its log; it gets all records from the others before it counts",
                action="volume.node.joining",
                partition_start=offsets.start,
            )
            self._node.join()
        if position > offsets.end:
            self._log.warning(
                "the partition ends before the node's position; the broker lost records",
                action="volume.redo.shrunk",
                end=offsets.end,
            )
            return offsets.start  # records read twice are detected by epoch and LSN
        return max(position, offsets.start)

    def _has_writer_epoch(self) -> bool:
        """Whether this storage node has stored an epoch that it received from a writer.

        A restored volume starts with an epoch that was set by the restore, not by a writer. That epoch does not count.
        """
        acceptor = self._node.acceptor
        return acceptor.epoch > (acceptor.origin.epoch if acceptor.origin is not None else 0)

    async def _register(self) -> None:
        """Publishes an acknowledgement on the membership topic, as lasting proof that this node has had a log.

        This happens only once, and only after the node has heard from a writer. Call this method before sending any
        acknowledgement.
        """
        if not self._registered and self._has_writer_epoch():
            await self._publish(self._record(self._node.acceptor.build_acknowledgement(), self._topics.membership))
            self._registered = True

    async def _consume(self, redo: Channel) -> None:
        while not self._node.acceptor.is_removed:
            wait_s = clocks.compute_tick_delay_s(self._clock.monotonic(), topics.RECEIVE_S)
            for group in group_records(await topics.receive(redo, self._clock, wait_s=wait_s)):
                self._ack = self._node.consume(group)  # replaces an older one that `_send_acks` has not sent yet
                await self._register()
                await redo.send(self._acks.record(self._ack, 0))
        discovery.log_removed(self._log, self._node.acceptor.membership)

    async def _fetch(self, consumer: Consumer) -> list[Record]:
        wait_s = clocks.compute_tick_delay_s(self._clock.monotonic(), topics.RECEIVE_S)
        try:
            fetched = await consumer.fetch(records_max=FETCH_RECORDS_MAX, wait_s=wait_s)
        except BusError as error:
            self._log.warning("the bus is unavailable; retrying", action="volume.bus.failed", error=str(error))
            await self._clock.sleep(topics.BUS_RETRY_S)
            return []
        return [record for records in fetched.values() for record in records]

    def _acknowledge(self, ack: VolumeNodeAcknowledged) -> None:
        self._ack = ack
        self._ack_due.set()

    async def _send_acks(self, redo: Channel) -> None:
        """Sends the acknowledgements from the node's start, from links, gossip and state sync, until cancelled.

        Each acknowledgement contains the node's complete state, so only the newest one is sent.
        """
        while True:
            await self._ack_due.wait()
            self._ack_due.clear()
            if self._ack is not None:
                await self._register()
                await redo.send(self._acks.record(self._ack, 0))

    def _record(self, event: Event, topic: str, partition: int = 0) -> NewRecord:
        return publisher.create_record(event, source=self._source, clock=self._clock, partition=partition, topic=topic)

    async def _publish(self, record: NewRecord) -> None:
        """Publishes `record`, and retries until it succeeds.

        Raises RecordTooLargeError, because a retry cannot help then.
        """
        while True:
            try:
                await self._bus.publish([record])
                return
            except RecordTooLargeError:
                raise
            except BusError as error:
                self._log.warning("cannot publish; retrying", action="volume.bus.failed", error=str(error))
                await self._clock.sleep(topics.BUS_RETRY_S)

    async def _serve_requests(self, consumer: Consumer) -> None:
        while True:
            for record in await self._fetch(consumer):
                try:
                    request = self._registry.decode(record.value, record.headers)
                except ValueError:
                    continue  # not a request
                if isinstance(request, VolumeReadReplied):
                    self._gossip.on_reply(request)  # a reply to this node's own request
                if not isinstance(request, VolumeReadRequested | VolumeScrubRequested):
                    continue
                if request.node != self._node.acceptor.node:
                    continue
                if isinstance(request, VolumeScrubRequested):
                    self._scrubber.request(request)
                else:
                    await self._node.shared.prepare(request)
                    reply = self._node.handle_read(request)
                    free_bytes = self._free_space.measure_available_bytes()
                    reply = msgspec.structs.replace(reply, damaged=self._scrubber.damaged, free_bytes=free_bytes)
                    await self._reply(reply, request.reply_partition)

    async def _report(self, event: VolumeScrubReported) -> None:
        await self._publish(self._record(event, self._topics.node_replies))

    async def _reply(self, reply: VolumeReadReplied, partition: int = -1) -> None:
        """Publishes the reply to a read request.

        A reply to another node goes to that node's `partition` of the request topic. With -1, it goes to the reply
        topic that all clients read.

        The other node's partition has no replica, so its broker may be down for long. Therefore a separate task sends
        such a reply, and tries only once. The other node repeats its request.
        """
        await self._register()  # a reply contains an acknowledgement
        if partition < 0:
            await self._send_reply(reply, partition)
        elif list(self._peer_replies.values()).count(partition) < PEER_REPLIES_MAX:
            task = asyncio.create_task(self._reply_to_peer(reply, partition), name="volume-peer-reply")
            self._peer_replies[task] = partition
            task.add_done_callback(self._peer_replies.pop)

    async def _reply_to_peer(self, reply: VolumeReadReplied, partition: int) -> None:
        try:
            async with asyncio.timeout(gossip.PARALLEL_TIMEOUT_S):
                await self._send_reply(reply, partition)
        except (BusError, TimeoutError) as error:
            self._log.warning("cannot reply to another node", action="volume.reply.dropped", error=repr(error))

    async def _send_reply(self, reply: VolumeReadReplied, partition: int) -> None:
        try:
            if partition < 0:
                await self._publish(self._record(reply, self._topics.node_replies))
            else:
                await self._bus.publish([self._record(reply, self._topics.node_requests, partition)])
        except RecordTooLargeError as error:
            # Do not retry: the node could not reply to later requests.
            self._log.warning("a reply is too large to be published", action="volume.reply.dropped", error=str(error))
            if not reply.error:
                text = f"node {reply.node} cannot send its reply: {error}; request fewer records"
                await self._send_reply(node.build_error_reply(reply, text), partition)
