"""Publishes events: encodes them as records with CloudEvents headers and checks their size."""

from __future__ import annotations

import datetime
import os
import re
import reprlib
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from sixfold import errors
from sixfold.bus import binding
from sixfold.bus import origin as origins
from sixfold.bus.base import Bus, NewRecord, Position, Record, TopicSpec
from sixfold.bus.partitioner import NULL_KEY_PARTITION
from sixfold.machine import clock as clocks
from sixfold.schema_registry import announcements
from sixfold.telemetry import tracing
from sixfold_events import Event, Tombstone
from sixfold_events.classes import unset_fields
from sixfold_events.classes.event import EVENT_CLASS_HINT, NULL_KEY_NAME, EventDefinitionError, format_key, is_event
from sixfold_events.errors import EventDataError
from sixfold_events.formats import avro, embedded_schema
from sixfold_events.records import cloudevents, plain, plain_encoding

if TYPE_CHECKING:
    from sixfold import encryption
    from sixfold.schema_registry.resolver import SchemaResolver


Headers = Mapping[str, Any] | Iterable[tuple[str, Any]]
"""Record headers that a user adds to an event, for example a tenant or a priority. A value is text, bytes, an
integer or None."""
RecordKey = bytes | msgspec.UnsetType | None
"""The key that a call gives a record, in place of that of its class. None is a record without a key."""
_EVENT_ID = re.compile(r"[ -~]{1,200}")
_RESERVED = (
    "content-type",
    "traceparent",
    "tracestate",
    avro.HEADER,
    origins.HEADER,
    origins.TIME_HEADER,
    binding.HEADER,
    binding.TYPE_HINT_HEADER,
)
_OWN_ATTRIBUTES = frozenset(
    {"ce_id", "ce_source", "ce_time", "ce_correlationid", "ce_causationid", "traceparent", "tracestate"}
)
_OWN_PREFIXES = ("sixfold-", "sixfold_replyto", "sixfold_retry_", "sixfold_dlq_")
_VALUE_HEADERS = cloudevents.TYPE_HEADERS | {avro.HEADER, embedded_schema.HEADER}
"""They describe the value of their record."""


def to_record(
    event: Event | Tombstone | cloudevents.Payload,
    attributes: cloudevents.Attributes,
    *,
    topic: str | None = None,
    partition: int | None = None,
    schema_prefix: avro.SchemaIdPrefix | None = None,
    headers: Headers | None = None,
    key: RecordKey = msgspec.UNSET,
) -> NewRecord:
    """Encodes `event` as a record, with `attributes` and the user's `headers` as record headers.

    `topic` overrides the event type's topic. `schema_prefix` is a prefix with the schema's id in a schema registry;
    without it, the schema's fingerprint is written. Raises UsageError if `headers` contain a reserved name.
    """
    message = cloudevents.encode(event, attributes, schema_prefix)
    topic = topic or message.topic
    record_headers = message.headers
    key = message.key if key is msgspec.UNSET else key
    record_headers.append(binding.create_header(topic, key, message.value, attributes.id.encode()))
    if headers:
        record_headers += encode_headers(headers)
    if key is None and partition is None and event.__event__.key:
        partition = NULL_KEY_PARTITION
    return NewRecord(topic, message.value, key, record_headers, partition, message.timestamp_ms)


def encode_headers(headers: Headers) -> list[cloudevents.Header]:
    """Converts a user's headers to record headers. Raises UsageError for a reserved name."""
    pairs = _to_pairs(headers)
    for name, _ in pairs:
        if name.lower().startswith("ce_") or name.lower() in _RESERVED:
            raise errors.UsageError(
                f"the header {name!r} is reserved for the event's own attributes; choose another name"
            )
    return pairs


def select_output_headers(headers: Headers, output: Any, handled: Record) -> list[cloudevents.Header]:
    """Converts the headers for an `output` of a handler, which may have copied those of the `handled` record.

    It leaves out those that Sixfold writes itself, and those that describe another value.
    """
    selected = []
    for name, value in _to_pairs(headers):
        if name.lower() in _VALUE_HEADERS:
            is_selected = output.__event__.is_plain and (
                output.value == handled.value
                or (name, value) not in handled.headers
                or _has_content_type(output.value, cloudevents.get_content_type([(name, value)]))
            )
        else:
            is_selected = name.lower() not in _OWN_ATTRIBUTES and not name.startswith(_OWN_PREFIXES)
        if is_selected:
            selected.append((name, value))
    return selected


def _has_content_type(value: bytes | None, content_type: bytes) -> bool:
    """Whether `content_type` can describe `value`. That of Avro or of a CloudEvent needs further headers or fields."""
    if value is None or not content_type or b"avro" in content_type or b"cloudevents" in content_type:
        return False
    return content_type.startswith(b"text/") or plain.is_json(value) == content_type.endswith(b"json")


