"""KMS API operations for grants. A grant allows a principal some operations on a key.

If a principal may create grants only because of a grant, its new grants cannot allow more than its own grant. A grant
is effective as soon as its event is in the topic, until it is retired or revoked. A grant token only identifies the
grant and is not secret.

Source: AWS KMS Developer Guide, "Grants in AWS KMS".
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import GrantChanged, KeyChanged
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Outcome
from sixfold_functions.kms.errors import validation_error
from sixfold_functions.kms.keys import key_store, key_types
from sixfold_functions.kms.operations import keys
from sixfold_functions.shared.aws.members import check_exclusive

GRANTS_MAX = 50_000
"""AWS's limit per key."""
CONSTRAINT_PAIRS_MAX = 8
CONSTRAINT_VALUE_CHARS_MAX = 384
"""AWS's limits for an encryption context in a grant."""
_PRINCIPAL = re.compile(
    r"arn:aws:(iam|sts)::\d{12}:(root|(user|role|assumed-role|federated-user)/[\w+=,.@/-]{1,512})\Z", re.ASCII
)
_OPERATIONS_BY_USAGE: Mapping[str, frozenset[str]] = {
    key_types.ENCRYPT: frozenset({"Encrypt", "Decrypt", "ReEncryptFrom", "ReEncryptTo", "GetPublicKey"}),
    key_types.SIGN: frozenset({"Sign", "Verify", "GetPublicKey"}),
    key_types.MAC: frozenset({"GenerateMac", "VerifyMac"}),
    key_types.AGREE: frozenset({"DeriveSharedSecret", "GetPublicKey"}),
    key_types.ENCAPSULATE: frozenset({"Encapsulate", "Decapsulate", "GetPublicKey"}),
}
"""For all keys but symmetric encryption keys, whose operations are `authorization.CONTEXT_OPERATIONS`."""
_COMMON_OPERATIONS = frozenset({"CreateGrant", "RetireGrant", "DescribeKey"})
_SERVICES = ("GranteeServicePrincipal", "RetiringServicePrincipal", "SourceArn")
"""Parameters of grants for AWS services."""


def create_grant(call: Call) -> Outcome:
    """Handles CreateGrant. If a grant with the same name and parameters exists, returns it."""
    lookup = authorization.find(call, authorization.reject_alias(call, call.get("KeyId", "")))
    key = authorization.authorize(call, lookup, call.operation)
    authorization.check_state(call.operation, key)
    grant = _build_grant(call, key)
    _check_delegated(call, lookup, grant)
    existing_grants = call.region.grants.get(key.key_id, {})
    for existing in existing_grants.values():
        if grant.name and _is_same(existing, grant):
            return Outcome({"GrantId": existing.grant_id, "GrantToken": existing.token}, key_store.format_key_arn(key))
    if len(existing_grants) >= GRANTS_MAX:
        raise AwsError("LimitExceededException", f"A key can have at most {GRANTS_MAX} grants")
    authorization.check_dry_run(call)
    return Outcome({"GrantId": grant.grant_id, "GrantToken": grant.token}, key_store.format_key_arn(key), (grant,))


