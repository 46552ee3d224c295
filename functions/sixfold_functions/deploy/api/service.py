"""Serves CodeDeploy's API and CloudWatch's calls for alarms: finds the caller, checks the parameters, runs the operation.

Calls that change something, and all calls that are denied, are recorded in the audit trail.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from botocore.model import StructureShape

from sixfold.gateway import Gateway
from sixfold.gateway.aws import service, validation
from sixfold.gateway.aws.service import Address, AwsError, Call, Service
from sixfold.process import Process
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.api import (
    applications,
    cloudwatch,
    configs,
    deployments,
    groups,
    instances,
    metrics,
    revisions,
    tags,
)
from sixfold_functions.deploy.api.request import ECHO_CHARS_MAX, SOURCE, Locks, Operation, Request, Result
from sixfold_functions.iam import client as iam

CODEDEPLOY: Mapping[str, Operation] = {
    **applications.OPERATIONS,
    **configs.OPERATIONS,
    **deployments.OPERATIONS,
    **groups.OPERATIONS,
    **instances.OPERATIONS,
    **revisions.OPERATIONS,
    **tags.OPERATIONS,
}
_OPERATIONS = {**CODEDEPLOY, **cloudwatch.OPERATIONS}
_READING = ("Get", "List", "BatchGet", "Describe")
_POLLED_AGE_S = 1.0
"""Maximum age of the cached catalog for GetDeployment. Clients poll that call, and it needs only names and settings."""

_REQUIRED: Mapping[str, tuple[str, str]] = {
    member: (f"{code}RequiredException", f"{noun} is missing")
    for members, code, noun in (
        ("applicationName applicationNames", "ApplicationName", "Application name"),
        ("deploymentGroupName deploymentGroupNames", "DeploymentGroupName", "Deployment group name"),
        ("currentDeploymentGroupName", "DeploymentGroupName", "Deployment group name"),
        ("deploymentConfigName", "DeploymentConfigName", "Deployment configuration name"),
        ("deploymentId deploymentIds", "DeploymentId", "Deployment id"),
        ("instanceName instanceNames", "InstanceName", "Instance name"),
        ("instanceId instanceIds", "InstanceId", "Instance id"),
        ("targetId targetIds", "DeploymentTargetId", "Target id"),
        ("revision revisions", "Revision", "Revision"),
        ("serviceRoleArn", "Role", "Service role"),
        ("tags Tags TagKeys", "Tag", "Tag"),
        ("ResourceArn", "ResourceArn", "Resource ARN"),
        ("tokenName", "GitHubAccountTokenName", "Token name"),
    )
    for member in members.split()
}
"""CodeDeploy's error for each member that is missing or empty."""
_ALSO_REQUIRED: Mapping[str, str] = {
    "ContinueDeployment": "deploymentId",
    "CreateDeployment": "deploymentGroupName",
    "DeleteGitHubAccountToken": "tokenName",
    "PutLifecycleEventHookExecutionStatus": "deploymentId",
    "SkipWaitTimeForInstanceTermination": "deploymentId",
    "UpdateApplication": "applicationName",
}
"""Members that an operation needs although the model does not say so."""
_INVALID: Mapping[str, str] = {
    member: f"Invalid{code}Exception"
    for members, code in (
        ("applicationName applicationNames newApplicationName", "ApplicationName"),
        ("deploymentGroupName deploymentGroupNames", "DeploymentGroupName"),
        ("currentDeploymentGroupName newDeploymentGroupName", "DeploymentGroupName"),
        ("deploymentConfigName", "DeploymentConfigName"),
        ("computePlatform", "ComputePlatform"),
        ("revision revisions", "Revision"),
        ("ec2TagFilters ec2TagSet", "EC2Tag"),
        ("onPremisesInstanceTagFilters onPremisesTagSet", "Tag"),
        ("tagFilters", "TagFilter"),
        ("triggerConfigurations", "TriggerConfig"),
        ("autoRollbackConfiguration", "AutoRollbackConfig"),
        ("deploymentStyle", "DeploymentStyle"),
        ("blueGreenDeploymentConfiguration", "BlueGreenDeploymentConfiguration"),
        ("ec2DeploymentOptions", "AutoScalingGroupProcessToSuspend"),
        ("targetInstances", "TargetInstances"),
        ("fileExistsBehavior", "FileExistsBehavior"),
        ("minimumHealthyHosts", "MinimumHealthyHostValue"),
        ("trafficRoutingConfig", "TrafficRoutingConfiguration"),
        ("zonalConfig", "ZonalDeploymentConfiguration"),
        ("deploymentWaitType", "DeploymentWaitType"),
        ("includeOnlyStatuses", "DeploymentStatus"),
        ("instanceStatusFilter", "InstanceStatus"),
        ("instanceTypeFilter", "InstanceType"),
        ("targetFilters", "TargetFilterName"),
        ("status", "LifecycleEventHookExecutionStatus"),
        ("sortBy", "SortBy"),
        ("sortOrder", "SortOrder"),
        ("deployed", "DeployedStateFilter"),
        ("registrationStatus", "RegistrationStatus"),
        ("ResourceArn", "Arn"),
    )
    for member in members.split()
}
"""CodeDeploy's error for each member that violates the model. Other members get InvalidInputException."""


