"""KMS API operations for signatures, MACs, shared secrets and public keys."""

from __future__ import annotations

import hmac

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Outcome, build_outcome
from sixfold_functions.kms.crypto import asymmetric
from sixfold_functions.kms.keys import key_store, key_types
from sixfold_functions.kms.operations import key_material

# Shared secrets: key agreement (ECDH) and key encapsulation (ML-KEM, FIPS 203).


def derive_shared_secret(call: Call) -> Outcome:
    """Handles DeriveSharedSecret."""
    key = authorization.get_usable_key(call, key_types.AGREE)
    algorithm = authorization.check_algorithm(key, call.get("KeyAgreementAlgorithm") or "")
    private = call.service.loader.load(key_material.unwrap_material(call, key))
    secret = asymmetric.derive_shared_secret(private, call.get("PublicKey", b""))
    authorization.check_dry_run(call)
    return build_outcome(key, SharedSecret=secret, KeyAgreementAlgorithm=algorithm, KeyOrigin=key.origin)


def encapsulate(call: Call) -> Outcome:
    """Handles Encapsulate. Returns a new secret, and its ciphertext for the owner of the key."""
    key = authorization.get_usable_key(call, key_types.ENCAPSULATE)
    algorithm = authorization.check_algorithm(key, call.get("EncapsulationAlgorithm") or "")
    authorization.check_dry_run(call)
    secret, sealed = asymmetric.encapsulate(key.public_key)
    return build_outcome(key, SharedSecret=secret, SharedSecretCiphertextBlob=sealed, EncapsulationAlgorithm=algorithm)


def decapsulate(call: Call) -> Outcome:
    """Handles Decapsulate.

    An invalid ciphertext results in another secret, not in an error (implicit rejection).
    """
    key = authorization.get_usable_key(call, key_types.ENCAPSULATE)
    algorithm = authorization.check_algorithm(key, call.get("EncapsulationAlgorithm") or "")
    private = call.service.loader.load(key_material.unwrap_material(call, key))
    secret = asymmetric.decapsulate(private, call.get("SharedSecretCiphertextBlob", b""))
    authorization.check_dry_run(call)
    return build_outcome(key, SharedSecret=secret, EncapsulationAlgorithm=algorithm)


def sign(call: Call) -> Outcome:
    """Handles Sign."""
    key = authorization.get_usable_key(call, key_types.SIGN)
    algorithm = authorization.check_algorithm(key, call.get("SigningAlgorithm") or "")
    private = call.service.loader.load(key_material.unwrap_material(call, key))
    signature = asymmetric.sign(private, algorithm, call.get("Message", b""), call.get("MessageType") or "RAW")
    authorization.check_dry_run(call)
    return build_outcome(key, Signature=signature, SigningAlgorithm=algorithm)


def verify(call: Call) -> Outcome:
    """Handles Verify."""
    key = authorization.get_usable_key(call, key_types.SIGN)
    algorithm = authorization.check_algorithm(key, call.get("SigningAlgorithm") or "")
    message = call.get("Message", b"")
    kind = call.get("MessageType") or "RAW"
    valid = asymmetric.verify(key.public_key, algorithm, message, kind, call.get("Signature", b""))
    if not valid:
        raise AwsError("KMSInvalidSignatureException")
    authorization.check_dry_run(call)
    return build_outcome(key, SignatureValid=True, SigningAlgorithm=algorithm)


def generate_mac(call: Call) -> Outcome:
    """Handles GenerateMac."""
    key = authorization.get_usable_key(call, key_types.MAC)
    algorithm = authorization.check_algorithm(key, call.get("MacAlgorithm") or "")
    code = asymmetric.compute_mac(key_material.unwrap_material(call, key), algorithm, call.get("Message", b""))
    authorization.check_dry_run(call)
    return build_outcome(key, Mac=code, MacAlgorithm=algorithm)


def verify_mac(call: Call) -> Outcome:
    """Handles VerifyMac. Compares in constant time."""
    key = authorization.get_usable_key(call, key_types.MAC)
    algorithm = authorization.check_algorithm(key, call.get("MacAlgorithm") or "")
    code = asymmetric.compute_mac(key_material.unwrap_material(call, key), algorithm, call.get("Message", b""))
    if not hmac.compare_digest(code, call.get("Mac", b"")):
        raise AwsError("KMSInvalidMacException")
    authorization.check_dry_run(call)
    return build_outcome(key, MacValid=True, MacAlgorithm=algorithm)


def get_public_key(call: Call) -> Outcome:
    """Handles GetPublicKey."""
    key = authorization.get_usable_key(call)
    if not key.public_key:
        raise AwsError(
            "UnsupportedOperationException",
            f"{key_store.format_key_arn(key)} is not an asymmetric key, so it has no public key.",
        )
    algorithms = {key_types.MEMBERS[key.usage]: list(key_types.SPECS[key.spec].usages[key.usage])}
    return build_outcome(
        key,
        PublicKey=key.public_key,
        CustomerMasterKeySpec=key.spec,
        KeySpec=key.spec,
        KeyUsage=key.usage,
        **algorithms,
    )
