"""The functions and services of deployments.

`deploy.start` accepts requests, `deploy.step` decides, `deploy.task` does the slow work, and `deploy.traffic` controls
the load balancers.

All events for `deploy.step` are on one topic with the group's id as the key. So all events of a group are in one
partition, in order. The current time is the record's timestamp, so that a redelivery leads to the same decision.

If a deployment cannot be prepared, or its commands cannot be signed, it fails after the last attempt with that error as
its reason. The event does not become a dead letter that blocks the group.
"""

from __future__ import annotations

import asyncio
import datetime

import msgspec

from sixfold import Context, Retry, function, service
from sixfold.errors import get_message
from sixfold.machine import clock as clocks
from sixfold.process import Process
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
    PreparationRequested,
    RetirementRequested,
    TrafficChangeRequested,
)
from sixfold_functions.deploy import catalog, model, settings
from sixfold_functions.deploy.balancers import servers
from sixfold_functions.deploy.balancers.servers import Pool
from sixfold_functions.deploy.instances import fleet
from sixfold_functions.deploy.plan import PlanError
from sixfold_functions.deploy.start import admission
from sixfold_functions.deploy.step import agent_commands, rollout
from sixfold_functions.deploy.task import tasks
from sixfold_functions.deploy.traffic import change_requests, reconciler
from sixfold_functions.deploy.traffic import service as balancer_service

RETRY = Retry(attempts_max=10)
"""Ten attempts in about 90 seconds. An error that lasts longer, such as a full disk, needs an operator."""
TASK_TIMEOUT_S = 1500.0
TASK_MARGIN_S = 900.0
"""Time limit for fetching a revision and starting instances.

The margin leaves time to end these instances after a timeout, before the function itself times out.
"""
TASKS_MAX = 32
"""Number of groups for which `deploy.task` works at the same time."""
ALARM_CHECK_AGE_MS_MAX = 30_000
"""Older requests to check alarms are skipped, or slow queries would pile up. A running deployment sends new ones."""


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
    reads=DeploymentChanged,
    retry=RETRY,
)
async def start(event: DeploymentRequested | DeploymentStopRequested | DeployCatalogChanged, ctx: Context) -> None:
    """Finds the groups that a request or a change of the catalog concerns, and tells `deploy.step`."""
    if isinstance(event, DeploymentRequested):
        problem = admission.validate_request(event) or await admission.check_group_exists(event, ctx)
        group_id = admission.NO_GROUP if problem else await admission.ensure_group(event, ctx)
        spec = msgspec.convert(event, DeploymentSpec, from_attributes=True)
        ctx.emit(DeploymentAccepted(group_id=group_id, spec=spec, problem=problem))
    elif isinstance(event, DeploymentStopRequested):
        if stopped_group_id := await admission.find_group_to_stop(event, ctx):
            stop = DeploymentSignalled(
                group_id=stopped_group_id,
                deployment_id=event.deployment_id,
                signal="stop",
                reason=event.reason,
                rollback=event.rollback,
            )
            ctx.emit(stop)
    elif event.entry.startswith(("group/", "instance/", "balancer/")):
        deploy_catalog = await catalog.read(ctx.process)
        ctx.emit(*change_requests.build_requests_after(event, deploy_catalog))
        if event.entry.startswith("group/"):
            ctx.emit(*admission.build_departure_events(event, deploy_catalog, ctx.record.timestamp_ms))
            if added := admission.list_added_instances(event, deploy_catalog):
                ctx.log.warning(
                    "a group installs nothing on its new instances until the next deployment",
                    action="deploy.group.instances_added",
                    instances=model.join_names(added),
                )
        elif event.entry.startswith("instance/"):
            ctx.emit(*admission.build_membership_events(event, deploy_catalog, ctx.record.timestamp_ms))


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
    timers=True,
    reads=DeployCatalogChanged,
    tables={"groups": model.Group},
    ordering="partition",
    retry=RETRY,
)
async def step(event: rollout.GroupEvent, ctx: Context) -> None:
    """Advances the deployments of a group, one at a time, and rolls back those that fail."""
    groups = ctx.table("groups", model.Group)
    before = await groups.get(event.group_id) or model.Group(id=event.group_id)
    limits = (await ctx.process.resources.get(settings.open_settings)).limits
    now_ms = ctx.record.timestamp_ms
    after, effects = rollout.decide(before, event, now_ms, limits)
    try:
        commands = await agent_commands.sign(effects, event.group_id, limits, ctx)
    except Exception as error:
        if not ctx.is_last_attempt:
            raise
        reason = f"could not sign the commands to the instances: {get_message(error)}"
        after, failure_effects = rollout.fail_deployment(after, now_ms, limits, reason)
        effects = [*effects, *failure_effects]
        commands = []
    if after != before:
        groups.put(event.group_id, after)
    ctx.emit(*commands, *(effect for effect in effects if isinstance(effect, Event)))
    for timer in (effect for effect in effects if isinstance(effect, model.Timer)):
        if timer.due_ms:
            # A delay, unlike a time, is corrected if the clock is set back.
            delay = datetime.timedelta(milliseconds=timer.due_ms - clocks.now_ms(ctx.clock))
            ctx.schedule(delay, DeploymentTimerFired(group_id=after.id, due_at_ms=timer.due_ms), name=after.id)
        else:
            ctx.unschedule(after.id)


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
        await tasks.retire(event, ctx)
    elif isinstance(event, AlarmCheckRequested):
        if clocks.now_ms(ctx.clock) - ctx.record.timestamp_ms > ALARM_CHECK_AGE_MS_MAX:
            return
        await tasks.check_alarms(event, ctx)
    else:
        prepared = DeploymentPrepared(group_id=event.group_id, deployment_id=event.spec.deployment_id)
        limit = asyncio.timeout(TASK_TIMEOUT_S)
        try:
            async with limit:
                artifact, planned, warnings = await tasks.prepare(event.group_id, event.spec, ctx)
            prepared = msgspec.structs.replace(prepared, artifact=artifact, plan=planned, warnings=warnings)
        except PlanError as error:
            prepared = msgspec.structs.replace(prepared, error_code=error.code, problem=str(error))
        except Exception as error:
            if not (limit.expired() or ctx.is_last_attempt):
                raise
            cause = f"it took over {TASK_TIMEOUT_S:g} s" if limit.expired() else get_message(error)
            problem = f"could not be prepared in {ctx.attempt} attempts: {cause}"
            await tasks.terminate(
                fleet.list_copied_instances(await catalog.read(ctx.process), prepared.deployment_id), ctx
            )
            prepared = msgspec.structs.replace(prepared, error_code="INTERNAL_ERROR", problem=problem)
        ctx.emit(prepared)


