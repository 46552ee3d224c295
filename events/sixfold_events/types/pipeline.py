"""Events of pipelines.

Requests and reports go to the topic `pipeline.requests`, keyed by the pipeline's id, so that one function sees them in
one order. It publishes the resulting state in `pipeline.status`, and what happened in `pipeline.events`.
"""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event
from sixfold_events.unique_ids import NO_REPOSITORY, PipelineId, RepositoryId

REQUESTS = "pipeline.requests"


class Artifact(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Files that one action passes to later ones: an archive in the object store, or a commit."""

    format: str
    """`tar.gz`, `zip` or `git`."""
    digest: str = ""
    """SHA-256 of the archive; empty for `git`."""
    repository: str = ""
    """With `git`: the repository."""
    revision: str = ""
    """With `git`: the commit id. Otherwise what a source action calls this version; may be empty."""
    summary: str = ""
    """Description of the revision, for example the commit's subject."""
    repository_id: RepositoryId = NO_REPOSITORY
    execution: str = ""
    """The id of the execution that owns the archive in the object store; empty for `git`."""


class Origin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The commit for which an execution runs."""

    repository: str
    commit: str
    ref: str = ""
    """Full name of the branch or tag. For a pull request, that of its source branch."""
    message: str = ""
    """The first line of the commit message, at most 1,000 characters."""
    pull_request: str = ""
    """Id of the pull request that started the execution; empty if none did."""
    destination_ref: str = ""
    """With `pull_request`: the branch that it is to be merged into."""
    repository_id: RepositoryId = NO_REPOSITORY
    """Unique id of the repository, whose name can change."""


class PipelineDefined(Event, topic=REQUESTS, key="pipeline"):
    """A request to create, update or delete a pipeline."""

    pipeline: PipelineId
    change: str
    """`create`, `update`, `delete`, or `rename`: the pipeline takes the current name of its repository."""
    declaration: str = ""
    """CodePipeline's `PipelineDeclaration` as JSON, already validated; empty with `delete`."""


class PipelineTriggered(Event, topic=REQUESTS, key="pipeline"):
    """A request to start an execution."""

    pipeline: PipelineId
    execution: str
    """A UUID. A second request with the same one has no effect."""
    trigger: str
    """CodePipeline's `TriggerType`, for example `StartPipelineExecution`."""
    actor: str
    """Who pushed or asked, as `kind:name`."""
    detail: str = ""
    """CodePipeline's `triggerDetail`."""
    variables: dict[str, str] = msgspec.field(default_factory=dict)
    revisions: dict[str, str] = msgspec.field(default_factory=dict)
    """The revision that a source action takes instead of the newest one, by the action's name."""
    origin: Origin | None = None
    declaration: str = ""
    """The commit's `pipeline.yaml` as a `PipelineDeclaration` in JSON; empty for a pipeline of the API."""
    problem: str = ""
    """Why `pipeline.yaml` is invalid, with file and line. The execution then fails at once."""
    ignored: str = ""
    """Why the commit starts nothing. No execution is created; `sixfold pipeline show` prints the text."""
    may_replace: bool = False
    """Whether it starts in spite of `ignored` if the same change has stopped an execution."""


class PipelineSignalled(Event, topic=REQUESTS, key="pipeline"):
    """A request that steers an execution or a stage."""

    pipeline: PipelineId
    signal: str
    """`stop`, `abandon`, `retry`, `rollback`, `override`, `disable`, `enable` or `retain`."""
    actor: str
    execution: str = ""
    """With `rollback`: the execution to go back to."""
    stage: str = ""
    option: str = ""
    """`FAILED_ACTIONS` or `ALL_ACTIONS` with `retry`; `BEFORE_ENTRY` or `ON_SUCCESS` with `override`; `Inbound` or
    `Outbound` with `disable` and `enable`; the UUID of the new execution with `rollback`; the number of executions to
    keep with `retain`."""
    reason: str = ""


class CancellationRequested(Event, topic=REQUESTS, key="pipeline", type="pipeline.cancellation.requested"):
    """A request to stop the executions of a ref, because a change in its repository has made them obsolete."""

    pipeline: PipelineId
    execution: str
    """The UUID of the execution that the same change may start. If it exists, the request is a repetition."""
    repository_id: RepositoryId
    ref: str
    """Full name of the branch or tag; `refs/pull/<id>/head` for a pull request."""
    reason: str
    commits: list[str] | None = None
    """The commits whose executions stop; None for all."""


class ActionReported(Event, topic=REQUESTS, key="pipeline", type="pipeline.action.reported"):
    """Progress or the result of an action or a rule. A report about a run that has ended changes nothing."""

    pipeline: PipelineId
    execution: str
    run: str
    """Id of the action execution or rule execution, or of its deployment."""
    status: str
    """`InProgress`, `Succeeded`, `Failed`, or `Abandoned` if its time is over."""
    summary: str = ""
    """With `Failed`, the reason. Only the first 2,048 characters are kept."""
    error_code: str = ""
    log_tail: str = ""
    """The last lines of the output of a failed build."""
    external_id: str = ""
    percent: int = 0
    starts: int = 0
    """How often the work has started. More than 1 after a crash."""
    actor: str = ""
    """Who approved or rejected."""
    variables: dict[str, str] = msgspec.field(default_factory=dict)
    artifacts: dict[str, Artifact] = msgspec.field(default_factory=dict)
    """Output artifacts by name."""
    origin: Origin | None = None
    """From a source action: the commit that it took."""
    job: str = ""
    """Id of the job, if a job worker reports."""
    nonce: str = ""
    """With `job` and `InProgress`: the worker acknowledges the job."""
    continuation_token: str = ""
    """With `job` and `Succeeded`: the action continues with a new job."""


class PipelineReplied(Event, topic="pipeline.replies", key="pipeline"):
    """The reply to a request."""

    pipeline: PipelineId
    code: str
    """Empty if the request was carried out; otherwise CodePipeline's error code."""
    message: str
    sequence: int
    """Number of the last change of the pipeline's state; 0 with a rejection."""


class PipelineStatusChanged(Event, topic="pipeline.status", key="entry", type="pipeline.status.changed"):
    """The current state of a pipeline or an execution. The newest record of a key counts."""

    entry: str
    """`<pipeline id>` or `<pipeline id>/<execution>`."""
    document: str
    """`model.Pipeline` or `model.Execution` as JSON; empty if it was deleted."""


class PipelineProgressed(Event, topic="pipeline.events", key="pipeline"):
    """An execution, one of its stages, or one of its actions or rules has a new status."""

    pipeline: str
    execution: str
    stage: str
    """Empty if the status is that of the execution."""
    action: str
    """Empty if the status is that of the execution or the stage."""
    run: str
    """With `action`: id of the action execution."""
    status: str
    """CodePipeline's: `InProgress`, `Succeeded`, `Failed`, `Stopping`, `Stopped`, `Superseded`, `Cancelled`,
    `Skipped` or `Abandoned`."""
    reason: str
    origin: Origin | None
    at_ms: int


class ActionRequested(Event, topic="pipeline.tasks", key="run", type="pipeline.action.requested"):
    """A request to carry out an action or a rule that is not a build."""

    run: str
    work: str
    """`model.Work` as JSON."""


class BuildRequested(Event, topic="pipeline.builds", key="run", type="pipeline.build.requested"):
    """A request to run a build."""

    run: str
    work: str
    """`model.Work` as JSON."""


class PullRequestBuildRequested(
    Event, topic="pipeline.pull_request_builds", key="run", type="pipeline.pull_request_build.requested"
):
    """A request to run a build of a pull request. These have their own queue, so that no branch waits behind them."""

    run: str
    work: str
    """`model.Work` as JSON."""


class PipelineCatalogChanged(Event, topic="pipeline.catalog", key="entry", type="pipeline.catalog.changed"):
    """A pipeline, an action type, a webhook or a connection was stored or deleted."""

    entry: str
    """`<kind>/<key>`."""
    document: str
    """The entry as JSON; empty if it was deleted."""
    previous: str = ""
    """The entry before this change; empty if it is new or a pipeline."""


class RemotePullRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A pull request at GitHub or Bitbucket, as a webhook describes it."""

    number: int
    change: str
    """`OPEN`, `UPDATED` or `CLOSED`."""
    source_ref: str
    """For a pull request from a fork: `refs/pull/<number>/head`, so that it is never taken for one of our branches."""
    source_commit: str
    """Bitbucket gives only the first 12 digits of commit ids."""
    destination_ref: str
    merged_commit: str
    """Empty if it was not merged."""
    updated_at_ms: int


class RemoteChanged(Event, topic="pipeline.remotes", key="repository", type="pipeline.remote.changed"):
    """A signed webhook says that refs or a pull request of a connected repository have changed."""

    repository: str
    """Name of the local mirror."""
    actor: str
    """`github:<login>` or `bitbucket:<nickname>`."""
    digest: str
    """SHA-256 of the webhook's body. It is the same for a repeated delivery."""
    refs: list[str] = msgspec.field(default_factory=list)
    """Full names of the branches and tags that have changed."""
    pull_request: RemotePullRequest | None = None
