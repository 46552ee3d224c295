"""Makes the values of other producers fit the fields that an event class declares.

fastavro converts a value by the writer's logical type and ignores the reader's schema: a `uuid` becomes a UUID even if
the class has a `str`. So the writer's schema is changed before use: a logical type is kept only if the reader's field
has one. Java's library reads the same values. Avro does not read an enum as a string, nor a fixed as bytes. Here it
does: the reader's schema gets the writer's type.

============================================  ==============  ==================================================
writer's field                                class           result
============================================  ==============  ==================================================
string uuid; int or long with any time type   `str`, `int`    the text or number on the wire
bytes decimal                                 `bytes`         the unscaled bytes
bytes decimal                                 `str`           the number as text, for example `12.50`
long timestamp-millis, -micros or -nanos      `datetime`      the time, truncated to microseconds
int date                                      `datetime`      midnight UTC
int or long without one, or a time of day     `datetime`      error: it does not define a time
int or long without the same logical type     `date`, `time`  error
enum                                          `str`, `Enum`   the symbol
fixed                                         `bytes`         its bytes
============================================  ==============  ==================================================
"""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, NamedTuple

import fastavro.read

from sixfold_events import canonical
from sixfold_events.connect import DECIMAL_MAX

EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_PREFIX = "sixfold-"
"""Prefix of logical types that exist only in changed schemas."""
_PATH_KEY = "sixfold.place"
_ACTUAL_KEY = "sixfold.found"
_EXPECTED_KEY = "sixfold.wanted"
_LOGICAL_OF = {
    "timestamp-micros": ("timestamp-millis", "timestamp-micros", "local-timestamp-millis", "local-timestamp-micros"),
    "time-micros": ("time-millis", "time-micros"),
    "date": ("date",),
}
"""For each logical type in a reader's schema: the logical types of writers that fastavro converts to the same Python
type."""
_EXPECTED = {
    "timestamp-micros": "a datetime needs the logicalType timestamp-millis, -micros or -nanos",
    "time-micros": "a time needs the logicalType time-millis or time-micros",
    "date": "a date needs the logicalType date",
}


def as_read_by(reader: Any, writer: Any) -> Any:
    """Returns a copy of the Avro schema `writer` with its logical types adapted to the schema `reader`.

    fastavro converts values by the writer's logical types only. With the copy, it returns the types that the reader
    expects.
    """
    records = _match_records(reader, canonical.expand_names(writer))
    return _adapt_writer(writer, reader, records, path="", namespace="")


def as_written_by(reader: Any, writer: Any) -> Any:
    """Returns a copy of the Avro schema `reader` that can read the enum and fixed fields of the schema `writer`.

    Where `writer` has an enum or a fixed and `reader` has a string or bytes, the copy gets the writer's type. Returns
    `reader` itself if `writer` has no enum or fixed.
    """
    named_types = {_strip_namespace(definition["name"]): definition for definition in _iter_definitions(writer)}
    named_types |= {definition["name"]: definition for definition in _iter_definitions(writer)}
    if not any(definition["type"] in _NAMED_VALUES for definition in named_types.values()):
        return reader
    return _adapt_reader(reader, writer, named_types, set())


_NAMED_VALUES = {"enum": "string", "fixed": "bytes"}
"""For each named type in a writer's schema: the type of a reader's field that can store its values."""


