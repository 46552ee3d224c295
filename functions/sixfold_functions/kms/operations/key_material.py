"""Decrypts the material of a key for an operation, and reports failures as errors of the KMS API."""

from __future__ import annotations

from collections.abc import Callable

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.access.call import Call
from sixfold_functions.kms.crypto import ciphertext
from sixfold_functions.kms.keys import key_store
from sixfold_functions.shared.root_key.file_format import DomainKeys


def unwrap_material(call: Call, key: KeyChanged, version: str = "") -> bytes:
    """Returns the decrypted key material of `version`, by default the current version. Raises AwsError."""
    return _unwrap(key_store.unwrap, call, key, version)


def get_cipher(call: Call, key: KeyChanged, version: str = "") -> ciphertext.Key:
    """Returns the cipher of a symmetric key. Raises AwsError.

    `version` selects the version of the key's material; the default is the current one.
    """
    return _unwrap(key_store.get_cipher, call, key, version)


def _unwrap[T](unwrap: Callable[[DomainKeys, KeyChanged, str], T], call: Call, key: KeyChanged, version: str) -> T:
    domain = call.service.domain
    if key.root_id != domain.root_id:
        raise AwsError(
            "KMSInternalException",
            f"{key_store.format_key_arn(key)} is encrypted with root key {key.root_id}, but the current root key is "
            f"{domain.root_id}; restore the root key",
        )
    try:
        return unwrap(domain, key, version or key.current_version)
    except (ciphertext.InvalidBlobError, KeyError) as error:
        raise AwsError(
            "KMSInternalException", f"the stored material of {key_store.format_key_arn(key)} is damaged or was modified"
        ) from error
