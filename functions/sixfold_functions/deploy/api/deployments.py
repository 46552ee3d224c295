"""Operations that create, control and read deployments and their targets.

They work on all deployments, including those from pipelines and from the command line. Permissions for a deployment are
checked on its group.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.deploy import DeploymentChanged, DeploymentRequested, Step, derive_deployment_id
from sixfold_events.unique_ids import DeploymentGroupId
from sixfold_functions.deploy import catalog, client, model
from sixfold_functions.deploy.api import configs, groups, revisions, tags
from sixfold_functions.deploy.api.request import (
    ECHO_CHARS_MAX,
    SOURCE,
    Request,
    build_arn,
    to_json,
    to_members,
    to_settings,
    unsupported_error,
)
from sixfold_functions.deploy.entries import DeploymentStyle, Group, RevisionLocation
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.aws.members import check_exclusive
from sixfold_functions.shared.aws.operation import Access, Operation, Result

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
    parameters = request.parameters
    process = request.process
    names = parameters["applicationName"], parameters["deploymentGroupName"]
    group = await request.load_group(parameters["deploymentGroupName"])
    await _check_options(request, group)
    # A client repeats the call if the response is lost. All attempts have this id, so only one deploys.
    deployment_id = derive_deployment_id(request.call.derive_idempotency_key())
    history = await client.read_history(process)
    if deployment_id in history.deployments:
        return {"deploymentId": deployment_id}
    deployments = history.list_newest_first(group.id)
    _find_replaced(request, group, history.list_active(group.id))
    location, is_new = await _resolve_revision(request, group, deployments)
    await revisions.authorize_upload(request, location)
    deployment_request = DeploymentRequested(
        deployment_id=deployment_id,
        application=names[0],
        group=names[1],
        group_id=DeploymentGroupId(group.id),
        revision=revisions.format_revision_name(location),
        artifact="",
        creator="user",
        ignore_application_stop_failures=parameters.get("ignoreApplicationStopFailures", False),
        config=parameters.get("deploymentConfigName", group.config_name),
        location=to_json(location),
        options=to_json({member: parameters[member] for member in _OPTIONS if member in parameters}),
    )
    # A pipeline names its revision by the commit, and may have the AppSpec elsewhere. Hooks rely on both.
    if previous := _find_with_appspec(deployments, location):
        deployment_request = replace(deployment_request, revision=previous.revision, appspec=previous.appspec)
    elif previous := _find_by_artifact(
        deployments, location
    ):  # hooks get the original location, which is not read again
        deployment_request = replace(
            deployment_request,
            revision=previous.revision,
            appspec=previous.appspec,
            artifact=previous.artifact,
            location=previous.location,
        )
    if is_new:  # after the checks, because a rejected call must change nothing
        async with catalog.lock(process):
            changes = revisions.build_registration(request, request.require_application(names[0]), location)
            await catalog.write(process, *changes)
    async with groups.lock(request, [group]):
        # Another call may have deleted the group or created a deployment in the meantime.
        current = (await catalog.read(process)).find_group(*names)
        if current is None or current.id != group.id:
            raise AwsError("DeploymentGroupDoesNotExistException", f"No Deployment Group found for name: {names[1]}")
        history = await client.read_history(process)
        if deployment_id in history.deployments:
            return {"deploymentId": deployment_id}
        replaced = _find_replaced(request, group, history.list_active(group.id))
        await request.commit(deploymentId=deployment_request.deployment_id)
        for deployment in replaced:
            await client.signal(
                process, deployment, "stop", source=SOURCE, reason=_PREEMPTED + deployment_request.deployment_id
            )
        try:
            await client.create(process, deployment_request, source=SOURCE)
        except client.NotAcceptedError as error:  # clients repeat a call after a 503, which would deploy several times
            raise AwsError("DeploymentNotStartedException", str(error)) from error
    return {"deploymentId": deployment_request.deployment_id}


async def _check_options(request: Request, group: Group) -> None:
    """Raises AwsError if the call has an option that is invalid, or for which the caller has no permission."""
    parameters = request.parameters
    names = parameters["applicationName"], parameters["deploymentGroupName"]
    config = parameters.get("deploymentConfigName", group.config_name)
    await request.authorize(build_arn("deploymentconfig", config), action="codedeploy:GetDeploymentConfig")
    # `targetInstances` can name any instance, and becomes the group's selection.
    if "overrideAlarmConfiguration" in parameters or any(parameters.get("targetInstances", {}).values()):
        await request.authorize_group(*names, action="codedeploy:UpdateDeploymentGroup")
    if parameters.get("priority") == "EXPEDITED":
        await request.authorize_group(*names, action="codedeploy:StopDeployment")
    if "deploymentConfigName" in parameters:
        configs.check_use(request, config, group.compute_platform)
    if parameters.get("updateOutdatedInstancesOnly"):
        advice = "an instance that joins a group gets its last revision without a request"
        raise unsupported_error(
            "updateOutdatedInstancesOnly", advice, "InvalidUpdateOutdatedInstancesOnlyValueException"
        )
    if parameters.get("deploymentMode") == "RESTART":
        raise unsupported_error("the deploymentMode RESTART", "leave out the revision to deploy the last one again")
    revisions.check_description(request, "Deployment")
    groups.check_alarms(parameters.get("overrideAlarmConfiguration", {}))
    groups.check_rollback(parameters.get("autoRollbackConfiguration", {}))
    targets = parameters.get("targetInstances", {})
    code = "InvalidTargetInstancesException"
    if any(targets.values()) and not group.style.is_blue_green:
        raise AwsError(code, "Only a blue/green deployment takes targetInstances")
    check_exclusive(targets, "tagFilters", "ec2TagSet", code)
    groups.check_fleets(targets.get("autoScalingGroups", ()), code)
    tags.check_filters([targets.get("tagFilters", ())], code)
    tags.check_filters(targets.get("ec2TagSet", {}).get("ec2TagSetList", ()), code)


def _find_replaced(request: Request, group: Group, active: Sequence[DeploymentChanged]) -> list[DeploymentChanged]:
    """Returns the queued deployments that a new deployment would replace.

    Raises AwsError if the deployment group cannot accept a new deployment.
    """
    waiting = [
        deployment for deployment in active if deployment.status == model.QUEUED and not model.is_repair(deployment)
    ]
    has_queue = group.queue.status == "ENABLED"
    if not active or (has_queue and (not waiting or request.parameters.get("priority") == "EXPEDITED")):
        return waiting
    raise AwsError(
        "DeploymentLimitExceededException",
        f"The Deployment Group '{group.name} (id={group.id})' already has an active "
        f"Deployment '{active[-1].deployment_id}'",
    )


async def _resolve_revision(
    request: Request, group: Group, deployments: Sequence[DeploymentChanged]
) -> tuple[RevisionLocation, bool]:
    """Returns the revision that the request names, and whether it must be registered.

    If the request names none, returns the last one that succeeded in the deployment group, not counting repairs such as
    rollbacks.
    """
    name = request.parameters["applicationName"]
    if "revision" not in request.parameters:
        await request.authorize_application(name, action="codedeploy:GetApplicationRevision")
        target = revisions.find_target_revision(deployments)
        if target is None:
            raise AwsError("RevisionRequiredException", "Revision is missing, and none has succeeded in this group")
        return target, False
    location = revisions.validate_location(request.parameters["revision"])
    if group.compute_platform == "Server" and location["revisionType"] not in ("S3", "GitHub"):
        raise AwsError("InvalidRevisionException", "A revision for servers must be in S3 or on GitHub")
    is_registered = (
        revisions.build_revision_key(request.require_application(name), location) in request.catalog.revisions
    )
    is_new = not (is_registered or _find_by_artifact(deployments, location))
    action = "codedeploy:RegisterApplicationRevision" if is_new else "codedeploy:GetApplicationRevision"
    await request.authorize_application(name, action=action)
    return location, is_new


def _find_with_appspec(
    deployments: Sequence[DeploymentChanged], location: RevisionLocation
) -> DeploymentChanged | None:
    """Returns the first of `deployments` whose revision is at `location`, and which names its AppSpec."""
    key = location.get("s3Location", {}).get("key")
    candidates = (
        deployment
        for deployment in deployments
        if deployment.appspec and (deployment.location or deployment.artifact == key)
    )
    return next((deployment for deployment in candidates if revisions.get_location(deployment) == location), None)


def _find_by_artifact(deployments: Sequence[DeploymentChanged], location: RevisionLocation) -> DeploymentChanged | None:
    """Returns the first of `deployments` that was downloaded from elsewhere, and whose artifact is at `location`."""
    key = location.get("s3Location", {}).get("key")
    downloaded = (
        deployment
        for deployment in deployments
        if deployment.artifact == key and revisions.get_location(deployment) != location
    )
    return next(
        (deployment for deployment in downloaded if revisions.build_artifact_location(deployment) == location), None
    )


# Reading.


async def _authorize_deployment(
    request: Request, history: client.History, deployment_id: str
) -> DeploymentChanged | None:
    """Returns a deployment, after checking the caller's permission. Returns None for a valid but unknown id."""
    deployment = history.deployments.get(deployment_id)  # the id in a published request need not match `_ID`
    names = ("*", "*") if deployment is None else request.catalog.get_current_names(deployment)
    label = f"the deployment group of deployment {deployment_id[:ECHO_CHARS_MAX]}, if there is one"
    await request.authorize_group(*names, shown_as=label)
    if deployment is None and not _ID.fullmatch(deployment_id):
        message = f"Specified DeploymentId is not in the valid format: {deployment_id[:ECHO_CHARS_MAX]}"
        raise AwsError("InvalidDeploymentIdException", message)
    return deployment


