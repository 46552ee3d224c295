"""Creates the AsyncAPI document of functions: consumed and emitted events with their topics. Free of I/O.

Source: AsyncAPI 3.0.0; Kafka Bindings 0.5.0; CloudEvents Kafka Protocol Binding 1.0.2 (the headers).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from sixfold.bus.base import TopicSpec
from sixfold.bus.kafka import topic_config
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.schema_registry.settings import Identifier, RegistrySettings, SubjectStrategy
from sixfold_events import Event
from sixfold_events.classes import models
from sixfold_events.classes.event import list_paths
from sixfold_events.formats import avro
from sixfold_events.records import cloudevents, plain

VERSION = "3.0.0"
BINDING_VERSION = "0.5.0"
AVRO_FORMAT = "application/vnd.apache.avro;version=1.9.0"
CONTENT_TYPE = cloudevents.CONTENT_TYPES["avro"].decode()
_HEADERS = "CloudEvent"
_STRATEGIES = {
    SubjectStrategy.TOPIC: "TopicNameStrategy",
    SubjectStrategy.RECORD: "RecordNameStrategy",
    SubjectStrategy.TOPIC_RECORD: "TopicRecordNameStrategy",
}
_NOT_IN_KEYS = re.compile(r"[^\w.\-]")

Document = dict[str, Any]


def build_document(
    functions: Sequence[AnyFunction],
    topics: Iterable[TopicSpec],
    *,
    title: str,
    version: str,
    brokers: Sequence[str] = (),
    registry: RegistrySettings | None = None,
) -> Document:
    """Creates the AsyncAPI document that describes which events `functions` consume and emit.

    `topics` has the settings of their topics. Each of `brokers` is a Kafka address, `HOST:PORT`.
    """
    registry = registry or RegistrySettings()
    specs = {spec.name: spec for spec in topics}
    flows = [
        (function, action, topic, [cls for cls in types if not plain.is_plain(cls)])
        for function in key_by.expand(functions)
        for action, topic, types in _list_flows(function, specs)
    ]
    channels: dict[str, dict[type[Event], None]] = {}
    for _, _, topic, types in flows:
        channels.setdefault(topic, {}).update(dict.fromkeys(types))
    classes = sorted(
        {cls for types in channels.values() for cls in types}, key=lambda cls: (cls.__event__.type, cls.__event__.topic)
    )
    message_keys = {cls: _choose_message_key(cls, classes) for cls in classes}
    as_json = [cls for cls in classes if cls.__event__.format != "avro"]
    references, json_schemas = models.build_json_schemas(as_json, "#/components/schemas/")
    asyncapi: Document = {
        "asyncapi": VERSION,
        "info": {"title": title, "version": version},
        "defaultContentType": CONTENT_TYPE,
        "channels": {
            _to_key(name): _build_channel(
                specs.get(name, TopicSpec(name=name)), [message_keys[cls] for cls in channels[name]]
            )
            for name in sorted(channels)
        },
        "operations": {
            f"{_to_key(function.name)}.{action}.{_to_key(topic)}": _build_operation(
                function, action, topic, [message_keys[cls] for cls in types]
            )
            for function, action, topic, types in flows
        },
        "components": {
            "messages": {message_keys[cls]: _build_message(cls, registry, references) for cls in classes},
            "schemas": {_HEADERS: _build_headers(registry), **json_schemas},
        },
    }
    if brokers:
        asyncapi["servers"] = {
            f"broker-{number}": _build_server(host, registry) for number, host in enumerate(brokers, 1)
        }
    return asyncapi


def _choose_message_key(cls: type[Event], classes: Iterable[type[Event]]) -> str:
    """Returns the type of `cls`, after its topic if one of `classes` has that type on another topic."""
    declared = cls.__event__
    topics = {other.__event__.topic for other in classes if other.__event__.type == declared.type}
    return _to_key(declared.type if len(topics) == 1 else f"{declared.topic}.{declared.type}")


def _to_key(name: str) -> str:
    """Converts `name` to a map key. AsyncAPI allows letters, digits, dots, dashes and underscores."""
    return _NOT_IN_KEYS.sub("_", name)


def _build_reference(*parts: str) -> dict[str, str]:
    return {"$ref": "#/" + "/".join(part.replace("~", "~0").replace("/", "~1") for part in parts)}


def _build_server(host: str, registry: RegistrySettings) -> Document:
    server: Document = {"host": host, "protocol": "kafka"}
    if registry.urls:
        server["bindings"] = {
            "kafka": {
                "schemaRegistryUrl": registry.urls[0],
                "schemaRegistryVendor": "confluent",
                "bindingVersion": BINDING_VERSION,
            }
        }
    return server


def _build_channel(spec: TopicSpec, message_keys: Sequence[str]) -> Document:
    binding: Document = {
        "topic": spec.name,
        "partitions": spec.partitions,
        "topicConfiguration": {
            "cleanup.policy": spec.cleanup.value.split(","),
            "retention.ms": -1 if spec.retention_ms is None else spec.retention_ms,
            "retention.bytes": -1 if spec.retention_bytes is None else spec.retention_bytes,
            "max.message.bytes": topic_config.compute_batch_bytes_max(spec.record_bytes_max),
        },
        "bindingVersion": BINDING_VERSION,
    }
    if spec.replication is not None:
        binding["replicas"] = spec.replication
    return {
        "address": spec.name,
        "messages": {name: _build_reference("components", "messages", name) for name in sorted(message_keys)},
        "bindings": {"kafka": binding},
    }


def _list_flows(function: AnyFunction, names: Collection[str]) -> Iterable[tuple[str, str, list[type[Event]]]]:
    """Yields what a function receives and sends: (action, topic, event types).

    `names` are the existing topics, for the function's topic patterns. The list of types is empty if the function
    handles undecoded records.
    """
    if function.topic_patterns:
        for topic in (source for source in function.resolve_sources(names) if source != function.retry_topic):
            yield "receive", topic, list(function.on)
    else:
        for topic in dict.fromkeys(map(function.get_input_topic, function.on)):
            yield "receive", topic, [cls for cls in function.on if function.get_input_topic(cls) == topic]
    for topic in function.resolve_outputs(names):
        emitted = [cls for cls in function.emits if cls.__event__.topic == topic]
        yield "send", topic, list(function.on) if isinstance(function, key_by.KeyByFunction) else emitted
    for topic in function.raw_topics:
        yield "receive", topic, []


def _build_operation(function: AnyFunction, action: str, topic: str, message_keys: Sequence[str]) -> Document:
    channel = "channels", _to_key(topic)
    operation: Document = {
        "action": action,
        "channel": _build_reference(*channel),
    }
    if message_keys:  # without this field, it refers to all messages of the channel
        operation["messages"] = [_build_reference(*channel, "messages", key) for key in message_keys]
    if function.summary:
        operation["summary"] = function.summary
    if action == "receive":
        group = {"type": "string", "enum": [function.name]}
        operation["bindings"] = {"kafka": {"groupId": group, "bindingVersion": BINDING_VERSION}}
    return operation


def _build_message(cls: type[Event], registry: RegistrySettings, references: dict[type[Event], Document]) -> Document:
    spec = cls.__event__
    binding: Document = {"bindingVersion": BINDING_VERSION}
    if spec.format == "avro":
        binding |= _build_schema_binding(registry)
    if spec.has_record_key:
        binding["key"] = {
            "type": "object",
            "description": f"A record with the fields {', '.join(list_paths(spec.key))}.",
        }
    elif spec.key is not None:
        binding["key"] = {"type": "string", "description": f"The field `{spec.key}` as text."}
    message: Document = {
        "name": spec.type,
        "title": cls.__name__,
        "contentType": cloudevents.CONTENT_TYPES[spec.format].decode(),
        "headers": {
            "allOf": [
                _build_reference("components", "schemas", _HEADERS),
                {"type": "object", "properties": {"ce_type": {"type": "string", "const": spec.type}}},
            ]
        },
        "payload": _build_payload(cls, references),
        "bindings": {"kafka": binding},
    }
    if doc := avro.get_summary(cls):
        message["summary"] = doc
    return message


def _build_schema_binding(registry: RegistrySettings) -> Document:
    """Describes where a record contains the id of its Avro schema."""
    by_header = registry.identifier is Identifier.HEADER
    binding: Document = {
        "schemaIdLocation": "header" if by_header else "payload",
        "schemaLookupStrategy": _STRATEGIES[registry.subjects],
    }
    if not by_header:
        binding["schemaIdPayloadEncoding"] = "confluent"
    return binding


def _build_payload(cls: type[Event], references: dict[type[Event], Document]) -> Document:
    if cls.__event__.format == "avro":
        return {"schemaFormat": AVRO_FORMAT, "schema": avro.build_schema(cls)}
    data = references[cls]
    if cls.__event__.format != "cloudevents":
        return data
    text = {"type": "string"}
    attributes = dict.fromkeys(("specversion", "id", "type", "source"), text)
    return {"type": "object", "properties": {**attributes, "data": data}, "required": [*attributes, "data"]}


def _build_headers(registry: RegistrySettings) -> Document:
    """Schema of the headers that every event has."""
    text = {"type": "string"}
    properties: Document = {
        "ce_specversion": {"type": "string", "const": "1.0"},
        "ce_id": {**text, "minLength": 1, "description": "The same for every delivery; use it to detect duplicates."},
        "ce_type": {**text, "minLength": 1},
        "ce_source": {**text, "format": "uri-reference", "minLength": 1},
        "ce_time": {**text, "format": "date-time"},
        "content-type": {
            "type": "string",
            "enum": sorted({content_type.decode() for content_type in cloudevents.CONTENT_TYPES.values()}),
        },
        "ce_correlationid": {
            **text,
            "description": "Id of the first event in the chain, which itself lacks this header.",
        },
        "ce_causationid": {**text, "description": "Id of the event whose handling emitted this one."},
        "traceparent": {**text, "description": "W3C Trace Context."},
    }
    required = ["ce_specversion", "ce_id", "ce_type", "ce_source", "content-type"]
    if registry.identifier is Identifier.HEADER:
        properties[avro.HEADER] = {**text, "description": "0x01 and the 16 bytes of the schema's GUID."}
        required.append(avro.HEADER)
    return {"type": "object", "properties": properties, "required": required}
