"""`Context` and `BatchContext`: the second argument of a handler.

A context describes the record and collects what the handler does: emitted events, table writes, timers and a reply.
These take effect only if the handler returns. The worker then commits them together with the record's offset
(`worker/committer.py`).
"""

from __future__ import annotations

import datetime
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeVar, overload

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import errors, publisher, request_reply, topics
from sixfold.bus.base import NewRecord, Record, Rows, State, TopicPartition
from sixfold.function import AnyFunction
from sixfold.process import Process
from sixfold.state import timers as state_timers
from sixfold.state import windows
from sixfold.state.table import Table, TableReader
from sixfold.telemetry import tracing
from sixfold_events import Event, Tombstone, cloudevents

T = TypeVar("T")
_REPLY_INDEX = -1_000_000
"""Index for the event id of a reply. It is far from the indexes of emitted and scheduled events, so that ids stay
unique."""


class UndeclaredEmitError(errors.DeclarationError):
    """A handler emitted an event type that its function does not list in `emits=`."""


class UndeclaredTableError(errors.DeclarationError):
    """A handler opened a table that its function does not list in `tables=`."""


class Context:
    """The second argument of a handler. It describes the record, and lets the handler emit events and use tables."""

    __slots__ = (
        "_attributes",
        "_emitted",
        "_headers",
        "_reply_event",
        "_tables",
        "_timers",
        "attempt",
        "function",
        "is_late",
        "process",
        "reader",
        "record",
        "timer_partition",
    )

    def __init__(
        self, function: AnyFunction, record: Record, process: Process, reader: TableReader, attempt: int = 1
    ) -> None:
        self.function = function
        self.record = record
        """The record as read: topic, partition, offset, key, headers, original bytes."""
        self.process = process
        self.reader = reader
        self.timer_partition: int | None = None
        """Number of the partition that stores the timers; None for that of `record`. The two may differ if `record`
        was read from the retry topic."""
        self.attempt = attempt
        """Number of this attempt, from 1. Failed attempts before a restart or a rebalance count, too."""
        self.is_late = False
        """Whether the record belongs to a window that was already closed."""
        self._attributes: cloudevents.Attributes | None = None
        # Created at first use: most handlers need few of these.
        self._emitted: list[Event | Tombstone] | None = None
        self._headers: dict[int, publisher.Headers] | None = None
        self._reply_event: Event | None = None
        self._tables: dict[str, Table] | None = None
        self._timers: dict[str, tuple[int, Event] | None] | None = None

    @property
    def attributes(self) -> cloudevents.Attributes:
        """CloudEvents attributes, read from the headers at first use."""
        if self._attributes is None:
            record = self.record
            self._attributes = cloudevents.parse_attributes(record.headers, record.timestamp_ms, record.value)
        return self._attributes

    @property
    def event_id(self) -> str:
        """Id of the event. It is the same for every delivery, so it can serve as an idempotency key."""
        return self.attributes.id or f"{self.record.topic}-{self.record.partition}-{self.record.offset}"

    @property
    def clock(self) -> clocks.Clock:
        return self.process.clock

    @property
    def data_dir(self) -> Path:
        return self.process.data_dir

    @property
    def log(self) -> structlog.stdlib.BoundLogger:
        """A logger that adds the function's name, the record's position and the correlation id to each line."""
        record = self.record
        logger: structlog.stdlib.BoundLogger = structlog.get_logger().bind(
            function=self.function.name,
            topic=record.topic,
            partition=record.partition,
            offset=record.offset,
            correlation=self.attributes.correlation_id,
        )
        return logger

    @overload
    async def resource(self, opener: Callable[[Process], Coroutine[Any, Any, T]]) -> T: ...

    @overload
    async def resource(self, opener: Callable[[Process], T]) -> T: ...

    async def resource(self, opener: Callable[[Process], Any]) -> Any:
        """Returns a resource that all functions of the process share. The first call creates it with `opener`."""
        return await self.process.resources.get(opener)

    def emit(self, *events: Event | Tombstone, headers: publisher.Headers | None = None) -> None:
        """Publishes `events` when the handler returns, each with `headers`.

        Raises UndeclaredEmitError for an event type that is not listed in `@function(emits=...)`.
        """
        for event in events:
            self._check_declared(event)
        if self._emitted is None:
            self._emitted = []
        if headers:
            publisher.encode_headers(headers)  # raises here for a reserved name
            start = len(self._emitted)
            self.headers.update({index: dict(headers) for index in range(start, start + len(events))})
        self._emitted.extend(events)

    @property
    def headers(self) -> dict[int, publisher.Headers]:
        """The headers of the events that the handler has emitted, by each event's index in the list `self.emitted`."""
        if self._headers is None:
            self._headers = {}
        return self._headers

    @property
    def timers(self) -> dict[str, tuple[int, Event] | None]:
        """Timers set by the handler: name → (due time in Unix milliseconds, event). None cancels the timer."""
        if self._timers is None:
            self._timers = {}
        return self._timers

    def schedule(self, at: datetime.datetime | datetime.timedelta, event: Event, *, name: str | None = None) -> None:
        """Publishes `event` at a time (with a time zone) or after a delay.

        The timer is durable once the handler returned. `name` identifies it: setting a timer with the same name again
        replaces it, and `unschedule` cancels it. Each partition number has its own names, so handlers of events with
        the same key share them. Raises UndeclaredEmitError, as `emit` does.
        """
        self._check_declared(event)
        if isinstance(at, datetime.timedelta):
            due_ms = clocks.now_ms(self.clock) + round(at.total_seconds() * 1000)
        elif at.tzinfo is None:
            raise errors.DeclarationError(f"{self.function.name}: {at.isoformat()} has no time zone; add one")
        else:
            due_ms = round(at.timestamp() * 1000)
        self.timers[f"{state_timers.NAMED_PREFIX}{name}" if name else f"{self._derived_id(-1 - len(self.timers))}"] = (
            due_ms,
            event,
        )

    def unschedule(self, name: str) -> None:
        """Cancels the timer `name`. Without effect if it does not exist or has fired."""
        self.timers[f"{state_timers.NAMED_PREFIX}{name}"] = None

    def _check_declared(self, event: Event | Tombstone) -> None:
        cls = event.type if isinstance(event, Tombstone) else type(event)
        if cls not in self.function.emits:
            declared = ", ".join(cls.__name__ for cls in self.function.emits) or "nothing"
            raise UndeclaredEmitError(
                f"{self.function.name} emitted {cls.__name__}, but declares {declared}; add it to emits="
            )

    def table(self, name: str) -> Table:
        """Opens the function's table `name`, limited to this record's partition. Raises UndeclaredTableError."""
        if self._tables is None:
            self._tables = {}
        if name not in self._tables:
            if name not in self.function.tables:
                declared = ", ".join(self.function.tables) or "none"
                raise UndeclaredTableError(
                    f"{self.function.name} opened table {name!r}, but declares {declared}; add it to tables="
                )
            self._tables[name] = self._open(name)
        return self._tables[name]

    def _open(self, name: str) -> Table:
        return Table(name, self.record.partition, self.reader)

    def window(self, spec: windows.Spec) -> windows.Window:
        """Opens the time windows that `spec` describes, for the partition of this record.

        The table that stores them, `spec.name`, must be listed in `tables=`.
        """
        return windows.Window(spec, self.table(spec.name), self._mark_late)

    def _mark_late(self) -> None:
        self.is_late = True

    def reply(self, event: Event) -> None:
        """Sends `event` as the reply to a request (see `Client.request`). It is sent when the handler returns.

        Returning the event from the handler does the same. Nothing is sent if the handled record is not a request.
        Raises UndeclaredEmitError if the function does not list the event's type in `replies=`.
        """
        if type(event) not in self.function.replies:
            declared = ", ".join(cls.__name__ for cls in self.function.replies) or "nothing"
            raise UndeclaredEmitError(
                f"{self.function.name} replied with {type(event).__name__}, but declares {declared}; add it to replies="
            )
        self._reply_event = event

    @property
    def reply_event(self) -> Event | None:
        """The event that the handler passed to the method `reply`; None if it has not replied."""
        return self._reply_event

    @property
    def emitted(self) -> tuple[Event | Tombstone, ...]:
        """Events that the handler emitted so far."""
        return tuple(self._emitted or ())

    @property
    def has_effects(self) -> bool:
        """Whether the handler emitted an event, replied, set a timer or opened a table."""
        return bool(self._emitted or self._tables or self._timers or self._reply_event is not None)

    @property
    def wrote_rows(self) -> bool:
        """Whether the handler changed a row of a table."""
        return any(table.writes() for table in (self._tables or {}).values())

    async def encrypt_outputs(self, encrypt: Callable[[Event], Awaitable[Event]]) -> None:
        """Encrypts the events that this handler call will publish. `encrypt` returns a copy with encrypted fields."""
        if self._emitted:
            self._emitted = [await encrypt(event) if isinstance(event, Event) else event for event in self._emitted]
        if self._reply_event is not None:
            self._reply_event = await encrypt(self._reply_event)
        for name, entry in (self._timers or {}).items():
            if entry is not None:
                self.timers[name] = (entry[0], await encrypt(entry[1]))

    def outputs(self) -> list[NewRecord]:
        """Returns the emitted events and the reply, encoded as records.

        Their ids are derived from the handled event, so a retry gives the same ids.
        """
        if not self._emitted and self._reply_event is None:
            return []
        now_ms = clocks.now_ms(self.clock)
        headers = self._headers or {}
        records = [
            self._encode(event, index, now_ms, headers.get(index)) for index, event in enumerate(self._emitted or ())
        ]
        reply = None if self._reply_event is None else self._encode_reply(self._reply_event, now_ms)
        return records if reply is None else [*records, reply]

    def _encode_reply(self, event: Event, now_ms: int) -> NewRecord | None:
        partition = request_reply.get_reply_partition(self.record)
        if partition is None:
            return None
        record = self._encode(event, _REPLY_INDEX, now_ms)
        return msgspec.structs.replace(
            record, topic=topics.REPLIES.name, key=self.event_id.encode(), partition=partition
        )

    def writes(self) -> State:
        """Returns the handler's changes to tables and timers, which are stored when the record is committed."""
        state: dict[tuple[str, int], Rows] = {}
        if self._tables:
            for name, table in self._tables.items():
                if rows := table.writes():
                    state[name, self.record.partition] = rows
        if self._timers:
            number = self.record.partition if self.timer_partition is None else self.timer_partition
            timers = {}
            for index, (name, entry) in enumerate(self._timers.items()):
                timer = None
                if entry is not None:
                    due_ms, event = entry
                    timer = state_timers.create_timer(self._encode(event, -1 - index, due_ms), due_ms=due_ms)
                timers[name] = timer
            state.update(state_timers.to_writes(number, timers))
        return state

    def continue_trace(self, traceparent: str) -> None:
        """Adds all emitted events to the trace that `traceparent` names, not to the handled record's trace."""
        self._attributes = msgspec.structs.replace(self.attributes, traceparent=traceparent)

    def _encode(
        self, event: Event | Tombstone, index: int, time_ms: int, headers: publisher.Headers | None = None
    ) -> NewRecord:
        attributes, process = self.attributes, self.process
        output_attributes = cloudevents.Attributes(
            id=self._derived_id(index),
            type=event.__event__.type,
            source=f"/functions/{self.function.name}",
            time_ms=time_ms,
            correlation_id=attributes.correlation_id or self.event_id,
            causation_id=self.event_id,
            traceparent=attributes.traceparent,
        )
        if process.tracing is not None:
            system = tracing.messaging_system(process.bus_url)
            traceparent = process.tracing.record_create_span(event.__event__.topic, system, output_attributes)
            output_attributes = msgspec.structs.replace(output_attributes, traceparent=traceparent)
        schema_prefix = process.registry.get_schema_prefix(type(event)) if isinstance(event, Event) else None
        return publisher.to_record(event, output_attributes, schema_prefix=schema_prefix, headers=headers)

    def _derived_id(self, index: int) -> str:
        record = self.record
        cause = cloudevents.source_key(record.topic, record.partition, record.offset, self.attributes)
        return cloudevents.deterministic_id(self.function.name, cause, index)


