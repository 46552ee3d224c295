"""A read replica of a volume. Any process can run one: `async with VolumeReplica(bus, …, apply=put) as replica: …`.

It reads the redo records for one storage node and the announcements of the durable LSN from the bus, without a consumer
group. It passes the records to the callback `apply`, one consistency point after the other. Records that it lacks are
read from a node's log (class `CatchUp`). Storage nodes do not know about replicas and never wait for them. Once a
second, the replica tells the writer at which LSN it reads. `protocol/replica.py` decides which records may be applied.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import os
import uuid
from collections.abc import Awaitable, Callable, Container, Mapping
from typing import NamedTuple, Self

import structlog

from sixfold import publisher
from sixfold.bus import own_events
from sixfold.bus.base import LATEST, Bus, BusError, BusUnavailableError, Consumer, NewRecord, Record, TopicPartition
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold_events.errors import DecodeError
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeDurableAdvanced, VolumeReadPointReported, VolumeRedoBatch
from sixfold_functions.volume import errors, topics
from sixfold_functions.volume.encryption.key_provider import wait_for_kms
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.encryption.settings import KeySettings
from sixfold_functions.volume.nodes import discovery
from sixfold_functions.volume.nodes.node_client import (
    READ_TIMEOUTS,
    CompactedError,
    CorruptLogError,
    NodeClient,
    NodeUnavailableError,
)
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.acceptor import Redo
from sixfold_functions.volume.protocol.membership import INITIAL, Membership
from sixfold_functions.volume.protocol.replica import ConsistencyPoint, Replica

# Missing records, read from a node's log: those from before the replica's start, and those lost in its partition.

CATCH_UP_DELAY_S = 0.03
"""Time for which a replica waits for missing records before it reads them from a storage node. An announcement may
arrive before the redo that it covers."""
RETRY_S = 0.2
"""Delay before missing records are requested again, after no node could return them."""


class RecordsDeletedError(errors.VolumeError):
    """The storage nodes have deleted the records that the replica needs next."""

    def __init__(self, volume: str, replica: str, first_lsn: int, error: CompactedError) -> None:
        self.first_lsn = first_lsn
        self.compacted_lsn = error.compacted_lsn
        super().__init__(
            f"volume {volume}: {replica} needs LSN {first_lsn}, but the available nodes only have records "
            f"from LSN {error.compacted_lsn + 1} on. Start again at a snapshot (Snapshots.replica), with a state at "
            "that LSN, or with new records only (start_lsn=None)"
        )


class CatchUp:
    """Reads records that a read replica has missed from the storage nodes' logs.

    The replica starts the method `run` as a task. After each event, it calls the method `check` to check for gaps.
    """

    def __init__(self, replica: VolumeReplica) -> None:
        self._replica = replica
        self._has_gap = asyncio.Event()

    def check(self) -> None:
        """Starts to fetch records from the storage nodes if the replica is missing some."""
        if self._replica.core.find_first_gap()[1]:
            self._has_gap.set()

    async def run(self) -> None:
        """Fetches the records that the replica has missed from the storage nodes. Runs until it is cancelled."""
        replica = self._replica
        while True:
            await self._has_gap.wait()
            first_lsn, _ = replica.core.find_first_gap()
            await replica.clock.sleep(CATCH_UP_DELAY_S)
            failures = 0
            while replica.core.find_first_gap()[0] == first_lsn != 0:
                if not await self._fill(READ_TIMEOUTS.compute_delay_s(failures + 1)):
                    failures += 1
                    await replica.clock.sleep(RETRY_S)
                first_lsn, _ = replica.core.find_first_gap()
            self._has_gap.clear()
            self.check()

    async def _fill(self, timeout_s: float) -> bool:
        """Reads some of the missing records from the nearest node that has them. Returns False if none has.

        Raises RecordsDeletedError if all nodes that reply have deleted them.
        """
        replica = self._replica
        compacted: CompactedError | None = None
        others = False
        for node in replica.nodes:
            first_lsn, last_lsn = replica.core.find_first_gap()
            if not last_lsn:
                return True
            try:
                reply = await replica.node_client.request(
                    node, from_lsn=first_lsn, count=last_lsn - first_lsn + 1, raw_batches=True, timeout_s=timeout_s
                )
                batches = [replica.registry.decode_as(VolumeRedoBatch, value) for value in reply.batches]
            except CompactedError as error:
                compacted = error if compacted is None or error.compacted_lsn < compacted.compacted_lsn else compacted
                continue
            except (NodeUnavailableError, CorruptLogError, BusError, DecodeError) as error:
                others = others or not isinstance(error, NodeUnavailableError)
                structlog.get_logger().warning(
                    "cannot read from a node",
                    action="volume.replica.unserved",
                    volume=replica.volume,
                    replica=replica.name,
                    node=node,
                    error=str(error),
                )
                continue
            replica.core.on_reply(reply.status, [batch for batch in batches if isinstance(batch, VolumeRedoBatch)])
            await replica.apply()
            if replica.core.find_first_gap()[0] != first_lsn:
                return True
            others = True
        if compacted is not None and not others:
            raise RecordsDeletedError(replica.volume, replica.name, replica.core.find_first_gap()[0], compacted)
        return False


class NodeSelector:
    """Order in which a replica uses the storage nodes.

    The current node comes first, then those in the replica's zone, then the others.
    """

    def __init__(self, volume: str, zone: str) -> None:
        self.followed = ""
        """The node whose partition is read; empty at first."""
        self._zone = zone
        self._redo = placement.topics(volume).redo
        self.set_membership(INITIAL)

    def set_membership(self, membership: Membership) -> None:
        """Sets the storage nodes to choose from. The node that the replica reads now stays first if it is a member."""
        self._partitions = {node_placement.node: node_placement.partition for node_placement in membership.placements}

        def rank(node_placement: placement.NodePlacement) -> tuple[bool, bool, str]:
            return node_placement.node != self.followed, node_placement.zone != self._zone, node_placement.node

        self.nodes = [node_placement.node for node_placement in sorted(membership.member_placements, key=rank)]

    @property
    def is_followed_node_removed(self) -> bool:
        """Whether the storage node that the replica reads from is no longer a member of the volume."""
        return self.followed not in self.nodes

    def prefer(self, responding: Container[str]) -> None:
        """Moves the storage nodes in `responding` to the front of the list of nodes to read from."""
        self.nodes.sort(key=lambda node: node not in responding)

    def put_last(self) -> None:
        """Moves the preferred storage node to the end of the order. Call it when that node's partition lags behind."""
        self.nodes.append(self.nodes.pop(0))

    def follow(self) -> TopicPartition:
        """Switches the replica to the preferred storage node. Returns that node's bus partition for reading."""
        self.followed = self.nodes[0]
        return TopicPartition(self._redo, self._partitions[self.followed])


