"""Counts the time in which a canary is tested, and decides when that is enough. Free of I/O."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from sixfold_functions.serverless.canary.verdict import Sample
from sixfold_functions.serverless.model import SUCCESSES_MIN, CanaryTime

DEFAULT_S = 5.0
"""The duration of the default canary."""
STEP_S_MAX = 2.0
"""Of a longer time between two observations, only this much counts, because the system may have stood still.
More counts if the workers' reports show that it has run."""
CATCH_UP_S = 30.0
"""How much longer a canary is tested while it has not finished the events that waited at the end of its time."""
LOST_S_MAX = 300.0
"""A canary fails if it could not be tested for this long in all, and for longer than its own duration."""
EVIDENCE_S = 60.0
"""After its duration, a canary waits this long for evidence, or for its duration again if that is longer. Each of its
first successful events adds this time and the time limit of a call."""
_BRIEF_S = 2.0
"""Users are not told of an obstacle that ends sooner."""


class Trial:
    """The time of a canary that must be tested for `duration_s`. It continues from `time`."""

    ADVICE = "send it events, choose a longer canary, or accept the risk with --allow-untested"

    def __init__(
        self, duration_s: float, time: CanaryTime, *, timeout_s: float = 0.0, allow_untested: bool = False
    ) -> None:
        """`timeout_s` is the longest time limit of a call. With `allow_untested`, it needs no successful event."""
        self.time = time
        self._successes_min = 0 if allow_untested else SUCCESSES_MIN
        self._timeout_s = timeout_s
        self.failure = ""
        """Why the canary cannot be tested, once it has waited too long."""
        self._duration_s = duration_s
        self._observed_s: float | None = None
        self._reporting_s = 0.0
        self._obstacle = ""
        self._evidence_s = 0.0
        """How long it waits for evidence."""
        self._obstructed_s = 0.0

    @property
    def left_s(self) -> float:
        return max(0.0, self._duration_s - self.time.tested_s)

    @property
    def overtime_s(self) -> float:
        return max(0.0, self.time.tested_s - self._duration_s)

    def update(self, obstacle: str, now_s: float, reporting_s: float = 0.0) -> None:
        """Takes what keeps the canary from being tested now; empty for nothing.

        `now_s` is monotonic. For `reporting_s`, see `Reports`.
        """
        step_s_max = max(STEP_S_MAX, reporting_s - self._reporting_s)
        step_s = 0.0 if self._observed_s is None else min(now_s - self._observed_s, step_s_max)
        self._observed_s = now_s
        self._reporting_s = reporting_s
        self._obstacle = obstacle
        self._obstructed_s = self._obstructed_s + step_s if obstacle else 0.0
        self.time = CanaryTime(
            tested_s=self.time.tested_s + (0.0 if obstacle else step_s),
            lost_s=self.time.lost_s + (step_s if obstacle else 0.0),
            obstacle=obstacle if self._obstructed_s >= _BRIEF_S else "",
            missing=self.time.missing,
        )
        if obstacle and self.time.lost_s >= max(LOST_S_MAX + self._timeout_s, self._duration_s):
            self.failure = f"the canary could not be tested for {self.time.lost_s:.0f} s, because {obstacle}"

    def count_needed_successes(self, function: str, canary: Sample) -> int:
        """Returns how many successful events the canary of `function` needs to pass now."""
        return self._successes_min

    def may_leave_backlog(self, canary: Sample) -> bool:
        """Whether a canary may pass before it has finished the events that wait."""
        return False

    def note_evidence(self, missing: str, *, successes: int, is_busy: bool) -> None:
        """Takes the evidence that is missing; empty for none. `is_busy`: a running call may give it."""
        self.time = replace(self.time, missing="" if self.left_s else missing)
        extension_s = min(successes, SUCCESSES_MIN) * (EVIDENCE_S + self._timeout_s)
        self._evidence_s = max(EVIDENCE_S, self._duration_s) + extension_s + (self._timeout_s if is_busy else 0.0)

    def is_over(self, *, has_caught_up: bool) -> bool:
        """Whether the canary must be judged now. `has_caught_up`: with the events that waited when `left_s` became 0."""
        catch_up_s = 0.0 if has_caught_up else CATCH_UP_S
        wait_s = self._evidence_s if self.time.missing else catch_up_s
        return not self._obstacle and self.time.tested_s >= self._duration_s + wait_s


class DefaultTrial(Trial):
    """The canary of a release that names none. A function without events passes, but one that has tried some must succeed."""

    ADVICE = "fix the cause, or accept the risk with --no-canary"

    def __init__(self, time: CanaryTime, waits_s: Mapping[str, float], *, timeout_s: float = 0.0) -> None:
        """`waits_s` says how long after its duration it waits for the first event, by function."""
        super().__init__(DEFAULT_S, time, timeout_s=timeout_s)
        self._waits_s = waits_s

    def count_needed_successes(self, function: str, canary: Sample) -> int:
        if canary.retrying or canary.dead_letters or (canary.failures and canary.steps):
            return SUCCESSES_MIN
        has_event = canary.failures or canary.running or canary.stalled_s >= DEFAULT_S
        return 1 if has_event or self.overtime_s < self._waits_s.get(function, 0.0) else 0

    def may_leave_backlog(self, canary: Sample) -> bool:
        return canary.successes >= SUCCESSES_MIN
