"""Writes an export to a cluster, with every record at its old offset.

Offsets are stored in tables, dead letters and event ids, so they must stay as they were. But only the broker gives out
offsets. So each gap, which retention, compaction or a transaction has left, is filled with empty records of a
transaction that is then aborted. Readers of committed records never get them. Fillers before a partition's first offset
are deleted at once, and compaction deletes the others.

Changelogs are written without their gaps, because only local replicas store their offsets, and these are made anew.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import dataclasses
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
from aiokafka import errors as kafka
from aiokafka.admin import RecordsToDelete
from aiokafka.protocol.commit import OffsetCommitRequest

from sixfold import errors
from sixfold.bus import changes
from sixfold.bus.base import BusError, Cleanup, NewRecord, TopicPartition, TopicSpec
from sixfold.bus.embedded import record_batch
from sixfold.bus.kafka import admin, connection, offsets, producer, topic_config
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.state import changelog
from sixfold.bus.kafka.transactions import Shared
from sixfold.files import private_files

WRITERS = 8
"""Number of partitions that are written at the same time."""
CHUNK_RECORDS = 10_000
CHUNK_BYTES = 16 * 1024 * 1024
"""Size limit of a chunk, like `CHUNK_RECORDS`. The gaps of a chunk share a transaction."""
FILLERS_MAX = 5_000_000
"""A transaction ends after about this many fillers. They take 9 bytes each."""
TRANSACTION_S = 600.0
"""Brokers allow 15 minutes by default."""
POLL_S = 0.005

_Numbered = tuple[int, record_batch.Entry]
"""A record with its offset."""


@dataclasses.dataclass
class _Partition:
    end: int = 0
    batches: array.array[int] = dataclasses.field(default_factory=lambda: array.array("q"))
    """Three numbers for each batch: its base offset, and its position and size in the file."""


class KafkaImporter:
    """Restores an exported bus into a Kafka cluster (implements `changes.Importer`).

    It first collects all parts of the export in a file, because a later part may delete topics and records.
    """

    def __init__(self, open_bus: Callable[[], KafkaBus], journal: Path) -> None:
        """Prepares an import into the cluster that `open_bus` connects to.

        The import lists the topics that it fills in the file `journal`, so that the next attempt can delete them.
        """
        self._open_bus = open_bus
        self._journal = journal
        self._file = tempfile.TemporaryFile(dir=journal.parent)  # noqa: SIM115 - `close` closes it
        self._topics: dict[str, changes.Topic] = {}
        self._partitions: dict[tuple[str, int], _Partition] = {}
        self._commits: dict[tuple[str, str, int], changes.Commit] = {}
        self._payload_bytes_max = 0

    def apply(self, page: changes.Page) -> None:
        if page.topic_ids is not None:
            self._topics = {each: self._topics[each] for each in self._topics.keys() & page.topic_ids}
        self._topics.update({topic.id: topic for topic in page.topics})
        for batch in page.batches:
            partition = self._partitions.setdefault((batch.topic_id, batch.partition), _Partition())
            partition.end = max(partition.end, batch.last_offset + 1)
            partition.batches.extend((batch.base_offset, self._file.tell(), self._file.write(batch.payload)))
            self._payload_bytes_max = max(self._payload_bytes_max, len(batch.payload))
        self._commits.update({(each.group, each.topic_id, each.partition): each for each in page.commits})

    def finish(self, progress: Callable[[str], None]) -> None:
        self._file.flush()
        asyncio.run(self._load(progress))

    def close(self) -> None:
        self._file.close()

    async def _load(self, progress: Callable[[str], None]) -> None:
        async with self._open_bus() as bus:
            shared = bus._shared()
            progress("the topics on Kafka")
            specs = await self._create_topics(bus, shared)
            new_ids = await shared.admin.ids(specs) if specs else {}
            private_files.replace(self._journal, " ".join(each.hex() for each in new_ids.values()).encode())
            sources = {
                _source(topic.spec.name, bytes.fromhex(topic.id)): _source(topic.spec.name, new_ids[topic.spec.name])
                for topic in self._topics.values()
            }
            await self._write_partitions(shared, sources, progress)
            progress("the offsets of groups")
            await self._commit_offsets(shared)
            progress("the settings of topics")
            for spec in specs.values():
                await bus.alter_topic(spec)

    async def _create_topics(self, bus: KafkaBus, shared: Shared) -> dict[str, TopicSpec]:
        """Creates the topics, with retention and compaction turned off. Returns their settings for after the import."""
        brokers = len((await shared.admin.call("listing brokers", lambda client: client.describe_cluster()))["brokers"])
        specs = {
            topic.spec.name: msgspec.structs.replace(topic.spec, replication=min(topic.spec.replication or 1, brokers))
            for topic in self._topics.values()
        }
        own = self._journal.read_text().split() if self._journal.exists() else []
        found = await shared.admin.versions(await shared.admin.describe(None))
        remains = [name for name, version in found.items() if version.topic_id.hex() in own]
        prepared = sorted(specs.keys() & found.keys() - set(remains))
        places = [TopicPartition(name, number) for name in prepared for number in range(found[name].partitions)]
        for place, end in (await _ends(shared, places)).items():
            if end or place.partition >= specs[place.topic].partitions:
                raise changes.NotEmptyError(
                    f"expected a cluster without the topics of the backup, found {place.topic!r} at {shared.bootstrap} "
                    f"with {'records' if end else 'more partitions'}; nothing was changed there"
                )
        for name in remains:
            await bus.delete_topic(name)
        unlimited = {
            name: msgspec.structs.replace(
                spec,
                cleanup=Cleanup.DELETE,
                retention_ms=None,
                retention_bytes=None,
                record_bytes_max=max(self._payload_bytes_max, shared.settings.batch_bytes),
            )
            for name, spec in specs.items()
        }
        await bus.create_topics([spec for name, spec in unlimited.items() if name not in prepared])
        for name in prepared:
            await bus.alter_topic(unlimited[name])
        return specs

    async def _write_partitions(
        self, shared: Shared, sources: Mapping[bytes, bytes], progress: Callable[[str], None]
    ) -> None:
        waiting = ((topic, number) for topic in self._topics.values() for number in range(topic.spec.partitions))
        has_readers = {topic_id for _, topic_id, _ in self._commits}

        async def work(slot: int) -> None:
            async with contextlib.AsyncExitStack() as stack:
                producers = _Producers(shared, slot, stack)
                for topic, number in waiting:
                    name, start = topic.spec.name, topic.starts[number]
                    partition = self._partitions.get((topic.id, number), _Partition())
                    records, end = self._records(partition, start), max(start, partition.end)
                    if name.endswith(topic_config.CHANGELOG_SUFFIX):
                        records = _with_sources(records, sources)
                        if topic.id not in has_readers:
                            records, start, end = enumerate(entry for _, entry in records), 0, 0
                    writer = _PartitionWriter(shared, producers, TopicPartition(name, number), progress)
                    with connection.translated(shared.bootstrap, f"restoring {name}:{number}"):
                        await writer.write(records, start, end)

        tasks = [asyncio.create_task(work(slot)) for slot in range(WRITERS)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _records(self, partition: _Partition, first: int) -> Iterator[_Numbered]:
        numbers = iter(partition.batches)
        for base_offset, position, size in zip(numbers, numbers, numbers, strict=True):
            for offset, entry in record_batch.entries(os.pread(self._file.fileno(), size, position), base_offset):
                if offset >= first:
                    first = offset + 1
                    yield offset, entry

    async def _commit_offsets(self, shared: Shared) -> None:
        groups: dict[str, dict[str, list[tuple[int, int, str]]]] = {}
        for commit in self._commits.values():
            if commit.topic_id in self._topics:
                entries = groups.setdefault(commit.group, {}).setdefault(self._topics[commit.topic_id].spec.name, [])
                entries.append((commit.partition, commit.offset, commit.metadata))
        for group, topics in groups.items():
            await _commit(shared, group, topics)


async def _commit(shared: Shared, group: str, topics: Mapping[str, list[tuple[int, int, str]]]) -> None:
    request = OffsetCommitRequest(group, -1, "", -1, list(topics.items()))

    async def ask(client: Any) -> None:
        answer = await client._send_request(request, await client.find_coordinator(group))
        for code in (code for _, partitions in answer.topics for _, code in partitions if code):
            error = kafka.for_code(code)
            if error in connection.REBALANCED:
                raise errors.UsageError(f"the group {group!r} has members at {shared.bootstrap}; stop them first")
            raise error()

    await shared.admin.call(f"committing the offsets of {group!r}", ask)


async def _ends(shared: Shared, places: list[TopicPartition]) -> dict[TopicPartition, int]:
    if not places:
        return {}
    client = await shared.reader.client()
    with connection.translated(shared.bootstrap, "reading the offsets of partitions"):
        async with asyncio.timeout(shared.settings.leader_timeout_s):
            return await offsets.written(client, places)


def _source(topic: str, topic_id: bytes) -> bytes:
    return changelog.source(TopicPartition(topic, 0), topic_id).topic.encode()


def _with_sources(records: Iterable[_Numbered], sources: Mapping[bytes, bytes]) -> Iterator[_Numbered]:
    """Yields the records of a changelog, with the old topic ids in their headers replaced by the new ones.

    The headers tell how far each input topic was processed. With the old ids, these offsets would be ignored.
    """
    for offset, entry in records:
        headers = entry[3]
        for index, (name, value) in enumerate(headers):
            if name == changelog.REFLECTS and value is not None:
                source, colon, reflected = value.rpartition(b":")
                headers[index] = name, sources.get(source, source) + colon + reflected
        yield offset, entry


class _Producers:
    """A plain and a transactional Kafka producer for importing partitions. Each is opened at its first use."""

    def __init__(self, shared: Shared, slot: int, stack: contextlib.AsyncExitStack) -> None:
        self._shared = shared
        self._slot = slot
        self._stack = stack
        self._opened: dict[bool, Any] = {}

    async def get(self, *, transactional: bool) -> Any:
        if transactional not in self._opened:
            settings = dataclasses.replace(self._shared.settings, transaction_timeout_s=TRANSACTION_S)
            made = producer.new(
                await connection.reachable_brokers(self._shared.bootstrap, settings.connect_timeout_s),
                settings,
                batch_bytes=settings.batch_bytes,
                transactional_id=f"sixfold-restore:{self._slot}" if transactional else None,
            )
            self._stack.push_async_callback(producer.stop, made)
            await connection.start(made, settings.leader_timeout_s)
            self._opened[transactional] = made
        return self._opened[transactional]


class _PartitionWriter:
    """Imports records into an empty Kafka partition. Its methods raise BusError, TimeoutError and aiokafka's errors."""

    def __init__(
        self, shared: Shared, producers: _Producers, place: TopicPartition, progress: Callable[[str], None]
    ) -> None:
        self._shared = shared
        self._producers = producers
        self._place = place
        self._progress = progress
        self._next = 0
        self._fillers: int | None = None
        """Number of fillers in the open transaction; None if there is none."""

    async def write(self, records: Iterable[_Numbered], start: int, end: int) -> None:
        """Writes `records` to the partition, each at its original offset.

        Afterwards, the partition's first offset is `start`, and its end offset is at least `end`.
        """
        while self._next < start:
            await self._fill(min(start, self._next + FILLERS_MAX), 0, aborts=True)
            await self._delete_all()
        stamp_ms = 0
        for runs in _chunks(records):
            for run in runs:
                stamp_ms = run[0][1][2]
                await self._fill(run[0][0], stamp_ms, aborts=run is runs[-1])
                await self._append(run)
        await self._fill(end, stamp_ms, aborts=True)

    def _step(self) -> asyncio.Timeout:
        self._progress(f"topic {self._place.topic}, partition {self._place.partition}, offset {self._next:,}")
        return asyncio.timeout(self._shared.settings.leader_timeout_s)

    def _advance(self, first: int, count: int) -> None:
        """Notes that the broker has stored `count` records, starting at the offset `first`.

        Raises BusError if `first` is not the next offset that the import expects.
        """
        if first != self._next:
            raise BusError(
                f"{self._place.topic}:{self._place.partition}: expected the offset {self._next}, found {first}; stop "
                "all other clients of the cluster, then try again"
            )
        self._next += count

    async def _append(self, run: list[_Numbered]) -> None:
        topic, number = self._place
        placed = [(NewRecord(topic, value, key, headers, number, ms), number) for _, (key, value, ms, headers) in run]
        sender = await self._producers.get(transactional=False)
        async with self._step():
            positions = await producer.append(sender, placed, 0)
        self._advance(positions[-1].offset - len(run) + 1, len(run))

    async def _fill(self, until: int, stamp_ms: int, *, aborts: bool) -> None:
        """Fills a gap in the offsets, up to `until` (exclusive), with empty records that consumers will skip.

        They are written in a transaction that will be aborted. If `aborts` is true, the abort happens now, and its
        marker takes the last offset of the gap.
        """
        while (count := until - self._next) > 0:
            sender = await self._producers.get(transactional=True)
            async with self._step():
                if self._fillers is None:
                    await sender.begin_transaction()
                    self._fillers = 0
                if self._fillers >= FILLERS_MAX or (aborts and count == 1):
                    await self._abort(sender)
                else:
                    self._fillers += await self._send_fillers(sender, count - aborts, stamp_ms)

    async def _send_fillers(self, sender: Any, count_max: int, stamp_ms: int) -> int:
        builder = sender.create_batch()
        fill, count = builder._builder.append, 0  # as in `producer.append_rows`
        while count < count_max and fill(count, stamp_ms, None, None, []) is not None:
            count += 1
        builder._relative_offset = count
        builder.close()
        stored = await (await sender.send_batch(builder, self._place.topic, partition=self._place.partition))
        self._advance(stored.offset, count)
        return count

    async def _abort(self, sender: Any) -> None:
        # A partition that belongs to the transaction gets a marker even if it has got no record.
        sender._txn_manager.maybe_add_partition_to_txn(admin.kafka_partition(self._place))
        await sender.abort_transaction()
        self._fillers = None
        while (end := (await _ends(self._shared, [self._place]))[self._place]) <= self._next:
            await self._shared.clock.sleep(POLL_S)  # the broker writes the marker after its reply
        self._advance(end - 1, 1)

    async def _delete_all(self) -> None:
        wanted = {admin.kafka_partition(self._place): RecordsToDelete(self._next)}
        await self._shared.admin.call("deleting fillers", lambda client: client.delete_records(wanted))


def _chunks(records: Iterable[_Numbered]) -> Iterator[list[list[_Numbered]]]:
    """Splits records into chunks of limited size. Each chunk has lists of records with consecutive offsets."""
    runs: list[list[_Numbered]] = []
    count = size = 0
    for record in records:
        offset, (key, value, _, _) = record
        if not runs or runs[-1][-1][0] + 1 != offset:
            runs.append([])
        runs[-1].append(record)
        count, size = count + 1, size + len(key or b"") + len(value or b"")
        if count >= CHUNK_RECORDS or size >= CHUNK_BYTES:
            yield runs
            runs, count, size = [], 0, 0
    if runs:
        yield runs
