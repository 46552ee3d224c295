"""Generates a module for an existing topic: finds out what its records are, writes a class, and tries it on them."""

from __future__ import annotations

import collections
import contextlib
import json
import re
import sys
import textwrap
import types
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from sixfold.bus import Record
from sixfold.declaration.functions import Function
from sixfold.errors import UsageError
from sixfold.generate import event_class, inferred_schema
from sixfold.outcomes import Skip
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import DecodeError
from sixfold_events.formats import avro, canonical, connect, conversion, debezium, references
from sixfold_events.formats.avro import Schema
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry, UnknownSchemaError

_TRIAL_MODULE = "sixfold_generated"
_PADDED_BASE64 = re.compile(r"([A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]=")
_NO_SCHEMA_WARNING = (
    "The records have no schema, so the types of the columns are guesses. By default, Debezium writes a decimal as "
    "base64, and a date or time as a number. For the real types, set value.converter.schemas.enable=true in the "
    "connector. Or set decimal.handling.mode=string and time.precision.mode=isostring, and declare such columns as "
    "Decimal, date or datetime."
)
_INTEGER_NOTE = "Go and JavaScript write 5.0 as 5. If an int can have a fraction, declare it as float."


class Module(NamedTuple):
    """A generated module."""

    source: str
    problem: str
    """Why its function cannot read the topic; empty if it can."""
    warnings: list[str]


class Content(NamedTuple):
    """A key or a value, decoded without a class."""

    data: Any
    format: str = "json"
    schema: Schema | None = None


class _Sample(NamedTuple):
    record: Record
    key: Any
    value: Content
    type: str
    """The CloudEvents type; empty if the record names none."""

    @property
    def name(self) -> str:
        """Tells the types of a shared topic apart."""
        return self.type or str((self.value.schema or {}).get("name", ""))

    @property
    def row(self) -> dict[str, Any]:
        """The fields of the value, without Debezium's envelope."""
        data = self.value.data if isinstance(self.value.data, dict) else {}
        row = (data.get("after") or data.get("before")) if debezium.is_envelope(data) else data
        return row if isinstance(row, dict) else {}


def read_key(record: Record, registry: TypeRegistry) -> Content:
    """Raises DecodeError and UnknownSchemaError."""
    return _read(record.key, (), registry, f"{record.topic}-key")


def read_value(record: Record, registry: TypeRegistry) -> Content:
    """Raises DecodeError and UnknownSchemaError."""
    return _read(record.value, record.headers, registry, f"{record.topic}-value")


def _read(
    encoded: bytes | None, headers: Sequence[cloudevents.Header], registry: TypeRegistry, subject: str
) -> Content:
    if encoded is None:
        return Content(None)
    if any(name.startswith("apicurio.value.") for name, _ in headers):
        avro.read_schema_id(encoded, headers)  # its error names the settings, and the value could pass for text
    untyped_headers = [(name, value) for name, value in headers if name != "ce_type"]
    data = registry.decode_any(encoded, untyped_headers, subject=subject)
    schema: Any = registry.get_record_schema(encoded, headers, subject)  # a union is a list
    if schema:
        if isinstance(schema, list) and (name := registry.record_name(encoded, headers, subject)):
            branch = next((branch for branch in schema if avro.get_record_name(branch) == name), schema)
            schema = references.inline(json.dumps(branch), [json.dumps(schema)])  # it can use the types of others
        return Content(data, "avro", schema)
    if isinstance(data, dict) and data.keys() == {"schema", "payload"} and isinstance(data["schema"], dict):
        return Content(data["payload"], "connect-json", connect.to_avro_schema(data["schema"]))
    return Content(data)


