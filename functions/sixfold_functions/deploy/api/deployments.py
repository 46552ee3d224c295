"""Operations that create, control and read deployments and their targets.

They work on all deployments, including those from pipelines and from the command line. Permissions for a deployment are
checked on its group.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sixfold.gateway.aws import account
from sixfold.gateway.aws.service import AwsError
from sixfold_events.types.deploy import DeploymentChanged, DeploymentRequested, Step
from sixfold_functions.deploy import catalog, client, model
from sixfold_functions.deploy.api import configs, groups, revisions, tags
from sixfold_functions.deploy.api.request import (
    SHOWN_CHARS_MAX,
    SOURCE,
    Operation,
    Request,
    Result,
    arn_of,
    encoded,
    unsupported,
)
from sixfold_functions.deploy.catalog import Document
from sixfold_functions.iam import client as iam

TARGETS_MAX = 25
"""Maximum number of targets that one call reads."""
_ID = re.compile(r"d-[A-Z0-9]{9}")
_OPTIONS = (
    *("description", "targetInstances", "autoRollbackConfiguration", "overrideAlarmConfiguration"),
    *("fileExistsBehavior", "ec2DeploymentOptions", "deploymentMode", "priority"),
)
"""Members of CreateDeployment that are kept in the deployment's `options`."""
_GROUP_SETTINGS = ("computePlatform", "autoRollbackConfiguration", "loadBalancerInfo")
_TARGET_STATUSES = (model.PENDING, model.IN_PROGRESS, model.READY, *model.TARGET_ENDED)
_PREEMPTED = "replaced by the expedited deployment "
_MESSAGES: Mapping[str, str] = {
    "MANUAL_STOP": "the deployment is cancelled due to an abort request",
    "NO_INSTANCES": "The deployment failed because no instances were found for your deployment group. Check your "
    "deployment group settings to make sure the tags for your Amazon EC2 instances or Auto Scaling groups correctly "
    "identify the instances you want to deploy to, and then try again.",
}
"""AWS's messages by error code. Sixfold's own reason is always in `deploymentStatusMessages`."""


# Creating.


async def _create(request: Request) -> Result:
    given, process = request.given, request.process
    names = given["applicationName"], given["deploymentGroupName"]
    await request.allow_group(*names)
    group = request.group(*names)
    await _check_options(request, group)
    deployments = (await client.history(process)).newest_first(group["deploymentGroupId"])
    _replaced(request, group, deployments)
    location = await _registered_revision(request, group, deployments)
    wanted = DeploymentRequested(
        deployment_id=model.deployment_id_of(secrets.token_hex()),
        application=names[0],
        group=names[1],
        revision=revisions.name_of(location),
        artifact="",
        creator="user",
        ignore_application_stop_failures=given.get("ignoreApplicationStopFailures", False),
        config=given.get("deploymentConfigName", group["deploymentConfigName"]),
        location=encoded(location),
        options=encoded({member: given[member] for member in _OPTIONS if member in given}),
    )
    # A pipeline names its revision by the commit, and may have the AppSpec elsewhere. Hooks rely on both.
    if same := next((each for each in deployments if each.appspec and revisions.location_of(each) == location), None):
        wanted = replace(wanted, revision=same.revision, appspec=same.appspec)
    elif same := _with_artifact(deployments, location):  # hooks get the original location, which is not read again
        wanted = replace(
            wanted, revision=same.revision, appspec=same.appspec, artifact=same.artifact, location=same.location
        )
    async with groups.locked(request, [group]):
        # Another call may have deleted the group or created a deployment in the meantime.
        if ((await catalog.read(process)).group(*names) or {}).get("deploymentGroupId") != group["deploymentGroupId"]:
            raise AwsError("DeploymentGroupDoesNotExistException", f"No Deployment Group found for name: {names[1]}")
        replaced = _replaced(request, group, (await client.history(process)).newest_first(group["deploymentGroupId"]))
        await request.commit(deploymentId=wanted.deployment_id)
        for each in replaced:
            await client.signal(process, each, "stop", source=SOURCE, reason=_PREEMPTED + wanted.deployment_id)
        try:
            await client.create(process, wanted, source=SOURCE)
        except client.NotAcceptedError as error:  # clients repeat a call after a 503, which would deploy several times
            raise AwsError("DeploymentNotStartedException", str(error)) from error
    return {"deploymentId": wanted.deployment_id}


