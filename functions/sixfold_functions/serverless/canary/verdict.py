"""Decides whether the canary of a function does worse than the old version. Free of I/O.

The two versions handle different partitions, with different traffic. So the rules compare rates, and ask for evidence
that equal versions would hardly ever show. A delay alone is no evidence: a hot partition, an old backlog and a restore
of tables cause one too. `tests/cloud/serverless/test_verdict.py` simulates these cases.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Mapping
from typing import NamedTuple

from sixfold.telemetry.metrics import BOUNDS_S
from sixfold_functions.serverless.model import SUCCESSES_MIN

RATE_RATIO_MAX = 1.5
"""A canary may fail this many times as often as the old version, because the keys of partitions differ."""
SIGNIFICANCE = 1e-4
"""The p-value for a rollback during the canary. It is small, because the test is repeated with each report."""
FINAL_SIGNIFICANCE = 2e-3
REFERENCE_CALLS_MIN = 20
"""With fewer calls of the old version during the canary, its recent past counts too."""
CRASHES_MAX = 2
"""A canary's worker may crash this often, and once less at the end. Something else may have killed it."""
DELAY_MARGIN_S = 1.0
LONG_CALL_RATIO_MAX = 4.0
"""For calls of more than five seconds: how many times as long a canary may take on average."""
HANGING_S = 5.0
"""A call hangs if it takes this long, and ten times as long as any call of the old version."""
FAILING_S = 2.0
FAILING_ATTEMPTS = 4
"""An event that has failed this often and for `FAILING_S` is expected to become a dead letter. The time doubles if
attempts of the old version fail too."""
STALLED_S = 30.0
"""A canary does not pass while its events have waited this long, and it has finished none."""
ONLY_FAILED_SIGNIFICANCE = 0.02
"""The p-value for a canary whose time is over, and that has failed for all its events."""
CONFIRMATION_S = 0.5
"""Evidence must last this long, so that both versions have reported a fault that they share."""


class StepSample(NamedTuple):
    """The counters of one step of a workflow."""

    successes: int = 0
    first_failures: int = 0

    @property
    def calls(self) -> int:
        """A lower bound, because a call can fail first and then succeed."""
        return max(self.successes, self.first_failures)

    @property
    def has_only_failed(self) -> bool:
        return bool(self.first_failures) and not self.successes


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sample:
    """The counters of one version of a function over all its processes, and the state of its partitions."""

    partitions: int = 0
    records: int = 0
    skipped: int = 0
    batch_records: int = 0
    attempts: int = 0
    failures: int = 0
    first_failures: int = 0
    dead_letters: int = 0
    duration_sum_s: float = 0.0
    duration_counts: tuple[int, ...] = ()
    """Calls by duration: a count for each of `BOUNDS_S`, and one for longer ones."""
    crashes: int = 0
    """Of the worker that has crashed most often."""
    crash_reason: str = ""
    halted: str = ""
    running: int = 0
    retrying: int = 0
    steps: Mapping[str, StepSample] = dataclasses.field(default_factory=dict)
    """For a workflow, by name. In a sum, the other steps would hide one that always fails."""
    step_age_s: int = 0
    """For a workflow: how long its oldest running step has run."""
    skips_history: bool = False
    """Whether it starts later than at the first record of a partition without a committed offset."""
    has_tried: bool = False
    """Whether one of its current processes has tried an event."""
    delay_s: float = 0.0
    """The age of the oldest event that waits."""
    stalled_s: float = 0.0
    """How long events have waited while none was finished."""

    @property
    def successes(self) -> int:
        """The events that it has handled successfully."""
        return max(0, self.records - self.skipped - self.dead_letters)

    @property
    def has_mostly_failed(self) -> bool:
        """If so, its durations do not say how long the work takes."""
        return 2 * self.failures > self.attempts


class Evidence(NamedTuple):
    """What is known about one function at one moment."""

    canary: Sample
    stable: Sample
    """The old version in the same period. It has no partition if the function has only one."""
    recent: Sample
    """The old version in the same period and before."""
    stops_at_dead_letter: bool = False

    @property
    def reference(self) -> Sample:
        """The sample with whose rates the canary is compared."""
        return self.stable if self.stable.attempts >= REFERENCE_CALLS_MIN else self.recent


