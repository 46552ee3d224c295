"""KMS API operations for importing and deleting key material.

Source: AWS KMS API reference, "ImportKeyMaterial".
"""

from __future__ import annotations

import datetime
from collections.abc import Callable

import msgspec
from cryptography.hazmat.primitives import keywrap
from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Outcome, build_outcome
from sixfold_functions.kms.crypto import asymmetric, ciphertext
from sixfold_functions.kms.errors import incorrect_material_error, invalid_ciphertext_error, validation_error
from sixfold_functions.kms.keys import key_store, key_types
from sixfold_functions.kms.keys.key_store import MaterialInfo
from sixfold_functions.kms.operations import keys, replica_sync
from sixfold_functions.shared.root_key.file_format import DomainKeys

# The owner encrypts the material with an RSA key that is created for this import.
# Nothing is stored between the two calls: the import token contains the private key, encrypted with the current domain
# key. When the domain key is destroyed after a deletion, a recorded import can no longer be decrypted. A token is valid
# for 24 hours. If a key is deleted during this time, the token may expire earlier, but not within an hour.
# Sources: AWS KMS Developer Guide, "Importing key material"; PKCS #11 3.0, CKM_RSA_AES_KEY_WRAP; RFC 5649.

ALGORITHMS = frozenset({"RSAES_OAEP_SHA_1", "RSAES_OAEP_SHA_256", "RSA_AES_KEY_WRAP_SHA_1", "RSA_AES_KEY_WRAP_SHA_256"})
"""AWS's algorithms, except RSAES_PKCS1_V1_5 and SM2.

RSAES_PKCS1_V1_5 is vulnerable to padding oracle attacks, and AWS no longer supports it either.
"""
TOKEN_MS = 24 * 3600 * 1000
AES_KEY_BYTES = 32


class ImportParameters(msgspec.Struct, frozen=True, array_like=True):
    """Content of an import token: the algorithm and private key that decrypt imported material, and the expiry."""

    algorithm: str
    until_ms: int
    private: bytes

    def __repr__(self) -> str:
        return f"ImportParameters({self.algorithm})"


def create_token(domain: DomainKeys, arn: str, parameters: ImportParameters, entropy: Callable[[int], bytes]) -> bytes:
    """Creates the import token for the KMS key `arn`. It contains `parameters` in encrypted form."""
    return key_store.wrap_bytes(domain, msgspec.msgpack.encode(parameters), _build_context(arn), entropy)


def decrypt_token(domain: DomainKeys, arn: str, token: bytes, now_ms: int) -> ImportParameters:
    """Decrypts an import token for the KMS key `arn`. Raises AwsError if it is invalid or has expired."""
    try:
        parameters = msgspec.msgpack.decode(
            key_store.unwrap_bytes(domain, token, _build_context(arn)), type=ImportParameters
        )
    except ciphertext.InvalidBlobError:
        raise _token_error(expired=0 < key_store.parse_epoch(token) < min([domain.epoch, *domain.older])) from None
    if parameters.until_ms <= now_ms:
        raise _token_error(expired=True)
    return parameters


def _token_error(*, expired: bool) -> AwsError:
    advice = "call GetParametersForImport again"
    if expired:
        return AwsError("ExpiredImportTokenException", f"the import token has expired; {advice}")
    return AwsError("InvalidImportTokenException", f"the import token is not valid for this key; {advice}")


def unwrap_material(parameters: ImportParameters, loader: asymmetric.PrivateKeyCache, encrypted: bytes) -> bytes:
    """Decrypts imported key material with the private key in `parameters`. Raises AwsError on failure."""
    private = loader.load(parameters.private)
    scheme, _, digest = parameters.algorithm.rpartition("_SHA_")
    if scheme == "RSAES_OAEP":
        return asymmetric.decrypt(private, parameters.algorithm, encrypted)
    size = private.key_size // 8
    key = asymmetric.decrypt(private, f"RSAES_OAEP_SHA_{digest}", encrypted[:size])
    if len(key) != AES_KEY_BYTES:
        raise invalid_ciphertext_error()
    try:
        return keywrap.aes_key_unwrap_with_padding(key, encrypted[size:])
    except keywrap.InvalidUnwrap, ValueError:
        raise invalid_ciphertext_error() from None