async def _check_options(request: Request, group: Document) -> None:
    """Raises AwsError if the call has an option that is invalid, or for which the caller has no permission."""
    given = request.given
    names = given["applicationName"], given["deploymentGroupName"]
    config = given.get("deploymentConfigName", group["deploymentConfigName"])
    await request.allow(arn_of("deploymentconfig", config), action="codedeploy:GetDeploymentConfig")
    # `targetInstances` can name any instance, and becomes the group's selection.
    if "overrideAlarmConfiguration" in given or any(given.get("targetInstances", {}).values()):
        await request.allow_group(*names, action="codedeploy:UpdateDeploymentGroup")
    if given.get("priority") == "EXPEDITED":
        await request.allow_group(*names, action="codedeploy:StopDeployment")
    if "deploymentConfigName" in given:
        configs.check_use(request, config, group["computePlatform"])
    if given.get("updateOutdatedInstancesOnly"):
        advice = "an instance that joins a group gets its last revision without a request"
        raise unsupported("updateOutdatedInstancesOnly", advice, "InvalidUpdateOutdatedInstancesOnlyValueException")
    if given.get("deploymentMode") == "RESTART":
        raise unsupported("the deploymentMode RESTART", "leave out the revision to deploy the last one again")
    revisions.check_description(request, "Deployment")
    groups.check_alarms(given.get("overrideAlarmConfiguration", {}))
    groups.check_rollback(given.get("autoRollbackConfiguration", {}))
    targets, code = given.get("targetInstances", {}), "InvalidTargetInstancesException"
    if any(targets.values()) and not _replaces_instances(group):
        raise AwsError(code, "Only a blue/green deployment takes targetInstances")
    groups.check_fleets(targets.get("autoScalingGroups", ()), code)
    tags.check_filters([targets.get("tagFilters", ())], code)
    tags.check_filters(targets.get("ec2TagSet", {}).get("ec2TagSetList", ()), code)


def _replaced(request: Request, group: Document, newest_first: Sequence[DeploymentChanged]) -> list[DeploymentChanged]:
    """Returns the queued deployments that a new deployment would replace.

    Raises AwsError if the deployment group cannot accept a new deployment.
    """
    active = [each for each in newest_first if each.status not in model.ENDED]
    waiting = [each for each in active if each.status == model.QUEUED and not revisions.is_repair(each)]
    queues = group.get("deploymentQueue", {}).get("status") == "ENABLED"
    if not active or (queues and (not waiting or request.given.get("priority") == "EXPEDITED")):
        return waiting
    raise AwsError(
        "DeploymentLimitExceededException",
        f"The Deployment Group '{group['deploymentGroupName']} (id={group['deploymentGroupId']})' already has an active "
        f"Deployment '{active[-1].deployment_id}'",
    )


async def _registered_revision(request: Request, group: Document, deployments: Sequence[DeploymentChanged]) -> Document:
    """Returns the revision that the request names, and registers it if it is new.

    If the request names none, returns the last one that succeeded in the deployment group, not counting repairs such as
    rollbacks.
    """
    name = request.given["applicationName"]
    if "revision" not in request.given:
        await request.allow_application(name, action="codedeploy:GetApplicationRevision")
        target = revisions.target_of(deployments)
        if target is None:
            raise AwsError("RevisionRequiredException", "Revision is missing, and none has succeeded in this group")
        return target
    location = revisions.checked(request.given["revision"])
    if group["computePlatform"] == "Server" and location["revisionType"] not in ("S3", "GitHub"):
        raise AwsError("InvalidRevisionException", "A revision for servers must be in S3 or on GitHub")
    is_registered = revisions.key_of(request.application(name), location) in request.known.all("revision")
    if is_registered or _with_artifact(deployments, location):
        await request.allow_application(name, action="codedeploy:GetApplicationRevision")
    else:
        await request.allow_application(name, action="codedeploy:RegisterApplicationRevision")
        async with catalog.changing(request.process):
            changes = revisions.registration(request, request.application(name), location)
            await catalog.write(request.process, *changes)
    return location


