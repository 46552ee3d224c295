"""The model of changed declarations on Kafka. Each version is a process that gets SIGTERM or SIGKILL."""

from __future__ import annotations

import pytest
from tests.models import runner

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.integrity]


@pytest.mark.parametrize("seeds", [[7], pytest.param(range(16), marks=pytest.mark.long)], ids=["one", "many"])
async def test_a_changed_function_is_rejected_or_gives_the_totals_of_a_sequential_run(
    kafka_bootstrap: str, seeds: list[int]
) -> None:
    failures = await runner.run_on_kafka("changes", seeds, kafka_bootstrap)
    if failures:
        raise ExceptionGroup(f"the seeds {sorted(failures)} failed", list(failures.values()))
