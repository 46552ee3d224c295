"""Reads the binlog's table maps, which describe tables, and the row events that follow them.

A table map has the columns as they were at that moment, so no DDL is parsed. Source: MariaDB Knowledge Base,
"TABLE_MAP_EVENT" and "ROWS_EVENT_V1".
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from sixfold_functions.mysql.replication import binlog, columns
from sixfold_functions.mysql.replication.columns import ColumnKind, Reader, RowError
from sixfold_functions.mysql.replication.protocol import read_length

TABLE_MAP = 19
_INSERTS = (23, 166)
_UPDATES = (24, 167)
_DELETES = (25, 168)
"""Types of events with rows: plain and compressed."""
ROW_EVENTS = frozenset((*_INSERTS, *_UPDATES, *_DELETES))
TABLE_ID = slice(binlog.HEADER.size, binlog.HEADER.size + 6)
"""The position of the table id in a table map and in a row event. The id connects the two."""
_BODY = slice(binlog.HEADER.size + 8, -binlog.CHECKSUM_BYTES)

# Types of columns.
_INTEGER_BYTES = {1: 1, 2: 2, 9: 3, 3: 4, 8: 8}
_FLOAT = 4
_DOUBLE = 5
_DATE = 10
_YEAR = 13
_VARCHAR = 15
_BIT = 16
_BLOB_COMPRESSED = 140
_VARCHAR_COMPRESSED = 141
_DECIMAL = 246
_ENUM = 247
_SET = 248
_BLOB = 252
_CHAR = 254
_GEOMETRY = 255
_TEMPORAL = {17: ColumnKind.TIMESTAMP, 18: ColumnKind.DATETIME, 19: ColumnKind.TIME}
_WITH_SIGN = (*_INTEGER_BYTES, _FLOAT, _DOUBLE, _YEAR, _DECIMAL)
_WITH_COLLATION = (_VARCHAR, _VARCHAR_COMPRESSED, _BLOB, _BLOB_COMPRESSED, _CHAR, _GEOMETRY)
_DETAIL_BYTES = {
    **dict.fromkeys((_FLOAT, _DOUBLE, *_TEMPORAL, _BLOB, _BLOB_COMPRESSED, _GEOMETRY), 1),
    **dict.fromkeys((_VARCHAR, _VARCHAR_COMPRESSED, _BIT, _DECIMAL, _CHAR), 2),
}

# Optional fields of a table map.
_SIGNS = 1
_NAMES = 4
_SET_MEMBERS = 5
_ENUM_MEMBERS = 6
_KEY = 8
_KEY_WITH_PREFIXES = 9
_TEXT_COLLATIONS = 2
_MEMBER_COLLATIONS = 10
"""Fields with a default collation and its exceptions. The field with the next number lists each column's collation."""

_HIDDEN = re.compile(r"DB_ROW_HASH_\d+")
"""The hidden column that MariaDB adds for a UNIQUE key on a long value."""
_CURRENT_ROW_END = (2**31 * 10**6 - 1, 2**32 * 10**6 - 1)
"""The `row_end` of a current row under system versioning: the highest TIMESTAMP, before and since MariaDB 11.5."""

Name = tuple[str, str]
"""A schema's name and a table's name."""
Row = dict[str, Any]


class Table(NamedTuple):
    """The columns and the primary key of a table, as they appear in the events about its row changes."""

    columns: tuple[tuple[str, ColumnKind], ...]
    key: tuple[str, ...]
    """Columns of the primary key, in its order."""


def parse_table_name(table_map: bytes) -> Name:
    """Returns (schema name, table name) from a table map event of the binlog."""
    return _read_name(table_map[_BODY])[0]


def _read_name(body: bytes) -> tuple[Name, int]:
    middle = body[0] + 2
    end = middle + body[middle] + 2
    return (body[1 : middle - 1].decode(), body[middle + 1 : end - 1].decode()), end


def _read_string(data: bytes, offset: int) -> tuple[bytes, int]:
    size, offset = read_length(data, offset)
    return data[offset : offset + size], offset + size


def _read_numbers(data: bytes) -> list[int]:
    numbers = []
    offset = 0
    while offset < len(data):
        number, offset = read_length(data, offset)
        numbers.append(number)
    return numbers


def _read_strings(data: bytes, offset: int, count: int) -> tuple[list[bytes], int]:
    strings = []
    for _ in range(count):
        string, offset = _read_string(data, offset)
        strings.append(string)
    return strings, offset


