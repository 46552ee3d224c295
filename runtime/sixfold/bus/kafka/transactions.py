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
from sixfold.bus.kafka import admin, connection, offsets, producer, raw_protocol, rebalance
from sixfold.bus.kafka.admin import TopicAdmin, kafka_partition
from sixfold.bus.kafka.producer import STOP_S, append, append_rows, new, stop
from sixfold.bus.kafka.settings import KafkaSettings
from sixfold.bus.kafka.state import changelog, tables

T = TypeVar("T")
_Placed = Sequence[tuple[NewRecord, int]]

ATOMIC_NOTE = "atomic"
"""Metadata of offsets committed in a transaction. The next owner must then fence the previous one before it reads."""


_PROBE = b"sixfold-probe"

DELETED_S = 1.0
"""If committing offsets takes longer, their topic may have been deleted. aiokafka would retry forever, but there is
nothing to commit."""


def is_atomic(metadata: str) -> bool:
    """Whether the offset with this metadata was committed in a transaction."""
    return metadata.partition(" ")[0] == ATOMIC_NOTE


def note_of(metadata: str) -> str:
    """Returns the text that a consumer committed with an offset, without the prefix that marks a transaction."""
    return metadata.partition(" ")[2] if is_atomic(metadata) else metadata.lstrip()


def plain(note: str) -> str:
    """Returns the offset metadata that stores the text `note` in a commit without a transaction.

    Transactional commits mark their metadata with a prefix. If `note` happens to begin with that prefix, a space is put
    before it.
    """
    return f" {note}" if is_atomic(note) else note


