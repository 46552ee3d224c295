"""Reads the changes of a cluster while it is in use.

Kafka has no snapshot of several partitions. So a page is read in the reverse order of a commit:

1. The committed offsets.
2. The changelogs, up to their ends.
3. All topics, up to the ends that they have after step 2. They have the inputs and outputs of steps 1 and 2.

A transaction may have reached one table before step 2 and another one after it. So step 3 also reads the changelogs,
up to the newest transaction that step 2 found in a table of the same group and partition number. All rows of a
transaction have the same timestamp. Only committed records are read, so a page waits for open transactions.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from aiokafka import errors as kafka

from sixfold.bus import changelog_topics, export_format
from sixfold.bus.base import BusError, BusUnavailableError, TopicPartition, TopicSpec, UnsupportedBrokerError
from sixfold.bus.embedded import record_batch
from sixfold.bus.kafka import admin, offsets, topic_config
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client import aiokafka_internals, batch_reader, client_lifecycle, error_codes, topic_versions
from sixfold.bus.kafka.client.raw_protocol import FetchPosition, FetchRequest, FetchResult

SETTINGS_REFRESH_S = 30.0
"""Interval at which the settings and first offsets of topics are read. These are the most expensive requests."""
STALL_TIMEOUT_S = 60.0
"""How long a page waits for a transaction or a leader. Brokers abort the transaction of a lost worker after 30 s."""
POLL_INTERVAL_S = 0.02
_RECORD_OVERHEAD_BYTES = 100
_MISSING_IDS = (
    "a backup needs the ids of topics, which this Kafka lacks; use 2.8 or later, also as inter.broker.protocol.version"
)


@dataclasses.dataclass
class _ReadRange:
    """The records that an export has read from one range of a partition's offsets.

    The range starts at the field `first` and ends before the field `next`.
    """

    first: int
    next: int
    entries: list[tuple[int, record_batch.Entry]] = dataclasses.field(default_factory=list)

    def end_at(self, offset: int) -> None:
        self.next = min(self.next, offset)
        while self.entries and self.entries[-1][0] >= offset:
            self.entries.pop()

    def to_batch(self, topic_id: str, partition: int) -> export_format.Batch:
        distances = [offset - self.first for offset, _ in self.entries]
        payload = record_batch.encode_compacted(distances, [entry for _, entry in self.entries])
        return export_format.Batch(topic_id, partition, self.first, self.next - 1, payload)


class _DivergedError(Exception):
    """A partition has lost records that were already exported: it now ends before the export's read position."""


