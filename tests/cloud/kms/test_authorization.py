"""Who may do what: condition keys as AWS KMS has them, permissions on aliases and tags, and what grants cannot say."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from tests.cloud.kms.test_import_material import MATERIAL, build_import
from tests.cloud.kms.test_operations import ALLOWED, DENIED, ROLE, SILENT, Kms, caller, policy, statement

from sixfold_functions.kms.access.condition_keys import REQUEST_CONDITION_KEYS, build_spec_condition_keys
from sixfold_functions.kms.operations import keys
from sixfold_functions.shared.policy import condition_keys

CALLER = caller("r", ALLOWED)
GRANT: dict[str, Any] = {"GranteePrincipal": f"{ROLE}/other", "Operations": ["Decrypt", "Encrypt"]}
SIGNING: dict[str, Any] = {"KeySpec": "RSA_2048", "KeyUsage": "SIGN_VERIFY"}
PSS: dict[str, Any] = {"Message": b"m", "SigningAlgorithm": "RSASSA_PSS_SHA_256"}


DAYS = "PendingWindowInDays"
LOCKOUT = "BypassPolicyLockoutSafetyCheck"
CONSTRAINTS = {"EncryptionContextSubset": {"a": "b"}}


@pytest.mark.parametrize(
    ("operation", "test", "key", "value", "denied", "allowed"),
    [
        ("ScheduleKeyDeletion", "NumericLessThan", f"ScheduleKeyDeletion{DAYS}", "30", {DAYS: 7}, {}),
        ("EnableKeyRotation", "NumericGreaterThan", "RotationPeriodInDays", "180", {}, {"RotationPeriodInDays": 90}),
        ("PutKeyPolicy", "Bool", LOCKOUT, "true", {"Policy": policy(), LOCKOUT: True}, {"Policy": policy()}),
        ("CreateGrant", "ForAnyValue:StringEquals", "GrantOperations", "Decrypt", {}, {"Operations": ["Encrypt"]}),
        ("CreateGrant", "ArnEquals", "GranteePrincipal", f"{ROLE}/other", {}, {"GranteePrincipal": f"{ROLE}/r"}),
        ("CreateGrant", "Null", "GrantConstraintType", "true", {}, {"Constraints": CONSTRAINTS}),
        ("Sign", "StringEquals", "MessageType", "RAW", {}, {"Message": b"d" * 32, "MessageType": "DIGEST"}),
        ("Sign", "StringLike", "SigningAlgorithm", "*_PSS_*", {}, {"SigningAlgorithm": "RSASSA_PKCS1_V1_5_SHA_256"}),
    ],
)
def test_deny_applies_to_explicit_and_default_parameters(
    operation: str, test: str, key: str, value: str, denied: dict[str, Any], allowed: dict[str, Any]
) -> None:
    kms = Kms()
    deny = statement("Deny", f"{ROLE}/r", f"kms:{operation}", Condition={test: {f"kms:{key}": value}})
    parameters = {"CreateGrant": GRANT, "Sign": PSS}.get(operation, {})
    parameters = {**parameters, "KeyId": kms.key(**(SIGNING if operation == "Sign" else {}), Policy=policy(deny))}
    assert kms.rejected(operation, CALLER, **{**parameters, **denied}) == "AccessDeniedException"
    kms(operation, CALLER, **{**parameters, **allowed})


def test_grant_permission_for_aws_resources_does_not_allow_direct_grants() -> None:
    """AWS's console writes it into key policies."""
    kms = Kms()
    condition = {"Bool": {"kms:GrantIsForAWSResource": "true"}}
    key = kms.key(Policy=policy(statement("Allow", f"{ROLE}/r", Condition=condition)))
    assert kms.rejected("CreateGrant", caller("r", SILENT), KeyId=key, **GRANT) == "AccessDeniedException"


def test_policy_can_test_the_key_spec() -> None:
    kms = Kms()
    deny = statement("Deny", f"{ROLE}/r", Condition={"StringNotEquals": {"kms:KeySpec": "SYMMETRIC_DEFAULT"}})
    key = kms.key(Policy=policy(deny))
    other = kms.key(Policy=policy(deny), **SIGNING)
    kms("DescribeKey", CALLER, KeyId=key)
    assert kms.rejected("DescribeKey", CALLER, KeyId=other) == "AccessDeniedException"


