"""Interface of seals. A seal protects the root key, which encrypts the key set.

A new seal object is closed. All kinds of seals fulfil these rules, which are tested by one suite:

- `open` uses the secret that this kind needs from an `UnsealSecret`. It has no effect if the seal is open. It raises
  SealedError if the secret is missing. A wrong secret gives RootKeyError, in `open` or at the latest in `unwrap`.
- `wrap` returns different bytes each time. `unwrap` needs the same additional data. It raises RootKeyError both for a
  wrong key and for modified bytes. If the seal is closed, both raise SealedError without blocking.
- `rotate` creates an open seal of the same kind with a new root key. The old seal keeps working until the root key file
  is replaced, so a crash in between leaves an unused key but never loses one.
- `parameters` returns the parameters that must be stored in the root key file. Only those of a key file contain the
  key.
- `shared_secret` returns a secret with which other processes of the same user can open the seal.
- `repr` never contains a secret.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import secrets
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sixfold import errors
from sixfold.files import private_files

KEY_BYTES = 32
IV_BYTES = 12


class RootKeyError(errors.SixfoldError):
    """The root key cannot be opened or created. The message says why and what to do."""


class SealedError(RootKeyError):
    """The root key cannot be used, because the passphrase, PIN or other secret that unlocks it is missing."""


class TokenUnavailableError(RootKeyError):
    """A hardware token has failed for another reason than a wrong PIN. A later attempt may succeed."""


@contextlib.contextmanager
def translate_file_errors() -> Iterator[None]:
    """Converts a PrivateFileError in the `with` block to RootKeyError."""
    try:
        yield
    except private_files.PrivateFileError as error:
        raise RootKeyError(str(error)) from error


@dataclass(frozen=True, repr=False)
class UnsealSecret:
    """The secrets that can unlock the root key. Each kind of seal reads only the field that it needs."""

    passphrase: str = ""
    pin: str = ""
    credentials: Path | None = None
    """Directory with the credentials from systemd."""
    shared_secret: bytes = b""
    """Result of `Seal.get_shared_secret`, from another process."""

    def __repr__(self) -> str:
        return "UnsealSecret(…)"


class Seal(ABC):
    """A way to protect the root key, for example a passphrase or a hardware token.

    A seal is closed until it gets its secret. An open seal encrypts and decrypts with the root key.
    """

    kind: ClassVar[str]
    waits_for: ClassVar[str] = ""

    @abstractmethod
    def parameters(self) -> Mapping[str, str]:
        """Returns the parameters of this seal (the root key's protection) that must be stored in the root key file."""

    @abstractmethod
    def open(self, secret: UnsealSecret) -> None:
        """Unlocks the root key. `secret` holds the secret that is needed, such as a passphrase or a PIN.

        Raises SealedError if the secret is missing, and RootKeyError if the secret turns out to be wrong.
        """

    @abstractmethod
    def wrap(self, content: bytes, aad: bytes) -> bytes:
        """Encrypts `content` with the root key. Raises SealedError."""

    @abstractmethod
    def unwrap(self, wrapped: bytes, aad: bytes) -> bytes:
        """Decrypts bytes that the method `wrap` encrypted with the root key. Raises SealedError or RootKeyError."""

    @abstractmethod
    def rotate(self, secret: UnsealSecret) -> Seal:
        """Creates an open seal of the same kind with a new root key. Raises RootKeyError."""

    @abstractmethod
    def get_shared_secret(self) -> bytes:
        """Returns the secret with which other processes can unlock the root key. Raises SealedError."""

    def destroy_key(self) -> None:  # noqa: B027 (most kinds store no key elsewhere)
        """Deletes a root key that is no longer used, if it is stored outside of this process."""


class KeySeal(Seal):
    """Base class for seals (protections of the root key) that keep the key in this process's memory while unlocked."""

    def __init__(self) -> None:
        self._key: bytes | None = None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({'sealed' if self._key is None else 'open'})"

    def open(self, secret: UnsealSecret) -> None:
        """Unlocks the root key with the secret in `secret`, or takes the key that another process has unlocked."""
        if self._key is None:
            self._key = secret.shared_secret if len(secret.shared_secret) == KEY_BYTES else self.load_key(secret)

    def close(self) -> None:
        """Forgets the key, so that `open` can try another secret."""
        self._key = None

    @abstractmethod
    def load_key(self, secret: UnsealSecret) -> bytes:
        """Returns the root key, which is read or derived with the secret in `secret`.

        Raises SealedError or RootKeyError.
        """

    def get_shared_secret(self) -> bytes:
        """Returns the root key, so that other processes can use it too. Raises SealedError if the key is locked."""
        if self._key is None:
            raise SealedError(f"the root key is sealed; enter its {self.waits_for} with `sixfold kms unseal`")
        return self._key

    def wrap(self, content: bytes, aad: bytes) -> bytes:
        """Encrypts with AES-256-GCM. Returns IV, ciphertext and tag."""
        iv = secrets.token_bytes(IV_BYTES)
        return iv + AESGCM(self.get_shared_secret()).encrypt(iv, content, aad)

    def unwrap(self, wrapped: bytes, aad: bytes) -> bytes:
        """Decrypts data that the method `wrap` has encrypted."""
        key = self.get_shared_secret()
        try:
            return AESGCM(key).decrypt(wrapped[:IV_BYTES], wrapped[IV_BYTES:], aad)
        except (InvalidTag, ValueError) as error:
            raise RootKeyError(f"wrong {self.waits_for or 'key'}, or the file was changed") from error


def b64encode(data: bytes) -> str:
    """Encodes bytes as base64."""
    return base64.b64encode(data).decode()


def b64decode(parameters: Mapping[str, str], name: str, length: int) -> bytes:
    """Decodes the base64 value `parameters[name]`. Raises RootKeyError unless the result has `length` bytes."""
    try:
        data = base64.b64decode(parameters.get(name, ""), validate=True)
    except binascii.Error, ValueError:
        data = b""
    if len(data) != length:
        raise RootKeyError(f"{name} is not {length} bytes of base64; restore the file from its backup")
    return data


def parse_int(parameters: Mapping[str, str], name: str, minimum: int, maximum: int) -> int:
    """Returns `parameters[name]` as an integer. Raises RootKeyError unless the value is between `minimum` and `maximum`."""
    text = parameters.get(name, "")
    if not (text.isascii() and text.isdigit() and len(text) < 10 and minimum <= int(text) <= maximum):
        raise RootKeyError(
            f"{name} is {text[:20]!r}, expected {minimum} to {maximum}; restore the file from its backup"
        )
    return int(text)