# Report of a replica's read point and lag, once a second. The writer uses it for the low-water mark.

REPORT_INTERVAL_S = 1.0
RELEASE_S = 2.0


async def report(replica: VolumeReplica, bus: Bus) -> None:
    """Publishes every second at which LSN the replica reads, and its lag, until cancelled.

    A report that cannot be published is skipped.
    """
    while True:
        with contextlib.suppress(BusError):
            await bus.publish([_build_report(replica)])
        await replica.clock.sleep(REPORT_INTERVAL_S)


async def release(replica: VolumeReplica, bus: Bus) -> None:
    """Tells the volume's writer that the replica has stopped reading, so old data need not be kept for it."""
    with contextlib.suppress(BusError, TimeoutError):
        async with asyncio.timeout(RELEASE_S):
            await bus.publish([_build_report(replica, released=True)])


def _build_report(replica: VolumeReplica, *, released: bool = False) -> NewRecord:
    seconds = replica.lag.seconds
    event = VolumeReadPointReported(
        volume=replica.volume,
        reader=replica.name,
        zone=replica.zone,
        node=replica.node,
        lsn=replica.read_point,
        applied_lsn=replica.read_point,
        durable_lsn=replica.core.durable_lsn,
        lag_ms=-1.0 if seconds is None else round(seconds * 1000, 1),
        released=released,
    )
    source = f"/volumes/{replica.volume}/replicas/{replica.name}"
    return publisher.create_record(
        event, source=source, clock=replica.clock, partition=0, topic=placement.topics(replica.volume).read_points
    )


