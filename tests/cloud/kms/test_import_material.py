"""Imported key material: wrapped by its owner, let in once and again, for a time or for good, and gone when it is gone."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes, keywrap, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from tests.cloud.kms.test_operations import DAY_MS, DOMAIN, NOW_MS, Kms

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.crypto import asymmetric, ciphertext
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.operations import import_material, keys

NO_EXPIRY: dict[str, Any] = {"ExpirationModel": "KEY_MATERIAL_DOES_NOT_EXPIRE"}
MATERIAL = b"m" * 32
OTHER = b"o" * 32


def wrap_material(parameters: Mapping[str, Any], algorithm: str, material: bytes) -> bytes:
    """What an owner sends, made by AWS's instructions."""
    public = serialization.load_der_public_key(parameters["PublicKey"])
    assert isinstance(public, rsa.RSAPublicKey)
    digest = hashes.SHA1() if algorithm.endswith("_SHA_1") else hashes.SHA256()
    oaep = padding.OAEP(padding.MGF1(digest), digest, None)
    if algorithm.startswith("RSAES_OAEP"):
        return public.encrypt(material, oaep)
    key = os.urandom(32)
    return public.encrypt(key, oaep) + keywrap.aes_key_wrap_with_padding(key, material)


def build_import(kms: Kms, key: str, material: bytes, algorithm: str = "RSA_AES_KEY_WRAP_SHA_256") -> dict[str, Any]:
    parameters = kms("GetParametersForImport", KeyId=key, WrappingAlgorithm=algorithm, WrappingKeySpec="RSA_2048")
    return {
        "KeyId": key,
        "ImportToken": parameters["ImportToken"],
        "EncryptedKeyMaterial": wrap_material(parameters, algorithm, material),
    }


def get_state(kms: Kms, key: str) -> str:
    """The key's, as it describes itself."""
    return str(kms("DescribeKey", KeyId=key)["KeyMetadata"]["KeyState"])


