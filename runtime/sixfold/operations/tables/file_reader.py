"""Reads an export, or a file with single rows, and checks each line against a function. Changes nothing on the bus."""

from __future__ import annotations

import contextlib
import re
import stat
from collections.abc import Iterator
from pathlib import Path

import msgspec

from sixfold import errors, row_codec
from sixfold.bus.base import ROW_BYTES_MAX, OffsetAndMetadata, TopicPartition
from sixfold.bus.partitioner import NULL_KEY_PARTITION, PARTITIONERS
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import INTERNAL_TABLES, AnyFunction
from sixfold.files import text_files
from sixfold.operations.tables import json_values, lines, timer_data
from sixfold.operations.tables.row_store import RowStore
from sixfold.operations.tables.snapshot import Snapshot
from sixfold.state import ownership, rows, stored_declarations, timers, windows
from sixfold.topics import TICKS
from sixfold_events.classes.event import NULL_KEY_NAME

_EXPIRY_MS_MIN = 10**11
"""A lower value is in seconds."""
_REPAIR_ADVICE = ". Repair with the old row type, and change it afterwards, because that rules out earlier exports"
LINE_BYTES_MAX = 16 * ROW_BYTES_MAX


def read_export_name(path: Path) -> str | None:
    """Returns the function of which `path` is a whole export. `FileReader.read` reports what is wrong with a file."""
    with contextlib.suppress(OSError, text_files.EncodingError, *json_values.ERRORS):
        if path.is_file():
            line = lines.decode(next(filter(bytes.strip, _read_lines(path)), b""))
            return line.export if isinstance(line, lines.Head) else None
    return None


def _read_lines(path: Path) -> Iterator[bytes]:
    return map(str.encode, text_files.read_lines(path, chars_max=LINE_BYTES_MAX))


