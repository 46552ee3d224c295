"""The functions of pipelines: they start executions, advance them, run their actions, and mirror remote repositories."""

from __future__ import annotations

import datetime

import msgspec

from sixfold import Context, Retry, errors, function
from sixfold_events.types.deploy import (
    DeployCatalogChanged,
    DeploymentFinished,
    DeploymentRequested,
    DeploymentStopRequested,
)
from sixfold_events.types.git import CommitStatusPosted, GitCatalogChanged, GitPushed, PullRequestChanged
from sixfold_events.types.iam import IamCallRecorded, RoleDefined
from sixfold_events.types.pipeline import (
    ActionReported,
    ActionRequested,
    BuildRequested,
    CancellationRequested,
    PipelineCatalogChanged,
    PipelineDefined,
    PipelineProgressed,
    PipelineReplied,
    PipelineSignalled,
    PipelineStatusChanged,
    PipelineTriggered,
    PullRequestBuildRequested,
    RemoteChanged,
)
from sixfold_events.types.serverless import ReleaseRequested, ServerlessCatalogChanged
from sixfold_events.unique_ids import PipelineId, to_pipeline_id, to_repository_id
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import client, model, names, permission
from sixfold_functions.pipeline.advance import requests
from sixfold_functions.pipeline.advance.execution import PipelineStateMachine
from sixfold_functions.pipeline.advance.rows import TABLE, PipelineRows
from sixfold_functions.pipeline.api import invocation
from sixfold_functions.pipeline.build import buildspec, runner
from sixfold_functions.pipeline.connections import connection, mirroring
from sixfold_functions.pipeline.model import FAILED, SUCCEEDED, Work
from sixfold_functions.pipeline.source import bulk_refs, cancellation, not_started_statuses, triggers
from sixfold_functions.pipeline.task import tasks

TASK_RETRY = Retry(attempts_max=5, backoff_s=1.0)
BUILD_RETRY = Retry(attempts_max=5, backoff_s=1.0)
BUILD_TIMEOUT_S = buildspec.RANGES["timeout_s"][1] + 2 * runner.BUILD_OVERHEAD_S
"""Longer than any build can take, so a build fails with a reason, and its event does not become a dead letter."""
INVOKE_RETRY = Retry(attempts_max=10, backoff_s=0.2)
REMOTE_RETRY = Retry(attempts_max=12, backoff_s=1.0, backoff_max_s=300.0)
"""The retries cover an outage of 18 minutes. After that, the event is a dead letter, which can be redriven."""


@function(
    name="pipeline.source",
    on=[GitPushed, PullRequestChanged, GitCatalogChanged],
    emits=[PipelineTriggered, PipelineDefined, CancellationRequested, CommitStatusPosted],
    reads=[PipelineCatalogChanged],
)
async def source(change: GitPushed | PullRequestChanged | GitCatalogChanged, ctx: Context) -> None:
    """Requests an execution of each pipeline whose filters match a push or a pull request.

    Stops the executions that the change makes obsolete, and gives the checks of the other pipelines a status. Also
    renames or deletes the pipeline of a repository that was renamed or deleted.
    """
    if not isinstance(change, GitCatalogChanged):
        if await bulk_refs.has_no_effect(change, ctx):
            return
        event_id = ctx.attributes.id or ctx.event_id
        starts = await triggers.match_triggers(ctx.process, change, event_id)
        ctx.emit(*await cancellation.build_requests(ctx.process, change, event_id), *starts)
        ctx.emit(*await not_started_statuses.build_statuses(ctx.process, change, starts))
    elif repository_id := git.get_changed_repository(change):
        pipeline_id = to_pipeline_id(repository_id)
        ctx.emit(PipelineDefined(pipeline=pipeline_id, change="rename" if change.document else "delete"))


