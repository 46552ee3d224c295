"""Writes an export to a cluster, with every record at its old offset.

Offsets are stored in tables, dead letters and event ids, so they must stay as they were. But only the broker gives out
offsets. So each gap, which retention, compaction or a transaction has left, is filled with empty records of a
transaction that is then aborted. Readers of committed records never get them. Fillers before a partition's first offset
are deleted at once, and compaction deletes the others.

Changelogs are written without their gaps, because only local replicas store their offsets, and these are re-created.
"""

from __future__ import annotations

import array
import asyncio
import collections
import contextlib
import dataclasses
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from sixfold.bus import changelog_topics, export_format, record_format
from sixfold.bus.base import (
    BusError,
    Cleanup,
    EncodedRecord,
    NewRecord,
    Output,
    TopicPartition,
    TopicRejectedError,
    TopicSpec,
)
from sixfold.bus.embedded import record_batch
from sixfold.bus.kafka import admin, changelog, offset_reset, offsets, positions
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client import client_lifecycle, pacing
from sixfold.bus.kafka.client.sender import Append, Sender
from sixfold.bus.kafka.context import ClientContext
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.files import private_files
from sixfold.machine import clock as clocks

WRITERS = 8
"""Number of partitions that are written at the same time."""
CHUNK_RECORDS = 10_000
CHUNK_BYTES = 16 * 1024 * 1024
"""Size limit of a chunk, like `CHUNK_RECORDS`. The gaps of a chunk share a transaction."""
FILLERS_MAX = 5_000_000
"""A transaction ends after about this many fillers. They take 9 bytes each."""
BATCH_FILLERS_MAX = 8_000
TRANSACTION_TIMEOUT_S = 600.0
"""Brokers allow 15 minutes by default."""
POLL_INTERVAL_S = 0.005
AHEAD_SETTING = "message.timestamp.after.max.ms"
"""Kafka 4 rejects records that are further ahead of its clock. It is lifted while such records are written."""

_OffsetEntry = tuple[int, record_batch.Entry]
"""A record with its offset."""
_Sources = Mapping[str, positions.LogVersion]
"""The new topics, by the short ids that they had in the export."""


@dataclasses.dataclass
class _Partition:
    end: int = 0
    batches: array.array[int] = dataclasses.field(default_factory=lambda: array.array("q"))
    """Three numbers for each batch: its base offset, and its position and size in the file."""


class _Journal(msgspec.Struct):
    """What the next attempt must know if an import is interrupted."""

    topic_ids: list[str] = []
    """The topics that the import fills. The next attempt deletes them."""
    prepared_settings: dict[str, dict[str, str]] = {}
    """The Kafka settings of the topics that existed before the import, by name. They are created with them again."""


