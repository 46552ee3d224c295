"""The Kafka consumer: fetches records, commits results, and reads table rows."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Self

from aiokafka import AIOKafkaConsumer
from aiokafka import errors as kafka
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment, ConsumerProtocolMemberMetadata
from aiokafka.protocol.group import LeaveGroupRequest

from sixfold import errors
from sixfold.bus import validation
from sixfold.bus.base import (
    EARLIEST,
    BusError,
    BusUnavailableError,
    Listener,
    NewRecord,
    Offsets,
    Record,
    Start,
    State,
    StateNow,
    TopicPartition,
)
from sixfold.bus.kafka import admin, auth, connection, offsets, raw_protocol, rebalance, record_buffer, transactions
from sixfold.bus.kafka.record_buffer import Portion
from sixfold.bus.kafka.state import store
from sixfold.bus.kafka.state.restore import Standby

# Partition assignment: partition p of every topic goes to the same member, so that these partitions can share tables.


def spread(members: Mapping[str, Iterable[str]], partitions: Mapping[str, int]) -> dict[str, dict[str, list[int]]]:
    """Assigns the partitions of each topic to the members that subscribe to it. Does no I/O.

    `members` has the topics of each member. `partitions` has the number of partitions of each topic. A topic's n
    subscribers are sorted by name, and partition p goes to the subscriber at index p modulo n. If all members subscribe
    to the same topics, a member gets the same partition numbers of each topic.
    """
    shares: dict[str, dict[str, list[int]]] = {member: {} for member in members}
    subscriptions = {member: set(names) for member, names in members.items()}
    for topic, count in sorted(partitions.items()):
        readers = sorted(member for member, names in subscriptions.items() if topic in names)
        for partition in range(count if readers else 0):
            shares[readers[partition % len(readers)]].setdefault(topic, []).append(partition)
    return shares


class Assignor:
    """A partition assignor for aiokafka that gives partitions with the same number to the same group member.

    The constructor takes a callback, which is called at each assignment, before anything is fetched.
    """

    name = "sixfold-copartition"
    version = 0

    def __init__(self, taken: Callable[[], None]) -> None:
        self._taken = taken

    def metadata(self, topics: Iterable[str]) -> Any:
        """The data that this member sends to the group's leader."""
        return ConsumerProtocolMemberMetadata(self.version, sorted(topics), b"")

    def assign(self, cluster: Any, members: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the partitions of each group member. aiokafka calls this in the member that leads the group."""
        topics = {topic for member in members.values() for topic in member.subscription}
        counts = {topic: len(cluster.partitions_for_topic(topic) or ()) for topic in topics}
        shares = spread({member: data.subscription for member, data in members.items()}, counts)
        return {
            member: ConsumerProtocolMemberAssignment(self.version, sorted(share.items()), b"")
            for member, share in shares.items()
        }

    def on_assignment(self, assignment: Any) -> None:
        """Reports a new assignment of partitions by calling the callback that was passed to the constructor.

        aiokafka calls this right after an assignment, before any other task can fetch.
        """
        self._taken()


STOP_S = 10.0
"""Timeout for leaving a group and closing."""
INT32_MAX = 2**31 - 1
LOOK_MS = 1_000
"""Interval at which aiokafka checks a consumer's partitions without an event. Its default, five times per second, costs
2 % of a core for fifty idle functions."""


class KafkaConsumer:
    """The `Consumer` on Kafka: reads records, commits results and reads state tables.

    It either joins a consumer group that reads a list of topics, or reads a fixed list of partitions.
    """

    def __init__(
        self,
        shared: transactions.Shared,
        *,
        group: str | None,
        names: Sequence[str] = (),
        pinned: Sequence[TopicPartition] = (),
        start: Start = EARLIEST,
        listener: Listener | None = None,
        member: str | None = None,
        revoke_timeout_s: float = 30.0,
        standby: bool = False,
    ) -> None:
        self._shared = shared
        self._group = group
        self._names = list(names)
        self._pinned = list(pinned)
        self._start = start
        self._member = member
        self._revoke_timeout_s = revoke_timeout_s
        self._client: Any = None
        self._alive_s = 0.0
        self._versions: dict[str, raw_protocol.TopicVersion] = {}
        """Versions of the group's topics when this consumer last took over partitions."""
        self._starts: dict[TopicPartition, int] = {}
        """By partition: the offset at which this consumer started to read."""
        self._deleted: dict[TopicPartition, Offsets] = {}
        self._settling = transactions.CommitCoordinator(
            shared, group or "", check_owned=self._check_owned, rejoin=self._rejoin
        )
        self._standby = (
            Standby(group or "", self._settling.tables.restorer, shared.clock, shared.settings) if standby else None
        )
        self._members = rebalance.Membership(
            shared.clock,
            listener,
            prepare=self._prepare,
            release=self._release,
            revoke_timeout_s=revoke_timeout_s,
        )
        self._buffer = record_buffer.RecordBuffer(
            shared.clock,
            shared.bootstrap,
            is_ready=lambda: self.is_ready,
            fetch=self._fetch,
            seek=self.seek,
        )
        self._parts: dict[tuple[str, int], store.Part] = {}
        """Cached results of `_part`, by table and partition. Valid until the assignment changes."""
        self._parts_of = self._members.owned
        self._beyond = offsets.BeyondTheEnd()

    async def __aenter__(self) -> Self:
        for name in self._names or sorted({partition.topic for partition in self._pinned}):
            await self._shared.admin.find(name)
        for partition in self._pinned:
            await self._shared.admin.check(partition)
        settings = self._shared.settings
        self._client = self._new_client(
            await connection.reachable_brokers(self._shared.bootstrap, settings.connect_timeout_s)
        )
        self._members.watch(self._client)
        try:
            with self._translated("joining"):
                await connection.start(self._client, settings.request_timeout_s)
                record_buffer.install(self._client)
                self._shared.patience.add(self._client._fetcher)
                if self._names:
                    self._watch_heartbeats()
                    self._client.subscribe(self._names, listener=self._members)
                    self._shared.watcher.add(self._names, self._look)
                else:
                    self._client.assign([admin.kafka_partition(partition) for partition in self._pinned])
                    self._members.hold()
                    self._members.take(self._pinned)
                async with asyncio.timeout(self._revoke_timeout_s + self._shared.settings.session_timeout_s + STOP_S):
                    await self._members.changed.wait()
            self._raise_failure()
        except BaseException:
            await self._stop()
            raise
        return self

    def _new_client(self, begin: str) -> Any:
        settings = self._shared.settings
        return AIOKafkaConsumer(
            bootstrap_servers=begin,
            group_id=self._group,
            group_instance_id=self._member,
            enable_auto_commit=False,
            # `_prepare` sets the start offsets; `_reposition` handles offsets deleted by retention
            auto_offset_reset="none",
            isolation_level="read_committed",
            partition_assignment_strategy=(Assignor(self._members.hold),),
            session_timeout_ms=int(settings.session_timeout_s * 1000),
            heartbeat_interval_ms=1,  # `_watch_heartbeats` delays them to a moment that all consumers share
            rebalance_timeout_ms=int((self._revoke_timeout_s + settings.session_timeout_s) * 1000),
            # the worker's watchdog checks for progress; a slow handler must not remove the member
            max_poll_interval_ms=INT32_MAX,
            fetch_max_wait_ms=settings.fetch_wait_ms,
            consumer_timeout_ms=LOOK_MS,
            max_partition_fetch_bytes=settings.fetch_partition_bytes,
            request_timeout_ms=int(settings.request_timeout_s * 1000),
            retry_backoff_ms=settings.retry_backoff_ms,
            client_rack=settings.rack,
            **auth.options(settings),
        )

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stop()

    async def _stop(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            await connection.shielded(self._close(client))

    async def _close(self, client: Any) -> None:
        self._shared.patience.remove(client._fetcher)
        self._shared.watcher.remove(self._look)
        await self._members.leave()
        if self._standby is not None:
            await self._standby.stop()
        if not await connection.stop(self._leave(client), client._client, STOP_S):
            _give_up(client)
        self._members.owned = frozenset()
        await self._settling.release()
        self._settling.tables.close()

    async def _leave(self, client: Any) -> None:
        """Leaves the group and closes the client.

        aiokafka does not leave the group for a static member, so the group would keep its partitions reserved.
        """
        coordinator = client._coordinator
        try:
            if self._member is not None and self._names and coordinator is not None and coordinator.generation > 0:
                await coordinator._send_req(LeaveGroupRequest(self._group, coordinator.member_id))
        finally:
            await client.stop()

    def _watch_heartbeats(self) -> None:
        """Records when the last successful heartbeat was sent.

        If none succeeds for the session timeout, the group assigns the partitions to other members.
        """
        coordinator, clock, patience = self._client._coordinator, self._shared.clock, self._shared.patience
        beat = coordinator._do_heartbeat

        async def noted() -> bool:
            await asyncio.sleep(patience.until_beat_s(clock.monotonic()))
            sent_s = clock.monotonic()
            alive: bool = await beat()
            if alive:
                self._alive_s = sent_s
            return alive

        coordinator._do_heartbeat = noted

    def _translated(self, doing: str) -> contextlib.AbstractContextManager[None]:
        return connection.translated(self._shared.bootstrap, f"{doing} ({self._group or 'no group'})")

    def _raise_failure(self) -> None:
        failure, self._members.failure = self._members.failure, None
        if failure is not None:
            raise failure

    async def _prepare(self, partitions: Sequence[TopicPartition]) -> None:
        """Prepares newly assigned partitions for reading.

        Blocks further commits of their previous owners (fencing), restores their state tables, and sets the offsets at
        which reading starts.
        """
        self._alive_s = self._shared.clock.monotonic()
        self._buffer.clear(self._members.owned)
        if self._standby is not None:
            await self._standby.stop()
        starts: dict[TopicPartition, int] = {}
        topics = self._names or {partition.topic for partition in partitions}
        versions = {} if self._group is None else await self._shared.admin.versions(topics)
        renewed = {name for name, each in versions.items() if each.topic_id != self._versions.get(name, each).topic_id}
        with self._translated("taking over partitions"):
            if self._group is not None and partitions:
                topic_ids = {name: version.topic_id for name, version in versions.items()}
                starts = await self._settling.take_over(
                    self._client, partitions, topic_ids=topic_ids, renewed=renewed, fence=bool(self._names)
                )
            unknown = [partition for partition in partitions if partition not in starts]
            # Topics created after this consumer started are read from their beginning.
            whole = renewed.union(self._start.whole)
            new = [each for each in unknown if each.topic in whole or self._is_added(each)]
            async with asyncio.timeout(self._shared.settings.request_timeout_s):
                starts.update(await offsets.positions(self._client, set(unknown).difference(new), self._start))
                starts.update(await offsets.positions(self._client, new, EARLIEST))
            if new and self._group is not None:  # the next owner must know that the old offsets are void
                begun = {partition: starts[partition] for partition in new}
                await self._settling.settle(self._client, [], {}, begun, {}, atomic=False)
            for partition, offset in starts.items():
                self._client.seek(admin.kafka_partition(partition), offset)
        self._starts = starts
        self._versions.update(versions)
        if self._standby is not None:
            self._standby.follow({partition.partition for partition in partitions})

    def _is_added(self, partition: TopicPartition) -> bool:
        """Whether the partition was added to its topic after this consumer last took over partitions."""
        before = self._versions.get(partition.topic)
        return before is not None and partition.partition >= before.partitions

    def _look(self, now: Mapping[str, raw_protocol.TopicVersion]) -> None:
        """Requests a rebalance if topics have changed since this consumer last took over partitions.

        `now` has the current id and partition count of each topic.
        """
        if not self._members.ready.is_set():
            return
        network = self._client._client
        counts = {name: len(network.cluster.partitions_for_topic(name) or ()) for name in self._names}
        if any(name in now and now[name].partitions != count for name, count in counts.items()):
            network.force_metadata_update()  # the group's leader then makes all members join again
        if any(name in now and now[name].topic_id != before.topic_id for name, before in self._versions.items()):
            self._rejoin()

    def assignment(self) -> frozenset[TopicPartition]:
        return self._members.owned if self._members.ready.is_set() else frozenset()

    async def _release(self) -> None:
        """Discards the buffered records and aborts running transactions, because the partitions are revoked."""
        self._buffer.clear()
        await self._settling.release()

    async def fetch(self, *, records_max: int = 500, wait_s: float = 0.5) -> dict[TopicPartition, list[Record]]:
        self._open_client()
        if self.is_ready:
            self._raise_failure()
        return await self._buffer.fetch(records_max, wait_s)

    @property
    def bootstrap(self) -> str:
        """Addresses of the brokers."""
        return self._shared.bootstrap

    @property
    def owned(self) -> frozenset[TopicPartition]:
        """This consumer's partitions, including those that it is taking over or releasing.

        The result is the same object until the assignment changes, so callers can compare it with `is`.
        """
        return self._members.owned

    @property
    def is_ready(self) -> bool:
        """Whether this consumer may read its partitions: their setup is complete, and no rebalance is revoking them."""
        return self._members.ready.is_set()

    async def _fetch(self, wait_s: float) -> bool:
        portions = await self.fetch_portions(wait_s)
        self._buffer.add(portions)
        return bool(portions)

    async def fetch_portions(self, wait_s: float) -> list[Portion]:
        """Fetches the next record batches of one partition, without decoding them.

        Returns an empty list if nothing arrives within `wait_s`.
        """
        deadline = self._shared.clock.monotonic() + wait_s
        client = self._open_client()
        try:
            if not self.is_ready:  # after a failed join, aiokafka does nothing until its error was taken
                with self._translated("joining"):
                    client._coordinator.check_errors()
            async with asyncio.timeout(wait_s + 0.05):  # aiokafka waits for the end of a rebalance without a timeout
                await self._members.ready.wait()
                self._raise_failure()
                left_s = max(0.0, deadline - self._shared.clock.monotonic())
                with self._translated("fetching"):
                    found = await client.getmany(timeout_ms=int(left_s * 1000), max_records=1)
        except TimeoutError:
            return []
        except BusUnavailableError as error:
            if isinstance(error.__cause__, kafka.OffsetOutOfRangeError):
                await self._reposition(error.__cause__.args[0])
                return []
            if connection.has_lost_its_group(client):
                raise BusError(f"{error}. The client has left its group; open the consumer again") from error
            raise
        owned = self._members.owned
        return [
            Portion(TopicPartition(partition.topic, partition.partition), records, owned)
            for partition, taken in found.items()
            for records in taken
        ]

    async def _reposition(self, positions: Mapping[Any, int]) -> None:
        """Handles read positions that Kafka reports as out of range: continues at the partition's first record.

        This happens after retention deleted unread records, or after the log lost its last records.
        """
        outside = {TopicPartition(each.topic, each.partition): offset for each, offset in positions.items()}
        with self._translated("looking for the first record"):
            async with asyncio.timeout(self._shared.settings.request_timeout_s):
                starts = await offsets.starts(self._client, outside)
        for partition, offset in outside.items():
            if partition not in self.assignment() or self.position(partition) != offset:
                continue  # revoked, or changed by a seek
            if starts[partition] > offset:
                self._deleted[partition] = Offsets(offset, starts[partition])
            elif not self._beyond.is_lost(self._client, partition, offset, self._shared.clock.monotonic()):
                await self._shared.clock.sleep(offsets.AGAIN_S)
                continue
            elif self._names and offset != self._starts[partition]:
                self._rejoin()  # commits of records read before are still running
                continue
            self._client.seek(admin.kafka_partition(partition), starts[partition])

    def take_deleted(self) -> Mapping[TopicPartition, Offsets]:
        found, self._deleted = self._deleted, {}
        return found

    def in_transaction(self) -> Mapping[TopicPartition, int]:
        found = {}
        for partition in self.assignment():
            state = self._client._subscription.subscription.assignment.state_value(admin.kafka_partition(partition))
            if state.lso is not None and state.lso <= state.position and state.lso < state.highwater:
                found[partition] = state.highwater - state.lso
        return found

    def position(self, partition: TopicPartition) -> int:
        client = self._open_client()
        if partition not in self._members.owned:
            raise errors.UsageError(f"{partition.topic}:{partition.partition} is not assigned; see `assignment()`")
        state = client._subscription.subscription.assignment.state_value(admin.kafka_partition(partition))
        buffered = self._buffer.position(partition)
        return int(state.position) if buffered is None else buffered

    def _open_client(self) -> Any:
        if self._client is None:
            raise errors.UsageError("the consumer is not open; use it inside `async with`")
        return self._client

    async def commit(
        self,
        *,
        records: Sequence[NewRecord] = (),
        state: State | None = None,
        offsets: Mapping[TopicPartition, int] | None = None,
        metadata: Mapping[TopicPartition, str] | None = None,
        atomic: bool = False,
    ) -> None:
        state, offsets = state or {}, offsets or {}
        client = self._open_client()
        if self._group is None and (offsets or state):
            raise errors.UsageError("offsets and state belong to a group; give `assign` one")
        await self._settling.settle(client, records, state, offsets, metadata or {}, atomic=atomic)

    async def metadata(self, partition: TopicPartition) -> str:
        return self._settling.note(partition)

    def _check_owned(self, partitions: Collection[TopicPartition]) -> None:
        taken = [partition for partition in partitions if partition not in self._members.owned]
        if taken:
            raise connection.fenced(", ".join(map(str, taken)))
        silent_s = self._shared.clock.monotonic() - self._alive_s
        if self._names and partitions and silent_s > self._shared.settings.session_timeout_s:
            raise connection.fenced(", ".join(map(str, partitions)), f"no heartbeat for {silent_s:.1f} s")

    def _rejoin(self) -> None:
        """Requests a rebalance of the consumer group, so that its partitions are assigned again."""
        if self._names:
            self._client._coordinator.request_rejoin()

    @property
    def standby_lag(self) -> int | None:
        return None if self._standby is None else self._standby.lag

    @property
    def get_row_nowait(self) -> StateNow:
        return self._row

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        return self._row(table, partition, key)

    def _row(self, table: str, partition: int, key: bytes) -> bytes | None:
        part = self._parts.get((table, partition))
        if part is None or part.lost or self._parts_of is not self._members.owned or not self._members.taken_over:
            part = self._part(table, partition)
        return None if part is None else part.get(key)

    def _part(self, table: str, partition: int) -> store.Part | None:
        self._check_state(table, partition)
        if self._parts_of is not self._members.owned:
            self._parts_of, self._parts = self._members.owned, {}
        part = self._settling.tables.part(table, partition)
        if part is not None:
            self._parts[table, partition] = part
        return part

    async def scan_rows(self, table: str, partition: int) -> list[tuple[bytes, bytes]]:
        self._check_state(table, partition)
        rows: list[tuple[bytes, bytes]] = []
        while page := self._settling.tables.page(table, partition, rows[-1][0] if rows else None):
            rows += page
            await asyncio.sleep(0)  # reading a large table must not delay heartbeats
        return rows

    def _check_state(self, table: str, partition: int) -> None:
        validation.table(table)
        if self._group is None:
            raise errors.UsageError("this consumer has no group, so no state; give `assign` a group")
        if not self._members.taken_over or partition not in self._members.numbers:
            raise connection.fenced(f"table {table!r} of partition {partition}")

    async def seek(self, partition: TopicPartition, offset: int) -> None:
        client = self._open_client()
        validation.offset(partition, offset)
        if partition not in self.assignment():
            raise connection.fenced(partition)
        self._buffer.drop(partition)
        client.seek(admin.kafka_partition(partition), offset)

    def pause(self, partitions: Sequence[TopicPartition]) -> None:
        self._members.paused.update(self._members.owned.intersection(partitions))
        self._buffer.pause(partitions)
        for partition in self.assignment().intersection(partitions):
            self._client.pause(admin.kafka_partition(partition))

    def resume(self, partitions: Sequence[TopicPartition]) -> None:
        self._members.paused.difference_update(partitions)
        self._buffer.resume(partitions)
        for partition in self.assignment().intersection(partitions):
            self._client.resume(admin.kafka_partition(partition))


def _give_up(client: Any) -> None:
    """Stops the heartbeats of a Kafka consumer that failed to close, so that its group does not keep waiting for it."""
    coordinator, fetcher = client._coordinator, client._fetcher
    for holder, names in ((coordinator, ("_coordination_task", "_heartbeat_task")), (fetcher, ("_fetch_task",))):
        for task in (getattr(holder, name, None) for name in names):
            if task is not None:
                task.cancel()
