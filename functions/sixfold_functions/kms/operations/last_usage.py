"""Last use of keys, determined from the audit trail.

Source: AWS KMS API reference, "GetKeyLastUsage".
"""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from typing import Annotated

import msgspec

from sixfold_events.types.kms import AuditRecordAppended, KeyUsed
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Outcome
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.operations.keys import to_datetime

CRYPTOGRAPHIC_OPERATIONS = frozenset(
    {
        *("Encrypt", "Decrypt", "ReEncrypt", "Sign", "Verify", "GenerateMac", "VerifyMac"),
        *("DeriveSharedSecret", "Encapsulate", "Decapsulate"),
        *("GenerateDataKey", "GenerateDataKeyWithoutPlaintext"),
        *("GenerateDataKeyPair", "GenerateDataKeyPairWithoutPlaintext"),
    }
)
"""Cryptographic operations. Only these count as a use of a key."""


class _Resource(msgspec.Struct):
    ARN: Annotated[str, msgspec.Meta(pattern="^arn(:[^:]*){5}")]


class _Record(msgspec.Struct):
    """The fields of a CloudTrail record that show when a key was used."""

    eventID: str  # noqa: N815 (CloudTrail's name)
    eventTime: datetime.datetime  # noqa: N815
    requestID: str  # noqa: N815
    resources: list[_Resource]


_RECORD_DECODER = msgspec.json.Decoder(_Record)


def find_last_uses(events: Iterable[Iterable[AuditRecordAppended]]) -> dict[str, tuple[int, KeyUsed]]:
    """Finds the last use of each KMS key in `events`, which are batches of audit entries.

    Returns a dictionary from the key's ARN to a pair: the index of the batch, and the event that describes the use.
    """
    last: dict[str, tuple[int, str, _Record]] = {}
    for batch_index, entries in enumerate(events):
        for entry in entries:
            if not entry.error_code and entry.event_name in CRYPTOGRAPHIC_OPERATIONS:
                try:
                    record = _RECORD_DECODER.decode(entry.record)
                except msgspec.MsgspecError:
                    continue  # KMS did not write it. An error would keep the whole batch out of the Merkle trees.
                last.update({resource.ARN: (batch_index, entry.event_name, record) for resource in record.resources})
    return {
        arn: (batch_index, _build_key_used(arn, operation, record))
        for arn, (batch_index, operation, record) in last.items()
    }


def _build_key_used(arn: str, operation: str, record: _Record) -> KeyUsed:
    region = arn.split(":")[3]
    key_id = arn.rpartition("/")[2]
    return KeyUsed(
        entry=key_store.record_key(region, f"use/{key_id}"),
        key_id=key_id,
        operation=operation,
        used_at_ms=int(record.eventTime.timestamp()) * 1000,
        event_id=record.eventID,
        request_id=record.requestID,
        region=region,
    )


def get_last_usage(call: Call) -> Outcome:
    """Handles GetKeyLastUsage. A use appears in the result after about a minute.

    The uses of a key are recorded since its creation.
    """
    key = authorization.get_usable_key(call)
    used = call.region.uses.get(key.key_id)
    created = to_datetime(key.created_at_ms)
    last = (
        {}
        if used is None
        else {
            "Operation": used.operation,
            "Timestamp": to_datetime(used.used_at_ms),
            "CloudTrailEventId": used.event_id,
            "KmsRequestId": used.request_id,
        }
    )
    arn = key_store.format_key_arn(key)
    response = {"KeyId": key.key_id, "KeyLastUsage": last, "TrackingStartDate": created, "KeyCreationDate": created}
    return Outcome(response, arn)
