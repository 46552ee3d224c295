"""Gossip: a storage node fetches missing records from its peers, without the writer.

If no node has the missing records any more, the node starts again from a peer's position.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import msgspec

from sixfold_events.types.volume import (
    VolumeEpochStarted,
    VolumeLogTruncated,
    VolumeNodeAcknowledged,
    VolumeReadReplied,
    VolumeRedoBatch,
)
from sixfold_functions.volume.protocol.acceptor import Acceptor, Redo
from sixfold_functions.volume.protocol.log import LogEnd
from sixfold_functions.volume.protocol.repair import LARGE_GAP_RECORDS


@dataclass(frozen=True, kw_only=True)
class GossipTiming:
    """When and how often a storage node asks other nodes for records that it lacks."""

    delay_s: float = 3.0
    """How long a gap must last before the node asks a peer, plus up to the same time at random. This is longer than a
    repair by the writer takes (0.2 s, again after 2 s). The random part prevents six nodes with the same gap from
    asking at once."""
    retry_s: float = 2.0
    """Delay before a node asks its peers again after none of them could help; doubled each time."""
    retry_s_max: float = 60.0
    large_gap_records: int = LARGE_GAP_RECORDS
    """A node that lacks more records than this asks its peers at once, because the writer does not send them."""
    checks_max: int = 6
    """Maximum number of times that a node asks its peers after its start whether they have newer records. The first
    times may not be enough, because peers may be starting, too, or lack records."""


class Rng(Protocol):
    """A source of randomness, such as `random.Random`. It varies the delays and the order in which peers are asked."""

    def random(self) -> float: ...

    def shuffle(self, x: list[str]) -> None: ...


class LogSummary(NamedTuple):
    """Summary of a storage node's own log, from which it decides whether to ask other nodes for records."""

    position: int
    """Offset up to which the node has read its partition."""
    epoch: int
    knows_epoch_start: bool
    """Whether it knows at which LSN `epoch` started."""
    reached_lsn: int
    """Last LSN that it has without a gap."""
    missing_last_lsn: int
    """Last LSN of its first gap; 0 if it knows of none."""

    @property
    def missing(self) -> int:
        """Number of records that are missing in the first gap of the node's log."""
        return max(self.missing_last_lsn - self.reached_lsn, 0)

    @property
    def has_gap(self) -> bool:
        """Whether the node has a known gap in its log, or does not know at which LSN its epoch started."""
        return self.missing_last_lsn > 0 or not self.knows_epoch_start

    def get_progress(self) -> tuple[int, bool, int]:
        """Returns a value to compare with an earlier one: it changes when the node gets records or enters an epoch."""
        return self.epoch, self.knows_epoch_start, self.reached_lsn


class PeerRequest(NamedTuple):
    """A request of one storage node to another one, for records or only for its status."""

    peer: str
    first_lsn: int = 1
    records: int = 0
    """How many records; 0 asks only for the peer's status."""


def summarize(acceptor: Acceptor[Any], position: int) -> LogSummary:
    """Summarizes the log of a storage node: its epoch, its end and its first gap.

    `position` is the offset up to which the node has read its partition of the bus.
    """
    return LogSummary(
        position, acceptor.epoch, acceptor.knows_epoch_start, acceptor.prefix.chained_lsn, acceptor.find_first_gap()[1]
    )


def build_epoch_start_event(reply: VolumeReadReplied) -> VolumeLogTruncated | None:
    """Builds the event that says at which LSN another storage node's epoch started. `reply` is a reply from that node.

    Returns None if the reply does not have this LSN.
    """
    if reply.epoch_start_lsn < 0:
        return None
    return VolumeLogTruncated(
        volume=reply.volume,
        epoch=reply.status.epoch,
        source_epoch=reply.epoch_start_source,
        durable_lsn=reply.epoch_start_lsn,
        upper_lsn=reply.epoch_start_upper_lsn,
    )


def is_trusted_peer(peer: VolumeNodeAcknowledged, summary: LogSummary) -> bool:
    """Whether this storage node can trust the records of another node.

    `summary` is this node's state, and `peer` is an acknowledgement from the other node. The other node's epoch must
    not be older than this node's. The other node must also have all records up to the start of its own epoch.
    """
    return peer.log_epoch == peer.epoch >= summary.epoch


