"""Which life is lived, and how it went."""

from __future__ import annotations

import dataclasses
from collections import Counter

from sixfold_functions.volume.backup import object_format
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.storage.control_files import CommittedRecordsLostError


@dataclasses.dataclass(frozen=True)
class Plan:
    seed: int
    mutation: str = ""
    """One of MUTATIONS, or none."""
    left_out: frozenset[int] = frozenset()
    """Steps that do not happen."""
    steps: int | None = None
    """How many there are; by default until it is long enough."""


@dataclasses.dataclass(frozen=True)
class Outcome:
    plan: Plan
    violation: str
    """Empty where all held."""
    steps: tuple[str, ...]
    """What each step was."""
    hits: Counter[str]
    """How often each fault happened."""
    appends: int
    acknowledged: int
    seconds: float
    digest: str
    """Of all that clients were told: the same seed gives the same."""

    @property
    def invariant(self) -> str:
        """The one that did not hold."""
        return self.violation.partition(" ")[0]


INVARIANTS = {
    "I1": "what a client was told is durable stays, with the same bytes",
    "I2": "what is durable never goes back, and an epoch begins with all that earlier ones acknowledged",
    "I3": "no two nodes have different bytes for a durable record",
    "I4": "a replica's state at a consistency point is that of the durable records, and is never ahead of them",
    "I5": "restored to any moment it is what was durable then, once that moment was called restorable",
    "I6": "a writer that another one has followed never gets an acknowledgement again",
    "I7": "once all is well a write succeeds, and all six copies have everything",
    "I8": "nodes are level without a writer, unless a recovery was under way",
    "I9": "a node keeps every record that a reader or a backup has yet to read",
    "I10": "a writer calls a record durable only when four nodes of each set have stored it in its epoch",
}
STOPPED = (
    AssertionError,
    CommittedRecordsLostError,
    disk.LogDamagedError,
    object_format.ObjectDamagedError,
)
"""What a part of a volume raises that cannot continue."""


class ViolationError(Exception):
    """An invariant does not hold."""

    def __init__(self, invariant: str, details: str) -> None:
        super().__init__(f"{invariant} ({INVARIANTS[invariant]}): {details}")
        self.invariant = invariant


SECONDS = 30.0
APPENDS = 1_000
"""A life takes so much virtual time and so many appends at least."""
ACKNOWLEDGED = 200
STEPS_MAX = 1_250
"""It continues until so many records are acknowledged, or that many steps are done: faults may leave no quorum for long."""
TRIMMED_TAKE = 2
"""So many times as long is the life of a trimmed log, whose nodes let go of a segment once all of it was given up."""


def is_short(steps: float, seconds: float, appends: float, acknowledged: float) -> bool:
    """Whether a life that took so much is to continue."""
    return seconds < SECONDS or appends < APPENDS or (acknowledged < ACKNOWLEDGED and steps < STEPS_MAX)
