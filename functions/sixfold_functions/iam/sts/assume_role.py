"""Decides who may assume a role or open a session (STS operations). Does no I/O.

If the trust policy names the caller itself, that is sufficient. If it names the account's root, the caller's own
policies must also allow the call. A deny in either policy wins. Source: AWS STS API reference; AWS IAM User Guide,
"Pass session tags in AWS STS", "Roles terms and concepts" (role chaining).
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from sixfold.gateway import permissions
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.iam import authorization
from sixfold_functions.iam.authorization import call_condition_keys
from sixfold_functions.iam.directory import ACCOUNT, ROOT_ARN, SESSION_S_DEFAULT, Directory, Role, format_role_arn
from sixfold_functions.iam.tokens import oidc, sessions
from sixfold_functions.shared.policy import condition_keys, document, trust_policy
from sixfold_functions.shared.policy.document import Principal, Verdict

# Session policies (parameters `Policy` and `PolicyArns`).
# Source: AWS STS API reference, AssumeRole: at most 2,048 characters of text and ARNs together, and at most ten managed
# policies.

CHARS_MAX = 2048
ARNS_MAX = 10


class SessionPolicies(NamedTuple):
    """Policies that further restrict a role session: JSON documents, and ARNs of managed policies."""

    policies: tuple[str, ...] = ()
    arns: tuple[str, ...] = ()


def parse_session_policies(parameters: Mapping[str, Any]) -> SessionPolicies:
    """Reads the session policies from the parameters `Policy` and `PolicyArns`. Checks only their size.

    Raises AwsError (ValidationError, PackedPolicyTooLarge).
    """
    text = parameters.get("Policy")
    arns = tuple(descriptor.get("arn", "") for descriptor in parameters.get("PolicyArns", ()))
    if text is not None and len(text) > CHARS_MAX:
        raise AwsError(
            "ValidationError",
            f"1 validation error detected: Value '{text}' at 'policy' failed to satisfy constraint: Member must have "
            f"length less than or equal to {CHARS_MAX}",
        )
    if len(arns) > ARNS_MAX:
        raise AwsError(
            "ValidationError",
            f"The limit of ARNs for the PolicyArns parameter was exceeded. {ARNS_MAX} ARNs can be requested at most in an "
            "API request.",
        )
    size = len(text or "") + sum(map(len, arns))
    if size > CHARS_MAX:
        raise AwsError(
            "PackedPolicyTooLarge", f"The session policies have {size} characters, expected at most {CHARS_MAX}"
        )
    return SessionPolicies(() if text is None else (text,), arns)


def check_session_policies(directory: Directory, session_policies: SessionPolicies) -> None:
    """Raises AwsError if a session policy is malformed or does not exist."""
    for text in session_policies.policies:
        try:
            document.parse_permission_policy(text)
        except document.MalformedPolicyError as error:
            raise AwsError("MalformedPolicyDocument", str(error)) from error
    for arn in session_policies.arns:
        if directory.find_managed_policy(arn) is None:
            raise AwsError(
                "ValidationError", f"The policy {arn[:128]} does not exist; expected a managed policy of the account"
            )


# AssumeRoleWithWebIdentity.

ROLE_ARN_PREFIX = f"arn:aws:iam::{ACCOUNT}:role/"
_OTHER_ACCOUNT = re.compile(rf"arn:aws:iam::(?!{ACCOUNT})\d{{12}}:role/.+", re.ASCII)


class WebIdentityRequest(NamedTuple):
    """An AssumeRoleWithWebIdentity call with validated parameters."""

    role_arn: str
    role_name: str
    session_name: str
    web_identity_token: str
    duration_s: int
    session_policies: SessionPolicies
    source_ip: str
    by_tls: bool


class AssumedRole(NamedTuple):
    """Result of a successful AssumeRoleWithWebIdentity call: the new session, the token's identity and the role."""

    session: sessions.Session
    identity: oidc.Identity
    role: Role


def parse_role_name(arn: str) -> str:
    """Returns the name in a role's ARN. Raises AwsError (ValidationError)."""
    name = arn.removeprefix(ROLE_ARN_PREFIX).rpartition("/")[2]
    if not arn.startswith(ROLE_ARN_PREFIX) or not name:
        raise AwsError("ValidationError", f"{arn[:128]} is invalid; expected {format_role_arn('NAME')}")
    return name


