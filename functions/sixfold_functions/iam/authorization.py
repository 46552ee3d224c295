"""Decides what a caller may do, based on the policies of its role or user. Does no I/O.

Nothing is allowed by default, and an explicit deny always wins. Session policies and permissions boundaries only
restrict: what they do not allow is denied. There is one exception: if a user's permissions boundary does not mention a
request, a key policy can still allow it for this user.

Source: AWS IAM User Guide, "Policy evaluation logic", "Session policies", "Permissions boundaries for IAM entities".
"""

from __future__ import annotations

import datetime
import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from sixfold.gateway import permissions
from sixfold.gateway.aws import account
from sixfold_functions.iam.directory import (
    ACCOUNT,
    ROOT_ARN,
    Directory,
    InvalidEntryError,
    NamedPolicy,
    Role,
    User,
    format_role_arn,
    format_user_arn,
)
from sixfold_functions.iam.tokens import sessions
from sixfold_functions.shared.policy import condition_keys, document
from sixfold_functions.shared.policy.conditions import Context

_TYPES = {
    sessions.ROOT: "Account",
    sessions.ROLE: "AssumedRole",
    sessions.USER: "User",
    sessions.FEDERATED: "FederatedUser",
}
_ROOT_VERDICT = document.Verdict(True, "the account's root")


@dataclass(frozen=True, kw_only=True)
class Caller:
    """Who makes a call, and from where. No field has a default, because policies can depend on each of them."""

    session: sessions.Session
    source_ip: str
    """The client's address; empty only for a call without a connection."""
    is_tls: bool
    """Whether the connection is encrypted, by TLS or SSH."""
    region: str
    """The region of the call; empty for a service without regions, whatever the client asked for."""

    @classmethod
    def without_connection(cls, session: sessions.Session, region: str = "") -> Caller:
        """Returns the caller of a call that has no address and no TLS, such as that of a pipeline or a simulation."""
        return cls(session=session, source_ip="", is_tls=False, region=region)


def format_user_id(session: sessions.Session) -> str:
    """Returns the caller's unique id as AWS defines it (`UserId` in GetCallerIdentity)."""
    if session.kind == sessions.ROOT:
        return ACCOUNT
    if session.kind == sessions.USER:
        return session.principal_id
    if session.kind == sessions.FEDERATED:
        return f"{ACCOUNT}:{session.name}"
    return f"{session.principal_id or f'AROA{session.role}'}:{session.name}"


def format_session_arn(session: sessions.Session) -> str:
    """Returns the caller's ARN as AWS defines it (`Arn` in GetCallerIdentity)."""
    if session.kind == sessions.ROOT:
        return ROOT_ARN
    if session.kind == sessions.USER:
        return format_user_arn(session.name, session.path)
    if session.kind == sessions.FEDERATED:
        return f"arn:aws:sts::{ACCOUNT}:federated-user/{session.name}"
    return f"arn:aws:sts::{ACCOUNT}:assumed-role/{session.role}/{session.name}"


def format_principal_arn(session: sessions.Session) -> str:
    """Returns the ARN of the role or user behind a session."""
    return format_role_arn(session.role, session.path) if session.kind == sessions.ROLE else format_session_arn(session)


def list_arns(session: sessions.Session) -> tuple[str, ...]:
    """Returns all ARNs by which policies and grants can refer to the caller."""
    user = (format_user_arn(session.user, session.path),) if session.user else ()
    return tuple(dict.fromkeys((format_session_arn(session), format_principal_arn(session), *user)))


def find_entity(directory: Directory, session: sessions.Session) -> Role | User | None:
    """Returns the role or user behind a session, or None if it was deleted.

    A new role or user with the same name does not count.
    """
    if session.kind in (sessions.USER, sessions.FEDERATED):
        user = directory.users.get(session.name if session.kind == sessions.USER else session.user)
        return user if user is not None and user.unique_id == session.principal_id else None
    role = directory.roles.get(session.role)
    if role is None or session.principal_id not in ("", role.unique_id):
        return None
    return role


