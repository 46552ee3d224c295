"""Decides whether a caller may perform a KMS operation on a key. Does no I/O.

The checks are in AWS's order: parameters, permission, key, key state, key usage, the operation itself, and DryRun last.
A caller without permission cannot find out whether a key exists.

A caller may use a key if no policy denies it and one of these allows it:

- the key policy, for this caller
- a policy of the caller's role or user, if the key policy names the account's root
- a grant

Sources: AWS KMS Developer Guide, "Determining access to AWS KMS keys", "Grants in AWS KMS".
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

from sixfold_events.types.kms import AliasChanged, GrantChanged, KeyChanged
from sixfold_functions.kms import key_store, key_types
from sixfold_functions.kms.crypto import asymmetric, ciphertext
from sixfold_functions.kms.key_store import KeyLookup, KeyStore, Region
from sixfold_functions.policy import condition_keys
from sixfold_functions.policy import document as policies
from sixfold_functions.policy.document import Principal, Verdict
from sixfold_functions.root_key.file_format import DomainKeys

# Condition keys of a call: its parameters and the properties of the key.
# If a parameter is missing, its default value is used, as in AWS. A caller can therefore not bypass a condition by
# omitting a parameter.
# Source: AWS KMS Developer Guide, "AWS KMS condition keys".

Values = dict[str, tuple[str, ...]]
Defaults = Mapping[str, tuple[str, Any]]
"""Maps condition keys (without `kms:`) to (request parameter, value if the parameter is missing). If that value is
None, the request does not have the condition key."""

ROTATION_DAYS, WINDOW_DAYS = 365, 30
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


def spec_condition_keys(spec: str, usage: str, origin: str, multi_region: str) -> Values:
    """Returns the condition keys for the spec, usage, origin and multi-Region property of a key."""
    context: Values = {
        "kms:KeySpec": (spec,),
        "kms:KeyUsage": (usage,),
        "kms:KeyOrigin": (origin,),
        "kms:MultiRegion": (_to_text(bool(multi_region)),),
    }
    return context | ({"kms:MultiRegionKeyType": (multi_region,)} if multi_region else {})


def key_condition_keys(key: KeyChanged) -> Values:
    """Returns the properties of a KMS key that policy conditions can test: spec, usage, origin and multi-Region."""
    return spec_condition_keys(key.spec, key.usage, key.origin, key.multi_region)


# Key policies.

ROOT_ARN = f"arn:aws:iam::{key_store.ACCOUNT}:root"
POLICY_NAME = "default"
"""The only valid name of a key policy."""
DEFAULT_KEY_POLICY = (
    '{"Version":"2012-10-17","Id":"key-default-1","Statement":[{"Sid":"Enable IAM User Permissions","Effect":"Allow",'
    f'"Principal":{{"AWS":"{ROOT_ARN}"}},"Action":"kms:*","Resource":"*"}}]}}'
)
"""AWS's default key policy: IAM policies decide who may use the key."""


def get_key_policy(key: KeyChanged) -> policies.Policy:
    """Returns the parsed key policy, or the default policy if the key has none."""
    return policies.parse_key_policy(key.policy or DEFAULT_KEY_POLICY)


# Cache of authorization results.
# Only results that do not depend on request conditions are stored. They are valid for one state of keys, roles, users
# and policies, which the user of the cache passes in.

DECISIONS_MAX = 10_000


class DecisionCache:
    """Caches authorization results, each for one Caller object and one question, for example (action, key ARN)."""

    def __init__(self) -> None:
        self._state: object = None
        self._decisions: dict[tuple[Hashable, Hashable], object] = {}

    def for_version(self, state: object) -> DecisionCache:
        """Returns this cache, and clears it first if `state` has changed since the last call.

        `state` identifies the version of all keys and policies on which the results depend.
        """
        if state != self._state or len(self._decisions) > DECISIONS_MAX:
            self._decisions.clear()
            self._state = state
        return self

    def get(self, caller: Hashable, cache_key: Hashable) -> object:
        """Returns the cached result of the permission check `cache_key` for `caller`; None if it is not cached."""
        return self._decisions.get((caller, cache_key))

    def put(self, caller: Hashable, cache_key: Hashable, decision: object) -> None:
        """Stores an authorization result. The result must not depend on the policy conditions of one request."""
        self._decisions[caller, cache_key] = decision


