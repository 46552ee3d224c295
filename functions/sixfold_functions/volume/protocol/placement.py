"""Storage nodes and topics of a volume: names, zones, partition numbers.

A node's partition number never changes. A node that replaces another one gets a new name and the next number.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

DEFAULT_VOLUME = "default"


class NodePlacement(NamedTuple):
    """Name, zone and partition of a storage node."""

    node: str
    zone: str
    partition: int
    """Partition of `volume.redo` and `volume.node.requests`."""


INITIAL_PLACEMENTS = (
    # The six nodes of a new volume. `membership.py` has the replacements.
    NodePlacement("a1", "a", 0),
    NodePlacement("a2", "a", 1),
    NodePlacement("b1", "b", 2),
    NodePlacement("b2", "b", 3),
    NodePlacement("c1", "c", 4),
    NodePlacement("c2", "c", 5),
)
NODES = tuple(placement.node for placement in INITIAL_PLACEMENTS)
ZONES = tuple(dict.fromkeys(placement.zone for placement in INITIAL_PLACEMENTS))
PARTITION = {placement.node: placement.partition for placement in INITIAL_PLACEMENTS}
Placements = Sequence[NodePlacement]


class Topics(NamedTuple):
    """Topic names of a volume."""

    redo: str
    acks: str
    append: str
    durable: str
    node_requests: str
    node_replies: str
    status: str
    read_points: str
    membership: str
    retention: str
    log: str
    keys: str
    locations: str


def topics(volume: str) -> Topics:
    """Topic names of a volume.

    Those of the default volume have no suffix, others end in the volume's name.
    """
    suffix = "" if volume == DEFAULT_VOLUME else f".{volume}"
    return Topics(*(f"volume.{name.replace('_', '.')}{suffix}" for name in Topics._fields))


def _parse_database(volume: str) -> str:
    owner, _, database = volume.partition("-")
    return database if owner.rstrip("0123456789") == "mysql" else ""


def belongs_to_database(volume: str) -> bool:
    """Whether `volume` stores the log of a database."""
    return bool(_parse_database(volume))


def belongs_to_system(volume: str) -> bool:
    """Whether `sixfold up` runs `volume`: the default volume and those of databases. `volume serve` runs any other."""
    return volume == DEFAULT_VOLUME or belongs_to_database(volume)


def get_process_name(volume: str, node: str) -> str:
    """Returns the name under which `sixfold up` runs `node`; empty if it does not run `volume`."""
    if database := _parse_database(volume):
        return f"mysql.storage.{database}.{node}"
    return f"volume.storage.{node}" if volume == DEFAULT_VOLUME else ""


def start_command(volume: str, nodes: str = "all") -> str:
    """Returns the shell command that starts a volume's storage nodes, as a hint for error messages.

    `nodes` has the names of the nodes, or is "all".
    """
    if database := _parse_database(volume):
        return f"sixfold start mysql.storage.{database}"
    if volume != DEFAULT_VOLUME:
        return f"sixfold volume serve {volume}"
    if nodes == "all":
        return "sixfold start volume.storage"
    return "sixfold start " + " ".join(f"volume.storage.{node}" for node in nodes.split())


def restore_advice(volume: str) -> str:
    """Returns what to do with a volume of which too many nodes lost their logs, as a hint for error messages."""
    if database := _parse_database(volume):
        return f"restore the database from its backup: sixfold mysql restore NEW --from {database}"
    return 'restore the volume from its backup: see "A lost volume" in docs/services/volume.md'


def group_by_zone(nodes: Iterable[str], placements: Placements = INITIAL_PLACEMENTS) -> dict[str, list[str]]:
    """Groups nodes by zone. Zones without a node are included."""
    selected = set(nodes)
    return {
        zone: [placement.node for placement in placements if placement.zone == zone and placement.node in selected]
        for zone in ZONES
    }


def expand(name: str, placements: Placements = INITIAL_PLACEMENTS) -> tuple[str, ...]:
    """Returns the storage nodes that `name` selects. It can be a node's name, a zone, or the word "all".

    An unknown name selects no node.
    """
    return tuple(placement.node for placement in placements if name in (placement.node, placement.zone, "all"))


def describe(nodes: Iterable[str], placements: Placements = INITIAL_PLACEMENTS) -> str:
    """Formats nodes by zone: `zone a: a1, a2; zone b: b1; zone c: none`."""
    return "; ".join(
        f"zone {zone}: {', '.join(names) or 'none'}" for zone, names in group_by_zone(nodes, placements).items()
    )


def choose_next_placement(zone: str, placements: Placements) -> NodePlacement:
    """Returns the name, zone and partition for a new storage node in `zone`.

    `placements` lists the known nodes. The new name and partition differ from all of theirs.
    """
    number = max(int(placement.node[len(zone) :]) for placement in placements if placement.zone == zone) + 1
    return NodePlacement(f"{zone}{number}", zone, max(placement.partition for placement in placements) + 1)
