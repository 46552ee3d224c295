"""Encryption of a volume's files: the envelope at the start of a file, and the cipher for its content.

    data key (from KMS; the envelope contains its ciphertext blob)
     └─ AES-256-GCM, random iv ── file key, 256 random bits, one per file
         └─ HMAC-SHA-256 of a random 128-bit salt ── session key, one each time the file is opened for writing
             └─ AES-256-GCM, the nonce counts from 0 ── a frame, or a chunk

The nonce must not be made of a frame's position and sequence. After a crash, a torn frame is cut off and another one is
written in its place, so two plaintexts would be encrypted with the same key and nonce. Therefore each writer takes a
new salt and counts from 0.

Source: NIST SP 800-38D, 8.2.1 (deterministic construction of the nonce).
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

Entropy = Callable[[int], bytes]
"""A source of random bytes; `os.urandom` outside tests."""

KEY_BYTES = 32
SALT_BYTES = 16
IV_BYTES = 12
TAG_BYTES = 16
_COUNTER = struct.Struct(">I")
_ASSOCIATED_DATA = struct.Struct(">IQQ")
OVERHEAD_BYTES = SALT_BYTES + _COUNTER.size + TAG_BYTES
"""Bytes that encryption adds to a frame's entries or to a chunk."""
MESSAGES_PER_SESSION_MAX = 1 << 32
"""Maximum number of messages per session key. After that, a new one is used."""
SESSIONS_MAX = 64
"""Session keys kept in memory per open file: that of the writer and the last used ones for reading."""
_SESSION = b"sixfold volume session v1\0"
_FILE_KEY = b"sixfold volume file key v1\0"


@dataclass(frozen=True)
class DataKey:
    """A decrypted data key from KMS."""

    kms_key: str
    """ARN of the KMS key that encrypts it; empty if KMS has not been asked for it yet."""
    blob: bytes
    """The encrypted data key. Only this form is stored."""
    plaintext: bytes = field(repr=False)

    @property
    def id(self) -> str:
        """Short id for messages and object names. It is a hash of the encrypted data key."""
        return compute_key_id(self.blob)


def compute_key_id(blob: bytes) -> str:
    """Short id of the data key whose encrypted form is `blob`."""
    return hashlib.sha256(blob).hexdigest()[:12]


class Envelope(msgspec.Struct, frozen=True, kw_only=True):
    """The key header of an encrypted file: the file's own key, encrypted with a data key, which KMS has encrypted."""

    kms_key: str
    data_key: bytes
    """The encrypted data key."""
    iv: bytes
    file_key: bytes
    """The file key, encrypted under the data key."""

    @property
    def data_key_id(self) -> str:
        return compute_key_id(self.data_key)


def seal_file_key(data_key: DataKey, name: str, entropy: Entropy) -> tuple[Envelope, FileCipher]:
    """Creates a random key for the file `name`.

    Returns the new key, encrypted with `data_key`, and a cipher that uses the new key.
    """
    file_key, iv = entropy(KEY_BYTES), entropy(IV_BYTES)
    wrapped = AESGCM(data_key.plaintext).encrypt(iv, file_key, _build_file_key_associated_data(data_key.kms_key, name))
    envelope = Envelope(kms_key=data_key.kms_key, data_key=data_key.blob, iv=iv, file_key=wrapped)
    return envelope, FileCipher(file_key, name, entropy)


def open_file_key(data_key: DataKey, envelope: Envelope, name: str, entropy: Entropy) -> FileCipher | None:
    """Decrypts the key of the file `name` from its key header `envelope`, and returns a cipher that uses it.

    Returns None if the header was changed, or belongs to another file or another data key.
    """
    try:
        file_key = AESGCM(data_key.plaintext).decrypt(
            envelope.iv, envelope.file_key, _build_file_key_associated_data(envelope.kms_key, name)
        )
    except (InvalidTag, ValueError):
        return None
    return FileCipher(file_key, name, entropy)


def _build_file_key_associated_data(kms_key: str, name: str) -> bytes:
    return _FILE_KEY + len(kms_key.encode()).to_bytes(4, "big") + kms_key.encode() + name.encode()


class FileCipher:
    """Encrypts and decrypts the parts of one file with AES-256-GCM.

    The file's name and each part's purpose and position are authenticated as associated data. So a part cannot be
    decrypted after it was moved to another position or file.
    """

    def __init__(self, file_key: bytes, name: str, entropy: Entropy) -> None:
        self._file_key = file_key
        self._name = name.encode()
        self._entropy = entropy
        self._sessions: dict[bytes, AESGCM] = {}
        self._salt = b""
        self._count = MESSAGES_PER_SESSION_MAX

    def seal(self, purpose: bytes, position: int, number: int, size: int, plaintext: bytes) -> bytes:
        """Encrypts `plaintext` with AES-GCM. Returns salt (16 bytes), counter (4), ciphertext and tag (16), joined.

        The other arguments are authenticated but not stored. To decrypt, pass the same values to the method `open`.
        """
        if self._count == MESSAGES_PER_SESSION_MAX:
            self._salt, self._count = self._entropy(SALT_BYTES), 0
        counter = _COUNTER.pack(self._count)
        self._count += 1
        associated_data = self._build_associated_data(purpose, position, number, size)
        return (
            self._salt
            + counter
            + self._get_session(self._salt).encrypt(_build_nonce(counter), plaintext, associated_data)
        )

    def open(self, purpose: bytes, position: int, number: int, size: int, sealed: bytes) -> bytes | None:
        """Decrypts `sealed`, a part of the file that the method `seal` encrypted.

        Returns None if the part was modified, is from another file, or was encrypted with other values of the
        arguments.
        """
        if len(sealed) < OVERHEAD_BYTES:
            return None
        salt, counter = sealed[:SALT_BYTES], sealed[SALT_BYTES : SALT_BYTES + _COUNTER.size]
        associated_data = self._build_associated_data(purpose, position, number, size)
        try:
            return self._get_session(salt).decrypt(
                _build_nonce(counter), sealed[SALT_BYTES + _COUNTER.size :], associated_data
            )
        except InvalidTag:
            return None

    def _build_associated_data(self, purpose: bytes, position: int, number: int, size: int) -> bytes:
        return purpose + _ASSOCIATED_DATA.pack(len(self._name), position, number) + size.to_bytes(8, "big") + self._name

    def _get_session(self, salt: bytes) -> AESGCM:
        session = self._sessions.pop(salt, None)
        if session is None:
            session = AESGCM(hmac.digest(self._file_key, _SESSION + salt, "sha256"))
        self._sessions[salt] = session  # the last used key is at the end
        if len(self._sessions) > SESSIONS_MAX:
            del self._sessions[next(iter(self._sessions))]
        return session


def _build_nonce(counter: bytes) -> bytes:
    return counter.rjust(IV_BYTES, b"\0")
