"""Compares the event types of new code with those of live versions, the bus, the registry and the frozen files."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, NamedTuple

from sixfold import topics
from sixfold.bus import reader
from sixfold.bus.base import EARLIEST, Bus
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import ambiguous_type_error
from sixfold.process import Process
from sixfold.released import StoredType
from sixfold.schema_registry import IncompatibleError, registration, topic_schemas
from sixfold.schema_registry.client import RegistryClient
from sixfold.schema_registry.settings import RegistrySettings, format_subject_name, from_environment
from sixfold_events import DecodeError, Event, EventDefinitionError
from sixfold_events.formats import avro, compatibility, field_rules
from sixfold_events.records import plain
from sixfold_events.records.type_registry import TypeRegistry, list_frozen_directories
from sixfold_events.types.system import SchemaAnnounced
from sixfold_functions.serverless import stored_types
from sixfold_functions.serverless.sandboxed.checks.positions import add_position, locate
from sixfold_functions.serverless.sandboxed.checks.protocol import EventSchema, Request

_ADVICE = "give new fields a default and keep the old ones, or give the class another type="


class Usage(NamedTuple):
    """An event class of the new code."""

    cls: type[Event]
    event: EventSchema
    readers: tuple[AnyFunction, ...]
    """The functions that read its topic."""


class _Peer(NamedTuple):
    """Another schema of an event type, and whose it is."""

    name: str
    event: EventSchema


def list_usages(functions: Sequence[AnyFunction]) -> list[Usage]:
    """Returns the user's event classes, except those with a field for which Avro has no type."""
    written = [cls for function in functions for cls in function.written_classes]
    read = [cls for function in functions for cls in (*function.on, *function.reads) if not plain.is_plain(cls)]
    usages = []
    for cls in dict.fromkeys((*read, *written)):
        if cls.__module__.partition(".")[0] == "sixfold_events":
            continue
        with contextlib.suppress(EventDefinitionError):
            schema = avro.build_schema(cls)
            event = EventSchema(
                type=cls.__event__.type,
                schema=schema,
                is_read=cls in read,
                is_written=cls in written,
                rules=field_rules.describe(cls),
            )
            readers = tuple(function for function in functions if cls in (*function.on, *function.reads))
            usages.append(Usage(cls, event, readers))
    return usages


def describe_types(functions: Sequence[AnyFunction], client_events: Sequence[type[Event]]) -> tuple[StoredType, ...]:
    """Returns `Manifest.stored_types`."""
    classes = dict.fromkeys([*(cls for function in functions for cls in function.event_classes), *client_events])
    return tuple(stored_types.describe(cls) for cls in classes if cls.__module__.partition(".")[0] != "sixfold_events")


def find_ambiguous_types(usages: Sequence[Usage]) -> list[str]:
    """Returns a problem for each type whose topics have different fields. Manifests and announcements have no topics."""
    problems = []
    for first, second in itertools.combinations(usages, 2):
        declared = first.cls.__event__
        other = second.cls.__event__
        shares_name = (declared.type, declared.version) == (other.type, other.version) and declared.topic != other.topic
        if shares_name and first.event.schema["fields"] != second.event.schema["fields"]:
            error = ambiguous_type_error(declared.type, [declared.topic, other.topic])
            problems.append(add_position(str(error), locate(second.cls)))
    return problems


async def find_problems(process: Process, usages: Sequence[Usage], request: Request) -> list[str]:
    """Returns why the new code could not read existing events, or others could not read its events."""
    if ambiguous := find_ambiguous_types(usages):
        return ambiguous
    released = [_Peer("the live version", event) for event in request.live.events]
    released += [_Peer(f"the application {name}", event) for name, other in request.others for event in other.events]
    settings = from_environment(os.environ)
    announced = await _read_announced(process.require_bus())
    problems = []
    for usage in usages:
        peers = [peer for peer in released if peer.event.type == usage.event.type]
        reasons = [*_compare_frozen(usage.cls), *(reason for peer in peers for reason in _compare(usage, peer))]
        if not reasons and settings.urls:
            reasons = await _compare_registered(process, settings, usage)
        if not reasons and (usage.event.is_written or not usage.cls.__event__.rows):
            history = [event for event in announced if event.event_type == usage.event.type]
            reasons = [reason async for reason in _compare_announced(process.require_bus(), usage, history)]
        problems += [add_position(f"{usage.event.type}: {reason}", locate(usage.cls)) for reason in reasons]
    return problems


def _compare(usage: Usage, peer: _Peer) -> Iterator[str]:
    new = usage.event
    as_json = usage.cls.__event__.format != "avro"
    for is_needed, reading, writing, text in (
        (new.is_read and peer.event.is_written, new, peer.event, f"the new code cannot read the events of {peer.name}"),
        (new.is_written and peer.event.is_read, peer.event, new, f"{peer.name} cannot read the new events"),
    ):
        if is_needed and (
            reasons := compatibility.explain_incompatibilities(reading.schema, writing.schema, as_json=as_json)
        ):
            yield f"{text}: {', and '.join(reasons)}; {_ADVICE}"
        elif is_needed and (reasons := field_rules.explain_incompatibilities(reading.rules, writing.rules)):
            yield f"{text}: {', and '.join(reasons)}"


