"""Publishing over HTTP: `POST /events` accepts CloudEvents in binary, structured and batched mode.

All events of a request are checked against their types before any is stored. A batch is stored with one `publish`, so
it is atomic as far as the bus supports it. Encrypted fields are encrypted with the permissions of the gateway. Sources:
CloudEvents HTTP Protocol Binding 1.0.2, CloudEvents JSON Format 1.0.2.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import datetime
import decimal
import functools
import urllib.parse
from collections.abc import Mapping
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from sixfold import bus, encryption, publisher, released
from sixfold.catalog import Catalog
from sixfold.errors import AmbiguousTypeError, UnknownNameError, ambiguous_type_error, unknown_name_error
from sixfold.gateway.monitoring_api import MonitoringApi
from sixfold.gateway.problems import HomeOnlyError, Problem
from sixfold.gateway.routes import Gateway, Route
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.process import Process
from sixfold.schema_registry import RegistryError, SchemaUnavailableError, resolver
from sixfold_events import DecodeError, Event
from sixfold_events.classes import models
from sixfold_events.errors import EventDataError
from sixfold_events.formats import json_format
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry, UnknownSchemaError

PATH = "/events"
STRUCTURED = "application/cloudevents+json"
BATCH = "application/cloudevents-batch+json"
JSON = "application/json"
AVRO = ("application/avro", "avro/binary")
EVENTS_MAX = 10_000
"""Maximum number of events per batch. Usually the body limit of 8 MiB is reached first."""
_ATTRIBUTE_CHARS_MAX = 1024
_ATTRIBUTE_BYTES_MAX = 12 * _ATTRIBUTE_CHARS_MAX + 2
"""In JSON, a character takes up to twelve bytes."""
_INLINE_BYTES_MAX = 64 * 1024
"""More data is decoded in a thread, so that the gateway serves other requests meanwhile."""
_YIELD_EVENTS = 16
_PUBLISH_WAIT_S = 900.0
"""Only a bound for requests that a quota holds back. The bus fails a publish that makes no progress much earlier."""
_REQUIRED = ("id", "source", "type", "specversion")
_Types = dict[str, tuple[type[Event], bus.TopicSpec | None]]
"""The class and the topic of each event type in one request."""
_Members = Mapping[str, Any]
"""The members of a CloudEvent. A `msgspec.Raw` is JSON that is not parsed yet, because its size is checked first."""


class _Object(msgspec.Struct, gc=False):
    """Any JSON object. It takes the least memory, to count the events of a batch."""


def routes(gateway: Gateway, catalog: Catalog, monitoring: MonitoringApi) -> list[Route]:
    """Returns the route `POST /events`, with which HTTP clients publish events."""
    api = EventsApi(gateway.process, catalog, monitoring)
    return [Route(path=PATH, endpoint=api.publish, methods=("POST",))]


class EventsApi:
    """Checks the CloudEvents of HTTP requests, and publishes them."""

    def __init__(self, process: Process, catalog: Catalog, monitoring: MonitoringApi) -> None:
        self._process = process
        self._bus = process.require_bus()
        self._catalog = catalog
        self._monitoring = monitoring

    async def publish(self, request: Request) -> Response:
        """Publishes the events of `request`, and responds with their ids and positions."""
        records = await self._read_records(request)
        async with asyncio.timeout(_PUBLISH_WAIT_S):
            positions = await self._bus.publish(records) if records else []
        stored_positions = []
        for record, position in zip(records, positions, strict=True):
            attributes = cloudevents.parse_attributes(record.headers)
            self._monitoring.count_published(attributes.type)
            stored_positions.append({"id": attributes.id, **position._asdict()})
        return Response(msgspec.json.encode({"positions": stored_positions}), media_type=JSON)

    async def _read_records(self, request: Request) -> list[bus.NewRecord]:
        """Returns a record for each CloudEvent of `request`, in the mode that its content type selects."""
        media = request.headers.get("content-type", "").partition(";")[0].strip().lower()
        body = request.scope["read_body"] = await request.body()  # the request may be forwarded
        types: _Types = {}
        if media == BATCH:
            records = []
            for index, text in enumerate(_split_batch(body)):
                records.append(await self._to_record(_parse_structured_mode(text), types, index))
                if index % _YIELD_EVENTS == 0:
                    await asyncio.sleep(0)
            return records
        if media == STRUCTURED:
            return [await self._to_record(_parse_structured_mode(body), types)]
        if media in (JSON, *AVRO, ""):
            return [await self._to_record(_parse_binary_mode(request, media, body), types)]
        raise Problem(415, f"content type {media!r}: expected {JSON}, {AVRO[0]}, {STRUCTURED} or {BATCH}")

    async def _to_record(self, members: _Members, types: _Types, index: int | None = None) -> bus.NewRecord:
        """Checks and encodes a CloudEvent. Raises a Problem that names the field, and the event's `index` in a batch."""
        try:
            cloud_event = {name: _parse_member(name, value) for name, value in members.items()}
            attributes = parse_attributes(cloud_event, self._process.clock)
            if attributes.type not in types:
                types[attributes.type] = await self._find_type(attributes.type)
            cls, spec = types[attributes.type]
            decode = functools.partial(decode_data, cloud_event, cls, self._process.registry)
            if len(cloud_event.get("data", b"")) > _INLINE_BYTES_MAX:
                await self._check_size(cloud_event["data"], cls.__event__.topic, spec)
                event = await asyncio.to_thread(decode)
            else:
                event = await resolver.decode_with_lookup(self._process, decode)
            return await self._encode(event, attributes, spec, released.build_headers(event, cloud_event.get("data")))
        except (AmbiguousTypeError, UnknownNameError, released.StoredTypeError) as error:
            raise _field_error(422, str(error), "type", index) from error
        except publisher.EventTooLargeError as error:
            raise _field_error(413, error.reason, error.field, index) from error
        except EventDataError as error:
            raise _field_error(422, error.reason, error.field, index) from error
        except (DecodeError, SchemaUnavailableError) as error:
            raise _field_error(422, f"not an Avro body in base64: {error}", "data_base64", index) from error

    async def _check_size(self, data: msgspec.Raw, topic: str, spec: bus.TopicSpec | None) -> None:
        """Raises EventTooLargeError if `data` cannot fit its topic: each value of it takes at least a byte."""
        size_min = bytes(data).count(b",")
        spec = spec or bus.TopicSpec(name=topic)
        if size_min > spec.record_bytes_max:
            limit = (await self._bus.topics([topic])).get(topic, spec).record_bytes_max  # it may allow more
            if size_min > limit:
                raise publisher.EventTooLargeError(
                    f"the event has more than {size_min:,} bytes, topic {topic} allows {limit:,}; store the content "
                    "elsewhere and publish a reference to it"
                )

    async def _find_type(self, name: str) -> tuple[type[Event], bus.TopicSpec | None]:
        """Returns the class and the topic of an event type of the catalog, or else of a released application."""
        registry = self._process.registry
        topics = [cls.__event__.topic for cls in registry.list_classes(name)]
        if len(topics) > 1:
            raise ambiguous_type_error(name, topics)
        if cls := registry.get_class(name):
            return cls, self._catalog.topic(cls.__event__.topic)
        if zones.is_multi_zone() and zones.get_home_url(self._process.data_dir):
            raise HomeOnlyError
        applications = await released.list_applications(self._process, self._catalog)
        names = released.list_type_names(applications)
        if name not in names:
            raise unknown_name_error("event type", name, [*registry.classes, *names], "`sixfold events list` lists all")
        cls = released.load_type(applications, name)
        return cls, await released.fetch_topic(self._process, cls)

    async def _encode(
        self, event: Event, attributes: cloudevents.Attributes, spec: bus.TopicSpec | None, headers: publisher.Headers
    ) -> bus.NewRecord:
        topic = event.__event__.topic
        try:
            event = await encryption.encrypt(self._process, event)
        except encryption.KeyRejectedError as error:
            raise Problem(403, str(error), code=error.code) from error
        try:
            schema_prefix = await resolver.get_schema_prefix(self._process, type(event))
        except RegistryError as error:
            raise Problem(409, str(error)) from error
        try:
            return publisher.encode(event, attributes, spec, schema_prefix, headers)
        except publisher.EventTooLargeError:
            # The existing topic may allow larger records than its declaration.
            existing_spec = (await self._bus.topics([topic])).get(topic)
            if existing_spec is None:
                raise
            return publisher.encode(event, attributes, existing_spec, schema_prefix, headers)


