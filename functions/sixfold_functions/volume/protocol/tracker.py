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

import msgspec

from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume.protocol.link import Response
from sixfold_functions.volume.protocol.membership import INITIAL, Membership
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, NodeSets, Quorum


class NodeProgress(enum.Enum):
    """The state of a storage node compared with the writer's epoch: unknown, behind, catching up, current or ahead."""

    UNKNOWN = "no acknowledgement yet"
    BEHIND = "in an older epoch"
    FILLING = "catching up to the start of the epoch"
    CURRENT = "in the epoch"
    AHEAD = "in a newer epoch"


def classify_node_progress(ack: VolumeNodeAcknowledged | None, epoch: int) -> NodeProgress:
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
        self.epoch = epoch
        self.durable_lsn = 0
        self._before_lsn = 0

    def on_ack(self, ack: VolumeNodeAcknowledged) -> bool:
        """Handles an acknowledgement. Returns True if the durable LSN increased."""
        if ack.node not in self._members or self.is_outdated(ack):
            return False
        previous = self.acks.get(ack.node)
        if previous is not None and previous.complete_lsn > ack.complete_lsn and previous.log_epoch == self.epoch:
            # Responses on a link are faster than the bus. The log of a node that counts in an epoch only grows.
            response = Response(previous.incarnation, previous.epoch, previous.complete_lsn, previous.consistent_lsn)
            ack = self._apply_response(ack, response) or ack
        self.acks[ack.node] = ack
        return self.advance()

    def on_response(self, node: str, response: Response) -> bool:
        """Handles a response on the link to `node`. Returns True if the durable LSN increased.

        It counts only if the last acknowledgement of the same process of that node counts.
        """
        ack = self.acks.get(node)
        if ack is None or (updated := self._apply_response(ack, response)) is None:
            return False
        self.acks[node] = updated
        return response.consistent_lsn > self.durable_lsn and self.advance()

    def _apply_response(self, ack: VolumeNodeAcknowledged, response: Response) -> VolumeNodeAcknowledged | None:
        """Returns `ack` with the LSNs of `response`; None if the response does not count or has no further records."""
        is_voting = response.epoch == self.epoch == ack.epoch == ack.log_epoch and not ack.joining
        if not is_voting or response.incarnation != ack.incarnation or response.complete_lsn <= ack.complete_lsn:
            return None
        return msgspec.structs.replace(ack, complete_lsn=response.complete_lsn, consistent_lsn=response.consistent_lsn)

    def is_outdated(self, ack: VolumeNodeAcknowledged) -> bool:
        """Whether the tracker has a newer acknowledgement of the same node."""
        previous = self.acks.get(ack.node)
        return previous is not None and (ack.incarnation, ack.sequence) < (previous.incarnation, previous.sequence)

    def advance(self) -> bool:
        """Computes the durable LSN again. Returns True if it increased."""
        ahead = [ack for ack in self.acks.values() if ack.consistent_lsn > self.durable_lsn]
        if len(ahead) < self.quorum.write:
            return False  # saves the rest for five of six acknowledgements
        lsns = {node: ack.consistent_lsn for node, ack in self.get_voting_acks().items()}
        durable = self.quorum.compute_joint_durable_lsn(lsns, self._sets)
        if durable <= self.durable_lsn:
            return False
        self._before_lsn, self.durable_lsn = self.durable_lsn, durable
        return True

    def get_voting_acks(self) -> dict[str, VolumeNodeAcknowledged]:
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
        voting = self.get_voting_acks()
        caught_up = [node for node in nodes if node in voting and voting[node].consistent_lsn >= self.durable_lsn]
        return self.quorum.is_write_quorum(caught_up, self._sets if sets is None else sets)

    def estimate_remaining_acks(self, lsn: int) -> int:
        """Estimates how many more acknowledgements will arrive until all records up to `lsn` are durable.

        The estimate is the number still missing for a write quorum, plus the late acknowledgements of the previous
        batch, which arrive first. Nodes that are more than one batch behind may be down, so they are not counted as
        late.
        """
        voting = self.get_voting_acks()
        caught_up = [node for node, ack in voting.items() if ack.consistent_lsn >= lsn]
        late = sum(self._before_lsn <= ack.consistent_lsn < self.durable_lsn for ack in voting.values())
        return self.quorum.count_missing(caught_up, self._sets) + late

    def restore(self, acks: list[VolumeNodeAcknowledged], durable_lsn: int) -> None:
        """Restores acknowledgements and the durable LSN that the caller has stored."""
        self.acks = {ack.node: ack for ack in acks}
        self.durable_lsn = durable_lsn

    def list_joining_nodes(self) -> list[str]:
        """Returns the storage nodes that do not count toward a quorum yet, because they are new or lost their log."""
        return sorted(node for node, ack in self.acks.items() if ack.joining)

    def is_established(self) -> bool:
        """Whether appends can start: a write quorum has all records that the writer took over from earlier epochs."""
        return self.quorum.is_write_quorum(self.get_voting_acks(), self._sets)
