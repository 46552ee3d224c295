"""KMS API operations for keys: create, replicate, describe, list, enable, disable, tag and set policies."""

from __future__ import annotations

import datetime
import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypedDict

import msgspec
from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import AuditRecordAppended, KeyChanged, KeyUsed
from sixfold_functions.aws import paging
from sixfold_functions.aws.tags import TAGS_MAX, ErrorTemplate, TagRules
from sixfold_functions.kms import authorization, condition_keys, key_store, key_types, multi_region
from sixfold_functions.kms.call import Call, Outcome
from sixfold_functions.kms.crypto import asymmetric, ciphertext
from sixfold_functions.kms.errors import validation_error
from sixfold_functions.kms.multi_region import PRIMARY
from sixfold_functions.policy import document
from sixfold_functions.policy.document import MalformedPolicyError, Principal, Request, evaluate, parse_key_policy

# Response formats.

DAY_MS = key_store.DAY_MS
PENDING, PENDING_IMPORTS = "PENDING_ROTATION", "PENDING_MULTI_REGION_IMPORT_AND_ROTATION"


def to_datetime(at_ms: int) -> datetime.datetime:
    """Converts Unix milliseconds to a datetime in UTC."""
    return datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC)


def format_metadata(key: KeyChanged) -> dict[str, Any]:
    """Describes a key in the structure `KeyMetadata` of the AWS KMS API."""
    algorithms = key_types.SPECS[key.spec].usages[key.usage]
    description: dict[str, Any] = {
        "AWSAccountId": key_store.ACCOUNT,
        "KeyId": key.key_id,
        "Arn": key_store.key_arn(key),
        "CreationDate": to_datetime(key.created_at_ms),
        "Enabled": key.state == "Enabled",
        "Description": key.description,
        "KeyUsage": key.usage,
        "KeyState": key.state,
        "Origin": key.origin,
        "KeyManager": "AWS" if key.key_id in key_store.AWS_KEYS else "CUSTOMER",
        "CustomerMasterKeySpec": key.spec,
        "KeySpec": key.spec,
        key_types.MEMBERS[key.usage]: list(algorithms),
        "MultiRegion": bool(key.multi_region),
    }
    if key.multi_region:
        description["MultiRegionConfiguration"] = format_regions(key)
    if key.state == multi_region.PENDING_REPLICA_DELETION:
        description["PendingDeletionWindowInDays"] = key.deletion_days
    if key.state == "PendingDeletion":
        description["DeletionDate"] = to_datetime(key.deletion_at_ms)
    if key.origin == key_store.EXTERNAL and key.versions:
        ends_ms = key_store.next_expiry_ms(key)
        description["ExpirationModel"] = expiration_model(ends_ms)
        if ends_ms:
            description["ValidTo"] = to_datetime(ends_ms)
    if key.spec == key_types.SYMMETRIC and key.current_version:
        description["CurrentKeyMaterialId"] = material_id(key.current_version)
    return description


def format_regions(key: KeyChanged) -> dict[str, object]:
    """Returns the primary and replica regions of a key, in the format of AWS's `MultiRegionConfiguration`."""

    def describe_key_in(region: str) -> dict[str, str]:
        return {"Arn": f"{key_store.arn_prefix(region)}key/{key.key_id}", "Region": region}

    return {
        "MultiRegionKeyType": key.multi_region,
        "PrimaryKey": describe_key_in(key.primary_region),
        "ReplicaKeys": [describe_key_in(region) for region in key.replica_regions],
    }


def format_material(key: KeyChanged, version: str, *, is_missing_in_replica: bool = False) -> dict[str, Any]:
    """Formats a version of key material as an entry of the ListKeyRotations response.

    `is_missing_in_replica` means that this material must still be imported into a replica key.
    """
    metadata = key_store.version_metadata(key, version)
    pending_state = PENDING_IMPORTS if is_missing_in_replica else PENDING
    state = "CURRENT" if version == key.current_version else pending_state if metadata.waits else "NON_CURRENT"
    description: dict[str, Any] = {
        "KeyId": key.key_id,
        "KeyMaterialId": material_id(version),
        "KeyMaterialState": state,
    }
    if metadata.kind:
        description |= {"RotationDate": to_datetime(metadata.at_ms), "RotationType": metadata.kind}
    if key.origin != key_store.EXTERNAL:
        return description
    description["ImportState"] = "IMPORTED" if version in key.versions else "PENDING_IMPORT"
    if metadata.description:
        description["KeyMaterialDescription"] = metadata.description
    if version in key.versions:
        description["ExpirationModel"] = expiration_model(metadata.ends_ms)
        if metadata.ends_ms:
            description["ValidTo"] = to_datetime(metadata.ends_ms)
    return description


