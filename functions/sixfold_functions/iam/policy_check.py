"""Finds statements, and parts of Deny statements, that can never apply, for example because an action is misspelled.

The API accepts them, because AWS does, and because AWS's policies name services that Sixfold lacks.
"""

from __future__ import annotations

import difflib
import functools
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from sixfold_functions.iam import actions
from sixfold_functions.iam.actions import SERVICES
from sixfold_functions.iam.directory import ACCOUNT, Directory, Group, Role, User
from sixfold_functions.shared.policy import arns, condition_keys, conditions, document, wildcards
from sixfold_functions.shared.policy.wildcards import matches

_KEY_ID = re.compile(r"key/[0-9a-fmrk-]*([*?].*)?")


def iter_policies(directory: Directory) -> Iterator[tuple[str, document.Policy]]:
    """Yields all inline policies and the account's managed policies, each with a description."""
    owners: list[tuple[str, Group | Role | User]] = [
        *((f"user {name}", user) for name, user in directory.users.items()),
        *((f"group {name}", group) for name, group in directory.groups.items()),
        *((f"role {name}", role) for name, role in directory.roles.items()),
    ]
    for label, owner in owners:
        for inline in owner.inline:
            yield f"{label}, policy {inline.label}", inline.policy
    for arn, managed in directory.managed.items():
        yield arn, managed.policy


def check_policy(policy: document.Policy, key_arn: str = "") -> list[str]:
    """Returns a message for each part of a Deny that no call matches, and for each Allow that no call matches.

    `key_arn` is the key of a key policy.
    """
    messages = []
    for number, statement in enumerate(policy):
        label = statement.sid or f"statement {number}"
        if statement.effect is document.Effect.DENY:
            problems = _check_statement(statement, key_arn).parts
            messages += [f"the Deny in {label} has a part that never applies: {problem}" for problem in problems]
        elif any(action.lower().partition(":")[0] in (*SERVICES, "sixfold") for action in statement.actions):
            findings = _check_statement(statement, key_arn)
            if not findings.can_apply:
                messages += [f"the Allow in {label} never applies: {problem}" for problem in findings.parts]
    return messages


class _Findings(NamedTuple):
    parts: list[str]
    """A message for each action, resource and condition that no call matches."""
    can_apply: bool


def _check_statement(statement: document.Statement, key_arn: str) -> _Findings:
    patterns = ("*",) if statement.negated_actions else statement.actions
    resources = ("*",) if statement.negated_resources else statement.resources
    problems = [*map(find_action_problem, patterns), *(find_resource_problem(arn, key_arn) for arn in resources)]
    patterns = tuple(pattern for pattern in patterns if actions.expand(pattern))
    resources = tuple(resource for resource in resources if not find_resource_problem(resource, key_arn))

    used = {pattern for pattern in patterns if any(_is_checked_on(pattern, resource) for resource in resources)}
    if resources:
        problems += [find_pair_problem(pattern, resources[0]) for pattern in patterns if pattern not in used]
    for resource in resources if used else ():
        if not any(_is_checked_on(pattern, resource) for pattern in used):
            problems.append(find_pair_problem(min(used), resource))

    unset = [
        condition.key
        for condition in statement.conditions
        if _is_never_set(condition.key, patterns) and not conditions.evaluate(condition, {})
    ]
    problems += [f"no call of these actions has the condition key {key}; use another key" for key in unset]
    return _Findings([problem for problem in problems if problem], bool(used) and not unset)


def _is_never_set(key: str, patterns: Sequence[str]) -> bool:
    services = {action.partition(":")[0] for pattern in patterns for action in actions.expand(pattern)}
    is_foreign = condition_keys.fold(key).startswith("kms:") and bool(services) and "kms" not in services
    return is_foreign or condition_keys.is_never_set(key)


def find_action_problem(pattern: str) -> str | None:
    """Returns an error message if no action matches `pattern`, otherwise None."""
    if actions.expand(pattern):
        return None
    similar = difflib.get_close_matches(pattern, actions.list_all(), n=1, cutoff=0.8)
    expected = similar[0] if similar else f"an action of {', '.join(SERVICES)} or sixfold"
    return f"no call has the action {pattern!r}; expected {expected}"


