"""The tables of a group member: reads and writes rows of its own partitions in local replicas.

`changelog.py` defines the topics, `store.py` stores the rows, `restore.py` reads them from the cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from sixfold import clock as clocks
from sixfold.bus import validation
from sixfold.bus.base import (
    ROW_BYTES_MAX,
    Bus,
    BusUnavailableError,
    RecordTooLargeError,
    TopicPartition,
)
from sixfold.bus.kafka import admin, connection, offsets
from sixfold.bus.kafka.settings import KafkaSettings
from sixfold.bus.kafka.state import changelog, store
from sixfold.bus.kafka.state.restore import Logs, RestoreProgress, Restorer


class _OwnedReplica(NamedTuple):
    topic: str
    topic_id: bytes | None
    partition_store: store.PartitionStore


class Tables:
    """The state tables of one group member on Kafka, for the partitions that it owns.

    Restores them from their changelog topics into local replicas, and keeps these up to date after each commit.
    """

    def __init__(
        self,
        group: str,
        bus: Bus,
        admin: admin.TopicAdmin,
        reader: offsets.OffsetReader,
        clock: clocks.Clock,
        settings: KafkaSettings,
        data_dir: Path,
    ) -> None:
        self._group = group
        self._admin = admin
        self._clock = clock
        self._settings = settings
        self._store = store.StateStore(data_dir, changelog.format_group_prefix(group), clock)
        self.restorer = Restorer(group, bus, admin, reader, clock, settings, self._store)
        self._replicas: dict[tuple[str, int], _OwnedReplica] = {}
        self._losses = 0
        self._applied_offsets: dict[TopicPartition, int] = {}

    def close(self) -> None:
        """Closes the file that holds the local replicas of the state tables."""
        self._store.close()

    def get_partition(self, table: str, partition: int) -> store.PartitionStore | None:
        """Returns the local copy of one partition of a state table; None if the partition has no copy yet.

        The result is valid until this consumer gives up the partition or the copy is lost. Raises BusUnavailableError
        if the copy was lost.
        """
        replica = self._get_readable(table, partition)
        return replica.partition_store if replica else None

    def read_page(
        self, table: str, partition: int, start: bytes, end: bytes | None, count: int
    ) -> list[tuple[bytes, bytes]]:
        """Returns up to `count` rows of a table's partition with keys from `start` to before `end`, sorted by key.

        Raises BusUnavailableError if the local replica is invalid after a failed disk write.
        """
        replica = self._get_readable(table, partition)
        return self._store.read_page(replica.topic, partition, start, end, count) if replica else []

    def _get_readable(self, table: str, partition: int) -> _OwnedReplica | None:
        if self._store.losses != self._losses:
            raise BusUnavailableError(
                f"cannot write table {table!r}, partition {partition}, to the local disk; it is restored when "
                "there is free space"
            )
        return self._replicas.get((table, partition))

    def get_applied_offset(self, source: TopicPartition) -> int:
        """Returns the offset up to which the input partition `source` has been applied to the tables; 0 if unknown.

        This is the offset after the last applied record.
        """
        return self._applied_offsets.get(source, 0)

    def has(self, table: str, log: TopicPartition) -> bool:
        """Whether the partition `log` of the changelog of `table` was restored into its local replica."""
        return (table, log.partition) in self._replicas

    def is_restored(self, writes: Iterable[changelog.ChangelogWrite]) -> bool:
        """Whether this consumer has a restored local copy of every table partition that is written to in `writes`."""
        return all(self.has(write.table, write.log) for write in writes)

    def apply_committed(
        self,
        writes: Sequence[changelog.ChangelogWrite],
        last_offsets: Sequence[int],
        offsets: Mapping[TopicPartition, int],
    ) -> None:
        """Writes the rows of a committed transaction to the local replicas of the tables.

        Each entry of `writes` has the rows for one changelog partition. `last_offsets` has the changelog offset of each
        entry's last row. `offsets` has the offsets of the input partitions; its keys come from the function
        `changelog.to_source`. Raises BusUnavailableError if a replica cannot store the rows; then all replicas must be
        restored.
        """
        for write, last_offset in zip(writes, last_offsets, strict=True):
            index = write.log.partition
            applied_offsets = {p.topic: offset for p, offset in offsets.items() if p.partition == index}
            self._get_readable(write.table, index)
            replica = self._replicas[write.table, index]
            # The transaction's marker follows, because no other producer writes to this partition.
            checkpoint = store.Checkpoint(replica.topic_id, last_offset + 2, clocks.now_ms(self._clock))
            self._store.store(replica.topic, index, checkpoint, write.rows, applied_offsets)
            self._advance_applied_offsets(index, applied_offsets)

    def _advance_applied_offsets(self, index: int, applied_offsets: Mapping[str, int]) -> None:
        for topic, offset in applied_offsets.items():
            partition = TopicPartition(topic, index)
            self._applied_offsets[partition] = max(offset, self.get_applied_offset(partition))

    async def prepare(self, writes: Sequence[changelog.ChangelogWrite], offsets: Mapping[TopicPartition, int]) -> None:
        """Ensures that the changelog topics can store the table rows in `writes`.

        Creates missing topics, and adds partitions if the input topics have more. Raises RecordTooLargeError for rows
        that are too large for a changelog, before any is stored.
        """
        needed: dict[str, int] = {}
        for write in writes:
            needed[write.log.topic] = max(write.log.partition + 1, needed.get(write.log.topic, 0))
        await self._ensure_changelogs(needed, offsets)
        for write in writes:
            limit = (await self._admin.find(write.log.topic)).record_bytes_max
            available_bytes = limit - validation.compute_size_bytes(None, None, write.headers)
            # Usually a changelog accepts every row that a commit may contain, and that limit was already checked.
            size = (
                validation.find_oversized_row_bytes(write.rows, available_bytes)
                if available_bytes < ROW_BYTES_MAX
                else None
            )
            if size is not None:
                raise RecordTooLargeError(
                    f"a row of table {write.table!r} has {size} bytes with its key, its changelog "
                    f"{write.log.topic!r} allows {limit}; make it smaller, or raise the topic's "
                    "record_bytes_max"
                )

    async def _ensure_changelogs(self, needed: Mapping[str, int], offsets: Mapping[TopicPartition, int]) -> None:
        cached_topics = {name: self._admin.get_cached(name) for name in needed}
        undersized = sorted(
            name for name, topic in cached_topics.items() if topic is None or topic.partitions < needed[name]
        )
        if not undersized:
            return
        inputs = {partition.topic for partition in offsets}
        descriptions = await self._admin.describe([*undersized, *inputs])
        for name in inputs - descriptions.keys():
            raise connection.unknown_topic_error(name)
        count = max(len(descriptions[name]["partitions"]) for name in inputs)
        for name in undersized:
            spec = changelog.build_topic_spec(name, count)
            if name not in descriptions:
                await self._admin.create([spec])
            elif len(descriptions[name]["partitions"]) < needed[name]:
                await admin.alter(self._admin, spec, self._settings)
            self._admin.forget(name)
            await self._admin.find(name)

    async def list_changelogs(self, numbers: Collection[int]) -> Logs:
        """Returns the group's changelog partitions whose number is in `numbers`, each with its table's name."""
        return {
            log: table for log, table in (await self.restorer.list_changelogs()).items() if log.partition in numbers
        }

    def forget(self) -> None:
        """Resets the tables' state in memory after this consumer has released its partitions.

        The local replicas of the tables stay on disk.
        """
        self._replicas.clear()
        self._losses = self._store.losses
        self._applied_offsets.clear()

    async def restore(self, logs: Logs, written: Mapping[TopicPartition, int]) -> int:
        """Reads the changelog partitions `logs` to their ends, into the local tables. Returns the number of rows read.

        `written` maps partitions to offsets that are known to exist. Reading starts only when the broker reports end
        offsets above these offsets.
        """
        spans = await self.restorer.plan_ranges(logs, written)
        progress = RestoreProgress(self._clock, self._group)
        await self.restorer.read(spans, progress)
        progress.finish()
        for log, table in logs.items():
            self._replicas[table, log.partition] = _OwnedReplica(
                log.topic, spans[log].topic_id, self._store.get_partition(*log)
            )
            self._advance_applied_offsets(log.partition, self._store.get_applied_offsets(*log))
        if logs:
            await self.restorer.sweep()
        return progress.rows
