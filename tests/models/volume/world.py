"""A whole volume in one thread: real nodes on lossy disks, real writers' cores, partitions and wires in memory.

Every step is drawn from one seed. Nodes keep everything in real segment logs, events are really encoded; only the
bus, the disks and time are held in hand.
"""

from __future__ import annotations

import errno
import os
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from tests.models.volume import decoding
from tests.models.volume.lossy import LossyDisk, StillClock

from sixfold.bus.base import Record
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeReadReplied, VolumeReadRequested, VolumeRedoBatch
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.membership import INITIAL, Membership
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, Quorum
from sixfold_functions.volume.storage import segment_log
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.writer.redo_sender import EncodedBatch

if TYPE_CHECKING:
    from tests.models.volume.links import Link
    from tests.models.volume.writer import Writer


ROWS_MIN = 8  # of an index, that go together


def default_payloads(writer: Writer, count: int) -> list[bytes]:
    """Plain records that tell whose they are."""
    return [f"{writer.name}-{writer.count + index}".encode() for index in range(count)]


class World:
    """Six copies, their partitions, and what was acknowledged to whom."""

    def __init__(
        self,
        seed: int,
        *,
        honest_disks: bool = True,
        quorum: Quorum = FOUR_OF_SIX,
        segment_bytes_max: int = segment_log.SEGMENT_BYTES_MAX,
        registry: TypeRegistry = decoding.REMEMBERING,
        has_links: bool = False,
    ) -> None:
        self.rng = random.Random(seed)
        self.segment_bytes_max = segment_bytes_max
        self.registry = registry
        self.clock = StillClock()
        self.quorum = quorum
        self.unreliable = 0.0
        """Chance that a record to one node is lost; the same again that it is overtaken, and that it comes twice."""
        self._honest_disks = honest_disks
        self._seed = seed
        self.disks: dict[str, LossyDisk] = {}
        self.partitions: dict[str, list[Record]] = {}
        self.dropped: dict[str, int] = {}
        """How many records retention took from the beginning of each partition."""
        self.placements: dict[str, placement.NodePlacement] = {}
        """Of every node that there ever was."""
        self.announced: list[Membership] = []
        """What writers said about the members, in its order."""
        self.removed: set[str] = set()
        """Nodes that learnt that they were replaced, and ended."""
        self.burnt: set[str] = set()
        """Nodes that never come back unless their replacement is undone."""
        self._emptied: set[str] = set()
        self._reads: set[str] = set()
        """Nodes that have stored something of their partition."""
        self.flipped: set[str] = set()
        """Nodes of which a flipped bit was not found yet."""
        self.repaired: set[str] = set()
        """Nodes whose segments a scrub has repaired. No peer has their entries other than batches."""
        self.nodes: dict[str, StorageNode] = {}
        self.acks: list[VolumeNodeAcknowledged] = []
        self.has_links = has_links
        """True is like the embedded bus, and False like Kafka."""
        self.links: list[Link] = []
        """Of all writers."""
        self.unreported: set[str] = set()
        """Nodes that have responded on a link, and owe the bus a full acknowledgement."""
        self.log: list[VolumeRedoBatch] = []
        """The topic `volume.log`."""
        self.stored: defaultdict[int, dict[str, int]] = defaultdict(dict)
        """For each epoch, the highest LSN up to which each node has had all records while it counted in that epoch."""
        self.acknowledged: dict[int, bytes] = {}
        """What clients were told is durable, by LSN."""
        self.ends: set[tuple[int, bytes]] = set()
        """The last record of each append, with its LSN: where a replica may stand."""
        self.on_acknowledged: Callable[[Writer, int, bytes], None] = lambda writer, lsn, data: None
        """Called for each record of which a client is told."""
        self.on_node_started: Callable[[StorageNode], None] = lambda node: None
        self.on_node_opening: Callable[[StorageNode], None] = lambda node: None
        self.on_writer_created: Callable[[Writer], None] = lambda writer: None
        """Called with each that starts to live: a test may cripple it."""
        self.payloads: Callable[[Writer, int], list[bytes]] = default_payloads
        """What a writer's next records are."""
        self.hits: Counter[str] = Counter()
        """How often each fault happened."""
        self.newest_writer = ""
        self.announce(INITIAL)

    @property
    def names(self) -> list[str]:
        return [node for node in self.placements if node not in self.removed]

    @property
    def down(self) -> list[str]:
        change = max(self.announced, key=lambda membership: membership.key).change
        self.burnt &= set(change[:1] if change is not None else ())
        return [node for node in self.names if node not in self.nodes and node not in self.burnt]

    def in_zone(self, zone: str) -> list[str]:
        return [node for node in self.names if zone in (self.placements[node].zone, "all")]

    def announce(self, membership: Membership) -> None:
        """A writer says what it is about to do; new nodes get their partitions, and start with an empty directory."""
        self.announced.append(membership)
        for node_placement in membership.placements:
            if node_placement.node not in self.placements:
                self.placements[node_placement.node] = node_placement
                self.disks[node_placement.node] = LossyDisk(honest=self._honest_disks)
                self.partitions[node_placement.node] = []
                self.dropped[node_placement.node] = 0
                self.start(node_placement.node)

    def start(self, node: str) -> None:
        storage_node = StorageNode(
            self.disks[node],
            Path("/volume") / node,
            volume="default",
            name=node,
            registry=self.registry,
            segment_bytes_max=self.segment_bytes_max,
        )
        decoding.remember(storage_node, self.registry)
        self.on_node_opening(storage_node)
        storage_node.collector.rows_min = ROWS_MIN
        try:
            storage_node.open(int(self.clock.seconds * 1000))
            if storage_node.position == 0 and (
                self.dropped[node] > 0 or node in self._emptied or node not in placement.NODES
            ):
                storage_node.join()
        except disk.LogError as error:
            self.broken(node, error)
            return
        self.on_node_started(storage_node)
        self.nodes[node] = storage_node
        self.on_stored(storage_node)
        if not self._ends(node):
            self.acks.append(storage_node.acceptor.build_acknowledgement())

    def start_all(self) -> None:
        """Until all run: one that finds itself damaged starts with an empty log."""
        while missing := sorted(self.down):
            for node in missing:
                self.start(node)

    def flip(self, node: str) -> None:
        """A bit of what a node has on its disk is another one from now on."""
        disk = self.disks[node]
        written = [path for path in disk.segments() if disk.size(path)]
        if written:
            path = self.rng.choice(written)
            disk.damage(path, self.rng.randrange(disk.size(path)))
            self.flipped.add(node)
            self.hits["bit flipped"] += 1

    def fail_disk(self, node: str) -> None:
        """One of the next writes of a node that runs finds no room, or one of its next syncs fails."""
        disk = self.disks[node]
        fault = self.rng.choice(["sync failed (EIO)", "sync failed (ENOSPC)", "disk full"])
        self.hits[fault] += 1
        if fault == "disk full":
            disk.room_bytes = self.rng.choice([0, 1, 50, 500])
        else:
            number = errno.EIO if "EIO" in fault else errno.ENOSPC
            disk.sync_errors = [*[None] * self.rng.choice([0, 0, 1, 2]), OSError(number, os.strerror(number))]

    def broken(self, node: str, error: Exception) -> None:
        """The node's process ended with `error`: its log is damaged, so it gets an empty directory, or its disk failed."""
        if isinstance(error, disk.LogFailedError):
            self.hits["process ended by its disk"] += 1
            self.nodes.pop(node, None)
            self.disks[node].end_process()
            return
        if node not in self.flipped:
            raise error
        self.hits["flipped bit found"] += 1
        self.lose_disk(node)

    def lose_power(self, node: str) -> None:
        self.nodes.pop(node, None)
        self.disks[node].lose_power(self.rng)

    def _ends(self, node: str) -> bool:
        """Whether the node knows that it was replaced: then its process is over."""
        if not self.nodes[node].acceptor.is_removed:
            return False
        self.kill(node)
        self.removed.add(node)
        self._emptied.discard(node)
        self.flipped.discard(node)
        self.hits["node removed"] += 1
        return True

    def kill(self, node: str) -> None:
        del self.nodes[node]
        self.disks[node].end_process()

    def lose_disk(self, node: str) -> None:
        """The node's directory is gone, and what it had read from its partition as well."""
        self.retain(node, 0)
        self._reads.discard(node)
        self.nodes.pop(node, None)
        self.disks[node] = LossyDisk()
        self._emptied.add(node)
        self.flipped.discard(node)

    def retain(self, node: str, count: int) -> None:
        """The partition keeps its last `count` records, but all for one of the first nodes that never read any.

        It would have to be filled as if it had lost its directory; with two that did they are more than a quorum bears.
        """
        if node in placement.NODES and node not in self._reads:
            return
        excess = max(len(self.partitions[node]) - count, 0)
        del self.partitions[node][:excess]
        self.dropped[node] += excess

    def joining(self) -> set[str]:
        """Nodes without all that they once acknowledged."""
        self._emptied -= {name for name, node in self.nodes.items() if not node.acceptor.joining}
        return set(self._emptied)

    def send(self, batch: EncodedBatch, names: Iterable[str]) -> None:
        """As `PartitionSender.send`: into the partitions of the nodes."""
        for name in names:
            fate = self.rng.random()
            if fate < self.unreliable:
                self.hits["record lost"] += 1  # by the broker, or a full queue dropped it
                continue
            self._store(name, batch, late=fate < 2 * self.unreliable)
            if fate > 1 - self.unreliable:
                self.hits["record twice"] += 1
                self._store(name, batch, late=False)

    def _store(self, name: str, batch: EncodedBatch, *, late: bool) -> None:
        log = self.partitions[name]
        dropped = self.dropped[name]
        record = Record(
            topic="volume.redo",
            partition=self.placements[name].partition,
            offset=dropped + len(log),
            timestamp_ms=0,
            key=b"default",
            value=batch.value,
            headers=batch.headers,
        )
        log.append(record)
        unread = name not in self.nodes or self.nodes[name].position < dropped + len(log) - 1
        if late and unread and len(log) > 1:
            # Two calls overtook each other.
            self.hits["record overtaken"] += 1
            before = log[-2]
            log[-2] = msgspec.structs.replace(record, offset=before.offset)
            log[-1] = msgspec.structs.replace(before, offset=record.offset)

    def lose_tail(self, node: str) -> None:
        """The node's broker crashes and forgets what the node has not read."""
        if node in self.nodes:
            log = self.partitions[node]
            read = max(self.nodes[node].position - self.dropped[node], 0)
            self.hits["tail of a partition lost"] += len(log) > read
            del log[read:]

    def deliver(self, node: str, count: int = 1 << 30) -> None:
        """The node reads its next records, fsyncs, acknowledges."""
        storage_node = self.nodes[node]
        first = max(storage_node.position - self.dropped[node], 0)
        records = self.partitions[node][first : first + count]
        if records:
            try:
                self.acks.append(storage_node.consume(records))
                self.on_stored(storage_node)
                self._reads.add(node)
                if storage_node.collector.collect():
                    self.hits["garbage collected"] += 1
                self._ends(node)
            except disk.LogError as error:
                self.broken(node, error)

    def deliver_all(self) -> None:
        for node in list(self.nodes):
            self.deliver(node)
        self.deliver_links(self.names, whole=True)
        self.report(self.names)

    def deliver_links(self, names: Collection[str], *, whole: bool) -> None:
        """These nodes read from their links."""
        self.links = [link for link in self.links if link.unsent or not link.is_broken]
        for link in self.links:
            if link.unsent and link.name in names:
                link.deliver(whole=whole)

    def report(self, names: Iterable[str]) -> None:
        """These nodes send the full acknowledgement that follows their responses."""
        for name in names:
            if name in self.unreported and name in self.nodes:
                self.acks.append(self.nodes[name].acceptor.build_acknowledgement())
            self.unreported.discard(name)

    def on_stored(self, node: StorageNode) -> None:
        """Notes how far `node` has the records of its epoch, whatever it tells the writer."""
        acceptor = node.acceptor
        if acceptor.epoch == acceptor.log_epoch and not acceptor.joining:
            lsns = self.stored[acceptor.epoch]
            lsns[acceptor.node] = max(lsns.get(acceptor.node, 0), acceptor.prefix.complete_lsn)

    def request(
        self, node: str, lsn: int = 1, count: int = 0, *, raw: bool = True, **read_point: int
    ) -> VolumeReadReplied:
        """What a node replies to a request for raw batches or, with a read point, for records."""
        fields = {"from_lsn": lsn, "count": count, **read_point}
        request = VolumeReadRequested(volume="default", node=node, request_id="", raw_batches=raw, **fields)
        return self.nodes[node].handle_read(request)

    def request_retained(self, node: str, lsn: int, count: int) -> VolumeReadReplied | None:
        """The reply of a node that keeps these records."""
        reply = self.request(node, lsn, count)
        if count and reply.compacted_lsn >= lsn:
            return None
        if reply.error:  # its log is damaged: an operator empties its log
            self.broken(node, disk.LogDamagedError(reply.error))
            return None
        return reply

    def batches(self, node: str, first_lsn: int, last_lsn: int) -> list[VolumeRedoBatch]:
        reply = self.request_retained(node, first_lsn, last_lsn - first_lsn + 1)
        events = [self.registry.decode_as(VolumeRedoBatch, value) for value in reply.batches] if reply else []
        return [batch for batch in events if isinstance(batch, VolumeRedoBatch)]