async def _get_deployment(request: Request, history: client.History | None = None) -> DeploymentChanged:
    """Checks the caller's permission, and returns the deployment whose id is in the API request."""
    deployment_id = request.parameters["deploymentId"]
    deployment = await _authorize_deployment(
        request, history or await client.read_history(request.process), deployment_id
    )
    if deployment is None:
        raise AwsError("DeploymentDoesNotExistException", f"The deployment {deployment_id} could not be found")
    return deployment


def _is_blue_green(request: Request, deployment: DeploymentChanged) -> bool:
    """Returns whether a deployment is blue/green. If it has not started yet, the settings of its group are used."""
    if deployment.targets or deployment.blue_green or model.is_repair(deployment):
        return deployment.blue_green
    group = request.catalog.groups.get(deployment.group_id)
    return group is not None and group.style.is_blue_green


def _to_info(request: Request, history: client.History, deployment: DeploymentChanged) -> Result:
    """Describes `deployment` as CodeDeploy's `DeploymentInfo`.

    Settings that were not given when the deployment was created come from its deployment group as it is now.
    """
    application, name = request.catalog.get_current_names(deployment)
    group = request.catalog.groups.get(deployment.group_id)
    settings = to_settings(group) if group else {}
    earlier = (other for _, other in history.iter_after(deployment.group_id, client.build_page_key(deployment)))
    options = json.loads(deployment.options or "{}")
    has_ended = deployment.status in model.ENDED
    style = replace(group.style, deployment_type="IN_PLACE") if group else DeploymentStyle()
    info = {
        "computePlatform": "Server",
        "fileExistsBehavior": options.get("fileExistsBehavior", "DISALLOW"),
        **{member: settings[member] for member in _GROUP_SETTINGS if member in settings},
        **(
            {} if model.is_repair(deployment) else {member: options[member] for member in _OPTIONS if member in options}
        ),
        "applicationName": application,
        "deploymentGroupName": name,
        "deploymentId": deployment.deployment_id,
        "deploymentConfigName": deployment.config or settings.get("deploymentConfigName"),
        "deploymentStyle": to_members(style),
        "revision": revisions.get_location(deployment),
        "previousRevision": revisions.find_target_revision(earlier),
        "status": deployment.status,
        "deploymentStatusMessages": [
            *[deployment.reason] * bool(deployment.reason),
            *["paused"] * deployment.paused,
            *deployment.warnings,
        ],
        "errorInformation": _format_error_information(deployment),
        "createTime": deployment.created_at_ms / 1000,
        "completeTime": deployment.changed_at_ms / 1000 if has_ended else None,
        "ignoreApplicationStopFailures": deployment.ignore_application_stop_failures,
        "updateOutdatedInstancesOnly": False,
        "instanceTerminationWaitTimeStarted": deployment.status == model.BAKING,
        **_format_origin(deployment),
    }
    if deployment.targets or has_ended:
        info["deploymentOverview"] = {**dict.fromkeys(_TARGET_STATUSES, 0), **deployment.targets}
    if _is_blue_green(request, deployment):
        info["deploymentStyle"] = {"deploymentType": "BLUE_GREEN", "deploymentOption": "WITH_TRAFFIC_CONTROL"}
        info["blueGreenDeploymentConfiguration"] = settings.get("blueGreenDeploymentConfiguration")
    if deployment.status == model.QUEUED:
        running = (
            other.deployment_id for other in history.list_active(deployment.group_id) if other.status != model.QUEUED
        )
        info["waitInfo"] = {"reason": "TARGET_BUSY", "waitingBehindDeploymentId": next(running, None)}
    return info


