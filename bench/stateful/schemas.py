"""The Avro schemas of Sixfold's events, for programs that do not use Sixfold."""

from __future__ import annotations

from typing import Any

import fastavro

PREFIX_BYTES = 5
"""A value starts with a zero byte and the id of its schema."""


def _parse(name: str, **fields: str) -> Any:
    listed = [{"name": field, "type": kind} for field, kind in fields.items()]
    return fastavro.parse_schema({"type": "record", "name": name, "fields": listed})


BID = _parse("Bid", auction="string", bidder="string", price="long", at_ms="long", extra="string")
RESULT = _parse("Result", key="string", at_ms="long", value="long", note="string")
