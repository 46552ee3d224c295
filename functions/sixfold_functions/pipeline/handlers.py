"""The pipeline functions: they start and advance executions, run builds and track deployments."""

from __future__ import annotations

import asyncio
import datetime
from typing import Any

import msgspec

from sixfold import Context, Retry, clock, function, publisher
from sixfold_events.types.deploy import (
    DeployCatalogChanged,
    DeploymentFinished,
    DeploymentRequested,
    DeploymentStopRequested,
)
from sixfold_events.types.git import NO_COMMIT, GitPushed
from sixfold_events.types.iam import RoleDefined
from sixfold_events.types.pipeline import (
    ActionFailed,
    ActionProgressed,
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
from sixfold_functions.git.client import open_repositories
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import builder, definition, deploy_permission, triggers
from sixfold_functions.pipeline.execution import CREATOR, Input, decide, rows_of, timeout_of
from sixfold_functions.pipeline.model import Execution, ExecutionQueue, State, pipeline_of

BUILD_RETRY = Retry(attempts_max=5, backoff_s=1.0)
AROUND_BUILD_S = 3600.0
"""Extra time for creating the working copy and packing the artifact, in addition to the commands' `timeout_s`."""
BUILD_TIMEOUT_S = definition.TIMEOUT_S_MAX + 2 * AROUND_BUILD_S
"""Time limit of the function `pipeline.build`, longer than any build can take. A build therefore fails with a reason,
and its event does not become a dead letter."""


@function(name="pipeline.source", on=GitPushed, emits=[PipelineTriggered])
async def source(push: GitPushed, ctx: Context) -> None:
    """Reads `pipeline.yaml` in the pushed commit, and requests an execution if it applies to the branch."""
    if push.new == NO_COMMIT or not push.ref.startswith("refs/heads/"):
        return
    repositories = await ctx.resource(open_repositories)
    triggered = await asyncio.to_thread(triggers.of, push, ctx.event_id, repositories, clock.now_ms(ctx.clock))
    if triggered is not None:
        ctx.emit(triggered)


@function(
    name="pipeline.advance",
    on=[PipelineTriggered, PipelineRetryRequested, ActionSucceeded, ActionFailed],
    emits=[
        *(PipelineQueued, PipelineStarted, StageStarted, StageSucceeded),
        *(ActionStarted, PipelineSucceeded, PipelineFailed, PipelineSuperseded),
        *(BuildRequested, DeploymentRequested, DeploymentStopRequested, ActionFailed),
    ],
    reads=[RoleDefined, DeployCatalogChanged],
    tables=["lanes", "executions"],
)
async def advance(event: Input, ctx: Context) -> None:
    """Applies an event to an execution and starts its next action."""
    lanes, executions = ctx.table("lanes"), ctx.table("executions")
    lane = msgspec.convert(await lanes.get(event.pipeline, {}), ExecutionQueue)
    rows = {name: await executions.get(name) for name in rows_of(lane, event)}
    known = {name: msgspec.convert(row, Execution) for name, row in rows.items() if row is not None}
    state, out = decide(State(lane=lane, executions=known), event, clock.now_ms(ctx.clock))
    out = [await _permitted(each, state, ctx) if isinstance(each, DeploymentRequested) else each for each in out]
    if state.lane != lane:
        lanes.put(event.pipeline, state.lane)
    for name, execution in state.executions.items():
        if execution != known.get(name):
            executions.put(name, execution)
    ctx.emit(*out)
    for each in out:
        match each:
            case ActionStarted():
                timeout = timeout_of(each)
                at = datetime.datetime.fromtimestamp(timeout.at_ms / 1000, datetime.UTC)
                ctx.schedule(at, timeout, name=each.execution)
            case PipelineSucceeded() | PipelineFailed():
                ctx.unschedule(each.execution)


async def _permitted(request: DeploymentRequested, state: State, ctx: Context) -> DeploymentRequested | ActionFailed:
    """Returns the request, or the failure of its action if the pipeline may not deploy there."""
    execution = state.executions[request.creator.removeprefix(CREATOR)]
    if deploy_permission.is_free(execution):
        return request
    directory = await (await ctx.resource(iam.open_directory)).current()
    context = await (await ctx.resource(deploy_permission.GroupTags)).context_of(request)
    reason = deploy_permission.refusal(directory, execution, request, context, ctx.clock.now())
    if not reason:
        return request
    return ActionFailed(
        pipeline=execution.pipeline,
        execution=execution.execution,
        action_execution=execution.action_execution,
        reason=reason,
        log_tail="",
        at_ms=clock.now_ms(ctx.clock),
    )


@function(
    name="pipeline.build",
    on=BuildRequested,
    emits=[ActionProgressed, ActionSucceeded, ActionFailed],
    reads=[ActionFailed],
    ordering="none",
    concurrency=2,
    timeout_s=BUILD_TIMEOUT_S,
    retry=BUILD_RETRY,
)
async def build(request: BuildRequested, ctx: Context) -> None:
    """Runs the commands of a build and stores its artifact. Stops if the action is marked as failed."""
    ids: dict[str, Any] = {
        "pipeline": request.pipeline,
        "execution": request.execution,
        "action_execution": request.action_execution,
    }

    async def progress(step: int, steps: int, text: str) -> None:
        # Publish immediately, not when the handler returns, because users follow the progress.
        event = ActionProgressed(**ids, step=step, steps=steps, text=text[:200], at_ms=clock.now_ms(ctx.clock))
        record = publisher.record_of(
            event,
            source="/functions/pipeline.build",
            clock=ctx.clock,
            event_id=f"{request.action_execution}.progress.{step}",
            correlation_id=ctx.attributes.correlation_id,
        )
        await ctx.process.require_bus().publish([record])

    limit = asyncio.timeout(request.timeout_s + AROUND_BUILD_S)
    try:
        builds = await ctx.resource(builder.open_builder)
        async with limit:
            work = builds.build(request, progress)
            result = await builder.run_until_cancelled(
                ctx.process, request.action_execution, ctx.record.timestamp_ms, work
            )
        if result is None:
            return  # stopped; the ActionFailed event is already published
    except Exception as error:
        if ctx.attempt < BUILD_RETRY.attempts_max and not limit.expired():
            raise
        # This was the last attempt, and the execution must end, so report the error as a failed build.
        said = str(error) or type(error).__name__
        if limit.expired():
            said = f"the build did not end within timeout_s plus {AROUND_BUILD_S:.0f} s"
        result = builder.BuildResult(succeeded=False, reason=f"internal error of the builder: {said}")
    now_ms = clock.now_ms(ctx.clock)
    if result.succeeded:
        ctx.emit(ActionSucceeded(**ids, artifact=result.artifact, summary=result.summary, at_ms=now_ms))
    else:
        ctx.emit(ActionFailed(**ids, reason=result.reason, log_tail=result.log_tail, at_ms=now_ms))


@function(name="pipeline.deployed", on=DeploymentFinished, emits=[ActionSucceeded, ActionFailed])
async def deployed(finished: DeploymentFinished, ctx: Context) -> None:
    """Reports the result of a deployment to the execution that requested it."""
    if not finished.creator.startswith(CREATOR):
        return
    execution = finished.creator.removeprefix(CREATOR)
    ids: dict[str, Any] = {
        "pipeline": pipeline_of(execution),
        "execution": execution,
        "action_execution": finished.deployment_id,
    }
    now_ms = clock.now_ms(ctx.clock)
    if finished.status == "Succeeded":
        summary = f"deployment {finished.deployment_id} to {finished.group}"
        ctx.emit(ActionSucceeded(**ids, artifact="", summary=summary, at_ms=now_ms))
    else:
        reason = f"deployment {finished.deployment_id} to {finished.group} failed: {finished.reason}"
        ctx.emit(ActionFailed(**ids, reason=reason, log_tail="", at_ms=now_ms))
