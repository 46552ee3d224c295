"""Resolves unknown schema ids of records, and publishes the schemas of events that a process writes.

It uses the configured registry server, or the bus if there is none (`announcements.py`). The system's own events always
use fingerprints as schema ids, so that its parts can communicate while a registry is unavailable.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import structlog

from sixfold import errors, schema_registry
from sixfold.bus import own_events
from sixfold.bus.base import BusError, BusUnavailableError
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.schema_registry import announcements, topic_format, topic_schemas
from sixfold.schema_registry.settings import Identifier, RegistrySettings, format_subject_name, from_environment
from sixfold.topics import filter_user_types
from sixfold_events import DecodeError, Event
from sixfold_events.classes.event import Format
from sixfold_events.formats import avro, canonical, protobuf_format
from sixfold_events.records import keys
from sixfold_events.records.type_registry import (
    SchemaConflictError,
    SchemaKey,
    UnknownRulesError,
    UnknownSchemaError,
    UnknownSubjectError,
)

if TYPE_CHECKING:
    from sixfold.schema_registry.client import RegisteredSchema, RegistryClient


UNKNOWN_TIMEOUT_S = 3600.0
"""How long after its timestamp a record waits for an unknown schema. Long enough to configure a forgotten registry."""
BACKOFF_S = 0.5
BACKOFF_MAX_S = 10.0
RETRY_DELAY_S = 1.0
"""An unknown id is looked up again after this time, then after as long as it has been unknown."""
RETRY_DELAY_MAX_S = 60.0
LOOKUPS_MAX = 5
"""A record can need the schemas and the subjects of its value and of its key, and the rules of its value."""
MISSING_MAX = 10_000
"""Limits the remembered unknown ids. Each binary value that starts with a zero can have another one."""


class _MissingSchema(NamedTuple):
    """Tracks a schema id that was not found: since when it is missing, why, and when to look it up again."""

    since_s: float
    looked_up_s: float
    reason: str

    @property
    def retry_at_s(self) -> float:
        """Time of the next lookup."""
        return self.looked_up_s + min(max(self.looked_up_s - self.since_s, RETRY_DELAY_S), RETRY_DELAY_MAX_S)


class SchemaResolver:
    """Finds and publishes schemas for one process, with the configured registry or the bus."""

    def __init__(self, process: Process, settings: RegistrySettings) -> None:
        self._process = process
        process.look_up_schema = self._resolve_for_view
        self._settings = settings
        self._lock = SingleFlightLock(schema_registry.RegistryUnavailableError)
        self._missing: dict[SchemaKey, _MissingSchema] = {}
        self._plain_topics: set[str] = set()
        """The topics of JSON classes for which the registry has no schema."""
        self._version_prefixes: dict[tuple[type[Event], str], avro.SchemaIdPrefix] = {}
        self._resolved: set[SchemaKey] = set()
        self._announced = None if process.bus is None else announcements.AnnouncedSchemas(process.bus, process.clock)
        self._client: RegistryClient | None = None
        if settings.urls:
            # It imports httpx, which a process without a registry does not need.
            from sixfold.schema_registry.client import RegistryClient

            self._client = RegistryClient(settings, data_dir=process.data_dir, clock=process.clock)
            process.registry.checked_rules = set()

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()
        if self._announced is not None:
            await self._announced.close()

    async def resolve(self, unknown: UnknownSchemaError, time_ms: int | None = None) -> None:
        """Looks up the schema of a record with the timestamp `time_ms`, which can then be decoded.

        Raises SchemaUnavailableError if the schema is unknown so far, and RegistryUnavailableError if the registry does
        not respond; both are temporary. Raises UnusableSchemaError, and DecodeError if the record waits no longer.
        """
        try:
            if isinstance(unknown, UnknownSubjectError):
                await self._resolve_subject(unknown)
            elif isinstance(unknown, UnknownRulesError):
                await self._resolve_rules(unknown)
            elif unknown.is_protobuf:
                await self._resolve_protobuf(unknown)
            else:
                await self._resolve_avro(unknown, time_ms)
        except schema_registry.UnusableSchemaError:
            raise
        except (schema_registry.RegistryError, BusError) as error:  # the record is not at fault
            raise schema_registry.RegistryUnavailableError(f"{unknown}; cannot look it up: {error}") from error

    async def _resolve_avro(self, unknown: UnknownSchemaError, time_ms: int | None) -> None:
        key = (unknown.subject, unknown.identifier)
        async with self._lock:
            if key in self._resolved:
                return
            now_s = self._process.clock.monotonic()
            missing = self._missing.get(key)
            since_s = now_s if missing is None else missing.since_s
            wait_s = self._compute_wait_s(unknown, now_s - since_s, time_ms)
            # Only a recent lookup may end a record's wait.
            if missing is None or now_s >= (missing.retry_at_s if wait_s > 0 else missing.looked_up_s + RETRY_DELAY_S):
                reason = await self._look_up(unknown)
                if reason is None:
                    self._missing.pop(key, None)
                    self._resolved.add(key)
                    return
                if missing is None and len(self._missing) >= MISSING_MAX:
                    del self._missing[next(iter(self._missing))]
                missing = self._missing[key] = _MissingSchema(since_s, now_s, reason)
        cause = f"unknown schema id {unknown.identifier}" if self._client is not None else str(unknown)
        if wait_s <= 0:
            raise DecodeError(f"{cause}{missing.reason}")
        delay_s = min(wait_s, missing.retry_at_s - now_s)
        raise schema_registry.SchemaUnavailableError(f"{cause}{missing.reason}", delay_s=delay_s)

    def _compute_wait_s(self, unknown: UnknownSchemaError, missing_s: float, time_ms: int | None) -> float:
        """Returns how much longer a record waits for an id that has been missing for `missing_s`.

        The wait starts at its timestamp. So the waits of many records end together, and no restart repeats them.
        """
        if unknown.expects_json and self._client is None:  # Sixfold announces a schema before it uses it
            return 0.0
        age_s = 0.0 if time_ms is None else abs(clocks.now_ms(self._process.clock) - time_ms) / 1000
        return UNKNOWN_TIMEOUT_S - max(missing_s, age_s)

    async def _resolve_rules(self, unknown: UnknownRulesError) -> None:
        async with self._lock:
            if self._client is not None:
                with contextlib.suppress(schema_registry.NotRegisteredError):
                    await self._client.check_readable(unknown.identifier, unknown.subject)
            assert self._process.registry.checked_rules is not None
            self._process.registry.checked_rules.add((unknown.subject, unknown.identifier))

    async def _resolve_protobuf(self, unknown: UnknownSchemaError) -> None:
        """A message can be read without its schema, so its record does not wait for an id that is not registered."""
        schema = ""
        key = (unknown.subject, unknown.identifier)
        async with self._lock:
            if self._client is not None and key not in self._process.registry.protobuf_names:
                with contextlib.suppress(schema_registry.NotRegisteredError):
                    schema = str(await self._client.get_schema(unknown.identifier, "PROTOBUF", unknown.subject))
            self._process.registry.protobuf_names.setdefault(key, protobuf_format.index_messages(schema))

    async def _resolve_subject(self, unknown: UnknownSubjectError) -> None:
        """Without a registry, a subject of keys exists if Sixfold has announced the schema of the record's key."""
        schemas = []
        kind = "PROTOBUF" if unknown.is_protobuf else "AVRO"
        if self._client is not None:
            with contextlib.suppress(schema_registry.NotRegisteredError):
                numbers = await self._client.versions(unknown.subject)
                schemas = [(await self._client.version(unknown.subject, number, kind)).schema for number in numbers]
        elif self._announced is not None and unknown.subject.endswith("-key"):
            schemas = list(filter(None, [await self._announced.find(unknown.identifier)]))
        names: Iterable[str] = map(avro.get_record_name, schemas)
        if unknown.is_protobuf:
            files = map(protobuf_format.index_messages, schemas)
            names = [name for file in files for position, name in file.items() if position[0] == 2]  # not nested
        self._process.registry.set_record_names(unknown.subject, names)

    async def _resolve_for_view(self, topic: str, unknown: UnknownSchemaError) -> None:
        """As `resolve`. Sixfold announces no schemas of its own types, so their views do not wait for one."""
        classes = self._process.registry.list_topic_classes(topic)
        if not isinstance(unknown, UnknownRulesError) and (not classes or own_events.list_topics(classes)):
            raise unknown
        await self.resolve(unknown)

    async def _look_up(self, unknown: UnknownSchemaError) -> str | None:
        """Looks for a record's unknown schema, first in the schema registry and then on the bus, and adds it.

        Returns None if it was found, and else a text with their answers. Raises an error if one of them gives none.
        """
        reason = ""
        failure = None
        if self._client is not None:
            try:
                schema = await self._client.get_schema(unknown.identifier, "AVRO", unknown.subject)
            except schema_registry.UnusableSchemaError as error:
                self._process.registry.schema_errors[unknown.subject, unknown.identifier] = str(error)
                raise
            except schema_registry.NotRegisteredError as error:
                reason = f"; the schema registry says: {error}"
            except schema_registry.RegistryError as error:  # such as the page of a proxy during an outage
                failure = error
            else:
                self._add_schema(unknown.identifier, schema, unknown.subject)
                return None
        try:
            if self._announced is not None and (schema := await self._announced.find(unknown.identifier)) is not None:
                self._add_schema(unknown.identifier, schema, None)
                return None
        except BusUnavailableError:
            raise
        except BusError as error:
            reason += f"; cannot read the announced schemas: {error}"
        if failure is not None:
            raise failure
        return reason

    def _add_schema(self, identifier: avro.Identifier, schema: avro.Schema, subject: str | None) -> None:
        try:
            self._process.registry.add_schema(identifier, schema, subject)
        except SchemaConflictError as error:
            raise schema_registry.UnusableSchemaError(str(error)) from error

    async def decode_with_lookup[T](self, decode: Callable[[], T], time_ms: int | None = None) -> T:
        """Calls `decode` and returns its result. Raises the errors of `decode` and of fetching a schema.

        If `decode` raises UnknownSchemaError, fetches the missing schema and calls `decode` again.
        """
        for _ in range(LOOKUPS_MAX):
            try:
                return decode()
            except UnknownSchemaError as unknown:
                await self.resolve(unknown, time_ms)
        return decode()

    async def register(self, classes: Iterable[type[Event]]) -> None:
        """Makes the schemas of `classes` known to readers. Call it before events of these types are written.

        With a schema registry, registers the schemas there, and waits until the registry responds or the process stops.
        Without a registry, announces the schemas on the bus. Sixfold's own event types are skipped.

        Raises IncompatibleError if the registry rejects a schema. Raises NotRegisteredError if a schema is missing that
        this process may not register: a Protobuf or JSON schema, or any schema while automatic registration is
        disabled.
        """
        classes = list(classes)
        if self._client is None:
            await self._announce(filter_user_types(classes))
            return
        for cls in _filter_checked_types(classes):
            await self._register_with_retry(cls)

    async def get_schema_prefix(self, cls: type[Event]) -> avro.SchemaIdPrefix | None:
        """Makes the schema of `cls` known to consumers, and returns the prefix with the schema id for its records.

        Returns None if the records use the schema's fingerprint as the id. Raises the same errors as the method
        `register`, and RegistryUnavailableError if the registry does not respond.
        """
        if self._client is None:
            await self._announce(filter_user_types([cls]))
        elif self._process.registry.get_schema_prefix(cls) is None and _filter_checked_types([cls]):
            await self._register(cls)
        return self._process.registry.get_schema_prefix(cls)

    async def refresh_foreign(self, cls: type[Event]) -> None:
        """Looks the newest Protobuf or JSON schema of `cls` up again. Does nothing for other formats."""
        if self._client is not None and cls.__event__.format in _FOREIGN:
            await self._register(cls)

    async def register_version(self, cls: type[Event], schema_text: str) -> avro.SchemaIdPrefix:
        """As `get_schema_prefix`, for the Avro schema of an older or newer version of `cls`."""
        if cached_prefix := self._version_prefixes.get((cls, schema_text)):
            return cached_prefix
        schema = json.loads(schema_text)
        class_prefix = await self.get_schema_prefix(cls)
        if self._client is not None:
            subject = format_subject_name(self._settings.subjects, cls.__event__.topic, schema)
            prefix = self._build_prefix(await self._register_once(cls, subject, schema))
        else:
            process = self._process
            await announcements.announce_schema(process.require_bus(), cls.__event__.type, schema, process.clock)
            prefix = avro.build_id_prefix(avro.fingerprint(schema))
            if self._settings.identifier is Identifier.HEADER:
                prefix = avro.build_guid_prefix(canonical.compute_guid(canonical.to_text(schema)))
        prefix = prefix._replace(key=class_prefix.key if class_prefix else None)
        self._version_prefixes[cls, schema_text] = prefix
        return prefix

    async def _announce(self, classes: Sequence[type[Event]]) -> None:
        if self._process.bus is not None:
            await announcements.announce(self._process.bus, classes, self._process.clock)
        if self._settings.identifier is Identifier.HEADER:
            for cls in classes:
                guid = canonical.compute_guid(canonical.to_text(avro.codec(cls).schema))
                self._process.registry.set_schema_prefix(cls, avro.build_guid_prefix(guid))

    async def _register(self, cls: type[Event]) -> None:
        assert self._client is not None
        declaration = cls.__event__
        if declaration.format == "avro":
            self._process.registry.set_schema_prefix(cls, await self._register_avro(self._client, cls))
        elif declaration.format in _FOREIGN:
            self._process.registry.set_schema_prefix(cls, await self._look_up_foreign(cls))
        elif declaration.topic not in self._plain_topics:
            await topic_schemas.check_has_none(self._client, cls)
            self._plain_topics.add(declaration.topic)

    async def _look_up_foreign(self, cls: type[Event]) -> avro.SchemaIdPrefix:
        message = protobuf_format.codec(cls) if cls.__event__.format == "protobuf" else None
        name = f"{avro.get_namespace(cls)}.{cls.__name__}" if message is None else message.name
        schema = {"type": "record", "name": name}  # only the name is needed, and Avro may have no type for a field
        subject = format_subject_name(self._settings.subjects, cls.__event__.topic, schema)
        registered = await self._register_once(cls, subject, schema)
        if message is None:
            return self._build_prefix(registered)
        assert self._client is not None
        text = await self._client.get_schema(registered.id, "PROTOBUF", subject)
        names = protobuf_format.index_messages(str(text))  # its order can differ from that of the local file
        position = next((position for position in names if names[position] == name), None)
        if position is None:
            raise schema_registry.IncompatibleError(
                f"cannot write {cls.__name__}: expected the message {name} in version {registered.version} of {subject}, "
                f"found {', '.join(dict.fromkeys(names.values())) or 'none'}; register its .proto file there"
            )
        return protobuf_format.add_message_index(self._build_prefix(registered), position)

    async def _register_avro(self, client: RegistryClient, cls: type[Event]) -> avro.SchemaIdPrefix:
        topic = cls.__event__.topic
        registry = self._process.registry
        foreign = await topic_schemas.fetch_value_schema(client, cls, registry.list_topic_classes(topic))
        if foreign is None:
            if self._process.bus is not None:
                await topic_format.check(self._process.bus, cls)
            schema = avro.build_schema(cls)
            registered = await self._register_once(
                cls, format_subject_name(self._settings.subjects, topic, schema), schema
            )
            registry.add_schema(registered.id, schema, f"{topic}-value")
            schema_prefix = self._build_prefix(registered)
        else:
            schema_prefix = topic_schemas.build_prefix(foreign.id, foreign.schema)
        if foreign is None and not cls.__event__.has_record_key:
            return schema_prefix

        if key := await topic_schemas.fetch_key_schema(client, cls):
            return schema_prefix._replace(key=topic_schemas.build_prefix(key.id, key.schema))
        if not cls.__event__.has_record_key:
            return schema_prefix
        key_schema = keys.codec(cls).schema
        if not self._settings.auto_register:
            raise schema_registry.NotRegisteredError(
                f"the key of {cls.__name__} is not registered, and automatic registration is disabled; register this "
                f"schema as {topic}-key: {canonical.to_text(key_schema)}"
            )
        registered = await self._register_once(cls, f"{topic}-key", key_schema)
        return schema_prefix._replace(key=topic_schemas.build_prefix(registered.id, key_schema))

    async def _register_with_retry(self, cls: type[Event]) -> None:
        backoff = Backoff(BACKOFF_S, BACKOFF_MAX_S)
        while not self._process.stopping.is_set():
            try:
                return await self._register(cls)
            except schema_registry.RegistryUnavailableError as error:
                structlog.get_logger().warning(
                    "schema registry unavailable; will be retried",
                    action="registry.waiting",
                    topic=cls.__event__.topic,
                    reason=str(error),
                )
            await self._process.unless_stopped(self._process.clock.sleep(backoff.next_delay_s()))
        return None

    async def _register_once(self, cls: type[Event], subject: str, schema: avro.Schema) -> RegisteredSchema:
        assert self._client is not None
        registered = await self._find_or_register(cls, subject, schema)
        await self._client.check_writable(registered.id, subject)  # a new version inherits rules
        return registered

    async def _find_or_register(self, cls: type[Event], subject: str, schema: avro.Schema) -> RegisteredSchema:
        assert self._client is not None
        if (kind := _FOREIGN.get(cls.__event__.format)) is not None:
            try:
                return await self._client.get_latest(subject, kind)
            except schema_registry.NotRegisteredError as error:
                file = ".proto file" if kind == "PROTOBUF" else "JSON Schema"
                raise schema_registry.NotRegisteredError(
                    f"{cls.__event__.type} has schemas of type {kind}, and the schema registry has no subject {subject}; "
                    f"register the {file} there, or choose the subject with SIXFOLD_REGISTRY_SUBJECTS",
                    status=error.status,
                    code=error.code,
                ) from error
        if self._settings.auto_register:
            try:
                return await self._client.register(subject, schema)
            except schema_registry.IncompatibleError as error:
                raise schema_registry.IncompatibleError(
                    f"cannot write {cls.__event__.type}: {error}. Revert the change, or see the differences "
                    f"with `sixfold schemas diff registry:{subject} {cls.__event__.type}`",
                    status=error.status,
                    code=error.code,
                ) from error
        try:
            return await self._client.lookup(subject, schema)
        except schema_registry.NotRegisteredError as error:
            raise schema_registry.NotRegisteredError(
                f"{cls.__event__.type} is not registered as {subject}, and automatic registration is "
                "disabled; run `sixfold schemas register --apply`, or set SIXFOLD_REGISTRY_AUTO_REGISTER=true",
                status=error.status,
                code=error.code,
            ) from error

    def _build_prefix(self, registered: RegisteredSchema) -> avro.SchemaIdPrefix:
        if self._settings.identifier is Identifier.PREFIX:
            return avro.build_id_prefix(registered.id)
        if registered.guid is None:
            raise errors.UsageError(
                "the schema registry has no GUIDs (Confluent's has them since 8.0); set "
                "SIXFOLD_REGISTRY_IDENTIFIER=prefix"
            )
        return avro.build_guid_prefix(registered.guid)


