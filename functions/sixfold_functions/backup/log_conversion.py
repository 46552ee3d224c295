"""Converts a stopped embedded log to an export for Kafka, in which each table is a changelog."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from sixfold import errors
from sixfold.bus import changelog_topics, export_batches, export_format, stopped_log
from sixfold.bus.base import Bus, Cleanup, NewRecord, Record, TopicPartition, TopicSpec
from sixfold_functions.backup.replacements import build_page, derive_topic_id

BATCH_BYTES = 64 * 1024
"""Approximate size of the keys and values in a batch of rows."""


@contextlib.contextmanager
def open_migration(data_dir: Path, on_progress: Callable[[int, int], None]) -> Iterator[Migration]:
    """Verifies and locks the log in `data_dir`. Raises UsageError with all that Kafka cannot store.

    `on_progress` gets the bytes that were verified, and all bytes.
    """
    with stopped_log.open_stopped_log(data_dir / "bus", on_progress) as log:
        migration = Migration(log)
        if problems := migration.list_problems():
            raise errors.UsageError(
                f"expected data that Kafka can store, found {'; '.join(problems)}. Nothing was changed. Use other "
                "names, and remove these topics with `sixfold topics delete`"
            )
        yield migration


class Migration:
    """The content of an embedded log for Kafka. Import all of `read_pages`, then call `commit_offsets`."""

    def __init__(self, log: stopped_log.StoppedLog) -> None:
        self._log = log
        self.topics = log.topics
        self.offsets = {group: log.read_offsets(group) for group in log.groups}
        self.tables = {
            changelog_topics.format_topic_name(group, table.name): table
            for group in log.groups
            for table in log.list_tables(group)
        }
        """By the names of their changelogs."""

    def list_problems(self) -> list[str]:
        """Describes the topics that cannot be on Kafka."""
        reserved = [name for name in self.topics if name.endswith(changelog_topics.SUFFIX)]
        problems = [f"the topic {name}, whose suffix is that of tables" for name in reserved]
        similar_names = collections.defaultdict(list)
        for name in sorted({*self.topics, *self.tables}):
            similar_names[name.replace(".", "_")].append(name)
        collisions = [" and ".join(names) for names in similar_names.values() if len(names) > 1]
        return problems + [f"the topics {names}, which differ only in . and _" for names in collisions]

    def find_record(self, partition: TopicPartition, offset: int) -> Record | None:
        """Returns the record at `offset` in one of `topics`."""
        for batch in self._log.read_batches(partition, ""):
            if batch.base_offset <= offset <= batch.last_offset:
                records = export_batches.decode_records(batch, partition.topic)
                return next((record for record in records if record.offset == offset), None)
        return None

    def read_pages(
        self, replacements: Mapping[TopicSpec, NewRecord], now_ms: int, progress: Callable[[str], None]
    ) -> Iterator[export_format.Page]:
        """Yields the topics, the tables, and the offsets without their metadata.

        Each topic of `replacements` has one partition. It comes first, and gets only the given record.
        """
        for spec, record in replacements.items():
            yield build_page(spec, record, now_ms)

        replaced_names = {spec.name for spec in replacements}
        for name, spec in self.topics.items():
            if name in replaced_names:
                continue
            partitions = [TopicPartition(name, number) for number in range(spec.partitions)]
            starts = tuple(map(self._log.get_start, partitions))
            if spec.cleanup is Cleanup.COMPACT:  # on Kafka, a later start means that rows were lost
                starts = (0,) * spec.partitions
            yield export_format.Page(topics=[export_format.Topic(derive_topic_id(name), spec, starts)])
            for partition in partitions:
                for batch in self._log.read_batches(partition, derive_topic_id(name)):
                    progress(f"reading topic {name}, partition {batch.partition}, offset {batch.base_offset:,}")
                    yield export_format.Page(batches=[batch])

        for name, table in self.tables.items():
            spec = changelog_topics.build_topic_spec(name, table.partitions)
            yield export_format.Page(topics=[export_format.Topic(derive_topic_id(name), spec, (0,) * table.partitions)])
            for batch in self._read_changelog(table, derive_topic_id(name), now_ms):
                progress(f"reading {name}, partition {batch.partition}, row {batch.base_offset:,}")
                yield export_format.Page(batches=[batch])

        for group, offsets in self.offsets.items():
            commits = [
                export_format.Commit(group, derive_topic_id(topic), number, committed.offset)
                for (topic, number), committed in offsets.items()
            ]
            yield export_format.Page(commits=commits)

    def _read_changelog(self, table: stopped_log.Table, topic_id: str, now_ms: int) -> Iterator[export_format.Batch]:
        for number in range(table.partitions):
            offset = 0
            for entries in _split_rows(self._log.read_rows(table.group, table.name, number), now_ms):
                yield export_batches.build_batch(topic_id, number, offset, entries)
                offset += len(entries)

    async def commit_offsets(self, bus: Bus, group: str) -> None:
        """Commits the offsets of a group with their metadata, as those that its tables reflect."""
        committed = self.offsets[group]
        offsets = {partition: entry.offset for partition, entry in committed.items()}
        metadata = {partition: entry.metadata for partition, entry in committed.items()}
        await bus.reset_offsets(group, offsets, metadata=metadata)


def _split_rows(rows: Iterable[tuple[bytes, bytes]], now_ms: int) -> Iterator[list[export_batches.Entry]]:
    entries: list[export_batches.Entry] = []
    size_bytes = 0
    for key, value in rows:
        entries.append((key, value, now_ms, []))
        size_bytes += len(key) + len(value)
        if size_bytes >= BATCH_BYTES:
            yield entries
            entries = []
            size_bytes = 0
    if entries:
        yield entries
