"""A deployment group without I/O, for the tests of plans and rollouts."""

from __future__ import annotations

from typing import Any

import msgspec

from sixfold_events.types import deploy as events
from sixfold_events.types.deploy import DeploymentChanged, DeploymentSpec, Step, TrafficChangeRequested
from sixfold_functions.deploy import catalog, model, plan
from sixfold_functions.deploy.entries import Config, Group, Reference, Selection
from sixfold_functions.deploy.model import AgentCommand
from sixfold_functions.deploy.step import rollout

LIMITS = model.Limits(agent_timeout_ms=60_000, grace_ms=1_000)
FOUR = ("i-1", "i-2", "i-3", "i-4")
GREEN = ("g-1", "g-2")
GREEN_ZONES = {"g-1": "a", "g-2": "b"}
NEW_FLEET = Selection(fleets=(Reference("new"),))
AWS: dict[str, Any] = {"sixfold": {}}
"""A group as CodeDeploy's API creates it: the configuration decides how many instances may fail."""
BALANCED: dict[str, Any] = {
    "deploymentStyle": {"deploymentType": "IN_PLACE", "deploymentOption": "WITH_TRAFFIC_CONTROL"},
    "loadBalancerInfo": {"targetGroupInfoList": [{"name": "web"}]},
}


def blue_green(*, manual: bool = False, keep_minutes: int = 0, steps: tuple[int, ...] = ()) -> dict[str, Any]:
    return {
        **BALANCED,
        "deploymentStyle": {"deploymentType": "BLUE_GREEN", "deploymentOption": "WITH_TRAFFIC_CONTROL"},
        "sixfold": {"stopOnFailure": True, "trafficSteps": steps, "stepS": 10},
        "blueGreenDeploymentConfiguration": {
            "greenFleetProvisioningOption": {"action": "COPY_AUTO_SCALING_GROUP"},
            "deploymentReadyOption": {"actionOnTimeout": "STOP_DEPLOYMENT" if manual else "CONTINUE_DEPLOYMENT"},
            "terminateBlueInstancesOnDeploymentSuccess": {
                "action": "TERMINATE",
                "terminationWaitTimeInMinutes": keep_minutes,
            },
        },
    }


