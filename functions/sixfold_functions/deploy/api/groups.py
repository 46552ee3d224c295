"""Operations for deployment groups, and the rules for their settings."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.deploy import DeploymentChanged
from sixfold_functions.deploy import catalog, client, model
from sixfold_functions.deploy.api import configs, revisions, tags
from sixfold_functions.deploy.api.request import (
    ECHO_CHARS_MAX,
    SOURCE,
    Locks,
    Request,
    build_arn,
    check_limit,
    to_members,
    to_settings,
    unsupported_error,
)
from sixfold_functions.deploy.entries import Application, DeploymentStyle, Group, LoadBalancerInfo
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.aws.operation import Access, Operation, Result

GROUPS_MAX = 1000
"""Maximum number of groups in an application."""
FLEETS_MAX = 10
ALARMS_MAX = 50
BALANCER_CHARS_MAX = 32
SERVICE = "codedeploy.amazonaws.com"
_NO_SETTINGS = ("applicationName", "currentDeploymentGroupName", "newDeploymentGroupName", "tags")
_TAG_MEMBERS = (
    ("ec2TagFilters", "ec2TagSet", "Ec2", "EC2", "InvalidEC2TagException"),
    ("onPremisesInstanceTagFilters", "onPremisesTagSet", "OnPremises", "OnPremises", "InvalidTagException"),
)
"""One row for EC2 tags and one for on-premises tags.

