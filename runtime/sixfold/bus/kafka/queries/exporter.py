"""Reads the tables and offsets of a group as of one commit of each partition number, while the group runs.

Compaction can remove a row before the reader gets to it, in favor of a later version. So the chosen commit must follow
each record that has caused a removal. The reader repeats its passes until one finds no gap in the offsets: that pass has
missed nothing, and ends after all that existed during the earlier ones. It then completes the commits that it has begun.
"""

from __future__ import annotations

import collections
import math
from collections.abc import AsyncIterator, Collection, Mapping, Sequence

from sixfold.bus import changelog_topics, reader
from sixfold.bus.base import (
    BusUnavailableError,
    Consumer,
    GroupOffsets,
    OffsetAndMetadata,
    PositionError,
    Record,
    RowSink,
    TopicPartition,
)
from sixfold.bus.kafka import changelog, leader_epochs, positions, start_positions, transactions
from sixfold.bus.kafka.admin import CommittedOffset
from sixfold.bus.kafka.context import ClientContext

PASSES_MAX = 50
LAST_PASS_RECORDS_MAX = 20_000
"""What is written during the last pass is held in memory, so that pass must be short."""
_TRANSACTION_WAIT_S = 120.0
"""The transaction of a killed worker stays open until it expires."""
_TOMBSTONE_SETTING = "delete.retention.ms"


class _Changelog:
    """How far one partition of a changelog is read."""

    def __init__(self, table: str, version: positions.LogVersion) -> None:
        self.table = table
        self.version = version
        self.position = 0
        self.buffer: collections.deque[Record] = collections.deque()
        self.progress = changelog.NO_PROGRESS
        self.is_within_commit = False
        self.has_gap = False
        self.current_s = math.inf
        """When its first row was read, or when it was last read to its end."""
        self.gap_delay_s = 0.0
        """The longest time from `current_s` to the read of a gap."""
        self._next_offset = 0

    def add(self, records: Sequence[Record], now_s: float) -> None:
        self.current_s = min(self.current_s, now_s)
        for record in records:
            self.advance(record.offset, now_s)
            has_marker = record.key == changelog.PROGRESS_KEY
            self._next_offset = record.offset + 1 + has_marker
        self.buffer += records

    def advance(self, offset: int, now_s: float) -> None:
        self.position = offset
        if offset > self._next_offset:
            self.has_gap = True
            self.gap_delay_s = max(self.gap_delay_s, now_s - self.current_s)
            self._next_offset = offset

    def pop_commit(self) -> dict[bytes, bytes | None]:
        """Returns the buffered rows up to the end of the next commit."""
        rows: dict[bytes, bytes | None] = {}
        while self.buffer:
            record = self.buffer.popleft()
            self.is_within_commit = record.key != changelog.PROGRESS_KEY
            if not self.is_within_commit:
                self.progress = changelog.decode_progress(record.value)
                break
            rows[record.key or b""] = record.value
        return rows


