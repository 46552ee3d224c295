"""Decides when each worker of a function with `rate=` may call the handler. Free of I/O and time.

A permit is the right to start one call at a certain time. Workers append claims for permits to the topic
`NAME.sixfold-rate`, and all read it. Each applies the same rule to the same records: a claim gets the next free times,
one interval apart. So they agree without a leader, and a worker that dies holds nothing but its next few permits.

Times in claims are log time: a monotonic clock that a worker sets forward whenever it reads a later time, like a
Lamport clock. Wall clocks are not used. A new worker continues from the last claim, so its log time may be behind that
of an idle worker. Therefore each worker also notes on its own clock when the permits of each claim that it reads are
due, and keeps its distance from them.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Annotated, NamedTuple

import msgspec

from sixfold.declaration import rates
from sixfold.machine import clock as clocks

EXPIRY_S = 0.3
"""A permit expires this long after its time, so an idle or suspended worker saves up no burst."""
SKEW_S = 0.2
"""Log times that differ by at most this, plus the round trip of a claim, count as equal."""
DISPLACEMENT_MAX_S = 1.0
"""A claim is rejected if concurrent claims delay it by more. So no worker holds permits far in the future."""
ROUNDING_S = 1e-6
NEVER_S = -2 * rates.INTERVAL_MAX_S
"""A log time that delays no call."""

Seconds = Annotated[float, msgspec.Meta(ge=NEVER_S, le=1e10)]


class Claim(msgspec.Struct, frozen=True, kw_only=True):
    """A request for permits, stored as JSON. With a `count` of 0, it only records how much time has passed."""

    count: Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]
    interval_s: Annotated[float, msgspec.Meta(ge=rates.INTERVAL_MIN_S, le=rates.INTERVAL_MAX_S)]
    start_s: Seconds
    """The earliest time for the first permit."""
    sent_s: Seconds
    position: Annotated[int, msgspec.Meta(ge=0)]
    """The sender has read the claims before this offset."""
    last_s: Seconds
    """The time of the last permit in those claims."""
    boot_id: str
    boot_s: Seconds
    """The sender's `BootTime`. From it, a new worker on the same machine learns how old the claim is."""


class Schedule:
    """One worker's view of all claims. Arguments and results are times of that worker's monotonic clock."""

    def __init__(self, interval_s: float, now_s: float) -> None:
        self.round_trip_s = 0.0
        """The time from sending a claim to reading it."""
        self._interval_s = interval_s
        self._offset_s = -now_s
        """Log time minus local time."""
        self._last_s = NEVER_S
        """Log time of the last permit. All workers compute the same."""
        self._observed_s = -math.inf
        """Local time of the last permit as this worker observed it, less the tolerated skew."""

    @property
    def next_s(self) -> float:
        """The earliest time for another permit."""
        return max(self._last_s - self._offset_s, self._observed_s) + self._interval_s

    def restore(self, history: list[Claim], now_s: float, boot: clocks.BootTime) -> None:
        """Continues after `history`: the newest claim, preceded by those that its sender had not read."""
        newest = history[-1]
        self._last_s = newest.last_s
        for claim in history:
            self._place(claim)
        age_s = max(0.0, boot.seconds - newest.boot_s) if boot.boot_id == newest.boot_id else 0.0
        self._offset_s = max(newest.sent_s + age_s, *(claim.sent_s for claim in history)) - now_s
        self._observed_s = self._last_s - self._offset_s - SKEW_S

    def assume_call(self, now_s: float) -> None:
        """Continues after an unknown history, which may have ended with a call just now."""
        self._observed_s = now_s

    def create_claim(self, count: int, position: int, now_s: float, boot: clocks.BootTime) -> Claim:
        """Returns a claim for `count` permits. `position` is the offset after the last claim that was applied."""
        return Claim(
            count=count,
            interval_s=self._interval_s,
            start_s=max(self.next_s, now_s + self.round_trip_s) + self._offset_s,
            sent_s=now_s + self._offset_s,
            position=position,
            last_s=max(self._last_s, self._observed_s + self._offset_s),
            boot_id=boot.boot_id,
            boot_s=boot.seconds,
        )

    def apply(self, claim: Claim, now_s: float) -> float | None:
        """Applies the next claim of the topic. Returns the time of its first permit; None if it gets none."""
        self._offset_s = max(self._offset_s, claim.sent_s - now_s)
        start_s = self._place(claim)
        if not claim.count:
            return None
        earliest_s = self._observed_s + claim.interval_s
        end_s = (claim.start_s if start_s is None else start_s) + (claim.count - 1) * claim.interval_s
        self._observed_s = max(self._observed_s, now_s + end_s - claim.sent_s - SKEW_S - self.round_trip_s)
        if start_s is None or start_s - self._offset_s < earliest_s - DISPLACEMENT_MAX_S:
            return None
        # After a jump of log time, these permits may be later than their log time says. The next ones must follow them.
        self._observed_s = max(self._observed_s, earliest_s + (claim.count - 1) * claim.interval_s)
        return max(start_s - self._offset_s, earliest_s)

    def _place(self, claim: Claim) -> float | None:
        """The rule on which all workers agree. Returns the log time of the claim's first permit, or None."""
        self._last_s = max(self._last_s, claim.last_s)
        start_s = max(claim.start_s, self._last_s + claim.interval_s)
        if not claim.count or start_s - claim.start_s > DISPLACEMENT_MAX_S:
            return None
        self._last_s = start_s + (claim.count - 1) * claim.interval_s
        return start_s


class _Grant(NamedTuple):
    start_s: float
    permits: int


class Permits:
    """The unused permits of one worker."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._grants: deque[_Grant] = deque()

    def __len__(self) -> int:
        return sum(grant.permits for grant in self._grants)

    @property
    def next_s(self) -> float:
        """The time of the next permit; infinite if there is none."""
        return self._grants[0].start_s if self._grants else math.inf

    def add(self, start_s: float, count: int) -> None:
        """Adds `count` permits, one interval apart."""
        self._grants.append(_Grant(start_s, count))

    def expire(self, now_s: float) -> None:
        """Removes the permits that are too old."""
        while self.next_s < now_s - EXPIRY_S:
            self.remove_next()

    def is_due(self, now_s: float) -> bool:
        """Whether a permit can be used now."""
        self.expire(now_s)
        return self.next_s <= now_s + ROUNDING_S

    def remove_next(self) -> None:
        """Removes the earliest permit."""
        start_s, permits = self._grants.popleft()
        if permits > 1:
            self._grants.appendleft(_Grant(start_s + self._interval_s, permits - 1))
