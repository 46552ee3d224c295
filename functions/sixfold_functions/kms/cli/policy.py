"""`sixfold iam policies`: shows which policy statement allows or denies a call, and which can never apply."""

from __future__ import annotations

import functools
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Group
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from sixfold import errors
from sixfold.cli.command import Result, command
from sixfold.clock_guard import ClockGuard
from sixfold.files import text_files
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine.clock import SystemClock
from sixfold.process import Process
from sixfold_functions.iam import client as identity
from sixfold_functions.kms.access import authorization, condition_keys
from sixfold_functions.kms.access.call import Call, Caller, OperationContext
from sixfold_functions.kms.cli.keys import parse_pairs
from sixfold_functions.kms.crypto import asymmetric
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.topics import TOPICS
from sixfold_functions.shared.policy.condition_keys import RESOURCE_TAG_FAMILIES, fold, is_never_set, to_canonical_name
from sixfold_functions.shared.policy.document import (
    MalformedPolicyError,
    Principal,
    Request,
    parse_key_policy,
    parse_permission_policy,
)
from sixfold_functions.shared.policy.explain import Finding
from sixfold_functions.shared.root_key.file_format import DomainKeys

# Explanation of a decision, with all statements of the caller's policies, the key policy and the grants. The decision
# itself is made by `authorization.py`.

EMPTY_DOMAIN_KEYS = DomainKeys(b"", "")
"""Empty domain keys. An explanation does not decrypt key material."""
ALIAS_OPERATIONS = frozenset({"CreateAlias", "DeleteAlias", "UpdateAlias"})
"""Operations on aliases. They are explained for the alias if the resource is an alias, otherwise for the key."""
_CALL_KEYS = (
    "aws:sourceip",
    "aws:securetransport",
    "aws:requesttag/",
    "aws:tagkeys",
    "codecommit:",
    "iam:",
    "kms:",
    "sixfold:",
    "sts:",
)
"""Prefixes of the condition keys that come from a call's connection or parameters."""
_DERIVED_KEYS = ("kms:encryptioncontext", "kms:requestalias", "kms:resourcealiases")
"""Prefixes of those among them that follow from the command's arguments, also if they have no value."""


def _is_unknown(key: str, *, known_keys: Collection[str], has_resource_tags: bool) -> bool:
    """Returns whether a real call may have a value for the condition key `key` that the explanation lacks."""
    name = fold(key)
    if name in map(fold, known_keys) or is_never_set(name) or name.startswith(_DERIVED_KEYS):
        return False
    if name.startswith(tuple(map(fold, RESOURCE_TAG_FAMILIES))):
        return not has_resource_tags
    return name.startswith(_CALL_KEYS)


