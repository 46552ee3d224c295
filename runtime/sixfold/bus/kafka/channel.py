"""Implements `Channel` for Kafka. For speed, it sends raw protocol requests over its own connections to the brokers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from types import TracebackType
from typing import Any, Self

import structlog
from aiokafka import errors as kafka

from sixfold import clock as clocks
from sixfold.bus import validation
from sixfold.bus.base import BusUnavailableError, NewRecord, Record, RecordTooLargeError, TopicPartition
from sixfold.bus.kafka import admin, connection, offsets, raw_protocol
from sixfold.bus.kafka.settings import KafkaSettings

# Connections to the leaders of partitions.

FAILURES = (kafka.KafkaError, OSError, TimeoutError)
"""Errors of brokers that stop or start. A retry helps."""


class Brokers:
    """A set of connections to the Kafka brokers that lead partitions.

    The class `Channel` has one set for reading and one for writing, because a broker answers the requests of a
    connection in order. A fetch that waits for records would delay writes on the same connection.
    """

    def __init__(
        self,
        admin: admin.TopicAdmin,
        settings: KafkaSettings,
        lost: Callable[[], None] = lambda: None,
    ) -> None:
        """Creates an empty set of connections to Kafka brokers. `lost` is called when a connection breaks."""
        self._admin = admin
        self._settings = settings
        self._lost = lost
        self._links: dict[int, raw_protocol.Link] = {}
        self._leaders: dict[TopicPartition, int] = {}
        self._closed = False

    def to(self, partition: TopicPartition) -> raw_protocol.Link | None:
        """Returns the open connection to the partition's leader, or None. If None, call the method `open`."""
        found = self._links.get(self._leaders.get(partition, -1))
        return found if found is not None and found.is_open else None

    async def open(self, partitions: Collection[TopicPartition]) -> str:
        """Finds the leaders of these partitions and connects to them, without retries.

        Returns an error message, or an empty string on success.
        """
        try:
            async with asyncio.timeout(self._settings.connect_timeout_s):
                cluster = await self._admin.call("looking for leaders", lambda client: _cluster(client._client))
        except (*FAILURES, BusUnavailableError) as error:
            return str(error) or type(error).__name__
        leaders = {place: cluster.leader_for_partition(place) for place in partitions}
        asked = {leader: cluster.broker_metadata(leader) for leader in leaders.values() if leader is not None}
        problems = await asyncio.gather(*(self._connect(leader, broker) for leader, broker in asked.items()))
        self._leaders.update({place: leader for place, leader in leaders.items() if leader is not None})
        lacking = [
            f"{place.topic}:{place.partition} has no leader" for place, leader in leaders.items() if leader is None
        ]
        return "; ".join(filter(None, (*lacking, *problems)))

    async def _connect(self, leader: int, broker: Any) -> str:
        if broker is None:
            return "a partition has no leader"
        if leader in self._links and self._links[leader].is_open:
            return ""
        try:
            opened = await raw_protocol.open_link(broker.host, broker.port, self._settings, self._broke)
        except FAILURES as error:
            return f"{broker.host}:{broker.port}: {str(error) or type(error).__name__}"
        known = self._links.get(leader)
        if self._closed or (known is not None and known.is_open):  # another task was faster
            opened.close()
        else:
            self._links[leader] = opened
        return ""

    def forget(self, partition: TopicPartition) -> None:
        """Forgets which broker leads the partition, because the leader may have changed."""
        self._leaders.pop(partition, None)

    def _broke(self) -> None:
        if not self._closed:
            self._lost()

    def close(self) -> None:
        """Disconnects."""
        self._closed = True
        for each in self._links.values():
            each.close()


async def _cluster(client: Any) -> Any:
    """The current metadata of the cluster."""
    await client.force_metadata_update()
    return client.cluster


# Reading: one fetch at a time, which the broker answers as soon as there is a record.

_OUT_OF_RANGE = kafka.OffsetOutOfRangeError.errno


