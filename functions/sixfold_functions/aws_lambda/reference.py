"""Parses the name of a Lambda function, for Lambda's API, repository triggers and pipelines. It imports little."""

from __future__ import annotations

import re
from typing import NamedTuple

from sixfold.gateway.aws.account import ACCOUNT, REGION
from sixfold.gateway.aws.errors import AwsError

INVALID = "InvalidParameterValueException"
_REFERENCE = re.compile(
    r"(?:arn:(?P<partition>[\w-]*):lambda:)?(?:[a-z-]+-\d:|local:(?=\d{12}:))?(?:(?P<account>\d{12}):)?(?:function:)?"
    r"(?P<name>[^:]+)(?::(?P<qualifier>[^:]+))?"
)
_NAME = re.compile(r"[\w-][\w.-]{0,199}", re.ASCII)
_QUALIFIER = re.compile(r"[\w$-]{0,128}", re.ASCII)


class Reference(NamedTuple):
    """A function's name, with a version or an alias if the request has one."""

    name: str
    qualifier: str = ""

    def format_arn(self, region: str = "") -> str:
        """Returns the ARN. All regions have the same functions, so a response uses the region of its request."""
        return format_resource_arn(f"function:{self.name}:{self.qualifier}".removesuffix(":"), region)


def invalid_parameter_error(message: str) -> AwsError:
    """The error for an invalid parameter."""
    return AwsError(INVALID, message)


def format_resource_arn(resource: str, region: str = "") -> str:
    """Returns the ARN of a resource such as `function:orders`."""
    return f"arn:aws:lambda:{region or REGION}:{ACCOUNT}:{resource}"


def parse_reference(text: str, qualifier: str = "") -> Reference:
    """Parses a name, a partial ARN or an ARN, each with or without a qualifier. Raises AwsError."""
    match = _REFERENCE.fullmatch(text)
    if match is None or match["account"] not in (None, ACCOUNT) or match["partition"] not in (None, "aws"):
        raise AwsError("ResourceNotFoundException", f"Function not found: {text[:256]}; the account is {ACCOUNT}")
    if qualifier and match["qualifier"] not in (None, qualifier):
        raise invalid_parameter_error(
            "The derived qualifier from the function name does not match the specified qualifier."
        )
    return Reference(match["name"], qualifier or match["qualifier"] or "")


def parse_configured(text: str) -> Reference | None:
    """Like `parse_reference`, for a name in a configuration. Returns None if it is invalid, or unsafe in a URL."""
    try:
        reference = parse_reference(text)
    except AwsError:
        return None
    is_well_formed = _NAME.fullmatch(reference.name) and _QUALIFIER.fullmatch(reference.qualifier)
    return reference if is_well_formed else None
