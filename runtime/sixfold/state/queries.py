"""Reads a function's tables and open windows from outside. Kafka Streams calls this interactive queries.

Rows come from the bus, not from a worker. So they are committed rows, and the function need not run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Literal, NamedTuple, overload

import msgspec

from sixfold import errors, row_codec
from sixfold.bus.base import Bus
from sixfold.bus.partitioner import PARTITIONERS
from sixfold.declaration.event_options import Broadcast
from sixfold.declaration.functions import INTERNAL_TABLES, AnyFunction
from sixfold.machine import clock as clocks
from sixfold.row_codec import RowValueError
from sixfold.state import windows
from sixfold.state.ownership import list_possible_keys, to_key_text
from sixfold.state.table import OutsideCaller, Table
from sixfold_events import Event
from sixfold_events.classes import models
from sixfold_events.classes.event import KeyValue
from sixfold_events.types.system import FunctionReport


class AmbiguousRowError(errors.UsageError):
    """Several partitions have a row with this key, so the reader must name a partition."""


class TableInfo(NamedTuple):
    """What a reader knows about a table, from the declaration of its function or from a metrics report."""

    function: str
    name: str
    kind: Literal["table", "shared table", "windows"]
    value_type: Any = Any
    is_keyed: bool = False
    """Whether each row is known to be in the partition of its key. If not, a lookup reads all partitions."""
    spec: windows.Spec | None = None
    declared_tables: tuple[str, ...] = ()
    """All tables and windows of the function."""


class Row(NamedTuple):
    """A row with the partition that stores it."""

    key: str
    partition: int
    value: Any


class PartitionWindow(NamedTuple):
    """An open window with the partition that stores it."""

    window: windows.OpenWindow
    partition: int


def describe_declared(function: AnyFunction) -> dict[str, TableInfo]:
    """Returns the tables and windows of a function by name."""
    specs = {spec.name: spec for spec in function.windows}
    has_keys = all(_always_has_key(function, cls) for cls in function.on)
    is_keyed = has_keys and not function.raw_topics and function.every is None
    infos = {}
    for name in function.tables:
        value_type = function.table_types.get(name, Any)
        if name in specs:
            infos[name] = TableInfo(function.name, name, "windows", is_keyed=is_keyed, spec=specs[name])
        elif name in function.shared_tables:
            infos[name] = TableInfo(function.name, name, "shared table", value_type)
        else:
            infos[name] = TableInfo(function.name, name, "table", value_type, is_keyed)
    return _add_declared_tables(infos)


def describe_reported(report: FunctionReport) -> dict[str, TableInfo]:
    """Returns the tables and windows of a function whose code is not loaded. Their types are unknown."""
    infos = {name: TableInfo(report.function, name, "table") for name in report.tables}
    infos |= {name: TableInfo(report.function, name, "shared table") for name in report.shared_tables}
    infos |= {name: TableInfo(report.function, name, "windows") for name in report.windows}
    return _add_declared_tables(infos)


def _add_declared_tables(infos: dict[str, TableInfo]) -> dict[str, TableInfo]:
    return {name: info._replace(declared_tables=tuple(infos)) for name, info in infos.items()}


def to_json_value(value: Any) -> Any:
    """Converts the value of a row to types that JSON has. If JSON has no such keys, returns Python's text for it."""
    try:
        return msgspec.to_builtins(models.dump(value), str_keys=True, enc_hook=_to_json_or_repr)
    except TypeError, ValueError:
        return repr(value)


def _to_json_or_repr(value: Any) -> Any:
    return models.enc_hook(value) if models.is_pydantic(type(value)) else repr(value)


def _always_has_key(function: AnyFunction, cls: type[Event]) -> bool:
    if cls.__event__.is_plain:
        return False
    new_key = function.key_by.get(cls)
    key_field = cls.__event__.key if new_key is None or isinstance(new_key, Broadcast) else new_key
    return any(field.name == key_field and not models.allows_none(field.type) for field in models.list_fields(cls))


