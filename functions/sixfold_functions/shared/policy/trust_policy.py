"""Parses trust policies, which define who can assume a role.

A statement trusts either web identities (`Federated`) or principals of the account (`AWS`) and services (`Service`),
not both. Unlike in AWS, `Principal: "*"` needs a condition, and a statement for web identities must restrict the
subjects of each issuer.

Source: AWS IAM User Guide, "IAM JSON policy elements: Principal", "Pass session tags in AWS STS".
"""

from __future__ import annotations

import re

from sixfold_functions.shared.policy import condition_keys, conditions, document
from sixfold_functions.shared.policy.document import (
    EVERYONE,
    Effect,
    Policy,
    Principal,
    Statement,
    malformed_error,
    parse_iam_policy,
)
from sixfold_functions.shared.policy.wildcards import matches

WEB_IDENTITY = "sts:AssumeRoleWithWebIdentity"
ASSUME = "sts:AssumeRole"
TAG = "sts:TagSession"
SOURCE_IDENTITY = "sts:SetSourceIdentity"
_EXTRA_ACTIONS = (TAG, SOURCE_IDENTITY)
FUNCTIONS = "lambda.amazonaws.com"
"""The service that assumes roles for released functions."""
PIPELINES = "codepipeline.amazonaws.com"
"""The service that assumes roles for pipelines."""
_PROVIDER = re.compile(r"arn:aws:iam::\d{12}:oidc-provider/([!-~]+)", re.ASCII)


def parse(text: str) -> Policy:
    """Parses a trust policy. Raises MalformedPolicyError, also if it trusts every subject of an issuer."""
    policy = tuple(_with_issuer_urls(statement) for statement in parse_iam_policy(text))
    for number, statement in enumerate(policy):
        # A variable could make a condition that must restrict subjects or pipelines true for all of them.
        names_identities = all(principal.kind == "AWS" and principal != EVERYONE for principal in statement.principals)
        if statement.variables is not None and not names_identities:
            raise malformed_error(
                number, "policy variables are only supported for accounts, users and roles; replace them by values"
            )
        if statement.resources:
            raise malformed_error(number, "Resource is not allowed in a trust policy; remove it")
        federated = [principal for principal in statement.principals if principal.kind == "Federated"]
        if not statement.principals or 0 < len(federated) < len(statement.principals):
            raise malformed_error(
                number,
                'Principal: expected {"Federated": "https://issuer"}, or {"AWS": "ARN"} and {"Service": "NAME"}; '
                "put web identities into a separate statement",
            )
        if federated:
            _check_federated(number, statement)
        else:
            _check_principals(number, statement)
    return policy


def _with_issuer_urls(statement: Statement) -> Statement:
    """Returns `statement` with each OIDC provider named by its issuer URL instead of its ARN."""
    return statement._replace(
        principals=tuple(
            Principal("Federated", to_issuer_url(principal.name)) if principal.kind == "Federated" else principal
            for principal in statement.principals
        )
    )


def to_issuer_url(name: str) -> str:
    """Returns the URL of an issuer, which may be given as URL or as ARN of its provider."""
    match = _PROVIDER.fullmatch(name)
    if match is None:
        return name
    return match.group(1) if match.group(1).startswith("http://") else f"https://{match.group(1)}"


def _check_federated(number: int, statement: Statement) -> None:
    issuers = [principal.name for principal in statement.principals]
    _check_actions(number, statement, WEB_IDENTITY)
    for condition in statement.conditions:
        if problem := condition_keys.find_trust_key_problem(
            condition.key, [to_issuer_key(issuer) for issuer in issuers]
        ):
            raise malformed_error(number, problem)
    for issuer in issuers if statement.effect is Effect.ALLOW else ():
        if not _pins_subject(statement, issuer):
            raise malformed_error(
                number,
                f"the statement trusts every token of {issuer}; restrict the subjects: "
                f'add "Condition": {{"StringEquals": {{"{to_issuer_key(issuer)}:sub": "…"}}}}',
            )


def _check_principals(number: int, statement: Statement) -> None:
    _check_actions(number, statement, ASSUME)
    for principal in statement.principals:
        _check_principal(number, statement, principal)
    document.check_condition_keys(number, statement)


def _check_principal(number: int, statement: Statement, principal: Principal) -> None:
    if principal == EVERYONE:
        if statement.effect is Effect.ALLOW and not statement.conditions:
            raise malformed_error(
                number, 'Principal "*" without a Condition trusts everyone; use ARNs, or add a Condition'
            )
    elif problem := document.find_principal_problem(principal):
        raise malformed_error(number, problem)


def _check_actions(number: int, statement: Statement, action: str) -> None:
    allowed = (action, *_EXTRA_ACTIONS)
    is_valid = all(
        pattern.startswith("sts:") and any(matches(name, pattern, ignore_case=True) for name in allowed)
        for pattern in statement.actions
    )
    if statement.negated_actions or not is_valid:
        raise malformed_error(number, f"Action is {list(statement.actions)}, expected {', '.join(allowed)}")


def to_issuer_key(issuer: str) -> str:
    """Returns an issuer's name in condition keys: its URL without `https://`."""
    return issuer.removeprefix("https://")


_ANY = "ForAnyValue:"
"""Restricts a key with one value like the operator without it."""


def restricts_pipelines(policy: Policy) -> bool:
    """Returns whether the trust policy limits which pipelines may assume the role.

    Each Allow statement that trusts pipelines must have a condition on `aws:SourceArn`.
    """
    trusted = (EVERYONE, Principal("Service", PIPELINES))
    return all(
        _pins_pipeline(statement)
        for statement in policy
        if any(principal in trusted for principal in statement.principals)
    )


def list_pipeline_names(policy: Policy) -> set[str]:
    """Returns the names of pipelines, and the patterns, in a trust policy's conditions on `aws:SourceArn`."""
    return {
        value.rpartition(":")[2]
        for statement in policy
        for condition in statement.conditions
        if condition_keys.fold(condition.key) == condition_keys.fold("aws:SourceArn")
        for value in condition.values
    }


def _pins_pipeline(statement: Statement) -> bool:
    return statement.effect is Effect.DENY or any(
        condition_keys.fold(condition.key) == condition_keys.fold("aws:SourceArn")
        and condition.operator.removeprefix(_ANY) in conditions.POSITIVE_ARNS
        and all(value.rpartition(":")[2].strip("*?") for value in condition.values)
        for condition in statement.conditions
    )


def _pins_subject(statement: Statement, issuer: str) -> bool:
    subject = condition_keys.fold(f"{to_issuer_key(issuer)}:sub")
    return any(
        condition_keys.fold(condition.key) == subject
        and condition.operator.removeprefix(_ANY) in conditions.POSITIVE_STRINGS
        and all(value.strip("*?") for value in condition.values)
        for condition in statement.conditions
    )
