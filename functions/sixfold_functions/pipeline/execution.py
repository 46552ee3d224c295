"""Decides what follows from each event of a pipeline, with a transition table. Does no I/O.

One execution of a pipeline runs at a time. Others wait, at most one per branch: a newer push replaces the waiting one,
which becomes Superseded. This is CodePipeline's SUPERSEDED mode, with the whole pipeline as one stage. Repeated and
unexpected events change nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import cast

import msgspec

from sixfold_events import Event
from sixfold_events.types.deploy import DeploymentRequested, DeploymentStopRequested
from sixfold_events.types.pipeline import (
    ActionFailed,
    ActionStarted,
    ActionSucceeded,
    BuildRequested,
    PipelineFailed,
    PipelineQueued,
    PipelineRetryRequested,
    PipelineStarted,
    PipelineSucceeded,
    PipelineSuperseded,
    PipelineTriggered,
    StageStarted,
    StageSucceeded,
)
from sixfold_functions.pipeline.model import Build, Definition, Deploy, Execution, ExecutionQueue, Stage, State, Status

Decision = tuple[State, list[Event]]
Step = Callable[[State, Execution, Event, int], Decision]
Input = PipelineTriggered | PipelineRetryRequested | ActionSucceeded | ActionFailed
DAY_S = 24 * 3600
ACTION_S_MAX: Mapping[str, int] = {"Build": 2 * DAY_S, "Deploy": 5 * DAY_S}
"""Time limit of an action by category, in seconds. It applies if no process runs the action, or if its result was lost.

CodePipeline allows five days for a deployment. A build's own limit is eight hours, but it may wait for other builds.
"""
CREATOR = "pipeline:"
"""Prefix of the `creator` of a deployment that a pipeline requests. The execution's id follows."""


def decide(state: State, event: Input, now_ms: int) -> Decision:
    """Returns the state after `event` and the events to publish.

    `state` must contain the existing executions that `rows_of` lists.
    """
    current = state.executions.get(event.execution)
    if isinstance(event, PipelineTriggered):
        return (state, []) if current else _admit(state, event, now_ms)
    step = TRANSITIONS.get((current.status, type(event))) if current else None
    if current is None or step is None or not _is_current(current, event):
        return state, []
    return step(state, current, event, now_ms)


def rows_of(lane: ExecutionQueue, event: Input) -> list[str]:
    """Returns the ids of the executions that a decision on `event` may need."""
    return list(dict.fromkeys([event.execution, *([lane.running] if lane.running else []), *lane.waiting]))


def timeout_of(started: ActionStarted) -> ActionFailed:
    """Returns the event that fails the action if it has not ended by the event's `at_ms`."""
    limit_s = ACTION_S_MAX[started.category]
    return ActionFailed(
        pipeline=started.pipeline,
        execution=started.execution,
        action_execution=started.action_execution,
        reason=f"{started.action} ({started.category}) did not end within {limit_s // DAY_S} days; check with "
        "`sixfold status` that the functions and agents are running",
        log_tail="",
        at_ms=started.at_ms + limit_s * 1000,
        abandoned=True,
    )


def _is_current(current: Execution, event: Input) -> bool:
    """Returns whether the event is about the current attempt of the current action."""
    named = event.failed if isinstance(event, PipelineRetryRequested) else getattr(event, "action_execution", "")
    return named == current.action_execution


def _admit(state: State, event: PipelineTriggered, now_ms: int) -> Decision:
    definition = None if event.problem else msgspec.json.decode(event.definition, type=Definition)
    new = Execution(
        pipeline=event.pipeline,
        execution=event.execution,
        repository=event.repository,
        ref=event.ref,
        commit=event.commit,
        pusher=event.pusher,
        definition=definition,
        status=Status.WAITING if definition else Status.FAILED,
    )
    if definition is None:
        failed = PipelineFailed(
            pipeline=new.pipeline, execution=new.execution, stage="", action="", reason=event.problem, at_ms=now_ms
        )
        return _with(state, new), [failed]
    if not state.lane.running:
        return _begin(_with(state, new), new, now_ms)
    queued = PipelineQueued(pipeline=new.pipeline, execution=new.execution, behind=state.lane.running, at_ms=now_ms)
    out: list[Event] = [queued]
    waiting = list(state.lane.waiting)
    for name in state.lane.waiting:
        older = state.executions[name]
        if older.ref == new.ref:
            waiting.remove(name)
            state = _with(state, msgspec.structs.replace(older, status=Status.SUPERSEDED))
            out.append(PipelineSuperseded(pipeline=older.pipeline, execution=name, by=new.execution, at_ms=now_ms))
    return _with(state, new, ExecutionQueue(running=state.lane.running, waiting=[*waiting, new.execution])), out


def _succeed(state: State, current: Execution, event: Event, now_ms: int) -> Decision:
    stages, artifact = _stages(current), cast("ActionSucceeded", event).artifact or current.artifact
    stage = stages[current.stage]
    if current.action + 1 < len(stage.actions):
        onward = msgspec.structs.replace(current, action=current.action + 1, artifact=artifact)
        return _with(state, onward), _start_action(onward, now_ms)
    done = StageSucceeded(pipeline=current.pipeline, execution=current.execution, stage=stage.name, at_ms=now_ms)
    if current.stage + 1 < len(stages):
        onward = msgspec.structs.replace(current, stage=current.stage + 1, action=0, artifact=artifact)
        return _with(state, onward), [done, *_start_stage(onward, now_ms)]
    ended = msgspec.structs.replace(current, status=Status.SUCCEEDED, artifact=artifact)
    succeeded = PipelineSucceeded(pipeline=current.pipeline, execution=current.execution, at_ms=now_ms)
    state, out = _next(_with(state, ended), now_ms)
    return state, [done, succeeded, *out]


