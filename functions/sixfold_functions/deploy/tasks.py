"""The slow work of `deploy.task`: it prepares deployments, and retires the instances that they replace."""

from __future__ import annotations

import json

from sixfold import Context
from sixfold_events.types.deploy import (
    DeploymentSpec,
    Plan,
    RetirementRequested,
    TrafficChangeRequested,
)
from sixfold_functions.deploy import alarms, catalog, fleet, plan
from sixfold_functions.deploy.plan import PlanError
from sixfold_functions.deploy.revision import sources


async def prepare(group_id: str, spec: DeploymentSpec, ctx: Context) -> tuple[str, Plan]:
    """Returns the artifact and the plan of a deployment. Raises PlanError before any instance is touched."""
    deploy_catalog = await catalog.read(ctx.process)
    group = deploy_catalog.all("group").get(group_id)
    if group is None:
        raise PlanError("DEPLOYMENT_GROUP_MISSING", f"group {spec.group!r} was deleted")
    if group.get("computePlatform", "Server") != "Server":
        platform = group["computePlatform"]
        code = "INVALID_LAMBDA_CONFIGURATION" if platform == "Lambda" else "ECS_UPDATE_ERROR"
        raise PlanError(code, f"the compute platform is {platform}; Sixfold deploys only to servers")
    group_settings = plan.effective_settings(group, spec)
    config = plan.resolve_config(spec.config or group["deploymentConfigName"], deploy_catalog.all("config"))
    zones = {
        instance["instanceName"]: catalog.get_tag(instance, catalog.ZONE_TAG)
        for instance in deploy_catalog.select_instances(group)
    }
    green = _select_replacements(deploy_catalog, group_settings, spec, zones)
    outline = plan.outline(group_settings, spec, config)
    if outline.balancer and outline.balancer not in deploy_catalog.all("balancer"):
        raise PlanError(
            "ELB_INVALID_INSTANCE",
            f"there is no load balancer {outline.balancer!r}; create it with `sixfold deploy balancer create`",
        )
    if reason := await alarms.reason_to_stop(ctx.process, outline.alarms, ignore_errors=outline.ignore_alarm_errors):
        raise PlanError("ALARM_ACTIVE", reason)
    artifact = await sources.resolve_artifact(ctx.process, spec)
    if not plan.is_blue_green(group_settings, spec):
        return artifact, plan.in_place(outline, group_settings, spec, config, zones)
    selection = _to_selection(group_settings["targetInstances"] or {})
    if not green:
        original = group_settings["autoScalingGroups"][0]["name"]
        copy, green = await fleet.copy(ctx.process, original, spec.deployment_id, size=len(zones))
        selection = {"autoScalingGroups": [{"name": copy}]}
    return artifact, plan.blue_green(outline, group_settings, config, list(zones), green, selection)


def _select_replacements(
    deploy_catalog: catalog.Catalog, group_settings: plan.Document, spec: DeploymentSpec, zones: dict[str, str]
) -> list[str]:
    """Returns the replacement instances that a blue/green deployment request selects; empty for other deployments.

    Raises PlanError if the deployment would have no instances, or too many.
    """
    green: list[str] = []
    if plan.is_blue_green(group_settings, spec) and not (
        plan.starts_instances(group_settings) and group_settings.get("autoScalingGroups")
    ):
        candidates = deploy_catalog.select_instances(_to_selection(group_settings["targetInstances"] or {}))
        green = [instance["instanceName"] for instance in candidates if instance["instanceName"] not in zones]
        if not green:
            raise PlanError(
                "NO_INSTANCES",
                "a blue/green deployment needs new instances: a fleet of the group to copy, or `targetInstances` "
                "that are not in the group",
            )
    count = len(green) or sum(not spec.only or instance in spec.only for instance in zones)
    if not count:
        fleets = sorted(
            {instance["fleet"] for instance in deploy_catalog.all("instance").values() if instance.get("fleet")}
        )
        raise PlanError(
            "NO_INSTANCES",
            f"group {spec.group!r} has no instances; fleets with instances: {', '.join(fleets[:20]) or 'none'}. Add "
            "an instance with `sixfold deploy register` and start its agent",
        )
    if max(count, len(zones)) > plan.INSTANCES_MAX:
        raise PlanError(
            "OVER_MAX_INSTANCES", f"group {spec.group!r} has more than {plan.INSTANCES_MAX} instances; split it"
        )
    return green


def _to_selection(targets: plan.Document) -> catalog.Document:
    """Converts CodeDeploy's `TargetInstances` to the settings with which a deployment group selects instances."""
    selection = {
        "autoScalingGroups": [{"name": name} for name in targets.get("autoScalingGroups", ())],
        "ec2TagFilters": targets.get("tagFilters"),
        "ec2TagSet": targets.get("ec2TagSet"),
    }
    return {member: value for member, value in selection.items() if value}


async def retire(event: RetirementRequested, ctx: Context) -> None:
    """Removes the instances that a blue/green deployment no longer needs from the load balancer.

    If the deployment succeeded, first switches the deployment group to the new instances. If `event` asks for
    termination, also terminates the removed instances that belong to no deployment group.
    """
    retirement = event.retirement
    async with catalog.changing(ctx.process) as deploy_catalog:
        group = deploy_catalog.all("group").get(event.group_id)
        if group is not None and retirement.selection:
            retained = {member: value for member, value in group.items() if member not in catalog.SELECTORS}
            await catalog.write(
                ctx.process, ("group", event.group_id, {**retained, **json.loads(retirement.selection)})
            )
    for instance in retirement.instances:
        ctx.emit(TrafficChangeRequested(balancer=event.balancer, instance=instance, action="remove"))
    if retirement.terminate:
        instances = [deploy_catalog.all("instance").get(instance) for instance in retirement.instances]
        groups = deploy_catalog.all("group").values()
        unused = [
            instance
            for instance in instances
            if instance and not any(catalog.selects(group, instance) for group in groups)
        ]
        await terminate([instance["instanceName"] for instance in unused], ctx)


async def terminate(instances: list[str], ctx: Context) -> None:
    """Ends instances that Sixfold started. A failure is not retried, as that would delay the next deployment."""
    try:
        await fleet.terminate(ctx.process, instances)
    except fleet.FleetError as error:
        advice = "find them with `sixfold deploy fleet list`, and end them with `sixfold deploy fleet delete`"
        ctx.log.error("instances were not ended", action="deploy.fleet.left", reason=str(error), advice=advice)
