"""KMS API operations for encryption, decryption and data keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Outcome, build_outcome
from sixfold_functions.kms.crypto import asymmetric, ciphertext, encryption_context
from sixfold_functions.kms.crypto.ciphertext import InvalidBlobError, parse
from sixfold_functions.kms.errors import invalid_ciphertext_error, validation_error
from sixfold_functions.kms.keys import key_store, key_types
from sixfold_functions.kms.operations import custom_key_stores, key_material, keys

DATA_KEY_BYTES_MAX = 1024
PLAINTEXT_BYTES_MAX = 4096
_SPECS = {"AES_256": 32, "AES_128": 16}


def encrypt(call: Call) -> Outcome:
    """Handles Encrypt."""
    key = authorization.get_usable_key(call, key_types.ENCRYPT)
    algorithm = authorization.check_algorithm(key, call.get("EncryptionAlgorithm") or key_types.SYMMETRIC)
    sealed = _encrypt(call, key, algorithm, call.get("Plaintext", b""), _get_context(call, key))
    authorization.check_dry_run(call)
    return build_outcome(key, CiphertextBlob=sealed, EncryptionAlgorithm=algorithm)


def decrypt(call: Call) -> Outcome:
    """Handles Decrypt.

    With a symmetric key, the key id is optional, because the ciphertext contains it.
    """
    key, plaintext, algorithm = decrypt_blob(call, "Decrypt", "KeyId", "EncryptionAlgorithm", "EncryptionContext")
    authorization.check_dry_run(call)
    return build_outcome(
        key,
        Plaintext=plaintext,
        EncryptionAlgorithm=algorithm,
        **_format_blob_material_field(call, key, "KeyMaterialId"),
    )


def _format_blob_material_field(call: Call, key: KeyChanged, member: str) -> dict[str, str]:
    """Returns a response field with the id of the key material that encrypted the request's `CiphertextBlob`.

    `key` has decrypted the blob, and `member` is the name of the field. The result is empty for asymmetric keys.
    """
    if key.spec != key_types.SYMMETRIC:
        return {}
    return {member: keys.to_material_id(parse(call.get("CiphertextBlob", b""))[0].version_id.hex())}


def _format_current_material_field(key: KeyChanged, member: str = "KeyMaterialId") -> dict[str, str]:
    return {member: keys.to_material_id(key.current_version)} if key.spec == key_types.SYMMETRIC else {}


def decrypt_blob(
    call: Call, action: str, id_name: str, algorithm_name: str, context_name: str
) -> tuple[KeyChanged, bytes, str]:
    """Decrypts the request's `CiphertextBlob`. Returns (key, plaintext, algorithm). Raises AwsError.

    The arguments ending in `_name` are names of request parameters, which differ between Decrypt and ReEncrypt.
    """
    ciphertext = call.get("CiphertextBlob", b"")
    key_ref = call.get(id_name) or ""
    requested_algorithm = call.get(algorithm_name) or key_types.SYMMETRIC
    if call.get("DryRun") and "IGNORE_CIPHERTEXT" in (call.get("DryRunModifiers") or ()):
        if not key_ref:
            raise validation_error(f"{id_name} is required with IGNORE_CIPHERTEXT")
        key = authorization.get_usable_key(call, key_types.ENCRYPT, key_ref=key_ref, action=action)
        # A dry run has no plaintext in its response.
        return key, bytes(1), authorization.check_algorithm(key, requested_algorithm)
    if requested_algorithm != key_types.SYMMETRIC:
        if not key_ref:
            raise validation_error(f"{id_name} must not be null")
        key = authorization.get_usable_key(call, key_types.ENCRYPT, key_ref=key_ref, action=action)
        algorithm = authorization.check_algorithm(key, requested_algorithm)
        _get_context(call, key)  # rejects a context, to which the ciphertext cannot be bound
        private = call.service.loader.load(key_material.unwrap_material(call, key))
        return key, asymmetric.decrypt(private, algorithm, ciphertext), algorithm
    try:
        header, _ = parse(ciphertext)
    except InvalidBlobError:
        raise invalid_ciphertext_error() from None
    owner = call.region.find_by_version(header.version_id)
    if owner is None and any(
        region.find_by_version(header.version_id) for region in call.service.key_store.list_regions()
    ):
        raise authorization.cross_account_error(call, "the resource associated with this ciphertext")
    if key_ref:
        lookup = authorization.find(call, key_ref)
        authorization.authorize(call, lookup, action)
        if lookup.key is not owner:
            raise AwsError(
                "IncorrectKeyException",
                "The key ID in the request does not identify a CMK that can perform this operation.",
            )
    if owner is None:
        raise invalid_ciphertext_error()
    key = authorization.authorize(call, authorization.find(call, key_ref or owner.key_id), action)
    authorization.check_state(call.operation, key)
    authorization.check_usage(call.operation, key, key_types.ENCRYPT)
    cipher = key_material.get_cipher(call, key, header.version_id.hex())
    try:
        plaintext = cipher.unseal(ciphertext, call.get(context_name) or {})
    except InvalidBlobError:
        raise invalid_ciphertext_error() from None
    return key, plaintext, key_types.SYMMETRIC


def re_encrypt(call: Call) -> Outcome:
    """Handles ReEncrypt. The plaintext is not returned."""
    source_call, destination_call = (_call_for(call, name) for name in ("Source", "Destination"))
    source, plaintext, source_algorithm = decrypt_blob(
        source_call, "ReEncryptFrom", "SourceKeyId", "SourceEncryptionAlgorithm", "SourceEncryptionContext"
    )
    key = authorization.get_usable_key(
        destination_call, key_types.ENCRYPT, key_ref=call.get("DestinationKeyId", ""), action="ReEncryptTo"
    )
    algorithm = authorization.check_algorithm(key, call.get("DestinationEncryptionAlgorithm") or key_types.SYMMETRIC)
    sealed = _encrypt(call, key, algorithm, plaintext, _get_context(destination_call, key))
    authorization.check_dry_run(call)
    return Outcome(
        {
            "CiphertextBlob": sealed,
            "SourceKeyId": key_store.format_key_arn(source),
            "KeyId": key_store.format_key_arn(key),
            "SourceEncryptionAlgorithm": source_algorithm,
            "DestinationEncryptionAlgorithm": algorithm,
            **_format_blob_material_field(call, source, "SourceKeyMaterialId"),
            **_format_current_material_field(key, "DestinationKeyMaterialId"),
        },
        key_store.format_key_arn(key),
        source_arn=key_store.format_key_arn(source),
    )


def _call_for(call: Call, name: str) -> Call:
    """Returns a copy of a ReEncrypt request for checking the permissions on one of its two keys.

    `name` selects the key: `Source` or `Destination`. The copy has the values for this key in the parameters
    `EncryptionContext` and `EncryptionAlgorithm`, where policy conditions read them.
    """
    source = call.region.find(call.get("SourceKeyId")).key if call.get("SourceKeyId") else _find_encrypting_key(call)
    overrides = {
        "EncryptionContext": call.get(f"{name}EncryptionContext") or {},
        "EncryptionAlgorithm": call.get(f"{name}EncryptionAlgorithm"),
        "ReEncryptOnSameKey": source is not None and source is call.region.find(call.get("DestinationKeyId", "")).key,
    }
    return call._replace(parameters={**call.parameters, **overrides})


def _find_encrypting_key(call: Call) -> KeyChanged | None:
    """Returns the KMS key that encrypted the request's `CiphertextBlob`, or None if it is unknown."""
    try:
        return call.region.find_by_version(parse(call.get("CiphertextBlob", b""))[0].version_id)
    except InvalidBlobError:
        return None


