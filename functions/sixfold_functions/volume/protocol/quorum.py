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

NodeSets = Sequence[Sequence[str]]
"""Sets of six nodes that count: one, or two while a node is being replaced."""


class Availability(enum.Enum):
    """Which operations (writes, reads, recovery) a volume supports with the storage nodes that are available."""

    WRITE = "writes and reads"
    READ = "reads and recovery of all durable records; no writes"
    PARTIAL = "reads of records on the available nodes; no recovery"
    NONE = "nothing"


@dataclass(frozen=True)
class Quorum:
    """Number of nodes that make a write durable, and number of nodes that a recovery needs."""

    nodes: int = 6
    write: int = 4
    read: int = 3

    def compute_durable_lsn(self, lsns: Iterable[int]) -> int:
        """Returns the highest LSN that a write quorum (by default four nodes) has. `lsns` has one LSN per node.

        Returns 0 if there are fewer LSNs than the quorum needs.
        """
        ranked = sorted(lsns, reverse=True)
        return ranked[self.write - 1] if len(ranked) >= self.write else 0

    def compute_joint_durable_lsn(self, lsns: Mapping[str, int], sets: NodeSets) -> int:
        """Returns the highest LSN that a write quorum holds in each of the node sets `sets`.

        `lsns` maps the name of a node to its last LSN. There are two sets while a node is being replaced.
        """
        return min(self.compute_durable_lsn(lsns[node] for node in members if node in lsns) for members in sets)

    def is_write_quorum(self, nodes: Collection[str], sets: NodeSets) -> bool:
        """Whether `nodes` are enough for a write: a write quorum in each of the node sets `sets`."""
        return all(sum(node in nodes for node in members) >= self.write for members in sets)

    def count_missing(self, nodes: Collection[str], sets: NodeSets) -> int:
        """Returns how many more storage nodes are needed for a write quorum, in addition to those in `nodes`.

        `sets` lists sets of nodes, each of which needs its own quorum. The result is the highest number that any set
        lacks. It is negative if each set has more than a quorum.
        """
        return max(self.write - sum(node in nodes for node in members) for members in sets)

    def is_read_quorum(self, nodes: Collection[str], sets: NodeSets) -> bool:
        """Whether `nodes` are enough for a recovery: a read quorum in each of the node sets `sets`."""
        return all(sum(node in nodes for node in members) >= self.read for members in sets)

    def compute_availability(self, responding: Collection[str], sets: NodeSets = (placement.NODES,)) -> Availability:
        """Returns which operations (write, read, recovery) are possible if only the nodes `responding` are available."""
        if self.is_write_quorum(responding, sets):
            return Availability.WRITE
        if self.is_read_quorum(responding, sets):
            return Availability.READ
        return (
            Availability.PARTIAL
            if any(node in responding for members in sets for node in members)
            else Availability.NONE
        )


FOUR_OF_SIX = Quorum()