def parse_attributes(cloud_event: Mapping[str, Any], clock: clocks.Clock) -> cloudevents.Attributes:
    """The context attributes of a CloudEvent in JSON format.

    Raises EventDataError, which names the attribute.
    """
    for name, value in cloud_event.items():
        if name not in ("data", "data_base64") and isinstance(value, str) and len(value) > _ATTRIBUTE_CHARS_MAX:
            raise EventDataError(f"expected at most {_ATTRIBUTE_CHARS_MAX} characters", field=name)
    for name in _REQUIRED:
        value = cloud_event.get(name)
        if not isinstance(value, str) or not value:
            raise EventDataError("required CloudEvents attribute, a non-empty string", field=name)
    if cloud_event["specversion"] != "1.0":
        raise EventDataError(f"expected 1.0, found {cloud_event['specversion']!r}", field="specversion")
    time_ms, microsecond = divmod(_parse_time_us(cloud_event.get("time"), clock), 1000)
    return cloudevents.Attributes(
        id=cloud_event["id"],
        type=cloud_event["type"],
        source=cloud_event["source"],
        time_ms=time_ms,
        microsecond=microsecond,
        correlation_id=_get_string(cloud_event, "correlationid"),
        causation_id=_get_string(cloud_event, "causationid"),
        traceparent=_get_string(cloud_event, "traceparent"),
        tracestate=_get_string(cloud_event, "tracestate"),
    )


