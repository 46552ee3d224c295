"""Policy documents: what is rejected, and what conditions and variables mean."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from sixfold_functions.shared.policy import conditions, trust_policy
from sixfold_functions.shared.policy import document as policy
from sixfold_functions.shared.policy.conditions import Condition

ISSUER = "https://login.example.com"


def trust(**condition: Any) -> str:
    statement = {
        "Effect": "Allow",
        "Principal": {"Federated": ISSUER},
        "Action": trust_policy.WEB_IDENTITY,
        "Condition": condition or {"StringEquals": {"login.example.com:sub": "alice"}},
    }
    return json.dumps({"Version": policy.VERSION, "Statement": [statement]})


def permission(*statements: dict[str, Any]) -> policy.Policy:
    return policy.parse_permission_policy(json.dumps({"Version": policy.VERSION, "Statement": list(statements)}))


def allow(**more: Any) -> dict[str, Any]:
    return {"Effect": "Allow", "Action": "kms:Decrypt", "Resource": "*", **more}


TEAM = "aws:PrincipalTag/team"


@pytest.mark.parametrize(
    "condition",
    [
        {"StringEquals": {"login.example.com:aud": "sixfold"}},
        {"StringLike": {"login.example.com:sub": "*"}},
        {"StringLike": {"login.example.com:sub": ["repo:*", "**"]}},
        {"StringEqualsIfExists": {"login.example.com:sub": "alice"}},
        {"ForAllValues:StringEquals": {"login.example.com:sub": "alice"}},
        {"StringNotEquals": {"login.example.com:sub": "mallory"}},
    ],
)
def test_a_trust_policy_that_does_not_pin_the_subject_is_rejected(condition: dict[str, Any]) -> None:
    with pytest.raises(policy.MalformedPolicyError, match="the statement trusts every token"):
        trust_policy.parse(trust(**condition))


@pytest.mark.parametrize(
    ("operator", "key", "subject"),
    [
        ("StringEquals", "Login.Example.com:SUB", "alice"),
        ("StringLike", "login.example.com:sub", "repo:acme/*"),
        ("ForAnyValue:StringLike", "login.example.com:sub", ["repo:shop/*"]),
    ],
)
def test_trust_policy_that_pins_the_subject_is_accepted(operator: str, key: str, subject: str | list[str]) -> None:
    assert trust_policy.parse(trust(**{operator: {key: subject}}))


@pytest.mark.parametrize("key", ["other.example.com:sub", "login.example.com:", "aws:PrincipalTag/team", "sub"])
def test_a_trust_policy_with_a_condition_key_that_no_token_gives_is_rejected(key: str) -> None:
    """Its condition would never hold, so a Deny of it would never apply."""
    with pytest.raises(policy.MalformedPolicyError, match=r"expected login\.example\.com:CLAIM"):
        trust_policy.parse(trust(StringEquals={"login.example.com:sub": "alice", key: "alice"}))


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        (allow(Condition={"StringMatches": {TEAM: "b"}}), "operator 'StringMatches' is unknown"),
        (allow(Condition={"ForEachValue:StringLike": {TEAM: "b"}}), "is unknown"),
        (allow(Condition={"ForAllValues:StringEquals": {"kms:EncryptionContext:topic": "x"}}), "ForAllValues"),
        (allow(Condition={"NumericLessThan": {TEAM: "many"}}), "expected a number"),
        (allow(Condition={"Bool": {TEAM: "perhaps"}}), "expected true or false"),
        (allow(Condition={"DateEqualsIfExists": {TEAM: "tomorrow"}}), "a time such as"),
        (allow(Condition={"NotIpAddress": {TEAM: "10.0.0.0/33"}}), "an address or a network"),
        (allow(Condition={"ForAnyValue:ArnNotLike": {TEAM: "*"}}), "an ARN of six parts"),
        (allow(Condition={"Null": {TEAM: "maybe"}}), "expected true or false"),
        (allow(Condition={"NumericEquals": {TEAM: "${aws:username}"}}), "only Resource, string and ARN conditions"),
        (allow(Condition={"StringEquals": {TEAM: "${aws:PrincipalTag/team"}}), "without a closing brace"),
        (allow(Resource="${aws:PrincipalTag/team, default}"), "expected ${KEY}"),
        (allow(Resource="arn:aws:kms:*:*:key/${aws:PrincipalTeam}"), "'aws:PrincipalTeam' is unknown"),
        (allow(Action="kms:${aws:PrincipalTag/team}"), "only Resource"),
        (allow(Condition={"StringEquals": {}}), "expected an object"),
        (allow(Condition=[]), "expected an object"),
        (allow(Condition={"StringEquals": {"kms:EncryptionContext:": "prod"}}), "'kms:EncryptionContext:' is unknown"),
        (allow(Condition={"Null": {"aws:PrincipalTag": "true"}}), "expected one of aws:CurrentTime"),
        (allow(Condition={"StringEquals": {"login.example.com:sub": "alice"}}), "is unknown"),
        (allow(Effect="allow"), "Effect"),
        (allow(NotAction="kms:*"), "either Action or NotAction"),
        (allow(NotPrincipal="*"), "unknown element"),
        (allow(Principal={"Federated": ISSUER}), "trust policy"),
        ({"Effect": "Allow", "Action": "kms:Decrypt"}, "Resource is missing"),
        (allow(Action=[]), "Action"),
        (allow(Action=7), "Action"),
    ],
)
def test_a_permission_policy_with_an_unknown_element_is_rejected(statement: dict[str, Any], message: str) -> None:
    with pytest.raises(policy.MalformedPolicyError, match=re.escape(message)):
        permission(statement)


ACTION = "expected * or SERVICE:OPERATION"
ARN = "expected * or arn:aws:SERVICE:REGION:ACCOUNT:RESOURCE"
IAM_ARN = "expected arn:aws:iam::ACCOUNT:TYPE/NAME"


@pytest.mark.parametrize(
    ("element", "value", "message"),
    [
        ("Action", "*:*", None),
        ("Action", "iam:*AccessKey?", None),
        ("Action", "execute-api:Invoke", None),
        ("Action", "iam:", ACTION),
        ("Action", "iam:List Users", ACTION),
        ("Action", "iam:List:Users", ACTION),
        ("Action", "i*:ListUsers", ACTION),
        ("Action", ["iam:GetUser", "ListUsers"], ACTION),
        ("Resource", "arn:aws:s3:::bucket/a:b", None),
        ("Resource", "arn:*:iam::*:role/a*", None),
        ("Resource", "arn:aws:iam::000000000000:*", None),
        ("Resource", "arn:aws:iam::*:user/${aws:username}", None),
        ("Resource", "arn:aws:kms:*", None),
        ("Resource", "arn:aws:kms:eu-north-1:*", None),
        ("Resource", "arn:aws:kms:${aws:RequestedRegion}:${aws:PrincipalAccount}:key/*", None),
        ("Resource", "*:user/x", ARN),
        ("Resource", "${aws:PrincipalArn}", ARN),
        ("Resource", "arn:*", ARN),
        ("Resource", "arn:aws:*", ARN),
        ("Resource", "arn:aws:*:*:*:user/x", ARN),
        ("Resource", "arn:aws:kms", ARN),
        ("Resource", "arn:aws:kms:*:key/x", ARN),
        ("Resource", "arn:aws:KMS:*:*:key/x", ARN),
        ("Resource", "arn:aws:s3::bucket", ARN),
        ("Resource", "arn:aws:iam:user/*", ARN),
        ("Resource", "arn:aws-cn:iam::*:user/x", ARN),
        ("Resource", "arn:${aws:PrincipalTag/partition}:iam::*:user/x", ARN),
        ("Resource", "arn:aws:iam:eu-north-1:*:user/x", IAM_ARN),
        ("Resource", "arn:aws:iam::*:users/x", IAM_ARN),
        ("Resource", "arn:aws:iam::*:u*", IAM_ARN),
        ("Resource", ["*", "user/x"], ARN),
    ],
)
def test_a_useless_statement_is_rejected(element: str, value: str | list[str], message: str | None) -> None:
    """A Deny of no call would leave the call allowed. The same in permission policies and key policies, and in NotAction and NotResource."""
    base = {"Effect": "Deny", "Action": "iam:GetUser", "Resource": "*"}
    other = {name: text for name, text in base.items() if name != element}
    for statement in ({**base, element: value}, {**other, f"Not{element}": value}):
        text = json.dumps({"Version": policy.VERSION, "Statement": statement})
        key_policy_text = json.dumps({"Version": policy.VERSION, "Statement": {**statement, "Principal": "*"}})
        for read, document_text in ((policy.parse_permission_policy, text), (policy.parse_key_policy, key_policy_text)):
            if message is None:
                assert read(document_text)
                continue
            with pytest.raises(policy.MalformedPolicyError, match=re.escape(f"statement 0: {element} is ")) as rejected:
                read(document_text)
            assert message in str(rejected.value)


@pytest.mark.parametrize(
    ("sids", "message"),
    [
        (("A", "a"), None),
        (("", ""), None),
        (("A", "B", "A"), "policy statement 2: Sid 'A' is also used by statement 0"),
        (("A", "no guests"), "policy statement 1: Sid is 'no guests', expected letters (A-Z, a-z) and digits only"),
        (("Gäste",), "expected letters"),
    ],
)
def test_statement_ids_are_unique_words_except_in_key_policies(sids: tuple[str, ...], message: str | None) -> None:
    trusting = json.loads(trust())["Statement"][0]
    for read, statement in ((policy.parse_permission_policy, allow()), (trust_policy.parse, trusting)):
        text = json.dumps({"Version": policy.VERSION, "Statement": [{**statement, "Sid": sid} for sid in sids]})
        if message is None:
            assert [parsed.sid for parsed in read(text)] == list(sids)
            continue
        with pytest.raises(policy.MalformedPolicyError, match=re.escape(message)):
            read(text)
    statements = [allow(Principal="*", Sid=sid) for sid in sids]
    assert policy.parse_key_policy(json.dumps({"Version": policy.VERSION, "Statement": statements}))


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}",
        '{"Version": "2008-10-18", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}',
        '{"Version": "2012-10-17", "Statement": []}',
        '{"Version": "2012-10-17", "Statement": [{"Effect": "Deny", "Effect": "Allow", "Action": "*", "Resource": "*"}]}',
        "[" * 5000,
        '{"Version": "2012-10-17", "Statement": "' + "x" * 20_000 + '"}',
    ],
)
def test_a_text_that_is_no_policy_is_rejected(text: str) -> None:
    with pytest.raises(policy.MalformedPolicyError):
        policy.parse_permission_policy(text)


@pytest.mark.parametrize("version", ['"Version": "2012-10-17", ', '"Version": "2008-10-17", ', ""])
def test_documents_of_the_older_version_mean_the_same(version: str) -> None:
    text = f'{{{version}"Statement": [{{"Effect": "Allow", "Action": "kms:*", "Resource": "*"}}]}}'
    assert policy.evaluate([policy.parse_permission_policy(text)], policy.Request("kms:Decrypt", "*", {})).allowed


def test_a_verdict_that_rests_on_a_variable_holds_for_one_caller() -> None:
    parsed = permission(allow(Resource="arn:aws:kms:*:*:key/${aws:PrincipalTag/team}"))
    verdict = policy.evaluate([parsed], policy.Request("kms:Decrypt", "arn:aws:kms:x:0:key/risk", {TEAM: ("risk",)}))
    assert (verdict.allowed, verdict.conditional) == (True, True)


@pytest.mark.parametrize(("team", "name", "allowed"), [("*", "*-1", True), ("*", "a-1", False), ("a:?", "a:b-", False)])
def test_a_variable_is_no_wildcard_in_an_arn_condition(team: str, name: str, allowed: bool) -> None:
    parsed = permission(allow(Condition={"ArnLike": {"aws:SourceArn": f"arn:aws:iam::*:role/${{{TEAM}}}-*"}}))
    context = {TEAM: (team,), "aws:SourceArn": (f"{ROLE}/{name}",)}
    assert policy.evaluate([parsed], policy.Request("kms:Decrypt", "*", context)).allowed is allowed


def test_variables_need_the_new_version_and_are_rejected_for_web_identities() -> None:
    """The older version, which a document without one is of, takes them for text; a trust policy names whom it trusts."""
    statement = allow(Resource="arn:aws:kms:*:*:key/${aws:username}")
    for version in ({}, {"Version": "2008-10-17"}):
        with pytest.raises(policy.MalformedPolicyError, match="need Version 2012-10-17"):
            policy.parse_permission_policy(json.dumps({**version, "Statement": statement}))
    with pytest.raises(policy.MalformedPolicyError, match="only supported for accounts, users and roles"):
        trust_policy.parse(trust(StringEquals={"login.example.com:sub": "${aws:username}"}))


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


@pytest.mark.parametrize(("operator", "value", "policy_value", "expected"), CASES)
def test_operators_accept_the_forms_that_aws_documents(
    operator: str, value: str, policy_value: str, expected: bool
) -> None:
    assert conditions.find_problem(operator, TEAM, [policy_value]) is None
    assert conditions.evaluate(Condition(operator, TEAM, (policy_value,)), {TEAM.casefold(): (value,)}) is expected


@pytest.mark.parametrize("operator", ["ArnEquals", "ArnLike", "StringEquals", "StringLike"])
@pytest.mark.parametrize("service", ["codepipeline", "lambda", "sns", "kms"])
def test_the_region_of_an_arn_in_a_condition_counts_only_for_kms(operator: str, service: str) -> None:
    arn = f"arn:aws:{service}:us-east-1:000000000000:web"
    for name in ("web", "other"):
        context = {"aws:sourcearn": (f"arn:aws:{service}:local:000000000000:{name}",)}
        is_same = name == "web" and service != "kms"
        negated = operator.replace("Equals", "NotEquals").replace("Like", "NotLike")
        assert conditions.evaluate(conditions.Condition(operator, "aws:SourceArn", (arn,)), context) is is_same
        assert conditions.evaluate(conditions.Condition(negated, "aws:SourceArn", (arn,)), context) is not is_same
