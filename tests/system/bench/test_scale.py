"""`make bench NAME=scale` still runs."""

from __future__ import annotations

import pytest
from bench.scale import __main__ as scale
from bench.scale import timing


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", scale.SUBJECTS)
async def test_each_operation_is_timed_at_both_sizes(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timing, "MEASURED_CPU_S", 0.05)
    results = await scale.measure(name, 10, {})
    assert len(results) >= 3
    assert all(value > 0 for value in results.values())