def _build_grant(call: Call, key: KeyChanged) -> GrantChanged:
    operations = list(dict.fromkeys(call.get("Operations", ())))
    _check_operations(operations, key)
    check_exclusive(call.parameters, "GranteePrincipal", "GranteeServicePrincipal")
    check_exclusive(call.parameters, "RetiringPrincipal", "RetiringServicePrincipal")
    constraints: Mapping[str, Any] = call.get("Constraints") or {}
    for_services = [name for name in _SERVICES if call.get(name) or constraints.get(name)]
    if for_services:
        # Ignoring a constraint would create a grant that allows more than its author intended.
        raise AwsError(
            "UnsupportedOperationException",
            f"{for_services[0]} is only for AWS services, which do not exist here; remove it.",
        )
    if not call.get("GranteePrincipal"):
        raise validation_error("GranteePrincipal is required.")
    equals, subset = (constraints.get(f"EncryptionContext{name}") or {} for name in ("Equals", "Subset"))
    _check_constraint(equals, key)
    _check_constraint(subset, key)
    principal_ids = {}
    for arn in filter(None, (call.get("GranteePrincipal"), call.get("RetiringPrincipal"))):
        unique_id = call.service.identify(arn) if _PRINCIPAL.match(arn) else None
        if unique_id is None:
            raise AwsError("InvalidArnException", f"ARN {arn!r} is not an existing principal")
        if unique_id:
            principal_ids[arn] = unique_id
    # A repeated request must not leave a second grant, which the caller would not know and never revoke.
    token = call.service.request_digest or call.service.entropy(32)
    if call.get("Name"):  # the same call then has the same id, also after the grant was revoked
        identity_fields = [
            key.key_id,
            call.get("Name"),
            call.get("GranteePrincipal"),
            call.get("RetiringPrincipal") or "",
        ]
        identity_fields += [sorted(operations), sorted(equals.items()), sorted(subset.items())]
        token = hashlib.sha256(msgspec.json.encode(identity_fields)).digest()
    grant_id = token.hex()
    return GrantChanged(
        entry=key_store.record_key(call.region.name, f"grant/{key.key_id}/{grant_id}"),
        grant_id=grant_id,
        key_id=key.key_id,
        grantee=call.get("GranteePrincipal"),
        operations=operations,
        issuer=call.caller.arn,
        created_at_ms=call.service.now_ms,
        region=call.region.name,
        retiring=call.get("RetiringPrincipal") or "",
        principal_ids=principal_ids,
        name=call.get("Name") or "",
        token=hashlib.sha256(f"{key.key_id}/{grant_id}".encode()).hexdigest(),
        context_equals=dict(equals),
        context_subset=dict(subset),
    )


def _check_operations(operations: list[str], key: KeyChanged) -> None:
    is_symmetric = key.spec == key_types.SYMMETRIC
    supported = authorization.CONTEXT_OPERATIONS if is_symmetric else _OPERATIONS_BY_USAGE[key.usage]
    for operation in operations:
        if operation not in supported | _COMMON_OPERATIONS:
            raise validation_error(
                f"Grant operation {operation} is not valid for a key with usage {key.usage} and spec {key.spec}"
            )


def _check_constraint(context: Mapping[str, str], key: KeyChanged) -> None:
    if context and key.spec != key_types.SYMMETRIC:
        raise validation_error("Encryption context constraints are only supported for symmetric encryption keys")
    if len(context) > CONSTRAINT_PAIRS_MAX or any(len(text) > CONSTRAINT_VALUE_CHARS_MAX for text in context.values()):
        raise validation_error(
            f"A grant constraint has at most {CONSTRAINT_PAIRS_MAX} pairs, with values of up to "
            f"{CONSTRAINT_VALUE_CHARS_MAX} characters"
        )


def _check_delegated(call: Call, lookup: key_store.KeyLookup, grant: GrantChanged) -> None:
    """Raises AwsError if the new `grant` allows more than the grant that lets the caller create grants."""
    if authorization.is_allowed_by_policy(call, lookup, call.operation):
        return
    for parent in authorization.find_grants(call, grant.key_id, call.operation):
        is_within = not parent.context_equals or grant.context_equals == parent.context_equals
        is_within = (
            is_within and grant.context_subset.items() | grant.context_equals.items() >= parent.context_subset.items()
        )
        if is_within and set(grant.operations) <= set(parent.operations):
            return
    raise AwsError(
        "AccessDeniedException", "The grant would allow more than the grant that allows you to create grants"
    )


def _is_same(existing: GrantChanged, grant: GrantChanged) -> bool:
    ids = {"entry": existing.entry, "grant_id": existing.grant_id, "token": existing.token}
    return replace(grant, created_at_ms=existing.created_at_ms, issuer=existing.issuer, **ids) == existing


def list_grants(call: Call) -> Outcome:
    """Handles ListGrants."""
    check_exclusive(call.parameters, "GranteePrincipal", "GranteeServicePrincipal")
    key = authorization.get_usable_key(call)
    filters = [("GrantId", "grant_id"), ("GranteePrincipal", "grantee")]
    matching = [
        candidate
        for candidate in call.region.grants.get(key.key_id, {}).values()
        if all(not call.get(name) or getattr(candidate, field) == call.get(name) for name, field in filters)
        and not call.get("GranteeServicePrincipal")
    ]
    return Outcome(_paginate(call, matching), key_store.format_key_arn(key))


