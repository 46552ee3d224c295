"""Says whom the wrong outputs of a function have reached, and what a repair leaves to do. Free of I/O."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import AnyFunction
from sixfold.operations.repair import output_files
from sixfold.operations.repair.differences import OutputCount
from sixfold.operations.repair.session import Report
from sixfold.workflows.functions import WorkflowFunction
from sixfold_events import Event
from sixfold_events.records import plain

GUIDE = "docs/operations/repair.md#correct-the-consumers"


class Advice(NamedTuple):
    consumers: dict[str, list[str]]
    """By the type of the outputs that differ: the functions and workflows that read it, and those behind them."""
    writers: list[str]
    """The others that write the function's input, which a replay does not correct."""
    next_steps: list[str]


def advise(
    function: AnyFunction,
    report: Report,
    export: Path,
    functions: Sequence[AnyFunction],
    *,
    is_applied: bool,
    is_paused: bool,
) -> Advice:
    """`functions` are all that are known to use the bus."""
    consumers = {count: _find_consumers(function, count, functions) for count in report.output_counts}
    misled = [reader for count, readers in consumers.items() if count.surplus or count.changed for reader in readers]
    steps = list(_list_steps(report, export, misled)) if is_applied else []
    if is_applied and is_paused:
        steps.append(f"Continue the function:\n  sixfold resume {function.name}")
    writers = [writer for writer in functions if any(_is_reader(function, cls) for cls in writer.emits)]
    return Advice(
        consumers={count.name: _list_names(readers) for count, readers in consumers.items()},
        writers=_list_names(writer for writer in writers if writer.name != function.name),
        next_steps=steps,
    )


def _find_consumers(function: AnyFunction, count: OutputCount, functions: Sequence[AnyFunction]) -> list[AnyFunction]:
    """The nearest come first."""
    declared = [cls for cls in function.written_classes if cls.__event__.type == count.type]
    outputs = declared or [plain.get_type(count.topic)]
    consumers: list[AnyFunction] = []
    while outputs:
        cls = outputs.pop(0)
        readers = [reader for reader in functions if reader not in consumers and _is_reader(reader, cls)]
        consumers += readers
        outputs += [emitted for reader in readers for emitted in reader.emits]
    return consumers


def _is_reader(function: AnyFunction, cls: type[Event]) -> bool:
    topic = cls.__event__.topic
    other_topics = [*function.raw_topics, *(viewed.__event__.topic for viewed in function.reads)]
    is_read = function.find_consumed(topic, cls) or topic_patterns.select(other_topics, topic)
    return bool(is_read) and not isinstance(function, key_by.KeyByFunction)


def _list_names(functions: Iterable[AnyFunction]) -> list[str]:
    """A workflow has two functions, and is named once."""
    names = (
        f"the workflow {function.workflow.name}" if isinstance(function, WorkflowFunction) else function.name
        for function in functions
    )
    return list(dict.fromkeys(names))


def _list_steps(report: Report, export: Path, misled: Sequence[AnyFunction]) -> Iterator[str]:
    paths = {
        kind: shlex.quote(str(output_files.get_path(export, kind)))
        for kind in output_files.KINDS
        if any(getattr(count, kind) for count in report.output_counts)
    }
    if missing := paths.pop("missing", None):
        yield f"Send the missing outputs, which the corrected rows may count as sent:\n  sixfold publish --file {missing}"
    if paths:
        owners = {reader.name for reader in misled if isinstance(reader, WorkflowFunction) and reader.is_owner}
        cancellations = "".join(f"\n  sixfold workflows cancel {name} RUN" for name in sorted(owners))
        yield (
            f"Correct the consumers of {' and '.join(paths.values())} once, as in {GUIDE}. Their own repair cannot:\n"
            f"  sixfold publish TYPE --file CORRECTIONS{cancellations}"
        )
    if report.unreproducible_rows or any(count.unreproducible for count in report.output_counts):
        yield "Check the rows and outputs that are not reproducible. --json lists them."
    if report.dead_letters:
        yield f"Redrive the dead letters that still wait:\n  sixfold dlq redrive {report.function} --all"