def generate_data_key(call: Call) -> Outcome:
    """Handles GenerateDataKey and GenerateDataKeyWithoutPlaintext."""
    key = _get_symmetric_key(call)
    size = call.get("NumberOfBytes")
    spec = call.get("KeySpec")
    if (size is None) == (spec is None):
        raise validation_error("Please specify either number of bytes or key spec.")
    size = _SPECS[spec] if size is None else size
    if not 0 < size <= DATA_KEY_BYTES_MAX:
        raise _out_of_bounds_error(size)
    context = _get_context(call, key)
    plaintext = call.service.entropy(size)
    sealed = _encrypt(call, key, key_types.SYMMETRIC, plaintext, context)
    authorization.check_dry_run(call)
    if call.operation.endswith("WithoutPlaintext"):
        return build_outcome(key, CiphertextBlob=sealed, **_format_current_material_field(key))
    return build_outcome(key, CiphertextBlob=sealed, Plaintext=plaintext, **_format_current_material_field(key))


def _get_symmetric_key(call: Call) -> KeyChanged:
    """Returns the KMS key that the request names. Raises AwsError unless it is a usable symmetric encryption key."""
    key = authorization.get_usable_key(call, key_types.ENCRYPT)
    if key.spec != key_types.SYMMETRIC:
        raise authorization.invalid_usage_error(call.operation, key)
    return key


