"""The KMS functions: `kms.serve` handles requests; the others maintain keys and the audit trail.

Everything that follows from a request is committed together: the audit entry, the changed keys and the reply.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from sixfold import Batch, BatchContext, Context, TemporaryError, function
from sixfold import clock as clocks
from sixfold.state.table import Table
from sixfold_events import cloudevents
from sixfold_events.types.iam import IamCallRecorded, RoleDefined
from sixfold_events.types.kms import (
    AliasChanged,
    AuditCheckpointed,
    AuditRecordAppended,
    AuditRecordsAppended,
    GrantChanged,
    KeyChanged,
    KeyReplied,
    KeyRequested,
    KeyUsed,
    KmsCallsRecorded,
)
from sixfold_events.types.system import ScheduleFired
from sixfold_functions.kms import aws_json, epochs, signed_requests
from sixfold_functions.kms.audit import checkpoints, entries, merkle, records
from sixfold_functions.kms.audit.entries import unpack_entries
from sixfold_functions.kms.call import Caller, Change, Outcome
from sixfold_functions.kms.engine import AuthenticatedSession, KeyEngine, check_partition, open_engine
from sixfold_functions.kms.errors import KmsApiError
from sixfold_functions.kms.operations import keys
from sixfold_functions.kms.topics import REQUEST_PARTITIONS
from sixfold_functions.root_key.root_key import RootKeyError
from sixfold_functions.root_key.vault import open_vault

# Every minute or every thousand entries, `kms.checkpoint` signs the Merkle tree of each chain that has grown, and
# records which keys were used.

TREES = "trees"
EMPTY_TREE_ROW = (-1, 0, ())


@function(
    name="kms.checkpoint",
    on=(AuditRecordAppended, AuditRecordsAppended),
    emits=(AuditCheckpointed, KeyUsed),
    batch=Batch(size=1000, window_s=60.0),
    tables=(TREES,),
    # If the topic contains an entry twice with the same id, the tree has two leaves, because readers of the topic also
    # see two entries. A record that is only delivered twice is detected by its offset, which is stored with the tree.
    delivery="at-least-once",
)
async def checkpoint(events: list[AuditRecordAppended | AuditRecordsAppended], ctx: BatchContext) -> None:
    """Adds audit entries to the Merkle trees of their chains, and signs the trees.

    If the root key is not available, the trees are not signed.
    """
    last = {event.chain: index for index, event in enumerate(events)}
    rows: dict[str, tuple[int, merkle.Frontier]] = {}
    for chain, index in last.items():
        rows[chain] = _to_tree(*await ctx[index].table(TREES).get(chain, EMPTY_TREE_ROW))
    entries = [unpack_entries(event) for event in events]
    for event, event_entries, record in zip(events, entries, ctx.records, strict=True):
        offset, tree = rows[event.chain]
        if record.offset > offset:
            for entry in event_entries:
                tree = tree.add(checkpoints.hash_leaf(entry))
            rows[event.chain] = record.offset, tree
    for chain, index in last.items():
        offset, tree = rows[chain]
        ctx[index].table(TREES).put(chain, (offset, tree.size, tree.hashes))
    for event_index, key_used in keys.find_last_uses(entries).values():
        ctx[event_index].emit(key_used)
    await _sign({chain: rows[chain][1] for chain in last}, last, ctx)


def _to_tree(offset: int, size: int, hashes: Any) -> tuple[int, merkle.Frontier]:
    return offset, merkle.Frontier(size, tuple(hashes))


async def _sign(trees: dict[str, merkle.Frontier], last: dict[str, int], ctx: BatchContext) -> None:
    vault = await ctx.resource(open_vault)
    try:
        signer = checkpoints.derive_signer(vault.root)
    except RootKeyError as error:
        ctx.log.warning(
            "cannot sign checkpoints: the root key is not available", action="kms.unsigned", reason=str(error)
        )
        return
    for chain, tree in trees.items():
        ctx[last[chain]].emit(
            AuditCheckpointed(
                chain=chain,
                size=tree.size,
                note=checkpoints.sign(signer, chain, tree),
                signed_at_ms=clocks.now_ms(ctx.clock),
            )
        )


# Protection against repeated requests. Ids are stored as long as the signatures are valid; older requests are rejected
# as expired.

SWEEP_MS = 60_000
_REQUEST_PREFIX = "request/"
_SWEPT = "swept"


class ReplayCache:
    """Remembers the ids of the handled KMS requests of one partition, so that a replayed request is rejected."""

    def __init__(self, table: Table) -> None:
        self._table = table

    async def has(self, request_id: str) -> bool:
        """Returns whether the request was already handled."""
        return await self._table.get(_row_key(request_id)) is not None

    async def add(self, request_id: str, now_ms: int, *, keep_ms: int) -> None:
        """Stores the id of a request. Once a minute, deletes ids that are older than `keep_ms`."""
        self._table.put(_row_key(request_id), now_ms)
        if now_ms - await self._table.get(_SWEPT, 0) < SWEEP_MS:
            return
        self._table.put(_SWEPT, now_ms)
        for key, handled_ms in await self._table.items():
            if key.startswith(_REQUEST_PREFIX) and handled_ms < now_ms - keep_ms:
                self._table.delete(key)


def _row_key(request_id: str) -> str:
    return _REQUEST_PREFIX + request_id


# Recent changes of keys by this handler. Decisions must take them into account before they are in the topic.

KEEP_MS = 10 * 60 * 1000
"""How long recent changes are stored. After that, they are in the topic `kms.keys`, or the worker has stopped."""
_CHANGE_PREFIX = "recent/"
_TYPES: dict[str, type[Change]] = {cls.__name__: cls for cls in (KeyChanged, AliasChanged, GrantChanged)}


class UncommittedChanges:
    """Remembers the latest change that the requests of one partition made to each KMS key, alias and grant.

    These changes may not be in the topic `kms.keys` yet, but the next requests must already see them.
    """

    def __init__(self, table: Table) -> None:
        self._table = table

    async def changes(self) -> list[Change]:
        """Returns the recent changes of keys, aliases and grants, which may not be in the topic `kms.keys` yet."""
        rows = [row for name, row in await self._table.items() if name.startswith(_CHANGE_PREFIX)]
        return [msgspec.convert(data, _TYPES[kind]) for kind, _, data in rows]

    async def add(self, changes: Sequence[Change], now_ms: int) -> None:
        """Stores `changes` to KMS's state in the table, and deletes stored changes that are older than `KEEP_MS`."""
        for name, row in await self._table.items() if changes else ():
            if name.startswith(_CHANGE_PREFIX) and row[1] < now_ms - KEEP_MS:
                self._table.delete(name)
        for change in changes:
            self._table.put(_CHANGE_PREFIX + change.entry, (type(change).__name__, now_ms, msgspec.to_builtins(change)))


