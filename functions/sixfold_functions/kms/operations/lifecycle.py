"""KMS API operations for rotation and deletion of keys, and the scheduled maintenance.

Sources: AWS KMS Developer Guide, "Rotating AWS KMS keys", "Deleting AWS KMS keys".
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.access import authorization, condition_keys
from sixfold_functions.kms.access.call import Call, Change, Outcome
from sixfold_functions.kms.crypto import ciphertext
from sixfold_functions.kms.errors import validation_error
from sixfold_functions.kms.keys import key_store, key_types
from sixfold_functions.kms.operations import keys, replica_sync

DAY_MS = keys.DAY_MS
WINDOW_DAYS_MIN = 7
WINDOW_DAYS_MAX = 30
ON_DEMAND_MAX = 25
"""AWS's limit for on-demand rotations per key."""
MACHINES_MAX = 32
"""Number of machines for which a key stores the start of its waiting period. The first ones are dropped."""
AUTOMATIC = "AUTOMATIC"
ON_DEMAND = "ON_DEMAND"


def _get_rotatable_key(call: Call, *origins: str) -> KeyChanged:
    """Returns the KMS key that the request names. Raises AwsError if its material cannot be rotated.

    `origins` are the key origins that are accepted in addition to AWS_KMS.
    """
    key = authorization.get_usable_key(call)
    if key.spec != key_types.SYMMETRIC or key.origin not in (*origins, "AWS_KMS"):
        raise AwsError(
            "UnsupportedOperationException",
            f"{key_store.format_key_arn(key)} spec is {key.spec} and origin {key.origin}, which is not valid for this operation.",
        )
    if key.multi_region == replica_sync.REPLICA and call.operation not in ("GetKeyRotationStatus", "ListKeyRotations"):
        raise AwsError(
            "UnsupportedOperationException",
            f"{key_store.format_key_arn(key)} is a multi-region replica key which is not valid for {call.operation}.",
        )
    return key


def enable_rotation(call: Call) -> Outcome:
    """Handles EnableKeyRotation. If rotation is already enabled, starts a new period now."""
    key = _get_rotatable_key(call)
    days = call.get("RotationPeriodInDays") or condition_keys.ROTATION_DAYS
    changed = replace(key, rotation_days=days, rotates_at_ms=call.service.now_ms + days * DAY_MS)
    return Outcome({}, key_store.format_key_arn(key), (changed,))


def disable_rotation(call: Call) -> Outcome:
    """Handles DisableKeyRotation."""
    key = _get_rotatable_key(call)
    return Outcome({}, key_store.format_key_arn(key), (replace(key, rotation_days=0, rotates_at_ms=0),))


def get_rotation_status(call: Call) -> Outcome:
    """Handles GetKeyRotationStatus. Rotation is reported as disabled while a key is pending deletion.

    Terraform calls this for every key whose material is not imported.
    """
    key = authorization.get_usable_key(call)
    if key.spec == key_types.SYMMETRIC:
        _get_rotatable_key(call)
    rotates = key.rotation_days > 0 and key.state != "PendingDeletion"
    response: dict[str, Any] = {"KeyId": key_store.format_key_arn(key), "KeyRotationEnabled": rotates}
    if rotates:
        response["RotationPeriodInDays"] = key.rotation_days
        response["NextRotationDate"] = keys.to_datetime(key.rotates_at_ms)
    return Outcome(response, key_store.format_key_arn(key))


def rotate(call: Call) -> Outcome:
    """Handles RotateKeyOnDemand. Automatic rotations are not affected.

    For imported keys, the new material must already be imported.
    """
    key = _get_rotatable_key(call, key_store.EXTERNAL)
    kinds = [key_store.get_version_metadata(key, version).kind for version in key.version_metadata]
    if kinds.count(ON_DEMAND) >= ON_DEMAND_MAX:
        raise AwsError(
            "LimitExceededException",
            "The on-demand rotations limit has been reached for the given keyId. "
            "No more on-demand rotations can be performed for this key.",
        )
    if key.origin == key_store.EXTERNAL:
        changed = _rotate_to_imported(call, key)
    else:
        changed = keys.with_material(call, key, call.service.entropy(ciphertext.KEY_BYTES), ON_DEMAND)
    return Outcome({"KeyId": key_store.format_key_arn(key)}, key_store.format_key_arn(key), (changed,))


def _rotate_to_imported(call: Call, key: KeyChanged) -> KeyChanged:
    """Rotates a key to the material that was imported for its next rotation. Raises AwsError."""
    version = key_store.find_pending_version(key)
    if not version:
        raise AwsError(
            "KMSInvalidStateException",
            f"No available key material pending rotation for the key: {key_store.format_key_arn(key)}.",
        )
    missing_regions = replica_sync.list_regions_missing_version(call.service.key_store, key, version)
    if missing_regions:
        raise AwsError(
            "KMSInvalidStateException",
            f"{key_store.format_key_arn(key)} cannot be rotated: import the new key material in {', '.join(missing_regions)} first.",
        )
    metadata = replace(
        key_store.get_version_metadata(key, version), at_ms=call.service.now_ms, kind=ON_DEMAND, waits=False
    )
    return replace(key_store.with_version_metadata(key, version, metadata), current_version=version)