class Judge:
    """Judges the canary of one function, again after each report."""

    def __init__(self) -> None:
        self._suspected_s: float | None = None

    def judge(self, evidence: Evidence, now_s: float, *, is_due: bool = False, is_final: bool = False) -> str:
        """Returns why the canary must be rolled back; empty if nothing speaks against it.

        `is_due`: its duration is over, but it may wait for evidence. `is_final`: this is the last call.
        """
        canary = evidence.canary
        if canary.halted:
            return f"it has stopped: {canary.halted}"
        shared_crashes = evidence.stable.crashes if evidence.stable.successes else 0  # a broken version excuses none
        if canary.crashes > max(CRASHES_MAX - is_final, 2 * shared_crashes):
            cause = f" ({canary.crash_reason})" if canary.crash_reason else ""
            return f"it has crashed {canary.crashes} times{cause}, and the old version {evidence.stable.crashes} times"
        significance = FINAL_SIGNIFICANCE if is_final else SIGNIFICANCE
        reason = (
            _compare_steps(evidence, significance)
            or _compare_failures(evidence, significance)
            or _compare_durations(evidence, significance)
            or _compare_progress(evidence)
            or (_check_success(evidence, ONLY_FAILED_SIGNIFICANCE) if is_due else "")
        )
        if is_final:
            return reason or _check_success(evidence, 0.5)
        if not reason:
            self._suspected_s = None
        elif self._suspected_s is None:
            self._suspected_s = now_s
        return reason if self._suspected_s is not None and now_s - self._suspected_s >= CONFIRMATION_S else ""


def find_missing_evidence(evidence: Evidence, successes_min: int = SUCCESSES_MIN, overtime_s: float = 0.0) -> str:
    """Returns what the canary must still show before it can pass; empty if nothing.

    `overtime_s` is the tested time since its duration has ended. The steps that ran then must end.
    """
    canary = evidence.canary
    if canary.successes < successes_min:
        return "a successful event" if successes_min == 1 else f"{successes_min} successful events"
    if canary.retrying and not _has_lasting_failures(evidence):
        return "the retry of a failed event"
    if canary.stalled_s >= STALLED_S and canary.stalled_s > 2 * evidence.stable.stalled_s:
        return "the end of a call"
    if canary.step_age_s > overtime_s + 1:
        return "the end of a step"
    for name, step in canary.steps.items():
        if step.has_only_failed and not evidence.recent.steps.get(name, StepSample()).has_only_failed:
            return f"a success of the step {name}"
    return ""


def _has_lasting_failures(evidence: Evidence) -> bool:
    """Whether retries of the old version fail too."""
    return bool(evidence.stable.retrying) or evidence.recent.failures > 2 * evidence.recent.first_failures


def compute_p_value(count: float, other_count: float, share: float) -> float:
    """Returns a bound on the probability that a version with `share` of the traffic has `count` or more of all faults.

    Its rate is assumed to be `RATE_RATIO_MAX` times that of the other version, which has `other_count`. Given their
    sum, the count is binomial (Przyborowski and Wilenski, 1940). This is Chernoff's bound on its tail.
    """
    expected = RATE_RATIO_MAX * share / (RATE_RATIO_MAX * share + 1 - share)
    total = count + other_count
    if not share or count <= expected * total:
        return 1.0
    exponent = count * math.log(count / total / expected)
    if other_count:
        exponent += other_count * math.log(other_count / total / (1 - expected))
    return math.exp(-exponent)


def _compute_share(own: float, other: float) -> float:
    return own / (own + other) if own else 0.0


def _count_events(sample: Sample) -> int:
    return max(sample.records, sample.first_failures)


def _count_first_attempts(sample: Sample) -> int:
    return sample.attempts - sample.failures + sample.first_failures


def _compare_failures(evidence: Evidence, significance: float) -> str:
    canary = evidence.canary
    stable = evidence.stable
    reference = evidence.reference
    share = max(
        _compute_share(_count_events(canary), _count_events(reference)),
        _compute_share(_count_first_attempts(canary), _count_first_attempts(reference)),  # batches differ in size
    )
    if stable.failures > 1.5 * stable.first_failures:
        # Its retries fail too, as in an outage. Each partition then fails at the pace of retries, whatever its traffic.
        share = max(share, _compute_share(canary.partitions, stable.partitions))
    # The records of a batch become dead letters together.
    batch_size = max(1.0, *(sample.batch_records / max(1, sample.attempts) for sample in (canary, reference)))
    for outcome, count, other_count, cluster_size in (
        ("became dead letters", canary.dead_letters, reference.dead_letters, batch_size),
        ("failed", canary.first_failures, reference.first_failures, 1.0),
    ):
        if compute_p_value(count / cluster_size, other_count / cluster_size, share) < significance:
            return (
                f"{count} of its {_count_events(canary)} events {outcome}, and {other_count} of "
                f"{_count_events(reference)} with the old version"
            )
    return ""


