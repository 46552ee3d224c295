"""Joins and windows of real processes stay right through a change of key, a backfill, `kill -9` and rebalances."""

from __future__ import annotations

import pytest
from bench.event_time.__main__ import measure

pytestmark = [pytest.mark.slow, pytest.mark.integrity, pytest.mark.timeout(300)]

EVENTS = 600
FAULTS_S = 6.0
"""The publishers spread their events over this time."""


@pytest.fixture(params=["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.long])])
def bus_url(request: pytest.FixtureRequest) -> str:
    return f"kafka://{request.getfixturevalue('kafka_bootstrap')}" if request.param == "kafka" else "embedded:"


@pytest.mark.parametrize("case", ["joins", "windows"])
async def test_results_equal_a_sequential_computation_through_kills(case: str, bus_url: str) -> None:
    results = await measure(case, EVENTS, bus_url, FAULTS_S)
    assert results[f"{case}_wrong"] == 0
    assert results[f"{case}_right"] > 0
    assert results[f"{case}_kills"] > 0


async def test_a_backfill_gives_the_windows_of_a_sequential_computation(bus_url: str) -> None:
    results = await measure("backfill", 10 * EVENTS, bus_url, faults_s=0)
    assert results["backfill_wrong"] == 0
    assert results["backfill_right"] > 0
