"""Events of deployments: requests, progress, work for functions, commands to agents, and reports.

To deploy, publish `DeploymentRequested`. To follow deployments, read `DeploymentChanged`, `DeploymentTargetChanged` or
`DeploymentFinished`. The other events pass between the deploy functions.

All events that change the deployments of a group are in the topic `deploy.events`, keyed by the group's id, so they are
in one order.
"""

from __future__ import annotations

import base64
import hashlib

import msgspec

from sixfold_events.classes.event import Event
from sixfold_events.unique_ids import NO_DEPLOYMENT_GROUP, DeploymentGroupId, InstanceId

# Parts of several events.


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one lifecycle event on one instance."""

    lifecycle_event: str
    """For example `BeforeInstall`."""
    status: str
    """`InProgress`, `Succeeded`, `Failed` or `Skipped` (nothing to do, or an ignored failure)."""
    message: str = ""
    error_code: str = ""
    """With `Failed`: CodeDeploy's `LifecycleErrorCode`, for example `ScriptFailed`."""
    script: str = ""
    """With `Failed`: path of the script in its revision."""
    log_tail: str = ""
    """End of the scripts' output, at most 2048 bytes."""
    started_at_ms: int = 0
    ended_at_ms: int = 0
    """0 while it is in progress."""


class DeploymentSpec(msgspec.Struct, frozen=True, kw_only=True):
    """What to deploy. The fields are those of `DeploymentRequested`."""

    deployment_id: str
    application: str
    group: str
    revision: str
    artifact: str
    creator: str
    appspec: str = "appspec.yml"
    ignore_application_stop_failures: bool = False
    config: str = ""
    location: str = ""
    options: str = ""
    only: list[str] = []
    """Instances to deploy to in place; empty means the whole group."""


class Phase(msgspec.Struct, frozen=True, kw_only=True):
    """A part of a deployment: `instances` run `events`, and then the deployment may wait."""

    instances: list[str] = []
    events: list[str] = []
    down_max: int = 1_000_000
    """No instance starts while this many of the phase are in progress or have failed."""
    failures_max: int = 0
    """The deployment fails if more instances than this have failed, in this phase and the earlier ones."""
    up_min: int = 0
    """BlockTraffic waits until the load balancer has this many other healthy servers."""
    ignore_agent_failures: bool = False
    """Whether an instance continues if a script fails or its agent does not respond."""
    weights: dict[str, int] = {}
    """Weights in the load balancer from this phase on, by instance; 1 to 256."""
    wait_ms: int = 0
    wait_status: str = "InProgress"
    """Status during the wait. After `Ready` the deployment continues only on request."""


class Retirement(msgspec.Struct, frozen=True, kw_only=True):
    """What happens to the instances that a blue/green deployment no longer needs."""

    instances: list[str]
    terminate: bool
    """Whether those that Sixfold started are ended."""
    selection: str = ""
    """JSON of the group's members that select its instances from now on; empty if they stay."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The course of a deployment."""

    phases: list[Phase]
    down_max: int = 1_000_000
    """Like `Phase.down_max`, for the instances of all phases together."""
    config: str = ""
    """Name of the deployment configuration."""
    balancer: str = ""
    """Name of the load balancer; empty if there is none."""
    alarms: list[str] = []
    ignore_alarm_errors: bool = False
    rollback_on: list[str] = []
    """CodeDeploy's `AutoRollbackEvent`s, for example `DEPLOYMENT_FAILURE`."""
    labels: dict[str, str] = {}
    """Blue/green only: `Blue` or `Green`, by instance."""
    after_success: Retirement | None = None
    after_failure: Retirement | None = None


# Requests and results.