def find_resource_problem(pattern: str, key_arn: str = "") -> str | None:
    """Returns an error message if no resource can match `pattern`, in the policy of the key `key_arn` if it is set."""
    if pattern == wildcards.NOTHING:
        return 'it has no Resource; add "Resource": "*"'
    expected = None if pattern == "*" else _find_expected_resource(pattern)
    if key_arn and "${" not in pattern and not matches(key_arn, pattern):
        expected = "*, which means this key (the condition key kms:ResourceAliases has its aliases)"
    return expected and f"no call has the resource {pattern!r}; expected {expected}"


def find_pair_problem(pattern: str, resource: str) -> str | None:
    """Returns an error message if no action that `pattern` matches is checked on `resource`, otherwise None."""
    if _is_checked_on(pattern, resource):
        return None
    expected = " or ".join(format_type(resource_type, "*") for resource_type in _list_types(pattern))
    if ":alias/" in resource and "kms:key/" in _list_types(pattern):
        expected += ". To select a key by its alias, use the condition key kms:ResourceAliases"
    return f"no call has the action {pattern!r} on the resource {resource!r}; expected {expected}"


def format_type(resource_type: str, region: str) -> str:
    """Returns the ARN that stands for all resources of a type."""
    if resource_type == actions.NO_RESOURCE:
        return resource_type
    service, _, prefix = resource_type.partition(":")
    region = "" if service in ("iam", "s3", "sts") else region
    return f"arn:aws:{service}:{region}:{'' if service == 's3' else ACCOUNT}:{prefix}*"


@functools.lru_cache(maxsize=4096)
def _list_types(pattern: str) -> list[str]:
    return sorted({name for action in actions.expand(pattern) for name in actions.list_resource_types(action)})


def _is_checked_on(pattern: str, resource: str) -> bool:
    return resource == "*" or any(_can_match(resource, resource_type) for resource_type in _list_types(pattern))


def _can_match(resource: str, resource_type: str) -> bool:
    """Returns whether the pattern `resource` can match an ARN of `resource_type`."""
    _, _, service, _, account, name = _split(resource)
    start, *wildcard_parts = re.split(r"[*?]", f"{service}:{name}")
    if start.startswith(resource_type) or (wildcard_parts and resource_type.startswith(start)):
        return True
    # In `arn:aws:lambda:*:*:orders`, the second `*` can also stand for `function`.
    has_type = start.startswith(tuple(actions.TYPES))
    return "*" in account and not has_type and resource_type.startswith(f"{service}:") and resource_type.endswith(":")


def _split(pattern: str) -> list[str]:
    parts = document.as_wildcards(pattern).split(":", arns.PARTS - 1)
    return [*parts, *["*"] * (arns.PARTS - len(parts))]


def _find_expected_resource(pattern: str) -> str | None:
    if not pattern.startswith("arn:"):
        return f"an ARN, such as arn:aws:codecommit:local:{ACCOUNT}:web or arn:aws:iam::{ACCOUNT}:user/alice"
    if document.as_wildcards(pattern).count(":") < arns.PARTS - 1 and not pattern.endswith("*"):
        return "arn:aws:SERVICE:REGION:ACCOUNT:RESOURCE"
    _, _, service, region, account, name = _split(pattern)
    if service == "s3":
        is_object = matches("", region) and matches("", account) and ("/" in name or "*" in name)
        return None if is_object else "arn:aws:s3:::BUCKET/KEY"
    if not any(matches(service_name, service) for service_name in (*SERVICES, "kafka", "sns")):
        return f"a resource of {', '.join(SERVICES)}"
    is_variable = account == "?"
    if not (is_variable or matches(ACCOUNT, account) or (service, account) == ("iam", "aws")):
        return f"the account {ACCOUNT} or *"
    if service in arns.REGIONAL_SERVICES and not region:
        return "a region or *"
    if service == "kms" and name.startswith("key/") and not _KEY_ID.fullmatch(name):
        return "the id of a key; to select a key by its alias, use the condition key kms:ResourceAliases"
    if service == "codecommit" and ("/" in name or name.endswith(".git")):
        return "a repository's name without .git and without a path; for branches, use codecommit:References"
    return None
