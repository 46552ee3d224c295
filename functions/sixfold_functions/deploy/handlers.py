"""The deploy functions: `deploy.start` accepts requests, `deploy.step` decides, and `deploy.task` does the slow work.

All events for `deploy.step` are on one topic with the group's id as the key. So all events of a group are in one
partition, in order. The current time is the record's timestamp, so that a redelivery leads to the same decision.

If a deployment cannot be prepared, or its commands cannot be signed, it fails after the last attempt with that error as
its reason. The event does not become a dead letter that blocks the group.
"""

from __future__ import annotations

import asyncio
import datetime
import json
import re
import uuid

import msgspec

from sixfold import Context, Retry, function
from sixfold import clock as clocks
from sixfold.errors import get_message
from sixfold_events import Event
from sixfold_events.types.deploy import (
    AgentCommandIssued,
    AlarmCheckRequested,
    DeployCatalogChanged,
    DeploymentAccepted,
    DeploymentChanged,
    DeploymentFinished,
    DeploymentPrepared,
    DeploymentRequested,
    DeploymentSignalled,
    DeploymentSpec,
    DeploymentStepReported,
    DeploymentStopRequested,
    DeploymentTargetChanged,
    DeploymentTimerFired,
    GroupMembershipChanged,
    Plan,
    PreparationRequested,
    RetirementRequested,
    TrafficChangeRequested,
)
from sixfold_functions.deploy import alarms, catalog, fleet, model, plan, rollout, settings, signed_command
from sixfold_functions.deploy.plan import PlanError
from sixfold_functions.deploy.revision import sources
from sixfold_functions.deploy.traffic import balancer

RETRY = Retry()
"""Ten attempts in about 90 seconds. An error that lasts longer, such as a full disk, needs an operator."""
TASK_TIMEOUT_S, TASK_MARGIN_S = 1500.0, 900.0
"""Time limit for fetching a revision and starting instances.

The margin leaves time to end these instances after a timeout, before the function itself times out.
"""
TASKS_MAX = 32
"""Number of groups for which `deploy.task` works at the same time."""
ALARM_CHECK_AGE_MS_MAX = 30_000
"""Older requests to check alarms are skipped, or slow queries would pile up. A running deployment sends new ones."""
_IDENTIFIER = re.compile(r"[A-Za-z0-9.@_:-]{1,200}")
_NO_GROUP = "invalid"
"""The group id of requests that cannot be accepted."""


@function(
    name="deploy.start",
    on=[DeploymentRequested, DeploymentStopRequested, DeployCatalogChanged],
    emits=[
        DeploymentAccepted,
        DeploymentSignalled,
        GroupMembershipChanged,
        DeployCatalogChanged,
        TrafficChangeRequested,
    ],
    retry=RETRY,
)
async def start(event: DeploymentRequested | DeploymentStopRequested | DeployCatalogChanged, ctx: Context) -> None:
    """Finds the groups that a request or a changed instance concerns, and tells `deploy.step`."""
    if isinstance(event, DeploymentRequested):
        problem = _validate_request(event)
        group_id = _NO_GROUP if problem else await _ensure_group(event, ctx)
        spec = DeploymentSpec(**msgspec.structs.asdict(event))
        ctx.emit(DeploymentAccepted(group_id=group_id, spec=spec, problem=problem))
    elif isinstance(event, DeploymentStopRequested):
        if group := (await catalog.read(ctx.process)).group(event.application, event.group):
            stop = DeploymentSignalled(
                group_id=group["deploymentGroupId"],
                deployment_id=event.deployment_id,
                signal="stop",
                reason=event.reason,
                rollback=event.rollback,
            )
            ctx.emit(stop)
    elif event.entry.startswith(("instance/", "balancer/")):
        deploy_catalog = await catalog.read(ctx.process)
        ctx.emit(*balancer.requests_after(event, deploy_catalog))
        if event.entry.startswith("instance/"):
            ctx.emit(*_build_membership_events(event, deploy_catalog, ctx.record.timestamp_ms))


def _validate_request(request: DeploymentRequested) -> str:
    """Returns what is wrong with the form of a request; empty if nothing is."""
    for label, text in (("application", request.application), ("group", request.group)):
        if not catalog.NAME.fullmatch(text):
            return f"{label} is {text[:120]!r}; expected {catalog.NAMES}"
    for label, text in (("deployment id", request.deployment_id), ("revision", request.revision)):
        if not _IDENTIFIER.fullmatch(text):
            return f"{label} is {text[:220]!r}; expected 1 to 200 letters, digits or . @ _ : -"
    for label, text in (("location", request.location), ("options", request.options)):
        try:
            msgspec.json.decode(text or "{}", type=dict)
        except msgspec.DecodeError as error:
            return f"{label} is not a JSON object: {error}"
    if _file_exists_behavior(request.options) not in ("DISALLOW", "OVERWRITE", "RETAIN"):
        return "fileExistsBehavior is not known; expected DISALLOW, OVERWRITE or RETAIN"
    return ""