def _format_error_information(deployment: DeploymentChanged) -> Result | None:
    code = "DEPLOYMENT_PREEMPTED" if deployment.reason.startswith(_PREEMPTED) else deployment.error_code
    return {"code": code, "message": _MESSAGES.get(code, deployment.reason)} if code else None


def _format_origin(deployment: DeploymentChanged) -> Result:
    """Returns the fields `creator` and `rollbackInfo` for the API's description of a deployment.

    `rollbackInfo` links a failed deployment and its rollback to each other.
    """
    deployment_id = deployment.deployment_id
    rollback_id = deployment.rollback_id
    if deployment.creator.startswith(model.ROLLBACK):
        failed_id = deployment.creator.removeprefix(model.ROLLBACK)
        message = f"Deployment {deployment_id} is triggered to roll back deployment {failed_id}."
        info = {"rollbackTriggeringDeploymentId": failed_id, "rollbackMessage": message}
        return {"creator": "codeDeployRollback", "rollbackInfo": info}
    message = (
        f"Deployment {deployment_id} terminated. Automatic rollback is triggered with a DeploymentId {rollback_id}."
    )
    return {
        "creator": "autoscaling" if deployment.creator == model.JOIN else "user",
        "rollbackInfo": {"rollbackDeploymentId": rollback_id, "rollbackMessage": message} if rollback_id else None,
    }