def parse_web_identity_call(parameters: Mapping[str, Any], source_ip: str, *, by_tls: bool) -> WebIdentityRequest:
    """Reads and validates the parameters of an AssumeRoleWithWebIdentity call. Raises AwsError."""
    arn = parameters["RoleArn"]
    return WebIdentityRequest(
        arn,
        parse_role_name(arn),
        parameters["RoleSessionName"],
        parameters["WebIdentityToken"],
        parameters.get("DurationSeconds", SESSION_S_DEFAULT),
        parse_session_policies(parameters),
        source_ip,
        by_tls,
    )


def assume_with_web_identity(
    directory: Directory, issuers: Mapping[str, oidc.Issuer], call: WebIdentityRequest, access_key_id: str, now_s: float
) -> AssumedRole:
    """Returns the session that an AssumeRoleWithWebIdentity call opens, with its identity and role.

    Raises AwsError with AWS's codes. The public keys of the `issuers` must already be fetched. The token is verified
    before the role is looked up, so that only callers with a valid token can find out which roles exist.
    """
    identity = oidc.verify(call.web_identity_token, issuers, now_s)
    role = directory.roles.get(call.role_name)
    if role is None or role.arn != call.role_arn or not is_trusted(role, identity, call, now_s):
        raise AwsError("AccessDenied", f"Not authorized to perform {trust_policy.WEB_IDENTITY}")
    check_session_policies(directory, call.session_policies)
    _check_duration(role, call.duration_s)
    session = sessions.Session(
        access_key_id=access_key_id,
        kind=sessions.ROLE,
        role=role.name,
        name=call.session_name,
        issuer=identity.issuer,
        subject=identity.subject,
        audience=identity.audience,
        tags=identity.claims,
        principal_id=role.unique_id,
        path=role.event.path,
        policies=call.session_policies.policies,
        policy_arns=call.session_policies.arns,
        issued_at_s=int(now_s),
        expires_at_s=int(now_s) + call.duration_s,
    )
    return AssumedRole(session, identity, role)


def _check_duration(role: Role, duration_s: int) -> None:
    if duration_s > role.session_s_max:
        raise AwsError(
            "ValidationError", "The requested DurationSeconds exceeds the MaxSessionDuration set for this role."
        )


def is_trusted(role: Role, identity: oidc.Identity, call: WebIdentityRequest, now_s: float) -> bool:
    """Returns whether the role's trust policy accepts the web identity."""
    prefix = trust_policy.to_issuer_key(identity.issuer)
    context = {f"{prefix}:{claim}": values for claim, values in identity.claims.items()}
    context[f"{prefix}:aud"] = (identity.audience,)
    context |= call_condition_keys(now_s, call.source_ip, region="", by_tls=call.by_tls)
    context |= condition_keys.from_identity_tags(role.event.tags)
    context["sts:RoleSessionName"] = (call.session_name,)
    context["sts:DurationSeconds"] = (str(call.duration_s),)
    request = document.Request(
        trust_policy.WEB_IDENTITY, role.arn, context, principals=(document.Principal("Federated", identity.issuer),)
    )
    return document.evaluate([role.trust], request).allowed


CHAINED_S_MAX = 3600
"""Maximum duration of a session that is opened by another role's session."""
TAGS_MAX = 50
ROOT_TOKEN_S_MAX = 3600
"""Maximum duration of a session that the account's root opens with GetSessionToken or GetFederationToken. A user's
session may last 36 hours, as in AWS."""
TOKEN_S_DEFAULT = 43_200


class AssumeRoleRequest(NamedTuple):
    """An AssumeRole call with validated parameters."""

    role_arn: str
    session_name: str
    duration_s: int = SESSION_S_DEFAULT
    external_id: str = ""
    tags: Mapping[str, str] = {}
    transitive: tuple[str, ...] = ()
    source_identity: str = ""
    session_policies: SessionPolicies = SessionPolicies()