class KafkaImporter:
    """Restores an exported bus into a Kafka cluster (implements `export_format.Importer`).

    It first collects all parts of the export in a file, because a later part may delete topics and records.
    """

    def __init__(self, open_bus: Callable[[], KafkaBus], journal: Path) -> None:
        """Prepares an import into the cluster that `open_bus` connects to.

        The import lists the topics that it fills in the file `journal`, so that the next attempt can delete them.
        """
        self._open_bus = open_bus
        self._journal = journal
        self._file = tempfile.TemporaryFile(dir=journal.parent)  # noqa: SIM115 - `close` closes it
        self._topics: dict[str, export_format.Topic] = {}
        self._partitions: dict[tuple[str, int], _Partition] = {}
        self._commits: dict[tuple[str, str, int], export_format.Commit] = {}
        self._emptied_changelogs: set[str] = set()
        self._payload_bytes_max = 0
        self._newest_ms: dict[str, int] = {}
        """The highest timestamp of each topic, by its id."""

    def apply(self, page: export_format.Page) -> None:
        if page.topic_ids is not None:
            self._topics = {topic_id: self._topics[topic_id] for topic_id in page.topic_ids if topic_id in self._topics}
        self._topics.update({topic.id: topic for topic in page.topics})
        self._emptied_changelogs.update(page.emptied_changelogs)
        for batch in page.batches:
            partition = self._partitions.setdefault((batch.topic_id, batch.partition), _Partition())
            partition.end = max(partition.end, batch.last_offset + 1)
            partition.batches.extend((batch.base_offset, self._file.tell(), self._file.write(batch.payload)))
            self._payload_bytes_max = max(self._payload_bytes_max, len(batch.payload))
            entries = record_batch.decode_entries(batch.payload, batch.base_offset)
            newest_ms = max((timestamp_ms for _, (_, _, timestamp_ms, _) in entries), default=0)
            self._newest_ms[batch.topic_id] = max(self._newest_ms.get(batch.topic_id, 0), newest_ms)
        self._commits.update({(commit.group, commit.topic_id, commit.partition): commit for commit in page.commits})

    def finish(self, progress: Callable[[str], None]) -> None:
        self._file.flush()
        asyncio.run(self._load(progress))

    def close(self) -> None:
        self._file.close()

    async def _load(self, progress: Callable[[str], None]) -> None:
        async with self._open_bus() as bus:
            context = bus.context
            progress("the topics on Kafka")
            journal = self._read_journal()
            specs = await self._create_topics(bus, context, journal)
            versions = await context.admin.fetch_versions(specs) if specs else {}
            journal.topic_ids = [version.topic_id.hex() for version in versions.values()]
            self._write_journal(journal)
            sources = {
                positions.shorten_topic_id(bytes.fromhex(topic.id)): log._replace(leader_epoch=positions.NO_EPOCH)
                for topic in self._topics.values()
                if (log := positions.get_log_version(versions, TopicPartition(topic.spec.name, 0)))
            }
            limits = await self._allow_future_timestamps(context)
            await self._write_partitions(context, sources, progress)
            progress("the offsets of groups")
            await self._commit_offsets(context, sources)
            progress("the settings of topics")
            for spec in specs.values():
                await bus.alter_topic(spec)
            for name, limit in limits.items():
                await admin.override_setting(context.admin, name, AHEAD_SETTING, limit, context.clock)

    def _read_journal(self) -> _Journal:
        try:
            return msgspec.json.decode(self._journal.read_bytes(), type=_Journal)
        except FileNotFoundError, msgspec.DecodeError:  # it is empty at first; without it, no topic is deleted
            return _Journal()

    def _write_journal(self, journal: _Journal) -> None:
        private_files.replace(self._journal, msgspec.json.encode(journal))

    async def _allow_future_timestamps(self, context: ClientContext) -> dict[str, str | None]:
        """Lifts Kafka's limit for each topic with a record from the future. Returns the previous limits by topic."""
        now_ms = clocks.now_ms(context.clock)
        names = [topic.spec.name for topic in self._topics.values() if self._newest_ms.get(topic.id, 0) > now_ms]
        unlimited = str(2**63 - 1)
        return {
            name: await admin.override_setting(context.admin, name, AHEAD_SETTING, unlimited, context.clock)
            for name in names
        }

    async def _create_topics(self, bus: KafkaBus, context: ClientContext, journal: _Journal) -> dict[str, TopicSpec]:
        """Creates the topics, without retention and, if possible, compaction. Returns their final settings."""
        brokers = len(await context.admin.fetch_brokers())
        specs = {
            topic.spec.name: msgspec.structs.replace(
                topic.spec, replication=topic.spec.replication and min(topic.spec.replication, brokers)
            )
            for topic in self._topics.values()
        }
        versions = await context.admin.fetch_versions(await context.admin.describe(None))
        leftover_topics = [name for name, version in versions.items() if version.topic_id.hex() in journal.topic_ids]
        prepared = sorted(specs.keys() & versions.keys() - set(leftover_topics))
        partitions = [TopicPartition(name, index) for name in prepared for index in range(versions[name].partitions)]
        for partition, end in (await _fetch_ends(context, partitions)).items():
            if end or partition.partition >= specs[partition.topic].partitions:
                raise export_format.NotEmptyError(
                    f"expected a cluster without the topics of the backup, found {partition.topic!r} at {context.bootstrap} "
                    f"with {'records' if end else 'more partitions'}; nothing was changed there"
                )
        for name in prepared:
            journal.prepared_settings[name] = await admin.fetch_overrides(context.admin, name)
        self._write_journal(journal)
        for name in leftover_topics:
            await bus.delete_topic(name)
        unlimited = {
            name: msgspec.structs.replace(
                spec,
                cleanup=Cleanup.DELETE,
                retention_ms=None,
                retention_bytes=None,
                record_bytes_max=max(self._payload_bytes_max, context.settings.batch_bytes),
            )
            for name, spec in specs.items()
        }
        for cleanup in (Cleanup.COMPACT, Cleanup.COMPACT_DELETE):
            names = [name for name, spec in specs.items() if spec.cleanup is cleanup]
            if names and await _is_cleanup_fixed(bus, unlimited[names[0]], cleanup, journal):
                unlimited |= {name: msgspec.structs.replace(unlimited[name], cleanup=cleanup) for name in names}
        missing = [spec for name, spec in unlimited.items() if name not in prepared]
        await context.admin.create(missing, journal.prepared_settings)
        for name in specs.keys() & journal.prepared_settings.keys():
            await bus.alter_topic(unlimited[name])
        for name, created in (await bus.topics(specs)).items():
            needed_bytes = min(specs[name].record_bytes_max, unlimited[name].record_bytes_max)
            if created.record_bytes_max < needed_bytes:  # the cluster has rejected the higher limit
                await bus.alter_topic(msgspec.structs.replace(unlimited[name], record_bytes_max=needed_bytes))
        return specs

    async def _write_partitions(
        self, context: ClientContext, sources: _Sources, progress: Callable[[str], None]
    ) -> None:
        pending_partitions = (
            (topic, index) for topic in self._topics.values() for index in range(topic.spec.partitions)
        )
        has_readers = {topic_id for _, topic_id, _ in self._commits}

        async def work(slot: int) -> None:
            async with contextlib.AsyncExitStack() as stack:
                producers = _Producers(context, slot, stack)
                for topic, index in pending_partitions:
                    name = topic.spec.name
                    start = topic.starts[index]
                    partition = self._partitions.get((topic.id, index), _Partition())
                    records = self._read_records(partition, start)
                    end = max(start, partition.end)
                    if name.endswith(changelog_topics.SUFFIX):
                        records = _with_sources(records, sources)
                        if name in self._emptied_changelogs:
                            records = _select_progress(records)
                        if topic.id not in has_readers:
                            records = enumerate(entry for _, entry in records)
                            start = 0
                            end = 0
                    writer = _PartitionWriter(context, producers, TopicPartition(name, index), progress)
                    with client_lifecycle.translate_errors(context.bootstrap, f"restoring {name}:{index}"):
                        await writer.write(records, start, end)

        tasks = [asyncio.create_task(work(slot)) for slot in range(WRITERS)]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel_and_wait(*tasks)

    def _read_records(self, partition: _Partition, first: int) -> Iterator[_OffsetEntry]:
        numbers = iter(partition.batches)
        for base_offset, position, size in zip(numbers, numbers, numbers, strict=True):
            for offset, entry in record_batch.decode_entries(
                os.pread(self._file.fileno(), size, position), base_offset
            ):
                if offset >= first:
                    first = offset + 1
                    yield offset, entry

    async def _commit_offsets(self, context: ClientContext, sources: _Sources) -> None:
        groups: dict[str, dict[TopicPartition, admin.CommittedOffset]] = {}
        for commit in self._commits.values():
            if commit.topic_id in self._topics:
                partition = TopicPartition(self._topics[commit.topic_id].spec.name, commit.partition)
                marker, space, text = commit.metadata.rpartition(" ")
                metadata = marker + space + (_translate(text, sources) or text)
                groups.setdefault(commit.group, {})[partition] = admin.CommittedOffset(commit.offset, metadata)
        for group, entries in groups.items():
            await offset_reset.commit_without_member(context, group, entries)


