"""Operations on keys, without any bus: what falls due, what grants may hand on, what a policy of a key decides."""

from __future__ import annotations

import copy
import dataclasses
import functools
import json
import os
from collections.abc import Mapping
from typing import Any

import pytest

from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms import authorization, key_store, multi_region
from sixfold_functions.kms.crypto import asymmetric
from sixfold_functions.kms.operations import lifecycle, table
from sixfold_functions.policy import document
from sixfold_functions.root_key import file_format

NOW_MS = 1_790_000_000_000
DAY_MS = lifecycle.DAY_MS
DOMAIN = file_format.DomainKeys(b"d" * 32, "00" * 8)
ALLOWED, SILENT = document.Verdict(True, "a statement"), document.Verdict(False, "implicit")
DENIED = document.Verdict(False, "a denial", denied=True)
ROLE = "arn:aws:iam::000000000000:role"


@functools.cache
def caller(role: str = "", own: document.Verdict = ALLOWED) -> authorization.Caller:
    """The operator, or a session of `role` whose own policies say this; the same one each time, as a process has it."""
    return authorization.Caller(
        arn=f"arn:aws:sts::000000000000:assumed-role/{role}/s" if role else authorization.ROOT_ARN,
        kind="AssumedRole" if role else "Root",
        role=role,
        issuer="i",
        subject="s",
        issued_at_s=0,
        secret="s",
        permits=lambda *_: own,
    )


def watched(seen: list[Any], own: document.Verdict = ALLOWED) -> authorization.Caller:
    """A session of `r`; what its own policies are asked (action, resource, context) is kept in `seen`."""

    def permits(*question: Any) -> document.Verdict:
        seen.append(question)
        return own

    return dataclasses.replace(caller("r"), permits=permits)


class Kms:
    """The operations over one ring, with hands on the clock."""

    def __init__(self) -> None:
        self.ring = key_store.KeyStore()
        self.now_ms = NOW_MS
        self.region = "local"
        self.settled = authorization.DecisionCache()

    @property
    def service(self) -> authorization.Service:
        known = self.settled.at(self.ring.changes)
        return authorization.Service(self.ring, DOMAIN, os.urandom, self.now_ms, asymmetric.Loader(), settled=known)

    def call(self, who: authorization.Caller, operation: str, parameters: Mapping[str, Any]) -> authorization.Call:
        return authorization.Call(operation, parameters, self.ring.of(self.region), who, self.service)

    def __call__(self, operation: str, who: authorization.Caller | None = None, **parameters: Any) -> Mapping[str, Any]:
        """The result; what changed is in the ring."""
        outcome = table.OPERATIONS[operation].run(self.call(who or caller(), operation, parameters))
        assert bool(outcome.changes) <= table.OPERATIONS[operation].changes, "it said that it changes nothing"
        for change in multi_region.spread(self.ring, outcome.changes):
            self.ring.apply(change)
        return outcome.result

    def refused(self, operation: str, who: authorization.Caller | None = None, **parameters: Any) -> str:
        with pytest.raises(authorization.KmsApiError) as caught:
            self(operation, who, **parameters)
        return caught.value.code

    def at(self, region: str) -> Kms:
        """The same keys, asked for in another region."""
        other = copy.copy(self)
        other.region = region
        return other

    def key(self, **parameters: Any) -> str:
        return str(self("CreateKey", **parameters)["KeyMetadata"]["KeyId"])

    def stored_key(self) -> KeyChanged:
        """A new key, as it is in the topic."""
        key_id = self.key()
        return self.ring.of(self.region).keys[key_id]

    def tend(self) -> list[authorization.Change]:
        call = self.call(caller(), "TendKeys", {})
        due = [change for each in self.ring.regions() for change in lifecycle.due(call._replace(region=each))]
        changes = multi_region.spread(self.ring, due)
        for change in changes:
            self.ring.apply(change)
        return changes


def test_a_key_is_rotated_when_its_period_is_over_and_opens_all_that_it_sealed() -> None:
    kms = Kms()
    key = kms.key()
    kms("EnableKeyRotation", KeyId=key, RotationPeriodInDays=90)
    blobs = [kms("Encrypt", KeyId=key, Plaintext=b"0")["CiphertextBlob"]]
    kms.now_ms += 90 * DAY_MS - 1
    assert kms.tend() == []
    for period in (1, 2, 3):
        kms.now_ms = NOW_MS + period * 91 * DAY_MS
        [changed] = kms.tend()
        assert isinstance(changed, KeyChanged)
        assert len(changed.versions) == period + 1
        assert kms.tend() == [], "once"
        blobs.append(kms("Encrypt", KeyId=key, Plaintext=b"%d" % period)["CiphertextBlob"])
    assert [kms("Decrypt", CiphertextBlob=blob)["Plaintext"] for blob in blobs] == [b"0", b"1", b"2", b"3"]
    assert [each["RotationType"] for each in kms("ListKeyRotations", KeyId=key)["Rotations"]] == ["AUTOMATIC"] * 3
    kms("DisableKeyRotation", KeyId=key)
    kms.now_ms += 400 * DAY_MS
    assert kms.tend() == []


