"""Sends requests to pipelines, and reads the state of their executions."""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

from sixfold.client import async_client
from sixfold.concurrency.waits import Wait
from sixfold.errors import SixfoldError, UsageError
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.types.pipeline import (
    ActionReported,
    PipelineDefined,
    PipelineReplied,
    PipelineSignalled,
    PipelineStatusChanged,
    PipelineTriggered,
)
from sixfold_events.unique_ids import NO_PIPELINE, PipelineId
from sixfold_functions.pipeline import catalog, topics
from sixfold_functions.pipeline.model import SKIPPED, SUCCEEDED, Execution, Pipeline, StageRun
from sixfold_functions.pipeline.names import NameIndex

REPLY_TIMEOUT_S = 30.0
"""How long `send` waits for the pipeline functions."""
_POLL_INTERVAL_S = 0.01
_DELETED_IDS_MAX = 10_000


class RejectedError(UsageError):
    """A request does not fit the state of its pipeline. `code` is CodePipeline's error code."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class ReplyTimeoutError(SixfoldError):
    """The pipeline functions did not reply in time. They carry out the request when they run again."""


class _Numbered(msgspec.Struct):
    number: int


class _StoredExecution(NamedTuple):
    number: int
    document: str
    """JSON needs a tenth of the memory of objects, and most executions are never read."""


class History:
    """The current state of all pipelines and of their recent executions."""

    def __init__(self) -> None:
        self._pipelines: dict[PipelineId, Pipeline] = {}
        self._names = NameIndex()
        self._executions: dict[PipelineId, dict[str, _StoredExecution]] = {}
        """By pipeline and id."""
        self.deleted_ids: dict[str, None] = {}
        """The ids of recently deleted executions, oldest first."""

    def apply(self, event: Event) -> None:
        """Stores the state in an event of the topic `pipeline.status`."""
        if not isinstance(event, PipelineStatusChanged):
            return
        key, _, execution = event.entry.partition("/")
        pipeline_id = PipelineId(key)
        if not execution:
            pipeline = self._pipelines[pipeline_id] = msgspec.json.decode(event.document, type=Pipeline)
            self._names.update(pipeline_id, pipeline.name if pipeline.defined else "")
        elif event.document:
            number = msgspec.json.decode(event.document, type=_Numbered).number
            self._executions.setdefault(pipeline_id, {})[execution] = _StoredExecution(number, event.document)
            self.deleted_ids.pop(execution, None)
        else:
            self.delete(event.entry)

    def delete(self, entry: str) -> None:
        """Forgets the execution for which the topic has a tombstone."""
        key, _, execution = entry.partition("/")
        self._executions.get(PipelineId(key), {}).pop(execution, None)
        self.deleted_ids[execution] = None
        if len(self.deleted_ids) > _DELETED_IDS_MAX:
            del self.deleted_ids[next(iter(self.deleted_ids))]

    def iter_ids(self) -> Iterator[str]:
        """Yields the ids of all executions, without decoding them."""
        for documents in self._executions.values():
            yield from documents

    def list_pipelines(self) -> list[Pipeline]:
        """Returns the pipelines that exist and have their name, sorted by name."""
        named = [pipeline for pipeline in self._pipelines.values() if self._names.get_id(pipeline.name) == pipeline.id]
        return sorted(named, key=lambda pipeline: pipeline.name)

    def pipeline(self, name: str) -> Pipeline:
        """Returns the state of the pipeline `name`. If no such pipeline exists, returns an empty state."""
        return self._pipelines.get(self._names.get_id(name)) or Pipeline(id=NO_PIPELINE, name=name)

    def get_by_id(self, pipeline_id: PipelineId) -> Pipeline:
        """Returns the state of a pipeline, also after its deletion. For an unknown id, returns an empty state."""
        return self._pipelines.get(pipeline_id) or Pipeline(id=pipeline_id, name="")

    def find_pipeline_id(self, execution: str) -> PipelineId:
        """Returns the id of the pipeline that has an execution; empty if none has."""
        return next((key for key, documents in self._executions.items() if execution in documents), NO_PIPELINE)

    def find_execution(self, pipeline_id: PipelineId, execution: str) -> Execution | None:
        """Returns an execution, or None."""
        stored = self._executions.get(pipeline_id, {}).get(execution)
        return None if stored is None else self._decode(stored.document)

    def executions(self, pipeline: str) -> list[Execution]:
        """Returns the executions of the pipeline with this name, newest first."""
        return list(self.iter_executions(pipeline))

    def iter_executions(self, pipeline: str, *, is_skipped: Callable[[int], bool] | None = None) -> Iterator[Execution]:
        """Like `executions`, but decodes each one only when it is needed. Starts after the numbers that are skipped."""
        stored = self._executions.get(self._names.get_id(pipeline), {}).values()
        for number, document in sorted(stored, key=operator.itemgetter(0), reverse=True):
            if not (is_skipped and is_skipped(number)):
                yield self._decode(document)

    def _decode(self, document: str) -> Execution:
        execution = msgspec.json.decode(document, type=Execution)
        execution.pipeline = self.get_by_id(execution.pipeline_id).name or execution.pipeline
        return execution

    def rollback_filter(self, pipeline: str, stage: str) -> Callable[[Execution], bool]:
        """Returns a test for the executions to which a rollback of `stage` can go. The newest one is the usual target.

        They succeeded in the stage before the execution that last ran it, and are of the same branch.
        """

        def get_stage_status(execution: Execution) -> str:
            return execution.stages.get(stage, StageRun(status=SKIPPED)).status

        state = self.pipeline(pipeline)
        latest = self.find_execution(state.id, state.latest.get(stage, ""))
        if latest and get_stage_status(latest) == SKIPPED:
            executions = self.iter_executions(pipeline)
            latest = next((execution for execution in executions if get_stage_status(execution) != SKIPPED), latest)
        while latest and latest.rollback_to:  # a second rollback goes further back
            latest = self.find_execution(state.id, latest.rollback_to)

        def is_target(execution: Execution) -> bool:
            is_earlier = latest is None or (execution.number < latest.number and not execution.rollback_to)
            is_same_series = latest is None or execution.series == latest.series
            return is_earlier and is_same_series and get_stage_status(execution) == SUCCEEDED

        return is_target

    def iter_active(self) -> Iterator[Execution]:
        """Yields each execution that has not ended yet, for all pipelines."""
        for pipeline in list(self._pipelines.values()):
            yield from filter(
                None, (self.find_execution(pipeline.id, execution_id) for execution_id in pipeline.active)
            )

    def search(self, text: str) -> Iterator[Execution]:
        """Yields the executions whose state contains `text`, for example the id of a job or a run."""
        documents = [
            document
            for documents_by_id in self._executions.values()
            for _, document in documents_by_id.values()
            if text in document
        ]
        return map(self._decode, documents)


async def _create_topics(process: Process) -> None:
    await topics.ensure(process.require_bus())


async def read_history(process: Process, *, age_s_max: float = 0.0) -> History:
    """Returns the history of pipeline executions, at most `age_s_max` seconds out of date. Raises BusError."""
    await process.resources.get(_create_topics)  # once per process
    return await process.view("pipeline.status", History, age_s_max=age_s_max)


class _Requests:
    """Holds this process's client for sending requests to pipelines and receiving their replies."""

    def __init__(self, client: async_client.Client, exit_stack: contextlib.AsyncExitStack) -> None:
        self.client = client
        self.close = exit_stack.aclose


