"""What is to happen to a volume, drawn from a seed: rounds, each of which strikes nodes, and at the same time something else.

Once a round is over all is repaired, and the next one starts when a client had a reply: a volume that does not come
back is noticed at once, and each fault meets a volume at work.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from sixfold_functions.volume.protocol import placement

START_DELAY_S = (0.0, 2.0)
DURATION_S = (0.5, 4.0)


class Fault(NamedTuple):
    name: str
    strikes: str = ""
    """`node`, `two nodes`, `three nodes`, `zone` or `clients`: what the victims are drawn from; empty where there is no choice."""
    bus: str = ""
    """`embedded` or `kafka` where it is one of that bus only."""
    needs_cell: bool = False


NODE_FAULTS = (
    Fault("node killed", "node"),
    Fault("two nodes killed", "two nodes"),
    Fault("zone killed", "zone"),
    Fault("node stopped in order", "node"),
    Fault("node paused", "node"),
    Fault("zone paused", "zone"),
    Fault("zone cut off", "zone", bus="kafka", needs_cell=True),
    Fault("disk full", needs_cell=True),
    Fault("quorum lost", "three nodes"),
)
OTHER_FAULTS = (
    Fault("writer killed"),
    Fault("writer paused"),
    Fault("writer followed while paused"),
    Fault("tracker killed"),
    Fault("clients killed", "clients"),
    Fault("owner of the log killed", bus="embedded"),
    Fault("owner of the log paused", bus="embedded"),
    Fault("broker killed", bus="kafka"),
    Fault("broker stopped in order", bus="kafka"),
    Fault("broker paused", bus="kafka"),
    Fault("everything killed"),
)
DATABASE_FAULTS = (
    Fault("primary's MariaDB killed"),
    Fault("primary's MariaDB paused"),
    Fault("primary's process killed"),
    Fault("primary's process paused"),
    Fault("replica's MariaDB killed"),
    Fault("replica's MariaDB paused"),
    Fault("replica's process killed"),
    Fault("replica's process paused"),
    Fault("endpoint killed"),
)
"""The primary's process is the recorder. A MariaDB dies with its process, but does not pause with it."""
LINK_FAULTS = (
    Fault("link cut", "node", needs_cell=True),
    Fault("link stalled", "node", needs_cell=True),
    Fault("links of three nodes cut", "three nodes", needs_cell=True),
    Fault("links of a zone stalled", "zone", needs_cell=True),
)
FAULTS = (*NODE_FAULTS, *OTHER_FAULTS, *DATABASE_FAULTS, *LINK_FAULTS)


class Episode(NamedTuple):
    """One fault, from `start_s` after the beginning of its round."""

    start_s: float
    duration_s: float
    fault: str
    victims: tuple[str, ...]

    def text(self) -> str:
        victims = f" {', '.join(self.victims)}" if self.victims else ""
        return f"{self.fault}{victims} (after {self.start_s} s, for {self.duration_s} s)"


def rounds(seed: int, bus: str, *, mysql: bool) -> Iterator[tuple[Episode, ...]]:
    """Rounds without end, each with one fault of nodes, of the database, of links, and of all else, side by side.

    Each kind comes once, in an order of the seed's, before one comes again.
    """
    groups = (NODE_FAULTS, OTHER_FAULTS, DATABASE_FAULTS if mysql else (), LINK_FAULTS if bus == "embedded" else ())
    sequences = [
        _sequence(random.Random(f"{seed} {number}"), [fault for fault in faults if fault.bus in ("", bus)])
        for number, faults in enumerate(groups)
        if faults
    ]
    yield from zip(*sequences, strict=True)


def _sequence(rng: random.Random, faults: Sequence[Fault]) -> Iterator[Episode]:
    while True:
        for fault in rng.sample(faults, len(faults)):
            start_s = round(rng.uniform(*START_DELAY_S), 1)
            duration_s = round(rng.uniform(*DURATION_S), 1)
            yield Episode(start_s, duration_s, fault.name, _victims(rng, fault))


def _victims(rng: random.Random, fault: Fault) -> tuple[str, ...]:
    if fault.strikes == "zone":
        return placement.expand(rng.choice(placement.ZONES))
    if fault.strikes == "clients":
        return (f"clients{rng.randint(1, 2)}",)
    count = {"node": 1, "two nodes": 2, "three nodes": 3}.get(fault.strikes, 0)
    return tuple(sorted(rng.sample(placement.NODES, count)))