def _to_pairs(headers: Headers) -> list[cloudevents.Header]:
    pairs = []
    for pair in headers.items() if isinstance(headers, Mapping) else headers:
        name, value = pair if isinstance(pair, tuple | list) and len(pair) == 2 else (None, None)
        if not isinstance(name, str) or not isinstance(value, str | bytes | int | None):
            raise errors.UsageError(
                f"expected headers as a dict or as pairs, with text or bytes as values, found {reprlib.repr(pair)}"
            )
        pairs.append((name, str(value).encode() if isinstance(value, str | int) else value))
    return pairs


def encode_key(key: object, event: Any) -> RecordKey:
    """Converts the option `key=` of a call that writes `event`. Raises UsageError."""
    if key is msgspec.UNSET:
        return key
    if isinstance(event, Tombstone) or event.__event__.has_record_key:
        raise errors.UsageError(f"the key of {event.__event__.type} comes from its fields; remove key=")
    return None if key == NULL_KEY_NAME else format_key(key)


def _check_event_id(event_id: object, event_count: int) -> None:
    if event_count != 1:
        raise errors.UsageError(f"expected one event with event_id=, found {event_count}; publish each with its own id")
    if not (isinstance(event_id, str) and _EVENT_ID.fullmatch(event_id)):
        raise errors.UsageError(
            f"expected an event_id of 1 to 200 printable ASCII characters, found {reprlib.repr(event_id)}; convert it "
            "with str(), or hash it"
        )


_spare_ids: list[str] = []
os.register_at_fork(after_in_child=_spare_ids.clear)


def _new_id() -> str:
    """Returns a new event id: 128 random bits as hex digits. Reads the bits for 64 ids in one system call."""
    try:
        return _spare_ids.pop()
    except IndexError:
        first, *rest = os.urandom(16 * 64).hex(" ", 16).split()
        _spare_ids.extend(rest)
        return first


def create_record(
    event: Event | Tombstone | cloudevents.Payload,
    *,
    source: str,
    clock: clocks.Clock,
    event_id: str | None = None,
    topic: str | None = None,
    partition: int | None = None,
    correlation_id: str = "",
    causation_id: str = "",
    traceparent: str = "",
    tracestate: str = "",
    schema_prefix: avro.SchemaIdPrefix | None = None,
    headers: Headers | None = None,
    key: RecordKey = msgspec.UNSET,
) -> NewRecord:
    """Encodes `event` as a record, with the current time and with `source` as its CloudEvents source.

    `event_id` is 128 random bits by default. The function `to_record` explains the other arguments.
    """
    time_ms, microsecond = divmod(clocks.next_time_us(clock), 1000)
    attributes = cloudevents.Attributes(
        id=event_id or _new_id(),
        type=event.__event__.type,
        source=source,
        time_ms=time_ms,
        microsecond=microsecond,
        correlation_id=correlation_id,
        causation_id=causation_id,
        traceparent=traceparent,
        tracestate=tracestate,
    )
    return to_record(
        event, attributes, topic=topic, partition=partition, schema_prefix=schema_prefix, headers=headers, key=key
    )


