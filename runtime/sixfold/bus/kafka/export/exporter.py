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

import asyncio
import collections
import dataclasses
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from aiokafka import errors as kafka
from aiokafka.consumer.fetcher import READ_COMMITTED, PartitionRecords
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.record.memory_records import MemoryRecords

from sixfold.bus import changes
from sixfold.bus.base import BusError, BusUnavailableError, TopicPartition, TopicSpec
from sixfold.bus.embedded import record_batch
from sixfold.bus.kafka import admin, connection, offsets, raw_protocol, topic_config
from sixfold.bus.kafka.bus import KafkaBus

SETTINGS_S = 30.0
"""Interval at which the settings and first offsets of topics are read. These are the most expensive requests."""
STALLED_S = 60.0
"""How long a page waits for a transaction or a leader. Brokers abort the transaction of a lost worker after 30 s."""
POLL_S = 0.02
_RECORD_OVERHEAD_BYTES = 100


@dataclasses.dataclass
class _Read:
    """The records that an export has read from one range of a partition's offsets.

    The range begins at the field `first` and ends before the field `next`.
    """

    first: int
    next: int
    entries: list[tuple[int, record_batch.Entry]] = dataclasses.field(default_factory=list)

    def end_at(self, offset: int) -> None:
        self.next = min(self.next, offset)
        while self.entries and self.entries[-1][0] >= offset:
            self.entries.pop()

    def batch(self, topic_id: str, partition: int) -> changes.Batch:
        distances = [offset - self.first for offset, _ in self.entries]
        payload = record_batch.compacted(distances, [entry for _, entry in self.entries])
        return changes.Batch(topic_id, partition, self.first, self.next - 1, payload)


class _DivergedError(Exception):
    """A partition has lost records that were already exported: it now ends before the export's read position."""


