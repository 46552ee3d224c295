"""Entries of the audit trail: CloudTrail records as canonical JSON. Does no I/O.

Each entry is a leaf of a Merkle tree, whose root is signed every minute (`checkpoints.py`).

Sources: AWS CloudTrail record contents; RFC 8785 (JSON Canonicalization Scheme).
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from sixfold_events.types.kms import AuditLink, AuditRecordAppended, AuditRecordsAppended


class InvalidAuditEntryError(ValueError):
    """A line of an exported file cannot be parsed as an entry of the audit trail."""


class Problem(NamedTuple):
    """A sign that the audit trail was changed, such as a missing entry or an invalid signature."""

    chain: str
    seq: int
    """Number of the first entry that may be affected, starting at 1. For an invalid checkpoint, the number of entries
    that it includes."""
    message: str


def to_canonical_json(value: Any) -> str:
    """Encodes `value` as canonical JSON (RFC 8785). All numbers in `value` must be integers below 2^53."""
    text = msgspec.json.encode(value, order="sorted").decode()
    # msgspec sorts by code points. That equals the required UTF-16 order, except for characters above U+FFFF.
    return text if text.isascii() or max(text) <= "\uffff" else _encode_sorted(value)


def _encode_sorted(value: Any) -> str:
    if isinstance(value, Mapping):
        # RFC 8785 3.2.3: names are sorted by their UTF-16 code units.
        names = sorted(value, key=lambda name: name.encode("utf-16-be", "surrogatepass"))
        return (
            "{"
            + ",".join(f"{json.dumps(name, ensure_ascii=False)}:{_encode_sorted(value[name])}" for name in names)
            + "}"
        )
    if isinstance(value, list | tuple):
        return "[" + ",".join(_encode_sorted(element) for element in value) + "]"
    return json.dumps(value, ensure_ascii=False)


def parse(line: bytes) -> AuditRecordAppended:
    """Parses one audit trail entry, as `sixfold audit tail --json` prints it. Raises InvalidAuditEntryError if it is invalid."""
    try:
        return msgspec.json.decode(line, type=AuditRecordAppended)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidAuditEntryError(f"expected an entry as JSON: {error}") from error


def build_entry(chain: str, record: Mapping[str, Any]) -> AuditRecordAppended:
    """Creates the audit entry for a CloudTrail record. `chain` names the topic partition that the record comes from."""
    return AuditRecordAppended(
        chain=chain,
        event_name=str(record["eventName"]),
        error_code=str(record.get("errorCode") or ""),
        record=to_canonical_json(record),
    )


def combine(entries: Sequence[AuditRecordAppended]) -> AuditRecordsAppended:
    """Combines audit entries into one event. They must all come from the same topic partition."""
    parts = [AuditLink(entry.event_name, entry.record, entry.error_code) for entry in entries]
    return AuditRecordsAppended(chain=entries[0].chain, links=parts)


def unpack_entries(event: object) -> list[AuditRecordAppended]:
    """Returns the audit entries in an event of the topic `kms.audit`; empty for other events."""
    if isinstance(event, AuditRecordAppended):
        return [event]
    if not isinstance(event, AuditRecordsAppended):
        return []
    return [
        AuditRecordAppended(
            chain=event.chain, event_name=link.event_name, record=link.record, error_code=link.error_code
        )
        for link in event.links
    ]


def is_consistent(entry: AuditRecordAppended) -> bool:
    """Returns whether the event name and error code of an audit entry match the CloudTrail record in it.

    The Merkle tree protects only the record, so these two fields need their own check.
    """
    try:
        record = json.loads(entry.record)
        return bool(record["eventName"] == entry.event_name and str(record.get("errorCode") or "") == entry.error_code)
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        return False
