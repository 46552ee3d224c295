"""The ways to protect the root key ("seals"). `seal.py` defines their interface."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from sixfold_functions.shared.root_key.seals.key_file import CredentialSeal, KeyFileSeal
from sixfold_functions.shared.root_key.seals.passphrase import PassphraseSeal
from sixfold_functions.shared.root_key.seals.pkcs11 import TokenSeal
from sixfold_functions.shared.root_key.seals.seal import RootKeyError, Seal

# Functions that create a closed seal from its parameters, by the kind's name in the root key file.

SEAL_LOADERS: Mapping[str, Callable[[Mapping[str, str]], Seal]] = {
    KeyFileSeal.kind: KeyFileSeal.from_parameters,
    PassphraseSeal.kind: PassphraseSeal.from_parameters,
    CredentialSeal.kind: CredentialSeal.from_parameters,
    TokenSeal.kind: TokenSeal.from_parameters,
}


def load_seal(kind: str, parameters: Mapping[str, str]) -> Seal:
    """Creates the seal (the mechanism that protects the root key) of this `kind`, still locked.

    `parameters` are its parameters from the root key file. Raises RootKeyError.
    """
    if kind == "shares":
        raise RootKeyError(
            "its seal is 'shares', which is no longer supported; with the version that created the file, change the seal: "
            "sixfold kms rotate-root --seal passphrase"
        )
    if kind not in SEAL_LOADERS:
        raise RootKeyError(
            f"its seal is {kind[:40]!r}, expected one of {', '.join(SEAL_LOADERS)}; it was written by a newer version"
        )
    return SEAL_LOADERS[kind](parameters)