def expiration_model(ends_ms: int) -> str:
    """Returns AWS's ExpirationModel for imported material that expires at `ends_ms`, where 0 means never."""
    return "KEY_MATERIAL_EXPIRES" if ends_ms else "KEY_MATERIAL_DOES_NOT_EXPIRE"


def material_id(version: str) -> str:
    """Converts a version id (32 hex digits) to AWS's KeyMaterialId (64 hex digits) by writing it twice."""
    return version + version


def paginate(call: Call, items: Sequence[Any], member: str, *, default: int = 100) -> dict[str, Any]:
    """Returns a response with the page of `items` that the request's `Limit` and `Marker` select.

    The page is in the field named `member`, in the order of `items`. Raises AwsError if the marker is invalid.
    """
    page = paging.select_page(
        ((f"{index:09}", item) for index, item in enumerate(items)),
        token=call.get("Marker"),
        size=call.get("Limit") or default,
        scope=member,
        invalid_token=AwsError("InvalidMarkerException", "Could not deserialize marker"),
    )
    response: dict[str, Any] = {member: page.items, "Truncated": page.next_token is not None}
    if page.next_token is not None:
        response["NextMarker"] = page.next_token
    return response


_TAG_RULES = TagRules(
    reserved_key=ErrorTemplate("TagException", "Tags beginning with aws: are reserved"),
    duplicate_key=ErrorTemplate("TagException", "Duplicate tag keys"),
    too_many=ErrorTemplate("LimitExceededException", "A key can have at most {limit} tags"),
)


def parse_tags(tag_list: Sequence[Mapping[str, str]]) -> dict[str, str]:
    """Converts AWS's list of tags to a dict. Raises AwsError for reserved or duplicate names, or too many tags."""
    tags = _TAG_RULES.parse((tag["TagKey"], tag["TagValue"]) for tag in tag_list)
    if len(tags) > TAGS_MAX:  # KMS has another error for too many tags in one request than for too many on a key
        raise AwsError("TagException", "Too many tags")
    return tags


def check_description(text: str) -> str:
    """Returns `text` if it is short enough for the description of a key. Raises AwsError otherwise.

    The gateway has the same check, but requests that arrive as events do not go through the gateway.
    """
    if len(text) > DESCRIPTION_CHARS_MAX:
        raise validation_error(f"description: expected at most {DESCRIPTION_CHARS_MAX} characters")
    return text


DESCRIPTION_CHARS_MAX = 8192


def create_key(call: Call) -> Outcome:
    """Handles CreateKey."""
    service = call.service
    spec, usage = _parse_spec_and_usage(call)
    origin, multi_region = call.get("Origin", "AWS_KMS"), PRIMARY if call.get("MultiRegion") else ""
    spec_context = condition_keys.spec_condition_keys(spec.name, usage, origin, multi_region)
    for operation in ("CreateKey", *(("TagResource",) if call.get("Tags") else ())):
        resource = f"{key_store.arn_prefix(call.region.name)}key/*"
        authorization.authorize_without_key(call._replace(operation=operation), resource, spec_context)
    if origin not in ("AWS_KMS", "EXTERNAL") or call.get("CustomKeyStoreId") or call.get("XksKeyId"):
        raise AwsError("UnsupportedOperationException", "Custom key stores are not supported.")
    foreign_root_ids = service.key_store.root_ids() - {service.domain.root_id}
    if foreign_root_ids:
        raise AwsError(
            "KMSInternalException",
            f"Keys exist that need root key {min(foreign_root_ids)}, but the current root key is "
            f"{service.domain.root_id}; restore the root key",
        )
    random_bytes = service.entropy(16)
    key_id = f"mrk-{random_bytes.hex()}" if multi_region else str(uuid.UUID(bytes=random_bytes, version=4))
    key = KeyChanged(
        entry=key_store.record_key(call.region.name, f"key/{key_id}"),
        key_id=key_id,
        description=check_description(call.get("Description", "")),
        versions={},
        current_version="",
        root_id=service.domain.root_id,
        created_at_ms=service.now_ms,
        state="Enabled" if origin == "AWS_KMS" else "PendingImport",
        region=call.region.name,
        spec=spec.name,
        usage=usage,
        origin=origin,
        **_parse_policy(call, key_id),
        tags=parse_tags(call.get("Tags", ())),
        multi_region=multi_region,
        primary_region=call.region.name if multi_region else "",
    )
    if origin == "AWS_KMS":
        key = with_material(call, key, _generate_material(call, spec), "")
    return Outcome({"KeyMetadata": format_metadata(key)}, key_store.key_arn(key), (key,))