def _out_of_bounds_error(size: int) -> AwsError:
    bound, limit = ("less", DATA_KEY_BYTES_MAX) if size > DATA_KEY_BYTES_MAX else ("greater", 1)
    return validation_error(
        f"1 validation error detected: Value '{size}' at 'numberOfBytes' failed to satisfy constraint: "
        f"Member must have value {bound} than or equal to {limit}"
    )


def generate_random(call: Call) -> Outcome:
    """Handles GenerateRandom."""
    authorization.authorize_without_key(call)
    size = call.get("NumberOfBytes")
    if size is None:
        raise validation_error("NumberOfBytes is required.")
    if call.get("CustomKeyStoreId"):
        raise custom_key_stores.not_found_error()
    return Outcome({"Plaintext": call.service.entropy(size)})


def _get_context(call: Call, key: KeyChanged) -> Mapping[str, str]:
    """Returns the request's encryption context. Raises AwsError if it is invalid or given for an asymmetric key."""
    context: Mapping[str, str] = call.get("EncryptionContext") or {}
    if context and key.spec != key_types.SYMMETRIC:
        raise validation_error("EncryptionContext is not supported for asymmetric keys")
    try:
        encryption_context.encode(context)
    except encryption_context.InvalidContextError as error:
        raise validation_error(str(error)) from error
    if "" in context.values():
        raise validation_error("Invalid EncryptionContext")
    if len({name.casefold() for name in context}) < len(context):
        # AWS KMS API reference, GrantConstraints: "do not use multiple encryption context pairs that differ only by case".
        raise validation_error("encryptionContext: some names differ only in case; policies cannot distinguish them")
    return context


def _encrypt(call: Call, key: KeyChanged, algorithm: str, plaintext: bytes, context: Mapping[str, str]) -> bytes:
    if not 0 < len(plaintext) <= PLAINTEXT_BYTES_MAX:
        raise validation_error(f"plaintext: expected 1 to {PLAINTEXT_BYTES_MAX} bytes, found {len(plaintext)}")
    if algorithm != key_types.SYMMETRIC:
        return asymmetric.encrypt(key.public_key, key.spec, algorithm, plaintext)
    version = bytes.fromhex(key.current_version)
    return key_material.get_cipher(call, key).seal(version, plaintext, context, call.service.entropy)


# Data key pairs: asymmetric keys for use outside of KMS. The private key is encrypted with a symmetric key.


def generate_pair(call: Call) -> Outcome:
    """Handles GenerateDataKeyPair and GenerateDataKeyPairWithoutPlaintext."""
    key = _get_symmetric_key(call)
    spec = call.get("KeyPairSpec", "")
    if spec not in key_types.SPECS:
        raise AwsError("UnsupportedOperationException", f"Key pair spec {spec} is not supported here.")
    context = _get_context(call, key)
    material = key_material.unwrap_material(call, key)
    authorization.check_dry_run(call)
    private = call.service.generate(spec)
    response: dict[str, Any] = {
        "PrivateKeyCiphertextBlob": ciphertext.seal(
            material, bytes.fromhex(key.current_version), private, context, call.service.entropy
        ),
        "PublicKey": asymmetric.derive_public_key(private),
        "KeyPairSpec": spec,
        **_format_current_material_field(key),
    }
    if not call.operation.endswith("WithoutPlaintext"):
        response["PrivateKeyPlaintext"] = private
    return build_outcome(key, **response)
