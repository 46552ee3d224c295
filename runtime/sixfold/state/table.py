"""`Table`: rows that handlers read and write, committed together with the record's offset."""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from sixfold import errors
from sixfold.bus.base import ROW_BYTES_MAX, Rows, SyncRowReader


class RowTooLargeError(errors.PermanentError):
    """A handler wrote a row that is too large for the bus. Retries do not help."""


class TableReader(Protocol):
    """Interface for reading the committed rows of state tables. The bus's group consumers implement it."""

    @property
    def get_row_nowait(self) -> SyncRowReader | None:
        """A synchronous version of the method `get_row`; None if this reader cannot read rows synchronously."""

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None: ...

    async def scan_rows(self, table: str, partition: int) -> list[tuple[bytes, bytes]]: ...


class Table:
    """A key-value table of the function, limited to the partition of the handled record.

    Changes are committed with the record's offset. Keys are text. Values can be of any type that msgspec encodes as
    MessagePack.
    """

    def __init__(self, name: str, partition: int, reader: TableReader) -> None:
        self.name = name
        self._partition = partition
        self._reader = reader
        self._writes: dict[str, bytes | None] = {}

    async def get(self, key: str, default: Any = None) -> Any:
        """Returns the value of `key`, or `default` if there is none. It sees this handler's uncommitted writes."""
        if key in self._writes:
            data = self._writes[key]
        elif (get_row_nowait := self._reader.get_row_nowait) is not None:
            data = get_row_nowait(self.name, self._partition, key.encode())
        else:
            data = await self._reader.get_row(self.name, self._partition, key.encode())
        return default if data is None else msgspec.msgpack.decode(data)

    def put(self, key: str, value: Any) -> None:
        """Stores a row when the handler returns.

        Raises RowTooLargeError above `ROW_BYTES_MAX`, including the key.
        """
        self._write(key, msgspec.msgpack.encode(value))

    def delete(self, key: str) -> None:
        """Deletes the row `key`. The deletion is stored after the function's handler has returned."""
        self._write(key, None)

    def _write(self, key: str, data: bytes | None) -> None:
        size = len(key.encode()) + len(data or b"")
        if size > ROW_BYTES_MAX:
            raise RowTooLargeError(
                f"table {self.name!r}: the row {key[:100]!r} has {size} bytes, the limit is {ROW_BYTES_MAX}; "
                "split it over several keys, or store large data elsewhere and keep a reference"
            )
        self._writes[key] = data

    async def items(self) -> list[tuple[str, Any]]:
        """All rows of this partition, sorted by key, including this handler's own writes."""
        rows: dict[str, bytes | None] = {
            key.decode(): value for key, value in await self._reader.scan_rows(self.name, self._partition)
        }
        rows.update(self._writes)
        return [(key, msgspec.msgpack.decode(value)) for key, value in sorted(rows.items()) if value is not None]

    def writes(self) -> Rows:
        """Returns the rows that the handler has written, encoded for the commit. A deleted row has the value None."""
        return {key.encode(): value for key, value in self._writes.items()}
