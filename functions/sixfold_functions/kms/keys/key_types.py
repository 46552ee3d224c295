"""AWS's tables of key specs and key states: which operations and algorithms a key allows.

Error messages are worded like AWS's. Custom key stores do not exist here. Source: AWS KMS Developer Guide, "Key states
of AWS KMS keys", the table and its notes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from sixfold_functions.shared.aws.tags import ErrorTemplate

# Key specs with their usages and algorithms, as in AWS's table.
# Not supported: SM2, `ED25519_PH_SHA_512` and ML_KEM_512, because no trusted library has them, and custom key stores.
# Source: AWS KMS Developer Guide, "Key spec reference".

ENCRYPT = "ENCRYPT_DECRYPT"
SIGN = "SIGN_VERIFY"
MAC = "GENERATE_VERIFY_MAC"
AGREE = "KEY_AGREEMENT"
ENCAPSULATE = "ENCAPSULATE_DECAPSULATE"
SYMMETRIC = "SYMMETRIC_DEFAULT"

_OAEP = ("RSAES_OAEP_SHA_1", "RSAES_OAEP_SHA_256")
_RSA = (
    "RSASSA_PKCS1_V1_5_SHA_256",
    "RSASSA_PKCS1_V1_5_SHA_384",
    "RSASSA_PKCS1_V1_5_SHA_512",
    "RSASSA_PSS_SHA_256",
    "RSASSA_PSS_SHA_384",
    "RSASSA_PSS_SHA_512",
)


class KeySpec(NamedTuple):
    """A type of KMS key ("key spec"), such as RSA_2048, with the algorithms that it supports."""

    name: str
    usages: Mapping[str, Sequence[str]]
    """Algorithms by key usage. The usage of a key cannot be changed."""

    @property
    def asymmetric(self) -> bool:
        """Whether keys of this spec have a public key."""
        return self.name.startswith(("RSA_", "ECC_", "ML_"))


SPECS: Mapping[str, KeySpec] = {
    spec.name: spec
    for spec in (
        KeySpec(SYMMETRIC, {ENCRYPT: (SYMMETRIC,)}),
        *(KeySpec(f"RSA_{bits}", {ENCRYPT: _OAEP, SIGN: _RSA}) for bits in (2048, 3072, 4096)),
        KeySpec("ECC_NIST_P256", {SIGN: ("ECDSA_SHA_256",), AGREE: ("ECDH",)}),
        KeySpec("ECC_NIST_P384", {SIGN: ("ECDSA_SHA_384",), AGREE: ("ECDH",)}),
        KeySpec("ECC_NIST_P521", {SIGN: ("ECDSA_SHA_512",), AGREE: ("ECDH",)}),
        KeySpec("ECC_SECG_P256K1", {SIGN: ("ECDSA_SHA_256",)}),
        KeySpec("ECC_NIST_EDWARDS25519", {SIGN: ("ED25519_SHA_512",)}),
        *(KeySpec(f"HMAC_{bits}", {MAC: (f"HMAC_SHA_{bits}",)}) for bits in (224, 256, 384, 512)),
        *(KeySpec(f"ML_DSA_{level}", {SIGN: ("ML_DSA_SHAKE_256",)}) for level in (44, 65, 87)),
        *(KeySpec(f"ML_KEM_{level}", {ENCAPSULATE: ("ML_KEM",)}) for level in (768, 1024)),
    )
}

MEMBERS: Mapping[str, str] = {
    ENCRYPT: "EncryptionAlgorithms",
    SIGN: "SigningAlgorithms",
    MAC: "MacAlgorithms",
    AGREE: "KeyAgreementAlgorithms",
    ENCAPSULATE: "EncapsulationAlgorithms",
}
"""Field of a key's metadata that lists its algorithms, by key usage."""


KEY_STATES = ("Enabled", "Disabled", "PendingDeletion", "PendingImport", "Unavailable", "Creating", "Updating")
"""Key states, named as in AWS's API."""


OK = None
_DISABLED = ErrorTemplate("DisabledException", "{arn} is disabled.")
_DELETED = ErrorTemplate("KMSInvalidStateException", "{arn} is pending deletion.")
_NOT_DELETED = ErrorTemplate("KMSInvalidStateException", "{arn} is not pending deletion.")
_IMPORT = ErrorTemplate("KMSInvalidStateException", "{arn} is pending import.")
_EXTERNAL = ErrorTemplate(
    "UnsupportedOperationException", "{arn} origin is EXTERNAL which is not valid for this operation."
)
_UNAVAILABLE = ErrorTemplate("KMSInvalidStateException", "{arn} is unavailable.")
_CREATING = ErrorTemplate("KMSInvalidStateException", "{arn} is creating.")
_UPDATING = ErrorTemplate("KMSInvalidStateException", "{arn} is updating.")

