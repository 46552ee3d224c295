"""Decisions about key requests, without a bus."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from tests.functions.kms.test_operations import NOW_MS, SILENT, Kms, caller, watched

from sixfold_events.types.kms import KeyRequested
from sixfold_functions.kms import authorization, aws_json, key_store, signed_requests
from sixfold_functions.policy import document
from sixfold_functions.root_key import file_format

RECIPIENT = X25519PrivateKey.from_private_bytes(b"r" * 32)
CONTEXT = {"topic": "payments"}


def request(operation: str, parameters: Mapping[str, Any] | None = None, **fields: Any) -> KeyRequested:
    """A signed request; a data key's and a ciphertext's have the context of `CONTEXT` unless `parameters` say otherwise."""
    bound = {"EncryptionContext": CONTEXT} if operation in signed_requests.SEALED else {}
    unsigned = KeyRequested(
        **{
            "request_id": "r1",
            "lane": signed_requests.lane_of(operation, "ASIA"),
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


def performed(asked: KeyRequested, who: authorization.Caller, by: authorization.Service) -> authorization.Outcome:
    """What comes of a request whose parameters are read as `kms.serve` reads them. Raises Refused."""
    return signed_requests.perform(asked, aws_json.parameters(asked.operation, asked.parameters), who, by)


def data_key(named: str, size: int = 32) -> dict[str, Any]:
    return {"KeyId": named, "NumberOfBytes": size}


KMS = Kms()
KEY = KMS.stored_key()
KMS("CreateAlias", AliasName="alias/a", TargetKeyId=KEY.key_id)
ISSUED_BY = request("GenerateDataKey", data_key("alias/a"))
ISSUED = performed(ISSUED_BY, caller("r"), KMS.service)
BLOB = {"CiphertextBlob": ISSUED.result["CiphertextBlob"]}
SEALED = signed_requests.sealed(ISSUED_BY, ISSUED)


def refused(asked: KeyRequested, who: authorization.Caller | None = None) -> str:
    with pytest.raises(authorization.KmsApiError) as caught:
        signed_requests.sealed(asked, performed(asked, who or caller("r"), KMS.service))
    return caught.value.code


def test_decrypt_may_name_the_key_of_its_ciphertext_and_no_other() -> None:
    for named in (KEY.key_id, key_store.key_arn(KEY), "alias/a", key_store.ARN_PREFIX + "alias/a"):
        found = KMS("Decrypt", **BLOB, KeyId=named, EncryptionContext=CONTEXT)
        assert found["Plaintext"] == signed_requests.unseal(SEALED, RECIPIENT, ISSUED_BY)
    assert refused(request("Decrypt", {**BLOB, "KeyId": KMS.key()})) == "IncorrectKeyException"


def test_one_flipped_bit_of_the_blob_is_refused() -> None:
    blob = ISSUED.result["CiphertextBlob"]
    for bit in range(len(blob) * 8):
        changed = bytearray(blob)
        changed[bit // 8] ^= 1 << bit % 8
        with pytest.raises(authorization.KmsApiError) as caught:
            performed(request("Decrypt", {"CiphertextBlob": bytes(changed)}), caller("r"), KMS.service)
        assert (caught.value.code, caught.value.message) == ("InvalidCiphertextException", ""), bit


@pytest.mark.parametrize("name", KeyRequested.__struct_fields__)
def test_one_changed_field_of_a_request_breaks_its_signature(name: str) -> None:
    signed_requests.check_signature(ISSUED_BY, caller("r"))
    old = getattr(ISSUED_BY, name)
    new = {**old, "a": "b"} if isinstance(old, dict) else old + {str: "x", bytes: b"x", int: 1}[type(old)]
    with pytest.raises(authorization.KmsApiError, match="InvalidSignatureException"):
        signed_requests.check_signature(msgspec.structs.replace(ISSUED_BY, **{name: new}), caller("r"))


def test_a_signature_of_another_secret_is_refused() -> None:
    with pytest.raises(authorization.KmsApiError, match="InvalidSignatureException"):
        signed_requests.check_signature(ISSUED_BY, dataclasses.replace(caller("r"), secret="other"))


def test_who_may_not_use_a_key_does_not_learn_whether_it_exists() -> None:
    """Denied and missing look the same, but for the name that was asked."""
    nobody = caller("r", SILENT)
    ids = KEY.key_id, "00000000-0000-4000-8000-000000000000"
    asked = [request("GenerateDataKey", data_key(named)) for named in ("alias/a", "alias/none", *ids)]
    asked += [request("CreateAlias", {"AliasName": "alias/b", "TargetKeyId": named}) for named in ids]
    for each in (*asked, request("Decrypt", BLOB)):
        assert refused(each, nobody) == "AccessDeniedException"
    assert refused(request("GenerateDataKey", data_key("alias/none"))) == "NotFoundException"


def test_a_policy_sees_action_resource_context_and_aliases() -> None:
    seen: list[Any] = []
    performed(ISSUED_BY, watched(seen), KMS.service)
    action, resource, context = seen[0]
    assert (action, resource) == ("kms:GenerateDataKey", key_store.key_arn(KEY))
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
        assert document.permission(json.dumps({"Version": document.VERSION, "Statement": permission}))


@pytest.mark.parametrize(
    ("asked", "code"),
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
def test_an_odd_request_is_refused_by_name(asked: KeyRequested, code: str) -> None:
    assert refused(asked) == code


def test_wrapped_material_cannot_be_moved_to_another_key() -> None:
    kms = Kms()
    one, two = kms.stored_key(), kms.stored_key()
    stolen = {two.current_version: one.versions[one.current_version]}
    kms.ring.apply(msgspec.structs.replace(two, versions=stolen))
    assert kms.refused("Encrypt", KeyId=two.key_id, Plaintext=b"x") == "KMSInternalException"


def test_a_key_of_another_root_is_refused_and_so_are_new_ones_beside_it() -> None:
    strange = KMS.service._replace(domain=file_format.DomainKeys(b"e" * 32, "11" * 8))
    for asked in (ISSUED_BY, request("CreateKey"), request("Decrypt", BLOB)):
        with pytest.raises(authorization.KmsApiError, match=r"KMSInternalException: .*root key 0{16}, but .*restore"):
            performed(asked, caller("r"), strange)


def test_a_sealed_key_opens_only_for_its_request() -> None:
    other = request("GenerateDataKey", data_key("alias/a"), request_id="r2")
    with pytest.raises(signed_requests.InvalidAnswerError):
        signed_requests.unseal(SEALED, RECIPIENT, other)
