"""KMS API operations for keys: create, replicate, describe, list, enable, disable, tag and set policies."""

from __future__ import annotations

import datetime
import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypedDict

import msgspec
from msgspec.structs import replace

from sixfold_events.types.kms import AuditRecordAppended, KeyChanged, KeyUsed
from sixfold_functions.kms import authorization, key_store, key_types, multi_region
from sixfold_functions.kms.authorization import Call, KmsApiError, Outcome, invalid
from sixfold_functions.kms.crypto import asymmetric, ciphertext
from sixfold_functions.kms.multi_region import PRIMARY
from sixfold_functions.policy import document
from sixfold_functions.policy.document import MalformedPolicyError, Principal, Request, evaluate, of_key

# Response formats.

DAY_MS = key_store.DAY_MS
PENDING, PENDING_IMPORTS = "PENDING_ROTATION", "PENDING_MULTI_REGION_IMPORT_AND_ROTATION"


def moment(at_ms: int) -> datetime.datetime:
    """Converts Unix milliseconds to a datetime in UTC."""
    return datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC)


def metadata(key: KeyChanged) -> dict[str, Any]:
    """Describes a key in the structure `KeyMetadata` of the AWS KMS API."""
    algorithms = key_types.SPECS[key.spec].usages[key.usage]
    found: dict[str, Any] = {
        "AWSAccountId": key_store.ACCOUNT,
        "KeyId": key.key_id,
        "Arn": key_store.key_arn(key),
        "CreationDate": moment(key.created_at_ms),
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
        found["MultiRegionConfiguration"] = regions_of(key)
    if key.state == multi_region.PENDING_REPLICA_DELETION:
        found["PendingDeletionWindowInDays"] = key.deletion_days
    if key.state == "PendingDeletion":
        found["DeletionDate"] = moment(key.deletion_at_ms)
    if key.origin == key_store.EXTERNAL and key.versions:
        ends_ms = key_store.next_end_ms(key)
        found["ExpirationModel"] = expiration_model(ends_ms)
        if ends_ms:
            found["ValidTo"] = moment(ends_ms)
    if key.spec == key_types.SYMMETRIC and key.current_version:
        found["CurrentKeyMaterialId"] = material_id(key.current_version)
    return found


def regions_of(key: KeyChanged) -> dict[str, object]:
    """Returns the primary and replica regions of a key, in the format of AWS's `MultiRegionConfiguration`."""

    def at(region: str) -> dict[str, str]:
        return {"Arn": f"{key_store.arn_prefix(region)}key/{key.key_id}", "Region": region}

    return {
        "MultiRegionKeyType": key.multi_region,
        "PrimaryKey": at(key.primary_region),
        "ReplicaKeys": [at(region) for region in key.replica_regions],
    }


def material(key: KeyChanged, version: str, *, lacking: bool = False) -> dict[str, Any]:
    """Formats a version of key material as an entry of the ListKeyRotations response.

    `lacking` means that this material must still be imported into a replica key.
    """
    facts = key_store.facts_of(key, version)
    waits = PENDING_IMPORTS if lacking else PENDING
    state = "CURRENT" if version == key.current_version else waits if facts.waits else "NON_CURRENT"
    found: dict[str, Any] = {"KeyId": key.key_id, "KeyMaterialId": material_id(version), "KeyMaterialState": state}
    if facts.kind:
        found |= {"RotationDate": moment(facts.at_ms), "RotationType": facts.kind}
    if key.origin != key_store.EXTERNAL:
        return found
    found["ImportState"] = "IMPORTED" if version in key.versions else "PENDING_IMPORT"
    if facts.description:
        found["KeyMaterialDescription"] = facts.description
    if version in key.versions:
        found["ExpirationModel"] = expiration_model(facts.ends_ms)
        if facts.ends_ms:
            found["ValidTo"] = moment(facts.ends_ms)
    return found


def expiration_model(ends_ms: int) -> str:
    """Returns AWS's ExpirationModel for imported material that expires at `ends_ms`, where 0 means never."""
    return "KEY_MATERIAL_EXPIRES" if ends_ms else "KEY_MATERIAL_DOES_NOT_EXPIRE"


def material_id(version: str) -> str:
    """Converts a version id (32 hex digits) to AWS's KeyMaterialId (64 hex digits) by writing it twice."""
    return version + version


def page(call: Call, items: Sequence[Any], member: str, *, default: int = 100) -> dict[str, Any]:
    """Returns a response with the page of `items` that the request's `Limit` and `Marker` select.

    The page is in the field named `member`. A marker is the index of the next item. Raises KmsApiError if it is
    invalid.
    """
    limit = call.get("Limit") or default
    text = call.get("Marker") or "0"
    if not (text.isascii() and text.isdecimal() and len(text) < 10):
        raise KmsApiError("InvalidMarkerException", "Could not deserialize marker")
    begin = int(text)
    found: dict[str, Any] = {member: list(items[begin : begin + limit]), "Truncated": begin + limit < len(items)}
    if found["Truncated"]:
        found["NextMarker"] = str(begin + limit)
    return found


def tags_of(given: Sequence[Mapping[str, str]]) -> dict[str, str]:
    """Converts AWS's list of tags to a dict. Raises KmsApiError for reserved or duplicate names, or too many tags."""
    found = {each["TagKey"]: each["TagValue"] for each in given}
    if any(name.lower().startswith("aws:") for name in found):
        raise KmsApiError("TagException", "Tags beginning with aws: are reserved")
    if len(found) < len(given):
        raise KmsApiError("TagException", "Duplicate tag keys")
    if len(found) > TAGS_MAX:
        raise KmsApiError("TagException", "Too many tags")
    return found


def check_description(text: str) -> str:
    """Returns `text` if it is short enough for the description of a key. Raises KmsApiError otherwise.

    The gateway has the same check, but requests that arrive as events do not go through the gateway.
    """
    if len(text) > DESCRIPTION_CHARS_MAX:
        raise invalid(f"description: expected at most {DESCRIPTION_CHARS_MAX} characters")
    return text


DESCRIPTION_CHARS_MAX = 8192


TAGS_MAX = 50


def create_key(call: Call) -> Outcome:
    """Handles CreateKey."""
    service = call.service
    spec, usage = _kind(call)
    origin, multi_region = call.get("Origin", "AWS_KMS"), PRIMARY if call.get("MultiRegion") else ""
    kind = authorization.of_kind(spec.name, usage, origin, multi_region)
    for needed in ("CreateKey", *(("TagResource",) if call.get("Tags") else ())):
        resource = f"{key_store.arn_prefix(call.region.name)}key/*"
        authorization.allowed_anywhere(call._replace(operation=needed), resource, kind)
    if origin not in ("AWS_KMS", "EXTERNAL") or call.get("CustomKeyStoreId") or call.get("XksKeyId"):
        raise KmsApiError("UnsupportedOperationException", "Custom key stores are not supported.")
    strangers = service.ring.root_ids() - {service.domain.root_id}
    if strangers:
        raise KmsApiError(
            "KMSInternalException",
            f"Keys exist that need root key {min(strangers)}, but the current root key is "
            f"{service.domain.root_id}; restore the root key",
        )
    drawn = service.entropy(16)
    key_id = f"mrk-{drawn.hex()}" if multi_region else str(uuid.UUID(bytes=drawn, version=4))
    key = KeyChanged(
        entry=key_store.entry(call.region.name, f"key/{key_id}"),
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
        **_policy(call, key_id),
        tags=tags_of(call.get("Tags", ())),
        multi_region=multi_region,
        primary_region=call.region.name if multi_region else "",
    )
    if origin == "AWS_KMS":
        key = with_material(call, key, _made(call, spec), "")
    return Outcome({"KeyMetadata": metadata(key)}, key_store.key_arn(key), (key,))


def with_material(call: Call, key: KeyChanged, material: bytes, kind: str) -> KeyChanged:
    """Returns a copy of `key` that has `material` as its new, current version of key material.

    `kind` is the type of the rotation: AUTOMATIC or ON_DEMAND; empty for a key's first version.
    """
    service = call.service
    version = service.entropy(16).hex()
    wrapped = key_store.wrap(service.domain, key.key_id, version, material, service.entropy)
    public = asymmetric.public_of(material) if key_types.SPECS[key.spec].asymmetric else b""
    return replace(
        key_store.told(key, version, key_store.MaterialInfo(service.now_ms, kind)),
        versions={**key.versions, version: wrapped},
        current_version=version,
        public_key=public,
    )


def _kind(call: Call) -> tuple[key_types.Spec, str]:
    """Returns the requested key spec and usage. Raises KmsApiError if they are incompatible."""
    name = call.get("KeySpec") or call.get("CustomerMasterKeySpec") or key_types.SYMMETRIC
    if call.get("KeySpec") and call.get("CustomerMasterKeySpec"):
        raise invalid("You cannot specify KeySpec and CustomerMasterKeySpec in the same request.")
    spec = key_types.SPECS.get(name)
    if spec is None:
        raise KmsApiError("UnsupportedOperationException", f"Key spec {name} is not supported here.")
    usage = call.get("KeyUsage") or (key_types.ENCRYPT if name == key_types.SYMMETRIC else "")
    if not usage:
        raise invalid("You must specify a KeyUsage value for all KMS keys except for symmetric encryption keys.")
    if usage not in spec.usages:
        raise invalid(f"KeyUsage {usage} is not compatible with KeySpec {name}")
    return spec, usage


def _made(call: Call, spec: key_types.Spec) -> bytes:
    """Generates key material."""
    if spec.asymmetric:
        return call.service.generate(spec.name)
    size = asymmetric.key_bytes(spec.name) if spec.name.startswith("HMAC_") else ciphertext.KEY_BYTES
    return call.service.entropy(size)


class StoredPolicy(TypedDict):
    """A key policy as it is stored: its JSON text, and the unique ids of the principals that it names."""

    policy: str
    principal_ids: dict[str, str]


def _policy(call: Call, key_id: str) -> StoredPolicy:
    """Validates and returns the key policy in the request's parameter `Policy`. Raises KmsApiError."""
    text: str = call.get("Policy") or ""
    if not text:
        return StoredPolicy(policy="", principal_ids={})
    return checked_policy(call, text, f"{key_store.arn_prefix(call.region.name)}key/{key_id}")


def checked_policy(call: Call, text: str, arn: str) -> StoredPolicy:
    """Validates `text` as the policy of the KMS key `arn`. Raises KmsApiError if it is invalid.

    The policy must also allow the caller to change it later, unless the request sets `BypassPolicyLockoutSafetyCheck`.
    """
    try:
        policy = of_key(text)
    except MalformedPolicyError as error:
        raise KmsApiError("MalformedPolicyDocumentException", str(error)) from error
    for principal in (each for statement in policy for each in statement.principals):
        if wrong := document.problem(principal):
            raise KmsApiError("MalformedPolicyDocumentException", wrong)
    if not call.get("BypassPolicyLockoutSafetyCheck"):
        names = [Principal("AWS", arn) for arn in (*call.caller.arns, authorization.ROOT_ARN)]
        asked = Request("kms:PutKeyPolicy", arn, call.caller.conditions, names)
        if not evaluate([policy], asked).allowed:
            raise KmsApiError(
                "MalformedPolicyDocumentException",
                "The new key policy will not allow you to update the key policy in the future.",
            )
    try:
        return StoredPolicy(policy=text, principal_ids=document.principal_ids_of(policy, call.service.identify))
    except MalformedPolicyError as error:
        raise KmsApiError("MalformedPolicyDocumentException", str(error)) from error


def describe_key(call: Call) -> Outcome:
    """Handles DescribeKey."""
    key = authorization.use(call)
    return Outcome({"KeyMetadata": metadata(key)}, key_store.key_arn(key))


def list_keys(call: Call) -> Outcome:
    """Handles ListKeys, sorted by id."""
    authorization.allowed_anywhere(call)
    found = [
        {"KeyId": key.key_id, "KeyArn": key_store.key_arn(key)}
        for key in sorted(call.region.keys.values(), key=lambda key: key.key_id)
    ]
    return Outcome(page(call, found, "Keys"))


def enable_key(call: Call) -> Outcome:
    """Handles EnableKey."""
    key = authorization.use(call)
    return Outcome({}, key_store.key_arn(key), (replace(key, state="Enabled"),))


def disable_key(call: Call) -> Outcome:
    """Handles DisableKey."""
    key = authorization.use(call)
    return Outcome({}, key_store.key_arn(key), (replace(key, state="Disabled"),))


def update_description(call: Call) -> Outcome:
    """Handles UpdateKeyDescription."""
    key = authorization.use(call)
    text = check_description(call.get("Description", ""))
    return Outcome({}, key_store.key_arn(key), (replace(key, description=text),))


def tag_resource(call: Call) -> Outcome:
    """Handles TagResource."""
    key = authorization.use(call)
    tags = {**key.tags, **tags_of(call.get("Tags", ()))}
    if len(tags) > TAGS_MAX:
        raise KmsApiError("LimitExceededException", f"A key can have at most {TAGS_MAX} tags")
    return Outcome({}, key_store.key_arn(key), (replace(key, tags=tags),))


def untag_resource(call: Call) -> Outcome:
    """Handles UntagResource. Tags that do not exist are ignored."""
    key = authorization.use(call)
    gone = set(call.get("TagKeys", ()))
    kept = {name: value for name, value in key.tags.items() if name not in gone}
    return Outcome({}, key_store.key_arn(key), (replace(key, tags=kept),))


def list_tags(call: Call) -> Outcome:
    """Handles ListResourceTags."""
    key = authorization.use(call)
    found = [{"TagKey": name, "TagValue": value} for name, value in key.tags.items()]
    return Outcome(page(call, found, "Tags", default=50), key_store.key_arn(key))


def get_policy(call: Call) -> Outcome:
    """Handles GetKeyPolicy."""
    key = authorization.use(call)
    _check_name(call)
    text = document.with_ids_of_gone(key.policy or authorization.DEFAULT, key.principal_ids, call.service.identify)
    return Outcome({"Policy": text, "PolicyName": authorization.NAME}, key_store.key_arn(key))


def put_policy(call: Call) -> Outcome:
    """Handles PutKeyPolicy."""
    key = authorization.use(call)
    _check_name(call)
    stored = checked_policy(call, call.get("Policy", ""), key_store.key_arn(key))
    return Outcome({}, key_store.key_arn(key), (replace(key, **stored),))


def list_policies(call: Call) -> Outcome:
    """Handles ListKeyPolicies. Each key has exactly one policy."""
    key = authorization.use(call)
    return Outcome({"PolicyNames": [authorization.NAME], "Truncated": False}, key_store.key_arn(key))


def _check_name(call: Call) -> None:
    if call.get("PolicyName", authorization.NAME) != authorization.NAME:
        raise invalid("Invalid policy name")


# Last use of keys, determined from the audit trail. Source: AWS KMS API reference, "GetKeyLastUsage".

COUNTED = frozenset(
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


_READ = msgspec.json.Decoder(_Record)


def last_of(events: Iterable[Iterable[AuditRecordAppended]]) -> dict[str, tuple[int, KeyUsed]]:
    """Finds the last use of each KMS key in `events`, which are batches of audit entries.

    Returns a dictionary from the key's ARN to a pair: the index of the batch, and the event that describes the use.
    """
    last: dict[str, tuple[int, str, _Record]] = {}
    for place, entries in enumerate(events):
        for entry in entries:
            if not entry.error_code and entry.event_name in COUNTED:
                record = _READ.decode(entry.record)
                last.update({resource.ARN: (place, entry.event_name, record) for resource in record.resources})
    return {arn: (place, _used(arn, operation, record)) for arn, (place, operation, record) in last.items()}


def _used(arn: str, operation: str, record: _Record) -> KeyUsed:
    region, key_id = arn.split(":")[3], arn.rpartition("/")[2]
    return KeyUsed(
        entry=key_store.entry(region, f"use/{key_id}"),
        key_id=key_id,
        operation=operation,
        used_at_ms=int(record.eventTime.timestamp()) * 1000,
        event_id=record.eventID,
        request_id=record.requestID,
        region=region,
    )


def last_usage(call: Call) -> Outcome:
    """Handles GetKeyLastUsage. A use appears in the result after about a minute.

    The uses of a key are recorded since its creation.
    """
    key = authorization.use(call)
    used = call.region.uses.get(key.key_id)
    created = moment(key.created_at_ms)
    last = (
        {}
        if used is None
        else {
            "Operation": used.operation,
            "Timestamp": moment(used.used_at_ms),
            "CloudTrailEventId": used.event_id,
            "KmsRequestId": used.request_id,
        }
    )
    arn = key_store.key_arn(key)
    found = {"KeyId": key.key_id, "KeyLastUsage": last, "TrackingStartDate": created, "KeyCreationDate": created}
    return Outcome(found, arn)


# Multi-Region keys. Source: AWS KMS API reference, "ReplicateKey", "UpdatePrimaryRegion".


def _primary(call: Call) -> KeyChanged:
    """Returns the KMS key that the request names. Raises KmsApiError if it is not a multi-Region primary key."""
    if "alias/" in call.get("KeyId", ""):
        raise KmsApiError("InvalidArnException", "Key Aliases are not supported for this operation.")
    key = authorization.use(call)
    if not key.multi_region:
        raise KmsApiError("UnsupportedOperationException", f"{key_store.key_arn(key)} is not a multi-region key.")
    if key.multi_region != multi_region.PRIMARY:
        raise KmsApiError(
            "UnsupportedOperationException",
            f"{key_store.key_arn(key)} is not a multi-Region primary key, so it is not valid for {call.operation}.",
        )
    return key


def replicate(call: Call) -> Outcome:
    """Handles ReplicateKey. Also needs permission to create keys in the other region."""
    key = _primary(call)
    region = call.get("ReplicaRegion", "")
    authorization.check_region(region)
    there = call._replace(region=call.service.ring.of(region))
    arn = f"{key_store.arn_prefix(region)}key/{key.key_id}"
    tags = tags_of(call.get("Tags") or ())
    kind = authorization.of_kind(key.spec, key.usage, key.origin, multi_region.REPLICA)
    for needed in ("CreateKey", *(("TagResource",) if tags else ())):
        authorization.allowed_anywhere(there._replace(operation=needed), f"{key_store.arn_prefix(region)}key/*", kind)
    if region == key.region or key.key_id in there.region.keys:
        raise KmsApiError("AlreadyExistsException", f"{arn} already exists")
    policy = call.get("Policy") or ""
    primary = replace(key, replica_regions=[*key.replica_regions, region])
    blank = KeyChanged(
        entry=key_store.entry(region, f"key/{key.key_id}"),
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
        blank = replace(blank, **checked_policy(there, policy, arn))
    replica = multi_region.followed(blank, primary)
    found = {
        "ReplicaKeyMetadata": metadata(replica),
        "ReplicaPolicy": policy or authorization.DEFAULT,
        "ReplicaTags": [{"TagKey": name, "TagValue": value} for name, value in tags.items()],
    }
    return Outcome(found, key_store.key_arn(key), (primary, replica))


def update_primary(call: Call) -> Outcome:
    """Handles UpdatePrimaryRegion: a replica becomes the primary key, and the primary key becomes a replica.

    The caller needs permission for both keys.
    """
    key = _primary(call)
    region = call.get("PrimaryRegion", "")
    there = call._replace(region=call.service.ring.of(region))
    if region not in key.replica_regions:
        raise authorization.invalid(f"{key.key_id} does not have a replica key in the specified Region.")
    replica = authorization.use(there, named=key.key_id)
    regions = [key.region if each == region else each for each in key.replica_regions]
    risen = replace(replica, multi_region=multi_region.PRIMARY, primary_region=region, replica_regions=regions)
    return Outcome({}, key_store.key_arn(key), (risen, multi_region.followed(key, risen)))
