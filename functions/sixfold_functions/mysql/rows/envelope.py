"""Encodes changes of table rows as events in Debezium's format (its "envelope").

It creates the Avro schemas of a table, the records for each change, and the source code of an event class that reads
them.

Source: Debezium's documentation, "Debezium connector for MariaDB", section "Data change events".
"""

from __future__ import annotations

import io
import json
import keyword
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import fastavro
import msgspec

from sixfold.bus import binding
from sixfold.bus.base import NewRecord
from sixfold_events.formats import avro
from sixfold_events.records import cloudevents
from sixfold_events.types.mysql import RowSubscription
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.columns import CORRECTION_ADVICE, ColumnKind, RowError, UnreadableValue
from sixfold_functions.mysql.replication.tables import Row, Table

CREATE = "c"
UPDATE = "u"
DELETE = "d"
READ = "r"
TRUNCATE = "t"
STREAMED = "false"
FIRST = "first"
MIDDLE = "true"
LAST = "last"
"""The values of `source.snapshot`."""
_TYPES: dict[ColumnKind, tuple[Any, str]] = {
    ColumnKind.INTEGER: ("long", "int"),
    ColumnKind.FLOAT: ("double", "float"),
    ColumnKind.DECIMAL: ("string", "str"),  # with Avro's decimal, a column could not change its precision
    ColumnKind.TEXT: ("string", "str"),
    ColumnKind.BYTES: ("bytes", "bytes"),
    ColumnKind.SET: ({"type": "array", "items": "string"}, "list[str]"),
    ColumnKind.DATE: ({"type": "int", "logicalType": "date"}, "datetime.date"),
    ColumnKind.DATETIME: ({"type": "long", "logicalType": "local-timestamp-micros"}, "datetime.datetime"),
    ColumnKind.TIMESTAMP: ({"type": "long", "logicalType": "timestamp-micros"}, "datetime.datetime"),
    ColumnKind.TIME: ("long", "int"),  # Avro's time ends at 24 hours
}
"""The Avro type and the Python type of each kind of column."""
_SOURCE = {
    **dict.fromkeys(("version", "connector", "name"), "string"),
    "ts_ms": "long",
    **dict.fromkeys(("snapshot", "db", "sequence"), "string"),
    **dict.fromkeys(("ts_us", "ts_ns"), "long"),
    "table": "string",
    "server_id": "long",
    **dict.fromkeys(("gtid", "file"), "string"),
    "pos": "long",
    "row": "int",
    "thread": "long",
    "query": "string",
}
_OPTIONAL_IN_SOURCE = ("snapshot", "sequence", "ts_us", "ts_ns", "table", "gtid", "thread", "query")
_TRANSACTION = {"id": "string", "total_order": "long", "data_collection_order": "long"}
"""Debezium fills this record only if it publishes a topic of transactions. Here it is always null."""
_LONG_MAX = 2**63 - 1
_ROW_MODULE = '''{imports}from sixfold import Context, Event, Tombstone, function


class {cls}(Event, topic="{topic}", key={key}, rows=True):
    """A row of the table."""

{fields}


@function(on={cls})
async def handle_{name}(row: {cls} | Tombstone, ctx: Context) -> None:
    if isinstance(row, Tombstone):
        ctx.log.info("row deleted", row_key=ctx.row_key)
    else:
        ctx.log.info("row changed", row=row)
'''
_ENVELOPE_MODULE = '''{imports}from typing import Literal

import msgspec

from sixfold import Context, Event, function


class Value(msgspec.Struct, kw_only=True):
    """A row of the table."""

{fields}


class Source(msgspec.Struct, kw_only=True):
    """The transaction of a change."""

    gtid: str | None = None
    ts_ms: int
    snapshot: str | None = None


class Envelope(Event, topic="{topic}", type="{topic}"):
    """A change: create, update, delete, read by a snapshot, or truncate."""

    before: Value | None = None
    after: Value | None = None
    source: Source
    op: Literal["c", "u", "d", "r", "t"]


@function(on=Envelope)
async def handle_{name}(change: Envelope, ctx: Context) -> None:
    ctx.log.info("row changed", op=change.op, before=change.before, after=change.after)
'''
_RESERVED_IN_CLASS = ("datetime", "msgspec", "int", "float", "str", "bytes", "list")


class RowChange(NamedTuple):
    """A change of one row, or of all rows of a table."""

    op: str
    before: Row | None
    after: Row | None
    gtid: Gtid
    number: int
    """The number of earlier changes to this table in the same transaction or snapshot."""
    at_ms: int
    snapshot: str = STREAMED
    """Its position in a snapshot."""


def _to_avro_name(name: str) -> str:
    return re.sub(r"\W|^(?=\d)", "_", name, flags=re.ASCII)


