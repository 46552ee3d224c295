"""Commits outputs, table rows and offsets of many records together; retries failed commits.

Results collect while a commit is running. So a busy worker commits large groups, and an idle one commits at once. A
call has up to `settle_bytes_max`, or more if a single record has more. Outputs and rows are committed no later than the
offsets of their records. After a failed commit:

- Bus unavailable or disk full: retried with growing waits. Logged once at the beginning and once at the end.
- Fenced after a rebalance: results of revoked partitions are dropped, because the new owner repeats the work. The rest
  is retried.
- Rejected, with dead letters or retries in it: these are stored first, one by one (`FailureTopics`). If the bus rejects
  them as well, their partition waits and the others continue.
- Any other error ends the worker. A new one continues after the committed offsets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from itertools import islice

import structlog

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus.base import (
    BusRefusedError,
    BusUnavailableError,
    Consumer,
    DiskFullError,
    FencedError,
    PartialWriteError,
    RecordTooLargeError,
    Rows,
    State,
    TopicConflictError,
    TopicPartition,
    UnknownTopicError,
)
from sixfold.telemetry.metrics import Counters
from sixfold.worker.dead_letters import FailureTopics
from sixfold.worker.partition import CommitBatch, Partition, PartitionState
from sixfold.worker.settings import WorkerSettings

REFUSED = (
    RecordTooLargeError,
    UnknownTopicError,
    TopicConflictError,
    PartialWriteError,
    BusRefusedError,
    errors.UsageError,
)
"""Errors by which a working bus rejects a record."""
SAY_TRIES = 60
"""The log repeats that a partition waits after this many rejections, about every five minutes."""


@dataclass
class Committer:
    """Collects the outputs, table rows and offsets of finished records, and commits them in groups.

    `run` does the commits and must run as a task.
    """

    function: str
    consumer: Consumer
    failures: FailureTopics
    clock: clocks.Clock
    limits: WorkerSettings
    counters: Counters
    on_settled: Callable[[], None]
    atomic: bool = False
    """Whether to use transactions on a bus that does not commit atomically by default."""
    unsettled: int = 0
    """Number of finished records that are not committed yet, including those in a running commit."""
    unsettled_bytes: int = 0
    """Size of their outputs and rows."""
    settles: int = 0
    """Number of commits that the bus accepted or rejected."""
    away: bool = False
    """Whether a commit waits because the bus is unavailable or its disk is full."""
    _dirty: dict[PartitionState, None] = field(default_factory=dict)
    _sending: list[CommitBatch] = field(default_factory=list)
    _begun: int = 0
    """Number of commit rounds that were started."""
    _ended: int = 0
    _refused: dict[PartitionState, list[CommitBatch]] = field(default_factory=dict)
    """By partition state: results that wait because the bus rejects a dead letter among them, and the results after
    them."""
    _due: list[PartitionState] = field(default_factory=list)
    """Entries of `_refused` that must be retried now."""
    _go: asyncio.Event = field(default_factory=asyncio.Event)
    _room: asyncio.Event = field(default_factory=asyncio.Event)
    _settled: asyncio.Event = field(default_factory=asyncio.Event)
    _timer: asyncio.TimerHandle | None = None

    def add(self, partition: Partition, size_bytes: int, *, records: int = 1) -> None:
        """Adds handled records of `partition` to the next commit.

        `size_bytes` is the size of the events and table rows that the handler has written for them.
        """
        if partition.state not in self._dirty:
            self._dirty[partition.state] = None
        if size_bytes:
            self.unsettled_bytes += size_bytes
            self._go.set()
        elif self._timer is None:
            loop = asyncio.get_running_loop()
            # together with the other functions of the process
            wait_s = clocks.until_tick_s(loop.time(), self.limits.linger_s)
            self._timer = loop.call_later(wait_s, self._go.set)
        self.unsettled += records  # inlines `count`
        if self.unsettled >= self.limits.linger_records:
            self._go.set()

    def count(self, records: int) -> None:
        """Increases the count of records that wait for a commit. The caller must also call `add` for each partition."""
        self.unsettled += records
        if self.unsettled >= self.limits.linger_records:
            self._go.set()

    @property
    def full(self) -> bool:
        """Whether so many results are uncommitted that handlers must wait for a commit."""
        return (
            self.unsettled >= self.limits.unsettled_records_max
            or self.unsettled_bytes >= self.limits.unsettled_bytes_max
        )

    async def room(self) -> None:
        """Waits until the uncommitted results are below their limits, so that handlers may continue."""
        while self.full:
            self._room.clear()
            await self._room.wait()

    def idle(self) -> bool:
        """Whether nothing waits to be committed."""
        return not (self._sending or self.blocked or any(each.owned and each.dirty for each in self._dirty))

    @property
    def blocked(self) -> bool:
        """Whether a partition waits because the bus rejects its dead letters."""
        return any(each.owned for each in self._refused)

    async def flush(self, partitions: Collection[Partition]) -> None:
        """Waits until all results of `partitions` are committed, except those that the bus rejects."""
        states = {partition.state for partition in partitions}
        while any(share.owner in states for share in self._sending) or any(
            each in self._dirty and each.dirty for each in states
        ):
            self._go.set()
            self._settled.clear()
            await self._settled.wait()

    async def settle_now(self) -> None:
        """Waits until everything finished so far is committed."""
        until = self._begun + 1
        while self._ended < until and not self.idle():
            self._go.set()
            self._settled.clear()
            await self._settled.wait()

    async def run(self) -> None:
        """Commits until cancelled. Raises the errors of `Consumer.commit` that a retry cannot fix."""
        while True:
            await self._go.wait()
            self._go.clear()
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            self._begun += 1
            taken, self.unsettled = self.unsettled, 0
            self._sending = [share for each in self._due for share in self._refused.pop(each)]
            self._sending += [share for each in self._dirty if each.owned for share in each.take_shares()]
            self._due.clear()
            self._dirty.clear()
            self.unsettled_bytes = sum(share.size_bytes for share in self._sending)
            self.unsettled += taken
            if self.atomic:
                await self._settle_apart()
            while self._sending:
                call = self._next_call()
                await self._settle(call)
                del self._sending[: len(call)]
                self.unsettled_bytes -= sum(share.size_bytes for share in call)
                self._room.set()
            self.unsettled -= taken
            self._room.set()
            self._ended = self._begun
            self._settled.set()
            self.on_settled()

    async def _settle_apart(self) -> None:
        """Commits the pending results concurrently, with a separate transaction for each partition number.

        When a partition gets a new owner, Kafka fences (rejects) only the producer for that partition number. A
        transaction for several partition numbers could therefore still commit after one of them was revoked.
        """
        by_owner: dict[PartitionState, list[CommitBatch]] = {}
        for share in self._sending:
            by_owner.setdefault(share.owner, []).append(share)

        async def settle(shares: list[CommitBatch]) -> None:
            for share in shares:
                await self._settle([share])

        for failure in await asyncio.gather(*map(settle, by_owner.values()), return_exceptions=True):
            if isinstance(failure, BaseException):
                raise failure
        self.unsettled_bytes -= sum(share.size_bytes for share in self._sending)
        self._sending.clear()

    def _next_call(self) -> list[CommitBatch]:
        """Returns the next pending batches of results that fit in one commit; at least one."""
        count, size = 1, self._sending[0].size_bytes
        for share in islice(self._sending, 1, None):
            size += share.size_bytes
            if size > self.limits.settle_bytes_max:
                break
            count += 1
        return self._sending[:count]

    async def _settle(self, call: Sequence[CommitBatch]) -> None:
        """Commits batches of handler results together, and retries while the bus is unavailable.

        `call` is the list of batches. If the bus rejects a dead letter, the results of its partition are set aside and
        tried again later.
        """
        waits, fenced = 0, 0
        log = structlog.get_logger().bind(function=self.function)
        if self._refused:
            call = [share for share in call if not self._queued(share)]
        while shares := [share for share in call if share.owner.owned]:
            try:
                for share in shares:
                    if share.failures:
                        await self.failures.store(share.failures)
                await self.consumer.commit(
                    records=[output for share in shares for output in share.outputs],
                    state=_state(shares),
                    offsets=_offsets(shares),
                    metadata=_notes(shares),
                    atomic=self.atomic,
                )
            except FencedError as error:
                self.counters.fenced += 1
                self.settles += 1
                fenced += 1
                log.info(
                    "a rebalance revoked a partition before its records were committed", action="fenced", why=str(error)
                )
                if fenced > self.limits.fenced_max:
                    raise
                held = self.consumer.assignment()
                gone = [each for share in shares for each in share.owner.partitions if each.tp not in held]
                for partition in gone:
                    partition.accepting = partition.owned = False
                if any(share.owner.owned and not held.issuperset(share.offsets) for share in shares):
                    raise  # only some partitions of a number were revoked: restart from the committed offsets
                if not gone:
                    await self.clock.sleep(self._wait_s(fenced))
            except REFUSED as error:
                self.settles += 1
                owners = list(dict.fromkeys(share.owner for share in shares))
                if len(owners) > 1:  # commit them separately to find out which was rejected
                    for owner in owners:
                        await self._settle([share for share in shares if share.owner is owner])
                    return
                if self._set_apart(shares):
                    continue
                if not any(share.failures for share in shares):
                    raise
                self._refuse(owners[0], shares, error)
                return
            except (BusUnavailableError, DiskFullError) as error:
                waits += 1
                self.away = True
                if waits == 1:
                    log.warning(
                        "bus unavailable or full; commit will be retried", action="settle.waiting", why=str(error)
                    )
                await self.clock.sleep(self._wait_s(waits))
            else:
                self.settles += 1
                self.away = False
                if waits:
                    log.info("bus available again; commit succeeded", action="settle.resumed", attempts=waits + 1)
                for share in shares:
                    share.owner.tables.settled()
                    self._taken(share)
                return

    def _queued(self, share: CommitBatch) -> bool:
        """Queues the batch `share` if the bus rejected earlier batches of its partition. Returns True if so."""
        before = self._refused.get(share.owner)
        if before is not None:
            before.append(share)
        return before is not None

    def _set_apart(self, shares: Sequence[CommitBatch]) -> bool:
        """Moves the dead letters and retry records of each batch in `shares` from its field `outputs` to `failures`.

        Records in `failures` are stored one by one. Returns whether any record was moved.
        """
        names, found = self.failures.names, False
        for share in shares:
            apart = [output for output in share.outputs if output.topic in names]
            if apart:
                found = True
                share.failures.extend(apart)
                share.outputs = [output for output in share.outputs if output.topic not in names]
        return found

    def _refuse(self, owner: PartitionState, shares: Sequence[CommitBatch], error: Exception) -> None:
        """Schedules a later commit of the batches in `shares`, because the bus rejected a dead letter in them."""
        owner.refusals += 1
        self._refused[owner] = list(shares)
        asyncio.get_running_loop().call_later(self._wait_s(owner.refusals), self._try_again, owner)
        if owner.refusals % SAY_TRIES == 1:
            structlog.get_logger().error(
                "a partition waits because its dead letters cannot be stored; other partitions continue",
                action="park.waiting",
                function=self.function,
                partitions=", ".join(f"{each.tp.topic}:{each.tp.partition}" for each in owner.partitions),
                why=str(error),
            )

    def _try_again(self, owner: PartitionState) -> None:
        self._due.append(owner)
        self._go.set()

    def _taken(self, share: CommitBatch) -> None:
        """Runs the callbacks of the batch `share` after it was committed.

        Also resets the count of how often the bus has rejected records of the batch's partition.
        """
        if share.owner.refusals:
            share.owner.refusals = 0
            structlog.get_logger().info(
                "dead letters stored; their partition continues", action="park.resumed", function=self.function
            )
        for tell in share.on_stored:
            tell()

    def _wait_s(self, attempt: int) -> float:
        return min(self.limits.bus_backoff_s * 2.0 ** min(attempt - 1, 20), self.limits.bus_backoff_max_s)


def _offsets(shares: Collection[CommitBatch]) -> dict[TopicPartition, int]:
    """Merges the offsets of the commit batches `shares`. If a partition has several offsets, the last one is used."""
    return {tp: offset for share in shares for tp, offset in share.offsets.items()}


def _notes(shares: Collection[CommitBatch]) -> dict[TopicPartition, str]:
    """Returns the note of each partition's last offset in `shares`. A note is valid only with its own offset."""
    last = {tp: share.notes.get(tp) for share in shares for tp in share.offsets}
    return {tp: note for tp, note in last.items() if note}


def _state(shares: Collection[CommitBatch]) -> State:
    """Merges the table writes of all batches in `shares` into the rows to store. The last write to a row wins."""
    state: dict[tuple[str, int], Rows] = {}
    for share in shares:
        for place, rows in share.state.items():
            state[place] = {**state[place], **rows} if place in state else rows
    return state