def authorize(
    caller: Caller, action: str, resource: str, context: Context, *, directory: Directory, now_s: float
) -> document.Verdict:
    """Decides whether the caller's policies allow `action` on `resource`. The operator may do everything.

    Every permission check goes through this function. `context` has the values of condition keys. The caller's own
    values, such as its ARN and its address, override them.

    If the caller's role or user was deleted, nothing is allowed. The result's field `denied` is True if the rejection
    is final: no KMS key policy or grant can allow the request either.
    """
    verdict = _evaluate(caller, document.Request(action, resource, context), directory, now_s)
    if verdict.allowed:
        permissions.report_allowed(action, resource)
    return verdict


def simulate(
    caller: Caller,
    action: str,
    resource: str,
    context: Context,
    *,
    directory: Directory,
    now_s: float,
    extra_policies: Sequence[NamedPolicy] = (),
) -> document.Verdict:
    """Returns what `authorize` would decide if `context` overrode the caller's values. It allows no real call.

    `extra_policies` count as policies of the caller's role or user.
    """
    request = document.Request(action, resource, context)
    return _evaluate(caller, request, directory, now_s, overrides=context, extra_policies=extra_policies)


def _evaluate(
    caller: Caller,
    request: document.Request,
    directory: Directory,
    now_s: float,
    *,
    overrides: Context | None = None,
    extra_policies: Sequence[NamedPolicy] = (),
) -> document.Verdict:
    session = caller.session
    if session.kind == sessions.ROOT:
        return _ROOT_VERDICT
    try:
        identity_policies, boundary, session_policies = collect_policies(directory, session)
    except (InvalidEntryError, document.MalformedPolicyError) as error:
        return document.Verdict(False, str(error), denied=True)
    if session.kind == sessions.FEDERATED and not session_policies:
        return document.Verdict(
            False,
            "a federated user needs session policies that allow the request; there are none",
            denied=True,
            source="session policy",
        )
    identity_policies = [*identity_policies, *extra_policies]
    session_context = build_principal_context(directory, caller, now_s)
    request = request._replace(context={**request.context, **session_context, **(overrides or {})})
    verdict = (
        _ROOT_VERDICT
        if _is_root_federation(session)
        else document.evaluate([named_policy.policy for named_policy in identity_policies], request)
    )
    if boundary is not None and not verdict.denied:
        verdict = _apply_boundary(verdict, document.evaluate([boundary.policy], request), session)
    if verdict.denied or not session_policies:
        return verdict
    session_verdict = document.evaluate([named_policy.policy for named_policy in session_policies], request)
    conditional = verdict.conditional or session_verdict.conditional
    if not session_verdict.allowed:
        return session_verdict._replace(
            statement=f"session policy: {session_verdict.statement}",
            denied=True,
            conditional=conditional,
            source="session policy",
        )
    return verdict._replace(conditional=conditional)


def _apply_boundary(verdict: document.Verdict, limit: document.Verdict, session: sessions.Session) -> document.Verdict:
    """Restricts `verdict` by `limit`, the decision of a permissions boundary. A boundary never adds permissions."""
    conditional = verdict.conditional or limit.conditional
    if limit.allowed:
        return verdict._replace(conditional=conditional)
    denied = limit.denied or session.kind != sessions.USER
    return limit._replace(
        statement=f"permissions boundary: {limit.statement}",
        denied=denied,
        conditional=conditional,
        source="permissions boundary",
    )


class Policies(NamedTuple):
    """All policies that apply to a session."""

    identity_policies: list[NamedPolicy]
    """Policies of the role, or of the user and its groups."""
    boundary: NamedPolicy | None
    session_policies: list[NamedPolicy]
    """Session policies, which only restrict the session."""


def collect_policies(directory: Directory, session: sessions.Session) -> Policies:
    """Returns the policies that apply to a session. Raises InvalidEntryError or MalformedPolicyError."""
    session_policies = [
        NamedPolicy("session policy", document.parse_permission_policy(text)) for text in session.policies
    ]
    session_policies += directory.resolve_attached(session.policy_arns)
    if _is_root_federation(session):
        return Policies([], None, session_policies)
    entity = find_entity(directory, session)
    if entity is None:
        raise InvalidEntryError(f"the {'role' if session.kind == sessions.ROLE else 'user'} was deleted")
    return Policies(directory.get_policies(entity), directory.get_boundary(entity), session_policies)


