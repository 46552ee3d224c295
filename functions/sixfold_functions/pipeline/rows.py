"""Stores pipelines and their executions in the table of the function `pipeline.advance`."""

from __future__ import annotations

import json
from typing import Any

import msgspec

from sixfold import Context, clock
from sixfold_events.types.pipeline import (
    PipelineDefined,
    PipelineStatusChanged,
)
from sixfold_functions.pipeline import catalog, requests
from sixfold_functions.pipeline.execution import PipelineStateMachine
from sixfold_functions.pipeline.model import Declaration, Execution, Pipeline

EXECUTIONS_MAX = 1000
"""Number of executions that a pipeline keeps.

An older one is also kept if it was the last to enter a stage or to succeed in it.
"""


def _find_ids_in_use(pipeline: Pipeline) -> set[str]:
    """Returns the ids of the executions that must not be deleted, even if they are old."""
    return {*pipeline.active, *pipeline.latest.values(), *pipeline.succeeded.values()}


class PipelineRows:
    """Loads and stores the state of one pipeline, as JSON rows in the table `state`.

    Keys: `<pipeline>` for its state, `<pipeline>/<id>` for an execution, `<pipeline>#<number>` for the id of an
    execution, and `<pipeline>#` for the declaration.
    """

    def __init__(self, ctx: Context, name: str) -> None:
        self._ctx = ctx
        self._table = ctx.table("state")
        self._name = name
        self._loaded: dict[str, str] = {}
        self._before = Pipeline(name=name)

    async def _get(self, key: str, kind: type[Any]) -> Any:
        text = self._loaded[key] = await self._table.get(key, "")
        return msgspec.json.decode(text, type=kind) if text else None

    async def load(self, request: requests.Request) -> PipelineStateMachine:
        name = self._name
        self._before = await self._get(name, Pipeline) or self._before
        loaded = [
            await self._get(f"{name}/{execution_id}", Execution)
            for execution_id in requests.list_executions_to_load(self._before, request)
        ]
        pipeline = msgspec.json.decode(msgspec.json.encode(self._before), type=Pipeline)
        executions = {execution.id: execution for execution in loaded if execution is not None}
        return PipelineStateMachine(
            pipeline, await self._get(f"{name}#", Declaration), executions, clock.now_ms(self._ctx.clock)
        )

    async def store(self, machine: PipelineStateMachine, request: requests.Request) -> None:
        """Stores and publishes the changes that `request` made to a pipeline and its executions.

        The pipeline's row is written last, so a reader that sees this row has already seen the rows of the executions.
        """
        name, before, pipeline = self._name, self._before, machine.pipeline
        if pipeline.defined != before.defined:
            self._define(machine, request)
        changes = {
            f"{name}/{execution.id}": msgspec.json.encode(execution).decode()
            for execution in machine.executions.values()
        }
        for current in machine.executions.values():
            if current.number > before.executions:
                self._table.put(f"{name}#{current.number}", current.id)
        if machine.declaration is None:
            expired_numbers = range(max(1, before.executions - EXECUTIONS_MAX + 1), before.executions + 1)
            changes = dict.fromkeys(
                [*changes, *(f"{name}/{execution_id}" for execution_id in before.latest.values())], ""
            )
        else:
            expired_numbers = range(
                max(1, before.executions - EXECUTIONS_MAX + 1), pipeline.executions - EXECUTIONS_MAX + 1
            )
        retained_ids = _find_ids_in_use(pipeline)
        for execution in sorted(
            _find_ids_in_use(before) - retained_ids
        ):  # it may have become too old while it was in use
            row = await self._get(f"{name}/{execution}", Execution)
            if row is not None and row.number <= max(before.executions, pipeline.executions) - EXECUTIONS_MAX:
                changes[f"{name}/{execution}"] = ""
        for number in expired_numbers:
            if (execution := await self._table.get(f"{name}#{number}", "")) not in retained_ids:
                changes[f"{name}/{execution}"] = ""
            self._table.delete(f"{name}#{number}")
        changes = {key: text for key, text in changes.items() if text != self._loaded.get(key)}
        if changes or pipeline != before:
            pipeline.sequence += 1
            changes[name] = msgspec.json.encode(pipeline).decode()
        for key, text in changes.items():
            self._put(key, text)
            self._ctx.emit(PipelineStatusChanged(entry=key, document=text))

    def _put(self, key: str, text: str) -> None:
        if text:
            self._table.put(key, text)
        else:
            self._table.delete(key)

    def _define(self, machine: PipelineStateMachine, request: requests.Request) -> None:
        declaration, pipeline = machine.declaration, machine.pipeline
        self._put(f"{self._name}#", msgspec.json.encode(declaration).decode() if declaration else "")
        if declaration is None:
            self._ctx.emit(catalog.STORE.to_event(catalog.PIPELINES.delete(self._name)))
            return
        # The API's declaration has fields that `Declaration` lacks, and GetPipeline returns them.
        api_declaration = json.loads(request.declaration) if isinstance(request, PipelineDefined) else None
        entry = catalog.PipelineEntry(
            declaration={**(api_declaration or msgspec.to_builtins(declaration)), "version": declaration.version},
            in_file=pipeline.in_file,
            created_s=pipeline.created_at_ms / 1000,
            updated_s=machine.now_ms / 1000,
            defined=pipeline.defined,
        )
        self._ctx.emit(catalog.STORE.to_event(catalog.PIPELINES.put(self._name, entry)))
