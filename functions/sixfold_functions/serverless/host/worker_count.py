"""Decides how many workers a function gets, from the loads that they report. Free of I/O.

Each change rebalances the whole consumer group and moves its tables. So workers are added fast: their number doubles
while one of them falls behind. They are removed slowly: only those that a whole minute of load has not needed, as with
the stabilization window of Kubernetes' HorizontalPodAutoscaler.
"""

from __future__ import annotations

import enum
import math
import statistics
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from sixfold.declaration.functions import Workers
from sixfold_functions.serverless.load import Load

BUSY_SHARE = 0.9
DELAY_S = 1.0
"""A worker is behind if it is at least `BUSY_SHARE` busy, and an event has waited this long for it."""
UP_AFTER_S = 2.0
"""How long a worker must be behind before others are added. A shorter burst ends before they have started."""
TARGET_SHARE = 0.6
"""Workers are removed only if the others would be at most this busy."""
SPARE_SHARE = 0.05
"""A partition that needs more than `TARGET_SHARE` can still share its worker with others that need this much."""
DOWN_AFTER_S = 60.0
"""How long the load must be low before workers are removed. It doubles whenever a removal has to be undone."""
DOWN_AFTER_S_MAX = 3600.0
AVERAGE_S = 10.0
"""The time over which busy shares are averaged."""


class Shortage(enum.IntEnum):
    """How much room the workers of an application lack."""

    NONE = 0
    PARTIAL = 1
    """Some workers wait. The load adds no others, because they would take the room for which a release waits."""
    TOTAL = 2
    """All workers of one version of a function wait. Idle functions also go to sleep early."""


class Room(NamedTuple):
    """How a quota or full nodes limit the workers."""

    missing: int = 0
    """The number of wanted workers for which there is no room."""
    shortage: Shortage = Shortage.NONE


UNLIMITED = Room()


class _Sample(NamedTuple):
    at_s: float
    shares: dict[int, float]
    """By partition number: its part of its worker's busy share."""


def is_behind(load: Load) -> bool:
    """Whether another worker would help this one. It cannot help with a single partition."""
    return load.busy_share >= BUSY_SHARE and load.delay_s >= DELAY_S and load.busy_partitions > 1


class Scaler:
    """The number of workers of one function that is awake. Call `update` about once a second."""

    def __init__(self, workers: Workers, count: int, now_s: float) -> None:
        """Starts with `count` workers, as far as the range `workers` allows."""
        self._workers = Workers(max(workers.min, 1), workers.max)
        self.count = min(max(count, self._workers.min), workers.max)
        self._partitions: set[int] = set()
        """All that were ever reported, because the reports of a rebalance are incomplete."""
        self._down_after_s = DOWN_AFTER_S
        self._removed_s = -math.inf
        self._behind_since_s: float | None = None
        self._samples: deque[_Sample] = deque()
        self._low_since_s = now_s
        self._needed = 0
        """The most workers that the load has needed since `_low_since_s`."""

    def update(self, loads: Sequence[Load], now_s: float, room: Room = UNLIMITED) -> int:
        """Returns the wanted number of workers. `loads` has the newest report of each one that has reported."""
        self._partitions.update(*(load.partitions for load in loads))
        if len(loads) + room.missing != self.count or not self._partitions:  # workers are starting or stopping
            self._behind_since_s = None
            return self.count
        if any(map(is_behind, loads)):
            count_max = self.count if room.shortage else self._workers.max
            self._scale_up(min(2 * self.count, count_max, len(self._partitions)), now_s)
        else:
            self._behind_since_s = None
            self._scale_down(loads, now_s)
        self.count = max(self.count, self._count_min)
        return self.count

    @property
    def _count_min(self) -> int:
        return min(self._workers.min, len(self._partitions))

    def _scale_up(self, count: int, now_s: float) -> None:
        self._restart_window(now_s)
        self._samples.clear()
        if self._behind_since_s is None:
            self._behind_since_s = now_s
        if count <= self.count or now_s - self._behind_since_s < UP_AFTER_S:
            return
        if now_s - self._removed_s < self._down_after_s:
            self._down_after_s = min(2 * self._down_after_s, DOWN_AFTER_S_MAX)
        elif now_s - self._removed_s > DOWN_AFTER_S_MAX:
            self._down_after_s = DOWN_AFTER_S
        self.count = count
        self._behind_since_s = None

    def _scale_down(self, loads: Sequence[Load], now_s: float) -> None:
        shares = {number: load.busy_share / len(load.partitions) for load in loads for number in load.partitions}
        self._samples.append(_Sample(now_s, shares))
        if now_s - self._samples[0].at_s < AVERAGE_S:
            return
        self._needed = max(self._needed, self._count_min, self._count_needed())
        while now_s - self._samples[0].at_s >= AVERAGE_S:
            self._samples.popleft()
        if self._needed >= self.count:
            self._restart_window(now_s)
        elif now_s - self._low_since_s >= self._down_after_s:
            self.count = self._needed
            self._removed_s = now_s
            self._restart_window(now_s)

    def _count_needed(self) -> int:
        """Returns the fewest workers that suffice even if one of them gets the busiest partitions."""
        shares = [
            statistics.fmean(sample.shares.get(number, 0) for sample in self._samples) for number in self._partitions
        ]
        shares.sort(reverse=True)
        for count in range(1, self.count):
            if sum(shares[: math.ceil(len(shares) / count)]) <= max(TARGET_SHARE, shares[0] + SPARE_SHARE):
                return count
        return self.count

    def _restart_window(self, now_s: float) -> None:
        self._low_since_s = now_s
        self._needed = 0