class Publisher:
    """Publishes events to `bus`. `source` is their CloudEvents source, a URI reference such as `/cli`."""

    def __init__(
        self,
        bus: Bus,
        *,
        source: str,
        clock: clocks.Clock | None = None,
        schemas: SchemaResolver | None = None,
        spans: tracing.Tracing | None = None,
        encryptor: encryption.FieldEncryptor | None = None,
        create_event_id: Callable[[], str] | None = None,
    ) -> None:
        """Creates a publisher that writes events to `bus`.

        `encryptor` encrypts fields. Get it with `await
        process.resources.get(encryption.open_encryptor)`.

        `schemas` looks up the records' schema ids in a schema registry. Get it with `await
        process.resources.get(open_schemas)`. Without it, schemas are announced on the bus.

        `spans` is the tracer for the publishing. The default is the tracer of this process.

        `create_event_id` returns the id of each event. The default is 128 random bits.
        """
        self._create_event_id = create_event_id or _new_id
        self._history_times = origins.HistoryTimes()
        self._bus = bus
        self._source = source
        self._clock = clock or clocks.SystemClock()
        self._schemas = schemas
        self._encryptor = encryptor
        self._tracing = spans or tracing.get_current()
        self._schema_prefixes: dict[type[Event], avro.SchemaIdPrefix | None] = {}
        """Schema prefixes of the event types whose schemas were already made known to readers."""

    async def publish(
        self,
        *events: Any,
        topic: str | None = None,
        key: object = msgspec.UNSET,
        correlation_id: str = "",
        headers: Headers | None = None,
        origin: datetime.datetime | None = None,
        event_id: str | None = None,
    ) -> list[Position]:
        """Stores `events` durably, in the given order within each partition, each with `headers`.

        With `topic`, they are the values of plain records: bytes, text, JSON, or None for a tombstone. `key` replaces
        the key that the class of an event names.

        `origin` imports history: time-ordered functions handle the events as if they were published at that time.
        Events with the same origin keep the order in which this publisher got them.
        Raises UsageError if it has no time zone or lies in the future.

        `event_id` is the id of a single event: 1 to 200 printable ASCII characters. A function that skips duplicates
        handles it once within its `dedupe_s`, also if the client of another app repeats it.
        """
        if event_id is not None:
            _check_event_id(event_id, len(events))
        records = [
            await self.record(
                event, topic=topic, key=key, correlation_id=correlation_id, headers=headers, event_id=event_id
            )
            for event in events
        ]
        if origin is not None:
            records = [self._add_origin(record, origin) for record in records]
        return await self.publish_records(*records)

    def _add_origin(self, record: NewRecord, origin: datetime.datetime) -> NewRecord:
        header = self._history_times.encode_header(origin, clocks.now_ms(self._clock))
        return msgspec.structs.replace(record, headers=[*record.headers, header])

    async def record(
        self,
        event: Any,
        *,
        topic: str | None = None,
        key: object = msgspec.UNSET,
        correlation_id: str = "",
        headers: Headers | None = None,
        event_id: str | None = None,
    ) -> NewRecord:
        """Encodes `event` as a record, encrypts its fields, and makes its schema known to readers."""
        schema_prefix = None
        if topic is not None and not (hasattr(event, "__event__") and event.__event__.topic == topic):
            event = cloudevents.Payload(
                plain.get_type(topic), None, None, plain_encoding.encode(event), unset_fields.build_headers(event)
            )
        elif isinstance(event, Tombstone) or is_event(event):
            schema_prefix = await self._get_schema_prefix(event.type if isinstance(event, Tombstone) else type(event))
        else:
            raise EventDefinitionError(
                f"expected an event, found a {type(event).__name__}; name its topic with topic=, or use {EVENT_CLASS_HINT}"
            )
        record_key = encode_key(key, event)
        if self._encryptor is not None and isinstance(event, Event):
            event = await self._encryptor.encrypt(event)
        return create_record(
            event,
            source=self._source,
            clock=self._clock,
            event_id=event_id or self._create_event_id(),
            correlation_id=correlation_id,
            schema_prefix=schema_prefix,
            headers=headers,
            key=record_key,
        )

    async def _get_schema_prefix(self, cls: type[Event]) -> avro.SchemaIdPrefix | None:
        if cls not in self._schema_prefixes:
            if self._schemas is None:
                await announcements.announce(self._bus, [cls], self._clock)
            self._schema_prefixes[cls] = None if self._schemas is None else await self._schemas.get_schema_prefix(cls)
        return self._schema_prefixes[cls]

    async def publish_records(self, *records: NewRecord) -> list[Position]:
        """Stores encoded records durably."""
        if self._tracing is None:
            return await self._bus.publish(records)
        with self._tracing.send_span(records, tracing.get_messaging_system(self._bus.url)) as traced:
            return await self._bus.publish(traced)


# Upper limit of what a back end adds to a record. The check here must reject whatever the bus would reject.
_OVERHEAD_BYTES = 64
_HEADER_OVERHEAD_BYTES = 16


class EventTooLargeError(EventDataError):
    """The event is larger than its topic allows."""


def encode(
    event: Event | Tombstone,
    attributes: cloudevents.Attributes,
    spec: TopicSpec | None,
    schema_prefix: avro.SchemaIdPrefix | None = None,
    headers: Headers | None = None,
) -> NewRecord:
    """Encodes `event` as a record.

    Raises EventDataError if the event does not fit its Avro schema, EventTooLargeError if the record exceeds the size
    limit of the topic `spec`, and UsageError for a reserved header.
    """
    try:
        record = to_record(event, attributes, schema_prefix=schema_prefix, headers=headers)
    except errors.UsageError:
        raise
    except Exception as error:  # fastavro and struct raise many types, for integers beyond 64 bits and lone surrogates
        raise EventDataError(f"does not fit the Avro schema of {event.__event__.type}: {error}") from error
    limit = (spec or TopicSpec(name=record.topic)).record_bytes_max
    size = estimate_size_bytes(record)
    if size > limit:
        raise EventTooLargeError(
            f"the event has {size:,} bytes, topic {record.topic} allows {limit:,}; store the content "
            "elsewhere and publish a reference to it"
        )
    return record


def estimate_size_bytes(record: NewRecord) -> int:
    """Estimates the record's size in bytes, with key and headers. It is never too low."""
    names = "".join([name for name, _ in record.headers]).encode(errors="surrogatepass")
    headers = len(names) + sum([len(value or b"") + _HEADER_OVERHEAD_BYTES for _, value in record.headers])
    return len(record.value or b"") + len(record.key or b"") + headers + _OVERHEAD_BYTES