class AssignedPartition(Protocol):
    """A partition that a worker consumes, as `BatchContext` needs it: topic, number, and a reader for its tables."""

    @property
    def tp(self) -> TopicPartition: ...

    @property
    def tables(self) -> TableReader: ...


Item = tuple[Record, AssignedPartition]


class BatchContext(Sequence[Context]):
    """The contexts of a batch's records, in the order of its events::

        @function(on=OrderPlaced, emits=[OrderAccepted], batch=Batch(size=100))
        async def accept(orders: list[OrderPlaced], ctx: BatchContext) -> None:
            for index, order in enumerate(orders):
                if order.amount_cents < 0:
                    ctx.fail(index, PermanentError("a negative amount"))
                else:
                    ctx[index].emit(OrderAccepted(order_id=order.order_id))

    Events emitted through `ctx[index]` get ids derived from that record, because a redelivered batch may contain other
    records. Rows written through one record's context are visible to later records of the same partition number. Writes of
    a failed record are dropped, and the later records that could see them are passed to the handler again.
    """

    def __init__(
        self, function: AnyFunction, items: Sequence[Item], process: Process, attempts: Sequence[int] = ()
    ) -> None:
        self.function = function
        self.process = process
        self.attempts = attempts or [1] * len(items)
        """For each record, the number of its attempt, from 1. Those from a retry topic may differ from each other."""
        self.attempt = max(self.attempts, default=1)
        """The highest number in `attempts`. Failed attempts before a restart or a rebalance count, too."""
        self.items = items
        self._contexts: dict[int, Context] = {}
        self._shared: dict[tuple[str, int], dict[str, bytes | None]] = {}
        self.failures: dict[int, BaseException] = {}
        """Errors passed to `fail`, by the record's index."""

    def __len__(self) -> int:
        return len(self.items)

    @overload
    def __getitem__(self, index: int) -> Context: ...

    @overload
    def __getitem__(self, index: slice) -> list[Context]: ...

    def __getitem__(self, index: int | slice) -> Context | list[Context]:
        if isinstance(index, slice):
            return [self[position] for position in range(*index.indices(len(self)))]
        if not -len(self) <= index < len(self):
            raise IndexError(f"the batch has records 0 to {len(self) - 1}, found {index}")
        position = index % len(self)
        if position not in self._contexts:
            self._contexts[position] = _BatchItem(self, position, self._shared)
        return self._contexts[position]

    def __iter__(self) -> Iterator[Context]:
        return (self[index] for index in range(len(self)))

    def fail(self, index: int, error: BaseException) -> None:
        """Marks the record at `index` of the batch as failed.

        If it is retried in place, later records that must stay in order behind it are retried with it. With ordering
        "partition", these are the later records of its partition. With ordering "key", they are the later records with
        its key.
        """
        if not -len(self) <= index < len(self):
            raise errors.UsageError(f"the batch has records 0 to {len(self) - 1}, found {index}")
        if not isinstance(error, BaseException):
            raise errors.UsageError(
                f'expected an exception, found {error!r}; pass for example PermanentError("reason")'
            )
        self.failures.setdefault(index % len(self), error)

    @property
    def records(self) -> list[Record]:
        """The records of the batch as they were read from the bus, not decoded."""
        return [record for record, _ in self.items]

    @property
    def clock(self) -> clocks.Clock:
        return self.process.clock

    @property
    def log(self) -> structlog.stdlib.BoundLogger:
        """A logger that adds the function's name and the size of the batch to each line."""
        logger: structlog.stdlib.BoundLogger = structlog.get_logger().bind(
            function=self.function.name, records=len(self)
        )
        return logger

    async def resource(self, opener: Callable[[Process], Any]) -> Any:
        """Returns a resource, such as a client, that all functions of the process share. `opener` creates it once."""
        return await self.process.resources.get(opener)

    @property
    def is_used(self) -> bool:
        """Whether the handler asked for the context of a single record, or marked a record as failed."""
        return bool(self._contexts or self.failures)

    def outputs_and_writes(self, index: int) -> tuple[list[NewRecord], State]:
        """Returns the records to publish and the table changes that the handler made for the record at `index`.

        Both are empty if the handler did not use the context of that record.
        """
        context = self._contexts.get(index)
        return ([], {}) if context is None else (context.outputs(), context.writes())


class _BatchItem(Context):
    """The context of one record in a batch. The batch's records with the same partition number share their tables."""

    __slots__ = ("_shared",)

    def __init__(self, batch: BatchContext, position: int, shared: dict[tuple[str, int], dict[str, bytes | None]]):
        record, partition = batch.items[position]
        super().__init__(batch.function, record, batch.process, partition.tables, batch.attempts[position])
        self.timer_partition = partition.tp.partition
        self._shared = {name: shared.setdefault((name, partition.tp.partition), {}) for name in batch.function.tables}

    def _open(self, name: str) -> Table:
        return _SharedTable(name, self.record.partition, self.reader, self._shared[name])


class _SharedTable(Table):
    """A table as one record of a batch sees it. It also shows the uncommitted writes of the batch's earlier records.

    The method `writes` returns only the writes of this one record.
    """

    def __init__(self, name: str, partition: int, reader: TableReader, shared: dict[str, bytes | None]) -> None:
        super().__init__(name, partition, reader)
        self._writes = shared
        self._own: dict[str, bytes | None] = {}

    def _write(self, key: str, data: bytes | None) -> None:
        super()._write(key, data)
        self._own[key] = data

    def writes(self) -> Rows:
        return {key.encode(): value for key, value in self._own.items()}