async def _open_requests(process: Process) -> _Requests:
    await topics.ensure(process.require_bus())
    exit_stack = contextlib.AsyncExitStack()
    client = async_client.Client(process.require_bus(), process.registry, source="/pipeline", clock=process.clock)
    return _Requests(await exit_stack.enter_async_context(client), exit_stack)


async def send(
    process: Process, request: PipelineDefined | PipelineTriggered | PipelineSignalled | ActionReported
) -> History:
    """Sends a request to a pipeline, and returns the history of executions as soon as it shows the request's effect.

    Also waits until the stored pipeline definition is up to date. Raises RejectedError, or ReplyTimeoutError after
    `REPLY_TIMEOUT_S` (30) seconds.
    """
    deadline_s = process.clock.monotonic() + REPLY_TIMEOUT_S
    outcome = "The request is stored, and is carried out when the pipeline functions run"
    name = (await read_history(process)).get_by_id(request.pipeline).name or request.pipeline
    timeout_error = ReplyTimeoutError(
        f"the request to pipeline {name} is stored, but got no reply within {REPLY_TIMEOUT_S:g} s. It is "
        "carried out when the pipeline functions run; check them with `sixfold status`"
    )
    try:
        with Wait(f"waiting for the reply of pipeline {name}", needs="functions", outcome=outcome):
            reply = await (await process.resources.get(_open_requests)).client.request(
                request, timeout_s=REPLY_TIMEOUT_S
            )
    except async_client.RequestTimeoutError:
        raise timeout_error from None
    assert isinstance(reply, PipelineReplied), f"expected PipelineReplied, found {reply!r}"
    if reply.code:
        raise RejectedError(reply.code, reply.message)
    while process.clock.monotonic() < deadline_s:  # the reply is in another topic, so it may come first
        current_history = await read_history(process)
        state = current_history.get_by_id(request.pipeline)
        entry = (await catalog.read(process))[catalog.PIPELINES].get(request.pipeline)
        defined = entry.defined if entry else 0
        if state.sequence >= reply.sequence and defined == state.defined:
            return current_history
        await process.clock.sleep(_POLL_INTERVAL_S)
    raise timeout_error
