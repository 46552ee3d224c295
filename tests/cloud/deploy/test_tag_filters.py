"""Tag filters select instances as CodeDeploy's do, and one without an effect is reported."""

from __future__ import annotations

import pytest
from tests.cloud.deploy.cloud import Cloud

from sixfold_functions.deploy.entries import TagFilter


@pytest.mark.parametrize("kind", ["KEY_AND_VALUE", "VALUE_ONLY"])
@pytest.mark.parametrize(
    ("pattern", "expected"), [("GRP-*a", ["GRP-1a", "GRP-XYZ-a", "GRP-a"]), ("GRP-a", ["GRP-a"]), ("GRP-[1]*", [])]
)
def test_an_asterisk_in_a_value_matches_any_text(kind: str, pattern: str, expected: list[str]) -> None:
    values = ["GRP-1a", "GRP-XYZ-a", "GRP-a", "grp-1a", "GRP-1ab"]
    assert [value for value in values if TagFilter("Name", pattern, kind).matches("Name", value)] == expected


@pytest.mark.slow
def test_a_deployment_warns_of_a_filter_that_matches_no_instance(cloud: Cloud) -> None:
    filters = [{"Key": "aws:autoscaling:groupName", "Value": "web"}]
    created = cloud.create(cloud.group(silent=True, ec2TagFilters=filters))
    [message] = cloud.wait_for_status(created, "InProgress")["deploymentStatusMessages"]
    assert "'aws:autoscaling:groupName=web' matches no instance" in message
