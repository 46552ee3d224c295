"""Client for single storage nodes, with requests and replies over two topics."""

from __future__ import annotations

import asyncio
import collections
import uuid
from collections.abc import AsyncIterator, Coroutine, Iterable
from types import TracebackType
from typing import Any, NamedTuple, Protocol, Self

from sixfold import clock as clocks
from sixfold import errors, publisher
from sixfold.bus.base import LATEST, Bus, BusError, TopicPartition
from sixfold_events import avro
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeKeysReplied,
    VolumeKeysRequested,
    VolumeNodeAcknowledged,
    VolumeReadReplied,
    VolumeReadRequested,
    VolumeRedoBatch,
)
from sixfold_functions.volume import settings, topics
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.membership import FIRST, Membership

Answer = VolumeReadReplied | VolumeKeysReplied
Request = VolumeReadRequested | VolumeKeysRequested


class NodeUnavailableError(errors.SixfoldError):
    """A storage node did not reply in time."""


class CorruptLogError(errors.SixfoldError):
    """A storage node cannot read its log."""


class CompactedError(CorruptLogError):
    """A node has deleted the requested records. `compacted_lsn` is the last deleted LSN."""

    def __init__(self, answer: VolumeReadReplied) -> None:
        super().__init__(answer.error)
        self.answer = answer
        self.compacted_lsn = answer.compacted_lsn


class NodeClient:
    """Sends requests to the storage nodes of one volume. Use it as an async context manager."""

    def __init__(
        self, bus: Bus, *, registry: TypeRegistry, clock: clocks.Clock, volume: str, answer_partition: int = -1
    ) -> None:
        """Creates a client for the storage nodes of `volume`.

        Set `answer_partition` only if the caller is itself a storage node. Replies then arrive in that partition of the
        request topic. The caller reads this partition anyway, and must pass the replies to the method `hear`.
        """
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self.volume = volume
        self._topics = placement.topics(volume)
        self._answer_partition = answer_partition
        self._results = TopicPartition(self._topics.node_replies, 0)
        self._consumer = bus.assign([self._results], start=LATEST)
        self._asked: dict[str, asyncio.Future[Answer]] = {}
        self._task: asyncio.Task[None] | None = None
        self.use(FIRST)

    def use(self, membership: Membership) -> None:
        """Makes this client send its requests to the storage nodes of `membership` from now on.

        The method `ask_all` sends only to the nodes that are current members.
        """
        self._members = membership.members
        self._partitions = {place.copy: place.partition for place in membership.places}

    async def __aenter__(self) -> Self:
        end = (await self._bus.offsets(self._results)).end
        await self._consumer.__aenter__()
        await self._consumer.seek(self._results, end)
        self._task = asyncio.create_task(self._listen(), name=f"volume-{self.volume}-read-results")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        await self._consumer.__aexit__(None, None, None)

    async def _listen(self) -> None:
        async for records in topics.follow(self._consumer, self._clock):
            for record in records if self._asked else ():  # replies to other clients are long
                answer = topics.decoded(self._registry, record)
                if isinstance(answer, Answer):
                    self.hear(answer)

    def hear(self, answer: Answer) -> None:
        """Passes a reply to the request that waits for it. Ignores replies to other clients."""
        asked = self._asked.pop(answer.request_id, None)
        if asked is not None and not asked.done():
            asked.set_result(answer)

    async def ask(
        self,
        copy: str,
        *,
        from_lsn: int = 1,
        count: int = 0,
        epoch: int = 0,
        durable_lsn: int = 0,
        whole_batches: bool = False,
        timeout_s: float = 2.0,
    ) -> VolumeReadReplied:
        """Requests the status of the storage node named `copy`, and up to `count` records starting at `from_lsn`.

        The node returns only records that it knows to be durable. If the caller knows a higher durable LSN, it passes
        `durable_lsn` and the `epoch` of that LSN. With `whole_batches`, the node returns batches as it stored them,
        durable or not. Raises NodeUnavailableError after `timeout_s`, CorruptLogError if the node's log is damaged, and
        CompactedError if the node has deleted the records.
        """
        request = VolumeReadRequested(
            volume=self.volume,
            copy=copy,
            request_id=uuid.uuid4().hex,
            from_lsn=from_lsn,
            count=count,
            epoch=epoch,
            durable_lsn=durable_lsn,
            whole_batches=whole_batches,
            answer_partition=self._answer_partition,
        )
        answer = await self._request(request, timeout_s)
        assert isinstance(answer, VolumeReadReplied)
        if answer.error:
            gone = count > 0 and answer.compacted_lsn >= from_lsn
            raise CompactedError(answer) if gone else CorruptLogError(answer.error)
        return answer

    async def keys(
        self, copy: str, *, rotate: bool = False, reencrypt: bool = False, timeout_s: float = 2.0
    ) -> VolumeKeysReplied:
        """Asks the node named `copy` which data keys its log files use. With `rotate`, it first creates a new key.

        With `reencrypt`, the node then re-encrypts its older files under the new key. Raises NodeUnavailableError. If
        the node cannot create a key, the reply says why.
        """
        request = VolumeKeysRequested(
            volume=self.volume, copy=copy, request_id=uuid.uuid4().hex, rotate=rotate, reencrypt=reencrypt
        )
        answer = await self._request(request, timeout_s)
        assert isinstance(answer, VolumeKeysReplied)
        return answer

    async def _request(self, request: Request, timeout_s: float) -> Answer:
        partition = self._partitions.get(request.copy)
        if partition is None:
            known = ", ".join(self._members)
            raise NodeUnavailableError(f"volume {self.volume} has no copy {request.copy}; expected one of {known}")
        asked: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._asked[request.request_id] = asked
        record = publisher.record_of(
            request, source="/volumes/reader", clock=self._clock, partition=partition, topic=self._topics.node_requests
        )
        try:
            async with asyncio.timeout(timeout_s):
                await self._bus.publish([record])
                answer = await asked
        except TimeoutError:
            raise NodeUnavailableError(
                f"copy {request.copy} of volume {self.volume} did not respond within {timeout_s:g} s; start "
                f"it with: {placement.starting(self.volume, request.copy)}"
            ) from None
        finally:
            self._asked.pop(request.request_id, None)
        return answer

    async def ask_all(
        self, copies: Iterable[str] | None = None, *, timeout_s: float = 1.0
    ) -> dict[str, VolumeReadReplied]:
        """Requests the status of the given nodes, by default of all members.

        Nodes that do not reply in time are not in the result.
        """

        async def one(copy: str) -> VolumeReadReplied | None:
            try:
                return await self.ask(copy, timeout_s=timeout_s)
            except (NodeUnavailableError, CorruptLogError, BusError):
                return None

        names = list(self._members if copies is None else copies)
        answers = await asyncio.gather(*(one(copy) for copy in names))
        return {copy: answer for copy, answer in zip(names, answers, strict=True) if answer is not None}

    async def read_one(self, lsn: int, *, epoch: int, durable_lsn: int) -> bytes | None:
        """Returns the durable record at `lsn` from the first node that sends it; None if the nodes have deleted it.

        The caller must know that all records up to `durable_lsn` are durable in `epoch`. Raises NodeUnavailableError if
        no node that replies has the record yet.
        """
        asked = [
            asyncio.ensure_future(self.ask(copy, from_lsn=lsn, count=1, epoch=epoch, durable_lsn=durable_lsn))
            for copy in self._members
        ]
        try:
            for reply in asyncio.as_completed(asked):
                try:
                    if payloads := (await reply).payloads:
                        return payloads[0]
                except CompactedError:
                    return None
                except (NodeUnavailableError, CorruptLogError, BusError):
                    continue
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        raise NodeUnavailableError(
            f"volume {self.volume}: no available copy has LSN {lsn}; start the others: {placement.starting(self.volume)}"
        )