StateRow = tuple[ErrorTemplate | None, ...]
"""Error of an operation for each key state, in the order of `KEY_STATES`; None if the state allows the operation."""

_ANY: StateRow = (OK,) * 7
_USE: StateRow = (OK, _DISABLED, _DELETED, _IMPORT, _UNAVAILABLE, _CREATING, OK)
_CHANGE: StateRow = (OK, OK, _DELETED, _IMPORT, OK, _CREATING, _UPDATING)
_ROTATION: StateRow = (OK, _DISABLED, _DELETED, _EXTERNAL, _UNAVAILABLE, _CREATING, OK)
_NOT_WHILE_DELETED: StateRow = (OK, OK, _DELETED, OK, OK, OK, OK)

STATE_TABLE: Mapping[str, StateRow] = {
    "CancelKeyDeletion": (_NOT_DELETED, _NOT_DELETED, OK, _NOT_DELETED, _NOT_DELETED, _NOT_DELETED, _NOT_DELETED),
    "CreateAlias": _NOT_WHILE_DELETED,
    "CreateGrant": (OK, _DISABLED, _DELETED, _IMPORT, OK, _CREATING, OK),
    "Decapsulate": _USE,
    "Decrypt": _USE,
    "DeleteAlias": _ANY,
    "DeleteImportedKeyMaterial": (OK, OK, OK, OK, _UNAVAILABLE, _CREATING, _UPDATING),
    "DeriveSharedSecret": _USE,
    "DescribeKey": _ANY,
    "DisableKey": _CHANGE,
    "DisableKeyRotation": _ROTATION,
    "EnableKey": _CHANGE,
    "EnableKeyRotation": _ROTATION,
    "Encapsulate": _USE,
    "Encrypt": _USE,
    "GenerateDataKey": _USE,
    "GenerateDataKeyPair": _USE,
    "GenerateDataKeyPairWithoutPlaintext": _USE,
    "GenerateDataKeyWithoutPlaintext": _USE,
    "GenerateMac": _USE,
    "GetKeyLastUsage": _ANY,
    "GetKeyPolicy": _ANY,
    "GetKeyRotationStatus": (OK, OK, OK, _EXTERNAL, _UNAVAILABLE, OK, OK),
    "GetParametersForImport": (OK, OK, _DELETED, OK, _UNAVAILABLE, _CREATING, _UPDATING),
    "GetPublicKey": _USE,
    "ImportKeyMaterial": (OK, OK, _DELETED, OK, _UNAVAILABLE, _CREATING, OK),
    "ListAliases": _ANY,
    "ListGrants": _ANY,
    "ListKeyPolicies": _ANY,
    "ListKeyRotations": _ANY,
    "ListResourceTags": _ANY,
    "PutKeyPolicy": _ANY,
    "ReEncrypt": _USE,
    "ReplicateKey": (OK, _DISABLED, _DELETED, _IMPORT, _UNAVAILABLE, _CREATING, _UPDATING),
    "RetireGrant": _ANY,
    "RevokeGrant": _ANY,
    "RotateKeyOnDemand": _USE,
    "ScheduleKeyDeletion": (OK, OK, _DELETED, OK, OK, OK, _UPDATING),
    "Sign": _USE,
    "TagResource": _NOT_WHILE_DELETED,
    "UntagResource": _NOT_WHILE_DELETED,
    "UpdateAlias": _NOT_WHILE_DELETED,
    "UpdateKeyDescription": _NOT_WHILE_DELETED,
    "UpdatePrimaryRegion": (OK, _DISABLED, _DELETED, _IMPORT, _UNAVAILABLE, _CREATING, OK),
    "Verify": _USE,
    "VerifyMac": _USE,
}


def get_rejection(operation: str, state: str) -> ErrorTemplate | None:
    """Returns the error of `operation` for a key in `state`, or None if the operation is allowed.

    `{arn}` in its message stands for the key's ARN. `PendingReplicaDeletion` counts as `PendingDeletion`.
    """
    column = KEY_STATES.index("PendingDeletion" if state == "PendingReplicaDeletion" else state)
    return STATE_TABLE[operation][column]
