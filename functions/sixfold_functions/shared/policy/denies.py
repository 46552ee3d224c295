"""Finds out whether a rename ends a Deny statement."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from sixfold_functions.shared.policy import condition_keys, conditions, document
from sixfold_functions.shared.policy.conditions import Condition, Context
from sixfold_functions.shared.policy.document import Effect, Statement

_OWN_USER = re.compile(r"arn:[^:]+:iam::[^:$]*:user/([^$]*/)?\$\{aws:username\}")
"""A resource that names no user but the caller, before and after a rename."""


def is_ended(
    statements: Sequence[Statement], old_arn: str, new_arn: str, context: Context, renamed_keys: Context
) -> bool:
    """Returns whether a Deny applies before a rename, and none with the same actions and conditions applies after it.

    `context` has the condition keys that are known before the rename, and `renamed_keys` the new values of some of
    them. Conditions on all other keys are assumed to hold. A statement whose policy variable gets another value
    counts as another statement.
    """
    denies = [statement for statement in statements if statement.effect is Effect.DENY]
    if not denies:
        return False
    before = condition_keys.fold_keys(context)
    after = condition_keys.fold_keys({**context, **renamed_keys})
    keys = {condition_keys.fold(key) for key in renamed_keys}
    pairs = [(old_arn + suffix, new_arn + suffix) for suffix in _list_suffixes(denies, old_arn)]
    if keys:
        pairs.append(("", ""))
    return any(_select(denies, old, before, keys) - _select(denies, new, after, keys) for old, new in pairs)


def _list_suffixes(denies: Sequence[Statement], arn: str) -> set[str]:
    """Returns "", and the endings with which `denies` may name parts of a resource, such as `/STAGE` of a pipeline."""
    if "/" in arn:
        return {""}
    patterns = (pattern for deny in denies for pattern in deny.resources)
    return {"", *("/" + pattern.partition("/")[2] for pattern in patterns if "/" in pattern)}


def _select(denies: Sequence[Statement], arn: str, context: Context, keys: Collection[str]) -> set[Statement]:
    """Returns the statements that cover `arn` and whose conditions on `keys` hold, without those parts.

    If `arn` is empty, resources are neither checked nor removed.
    """
    selected = set()
    for deny in denies:
        resolved = deny if deny.variables is None else document.resolve_statement(deny, context)
        decided = [condition for condition in deny.conditions if _is_decided(condition, context, keys)]
        if not all(conditions.evaluate(document.resolve_condition(line, context), context) for line in decided):
            continue
        undecided = tuple(_substitute(line, context, keys) for line in deny.conditions if line not in decided)
        resources = tuple(
            resource if _OWN_USER.fullmatch(resource) else document.substitute_variables(resource, context)
            for resource in deny.resources
        )
        rest = deny._replace(sid="", resources=resources, conditions=undecided, variables=None)
        if not arn:
            selected.add(rest)
        elif _covers(resolved, arn):
            selected.add(rest._replace(resources=(), negated_resources=False))
    return selected


def _is_decided(condition: Condition, context: Context, keys: Collection[str]) -> bool:
    """Returns whether the condition is on one of `keys`, and `context` has all its variables."""
    variables = (name for value in condition.values for name in document.parse_variable_names(value))
    is_resolvable = all(condition_keys.fold(name) in context for name in variables)
    return condition_keys.fold(condition.key) in keys and is_resolvable


def _substitute(condition: Condition, context: Context, keys: Collection[str]) -> Condition:
    """Returns a condition for comparisons only. It has the known values of its variables, and of its key."""
    key = condition_keys.fold(condition.key)
    values = tuple(document.substitute_variables(value, context) for value in condition.values)
    return condition._replace(key=f"{key}={context.get(key)}" if key in keys else key, values=values)


def _covers(deny: Statement, arn: str) -> bool:
    resources_only = deny._replace(actions=("*",), negated_actions=False, principals=(), conditions=(), variables=None)
    return document.evaluate([(resources_only,)], document.Request("any:Action", arn, {})).denied