class CommittedRows:
    """The `TableReader` of a group for those who are not its members."""

    get_row_nowait = None

    def __init__(self, bus: Bus, group: str, as_of_s: float | None = None) -> None:
        self._bus = bus
        self._group = group
        self._as_of_s = as_of_s

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        return await self._bus.read_row(self._group, table, partition, key, as_of_s=self._as_of_s)

    async def scan_rows(
        self, table: str, partition: int, *, start: bytes = b"", end: bytes | None = None, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        return await self._bus.read_rows(
            self._group, table, partition, start=start, end=end, limit=limit, as_of_s=self._as_of_s
        )


class _Query:
    """Finds the partitions of a table that a read needs."""

    def __init__(
        self,
        bus: Bus,
        clock: clocks.Clock,
        info: TableInfo,
        partition: int | None = None,
        *,
        as_of_s: float | None = None,
    ) -> None:
        """With `partition`, reads only that partition. `as_of_s` is that of `Bus.read_row`."""
        self._bus = bus
        self._clock = clock
        self._info = info
        self._partition = partition
        self._reader = CommittedRows(bus, info.function, as_of_s)

    async def _select_partitions(self) -> Sequence[int]:
        """Returns all partitions, or the one that the reader has named."""
        count = await self._bus.count_table_partitions(self._info.function, self._info.name)
        if count == 0:  # the function has not run yet
            return []
        if self._partition is not None:
            if self._partition not in range(count):
                raise errors.UsageError(
                    f"{self._describe()}: expected a partition from 0 to {count - 1}, found {self._partition}"
                )
            return [self._partition]
        return range(count)

    async def _find[D](self, key: str, read: Callable[[int], Awaitable[list[D]]]) -> list[D]:
        """Returns what `read` finds in the partition that has `key`. Raises AmbiguousRowError.

        One partitioner fits all state of a function, so the first that finds the key is right.
        """
        partitions = await self._select_partitions()
        candidates = [set(partitions)]
        if self._info.is_keyed and len(partitions) > 1:
            owners = list_possible_keys(key.encode())
            candidates = [{select(owner, len(partitions)) for owner in owners} for select in PARTITIONERS.values()]
        unread = set(partitions)
        for candidate in candidates:
            numbers = sorted(candidate & unread)
            unread -= candidate
            pages = await asyncio.gather(*map(read, numbers))
            self._check_unambiguous((key, number) for number, page in zip(numbers, pages, strict=True) if page)
            if items := [item for page in pages for item in page]:
                return items
        await self._check_not_deleted()
        return []

    async def _check_not_deleted(self) -> None:
        info = self._info
        await self._bus.check_table(info.function, info.name, (*info.declared_tables, *INTERNAL_TABLES))

    def _open(self, partition: int) -> Table[Any]:
        now_ms = clocks.now_ms(self._clock)
        return Table(self._info.name, partition, self._reader, self._info.value_type, OutsideCaller(now_ms))

    def _to_text(self, key: object) -> str:
        try:
            return to_key_text(key, self._describe())
        except RowValueError as error:
            raise errors.UsageError(str(error)) from None

    def _check_unambiguous(self, places: Iterable[tuple[str, int]]) -> None:
        """Raises AmbiguousRowError if `places`, which are pairs of key and partition, have a key in two partitions."""
        partitions: dict[str, int] = {}
        for key, partition in places:
            if partitions.setdefault(key, partition) != partition:
                raise AmbiguousRowError(
                    f"{self._describe()}: expected the key {key[:100]!r} in one partition, found it in "
                    f"{partitions[key]} and {partition}. Events with different keys or without a key wrote it. Name "
                    "the partition to read"
                )

    def _describe(self) -> str:
        return f"table {self._info.name!r} of {self._info.function}"


class ReadOnlyTable[T](_Query):
    """The committed rows of a function's table. `Client.table` returns it.

    A row is invisible once it has expired by the reader's clock.
    """

    @overload
    async def get(self, key: KeyValue) -> T | None: ...

    @overload
    async def get(self, key: KeyValue, default: T) -> T: ...

    @overload
    async def get[D](self, key: KeyValue, default: D) -> T | D: ...

    async def get(self, key: KeyValue, default: Any = None) -> Any:
        """Returns the value of `key`, or `default` if there is none. Raises AmbiguousRowError and RowTypeError."""
        row = await self.find_row(key)
        return default if row is None else row.value

    async def scan(
        self, prefix: KeyValue = "", *, after: KeyValue | None = None, limit: int | None = None
    ) -> list[tuple[str, T]]:
        """Returns the rows whose keys begin with `prefix`, sorted by key. It reads all partitions.

        It starts after the key `after`, and returns at most `limit` rows. Raises the errors of `get`.
        """
        self._check_shared()
        rows = await self._scan_partitions(prefix, after, limit)
        self._check_unambiguous((row.key, row.partition) for row in rows)
        return [(row.key, row.value) for row in rows[:limit]]

    async def find_row(self, key: KeyValue) -> Row | None:
        """Like `get`, but also returns the partition."""
        self._check_shared()
        text = self._to_text(key)

        async def read(partition: int) -> list[Row]:
            value = await self._open(partition).get(text, msgspec.UNSET)
            return [] if value is msgspec.UNSET else [Row(text, partition, value)]

        rows = await self._find(text, read)
        return rows[0] if rows else None

    async def list_rows(
        self, prefix: KeyValue = "", *, after: KeyValue | None = None, limit: int | None = None
    ) -> list[Row]:
        """Like `scan`, but with the partition of each row. So it accepts a key that several partitions have."""
        rows = await self._scan_partitions(prefix, after, limit)
        return rows[:limit]

    async def _scan_partitions(self, prefix: KeyValue, after: KeyValue | None, limit: int | None) -> list[Row]:
        prefix = self._to_text(prefix)
        if limit is not None and limit < 0:
            raise errors.UsageError(f"{self._describe()}: limit is {limit}, expected 0 or more rows")
        await self._check_not_deleted()
        partitions = await self._select_partitions()
        pages = await asyncio.gather(
            *(self._open(partition).scan(prefix, after=after, limit=limit) for partition in partitions)
        )
        return sorted(
            Row(key, partition, value) for partition, page in zip(partitions, pages, strict=True) for key, value in page
        )

    def _check_shared(self) -> None:
        # The copies differ at least while a change is under way, so comparing them would fail only now and then.
        if self._info.kind == "shared table" and self._partition is None:
            raise AmbiguousRowError(
                f"{self._describe()} is shared, so each partition has its own copy; name the partition to read, "
                "for example --partition 0, or partition=0 in Python"
            )


class ReadOnlyWindows(_Query):
    """The open windows of a function, as far as they are committed. `Client.window` returns it."""

    async def get(self, key: KeyValue) -> list[windows.OpenWindow]:
        """Returns the open windows of `key`, sorted by start. For `Sliding`, this is the window of its latest event.

        Raises AmbiguousRowError if several partitions have windows of the key.
        """
        text = self._to_text(key)
        key_windows = await self._find(text, lambda partition: self._read_key(partition, text))
        return sorted(key_windows, key=lambda window: window.start_ms)

    async def list_windows(self, prefix: KeyValue = "", *, limit: int | None = None) -> list[PartitionWindow]:
        """Returns up to `limit` open windows whose keys begin with `prefix`, sorted by key and start."""
        prefix = self._to_text(prefix)
        await self._check_not_deleted()
        partitions = await self._select_partitions()
        pages = await asyncio.gather(
            *(windows.scan_open(self._info.spec, self._open(partition), prefix, limit) for partition in partitions)
        )
        entries = [
            PartitionWindow(window, partition)
            for partition, page in zip(partitions, pages, strict=True)
            for window in page
        ]
        entries.sort(key=lambda entry: (entry.window.key, entry.window.start_ms))
        return entries[:limit]

    async def _read_key(self, partition: int, key: str) -> list[windows.OpenWindow]:
        if self._info.spec is not None:
            return await windows.list_open(self._info.spec, self._open(partition), key)
        with_prefix = await windows.scan_open(None, self._open(partition), key, limit=None)
        return [window for window in with_prefix if window.key == key]


def open_table(
    bus: Bus, clock: clocks.Clock, function: AnyFunction, name: str, value_type: Any = Any, partition: int | None = None
) -> ReadOnlyTable[Any]:
    """Opens a declared table. `value_type` is for a table whose declaration has no type. Raises UsageError."""
    infos = describe_declared(function)
    if name not in infos:
        declared = ", ".join(infos) or "none"
        raise errors.unknown_name_error("table", name, infos, f"{function.name} declares {declared}")
    info = infos[name]
    if info.kind == "windows":
        raise errors.UsageError(f"{name!r} of {function.name} holds windows; read it with window(function, spec)")
    if value_type is not Any:
        if info.value_type not in (Any, value_type):
            raise errors.UsageError(
                f"table {name!r} of {function.name} has the type {row_codec.format_type(info.value_type)}, not "
                f"{row_codec.format_type(value_type)}; use the declared type"
            )
        info = info._replace(value_type=value_type)
    return ReadOnlyTable(bus, clock, info, partition)


def open_windows(
    bus: Bus, clock: clocks.Clock, function: AnyFunction, spec: windows.Spec, partition: int | None = None
) -> ReadOnlyWindows:
    """Opens declared windows. Raises UsageError."""
    if spec not in function.windows:
        declared = ", ".join(other.name for other in function.windows) or "none"
        name = getattr(spec, "name", spec)
        raise errors.UsageError(
            f"expected one of the objects in windows= of {function.name} ({declared}), found another: {name!r}"
        )
    return ReadOnlyWindows(bus, clock, describe_declared(function)[spec.name], partition)
