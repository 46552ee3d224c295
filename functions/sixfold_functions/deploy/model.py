"""State of a group's deployments: record types, and the table of a deployment's statuses.

`rollout.py` changes this state.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from sixfold_events import Event
from sixfold_events.types.deploy import DeploymentChanged, DeploymentFinished, DeploymentSpec, Phase, Plan, Retirement

RECENT_IDS_MAX = 100
"""Number of deployment ids that a group remembers to detect repeated requests."""
QUEUE_MAX = 100
"""Number of deployments that can wait in a group."""
ROLLBACK = "rollback:"
"""Prefix of the `creator` of a rollback. The id of the deployment that it reverts follows."""
JOIN = "join"
"""The `creator` of a deployment to instances that joined the group."""
WEIGHT = 100
"""Weight of an instance in a load balancer, except while traffic moves in steps."""
_LISTED_NAMES_MAX = 5

CREATED = "Created"
QUEUED = "Queued"
PENDING = "Pending"
IN_PROGRESS = "InProgress"
READY = "Ready"
BAKING = "Baking"
SUCCEEDED = "Succeeded"
FAILED = "Failed"
STOPPED = "Stopped"
SKIPPED = "Skipped"
ENDED = (SUCCEEDED, FAILED, STOPPED)
"""Final statuses of a deployment."""
TARGET_ENDED = (SUCCEEDED, FAILED, SKIPPED)
"""Final statuses of an instance in a deployment."""

NEXT: Mapping[str, tuple[str, ...]] = {
    QUEUED: (CREATED, FAILED, STOPPED),
    CREATED: (IN_PROGRESS, FAILED, STOPPED),
    IN_PROGRESS: (READY, BAKING, SUCCEEDED, FAILED, STOPPED),
    READY: (IN_PROGRESS, FAILED, STOPPED),
    BAKING: (SUCCEEDED, FAILED, STOPPED),
}
"""The statuses that can follow each status of a deployment."""

BLOCK = ("BeforeBlockTraffic", "BlockTraffic", "AfterBlockTraffic")
INSTALL = (
    *("ApplicationStop", "DownloadBundle", "BeforeInstall", "Install"),
    *("AfterInstall", "ApplicationStart", "ValidateService"),
)
ALLOW = ("BeforeAllowTraffic", "AllowTraffic", "AfterAllowTraffic")
"""The lifecycle events, in their order. Source: CodeDeploy user guide, "AppSpec hooks section"."""
TRAFFIC: Mapping[str, str] = {"BlockTraffic": "block", "AllowTraffic": "allow"}
"""The lifecycle events that the load balancer runs, with their actions. Agents run all others."""
OLD_SCRIPTS = ("BeforeBlockTraffic", "AfterBlockTraffic", "ApplicationStop")
"""The lifecycle events whose scripts come from the installed revision."""


def is_repair(spec: DeploymentSpec | DeploymentChanged) -> bool:
    """Returns whether a deployment is a repair: a rollback, or a deployment to instances that joined the group.

    A repair installs a revision that has already succeeded. It continues after a failure, and is not rolled back.
    """
    return spec.creator == JOIN or spec.creator.startswith(ROLLBACK)


def build_repair(good: DeploymentSpec, deployment_id: str, creator: str, only: list[str]) -> DeploymentSpec:
    """Returns a deployment that repairs some instances by installing the revision of an earlier deployment again.

    `good` is the earlier deployment. `only` lists the instances to repair.
    """
    return msgspec.structs.replace(
        good, deployment_id=deployment_id, creator=creator, only=only, config="", ignore_application_stop_failures=True
    )


@dataclass(frozen=True, kw_only=True)
class Limits:
    """Timeouts of a rollout, in milliseconds."""

    agent_timeout_ms: int = 60_000
    """An agent that has a command sends reports or heartbeats. After this long without one, it is considered dead."""
    step_ms_max: int = 3_600_000
    """Maximum duration of a lifecycle event, as in CodeDeploy. Also the longest wait for a busy instance."""
    grace_ms: int = 15_000
    """Added to the time that the agent requests, so that the agent's own timeout report arrives first."""
    prepare_ms: int = 1_800_000
    """Maximum time to fetch the revision and start instances."""
    alarms_ms: int = 2_000
    """Interval between two checks of a deployment's alarms."""
    late_ms: int = 1_000
    """If a timer fires later than this after its due time, the system was down."""


