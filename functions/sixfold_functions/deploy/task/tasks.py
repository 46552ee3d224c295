"""The slow work of `deploy.task`: it prepares deployments, reads their alarms, and retires the instances that they replace."""

from __future__ import annotations

import functools

import msgspec

from sixfold import Context
from sixfold_events.types.deploy import (
    AlarmCheckRequested,
    DeploymentSignalled,
    DeploymentSpec,
    Plan,
    RetirementRequested,
    TrafficChangeRequested,
)
from sixfold_functions.deploy import catalog, owners, plan
from sixfold_functions.deploy.entries import Reference, Selection, matches_any
from sixfold_functions.deploy.instances import fleet
from sixfold_functions.deploy.plan import PlanError
from sixfold_functions.deploy.revision import sources
from sixfold_functions.deploy.task import alarms
from sixfold_functions.shared.stores.content_store import Owner


async def prepare(group_id: str, spec: DeploymentSpec, ctx: Context) -> tuple[str, Plan, list[str]]:
    """Returns the artifact, plan and warnings of a deployment. Raises PlanError before any instance is touched."""
    await fleet.ensure_default_instances(ctx.process)
    deploy_catalog = await catalog.read(ctx.process)
    group = deploy_catalog.groups.get(group_id)
    if group is None:
        raise PlanError("DEPLOYMENT_GROUP_MISSING", f"group {spec.group!r} was deleted")
    owner = Owner(owners.APPLICATION, group.application_id)
    await owners.take_over(ctx.process, spec, owner)
    if group.compute_platform != "Server":
        platform = group.compute_platform
        code = "INVALID_LAMBDA_CONFIGURATION" if platform == "Lambda" else "ECS_UPDATE_ERROR"
        raise PlanError(code, f"the compute platform is {platform}; Sixfold deploys only to servers")
    group_settings = plan.resolve_settings(group, spec)
    config = plan.resolve_config(spec.config or group.config_name, deploy_catalog.configs)
    zones = {instance.name: instance.zone for instance in deploy_catalog.select_instances(group)}
    green = _select_replacements(deploy_catalog, group_settings, spec, zones)
    outline = plan.build_outline(group_settings, spec, config)
    if outline.balancer and outline.balancer not in deploy_catalog.balancers:
        raise PlanError(
            "ELB_INVALID_INSTANCE",
            f"there is no load balancer {outline.balancer!r}; create it with `sixfold deploy balancers create`",
        )
    if reason := await alarms.find_reason_to_stop(
        ctx.process, outline.alarms, ignore_errors=outline.ignore_alarm_errors
    ):
        raise PlanError("ALARM_ACTIVE", reason)
    artifact, warnings = await sources.resolve_artifact(ctx.process, spec, owner, has_balancer=bool(outline.balancer))
    warnings += await alarms.list_warnings(ctx.process, outline.alarms)
    warnings += _list_filter_warnings(deploy_catalog, group_settings)
    if not plan.is_blue_green(group_settings, spec):
        return artifact, plan.add_in_place_phases(outline, group_settings, spec, config, zones), warnings
    selection = group_settings.replacements
    if not green:
        original = group_settings.fleets[0].name
        copy, green = await fleet.copy(ctx.process, original, spec.deployment_id, size=len(zones))
        selection = Selection(fleets=(Reference(copy),))
    instances = (await catalog.read(ctx.process)).instances
    green_zones = {name: instances[name].zone if name in instances else "" for name in green}
    blue = list(zones)
    warnings += plan.list_step_warnings(group_settings.extras.traffic_steps, blue, green)
    return artifact, plan.add_blue_green_phases(outline, group_settings, config, blue, green_zones, selection), warnings


def _list_filter_warnings(deploy_catalog: catalog.Catalog, group_settings: plan.Settings) -> list[str]:
    """Describes the tag filters without a match. Beside other filters, they cause no error."""
    warnings = []
    for tag_filter in dict.fromkeys(group_settings.list_tag_filters() + group_settings.replacements.list_tag_filters()):
        if not any(matches_any([tag_filter], instance.tags) for instance in deploy_catalog.instances.values()):
            text = f"{tag_filter.key or ''}={tag_filter.value or ''}"
            warnings.append(
                f"the tag filter {text[:200]!r} matches no instance; compare it with their tags. The only wildcard is * "
                "in the value"
            )
    return warnings


