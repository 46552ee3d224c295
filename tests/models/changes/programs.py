"""What a seed draws: versions of one function, how each of them ends, and events."""

from __future__ import annotations

import dataclasses
import random
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from sixfold.declaration.functions import Delivery, Mode, Ordering

EVENTS_MAX = 32
"""An event adds 3 to the power of its number, and a float must hold the sum exactly."""
ROW_TYPES = ("int", "float", "struct", "extended", "renamed", "retyped", "tuple", "reordered")
OPTIONS: dict[str, tuple[Any, ...]] = {
    "ordering": ("partition", "key", "time", "time", "none"),
    "row_type": (None, *ROW_TYPES),
    "window_s": (None, None, None, 10**9, 2 * 10**9),
    "key_by": (None, None, "shop", "region"),
    "batch_size": (None, None, 3),
    "delivery": ("at-least-once", "effectively-once", "exactly-once"),
    "retry_mode": ("in_place", "in_place", "topic"),
    "topics": ((0,), (0, 1), (1,)),
    "knows_writer": (True, True, False),
}
"""The values of each field of `Version`."""
SIMILAR_ROW_TYPES = {"int": ("float",), "struct": ("extended", "renamed", "retyped"), "tuple": ("reordered",)}
WIDENED_ROW_TYPES = (("int", "float"), ("struct", "extended"), ("extended", "struct"))


@dataclass(frozen=True, kw_only=True)
class Version:
    """A declaration of the function."""

    ordering: Ordering
    row_type: str | None
    """Of the table `totals`; None without it."""
    window_s: int | None
    """The size of the windows `sums`, which stay open; None without them."""
    key_by: str | None
    batch_size: int | None
    delivery: Delivery
    retry_mode: Mode
    topics: tuple[int, ...]
    knows_writer: bool
    """Whether the function that writes the first topic is in the same application."""

    @property
    def has_tables(self) -> bool:
        return self.row_type is not None or self.window_s is not None

    @property
    def state_names(self) -> set[str]:
        return {name for name, setting in (("totals", self.row_type), ("sums", self.window_s)) if setting is not None}

    @property
    def is_valid(self) -> bool:
        is_unordered = self.ordering == "none"
        contradictions = (
            self.window_s is not None and self.ordering != "time",
            self.batch_size is not None and self.ordering == "time",
            self.retry_mode == "topic" and (self.has_tables or self.ordering in ("key", "time")),
            is_unordered and (self.has_tables or self.delivery == "effectively-once"),
        )
        return not any(contradictions)


def may_conflict(earlier: list[Version], version: Version) -> bool:
    """Whether `version` may be rejected after those. Ordering, batches, delivery, retries and writers are never a cause."""
    conflicts = []
    for old in earlier:
        row_types = old.row_type, version.row_type
        conflicts += [
            (old.key_by is None) != (version.key_by is None),
            old.key_by != version.key_by and version.has_tables,
            None not in row_types and old.row_type != version.row_type and row_types not in WIDENED_ROW_TYPES,
            len({old.window_s, version.window_s} - {None}) == 2,
            old.has_tables and version.has_tables and old.state_names.isdisjoint(version.state_names),  # as a rename
            set(old.topics).isdisjoint(version.topics),
            version.key_by is not None and not set(old.topics) <= set(version.topics),
        ]
    return any(conflicts)


class Step(NamedTuple):
    """An input event."""

    number: int
    topic: int
    shop: str
    region: str
    call_s: float
    fails_once: bool


class Phase(NamedTuple):
    """One run of a version. `steps` are published before it starts."""

    version: Version
    steps: list[Step]
    end: Literal["SIGTERM", "SIGKILL"]
    calls: int
    """The signal comes `delay_s` after the handler was called this many times."""
    delay_s: float


@dataclass(frozen=True, kw_only=True)
class Program:
    """Everything that a seed decides."""

    partitions: int
    has_writer: bool
    """Whether a function writes the first topic, so that its events can have inherited origins."""
    fetch_records_max: int
    phases: list[Phase]
    """The first version, the second, and sometimes the first again."""


def draw_program(seed: int) -> Program:
    rng = random.Random(seed)
    first = _draw_first(rng)
    versions = [first, _draw_second(first, rng), *([first] if rng.random() < 0.3 else [])]
    phases: list[Phase] = []
    count = 0
    for version in versions:
        size = rng.randint(3, 8) if phases else rng.randint(8, EVENTS_MAX - 16)
        steps = [_draw_step(count + index, rng) for index in range(size)]
        steps[0] = steps[0]._replace(topic=version.topics[0])
        calls = rng.randint(1, sum(step.topic in version.topics for step in steps))
        phases.append(Phase(version, steps, rng.choice(["SIGTERM", "SIGKILL"]), calls, rng.choice([0, 0.002, 0.03])))
        count += size
    return Program(
        partitions=rng.randint(1, 2),
        has_writer=rng.random() < 0.3,
        fetch_records_max=rng.choice([3, 100]),
        phases=phases,
    )


def _draw_first(rng: random.Random) -> Version:
    while True:
        version = Version(**{name: rng.choice(values) for name, values in OPTIONS.items()})
        row_type = rng.choice([None, *SIMILAR_ROW_TYPES, *SIMILAR_ROW_TYPES])
        if (version := dataclasses.replace(version, row_type=row_type)).is_valid:
            return version


def _draw_second(first: Version, rng: random.Random) -> Version:
    """Changes one to three options. Most would be rejected if all were drawn again."""
    similar = SIMILAR_ROW_TYPES.get(first.row_type or "", ())
    options = {**OPTIONS, "row_type": (*OPTIONS["row_type"], *similar * 6)}
    while True:
        names = rng.choices([*options, "ordering", "ordering"], k=rng.randint(1, 3))
        version = dataclasses.replace(first, **{name: rng.choice(options[name]) for name in names})
        if version.is_valid and version != first:
            return version


def _draw_step(number: int, rng: random.Random) -> Step:
    call_s = rng.choice([0, 0.005, 0.005, 0.05])
    return Step(number, rng.randrange(2), rng.choice("abcd"), rng.choice("xyz"), call_s, rng.random() < 0.15)