def generate(topic: str, records: Sequence[Record], registry: TypeRegistry, registered: Mapping[str, Any]) -> Module:
    """Returns a module with a function for `topic`. Raises UsageError if nothing describes its values.

    `registry` has the schemas of `records`. `registered` has the latest schemas of the `key` and the `value`, if any.
    """
    for part in ("key", "value"):
        names = [avro.get_record_name(registered[part])] if part in registered else []
        registry.set_record_names(f"{topic}-{part}", names)
    all_samples, reason = _read_samples(records, registry)
    samples = [sample for sample in all_samples if sample.name == all_samples[-1].name]
    newest = samples[-1].value if samples else Content(None, "avro")
    schema = _choose_schema(newest, registered.get("value"))
    if not samples and schema is None:
        if annotation := _select_annotation(records):
            source = event_class.write_function(topic, annotation)
            return Module(source, _find_problem(source, records, registry), [])
        advice = reason or "publish one, or name its schema registry with --registry"
        raise UsageError(f"{topic} has no record with a JSON object or a known Avro schema; {advice}")

    is_envelope = debezium.is_envelope(_index_fields(schema) or newest.data or {})
    row_schema = _describe_row(topic, schema, samples, is_envelope=is_envelope)
    record_key = _find_record_key(samples) if samples else tuple(_index_fields(registered.get("key")))
    key = record_key or find_key_field([(sample.record.key, sample.row) for sample in samples if sample.row])
    if not _index_fields(row_schema).keys() >= set(key):
        key = ()
    has_rows = bool(key) and (is_envelope or bool(record_key))

    warnings = _list_column_warnings(samples) if schema is None and (has_rows or is_envelope) else []
    warnings += _list_type_warnings(samples) if schema is None else []
    has_guessed_integers = schema is None and "long" in conversion.iter_types(row_schema)
    notes = [_INTEGER_NOTE] if has_guessed_integers else []
    if has_rows:
        schema = _adjust_columns(row_schema, key, samples)
    elif schema is None:
        schema = _infer_event(topic, samples, row_schema if is_envelope else None)
    event_type = samples[-1].type if samples else ""
    is_plain = newest.format == "json" and not (event_type or has_rows or is_envelope)
    options = event_class.Options(topic, newest.format, key, has_rows, event_type, is_plain)
    comments = [f"# {line}\n" for note in warnings + notes for line in textwrap.wrap(note, 86)]
    source = "".join(comments) + event_class.write_module(schema, options)

    tried = records if has_rows or not samples else [sample.record for sample in samples]
    other_count = sum(record.value is not None for record in records) - len(samples)
    if other_count and samples and not has_rows:
        warnings.append(f"{other_count} of {len(records)} records have another type or format, and need another class.")
    return Module(source, _find_problem(source, tried, registry), warnings)


def _select_annotation(records: Sequence[Record]) -> str:
    """Returns the narrowest built-in type of values without fields; empty if there are none, or they name a schema."""
    values = [record.value for record in records if record.value is not None]
    has_schema_headers = any("schema" in name or "apicurio" in name for record in records for name, _ in record.headers)
    if not values or has_schema_headers or all(map(avro.count_schema_id_bytes, values)):
        return ""
    for hint in (int, float, list):
        with contextlib.suppress(msgspec.DecodeError):
            for value in values:
                msgspec.json.decode(value, type=hint)
            return hint.__name__
    return "str" if all(value.decode(errors="replace").encode() == value for value in values) else "bytes"


def _read_samples(records: Sequence[Record], registry: TypeRegistry) -> tuple[list[_Sample], str]:
    """Returns the records whose values have fields, oldest first, and the last reason why one cannot be decoded."""
    samples = []
    reason = ""
    for record in sorted(records, key=lambda record: record.timestamp_ms):
        try:
            value = read_value(record, registry)
        except DecodeError as error:
            advice = "; for Avro, name its schema registry with --registry. A class for Protobuf is written by hand"
            reason = f"{error}{advice}" if isinstance(error, UnknownSchemaError) else str(error)
            continue
        key = None
        with contextlib.suppress(DecodeError):
            key = read_key(record, registry).data
        if isinstance(value.data, dict):
            event_type = cloudevents.parse_attributes(record.headers, value=record.value).type
            samples.append(_Sample(record, key, value, event_type))
    return samples, reason


def _choose_schema(newest: Content, registered: Any) -> Schema | None:
    """Prefers the registered schema, which can be newer than all samples, unless it describes something else."""
    own = _find_record(newest.schema)
    latest = _find_record(registered) if newest.format == "avro" else None
    return latest if latest and (own is None or own["name"] == latest["name"]) else own


def _find_record(schema: Any) -> Schema | None:
    """Returns the record that `schema` is, or the first record of a union."""
    branches = schema if isinstance(schema, list) else [schema]
    return next((branch for branch in branches if isinstance(branch, dict) and "fields" in branch), None)


def _index_fields(schema: Any) -> dict[str, Any]:
    """Returns the types of a record's fields by name; nothing for another schema."""
    record = _find_record(schema)
    return {field["name"]: field["type"] for field in record["fields"]} if record else {}


def _describe_row(topic: str, schema: Schema | None, samples: Sequence[_Sample], *, is_envelope: bool) -> Schema:
    """Returns the schema that the topic's rows have, if it is a topic of rows."""
    name = event_class.to_pascal_case(topic.rpartition(".")[2]) or "Row"
    if schema is None:
        return inferred_schema.infer_record([sample.row for sample in samples], name, is_nullable=True)
    row_schema = canonical.expand_names(schema)
    if is_envelope:
        fields = _index_fields(row_schema)
        row_schema = _find_record(fields.get("before")) or _find_record(fields.get("after")) or {"fields": []}
    return {"type": "record", "name": name, "fields": row_schema["fields"]}