The columns are: the member with a filter list, the member with a tag set (a call may have only one of the two), the
name in messages, the name in error codes, and the error code for an invalid filter.
"""
_DEFAULTS: Result = {
    "ec2TagFilters": [],
    "onPremisesInstanceTagFilters": [],
    "autoScalingGroups": [],
    "triggerConfigurations": [],
    "deploymentStyle": to_members(DeploymentStyle()),
    "outdatedInstancesStrategy": "UPDATE",
    "terminationHookEnabled": False,
}
"""Values that the API returns for settings that a group does not have."""


# Operations.


async def _create(request: Request) -> Result:
    application_name = request.parameters["applicationName"]
    name = request.parameters["deploymentGroupName"]
    existing = await request.authorize_group(application_name, name)
    application = request.require_application(application_name)
    arn = build_arn("deploymentgroup", f"{application_name}/{name}")
    if existing:
        raise _name_taken_error(name)
    check_group_limit(request, application)
    await _check_role(request, arn)
    platform = application.compute_platform
    empty = Group(
        id=str(uuid.uuid4()),
        name=name,
        application_id=application.id,
        compute_platform=platform,
        config_name=configs.DEFAULTS[platform],
        tags=await tags.authorize_new_tags(request, arn),
    )
    group = with_settings(request, empty, request.parameters)
    await request.commit(catalog.GROUPS.put(group.id, group))
    return {"deploymentGroupId": group.id}


async def _update(request: Request) -> Result:
    application = request.parameters["applicationName"]
    name = request.parameters["currentDeploymentGroupName"]
    group = await request.load_group(name)
    new_name = request.parameters.get("newDeploymentGroupName", name)
    if new_name != name and await request.authorize_group(application, new_name):
        raise _name_taken_error(new_name)
    new_arn = build_arn("deploymentgroup", f"{application}/{new_name}")
    if new_name != name:
        await request.check_rename({build_arn("deploymentgroup", f"{application}/{name}"): new_arn})
    if "serviceRoleArn" in request.parameters:
        await _check_role(request, new_arn)
    async with lock(request, [group]):
        # A blue/green deployment may have given the group other instances during the wait.
        current = (await catalog.read(request.process)).groups.get(group.id, group)
        changed = with_settings(request, replace(current, name=new_name), request.parameters)
        await request.commit(catalog.GROUPS.put(group.id, changed))
    return {"hooksNotCleanedUp": []}


def check_group_limit(request: Request, application: Application) -> None:
    """Raises AwsError if no more groups can be created in an application."""
    if len(request.list_groups(application)) >= GROUPS_MAX:
        raise AwsError("DeploymentGroupLimitExceededException", f"The application has {GROUPS_MAX} groups; delete one")


def _name_taken_error(name: str) -> AwsError:
    message = f"An Deployment Group with the name {name} already exists for this application."
    return AwsError("DeploymentGroupAlreadyExistsException", message)


async def _get(request: Request) -> Result:
    group = await request.load_group(request.parameters["deploymentGroupName"])
    return {"deploymentGroupInfo": _to_info(request, group, await client.read_history(request.process))}


async def _get_many(request: Request) -> Result:
    application = request.parameters["applicationName"]
    groups = [await request.authorize_group(application, name) for name in request.parse_batch("deploymentGroupNames")]
    request.require_application(application)
    history = await client.read_history(request.process)
    return {
        "deploymentGroupsInfo": [_to_info(request, group, history) for group in groups if group],
        "errorMessage": "",
    }


def _to_info(request: Request, group: Group, history: client.History) -> Result:
    deployments = history.list_newest_first(group.id)
    last_successful = next((deployment for deployment in deployments if deployment.status == model.SUCCEEDED), None)
    return {
        **_DEFAULTS,
        **to_settings(group),
        "applicationName": request.parameters["applicationName"],
        "targetRevision": revisions.find_target_revision(deployments),
        "lastSuccessfulDeployment": last_successful and _to_last_deployment_info(last_successful),
        "lastAttemptedDeployment": _to_last_deployment_info(deployments[0]) if deployments else None,
    }


def _to_last_deployment_info(deployment: DeploymentChanged) -> Result:
    return {
        "deploymentId": deployment.deployment_id,
        "status": deployment.status,
        "createTime": deployment.created_at_ms / 1000,
        "endTime": deployment.changed_at_ms / 1000 if deployment.status in model.ENDED else None,
    }


async def _list(request: Request) -> Result:
    application = await request.load_application()
    names = (group.name for group in request.list_groups(application))
    return {"applicationName": application.name, **request.paginate_names("deploymentGroups", names)}


async def _delete(request: Request) -> Result:
    group = await request.authorize_group(
        request.parameters["applicationName"], request.parameters["deploymentGroupName"]
    )
    await delete(request, [group] if group else [])
    return {"hooksNotCleanedUp": []}


async def delete(request: Request, groups: Sequence[Group], *changes: catalog.Change) -> None:
    """Deletes deployment groups, after stopping their deployments. Running rollbacks are not stopped.

    The argument `changes` holds other changes to the catalog, which are stored together with the deletion.
    """
    async with lock(request, groups):
        await request.commit()
        history = await client.read_history(request.process)
        for group in groups:
            # Newest first, so that no waiting deployment starts when the running one ends.
            for deployment in history.list_active(group.id):
                if not deployment.creator.startswith(model.ROLLBACK):
                    signal = "finish" if deployment.status == model.BAKING else "stop"
                    reason = "its deployment group was deleted"
                    await client.signal(
                        request.process, deployment, signal, source=SOURCE, reason=reason, rollback=False
                    )
        await request.commit(*(catalog.GROUPS.delete(group.id) for group in groups), *changes)


@contextlib.asynccontextmanager
async def lock(request: Request, groups: Sequence[Group]) -> AsyncIterator[None]:
    """Locks deployment groups during the `with` block, so that no other API call creates a deployment in them.

    A deployment request refers to its group by name. If the group were renamed or deleted at the same time, the request
    would create the group again.
    """
    locks = await request.process.resources.get(Locks)
    async with contextlib.AsyncExitStack() as stack:
        for group in groups:
            await stack.enter_async_context(locks.lock_group(group.id))
        yield


# Settings.


async def _check_role(request: Request, group_arn: str) -> None:
    """Raises AwsError unless the caller may pass the service role, and the role trusts CodeDeploy."""
    arn = request.parameters["serviceRoleArn"]
    if not arn.startswith("arn:"):
        raise AwsError("InvalidRoleException", f"ARNs must start with 'arn:': {arn[:ECHO_CHARS_MAX]}")
    directory = await request.directory()
    role = directory.roles.get(arn.rpartition("/")[2])
    role_tags = [{"Key": key, "Value": value} for key, value in role.event.tags.items()] if role else []
    context = {"iam:PassedToService": (SERVICE,)}
    await request.authorize(arn, action="iam:PassRole", tags=role_tags, context=context)
    if not iam.trusts_service(directory, arn, SERVICE, group_arn, request.now_s):
        message = f"AWS CodeDeploy does not have the permissions required to assume the role {arn[:ECHO_CHARS_MAX]}."
        raise AwsError("InvalidRoleException", message)


def with_settings(request: Request, before: Group, parameters: Result) -> Group:
    """Returns a copy of the deployment group `before`, updated with CodeDeploy's `parameters`. Raises AwsError."""
    settings = {member: value for member, value in parameters.items() if member not in _NO_SETTINGS}
    _check_supported(settings, before.compute_platform)
    if "deploymentConfigName" in settings:
        configs.check_use(request, settings["deploymentConfigName"], before.compute_platform)
    members = {**to_members(before), **settings}
    _choose_tag_filters(settings, members)
    if "autoScalingGroups" in settings:
        check_fleets(settings["autoScalingGroups"], "InvalidAutoScalingGroupException")
        members["autoScalingGroups"] = [{"name": name} for name in settings["autoScalingGroups"]]
    check_alarms(settings.get("alarmConfiguration", {}))
    check_rollback(settings.get("autoRollbackConfiguration", {}))
    if not members.get("autoRollbackConfiguration", {}).get("events"):
        members.pop("autoRollbackConfiguration", None)
    group = msgspec.convert(members, Group)
    if "blueGreenDeploymentConfiguration" in settings:
        _check_blue_green(group)
    if group.compute_platform != "Server":
        _check_other_platform(group, settings)
    _check_traffic(group)
    return group


