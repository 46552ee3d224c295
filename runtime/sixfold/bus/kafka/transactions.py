"""Commits outputs, table rows and offsets in Kafka transactions that fence (block) a partition's former owner.

The requests are from before KIP-447, so a broker fences a transaction only by its producer, not by a group's generation.
Therefore, each input partition has its own transactional producer. A new owner opens the same transactional id. This
aborts open transactions of the previous owner and rejects its later writes.

A transaction for several partitions opens the producers of all of them, but uses only that of the first partition. So
it is fenced only when the first partition gets a new owner, which may be slightly later than for another partition. For
this reason, only commits that must be atomic include several partitions.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from aiokafka import errors as kafka
from aiokafka.structs import OffsetAndMetadata

from sixfold.bus import offset_metadata, validation
from sixfold.bus.base import (
    BusError,
    BusUnavailableError,
    EncodedRecord,
    FencedError,
    NewRecord,
    Output,
    PositionError,
    Start,
    State,
    TopicPartition,
)
from sixfold.bus.kafka import changelog, leader_epochs, positions, start_positions
from sixfold.bus.kafka.admin import CommittedOffset, TopicAdmin, to_kafka_partition
from sixfold.bus.kafka.client import aiokafka_internals, client_lifecycle, pacing, topic_versions
from sixfold.bus.kafka.client.connector import Connector
from sixfold.bus.kafka.client.sender import Append, OwnershipCheck, Sender
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.client.transaction_timeout import TransactionTimeout
from sixfold.bus.kafka.commit_outputs import Outbox
from sixfold.bus.kafka.context import ClientContext
from sixfold.bus.kafka.state import tables
from sixfold.machine import clock as clocks

ATOMIC_MARKER = "atomic"
"""Metadata of offsets committed in a transaction. The next owner must then fence the previous one before it reads."""


_PROBE = b"\xffsixfold-probe"
"""Key of a tombstone that deletes no row. It is always aborted, but a mirror may copy aborted records."""
_FRAME_BYTES = 100

MARKER_WAIT_S = 5.0
"""A marker usually takes milliseconds. In a truncated changelog, it never comes."""
MARKER_POLL_S = 0.002
OMITTED_OFFSETS_S_MAX = 1.0
"""An offset's metadata names the last commit of rows, which reveals their loss. It lags by at most this time."""
TOPIC_DELETED_CHECK_S = 1.0
"""If committing offsets takes longer, their topic may have been deleted. The request would be retried forever, but there is
nothing to commit."""


class ChangelogTruncatedError(FencedError):
    """A changelog is shorter than its writer's copy, so the transaction was aborted."""


class InputDeletedError(FencedError):
    """The topic of an input offset was deleted, so the transaction was aborted."""


def is_atomic(metadata: str) -> bool:
    """Whether the offset with this metadata was committed in a transaction."""
    return metadata.partition(" ")[0] == ATOMIC_MARKER


def remove_atomic_marker(metadata: str) -> str:
    """Returns the metadata of a committed offset without the prefix that marks a transaction."""
    return metadata.partition(" ")[2] if is_atomic(metadata) else metadata


def format_transactional_id(group: str, partition: TopicPartition) -> str:
    """The transactional id for an input partition of a group."""
    return f"sixfold:{group}:{partition.topic}:{partition.partition}"


class _Producer(NamedTuple):
    sender: Sender
    requested_s: float
    timeout_s: float
    """The timeout of its transactions: `requested_s`, or less if the brokers do not allow that."""