class AssumeRoleCaller(NamedTuple):
    """The caller of AssumeRole.

    `principals` are the names by which a trust policy can refer to the caller. `authorize` is a function that evaluates
    the caller's own policies.
    """

    arn: str
    principals: tuple[Principal, ...]
    authorize: Callable[[str, str, Mapping[str, tuple[str, ...]]], Verdict]
    context: Mapping[str, tuple[str, ...]]
    session: sessions.Session | None = None


def parse_tags(parameters: Mapping[str, Any]) -> dict[str, str]:
    """Returns the parameter `Tags` as a dict. Raises AwsError for too many tags or duplicate names."""
    pairs: Sequence[Mapping[str, str]] = parameters.get("Tags", ())
    tags = {pair["Key"]: pair["Value"] for pair in pairs}
    if len(pairs) > TAGS_MAX:
        raise AwsError("ValidationError", f"Tags has {len(pairs)} members, expected at most {TAGS_MAX}")
    if len({condition_keys.fold(pair["Key"]) for pair in pairs}) < len(pairs):
        raise AwsError(
            "InvalidParameterValue", "Duplicate tag keys found. Please note that Tag keys are case insensitive."
        )
    return tags


def parse_request(parameters: Mapping[str, Any]) -> AssumeRoleRequest:
    """Reads and validates the parameters of an AssumeRole call. Raises AwsError."""
    tags = parse_tags(parameters)
    transitive = tuple(parameters.get("TransitiveTagKeys", ()))
    names_by_folded = {condition_keys.fold(name): name for name in tags}
    if any(condition_keys.fold(name) not in names_by_folded for name in transitive):
        raise AwsError(
            "InvalidParameterValue", "The specified transitive tag key must be included in the requested tags."
        )
    transitive = tuple(names_by_folded[condition_keys.fold(name)] for name in transitive)
    return AssumeRoleRequest(
        parameters["RoleArn"],
        parameters["RoleSessionName"],
        parameters.get("DurationSeconds", SESSION_S_DEFAULT),
        parameters.get("ExternalId", ""),
        tags,
        transitive,
        parameters.get("SourceIdentity", ""),
        parse_session_policies(parameters),
    )


def build_session_caller(directory: Directory, caller: authorization.Caller, now_s: float) -> AssumeRoleCaller:
    """Describes a user, a role or the operator as the caller of AssumeRole."""
    session = caller.session
    return AssumeRoleCaller(
        authorization.format_session_arn(session),
        tuple(Principal("AWS", arn) for arn in authorization.list_arns(session)),
        functools.partial(authorization.authorize, caller, directory=directory, now_s=now_s),
        authorization.build_principal_context(directory, caller, now_s),
        session,
    )


def build_service_caller(
    name: str, now_s: float, *, by_tls: bool, source_arn: str = "", ref: str = ""
) -> AssumeRoleCaller:
    """Describes a service as the caller of AssumeRole, for example `ec2.amazonaws.com`.

    `source_arn` is the ARN of the instance or pipeline for which the service acts. `ref` is the branch, tag or pull
    request for which a pipeline runs. As at AWS, a service has no source address.
    """
    source = {"aws:SourceArn": (source_arn,), "aws:SourceAccount": (ACCOUNT,)} if source_arn else {}
    return AssumeRoleCaller(
        name,
        (Principal("Service", name),),
        lambda action, resource, context: Verdict(False, "a service has no policies of its own"),
        {
            **authorization.call_condition_keys(now_s, source_ip="", region="", by_tls=by_tls),
            **source,
            **({"codecommit:References": (ref,)} if ref else {}),
        },
    )


