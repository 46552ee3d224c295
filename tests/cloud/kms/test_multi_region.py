"""Multi-region keys: one key in several regions, each with its own policy and state, opening what the others sealed."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from tests.cloud.kms.test_import_material import MATERIAL, NO_EXPIRY, OTHER, build_import
from tests.cloud.kms.test_operations import ALLOWED, DAY_MS, SILENT, Kms, caller, policy, statement

from sixfold_functions.kms.keys.key_store import KeyStore
from sixfold_functions.kms.operations import lifecycle

NORTH = "eu-north-1"
WEST = "us-west-2"
EAST = "ap-east-1"


def describe(kms: Kms, key: str) -> dict[str, Any]:
    metadata: dict[str, Any] = kms("DescribeKey", KeyId=key)["KeyMetadata"]
    return metadata


def get_configuration(kms: Kms, key: str) -> tuple[str, str, list[str]]:
    configuration = describe(kms, key)["MultiRegionConfiguration"]
    regions = [replica["Region"] for replica in configuration["ReplicaKeys"]]
    return configuration["MultiRegionKeyType"], configuration["PrimaryKey"]["Region"], regions


@pytest.fixture
def north() -> Kms:
    return Kms().at(NORTH)


def create_replicated_key(north: Kms, **parameters: Any) -> tuple[str, Kms]:
    """A key in two regions, and the second one."""
    key = north.key(MultiRegion=True, **parameters)
    north("ReplicateKey", KeyId=key, ReplicaRegion=WEST)
    return key, north.at(WEST)


def test_ciphertext_of_one_region_decrypts_in_another(north: Kms) -> None:
    key, west = create_replicated_key(north)
    assert key.startswith("mrk-")
    north("RotateKeyOnDemand", KeyId=key)
    for source, target in ((north, west), (west, north)):
        sealed = source("Encrypt", KeyId=key, Plaintext=b"x", EncryptionContext={"a": "b"})["CiphertextBlob"]
        decrypted = target("Decrypt", CiphertextBlob=sealed, EncryptionContext={"a": "b"})
        assert (decrypted["Plaintext"], decrypted["KeyId"].split(":")[3]) == (b"x", target.region)
        assert target.rejected("Decrypt", CiphertextBlob=sealed) == "InvalidCiphertextException"
    assert north.at(EAST).rejected("Decrypt", CiphertextBlob=sealed) == "AccessDeniedException"
    assert north.rejected("ReplicateKey", KeyId=north.key(), ReplicaRegion=WEST) == "UnsupportedOperationException"


def test_material_and_rotation_are_shared_policy_tags_and_state_are_not(north: Kms) -> None:
    key, west = create_replicated_key(north, Tags=[{"TagKey": "team", "TagValue": "risk"}], Description="payments")
    assert (west("ListResourceTags", KeyId=key)["Tags"], describe(west, key)["Description"]) == ([], "")
    west("DisableKey", KeyId=key)
    assert describe(north, key)["KeyState"] == "Enabled"
    west("EnableKey", KeyId=key)
    north("CreateAlias", AliasName="alias/payments", TargetKeyId=key)
    assert west.rejected("DescribeKey", KeyId="alias/payments") == "NotFoundException"
    assert west.rejected("RotateKeyOnDemand", KeyId=key) == "UnsupportedOperationException"
    north("EnableKeyRotation", KeyId=key, RotationPeriodInDays=90)
    north.now_ms += 91 * DAY_MS
    north.run_maintenance()
    assert north.run_maintenance() == [], "once, not once for each region"
    rotation_lists = [regional_kms("ListKeyRotations", KeyId=key)["Rotations"] for regional_kms in (north, west)]
    assert [[rotation["RotationType"] for rotation in rotations] for rotations in rotation_lists] == [
        [lifecycle.AUTOMATIC]
    ] * 2
    assert rotation_lists[0][0]["KeyMaterialId"] == rotation_lists[1][0]["KeyMaterialId"]


def test_a_replica_becomes_the_primary_key_and_all_regions_know(north: Kms) -> None:
    key, west = create_replicated_key(north)
    north("ReplicateKey", KeyId=key, ReplicaRegion=EAST)
    assert west.rejected("UpdatePrimaryRegion", KeyId=key, PrimaryRegion=WEST) == "UnsupportedOperationException"
    north("UpdatePrimaryRegion", KeyId=key, PrimaryRegion=WEST)
    for region, kind in ((NORTH, "REPLICA"), (WEST, "PRIMARY"), (EAST, "REPLICA")):
        assert get_configuration(north.at(region), key) == (kind, WEST, [NORTH, EAST])
    assert north.rejected("ReplicateKey", KeyId=key, ReplicaRegion="eu-west-1") == "UnsupportedOperationException"
    west("RotateKeyOnDemand", KeyId=key)
    sealed = west("Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    assert north("Decrypt", CiphertextBlob=sealed)["Plaintext"] == b"x"


def test_primary_key_is_deleted_after_its_last_replica(north: Kms) -> None:
    key, west = create_replicated_key(north)
    assert west.rejected("ReplicateKey", KeyId=key, ReplicaRegion=EAST) == "UnsupportedOperationException"
    assert north.rejected("ReplicateKey", KeyId=key, ReplicaRegion=WEST) == "AlreadyExistsException"
    scheduled = north("ScheduleKeyDeletion", KeyId=key, PendingWindowInDays=8)
    assert (scheduled["KeyState"], "DeletionDate" in scheduled) == ("PendingReplicaDeletion", False)
    assert describe(north, key)["PendingDeletionWindowInDays"] == 8
    assert north.rejected("Encrypt", KeyId=key, Plaintext=b"x") == "KMSInvalidStateException"
    west("ScheduleKeyDeletion", KeyId=key, PendingWindowInDays=7)
    north.now_ms = west.now_ms = west.now_ms + 7 * DAY_MS
    north.run_maintenance()
    assert west.rejected("DescribeKey", KeyId=key) == "NotFoundException"
    assert get_configuration(north, key) == ("PRIMARY", NORTH, [])
    assert describe(north, key)["KeyState"] == "PendingDeletion"
    north.now_ms += 8 * DAY_MS - 1
    assert north.run_maintenance() == []
    north.now_ms += 1
    assert len(north.run_maintenance()) == 1
    assert north.rejected("DescribeKey", KeyId=key) == "NotFoundException"


def test_a_new_replica_gets_no_grant_or_alias_of_a_deleted_one_after_compaction(north: Kms) -> None:
    key, west = create_replicated_key(north)
    west("CreateAlias", AliasName="alias/old", TargetKeyId=key)
    west("CreateGrant", KeyId=key, GranteePrincipal="arn:aws:iam::000000000000:role/r", Operations=["Decrypt"])
    west("ScheduleKeyDeletion", KeyId=key, PendingWindowInDays=7)
    region = west.store.get_region(WEST)
    restarted = KeyStore()
    records: list[Any] = [*region.aliases.values(), *region.grants[key].values()]
    north.now_ms += 7 * DAY_MS
    records += north.run_maintenance()
    north("ReplicateKey", KeyId=key, ReplicaRegion=WEST)
    for last in {record.entry: record for record in [*records, region.keys[key]]}.values():
        restarted.apply(last)
    assert (restarted.get_region(WEST).aliases, restarted.get_region(WEST).grants.get(key, {})) == ({}, {})


def test_replication_needs_permission_in_both_regions(north: Kms) -> None:
    key = north.key(MultiRegion=True)
    allowed = caller("r")
    for denied in ("kms:ReplicateKey", "kms:CreateKey"):
        principal = dataclasses.replace(
            allowed, authorize=lambda action, *_, no=denied: SILENT if action == no else ALLOWED
        )
        assert north.rejected("ReplicateKey", principal, KeyId=key, ReplicaRegion=WEST) == "AccessDeniedException", (
            denied
        )
    north("ReplicateKey", allowed, KeyId=key, ReplicaRegion=WEST)


def test_a_key_policy_says_where_a_key_may_go(north: Kms) -> None:
    region = {"StringNotEquals": {"kms:ReplicaRegion": WEST}}
    key = north.key(MultiRegion=True, Policy=policy(statement("Deny", "*", "kms:ReplicateKey", Condition=region)))
    assert north.rejected("ReplicateKey", KeyId=key, ReplicaRegion=EAST) == "AccessDeniedException"
    north("ReplicateKey", KeyId=key, ReplicaRegion=WEST)


def test_imported_material_is_brought_to_each_region_by_its_owner(north: Kms) -> None:
    key = north.key(MultiRegion=True, Origin="EXTERNAL")
    north("ImportKeyMaterial", **build_import(north, key, MATERIAL), **NO_EXPIRY)
    north("ReplicateKey", KeyId=key, ReplicaRegion=WEST)
    west = north.at(WEST)
    assert describe(west, key)["KeyState"] == "PendingImport"
    assert (
        west.rejected("ImportKeyMaterial", **build_import(west, key, OTHER), **NO_EXPIRY)
        == "IncorrectKeyMaterialException"
    )
    west("ImportKeyMaterial", **build_import(west, key, MATERIAL), **NO_EXPIRY)
    sealed = west("Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    assert north("Decrypt", CiphertextBlob=sealed)["Plaintext"] == b"x"

    new = {"ImportType": "NEW_KEY_MATERIAL", **NO_EXPIRY}
    assert (
        west.rejected("ImportKeyMaterial", **build_import(west, key, OTHER), **new) == "UnsupportedOperationException"
    )
    north("ImportKeyMaterial", **build_import(north, key, OTHER), **new)
    rotations = north("ListKeyRotations", KeyId=key, IncludeKeyMaterial="ALL_KEY_MATERIAL")["Rotations"]
    assert rotations[-1]["KeyMaterialState"] == "PENDING_MULTI_REGION_IMPORT_AND_ROTATION"
    assert north.rejected("RotateKeyOnDemand", KeyId=key) == "KMSInvalidStateException"
    assert describe(west, key)["KeyState"] == "Enabled", "what only waits is not needed yet"
    west("ImportKeyMaterial", **build_import(west, key, OTHER), **NO_EXPIRY)
    west("DeleteImportedKeyMaterial", KeyId=key, KeyMaterialId=rotations[-1]["KeyMaterialId"])
    west("ImportKeyMaterial", **build_import(west, key, OTHER), **NO_EXPIRY)
    north("RotateKeyOnDemand", KeyId=key)
    restarted = KeyStore()
    restarted.apply(west.store.get_region(WEST).keys[key])
    assert restarted.lost_epoch == 1, "the replica's last record tells of the deleted material"
    sealed = west("Encrypt", KeyId=key, Plaintext=b"y")["CiphertextBlob"]
    assert north("Decrypt", CiphertextBlob=sealed)["Plaintext"] == b"y"
    west("DeleteImportedKeyMaterial", KeyId=key)
    assert describe(north, key)["KeyState"] == "Enabled", "the regions' imports are their own"