STATE = "state"
"""A single table for all rows: Kafka writes the rows of one table in one batch, but needs a transaction for two."""
REPLAYED = "ReplayedRequestException"
USES_MAX = 100
"""Maximum number of events in a batch of `kms.record-uses`. Each event can contain about a hundred calls."""
USES_WINDOW_S = 0.05
"""How long to wait for a full batch. Short, so that `sixfold audit tail` shows calls immediately."""


@function(
    name="kms.serve",
    on=KeyRequested,
    emits=(AuditRecordAppended, KeyChanged, AliasChanged, GrantChanged, KeyReplied),
    reads=(KeyChanged, RoleDefined),
    concurrency=REQUEST_PARTITIONS,
    tables=(STATE,),
)
async def serve(request: KeyRequested, ctx: Context) -> None:
    """Handles a KMS request and records it in the audit trail, whether it is allowed or not."""
    engine = await ctx.resource(open_engine)
    authenticated: AuthenticatedSession | None = None
    caller: Caller | None = None
    parameters: Mapping[str, Any] = {}
    try:
        authenticated = engine.authenticate(request)
        caller = engine.verify_caller(authenticated, request)
        engine.check_time(authenticated, request)
        check_partition(request, ctx.record.key, ctx.record.partition)
        await _check_replay(request, ctx)
        parameters = aws_json.parse_parameters(request.operation, request.parameters)
        outcome = await _perform(request, parameters, caller, engine, ctx)
        sealed = signed_requests.encrypt_plaintext(request, outcome)
    except KmsApiError as rejection:
        error = (rejection.code, rejection.message)
        _audit(
            ctx,
            _build_audit_record(
                request, parameters or _parse_parameters_or_empty(request), authenticated, caller, ctx, error=error
            ),
        )
        if rejection.code != REPLAYED:
            ctx.emit(
                _build_reply(request, authenticated, ctx, error_code=rejection.code, error_message=rejection.message)
            )
        return
    _audit(ctx, _build_audit_record(request, parameters, authenticated, caller, ctx, key_arn=outcome.arn))
    ctx.emit(*outcome.changes)
    ctx.emit(
        _build_reply(
            request,
            authenticated,
            ctx,
            key_id=outcome.arn,
            ciphertext_blob=outcome.result.get("CiphertextBlob", b""),
            sealed_plaintext=sealed,
            result=aws_json.encode_result(request.operation, outcome.result)
            if signed_requests.is_mutating(request.operation)
            else b"",
        )
    )


# `check_partition` handles misplaced requests: the service must not stop because of a request in the wrong partition.
serve = dataclasses.replace(serve, handles_wrong_partition=True)