def explain_call(
    directory: identity.Directory,
    store: key_store.KeyStore,
    session: identity.Session,
    action: str,
    resource: str,
    context: Mapping[str, tuple[str, ...]],
    pairs: Mapping[str, str],
    *,
    region: str,
    now_s: float,
) -> tuple[str, identity.Explanation]:
    """Explains why `session` may or may not do `action` on `resource`. Also returns the ARN of that resource.

    `pairs` is the encryption context. `context` sets the values of policy condition keys, and overrides the values that
    a real request would have. Raises InvalidEntryError, or AwsError if the resource is invalid.
    """
    service, _, operation = action.partition(":")
    simulated = identity.Caller.without_connection(session, region if service == "kms" else "")
    if service != "kms" or resource.endswith("*") or (operation in ALIAS_OPERATIONS and "alias/" in resource):
        if resource.startswith("alias/"):
            resource = key_store.format_arn_prefix(region) + resource
        is_unknown = functools.partial(_is_unknown, known_keys=context, has_resource_tags=service == "sts")
        return resource, identity.explain(directory, simulated, action, resource, context, now_s, is_unknown)
    caller = Caller(
        arn=identity.format_session_arn(session),
        kind="",
        role=session.role,
        issuer="",
        subject="",
        issued_at_s=session.issued_at_s,
        secret="",
        authorize=lambda action, resource, request_context: identity.simulate(
            simulated, action, resource, {**request_context, **context}, directory=directory, now_s=now_s
        ),
        get_conditions=lambda: {**identity.build_principal_context(directory, simulated, now_s), **context},
        names=identity.list_arns(session),
        unique_id=session.principal_id,
    )
    parameters = {"EncryptionContext": dict(pairs), "KeyId": resource}
    call = Call(
        "ReEncrypt" if operation.startswith("ReEncrypt") else operation,
        parameters,
        store.get_region(region),
        caller,
        OperationContext(
            store, EMPTY_DOMAIN_KEYS, bytes, 0, asymmetric.PrivateKeyCache(), ClockGuard(None, SystemClock())
        ),
    )
    lookup = authorization.find(call, resource)
    if call.operation not in authorization.ALIAS_OPERATIONS:  # the real call has the key's id
        lookup = lookup._replace(alias="")
    request_context = {**condition_keys.build_conditions(call, lookup), **context}
    is_unknown = functools.partial(_is_unknown, known_keys=request_context, has_resource_tags=True)
    own = identity.explain(directory, simulated, action, lookup.arn, request_context, now_s, is_unknown)
    if lookup.key is None:
        return lookup.arn, own._replace(allowed=False, reason="there is no such key")

    principals = [Principal("AWS", arn) for arn in caller.get_matching_arns(lookup.key.principal_ids)]
    request = Request(action, lookup.arn, {**request_context, **caller.get_conditions()}, principals)
    named_policy = ("key policy", authorization.get_key_policy(lookup.key))
    verdict = authorization.evaluate_policies(call, lookup, action, request_context)
    by_policy = identity.add_resource_policy(own, named_policy, request, is_unknown, allowed=verdict.allowed)
    grants = authorization.find_grants(call, lookup.key.key_id, operation)
    findings = (*by_policy.findings, *(Finding("grant", grant.grant_id, "Allow", True) for grant in grants))
    is_final = verdict.explicit if operation == "RetireGrant" else verdict.denied
    if grants and not verdict.allowed and not is_final:
        by_policy = by_policy._replace(allowed=True, reason=f"the grant {grants[0].grant_id} allows it")
    return lookup.arn, by_policy._replace(findings=findings)


app = typer.Typer(
    no_args_is_help=True,
    help="Explain and check policies.",
    epilog="Example:  sixfold iam policies explain role/reader kms:Decrypt alias/payments",
)


@app.callback()
def group() -> None:
    """Explain and check policies."""


@command(app)
async def explain(
    process: Process,
    principal: Annotated[str, typer.Argument(help="Caller: role/NAME, user/NAME or an ARN.")],
    action: Annotated[str, typer.Argument(help="Action, for example kms:Decrypt or sts:AssumeRole.")],
    resource: Annotated[str, typer.Argument(help="ARN of the resource, id or alias of a key, or `*`.")] = "*",
    context: Annotated[
        list[str] | None, typer.Option("--context", help="Entry of the encryption context, for example topic=payments.")
    ] = None,
    tag: Annotated[list[str] | None, typer.Option(help="Tag or claim of the session, for example team=risk.")] = None,
    condition: Annotated[
        list[str] | None,
        typer.Option(help="Condition key of the request, for example aws:SourceIp=10.0.0.1. `KEY=` means no value."),
    ] = None,
    session_policy: Annotated[Path | None, typer.Option(help="File with a session policy (JSON).")] = None,
    region: Annotated[str, typer.Option(help="Region of a key without an ARN.")] = key_store.REGION,
) -> Result:
    """Explain why a role or user may or may not do something.

    Shows the decision, the statement that decided, and why the other statements do not apply. If the decision depends
    on a condition key that you did not give, it is `undecided`, and the exit code is 1.

    Example:  sixfold iam policies explain role/reader kms:Decrypt alias/payments --tag team=risk --context topic=payments
    """
    session_policies = () if session_policy is None else (_read_policy(session_policy),)
    await process.require_bus().create_topics(TOPICS)
    directory = await identity.read_directory(process)
    store = await process.view("kms.keys", key_store.KeyStore)
    now_s = process.clock.now()
    try:
        session = identity.build_session(
            directory, principal, now_s, tags=parse_pairs("--tag", tag), policies=session_policies
        )
        region = resource.split(":")[3] if resource.startswith("arn:aws:kms:") else region
        action, resource = identity.resolve_call(directory, action, resource, region)
        resource, explanation = explain_call(
            directory,
            store,
            session,
            action,
            resource,
            {
                to_canonical_name(name): (value,) if value else ()
                for name, value in parse_pairs("--condition", condition).items()
            },
            parse_pairs("--context", context),
            region=region,
            now_s=now_s,
        )
    except (identity.InvalidEntryError, AwsError) as error:
        raise errors.UsageError(str(error)) from error
    call = {"principal": identity.format_session_arn(session), "action": action, "resource": resource}
    view = _render(explanation, " ".join(call.values()))
    return Result(_to_json(explanation, call), view, exit_code=1 if explanation.depends_on else 0)