def _adapt_reader(reader: Any, writer: Any, named_types: dict[str, Any], used: set[str]) -> Any:
    if isinstance(reader, list):
        branches = [branch for branch in writer if branch != "null"] if isinstance(writer, list) else [writer]
        return [
            branch if branch == "null" or len(branches) != 1 else _adapt_reader(branch, branches[0], named_types, used)
            for branch in reader
        ]
    if isinstance(writer, list):
        branches = [branch for branch in writer if branch != "null"]
        return _adapt_reader(reader, branches[0], named_types, used) if len(branches) == 1 else reader
    if isinstance(writer, str):
        writer = named_types.get(writer) or named_types.get(_strip_namespace(writer), writer)
    kind = writer["type"] if isinstance(writer, dict) else writer
    target = reader["type"] if isinstance(reader, dict) else reader
    if _NAMED_VALUES.get(kind) == target:
        name = (
            writer["name"]
            if "." in writer["name"]
            else ".".join(filter(None, (writer.get("namespace"), writer["name"])))
        )
        if name in used:
            return name
        used.add(name)
        # One class may read records of two namespaces. A default would replace the symbols of the other one's enum.
        return {key: value for key, value in writer.items() if key != "default"} | {"name": name}
    for container, part in (("array", "items"), ("map", "values")):
        if kind == container == target:
            return {**reader, part: _adapt_reader(reader[part], writer[part], named_types, used)}
    if kind != target or kind != "record":
        return reader
    writer_types = {field["name"]: field["type"] for field in writer["fields"]}
    fields = []
    for field in reader["fields"]:
        writer_type = next(
            (writer_types[name] for name in (field["name"], *field.get("aliases", ())) if name in writer_types), None
        )
        changed = field["type"] if writer_type is None else _adapt_reader(field["type"], writer_type, named_types, used)
        attributes = (
            {name: value for name, value in field.items() if name != "default"} if changed != field["type"] else field
        )
        fields.append({**attributes, "type": changed})
    return {**reader, "fields": fields}


def _iter_definitions(schema: Any) -> Iterator[Any]:
    """All named types that are defined in `schema`."""
    if isinstance(schema, list):
        for branch in schema:
            yield from _iter_definitions(branch)
    elif isinstance(schema, dict):
        if "name" in schema:
            yield schema
        for field in schema.get("fields", ()):
            yield from _iter_definitions(field["type"])
        yield from _iter_definitions(schema.get("items", schema.get("values")))


def _iter_records(schema: Any) -> Iterator[Any]:
    """Yields all Avro record types that are defined in `schema`."""
    return (definition for definition in _iter_definitions(schema) if definition["type"] == "record")


def _strip_namespace(name: str) -> str:
    return name.rpartition(".")[2]


class _RecordMatch(NamedTuple):
    """How the reader uses a record type of the writer."""

    path: str
    """The first field in which the reader reads it."""
    reader_types: dict[str, Any]
    """The reader's type for each field name and alias."""


_CONTAINERS = {"array": ("items", "[]"), "map": ("values", "{}")}
"""For each container: the attribute with the type of its elements, and its suffix in a path."""


def _match_records(reader: Any, writer: Any) -> dict[str, _RecordMatch]:
    """Returns the record types of `writer` that `reader` reads, by full name. `writer` must have full names.

    Avro matches records by their names without namespaces. A type is defined only once, maybe in a skipped field.
    """
    reader_fields = {_strip_namespace(record["name"]): record["fields"] for record in _iter_records(reader)}
    definitions = {record["name"]: record for record in _iter_records(writer)}
    matches: dict[str, _RecordMatch] = {}

    def visit(schema: Any, path: str) -> None:
        if isinstance(schema, list):
            for branch in schema:
                visit(branch, path)
        elif isinstance(schema, str):
            if schema in definitions:
                visit_record(definitions[schema], path)
        elif schema["type"] in _CONTAINERS:
            part, suffix = _CONTAINERS[schema["type"]]
            visit(schema[part], path + suffix)
        elif schema["type"] in ("record", "error"):
            visit_record(schema, path)

    def visit_record(record: Any, path: str) -> None:
        if record["name"] in matches:
            return
        fields = reader_fields.get(_strip_namespace(record["name"]), ())
        reader_types = {name: field["type"] for field in fields for name in (field["name"], *field.get("aliases", ()))}
        matches[record["name"]] = _RecordMatch(path, reader_types)
        for field in record["fields"]:
            if field["name"] in reader_types:
                visit(field["type"], _join_path(path, field["name"]))

    visit(writer, "")
    return matches


def _adapt_writer(writer: Any, reader: Any, records: dict[str, _RecordMatch], path: str, namespace: str) -> Any:
    """`reader` is None for a field that the reader skips. `namespace` is that of the enclosing record."""
    if isinstance(writer, list):
        return [_adapt_writer(branch, reader, records, path, namespace) for branch in writer]
    if isinstance(reader, list):  # an Optional field: None or one type
        reader = next(branch for branch in reader if branch != "null")
    kind = writer["type"] if isinstance(writer, dict) else writer
    if kind in ("record", "error"):
        return _adapt_record(writer, records, namespace)
    for container, (part, suffix) in _CONTAINERS.items():
        if kind == container:
            inner = reader.get(part) if isinstance(reader, dict) else None
            return {**writer, part: _adapt_writer(writer[part], inner, records, path + suffix, namespace)}
    return writer if reader is None else _adapt_value(writer, kind, reader, path)


