"""Algorithms of asymmetric keys and HMAC keys, with AWS KMS's names.

Private keys are PKCS#8 (DER), public keys SubjectPublicKeyInfo. Loading an RSA key with full validation takes 40 ms or
more. Keys that were generated here and are stored with authenticated encryption are therefore loaded without
validation, and cached (`PrivateKeyCache`). Imported keys are validated once, when they are imported.

Sources: AWS KMS Developer Guide, "Key spec reference"; PKCS #1 2.2; FIPS 186-5, 203 and 204.
"""

from __future__ import annotations

import hashlib
import hmac
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, mldsa, mlkem, padding, rsa, utils

from sixfold_functions.kms.errors import incorrect_material_error, invalid_ciphertext_error, validation_error

LOADED_MAX = 256
"""Number of loaded private keys in the cache. An RSA key of 4,096 bits needs about 10 KB."""
MU_BYTES = 64
"""Length of ML-DSA's message representative (FIPS 204)."""

_CURVES: Mapping[str, type[ec.EllipticCurve]] = {
    "ECC_NIST_P256": ec.SECP256R1,
    "ECC_NIST_P384": ec.SECP384R1,
    "ECC_NIST_P521": ec.SECP521R1,
    "ECC_SECG_P256K1": ec.SECP256K1,
}
_KEY_CLASSES: Mapping[str, Any] = {
    "ECC_NIST_EDWARDS25519": ed25519.Ed25519PrivateKey,
    "ML_DSA_44": mldsa.MLDSA44PrivateKey,
    "ML_DSA_65": mldsa.MLDSA65PrivateKey,
    "ML_DSA_87": mldsa.MLDSA87PrivateKey,
    "ML_KEM_768": mlkem.MLKEM768PrivateKey,
    "ML_KEM_1024": mlkem.MLKEM1024PrivateKey,
}
_HASHES: Mapping[str, hashes.HashAlgorithm] = {
    "SHA_1": hashes.SHA1(),  # noqa: S303 (RSAES_OAEP_SHA_1 is required by the API; OAEP does not depend on collision resistance)
    "SHA_256": hashes.SHA256(),
    "SHA_384": hashes.SHA384(),
    "SHA_512": hashes.SHA512(),
}

_MESSAGE_KINDS = {"ML_DSA_SHAKE_256": ("RAW", "EXTERNAL_MU"), "ED25519_SHA_512": ("RAW",)}
"""The signature algorithms that have a hash of their own, with the kinds of messages that they accept."""


def generate(spec: str) -> bytes:
    """Generates a private key (PKCS#8). RSA keys take 50 ms to 1 s, so do not call it in an event loop."""
    if spec.startswith("RSA_"):
        key: Any = rsa.generate_private_key(65537, int(spec.removeprefix("RSA_")))
    elif spec in _CURVES:
        key = ec.generate_private_key(_CURVES[spec]())
    else:
        key = _KEY_CLASSES[spec].generate()
    return encode_private_key(key)


