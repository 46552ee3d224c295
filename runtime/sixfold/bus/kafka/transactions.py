"""Commits outputs, table rows and offsets in Kafka transactions that fence (block) a partition's former owner.

aiokafka does not support KIP-447, so a broker fences a transaction only by its producer, not by the group's generation.
Therefore, each input partition has its own transactional producer. A new owner opens the same transactional id. This
aborts open transactions of the previous owner and rejects its later writes.

A transaction for several partitions opens the producers of all of them, but uses only that of the first partition. So
it is fenced only when the first partition gets a new owner, which may be slightly later than for another partition. For
this reason, only commits that must be atomic include several partitions.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from aiokafka.structs import OffsetAndMetadata

from sixfold import clock as clocks
from sixfold.bus import validation
from sixfold.bus.base import Bus, BusUnavailableError, NewRecord, State, TopicPartition
from sixfold.bus.kafka import (
    admin,
    aiokafka_internals,
    connection,
    offsets,
    producer,
    rebalance,
    topic_versions,
)
from sixfold.bus.kafka.admin import TopicAdmin, to_kafka_partition
from sixfold.bus.kafka.producer import STOP_TIMEOUT_S, append, append_rows, create_producer, stop
from sixfold.bus.kafka.settings import KafkaSettings
from sixfold.bus.kafka.state import changelog, tables

T = TypeVar("T")
_AssignedRecords = Sequence[tuple[NewRecord, int]]

ATOMIC_MARKER = "atomic"
"""Metadata of offsets committed in a transaction. The next owner must then fence the previous one before it reads."""


_PROBE = b"sixfold-probe"

TOPIC_DELETED_CHECK_S = 1.0
"""If committing offsets takes longer, their topic may have been deleted. aiokafka would retry forever, but there is
nothing to commit."""


def is_atomic(metadata: str) -> bool:
    """Whether the offset with this metadata was committed in a transaction."""
    return metadata.partition(" ")[0] == ATOMIC_MARKER


def parse_user_metadata(metadata: str) -> str:
    """Returns the text that a consumer committed with an offset, without the prefix that marks a transaction."""
    return metadata.partition(" ")[2] if is_atomic(metadata) else metadata.lstrip()


def encode_plain_metadata(text: str) -> str:
    """Returns the offset metadata that stores `text` in a commit without a transaction.

    Transactional commits mark their metadata with a prefix. If `text` happens to start with that prefix, a space is put
    before it.
    """
    return f" {text}" if is_atomic(text) else text


def format_transactional_id(group: str, partition: TopicPartition) -> str:
    """The transactional id for an input partition of a group."""
    return f"sixfold:{group}:{partition.topic}:{partition.partition}"


class Transactions:
    """Runs the Kafka transactions of one group member, with one transactional producer for each input partition."""

    def __init__(self, group: str, servers: str, settings: KafkaSettings) -> None:
        self._group = group
        self._bootstrap = servers
        self._settings = settings
        self._producers: dict[TopicPartition, Any] = {}
        self._locks: dict[int, asyncio.Lock] = {}

    def is_open(self, partition: TopicPartition) -> bool:
        """Whether transactions are set up for `partition`. If so, its previous owner can no longer commit."""
        return partition in self._producers

    async def open(self, partitions: Sequence[TopicPartition]) -> None:
        """Fences the previous owners of these partitions and aborts their open transactions."""
        await _gather_all([self._open(partition) for partition in partitions if partition not in self._producers])

    async def _open(self, partition: TopicPartition) -> None:
        producer = create_producer(
            await connection.find_reachable_brokers(self._bootstrap, self._settings.connect_timeout_s),
            self._settings,
            batch_bytes=self._settings.batch_bytes,
            transactional_id=format_transactional_id(self._group, partition),
        )
        try:
            with connection.translate_errors(self._bootstrap, f"opening the transactions of {partition}"):
                await connection.start(producer, self._settings.request_timeout_s)
        except BaseException:
            await stop(producer)
            raise
        self._producers[partition] = producer

    async def close(self) -> None:
        """Aborts running transactions and closes the producers."""
        producers, self._producers = list(self._producers.values()), {}
        await asyncio.gather(*(self._discard(producer) for producer in producers))

    async def _discard(self, producer: Any) -> None:
        await connection.run_shielded(self._abort(producer))

    async def _abort(self, producer: Any) -> None:
        if aiokafka_internals.has_open_transaction(producer):
            try:
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await producer.abort_transaction()
            except Exception:  # noqa: S110 - the broker aborts it when it times out, or when the next owner opens its id
                pass
        await stop(producer)

    async def run(
        self,
        partitions: Sequence[TopicPartition],
        records: Sequence[_AssignedRecords],
        writes: Sequence[changelog.ChangelogWrite],
        offsets: Mapping[TopicPartition, int],
        metadata: Mapping[TopicPartition, str],
        now_ms: int,
    ) -> list[int]:
        """Writes output `records`, table rows (`writes`) and input `offsets` in one Kafka transaction.

        `records` comes from `KafkaProducer.split`. Each entry of `writes` has the rows for one changelog partition.
        Returns the offset of each entry's last row.

        Raises FencedError if another member has taken over the partition. Raises BusUnavailableError after a timeout.
        In that case, open the partition again (method `open`) to learn whether the transaction was committed.
        """
        async with self._lock_producer(partitions) as producer:
            return await self._transact(producer, records, writes, offsets, metadata, now_ms)

    async def probe(self, partition: TopicPartition, logs: Sequence[TopicPartition], now_ms: int) -> list[int]:
        """Returns, for each changelog partition in `logs`, an offset that is above all its committed rows.

        Writes a record to each of these partitions and aborts the transaction, so no reader sees the records. Only the
        current leader of a partition can store a record, so the offset is never outdated. Raises FencedError and
        BusUnavailableError.
        """
        async with self._lock_producer([partition]) as producer:
            await producer.begin_transaction()
            writes = [changelog.ChangelogWrite("", log, {_PROBE: b""}, (), _PROBE) for log in logs]
            last_offsets = await _gather_all([append_rows(producer, write, now_ms) for write in writes])
            await producer.abort_transaction()
            return last_offsets

    @contextlib.asynccontextmanager
    async def _lock_producer(self, partitions: Sequence[TopicPartition]) -> AsyncIterator[Any]:
        """Locks `partitions` for one transaction, and yields the Kafka producer that belongs to the lowest of them."""
        first = min(partitions)
        async with contextlib.AsyncExitStack() as stack:
            # Sort by number: inputs with the same number share their tables' partitions, in which the marker follows
            # the rows.
            for index in sorted({partition.partition for partition in partitions}):
                await stack.enter_async_context(self._locks.setdefault(index, asyncio.Lock()))
            producer = self._producers.get(first)
            if producer is None:
                raise connection.fenced_error(first, "released while it waited")
            try:
                with connection.translate_errors(self._bootstrap, f"committing {first} in a transaction"):
                    async with asyncio.timeout(self._settings.publish_timeout_s):
                        yield producer
            except BaseException as error:  # the next commit opens it again, which also reveals the result of this one
                was_released = self._producers.get(first) is not producer
                if not was_released:
                    del self._producers[first]
                await self._discard(producer)
                if was_released and isinstance(error, AssertionError):  # aiokafka's way to say that it is aborted
                    raise connection.fenced_error(first, "released during its transaction") from error
                raise

    async def _transact(
        self,
        producer: Any,
        records: Sequence[_AssignedRecords],
        writes: Sequence[changelog.ChangelogWrite],
        offsets: Mapping[TopicPartition, int],
        metadata: Mapping[TopicPartition, str],
        now_ms: int,
    ) -> list[int]:
        await producer.begin_transaction()
        last_offsets = await _gather_all([append_rows(producer, write, now_ms) for write in writes])
        for group in records:
            await append(producer, group, now_ms)
        if offsets:
            committing = {
                admin.to_kafka_partition(partition): OffsetAndMetadata(
                    offset, f"{ATOMIC_MARKER} {metadata.get(partition, '')}".rstrip()
                )
                for partition, offset in offsets.items()
            }
            await producer.send_offsets_to_transaction(committing, self._group)
        await producer.commit_transaction()
        return last_offsets


async def _gather_all(coroutines: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
    """Runs all coroutines. If one fails, waits for the others before raising the error."""
    results: list[T] = []
    for outcome in await asyncio.gather(*coroutines, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


# The commit of a consumer, and the takeover of partitions from a previous owner.
# A row must never be written after its partition has moved to another member. The next restore would treat it as the
# newest one, and compaction would delete the correct row. Checks in the client cannot prevent this, because a process
# may be suspended after the last check. So rows are always written in a transaction of their input partition's
# producer. A new owner opens the same transactional id before it reads the tables; from then on, the brokers reject
# writes of earlier owners. The first row of a group is an exception, because nobody knew that there would be tables.
# Its producer is opened at that moment, which also fences all others. Afterwards, the code checks whether another
# member was faster.
# This costs one transaction per commit for each input partition with rows, all run concurrently: about 12 ms for single
# commits, 40 ms for consecutive ones, regardless of their size. Outputs are written before and not delayed.


class ClientContext(NamedTuple):
    """Objects that the bus shares with its consumers."""

    bus: Bus
    bootstrap: str
    clock: clocks.Clock
    settings: KafkaSettings
    admin: TopicAdmin
    publisher: producer.KafkaProducer
    reader: offsets.OffsetReader
    data_dir: Path
    fetch_tuner: connection.FetchTuner
    watcher: rebalance.TopicWatcher


class CommitCoordinator:
    """Executes the commits of one Kafka consumer in the consumer group `group`.

    The argument `client` of the methods is the consumer's aiokafka client.
    """

    def __init__(
        self,
        context: ClientContext,
        group: str,
        *,
        check_owned: Callable[[Collection[TopicPartition]], None],
        rejoin: Callable[[], None],
    ) -> None:
        """Creates the coordinator with two callbacks of its consumer.

        `check_owned` raises FencedError for partitions that were revoked. `rejoin` requests a rebalance, after which
        the consumer takes over its partitions again.
        """
        self._context = context
        self._group = group
        self._check_owned = check_owned
        self._rejoin = rejoin
        self._transactions = Transactions(group, context.bootstrap, context.settings)
        self._committed: dict[TopicPartition, int] = {}
        self._topic_ids: Mapping[str, bytes] = {}
        self._offset_metadata: dict[TopicPartition, str] = {}
        self._outdated: set[TopicPartition] = set()
        self._unchecked: set[TopicPartition] = set()
        """Partitions whose producer may be open, although `_fence` has not compared their state with Kafka's yet."""
        self._takeovers = 0
        self.tables = tables.Tables(
            group, context.bus, context.admin, context.reader, context.clock, context.settings, context.data_dir
        )

    async def take_over(
        self,
        client: Any,
        partitions: Sequence[TopicPartition],
        *,
        topic_ids: Mapping[str, bytes],
        recreated: Collection[str],
        fence: bool,
    ) -> dict[TopicPartition, int]:
        """Restores the tables of newly assigned partitions, and returns the offsets at which to start reading.

        The result omits partitions without an earlier commit. Committed offsets are ignored for the topics in
        `recreated`, which were deleted and created again. With `fence`, the partitions' previous owners are fenced
        first. If the group has no tables, only the owners that committed in transactions are fenced.
        """
        self._takeovers += 1
        self.tables.forget()
        self._outdated.clear()
        self._unchecked.clear()
        self._offset_metadata.clear()
        committed, atomic = await self._read_committed(client, partitions)
        logs = await self.tables.list_changelogs({partition.partition for partition in partitions})
        to_fence = list(partitions) if logs else atomic
        if fence and to_fence:
            await self._transactions.open(to_fence)
            committed, _ = await self._read_committed(client, partitions)
        await self.tables.restore(logs, await self._probe(partitions, logs))
        self._committed, self._topic_ids = committed, topic_ids
        valid_offsets = {
            partition: offset for partition, offset in committed.items() if partition.topic not in recreated
        }
        starts = {
            partition: max(valid_offsets.get(partition, 0), self.tables.get_applied_offset(self._to_source(partition)))
            for partition in partitions
        }
        for partition, start in starts.items():
            if start != valid_offsets.get(partition):
                self._offset_metadata.pop(
                    partition, None
                )  # the metadata is relative to the offset with which it was committed
        return {partition: start for partition, start in starts.items() if start or partition in valid_offsets}

    async def _probe(
        self, partitions: Collection[TopicPartition], logs: Collection[TopicPartition]
    ) -> dict[TopicPartition, int]:
        """Returns, for each replicated changelog partition in `logs`, an offset that a restore must read past.

        The end offset that a broker reports is not reliable: after a network failure, a former leader reports an old
        end for some seconds. A restore up to there would lose the rows that other group members have written meanwhile.
        """
        if not logs:
            return {}
        descriptions = await self._context.admin.describe(sorted({log.topic for log in logs}))
        replicated = {name for name, entry in descriptions.items() if len(entry["partitions"][0]["replicas"]) > 1}
        writers = {
            partition.partition: partition
            for partition in sorted(partitions, reverse=True)
            if self._transactions.is_open(partition)
        }

        async def probe(writer: TopicPartition) -> dict[TopicPartition, int]:
            writer_logs = [log for log in logs if log.partition == writer.partition and log.topic in replicated]
            last_offsets = (
                await self._transactions.probe(writer, writer_logs, clocks.now_ms(self._context.clock))
                if writer_logs
                else []
            )
            return dict(zip(writer_logs, last_offsets, strict=True))

        probe_results = await _gather_all([probe(writer) for writer in writers.values()])
        return {log: offset for probed in probe_results for log, offset in probed.items()}

    def _to_source(self, partition: TopicPartition) -> TopicPartition:
        return changelog.to_source(partition, self._topic_ids.get(partition.topic, topic_versions.NO_ID))

    def get_metadata(self, partition: TopicPartition) -> str:
        """The text that is stored with the partition's committed offset; empty if there is none."""
        return self._offset_metadata.get(partition, "")

    async def release(self) -> None:
        """Aborts running transactions, because the partitions are revoked."""
        await self._transactions.close()

    async def _read_committed(
        self, client: Any, partitions: Collection[TopicPartition]
    ) -> tuple[dict[TopicPartition, int], list[TopicPartition]]:
        """Returns the committed offsets of `partitions`, and the partitions whose last commit was a transaction."""
        async with asyncio.timeout(self._context.settings.request_timeout_s):
            fetched = await aiokafka_internals.fetch_committed_offsets(
                client, [to_kafka_partition(partition) for partition in partitions]
            )
        entries = {TopicPartition(p.topic, p.partition): entry for p, entry in fetched.items() if entry.offset >= 0}
        atomic = [p for p, entry in entries.items() if is_atomic(entry.metadata)]
        self._offset_metadata.update({p: parse_user_metadata(entry.metadata) for p, entry in entries.items()})
        return {p: entry.offset for p, entry in entries.items()}, atomic

    async def commit(
        self,
        client: Any,
        records: Sequence[NewRecord],
        state: State,
        offsets: Mapping[TopicPartition, int],
        metadata: Mapping[TopicPartition, str],
        *,
        atomic: bool,
    ) -> None:
        """Implements `Consumer.commit`: publishes `records`, stores `state`, and commits `offsets`.

        `metadata` has a text for each partition, which is committed with its offset. Raises FencedError if the
        partitions were reassigned meanwhile, even to the same member.
        """
        validation.check_commit(state, offsets, metadata)
        takeover = self._takeovers
        writes = changelog.split_writes(
            self._group, state, {self._to_source(partition): offset for partition, offset in offsets.items()}
        )
        self._check_current(offsets)
        if writes:
            await self.tables.prepare(writes, offsets)
        if atomic and offsets:
            # otherwise the publish would wait for a deleted topic
            await self._context.admin.confirm({record.topic for record in records})
            assigned = self._context.publisher.split(await self._context.publisher.assign_partitions(records))
            await self._fence(client, offsets, writes)
            self._check_current(offsets, takeover)
            await self._store(sorted(offsets), assigned, writes, offsets, committing=(offsets, metadata))
        else:
            writers = _group_by_writer(writes, offsets)
            await self._fence(client, writers.keys(), writes)
            await self._context.publisher.publish(records)
            self._check_current(offsets, takeover)
            await self._store_concurrently(writers, offsets)
            self._check_current(offsets, takeover)
            await self._commit(client, offsets, metadata)
        self._committed.update(offsets)
        self._offset_metadata.update({partition: metadata.get(partition, "") for partition in offsets})

    def _check_current(self, partitions: Collection[TopicPartition], takeover: int | None = None) -> None:
        """Raises FencedError if this member may no longer commit for `partitions`.

        That is the case if the partitions were revoked, another member changed their state, or they were assigned
        again. To detect the last case, pass the number of assignments that the caller saw earlier as `takeover`.
        """
        self._check_owned(partitions)
        if partitions and takeover not in (None, self._takeovers):
            raise connection.fenced_error(
                ", ".join(map(str, sorted(partitions))), "reassigned since the records were handled"
            )
        outdated = self._outdated.intersection(partitions)
        if outdated:
            raise connection.fenced_error(", ".join(map(str, sorted(outdated))), "another member changed its state")

    async def _fence(
        self, client: Any, partitions: Collection[TopicPartition], writes: Sequence[changelog.ChangelogWrite]
    ) -> None:
        """Opens the transactional producers of these partitions, which blocks further writes of previous owners.

        Raises FencedError if Kafka has rows or offsets that this member does not know. Then another member has written
        them, or a commit of this member succeeded although it seemed to fail.
        """
        unfenced = [
            partition
            for partition in partitions
            if partition in self._unchecked or not self._transactions.is_open(partition)
        ]
        if not unfenced and self.tables.is_restored(writes):
            return
        self._unchecked.update(unfenced)
        await self._transactions.open(unfenced)
        with connection.translate_errors(
            self._context.bootstrap, f"checking for state of another member of {self._group!r}"
        ):
            committed, _ = await self._read_committed(client, unfenced) if unfenced else ({}, [])
            logs = await self.tables.list_changelogs({partition.partition for partition in partitions})
            # Not partitions that are already restored: the end of our own last transaction may not be visible yet.
            unfenced_numbers = {partition.partition for partition in unfenced}
            logs = {
                log: table
                for log, table in logs.items()
                if log.partition in unfenced_numbers or not self.tables.has(table, log)
            }
            rows = await self.tables.restore(logs, await self._probe(partitions, logs))
        self._check_owned(partitions)
        if rows or any(committed.get(partition) != self._committed.get(partition) for partition in unfenced):
            self._mark_outdated(partitions)
            self._check_current(partitions)
        self._unchecked.difference_update(unfenced)

    def _mark_outdated(self, partitions: Collection[TopicPartition]) -> None:
        self._outdated.update(partitions)
        self._rejoin()

    async def _store_concurrently(
        self,
        writers: Mapping[TopicPartition, Sequence[changelog.ChangelogWrite]],
        offsets: Mapping[TopicPartition, int],
    ) -> None:
        """Stores table rows in concurrent Kafka transactions, one for each input partition in `writers`.

        The transactions are separate because a rebalance may give each partition to a different member.
        """
        stores = [self._store([writer], [], writes, offsets) for writer, writes in writers.items()]
        for failure in await asyncio.gather(*stores, return_exceptions=True):
            if isinstance(failure, BaseException):
                raise failure

    async def _store(
        self,
        partitions: Sequence[TopicPartition],
        assigned: Sequence[_AssignedRecords],
        writes: Sequence[changelog.ChangelogWrite],
        offsets: Mapping[TopicPartition, int],
        *,
        committing: tuple[Mapping[TopicPartition, int], Mapping[TopicPartition, str]] = ({}, {}),
    ) -> None:
        """Writes output records and table rows in one Kafka transaction, then updates the local replicas.

        `committing` has the input offsets to commit in that transaction, and their metadata.
        """
        now_ms = clocks.now_ms(self._context.clock)
        last_offsets = await self._transactions.run(partitions, assigned, writes, *committing, now_ms)
        try:
            self.tables.apply_committed(
                writes, last_offsets, {self._to_source(partition): offset for partition, offset in offsets.items()}
            )
        except BusUnavailableError:
            self._mark_outdated(offsets)
            raise

    async def _commit(
        self, client: Any, offsets: Mapping[TopicPartition, int], metadata: Mapping[TopicPartition, str]
    ) -> None:
        if not offsets:
            return
        committing = {
            to_kafka_partition(p): OffsetAndMetadata(offset, encode_plain_metadata(metadata.get(p, "")))
            for p, offset in offsets.items()
        }
        with connection.translate_errors(self._context.bootstrap, f"committing ({self._group})"):
            async with asyncio.timeout(self._context.settings.publish_timeout_s):
                while committing:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(TOPIC_DELETED_CHECK_S):
                            await client.commit(committing)
                        return
                    versions = await self._context.admin.fetch_versions({partition.topic for partition in committing})
                    committing = {
                        partition: offset for partition, offset in committing.items() if partition.topic in versions
                    }


def _group_by_writer(
    writes: Sequence[changelog.ChangelogWrite], offsets: Mapping[TopicPartition, int]
) -> dict[TopicPartition, list[changelog.ChangelogWrite]]:
    """Groups the table rows in `writes` by the input partition whose transactional producer must write them.

    The rows of changelog partition N go to an input partition with the number N. If `offsets` has several of these, the
    first in sorted order is used.
    """
    first: dict[int, TopicPartition] = {}
    for partition in sorted(offsets):
        first.setdefault(partition.partition, partition)
    writers: dict[TopicPartition, list[changelog.ChangelogWrite]] = {}
    for write in writes:
        writers.setdefault(first[write.log.partition], []).append(write)
    return writers