class Transactions:
    """Runs the Kafka transactions of one group member, with one transactional producer for each input partition."""

    def __init__(self, group: str, connector: Connector, settings: KafkaSettings) -> None:
        self._group = group
        self._connector = connector
        self._bootstrap = connector.bootstrap
        self._settings = settings
        self._producers: dict[TopicPartition, _Producer] = {}
        self._timeout = TransactionTimeout(settings)
        self._next_bytes: dict[TopicPartition, int] = {}
        """By partition: the size of the transaction for which its producer is opened."""
        self._locks: dict[int, asyncio.Lock] = {}

    def is_open(self, partition: TopicPartition) -> bool:
        """Whether transactions are set up for `partition`. If so, its previous owner can no longer commit."""
        return partition in self._producers

    async def open(self, partitions: Sequence[TopicPartition]) -> None:
        """Fences the previous owners of these partitions and aborts their open transactions."""
        await _gather_all([self._open(partition) for partition in partitions if partition not in self._producers])

    async def _open(self, partition: TopicPartition) -> None:
        requested_s = self._timeout.select_s(self._next_bytes.pop(partition, 0), _now_s())
        for timeout_s in self._timeout.list_candidates_s(requested_s):
            settings = dataclasses.replace(self._settings, transaction_timeout_s=timeout_s)
            sender = Sender(settings, format_transactional_id(self._group, partition))
            try:
                with client_lifecycle.translate_errors(self._bootstrap, f"opening the transactions of {partition}"):
                    await sender.start(self._connector, self._settings.request_timeout_s)
            except BusError as error:
                is_too_long = isinstance(error.__cause__, kafka.InvalidTransactionTimeout)
                if not is_too_long or timeout_s <= self._settings.transaction_timeout_s:
                    raise
            else:
                self._producers[partition] = _Producer(sender, requested_s, timeout_s)
                return

    async def fit_timeout(self, partition: TopicPartition, size_bytes: int) -> None:
        """Closes the partition's producer if its timeout does not suit a transaction of `size_bytes` now.

        A producer gets its timeout when it is opened. So call this first, and `open` afterwards.
        """
        self._next_bytes[partition] = size_bytes
        producer = self._producers.get(partition)
        if producer is not None and producer.requested_s != self._timeout.select_s(size_bytes, _now_s()):
            async with self._locks.setdefault(partition.partition, asyncio.Lock()):
                if self._producers.get(partition) is producer:
                    await self._producers.pop(partition).sender.close()

    async def close(self) -> None:
        """Aborts running transactions and closes the producers."""
        producers, self._producers = list(self._producers.values()), {}
        self._next_bytes.clear()
        await asyncio.gather(*(producer.sender.close() for producer in producers))

    async def run(
        self,
        partitions: Sequence[TopicPartition],
        outputs: Sequence[Append],
        writes: Sequence[changelog.ChangelogWrite],
        offsets: Mapping[TopicPartition, int],
        metadata: Mapping[TopicPartition, str],
        context: ClientContext,
        before_commit: Callable[[], Awaitable[None]] | None = None,
    ) -> list[int]:
        """Writes `outputs`, table rows (`writes`) and input `offsets` in one Kafka transaction.

        Each entry of `writes` is for one changelog partition. Returns the offset of each entry's last row.
        `before_commit` is awaited when the records and rows are written.

        Raises FencedError if another member has taken over the partition, or if an input topic was deleted. Raises
        BusUnavailableError after a timeout. In that case, open the partition again (method `open`) to learn whether the
        transaction was committed.
        """
        rows = [context.publisher.to_row_append(write) for write in writes]
        for append in rows[1:]:  # a backup recognizes the rows of one transaction by their timestamp
            append.now_ms = rows[0].now_ms
        async with self._begin(partitions, _count_bytes(outputs, writes)) as sender:
            await sender.append([*rows, *outputs])
            last_offsets = [append.offsets[-1] for append in rows]
            _check_appended(writes, last_offsets)
            if before_commit is not None:
                await before_commit()
            async with pacing.timeout(sender.network, self._settings.publish_timeout_s):
                if offsets:
                    await self._add_offsets(sender, offsets, metadata, context.admin)
                await sender.transactions.end(commits=True)
            return last_offsets

    async def _add_offsets(
        self,
        sender: Sender,
        offsets: Mapping[TopicPartition, int],
        metadata: Mapping[TopicPartition, str],
        topic_admin: TopicAdmin,
    ) -> None:
        """Adds offsets to the open transaction of `sender`. Raises InputDeletedError."""
        entries = {
            partition: OffsetAndMetadata(offset, f"{ATOMIC_MARKER} {metadata.get(partition, '')}".rstrip())
            for partition, offset in offsets.items()
        }
        request = sender.transactions.add_offsets(self._group, entries)
        if deleted := await _commit_unless_deleted(request, offsets, topic_admin):
            raise InputDeletedError(f"the topic {min(deleted)!r} was deleted; nothing was committed")

    async def probe(self, partition: TopicPartition, logs: Sequence[TopicPartition], now_ms: int) -> list[int]:
        """Returns, for each changelog partition in `logs`, an offset that is above all its committed rows.

        Writes a record to each of these partitions and aborts the transaction, so no reader sees the records. Only the
        current leader of a partition can store a record, so the offset is never outdated. Raises FencedError and
        BusUnavailableError.
        """
        probes = [Append(log, [NewRecord(log.topic, None, _PROBE)], self._settings.batch_bytes, now_ms) for log in logs]
        async with self._begin([partition], 0) as sender:
            await sender.append(probes)
            async with pacing.timeout(sender.network, self._settings.publish_timeout_s):
                await sender.transactions.end(commits=False)
            return [probe.offsets[-1] for probe in probes]

    @contextlib.asynccontextmanager
    async def _begin(self, partitions: Sequence[TopicPartition], size_bytes: int) -> AsyncIterator[Sender]:
        """Locks `partitions`, and begins a transaction of `size_bytes` with the producer of the lowest of them."""
        first = min(partitions)
        async with contextlib.AsyncExitStack() as stack:
            # Sort by number: inputs with the same number share their tables' partitions, in which the marker follows
            # the rows.
            for index in sorted({partition.partition for partition in partitions}):
                await stack.enter_async_context(self._locks.setdefault(index, asyncio.Lock()))
            producer = await self._wait_for_quota(first)
            started_s = _now_s()
            try:
                yield producer.sender
            except BaseException as error:  # the next commit opens it again, which also reveals the result of this one
                elapsed_s = _now_s() - started_s
                was_released = self._producers.get(first) is not producer
                if not was_released:
                    del self._producers[first]
                    await producer.sender.close()
                if not isinstance(error, kafka.KafkaError | OSError):
                    raise
                if was_released:
                    raise client_lifecycle.fenced_error(first, "released during its transaction") from error
                self._timeout.observe(0, elapsed_s, _now_s())
                raise self._transaction_error(first, producer, error, elapsed_s) from error
            delay_s = pacing.compute_delay_s(producer.sender.network)
            self._timeout.observe(size_bytes, _now_s() - started_s + delay_s, _now_s())

    async def _wait_for_quota(self, partition: TopicPartition) -> _Producer:
        """Returns the partition's producer once it is not throttled. An open transaction would block its readers."""
        while (producer := self._producers.get(partition)) is not None:
            if not (delay_s := pacing.compute_delay_s(producer.sender.network)):
                return producer
            await asyncio.sleep(min(delay_s, pacing.CHECK_INTERVAL_S))
        raise client_lifecycle.fenced_error(partition, "released while it waited")

    def _transaction_error(
        self, partition: TopicPartition, producer: _Producer, cause: BaseException, elapsed_s: float
    ) -> BusError:
        if isinstance(cause, kafka.InvalidProducerIdMapping):
            return BusUnavailableError(
                f"Kafka no longer knows the producer of {format_transactional_id(self._group, partition)} "
                "(INVALID_PRODUCER_ID_MAPPING), because it was unused for `transactional.id.expiration.ms`; the next "
                "attempt registers it again"
            )
        error = client_lifecycle.to_bus_error(self._bootstrap, f"committing {partition} in a transaction", cause)
        if elapsed_s >= producer.timeout_s and isinstance(error, FencedError):
            return self._timeout.extend(partition, producer.requested_s, producer.timeout_s)
        return error