@function(
    name="pipeline.advance",
    on=[PipelineDefined, PipelineTriggered, PipelineSignalled, CancellationRequested, ActionReported],
    emits=[
        *(PipelineStatusChanged, PipelineCatalogChanged, PipelineProgressed, CommitStatusPosted),
        *(ActionRequested, BuildRequested, PullRequestBuildRequested, DeploymentStopRequested, ActionReported),
    ],
    timers=True,
    replies=PipelineReplied,
    tables=TABLE,
    ordering="partition",
)
async def advance(request: requests.Request, ctx: Context) -> None:
    """Applies a request or a report to its pipeline, starts what follows, and publishes the new state."""
    if "/" in request.pipeline:  # its rows could be those of another pipeline
        message = f"expected the name of a pipeline, without '/', found {request.pipeline[:100]!r}"
        ctx.reply(PipelineReplied(pipeline=request.pipeline, code="ValidationException", message=message, sequence=0))
        return
    rows = PipelineRows(ctx, request.pipeline)
    machine = await rows.load(request)
    try:
        await _follow_repository(machine, request, ctx)
        requests.handle(machine, request)
    except requests.RejectionError as rejection:
        ctx.log.info("request rejected", action="pipeline.rejected", pipeline=request.pipeline, reason=str(rejection))
        ctx.reply(PipelineReplied(pipeline=request.pipeline, code=rejection.code, message=str(rejection), sequence=0))
        return
    await rows.store(machine, request)
    ctx.emit(*machine.events)
    for run_id, timer in machine.timers.items():
        name = f"{request.pipeline}/{run_id}"
        if timer is None:
            ctx.unschedule(name)
        else:
            due_ms, timer_event = timer
            # A delay, unlike a time, is corrected if the clock is set back.
            ctx.schedule(datetime.timedelta(seconds=due_ms / 1000 - ctx.clock.now()), timer_event, name=name)
    ctx.reply(PipelineReplied(pipeline=request.pipeline, code="", message="", sequence=machine.pipeline.sequence))


async def _follow_repository(machine: PipelineStateMachine, request: requests.Request, ctx: Context) -> None:
    """Gives a pipeline the current name of its repository. Each request does so, because events can be late.

    Raises RejectionError for a `pipeline.yaml` whose pipeline was deleted while the request waited.
    """
    origin = request.origin if isinstance(request, PipelineTriggered) else None
    repository_id = to_repository_id(request.pipeline)
    name = ""
    if repository_id and (origin or machine.declaration):
        repositories = await ctx.process.resources.get(git.open_repositories)
        name = repositories.find_name(repository_id, origin.repository if origin else machine.pipeline.name)
    if name:
        requests.rename(machine, name)
    elif origin and machine.declaration is None:
        raise requests.RejectionError("PipelineNotFound", f"Pipeline '{origin.repository}' was deleted.")


@function(
    name="pipeline.task",
    on=ActionRequested,
    emits=[ActionReported, ActionRequested, DeploymentRequested, ReleaseRequested, IamCallRecorded],
    timers=True,
    reads=[
        *(RoleDefined, GitCatalogChanged, DeployCatalogChanged, ServerlessCatalogChanged),
        *(PipelineCatalogChanged, PipelineStatusChanged),
    ],
    ordering="partition",
    concurrency=8,
    timeout_s=tasks.TIMEOUT_S + 60,
    retry=TASK_RETRY,
)
async def task(request: ActionRequested, ctx: Context) -> None:
    """Carries out a source action, a deployment, a release or a rule."""
    work = names.with_current_names(ctx.process, msgspec.json.decode(request.work, type=Work))
    outcome: tasks.Outcome
    try:
        outcome = await tasks.run(ctx.process, work)
    except Exception as error:
        if not ctx.is_last_attempt:
            raise
        # The run must end.
        outcome = work.build_report(FAILED, f"internal error: {str(error) or type(error).__name__}")
    if isinstance(outcome, datetime.datetime):
        ctx.schedule(outcome, request)
    elif isinstance(outcome, tasks.Poll):
        ctx.schedule(outcome.at, request)
        ctx.emit(*filter(None, [outcome.report]))
    elif outcome is not None:
        ctx.emit(outcome)


@function(name="pipeline.deployed", on=DeploymentFinished, emits=[ActionReported], reads=[PipelineStatusChanged])
async def deployed(finished: DeploymentFinished, ctx: Context) -> None:
    """Reports the result of a deployment to the execution that requested it."""
    if not finished.creator.startswith(tasks.CREATOR):
        return
    name, _, execution = finished.creator.removeprefix(tasks.CREATOR).partition("/")
    history = await client.read_history(ctx.process)
    pipeline = history.find_pipeline_id(execution) or history.pipeline(name).id or PipelineId(name)
    succeeded = finished.status == SUCCEEDED
    ctx.emit(
        ActionReported(
            pipeline=pipeline,
            execution=execution,
            run=finished.deployment_id,
            status=SUCCEEDED if succeeded else FAILED,
            summary="; warning: ".join([f"deployed to {finished.group}", *finished.warnings])
            if succeeded
            else f"deployment {finished.deployment_id} to {finished.group} failed: {finished.reason}",
            error_code="" if succeeded else "JobFailed",
            external_id=finished.deployment_id,
        )
    )