def _make_unique(names: dict[str, str]) -> dict[str, str]:
    """Returns `names`, a map from old to new names, with `_` appended to new names until they are unique.

    A new name that equals its old name stays as it is.
    """
    used_names = {old for old, new in names.items() if old == new}
    unique_names = {}
    for old, new in names.items():
        unique_names[old] = new
        while old != new and unique_names[old] in used_names:
            unique_names[old] += "_"
        used_names.add(unique_names[old])
    return unique_names


def _build_times(time_ms: int) -> dict[str, int]:
    return {"ts_ms": time_ms, "ts_us": time_ms * 1000, "ts_ns": time_ms * 1_000_000}


def _build_field(name: str, avro_type: Any, *, optional: bool) -> avro.Schema:
    return (
        {"name": name, "type": ["null", avro_type], "default": None} if optional else {"name": name, "type": avro_type}
    )


class Envelope:
    """Builds the Avro schemas and the records for row changes of one MySQL table, for one version of its columns."""

    def __init__(self, database: str, subscription: RowSubscription, table: Table) -> None:
        self._subscription = subscription
        self._key = table.key
        self._names = _make_unique({name: _to_avro_name(name) for name, _ in table.columns})
        integers = [name for name, kind in table.columns if kind is ColumnKind.INTEGER]
        self._as_string = [name for name in integers if name in subscription.as_string]
        self._longs = [name for name in integers if name not in subscription.as_string]
        self._types = {
            name: _TYPES[ColumnKind.TEXT if name in self._as_string else kind] for name, kind in table.columns
        }
        self.schemas = {"value": self._build_value_schema()} | ({"key": self._build_key_schema()} if table.key else {})
        """The schemas by the suffix of their subject in a schema registry: `value` and `key`."""
        self.prefixes: dict[str, bytes] = {}
        """For each schema, the bytes with its id that come before the Avro body. The caller sets them."""
        self._parsed = {part: fastavro.parse_schema(schema) for part, schema in self.schemas.items()}
        self._source = {"version": "1", "connector": "mariadb", "name": database, "file": "", "pos": 0}
        self._source |= {"db": subscription.schema, "table": subscription.table}
        self._origin = f"/mysql/{database}/{subscription.topic}"

    def _record(self, name: str, fields: list[avro.Schema], namespace: str = "") -> avro.Schema:
        namespace = namespace or ".".join(_to_avro_name(part) or "_" for part in self._subscription.topic.split("."))
        return {"type": "record", "name": name, "namespace": namespace, "fields": fields}

    def _build_key_schema(self) -> avro.Schema:
        return self._record(
            "Key", [_build_field(self._names[name], self._types[name][0], optional=False) for name in self._key]
        )

    def _build_value_schema(self) -> avro.Schema:
        # Optional fields keep all versions of a table compatible, unless a column gets another type.
        row = self._record(
            "Value",
            [_build_field(self._names[name], avro_type, optional=True) for name, (avro_type, _) in self._types.items()],
        )
        source = [
            _build_field(name, avro_type, optional=name in _OPTIONAL_IN_SOURCE) for name, avro_type in _SOURCE.items()
        ]
        transaction = [_build_field(name, avro_type, optional=False) for name, avro_type in _TRANSACTION.items()]
        fields = [
            _build_field("before", row, optional=True),
            _build_field("after", f"{row['namespace']}.Value", optional=True),
            _build_field("source", self._record("Source", source, "io.debezium.connector.mariadb"), optional=False),
            _build_field("transaction", self._record("block", transaction, "event"), optional=True),
            _build_field("op", "string", optional=False),
            *(_build_field(name, "long", optional=True) for name in ("ts_ms", "ts_us", "ts_ns")),
        ]
        return self._record("Envelope", fields)

    def list_changed_fields(self, earlier: avro.Schema) -> list[str]:
        """Returns the names of the row's fields whose type has changed since the topic's older schema `earlier`."""
        try:
            old = {field["name"]: field["type"][1] for field in earlier["fields"][0]["type"][1]["fields"]}
        except LookupError, TypeError:
            return []  # another program has registered that schema
        new = {self._names[name]: avro_type for name, (avro_type, _) in self._types.items()}
        return [name for name in new if old.get(name, new[name]) != new[name]]

    def generate_module(self) -> str:
        """Returns the source code of a Python module with the table's event class and a function that consumes it.

        The class describes a row. Without a key, rows have no identity, so it describes a change.
        """

        def to_python_name(name: str) -> str:
            name = re.sub("^__+", "_", name)
            return f"{name}_" if keyword.iskeyword(name) or name in _RESERVED_IN_CLASS else name

        lines = []
        python = _make_unique({name: to_python_name(name) for name in self._names.values()})
        for column, name in self._names.items():
            hint = self._types[column][1]
            if column in self._key:
                suffix = "" if python[name] == name else f' = msgspec.field(name="{name}")'
            else:
                default = "None" if python[name] == name else f'msgspec.field(default=None, name="{name}")'
                suffix = f" | None = {default}"
            lines.append(f"    {python[name]}: {hint}{suffix}")
        fields = "\n".join(lines)
        topic = self._subscription.topic
        parts = {"fields": fields, "topic": topic, "name": _to_avro_name(topic).lower()}
        has_set_in_key = any(self._types[column] == _TYPES[ColumnKind.SET] for column in self._key)
        if not self._key or has_set_in_key:  # key= takes no list
            return _ENVELOPE_MODULE.format(imports="import datetime\n" if "datetime." in fields else "", **parts)
        imports = "".join(f"import {module}\n\n" for module in ("datetime", "msgspec") if f"{module}." in fields)
        key = ", ".join(f'"{python[self._names[column]]}"' for column in self._key)
        words = re.findall("[A-Za-z][A-Za-z0-9]*", self._subscription.table)
        class_name = "".join(word.capitalize() for word in words) + "Row"
        return _ROW_MODULE.format(
            imports=imports, cls=class_name, key=key if len(self._key) == 1 else f"({key})", **parts
        )

    def format_keys(self, change: RowChange) -> list[str]:
        """Returns the row's key as JSON, and then its new key if the change has one. Without a key, the text is empty."""
        keys = [self._format_key(row) for row in (change.before, change.after) if row and self._key]
        return list(dict.fromkeys(keys)) or [""]

    def _format_key(self, row: Row) -> str:
        key = {name: row[name] for name in self._key}
        for name, value in key.items():
            if isinstance(value, UnreadableValue):
                key[name] = value.data.decode("ascii", "backslashreplace")
        return json.dumps(msgspec.to_builtins(key))

    def records(self, change: RowChange, now_ms: int) -> list[NewRecord]:
        """Converts a row change to bus records. The same change always gives the same ids. Raises RowError."""
        return list(self._records(change, now_ms))

    def _records(self, change: RowChange, now_ms: int) -> Iterator[NewRecord]:
        after = self._to_datum(change.after)
        before = self._to_datum(change.before, " before the change")
        old_key = self._encode_key(before)
        new_key = self._encode_key(after)
        event_id = f"{change.gtid}:{'' if change.snapshot == STREAMED else READ}{change.number}"
        op = change.op
        if op == DELETE or (op == UPDATE and old_key != new_key):
            value = self._encode_value(change, DELETE, before, None, now_ms)
            yield self._new_record(change, event_id if op == DELETE else f"{event_id}:delete", old_key, value)
            if old_key is not None:
                yield self._new_record(change, f"{event_id}:tombstone", old_key, None)
            op = CREATE
            before = None
        if change.op != DELETE:
            yield self._new_record(change, event_id, new_key, self._encode_value(change, op, before, after, now_ms))

    def _to_datum(self, row: Row | None, error_context: str = "") -> Row | None:
        if row is None:
            return None
        for name, value in row.items():
            if isinstance(value, UnreadableValue):
                raise RowError(f"column {name}{error_context}: {value.reason}")
        for name in self._longs:
            if (row[name] or 0) > _LONG_MAX:
                raise RowError(
                    f"expected a number below 2^63 in column {name}, found {row[name]}; subscribe the table again "
                    f"with --as-string {name} --snapshot"
                )
        texts = {self._names[name]: str(row[name]) for name in self._as_string if row[name] is not None}
        return {self._names[name]: value for name, value in row.items()} | texts

    def _encode_key(self, datum: Row | None) -> bytes | None:
        if datum is None or not self._key:
            return None
        if any(datum[self._names[name]] is None for name in self._key):
            raise RowError(f"expected a valid date in the primary key, found 0000-00-00; {CORRECTION_ADVICE}")
        return self._encode("key", datum)

    def _encode_value(self, change: RowChange, op: str, before: Row | None, after: Row | None, now_ms: int) -> bytes:
        source = self._source | {
            **_build_times(change.at_ms),
            "snapshot": change.snapshot,
            "server_id": change.gtid.server,
            "gtid": str(change.gtid),
            "row": change.number % 2**31,
        }
        datum = {"before": before, "after": after, "source": source, "op": op, **_build_times(now_ms)}
        return self._encode("value", datum)

    def _encode(self, part: str, datum: Row) -> bytes:
        buffer = io.BytesIO()
        buffer.write(self.prefixes[part])
        fastavro.schemaless_writer(buffer, self._parsed[part], datum)
        return buffer.getvalue()

    def _new_record(self, change: RowChange, event_id: str, key: bytes | None, value: bytes | None) -> NewRecord:
        topic = self._subscription.topic
        attributes = cloudevents.Attributes(id=event_id, type=topic, source=self._origin, time_ms=change.at_ms)
        headers = [*cloudevents.to_headers(attributes), binding.create_header(topic, key, value, event_id.encode())]
        # Records without a key would be spread over the partitions, and lose their order.
        return NewRecord(topic, value, key, headers, 0 if key is None else None)