def assume(
    directory: Directory, caller: AssumeRoleCaller, call: AssumeRoleRequest, access_key_id: str, now_s: float
) -> sessions.Session:
    """Returns the session that an AssumeRole call opens at `now_s`. Raises AwsError with AWS's codes."""
    if _OTHER_ACCOUNT.match(call.role_arn):
        raise access_denied_error(caller, trust_policy.ASSUME, call.role_arn)
    role = directory.roles.get(parse_role_name(call.role_arn))
    federated = caller.session is not None and caller.session.kind == sessions.FEDERATED
    if federated or role is None or role.arn != call.role_arn or not _is_allowed(role, caller, call):
        raise access_denied_error(caller, trust_policy.ASSUME, call.role_arn)
    permissions.report_allowed(trust_policy.ASSUME, role.arn)  # the trust policy alone can allow it
    chained = caller.session is not None and caller.session.kind == sessions.ROLE
    _check_duration(role, call.duration_s)
    if chained and call.duration_s > CHAINED_S_MAX:
        raise AwsError(
            "ValidationError",
            "The requested DurationSeconds exceeds the 1 hour session limit for roles assumed by role chaining",
        )
    check_session_policies(directory, call.session_policies)
    inherited = get_inherited_tags(caller.session)
    return sessions.Session(
        access_key_id=access_key_id,
        kind=sessions.ROLE,
        role=role.name,
        name=call.session_name,
        tags={**inherited, **{name: (value,) for name, value in call.tags.items()}},
        transitive=(*inherited, *call.transitive),
        principal_id=role.unique_id,
        path=role.event.path,
        policies=call.session_policies.policies,
        policy_arns=call.session_policies.arns,
        source_identity=_resolve_source_identity(caller.session, call),
        issued_at_s=int(now_s),
        expires_at_s=int(now_s) + call.duration_s,
    )


def get_inherited_tags(session: sessions.Session | None) -> dict[str, tuple[str, ...]]:
    """Returns the tags that a session passes on to the sessions that it opens."""
    if session is None or session.kind != sessions.ROLE:
        return {}
    return {name: tuple(session.tags[name]) for name in session.transitive if name in session.tags}


def _resolve_source_identity(session: sessions.Session | None, call: AssumeRoleRequest) -> str:
    """Returns the source identity of the new session.

    It cannot be changed within a chain of roles; raises AwsError if the call tries to.
    """
    current = session.source_identity if session is not None else ""
    if current and call.source_identity not in ("", current):
        raise AwsError("ValidationError", "SourceIdentity cannot be changed once it is set on a session")
    return call.source_identity or current


def _is_allowed(role: Role, caller: AssumeRoleCaller, call: AssumeRoleRequest) -> bool:
    inherited = {condition_keys.fold(name): name for name in get_inherited_tags(caller.session)}
    for name in call.tags:
        if condition_keys.fold(name) in inherited:
            raise AwsError(
                "InvalidParameterValue",
                "One of the specified transitive tag keys can't be set because it conflicts with a transitive tag key "
                "from the calling session.",
            )
    actions = [trust_policy.ASSUME]
    # Inherited tags need the same permission as tags in the call.
    if call.tags or inherited:
        actions.append(trust_policy.TAG)
    if _resolve_source_identity(caller.session, call):
        actions.append(trust_policy.SOURCE_IDENTITY)
    context = _build_context(role, call)
    for action in actions:
        if not is_permitted(role, caller, action, context):
            if action is trust_policy.ASSUME:
                return False
            raise access_denied_error(caller, action, role.arn)
    return True


def is_permitted(role: Role, caller: AssumeRoleCaller, action: str, context: Mapping[str, tuple[str, ...]]) -> bool:
    """Returns whether the trust policy and the caller's own policies together allow `action` on the role."""
    identity_verdict = caller.authorize(action, role.arn, context)
    if identity_verdict.denied:
        return False
    full_context = {**context, **caller.context}
    principals = caller.principals
    if caller.session is not None:
        arns = [principal.name for principal in principals]
        trusted_arns = document.select_caller_arns(arns, caller.session.principal_id, role.event.trusted_ids)
        principals = tuple(Principal("AWS", arn) for arn in trusted_arns)
    direct = document.evaluate([role.trust], document.Request(action, role.arn, full_context, principals))
    if direct.denied or caller.session is None:
        return direct.allowed
    with_account = (*principals, Principal("AWS", ROOT_ARN))
    account = document.evaluate([role.trust], document.Request(action, role.arn, full_context, with_account))
    return not account.denied and (direct.allowed or (account.allowed and identity_verdict.allowed))