class KafkaExporter:
    """Exports a Kafka cluster for a backup. Implements the interface `changes.Exporter`.

    A state table is exported as its changelog topic.
    """

    def __init__(self, bus: KafkaBus, without: Sequence[str]) -> None:
        self._shared = bus._shared()
        self._without = re.compile("|".join(without))
        self._versions: dict[str, raw_protocol.TopicVersion] = {}
        self._left_out: list[str] = []
        self._leaders: dict[TopicPartition, int] = {}
        self._replicas: dict[str, int] = {}
        self._specs: dict[str, TopicSpec] = {}
        self._starts: dict[TopicPartition, int] = {}
        self._settings_s = float("-inf")
        self._coordinators: dict[str, int] = {}
        self._room_bytes = 0

    async def read(self, positions: Mapping[str, int]) -> changes.Page:
        if not self._specs:
            await self._list_topics()
        while True:
            try:
                page = await self._page(positions)
            except _DivergedError:
                page = changes.Page(diverged=True)
            except BusError:
                if not await self._list_topics():
                    raise
                continue
            # Requests name a topic, not its id. So the page may have records of a topic that was created again.
            if not await self._list_topics():
                return page

    async def _list_topics(self) -> bool:
        """Reloads the list of topics. Returns whether a topic was created, extended or deleted since the last call."""
        request = raw_protocol.TopicVersionsRequest(None)
        try:
            answer = await self._shared.admin.call("listing topics", lambda client: client._send_request(request))
        except NotImplementedError as error:
            raise BusError("a backup needs the ids of topics, which this Kafka lacks; use 2.8 or later") from error
        names = {name: bool(self._without.fullmatch(name)) for _, name, *_ in answer.topics if name[:2] != "__"}
        self._left_out = sorted(name for name, is_left_out in names.items() if is_left_out)
        versions = {}
        for code, name, topic_id, _, partitions, *_ in answer.topics:
            if names.get(name) is not False:
                continue
            if code:  # a topic with an error must not count as deleted
                raise connection.translation(self._shared.bootstrap, f"describing {name}", kafka.for_code(code)())
            versions[name] = raw_protocol.TopicVersion(topic_id, len(partitions))
            self._leaders.update({TopicPartition(name, number): leader for _, number, leader, *_ in partitions})
            self._replicas[name] = len(partitions[0][4])
        if versions == self._versions:
            return False
        self._versions, self._settings_s = versions, float("-inf")
        return True

    async def _read_settings(self, places: Collection[TopicPartition]) -> None:
        now_s = self._shared.clock.monotonic()
        if now_s - self._settings_s < SETTINGS_S:
            return
        found = await self._shared.admin.configs(list(self._versions))
        for name in self._versions.keys() - found.keys():
            raise BusError(f"cannot read the settings of topic {name!r}; allow DescribeConfigs and Read for it")
        self._specs = {
            name: topic_config.spec_of(name, version.partitions, self._replicas[name], found[name])
            for name, version in self._versions.items()
        }
        self._starts, self._settings_s = await self._offsets(offsets.starts, places), now_s

    async def _page(self, positions: Mapping[str, int]) -> changes.Page:
        ids = {name: version.topic_id.hex() for name, version in self._versions.items()}
        places = [TopicPartition(name, each) for name in ids for each in range(self._versions[name].partitions)]
        await self._read_settings(places)
        reads = {}
        for place in places:
            first = max(self._starts[place], positions.get(changes.position_key(ids[place.topic], place.partition), 0))
            reads[place] = _Read(first, first)
        self._room_bytes = changes.PAGE_BYTES
        commits = await self._commits(ids)
        complete = await self._read_in_order(reads)
        return changes.Page(
            topic_ids=sorted(ids.values()),
            topics=[changes.Topic(ids[name], spec, self._starts_of(spec)) for name, spec in self._specs.items()],
            batches=[
                read.batch(ids[topic], number) for (topic, number), read in reads.items() if read.next > read.first
            ],
            commits=commits,
            complete=complete,
            left_out=self._left_out,
        )

    def _starts_of(self, spec: TopicSpec) -> tuple[int, ...]:
        return tuple(self._starts[TopicPartition(spec.name, number)] for number in range(spec.partitions))

    async def _read_in_order(self, reads: Mapping[TopicPartition, _Read]) -> bool:
        """Reads the records for one page of the export: first the changelogs of state tables, then all topics.

        Returns whether everything fitted into the page. The module's docstring explains this order (steps 2 and 3).
        """
        writers = {place: _writer(place) for place in reads if place.topic.endswith(topic_config.CHANGELOG_SUFFIX)}
        table_ends = await self._offsets(offsets.written, writers)
        if not await self._fetch_to(reads, table_ends):
            return False
        newest_ms: dict[tuple[str, int], int] = {}
        for place, writer in writers.items():
            for _, entry in reads[place].entries[-1:]:
                newest_ms[writer] = max(entry[2], newest_ms.get(writer, 0))
        wanted = [place for place in reads if place not in writers or writers[place] in newest_ms]
        complete = await self._fetch_to(reads, await self._offsets(offsets.written, wanted))
        for place in writers.keys() & wanted:
            read, until_ms = reads[place], newest_ms[writers[place]]
            later = (offset for offset, entry in read.entries if offset >= table_ends[place] and entry[2] > until_ms)
            read.end_at(next(later, read.next))
        return complete

    async def _offsets(self, ask: offsets.Ask, places: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        if not places:
            return {}
        client = await self._shared.reader.client()
        with connection.translated(self._shared.bootstrap, "reading the offsets of partitions"):
            async with asyncio.timeout(self._shared.settings.request_timeout_s):
                return await ask(client, places)

    async def _commits(self, ids: Mapping[str, str]) -> list[changes.Commit]:
        async def of_group(client: Any, group: str) -> list[changes.Commit]:
            node = self._coordinators.pop(group, None)  # after an error it is looked up again
            node = await client.find_coordinator(group) if node is None else node
            found = await admin.committed_at(client, group, node)
            self._coordinators[group] = node
            return [
                changes.Commit(group, ids[topic], number, offset, note)
                for (topic, number), (offset, note) in found.items()
                if topic in ids
            ]

        async def of_all(client: Any) -> list[changes.Commit]:
            groups = sorted({group for group, *_ in await client.list_consumer_groups()})
            wanted = [group for group in groups if not self._without.fullmatch(group)]
            return [commit for group in wanted for commit in await of_group(client, group)]

        return await self._shared.admin.call("reading committed offsets", of_all)

    async def _fetch_to(self, reads: Mapping[TopicPartition, _Read], ends: Mapping[TopicPartition, int]) -> bool:
        """Reads each partition up to its offset in `ends`, and adds the records to `reads`.

        Returns False if the current page of the export reaches its size limit before that.
        """
        if any(reads[place].next > end for place, end in ends.items()):
            raise _DivergedError
        clock = self._shared.clock
        moved_s = clock.monotonic()
        while left := [place for place, end in ends.items() if reads[place].next < end]:
            if self._room_bytes <= 0:
                return False
            before = [reads[place].next for place in left]
            by_leader = collections.defaultdict(list)
            for place in left:
                by_leader[self._leaders[place]].append(place)
            for leader, places in by_leader.items():
                await self._fetch(leader, {place: reads[place] for place in places}, ends)
            if before != [reads[place].next for place in left]:
                moved_s = clock.monotonic()
            elif clock.monotonic() - moved_s < STALLED_S:
                await clock.sleep(POLL_S + (clock.monotonic() - moved_s) / 10)
            else:
                topic, number = left[0]
                raise BusUnavailableError(
                    f"cannot read {topic}:{number} from offset {before[0]} on for {STALLED_S:g} s; check that it has a "
                    "leader, and that no producer keeps a transaction open"
                )
        return True

    async def _fetch(
        self, leader: int, reads: Mapping[TopicPartition, _Read], ends: Mapping[TopicPartition, int]
    ) -> None:
        wanted = collections.defaultdict(list)
        for (topic, number), read in reads.items():
            wanted[topic].append((number, read.next, self._shared.settings.fetch_partition_bytes))
        request = FetchRequest(0, 0, max(1, self._room_bytes), READ_COMMITTED, list(wanted.items()))

        async def ask(client: Any) -> Any:
            try:
                return (await client._send_request(request, leader)).topics
            except (kafka.NodeNotReadyError, kafka.KafkaConnectionError):
                await client._client.force_metadata_update()
                return []

        answered = await self._shared.admin.call("reading records", ask)
        has_moved = not answered
        for topic, partitions in answered:
            for number, code, _, _, _, aborted, *_, data in partitions:
                place, error = TopicPartition(topic, number), kafka.for_code(code)
                if error is kafka.NoError:
                    self._take(place, reads[place], ends[place], data or b"", aborted or [])
                elif error is kafka.OffsetOutOfRangeError:  # deleted by the retention
                    self._starts.update(await self._offsets(offsets.starts, [place]))
                    reads[place].next = max(reads[place].next, min(self._starts[place], ends[place]))
                elif error.retriable:
                    has_moved = True
                else:
                    raise connection.translation(self._shared.bootstrap, f"reading {topic}:{number}", error())
        if has_moved:
            await self._find_leaders(reads)

    async def _find_leaders(self, places: Collection[TopicPartition]) -> None:
        names = {place.topic for place in places}
        found = await self._shared.admin.describe(sorted(names))
        for name in names - found.keys():
            raise connection.unknown_topic(name)
        for name, topic in found.items():
            self._leaders.update(
                {TopicPartition(name, each["partition"]): each["leader"] for each in topic["partitions"]}
            )

    def _take(self, place: TopicPartition, read: _Read, end: int, data: bytes, aborted: list[tuple[int, int]]) -> None:
        records = PartitionRecords(place, MemoryRecords(data), aborted, read.next, None, None, True, READ_COMMITTED)
        for record in _checked(records, place, self._shared.bootstrap):
            if record.offset >= end:
                break
            headers = list(record.headers)
            read.entries.append((record.offset, (record.key, record.value, record.timestamp, headers)))
            self._room_bytes -= len(record.key or b"") + len(record.value or b"") + _RECORD_OVERHEAD_BYTES
            self._room_bytes -= sum(len(value or b"") for _, value in headers)
        read.next = min(records.next_fetch_offset, end)


def _checked(records: Any, place: TopicPartition, bootstrap: str) -> Iterator[Any]:
    doing = f"reading {place.topic}:{place.partition}"
    try:
        with connection.translated(bootstrap, doing):
            yield from records
    except ValueError as error:
        raise BusError(f"while {doing}: invalid record at offset {records.next_fetch_offset}: {error}") from error


def _writer(log: TopicPartition) -> tuple[str, int]:
    """Returns the consumer group and the partition number that the changelog partition `log` belongs to.

    Only one transaction at a time writes to the changelog partitions that have the same group and number.
    """
    return log.topic.removesuffix(topic_config.CHANGELOG_SUFFIX).rpartition(".")[0], log.partition