class DeploymentRequested(Event, topic="deploy.requests", key="application"):
    """A request to deploy a revision to a deployment group.

    An application or group that does not exist is created. A new group has the instances of the fleet with its name.
    """

    deployment_id: str
    """Chosen by the requester. A second request with the same id has no effect."""
    application: str
    group: str
    revision: str
    """Name of the revision, usually a commit id. Hooks get it as BUNDLE_COMMIT."""
    artifact: str
    """SHA-256 (64 hex digits) of a .tar.gz in the object store, which the application has, or which was stored for
    this `deployment_id`. Empty if the revision is fetched from `location`."""
    creator: str
    """`pipeline:<execution>` or `user`."""
    appspec: str = "appspec.yml"
    """Path of the AppSpec in the artifact."""
    ignore_application_stop_failures: bool = False
    """Whether an instance continues if a script of the installed revision fails."""
    config: str = ""
    """Name of a deployment configuration, or the number or percentage (`75%`) of instances that must stay in service.
    Empty means the group's configuration."""
    location: str = ""
    """CodeDeploy's `RevisionLocation` as JSON; empty if there is an `artifact`."""
    options: str = ""
    """Further members of CodeDeploy's `CreateDeployment` as JSON, for example `targetInstances`."""
    group_id: DeploymentGroupId = NO_DEPLOYMENT_GROUP
    """Id of the group for which the request was allowed. Without it, the names select the group or create it."""


class DeploymentStopRequested(Event, topic="deploy.requests", key="application"):
    """A request to end a deployment now. Its running scripts are stopped."""

    application: str
    group: str
    deployment_id: str
    reason: str
    """Who stopped it, for example `stopped by an operator`."""
    rollback: bool = True
    """Whether the instances that got the new revision get the last good one again."""


class DeploymentChanged(Event, topic="deploy.status", key="deployment_id"):
    """The current state of a deployment. The newest record of a key counts."""

    deployment_id: str
    group_id: str
    application: str
    group: str
    revision: str
    creator: str
    """As requested, or `rollback:<deployment>`, or `join` for instances that joined the group."""
    status: str
    """`Created`, `Queued`, `InProgress`, `Ready` (waits for the traffic to be switched), `Baking` (the old instances
    wait for a rollback), `Succeeded`, `Failed` or `Stopped`."""
    created_at_ms: int
    changed_at_ms: int
    paused: bool = False
    reason: str = ""
    """Why it failed, was stopped or waits."""
    error_code: str = ""
    """CodeDeploy's code for the reason of a failure or stop, for example `HEALTH_CONSTRAINTS`."""
    rollback_id: str = ""
    """The deployment that rolls this one back; empty if there is none."""
    targets: dict[str, int] = msgspec.field(default_factory=dict)
    """Number of instances by their status. Empty until the deployment has started."""
    blue_green: bool = False
    artifact: str = ""
    appspec: str = ""
    ignore_application_stop_failures: bool = False
    config: str = ""
    location: str = ""
    options: str = ""
    number: int = 0
    """Position among the deployments of its group, in the order of their creation. The first has 1."""
    warnings: list[str] = msgspec.field(default_factory=list)
    """What has no effect in its AppSpec, its alarms or its tag filters."""


class DeploymentTargetChanged(Event, topic="deploy.targets", key="deployment_id"):
    """An instance in a deployment has a new status, or one of its lifecycle events has."""

    deployment_id: str
    instance: str
    status: str
    """`Pending`, `InProgress`, `Ready` (between two phases), `Succeeded`, `Failed` or `Skipped`."""
    changed_at_ms: int
    message: str = ""
    """Why the instance failed, was skipped or waits."""
    label: str = ""
    """With `Pending`: `Blue` for an original instance of a blue/green deployment, `Green` for a replacement."""
    planned: list[str] = msgspec.field(default_factory=list)
    """With `Pending`: the instance's lifecycle events, in order."""
    step: Step | None = None


class DeploymentFinished(Event, topic="deploy.results", key="group"):
    """A deployment has ended. Its state no longer changes."""

    deployment_id: str
    application: str
    group: str
    revision: str
    creator: str
    status: str
    """`Succeeded`, `Failed` or `Stopped`."""
    reason: str
    """Why it failed or was stopped; empty if it succeeded."""
    warnings: list[str] = msgspec.field(default_factory=list)
    """What has no effect in its AppSpec, its alarms or its tag filters."""


class DeployCatalogChanged(Event, topic="deploy.catalog", key="entry"):
    """An application, group, configuration, instance, fleet, load balancer or alarm was stored or deleted."""

    entry: str
    """`<kind>/<id or name>`."""
    document: str
    """The entry as JSON; empty if it was deleted."""
    previous: str = ""
    """The entry before this change; empty if it is new."""


class AgentSeen(Event, topic="deploy.agents", key="instance"):
    """The agent of an instance asked for commands. Published at most once a minute for each instance."""

    instance: str
    seen_at_ms: int