def _compare_frozen(cls: type[Event]) -> Iterator[str]:
    """Yields the problems that `sixfold schemas check` finds, if the project freezes this type."""
    for directory in list_frozen_directories(cls):
        if (directory / cls.__event__.type).is_dir():
            problems = compatibility.check(directory, [cls])
            yield from (problem.message for problem in problems if problem.event_type == cls.__event__.type)


def _build_peer(name: str, usage: Usage, schema: Any, *, is_read: bool = False) -> _Peer:
    return _Peer(name, EventSchema(type=usage.event.type, schema=schema, is_read=is_read, is_written=True))


async def _read_announced(bus: Bus) -> list[SchemaAnnounced]:
    announced: list[Any] = []
    if await bus.topics([topics.SCHEMAS.name]):
        await reader.read_once(bus, TypeRegistry([SchemaAnnounced]), topics.SCHEMAS.name, announced.append)
    # Each process announces its schemas again, and the last time counts.
    last_indexes = {(event.event_type, event.guid): index for index, event in enumerate(announced)}
    return [announced[index] for index in sorted(last_indexes.values())]


async def _compare_announced(bus: Bus, usage: Usage, history: Sequence[SchemaAnnounced]) -> AsyncIterator[str]:
    """Compares with the schemas that publishers have announced, oldest first.

    The latest is taken to be in use. An earlier one counts only while the new code has
    unread events of it. Otherwise one experiment on a developer's machine would reject all later releases.
    """
    for announcement in history:
        schema = json.loads(announcement.schema)
        is_latest = announcement is history[-1]
        # Consumers that are not released are unknown. They have worked with the latest schema.
        is_read = is_latest and usage.cls.__event__.compatibility == "FULL"
        name = "a program with the latest schema on the bus" if is_latest else "an earlier schema"
        for reason in _compare(usage, _build_peer(name, usage, schema, is_read=is_read)):
            if is_latest:
                yield reason
            elif position := await _find_unread(bus, usage, announcement):
                yield f"the event {position} is still to be handled, and {reason}"


async def _find_unread(bus: Bus, usage: Usage, announcement: SchemaAnnounced) -> str:
    """Returns the position of a record with the announced schema that a reader has yet to read; empty if none has."""
    topic = usage.cls.__event__.topic
    if not await bus.topics([topic]):
        return ""
    ranges = {partition: await bus.offsets(partition) for partition in await reader.list_partitions(bus, topic)}
    starts = {partition: offsets.end for partition, offsets in ranges.items()}
    for function in usage.readers:
        if usage.cls not in function.reads and topic not in function.topics:
            continue  # its NAME.key-by reads the topic
        committed = {} if usage.cls in function.reads else await bus.committed(function.name)
        for partition, offsets in ranges.items():
            first = offsets.start if function.start == EARLIEST or usage.cls in function.reads else offsets.end
            starts[partition] = min(starts[partition], max(offsets.start, committed.get(partition, first)))
    ends = {partition: offsets.end for partition, offsets in ranges.items()}
    async with contextlib.aclosing(reader.read_records(bus, starts, ends)) as records:
        async for record in records:
            with contextlib.suppress(DecodeError):
                identifier = str(avro.read_schema_id(record.value or b"", record.headers).identifier)
                if identifier in (announcement.guid, str(announcement.schema_id)):
                    return f"{topic}:{record.partition}:{record.offset}"
    return ""


async def _compare_registered(process: Process, settings: RegistrySettings, usage: Usage) -> list[str]:
    """Returns why the registry would reject the schema, or the new code cannot read the subject's latest version."""
    declared = usage.cls.__event__
    schema = usage.event.schema
    if declared.format != "avro" or (declared.rows and not usage.event.is_written):  # its schema may be an envelope
        return []
    subject = format_subject_name(settings.subjects, declared.topic, schema)
    topic_classes = process.registry.list_topic_classes(declared.topic)
    async with RegistryClient(settings, data_dir=process.data_dir, clock=process.clock) as client:
        try:
            if usage.event.is_written and await topic_schemas.fetch_value_schema(client, usage.cls, topic_classes):
                return []
        except IncompatibleError as error:
            return [str(error)]
        subjects = await registration.fetch_subjects(client, [subject])
    reasons = []
    if usage.event.is_written:
        frozen = registration.FrozenSchema(declared.type, declared.version, declared.topic, schema)
        [step] = registration.plan([frozen], settings.subjects, subjects)
        reasons = [f"the schema registry would reject it as {subject}: {reason}" for reason in step.reasons]
        if step.action == "register" and not settings.auto_register:
            reasons.append(f"it is not registered as {subject}; run `sixfold schemas register --apply`")
    for version in subjects[subject].versions[-1:]:
        reasons += _compare(usage, _build_peer(f"version {version.version} of {subject}", usage, version.schema))
    return reasons
