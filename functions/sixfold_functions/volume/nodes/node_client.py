"""Client for single storage nodes, with requests and replies over two topics."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable
from typing import Any, NamedTuple, Protocol, Self

from sixfold import errors, publisher
from sixfold.bus import own_events
from sixfold.bus.base import Bus, BusError, Record, TopicPartition
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.pending_replies import PendingReplies
from sixfold.concurrency.tasks import cancel_and_wait, discard_error
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.errors import DecodeError
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeNodeAcknowledged,
    VolumeReadReplied,
    VolumeReadRequested,
    VolumeRedoBatch,
)
from sixfold_functions.volume import settings, topics
from sixfold_functions.volume.nodes import discovery, locations
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.protocol.membership import INITIAL, Membership

COMMAND_TIMEOUT_S = 30.0
"""How long a command waits for the responses that it needs. On a busy machine, or after the loss of a broker, all nodes
can miss a short timeout."""
SLOW_NODE_TIMEOUT_S = 7.0
"""How long a reader waits for the nodes that it needs. Users also wait this long during an outage."""
STATUS_TIMEOUT_S = 2.0
"""How long a backup waits for the status of a node."""
_FIRST_TIMEOUT_S = 1.0
_LOCATIONS_TIMEOUT_S = 3.0
READ_TIMEOUTS = Backoff(2.0, 8.0)
"""Timeouts of reads that are repeated until they succeed. With a fixed one, slow nodes would never be in time."""


class NodeUnavailableError(errors.SixfoldError):
    """A storage node did not reply in time."""


class CorruptLogError(errors.SixfoldError):
    """A storage node cannot read its log."""


class CompactedError(CorruptLogError):
    """A node has deleted the requested records. `compacted_lsn` is the last deleted LSN."""

    def __init__(self, reply: VolumeReadReplied) -> None:
        super().__init__(reply.error)
        self.reply = reply
        self.compacted_lsn = reply.compacted_lsn


READ_ERRORS = (NodeUnavailableError, CorruptLogError, DecodeError)


async def poll[State](
    request: Callable[..., Awaitable[State]],
    is_sufficient: Callable[[State], bool] = bool,
    *,
    timeout_s: float | None = None,
) -> State:
    """Repeats `request(timeout_s=…)` until its result is sufficient, and returns the last result.

    The first timeout is short, because each request waits that long for a node that is down. It then doubles, until
    the timeouts add up to `timeout_s`, by default `COMMAND_TIMEOUT_S`.
    """
    remaining_s = COMMAND_TIMEOUT_S if timeout_s is None else timeout_s
    attempt_s = _FIRST_TIMEOUT_S
    while True:
        state = await request(timeout_s=min(attempt_s, remaining_s))
        if is_sufficient(state) or remaining_s <= attempt_s:
            return state
        remaining_s, attempt_s = remaining_s - attempt_s, 2 * attempt_s


def _has_read_quorum(replies: Collection[str]) -> bool:
    return len(replies) >= quorum.FOUR_OF_SIX.read


class NodeClient:
    """Sends requests to the storage nodes of one volume. Use it as an async context manager."""

    def __init__(
        self,
        bus: Bus,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        volume: str,
        membership: Membership = INITIAL,
        reply_partition: int = -1,
    ) -> None:
        """Creates a client for the storage nodes of `volume`.

        Set `reply_partition` only if the caller is itself a storage node. Replies then arrive in that partition of the
        request topic. The caller reads this partition anyway, and must pass the replies to the method `on_reply`.
        """
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self.volume = volume
        self._topics = placement.topics(volume)
        self._reply_partition = reply_partition
        self._pending = PendingReplies[VolumeReadReplied]()
        self._stack = contextlib.AsyncExitStack()
        self._read_one_failures = 0
        self.set_membership(membership)

    def set_membership(self, membership: Membership) -> None:
        """Makes this client send its requests to the storage nodes of `membership` from now on.

        The method `request_all` sends only to the nodes that are current members.
        """
        self.membership = membership
        self._partitions = {node_placement.node: node_placement.partition for node_placement in membership.placements}

    async def __aenter__(self) -> Self:
        replies = TopicPartition(self._topics.node_replies, 0)
        offsets = {replies: (await self._bus.offsets(replies)).end}
        await self._stack.enter_async_context(topics.listen(self._bus, offsets, self._clock, self._on_record))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    def _on_record(self, record: Record) -> None:
        if self._pending:  # replies to other clients are long
            reply = own_events.try_decode(self._registry, record)
            if isinstance(reply, VolumeReadReplied):
                self.on_reply(reply)

    def on_reply(self, reply: VolumeReadReplied) -> None:
        """Passes a reply to the request that waits for it. Ignores replies to other clients."""
        self._pending.resolve(reply.request_id, reply)

    async def request(
        self,
        node: str,
        *,
        from_lsn: int = 1,
        count: int = 0,
        epoch: int = 0,
        durable_lsn: int = 0,
        raw_batches: bool = False,
        timeout_s: float = 2.0,
    ) -> VolumeReadReplied:
        """Requests the status of the storage node named `node`, and up to `count` records starting at `from_lsn`.

        The node returns only records that it knows to be durable. If the caller knows a higher durable LSN, it passes
        `durable_lsn` and the `epoch` of that LSN. With `raw_batches`, the node returns batches as it stored them,
        durable or not. Raises NodeUnavailableError after `timeout_s`, CorruptLogError if the node's log is damaged, and
        CompactedError if the node has deleted the records.
        """
        request = VolumeReadRequested(
            volume=self.volume,
            node=node,
            request_id=uuid.uuid4().hex,
            from_lsn=from_lsn,
            count=count,
            epoch=epoch,
            durable_lsn=durable_lsn,
            raw_batches=raw_batches,
            reply_partition=self._reply_partition,
        )
        reply = await self._request(request, timeout_s)
        if reply.error:
            is_deleted = count > 0 and reply.compacted_lsn >= from_lsn
            raise CompactedError(reply) if is_deleted else CorruptLogError(reply.error)
        return reply

    async def _request(self, request: VolumeReadRequested, timeout_s: float) -> VolumeReadReplied:
        partition = self._partitions.get(request.node)
        if partition is None:
            member_names = ", ".join(self.membership.members)
            raise NodeUnavailableError(
                f"volume {self.volume} has no node {request.node}; expected one of {member_names}"
            )
        record = publisher.create_record(
            request, source="/volumes/reader", clock=self._clock, partition=partition, topic=self._topics.node_requests
        )
        try:
            with self._pending.expect(request.request_id) as reply:
                async with asyncio.timeout(timeout_s):
                    await self._bus.publish([record])
                    return await reply
        except TimeoutError:
            raise NodeUnavailableError(
                f"node {request.node} of volume {self.volume} did not respond within {timeout_s:g} s; start "
                f"it with: {placement.start_command(self.volume, request.node)}"
            ) from None

    async def request_all(
        self, nodes: Iterable[str] | None = None, *, timeout_s: float = 1.0
    ) -> dict[str, VolumeReadReplied]:
        """Requests the status of the given nodes, by default of all members.

        Nodes that do not reply in time are not in the result. They may only be slow; see `poll_all`.
        """

        async def request_status(node: str) -> VolumeReadReplied | None:
            try:
                return await self.request(node, timeout_s=timeout_s)
            except NodeUnavailableError, CorruptLogError, BusError:
                return None

        names = list(self.membership.members if nodes is None else nodes)
        replies = await asyncio.gather(*(request_status(node) for node in names))
        return {node: reply for node, reply in zip(names, replies, strict=True) if reply is not None}

    async def poll_all(
        self,
        nodes: Collection[str] | None = None,
        is_sufficient: Callable[[dict[str, VolumeReadReplied]], bool] = _has_read_quorum,
    ) -> dict[str, VolumeReadReplied]:
        """Repeats `request_all` while the replies are not sufficient and a silent node may still run.

        Returns the last replies after `SLOW_NODE_TIMEOUT_S`.
        """
        names = self.membership.members if nodes is None else nodes
        replies: dict[str, VolumeReadReplied] = {}

        async def request_statuses(*, timeout_s: float) -> bool:
            replies.update(await self.request_all(names, timeout_s=timeout_s))
            return is_sufficient(replies) or not await self.list_unknown(set(names) - replies.keys())

        await poll(request_statuses, timeout_s=SLOW_NODE_TIMEOUT_S)
        return replies

    async def list_unknown(self, silent_nodes: Collection[str]) -> list[str]:
        """Returns those `silent_nodes` that are not known to be down; all of them if the bus does not tell."""
        if not silent_nodes:
            return []
        with contextlib.suppress(BusError, TimeoutError):
            async with asyncio.timeout(_LOCATIONS_TIMEOUT_S):
                by_node = (await locations.load(self._bus, self._registry, self.volume)).nodes
            return sorted(node for node in silent_nodes if node in by_node and not locations.has_ended(by_node[node]))
        return sorted(silent_nodes)

    async def read_one(self, lsn: int, *, epoch: int, durable_lsn: int) -> bytes | None:
        """Returns the durable record at `lsn` from the first node that sends it; None if the nodes have deleted it.

        The caller must know that all records up to `durable_lsn` are durable in `epoch`. Raises NodeUnavailableError if
        no node that replies has the record yet. Later calls then wait longer, because the nodes may only be slow.
        """
        timeout_s = READ_TIMEOUTS.compute_delay_s(self._read_one_failures + 1)
        tasks = [
            asyncio.ensure_future(
                self.request(node, from_lsn=lsn, count=1, epoch=epoch, durable_lsn=durable_lsn, timeout_s=timeout_s)
            )
            for node in self.membership.members
        ]
        try:
            for reply in asyncio.as_completed(tasks):
                try:
                    if payloads := (await reply).payloads:
                        return payloads[0]
                except CompactedError:
                    return None
                except NodeUnavailableError, CorruptLogError, BusError:
                    continue
        finally:
            await cancel_and_wait(*tasks)
        self._read_one_failures += 1
        raise NodeUnavailableError(
            f"volume {self.volume}: no available node has LSN {lsn}; start the others: {placement.start_command(self.volume)}"
        )

    async def fetch_statuses(self, timeout_s: float = STATUS_TIMEOUT_S) -> list[VolumeNodeAcknowledged]:
        """Asks all nodes for their status. Returns the replies, the one with the highest durable LSN first."""
        replies = await self.request_all(timeout_s=timeout_s)
        return sorted((reply.status for reply in replies.values()), key=lambda ack: -ack.commit_lsn)

    async def read_batches(self, node: str, first_lsn: int, last_lsn: int) -> AsyncIterator[list[VolumeRedoBatch]]:
        """Yields the stored batches of `node` from `first_lsn` to `last_lsn`, one reply at a time.

        Raises NodeUnavailableError, CorruptLogError or DecodeError.
        """
        lsn = first_lsn
        while lsn <= last_lsn:
            reply = await self.request(node, from_lsn=lsn, count=last_lsn - lsn + 1, raw_batches=True, timeout_s=10.0)
            events = (self._registry.decode_as(VolumeRedoBatch, value) for value in reply.batches)
            batches = [batch for batch in events if isinstance(batch, VolumeRedoBatch)]
            if not batches:
                return
            yield batches
            lsn = batches[-1].first_lsn + len(batches[-1].payloads)


@contextlib.asynccontextmanager
async def open_client(process: Process, volume: str) -> AsyncIterator[NodeClient]:
    """Yields a client for the nodes that are members of `volume` now. It does not follow later changes."""
    bus = process.require_bus()
    view, _ = await discovery.load(bus, process.registry, volume)
    async with NodeClient(
        bus, registry=process.registry, clock=process.clock, volume=volume, membership=view.membership
    ) as client:
        yield client


# Reading ahead: batches from several nodes at once, returned in the order of LSNs.

PREFETCHES_MAX = 4
"""Maximum number of requests that `ReadAhead` has in flight. It also limits the memory for replies, of 700,000 bytes
each."""
RECORDS_MAX = 100_000
"""Maximum number of records in one request. Without it, a reply could have any number of empty records."""


class BatchReply(NamedTuple):
    """A storage node's reply to a read request, together with the decoded batches that it contains."""

    reply: VolumeReadReplied
    batches: list[VolumeRedoBatch]
    """The batches in `reply`, decoded. `ReadAhead` needs at least one."""