def _with_artifact(deployments: Sequence[DeploymentChanged], location: Document) -> DeploymentChanged | None:
    """Returns the first of `deployments` that was downloaded from elsewhere, and whose artifact is at `location`."""
    downloaded = (each for each in deployments if each.artifact and revisions.location_of(each) != location)
    return next((each for each in downloaded if revisions.artifact_location_of(each) == location), None)


# Reading.


async def _allowed(request: Request, history: client.History, deployment_id: str) -> DeploymentChanged | None:
    """Returns a deployment, after checking the caller's permission. Returns None for a valid but unknown id."""
    found = history.deployments.get(deployment_id)  # ids from pipelines do not match `_ID`
    if found is not None:
        await request.allow_group(*_names(request, found))
    elif not _ID.fullmatch(deployment_id):
        message = f"Specified DeploymentId is not in the valid format: {deployment_id[:SHOWN_CHARS_MAX]}"
        raise AwsError("InvalidDeploymentIdException", message)
    return found


async def _deployment(request: Request, history: client.History | None = None) -> DeploymentChanged:
    """Checks the caller's permission, and returns the deployment whose id is in the API request."""
    wanted = request.given["deploymentId"]
    found = await _allowed(request, history or await client.history(request.process), wanted)
    if found is None:
        raise AwsError("DeploymentDoesNotExistException", f"The deployment {wanted} could not be found")
    return found


def _names(request: Request, deployment: DeploymentChanged) -> tuple[str, str]:
    """Returns the current names of a deployment's application and group.

    If the application or the group was deleted, returns the names that are stored with the deployment.
    """
    group = request.known.all("group").get(deployment.group_id)
    application = group and request.known.all("application").get(group["applicationId"])
    if group and application:
        return application["applicationName"], group["deploymentGroupName"]
    return deployment.application, deployment.group


def _replaces_instances(group: Document) -> bool:
    return bool(group.get("deploymentStyle", {}).get("deploymentType") == "BLUE_GREEN")


def _is_blue_green(request: Request, deployment: DeploymentChanged) -> bool:
    """Returns whether a deployment is blue/green. If it has not begun yet, the settings of its group are used."""
    if deployment.targets or deployment.blue_green or revisions.is_repair(deployment):
        return deployment.blue_green
    return _replaces_instances(request.known.all("group").get(deployment.group_id, {}))


def _info(request: Request, history: client.History, deployment: DeploymentChanged) -> Result:
    """Describes `deployment` as CodeDeploy's `DeploymentInfo`.

    Settings that were not given when the deployment was created come from its deployment group as it is now.
    """
    group, (application, name) = request.known.all("group").get(deployment.group_id, {}), _names(request, deployment)
    others = history.newest_first(deployment.group_id)
    earlier = [each for each in others if each.created_at_ms < deployment.created_at_ms]
    options, ended = json.loads(deployment.options or "{}"), deployment.status in model.ENDED
    style = {**groups.IN_PLACE, **group.get("deploymentStyle", {}), "deploymentType": "IN_PLACE"}
    info = {
        "computePlatform": "Server",
        "fileExistsBehavior": options.get("fileExistsBehavior", "DISALLOW"),
        **{member: group[member] for member in _GROUP_SETTINGS if member in group},
        **({} if revisions.is_repair(deployment) else {each: options[each] for each in _OPTIONS if each in options}),
        "applicationName": application,
        "deploymentGroupName": name,
        "deploymentId": deployment.deployment_id,
        "deploymentConfigName": deployment.config or group.get("deploymentConfigName"),
        "deploymentStyle": style,
        "revision": revisions.location_of(deployment),
        "previousRevision": revisions.target_of(earlier),
        "status": deployment.status,
        "deploymentStatusMessages": [deployment.reason] * bool(deployment.reason) + ["paused"] * deployment.paused,
        "errorInformation": _error(deployment),
        "createTime": deployment.created_at_ms / 1000,
        "completeTime": deployment.changed_at_ms / 1000 if ended else None,
        "ignoreApplicationStopFailures": deployment.ignore_application_stop_failures,
        "updateOutdatedInstancesOnly": False,
        "instanceTerminationWaitTimeStarted": deployment.status == model.BAKING,
        **_origin(deployment),
    }
    if deployment.targets or ended:
        info["deploymentOverview"] = {**dict.fromkeys(_TARGET_STATUSES, 0), **deployment.targets}
    if _is_blue_green(request, deployment):
        info["deploymentStyle"] = {"deploymentType": "BLUE_GREEN", "deploymentOption": "WITH_TRAFFIC_CONTROL"}
        info["blueGreenDeploymentConfiguration"] = group.get("blueGreenDeploymentConfiguration")
    if deployment.status == model.QUEUED:
        running = (each.deployment_id for each in others if each.status not in (model.QUEUED, *model.ENDED))
        info["waitInfo"] = {"reason": "TARGET_BUSY", "waitingBehindDeploymentId": next(running, None)}
    return info


