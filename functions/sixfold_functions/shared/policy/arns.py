"""Makes all ARNs of one resource equivalent in policies.

Only KMS has regions. Each other service has one set of resources, and writes the client's region into the ARNs that it
returns. Clients such as Terraform also build ARNs with their own region. So the region in such an ARN means nothing,
and a policy that names one region applies in all of them.
"""

from __future__ import annotations

import re
from collections.abc import Callable

REGIONAL_SERVICES = frozenset({"kms"})
"""Services in which each region has its own resources."""
PARTS = 6
"""An ARN is `arn:PARTITION:SERVICE:REGION:ACCOUNT:RESOURCE`."""

_SERVICE = 2
_REGION = 3
_RESOURCE = 5
_INSTANCE_SUFFIX = re.compile(r"_[0-9a-f]{10}\Z")


def matches_any_form(arn: str, pattern: str, test: Callable[[str, str], bool]) -> bool:
    """Returns whether `test(form, pattern)` is true for some form of `arn`, the ARN in a request."""
    return test(arn, pattern) or any(test(form, pattern) for form in _list_forms(arn, pattern))


def _list_forms(arn: str, pattern: str) -> list[str]:
    """Returns the other ARNs of the same resource that `pattern` can mean."""
    parts = arn.split(":", PARTS - 1)
    if len(parts) < PARTS or parts[0] != "arn" or not parts[_REGION] or parts[_SERVICE] in REGIONAL_SERVICES:
        return []
    pattern_parts = pattern.split(":", PARTS - 1)
    # In a pattern with fewer parts, a `*` stands for several. The region's position is then known only after a service.
    has_region = len(pattern_parts) == PARTS or (
        len(pattern_parts) > _REGION + 1 and pattern_parts[_SERVICE] == parts[_SERVICE]
    )
    if has_region:
        parts[_REGION] = pattern_parts[_REGION]  # a pattern matches its own text, also with wildcards
    resources = [parts[_RESOURCE]]
    if parts[_SERVICE] == "codedeploy":
        resources += _list_instance_forms(parts[_RESOURCE], pattern)
    return [":".join((*parts[:_RESOURCE], resource)) for resource in resources]


def _list_instance_forms(resource: str, pattern: str) -> list[str]:
    """Returns the forms of a CodeDeploy instance; none for another resource.

    AWS's policy reference has `instance:NAME`, but its API returns `instance/NAME_SUFFIX`.
    """
    if resource.startswith("instance:"):
        name = resource.removeprefix("instance:")
    elif resource.startswith("instance/"):
        name = _INSTANCE_SUFFIX.sub("", resource.removeprefix("instance/"))
    else:
        return []
    suffix = _INSTANCE_SUFFIX.search(pattern)
    return [f"instance:{name}", f"instance/{name}", f"instance/{name}{suffix[0] if suffix else '_'}"]
