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

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Caller, Change, OperationContext
from sixfold_functions.kms.access.decision_cache import DecisionCache
from sixfold_functions.kms.crypto import asymmetric
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.operations import lifecycle, replica_sync, table
from sixfold_functions.shared.policy import document
from sixfold_functions.shared.root_key import file_format

NOW_MS = 1_790_000_000_000
DAY_MS = lifecycle.DAY_MS
DOMAIN = file_format.DomainKeys(b"d" * 32, "00" * 8)
ALLOWED = document.Verdict(True, "a statement")
SILENT = document.Verdict(False, "implicit")
DENIED = document.Verdict(False, "a denial", denied=True)
ROLE = "arn:aws:iam::000000000000:role"


@functools.cache
def caller(role: str = "", verdict: document.Verdict = ALLOWED) -> Caller:
    """The operator, or a session of `role` whose own policies say this; the same one each time, as a process has it."""
    return Caller(
        arn=f"arn:aws:sts::000000000000:assumed-role/{role}/s" if role else authorization.ROOT_ARN,
        kind="AssumedRole" if role else "Root",
        role=role,
        issuer="i",
        subject="s",
        issued_at_s=0,
        secret="s",
        authorize=lambda *_: verdict,
    )


def recording_caller(checks: list[Any], verdict: document.Verdict = ALLOWED) -> Caller:
    """A session of `r`; what its own policies are asked (action, resource, context) is kept in `checks`."""

    def authorize(*check: Any) -> document.Verdict:
        checks.append(check)
        return verdict

    return dataclasses.replace(caller("r"), authorize=authorize)


@dataclasses.dataclass
class SteadyClock:
    """The guard of a clock that was always right."""

    now_ms: int
    id: str = "steady"

    def compute_cutoff_ms(self, age_ms: int) -> int:
        return self.now_ms - age_ms

    def compute_certain_now_ms(self) -> int:
        return self.now_ms


class Kms:
    """The operations over one ring, with hands on the clock."""

    def __init__(self) -> None:
        self.store = key_store.KeyStore()
        self.now_ms = NOW_MS
        self.region = "local"
        self.decision_cache = DecisionCache()

    @property
    def service(self) -> OperationContext:
        cache = self.decision_cache.sync_to_version(self.store.changes)
        return OperationContext(
            self.store,
            DOMAIN,
            os.urandom,
            self.now_ms,
            asymmetric.PrivateKeyCache(),
            SteadyClock(self.now_ms),
            decision_cache=cache,
        )

    def call(self, principal: Caller, operation: str, parameters: Mapping[str, Any]) -> Call:
        return Call(operation, parameters, self.store.get_region(self.region), principal, self.service)

    def __call__(self, operation: str, principal: Caller | None = None, **parameters: Any) -> Mapping[str, Any]:
        """The result; what changed is in the ring."""
        outcome = table.run(self.call(principal or caller(), operation, parameters))
        assert bool(outcome.changes) <= table.OPERATIONS[operation].changes, "it said that it changes nothing"
        for change in replica_sync.propagate(self.store, outcome.changes):
            self.store.apply(change)
        return outcome.result

    def rejected(self, operation: str, principal: Caller | None = None, **parameters: Any) -> str:
        with pytest.raises(AwsError) as caught:
            self(operation, principal, **parameters)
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
        return self.store.get_region(self.region).keys[key_id]

    def run_maintenance(self) -> list[Change]:
        call = self.call(caller(), "TendKeys", {})
        due = [
            change
            for region in self.store.list_regions()
            for change in lifecycle.find_due_changes(call._replace(region=region))
        ]
        changes = replica_sync.propagate(self.store, due)
        for change in changes:
            self.store.apply(change)
        return changes


def test_a_key_is_rotated_when_its_period_is_over_and_opens_all_that_it_sealed() -> None:
    kms = Kms()
    key = kms.key()
    kms("EnableKeyRotation", KeyId=key, RotationPeriodInDays=90)
    blobs = [kms("Encrypt", KeyId=key, Plaintext=b"0")["CiphertextBlob"]]
    kms.now_ms += 90 * DAY_MS - 1
    assert kms.run_maintenance() == []
    for period in (1, 2, 3):
        kms.now_ms = NOW_MS + period * 91 * DAY_MS
        [changed] = kms.run_maintenance()
        assert isinstance(changed, KeyChanged)
        assert len(changed.versions) == period + 1
        assert kms.run_maintenance() == [], "once"
        blobs.append(kms("Encrypt", KeyId=key, Plaintext=b"%d" % period)["CiphertextBlob"])
    assert [kms("Decrypt", CiphertextBlob=blob)["Plaintext"] for blob in blobs] == [b"0", b"1", b"2", b"3"]
    assert [rotation["RotationType"] for rotation in kms("ListKeyRotations", KeyId=key)["Rotations"]] == [
        "AUTOMATIC"
    ] * 3
    kms("DisableKeyRotation", KeyId=key)
    kms.now_ms += 400 * DAY_MS
    assert kms.run_maintenance() == []


