"""Ciphertext blobs, and published test vectors through our own code."""

from __future__ import annotations

import functools
import json
import os
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from hypothesis import given
from hypothesis import strategies as st
from tests.cloud.kms import published_vectors
from tests.cloud.kms.test_operations import DOMAIN, Kms

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.crypto import asymmetric, ciphertext, encryption_context
from sixfold_functions.kms.crypto.ciphertext import kbkdf
from sixfold_functions.kms.keys import key_store

VECTORS = json.loads((Path(__file__).parent / "blob_v1_vectors.json").read_text())
KEY = bytes(range(32))
VERSION = bytes(range(100, 116))
CONTEXT = {"topic": "payments", "tenant": "acme"}
BLOB = ciphertext.seal(KEY, VERSION, b"p" * 32, CONTEXT, lambda count: bytes(range(50, 50 + count)))

CONTEXTS = st.dictionaries(st.text(min_size=1, max_size=8), st.text(max_size=8), max_size=5)


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_the_format_is_frozen(vector: dict[str, Any]) -> None:
    key, version, plaintext, entropy, expected = (
        bytes.fromhex(vector[name]) for name in ("key", "version_id", "plaintext", "entropy", "blob")
    )
    context = vector["context"]
    assert ciphertext.seal(key, version, plaintext, context, lambda count: entropy[:count]) == expected
    assert ciphertext.unseal(key, expected, dict(reversed(context.items()))) == plaintext


@given(first=CONTEXTS, second=CONTEXTS)
def test_different_contexts_have_different_encodings(first: dict[str, str], second: dict[str, str]) -> None:
    assert (encryption_context.encode(first) == encryption_context.encode(second)) == (first == second)


def test_moving_a_byte_from_one_field_to_the_next_changes_what_is_signed() -> None:
    records: list[list[bytes | str]] = [[], [b""], [b"", b""], [b"ab"], [b"a", b"b"], ["ab", ""], ["", "ab"]]
    assert len({encryption_context.encode_record(b"label", fields) for fields in records}) == len(records)


@pytest.mark.parametrize(
    "context", [{"": "x"}, {"k": "v" * 8200}, {f"k{number}": "v" for number in range(51)}, {"k": "\ud800"}]
)
def test_a_context_beyond_the_limits_is_rejected(context: dict[str, str]) -> None:
    with pytest.raises(encryption_context.InvalidContextError):
        encryption_context.encode(context)
    with pytest.raises(ciphertext.InvalidBlobError):
        ciphertext.unseal(KEY, BLOB, context)


KEY_VERSION = "00" * 16


class VectorKms(Kms):
    def __init__(self) -> None:
        super().__init__()
        self._key_ids: dict[tuple[str, str, bytes, bytes], str] = {}

    def import_key(self, spec: str, usage: str, *, private: bytes = b"", public: bytes = b"") -> str:
        name = (spec, usage, private, public)
        if name not in self._key_ids:
            key_id = self._key_ids[name] = str(uuid.UUID(int=len(self._key_ids)))
            wrapped = key_store.wrap(DOMAIN, key_id, KEY_VERSION, private or b"-", os.urandom)
            self.store.apply(
                KeyChanged(
                    entry=f"key/{key_id}",
                    key_id=key_id,
                    versions={KEY_VERSION: wrapped},
                    current_version=KEY_VERSION,
                    root_id=DOMAIN.root_id,
                    created_at_ms=0,
                    spec=spec,
                    usage=usage,
                    public_key=public,
                )
            )
        return self._key_ids[name]

    def try_call(self, rejection: str, operation: str, **parameters: Any) -> Mapping[str, Any] | None:
        try:
            return self(operation, **parameters)
        except AwsError as rejected:
            code = rejected.code
            message = rejected.message
        assert code == rejection
        assert not message or code == "ValidationException"
        return None


