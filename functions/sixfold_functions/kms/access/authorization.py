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

import re

from sixfold.gateway import permissions
from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import GrantChanged, KeyChanged
from sixfold_functions.kms.access.call import Call, Context
from sixfold_functions.kms.access.condition_keys import build_conditions, request_condition_keys, tag_condition_keys
from sixfold_functions.kms.errors import validation_error
from sixfold_functions.kms.keys import key_store, key_types
from sixfold_functions.kms.keys.key_store import KeyLookup
from sixfold_functions.shared.policy import document as policies
from sixfold_functions.shared.policy.document import Principal, Verdict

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


_KEY_ID = re.compile(r"(mrk-[0-9a-f]{32}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})\Z", re.ASCII)


def find(call: Call, key_ref: str) -> KeyLookup:
    """Looks up the KMS key for `key_ref`: a key id, an alias or an ARN. Raises AwsError if its format is invalid."""
    region = call.region
    prefix = key_store.format_arn_prefix(region.name)
    if key_ref.startswith("arn:") and not key_ref.startswith(prefix):
        if key_ref.startswith(f"arn:aws:kms:{region.name}:"):  # a key of another account
            raise cross_account_error(call)
        raise AwsError(
            "NotFoundException", f"Invalid arn {key_ref.split(':')[3] if key_ref.count(':') > 2 else key_ref}"
        )
    local = key_ref.removeprefix(prefix)
    if not local.startswith("alias/") and not _KEY_ID.match(local.removeprefix("key/") if local != key_ref else local):
        raise AwsError("NotFoundException", f"Invalid keyId '{key_ref}'")
    return region.find(key_ref)


def cross_account_error(call: Call, resource: str = "this resource") -> AwsError:
    """Creates the error for a key, grant or ciphertext of another account or Region.

    The error does not show whether that key, grant or ciphertext exists.
    """
    return AwsError(
        "AccessDeniedException",
        f"User: {call.caller.arn} is not authorized to perform: kms:{call.operation} on {resource} because the resource does "
        "not exist in this Region, no resource-based policies allow access, or a resource-based policy explicitly denies "
        "access",
    )


def reject_alias(call: Call, key_ref: str) -> str:
    """Checks the key name `key_ref` and returns it. Raises AwsError for an alias if the operation accepts no alias."""
    if "alias/" in key_ref and call.operation not in ALIAS_OPERATIONS:
        raise AwsError("NotFoundException", f"Invalid keyId '{key_ref}'")
    return key_ref


ALIAS_OPERATIONS = frozenset(
    {"Decapsulate", "Decrypt", "DeriveSharedSecret", "DescribeKey", "Encapsulate", "Encrypt", "GenerateMac"}
    | {"GetPublicKey", "ReEncrypt", "Sign", "Verify", "VerifyMac"}
    | {f"GenerateDataKey{name}" for name in ("", "WithoutPlaintext", "Pair", "PairWithoutPlaintext")}
)
"""Operations that accept an alias as KeyId. Source: AWS KMS API reference, `KeyId` of each operation."""


def check_region(name: str) -> None:
    """Raises AwsError if the name is not valid for a region."""
    if not key_store.REGIONS.match(name):
        raise validation_error(f"region: expected {key_store.REGION} or a name like eu-north-1, found {name[:64]!r}")