def _error(deployment: DeploymentChanged) -> Result | None:
    code = "DEPLOYMENT_PREEMPTED" if deployment.reason.startswith(_PREEMPTED) else deployment.error_code
    return {"code": code, "message": _MESSAGES.get(code, deployment.reason)} if code else None


def _origin(deployment: DeploymentChanged) -> Result:
    """Returns the fields `creator` and `rollbackInfo` for the API's description of a deployment.

    `rollbackInfo` links a failed deployment and its rollback to each other.
    """
    own, undo = deployment.deployment_id, deployment.rollback_id
    if deployment.creator.startswith(model.ROLLBACK):
        failed = deployment.creator.removeprefix(model.ROLLBACK)
        message = f"Deployment {own} is triggered to roll back deployment {failed}."
        info = {"rollbackTriggeringDeploymentId": failed, "rollbackMessage": message}
        return {"creator": "codeDeployRollback", "rollbackInfo": info}
    message = f"Deployment {own} terminated. Automatic rollback is triggered with a DeploymentId {undo}."
    return {
        "creator": "autoscaling" if deployment.creator == model.JOIN else "user",
        "rollbackInfo": {"rollbackDeploymentId": undo, "rollbackMessage": message} if undo else None,
    }


async def _get(request: Request) -> Result:
    history = await client.history(request.process)
    return {"deploymentInfo": _info(request, history, await _deployment(request, history))}


async def _get_many(request: Request) -> Result:
    history = await client.history(request.process)
    found = [await _allowed(request, history, each) for each in request.batch("deploymentIds")]
    return {"deploymentsInfo": [_info(request, history, each) for each in found if each]}


async def _list(request: Request) -> Result:
    given, group_id = request.given, ""
    application, name = given.get("applicationName"), given.get("deploymentGroupName")
    if application and name:
        await request.allow_group(application, name)
        group_id = request.group(application, name)["deploymentGroupId"]
    elif application:
        raise AwsError("DeploymentGroupNameRequiredException", "Deployment group name is missing")
    elif name:
        raise AwsError("ApplicationNameRequiredException", "Application name is missing")
    else:
        await request.allow(arn_of("deploymentgroup", "*"))
    times = {member: round(1000 * at.timestamp()) for member, at in given.get("createTimeRange", {}).items()}
    start_ms, end_ms = times.get("start", -(10**15)), times.get("end", 10**15)
    if start_ms > end_ms:
        raise AwsError("InvalidTimeRangeException", "The start of createTimeRange is after its end")
    statuses = given.get("includeOnlyStatuses")
    found = [] if given.get("externalId") else (await client.history(request.process)).newest_first(group_id)
    items = (
        (f"{10**15 - each.created_at_ms:015d}/{each.deployment_id}", each.deployment_id)
        for each in found
        if start_ms <= each.created_at_ms <= end_ms and (not statuses or each.status in statuses)
    )
    return request.page("deployments", items)


