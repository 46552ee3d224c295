"""Turns the rows of an outbox into records, and publishes each of them once."""

from __future__ import annotations

import collections
import contextlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from sixfold import encryption, errors, publisher
from sixfold.bus import reader
from sixfold.bus.base import BusRejectedError, PartialWriteError, RecordTooLargeError, Start, UnknownTopicError
from sixfold.declaration.functions import AnyFunction
from sixfold.process import Process
from sixfold.schema_registry import RegistryError
from sixfold.schema_registry.resolver import open_schemas
from sixfold.sql import stored_events
from sixfold.sql.outbox_table import Row
from sixfold.sql.stored_events import StoredEvent
from sixfold.telemetry import logs
from sixfold_events import Event, Tombstone
from sixfold_events.classes.event import get_encrypted_fields
from sixfold_events.errors import DecodeError
from sixfold_events.formats import avro
from sixfold_events.records import cloudevents, keys

CLOCK_SKEW_MS = 10_000
"""How much the clocks of two relays may differ."""
_ERROR_CHARS_MAX = 1000
_UNAUTHORIZED = re.compile("not authorized|topic_?authorization", re.IGNORECASE)
_REJECTIONS = (BusRejectedError, PartialWriteError, RecordTooLargeError, UnknownTopicError)


class EncodedEvent(NamedTuple):
    """All parts of a row's record but its id and its time."""

    content: cloudevents.Payload | Tombstone
    schema_prefix: avro.SchemaIdPrefix | None
    traceparent: str
    tracestate: str

    @property
    def topic(self) -> str:
        return self.content.__event__.topic


class Failures:
    """The rows of a batch that cannot be published. Add them in the order of their ids."""

    def __init__(self) -> None:
        self.reasons: dict[Row, str] = {}
        self._key_hashes: set[str] = set()
        self._descriptions: dict[str, str] = {}

    def add(self, row: Row, error: Exception) -> None:
        if str(error) not in self._descriptions:
            self._descriptions[str(error)] = describe_error(error)
        self.reasons[row] = self._descriptions[str(error)]
        self._key_hashes.add(row.key_hash)

    def has_key_of(self, row: Row) -> bool:
        return row.key_hash in self._key_hashes


class Delivery:
    """The result of an attempt to publish a batch."""

    def __init__(self) -> None:
        self.published: set[Row] = set()
        self.failures = Failures()
        self.uncertain: dict[Row, Exception] = {}
        """Rows that may be in a topic which the relay may not read."""


