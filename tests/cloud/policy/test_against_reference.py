"""The policy engine against a second one, which was written apart: the same verdicts on random cases."""

from __future__ import annotations

import datetime
import ipaddress
import json
import random
import re
import types
from collections import Counter
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.examples import examples

from sixfold_functions.shared.policy import conditions, explain, wildcards
from sixfold_functions.shared.policy import document as policy

# The second engine reads the JSON document again for each question, and shares no code with ours. It is written from the
# AWS IAM User Guide ("Policy evaluation logic", "IAM JSON policy elements: Condition operators", "Multivalued context
# keys") and the AWS KMS Developer Guide, for documents that are well formed.

Context = Mapping[str, Sequence[str]]


class Question(NamedTuple):
    action: str
    resource: str
    context: Context
    principals: set[tuple[str, str]]


def decide(documents: Sequence[str], question: Question) -> tuple[bool, bool]:
    """(allowed, denied by a statement)."""
    statements = [statement for document in documents for statement in as_list(json.loads(document)["Statement"])]
    effects = {statement["Effect"] for statement in statements if applies(statement, question)}
    return effects == {"Allow"}, "Deny" in effects


def applies(statement: dict[str, Any], question: Question) -> bool:
    """Whether a statement is about the question."""
    for element, value, flags in (("Action", question.action, re.IGNORECASE), ("Resource", question.resource, 0)):
        for name, must_match in ((element, True), (f"Not{element}", False)):
            patterns = as_list(statement.get(name, []))
            if (
                patterns
                and any(matches_wildcard(pattern, value, flags, question.context) for pattern in patterns)
                is not must_match
            ):
                return False
    if "Principal" in statement and not matches_principal(statement["Principal"], question.principals):
        return False
    block = statement.get("Condition", {})
    return all(
        evaluate_line(name, key, expected, question.context) for name in block for key, expected in block[name].items()
    )


def matches_principal(principal: Any, principals: set[tuple[str, str]]) -> bool:
    """Whether a Principal element names the caller."""
    if principal == "*":
        return True
    names = {(kind, name) for kind in principal for name in as_list(principal[kind])}
    names |= {("AWS", f"arn:aws:iam::{name}:root") for _, name in names if re.fullmatch("[0-9]{12}", name)}
    return ("AWS", "*") in names or bool(names & principals)


def evaluate_line(operator: str, key: str, expected: Any, context: Context) -> bool:
    """Whether one line of a condition block holds."""
    values = [value for name in context if name.lower() == key.lower() for value in context[name]]
    texts = [
        str(expected_value).lower() if isinstance(expected_value, bool) else str(expected_value)
        for expected_value in as_list(expected)
    ]
    if operator == "Null":
        return ("true" if not values else "false") in [text.lower() for text in texts]
    present = operator.removesuffix("IfExists")
    if not values and present != operator:
        return True
    if present.startswith("ForAllValues:"):
        return all(evaluate_value(present.removeprefix("ForAllValues:"), value, texts, context) for value in values)
    if present.startswith("ForAnyValue:"):
        return any(evaluate_value(present.removeprefix("ForAnyValue:"), value, texts, context) for value in values)
    positive = present.replace("Not", "")
    if positive != present:
        return not evaluate_line(positive, key, expected, context)
    return any(evaluate_value(present, value, texts, context) for value in values)


def evaluate_value(operator: str, value: str, expected: Sequence[str], context: Context) -> bool:
    """Whether one value fits an operator without a prefix."""
    positive = operator.replace("Not", "")
    if positive != operator:
        return not evaluate_value(positive, value, expected, context)
    return any(compare(operator, value, expected_value, context) for expected_value in expected)


