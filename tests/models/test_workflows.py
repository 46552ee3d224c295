"""The model of workflows finds planted faults, and runs on Kafka. `make simulate MODEL=workflows` runs more."""

from __future__ import annotations

import pytest
from tests.models import runner

pytestmark = [pytest.mark.slow, pytest.mark.integrity]


@pytest.mark.long
@pytest.mark.parametrize("mutation", runner.load_mutations("workflows"))
def test_a_planted_fault_is_found(mutation: str) -> None:
    def simulate_until_failure() -> None:
        for seed in range(1, 200, 2):  # odd seeds have all kinds of faults
            runner.simulate("workflows", seed, mutation)

    with pytest.raises(AssertionError, match="differ"):
        simulate_until_failure()


@pytest.mark.parametrize("seed", range(2))
def test_a_seed_gives_the_same_history_twice(seed: int) -> None:
    assert runner.simulate("workflows", seed) == runner.simulate("workflows", seed)


@pytest.mark.parametrize("mutation", ["compensation-interrupted", "defaults-rebuilt"])
def test_an_interrupted_compensation_and_a_changed_value_are_found(mutation: str) -> None:
    runner.simulate("workflows", 3)
    with pytest.raises(AssertionError, match="differ"):
        runner.simulate("workflows", 3, mutation)


@pytest.mark.long
@pytest.mark.kafka
async def test_a_run_on_kafka_gives_the_results_of_plain_asyncio(kafka_bootstrap: str) -> None:
    failures = await runner.run_on_kafka("workflows", range(4), kafka_bootstrap)
    if failures:
        raise ExceptionGroup(f"the seeds {sorted(failures)} failed", list(failures.values()))
