"""Stores schemas of the user's events on the bus, for readers without a registry server.

A process announces the schema of an event type on a compacted topic before it writes the first event of this type. So
the old and the new version of an application can read each other's events. A reader that finds an unknown schema id
reads the new announcements.

Sixfold's own events are not announced, because their schemas are installed with it, or are in the record itself
(`sixfold_events.formats.embedded_schema`).
"""

from __future__ import annotations

import json
import os
import weakref
from collections.abc import Iterable

from sixfold import topics
from sixfold.bus.base import Bus, NewRecord, UnknownTopicError
from sixfold.bus.reader import TopicView
from sixfold.machine import clock as clocks
from sixfold.schema_registry import topic_format
from sixfold_events import Event
from sixfold_events.formats import avro, canonical
from sixfold_events.records import cloudevents, keys
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import SchemaAnnounced

_announced: weakref.WeakKeyDictionary[Bus, set[type[Event]]] = weakref.WeakKeyDictionary()
"""Event types that this process has already announced, by bus. New publishers need not announce them again."""


async def announce(bus: Bus, classes: Iterable[type[Event]], clock: clocks.Clock) -> None:
    """Stores the schemas of `classes` on the bus, except those that were already announced.

    Raises the errors of `topic_format.check` and `Bus.publish`.
    """
    announced_types = _announced.setdefault(bus, set())
    new_types = [cls for cls in topics.filter_user_types(classes) if cls not in announced_types]
    if not new_types:
        return
    for cls in new_types:
        await topic_format.check(bus, cls)
    records = [
        _build_record(name, schema, clocks.now_ms(clock))
        for cls in new_types
        for name, schema in _index_schemas(cls).items()
    ]
    try:
        await bus.publish(records)
    except UnknownTopicError:  # created by `sixfold topics apply` or the first run of a function
        await bus.create_topics([topics.SCHEMAS])
        await bus.publish(records)
    announced_types.update(new_types)


async def announce_schema(bus: Bus, event_type: str, schema: avro.Schema, clock: clocks.Clock) -> None:
    """Stores another version of a type that `announce` has stored. Raises the errors of `Bus.publish`."""
    await bus.publish([_build_record(event_type, schema, clocks.now_ms(clock))])


def _index_schemas(cls: type[Event]) -> dict[str, avro.Schema]:
    """The schema of a key has a name of its own, because it is no version of the event type."""
    schemas = {cls.__event__.type: avro.codec(cls).schema}
    if cls.__event__.has_record_key:
        schemas[f"{cls.__event__.type}-key"] = keys.codec(cls).schema
    return schemas


def _build_record(event_type: str, schema: avro.Schema, now_ms: int) -> NewRecord:
    text = canonical.to_text(schema)
    event = SchemaAnnounced(
        guid=str(canonical.compute_guid(text)),
        schema_id=avro.fingerprint(schema),
        event_type=event_type,
        schema=text,
    )
    attributes = cloudevents.Attributes(
        id=os.urandom(16).hex(), type=event.__event__.type, source="/schemas", time_ms=now_ms
    )
    encoded = cloudevents.encode(event, attributes)
    return NewRecord(
        topic=encoded.topic, value=encoded.value, key=encoded.key, headers=encoded.headers, timestamp_ms=now_ms
    )


class AnnouncedSchemas:
    """Finds Avro schemas in the topic of `bus` in which publishers announce their schemas."""

    def __init__(self, bus: Bus, clock: clocks.Clock) -> None:
        self._texts: dict[str, str] = {}
        """Schemas as JSON text, by id and by GUID."""
        self._view = TopicView(bus, TypeRegistry([SchemaAnnounced]), clock, topics.SCHEMAS.name, self._on_event)

    async def find(self, identifier: avro.Identifier) -> avro.Schema | None:
        """The schema for `identifier`; None if it was not announced yet. Raises BusError."""
        name = str(identifier)
        if name not in self._texts:
            try:
                await self._view.catch_up()
            except UnknownTopicError:
                return None
        # Not `canonical.parse`: it rejects field names such as `order-id`, which event classes can have.
        return json.loads(self._texts[name]) if name in self._texts else None

    async def close(self) -> None:
        """Stops reading schemas from the bus."""
        await self._view.close()

    def _on_event(self, event: Event) -> None:
        assert isinstance(event, SchemaAnnounced)
        self._texts[event.guid] = self._texts[str(event.schema_id)] = event.schema
