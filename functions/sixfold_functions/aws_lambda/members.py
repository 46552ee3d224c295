"""Which members of Lambda's requests Sixfold supports. Free of I/O.

A member that is not listed is rejected unless it only states the default. So a member that a later version of botocore
adds is never ignored. A path has the names of the enclosing structures, for example `Code.ZipFile`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from sixfold_functions.aws_lambda.reference import invalid_parameter_error, parse_reference
from sixfold_functions.shared.aws import validation

if TYPE_CHECKING:
    from botocore.model import OperationModel, StructureShape

_PAGE = "Marker MaxItems"
_CONFIGURATION = "FunctionName Role Runtime Handler Description Timeout MemorySize Environment.Variables KMSKeyArn"
_ALIAS = "FunctionName Name FunctionVersion Description RoutingConfig.AdditionalVersionWeights"
_MAPPING = (
    "FunctionName Enabled BatchSize MaximumBatchingWindowInSeconds FilterCriteria.Filters MaximumRetryAttempts "
    "MaximumRecordAgeInSeconds BisectBatchOnFunctionError FunctionResponseTypes DestinationConfig.OnFailure.Destination"
)
_SOURCE = (
    "Topics SelfManagedEventSource.Endpoints SelfManagedKafkaEventSourceConfig.ConsumerGroupId StartingPosition "
    "StartingPositionTimestamp EventSourceArn AmazonManagedKafkaEventSourceConfig.ConsumerGroupId"
)
_SUPPORTED = {
    "CreateFunction": f"{_CONFIGURATION} Code.ZipFile Architectures Publish Tags",
    "UpdateFunctionCode": "FunctionName ZipFile Architectures Publish DryRun RevisionId",
    "UpdateFunctionConfiguration": f"{_CONFIGURATION} RevisionId",
    "DeleteFunction": "FunctionName Qualifier",
    "GetFunction": "FunctionName Qualifier",
    "GetFunctionConfiguration": "FunctionName Qualifier",
    "GetFunctionCodeSigningConfig": "FunctionName",
    "ListFunctions": f"FunctionVersion {_PAGE}",
    "PublishVersion": "FunctionName CodeSha256 Description RevisionId",
    "ListVersionsByFunction": f"FunctionName {_PAGE}",
    "CreateAlias": _ALIAS,
    "UpdateAlias": f"{_ALIAS} RevisionId",
    "GetAlias": "FunctionName Name",
    "DeleteAlias": "FunctionName Name",
    "ListAliases": f"FunctionName FunctionVersion {_PAGE}",
    "PutFunctionConcurrency": "FunctionName ReservedConcurrentExecutions",
    "GetFunctionConcurrency": "FunctionName",
    "DeleteFunctionConcurrency": "FunctionName",
    "TagResource": "Resource Tags",
    "UntagResource": "Resource TagKeys",
    "ListTags": "Resource",
    "Invoke": "FunctionName Qualifier InvocationType LogType ClientContext Payload",
    "CreateEventSourceMapping": f"{_MAPPING} {_SOURCE} Tags",
    "UpdateEventSourceMapping": f"{_MAPPING} UUID",
    "GetEventSourceMapping": "UUID",
    "DeleteEventSourceMapping": "UUID",
    "ListEventSourceMappings": f"FunctionName EventSourceArn {_PAGE}",
}
DEFAULTS: Mapping[str, object] = {
    "PackageType": "Zip",
    "TracingConfig.Mode": "PassThrough",
    "EphemeralStorage.Size": 512,
    "SnapStart.ApplyOn": "None",
    "LoggingConfig.LogFormat": "Text",
    "ParallelizationFactor": 1,
    "SelfManagedKafkaEventSourceConfig.ConsumptionMode": "Stream",
    "AmazonManagedKafkaEventSourceConfig.ConsumptionMode": "Stream",
}
"""The defaults that are not empty, zero or false."""
_ADVICE = {
    "Code": "pass the archive as ZipFile",
    "S3Bucket": "pass the archive as ZipFile",
    "Layers": "put their files into the archive",
    "DeadLetterConfig": "failed asynchronous invocations are kept; see `sixfold dlq list`",
    "DestinationConfig": "only OnFailure is supported",
    "SourceAccessConfigurations": "a mapping uses the system's own connection to the bus; omit it",
}
_LOCAL_REGION = re.compile(r"\Aarn:aws:(lambda|kafka):local:")


def validate(operation: OperationModel, parameters: Mapping[str, Any]) -> None:
    """Raises AwsError if a parameter violates the model, or asks for something that Sixfold does not do."""
    # The model's patterns accept only AWS's regions.
    names = {
        member: _LOCAL_REGION.sub(r"arn:aws:\1:us-east-1:", parameters[member])
        for member in ("FunctionName", "Resource", "EventSourceArn")
        if member in parameters
    }
    validation.check(operation.input_shape, {**parameters, **names})
    supported = _SUPPORTED[operation.name].split()
    defaults = dict(DEFAULTS)
    if "LoggingConfig" in parameters and "FunctionName" in parameters:
        defaults["LoggingConfig.LogGroup"] = format_log_group(parse_reference(parameters["FunctionName"]).name)
    for path, value in _iter_members(operation.input_shape, parameters):
        if value and path not in supported and value != defaults.get(path):
            default = f"omit it, or set it to {defaults[path]}" if path in defaults else "omit it"
            if operation.name == "UpdateEventSourceMapping" and path in _SOURCE.split():
                default = "it cannot be changed, so delete this mapping and create another"
            raise invalid_parameter_error(
                f"{path}: not supported by Sixfold; {_ADVICE.get(path.partition('.')[0], default)}"
            )


def format_log_group(function: str) -> str:
    """Returns Lambda's default name for the log group of a function."""
    return f"/aws/lambda/{function}"


def _iter_members(shape: StructureShape, members: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the path and the value of each member that is not a structure."""
    for name, value in members.items():
        member = shape.members[name]
        if member.type_name == "structure":
            yield from _iter_members(member, value, f"{prefix}{name}.")
        else:
            yield prefix + name, value
