"""`sixfold policy explain`: shows which policy statement allows or denies a call."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer
from rich.console import Group
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from sixfold import errors
from sixfold.cli import base, output
from sixfold_functions.iam import client as identity
from sixfold_functions.kms import authorization, key_store
from sixfold_functions.kms.authorization import Call, Caller, KmsApiError, Service
from sixfold_functions.kms.crypto import asymmetric
from sixfold_functions.kms.topics import topics
from sixfold_functions.policy import condition_keys
from sixfold_functions.policy import explain as policy_explain
from sixfold_functions.policy.document import MalformedPolicyError, Principal, Request, permission
from sixfold_functions.policy.explain import Finding
from sixfold_functions.root_key.file_format import DomainKeys

# Explanation of a decision, with all statements of the caller's policies, the key policy and the grants. The decision
# itself is made by `authorization.py`.

SHUT = DomainKeys(b"", "")
"""Empty domain keys. An explanation does not decrypt key material."""
OF_NAMES = frozenset({"CreateAlias", "DeleteAlias", "UpdateAlias"})
"""Operations on aliases. They are explained for the alias if the resource is an alias, otherwise for the key."""


class Answer(NamedTuple):
    """Whether a caller may perform an action on a resource, with the reason and the policy statements."""

    allowed: bool
    because: str
    principal: str
    action: str
    resource: str
    findings: Sequence[Finding]
    missing: Sequence[str]
    """Condition keys that the policies use but the request does not have."""


def explain_call(
    directory: identity.Directory,
    ring: key_store.KeyStore,
    session: identity.Session,
    action: str,
    resource: str,
    context: Mapping[str, tuple[str, ...]],
    pairs: Mapping[str, str],
    *,
    region: str,
    now_s: float,
) -> Answer:
    """Explains why `session` may or may not do `action` on `resource`.

    `pairs` is the encryption context. `context` sets the values of policy condition keys, and overrides the values that
    a real request would have. Raises InvalidEntryError, or KmsApiError if the resource is invalid.
    """
    session = session.calling("", region, by_tls=False)
    who = identity.session_arn(session)
    service, _, operation = action.partition(":")
    of_name = operation in OF_NAMES and "alias/" in resource
    if of_name and not resource.startswith("arn:"):
        resource = key_store.arn_prefix(region) + resource
    if service != "kms" or resource == "*" or of_name:
        own = identity.explain(directory, session, action, resource, context, now_s)
        return Answer(own.allowed, own.because, who, action, resource, own.findings, own.missing)
    caller = Caller(
        arn=who,
        kind="",
        role=session.role,
        issuer="",
        subject="",
        issued_at_s=session.issued_at_s,
        secret="",
        permits=lambda action, resource, seen: identity.permits(
            directory, session, action, resource, {**seen, **context}, now_s, supposing=True
        ),
        context={**identity.principal_context(directory, session, now_s), **context},
        names=identity.arns(session),
        unique_id=session.principal_id,
    )
    parameters = {"EncryptionContext": dict(pairs), "KeyId": resource}
    call = Call(operation, parameters, ring.of(region), caller, Service(ring, SHUT, bytes, 0, asymmetric.Loader()))
    found = authorization.find(call, resource)
    seen = {**authorization.conditions(call, found), **context}
    own = identity.explain(directory, session, action, found.arn, seen, now_s)
    if found.key is None:
        return Answer(False, "there is no such key", who, action, found.arn, own.findings, own.missing)
    policy = authorization.policy_of_key(found.key)
    root = Principal("AWS", authorization.ROOT_ARN)
    names = (*(Principal("AWS", arn) for arn in caller.known_as(found.key.principal_ids)), root)
    request = Request(action, found.arn, {**seen, **caller.context}, names)
    of_key = policy_explain.findings([("key policy", policy)], request)
    grants = authorization.grants_for(call, found.key.key_id, operation)
    findings = [*own.findings, *of_key, *(Finding("grant", each.grant_id, "Allow", True) for each in grants)]
    missing = sorted({*own.missing, *policy_explain.missing([("key policy", policy)], request)})
    by_policy = authorization.by_policy(call, found, operation)
    denied = caller.permits(action, found.arn, seen).denied or any(
        each.applies and each.effect == "Deny" for each in of_key
    )
    allowed = by_policy or (bool(grants) and not denied)
    return Answer(allowed, _because(allowed, own, of_key, findings), who, action, found.arn, findings, missing)


def _because(allowed: bool, own: identity.Explained, of_key: Sequence[Finding], findings: Sequence[Finding]) -> str:
    for each in findings:
        if each.applies and each.effect == "Deny":
            return f"{each.statement} of {each.source} denies it"
    key = next((each for each in of_key if each.applies), None)
    grant = next((each for each in findings if each.source == "grant"), None)
    if allowed and own.allowed and key is not None:
        return f"{own.because}, and {key.statement} of the key policy delegates to the account's policies"
    if allowed and key is not None and grant is None:
        return f"{key.statement} of the key policy allows it"
    if allowed and grant is not None:
        return f"the grant {grant.statement} allows it"
    if own.allowed and key is None:
        return f"{own.because}, but the key policy neither allows it nor delegates to the account's policies"
    if key is not None:
        return f"{key.statement} of the key policy delegates to the account's policies, and there {own.because}"
    return "neither a policy of the caller, nor the key policy, nor a grant allows it"


app = typer.Typer(
    no_args_is_help=True,
    help="Explain decisions of policies.",
    epilog="Example:  sixfold policy explain role/reader kms:Decrypt alias/payments",
)


@app.callback()
def group() -> None:
    """Explain decisions of policies."""


@app.command()
def explain(
    ctx: typer.Context,
    principal: Annotated[str, typer.Argument(help="Caller: role/NAME, user/NAME or an ARN.")],
    action: Annotated[str, typer.Argument(help="Action, for example kms:Decrypt or sts:AssumeRole.")],
    resource: Annotated[str, typer.Argument(help="Id, ARN or alias of a key, ARN of a role, or `*`.")] = "*",
    pairs: Annotated[
        list[str] | None, typer.Option("--context", help="Entry of the encryption context, for example topic=payments.")
    ] = None,
    tag: Annotated[list[str] | None, typer.Option(help="Tag or claim of the session, for example team=risk.")] = None,
    condition: Annotated[
        list[str] | None, typer.Option(help="Condition key of the request, for example aws:SourceIp=10.0.0.1.")
    ] = None,
    session_policy: Annotated[Path | None, typer.Option(help="File with a session policy (JSON).")] = None,
    region: Annotated[str, typer.Option(help="Region of a key without an ARN.")] = key_store.REGION,
    as_json: output.JsonOption = False,
) -> None:
    """Explain why a role or user may or may not do something.

    Shows the decision, the statement that decided, and why the other statements do not apply.

    Example:  sixfold policy explain role/reader kms:Decrypt alias/payments --tag team=risk --context topic=payments
    """

    async def run() -> Answer:
        narrowing = () if session_policy is None else (_read(session_policy),)
        async with base.process(ctx) as process:
            await process.require_bus().create_topics(topics)
            ring = key_store.KeyStore()
            follower = process.follower("kms.keys", ring.apply)
            opened = await process.resources.get(identity.open_directory)
            directory = await opened.current()
            try:
                await follower.catch_up()
            finally:
                await follower.close()
            now_s = process.clock.now()
            try:
                session = identity.session_of(
                    directory, principal, now_s, tags=_pairs("--tag", tag), policies=narrowing
                )
                return explain_call(
                    directory,
                    ring,
                    session,
                    action,
                    resource,
                    {
                        condition_keys.spelled(name): (value,)
                        for name, value in _pairs("--condition", condition).items()
                    },
                    _pairs("--context", pairs),
                    region=resource.split(":")[3] if resource.startswith("arn:aws:kms:") else region,
                    now_s=now_s,
                )
            except (identity.InvalidEntryError, KmsApiError) as error:
                raise errors.UsageError(str(error)) from error

    answer = base.run(run())
    output.show(_told(answer), as_json=as_json, render=lambda: _drawn(answer))


def _read(path: Path) -> str:
    try:
        text = path.read_text()
        permission(text)
    except (OSError, UnicodeDecodeError) as error:
        raise errors.UsageError(f"cannot read the session policy {path}: {error}") from error
    except MalformedPolicyError as error:
        raise errors.UsageError(f"the session policy {path}: {error}") from error
    return text


def _pairs(option: str, given: list[str] | None) -> dict[str, str]:
    found: dict[str, str] = {}
    for pair in given or ():
        name, separator, value = pair.partition("=")
        if not separator or not name or name in found:
            raise errors.UsageError(f"{option} is {pair!r}; expected NAME=VALUE, and each name only once")
        found[name] = value
    return found


def _told(answer: Answer) -> dict[str, Any]:
    return {
        "decision": "allowed" if answer.allowed else "denied",
        "because": answer.because,
        "principal": answer.principal,
        "action": answer.action,
        "resource": answer.resource,
        "statements": [
            {
                "source": each.source,
                "statement": each.statement,
                "effect": each.effect,
                "applies": each.applies,
                "misses": list(each.misses),
            }
            for each in answer.findings
        ],
        "missing_context": list(answer.missing),
    }


def _drawn(answer: Answer) -> Group:
    drawn = Table("policy", "statement", "effect", "applies", "why not")
    for each in answer.findings:
        cells = (each.source, each.statement, each.effect, "yes" if each.applies else "no", "; ".join(each.misses))
        drawn.add_row(*map(escape, cells))
    word = Text("allowed", style="bold green") if answer.allowed else Text("denied", style="bold red")
    lines = [Text.assemble(word, f": {answer.because}."), Text(f"{answer.principal} {answer.action} {answer.resource}")]
    if answer.missing:
        lines.append(
            Text(f"Policies use these condition keys, which the request does not have: {', '.join(answer.missing)}.")
        )
    return Group(*lines, drawn)
