"""Creates the records of the audit trail in the format of AWS CloudTrail.

A record contains no plaintext, ciphertext, token or signature. The encryption context is not encrypted, as in
CloudTrail. Source: AWS CloudTrail User Guide, "CloudTrail record contents"; AWS KMS Developer Guide, "Logging".
"""

from __future__ import annotations

import datetime
import functools
from collections.abc import Mapping
from typing import Any, NamedTuple

from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.kms.access.call import Caller
from sixfold_functions.kms.crypto import encryption_context
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.operations.table import OPERATIONS

CALLERS_MAX = 1_000
"""Number of callers in the cache of `userIdentity`, the part that is the same in all records of a caller."""
TEXT_CHARS_MAX = 256
"""Maximum length of texts that come from unauthenticated callers."""


class Origin(NamedTuple):
    """The ids, time, region and client address of an API call, for its audit record."""

    event_id: str
    request_id: str
    time_ms: int
    region: str = key_store.REGION
    source_ip: str = ""
    user_agent: str = ""


def from_call(
    operation: str,
    parameters: Mapping[str, Any],
    caller: Caller | None,
    origin: Origin,
    *,
    key_arn: str = "",
    source_arn: str = "",
    error: tuple[str, str] | None = None,
) -> dict[str, Any]:
    """Creates the CloudTrail record of a KMS operation. For ReEncrypt, `source_arn` is the key that decrypts."""
    return _build_record("kms.amazonaws.com", operation, origin.event_id, origin.time_ms, error) | {
        "userIdentity": {"type": "Unknown"} if caller is None else _build_identity(caller),
        "awsRegion": origin.region,
        "sourceIPAddress": origin.source_ip,
        "userAgent": origin.user_agent,
        "requestParameters": _filter_parameters(parameters),
        "requestID": origin.request_id,
        "readOnly": not (operation in OPERATIONS and OPERATIONS[operation].changes),
        "resources": [
            {"accountId": key_store.ACCOUNT, "type": "AWS::KMS::Key", "ARN": arn}
            for arn in (source_arn, key_arn)
            if arn
        ],
    }


def from_identity_call(call: IamCallRecorded, *, event_id: str) -> dict[str, Any]:
    """Creates the CloudTrail record of a call of any service but KMS."""
    resource = call.resource[:TEXT_CHARS_MAX]
    role = {"roleArn": resource, "roleSessionName": call.session_name[:TEXT_CHARS_MAX]} if call.service == "sts" else {}
    identity_type = _get_identity_type(call)
    user_name = call.principal.rpartition("/")[2] if identity_type == "IAMUser" else call.subject
    error = (call.error_code, call.error_message) if call.error_code else None
    record = _build_record(f"{call.service}.amazonaws.com", call.action, event_id, call.called_at_ms, error)
    record |= {
        "userIdentity": {
            "type": identity_type,
            "principalId": call.principal[:TEXT_CHARS_MAX],
            "identityProvider": call.issuer[:TEXT_CHARS_MAX],
            "userName": user_name[:TEXT_CHARS_MAX],
        },
        "requestParameters": {
            **role,
            **{name[:1].lower() + name[1:]: text[:TEXT_CHARS_MAX] for name, text in call.parameters.items()},
        },
        "responseElements": {"credentials": {"accessKeyId": call.access_key_id}} if call.access_key_id else None,
        "requestID": call.call_id,
        "readOnly": call.service == "sts" or call.action.startswith(("Get", "List", "Simulate")),
        "resources": [] if resource in ("", "*") else [{"accountId": key_store.ACCOUNT, "ARN": resource}],
    }
    if call.source_ip:
        record["sourceIPAddress"] = call.source_ip
    if call.caller_key_id:
        record["userIdentity"]["accessKeyId"] = call.caller_key_id
    return record


def _get_identity_type(call: IamCallRecorded) -> str:
    if call.issuer:
        return "WebIdentityUser"
    if ":assumed-role/" in call.principal:
        return "AssumedRole"
    if ":user/" in call.principal:
        return "IAMUser"
    if ":federated-user/" in call.principal:
        return "FederatedUser"
    if call.principal.endswith(".amazonaws.com"):
        return "AWSService"
    return "Root" if call.principal in ("operator", f"arn:aws:iam::{key_store.ACCOUNT}:root") else "Unknown"