class World:
    """A group, with agents and a load balancer that do one lifecycle event whenever a test says so."""

    def __init__(self, *instances: str, zones: str = "", configs: dict[str, Any] | None = None, **group: Any) -> None:
        self.settings = catalog.new_group("app", "production", "g")
        self.configure(group)
        self.zones = dict(zip(instances, zones or "a" * len(instances), strict=True))
        self.configs = {
            name: msgspec.convert({"deploymentConfigName": name, **config}, Config)
            for name, config in (configs or {}).items()
        }
        self.group = model.Group(id="g")
        self.now_ms = 1_000
        self.timer_ms = 0
        self.effects: list[rollout.Effect] = []
        self.work: dict[str, tuple[str, str, list[str]]] = {}
        """By instance: the deployment, the command, and its lifecycle events that are left."""
        self.completed: list[tuple[str, str]] = []
        self.traffic: dict[str, int] = {}
        """Weights of the instances that get requests."""
        self.halfway = set[str]()
        """Instances between ApplicationStop and a successful ValidateService."""
        self.prepares = True
        self.twice = False

    def configure(self, members: dict[str, Any]) -> None:
        """Changes settings of the group, which have CodeDeploy's names."""
        self.settings = msgspec.convert({**msgspec.to_builtins(self.settings), **members}, Group)

    def send(self, event: rollout.GroupEvent) -> None:
        self.group, effects = rollout.decide(self.group, event, self.now_ms, LIMITS)
        self.group = msgspec.msgpack.decode(msgspec.msgpack.encode(self.group), type=model.Group)
        if self.twice and not isinstance(event, events.DeploymentSignalled | events.GroupMembershipChanged):
            again, repeated_effects = rollout.decide(self.group, event, self.now_ms, LIMITS)
            assert (again, [effect for effect in repeated_effects if not isinstance(effect, model.Timer)]) == (
                self.group,
                [],
            )
        self.effects += effects
        for effect in effects:
            self._execute(effect)
        for effect in effects:
            if isinstance(effect, events.PreparationRequested) and self.prepares:
                self.prepare(effect.spec)

    def _execute(self, effect: rollout.Effect) -> None:
        match effect:
            case model.Timer():
                self.timer_ms = effect.due_ms
            case AgentCommand(events=()):
                self.work.pop(effect.instance, None)
            case AgentCommand():
                self.work[effect.instance] = (effect.spec.deployment_id, effect.command_id, list(effect.events))
            case TrafficChangeRequested(action="weigh") if effect.instance in self.traffic:
                self.traffic[effect.instance] = effect.weight
            case TrafficChangeRequested(action="block" | "allow") if effect.command_id:
                name = f"{effect.action.title()}Traffic"
                self.work[effect.instance] = (effect.deployment_id, effect.command_id, [name])

    def prepare(self, spec: DeploymentSpec) -> None:
        prepared = events.DeploymentPrepared(group_id="g", deployment_id=spec.deployment_id, artifact=spec.artifact)
        group_settings = plan.resolve_settings(self.settings, spec)
        try:
            config = plan.resolve_config(spec.config or group_settings.config_name, self.configs)
            outline = plan.build_outline(group_settings, spec, config)
            if not any(not spec.only or instance in spec.only for instance in self.zones):
                raise plan.PlanError("NO_INSTANCES", "none")
            if plan.is_blue_green(group_settings, spec):
                planned = plan.add_blue_green_phases(
                    outline, group_settings, config, list(self.zones), GREEN_ZONES, NEW_FLEET
                )
            else:
                planned = plan.add_in_place_phases(outline, group_settings, spec, config, self.zones)
            self.send(msgspec.structs.replace(prepared, plan=planned))
        except plan.PlanError as error:
            self.send(msgspec.structs.replace(prepared, error_code=error.code, problem=str(error)))

    def request(self, name: str, config: str = "", problem: str = "") -> None:
        spec = DeploymentSpec(
            deployment_id=name, application="web", group="production", revision=f"r-{name}", artifact=name,
            creator="user", config=config,
        )  # fmt: skip
        self.send(events.DeploymentAccepted(group_id="g", spec=spec, problem=problem))

    def report(self, instance: str, name: str, status: str, *, like: str = "", **fields: Any) -> None:
        """A report of `instance` on its own command, or on that of the instance `like`. No name: a heartbeat."""
        deployment, command, _ = self.work[like or instance]
        step = Step(lifecycle_event=name, status=status, message="no good") if name else None
        ids: dict[str, Any] = {"group_id": "g", "deployment_id": deployment, "command_id": command}
        self.send(events.DeploymentStepReported(**ids, instance=instance, step=step, **fields))

    def step(self, instance: str, *, fails: bool = False) -> str:
        """Does the next lifecycle event of an instance, and returns its name."""
        work = self.work[instance]
        name = work[2].pop(0)
        if name == "ApplicationStop":
            self.halfway.add(instance)
        if not fails:
            self.completed.append((instance, name))
            self.halfway -= {instance} if name == "ValidateService" else set()
            if name == "BlockTraffic":
                self.traffic.pop(instance, None)
            elif name == "AllowTraffic":
                allows = [
                    request for request in self.effects_of_type(TrafficChangeRequested) if request.command_id == work[1]
                ]
                self.traffic[instance] = allows[0].weight
        self.report(instance, name, "Failed" if fails else "Succeeded")
        if self.work.get(instance) is work and (fails or not work[2]):
            del self.work[instance]
        return name

    def run(self, *failing: str, until: str = "", at: str = "ValidateService") -> None:
        """Works until nothing is left, or until the event `until` is next. `failing` instances fail once, `at`."""
        pending_failures = set(failing)
        while self.work:
            instance, (_, _, names) = next(iter(self.work.items()))
            if names[0] == until:
                return
            fails = instance in pending_failures and names[0] == at
            pending_failures -= {instance} if fails else set()
            self.step(instance, fails=fails)

    def deploy(self, name: str, *failing: str, config: str = "", **options: str) -> DeploymentChanged:
        self.completed.clear()
        self.request(name, config)
        self.run(*failing, **options)
        return self.state(name)

    def signal(self, name: str, signal: str, *, rollback: bool | None = None) -> None:
        ids = {"group_id": "g", "deployment_id": name}
        self.send(events.DeploymentSignalled(**ids, signal=signal, reason="asked", rollback=rollback))

    def member(self, instance: str, *, joined: bool, ago_ms: int = 0) -> None:
        self.zones = {**self.zones, instance: "a"} if joined else {k: v for k, v in self.zones.items() if k != instance}
        at_ms = self.now_ms - ago_ms
        self.send(events.GroupMembershipChanged(group_id="g", instance=instance, joined=joined, at_ms=at_ms))

    def wait(self, seconds: float, *, down: bool = False) -> None:
        """Lets time pass. Timers fire when they are due, or at the end if the system is `down`."""
        end_ms = self.now_ms + int(seconds * 1000)
        while 0 < self.timer_ms <= end_ms:
            due_ms, self.timer_ms = self.timer_ms, 0
            self.now_ms = end_ms if down else max(self.now_ms, due_ms)
            self.send(events.DeploymentTimerFired(group_id="g", due_at_ms=due_ms))
        self.now_ms = end_ms

    def effects_of_type[T](self, cls: type[T]) -> list[T]:
        return [effect for effect in self.effects if isinstance(effect, cls)]

    def state(self, name: str) -> DeploymentChanged:
        return [event for event in self.effects_of_type(DeploymentChanged) if event.deployment_id == name][-1]

    def targets(self, name: str) -> dict[str, str]:
        changes = self.effects_of_type(events.DeploymentTargetChanged)
        return {event.instance: event.status for event in changes if event.deployment_id == name}

    def instances_that_ran(self, name: str) -> list[str]:
        return [instance for instance, event_name in self.completed if event_name == name]

    def retirements(self) -> list[tuple[list[str], bool]]:
        return [
            (event.retirement.instances, bool(event.retirement.selection))
            for event in self.effects_of_type(events.RetirementRequested)
        ]


def released_world(*instances: str, **options: Any) -> World:
    """A world in which the deployment `good` has succeeded in place."""
    later = {name: options.pop(name) for name in ("blueGreenDeploymentConfiguration",) if name in options}
    style = {"deploymentStyle": options["deploymentStyle"], **later} if later else {}
    world = World(*instances, **{**options, **(BALANCED if later else {})})
    assert world.deploy("good").status == "Succeeded"
    world.configure(style)
    return world
