"""Last use of roles, determined from the audit trail, for `RoleLastUsed` of IAM's GetRole."""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterable, Iterator

import msgspec

from sixfold_events.types.iam import RoleUsed
from sixfold_events.types.kms import AuditRecordAppended


class _Record(msgspec.Struct, rename="camel"):
    """The fields of a CloudTrail record that show when a role was used."""

    event_time: datetime.datetime
    aws_region: str
    user_identity: _Identity
    request_parameters: _Parameters


class _Identity(msgspec.Struct, rename="camel"):
    """Records of KMS have the caller's ARN in `arn`, and the others in `principal_id`."""

    arn: str = ""
    principal_id: str = ""


class _Parameters(msgspec.Struct, rename="camel"):
    role_arn: str = ""


_SESSION_ARN = re.compile(r"^arn:aws:sts::\d+:assumed-role/([^/]+)/")
_RECORD_DECODER = msgspec.json.Decoder(_Record)


def find_last_uses(entries: Iterable[AuditRecordAppended]) -> list[RoleUsed]:
    """Returns the last use of each role in `entries`."""
    uses = sorted((use for entry in entries for use in _iter_uses(entry)), key=lambda use: use.used_at_ms)
    return list({use.name: use for use in uses}.values())


def _iter_uses(entry: AuditRecordAppended) -> Iterator[RoleUsed]:
    """Yields the use of the caller's role, even if the call was denied, and that of a role that the call assumed."""
    try:
        record = _RECORD_DECODER.decode(entry.record)
    except msgspec.MsgspecError:
        return  # Sixfold did not write it. An error would keep the whole batch out of the Merkle trees.
    caller = record.user_identity.arn or record.user_identity.principal_id
    names = _SESSION_ARN.findall(caller)
    if entry.event_name.startswith("AssumeRole") and not entry.error_code:
        names.append(record.request_parameters.role_arn.rpartition("/")[2])
    used_at_ms = int(record.event_time.timestamp()) * 1000
    for name in names:
        yield RoleUsed(entry=f"role-used/{name}", name=name, used_at_ms=used_at_ms, region=record.aws_region)