def _build_context(role: Role, call: AssumeRoleRequest) -> dict[str, tuple[str, ...]]:
    context = condition_keys.from_request_tags(call.tags)
    context |= condition_keys.from_identity_tags(role.event.tags)
    context["sts:RoleSessionName"] = (call.session_name,)
    context["sts:DurationSeconds"] = (str(call.duration_s),)
    if call.transitive:
        context["sts:TransitiveTagKeys"] = call.transitive
    if call.external_id:
        context["sts:ExternalId"] = (call.external_id,)
    if call.source_identity:
        context["sts:SourceIdentity"] = (call.source_identity,)
    return context


def compute_credential_duration_s(session: sessions.Session, operation: str, requested_s: int | None) -> int:
    """Returns the duration of a session that GetSessionToken or GetFederationToken opens.

    Raises AwsError if `requested_s` is too long, or if a caller other than the operator uses session credentials.
    """
    if session.kind in (sessions.ROLE, sessions.FEDERATED) or (session.kind == sessions.USER and session.temporary):
        raise AwsError("AccessDenied", f"Cannot call {operation} with session credentials")
    duration_s_max = ROOT_TOKEN_S_MAX if session.kind == sessions.ROOT else TOKEN_S_DEFAULT * 3
    duration_s = min(TOKEN_S_DEFAULT, duration_s_max) if requested_s is None else requested_s
    if duration_s > duration_s_max:
        raise AwsError(
            "ValidationError", f"DurationSeconds is {duration_s}, expected at most {duration_s_max} for this caller"
        )
    return duration_s


def open_token_session(
    session: sessions.Session, duration_s: int | None, access_key_id: str, now_s: float
) -> sessions.Session:
    """Returns the session that GetSessionToken opens. Raises AwsError."""
    session_s = compute_credential_duration_s(session, "GetSessionToken", duration_s)
    return sessions.Session(
        access_key_id=access_key_id,
        kind=session.kind,
        role="",
        name=session.name,
        principal_id=session.principal_id,
        path=session.path,
        issued_at_s=int(now_s),
        expires_at_s=int(now_s) + session_s,
    )


def access_denied_error(caller: AssumeRoleCaller, action: str, resource: str) -> AwsError:
    """Creates the error for a call that is not allowed."""
    return AwsError(
        "AccessDenied", f"User: {caller.arn} is not authorized to perform: {action} on resource: {resource}"
    )


# GetFederationToken: a user or the operator opens a session for someone who has no user of their own.
# The new session may do what both its session policies and the user's own policies allow. Without session policies it
# may do nothing, whatever key policies say. Policies can refer to it by its own ARN and by the user's ARN, so that a
# user cannot bypass a Deny with a federated session. Such a session cannot open other sessions.
# Source: AWS STS API reference, "GetFederationToken"; AWS IAM User Guide, "Compare AWS STS credentials".

FEDERATE = "sts:GetFederationToken"


def federate(
    directory: Directory, creator: authorization.Caller, parameters: Mapping[str, Any], access_key_id: str, now_s: float
) -> sessions.Session:
    """Returns the session that a GetFederationToken call opens at `now_s`. Raises AwsError with AWS's codes."""
    session = creator.session
    duration_s = compute_credential_duration_s(session, "GetFederationToken", parameters.get("DurationSeconds"))
    session_policies = parse_session_policies(parameters)
    tags = parse_tags(parameters)
    caller = build_session_caller(directory, creator, now_s)
    resource = f"arn:aws:sts::{ACCOUNT}:federated-user/{parameters['Name']}"
    context = condition_keys.from_request_tags(tags)
    context["sts:DurationSeconds"] = (str(duration_s),)
    for action in (FEDERATE, trust_policy.TAG) if tags else (FEDERATE,):
        if not caller.authorize(action, resource, context).allowed:
            raise access_denied_error(caller, action, resource)
    check_session_policies(directory, session_policies)
    return sessions.Session(
        access_key_id=access_key_id,
        kind=sessions.FEDERATED,
        role="",
        name=parameters["Name"],
        user=session.name if session.kind == sessions.USER else "",
        tags={name: (value,) for name, value in tags.items()},
        principal_id=session.principal_id,
        path=session.path,
        policies=session_policies.policies,
        policy_arns=session_policies.arns,
        issued_at_s=int(now_s),
        expires_at_s=int(now_s) + duration_s,
    )