def _fail(state: State, current: Execution, event: Event, now_ms: int) -> Decision:
    failure, stage = cast("ActionFailed", event), _stages(current)[current.stage]
    action = stage.actions[current.action]
    out: list[Event] = [
        PipelineFailed(
            pipeline=current.pipeline,
            execution=current.execution,
            stage=stage.name,
            action=action.name,
            reason=failure.reason,
            at_ms=now_ms,
        )
    ]
    if failure.abandoned and isinstance(action, Deploy):
        why = f"{current.execution}: {failure.reason}"
        out.append(
            DeploymentStopRequested(
                application=action.application, group=action.group, deployment_id=current.action_execution, reason=why
            )
        )
    state, following = _next(_with(state, msgspec.structs.replace(current, status=Status.FAILED)), now_ms)
    return state, [*out, *following]


def _retry(state: State, current: Execution, event: Event, now_ms: int) -> Decision:
    del event
    if current.definition is None:
        return state, []
    again = msgspec.structs.replace(current, status=Status.WAITING, attempt=current.attempt + 1)
    if not state.lane.running:
        return _begin(_with(state, again), again, now_ms)
    # Put it at the end and replace no other execution: it may be older than the waiting ones.
    lane = ExecutionQueue(running=state.lane.running, waiting=[*state.lane.waiting, again.execution])
    queued = PipelineQueued(pipeline=again.pipeline, execution=again.execution, behind=lane.running, at_ms=now_ms)
    return _with(state, again, lane), [queued]


TRANSITIONS: dict[tuple[Status, type[Event]], Step] = {
    (Status.RUNNING, ActionSucceeded): _succeed,
    (Status.RUNNING, ActionFailed): _fail,
    (Status.FAILED, PipelineRetryRequested): _retry,
}
"""Transitions by (status, event type). Other pairs change nothing.

`PipelineTriggered` creates an execution: Failed if its definition is invalid, Waiting if another execution of the
pipeline is running, otherwise InProgress.
"""


def _next(state: State, now_ms: int) -> Decision:
    """Starts the first waiting execution after the running one has ended."""
    if not state.lane.waiting:
        return msgspec.structs.replace(state, lane=ExecutionQueue()), []
    name, *rest = state.lane.waiting
    state = msgspec.structs.replace(state, lane=ExecutionQueue(waiting=rest))
    return _begin(state, state.executions[name], now_ms)


def _begin(state: State, waiting: Execution, now_ms: int) -> Decision:
    runs = msgspec.structs.replace(waiting, status=Status.RUNNING)
    lane = ExecutionQueue(
        running=runs.execution, waiting=[name for name in state.lane.waiting if name != runs.execution]
    )
    started = PipelineStarted(pipeline=runs.pipeline, execution=runs.execution, at_ms=now_ms)
    return _with(state, runs, lane), [started, *_start_stage(runs, now_ms)]


def _start_stage(runs: Execution, now_ms: int) -> list[Event]:
    name = _stages(runs)[runs.stage].name
    started = StageStarted(pipeline=runs.pipeline, execution=runs.execution, stage=name, at_ms=now_ms)
    return [started, *_start_action(runs, now_ms)]


def _start_action(runs: Execution, now_ms: int) -> list[Event]:
    stage = _stages(runs)[runs.stage]
    action = stage.actions[runs.action]
    started = ActionStarted(
        pipeline=runs.pipeline,
        execution=runs.execution,
        stage=stage.name,
        action=action.name,
        category=type(action).__name__,
        action_execution=runs.action_execution,
        at_ms=now_ms,
    )
    if isinstance(action, Build):
        return [started, _build(runs, stage, action)]
    deploy = DeploymentRequested(
        deployment_id=runs.action_execution,
        application=action.application,
        group=action.group,
        revision=runs.commit,
        artifact=runs.artifact,
        appspec=action.appspec,
        config=action.config,
        ignore_application_stop_failures=action.ignore_application_stop_failures,
        creator=f"{CREATOR}{runs.execution}",
    )
    return [started, deploy]


def _build(runs: Execution, stage: Stage, action: Build) -> BuildRequested:
    return BuildRequested(
        pipeline=runs.pipeline,
        execution=runs.execution,
        stage=stage.name,
        action=action.name,
        action_execution=runs.action_execution,
        repository=runs.repository,
        ref=runs.ref,
        commit=runs.commit,
        by_operator=runs.is_operators,
        commands=action.commands,
        timeout_s=action.timeout_s,
        artifact_base=action.artifact.base_directory if action.artifact else "",
        artifact_files=action.artifact.files if action.artifact else [],
    )


def _stages(execution: Execution) -> list[Stage]:
    assert execution.definition is not None, f"{execution.execution} has no definition, so it cannot run"
    return execution.definition.stages


def _with(state: State, execution: Execution, lane: ExecutionQueue | None = None) -> State:
    return State(
        lane=state.lane if lane is None else lane,
        executions={**state.executions, execution.execution: execution},
    )
