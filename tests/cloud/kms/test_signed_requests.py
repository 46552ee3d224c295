"""Decisions about key requests, without a bus."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from tests.cloud.kms.test_operations import NOW_MS, SILENT, Kms, caller, recording_caller

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import KeyRequested
from sixfold_functions.kms.access.call import Caller, OperationContext, Outcome
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.serve import aws_json, signed_requests
from sixfold_functions.shared.policy import document
from sixfold_functions.shared.root_key import file_format

RECIPIENT = X25519PrivateKey.from_private_bytes(b"r" * 32)
CONTEXT = {"topic": "payments"}


def request(operation: str, parameters: Mapping[str, Any] | None = None, **fields: Any) -> KeyRequested:
    """A signed request; a data key's and a ciphertext's have the context of `CONTEXT` unless `parameters` say otherwise."""
    bound = {"EncryptionContext": CONTEXT} if operation in signed_requests.PLAINTEXT_OPERATIONS else {}
    unsigned = KeyRequested(
        **{
            "request_id": "r1",
            "partition_key": signed_requests.build_partition_key(operation, "ASIA"),
            "operation": operation,
            "access_key_id": "ASIA",
            "session_token": "token",
            "signed_at_ms": NOW_MS,
            "signature": b"",
            "recipient": RECIPIENT.public_key().public_bytes_raw(),
            "parameters": msgspec.json.encode({**bound, **(parameters or {})}),
            **fields,
        }
    )
    return msgspec.structs.replace(unsigned, signature=signed_requests.sign(caller("r").secret, unsigned))


def perform(key_request: KeyRequested, principal: Caller, context: OperationContext) -> Outcome:
    """What comes of a request whose parameters are read as `kms.serve` reads them. Raises Rejected."""
    return signed_requests.perform(
        key_request, aws_json.parse_parameters(key_request.operation, key_request.parameters), principal, context
    )


def data_key(key_ref: str, size: int = 32) -> dict[str, Any]:
    return {"KeyId": key_ref, "NumberOfBytes": size}


KMS = Kms()
KEY = KMS.stored_key()
KMS("CreateAlias", AliasName="alias/a", TargetKeyId=KEY.key_id)
ISSUED_BY = request("GenerateDataKey", data_key("alias/a"))
ISSUED = perform(ISSUED_BY, caller("r"), KMS.service)
BLOB = {"CiphertextBlob": ISSUED.result["CiphertextBlob"]}
SEALED = signed_requests.encrypt_plaintext(ISSUED_BY, ISSUED)


def get_error_code(key_request: KeyRequested, principal: Caller | None = None) -> str:
    with pytest.raises(AwsError) as caught:
        signed_requests.encrypt_plaintext(key_request, perform(key_request, principal or caller("r"), KMS.service))
    return caught.value.code


def test_decrypt_may_name_the_key_of_its_ciphertext_and_no_other() -> None:
    for key_ref in (
        KEY.key_id,
        key_store.format_key_arn(KEY),
        "alias/a",
        f"arn:aws:kms:{key_store.REGION}:{key_store.ACCOUNT}:alias/a",
    ):
        decrypted = KMS("Decrypt", **BLOB, KeyId=key_ref, EncryptionContext=CONTEXT)
        assert decrypted["Plaintext"] == signed_requests.unseal(SEALED, RECIPIENT, ISSUED_BY)
    assert get_error_code(request("Decrypt", {**BLOB, "KeyId": KMS.key()})) == "IncorrectKeyException"


def test_one_flipped_bit_of_the_blob_is_rejected() -> None:
    blob = ISSUED.result["CiphertextBlob"]
    for bit in range(len(blob) * 8):
        changed = bytearray(blob)
        changed[bit // 8] ^= 1 << bit % 8
        with pytest.raises(AwsError) as caught:
            perform(request("Decrypt", {"CiphertextBlob": bytes(changed)}), caller("r"), KMS.service)
        assert (caught.value.code, caught.value.message) == ("InvalidCiphertextException", ""), bit


@pytest.mark.parametrize("name", KeyRequested.__struct_fields__)
def test_one_changed_field_of_a_request_breaks_its_signature(name: str) -> None:
    signed_requests.check_signature(ISSUED_BY, caller("r"))
    old = getattr(ISSUED_BY, name)
    new = {**old, "a": "b"} if isinstance(old, dict) else old + {str: "x", bytes: b"x", int: 1}[type(old)]
    with pytest.raises(AwsError, match="InvalidSignatureException"):
        signed_requests.check_signature(msgspec.structs.replace(ISSUED_BY, **{name: new}), caller("r"))


def test_a_signature_of_another_secret_is_rejected() -> None:
    with pytest.raises(AwsError, match="InvalidSignatureException"):
        signed_requests.check_signature(ISSUED_BY, dataclasses.replace(caller("r"), secret="other"))


def test_unauthorized_caller_cannot_learn_whether_a_key_exists() -> None:
    """Denied and missing look the same, but for the name that was asked."""
    unauthorized = caller("r", SILENT)
    ids = KEY.key_id, "00000000-0000-4000-8000-000000000000"
    requests = [request("GenerateDataKey", data_key(key_ref)) for key_ref in ("alias/a", "alias/none", *ids)]
    requests += [request("CreateAlias", {"AliasName": "alias/b", "TargetKeyId": key_ref}) for key_ref in ids]
    for key_request in (*requests, request("Decrypt", BLOB)):
        assert get_error_code(key_request, unauthorized) == "AccessDeniedException"
    assert get_error_code(request("GenerateDataKey", data_key("alias/none"))) == "NotFoundException"


def test_a_policy_sees_action_resource_context_and_aliases() -> None:
    checks: list[Any] = []
    perform(ISSUED_BY, recording_caller(checks), KMS.service)
    action, resource, context = checks[0]
    assert (action, resource) == ("kms:GenerateDataKey", key_store.format_key_arn(KEY))
    assert context == {
        "kms:EncryptionContext:topic": ("payments",),
        "kms:EncryptionContextKeys": ("topic",),
        "kms:CallerAccount": (key_store.ACCOUNT,),
        "kms:RequestAlias": ("alias/a",),
        "kms:ResourceAliases": ("alias/a",),
        "kms:EncryptionAlgorithm": ("SYMMETRIC_DEFAULT",),
        "kms:KeySpec": ("SYMMETRIC_DEFAULT",),
        "kms:KeyUsage": ("ENCRYPT_DECRYPT",),
        "kms:KeyOrigin": ("AWS_KMS",),
        "kms:MultiRegion": ("false",),
    }
    for key in context:
        permission = {"Effect": "Allow", "Action": "*", "Resource": "*", "Condition": {"Null": {key: "false"}}}
        assert document.parse_permission_policy(json.dumps({"Version": document.VERSION, "Statement": permission}))


@pytest.mark.parametrize(
    ("key_request", "code"),
    [
        (request("GenerateDataKey", data_key("alias/a"), recipient=b""), "ValidationException"),
        (request("GenerateDataKey", data_key("alias/a"), recipient=bytes(32)), "ValidationException"),
        (request("Decrypt", BLOB, recipient=b"x"), "ValidationException"),
        (request("GenerateDataKey", data_key("alias/a", 0)), "ValidationException"),
        (request("GenerateDataKey", data_key("alias/a", 1025)), "ValidationException"),
        (request("GenerateDataKey", data_key("x" * 2049)), "ValidationException"),
        (request("GenerateDataKey", data_key("alias/a"), request_id=""), "ValidationException"),
        (request("CreateKey", region="alias"), "ValidationException"),
        (request("DeleteEverything"), "UnsupportedOperationException"),
    ],
)
def test_an_odd_request_is_rejected_by_name(key_request: KeyRequested, code: str) -> None:
    assert get_error_code(key_request) == code


def test_wrapped_material_cannot_be_moved_to_another_key() -> None:
    kms = Kms()
    one = kms.stored_key()
    two = kms.stored_key()
    stolen = {two.current_version: one.versions[one.current_version]}
    kms.store.apply(msgspec.structs.replace(two, versions=stolen))
    assert kms.rejected("Encrypt", KeyId=two.key_id, Plaintext=b"x") == "KMSInternalException"


def test_a_key_of_another_root_is_rejected_and_so_are_new_ones_beside_it() -> None:
    foreign_context = KMS.service._replace(domain=file_format.DomainKeys(b"e" * 32, "11" * 8))
    for key_request in (ISSUED_BY, request("CreateKey"), request("Decrypt", BLOB)):
        with pytest.raises(AwsError, match=r"KMSInternalException: .*root key 0{16}, but .*restore"):
            perform(key_request, caller("r"), foreign_context)


def test_a_sealed_key_opens_only_for_its_request() -> None:
    other = request("GenerateDataKey", data_key("alias/a"), request_id="r2")
    with pytest.raises(signed_requests.InvalidReplyError):
        signed_requests.unseal(SEALED, RECIPIENT, other)