class KafkaExporter:
    """Exports a Kafka cluster for a backup. Implements the interface `export_format.Exporter`.

    A state table is exported as its changelog topic.
    """

    def __init__(self, bus: KafkaBus, without: Sequence[str]) -> None:
        self._context = bus.context
        self._without = re.compile("|".join(without))
        self._versions: dict[str, topic_versions.TopicVersion] = {}
        self._left_out: list[str] = []
        self._leaders: dict[TopicPartition, int] = {}
        self._replicas: dict[str, int] = {}
        self._specs: dict[str, TopicSpec] = {}
        self._starts: dict[TopicPartition, int] = {}
        self._settings_s = float("-inf")
        self._coordinators: dict[str, int] = {}
        self._remaining_bytes = 0

    async def read(self, positions: Mapping[str, int]) -> export_format.Page:
        if not self._specs:
            await self._list_topics()
        while True:
            try:
                page = await self._read_page(positions)
            except _DivergedError:
                page = export_format.Page(diverged=True)
            except BusError:
                if not await self._list_topics():
                    raise
                continue
            # Requests name a topic, not its id. So the page may have records of a topic that was created again.
            if not await self._list_topics():
                return page

    async def _list_topics(self) -> bool:
        """Reloads the list of topics. Returns whether a topic was created, extended or deleted since the last call."""
        request = topic_versions.TopicVersionsRequest(None)
        try:
            response = await self._context.admin.call(
                "listing topics", lambda client: aiokafka_internals.send_request(client, request)
            )
        except UnsupportedBrokerError as error:
            raise UnsupportedBrokerError(_MISSING_IDS) from error
        names = {name: bool(self._without.fullmatch(name)) for _, name, *_ in response.topics if name[:2] != "__"}
        self._left_out = sorted(name for name, is_left_out in names.items() if is_left_out)
        versions = {}
        for code, name, topic_id, _, partitions, *_ in response.topics:
            if names.get(name) is not False:
                continue
            if code:  # a topic with an error must not count as deleted
                raise client_lifecycle.to_bus_error(
                    self._context.bootstrap, f"describing {name}", error_codes.get_class(code)()
                )
            if topic_id == topic_versions.NO_ID:
                raise UnsupportedBrokerError(_MISSING_IDS)
            versions[name] = topic_versions.TopicVersion(topic_id, len(partitions))
            self._leaders.update({TopicPartition(name, index): leader for _, index, leader, *_ in partitions})
            self._replicas[name] = len(partitions[0][4])
        if versions == self._versions:
            return False
        self._versions = versions
        self._settings_s = float("-inf")
        return True

    async def _read_settings(self, partitions: Collection[TopicPartition]) -> None:
        now_s = self._context.clock.monotonic()
        if now_s - self._settings_s < SETTINGS_REFRESH_S:
            return
        configs = await self._context.admin.describe_configs(list(self._versions))
        for name in self._versions.keys() - configs.keys():
            raise BusError(f"cannot read the settings of topic {name!r}; allow DescribeConfigs and Read for it")
        self._specs = {
            name: topic_config.to_spec(name, version.partitions, self._replicas[name], configs[name])
            for name, version in self._versions.items()
        }
        self._starts = await self._lookup_offsets(offsets.fetch_start_offsets, partitions)
        self._settings_s = now_s

    async def _read_page(self, positions: Mapping[str, int]) -> export_format.Page:
        ids = {name: version.topic_id.hex() for name, version in self._versions.items()}
        partitions = [TopicPartition(name, index) for name in ids for index in range(self._versions[name].partitions)]
        await self._read_settings(partitions)
        reads = {}
        for partition in partitions:
            first = max(
                self._starts[partition],
                positions.get(export_format.format_position_key(ids[partition.topic], partition.partition), 0),
            )
            reads[partition] = _ReadRange(first, first)
        self._remaining_bytes = export_format.PAGE_BYTES
        commits = await self._read_commits(ids)
        complete = await self._read_in_order(reads)
        return export_format.Page(
            topic_ids=sorted(ids.values()),
            topics=[export_format.Topic(ids[name], spec, self._get_starts(spec)) for name, spec in self._specs.items()],
            batches=[
                read.to_batch(ids[topic], index) for (topic, index), read in reads.items() if read.next > read.first
            ],
            commits=commits,
            complete=complete,
            left_out=self._left_out,
        )

    def _get_starts(self, spec: TopicSpec) -> tuple[int, ...]:
        return tuple(self._starts[TopicPartition(spec.name, index)] for index in range(spec.partitions))

    async def _read_in_order(self, reads: Mapping[TopicPartition, _ReadRange]) -> bool:
        """Reads the records for one page of the export: first the changelogs of state tables, then all topics.

        Returns whether everything fitted into the page. The module's docstring explains this order (steps 2 and 3).
        """
        writers = {
            partition: _get_writer_key(partition)
            for partition in reads
            if partition.topic.endswith(changelog_topics.SUFFIX)
        }
        table_ends = await self._lookup_offsets(offsets.fetch_high_watermarks, writers)
        if not await self._fetch_to(reads, table_ends):
            return False
        newest_ms: dict[tuple[str, int], int] = {}
        for partition, writer in writers.items():
            for _, entry in reads[partition].entries[-1:]:
                newest_ms[writer] = max(entry[2], newest_ms.get(writer, 0))
        selected = [partition for partition in reads if partition not in writers or writers[partition] in newest_ms]
        complete = await self._fetch_to(reads, await self._lookup_offsets(offsets.fetch_high_watermarks, selected))
        for partition in writers.keys() & selected:
            read = reads[partition]
            until_ms = newest_ms[writers[partition]]
            later = (
                offset for offset, entry in read.entries if offset >= table_ends[partition] and entry[2] > until_ms
            )
            read.end_at(next(later, read.next))
        return complete

    async def _lookup_offsets(
        self, lookup: offsets.OffsetLookup, partitions: Collection[TopicPartition]
    ) -> dict[TopicPartition, int]:
        if not partitions:
            return {}
        async with self._context.reader.use_client("reading the offsets of partitions") as client:
            return await lookup(client, partitions)

    async def _read_commits(self, ids: Mapping[str, str]) -> list[export_format.Commit]:
        """Each group has its own time limit, because a cluster can have thousands."""

        async def read_group(client: Any, group: str) -> list[export_format.Commit]:
            node = self._coordinators.pop(group, None)  # after an error it is looked up again
            node = await client.find_coordinator(group) if node is None else node
            committed = await admin.fetch_committed_offsets(client, group, node)
            self._coordinators[group] = node
            return [
                export_format.Commit(group, ids[topic], index, offset, metadata)
                for (topic, index), (offset, metadata) in committed.items()
                if topic in ids
            ]

        call = self._context.admin.call
        listed = await call("listing consumer groups", lambda client: client.list_consumer_groups())
        commits: list[export_format.Commit] = []
        for group in sorted({group for group, *_ in listed}):
            if not self._without.fullmatch(group):
                commits += await call("reading committed offsets", functools.partial(read_group, group=group))
        return commits

    async def _fetch_to(self, reads: Mapping[TopicPartition, _ReadRange], ends: Mapping[TopicPartition, int]) -> bool:
        """Reads each partition up to its offset in `ends`, and adds the records to `reads`.

        Returns False if the current page of the export reaches its size limit before that.
        """
        if any(reads[partition].next > end for partition, end in ends.items()):
            raise _DivergedError
        clock = self._context.clock
        progressed_s = clock.monotonic()
        while remaining := [partition for partition, end in ends.items() if reads[partition].next < end]:
            if self._remaining_bytes <= 0:
                return False
            before = [reads[partition].next for partition in remaining]
            by_leader = collections.defaultdict(list)
            for partition in remaining:
                by_leader[self._leaders[partition]].append(partition)
            for leader, partitions in by_leader.items():
                await self._fetch(leader, {partition: reads[partition] for partition in partitions}, ends)
            if before != [reads[partition].next for partition in remaining]:
                progressed_s = clock.monotonic()
            elif clock.monotonic() - progressed_s < STALL_TIMEOUT_S:
                await clock.sleep(POLL_INTERVAL_S + (clock.monotonic() - progressed_s) / 10)
            else:
                topic, index = remaining[0]
                raise BusUnavailableError(
                    f"cannot read {topic}:{index} from offset {before[0]} on for {STALL_TIMEOUT_S:g} s; check that it has a "
                    "leader, and that no producer keeps a transaction open"
                )
        return True

    async def _fetch(
        self, leader: int, reads: Mapping[TopicPartition, _ReadRange], ends: Mapping[TopicPartition, int]
    ) -> None:
        positions = {partition: FetchPosition(read.next) for partition, read in reads.items()}
        request = FetchRequest(
            positions, 0, max(1, self._remaining_bytes), self._context.settings.fetch_partition_bytes
        )

        async def send_fetch(client: Any) -> dict[TopicPartition, FetchResult]:
            try:
                return dict((await aiokafka_internals.send_request(client, request, leader)).partitions)
            except kafka.NodeNotReadyError, kafka.KafkaConnectionError:
                await aiokafka_internals.get_network_client(client).force_metadata_update()
                return {}

        results = await self._context.admin.call("reading records", send_fetch)
        has_moved = not results
        for partition, result in results.items():
            error = error_codes.get_class(result.error_code)
            if error is kafka.NoError:
                self._add_records(partition, reads[partition], ends[partition], result.records, result.aborted)
            elif error is kafka.OffsetOutOfRangeError:  # deleted by the retention
                self._starts.update(await self._lookup_offsets(offsets.fetch_start_offsets, [partition]))
                reads[partition].next = max(reads[partition].next, min(self._starts[partition], ends[partition]))
            elif error.retriable:
                has_moved = True
            else:
                operation = f"reading {partition.topic}:{partition.partition}"
                raise client_lifecycle.to_bus_error(self._context.bootstrap, operation, error())
        if has_moved:
            await self._find_leaders(reads)

    async def _find_leaders(self, partitions: Collection[TopicPartition]) -> None:
        names = {partition.topic for partition in partitions}
        descriptions = await self._context.admin.describe(sorted(names))
        for name in names - descriptions.keys():
            raise client_lifecycle.unknown_topic_error(name)
        for name, topic in descriptions.items():
            self._leaders.update(
                {TopicPartition(name, entry["partition"]): entry["leader"] for entry in topic["partitions"]}
            )

    def _add_records(
        self, partition: TopicPartition, read: _ReadRange, end: int, data: bytes, aborted: Sequence[tuple[int, int]]
    ) -> None:
        records = batch_reader.FetchedRecords(partition, data, read.next, aborted)
        for record in records:
            if record.offset >= end:
                break
            headers = list(record.headers)
            read.entries.append((record.offset, (record.key, record.value, record.timestamp_ms, headers)))
            self._remaining_bytes -= len(record.key or b"") + len(record.value or b"") + _RECORD_OVERHEAD_BYTES
            self._remaining_bytes -= sum(len(value or b"") for _, value in headers)
            if self._remaining_bytes < -batch_reader.INFLATED_BYTES_MAX:  # the next page continues in this batch
                break
        read.next = min(records.next_fetch_offset, end)


def _get_writer_key(log: TopicPartition) -> tuple[str, int]:
    """Returns the consumer group and the partition number that the changelog partition `log` belongs to.

    Only one transaction at a time writes to the changelog partitions that have the same group and number.
    """
    return log.topic.removesuffix(changelog_topics.SUFFIX).rpartition(".")[0], log.partition
