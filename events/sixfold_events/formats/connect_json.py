"""The JSON of Kafka Connect's `JsonConverter`: `{"schema": …, "payload": …}`, or the payload alone."""

from __future__ import annotations

import functools
from typing import Any

import msgspec

from sixfold_events.classes.event import EventDefinitionError
from sixfold_events.errors import GLUE_PREFIXES, GLUE_REASON, EventDataError
from sixfold_events.formats import connect, scalars
from sixfold_events.formats.conversion import NO_SCHEMA, Converter

PLAIN = Converter(is_json=True)
"""For JSON without a schema."""
_decode_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def parse(text: bytes) -> tuple[Any, Converter]:
    """Returns the payload, and the converter for its schema. Raises EventDataError."""
    try:
        members = _decode_members(text) if text.startswith(b"{") else {}
        if members.keys() != {"schema", "payload"}:
            return scalars.decode_json(text), PLAIN
        return scalars.decode_json(members["payload"]), _get_converter(bytes(members["schema"]))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, ArithmeticError) as error:
        raise EventDataError(GLUE_REASON if text.startswith(GLUE_PREFIXES) else f"not valid JSON: {error}") from None
    except LookupError, TypeError, ValueError, AttributeError:
        raise EventDataError("expected a schema of Kafka Connect", field="schema") from None


@functools.lru_cache(maxsize=128)
def _get_converter(text: bytes) -> Converter:
    schema = msgspec.json.decode(text)
    return Converter(NO_SCHEMA if schema is None else connect.to_avro_schema(schema), is_json=True)


class Encoder:
    """Writes values with their schema."""

    def __init__(self, avro_schema: Any) -> None:
        """Raises EventDefinitionError if Connect has no such schema."""
        self._converter = Converter(avro_schema, is_json=True)
        try:
            schema = connect.from_avro_schema(self._converter.schema, self._converter.named_types)
        except ValueError as error:
            raise EventDefinitionError(f"{avro_schema['name']}: {error}; declare such a field as Any") from None
        self._schema = msgspec.Raw(msgspec.json.encode(schema))

    def encode(self, value: Any) -> bytes:
        """Raises EventDataError."""
        return msgspec.json.encode({"schema": self._schema, "payload": self._converter.to_datum(value)})