# Reading ahead: batches from several nodes at once, returned in the order of LSNs.

QUESTIONS_MAX = 4
"""Maximum number of requests that `ReadAhead` has in flight. It also limits the memory for replies, of 700,000 bytes
each."""
RECORDS_MAX = 100_000
"""Maximum number of records in one request. Without it, a reply could have any number of empty records."""


class Part(NamedTuple):
    """A storage node's reply to a read request, together with the decoded batches that it contains."""

    answer: VolumeReadReplied
    batches: list[VolumeRedoBatch]
    """The batches in `answer`, decoded. `ReadAhead` needs at least one."""


class Read(Protocol):
    """The type of the function with which the class `ReadAhead` reads stored batches from storage nodes."""

    def __call__(self, first_lsn: int, last_lsn: int, *, turn: int) -> Coroutine[Any, Any, Part | None]:
        """Reads the batches from `first_lsn` on that fit into one reply. Returns None if no node has them.

        `turn` is the number of the request. It is used to distribute the requests over the nodes.
        """


class _Question(NamedTuple):
    first_lsn: int
    last_lsn: int
    answer: asyncio.Task[Part | None]


class ReadAhead:
    """Prefetches batches up to `last_lsn` from the storage nodes, with parallel requests. Call `close` at the end.

    A request takes long because it waits for the bus, and for a node that is busy with an fsync. So several requests
    are in flight, each for about as many records as fit into one reply. They are distributed over the nodes that have
    the records.
    """

    def __init__(self, read: Read, last_lsn: int) -> None:
        self._read = read
        self._last_lsn = last_lsn
        self._questions: collections.deque[_Question] = collections.deque()
        self._records = 0
        """Estimated number of records in a full reply; 0 if unknown."""
        self._aligned = True
        """False if batches are so large and uneven that replies to estimated ranges would overlap a lot. Then only one
        request is in flight."""
        self._turn = 0

    async def next(self, lsn: int) -> Part | None:
        """Returns the next reply of a storage node, with the batches from `lsn` on; None if no node has these batches.

        Replies are requested in advance. If the request failed, its error is raised here.
        """
        while self._questions and not (self._aligned and self._questions[0].last_lsn >= lsn):
            self._questions.popleft().answer.cancel()
        if not self._questions or self._questions[0].first_lsn > lsn:
            # There is no request yet, or a reply did not contain its whole range. Request the missing part first.
            last_lsn = self._questions[0].first_lsn - 1 if self._questions else self._last_lsn
            self._questions.appendleft(self._ask(lsn, min(last_lsn, lsn + self._span() - 1)))
        self._ask_ahead()
        question = self._questions.popleft()
        try:
            part = await question.answer
        finally:
            question.answer.cancel()
        if part is not None:
            self._learn(question, part.batches)
        return part

    def _span(self) -> int:
        """Number of records to ask for in the next request."""
        return self._records if self._records and self._aligned else RECORDS_MAX

    def _ask(self, first_lsn: int, last_lsn: int) -> _Question:
        self._turn += 1
        answer = asyncio.create_task(self._read(first_lsn, last_lsn, turn=self._turn), name="volume-read-ahead")
        answer.add_done_callback(_retrieve_error)
        return _Question(first_lsn, last_lsn, answer)

    def _ask_ahead(self) -> None:
        while self._records and self._aligned and len(self._questions) < QUESTIONS_MAX:
            first_lsn = self._questions[-1].last_lsn + 1
            if first_lsn > self._last_lsn:
                return
            self._questions.append(self._ask(first_lsn, min(first_lsn + self._records - 1, self._last_lsn)))

    def _learn(self, question: _Question, batches: list[VolumeRedoBatch]) -> None:
        reached = batches[-1].first_lsn + len(batches[-1].payloads) - 1
        held = sum(len(batch.payloads) for batch in batches)
        size = sum(len(each) for batch in batches for each in batch.payloads)
        asked = question.last_lsn - question.first_lsn + 1
        if 4 * max(len(batch.payloads) for batch in batches) <= held:
            self._aligned = True
        elif asked <= self._records and reached != question.last_lsn:
            self._aligned = False
        if reached < question.last_lsn and size > settings.ANSWER_BYTES_MAX // 4:
            self._records = held  # the reply was full
        elif asked >= self._records and size < settings.ANSWER_BYTES_MAX // 4:
            self._records = min(2 * max(held, self._records), RECORDS_MAX)

    async def close(self) -> None:
        """Cancels all requests in flight."""
        tasks = [question.answer for question in self._questions]
        self._questions.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _retrieve_error(answer: asyncio.Task[Part | None]) -> None:
    """Marks the error of an unused request as retrieved, so that asyncio does not log it."""
    if not answer.cancelled():
        answer.exception()


