"""The service `volume.storage`: runs one storage node of a volume as a process, and manages its data keys.

The node reads one fixed partition and never joins a consumer group. In a group, a rebalance could give the partition of
a stopped node to another node, and two replicas would be on one disk. The node stores its read position in its own log.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import errors, publisher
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
from sixfold_events import Event
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    KeyUse,
    VolumeKeysReplied,
    VolumeKeysRequested,
    VolumeNodeAcknowledged,
    VolumeReadReplied,
    VolumeReadRequested,
    VolumeScrubReported,
    VolumeScrubRequested,
)
from sixfold_functions.volume import discovery, disk, topics
from sixfold_functions.volume.encryption.key_provider import KeyProvider
from sixfold_functions.volume.node_client import QUESTIONS_MAX, Request
from sixfold_functions.volume.protocol import placement, redo_codec
from sixfold_functions.volume.storage import garbage_collector, gossip, node, reencryption, scrub, state_sync
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.storage.reencryption import NoRoomError

REWRITE_BYTES_PER_S = 32 * 1024 * 1024
"""Rate of reading and writing during re-encryption. A full segment takes about four seconds. The node's own work has
priority."""
SLICE_BYTES = 512 * 1024
"""Number of bytes that are re-encrypted between two pauses. This takes a few milliseconds, in which the node does
nothing else."""
RETRY_S = 60.0
"""Delay before a failed re-encryption is tried again."""


class KeyService:
    """Data keys of a running node: reports them, rotates them, and re-encrypts older segments."""

    def __init__(self, copy: StorageNode, custodian: KeyProvider, *, clock: clocks.Clock) -> None:
        self._copy = copy
        self._custodian = custodian
        self._clock = clock
        self._rewriter = copy.rewriter()
        self._due = asyncio.Event()
        self._due.set()
        self._problem = ""
        self._log = structlog.get_logger().bind(volume=copy.node.volume, copy=copy.node.copy)

    def begin(self) -> None:
        """Prepares the storage node's files at its start.

        Deletes leftover temporary files. If the node has a key but its newest segment file is unencrypted, starts an
        encrypted one.
        """
        self._rewriter.tidy()
        keyring = self._copy.keyring
        if keyring.current is not None and self._copy.segments()[-1].envelope is None:
            self._copy.rotate(keyring.current, reencrypt=False)

    async def answer(self, request: VolumeKeysRequested) -> VolumeKeysReplied:
        """Returns the ids of the data keys that the segments use. First rotates the key, if `request` asks for it."""
        error = ""
        if request.rotate:
            try:
                key = await self._custodian.fresh(self._copy.keyring)
                self._copy.rotate(key, reencrypt=request.reencrypt)
                self._due.set()
            except disk.LogError:
                raise  # stops the node
            except errors.SixfoldError as refused:
                error = str(refused)
        return msgspec.structs.replace(self.state(), request_id=request.request_id, error=error)

    def state(self) -> VolumeKeysReplied:
        """Returns the data keys that the segments use, and what is left to re-encrypt."""
        current = self._copy.keyring.current
        uses: dict[str, KeyUse] = {}
        for held in self._copy.segments():
            name = held.envelope.data_key_id if held.envelope is not None else ""
            before = uses.get(name)
            uses[name] = KeyUse(
                kms_key=held.envelope.kms_key if held.envelope is not None else "",
                data_key=name,
                files=1 + (before.files if before else 0),
                bytes=held.size + (before.bytes if before else 0),
                current=name == (current.id if current is not None else ""),
            )
        left = self._rewriter.stale()
        return VolumeKeysReplied(
            volume=self._copy.node.volume,
            copy=self._copy.node.copy,
            request_id="",
            keys=list(uses.values()),
            left_files=len(left),
            left_bytes=sum(held.size for held in left),
            problem=self._problem if left else "",
        )

    async def run(self) -> None:
        """Re-encrypts segments until cancelled. If this raises LogFailedError, the storage node must stop."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RETRY_S if self._problem else None):
                    await self._due.wait()
            self._due.clear()
            self._problem = ""
            if stale := self._rewriter.stale():
                await self._rewrite(stale)

    async def _rewrite(self, stale: list[reencryption.Held]) -> None:
        self._log.info("re-encryption of segments started", action="volume.reencryption.begins", segments=len(stale))
        failed = 0
        for held in stale:
            try:
                await self._rewrite_one(held.segment)
            except NoRoomError as error:
                self._note(error)
                return
            except disk.LogDamagedError as error:
                self._note(error)
                failed += 1
        self._log.info(
            "re-encryption of segments finished",
            action="volume.reencryption.ended",
            segments=len(stale) - failed,
            failed=failed,
        )

    def _note(self, error: errors.SixfoldError) -> None:
        self._problem = str(error)
        self._log.warning("cannot re-encrypt a segment", action="volume.reencryption.failed", error=str(error))

    async def _rewrite_one(self, segment: int) -> None:
        worked = 0
        with contextlib.closing(self._rewriter.rewrite(segment)) as steps:
            for size in steps:
                worked += size
                if worked >= SLICE_BYTES:
                    await self._clock.sleep(worked / REWRITE_BYTES_PER_S)
                    worked = 0
        await self._clock.sleep(worked / REWRITE_BYTES_PER_S)


