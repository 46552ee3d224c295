"""A share of the seeds of the model of changed declarations. `make simulate MODEL=changes` runs more."""

from __future__ import annotations

import pytest
from tests.models import runner

from sixfold.worker.takeover import progress_conversion

FIRST_FAILURES = {
    "frontier-not-converted": 7,
    "list-ignored-by-time": 50,
    "renamed-field-accepted": 188,
    "key-by-unchecked": 0,
}
"""The first seed that finds each planted fault. The numbers lose their meaning if the generator changes."""
REGRESSIONS = (74, 483, 8200071)
"""A version leaves the waiting copies of a type; a rejected version copies a new type; `key_by=` is added at offset 0."""


@pytest.mark.integrity
@pytest.mark.parametrize("seed", sorted({*range(4), *FIRST_FAILURES.values(), *REGRESSIONS}))
def test_a_changed_function_is_rejected_or_gives_the_totals_of_a_sequential_run(seed: int) -> None:
    runner.simulate("changes", seed)


@pytest.mark.parametrize("mutation", runner.load_mutations("changes"))
def test_a_planted_fault_is_found(mutation: str) -> None:
    with pytest.raises(AssertionError, match="differ"):
        runner.simulate("changes", FIRST_FAILURES[mutation], mutation)


def test_handled_events_that_cannot_be_listed_stop_the_function(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress_conversion, "LIST_CHARS_MAX", 0)
    with pytest.raises(AssertionError, match=r"harmless change was rejected: .* until it has caught up"):
        runner.simulate("changes", FIRST_FAILURES["frontier-not-converted"])