def test_however_often_a_key_is_rotated_each_old_ciphertext_opens_with_its_context_only() -> None:
    """Up to the limit of rotations on demand."""
    kms = Kms()
    sealed = []
    key = kms.key()
    for number in range(lifecycle.ON_DEMAND_MAX):
        sealed.append(kms("Encrypt", KeyId=key, Plaintext=b"%d" % number, EncryptionContext={"n": str(number)}))
        kms("RotateKeyOnDemand", KeyId=key)
    assert kms.rejected("RotateKeyOnDemand", KeyId=key) == "LimitExceededException"
    for number, encrypted in enumerate(sealed):
        blob = encrypted["CiphertextBlob"]
        decrypted = kms("Decrypt", CiphertextBlob=blob, EncryptionContext={"n": str(number)})
        assert (decrypted["Plaintext"], decrypted["KeyId"]) == (b"%d" % number, encrypted["KeyId"])
        assert (
            kms.rejected("Decrypt", CiphertextBlob=blob, EncryptionContext={"n": "x"}) == "InvalidCiphertextException"
        )


def test_a_key_is_destroyed_after_its_waiting_period_with_its_aliases_and_grants() -> None:
    kms = Kms()
    key = kms.key()
    other = kms.key()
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
    assert kms.run_maintenance() == []
    kms.now_ms += 1
    [tombstone] = kms.run_maintenance()
    assert isinstance(tombstone, KeyChanged)
    assert (tombstone.state, tombstone.versions) == (key_store.DELETED, {})
    assert kms.rejected("DescribeKey", KeyId=key) == "NotFoundException"
    assert kms.rejected("Decrypt", CiphertextBlob=sealed) == "InvalidCiphertextException"
    assert {alias["AliasName"] for alias in kms("ListAliases")["Aliases"]} == key_store.AWS_ALIASES.keys()
    assert [listed_key["KeyId"] for listed_key in kms("ListKeys")["Keys"]] == [other]


def test_an_rsa_ciphertext_that_looks_like_a_symmetric_one_has_no_material_id(monkeypatch: pytest.MonkeyPatch) -> None:
    kms = Kms()
    blob = kms("Encrypt", KeyId=kms.key(), Plaintext=b"x")["CiphertextBlob"]
    rsa = kms.key(KeySpec="RSA_2048", KeyUsage="ENCRYPT_DECRYPT")
    monkeypatch.setattr(asymmetric, "decrypt", lambda *_: b"x")
    assert "KeyMaterialId" not in kms("Decrypt", KeyId=rsa, CiphertextBlob=blob, EncryptionAlgorithm="RSAES_OAEP_SHA_1")


def test_a_key_has_at_most_fifty_aliases() -> None:
    kms = Kms()
    full = kms.key()
    other = kms.key()
    for number in range(51):
        kms("CreateAlias", AliasName=f"alias/{number}", TargetKeyId=full if number else other)
    assert kms.rejected("CreateAlias", AliasName="alias/new", TargetKeyId=full) == "LimitExceededException"
    assert kms.rejected("UpdateAlias", AliasName="alias/0", TargetKeyId=full) == "LimitExceededException"
    kms("UpdateAlias", AliasName="alias/1", TargetKeyId=full)


DELEGATIONS: list[tuple[dict[str, Any], bool]] = [
    ({"Operations": ["Decrypt"], "Constraints": {"EncryptionContextSubset": {"topic": "a"}}}, True),
    ({"Operations": ["Decrypt"], "Constraints": {"EncryptionContextSubset": {"topic": "a", "day": "b"}}}, True),
    ({"Operations": ["Decrypt"], "Constraints": {"EncryptionContextEquals": {"topic": "a"}}}, True),
    ({"Operations": ["Decrypt"]}, False),
    ({"Operations": ["Decrypt"], "Constraints": {"EncryptionContextSubset": {"topic": "b"}}}, False),
    ({"Operations": ["Encrypt"], "Constraints": {"EncryptionContextSubset": {"topic": "a"}}}, False),
]