class _TableMap:
    """A parsed table map event of the binlog: the names, types and collations of a table's columns, and its key."""

    def __init__(self, body: bytes) -> None:
        types, offset = _read_string(body, _read_name(body)[1])
        details, offset = _read_string(body, offset)
        offset += (len(types) + 7) // 8  # which columns may be null
        self._fields: dict[int, bytes] = {}
        while offset < len(body):
            field = body[offset]
            self._fields[field], offset = _read_string(body, offset + 1)
        if _NAMES not in self._fields:
            raise RowError("expected the names of the columns in the binlog, found none; set binlog_row_metadata=FULL")
        self.names = [name.decode() for name in _read_strings(self._fields[_NAMES], 0, len(types))[0]]
        self.key = (
            _read_numbers(self._fields.get(_KEY, b"")) + _read_numbers(self._fields.get(_KEY_WITH_PREFIXES, b""))[::2]
        )
        self._types: list[int] = []
        self._details: list[bytes] = []
        for code in types:
            size = _DETAIL_BYTES.get(code, 0)
            detail, details = details[:size], details[size:]
            self._types.append(detail[0] if code == _CHAR and detail[0] in (_ENUM, _SET) else code)
            self._details.append(detail)
        signs = "".join(f"{byte:08b}" for byte in self._fields.get(_SIGNS, b""))
        self._unsigned = {
            index for index, bit in zip(self._find_indexes_of_types(*_WITH_SIGN), signs, strict=False) if bit == "1"
        }
        self._collations = {
            **self._read_collations(_TEXT_COLLATIONS, self._find_indexes_of_types(*_WITH_COLLATION)),
            **self._read_collations(_MEMBER_COLLATIONS, self._find_indexes_of_types(_ENUM, _SET)),
        }
        self._members = {**self._read_members(_ENUM_MEMBERS, _ENUM), **self._read_members(_SET_MEMBERS, _SET)}

    def _find_indexes_of_types(self, *types: int) -> list[int]:
        return [index for index, code in enumerate(self._types) if code in types]

    def _read_collations(self, field: int, indexes: list[int]) -> dict[int, int]:
        if field not in self._fields:
            return dict(zip(indexes, _read_numbers(self._fields.get(field + 1, b"")), strict=True))
        default, *pairs = _read_numbers(self._fields[field])
        exceptions = dict(zip(pairs[::2], pairs[1::2], strict=True))
        return {index: exceptions.get(position, default) for position, index in enumerate(indexes)}

    def _read_members(self, field: int, code: int) -> dict[int, list[str]]:
        members_by_index = {}
        data = self._fields.get(field, b"")
        offset = 0
        for index in self._find_indexes_of_types(code):
            count, offset = read_length(data, offset)
            members, offset = _read_strings(data, offset, count)
            texts = list(map(columns.build_text_decoder(self._collations[index]), members))
            members_by_index[index] = [text for text in texts if isinstance(text, str)]
            for text in texts:
                if isinstance(text, columns.UnreadableValue):
                    raise RowError(
                        f"expected text as the members of column {self.names[index]}, found {text.data!r}; change its type"
                    )
        return members_by_index

    def describe_column(self, index: int) -> tuple[ColumnKind, Reader]:
        """Returns the type of a column, and the reader of its values. Raises RowError."""
        code = self._types[index]
        detail = self._details[index]
        if code in _INTEGER_BYTES:
            return ColumnKind.INTEGER, columns.build_integer_reader(
                _INTEGER_BYTES[code], signed=index not in self._unsigned
            )
        if code in _WITH_COLLATION:
            collation = self._collations[index]
            return ColumnKind.BYTES if collation == columns.BINARY else ColumnKind.TEXT, _build_string_reader(
                code, detail, collation
            )
        if code in _TEMPORAL:
            return _TEMPORAL[code], columns.build_temporal_reader(_TEMPORAL[code], detail[0])
        others: dict[int, Callable[[], tuple[ColumnKind, Reader]]] = {
            _FLOAT: lambda: (ColumnKind.FLOAT, columns.build_float_reader(4)),
            _DOUBLE: lambda: (ColumnKind.FLOAT, columns.build_float_reader(8)),
            _DECIMAL: lambda: (ColumnKind.DECIMAL, columns.build_decimal_reader(*detail)),
            _DATE: lambda: (ColumnKind.DATE, columns.read_date),
            _YEAR: lambda: (ColumnKind.INTEGER, columns.read_year),
            _BIT: lambda: (ColumnKind.INTEGER, columns.build_bit_reader(detail[1] + (detail[0] > 0))),
            _ENUM: lambda: (ColumnKind.TEXT, columns.build_enum_reader(detail[1], self._members[index])),
            _SET: lambda: (ColumnKind.SET, columns.set_reader(detail[1], self._members[index])),
        }
        if code not in others:
            raise RowError(
                f"column {self.names[index]} has type number {code}, which is not known; if it is a time in the "
                "format of MariaDB 10.0, run ALTER TABLE … FORCE"
            )
        return others[code]()