def test_however_often_a_key_is_rotated_each_old_ciphertext_opens_with_its_context_only() -> None:
    """Up to the limit of rotations on demand."""
    kms, sealed = Kms(), []
    key = kms.key()
    for number in range(lifecycle.ON_DEMAND_MAX):
        sealed.append(kms("Encrypt", KeyId=key, Plaintext=b"%d" % number, EncryptionContext={"n": str(number)}))
        kms("RotateKeyOnDemand", KeyId=key)
    assert kms.refused("RotateKeyOnDemand", KeyId=key) == "LimitExceededException"
    for number, each in enumerate(sealed):
        blob = each["CiphertextBlob"]
        found = kms("Decrypt", CiphertextBlob=blob, EncryptionContext={"n": str(number)})
        assert (found["Plaintext"], found["KeyId"]) == (b"%d" % number, each["KeyId"])
        assert kms.refused("Decrypt", CiphertextBlob=blob, EncryptionContext={"n": "x"}) == "InvalidCiphertextException"


def test_a_key_is_destroyed_after_its_waiting_period_with_its_aliases_and_grants() -> None:
    kms = Kms()
    key, other = kms.key(), kms.key()
    kms("CreateAlias", AliasName="alias/a", TargetKeyId=key)
    kms("CreateGrant", KeyId=key, GranteePrincipal=f"{ROLE}/r", Operations=["Decrypt"])
    sealed = kms("Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    kms("EnableKeyRotation", KeyId=key)
    kms("ScheduleKeyDeletion", KeyId=key, PendingWindowInDays=7)
    assert not kms("GetKeyRotationStatus", KeyId=key)["KeyRotationEnabled"]
    kms("CancelKeyDeletion", KeyId=key)
    assert kms("GetKeyRotationStatus", KeyId=key)["KeyRotationEnabled"]
    assert kms("DescribeKey", KeyId=key)["KeyMetadata"]["KeyState"] == "Disabled"
    kms("ScheduleKeyDeletion", KeyId=key, PendingWindowInDays=7)
    kms.now_ms += 7 * DAY_MS - 1
    assert kms.tend() == []
    kms.now_ms += 1
    [gone] = kms.tend()
    assert isinstance(gone, KeyChanged)
    assert (gone.state, gone.versions) == (key_store.DELETED, {})
    assert kms.refused("DescribeKey", KeyId=key) == "NotFoundException"
    assert kms.refused("Decrypt", CiphertextBlob=sealed) == "InvalidCiphertextException"
    assert {each["AliasName"] for each in kms("ListAliases")["Aliases"]} == key_store.AWS_ALIASES.keys()
    assert [each["KeyId"] for each in kms("ListKeys")["Keys"]] == [other]


def test_an_rsa_ciphertext_that_looks_like_a_symmetric_one_has_no_material_id(monkeypatch: pytest.MonkeyPatch) -> None:
    kms = Kms()
    blob = kms("Encrypt", KeyId=kms.key(), Plaintext=b"x")["CiphertextBlob"]
    rsa = kms.key(KeySpec="RSA_2048", KeyUsage="ENCRYPT_DECRYPT")
    monkeypatch.setattr(asymmetric, "decrypt", lambda *_: b"x")
    assert "KeyMaterialId" not in kms("Decrypt", KeyId=rsa, CiphertextBlob=blob, EncryptionAlgorithm="RSAES_OAEP_SHA_1")


def test_a_key_has_at_most_fifty_aliases() -> None:
    kms = Kms()
    full, other = kms.key(), kms.key()
    for number in range(51):
        kms("CreateAlias", AliasName=f"alias/{number}", TargetKeyId=full if number else other)
    assert kms.refused("CreateAlias", AliasName="alias/new", TargetKeyId=full) == "LimitExceededException"
    assert kms.refused("UpdateAlias", AliasName="alias/0", TargetKeyId=full) == "LimitExceededException"
    kms("UpdateAlias", AliasName="alias/1", TargetKeyId=full)


DELEGATIONS: list[tuple[dict[str, Any], bool]] = [
    ({"Operations": ["Decrypt"], "Constraints": {"EncryptionContextSubset": {"topic": "a"}}}, True),
    ({"Operations": ["Decrypt"], "Constraints": {"EncryptionContextSubset": {"topic": "a", "day": "b"}}}, True),
    ({"Operations": ["Decrypt"], "Constraints": {"EncryptionContextEquals": {"topic": "a"}}}, True),
    ({"Operations": ["Decrypt"]}, False),
    ({"Operations": ["Decrypt"], "Constraints": {"EncryptionContextSubset": {"topic": "b"}}}, False),
    ({"Operations": ["Encrypt"], "Constraints": {"EncryptionContextSubset": {"topic": "a"}}}, False),
]


@pytest.mark.parametrize(("asked", "good"), DELEGATIONS)
def test_who_may_grant_by_a_grant_alone_hands_on_no_more_than_that(asked: dict[str, Any], good: bool) -> None:
    kms = Kms()
    key, risk = kms.key(), caller("risk", SILENT)
    held: dict[str, Any] = {"Constraints": {"EncryptionContextSubset": {"topic": "a"}}}
    kms("CreateGrant", KeyId=key, GranteePrincipal=f"{ROLE}/risk", Operations=["Decrypt", "CreateGrant"], **held)
    given = {"KeyId": key, "GranteePrincipal": f"{ROLE}/audit", **asked}
    if good:
        kms("CreateGrant", risk, **given)
    else:
        assert kms.refused("CreateGrant", risk, **given) == "AccessDeniedException"


def statement(effect: str, principal: str, action: str = "kms:*", **more: Any) -> dict[str, Any]:
    return {"Effect": effect, "Principal": {"AWS": principal}, "Action": action, "Resource": "*", **more}


ROOT = statement("Allow", authorization.ROOT_ARN)


def policy(*statements: dict[str, Any]) -> str:
    """A key policy beside AWS's default statement."""
    return json.dumps({"Version": "2012-10-17", "Statement": [ROOT, *statements]})


DECISIONS: list[tuple[list[dict[str, Any]], document.Verdict, bool]] = [
    ([ROOT], SILENT, False),
    ([ROOT], ALLOWED, True),
    ([ROOT], DENIED, False),
    ([ROOT, statement("Allow", f"{ROLE}/r")], SILENT, True),
    ([ROOT, statement("Allow", f"{ROLE}/r")], DENIED, False),
    ([ROOT, statement("Allow", "arn:aws:sts::000000000000:assumed-role/r/s")], SILENT, True),
    ([ROOT, statement("Allow", f"{ROLE}/other")], SILENT, False),
    ([ROOT, statement("Deny", f"{ROLE}/r")], ALLOWED, False),
    ([ROOT, statement("Deny", f"{ROLE}/other")], ALLOWED, True),
    ([ROOT, statement("Allow", "*")], SILENT, True),
    ([ROOT, statement("Deny", "*", "kms:Encrypt"), statement("Allow", f"{ROLE}/r")], ALLOWED, False),
    ([ROOT, statement("Allow", f"{ROLE}/r", "kms:Decrypt")], SILENT, False),
    ([statement("Allow", authorization.ROOT_ARN, "kms:PutKeyPolicy")], ALLOWED, False),
    ([ROOT, statement("Allow", f"{ROLE}/r", Resource="arn:aws:kms:local:000000000000:key/other")], SILENT, False),
    ([ROOT, statement("Deny", f"{ROLE}/r", Resource="arn:aws:kms:local:000000000000:key/other")], ALLOWED, True),
]


@pytest.mark.parametrize(("statements", "own", "expected"), DECISIONS)
def test_both_policies_decide(statements: list[dict[str, Any]], own: document.Verdict, expected: bool) -> None:
    kms = Kms()
    key = kms.key(Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))
    who = caller("r", own)
    if expected:
        assert kms("Encrypt", who, KeyId=key, Plaintext=b"x")
    else:
        assert kms.refused("Encrypt", who, KeyId=key, Plaintext=b"x") == "AccessDeniedException"