class Inbox:
    """Reads one partition for a `Channel`, the bus's fast low-level connection.

    It sends Kafka's Fetch requests directly to the partition's leader.
    """

    def __init__(
        self,
        bootstrap: str,
        place: TopicPartition,
        offset: int | None,
        *,
        admin: admin.TopicAdmin,
        reader: offsets.OffsetReader,
        clock: clocks.Clock,
        settings: KafkaSettings,
    ) -> None:
        self._bootstrap = bootstrap
        self._place = place
        self._begin = offset
        self._offset = 0
        self._record_bytes = 0.0
        """Average stored size of the last records, including overhead."""
        self._reader = reader
        self._clock = clock
        self._settings = settings
        self._brokers = Brokers(admin, settings)

    async def begin(self) -> None:
        """Determines the first offset to read."""
        self._offset = (
            (await self._reader.ranges([self._place]))[self._place].end if self._begin is None else self._begin
        )

    def close(self) -> None:
        """Disconnects."""
        self._brokers.close()

    async def receive(self, wait_s: float, count: int) -> list[Record]:
        """Returns the next records once there are about `count` of them, or after `wait_s`."""
        deadline_s = self._clock.monotonic() + wait_s
        left_s = wait_s
        while True:
            records = await self._fetch(left_s, count)
            if records:
                return records
            left_s = deadline_s - self._clock.monotonic()
            if left_s <= 0:
                return []
            if records is None:
                await self._clock.sleep(min(left_s, self._settings.retry_backoff_ms / 1000))

    async def _fetch(self, wait_s: float, count: int) -> list[Record] | None:
        """Sends one fetch request to the partition's leader, and returns the records. None if no usable response came.

        The broker waits up to `wait_s` for about `count` records.
        """
        leader = self._brokers.to(self._place)
        if leader is None:
            await self._brokers.open([self._place])
            leader = self._brokers.to(self._place)
            if leader is None:
                return None
        request = raw_protocol.fetch(
            self._place,
            self._offset,
            wait_ms=int(wait_s * 1000),
            bytes_min=max(1, int((count - 0.5) * self._record_bytes)) if count > 1 else 1,
            bytes_max=self._settings.fetch_partition_bytes,
        )
        try:
            timeout_s = wait_s + self._settings.request_timeout_s
            found = raw_protocol.fetched(
                await leader.ask(raw_protocol.FETCH, raw_protocol.FETCH_VERSION, request, timeout_s)
            )
            if found.error == raw_protocol.NO_ERROR:
                records, self._offset = raw_protocol.records(found.records, self._place, self._offset)
                if records:
                    self._record_bytes = len(found.records) / len(records)
                return records
        except (OSError, raw_protocol.AnswerError):
            leader.close()
            return None
        await self._refused(found.error)
        return None

    async def _refused(self, code: int) -> None:
        error = kafka.for_code(code)
        if code == _OUT_OF_RANGE:
            self._offset = (await self._reader.ranges([self._place]))[self._place].start
        elif error.retriable:
            self._brokers.forget(self._place)
        else:
            doing = f"reading {self._place.topic}:{self._place.partition}"
            raise connection.translation(self._bootstrap, doing, error())


_UNKNOWN = kafka.UnknownTopicOrPartitionError.errno
_TOO_LARGE = (kafka.MessageSizeTooLargeError.errno, kafka.RecordListTooLargeError.errno)
AGAIN_MAX_S = 1.0
"""Longest wait before the last record is sent again, while no broker accepts it."""
STEADY_S = 2.0
"""A broker closes the connection at once to reject a record. If the connection ends later than this after the record
was sent, there is another cause."""


