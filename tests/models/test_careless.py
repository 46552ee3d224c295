"""A share of the seeds of the careless programs. `make simulate MODEL=careless` runs more."""

from __future__ import annotations

import pytest
from tests.models import runner

RIGHT_AS_WRITTEN = (1, 4, 7)
"""Each of the other programs could give a wrong result. Seed 2, like 793, would miss the duplicate of an event without a key."""


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("seed", [*range(10), 793, 482431999])
def test_a_careless_program_is_right_or_rejected_with_its_cure(seed: int) -> None:
    rejections = runner.simulate("careless", seed)
    assert bool(rejections) == (seed not in RIGHT_AS_WRITTEN)
