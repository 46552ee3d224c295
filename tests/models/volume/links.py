"""Links in a simulated world: two ordered byte streams between a writer and one process of a node.

Bytes arrive in pieces of any size, at any later step, and in no order with the bus. The frames, the responses and the
router are the real ones; this module replaces the sockets and timers of `writer/links.py` and `storage/links.py`.
"""

from __future__ import annotations

from tests.models.volume.world import World

from sixfold_events.types.volume import VolumeRedoBatch
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.protocol import link
from sixfold_functions.volume.protocol.link_router import LinkRouter
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.writer.redo_sender import RedoSender

CONGESTED_BYTES = 1_000
"""About six frames."""
SPLIT = 0.3
"""Chance that only a part of the waiting bytes arrives."""


class Link:
    """A connection to the running process of the node `name`."""

    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self.name = name
        self._process = world.nodes[name]
        self.unsent = bytearray()
        """Bytes on their way to the node."""
        self._responses = bytearray()
        self._frame_reader = link.FrameReader()
        self._response_reader = link.ResponseReader()
        self._is_cut = False
        self.is_stalled = False
        """Whether no bytes move in either direction."""

    @property
    def is_broken(self) -> bool:
        """Whether it is cut, or the node's process has ended. Each end can still read what has arrived."""
        return self._is_cut or self._world.nodes.get(self.name) is not self._process

    def write(self, data: bytes) -> None:
        if not self.is_broken:
            self.unsent += data

    def cut(self) -> None:
        """Closes it. Each stream loses a tail of any length."""
        self._is_cut = True
        self.is_stalled = False
        for stream in (self.unsent, self._responses):
            del stream[self._world.rng.randint(0, len(stream)) :]

    def deliver(self, *, whole: bool) -> None:
        """The node reads, stores the complete frames, and responds."""
        world = self._world
        node = self._process
        if world.nodes.get(self.name) is not node:
            self.unsent.clear()
        if not (frames := self._frame_reader.feed(self._take(self.unsent, whole=whole))):
            return
        try:
            response = node.consume_frames(frames)
        except disk.LogError as error:
            world.broken(self.name, error)
            return
        world.on_stored(node)
        if response is None:
            world.hits["frame without a response"] += 1
            world.acks.append(node.acceptor.build_acknowledgement())
        else:
            world.unreported.add(self.name)
            self._responses += b"" if self._is_cut else response

    def read_response(self, *, whole: bool) -> link.Response | None:
        """The writer reads."""
        return self._response_reader.feed(self._take(self._responses, whole=whole))

    def _take(self, stream: bytearray, *, whole: bool) -> bytes:
        if self.is_stalled or not stream:
            return b""
        count = len(stream)
        if not whole and self._world.rng.random() < SPLIT:
            self._world.hits["stream of a link split"] += 1
            count = self._world.rng.randrange(count)
        data = bytes(stream[:count])
        del stream[:count]
        return data


class WriterLinks:
    """The links of one writer. In a world without links it never connects, so all batches go through the bus."""

    def __init__(self, world: World, tracker: QuorumTracker, redo: RedoSender) -> None:
        self._world = world
        self._tracker = tracker
        self._redo = redo
        self._links: dict[str, Link] = {}
        self.router = LinkRouter(tracker, write=lambda node, data: self._links[node].write(data), publish=redo.send)

    def connect(self, node: str) -> None:
        """Connects to the process of `node` that runs now. The router may only know of an earlier one."""
        world = self._world
        if world.has_links and node in world.nodes and self.router.should_connect(node):
            self._links[node] = Link(world, node)
            world.links.append(self._links[node])
            self.router.on_connected(node)

    def has_capacity(self) -> bool:
        self.router.congested = {node for node, end in self._links.items() if len(end.unsent) > CONGESTED_BYTES}
        return not self.router.is_active or self.router.has_capacity()

    def send(self, batch: VolumeRedoBatch) -> None:
        if self.router.send(batch):
            self._world.hits["batch over links"] += 1
            self._redo.on_sent(batch)
        else:
            self._world.hits["batch past the links"] += self._world.has_links
            self._redo.send(batch)

    def receive(self, *, whole: bool) -> None:
        """Reads responses, and notices broken links."""
        for node, connection in list(self._links.items()):
            if response := connection.read_response(whole=whole):
                self._world.hits["durable by a response"] += self.router.on_response(node, response)
            if connection.is_broken and (whole or self._world.rng.random() < 0.5):
                self.router.on_disconnected(node)
                del self._links[node]

    def tick(self) -> None:
        """Spares and readers get what they lack. The bus may lose the record for readers."""
        world = self._world
        for batch in self.router.tick(self._tracker.durable_lsn, self._redo.durable_at_ms):
            if world.rng.random() >= world.unreliable:
                world.hits["batch for readers"] += 1
                world.log.append(batch)
