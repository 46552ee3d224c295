"""Explains why a role or user may or may not do something, statement by statement. Does no I/O.

The decision itself is made by `authorization.py` and `sts/assume_role.py`. `kms/cli/policy.py` adds key policies and
grants.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from sixfold_functions.iam import authorization
from sixfold_functions.iam.directory import ACCOUNT, ROOT_ARN, Directory, InvalidEntryError
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.iam.sts import assume_role, sessions
from sixfold_functions.iam.sts.assume_role import role_name
from sixfold_functions.policy import condition_keys, trust_policy
from sixfold_functions.policy import explain as policy_explain
from sixfold_functions.policy.conditions import Context
from sixfold_functions.policy.document import Principal, Request
from sixfold_functions.policy.explain import Finding


class Explained(NamedTuple):
    """The decision about a call, with the result of every statement of the caller's policies.

    For AssumeRole, it includes the role's trust policy.
    """

    allowed: bool
    because: str
    findings: tuple[Finding, ...]
    missing: tuple[str, ...] = ()
    """Condition keys that the policies use but the request does not have."""


def session_of(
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
    directory: Directory, session: sessions.Session, action: str, resource: str, context: Context, now_s: float
) -> Explained:
    """Explains why `session` may or may not do `action` on `resource`.

    Raises InvalidEntryError if a policy is missing or invalid.
    """
    own, boundary, narrowing = authorization.policies_of(directory, session)
    role = directory.roles.get(resource.rpartition("/")[2])
    if action == trust_policy.ASSUME and role is not None:
        context = {**condition_keys.of_resource_tags(role.event.tags), **context}
    request = Request(action, resource, {**authorization.principal_context(directory, session, now_s), **context})
    named = [(f"identity policy {each.label}", each.policy) for each in own]
    narrow = [
        ("session policy" if each.label == "session policy" else f"session policy {each.label}", each.policy)
        for each in narrowing
    ]
    if boundary is not None:
        narrow.append((f"permissions boundary {boundary.label}", boundary.policy))
    found = policy_explain.findings([*named, *narrow], request)
    missing = tuple(policy_explain.missing([*named, *narrow], request))
    verdict = authorization.permits(directory, session, action, resource, context, now_s, supposing=True)
    if action != trust_policy.ASSUME:
        return Explained(verdict.allowed, _because(verdict.allowed, found, bool(narrow)), tuple(found), missing)
    return _assuming(directory, session, resource, context, now_s, found, missing)


def _assuming(
    directory: Directory,
    session: sessions.Session,
    resource: str,
    context: Context,
    now_s: float,
    found: list[Finding],
    missing: tuple[str, ...],
) -> Explained:
    supposed = {name: tuple(values) for name, values in context.items()}
    asker = assume_role.caller(directory, session, now_s)
    asker = asker._replace(context={**asker.context, **supposed})
    try:
        role = directory.roles.get(role_name(resource))
    except IamApiError as refusal:
        raise InvalidEntryError(refusal.message) from refusal
    if role is None or role.arn != resource:
        return Explained(False, "there is no such role", tuple(found), missing)
    account = Principal("AWS", ROOT_ARN)
    request = Request(trust_policy.ASSUME, resource, asker.context, (*asker.principals, account))
    found = [*found, *policy_explain.findings([("trust policy", role.trust)], request)]
    allowed = assume_role.permitted(role, asker, trust_policy.ASSUME, supposed)
    return Explained(allowed, _because(allowed, found, bool(session.policies)), tuple(found), missing)


_NARROWING = ("session policy", "permissions boundary")
"""Policies that only restrict and never allow anything."""


def _because(allowed: bool, found: list[Finding], narrowed: bool) -> str:
    denying = next((each for each in found if each.applies and each.effect == "Deny"), None)
    if denying is not None:
        return f"{denying.statement} of {denying.source} denies it"
    allowing = [each for each in found if each.applies and not each.source.startswith(_NARROWING)]
    if allowed and allowing:
        return f"{allowing[-1].statement} of {allowing[-1].source} allows it"
    if allowing and narrowed:
        return "the session policies or the permissions boundary do not allow it"
    return "no statement allows it"
