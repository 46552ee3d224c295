"""Finds the parts of Deny statements that can never apply, such as a misspelled action.

The API accepts them, because AWS does, and because AWS's policies name services that Sixfold lacks.
"""

from __future__ import annotations

import difflib
import functools
from collections.abc import Iterator

from sixfold_functions.iam.directory import ACCOUNT, Directory, Group, Role, User
from sixfold_functions.shared.policy import arns, condition_keys, conditions, document
from sixfold_functions.shared.policy.wildcards import matches

SERVICES = ("cloudwatch", "codecommit", "codedeploy", "codepipeline", "iam", "kms", "lambda", "sts")
_ACTIONS_WITHOUT_OPERATION = (
    "codecommit:GitPull",
    "codecommit:GitPush",
    "iam:PassRole",
    "kms:ReEncryptFrom",
    "kms:ReEncryptTo",
    "lambda:InvokeFunction",
    "s3:GetObject",
    "s3:PutObject",
    "sixfold:BuildImage",
    "sixfold:BuildNetwork",
    "sixfold:GetBuildLog",
    "sixfold:GitBypassProtection",
    "sixfold:GitForcePush",
    "sixfold:GitPostStatus",
    "sixfold:GitProtect",
    "sixfold:ReleaseModule",
    "sixfold:UseActionType",
    "sts:SetSourceIdentity",
    "sts:TagSession",
)
_OPERATIONS_WITHOUT_ACTION = frozenset({"kms:ReEncrypt"})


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


def check_policy(policy: document.Policy) -> list[str]:
    """Returns a message for each action, resource and condition of a Deny that no call matches."""
    return [
        f"the Deny in {statement.sid or f'statement {number}'} has a part that never applies: {problem}"
        for number, statement in enumerate(policy)
        if statement.effect is document.Effect.DENY
        for problem in _check_statement(statement)
        if problem
    ]


def _check_statement(statement: document.Statement) -> Iterator[str | None]:
    if not statement.negated_actions:
        yield from map(find_action_problem, statement.actions)
    if not statement.negated_resources:
        yield from map(find_resource_problem, statement.resources)
    for condition in statement.conditions:
        if condition_keys.is_never_set(condition.key) and not conditions.evaluate(condition, {}):
            yield f"no call has the condition key {condition.key}; use another key"


def find_action_problem(pattern: str) -> str | None:
    """Returns an error message if no action matches `pattern`, otherwise None."""
    actions = _load_actions()
    if any(matches(action, pattern, ignore_case=True) for action in actions):
        return None
    similar = difflib.get_close_matches(pattern, actions, n=1, cutoff=0.8)
    expected = similar[0] if similar else f"an action of {', '.join(SERVICES)} or sixfold"
    return f"no call has the action {pattern!r}; expected {expected}"


def find_resource_problem(pattern: str) -> str | None:
    """Returns an error message if no resource can match `pattern`, otherwise None."""
    expected = None if pattern == "*" else _find_expected_resource(pattern)
    return expected and f"no call has the resource {pattern!r}; expected {expected}"


def _find_expected_resource(pattern: str) -> str | None:
    if not pattern.startswith("arn:"):
        return f"an ARN, such as arn:aws:codecommit:local:{ACCOUNT}:web or arn:aws:iam::{ACCOUNT}:user/alice"
    parts = document.as_wildcards(pattern).split(":", arns.PARTS - 1)
    if len(parts) < arns.PARTS and not pattern.endswith("*"):
        return "arn:aws:SERVICE:REGION:ACCOUNT:RESOURCE"
    _, _, service, region, account, name = (*parts, *["*"] * (arns.PARTS - len(parts)))
    if service == "s3":
        is_object = matches("", region) and matches("", account) and ("/" in name or "*" in name)
        return None if is_object else "arn:aws:s3:::BUCKET/KEY"
    if not any(matches(service_name, service) for service_name in SERVICES):
        return f"a resource of {', '.join(SERVICES)}"
    is_variable = account == "?"
    if not (is_variable or matches(ACCOUNT, account) or (service, account) == ("iam", "aws")):
        return f"the account {ACCOUNT} or *"
    if service in arns.REGIONAL_SERVICES and not region:
        return "a region or *"
    if service == "codecommit" and ("/" in name or name.endswith(".git")):
        return "a repository's name without .git and without a path; for branches, use codecommit:References"
    return None


@functools.cache
def _load_actions() -> tuple[str, ...]:
    import botocore.session  # slow to import

    session = botocore.session.Session()
    operations = {
        f"{service}:{name}" for service in SERVICES for name in session.get_service_model(service).operation_names
    }
    return (*sorted(operations - _OPERATIONS_WITHOUT_ACTION), *_ACTIONS_WITHOUT_OPERATION)
