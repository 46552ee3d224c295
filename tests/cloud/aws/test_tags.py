"""The rules for tags."""

from __future__ import annotations

import pytest

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.shared.aws.tags import TAGS_MAX, ErrorTemplate, TagRules

RULES = TagRules(
    reserved_key=ErrorTemplate("Reserved", "{key}"),
    duplicate_key=ErrorTemplate("Duplicate", "{key}"),
    too_many=ErrorTemplate("TooMany", "{count} of {limit} on {resource}"),
)


def test_errors_have_the_code_and_message_of_the_service() -> None:
    with pytest.raises(AwsError, match=r"Reserved: AWS:\{a\}"):
        RULES.parse([("AWS:{a}", "")])
    with pytest.raises(AwsError, match="Duplicate: a"):
        RULES.parse([("a", "1"), ("a", "2")])
    full = {str(number): "" for number in range(TAGS_MAX)}
    assert RULES.merge(full, {"0": "replaced"})["0"] == "replaced"
    with pytest.raises(AwsError, match="TooMany: 51 of 50 on web"):
        RULES.merge(full, {"new": ""}, resource="web")


def test_case_of_keys_is_ignored_only_if_the_service_ignores_it() -> None:
    rules = RULES._replace(ignores_case=True)
    assert RULES.merge({"a": "1"}, {"A": "2"}) == {"a": "1", "A": "2"}
    assert rules.merge({"a": "1"}, {"A": "2"}) == {"A": "2"}
    assert rules.remove({"a": "1"}, ["A"]) == {}
    with pytest.raises(AwsError, match="Duplicate"):
        rules.parse([("a", "1"), ("A", "2")])