async def _is_cleanup_fixed(bus: KafkaBus, spec: TopicSpec, cleanup: Cleanup, journal: _Journal) -> bool:
    """Whether the cluster forbids a change between the policies `delete` and `cleanup`, as managed clusters may.

    Only an existing topic can tell. So a missing topic of `spec` is created, and deleted again if its policy is fixed.
    """
    is_missing = not await bus.count_partitions([spec.name])
    if is_missing:
        await bus.context.admin.create([spec], journal.prepared_settings)
    try:
        for policy in (Cleanup.DELETE, cleanup):
            await bus.validate_topic(msgspec.structs.replace(spec, cleanup=policy))
    except TopicRejectedError:
        if is_missing:
            await bus.delete_topic(spec.name)
        return True
    return False


async def _fetch_ends(context: ClientContext, partitions: list[TopicPartition]) -> dict[TopicPartition, int]:
    if not partitions:
        return {}
    async with context.reader.use_client_for_leaders() as client:
        return await offsets.fetch_high_watermarks(client, partitions)


def _translate(text: str, sources: _Sources) -> str | None:
    """Returns an encoded position as one in the new topic. None if `text` is no position in an exported topic."""
    stored = positions.decode(text)
    if stored is None or stored.log.topic_id not in sources:
        return None
    return stored._replace(log=sources[stored.log.topic_id]).encode()


