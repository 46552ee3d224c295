"""KMS API operations for keys: create, describe, list, enable, disable, tag and set policies."""

from __future__ import annotations

import datetime
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.access import authorization, condition_keys
from sixfold_functions.kms.access.call import Call, Context, Outcome
from sixfold_functions.kms.crypto import asymmetric, ciphertext
from sixfold_functions.kms.errors import validation_error
from sixfold_functions.kms.keys import key_store, key_types
from sixfold_functions.kms.operations import replica_sync
from sixfold_functions.kms.operations.replica_sync import PRIMARY
from sixfold_functions.shared.aws import paging
from sixfold_functions.shared.aws.tags import TAGS_MAX, ErrorTemplate, TagRules
from sixfold_functions.shared.policy import document
from sixfold_functions.shared.policy.document import (
    MalformedPolicyError,
    Principal,
    Request,
    evaluate,
    parse_key_policy,
)

DAY_MS = key_store.DAY_MS
PENDING = "PENDING_ROTATION"
PENDING_IMPORTS = "PENDING_MULTI_REGION_IMPORT_AND_ROTATION"


def to_datetime(at_ms: int) -> datetime.datetime:
    """Converts Unix milliseconds to a datetime in UTC."""
    return datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC)


def format_metadata(key: KeyChanged) -> dict[str, Any]:
    """Describes a key in the structure `KeyMetadata` of the AWS KMS API."""
    algorithms = key_types.SPECS[key.spec].usages[key.usage]
    description: dict[str, Any] = {
        "AWSAccountId": key_store.ACCOUNT,
        "KeyId": key.key_id,
        "Arn": key_store.format_key_arn(key),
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
    if key.state == replica_sync.PENDING_REPLICA_DELETION:
        description["PendingDeletionWindowInDays"] = key.deletion_days
    if key.state == "PendingDeletion":
        description["DeletionDate"] = to_datetime(key.deletion_at_ms)
    if key.origin == key_store.EXTERNAL and key.versions:
        ends_ms = key_store.find_next_expiry_ms(key)
        description["ExpirationModel"] = to_expiration_model(ends_ms)
        if ends_ms:
            description["ValidTo"] = to_datetime(ends_ms)
    if key.spec == key_types.SYMMETRIC and key.current_version:
        description["CurrentKeyMaterialId"] = to_material_id(key.current_version)
    return description


def format_regions(key: KeyChanged) -> dict[str, object]:
    """Returns the primary and replica regions of a key, in the format of AWS's `MultiRegionConfiguration`."""

    def describe_key_in(region: str) -> dict[str, str]:
        return {"Arn": f"{key_store.format_arn_prefix(region)}key/{key.key_id}", "Region": region}

    return {
        "MultiRegionKeyType": key.multi_region,
        "PrimaryKey": describe_key_in(key.primary_region),
        "ReplicaKeys": [describe_key_in(region) for region in key.replica_regions],
    }


def format_material(key: KeyChanged, version: str, *, is_missing_in_replica: bool = False) -> dict[str, Any]:
    """Formats a version of key material as an entry of the ListKeyRotations response.

    `is_missing_in_replica` means that this material must still be imported into a replica key.
    """
    metadata = key_store.get_version_metadata(key, version)
    pending_state = PENDING_IMPORTS if is_missing_in_replica else PENDING
    if version == key.current_version:
        state = "CURRENT"
    elif metadata.waits:
        state = pending_state
    else:
        state = "NON_CURRENT"
    description: dict[str, Any] = {
        "KeyId": key.key_id,
        "KeyMaterialId": to_material_id(version),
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
        description["ExpirationModel"] = to_expiration_model(metadata.ends_ms)
        if metadata.ends_ms:
            description["ValidTo"] = to_datetime(metadata.ends_ms)
    return description


def to_expiration_model(ends_ms: int) -> str:
    """Returns AWS's ExpirationModel for imported material that expires at `ends_ms`, where 0 means never."""
    return "KEY_MATERIAL_EXPIRES" if ends_ms else "KEY_MATERIAL_DOES_NOT_EXPIRE"


def to_material_id(version: str) -> str:
    """Converts a version id (32 hex digits) to AWS's KeyMaterialId (64 hex digits) by writing it twice."""
    return version + version


def paginate(call: Call, items: Mapping[str, Any], member: str, *, default: int = 100) -> dict[str, Any]:
    """Returns a response with the page of `items` that the request's `Limit` and `Marker` select.

    The page is in the field named `member`, in the order of the keys of `items`. An item's key must not depend on other
    items. Raises AwsError if the marker is invalid.
    """
    page = paging.select_page(
        items.items(),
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
    origin = call.get("Origin", "AWS_KMS")
    multi_region = PRIMARY if call.get("MultiRegion") else ""
    spec_context = condition_keys.build_spec_condition_keys(spec.name, usage, origin, multi_region)
    authorize_creation(call, spec_context)
    if origin not in ("AWS_KMS", "EXTERNAL") or call.get("CustomKeyStoreId") or call.get("XksKeyId"):
        raise AwsError("UnsupportedOperationException", "Custom key stores are not supported.")
    foreign_root_ids = service.key_store.list_root_ids() - {service.domain.root_id}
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
    return Outcome({"KeyMetadata": format_metadata(key)}, key_store.format_key_arn(key), (key,))


def authorize_creation(call: Call, spec_context: Context) -> None:
    """Raises AwsError unless the caller may create a key in the call's region, and give it the request's tags."""
    resource = f"{key_store.format_arn_prefix(call.region.name)}key/*"
    for operation in ("CreateKey", *(("TagResource",) if call.get("Tags") else ())):
        authorization.authorize_without_key(call._replace(operation=operation), resource, spec_context)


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
    size = asymmetric.get_key_size_bytes(spec.name) if spec.name.startswith("HMAC_") else ciphertext.KEY_BYTES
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
    return validate_policy(call, text, f"{key_store.format_arn_prefix(call.region.name)}key/{key_id}")


def validate_policy(call: Call, text: str, arn: str) -> StoredPolicy:
    """Validates `text` as the policy of the KMS key `arn`. Raises AwsError if it is invalid.

    The policy must also allow the caller to change it later, unless the request sets `BypassPolicyLockoutSafetyCheck`.
    """
    try:
        policy = parse_key_policy(text)
    except MalformedPolicyError as error:
        raise AwsError("MalformedPolicyDocumentException", str(error)) from error
    for principal in (statement_principal for statement in policy for statement_principal in statement.principals):
        if problem := document.find_principal_problem(principal):
            raise AwsError("MalformedPolicyDocumentException", problem)
    if not call.get("BypassPolicyLockoutSafetyCheck"):
        names = [Principal("AWS", arn) for arn in (*call.caller.arns, authorization.ROOT_ARN)]
        request = Request("kms:PutKeyPolicy", arn, call.caller.get_conditions(), names)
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
    return Outcome({"KeyMetadata": format_metadata(key)}, key_store.format_key_arn(key))


def list_keys(call: Call) -> Outcome:
    """Handles ListKeys, sorted by id."""
    authorization.authorize_without_key(call)
    keys = {
        key_id: {"KeyId": key_id, "KeyArn": key_store.format_key_arn(key)} for key_id, key in call.region.keys.items()
    }
    lists_own_keys = "SELF" in (call.get("ResourceOwners") or ["SELF"])  # no other account shares keys
    return Outcome(paginate(call, keys if lists_own_keys else {}, "Keys"))


def enable_key(call: Call) -> Outcome:
    """Handles EnableKey."""
    key = authorization.get_usable_key(call)
    return Outcome({}, key_store.format_key_arn(key), (replace(key, state="Enabled"),))


def disable_key(call: Call) -> Outcome:
    """Handles DisableKey."""
    key = authorization.get_usable_key(call)
    return Outcome({}, key_store.format_key_arn(key), (replace(key, state="Disabled"),))


def update_description(call: Call) -> Outcome:
    """Handles UpdateKeyDescription."""
    key = authorization.get_usable_key(call)
    text = check_description(call.get("Description", ""))
    return Outcome({}, key_store.format_key_arn(key), (replace(key, description=text),))


def tag_resource(call: Call) -> Outcome:
    """Handles TagResource."""
    key = authorization.get_usable_key(call)
    tags = _TAG_RULES.merge(key.tags, parse_tags(call.get("Tags", ())))
    return Outcome({}, key_store.format_key_arn(key), (replace(key, tags=tags),))


def untag_resource(call: Call) -> Outcome:
    """Handles UntagResource. Tags that do not exist are ignored."""
    key = authorization.get_usable_key(call)
    remaining = _TAG_RULES.remove(key.tags, call.get("TagKeys", ()))
    return Outcome({}, key_store.format_key_arn(key), (replace(key, tags=remaining),))


def list_tags(call: Call) -> Outcome:
    """Handles ListResourceTags."""
    key = authorization.get_usable_key(call)
    tags = {name: {"TagKey": name, "TagValue": value} for name, value in key.tags.items()}
    return Outcome(paginate(call, tags, "Tags", default=50), key_store.format_key_arn(key))


def get_policy(call: Call) -> Outcome:
    """Handles GetKeyPolicy."""
    key = authorization.get_usable_key(call)
    _check_name(call)
    text = document.replace_deleted_principals(
        key.policy or authorization.DEFAULT_KEY_POLICY, key.principal_ids, call.service.identify
    )
    return Outcome({"Policy": text, "PolicyName": authorization.POLICY_NAME}, key_store.format_key_arn(key))


def put_policy(call: Call) -> Outcome:
    """Handles PutKeyPolicy."""
    key = authorization.get_usable_key(call)
    _check_name(call)
    stored = validate_policy(call, call.get("Policy", ""), key_store.format_key_arn(key))
    return Outcome({}, key_store.format_key_arn(key), (replace(key, **stored),))


def list_policies(call: Call) -> Outcome:
    """Handles ListKeyPolicies. Each key has exactly one policy."""
    key = authorization.get_usable_key(call)
    return Outcome({"PolicyNames": [authorization.POLICY_NAME], "Truncated": False}, key_store.format_key_arn(key))


def _check_name(call: Call) -> None:
    if call.get("PolicyName", authorization.POLICY_NAME) != authorization.POLICY_NAME:
        raise validation_error("Invalid policy name")