def with_material(call: Call, key: KeyChanged, material: bytes, kind: str) -> KeyChanged:
    """Returns a copy of `key` that has `material` as its new, current version of key material.

    `kind` is the type of the rotation: AUTOMATIC or ON_DEMAND; empty for a key's first version.
    """
    service = call.service
    version = service.entropy(16).hex()
    wrapped = key_store.wrap(service.domain, key.key_id, version, material, service.entropy)
    public = asymmetric.derive_public_key(material) if key_types.SPECS[key.spec].asymmetric else b""
    return replace(
        key_store.with_version_metadata(key, version, key_store.MaterialInfo(service.now_ms, kind)),
        versions={**key.versions, version: wrapped},
        current_version=version,
        public_key=public,
    )


def _parse_spec_and_usage(call: Call) -> tuple[key_types.KeySpec, str]:
    """Returns the requested key spec and usage. Raises AwsError if they are incompatible."""
    name = call.get("KeySpec") or call.get("CustomerMasterKeySpec") or key_types.SYMMETRIC
    if call.get("KeySpec") and call.get("CustomerMasterKeySpec"):
        raise validation_error("You cannot specify KeySpec and CustomerMasterKeySpec in the same request.")
    spec = key_types.SPECS.get(name)
    if spec is None:
        raise AwsError("UnsupportedOperationException", f"Key spec {name} is not supported here.")
    usage = call.get("KeyUsage") or (key_types.ENCRYPT if name == key_types.SYMMETRIC else "")
    if not usage:
        raise validation_error(
            "You must specify a KeyUsage value for all KMS keys except for symmetric encryption keys."
        )
    if usage not in spec.usages:
        raise validation_error(f"KeyUsage {usage} is not compatible with KeySpec {name}")
    return spec, usage


def _generate_material(call: Call, spec: key_types.KeySpec) -> bytes:
    """Generates key material."""
    if spec.asymmetric:
        return call.service.generate(spec.name)
    size = asymmetric.key_bytes(spec.name) if spec.name.startswith("HMAC_") else ciphertext.KEY_BYTES
    return call.service.entropy(size)


class StoredPolicy(TypedDict):
    """A key policy as it is stored: its JSON text, and the unique ids of the principals that it names."""

    policy: str
    principal_ids: dict[str, str]


def _parse_policy(call: Call, key_id: str) -> StoredPolicy:
    """Validates and returns the key policy in the request's parameter `Policy`. Raises AwsError."""
    text: str = call.get("Policy") or ""
    if not text:
        return StoredPolicy(policy="", principal_ids={})
    return validate_policy(call, text, f"{key_store.arn_prefix(call.region.name)}key/{key_id}")


def validate_policy(call: Call, text: str, arn: str) -> StoredPolicy:
    """Validates `text` as the policy of the KMS key `arn`. Raises AwsError if it is invalid.

    The policy must also allow the caller to change it later, unless the request sets `BypassPolicyLockoutSafetyCheck`.
    """
    try:
        policy = parse_key_policy(text)
    except MalformedPolicyError as error:
        raise AwsError("MalformedPolicyDocumentException", str(error)) from error
    for principal in (statement_principal for statement in policy for statement_principal in statement.principals):
        if problem := document.principal_problem(principal):
            raise AwsError("MalformedPolicyDocumentException", problem)
    if not call.get("BypassPolicyLockoutSafetyCheck"):
        names = [Principal("AWS", arn) for arn in (*call.caller.arns, authorization.ROOT_ARN)]
        request = Request("kms:PutKeyPolicy", arn, call.caller.conditions, names)
        if not evaluate([policy], request).allowed:
            raise AwsError(
                "MalformedPolicyDocumentException",
                "The new key policy will not allow you to update the key policy in the future.",
            )
    try:
        return StoredPolicy(policy=text, principal_ids=document.resolve_principal_ids(policy, call.service.identify))
    except MalformedPolicyError as error:
        raise AwsError("MalformedPolicyDocumentException", str(error)) from error


def describe_key(call: Call) -> Outcome:
    """Handles DescribeKey."""
    key = authorization.get_usable_key(call)
    return Outcome({"KeyMetadata": format_metadata(key)}, key_store.key_arn(key))


