"""Finds the row in a change of Debezium, with or without its envelope.

Only `after` is read. With PostgreSQL's default replica identity, an update has no `before`, and that of a delete has
invented values. Source: records of Debezium 3.7.1, in tests/support/debezium-postgres.json.
"""

from __future__ import annotations

import base64
import hashlib
import uuid
from collections.abc import Collection
from typing import Any

from sixfold_events.classes import models
from sixfold_events.classes.event import Event
from sixfold_events.errors import DecodeError, EventDataError
from sixfold_events.formats import conversion

_PLACEHOLDER = "__debezium_unavailable_value"
_PLACEHOLDER_BYTES = _PLACEHOLDER.encode()
_PLACEHOLDER_ITEMS = (
    _PLACEHOLDER,
    _PLACEHOLDER_BYTES,
    base64.b64encode(_PLACEHOLDER_BYTES).decode(),
    str(uuid.UUID(bytes=hashlib.md5(_PLACEHOLDER_BYTES, usedforsecurity=False).digest(), version=3)),
)
_PLACEHOLDERS = (
    *_PLACEHOLDER_ITEMS,
    *([item] for item in _PLACEHOLDER_ITEMS),
    list(_PLACEHOLDER_BYTES),
    {_PLACEHOLDER: _PLACEHOLDER},
    f'{{"{_PLACEHOLDER}":"{_PLACEHOLDER}"}}',
)
"""What stands for an unchanged large value in columns of text, bytes, arrays and `hstore`."""
_NEW_SNAPSHOT = "take a new snapshot into another topic, and read that under a new name= into an empty sink"


def is_envelope(field_names: Collection[str]) -> bool:
    """Whether these are the fields of Debezium's envelope."""
    return all(name in field_names for name in ("before", "after", "op"))


def _get_snapshot_position(datum: Any) -> object:
    source = datum.get("source") if isinstance(datum, dict) and is_envelope(datum) else None
    return source.get("snapshot") if isinstance(source, dict) else None


def is_snapshot_start(datum: Any) -> bool:
    """Whether an envelope has the first of several rows in the snapshot of its table."""
    return _get_snapshot_position(datum) in ("first", "first_in_data_collection")


def is_empty_snapshot(datum: Any) -> bool:
    """Whether an envelope is the TRUNCATE with which Sixfold's row events say that a snapshot has no rows."""
    return _get_snapshot_position(datum) == "last" and datum["op"] == "t"


def read_row(cls: type[Event], datum: Any, converter: conversion.Converter) -> Event | None:
    """Returns the row after a change; None if it was deleted. Raises DecodeError."""
    if datum is None:
        return None
    row, schema = converter.resolve(datum, converter.schema)
    if isinstance(row, dict) and is_envelope(row) and "source" in row:
        if row["op"] == "d":
            return None
        if row["op"] == "t":
            raise DecodeError(
                f"expected the change of one row, found a TRUNCATE, which names no rows; {_NEW_SNAPSHOT}. Use DELETE for "
                "this table from now on"
            )
        field_types = {field["name"]: field["type"] for field in schema.get("fields", ())}
        schema = field_types.get("after", conversion.NO_SCHEMA)
        row = row["after"]
    if isinstance(row, dict):
        if row.get("__deleted") in ("true", True):  # delete.tombstone.handling.mode=rewrite
            return None
        _check_placeholders(cls, row)
    event: Event = converter.read(row, cls, schema)
    return event


def _check_placeholders(cls: type[Event], row: dict[str, Any]) -> None:
    for name, value in row.items():
        if value in _PLACEHOLDERS and any(name in models.list_names(field) for field in models.list_fields(cls)):
            raise EventDataError(
                f"expected its value, found Debezium's placeholder for an unchanged large one; remove the field from "
                f"{cls.__name__}. If you need it, run ALTER TABLE … REPLICA IDENTITY FULL, {_NEW_SNAPSHOT}",
                field=name,
            )
