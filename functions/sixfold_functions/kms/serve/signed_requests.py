"""Validates and performs signed requests to the function `kms.serve`, and encrypts data keys in replies.

The checks are in this order. First, `engine.py` and `handlers.py` check the session, the signature, the session's
expiration, the request's age, its partition, and whether it is a repetition. After the parameters are checked,
`authorization.py` and `operations/` check the permission, the key, the key's state and the ciphertext.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyChanged, KeyReplied, KeyRequested
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Caller, Change, OperationContext, Outcome
from sixfold_functions.kms.crypto import encryption_context
from sixfold_functions.kms.errors import validation_error
from sixfold_functions.kms.keys import domain_key_rotation, key_store
from sixfold_functions.kms.operations import lifecycle, replica_sync, table
from sixfold_functions.kms.operations.table import OPERATIONS

# Signatures and encryption of requests and replies.
# A reader of the topics cannot see data keys: they are encrypted for a key pair that the caller creates for each
# request. A writer to the topics cannot get or replace data keys: a request is signed over all fields, including the
# recipient, and a reply is signed with the session's secret key.
# Source: RFC 9180 (HPKE, base mode).

RECIPIENT_BYTES = 32

_SUITE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
_REQUEST = b"sixfold kms request v1"
_REPLY = b"sixfold kms answer v1"
_TRANSIT = b"sixfold kms transit v1"


class InvalidReplyError(ValueError):
    """A reply has no valid signature for this request."""


def digest(request: KeyRequested) -> bytes:
    """Returns the SHA-256 digest of all fields of a request except its signature."""
    return hashlib.sha256(
        encryption_context.encode_record(
            _REQUEST,
            (
                request.request_id,
                request.partition_key,
                request.operation,
                request.recipient,
                request.access_key_id,
                request.session_token,
                request.signed_at_ms,
                request.region,
                request.parameters,
                *([request.idempotency_key] if request.idempotency_key else []),
            ),
        )
    ).digest()


def sign(secret: str, request: KeyRequested) -> bytes:
    """Signs a request with the secret key of a session."""
    return hmac.digest(_derive_key(secret, _REQUEST), digest(request), "sha256")


def compute_reply_signature(secret: str, request: KeyRequested, reply: KeyReplied) -> bytes:
    """Signs `reply`, the reply to `request`, with `secret`. Returns the signature."""
    body = encryption_context.encode_record(
        _REPLY,
        (
            digest(request),
            reply.request_id,
            reply.operation,
            reply.replied_at_ms,
            reply.key_id,
            reply.ciphertext_blob,
            reply.sealed_plaintext,
            reply.error_code,
            reply.error_message,
            reply.result,
        ),
    )
    return hmac.digest(_derive_key(secret, _REPLY), body, "sha256")


def sign_reply(secret: str, request: KeyRequested, reply: KeyReplied) -> KeyReplied:
    """Returns a copy of `reply` with a signature made with `secret`. The signature ties the reply to `request`."""
    return msgspec.structs.replace(reply, proof=compute_reply_signature(secret, request, reply))


def check_reply(secret: str, request: KeyRequested, reply: KeyReplied) -> None:
    """Raises InvalidReplyError if `reply` is not a signed reply to `request`."""
    if not hmac.compare_digest(compute_reply_signature(secret, request, reply), reply.proof):
        raise InvalidReplyError(
            f"the reply to request {request.request_id} has no valid signature; it was not written by kms.serve"
        )


def seal(plaintext: bytes, request: KeyRequested) -> bytes:
    """Encrypts `plaintext` for the public key in `request.recipient`. Raises ValueError if that key is invalid."""
    recipient = X25519PublicKey.from_public_bytes(request.recipient)
    return _SUITE.encrypt(plaintext, recipient, info=_TRANSIT + digest(request))


def unseal(sealed: bytes, recipient: X25519PrivateKey, request: KeyRequested) -> bytes:
    """Decrypts the data key in the reply to `request` with the recipient's private key. Raises InvalidReplyError."""
    try:
        return _SUITE.decrypt(sealed, recipient, info=_TRANSIT + digest(request))
    except (InvalidTag, ValueError) as error:
        raise InvalidReplyError(f"cannot decrypt the key in the reply to request {request.request_id}") from error


def _derive_key(secret: str, purpose: bytes) -> bytes:
    return hmac.digest(secret.encode(), b"sixfold derived key\0" + purpose, "sha256")


FRESH_MS = 5 * 60 * 1000
"""Maximum difference between the time of the signature and now; the same as for AWS's signatures."""
ADMIN_PARTITION_KEY = "admin"
"""Record key of all requests that change keys, aliases or grants. They are in one partition, to avoid race conditions."""
REQUEST_ID_CHARS_MAX = 128
PLAINTEXT_OPERATIONS = frozenset({"GenerateDataKey", "Decrypt"})
"""Operations that return plaintext, which must be encrypted for a recipient."""
MAINTENANCE = "TendKeys"
"""Internal operation for scheduled maintenance of keys."""


