"""Plans a deployment: which instances run which lifecycle events, how many at a time, and the waits.

The functions are pure. They take the documents of `catalog.py` and return a `Plan`, which `rollout.py` follows.
Source: CodeDeploy user guide, "Instance health", "Deployment configurations" and "AppSpec hooks section".
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from sixfold_events.types.deploy import DeploymentSpec, Phase, Plan, Retirement
from sixfold_functions.deploy import model

Document = Mapping[str, Any]

INSTANCES_MAX = 1000
"""Number of instances that a deployment can install on; the same limit as CodeDeploy's."""
STEPS_MAX = 10
"""Maximum number of traffic steps. Each step has a weight for every instance, and a plan must fit into one record."""
READY_MINUTES = 2880
"""How long a deployment stays `Ready` if the group names no time; CodeDeploy's maximum."""
PREFIX = "CodeDeployDefault."
BUILT_IN: Mapping[str, Document] = {
    f"{PREFIX}OneAtATime": {"minimumHealthyHosts": {"type": "FLEET_PERCENT", "value": 99}},
    f"{PREFIX}HalfAtATime": {"minimumHealthyHosts": {"type": "FLEET_PERCENT", "value": 50}},
    f"{PREFIX}AllAtOnce": {"minimumHealthyHosts": {"type": "HOST_COUNT", "value": 0}},
}
"""The predefined deployment configurations for servers."""
CONFIGS = (
    "OneAtATime, HalfAtATime, AllAtOnce, the name of your own configuration, or how many instances must stay in "
    "service, for example 4 or 75%"
)
"""Describes the values that `resolve_config` accepts, for help texts and error messages."""
_WEIGHT_MAX = 256
_MINUTE_MS = 60_000


class PlanError(Exception):
    """A deployment cannot begin. `code` is CodeDeploy's `ErrorCode`."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class Extras(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """Settings of a deployment group that only Sixfold has, not CodeDeploy. They are in the group's field `sixfold`."""

    stop_on_failure: bool = False
    """Whether the first failed instance fails the deployment, whatever the configuration allows."""
    traffic_steps: tuple[int, ...] = ()
    """Blue/green: percentages of the traffic, 1 to 99, that the new instances get in steps before 100."""
    step_s: float = 60.0
    """How long each of these steps lasts."""


def resolve_config(name: str, stored: Mapping[str, Document]) -> Document:
    """Returns the deployment configuration `name`. Raises PlanError if there is none.

    `name` is a configuration in `stored`, a built-in one such as OneAtATime, or the number or percentage of instances
    that must stay in service.
    """
    for full_name in (name, PREFIX + name):
        if config := stored.get(full_name) or BUILT_IN.get(full_name):
            return {**config, "deploymentConfigName": full_name}
    if match := re.fullmatch(r"([0-9]{1,4})|([0-9]{1,2})%", name):
        kind = "HOST_COUNT" if match[1] else "FLEET_PERCENT"
        return {"deploymentConfigName": name, "minimumHealthyHosts": {"type": kind, "value": int(match[1] or match[2])}}
    raise PlanError("HEALTH_CONSTRAINTS_INVALID", f"config is {name[:120]!r}; expected {CONFIGS}")


def down_max(config: Document, instances: int) -> int:
    """Returns how many of `instances` may be out of service at a time; 0 if all must stay."""
    if config["deploymentConfigName"] == f"{PREFIX}OneAtATime":
        return 1
    spare = _spare(config.get("minimumHealthyHosts", {}), instances)
    return max(1, spare) if config["deploymentConfigName"] in BUILT_IN else spare


def _spare(healthy_min: Document, instances: int) -> int:
    value: int = healthy_min.get("value", 0)
    if healthy_min.get("type") == "FLEET_PERCENT":
        value = math.ceil(instances * value / 100)
    return max(0, instances - value)


def effective_settings(group: Document, spec: DeploymentSpec) -> Document:
    """Returns the settings of a deployment group. The options of the deployment `spec` override them."""
    options = json.loads(spec.options or "{}")
    settings = {**group, "targetInstances": options.get("targetInstances")}
    for option, member in (
        ("autoRollbackConfiguration", "autoRollbackConfiguration"),
        ("overrideAlarmConfiguration", "alarmConfiguration"),
    ):
        if option in options:
            settings[member] = options[option]
    return settings