def list_rotations(call: Call) -> Outcome:
    """Handles ListKeyRotations. The list is empty for keys that cannot be rotated.

    With `ALL_KEY_MATERIAL`, includes the first and the pending material.
    """
    key = authorization.get_usable_key(call)
    include_all = call.get("IncludeKeyMaterial") == "ALL_KEY_MATERIAL"
    # A version keeps its position: only pending material can be removed, and that is the last.
    rotations = {
        f"{position:09}": keys.format_material(
            key,
            version,
            is_missing_in_replica=bool(replica_sync.list_regions_missing_version(call.service.key_store, key, version)),
        )
        for position, version in enumerate(key.version_metadata if key.spec == key_types.SYMMETRIC else ())
        if include_all or key_store.get_version_metadata(key, version).kind
    }
    return Outcome(keys.paginate(call, rotations, "Rotations"), key_store.format_key_arn(key))


def schedule_deletion(call: Call) -> Outcome:
    """Handles ScheduleKeyDeletion."""
    key = authorization.get_usable_key(call)
    days = call.get("PendingWindowInDays") or condition_keys.WINDOW_DAYS
    if not WINDOW_DAYS_MIN <= days <= WINDOW_DAYS_MAX:
        raise validation_error(f"PendingWindowInDays must be between {WINDOW_DAYS_MIN} and {WINDOW_DAYS_MAX}")
    arn = key_store.format_key_arn(key)
    result = {"KeyId": arn, "PendingWindowInDays": days}
    if key.multi_region == replica_sync.PRIMARY and key.replica_regions:
        changed = replace(key, state=replica_sync.PENDING_REPLICA_DELETION, deletion_days=days)
    else:
        deletion_at_ms = call.service.now_ms + days * DAY_MS
        changed = replace(key, state="PendingDeletion", deletion_at_ms=deletion_at_ms, deletion_days=days)
        result["DeletionDate"] = keys.to_datetime(deletion_at_ms)
    changed = _start_waiting(call, changed)
    result["KeyState"] = changed.state
    return Outcome(result, arn, (changed,))


def _start_waiting(call: Call, key: KeyChanged) -> KeyChanged:
    """Returns `key` with its waiting period started on this machine, unless it has started already."""
    clock_id = call.service.clock_guard.id
    if clock_id in key.pending_since_ms:
        return key
    starts = [*key.pending_since_ms.items(), (clock_id, call.service.now_ms)]
    return replace(key, pending_since_ms=dict(starts[-MACHINES_MAX:]))


def _has_waited(call: Call, key: KeyChanged) -> bool:
    """Whether the DeletionDate has come, and this machine has seen the whole waiting period pass.

    The start that another machine has stored does not count, because its clock may have been behind.
    """
    guard = call.service.clock_guard
    since_ms = key.pending_since_ms.get(guard.id)
    if since_ms is None or key.deletion_at_ms > call.service.now_ms:
        return False
    return since_ms <= guard.compute_cutoff_ms(max(key.deletion_days, WINDOW_DAYS_MIN) * DAY_MS)


def cancel_deletion(call: Call) -> Outcome:
    """Handles CancelKeyDeletion. The key is disabled afterwards."""
    key = authorization.get_usable_key(call)
    arn = key_store.format_key_arn(key)
    state = "Disabled" if key_store.has_all_versions(key) else key_store.PENDING_IMPORT
    return Outcome(
        {"KeyId": arn}, arn, (replace(key, state=state, deletion_at_ms=0, deletion_days=0, pending_since_ms={}),)
    )


def find_due_changes(call: Call) -> list[Change]:
    """Returns the changes that are due: automatic rotations, expired imported material, and deletions."""
    now_ms = call.service.now_ms
    certain_ms = call.service.clock_guard.compute_certain_now_ms()
    changes: list[Change] = []
    for stored in call.region.keys.values():
        key = key_store.without_expired_material(stored, certain_ms)
        if key.state == "PendingDeletion":
            key = _start_waiting(call, key)
        if key.state == "PendingDeletion" and _has_waited(call, key):
            changes += [*_remove_dependents(call, key), build_tombstone(key, now_ms, call.service.domain.epoch)]
        elif key.multi_region == replica_sync.REPLICA:
            changes += [key] if key is not stored else []
        elif key.state == "Enabled" and key.rotation_days and key.rotates_at_ms <= now_ms:
            rotated = keys.with_material(call, key, call.service.entropy(ciphertext.KEY_BYTES), AUTOMATIC)
            changes.append(replace(rotated, rotates_at_ms=now_ms + key.rotation_days * DAY_MS))
        elif key is not stored:
            changes.append(key)
    return changes


def _remove_dependents(call: Call, key: KeyChanged) -> list[Change]:
    """Returns the changes that remove the grants and aliases of a replica that is being deleted.

    For other keys, the record of the deletion is enough. That of a replica is lost in compaction if the primary key is
    replicated to the same region again.
    """
    if key.multi_region != replica_sync.REPLICA:
        return []
    grants = call.region.grants.get(key.key_id, {}).values()
    aliases = (call.region.aliases[name] for name in call.region.list_aliases(key.key_id))
    return [
        *(replace(grant, retired=True) for grant in grants),
        *(replace(alias, key_id="", changed_at_ms=call.service.now_ms) for alias in aliases),
    ]


def build_tombstone(key: KeyChanged, now_ms: int, epoch: int) -> KeyChanged:
    """Returns what remains of a deleted key: its id, and the time and the epoch of the deletion."""
    return KeyChanged(
        entry=key.entry,
        key_id=key.key_id,
        versions={},
        current_version="",
        root_id=key.root_id,
        created_at_ms=key.created_at_ms,
        state=key_store.DELETED,
        region=key.region,
        deletion_at_ms=now_ms,
        deleted_epoch=max([epoch, *map(key_store.parse_epoch, key.versions.values())]),
    )
