"""KMS API operations for encryption, decryption and data keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms import authorization, key_store, key_types
from sixfold_functions.kms.authorization import Call, KmsApiError, Outcome, invalid
from sixfold_functions.kms.crypto import asymmetric, ciphertext, encryption_context
from sixfold_functions.kms.crypto.ciphertext import InvalidBlobError, parse
from sixfold_functions.kms.operations import keys

DATA_KEY_BYTES_MAX = 1024
PLAINTEXT_BYTES_MAX = 4096
_SPECS = {"AES_256": 32, "AES_128": 16}


def encrypt(call: Call) -> Outcome:
    """Handles Encrypt."""
    key = authorization.use(call, key_types.ENCRYPT)
    algorithm = authorization.algorithm(key, call.get("EncryptionAlgorithm") or key_types.SYMMETRIC)
    sealed = _sealed(call, key, algorithm, call.get("Plaintext", b""), _context(call, key))
    authorization.dry_run(call)
    return _done(key, CiphertextBlob=sealed, EncryptionAlgorithm=algorithm)


def decrypt(call: Call) -> Outcome:
    """Handles Decrypt.

    With a symmetric key, the key id is optional, because the ciphertext contains it.
    """
    key, plaintext, algorithm = opened(call, "Decrypt", "KeyId", "EncryptionAlgorithm", "EncryptionContext")
    authorization.dry_run(call)
    return _done(key, Plaintext=plaintext, EncryptionAlgorithm=algorithm, **_material_in(call, key, "KeyMaterialId"))


def _material_in(call: Call, key: KeyChanged, member: str) -> dict[str, str]:
    """Returns a response field with the id of the key material that encrypted the request's `CiphertextBlob`.

    `key` has decrypted the blob, and `member` is the name of the field. The result is empty for asymmetric keys.
    """
    if key.spec != key_types.SYMMETRIC:
        return {}
    return {member: keys.material_id(parse(call.get("CiphertextBlob", b""))[0].version_id.hex())}


def _current_material(key: KeyChanged, member: str = "KeyMaterialId") -> dict[str, str]:
    return {member: keys.material_id(key.current_version)} if key.spec == key_types.SYMMETRIC else {}


def opened(
    call: Call, action: str, id_name: str, algorithm_name: str, context_name: str
) -> tuple[KeyChanged, bytes, str]:
    """Decrypts the request's `CiphertextBlob`. Returns (key, plaintext, algorithm). Raises KmsApiError.

    The arguments ending in `_name` are names of request parameters, which differ between Decrypt and ReEncrypt.
    """
    ciphertext = call.get("CiphertextBlob", b"")
    named = call.get(id_name) or ""
    wanted = call.get(algorithm_name) or key_types.SYMMETRIC
    if call.get("DryRun") and "IGNORE_CIPHERTEXT" in (call.get("DryRunModifiers") or ()):
        if not named:
            raise invalid(f"{id_name} is required with IGNORE_CIPHERTEXT")
        key = authorization.use(call, key_types.ENCRYPT, named=named, action=action)
        return key, bytes(1), authorization.algorithm(key, wanted)  # a dry run has no plaintext in its response
    if wanted != key_types.SYMMETRIC:
        if not named:
            raise invalid(f"{id_name} must not be null")
        key = authorization.use(call, key_types.ENCRYPT, named=named, action=action)
        algorithm = authorization.algorithm(key, call.get(algorithm_name) or key_types.SYMMETRIC)
        try:
            private = call.service.loader.load(authorization.material(call, key))
            return key, asymmetric.decrypt(private, algorithm, ciphertext), algorithm
        except asymmetric.OpenError:
            raise KmsApiError("InvalidCiphertextException") from None
    try:
        header, _ = parse(ciphertext)
    except InvalidBlobError:
        raise KmsApiError("InvalidCiphertextException") from None
    owner = call.region.of_version(header.version_id)
    if owner is None and any(region.of_version(header.version_id) for region in call.service.ring.regions()):
        raise authorization.elsewhere(call, "the resource associated with this ciphertext")
    if named:
        found = authorization.find(call, named)
        authorization.allowed(call, found, action)
        if found.key is not owner:
            raise KmsApiError(
                "IncorrectKeyException",
                "The key ID in the request does not identify a CMK that can perform this operation.",
            )
    if owner is None:
        raise KmsApiError("InvalidCiphertextException")
    key = authorization.allowed(call, authorization.find(call, named or owner.key_id), action)
    authorization.check_state(call.operation, key)
    authorization.check_usage(call.operation, key, key_types.ENCRYPT)
    cipher = authorization.cipher(call, key, header.version_id.hex())
    try:
        plaintext = cipher.unseal(ciphertext, call.get(context_name) or {})
    except InvalidBlobError:
        raise KmsApiError("InvalidCiphertextException") from None
    return key, plaintext, key_types.SYMMETRIC


def re_encrypt(call: Call) -> Outcome:
    """Handles ReEncrypt. The plaintext is not returned."""
    source_call, destination_call = (_call_for(call, name) for name in ("Source", "Destination"))
    source, plaintext, source_algorithm = opened(
        source_call, "ReEncryptFrom", "SourceKeyId", "SourceEncryptionAlgorithm", "SourceEncryptionContext"
    )
    key = authorization.use(
        destination_call, key_types.ENCRYPT, named=call.get("DestinationKeyId", ""), action="ReEncryptTo"
    )
    algorithm = authorization.algorithm(key, call.get("DestinationEncryptionAlgorithm") or key_types.SYMMETRIC)
    sealed = _sealed(call, key, algorithm, plaintext, _context(destination_call, key))
    authorization.dry_run(call)
    return Outcome(
        {
            "CiphertextBlob": sealed,
            "SourceKeyId": key_store.key_arn(source),
            "KeyId": key_store.key_arn(key),
            "SourceEncryptionAlgorithm": source_algorithm,
            "DestinationEncryptionAlgorithm": algorithm,
            **_material_in(call, source, "SourceKeyMaterialId"),
            **_current_material(key, "DestinationKeyMaterialId"),
        },
        key_store.key_arn(key),
        source_arn=key_store.key_arn(source),
    )


def _call_for(call: Call, name: str) -> Call:
    """Returns a copy of a ReEncrypt request for checking the permissions on one of its two keys.

    `name` selects the key: `Source` or `Destination`. The copy has the values for this key in the parameters
    `EncryptionContext` and `EncryptionAlgorithm`, where policy conditions read them.
    """
    source = call.region.find(call.get("SourceKeyId")).key if call.get("SourceKeyId") else _encrypting_key(call)
    seen = {
        "EncryptionContext": call.get(f"{name}EncryptionContext") or {},
        "EncryptionAlgorithm": call.get(f"{name}EncryptionAlgorithm"),
        "ReEncryptOnSameKey": source is not None and source is call.region.find(call.get("DestinationKeyId", "")).key,
    }
    return call._replace(parameters={**call.parameters, **seen})


def _encrypting_key(call: Call) -> KeyChanged | None:
    """Returns the KMS key that encrypted the request's `CiphertextBlob`, or None if it is unknown."""
    try:
        return call.region.of_version(parse(call.get("CiphertextBlob", b""))[0].version_id)
    except InvalidBlobError:
        return None