def _check_supported(settings: Result, platform: str) -> None:
    if settings.get("triggerConfigurations"):
        advice = "write a function that consumes deployment.changed"
        raise unsupported_error("triggers to SNS", advice, "InvalidTriggerConfigException")
    if settings.get("terminationHookEnabled"):
        raise unsupported_error("deployments to instances that are being ended", "leave terminationHookEnabled false")
    if settings.get("outdatedInstancesStrategy") == "IGNORE":
        raise unsupported_error(
            "outdatedInstancesStrategy IGNORE", "an instance that joins always gets the last revision"
        )
    if settings.get("ecsServices") and platform != "ECS":
        raise AwsError("InvalidECSServiceException", f"A {platform} deployment group has no ecsServices")


def _choose_tag_filters(settings: Result, members: dict[str, Any]) -> None:
    """Validates the tag filters in the request `settings`, and removes from `members` the setting that they replace.

    A group has either a list of tag filters or a tag set, so a new one of either kind removes the other.
    """
    for filters_member, set_member, label, name, code in _TAG_MEMBERS:
        filters = settings.get(filters_member, [])
        lists = settings.get(set_member, {}).get(f"{set_member}List", [])
        if filters and lists:
            raise AwsError(
                f"Invalid{name}TagCombinationException",
                f"The request specified both {label}TagFilters and {label}TagSet, but only one of these data types can be "
                "used in a single call. Remove one tag specification type, and then try again.",
            )
        tags.check_filters(lists or [filters], code)
        if lists:
            members.pop(filters_member, None)
        elif filters or set_member in settings:
            members.pop(set_member, None)


def check_fleets(names: Sequence[str], code: str) -> None:
    """Validates the names of Auto Scaling groups, which Sixfold calls fleets. Raises AwsError with `code`."""
    check_limit(names, FLEETS_MAX, "Auto Scaling groups", code)
    for name in names:
        if not catalog.NAME.fullmatch(name):
            raise AwsError(code, f"{name[:ECHO_CHARS_MAX]!r} is no fleet; expected {catalog.NAMES}")


def check_alarms(config: Result) -> None:
    """Raises AwsError for an invalid `AlarmConfiguration`. Its alarms need not exist."""
    names = [alarm.get("name") for alarm in config.get("alarms", ())]
    check_limit(names, ALARMS_MAX, "alarms", "AlarmsLimitExceededException")
    if not all(names) or (config.get("enabled") and not names):
        message = "An enabled alarm configuration needs at least one alarm, and each alarm needs a name"
        raise AwsError("InvalidAlarmConfigException", message)