def is_mutating(operation: str) -> bool:
    """Returns whether the operation changes keys, aliases or grants."""
    return operation == MAINTENANCE or (operation in OPERATIONS and OPERATIONS[operation].changes)


def build_partition_key(operation: str, access_key_id: str) -> str:
    """Returns the record key of a request, which determines its partition."""
    return ADMIN_PARTITION_KEY if is_mutating(operation) else access_key_id


def build_request(
    request_id: str, operation: str, region: str = key_store.REGION, parameters: bytes = b""
) -> KeyRequested:
    """Creates the unsigned request event for a KMS operation that changes keys, aliases or grants."""
    return KeyRequested(
        request_id=request_id,
        partition_key=ADMIN_PARTITION_KEY,
        operation=operation,
        access_key_id="",
        session_token="",
        signed_at_ms=0,
        signature=b"",
        region=region,
        parameters=parameters,
    )


def check_signature(request: KeyRequested, caller: Caller) -> None:
    """Raises AwsError if the signature of the request is invalid."""
    if not hmac.compare_digest(sign(caller.secret, request), request.signature):
        raise AwsError(
            "InvalidSignatureException",
            "The request signature we calculated does not match the signature you provided.",
        )


def check_fresh(request: KeyRequested, now_ms: int) -> None:
    """Raises AwsError if the time of the request's signature differs from `now_ms` by more than five minutes."""
    if abs(now_ms - request.signed_at_ms) > FRESH_MS:
        raise AwsError(
            "RequestExpiredException",
            f"Signature not yet current or expired: signed at {request.signed_at_ms}, now {now_ms}",
        )


def perform(request: KeyRequested, parameters: Mapping[str, Any], caller: Caller, service: OperationContext) -> Outcome:
    """Performs an authenticated request. Raises AwsError."""
    check_request(request)
    region = service.key_store.get_region(request.region)
    call = Call(request.operation, parameters, region, caller, service._replace(request_digest=digest(request)))
    if request.operation == MAINTENANCE:
        if caller.kind != "Root":
            raise AwsError("AccessDeniedException", f"{request.operation} can only be called by the system")
        return Outcome(changes=_plan_maintenance_changes(call))
    outcome = table.run(call)
    if outcome.changes:
        outcome = replace(outcome, changes=replica_sync.propagate(service.key_store, outcome.changes))
    return outcome


def _plan_maintenance_changes(call: Call) -> list[Change]:
    """Returns the changes to KMS keys that are due: rotations, expirations, deletions and re-encryptions.

    There is at most one change per key.
    """
    service = call.service
    due = [
        change
        for region in service.key_store.list_regions()
        for change in lifecycle.find_due_changes(call._replace(region=region))
    ]
    changes = {change.entry: change for change in replica_sync.propagate(service.key_store, due)}
    keys = (changes.get(key.entry, key) for key in service.key_store.iter_keys())
    stale_keys = domain_key_rotation.find_stale_keys(
        (key for key in keys if isinstance(key, KeyChanged)), service.domain
    )
    for key in stale_keys[: domain_key_rotation.REWRAPS_MAX]:
        changes[key.entry] = domain_key_rotation.rewrap(key, service.domain, service.entropy)
    return list(changes.values())


def check_request(request: KeyRequested) -> None:
    """Raises AwsError if the operation cannot be requested by an event, or if a field has an invalid size."""
    if not (is_mutating(request.operation) or request.operation in PLAINTEXT_OPERATIONS):
        raise AwsError(
            "UnsupportedOperationException",
            f"{request.operation[:64]} is not available through events; call it at the gateway",
        )
    if not 0 < len(request.request_id) <= REQUEST_ID_CHARS_MAX:
        raise validation_error(f"requestId: expected 1 to {REQUEST_ID_CHARS_MAX} characters")
    authorization.check_region(request.region)
    if request.operation in PLAINTEXT_OPERATIONS and len(request.recipient) != RECIPIENT_BYTES:
        raise validation_error(
            f"recipient: expected a public key of {RECIPIENT_BYTES} bytes, because the plaintext must be encrypted"
        )


def encrypt_plaintext(request: KeyRequested, outcome: Outcome) -> bytes:
    """Encrypts the `Plaintext` of a KMS operation's result for the public key in `request.recipient`.

    Returns empty bytes if the result has no plaintext. Raises AwsError.
    """
    plaintext = outcome.result.get("Plaintext")
    if plaintext is None:
        return b""
    try:
        return seal(plaintext, request)
    except ValueError as error:
        raise validation_error("recipient: expected a valid X25519 public key") from error
