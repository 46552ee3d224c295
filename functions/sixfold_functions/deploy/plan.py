"""Plans a deployment: which instances run which lifecycle events, how many at a time, and the waits.

The functions are pure. They take the structs of `entries.py` and return a `Plan`, which `rollout.py` follows.
Source: CodeDeploy user guide, "Instance health", "Deployment configurations" and "AppSpec hooks section".
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from sixfold_events.types.deploy import DeploymentSpec, Phase, Plan, Retirement
from sixfold_functions.deploy import model
from sixfold_functions.deploy.entries import (
    AlarmConfiguration,
    Config,
    Ec2TagSet,
    Group,
    MinimumHealthyHosts,
    Reference,
    RollbackConfiguration,
    Selection,
    TagFilters,
    ZonalConfig,
)

INSTANCES_MAX = 1000
"""Number of instances that a deployment can install on; the same limit as CodeDeploy's."""
STEPS_MAX = 10
"""Maximum number of traffic steps. Each step has a weight for every instance, and a plan must fit into one record."""
READY_MINUTES = 2880
"""How long a deployment stays `Ready` if the group names no time; CodeDeploy's maximum."""
PREFIX = "CodeDeployDefault."
BUILT_IN: Mapping[str, Config] = {
    PREFIX + name: Config(name=PREFIX + name, minimum_healthy_hosts=healthy_min)
    for name, healthy_min in (
        ("OneAtATime", MinimumHealthyHosts("FLEET_PERCENT", 99)),
        ("HalfAtATime", MinimumHealthyHosts("FLEET_PERCENT", 50)),
        ("AllAtOnce", MinimumHealthyHosts("HOST_COUNT", 0)),
    )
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
    """A deployment cannot start. `code` is CodeDeploy's `ErrorCode`."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class _TargetInstances(msgspec.Struct, frozen=True, rename="camel"):
    auto_scaling_groups: tuple[str, ...] = ()
    tag_filters: TagFilters = ()
    ec2_tag_set: Ec2TagSet = Ec2TagSet()


class _Options(msgspec.Struct, frozen=True, rename="camel"):
    """The members of `DeploymentSpec.options` that override settings of the group."""

    target_instances: _TargetInstances = _TargetInstances()
    auto_rollback_configuration: RollbackConfiguration | None = None
    override_alarm_configuration: AlarmConfiguration | None = None


class Settings(Group, frozen=True, kw_only=True):
    """The settings of a deployment group for one deployment."""

    replacements: Selection
    """The new instances that the request for a blue/green deployment names."""


def resolve_config(name: str, stored: Mapping[str, Config]) -> Config:
    """Returns the deployment configuration `name`. Raises PlanError if there is none.

    `name` is a configuration in `stored`, a built-in one such as OneAtATime, or the number or percentage of instances
    that must stay in service.
    """
    for full_name in (name, PREFIX + name):
        if config := stored.get(full_name) or BUILT_IN.get(full_name):
            return config
    if match := re.fullmatch(r"([0-9]{1,4})|([0-9]{1,2})%", name):
        kind = "HOST_COUNT" if match[1] else "FLEET_PERCENT"
        return Config(name=name, minimum_healthy_hosts=MinimumHealthyHosts(kind, int(match[1] or match[2])))
    raise PlanError("HEALTH_CONSTRAINTS_INVALID", f"config is {name[:120]!r}; expected {CONFIGS}")


def compute_down_max(config: Config, instances: int) -> int:
    """Returns how many of `instances` may be out of service at a time; 0 if all must stay."""
    if config.name == f"{PREFIX}OneAtATime":
        return 1
    spare = _count_spare(config.minimum_healthy_hosts, instances)
    return max(1, spare) if config.name in BUILT_IN else spare


def _count_spare(healthy_min: MinimumHealthyHosts | None, instances: int) -> int:
    if healthy_min is None:
        return instances
    value = healthy_min.value or 0
    if healthy_min.type == "FLEET_PERCENT":
        value = math.ceil(instances * value / 100)
    return max(0, instances - value)


def resolve_settings(group: Group, spec: DeploymentSpec) -> Settings:
    """Returns the settings of a deployment group. The options of the deployment `spec` override them."""
    options = msgspec.json.decode(spec.options or "{}", type=_Options)
    targets = options.target_instances
    replacements = Selection(
        fleets=tuple(map(Reference, targets.auto_scaling_groups)),
        ec2_tag_filters=targets.tag_filters,
        ec2_tag_set=targets.ec2_tag_set,
    )
    return replace(
        Settings(**msgspec.structs.asdict(group), replacements=replacements),
        rollback=options.auto_rollback_configuration or group.rollback,
        alarms=options.override_alarm_configuration or group.alarms,
    )


def is_blue_green(settings: Settings, spec: DeploymentSpec) -> bool:
    """Returns whether the deployment is blue/green, which means that it replaces the group's instances.

    A deployment to a given list of instances (`spec.only`) is never blue/green: it always updates them in place.
    """
    return settings.style.is_blue_green and not spec.only


def build_outline(settings: Settings, spec: DeploymentSpec, config: Config) -> Plan:
    """Returns a plan that has the load balancer, alarms and rollback settings, but no phases yet.

    Raises PlanError if the deployment controls traffic and the group does not have exactly one load balancer.
    """
    balancer = ""
    if settings.style.controls_traffic:
        names = settings.balancers.names
        if len(names) != 1:
            raise PlanError(
                "ELB_INVALID_INSTANCE", f"the group has {len(names)} load balancers; traffic control needs exactly one"
            )
        balancer = names[0]
    alarms = [] if model.is_repair(spec) else settings.alarms.active_names  # an alarm must not stop a rollback
    return Plan(
        phases=[],
        config=config.name,
        balancer=balancer,
        alarms=alarms,
        ignore_alarm_errors=bool(settings.alarms.ignore_poll_alarm_failure),
        rollback_on=list(settings.rollback.events) if settings.rollback.enabled else [],
    )


def add_in_place_phases(
    plan: Plan, settings: Settings, spec: DeploymentSpec, config: Config, zones: Mapping[str, str]
) -> Plan:
    """Adds the phases of an in-place deployment to `plan`. `zones` has the zone of each instance of the group.

    Raises PlanError if the configuration lets no instance go out of service.
    """
    repair = model.is_repair(spec)
    instances = [instance for instance in zones if not spec.only or instance in spec.only]
    spare = compute_down_max(config, len(zones))
    single_phase = Phase(
        instances=instances,
        events=[*model.BLOCK, *model.INSTALL, *model.ALLOW] if plan.balancer else [*model.INSTALL],
        down_max=len(instances) if spec.creator == model.JOIN else max(spare, repair),
        failures_max=len(instances) if repair else _compute_failures_max(settings, spare, len(instances)),
        up_min=int(spare < len(zones)),
    )
    phases = (
        _split_by_zone(single_phase, config.zonal_config, zones)
        if config.zonal_config and not repair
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


def _compute_failures_max(settings: Settings, spare: int, instances: int) -> int:
    return 0 if settings.extras.stop_on_failure else min(spare, instances - 1)


def _split_by_zone(single_phase: Phase, zonal: ZonalConfig, zones: Mapping[str, str]) -> list[Phase]:
    """Splits the deployment phase `single_phase` into one phase per zone, with a waiting time between the phases.

    The last phase ends with the wait of `single_phase`.
    """
    phases: list[Phase] = []
    for zone in sorted({zones[instance] for instance in single_phase.instances}):
        size = sum(instance_zone == zone for instance_zone in zones.values())
        wait_s = zonal.wait_s or 0
        if not phases and zonal.first_zone_wait_s is not None:
            wait_s = zonal.first_zone_wait_s
        phase = replace(
            single_phase,
            instances=[instance for instance in single_phase.instances if zones[instance] == zone],
            down_max=min(single_phase.down_max, _count_spare(zonal.minimum_healthy_hosts_per_zone, size)),
            wait_ms=1000 * wait_s,
            wait_status=model.IN_PROGRESS,
        )
        phases.append(phase)
    return [*phases[:-1], replace(phases[-1], wait_ms=single_phase.wait_ms, wait_status=single_phase.wait_status)]


def _pace_replacements(phase: Phase, config: Config, zones: Mapping[str, str]) -> list[Phase]:
    """Returns the phases in which the new instances in `zones` go through `phase` at the pace of `config`.

    One instance at a time is always allowed, because none leaves service.
    """
    phase = replace(phase, down_max=compute_down_max(config, len(zones)))
    phases = _split_by_zone(phase, config.zonal_config, zones) if config.zonal_config else [phase]
    return [replace(zone_phase, down_max=max(1, zone_phase.down_max)) for zone_phase in phases]


def add_blue_green_phases(
    plan: Plan, settings: Settings, config: Config, blue: Sequence[str], green: Mapping[str, str], selection: Selection
) -> Plan:
    """Adds the phases of a blue/green deployment to `plan`.

    `blue` lists the old instances, and `green` has the zone of each new one.
    `selection` holds the settings that make the deployment group use the new instances once the deployment succeeds.
    """
    extras = settings.extras
    ready = settings.blue_green.ready
    termination = settings.blue_green.termination
    green_phase = Phase(
        instances=list(green),
        failures_max=_compute_failures_max(settings, compute_down_max(config, len(green)), len(green)),
    )
    install = replace(green_phase, events=[*model.INSTALL])
    if ready.action_on_timeout == "STOP_DEPLOYMENT":
        wait_ms = _MINUTE_MS * (ready.wait_minutes or READY_MINUTES)
        install = replace(install, wait_ms=wait_ms, wait_status=model.READY)
    *earlier_installs, last_install = _pace_replacements(install, config, green)
    # The waits between zones are for watching a zone that has traffic.
    installs = [*(replace(phase, wait_ms=0) for phase in earlier_installs), last_install]
    steps = [
        Phase(
            failures_max=green_phase.failures_max,
            weights=compute_weights(percent, blue, green),
            wait_ms=int(extras.step_s * 1000),
        )
        for percent in (extras.traffic_steps if blue else ())
    ]
    allow = replace(steps[0] if steps else green_phase, instances=list(green), events=[*model.ALLOW])
    terminate = termination.action == "TERMINATE"
    block = Phase(
        instances=list(blue),
        events=[*model.BLOCK],
        failures_max=green_phase.failures_max,
        up_min=1,
        ignore_agent_failures=True,
        weights=dict.fromkeys(green, model.WEIGHT) if steps else {},
        wait_ms=_MINUTE_MS * (termination.wait_minutes or 0) if terminate and blue else 0,
        wait_status=model.BAKING,
    )
    return replace(
        plan,
        phases=[*installs, *_pace_replacements(allow, config, green), *steps[1:], block],
        labels={**dict.fromkeys(blue, "Blue"), **dict.fromkeys(green, "Green")},
        after_success=Retirement(
            instances=list(blue), terminate=terminate, selection=msgspec.json.encode(selection).decode()
        ),
        after_failure=Retirement(instances=list(green), terminate=must_start_instances(settings)),
    )


def must_start_instances(settings: Settings) -> bool:
    """Returns whether a blue/green deployment must launch its replacement instances itself.

    If not, the request that creates the deployment names existing instances.
    """
    copies_fleet = settings.blue_green.provisioning.action == "COPY_AUTO_SCALING_GROUP"
    return copies_fleet and settings.replacements == Selection()


def compute_weights(percent: int, blue: Sequence[str], green: Collection[str]) -> dict[str, int]:
    """Returns a load balancer weight for each instance. The `green` ones together get about `percent` % of traffic."""
    old = (100 - percent) / len(blue)
    new = percent / len(green)
    scale = _WEIGHT_MAX / max(old, new)
    return {**dict.fromkeys(blue, max(1, round(old * scale))), **dict.fromkeys(green, max(1, round(new * scale)))}


def list_step_warnings(percentages: Sequence[int], blue: Sequence[str], green: Sequence[str]) -> list[str]:
    """Describes the traffic steps whose weights miss their percentage by more than a tenth of the smaller share."""
    warnings = []
    for percent in percentages if blue else ():
        weights = compute_weights(percent, blue, green)
        real_percent = 100 * sum(weights[instance] for instance in green) / sum(weights.values())
        if abs(real_percent - percent) > min(percent, 100 - percent) / 10:
            warnings.append(
                f"the step of {percent} % gives the new instances {real_percent:.1f} % of the traffic, because a weight "
                f"is a whole number from 1 to {_WEIGHT_MAX}; make the numbers of old and new instances more alike"
            )
    return warnings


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