def transactional_id(group: str, partition: TopicPartition) -> str:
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
        await _together([self._open(partition) for partition in partitions if partition not in self._producers])

    async def _open(self, partition: TopicPartition) -> None:
        producer = new(
            await connection.reachable_brokers(self._bootstrap, self._settings.connect_timeout_s),
            self._settings,
            batch_bytes=self._settings.batch_bytes,
            transactional_id=transactional_id(self._group, partition),
        )
        try:
            with connection.translated(self._bootstrap, f"opening the transactions of {partition}"):
                await connection.start(producer, self._settings.request_timeout_s)
        except BaseException:
            await stop(producer)
            raise
        self._producers[partition] = producer

    async def close(self) -> None:
        """Aborts running transactions and closes the producers."""
        former, self._producers = list(self._producers.values()), {}
        await asyncio.gather(*(self._discard(producer) for producer in former))

    async def _discard(self, producer: Any) -> None:
        await connection.shielded(self._abort(producer))

    async def _abort(self, producer: Any) -> None:
        manager = producer._txn_manager
        if manager.is_in_transaction() and not manager.is_fatal_error():
            try:
                async with asyncio.timeout(STOP_S):
                    await producer.abort_transaction()
            except Exception:  # noqa: S110 - the broker aborts it when it times out, or when the next owner opens its id
                pass
        await stop(producer)

    async def run(
        self,
        partitions: Sequence[TopicPartition],
        records: Sequence[_Placed],
        shares: Sequence[changelog.Share],
        offsets: Mapping[TopicPartition, int],
        notes: Mapping[TopicPartition, str],
        now_ms: int,
    ) -> list[int]:
        """Writes output `records`, table rows (`shares`) and input `offsets` in one Kafka transaction.

        `records` comes from `Publisher.split`. Each entry of `shares` has the rows for one changelog partition.
        Returns the offset of each entry's last row.

        Raises FencedError if another member has taken over the partition. Raises BusUnavailableError after a timeout.
        In that case, open the partition again (method `open`) to learn whether the transaction was committed.
        """
        async with self._producer_of(partitions) as producer:
            return await self._transact(producer, records, shares, offsets, notes, now_ms)

    async def probe(self, partition: TopicPartition, logs: Sequence[TopicPartition], now_ms: int) -> list[int]:
        """Returns, for each changelog partition in `logs`, an offset that is above all its committed rows.

        Writes a record to each of these partitions and aborts the transaction, so no reader sees the records. Only the
        current leader of a partition can store a record, so the offset is never outdated. Raises FencedError and
        BusUnavailableError.
        """
        async with self._producer_of([partition]) as producer:
            await producer.begin_transaction()
            shares = [changelog.Share("", log, {_PROBE: b""}, (), _PROBE) for log in logs]
            lasts = await _together([append_rows(producer, share, now_ms) for share in shares])
            await producer.abort_transaction()
            return lasts

    @contextlib.asynccontextmanager
    async def _producer_of(self, partitions: Sequence[TopicPartition]) -> AsyncIterator[Any]:
        """Locks `partitions` for one transaction, and yields the Kafka producer that belongs to the lowest of them."""
        first = min(partitions)
        async with contextlib.AsyncExitStack() as held:
            # Sort by number: inputs with the same number share their tables' partitions, in which the marker follows
            # the rows.
            for number in sorted({partition.partition for partition in partitions}):
                await held.enter_async_context(self._locks.setdefault(number, asyncio.Lock()))
            producer = self._producers.get(first)
            if producer is None:
                raise connection.fenced(first, "released while it waited")
            try:
                with connection.translated(self._bootstrap, f"committing {first} in a transaction"):
                    async with asyncio.timeout(self._settings.publish_timeout_s):
                        yield producer
            except BaseException as error:  # the next commit opens it again, which also reveals the result of this one
                was_released = self._producers.get(first) is not producer
                if not was_released:
                    del self._producers[first]
                await self._discard(producer)
                if was_released and isinstance(error, AssertionError):  # aiokafka's way to say that it is aborted
                    raise connection.fenced(first, "released during its transaction") from error
                raise

    async def _transact(
        self,
        producer: Any,
        records: Sequence[_Placed],
        shares: Sequence[changelog.Share],
        offsets: Mapping[TopicPartition, int],
        notes: Mapping[TopicPartition, str],
        now_ms: int,
    ) -> list[int]:
        await producer.begin_transaction()
        lasts = await _together([append_rows(producer, share, now_ms) for share in shares])
        for group in records:
            await append(producer, group, now_ms)
        if offsets:
            committing = {
                admin.kafka_partition(partition): OffsetAndMetadata(
                    offset, f"{ATOMIC_NOTE} {notes.get(partition, '')}".rstrip()
                )
                for partition, offset in offsets.items()
            }
            await producer.send_offsets_to_transaction(committing, self._group)
        await producer.commit_transaction()
        return lasts