class RowPublisher:
    """Publishes for the function `relay`. Its methods raise BusError, and the errors of a schema registry."""

    def __init__(self, relay: AnyFunction, process: Process) -> None:
        self._classes = relay.emits
        self._newest_versions: dict[type[Event], int] = {}
        self._process = process
        self._source = f"/outboxes/{relay.name}"

    async def encode(self, rows: Iterable[Row]) -> tuple[dict[Row, EncodedEvent], Failures]:
        """Leaves out the rows behind a failure of their key."""
        events = {}
        rejected_schemas: set[str] = set()
        failures = Failures()
        for row in rows:
            if not failures.has_key_of(row):
                try:
                    events[row] = await self._encode(
                        msgspec.json.decode(row.payload, type=StoredEvent), rejected_schemas
                    )
                except RegistryError:  # an unusable schema is no fault of the row
                    raise
                except (DecodeError, msgspec.DecodeError, encryption.KeyRejectedError) as error:
                    failures.add(row, error)
        return events, failures

    async def publish(self, events: Mapping[Row, EncodedEvent], claimed_ms: int) -> Delivery:
        """Sends the rows that their topics do not have yet."""
        delivery = Delivery()
        attempted = {row: event for row, event in events.items() if row.attempted_at_ms is not None}
        await self._search(attempted, claimed_ms, delivery)
        if not delivery.uncertain:
            try:
                for batch in _split({row: event for row, event in events.items() if row not in delivery.published}):
                    await self._send(batch)
                    delivery.published.update(batch)
            except _REJECTIONS:  # which of them is rejected, and which are stored, is unknown
                await self._search(batch, claimed_ms, delivery)
        await self._send_each(events, delivery)
        return delivery

    async def _send_each(self, events: Mapping[Row, EncodedEvent], delivery: Delivery) -> None:
        """Sends the remaining rows one by one."""
        topic_errors = {events[row].topic: error for row, error in delivery.uncertain.items()}
        for row, event in events.items():
            if row in delivery.published or delivery.failures.has_key_of(row):
                continue
            if event.topic in topic_errors:
                delivery.failures.add(row, topic_errors[event.topic])
                continue
            try:
                await self._send({row: event})
                delivery.published.add(row)
            except _REJECTIONS as error:
                delivery.failures.add(row, error)
                if isinstance(error, UnknownTopicError) or _UNAUTHORIZED.search(str(error)):
                    topic_errors[event.topic] = error

    async def _encode(self, stored: StoredEvent, rejected_schemas: set[str]) -> EncodedEvent:
        cls = stored_events.find_class(stored, self._classes)
        schemas = await self._process.resources.get(open_schemas)
        if stored.version > self._newest_versions.get(cls, cls.__event__.version):
            await schemas.refresh_foreign(cls)
            self._newest_versions[cls] = stored.version
        prefix = await schemas.get_schema_prefix(cls)
        if payload := stored_events.to_payload(stored, cls, prefix):
            return EncodedEvent(payload, prefix, stored.traceparent, stored.tracestate)

        schema = stored_events.get_schema_text(stored, cls, prefix)
        if schema and schema not in rejected_schemas:
            try:
                own_prefix = await schemas.register_version(cls, schema)
                if payload := stored_events.to_payload(stored, cls, own_prefix, is_own_prefix=True):
                    return EncodedEvent(payload, own_prefix, stored.traceparent, stored.tracestate)
            except RegistryError:  # the class may still hold all its values
                rejected_schemas.add(schema)

        with _running_validators():
            event = stored_events.load(stored, [cls])
            if isinstance(event, Tombstone):
                keys.encode_key(event, prefix)
                return EncodedEvent(event, prefix, stored.traceparent, stored.tracestate)
        if get_encrypted_fields(cls):
            encryptor = await self._process.resources.get(encryption.open_encryptor)
            event = await encryptor.encrypt(event)
        with _running_validators():
            return EncodedEvent(
                cloudevents.get_encoder(cls).encode(event, prefix), prefix, stored.traceparent, stored.tracestate
            )

    async def _send(self, events: Mapping[Row, EncodedEvent]) -> None:
        process = self._process
        records = [
            publisher.create_record(
                event.content,
                source=self._source,
                clock=process.clock,
                event_id=row.event_id,
                schema_prefix=event.schema_prefix,
                traceparent=event.traceparent,
                tracestate=event.tracestate,
            )
            for row, event in events.items()
        ]
        sender = publisher.Publisher(process.require_bus(), source=self._source, spans=process.tracing)
        await sender.publish_records(*records)

    async def _search(self, events: Mapping[Row, EncodedEvent], claimed_ms: int, delivery: Delivery) -> None:
        """Adds the rows that their topics have to `delivery`."""
        for topic in sorted({event.topic for event in events.values()}):
            rows = [row for row, event in events.items() if event.topic == topic]
            try:
                delivery.published |= await self._find_published(topic, rows, claimed_ms)
            except BusRejectedError as error:
                delivery.uncertain |= dict.fromkeys(rows, error)

    async def _find_published(self, topic: str, rows: Sequence[Row], claimed_ms: int) -> set[Row]:
        """Compares only the ids, because a relay with another name has another source."""
        bus = self._process.require_bus()
        if not await bus.count_partitions([topic]):
            return set()
        rows_by_id = {row.event_id.encode(): row for row in rows}
        since_ms = min(row.attempted_at_ms or claimed_ms for row in rows) - CLOCK_SKEW_MS
        partitions = await reader.list_partitions(bus, topic)
        # Also records behind another producer's open transaction.
        ends = {partition: offsets.end for partition, offsets in (await bus.written_offsets(partitions)).items()}
        published = set()
        async with bus.assign(partitions, start=Start("timestamp", max(0, since_ms))) as consumer:
            async for records in reader.read_to_end(consumer, ends):
                ids = {dict(record.headers).get("ce_id") for record in records}
                published |= {rows_by_id[event_id] for event_id in rows_by_id.keys() & ids}
        return published


def describe_error(error: Exception) -> str:
    """Returns one line without secrets. SQLAlchemy adds the statement with its values in further lines."""
    line = errors.get_message(error).partition("\n")[0]
    text = logs.hide_secrets(f"{type(error).__name__}: {line}", os.environ)[:_ERROR_CHARS_MAX]
    return text.encode("unicode_escape").decode()


@contextlib.contextmanager
def _running_validators() -> Iterator[None]:
    """Makes any error of the user's class fail only its row."""
    try:
        yield
    except DecodeError:
        raise
    except Exception as error:
        raise DecodeError(f"its class has raised {type(error).__name__}: {error}") from error


def _split(events: Mapping[Row, EncodedEvent]) -> Sequence[dict[Row, EncodedEvent]]:
    """Returns the fewest batches in which each key has one topic. A batch keeps its order only within a partition."""
    batches: dict[int, dict[Row, EncodedEvent]] = collections.defaultdict(dict)
    topics: dict[str, str] = {}
    topic_changes = collections.Counter[str]()
    for row, event in events.items():
        if topics.get(row.key_hash, event.topic) != event.topic:
            topic_changes[row.key_hash] += 1
        topics[row.key_hash] = event.topic
        batches[topic_changes[row.key_hash]][row] = event
    return list(batches.values())
