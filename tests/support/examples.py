"""Which examples and seeds a generated test runs: the same ones each time, unless `SIXFOLD_TEST_SEED` is set."""

from __future__ import annotations

import os

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from tests.support.ci import plugin

FACTOR = int(os.environ.get("SIXFOLD_TEST_EXAMPLES_FACTOR", "1"))
SEED = plugin.read_seed()


def configure_hypothesis() -> None:
    """Makes the examples of a test depend only on the seed, and removes their time limit."""
    settings.register_profile("sixfold", examples(100))
    settings.load_profile("sixfold")
    # Hypothesis also draws the literals of all imported modules, so a test would get other examples when it runs alone.
    providers.is_local_module_file = lambda path: False  # type: ignore[attr-defined,assignment]


def examples(count: int) -> settings:
    """Runs `count` examples. `SIXFOLD_TEST_EXAMPLES_FACTOR=50` runs 50 times as many."""
    return settings(
        max_examples=count * FACTOR,
        derandomize=SEED is None,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )


def seeds(count: int, *, quick_count: int | None = None) -> list[object]:
    """Returns `count` seeds as the parameters of a test. Those after the first `quick_count` have the marker `slow`."""
    parameters: list[object] = []
    for index in range(count):
        is_slow = quick_count is not None and index >= quick_count
        marks = [pytest.mark.seeded, pytest.mark.slow] if is_slow else [pytest.mark.seeded]
        parameters.append(pytest.param((SEED or 0) + index, marks=marks))
    return parameters
