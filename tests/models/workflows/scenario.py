"""What a seed decides: programs, the schedules of their signals and cancellations, and faults."""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Iterator
from typing import Literal, NamedTuple

from tests.models.workflows import plain, programs
from tests.models.workflows.plain import Arrival
from tests.models.workflows.programs import Start

from sixfold.testing import LIMITS, Faults, faults
from sixfold.worker.control.settings import WorkerSettings

BUSY_TICKS = 30
"""Cancellations and interruptions happen before this time. Signals go on until the run has ended."""
PREDICTED_TICKS = 80
CRASH_OFFSET_MAX = 300

InterruptionKind = Literal[
    "restart", "kill", "second worker", "changed code", "bug", "new constant", "new factory", "new default"
]


class Interruption(NamedTuple):
    """Begins after `pause_ticks`, and lasts `ticks`. A restart or a kill that lasts is an outage."""

    kind: InterruptionKind
    pause_ticks: float
    ticks: float


class FiniteFaults(Faults):
    """Draws no crash for late records.

    After a crash, a worker writes a record for each running step and each stuck run, and each of these can cause a
    crash too. With enough of them, the crashes would multiply without end.
    """

    def draw(self, kind: str, *position: object) -> random.Random | None:
        offset = position[-1]
        assert isinstance(offset, int)
        if kind.startswith("crash") and offset > CRASH_OFFSET_MAX:
            return None
        return super().draw(kind, *position)


class SecondStart(NamedTuple):
    """Follows the start of a run after `ticks`. It is a copy if `value` is 0."""

    ticks: float
    value: int


class Script(NamedTuple):
    """A run and its inputs. The times of `schedule` are relative to the beginning of the scenario."""

    start: Start
    schedule: list[Arrival]
    uses_client: bool
    """Whether its start and signals go straight to the inbox, and not through their topics."""
    second_starts: tuple[SecondStart, ...] = ()

    def __repr__(self) -> str:
        return f"{self.start}, uses_client={self.uses_client}, {self.second_starts}"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Scenario:
    tick_s: float
    scripts: list[Script]
    is_punctual: bool
    """Whether no two arrivals of a run have the same nominal time, and all faults together take less than a tick."""
    interruptions: list[Interruption]
    faults: Faults
    partitions: int
    concurrency: int
    settings: WorkerSettings = dataclasses.field(repr=False)


def draw_scenario(seed: int, tick_s: float, is_punctual: bool) -> Scenario:
    rng = random.Random(seed)
    shares = {kind: rng.choice([0, 0, 0.03, 0.15]) for kind in faults.KINDS}
    shares["rebalance"] /= 2
    scenario = Scenario(
        tick_s=tick_s,
        scripts=[_draw_script(rng, f"run{number}", tick_s, is_punctual) for number in range(rng.randint(1, 3))],
        is_punctual=is_punctual,
        interruptions=[_draw_interruption(rng, is_punctual) for _ in range(rng.randint(0, 4))],
        faults=FiniteFaults(seed=seed, slow_s=0.05, **shares),
        partitions=rng.randint(1, 2),
        concurrency=100 if is_punctual else rng.choice([1, 2, 100, 100]),
        settings=dataclasses.replace(
            LIMITS,
            cached_runs_max=rng.choice([0, 1, 100]),
            fetch_records_max=rng.choice([1, 3, 100]),
            uncommitted_records_max=rng.choice([2, 5_000]),
            linger_s=rng.choice([0.001, 0.02]),
            drain_s=0.1 if is_punctual else rng.choice([0.1, LIMITS.drain_s]),
            revoke_s=0.1 if is_punctual else rng.choice([0.1, LIMITS.revoke_s]),
        ),
    )
    scripts = [script._replace(second_starts=_draw_second_starts(rng)) for script in scenario.scripts]
    return dataclasses.replace(scenario, scripts=scripts)


def _draw_second_starts(rng: random.Random) -> tuple[SecondStart, ...]:
    return tuple(SecondStart(rng.uniform(0, BUSY_TICKS), value) for value in range(3) if rng.random() < 0.4)


def _draw_interruption(rng: random.Random, is_punctual: bool) -> Interruption:
    kinds: list[InterruptionKind] = ["restart", "restart", "kill", "second worker"]
    kind = rng.choice(
        kinds if is_punctual else [*kinds, "changed code", "bug", "new constant", "new factory", "new default"]
    )
    is_brief = kind in ("restart", "kill") and (is_punctual or rng.random() < 0.2)
    # Whole ticks hit the moments at which something happens.
    pause_ticks = rng.randint(0, 8) + rng.choice([rng.random(), rng.random() / 100])
    return Interruption(kind, pause_ticks, 0 if is_brief else rng.randint(1, 12))


def _draw_script(rng: random.Random, run_id: str, tick_s: float, is_punctual: bool) -> Script:
    while True:
        start = Start(
            run_id,
            tuple(programs.draw_body(rng, has_operator=not is_punctual) for _ in range(rng.choice([1, 1, 1, 2, 3]))),
        )
        schedule = [
            Arrival(round(tick * tick_s * 1000), kind, name, tick) for tick, kind, name in sorted(_draw_inputs(rng))
        ]
        try:
            if not is_punctual or run_id in plain.predict(start, limit(schedule, tick_s), tick_s, rng).outcomes:
                return Script(start, schedule, uses_client=rng.random() < 0.3)
        except plain.RaceError:
            continue


def limit(schedule: list[Arrival], tick_s: float) -> list[Arrival]:
    return [arrival for arrival in schedule if arrival.time_ms < PREDICTED_TICKS * tick_s * 1000]


def _draw_inputs(rng: random.Random) -> Iterator[tuple[int, Literal["start", "signal", "cancel"], str]]:
    start = rng.randint(0, 3)
    yield start, "start", ""
    for tick in rng.sample(range(start + 1, BUSY_TICKS), rng.choice([0, 0, 0, 1, 1, 2])):
        yield tick, "cancel", ""
    for tick in rng.sample(range(BUSY_TICKS), rng.randint(2, 6)):
        yield tick, "signal", rng.choice(programs.SIGNALS)
    for number in range(300):
        yield BUSY_TICKS + 3 * number, "signal", programs.SIGNALS[number % len(programs.SIGNALS)]