ZONE = "SIXFOLD_ZONE"
BEHIND_S = 1.0
"""If the redo partition is behind the announced LSN for this long, the replica switches to another node."""
WATCH_S = 0.1

Apply = Callable[[ConsistencyPoint], Awaitable[None] | None]


class ReplicaBehindError(errors.VolumeError):
    """The replica has not applied the records up to a requested LSN in time."""


class ReplicaDivergedError(errors.VolumeError):
    """The volume's log no longer matches the records that were applied.

    Start the replica from an empty state.
    """


class ReplicaLag(NamedTuple):
    """How far a read replica is behind the writer, in records and in seconds."""

    records: int
    """Records that are known to be durable but not applied yet."""
    seconds: float | None
    """Time from commit to visibility, as measured in the Aurora paper: the age of the oldest record that is not applied
    yet, or the last measured lag if there is none. It compares the writer's clock with this machine's. None before the
    first measurement."""


class VolumeReplica:
    """Passes a volume's durable records to a function, in order. Use it as an async context manager."""

    def __init__(
        self,
        bus: Bus,
        *,
        registry: TypeRegistry,
        apply: Apply,
        volume: str = placement.DEFAULT_VOLUME,
        start_lsn: int | None = 0,
        name: str = "",
        zone: str | None = None,
        clock: clocks.Clock | None = None,
        environ: Mapping[str, str] = os.environ,
        key_settings: KeySettings | None = None,
    ) -> None:
        """Creates a read replica that passes the volume's records after `start_lsn` to the callback `apply`.

        Use `start_lsn=0` for all records, and None for new ones only. The caller must already have applied the records
        up to `start_lsn`. `apply` is called in order, once for each append to the volume. It may be a coroutine; the
        next call waits for it. If it raises an error, the replica stops. `zone` (default: SIXFOLD_ZONE) selects the
        nearest nodes. The records of an encrypted volume are decrypted, with `key_settings` or those of the environment.
        The replica waits while KMS is unavailable for a key that it does not have yet.
        """
        self.volume = volume
        self.name = name or f"replica-{uuid.uuid4().hex[:8]}"
        self.zone = environ.get(ZONE, "").strip() if zone is None else zone
        self.clock = clock or clocks.SystemClock()
        self.registry = registry
        self.failure: Exception | None = None
        """The error that stopped the replica."""
        self.responding_nodes = 0
        """Number of storage nodes that replied when the replica started."""
        self._bus = bus
        self._apply = apply
        self._keyring = Keyring(bus, registry=registry, volume=volume, clock=self.clock, settings=key_settings)
        self._start_lsn = start_lsn
        self._topics = placement.topics(volume)
        self.node_client = NodeClient(bus, registry=registry, clock=self.clock, volume=volume)
        self._stack = contextlib.AsyncExitStack()
        self._selector = NodeSelector(volume, self.zone)
        self.core = Replica(volume, start_lsn=start_lsn or 0)
        self._applied_lsn = self.core.delivered_lsn
        self._applying = asyncio.Lock()
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._redo: asyncio.Task[None] | None = None
        self._catch_up = CatchUp(self)
        self._log = structlog.get_logger().bind(volume=volume, replica=self.name)

    # -- state and reads-------------------------------------------------------------------------------------------

    @property
    def node(self) -> str:
        """The name of the storage node whose stream of log records this replica reads.

        That stream is the node's partition of the volume's redo topic.
        """
        return self._selector.nodes[0]

    @property
    def nodes(self) -> list[str]:
        """All storage nodes, the nearest first. Nodes that recently did not work are last."""
        return list(self._selector.nodes)

    @property
    def read_point(self) -> int:
        """The LSN up to which the replica has applied all records.

        It starts at `start_lsn`. After that, it is always durable, and always the last LSN of an append.
        """
        return self._applied_lsn

    @property
    def lag(self) -> ReplicaLag:
        """How far the replica is behind the writer now, in records and in seconds."""
        behind_ms = self.core.lag.compute_lag_ms(self.clock.now() * 1000)
        records = max(self.core.durable_lsn - self._applied_lsn, 0)
        return ReplicaLag(records, None if behind_ms is None else behind_ms / 1000)

    async def wait_for_lsn(self, lsn: int, *, timeout_s: float = 10.0) -> int:
        """Waits until all records up to `lsn` are applied, so that clients can read their own writes.

        Returns the last applied LSN. Raises ReplicaBehindError after `timeout_s`, or the error that stopped the
        replica.
        """
        try:
            async with asyncio.timeout(timeout_s):
                while self._applied_lsn < lsn:
                    self._check_failure()
                    await self._changed.wait()
        except TimeoutError:
            raise ReplicaBehindError(
                f"volume {self.volume}: {self.name} has applied LSN {self._applied_lsn} but not LSN {lsn} "
                f"after {timeout_s:g} s (known durable LSN: {self.core.durable_lsn}). Check that the writer "
                "and the nodes are running: sixfold volume status"
            ) from None
        self._check_failure()
        return self._applied_lsn

    async def wait_closed(self) -> None:
        """Waits until the replica stops, and raises the error that stopped it."""
        while True:
            self._check_failure()
            await self._changed.wait()

    def _check_failure(self) -> None:
        if self.failure is not None:
            raise self.failure

    def _set_membership(self, membership: Membership) -> None:
        self.node_client.set_membership(membership)
        self._selector.set_membership(membership)

    # -- lifecycle-------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self._bus.create_topics(topics.build_specs(self.volume))
        await self._stack.enter_async_context(self.node_client)
        try:
            members = discovery.follow(self._bus, self.registry, self.volume, self.clock, self._set_membership)
            await self._stack.enter_async_context(members)
            await self._start()
        except BaseException:
            await self._stop()
            raise
        return self

    async def _start(self) -> None:
        """Starts the replica's background tasks.

        It first subscribes to the announcements of the durable LSN, so that it misses none during the start. It reads
        only new records from the bus; earlier ones come from a storage node.
        """
        durable = self._bus.assign([self._durable], start=LATEST)
        await durable.__aenter__()
        await durable.seek(self._durable, (await self._bus.offsets(self._durable)).end)
        self._start_task(self._listen_durable(durable), "durable")
        for record in await topics.read_last_records(self._bus, self._topics.durable, 1):
            await self._on_record(record)
        replies = await self.node_client.poll_all()
        statuses = [reply.status for reply in replies.values()]
        self.responding_nodes = len(statuses)
        if self._start_lsn is None:
            committed_lsn = max([self.core.durable_lsn, *(status.commit_lsn for status in statuses)])
            self.core = Replica(self.volume, start_lsn=committed_lsn)
            self._applied_lsn = self.core.delivered_lsn
        for status in statuses:
            self.core.on_reply(status)
        self._selector.prefer(replies)
        await self._follow()
        if self._bus.get_socket_path("volume") is not None:  # then the writer uses links, past the redo topic
            self._start_task(self._listen_redo(TopicPartition(self._topics.log, 0)), "log")
        self._start_task(self._catch_up.run(), "filler")
        self._start_task(self._watch(), "watch")
        self._start_task(report(self, self._bus), "report")
        self._catch_up.check()
        self._log.info("replica started", action="volume.replica.started", node=self.node, read_point=self._applied_lsn)

    @property
    def _durable(self) -> TopicPartition:
        return TopicPartition(self._topics.durable, 0)

    def _start_task(self, work: Awaitable[None], name: str) -> asyncio.Task[None]:
        task = asyncio.ensure_future(work)
        assert isinstance(task, asyncio.Task)
        task.set_name(f"volume-replica-{name}")
        task.add_done_callback(self._on_task_done)
        self._tasks.append(task)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(error if isinstance(error, Exception) else errors.VolumeError(repr(error)))

    def _fail(self, error: Exception) -> None:
        if self.failure is None:
            self.failure = error
        self._notify_changed()

    def _notify_changed(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def __aexit__(self, *_: object) -> None:
        await self._stop()
        await release(self, self._bus)

    async def _stop(self) -> None:
        await cancel_and_wait(*self._tasks)
        await self._stack.aclose()
        self._fail(errors.VolumeError(f"volume {self.volume}: {self.name} was closed"))

    # -- input ----------------------------------------------------------------------------------------------------

    async def _listen_durable(self, consumer: Consumer) -> None:
        try:
            async for records in topics.follow(consumer, self.clock):
                for record in records:
                    await self._on_record(record)
        finally:
            await consumer.__aexit__(None, None, None)

    async def _follow(self) -> None:
        """Switches to the bus partition of the preferred storage node, and reads new batches from there."""
        if self._redo is not None:
            async with self._applying:  # a task that is cancelled while it applies would lose the records that it took
                self._redo.cancel()
            await asyncio.gather(self._redo, return_exceptions=True)
            self._tasks.remove(self._redo)
        self.core.received_lsn = self.core.durable_lsn  # records before the partition's end are not expected here
        self._redo = self._start_task(self._listen_redo(self._selector.follow()), "redo")

    async def _listen_redo(self, partition: TopicPartition) -> None:
        while True:
            try:
                async with self._bus.assign([partition], start=LATEST) as consumer:
                    await consumer.seek(partition, (await self._bus.offsets(partition)).end)
                    async for records in topics.follow(consumer, self.clock):
                        for record in records:
                            await self._on_record(record)
            except BusUnavailableError:
                await self.clock.sleep(topics.BUS_RETRY_S)  # meanwhile `_watch` may switch to another node

    async def _on_record(self, record: Record) -> None:
        event = own_events.try_decode(self.registry, record)
        if event is None:
            return  # if a batch is missing, the gap is filled
        if isinstance(event, VolumeDurableAdvanced):
            self.core.on_announcement(event)
        elif isinstance(event, Redo):
            self.core.on_redo(event)
        await self.apply()
        self._catch_up.check()

    async def apply(self) -> None:
        """Passes the records that have become durable to the user's `apply` callback, one append at a time.

        The tasks that receive records wait for this method, so records do not pile up in memory.
        """
        async with self._applying:
            self._check_failure()
            if self.core.diverged:
                raise ReplicaDivergedError(
                    f"volume {self.volume}: {self.name} cannot continue: {self.core.diverged}. More nodes "
                    "lost their logs than a quorum tolerates, or the volume was created again. Start the "
                    "replica from an empty state"
                )
            for point in self.core.pop_applicable():
                try:
                    decrypt = functools.partial(self._keyring.decrypt_records, point.records, point.first_lsn)
                    outcome = self._apply(ConsistencyPoint(point.first_lsn, await wait_for_kms(self.clock, decrypt)))
                    if inspect.isawaitable(outcome):
                        await outcome
                except Exception as error:
                    self._fail(error)  # at once, so that no other task continues with later records
                    raise
                self._applied_lsn = point.last_lsn
                self.core.lag.on_applied(point.last_lsn, self.clock.now() * 1000)
                self._notify_changed()

    # -- change of node------------------------------------------------------------------------------------------------

    async def _watch(self) -> None:
        """Switches to another storage node if the current one was replaced, or if its partition keeps lagging.

        A partition lags if its broker is unavailable, is slow, or has lost records.
        """
        behind_since: float | None = None
        while True:
            await self.clock.sleep(WATCH_S)
            if self._selector.is_followed_node_removed:
                behind_since = None
                await self._switch_node(self._selector.followed)
                continue
            if self.core.received_lsn >= self.core.durable_lsn:
                behind_since = None
                continue
            now = self.clock.monotonic()
            behind_since = now if behind_since is None else behind_since
            if now - behind_since >= BEHIND_S:
                behind_since = None
                self._selector.put_last()
                await self._switch_node(self._selector.followed)

    async def _switch_node(self, previous: str) -> None:
        self._log.warning("reading from another node", action="volume.replica.moved", left=previous, node=self.node)
        await self._follow()