def _file_exists_behavior(options: str) -> str:
    return str(json.loads(options or "{}").get("fileExistsBehavior", "DISALLOW"))


async def _ensure_group(request: DeploymentRequested, ctx: Context) -> str:
    """Returns the id of the request's group. Creates the group and its application if they do not exist."""
    deploy_catalog = await catalog.read(ctx.process)
    group = deploy_catalog.group(request.application, request.group)
    if group is None:
        changes: list[catalog.Change] = []
        application = deploy_catalog.application(request.application)
        if application is None:
            application = catalog.new_application(request.application, str(uuid.uuid4()), ctx.clock.now())
            changes.append(("application", application["applicationId"], application))
        group = catalog.new_group(application["applicationId"], request.group, str(uuid.uuid4()))
        await catalog.write(ctx.process, *changes, ("group", group["deploymentGroupId"], group))
    return str(group["deploymentGroupId"])


def _build_membership_events(change: DeployCatalogChanged, deploy_catalog: catalog.Catalog, at_ms: int) -> list[Event]:
    """Returns an event for each deployment group that an instance has joined or left through `change`.

    Also returns requests to remove the instance from the load balancers of the groups that it has left. An instance
    joins a group only once it has a deployment agent.
    """
    name = change.entry.removeprefix("instance/")
    before, after = json.loads(change.previous or "{}"), json.loads(change.document or "{}")
    events, old_balancers, current_balancers = list[Event](), set[str](), set[str]()
    for group_id, group in deploy_catalog.all("group").items():
        was_member, is_member = catalog.selects(group, before), catalog.selects(group, after)
        joined = is_member and after.get("hasAgent") and not (was_member and before.get("hasAgent"))
        if joined or (was_member and not is_member):
            events.append(GroupMembershipChanged(group_id=group_id, instance=name, joined=is_member, at_ms=at_ms))
        if was_member or is_member:
            (current_balancers if is_member else old_balancers).update(plan.balancer_names(group))
    removals = [
        TrafficChangeRequested(balancer=balancer_name, instance=name, action="remove")
        for balancer_name in sorted(old_balancers - current_balancers)
    ]
    return [*events, *removals]


@function(
    name="deploy.step",
    on=[
        *(DeploymentAccepted, DeploymentPrepared, DeploymentSignalled),
        *(DeploymentStepReported, DeploymentTimerFired, GroupMembershipChanged),
    ],
    emits=[
        *(DeploymentChanged, DeploymentTargetChanged, DeploymentFinished, DeploymentTimerFired),
        *(AgentCommandIssued, TrafficChangeRequested, PreparationRequested, AlarmCheckRequested, RetirementRequested),
    ],
    reads=DeployCatalogChanged,
    tables="groups",
    retry=RETRY,
)
async def step(event: rollout.GroupEvent, ctx: Context) -> None:
    """Advances the deployments of a group, one at a time, and rolls back those that fail."""
    groups = ctx.table("groups")
    stored = await groups.get(event.group_id)
    before = msgspec.msgpack.decode(stored, type=model.Group) if stored else model.Group(id=event.group_id)
    limits = (await ctx.resource(settings.open_settings)).limits
    now_ms = ctx.record.timestamp_ms
    after, effects = rollout.decide(before, event, now_ms, limits)
    try:
        commands = await _sign_commands(effects, event.group_id, limits, ctx)
    except Exception as error:
        if not _is_last_attempt(ctx):
            raise
        reason = f"could not sign the commands to the instances: {get_message(error)}"
        after, failure_effects = rollout.fail_deployment(after, now_ms, limits, reason)
        effects, commands = [*effects, *failure_effects], []
    if after != before:
        groups.put(event.group_id, msgspec.msgpack.encode(after))
    ctx.emit(*commands, *(effect for effect in effects if isinstance(effect, Event)))
    for timer in (effect for effect in effects if isinstance(effect, model.Timer)):
        if timer.due_ms:
            due = datetime.datetime.fromtimestamp(timer.due_ms / 1000, datetime.UTC)
            ctx.schedule(due, DeploymentTimerFired(group_id=after.id, due_at_ms=timer.due_ms), name=after.id)
        else:
            ctx.unschedule(after.id)


def _is_last_attempt(ctx: Context) -> bool:
    """Returns whether the record becomes a dead letter if this attempt fails."""
    return ctx.attempt >= RETRY.attempts_max


