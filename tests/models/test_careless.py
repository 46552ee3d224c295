"""A share of the seeds of the careless programs. `make simulate MODEL=careless` runs more."""

from __future__ import annotations

import pytest
from tests.models import runner

RIGHT_AS_WRITTEN = (1, 4, 7, 20001)
"""Each of the other programs could give a wrong result. Seed 2, like 793, would miss the duplicate of an event without a key."""
FAULT_SEEDS = {"conflict-skipped": 0, "deletion-skipped": 6}
"""Seeds that find a planted fault. They are tried first."""


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("seed", [*range(10), 793, 20001, 20134, 482431999])
def test_a_careless_program_is_right_or_rejected_with_its_cure(seed: int) -> None:
    rejections = runner.simulate("careless", seed)
    assert bool(rejections) == (seed not in RIGHT_AS_WRITTEN)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("mutation", runner.load_mutations("careless"))
def test_a_planted_silent_skip_is_found(mutation: str) -> None:
    def simulate_until_failure() -> None:
        for seed in (FAULT_SEEDS[mutation], *range(50)):
            runner.simulate("careless", seed, mutation)

    with pytest.raises(AssertionError, match=r"missing results|wrong dead letters"):
        simulate_until_failure()