# Stopping and continuing.


async def _stop(request: Request) -> Result:
    deployment = await _deployment(request)
    if deployment.status in (model.SUCCEEDED, model.FAILED):
        message = f"The deployment {deployment.deployment_id} is already in state {deployment.status.upper()}"
        raise AwsError("DeploymentAlreadyCompletedException", message)
    await request.commit()
    if deployment.status == model.STOPPED:
        message = "No more commands will be scheduled for execution in the deployment instances"
        return {"status": "Succeeded", "statusMessage": message}
    reason, rollback = f"stopped by {iam.session_arn(request.session)}", request.given.get("autoRollbackEnabled")
    await client.signal(request.process, deployment, "stop", source=SOURCE, reason=reason, rollback=rollback)
    return {"status": "Pending", "statusMessage": "Stopping the deployment"}


async def _continue(request: Request) -> Result:
    if request.given.get("deploymentWaitType") == "TERMINATION_WAIT":
        return await _end_wait(request, model.BAKING, "finish", "InvalidDeploymentStatusException")
    return await _end_wait(request, model.READY, "switch", "DeploymentIsNotInReadyStateException")


async def _skip_wait(request: Request) -> Result:
    return await _end_wait(request, model.BAKING, "finish", "DeploymentNotStartedException")


async def _end_wait(request: Request, status: str, signal: str, code: str) -> Result:
    """Sends `signal` to a blue/green deployment that is waiting, so that the deployment continues.

    `status` is the expected status. If a running deployment has another one, raises AwsError with the code `code`.
    """
    deployment = await _deployment(request)
    name = f"deployment {deployment.deployment_id}"
    if not _is_blue_green(request, deployment):
        message = f"Operation is not supported for the {name} of type IN_PLACE."
        raise AwsError("UnsupportedActionForDeploymentTypeException", message)
    if deployment.status in model.ENDED:
        message = f"The {name} has already completed, current state {deployment.status.upper()}."
        raise AwsError("DeploymentAlreadyCompletedException", message)
    if deployment.status != status:
        raise AwsError(code, f"The {name} has the status {deployment.status}; wait until it is {status}")
    await request.commit()
    await client.signal(request.process, deployment, signal, source=SOURCE)
    return {}


async def _report_hook(request: Request) -> Result:
    """Always raises AwsError. Only hooks of Lambda and ECS deployments have execution ids, and Sixfold runs neither."""
    await _deployment(request)
    raise AwsError("InvalidLifecycleEventHookExecutionIdException", "The lifecycleEventHookExecutionId is invalid")


# Targets. The older operations for instances return the same data under other names.


async def _targets(request: Request) -> dict[str, client.Target]:
    deployment = await _deployment(request)
    if not deployment.targets and deployment.status not in model.ENDED:
        message = f"The deployment {deployment.deployment_id} has not started yet; it is {deployment.status}"
        raise AwsError("DeploymentNotStartedException", message)
    return await client.targets(request.process, deployment)


async def _summaries(request: Request, ids: Sequence[str]) -> list[Result]:
    """Returns the status of a deployment's instances whose names or ARNs are in `ids`.

    Each result has the fields of both AWS types, `InstanceTarget` and `InstanceSummary`.
    """
    found: list[Result] = []
    for name, target in (await _targets(request)).items():
        arn = request.known.all("instance").get(name, {}).get("instanceArn") or arn_of("instance", name)
        if name in ids or arn in ids:
            summary = {
                "deploymentId": request.given["deploymentId"],
                "targetId": name,
                "targetArn": arn,
                "instanceId": arn,
                **dict.fromkeys(("instanceLabel", "instanceType"), target.label or None),
                "status": target.status,
                "lastUpdatedAt": target.changed_at_ms / 1000,
                "lifecycleEvents": [_lifecycle_event(each) for each in target.steps.values()],
            }
            found.append(summary)
    return found


