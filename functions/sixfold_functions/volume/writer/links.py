"""The writer's end of its links to the storage nodes. `protocol/link_router.py` makes the decisions."""

from __future__ import annotations

import asyncio
import collections
from collections.abc import Callable
from typing import cast

import structlog

from sixfold.bus.base import Bus, BusError, Channel
from sixfold.concurrency.repeat_filter import RepeatFilter
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold_events.types.volume import VolumeRedoBatch
from sixfold_functions.volume.nodes.record_encoder import RecordEncoder
from sixfold_functions.volume.protocol import link, placement, redo_codec
from sixfold_functions.volume.protocol.link_router import LinkRouter
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.writer.change_signal import ChangeSignal
from sixfold_functions.volume.writer.redo_sender import QUEUE_BYTES_MAX, RedoSender

CONGESTED_BYTES = 2 * 1024 * 1024
"""The writer sends new batches while a write quorum of links has fewer unsent bytes."""
RECONNECT_S = 0.5
"""Minimum time between two attempts to connect to the same node."""
UNPUBLISHED_MAX = 128
"""Maximum number of records for readers that wait for the bus. Readers get older ones from a node."""

ResponseHandler = Callable[[str, link.Response], None]
"""Takes the name of a node and its response."""


class _Link(asyncio.Protocol):
    """The connection to one node."""

    def __init__(self, links: WriterLinks, node: str, on_response: ResponseHandler) -> None:
        self._links = links
        self._node = node
        self._on_response = on_response
        self._reader = link.ResponseReader()
        self.closed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's class is not a subclass
        self._transport.set_write_buffer_limits(CONGESTED_BYTES)

    def connection_lost(self, error: Exception | None) -> None:
        self.closed.set()

    def pause_writing(self) -> None:
        self._links.router.congested.add(self._node)

    def resume_writing(self) -> None:
        self._links.router.congested.discard(self._node)
        self._links.send_due.set()

    def data_received(self, data: bytes) -> None:
        try:
            response = self._reader.feed(data)
        except link.LinkError as error:
            self._abort(str(error))
            return
        if response is not None:
            self._on_response(self._node, response)

    def write(self, data: bytes) -> None:
        if self._transport.is_closing():
            return
        self._transport.write(data)
        if self._transport.get_write_buffer_size() > QUEUE_BYTES_MAX:
            self._abort("the node does not read its batches")

    def _abort(self, reason: str) -> None:
        self._links.log.warning("closing a link", action="volume.link.closed", node=self._node, error=reason)
        self._transport.abort()