class KafkaStateExporter:
    """Implements `StateExporter`."""

    def __init__(self, context: ClientContext, group: str, tables: Collection[str]) -> None:
        self._context = context
        self._group = group
        self._tables = {changelog_topics.format_topic_name(group, table): table for table in tables}
        self._logs: dict[TopicPartition, _Changelog] = {}

    async def read(self, sink: RowSink) -> GroupOffsets:
        for _ in range(PASSES_MAX):
            committed = await self._context.admin.committed(self._group)  # first, because rows precede their offsets
            await self._update_logs(sink)
            if self._logs and not await self._read_pass(sink):
                continue
            if await self._may_have_missed_tombstone():
                self._logs.clear()
                sink.clear()
            elif not await self._update_logs(sink):
                return await self._find_offsets(committed)
        raise BusUnavailableError(
            f"the tables of {self._group} change faster than they can be read; run `sixfold pause {self._group}` first, "
            f"and check that {_TOMBSTONE_SETTING} of their changelogs is longer than a read"
        )

    async def _update_logs(self, sink: RowSink) -> bool:
        """Returns whether there are new changelogs. Begins again after a change of leader, which can lose records."""
        admin = self._context.admin
        existing = await admin.describe(list(self._tables), skip_denied=True)
        versions = await admin.fetch_versions(existing.keys()) if existing else {}
        if any(positions.get_log_version(versions, partition) != log.version for partition, log in self._logs.items()):
            self._logs.clear()
            sink.clear()
        count = len(self._logs)
        for name, entry in existing.items():
            for partition in (TopicPartition(name, number) for number in range(len(entry["partitions"]))):
                if version := positions.get_log_version(versions, partition):
                    self._logs.setdefault(partition, _Changelog(self._tables[name], version))
        return len(self._logs) > count

    async def _read_pass(self, sink: RowSink) -> bool:
        """Returns whether the rows in `sink` are consistent now."""
        async with self._context.bus.assign(list(self._logs)) as consumer:
            for partition, log in self._logs.items():
                await consumer.seek(partition, max(log.position, consumer.position(partition)))
                log.has_gap = False
                self._flush(partition, sink)
            count = 0
            async for partition in self._fetch(consumer):
                count += len(self._logs[partition].buffer)
                self._flush(partition, sink)
            if count > LAST_PASS_RECORDS_MAX:
                return False
            async for _ in self._fetch(consumer):
                pass
        while incomplete := self._list_incomplete():
            for partition in incomplete:
                log = self._logs[partition]
                sink.apply_writes({(log.table, partition.partition): log.pop_commit()})
        return not any(log.has_gap for log in self._logs.values())

    async def _fetch(self, consumer: Consumer) -> AsyncIterator[TopicPartition]:
        """Buffers all that is written by now, and yields each partition that has got records."""
        clock = self._context.clock
        started_s = clock.monotonic()
        ranges = await self._context.bus.written_offsets(list(self._logs))
        ends = {partition: offsets.end for partition, offsets in ranges.items()}
        async for records in reader.read_to_end(consumer, ends, records_max=2000, stalled_s=_TRANSACTION_WAIT_S):
            partition = TopicPartition(records[0].topic, records[0].partition)
            self._logs[partition].add(records, clock.monotonic())
            yield partition
        for partition, log in self._logs.items():
            log.advance(consumer.position(partition), clock.monotonic())
            log.current_s = max(log.current_s, started_s)

    def _flush(self, partition: TopicPartition, sink: RowSink) -> None:
        log = self._logs[partition]
        rows: dict[bytes, bytes | None] = {}
        while log.buffer:
            rows |= log.pop_commit()
        sink.apply_writes({(log.table, partition.partition): rows})

    def _group_progress(self) -> dict[int, dict[str, changelog.Progress]]:
        progress: dict[int, dict[str, changelog.Progress]] = collections.defaultdict(dict)
        for partition, log in self._logs.items():
            progress[partition.partition][log.table] = log.progress
        return progress

    def _list_incomplete(self) -> list[TopicPartition]:
        """Returns the changelogs whose buffers have a part of a commit that was begun."""
        newest = {number: changelog.select_newest(tables.values()) for number, tables in self._group_progress().items()}
        incomplete = []
        for partition, log in self._logs.items():
            is_behind = log.progress.sequence < newest[partition.partition].tables.get(log.table, 0)
            if log.buffer and (log.is_within_commit or is_behind):
                incomplete.append(partition)
        return incomplete

    async def _may_have_missed_tombstone(self) -> bool:
        """A gap can be a tombstone that has expired since its row was read."""
        delays_s = {partition: log.gap_delay_s for partition, log in self._logs.items() if log.gap_delay_s}
        topics = sorted({partition.topic for partition in delays_s})
        settings = await self._context.admin.describe_configs(topics, [_TOMBSTONE_SETTING])
        default_ms = self._context.settings.delete_retention_ms
        return any(
            delay_s * 1000 >= int(settings.get(topic, {}).get(_TOMBSTONE_SETTING, default_ms))
            for (topic, _), delay_s in delays_s.items()
        )

    async def _find_offsets(self, committed: Mapping[TopicPartition, CommittedOffset]) -> GroupOffsets:
        """Decides as a new owner of the partitions would."""
        progress = self._group_progress()
        applied = {
            TopicPartition(topic, number): positions.decode(text)
            for number, tables in progress.items()
            for topic, text in changelog.select_newest(tables.values()).inputs.items()
        }
        partitions = sorted({*committed, *applied})
        versions = await self._context.admin.fetch_versions({tp.topic for tp in partitions}) if partitions else {}
        problem = await self._find_truncation()
        offsets = {}
        for partition in partitions:
            version = positions.get_log_version(versions, partition)
            if version is None:
                continue
            entry = committed.get(partition)
            entry = entry and CommittedOffset(entry.offset, transactions.remove_atomic_marker(entry.metadata))
            evidence = start_positions.Evidence(partition, version, entry, applied.get(partition))
            problem = problem or self._find_problem(evidence, progress[partition.partition])
            latest = evidence.latest
            outdated = {partition: latest.log} if latest and latest.log != version else {}
            log_changes = await leader_epochs.find_changes(self._context.admin, outdated, versions)
            if start := start_positions.select_start(self._group, evidence, log_changes.get(partition)):
                offsets[partition] = OffsetAndMetadata(start.offset, start.text)
        log_ids = {topic: await self._context.bus.read_id(topic) for topic in {tp.topic for tp in offsets}}
        return GroupOffsets(offsets, log_ids, problem)

    def _find_problem(self, evidence: start_positions.Evidence, tables: Mapping[str, changelog.Progress]) -> str:
        try:
            start_positions.check_cluster(self._group, evidence, tables.values(), self._tables.values())
            start_positions.check_complete(self._group, evidence, tables, self._tables.values(), self._context.data_dir)
        except PositionError as error:
            return str(error)
        return ""

    async def _find_truncation(self) -> str:
        ranges = await self._context.bus.written_offsets(list(self._logs)) if self._logs else {}
        for log, offsets in ranges.items():
            if offsets.start and not changelog_topics.is_truncation_accepted(log.topic):
                return f"topic {log.topic} has lost rows; `sixfold --app APP doctor` says how to repair it"
        return ""