async def _sign_commands(
    effects: list[rollout.Effect], group_id: str, limits: model.Limits, ctx: Context
) -> list[AgentCommandIssued]:
    """Returns a signed event for each agent command in `effects`, in the same order."""
    commands = [effect for effect in effects if isinstance(effect, model.AgentCommand)]
    if not commands:
        return []
    signer = await ctx.resource(signed_command.open_signer)
    instances = (await catalog.read(ctx.process)).all("instance")
    now_ms, issued = clocks.now_ms(ctx.clock), []  # not the record's time, or commands would expire in an outage
    for spec, instance, command_id, events, ignore_failures in commands:
        address = catalog.get_tag(instances.get(instance, {}), catalog.ADDRESS_TAG)
        command = signed_command.Command(
            command_id=command_id,
            instance=instance,
            group_id=group_id,
            group=spec.group,
            application=spec.application,
            deployment_id=spec.deployment_id,
            revision=spec.revision,
            artifact=spec.artifact,
            appspec=spec.appspec,
            events=events,
            ignore_failures=ignore_failures,
            file_exists_behavior=_file_exists_behavior(spec.options),
            environment={"INSTANCE_ADDRESS": address, **sources.bundle_environment(spec.location)},
            heartbeat_ms=limits.agent_timeout_ms // 4,
            # A command to stop must outlast the one that it stops, which may still arrive.
            expires_at_ms=now_ms + (limits.agent_timeout_ms if events else limits.step_ms_max),
        )
        payload, signature = signed_command.sign(command, signer)
        issued.append(
            AgentCommandIssued(
                instance=instance,
                command_id=command_id,
                deployment_id=spec.deployment_id,
                artifact=spec.artifact if "DownloadBundle" in events else "",
                stops=not events,
                payload=payload,
                signature=signature,
                expires_at_ms=command.expires_at_ms,
            )
        )
    return issued


@function(
    name="deploy.task",
    on=[PreparationRequested, AlarmCheckRequested, RetirementRequested],
    emits=[DeploymentPrepared, DeploymentSignalled, TrafficChangeRequested, DeployCatalogChanged],
    reads=DeployCatalogChanged,
    ordering="key",
    concurrency=TASKS_MAX,
    timeout_s=TASK_TIMEOUT_S + TASK_MARGIN_S,
    retry=RETRY,
)
async def task(event: PreparationRequested | AlarmCheckRequested | RetirementRequested, ctx: Context) -> None:
    """Fetches revisions, reads alarms, and starts and ends the instances of blue/green deployments."""
    if isinstance(event, RetirementRequested):
        await _retire(event, ctx)
    elif isinstance(event, AlarmCheckRequested):
        if clocks.now_ms(ctx.clock) - ctx.record.timestamp_ms > ALARM_CHECK_AGE_MS_MAX:
            return
        if reason := await alarms.reason_to_stop(ctx.process, event.alarms, ignore_errors=event.ignore_errors):
            ctx.emit(
                DeploymentSignalled(
                    group_id=event.group_id, deployment_id=event.deployment_id, signal="alarm", reason=reason
                )
            )
    else:
        prepared = DeploymentPrepared(group_id=event.group_id, deployment_id=event.spec.deployment_id)
        limit = asyncio.timeout(TASK_TIMEOUT_S)
        try:
            async with limit:
                artifact, planned = await _prepare(event.group_id, event.spec, ctx)
            prepared = msgspec.structs.replace(prepared, artifact=artifact, plan=planned)
        except PlanError as error:
            prepared = msgspec.structs.replace(prepared, error_code=error.code, problem=str(error))
        except Exception as error:
            if not (limit.expired() or _is_last_attempt(ctx)):
                raise
            cause = f"it took over {TASK_TIMEOUT_S:g} s" if limit.expired() else get_message(error)
            problem = f"could not be prepared in {ctx.attempt} attempts: {cause}"
            await _terminate(fleet.list_copied_instances(await catalog.read(ctx.process), prepared.deployment_id), ctx)
            prepared = msgspec.structs.replace(prepared, error_code="INTERNAL_ERROR", problem=problem)
        ctx.emit(prepared)


async def _prepare(group_id: str, spec: DeploymentSpec, ctx: Context) -> tuple[str, Plan]:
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


async def _retire(event: RetirementRequested, ctx: Context) -> None:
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
        await _terminate([instance["instanceName"] for instance in unused], ctx)


async def _terminate(instances: list[str], ctx: Context) -> None:
    """Ends instances that Sixfold started. A failure is not retried, as that would delay the next deployment."""
    try:
        await fleet.terminate(ctx.process, instances)
    except fleet.FleetError as error:
        advice = "find them with `sixfold deploy fleet list`, and end them with `sixfold deploy fleet delete`"
        ctx.log.error("instances were not ended", action="deploy.fleet.left", reason=str(error), advice=advice)
