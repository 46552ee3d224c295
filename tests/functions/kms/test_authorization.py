"""Who may do what: condition keys as AWS KMS has them, permissions on aliases and tags, and what grants cannot say."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from tests.functions.kms.test_import_material import MATERIAL, sent
from tests.functions.kms.test_operations import ALLOWED, DENIED, ROLE, SILENT, Kms, caller, policy, statement

from sixfold_functions.kms import authorization
from sixfold_functions.kms.operations import keys
from sixfold_functions.policy import condition_keys

WHO = caller("r", ALLOWED)
GRANT: dict[str, Any] = {"GranteePrincipal": f"{ROLE}/other", "Operations": ["Decrypt", "Encrypt"]}
SIGNING: dict[str, Any] = {"KeySpec": "RSA_2048", "KeyUsage": "SIGN_VERIFY"}
PSS: dict[str, Any] = {"Message": b"m", "SigningAlgorithm": "RSASSA_PSS_SHA_256"}


DAYS, LOCKOUT = "PendingWindowInDays", "BypassPolicyLockoutSafetyCheck"
CONSTRAINTS = {"EncryptionContextSubset": {"a": "b"}}


@pytest.mark.parametrize(
    ("operation", "test", "key", "value", "denied", "let"),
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
def test_a_denial_holds_for_what_a_call_brings_and_for_what_it_leaves_out(
    operation: str, test: str, key: str, value: str, denied: dict[str, Any], let: dict[str, Any]
) -> None:
    kms = Kms()
    deny = statement("Deny", f"{ROLE}/r", f"kms:{operation}", Condition={test: {f"kms:{key}": value}})
    given = {"CreateGrant": GRANT, "Sign": PSS}.get(operation, {})
    given = {**given, "KeyId": kms.key(**(SIGNING if operation == "Sign" else {}), Policy=policy(deny))}
    assert kms.refused(operation, WHO, **{**given, **denied}) == "AccessDeniedException"
    kms(operation, WHO, **{**given, **let})


def test_a_permission_to_grant_for_aws_resources_lets_nobody_grant_directly() -> None:
    """AWS's console writes it into key policies."""
    kms, condition = Kms(), {"Bool": {"kms:GrantIsForAWSResource": "true"}}
    key = kms.key(Policy=policy(statement("Allow", f"{ROLE}/r", Condition=condition)))
    assert kms.refused("CreateGrant", caller("r", SILENT), KeyId=key, **GRANT) == "AccessDeniedException"


def test_a_key_is_known_by_its_kind() -> None:
    kms = Kms()
    deny = statement("Deny", f"{ROLE}/r", Condition={"StringNotEquals": {"kms:KeySpec": "SYMMETRIC_DEFAULT"}})
    key, other = kms.key(Policy=policy(deny)), kms.key(Policy=policy(deny), **SIGNING)
    kms("DescribeKey", WHO, KeyId=key)
    assert kms.refused("DescribeKey", WHO, KeyId=other) == "AccessDeniedException"


def test_every_key_that_a_policy_may_ask_for_is_in_some_call() -> None:
    given = {f"kms:{name}" for each in authorization.OF_REQUEST.values() for name in each}
    given |= set(authorization.of_kind("", "", "", "PRIMARY"))
    elsewhere = {"CallerAccount", "EncryptionContextKeys", "RequestAlias", "ResourceAliases", "ViaService"}
    known = {name for name in condition_keys.NAMES if name.startswith("kms:")}
    assert known == given | {f"kms:{name}" for name in elsewhere}


def test_a_ciphertext_may_be_kept_with_its_key() -> None:
    kms = Kms()
    deny = statement("Deny", f"{ROLE}/r", "kms:ReEncrypt*", Condition={"Bool": {"kms:ReEncryptOnSameKey": "false"}})
    key, other = kms.key(Policy=policy(deny)), kms.key()
    sealed = kms("Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    kms("ReEncrypt", WHO, CiphertextBlob=sealed, DestinationKeyId=key, DestinationEncryptionContext={"a": "b"})
    for named in ({}, {"SourceKeyId": key}):
        given = {"CiphertextBlob": sealed, "DestinationKeyId": other, **named}
        assert kms.refused("ReEncrypt", WHO, **given) == "AccessDeniedException"


def test_imported_material_may_have_to_end_soon() -> None:
    kms = Kms()
    until = keys.moment(kms.now_ms + 10 * keys.DAY_MS)
    deny = statement("Deny", f"{ROLE}/r", Condition={"DateGreaterThan": {"kms:ValidTo": until.isoformat()}})
    key = kms.key(Origin="EXTERNAL", Policy=policy(deny))
    late = keys.moment(kms.now_ms + 11 * keys.DAY_MS)
    assert kms.refused("ImportKeyMaterial", WHO, **sent(kms, key, MATERIAL), ValidTo=late) == "AccessDeniedException"
    kms("ImportKeyMaterial", WHO, **sent(kms, key, MATERIAL), ValidTo=until)


@pytest.mark.parametrize("name", [f"{ROLE}/*", "arn:aws:iam::000000000000:rolle/r", "r", f"{ROLE}/?"])
def test_a_key_policy_names_nobody_who_cannot_be(name: str) -> None:
    """A denial to a pattern or a misspelt name would deny nothing; AWS refuses it, too."""
    kms = Kms()
    document = policy(statement("Deny", name))
    assert kms.refused("CreateKey", Policy=document) == "MalformedPolicyDocumentException"
    assert kms.refused("PutKeyPolicy", KeyId=kms.key(), Policy=document) == "MalformedPolicyDocumentException"


@pytest.mark.parametrize(("barred", "refused"), [("alias/payments", True), ("key/", True), ("alias/other", False)])
def test_who_moves_an_alias_needs_permission_for_its_name_too(barred: str, refused: bool) -> None:
    """By an alias others choose their key: a policy on its ARN protects it, whatever the keys permit."""
    kms = Kms()
    who = dataclasses.replace(
        caller("r"), permits=lambda _, resource, context: DENIED if barred in resource else ALLOWED
    )
    key, other = kms.key(), kms.key()
    for operation, target in (
        ("CreateAlias", {"TargetKeyId": key}),
        ("UpdateAlias", {"TargetKeyId": other}),
        ("DeleteAlias", {}),
    ):
        call = {"AliasName": "alias/payments", **target}
        if refused:
            assert kms.refused(operation, who, **call) == "AccessDeniedException"
        kms(operation, None if refused else who, **call)


SERVICE, BUCKET = "s3.amazonaws.com", "arn:aws:s3:::bucket"


@pytest.mark.parametrize(
    ("given", "code"),
    [
        ({"GranteePrincipal": f"{ROLE}/r", "Constraints": {"SourceArn": BUCKET}}, "UnsupportedOperationException"),
        ({"GranteeServicePrincipal": SERVICE}, "UnsupportedOperationException"),
        ({"GranteePrincipal": f"{ROLE}/r", "RetiringServicePrincipal": SERVICE}, "UnsupportedOperationException"),
        ({}, "ValidationException"),
    ],
)
def test_a_grant_whose_limits_cannot_be_kept_is_refused(given: dict[str, Any], code: str) -> None:
    kms = Kms()
    key = kms.key()
    assert kms.refused("CreateGrant", KeyId=key, Operations=["Decrypt"], **given) == code
    kms("CreateGrant", KeyId=key, Operations=["Decrypt"], GranteePrincipal=f"{ROLE}/r")
    assert len(kms("ListGrants", KeyId=key)["Grants"]) == 1
    assert kms("ListGrants", KeyId=key, GranteeServicePrincipal=SERVICE)["Grants"] == []
