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
from sixfold.bus.kafka.state.restore import ROWS_AT_ONCE, Logs, RestoreProgress, Restorer


class _Held(NamedTuple):
    topic: str
    topic_id: bytes | None
    part: store.Part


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
        self._copies = store.StateStore(data_dir, changelog.group_prefix(group), clock)
        self.restorer = Restorer(group, bus, admin, reader, clock, settings, self._copies)
        self._held: dict[tuple[str, int], _Held] = {}
        self._losses = 0
        self._reflected: dict[TopicPartition, int] = {}

    def close(self) -> None:
        """Closes the file that holds the local replicas of the state tables."""
        self._copies.close()

    def part(self, table: str, partition: int) -> store.Part | None:
        """Returns the local copy of one partition of a state table; None if the partition has no copy yet.

        The result is valid until this consumer gives up the partition or the copy is lost. Raises BusUnavailableError
        if the copy was lost.
        """
        held = self._readable(table, partition)
        return held.part if held else None

    def page(self, table: str, partition: int, after: bytes | None) -> list[tuple[bytes, bytes]]:
        """Returns the next rows of a table's partition with keys above `after`, sorted by key; empty at the end.

        Raises BusUnavailableError if the local replica is invalid after a failed disk write.
        """
        held = self._readable(table, partition)
        return self._copies.page(held.topic, partition, after, ROWS_AT_ONCE) if held else []

    def _readable(self, table: str, partition: int) -> _Held | None:
        if self._copies.losses != self._losses:
            raise BusUnavailableError(
                f"cannot write table {table!r}, partition {partition}, to the local disk; it is restored when "
                "there is free space"
            )
        return self._held.get((table, partition))

    def reflected(self, source: TopicPartition) -> int:
        """Returns the offset up to which the input partition `source` has been applied to the tables; 0 if unknown.

        This is the offset after the last applied record.
        """
        return self._reflected.get(source, 0)

    def has(self, table: str, log: TopicPartition) -> bool:
        """Whether the partition `log` of the changelog of `table` was restored into its local replica."""
        return (table, log.partition) in self._held

    def holds(self, shares: Iterable[changelog.Share]) -> bool:
        """Whether this consumer has a restored local copy of every table partition that is written to in `shares`."""
        return all(self.has(share.table, share.log) for share in shares)

    def stored(
        self, shares: Sequence[changelog.Share], lasts: Sequence[int], offsets: Mapping[TopicPartition, int]
    ) -> None:
        """Writes the rows of a committed transaction to the local replicas of the tables.

        Each entry of `shares` has the rows for one changelog partition. `lasts` has the changelog offset of each
        entry's last row. `offsets` has the offsets of the input partitions; its keys come from the function
        `changelog.source`. Raises BusUnavailableError if a replica cannot store the rows; then all replicas must be
        restored.
        """
        for share, last in zip(shares, lasts, strict=True):
            number = share.log.partition
            reflected = {p.topic: offset for p, offset in offsets.items() if p.partition == number}
            self._readable(share.table, number)
            held = self._held[share.table, number]
            # The transaction's marker follows, because no other producer writes to this partition.
            copy = store.Copy(held.topic_id, last + 2, clocks.now_ms(self._clock))
            self._copies.store(held.topic, number, copy, share.rows, reflected)
            self._reflects(number, reflected)

    def _reflects(self, number: int, reflected: Mapping[str, int]) -> None:
        for topic, offset in reflected.items():
            partition = TopicPartition(topic, number)
            self._reflected[partition] = max(offset, self.reflected(partition))

    async def prepare(self, shares: Sequence[changelog.Share], offsets: Mapping[TopicPartition, int]) -> None:
        """Ensures that the changelog topics can store the table rows in `shares`.

        Creates missing topics, and adds partitions if the input topics have more. Raises RecordTooLargeError for rows
        that are too large for a changelog, before any is stored.
        """
        needed: dict[str, int] = {}
        for share in shares:
            needed[share.log.topic] = max(share.log.partition + 1, needed.get(share.log.topic, 0))
        await self._make(needed, offsets)
        for share in shares:
            limit = (await self._admin.find(share.log.topic)).record_bytes_max
            room = limit - validation.size_bytes(None, None, share.headers)
            # Usually a changelog accepts every row that a commit may contain, and that limit was already checked.
            size = validation.above(share.rows, room) if room < ROW_BYTES_MAX else None
            if size is not None:
                raise RecordTooLargeError(
                    f"a row of table {share.table!r} has {size} bytes with its key, its changelog "
                    f"{share.log.topic!r} allows {limit}; make it smaller, or raise the topic's "
                    "record_bytes_max"
                )

    async def _make(self, needed: Mapping[str, int], offsets: Mapping[TopicPartition, int]) -> None:
        known = {name: self._admin.known(name) for name in needed}
        short = sorted(name for name, topic in known.items() if topic is None or topic.partitions < needed[name])
        if not short:
            return
        inputs = {partition.topic for partition in offsets}
        described = await self._admin.describe([*short, *inputs])
        for name in inputs - described.keys():
            raise connection.unknown_topic(name)
        count = max(len(described[name]["partitions"]) for name in inputs)
        for name in short:
            spec = changelog.topic_spec(name, count)
            if name not in described:
                await self._admin.create([spec])
            elif len(described[name]["partitions"]) < needed[name]:
                await admin.alter(self._admin, spec, self._settings)
            self._admin.forget(name)
            await self._admin.find(name)

    async def changelogs(self, numbers: Collection[int]) -> Logs:
        """Returns the group's changelog partitions whose number is in `numbers`, each with its table's name."""
        return {log: table for log, table in (await self.restorer.changelogs()).items() if log.partition in numbers}

    def forget(self) -> None:
        """Resets the tables' state in memory after this consumer has released its partitions.

        The local replicas of the tables stay on disk.
        """
        self._held.clear()
        self._losses = self._copies.losses
        self._reflected.clear()

    async def restore(self, logs: Logs, written: Mapping[TopicPartition, int]) -> int:
        """Reads the changelog partitions `logs` to their ends, into the local tables. Returns the number of rows read.

        `written` maps partitions to offsets that are known to exist. Reading starts only when the broker reports end
        offsets above these offsets.
        """
        spans = await self.restorer.spans(logs, written)
        watch = RestoreProgress(self._clock, self._group)
        await self.restorer.read(spans, watch)
        watch.over()
        for log, table in logs.items():
            self._held[table, log.partition] = _Held(log.topic, spans[log].topic_id, self._copies.part(*log))
            self._reflects(log.partition, self._copies.reflected(*log))
        if logs:
            await self.restorer.sweep()
        return watch.rows