def list_keys(call: Call) -> Outcome:
    """Handles ListKeys, sorted by id."""
    authorization.authorize_without_key(call)
    keys = [
        {"KeyId": key.key_id, "KeyArn": key_store.key_arn(key)}
        for key in sorted(call.region.keys.values(), key=lambda key: key.key_id)
    ]
    return Outcome(paginate(call, keys, "Keys"))


def enable_key(call: Call) -> Outcome:
    """Handles EnableKey."""
    key = authorization.get_usable_key(call)
    return Outcome({}, key_store.key_arn(key), (replace(key, state="Enabled"),))


def disable_key(call: Call) -> Outcome:
    """Handles DisableKey."""
    key = authorization.get_usable_key(call)
    return Outcome({}, key_store.key_arn(key), (replace(key, state="Disabled"),))


def update_description(call: Call) -> Outcome:
    """Handles UpdateKeyDescription."""
    key = authorization.get_usable_key(call)
    text = check_description(call.get("Description", ""))
    return Outcome({}, key_store.key_arn(key), (replace(key, description=text),))


def tag_resource(call: Call) -> Outcome:
    """Handles TagResource."""
    key = authorization.get_usable_key(call)
    tags = _TAG_RULES.merge(key.tags, parse_tags(call.get("Tags", ())))
    return Outcome({}, key_store.key_arn(key), (replace(key, tags=tags),))


def untag_resource(call: Call) -> Outcome:
    """Handles UntagResource. Tags that do not exist are ignored."""
    key = authorization.get_usable_key(call)
    remaining = _TAG_RULES.remove(key.tags, call.get("TagKeys", ()))
    return Outcome({}, key_store.key_arn(key), (replace(key, tags=remaining),))


def list_tags(call: Call) -> Outcome:
    """Handles ListResourceTags."""
    key = authorization.get_usable_key(call)
    tags = [{"TagKey": name, "TagValue": value} for name, value in key.tags.items()]
    return Outcome(paginate(call, tags, "Tags", default=50), key_store.key_arn(key))


def get_policy(call: Call) -> Outcome:
    """Handles GetKeyPolicy."""
    key = authorization.get_usable_key(call)
    _check_name(call)
    text = document.replace_deleted_principals(
        key.policy or authorization.DEFAULT_KEY_POLICY, key.principal_ids, call.service.identify
    )
    return Outcome({"Policy": text, "PolicyName": authorization.POLICY_NAME}, key_store.key_arn(key))


def put_policy(call: Call) -> Outcome:
    """Handles PutKeyPolicy."""
    key = authorization.get_usable_key(call)
    _check_name(call)
    stored = validate_policy(call, call.get("Policy", ""), key_store.key_arn(key))
    return Outcome({}, key_store.key_arn(key), (replace(key, **stored),))


def list_policies(call: Call) -> Outcome:
    """Handles ListKeyPolicies. Each key has exactly one policy."""
    key = authorization.get_usable_key(call)
    return Outcome({"PolicyNames": [authorization.POLICY_NAME], "Truncated": False}, key_store.key_arn(key))


def _check_name(call: Call) -> None:
    if call.get("PolicyName", authorization.POLICY_NAME) != authorization.POLICY_NAME:
        raise validation_error("Invalid policy name")


# Last use of keys, determined from the audit trail. Source: AWS KMS API reference, "GetKeyLastUsage".

CRYPTOGRAPHIC_OPERATIONS = frozenset(
    {
        *("Encrypt", "Decrypt", "ReEncrypt", "Sign", "Verify", "GenerateMac", "VerifyMac"),
        *("DeriveSharedSecret", "Encapsulate", "Decapsulate"),
        *("GenerateDataKey", "GenerateDataKeyWithoutPlaintext"),
        *("GenerateDataKeyPair", "GenerateDataKeyPairWithoutPlaintext"),
    }
)
"""Cryptographic operations. Only these count as a use of a key."""


class _Resource(msgspec.Struct):
    ARN: str


class _Record(msgspec.Struct):
    """The fields of a CloudTrail record that show when a key was used."""

    eventID: str  # noqa: N815 (CloudTrail's name)
    eventTime: datetime.datetime  # noqa: N815
    requestID: str  # noqa: N815
    resources: list[_Resource]


_RECORD_DECODER = msgspec.json.Decoder(_Record)


