"""Operators of conditions, and the explanation of a decision."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sixfold_functions.policy import conditions, document, explain
from sixfold_functions.policy.conditions import Condition

KEY = "aws:PrincipalTag/x"
ROLE = "arn:aws:iam::000000000000:role"

ORDERS = "LessThan", "LessThanEquals", "GreaterThan", "GreaterThanEquals"
CASES = [
    ("DateEquals", "2026-01-31T12:00:00Z", "2026-01-31T14:00:00+02:00", True),
    ("DateEquals", "2026-01-31", "2026-01-31T00:00:00Z", True),
    ("DateNotEquals", "2026-01-31", "2026-02-01", True),
    *((f"Date{name}", "2026-01-31", "2026-01-31", "Equals" in name) for name in ORDERS),
    *((f"Numeric{name}", "7", "7.0", "Equals" in name) for name in ORDERS),
    ("DateLessThan", "yesterday", "2026-01-31T12:00:00Z", False),
    ("DateGreaterThan", "yesterday", "2026-01-31T12:00:00Z", False),
    ("IpAddress", "::ffff:10.1.2.3", "10.0.0.0/8", True),
    ("IpAddress", "somewhere", "0.0.0.0/0", False),
    ("ArnLike", f"{ROLE}/payments", f"{ROLE}/pay*", True),
    ("ArnLike", f"{ROLE}/payments", "arn:aws:*:000000000000:role/*:*", False),
    ("ArnLike", f"{ROLE}/payments", "arn:*:iam::*:role/payments", True),
    ("ArnLike", "arn:aws:sts::1:assumed-role/a:b", "arn:aws:sts::1:assumed-role/a:?", True),
    ("ArnLike", "payments", f"{ROLE}/*", False),
]


@pytest.mark.parametrize(("operator", "value", "wanted", "expected"), CASES)
def test_an_operator_takes_the_forms_that_awss_page_names(
    operator: str, value: str, wanted: str, expected: bool
) -> None:
    assert conditions.problem(operator, KEY, [wanted]) is None
    assert conditions.holds(Condition(operator, KEY, (wanted,)), {KEY.casefold(): (value,)}) is expected


@pytest.mark.parametrize(
    ("operator", "value", "expected"),
    [
        ("DateLessThan", "tomorrow", "a time such as"),
        ("DateEqualsIfExists", "", "a time such as"),
        ("IpAddress", "10.0.0.0/33", "an address or a network"),
        ("NotIpAddress", "everywhere", "an address or a network"),
        ("ArnLike", "role/payments", "an ARN of six parts"),
        ("ForAnyValue:ArnNotLike", "*", "an ARN of six parts"),
        ("NumericEquals", "many", "a number"),
        ("BoolIfExists", "yes", "true or false"),
        ("DateBefore", "2026-01-31", "is unknown"),
    ],
)
def test_a_value_that_could_never_agree_is_refused_when_it_is_stored(operator: str, value: str, expected: str) -> None:
    """Else a Deny that its author relies on would never apply."""
    assert expected in (conditions.problem(operator, KEY, [value]) or "")


ACTIONS = ("kms:Decrypt", "kms:Encrypt", "iam:GetUser")
RESOURCES = ("arn:aws:kms:local:000000000000:key/a", "arn:aws:kms:local:000000000000:key/b")
TEAM = "aws:PrincipalTag/team"


@st.composite
def statement(draw: st.DrawFn) -> dict[str, Any]:
    found: dict[str, Any] = {
        "Effect": draw(st.sampled_from(["Allow", "Deny"])),
        draw(st.sampled_from(["Action", "NotAction"])): draw(st.sampled_from([*ACTIONS, "kms:*", "*"])),
        draw(st.sampled_from(["Resource", "NotResource"])): draw(st.sampled_from([*RESOURCES, "*"])),
    }
    if draw(st.booleans()):
        operator = draw(st.sampled_from(["StringEquals", "StringNotEquals", "StringLikeIfExists"]))
        found["Condition"] = {operator: {TEAM: draw(st.sampled_from(["risk", "other"]))}}
    return found


@settings(max_examples=300, deadline=None)
@given(
    st.lists(statement(), min_size=1, max_size=4),
    st.sampled_from(ACTIONS),
    st.sampled_from(RESOURCES),
    st.sampled_from([{}, {TEAM: ("risk",)}, {TEAM.upper(): ("other",)}]),
)
def test_the_explanation_agrees_with_the_decision(
    statements: list[dict[str, Any]], action: str, resource: str, context: dict[str, tuple[str, ...]]
) -> None:
    read = document.permission(json.dumps({"Version": document.VERSION, "Statement": statements}))
    request = document.Request(action, resource, context)
    verdict = document.evaluate([read], request)
    found = explain.findings([("p", read)], request)
    expected = "allowed" if verdict.allowed else "explicitDeny" if verdict.denied else "implicitDeny"
    assert explain.decision(found) == expected
    assert all(each.applies != bool(each.misses) for each in found)
