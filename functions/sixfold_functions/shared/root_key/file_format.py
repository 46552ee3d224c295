"""The key set that the root key encrypts, and the format of the root key file. Does no I/O.

- `master`: the keys for credentials and for signing the audit trail are derived from it.
- One random domain key per epoch: it encrypts the key material of KMS. When a domain key is removed from the key set,
  everything that was encrypted with it becomes unreadable.

A rotation of the root key does not change `master`. Credentials therefore stay valid, and the signer of the audit trail
stays the same.
"""

from __future__ import annotations

import hmac
import secrets
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import msgspec

from sixfold_functions.shared.root_key import seals
from sixfold_functions.shared.root_key.seals.passphrase import PassphraseSeal
from sixfold_functions.shared.root_key.seals.seal import RootKeyError, Seal, UnsealSecret

KEY_BYTES = 32


class KeySet(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The decrypted secrets of the root key file ("key set").

    These are a master secret from which other keys are derived, and the domain keys, which encrypt KMS key material.
    """

    id: str
    """Id of the key set. It does not change when the root key is rotated."""
    master: bytes
    epochs: dict[int, bytes]
    """Domain keys by epoch. The latest one is used for encryption."""
    next_key: bytes = b""
    """In a system of several zones: the domain key of the next epoch, which starts when all zones have it."""

    @property
    def domain_keys(self) -> dict[int, bytes]:
        """All keys that can decrypt KMS key material, by their number (epoch).

        Includes `next_key`, because another zone may already encrypt with it.
        """
        return {**self.epochs, self.epoch + 1: self.next_key} if self.next_key else self.epochs

    @property
    def epoch(self) -> int:
        """The number of the current domain key, which is the key that encrypts KMS key material."""
        return max(self.epochs)

    def derive(self, purpose: str) -> bytes:
        """Derives the 32-byte key for a purpose, for example `sts`."""
        return hmac.digest(self.master, b"sixfold root v1 derive\0" + purpose.encode(), "sha256")

    def __repr__(self) -> str:
        return f"KeySet({self.id})"

    def __rich_repr__(self) -> list[tuple[str, str]]:
        return [("id", self.id)]


class DomainKeys(NamedTuple):
    """The keys that encrypt stored KMS key material: the current one, and others for decryption only.

    Messages and documentation call them domain keys.
    """

    key: bytes
    root_id: str
    epoch: int = 1
    """Epoch of `key`. A blob that is encrypted with it contains this number instead of a key version id."""
    older: Mapping[int, bytes] = {}
    """Domain keys of other epochs that are not destroyed yet. Used only for decryption."""
    ids: bytes = b""
    """Secret from which the ids of imported material are derived. It does not change with the epoch."""
    ciphers: dict[tuple[bytes, str, str], Any] | None = None
    """Cache of decrypted key versions, which is discarded together with the domain keys. None disables it."""
    private_keys: OrderedDict[bytes, Any] | None = None
    """The same for loaded private keys."""

    def __repr__(self) -> str:
        return f"DomainKeys({self.root_id})"


def new(entropy: Callable[[int], bytes]) -> KeySet:
    """Creates the secrets of a new root key file: a master secret, and a first domain key to encrypt key material."""
    return KeySet(id=entropy(8).hex(), master=entropy(KEY_BYTES), epochs={1: entropy(KEY_BYTES)})


def start_epoch(root: KeySet, entropy: Callable[[int], bytes]) -> KeySet:
    """Returns the root key file's secrets (`root`) with a new domain key, which encrypts key material from now on."""
    key = root.next_key or entropy(KEY_BYTES)
    return msgspec.structs.replace(root, epochs={**root.epochs, root.epoch + 1: key}, next_key=b"")


def add_pending_key(root: KeySet, entropy: Callable[[int], bytes]) -> KeySet:
    """Returns a copy of `root` with an added domain key for later use. Domain keys encrypt KMS's key material.

    If `root` already has a domain key that waits to be used, that key is kept and none is added.
    """
    return msgspec.structs.replace(root, next_key=root.next_key or entropy(KEY_BYTES))


def without_old_epochs(root: KeySet) -> KeySet:
    """Returns a copy of the secrets `root` with only the current domain key. Domain keys encrypt KMS key material."""
    return msgspec.structs.replace(root, epochs={root.epoch: root.epochs[root.epoch]})


# Format of the root key file: the parameters of the seal, and the encrypted key set.
# The unencrypted part is authenticated as additional data. If it is modified, decryption fails.


class PlaintextHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The unencrypted part of the root key file: when its keys were last replaced or destroyed."""

    epoch: int = 1
    epoch_since_ms: int = 0
    """When the epoch started; 0 for the first one."""
    shredded_ms: int = 0
    """When a domain key was last destroyed."""
    rotated_ms: int = 0
    """When the root key was last rotated."""


class _File(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    format: Literal["sixfold-root-v1"] = "sixfold-root-v1"
    seal: str
    facts: dict[str, str]
    clear: PlaintextHeader
    wrapped: bytes = b""


class RootKeyFile(NamedTuple):
    """A parsed root key file whose secrets are still encrypted. The method `decrypt` decrypts them."""

    seal: Seal
    clear: PlaintextHeader
    wrapped: bytes
    aad: bytes

    def decrypt(self, secret: UnsealSecret) -> KeySet:
        """Decrypts the file's secrets with the passphrase, PIN or other secret in `secret`. Raises RootKeyError."""
        try:
            return msgspec.json.decode(self._unwrap(secret), type=KeySet)
        except msgspec.MsgspecError as error:
            raise RootKeyError(f"cannot read the key set: {error}; it was written by a newer version") from error

    def _unwrap(self, secret: UnsealSecret) -> bytes:
        self.seal.open(secret)
        try:
            return self.seal.unwrap(self.wrapped, self.aad)
        except RootKeyError:
            if not (isinstance(self.seal, PassphraseSeal) and secret.passphrase):
                raise
        # 0.1.0 has sealed with the byte order mark of a passphrase's file.
        self.seal.close()
        self.seal.open(UnsealSecret(passphrase=f"\ufeff{secret.passphrase}"))
        return self.seal.unwrap(self.wrapped, self.aad)

    def __repr__(self) -> str:
        return f"RootKeyFile({self.seal!r})"


def encode(seal: Seal, clear: PlaintextHeader, root: KeySet) -> bytes:
    """Returns the bytes of a root key file. `root` holds the secrets, and `clear` the unencrypted part.

    `seal` encrypts the secrets. Raises SealedError if `seal` is locked.
    """
    content = _File(seal=seal.kind, facts=dict(seal.parameters()), clear=clear)
    wrapped = seal.wrap(msgspec.json.encode(root), _build_aad(content))
    return msgspec.json.encode(msgspec.structs.replace(content, wrapped=wrapped)) + b"\n"


def decode(data: bytes) -> RootKeyFile:
    """Parses a root key file. Raises RootKeyError or msgspec.MsgspecError."""
    content = msgspec.json.decode(data, type=_File)
    return RootKeyFile(
        seals.load_seal(content.seal, content.facts), content.clear, content.wrapped, _build_aad(content)
    )


def _build_aad(content: _File) -> bytes:
    return msgspec.json.encode(msgspec.structs.replace(content, wrapped=b""), order="sorted")


def encode_initial(seal: Seal) -> bytes:
    """Returns the content of a new root key file with random secrets, encrypted by `seal`."""
    return encode(seal, PlaintextHeader(), new(secrets.token_bytes))