def format_time(time_ms: int) -> str:
    """Formats Unix milliseconds as CloudTrail does: UTC, with seconds."""
    return _format_second(time_ms // 1000)


@functools.lru_cache(maxsize=1024)
def _format_second(at_s: int) -> str:
    return f"{datetime.datetime.fromtimestamp(at_s, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"


def _build_record(source: str, name: str, event_id: str, time_ms: int, error: tuple[str, str] | None) -> dict[str, Any]:
    record: dict[str, Any] = {
        "eventVersion": "1.11",
        "eventTime": format_time(time_ms),
        "eventSource": source,
        "eventName": name[:TEXT_CHARS_MAX],
        "eventID": event_id,
        "eventType": "AwsApiCall",
        "eventCategory": "Management",
        "managementEvent": True,
        "awsRegion": key_store.REGION,
        "recipientAccountId": key_store.ACCOUNT,
        "responseElements": None,
    }
    if error:
        record |= {"errorCode": error[0], "errorMessage": error[1]}
    return record


@functools.lru_cache(maxsize=CALLERS_MAX)
def _build_identity(caller: Caller) -> Mapping[str, Any]:
    identity: dict[str, Any] = {
        "type": caller.kind,
        "arn": caller.arn,
        "accountId": key_store.ACCOUNT,
        "accessKeyId": caller.access_key_id,
    }
    if caller.role:
        identity["sessionContext"] = {
            "sessionIssuer": {"type": "Role", "userName": caller.role, "accountId": key_store.ACCOUNT},
            "webIdFederationData": {"federatedProvider": caller.issuer, "attributes": {"sub": caller.subject}},
            "attributes": {"creationDate": format_time(caller.issued_at_s * 1000), "mfaAuthenticated": "false"},
        }
    return identity


RECORDED_PARAMETERS = frozenset(
    [
        "AliasName",
        "BypassPolicyLockoutSafetyCheck",
        "CustomerMasterKeySpec",
        "Description",
        "DestinationEncryptionAlgorithm",
        "DestinationKeyId",
        "DryRun",
        "EncapsulationAlgorithm",
        "EncryptionAlgorithm",
        "ExpirationModel",
        "GrantId",
        "GranteePrincipal",
        "KeyAgreementAlgorithm",
        "ImportType",
        "KeyId",
        "KeyMaterialDescription",
        "KeyMaterialId",
        "KeyPairSpec",
        "KeySpec",
        "KeyUsage",
        "Limit",
        "MacAlgorithm",
        "MessageType",
        "MultiRegion",
        "Name",
        "NumberOfBytes",
        "Operations",
        "Origin",
        "PendingWindowInDays",
        "PolicyName",
        "PrimaryRegion",
        "ReplicaRegion",
        "RetiringPrincipal",
        "RotationPeriodInDays",
        "SigningAlgorithm",
        "SourceEncryptionAlgorithm",
        "SourceKeyId",
        "TagKeys",
        "TargetKeyId",
        "WrappingAlgorithm",
        "WrappingKeySpec",
    ]
)
"""Parameters that are included in records. They contain no plaintext, ciphertext, message or policy."""
CONTEXT_PARAMETERS = ("EncryptionContext", "SourceEncryptionContext", "DestinationEncryptionContext")


def _filter_parameters(parameters: Mapping[str, Any]) -> Mapping[str, Any]:
    recorded = {
        name[:1].lower() + name[1:]: value[:TEXT_CHARS_MAX] if isinstance(value, str) else value
        for name, value in parameters.items()
        if name in RECORDED_PARAMETERS
    }
    for name in CONTEXT_PARAMETERS:
        if name in parameters:
            recorded[name[:1].lower() + name[1:]] = _validate_context(parameters[name])
    recorded.setdefault("encryptionAlgorithm", "SYMMETRIC_DEFAULT")
    return recorded


def _validate_context(pairs: Mapping[str, str]) -> Mapping[str, str] | None:
    try:
        encryption_context.encode(pairs)
    except encryption_context.InvalidContextError:
        return None
    return dict(pairs)
