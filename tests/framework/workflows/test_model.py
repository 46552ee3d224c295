"""A share of the seeds of the model in tests/models/workflows. They are here so that they run on each Python."""

from __future__ import annotations

import pytest
from tests.models import runner

REGRESSIONS = (1944, 981319716)
"""Seeds that have found a fault. They lose their meaning if the generator changes."""


@pytest.mark.integrity
@pytest.mark.parametrize("seed", [*range(3), *REGRESSIONS])
def test_a_run_with_faults_gives_the_results_of_plain_asyncio(seed: int) -> None:
    runner.simulate("workflows", seed)