def check_rollback(config: Result) -> None:
    """Raises AwsError for an invalid `AutoRollbackConfiguration`."""
    if config.get("enabled") and not config.get("events"):
        message = "Deployment Groups need to have at least one event specified when auto rollback is enabled"
        raise AwsError("InvalidAutoRollbackConfigException", message)


def _check_blue_green(group: Group) -> None:
    code = "InvalidBlueGreenDeploymentConfigurationException"
    if group.compute_platform == "Lambda":
        raise AwsError(code, "For Lambda deployment group, blueGreenDeploymentConfiguration can not be specified")
    for member, minutes in (
        ("waitTimeInMinutes", group.blue_green.ready.wait_minutes),
        ("terminationWaitTimeInMinutes", group.blue_green.termination.wait_minutes),
    ):
        if not 0 <= (minutes or 0) <= configs.WAIT_MINUTES_MAX:
            raise AwsError(code, f"{member} is {minutes}; expected 0 to {configs.WAIT_MINUTES_MAX}")


def _check_other_platform(group: Group, settings: Result) -> None:
    """Raises AwsError if the request `settings` do not fit a group for Lambda or ECS."""
    platform = group.compute_platform
    if "deploymentStyle" in settings and not (group.style.is_blue_green and group.style.controls_traffic):
        message = f"A {platform} deployment group needs the deploymentStyle BLUE_GREEN and WITH_TRAFFIC_CONTROL"
        raise AwsError("InvalidDeploymentStyleException", message)
    for code, has_instances in (
        ("InvalidAutoScalingGroupException", group.fleets),
        ("InvalidEC2TagException", group.ec2_tag_filters or group.ec2_tag_set.lists),
        ("InvalidTagException", group.on_premises_instance_tag_filters or group.on_premises_tag_set.lists),
    ):
        if has_instances:
            raise AwsError(code, f"A {platform} deployment group has no instances; remove its filters and fleets")
    if platform == "ECS" and group.balancers == LoadBalancerInfo():
        message = "For ECS deployment group, loadBalancerInfo must be specified"
        raise AwsError("InvalidLoadBalancerInfoException", message)
    check_limit(group.ecs_services or (), 1, "ECS services", "ECSServiceMappingLimitExceededException")


def _check_traffic(group: Group) -> None:
    controlled = group.style.controls_traffic
    code = "InvalidLoadBalancerInfoException"
    if group.style.is_blue_green and not controlled:
        message = "BLUE_GREEN deployment type not supported with WITHOUT_TRAFFIC_CONTROL option"
        raise AwsError("InvalidDeploymentStyleException", message)
    for name in (target_group.name for target_group in group.balancers.target_groups):
        if len(name) > BALANCER_CHARS_MAX:
            raise AwsError(
                code,
                f"The target group name {name[:ECHO_CHARS_MAX]} specified in targetGroupInfoList exceeds the maximum "
                f"allowed length of {BALANCER_CHARS_MAX} characters.",
            )
    if group.compute_platform != "Server":
        return
    names = group.balancers.names
    if group.balancers.target_group_pairs:
        raise AwsError("InvalidTargetGroupPairException", "Only ECS deployment groups have pairs of target groups")
    if controlled and not (names and all(names)):
        raise AwsError(
            code, "WITH_TRAFFIC_CONTROL needs the name of a load balancer or target group in loadBalancerInfo"
        )
    if controlled and len(names) > 1:
        raise unsupported_error("several load balancers in a group", "name one", code)


OPERATIONS: Mapping[str, Operation[Request]] = {
    "CreateDeploymentGroup": Operation(_create, Access.LOCKED_WRITE),
    "UpdateDeploymentGroup": Operation(_update, Access.LOCKED_WRITE),
    "GetDeploymentGroup": Operation(_get, Access.READ),
    "BatchGetDeploymentGroups": Operation(_get_many, Access.READ),
    "ListDeploymentGroups": Operation(_list, Access.READ),
    "DeleteDeploymentGroup": Operation(_delete, Access.LOCKED_WRITE),
}
