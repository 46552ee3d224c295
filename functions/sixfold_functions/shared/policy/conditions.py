"""Evaluates the condition operators of policies, for example `StringLike` and `IpAddress`.

If a key has several values (a claim that is a list), a positive operator matches if any value matches, and a negated
one if none does. A negated operator is therefore always the opposite of the positive one. If a key is missing, positive
operators do not match and negated ones do; with `…IfExists`, both match. Key names are case-insensitive
(`condition_keys.py`).

Source: AWS IAM User Guide, "IAM JSON policy elements: Condition operators".
"""

from __future__ import annotations

import datetime
import functools
import ipaddress
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal, InvalidOperation
from operator import eq, ge, gt, le, lt
from typing import Any, NamedTuple

from sixfold_functions.shared.policy import arns, condition_keys, wildcards
from sixfold_functions.shared.policy.wildcards import matches

Context = Mapping[str, Sequence[str]]
"""Condition keys of a request, with their values."""

Test = Callable[[str, str], bool]
"""(value in the request, value in the policy) -> whether they match."""


class Operator(NamedTuple):
    """A condition operator such as `StringNotLike`: its comparison function, and whether the result is negated."""

    test: Test
    negated: bool = False


def _parse_number(text: str) -> Decimal | None:
    try:
        number = Decimal(text)
    except InvalidOperation:
        return None
    return number if number.is_finite() else None


def _parse_time(text: str) -> float | None:
    """Converts an ISO 8601 time (UTC if it has no time zone), or Unix seconds, to Unix seconds."""
    number = _parse_number(text)
    if number is not None:
        return float(number)
    try:
        timestamp = datetime.datetime.fromisoformat(text)
        return timestamp.replace(tzinfo=timestamp.tzinfo or datetime.UTC).timestamp()
    except ValueError, OverflowError:
        return None


def _build_comparison(parse: Callable[[str], Decimal | float | None], compare: Callable[[Any, Any], bool]) -> Test:
    """Returns a test that compares two parsed values. It is false if one of them is invalid."""

    def test(value: str, expected: str) -> bool:
        left = parse(value)
        right = parse(expected)
        return left is not None and right is not None and compare(left, right)

    return test


def _parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None


def _is_in_network(value: str, expected: str) -> bool:
    network = _parse_network(expected)
    try:
        address = ipaddress.ip_address(value)
    except ValueError:
        return False
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped  # a dual-stack server sees IPv4 clients like this
    return network is not None and address.version == network.version and address in network


def _split_arn(text: str) -> Sequence[str] | None:
    parts = wildcards.split(text, ":", arns.PARTS - 1)
    return parts if len(parts) == arns.PARTS and parts[0] == "arn" else None


def _matches_arn(value: str, expected: str) -> bool:
    """Compares ARNs part by part, so that `*` in one part does not match into the next."""
    left = _split_arn(value)
    right = _split_arn(expected)
    return left is not None and right is not None and all(map(matches, left, right))


def _equals_ignore_case(value: str, expected: str) -> bool:
    return value.casefold() == expected.casefold()


def _is_same_bool(value: str, expected: str) -> bool:
    return value.lower() in ("true", "false") and value.lower() == expected.lower()


OPERATORS: Mapping[str, Operator] = {
    "StringEquals": Operator(eq),
    "StringNotEquals": Operator(eq, negated=True),
    "StringEqualsIgnoreCase": Operator(_equals_ignore_case),
    "StringNotEqualsIgnoreCase": Operator(_equals_ignore_case, negated=True),
    "StringLike": Operator(matches),
    "StringNotLike": Operator(matches, negated=True),
    "Bool": Operator(_is_same_bool),
    "ArnEquals": Operator(_matches_arn),
    "ArnNotEquals": Operator(_matches_arn, negated=True),
    "ArnLike": Operator(_matches_arn),
    "ArnNotLike": Operator(_matches_arn, negated=True),
    "IpAddress": Operator(_is_in_network),
    "NotIpAddress": Operator(_is_in_network, negated=True),
    "DateEquals": Operator(_build_comparison(_parse_time, eq)),
    "DateNotEquals": Operator(_build_comparison(_parse_time, eq), negated=True),
    "DateLessThan": Operator(_build_comparison(_parse_time, lt)),
    "DateLessThanEquals": Operator(_build_comparison(_parse_time, le)),
    "DateGreaterThan": Operator(_build_comparison(_parse_time, gt)),
    "DateGreaterThanEquals": Operator(_build_comparison(_parse_time, ge)),
    "NumericEquals": Operator(_build_comparison(_parse_number, eq)),
    "NumericNotEquals": Operator(_build_comparison(_parse_number, eq), negated=True),
    "NumericLessThan": Operator(_build_comparison(_parse_number, lt)),
    "NumericLessThanEquals": Operator(_build_comparison(_parse_number, le)),
    "NumericGreaterThan": Operator(_build_comparison(_parse_number, gt)),
    "NumericGreaterThanEquals": Operator(_build_comparison(_parse_number, ge)),
}

