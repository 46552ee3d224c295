"""Rules between the members of a request. botocore's models have them only in their documentation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sixfold.gateway.aws.errors import AwsError


def check_exclusive(members: Mapping[str, Any], first: str, second: str, code: str = "ValidationException") -> None:
    """Raises AwsError with `code` if both members have a value. An empty or false value counts as none."""
    if members.get(first) and members.get(second):
        raise AwsError(code, f"The request has both {first} and {second}; give only one of them")
