"""Functions as data, so that `sixfold rewind` can plan without importing their code."""

from __future__ import annotations

import datetime
import types
from collections.abc import Iterable, Sequence
from typing import Any, Literal, cast

import msgspec

from sixfold.bus.base import Start
from sixfold.declaration import key_by, schedule
from sixfold.declaration.functions import ALL, AnyFunction, Delivery, Function, Ordering, Retry
from sixfold.declaration.window_specs import Tumbling
from sixfold.workflows.functions import WorkflowFunction
from sixfold_events import Event
from sixfold_events.records import plain


class StoredFunction(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a function's declaration that decide which topics and tables it has."""

    name: str
    on: tuple[tuple[str, str], ...]
    """The name and the topic of each event type, as in `emits` and `key_by`."""
    emits: tuple[tuple[str, str], ...]
    key_by: tuple[tuple[str, str], ...]
    raw_topics: tuple[str, ...]
    topic_patterns: tuple[str, ...]
    ordering: Ordering
    delivery: Delivery
    retry_mode: Literal["topic", "in_place"]
    start: Start
    tables: tuple[str, ...]
    windows: tuple[str, ...]
    has_schedule: bool
    on_failure: str | None
    workflow: str
    """The name of its workflow; empty if it has none."""
    row_types: tuple[tuple[str, str], ...] = ()
    """Those of `on` that have `rows=True`."""
    plain_types: tuple[tuple[str, str], ...] = ()
    """Those of `on` and `emits` that are topics of plain records."""


def describe(functions: Iterable[AnyFunction]) -> tuple[StoredFunction, ...]:
    """Returns `functions` as data, except each `NAME.key-by`, which follows from NAME."""
    return tuple(
        StoredFunction(
            name=function.name,
            on=_describe_types(function.on),
            emits=_describe_types(function.emits),
            key_by=_describe_types(function.key_by),
            row_types=_describe_types(function.row_classes),
            plain_types=_describe_types(filter(plain.is_plain, (*function.on, *function.emits))),
            raw_topics=function.raw_topics,
            topic_patterns=function.topic_patterns,
            ordering=function.ordering,
            delivery=function.delivery,
            retry_mode=function.retry.mode,
            start=function.start,
            tables=function.tables,
            windows=tuple(spec.name for spec in function.windows),
            has_schedule=function.every is not None,
            on_failure=function.on_failure,
            workflow=function.workflow.name if isinstance(function, WorkflowFunction) else "",
        )
        for function in functions
        if not isinstance(function, key_by.KeyByFunction)
    )


def _describe_types(classes: Iterable[Any]) -> tuple[tuple[str, str], ...]:
    return tuple((cls.__event__.type, cls.__event__.topic) for cls in classes)


def rebuild(stored_functions: Sequence[StoredFunction]) -> tuple[AnyFunction, ...]:
    """Returns placeholders with the topics and tables of an application's functions. They cannot run."""
    names = {name for stored in stored_functions for name in (*stored.on, *stored.emits, *stored.key_by)}
    classes: dict[tuple[str, str], type[Event]] = {
        name: types.new_class("Stored", (Event,), {"type": name[0], "topic": name[1]}) for name in names
    }
    for name in names & {name for stored in stored_functions for name in stored.row_types}:
        classes[name].__event__ = classes[name].__event__._replace(rows=True)
    return key_by.expand(_rebuild(stored, classes) for stored in stored_functions)


def _rebuild(stored: StoredFunction, classes: dict[tuple[str, str], type[Event]]) -> AnyFunction:
    classes = classes | {(name, topic): plain.get_type(topic, (Any,)) for name, topic in stored.plain_types}
    options: dict[str, Any] = {
        "name": stored.name,
        "handler": _ignore,
        "on": tuple(classes[name] for name in stored.on),
        "emits": tuple(classes[name] for name in stored.emits),
        "key_by": {classes[name]: ALL for name in stored.key_by},
        "raw_topics": stored.raw_topics,
        "topic_patterns": stored.topic_patterns,
        "ordering": stored.ordering,
        "delivery": stored.delivery,
        "retry": Retry(mode=stored.retry_mode, on_failure=stored.on_failure),
        "start": stored.start,
        "tables": stored.tables,
        "windows": tuple(Tumbling(name=name, size_s=1, grace_s=0, add=_ignore) for name in stored.windows),
        "every": schedule.parse(datetime.timedelta(days=1)) if stored.has_schedule else None,
    }
    if stored.workflow:
        return WorkflowFunction(workflow=cast("Any", types.SimpleNamespace(name=stored.workflow)), **options)
    return Function(**options)


def _ignore(*arguments: object) -> None:
    pass