def _select_progress(records: Iterable[_OffsetEntry]) -> Iterator[_OffsetEntry]:
    """Yields only the last progress row of a changelog. Without it, a worker would report lost commits."""
    progress_rows = ((offset, entry) for offset, entry in records if entry[0] == changelog.PROGRESS_KEY)
    yield from collections.deque(progress_rows, maxlen=1)


def _with_sources(records: Iterable[_OffsetEntry], sources: _Sources) -> Iterator[_OffsetEntry]:
    """Yields the records of a changelog, with the positions that its rows reflect translated to the new topics.

    With the old ids, a worker would take the tables for those of a mirror, whose offsets differ.
    """
    for offset, entry in records:
        key, value, timestamp_ms, headers = entry
        if key == changelog.PROGRESS_KEY:
            progress = changelog.decode_progress(value)
            inputs = {topic: new for topic, old in progress.inputs.items() if (new := _translate(old, sources))}
            value = msgspec.json.encode(msgspec.structs.replace(progress, inputs=inputs))
        yield offset, (key, value, timestamp_ms, headers)


class _Producers:
    """A plain and a transactional Kafka producer for importing partitions. Each is opened at its first use."""

    def __init__(self, context: ClientContext, slot: int, stack: contextlib.AsyncExitStack) -> None:
        self._context = context
        self._slot = slot
        self._stack = stack
        self._senders: dict[bool, Sender] = {}

    async def get(self, *, transactional: bool) -> Sender:
        if transactional not in self._senders:
            timeout_s = self._context.settings.leader_timeout_s
            settings = dataclasses.replace(
                self._context.settings, transaction_timeout_s=TRANSACTION_TIMEOUT_S, publish_timeout_s=timeout_s
            )
            sender = Sender(settings, f"sixfold-restore:{self._slot}" if transactional else None)
            await sender.start(self._context.admin.connector, timeout_s)
            self._stack.push_async_callback(sender.close)
            self._senders[transactional] = sender
        return self._senders[transactional]