async def _get(request: Request) -> Result:
    history = await client.read_history(request.process)
    return {"deploymentInfo": _to_info(request, history, await _get_deployment(request, history))}


async def _get_many(request: Request) -> Result:
    history = await client.read_history(request.process)
    deployments = [
        await _authorize_deployment(request, history, deployment_id)
        for deployment_id in request.parse_batch("deploymentIds")
    ]
    return {"deploymentsInfo": [_to_info(request, history, deployment) for deployment in deployments if deployment]}


async def _list(request: Request) -> Result:
    parameters = request.parameters
    group_id = ""
    application = parameters.get("applicationName")
    name = parameters.get("deploymentGroupName")
    if application and name:
        group_id = (await request.load_group(name)).id
    elif application:
        raise AwsError("DeploymentGroupNameRequiredException", "Deployment group name is missing")
    elif name:
        raise AwsError("ApplicationNameRequiredException", "Application name is missing")
    else:
        await request.authorize(build_arn("deploymentgroup", "*"))
    times = {
        member: round(1000 * moment.timestamp()) for member, moment in parameters.get("createTimeRange", {}).items()
    }
    start_ms = times.get("start", -(10**15))
    end_ms = times.get("end", 10**15)
    if start_ms > end_ms:
        raise AwsError("InvalidTimeRangeException", "The start of createTimeRange is after its end")
    statuses = parameters.get("includeOnlyStatuses")
    history = client.History() if parameters.get("externalId") else await client.read_history(request.process)

    def iter_after(previous_key: str) -> Iterator[tuple[str, str]]:
        for key, deployment in history.iter_after(group_id, previous_key):
            if start_ms <= deployment.created_at_ms <= end_ms and (not statuses or deployment.status in statuses):
                yield key, deployment.deployment_id

    return request.build_page("deployments", iter_after)