def _count_bytes(outputs: Sequence[Append], writes: Sequence[changelog.ChangelogWrite]) -> int:
    """Returns the size of the values of outputs and rows, and an estimate for the rest of each record."""
    values = [
        record.data if isinstance(record, EncodedRecord) else record.value
        for append in outputs
        for record in append.records
    ]
    for write in writes:
        values += write.rows.values()
    return sum(map(len, filter(None, values))) + _FRAME_BYTES * len(values)


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def _check_appended(writes: Sequence[changelog.ChangelogWrite], last_offsets: Sequence[int]) -> None:
    """Raises ChangelogTruncatedError unless all rows follow the earlier ones. A commit would hide the loss for good."""
    for write, last_offset in zip(writes, last_offsets, strict=True):
        if last_offset + 1 - len(write.rows) < write.first_offset_min:
            raise ChangelogTruncatedError(f"{write.log.topic}:{write.log.partition} has lost its last records")


async def _commit_unless_deleted(
    request: Coroutine[Any, Any, None], partitions: Collection[TopicPartition], topic_admin: TopicAdmin
) -> set[str]:
    """Runs `request`, which commits offsets of `partitions`. Returns the deleted topics for which it was cancelled."""
    names = {partition.topic for partition in partitions}
    task = asyncio.create_task(request)
    try:
        while True:
            await asyncio.wait({task}, timeout=TOPIC_DELETED_CHECK_S)
            if task.done():
                task.result()
                return set()
            deleted = names.difference(await topic_admin.fetch_versions(names))
            if deleted:
                return deleted
    finally:
        task.cancel()
        task.add_done_callback(lambda _: task.cancelled() or task.exception())