def _build_context(arn: str) -> dict[str, str]:
    return {"sixfold:import": arn}


EXPIRES = "KEY_MATERIAL_EXPIRES"
DOES_NOT_EXPIRE = "KEY_MATERIAL_DOES_NOT_EXPIRE"
NEW = "NEW_KEY_MATERIAL"
EXISTING = "EXISTING_KEY_MATERIAL"
VALID_DAYS_MAX = 365


def _get_external_key(call: Call) -> KeyChanged:
    """Returns the KMS key that the request names. Raises AwsError if the key's origin is not EXTERNAL."""
    key = authorization.get_usable_key(call)
    if key.origin != key_store.EXTERNAL:
        raise AwsError(
            "UnsupportedOperationException",
            f"{key_store.format_key_arn(key)} origin is {key.origin} which is not valid for this operation.",
        )
    return key


def get_parameters(call: Call) -> Outcome:
    """Handles GetParametersForImport.

    Returns a new public key to encrypt the material with, and the import token.
    """
    key = _get_external_key(call)
    algorithm = call.get("WrappingAlgorithm", "")
    spec = call.get("WrappingKeySpec", "")
    if algorithm not in ALGORITHMS or not spec.startswith("RSA_"):
        raise AwsError(
            "UnsupportedOperationException",
            f"WrappingAlgorithm {algorithm} with WrappingKeySpec {spec} is not supported; "
            f"expected an RSA key and one of {', '.join(sorted(ALGORITHMS))}",
        )
    is_too_long = key.spec.startswith("RSA_") or (key.spec, spec) == ("ECC_NIST_P521", "RSA_2048")
    if is_too_long and algorithm.startswith("RSAES_OAEP"):
        raise validation_error(f"{algorithm} with {spec} cannot wrap a {key.spec} key; use RSA_AES_KEY_WRAP_SHA_256")
    service = call.service
    arn = key_store.format_key_arn(key)
    private = service.generate(spec)
    until_ms = service.now_ms + TOKEN_MS
    parameters = ImportParameters(algorithm, until_ms, private)
    return build_outcome(
        key,
        ImportToken=create_token(service.domain, arn, parameters, service.entropy),
        PublicKey=asymmetric.derive_public_key(private),
        ParametersValidTo=keys.to_datetime(until_ms),
    )


def import_material(call: Call) -> Outcome:
    """Handles ImportKeyMaterial."""
    key = _get_external_key(call)
    ends_ms = _parse_expiry_ms(call)
    material = _decrypt_material(call, key)
    version = key_store.compute_material_id(call.service.domain.ids, key.key_id, material)
    existing = None if _is_new(call, key, version) else key_store.get_version_metadata(key, version)
    metadata = existing or MaterialInfo(call.service.now_ms, waits=bool(key.current_version))
    metadata = replace(
        metadata, ends_ms=ends_ms, description=call.get("KeyMaterialDescription") or metadata.description
    )
    wrapped = key_store.wrap(call.service.domain, key.key_id, version, material, call.service.entropy)
    changed = replace(
        key_store.with_version_metadata(key, version, metadata),
        versions={**key.versions, version: wrapped},
        current_version=key.current_version or version,
        root_id=call.service.domain.root_id,
        public_key=asymmetric.derive_public_key(material) if key_types.SPECS[key.spec].asymmetric else b"",
    )
    if key.state == key_store.PENDING_IMPORT and key_store.has_all_versions(changed):
        # As AWS documents, this also enables a key that was disabled before it lost its material.
        changed = replace(changed, state="Enabled")
    return _build_outcome(key, version, changed)


def _parse_expiry_ms(call: Call) -> int:
    """Returns when the material of an ImportKeyMaterial request expires; 0 for never. Raises AwsError."""
    valid_to: datetime.datetime | None = call.get("ValidTo")
    if (call.get("ExpirationModel") or EXPIRES) == DOES_NOT_EXPIRE:
        if valid_to is not None:
            raise validation_error(f"A ValidTo date is not valid if the ExpirationModel is {DOES_NOT_EXPIRE}.")
        return 0
    if valid_to is None:
        raise validation_error(f"A ValidTo date must be set if the ExpirationModel is {EXPIRES}.")
    ends_ms = int(valid_to.timestamp() * 1000)
    now_ms = call.service.now_ms
    if not now_ms < ends_ms <= now_ms + VALID_DAYS_MAX * keys.DAY_MS:
        raise validation_error(
            f"ValidTo: expected a time within the next {VALID_DAYS_MAX} days, found {valid_to.isoformat()}"
        )
    return ends_ms