def _find_record_key(samples: Sequence[_Sample]) -> tuple[str, ...]:
    """Returns the fields of the key, if each key is a record that repeats fields of its row."""
    names: tuple[str, ...] = ()
    for sample in samples:
        if sample.row:
            if not isinstance(sample.key, dict) or not sample.key.items() <= sample.row.items():
                return ()
            names = tuple(sample.key)
    return names


def find_key_field(samples: Sequence[tuple[bytes | None, Mapping[str, Any]]]) -> tuple[str, ...]:
    """Returns the first field that equals the record's key in all samples, or no field."""
    candidates = [{name for name, value in data.items() if str(value).encode() == key} for key, data in samples if key]
    common = set.intersection(*candidates) if candidates else set()
    return tuple(name for name in samples[0][1] if name in common)[:1] if common else ()


def _adjust_columns(row_schema: Schema, key: Sequence[str], samples: Sequence[_Sample]) -> Schema:
    """Makes the columns of the key required, and those optional that older rows lack."""
    rows = [sample.row for sample in samples if sample.row]
    fields = []
    for field in row_schema["fields"]:
        branches = field["type"] if isinstance(field["type"], list) else [field["type"]]
        if field["name"] in key:
            fields.append({"name": field["name"], "type": [branch for branch in branches if branch != "null"]})
        elif any(field["name"] not in row for row in rows):
            fields.append({**field, "type": [*branches, "null"]})
        else:
            fields.append(field)
    return {**row_schema, "fields": fields}


def _infer_event(topic: str, samples: Sequence[_Sample], row_schema: Schema | None) -> Schema:
    """Returns a schema for the whole values. `row_schema` is given for the envelopes of a table without a key."""
    values = [sample.value.data for sample in samples]
    if row_schema is None:
        return inferred_schema.infer_record(values, event_class.to_pascal_case(topic) or "Record")
    envelope = inferred_schema.infer_record(values, f"{row_schema['name']}Change", is_nullable=True)
    rows = [{"name": "before", "type": ["null", row_schema]}, {"name": "after", "type": ["null", row_schema["name"]]}]
    others = [field for field in envelope["fields"] if field["name"] not in ("before", "after")]
    return {**envelope, "fields": rows + others}


def _list_column_warnings(samples: Sequence[_Sample]) -> list[str]:
    names = {name for sample in samples for name, value in sample.row.items() if _is_base64(value)}
    if not names:
        return [_NO_SCHEMA_WARNING]
    return [_NO_SCHEMA_WARNING, f"These columns seem to hold base64: {', '.join(map(ascii, sorted(names)))}."]


def _list_type_warnings(samples: Sequence[_Sample]) -> list[str]:
    """Names the fields that get the type `Any`, although a malformed record may be the only reason."""
    type_names = collections.defaultdict(set)
    for sample in samples:
        for name, value in sample.row.items():
            if value is not None:
                type_names[name].add("float" if type(value) is int else type(value).__name__)
    return [
        f"The field {name!a} has values of the types {' and '.join(sorted(names))}, so it accepts any value. If "
        "some records are malformed, give it the right type; they then become dead letters."
        for name, names in type_names.items()
        if len(names) > 1
    ]


def _is_base64(value: Any) -> bool:
    if isinstance(value, dict):
        return value.keys() == {"scale", "value"}
    return isinstance(value, str) and _PADDED_BASE64.fullmatch(value) is not None


def _find_problem(source: str, records: Sequence[Record], registry: TypeRegistry) -> str:
    """Runs a generated module, and decodes `records` as its worker would. Returns why that fails; empty if it works."""
    module = sys.modules[_TRIAL_MODULE] = types.ModuleType(_TRIAL_MODULE)
    try:
        code = compile(source, _TRIAL_MODULE, "exec", dont_inherit=True)
        exec(code, vars(module))  # noqa: S102 (untrusted text is in it only as names and literals)
        (function,) = (value for value in vars(module).values() if isinstance(value, Function))
        TypeRegistry(function.event_classes)
        decoder = create_decoder(function, registry)
        for record in records:
            event = decoder.decode(record)
            if isinstance(event, Skip) and event.type_name:
                return f"it skips the record {record.partition}:{record.offset} (of the type {event.type_name})"
    except Exception as error:
        return str(error) or type(error).__name__
    finally:
        del sys.modules[_TRIAL_MODULE]
    return ""