def list_condition_values(directory: Directory, caller: Caller, key: str, now_s: float) -> list[str]:
    """Returns all values that the session's policies list for the condition key `key`.

    Policy variables in these values are replaced.
    """
    try:
        identity_policies, boundary, session_policies = collect_policies(directory, caller.session)
    except InvalidEntryError, document.MalformedPolicyError:
        return []
    context = condition_keys.fold_keys(build_principal_context(directory, caller, now_s))
    statements = (
        statement
        for named_policy in (*identity_policies, *session_policies, *([boundary] if boundary else []))
        for statement in named_policy.policy
    )
    return [
        str(value)
        for statement in statements
        for condition in (
            statement if statement.variables is None else document.resolve_statement(statement, context)
        ).conditions
        if condition_keys.fold(condition.key) == condition_keys.fold(key)
        for value in condition.values
    ]


def _is_root_federation(session: sessions.Session) -> bool:
    """Returns whether this is a federated session that the operator created. Only session policies restrict it."""
    return session.kind == sessions.FEDERATED and not session.user


def build_principal_context(directory: Directory, caller: Caller, now_s: float) -> dict[str, tuple[str, ...]]:
    """Returns the condition keys that describe the caller and the call."""
    session = caller.session
    context = {
        f"{condition_keys.TAG}{name}": values for name, values in merge_principal_tags(directory, session).items()
    }
    context |= call_condition_keys(now_s, caller.source_ip, caller.region, by_tls=caller.is_tls)
    context["aws:PrincipalArn"] = (format_principal_arn(session),)
    context["aws:PrincipalAccount"] = context["aws:ResourceAccount"] = (ACCOUNT,)
    context["aws:PrincipalIsAWSService"] = context["aws:ViaAWSService"] = ("false",)
    context["aws:PrincipalType"] = (_TYPES.get(session.kind, session.kind),)
    context["aws:userid"] = (format_user_id(session),)
    if session.kind == sessions.USER:
        context["aws:username"] = (session.name,)
    if session.temporary:
        context["aws:TokenIssueTime"] = (format_time(session.issued_at_s),)
    if session.issuer:
        context["aws:FederatedProvider"] = (session.issuer,)
    if session.source_identity:
        context["aws:SourceIdentity"] = (session.source_identity,)
    return context


def merge_principal_tags(directory: Directory, session: sessions.Session) -> dict[str, tuple[str, ...]]:
    """Returns the tags of the role or user, overridden by those of the session.

    Tag names are case-insensitive.
    """
    entity = find_entity(directory, session) if session.kind != sessions.ROOT else None
    session_tag_names = {condition_keys.fold(name) for name in session.tags}
    tags = {} if entity is None else entity.event.tags
    return {
        **{name: (value,) for name, value in tags.items() if condition_keys.fold(name) not in session_tag_names},
        **{name: tuple(values) for name, values in session.tags.items()},
    }


def call_condition_keys(now_s: float, source_ip: str, region: str, *, by_tls: bool) -> dict[str, tuple[str, ...]]:
    """Returns the policy condition keys of every request: time, region, use of TLS and, if known, source address."""
    context: dict[str, tuple[str, ...]] = {
        "aws:CurrentTime": (format_time(now_s),),
        "aws:EpochTime": (str(int(now_s)),),
        "aws:RequestedRegion": (region or account.REGION,),
        "aws:SecureTransport": ("true" if by_tls else "false",),
    }
    if source_ip:
        context["aws:SourceIp"] = (source_ip,)
    return context


def format_time(at_s: float) -> str:
    """Formats Unix seconds as in policies: `2026-01-31T12:00:00Z`."""
    return _format_second(int(at_s))


@functools.lru_cache(maxsize=1024)
def _format_second(at_s: int) -> str:
    return f"{datetime.datetime.fromtimestamp(at_s, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"
