"""Data types of pipelines: declarations, the state of executions, and the work that actions do.

A declaration has the members of CodePipeline's `PipelineDeclaration`. `pipeline.yaml` is translated into one.
"""

from __future__ import annotations

import enum
import uuid
from collections.abc import Iterator
from typing import Any

import msgspec

from sixfold_events.types.deploy import derive_deployment_id
from sixfold_events.types.pipeline import ActionReported, Artifact, Origin
from sixfold_events.unique_ids import PipelineId

IN_PROGRESS = "InProgress"
SUCCEEDED = "Succeeded"
FAILED = "Failed"
ABANDONED = "Abandoned"
SKIPPED = "Skipped"
OVERRIDDEN = "Overridden"
ACTION = "ACTION"
BEFORE_ENTRY = "BEFORE_ENTRY"
ON_SUCCESS = "ON_SUCCESS"
ON_FAILURE = "ON_FAILURE"
"""Kinds of runs: an action, or a rule of one of a stage's three conditions."""
GIT_PROVIDERS = ("CodeCommit", "CodeStarSourceConnection", "GitHub")
BUILD_PROVIDERS = ("CodeBuild", "Commands")
DEPLOY_PROVIDER = "CodeDeploy"
RELEASE_PROVIDER = "SixfoldRelease"
DEPLOY_PROVIDERS = (DEPLOY_PROVIDER, RELEASE_PROVIDER)
LAMBDA_PROVIDERS = ("Lambda", "LambdaInvoke")
VALUE_PREFIX = "SIXFOLD_VALUE_"
"""Prefix of the environment variables that take the place of `#{…}` in the commands of a build."""
DECLARATION_BYTES_MAX = 200_000
"""Maximum size of a declaration as JSON. Each execution has a copy, and must fit into one record."""
RETENTION = 100
RETENTION_MAX = 1000
"""Default and maximum number of executions that a pipeline keeps, with their artifacts.

An older one is also kept while it runs, or if it was the last to enter a stage or to succeed in it.
"""
_IDS = uuid.UUID("5b1f0c1e-6f0d-4c5e-9a55-51f0d0c0de00")


def derive_id(*parts: object) -> str:
    """Returns a UUID that is the same for the same parts, so that a repeated event starts nothing twice."""
    return str(uuid.uuid5(_IDS, "\0".join(map(str, parts)).encode(errors="replace").decode()))


def format_deployment_group(configuration: dict[str, str]) -> str:
    """Returns `<application>/<group>` for the configuration of a deployment, or the application of a release."""
    if "EntryPoint" in configuration:
        return configuration.get("ApplicationName") or configuration["EntryPoint"]
    return f"{configuration.get('ApplicationName', '')}/{configuration.get('DeploymentGroupName', '')}"


def is_inline_buildspec(text: str) -> bool:
    """Returns whether a value of `BuildspecOverride` is the buildspec itself, and not its path."""
    return "\n" in text or text.lstrip().startswith("{")


# Declarations.