def _build_string_reader(code: int, detail: bytes, collation: int) -> Reader:
    is_compressed = code in (_BLOB_COMPRESSED, _VARCHAR_COMPRESSED)
    if len(detail) == 1:
        return columns.build_string_reader(detail[0], collation, is_compressed=is_compressed)
    if code == _CHAR:
        size = (~detail[0] & 0x30) << 4 | detail[1]  # two bits of the length are inverted in the type's byte
        return columns.build_string_reader(1 + (size > 255), collation, padded_to=size)
    return columns.build_string_reader(
        1 + (int.from_bytes(detail, "little") > 255), collation, is_compressed=is_compressed
    )


class RowReader:
    """Decodes the binlog rows of one version of a table. The function `get_reader` creates such a reader."""

    def __init__(self, body: bytes, period: tuple[str, ...]) -> None:
        table_map = _TableMap(body)
        kinds, readers = zip(*map(table_map.describe_column, range(len(table_map.names))), strict=True)
        self._readers = list(zip(table_map.names, readers, strict=True))
        kinds_by_name = dict(zip(table_map.names, kinds, strict=True))
        period = period if all(kinds_by_name.get(name) is ColumnKind.TIMESTAMP for name in period) else ()
        self._row_end = period[1] if period else ""
        self._hidden = [name for name in table_map.names if name in period or _HIDDEN.fullmatch(name)]
        self.table = Table(
            tuple((name, kind) for name, kind in kinds_by_name.items() if name not in self._hidden),
            tuple(table_map.names[index] for index in table_map.key if table_map.names[index] not in self._hidden),
        )

    def read_changes(self, event: bytes) -> Iterator[tuple[Row | None, Row | None]]:
        """Yields (old row, new row) for each row that the binlog event `event` changes. Raises RowError.

        The old row is None for an insert. The new row is None for a delete.
        """
        data = event[_BODY]
        kind = event[4]
        count, offset = read_length(data, 0)
        size = (count + 7) // 8
        all_columns = (1 << count) - 1
        for _ in range(2 if kind in _UPDATES else 1):
            if int.from_bytes(data[offset : offset + size], "little") & all_columns != all_columns:
                raise RowError("expected all columns of a row in the binlog, found some; set binlog_row_image=FULL")
            offset += size
        if kind in (_INSERTS[1], _UPDATES[1], _DELETES[1]):
            data, offset = columns.inflate(data[offset:]), 0
        while offset < len(data):
            before, offset = (None, offset) if kind in _INSERTS else self._read_row(data, offset, size)
            after, offset = (None, offset) if kind in _DELETES else self._read_row(data, offset, size)
            if before is not None or after is not None:
                yield before, after

    def _read_row(self, data: bytes, offset: int, size: int) -> tuple[Row | None, int]:
        """Reads one row of a binlog event from `data`, at the position `offset`. Returns (row, position after it).

        `size` is the length of the row's NULL bitmap in bytes. The row is None if it is a history row of a table with
        system versioning.
        """
        nulls = int.from_bytes(data[offset : offset + size], "little")
        offset += size
        row: Row = {}
        for name, read in self._readers:
            row[name], offset = (None, offset) if nulls & 1 else read(data, offset)
            nulls >>= 1
        if self._row_end and row[self._row_end] not in _CURRENT_ROW_END:
            return None, offset
        for name in self._hidden:
            del row[name]
        return row, offset


_get_cached_reader = functools.lru_cache(maxsize=1024)(RowReader)


def get_reader(table_map: bytes, period: tuple[str, ...]) -> RowReader:
    """Returns the decoder for the rows of the table that a table map event of the binlog describes.

    `period` names the table's columns for system versioning, if any. Raises RowError.
    """
    return _get_cached_reader(table_map[_BODY], period)
