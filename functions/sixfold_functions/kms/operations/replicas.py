"""KMS API operations for multi-Region keys.

Source: AWS KMS API reference, "ReplicateKey", "UpdatePrimaryRegion".
"""

from __future__ import annotations

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.access import authorization, condition_keys
from sixfold_functions.kms.access.call import Call, Outcome
from sixfold_functions.kms.errors import validation_error
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.operations import replica_sync
from sixfold_functions.kms.operations.keys import (
    authorize_creation,
    check_description,
    format_metadata,
    parse_tags,
    validate_policy,
)


def _get_primary_key(call: Call) -> KeyChanged:
    """Returns the KMS key that the request names. Raises AwsError if it is not a multi-Region primary key."""
    if "alias/" in call.get("KeyId", ""):
        raise AwsError("InvalidArnException", "Key Aliases are not supported for this operation.")
    key = authorization.get_usable_key(call)
    if not key.multi_region:
        raise AwsError("UnsupportedOperationException", f"{key_store.format_key_arn(key)} is not a multi-region key.")
    if key.multi_region != replica_sync.PRIMARY:
        raise AwsError(
            "UnsupportedOperationException",
            f"{key_store.format_key_arn(key)} is not a multi-Region primary key, so it is not valid for {call.operation}.",
        )
    return key


def replicate(call: Call) -> Outcome:
    """Handles ReplicateKey. Also needs permission to create keys in the other region."""
    key = _get_primary_key(call)
    region = call.get("ReplicaRegion", "")
    authorization.check_region(region)
    replica_call = call._replace(region=call.service.key_store.get_region(region))
    arn = f"{key_store.format_arn_prefix(region)}key/{key.key_id}"
    tags = parse_tags(call.get("Tags") or ())
    spec_context = condition_keys.build_spec_condition_keys(key.spec, key.usage, key.origin, replica_sync.REPLICA)
    authorize_creation(replica_call, spec_context)
    if region == key.region or key.key_id in replica_call.region.keys:
        raise AwsError("AlreadyExistsException", f"{arn} already exists")
    policy = call.get("Policy") or ""
    primary = replace(key, replica_regions=[*key.replica_regions, region])
    blank = KeyChanged(
        entry=key_store.record_key(region, f"key/{key.key_id}"),
        key_id=key.key_id,
        versions={},
        current_version="",
        root_id=key.root_id,
        created_at_ms=call.service.now_ms,
        state="Enabled" if key.origin != key_store.EXTERNAL else key_store.PENDING_IMPORT,
        description=check_description(call.get("Description") or ""),
        region=region,
        spec=key.spec,
        usage=key.usage,
        origin=key.origin,
        tags=tags,
    )
    if policy:
        blank = replace(blank, **validate_policy(replica_call, policy, arn))
    replica = replica_sync.sync_replica(blank, primary)
    response = {
        "ReplicaKeyMetadata": format_metadata(replica),
        "ReplicaPolicy": policy or authorization.DEFAULT_KEY_POLICY,
        "ReplicaTags": [{"TagKey": name, "TagValue": value} for name, value in tags.items()],
    }
    return Outcome(response, key_store.format_key_arn(key), (primary, replica))


def update_primary(call: Call) -> Outcome:
    """Handles UpdatePrimaryRegion: a replica becomes the primary key, and the primary key becomes a replica.

    The caller needs permission for both keys.
    """
    key = _get_primary_key(call)
    region = call.get("PrimaryRegion", "")
    replica_call = call._replace(region=call.service.key_store.get_region(region))
    if region not in key.replica_regions:
        raise validation_error(f"{key.key_id} does not have a replica key in the specified Region.")
    replica = authorization.get_usable_key(replica_call, key_ref=key.key_id)
    regions = [key.region if name == region else name for name in key.replica_regions]
    promoted = replace(replica, multi_region=replica_sync.PRIMARY, primary_region=region, replica_regions=regions)
    return Outcome({}, key_store.format_key_arn(key), (promoted, replica_sync.sync_replica(key, promoted)))
