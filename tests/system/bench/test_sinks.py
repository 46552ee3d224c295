"""Both sinks keep each event once through real kills, and `make bench NAME=sinks` notices if not."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from tests.support.pages import ROOT

pytestmark = pytest.mark.slow


def test_the_checker_counts_missing_repeated_and_unknown_events(tmp_path: Path) -> None:
    from bench.sinks import checks  # it needs DuckDB

    for name, numbers in {"a": [0, 1, 2], "b": [2, 4, 9]}.items():
        pq.write_table(pa.table({"number": numbers}), tmp_path / f"{name}.parquet")
    assert checks.check_files(tmp_path, 6) == checks.Violations(missing=2, repeated=2)


@pytest.mark.kafka
@pytest.mark.integrity
def test_kills_after_the_write_and_rebalances_lose_and_repeat_nothing(kafka_bootstrap: str) -> None:
    command = [sys.executable, "-m", "bench.sinks", "--events=12000", "--kills=2", "--rebalances=2", "--rounds=0"]
    environment = {**os.environ, "SIXFOLD_TEST_KAFKA": kafka_bootstrap}
    output = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    results = json.loads(output.splitlines()[-1])
    assert (results["missing"], results["repeated"], results["kills_after_write"]) == (0, 0, 1)
    assert min(results["parquet_redelivered"], results["inbox_redelivered"]) > 0
