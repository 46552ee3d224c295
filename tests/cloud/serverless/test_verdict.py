"""The verdict on a canary, in simulated traffic: equal versions hardly ever fail, and worse ones fail fast.

With `SIXFOLD_TEST_EXAMPLES_FACTOR=50` and `-s`, the tests print the rates that `docs/internals/serverless.md` states.
"""

from __future__ import annotations

import bisect
import dataclasses
import itertools
import math
import os
import random
import statistics
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any

import pytest

from sixfold.telemetry.metrics import BOUNDS_S, CANARY_INTERVAL_S
from sixfold_functions.serverless.canary.duration import Trial
from sixfold_functions.serverless.canary.verdict import Evidence, Judge, Sample, find_missing_evidence
from sixfold_functions.serverless.model import CanaryTime

RUNS = 10 * int(os.environ.get("SIXFOLD_TEST_EXAMPLES_FACTOR", "1"))
CANARY_S = 30.0
PAST_S = 20.0
ATTEMPTS_MAX = 10


@dataclasses.dataclass(frozen=True)
class Behavior:
    """What a version does with an event. The rates are probabilities."""

    flaky_rate: float = 0.0
    """Of an attempt that fails by chance."""
    poison_rate: float = 0.0
    """Of an event whose attempts all fail."""
    rejected_rate: float = 0.0
    """Of an event that becomes a dead letter immediately."""
    duration_s: float = 0.005
    spread: float = 0.7
    """The standard deviation of the logarithm of the duration."""
    backoff_s: float = 0.1


@dataclasses.dataclass(frozen=True)
class Scenario:
    """Partition 0 is the canary's."""

    stable: Behavior = Behavior()
    canary: Behavior | None = None
    """None if it equals the old version."""
    rates: Sequence[float] = (5.0,) * 6
    """Events per second in each partition."""
    backlog: int = 0
    pause: tuple[float, float] = (0.0, 0.0)
    """When the canary's worker restores its tables, or is down."""
    crashes_s: Sequence[float] = ()
    outage: tuple[float, float] = (0.0, 0.0)
    """When each attempt of both versions fails."""


class SimulatedPartition:
    """Handles events in order, with the default retries."""

    def __init__(self, rate: float, behavior: Behavior, outage: tuple[float, float], rng: random.Random) -> None:
        self.counts: Counter[str] = Counter()
        self.durations = [0] * (len(BOUNDS_S) + 1)
        self.waiting: deque[float] = deque()
        self.free_s = self.finished_s = self.duration_sum_s = 0.0
        self.attempt = 1
        self._rate = rate
        self._behavior = behavior
        self._outage = outage
        self._rng = rng
        self._arrival_s = rng.expovariate(rate)
        self._duration_s = self._draw_duration_s()
        self._fate = rng.random()

    def _draw_duration_s(self) -> float:
        return self._behavior.duration_s * self._rng.lognormvariate(0, self._behavior.spread)

    def advance(self, now_s: float) -> None:
        while self._arrival_s <= now_s:
            self.waiting.append(self._arrival_s)
            self._arrival_s += self._rng.expovariate(self._rate)
        while self.waiting and (end_s := max(self.free_s, self.waiting[0]) + self._duration_s) <= now_s:
            self.free_s = end_s
            self._finish_attempt()

    def _finish_attempt(self) -> None:
        behavior = self._behavior
        self.counts["attempts"] += 1
        self.durations[bisect.bisect_left(BOUNDS_S, self._duration_s)] += 1
        self.duration_sum_s += self._duration_s
        self._duration_s = self._draw_duration_s()
        has_failed = self._fate < behavior.rejected_rate + behavior.poison_rate
        if has_failed or self._rng.random() < behavior.flaky_rate or self._outage[0] < self.free_s < self._outage[1]:
            self.counts.update(failures=1, first_failures=self.attempt == 1)
            if self.attempt < ATTEMPTS_MAX and self._fate >= behavior.rejected_rate:
                self.free_s += min(300 * behavior.backoff_s, behavior.backoff_s * 2**self.attempt) * self._rng.uniform(
                    0.8, 1.2
                )
                self.attempt += 1
                return
            self.counts["dead_letters"] += 1
        self.counts["records"] += 1
        self.waiting.popleft()
        self.attempt = 1
        self._fate = self._rng.random()
        self.finished_s = self.free_s