@function(
    name="pipeline.build",
    on=BuildRequested,
    emits=[ActionReported, IamCallRecorded],
    reads=[PipelineProgressed, RoleDefined, GitCatalogChanged, PipelineCatalogChanged],
    ordering="none",
    concurrency=8,
    timeout_s=BUILD_TIMEOUT_S,
    retry=BUILD_RETRY,
)
async def build(request: BuildRequested, ctx: Context) -> None:
    """Runs a build and reports its result. Stops if its run is abandoned or has failed."""
    await _build(request, ctx)


@function(
    name="pipeline.build.pull-request",
    on=PullRequestBuildRequested,
    emits=[ActionReported, IamCallRecorded],
    reads=[PipelineProgressed, RoleDefined, GitCatalogChanged, PipelineCatalogChanged],
    ordering="none",
    concurrency=6,  # with those of `pipeline.build`, one for each of `build_user.UIDS`
    timeout_s=BUILD_TIMEOUT_S,
    retry=BUILD_RETRY,
)
async def build_pull_request(request: PullRequestBuildRequested, ctx: Context) -> None:
    """Runs a build of a pull request, as `pipeline.build` does for branches and tags, but in its own slots."""
    await _build(request, ctx)


async def _build(request: BuildRequested | PullRequestBuildRequested, ctx: Context) -> None:
    work = names.with_current_names(ctx.process, msgspec.json.decode(request.work, type=Work))
    if result := await runner.run_build(work, ctx):
        ctx.emit(result)
    await runner.prune_if_due(ctx)


@function(
    name="pipeline.invoke",
    on=ActionRequested,
    emits=[ActionReported, IamCallRecorded],
    reads=[RoleDefined, PipelineStatusChanged, PipelineCatalogChanged],
    ordering="none",
    concurrency=16,
    timeout_s=invocation.INVOCATION_S_MAX + 60,
    retry=INVOKE_RETRY,
)
async def invoke(request: ActionRequested, ctx: Context) -> None:
    """Calls the function of a Lambda action or rule. That function reports the result itself."""
    work = names.with_current_names(ctx.process, msgspec.json.decode(request.work, type=Work))
    if work.action.provider not in model.LAMBDA_PROVIDERS or work.job is None:
        return
    try:
        await invocation.invoke(ctx.process, work, work.job.id)
    except errors.SixfoldError as error:
        is_denied = isinstance(error, permission.DeniedError)
        if not (is_denied or isinstance(error, invocation.InvocationError) or ctx.is_last_attempt):
            raise
        code = "PermissionError" if is_denied else "JobFailed"
        # The report names the job, so it has no effect if the function reported a result before it failed.
        ctx.emit(work.build_report(model.FAILED, str(error), error_code=code, job=work.job.id))


@function(
    name="pipeline.mirror",
    on=RemoteChanged,
    emits=[PullRequestChanged, GitPushed],
    reads=[PipelineCatalogChanged, GitCatalogChanged],
    tables={"pull_requests": mirroring.PullRequestState},
    concurrency=4,
    retry=REMOTE_RETRY,
    timeout_s=2 * git.GIT_TIMEOUT_S,
)
async def mirror(changed: RemoteChanged, ctx: Context) -> None:
    """Updates the local mirror of a GitHub or Bitbucket repository after a webhook call, so that pipelines start."""
    link = await connection.find(ctx.process, changed.repository)
    if link is None:
        return
    token = connection.read_token(ctx.data_dir, link)
    local_mirror = git.Mirror(ctx.process, link.repository, connection.to_remote(link, token))
    if changed.pull_request is None:
        await local_mirror.update(changed.refs, actor=changed.actor)
    else:
        await mirroring.update_pull_request(changed, link, local_mirror, ctx)


@function(
    name="pipeline.report",
    on=CommitStatusPosted,
    reads=[PipelineCatalogChanged, CommitStatusPosted],
    ordering="key",
    concurrency=8,
    retry=REMOTE_RETRY,
)
async def report(status: CommitStatusPosted, ctx: Context) -> None:
    """Posts the commit statuses of a connected repository to GitHub or Bitbucket, in order."""
    if status.ref and not status.destination_ref:  # providers have no statuses for a branch
        return
    link = await connection.find(ctx.process, status.repository)
    if link is not None and status.repository_id == link.repository_id:
        if status.is_fallback and status.context in await git.read_statuses(
            ctx.process, link.repository_id, status.commit
        ):
            return  # a push has tested the commit
        from sixfold_functions.pipeline.connections import statuses  # most systems never need its HTTP client

        client = await ctx.process.resources.get(statuses.StatusClient)
        await client.post(link, connection.read_token(ctx.data_dir, link), status)
