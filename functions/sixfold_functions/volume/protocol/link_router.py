"""The writer's decisions about links: which node gets a new batch when, and what readers get.

Nodes on one machine share its processors and usually its disk. So only a write quorum gets a batch immediately. The
other members are *spares*: they get the batches of several ticks together, and sync once. If a batch is not durable
after a whole tick, the spares get it then, complete the quorum, and take the place of the slow node. A member without
a link is a spare that gets its batches through the bus.
"""

from __future__ import annotations

import collections
from collections.abc import Callable
from typing import Protocol

import msgspec

from sixfold_events.types.volume import VolumeRedoBatch
from sixfold_functions.volume.protocol import link
from sixfold_functions.volume.protocol.tracker import QuorumTracker

READER_TICKS = 2
SPARE_TICKS = 5
"""While appends continue, readers and spares get their batches after so many ticks."""
DEFERRED_BYTES_MAX = 1024 * 1024
"""Spares get their batches earlier if these have more bytes."""
MERGED_BYTES_MAX = 600_000
"""Maximum bytes of the frames whose batches readers get as one, so that it fits into a record of the bus."""


class Publish(Protocol):
    """Sends a batch to nodes through the bus, without waiting."""

    def __call__(self, event: VolumeRedoBatch, /, *nodes: str) -> None: ...