@command(app)
async def check(process: Process) -> Result:
    """Find statements, and parts of Deny statements, that can never apply, such as a misspelled action.

    Reads the permission policies of all users, groups and roles, your managed policies, and the key policies. The exit
    code is 1 if it finds any.

    Example:  sixfold iam policies check
    """
    await process.require_bus().create_topics(TOPICS)
    policies = identity.iter_policies(await identity.read_directory(process))
    checked = [(label, identity.check_policy(policy)) for label, policy in policies]
    for key in await identity.read_kms_keys(process):
        problems = identity.check_policy(parse_key_policy(key.policy), key_store.format_key_arn(key))
        checked.append((f"key {key.key_id}", problems))
    rows = [{"policy": label, "problem": problem} for label, problems in checked for problem in problems]
    lines = [Text(f"{row['policy']}: {row['problem']}") for row in rows]
    return Result(
        rows,
        Group(*lines) if rows else "Nothing that can never apply was found.",
        exit_code=1 if rows else 0,
    )


def _read_policy(path: Path) -> str:
    try:
        text = text_files.read(path)
        parse_permission_policy(text)
    except OSError as error:
        raise errors.UsageError(f"cannot read the session policy {path}: {error}") from error
    except MalformedPolicyError as error:
        raise errors.UsageError(f"the session policy {path}: {error}") from error
    return text


def _format_decision(explanation: identity.Explanation) -> tuple[str, str]:
    """Returns the decision and its reason."""
    if keys := explanation.depends_on:
        return "undecided", f"it depends on {', '.join(keys)}; add --condition KEY=VALUE, or KEY= for no value"
    return "allowed" if explanation.allowed else "denied", explanation.reason


def _to_json(explanation: identity.Explanation, call: Mapping[str, str]) -> dict[str, Any]:
    decision, reason = _format_decision(explanation)
    return {
        "decision": decision,
        "because": reason,
        "depends_on": explanation.depends_on,
        **call,
        "statements": [
            {
                "source": finding.source,
                "statement": finding.statement,
                "effect": finding.effect,
                "applies": finding.applies,
                "misses": list(finding.misses),
                "depends_on": list(finding.depends_on),
            }
            for finding in explanation.findings
        ],
        "missing_context": list(explanation.missing),
    }


def _render(explanation: identity.Explanation, call: str) -> Group:
    table = Table("policy", "statement", "effect", "applies", "why not")
    for finding in explanation.findings:
        if finding.depends_on:
            applies = "maybe"
        elif finding.applies:
            applies = "yes"
        else:
            applies = "no"
        cells = (
            finding.source,
            finding.statement,
            finding.effect,
            applies,
            "; ".join(finding.misses),
        )
        table.add_row(*map(escape, cells))
    decision, reason = _format_decision(explanation)
    color = {"allowed": "green", "denied": "red", "undecided": "yellow"}[decision]
    lines = [
        Text.assemble((decision, f"bold {color}"), f": {reason}."),
        Text(call),
    ]
    if explanation.missing:
        lines.append(
            Text(
                f"Policies use these condition keys, which the request does not have: {', '.join(explanation.missing)}."
            )
        )
    return Group(*lines, table)
