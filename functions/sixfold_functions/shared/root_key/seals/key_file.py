"""Seals that read the root key from a file: a systemd credential, or an unprotected key file.

A systemd credential has 32 bytes. systemd decrypts it with the machine's key or its TPM 2:

    head -c 32 /dev/urandom | systemd-creds encrypt --name=sixfold-root - /etc/sixfold/root.cred
    [Service]
    LoadCredentialEncrypted=sixfold-root:/etc/sixfold/root.cred

systemd stores it in $CREDENTIALS_DIRECTORY, in memory, with mode 0400 for the unit's user. A rotation needs a second
credential with another name. Source: systemd.exec(5) "Credentials", systemd-creds(1).
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Mapping
from typing import Self

from sixfold_functions.shared.root_key.seals import seal
from sixfold_functions.shared.root_key.seals.seal import KEY_BYTES, KeySeal, RootKeyError, SealedError, UnsealSecret

NAME = "sixfold-root"
_NAMES = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}\Z")


class CredentialSeal(KeySeal):
    """Protects the root key by keeping it in a systemd credential, from which this class reads it."""

    kind = "systemd-credential"
    waits_for = "credential"

    def __init__(self, name: str = NAME) -> None:
        super().__init__()
        if not _NAMES.match(name):
            raise RootKeyError(f"{name[:64]!r} is not a valid name of a credential, expected a name like {NAME}")
        self._name = name

    @classmethod
    def from_parameters(cls, parameters: Mapping[str, str]) -> Self:
        """Creates the seal from `parameters`, the parameters that are stored in the root key file. Raises RootKeyError."""
        return cls(parameters.get("name", ""))

    def parameters(self) -> Mapping[str, str]:
        """Returns the parameters to store in the root key file: here only the name of the systemd credential."""
        return {"name": self._name}

    def load_key(self, secret: UnsealSecret) -> bytes:
        """Reads the root key from its systemd credential file."""
        if secret.credentials is None:
            raise SealedError(
                f"the root key is the systemd credential {self._name}: start with LoadCredentialEncrypted={self._name}:…"
            )
        path = secret.credentials / self._name
        try:
            file_stat = path.stat()
            # If systemd grants access with an ACL, the file belongs to root, and its group bits are the ACL mask.
            if file_stat.st_mode & 0o007 or file_stat.st_uid not in (0, os.geteuid()):
                raise RootKeyError(
                    f"{path} is accessible to others, expected a file from systemd with mode 0400 for the unit's user"
                )
            key = path.read_bytes()
        except OSError as error:
            raise SealedError(f"cannot read the credential {path}: {error.strerror}") from error
        if len(key) != KEY_BYTES:
            raise RootKeyError(f"the credential {path} has {len(key)} bytes, expected {KEY_BYTES}")
        return key

    def rotate(self, secret: UnsealSecret) -> CredentialSeal:
        """Returns an unlocked seal with the new root key, which it reads from a second systemd credential.

        Rotations alternate between the credentials `NAME` and `NAME.next`. Raises RootKeyError.
        """
        next_name = self._name.removesuffix(".next") if self._name.endswith(".next") else f"{self._name}.next"
        new_seal = CredentialSeal(next_name)
        new_seal.open(UnsealSecret(credentials=secret.credentials))
        if self._key is not None and new_seal.get_shared_secret() == self._key:
            raise RootKeyError(f"the credentials {self._name} and {next_name} are the same; a rotation needs a new key")
        return new_seal


# A key file without protection except its mode: the root key is stored next to the data that it encrypts. For
# development and tests.


class KeyFileSeal(KeySeal):
    """Keeps the root key unprotected, in the same file as the secrets that it encrypts. For development."""

    kind = "key-file"

    def __init__(self, key: bytes) -> None:
        super().__init__()
        self._root_key = key

    @classmethod
    def new(cls) -> Self:
        """Creates an unlocked seal, the object that protects the root key, with a new random root key."""
        new_seal = cls(secrets.token_bytes(KEY_BYTES))
        new_seal.open(UnsealSecret())
        return new_seal

    @classmethod
    def from_parameters(cls, parameters: Mapping[str, str]) -> Self:
        """Creates the seal from `parameters` in the root key file. Raises RootKeyError."""
        return cls(seal.b64decode(parameters, "key", KEY_BYTES))

    def parameters(self) -> Mapping[str, str]:
        """Returns the parameters to store in the root key file: here the root key itself, in base64."""
        return {"key": seal.b64encode(self._root_key)}

    def load_key(self, secret: UnsealSecret) -> bytes:
        """Returns the root key. The argument is ignored, because a plain key file needs no secret to unlock it."""
        return self._root_key

    def rotate(self, secret: UnsealSecret) -> KeyFileSeal:
        """Returns a new seal (the protection of the root key) with a new random key. The seal is already unlocked."""
        return self.new()