def _select_replacements(
    deploy_catalog: catalog.Catalog, group_settings: plan.Settings, spec: DeploymentSpec, zones: dict[str, str]
) -> list[str]:
    """Returns the replacement instances that a blue/green deployment request selects; empty for other deployments.

    Raises PlanError if the deployment would have no instances, or too many.
    """
    green: list[str] = []
    if plan.is_blue_green(group_settings, spec) and not (
        plan.must_start_instances(group_settings) and group_settings.fleets
    ):
        candidates = deploy_catalog.select_instances(group_settings.replacements)
        green = [instance.name for instance in candidates if instance.name not in zones]
        if not green:
            raise PlanError(
                "NO_INSTANCES",
                "a blue/green deployment needs new instances: a fleet of the group to copy, or `targetInstances` "
                "that are not in the group",
            )
    count = len(green) or sum(not spec.only or instance in spec.only for instance in zones)
    if not count:
        fleets = sorted({instance.fleet for instance in deploy_catalog.instances.values() if instance.fleet})
        raise PlanError(
            "NO_INSTANCES",
            f"group {spec.group!r} has no instances; fleets with instances: {', '.join(fleets[:20]) or 'none'}. Add "
            "an instance with `sixfold deploy instances register` and start its agent",
        )
    if max(count, len(zones)) > plan.INSTANCES_MAX:
        raise PlanError(
            "OVER_MAX_INSTANCES", f"group {spec.group!r} has more than {plan.INSTANCES_MAX} instances; split it"
        )
    return green


async def check_alarms(event: AlarmCheckRequested, ctx: Context) -> None:
    """Tells a running deployment of alarms that are on, and of those that can no longer stop it."""
    signal = functools.partial(DeploymentSignalled, group_id=event.group_id, deployment_id=event.deployment_id)
    if warnings := await alarms.list_warnings(ctx.process, event.alarms):
        ctx.emit(signal(signal="warn", reason="\n".join(warnings)))
    if reason := await alarms.find_reason_to_stop(ctx.process, event.alarms, ignore_errors=event.ignore_errors):
        ctx.emit(signal(signal="alarm", reason=reason))


async def retire(event: RetirementRequested, ctx: Context) -> None:
    """Removes the instances that a blue/green deployment no longer needs from the load balancer.

    If the deployment succeeded, first switches the deployment group to the new instances. If `event` asks for
    termination, also terminates the removed instances that belong to no deployment group.
    """
    retirement = event.retirement
    async with catalog.lock(ctx.process) as deploy_catalog:
        group = deploy_catalog.groups.get(event.group_id)
        if group is not None and retirement.selection:
            selection = msgspec.json.decode(retirement.selection, type=Selection)
            await catalog.write(ctx.process, catalog.GROUPS.put(group.id, group.with_selection(selection)))
    for instance in retirement.instances:
        ctx.emit(TrafficChangeRequested(balancer=event.balancer, instance=instance, action="remove"))
    if retirement.terminate:
        instances = [deploy_catalog.instances.get(instance) for instance in retirement.instances]
        groups = deploy_catalog.groups.values()
        unused = [
            instance for instance in instances if instance and not any(group.selects(instance) for group in groups)
        ]
        await terminate([instance.name for instance in unused], ctx)


async def terminate(instances: list[str], ctx: Context) -> None:
    """Ends instances that Sixfold started. A failure is not retried, as that would delay the next deployment."""
    try:
        await fleet.terminate(ctx.process, instances)
    except fleet.FleetError as error:
        advice = "find them with `sixfold deploy fleets list`, and end them with `sixfold deploy fleets delete`"
        ctx.log.error("instances were not ended", action="deploy.fleet.left", reason=str(error), advice=advice)
