"""Checks that new code reads the rows of its tables, and that the live version reads the rows that it would write."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, cast

from sixfold import clock as clocks
from sixfold import row_codec
from sixfold.functions import AnyFunction
from sixfold.process import Process
from sixfold.release.checks.positions import add_position, locate_function
from sixfold.release.checks.protocol import Manifest
from sixfold.state import rows
from sixfold.workflows.functions import WorkflowFunction
from sixfold_events import Event, EventDefinitionError, avro, compatibility
from sixfold_events.event import EventMeta

ROWS_MAX = 1000
"""How many rows of each partition of a table are decoded."""


def _iter_typed_tables(functions: Sequence[AnyFunction]) -> Iterator[tuple[AnyFunction, str, Any]]:
    for function in functions:
        windows = {spec.name for spec in function.windows}
        for table, row_type in function.table_types.items():
            if table not in windows and row_type is not Any and not isinstance(function, WorkflowFunction):
                yield function, table, row_type


def describe(functions: Sequence[AnyFunction]) -> dict[str, Any]:
    """Returns `Manifest.tables`."""
    schemas = {}
    for function, table, row_type in _iter_typed_tables(functions):
        with contextlib.suppress(EventDefinitionError):  # Avro has fewer types than tables
            wrapper = EventMeta("Row", (Event,), {"__module__": __name__, "__annotations__": {"row": row_type}})
            schemas[f"{function.name}/{table}"] = avro.build_schema(cast("type[Event]", wrapper))
    return schemas


async def find_problems(process: Process, functions: Sequence[AnyFunction], new: Manifest, live: Manifest) -> list[str]:
    """Returns the problems of the tables that have a declared type."""
    problems = []
    for function, table, row_type in _iter_typed_tables(functions):
        name = f"{function.name}/{table}"
        reasons = list(_compare(new.tables[name], live.tables[name])) if name in new.tables.keys() & live.tables else []
        reasons = reasons or await _decode_rows(process, function, table, row_type)
        position = locate_function(function)
        problems += [add_position(f"table {table!r} of {function.name}: {reason}", position) for reason in reasons]
    return problems


def _compare(new: Any, live: Any) -> Iterator[str]:
    for reading, writing, text in (
        (new, live, "the new code cannot read the rows of the live version"),
        (live, new, "the live version cannot read the new rows, so a rollback would fail"),
    ):
        if reasons := compatibility.explain_incompatibilities(reading, writing, as_json=True):
            advice = "give new fields a default and keep the old ones, or use a table with another name"
            yield f"{text}: {', and '.join(reasons)}; {advice}"


async def _decode_rows(process: Process, function: AnyFunction, table: str, row_type: Any) -> list[str]:
    bus, codec = process.require_bus(), row_codec.get_codec(row_type)
    for partition in range(await bus.count_table_partitions(function.name, table)):
        stored = await bus.read_rows(function.name, table, partition, end=rows.INDEX_START, limit=ROWS_MAX)
        for _, data in rows.list_visible(stored, clocks.now_ms(process.clock)):
            try:
                codec.decode(data)
            except row_codec.RowTypeError as error:
                return [str(error)]
    return []
