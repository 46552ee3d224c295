"""How many examples a generated test runs."""

from __future__ import annotations

import os

import pytest
from hypothesis import HealthCheck, settings

FACTOR = int(os.environ.get("SIXFOLD_TEST_EXAMPLES_FACTOR", "1"))


def examples(count: int) -> settings:
    """Runs the same `count` examples each time. `SIXFOLD_TEST_EXAMPLES_FACTOR=50` runs 50 times as many random ones."""
    return settings(
        max_examples=count * FACTOR,
        derandomize=FACTOR == 1,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )


def seeds(count: int, *, quick_count: int) -> list[object]:
    """Returns `count` seeds as the parameters of a test. All but the first `quick_count` have the marker `slow`."""
    slow_seeds = (pytest.param(seed, marks=pytest.mark.slow) for seed in range(quick_count, count))
    return [*range(quick_count), *slow_seeds]
