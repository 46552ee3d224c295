"""Quorum tracker: computes the durable LSN from the acknowledgements of the storage nodes.

The durable LSN (VDL) is the end of the last append that four nodes of the current epoch have on disk. A node that is
new or lost its log does not count until it has caught up. While a node is being replaced, there are two sets of six
nodes, and the VDL is the lower result of the two. Nodes in neither set are ignored. Each node's LSN is first rounded
down to the end of an append (a consistency point), and then the LSNs are compared. Rounding afterwards would give the
same result, because rounding keeps their order.

The writer runs a tracker for its appends, and the function `volume.tracker` runs another one for the status. Both
process the same events.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from typing import NamedTuple

from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume.protocol.membership import INITIAL, Membership
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, NodeSets, Quorum


class NodeProgress(enum.Enum):
    """The state of a storage node compared with the writer's epoch: unknown, behind, catching up, current or ahead."""

    UNKNOWN = "no acknowledgement yet"
    BEHIND = "in an older epoch"
    FILLING = "catching up to the start of the epoch"
    CURRENT = "in the epoch"
    AHEAD = "in a newer epoch"


def node_progress(ack: VolumeNodeAcknowledged | None, epoch: int) -> NodeProgress:
    """Compares the state of the node that sent `ack` with the writer's `epoch`.

    The node is in an older epoch, in a newer one, or in the same one. In the same epoch, it is either still catching up
    or has caught up. Without `ack`, its state is unknown.
    """
    if ack is None:
        return NodeProgress.UNKNOWN
    if ack.epoch != epoch:
        return NodeProgress.AHEAD if ack.epoch > epoch else NodeProgress.BEHIND
    return NodeProgress.CURRENT if ack.log_epoch == epoch else NodeProgress.FILLING


class QuorumTracker:
    """Keeps the newest acknowledgement of each node and computes the durable LSN from them."""

    def __init__(self, quorum: Quorum = FOUR_OF_SIX, epoch: int = 0, membership: Membership = INITIAL) -> None:
        self.quorum = quorum
        self.epoch = epoch
        self.durable_lsn = 0
        """The durable LSN (VDL). It never decreases within an epoch."""
        self._before_lsn = 0
        """The durable LSN before its last change."""
        self.acks: dict[str, VolumeNodeAcknowledged] = {}
        """Newest acknowledgement of each member."""
        self.set_membership(membership)

    def set_membership(self, membership: Membership) -> None:
        """Counts only the acknowledgements of the nodes in `membership` from now on."""
        self.membership = membership
        self._sets = membership.quorum_sets
        self._members = frozenset(membership.members)
        self.acks = {node: ack for node, ack in self.acks.items() if node in self._members}

    def start_epoch(self, epoch: int) -> None:
        """Starts `epoch`. From now on, only acknowledgements from this epoch make records durable."""
        self.epoch, self.durable_lsn, self._before_lsn = epoch, 0, 0

    def on_ack(self, ack: VolumeNodeAcknowledged) -> bool:
        """Handles an acknowledgement. Returns True if the durable LSN increased."""
        if ack.node not in self._members or self.is_outdated(ack):
            return False
        self.acks[ack.node] = ack
        return self.advance()

    def is_outdated(self, ack: VolumeNodeAcknowledged) -> bool:
        """Whether the tracker has a newer acknowledgement of the same node."""
        previous = self.acks.get(ack.node)
        return previous is not None and (ack.incarnation, ack.sequence) < (previous.incarnation, previous.sequence)

    def advance(self) -> bool:
        """Computes the durable LSN again. Returns True if it increased."""
        ahead = [ack for ack in self.acks.values() if ack.consistent_lsn > self.durable_lsn]
        if len(ahead) < self.quorum.write:
            return False  # saves the rest for five of six acknowledgements
        lsns = {node: ack.consistent_lsn for node, ack in self.voting_acks().items()}
        durable = self.quorum.joint_durable_lsn(lsns, self._sets)
        if durable <= self.durable_lsn:
            return False
        self._before_lsn, self.durable_lsn = self.durable_lsn, durable
        return True

    def voting_acks(self) -> dict[str, VolumeNodeAcknowledged]:
        """Returns the newest acknowledgement of each node that counts for the quorum.

        A node counts once it has caught up with the current epoch.
        """
        return {
            node: ack for node, ack in self.acks.items() if ack.epoch == self.epoch == ack.log_epoch and not ack.joining
        }

    def has_caught_up_quorum(self, nodes: Collection[str], sets: NodeSets | None = None) -> bool:
        """Returns whether enough of the nodes named in `nodes` have all durable records to form a write quorum.

        `sets` lists the sets of nodes that must each have such a quorum. The default is the sets of the current
        membership.
        """
        voting = self.voting_acks()
        caught_up = [node for node in nodes if node in voting and voting[node].consistent_lsn >= self.durable_lsn]
        return self.quorum.is_write_quorum(caught_up, self._sets if sets is None else sets)

    def expected_acks(self, lsn: int) -> int:
        """Estimates how many more acknowledgements will arrive until all records up to `lsn` are durable.

        The estimate is the number still missing for a write quorum, plus the late acknowledgements of the previous
        batch, which arrive first. Nodes that are more than one batch behind may be down, so they are not counted as
        late.
        """
        voting = self.voting_acks()
        caught_up = [node for node, ack in voting.items() if ack.consistent_lsn >= lsn]
        late = sum(self._before_lsn <= ack.consistent_lsn < self.durable_lsn for ack in voting.values())
        return self.quorum.missing_count(caught_up, self._sets) + late

    def restore(self, acks: list[VolumeNodeAcknowledged], durable_lsn: int) -> None:
        """Restores acknowledgements and the durable LSN that the caller has stored."""
        self.acks = {ack.node: ack for ack in acks}
        self.durable_lsn = durable_lsn

    def current_nodes(self) -> list[str]:
        """Returns the storage nodes that have caught up with the current epoch. Only their acknowledgements count."""
        return sorted(self.voting_acks())

    def joining_nodes(self) -> list[str]:
        """Returns the storage nodes that do not count toward a quorum yet, because they are new or lost their log."""
        return sorted(node for node, ack in self.acks.items() if ack.joining)

    def is_established(self) -> bool:
        """Whether appends can begin: a write quorum has all records that the writer took over from earlier epochs."""
        return self.quorum.is_write_quorum(self.voting_acks(), self._sets)

    def newest_ack(self) -> VolumeNodeAcknowledged | None:
        """Among the storage nodes' acknowledgements, the one with the highest epoch; None if there are none."""
        return max(self.acks.values(), key=lambda ack: ack.epoch, default=None)


