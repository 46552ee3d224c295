"""AWS KMS over HTTP, with the client that people have: boto3, unchanged, its signatures checked."""

from __future__ import annotations

import datetime
import os
from typing import Any

import botocore.credentials
import pytest
from botocore.auth import S3SigV4Auth, SigV4Auth
from botocore.awsrequest import AWSRequest
from tests.cloud.kms.boto_client import operator
from tests.cloud.kms.local_system import System
from tests.cloud.kms.test_import_material import wrap_material
from tests.cloud.kms.test_no_plaintext import find_leaks
from tests.support.waiting import eventually

CONTEXT = {"topic": "payments"}
pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_every_call_is_in_the_trail_without_its_payload(system: System) -> None:
    kms = await operator(system)
    key = (await kms("create_key"))["KeyMetadata"]["KeyId"]
    sealed = await kms("encrypt", KeyId=key, Plaintext=b"not for the log", EncryptionContext=CONTEXT)
    await kms.rejected("decrypt", CiphertextBlob=sealed["CiphertextBlob"])
    record = await system.wait_for_audit_record("Encrypt")
    assert (record["awsRegion"], record["sourceIPAddress"]) == ("eu-north-1", "127.0.0.1")
    assert record["userIdentity"]["arn"] == "arn:aws:iam::000000000000:root"
    assert record["requestParameters"]["encryptionContext"] == CONTEXT
    assert "Boto3" in record["userAgent"]
    assert (await system.wait_for_audit_record("CreateKey"))["sourceIPAddress"] == "127.0.0.1"
    await system.wait_for_audit_record("Decrypt", "InvalidCiphertextException")
    stored = [
        stored_record
        for topic in ("kms.audit", "kms.calls", "kms.keys")
        for stored_record in await system.records(topic)
    ]
    everything = b"".join(stored_record.value or b"" for stored_record in stored)
    assert b"not for the log" not in everything
    assert sealed["CiphertextBlob"] not in everything


@pytest.mark.parametrize("spec", ["RSA_2048", "ECC_NIST_P256"])
async def test_a_key_pair_comes_with_its_private_half_encrypted(system: System, spec: str) -> None:
    kms = await operator(system, "local")
    key = await system.create_key(f"alias/{spec}")
    pair = await kms("generate_data_key_pair", KeyId=key, KeyPairSpec=spec, EncryptionContext=CONTEXT)
    decrypted = await kms("decrypt", CiphertextBlob=pair["PrivateKeyCiphertextBlob"], EncryptionContext=CONTEXT)
    assert decrypted["Plaintext"] == pair["PrivateKeyPlaintext"]


async def test_a_mac_is_valid_only_for_its_message(system: System) -> None:
    kms = await operator(system)
    key = await kms("create_key", KeySpec="HMAC_384", KeyUsage="GENERATE_VERIFY_MAC")
    mac_parameters = {"KeyId": key["KeyMetadata"]["KeyId"], "MacAlgorithm": "HMAC_SHA_384"}
    mac = (await kms("generate_mac", **mac_parameters, Message=b"pay 5"))["Mac"]
    assert (await kms("verify_mac", **mac_parameters, Message=b"pay 5", Mac=mac))["MacValid"]
    assert (await kms.rejected("verify_mac", **mac_parameters, Message=b"pay 6", Mac=mac))[
        0
    ] == "KMSInvalidMacException"


async def test_imported_material_ends_at_its_time_and_is_in_no_topic(system: System) -> None:
    kms = await operator(system)
    material = os.urandom(32)
    algorithm = "RSA_AES_KEY_WRAP_SHA_256"
    key = {"KeyId": (await kms("create_key", Origin="EXTERNAL"))["KeyMetadata"]["KeyId"]}
    until = datetime.datetime.fromtimestamp(int(system.clock.now()) + 9 * 86_400, datetime.UTC)
    import_parameters = await kms(
        "get_parameters_for_import", **key, WrappingAlgorithm=algorithm, WrappingKeySpec="RSA_2048"
    )
    sent = {
        "ImportToken": import_parameters["ImportToken"],
        "EncryptedKeyMaterial": wrap_material(import_parameters, algorithm, material),
    }
    await kms("import_key_material", **key, **sent, ValidTo=until)
    assert (await kms("describe_key", **key))["KeyMetadata"]["ValidTo"] == until
    assert (await system.wait_for_audit_record("ImportKeyMaterial"))["requestParameters"]["keyId"] == key["KeyId"]
    topics = ("kms.requests", "kms.replies", "kms.audit", "kms.keys")
    records = {
        topic: b"".join(stored_record.value or b"" for stored_record in await system.records(topic)) for topic in topics
    }
    assert find_leaks([material], records) == []