def take_sample(partitions: Sequence[SimulatedPartition], now_s: float) -> Sample:
    delay_s = max((now_s - partition.waiting[0] for partition in partitions if partition.waiting), default=0.0)
    counts: Any = sum((partition.counts for partition in partitions), Counter())
    return Sample(
        **counts,
        partitions=len(partitions),
        duration_sum_s=sum(partition.duration_sum_s for partition in partitions),
        duration_counts=tuple(map(sum, zip(*(partition.durations for partition in partitions), strict=True))),
        running=sum(bool(partition.waiting) and partition.free_s <= now_s for partition in partitions),
        retrying=sum(partition.attempt > 1 for partition in partitions),
        delay_s=delay_s,
        stalled_s=min(delay_s, now_s - max((partition.finished_s for partition in partitions), default=0.0)),
    )


def simulate(scenario: Scenario, seed: int) -> float | None:
    """Returns the time of the rollback; infinity if the canary is untested, and None if it has passed."""
    rng = random.Random(seed)
    judge = Judge()
    trial = Trial(CANARY_S, CanaryTime(), timeout_s=60)
    past = [SimulatedPartition(rate, scenario.stable, (0, 0), rng) for rate in scenario.rates]
    for partition in past:
        partition.advance(max(PAST_S, 20 * scenario.stable.duration_s))
    canary = SimulatedPartition(scenario.rates[0], scenario.canary or scenario.stable, scenario.outage, rng)
    canary.waiting.extend([-60.0] * scenario.backlog)
    others = [SimulatedPartition(rate, scenario.stable, scenario.outage, rng) for rate in scenario.rates[1:]]
    stops = not (scenario.stable.poison_rate or scenario.stable.rejected_rate)
    for step in itertools.count():
        now_s = step * CANARY_INTERVAL_S
        if scenario.pause[0] < now_s <= scenario.pause[1]:
            canary.free_s = scenario.pause[1]
        for partition in (canary, *others):
            partition.advance(now_s)
        sample = dataclasses.replace(
            take_sample([canary], now_s),
            crashes=sum(crash_s <= now_s for crash_s in scenario.crashes_s),
            halted="a dead letter" if stops and canary.counts["dead_letters"] else "",
        )
        evidence = Evidence(sample, take_sample(others, now_s), take_sample([*past, *others], now_s), stops)
        trial.update("", now_s)
        trial.note_evidence(find_missing_evidence(evidence), successes=sample.successes, is_busy=bool(sample.running))
        is_final = trial.is_over(has_caught_up=True)
        if judge.judge(evidence, now_s, is_due=not trial.left_s, is_final=is_final):
            return now_s
        if is_final:
            break
    return math.inf if trial.time.missing else None