def _decrypt_material(call: Call, key: KeyChanged) -> bytes:
    """Decrypts and validates the key material of an ImportKeyMaterial request. Raises AwsError."""
    service = call.service
    arn = key_store.format_key_arn(key)
    parameters = decrypt_token(service.domain, arn, call.get("ImportToken", b""), service.now_ms)
    material = unwrap_material(parameters, service.loader, call.get("EncryptedKeyMaterial", b""))
    if not key_types.SPECS[key.spec].asymmetric:
        size = ciphertext.KEY_BYTES if key.spec == key_types.SYMMETRIC else asymmetric.get_key_size_bytes(key.spec)
        if len(material) != size:
            raise incorrect_material_error(f"expected {size} bytes for a key of spec {key.spec}, found {len(material)}")
        return material
    spec, private = service.validate_private_key(material)
    if spec != key.spec:
        raise incorrect_material_error(f"expected a private key of spec {key.spec}, found {spec}")
    return private


def _is_new(call: Call, key: KeyChanged, version: str) -> bool:
    """Returns whether the key material with the id `version` is imported into `key` for the first time.

    Raises AwsError if the import is not allowed.
    """
    import_type = call.get("ImportType")
    material_id = call.get("KeyMaterialId")
    if key.spec != key_types.SYMMETRIC and (import_type or material_id or call.get("KeyMaterialDescription")):
        raise validation_error(
            "ImportType, KeyMaterialId and KeyMaterialDescription are only supported for symmetric encryption keys"
        )
    is_new = (import_type or (EXISTING if key.version_metadata else NEW)) == NEW
    if is_new and material_id:
        raise validation_error(f"KeyMaterialId cannot be specified if ImportType is {NEW}")
    if material_id and material_id != keys.to_material_id(version):
        raise incorrect_material_error("it does not match KeyMaterialId")
    if is_new == (version in key.version_metadata):
        raise AwsError(
            "IncorrectKeyMaterialException",
            f"Key material (id: {keys.to_material_id(version)}) being imported as {NEW} is already associated with KMS key "
            f"{key_store.format_key_arn(key)}."
            if is_new
            else f"Imported key material does not have the expected identifier ({keys.to_material_id(key.current_version)}).",
        )
    if is_new and key.multi_region == replica_sync.REPLICA:
        raise AwsError(
            "UnsupportedOperationException",
            f"{key_store.format_key_arn(key)} is a replica; import new key material into its primary key first.",
        )
    if is_new and key_store.find_pending_version(key):
        raise AwsError(
            "KMSInvalidStateException",
            f"{key_store.format_key_arn(key)} has key material that is pending rotation; rotate the key or delete that material first.",
        )
    return is_new


def delete_material(call: Call) -> Outcome:
    """Handles DeleteImportedKeyMaterial, for the current or the named material.

    No error if it is already deleted.
    """
    key = _get_external_key(call)
    material_id = call.get("KeyMaterialId")
    ids = {keys.to_material_id(version): version for version in key.version_metadata}
    if material_id and material_id not in ids:
        raise AwsError("NotFoundException", f"{key_store.format_key_arn(key)} has no key material {material_id}")
    version = ids[material_id] if material_id else key.current_version
    if version not in key.versions:
        return _build_outcome(key, version, None)
    return _build_outcome(key, version, key_store.without_version(key, version))


def _build_outcome(key: KeyChanged, version: str, changed: KeyChanged | None) -> Outcome:
    arn = key_store.format_key_arn(key)
    response = {"KeyId": arn}
    if key.spec == key_types.SYMMETRIC and version:
        response["KeyMaterialId"] = keys.to_material_id(version)
    return Outcome(response, arn, () if changed is None else (changed,))