def compare(operator: str, value: str, expected: str, context: Context) -> bool:
    """Whether one value of the request and one of the policy agree."""
    if operator.startswith("StringEquals"):
        spelled = expand(expected, context)
        text = None if spelled is None else "".join(char for char, _ in spelled)
        return text is not None and (value == text or ("Ignore" in operator and value.lower() == text.lower()))
    if operator == "StringLike":
        return matches_wildcard(expected, value, 0, context)
    if operator == "Bool":
        return value.lower() in ("true", "false") and value.lower() == expected.lower()
    if operator in ("ArnEquals", "ArnLike"):
        left = value.split(":")
        right = expected.split(":")
        left = [*left[:5], ":".join(left[5:])]
        right = [*right[:5], ":".join(right[5:])]
        return value.startswith("arn:") and all(matches_wildcard(right[index], left[index], 0) for index in range(6))
    if operator == "IpAddress":
        try:
            return ipaddress.ip_address(value) in ipaddress.ip_network(expected)
        except ValueError:
            return False
    for kind, read in (("Numeric", parse_number), ("Date", parse_time)):
        if operator.startswith(kind):
            left_ = read(value)
            right_ = read(expected)
            if left_ is None or right_ is None:
                return False
            if left_ == right_:
                order = "Equals"
            elif left_ < right_:
                order = "LessThan"
            else:
                order = "GreaterThan"
            return order in operator
    raise AssertionError(operator)


def parse_number(text: str) -> Fraction | None:
    """A decimal number."""
    return Fraction(text) if re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", text) else None


def parse_time(text: str) -> Fraction | None:
    """Seconds since 1970."""
    if re.fullmatch("[0-9]+", text):
        return Fraction(text)
    if not re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", text):
        return None
    return Fraction(int(datetime.datetime.strptime(text, "%Y-%m-%dT%H:%M:%S%z").timestamp()))


def matches_wildcard(pattern: str, value: str, flags: int, context: Context = types.MappingProxyType({})) -> bool:
    """* is any text, ? any one character, unless a variable brought it."""
    spelled = expand(pattern, context)
    if spelled is None:
        return False
    expression = "".join(
        {"*": ".*", "?": "."}.get(char, re.escape(char)) if special else re.escape(char) for char, special in spelled
    )
    return re.fullmatch(expression, value, flags | re.DOTALL) is not None


def expand(text: str, context: Context) -> list[tuple[str, bool]] | None:
    """The characters of a text with its variables' values, each with whether it may be a wildcard."""
    if "${" not in text:
        return [(char, True) for char in text]
    before, rest = text.split("${", 1)
    inside, after = rest.split("}", 1)
    name, _, default = inside.partition(", ")
    values = [value for key in context if key.lower() == name.lower() for value in context[key]]
    if inside in "*?$":
        value = inside
    elif len(values) == 1:
        value = values[0]
    elif default:
        value = default.strip("'")
    else:
        value = None
    others = expand(after, context)
    if value is None or others is None:
        return None
    return [*((char, True) for char in before), *((char, False) for char in value), *others]


def as_list(value: Any) -> list[Any]:
    """A value, or a list of them, as a list."""
    return value if isinstance(value, list) else [value]