class Outbox:
    """The writing half of a channel on Kafka. It sends Produce requests directly to the leaders of partitions."""

    def __init__(self, bootstrap: str, admin: admin.TopicAdmin, clock: clocks.Clock, settings: KafkaSettings) -> None:
        self._bootstrap = bootstrap
        self._admin = admin
        self._clock = clock
        self._settings = settings
        self._brokers = Brokers(admin, settings, lost=self._send_again)
        self._last: NewRecord | None = None
        """The last record passed to `send`."""
        self._sending: asyncio.Task[None] | None = None
        self._again_s = 0.0
        self._sent_at = 0.0

    async def close(self) -> None:
        """Disconnects."""
        self._brokers.close()
        if self._sending is not None:
            self._sending.cancel()
            await asyncio.wait({self._sending})

    # Implementation of `store`.

    async def store(self, records: Sequence[NewRecord], partitions: Collection[int]) -> None:
        """Stores all `records` in each of `partitions`. Waits only for the leaders (acks=1), not for their replicas."""
        topic = records[0].topic
        for record in records:
            await self._check(record)
        start = 0
        while start < len(records):
            data, count = raw_protocol.batch(records[start:], clocks.now_ms(self._clock), self._settings.batch_bytes)
            await self._deliver(topic, partitions, data)
            start += count

    async def _check(self, record: NewRecord) -> None:
        topic = self._admin.known(record.topic) or await self._admin.find(record.topic)
        size = validation.size_bytes(record.key, record.value, record.headers)
        if size > topic.record_bytes_max:
            topic = await self._admin.again(record.topic)  # its limit may have been raised meanwhile
        if size > topic.record_bytes_max:
            raise RecordTooLargeError(
                f"a record for topic {record.topic!r} has {size} bytes, the topic allows "
                f"{topic.record_bytes_max}; make it smaller, or raise the topic's record_bytes_max"
            )

    async def _deliver(self, topic: str, partitions: Collection[int], data: bytes) -> None:
        deadline_s = self._clock.monotonic() + self._settings.publish_timeout_s
        left = {TopicPartition(topic, number) for number in partitions}
        while True:
            lacking = {place for place in left if self._brokers.to(place) is None}
            stored = await self._ask(left - lacking, data)
            left -= stored
            if not left:
                return
            problem = await self._brokers.open(left)
            if self._clock.monotonic() >= deadline_s:
                why = problem or "the broker did not store them"
                raise connection.unavailable(self._bootstrap, f"storing records in {topic}", why)
            if problem or lacking != left:
                await self._clock.sleep(self._settings.retry_backoff_ms / 1000)

    async def _ask(self, places: Collection[TopicPartition], data: bytes) -> set[TopicPartition]:
        """Sends the record batch `data` to the leaders of the partitions `places`.

        Returns the partitions that stored it.
        """
        asked: dict[raw_protocol.Link, list[TopicPartition]] = {}
        for place in places:
            leader = self._brokers.to(place)
            assert leader is not None
            asked.setdefault(leader, []).append(place)
        timeout_s = self._settings.request_timeout_s
        answers = []
        for leader, theirs in asked.items():
            request = raw_protocol.produce(
                theirs[0].topic,
                [(place.partition, data) for place in theirs],
                acks=1,
                timeout_ms=int(timeout_s * 1000),
            )
            answer = leader.ask(raw_protocol.PRODUCE, raw_protocol.PRODUCE_VERSION, request, timeout_s)
            answers.append((leader, theirs[0].topic, answer))
        stored: set[TopicPartition] = set()
        for leader, topic, answer in answers:
            try:
                codes = raw_protocol.stored(await answer)
            except (OSError, raw_protocol.AnswerError):
                leader.close()
                continue
            for number, code in codes.items():
                place = TopicPartition(topic, number)
                if code == raw_protocol.NO_ERROR:
                    stored.add(place)
                else:
                    self._brokers.forget(place)
                    await self._refused(place, code)
        return stored

    async def _refused(self, place: TopicPartition, code: int) -> None:
        """Handles the Kafka error `code` of a rejected write. Raises an error unless a retry may help."""
        error = kafka.for_code(code)
        if code == _UNKNOWN:
            await self._admin.again(place.topic)  # brokers learn of a new topic one after another
        elif code in _TOO_LARGE:
            raise RecordTooLargeError(f"the broker rejected a record for {place.topic!r} as too large")
        elif not error.retriable:
            raise connection.translation(self._bootstrap, f"storing a record in {place.topic}", error())

    # Implementation of `send`.

    def send(self, record: NewRecord) -> None:
        """Sends `record` to its partition without waiting for the result (acks=0).

        The broker sends no response; if it cannot store the record, it closes the connection.
        """
        self._last = record
        assert record.partition is not None
        leader = self._brokers.to(TopicPartition(record.topic, record.partition))
        if leader is None:
            self._send_again()
            return
        data, _ = raw_protocol.batch([record], clocks.now_ms(self._clock), self._settings.batch_bytes)
        leader.tell(
            raw_protocol.PRODUCE,
            raw_protocol.PRODUCE_VERSION,
            raw_protocol.produce(record.topic, [(record.partition, data)], acks=0, timeout_ms=0),
        )
        self._sent_at = self._clock.monotonic()

    def _send_again(self) -> None:
        if self._last is not None and (self._sending is None or self._sending.done()):
            self._sending = asyncio.create_task(self._reach(), name="channel sends again")

    async def _reach(self) -> None:
        """Reconnects to the partition's leader, and sends the most recent record again. Retries with backoff."""
        if self._clock.monotonic() - self._sent_at > STEADY_S:
            self._again_s = 0.0
        while self._last is not None:
            record = self._last
            assert record.partition is not None
            place = TopicPartition(record.topic, record.partition)
            if self._again_s:
                await self._clock.sleep(self._again_s)
            self._again_s = min(2 * self._again_s or self._settings.retry_backoff_ms / 1000, AGAIN_MAX_S)
            self._brokers.forget(place)
            why = await self._brokers.open([place])
            if self._brokers.to(place) is not None:
                self.send(self._last)
                return
            structlog.get_logger().warning(
                "the bus did not accept a record; it will be sent again",
                action="bus.channel.failed",
                topic=place.topic,
                error=why,
            )


class KafkaChannel:
    """The `Channel` on Kafka: reads the partition `place` and writes to any partition, with low delay.

    Reading starts at `offset`, or at the end of the partition if `offset` is None.
    """

    def __init__(
        self,
        bootstrap: str,
        place: TopicPartition,
        offset: int | None,
        *,
        admin: admin.TopicAdmin,
        reader: offsets.OffsetReader,
        clock: clocks.Clock,
        settings: KafkaSettings,
    ) -> None:
        self._place = place
        self._admin = admin
        self._inbox = Inbox(bootstrap, place, offset, admin=admin, reader=reader, clock=clock, settings=settings)
        self._outbox = Outbox(bootstrap, admin, clock, settings)

    async def __aenter__(self) -> Self:
        await self._admin.check(self._place)
        await self._inbox.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._inbox.close()
        await self._outbox.close()

    async def receive(self, *, wait_s: float, count: int = 1) -> list[Record]:
        return await self._inbox.receive(wait_s, count)

    async def store(self, records: Sequence[NewRecord], partitions: Sequence[int]) -> None:
        await self._outbox.store(records, partitions)

    async def send(self, record: NewRecord) -> None:
        self._outbox.send(record)