def get_usable_key(call: Call, usage: str = "", *, key_ref: str | None = None, action: str = "") -> KeyChanged:
    """Returns the KMS key that a request names. Raises AwsError if the key cannot be used.

    Checks the caller's permission, the key's state and, if `usage` is set, the key's usage.
    """
    key_ref = reject_alias(call, call.get("KeyId", "") if key_ref is None else key_ref)
    action = action or call.operation
    cache_key = (call.region.name, key_ref, call.operation, action, usage)
    cache = call.service.decision_cache
    cached = None if cache is None else cache.get(call.caller, cache_key)
    if isinstance(cached, KeyChanged):
        permissions.report_allowed(f"kms:{action}", key_store.format_key_arn(cached))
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
    """Returns the key if the caller may perform `action` with it. Raises AwsError."""
    cache = call.service.decision_cache
    is_cached = cache is not None and lookup.key is not None and cache.get(call.caller, (action, lookup.arn))
    if not is_cached and (verdict := _find_denial(call, lookup, action, build_conditions(call, lookup))) is not None:
        raise _access_denied_error(call, f"kms:{action}", _describe_key(call, lookup, action), verdict)
    if lookup.key is None:
        if lookup.alias:
            raise AwsError("NotFoundException", f"Alias {lookup.arn} is not found.")
        raise AwsError("NotFoundException", f"Key '{lookup.arn}' does not exist")
    permissions.report_allowed(f"kms:{action}", lookup.arn)  # the key policy or a grant alone can allow it
    # Expired material is unusable immediately. Storing the key without it would destroy it, which needs certainty.
    now_ms = call.service.clock_guard.compute_certain_now_ms() if call.is_mutating else call.service.now_ms
    return key_store.without_expired_material(lookup.key, now_ms)


def _describe_key(call: Call, lookup: KeyLookup, action: str) -> str:
    """Names a key in a denial. Its ARN shows that an alias exists, so the caller's policies must cover that alias."""
    if not lookup.alias:
        return lookup.arn
    alias_arn = key_store.format_arn_prefix(call.region.name) + lookup.alias
    if lookup.key and call.caller.authorize(f"kms:{action}", alias_arn, build_conditions(call, lookup)).allowed:
        return lookup.arn
    return f"the key of {alias_arn}"


def authorize_retirement(call: Call, lookup: KeyLookup, *, is_named_in_grant: bool) -> None:
    """Checks the permission for RetireGrant. Raises AwsError.

    A principal that the grant names needs no Allow, but an explicit Deny applies to it too.
    """
    action = "kms:RetireGrant"
    verdict = evaluate_policies(call, lookup, action, build_conditions(call, lookup))
    if verdict.explicit or not (verdict.allowed or is_named_in_grant):
        raise _access_denied_error(call, action, lookup.arn, verdict)
    permissions.report_allowed(action, lookup.arn)


def authorize_without_key(call: Call, resource: str = "*", extra_context: Context | None = None) -> None:
    """Checks the caller's permission for an operation that names no KMS key, such as CreateKey. Raises AwsError.

    `resource` is the ARN that a policy must allow. `extra_context` holds extra condition keys for the policy, such as
    the type of the new key.
    """
    action = f"kms:{call.operation}"
    context = {"kms:CallerAccount": (key_store.ACCOUNT,), **tag_condition_keys(call), **(extra_context or {})}
    context |= request_condition_keys(call.operation, call.parameters)
    if not (verdict := call.caller.authorize(action, resource, context)).allowed:
        raise _access_denied_error(call, action, resource, verdict)
    permissions.report_allowed(action, resource)


def _access_denied_error(call: Call, action: str, resource: str, verdict: Verdict) -> AwsError:
    return AwsError(
        "AccessDeniedException",
        f"User: {call.caller.arn} is not authorized to perform: {action} on resource: {resource} "
        f"{verdict.format_rejection(action)}",
    )


def _find_denial(call: Call, lookup: KeyLookup, action: str, context: Context) -> Verdict | None:
    """Returns the policy decision that denies `action` on a key; None if policies or a grant allow the action."""
    verdict = evaluate_policies(call, lookup, f"kms:{action}", context)
    if verdict.allowed and not verdict.conditional and call.service.decision_cache is not None:
        call.service.decision_cache.put(call.caller, (action, lookup.arn), True)
    if verdict.allowed or (
        not verdict.denied and lookup.key is not None and find_grants(call, lookup.key.key_id, action)
    ):
        return None
    return verdict


def is_allowed_by_policy(call: Call, lookup: KeyLookup, action: str) -> bool:
    """Returns whether policies alone allow the caller to perform `action` on a key. Grants are ignored."""
    return evaluate_policies(call, lookup, f"kms:{action}", build_conditions(call, lookup)).allowed


