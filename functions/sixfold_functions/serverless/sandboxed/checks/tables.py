"""Checks that new code reads the rows of its tables, and that the live version reads the rows that it would write."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, cast

from sixfold.declaration.functions import AnyFunction
from sixfold.workflows.functions import WorkflowFunction
from sixfold_events import Event, EventDefinitionError
from sixfold_events.classes.event import EventMeta
from sixfold_events.formats import avro, compatibility
from sixfold_functions.serverless.sandboxed.checks.positions import add_position, locate_function
from sixfold_functions.serverless.sandboxed.checks.protocol import Manifest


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
            body = {"__module__": __name__, "__annotations__": {"row": row_type}}
            wrapper = EventMeta("Row", (Event,), body, format="json")  # a row can have names that Avro rejects
            schemas[f"{function.name}/{table}"] = avro.build_schema(cast("type[Event]", wrapper))
    return schemas


def find_problems(functions: Sequence[AnyFunction], new: Manifest, live: Manifest) -> list[str]:
    """Returns the problems of the tables that have a declared type."""
    problems = []
    for function, table, _ in _iter_typed_tables(functions):
        name = f"{function.name}/{table}"
        reasons = list(_compare(new.tables[name], live.tables[name])) if name in new.tables.keys() & live.tables else []
        position = locate_function(function)
        problems += [add_position(f"table {table!r} of {function.name}: {reason}", position) for reason in reasons]
    return problems


def _compare(new: Any, live: Any) -> Iterator[str]:
    for reading, writing, text in (
        (new, live, "the new code cannot read the rows of the live version"),
        (live, new, "the live version cannot read the new rows, so a rollback would fail"),
    ):
        if reasons := compatibility.explain_incompatibilities(reading, writing, as_json=True):
            advice = (
                "give new fields a default and keep the old ones, or use a table with another name, which starts "
                "empty until `sixfold tables import` fills it"
            )
            yield f"{text}: {', and '.join(reasons)}; {advice}"