def generate_data_key(call: Call) -> Outcome:
    """Handles GenerateDataKey and GenerateDataKeyWithoutPlaintext."""
    key = authorization.use(call, key_types.ENCRYPT)
    if key.spec != key_types.SYMMETRIC:
        raise KmsApiError(
            "InvalidKeyUsageException",
            f"{key_store.key_arn(key)} key usage is {key.usage} which is not valid for {call.operation}.",
        )
    size, spec = call.get("NumberOfBytes"), call.get("KeySpec")
    if (size is None) == (spec is None):
        raise invalid("Please specify either number of bytes or key spec.")
    size = _SPECS[spec] if size is None else size
    if not 0 < size <= DATA_KEY_BYTES_MAX:
        raise _out_of_bounds(size)
    context = _context(call, key)
    plaintext = call.service.entropy(size)
    sealed = _sealed(call, key, key_types.SYMMETRIC, plaintext, context)
    authorization.dry_run(call)
    if call.operation.endswith("WithoutPlaintext"):
        return _done(key, CiphertextBlob=sealed, **_current_material(key))
    return _done(key, CiphertextBlob=sealed, Plaintext=plaintext, **_current_material(key))


def _out_of_bounds(size: int) -> KmsApiError:
    bound, limit = ("less", DATA_KEY_BYTES_MAX) if size > DATA_KEY_BYTES_MAX else ("greater", 1)
    return invalid(
        f"1 validation error detected: Value '{size}' at 'numberOfBytes' failed to satisfy constraint: "
        f"Member must have value {bound} than or equal to {limit}"
    )