def register(gateway: Gateway) -> None:
    """Adds the CodeDeploy API, CloudWatch's alarm API and the deployment metrics to a gateway.

    Nothing is loaded or read before the first request.
    """
    handle = _Api(gateway.process).handle
    codedeploy = (Address("json", "CodeDeploy_20141006"),)
    monitoring = (Address("json", "GraniteServiceVersion20100801"), Address("query", "2010-08-01"))
    gateway.aws.append(Service("codedeploy", dict.fromkeys(CODEDEPLOY, handle), addresses=codedeploy, validates=True))
    gateway.aws.append(Service("cloudwatch", dict.fromkeys(cloudwatch.OPERATIONS, handle), addresses=monitoring))
    gateway.sources.append(metrics.create_source(gateway.process))


class _Api:
    """Handles the calls of CodeDeploy's API and of CloudWatch's API for alarms, for one gateway."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._locks = Locks()
        self._recorder = iam.CallRecorder(process, SOURCE)

    async def handle(self, call: Call) -> Result:
        """Handles a call. Raises AwsError."""
        process, model = self._process, service.load_model(call.service).operation_model(call.operation)
        iam.get_caller_session(
            call, int(process.clock.now())
        )  # rejects an unknown caller before the parameters are checked
        if call.service == "codedeploy":
            _validate(call, model.input_shape)
        is_mutation = not call.operation.startswith(_READING)
        needs_lock = is_mutation and call.operation not in deployments.OPERATIONS  # groups deploy independently
        async with catalog.changing(process) if needs_lock else contextlib.nullcontext():
            deploy_catalog = await catalog.read(
                process, age_s_max=_POLLED_AGE_S if call.operation == "GetDeployment" else 0.0
            )
            request = Request(process, call, self._recorder, deploy_catalog, self._locks)
            try:
                result = await _OPERATIONS[call.operation](request)
            except AwsError as rejection:
                if is_mutation or rejection.code == "AccessDeniedException":
                    await request.record(rejection)
                raise
        return validation.filter_output(model.output_shape, result)


def _validate(call: Call, shape: StructureShape) -> None:
    """Validates a call's parameters. Raises AwsError with CodeDeploy's code for the first missing or invalid one."""
    for name in (*shape.required_members, *_ALSO_REQUIRED.get(call.operation, "").split()):
        if not call.parameters.get(name):
            raise AwsError(*_REQUIRED.get(name, ("InvalidInputException", f"{name} is missing")))
    for name, value in call.parameters.items():
        if problem := validation.describe_violation(shape.members[name], value, name):
            if name == "registrationStatus":
                problem = f"Registration status {value[:ECHO_CHARS_MAX]} is not valid."
            raise AwsError(_INVALID.get(name, "InvalidInputException"), problem)