CASES = 10_000
REQUESTS = 5
"""Cases in all, and with the same policies."""
ROOT = "arn:aws:iam::000000000000:root"
ROLES = ("arn:aws:iam::000000000000:role/a", "arn:aws:iam::000000000000:role/b/c")
ACTIONS = ("kms:Decrypt", "kms:Encrypt", "kms:GenerateDataKey", "kms:GetKeyPolicy", "KMS:decrypt")
ACTION_PATTERNS = (*ACTIONS, "kms:*", "kms:G*Key*", "*", "kms:?ecrypt", "kms:en*", "sts:*")
RESOURCES = (
    "arn:aws:kms:local:000000000000:key/1",
    "arn:aws:kms:local:000000000000:key/12",
    "arn:aws:kms:local::key/1",
)
RESOURCE_PATTERNS = (
    *RESOURCES,
    "*",
    "arn:*:kms:*:*:key/1",
    "arn:aws:kms:local:000000000000:key/1?",
    "arn:aws:kms:*:*:*2",
    "arn:aws:kms:*",
    "arn:aws:kms:*:*:KEY/*",
    "arn:aws:kms:*::key/${aws:PrincipalTag/age}",
    "arn:aws:kms:${aws:PrincipalTag/team}:*:*${aws:principaltag/age, '2'}",
)
KEYS = (
    "aws:PrincipalTag/team",
    "aws:principaltag/TEAM",
    "aws:PrincipalTag/age",
    "kms:EncryptionContext:topic",
    "kms:EncryptionContextKeys",
    "kms:RequestAlias",
    "aws:PrincipalArn",
)
VALUES: dict[str, tuple[str, ...]] = {
    "String": (
        "risk",
        "Risk",
        "r",
        "risky",
        "",
        "a*",
        "straight?",
        "true",
        "7",
        "${aws:PrincipalTag/team}",
        "${aws:PrincipalTag/age, 'risk'}",
        "r${kms:RequestAlias}*",
        "a${*}",
    ),
    "Bool": ("true", "false", "True"),
    "Numeric": ("7", "7.0", "-1", "70", "0.5"),
    "Date": ("2026-01-31T12:00:00Z", "1769860800", "2026-02-01T00:00:00Z", "7"),
    "Arn": (*ROLES, ROOT, "arn:aws:iam::*:role/*", "arn:*:iam::000000000000:role/?", "arn:aws:iam:::role/a:b"),
    "IpAddress": ("10.0.0.0/8", "10.1.2.3", "192.168.0.0/24", "2001:db8::/32"),
}
VALUES["NotIpAddress"] = VALUES["IpAddress"]
REQUEST_VALUES = ("1", "2", "a*", "isk", "risk", "Risk", "r", "", "axe", "true", "False", "7", "70", "2026-01-31T12:00:00Z", "10.1.2.3", "10.9.9.9",
         "2001:db8::1", "arn:aws:iam::000000000000:user/x:role/a", *ROLES, ROOT)  # fmt: skip


def pick_some(rng: random.Random, choices: tuple[str, ...], most: int = 3) -> Any:
    """One of them, or a list of some."""
    picked = [rng.choice(choices) for _ in range(rng.randint(1, most))]
    return picked[0] if len(picked) == 1 and rng.randrange(2) else picked


def condition(rng: random.Random) -> dict[str, Any]:
    """A condition block whose every line the engine accepts."""
    block: dict[str, Any] = {}
    for _ in range(rng.choice((0, 0, 1, 1, 2, 3))):
        name = rng.choice((*conditions.OPERATORS, "StringEquals", "StringLike", "StringNotEquals", "Null"))
        key = rng.choice(KEYS)
        if name == "Null":
            block.setdefault(name, {})[key] = rng.choice(("true", "false", True, False))
            continue
        values = next(values for kind, values in VALUES.items() if name.startswith(kind))
        prefix = rng.choice(("", "", "ForAnyValue:", "ForAllValues:"))
        operator = f"{prefix}{name}{rng.choice(('', '', 'IfExists'))}"
        candidates = [value for value in values if value]
        if conditions.find_problem(operator, key, candidates) is None:
            block.setdefault(operator, {})[key] = pick_some(rng, tuple(candidates))
    return block


def document(rng: random.Random, *, of_key: bool) -> str:
    statements = []
    for _ in range(rng.randint(1, 3)):
        statement: dict[str, Any] = {"Effect": rng.choice(("Allow", "Allow", "Allow", "Deny"))}
        statement[rng.choice(("Action", "Action", "Action", "NotAction"))] = pick_some(rng, ACTION_PATTERNS)
        statement[rng.choice(("Resource", "Resource", "Resource", "NotResource"))] = pick_some(rng, RESOURCE_PATTERNS)
        if block := condition(rng):
            statement["Condition"] = block
        if of_key:
            names = pick_some(rng, (*ROLES, ROOT, "*", "000000000000"))
            statement["Principal"] = rng.choice(("*", {"AWS": names}, {"AWS": names}, {"Service": "kms.amazonaws.com"}))
        statements.append(statement)
    return json.dumps({"Version": "2012-10-17", "Statement": statements[0] if len(statements) == 1 else statements})


