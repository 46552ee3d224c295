"""`KafkaBus`: implements `sixfold.bus.base.Bus` with the other modules of this package."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

from sixfold.bus import changelog_topics, validation
from sixfold.bus.base import (
    ANY_PARTITION,
    EARLIEST,
    BusRejectedError,
    BusUnavailableError,
    Channel,
    Consumer,
    Listener,
    NewRecord,
    Offsets,
    Placement,
    Position,
    Start,
    State,
    StateExporter,
    TopicDescription,
    TopicPartition,
    TopicSpec,
)
from sixfold.bus.kafka import (
    admin,
    channel,
    consumer,
    groups,
    long_polling,
    offset_reset,
    offsets,
    positions,
    producer,
    rebalance,
    transactions,
)
from sixfold.bus.kafka.client import client_lifecycle
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.context import ClientContext
from sixfold.bus.kafka.queries import deletion_check, readers
from sixfold.bus.kafka.queries.exporter import KafkaStateExporter
from sixfold.bus.kafka.state import restore, store
from sixfold.bus.kafka.topic_listing import TopicLister
from sixfold.bus.kafka.topic_partitioners import TopicPartitioners
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks


class KafkaBus:
    """A `Bus` on the cluster at `bootstrap` (`host:port[,host:port…]`)."""

    def __init__(
        self,
        bootstrap: str,
        *,
        data_dir: Path,
        clock: clocks.Clock,
        settings: KafkaSettings | None = None,
    ) -> None:
        self._bootstrap = bootstrap
        self._data_dir = data_dir
        self._clock = clock
        self._settings = settings or KafkaSettings()
        self._admin = admin.TopicAdmin(bootstrap, clock, self._settings)
        self._lister = TopicLister(self._admin)
        self._publisher = producer.KafkaProducer(bootstrap, clock, self._settings, self._admin, TopicPartitioners(self))
        self._reader = offsets.OffsetReader(self._admin.connector, self._settings)
        self._checked_changelog_ids: set[bytes] = set()
        self.context = ClientContext(
            self,
            bootstrap,
            clock,
            self._settings,
            self._admin,
            self._publisher,
            self._reader,
            data_dir,
            client_lifecycle.FetchTuner(self._settings),
            rebalance.TopicWatcher(self._lister, clock),
            long_polling.SharedFetcher(self._admin, self._settings),
            session_timeouts_s={},
        )
        self._replicas = readers.ReaderReplicas(self.context)

    @property
    def url(self) -> str:
        return f"kafka://{self._bootstrap}"

    @property
    def failover_s(self) -> float:
        return self._settings.failover_s if self._admin.connector.broker_count > 1 else 0.0

    async def __aenter__(self) -> Self:
        with Wait(f"connecting to Kafka at {self._bootstrap}"):
            await self._admin.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await client_lifecycle.run_shielded(self._close())

    async def _close(self) -> None:
        self._replicas.close()
        await self._publisher.close()
        await self._reader.close()
        await self._admin.close()

    async def wait_for_outage(self) -> BusUnavailableError:
        return await self._admin.connector.wait_for_outage()

    async def wait_for_recovery(self) -> None:
        await self._admin.connector.wait_for_recovery()

    async def create_topics(self, specs: Sequence[TopicSpec]) -> None:
        await self._admin.create(specs)

    async def validate_topic(self, spec: TopicSpec) -> TopicSpec:
        return await admin.validate(self._admin, spec, self._settings)

    async def alter_topic(self, spec: TopicSpec) -> None:
        await admin.alter(self._admin, spec, self._settings)

    async def topics(self, names: Collection[str] | None = None) -> dict[str, TopicSpec]:
        return await self._lister.list_specs(names)

    async def count_partitions(self, names: Collection[str] | None = None) -> dict[str, int]:
        return await self._lister.count_partitions(names)

    async def describe_topics(self, names: Collection[str]) -> dict[str, TopicDescription]:
        return await self._lister.describe(names)

    async def read_id(self, topic: str) -> str:
        version = (await self._admin.fetch_versions([topic])).get(topic)
        if version is None:
            raise validation.unknown_topic_error(topic)
        return f"kafka:{self._admin.connector.cluster_id}:{version.topic_id[:8].hex()}"

    async def read_broker_setting(self, name: str) -> str | None:
        return await self._admin.read_broker_setting(name)

    async def groups(self) -> list[str]:
        return await self._lister.list_groups()

    async def delete_topic(self, name: str) -> None:
        await self._admin.delete(name)

    async def delete_records(self, partition: TopicPartition, before: int) -> None:
        _, end = await self.offsets(partition)
        configs = await self._admin.describe_configs([partition.topic])
        is_compacted = "compact" in configs[partition.topic].get("cleanup.policy", "")
        validation.check_deletion(partition, before, end, is_compacted=is_compacted)
        await self._admin.delete_records(partition, before)

    async def publish(self, records: Sequence[NewRecord]) -> list[Position]:
        return await self._publisher.publish(records)

    async def offsets(self, partition: TopicPartition) -> Offsets:
        await self._admin.check(partition)
        return (await self._reader.fetch_ranges([partition]))[partition]

    async def written_offsets(self, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, Offsets]:
        for partition in partitions:
            await self._admin.check(partition)
        return await self._reader.fetch_written_ranges(partitions) if partitions else {}

    async def offset_at(self, partition: TopicPartition, timestamp_ms: int, *, is_exact: bool = True) -> int:
        await self._admin.check(partition)
        async with self._reader.use_client(f"reading an offset of {partition}") as client:
            starts = await offsets.offsets_for_times(client, {partition: timestamp_ms})
        if is_exact:
            starts = await offsets.skip_to_time(self, starts, timestamp_ms)
        return starts[partition]

    async def create_tables(self, group: str, tables: Sequence[str], partitions: int) -> dict[str, int]:
        names = {changelog_topics.format_topic_name(group, table): table for table in tables}
        descriptions = await self._admin.describe(list(names))
        await self._admin.create(
            [changelog_topics.build_topic_spec(name, partitions) for name in names if name not in descriptions]
        )
        return {
            table: len(descriptions[name]["partitions"]) if name in descriptions else partitions
            for name, table in names.items()
        }

    async def add_table_partitions(self, group: str, tables: Sequence[str], partitions: int) -> None:
        for spec in (
            await self.topics([changelog_topics.format_topic_name(group, table) for table in tables])
        ).values():
            if spec.partitions < partitions:
                await self.alter_topic(msgspec.structs.replace(spec, partitions=partitions))

    async def list_tables(self, group: str) -> list[str]:
        tables = (changelog_topics.parse_table_name(group, name) for name in await self._admin.describe(None))
        return sorted(filter(None, tables))

    async def count_table_partitions(self, group: str, table: str) -> int:
        name = changelog_topics.format_topic_name(group, table)
        descriptions = await self._admin.describe([name])
        return len(descriptions[name]["partitions"]) if name in descriptions else 0

    async def check_table(self, group: str, table: str, declared: Collection[str]) -> None:
        versions = await self._admin.fetch_versions([changelog_topics.format_topic_name(group, table)])
        ids = {version.topic_id for version in versions.values()}
        if ids.isdisjoint(self._checked_changelog_ids):
            with contextlib.suppress(BusRejectedError):  # a reader needs no ACL for the group
                await deletion_check.check_table(self.context, group, table, declared)
            self._checked_changelog_ids |= ids

    async def read_row(
        self, group: str, table: str, partition: int, key: bytes, *, as_of_s: float | None = None
    ) -> bytes | None:
        if partition not in range(await self.count_table_partitions(group, table)):
            return None
        log = TopicPartition(changelog_topics.format_topic_name(group, table), partition)
        return await self._replicas.read_row(group, log, key, as_of_s)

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
        if partition not in range(await self.count_table_partitions(group, table)):
            return []
        log = TopicPartition(changelog_topics.format_topic_name(group, table), partition)
        return await self._replicas.read_rows(group, log, start, end, limit, as_of_s)

    async def committed(self, group: str) -> dict[TopicPartition, int]:
        return {partition: entry.offset for partition, entry in (await self._admin.committed(group)).items()}

    async def committed_metadata(self, group: str) -> dict[TopicPartition, str]:
        entries = await self._admin.committed(group)
        texts = dict.fromkeys(entries, "")
        for partition, entry in entries.items():
            stored = positions.decode(transactions.remove_atomic_marker(entry.metadata))
            if stored is not None and stored.offset == entry.offset:
                texts[partition] = stored.text
        return texts

    async def reset_offsets(
        self,
        group: str,
        offsets: Mapping[TopicPartition, int],
        *,
        metadata: Mapping[TopicPartition, str] | None = None,
        state: Iterable[State] = (),
    ) -> None:
        unused_store = store.StateStore(self._data_dir, changelog_topics.format_group_prefix(group), self._clock)
        logs = await restore.Restorer(self.context, group, unused_store).list_changelogs()
        await offset_reset.reset_offsets(self.context, group, offsets, logs, metadata or {}, state)

    async def list_members(self, group: str) -> list[str]:
        return await groups.list_members(self._admin, group)

    async def remove_members(self, group: str, prefix: str) -> None:
        await groups.remove_members(self._admin, group, prefix)

    async def save_offsets(self, group: str) -> bytes:
        return await groups.save_offsets(self._admin, group)

    async def restore_offsets(self, group: str, saved: bytes) -> None:
        await groups.restore_offsets(self.context, group, saved)

    async def lag(self, group: str, topics: Sequence[str]) -> dict[TopicPartition, int]:
        partitions = await self._list_partitions(topics)
        committed = await self.committed(group)
        async with self._reader.use_client(f"measuring the lag of {group!r}") as client:
            starts = await offsets.fetch_start_offsets(client, partitions)
            ends = await offsets.fetch_high_watermarks(client, partitions)
        return {p: max(0, ends[p] - max(committed.get(p, 0), starts[p])) for p in partitions}

    async def in_transaction(self, topics: Sequence[str]) -> dict[TopicPartition, int]:
        partitions = await self._list_partitions(topics)
        async with self._reader.use_client("checking for open transactions") as client:
            # In the other order, any record that arrives between the requests would count as blocked.
            written = await offsets.fetch_high_watermarks(client, partitions)
            readable = await offsets.fetch_end_offsets(client, partitions)
        return {p: written[p] - readable[p] for p in partitions if written[p] > readable[p]}

    async def _list_partitions(self, topics: Sequence[str]) -> list[TopicPartition]:
        await self._admin.confirm(topics)
        return [
            TopicPartition(name, index) for name in topics for index in range((await self._admin.find(name)).partitions)
        ]

    def subscribe(
        self,
        group: str,
        topics: Sequence[str],
        *,
        start: Start = EARLIEST,
        listener: Listener | None = None,
        member: str | None = None,
        revoke_timeout_s: float = 30.0,
        standby: bool = False,
        tables: Collection[str] | None = None,
        placement: Placement = ANY_PARTITION,
    ) -> Consumer:
        return consumer.KafkaConsumer(
            self.context,
            group=group,
            names=topics,
            start=start,
            listener=listener,
            member=member,
            revoke_timeout_s=revoke_timeout_s,
            standby=standby,
            tables=tables,
            placement=placement,
        )

    def assign(
        self,
        partitions: Sequence[TopicPartition],
        *,
        start: Start = EARLIEST,
        group: str | None = None,
    ) -> Consumer:
        return consumer.KafkaConsumer(self.context, group=group, pinned=partitions, start=start)

    def open_state_exporter(self, group: str, tables: Collection[str]) -> StateExporter:
        return KafkaStateExporter(self.context, group, tables)

    def get_socket_path(self, name: str) -> Path | None:
        return None

    def channel(self, partition: TopicPartition, offset: int | None = None) -> Channel:
        return channel.KafkaChannel(self.context, partition, offset)
