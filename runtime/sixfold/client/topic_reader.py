"""Reads all records of a topic for a script or a test, and decodes them as a function would."""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING, Any

from sixfold import errors, outcomes
from sixfold.bus import binding, reader
from sixfold.bus.base import Bus, Record
from sixfold.declaration import handler_types
from sixfold.declaration.functions import Function
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import DecodeError, is_event_class
from sixfold_events.classes.event import EVENT_CLASS_HINT
from sixfold_events.records import plain
from sixfold_events.records.type_registry import TypeRegistry

if TYPE_CHECKING:
    from sixfold.schema_registry.resolver import SchemaResolver

BYTES_MAX = 256 * 1024 * 1024
"""Of the values that one call returns."""


async def read_values(
    bus: Bus, registry: TypeRegistry, schemas: SchemaResolver | None, source: Any, value_type: Any
) -> list[Any]:
    """Implements `Client.read`."""
    if isinstance(source, str):
        cls = plain.get_type(source, handler_types.list_members(value_type))
    elif is_event_class(source):
        cls = source
        registry.add(cls)
    else:
        raise errors.UsageError(
            f'expected a topic as in read("orders", Order), or {EVENT_CLASS_HINT}; found {source!r}'
        )
    decode = create_decoder(Function(name="read", handler=print, on=(cls,)), registry).decode
    values: list[Any] = []
    for record in await _read_records(bus, cls.__event__.topic):
        try:
            call = functools.partial(decode, record)
            event = call() if schemas is None else await schemas.decode_with_lookup(call)
        except DecodeError as error:
            raise DecodeError(f"{record.topic}:{record.partition}:{record.offset}: {error}") from None
        if event is outcomes.DELETION:
            values.append(None)
        elif not isinstance(event, outcomes.Skip):
            values.append(plain.get_value(event))
    return values


async def _read_records(bus: Bus, topic: str) -> list[Record]:
    records: list[Record] = []
    size_bytes = 0
    async with contextlib.aclosing(reader.read_topic(bus, topic)) as pages:
        async for page in pages:
            records += binding.verify_all(page)
            size_bytes += sum(len(record.value or b"") for record in page)
            if size_bytes > BYTES_MAX:
                raise errors.UsageError(
                    f"expected at most {BYTES_MAX:,} bytes in {topic}, found more; read it with a function or `sixfold tail`"
                )
    return sorted(records, key=lambda record: (record.partition, record.offset))
