"""Data types of the pipeline capability: parsed definitions, and the state of executions."""

from __future__ import annotations

import enum

import msgspec


class Artifact(msgspec.Struct, frozen=True, kw_only=True):
    """The files that a build passes on to deployments: patterns below a folder of the working copy."""

    base_directory: str
    files: list[str]


class Build(msgspec.Struct, frozen=True, kw_only=True, tag="Build", tag_field="category"):
    """An action that runs commands in a working copy."""

    name: str
    commands: list[str]
    timeout_s: int = 3600
    """Time limit for all commands together. One hour, the same as CodeBuild's default."""
    artifact: Artifact | None = None


class Deploy(msgspec.Struct, frozen=True, kw_only=True, tag="Deploy", tag_field="category"):
    """An action that deploys the latest artifact to a deployment group."""

    name: str
    application: str
    group: str
    appspec: str = "appspec.yml"
    config: str = ""
    """How many instances are deployed to at a time; see `DeploymentRequested.config`."""
    ignore_application_stop_failures: bool = False
    """Whether instances continue if ApplicationStop fails, whose scripts come from the installed revision."""


Action = Build | Deploy


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """A sequence of actions."""

    name: str
    actions: list[Action]


class Definition(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed `pipeline.yaml`."""

    name: str
    branches: list[str]
    """Branches that start the pipeline when they are pushed. `*` matches any text."""
    stages: list[Stage]
    role: str = ""
    """Role whose policies allow deployments. Without one, only pushes by operators can deploy."""


class Status(enum.Enum):
    """Status of an execution. The names are CodePipeline's where it has one."""

    WAITING = "Waiting"
    RUNNING = "InProgress"
    SUCCEEDED = "Succeeded"
    FAILED = "Failed"
    SUPERSEDED = "Superseded"


class Execution(msgspec.Struct, frozen=True, kw_only=True):
    """Stored state of an execution."""

    pipeline: str
    execution: str
    repository: str
    ref: str
    commit: str
    pusher: str
    """Who pushed, as `kind:name`."""
    definition: Definition | None
    """None if `pipeline.yaml` is invalid; the execution can then never run."""
    status: Status
    stage: int = 0
    """Index of the current stage, or of the last one if the execution has ended."""
    action: int = 0
    attempt: int = 1
    """Number of the attempt. It increases with each retry, so that a repeated action gets a new id."""
    artifact: str = ""
    """Digest of the latest artifact."""

    @property
    def is_operators(self) -> bool:
        """Whether an operator pushed. A push without a known pusher does not count."""
        return self.pusher.startswith("operator:")

    @property
    def action_execution(self) -> str:
        """Id of the current attempt of the current action; the idempotency key for its work."""
        return f"{self.execution}.{self.stage}.{self.action}.{self.attempt}"


class ExecutionQueue(msgspec.Struct, frozen=True, kw_only=True):
    """The running execution of a pipeline, and the waiting ones in order."""

    running: str = ""
    waiting: list[str] = []


class State(msgspec.Struct, frozen=True, kw_only=True):
    """Input and output of a decision: the queue of a pipeline, and the executions in it."""

    lane: ExecutionQueue = ExecutionQueue()
    executions: dict[str, Execution] = {}


def pipeline_of(execution: str) -> str:
    """Returns the pipeline to which an execution id belongs."""
    return execution.rpartition("-")[0]