Change = KeyChanged | AliasChanged | GrantChanged
Context = Mapping[str, tuple[str, ...]]
T = TypeVar("T")

_KEY_ID = re.compile(r"(mrk-[0-9a-f]{32}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})\Z", re.ASCII)


class KmsApiError(Exception):
    """The request is rejected with AWS's error `code` and `message`."""

    def __init__(self, code: str, message: str = "") -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message


@dataclass(frozen=True, eq=False)
class Caller:
    """The caller of an operation. Compared by identity, because `DecisionCache` stores results per caller."""

    arn: str
    kind: str
    """`AssumedRole`, `IAMUser`, `FederatedUser` or `Root`."""
    role: str
    issuer: str
    subject: str
    issued_at_s: int
    secret: str
    permits: Callable[[str, str, Context], Verdict]
    """Evaluates the caller's own policies for (action, resource ARN, condition keys)."""
    context: Context = field(default_factory=dict)
    """Condition keys that describe the caller."""
    get_conditions: Callable[[], Context] | None = None
    """Returns the condition keys that describe the caller now. Used instead of `context` if they can change while this
    object exists."""
    access_key_id: str = ""
    names: tuple[str, ...] = ()
    """Other ARNs by which policies and grants can refer to the caller."""
    unique_id: str = ""
    """Unique id of the role or user. It distinguishes a new role from a deleted one with the same name."""

    def __repr__(self) -> str:
        return f"Caller({self.arn})"

    @property
    def conditions(self) -> Context:
        """The current values of the IAM condition keys that describe the caller."""
        return self.context if self.get_conditions is None else self.get_conditions()

    @property
    def arns(self) -> tuple[str, ...]:
        """All ARNs by which policies and grants can refer to the caller."""
        role = (f"arn:aws:iam::{key_store.ACCOUNT}:role/{self.role}",) if self.role else ()
        return (self.arn, *(self.names or role))

    def get_matching_arns(self, principal_ids: Mapping[str, str]) -> tuple[str, ...]:
        """Returns the ARNs by which a stored policy or grant refers to this caller.

        `principal_ids` maps ARNs to the unique ids that were stored with the policy or grant. If the id of an ARN
        differs from the caller's, the ARN belonged to a deleted principal with the same name.
        """
        return tuple(arn for arn in self.arns if principal_ids.get(arn, self.unique_id) == self.unique_id)


class OperationContext(NamedTuple):
    """What KMS operations work with: the key store, the keys that encrypt key material, randomness and the time."""

    key_store: KeyStore
    domain: DomainKeys
    entropy: Callable[[int], bytes]
    now_ms: int
    loader: asymmetric.PrivateKeyCache
    generate: Callable[[str], bytes] = asymmetric.generate
    """Generates a private key for a key spec."""
    validate_private_key: Callable[[bytes], tuple[str, bytes]] = asymmetric.validate_private_key
    """Validates an imported private key. Returns (key spec, private key)."""
    decision_cache: DecisionCache | None = None
    """Cache of authorization results."""
    identify: policies.Identify = lambda _: ""
    """Returns the unique id of the principal with this ARN."""


class Call(NamedTuple):
    """One KMS API request: the operation, its parameters, the region and the caller."""

    operation: str
    parameters: Mapping[str, Any]
    """Parameters as in AWS's API."""
    region: Region
    caller: Caller
    service: OperationContext

    def get(self, name: str, default: Any = None) -> Any:
        """Returns the request's parameter `name`, or `default` if the request does not have it."""
        return self.parameters.get(name, default)


@dataclass(frozen=True)
class Outcome:
    """The result of a successful KMS operation: the response, the key that was used, and the changes to store."""

    result: Mapping[str, Any] = field(default_factory=dict)
    """Response as in AWS's API."""
    arn: str = ""
    """ARN of the key that was used."""
    changes: Sequence[Change] = ()
    source_arn: str = ""
    """For ReEncrypt, the ARN of the key that decrypted the input."""


def validation_error(message: str) -> KmsApiError:
    """Creates the error for an invalid parameter."""
    return KmsApiError("ValidationException", message)