_FORMS: Sequence[tuple[str, str, Callable[[str], bool]]] = (
    ("Numeric", "a number", lambda text: _parse_number(text) is not None),
    ("Bool", "true or false", lambda text: text.lower() in ("true", "false")),
    ("Null", "true or false", lambda text: text.lower() in ("true", "false")),
    ("Date", "a time such as 2026-01-31T12:00:00Z", lambda text: _parse_time(text) is not None),
    ("Arn", "an ARN of six parts, such as arn:aws:iam::000000000000:role/*", lambda text: _split_arn(text) is not None),
    ("IpAddress", "an address or a network such as 10.0.0.0/8", lambda text: _parse_network(text) is not None),
    ("NotIpAddress", "an address or a network such as 10.0.0.0/8", lambda text: _parse_network(text) is not None),
)
"""(prefix of the operator's name, description of valid values, whether a value is valid)."""

POSITIVE_STRINGS = ("StringEquals", "StringLike")
POSITIVE_ARNS = (*POSITIVE_STRINGS, "ArnEquals", "ArnLike")
"""Operators with which a trust policy can restrict who is trusted."""

_SOURCE_ARN = condition_keys.fold("aws:SourceArn")
"""The key whose value is an ARN of a resource, so that string operators compare ARNs too."""

_SETS = ("ForAnyValue:", "ForAllValues:")


class Condition(NamedTuple):
    """A line of a condition block: operator, condition key and the values in the policy."""

    operator: str
    key: str
    values: tuple[str, ...]


def find_problem(operator: str, key: str, values: Sequence[str]) -> str | None:
    """Returns an error message if a condition is invalid, otherwise None.

    Unknown operators are rejected, because a policy with one could not be evaluated correctly.
    """
    quantifier, name, if_exists = split(operator)
    if name == "Null" and (quantifier or if_exists):
        return f"operator {operator!r}: Null cannot be combined with ForAnyValue, ForAllValues or IfExists"
    if name != "Null" and name not in OPERATORS:
        return f"operator {operator!r} is unknown; expected Null, or one of {', '.join(OPERATORS)}, optionally with IfExists"
    if quantifier == "ForAllValues:" and condition_keys.fold(key).startswith(
        condition_keys.fold(condition_keys.ENCRYPTION_CONTEXT)
    ):
        # AWS KMS Developer Guide: ForAllValues matches a missing key, which would allow any encryption context.
        return f"operator {operator!r} on {key!r}: ForAllValues also matches if the key is missing; use the operator without it"
    for prefix, expected, is_valid in _FORMS:
        if name.startswith(prefix):
            invalid = [value for value in values if not is_valid(value)]
            return f"{operator} on {key!r}: expected {expected}, found {invalid[0]!r}" if invalid else None
    return None


def split(operator: str) -> tuple[str, str, bool]:
    """Splits an operator: `ForAnyValue:StringLikeIfExists` -> ("ForAnyValue:", "StringLike", True)."""
    quantifier = next((prefix for prefix in _SETS if operator.startswith(prefix)), "")
    name = operator[len(quantifier) :]
    if_exists = name.endswith("IfExists")
    return quantifier, name.removesuffix("IfExists"), if_exists


def evaluate(condition: Condition, context: Context) -> bool:
    """Returns whether a policy condition is true for a request.

    `context` has the request's condition keys, in lower case, with their values.
    """
    quantifier, name, if_exists = split(condition.operator)
    request_values = context.get(condition_keys.fold(condition.key), ())
    if name == "Null":
        return ("true" if not request_values else "false") in {value.lower() for value in condition.values}
    operator = OPERATORS[name]
    if not request_values:
        if quantifier == "ForAnyValue:":
            return if_exists
        return if_exists or operator.negated or quantifier == "ForAllValues:"

    test = operator.test
    if name.startswith("Arn") or condition_keys.fold(condition.key) == _SOURCE_ARN:
        test = functools.partial(arns.matches_any_form, test=test)

    def matches(value: str) -> bool:
        return any(test(value, expected) for expected in condition.values) is not operator.negated

    if quantifier == "ForAllValues:" or (not quantifier and operator.negated):
        return all(matches(value) for value in request_values)
    return any(matches(value) for value in request_values)
