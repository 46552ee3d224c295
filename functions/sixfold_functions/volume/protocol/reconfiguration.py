"""The writer's decisions in a membership change: when to commit a version, start the next one, and notify nodes."""

from __future__ import annotations

from typing import NamedTuple

from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume.protocol.membership import Membership
from sixfold_functions.volume.protocol.tracker import QuorumTracker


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


def list_nodes_to_notify(membership: Membership) -> list[str]:
    """Nodes to inform of a new membership: the members, and removed nodes, which must stop."""
    members = membership.members
    return [node for node, _, _ in membership.placements if node in members or membership.is_removed(node)]


def plan_next_membership(tracker: QuorumTracker) -> Membership | None:
    """Returns the next step of a membership change, which the writer must publish; None if no step is due.

    There are two such steps. When a write quorum has stored a new membership, it is marked as committed.
    When a new node has caught up, the node that it replaces is removed.
    """
    membership = tracker.membership
    if not membership.is_committed:
        stored = [node for node, ack in tracker.get_voting_acks().items() if has_membership(ack, membership)]
        return membership.commit() if tracker.has_caught_up_quorum(stored) else None
    if membership.change is not None and membership.change[1] in tracker.get_voting_acks():
        # The new node was admitted, so it held all records that existed at that time.
        return (
            membership.finish_replacement()
            if tracker.has_caught_up_quorum(tracker.get_voting_acks(), membership.sets[1:])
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

    def poll_due_nodes(self, tracker: QuorumTracker, now: float) -> list[str]:
        """Returns the storage nodes to which the volume's current list of members must be sent now."""
        membership = tracker.membership
        epoch = tracker.epoch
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
        ack_id = (ack.incarnation, ack.sequence)
        attempts = 0
        notification = self._notifications.get(ack.node)
        if notification is not None and notification.key == membership.key:
            attempts = notification.attempts if notification.ack_id == ack_id else 0
            if now - notification.sent_at < min(self._retry_s * 2 ** min(attempts, 30), self._silence_s_max):
                return False
        self._notifications[ack.node] = _Notification(membership.key, now, ack_id, attempts + 1)
        return True
