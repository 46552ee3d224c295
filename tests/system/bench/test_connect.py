"""Example 12 with real PostgreSQL, Debezium and a JDBC sink. `make bench NAME=connect` runs all formats."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.conftest import missing

from sixfold_functions.shared.programs import debian


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("java")
async def test_table_of_sink_equals_query_after_crash_of_workers(tmp_path: Path) -> None:
    # These need psycopg, which the quick tests do not install.
    from bench.connect import checks
    from bench.connect.pipeline import create

    try:
        async with create(tmp_path, "connect-json", worker_count=1) as pipeline:
            await checks.start(pipeline)
            assert await checks.check_crashes(pipeline, 500, ["workers"], seed=1) == checks.Violations()
            assert len(pipeline.read_rows("totals")) > 10
    except debian.PackageError as error:
        missing(str(error))