def test_every_kms_condition_key_is_set_by_some_call() -> None:
    provided = {f"kms:{name}" for defaults in REQUEST_CONDITION_KEYS.values() for name in defaults}
    provided |= set(build_spec_condition_keys("", "", "", "PRIMARY"))
    elsewhere = {"CallerAccount", "EncryptionContextKeys", "RequestAlias", "ResourceAliases", "ViaService"}
    declared = {name for name in condition_keys.NAMES if name.startswith("kms:")}
    assert declared == provided | {f"kms:{name}" for name in elsewhere}


def test_policy_can_restrict_re_encryption_to_the_same_key() -> None:
    kms = Kms()
    deny = statement("Deny", f"{ROLE}/r", "kms:ReEncrypt*", Condition={"Bool": {"kms:ReEncryptOnSameKey": "false"}})
    key = kms.key(Policy=policy(deny))
    other = kms.key()
    sealed = kms("Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    kms("ReEncrypt", CALLER, CiphertextBlob=sealed, DestinationKeyId=key, DestinationEncryptionContext={"a": "b"})
    for source in ({}, {"SourceKeyId": key}):
        parameters = {"CiphertextBlob": sealed, "DestinationKeyId": other, **source}
        assert kms.rejected("ReEncrypt", CALLER, **parameters) == "AccessDeniedException"


def test_policy_can_limit_the_expiry_of_imported_material() -> None:
    kms = Kms()
    until = keys.to_datetime(kms.now_ms + 10 * keys.DAY_MS)
    deny = statement("Deny", f"{ROLE}/r", Condition={"DateGreaterThan": {"kms:ValidTo": until.isoformat()}})
    key = kms.key(Origin="EXTERNAL", Policy=policy(deny))
    late = keys.to_datetime(kms.now_ms + 11 * keys.DAY_MS)
    assert (
        kms.rejected("ImportKeyMaterial", CALLER, **build_import(kms, key, MATERIAL), ValidTo=late)
        == "AccessDeniedException"
    )
    kms("ImportKeyMaterial", CALLER, **build_import(kms, key, MATERIAL), ValidTo=until)


@pytest.mark.parametrize("name", [f"{ROLE}/*", "arn:aws:iam::000000000000:rolle/r", "r", f"{ROLE}/?"])
def test_key_policy_with_impossible_principal_is_rejected(name: str) -> None:
    """A denial to a pattern or a misspelt name would deny nothing; AWS rejects it, too."""
    kms = Kms()
    document = policy(statement("Deny", name))
    assert kms.rejected("CreateKey", Policy=document) == "MalformedPolicyDocumentException"
    assert kms.rejected("PutKeyPolicy", KeyId=kms.key(), Policy=document) == "MalformedPolicyDocumentException"


@pytest.mark.parametrize(("barred", "rejected"), [("alias/payments", True), ("key/", True), ("alias/other", False)])
def test_changing_an_alias_needs_permission_on_the_alias(barred: str, rejected: bool) -> None:
    """By an alias others choose their key: a policy on its ARN protects it, whatever the keys permit."""
    kms = Kms()
    principal = dataclasses.replace(
        caller("r"), authorize=lambda _, resource, context: DENIED if barred in resource else ALLOWED
    )
    key = kms.key()
    other = kms.key()
    for operation, target in (
        ("CreateAlias", {"TargetKeyId": key}),
        ("UpdateAlias", {"TargetKeyId": other}),
        ("DeleteAlias", {}),
    ):
        call = {"AliasName": "alias/payments", **target}
        if rejected:
            assert kms.rejected(operation, principal, **call) == "AccessDeniedException"
        kms(operation, None if rejected else principal, **call)


SERVICE = "s3.amazonaws.com"
BUCKET = "arn:aws:s3:::bucket"


@pytest.mark.parametrize(
    ("parameters", "code"),
    [
        ({"GranteePrincipal": f"{ROLE}/r", "Constraints": {"SourceArn": BUCKET}}, "UnsupportedOperationException"),
        ({"GranteeServicePrincipal": SERVICE}, "UnsupportedOperationException"),
        ({"GranteePrincipal": f"{ROLE}/r", "RetiringServicePrincipal": SERVICE}, "UnsupportedOperationException"),
        ({}, "ValidationException"),
    ],
)
def test_grant_with_unsupported_constraints_is_rejected(parameters: dict[str, Any], code: str) -> None:
    kms = Kms()
    key = kms.key()
    assert kms.rejected("CreateGrant", KeyId=key, Operations=["Decrypt"], **parameters) == code
    kms("CreateGrant", KeyId=key, Operations=["Decrypt"], GranteePrincipal=f"{ROLE}/r")
    assert len(kms("ListGrants", KeyId=key)["Grants"]) == 1
    assert kms("ListGrants", KeyId=key, GranteeServicePrincipal=SERVICE)["Grants"] == []
