"""Protects the root key with a passphrase: the key is derived from it with Argon2id (RFC 9106), and is not stored."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping
from typing import Self

import msgspec
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from sixfold_functions.shared.root_key.seals import seal
from sixfold_functions.shared.root_key.seals.seal import KEY_BYTES, KeySeal, RootKeyError, SealedError, UnsealSecret

CHARS_MIN = 12
SALT_BYTES = 16
MEMORY_KIB_MAX = 1024 * 1024
ITERATIONS_MAX = 16
PARALLELISM_MAX = 16
"""Limits for the parameters in a root key file, so that a manipulated file cannot exhaust the machine."""


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """Parameters of Argon2id, which determine the cost of guessing the passphrase."""

    memory_kib: int = 256 * 1024
    """256 MiB: about one second per guess on a small machine."""
    iterations: int = 3
    lanes: int = 4


class PassphraseSeal(KeySeal):
    """A seal that derives the root key from a passphrase with Argon2id."""

    kind = "passphrase"
    waits_for = "passphrase"

    def __init__(self, salt: bytes, cost: Cost) -> None:
        super().__init__()
        self._salt = salt
        self._cost = cost

    @classmethod
    def new(cls, passphrase: str, cost: Cost | None = None) -> Self:
        """Creates a seal, which protects the root key file with `passphrase`. The new seal is already unlocked.

        Raises RootKeyError if the passphrase is too short.
        """
        if len(passphrase) < CHARS_MIN:
            raise RootKeyError(f"the passphrase has {len(passphrase)} characters, expected at least {CHARS_MIN}")
        new_seal = cls(secrets.token_bytes(SALT_BYTES), cost or Cost())
        new_seal.open(UnsealSecret(passphrase=passphrase))
        return new_seal

    @classmethod
    def from_parameters(cls, parameters: Mapping[str, str]) -> Self:
        """Creates the object that derives a key from a passphrase, with the settings stored in the root key file.

        `parameters` has these settings: the salt and the cost parameters. Raises RootKeyError if they are invalid.
        """
        parallelism = seal.parse_int(parameters, "lanes", 1, PARALLELISM_MAX)
        cost = Cost(
            memory_kib=seal.parse_int(parameters, "memory_kib", 8 * parallelism, MEMORY_KIB_MAX),
            iterations=seal.parse_int(parameters, "iterations", 1, ITERATIONS_MAX),
            lanes=parallelism,
        )
        return cls(seal.b64decode(parameters, "salt", SALT_BYTES), cost)

    def parameters(self) -> Mapping[str, str]:
        """Returns the salt and the parameters of Argon2id."""
        cost = {name: str(getattr(self._cost, name)) for name in ("memory_kib", "iterations", "lanes")}
        return {"salt": seal.b64encode(self._salt), **cost}

    def load_key(self, secret: UnsealSecret) -> bytes:
        """Derives the key from the passphrase."""
        if not secret.passphrase:
            raise SealedError("the root key is sealed with a passphrase; enter it with `sixfold kms unseal`")
        kdf = Argon2id(
            salt=self._salt,
            length=KEY_BYTES,
            iterations=self._cost.iterations,
            lanes=self._cost.lanes,
            memory_cost=self._cost.memory_kib,
        )
        # Hash the passphrase first, so that Argon2id's length limits do not matter.
        return kdf.derive(hashlib.sha512(secret.passphrase.encode()).digest())

    def rotate(self, secret: UnsealSecret) -> PassphraseSeal:
        """Returns a new, unlocked seal (protection of the root key) for the passphrase in `secret`.

        The new seal has a new salt, so the passphrase gives a new key.
        """
        return self.new(secret.passphrase, self._cost)
