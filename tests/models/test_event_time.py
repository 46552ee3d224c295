"""A share of the seeds of the model of time order. `make simulate MODEL=event_time` runs more."""

from __future__ import annotations

import pytest
from tests.models import runner


@pytest.mark.integrity
@pytest.mark.parametrize("seed", range(8))
def test_time_order_gives_the_results_of_one_outside_event_at_a_time(seed: int) -> None:
    runner.simulate("event_time", seed)


def test_a_seed_gives_the_same_history_twice() -> None:
    assert runner.simulate("event_time", 2) == runner.simulate("event_time", 2)


@pytest.mark.slow
@pytest.mark.kafka
@pytest.mark.timeout(300)
@pytest.mark.integrity
async def test_time_order_on_kafka_gives_the_results_of_one_outside_event_at_a_time(kafka_bootstrap: str) -> None:
    failures = await runner.run_on_kafka("event_time", range(5), kafka_bootstrap)
    if failures:
        raise ExceptionGroup(f"the seeds {sorted(failures)} failed", list(failures.values()))