def find_last_uses(events: Iterable[Iterable[AuditRecordAppended]]) -> dict[str, tuple[int, KeyUsed]]:
    """Finds the last use of each KMS key in `events`, which are batches of audit entries.

    Returns a dictionary from the key's ARN to a pair: the index of the batch, and the event that describes the use.
    """
    last: dict[str, tuple[int, str, _Record]] = {}
    for batch_index, entries in enumerate(events):
        for entry in entries:
            if not entry.error_code and entry.event_name in CRYPTOGRAPHIC_OPERATIONS:
                record = _RECORD_DECODER.decode(entry.record)
                last.update({resource.ARN: (batch_index, entry.event_name, record) for resource in record.resources})
    return {
        arn: (batch_index, _build_key_used(arn, operation, record))
        for arn, (batch_index, operation, record) in last.items()
    }


def _build_key_used(arn: str, operation: str, record: _Record) -> KeyUsed:
    region, key_id = arn.split(":")[3], arn.rpartition("/")[2]
    return KeyUsed(
        entry=key_store.record_key(region, f"use/{key_id}"),
        key_id=key_id,
        operation=operation,
        used_at_ms=int(record.eventTime.timestamp()) * 1000,
        event_id=record.eventID,
        request_id=record.requestID,
        region=region,
    )


def get_last_usage(call: Call) -> Outcome:
    """Handles GetKeyLastUsage. A use appears in the result after about a minute.

    The uses of a key are recorded since its creation.
    """
    key = authorization.get_usable_key(call)
    used = call.region.uses.get(key.key_id)
    created = to_datetime(key.created_at_ms)
    last = (
        {}
        if used is None
        else {
            "Operation": used.operation,
            "Timestamp": to_datetime(used.used_at_ms),
            "CloudTrailEventId": used.event_id,
            "KmsRequestId": used.request_id,
        }
    )
    arn = key_store.key_arn(key)
    response = {"KeyId": key.key_id, "KeyLastUsage": last, "TrackingStartDate": created, "KeyCreationDate": created}
    return Outcome(response, arn)


# Multi-Region keys. Source: AWS KMS API reference, "ReplicateKey", "UpdatePrimaryRegion".


def _get_primary_key(call: Call) -> KeyChanged:
    """Returns the KMS key that the request names. Raises AwsError if it is not a multi-Region primary key."""
    if "alias/" in call.get("KeyId", ""):
        raise AwsError("InvalidArnException", "Key Aliases are not supported for this operation.")
    key = authorization.get_usable_key(call)
    if not key.multi_region:
        raise AwsError("UnsupportedOperationException", f"{key_store.key_arn(key)} is not a multi-region key.")
    if key.multi_region != multi_region.PRIMARY:
        raise AwsError(
            "UnsupportedOperationException",
            f"{key_store.key_arn(key)} is not a multi-Region primary key, so it is not valid for {call.operation}.",
        )
    return key


def replicate(call: Call) -> Outcome:
    """Handles ReplicateKey. Also needs permission to create keys in the other region."""
    key = _get_primary_key(call)
    region = call.get("ReplicaRegion", "")
    authorization.check_region(region)
    replica_call = call._replace(region=call.service.key_store.region(region))
    arn = f"{key_store.arn_prefix(region)}key/{key.key_id}"
    tags = parse_tags(call.get("Tags") or ())
    spec_context = condition_keys.spec_condition_keys(key.spec, key.usage, key.origin, multi_region.REPLICA)
    for operation in ("CreateKey", *(("TagResource",) if tags else ())):
        authorization.authorize_without_key(
            replica_call._replace(operation=operation), f"{key_store.arn_prefix(region)}key/*", spec_context
        )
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
    replica = multi_region.sync_replica(blank, primary)
    response = {
        "ReplicaKeyMetadata": format_metadata(replica),
        "ReplicaPolicy": policy or authorization.DEFAULT_KEY_POLICY,
        "ReplicaTags": [{"TagKey": name, "TagValue": value} for name, value in tags.items()],
    }
    return Outcome(response, key_store.key_arn(key), (primary, replica))


def update_primary(call: Call) -> Outcome:
    """Handles UpdatePrimaryRegion: a replica becomes the primary key, and the primary key becomes a replica.

    The caller needs permission for both keys.
    """
    key = _get_primary_key(call)
    region = call.get("PrimaryRegion", "")
    replica_call = call._replace(region=call.service.key_store.region(region))
    if region not in key.replica_regions:
        raise validation_error(f"{key.key_id} does not have a replica key in the specified Region.")
    replica = authorization.get_usable_key(replica_call, key_ref=key.key_id)
    regions = [key.region if name == region else name for name in key.replica_regions]
    promoted = replace(replica, multi_region=multi_region.PRIMARY, primary_region=region, replica_regions=regions)
    return Outcome({}, key_store.key_arn(key), (promoted, multi_region.sync_replica(key, promoted)))