class _PartitionWriter:
    """Imports records into an empty Kafka partition. Its methods raise BusError, TimeoutError and aiokafka's errors."""

    def __init__(
        self, context: ClientContext, producers: _Producers, partition: TopicPartition, progress: Callable[[str], None]
    ) -> None:
        self._context = context
        self._producers = producers
        self._partition = partition
        self._progress = progress
        self._next_offset = 0
        self._fillers = 0
        """Number of fillers in the open transaction."""

    async def write(self, records: Iterable[_OffsetEntry], start: int, end: int) -> None:
        """Writes `records` to the partition, each at its original offset.

        Afterwards, the partition's first offset is `start`, and its end offset is at least `end`.
        """
        while self._next_offset < start:
            await self._fill(min(start, self._next_offset + FILLERS_MAX), 0, aborts=True)
            await self._delete_all()
        timestamp_ms = 0
        for runs in _split_chunks(records):
            for run in runs:
                timestamp_ms = run[0][1][2]
                await self._fill(run[0][0], timestamp_ms, aborts=run is runs[-1])
                await self._append(run)
        await self._fill(end, timestamp_ms, aborts=True)

    def _report_progress(self) -> None:
        self._progress(
            f"topic {self._partition.topic}, partition {self._partition.partition}, offset {self._next_offset:,}"
        )

    def _advance(self, first: int, count: int) -> None:
        """Notes that the broker has stored `count` records, starting at the offset `first`.

        Raises BusError if `first` is not the next offset that the import expects.
        """
        if first != self._next_offset:
            raise BusError(
                f"{self._partition.topic}:{self._partition.partition}: expected the offset {self._next_offset}, found {first}; stop "
                "all other clients of the cluster, then try again"
            )
        self._next_offset += count

    async def _append(self, run: list[_OffsetEntry]) -> None:
        topic, index = self._partition
        records = [NewRecord(topic, value, key, headers, index, ms) for _, (key, value, ms, headers) in run]
        await self._store(await self._producers.get(transactional=False), records)

    async def _store(self, sender: Sender, records: Sequence[Output]) -> None:
        append = Append(self._partition, records, self._context.settings.batch_bytes, 0)
        self._report_progress()
        await sender.append([append])
        self._advance(append.offsets[-1] - len(records) + 1, len(records))

    async def _fill(self, until: int, timestamp_ms: int, *, aborts: bool) -> None:
        """Fills a gap in the offsets, up to `until` (exclusive), with empty records that consumers will skip.

        They are written in a transaction that will be aborted. If `aborts` is true, the abort happens now, and its
        marker takes the last offset of the gap.
        """
        # A compacted topic needs a key. An aborted record replaces no other record.
        filler = EncodedRecord(self._partition.topic, b"", record_format.encode(b"", None, ()), None, timestamp_ms)
        while (count := until - self._next_offset) > 0:
            sender = await self._producers.get(transactional=True)
            if self._fillers >= FILLERS_MAX or (aborts and count == 1):
                async with pacing.timeout(sender.network, self._context.settings.leader_timeout_s):
                    await self._abort(sender)
            else:
                fillers = [filler] * min(count - aborts, BATCH_FILLERS_MAX)
                await self._store(sender, fillers)
                self._fillers += len(fillers)

    async def _abort(self, sender: Sender) -> None:
        await sender.transactions.add_partitions([self._partition])
        await sender.transactions.end(commits=False)
        self._fillers = 0
        while (end := (await _fetch_ends(self._context, [self._partition]))[self._partition]) <= self._next_offset:
            await self._context.clock.sleep(POLL_INTERVAL_S)  # the broker writes the marker after its reply
        self._advance(end - 1, 1)

    async def _delete_all(self) -> None:
        await self._context.admin.delete_records(self._partition, self._next_offset)


def _split_chunks(records: Iterable[_OffsetEntry]) -> Iterator[list[list[_OffsetEntry]]]:
    """Splits records into chunks of limited size. Each chunk has lists of records with consecutive offsets."""
    runs: list[list[_OffsetEntry]] = []
    count = size = 0
    for record in records:
        offset, (key, value, _, _) = record
        if not runs or runs[-1][-1][0] + 1 != offset:
            runs.append([])
        runs[-1].append(record)
        count = count + 1
        size = size + len(key or b"") + len(value or b"")
        if count >= CHUNK_RECORDS or size >= CHUNK_BYTES:
            yield runs
            runs = []
            count = 0
            size = 0
    if runs:
        yield runs