async def _gather_all[T](coroutines: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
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
# This costs one transaction per commit for each input partition with rows, all run concurrently. Outputs are written
# before and not delayed.


class _UnfinishedCommit(NamedTuple):
    """A commit whose offsets are not stored yet. Its retry skips the rows that are."""

    arguments: tuple[State, Mapping[TopicPartition, int], Mapping[TopicPartition, str]]
    stored_numbers: set[int]
    """Numbers of the partitions whose rows are stored."""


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
        self._transactions = Transactions(group, context.admin.connector, context.settings)
        self._committed: dict[TopicPartition, int] = {}
        self._positions: dict[TopicPartition, positions.StoredPosition] = {}
        """For each partition, where this consumer started or what it has committed since."""
        self.epochs = leader_epochs.EpochTracker(context.admin, context.clock)
        self._outdated: set[TopicPartition] = set()
        self._unchecked: set[TopicPartition] = set()
        """Partitions whose producer may be open, although `_fence` has not compared their state with Kafka's yet."""
        self._generation = 0
        """Increases whenever partitions are taken over or released."""
        self._last_writers: dict[TopicPartition, TopicPartition] = {}
        """By changelog partition: the input partition whose producer has last committed rows to it."""
        self._omitted_s: dict[TopicPartition, float] = {}
        """By partition: since when commits have left its offset out, because only rows have changed."""
        self._outbox = Outbox(context.publisher)
        self._unfinished: _UnfinishedCommit | None = None
        self.sending_count = 0
        """Number of commits that are sending records. They fail by themselves if they make no progress."""
        self.tables = tables.Tables(context, group)

    def begin_takeover(self) -> None:
        """Forgets the previous assignment. Call it before the first `take_over` of a new one."""
        self._generation += 1
        self._outdated.clear()
        self._unchecked.clear()
        self._positions.clear()
        self._committed.clear()
        self._omitted_s.clear()
        self.tables.forget()

    async def select_next(
        self, client: Any, partitions: Sequence[TopicPartition], start: Start
    ) -> Sequence[TopicPartition]:
        """Returns those of `partitions` to take over next, so that they do not wait for the tables of the others."""
        numbers = await self.tables.select_next({partition.partition for partition in partitions})
        selected = [partition for partition in partitions if partition.partition in numbers]
        if len(selected) == len(partitions) or start.at == "earliest":
            return selected
        committed, _ = await self._read_committed(client, partitions)
        return selected if len(committed) == len(partitions) else partitions  # "latest" must not be delayed

    async def take_over(
        self,
        client: Any,
        partitions: Sequence[TopicPartition],
        *,
        versions: Mapping[str, topic_versions.TopicVersion],
        fence: bool,
    ) -> dict[TopicPartition, int]:
        """Restores the tables of newly assigned partitions, and returns the offsets at which to start reading.

        `epochs.logs` must have the partitions' logs in the metadata `versions`. The result omits partitions without an
        earlier commit. With `fence`, the previous owners are fenced first, and offsets that were not valid are
        committed again. If the group has no tables, only the owners that committed in transactions are fenced. Raises
        PositionError; see `start_positions.py`.
        """
        try:
            evidence = await self._restore(client, partitions, fence=fence)
        except PositionError:  # the previous owner may have just created a table, or its last markers are not written
            evidence = await self._restore(client, partitions, fence=fence, awaits_transactions=fence)
        stored_logs = {entry.partition: latest.log for entry in evidence if (latest := entry.latest)}
        changes = await leader_epochs.find_changes(self._context.admin, stored_logs, versions)
        corrected = {}
        for entry in evidence:
            start = start_positions.select_start(self._group, entry, changes.get(entry.partition))
            if start is None:
                continue
            self._positions[entry.partition] = start
            self.epochs.logs[entry.partition] = start.log
            if entry.own is None or (entry.own.offset, entry.own.text) != (start.offset, start.text):
                corrected[entry.partition] = start
        if fence and corrected:
            texts = {partition: start.text for partition, start in corrected.items()}
            await self.commit(client, [], {}, {p: start.offset for p, start in corrected.items()}, texts, atomic=False)
        return {partition: start.offset for partition, start in self._positions.items() if partition in partitions}

    async def _restore(
        self, client: Any, partitions: Sequence[TopicPartition], *, fence: bool, awaits_transactions: bool = False
    ) -> list[start_positions.Evidence]:
        """Restores the tables, and checks that they belong to the committed offsets. Raises PositionError."""
        committed, atomic = await self._read_committed(client, partitions)
        logs = await self.tables.list_changelogs({partition.partition for partition in partitions})
        to_fence = list(partitions) if logs else atomic
        if fence and to_fence:
            await self._transactions.open(to_fence)
            committed, _ = await self._read_committed(client, partitions)
        ranges = await self._context.reader.fetch_written_ranges(logs) if awaits_transactions and logs else {}
        written = {log: offsets.end - 1 for log, offsets in ranges.items()} | await self._probe(partitions, logs)
        await self.tables.restore(logs, written)
        self._committed |= {partition: entry.offset for partition, entry in committed.items()}
        evidence = []
        for partition in partitions:
            progress = self.tables.get_progress(partition.partition)
            applied = self.tables.get_newest_progress(partition.partition).inputs.get(partition.topic, "")
            entry = start_positions.Evidence(
                partition, self.epochs.logs[partition], committed.get(partition), positions.decode(applied)
            )
            declared = self.tables.restorer.table_names
            start_positions.check_cluster(self._group, entry, progress.values(), declared)
            if fence:
                known_progress = self.tables.get_known_progress(partition.partition)
                start_positions.check_complete(
                    self._group, entry, progress, declared, self._context.data_dir, known_progress
                )
            evidence.append(entry)
        return evidence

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

    def get_metadata(self, partition: TopicPartition) -> str:
        """The text that is stored with the partition's committed offset; empty if there is none."""
        stored = self._positions.get(partition)
        return "" if stored is None else stored.text

    def get_known_end(self, partition: TopicPartition) -> int:
        """Returns the offset after the last record that the committed offset or its metadata says anything about."""
        stored = self._positions.get(partition)
        return 0 if stored is None else offset_metadata.find_end(stored.offset, stored.text)

    async def release(self) -> None:
        """Aborts running transactions, because the partitions are revoked."""
        self._generation += 1
        self._outbox.clear()
        self._unfinished = None
        await self._transactions.close()

    async def _read_committed(
        self, client: Any, partitions: Collection[TopicPartition]
    ) -> tuple[dict[TopicPartition, CommittedOffset], list[TopicPartition]]:
        """Returns the committed offsets of `partitions`, and the partitions whose last commit was a transaction."""
        async with pacing.timeout(client, self._context.settings.request_timeout_s):
            fetched = await aiokafka_internals.fetch_committed_offsets(
                client, [to_kafka_partition(partition) for partition in partitions]
            )
        entries = {TopicPartition(p.topic, p.partition): entry for p, entry in fetched.items() if entry.offset >= 0}
        atomic = [p for p, entry in entries.items() if is_atomic(entry.metadata)]
        return {
            p: CommittedOffset(entry.offset, remove_atomic_marker(entry.metadata)) for p, entry in entries.items()
        }, atomic

    async def commit(
        self,
        client: Any,
        records: Sequence[Output],
        state: State,
        offsets: Mapping[TopicPartition, int],
        metadata: Mapping[TopicPartition, str],
        *,
        atomic: bool,
        sources: Collection[TopicPartition] = (),
        state_first: bool = False,
    ) -> None:
        """Implements `Consumer.commit`: publishes `records`, stores `state`, and commits `offsets`.

        `metadata` has a text for each partition, which is committed with its offset. Raises FencedError if the
        partitions were reassigned meanwhile, even to the same member.
        """
        validation.check_commit(state, offsets, metadata)
        check_owned = functools.partial(self._check_current, {*offsets, *sources}, self._generation)
        check_owned()
        unfinished = self._unfinished
        if unfinished is None or atomic or unfinished.arguments != (state, offsets, metadata):
            unfinished = self._unfinished = _UnfinishedCommit((state, offsets, metadata), set())
        state = {
            (table, number): rows for (table, number), rows in state.items() if number not in unfinished.stored_numbers
        }
        stored, writes = self._plan_commit(state, offsets, metadata)
        metadata = {partition: position.encode() for partition, position in stored.items()}
        if writes:
            await self.tables.prepare(writes, offsets)
        has_news = bool(records) or not all(map(self._is_unchanged, stored, stored.values()))
        omits_offsets = atomic and bool(writes) and not has_news and all(map(self._may_omit, offsets))
        is_note = not (writes or has_news) and self._omitted_s.keys() >= offsets.keys()
        if atomic and offsets and not is_note:
            await self._commit_atomically(client, records, writes, offsets, metadata, check_owned, omits_offsets)
        else:
            await self._commit_in_steps(
                client,
                records,
                writes,
                offsets,
                metadata,
                check_owned,
                unfinished.stored_numbers,
                state_first=state_first,
            )
        self._unfinished = None
        self._committed.update(offsets)
        self._positions.update(stored)
        for partition in () if omits_offsets else offsets:
            self._omitted_s.pop(partition, None)

    def _is_unchanged(self, partition: TopicPartition, position: positions.StoredPosition) -> bool:
        old = self._positions.get(partition)
        return old is not None and (old.log, old.offset, old.text) == (position.log, position.offset, position.text)

    def _may_omit(self, partition: TopicPartition) -> bool:
        return _now_s() - self._omitted_s.setdefault(partition, _now_s()) < OMITTED_OFFSETS_S_MAX

    def _plan_commit(
        self, state: State, offsets: Mapping[TopicPartition, int], metadata: Mapping[TopicPartition, str]
    ) -> tuple[dict[TopicPartition, positions.StoredPosition], list[changelog.ChangelogWrite]]:
        """Returns the positions to commit, and the rows of `state` with the progress that they reflect."""
        changed: dict[int, list[str]] = {}
        for (table, number), rows in state.items():
            if rows:
                changed.setdefault(number, []).append(table)
        now_ms = clocks.now_ms(self._context.clock)
        progress = {p.partition: self.tables.get_newest_progress(p.partition) for p in offsets}
        for number, names in changed.items():
            before = progress[number]
            sequence = changelog.next_sequence(before.sequence, now_ms)
            progress[number] = changelog.Progress(
                sequence, before.tables | dict.fromkeys(names, sequence), dict(before.inputs)
            )
        stored = {
            p: progress[p.partition].to_position(self.epochs.logs[p], offset, metadata.get(p, ""))
            for p, offset in offsets.items()
        }
        for partition, position in (self._positions | stored).items() if changed else ():
            if partition.partition in changed:
                progress[partition.partition].inputs[partition.topic] = position.encode()
        writes = []
        for number, names in changed.items():
            writes += [
                changelog.build_write(self._group, table, number, state[table, number], progress[number])
                for table in names
            ]
        return stored, writes

    async def _commit_atomically(
        self,
        client: Any,
        records: Sequence[Output],
        writes: Sequence[changelog.ChangelogWrite],
        offsets: Mapping[TopicPartition, int],
        metadata: Mapping[TopicPartition, str],
        check_owned: OwnershipCheck,
        omits_offsets: bool,
    ) -> None:
        publisher = self._context.publisher
        # otherwise the publish would wait for a deleted topic
        await self._context.admin.confirm({record.topic for record in records})
        outputs, _ = await publisher.assign_partitions(records, check_owned)
        await self._transactions.fit_timeout(min(offsets), _count_bytes(outputs, writes))
        await self._fence(client, offsets, writes)
        check_owned()
        with self._count_sending():
            committing = ({} if omits_offsets else offsets, metadata)
            await self._store(sorted(offsets), outputs, writes, offsets, committing=committing)

    async def _commit_in_steps(
        self,
        client: Any,
        records: Sequence[Output],
        writes: Sequence[changelog.ChangelogWrite],
        offsets: Mapping[TopicPartition, int],
        metadata: Mapping[TopicPartition, str],
        check_owned: OwnershipCheck,
        stored_numbers: set[int],
        *,
        state_first: bool,
    ) -> None:
        """Stores outputs, then rows, then offsets. Adds the partition numbers of stored rows to `stored_numbers`.

        With `state_first`, the outputs are published while the transactions with the rows are open. A read of a table
        waits for these. The rows are still committed after the outputs, so a crash loses no output.
        """
        writers = _group_by_writer(writes, offsets)
        for writer, rows in writers.items():
            await self._transactions.fit_timeout(writer, _count_bytes([], rows))
        await self._fence(client, writers.keys(), writes)
        with self._count_sending():
            async with contextlib.AsyncExitStack() as stack:

                async def publish() -> None:
                    await stack.enter_async_context(self._outbox.publish(records, check_owned))
                    check_owned()

                if state_first and writers:
                    check_owned()
                    await self._store_concurrently(writers, offsets, stored_numbers, before_commits=publish)
                else:
                    await publish()
                    await self._store_concurrently(writers, offsets, stored_numbers)
                check_owned()
                await self._commit(client, offsets, metadata)

    @contextlib.contextmanager
    def _count_sending(self) -> Iterator[None]:
        self.sending_count += 1
        try:
            yield
        finally:
            self.sending_count -= 1

    def _check_current(self, partitions: Collection[TopicPartition], generation: int | None = None) -> None:
        """Raises FencedError if this member may no longer commit for `partitions`.

        That is the case if the partitions were revoked, another member changed their state, or they were assigned
        again. To detect the last case, pass the `generation` that the caller saw earlier.
        """
        self._check_owned(partitions)
        if partitions and generation not in (None, self._generation):
            raise client_lifecycle.fenced_error(
                ", ".join(map(str, sorted(partitions))), "reassigned since the records were handled"
            )
        outdated = self._outdated.intersection(partitions)
        if outdated:
            raise client_lifecycle.fenced_error(
                ", ".join(map(str, sorted(outdated))), "another member changed its state"
            )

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
        with client_lifecycle.translate_errors(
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
            before = {log: self.tables.get_progress(log.partition).get(table) for log, table in logs.items()}
            rows = await self.tables.restore(logs, await self._probe(partitions, logs))
        self._check_owned(partitions)
        has_lost_rows = any(
            progress not in (None, self.tables.get_progress(log.partition).get(logs[log]))
            for log, progress in before.items()
        )
        current = {partition: entry.offset for partition, entry in committed.items()}
        has_other_batch = any(  # it changes while the offset stays
            offset_metadata.decode_batch(entry.metadata) != offset_metadata.decode_batch(self._positions[p].text)
            for p, entry in committed.items()
            if p in self._positions
        )
        if rows or has_lost_rows or has_other_batch or any(current.get(p) != self._committed.get(p) for p in unfenced):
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
        stored_numbers: set[int],
        before_commits: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Stores table rows in concurrent Kafka transactions, one for each input partition in `writers`.

        The transactions are separate because a rebalance may give each partition to a different member.
        `before_commits` is awaited once, when all have written their rows. Until it returns, an error aborts them all.
        """
        if not writers:
            return
        barrier = asyncio.Barrier(len(writers))

        async def before_commit() -> None:
            if before_commits is not None:
                if await barrier.wait() == 0:
                    await before_commits()
                await barrier.wait()

        async def store(writer: TopicPartition) -> None:
            try:
                await self._store([writer], [], writers[writer], offsets, before_commit=before_commit)
            except asyncio.BrokenBarrierError:
                return  # the transaction that has failed raises its error
            except BaseException:
                await barrier.abort()
                raise
            stored_numbers.add(writer.partition)

        await _gather_all([store(writer) for writer in writers])

    async def _store(
        self,
        partitions: Sequence[TopicPartition],
        outputs: Sequence[Append],
        writes: Sequence[changelog.ChangelogWrite],
        offsets: Mapping[TopicPartition, int],
        *,
        committing: tuple[Mapping[TopicPartition, int], Mapping[TopicPartition, str]] = ({}, {}),
        before_commit: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Writes output records and table rows in one Kafka transaction, then updates the local replicas.

        `committing` has the input offsets to commit in that transaction, and their metadata.
        """
        writes = [self.tables.locate(write) for write in writes]
        writer = min(partitions)
        await self._wait_for_markers([write for write in writes if self._last_writers.get(write.log, writer) != writer])
        try:
            last_offsets = await self._transactions.run(
                partitions, outputs, writes, *committing, self._context, before_commit
            )
        except InputDeletedError:
            self._rejoin()
            raise
        except ChangelogTruncatedError:
            self._mark_outdated(offsets)
            raise
        self._last_writers.update({write.log: writer for write in writes})
        try:
            self.tables.apply_committed(writes, last_offsets)
        except BusUnavailableError:
            self._mark_outdated(offsets)
            raise

    async def _wait_for_markers(self, writes: Sequence[changelog.ChangelogWrite]) -> None:
        """Waits until the last transaction in the changelogs of `writes` has its marker, for at most `MARKER_WAIT_S`.

        The broker writes it after its response to the commit, and only the same producer waits for it. Rows of another
        producer could take its offset, which looks like a truncation to `_check_appended`.
        """
        ends = {write.log: write.first_offset_min for write in writes}
        deadline_s = _now_s() + MARKER_WAIT_S
        with contextlib.suppress(BusError):  # the transaction reports it
            while ends and _now_s() < deadline_s:
                ranges = await self._context.reader.fetch_written_ranges(list(ends))
                if ends := {log: end for log, end in ends.items() if ranges[log].end < end}:
                    await asyncio.sleep(MARKER_POLL_S)

    async def _commit(
        self, client: Any, offsets: Mapping[TopicPartition, int], metadata: Mapping[TopicPartition, str]
    ) -> None:
        if not offsets:
            return
        committing = {to_kafka_partition(p): OffsetAndMetadata(offset, metadata[p]) for p, offset in offsets.items()}
        with client_lifecycle.translate_errors(self._context.bootstrap, f"committing ({self._group})"):
            async with pacing.timeout(client, self._context.settings.publish_timeout_s):
                while committing:
                    committing = await self._commit_or_drop_deleted(client, committing)

    async def _commit_or_drop_deleted(self, client: Any, committing: dict[Any, Any]) -> dict[Any, Any]:
        """Commits offsets. If a topic was deleted, returns the offsets of the others, which are not committed yet."""
        deleted = await _commit_unless_deleted(client.commit(committing), committing, self._context.admin)
        if not deleted:
            return {}
        return {partition: offset for partition, offset in committing.items() if partition.topic not in deleted}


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
