"""Condition keys of a KMS call: its parameters and the properties of the key. Does no I/O.

If a parameter is missing, its default value is used, as in AWS. A caller can therefore not bypass a condition by
omitting a parameter.

Source: AWS KMS Developer Guide, "AWS KMS condition keys".
"""

from __future__ import annotations

import datetime
from collections.abc import Mapping
from typing import Any

from sixfold_functions.kms.access.call import Call
from sixfold_functions.kms.keys import key_store, key_types
from sixfold_functions.kms.keys.key_store import KeyLookup
from sixfold_functions.shared.policy.condition_keys import RESOURCE_TAG, from_request_tags

Values = dict[str, tuple[str, ...]]
Defaults = Mapping[str, tuple[str, Any]]
"""Maps condition keys (without `kms:`) to (request parameter, value if the parameter is missing). If that value is
None, the request does not have the condition key."""

ROTATION_DAYS = 365
WINDOW_DAYS = 30
"""AWS's defaults for the rotation period and for the waiting period before deletion."""
_ALGORITHM: Defaults = {"EncryptionAlgorithm": ("EncryptionAlgorithm", key_types.SYMMETRIC)}
_PAIR: Defaults = {**_ALGORITHM, "DataKeyPairSpec": ("KeyPairSpec", None)}
_SIGNATURE: Defaults = {"SigningAlgorithm": ("SigningAlgorithm", None), "MessageType": ("MessageType", "RAW")}
_MAC: Defaults = {"MacAlgorithm": ("MacAlgorithm", None)}
_LOCKOUT: Defaults = {"BypassPolicyLockoutSafetyCheck": ("BypassPolicyLockoutSafetyCheck", False)}
_NAME: Defaults = {"PolicyName": ("PolicyName", "default")}
_SERVICE: Defaults = {"GrantIsForAWSResource": ("", False)}
"""Always false: no AWS service makes calls on behalf of a user."""

REQUEST_CONDITION_KEYS: Mapping[str, Defaults] = {
    "CreateGrant": {
        **_SERVICE,
        "GranteePrincipal": ("GranteePrincipal", None),
        "GrantOperations": ("Operations", None),
        "GrantConstraintType": ("Constraints", None),
        "RetiringPrincipal": ("RetiringPrincipal", None),
    },
    "CreateKey": _LOCKOUT,
    "Decrypt": _ALGORITHM,
    "DeriveSharedSecret": {"KeyAgreementAlgorithm": ("KeyAgreementAlgorithm", None)},
    "EnableKeyRotation": {"RotationPeriodInDays": ("RotationPeriodInDays", ROTATION_DAYS)},
    "Encrypt": _ALGORITHM,
    "GenerateDataKey": _ALGORITHM,
    "GenerateDataKeyPair": _PAIR,
    "GenerateDataKeyPairWithoutPlaintext": _PAIR,
    "GenerateDataKeyWithoutPlaintext": _ALGORITHM,
    "GenerateMac": _MAC,
    "GetKeyPolicy": _NAME,
    "GetParametersForImport": {
        "WrappingAlgorithm": ("WrappingAlgorithm", None),
        "WrappingKeySpec": ("WrappingKeySpec", None),
    },
    "ImportKeyMaterial": {
        "ExpirationModel": ("ExpirationModel", "KEY_MATERIAL_EXPIRES"),
        "ValidTo": ("ValidTo", None),
    },
    "ListGrants": _SERVICE,
    "PutKeyPolicy": {**_LOCKOUT, **_NAME},
    "ReEncrypt": {**_ALGORITHM, "ReEncryptOnSameKey": ("ReEncryptOnSameKey", None)},
    "ReplicateKey": {"ReplicaRegion": ("ReplicaRegion", None)},
    "RevokeGrant": _SERVICE,
    "ScheduleKeyDeletion": {"ScheduleKeyDeletionPendingWindowInDays": ("PendingWindowInDays", WINDOW_DAYS)},
    "Sign": _SIGNATURE,
    "UpdatePrimaryRegion": {"PrimaryRegion": ("PrimaryRegion", None)},
    "Verify": _SIGNATURE,
    "VerifyMac": _MAC,
}


def request_condition_keys(operation: str, parameters: Mapping[str, Any]) -> Values:
    """Returns the policy condition keys, such as `kms:SigningAlgorithm`, for the parameters of a KMS call."""
    context = {}
    for name, (parameter, default) in REQUEST_CONDITION_KEYS.get(operation, {}).items():
        value = parameters.get(parameter)
        value = default if value is None else value
        if value is not None:
            context[f"kms:{name}"] = (
                tuple(map(_to_text, value)) if isinstance(value, list | dict) else (_to_text(value),)
            )
    return context


def _to_text(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return value.isoformat() if isinstance(value, datetime.datetime) else str(value)


def build_spec_condition_keys(spec: str, usage: str, origin: str, multi_region: str) -> Values:
    """Returns the condition keys for the spec, usage, origin and multi-Region property of a key."""
    context: Values = {
        "kms:KeySpec": (spec,),
        "kms:KeyUsage": (usage,),
        "kms:KeyOrigin": (origin,),
        "kms:MultiRegion": (_to_text(bool(multi_region)),),
    }
    return context | ({"kms:MultiRegionKeyType": (multi_region,)} if multi_region else {})


def build_conditions(call: Call, lookup: KeyLookup) -> dict[str, tuple[str, ...]]:
    """Returns the values that policy conditions can test for a request on a KMS key, by condition key."""
    pairs = call.get("EncryptionContext") or {}
    context: dict[str, tuple[str, ...]] = {f"kms:EncryptionContext:{name}": (value,) for name, value in pairs.items()}
    context["kms:EncryptionContextKeys"] = tuple(sorted(pairs))
    context["kms:CallerAccount"] = (key_store.ACCOUNT,)
    if lookup.alias:
        context["kms:RequestAlias"] = (lookup.alias,)
    key = lookup.key
    if key:
        context["kms:ResourceAliases"] = call.region.list_aliases(key.key_id)
        context |= {f"{RESOURCE_TAG}{name}": (value,) for name, value in key.tags.items()}
        context |= build_spec_condition_keys(key.spec, key.usage, key.origin, key.multi_region)
    if call.operation in TAG_OPERATIONS:
        context |= tag_condition_keys(call)
    return context | request_condition_keys(call.operation, call.parameters)


TAG_OPERATIONS = frozenset({"TagResource", "UntagResource"})
"""Operations on an existing key that add or remove tags."""


def tag_condition_keys(call: Call) -> dict[str, tuple[str, ...]]:
    """Returns the condition keys for the tags that a call adds or removes."""
    tags = {tag["TagKey"]: tag["TagValue"] for tag in call.get("Tags") or ()}
    return from_request_tags(tags, call.get("TagKeys") or ())
