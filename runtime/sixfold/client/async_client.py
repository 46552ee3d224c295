"""`Client`: publishes events, sends requests, reads tables and controls runs, in an event loop."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import random
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, overload

import msgspec
import structlog

from sixfold import errors, publisher, topics
from sixfold.bus import reader
from sixfold.bus.base import (
    LATEST,
    Bus,
    BusError,
    BusRejectedError,
    NewRecord,
    Position,
    Record,
    TopicPartition,
    UnknownTopicError,
)
from sixfold.client import topic_reader
from sixfold.concurrency.pending_replies import PendingReplies
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.invocation import request_reply
from sixfold.machine import clock as clocks
from sixfold.state import queries
from sixfold.workflows import client as workflow_client
from sixfold.workflows.client import Resumption, RunHandle, WorkflowClient
from sixfold.workflows.declaration import Workflow
from sixfold_events import AnyEvent, Event
from sixfold_events.classes.event import require_event
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import RequestFailed

if TYPE_CHECKING:
    from sixfold import encryption
    from sixfold.declaration.functions import AnyFunction
    from sixfold.schema_registry.resolver import SchemaResolver
    from sixfold.state.queries import ReadOnlyTable, ReadOnlyWindows
    from sixfold.state.windows import Spec
    from sixfold.workflows.store import RunInfo, Status


_REPLIES_DENIED = (
    f"not authorized to read {topics.REPLIES.name}, so the request gets no reply, although it may be handled. On Kafka, "
    "add an ACL for that. In a released function, emit an event or start a child workflow instead"
)
TIMEOUT_S = 30.0
RETRY_DELAY_S = 1.0


class RequestFailedError(errors.SixfoldError):
    """A function could not handle the request. The record is in the function's dead-letter topic."""


class RequestTimeoutError(errors.SixfoldError, TimeoutError):
    """No reply arrived in time. The request may still be handled."""


class FunctionStoppedError(errors.SixfoldError):
    """A function that runs in this process handles no events any more."""


def _missing_topic_error(error: UnknownTopicError) -> UnknownTopicError:
    return UnknownTopicError(f"{error}. To create the topics of your functions, run `sixfold --app FILE topics apply`")