@pytest.mark.parametrize("algorithm", sorted(import_material.ALGORITHMS))
def test_a_key_works_with_its_owners_material_and_with_that_alone(algorithm: str) -> None:
    kms = Kms()
    key = kms.key(Origin="EXTERNAL")
    kms("ImportKeyMaterial", **build_import(kms, key, MATERIAL, algorithm), **NO_EXPIRY)
    sealed = kms("Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    assert ciphertext.unseal(MATERIAL, sealed, {}) == b"x", "it is the owner's key"
    kms("DeleteImportedKeyMaterial", KeyId=key)
    assert kms.rejected("Decrypt", CiphertextBlob=sealed) == "KMSInvalidStateException"
    assert (
        kms.rejected("ImportKeyMaterial", **build_import(kms, key, OTHER), **NO_EXPIRY)
        == "IncorrectKeyMaterialException"
    )
    kms("ImportKeyMaterial", **build_import(kms, key, MATERIAL), **NO_EXPIRY)
    assert kms("Decrypt", CiphertextBlob=sealed)["Plaintext"] == b"x"


def test_material_expires_even_without_maintenance() -> None:
    kms = Kms()
    key = kms.key(Origin="EXTERNAL")
    until = keys.to_datetime(NOW_MS + 5 * DAY_MS)
    kms("ImportKeyMaterial", **build_import(kms, key, MATERIAL), ValidTo=until)
    metadata = kms("DescribeKey", KeyId=key)["KeyMetadata"]
    assert (metadata["ExpirationModel"], metadata["ValidTo"]) == ("KEY_MATERIAL_EXPIRES", until)
    kms("DisableKey", KeyId=key)
    kms.now_ms += 5 * DAY_MS - 1
    assert kms.run_maintenance() == []
    assert get_state(kms, key) == "Disabled"
    kms.now_ms += 1
    assert get_state(kms, key) == "PendingImport"
    [changed] = kms.run_maintenance()
    assert isinstance(changed, KeyChanged)
    assert changed.versions == {}
    assert kms.run_maintenance() == []
    kms("ImportKeyMaterial", **build_import(kms, key, MATERIAL), **NO_EXPIRY)
    assert get_state(kms, key) == "Enabled"
    kms("DisableKey", KeyId=key)
    kms("ImportKeyMaterial", **build_import(kms, key, MATERIAL), **NO_EXPIRY)
    assert get_state(kms, key) == "Disabled", "it lacked nothing, so nobody but EnableKey switches it on"


def test_imported_keys_are_rotated_to_material_that_was_imported_for_it() -> None:
    kms = Kms()
    key = kms.key(Origin="EXTERNAL")
    old = kms("ImportKeyMaterial", **build_import(kms, key, MATERIAL), **NO_EXPIRY)["KeyMaterialId"]
    sealed = kms("Encrypt", KeyId=key, Plaintext=b"old")["CiphertextBlob"]
    assert kms.rejected("RotateKeyOnDemand", KeyId=key) == "KMSInvalidStateException"
    new = {"ImportType": "NEW_KEY_MATERIAL", **NO_EXPIRY}
    dropped = kms("ImportKeyMaterial", **build_import(kms, key, b"d" * 32), **new)["KeyMaterialId"]
    assert kms.rejected("ImportKeyMaterial", **build_import(kms, key, OTHER), **new) == "KMSInvalidStateException"
    kms("DeleteImportedKeyMaterial", KeyId=key, KeyMaterialId=dropped)
    assert get_state(kms, key) == "Enabled"
    following = kms("ImportKeyMaterial", **build_import(kms, key, OTHER), **new, KeyMaterialDescription="2027")[
        "KeyMaterialId"
    ]
    assert ciphertext.unseal(MATERIAL, kms("Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"], {}) == b"x"
    kms("RotateKeyOnDemand", KeyId=key)
    newer = kms("Encrypt", KeyId=key, Plaintext=b"new")["CiphertextBlob"]
    assert ciphertext.unseal(OTHER, newer, {}) == b"new"
    assert kms("Decrypt", CiphertextBlob=sealed)["Plaintext"] == b"old"
    kms("DeleteImportedKeyMaterial", KeyId=key, KeyMaterialId=old)
    assert kms.rejected("Decrypt", CiphertextBlob=newer) == "KMSInvalidStateException"
    rotations = kms("ListKeyRotations", KeyId=key, IncludeKeyMaterial="ALL_KEY_MATERIAL")["Rotations"]
    assert [
        (rotation["KeyMaterialId"], rotation["KeyMaterialState"], rotation["ImportState"]) for rotation in rotations
    ] == [
        (old, "NON_CURRENT", "PENDING_IMPORT"),
        (following, "CURRENT", "IMPORTED"),
    ]
    assert rotations[1]["KeyMaterialDescription"] == "2027"
    kms("ImportKeyMaterial", **build_import(kms, key, MATERIAL), **NO_EXPIRY, KeyMaterialId=old)
    assert kms("Decrypt", CiphertextBlob=sealed)["Plaintext"] == b"old"


@pytest.mark.parametrize(
    ("spec", "algorithm"), [("RSA_2048", "RSASSA_PSS_SHA_256"), ("ECC_NIST_P521", "ECDSA_SHA_512")]
)
def test_private_keys_are_imported_into_keys_of_their_own_spec(spec: str, algorithm: str) -> None:
    kms = Kms()
    private = asymmetric.generate(spec)
    key = kms.key(Origin="EXTERNAL", KeySpec=spec, KeyUsage="SIGN_VERIFY")
    for bad in (asymmetric.generate("ECC_NIST_P256"), private[:-1], b"x" * 32):
        assert (
            kms.rejected("ImportKeyMaterial", **build_import(kms, key, bad), **NO_EXPIRY)
            == "IncorrectKeyMaterialException"
        )
    kms("ImportKeyMaterial", **build_import(kms, key, private), **NO_EXPIRY)
    signature = kms("Sign", KeyId=key, SigningAlgorithm=algorithm, Message=b"pay 5")["Signature"]
    assert asymmetric.verify(asymmetric.derive_public_key(private), algorithm, b"pay 5", "RAW", signature)
    typed = {"ImportType": "NEW_KEY_MATERIAL", **NO_EXPIRY}
    assert kms.rejected("ImportKeyMaterial", **build_import(kms, key, private), **typed) == "ValidationException"


def test_a_token_is_good_for_its_key_and_its_day() -> None:
    kms = Kms()
    key = kms.key(Origin="EXTERNAL")
    other = kms.key(Origin="EXTERNAL")
    request = build_import(kms, key, MATERIAL)
    other_request = build_import(kms, other, MATERIAL)
    changed = bytes([*request["ImportToken"][:-1], request["ImportToken"][-1] ^ 1])
    for wrong, code in (
        ({"KeyId": other}, "InvalidImportTokenException"),
        ({"ImportToken": changed}, "InvalidImportTokenException"),
        ({"EncryptedKeyMaterial": other_request["EncryptedKeyMaterial"]}, "InvalidCiphertextException"),
    ):
        assert kms.rejected("ImportKeyMaterial", **{**request, **wrong}, **NO_EXPIRY) == code
    kms.now_ms += import_material.TOKEN_MS
    assert kms.rejected("ImportKeyMaterial", **request, **NO_EXPIRY) == "ExpiredImportTokenException"


WRONG: list[tuple[str, dict[str, Any]]] = [
    ("ValidationException", {}),
    ("ValidationException", {"ValidTo": keys.to_datetime(NOW_MS)}),
    ("ValidationException", {"ValidTo": keys.to_datetime(NOW_MS + 366 * DAY_MS)}),
    ("ValidationException", {**NO_EXPIRY, "ValidTo": keys.to_datetime(NOW_MS + DAY_MS)}),
    ("ValidationException", {**NO_EXPIRY, "ImportType": "NEW_KEY_MATERIAL", "KeyMaterialId": "00" * 32}),
    ("IncorrectKeyMaterialException", {**NO_EXPIRY, "ImportType": "EXISTING_KEY_MATERIAL"}),
    ("IncorrectKeyMaterialException", {**NO_EXPIRY, "ImportType": "EXISTING_KEY_MATERIAL", "KeyMaterialId": "00" * 32}),
]


def test_what_does_not_fit_together_is_rejected() -> None:
    kms = Kms()
    key = kms.key(Origin="EXTERNAL")
    request = build_import(kms, key, MATERIAL)
    for code, overrides in WRONG:
        assert kms.rejected("ImportKeyMaterial", **request, **overrides) == code, overrides
    assert (
        kms.rejected("ImportKeyMaterial", **build_import(kms, key, b"short"), **NO_EXPIRY)
        == "IncorrectKeyMaterialException"
    )
    unknown: dict[str, Any] = {"WrappingAlgorithm": "RSAES_PKCS1_V1_5", "WrappingKeySpec": "RSA_2048"}
    assert kms.rejected("GetParametersForImport", KeyId=key, **unknown) == "UnsupportedOperationException"
    assert kms.rejected("EnableKeyRotation", KeyId=key) == "UnsupportedOperationException"


def test_recorded_import_cannot_be_decrypted_after_its_domain_key_is_destroyed() -> None:
    kms = Kms()
    key = kms.key(Origin="EXTERNAL")
    recorded = build_import(kms, key, MATERIAL)
    kms("ImportKeyMaterial", **recorded, **NO_EXPIRY)
    stored_key = kms.store.get_region("local").keys[key]
    arn = key_store.format_key_arn(stored_key)
    loader = asymmetric.PrivateKeyCache()
    parameters = import_material.decrypt_token(DOMAIN, arn, recorded["ImportToken"], NOW_MS)
    assert import_material.unwrap_material(parameters, loader, recorded["EncryptedKeyMaterial"]) == MATERIAL, (
        "the attack works before"
    )
    assert kms.store.lost_epoch == 0
    kms("DeleteImportedKeyMaterial", KeyId=key)
    compacted = key_store.KeyStore()
    compacted.apply(kms.store.get_region("local").keys[key])
    assert kms.store.lost_epoch == compacted.lost_epoch == DOMAIN.epoch, "so that the next epoch begins"
    later = DOMAIN._replace(key=b"e" * 32, epoch=2)
    with pytest.raises(ciphertext.InvalidBlobError):
        key_store.unwrap(later, stored_key, stored_key.current_version)
    with pytest.raises(AwsError, match="ExpiredImportTokenException"):
        import_material.decrypt_token(later, arn, recorded["ImportToken"], NOW_MS)
