"""The functions and services of KMS: `kms.serve` handles requests; the others maintain keys and the audit trail.

Everything that follows from a request is committed together: the audit entry, the changed keys and the reply.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Mapping
from typing import Any

import msgspec

from sixfold import Batch, BatchContext, Context, TableSpec, TemporaryError, function, service
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_events.types.iam import IamCallRecorded, RoleDefined, RoleUsed
from sixfold_events.types.kms import (
    AliasChanged,
    AuditArchiveChanged,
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
from sixfold_functions.kms.access.call import Caller
from sixfold_functions.kms.audit import archiver, chains, checkpoints, cloudtrail, entries, role_uses, trees
from sixfold_functions.kms.keys import domain_key_rotation
from sixfold_functions.kms.operations import last_usage
from sixfold_functions.kms.serve import aws_json, serving, signed_requests, uncommitted_changes
from sixfold_functions.kms.serve.engine import AuthenticatedSession, check_partition, open_engine
from sixfold_functions.kms.topics import REQUEST_PARTITIONS
from sixfold_functions.shared.root_key.root_key import RootKeyError
from sixfold_functions.shared.root_key.vault import open_vault

USES_MAX = 100
"""Maximum number of events in a batch of `kms.record-uses`. Each event can contain about a hundred calls."""
USES_WINDOW_S = 0.05
"""How long to wait for a full batch. Short, so that `sixfold audit tail` shows calls immediately."""
SEGMENTS_MAX = 200
"""Maximum number of segments that `kms.archive` writes in a minute: two million calls."""


@function(
    name="kms.serve",
    on=KeyRequested,
    emits=(AuditRecordAppended, KeyChanged, AliasChanged, GrantChanged, KeyReplied),
    reads=(KeyChanged, RoleDefined),
    concurrency=REQUEST_PARTITIONS,
    tables=TableSpec(uncommitted_changes.STATE, shared=True),
)
async def serve(request: KeyRequested, ctx: Context) -> None:
    """Handles a KMS request and records it in the audit trail, whether it is allowed or not."""
    engine = await ctx.process.resources.get(open_engine)
    authenticated: AuthenticatedSession | None = None
    caller: Caller | None = None
    parameters: Mapping[str, Any] = {}
    try:
        authenticated = engine.authenticate(request)
        caller = engine.verify_caller(authenticated, request)
        engine.check_time(authenticated, request)
        check_partition(request, ctx.record.key, ctx.record.partition)
        await serving.check_replay(request, ctx)
        parameters = aws_json.parse_parameters(request.operation, request.parameters)
        outcome = await serving.perform(request, parameters, caller, engine, ctx)
        sealed = signed_requests.encrypt_plaintext(request, outcome)
    except AwsError as rejection:
        error = (rejection.code, rejection.message)
        parameters = parameters or serving.parse_parameters_or_empty(request)
        chains.append(ctx, serving.build_audit_record(request, parameters, authenticated, caller, ctx, error=error))
        if rejection.code != serving.REPLAYED:
            ctx.emit(
                serving.build_reply(
                    request, authenticated, ctx, error_code=rejection.code, error_message=rejection.message
                )
            )
        return
    chains.append(ctx, serving.build_audit_record(request, parameters, authenticated, caller, ctx, key_arn=outcome.arn))
    ctx.emit(*outcome.changes)
    ctx.emit(
        serving.build_reply(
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
    engine = await ctx.process.resources.get(open_engine)
    try:
        stale_count = await engine.rotate_domain_key()
        for number in range(1 + stale_count // domain_key_rotation.REWRAPS_MAX):
            request_id = f"{signed_requests.MAINTENANCE}-{tick.at_ms}-{number}"
            request = signed_requests.build_request(request_id, signed_requests.MAINTENANCE)
            ctx.emit(engine.sign_request(request, engine.create_operator_session("kms.maintenance")))
    except (AwsError, RootKeyError) as rejection:
        raise TemporaryError(f"key maintenance is postponed: {rejection}", delay_s=60.0) from rejection


@function(name="kms.record-calls", on=IamCallRecorded, emits=(AuditRecordAppended,))
async def record_calls(call: IamCallRecorded, ctx: Context) -> None:
    """Adds a call of IAM or STS to the audit trail."""
    chains.append(ctx, cloudtrail.from_identity_call(call, event_id=chains.derive_event_id(ctx)))


@function(
    name="kms.record-uses",
    on=KmsCallsRecorded,
    emits=(AuditRecordsAppended,),
    batch=Batch(size=USES_MAX, window_s=USES_WINDOW_S, bisect=False),
    delivery="at-least-once",
)
async def record_uses(uses: list[KmsCallsRecorded], ctx: BatchContext) -> None:
    """Adds the KMS calls that the gateway handled to the audit trail, in the order of their partition."""
    for index, use in enumerate(uses):
        event_ctx = ctx[index]
        records = [
            {**msgspec.json.decode(text), "eventID": chains.derive_event_id(event_ctx, number)}
            for number, text in enumerate(use.records)
        ]
        event_ctx.emit(entries.combine([entries.build_entry(chains.get_name(event_ctx), record) for record in records]))


@function(
    name=archiver.CHECKPOINT_GROUP,
    on=(AuditRecordAppended, AuditRecordsAppended),
    emits=(AuditCheckpointed, KeyUsed, RoleUsed),
    batch=Batch(size=1000, window_s=60.0, bisect=False),
    # Shared, so that a record with a wrong key cannot fail the batch of audit entries around it.
    tables=TableSpec(trees.TREES, trees.TreeRow, shared=True),
    # If the topic contains an entry twice with the same id, the tree has two leaves, because readers of the topic also
    # see two entries. A record that is only delivered twice is detected by its offset, which is stored with the tree.
    delivery="at-least-once",
)
async def checkpoint(events: list[AuditRecordAppended | AuditRecordsAppended], ctx: BatchContext) -> None:
    """Adds audit entries to the Merkle trees of their chains, and signs the trees.

    If the root key is not available, the trees are not signed.
    """
    audit_entries = [entries.unpack_entries(event) for event in events]
    grown_trees = await trees.add_entries(events, audit_entries, ctx)
    for event_index, key_used in last_usage.find_last_uses(audit_entries).values():
        ctx[event_index].emit(key_used)
    for role_used in role_uses.find_last_uses(itertools.chain.from_iterable(audit_entries)):
        ctx[len(events) - 1].emit(role_used)
    await trees.sign(grown_trees, ctx)


@function(
    name="kms.archive",
    every="* * * * *",
    emits=(AuditArchiveChanged,),
    reads=(AuditRecordAppended, AuditCheckpointed, AuditArchiveChanged),
    timeout_s=600,
)
async def archive(tick: ScheduleFired, ctx: Context) -> None:
    """Every minute, moves signed entries of the audit trail from the topic into compressed files.

    Does nothing while the root key is not available, because each file is signed.
    """
    vault = await ctx.process.resources.get(open_vault)
    try:
        signer = checkpoints.derive_signer(vault.root)
    except RootKeyError:
        return
    for _ in range(SEGMENTS_MAX):
        header = await archiver.archive_next(ctx.process, signer)
        if header is None:
            return
        ctx.log.info("archived a segment of the audit trail", action="kms.archive.written", segment=header.number)


archive = dataclasses.replace(archive, deletes=(AuditRecordAppended, AuditCheckpointed))


@service(name="kms.sync", bus=False, outside_home=True)
async def sync_root_key(process: Process) -> None:
    """Copies the root key and the operator's credential from the home zone. Runs in the other zones."""
    from sixfold_functions.shared.root_key import sync

    await sync.run(process)
