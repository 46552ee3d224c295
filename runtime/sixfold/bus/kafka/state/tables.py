"""The tables of a group member: reads and writes rows of its own partitions in local replicas.

`changelog.py` defines the topics, `store.py` stores the rows, `restore.py` reads them from the cluster.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from sixfold.bus import changelog_topics, validation
from sixfold.bus.base import (
    ROW_BYTES_MAX,
    BusUnavailableError,
    RecordTooLargeError,
    TopicPartition,
)
from sixfold.bus.kafka import admin, changelog
from sixfold.bus.kafka.client import client_lifecycle, topic_versions
from sixfold.bus.kafka.context import ClientContext
from sixfold.bus.kafka.state import store
from sixfold.bus.kafka.state.restore import Logs, ReplicaCleaner, RestoreProgress, Restorer
from sixfold.machine import clock as clocks

STEP_OFFSETS_MAX = 100_000
"""A takeover restores this many offsets together, which takes about a second."""


class _OwnedReplica(NamedTuple):
    topic: str
    topic_id: bytes | None
    partition_store: store.PartitionStore


class Tables:
    """The state tables of one group member on Kafka, for the partitions that it owns.

    Restores them from their changelog topics into local replicas, and keeps these up to date after each commit.
    """

    def __init__(self, context: ClientContext, group: str) -> None:
        self._context = context
        self._group = group
        self._store = store.StateStore(context.data_dir, changelog_topics.format_group_prefix(group), context.clock)
        self.restorer = Restorer(context, group, self._store)
        self.cleaner = ReplicaCleaner(self._store, self.restorer, context.clock, context.settings.unowned_replica_s)
        self._replicas: dict[tuple[str, int], _OwnedReplica] = {}
        self._losses = 0
        self._progress: dict[int, dict[str, changelog.Progress]] = {}
        self._known_progress: dict[int, changelog.Progress] = {}
        self._versions: Mapping[str, topic_versions.TopicVersion] = {}
        """Recent leader epochs. With an outdated one, a replica would be rebuilt after each election."""
        self._restores: list[RestoreProgress] = []

    @property
    def is_restoring(self) -> bool:
        """Whether a restore is running and advances. Another thread may call this."""
        return any(progress.is_advancing for progress in list(self._restores))

    def close(self) -> None:
        """Closes the file that holds the local replicas of the state tables."""
        self._context.watcher.remove(self._on_topic_versions)
        self._store.close()

    def _on_topic_versions(self, versions: Mapping[str, topic_versions.TopicVersion]) -> None:
        self._versions = versions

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

    def get_progress(self, number: int) -> Mapping[str, changelog.Progress]:
        """Returns the progress that each restored table has stored for a partition number."""
        return self._progress.get(number, {})

    def get_newest_progress(self, number: int) -> changelog.Progress:
        """Returns the progress of the last commit with rows for a partition number."""
        return changelog.select_newest(self.get_progress(number).values())

    def get_known_progress(self, number: int) -> changelog.Progress:
        """Returns the last commit that this member has ever seen, even if its topics were deleted since."""
        return self._known_progress.get(number, changelog.NO_PROGRESS)

    def has(self, table: str, log: TopicPartition) -> bool:
        """Whether the partition `log` of the changelog of `table` was restored into its local replica."""
        return (table, log.partition) in self._replicas

    def is_restored(self, writes: Iterable[changelog.ChangelogWrite]) -> bool:
        """Whether this consumer has a restored local copy of every table partition that is written to in `writes`."""
        return all(self.has(write.table, write.log) for write in writes)

    def locate(self, write: changelog.ChangelogWrite) -> changelog.ChangelogWrite:
        """Returns `write` with the end of its local replica, and the changelog's last known leader epoch."""
        checkpoint = self._store.find(*write.log)
        if checkpoint is None:
            return write
        version = self._versions.get(write.log.topic)
        epoch = checkpoint.leader_epoch
        if version is not None and version.topic_id == checkpoint.topic_id and write.log.partition in version.leaders:
            epoch = max(epoch, version.leaders[write.log.partition].epoch)
        return write._replace(first_offset_min=checkpoint.next_offset, leader_epoch=epoch)

    def apply_committed(self, writes: Sequence[changelog.ChangelogWrite], last_offsets: Sequence[int]) -> None:
        """Writes the rows of a committed transaction to the local replicas of the tables.

        Each entry of `writes` has the rows for one changelog partition. `last_offsets` has the changelog offset of each
        entry's last row. Raises BusUnavailableError if a replica cannot store the rows; then all replicas must be
        restored.
        """
        for write, last_offset in zip(writes, last_offsets, strict=True):
            index = write.log.partition
            self._get_readable(write.table, index)
            replica = self._replicas[write.table, index]
            # The transaction's marker follows, because no other producer writes to this partition.
            now_ms = clocks.now_ms(self._context.clock)
            checkpoint = store.Checkpoint(replica.topic_id, last_offset + 2, now_ms, write.leader_epoch)
            self._store.store(replica.topic, index, checkpoint, write.rows)
            self._note_progress(write.table, index, write.rows[changelog.PROGRESS_KEY])

    def _note_progress(self, table: str, number: int, row: bytes | None) -> None:
        progress = self._progress.setdefault(number, {})[table] = changelog.decode_progress(row)
        self._known_progress[number] = changelog.select_newest([progress, self.get_known_progress(number)])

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
            limit = (await self._context.admin.find(write.log.topic)).record_bytes_max
            available_bytes = limit - validation.compute_size_bytes(None, None, ())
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
        cached_topics = {name: self._context.admin.get_cached(name) for name in needed}
        undersized = sorted(
            name for name, topic in cached_topics.items() if topic is None or topic.partitions < needed[name]
        )
        if not undersized:
            return
        inputs = {partition.topic for partition in offsets}
        descriptions = await self._context.admin.describe([*undersized, *inputs])
        for name in inputs - descriptions.keys():
            raise client_lifecycle.unknown_topic_error(name)
        count = max(len(descriptions[name]["partitions"]) for name in inputs)
        for name in undersized:
            spec = changelog_topics.build_topic_spec(name, count)
            if name not in descriptions:
                await self._context.admin.create([spec])
            elif len(descriptions[name]["partitions"]) < needed[name]:
                await admin.alter(self._context.admin, spec, self._context.settings)
            self._context.admin.forget(name)
            await self._context.admin.find(name)

    async def list_changelogs(self, numbers: Collection[int]) -> Logs:
        """Returns the group's changelog partitions whose number is in `numbers`, each with its table's name."""
        return {
            log: table for log, table in (await self.restorer.list_changelogs()).items() if log.partition in numbers
        }

    async def select_next(self, numbers: Collection[int]) -> Collection[int]:
        """Returns the partition numbers with the least to restore: at least one, and up to `STEP_OFFSETS_MAX` in all."""
        logs = await self.list_changelogs(numbers) if len(numbers) > 1 else {}
        if not logs:
            return numbers
        missing = dict.fromkeys(numbers, 0)
        for log, (_, end) in (await self._context.reader.fetch_written_ranges(logs)).items():
            checkpoint = self._store.find(*log)
            missing[log.partition] += max(0, end - (checkpoint.next_offset if checkpoint else 0))
        ordered = sorted(numbers, key=missing.__getitem__)
        totals = itertools.accumulate(missing[number] for number in ordered)
        return ordered[: max(1, sum(total <= STEP_OFFSETS_MAX for total in totals))]

    def forget(self) -> None:
        """Resets the tables' state in memory after this consumer has released its partitions.

        The local replicas of the tables stay on disk.
        """
        self._replicas.clear()
        self._losses = self._store.losses
        self._progress.clear()

    async def restore(self, logs: Logs, written: Mapping[TopicPartition, int]) -> int:
        """Reads the changelog partitions `logs` to their ends, into the local tables. Returns the number of rows read.

        `written` maps partitions to offsets that are known to exist. Reading starts only when the broker reports end
        offsets above these offsets.
        """
        spans = await self.restorer.plan_ranges(logs, written)
        progress = RestoreProgress(self._context.clock, self._group)
        self._restores.append(progress)
        try:
            await self.restorer.read(spans, progress)
        finally:
            self._restores.remove(progress)
        progress.finish()
        for log, table in logs.items():
            self._replicas[table, log.partition] = _OwnedReplica(
                log.topic, spans[log].topic_id, self._store.get_partition(*log)
            )
            self._note_progress(table, log.partition, self._store.get_partition(*log).get(changelog.PROGRESS_KEY))
        if logs:
            self._context.watcher.add(
                sorted({replica.topic for replica in self._replicas.values()}), self._on_topic_versions
            )
            await self.restorer.sweep()
        return progress.rows