# Stopping and continuing.


async def _stop(request: Request) -> Result:
    deployment = await _get_deployment(request)
    if deployment.status in (model.SUCCEEDED, model.FAILED):
        message = f"The deployment {deployment.deployment_id} is already in state {deployment.status.upper()}"
        raise AwsError("DeploymentAlreadyCompletedException", message)
    check_interruptible(deployment)
    await request.commit()
    if deployment.status == model.STOPPED:
        message = "No more commands will be scheduled for execution in the deployment instances"
        return {"status": "Succeeded", "statusMessage": message}
    caller = iam.format_session_arn(request.session) if request.gateway else "an operator"
    reason = f"stopped by {caller}"
    rollback = request.parameters.get("autoRollbackEnabled")
    await client.signal(request.process, deployment, "stop", source=SOURCE, reason=reason, rollback=rollback)
    return {"status": "Pending", "statusMessage": "Stopping the deployment"}


def check_interruptible(deployment: DeploymentChanged) -> None:
    """Raises AwsError for a running blue/green rollback, which cannot be stopped or paused."""
    if deployment.blue_green and deployment.creator.startswith(model.ROLLBACK) and deployment.status not in model.ENDED:
        message = f"The deployment {deployment.deployment_id} moves the traffic back, and cannot end halfway; wait for its end"
        raise AwsError("UnsupportedActionForDeploymentTypeException", message)


async def _continue(request: Request) -> Result:
    if request.parameters.get("deploymentWaitType") == "TERMINATION_WAIT":
        return await _end_wait(request, model.BAKING, "finish", "InvalidDeploymentStatusException")
    return await _end_wait(request, model.READY, "switch", "DeploymentIsNotInReadyStateException")


async def _skip_wait(request: Request) -> Result:
    return await _end_wait(request, model.BAKING, "finish", "DeploymentNotStartedException")


async def _end_wait(request: Request, status: str, signal: str, code: str) -> Result:
    """Sends `signal` to a blue/green deployment that is waiting, so that the deployment continues.

    `status` is the expected status. If a running deployment has another one, raises AwsError with `code`.
    """
    deployment = await _get_deployment(request)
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
    await _get_deployment(request)
    raise AwsError("InvalidLifecycleEventHookExecutionIdException", "The lifecycleEventHookExecutionId is invalid")


# Targets. The older operations for instances return the same data under other names.


async def _read_targets(request: Request) -> dict[str, client.Target]:
    deployment = await _get_deployment(request)
    if not deployment.targets and deployment.status not in model.ENDED:
        message = f"The deployment {deployment.deployment_id} has not started yet; it is {deployment.status}"
        raise AwsError("DeploymentNotStartedException", message)
    return await client.read_targets(request.process, deployment)


async def _read_summaries(request: Request, ids: Sequence[str]) -> list[Result]:
    """Returns the status of a deployment's instances whose names or ARNs are in `ids`.

    Each result has the fields of both AWS types, `InstanceTarget` and `InstanceSummary`.
    """
    summaries: list[Result] = []
    for name, target in (await _read_targets(request)).items():
        instance = request.catalog.instances.get(name)
        arn = instance.arn if instance else build_arn("instance", name)
        if name in ids or arn in ids:
            summary = {
                "deploymentId": request.parameters["deploymentId"],
                "targetId": name,
                "targetArn": arn,
                "instanceId": arn,
                **dict.fromkeys(("instanceLabel", "instanceType"), target.label or None),
                "status": target.status,
                "lastUpdatedAt": target.changed_at_ms / 1000,
                "lifecycleEvents": [_to_lifecycle_event(step) for step in target.steps.values()],
            }
            summaries.append(summary)
    return summaries


def _to_lifecycle_event(step: Step) -> Result:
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