def _lifecycle_event(step: Step) -> Result:
    """Converts a step to AWS's `LifecycleEvent`.

    At AWS, `Skipped` means that the event was never reached. So an event without a script is shown as `Succeeded`, and
    an ignored failure as `Failed`.
    """
    status = step.status
    if status == model.SKIPPED and step.started_at_ms:
        status = model.SUCCEEDED if step.message == "no script" else model.FAILED
    code = step.error_code or {model.SUCCEEDED: "Success", model.FAILED: "UnknownError"}.get(status)
    message = step.message or status
    diagnostics = {"errorCode": code, "scriptName": step.script, "message": message, "logTail": step.log_tail}
    return {
        "lifecycleEventName": step.lifecycle_event,
        "status": status,
        "startTime": step.started_at_ms / 1000 or None,
        "endTime": step.ended_at_ms / 1000 or None,
        "diagnostics": diagnostics if code else None,
    }


async def _summary(request: Request, member: str, code: str) -> Result:
    wanted = request.given[member]
    found = await _summaries(request, [wanted])
    if not found:
        arn = f"arn:aws:ec2:{request.call.region or account.REGION}:{account.ACCOUNT}:instance/{wanted}"
        shown = (wanted if wanted.startswith("arn:") else arn)[:SHOWN_CHARS_MAX]
        raise AwsError(code, f"The target {shown} is not part of deployment {request.given['deploymentId']}")
    return found[0]


def _as_target(summary: Result) -> Result:
    return {"deploymentTargetType": "InstanceTarget", "instanceTarget": summary}


async def _get_target(request: Request) -> Result:
    return {
        "deploymentTarget": _as_target(await _summary(request, "targetId", "DeploymentTargetDoesNotExistException"))
    }


async def _get_instance(request: Request) -> Result:
    return {"instanceSummary": await _summary(request, "instanceId", "InstanceDoesNotExistException")}


async def _get_targets(request: Request) -> Result:
    ids = request.batch("targetIds", TARGETS_MAX, "DeploymentTargetListSizeExceededException")
    return {"deploymentTargets": [_as_target(each) for each in await _summaries(request, ids)]}


async def _get_instances(request: Request) -> Result:
    found = await _summaries(request, request.batch("instanceIds", TARGETS_MAX))
    return {"instancesSummary": found, "errorMessage": ""}


async def _page_of_targets(request: Request, member: str, statuses: Sequence[str], labels: Sequence[str]) -> Result:
    found = (await _targets(request)).values()
    wanted = (each for each in found if each.status in (statuses or _TARGET_STATUSES))
    return request.page_of_names(member, (each.instance for each in wanted if not labels or each.label in labels))


async def _list_targets(request: Request) -> Result:
    filters = request.given.get("targetFilters", {})
    statuses, labels = filters.get("TargetStatus", ()), filters.get("ServerInstanceLabel", ())
    if not set(statuses) <= {*_TARGET_STATUSES, "Unknown"}:
        raise AwsError("InvalidInstanceStatusException", f"A TargetStatus is one of {', '.join(_TARGET_STATUSES)}")
    if not set(labels) <= {"Blue", "Green"}:
        raise AwsError("InvalidInstanceTypeException", "A ServerInstanceLabel is Blue or Green")
    return await _page_of_targets(request, "targetIds", statuses, labels)


async def _list_instances(request: Request) -> Result:
    statuses, labels = request.given.get("instanceStatusFilter", ()), request.given.get("instanceTypeFilter", ())
    return await _page_of_targets(request, "instancesList", statuses, labels)


OPERATIONS: Mapping[str, Operation] = {
    "CreateDeployment": _create,
    "GetDeployment": _get,
    "BatchGetDeployments": _get_many,
    "ListDeployments": _list,
    "StopDeployment": _stop,
    "ContinueDeployment": _continue,
    "SkipWaitTimeForInstanceTermination": _skip_wait,
    "PutLifecycleEventHookExecutionStatus": _report_hook,
    "GetDeploymentTarget": _get_target,
    "BatchGetDeploymentTargets": _get_targets,
    "ListDeploymentTargets": _list_targets,
    "GetDeploymentInstance": _get_instance,
    "BatchGetDeploymentInstances": _get_instances,
    "ListDeploymentInstances": _list_instances,
}