def find(call: Call, key_ref: str) -> KeyLookup:
    """Looks up the KMS key for `key_ref`: a key id, an alias or an ARN. Raises KmsApiError if its format is invalid."""
    region = call.region
    prefix = key_store.arn_prefix(region.name)
    if key_ref.startswith("arn:") and not key_ref.startswith(prefix):
        if key_ref.startswith(f"arn:aws:kms:{region.name}:"):  # a key of another account
            raise cross_account_error(call)
        raise KmsApiError(
            "NotFoundException", f"Invalid arn {key_ref.split(':')[3] if key_ref.count(':') > 2 else key_ref}"
        )
    local = key_ref.removeprefix(prefix)
    if not local.startswith("alias/") and not _KEY_ID.match(local.removeprefix("key/") if local != key_ref else local):
        raise KmsApiError("NotFoundException", f"Invalid keyId '{key_ref}'")
    return region.find(key_ref)


def cross_account_error(call: Call, resource: str = "this resource") -> KmsApiError:
    """Creates the error for a key, grant or ciphertext of another account or Region.

    The error does not show whether that key, grant or ciphertext exists.
    """
    return KmsApiError(
        "AccessDeniedException",
        f"User: {call.caller.arn} is not authorized to perform: kms:{call.operation} on {resource} because the resource does "
        "not exist in this Region, no resource-based policies allow access, or a resource-based policy explicitly denies "
        "access",
    )


def reject_alias(call: Call, key_ref: str) -> str:
    """Checks the key name `key_ref` and returns it. Raises KmsApiError for an alias if the operation accepts no alias."""
    if "alias/" in key_ref and call.operation not in ALIAS_OPERATIONS:
        raise KmsApiError("NotFoundException", f"Invalid keyId '{key_ref}'")
    return key_ref


ALIAS_OPERATIONS = frozenset(
    {"Decapsulate", "Decrypt", "DeriveSharedSecret", "DescribeKey", "Encapsulate", "Encrypt", "GenerateMac"}
    | {"GetPublicKey", "ReEncrypt", "Sign", "Verify", "VerifyMac"}
    | {f"GenerateDataKey{name}" for name in ("", "WithoutPlaintext", "Pair", "PairWithoutPlaintext")}
)
"""Operations that accept an alias as KeyId. Source: AWS KMS API reference, `KeyId` of each operation."""


def check_region(name: str) -> None:
    """Raises KmsApiError if the name is not valid for a region."""
    if not key_store.REGIONS.match(name):
        raise validation_error(f"region: expected {key_store.REGION} or a name like eu-north-1, found {name[:64]!r}")


def get_usable_key(call: Call, usage: str = "", *, key_ref: str | None = None, action: str = "") -> KeyChanged:
    """Returns the KMS key that a request names. Raises KmsApiError if the key cannot be used.

    Checks the caller's permission, the key's state and, if `usage` is set, the key's usage.
    """
    key_ref, action = (
        reject_alias(call, call.get("KeyId", "") if key_ref is None else key_ref),
        action or call.operation,
    )
    cache_key = (call.region.name, key_ref, call.operation, action, usage)
    cache = call.service.decision_cache
    cached = None if cache is None else cache.get(call.caller, cache_key)
    if isinstance(cached, KeyChanged):
        return cached
    lookup = find(call, key_ref)
    key = authorize(call, lookup, action)
    check_state(call.operation, key)
    if usage:
        check_usage(call.operation, key, usage)
    # Results for keys with imported material are not cached, because the material can expire without an event.
    if cache is not None and cache.get(call.caller, (action, lookup.arn)) and key.origin == "AWS_KMS":
        cache.put(call.caller, cache_key, key)
    return key


def authorize(call: Call, lookup: KeyLookup, action: str) -> KeyChanged:
    """Returns the key if the caller may perform `action` with it. Raises KmsApiError."""
    cache = call.service.decision_cache
    is_cached = cache is not None and lookup.key is not None and cache.get(call.caller, (action, lookup.arn))
    if not is_cached and (verdict := _find_denial(call, lookup, action, build_conditions(call, lookup))) is not None:
        raise KmsApiError(
            "AccessDeniedException",
            f"User: {call.caller.arn} is not authorized to perform: kms:{action} on resource: {lookup.arn} "
            f"{verdict.rejection(f'kms:{action}')}",
        )
    if lookup.key is None:
        if lookup.alias:
            raise KmsApiError("NotFoundException", f"Alias {lookup.arn} is not found.")
        raise KmsApiError("NotFoundException", f"Key '{lookup.arn}' does not exist")
    return key_store.without_expired_material(lookup.key, call.service.now_ms)


