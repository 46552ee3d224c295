"""Members of a volume, and the replacement of a node in two reversible steps.

1. `start_replacement`: two sets of six nodes count, the old one and the one with the new node. Every quorum is needed
   in both.
2. `finish_replacement` keeps only the new set; `undo_replacement` keeps only the old one.

A version is *committed* once a write quorum of each counting set has stored it and holds all durable records. The
counting sets are its own sets and those of the previous version. Once it is committed, the previous sets no longer
count and the next version may start. So every read quorum of one version shares a node with every write quorum of the
next. A writer that starts with an old membership learns of the next one from a read quorum, and so on up to the newest.

Memberships are fenced by the writer's epoch, like records. Two writers may publish the same version if the first one
reached too few nodes. Then the one with the later epoch counts, as for records with the same LSN. Sources: Verbitski et
al., "Amazon Aurora: On Avoiding Distributed Consensus", SIGMOD 2018, section 4; Ongaro, "Raft", 2014, section 4.3
(joint consensus).
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable
from dataclasses import dataclass

from sixfold_events.types.volume import NodePlacement, VolumeMembershipChanged
from sixfold_functions.volume.protocol import placement

NodeSet = tuple[str, ...]


class MembershipError(ValueError):
    """The members cannot be changed now. The message says why and what to do."""


@dataclass(frozen=True, kw_only=True)
class Membership:
    """Says which storage nodes belong to a volume. Each step of a node's replacement creates a new version."""

    version: int = 0
    epoch: int = 0
    """Epoch of the writer that published it; 0 for the initial membership."""
    placements: tuple[placement.NodePlacement, ...] = placement.INITIAL_PLACEMENTS
    """All nodes that the volume ever had."""
    sets: tuple[NodeSet, ...] = (placement.NODES,)
    """One set of six nodes, or two during a replacement: the old and the new one."""
    previous: tuple[NodeSet, ...] = ()
    """Sets of the previous version, until this version is committed."""

    @property
    def is_committed(self) -> bool:
        """Whether a write quorum has stored this set of nodes. If so, quorums no longer need the previous set."""
        return not self.previous

    @property
    def key(self) -> tuple[int, int, bool]:
        """Sort key: a newer membership has a higher key."""
        return self.epoch, self.version, self.is_committed

    @functools.cached_property
    def quorum_sets(self) -> tuple[NodeSet, ...]:
        """Returns the sets of six storage nodes that count for quorums: one set, or two while a node is being replaced.

        With two sets, an operation needs a quorum in both.
        """
        return tuple(dict.fromkeys((*self.previous, *self.sets)))

    @functools.cached_property
    def members(self) -> tuple[str, ...]:
        """Names of all storage nodes that count for a quorum now, in the order in which they were added."""
        counted = {node for members in self.quorum_sets for node in members}
        return tuple(node_placement.node for node_placement in self.placements if node_placement.node in counted)

    @property
    def member_placements(self) -> tuple[placement.NodePlacement, ...]:
        """Name, zone and partition of each storage node that is a member now."""
        members = self.members
        return tuple(node_placement for node_placement in self.placements if node_placement.node in members)

    @property
    def change(self) -> tuple[str, str] | None:
        """The old and the new node during a replacement, else None."""
        if len(self.sets) < 2:
            return None
        old, new = self.sets
        return next(node for node in old if node not in new), next(node for node in new if node not in old)

    def get_placement(self, node: str) -> placement.NodePlacement | None:
        """Returns the name, zone and partition of the storage node named `node`, even if the node was removed.

        Returns None if the volume never had this node.
        """
        return next((node_placement for node_placement in self.placements if node_placement.node == node), None)

    def is_removed(self, node: str) -> bool:
        """Whether the storage node `node` was removed from the volume. A removed node never becomes a member again."""
        return self.version > 0 and self.is_committed and node not in self.members

    # -- changes ---------------------------------------------------------------------------------------------------

    def start_replacement(self, node: str, reserved: Iterable[placement.NodePlacement] = ()) -> Membership:
        """Returns the membership that starts the replacement of `node` by a new node in the same zone.

        `reserved` lists nodes that other writers may have added. The new node gets none of their names or partitions.
        Raises MembershipError.
        """
        self._check_committed()
        if self.change is not None:
            old, new = self.change
            raise MembershipError(
                f"node {old} is already being replaced by {new}; wait until that is done (see sixfold volume "
                f"status), or undo it: sixfold volume replace {old} --undo"
            )
        (old_set,) = self.sets
        node_placement = self.get_placement(node)
        if node_placement is None or node not in old_set:
            problem = "is no longer a member" if node_placement is not None else "is not a node of this volume"
            raise MembershipError(f"{node} {problem}; expected one of {', '.join(old_set)}")
        placements = tuple(dict.fromkeys((*self.placements, *reserved)))
        added = placement.choose_next_placement(node_placement.zone, placements)
        new_set = tuple(added.node if member == node else member for member in old_set)
        return dataclasses.replace(
            self,
            version=self.version + 1,
            placements=(*placements, added),
            sets=(old_set, new_set),
            previous=self.sets,
        )

    def finish_replacement(self) -> Membership:
        """Returns the membership that completes a node replacement: the old node is removed. Raises MembershipError."""
        return self._keep_set(1)

    def undo_replacement(self) -> Membership:
        """Returns the membership (set of storage nodes) after the running replacement of a node is cancelled.

        The new node is no longer a member. Raises MembershipError.
        """
        return self._keep_set(0)

    def _keep_set(self, index: int) -> Membership:
        self._check_committed()
        if self.change is None:
            raise MembershipError("no node is being replaced, so there is nothing to finish or undo")
        return dataclasses.replace(self, version=self.version + 1, sets=(self.sets[index],), previous=self.sets)

    def _check_committed(self) -> None:
        if not self.is_committed:
            raise MembershipError(
                "a write quorum has not stored the last membership change yet; start the nodes that are "
                "down, then try again"
            )

    def with_epoch(self, epoch: int) -> Membership:
        """Returns this membership with its epoch set to `epoch`."""
        return dataclasses.replace(self, epoch=epoch)

    def commit(self) -> Membership:
        """Returns this membership in which quorums no longer need the previous version's sets of nodes.

        Call this method once a write quorum has stored this membership.
        """
        return dataclasses.replace(self, previous=())


INITIAL = Membership()
"""Initial membership of every volume."""


def to_event(membership: Membership, volume: str) -> VolumeMembershipChanged:
    """Converts a membership to an event."""
    return VolumeMembershipChanged(
        volume=volume,
        epoch=membership.epoch,
        version=membership.version,
        placements=[
            NodePlacement(node=node, zone=zone, partition=partition) for node, zone, partition in membership.placements
        ],
        sets=[list(members) for members in membership.sets],
        previous=[list(members) for members in membership.previous],
    )


def from_event(event: VolumeMembershipChanged) -> Membership:
    """Converts an event to a membership."""
    return Membership(
        version=event.version,
        epoch=event.epoch,
        placements=tuple(
            placement.NodePlacement(node_placement.node, node_placement.zone, node_placement.partition)
            for node_placement in event.placements
        ),
        sets=tuple(tuple(members) for members in event.sets),
        previous=tuple(tuple(members) for members in event.previous),
    )
