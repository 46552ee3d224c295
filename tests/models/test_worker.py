"""A share of the seeds of the worker's model. `make simulate MODEL=worker` runs more."""

from __future__ import annotations

import pytest
from tests.models import runner, worker

RARE_CASES = (242, 347, 510, 1029)
"""Batches with the rows of a dead letter, a rebalance or a crash. The seeds lose their meaning if the generator changes."""
FAULT_SEEDS = {
    "conflict-skipped": [28],
    "deletion-skipped": [8],
    "no-row-locks": [76],
    "parked-keys-ignored": [1, 4],
    "parked-topics-not-merged": [1, 7],
    "ids-expire-while-waiting": [166, 367],
    "key-rate-restarts": [13],
    "key-never-paused": [2],
    "key-calls-uncounted": [9, 42],
    "original-key-ignored": [2],
    "overtaking-not-stored": [53],
    "batch-forgotten": [3, 15, 17, 27],
    "batch-not-awaited": [3, 15, 17, 27],
}
"""Seeds that find a planted fault. They are tried first."""


@pytest.mark.integrity
@pytest.mark.parametrize("seed", [*range(15), *RARE_CASES])
def test_a_worker_gives_the_results_of_a_sequential_loop(seed: int) -> None:
    runner.simulate("worker", seed)


@pytest.mark.parametrize("mutation", runner.load_mutations("worker"))
def test_a_planted_fault_is_found(mutation: str) -> None:
    def simulate_until_failure() -> None:
        for seed in (*FAULT_SEEDS.get(mutation, ()), *range(0, 200, worker.KEYED_TABLES_EVERY)):
            runner.simulate("worker", seed, mutation)

    with pytest.raises(AssertionError, match="differ"):
        simulate_until_failure()


@pytest.mark.parametrize("seed", range(5))
def test_a_seed_gives_the_same_history_twice(seed: int) -> None:
    assert runner.simulate("worker", seed) == runner.simulate("worker", seed)


@pytest.mark.slow
@pytest.mark.kafka
@pytest.mark.integrity
async def test_a_worker_on_kafka_gives_the_results_of_a_sequential_loop(kafka_bootstrap: str) -> None:
    failures = await runner.run_on_kafka("worker", range(16), kafka_bootstrap)
    if failures:
        raise ExceptionGroup(f"the seeds {sorted(failures)} failed", list(failures.values()))