def authorize_without_key(call: Call, resource: str = "*", extra_context: Context | None = None) -> None:
    """Checks the caller's permission for an operation that names no KMS key, such as CreateKey. Raises KmsApiError.

    `resource` is the ARN that a policy must allow. `extra_context` holds extra condition keys for the policy, such as the type
    of the new key.
    """
    action = f"kms:{call.operation}"
    context = {"kms:CallerAccount": (key_store.ACCOUNT,), **tag_condition_keys(call), **(extra_context or {})}
    context |= request_condition_keys(call.operation, call.parameters)
    if not (verdict := call.caller.permits(action, resource, context)).allowed:
        raise KmsApiError(
            "AccessDeniedException",
            f"User: {call.caller.arn} is not authorized to perform: {action} on resource: {resource} "
            f"{verdict.rejection(action)}",
        )


def build_conditions(call: Call, lookup: KeyLookup) -> dict[str, tuple[str, ...]]:
    """Returns the values that policy conditions can test for a request on a KMS key, by condition key."""
    pairs = call.get("EncryptionContext") or {}
    context: dict[str, tuple[str, ...]] = {f"kms:EncryptionContext:{name}": (value,) for name, value in pairs.items()}
    context["kms:EncryptionContextKeys"] = tuple(sorted(pairs))
    context["kms:CallerAccount"] = (key_store.ACCOUNT,)
    if lookup.alias:
        context["kms:RequestAlias"] = (lookup.alias,)
    if lookup.key:
        context["kms:ResourceAliases"] = call.region.list_aliases(lookup.key.key_id)
        context |= {f"{condition_keys.RESOURCE_TAG}{name}": (value,) for name, value in lookup.key.tags.items()}
        context |= key_condition_keys(lookup.key)
    if call.operation in TAG_OPERATIONS:
        context |= tag_condition_keys(call)
    return context | request_condition_keys(call.operation, call.parameters)


TAG_OPERATIONS = frozenset({"TagResource", "UntagResource"})
"""Operations on an existing key that add or remove tags."""


def tag_condition_keys(call: Call) -> dict[str, tuple[str, ...]]:
    """Returns the condition keys for the tags that a call adds or removes."""
    tags = {tag["TagKey"]: (tag["TagValue"],) for tag in call.get("Tags") or ()}
    names = (*tags, *(call.get("TagKeys") or ()))
    context = {f"{condition_keys.REQUEST_TAG}{name}": value for name, value in tags.items()}
    return context | ({"aws:TagKeys": names} if names else {})


def _find_denial(call: Call, lookup: KeyLookup, action: str, context: Context) -> Verdict | None:
    """Returns the policy decision that denies `action` on a key; None if policies or a grant allow the action."""
    verdict = _evaluate_policies(call, lookup, f"kms:{action}", context)
    if verdict.allowed and not verdict.conditional and call.service.decision_cache is not None:
        call.service.decision_cache.put(call.caller, (action, lookup.arn), True)
    if verdict.allowed or (
        not verdict.denied and lookup.key is not None and find_grants(call, lookup.key.key_id, action)
    ):
        return None
    return verdict


def is_allowed_by_policy(call: Call, lookup: KeyLookup, action: str) -> bool:
    """Returns whether policies alone allow the caller to perform `action` on a key. Grants are ignored."""
    return _evaluate_policies(call, lookup, f"kms:{action}", build_conditions(call, lookup)).allowed


