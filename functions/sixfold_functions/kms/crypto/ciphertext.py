"""Format of ciphertext blobs, version 1, for symmetric keys.

    version u8 | suite u8 | key version id 16 B | N 16 B | commitment 16 B | iv 12 B | ciphertext | tag 16 B

Each blob is encrypted with its own key, derived from the key version and the random N. GCM's limit of 2^32 random
nonces per key is therefore never reached. The commitment binds the blob to one key, because GCM alone allows blobs that
can be decrypted with two keys. The additional authenticated data are the header and the canonical encryption context.
The format must not be changed; a change needs a new version.

Sources: NIST SP 800-108r1 (KBKDF, counter mode, HMAC-SHA256, 32-bit counter and length); SP 800-38D; AWS KMS
Cryptographic Details; Campagna and Gueron, "Key Management Systems at the Cloud Scale".
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Mapping
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.kbkdf import KBKDFHMAC, CounterLocation, Mode

from sixfold_functions.kms.crypto import encryption_context

Entropy = Callable[[int], bytes]
"""A source of random bytes: `os.urandom`, except in tests."""

VERSION = 1
SUITE_AES_256_GCM = 1
KEY_BYTES = 32
HEADER_BYTES = 2 + 16 + 16 + 16 + 12
TAG_BYTES = 16
BLOB_BYTES_MAX = 6144
"""The same limit as AWS's for a ciphertext blob."""
PLAINTEXT_BYTES_MAX = 4096
"""The same limit as AWS's for a plaintext."""

LABEL = b"sixfold kms blob v1"
_HEADER_PREFIX = bytes((VERSION, SUITE_AES_256_GCM))
_DERIVED_BYTES = 48
_DERIVED_BITS = (8 * _DERIVED_BYTES).to_bytes(4, "big")


class InvalidBlobError(ValueError):
    """The blob cannot be decrypted with this key and context.

    The message is the same for all causes, so that an attacker learns nothing from it.
    """

    def __init__(self) -> None:
        super().__init__("the ciphertext does not belong to this key and encryption context")


class Header(NamedTuple):
    """The unencrypted start of a ciphertext blob: key version, random values, and a hash that binds it to one key."""

    version_id: bytes
    salt: bytes
    commitment: bytes
    iv: bytes


def parse(blob: bytes) -> tuple[Header, bytes]:
    """Splits a blob into header and ciphertext, without authenticating them. Raises InvalidBlobError."""
    if not HEADER_BYTES + TAG_BYTES < len(blob) <= BLOB_BYTES_MAX:
        raise InvalidBlobError
    if blob[0] != VERSION or blob[1] != SUITE_AES_256_GCM:
        raise InvalidBlobError
    return Header(blob[2:18], blob[18:34], blob[34:50], blob[50:62]), blob[HEADER_BYTES:]


def kbkdf(key: bytes, fixed: bytes, length: int) -> bytes:
    """Derives `length` bytes from `key` (SP 800-108, counter mode, HMAC-SHA256)."""
    kdf = KBKDFHMAC(
        hashes.SHA256(),
        Mode.CounterMode,
        length,
        rlen=4,
        llen=None,
        location=CounterLocation.BeforeFixed,
        label=None,
        context=None,
        fixed=fixed,
    )
    return kdf.derive(key)


def encrypt_gcm(key: bytes, iv: bytes, plaintext: bytes, aad: bytes) -> bytes:
    """Encrypts with AES-GCM: 96-bit nonce, 128-bit tag. Returns ciphertext and tag."""
    return AESGCM(key).encrypt(iv, plaintext, aad)


def decrypt_gcm(key: bytes, iv: bytes, sealed: bytes, aad: bytes) -> bytes:
    """Decrypts the ciphertext `sealed` with AES-GCM. Raises InvalidBlobError if its authentication fails."""
    try:
        return AESGCM(key).decrypt(iv, sealed, aad)
    except InvalidTag:
        raise InvalidBlobError from None


class Key:
    """Encrypts and decrypts ciphertext blobs with one version of a symmetric KMS key."""

    __slots__ = ("_key",)

    def __init__(self, key: bytes) -> None:
        if len(key) != KEY_BYTES:
            raise ValueError(f"expected a key of {KEY_BYTES} bytes, found {len(key)}")
        self._key = key

    def _derive(self, salt: bytes) -> tuple[bytes, bytes]:
        """Derives (AES key, key commitment) for one blob from the blob's random `salt`.

        The commitment is stored in the blob, so that no other key can decrypt it.
        """
        output = kbkdf(self._key, b"%b\0%b%b" % (LABEL, salt, _DERIVED_BITS), _DERIVED_BYTES)
        return output[:KEY_BYTES], output[KEY_BYTES:]

    def seal(self, version_id: bytes, plaintext: bytes, context: Mapping[str, str], entropy: Entropy) -> bytes:
        """Encrypts `plaintext` into a blob. `version_id` is the id of this key version (16 bytes)."""
        if len(version_id) != 16:
            raise ValueError(f"expected an id of 16 bytes, found {len(version_id)}")
        if not 0 < len(plaintext) <= PLAINTEXT_BYTES_MAX:
            raise ValueError(f"expected 1 to {PLAINTEXT_BYTES_MAX} bytes of plaintext, found {len(plaintext)}")
        random_bytes = entropy(28)
        salt = random_bytes[:16]
        iv = random_bytes[16:]
        message_key, commitment = self._derive(salt)
        header = b"%b%b%b%b%b" % (_HEADER_PREFIX, version_id, salt, commitment, iv)
        return header + encrypt_gcm(message_key, iv, plaintext, header + encryption_context.encode(context))

    def unseal(self, blob: bytes, context: Mapping[str, str]) -> bytes:
        """Decrypts a blob. Raises InvalidBlobError if the key, the context or the blob is wrong."""
        header, sealed = parse(blob)
        message_key, commitment = self._derive(header.salt)
        if not hmac.compare_digest(commitment, header.commitment):
            raise InvalidBlobError
        try:
            aad = blob[:HEADER_BYTES] + encryption_context.encode(context)
        except encryption_context.InvalidContextError:
            raise InvalidBlobError from None
        return decrypt_gcm(message_key, header.iv, sealed, aad)


def seal(key: bytes, version_id: bytes, plaintext: bytes, context: Mapping[str, str], entropy: Entropy) -> bytes:
    """Encrypts `plaintext` with the 32-byte `key` into a ciphertext blob. `version_id` is the key's 16-byte id."""
    return Key(key).seal(version_id, plaintext, context, entropy)


def unseal(key: bytes, blob: bytes, context: Mapping[str, str]) -> bytes:
    """Decrypts a blob. Raises InvalidBlobError if the key, the context or the blob is wrong."""
    return Key(key).unseal(blob, context)
