"""Recovery: how a new writer takes over a volume, as a table of states.

1. BUMPING: the writer starts a new epoch in all six partitions. Once three nodes have stored it, no write quorum of an
   older epoch can form any more, and one of the three holds every durable record. (Nodes that lost their log and are
   still being repaired do not count.) The writer may have started with an old membership. If a node reports a newer
   one, the writer reads it from that node and starts the epoch on its members too. It continues until three nodes of
   each counting set have reported no newer membership.
2. GATHERING: the writer waits a short time for the other nodes, so that it has to send fewer records again. If one of
   the three nodes loses its log in this time, the writer waits for another one.
3. TRUNCATING: the node with the highest (log epoch, SCL) becomes the source. The epoch begins at its last consistency
   point, and all records above are truncated in all partitions.
4. FILLING: nodes that lack records below that point get them from the source.
5. ESTABLISHED: four nodes hold everything that the epoch began with. Appends begin.

A recovery can be stopped and started again with a higher epoch at any point, because it removes no durable records.
SUPERSEDED is the final state: a newer writer took over after this one was established. Sources: Aurora, SIGMOD 2017,
section 4.3; Neon, safekeeper-protocol.md (the comparison by epoch first).
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume.protocol import tracker
from sixfold_functions.volume.protocol.epoch import NONE, after
from sixfold_functions.volume.protocol.membership import FIRST, Membership
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, Quorum, Sets


class State(enum.Enum):
    IDLE = "idle"
    BUMPING = "bumping"
    GATHERING = "gathering"
    TRUNCATING = "truncating"
    FILLING = "filling"
    ESTABLISHED = "established"
    SUPERSEDED = "superseded"


class RecoveryEvent(enum.Enum):
    BEGUN = "begun"
    READ_QUORUM = "read quorum has stored the epoch"
    REPORT_GONE = "a copy lost its log, and too few reports are left"
    ALL_OR_GRACE_OVER = "all copies replied, or the wait is over"
    TRUNCATION_SENT = "truncation sent"
    WRITE_QUORUM = "write quorum has caught up"
    MEMBERS_LEARNT = "newer membership found"
    NEWER_EPOCH = "newer epoch seen"


TRANSITIONS: dict[tuple[State, RecoveryEvent], State] = {
    (State.IDLE, RecoveryEvent.BEGUN): State.BUMPING,
    (State.BUMPING, RecoveryEvent.READ_QUORUM): State.GATHERING,
    (State.BUMPING, RecoveryEvent.MEMBERS_LEARNT): State.BUMPING,
    (State.BUMPING, RecoveryEvent.NEWER_EPOCH): State.IDLE,
    (State.BUMPING, RecoveryEvent.BEGUN): State.BUMPING,
    (State.GATHERING, RecoveryEvent.ALL_OR_GRACE_OVER): State.TRUNCATING,
    (State.GATHERING, RecoveryEvent.REPORT_GONE): State.BUMPING,
    (State.GATHERING, RecoveryEvent.MEMBERS_LEARNT): State.BUMPING,
    (State.GATHERING, RecoveryEvent.NEWER_EPOCH): State.IDLE,
    (State.GATHERING, RecoveryEvent.BEGUN): State.BUMPING,
    (State.TRUNCATING, RecoveryEvent.TRUNCATION_SENT): State.FILLING,
    (State.TRUNCATING, RecoveryEvent.NEWER_EPOCH): State.IDLE,
    (State.TRUNCATING, RecoveryEvent.BEGUN): State.BUMPING,
    (State.FILLING, RecoveryEvent.WRITE_QUORUM): State.ESTABLISHED,
    (State.FILLING, RecoveryEvent.BEGUN): State.BUMPING,
    (State.FILLING, RecoveryEvent.NEWER_EPOCH): State.IDLE,
    (State.ESTABLISHED, RecoveryEvent.NEWER_EPOCH): State.SUPERSEDED,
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


def all_of(source: VolumeNodeAcknowledged) -> StartPoint:
    """Returns the point where a new writer continues the log: after the last complete append that a node has.

    `source` is the acknowledgement of that node.
    """
    return StartPoint(source, source.consistent_lsn, source.consistent_epoch)


class Recovery:
    """State machine with which a new writer takes over a volume. It does no I/O; the caller sends the events."""

    def __init__(
        self, tag: int, *, grace_s: float, membership: Membership = FIRST, quorum: Quorum = FOUR_OF_SIX
    ) -> None:
        self.state = State.IDLE
        self.epoch = NONE
        self.beginning: StartPoint | None = None
        self.reports: dict[str, VolumeNodeAcknowledged] = {}
        """Status of each node that has stored the new epoch."""
        self.newest_seen = NONE
        self.superseded_by: VolumeNodeAcknowledged | None = None
        self.membership = membership
        """Newest known membership."""
        self.tag = tag
        """Random tag of this writer's epochs."""
        self._grace_s = grace_s
        self._grace_until: float | None = None
        self._quorum = quorum

    def _move(self, happened: RecoveryEvent) -> None:
        self.state = TRANSITIONS[self.state, happened]

    def begin(self, newest_known: int = 0) -> int:
        """Starts or restarts the recovery. Returns the new epoch."""
        self.newest_seen = max(self.newest_seen, newest_known, self.epoch)
        self.epoch = after(self.newest_seen, self.tag)
        self.reports, self.beginning, self._grace_until = {}, None, None
        self._move(RecoveryEvent.BEGUN)
        return self.epoch

    def on_ack(self, ack: VolumeNodeAcknowledged, now: float) -> None:
        """Advances the recovery with the state that a storage node has reported in `ack`."""
        self.newest_seen = max(self.newest_seen, ack.epoch)
        if ack.copy not in self.membership.members:
            return  # not a member: its reports do not count, not even that of a newer epoch
        if ack.epoch > self.epoch and (self.state, RecoveryEvent.NEWER_EPOCH) in TRANSITIONS:
            self._move(RecoveryEvent.NEWER_EPOCH)
            if self.state is State.SUPERSEDED:
                self.superseded_by = ack
            return
        gathering = self.state in (State.BUMPING, State.GATHERING)
        if ack.joining and gathering:
            self.reports.pop(ack.copy, None)  # the node lost its records and its promise
            if self.state is State.GATHERING and not self._quorum.reads(self.reports, self._sets):
                self._move(RecoveryEvent.REPORT_GONE)
        if ack.epoch != self.epoch:
            return
        if gathering and not ack.joining:
            self.reports[ack.copy] = ack
        self._count(now)
        self.on_time(now)

    def _count(self, now: float) -> None:
        if self.state is State.BUMPING and not self.newer() and self._quorum.reads(self.reports, self._sets):
            self._move(RecoveryEvent.READ_QUORUM)
            self._grace_until = now + self._grace_s

    @property
    def _sets(self) -> Sets:
        return self.membership.counting

    def newer(self) -> list[str]:
        """Returns the storage nodes that report a newer membership (list of the volume's nodes) than this writer knows.

        The caller must read that membership from one of these nodes.
        """
        return [copy for copy, ack in self.reports.items() if tracker.is_newer(ack, self.membership)]

    def learn(self, membership: Membership, now: float) -> bool:
        """Switches to `membership`, a set of storage nodes, if it is newer than the known set. Returns True if so.

        It switches only in the states BUMPING and GATHERING. The new nodes must then also enter this recovery's epoch.
        """
        if membership.key <= self.membership.key or (self.state, RecoveryEvent.MEMBERS_LEARNT) not in TRANSITIONS:
            return False
        self.membership = membership
        self.reports = {copy: ack for copy, ack in self.reports.items() if copy in membership.members}
        self._move(RecoveryEvent.MEMBERS_LEARNT)
        self._count(now)
        return True

    def on_time(self, now: float) -> None:
        """Chooses the storage node with the most up-to-date log, which the new writer will continue.

        Does nothing until all nodes have replied, or the time to wait for them has run out.
        """
        if self.state is not State.GATHERING or self._grace_until is None:
            return
        if self.newer():
            return  # a node that replied late reports a newer membership
        if len(self.reports) == len(self.membership.members) or now >= self._grace_until:
            source = max(self.reports.values(), key=lambda ack: (ack.log_epoch, ack.complete_lsn, ack.copy))
            self.beginning = all_of(source)
            self._move(RecoveryEvent.ALL_OR_GRACE_OVER)

    def clock_ms(self) -> int:
        """Highest timestamp stored by the nodes that replied in this recovery.

        No durable record and no heartbeat of an earlier writer has a higher one.
        """
        return max((ack.clock_ms for ack in self.reports.values()), default=0)

    def truncation_sent(self) -> None:
        """Advances the recovery after the writer has told the nodes where to truncate their logs."""
        self._move(RecoveryEvent.TRUNCATION_SENT)

    def write_quorum(self) -> None:
        """Completes the recovery. Call it once a write quorum has all records that the new writer took over."""
        self._move(RecoveryEvent.WRITE_QUORUM)