@pytest.mark.parametrize("operation", ["CreateKey", "TagResource"])
def test_a_key_has_at_most_fifty_tags(operation: str) -> None:
    kms = Kms()
    given: dict[str, Any] = {"KeyId": kms.key()} if operation == "TagResource" else {}
    tags = [{"TagKey": f"t{number}", "TagValue": ""} for number in range(51)]
    assert kms.refused(operation, **given, Tags=tags) == "TagException"
    kms(operation, **given, Tags=tags[:50])


def test_a_policy_may_ask_for_the_tags_of_a_key_and_for_those_that_a_call_brings() -> None:
    kms = Kms()

    def allow(action: str, name: str, value: str) -> dict[str, Any]:
        return statement("Allow", f"{ROLE}/r", action, Condition={"StringEquals": {name: value}})

    statements = (
        allow("kms:Encrypt", "aws:ResourceTag/team", "risk"),
        allow("kms:TagResource", "aws:RequestTag/team", "risk"),
        allow("kms:UntagResource", "aws:TagKeys", "note"),
    )
    tags = [{"TagKey": "team", "TagValue": "risk"}, {"TagKey": "note", "TagValue": "x"}]
    key = kms.key(Policy=policy(*statements), Tags=tags)
    who = caller("r", SILENT)
    assert kms("Encrypt", who, KeyId=key, Plaintext=b"x")
    kms("UntagResource", who, KeyId=key, TagKeys=["note"])
    assert kms.refused("UntagResource", who, KeyId=key, TagKeys=["team"]) == "AccessDeniedException"
    sales = [{"TagKey": "team", "TagValue": "sales"}]
    assert kms.refused("TagResource", who, KeyId=key, Tags=sales) == "AccessDeniedException"
    kms("TagResource", who, KeyId=key, Tags=tags[:1])
    kms("TagResource", KeyId=key, Tags=sales)
    assert kms.refused("Encrypt", who, KeyId=key, Plaintext=b"x") == "AccessDeniedException"
    asked: list[Any] = []
    kms("CreateKey", watched(asked), Tags=tags)
    context = asked[0][2]
    assert (context["aws:RequestTag/team"], context["aws:TagKeys"]) == (("risk",), ("team", "note"))


