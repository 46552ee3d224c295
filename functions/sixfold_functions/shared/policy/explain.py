"""Explains why policies allow or deny a request: lists each statement and what does not match.

The result always agrees with `document.evaluate`; a test compares them. Does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from sixfold_functions.shared.policy import condition_keys, conditions
from sixfold_functions.shared.policy.document import (
    EVERYONE,
    Policy,
    Request,
    Statement,
    names_resource,
    parse_variable_names,
    resolve_statement,
)
from sixfold_functions.shared.policy.wildcards import matches

LISTED_VALUES_MAX = 5
"""Maximum number of values of a list to show."""


class Finding(NamedTuple):
    """Whether one statement of a policy applies to a request, and if not, why not."""

    source: str
    """Name of the policy."""
    statement: str
    """The statement's Sid, or `statement N`."""
    effect: str
    applies: bool
    misses: tuple[str, ...] = ()
    """Descriptions of what does not match the request; empty if the statement applies."""
    depends_on: tuple[str, ...] = ()
    """Condition keys with unknown values that can change `applies`."""


KeyTest = Callable[[str], bool]
"""Returns whether the value of a condition key is unknown."""


def evaluate_statements(
    policies: Iterable[tuple[str, Policy]], request: Request, is_unknown: KeyTest = lambda _: False
) -> list[Finding]:
    """Evaluates each statement of the policies, which are given as (name, policy)."""
    folded = request._replace(context=condition_keys.fold_keys(request.context))
    return [
        Finding(
            source,
            statement.sid or f"statement {number}",
            statement.effect.value,
            not misses,
            misses,
            _list_unknown_keys(statement, folded, is_unknown),
        )
        for source, policy in policies
        for number, statement in enumerate(policy)
        for misses in [tuple(_describe_mismatches(statement, folded))]
    ]


def _list_unknown_keys(statement: Statement, request: Request, is_unknown: KeyTest) -> tuple[str, ...]:
    """Returns the unknown keys of a statement; none if its other parts already do not match."""
    keys = [name for resource in statement.resources for name in parse_variable_names(resource) if is_unknown(name)]
    resources = () if keys else statement.resources
    known_conditions = []
    for condition in statement.conditions:
        variables = (name for value in condition.values for name in parse_variable_names(value))
        unknown = [name for name in (condition.key, *variables) if is_unknown(name)]
        keys += unknown
        if not unknown:
            known_conditions.append(condition)
    known_parts = statement._replace(resources=resources, conditions=tuple(known_conditions))
    return () if not keys or any(_describe_mismatches(known_parts, request)) else tuple(keys)


def _describe_mismatches(statement: Statement, request: Request) -> Iterator[str]:
    statement = resolve_statement(statement, request.context)
    action = any(matches(request.action, pattern, ignore_case=True) for pattern in statement.actions)
    if action is statement.negated_actions:
        yield f"its {'NotAction' if action else 'Action'} is {_format_values(statement.actions)}"
    resource = names_resource(statement, request.resource)
    if statement.resources and resource is statement.negated_resources:
        yield f"its {'NotResource' if resource else 'Resource'} is {_format_values(statement.resources)}"
    principals = statement.principals
    if (
        principals
        and EVERYONE not in principals
        and not any(principal in request.principals for principal in principals)
    ):
        yield f"its Principal is {_format_values(principal.name for principal in principals)}"
    for condition in statement.conditions:
        if not conditions.evaluate(condition, request.context):
            request_values = request.context.get(condition_keys.fold(condition.key), ())
            yield (
                f"its condition {condition.operator} {condition.key} expects {_format_values(condition.values)}, "
                f"but the request has {_format_values(request_values) if request_values else 'no such key'}"
            )


def list_deciding_keys(findings: Sequence[Finding], *, allowed: bool) -> list[str]:
    """Returns the unknown condition keys whose values may reverse the decision `allowed`."""
    certain = [finding for finding in findings if finding.applies and not finding.depends_on]
    uncertain = [finding for finding in findings if finding.depends_on]
    if any(finding.effect == "Deny" for finding in certain):
        return []
    if allowed:
        # An Allow is not needed if its own permission policy has a certain one. In other policies, that may delegate.
        allowing = {finding.source for finding in certain} - {"key policy", "trust policy"}
        deciding = [finding for finding in uncertain if finding.effect == "Deny" or finding.source not in allowing]
    else:
        can_allow = any(finding.effect == "Allow" for finding in (*certain, *uncertain))
        can_improve = any(finding.applies == (finding.effect == "Deny") for finding in uncertain)
        deciding = uncertain if can_allow and can_improve else []
    return sorted({key for finding in deciding for key in finding.depends_on})


def find_missing_keys(policies: Iterable[tuple[str, Policy]], request: Request) -> list[str]:
    """Returns the condition keys that the policies use but the request does not have."""
    context = condition_keys.fold_keys(request.context)
    statements = [statement for _, policy in policies for statement in policy]
    used_keys = {line.key for statement in statements for line in statement.conditions} | {
        name for statement in statements for name in statement.variables or ()
    }
    return sorted(key for key in used_keys if condition_keys.fold(key) not in context)


def _format_values(values: Iterable[str]) -> str:
    texts = list(values)
    suffix = f" and {len(texts) - LISTED_VALUES_MAX} more" if len(texts) > LISTED_VALUES_MAX else ""
    return " or ".join(texts[:LISTED_VALUES_MAX]) + suffix
