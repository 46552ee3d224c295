"""`Table`: rows that handlers read and write, committed together with the record's offset."""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from typing import Any, Generic, TypeVar, overload

from sixfold import errors
from sixfold.bus.base import ROW_BYTES_MAX, Record, Rows
from sixfold.row_codec import Codec, RowTypeError, RowValueError, get_codec
from sixfold.state import rows
from sixfold.state.overlay import PAGE_ROWS_MAX, Overlay, TableReader
from sixfold_events import is_event
from sixfold_events.event import get_key

__all__ = [
    "RowKeyError",
    "RowTooLargeError",
    "Table",
    "TableReader",
    "check_row_key",
    "check_timer_name",
    "classify_row_key_error",
]

T = TypeVar("T")
D = TypeVar("D")

TTL_S_MAX = 100 * 366 * 86400


class RowTooLargeError(errors.PermanentError):
    """A handler wrote a row that is too large for the bus. Retries do not help."""


class RowKeyError(errors.DeclarationError):
    """A handler used a row that does not belong to the key of its event."""

    def __init__(self, table: str, key: str, event_key: bytes) -> None:
        super().__init__(table, key, event_key)
        self.table = table
        self.key = key
        self.event_key = event_key

    def __str__(self) -> str:
        own_key = self.event_key[:100].decode(errors="backslashreplace")
        return (
            f"table {self.table!r}: expected the event's key {own_key!r} or a key that begins with {own_key + '/'!r}, "
            f"found {self.key[:100]!r}. The rows of other keys are in other partitions. To give the events this key, "
            "declare key_by=. For a table with a separate copy in each partition, declare shared_tables="
        )


class TimerNameError(RowKeyError):
    """A handler named a timer that does not belong to the key of its event."""

    def __str__(self) -> str:
        own_key = self.event_key[:100].decode(errors="backslashreplace")
        return (
            f"expected the event's key {own_key!r} as the name of a timer, or a name that begins with "
            f"{own_key + '/'!r}, found {self.key[:100]!r}. The timers of other keys are in other partitions. To give "
            "the events this key, declare key_by="
        )


def check_timer_name(name: str, event_key: bytes | None) -> None:
    """Raises TimerNameError unless `name` follows the rule of `check_row_key`. A named timer is a row, too."""
    if event_key is not None and not _belongs_to(name, event_key):
        raise TimerNameError("timers", name, event_key)


def check_row_key(table: str, key: str, event_key: bytes | None) -> None:
    """Raises RowKeyError unless `key` is `event_key`, or begins with it and `/`. Events without a key may use all rows.

    Rows belong to a partition, and the event's key selects the partition. So the rows of another key are usually in
    another partition, where the handler would not find them.
    """
    if event_key is not None and not _belongs_to(key, event_key):
        raise RowKeyError(table, key, event_key)


def classify_row_key_error(error: RowKeyError, records: Sequence[Record], events: Sequence[object]) -> Exception:
    """Returns a PermanentError if one of the handled `records` caused `error`. Returns `error` if the handler did.

    A record is the cause if its key is not text, or is not the key field of its event. It must not stop the function.
    """
    for record, event in zip(records, events, strict=True):
        if record.key != error.event_key:
            continue
        if not _is_text(record.key):
            problem = "expected UTF-8 text"
        elif _has_other_key_field(record, event, error.key):
            problem = "expected the value of the event's key field"
        else:
            continue
        return errors.PermanentError(
            f"table {error.table!r}: cannot use the row {error.key[:100]!r}, because the record's key is "
            f"{record.key[:100]!r}; {problem}. Fix the producer, or declare key_by="
        )
    return error


def _belongs_to(key: str, event_key: bytes) -> bool:
    encoded = key.encode(errors="surrogatepass")
    return encoded == event_key or encoded.startswith(event_key + b"/")


def _is_text(key: bytes) -> bool:
    return key.decode(errors="replace").encode() == key


def _has_other_key_field(record: Record, event: object, row_key: str) -> bool:
    """Whether the row `row_key` belongs to the key that the producer of `record` should have set."""
    if not is_event(event) or record.topic != event.__event__.topic:
        return False  # a copy for key_by= has another key on purpose
    declared_key = get_key(event)
    return declared_key is not None and _belongs_to(row_key, declared_key)


