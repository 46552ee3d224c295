"""Export of the embedded log for a backup, and import into a new log. `sixfold.bus.changes` has the format.

An export is read in pages. The broker builds each page between two commits, so a complete page ends at the same moment
for the whole log. For tables, the broker remembers which keys changed since the last page, but only in memory and only
while an export runs. If the broker does not know an export, it sends all rows.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import apsw
import msgspec

from sixfold import clock as clocks
from sixfold.bus import changes
from sixfold.bus.base import BusError, BusUnavailableError
from sixfold.bus.embedded import Settings, acquire, metadata, protocol, record_batch, storage

CHANGED_KEYS_MAX = 1_000_000
"""If an export falls behind by more keys, they are forgotten, and it gets all rows again."""
EXPORTS_MAX = 4
_ROW_OVERHEAD_BYTES = 200
"""Counted for each row, so that a page of small rows does not keep the broker busy for long."""
_Key = tuple[int, str, int, bytes]
"""Group, table, partition and key of a row."""


class _Export:
    def __init__(self) -> None:
        self.changed: set[_Key] = set()
        self.scanned: _Key | None = (0, "", 0, b"")
        """The last row of the first pass over all tables; None after that pass."""


class Exports:
    """The broker's side of all running exports. Only the broker thread uses it."""

    def __init__(self, store: storage.Store, catalogue: metadata.Catalogue, groups: metadata.GroupOffsets) -> None:
        self._store = store
        self._catalogue = catalogue
        self._groups = groups
        self._exports: dict[tuple[int, int], _Export] = {}
        self._room_bytes = 0

    def drop(self, session: int) -> None:
        """Discards the running exports of the client connection with the number `session`."""
        self._keep({key: export for key, export in self._exports.items() if key[0] != session})

    def _keep(self, exports: dict[tuple[int, int], _Export]) -> None:
        self._exports = exports
        self._groups.on_rows = self._changed if exports else None

    def _changed(self, group: int, rows: Sequence[protocol.State]) -> None:
        keys = [(group, row.table, row.partition, row.key) for row in rows]
        for name, export in list(self._exports.items()):
            export.changed.update(keys)
            if len(export.changed) > CHANGED_KEYS_MAX:
                del self._exports[name]

    def page(self, session: int, request: protocol.Export) -> changes.Page:
        """Returns the next page of the bus's changes (topics, records and table rows) for a backup."""
        known = self._exports.pop((session, request.number), None)
        export = known or _Export()
        self._keep(dict([*self._exports.items(), ((session, request.number), export)][-EXPORTS_MAX:]))
        self._room_bytes = changes.PAGE_BYTES
        is_left_out = re.compile("|".join(request.without)).fullmatch
        topics: list[changes.Topic] = []
        places: dict[int, tuple[str, int]] = {}
        for name, topic in self._catalogue.topics.items():
            if not is_left_out(name):
                topic_id = str(topic.partitions[0])
                starts = tuple(self._store.logs[each].start for each in topic.partitions)
                topics.append(changes.Topic(topic_id, topic.spec, starts))
                places.update({each: (topic_id, number) for number, each in enumerate(topic.partitions)})
        positions = {each: request.positions.get(changes.position_key(*place), 0) for each, place in places.items()}
        if any(position > self._store.logs[each].end for each, position in positions.items()):
            return changes.Page(diverged=True)
        groups = {
            number: name for number, name in self._store.execute("SELECT id, name FROM groups") if not is_left_out(name)
        }
        batches = [batch for each, place in places.items() for batch in self._batches(each, place, positions[each])]
        rows = [changes.Row(groups[key[0]], *key[1:], value) for key, value in self._rows(export) if key[0] in groups]
        return changes.Page(
            topic_ids=[topic.id for topic in topics],
            topics=topics,
            batches=batches,
            clears_tables=known is None,
            rows=rows,
            commits=[
                changes.Commit(groups[group], *places[partition], offset)
                for group, partition, offset in self._store.execute("SELECT grp, partition, offset FROM offsets")
                if group in groups and partition in places
            ],
            complete=self._room_bytes > 0,
            left_out=list(filter(is_left_out, self._catalogue.topics)),
        )

    def _batches(self, partition: int, place: tuple[str, int], position: int) -> Iterator[changes.Batch]:
        log = self._store.logs[partition]
        if self._room_bytes > 0 and position < log.end:
            for stored in self._store.read(partition, max(position, log.start), self._room_bytes):
                self._room_bytes -= len(stored.payload)
                yield changes.Batch(*place, stored.base_offset, stored.last_offset, stored.payload)

    def _rows(self, export: _Export) -> Iterator[tuple[_Key, bytes | None]]:
        if export.scanned is not None and self._room_bytes > 0:
            for group, table, partition, key, value in self._store.execute(
                "SELECT grp, name, partition, key, value FROM state WHERE (grp, name, partition, key) > (?,?,?,?)"
                " ORDER BY grp, name, partition, key",
                export.scanned,
            ):
                export.scanned = (group, table, partition, key)
                self._room_bytes -= len(key) + len(value) + _ROW_OVERHEAD_BYTES
                yield export.scanned, value
                if self._room_bytes <= 0:
                    return
            export.scanned = None
        while export.changed and self._room_bytes > 0:
            changed = export.changed.pop()
            current = self._store.execute(
                "SELECT value FROM state WHERE grp = ? AND name = ? AND partition = ? AND key = ?", changed
            ).get
            self._room_bytes -= len(changed[3]) + len(current or b"") + _ROW_OVERHEAD_BYTES
            yield changed, current


