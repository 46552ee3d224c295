"""Export of the embedded log for a backup, and import into a new log. `sixfold.bus.export_format` has the format.

An export is read in pages. The broker builds each page between two commits, so a complete page ends at the same moment
for the whole log. For tables, the broker remembers which keys changed since the last page, but only in memory and only
while an export runs. If the broker does not know an export, it sends all rows.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import apsw
import msgspec

from sixfold.bus import export_format
from sixfold.bus.base import BusError, BusUnavailableError
from sixfold.bus.embedded import Settings, acquire, metadata, protocol, record_batch, storage
from sixfold.machine import clock as clocks

CHANGED_KEYS_MAX = 1_000_000
"""If an export falls behind by more keys, they are forgotten, and it gets all rows again."""
EXPORTS_MAX = 4
_ROW_OVERHEAD_BYTES = 200
"""Counted for each row, so that a page of small rows does not keep the broker busy for long."""
_Key = tuple[int, str, int, bytes]
"""Group, table, partition and key of a row."""


class _Export:
    def __init__(self, groups: range) -> None:
        self.groups = groups
        """The ids of the groups whose rows it reads."""
        self.changed: set[_Key] = set()
        self.scanned: _Key | None = (groups.start, "", 0, b"")
        """The last row of the first pass over all tables; None after that pass."""


class Exports:
    """The broker's side of all running exports. Only the broker thread uses it."""

    def __init__(self, store: storage.Store, catalog: metadata.TopicCatalog, groups: metadata.GroupOffsets) -> None:
        self._store = store
        self._catalog = catalog
        self._groups = groups
        self._exports: dict[tuple[int, int], _Export] = {}
        self._remaining_bytes = 0

    def drop(self, session: int) -> None:
        """Discards the running exports of the client connection with the number `session`."""
        self._set_exports({key: export for key, export in self._exports.items() if key[0] != session})

    def _set_exports(self, exports: dict[tuple[int, int], _Export]) -> None:
        self._exports = exports
        self._groups.on_rows = self._on_rows_changed if exports else None

    def _on_rows_changed(self, group: int, rows: Sequence[protocol.StateRow]) -> None:
        keys = [(group, row.table, row.partition, row.key) for row in rows]
        for name, export in list(self._exports.items()):
            if group in export.groups:
                export.changed.update(keys)
            if len(export.changed) > CHANGED_KEYS_MAX:
                del self._exports[name]

    def build_page(self, session: int, request: protocol.Export) -> export_format.Page:
        """Returns the next page of the bus's changes (topics, records and table rows) for a backup."""
        existing_export = self._exports.pop((session, request.number), None)
        group_ids = self._select_groups(request.group)
        if existing_export is not None and existing_export.groups != group_ids:  # the group was created meanwhile
            existing_export = None
        export = existing_export or _Export(group_ids)
        self._set_exports(dict([*self._exports.items(), ((session, request.number), export)][-EXPORTS_MAX:]))
        self._remaining_bytes = export_format.PAGE_BYTES
        is_excluded = re.compile("|".join(request.without)).fullmatch
        topics: list[export_format.Topic] = []
        locations: dict[int, tuple[str, int]] = {}
        for name, topic in self._catalog.topics.items():
            if not is_excluded(name):
                topic_id = str(topic.partitions[0])
                starts = tuple(self._store.logs[partition_id].start for partition_id in topic.partitions)
                topics.append(export_format.Topic(topic_id, topic.spec, starts))
                locations.update(
                    {partition_id: (topic_id, index) for index, partition_id in enumerate(topic.partitions)}
                )
        positions = {
            partition_id: request.positions.get(export_format.format_position_key(*location), 0)
            for partition_id, location in locations.items()
        }
        if any(position > self._store.logs[partition_id].end for partition_id, position in positions.items()):
            return export_format.Page(diverged=True)
        groups = {
            group_id: name
            for group_id, name in self._store.execute("SELECT id, name FROM groups")
            if not is_excluded(name)
        }
        batches = [
            batch
            for partition_id, location in locations.items()
            if not request.group
            for batch in self._read_batches(partition_id, location, positions[partition_id])
        ]
        rows = [
            export_format.Row(groups[key[0]], *key[1:], value)
            for key, value in self._read_rows(export)
            if key[0] in groups
        ]
        return export_format.Page(
            topic_ids=[topic.id for topic in topics],
            topics=topics,
            batches=batches,
            clears_tables=existing_export is None,
            rows=rows,
            commits=[
                export_format.Commit(groups[group], *locations[partition], offset)
                for group, partition, offset in self._store.execute("SELECT grp, partition, offset FROM offsets")
                if group in groups and partition in locations
            ],
            complete=self._remaining_bytes > 0,
            left_out=list(filter(is_excluded, self._catalog.topics)),
        )

    def _select_groups(self, name: str) -> range:
        if not name:
            return range(sys.maxsize)
        group_id = self._store.execute("SELECT id FROM groups WHERE name = ?", (name,)).get
        return range(0) if group_id is None else range(group_id, group_id + 1)

    def _read_batches(self, partition: int, location: tuple[str, int], position: int) -> Iterator[export_format.Batch]:
        log = self._store.logs[partition]
        if self._remaining_bytes > 0 and position < log.end:
            for stored in self._store.read(partition, max(position, log.start), self._remaining_bytes):
                self._remaining_bytes -= len(stored.payload)
                yield export_format.Batch(*location, stored.base_offset, stored.last_offset, stored.payload)

    def _read_rows(self, export: _Export) -> Iterator[tuple[_Key, bytes | None]]:
        if export.scanned is not None and self._remaining_bytes > 0:
            for group, table, partition, key, value in self._store.execute(
                "SELECT grp, name, partition, key, value FROM state_rows WHERE (grp, name, partition, key) > (?,?,?,?)"
                " AND grp < ? ORDER BY grp, name, partition, key",
                (*export.scanned, export.groups.stop),
            ):
                export.scanned = (group, table, partition, key)
                self._remaining_bytes -= len(key) + len(value) + _ROW_OVERHEAD_BYTES
                yield export.scanned, value
                if self._remaining_bytes <= 0:
                    return
            export.scanned = None
        while export.changed and self._remaining_bytes > 0:
            key_fields = export.changed.pop()
            current = self._store.execute(
                "SELECT value FROM state_rows WHERE grp = ? AND name = ? AND partition = ? AND key = ?", key_fields
            ).get
            self._remaining_bytes -= len(key_fields[3]) + len(current or b"") + _ROW_OVERHEAD_BYTES
            yield key_fields, current


