"""A share of the seeds of the model of `rate=`. `make simulate MODEL=rate` runs more."""

from __future__ import annotations

import pytest
from tests.models import runner


@pytest.mark.parametrize(
    "seed", [1, 2, 3, 4, 981319706, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (6, 9, 16))]
)
def test_workers_reach_the_rate_and_never_exceed_it(seed: int) -> None:
    runner.simulate("rate", seed)