class WriterLinks:
    """Connects to the storage nodes if the bus is on one machine, and publishes what they get in `volume.log`.

    The writer starts `run` as a task. The event `send_due` is set when sending may be possible again.
    """

    def __init__(
        self,
        bus: Bus,
        channel: Channel,
        tracker: QuorumTracker,
        redo: RedoSender,
        *,
        volume: str,
        source: str,
        clock: clocks.Clock,
        send_due: asyncio.Event,
    ) -> None:
        self._bus = bus
        self._channel = channel
        self._tracker = tracker
        self._redo = redo
        self._volume = volume
        self._clock = clock
        self.log = structlog.get_logger().bind(volume=volume)
        self.router = LinkRouter(tracker, write=self._write, publish=redo.send)
        self._links: dict[str, _Link] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """The task that connects to a node and holds its link."""
        self._link_errors: dict[str, RepeatFilter] = {}
        """The nodes to which the last attempt to connect failed."""
        self._publish_errors: RepeatFilter | None = None
        self._is_local = bus.get_socket_path(link.socket_name(volume, placement.NODES[0])) is not None
        self._timer: asyncio.TimerHandle | None = None
        topic = placement.topics(volume).log
        self._encoder = RecordEncoder(VolumeRedoBatch, source, topic, clock, encode=redo_codec.encode)
        self._unpublished: collections.deque[VolumeRedoBatch] = collections.deque(maxlen=UNPUBLISHED_MAX)
        self._publish_due = asyncio.Event()
        self.send_due = send_due
        self.ticks_ended = ChangeSignal()
        """Set when spares and readers have all batches, so that `is_ticking` becomes false."""

    @property
    def is_ticking(self) -> bool:
        """Whether readers will get the durable LSN with one of the next ticks."""
        return self._timer is not None

    def connect(self, node: str, on_response: ResponseHandler) -> None:
        """Starts to connect to `node`, if it needs a link. Call it for each acknowledgement, once established.

        The socket calls `on_response` directly. A task in between would delay each append by a turn of the event loop.
        """
        if self._is_local and node not in self._tasks and self.router.should_connect(node):
            self._tasks[node] = asyncio.create_task(self._hold_link(node, on_response), name=f"volume-link-{node}")
            self._tasks[node].add_done_callback(lambda _: self._tasks.pop(node))

    async def _hold_link(self, node: str, on_response: ResponseHandler) -> None:
        started_at = self._clock.monotonic()
        connection = _Link(self, node, on_response)
        try:
            path = str(self._bus.get_socket_path(link.socket_name(self._volume, node)))
            transport, _ = await asyncio.get_running_loop().create_unix_connection(lambda: connection, path)
        except (OSError, BusError) as error:
            if self._link_errors.setdefault(node, RepeatFilter()).is_new(error):
                self.log.warning(
                    "cannot open a link; the node gets its batches through the bus, which is slower",
                    action="volume.link.failed",
                    node=node,
                    error=str(error),
                )
        else:
            if self._link_errors.pop(node, None):
                self.log.info("the link is open", action="volume.link.recovered", node=node)
            self._links[node] = connection
            self.router.on_connected(node)
            try:
                await connection.closed.wait()
            finally:
                transport.abort()
                self.router.on_disconnected(node)
                del self._links[node]
            self.send_due.set()
        await self._clock.sleep(max(started_at + RECONNECT_S - self._clock.monotonic(), 0.0))

    def _write(self, node: str, data: bytes) -> None:
        self._links[node].write(data)

    def try_send(self, batch: VolumeRedoBatch) -> bool:
        """Sends a batch of new records to all members. Returns False if it must go through the bus instead."""
        if not self.router.send(batch):
            return False
        self._redo.on_sent(batch)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(link.TICK_S, self._on_timer)
        return True

    def _on_timer(self) -> None:
        if batches := self.router.tick(self._tracker.durable_lsn, self._redo.durable_at_ms):
            self._unpublished.extend(batches)
            self._publish_due.set()
        if self.router.has_work:
            self._timer = asyncio.get_running_loop().call_later(link.TICK_S, self._on_timer)
        else:
            self._timer = None
            self.ticks_ended.set()

    async def run(self) -> None:
        """Publishes the durable batches for readers, until cancelled."""
        while True:
            await self._publish_due.wait()
            self._publish_due.clear()
            await self._publish()

    async def _publish(self) -> None:
        while self._unpublished:
            try:
                await self._channel.store([self._encoder.record(self._unpublished.popleft())], [0])
            except BusError as error:
                self._publish_errors = self._publish_errors or RepeatFilter()
                if self._publish_errors.is_new(error):
                    self.log.warning(
                        "cannot publish batches for readers; they get them from a node, which is slower",
                        action="volume.log.failed",
                        error=str(error),
                    )
            else:
                if self._publish_errors:
                    self._publish_errors = None
                    self.log.info("publishing batches for readers again", action="volume.log.recovered")

    async def flush(self) -> None:
        """Sends spares and readers what they lack, without waiting for the tick."""
        self.router.flush()
        self._unpublished.extend(self.router.pop_durable(self._tracker.durable_lsn, self._redo.durable_at_ms))
        await self._publish()

    async def close(self) -> None:
        """Closes all links. Bytes that were not sent yet are lost."""
        await cancel_and_wait(*self._tasks.values())
        if self._timer is not None:
            self._timer.cancel()