def generate_random(call: Call) -> Outcome:
    """Handles GenerateRandom."""
    authorization.allowed_anywhere(call)
    size = call.get("NumberOfBytes")
    if size is None:
        raise invalid("NumberOfBytes is required.")
    return Outcome({"Plaintext": call.service.entropy(size)})


def _done(key: KeyChanged, **result: Any) -> Outcome:
    arn = key_store.key_arn(key)
    return Outcome({**result, "KeyId": arn}, arn)


def _context(call: Call, key: KeyChanged) -> Mapping[str, str]:
    """Returns the request's encryption context. Raises KmsApiError if it is invalid or given for an asymmetric key."""
    context: Mapping[str, str] = call.get("EncryptionContext") or {}
    if context and key.spec != key_types.SYMMETRIC:
        raise invalid("EncryptionContext is not supported for asymmetric keys")
    check_context(context)
    return context


def check_context(context: Mapping[str, str]) -> None:
    """Raises KmsApiError if an encryption context is invalid, or has names that differ only in case."""
    try:
        encryption_context.context(context)
    except encryption_context.InvalidContextError as error:
        raise invalid(str(error)) from error
    if "" in context.values():
        raise invalid("Invalid EncryptionContext")
    if len({name.casefold() for name in context}) < len(context):
        # AWS KMS API reference, GrantConstraints: "do not use multiple encryption context pairs that differ only by case".
        raise invalid("encryptionContext: some names differ only in case; policies cannot distinguish them")


def _sealed(call: Call, key: KeyChanged, algorithm: str, plaintext: bytes, context: Mapping[str, str]) -> bytes:
    if not 0 < len(plaintext) <= PLAINTEXT_BYTES_MAX:
        raise invalid(f"plaintext: expected 1 to {PLAINTEXT_BYTES_MAX} bytes, found {len(plaintext)}")
    if algorithm != key_types.SYMMETRIC:
        try:
            return asymmetric.encrypt(key.public_key, key.spec, algorithm, plaintext)
        except asymmetric.WrongInputError as error:
            raise invalid(str(error)) from error
    version = bytes.fromhex(key.current_version)
    return authorization.cipher(call, key).seal(version, plaintext, context, call.service.entropy)


# Data key pairs: asymmetric keys for use outside of KMS. The private key is encrypted with a symmetric key.


def generate_pair(call: Call) -> Outcome:
    """Handles GenerateDataKeyPair and GenerateDataKeyPairWithoutPlaintext."""
    key = authorization.use(call, key_types.ENCRYPT)
    if key.spec != key_types.SYMMETRIC:
        raise KmsApiError(
            "InvalidKeyUsageException",
            f"{key_store.key_arn(key)} key usage is {key.usage} which is not valid for {call.operation}.",
        )
    spec = call.get("KeyPairSpec", "")
    if spec not in key_types.SPECS:
        raise KmsApiError("UnsupportedOperationException", f"Key pair spec {spec} is not supported here.")
    context = call.get("EncryptionContext") or {}
    check_context(context)
    material = authorization.material(call, key)
    authorization.dry_run(call)
    private = call.service.generate(spec)
    arn = key_store.key_arn(key)
    found: dict[str, Any] = {
        "PrivateKeyCiphertextBlob": ciphertext.seal(
            material, bytes.fromhex(key.current_version), private, context, call.service.entropy
        ),
        "PublicKey": asymmetric.public_of(private),
        "KeyId": arn,
        "KeyPairSpec": spec,
        **_current_material(key),
    }
    if not call.operation.endswith("WithoutPlaintext"):
        found["PrivateKeyPlaintext"] = private
    return Outcome(found, arn)