class Table(Generic[T]):
    """A key-value table of the function, limited to the partition of the handled record.

    Changes are committed with the record's offset. Keys are text. Values have the table's type.
    """

    def __init__(
        self,
        name: str,
        partition: int,
        reader: TableReader,
        value_type: Any = Any,
        *,
        time_ms: int = 0,
        event_key: bytes | None = None,
        batch_writes: Overlay | None = None,
    ) -> None:
        """Opens a table for one attempt to handle one record.

        `time_ms` is the time by which rows expire. `event_key` limits the keys (`check_row_key`). `batch_writes` has
        the writes of all records of a batch; this table sees them, and adds its own.
        """
        self.name = name
        self._partition = partition
        self._reader = reader
        self.codec: Codec[T] = get_codec(value_type)
        self._time_ms = time_ms
        self.event_key = event_key
        self.checks_fields = False
        """Whether each read looks for a renamed field. Without a declared type, a worker cannot do that at its start."""
        self._overlay = Overlay() if batch_writes is None else batch_writes
        self._own_writes = self._overlay.rows if batch_writes is None else {}

    @overload
    async def get(self, key: str) -> T | None: ...

    @overload
    async def get(self, key: str, default: T) -> T: ...

    @overload
    async def get(self, key: str, default: D) -> T | D: ...

    async def get(self, key: str, default: Any = None) -> Any:
        """Returns the value of `key`, or `default` if there is none. It sees this handler's uncommitted writes.

        Raises RowTypeError if the stored value does not have the table's type.
        """
        encoded_key = self._encode_key(key)
        if encoded_key in self._overlay.rows:
            stored = self._overlay.rows[encoded_key]
        elif (get_row_nowait := self._reader.get_row_nowait) is not None:
            stored = get_row_nowait(self.name, self._partition, encoded_key)
        else:
            stored = await self._reader.get_row(self.name, self._partition, encoded_key)
        data = rows.unwrap(stored, self._time_ms)
        return default if data is None else self._decode(key, data)

    def put(self, key: str, value: T, *, ttl_s: float | None = None) -> None:
        """Stores a row when the handler returns. It expires after `ttl_s` seconds, or never.

        Raises RowValueError if `get` would not return the same value with the same type. Raises RowTooLargeError above
        `ROW_BYTES_MAX`, including the key.
        """
        encoded_key = self._encode_key(key)
        try:
            data = self.codec.encode(value)
        except RowValueError as error:
            raise RowValueError(f"{self._describe_row(key)}: {error}") from error.__cause__
        if ttl_s is None:
            self._write(encoded_key, data)
            return
        if not 0 < ttl_s <= TTL_S_MAX:
            raise RowValueError(
                f"{self._describe_row(key)}: ttl_s is {ttl_s}, expected more than 0 seconds and at most 100 years"
            )
        ttl_ms = math.ceil(ttl_s * 1000)
        expires_ms = self._time_ms + ttl_ms
        self._write(encoded_key, rows.add_expiry(data, expires_ms))
        self._write(rows.create_index_entry(encoded_key, expires_ms, ttl_ms).encode(), b"")

    def delete(self, key: str) -> None:
        """Deletes the row `key`. The deletion is stored after the function's handler has returned."""
        self._write(self._encode_key(key), None)

    async def scan(
        self, prefix: str = "", *, after: str | None = None, limit: int | None = None
    ) -> list[tuple[str, T]]:
        """Returns the rows whose keys begin with `prefix`, sorted by key, including this handler's own writes.

        It starts after the key `after`, and returns at most `limit` rows. If `prefix` is the event's key, the result
        has the rows of this key only: "ada" and "ada/1", but not "adam". A shared table has no such limit.
        """
        if limit is not None and limit < 0:
            raise errors.PermanentError(f"table {self.name!r}: limit is {limit}, expected 0 or more rows")
        encoded_prefix = self._encode_key(prefix)
        first = b"" if after is None else after.encode() + b"\0"
        visible: list[tuple[bytes, bytes]] = []
        if encoded_prefix == self.event_key:
            visible = await self._scan_range(max(first, encoded_prefix), encoded_prefix + b"\0", limit)
            encoded_prefix += b"/"
        rows_left = None if limit is None else limit - len(visible)
        visible += await self._scan_range(max(first, encoded_prefix), encoded_prefix + rows.INDEX_START, rows_left)
        return [(key.decode(), self._decode(key.decode(), data)) for key, data in visible]

    def writes(self) -> Rows:
        """Returns the rows that the handler has written, encoded for the commit. A deleted row has the value None."""
        return self._own_writes

    def end_attempt(self) -> None:
        """Makes later writes raise AttemptEndedError, also those to the tables that `reopen` has returned."""
        self._overlay.is_closed = True

    def reopen(self, value_type: Any, event_key: bytes | None) -> Table[Any]:
        """Returns this table with another type or event key. Both objects have the same writes."""
        codec = get_codec(value_type)
        if codec is self.codec and event_key == self.event_key:
            return self
        table = copy.copy(self)
        table.codec = codec
        table.event_key = event_key
        return table

    async def _scan_range(self, start: bytes, end: bytes, limit: int | None) -> list[tuple[bytes, bytes]]:
        """Returns the first `limit` rows from `start` to before `end` that have not expired."""
        visible: list[tuple[bytes, bytes]] = []
        page_rows = limit
        while start < end and (limit is None or len(visible) < limit):
            page = await self._overlay.scan(
                self._reader, self.name, self._partition, start=start, end=end, limit=page_rows
            )
            visible += rows.list_visible(page, self._time_ms)
            if page_rows is None or len(page) < page_rows:
                break
            last_key, _ = page[-1]
            start = last_key + b"\0"
            page_rows = min(4 * page_rows, PAGE_ROWS_MAX)
        return visible[:limit]

    def _encode_key(self, key: str) -> bytes:
        try:
            encoded_key = key.encode()
        except (AttributeError, UnicodeEncodeError):
            raise RowValueError(f"table {self.name!r}: expected text as a key, found {key!r}; convert it") from None
        if encoded_key != self.event_key:
            check_row_key(self.name, key, self.event_key)
        return encoded_key

    def _decode(self, key: str, data: bytes) -> T:
        try:
            return self.codec.decode_checked(data) if self.checks_fields else self.codec.decode(data)
        except RowTypeError as error:
            raise RowTypeError(f"{self._describe_row(key)}: {error}") from error.__cause__

    def _write(self, key: bytes, stored: bytes | None) -> None:
        if self._overlay.is_closed:
            raise errors.AttemptEndedError
        size = len(key) + len(stored or b"")
        if size > ROW_BYTES_MAX:
            raise RowTooLargeError(
                f"table {self.name!r}: the row {key[:100].decode(errors='replace')!r} has {size} bytes, the limit is "
                f"{ROW_BYTES_MAX}; split it over several keys, or store large data elsewhere and keep a reference"
            )
        self._overlay.write(key, stored)
        self._own_writes[key] = stored

    def _describe_row(self, key: str) -> str:
        return f"table {self.name!r}, row {key[:100]!r}"
