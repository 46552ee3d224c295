"""Explains why a role or user may or may not do something, statement by statement. Does no I/O.

The decision itself is made by `authorization.py` and `sts/assume_role.py`. `kms/cli/policy.py` adds key policies and
grants.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import NamedTuple

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.iam import authorization
from sixfold_functions.iam.directory import ACCOUNT, ROOT_ARN, Directory, InvalidEntryError
from sixfold_functions.iam.sts import assume_role, sessions
from sixfold_functions.iam.sts.assume_role import parse_role_name
from sixfold_functions.shared.policy import condition_keys, trust_policy
from sixfold_functions.shared.policy import explain as policy_explain
from sixfold_functions.shared.policy.conditions import Context
from sixfold_functions.shared.policy.document import Principal, Request
from sixfold_functions.shared.policy.explain import Finding


class Explanation(NamedTuple):
    """The decision about a call, with the result of every statement of the caller's policies.

    For AssumeRole, it includes the role's trust policy.
    """

    allowed: bool
    reason: str
    findings: tuple[Finding, ...]
    missing: tuple[str, ...] = ()
    """Condition keys that the policies use but the request does not have."""


def build_session(
    directory: Directory, principal: str, now_s: float, *, tags: Mapping[str, str], policies: tuple[str, ...] = ()
) -> sessions.Session:
    """Creates a session without credentials, to evaluate the policies of a role or user.

    `principal` is `role/NAME`, `user/NAME` or an ARN. Raises InvalidEntryError if the role or user does not exist.
    """
    kind, _, rest = principal.removeprefix(f"arn:aws:iam::{ACCOUNT}:").partition("/")
    name = rest.rpartition("/")[2]
    if kind == "role" and name in directory.roles:
        role = directory.roles[name]
        return sessions.Session(
            access_key_id="",
            kind=sessions.ROLE,
            role=name,
            name="explained",
            tags={key: (value,) for key, value in tags.items()},
            principal_id=role.unique_id,
            path=role.event.path,
            policies=policies,
            issued_at_s=int(now_s),
            expires_at_s=int(now_s),
        )
    if kind == "user" and name in directory.users:
        user = directory.users[name]
        return sessions.Session(
            access_key_id="",
            kind=sessions.USER,
            role="",
            name=name,
            principal_id=user.unique_id,
            path=user.event.path,
            policies=policies,
            issued_at_s=int(now_s),
            expires_at_s=int(now_s),
            temporary=False,
        )
    raise InvalidEntryError(
        f"principal is {principal!r}; expected role/NAME, user/NAME or the ARN of an existing role or user"
    )


def explain(
    directory: Directory,
    caller: authorization.Caller,
    action: str,
    resource: str,
    context: Context,
    now_s: float,
    is_unknown: policy_explain.KeyTest = lambda _: False,
) -> Explanation:
    """Explains why `caller` may or may not do `action` on `resource`.

    Raises InvalidEntryError if a policy is missing or invalid.
    """
    identity_policies, boundary, session_policies = authorization.collect_policies(directory, caller.session)
    role = directory.roles.get(resource.rpartition("/")[2])
    if action == trust_policy.ASSUME and role is not None:
        context = {**condition_keys.from_identity_tags(role.event.tags), **context}
    request = Request(action, resource, {**authorization.build_principal_context(directory, caller, now_s), **context})
    granting = [(f"identity policy {named_policy.label}", named_policy.policy) for named_policy in identity_policies]
    restricting = [
        (
            "session policy" if named_policy.label == "session policy" else f"session policy {named_policy.label}",
            named_policy.policy,
        )
        for named_policy in session_policies
    ]
    if boundary is not None:
        restricting.append((f"permissions boundary {boundary.label}", boundary.policy))
    findings = policy_explain.evaluate_statements([*granting, *restricting], request, is_unknown)
    missing = tuple(policy_explain.find_missing_keys([*granting, *restricting], request))
    verdict = authorization.simulate(caller, action, resource, context, directory=directory, now_s=now_s)
    if action != trust_policy.ASSUME:
        return Explanation(
            verdict.allowed, _format_reason(verdict.allowed, findings, bool(restricting)), tuple(findings), missing
        )
    return _explain_assume_role(directory, caller, resource, context, now_s, findings, missing, is_unknown)


def _explain_assume_role(
    directory: Directory,
    simulated: authorization.Caller,
    resource: str,
    context: Context,
    now_s: float,
    findings: list[Finding],
    missing: tuple[str, ...],
    is_unknown: policy_explain.KeyTest,
) -> Explanation:
    overrides = {name: tuple(values) for name, values in context.items()}
    caller = assume_role.build_session_caller(directory, simulated, now_s)
    caller = caller._replace(
        context={**caller.context, **overrides},
        authorize=functools.partial(authorization.simulate, simulated, directory=directory, now_s=now_s),
    )
    try:
        role = directory.roles.get(parse_role_name(resource))
    except AwsError as rejection:
        raise InvalidEntryError(rejection.message) from rejection
    if role is None or role.arn != resource:
        return Explanation(False, "there is no such role", tuple(findings), missing)
    account = Principal("AWS", ROOT_ARN)
    request = Request(trust_policy.ASSUME, resource, caller.context, (*caller.principals, account))
    findings = [*findings, *policy_explain.evaluate_statements([("trust policy", role.trust)], request, is_unknown)]
    allowed = assume_role.is_permitted(role, caller, trust_policy.ASSUME, overrides)
    return Explanation(
        allowed, _format_reason(allowed, findings, bool(simulated.session.policies)), tuple(findings), missing
    )


_RESTRICTING_SOURCES = ("session policy", "permissions boundary")
"""Policies that only restrict and never allow anything."""


def _format_reason(allowed: bool, findings: list[Finding], is_restricted: bool) -> str:
    denying = next((finding for finding in findings if finding.applies and finding.effect == "Deny"), None)
    if denying is not None:
        return f"{denying.statement} of {denying.source} denies it"
    allowing = [
        finding for finding in findings if finding.applies and not finding.source.startswith(_RESTRICTING_SOURCES)
    ]
    if allowed and allowing:
        return f"{allowing[-1].statement} of {allowing[-1].source} allows it"
    if allowing and is_restricted:
        return "the session policies or the permissions boundary do not allow it"
    return "no statement allows it"
