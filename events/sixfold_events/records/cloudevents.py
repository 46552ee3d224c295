"""CloudEvents 1.0 in Kafka records.

In the binary mode, attributes are `ce_*` headers, and the value has the event's fields as Avro, JSON or Protobuf. In
the structured mode, the value is a JSON object with the attributes, and the fields are in `data`; the same headers are
written, too, as the specification allows. Source: CloudEvents Kafka Protocol Binding 1.0.2, sections 3.2 and 3.3.
`traceparent` keeps its W3C header name, because tracing libraries look for it.
"""

from __future__ import annotations

import builtins
import datetime
import functools
import hashlib
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from sixfold_events.classes import models, numpy_scalars, round_trip, unset_fields
from sixfold_events.classes.event import (
    Declaration,
    Event,
    EventDefinitionError,
    Format,
    PlaintextError,
    Tombstone,
    get_encrypted_fields,
    get_key,
)
from sixfold_events.errors import DecodeError, EventDataError, to_data_error
from sixfold_events.formats import embedded_schema, json_format, protobuf_format
from sixfold_events.formats.avro import SchemaIdPrefix, codec
from sixfold_events.formats.flat_avro import FlatCodec
from sixfold_events.records import keys

Header = tuple[str, bytes | None]
"""Name and value. Kafka allows headers without a value."""
CONTENT_TYPES: dict[Format, bytes] = {
    "avro": b"application/avro",
    "json": b"application/json",
    "json-schema": b"application/json",
    "connect-json": b"application/json",
    "cloudevents": b"application/cloudevents+json",
    "protobuf": b"application/protobuf",
}
TYPE_HEADERS = frozenset({"ce_specversion", "ce_type", "content-type"})
"""The headers that make a record a CloudEvent. A plain record has only the others: its id, time and causes."""
_STRUCTURED = b"application/cloudevents"
STRUCTURED_MARK = b'"specversion"'
"""A value without it is no whole CloudEvent in JSON."""
_MILLISECOND_CHARS = len("2014-11-12T17:00:00.000")
_SUBMILLISECONDS = re.compile(rb"(\d{1,6})(?:Z|\+00:00)")
_TIME_MS_END = 253_402_300_800_000
"""The start of the year 10000, which RFC 3339 cannot express."""


