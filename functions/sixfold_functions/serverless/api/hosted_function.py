"""An application of the catalog, or a function that it declares, as Lambda's API shows it."""

from __future__ import annotations

import base64
import datetime
from collections.abc import Mapping, Sequence
from typing import Any

from sixfold.aws_lambda.invoke import Outcome
from sixfold.machine import platform
from sixfold_events.types.aws_lambda import FunctionInvocationRequested
from sixfold_functions.aws_lambda import members
from sixfold_functions.aws_lambda.api import RUNTIME
from sixfold_functions.aws_lambda.reference import Reference
from sixfold_functions.aws_lambda.request import Result, function_not_found_error
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.api import downloads
from sixfold_functions.serverless.catalog import Catalog
from sixfold_functions.serverless.invocation import connection, routing
from sixfold_functions.serverless.isolation.launches import VariablesError
from sixfold_functions.serverless.isolation.variables import decrypt_variables
from sixfold_functions.serverless.model import Application, Version
from sixfold_functions.shared.aws.operation import ApiRequest

ARCHITECTURE = {"aarch64": "arm64"}.get(platform.get_processor(), platform.get_processor())
"""Lambda's name for the processor of this machine."""


class HostedFunction:
    """The `FunctionResource` of a function that the host runs."""

    is_hosted = True

    def __init__(self, request: ApiRequest[Catalog], application: Application, name: str) -> None:
        self._request = request
        self.application = application
        self.name = name
        self.tags: Mapping[str, str] = application.tags
        self.is_handler = application.kind == "lambda"

    def list_versions(self) -> Sequence[str]:
        versions = changes.list_versions(self._request.catalog, self.application.name)
        return [routing.format_number(version.number) for version in versions]

    def has_qualifier(self, qualifier: str) -> bool:
        return routing.find_version(self._request.catalog, self.application, qualifier) is not None

    def get_version(self, qualifier: str = "") -> Version:
        """Returns a version. Raises AwsError if it does not exist."""
        version = routing.find_version(self._request.catalog, self.application, qualifier)
        if version is None:
            raise function_not_found_error(Reference(self.name, qualifier), self._request.call.region)
        return version

    async def describe(self, qualifier: str) -> Result:
        return await self.describe_version(self.get_version(qualifier), qualifier)

    async def describe_version(self, version: Version, qualifier: str = "") -> dict[str, Any]:
        """Returns the `FunctionConfiguration` of `version`, with `qualifier` in its ARN."""
        configuration = version.configuration
        modified = datetime.datetime.fromtimestamp(version.created_at_ms / 1000, datetime.UTC)
        return {
            "FunctionName": self.name,
            "FunctionArn": Reference(self.name, qualifier).format_arn(self._request.call.region),
            "Version": routing.format_number(version.number),
            "RevisionId": version.id,
            "Description": version.description,
            "LastModified": modified.isoformat(timespec="milliseconds").replace("+00:00", "+0000"),
            "Runtime": configuration.requested_runtime or configuration.runtime or RUNTIME,
            "Handler": version.code.entry_point,
            "CodeSha256": format_digest(version),
            "CodeSize": version.code.size_bytes,
            "Role": configuration.role_arn or None,
            "Timeout": configuration.timeout_s if self.is_handler else None,
            "MemorySize": configuration.memory_mb,
            "Environment": await self._describe_variables(version),
            "KMSKeyArn": configuration.kms_key_arn or None,
            "Architectures": [ARCHITECTURE],
            "PackageType": members.DEFAULTS["PackageType"],
            "TracingConfig": {"Mode": members.DEFAULTS["TracingConfig.Mode"]},
            "EphemeralStorage": {"Size": members.DEFAULTS["EphemeralStorage.Size"]},
            "SnapStart": {"ApplyOn": members.DEFAULTS["SnapStart.ApplyOn"], "OptimizationStatus": "Off"},
            "LoggingConfig": {
                "LogFormat": members.DEFAULTS["LoggingConfig.LogFormat"],
                "LogGroup": members.format_log_group(self.name),
            },
            "State": "Active",
            "LastUpdateStatus": "Successful",
        }

    async def describe_details(self, qualifier: str) -> Result:
        request = self._request
        reserved = self.application.reserved_concurrency
        if self.name != self.application.name:  # the code needs the permission for the application
            return {}
        location = await downloads.create_url(request.process, request.gateway_url, self.get_version(qualifier))
        may_list_tags = await request.is_allowed(
            Reference(self.name).format_arn(), action="lambda:ListTags", tags=self.tags
        )
        tags_error = {"ErrorCode": "AccessDeniedException", "Message": "The caller needs lambda:ListTags"}
        return {
            "Code": {"RepositoryType": "S3", "Location": location},
            "Concurrency": None if reserved is None else {"ReservedConcurrentExecutions": reserved},
            **({"Tags": self.tags or None} if may_list_tags else {"TagsError": tags_error}),
        }

    async def check(self, invocation: FunctionInvocationRequested) -> None:
        if not self.is_handler:  # only the code of a module knows its events
            await connection.call(self._request.process, connection.Request(invocation, is_dry_run=True))

    async def invoke(self, invocation: FunctionInvocationRequested) -> Outcome:
        return await connection.call(self._request.process, connection.Request(invocation))

    async def _describe_variables(self, version: Version) -> Result | None:
        """Omits those of `sixfold release`, which shows their values to nobody."""
        if not (self.is_handler and version.configuration.encrypted_variables):
            return None
        try:
            return {"Variables": await decrypt_variables(self._request.process, version, self._request.caller)}
        except VariablesError as error:
            if error.code == connection.UNAVAILABLE:
                raise
            return {"Error": {"ErrorCode": error.code, "Message": str(error)}}


def format_digest(version: Version) -> str:
    """Returns the SHA-256 of a version's archive in Base64."""
    return base64.b64encode(bytes.fromhex(version.code.digest)).decode()