@pytest.mark.parametrize(("requested", "is_allowed"), DELEGATIONS)
def test_delegated_grant_cannot_allow_more_than_its_parent(requested: dict[str, Any], is_allowed: bool) -> None:
    kms = Kms()
    key = kms.key()
    risk = caller("risk", SILENT)
    parent_constraints: dict[str, Any] = {"Constraints": {"EncryptionContextSubset": {"topic": "a"}}}
    kms(
        "CreateGrant",
        KeyId=key,
        GranteePrincipal=f"{ROLE}/risk",
        Operations=["Decrypt", "CreateGrant"],
        **parent_constraints,
    )
    parameters = {"KeyId": key, "GranteePrincipal": f"{ROLE}/audit", **requested}
    if is_allowed:
        kms("CreateGrant", risk, **parameters)
    else:
        assert kms.rejected("CreateGrant", risk, **parameters) == "AccessDeniedException"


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


@pytest.mark.parametrize(("statements", "verdict", "expected"), DECISIONS)
def test_both_policies_decide(statements: list[dict[str, Any]], verdict: document.Verdict, expected: bool) -> None:
    kms = Kms()
    key = kms.key(Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))
    principal = caller("r", verdict)
    if expected:
        assert kms("Encrypt", principal, KeyId=key, Plaintext=b"x")
    else:
        assert kms.rejected("Encrypt", principal, KeyId=key, Plaintext=b"x") == "AccessDeniedException"


@pytest.mark.parametrize("operation", ["CreateKey", "TagResource"])
def test_a_key_has_at_most_fifty_tags(operation: str) -> None:
    kms = Kms()
    parameters: dict[str, Any] = {"KeyId": kms.key()} if operation == "TagResource" else {}
    tags = [{"TagKey": f"t{number}", "TagValue": ""} for number in range(51)]
    assert kms.rejected(operation, **parameters, Tags=tags) == "TagException"
    kms(operation, **parameters, Tags=tags[:50])


def test_policy_can_test_resource_and_request_tags() -> None:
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
    principal = caller("r", SILENT)
    assert kms("Encrypt", principal, KeyId=key, Plaintext=b"x")
    kms("UntagResource", principal, KeyId=key, TagKeys=["note"])
    assert kms.rejected("UntagResource", principal, KeyId=key, TagKeys=["team"]) == "AccessDeniedException"
    sales = [{"TagKey": "team", "TagValue": "sales"}]
    assert kms.rejected("TagResource", principal, KeyId=key, Tags=sales) == "AccessDeniedException"
    kms("TagResource", principal, KeyId=key, Tags=tags[:1])
    kms("TagResource", KeyId=key, Tags=sales)
    assert kms.rejected("Encrypt", principal, KeyId=key, Plaintext=b"x") == "AccessDeniedException"
    checks: list[Any] = []
    kms("CreateKey", recording_caller(checks), Tags=tags)
    context = checks[0][2]
    assert (context["aws:RequestTag/team"], context["aws:TagKeys"]) == (("risk",), ("team", "note"))


def test_a_denial_is_stronger_than_a_grant() -> None:
    kms = Kms()
    deny = statement("Deny", f"{ROLE}/r", "kms:Encrypt")
    keys = [kms.key(), kms.key(Policy=policy(deny))]
    for key in keys:
        kms("CreateGrant", KeyId=key, GranteePrincipal=f"{ROLE}/r", Operations=["Encrypt"])
    assert kms("Encrypt", caller("r", SILENT), KeyId=keys[0], Plaintext=b"x")
    assert kms.rejected("Encrypt", caller("r", DENIED), KeyId=keys[0], Plaintext=b"x") == "AccessDeniedException"
    assert kms.rejected("Encrypt", caller("r", SILENT), KeyId=keys[1], Plaintext=b"x") == "AccessDeniedException"


def test_a_grant_is_retired_by_its_token_and_is_another_one_unless_it_has_a_name() -> None:
    kms = Kms()
    retirer = caller("audit", SILENT)
    key = kms.key()
    granted: dict[str, Any] = {"KeyId": key, "GranteePrincipal": f"{ROLE}/risk", "RetiringPrincipal": f"{ROLE}/audit"}
    named_grant, first, second = (
        kms("CreateGrant", **granted, Operations=["Decrypt"], Name=name) for name in ("n", "", "")
    )
    assert kms("CreateGrant", **granted, Operations=["Decrypt"], Name="n") == named_grant
    for grant in (first, second):
        kms("RetireGrant", retirer, GrantToken=grant["GrantToken"])
    assert [grant["GrantId"] for grant in kms("ListGrants", KeyId=key)["Grants"]] == [named_grant["GrantId"]]
    assert kms.rejected("RetireGrant", retirer, GrantToken=first["GrantToken"]) == "InvalidGrantTokenException"


