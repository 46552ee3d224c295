"""Keeps the decrypted data keys of a storage node or backup, in memory only.

These are the keys of its existing files, and the key for new files.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

from sixfold import errors
from sixfold_functions.volume import disk
from sixfold_functions.volume.encryption.file_cipher import (
    DataKey,
    Entropy,
    Envelope,
    FileCipher,
    open_file_key,
    seal_file_key,
)


class KeyMissingError(disk.LogError):
    """A file is encrypted under a data key that this process does not have."""


class WrongKeyError(disk.LogDamagedError):
    """A file's key cannot be decrypted with its data key: the key header was changed or belongs to another file."""


class Keyring:
    """Data keys of one storage node or backup.

    An empty keyring encrypts nothing and can read only unencrypted files.
    """

    def __init__(
        self,
        keys: Iterable[DataKey] = (),
        *,
        current: DataKey | None = None,
        reencrypt: bool = False,
        entropy: Entropy = os.urandom,
    ) -> None:
        self._keys = {key.blob: key for key in keys}
        self._entropy = entropy
        self.current = current
        """Data key for new files; None if new files are unencrypted."""
        self.reencrypt = reencrypt
        """Whether older files must be re-encrypted under `current`. Each new segment stores this, so it survives a
        restart."""
        if current is not None:
            self._keys[current.blob] = current

    def __repr__(self) -> str:
        return f"Keyring({', '.join(key.id for key in self._keys.values())})"

    def use(self, key: DataKey, *, reencrypt: bool) -> None:
        """Encrypts new files with `key` from now on. With `reencrypt`, older files must be re-encrypted too."""
        self._keys[key.blob] = key
        self.current, self.reencrypt = key, reencrypt

    def create_file_key(self, name: str) -> tuple[Envelope, FileCipher] | None:
        """Creates a key for the new file `name`. Returns the key header to store in the file, and the cipher.

        Returns None if the keyring has no current data key, so that the file stays unencrypted.
        """
        return None if self.current is None else seal_file_key(self.current, name, self._entropy)

    def open(self, envelope: Envelope, name: str) -> FileCipher:
        """Returns the cipher for the existing file `name`. `envelope` holds the file's encrypted key.

        Raises KeyMissingError or WrongKeyError.
        """
        key = self._keys.get(envelope.data_key)
        if key is None:
            raise KeyMissingError(
                f"{name} is encrypted under data key {envelope.data_key_id} of {envelope.kms_key or 'KMS'}, "
                "which this process does not have; start the node when KMS is available, and check its log"
            )
        cipher = open_file_key(key, envelope, name, self._entropy)
        if cipher is None:
            raise WrongKeyError(
                f"{name}: cannot decrypt its envelope with data key {key.id}; the envelope was changed or "
                "copied from another file"
            )
        return cipher


class KeyServiceUnavailableError(errors.SixfoldError):
    """KMS, or the gateway that issues sessions for it, does not respond."""


class KeyAccessDeniedError(errors.SixfoldError):
    """KMS denies access to a data key."""
