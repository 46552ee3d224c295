"""Makes Kafka remove the rows that an import deletes, and finds the exports that still hold them."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

import msgspec

from sixfold.bus import changelog_topics
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import INTERNAL_TABLES
from sixfold.files import text_files
from sixfold.operations.tables import lines
from sixfold.operations.tables.row_store import RowStore
from sixfold.state import rows

MARGIN_MS = 10 * 60 * 1000
"""For the import's own writes, and for clocks that differ."""


def schedule_compaction(writes: RowStore, tables: Iterable[str], numbers: Iterable[int], now_ms: int) -> None:
    """Adds an entry without a row to each index of expiry. Its deletion is the write after which Kafka compacts."""
    entry = rows.IndexEntry(now_ms + changelog_topics.COMPACTION_LAG_MS_MAX + MARGIN_MS, rows.INDEX_START)
    for table, number in itertools.product(tables, numbers):
        writes.put(table, number, entry.encode(), b"")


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
