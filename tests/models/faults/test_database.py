"""Real faults on a MySQL database: a short run on each bus, and a planted fault that it must find."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.models.faults.test_faults import check, run

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow, pytest.mark.integrity]


@pytest.mark.long
@pytest.mark.parametrize("bus", ["embedded", pytest.param("kafka", marks=pytest.mark.kafka)])
def test_a_database_keeps_its_commits_through_faults(bus: str, tmp_path: Path) -> None:
    code, summary, output = run(tmp_path, "--bus", bus, "--rounds", "3", "--seed", "1")
    check(tmp_path, {"primary's MariaDB paused", "primary's process killed"}, code, summary, output)
    assert (summary["lost"], summary["servers_differ"]) == (0, 0)
    assert summary["rolled_back"] > 0


@pytest.mark.long
def test_a_recorder_that_acknowledges_early_is_detected(tmp_path: Path) -> None:
    code, summary, output = run(tmp_path, "--rounds", "1", "--seed", "419", "--mutation", "acknowledge-early")
    assert code == 1, output
    assert summary["hits"]["primary's process killed"] == 1
    assert summary["lost"] > 0, output
