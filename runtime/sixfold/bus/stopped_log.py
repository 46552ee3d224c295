"""Reads all of an embedded log that has no owner, and changes no file. A broker would apply the retention."""

from __future__ import annotations

import contextlib
import fcntl
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import apsw
import msgspec

from sixfold import errors
from sixfold.bus import export_format
from sixfold.bus.base import OffsetAndMetadata, TopicPartition, TopicSpec
from sixfold.bus.embedded import protocol, record_batch, storage


class Table(NamedTuple):
    """A table of a consumer group."""

    group: str
    name: str
    partitions: int


@contextlib.contextmanager
def open_stopped_log(directory: Path, on_progress: Callable[[int, int], None]) -> Iterator[StoppedLog]:
    """Verifies the log in `directory`, and keeps owners out during the block. Raises SixfoldError and OSError."""
    with contextlib.ExitStack() as stack:
        try:
            with contextlib.suppress(FileNotFoundError):  # `FileLock` would create the file, and write to it
                lock = stack.enter_context((directory / "lock").open("rb"))
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise errors.UsageError(
                f"expected a stopped system, found a process that uses {directory}; stop it, then try again"
            ) from None
        stored = storage.inspect(directory)
        if stored is None or not stored.topics or stored.unreadable:
            raise errors.UsageError(
                f"expected topics in {directory}, found none, or some of another version of Sixfold; check it with "
                f"`sixfold --data-dir {directory.parent} --bus embedded: doctor`"
            )
        storage.verify(directory, on_progress, has_owner=False)
        yield StoppedLog(stack.enter_context(storage.open_read_only(stored.path)), stored.topics)


class StoppedLog:
    """The topics, offsets and tables in the file of a log."""

    def __init__(self, connection: apsw.Connection, topics: dict[str, TopicSpec]) -> None:
        self.topics = topics
        self._execute = connection.execute
        self._group_ids: dict[str, int] = dict(self._execute("SELECT name, id FROM groups"))
        rows = self._execute(
            "SELECT p.id, t.name, p.number, p.start_offset, p.next_offset, 0, 0, 0"
            " FROM partitions p JOIN topics t ON p.topic = t.id"
        )
        logs = [msgspec.convert(row, storage.PartitionLog) for row in rows]
        self._logs = {TopicPartition(log.topic, log.number): log for log in logs}

    @property
    def groups(self) -> list[str]:
        """The names of all consumer groups."""
        return sorted(self._group_ids)

    def get_start(self, partition: TopicPartition) -> int:
        """Returns the first offset of a partition."""
        return self._logs[partition].start

    def read_batches(self, partition: TopicPartition, topic_id: str) -> Iterator[export_format.Batch]:
        """Yields the records of a partition. An empty batch keeps its end, in case the last records were deleted."""
        log = self._logs[partition]
        query = "SELECT position, last_offset, payload FROM contents WHERE position BETWEEN ? AND ? ORDER BY position"
        for row_id, last_offset, payload in self._execute(query, storage.get_row_id_range(log.id)):
            yield export_format.Batch(topic_id, log.number, row_id & storage.OFFSET_MAX, last_offset, payload)
        yield export_format.Batch(topic_id, log.number, log.end, log.end - 1, record_batch.encode_compacted([], []))

    def read_offsets(self, group: str) -> dict[TopicPartition, OffsetAndMetadata]:
        """Returns the committed offsets of a group."""
        offsets = {}
        for topic, number, offset in self._execute(
            "SELECT t.name, p.number, o.offset FROM offsets o JOIN partitions p ON o.partition = p.id"
            " JOIN topics t ON p.topic = t.id WHERE o.grp = ?",
            (self._group_ids[group],),
        ):
            texts = dict(self.read_rows(group, protocol.OFFSET_METADATA_TABLE, number))
            offsets[TopicPartition(topic, number)] = OffsetAndMetadata(offset, texts.get(topic.encode(), b"").decode())
        return offsets

    def list_tables(self, group: str) -> list[Table]:
        """Returns the tables of a group. One that `create_tables` never saw has the partitions of the largest input."""
        created = {name.decode(): int(count) for name, count in self.read_rows(group, protocol.TABLES_TABLE, 0)}
        query = "SELECT name, max(partition) + 1 FROM state WHERE grp = ? GROUP BY name"
        used: dict[str, int] = dict(self._execute(query, (self._group_ids[group],)))
        input_partitions = max((self.topics[topic].partitions for topic, _ in self.read_offsets(group)), default=1)
        names = sorted({*created, *used} - {protocol.OFFSET_METADATA_TABLE, protocol.TABLES_TABLE})
        return [Table(group, name, max(created.get(name, input_partitions), used.get(name, 0))) for name in names]

    def read_rows(self, group: str, table: str, partition: int) -> Iterator[tuple[bytes, bytes]]:
        """Yields the keys and values in a partition of a table."""
        query = "SELECT key, value FROM state_rows WHERE grp = ? AND name = ? AND partition = ?"
        yield from self._execute(query, (self._group_ids[group], table, partition))
