"""Counts the missing and repeated events of each sink, without Sixfold. Events have the numbers from 0."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import duckdb
import sqlalchemy as sa

_COUNT = "SELECT COUNT(*), COUNT(DISTINCT CASE WHEN number BETWEEN 0 AND {last} THEN number END) FROM {source}"


class Violations(NamedTuple):
    missing: int
    repeated: int
    """Rows beyond one for each published event."""


def check_files(directory: Path, event_count: int) -> Violations:
    with duckdb.connect() as database:
        query = _COUNT.format(last=event_count - 1, source="read_parquet(?)")
        ((rows, events),) = database.execute(query, [f"{directory}/*.parquet"]).fetchall()
    return Violations(event_count - events, rows - events)


def check_table(engine: sa.Engine, event_count: int) -> Violations:
    with engine.connect() as connection:
        rows, events = connection.execute(sa.text(_COUNT.format(last=event_count - 1, source="usage"))).one()
    return Violations(event_count - events, rows - events)