class ReadBatches(Protocol):
    """The type of the function with which the class `ReadAhead` reads stored batches from storage nodes."""

    def __call__(self, first_lsn: int, last_lsn: int, *, turn: int) -> Coroutine[Any, Any, BatchReply | None]:
        """Reads the batches from `first_lsn` on that fit into one reply. Returns None if no node has them.

        `turn` is the number of the request. It is used to distribute the requests over the nodes.
        """


class _Prefetch(NamedTuple):
    first_lsn: int
    last_lsn: int
    task: asyncio.Task[BatchReply | None]


class ReadAhead:
    """Prefetches batches up to `last_lsn` from the storage nodes, with parallel requests. Call `close` at the end.

    A request takes long because it waits for the bus, and for a node that is busy with an fsync. So several requests
    are in flight, each for about as many records as fit into one reply. They are distributed over the nodes that have
    the records.
    """

    def __init__(self, read: ReadBatches, last_lsn: int) -> None:
        self._read = read
        self._last_lsn = last_lsn
        self._prefetches: collections.deque[_Prefetch] = collections.deque()
        self._records = 0
        """Estimated number of records in a full reply; 0 if unknown."""
        self._aligned = True
        """False if batches are so large and uneven that replies to estimated ranges would overlap a lot. Then only one
        request is in flight."""
        self._turn = 0

    async def next(self, lsn: int) -> BatchReply | None:
        """Returns the next reply of a storage node, with the batches from `lsn` on; None if no node has these batches.

        Replies are requested in advance. If the request failed, its error is raised here.
        """
        while self._prefetches and not (self._aligned and self._prefetches[0].last_lsn >= lsn):
            self._prefetches.popleft().task.cancel()
        if not self._prefetches or self._prefetches[0].first_lsn > lsn:
            # There is no request yet, or a reply did not contain its whole range. Request the missing part first.
            last_lsn = self._prefetches[0].first_lsn - 1 if self._prefetches else self._last_lsn
            self._prefetches.appendleft(self._prefetch(lsn, min(last_lsn, lsn + self._compute_span() - 1)))
        self._fill_window()
        prefetch = self._prefetches.popleft()
        try:
            batch_reply = await prefetch.task
        finally:
            prefetch.task.cancel()
        if batch_reply is not None:
            self._update_estimate(prefetch, batch_reply.batches)
        return batch_reply

    def _compute_span(self) -> int:
        """Number of records to ask for in the next request."""
        return self._records if self._records and self._aligned else RECORDS_MAX

    def _prefetch(self, first_lsn: int, last_lsn: int) -> _Prefetch:
        self._turn += 1
        task = asyncio.create_task(self._read(first_lsn, last_lsn, turn=self._turn), name="volume-read-ahead")
        task.add_done_callback(discard_error)
        return _Prefetch(first_lsn, last_lsn, task)

    def _fill_window(self) -> None:
        while self._records and self._aligned and len(self._prefetches) < PREFETCHES_MAX:
            first_lsn = self._prefetches[-1].last_lsn + 1
            if first_lsn > self._last_lsn:
                return
            self._prefetches.append(self._prefetch(first_lsn, min(first_lsn + self._records - 1, self._last_lsn)))

    def _update_estimate(self, prefetch: _Prefetch, batches: list[VolumeRedoBatch]) -> None:
        reached = batches[-1].first_lsn + len(batches[-1].payloads) - 1
        record_count = sum(len(batch.payloads) for batch in batches)
        size = sum(len(payload) for batch in batches for payload in batch.payloads)
        requested_count = prefetch.last_lsn - prefetch.first_lsn + 1
        if 4 * max(len(batch.payloads) for batch in batches) <= record_count:
            self._aligned = True
        elif requested_count <= self._records and reached != prefetch.last_lsn:
            self._aligned = False
        if reached < prefetch.last_lsn and size > settings.REPLY_BYTES_MAX // 4:
            self._records = record_count  # the reply was full
        elif requested_count >= self._records and size < settings.REPLY_BYTES_MAX // 4:
            self._records = min(2 * max(record_count, self._records), RECORDS_MAX)

    async def close(self) -> None:
        """Cancels all requests in flight."""
        tasks = [prefetch.task for prefetch in self._prefetches]
        self._prefetches.clear()
        await cancel_and_wait(*tasks)
