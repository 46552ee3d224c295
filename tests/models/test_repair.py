"""A share of the seeds of the model of `tables repair`. `make simulate MODEL=repair` runs more."""

from __future__ import annotations

import pytest
from tests.models import runner

from sixfold.operations.repair import session

pytestmark = pytest.mark.integrity

REGRESSION_SEEDS = {
    11: "the name of a fired timer is used again during the repair",
    23: "the command is cancelled while it pauses the function",
    31: "the command is cancelled just before it writes",
    65: "the bug closes a session that the correct code continues",
    78: "an event is before the export, and its duplicate after it",
    89: "a batch has a failing event and its duplicate",
}
MUTATION_SEED = 17
"""It has windows, random values, and workers that repeat outputs after a crash."""


@pytest.mark.parametrize("seed", [*range(6), *REGRESSION_SEEDS])
def test_a_repair_gives_the_state_of_correct_code_and_lists_the_wrong_outputs(seed: int) -> None:
    runner.simulate("repair", seed)


@pytest.mark.parametrize("seed", range(6, 10))
def test_further_passes_before_the_pause_change_no_result(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "CATCH_UP_S", -1)
    runner.simulate("repair", seed)


@pytest.mark.parametrize("mutation", runner.load_mutations("repair"))
def test_a_history_fails_without_a_part_of_the_repair(mutation: str) -> None:
    with pytest.raises(AssertionError, match="Mistakes"):
        runner.simulate("repair", MUTATION_SEED, mutation)


@pytest.mark.parametrize("mutation", ["sends-copy", "fires-again"])
def test_the_copies_of_crashed_workers_do_not_hide_one_that_a_repair_causes(mutation: str) -> None:
    with pytest.raises(AssertionError, match=r"(?s)sent_again=[1-9].*repeats_outputs=True"):
        runner.simulate("repair", MUTATION_SEED, mutation)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.kafka
@pytest.mark.timeout(300)
async def test_a_repair_on_kafka_gives_the_state_of_correct_code(kafka_bootstrap: str) -> None:
    failures = await runner.run_on_kafka("repair", range(4), kafka_bootstrap)
    if failures:
        raise ExceptionGroup(f"the seeds {sorted(failures)} failed", list(failures.values()))
