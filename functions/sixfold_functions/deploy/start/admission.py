"""Validates deployment requests, and finds the groups that a request or a changed instance concerns."""

from __future__ import annotations

import json
import re
import uuid

import msgspec

from sixfold import Context
from sixfold_events import Event
from sixfold_events.types.deploy import (
    DeployCatalogChanged,
    DeploymentChanged,
    DeploymentRequested,
    DeploymentStopRequested,
    GroupMembershipChanged,
    TrafficChangeRequested,
)
from sixfold_functions.deploy import catalog, client
from sixfold_functions.deploy.entries import Group, Instance

_IDENTIFIER = re.compile(r"[A-Za-z0-9.@_:-]{1,200}")
NO_GROUP = "invalid"
"""The group id of requests that cannot be accepted."""


def validate_request(request: DeploymentRequested) -> str:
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
    if get_file_exists_behavior(request.options) not in ("DISALLOW", "OVERWRITE", "RETAIN"):
        return "fileExistsBehavior is not known; expected DISALLOW, OVERWRITE or RETAIN"
    return ""


def get_file_exists_behavior(options: str) -> str:
    """Returns `fileExistsBehavior` from the JSON options of a deployment."""
    return str(json.loads(options or "{}").get("fileExistsBehavior", "DISALLOW"))


async def check_group_exists(request: DeploymentRequested, ctx: Context) -> str:
    """Returns the problem if the request is for a group that was deleted since then; otherwise an empty string."""
    if request.group_id and request.group_id not in (await catalog.read(ctx.process)).groups:
        return f"the deployment group {request.group} was deleted after this request; deploy again"
    return ""


async def ensure_group(request: DeploymentRequested, ctx: Context) -> str:
    """Returns the id of the request's group. Creates the group and its application if they do not exist."""
    if request.group_id:
        return request.group_id
    if group := (await catalog.read(ctx.process)).find_group(request.application, request.group):
        return group.id
    async with catalog.lock(ctx.process) as deploy_catalog:
        if group := deploy_catalog.find_group(request.application, request.group):
            return group.id
        changes: list[catalog.Change] = []
        application = deploy_catalog.find_application(request.application)
        if application is None:
            application = catalog.new_application(request.application, str(uuid.uuid4()), ctx.clock.now())
            changes.append(catalog.APPLICATIONS.put(application.id, application))
        group = catalog.new_group(application.id, request.group, str(uuid.uuid4()))
        await catalog.write(ctx.process, *changes, catalog.GROUPS.put(group.id, group))
    return group.id


async def find_group_to_stop(request: DeploymentStopRequested, ctx: Context) -> str | None:
    """Returns the id of the group that has the request's deployment, even if it was renamed."""
    history = await ctx.process.view(DeploymentChanged.__event__.topic, client.History)
    if deployment := history.deployments.get(request.deployment_id):
        return deployment.group_id
    # `deploy.step` has not announced the deployment yet.
    group = (await catalog.read(ctx.process)).find_group(request.application, request.group)
    return group.id if group else None


def build_membership_events(change: DeployCatalogChanged, deploy_catalog: catalog.Catalog, at_ms: int) -> list[Event]:
    """Returns an event for each deployment group that an instance has joined or left through `change`.

    Also returns requests to remove the instance from the load balancers of the groups that it has left. An instance
    joins a group only once it has a deployment agent.
    """
    name = change.entry.removeprefix("instance/")
    before = _decode_instance(change.previous)
    after = _decode_instance(change.document)
    events = list[Event]()
    old_balancers = set[str]()
    for group_id, group in deploy_catalog.groups.items():
        was_member = before is not None and group.selects(before)
        is_member = after is not None and group.selects(after)
        joined = is_member and after and after.has_agent and not (was_member and before and before.has_agent)
        if joined or (was_member and not is_member):
            events.append(GroupMembershipChanged(group_id=group_id, instance=name, joined=is_member, at_ms=at_ms))
        if was_member:
            old_balancers.update(group.balancers.names)
    removals = [
        TrafficChangeRequested(balancer=balancer_name, instance=name, action="remove")
        for balancer_name in sorted(old_balancers)
        if not deploy_catalog.is_behind_balancer(name, balancer_name)  # a later change may have brought it back
    ]
    return [*events, *removals]


def build_departure_events(change: DeployCatalogChanged, deploy_catalog: catalog.Catalog, at_ms: int) -> list[Event]:
    """Returns the events for the instances that a changed or deleted group no longer selects.

    Also returns requests to remove its former instances from its former load balancers, unless a group still has them
    there.
    """
    if not change.previous:
        return []
    before = msgspec.json.decode(change.previous, type=Group)
    current = deploy_catalog.groups.get(before.id)
    members = deploy_catalog.select_instances(before)
    departures = [
        GroupMembershipChanged(group_id=before.id, instance=instance.name, joined=False, at_ms=at_ms)
        for instance in members
        if current and not current.selects(instance)
    ]
    removals = [
        TrafficChangeRequested(balancer=balancer, instance=instance.name, action="remove")
        for balancer in before.balancers.names
        for instance in members
        if not deploy_catalog.is_behind_balancer(instance.name, balancer)
    ]
    return [*departures, *removals]


def list_added_instances(change: DeployCatalogChanged, deploy_catalog: catalog.Catalog) -> list[str]:
    """Returns the names of the instances that a group selects only since `change`."""
    if not change.previous or not change.document:
        return []
    before = msgspec.json.decode(change.previous, type=Group)
    return deploy_catalog.list_added_instances(before, msgspec.json.decode(change.document, type=Group))


def _decode_instance(document: str) -> Instance | None:
    return msgspec.json.decode(document, type=Instance) if document else None