def list_retirable_grants(call: Call) -> Outcome:
    """Handles ListRetirableGrants: grants of all keys in the region that a principal may retire."""
    authorization.authorize_without_key(call)
    check_exclusive(call.parameters, "RetiringPrincipal", "RetiringServicePrincipal")
    if call.get("RetiringServicePrincipal"):  # no grant has one
        return Outcome(_paginate(call, []))
    if not call.get("RetiringPrincipal"):
        raise validation_error("Expected a RetiringPrincipal or a RetiringServicePrincipal")
    if not _PRINCIPAL.match(call.get("RetiringPrincipal")):
        raise AwsError("InvalidArnException", f"ARN is not valid: {call.get('RetiringPrincipal')}")
    matching = [
        candidate
        for grants in call.region.grants.values()
        for candidate in grants.values()
        if candidate.retiring == call.get("RetiringPrincipal")
    ]
    return Outcome(_paginate(call, matching))


def _paginate(call: Call, grants: Sequence[GrantChanged]) -> dict[str, Any]:
    """Returns a response with one page of `grants`, oldest first."""
    by_age = {f"{grant.created_at_ms:015}/{grant.grant_id}": grant for grant in grants}
    page = keys.paginate(call, by_age, "Grants", default=50)
    return {**page, "Grants": [_describe(call, grant) for grant in page["Grants"]]}


def _describe(call: Call, grant: GrantChanged) -> dict[str, Any]:
    def format_principal(arn: str) -> str:
        """Returns the name to show for a grant's principal: its ARN, or its unique id if the principal was deleted."""
        unique_id = grant.principal_ids.get(arn)
        return arn if unique_id in (None, call.service.identify(arn)) else unique_id

    description: dict[str, Any] = {
        "KeyId": f"{key_store.format_arn_prefix(grant.region)}key/{grant.key_id}",
        "GrantId": grant.grant_id,
        "Name": grant.name,
        "CreationDate": keys.to_datetime(grant.created_at_ms),
        "GranteePrincipal": format_principal(grant.grantee),
        "IssuingAccount": authorization.ROOT_ARN,
        "Operations": list(grant.operations),
    }
    if grant.retiring:
        description["RetiringPrincipal"] = format_principal(grant.retiring)
    constraints = {
        name: pairs
        for name, pairs in (
            ("EncryptionContextEquals", grant.context_equals),
            ("EncryptionContextSubset", grant.context_subset),
        )
        if pairs
    }
    if constraints:
        description["Constraints"] = constraints
    return description


def retire_grant(call: Call) -> Outcome:
    """Handles RetireGrant.

    Allowed for the retiring principal, for the grantee if the grant includes RetireGrant, and by policies.
    """
    grant = _find_grant(call)
    key = call.region.keys[grant.key_id]
    lookup = call.region.find(grant.key_id)
    authorization.authorize_retirement(
        call, lookup, is_named_in_grant=authorization.is_named(call, grant, "RetireGrant")
    )
    authorization.check_state(call.operation, key)
    authorization.check_dry_run(call)
    return Outcome({}, key_store.format_key_arn(key), (replace(grant, retired=True),))


def _find_grant(call: Call) -> GrantChanged:
    if call.get("GrantToken"):
        for grants in call.region.grants.values():
            for candidate in grants.values():
                if candidate.token == call.get("GrantToken"):
                    return candidate
        raise AwsError("InvalidGrantTokenException", "Invalid grant token")
    if not call.get("KeyId") or not call.get("GrantId"):
        raise validation_error("Expected a grant token, or the key's ARN and the grant's id")
    if not call.get("KeyId").startswith("arn:"):
        raise AwsError("NotFoundException", f"Invalid arn {call.get('KeyId')}")
    key = authorization.find(call, call.get("KeyId")).key
    grant = call.region.grants.get(key.key_id if key else "", {}).get(call.get("GrantId"))
    if grant is None:
        raise authorization.cross_account_error(call)
    return grant


def _get_grant(call: Call, key_id: str) -> GrantChanged:
    grant = call.region.grants.get(key_id, {}).get(call.get("GrantId"))
    if grant is None:
        raise AwsError("NotFoundException", f"Grant ID {call.get('GrantId')} not found")
    return grant


def revoke_grant(call: Call) -> Outcome:
    """Handles RevokeGrant. Only a policy can allow this operation; a grant cannot."""
    key = authorization.get_usable_key(call)
    grant = _get_grant(call, key.key_id)
    authorization.check_dry_run(call)
    return Outcome({}, key_store.format_key_arn(key), (replace(grant, retired=True),))
