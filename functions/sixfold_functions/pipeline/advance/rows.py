"""Stores pipelines and their executions in the table of the function `pipeline.advance`."""

from __future__ import annotations

import json

import msgspec

from sixfold import Context
from sixfold.machine import clock
from sixfold_events import Tombstone
from sixfold_events.types.pipeline import (
    PipelineDefined,
    PipelineStatusChanged,
)
from sixfold_events.unique_ids import PipelineId
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.advance import requests
from sixfold_functions.pipeline.advance.execution import PipelineStateMachine
from sixfold_functions.pipeline.model import Declaration, Execution, Pipeline

TABLE = "state"


def _find_ids_in_use(pipeline: Pipeline) -> set[str]:
    """Returns the ids of the executions that must not be deleted, even if they are old."""
    return {*pipeline.active, *pipeline.latest.values(), *pipeline.succeeded.values()}


class PipelineRows:
    """Loads and stores the state of one pipeline, in the table `state`.

    Keys: `<pipeline>`, which is its id, for its state,
    `<pipeline>/declaration`, `<pipeline>/executions/<id>`, and
    `<pipeline>/numbers/<number>` for the id of an execution. One table is enough for a commit without a transaction.
    """

    def __init__(self, ctx: Context, pipeline_id: PipelineId) -> None:
        self._ctx = ctx
        self._pipelines = ctx.table(TABLE, Pipeline)
        self._declarations = ctx.table(TABLE, Declaration)
        self._executions = ctx.table(TABLE, Execution)
        self._ids = ctx.table(TABLE, str)
        self._key = pipeline_id

    async def load(self, request: requests.Request) -> PipelineStateMachine:
        pipeline = await self._get_pipeline()
        executions = {}
        for execution_id in requests.list_executions_to_load(pipeline, request):
            if (execution := await self._get_execution(execution_id)) is not None:
                executions[execution.id] = execution
        declaration = await self._declarations.get(f"{self._key}/declaration")
        return PipelineStateMachine(pipeline, declaration, executions, clock.now_ms(self._ctx.clock))

    async def store(self, machine: PipelineStateMachine, request: requests.Request) -> None:
        """Stores and publishes the changes that `request` made to a pipeline and its executions.

        The pipeline is published last, so a reader that sees it has already seen the executions.
        """
        before = await self._get_pipeline()
        pipeline = machine.pipeline
        if not (before.defined or pipeline.defined):
            return
        if pipeline.defined != before.defined:
            self._define(machine, request)
        changes: dict[str, Execution | None] = {}
        for execution in machine.executions.values():
            if execution.number > before.executions:
                self._ids.put(f"{self._key}/numbers/{execution.number}", execution.id)
            if execution != await self._get_execution(execution.id):
                changes[execution.id] = execution
        for execution_id in await self._remove_old_executions(machine, before):
            changes[execution_id] = None
        for execution_id, changed in changes.items():
            self._store_execution(execution_id, changed)
        if changes or pipeline != before:
            pipeline.sequence += 1
            self._pipelines.put(self._key, pipeline)
            self._ctx.emit(PipelineStatusChanged(entry=self._key, document=msgspec.json.encode(pipeline).decode()))

    async def _get_pipeline(self) -> Pipeline:
        return await self._pipelines.get(self._key) or Pipeline(id=self._key, name=self._key)

    async def _get_execution(self, execution_id: str) -> Execution | None:
        return await self._executions.get(f"{self._key}/executions/{execution_id}")

    def _store_execution(self, execution_id: str, execution: Execution | None) -> None:
        """Stores and publishes an execution. None deletes it."""
        key = f"{self._key}/executions/{execution_id}"
        entry = f"{self._key}/{execution_id}"
        if execution is None:
            self._executions.delete(key)
            self._ctx.emit(Tombstone(PipelineStatusChanged, entry))
        else:
            self._executions.put(key, execution)
            self._ctx.emit(PipelineStatusChanged(entry=entry, document=msgspec.json.encode(execution).decode()))

    async def _remove_old_executions(self, machine: PipelineStateMachine, before: Pipeline) -> list[str]:
        """Deletes the numbers of executions that are no longer kept. Returns the ids of the executions to delete."""
        pipeline = machine.pipeline
        if machine.declaration is None:
            last_number = before.executions
            old_ids = [*machine.executions, *before.latest.values()]
        else:
            last_number = pipeline.expired = max(before.expired, pipeline.executions - pipeline.retention)
            old_ids = []
        retained_ids = _find_ids_in_use(pipeline)
        for execution_id in sorted(_find_ids_in_use(before) - retained_ids):
            execution = await self._get_execution(execution_id)  # it may have become too old while it was in use
            if execution is not None and execution.number <= last_number:
                old_ids.append(execution_id)
        for number in range(before.expired + 1, last_number + 1):
            key = f"{self._key}/numbers/{number}"
            expired_id = await self._ids.get(key)
            if expired_id is not None and expired_id not in retained_ids:
                old_ids.append(expired_id)
            self._ids.delete(key)
        return old_ids

    def _define(self, machine: PipelineStateMachine, request: requests.Request) -> None:
        declaration = machine.declaration
        pipeline = machine.pipeline
        if declaration is None:
            self._declarations.delete(f"{self._key}/declaration")
            self._ctx.emit(catalog.STORE.to_event(catalog.PIPELINES.delete(self._key)))
            if self._key != pipeline.name:  # the API deletes tags itself, but not after the deletion of a repository
                self._ctx.emit(catalog.STORE.to_event(catalog.TAGS.delete(self._key)))
            return
        self._declarations.put(f"{self._key}/declaration", declaration)
        # The API's declaration has fields that `Declaration` lacks, and GetPipeline returns them.
        api_declaration = (
            json.loads(request.declaration) if isinstance(request, PipelineDefined) and request.declaration else None
        )
        entry = catalog.PipelineEntry(
            declaration={**(api_declaration or msgspec.to_builtins(declaration)), "version": declaration.version},
            in_file=pipeline.in_file,
            created_s=pipeline.created_at_ms / 1000,
            updated_s=machine.now_ms / 1000,
            defined=pipeline.defined,
        )
        self._ctx.emit(catalog.STORE.to_event(catalog.PIPELINES.put(self._key, entry)))