def test_region_name_cannot_collide_with_other_record_keys() -> None:
    """Else a key of region `alias` would take the place of an alias in the compacted topic."""
    for region in ("alias", "key", "grant", "", "eu-north-1/key", "EU-north-1", "local/alias", "x" * 70, "a-b\n"):
        with pytest.raises(AwsError, match="region: expected"):
            authorization.check_region(region)
    for good in ("local", "eu-north-1", "us-gov-west-1"):
        authorization.check_region(good)


def test_decision_is_cached_unless_conditional_or_changed() -> None:
    checks: list[Any] = []
    kms = Kms()
    principal = recording_caller(checks, SILENT)
    use = statement("Allow", f"{ROLE}/r", "kms:Encrypt")
    key = kms.key(Policy=policy(use))
    first, second = ({"KeyId": key, "Plaintext": b"p", "EncryptionContext": {"topic": topic}} for topic in "ab")
    kms("Encrypt", principal, **first)
    kms("Encrypt", principal, **second)
    assert len(checks) == 1
    kms("DisableKey", KeyId=key)
    assert kms.rejected("Encrypt", principal, **first) == "DisabledException"
    kms("EnableKey", KeyId=key)
    condition = {"StringEquals": {"kms:EncryptionContext:topic": "a"}}
    kms("PutKeyPolicy", KeyId=key, Policy=policy({**use, "Condition": condition}))
    kms("Encrypt", principal, **first)
    assert kms.rejected("Encrypt", principal, **second) == "AccessDeniedException"
    kms("PutKeyPolicy", KeyId=key, Policy=policy({**use, "Effect": "Deny"}, use))
    assert kms.rejected("Encrypt", principal, **first) == "AccessDeniedException"


def test_dry_run_can_check_permission_without_a_ciphertext() -> None:
    kms = Kms()
    key = kms.key()
    other = kms.key()
    dry: dict[str, Any] = {"DryRun": True, "DryRunModifiers": ["IGNORE_CIPHERTEXT"]}
    assert kms.rejected("Decrypt", KeyId=key, **dry) == "DryRunOperationException"
    assert kms.rejected("Decrypt", caller("r", SILENT), KeyId=key, **dry) == "AccessDeniedException"
    assert kms.rejected("Decrypt", **dry) == "ValidationException"
    assert kms.rejected("Decrypt", KeyId=key, DryRunModifiers=["IGNORE_CIPHERTEXT"]) == "InvalidCiphertextException"
    assert kms.rejected("ReEncrypt", SourceKeyId=key, DestinationKeyId=other, **dry) == "DryRunOperationException"
    kms("DisableKey", KeyId=key)
    assert kms.rejected("Decrypt", KeyId=key, **dry) == "DisabledException"


def test_decapsulating_needs_its_own_permission_and_an_enabled_key() -> None:
    kms = Kms()
    principal = caller("r", SILENT)
    key = kms.key(KeySpec="ML_KEM_1024", KeyUsage="ENCAPSULATE_DECAPSULATE")
    key_parameters: dict[str, Any] = {"KeyId": key, "EncapsulationAlgorithm": "ML_KEM"}
    assert kms.rejected("Encapsulate", principal, **key_parameters) == "AccessDeniedException"
    kms("CreateGrant", KeyId=key, GranteePrincipal=f"{ROLE}/r", Operations=["Encapsulate"])
    encapsulated = kms("Encapsulate", principal, **key_parameters)
    parameters = {**key_parameters, "SharedSecretCiphertextBlob": encapsulated["SharedSecretCiphertextBlob"]}
    assert kms.rejected("Decapsulate", principal, **parameters) == "AccessDeniedException"
    assert kms("Decapsulate", **parameters)["SharedSecret"] == encapsulated["SharedSecret"]
    assert (
        kms.rejected("Decapsulate", **key_parameters, SharedSecretCiphertextBlob=b"short")
        == "InvalidCiphertextException"
    )
    kms("DisableKey", KeyId=key)
    assert kms.rejected("Decapsulate", **parameters) == "DisabledException"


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
    parameters: dict[str, Any] = {"KeyId": key, "SigningAlgorithm": algorithm, "Message": b"pay 5"}
    assert kms("Verify", **parameters, Signature=kms("Sign", **parameters)["Signature"])["SignatureValid"]


@pytest.mark.parametrize("bits", [224, 384, 512])
def test_a_mac_has_the_length_of_its_key(bits: int) -> None:
    kms = Kms()
    key = kms.key(KeySpec=f"HMAC_{bits}", KeyUsage="GENERATE_VERIFY_MAC")
    assert len(kms("GenerateMac", KeyId=key, MacAlgorithm=f"HMAC_SHA_{bits}", Message=b"pay 5")["Mac"]) == bits // 8
