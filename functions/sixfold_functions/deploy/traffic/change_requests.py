"""Requests to change which instances get traffic from a load balancer."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.deploy import DeployCatalogChanged, TrafficChangeRequested
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.balancers import haproxy
from sixfold_functions.deploy.balancers.settings import Balancer

_POLL_S = 0.1


def check_request(name: str) -> TrafficChangeRequested:
    """Creates the event that requests a check of whether the load balancer `name` (HAProxy) is in the wanted state."""
    return TrafficChangeRequested(balancer=name, instance="", action="check")


def build_requests_after(change: DeployCatalogChanged, deploy_catalog: catalog.Catalog) -> list[TrafficChangeRequested]:
    """Returns the requests to send to load balancers after the deployment catalog has changed.

    If an instance was deleted, each load balancer is asked to remove it. If a load balancer was changed, a check of
    that load balancer is requested. After any other change of an instance or a group, all are checked: the check
    removes what no group selects now, whatever other changes have followed this one.
    """
    kind, _, name = change.entry.partition("/")
    if kind == "instance" and not change.document:
        return [
            TrafficChangeRequested(balancer=balancer, instance=name, action="remove")
            for balancer in deploy_catalog.balancers
        ]
    if kind in ("instance", "group"):
        return [check_request(balancer) for balancer in deploy_catalog.balancers]
    return [check_request(name)] if kind == "balancer" else []


def is_outdated(request: TrafficChangeRequested, deploy_catalog: catalog.Catalog) -> bool:
    """Returns whether a deployment's request is for an instance that no longer belongs behind the load balancer.

    A deployment follows the plan from its start, so it would put back an instance that has left since then.
    """
    group = deploy_catalog.groups.get(request.group_id)
    if group is None and request.group_id not in deploy_catalog.deleted_group_ids:
        return False
    if group and group.style.is_blue_green and request.balancer in group.balancers.names:
        return False  # the group selects the new instances only when the deployment has succeeded
    return not deploy_catalog.is_behind_balancer(request.instance, request.balancer)


async def publish(process: Process, *requests: TrafficChangeRequested) -> None:
    """Publishes requests to change which instances get traffic from a load balancer."""
    if requests:
        await Publisher(process.require_bus(), source="/deploy/traffic", clock=process.clock).publish(*requests)


async def withdraw(process: Process, instances: Sequence[str]) -> None:
    """Takes instances out of all load balancers. Waits until their requests have ended or the drain time is over."""

    async def leave(balancer: Balancer) -> None:
        requests = [
            TrafficChangeRequested(balancer=balancer.name, instance=instance, action="remove") for instance in instances
        ]
        await publish(process, *requests)
        deadline_s = process.clock.monotonic() + balancer.drain_s
        while process.clock.monotonic() < deadline_s:
            try:
                pid, live = await balancer.read(process.data_dir)
            except haproxy.HAProxyError:
                return  # an HAProxy that does not run has no open requests
            statuses = [live[instance] for instance in instances if instance in live]
            old = statuses and haproxy.list_old_processes(balancer.get_socket_address(process.data_dir), pid)
            if not old and all(status.drained for status in statuses):
                return
            await process.clock.sleep(_POLL_S)

    await asyncio.gather(*map(leave, (await catalog.read(process)).balancers.values()))
