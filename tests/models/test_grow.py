"""A share of the seeds of the model of `sixfold grow`. `make simulate MODEL=grow` runs more."""

from __future__ import annotations

import pytest
from tests.models import runner

pytestmark = [pytest.mark.integrity, pytest.mark.slow]

MUTATION_SEED = 15
"""It has windows and duplicates, events wait during the growth, and the command is killed between two pages."""


@pytest.mark.parametrize("seed", range(8))
def test_a_growth_keeps_each_row_window_and_timer(seed: int) -> None:
    runner.simulate("grow", seed)


@pytest.mark.parametrize("mutation", runner.load_mutations("grow"))
def test_a_history_fails_without_a_part_of_the_growth(mutation: str) -> None:
    with pytest.raises(AssertionError, match="Mistakes"):
        runner.simulate("grow", MUTATION_SEED, mutation)


@pytest.mark.kafka
@pytest.mark.timeout(300)
async def test_a_growth_on_kafka_keeps_each_row_window_and_timer(kafka_bootstrap: str) -> None:
    await runner.load("grow")(MUTATION_SEED, f"kafka://{kafka_bootstrap}")