def convert_reply_to_events(
    reply: VolumeReadReplied, batches: Iterable[VolumeRedoBatch], summary: LogSummary
) -> list[Redo]:
    """Converts another node's reply to events that this node can apply as if the writer had sent them.

    `summary` is this node's state. Returns no events if the other node is in an older epoch, or lacks records from
    before the start of its own epoch.
    """
    peer = reply.status
    if not is_trusted_peer(peer, summary):
        return []
    events: list[Redo] = []
    if peer.epoch > summary.epoch or not summary.knows_epoch_start:
        epoch_start = build_epoch_start_event(reply)
        if epoch_start is None:
            return []
        events += [VolumeEpochStarted(volume=reply.volume, epoch=peer.epoch, writer=peer.writer), epoch_start]
    events.extend(
        msgspec.structs.replace(batch, epoch=peer.epoch, durable_lsn=max(batch.durable_lsn, peer.commit_lsn))
        for batch in batches
    )
    return events


class GossipPlan:
    """Decides which peer to ask for which records, and when.

    The caller sends the request, applies the reply to the node, and then calls `on_reply`.

    The writer repairs gaps too (`RepairPlan`), and small ones sooner. So a node asks only if a gap is large, or has
    lasted for a while without progress. It sends one request at a time: first for a peer's status, then for its
    batches. (For a large gap, the caller requests batches from several peers at once.) It accepts batches only from a
    peer that has a prefix of its epoch's log, and applies them as if that epoch's writer had sent them. So gossip is
    just another way for records to arrive late or twice, and the node's usual rules apply.

    A node that has just started may have missed records without knowing it. Once no more records arrive, it asks each
    peer whether it is ahead. It asks twice, because the peer may still be reading its own partition. It asks a few more
    times if the peer does not reply or lacks records itself.
    """

    def __init__(self, peers: Sequence[str], *, rng: Rng, timing: GossipTiming | None = None) -> None:
        self._peers = tuple(peers)
        self._rng = rng
        self._timing = timing or GossipTiming()
        self._unchecked_peers = set(peers)
        """Peers of which this node does not know yet, since its start, whether they have newer records."""
        self._behind: dict[str, int] = {}
        """Last LSN of those peers that had no newer records when they were last asked."""
        self._checks_left = self._timing.checks_max
        self._last: LogSummary | None = None
        self._since = 0.0
        self._wait_s = 0.0
        self._failed = 0
        self._round: list[str] | None = None
        """Peers still to be asked in this round; None between rounds."""
        self._peer_statuses: dict[str, VolumeNodeAcknowledged] = {}
        """Status of the peers that replied in this round."""
        self._outstanding: PeerRequest | None = None

    def set_peers(self, peers: Sequence[str]) -> None:
        """Sets which other storage nodes this node asks for missing records, after a membership change.

        The new list applies from the next round of requests on.
        """
        self._peers = tuple(peers)
        self._unchecked_peers.intersection_update(peers)

    def is_done(self, summary: LogSummary) -> bool:
        """Whether this node (`summary`) has no gap, and has finished asking other nodes for newer records."""
        return not (summary.has_gap or self._has_checks_left())

    def poll_request(self, summary: LogSummary, now: float) -> PeerRequest | None:
        """Returns the next request that this storage node should send to another node; None if none is due.

        `summary` is a summary of this node's own log. Call this method regularly and after each reply.
        """
        if self._outstanding is not None:
            return None
        checking = self._has_checks_left()
        has_progressed = self._has_progressed(summary, checking=checking)
        self._last = summary
        if has_progressed:
            self._pause(now, self._reset_backoff(summary))
        if not (summary.has_gap or checking):
            self._round = None
            return None
        if self._round is None:
            if now - self._since < self._wait_s:
                return None
            self._round = list(self._peers) if summary.has_gap else sorted(self._unchecked_peers)
            self._peer_statuses = {}
            self._rng.shuffle(self._round)
        self._outstanding = self._choose_next_request(summary, now)
        return self._outstanding

    def _has_checks_left(self) -> bool:
        return bool(self._unchecked_peers) and self._checks_left > 0

    def _has_progressed(self, summary: LogSummary, *, checking: bool) -> bool:
        """Whether this node's log has changed since the last check. If so, its wait before asking peers starts again.

        `summary` is the current state of the log.
        """
        last = self._last
        if last is None or summary.get_progress() != last.get_progress() or (summary.has_gap and not last.has_gap):
            return True
        return checking and not summary.has_gap and summary.position != last.position

    def _reset_backoff(self, summary: LogSummary) -> float:
        self._failed = 0
        return 0.0 if self.exceeds_writer_repair(summary.missing) else self._timing.delay_s * (1 + self._rng.random())

    def exceeds_writer_repair(self, records: int) -> bool:
        """Whether a gap of `records` records is so large that the node should not wait for the writer to fill it.

        The node then requests the records at once, from several other nodes in parallel.
        """
        return records > self._timing.large_gap_records

    def _pause(self, now: float, wait_s: float) -> None:
        self._round = None
        self._since = now
        self._wait_s = wait_s

    def _choose_next_request(self, summary: LogSummary, now: float) -> PeerRequest | None:
        for peer, status in sorted(self._peer_statuses.items(), key=lambda peer_status: -peer_status[1].complete_lsn):
            if self.can_serve(status, summary):
                last_lsn = min(status.complete_lsn, summary.missing_last_lsn or status.complete_lsn)
                return PeerRequest(peer, summary.reached_lsn + 1, last_lsn - summary.reached_lsn)
        assert self._round is not None
        if self._round:
            return PeerRequest(self._round.pop())
        if not summary.has_gap:
            self._checks_left -= 1
        self._pause(
            now, min(self._timing.retry_s * 2**self._failed, self._timing.retry_s_max) * (1 + self._rng.random())
        )
        self._failed = min(self._failed + 1, 16)
        return None

    def can_serve(self, peer: VolumeNodeAcknowledged, summary: LogSummary) -> bool:
        """Whether `peer` has records that this node lacks, in the same epoch."""
        return (
            is_trusted_peer(peer, summary)
            and peer.epoch == summary.epoch
            and summary.knows_epoch_start
            and peer.complete_lsn > summary.reached_lsn
        )

    def on_reply(self, request: PeerRequest, status: VolumeNodeAcknowledged | None, summary: LogSummary) -> None:
        """Handles a peer's reply to `request`. `status` is the peer's status, or None after a timeout.

        `summary` is this storage node's state after the reply was applied.
        """
        self._outstanding = None
        before, self._last = self._last, summary
        progress = before is None or summary.get_progress() != before.get_progress()
        if status is None or (request.records and not progress):
            self._peer_statuses.pop(request.peer, None)
            return
        if progress:
            self._failed = 0
        self._peer_statuses[request.peer] = status
        if (
            is_trusted_peer(status, summary)
            and status.complete_lsn <= summary.reached_lsn
            and not status.missing_last_lsn
        ):
            # Wait until the peer reports the same LSN twice, because it may still be reading its own partition. A peer
            # with a gap does not count: it may hold records after the gap that no other node has.
            if self._behind.get(request.peer) == status.complete_lsn:
                self._unchecked_peers.discard(request.peer)
            self._behind[request.peer] = status.complete_lsn


