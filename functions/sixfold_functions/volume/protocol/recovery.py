"""Recovery: how a new writer takes over a volume, as a table of states.

1. BUMPING: the writer starts a new epoch in all six partitions. Once three nodes have stored it, no write quorum of an
   older epoch can form any more, and one of the three holds every durable record. (Nodes that lost their log and are
   still being repaired do not count.) The writer may have started with an old membership. If a node reports a newer
   one, the writer reads it from that node and starts the epoch on its members too. It continues until three nodes of
   each counting set have reported no newer membership.
2. COLLECTING_STATUS: the writer waits a short time for the other nodes, so that it has to send fewer records again. If
   one of the three nodes loses its log in this time, the writer waits for another one.
3. TRUNCATING: the node with the highest (log epoch, SCL) becomes the source. The epoch starts at its last consistency
   point, and all records above are truncated in all partitions.
4. CATCHING_UP: nodes that lack records below that point get them from the source.
5. ESTABLISHED: four nodes hold everything that the epoch started with. Appends start.

A recovery can be stopped and started again with a higher epoch at any point, because it removes no durable records.
SUPERSEDED is the final state: a newer writer took over after this one was established. Sources: Aurora, SIGMOD 2017,
section 4.3; Neon, safekeeper-protocol.md (the comparison by epoch first).
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume.protocol import reconfiguration
from sixfold_functions.volume.protocol.epoch import NONE, compute_next_epoch
from sixfold_functions.volume.protocol.membership import INITIAL, Membership
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, NodeSets, Quorum


class RecoveryState(enum.Enum):
    IDLE = "idle"
    BUMPING = "bumping"
    COLLECTING_STATUS = "gathering"
    TRUNCATING = "truncating"
    CATCHING_UP = "filling"
    ESTABLISHED = "established"
    SUPERSEDED = "superseded"


class RecoveryEvent(enum.Enum):
    STARTED = "started"
    READ_QUORUM = "read quorum has stored the epoch"
    REPORT_LOST = "a node lost its log, and too few reports are left"
    ALL_OR_GRACE_OVER = "all nodes replied, or the wait is over"
    TRUNCATION_SENT = "truncation sent"
    WRITE_QUORUM = "write quorum has caught up"
    MEMBERSHIP_UPDATED = "newer membership found"
    NEWER_EPOCH = "newer epoch seen"


TRANSITIONS: dict[tuple[RecoveryState, RecoveryEvent], RecoveryState] = {
    (RecoveryState.IDLE, RecoveryEvent.STARTED): RecoveryState.BUMPING,
    (RecoveryState.BUMPING, RecoveryEvent.READ_QUORUM): RecoveryState.COLLECTING_STATUS,
    (RecoveryState.BUMPING, RecoveryEvent.MEMBERSHIP_UPDATED): RecoveryState.BUMPING,
    (RecoveryState.BUMPING, RecoveryEvent.NEWER_EPOCH): RecoveryState.IDLE,
    (RecoveryState.BUMPING, RecoveryEvent.STARTED): RecoveryState.BUMPING,
    (RecoveryState.COLLECTING_STATUS, RecoveryEvent.ALL_OR_GRACE_OVER): RecoveryState.TRUNCATING,
    (RecoveryState.COLLECTING_STATUS, RecoveryEvent.REPORT_LOST): RecoveryState.BUMPING,
    (RecoveryState.COLLECTING_STATUS, RecoveryEvent.MEMBERSHIP_UPDATED): RecoveryState.BUMPING,
    (RecoveryState.COLLECTING_STATUS, RecoveryEvent.NEWER_EPOCH): RecoveryState.IDLE,
    (RecoveryState.COLLECTING_STATUS, RecoveryEvent.STARTED): RecoveryState.BUMPING,
    (RecoveryState.TRUNCATING, RecoveryEvent.TRUNCATION_SENT): RecoveryState.CATCHING_UP,
    (RecoveryState.TRUNCATING, RecoveryEvent.NEWER_EPOCH): RecoveryState.IDLE,
    (RecoveryState.TRUNCATING, RecoveryEvent.STARTED): RecoveryState.BUMPING,
    (RecoveryState.CATCHING_UP, RecoveryEvent.WRITE_QUORUM): RecoveryState.ESTABLISHED,
    (RecoveryState.CATCHING_UP, RecoveryEvent.STARTED): RecoveryState.BUMPING,
    (RecoveryState.CATCHING_UP, RecoveryEvent.NEWER_EPOCH): RecoveryState.IDLE,
    (RecoveryState.ESTABLISHED, RecoveryEvent.NEWER_EPOCH): RecoveryState.SUPERSEDED,
}


@dataclass(frozen=True)
class StartPoint:
    """The last record that a new writer takes over from earlier writers, and the storage node that has it."""

    source: VolumeNodeAcknowledged
    """Status of the node whose records the epoch takes over."""
    durable_lsn: int
    """Records above this LSN are truncated."""
    last_epoch: int
    """Epoch in which the record at `durable_lsn` was first written."""


def to_start_point(source: VolumeNodeAcknowledged) -> StartPoint:
    """Returns the point where a new writer continues the log: after the last complete append that a node has.

    `source` is the acknowledgement of that node.
    """
    return StartPoint(source, source.consistent_lsn, source.consistent_epoch)


class Recovery:
    """State machine with which a new writer takes over a volume. It does no I/O; the caller sends the events."""

    def __init__(
        self, tag: int, *, grace_s: float, membership: Membership = INITIAL, quorum: Quorum = FOUR_OF_SIX
    ) -> None:
        self.state = RecoveryState.IDLE
        self.epoch = NONE
        self.epoch_start: StartPoint | None = None
        self.reports: dict[str, VolumeNodeAcknowledged] = {}
        """Status of each node that has stored the new epoch."""
        self.newest_seen = NONE
        self.membership = membership
        """Newest known membership."""
        self.tag = tag
        """Random tag of this writer's epochs."""
        self._grace_s = grace_s
        self._grace_until: float | None = None
        self._quorum = quorum

    @property
    def is_established(self) -> bool:
        """Whether the recovery is complete, and no newer writer is known."""
        return self.state is RecoveryState.ESTABLISHED

    def _transition(self, event: RecoveryEvent) -> None:
        self.state = TRANSITIONS[self.state, event]

    def start(self, newest_known: int = 0) -> int:
        """Starts or restarts the recovery. Returns the new epoch."""
        self.newest_seen = max(self.newest_seen, newest_known, self.epoch)
        self.epoch = compute_next_epoch(self.newest_seen, self.tag)
        self.reports = {}
        self.epoch_start = None
        self._grace_until = None
        self._transition(RecoveryEvent.STARTED)
        return self.epoch

    def on_ack(self, ack: VolumeNodeAcknowledged, now: float) -> None:
        """Advances the recovery with the state that a storage node has reported in `ack`."""
        self.newest_seen = max(self.newest_seen, ack.epoch)
        if ack.node not in self.membership.members:
            return  # not a member: its reports do not count, not even that of a newer epoch
        if ack.epoch > self.epoch and (self.state, RecoveryEvent.NEWER_EPOCH) in TRANSITIONS:
            self._transition(RecoveryEvent.NEWER_EPOCH)
            return
        is_collecting = self.state in (RecoveryState.BUMPING, RecoveryState.COLLECTING_STATUS)
        if ack.joining and is_collecting:
            self.reports.pop(ack.node, None)  # the node lost its records and its promise
            if self.state is RecoveryState.COLLECTING_STATUS and not self._quorum.is_read_quorum(
                self.reports, self._sets
            ):
                self._transition(RecoveryEvent.REPORT_LOST)
        if ack.epoch != self.epoch:
            return
        if is_collecting and not ack.joining:
            self.reports[ack.node] = ack
        self._check_read_quorum(now)
        self.on_time(now)

    def _check_read_quorum(self, now: float) -> None:
        if (
            self.state is RecoveryState.BUMPING
            and not self.list_nodes_with_newer_membership()
            and self._quorum.is_read_quorum(self.reports, self._sets)
        ):
            self._transition(RecoveryEvent.READ_QUORUM)
            self._grace_until = now + self._grace_s

    @property
    def _sets(self) -> NodeSets:
        return self.membership.quorum_sets

    def list_nodes_with_newer_membership(self) -> list[str]:
        """Returns the storage nodes that report a newer membership (list of the volume's nodes) than this writer knows.

        The caller must read that membership from one of these nodes.
        """
        return [node for node, ack in self.reports.items() if reconfiguration.is_newer(ack, self.membership)]

    def update_membership(self, membership: Membership, now: float) -> bool:
        """Switches to `membership`, a set of storage nodes, if it is newer than the known set. Returns True if so.

        It switches only in the states BUMPING and COLLECTING_STATUS. The new nodes must then also enter this recovery's
        epoch.
        """
        if membership.key <= self.membership.key or (self.state, RecoveryEvent.MEMBERSHIP_UPDATED) not in TRANSITIONS:
            return False
        self.membership = membership
        self.reports = {node: ack for node, ack in self.reports.items() if node in membership.members}
        self._transition(RecoveryEvent.MEMBERSHIP_UPDATED)
        self._check_read_quorum(now)
        return True

    def on_time(self, now: float) -> None:
        """Chooses the storage node with the most up-to-date log, which the new writer will continue.

        Does nothing until all nodes have replied, or the time to wait for them has run out.
        """
        if self.state is not RecoveryState.COLLECTING_STATUS or self._grace_until is None:
            return
        if self.list_nodes_with_newer_membership():
            return  # a node that replied late reports a newer membership
        if len(self.reports) == len(self.membership.members) or now >= self._grace_until:
            source = max(self.reports.values(), key=lambda ack: (ack.log_epoch, ack.complete_lsn, ack.node))
            self.epoch_start = to_start_point(source)
            self._transition(RecoveryEvent.ALL_OR_GRACE_OVER)

    def get_clock_ms(self) -> int:
        """Highest timestamp stored by the nodes that replied in this recovery.

        No durable record and no heartbeat of an earlier writer has a higher one.
        """
        return max((ack.clock_ms for ack in self.reports.values()), default=0)

    def on_truncation_sent(self) -> None:
        """Advances the recovery after the writer has told the nodes where to truncate their logs."""
        self._transition(RecoveryEvent.TRUNCATION_SENT)

    def on_write_quorum(self) -> None:
        """Completes the recovery. Call it once a write quorum has all records that the new writer took over."""
        self._transition(RecoveryEvent.WRITE_QUORUM)