class Attributes(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The metadata of an event as CloudEvents defines it: id, type, source, time, and the ids of its causes."""

    id: str
    type: str
    source: str
    time_ms: int = 0
    microsecond: int = 0
    """Microseconds after `time_ms`, 0 to 999. Only written; `get_time_us` reads them."""
    correlation_id: str = ""
    """Id of the first event in the chain of causes. The first event has its own id here."""
    causation_id: str = ""
    """Id of the event whose handling emitted this one; empty for the first event."""
    traceparent: str = ""
    tracestate: str = ""
    """What tracing vendors add to `traceparent`. W3C Trace Context requires that it is passed on."""


class Message(msgspec.Struct, frozen=True, gc=False):
    """An encoded event: topic, key, value and headers."""

    topic: str
    key: bytes | None
    value: bytes | None
    headers: list[Header]
    timestamp_ms: int


class Payload(msgspec.Struct, frozen=True, gc=False):
    """The encoded key and fields of an event, without its attributes. Later changes of the event do not reach it."""

    type: builtins.type[Any]
    key: bytes | None
    """As in the record."""
    key_text: bytes | None
    """The result of `get_key`."""
    value: bytes | None
    """None only for the tombstone of a plain record."""
    schema_headers: tuple[Header, ...]

    @property
    def __event__(self) -> Declaration:
        declaration: Declaration = self.type.__event__
        return declaration


class StructuredEvent(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A CloudEvent as one JSON object with its attributes and its data ("structured mode" in CloudEvents 1.0.2)."""

    specversion: str
    id: str
    type: str
    source: str
    # In the optional attributes, null means the same as a missing attribute.
    time: str | None = ""
    subject: Any = None
    datacontenttype: str | None = "application/json"
    correlationid: str | None = ""
    causationid: str | None = ""
    traceparent: str | None = ""
    tracestate: str | None = ""
    data: msgspec.Raw = msgspec.Raw(b"")
    data_base64: bytes | None = None


class Encoder:
    """Encodes the values of one event class. Get it with `get_encoder`, which creates it once per class."""

    def __init__(self, cls: type[Event]) -> None:
        self._format = cls.__event__.format
        self._avro = codec(cls) if self._format == "avro" else None
        self.may_run_user_code = round_trip.may_run_user_code(cls)
        self.has_encrypted_fields = bool(get_encrypted_fields(cls))
        self._key_field = cls.__event__.key
        self._key_attribute = self._key_field if isinstance(self._key_field, str) and "." not in self._key_field else ""
        self._has_record_key = cls.__event__.has_record_key
        self._schema_headers = embedded_schema.build_headers(cls)
        self._can_be_unset = unset_fields.can_be_unset(cls)
        self._flat: FlatCodec | None = None
        """Only for flat Avro whose key is one field, with text or an integer."""
        if self._avro and self._avro.flat_codec and not (self._schema_headers or self._has_record_key):
            key_types = [field.type for field in models.list_fields(cls) if field.name == self._key_field]
            self._flat = self._avro.flat_codec if key_types in ([str], [int]) else None
            self._flat_prefix = self._avro.prefix

    def encode(self, event: Event, schema_prefix: SchemaIdPrefix | None) -> Payload:
        """Encodes the key and the fields of `event`. See the function `encode`."""
        if self._flat and schema_prefix is None and (flat_value := self._flat.encode(event, self._flat_prefix)):
            own_key = str(getattr(event, self._key_attribute)).encode()
            return Payload(type(event), own_key, own_key, flat_value, ())
        value_prefix = None if self._format == "cloudevents" else schema_prefix
        try:
            value = self._encode_value(event, value_prefix)
        except EventDataError:
            converted = numpy_scalars.convert(event)
            if converted is event:
                raise
            return self.encode(converted, schema_prefix)
        schema_headers = self._schema_headers if value_prefix is None else self._schema_headers + value_prefix.headers
        if self._can_be_unset:
            schema_headers += unset_fields.build_headers(event)
        text = getattr(event, self._key_attribute) if self._key_attribute else None
        key_text = text.encode() if type(text) is str else get_key(event, self._key_field)  # saves a call
        may_be_record = self._has_record_key or schema_prefix is not None
        key = keys.encode_key(event, schema_prefix) if may_be_record else key_text
        return Payload(type(event), key, key_text, value, schema_headers)

    def _encode_value(self, event: Event, schema_prefix: SchemaIdPrefix | None) -> bytes:
        try:
            if schema_prefix is not None and schema_prefix.converter is not None:
                return schema_prefix.prefix + schema_prefix.converter.encode_avro(event)
            if self._avro is not None:
                return self._avro.encode(event, None if schema_prefix is None else schema_prefix.prefix)
            format_module = protobuf_format if self._format == "protobuf" else json_format
            value: bytes = format_module.codec(type(event)).encode(event)
        except msgspec.ValidationError as error:
            raise _advise_json(to_data_error(error), event) from None
        except PlaintextError, EventDefinitionError, EventDataError:
            raise
        except (ValueError, TypeError, ArithmeticError) as error:  # such as half a surrogate pair
            raise EventDataError(f"a value cannot be written as {self._format}: {error}") from error
        return value if schema_prefix is None else schema_prefix.prefix + value


get_encoder: Callable[[Any], Encoder] = functools.cache(Encoder)


def encode(
    event: Event | Tombstone | Payload, attributes: Attributes, schema_prefix: SchemaIdPrefix | None = None
) -> Message:
    """Encodes `event` with `attributes` as a record.

    `schema_prefix` contains the schema id from a registry server. Without `schema_prefix`, an Avro record gets the
    schema's fingerprint instead, and other formats get no schema id. Raises EventDataError if a field's value does not
    have its declared type.
    """
    declaration = event.__event__
    needs_binary_mode = declaration.format == "cloudevents" and isinstance(event, Tombstone)
    headers = to_headers(attributes, "json" if needs_binary_mode else declaration.format)
    if declaration.is_plain:
        headers = [header for header in headers if header[0] not in TYPE_HEADERS]
    if isinstance(event, Tombstone):
        return Message(declaration.topic, keys.encode_key(event, schema_prefix), None, headers, attributes.time_ms)
    payload = event if isinstance(event, Payload) else get_encoder(type(event)).encode(event, schema_prefix)
    value = payload.value
    if declaration.format == "cloudevents" and value is not None:
        value = _encode_structured(attributes, value)
    headers += payload.schema_headers
    return Message(declaration.topic, payload.key, value, headers, attributes.time_ms)


def _advise_json(error: EventDataError, event: Event) -> EventDataError:
    """Adds advice to the error of an Avro event with models, if JSON can store it: Avro uses no serializers."""
    if event.__event__.format != "avro" or not models.has_models(type(event)) or 'format="json"' in error.reason:
        return error
    try:
        json_format.codec(type(event)).encode(event)
    except EventDefinitionError, msgspec.MsgspecError, ValueError, TypeError, OverflowError:
        return error
    advice = f'Avro cannot store this value, but JSON can: declare {type(event).__name__} with format="json"'
    return EventDataError(f"{error.reason}. {advice}", field=error.field)


def _encode_structured(attributes: Attributes, data: bytes) -> bytes:
    return msgspec.json.encode(
        StructuredEvent(
            specversion="1.0",
            id=attributes.id,
            type=attributes.type,
            source=attributes.source,
            time=_format_time(attributes).decode(),
            correlationid=attributes.correlation_id or attributes.id,
            causationid=attributes.causation_id,
            traceparent=attributes.traceparent,
            tracestate=attributes.tracestate,
            data=msgspec.Raw(data),
        )
    )


def parse_structured(value: bytes, headers: Iterable[Header]) -> StructuredEvent | None:
    """Parses a record whose value is a whole CloudEvent in JSON (`application/cloudevents+json`).

    Without that content type, it is one if it has the required attributes and is not in binary mode. Returns None for
    other records. Raises DecodeError if the value is invalid.
    """
    is_declared = get_content_type(headers).startswith(_STRUCTURED)
    if not is_declared and (value.find(STRUCTURED_MARK) < 0 or "ce_specversion" in dict(headers)):
        return None
    try:
        return msgspec.json.decode(value, type=StructuredEvent)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        if is_declared:
            raise DecodeError(f"not a CloudEvent in JSON format: {error}") from error
        return None


@functools.cache
def is_envelope(cls: Any) -> bool:
    """Whether the class describes a whole CloudEvent, and not its data."""
    is_data = hasattr(cls, "__event__") and cls.__event__.format == "cloudevents"
    try:
        return not is_data and any(field.encode_name == "specversion" for field in models.list_declared_fields(cls))
    except EventDefinitionError:  # a model that only pydantic can read
        return "specversion" in models.list_field_names(cls)


def unwrap(cls: Any, value: bytes, headers: Iterable[Header]) -> tuple[bytes, Sequence[Header]]:
    """Returns the data of a structured CloudEvent with its content type, and other records unchanged."""
    headers = tuple(headers)
    event = parse_structured(value, headers)
    if event is None:
        return value, headers
    data = value if is_envelope(cls) else event.data_base64 or bytes(event.data)
    if not data and event.data_base64 is None:
        raise EventDataError("expected a CloudEvent with data or data_base64, found neither")
    is_json = event.data_base64 is None or data.startswith(b"{")
    return data, [("content-type", CONTENT_TYPES["json"])] if is_json else []


def get_content_type(headers: Iterable[Header]) -> bytes:
    """The media type in the header `content-type`, without parameters; empty if it is missing."""
    content_type: Any = next((data for name, data in headers if name.lower() == "content-type"), None)
    return (content_type or b"").partition(b";")[0].strip().lower()


def to_headers(attributes: Attributes, event_format: Format = "avro") -> list[Header]:
    """Converts CloudEvents attributes to the headers of a record. Omits optional attributes that are empty.

    The first event of a chain needs no correlation id, because that is its own id. `event_format` is the format of the record's value.
    """
    event_id = attributes.id.encode()
    headers: list[Header] = [
        ("ce_specversion", b"1.0"),
        ("ce_id", event_id),
        ("ce_type", attributes.type.encode()),
        ("ce_source", attributes.source.encode()),
        ("ce_time", _format_time(attributes)),
        ("content-type", CONTENT_TYPES[event_format]),
    ]
    if attributes.causation_id or attributes.correlation_id not in ("", attributes.id):
        headers.append(("ce_correlationid", attributes.correlation_id.encode() or event_id))
    if attributes.causation_id:
        headers.append(("ce_causationid", attributes.causation_id.encode()))
    if attributes.traceparent:
        headers.append(("traceparent", attributes.traceparent.encode()))
        if attributes.tracestate:
            headers.append(("tracestate", attributes.tracestate.encode()))
    return headers


def parse_attributes(headers: Iterable[Header], timestamp_ms: int = 0, value: bytes | None = None) -> Attributes:
    """Reads the CloudEvents attributes of a record. Missing attributes are empty.

    They come from the `ce_*` headers, or else from `value` if that is a whole CloudEvent in JSON.
    """
    get_header = dict(headers).get
    if (
        value is not None
        and get_header("ce_id") is None
        and (event := _try_parse_structured(value, headers)) is not None
    ):
        return Attributes(
            id=event.id,
            type=event.type,
            source=event.source,
            time_ms=timestamp_ms,
            correlation_id=event.correlationid or "",
            causation_id=event.causationid or "",
            traceparent=event.traceparent or "",
            tracestate=event.tracestate or "",
        )
    traceparent = get_header("traceparent") or b""
    return Attributes(
        id=(get_header("ce_id") or b"").decode("utf-8", "replace"),
        type=(get_header("ce_type") or b"").decode("utf-8", "replace"),
        source=(get_header("ce_source") or b"").decode("utf-8", "replace"),
        time_ms=timestamp_ms,
        correlation_id=get_correlation_id(get_header).decode("utf-8", "replace"),
        causation_id=(get_header("ce_causationid") or b"").decode("utf-8", "replace"),
        traceparent=traceparent.decode("utf-8", "replace"),
        tracestate=(get_header("tracestate") or b"").decode("utf-8", "replace") if traceparent else "",
    )


def get_correlation_id(get_header: Callable[[str], bytes | None]) -> bytes:
    """Returns the correlation id in a record's headers. An event without a cause begins a chain."""
    return get_header("ce_correlationid") or (b"" if get_header("ce_causationid") else get_header("ce_id") or b"")


def is_structured(value: bytes | None, headers: Iterable[Header]) -> bool:
    """Whether a record's value is a whole CloudEvent in JSON, as its content type says."""
    return value is not None and _try_parse_structured(value, headers) is not None


def _try_parse_structured(value: bytes, headers: Iterable[Header]) -> StructuredEvent | None:
    try:
        return parse_structured(value, headers) if value.find(STRUCTURED_MARK) >= 0 else None
    except DecodeError:
        return None


APPLICATION_SOURCES = (b"/apps/", b"/outboxes/", b"/cli\0", b"/dashboard\0")
"""How the result of `get_identity` starts for the events of clients, relays and operators."""


def get_identity(headers: Iterable[Header], value: bytes | None = None) -> bytes | None:
    """The unique identity of an event: source and id (CloudEvents 1.0.2, section 3.1); None without an id."""
    get_header = dict(headers).get
    event_id = get_header("ce_id")
    if event_id:
        return (get_header("ce_source") or b"") + b"\0" + event_id
    event = None if value is None else _try_parse_structured(value, headers)
    return None if event is None else f"{event.source}\0{event.id}".encode()


def get_time_us(headers: Iterable[Header], timestamp_ms: int) -> int:
    """Returns the time at which a record was published, in Unix microseconds.

    This is its header `ce_time`, if that is a time in UTC in the millisecond of the record's timestamp. Otherwise it is
    the timestamp: another producer may use the header for the time at which something happened.
    """
    for name, value in headers:
        if name == "ce_time":
            if value and 0 <= timestamp_ms < _TIME_MS_END and value.startswith(format_millisecond(timestamp_ms)):
                return timestamp_ms * 1000 + _parse_microsecond(value[_MILLISECOND_CHARS:])
            break
    return timestamp_ms * 1000


@functools.lru_cache(maxsize=2048)
def _parse_microsecond(text: bytes) -> int:
    """Parses the end of an RFC 3339 time in UTC, after its milliseconds. Returns 0 to 999; 0 for invalid text."""
    match = _SUBMILLISECONDS.fullmatch(text)
    return 0 if match is None else int(match[1][:3].ljust(3, b"0"))


def build_source_key(
    topic: str, partition: int, offset: int, attributes: Attributes | None = None, *, timestamp_ms: int = 0
) -> str:
    """Returns a text that identifies an incoming event. The ids of the resulting events are derived from this text.

    The result contains the topic, source and id of the event. For an event without an id, it contains the record's
    topic, partition, offset and timestamp. After a truncation or on a mirror, another record can have that offset.
    """
    if attributes is not None and attributes.id:
        return f"event\0{topic}\0{attributes.source}\0{attributes.id}"
    return f"{topic}\0{partition}\0{offset}\0{timestamp_ms}"


def derive_event_id(function: str, cause: str, index: int) -> str:
    """Returns the id (32 hex digits) of the `index`-th event that `function` emits for one incoming event.

    `cause` identifies the incoming event. The result is the same each time that event is delivered, so consumers can
    detect duplicates.
    """
    return hashlib.blake2b(f"{function}\0{cause}\0{index}".encode(), digest_size=16).hexdigest()


def format_rfc3339(time_ms: int) -> bytes:
    """Formats `time_ms` as RFC 3339 in UTC with milliseconds, for example 2014-11-12T17:00:00.000Z."""
    return format_millisecond(time_ms) + b"Z"


def format_time_us(time_us: int) -> bytes:
    """Formats `time_us` as RFC 3339 in UTC with microseconds."""
    return b"%b.%06dZ" % (_format_second(time_us // 1_000_000), time_us % 1_000_000)


def _format_time(attributes: Attributes) -> bytes:
    return format_time_us(attributes.time_ms * 1000 + attributes.microsecond)


@functools.lru_cache(maxsize=64)  # a busy publisher makes many events in one millisecond
def format_millisecond(time_ms: int) -> bytes:
    """Does the same as `format_rfc3339`, without the zone."""
    return b"%b.%03d" % (_format_second(time_ms // 1000), time_ms % 1000)


@functools.lru_cache(maxsize=1024)
def _format_second(time_s: int) -> bytes:
    return f"{datetime.datetime.fromtimestamp(time_s, datetime.UTC):%Y-%m-%dT%H:%M:%S}".encode()