class FileReader:
    """The content of a file, after `read`. Its timers are stored by name, and its deletions as tombstones."""

    def __init__(
        self,
        path: Path,
        function: AnyFunction,
        live: Snapshot,
        partitions: int,
        partitioner: str,
        *,
        is_for_repair: bool = False,
    ) -> None:
        self._is_for_repair = is_for_repair
        self.path = path
        self.checksum = lines.create_checksum()
        self.is_edited = False
        """Whether the checksum in its last line is another one."""
        self.head: lines.Head | None = None
        self.offsets: dict[TopicPartition, OffsetAndMetadata] = {}
        self.rows = RowStore(live.rows.database, "file")
        self.retyped_tables: set[str] = set()
        """The tables to which the function gives another row type than the export."""
        self.is_saved_replica = False
        """Whether it has stored rows without the offsets that they reflect."""
        self._function = function
        self._live = live
        self._partitions = partitions
        self._select = PARTITIONERS[partitioner]
        self._declarations = stored_declarations.describe(function)
        self._windows = {spec.name: spec for spec in function.windows}
        self._codecs = {
            table: row_codec.get_codec(stored_declarations.get_row_type(function, table)) for table in function.tables
        }
        self._offset_lines: dict[TopicPartition, int] = {}
        self._line_number = 0
        self._previous: lines.Line | None = None

    def read(self) -> None:
        """Raises UsageError, with the number of the first invalid line."""
        try:
            if not stat.S_ISREG(self.path.stat().st_mode):
                raise errors.UsageError(
                    f"expected a regular file, which a repeated command can read again, found {self.path}"
                )
            with Wait(f"checking {self.path}", lambda: f"{self._line_number:,} lines"):
                for text in _read_lines(self.path):
                    self._line_number += 1
                    if text.strip():
                        self._add(lines.decode(text))
                    self.checksum.update(text)
        except OSError as error:
            raise errors.UsageError(f"cannot read {self.path}: {error.strerror}") from error
        except (*json_values.ERRORS, errors.DeclarationError) as error:
            raise self._line_error(self._line_number, str(error)) from error
        if self._previous is None:
            raise self._line_error(1, "expected a JSON object on each line, found an empty file")
        if self.head is not None and not isinstance(self._previous, lines.End):
            raise self._line_error(self._line_number, 'expected {"end": true} as the last line; the export is cut off')

    def offset_error(self, partition: TopicPartition, problem: str) -> errors.UsageError:
        """Returns an error for the line with the offset of `partition`."""
        return self._line_error(self._offset_lines[partition], problem)

    def _line_error(self, number: int, problem: str) -> errors.UsageError:
        return errors.UsageError(f"{self.path}:{number}: {problem}. Nothing was changed")

    def _add(self, line: lines.Line) -> None:
        if isinstance(self._previous, lines.End):
            raise ValueError('expected no line after {"end": true}; move this one before it')
        match line:
            case lines.Row():
                self._add_row(line)
            case lines.Timer():
                self._add_timer(line)
            case lines.Offset():
                self._add_offset(line)
            case lines.Head():
                self._add_head(line)
            case lines.Internal() if self.head is None and line.internal not in (*INTERNAL_TABLES, *self._windows):
                self.is_saved_replica = True
                if line.key < rows.INDEX_START:  # the function keeps its own declaration and index
                    self._add_internal(line)
            case _ if self.head is None:
                raise ValueError("only a whole export has such a line; restore its first line, or delete this one")
            case lines.Internal():
                self._add_internal(line)
            case lines.End():
                self.is_edited = line.checksum not in ("", self.checksum.hexdigest())
        self._previous = line

    def _add_head(self, head: lines.Head) -> None:
        if self._previous is not None:
            raise ValueError("expected the head of an export only on the first line")
        if head.partitions != self._partitions:
            raise ValueError(
                f"expected an export of {self._partitions} partitions, found one of {head.partitions}; after "
                "`sixfold grow`, use a newer export. Otherwise check that the function's topics exist"
            )
        self.head = head

    def _add_offset(self, line: lines.Offset) -> None:
        partition = TopicPartition(line.topic, line.partition)
        if partition in self.offsets:
            raise ValueError(f"line {self._offset_lines[partition]} has the same partition; delete one of them")
        if line.metadata and self.head is None:
            raise ValueError('"metadata" describes the state of a whole export; restore its first line')
        self.offsets[partition] = OffsetAndMetadata(line.offset, line.metadata)
        self._offset_lines[partition] = self._line_number

    def _add_row(self, line: lines.Row) -> None:
        self._check_table(line.table)
        if line.table in self._windows and (self.head is None or line.partition is None or line.expires_ms):
            raise ValueError(f"{line.table!r} has windows, whose values can be changed only in a whole export")
        _check_action(has_value=bool(line.value), deletes=line.delete)
        key = line.key.encode()
        number = self._find_partition(line, key)
        stored = None
        if not line.delete:
            self._check_expiry(line, number)
            data = json_values.to_msgpack(bytes(line.value))
            stored = rows.add_expiry(data, line.expires_ms) if line.expires_ms else data
            self._check_value(line.table, number, key, stored)
        self._put(line.table, number, key, stored)

    def _check_expiry(self, line: lines.Row, number: int) -> None:
        if line.expires_ms and line.expires_ms < _EXPIRY_MS_MIN:
            raise ValueError(f"expected Unix milliseconds in expires_ms, found {line.expires_ms}")
        if self.head is None and line.expires_ms is None:
            stored = self._live.rows.get_row_nowait(line.table, number, line.key.encode())
            if expires_ms := rows.get_expiry_ms(stored):
                raise ValueError(f'the stored row expires; add "expires_ms": {expires_ms} to keep that, or 0 for never')

    def _add_timer(self, line: lines.Timer) -> None:
        _check_action(has_value=line.value is not None, deletes=line.delete)
        function = self._function
        name = line.timer.encode()
        if line.timer == timers.TICK and self.head is not None and self.head.export != function.name:
            return  # it would call the function with the old name
        is_new = not self._live.list_timer_rows(line.partition, name)
        if (
            is_new
            and line.value
            and line.value.topic
            not in (*function.resolve_outputs([line.value.topic]), function.retry_topic, TICKS.name)
        ):
            raise ValueError(
                f"the timer publishes to {line.value.topic}, which {function.name} does not; let it fire first"
            )
        if is_new and self.head is None:
            self._check_timer_name(line)
        stored = msgspec.msgpack.encode(timer_data.apply(line.value, function).to_timer()) if line.value else None
        self._put(timers.TABLE, line.partition, name, stored)

    def _check_timer_name(self, line: lines.Timer) -> None:
        name = line.timer.removeprefix(timers.NAMED_PREFIX)
        if name == line.timer:
            if not re.fullmatch("[0-9a-f]{32}", name):
                raise ValueError(f"expected a timer's name as in an export, such as {timers.NAMED_PREFIX}{name[:100]}")
        elif line.partition not in self._list_possible_partitions(None, name.encode()):
            raise ValueError(
                f"the timer {name[:100]!r} does not belong to partition {line.partition}; copy its line from an export"
            )

    def _add_internal(self, line: lines.Internal) -> None:
        table = line.internal
        value = line.value
        if table == timers.TABLE or table not in INTERNAL_TABLES:
            self._check_table(table)
            if line.key == rows.DECLARATION_KEY:
                value = self._update_declaration(table, value)
            elif line.key < rows.INDEX_START:
                self._check_value(table, line.partition, line.key, value)
        self._put(table, line.partition, line.key, value)

    def _update_declaration(self, table: str, row: bytes) -> bytes:
        """All rows are checked with the declared type, so they have it from now on."""
        stored = stored_declarations.decode(self._function.name, table, row)
        declared = self._declarations[table]
        if stored.kind != declared.kind:
            raise ValueError(f"{table!r} is now {declared.kind}, but the export has {stored.kind}; undo that change")
        if stored.row_type == declared.row_type:
            return row
        self.retyped_tables.add(table)
        return msgspec.json.encode(msgspec.structs.replace(stored, row_type=declared.row_type))

    def _check_table(self, table: str) -> None:
        if table not in self._function.tables:
            raise ValueError(f"expected one of the tables {list(self._function.tables)}, found {table[:100]!r}")

    def _check_value(self, table: str, number: int, key: bytes, stored: bytes) -> None:
        if table in self._windows:
            start, end = windows.get_value_range(self._windows[table])
            if not start <= key < end:
                return
        codec = self._codecs[table]
        data = rows.unwrap(stored, 0) or b""
        advice = _REPAIR_ADVICE if self._is_for_repair else ""
        try:
            value = codec.decode(data)
        except row_codec.RowTypeError as error:
            raise ValueError(
                f"expected a value of the type {row_codec.format_type(codec.value_type)}: {error.__cause__}{advice}"
            ) from error
        if codec.encode_unchecked(value) != data:
            unknown = row_codec.list_unknown_fields(value, msgspec.msgpack.decode(data))
            if unknown and not self._is_for_repair and self._live.rows.get_row_nowait(table, number, key) != stored:
                raise ValueError(f"the type has no field {unknown[0]}, so its value would be lost; rename or delete it")
            try:
                codec.decode_checked(data)
            except row_codec.RowTypeError as error:
                problem, _, _ = str(error).partition(". ")
                raise ValueError(problem + advice if advice else str(error)) from error

    def _find_partition(self, line: lines.Row, key: bytes) -> int:
        """A row in another partition than that of its events would never be read."""
        if line.partition is not None and (
            line.table in self._windows or self._live.rows.has(line.table, line.partition, key)
        ):
            return line.partition
        if line.table in self._function.shared_tables and self._partitions > 1:
            if line.partition is None:
                raise ValueError(
                    f'each partition has its own copy of {line.table!r}; write a line for each, with "partition"'
                )
            return line.partition
        numbers = self._list_possible_partitions(line.event_key, key)
        if line.partition is not None:
            if line.partition not in numbers:
                raise ValueError(
                    f'the key {line.key[:100]!r} does not belong to partition {line.partition}; omit "partition"'
                )
            return line.partition
        numbers = {number for number in numbers if self._live.rows.has(line.table, number, key)} or numbers
        if len(numbers) > 1 and not line.delete:
            raise ValueError(
                f'several keys could own the row {line.key[:100]!r}; name the key of its events in "event_key"'
            )
        return min(numbers)

    def _list_possible_partitions(self, event_key: str | None, key: bytes) -> set[int]:
        owners = set(ownership.list_possible_keys(key))
        if event_key is not None:
            if event_key.encode() not in owners:
                raise ValueError(f"expected the key {event_key[:100]!r}, or one that begins with it and a slash")
            owners = {event_key.encode()}
        null_key = NULL_KEY_NAME.encode()
        return {NULL_KEY_PARTITION if owner == null_key else self._select(owner, self._partitions) for owner in owners}

    def _put(self, table: str, number: int, key: bytes, stored: bytes | None) -> None:
        if number >= self._partitions:
            raise ValueError(f"expected a partition from 0 to {self._partitions - 1}, found {number}")
        if len(key) + len(stored or b"") > ROW_BYTES_MAX:
            raise ValueError(f"the row has more than {ROW_BYTES_MAX:,} bytes; split it over several keys")
        if self.rows.has(table, number, key):
            raise ValueError(
                f"an earlier line has the key {key[:100].decode(errors='replace')!r} too; delete one of them"
            )
        self.rows.put(table, number, key, stored)


def _check_action(*, has_value: bool, deletes: bool) -> None:
    if has_value == deletes:
        raise ValueError(f'expected either "value" or "delete": true, found {"both" if deletes else "neither"}')