@function(
    name="deploy.traffic",
    on=TrafficChangeRequested,
    emits=[DeploymentStepReported, TrafficChangeRequested],
    timers=True,
    reads=DeployCatalogChanged,
    tables={"pools": Pool},
    ordering="partition",
    timeout_s=300,
)
async def traffic(event: TrafficChangeRequested, ctx: Context) -> None:
    """Takes instances out of a load balancer's traffic and puts them back."""
    name = event.balancer
    pools = ctx.table("pools", Pool)
    now_ms = clocks.now_ms(ctx.clock)
    deploy_catalog = await catalog.read(ctx.process)
    balancer = deploy_catalog.balancers.get(name)
    before = await pools.get(name)
    if before and (balancer is None or balancer.id != before.balancer_id):
        for change in filter(None, (server.change for server in before.servers.values())):
            ctx.emit(*servers.report(change, now_ms, model.FAILED, f"load balancer {name!r} was deleted"))
        pools.delete(name)
        before = None
    if balancer is None:
        change = servers.Change(request=event, started_at_ms=now_ms)
        ctx.emit(*servers.report(change, now_ms, model.FAILED, f"there is no load balancer {name[:120]!r}"))
        return
    pool = before or Pool(balancer_id=balancer.id)
    next_s = 0.0
    if change_requests.is_outdated(event, deploy_catalog):
        change = servers.Change(request=event, started_at_ms=now_ms)
        ctx.emit(*servers.report(change, now_ms, model.FAILED, f"its group no longer has it behind {name!r}"))
        event = TrafficChangeRequested(balancer=name, instance=event.instance, action="remove")
    if event.action != "check":
        pool, reports = servers.request(pool, event, now_ms)
        ctx.emit(*reports)
    pool, reports = servers.follow_selection(pool, name, deploy_catalog.select_behind_balancer(name), now_ms)
    ctx.emit(*reports)
    is_converged = False
    if event.action == "check":
        pool, reports, is_converged = await reconciler.check(balancer, pool, deploy_catalog, ctx)
        ctx.emit(*reports)
        next_s = reconciler.BUSY_INTERVAL_S if pool.checked_ms else reconciler.IDLE_INTERVAL_S
    if pool != before:
        pools.put(name, pool)
    if not is_converged or (balancer.socket and pool.servers):
        ctx.schedule(datetime.timedelta(seconds=next_s), change_requests.check_request(name), name=name)


@service(
    name="deploy.agent",
    options="instance",
    instances=[{"instance": instance} for instance in fleet.INSTANCES],
    current=fleet.list_processes,
    preload="sixfold_functions.deploy.agent.service",
    settings_file=fleet.AGENT_KEY_FILE,
    bus=False,
)
async def run_agent(process: Process) -> None:
    """Runs the deployment scripts on one instance. It gets its commands from the gateway, and reports to it."""
    from sixfold_functions.deploy.agent import service as agent_service

    await agent_service.run(process)


@service(
    name="deploy.balancer",
    reads="deploy.catalog",
    options="name",
    instances=(),
    current=balancer_service.list_processes,
)
async def run_balancer(process: Process) -> None:
    """Runs the HAProxy of one load balancer."""
    await balancer_service.run(process)