_FOREIGN: dict[Format, str] = {"protobuf": "PROTOBUF", "json-schema": "JSON"}
"""Formats whose schemas others register, with their type in the registry."""


def _filter_checked_types(classes: Iterable[type[Event]]) -> list[type[Event]]:
    """Returns the event classes in `classes` that are not Sixfold's own, each once."""
    return [cls for cls in dict.fromkeys(classes) if cls.__event__.format != "avro" or filter_user_types([cls])]


async def decode_with_lookup[T](process: Process, decode: Callable[[], T], time_ms: int | None = None) -> T:
    """Calls `decode` and returns its result. If it raises UnknownSchemaError, fetches the schema and calls it again.

    `time_ms` is the timestamp of the record, from which the wait for a missing schema counts.
    """
    try:
        return decode()
    except UnknownSchemaError:
        return await (await process.resources.get(open_schemas)).decode_with_lookup(decode, time_ms)


async def get_schema_prefix(process: Process, cls: type[Event]) -> avro.SchemaIdPrefix | None:
    """Publishes the schema of the event class `cls`. Returns the prefix with the schema id that starts each record.

    Returns None if records use the schema's fingerprint as the schema id.
    """
    return await (await process.resources.get(open_schemas)).get_schema_prefix(cls)


def open_schemas(process: Process) -> SchemaResolver:
    """Creates the process's `SchemaResolver`, with the settings in the variables `SIXFOLD_REGISTRY_…`.

    Pass this function to `process.resources.get`.
    """
    return SchemaResolver(process, from_environment(os.environ))
