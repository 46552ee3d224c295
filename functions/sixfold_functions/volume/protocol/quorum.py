"""Quorum sizes and checks for six nodes in three zones.

A write quorum of 4 and a read quorum of 3 share at least one node (4 + 3 > 6), and so do two write quorums (4 + 4 > 6).
With two nodes in each zone, writes survive the loss of a zone. Data survives the loss of a zone and one more node
("AZ+1"). While a node is being replaced, two sets of six nodes count, and every quorum is needed in both. Sources:
Verbitski et al., "Amazon Aurora", SIGMOD 2017, section 2.1; SIGMOD 2018, section 4.1 (membership changes).
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from sixfold_functions.volume.protocol import placement

Sets = Sequence[Sequence[str]]
"""Sets of six nodes that count: one, or two while a node is being replaced."""


class Power(enum.Enum):
    """Which operations (writes, reads, recovery) a volume supports with the storage nodes that are available."""

    WRITE = "writes and reads"
    READ = "reads and recovery of all durable records; no writes"
    PARTIAL = "reads of records on the available copies; no recovery"
    NONE = "nothing"


@dataclass(frozen=True)
class Quorum:
    """Number of nodes that make a write durable, and number of nodes that a recovery needs."""

    copies: int = 6
    write: int = 4
    read: int = 3

    def is_safe(self) -> bool:
        """Whether every recovery sees all durable writes, and two writers can never both write."""
        return self.write + self.read > self.copies and 2 * self.write > self.copies

    def durable_lsn(self, lsns: Iterable[int]) -> int:
        """Returns the highest LSN that a write quorum (by default four nodes) has. `lsns` has one LSN per node.

        Returns 0 if there are fewer LSNs than the quorum needs.
        """
        ranked = sorted(lsns, reverse=True)
        return ranked[self.write - 1] if len(ranked) >= self.write else 0

    def joint_durable_lsn(self, lsns: Mapping[str, int], sets: Sets) -> int:
        """Returns the highest LSN that a write quorum holds in each of the node sets `sets`.

        `lsns` maps the name of a node to its last LSN. There are two sets while a node is being replaced.
        """
        return min(self.durable_lsn(lsns[copy] for copy in members if copy in lsns) for members in sets)

    def writes(self, copies: Collection[str], sets: Sets) -> bool:
        """Whether the nodes `copies` are enough for a write: a write quorum in each of the node sets `sets`."""
        return all(sum(copy in copies for copy in members) >= self.write for members in sets)

    def lacks(self, copies: Collection[str], sets: Sets) -> int:
        """Returns how many more storage nodes are needed for a write quorum, in addition to those in `copies`.

        `sets` lists sets of nodes, each of which needs its own quorum. The result is the highest number that any set
        lacks. It is negative if each set has more than a quorum.
        """
        return max(self.write - sum(copy in copies for copy in members) for members in sets)

    def reads(self, copies: Collection[str], sets: Sets) -> bool:
        """Whether the nodes `copies` are enough for a recovery: a read quorum in each of the node sets `sets`."""
        return all(sum(copy in copies for copy in members) >= self.read for members in sets)

    def power(self, answering: Collection[str], sets: Sets = (placement.COPIES,)) -> Power:
        """Returns which operations (write, read, recovery) are possible if only the nodes `answering` are available."""
        if self.writes(answering, sets):
            return Power.WRITE
        if self.reads(answering, sets):
            return Power.READ
        return Power.PARTIAL if any(copy in answering for members in sets for copy in members) else Power.NONE


FOUR_OF_SIX = Quorum()