KEY = "the test's own key"
ENCLAVE = {"Recipient": {"KeyEncryptionAlgorithm": "RSAES_OAEP_SHA_256", "AttestationDocument": b"document"}}
UNSUPPORTED = "UnsupportedOperationException"
REJECTED: list[tuple[str, dict[str, Any], str, str]] = [
    ("describe_key", {"KeyId": "nothing"}, "NotFoundException", "Invalid keyId 'nothing'"),
    ("describe_key", {"KeyId": "alias/none"}, "NotFoundException", ":000000000000:alias/none is not found."),
    ("create_key", {"KeySpec": "RSA_2048"}, "ValidationException", "You must specify a KeyUsage value"),
    ("create_key", {"KeySpec": "SM2", "KeyUsage": "SIGN_VERIFY"}, UNSUPPORTED, "SM2"),
    ("create_key", {"Policy": '{"Version": "1"}'}, "MalformedPolicyDocumentException", "Version"),
    ("delete_alias", {"AliasName": "alias/none"}, "NotFoundException", "is not found"),
    ("generate_data_key", {"KeyId": KEY, "NumberOfBytes": 32, "DryRun": True}, "DryRunOperationException", ""),
    ("create_custom_key_store", {"CustomKeyStoreName": "x"}, UNSUPPORTED, "there are no custom key stores"),
    ("decrypt", {"CiphertextBlob": b"x", **ENCLAVE}, UNSUPPORTED, "Recipient is not supported"),
    ("enable_key_rotation", {"KeyId": KEY, "RotationPeriodInDays": 2561}, "ValidationException", "equal to 2560"),
    ("schedule_key_deletion", {"KeyId": KEY, "PendingWindowInDays": 6}, "ValidationException", "between 7 and 30"),
]


async def test_invalid_calls_return_aws_errors(system: System) -> None:
    kms = await operator(system)
    key = (await kms("create_key"))["KeyMetadata"]["KeyId"]
    for operation, parameters, code, message in REJECTED:
        arguments = {name: key if value == KEY else value for name, value in parameters.items()}
        error = await kms.rejected(operation, **arguments)
        assert error[0] == code, (operation, error)
        assert message in error[1], (operation, error)


async def test_a_call_that_was_signed_for_another_service_is_rejected(system: System) -> None:
    session = await system.operator()
    credentials = botocore.credentials.Credentials(
        session.access_key_id, session.secret_access_key, session.session_token
    )
    json_call = {"X-Amz-Target": "TrentService.ListKeys", "Content-Type": "application/x-amz-json-1.1"}
    form_call = {"Content-Type": "application/x-www-form-urlencoded"}
    invoke = "/2015-03-31/functions/none/invocations"
    for path, headers, body, service, code in (
        ("/", json_call, b"{}", "kms", "InvalidSignatureException"),
        ("/", form_call, b"Action=GetCallerIdentity&Version=2011-06-15", "sts", "SignatureDoesNotMatch"),
        (invoke, {}, b"{}", "lambda", "InvalidSignatureException"),
    ):
        for signed_for in (service, "s3"):
            request = AWSRequest("POST", f"{system.url}{path}", data=body, headers=headers)
            signer = S3SigV4Auth if signed_for == "s3" else SigV4Auth
            signer(credentials, signed_for, "eu-north-1").add_auth(request)
            async with system.http() as http:
                response = await http.post(path, content=body, headers=dict(request.headers.items()))
            error_text = response.text + response.headers.get("x-amzn-errortype", "")
            assert (code in error_text and service in error_text) == (signed_for == "s3"), (
                service,
                signed_for,
                response.text,
            )


async def test_the_last_use_of_a_key_is_the_last_call_that_succeeded_with_it(system: System) -> None:
    """Whichever way it came; no rejection, no look at the key; and the event is the one in the trail."""
    kms = await operator(system, "local")
    key = (await kms("create_key"))["KeyMetadata"]

    async def get_last_usage(operation: str) -> dict[str, Any]:
        last: dict[str, Any] = (await kms("get_key_last_usage", KeyId=key["KeyId"]))["KeyLastUsage"]
        return last if last.get("Operation") == operation else {}

    sealed = (await kms("encrypt", KeyId=key["KeyId"], Plaintext=b"x"))["CiphertextBlob"]
    await kms.rejected("decrypt", CiphertextBlob=sealed, EncryptionContext={"a": "b"})
    last = await eventually(lambda: get_last_usage("Encrypt"), "the use is known") or {}
    assert last["CloudTrailEventId"] == (await system.wait_for_audit_record("Encrypt"))["eventID"]
    async with system.client(await system.operator()) as client:
        await client.generate_data_key(key["KeyId"], {})
    await eventually(lambda: get_last_usage("GenerateDataKey"), "a use through the log is known")
    other = (await kms("create_key"))["KeyMetadata"]["KeyId"]
    await kms("re_encrypt", CiphertextBlob=sealed, DestinationKeyId=other)
    await eventually(lambda: get_last_usage("ReEncrypt"), "the key that only opened was used, too")