def test_a_denial_is_stronger_than_a_grant() -> None:
    kms = Kms()
    deny = statement("Deny", f"{ROLE}/r", "kms:Encrypt")
    keys = [kms.key(), kms.key(Policy=policy(deny))]
    for key in keys:
        kms("CreateGrant", KeyId=key, GranteePrincipal=f"{ROLE}/r", Operations=["Encrypt"])
    assert kms("Encrypt", caller("r", SILENT), KeyId=keys[0], Plaintext=b"x")
    assert kms.refused("Encrypt", caller("r", DENIED), KeyId=keys[0], Plaintext=b"x") == "AccessDeniedException"
    assert kms.refused("Encrypt", caller("r", SILENT), KeyId=keys[1], Plaintext=b"x") == "AccessDeniedException"


def test_a_grant_is_retired_by_its_token_and_is_another_one_unless_it_has_a_name() -> None:
    kms, ends = Kms(), caller("audit", SILENT)
    key = kms.key()
    granted: dict[str, Any] = {"KeyId": key, "GranteePrincipal": f"{ROLE}/risk", "RetiringPrincipal": f"{ROLE}/audit"}
    named, first, second = (kms("CreateGrant", **granted, Operations=["Decrypt"], Name=name) for name in ("n", "", ""))
    assert kms("CreateGrant", **granted, Operations=["Decrypt"], Name="n") == named
    for each in (first, second):
        kms("RetireGrant", ends, GrantToken=each["GrantToken"])
    assert [each["GrantId"] for each in kms("ListGrants", KeyId=key)["Grants"]] == [named["GrantId"]]
    assert kms.refused("RetireGrant", ends, GrantToken=first["GrantToken"]) == "InvalidGrantTokenException"


def test_a_region_has_a_name_that_begins_no_other_entry() -> None:
    """Else a key of region `alias` would take the place of an alias in the compacted topic."""
    for region in ("alias", "key", "grant", "", "eu-north-1/key", "EU-north-1", "local/alias", "x" * 70, "a-b\n"):
        with pytest.raises(authorization.KmsApiError, match="region: expected"):
            authorization.check_region(region)
    for good in ("local", "eu-north-1", "us-gov-west-1"):
        authorization.check_region(good)