# Source of a backup: the nodes of a running volume, read like by any other client.

Unreadable = (NodeUnavailableError, CorruptLogError, avro.DecodeError)


def batches_in(answer: VolumeReadReplied, registry: TypeRegistry) -> list[VolumeRedoBatch]:
    """Decodes the stored batches in a node's reply. Raises DecodeError."""
    found = (registry.decode_as(VolumeRedoBatch, value) for value in answer.batches)
    return [batch for batch in found if isinstance(batch, VolumeRedoBatch)]


class Source:
    """Reads stored batches from a volume's nodes, to back them up or to compare them with a backup."""

    def __init__(self, reader: NodeClient, registry: TypeRegistry) -> None:
        self._reader = reader
        self._registry = registry

    async def words(self) -> list[VolumeNodeAcknowledged]:
        """Asks all nodes for their status. Returns the replies, the one with the highest durable LSN first."""
        answers = await self._reader.ask_all(timeout_s=2.0)
        return sorted((answer.status for answer in answers.values()), key=lambda ack: -ack.commit_lsn)

    async def batches(self, copy: str, first_lsn: int, last_lsn: int) -> AsyncIterator[list[VolumeRedoBatch]]:
        """Yields the stored batches of the node `copy` from `first_lsn` to `last_lsn`, one reply at a time.

        Raises NodeUnavailableError, CorruptLogError or avro.DecodeError.
        """
        lsn = first_lsn
        while lsn <= last_lsn:
            answer = await self._reader.ask(
                copy, from_lsn=lsn, count=last_lsn - lsn + 1, whole_batches=True, timeout_s=10.0
            )
            found = batches_in(answer, self._registry)
            if not found:
                return
            yield found
            lsn = found[-1].first_lsn + len(found[-1].payloads)