class Target(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """Progress of one instance in the current phase of a deployment.

    The fields `first` and `position` are indexes in the phase's list of lifecycle events.
    """

    first: int
    """Position at which its current command started."""
    position: int
    """Position of the lifecycle event that runs or is next."""
    started: bool = False
    """Whether the start of that lifecycle event was reported."""
    due_ms: int
    """Deadline for the next report or heartbeat."""
    limit_ms: int
    """Deadline for the next report. Heartbeats do not extend it."""


class Deployment(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one deployment to a group of instances: its status, its plan and its progress."""

    spec: DeploymentSpec
    created_ms: int
    number: int = 0
    """See `DeploymentChanged.number`."""
    status: str
    plan: Plan | None = None
    """None until it is prepared."""
    phase: int = 0
    """Index of the current phase."""
    started_count: int = 0
    """How many of the phase's instances were started or skipped."""
    targets: dict[str, Target] = {}
    """Instances in progress."""
    statuses: dict[str, str] = {}
    """Status of each instance."""
    failures: tuple[str, ...] = ()
    """One `<instance>: <error>` for each failed instance."""
    wait_until_ms: int = 0
    """When the preparation times out, or when the wait after the phase ends; 0 while instances work."""
    alarms_at_ms: int = 0
    """Time of the next check of its alarms; 0 if it has none."""
    paused: bool = False
    reason: str = ""
    error_code: str = ""
    rollback_id: str = ""
    warnings: tuple[str, ...] = ()

    @property
    def id(self) -> str:
        return self.spec.deployment_id

    @property
    def current_phase(self) -> Phase:
        assert self.plan is not None, "a deployment has phases once it is prepared"
        return self.plan.phases[self.phase]

    def get_command_id(self, instance: str) -> str:
        """Returns the id of the command that `instance` is running now. The deployment to it must be in progress."""
        return f"{self.id}/{instance}/{self.phase}.{self.targets[instance].first}"

    @property
    def has_capacity(self) -> bool:
        """Whether the deployment may take one more instance out of service.

        Failed instances count as out of service, except in a rollback or a deployment to newly joined instances, and
        after the installation of a blue/green deployment.
        """
        assert self.plan is not None, "a deployment has instances once it is prepared"
        phase = self.current_phase
        busy = len(self.targets)
        failed = 0 if is_repair(self.spec) or self.is_switching else len(self.failures)
        failed_here = failed and sum(self.statuses[instance] == FAILED for instance in phase.instances)
        return busy + failed < self.plan.down_max and busy + failed_here < phase.down_max

    @property
    def is_switching(self) -> bool:
        """Whether it is blue/green, and past the phases that install the revision."""
        return bool(self.plan and self.plan.labels) and self.current_phase.events != list(INSTALL)

    @property
    def switches_back(self) -> bool:
        """Whether it is the rollback of a blue/green deployment."""
        return bool(self.plan and self.plan.labels) and is_repair(self.spec)

    @property
    def deadline_ms(self) -> int:
        """The next time at which a timeout, the end of a wait or an alarm check is due; 0 if there is none."""
        times = [min(target.due_ms, target.limit_ms) for target in self.targets.values()]
        times += [self.alarms_at_ms, 0 if self.paused and self.plan else self.wait_until_ms]
        return min(filter(None, times), default=0)

    def events(self, group_id: str, now_ms: int) -> list[Event]:
        """Returns the events that announce the deployment's current state."""
        fields = msgspec.structs.asdict(self.spec)
        del fields["only"]
        changed = DeploymentChanged(
            **{**fields, "config": self.plan.config if self.plan else self.spec.config},
            group_id=group_id,
            status=self.status,
            paused=self.paused,
            reason=self.reason,
            error_code=self.error_code,
            rollback_id=self.rollback_id,
            warnings=list(self.warnings),
            targets=dict(Counter(self.statuses.values())),
            blue_green=bool(self.plan and self.plan.labels),
            number=self.number,
            created_at_ms=self.created_ms,
            changed_at_ms=now_ms,
        )
        if self.status not in ENDED:
            return [changed]
        finished_fields = {name: getattr(changed, name) for name in DeploymentFinished.__struct_fields__}
        return [changed, DeploymentFinished(**finished_fields)]


class Group(msgspec.Struct, frozen=True, kw_only=True):
    """State of a deployment group."""

    id: str
    current: Deployment | None = None
    queue: tuple[Deployment, ...] = ()
    created_count: int = 0
    """Number of deployments that the group has had."""
    last_good: DeploymentSpec | None = None
    """The last requested deployment that succeeded."""
    last_good_ms: int = 0
    """When `last_good` was created. Instances that joined earlier took part in it."""
    unhealthy: frozenset[str] = frozenset()
    """Instances whose last deployment failed. They come first in the next one."""
    joined: tuple[str, ...] = ()
    """Instances that wait for the last good revision."""
    recent_ids: tuple[str, ...] = ()
    """Ids of the most recent deployments, newest last."""
    abandoned: tuple[str, ...] = ()
    """Ids of deployments that ended during their preparation. That preparation may still start instances."""
    armed_ms: int = 0
    """When the group's timer fires; 0 if no timer is set."""


class AgentCommand(NamedTuple):
    """A decision to send a command to the agent of `instance`: run the lifecycle events `events`.

    If `events` is empty, the agent ends its work for the deployment.
    """

    spec: DeploymentSpec
    instance: str
    command_id: str
    events: tuple[str, ...] = ()
    ignore_failures: tuple[str, ...] = ()


class Timer(NamedTuple):
    """A decision to set the deployment group's timer to `due_ms`, or to cancel the timer if `due_ms` is 0."""

    due_ms: int


def exclude_instances(retirement: Retirement, instances: frozenset[str]) -> Retirement:
    """Returns a copy of `retirement`, the plan to take instances out of service, that leaves out `instances`."""
    remaining = [instance for instance in retirement.instances if instance not in instances]
    return msgspec.structs.replace(retirement, instances=remaining)


def join_names(items: Sequence[str]) -> str:
    """Joins the first few `items` for a message, and adds how many more there are."""
    unlisted_count = len(items) - _LISTED_NAMES_MAX
    return "; ".join(items[:_LISTED_NAMES_MAX]) + (f"; and {unlisted_count} more" if unlisted_count > 0 else "")


def shorten(message: str, chars_max: int) -> str:
    """Removes the middle of a message that is too long. Its start says what has failed, and its end what to do."""
    if len(message) <= chars_max:
        return message
    start_chars = chars_max // 3
    end_chars = chars_max - start_chars - 1
    return f"{message[:start_chars]}…{message[-end_chars:]}"


def format_still_serving(instances: Sequence[str]) -> str:
    """Returns a sentence about new instances that could not be taken out of the traffic; empty if there are none."""
    advice = "Remove them with `sixfold deploy instances deregister` when the old instances are healthy"
    return f". These new instances may still get traffic: {join_names(instances)}. {advice}" if instances else ""
