"""Searches the embedded log for an event of Sixfold that this version cannot read. Changes nothing.

It decodes as the readers do (`bus/own_events.py`), so an event that only has a new field is readable.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import pkgutil
from collections.abc import Collection, Generator, Iterable, Iterator
from pathlib import Path

import sixfold_events.types
from sixfold import bus, topics
from sixfold.bus import own_events
from sixfold_events import DecodeError, Event, is_event_class
from sixfold_events.formats import avro
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry, UnknownSchemaError
from sixfold_events.types.system import SchemaAnnounced

_REDO_TOPIC = "volume.redo"
"""Storage nodes keep its values without their headers, and so without the schema of a newer version."""


@functools.cache
def load_frozen_schemas() -> dict[int, str]:
    """Maps the fingerprint of each Avro schema that is installed with Sixfold to the name of its event type."""
    paths = own_events.SCHEMAS.glob("*/v*.avsc")
    return {avro.fingerprint(json.loads(path.read_bytes())): path.parent.name for path in paths}


def find_unknown_schema(data_dir: Path, existing: Collection[str]) -> str:
    """Describes the first event with a type of Sixfold and an unknown schema; empty if none. Raises BusError.

    It is for a log whose last version is not known. `existing` has the names of all topics.
    """
    if not existing:  # the first start need not import the classes
        return ""
    with contextlib.closing(_read_topics(data_dir, existing, _list_service_classes())) as records:
        for record in records:
            schema_id = _read_schema_id(record)
            is_unknown = schema_id is not None and schema_id not in load_frozen_schemas()
            if is_unknown and _get_type(record) in own_events.list_installed_types():
                return _describe(record, f"has schema {schema_id}, which this version lacks")
    return ""


def find_unreadable(data_dir: Path, existing: Collection[str], newer_schemas: Collection[int]) -> str:
    """Describes the first event of a service or a workflow that needs a newer version; empty if none. Raises BusError.

    `newer_schemas` has the ids that only that version has.
    """
    registry = TypeRegistry([*_list_service_classes(), *_list_workflow_classes(existing)])
    if SchemaAnnounced.__event__.topic in existing:
        _add_announced_schemas(data_dir, registry)

    with contextlib.closing(_read_topics(data_dir, existing, registry.classes.values())) as records:
        for record in records:
            schema_id = _read_schema_id(record)
            if schema_id in newer_schemas:
                if not _is_readable(registry, record):
                    return _describe(record, f"has schema {schema_id}, which this version cannot read")
            elif registry.get_class(_get_type(record)) and (unknown := _describe_unknown(registry, record)):
                return _describe(record, f"cannot be read: found {unknown}")
    return ""


def _read_topics(data_dir: Path, existing: Collection[str], classes: Iterable[type[Event]]) -> Generator[bus.Record]:
    """Yields the records in the topics of `classes`. A user's event may have the same type in another topic."""
    own_topics = own_events.list_topics(classes) - {topics.REPORTS.name}  # reports are replaced within seconds
    for topic in sorted(existing):
        base_topic, _, _ = topic.rpartition(".")  # each volume and database appends its name
        if topic in own_topics or base_topic in own_topics:
            yield from bus.read_stored_records(data_dir, topic)


def _list_service_classes() -> Iterator[type[Event]]:
    """Also yields those of services that are not installed."""
    package = sixfold_events.types
    for module_info in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
        module = importlib.import_module(module_info.name)
        yield from filter(is_event_class, vars(module).values())


def _list_workflow_classes(existing: Collection[str]) -> Iterator[type[Event]]:
    """A user's topic may end with `.inbox` too, so a workflow is recognized by the dead letters of its router."""
    from sixfold.workflows import inbox  # most commands need no workflows

    for topic in existing:
        name = topic.removesuffix(inbox.INBOX_SUFFIX)
        if name != topic and f"{name}{inbox.ROUTER_SUFFIX}.dlq" in existing:
            yield inbox.get_message_class(name)
            yield inbox.get_status_class(name)


def _add_announced_schemas(data_dir: Path, registry: TypeRegistry) -> None:
    """Adds the other versions of the messages of workflows."""
    for record in bus.read_stored_records(data_dir, SchemaAnnounced.__event__.topic):
        with contextlib.suppress(ValueError):  # each application can write to this topic
            announced = registry.decode(record.value, record.headers)
            if isinstance(announced, SchemaAnnounced) and registry.get_class(announced.event_type):
                registry.add_schema(announced.schema_id, json.loads(announced.schema))


def _is_readable(registry: TypeRegistry, record: bus.Record) -> bool:
    try:
        event = registry.decode(record.value, record.headers)
    except ValueError:
        return False
    return event.__event__.topic != _REDO_TOPIC


def _describe_unknown(registry: TypeRegistry, record: bus.Record) -> str:
    try:
        registry.decode(record.value, record.headers)
    except UnknownSchemaError:
        return ""  # a worker gets it from a schema registry
    except ValueError as error:
        return own_events.describe_unknown(registry, record, error)
    return ""


def _describe(record: bus.Record, problem: str) -> str:
    position = f"{record.topic}:{record.partition}:{record.offset}"
    return f"the event {position} ({_get_type(record)}) {problem}"


def _get_type(record: bus.Record) -> str:
    return cloudevents.parse_attributes(record.headers).type


def _read_schema_id(record: bus.Record) -> int | None:
    try:
        identifier = avro.read_schema_id(record.value or b"", record.headers).identifier
    except DecodeError:
        return None
    return identifier if isinstance(identifier, int) else None