class LinkRouter:
    """Sends the new batches of an established writer over links. It does no I/O; `tracker` counts the responses.

    `write` sends bytes on the link to a node. Neither it nor `publish` may call the router. Call `tick` every
    `link.TICK_S` while `has_work` is true.
    """

    def __init__(self, tracker: QuorumTracker, *, write: Callable[[str, bytes], None], publish: Publish) -> None:
        self._tracker = tracker
        self._write = write
        self._publish = publish
        self.linked: list[str] = []
        """Nodes with a link, the preferred ones first."""
        self._first: list[str] = []
        """A write quorum of linked nodes; empty if there is none."""
        self._deferred: list[tuple[VolumeRedoBatch, bytes]] = []
        """Batches that the spares lack, with their frames."""
        self._deferred_bytes = 0
        self._unread: collections.deque[tuple[VolumeRedoBatch, int]] = collections.deque()
        """Batches that readers lack, with the sizes of their frames."""
        self._ticks = 0
        self._sent_lsn = self._ticked_lsn = 0
        """Last LSN that was sent, now and at the last tick."""
        self._members = tracker.membership.members
        self.congested: set[str] = set()
        """Nodes whose links have many unsent bytes. The caller updates it."""

    @property
    def is_active(self) -> bool:
        """Whether enough nodes have a link to make a batch durable."""
        return bool(self._first)

    @property
    def has_work(self) -> bool:
        """Whether spares or readers lack batches."""
        return bool(self._deferred or self._unread)

    def has_capacity(self) -> bool:
        """Whether a write quorum can take another batch now."""
        return not self.congested or self._is_quorum([node for node in self._members if node not in self.congested])

    def _is_quorum(self, nodes: list[str]) -> bool:
        return self._tracker.quorum.is_write_quorum(nodes, self._tracker.membership.quorum_sets)

    def should_connect(self, node: str) -> bool:
        """Whether `node` lacks a link and may have one.

        It must count in the writer's epoch, so no frame can overtake the truncation that starts the epoch.
        """
        return node not in self.linked and node in self._tracker.get_voting_acks()

    def on_connected(self, node: str) -> None:
        """Notes that the link to `node` is open."""
        self.flush()
        self.linked.append(node)
        self._choose_first()

    def on_disconnected(self, node: str) -> None:
        """Notes that the link to `node` is closed. The batches that are not durable are sent again through the bus."""
        self.flush()
        self.linked.remove(node)
        self.congested.discard(node)
        self._choose_first()
        for batch, _ in self._unread:
            if node in self._members and batch.first_lsn > self._tracker.durable_lsn:
                self._publish(batch, node)

    def on_membership(self) -> None:
        """Notes that the tracker has another membership."""
        self.flush()
        self._members = self._tracker.membership.members
        self._choose_first()

    def _choose_first(self) -> None:
        """Chooses the linked nodes that have the most records. Call `flush` before."""
        acks = self._tracker.acks
        self.linked.sort(key=lambda node: -acks[node].complete_lsn if node in acks else 0)
        ranked = [node for node in self.linked if node in self._members]
        candidates = (ranked[:count] for count in range(1, len(ranked) + 1))
        self._first = next(filter(self._is_quorum, candidates), [])

    def send(self, batch: VolumeRedoBatch) -> bool:
        """Sends a batch of new records. Returns False if the caller must send it through the bus instead."""
        if not self._first:
            return False
        frame = link.encode_frame(batch)
        if len(frame) > link.FRAME_BYTES_MAX:
            return False
        for node in self._first:
            self._write(node, frame)
        self._sent_lsn = batch.backlink_lsn + len(batch.payloads)
        self._unread.append((batch, len(frame)))
        self._deferred.append((batch, frame))
        self._deferred_bytes += len(frame)
        if self._deferred_bytes > DEFERRED_BYTES_MAX:
            self.flush()
        return True

    def on_response(self, node: str, response: link.Response) -> bool:
        """Handles a response on the link to `node`. Returns True if the durable LSN increased."""
        if not self._tracker.on_response(node, response):
            return False
        if node not in self._first:  # a spare was faster than one of the first nodes
            self.flush()
            self._choose_first()
        return True

    def flush(self) -> None:
        """Sends the spares what they lack."""
        deferred, self._deferred, self._deferred_bytes = self._deferred, [], 0
        if not deferred:
            return
        frames = b"".join([frame for _, frame in deferred])
        for node in self._members:
            if node in self.linked and node not in self._first:
                self._write(node, frames)
        if unlinked := [node for node in self._members if node not in self.linked]:
            for batch, _ in deferred:
                self._publish(batch, *unlinked)

    def tick(self, durable_lsn: int, durable_at_ms: int) -> list[VolumeRedoBatch]:
        """Sends the spares what they lack, if that is due. Returns the result of `pop_durable`, if that is due."""
        is_idle = self._sent_lsn == self._ticked_lsn
        is_stalled = durable_lsn < self._ticked_lsn
        self._ticks = self._ticks + 1
        self._ticked_lsn = self._sent_lsn
        if is_idle or is_stalled or self._ticks % SPARE_TICKS == 0:
            self.flush()
        return self.pop_durable(durable_lsn, durable_at_ms) if is_idle or self._ticks % READER_TICKS == 0 else []

    def pop_durable(self, durable_lsn: int, durable_at_ms: int) -> list[VolumeRedoBatch]:
        """Returns the batches up to `durable_lsn` that readers lack, merged into few."""
        merged: list[VolumeRedoBatch] = []
        while self._unread and self._unread[0][0].first_lsn <= durable_lsn:
            merged.append(self._pop_merged(durable_lsn, durable_at_ms))
        return merged

    def _pop_merged(self, durable_lsn: int, durable_at_ms: int) -> VolumeRedoBatch:
        first, total_bytes = self._unread.popleft()
        last = first
        payloads = list(first.payloads)
        points = list(first.consistency_points)
        while self._unread:
            batch, size = self._unread[0]
            total_bytes += size
            is_next = batch.first_lsn == first.first_lsn + len(payloads)  # else the bus had those in between
            if not is_next or batch.first_lsn > durable_lsn or total_bytes > MERGED_BYTES_MAX:
                break
            payloads += batch.payloads
            points += batch.consistency_points
            last, _ = self._unread.popleft()
        return msgspec.structs.replace(
            last,
            first_lsn=first.first_lsn,
            backlink_lsn=first.backlink_lsn,
            backlink_epoch=first.backlink_epoch,
            payloads=payloads,
            consistency_points=points,
            durable_lsn=durable_lsn,
            durable_at_ms=durable_at_ms,
            request_ids=[],
            request_last_lsns=[],
            request_sizes=[],
            request_offsets=[],
        )