def is_blue_green(settings: Document, spec: DeploymentSpec) -> bool:
    """Returns whether the deployment is blue/green, which means that it replaces the group's instances.

    A deployment to a given list of instances (`spec.only`) is never blue/green: it always updates them in place.
    """
    return settings.get("deploymentStyle", {}).get("deploymentType") == "BLUE_GREEN" and not spec.only


def balancer_names(group: Document) -> list[str]:
    """Returns the names of a group's load balancers."""
    info = group.get("loadBalancerInfo", {})
    return [
        balancer.get("name", "") for balancer in (*info.get("targetGroupInfoList", ()), *info.get("elbInfoList", ()))
    ]


def outline(settings: Document, spec: DeploymentSpec, config: Document) -> Plan:
    """Returns a plan that has the load balancer, alarms and rollback settings, but no phases yet.

    Raises PlanError if the deployment controls traffic and the group does not have exactly one load balancer.
    """
    balancer = ""
    if settings.get("deploymentStyle", {}).get("deploymentOption") == "WITH_TRAFFIC_CONTROL":
        names = balancer_names(settings)
        if len(names) != 1:
            raise PlanError(
                "ELB_INVALID_INSTANCE", f"the group has {len(names)} load balancers; traffic control needs exactly one"
            )
        balancer = names[0]
    alarms, rollback = settings.get("alarmConfiguration", {}), settings.get("autoRollbackConfiguration", {})
    watched = alarms.get("enabled") and not model.is_repair(spec)  # an alarm must not stop a rollback
    return Plan(
        phases=[],
        config=config["deploymentConfigName"],
        balancer=balancer,
        alarms=[alarm.get("name", "") for alarm in alarms.get("alarms", ())] if watched else [],
        ignore_alarm_errors=alarms.get("ignorePollAlarmFailure", False),
        rollback_on=rollback.get("events", []) if rollback.get("enabled") else [],
    )


def in_place(plan: Plan, settings: Document, spec: DeploymentSpec, config: Document, zones: Mapping[str, str]) -> Plan:
    """Adds the phases of an in-place deployment to `plan`. `zones` has the zone of each instance of the group.

    Raises PlanError if the configuration lets no instance go out of service.
    """
    repair = model.is_repair(spec)
    instances = [instance for instance in zones if not spec.only or instance in spec.only]
    spare = down_max(config, len(zones))
    single_phase = Phase(
        instances=instances,
        events=[*model.BLOCK, *model.INSTALL, *model.ALLOW] if plan.balancer else [*model.INSTALL],
        down_max=len(instances) if spec.creator == model.JOIN else max(spare, repair),
        failures_max=len(instances) if repair else _failures_max(settings, spare, len(instances)),
        up_min=int(spare < len(zones)),
    )
    phases = (
        _split_by_zone(single_phase, config["zonalConfig"], zones)
        if "zonalConfig" in config and not repair
        else [single_phase]
    )
    for phase in phases:
        if not phase.down_max:
            raise PlanError(
                "HEALTH_CONSTRAINTS",
                f"the configuration {plan.config} keeps all {len(phase.instances)} instances in service; choose a "
                "smaller number",
            )
    return replace(plan, phases=phases, down_max=single_phase.down_max)


def _failures_max(settings: Document, spare: int, instances: int) -> int:
    return 0 if _extras(settings).stop_on_failure else min(spare, instances - 1)


def _extras(settings: Document) -> Extras:
    return msgspec.convert(settings.get("sixfold", {}), Extras)


def _split_by_zone(single_phase: Phase, zonal: Document, zones: Mapping[str, str]) -> list[Phase]:
    """Splits the deployment phase `single_phase` into one phase per zone, with a waiting time between the phases."""
    phases: list[Phase] = []
    for zone in sorted({zones[instance] for instance in single_phase.instances}):
        size = sum(instance_zone == zone for instance_zone in zones.values())
        wait_s = zonal.get("monitorDurationInSeconds", 0)
        phase = replace(
            single_phase,
            instances=[instance for instance in single_phase.instances if zones[instance] == zone],
            down_max=min(single_phase.down_max, _spare(zonal.get("minimumHealthyHostsPerZone", {}), size)),
            wait_ms=1000 * (wait_s if phases else zonal.get("firstZoneMonitorDurationInSeconds", wait_s)),
        )
        phases.append(phase)
    return [*phases[:-1], replace(phases[-1], wait_ms=0)]


