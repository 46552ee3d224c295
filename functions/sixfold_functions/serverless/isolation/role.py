"""The IAM role of a version: who may choose it, and its session credentials.

Source: AWS Lambda Developer Guide, "Defining Lambda function permissions with an execution role".
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import structlog

from sixfold import errors
from sixfold.files import system_file
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless.model import Version
from sixfold_functions.shared.policy import trust_policy

SERVICE = trust_policy.FUNCTIONS
_ECHO_CHARS_MAX = 200
_log = structlog.get_logger(__name__)


class RoleError(errors.SixfoldError):
    """A version cannot get the credentials of its role."""


class RoleReference(NamedTuple):
    """A role, and the unique id that tells it from a later role of the same name."""

    arn: str
    id: str


def format_function_arn(application: str) -> str:
    """Returns the ARN by which policies refer to an application."""
    return f"arn:aws:lambda:{account.REGION}:{account.ACCOUNT}:function:{application}"


async def resolve_role(call: iam.ApiCall, role: str, application: str) -> RoleReference:
    """Returns the role with the name or ARN `role`, if the caller may pass it and it trusts the service.

    Raises AwsError: AccessDeniedException, or InvalidParameterValueException.
    """
    directory = await call.directory()
    function_arn = format_function_arn(application)
    existing = directory.roles.get(role.rpartition("/")[2])
    arn_by_name = existing.arn if existing else iam.format_role_arn(role)
    arn = role if role.startswith("arn:") else arn_by_name
    context = {"iam:PassedToService": (SERVICE,)}
    await call.authorize(arn, action="iam:PassRole", tags=existing.event.tags if existing else (), context=context)
    if existing is None or not iam.trusts_service(directory, arn, SERVICE, function_arn, call.now_s):
        # Terraform recognises the first sentence, and tries again while a new role propagates.
        raise AwsError(
            "InvalidParameterValueException",
            f"The role defined for the function cannot be assumed by Lambda. Expected a role {arn[:_ECHO_CHARS_MAX]} "
            f"whose trust policy allows sts:AssumeRole for the service {SERVICE}.",
        )
    return RoleReference(arn, existing.unique_id)


async def assume_role(process: Process, version: Version) -> iam.Session:
    """Returns a session of the version's role, without credentials. Raises RoleError or BusError."""
    directory = await iam.read_directory(process)
    arn = version.configuration.role_arn
    role = directory.roles.get(arn.rpartition("/")[2])
    if role is None or role.unique_id != version.configuration.role_id:
        remark = " (the role of that name is a new one)" if role else ""
        raise RoleError(f"the role {arn} was deleted{remark}; release a version with an existing role")
    try:
        source_arn = format_function_arn(version.application)
        return iam.create_service_session(directory, arn, SERVICE, source_arn, process.clock.now())
    except AwsError as error:
        raise RoleError(
            f"the role {arn} no longer trusts {SERVICE} for {version.application}; restore its trust policy, or release "
            "a version with another role"
        ) from error


async def find_problem(process: Process, version: Version) -> str:
    """Returns why `version` can no longer use its role; empty if it can. Raises BusError."""
    try:
        if version.configuration.role_arn:
            await assume_role(process, version)
    except RoleError as error:
        return f"version {version.number} gets no credentials: {error}"
    return ""


async def issue_credentials(process: Process, version: Version) -> iam.Credentials:
    """Creates credentials of the version's role, and records that in the audit trail. Raises RoleError or BusError."""
    session = await assume_role(process, version)
    try:
        return await iam.issue_for_service(process, session, SERVICE, version.application[:64])
    except AwsError as error:
        reason = error.__cause__ or error.message
        raise RoleError(f"the credentials of the role {session.role} cannot be created: {reason}") from error


@contextlib.asynccontextmanager
async def serve_credentials(
    process: Process, version: Version, directory: Path, *, has_aws_keys: bool
) -> AsyncIterator[dict[str, str]]:
    """Yields the environment variables with which clients find the role's credentials, which are kept in `directory`.

    Without a role, the variables keep clients from looking for other credentials. If the version has keys for AWS, its
    SDKs call AWS, and use the role only in the profile `sixfold`. Raises RoleError, BusError or OSError.
    """
    region = dict.fromkeys(("AWS_REGION", "AWS_DEFAULT_REGION"), version.configuration.region or account.REGION)
    variables = {**region, "AWS_EC2_METADATA_DISABLED": "true", iam.CREDENTIALS_VARIABLE: os.devnull}
    if not version.configuration.role_arn:
        yield variables
        return
    gateway_url = system_file.read_gateway_url(process.data_dir)
    if gateway_url is None:
        raise RoleError(f"a role needs the gateway, but none runs on {process.data_dir}; start it with `sixfold up`")

    def on_error(error: Exception) -> None:
        _log.error(
            "the credentials of a released function were not renewed",
            action="serverless.credentials",
            application=version.application,
            reason=str(error),
        )

    issue = functools.partial(issue_credentials, process, version)
    aws_dir = directory / "aws"
    async with iam.serve_credentials(
        process, aws_dir, visible_as=aws_dir, gateway_url=gateway_url, issue=issue, on_error=on_error
    ) as role_variables:
        config_file = directory / "aws-profiles"
        config_file.write_text(iam.format_profiles(role_variables, gateway_url, is_role_default=not has_aws_keys))
        role_variables.pop("AWS_CA_BUNDLE", None)  # it would also apply to AWS
        yield variables | role_variables | region | {"AWS_CONFIG_FILE": str(config_file)}
