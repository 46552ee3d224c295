"""A share of the seeds of the careless programs. `make simulate-worker MODEL=careless` runs more."""

from __future__ import annotations

from tests.models import runner

SEEDS = 20


def test_a_careless_program_is_right_or_rejected_with_its_cure_and_half_of_them_run_unchanged() -> None:
    rejections = [runner.simulate("careless", seed) for seed in range(SEEDS)]
    assert SEEDS / 2 <= rejections.count([]) < SEEDS