def decode_data(cloud_event: dict[str, Any], cls: type[Event], registry: TypeRegistry) -> Event:
    """Decodes a CloudEvent's `data` (JSON) or `data_base64` (Avro in the Confluent wire format).

    Replaces the text of `data` by its parsed form.
    """
    if "data" in cloud_event and "data_base64" in cloud_event:
        raise EventDataError("expected either data or data_base64, found both", field="data")
    if "data_base64" in cloud_event:
        try:
            return registry.decode_as(cls, base64.b64decode(cloud_event["data_base64"], validate=True))
        except UnknownSchemaError:
            raise
        except (binascii.Error, TypeError, ValueError) as error:  # DecodeError is a ValueError
            raise EventDataError(f"not an Avro body in base64: {error}", field="data_base64") from error
    if "data" not in cloud_event:
        raise EventDataError(f"required: the fields of {cloud_event['type']}", field="data")
    cloud_event["data"] = _parse_json(cloud_event["data"], is_exact=_has_decimals(cls))
    try:
        return json_format.convert(cls, cloud_event["data"])
    except EventDataError as error:
        raise EventDataError(error.reason, field=f"data.{error.field}" if error.field else "data") from error


def _split_batch(body: bytes) -> list[msgspec.Raw]:
    expected = f"{BATCH}: expected an array of CloudEvents"
    count = len(_decode(body, list[_Object], expected))
    if count > EVENTS_MAX:
        raise Problem(413, f"a batch may have {EVENTS_MAX:,} events, found {count:,}")
    return _decode(body, list[msgspec.Raw], expected)


def _parse_structured_mode(text: bytes | msgspec.Raw) -> dict[str, msgspec.Raw]:
    return _decode(text, dict[str, msgspec.Raw], f"{STRUCTURED}: expected one CloudEvent as an object")


def _decode[T](text: bytes | msgspec.Raw, shape: type[T], expected: str) -> T:
    try:
        return msgspec.json.decode(text, type=shape)
    except msgspec.ValidationError as error:
        raise Problem(400, expected) from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Problem(400, f"the body is {json_format.to_decode_error(error, bytes(text)).reason}") from error


def _parse_binary_mode(request: Request, media: str, body: bytes) -> dict[str, Any]:
    """Converts a CloudEvent in HTTP binary mode (attributes in `ce-` headers) to CloudEvents' JSON format."""
    cloud_event: dict[str, Any] = {}
    for name, value in request.headers.items():
        if name.startswith("ce-"):
            # HTTP binding 3.1.3.2: values with characters other than printable ASCII are percent-encoded.
            cloud_event[name[3:]] = urllib.parse.unquote(value)
    if not cloud_event:
        raise Problem(
            400, f"not a CloudEvent; send ce-id, ce-type, ce-source and ce-specversion headers, or {STRUCTURED}"
        )
    if "traceparent" in request.headers and "traceparent" not in cloud_event:
        cloud_event["traceparent"] = request.headers["traceparent"]
        cloud_event["tracestate"] = ",".join(request.headers.getlist("tracestate"))
    if media in AVRO:
        cloud_event["data_base64"] = base64.b64encode(body).decode()
    else:
        cloud_event["data"] = msgspec.Raw(body)
    return cloud_event


@functools.lru_cache(maxsize=1024)
def _has_decimals(cls: type[Event]) -> bool:
    return models.contains(cls, decimal.Decimal)


def _parse_member(name: str, value: Any) -> Any:
    """Parses each member of a CloudEvent but `data`. Raises EventDataError for one that is too large."""
    if name == "data" or not isinstance(value, msgspec.Raw):
        return value
    is_base64 = name == "data_base64" and bytes(memoryview(value)[:1]) == b'"'
    if len(value) > _ATTRIBUTE_BYTES_MAX and not is_base64:
        raise EventDataError(f"expected at most {_ATTRIBUTE_CHARS_MAX} characters", field=name)
    return _parse_json(value)


def _parse_json(text: msgspec.Raw, *, is_exact: bool = False) -> Any:
    try:
        return json_format.parse(bytes(text), is_exact=is_exact)
    except json_format.JsonError as error:
        raise Problem(400, f"the body is {error.reason}") from error


def _get_string(cloud_event: Mapping[str, Any], name: str) -> str:
    value = cloud_event.get(name, "")
    if not isinstance(value, str):
        raise EventDataError("expected a string", field=name)
    return value


def _parse_time_us(value: Any, clock: clocks.Clock) -> int:
    if value is None:
        return clocks.next_time_us(clock)
    try:
        moment = datetime.datetime.fromisoformat(value)
        if moment.tzinfo is None:
            raise ValueError("no offset from UTC")
        since_epoch = moment - datetime.datetime.fromtimestamp(0, datetime.UTC)
        return since_epoch // datetime.timedelta(microseconds=1)
    except (TypeError, ValueError, OverflowError) as error:
        raise EventDataError(
            f"expected a time in RFC 3339 format, for example 2014-11-12T17:00:00Z: {error}", field="time"
        ) from error


def _field_error(status: int, reason: str, field: str, index: int | None) -> Problem:
    prefix = "" if index is None else f"event {index}: "
    problem = Problem(status, f"{prefix}{f'field {field}: ' if field else ''}{reason}")
    if field:
        problem.fields["field"] = field
    if index is not None:
        problem.fields["index"] = index
    return problem
