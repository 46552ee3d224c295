"""Finds out whether a rename ends a Deny statement."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from sixfold_functions.policy import condition_keys, conditions, document
from sixfold_functions.policy.conditions import Context
from sixfold_functions.policy.document import Effect, Statement


def is_ended(
    statements: Sequence[Statement], old_arn: str, new_arn: str, context: Context, renamed_keys: Context
) -> bool:
    """Returns whether a Deny applies before a rename, and none with the same actions and conditions applies after it.

    `context` has the condition keys that are known before the rename, and `renamed_keys` the new values of some of
    them. Conditions on all other keys are assumed to hold.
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
        decided = [condition for condition in resolved.conditions if condition_keys.fold(condition.key) in keys]
        if not all(conditions.evaluate(condition, context) for condition in decided):
            continue
        undecided = tuple(condition for condition in deny.conditions if condition_keys.fold(condition.key) not in keys)
        rest = deny._replace(sid="", conditions=undecided, variables=None)
        if not arn:
            selected.add(rest)
        elif _covers(resolved, arn):
            selected.add(rest._replace(resources=(), negated_resources=False))
    return selected


def _covers(deny: Statement, arn: str) -> bool:
    resources_only = deny._replace(actions=("*",), negated_actions=False, principals=(), conditions=(), variables=None)
    return document.evaluate([(resources_only,)], document.Request("any:Action", arn, {})).denied
