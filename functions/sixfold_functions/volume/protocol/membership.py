"""Members of a volume, and the replacement of a node in two reversible steps.

1. `replacing`: two sets of six nodes count, the old one and the one with the new node. Every quorum is needed in both.
2. `replaced` keeps only the new set; `undone` keeps only the old one.

A version is *settled* once a write quorum of each counting set has stored it and holds all durable records. The
counting sets are its own sets and those of the previous version. Once it is settled, the previous sets no longer count
and the next version may begin. So every read quorum of one version shares a node with every write quorum of the next. A
writer that starts with an old membership learns of the next one from a read quorum, and so on up to the newest.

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

from sixfold_events.types.volume import CopyPlace, VolumeMembershipChanged
from sixfold_functions.volume.protocol import placement

Set = tuple[str, ...]


class MembershipError(ValueError):
    """The members cannot be changed now. The message says why and what to do."""


@dataclass(frozen=True, kw_only=True)
class Membership:
    """Says which storage nodes belong to a volume. Each step of a node's replacement creates a new version."""

    version: int = 0
    epoch: int = 0
    """Epoch of the writer that published it; 0 for the initial membership."""
    places: tuple[placement.Place, ...] = placement.PLACES
    """All nodes that the volume ever had."""
    sets: tuple[Set, ...] = (placement.COPIES,)
    """One set of six nodes, or two during a replacement: the old and the new one."""
    previous: tuple[Set, ...] = ()
    """Sets of the previous version, until this version is settled."""

    @property
    def settled(self) -> bool:
        """Whether a write quorum has stored this set of nodes. If so, quorums no longer need the previous set."""
        return not self.previous

    @property
    def key(self) -> tuple[int, int, bool]:
        """Sort key: a newer membership has a higher key."""
        return self.epoch, self.version, self.settled

    @functools.cached_property
    def counting(self) -> tuple[Set, ...]:
        """Returns the sets of six storage nodes that count for quorums: one set, or two while a node is being replaced.

        With two sets, an operation needs a quorum in both.
        """
        return tuple(dict.fromkeys((*self.previous, *self.sets)))

    @functools.cached_property
    def members(self) -> tuple[str, ...]:
        """Names of all storage nodes that count for a quorum now, in the order in which they were added."""
        counted = {copy for members in self.counting for copy in members}
        return tuple(place.copy for place in self.places if place.copy in counted)

    @property
    def member_places(self) -> tuple[placement.Place, ...]:
        """Name, zone and partition of each storage node that is a member now."""
        members = self.members
        return tuple(place for place in self.places if place.copy in members)

    @property
    def change(self) -> tuple[str, str] | None:
        """The old and the new node during a replacement, else None."""
        if len(self.sets) < 2:
            return None
        old, new = self.sets
        return next(copy for copy in old if copy not in new), next(copy for copy in new if copy not in old)

    def place(self, copy: str) -> placement.Place | None:
        """Returns the name, zone and partition of the storage node named `copy`, even if the node was removed.

        Returns None if the volume never had this node.
        """
        return next((place for place in self.places if place.copy == copy), None)

    def is_removed(self, copy: str) -> bool:
        """Whether the storage node `copy` was removed from the volume. A removed node never becomes a member again."""
        return self.version > 0 and self.settled and copy not in self.members

    # -- changes ---------------------------------------------------------------------------------------------------

    def replacing(self, copy: str, taken: Iterable[placement.Place] = ()) -> Membership:
        """Returns the membership that starts the replacement of the node `copy` by a new node in the same zone.

        `taken` lists nodes that other writers may have added. The new node gets none of their names or partitions.
        Raises MembershipError.
        """
        self._check_settled()
        if self.change is not None:
            old, new = self.change
            raise MembershipError(
                f"copy {old} is already being replaced by {new}; wait until that is done (see sixfold volume "
                f"status), or undo it: sixfold volume replace {old} --undo"
            )
        (old_set,) = self.sets
        place = self.place(copy)
        if place is None or copy not in old_set:
            was = "is no longer a member" if place is not None else "is not a copy of this volume"
            raise MembershipError(f"{copy} {was}; expected one of {', '.join(old_set)}")
        known = tuple(dict.fromkeys((*self.places, *taken)))
        added = placement.following(place.zone, known)
        new_set = tuple(added.copy if each == copy else each for each in old_set)
        return dataclasses.replace(
            self,
            version=self.version + 1,
            places=(*known, added),
            sets=(old_set, new_set),
            previous=self.sets,
        )

    def replaced(self) -> Membership:
        """Returns the membership that completes a node replacement: the old node is removed. Raises MembershipError."""
        return self._only(1)

    def undone(self) -> Membership:
        """Returns the membership (set of storage nodes) after the running replacement of a node is cancelled.

        The new node is no longer a member. Raises MembershipError.
        """
        return self._only(0)

    def _only(self, index: int) -> Membership:
        self._check_settled()
        if self.change is None:
            raise MembershipError("no copy is being replaced, so there is nothing to finish or undo")
        return dataclasses.replace(self, version=self.version + 1, sets=(self.sets[index],), previous=self.sets)

    def _check_settled(self) -> None:
        if not self.settled:
            raise MembershipError(
                "a write quorum has not stored the last membership change yet; start the copies that are "
                "down, then try again"
            )

    def of_epoch(self, epoch: int) -> Membership:
        """Returns a copy of this membership with its epoch set to `epoch`."""
        return dataclasses.replace(self, epoch=epoch)

    def settle(self) -> Membership:
        """Returns a copy of this membership in which quorums no longer need the previous version's sets of nodes.

        Call this method once a write quorum has stored this membership.
        """
        return dataclasses.replace(self, previous=())


FIRST = Membership()
"""Initial membership of every volume."""


def event_of(membership: Membership, volume: str) -> VolumeMembershipChanged:
    """Converts a membership to an event."""
    return VolumeMembershipChanged(
        volume=volume,
        epoch=membership.epoch,
        version=membership.version,
        places=[CopyPlace(copy=copy, zone=zone, partition=partition) for copy, zone, partition in membership.places],
        sets=[list(members) for members in membership.sets],
        previous=[list(members) for members in membership.previous],
    )


def of_event(event: VolumeMembershipChanged) -> Membership:
    """Converts an event to a membership."""
    return Membership(
        version=event.version,
        epoch=event.epoch,
        places=tuple(placement.Place(place.copy, place.zone, place.partition) for place in event.places),
        sets=tuple(tuple(members) for members in event.sets),
        previous=tuple(tuple(members) for members in event.previous),
    )