def _compare_steps(evidence: Evidence, significance: float) -> str:
    for name, step in evidence.canary.steps.items():
        other = evidence.reference.steps.get(name, StepSample())
        share = _compute_share(step.calls, other.calls)
        if compute_p_value(step.first_failures, other.first_failures, share) < significance:
            return (
                f"{step.first_failures} of its {step.calls} calls of the step {name} failed, and "
                f"{other.first_failures} of {other.calls} with the old version"
            )
    return ""


def _compare_durations(evidence: Evidence, significance: float) -> str:
    """Finds a canary that has more delay because its calls take longer."""
    canary = evidence.canary
    reference = evidence.reference
    if reference.has_mostly_failed:
        return ""
    mean_s, other_mean_s = (sample.duration_sum_s / max(1, _count_events(sample)) for sample in (canary, reference))
    is_delayed = canary.delay_s > evidence.stable.delay_s + DELAY_MARGIN_S or mean_s > other_mean_s + DELAY_MARGIN_S
    if not is_delayed or not reference.attempts or canary.duration_sum_s < DELAY_MARGIN_S or mean_s < 2 * other_mean_s:
        return ""
    # One long call can double a mean. So count the calls that take over twice as long as 90 % of the old version's.
    totals = itertools.accumulate(reference.duration_counts)
    first_slow = 2 + sum(total < 0.9 * reference.attempts for total in totals)
    if first_slow >= len(BOUNDS_S):  # the histogram is too coarse there
        is_slower = canary.attempts >= SUCCESSES_MIN and mean_s >= LONG_CALL_RATIO_MAX * other_mean_s
    else:
        slow, other_slow = (sum(sample.duration_counts[first_slow:]) for sample in (canary, reference))
        is_slower = (
            compute_p_value(slow, other_slow, _compute_share(canary.attempts, reference.attempts)) < significance
        )
    if not is_slower:
        return ""
    return f"its events wait longer, because each takes {mean_s * 1000:.1f} ms instead of {other_mean_s * 1000:.1f} ms"


def _compare_progress(evidence: Evidence) -> str:
    """Finds a canary that is stuck at one event, before a time limit or the last retry shows it."""
    canary = evidence.canary
    stable = evidence.stable
    recent = evidence.recent
    if canary.stalled_s <= 2 * stable.stalled_s:
        return ""
    is_failing = canary.retrying and canary.failures - canary.first_failures >= FAILING_ATTEMPTS - 1
    has_lasting_failures = _has_lasting_failures(evidence)
    limit_s = 2 * FAILING_S if recent.failures else FAILING_S
    if evidence.stops_at_dead_letter and is_failing and not has_lasting_failures and canary.stalled_s >= limit_s:
        return f"an event keeps failing for {canary.stalled_s:.0f} s, which does not happen with the old version"
    bounds_s = (bound for bound, count in zip((*BOUNDS_S, math.inf), recent.duration_counts, strict=False) if count)
    longest_s = math.inf if evidence.reference.has_mostly_failed else max(bounds_s, default=math.inf)
    if canary.running and canary.stalled_s >= max(HANGING_S, 10 * longest_s):
        return f"no event was finished for {canary.stalled_s:.0f} s; the old version takes at most {longest_s:g} s"
    return ""


def _check_success(evidence: Evidence, significance: float) -> str:
    """Finds a canary that has only failed, although that is too little evidence for a rate."""
    canary = evidence.canary
    reference = evidence.reference
    failure_count = canary.failures + (canary.crashes if canary.stalled_s else 0)
    if canary.successes or not failure_count:
        return ""
    failure_rate = (reference.failures + 0.5) / (reference.attempts + 1)  # Jeffreys's estimate, which is never 0
    if _has_lasting_failures(evidence):  # then the attempts of one event are not independent
        failure_count = max(1, canary.first_failures)
    if failure_rate ** min(failure_count, 100) > significance or failure_rate > 0.5:
        return ""
    return "it has failed, and has not handled any event successfully"