@pytest.mark.slow
def test_our_kdf_is_the_one_of_sp_800_108() -> None:
    expected = {"PRF": "HMAC_SHA256", "CTRLOCATION": "BEFORE_FIXED", "RLEN": "32_BITS"}
    count = 0
    for headings, fields in published_vectors.nist("KDF", "nist-800-108-KBKDF-CTR.txt"):
        if headings == expected:
            key, fixed, output = (bytes.fromhex(fields[name]) for name in ("KI", "FIXEDINPUTDATA", "KO"))
            assert kbkdf(key, fixed, int(fields["L"]) // 8) == output
            count += 1
    assert count == 40


SIGNATURES = [
    ("ecdsa_secp256r1_sha256", "ECC_NIST_P256", "ECDSA_SHA_256"),
    ("ecdsa_secp384r1_sha384", "ECC_NIST_P384", "ECDSA_SHA_384"),
    ("ecdsa_secp521r1_sha512", "ECC_NIST_P521", "ECDSA_SHA_512"),
    ("ecdsa_secp256k1_sha256", "ECC_SECG_P256K1", "ECDSA_SHA_256"),
    ("ed25519", "ECC_NIST_EDWARDS25519", "ED25519_SHA_512"),
    *(
        (f"rsa_signature_{bits}_sha{digest}", f"RSA_{bits}", f"RSASSA_PKCS1_V1_5_SHA_{digest}")
        for bits, digest in ((2048, 256), (2048, 384), (2048, 512), (3072, 256), (3072, 384), (3072, 512),
                             (4096, 256), (4096, 384), (4096, 512))
    ),
    ("rsa_pss_2048_sha256_mgf1_32", "RSA_2048", "RSASSA_PSS_SHA_256"),
    ("rsa_pss_2048_sha384_mgf1_48", "RSA_2048", "RSASSA_PSS_SHA_384"),
    ("rsa_pss_3072_sha256_mgf1_32", "RSA_3072", "RSASSA_PSS_SHA_256"),
    ("rsa_pss_4096_sha256_mgf1_32", "RSA_4096", "RSASSA_PSS_SHA_256"),
    ("rsa_pss_4096_sha384_mgf1_48", "RSA_4096", "RSASSA_PSS_SHA_384"),
    ("rsa_pss_4096_sha512_mgf1_64_params", "RSA_4096", "RSASSA_PSS_SHA_512"),
    *((f"mldsa_{level}_verify", f"ML_DSA_{level}", "ML_DSA_SHAKE_256") for level in (44, 65, 87)),
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(("file", "spec", "algorithm"), SIGNATURES, ids=[row[0] for row in SIGNATURES])
def test_verify_accepts_only_valid_signatures(file: str, spec: str, algorithm: str) -> None:
    kms = VectorKms()
    results = set()
    for case in published_vectors.wycheproof("Signature", file):
        if case.test.get("ctx") or "IncorrectPublicKeyLength" in case.test["flags"]:
            continue  # the API has no context; a key ring has no public key but those that were made with private ones
        key = kms.import_key(spec, "SIGN_VERIFY", public=bytes.fromhex(case.group["publicKeyDer"]))
        response = kms.try_call(
            "KMSInvalidSignatureException", "Verify",
            KeyId=key, Message=case.bytes("msg"), Signature=case.bytes("sig"), SigningAlgorithm=algorithm,
        )  # fmt: skip
        case.check(response is not None)
        results.add(response is not None)
    assert results == {True, False}


OAEP = [
    ("rsa_oaep_2048_sha1_mgf1sha1", "RSA_2048", "RSAES_OAEP_SHA_1"),
    *((f"rsa_oaep_{bits}_sha256_mgf1sha256", f"RSA_{bits}", "RSAES_OAEP_SHA_256") for bits in (2048, 3072, 4096)),
]


@pytest.mark.slow
@pytest.mark.parametrize(("file", "spec", "algorithm"), OAEP, ids=[row[0] for row in OAEP])
def test_decrypt_accepts_only_valid_ciphertexts(file: str, spec: str, algorithm: str) -> None:
    kms = VectorKms()
    count = 0
    for case in published_vectors.wycheproof("Cipher", file):
        if case.test.get("label"):
            continue
        count += 1
        key = kms.import_key(spec, "ENCRYPT_DECRYPT", private=bytes.fromhex(case.group["privateKeyPkcs8"]))
        call: dict[str, Any] = {"KeyId": key, "CiphertextBlob": case.bytes("ct"), "EncryptionAlgorithm": algorithm}
        response = kms.try_call("InvalidCiphertextException", "Decrypt", **call)
        case.check(response is not None and response["Plaintext"] == case.bytes("msg"))
    assert count > 20


CURVES = [
    ("secp256r1", "ECC_NIST_P256", ec.SECP256R1()),
    ("secp384r1", "ECC_NIST_P384", ec.SECP384R1()),
    ("secp521r1", "ECC_NIST_P521", ec.SECP521R1()),
]


@pytest.mark.slow
@pytest.mark.parametrize(("curve", "spec", "ec_curve"), CURVES, ids=[row[0] for row in CURVES])
def test_a_shared_secret_needs_a_point_on_the_curve(curve: str, spec: str, ec_curve: ec.EllipticCurve) -> None:
    kms = VectorKms()
    private_of = functools.cache(lambda number: asymmetric.encode_private_key(ec.derive_private_key(number, ec_curve)))
    for case in published_vectors.wycheproof("Protocol", f"ecdh_{curve}"):
        key = kms.import_key(spec, "KEY_AGREEMENT", private=private_of(int(case.test["private"], 16)))
        call: dict[str, Any] = {"KeyId": key, "KeyAgreementAlgorithm": "ECDH", "PublicKey": case.bytes("public")}
        response = kms.try_call("ValidationException", "DeriveSharedSecret", **call)
        case.check(response is not None and response["SharedSecret"] == case.bytes("shared"))