def evaluate_policies(call: Call, lookup: KeyLookup, action: str, context: Context) -> Verdict:
    """Returns the combined decision of the caller's own policies and the key policy."""
    identity_verdict = call.caller.authorize(action, lookup.arn, context)
    if identity_verdict.denied or lookup.key is None:
        return identity_verdict
    principals = [Principal("AWS", arn) for arn in call.caller.get_matching_arns(lookup.key.principal_ids)]
    root = Principal("AWS", ROOT_ARN)
    policy = get_key_policy(lookup.key)
    full_context = {**context, **call.caller.get_conditions()}
    direct = policies.evaluate([policy], policies.Request(action, lookup.arn, full_context, tuple(principals)))
    account = policies.evaluate([policy], policies.Request(action, lookup.arn, full_context, (*principals, root)))
    conditional = identity_verdict.conditional or direct.conditional or account.conditional
    if direct.denied or account.denied:
        return account._replace(source=_KEY_POLICY)
    if direct.allowed:
        return direct._replace(conditional=conditional)
    if account.allowed or not identity_verdict.allowed:  # a caller without permission gets the reason of an unknown key
        return identity_verdict._replace(conditional=conditional)
    return account._replace(source=_KEY_POLICY)


_KEY_POLICY = "resource-based policy"


def find_grants(call: Call, key_id: str, operation: str) -> list[GrantChanged]:
    """Returns the grants that allow the caller to perform `operation` with the call's encryption context."""
    pairs = call.get("EncryptionContext") or {}
    return [
        grant
        for grant in call.region.grants.get(key_id, {}).values()
        if is_named(call, grant, operation)
        and (operation not in CONTEXT_OPERATIONS or not grant.context_equals or pairs == grant.context_equals)
        and (operation not in CONTEXT_OPERATIONS or pairs.items() >= grant.context_subset.items())
    ]


def is_named(call: Call, grant: GrantChanged, operation: str) -> bool:
    """Returns whether `grant` gives `operation` to the caller, apart from its constraints."""
    names = call.caller.get_matching_arns(grant.principal_ids)
    is_retiring = operation == "RetireGrant" and grant.retiring in names
    return is_retiring or (grant.grantee in names and operation in grant.operations)


CONTEXT_OPERATIONS = frozenset({"Encrypt", "Decrypt", "ReEncryptFrom", "ReEncryptTo"}) | {
    f"GenerateDataKey{name}" for name in ("", "WithoutPlaintext", "Pair", "PairWithoutPlaintext")
}
"""Operations with an encryption context. Constraints of grants apply only to them."""


def check_state(operation: str, key: KeyChanged) -> None:
    """Raises AwsError if the operation is not allowed in the key's state."""
    rejection = key_types.get_rejection(operation, key.state)
    if rejection is not None:
        raise rejection.to_error(arn=key_store.format_key_arn(key))


def check_usage(operation: str, key: KeyChanged, usage: str) -> None:
    """Raises AwsError if the key's usage is not `usage`."""
    if key.usage != usage:
        raise invalid_usage_error(operation, key)


def invalid_usage_error(operation: str, key: KeyChanged) -> AwsError:
    """Creates the error for a key of the wrong kind."""
    return AwsError(
        "InvalidKeyUsageException",
        f"{key_store.format_key_arn(key)} key usage is {key.usage} which is not valid for {operation}.",
    )


def check_dry_run(call: Call) -> None:
    """Raises AwsError if the request has the parameter DryRun. Use this as the last check of an operation."""
    if call.get("DryRun"):
        raise AwsError("DryRunOperationException", "The request would have succeeded, but the DryRun option is set.")


def check_algorithm(key: KeyChanged, algorithm: str) -> str:
    """Returns `algorithm` if the key supports this algorithm. Raises AwsError otherwise."""
    if algorithm not in key_types.SPECS[key.spec].usages[key.usage]:
        raise AwsError("InvalidKeyUsageException", f"Algorithm {algorithm} is incompatible with key spec {key.spec}.")
    return algorithm