class EmbeddedImporter:
    """Fills a new embedded log from the pages of an export, to restore a backup. No broker may have the log open."""

    def __init__(self, folder: Path, clock: clocks.Clock) -> None:
        lock = acquire(folder)
        if lock is None:
            raise BusUnavailableError(f"another process uses the bus in {folder}; stop it, then try again")
        self._lock = lock
        try:
            self._store = storage.Store(folder, Settings(), clock)
        except BusError:
            lock.release()
            raise
        self._catalogue = metadata.Catalogue(self._store)
        self._groups = metadata.GroupOffsets(self._store)
        self._names: dict[str, str] = {}
        """Names of the topics by their ids in the export."""

    def apply(self, page: changes.Page) -> None:
        with self._errors():
            for topic_id in self._names.keys() - set(self._names if page.topic_ids is None else page.topic_ids):
                self._catalogue.delete(self._names.pop(topic_id))
            for topic in page.topics:
                if topic.id not in self._names:
                    self._catalogue.create([topic.spec])
                    self._names[topic.id] = topic.spec.name
                elif topic.spec != self._catalogue.topics[topic.spec.name].spec:
                    self._catalogue.alter(topic.spec)
            names = {row.group for row in page.rows} | {commit.group for commit in page.commits}
            groups = {name: self._groups.group_id(name) for name in names}
            with self._store.transaction(durable=False):
                self._write(page, groups)
            if self._store.checkpoint_due:
                self._store.checkpoint()

    def _write(self, page: changes.Page, groups: Mapping[str, int]) -> None:
        for topic in page.topics:
            for number, start in enumerate(topic.starts):
                log = self._log(topic.id, number)
                if start > log.start:
                    log.end = max(log.end, start)
                    self._store.truncate(log.id, start)
        for batch in page.batches:
            self._append(batch)
        if page.clears_tables:
            self._store.execute("DELETE FROM state")
        for row in page.rows:
            self._groups.put_state(groups[row.group], [protocol.State(row.table, row.partition, row.key, row.value)])
        for commit in page.commits:
            log = self._log(commit.topic_id, commit.partition)
            self._groups.commit_offset(groups[commit.group], log.id, commit.offset, 0, 0)

    def _log(self, topic_id: str, number: int) -> storage.Log:
        return self._store.logs[self._catalogue.topics[self._names[topic_id]].partitions[number]]

    def _append(self, batch: changes.Batch) -> None:
        log = self._log(batch.topic_id, batch.partition)
        base, payload = batch.base_offset, batch.payload
        entries = [each for each in record_batch.entries(payload, base) if each[0] >= log.end]
        if not entries:
            return
        if base < log.end:
            base = entries[0][0]
            payload = record_batch.compacted([offset - base for offset, _ in entries], [entry for _, entry in entries])
        log.end = base
        newest_ms = max(entry[2] for _, entry in entries)
        self._store.append(protocol.Batch(log.id, batch.last_offset - base + 1, newest_ms, 0, payload), 0, 0)

    def finish(self, progress: Callable[[str], None]) -> None:
        progress("the bus")
        with self._errors():
            self._store.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)

    def close(self) -> None:
        self._store.close()
        self._lock.release()

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (apsw.Error, msgspec.DecodeError) as error:
            raise BusError(f"cannot write {self._store.path}: {error}; check the disk and its free space") from error