@pytest.mark.slow
@pytest.mark.integrity
def test_two_engines_agree_on_ten_thousand_random_cases() -> None:
    rng = random.Random(1)
    verdicts: Counter[tuple[bool, bool]] = Counter()
    operators: Counter[str] = Counter()
    for number in range(CASES):
        if number % REQUESTS == 0:
            of_key = bool(rng.randrange(2))
            documents = [document(rng, of_key=of_key) for _ in range(rng.choice((1, 1, 2)))]
            policies = [
                policy.parse_key_policy(text) if of_key else policy.parse_permission_policy(text) for text in documents
            ]
            operators.update(
                used_condition.operator
                for parsed in policies
                for statement in parsed
                for used_condition in statement.conditions
            )
        context = {key: [rng.choice(REQUEST_VALUES) for _ in range(rng.choice((0, 1, 1, 1, 2, 3)))] for key in KEYS}
        context = {key: values for key, values in context.items() if rng.randrange(3)}
        action = rng.choice(ACTIONS)
        resource = rng.choice(RESOURCES)
        principals = {("AWS", name) for name in rng.sample((*ROLES, ROOT), rng.randrange(3))}
        callers = [policy.Principal(*pair) for pair in principals]
        request = policy.Request(action, resource, context, callers)
        verdict = policy.evaluate(policies, request)
        expected = decide(documents, Question(action, resource, context, principals))
        assert (verdict.allowed, verdict.denied) == expected, (number, documents, action, resource, context, principals)
        verdicts[expected] += 1
        if number % 20 == 0 and not of_key:  # the explanation agrees, too
            findings = explain.evaluate_statements([("p", parsed) for parsed in policies], request)
            effects = {finding.effect for finding in findings if finding.applies}
            assert (effects == {"Allow"}, "Deny" in effects) == expected, (number, documents, request)
            assert all(finding.applies != bool(finding.misses) for finding in findings)
    assert min(verdicts[True, False], verdicts[False, True], verdicts[False, False]) > CASES // 20, verdicts
    assert {conditions.split(operator)[1] for operator in operators} == {*conditions.OPERATORS, "Null"}


LENGTH = 8_000
COSTLY = ["*" + "a" * 4_000 + "b*", "*?" + "a" * 4_000 + "b*", "*a?" * 2_000 + "b", "*" * LENGTH + "b", "?" * LENGTH]


@examples(200)
@given(st.text("ab\n", max_size=10), st.text("ab*?", max_size=9))
def test_a_pattern_fits_what_the_reference_says(value: str, pattern: str) -> None:
    assert wildcards.matches(value, pattern) == matches_wildcard(pattern, value, 0)


@pytest.mark.parametrize("pattern", COSTLY, ids=lambda pattern: f"{pattern[:6]}…")
def test_a_pattern_that_was_written_to_cost_much_does_not(pattern: str) -> None:
    for number in range(40):
        value = "a" * (LENGTH - number)
        assert wildcards.matches(value, pattern) == (set(pattern) == {"?"} and number == 0)


@examples(200)
@given(st.text("ab/\n", max_size=10), st.lists(st.sampled_from(["a", "b", "/", "*", "?", "**", "**/"]), max_size=7))
def test_a_path_fits_what_a_regular_expression_says(path: str, pieces: list[str]) -> None:
    meaning = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}
    pattern = "".join(pieces)
    expression = "".join(meaning.get(piece, piece) for piece in re.findall(r"\*\*/|\*\*|.", pattern))
    assert wildcards.matches_path(path, pattern) == bool(re.fullmatch(expression, path, re.DOTALL))
