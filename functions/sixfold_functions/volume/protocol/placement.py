"""Storage nodes and topics of a volume: names, zones, partition numbers.

A node's partition number never changes. A node that replaces another one gets a new name and the next number.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

DEFAULT_VOLUME = "default"


class Place(NamedTuple):
    """Name, zone and partition of a storage node."""

    copy: str
    zone: str
    partition: int
    """Partition of `volume.redo` and `volume.node.requests`."""


PLACES = (
    # The six nodes of a new volume. `membership.py` has the replacements.
    Place("a1", "a", 0),
    Place("a2", "a", 1),
    Place("b1", "b", 2),
    Place("b2", "b", 3),
    Place("c1", "c", 4),
    Place("c2", "c", 5),
)
COPIES = tuple(place.copy for place in PLACES)
ZONES = tuple(dict.fromkeys(place.zone for place in PLACES))
PARTITION = {place.copy: place.partition for place in PLACES}
Places = Sequence[Place]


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


def topics(volume: str) -> Topics:
    """Topic names of a volume.

    Those of the default volume have no suffix, others end in the volume's name.
    """
    suffix = "" if volume == DEFAULT_VOLUME else f".{volume}"
    return Topics(*(f"volume.{name.replace('_', '.')}{suffix}" for name in Topics._fields))


def _database_of(volume: str) -> str:
    owner, _, database = volume.partition("-")
    return database if owner.rstrip("0123456789") == "mysql" else ""


def belongs_to_system(volume: str) -> bool:
    """Whether `sixfold up` runs `volume`: the default volume and those of databases. `volume serve` runs any other."""
    return volume == DEFAULT_VOLUME or bool(_database_of(volume))


def starting(volume: str, copies: str = "all") -> str:
    """Returns the shell command that starts a volume's storage nodes, as a hint for error messages.

    `copies` has the names of the nodes, or is "all".
    """
    if database := _database_of(volume):
        return f"sixfold start mysql.storage.{database}"
    return f"sixfold volume start {copies}" if volume == DEFAULT_VOLUME else f"sixfold volume serve {volume}"


def by_zone(copies: Iterable[str], places: Places = PLACES) -> dict[str, list[str]]:
    """Groups nodes by zone. Zones without a node are included."""
    given = set(copies)
    return {zone: [place.copy for place in places if place.zone == zone and place.copy in given] for zone in ZONES}


def expand(name: str, places: Places = PLACES) -> tuple[str, ...]:
    """Returns the storage nodes that `name` selects. It can be a node's name, a zone, or the word "all".

    An unknown name selects no node.
    """
    return tuple(place.copy for place in places if name in (place.copy, place.zone, "all"))


def describe(copies: Iterable[str], places: Places = PLACES) -> str:
    """Formats nodes by zone: `zone a: a1, a2; zone b: b1; zone c: none`."""
    return "; ".join(f"zone {zone}: {', '.join(names) or 'none'}" for zone, names in by_zone(copies, places).items())


def following(zone: str, places: Places) -> Place:
    """Returns the name, zone and partition for a new storage node in `zone`.

    `places` lists the known nodes. The new name and partition differ from all of theirs.
    """
    number = max(int(place.copy[len(zone) :]) for place in places if place.zone == zone) + 1
    return Place(f"{zone}{number}", zone, max(place.partition for place in places) + 1)