class _Declared(msgspec.Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Base class for the parts of a pipeline's definition. In JSON, their fields have AWS CodePipeline's names."""


class TypeId(_Declared, frozen=True, kw_only=True, omit_defaults=False):
    """The type of an action or a rule."""

    category: str
    provider: str
    owner: str = "AWS"
    version: str = "1"


class Files(_Declared, frozen=True, kw_only=True):
    """An input or output artifact of an action."""

    name: str
    files: list[str] = []
    """For a build's output: glob patterns below `base_directory`."""
    base_directory: str = "."
    exclusions: dict[str, str] = {}
    """For an output in `pipeline.yaml`: the patterns of what is left out, each with its file and line."""
    artifact_identifier: str | None = None
    """For an output in `pipeline.yaml`: the secondary artifact of the buildspec that it takes; empty for the primary one."""


class EnvironmentVariable(_Declared, frozen=True, kw_only=True):
    """A variable in the environment of a build."""

    name: str
    value: str


class BuildOptions(_Declared, frozen=True, kw_only=True):
    """Settings of a build that exist only in Sixfold, not in CodePipeline's pipeline declaration."""

    image: str = ""
    """Container image; empty for the sandbox."""
    network: bool = False
    timeout_s: int = 3600
    """Time limit of the whole build. One hour, the same as CodeBuild's default."""
    memory_mb: int = 4096
    disk_mb: int = 8192
    cache: list[str] = []
    """Directories that are kept between builds: paths in the working copy, or below `~/`."""
    reports: list[str] = []
    """Glob patterns of JUnit reports."""
    submodules: bool = False


class Action(_Declared, frozen=True, kw_only=True, omit_defaults=False):
    """An action of a stage."""

    name: str
    action_type_id: TypeId
    run_order: int = 1
    configuration: dict[str, str] = {}
    commands: list[str] = []
    input_artifacts: list[Files] = []
    output_artifacts: list[Files] = []
    output_variables: list[str] = []
    """For a build: the environment variables that later actions can use."""
    environment_variables: list[EnvironmentVariable] = []
    role_arn: str = ""
    namespace: str = ""
    timeout_in_minutes: int = 0
    build: BuildOptions | None = None

    @property
    def provider(self) -> str:
        """The name of the built-in provider that performs this action; empty for a custom action."""
        return "" if self.action_type_id.owner == "Custom" else self.action_type_id.provider


class Rule(_Declared, frozen=True, kw_only=True):
    """One check in a condition of a pipeline stage. It runs in the same way as an action."""

    name: str
    rule_type_id: TypeId
    configuration: dict[str, str] = {}
    commands: list[str] = []
    input_artifacts: list[Files] = []
    role_arn: str = ""
    timeout_in_minutes: int = 0

    def as_action(self) -> Action:
        """Returns the rule as an action of the category `Rule`, because both are run the same way."""
        fields = msgspec.structs.asdict(self)
        return Action(action_type_id=fields.pop("rule_type_id"), **fields)


class Condition(_Declared, frozen=True, kw_only=True):
    """A stage's rules that run together. The field `result` says what happens if one of them fails.

    Its value is `FAIL`, `SKIP`, `ROLLBACK` or `RETRY`.
    """

    result: str = "FAIL"
    rules: list[Rule] = []


class Conditions(_Declared, frozen=True, kw_only=True):
    """The conditions that are checked before a stage, after its success, or after its failure."""

    conditions: list[Condition] = []
    result: str = ""
    """Only for `on_failure`: the result that is applied without checking any rule."""
    retry_configuration: dict[str, str] = {}


class Stage(_Declared, frozen=True, kw_only=True):
    """A group of actions, which run in the order of their `run_order`."""

    name: str
    actions: list[Action]
    before_entry: Conditions | None = None
    on_success: Conditions | None = None
    on_failure: Conditions | None = None

    def get_conditions(self, kind: str) -> Conditions:
        """Returns the stage's conditions of `kind`: before entry, on success or on failure. Empty if it has none."""
        conditions = {BEFORE_ENTRY: self.before_entry, ON_SUCCESS: self.on_success, ON_FAILURE: self.on_failure}[kind]
        return conditions or Conditions()

    @property
    def can_roll_back(self) -> bool:
        """Whether this pipeline stage has a condition that is declared with the result `ROLLBACK`."""
        declared = (self.get_conditions(ON_SUCCESS), self.get_conditions(ON_FAILURE))
        return any(
            "ROLLBACK" in (kind.result, *(condition.result for condition in kind.conditions)) for kind in declared
        )

    def list_steps(self, kind: str) -> list[Action]:
        """Returns the actions that the stage runs, either as its main work or to check a condition.

        If `kind` is the constant `ACTION`, these are the stage's own actions. If it is a kind of condition, such as
        `BEFORE_ENTRY`, they are the rules of those conditions, converted to actions.
        """
        if kind == ACTION:
            return self.actions
        return [rule.as_action() for condition in self.get_conditions(kind).conditions for rule in condition.rules]


class Patterns(_Declared, frozen=True, kw_only=True):
    """Glob patterns. A name matches if it is included and not excluded; without `includes`, all are included."""

    includes: list[str] = []
    excludes: list[str] = []


class Filter(_Declared, frozen=True, kw_only=True):
    """Which pushes or pull requests start a pipeline."""

    branches: Patterns | None = None
    """For a pull request, these patterns match its destination branch."""
    tags: Patterns | None = None
    file_paths: Patterns | None = None
    events: list[str] = []
    """Only for pull requests: `OPEN`, `UPDATED` or `CLOSED`. Empty means all."""


class GitConfiguration(_Declared, frozen=True, kw_only=True):
    """The filters for the pushes and pull requests of one source action. A match with any starts the pipeline."""

    source_action_name: str
    push: list[Filter] = []
    pull_request: list[Filter] = []


class Trigger(_Declared, frozen=True, kw_only=True, omit_defaults=False):
    """Says which changes start the pipeline. Without a trigger, every push to the source's branch starts it."""

    git_configuration: GitConfiguration
    provider_type: str = "CodeStarSourceConnection"


class Variable(_Declared, frozen=True, kw_only=True):
    """A variable that an execution is started with."""

    name: str
    default_value: str | None = None
    """None if every start must give a value."""


class Declaration(_Declared, frozen=True, kw_only=True, omit_defaults=False):
    """The definition of a pipeline: its name, stages, variables and triggers."""

    name: str
    stages: list[Stage]
    role_arn: str = ""
    version: int = 1
    pipeline_type: str = "V2"
    execution_mode: str = "SUPERSEDED"
    variables: list[Variable] = []
    triggers: list[Trigger] = []

    def stage(self, name: str) -> Stage | None:
        """Returns the stage with this name, or None."""
        return next((stage for stage in self.stages if stage.name == name), None)

    def iter_actions(self) -> Iterator[Action]:
        """Yields the actions of all stages."""
        return (action for stage in self.stages for action in stage.actions)


# State.


class Phase(enum.Enum):
    """The progress of a pipeline execution in its current stage, or how the execution has ended.

    `execution.TRANSITIONS` lists the allowed changes from one phase to another.
    """

    WAITING = "Waiting"
    ENTERING = "Entering"
    RUNNING = "Running"
    VERIFYING = "Verifying"
    RECOVERING = "Recovering"
    STOPPING = "Stopping"
    SUCCEEDED = "Succeeded"
    FAILED = "Failed"
    STOPPED = "Stopped"
    SUPERSEDED = "Superseded"
    CANCELLED = "Cancelled"


WORKING = (Phase.ENTERING, Phase.RUNNING, Phase.VERIFYING, Phase.RECOVERING)
ACTIVE = (Phase.WAITING, *WORKING, Phase.STOPPING)


class Job(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The current job of a custom action or a Lambda action."""

    id: str
    nonce: str = ""
    """The nonce with which a worker acknowledged it; empty until then."""
    continuation_token: str = ""


class Run(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One execution of a pipeline's action or rule. The event class `ActionReported` explains most fields."""

    id: str
    """A UUID. It is also the token of an approval, and the id of a deployment."""
    stage: str
    name: str
    started_at_ms: int
    changed_at_ms: int
    kind: str = ACTION
    status: str = IN_PROGRESS
    replaced: bool = False
    """Whether a retry has discarded it."""
    configuration: dict[str, str] = {}
    """The action's configuration, with the values of variables."""
    inputs: dict[str, Artifact] = {}
    summary: str = ""
    error_code: str = ""
    log_tail: str = ""
    external_id: str = ""
    percent: int = 0
    starts: int = 0
    actor: str = ""
    variables: dict[str, str] = {}
    artifacts: dict[str, Artifact] = {}
    job: Job | None = None

    @property
    def deployment_group(self) -> str:
        """For a deployment: `<application>/<group>`."""
        return format_deployment_group(self.configuration)


class StageRun(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The state of a stage that an execution has entered."""

    status: str = IN_PROGRESS
    """CodePipeline's `StageExecutionStatus`."""
    conditions: dict[str, str] = {}
    """Status of each kind of condition that was checked: `InProgress`, `Succeeded`, `Failed` or `Overridden`."""
    manual_retries: int = 0
    automatic_retries: int = 0


class Execution(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One run of a pipeline through its stages."""

    pipeline: str
    """Name of the pipeline at the start. `client.History` replaces it by the current name."""
    pipeline_id: PipelineId
    id: str
    number: int
    """Counts the executions of the pipeline from 1."""
    declaration: Declaration
    """Without stages if `pipeline.yaml` is invalid."""
    in_file: bool
    """Whether the declaration comes from the commit's `pipeline.yaml`."""
    trigger: str
    actor: str
    started_at_ms: int
    changed_at_ms: int
    incarnation: int = 0
    """As in `Pipeline`."""
    detail: str = ""
    origin: Origin | None = None
    concurrency_group: str = ""
    """The ref or pull request that started it. An execution supersedes only those of its own group."""
    variables: dict[str, str] = {}
    revisions: dict[str, str] = {}
    phase: Phase = Phase.WAITING
    position: int = 0
    """Index of the stage that it waits for or is in, or in which it has ended."""
    reason: str = ""
    """Why it failed, was stopped or was superseded."""
    cancellation: str = ""
    """Why it is obsolete. It then stops as soon as that leaves no deployment half done."""
    failed_others: list[int] = []
    """Numbers of other executions of the same commit that failed while this one ran.

    If there are any, the commit status is `failure` even if this one succeeds.
    """
    stages: dict[str, StageRun] = {}
    runs: list[Run] = []
    """Oldest first."""
    rollback_to: str = ""
    """For a rollback: the id of the execution whose revisions it repeats."""
    inherited: list[Run] = []
    """For a rollback: the runs of that execution's earlier stages, for their artifacts and variables."""

    @property
    def status(self) -> str:
        """The status of this execution, as a value of `PipelineExecutionStatus` in the CodePipeline API."""
        return IN_PROGRESS if self.phase in (Phase.WAITING, *WORKING) else self.phase.value

    @property
    def pull_request(self) -> str:
        """The id of the pull request that started it; empty if none did."""
        return self.origin.pull_request if self.origin else ""

    @property
    def ref(self) -> str:
        """Its branch or tag, or `refs/pull/<id>/head`. Empty if it runs for a chosen commit."""
        return self.concurrency_group if self.pull_request or not self.origin else self.origin.ref

    @property
    def series(self) -> str:
        """The branch or pull request of this execution. A rollback may return only to an execution of the same one.

        The reason: each ref has its own `pipeline.yaml`, in which a stage of the same name may do something else. All
        tags share the value `refs/tags`. The value is empty for a pipeline that was created through the API.
        """
        if not self.in_file:
            return ""
        return "refs/tags" if self.concurrency_group.startswith("refs/tags/") else self.concurrency_group

    @property
    def stage(self) -> Stage:
        """The stage that the execution waits for, is in, or has ended in."""
        return self.declaration.stages[self.position]

    @property
    def stage_lock_id(self) -> str:
        """An id of the execution's current stage and its concurrency group. It is short, although the name of a ref can be long."""
        return derive_id(self.stage.name, self.concurrency_group)

    def run(self, run_id: str) -> Run | None:
        """Returns the run of an action or a rule that has the id `run_id`, or None."""
        return next((run for run in self.runs if run.id == run_id), None)

    def find_deployment_run(self, deployment_id: str) -> Run | None:
        """Returns the run that has requested a deployment, or None."""
        return next((run for run in self.runs if derive_deployment_id(run.id) == deployment_id), None)

    def get_current_runs(self, stage: str, kind: str = ACTION) -> dict[str, Run]:
        """Returns the runs of a stage's actions or rules, by name. Runs that a retry has replaced are left out."""
        return {run.name: run for run in self.runs if (run.stage, run.kind, run.replaced) == (stage, kind, False)}

    def get_action(self, run: Run) -> Action:
        """Returns the definition of the action or rule that `run` executes."""
        stage = self.declaration.stage(run.stage)
        assert stage is not None, f"the declaration of {self.id} has no stage {run.stage}"
        return next(action for action in stage.list_steps(run.kind) if action.name == run.name)


class DisabledTransition(msgspec.Struct, frozen=True, kw_only=True):
    """Records who disabled a stage transition, why, and when."""

    actor: str
    reason: str
    at_ms: int


class Pipeline(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The state that the executions of a pipeline share."""

    id: PipelineId
    name: str
    incarnation: int = 0
    """The first value of `defined`. A pipeline that is deleted and created again has a higher one."""
    sequence: int = 0
    """Increases with each change of the pipeline or one of its executions, also after a deletion."""
    defined: int = 0
    """`sequence` when the declaration was last replaced; 0 if the pipeline does not exist."""
    in_file: bool = False
    created_at_ms: int = 0
    executions: int = 0
    """The number of the newest execution."""
    retention: int = RETENTION
    """How many of the newest executions are kept."""
    expired: int = 0
    """The executions up to this number were deleted, except those that are still in use."""
    active: list[str] = []
    """Ids of the executions that have not ended, in queue order."""
    latest: dict[str, str] = {}
    """The execution that is in each stage, a branch's before a pull request's; otherwise the last one that was."""
    deployed: dict[str, int] = {}
    """For each `<application>/<group>`, the highest number of an execution that has started a deployment to it."""
    entered: dict[str, int] = {}
    """For each stage and concurrency group, the number of the execution that last entered it. The keys are `Execution.stage_lock_id`."""
    succeeded: dict[str, str] = {}
    """The execution that last succeeded in each stage. A stage that can roll back also has keys `<stage>/<series>`."""
    disabled: dict[str, DisabledTransition] = {}
    """The disabled transitions, by `Inbound/<stage>` or `Outbound/<stage>`."""
    replacements: list[str] = []
    """The ids of the executions that the last changes may start in place of those that they have stopped."""
    ignored: str = ""
    """Why the last push or pull request started nothing; empty if it started an execution."""


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that is needed to run one action or rule once: its settings, its input artifacts and its role."""

    pipeline: str
    """Name of the pipeline at the start of the execution."""
    pipeline_id: PipelineId
    incarnation: int = 0
    execution: str
    number: int
    stage: str
    run: str
    action: Action
    """The action, with variables replaced by their values. Its environment includes the pipeline's variables."""
    inputs: dict[str, Artifact]
    """The input artifacts, in the declared order. The first one is the working copy of a build."""
    origin: Origin | None
    concurrency_group: str
    revision: str
    """For a source action: the revision to take; empty for the newest one."""
    role_arn: str
    """The action's role, or else the pipeline's. It may be empty if the declaration is from `pipeline.yaml`."""
    in_file: bool
    actor: str
    started_at_ms: int
    job: Job | None = None

    @property
    def by_operator(self) -> bool:
        """Whether the action is defined in a `pipeline.yaml`, and an operator started it by a push or manually.

        Always False for a pull request.
        """
        return self.in_file and self.actor.startswith("operator:") and not (self.origin and self.origin.pull_request)

    def build_report(self, status: str, summary: str = "", **fields: Any) -> ActionReported:
        """Creates the event that tells the pipeline the `status` of this action or rule."""
        return ActionReported(
            pipeline=self.pipeline_id, execution=self.execution, run=self.run, status=status, summary=summary, **fields
        )