class EmbeddedImporter:
    """Fills a new embedded log from the pages of an export, to restore a backup. No broker may have the log open."""

    def __init__(self, directory: Path, clock: clocks.Clock) -> None:
        lock = acquire(directory)
        if lock is None:
            raise BusUnavailableError(f"another process uses the bus in {directory}; stop it, then try again")
        self._lock = lock
        try:
            self._store = storage.Store(directory, Settings(), clock)
        except BusError:
            lock.release()
            raise
        self._catalog = metadata.TopicCatalog(self._store)
        self._groups = metadata.GroupOffsets(self._store)
        self._names: dict[str, str] = {}
        """Names of the topics by their ids in the export."""

    def apply(self, page: export_format.Page) -> None:
        with self._translate_errors():
            for topic_id in self._names.keys() - set(self._names if page.topic_ids is None else page.topic_ids):
                self._catalog.delete(self._names.pop(topic_id))
            for topic in page.topics:
                if topic.id not in self._names:
                    self._catalog.create([topic.spec])
                    self._names[topic.id] = topic.spec.name
                elif topic.spec != self._catalog.topics[topic.spec.name].spec:
                    self._catalog.alter(topic.spec)
            names = {row.group for row in page.rows} | {commit.group for commit in page.commits}
            groups = {name: self._groups.group_id(name) for name in names}
            with self._store.transaction(durable=False):
                self._write(page, groups)
            if self._store.is_checkpoint_due:
                self._store.checkpoint()

    def _write(self, page: export_format.Page, groups: Mapping[str, int]) -> None:
        for topic in page.topics:
            for index, start in enumerate(topic.starts):
                log = self._get_log(topic.id, index)
                if start > log.start:
                    log.end = max(log.end, start)
                    self._store.truncate(log.id, start)
        for batch in page.batches:
            self._append(batch)
        if page.clears_tables:
            self._store.execute("DELETE FROM state")
        for row in page.rows:
            self._groups.put_state(groups[row.group], [protocol.StateRow(row.table, row.partition, row.key, row.value)])
        for commit in page.commits:
            log = self._get_log(commit.topic_id, commit.partition)
            self._groups.commit_offset(groups[commit.group], log.id, commit.offset, 0, 0)

    def _get_log(self, topic_id: str, index: int) -> storage.PartitionLog:
        return self._store.logs[self._catalog.topics[self._names[topic_id]].partitions[index]]

    def _append(self, batch: export_format.Batch) -> None:
        log = self._get_log(batch.topic_id, batch.partition)
        base = batch.base_offset
        payload = batch.payload
        entries = [
            offset_and_entry
            for offset_and_entry in record_batch.decode_entries(payload, base)
            if offset_and_entry[0] >= log.end
        ]
        if not entries:
            return
        if base < log.end:
            base = entries[0][0]
            payload = record_batch.encode_compacted(
                [offset - base for offset, _ in entries], [entry for _, entry in entries]
            )
        log.end = base
        newest_ms = max(entry[2] for _, entry in entries)
        self._store.append(protocol.Batch(log.id, batch.last_offset - base + 1, newest_ms, 0, payload), 0, 0)

    def finish(self, progress: Callable[[str], None]) -> None:
        progress("the bus")
        with self._translate_errors():
            self._store.checkpoint(apsw.SQLITE_CHECKPOINT_TRUNCATE)

    def close(self) -> None:
        self._store.close()
        self._lock.release()

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (apsw.Error, msgspec.DecodeError) as error:
            raise BusError(f"cannot write {self._store.path}: {error}; check the disk and its free space") from error