async def _get_summary(request: Request, member: str, code: str) -> Result:
    target_id = request.parameters[member]
    summaries = await _read_summaries(request, [target_id])
    if not summaries:
        arn = f"arn:aws:ec2:{request.call.region or account.REGION}:{account.ACCOUNT}:instance/{target_id}"
        target_arn = (target_id if target_id.startswith("arn:") else arn)[:ECHO_CHARS_MAX]
        raise AwsError(code, f"The target {target_arn} is not part of deployment {request.parameters['deploymentId']}")
    return summaries[0]


def _as_target(summary: Result) -> Result:
    return {"deploymentTargetType": "InstanceTarget", "instanceTarget": summary}


async def _get_target(request: Request) -> Result:
    return {
        "deploymentTarget": _as_target(await _get_summary(request, "targetId", "DeploymentTargetDoesNotExistException"))
    }


async def _get_instance(request: Request) -> Result:
    return {"instanceSummary": await _get_summary(request, "instanceId", "InstanceDoesNotExistException")}


async def _get_targets(request: Request) -> Result:
    ids = request.parse_batch("targetIds", TARGETS_MAX, "DeploymentTargetListSizeExceededException")
    return {"deploymentTargets": [_as_target(summary) for summary in await _read_summaries(request, ids)]}


async def _get_instances(request: Request) -> Result:
    summaries = await _read_summaries(request, request.parse_batch("instanceIds", TARGETS_MAX))
    return {"instancesSummary": summaries, "errorMessage": ""}


async def _paginate_targets(request: Request, member: str, statuses: Sequence[str], labels: Sequence[str]) -> Result:
    targets = (await _read_targets(request)).values()
    matching = (target for target in targets if target.status in (statuses or _TARGET_STATUSES))
    return request.paginate_names(
        member, (target.instance for target in matching if not labels or target.label in labels)
    )


async def _list_targets(request: Request) -> Result:
    filters = request.parameters.get("targetFilters", {})
    statuses = filters.get("TargetStatus", ())
    labels = filters.get("ServerInstanceLabel", ())
    if not set(statuses) <= {*_TARGET_STATUSES, "Unknown"}:
        raise AwsError("InvalidInstanceStatusException", f"A TargetStatus is one of {', '.join(_TARGET_STATUSES)}")
    if not set(labels) <= {"Blue", "Green"}:
        raise AwsError("InvalidInstanceTypeException", "A ServerInstanceLabel is Blue or Green")
    return await _paginate_targets(request, "targetIds", statuses, labels)


async def _list_instances(request: Request) -> Result:
    statuses = request.parameters.get("instanceStatusFilter", ())
    labels = request.parameters.get("instanceTypeFilter", ())
    return await _paginate_targets(request, "instancesList", statuses, labels)


_POLLED_AGE_S = 1.0
"""Maximum age of the cached catalog for GetDeployment. Clients poll that call, and it needs only names and settings."""

OPERATIONS: Mapping[str, Operation[Request]] = {
    "CreateDeployment": Operation(_create, Access.WRITE),
    "GetDeployment": Operation(_get, Access.READ, catalog_age_s_max=_POLLED_AGE_S),
    "BatchGetDeployments": Operation(_get_many, Access.READ),
    "ListDeployments": Operation(_list, Access.READ),
    "StopDeployment": Operation(_stop, Access.WRITE),
    "ContinueDeployment": Operation(_continue, Access.WRITE),
    "SkipWaitTimeForInstanceTermination": Operation(_skip_wait, Access.WRITE),
    "PutLifecycleEventHookExecutionStatus": Operation(_report_hook, Access.WRITE),
    "GetDeploymentTarget": Operation(_get_target, Access.READ),
    "BatchGetDeploymentTargets": Operation(_get_targets, Access.READ),
    "ListDeploymentTargets": Operation(_list_targets, Access.READ),
    "GetDeploymentInstance": Operation(_get_instance, Access.READ),
    "BatchGetDeploymentInstances": Operation(_get_instances, Access.READ),
    "ListDeploymentInstances": Operation(_list_instances, Access.READ),
}