def _adapt_record(writer: Any, records: dict[str, _RecordMatch], enclosing_namespace: str) -> Any:
    full_name = canonical.qualify(writer["name"], writer.get("namespace"), enclosing_namespace)
    namespace, _, _ = full_name.rpartition(".")
    match = records.get(full_name, _RecordMatch("", {}))
    fields = []
    for field in writer["fields"]:
        reader_type = match.reader_types.get(field["name"])
        path = _join_path(match.path, field["name"])
        field_type = _adapt_writer(field["type"], reader_type, records, path, namespace)
        fields.append({**field, "type": field_type})
    return {name: value for name, value in writer.items() if not name.startswith("__")} | {"fields": fields}


def _join_path(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _adapt_value(writer: Any, kind: Any, reader: Any, path: str) -> Any:
    """Adapts the Avro type of a simple field in the writer's schema to the reader's schema.

    Returns `writer` with its logical type kept, changed or removed, so that decoding gives the value that `reader`
    expects.
    """
    logical = writer.get("logicalType") if isinstance(writer, dict) else None
    without_logical = {name: value for name, value in writer.items() if name != "logicalType"} if logical else writer
    expected = reader.get("logicalType") if isinstance(reader, dict) else None
    if expected in _LOGICAL_OF:
        if logical in _LOGICAL_OF[expected] or kind not in ("int", "long"):
            return writer
        if expected == "timestamp-micros" and logical in ("timestamp-nanos", "date"):
            return {**writer, "logicalType": _PREFIX + logical}
        return {
            "type": kind,
            "logicalType": f"{_PREFIX}rejected",
            _PATH_KEY: path,
            _ACTUAL_KEY: logical,
            _EXPECTED_KEY: expected,
        }
    if expected is not None:  # a uuid or decimal
        return writer
    target = reader["type"] if isinstance(reader, dict) else reader
    if logical == "decimal" and target == "string":
        return {**writer, "logicalType": f"{_PREFIX}decimal"}
    return without_logical


def _read_nanos_as_datetime(value: int, _writer: Any, _reader: Any) -> datetime.datetime:
    return EPOCH + datetime.timedelta(microseconds=value // 1000)


def _read_date_as_datetime(value: int, _writer: Any, _reader: Any) -> datetime.datetime:
    return EPOCH + datetime.timedelta(days=value)


def _read_decimal_as_text(value: bytes, writer: Any, _reader: Any) -> str:
    scale = writer.get("scale", 0)
    if max(len(value), scale) > DECIMAL_MAX:
        raise ValueError(
            f"a decimal with {len(value):,} bytes and scale {scale:,} cannot be converted to text, the limit "
            f"is {DECIMAL_MAX:,} for each; declare the field as bytes"
        )
    unscaled = Decimal(int.from_bytes(value, "big", signed=True)).as_tuple()
    return f"{Decimal((unscaled.sign, unscaled.digits, -scale)):f}"


def _reject(_value: int, writer: Any, _reader: Any) -> Any:
    actual = writer[_ACTUAL_KEY] or "none, so its unit is unknown"
    raise ValueError(
        f"{writer[_PATH_KEY]} is a {writer['type']}, but {_EXPECTED[writer[_EXPECTED_KEY]]}, found {actual}; add it to the "
        "producer's schema, or declare the field as int"
    )


# This is how fastavro supports additional logical types.
fastavro.read.LOGICAL_READERS.update(
    {
        f"long-{_PREFIX}timestamp-nanos": _read_nanos_as_datetime,
        f"int-{_PREFIX}date": _read_date_as_datetime,
        f"bytes-{_PREFIX}decimal": _read_decimal_as_text,
        f"int-{_PREFIX}rejected": _reject,
        f"long-{_PREFIX}rejected": _reject,
    }
)