HOT = (60.0, *(2.0,) * 5)
COLD = (0.5, *(10.0,) * 5)
ALONE = (20.0,)
EQUAL = {
    "flaky": Scenario(Behavior(flaky_rate=0.05)),
    "flaky, one partition": Scenario(Behavior(flaky_rate=0.05), rates=ALONE),
    "rejected events": Scenario(Behavior(rejected_rate=0.02)),
    "rejected events, hot partition": Scenario(Behavior(rejected_rate=0.02), rates=HOT),
    "poison events": Scenario(Behavior(poison_rate=0.002)),
    "overloaded partition": Scenario(Behavior(duration_s=0.02), rates=HOT),
    "long tail of durations": Scenario(Behavior(duration_s=0.01, spread=2.0)),
    "backlog": Scenario(backlog=2000),
    "restore": Scenario(pause=(0, 20)),
    "restore until the end": Scenario(pause=(0, 40)),
    "one kill": Scenario(pause=(10, 14), crashes_s=[10]),
    "outage, cold partition": Scenario(rates=COLD, outage=(10, 20)),
    "outage, hot partition": Scenario(rates=HOT, outage=(10, 20)),
    "few events": Scenario(rates=(0.2,) * 6),
    "slow calls": Scenario(Behavior(duration_s=35, spread=0.1), rates=(0.05,) * 6),
    "fix of a version that fails at once": Scenario(Behavior(rejected_rate=1), Behavior(duration_s=0.4)),
    "slow fix of a version that fails at once": Scenario(Behavior(rejected_rate=1), Behavior(duration_s=8, spread=0.1)),
}
WORSE = {
    "raises": (Scenario(canary=Behavior(poison_rate=1)), 5),
    "raises, one partition": (Scenario(canary=Behavior(poison_rate=1), rates=ALONE), 5),
    "raises for some events": (Scenario(canary=Behavior(poison_rate=0.3)), 10),
    "raises, flaky before": (Scenario(Behavior(flaky_rate=0.02), Behavior(poison_rate=1)), 7),
    "raises, poison before": (Scenario(Behavior(poison_rate=0.002), Behavior(poison_rate=1)), CANARY_S + 1),
    "rejects": (Scenario(Behavior(rejected_rate=0.02), Behavior(rejected_rate=1)), 5),
    "rejects more": (Scenario(Behavior(rejected_rate=0.02), Behavior(rejected_rate=0.3)), 20),
    "flakier": (Scenario(Behavior(flaky_rate=0.01), Behavior(flaky_rate=0.3)), 15),
    "slow": (Scenario(canary=Behavior(duration_s=0.4)), 8),
    "slow, one partition": (Scenario(canary=Behavior(duration_s=0.1), rates=ALONE), 5),
    "slow, light traffic": (
        Scenario(Behavior(duration_s=0.3, spread=0.1), Behavior(duration_s=3, spread=0.1), (0.2,) * 6),
        CANARY_S,
    ),
    "slow calls": (
        Scenario(Behavior(duration_s=5.5, spread=0.1), Behavior(duration_s=55, spread=0.1), (0.1,) * 6),
        330,
    ),
    "raises, long backoff": (Scenario(canary=Behavior(poison_rate=1, backoff_s=60)), CANARY_S + 1),
    "hangs": (Scenario(canary=Behavior(duration_s=1e6)), 8),
    "crashes": (Scenario(pause=(0, 40), crashes_s=[0.1, 0.5, 1.5]), 2),
}


@pytest.mark.parametrize("name", EQUAL)
def test_an_equal_version_is_hardly_ever_rolled_back(name: str) -> None:
    rollback_count = sum(simulate(EQUAL[name], seed) is not None for seed in range(RUNS))
    print(f"{name}: {rollback_count} rollbacks in {RUNS} canaries")  # noqa: T201
    assert rollback_count <= RUNS // 100


@pytest.mark.parametrize("name", WORSE)
def test_a_worse_version_is_rolled_back_fast(name: str) -> None:
    scenario, typical_max_s = WORSE[name]
    times_s = [time_s for seed in range(RUNS) if (time_s := simulate(scenario, seed)) is not None]
    print(f"{name}: {len(times_s)} rollbacks in {RUNS} canaries, after {statistics.median(times_s)} s")  # noqa: T201
    assert len(times_s) >= RUNS - RUNS // 100
    assert statistics.median(times_s) <= typical_max_s


@pytest.mark.parametrize(
    "scenario",
    [Scenario(rates=(1e-9, *(5.0,) * 5)), Scenario(canary=Behavior(poison_rate=0.05, backoff_s=600))],
    ids=["no events", "waits for a retry"],
)
def test_a_canary_without_evidence_does_not_pass(scenario: Scenario) -> None:
    assert simulate(scenario, 0) == math.inf
