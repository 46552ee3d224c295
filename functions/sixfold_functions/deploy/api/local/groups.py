"""The operation that creates a deployment group or changes some of its settings."""

from __future__ import annotations

import uuid
from collections.abc import Container
from typing import Any

import msgspec
from msgspec.structs import replace

from sixfold.errors import UsageError
from sixfold_functions.deploy import catalog, plan
from sixfold_functions.deploy.api import applications, configs, groups, tags
from sixfold_functions.deploy.api.request import Request, to_members
from sixfold_functions.deploy.entries import (
    ROLLBACK_EVENTS,
    Group,
    LoadBalancerInfo,
    ProvisioningOption,
    ReadyOption,
    Selection,
    TerminationOption,
)
from sixfold_functions.deploy.instances import fleet
from sixfold_functions.shared.aws.operation import Access, local_operation


class GroupUpdate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings to change. None keeps a setting; an empty value removes it."""

    fleet: str | None = None
    tags: dict[str, str] | None = None
    """Selects the instances that have all these tags. This and `fleet` replace the whole selection."""
    config: str | None = None
    balancer: str | None = None
    alarms: list[str] | None = None
    rollback: bool | None = None
    blue_green: bool | None = None
    traffic_steps: list[int] | None = None
    step_s: float | None = None
    manual_switch: bool | None = None
    keep_old_minutes: int | None = None


@local_operation("PutDeploymentGroup", Access.LOCKED_WRITE)
async def put(request: Request, *, application: str, name: str, update: GroupUpdate) -> Group:
    """Changes a deployment group. Creates the group, with Sixfold's defaults, and its application if necessary.

    Unlike CreateDeploymentGroup, this needs no service role. The settings pass the same checks.
    """
    catalog.check_name("application", application)
    catalog.check_name("group", name)
    changes = []
    owner = request.catalog.find_application(application)
    if owner is None:
        applications.check_application_limit(request)
        owner = catalog.new_application(application, str(uuid.uuid4()), request.now_s)
        changes.append(catalog.APPLICATIONS.put(owner.id, owner))
    group = request.catalog.find_group(application, name)
    if group is None:
        groups.check_group_limit(request, owner)
        group = catalog.new_group(owner.id, name, str(uuid.uuid4()))
    if update.fleet or update.tags:
        group = group.with_selection(Selection())
    if update.config:
        group = replace(group, config_name=configs.resolve_name(request, update.config))
    group = _with_style(group, update)
    group = _with_traffic_switch(group, update)
    group = groups.with_settings(request, group, _to_parameters(request, group, update))
    await request.commit(*changes, catalog.GROUPS.put(group.id, group))
    return group


def _to_parameters(request: Request, group: Group, update: GroupUpdate) -> dict[str, Any]:
    """Returns the parameters of UpdateDeploymentGroup for an update."""
    parameters: dict[str, Any] = {}
    if update.fleet:
        parameters["autoScalingGroups"] = [fleet.follow_copy(request.catalog, update.fleet)]
    if update.tags:
        if len(update.tags) > tags.FILTER_LISTS_MAX:
            raise UsageError(f"found {len(update.tags)} tags; expected at most {tags.FILTER_LISTS_MAX} --tag options")
        lists = [[{"Key": key, "Value": value, "Type": "KEY_AND_VALUE"}] for key, value in update.tags.items()]
        parameters["onPremisesTagSet"] = {"onPremisesTagSetList": lists}
    if update.alarms is not None:
        alarms = [_to_reference(request.catalog.alarms, "alarm", name) for name in update.alarms]
        parameters["alarmConfiguration"] = {"enabled": bool(alarms), "alarms": alarms}
    if update.rollback is not None:
        parameters["autoRollbackConfiguration"] = {"enabled": update.rollback, "events": ROLLBACK_EVENTS}
    if update.balancer:
        balancer = _to_reference(request.catalog.balancers, "balancer", update.balancer)
        parameters["loadBalancerInfo"] = {"targetGroupInfoList": [balancer]}
    if update.keep_old_minutes is not None:
        parameters["blueGreenDeploymentConfiguration"] = to_members(group.blue_green)
    return parameters


def _to_reference(existing: Container[str], kind: str, name: str) -> dict[str, str]:
    if name not in existing:
        raise UsageError(f"there is no {kind} {name[:120]!r}; create it with `sixfold deploy {kind}s create`")
    return {"name": name}


def _with_style(group: Group, update: GroupUpdate) -> Group:
    style = group.style
    if update.balancer is not None:
        group = replace(group, balancers=LoadBalancerInfo())
        option = "WITH_TRAFFIC_CONTROL" if update.balancer else "WITHOUT_TRAFFIC_CONTROL"
        style = replace(style, deployment_option=option)
    if update.blue_green is not None:
        style = replace(style, deployment_type="BLUE_GREEN" if update.blue_green else "IN_PLACE")
    if style.is_blue_green and not style.controls_traffic:
        raise UsageError("a blue/green group needs a load balancer; add --balancer NAME, or use --in-place")
    return replace(group, style=style)


def _with_traffic_switch(group: Group, update: GroupUpdate) -> Group:
    if not group.style.is_blue_green:
        settings = (update.traffic_steps, update.step_s, update.keep_old_minutes, update.manual_switch)
        if any(setting is not None for setting in settings):
            raise UsageError(
                "steps, the manual switch and old instances exist only in blue/green groups; add --blue-green"
            )
        return group
    blue_green = group.blue_green
    extras = group.extras
    if not blue_green.provisioning.action:
        blue_green = replace(blue_green, provisioning=ProvisioningOption("COPY_AUTO_SCALING_GROUP"))
    if update.keep_old_minutes is not None or not blue_green.termination.action:
        blue_green = replace(blue_green, termination=TerminationOption("TERMINATE", update.keep_old_minutes))
    if update.manual_switch is not None:
        action = "STOP_DEPLOYMENT" if update.manual_switch else "CONTINUE_DEPLOYMENT"
        blue_green = replace(blue_green, ready=ReadyOption(action))
    if update.step_s is not None:
        extras = replace(extras, step_s=update.step_s)
    if update.traffic_steps is not None:
        _check_steps(update.traffic_steps)
        extras = replace(extras, traffic_steps=tuple(update.traffic_steps))
    return replace(group, blue_green=blue_green, extras=extras)


def _check_steps(percentages: list[int]) -> None:
    is_rising = percentages == sorted(set(percentages))
    if len(percentages) > plan.STEPS_MAX or not is_rising or not all(0 < percent < 100 for percent in percentages):
        raise UsageError(
            f"the steps are {percentages[:20]}; expected up to {plan.STEPS_MAX} rising percentages from 1 to 99, such as 10,50"
        )