async def _together(appending: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
    """Runs all coroutines. If one fails, waits for the others before raising the error."""
    lasts: list[T] = []
    for last in await asyncio.gather(*appending, return_exceptions=True):
        if isinstance(last, BaseException):
            raise last
        lasts.append(last)
    return lasts


# The commit of a consumer, and the takeover of partitions from a previous owner.
#
# A row must never be written after its partition has moved to another member. The next restore would treat it as the
# newest one, and compaction would delete the correct row. Checks in the client cannot prevent this, because a process
# may be suspended after the last check. So rows are always written in a transaction of their input partition's
# producer. A new owner opens the same transactional id before it reads the tables; from then on, the brokers reject
# writes of earlier owners. The first row of a group is an exception, because nobody knew that there would be tables.
# Its producer is opened at that moment, which also fences all others. Afterwards, the code checks whether another
# member was faster.
#
# This costs one transaction per commit for each input partition with rows, all run concurrently: about 12 ms for single
# commits, 40 ms for consecutive ones, regardless of their size. Outputs are written before and not delayed.


class Shared(NamedTuple):
    """Objects that the bus shares with its consumers."""

    bus: Bus
    bootstrap: str
    clock: clocks.Clock
    settings: KafkaSettings
    admin: TopicAdmin
    publisher: producer.Publisher
    reader: offsets.OffsetReader
    data_dir: Path
    patience: connection.FetchTuner
    watcher: rebalance.TopicWatcher


class CommitCoordinator:
    """Executes the commits of one Kafka consumer in the consumer group `group`.

    The argument `client` of the methods is the consumer's aiokafka client.
    """

    def __init__(
        self,
        shared: Shared,
        group: str,
        *,
        check_owned: Callable[[Collection[TopicPartition]], None],
        rejoin: Callable[[], None],
    ) -> None:
        """Creates the coordinator with two callbacks of its consumer.

        `check_owned` raises FencedError for partitions that were revoked. `rejoin` requests a rebalance, after which
        the consumer takes over its partitions again.
        """
        self._shared = shared
        self._group = group
        self._check_owned = check_owned
        self._rejoin = rejoin
        self._transactions = Transactions(group, shared.bootstrap, shared.settings)
        self._committed: dict[TopicPartition, int] = {}
        self._topic_ids: Mapping[str, bytes] = {}
        self._notes: dict[TopicPartition, str] = {}
        self._outdated: set[TopicPartition] = set()
        self._unchecked: set[TopicPartition] = set()
        """Partitions whose producer may be open, although `_fence` has not compared their state with Kafka's yet."""
        self._takeovers = 0
        self.tables = tables.Tables(
            group, shared.bus, shared.admin, shared.reader, shared.clock, shared.settings, shared.data_dir
        )

    async def take_over(
        self,
        client: Any,
        partitions: Sequence[TopicPartition],
        *,
        topic_ids: Mapping[str, bytes],
        renewed: Collection[str],
        fence: bool,
    ) -> dict[TopicPartition, int]:
        """Restores the tables of newly assigned partitions, and returns the offsets at which to start reading.

        The result omits partitions without an earlier commit. Committed offsets are ignored for the topics in
        `renewed`, which were deleted and created again. With `fence`, the partitions' previous owners are fenced first.
        If the group has no tables, only the owners that committed in transactions are fenced.
        """
        self._takeovers += 1
        self.tables.forget()
        self._outdated.clear()
        self._unchecked.clear()
        self._notes.clear()
        committed, atomic = await self._read_committed(client, partitions)
        logs = await self.tables.changelogs({partition.partition for partition in partitions})
        late = list(partitions) if logs else atomic
        if fence and late:
            await self._transactions.open(late)
            committed, _ = await self._read_committed(client, partitions)
        await self.tables.restore(logs, await self._probe(partitions, logs))
        self._committed, self._topic_ids = committed, topic_ids
        known = {each: offset for each, offset in committed.items() if each.topic not in renewed}
        starts = {each: max(known.get(each, 0), self.tables.reflected(self._source(each))) for each in partitions}
        for each, start in starts.items():
            if start != known.get(each):
                self._notes.pop(each, None)  # the metadata is relative to the offset with which it was committed
        return {each: start for each, start in starts.items() if start or each in known}

    async def _probe(
        self, partitions: Collection[TopicPartition], logs: Collection[TopicPartition]
    ) -> dict[TopicPartition, int]:
        """Returns, for each replicated changelog partition in `logs`, an offset that a restore must read past.

        The end offset that a broker reports is not reliable: after a network failure, a former leader reports an old
        end for some seconds. A restore up to there would lose the rows that other group members have written meanwhile.
        """
        if not logs:
            return {}
        described = await self._shared.admin.describe(sorted({log.topic for log in logs}))
        replicated = {name for name, entry in described.items() if len(entry["partitions"][0]["replicas"]) > 1}
        writers = {
            each.partition: each for each in sorted(partitions, reverse=True) if self._transactions.is_open(each)
        }

        async def probe(writer: TopicPartition) -> dict[TopicPartition, int]:
            own = [log for log in logs if log.partition == writer.partition and log.topic in replicated]
            lasts = await self._transactions.probe(writer, own, clocks.now_ms(self._shared.clock)) if own else []
            return dict(zip(own, lasts, strict=True))

        found = await _together([probe(writer) for writer in writers.values()])
        return {log: offset for each in found for log, offset in each.items()}

    def _source(self, partition: TopicPartition) -> TopicPartition:
        return changelog.source(partition, self._topic_ids.get(partition.topic, raw_protocol.NO_ID))

    def note(self, partition: TopicPartition) -> str:
        """The text that is stored with the partition's committed offset; empty if there is none."""
        return self._notes.get(partition, "")

    async def release(self) -> None:
        """Aborts running transactions, because the partitions are revoked."""
        await self._transactions.close()

    async def _read_committed(
        self, client: Any, partitions: Collection[TopicPartition]
    ) -> tuple[dict[TopicPartition, int], list[TopicPartition]]:
        """Returns the committed offsets of `partitions`, and the partitions whose last commit was a transaction."""
        async with asyncio.timeout(self._shared.settings.request_timeout_s):
            found = await client._coordinator.fetch_committed_offsets(
                [kafka_partition(partition) for partition in partitions]
            )
        entries = {TopicPartition(p.topic, p.partition): entry for p, entry in found.items() if entry.offset >= 0}
        atomic = [p for p, entry in entries.items() if is_atomic(entry.metadata)]
        self._notes.update({p: note_of(entry.metadata) for p, entry in entries.items()})
        return {p: entry.offset for p, entry in entries.items()}, atomic

    async def settle(
        self,
        client: Any,
        records: Sequence[NewRecord],
        state: State,
        offsets: Mapping[TopicPartition, int],
        notes: Mapping[TopicPartition, str],
        *,
        atomic: bool,
    ) -> None:
        """Implements `Consumer.commit`: publishes `records`, stores `state`, and commits `offsets`.

        `notes` has a text for each partition, which is committed with its offset. Raises FencedError if the partitions
        were reassigned meanwhile, even to the same member.
        """
        validation.settle(state, offsets, notes)
        takeover = self._takeovers
        shares = changelog.shares(self._group, state, {self._source(each): offset for each, offset in offsets.items()})
        self._check_current(offsets)
        if shares:
            await self.tables.prepare(shares, offsets)
        if atomic and offsets:
            # otherwise the publish would wait for a deleted topic
            await self._shared.admin.confirm({record.topic for record in records})
            placed = self._shared.publisher.split(await self._shared.publisher.place(records))
            await self._fence(client, offsets, shares)
            self._check_current(offsets, takeover)
            await self._store(sorted(offsets), placed, shares, offsets, committing=(offsets, notes))
        else:
            writers = _writers(shares, offsets)
            await self._fence(client, writers.keys(), shares)
            await self._shared.publisher.publish(records)
            self._check_current(offsets, takeover)
            await self._store_side_by_side(writers, offsets)
            self._check_current(offsets, takeover)
            await self._commit(client, offsets, notes)
        self._committed.update(offsets)
        self._notes.update({partition: notes.get(partition, "") for partition in offsets})

    def _check_current(self, partitions: Collection[TopicPartition], takeover: int | None = None) -> None:
        """Raises FencedError if this member may no longer commit for `partitions`.

        That is the case if the partitions were revoked, another member changed their state, or they were assigned
        again. To detect the last case, pass the number of assignments that the caller saw earlier as `takeover`.
        """
        self._check_owned(partitions)
        if partitions and takeover not in (None, self._takeovers):
            raise connection.fenced(
                ", ".join(map(str, sorted(partitions))), "reassigned since the records were handled"
            )
        outdated = self._outdated.intersection(partitions)
        if outdated:
            raise connection.fenced(", ".join(map(str, sorted(outdated))), "another member changed its state")

    async def _fence(
        self, client: Any, partitions: Collection[TopicPartition], shares: Sequence[changelog.Share]
    ) -> None:
        """Opens the transactional producers of these partitions, which blocks further writes of previous owners.

        Raises FencedError if Kafka has rows or offsets that this member does not know. Then another member has written
        them, or a commit of this member succeeded although it seemed to fail.
        """
        fresh = [each for each in partitions if each in self._unchecked or not self._transactions.is_open(each)]
        if not fresh and self.tables.holds(shares):
            return
        self._unchecked.update(fresh)
        await self._transactions.open(fresh)
        with connection.translated(self._shared.bootstrap, f"checking for state of another member of {self._group!r}"):
            committed, _ = await self._read_committed(client, fresh) if fresh else ({}, [])
            logs = await self.tables.changelogs({each.partition for each in partitions})
            # Not partitions that are already restored: the end of our own last transaction may not be visible yet.
            anew = {each.partition for each in fresh}
            logs = {
                log: table for log, table in logs.items() if log.partition in anew or not self.tables.has(table, log)
            }
            rows = await self.tables.restore(logs, await self._probe(partitions, logs))
        self._check_owned(partitions)
        if rows or any(committed.get(partition) != self._committed.get(partition) for partition in fresh):
            self._give_up(partitions)
            self._check_current(partitions)
        self._unchecked.difference_update(fresh)

    def _give_up(self, partitions: Collection[TopicPartition]) -> None:
        self._outdated.update(partitions)
        self._rejoin()

    async def _store_side_by_side(
        self,
        writers: Mapping[TopicPartition, Sequence[changelog.Share]],
        offsets: Mapping[TopicPartition, int],
    ) -> None:
        """Stores table rows in concurrent Kafka transactions, one for each input partition in `writers`.

        The transactions are separate because a rebalance may give each partition to a different member.
        """
        stores = [self._store([writer], [], shares, offsets) for writer, shares in writers.items()]
        for failure in await asyncio.gather(*stores, return_exceptions=True):
            if isinstance(failure, BaseException):
                raise failure

    async def _store(
        self,
        partitions: Sequence[TopicPartition],
        placed: Sequence[_Placed],
        shares: Sequence[changelog.Share],
        offsets: Mapping[TopicPartition, int],
        *,
        committing: tuple[Mapping[TopicPartition, int], Mapping[TopicPartition, str]] = ({}, {}),
    ) -> None:
        """Writes output records and table rows in one Kafka transaction, then updates the local replicas.

        `committing` has the input offsets to commit in that transaction, and their metadata.
        """
        now_ms = clocks.now_ms(self._shared.clock)
        lasts = await self._transactions.run(partitions, placed, shares, *committing, now_ms)
        try:
            self.tables.stored(shares, lasts, {self._source(each): offset for each, offset in offsets.items()})
        except BusUnavailableError:
            self._give_up(offsets)
            raise

    async def _commit(
        self, client: Any, offsets: Mapping[TopicPartition, int], notes: Mapping[TopicPartition, str]
    ) -> None:
        if not offsets:
            return
        committing = {
            kafka_partition(p): OffsetAndMetadata(offset, plain(notes.get(p, ""))) for p, offset in offsets.items()
        }
        with connection.translated(self._shared.bootstrap, f"committing ({self._group})"):
            async with asyncio.timeout(self._shared.settings.publish_timeout_s):
                while committing:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(DELETED_S):
                            await client.commit(committing)
                        return
                    there = await self._shared.admin.versions({partition.topic for partition in committing})
                    committing = {each: offset for each, offset in committing.items() if each.topic in there}


def _writers(
    shares: Sequence[changelog.Share], offsets: Mapping[TopicPartition, int]
) -> dict[TopicPartition, list[changelog.Share]]:
    """Groups the table rows in `shares` by the input partition whose transactional producer must write them.

    The rows of changelog partition N go to an input partition with the number N. If `offsets` has several of these, the
    first in sorted order is used.
    """
    first: dict[int, TopicPartition] = {}
    for partition in sorted(offsets):
        first.setdefault(partition.partition, partition)
    writers: dict[TopicPartition, list[changelog.Share]] = {}
    for share in shares:
        writers.setdefault(first[share.log.partition], []).append(share)
    return writers
