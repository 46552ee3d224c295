"""The steps of the function `kms.serve`: the replay check, the operation, the audit record and the reply."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import msgspec

from sixfold import Context
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine import clock as clocks
from sixfold_events.types.kms import KeyReplied, KeyRequested
from sixfold_functions.kms.access.call import Caller, Outcome
from sixfold_functions.kms.audit import chains, cloudtrail
from sixfold_functions.kms.audit.cloudtrail import TEXT_CHARS_MAX
from sixfold_functions.kms.serve import aws_json, signed_requests, uncommitted_changes
from sixfold_functions.kms.serve.engine import AuthenticatedSession, KeyEngine
from sixfold_functions.kms.serve.uncommitted_changes import STATE

REPLAYED = "ReplayedRequestException"
REQUEST_TTL_S = 2 * signed_requests.FRESH_MS / 1000 + 60
"""How long the id of a request is stored: while its signature can be valid, and one more minute."""


class StoredResult(msgspec.Struct, frozen=True):
    """The result of a change, for the retries of its request. It has nothing that the reply does not have."""

    result: bytes
    arn: str


async def check_replay(request: KeyRequested, ctx: Context) -> None:
    """Stores the id of `request` to detect replays. Raises AwsError if the request was already handled."""
    handled = ctx.table(STATE, int)
    row_key = f"request/{request.request_id}"
    if await handled.get(row_key) is not None:
        raise AwsError(REPLAYED, "the request was already handled; send a new request")
    handled.put(row_key, clocks.now_ms(ctx.clock), ttl_s=REQUEST_TTL_S)


async def perform(
    request: KeyRequested, parameters: Mapping[str, Any], caller: Caller, engine: KeyEngine, ctx: Context
) -> Outcome:
    """Performs the operation of `request`. A change also sees the changes that are not committed yet.

    A retry of a change gets the result of the attempt that succeeded.
    """
    if not signed_requests.is_mutating(request.operation):
        return await engine.perform(request, parameters, caller)
    results = ctx.table(STATE, StoredResult)
    row_key = _build_result_key(request, caller)
    if request.idempotency_key and (stored := await results.get(row_key)):
        return Outcome(aws_json.parse_result(request.operation, stored.result), stored.arn)
    await engine.catch_up(0.0)
    recent = await uncommitted_changes.list_changes(ctx, engine.key_store)
    outcome = await engine.perform(request, parameters, caller, recent)
    uncommitted_changes.add(outcome.changes, recent, ctx)
    if request.idempotency_key:
        result = aws_json.encode_result(request.operation, outcome.result)
        results.put(row_key, StoredResult(result, outcome.arn), ttl_s=REQUEST_TTL_S)
    return outcome


def _build_result_key(request: KeyRequested, caller: Caller) -> str:
    """The key includes the caller, because readers of the topic see the idempotency keys of others."""
    parts = (request.idempotency_key, caller.arn, request.operation, request.region, request.parameters)
    return f"result/{hashlib.sha256(ascii(parts).encode()).hexdigest()}"


def parse_parameters_or_empty(request: KeyRequested) -> Mapping[str, Any]:
    """Returns the parameters of a rejected request for its audit record; empty if they are invalid."""
    try:
        return aws_json.parse_parameters(request.operation, request.parameters)
    except AwsError:
        return {}


def build_audit_record(
    request: KeyRequested,
    parameters: Mapping[str, Any],
    authenticated: AuthenticatedSession | None,
    caller: Caller | None,
    ctx: Context,
    *,
    key_arn: str = "",
    error: tuple[str, str] | None = None,
) -> dict[str, Any]:
    """Builds the audit record of a request. `error` has the code and the message of a rejection.

    `caller` is None if the session is invalid.
    """
    origin = cloudtrail.Origin(
        event_id=chains.derive_event_id(ctx),
        request_id=request.request_id[:TEXT_CHARS_MAX],
        time_ms=clocks.now_ms(ctx.clock),
        region=request.region[:TEXT_CHARS_MAX],
        source_ip=authenticated.caller.source_ip if authenticated and caller else "",
    )
    record = cloudtrail.from_call(request.operation, parameters, caller, origin, key_arn=key_arn, error=error)
    if caller is None:
        record["userIdentity"] = {"type": "Unknown", "accessKeyId": request.access_key_id[:TEXT_CHARS_MAX]}
    return record


def build_reply(
    request: KeyRequested, authenticated: AuthenticatedSession | None, ctx: Context, **fields: Any
) -> KeyReplied:
    """Builds the reply to a request with the given `fields`, and signs it if the caller was authenticated."""
    now_ms = clocks.now_ms(ctx.clock)
    reply = KeyReplied(request_id=request.request_id, operation=request.operation, replied_at_ms=now_ms, **fields)
    return signed_requests.sign_reply(authenticated.secret, request, reply) if authenticated else reply