def test_a_permission_is_remembered_unless_a_condition_or_a_change_may_say_otherwise() -> None:
    asked: list[Any] = []
    kms, who = Kms(), watched(asked, SILENT)
    use = statement("Allow", f"{ROLE}/r", "kms:Encrypt")
    key = kms.key(Policy=policy(use))
    first, second = ({"KeyId": key, "Plaintext": b"p", "EncryptionContext": {"topic": topic}} for topic in "ab")
    kms("Encrypt", who, **first)
    kms("Encrypt", who, **second)
    assert len(asked) == 1
    kms("DisableKey", KeyId=key)
    assert kms.refused("Encrypt", who, **first) == "DisabledException"
    kms("EnableKey", KeyId=key)
    condition = {"StringEquals": {"kms:EncryptionContext:topic": "a"}}
    kms("PutKeyPolicy", KeyId=key, Policy=policy({**use, "Condition": condition}))
    kms("Encrypt", who, **first)
    assert kms.refused("Encrypt", who, **second) == "AccessDeniedException"
    kms("PutKeyPolicy", KeyId=key, Policy=policy({**use, "Effect": "Deny"}, use))
    assert kms.refused("Encrypt", who, **first) == "AccessDeniedException"


def test_a_dry_run_may_ask_for_permission_alone_without_any_ciphertext() -> None:
    kms = Kms()
    key, other = kms.key(), kms.key()
    dry: dict[str, Any] = {"DryRun": True, "DryRunModifiers": ["IGNORE_CIPHERTEXT"]}
    assert kms.refused("Decrypt", KeyId=key, **dry) == "DryRunOperationException"
    assert kms.refused("Decrypt", caller("r", SILENT), KeyId=key, **dry) == "AccessDeniedException"
    assert kms.refused("Decrypt", **dry) == "ValidationException"
    assert kms.refused("Decrypt", KeyId=key, DryRunModifiers=["IGNORE_CIPHERTEXT"]) == "InvalidCiphertextException"
    assert kms.refused("ReEncrypt", SourceKeyId=key, DestinationKeyId=other, **dry) == "DryRunOperationException"
    kms("DisableKey", KeyId=key)
    assert kms.refused("Decrypt", KeyId=key, **dry) == "DisabledException"


def test_decapsulating_needs_its_own_permission_and_an_enabled_key() -> None:
    kms, who = Kms(), caller("r", SILENT)
    key = kms.key(KeySpec="ML_KEM_1024", KeyUsage="ENCAPSULATE_DECAPSULATE")
    named: dict[str, Any] = {"KeyId": key, "EncapsulationAlgorithm": "ML_KEM"}
    assert kms.refused("Encapsulate", who, **named) == "AccessDeniedException"
    kms("CreateGrant", KeyId=key, GranteePrincipal=f"{ROLE}/r", Operations=["Encapsulate"])
    made = kms("Encapsulate", who, **named)
    given = {**named, "SharedSecretCiphertextBlob": made["SharedSecretCiphertextBlob"]}
    assert kms.refused("Decapsulate", who, **given) == "AccessDeniedException"
    assert kms("Decapsulate", **given)["SharedSecret"] == made["SharedSecret"]
    assert kms.refused("Decapsulate", **named, SharedSecretCiphertextBlob=b"short") == "InvalidCiphertextException"
    kms("DisableKey", KeyId=key)
    assert kms.refused("Decapsulate", **given) == "DisabledException"


@pytest.mark.parametrize(
    ("spec", "algorithm"),
    [
        ("RSA_2048", "RSASSA_PKCS1_V1_5_SHA_512"),
        ("RSA_2048", "RSASSA_PSS_SHA_256"),
        ("ECC_NIST_P256", "ECDSA_SHA_256"),
        ("ECC_NIST_P521", "ECDSA_SHA_512"),
        ("ECC_SECG_P256K1", "ECDSA_SHA_256"),
        ("ECC_NIST_EDWARDS25519", "ED25519_SHA_512"),
        ("ML_DSA_65", "ML_DSA_SHAKE_256"),
    ],
)
def test_a_key_verifies_what_it_signed(spec: str, algorithm: str) -> None:
    kms = Kms()
    key = kms.key(KeySpec=spec, KeyUsage="SIGN_VERIFY")
    given: dict[str, Any] = {"KeyId": key, "SigningAlgorithm": algorithm, "Message": b"pay 5"}
    assert kms("Verify", **given, Signature=kms("Sign", **given)["Signature"])["SignatureValid"]


@pytest.mark.parametrize("bits", [224, 384, 512])
def test_a_mac_has_the_length_of_its_key(bits: int) -> None:
    kms = Kms()
    key = kms.key(KeySpec=f"HMAC_{bits}", KeyUsage="GENERATE_VERIFY_MAC")
    assert len(kms("GenerateMac", KeyId=key, MacAlgorithm=f"HMAC_SHA_{bits}", Message=b"pay 5")["Mac"]) == bits // 8
