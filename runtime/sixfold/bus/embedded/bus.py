"""The client of the embedded bus (the log in SQLite). It implements the interface `Bus`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from sixfold import clock as clocks
from sixfold.bus import changes, validation
from sixfold.bus.base import (
    EARLIEST,
    Channel,
    Consumer,
    Listener,
    NewRecord,
    Offsets,
    Position,
    Start,
    TopicPartition,
    TopicSpec,
)
from sixfold.bus.embedded import Settings, client, consumer, protocol
from sixfold.bus.embedded.channel import EmbeddedChannel
from sixfold.bus.embedded.connection import BrokerConnection
from sixfold.bus.embedded.group_consumer import GroupConsumer


class EmbeddedExporter:
    """Reads the changes of the embedded bus page by page, for a backup. Implements `changes.Exporter`."""

    def __init__(self, link: BrokerConnection, number: int, without: Sequence[str]) -> None:
        self._link = link
        self._number = number
        self._without = tuple(without)

    async def read(self, positions: Mapping[str, int]) -> changes.Page:
        request = protocol.Export(number=self._number, positions=dict(positions), without=self._without)
        return (await self._link.call(request, protocol.Exported)).page


_TABLES = "\0tables"
"""Internal table of each consumer group, with the partition counts of the group's other tables. Functions cannot use
this name."""


class EmbeddedBus:
    """A connection to the embedded bus, whose log is stored in a local folder. Implements the interface `Bus`."""

    def __init__(self, folder: Path, *, clock: clocks.Clock, settings: Settings | None = None) -> None:
        self._settings = settings or Settings()
        self._clock = clock
        self._link = BrokerConnection(folder.absolute(), self._settings, clock)
        self._log = client.TopicCache(self._link, self._settings, clock)
        self._exporters = 0

    @property
    def url(self) -> str:
        return "embedded:"

    @property
    def owner(self) -> bool:
        """Whether this process owns the log and serves the others."""
        return self._link.owner

    async def __aenter__(self) -> Self:
        await self._link.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._link.close()

    async def create_topics(self, specs: Sequence[TopicSpec]) -> None:
        await self._link.call(protocol.CreateTopics(specs=list(specs)), protocol.Done)
        await self._log.refresh()

    async def alter_topic(self, spec: TopicSpec) -> None:
        await self._link.call(protocol.AlterTopic(spec=spec), protocol.Done)
        await self._log.refresh()

    async def topics(self) -> dict[str, TopicSpec]:
        return await self._log.topics()

    async def delete_topic(self, name: str) -> None:
        await self._link.call(protocol.DeleteTopic(name=name), protocol.Done)
        self._log.forget(name)

    async def publish(self, records: Sequence[NewRecord]) -> list[Position]:
        if not records:
            return []
        return await self._log.write(records)

    async def offsets(self, partition: TopicPartition) -> Offsets:
        return await self._log.offsets(partition)

    async def offset_at(self, partition: TopicPartition, timestamp_ms: int) -> int:
        return await self._log.offset_at(partition, timestamp_ms)

    async def create_tables(self, group: str, tables: Sequence[str], partitions: int) -> dict[str, int]:
        made: dict[str, int] = {}
        for table in tables:
            validation.table(table)
            request = protocol.GetState(group=group, table=_TABLES, partition=0, key=table.encode())
            rows = (await self._link.call(request, protocol.Rows)).rows
            made[table] = int(rows[0][1]) if rows else partitions
            if not rows:
                row = protocol.State(_TABLES, 0, table.encode(), b"%d" % partitions)
                await self._log.write([], group=group, state=[row])
        return made

    async def sample_rows(self, group: str, table: str, partition: int, rows_max: int) -> list[tuple[bytes, bytes]]:
        validation.table(table)
        request = protocol.ScanState(group=group, table=table, partition=partition, after=None)
        return (await self._link.call(request, protocol.Rows)).rows[:rows_max]

    def exporter(self, without: Sequence[str]) -> changes.Exporter:
        """Starts an export of this bus, for a backup.

        `without` is a list of regular expressions. A topic or group is left out if its whole name matches one of them.
        """
        self._exporters += 1
        return EmbeddedExporter(self._link, self._exporters, without)

    async def committed(self, group: str) -> dict[TopicPartition, int]:
        return await self._log.committed(group)

    async def lag(self, group: str, topics: Sequence[str]) -> dict[TopicPartition, int]:
        committed = await self._log.committed(group)
        await self._log.refresh()  # topics may have more partitions meanwhile
        partitions: dict[TopicPartition, int] = {}

        async def ask() -> list[Offsets]:
            partitions.clear()
            for name in topics:
                for number, identity in enumerate((await self._log.topic(name)).partitions):
                    partitions[TopicPartition(name, number)] = identity
            return await self._log.ranges(list(partitions.values()))

        ranges = await self._log.fresh(ask)
        return {
            partition: end - min(max(committed.get(partition, start), start), end)
            for partition, (start, end) in zip(partitions, ranges, strict=True)
        }

    async def in_transaction(self, topics: Sequence[str]) -> dict[TopicPartition, int]:
        return {}

    def subscribe(
        self,
        group: str,
        topics: Sequence[str],
        *,
        start: Start = EARLIEST,
        listener: Listener | None = None,
        member: str | None = None,
        revoke_timeout_s: float = 30.0,
        standby: bool = False,  # without effect: all members use the same log
    ) -> Consumer:
        return GroupConsumer(
            self._log,
            self._link,
            self._settings,
            group=group,
            topics=topics,
            start=start,
            listener=listener,
            member=member,
            revoke_timeout_s=revoke_timeout_s,
        )

    def assign(
        self, partitions: Sequence[TopicPartition], *, start: Start = EARLIEST, group: str | None = None
    ) -> Consumer:
        return consumer.PinnedConsumer(
            self._log, self._link, self._settings, partitions=partitions, start=start, group=group
        )

    def channel(self, partition: TopicPartition, offset: int | None = None) -> Channel:
        return EmbeddedChannel(self._log, self._link, self._settings, partition, offset)
