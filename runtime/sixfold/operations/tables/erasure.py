"""Makes Kafka remove the rows that an import deletes, and finds what their keys still have, also in exports."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold.bus import changelog_topics
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import INTERNAL_TABLES, NAMED_TIMERS_TABLE, AnyFunction
from sixfold.files import text_files
from sixfold.operations.tables import lines
from sixfold.operations.tables.row_store import RowStore
from sixfold.operations.tables.snapshot import Snapshot
from sixfold.state import ownership, rows, timers, windows

MARGIN_MS = 10 * 60 * 1000
"""For the import's own writes, and for clocks that differ."""
NAMED_MAX = 20


class _Entry(NamedTuple):
    """A row, a window or a timer, with the keys of the events to which it may belong."""

    table: str
    key: bytes
    owners: Sequence[bytes | None]
    description: str


def schedule_compaction(writes: RowStore, tables: Iterable[str], numbers: Iterable[int], now_ms: int) -> None:
    """Adds an entry without a row to each index of expiry. Its deletion is the write after which Kafka compacts."""
    entry = rows.IndexEntry(now_ms + changelog_topics.COMPACTION_LAG_MS_MAX + MARGIN_MS, rows.INDEX_START)
    for table, number in itertools.product(tables, numbers):
        writes.put(table, number, entry.encode(), b"")


def describe_remains(function: AnyFunction, live: Snapshot, imported: RowStore) -> list[str]:
    """Returns a warning with the rows, windows and timers that stay for the keys of which `imported` deletes a row."""
    keys = {
        owner
        for table, number, key in imported.iterate_keys()
        if table in function.tables and imported.get_row_nowait(table, number, key) is None
        for owner in ownership.list_possible_keys(key, live.read_usage(table, number))
    }
    if not keys:
        return []
    remains = (
        entry.description
        for number in live.numbers
        for entry in _iterate_entries(function, live, number)
        if not keys.isdisjoint(entry.owners) and not imported.has(entry.table, number, entry.key)
    )
    named = list(itertools.islice(remains, NAMED_MAX))
    more = f", and {count:,} more" if (count := sum(1 for _ in remains)) else ""
    advice = "To erase all, delete these rows and timers too, and let the windows close; an export has their lines."
    return [f"The keys of the deleted rows still have: {', '.join(named)}{more}. {advice}"] if named else []


def _iterate_entries(function: AnyFunction, live: Snapshot, number: int) -> Iterator[_Entry]:
    specs = {spec.name: spec for spec in function.windows}
    for table in function.tables:
        usage = live.read_usage(table, number)
        start, end = windows.get_value_range(specs[table]) if table in specs else (b"", rows.INDEX_START)
        for key, _ in live.rows.scan(table, number, start, end):
            name = windows.parse_key(key) if table in specs else key
            description = f"{'a window of' if table in specs else 'the row'} {name.decode()!r} in {table}"
            yield _Entry(table, key, ownership.list_possible_keys(name, usage), description)
    usage = live.read_usage(NAMED_TIMERS_TABLE, number)
    for key, value in live.iterate_timers(number):
        name = key.removeprefix(timers.NAMED_PREFIX.encode())
        owners = [timers.decode(value).key, *ownership.list_possible_keys(name, usage)]
        yield _Entry(timers.TABLE, key, owners, f"the timer {key.decode()!r}")


def list_warnings(paths: Sequence[Path], stores: Iterable[RowStore]) -> list[str]:
    """Returns a warning for each export with a row that has a tombstone in `stores`, in any partition."""
    if not paths:
        return []
    tombstones = (tombstone for store in stores for tombstone in store.iterate_tombstones())
    deleted = {(table, key) for table, key in tombstones if table not in INTERNAL_TABLES and key < rows.INDEX_START}
    if not deleted:
        return []
    warnings = []
    for path in paths:
        try:
            if _has_any_row(path, deleted):
                warnings.append(f"{path} still holds deleted rows. To erase them, delete this file.")
        except FileNotFoundError:  # it has expired meanwhile
            continue
        except (OSError, ValueError, text_files.EncodingError, msgspec.DecodeError) as error:
            warnings.append(f"{path} cannot be read ({error}), and may still hold deleted rows.")
    return warnings


def _has_any_row(path: Path, keys: Collection[tuple[str, bytes]]) -> bool:
    with Wait(f"searching {path}"):
        for line in map(lines.decode, map(str.encode, text_files.read_lines(path))):
            if isinstance(line, lines.Row) and (line.table, line.key.encode()) in keys:
                return True
            if isinstance(line, lines.Internal) and (line.internal, line.key) in keys:
                return True
    return False
