"""Checks that each function continues where it is: it repeats no event, skips none, and finds its state.

Offsets and rows belong to a function's name. A change that is always wrong is a problem. One that may be intended is
a note in the result of the check.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence

from sixfold.bus.base import EARLIEST, Start
from sixfold.declaration import key_by
from sixfold.declaration.functions import BY_KEY_SUFFIX, TIMERS_TABLE, AnyFunction
from sixfold.process import Process
from sixfold.state import stored_declarations
from sixfold.state.queries import CommittedRows
from sixfold.state.stored_declarations import NAMED_TIMERS, PLAIN_TABLE, Input
from sixfold.worker.takeover import declaration_check, identity_check, truncated_inputs
from sixfold.worker.takeover.declaration_check import format_count
from sixfold_functions.serverless.sandboxed.checks.positions import add_position, locate_function
from sixfold_functions.serverless.sandboxed.checks.protocol import Layout, Manifest, Report


def describe(functions: Sequence[AnyFunction]) -> dict[str, Layout]:
    """Returns `Manifest.functions`."""
    return {
        function.name: Layout(
            inputs=stored_declarations.list_inputs(function), tables=stored_declarations.describe_kinds(function)
        )
        for function in functions
        if not isinstance(function, key_by.KeyByFunction)
    }


async def check(process: Process, functions: Sequence[AnyFunction], new: Manifest, live: Manifest) -> Report:
    """Compares `functions`, which `new` describes, with the live version and with the offsets and rows on the bus."""
    comparison = _Comparison(process, new.functions, live.functions)
    problems = [
        add_position(f"{function.name}: {problem}", locate_function(function))
        for function in functions
        if function.name in new.functions
        async for problem in comparison.find_problems(function)
    ]
    notes = [note async for note in comparison.list_notes(functions)]
    return Report(problems=tuple(problems), detail="; ".join(notes) or "as before")


class _Comparison:
    def __init__(self, process: Process, new: dict[str, Layout], live: dict[str, Layout]) -> None:
        self._process = process
        self._bus = process.require_bus()
        self._new = new
        self._live = live
        self._removed = {name: layout for name, layout in live.items() if name not in new}
        self._warnings: list[str] = []

    async def find_problems(self, function: AnyFunction) -> AsyncIterator[str]:
        """Yields what would stop the function at its start, and what only the live version shows."""
        try:
            await declaration_check.check_key_by(self._process, function)
            warnings = await declaration_check.check_tables(self._process, function)
        except declaration_check.IncompatibleChangeError as error:
            yield str(error).removeprefix(f"{function.name}: ")
            return
        for warning in await truncated_inputs.list_warnings(self._bus, function):
            warnings.append(f"{warning}; {truncated_inputs.ADVICE}")
        self._warnings += [f"warning for {function.name}: {warning}" for warning in warnings]
        live = self._live.get(function.name)
        if live is None:
            problems = [await identity_check.find_rename(self._process, function, self._removed)]
        else:
            problems = [await declaration_check.find_skipped_events(self._bus, function, live.inputs)]
        if not any(problems):
            try:
                for part in key_by.expand([function]):
                    await declaration_check.check_start(self._bus, part)
                    declaration_check.check_parked_keys(
                        self._process, part, await self._bus.committed_metadata(part.name)
                    )
            except declaration_check.IncompatibleChangeError as error:
                problems.append(str(error).removeprefix(f"{function.name}: "))
        for problem in filter(None, problems):
            yield problem

    async def list_notes(self, functions: Sequence[AnyFunction]) -> AsyncIterator[str]:
        """Yields the changes that may be intended. Call `find_problems` first."""
        for warning in self._warnings:
            yield warning
        for name, layout in self._removed.items():
            note = (
                f"removes {name}, which leaves {format_count(await self._count_unread(name, layout.inputs))} unhandled"
            )
            yield note + (
                " and timers that will not fire" if await self._has_rows(name, TIMERS_TABLE, NAMED_TIMERS) else ""
            )
        for function in functions:
            name = function.name
            if name not in self._new:
                continue
            new = self._new[name]
            live = self._live.get(name)
            if live is None:
                count = await self._count_unread(name, new.inputs, function.start)
                yield f"adds {name}, with {format_count(count)} to handle"
                continue
            for item in _subtract(new.inputs, live.inputs):
                count = await self._count_unread(name, [item], function.start)
                yield f"{name} now reads {_format_input(item)}, with {format_count(count)} to handle"
            for item in _subtract(live.inputs, new.inputs):
                count = await self._count_unread(name, [item])
                yield f"{name} no longer reads {_format_input(item)}, and leaves {format_count(count)} unhandled"
            for table, kind in live.tables.items():
                if table not in new.tables and await self._has_rows(name, table, kind):
                    state = "rows stay unused" if kind == PLAIN_TABLE else "open windows will not close"
                    yield f"{name} no longer has {table!r}, whose {state}"

    async def _count_unread(self, name: str, inputs: Sequence[Input], start: Start = EARLIEST) -> int:
        """Counts offsets, so other types in the same topics and the markers of transactions count too."""
        sources = {(declaration_check.get_group(name, item), item.topic): start for item in inputs}
        if any(item.is_copied for item in inputs):
            sources[name, name + BY_KEY_SUFFIX] = EARLIEST
        return sum(
            [await declaration_check.count_unread(self._bus, *source, first) for source, first in sources.items()]
        )

    async def _has_rows(self, name: str, table: str, kind: str) -> bool:
        table_reader = CommittedRows(self._bus, name)
        for number in sorted({partition.partition for partition in await self._bus.committed(name)}):
            if await declaration_check.has_rows(table_reader, table, number, kind):
                return True
        return False


def _subtract(inputs: Iterable[Input], others: Iterable[Input]) -> list[Input]:
    sources = {(item.type, item.topic) for item in others}
    return [item for item in inputs if (item.type, item.topic) not in sources]


def _format_input(item: Input) -> str:
    return item.topic if item.type in ("", item.topic) else f"{item.type} in {item.topic}"