# Groups of records from a node's partition. Each group becomes one frame of its log, with one fsync.

GROUP_BYTES_MAX = 8 * 1024 * 1024
"""Size at which a group ends. It also limits what a failed write can lose."""


def grouped(records: Sequence[Record]) -> Iterator[list[Record]]:
    """Splits `records` into groups, in order. A group ends once it has `GROUP_BYTES_MAX` bytes."""
    group: list[Record] = []
    size = 0
    for record in records:
        group.append(record)
        size += len(record.value or b"")
        if size >= GROUP_BYTES_MAX:
            yield group
            group, size = [], 0
    if group:
        yield group


FETCH_RECORDS_MAX = 500
PEER_REPLIES_MAX = 2 * QUESTIONS_MAX
"""Number of replies to one other node that may wait for its broker. Further ones are dropped."""


class StorageService:
    """Runs one storage node on the bus: stores the writer's batches, acknowledges them, and answers requests.

    It also runs the node's background tasks, such as repair and garbage collection.
    """

    def __init__(
        self,
        bus: Bus,
        copy: StorageNode,
        place: placement.Place,
        *,
        registered: bool,
        left: disk.FreeSpace,
        keys: KeyService,
        registry: TypeRegistry,
        clock: clocks.Clock,
        pace: scrub.ScrubRate | None = None,
    ) -> None:
        """Creates the service for the storage node `copy`.

        `registered` is True if the membership topic already records that this node has had a log.
        """
        name, volume = copy.node.copy, copy.node.volume
        self._registered = registered
        self._bus = bus
        self._copy, self._room = copy, left
        self._keys = keys
        self._keys_asked: asyncio.Queue[VolumeKeysRequested] = asyncio.Queue()
        self._peer_replies: dict[asyncio.Task[None], int] = {}
        """Tasks that send replies to other nodes, with the partition of each."""
        self._registry = registry
        self._clock = clock
        self._topics = placement.topics(volume)
        self._redo = TopicPartition(self._topics.redo, place.partition)
        self._reads = TopicPartition(self._topics.node_requests, place.partition)
        self._source = f"/volumes/{volume}/copies/{name}"
        self._log = structlog.get_logger().bind(volume=volume, copy=name)
        self._acks = publisher.Envelope(
            VolumeNodeAcknowledged, self._source, self._topics.acks, clock, encode=redo_codec.encode_ack
        )
        self._ack: VolumeNodeAcknowledged | None = None
        self._ack_due = asyncio.Event()
        self._gossip = gossip.Gossip(
            copy, bus, registry=registry, clock=clock, partition=place.partition, acknowledge=self._acknowledge
        )
        self._state_sync = state_sync.StateSync(
            copy, bus, registry=registry, clock=clock, acknowledge=self._acknowledge
        )
        self._scrubber = scrub.Scrubber(copy, bus, registry=registry, clock=clock, report=self._report, pace=pace)

    async def run(self, stopping: asyncio.Event, ready: Callable[[], None] | None = None) -> None:
        """Runs the storage node until `stopping` is set or the node is no longer a member.

        Calls `ready` once the node handles requests. Raises the segment log's error after any failure of the disk.
        """
        start = await self._start_offset()
        async with (
            self._bus.channel(self._redo, start) as redo,
            self._bus.assign([self._reads], start=LATEST) as reads,
        ):
            await reads.seek(self._reads, (await self._bus.offsets(self._reads)).end)
            self._acknowledge(self._copy.node.acknowledgement())
            if ready is not None:
                ready()
            self._log.info("copy started", action="volume.copy.started", position=start, **self._lsns())
            tasks = [
                asyncio.create_task(work, name=name)
                for name, work in (
                    ("redo", self._consume(redo)),
                    ("acks", self._send_acks(redo)),
                    ("reads", self._answer(reads)),
                    ("gossip", self._gossip.run()),
                    ("state sync", self._state_sync.run()),
                    ("collection", garbage_collector.run(self._copy.collector, self._clock)),
                    ("keys", self._answer_keys()),
                    ("reencryption", self._keys.run()),
                    ("scrub", self._scrubber.run()),
                    ("stop", stopping.wait()),
                )
            ]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
            finally:
                tasks += self._peer_replies
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
        self._log.info("copy stopped", action="volume.copy.stopped", **self._lsns())

    def _lsns(self) -> dict[str, int]:
        node = self._copy.node
        return {"complete_lsn": node.prefix.complete_lsn, "incarnation": node.incarnation}

    async def _start_offset(self) -> int:
        """Returns the bus offset from which the node continues to read the writer's batches.

        That is the offset that the node has stored in its log, unless the broker no longer has it. If the node lost its
        log, or cannot get all records from the bus, it is marked as joining: it must first get the records from other
        nodes.
        """
        kept = await self._bus.offsets(self._redo)
        position = self._copy.position
        new = self._copy.node.copy not in placement.COPIES
        lacks_first = position == 0 and not self._copy.node.epoch and (kept.start > 0 or new)
        # Reading the whole partition again is not enough: it may lack records that the node had acknowledged.
        lost_log = self._registered and not self._has_heard_writer()
        if lacks_first or lost_log:
            self._log.warning(
                "the copy is new or lost its log; it gets all records from the others before it counts",
                action="volume.copy.joining",
                partition_start=kept.start,
            )
            self._copy.join()
        if position > kept.end:
            self._log.warning(
                "the partition ends before the copy's position; the broker lost records",
                action="volume.redo.shrunk",
                end=kept.end,
            )
            return kept.start  # records read twice are detected by epoch and LSN
        return max(position, kept.start)

    def _has_heard_writer(self) -> bool:
        """Whether this storage node has stored an epoch that it received from a writer.

        A restored volume starts with an epoch that was set by the restore, not by a writer. That epoch does not count.
        """
        node = self._copy.node
        return node.epoch > (node.origin.epoch if node.origin is not None else 0)

    async def _register(self) -> None:
        """Publishes an acknowledgement on the membership topic, as lasting proof that this node has had a log.

        This happens only once, and only after the node has heard from a writer. Call this method before sending any
        acknowledgement.
        """
        if not self._registered and self._has_heard_writer():
            await self._publish(self._record(self._copy.node.acknowledgement(), self._topics.membership))
            self._registered = True

    async def _consume(self, redo: Channel) -> None:
        while not self._copy.node.removed:
            wait_s = clocks.until_tick_s(self._clock.monotonic(), topics.RECEIVE_S)
            for group in grouped(await topics.received(redo, self._clock, wait_s=wait_s)):
                self._ack = self._copy.consume(group)  # replaces an older one that `_send_acks` has not sent yet
                await self._register()
                await redo.send(self._acks.record(self._ack, 0))
        discovery.log_removed(self._log, self._copy.node.membership)

    async def _fetch(self, consumer: Consumer) -> list[Record]:
        wait_s = clocks.until_tick_s(self._clock.monotonic(), topics.RECEIVE_S)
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
        """Sends the acknowledgements from the node's start, from gossip and from state sync, until cancelled.

        Each acknowledgement contains the node's complete state, so only the newest one is sent.
        """
        while True:
            await self._ack_due.wait()
            self._ack_due.clear()
            if self._ack is not None:
                await self._register()
                await redo.send(self._acks.record(self._ack, 0))

    def _record(self, event: Event, topic: str, partition: int = 0) -> NewRecord:
        return publisher.record_of(event, source=self._source, clock=self._clock, partition=partition, topic=topic)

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

    async def _answer(self, consumer: Consumer) -> None:
        while True:
            for record in await self._fetch(consumer):
                try:
                    request = self._registry.decode(record.value, record.headers)
                except ValueError:
                    continue  # not a request
                if isinstance(request, VolumeReadReplied):
                    self._gossip.hear(request)  # a reply to this node's own request
                if not isinstance(request, Request | VolumeScrubRequested):
                    continue
                if request.copy != self._copy.node.copy:
                    continue
                if isinstance(request, VolumeScrubRequested):
                    self._scrubber.request(request)
                elif isinstance(request, VolumeReadRequested):
                    await self._copy.shared.prepare(request)
                    answer, left = self._copy.answer(request), self._room.left_bytes()
                    answer = msgspec.structs.replace(answer, damaged=self._scrubber.damaged, free_bytes=left)
                    await self._reply(answer, request.answer_partition)
                else:
                    self._keys_asked.put_nowait(request)

    async def _answer_keys(self) -> None:
        """Answers requests about the node's data keys. Runs as a separate task, because KMS may be slow."""
        while True:
            request = await self._keys_asked.get()
            answer = await self._keys.answer(request)
            if request.rotate and not answer.error:  # new nodes take their KMS key from there
                await self._publish(self._record(answer, self._topics.membership, 0))
            await self._publish(self._record(answer, self._topics.node_replies))

    async def _report(self, event: VolumeScrubReported) -> None:
        await self._publish(self._record(event, self._topics.node_replies))

    async def _reply(self, answer: VolumeReadReplied, partition: int = -1) -> None:
        """Publishes the reply to a read request.

        A reply to another node goes to that node's `partition` of the request topic. With -1, it goes to the reply
        topic that all clients read.

        The other node's partition has no replica, so its broker may be down for long. Therefore a separate task sends
        such a reply, and tries only once. The other node repeats its request.
        """
        await self._register()  # a reply contains an acknowledgement
        if partition < 0:
            await self._send_reply(answer, partition)
        elif list(self._peer_replies.values()).count(partition) < PEER_REPLIES_MAX:
            task = asyncio.create_task(self._reply_to_peer(answer, partition), name="volume-peer-reply")
            self._peer_replies[task] = partition
            task.add_done_callback(self._peer_replies.pop)

    async def _reply_to_peer(self, answer: VolumeReadReplied, partition: int) -> None:
        try:
            async with asyncio.timeout(gossip.SEVERAL_TIMEOUT_S):
                await self._send_reply(answer, partition)
        except (BusError, TimeoutError) as error:
            self._log.warning("cannot reply to another copy", action="volume.answer.dropped", error=repr(error))

    async def _send_reply(self, answer: VolumeReadReplied, partition: int) -> None:
        try:
            if partition < 0:
                await self._publish(self._record(answer, self._topics.node_replies))
            else:
                await self._bus.publish([self._record(answer, self._topics.node_requests, partition)])
        except RecordTooLargeError as error:
            # Do not retry: the node could not reply to later requests.
            self._log.warning("a reply is too large to be published", action="volume.answer.dropped", error=str(error))
            if not answer.error:
                text = f"copy {answer.copy} cannot send its reply: {error}; request fewer records"
                await self._send_reply(node.refused(answer, text), partition)
