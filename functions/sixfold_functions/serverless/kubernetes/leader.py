"""Makes one controller the only writer of the catalog.

The controllers form a consumer group for the one partition of the requests, and its owner leads. The others stand by.
Each write is a transaction of that partition. So Kafka rejects the writes of a former leader, even if that was suspended
between its last check and its write.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import uuid
from collections.abc import AsyncIterator, Sequence
from importlib import metadata

import msgspec
import structlog

from sixfold import errors
from sixfold.bus.base import (
    BusError,
    BusUnavailableError,
    Consumer,
    FencedError,
    NewRecord,
    Placement,
    Record,
    TopicPartition,
)
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events import Event, Tombstone
from sixfold_functions.serverless.catalog import CONTROLLERS, LEADER, OBJECT_STORE, STATUS, STORE, VERSIONS, Catalog
from sixfold_functions.serverless.host.host import retry
from sixfold_functions.serverless.model import Controller
from sixfold_functions.serverless.requests import requests
from sixfold_functions.serverless.requests.plan import ConflictError
from sixfold_functions.serverless.requests.requests import PARTITION, Call, Reply
from sixfold_functions.shared.catalog import create_publisher

GROUP = "serverless.controller"
_STORES = (STORE, STATUS, OBJECT_STORE)
_VISIBILITY_POLL_S = 0.005
_VISIBILITY_TIMEOUT_S = 30.0


class DeposedError(errors.SixfoldError):
    """Another controller leads now. This one must end, because what it has in memory is outdated."""


class Leader:
    """Implements `Writer` for a controller in `namespace`. Call `open`, `wait_for_election`, and then `serve`."""

    _consumer: Consumer

    def __init__(self, process: Process, namespace: str) -> None:
        self._process = process
        self._identity = Controller(id=uuid.uuid4().hex, namespace=namespace)
        self._locks: collections.defaultdict[str, asyncio.Lock] = collections.defaultdict(asyncio.Lock)
        self._committing = asyncio.Lock()
        self._records: collections.deque[Record] = collections.deque()
        self._offset = 0
        """That of the first request without a reply."""
        self._is_confirmed = False
        """Whether it is known that no other controller has led, and that no write of this one is still open."""
        self.has_joined = False
        """Whether it leads, or stands by for a controller that does."""
        self._is_assigned = False
        self._is_deposed = False

    @contextlib.asynccontextmanager
    async def open(self, member: str) -> AsyncIterator[None]:
        """Is a candidate during the block. Raises UsageError if the catalog belongs to others, and BusError."""
        bus = self._process.require_bus()
        await bus.create_topics([requests.TOPIC, *(store.topic for store in _STORES)])
        self._require_own(await STORE.read(self._process))
        seniority = Placement(
            priority=-clocks.now_ms(self._process.clock)
        )  # a new candidate does not depose the leader
        consumer = bus.subscribe(GROUP, [PARTITION.topic], listener=self, member=member, tables=(), placement=seniority)
        async with consumer as self._consumer:
            yield

    def _require_own(self, catalog: Catalog) -> None:
        versions = catalog[VERSIONS].values()
        if local := sorted({version.application for version in versions if not version.code.image}):
            raise errors.UsageError(
                f"expected a bus for the controller, found one on which `sixfold up` runs {local[0]}; use another "
                "Kafka cluster, or delete those applications first"
            )
        if catalog.controller and catalog.controller.namespace != self._identity.namespace and versions:
            raise errors.UsageError(
                f"the applications on this bus run in the namespace {catalog.controller.namespace}, not in "
                f"{self._identity.namespace}; install the controller there, or delete its applications first"
            )

    async def wait_for_election(self) -> None:
        """Returns when this controller leads, and all writes of the last one are visible or rejected."""
        while True:
            try:
                await self._fetch()
                async with self._committing:
                    if self._is_assigned:
                        return await self._take_over()
                self.has_joined = (await STORE.read(self._process, age_s_max=1.0)).controller is not None
            except (BusUnavailableError, FencedError) as error:
                structlog.get_logger().warning("cannot lead yet", action="controller.waiting", reason=str(error))
                await self._process.clock.sleep(1.0)

    async def _take_over(self) -> None:
        self._offset = self._records[0].offset if self._records else self._consumer.position(PARTITION)
        await self._commit([])
        self._require_own(await STORE.read(self._process))
        event = STORE.to_event(CONTROLLERS.put(LEADER, self._identity))
        await self._commit([await create_publisher(self._process, STORE.topic.name).record(event)])
        await STORE.read(self._process)  # `serve` accepts a recent view, which must not name the last leader
        self.has_joined = True

    async def serve(self) -> None:
        """Replies to requests until cancelled. Raises DeposedError."""
        await retry(self._process, self._serve)
        raise _deposed_error()

    async def require_leadership(self) -> None:
        """Raises DeposedError if another controller has taken over, and BusError."""
        if not self._is_own(await STORE.read(self._process)):
            raise _deposed_error()

    async def _serve(self) -> None:
        while self._is_own(await STORE.read(self._process, age_s_max=1.0)):
            await self._fetch()
            while self._records and not self._is_deposed:
                record = self._records[0]
                if reply := await self._handle(record):
                    reply = msgspec.structs.replace(reply, sixfold_version=metadata.version("sixfold"))
                    await self._write([NewRecord(PARTITION.topic, msgspec.json.encode(reply))], record.offset + 1)
                if self._records and self._records[0] is record:  # a rebalance empties the queue
                    self._records.popleft()

    async def _fetch(self) -> None:
        fetched = await self._consumer.fetch()
        self._records += fetched.get(PARTITION, ())

    async def _handle(self, record: Record) -> Reply | None:
        """Returns None for a record that is no call. Raises BusError."""
        try:
            header = msgspec.json.decode(record.value or b"", type=_Header)
        except msgspec.DecodeError:
            return None
        if header.type != Call.__name__:
            return None
        try:
            request = msgspec.json.decode(record.value or b"", type=Call).request
            age_s = (clocks.now_ms(self._process.clock) - record.timestamp_ms) / 1000
            if age_s > requests.LIFETIME_S:
                raise errors.UsageError(f"the request was {age_s:.0f} s old; check the clock, and try again")
            if isinstance(request, requests.Start) and not request.plan.candidate.code.image:
                raise errors.UsageError("expected an image, found an archive; use `sixfold release --image IMAGE`")
            await requests.apply(self._process, request)
        except msgspec.DecodeError as error:
            return Reply(header.id, f"the controller cannot read the request ({error}); use its version of Sixfold")
        except BusUnavailableError:
            raise
        except errors.SixfoldError as error:
            return Reply(header.id, str(error), isinstance(error, ConflictError))
        structlog.get_logger().info("applied a request", action="request.applied", request=type(request).__name__)
        return Reply(header.id)

    @contextlib.asynccontextmanager
    async def lock(self, topic: str) -> AsyncIterator[None]:
        """Raises BusUnavailableError unless this controller leads."""
        async with self._locks[topic]:
            async with self._committing:
                await self._confirm()
            if not self._is_own(await STORE.read(self._process)):
                raise _not_leading_error()
            yield

    async def publish(self, topic: str, events: Sequence[Event | Tombstone]) -> None:
        publisher = create_publisher(self._process, topic)
        await self._write([await publisher.record(event) for event in events])

    async def _write(self, records: Sequence[NewRecord], offset: int | None = None) -> None:
        async with self._committing:
            await self._confirm()
            self._offset = self._offset if offset is None else offset
            self._is_confirmed = False  # if the commit fails or is cancelled, it may still complete
            await self._commit(records)
            self._is_confirmed = True

    async def _confirm(self) -> None:
        """After a rebalance or a failed write: waits for the result of all writes, and looks who leads."""
        if self._is_deposed or not self._is_assigned:
            raise _not_leading_error()
        if not self._is_confirmed:
            await self._commit([])
            if not self._is_own(await STORE.read(self._process)):
                raise _not_leading_error()
            self._is_confirmed = True

    def _is_own(self, catalog: Catalog) -> bool:
        self._is_deposed |= catalog.controller != self._identity
        return not self._is_deposed

    async def _commit(self, records: Sequence[NewRecord]) -> None:
        """Returns when `records` are readable; without any, when all earlier writes are. Raises BusError."""
        try:
            await self._consumer.commit(records=records, offsets={PARTITION: self._offset}, atomic=True)
        except FencedError as error:
            raise _not_leading_error() from error
        topics = {record.topic for record in records} or {store.topic.name for store in _STORES}
        await self._wait_until_readable([TopicPartition(topic, 0) for topic in topics])

    async def _wait_until_readable(self, partitions: Sequence[TopicPartition]) -> None:
        """Brokers show a transaction shortly after they have confirmed its commit."""
        bus = self._process.require_bus()
        deadline_s = self._process.clock.monotonic() + _VISIBILITY_TIMEOUT_S
        for partition, written in (await bus.written_offsets(partitions)).items():
            while (await bus.offsets(partition)).end < written.end:
                if self._process.clock.monotonic() > deadline_s:
                    raise BusUnavailableError(f"a transaction in {partition.topic} does not end")
                await self._process.clock.sleep(_VISIBILITY_POLL_S)

    async def on_assigned(self, partitions: Sequence[TopicPartition]) -> None:
        self._is_assigned = PARTITION in partitions

    async def on_revoked(self, partitions: Sequence[TopicPartition]) -> None:
        await self.on_lost(partitions)

    async def on_lost(self, partitions: Sequence[TopicPartition]) -> None:
        self._is_assigned = False
        async with self._committing:  # so no commit spans a rebalance
            self._is_confirmed = False
            self._records.clear()  # they are fetched again


class _Header(msgspec.Struct):
    type: str
    id: str


def _deposed_error() -> DeposedError:
    return DeposedError("another controller has taken over; this one ends, and stands by after its restart")


def _not_leading_error() -> BusError:
    return BusUnavailableError("this controller does not lead now")