# What a writer does about the membership: commit a version, start the next one, inform nodes.


def needs_membership(ack: VolumeNodeAcknowledged, membership: Membership) -> bool:
    """Whether the storage node that sent `ack` has a different membership, and must be sent `membership`."""
    if membership.version == ack.membership_version == 0:
        return False  # the six initial nodes know it already
    return (ack.membership_epoch, ack.membership_version, ack.membership_committed) != membership.key


def has_membership(ack: VolumeNodeAcknowledged, membership: Membership) -> bool:
    """Whether the storage node that sent `ack` has stored `membership`, with the same epoch and version."""
    return (ack.membership_epoch, ack.membership_version) == (membership.epoch, membership.version)


def is_newer(ack: VolumeNodeAcknowledged, membership: Membership) -> bool:
    """Whether the node that sent `ack` has a newer membership than `membership`."""
    return (ack.membership_epoch, ack.membership_version, ack.membership_committed) > membership.key


def nodes_to_notify(membership: Membership) -> list[str]:
    """Nodes to inform of a new membership: the members, and removed nodes, which must stop."""
    members = membership.members
    return [node for node, _, _ in membership.placements if node in members or membership.is_removed(node)]


def next_membership(tracker: QuorumTracker) -> Membership | None:
    """Returns the next step of a membership change, which the writer must publish; None if no step is due.

    There are two such steps. When a write quorum has stored a new membership, it is marked as committed.
    When a new node has caught up, the node that it replaces is removed.
    """
    membership = tracker.membership
    if not membership.is_committed:
        stored = [node for node, ack in tracker.voting_acks().items() if has_membership(ack, membership)]
        return membership.commit() if tracker.has_caught_up_quorum(stored) else None
    if membership.change is not None and membership.change[1] in tracker.voting_acks():
        # The new node was admitted, so it held all records that existed at that time.
        return (
            membership.finish_replacement()
            if tracker.has_caught_up_quorum(tracker.voting_acks(), membership.sets[1:])
            else None
        )
    return None


REMOVAL_NOTIFICATIONS_MAX = 8
"""How many times a removed node that sends nothing is informed of its removal, within about four minutes. If it sends
an acknowledgement again, it is informed again."""


class _Notification(NamedTuple):
    key: tuple[int, int, bool]
    sent_at: float
    ack_id: tuple[int, int]
    """Incarnation and sequence number of the node's last acknowledgement at that time."""
    attempts: int
    """How many times the node was informed since that acknowledgement."""


class MembershipNotifier:
    """Decides when the writer sends the membership (the list of the volume's nodes) to a node that lacks it.

    The message is repeated after a delay. A node that sends no acknowledgements is probably down. If it is a member,
    the delay grows. If it was removed from the volume, the message is repeated only a few more times.
    """

    def __init__(self, *, retry_s: float = 1.0, silence_s_max: float = 60.0) -> None:
        self._retry_s = retry_s
        self._silence_s_max = silence_s_max
        self._notifications: dict[str, _Notification] = {}
        self._non_member_acks: dict[str, VolumeNodeAcknowledged] = {}
        """Last acknowledgements of nodes that are not members."""

    def on_non_member_ack(self, ack: VolumeNodeAcknowledged) -> None:
        """Stores the latest acknowledgement of a node that is not a member of the volume, or was just removed."""
        self._non_member_acks[ack.node] = ack

    def due(self, tracker: QuorumTracker, now: float) -> list[str]:
        """Returns the storage nodes to which the volume's current list of members must be sent now."""
        membership, epoch = tracker.membership, tracker.epoch
        due = [
            ack.node
            for ack in tracker.acks.values()
            if ack.epoch == epoch and self._claim_notification(ack, membership, now)
        ]
        for node, ack in list(self._non_member_acks.items()):
            if membership.get_placement(node) is None or not membership.is_removed(node):
                continue  # it may be about to become a member
            if self._claim_notification(ack, membership, now):
                due.append(node)
                if self._notifications[node].attempts >= REMOVAL_NOTIFICATIONS_MAX:
                    del self._non_member_acks[node]
        return due

    def _claim_notification(self, ack: VolumeNodeAcknowledged, membership: Membership, now: float) -> bool:
        if not needs_membership(ack, membership):
            return False
        ack_id, attempts = (ack.incarnation, ack.sequence), 0
        notification = self._notifications.get(ack.node)
        if notification is not None and notification.key == membership.key:
            attempts = notification.attempts if notification.ack_id == ack_id else 0
            if now - notification.sent_at < min(self._retry_s * 2 ** min(attempts, 30), self._silence_s_max):
                return False
        self._notifications[ack.node] = _Notification(membership.key, now, ack_id, attempts + 1)
        return True
