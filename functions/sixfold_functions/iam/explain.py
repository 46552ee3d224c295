"""Explains why a role or user may or may not do something, statement by statement. Does no I/O.

The decision itself is made by `authorization.py` and `sts/assume_role.py`. `kms/cli/policy.py` adds key policies and
grants.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from sixfold_functions.iam import actions, authorization, policy_check
from sixfold_functions.iam.authentication import create_user_session
from sixfold_functions.iam.directory import ACCOUNT, ROOT_ARN, Directory, Group, InvalidEntryError, Role, User
from sixfold_functions.iam.sts import assume_role
from sixfold_functions.iam.tokens import sessions
from sixfold_functions.shared.policy import condition_keys, document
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
    is_final: bool = False
    """Whether it is denied whatever a resource's policy or a grant allows."""

    @property
    def depends_on(self) -> list[str]:
        """The condition keys that were not given, and that may reverse the decision."""
        return policy_explain.list_deciding_keys(self.findings, allowed=self.allowed)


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
        if tags:
            raise InvalidEntryError("a user has no session tags; use --condition aws:PrincipalTag/KEY=VALUE")
        return replace(create_user_session(directory.users[name], "", int(now_s)), policies=policies)
    raise InvalidEntryError(
        f"principal is {principal!r}; expected role/NAME, user/NAME or the ARN of an existing role or user"
    )


def resolve_call(directory: Directory, action: str, resource: str, region: str) -> tuple[str, str]:
    """Returns the action and the resource that a real call is checked for. Raises InvalidEntryError if there is none.

    `*` stands for any resource of the action's type. The id or alias of a KMS key stays as it is.
    """
    if problem := policy_check.find_action_problem(action):
        raise InvalidEntryError(problem)
    if "*" in action or "?" in action:
        raise InvalidEntryError(f"the action is {action!r}; expected one action, such as {actions.expand(action)[0]}")
    [action] = actions.expand(action)
    types = actions.list_resource_types(action)
    if resource == "*":
        return action, resource if actions.NO_RESOURCE in types else policy_check.format_type(types[0], region)
    if "kms:key/" in types and (":alias/" in resource or not resource.startswith("arn:")):
        return action, resource
    if problem := policy_check.find_resource_problem(resource) or policy_check.find_pair_problem(action, resource):
        raise InvalidEntryError(problem)

    # These calls name an entity without its path, and are checked with it.
    kind, _, name = resource.removeprefix(f"arn:aws:iam::{ACCOUNT}:").partition("/")
    by_kind: dict[str, Mapping[str, User | Group | Role]] = {
        "user": directory.users,
        "group": directory.groups,
        "role": directory.roles,
    }
    entities = by_kind.get(kind, {})
    if action.startswith("iam:") and name in entities:
        return action, f"arn:aws:iam::{ACCOUNT}:{kind}{entities[name].event.path}{name}"
    return action, resource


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
    needs_trust = action.startswith("sts:") and ":role/" in resource
    if needs_trust and role is not None:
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
    own = Explanation(verdict.allowed, _format_reason(verdict, findings), tuple(findings), missing, verdict.denied)
    if not needs_trust:
        return own
    return _explain_assume_role(directory, caller, request._replace(context=context), now_s, own, is_unknown)


def _explain_assume_role(
    directory: Directory,
    simulated: authorization.Caller,
    request: Request,
    now_s: float,
    own: Explanation,
    is_unknown: policy_explain.KeyTest,
) -> Explanation:
    overrides = {name: tuple(values) for name, values in request.context.items()}
    caller = assume_role.build_session_caller(directory, simulated, now_s)
    caller = caller._replace(
        context={**caller.context, **overrides},
        authorize=functools.partial(authorization.simulate, simulated, directory=directory, now_s=now_s),
    )
    role = directory.roles.get(request.resource.rpartition("/")[2])
    if role is None or role.arn != request.resource:
        return own._replace(allowed=False, reason="there is no such role")
    names = [principal.name for principal in caller.principals]
    arns = document.select_caller_arns(names, simulated.session.principal_id, role.event.trusted_ids)
    request = request._replace(context=caller.context, principals=[Principal("AWS", arn) for arn in arns])
    allowed = assume_role.is_permitted(role, caller, request.action, overrides)
    return add_resource_policy(own, ("trust policy", role.trust), request, is_unknown, allowed=allowed)


def add_resource_policy(
    own: Explanation,
    named_policy: tuple[str, document.Policy],
    request: Request,
    is_unknown: policy_explain.KeyTest,
    *,
    allowed: bool,
) -> Explanation:
    """Adds a trust policy or a key policy to `own`, which explains the caller's policies.

    `allowed` is the decision of both together. The principals of `request` are the caller's, without the account.
    """
    source, _ = named_policy
    with_account = request._replace(principals=(*request.principals, Principal("AWS", ROOT_ARN)))
    findings = policy_explain.evaluate_statements([named_policy], with_account, is_unknown)
    applying = [finding for finding in findings if finding.applies]
    direct = [finding for finding in policy_explain.evaluate_statements([named_policy], request) if finding.applies]
    if own.is_final:
        reason = own.reason
    elif denying := [finding for finding in applying if finding.effect == "Deny"]:
        reason = f"{denying[0].statement} of the {source} denies it"
    elif direct:
        reason = f"{direct[0].statement} of the {source} allows it"
    elif applying:
        delegation = f"{applying[0].statement} of the {source} delegates to the account's policies"
        reason = f"{own.reason}, and {delegation}" if own.allowed else f"{delegation}, and there {own.reason}"
    else:
        reason = f"the {source} neither allows it nor delegates to the account's policies"
    missing = {*own.missing, *policy_explain.find_missing_keys([named_policy], request)}
    return Explanation(allowed, reason, (*own.findings, *findings), tuple(sorted(missing)))


def _format_reason(verdict: document.Verdict, findings: list[Finding]) -> str:
    applying = [finding for finding in findings if finding.applies]
    if denying := [finding for finding in applying if finding.effect == "Deny"]:
        return f"{denying[0].statement} of {denying[0].source} denies it"
    if verdict.allowed:
        allowing = [finding for finding in applying if finding.source.startswith("identity policy")]
        return f"{allowing[-1].statement} of {allowing[-1].source} allows it"
    if verdict.source in ("session policy", "permissions boundary"):
        return f"the {verdict.source} does not allow it"
    return "no statement allows it"