def encode_private_key(key: Any) -> bytes:
    """Encodes a private key as PKCS#8."""
    encoded: bytes = key.private_bytes(
        serialization.Encoding.DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return encoded


def validate_private_key(private: bytes) -> tuple[str, bytes]:
    """Validates an imported private key. Returns (key spec, PKCS#8 bytes). Raises AwsError.

    For RSA keys, this takes up to a second, so do not call it in an event loop.
    """
    try:
        key: Any = serialization.load_der_private_key(private, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise incorrect_material_error("expected an unencrypted private key in PKCS #8 (DER)") from error
    if isinstance(key, rsa.RSAPrivateKey):
        return f"RSA_{key.key_size}", encode_private_key(key)
    if isinstance(key, ec.EllipticCurvePrivateKey):
        specs = [spec for spec, curve in _CURVES.items() if isinstance(key.curve, curve)]
    else:
        specs = [spec for spec, kind in _KEY_CLASSES.items() if isinstance(key, kind)]
    if not specs:
        raise incorrect_material_error("the type of the private key is not supported")
    return specs[0], encode_private_key(key)


def derive_public_key(private: bytes) -> bytes:
    """Returns the public key of a private key as SubjectPublicKeyInfo."""
    key: Any = serialization.load_der_private_key(private, None, unsafe_skip_rsa_key_validation=True)
    encoded: bytes = key.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return encoded


class PrivateKeyCache:
    """Cache of loaded private keys. The least recently used are removed first."""

    def __init__(self, loaded: OrderedDict[bytes, Any] | None = None) -> None:
        """Creates a cache. It keeps its keys in `loaded`, if that is given."""
        self._loaded: OrderedDict[bytes, Any] = OrderedDict() if loaded is None else loaded

    def load(self, private: bytes) -> Any:
        """Loads a private key without validation.

        Use it only for keys that were stored with authenticated encryption.
        """
        name = hashlib.sha256(private).digest()
        key = self._loaded.pop(name, None)
        if key is None:
            key = serialization.load_der_private_key(private, None, unsafe_skip_rsa_key_validation=True)
            if len(self._loaded) >= LOADED_MAX:
                self._loaded.popitem(last=False)
        self._loaded[name] = key
        return key


def sign(key: Any, algorithm: str, message: bytes, kind: str) -> bytes:
    """Signs `message` with the private key `key`. Raises AwsError.

    `kind` says what `message` holds: the message itself ("RAW"), its hash ("DIGEST"), or the hash that ML-DSA calls the
    message representative ("EXTERNAL_MU").
    """
    arguments = _build_signature_arguments(algorithm, message, kind)
    return bytes(key.sign_mu(message) if kind == "EXTERNAL_MU" else key.sign(message, *arguments))


def verify(public: bytes, algorithm: str, message: bytes, kind: str, signature: bytes) -> bool:
    """Returns whether a signature is valid. Raises AwsError."""
    key: Any = serialization.load_der_public_key(public)
    arguments = _build_signature_arguments(algorithm, message, kind)
    try:
        if kind == "EXTERNAL_MU":
            key.verify_mu(signature, message)
        else:
            key.verify(signature, message, *arguments)
    except InvalidSignature:
        return False
    return True


def _check_size(algorithm: str, message: bytes, size: int) -> None:
    if len(message) != size:
        raise validation_error(f"Digest is invalid length for algorithm {algorithm}.")


def _build_signature_arguments(algorithm: str, message: bytes, kind: str) -> tuple[object, ...]:
    """Checks a message, and returns the padding and the hash that follow it in a key's `sign` and `verify`."""
    if kind not in _MESSAGE_KINDS.get(algorithm, ("RAW", "DIGEST")):
        raise validation_error(f"Message type {kind} is incompatible with algorithm {algorithm}.")
    if kind == "EXTERNAL_MU":
        _check_size(algorithm, message, MU_BYTES)
    if algorithm in _MESSAGE_KINDS:
        return ()
    scheme, _, digest_bits = algorithm.partition("_SHA_")
    hashed = _HASHES[f"SHA_{digest_bits}"]
    if kind == "DIGEST":
        _check_size(algorithm, message, hashed.digest_size)
    digest = hashed if kind == "RAW" else utils.Prehashed(hashed)
    if scheme == "ECDSA":
        return (ec.ECDSA(digest),)
    paddings = {
        "RSASSA_PKCS1_V1_5": padding.PKCS1v15(),
        "RSASSA_PSS": padding.PSS(padding.MGF1(hashed), hashed.digest_size),
    }
    return paddings[scheme], digest


def encrypt(public: bytes, spec: str, algorithm: str, plaintext: bytes) -> bytes:
    """Encrypts with RSAES-OAEP. Raises AwsError if `plaintext` is too long for the key."""
    key: Any = serialization.load_der_public_key(public)
    scheme = _build_oaep_padding(algorithm)
    size_max = key.key_size // 8 - 2 * scheme.algorithm.digest_size - 2
    if len(plaintext) > size_max:
        raise validation_error(
            f"Algorithm {algorithm} and key spec {spec} cannot encrypt data larger than {size_max} bytes."
        )
    return bytes(key.encrypt(plaintext, scheme))


def decrypt(key: Any, algorithm: str, ciphertext: bytes) -> bytes:
    """Decrypts an RSA-OAEP ciphertext with the private key `key`. Raises AwsError if the decryption fails."""
    try:
        return bytes(key.decrypt(ciphertext, _build_oaep_padding(algorithm)))
    except ValueError:
        raise invalid_ciphertext_error() from None


def _build_oaep_padding(algorithm: str) -> padding.OAEP:
    hashed = _HASHES[algorithm.removeprefix("RSAES_OAEP_")]
    return padding.OAEP(padding.MGF1(hashed), hashed, None)


def derive_shared_secret(key: ec.EllipticCurvePrivateKey, public: bytes) -> bytes:
    """Returns the ECDH shared secret of a private and a public key. Raises AwsError if the curves differ."""
    try:
        other = serialization.load_der_public_key(public)
    except ValueError, UnsupportedAlgorithm:
        other = None
    if not isinstance(other, ec.EllipticCurvePublicKey) or other.curve.name != key.curve.name:
        raise validation_error(f"PublicKey: expected a DER public key on the key's own curve, {key.curve.name}.")
    return key.exchange(ec.ECDH(), other)


def encapsulate(public: bytes) -> tuple[bytes, bytes]:
    """Creates a shared secret for an ML-KEM public key. Returns (secret, ciphertext)."""
    key: Any = serialization.load_der_public_key(public)
    secret, ciphertext = key.encapsulate()
    return secret, ciphertext


def decapsulate(key: Any, ciphertext: bytes) -> bytes:
    """Returns the ML-KEM shared secret in `ciphertext`. Raises AwsError if the ciphertext has the wrong length.

    Any other invalid ciphertext results in a random-looking secret (implicit rejection).
    """
    try:
        return bytes(key.decapsulate(ciphertext))
    except ValueError:
        raise invalid_ciphertext_error() from None


# HMAC keys. Source: AWS KMS Developer Guide, "HMAC keys in AWS KMS".


def get_key_size_bytes(spec: str) -> int:
    """Returns the length of an HMAC key, which equals the length of its hash."""
    return int(spec.removeprefix("HMAC_")) // 8


def compute_mac(key: bytes, algorithm: str, message: bytes) -> bytes:
    """Returns the HMAC of `message`. `algorithm` is a name from the KMS API, such as `HMAC_SHA_256`."""
    return hmac.digest(key, message, f"sha{algorithm.removeprefix('HMAC_SHA_')}")
