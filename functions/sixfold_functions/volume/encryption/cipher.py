"""The format of an encrypted record: AES-256-GCM under a session key.

    magic (4 bytes) | id of the data key (8) | salt (16) | nonce (12) | ciphertext | tag (16)

Each `Encryptor` derives its own session key from the data key and a random salt, and counts its nonces from 0. So
processes share a data key without coordination, and the limit of 2^32 random nonces for one key does not apply.

Sources: RFC 5869 (HKDF); NIST SP 800-38D, 8.2.1 (deterministic construction of the nonce).
"""

from __future__ import annotations

import itertools
import os
import weakref
from collections.abc import Callable

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

MAGIC = b"\xf6S6\x01"
"""The start of each encrypted record. No UTF-8 text starts like this."""
KEY_ID_BYTES = 8
_SALT_BYTES = 16
_NONCE_BYTES = 12
_TAG_BYTES = 16
_SALT_START = len(MAGIC) + KEY_ID_BYTES
_NONCE_START = _SALT_START + _SALT_BYTES
_HEADER_BYTES = _NONCE_START + _NONCE_BYTES
OVERHEAD_BYTES = _HEADER_BYTES + _TAG_BYTES
RECORD = b"record"
"""The purpose of records. Ciphertext can be decrypted only for the purpose for which it was made."""
SESSIONS_MAX = 1_024
"""Number of session keys that a `Decryptor` keeps."""


def parse_key_id(record: bytes) -> str | None:
    """Returns the id of the data key that `record` names; None if it does not have the format of an encrypted one."""
    if len(record) < OVERHEAD_BYTES or not record.startswith(MAGIC):
        return None
    return record[len(MAGIC) : _SALT_START].hex()


def _derive_session(data_key: bytes, salt: bytes, purpose: bytes) -> AESGCM:
    return AESGCM(HKDFExpand(hashes.SHA256(), 32, b"sixfold volume\0" + salt + purpose).derive(data_key))


class Encryptor:
    """Encrypts records with one data key. It stays safe in both processes after a fork."""

    def __init__(
        self, key_id: str, data_key: bytes, purpose: bytes = RECORD, *, entropy: Callable[[int], bytes] = os.urandom
    ) -> None:
        self.key_id = key_id
        self._data_key = data_key
        self._purpose = purpose
        self._entropy = entropy
        self.start_session()
        _encryptors.add(self)

    def start_session(self) -> None:
        """Takes a new session key."""
        salt = self._entropy(_SALT_BYTES)
        self._prefix = MAGIC + bytes.fromhex(self.key_id) + salt
        self._session = _derive_session(self._data_key, salt, self._purpose)
        self._counter = itertools.count()

    def encrypt(self, plaintext: bytes) -> bytes:
        """Returns the encrypted record, which is `OVERHEAD_BYTES` longer."""
        nonce = next(self._counter).to_bytes(_NONCE_BYTES)
        return self._prefix + nonce + self._session.encrypt(nonce, plaintext, None)


_encryptors: weakref.WeakSet[Encryptor] = weakref.WeakSet()


def _start_sessions() -> None:
    for encryptor in _encryptors:
        encryptor.start_session()


os.register_at_fork(after_in_child=_start_sessions)  # the child would otherwise repeat its parent's nonces


class Decryptor:
    """Decrypts the records of one data key."""

    def __init__(self, data_key: bytes) -> None:
        self._data_key = data_key
        self._sessions: dict[tuple[bytes, bytes], AESGCM] = {}

    def decrypt(self, record: bytes, purpose: bytes = RECORD) -> bytes | None:
        """Returns the plaintext of a record for which `parse_key_id` names this key; None if the record was changed."""
        salt = record[_SALT_START:_NONCE_START]
        session = self._sessions.get((salt, purpose))
        if session is None:
            if len(self._sessions) >= SESSIONS_MAX:
                self._sessions.clear()
            session = self._sessions[salt, purpose] = _derive_session(self._data_key, salt, purpose)
        try:
            return session.decrypt(record[_NONCE_START:_HEADER_BYTES], record[_HEADER_BYTES:], None)
        except InvalidTag:
            return None