def find_reset_sources(summary: LogSummary, replies: Iterable[VolumeReadReplied]) -> list[str]:
    """Returns the storage nodes from which this node can fetch a whole new log. `summary` is this node's state.

    This is needed if the records that this node lacks were deleted everywhere. The list is empty if any node still has
    them. The new log starts at the source node's oldest record. The node that keeps the most records comes first.
    """
    candidates = [
        reply for reply in replies if is_trusted_peer(reply.status, summary) or reply.status.epoch <= summary.epoch
    ]
    candidates = [reply for reply in candidates if reply.status.commit_lsn > summary.reached_lsn]
    if any(reply.compacted_lsn <= summary.reached_lsn for reply in candidates):
        return []
    return [reply.node for reply in sorted(candidates, key=_rank_reply)]


def _rank_reply(reply: VolumeReadReplied) -> tuple[int, int, str]:
    return reply.compacted_lsn, -reply.status.commit_lsn, reply.node


def get_log_floor(reply: VolumeReadReplied) -> LogEnd | None:
    """Returns the position just before the first record that a peer still has, as given in the peer's `reply`.

    Returns None if the reply does not contain this position.
    """
    if not reply.floor_epoch:
        return None
    return LogEnd(
        reply.compacted_lsn,
        reply.floor_epoch,
        reply.floor_consistent_lsn,
        reply.floor_consistent_epoch,
        reply.floor_append_offset,
    )


def build_epoch_change_events(reply: VolumeReadReplied, summary: LogSummary) -> list[Redo] | None:
    """Returns the events that move this node into the epoch of the other node, which sent `reply`.

    `summary` is this node's state. Apply the events before this node starts a new log at the other node's position.
    Otherwise this node could still receive a truncation of an older epoch, which would remove durable records.

    Returns an empty list if no events are needed, and None if they cannot be built from `reply`.
    """
    if reply.status.epoch < summary.epoch or (reply.status.epoch == summary.epoch and summary.knows_epoch_start):
        return []
    return convert_reply_to_events(reply, [], summary) or None


def build_durable_marker(volume: str, end: LogEnd, epoch: int) -> VolumeRedoBatch:
    """Creates an empty batch that tells a storage node that all records up to the log position `end` are durable.

    A node that has the record at that position needs no other repair, because its own log is correct up to there.
    """
    return VolumeRedoBatch(
        volume=volume,
        epoch=epoch,
        origin_epoch=end.origin_epoch,
        first_lsn=end.last_lsn + 1,
        backlink_lsn=end.last_lsn,
        backlink_epoch=end.origin_epoch,
        payloads=[],
        durable_lsn=end.last_lsn,
    )
