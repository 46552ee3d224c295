"""The client of the embedded bus (the log in SQLite). It implements the interface `Bus`."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

from sixfold.bus import export_format, validation
from sixfold.bus.base import (
    ANY_PARTITION,
    EARLIEST,
    LATEST,
    BusUnavailableError,
    Channel,
    Consumer,
    Listener,
    NewRecord,
    Offsets,
    PartitionDescription,
    Placement,
    Position,
    Start,
    State,
    StateExporter,
    TopicDescription,
    TopicPartition,
    TopicSpec,
)
from sixfold.bus.embedded import Settings, consumer, get_socket_path, protocol, topic_cache
from sixfold.bus.embedded.channel import EmbeddedChannel
from sixfold.bus.embedded.connection import BrokerConnection
from sixfold.bus.embedded.group_consumer import GroupConsumer
from sixfold.bus.embedded.state_exporter import EmbeddedStateExporter
from sixfold.machine import clock as clocks


class EmbeddedExporter:
    """Reads the changes of the embedded bus page by page, for a backup. Implements `export_format.Exporter`."""

    def __init__(self, connection: BrokerConnection, export_id: int, without: Sequence[str]) -> None:
        self._connection = connection
        self._export_id = export_id
        self._without = tuple(without)

    async def read(self, positions: Mapping[str, int]) -> export_format.Page:
        request = protocol.Export(number=self._export_id, positions=dict(positions), without=self._without)
        return (await self._connection.call(request, protocol.Exported)).page


_MEMBERS_RETRY_DELAY_S = 0.1


class EmbeddedBus:
    """A connection to the embedded bus, whose log is stored in a local directory. Implements the interface `Bus`."""

    def __init__(self, directory: Path, *, clock: clocks.Clock, settings: Settings | None = None) -> None:
        self._settings = settings or Settings()
        self._directory = directory.absolute()
        self._connection = BrokerConnection(self._directory, self._settings, clock)
        self._topic_cache = topic_cache.TopicCache(self._connection, self._settings, clock)
        self._exporter_count = 0

    @property
    def url(self) -> str:
        return f"embedded:{self._settings.owner_socket or ''}"

    @property
    def is_owner(self) -> bool:
        """Whether this process owns the log and serves the others."""
        return self._connection.is_owner

    @property
    def failover_s(self) -> float:
        return 0.0

    async def __aenter__(self) -> Self:
        await self._connection.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._connection.close()

    async def wait_for_outage(self) -> BusUnavailableError:
        never: asyncio.Future[BusUnavailableError] = asyncio.get_running_loop().create_future()
        return await never

    async def wait_for_recovery(self) -> None:
        return

    async def create_topics(self, specs: Sequence[TopicSpec]) -> None:
        await self._connection.call(protocol.CreateTopics(specs=list(map(_to_stored_spec, specs))), protocol.Done)
        await self._topic_cache.refresh()

    async def validate_topic(self, spec: TopicSpec) -> TopicSpec:
        return spec

    async def alter_topic(self, spec: TopicSpec) -> None:
        await self._connection.call(protocol.AlterTopic(spec=_to_stored_spec(spec)), protocol.Done)
        await self._topic_cache.refresh()

    async def topics(self, names: Collection[str] | None = None) -> dict[str, TopicSpec]:
        specs = await self._topic_cache.topics()
        return specs if names is None else {name: specs[name] for name in names if name in specs}

    async def count_partitions(self, names: Collection[str] | None = None) -> dict[str, int]:
        return {name: spec.partitions for name, spec in (await self.topics(names)).items()}

    async def describe_topics(self, names: Collection[str]) -> dict[str, TopicDescription]:
        partition = PartitionDescription(0, (0,), (0,))
        return {
            name: TopicDescription(spec, (partition,) * spec.partitions, {}, brokers=1)
            for name, spec in (await self.topics(names)).items()
        }

    async def read_id(self, topic: str) -> str:
        reply = await self._connection.call(protocol.ListTopics(), protocol.Topics)
        if not reply.log_id:
            raise BusUnavailableError("the embedded log has no id: its owner has started on a full disk; restart it")
        return f"embedded:{reply.log_id}"

    async def read_broker_setting(self, name: str) -> str | None:
        return None

    async def groups(self) -> list[str]:
        return (await self._connection.call(protocol.ListGroups(), protocol.Groups)).names

    async def delete_topic(self, name: str) -> None:
        await self._connection.call(protocol.DeleteTopic(name=name), protocol.Done)
        self._topic_cache.evict(name)

    async def delete_records(self, partition: TopicPartition, before: int) -> None:
        _, end = await self.offsets(partition)
        topic = await self._topic_cache.get_topic(partition.topic)
        validation.check_deletion(partition, before, end, is_compacted=topic.spec.cleanup.is_compacted)
        request = protocol.DeleteRecords(partition=topic.partitions[partition.partition], before=before)
        await self._connection.call(request, protocol.Done)

    async def publish(self, records: Sequence[NewRecord]) -> list[Position]:
        if not records:
            return []
        return await self._topic_cache.write(records)

    async def offsets(self, partition: TopicPartition) -> Offsets:
        return await self._topic_cache.offsets(partition)

    async def written_offsets(self, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, Offsets]:
        async def fetch_ranges() -> list[Offsets]:
            partition_ids = [await self._topic_cache.get_partition_id(partition) for partition in partitions]
            return await self._topic_cache.fetch_ranges(partition_ids)

        ranges = await self._topic_cache.retry_if_stale(fetch_ranges)
        return dict(zip(partitions, ranges, strict=True))

    async def offset_at(self, partition: TopicPartition, timestamp_ms: int, *, is_exact: bool = True) -> int:
        return await self._topic_cache.offset_at(partition, timestamp_ms)

    async def create_tables(self, group: str, tables: Sequence[str], partitions: int) -> dict[str, int]:
        partition_counts: dict[str, int] = {}
        for table in tables:
            validation.check_table_name(table)
            created = await consumer.read_row(self._connection, group, protocol.TABLES_TABLE, 0, table.encode())
            partition_counts[table] = partitions if created is None else int(created)
            if created is None:
                row = protocol.StateRow(protocol.TABLES_TABLE, 0, table.encode(), b"%d" % partitions)
                await self._topic_cache.write([], group=group, state=[row])
        return partition_counts

    async def add_table_partitions(self, group: str, tables: Sequence[str], partitions: int) -> None:
        for table in tables:
            created = await consumer.read_row(self._connection, group, protocol.TABLES_TABLE, 0, table.encode())
            if created is not None and int(created) < partitions:
                row = protocol.StateRow(protocol.TABLES_TABLE, 0, table.encode(), b"%d" % partitions)
                await self._topic_cache.write([], group=group, state=[row])

    async def list_tables(self, group: str) -> list[str]:
        request = protocol.ScanState(
            group=group, table=protocol.TABLES_TABLE, partition=0, start=b"", end=None, limit=None
        )
        return [name.decode() for name, _ in await consumer.scan_state(self._connection, request)]

    async def count_table_partitions(self, group: str, table: str) -> int:
        validation.check_table_name(table)
        created = await consumer.read_row(self._connection, group, protocol.TABLES_TABLE, 0, table.encode())
        # Rows are stored together with an offset of their partition, also in a table that `create_tables` never saw.
        used = [partition.partition + 1 for partition in await self.committed(group)]
        return max([int(created or 0), *used])

    async def check_table(self, group: str, table: str, declared: Collection[str]) -> None:
        """Does nothing, because rows and offsets are in one database."""

    async def read_row(
        self, group: str, table: str, partition: int, key: bytes, *, as_of_s: float | None = None
    ) -> bytes | None:
        validation.check_table_name(table)
        return await consumer.read_row(self._connection, group, table, partition, key)

    async def read_rows(
        self,
        group: str,
        table: str,
        partition: int,
        *,
        start: bytes = b"",
        end: bytes | None = None,
        limit: int | None = None,
        as_of_s: float | None = None,
    ) -> list[tuple[bytes, bytes]]:
        validation.check_table_name(table)
        request = protocol.ScanState(group=group, table=table, partition=partition, start=start, end=end, limit=limit)
        return await consumer.scan_state(self._connection, request)

    def open_exporter(self, without: Sequence[str]) -> export_format.Exporter:
        """Starts an export of this bus, for a backup.

        `without` is a list of regular expressions. A topic or group is left out if its whole name matches one of them.
        """
        self._exporter_count += 1
        return EmbeddedExporter(self._connection, self._exporter_count, without)

    def open_state_exporter(self, group: str, tables: Collection[str]) -> StateExporter:
        self._exporter_count += 1
        return EmbeddedStateExporter(self, self._connection, self._exporter_count, group, tables)

    async def committed(self, group: str) -> dict[TopicPartition, int]:
        return await self._topic_cache.committed(group)

    async def committed_metadata(self, group: str) -> dict[TopicPartition, str]:
        async def fetch_text(partition: TopicPartition) -> str:
            topic, number = partition
            text = await consumer.read_row(
                self._connection, group, protocol.OFFSET_METADATA_TABLE, number, topic.encode()
            )
            return (text or b"").decode()

        partitions = list(await self._topic_cache.committed(group))
        texts = await asyncio.gather(*map(fetch_text, partitions))
        return dict(zip(partitions, texts, strict=True))

    async def reset_offsets(
        self,
        group: str,
        offsets: Mapping[TopicPartition, int],
        *,
        metadata: Mapping[TopicPartition, str] | None = None,
        state: Iterable[State] = (),
    ) -> None:
        if offsets:
            async with self.assign(list(offsets), group=group) as writer:
                await writer.commit(offsets=offsets, metadata=metadata)
                for page in state:
                    await writer.commit(state=page, offsets=offsets, metadata=metadata)

    async def list_members(self, group: str) -> list[str]:
        while True:
            reply = await self._connection.call(protocol.ListMembers(group=group), protocol.Members)
            if reply.members is not None:
                return reply.members
            await asyncio.sleep(_MEMBERS_RETRY_DELAY_S)

    async def remove_members(self, group: str, prefix: str) -> None:
        """Does nothing, because a member without a static name ends with its connection."""

    async def save_offsets(self, group: str) -> bytes:
        return b""

    async def restore_offsets(self, group: str, saved: bytes) -> None:
        """Does nothing, because offsets do not expire."""

    async def lag(self, group: str, topics: Sequence[str]) -> dict[TopicPartition, int]:
        committed = await self._topic_cache.committed(group)
        await self._topic_cache.refresh()  # topics may have more partitions meanwhile
        partitions: dict[TopicPartition, int] = {}

        async def fetch_ranges() -> list[Offsets]:
            partitions.clear()
            for name in topics:
                for index, partition_id in enumerate((await self._topic_cache.get_topic(name)).partitions):
                    partitions[TopicPartition(name, index)] = partition_id
            return await self._topic_cache.fetch_ranges(list(partitions.values()))

        ranges = await self._topic_cache.retry_if_stale(fetch_ranges)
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
        tables: Collection[str] | None = None,  # without effect: nothing is restored
        placement: Placement = ANY_PARTITION,
    ) -> Consumer:
        request = protocol.Join(
            consumer=0,
            group=group,
            topics=list(topics),
            start=start.at,
            start_timestamp_ms=start.timestamp_ms,
            from_beginning=list(start.from_beginning),
            member=member,
            revoke_timeout_s=revoke_timeout_s,
            claims={},
            producer=self._connection.producer,
            placement=placement,
        )
        return GroupConsumer(self._topic_cache, request, listener)

    def assign(
        self, partitions: Sequence[TopicPartition], *, start: Start = EARLIEST, group: str | None = None
    ) -> Consumer:
        return consumer.PinnedConsumer(self._topic_cache, partitions, start, group)

    def get_socket_path(self, name: str) -> Path | None:
        return get_socket_path(self._directory, name)

    def channel(self, partition: TopicPartition, offset: int | None = None) -> Channel:
        return EmbeddedChannel(self._topic_cache, self.assign([partition], start=LATEST), partition, offset)


def _to_stored_spec(spec: TopicSpec) -> TopicSpec:
    return msgspec.structs.replace(spec, is_retention_declared=msgspec.UNSET)
