"""Declares CodeDeploy's API and CloudWatch's API for alarms, with CodeDeploy's error codes for invalid parameters."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from sixfold.gateway import Gateway, permissions
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Address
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
from sixfold_functions.deploy.api.request import ECHO_CHARS_MAX, SOURCE, Request, build_arn
from sixfold_functions.deploy.instances import fleet
from sixfold_functions.shared.aws import frame, validation
from sixfold_functions.shared.aws.operation import Operation

if TYPE_CHECKING:
    from botocore.model import OperationModel


_OPERATIONS: Mapping[str, Operation[Request]] = {
    **applications.OPERATIONS,
    **configs.OPERATIONS,
    **deployments.OPERATIONS,
    **groups.OPERATIONS,
    **instances.OPERATIONS,
    **revisions.OPERATIONS,
    **tags.OPERATIONS,
}

_APPLICATION = build_arn("application", "*")
_GROUP = build_arn("deploymentgroup", "*")
_declare = functools.partial(permissions.declare, "codedeploy")
_DECLARATIONS = {
    **_declare([*applications.OPERATIONS, *revisions.OPERATIONS], _APPLICATION),
    **_declare(configs.OPERATIONS, build_arn("deploymentconfig", "*")),
    **_declare([*deployments.OPERATIONS, *groups.OPERATIONS], _GROUP),
    **_declare(instances.OPERATIONS, build_arn("instance", "*")),
    **_declare(tags.OPERATIONS, _APPLICATION, _GROUP),
    **_declare(["ListDeploymentGroups"], _APPLICATION),
    **_declare(
        ["DeleteGitHubAccountToken", "DeleteResourcesByExternalId", "ListGitHubAccountTokenNames"],
        permissions.NO_RESOURCE,
    ),
}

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
    frame.serve(gateway, CODEDEPLOY)
    frame.serve(gateway, CLOUDWATCH)
    gateway.sources.append(metrics.create_source(gateway.process))


def _validate(model: OperationModel, parameters: Mapping[str, Any]) -> None:
    """Validates a call's parameters. Raises AwsError with CodeDeploy's code for the first missing or invalid one."""
    shape = model.input_shape
    for name in (*shape.required_members, *_ALSO_REQUIRED.get(model.name, "").split()):
        if not parameters.get(name):
            raise AwsError(*_REQUIRED.get(name, ("InvalidInputException", f"{name} is missing")))
    for name, value in parameters.items():
        if problem := validation.describe_violation(shape.members[name], value, name):
            if name == "registrationStatus":
                problem = f"Registration status {value[:ECHO_CHARS_MAX]} is not valid."
            raise AwsError(_INVALID.get(name, "InvalidInputException"), problem)


CODEDEPLOY = frame.Api(
    name="codedeploy",
    addresses=(Address("json", "CodeDeploy_20141006"), Address("cbor", "CodeDeploy_20141006")),
    operations=_OPERATIONS,
    declarations=_DECLARATIONS,
    store=catalog.STORE,
    request_type=Request,
    source=SOURCE,
    validate=_validate,
    prepare=fleet.ensure_default_instances,
)
CLOUDWATCH = frame.Api(
    name="cloudwatch",
    addresses=(
        Address("json", "GraniteServiceVersion20100801"),
        Address("cbor", "GraniteServiceVersion20100801"),
        Address("query", "2010-08-01"),
    ),
    operations=cloudwatch.OPERATIONS,
    declarations=permissions.declare("cloudwatch", cloudwatch.OPERATIONS, "arn:aws:cloudwatch:*:alarm:*"),
    store=catalog.STORE,
    request_type=Request,
    source=SOURCE,
)