class Client:
    """Publishes events, sends requests, reads tables and controls runs. Use it as an async context manager."""

    def __init__(
        self,
        bus: Bus,
        registry: TypeRegistry,
        *,
        source: str = "/client",
        clock: clocks.Clock | None = None,
        rng: random.Random | None = None,
        encryptor: encryption.FieldEncryptor | None = None,
        schemas: SchemaResolver | None = None,
        create_event_id: Callable[[], str] | None = None,
        check: Callable[[], None] = lambda: None,
        around_wait: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        """Creates a request client on an open `bus`. `registry` must know the event types of requests and replies.

        `encryptor` encrypts fields, and `schemas` provides schema ids, as in the class `Publisher`. `schemas` is also
        needed to read replies from another version of the application. `check` implements the method `check`.
        `around_wait()` encloses each wait for a reply or a run. A harness moves its clock meanwhile.
        """
        self._bus = bus
        self._registry = registry
        self._clock = clock or clocks.SystemClock()
        self._partition = (rng or random.SystemRandom()).randrange(topics.REPLIES.partitions)
        self._pending = PendingReplies[Record]()
        self._read_task: asyncio.Task[None] | None = None
        self._start_lock = asyncio.Lock()
        self._check = check
        self._around_wait = around_wait
        self._workflows: dict[str, WorkflowClient] = {}
        self._encryptor = encryptor
        self._schemas = schemas
        self._publisher = publisher.Publisher(
            bus, source=source, clock=self._clock, encryptor=encryptor, schemas=schemas, create_event_id=create_event_id
        )

    async def __aenter__(self) -> Self:
        await self._start_reading()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Stops reading replies, and cancels the requests that wait for one."""
        await self._stop_reading()
        self._pending.cancel_all()
        for workflow in list(self._workflows.values()):
            await workflow.watcher.close()

    def check(self) -> None:
        """Raises FunctionStoppedError if a function of `App.running` has stopped or hangs. Call it in a health route.

        It does no I/O. A pause, an outage of the bus and dead letters do not count. Other clients run no functions, so
        their check passes.
        """
        self._check()

    async def publish(
        self,
        *events: Any,
        topic: str | None = None,
        key: object = msgspec.UNSET,
        headers: publisher.Headers | None = None,
        origin: datetime.datetime | None = None,
        event_id: str | None = None,
    ) -> list[Position]:
        """Publishes `events` without waiting for a reply. Returns their positions once they are stored.

        With `topic`, they are bytes, text or JSON. `origin` imports history with its own time, and `event_id` makes a repeated call recognizable; see `Publisher.publish`.
        """
        try:
            return await self._publisher.publish(
                *events, topic=topic, key=key, headers=headers, origin=origin, event_id=event_id
            )
        except UnknownTopicError as error:
            raise _missing_topic_error(error) from None

    async def read(self, source: str | type[AnyEvent], value_type: object = Any) -> list[Any]:
        """Returns the events of a class, or the values of a topic, ordered by partition and offset.

        `value_type` selects the decoding of a topic, as the annotation of a handler does. A deletion is None, or
        for a class of rows a `Tombstone`. Raises UnknownTopicError, DecodeError, and UsageError beyond 256 MiB.
        On Kafka, an open transaction hides the records after it. The call waits for its end, and raises
        BusUnavailableError after 60 seconds.
        """
        values = await topic_reader.read_values(self._bus, self._registry, self._schemas, source, value_type)
        if self._encryptor is None:
            return values
        return [await self._encryptor.decrypt(value) if isinstance(value, Event) else value for value in values]

    async def request(self, event: AnyEvent, *, timeout_s: float = TIMEOUT_S) -> Any:
        """Publishes `event` and returns the reply of a function.

        Encrypted fields are encrypted in the request and decrypted in the reply. Raises RequestFailedError if the
        function failed, RequestTimeoutError after `timeout_s`, and the errors of `Bus.publish`.
        """
        event = require_event(event)
        record = await self._publisher.record(event)
        identifier = cloudevents.parse_attributes(record.headers).id
        headers = [*record.headers, (request_reply.HEADER, b"%d" % self._partition)]
        request = NewRecord(
            topic=record.topic, value=record.value, key=record.key, headers=headers, timestamp_ms=record.timestamp_ms
        )
        try:
            with self._around_wait(), self._pending.expect(identifier) as future:
                async with asyncio.timeout(timeout_s):
                    await self._start_reading()
                    await self._bus.publish([request])
                    reply = await self._decode(await future)
        except UnknownTopicError as error:
            raise _missing_topic_error(error) from None
        except TimeoutError:
            raise RequestTimeoutError(
                f"no reply to {event.__event__.type} within {timeout_s:g} s; check that a function with "
                f"replies= for it is running (`sixfold status`; `sixfold up` needs --app for it). The request may still "
                f"be handled (event {identifier})"
            ) from None
        if isinstance(reply, RequestFailed):
            raise RequestFailedError(f"{reply.function} failed: {reply.error_type}: {reply.message}")
        return reply if self._encryptor is None else await self._encryptor.decrypt(reply)

    @overload
    def table[T](
        self, function: AnyFunction, name: str, value_type: type[T], *, partition: int | None = None
    ) -> ReadOnlyTable[T]: ...

    @overload
    def table(
        self, function: AnyFunction, name: str, value_type: object = ..., *, partition: int | None = None
    ) -> ReadOnlyTable[Any]: ...

    def table(
        self, function: AnyFunction, name: str, value_type: object = Any, *, partition: int | None = None
    ) -> ReadOnlyTable[Any]:
        """Opens a table of `function` for reading its committed rows. The function need not run.

        Values have the type that `tables={name: TYPE}` declares, or else `value_type`. A shared table needs `partition`.
        On Kafka, the first read copies a partition to the data directory. Raises UsageError for an undeclared table.
        """
        return queries.open_table(self._bus, self._clock, function, name, value_type, partition)

    def window(self, function: AnyFunction, spec: Spec, *, partition: int | None = None) -> ReadOnlyWindows:
        """Opens the windows `spec` of `function` for reading the open ones, as `table` does for rows."""
        return queries.open_windows(self._bus, self._clock, function, spec, partition)

    async def start[E, T](self, workflow: Workflow[E, T], event: E) -> RunHandle[T]:
        """Starts a run with `event`, which goes to the workflow alone, not to its topic. Returns once that is stored.

        If the id is in use, nothing is started; `handle.is_duplicate()` says so. So a failed call can be repeated.
        An event that differs from the one that has started the run becomes a dead letter of the workflow.
        """
        return await RunHandle.start(self._open_workflow(workflow), workflow, event)

    def get_run[T](self, workflow: Workflow[Any, T], run_id: str) -> RunHandle[T]:
        """Returns the handle of a run. It does not check that the run exists."""
        return RunHandle(self._open_workflow(workflow), workflow, run_id)

    async def list_runs(
        self,
        workflow: Workflow[Any, Any],
        *,
        status: Status | None = None,
        prefix: str = "",
        after: str | None = None,
        limit: int = 100,
    ) -> list[RunInfo]:
        """Returns up to `limit` runs whose ids begin with `prefix`, sorted by id. `after` is the last id of a page."""
        runs = self._open_workflow(workflow).reader
        return await workflow_client.list_runs(runs, status=status, prefix=prefix, after=after, limit=limit)

    async def resume_failed_runs(
        self, workflow: Workflow[Any, Any], *, since: datetime.datetime, until: datetime.datetime | None = None
    ) -> list[Resumption]:
        """Calls `RunHandle.resume` for each run that has failed from `since` to before `until`. It reads all runs."""
        since_ms = workflow_client.to_ms("since", since)
        until_ms = None if until is None else workflow_client.to_ms("until", until)
        runs = workflow_client.resume_failed_runs(self._open_workflow(workflow), since_ms, until_ms)
        return [Resumption(run.id, problem) async for run, problem in runs]

    def _open_workflow(self, workflow: Workflow[Any, Any]) -> WorkflowClient:
        if not isinstance(workflow, Workflow):
            raise errors.UsageError(
                f"expected a function with @workflow, found {getattr(workflow, 'name', workflow)!r}"
            )
        if workflow.name not in self._workflows:
            client = WorkflowClient(self._bus, self._clock, self._publisher, workflow.name, self._around_wait)
            self._workflows[workflow.name] = client
        return self._workflows[workflow.name]

    async def _start_reading(self) -> None:
        """Returns once the client reads all replies that are stored from now on."""
        async with self._start_lock:
            if self._read_task is not None:
                return
            if topics.REPLIES.name not in await self._bus.topics([topics.REPLIES.name]):
                await self._bus.create_topics([topics.REPLIES])
            started = asyncio.get_running_loop().create_future()
            self._read_task = asyncio.create_task(self._read(started), name="replies")
            try:
                await started
            except BaseException:
                await self._stop_reading()
                raise

    async def _stop_reading(self) -> None:
        task, self._read_task = self._read_task, None
        if task is not None:
            await cancel_and_wait(task, reraise=True)

    async def _read(self, started: asyncio.Future[None]) -> None:
        partition = TopicPartition(topics.REPLIES.name, self._partition)
        position: int | None = None
        while True:
            try:
                async with self._bus.assign([partition], start=LATEST) as consumer:
                    if position is None:
                        position = consumer.position(partition)
                    elif position < consumer.position(partition):  # replies were stored during the reconnection
                        await consumer.seek(partition, position)
                    if not started.done():
                        started.set_result(None)
                    async for records in reader.follow(consumer):
                        for record in records:
                            self._pending.resolve(cloudevents.parse_attributes(record.headers).causation_id, record)
                            position = record.offset + 1
            except BusError as error:
                if not started.done():
                    started.set_exception(error)
                    return
                if isinstance(error, BusRejectedError):
                    self._read_task = None
                    self._pending.fail_all(BusRejectedError(_REPLIES_DENIED))
                    return
                structlog.get_logger().warning(
                    "bus unavailable; reading replies will be retried", action="replies", reason=str(error)
                )
                await self._clock.sleep(RETRY_DELAY_S)

    async def _decode(self, record: Record) -> Event:
        event_type = cloudevents.parse_attributes(record.headers).type
        classes = self._registry.list_classes(event_type)
        if len(classes) > 1:  # a reply does not come from the topic of its class
            raise errors.ambiguous_type_error(event_type, [cls.__event__.topic for cls in classes])

        def decode() -> Event:
            return self._registry.decode(record.value, record.headers)

        return decode() if self._schemas is None else await self._schemas.decode_with_lookup(decode)