def _evaluate_policies(call: Call, lookup: KeyLookup, action: str, context: Context) -> Verdict:
    """Returns the combined decision of the caller's own policies and the key policy."""
    identity_verdict = call.caller.permits(action, lookup.arn, context)
    if identity_verdict.denied or lookup.key is None:
        return identity_verdict
    principals = [Principal("AWS", arn) for arn in call.caller.get_matching_arns(lookup.key.principal_ids)]
    root = Principal("AWS", ROOT_ARN)
    policy = get_key_policy(lookup.key)
    full_context = {**context, **call.caller.conditions}
    direct = policies.evaluate([policy], policies.Request(action, lookup.arn, full_context, tuple(principals)))
    account = policies.evaluate([policy], policies.Request(action, lookup.arn, full_context, (*principals, root)))
    conditional = identity_verdict.conditional or direct.conditional or account.conditional
    if direct.denied or account.denied:
        return account._replace(source=_KEY_POLICY)
    if direct.allowed:
        return direct._replace(conditional=conditional)
    return (
        identity_verdict._replace(conditional=conditional) if account.allowed else account._replace(source=_KEY_POLICY)
    )


_KEY_POLICY = "resource-based policy"


def find_grants(call: Call, key_id: str, operation: str) -> list[GrantChanged]:
    """Returns the grants that allow the caller to perform `operation` with the call's encryption context."""
    pairs = call.get("EncryptionContext") or {}
    return [
        grant
        for grant in call.region.grants.get(key_id, {}).values()
        if grant.grantee in call.caller.get_matching_arns(grant.principal_ids)
        and operation in grant.operations
        and (operation not in CONTEXT_OPERATIONS or not grant.context_equals or pairs == grant.context_equals)
        and (operation not in CONTEXT_OPERATIONS or pairs.items() >= grant.context_subset.items())
    ]


CONTEXT_OPERATIONS = frozenset({"Encrypt", "Decrypt", "ReEncryptFrom", "ReEncryptTo"}) | {
    f"GenerateDataKey{name}" for name in ("", "WithoutPlaintext", "Pair", "PairWithoutPlaintext")
}
"""Operations with an encryption context. Constraints of grants apply only to them."""


def check_state(operation: str, key: KeyChanged) -> None:
    """Raises KmsApiError if the operation is not allowed in the key's state."""
    rejection = key_types.get_rejection(operation, key_types.parse_state(key.state), key_store.key_arn(key))
    if rejection is not None:
        raise KmsApiError(rejection.code, rejection.message)


def check_usage(operation: str, key: KeyChanged, usage: str) -> None:
    """Raises KmsApiError if the key's usage is not `usage`."""
    if key.usage != usage:
        raise KmsApiError(
            "InvalidKeyUsageException",
            f"{key_store.key_arn(key)} key usage is {key.usage} which is not valid for {operation}.",
        )


def check_dry_run(call: Call) -> None:
    """Raises KmsApiError if the request has the parameter DryRun. Use this as the last check of an operation."""
    if call.get("DryRun"):
        raise KmsApiError("DryRunOperationException", "The request would have succeeded, but the DryRun option is set.")


def check_algorithm(key: KeyChanged, algorithm: str) -> str:
    """Returns `algorithm` if the key supports this algorithm. Raises KmsApiError otherwise."""
    if algorithm not in key_types.SPECS[key.spec].usages[key.usage]:
        raise KmsApiError(
            "InvalidKeyUsageException", f"Algorithm {algorithm} is incompatible with key spec {key.spec}."
        )
    return algorithm


def unwrap_material(call: Call, key: KeyChanged, version: str = "") -> bytes:
    """Returns the decrypted key material of `version`, by default the current version. Raises KmsApiError."""
    return _unwrap(key_store.unwrap, call, key, version)


def get_cipher(call: Call, key: KeyChanged, version: str = "") -> ciphertext.Key:
    """Returns the cipher of a symmetric key. Raises KmsApiError.

    `version` selects the version of the key's material; the default is the current one.
    """
    return _unwrap(key_store.get_cipher, call, key, version)


def _unwrap(unwrap: Callable[[DomainKeys, KeyChanged, str], T], call: Call, key: KeyChanged, version: str) -> T:
    domain = call.service.domain
    if key.root_id != domain.root_id:
        raise KmsApiError(
            "KMSInternalException",
            f"{key_store.key_arn(key)} is encrypted with root key {key.root_id}, but the current root key is "
            f"{domain.root_id}; restore the root key",
        )
    try:
        return unwrap(domain, key, version or key.current_version)
    except (ciphertext.InvalidBlobError, KeyError) as error:
        raise KmsApiError(
            "KMSInternalException", f"the stored material of {key_store.key_arn(key)} is damaged or was modified"
        ) from error