@function(name="kms.maintenance", every="7 * * * *", emits=(KeyRequested,), reads=(KeyChanged, RoleDefined))
async def run_maintenance(tick: ScheduleFired, ctx: Context) -> None:
    """Every hour, requests automatic rotations and deletions that are due.

    Also replaces the domain key after a deletion, so that the material of deleted keys becomes unreadable.
    """
    engine = await ctx.resource(open_engine)
    try:
        stale_count = await engine.rotate_domain_key()
        for number in range(1 + stale_count // epochs.REWRAPS_MAX):
            ctx.emit(_maintenance_request(f"{signed_requests.MAINTENANCE}-{tick.at_ms}-{number}", engine))
    except (KmsApiError, RootKeyError) as rejection:
        raise TemporaryError(f"key maintenance is postponed: {rejection}", delay_s=60.0) from rejection


def _maintenance_request(request_id: str, engine: KeyEngine) -> KeyRequested:
    """Creates the request for the scheduled maintenance of keys, signed as the operator. Raises KmsApiError."""
    request = KeyRequested(
        request_id=request_id,
        partition_key=signed_requests.ADMIN_PARTITION_KEY,
        operation=signed_requests.MAINTENANCE,
        access_key_id="",
        session_token="",
        signed_at_ms=0,
        signature=b"",
    )
    return engine.sign_request(request, engine.create_operator_session("kms.maintenance"))


async def _check_replay(request: KeyRequested, ctx: Context) -> None:
    """Stores the id of `request` to detect replays. Raises KmsApiError if the request was already handled."""
    replay_cache = ReplayCache(ctx.table(STATE))
    if await replay_cache.has(request.request_id):
        raise KmsApiError(REPLAYED, "the request was already handled; send a new request")
    await replay_cache.add(request.request_id, clocks.now_ms(ctx.clock), keep_ms=2 * signed_requests.FRESH_MS)


async def _perform(
    request: KeyRequested, parameters: Mapping[str, Any], caller: Caller, engine: KeyEngine, ctx: Context
) -> Outcome:
    if not signed_requests.is_mutating(request.operation):
        return await engine.perform(request, parameters, caller)
    recent = UncommittedChanges(ctx.table(STATE))
    outcome = await engine.perform(request, parameters, caller, await recent.changes())
    await recent.add(outcome.changes, clocks.now_ms(ctx.clock))
    return outcome


def _parse_parameters_or_empty(request: KeyRequested) -> Mapping[str, Any]:
    """Returns the parameters of a rejected request for its audit record; empty if they are invalid."""
    try:
        return aws_json.parse_parameters(request.operation, request.parameters)
    except KmsApiError:
        return {}


def _build_audit_record(
    request: KeyRequested,
    parameters: Mapping[str, Any],
    authenticated: AuthenticatedSession | None,
    caller: Caller | None,
    ctx: Context,
    *,
    key_arn: str = "",
    error: tuple[str, str] | None = None,
) -> dict[str, Any]:
    return records.from_request(
        request,
        parameters,
        caller,
        event_id=_event_id(ctx),
        time_ms=clocks.now_ms(ctx.clock),
        source_ip=authenticated.session.source_ip if authenticated and caller else "",
        key_arn=key_arn,
        error=error,
    )


def _build_reply(
    request: KeyRequested,
    authenticated: AuthenticatedSession | None,
    ctx: Context,
    *,
    key_id: str = "",
    ciphertext_blob: bytes = b"",
    sealed_plaintext: bytes = b"",
    result: bytes = b"",
    error_code: str = "",
    error_message: str = "",
) -> KeyReplied:
    reply = KeyReplied(
        request_id=request.request_id,
        operation=request.operation,
        replied_at_ms=clocks.now_ms(ctx.clock),
        key_id=key_id,
        ciphertext_blob=ciphertext_blob,
        sealed_plaintext=sealed_plaintext,
        result=result,
        error_code=error_code,
        error_message=error_message,
    )
    return signed_requests.sign_reply(authenticated.secret, request, reply) if authenticated else reply


@function(name="kms.record-calls", on=IamCallRecorded, emits=(AuditRecordAppended,))
async def record_calls(call: IamCallRecorded, ctx: Context) -> None:
    """Adds a call of IAM or STS to the audit trail."""
    _audit(ctx, records.from_identity_call(call, event_id=_event_id(ctx)))


@function(
    name="kms.record-uses",
    on=KmsCallsRecorded,
    emits=(AuditRecordsAppended,),
    batch=Batch(size=USES_MAX, window_s=USES_WINDOW_S),
)
async def record_uses(uses: list[KmsCallsRecorded], ctx: BatchContext) -> None:
    """Adds the KMS calls that the gateway handled to the audit trail, in the order of their partition."""
    for index, use in enumerate(uses):
        event_ctx = ctx[index]
        records = [
            {**msgspec.json.decode(text), "eventID": _event_id(event_ctx, number)}
            for number, text in enumerate(use.records)
        ]
        event_ctx.emit(entries.combine([entries.build_entry(_chain(event_ctx), record) for record in records]))


def _audit(ctx: Context, record: dict[str, Any]) -> None:
    """Adds a record to the audit trail."""
    ctx.emit(entries.build_entry(_chain(ctx), record))


def _chain(ctx: Context) -> str:
    return f"{ctx.record.topic}-{ctx.record.partition}"


def _event_id(ctx: Context, number: int = 0) -> str:
    """Returns the eventID for an audit record of the event that is being handled.

    The id is the same for each delivery of the event, so readers can detect duplicates after a crash.
    """
    record = ctx.record
    return cloudevents.deterministic_id(
        "kms.audit", cloudevents.source_key(record.topic, record.partition, record.offset), number
    )
