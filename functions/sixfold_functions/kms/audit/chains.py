"""Appends records to the audit trail. Each partition of a function's input has its own chain."""

from __future__ import annotations

from typing import Any

from sixfold import Context
from sixfold_events.records import cloudevents
from sixfold_functions.kms.audit import entries


def append(ctx: Context, record: dict[str, Any]) -> None:
    """Adds a record to the audit trail."""
    ctx.emit(entries.build_entry(get_name(ctx), record))


def get_name(ctx: Context) -> str:
    """Returns the name of the chain for the event that is being handled."""
    return f"{ctx.record.topic}-{ctx.record.partition}"


def derive_event_id(ctx: Context, number: int = 0) -> str:
    """Returns the eventID for an audit record of the event that is being handled.

    The id is the same for each delivery of the event, so readers can detect duplicates after a crash.
    """
    record = ctx.record
    return cloudevents.derive_event_id(
        "kms.audit",
        cloudevents.build_source_key(record.topic, record.partition, record.offset, timestamp_ms=record.timestamp_ms),
        number,
    )