# Events for `deploy.step`.


class DeploymentAccepted(Event, topic="deploy.events", key="group_id"):
    """The group of a request was found or created. If there is a problem, the deployment fails."""

    group_id: str
    spec: DeploymentSpec
    problem: str = ""


class DeploymentPrepared(Event, topic="deploy.events", key="group_id"):
    """The revision of a deployment was fetched and checked, and its course was planned."""

    group_id: str
    deployment_id: str
    artifact: str = ""
    plan: Plan | None = None
    """None if the deployment cannot start."""
    error_code: str = ""
    problem: str = ""
    warnings: list[str] = msgspec.field(default_factory=list)


class DeploymentSignalled(Event, topic="deploy.events", key="group_id"):
    """A person, a pipeline or an alarm steers a deployment."""

    group_id: str
    deployment_id: str
    signal: str
    """`stop`, `alarm`, `warn` (one warning per line), `pause`, `resume`, `switch` (ends `Ready`) or `finish` (ends `Baking`)."""
    reason: str = ""
    rollback: bool | None = None
    """With `stop`: whether to roll back. None leaves that to the group's settings."""


class DeploymentStepReported(Event, topic="deploy.events", key="group_id"):
    """An agent or `deploy.traffic` reports on a command."""

    group_id: str
    deployment_id: str
    instance: str
    command_id: str
    step: Step | None = None
    """None for a heartbeat."""
    budget_ms: int = 0
    """With a step `InProgress`: its maximum duration."""
    waits_for: str = ""
    """With a heartbeat: the other deployment that keeps the instance busy."""


class DeploymentTimerFired(Event, topic="deploy.events", key="group_id"):
    """A deadline or a wait of the group's deployment may have ended. `deploy.step` schedules this event."""

    group_id: str
    due_at_ms: int


class GroupMembershipChanged(Event, topic="deploy.events", key="group_id"):
    """An instance with an agent has joined or left a deployment group."""

    group_id: str
    instance: str
    joined: bool
    at_ms: int


# Work that `deploy.step` hands to others.


class PreparationRequested(Event, topic="deploy.tasks", key="group_id"):
    """A deployment is next in its group. The reply is `DeploymentPrepared`."""

    group_id: str
    spec: DeploymentSpec


class AlarmCheckRequested(Event, topic="deploy.tasks", key="group_id"):
    """The alarms of a running deployment must be read. If one is on, the reply is `DeploymentSignalled`."""

    group_id: str
    deployment_id: str
    alarms: list[str]
    ignore_errors: bool


class RetirementRequested(Event, topic="deploy.tasks", key="group_id"):
    """A blue/green deployment has ended, and one of its fleets has no traffic."""

    group_id: str
    balancer: str
    retirement: Retirement


class TrafficChangeRequested(Event, topic="deploy.traffic", key="balancer"):
    """A change of one instance in a load balancer. It replaces an earlier change that has not ended."""

    balancer: str
    instance: str
    action: str
    """`block` and `allow` are answered by `DeploymentStepReported`. `weigh` and `remove` have no reply, nor has
    `check`, which names no instance and compares HAProxy with the wanted state."""
    weight: int = 100
    """For `allow` and `weigh`; 1 to 256."""
    up_min: int = 0
    """For `block`: how many other servers must be healthy before a healthy one is taken out."""
    group_id: str = ""
    deployment_id: str = ""
    command_id: str = ""


class AgentCommandIssued(Event, topic="deploy.commands", key="instance"):
    """A command for the agent of one instance. The agent trusts only the signed payload."""

    instance: str
    command_id: str
    deployment_id: str
    artifact: str
    """Artifact that the instance may download because of this command."""
    stops: bool
    """Whether it ends the instance's work for the deployment. The gateway then withdraws the earlier commands."""
    payload: bytes
    """The command as JSON. The signature covers exactly these bytes."""
    signature: bytes
    """Ed25519 signature with the system's deployment key."""
    expires_at_ms: int
    instance_id: InstanceId
    """Distinguishes the instance from a later one with the same name."""


def derive_deployment_id(seed: str) -> str:
    """Returns an id in CodeDeploy's form, for example `d-4ZK7Q2MNA`. The same seed gives the same id."""
    return "d-" + base64.b32encode(hashlib.sha256(seed.encode()).digest()).decode()[:9]