def blue_green(
    plan: Plan, settings: Document, config: Document, blue: Sequence[str], green: Sequence[str], selection: Document
) -> Plan:
    """Adds the phases of a blue/green deployment to `plan`. `blue` lists the old instances, `green` the new ones.

    `selection` holds the settings that make the deployment group use the new instances once the deployment succeeds.
    """
    configuration, extras = settings.get("blueGreenDeploymentConfiguration", {}), _extras(settings)
    ready, termination = (
        configuration.get("deploymentReadyOption", {}),
        configuration.get("terminateBlueInstancesOnDeploymentSuccess", {}),
    )
    green_phase = Phase(
        instances=list(green), failures_max=_failures_max(settings, down_max(config, len(green)), len(green))
    )
    install = replace(green_phase, events=[*model.INSTALL])
    if ready.get("actionOnTimeout") == "STOP_DEPLOYMENT":
        wait_ms = _MINUTE_MS * (ready.get("waitTimeInMinutes") or READY_MINUTES)
        install = replace(install, wait_ms=wait_ms, wait_status=model.READY)
    steps = [
        Phase(
            failures_max=green_phase.failures_max,
            weights=weights(percent, blue, green),
            wait_ms=int(extras.step_s * 1000),
        )
        for percent in (extras.traffic_steps if blue else ())
    ]
    allow = replace(steps[0] if steps else green_phase, instances=list(green), events=[*model.ALLOW])
    terminate = termination.get("action") == "TERMINATE"
    block = Phase(
        instances=list(blue),
        events=[*model.BLOCK],
        failures_max=green_phase.failures_max,
        up_min=1,
        ignore_agent_failures=True,
        weights=dict.fromkeys(green, model.WEIGHT) if steps else {},
        wait_ms=_MINUTE_MS * termination.get("terminationWaitTimeInMinutes", 0) if terminate and blue else 0,
        wait_status=model.BAKING,
    )
    return replace(
        plan,
        phases=[install, allow, *steps[1:], block],
        labels={**dict.fromkeys(blue, "Blue"), **dict.fromkeys(green, "Green")},
        after_success=Retirement(instances=list(blue), terminate=terminate, selection=json.dumps(selection)),
        after_failure=Retirement(instances=list(green), terminate=starts_instances(settings)),
    )


def starts_instances(settings: Document) -> bool:
    """Returns whether a blue/green deployment must launch its replacement instances itself.

    If not, the request that creates the deployment names existing instances.
    """
    option = settings.get("blueGreenDeploymentConfiguration", {}).get("greenFleetProvisioningOption", {})
    return option.get("action") == "COPY_AUTO_SCALING_GROUP" and not settings["targetInstances"]


def weights(percent: int, blue: Sequence[str], green: Sequence[str]) -> dict[str, int]:
    """Returns a load balancer weight for each instance. The `green` ones together get about `percent` % of traffic."""
    old, new = (100 - percent) / len(blue), percent / len(green)
    scale = _WEIGHT_MAX / max(old, new)
    return {**dict.fromkeys(blue, max(1, round(old * scale))), **dict.fromkeys(green, max(1, round(new * scale)))}


def switch_back(plan: Plan, statuses: Mapping[str, str]) -> Plan:
    """Returns the rollback of a blue/green deployment whose instances have `statuses`.

    The original instances get the traffic again, and then the new ones lose it. If no original instance is healthy, the
    last new one keeps its traffic.
    """
    blue = [instance for instance, label in plan.labels.items() if label == "Blue"]
    green = [instance for instance, label in plan.labels.items() if label == "Green"]
    lenient_phase = Phase(failures_max=len(plan.labels), ignore_agent_failures=True)
    allow = replace(
        lenient_phase,
        instances=[instance for instance in blue if statuses[instance] != model.SKIPPED],
        events=[*model.ALLOW],
        weights=dict.fromkeys(blue, model.WEIGHT),
    )
    return Plan(
        phases=[allow, replace(lenient_phase, instances=green, events=[*model.BLOCK], up_min=int(bool(blue)))],
        config=plan.config,
        balancer=plan.balancer,
        labels=plan.labels,
        after_success=plan.after_failure,
        after_failure=plan.after_failure,
    )
