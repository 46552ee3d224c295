"""Multi-region keys: one key in several regions, each with its own policy and state, opening what the others sealed."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from tests.functions.kms.test_import_material import MATERIAL, OTHER, STAYS, sent
from tests.functions.kms.test_operations import ALLOWED, DAY_MS, SILENT, Kms, caller, policy, statement

from sixfold_functions.kms.key_store import KeyStore
from sixfold_functions.kms.operations import lifecycle

NORTH, WEST, EAST = "eu-north-1", "us-west-2", "ap-east-1"


def described(kms: Kms, key: str) -> dict[str, Any]:
    found: dict[str, Any] = kms("DescribeKey", KeyId=key)["KeyMetadata"]
    return found


def family(kms: Kms, key: str) -> tuple[str, str, list[str]]:
    found = described(kms, key)["MultiRegionConfiguration"]
    regions = [each["Region"] for each in found["ReplicaKeys"]]
    return found["MultiRegionKeyType"], found["PrimaryKey"]["Region"], regions


@pytest.fixture
def north() -> Kms:
    return Kms().at(NORTH)


def replicated(north: Kms, **parameters: Any) -> tuple[str, Kms]:
    """A key in two regions, and the second one."""
    key = north.key(MultiRegion=True, **parameters)
    north("ReplicateKey", KeyId=key, ReplicaRegion=WEST)
    return key, north.at(WEST)


def test_what_one_region_sealed_another_opens(north: Kms) -> None:
    key, west = replicated(north)
    assert key.startswith("mrk-")
    north("RotateKeyOnDemand", KeyId=key)
    for here, there in ((north, west), (west, north)):
        sealed = here("Encrypt", KeyId=key, Plaintext=b"x", EncryptionContext={"a": "b"})["CiphertextBlob"]
        opened = there("Decrypt", CiphertextBlob=sealed, EncryptionContext={"a": "b"})
        assert (opened["Plaintext"], opened["KeyId"].split(":")[3]) == (b"x", there.region)
        assert there.refused("Decrypt", CiphertextBlob=sealed) == "InvalidCiphertextException"
    assert north.at(EAST).refused("Decrypt", CiphertextBlob=sealed) == "AccessDeniedException"
    assert north.refused("ReplicateKey", KeyId=north.key(), ReplicaRegion=WEST) == "UnsupportedOperationException"


def test_material_and_rotation_are_shared_policy_tags_and_state_are_not(north: Kms) -> None:
    key, west = replicated(north, Tags=[{"TagKey": "team", "TagValue": "risk"}], Description="payments")
    assert (west("ListResourceTags", KeyId=key)["Tags"], described(west, key)["Description"]) == ([], "")
    west("DisableKey", KeyId=key)
    assert described(north, key)["KeyState"] == "Enabled"
    west("EnableKey", KeyId=key)
    north("CreateAlias", AliasName="alias/payments", TargetKeyId=key)
    assert west.refused("DescribeKey", KeyId="alias/payments") == "NotFoundException"
    assert west.refused("RotateKeyOnDemand", KeyId=key) == "UnsupportedOperationException"
    north("EnableKeyRotation", KeyId=key, RotationPeriodInDays=90)
    north.now_ms += 91 * DAY_MS
    north.tend()
    assert north.tend() == [], "once, not once for each region"
    both = [each("ListKeyRotations", KeyId=key)["Rotations"] for each in (north, west)]
    assert [[rotation["RotationType"] for rotation in each] for each in both] == [[lifecycle.AUTOMATIC]] * 2
    assert both[0][0]["KeyMaterialId"] == both[1][0]["KeyMaterialId"]


def test_a_replica_becomes_the_primary_key_and_all_regions_know(north: Kms) -> None:
    key, west = replicated(north)
    north("ReplicateKey", KeyId=key, ReplicaRegion=EAST)
    assert west.refused("UpdatePrimaryRegion", KeyId=key, PrimaryRegion=WEST) == "UnsupportedOperationException"
    north("UpdatePrimaryRegion", KeyId=key, PrimaryRegion=WEST)
    for region, kind in ((NORTH, "REPLICA"), (WEST, "PRIMARY"), (EAST, "REPLICA")):
        assert family(north.at(region), key) == (kind, WEST, [NORTH, EAST])
    assert north.refused("ReplicateKey", KeyId=key, ReplicaRegion="eu-west-1") == "UnsupportedOperationException"
    west("RotateKeyOnDemand", KeyId=key)
    sealed = west("Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    assert north("Decrypt", CiphertextBlob=sealed)["Plaintext"] == b"x"


def test_a_primary_key_goes_after_its_last_replica(north: Kms) -> None:
    key, west = replicated(north)
    assert west.refused("ReplicateKey", KeyId=key, ReplicaRegion=EAST) == "UnsupportedOperationException"
    assert north.refused("ReplicateKey", KeyId=key, ReplicaRegion=WEST) == "AlreadyExistsException"
    scheduled = north("ScheduleKeyDeletion", KeyId=key, PendingWindowInDays=8)
    assert (scheduled["KeyState"], "DeletionDate" in scheduled) == ("PendingReplicaDeletion", False)
    assert described(north, key)["PendingDeletionWindowInDays"] == 8
    assert north.refused("Encrypt", KeyId=key, Plaintext=b"x") == "KMSInvalidStateException"
    west("ScheduleKeyDeletion", KeyId=key, PendingWindowInDays=7)
    north.now_ms = west.now_ms = west.now_ms + 7 * DAY_MS
    north.tend()
    assert west.refused("DescribeKey", KeyId=key) == "NotFoundException"
    assert family(north, key) == ("PRIMARY", NORTH, [])
    assert described(north, key)["KeyState"] == "PendingDeletion"
    north.now_ms += 8 * DAY_MS - 1
    assert north.tend() == []
    north.now_ms += 1
    assert len(north.tend()) == 1
    assert north.refused("DescribeKey", KeyId=key) == "NotFoundException"


def test_a_new_replica_gets_no_grant_or_alias_of_a_deleted_one_after_compaction(north: Kms) -> None:
    key, west = replicated(north)
    west("CreateAlias", AliasName="alias/old", TargetKeyId=key)
    west("CreateGrant", KeyId=key, GranteePrincipal="arn:aws:iam::000000000000:role/r", Operations=["Decrypt"])
    west("ScheduleKeyDeletion", KeyId=key, PendingWindowInDays=7)
    region, restarted = west.ring.of(WEST), KeyStore()
    records: list[Any] = [*region.aliases.values(), *region.grants[key].values()]
    north.now_ms += 7 * DAY_MS
    records += north.tend()
    north("ReplicateKey", KeyId=key, ReplicaRegion=WEST)
    for last in {each.entry: each for each in [*records, region.keys[key]]}.values():
        restarted.apply(last)
    assert (restarted.of(WEST).aliases, restarted.of(WEST).grants.get(key, {})) == ({}, {})


def test_who_replicates_needs_permission_in_both_regions(north: Kms) -> None:
    key = north.key(MultiRegion=True)
    allowed = caller("r")
    for denied in ("kms:ReplicateKey", "kms:CreateKey"):
        who = dataclasses.replace(allowed, permits=lambda action, *_, no=denied: SILENT if action == no else ALLOWED)
        assert north.refused("ReplicateKey", who, KeyId=key, ReplicaRegion=WEST) == "AccessDeniedException", denied
    north("ReplicateKey", allowed, KeyId=key, ReplicaRegion=WEST)


def test_a_key_policy_says_where_a_key_may_go(north: Kms) -> None:
    region = {"StringNotEquals": {"kms:ReplicaRegion": WEST}}
    key = north.key(MultiRegion=True, Policy=policy(statement("Deny", "*", "kms:ReplicateKey", Condition=region)))
    assert north.refused("ReplicateKey", KeyId=key, ReplicaRegion=EAST) == "AccessDeniedException"
    north("ReplicateKey", KeyId=key, ReplicaRegion=WEST)


def test_imported_material_is_brought_to_each_region_by_its_owner(north: Kms) -> None:
    key = north.key(MultiRegion=True, Origin="EXTERNAL")
    north("ImportKeyMaterial", **sent(north, key, MATERIAL), **STAYS)
    north("ReplicateKey", KeyId=key, ReplicaRegion=WEST)
    west = north.at(WEST)
    assert described(west, key)["KeyState"] == "PendingImport"
    assert west.refused("ImportKeyMaterial", **sent(west, key, OTHER), **STAYS) == "IncorrectKeyMaterialException"
    west("ImportKeyMaterial", **sent(west, key, MATERIAL), **STAYS)
    sealed = west("Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    assert north("Decrypt", CiphertextBlob=sealed)["Plaintext"] == b"x"

    new = {"ImportType": "NEW_KEY_MATERIAL", **STAYS}
    assert west.refused("ImportKeyMaterial", **sent(west, key, OTHER), **new) == "UnsupportedOperationException"
    north("ImportKeyMaterial", **sent(north, key, OTHER), **new)
    listed = north("ListKeyRotations", KeyId=key, IncludeKeyMaterial="ALL_KEY_MATERIAL")["Rotations"]
    assert listed[-1]["KeyMaterialState"] == "PENDING_MULTI_REGION_IMPORT_AND_ROTATION"
    assert north.refused("RotateKeyOnDemand", KeyId=key) == "KMSInvalidStateException"
    assert described(west, key)["KeyState"] == "Enabled", "what only waits is not needed yet"
    west("ImportKeyMaterial", **sent(west, key, OTHER), **STAYS)
    west("DeleteImportedKeyMaterial", KeyId=key, KeyMaterialId=listed[-1]["KeyMaterialId"])
    west("ImportKeyMaterial", **sent(west, key, OTHER), **STAYS)
    north("RotateKeyOnDemand", KeyId=key)
    restarted = KeyStore()
    restarted.apply(west.ring.of(WEST).keys[key])
    assert restarted.lost_epoch == 1, "the replica's last record tells of the deleted material"
    sealed = west("Encrypt", KeyId=key, Plaintext=b"y")["CiphertextBlob"]
    assert north("Decrypt", CiphertextBlob=sealed)["Plaintext"] == b"y"
    west("DeleteImportedKeyMaterial", KeyId=key)
    assert described(north, key)["KeyState"] == "Enabled", "the regions' imports are their own"
