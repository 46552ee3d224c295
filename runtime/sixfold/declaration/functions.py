"""`@function` and `Function`: a handler with what it consumes, emits and guarantees.

A `Function` is frozen data and can still be called like its handler. `@function` registers it nowhere: `app.py` groups
functions, `worker/worker.py` runs them, and `worker/failures/retry.py` decides about failed records. This module also defines
the classes of the options, such as `Batch` and `Retry`, and rejects declarations that contradict themselves.
"""

from __future__ import annotations

import abc
import contextlib
import datetime
import functools
import inspect
import itertools
import re
import types
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, Final, Literal, NamedTuple, Protocol, cast, get_args, overload

from sixfold import errors, row_codec
from sixfold.bus import own_events
from sixfold.bus.base import EARLIEST, LATEST, Start
from sixfold.declaration import event_options, filter_types, filters, handler_types, rates, schedule, topic_patterns
from sixfold.declaration.event_options import Broadcast, KeyFunction, NewKey
from sixfold.declaration.handler_types import accepts_arguments
from sixfold.declaration.window_specs import Spec
from sixfold_events import AnyEvent, Event, Tombstone, is_event_class
from sixfold_events.classes import models
from sixfold_events.classes.event import EVENT_CLASS_HINT, EventDefinitionError, Key, get_encrypted_fields, list_paths
from sixfold_events.classes.options import reject_unknown
from sixfold_events.records import plain
from sixfold_events.types.system import ScheduleFired


@dataclass(frozen=True, kw_only=True)
class Batch:
    """How many records one call of the handler gets, as in Lambda's event source mappings.

    The handler is called once the batch has `size` records or `bytes_max` bytes, or `window_s` after its first record
    arrived.
    """

    size: int = 100
    """1 to 10,000, as Lambda's BatchSize."""
    window_s: float = 0.5
    """0 to 300 seconds. Lambda's default for Kafka is 500 ms. 0 takes the records that are available now."""
    bytes_max: int = 6_000_000
    """Total size of the values, plus 200 bytes for each record; the default is Lambda's payload limit. A single record
    may be larger."""
    bisect: bool | None = None
    """Split a failed batch in two halves and retry each, which isolates a bad record. Lambda's
    BisectBatchOnFunctionError. Without it, all records of the batch become dead letters. By default it is on, unless
    the batch is `repeatable`."""
    repeatable: bool = False
    """Commit each batch before its call, so that a repeated call gets the same records and the same `ctx.batch_id`. A
    batch then has the records of one partition. See docs/guides/batches.md."""

    def __post_init__(self) -> None:
        if self.bisect is None:
            object.__setattr__(self, "bisect", not self.repeatable)


@dataclass(frozen=True, kw_only=True)
class Breaker:
    """A circuit breaker: stops calling the handler while a dependency is down.

    While the breaker is open, the function's partitions are paused. Records wait in order and use up no attempt. After
    each pause, one record is tried. That is an attempt of this record, by the rules of `Retry.attempts_max`.
    """

    failure_threshold: int = 5
    """The breaker opens after this many failed attempts in a row."""
    reset_timeout_s: float = 5.0
    """How long the breaker stays open at first. The time doubles after each failed trial."""
    pause_max_s: float = 300.0
    on: tuple[type[BaseException], ...] = (errors.TemporaryError, OSError, TimeoutError)
    """Exceptions that count as a failure of a dependency. Other exceptions neither open nor close the breaker."""


@dataclass(frozen=True, kw_only=True)
class PerKey:
    """Limits for the calls of each key. Keys take free slots in turns, and `TemporaryError(delay_s=…)` pauses one key."""

    concurrency: int = 1
    """Calls of one key at a time. More than one needs `key_by=`: only events with one original key then stay in order."""
    rate: str | None = None
    """Calls of one key, such as "50/s". After a restart or a rebalance, each key first waits for one interval."""

    @functools.cached_property
    def interval_s(self) -> float:
        """Time between two calls of a key; 0 without a rate. Raises FunctionDefinitionError."""
        rate = _parse_rate(self.rate)
        return 0.0 if rate is None else rate.interval_s


Mode = Literal["in_place", "topic"]


class _DefaultLimit(int):
    """The default of `Retry.attempts_max`. Its class tells it from the same number that a user has given."""


_ATTEMPTS_MAX = _DefaultLimit(10)


@dataclass(frozen=True, kw_only=True)
class Retry:
    """How often and when a failed record is retried before it goes to the dead-letter topic."""

    attempts_max: int = _ATTEMPTS_MAX
    """Attempts in total, including the first. The default is Lambda's limit for Kafka sources with an on-failure
    destination. Unless a number is given, an outage uses no attempts for up to an hour: `ConnectionError` or
    `TemporaryError` for two different records, with no success between them."""
    backoff_s: float = 0.2
    """Wait before the second attempt. The wait doubles after each further attempt."""
    backoff_max_s: float = 30.0
    """Longest wait between two attempts."""
    jitter: float = 0.2
    """Share by which each wait is randomly longer or shorter, so that failed records are not all retried at the same
    moment."""
    mode: Mode = "in_place"
    """Where a record waits for its next attempt. `in_place`: in its partition; records that must stay in order wait
    behind it. `topic`: outside its partition; it returns through the topic `NAME.retry`, and later records are handled
    meanwhile."""
    age_max_s: float | None = None
    """A record older than this, by its timestamp, goes to the dead-letter topic instead of being tried. None: no
    limit."""
    breaker: Breaker | None = None
    """Pauses the function while a dependency is down."""
    on_failure: str | None = None
    """The dead-letter topic. None: `NAME.dlq`."""

    @property
    def has_own_limit(self) -> bool:
        """Whether `attempts_max` was given. It then also holds in an outage."""
        return not isinstance(self.attempts_max, _DefaultLimit)

    @property
    def validation_error(self) -> str:
        """Error message for the first invalid value; empty if all values are valid."""
        if self.mode not in get_args(Mode):
            return f"mode={self.mode!r}, expected one of {', '.join(get_args(Mode))}"
        if self.attempts_max < 1:
            return f"attempts_max is {self.attempts_max}, expected 1 or more; the first attempt counts"
        if not (self.backoff_s >= 0 and self.backoff_max_s >= 0):  # also true for NaN
            return (
                f"backoff_s is {self.backoff_s:g} and backoff_max_s {self.backoff_max_s:g}, expected 0 or more seconds"
            )
        if not 0 <= self.jitter <= 1:
            return f"jitter is {self.jitter:g}, expected a share from 0 to 1"
        if self.age_max_s is not None and self.age_max_s <= 0:
            return f"age_max_s is {self.age_max_s:g}, expected more than 0 seconds, or None"
        return ""


@dataclass(frozen=True)
class TableSpec:
    """A table with its options, as an item of `tables=`: `TableSpec("rates", Decimal, shared=True)`."""

    name: str
    type: Any = Any
    """The type of its values."""
    _: KW_ONLY
    shared: bool = False
    """Whether its rows belong to no key: each partition has its own copy, which all its events share. In other tables,
    a row's key must be the event's key, or begin with it and `/`."""
    standby: bool = False
    """Keep standby replicas on Kafka: each worker copies the rows of partitions that other workers own. A takeover needs
    all state of a partition, so this includes the function's other tables, its windows and its timers."""


@dataclass(frozen=True, kw_only=True)
class TimeOrder:
    """`ordering="time"` with options."""

    delay_s: float = 1.0
    """How long an event waits for earlier events that have not reached the log yet."""


DEDUPE_S = 300.0
"""Five minutes, the deduplication interval of SQS FIFO queues."""


@dataclass(frozen=True, kw_only=True)
class EffectivelyOnce:
    """`delivery="effectively-once"` with options."""

    dedupe_s: float = DEDUPE_S
    """How long the id of a handled event is remembered, to skip its duplicates."""


@dataclass(frozen=True, kw_only=True)
class ExactlyOnce:
    """`delivery="exactly-once"` with options."""

    dedupe_s: float = DEDUPE_S
    """How long the id of a handled event is remembered, to skip its duplicates."""


class Workers(NamedTuple):
    """The range of worker processes that the system runs for a released function."""

    min: int
    """With 0, the function sleeps while it has no work."""
    max: int
    """It never gets more workers than it has partitions."""


WorkerCount = int | tuple[int, int]
ONE_WORKER = Workers(1, 1)
"""The default with stored state, which moves whenever the workers change."""
STATELESS_WORKERS = Workers(1, 6)
"""The default without stored state. A topic has six partitions by default."""
WORKERS_MAX = 64


def parse_workers(name: str, workers: object, default: Workers) -> Workers:
    """Converts the option `workers=` of the function `name`. Raises FunctionDefinitionError."""
    if workers is None:
        return default
    counts = tuple(workers) if isinstance(workers, list | tuple) else (workers, workers)
    is_pair = len(counts) == 2 and all(type(count) is int for count in counts)
    if not is_pair or not 0 <= counts[0] <= counts[1] or not 1 <= counts[1] <= WORKERS_MAX:
        raise FunctionDefinitionError(
            f"{name}: workers={workers!r}, expected a number from 1 to {WORKERS_MAX}, or a minimum and a maximum as in "
            "workers=(0, 6)"
        )
    return Workers(*counts)


def is_async(target: Callable[..., Any]) -> bool:
    """Whether `target` is defined with `async def`, also below a decorator or as the method `__call__`."""
    layers = (target, inspect.unwrap(target), type(target).__call__)
    return any(inspect.iscoroutinefunction(layer) or inspect.isasyncgenfunction(layer) for layer in layers)


def format_callable(target: object) -> str:
    """Returns the name of a handler, an opener or a hook. It never shows arguments, which may be secret."""
    target = getattr(target, "func", target)  # of `functools.partial`
    return getattr(target, "__name__", None) or f"an instance of {type(target).__name__}"


BY_KEY_SUFFIX = ".by-key"
PAUSE_SUFFIX = ".sixfold-pause"
HANDLED_SUFFIX = ".dlq-handled"
RATE_SUFFIX = ".sixfold-rate"
PARTITIONERS_SUFFIX = ".sixfold-partitioners"
INTERNAL_TOPIC_SUFFIXES = (
    ".dlq",
    ".retry",
    ".changelog",
    BY_KEY_SUFFIX,
    PAUSE_SUFFIX,
    HANDLED_SUFFIX,
    RATE_SUFFIX,
    PARTITIONERS_SUFFIX,
)
"""Suffixes of topics that belong to a function. Topic patterns do not match such a topic."""
TIMERS_TABLE = "sixfold-timers"
"""Table in which `state/timers.py` stores scheduled events. Functions cannot declare it."""
SEEN_TABLE = "sixfold-seen"
"""Table in which `state/deduplication.py` stores the ids of handled events. Functions cannot declare it."""
NAMED_TIMERS_TABLE = "sixfold-named-timers"
"""Table without rows. Its partition count is read by `state/copartitioning.py`. Functions cannot declare it."""
PROGRESS_TABLE = "sixfold-progress"
"""Table with the checkpoints of time order (`worker/event_time/`). Functions cannot declare it."""
GROUPS_TABLE = "sixfold-groups"
"""Table in which `NAME.key-by` stores the key under which it has last copied each row. Functions cannot declare it."""
INTERNAL_TABLES = (TIMERS_TABLE, SEEN_TABLE, NAMED_TIMERS_TABLE, PROGRESS_TABLE, GROUPS_TABLE)

Ordering = Literal["partition", "key", "none", "time"]
DecryptErrorPolicy = Literal["error", "keep"]
Delivery = Literal["at-least-once", "effectively-once", "exactly-once"]
StartName = Literal["earliest", "latest"]
Opener = Callable[..., Any]
"""Opens a resource. It takes no argument, or the `Process`. See docs/reference/applications.md#openers."""
Hook = Callable[[Any, Any], Any]
"""A generator function `hook(event, ctx)`, async or plain. The handler runs at its `yield`."""
EventTypes = type[AnyEvent] | types.UnionType | Sequence[type[AnyEvent]]
Topics = str | re.Pattern[str] | EventTypes | Sequence[str | re.Pattern[str] | type[AnyEvent]]
TableDeclaration = str | TableSpec | Sequence[str | TableSpec] | Mapping[str, Any]


ALL: Final = Broadcast.ALL
"""In `key_by=`, in place of a field: each partition of the function gets every event of this type. For such an event,
the handler may only write tables."""
PER_PARTITION: Final = Broadcast.PER_PARTITION
"""Like `ALL`, but the handler may have outputs. Each partition has its own, for example one event for each of its rows."""
KeyOption = Key | Broadcast | Callable[..., Any]
KeyBy = KeyOption | Mapping[Any, KeyOption]


class DuplicateFunctionError(errors.SixfoldError):
    """Two functions of an app, or on one bus, have the same name. They would share a consumer group."""


class FunctionDefinitionError(errors.SixfoldError, TypeError):
    """A function's declaration contradicts itself. The message names the function and the fix."""


@dataclass(frozen=True, kw_only=True, eq=False)  # compared by identity: fields may hold unhashable values
class Function[**P, R]:
    """A handler with its declaration. Calling it calls the handler."""

    name: str
    """Name in the consumer group, logs, metrics and command line, for example `pipeline.source`."""
    handler: Callable[P, R]
    on: tuple[type[Event], ...]
    """Event types that the function consumes. A topic of plain records has a `PlainType`."""
    raw_topics: tuple[str, ...] = ()
    """Topics whose records the handler gets undecoded, as `Record`. `on` is then empty."""
    emits: tuple[type[Event], ...] = ()
    """Event types that the handler may emit, and a `PlainType` for each topic or pattern to which it may write values.
    Any other output raises UndeclaredEmitError."""
    replies: tuple[type[Event], ...] = ()
    """Event types that the handler may return as the reply to a request; see `request_reply.py`."""
    reads: tuple[type[Event], ...] = ()
    """Event types whose topics the handler reads itself, in addition to its input. `sixfold generate acls` grants the
    access."""
    deletes: tuple[type[Event], ...] = ()
    """Event types from whose topics the handler deletes records. `sixfold generate acls` grants that, and access to the
    progress of the functions that consume them. Only Sixfold's own functions set it."""
    topic_patterns: tuple[str, ...] = ()
    """If set, the event types are read from all topics that match, instead of their own; see `topic_patterns.py`."""
    key_by: Mapping[type[Any], NewKey] = field(default_factory=dict)
    """Event types that the function gets under another key, each with the fields or the function of that key, or `ALL`.
    The function `NAME.key-by` copies them to the topic `NAME.by-key`."""
    ordering: Ordering = "partition"
    """What is handled in order: the records of a partition, the records of a key, or nothing."""
    has_default_ordering: bool = False
    """Whether `ordering=` was left out. `topology.py` rejects that if the state would depend on a lag."""
    delay_s: float = TimeOrder.delay_s
    """With `ordering="time"`: how long an event waits for earlier events that have not reached the log yet."""
    concurrency: int = 1
    """Maximum number of handlers that run at once in a worker, over all partitions. With `ordering="partition"`, at
    most one per partition."""
    workers: Workers = STATELESS_WORKERS
    """How many processes run it after `sixfold release`, depending on its load. `sixfold run` is always one worker."""
    retry: Retry = field(default_factory=Retry)
    timeout_s: float = 60.0
    """Time limit of one attempt. After it, the attempt is cancelled and counts as failed."""
    start: Start = EARLIEST
    """Where a consumer group without committed offsets starts."""
    has_default_start: bool = False
    """Whether the declaration has no `start=`."""
    tables: tuple[str, ...] = ()
    """Tables that `ctx.table` may open. They exclude `ordering="none"`."""
    table_types: Mapping[str, Any] = field(default_factory=dict)
    """The type of the values of each table that declares one, as in `tables={"totals": Decimal}`."""
    shared_tables: tuple[str, ...] = ()
    """Those of `tables` whose rows belong to no key: each partition has its own copy, which all its events share. In
    other tables, a row's key must be the event's key, or begin with it and `/`."""
    windows: tuple[Spec, ...] = ()
    """Windows that `ctx.window` may open; see `window_specs.py`. They need `ordering="time"`. Each is stored in the
    table with its name, which `@function` adds to `tables`."""
    timers: bool = False
    """Whether the handler may call `ctx.schedule` and `ctx.unschedule`. On Kafka, that takes two changelogs. See
    docs/guides/scheduling.md."""
    standby: bool = False
    """Keep standby replicas on Kafka: each worker copies the table rows of partitions that other workers own. After a
    rebalance it then reads only the last seconds of changes. Without effect on the embedded bus, which stores the state
    itself."""
    batch: Batch | None = None
    """If set, the handler is called as `handler(events, ctx)` with several events; see `sixfold.BatchContext`."""
    filter: tuple[filters.Pattern, ...] = ()
    """Event filters; see `filters.py`. A record is handled if it matches at least one of them, or if there are none."""
    rate: rates.Rate | None = None
    """Limit on the calls of the handler over all workers. Each attempt counts, and a batch is one call. See
    docs/guides/rate-limits.md."""
    per_key: PerKey | None = None
    """Limits for each key. They need `ordering="key"`, which is their default without tables and timers."""
    cpu_bound: bool = False
    """Run a sync handler in `concurrency` separate processes instead of threads. A timeout kills the process."""
    delivery: Delivery = "at-least-once"
    """What happens after a crash or when an event arrives twice.

    - `at-least-once`: a record may be handled again. It then emits events with the same ids.
    - `effectively-once`: an event is skipped if one with the same source and id was handled within `dedupe_s`.
    - `exactly-once`: in addition, emitted events, table rows and the offset are committed in one transaction, also on
      Kafka. Consumers must read committed records only."""
    has_default_delivery: bool = False
    """Whether the declaration has no `delivery=`."""
    dedupe_s: float = DEDUPE_S
    """How long the id of a handled event is remembered, in seconds. The time that a duplicate waits in a backlog does not
    count. Older ids are dropped earlier if more than 2 million newer events arrived in partitions of the same number.
    Each event takes about 20 bytes of memory."""
    on_decrypt_error: DecryptErrorPolicy = "error"
    """What happens to an event with an encrypted field that this process may not decrypt. `error`: it goes to the
    dead-letter topic. `keep`: the handler gets an `EncryptedValue`."""
    tombstones: bool = False
    """Whether the handler also gets deletions of keys: a `sixfold.Tombstone` in place of an event. Without it, records
    without a value are skipped, with a warning."""
    takes_none: bool = False
    """Whether the handler gets None in place of a `Tombstone`."""
    every: schedule.Schedule | None = None
    """Schedule on which the handler is called with a `ScheduleFired` event, in addition to its input."""
    resources: tuple[Opener, ...] = ()
    """Openers of the resources that `ctx.resource` may return. They are opened in this order, before the first event."""
    around: tuple[Hook, ...] = ()
    """Hooks that run around each call of the handler. The first is the outermost."""
    returns_value: bool = False
    """Whether the handler's return annotation has a type that is no event: a result for direct invocations."""
    prepare: Callable[[Any], Awaitable[None]] | None = None
    """Awaited with the `BatchContext` before each call of a batch handler. Its duration does not count toward
    `timeout_s`."""
    summary: str = ""
    """First paragraph of the handler's docstring, as one line."""
    handles_wrong_partition: bool = False
    """Whether the handler itself rejects an event whose key belongs to another partition. For other functions with
    state by key, such an event stops the worker. Set it where an untrusted publisher could stop the function this
    way."""
    extension: Callable[[Any], Any] | None = None
    """Creates the object that handles records in place of `handler`; see `worker/processing/extension.py`."""
    background: Callable[[Any, Any, Any], Any] | None = None
    """Creates the work that each worker does beside the handler; see `worker/control/background.py`."""
    awaits: tuple[AnyFunction, ...] = ()
    """A timer fires only after these functions have handled what their topics held at its due time."""
    has_small_buffers: bool = False
    """Whether its worker holds few records and rows in memory; see `WorkerSettings.shrink_buffers`."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return self.handler(*args, **kwargs)

    @functools.cached_property
    def call(self) -> Callable[[Any, Any], Any]:
        """The handler as a function of `(event, ctx)`, also if it takes fewer arguments."""
        handler: Callable[..., Any] = self.handler
        count = handler_types.count_arguments(handler)
        return handler if count == 2 else lambda *arguments: handler(*arguments[:count])

    @functools.cached_property
    def takes_only_event(self) -> bool:
        return handler_types.count_arguments(self.handler) == 1

    @functools.cached_property
    def plain_inputs(self) -> tuple[plain.PlainType, ...]:
        """The classes of the topics from which it reads plain records."""
        return tuple(filter(plain.is_plain, self.on))

    @property
    def parks_keys(self) -> bool:
        """Whether the records of a slow key can stay in the log (`worker/fetching/parking.py`)."""
        return self.ordering == "key" and self.batch is None

    @property
    def has_repeatable_batches(self) -> bool:
        return self.batch is not None and self.batch.repeatable

    @functools.cached_property
    def overlaps_calls(self) -> bool:
        """Whether several calls of one key can run at once, so that only the records of an original key stay in order."""
        return self.per_key is not None and self.per_key.concurrency > 1

    @functools.cached_property
    def has_key_fields(self) -> bool:
        """Whether the key of an input can come from its fields or from a `Tombstone`, and not only from its record."""
        return self.tombstones or any(cls.__event__.key for cls in self.on)

    @functools.cached_property
    def plain_outputs(self) -> tuple[str, ...]:
        """The topics and patterns to which it writes plain records."""
        return tuple(dict.fromkeys(cls.__event__.topic for cls in self.emits if plain.is_plain(cls)))

    @functools.cached_property
    def default_output(self) -> Any:
        """The class of the topic that gets a value if the call names none; None unless there is exactly one."""
        is_only_topic = len(self.plain_outputs) == 1 and not self.output_patterns
        return plain.get_type(*self.plain_outputs) if is_only_topic else None

    @functools.cached_property
    def output_patterns(self) -> tuple[str, ...]:
        """Those of `plain_outputs` that have wildcards. A worker creates a matching topic at its first use."""
        return tuple(filter(topic_patterns.has_wildcard, self.plain_outputs))

    @property
    def module(self) -> str:
        """Name of the module that defines the handler."""
        return self.handler.__module__

    @property
    def breaker(self) -> Breaker | None:
        """Its circuit breaker, if it has one."""
        return self.retry.breaker

    @property
    def on_failure(self) -> str | None:
        """The dead-letter topic that it declares, if any."""
        return self.retry.on_failure

    @property
    def calls_user_code(self) -> bool:
        """Whether the resources and hooks of its app apply to it. A Lambda handler has no context for them."""
        return bool(self.on)

    @property
    def has_plain_code(self) -> bool:
        """Whether its plain hooks run in a thread."""
        return not is_async(self.handler) and not self.cpu_bound

    @property
    def filtered_classes(self) -> tuple[type[Event], ...]:
        """The types to which `filter` applies."""
        return tuple(cls for cls in self.on if cls is not ScheduleFired)

    @functools.cached_property
    def row_classes(self) -> tuple[type[Event], ...]:
        """The consumed types with `rows=True`."""
        return tuple(cls for cls in self.on if cls.__event__.rows)

    def is_regrouped(self, cls: type[Event]) -> bool:
        """Whether `key_by=` gives the events of `cls` another key than their own."""
        key = self.key_by.get(cls, ALL)
        if isinstance(key, Broadcast | KeyFunction):
            return isinstance(key, KeyFunction)
        return list_paths(key) != list_paths(cls.__event__.key)

    def find_consumed(self, topic: str, output: type[Event]) -> list[type[Event]]:
        """Returns the classes as which it reads the outputs of the class `output` in `topic`, which can be a pattern."""
        classes = []
        for cls in (cls for cls in self.on if cls is not ScheduleFired):
            is_same_type = plain.is_plain(cls) or plain.is_plain(output) or cls.__event__.type == output.__event__.type
            patterns = [cls.__event__.topic] if plain.is_plain(cls) or not self.topic_patterns else self.topic_patterns
            matches = (pattern for pattern in patterns if topic_patterns.may_overlap(pattern, topic))
            if is_same_type and any(pattern == topic or not self._is_own_output(topic) for pattern in matches):
                classes.append(cls)
        return classes

    @functools.cached_property
    def foreign_topics(self) -> dict[str, bool]:
        """Whether a topic with one of `INTERNAL_TOPIC_SUFFIXES` belongs to no function; see `worker/control/foreign_topics.py`."""
        return {}

    def _is_excluded(self, topic: str) -> bool:
        """Whether the function's patterns leave out `topic`."""
        return is_internal_topic(topic, self.foreign_topics) or self._is_own_output(topic)

    def _is_own_output(self, topic: str) -> bool:
        """Whether it writes `topic`, and could not skip its own outputs there by their type."""
        own_topics = {*self.plain_outputs, *(self.output_topics if self.plain_inputs else ())}
        if topic in (self.dead_letter_topic, self.retry_topic):
            return True
        # With on="raw.*" and emits="*", the inputs are the narrower set.
        narrower = [name for name in own_topics if not topic_patterns.select(self.topic_patterns, name)]
        return topic_patterns.is_match(topic, *narrower)

    @property
    def has_inbox(self) -> bool:
        """Whether the handler itself is transactional. One that only calls transactional code shows that in its call."""
        return getattr(self.handler, "has_inbox", None) is True

    @property
    def guarded_topics(self) -> tuple[str, ...]:
        """Topics and patterns whose existing events `changes.check_start` checks before the function first reads them."""
        if not self.has_inbox or self.start.at == "latest":
            return ()
        topics = (cls.__event__.topic for cls in self.filtered_classes if cls not in self.key_by)
        return self.topic_patterns or tuple(dict.fromkeys(topics))

    @property
    def earliest_topics(self) -> tuple[str, ...]:
        """Topics that it first reads from their beginning, whatever `start` is."""
        return ()

    @property
    def topics(self) -> tuple[str, ...]:
        """Topics that the function consumes, without duplicates. With `topic_patterns`, only that of its schedule."""
        if self.topic_patterns:
            return () if self.every is None else (ScheduleFired.__event__.topic,)
        return tuple(dict.fromkeys((*map(self.get_input_topic, self.on), *self.raw_topics)))

    def get_input_topic(self, cls: type[Event]) -> str:
        """Returns the topic from which the function reads the event type `cls`, unless it has `topic_patterns`."""
        return self.by_key_topic if cls in self.key_by else cls.__event__.topic

    @property
    def by_key_topic(self) -> str:
        """Topic from which the function reads the event types in `key_by`."""
        return self.name + BY_KEY_SUFFIX

    @property
    def event_classes(self) -> tuple[type[Event], ...]:
        """The classes that its process must know to decode and encode the function's events."""
        return tuple(itertools.filterfalse(plain.is_plain, (*self.on, *self.emits, *self.replies, *self.reads)))

    @property
    def written_classes(self) -> tuple[type[Event], ...]:
        """Those of `event_classes` that it emits or replies with."""
        return tuple(itertools.filterfalse(plain.is_plain, (*self.emits, *self.replies)))

    @property
    def output_topics(self) -> tuple[str, ...]:
        """Topics of the events that the function emits, without duplicates and without `output_patterns`."""
        topics = dict.fromkeys(cls.__event__.topic for cls in self.emits)
        return tuple(topic for topic in topics if topic not in self.output_patterns)

    def resolve_outputs(self, names: Collection[str]) -> tuple[str, ...]:
        """Returns `output_topics`, and those of the topics `names` that match `output_patterns`."""
        matches = topic_patterns.select(names, *self.output_patterns)
        return tuple(dict.fromkeys((*self.output_topics, *itertools.filterfalse(is_reserved_topic, matches))))

    @property
    def feedback_topics(self) -> frozenset[str]:
        """Topics on which a time-ordered function consumes event types that it emits, for example from its timers."""
        if self.ordering != "time":
            return frozenset()
        topics = set()
        for output in self.emits:
            for cls in self.find_consumed(output.__event__.topic, output):
                names = (output.__event__.topic, cls.__event__.topic)
                if cls not in self.key_by and (
                    name := next(itertools.filterfalse(topic_patterns.has_wildcard, names), "")
                ):
                    topics.add(name)
        return frozenset(topics)

    @property
    def retry_topic(self) -> str:
        """Topic for records that return to this function: delayed retries and redriven dead letters.

        With `Retry(mode="in_place")`, it exists only after a dead letter was redriven.
        """
        return f"{self.name}.retry"

    @property
    def uses_retry_topic(self) -> bool:
        """Whether a failed record waits for its next attempt outside its partition, and returns via a retry topic."""
        return self.retry.mode == "topic"

    @property
    def orders_redrives(self) -> bool:
        """Whether a redrive must not follow a later event of its key. A workflow waits for the redrive of a message."""
        return self.ordering != "none" and not self.uses_retry_topic and self.extension is None

    @property
    def checks_redrives(self) -> bool:
        """Whether a worker searches the log before a redrive, for a later event or for a duplicate."""
        return self.orders_redrives or (self.skips_duplicates and self.extension is None)

    @property
    def sources(self) -> tuple[str, ...]:
        """Returns the topics that the function always reads: its input topics, and its retry topic if it uses one."""
        return (*self.topics, self.retry_topic) if self.uses_retry_topic else self.topics

    def resolve_sources(self, names: Collection[str]) -> tuple[str, ...]:
        """Returns the topics that the function consumes, if `names` are the topics on the bus.

        These are its declared topics, the topics that match its patterns, and its retry topic if that is used or
        exists. Patterns do not match the topics that belong to a function, such as dead-letter topics, nor its own
        plain outputs.
        """
        topics = [
            name
            for name in (topic_patterns.select(names, *self.topic_patterns) if self.topic_patterns else ())
            if (name in self.topic_patterns or not self._is_excluded(name)) and name not in self.topics
        ]
        if not self.uses_retry_topic and self.retry_topic in names:
            topics.append(self.retry_topic)
        return (*topics, *self.sources)

    @property
    def has_keyed_state(self) -> bool:
        """Whether the function stores state that later events find by their key.

        Named timers do not count, because `timers=True` does not say whether timers have names.
        """
        return bool(self.tables) or self.skips_duplicates

    @functools.cached_property
    def is_join(self) -> bool:
        """Whether events of several types share its state by key. The requests to a service of Sixfold do not count."""
        classes = self.filtered_classes
        are_requests = all(own_events.list_topics([cls]) for cls in classes)
        return len(classes) > 1 and len(self.tables) > len(self.shared_tables) and not are_requests

    @property
    def skips_duplicates(self) -> bool:
        """Whether the function remembers the ids of handled events for `dedupe_s`."""
        return self.delivery != "at-least-once"

    @functools.cached_property
    def broadcast_types(self) -> frozenset[bytes]:
        """The event types of which each partition gets a copy, as in the header `ce_type`."""
        return frozenset(cls.__event__.type.encode() for cls, key in self.key_by.items() if isinstance(key, Broadcast))

    @property
    def dead_letter_topic(self) -> str:
        """Topic for records that the function could not handle."""
        return self.on_failure or f"{self.name}.dlq"


def is_internal_topic(name: str, is_foreign: Mapping[str, bool]) -> bool:
    """Whether `name` may belong to a function, so that no pattern of `on=` matches it."""
    return name.endswith(INTERNAL_TOPIC_SUFFIXES) and not is_foreign.get(name)


def is_reserved_topic(name: str) -> bool:
    """Whether `name` belongs to Kafka, to the framework or to a function, so that no pattern of `emits=` includes it."""
    return name.endswith(INTERNAL_TOPIC_SUFFIXES) or name.startswith(("__", "system."))


class _FunctionDecorator[**Options](Protocol):
    """The type of `function`: it takes a handler, or options."""

    @overload
    def __call__[**P, R](self, handler: Callable[P, R], /) -> Function[P, R]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__[**P, R](
        self, *args: Options.args, **kwargs: Options.kwargs
    ) -> Callable[[Callable[P, R]], Function[P, R]]: ...


def _allow_no_parentheses[**Options](with_options: Callable[Options, Any]) -> _FunctionDecorator[Options]:
    @functools.wraps(with_options)
    def call(*arguments: Any, **options: Any) -> Any:
        if not arguments:
            return with_options(**options)  # type: ignore[call-arg]
        handler = arguments[0]
        if options or len(arguments) > 1 or isinstance(handler, type) or not callable(handler):
            raise FunctionDefinitionError(
                "expected only keyword arguments; write @function or @function(on=OrderPlaced)"
            )
        return with_options()(handler)  # type: ignore[call-arg]

    return cast("_FunctionDecorator[Options]", call)


@_allow_no_parentheses
@reject_unknown(FunctionDefinitionError)
def function[**P, R](
    *,
    on: Topics = (),
    emits: Topics = (),
    replies: EventTypes = (),
    reads: EventTypes = (),
    name: str | None = None,
    key_by: KeyBy | None = None,
    ordering: Ordering | TimeOrder | None = None,
    concurrency: int = 1,
    workers: WorkerCount | None = None,
    retry: Retry | None = None,
    timeout_s: float = 60.0,
    start: Start | StartName | datetime.datetime | None = None,
    tables: TableDeclaration = (),
    windows: Spec | Sequence[Spec] = (),
    timers: bool = False,
    resources: Opener | Sequence[Opener] = (),
    around: Hook | Sequence[Hook] = (),
    batch: Batch | None = None,
    filter: filters.Pattern | Sequence[filters.Pattern] = (),  # noqa: A002 (Lambda's word for it)
    rate: str | None = None,
    per_key: PerKey | None = None,
    cpu_bound: bool = False,
    delivery: Delivery | EffectivelyOnce | ExactlyOnce | None = None,
    on_decrypt_error: DecryptErrorPolicy = "error",
    every: str | datetime.timedelta | schedule.Schedule | None = None,
) -> Callable[[Callable[P, R]], Function[P, R]]:
    """Declares a handler `handler(event)` or `handler(event, ctx)`, async or sync. Sync handlers run in a thread::

        @function(on="orders", emits="orders-large")
        def keep_large(order: dict) -> dict | None:
            return order if order["cents"] > 100_000 else None

    Options are explained at the fields of `Function`. In addition:

    - `on`: topics, patterns such as "orders.*" or `re.compile(…)`, or event types. The annotation of the handler's first
      parameter selects the decoding: `bytes`, `str`, JSON as `dict` or `list`, a model, or event types, which are also
      the default of `on`. With `None` or `Tombstone` in the annotation, the handler also gets deletions.
    - `emits`: topics, patterns or event types. A returned value goes to the only topic; a list is one JSON array,
      unless its items are events. Without a topic, the event types of the return annotation are added.
    - `ordering`: by default "time" for functions with `windows` or `key_by`, and "partition" for others. A function
      with state must set it if the order of its input depends on another function, or if it uses `ttl_s` or named
      timers; see docs/guides/order-and-time.md. `TimeOrder(delay_s=5)` is "time" with another delay than one second.
    - `workers`: `(min, max)`, or one number for both. By default `(1, 6)`, but 1 with `tables`, `windows` or a
      `delivery` that skips duplicates. See docs/guides/scaling.md.
    - `key_by`: a field or a function, or one for each type, as in `{Order: "customer", Rate: ALL}`; see
      docs/guides/co-partitioning.md.
    - `replies`: the handler may return an event of these types. It is sent to the caller of `Client.request`.
    - `tables`: a name or a `TableSpec`, several of them, or a mapping from names to the types of their values.
    - `cpu_bound`: the function must be defined at the top level of its module and cannot have tables.
    - `delivery`: by default "effectively-once" for functions with `tables`, `windows`, `ordering="time"`, or `key_by`
      and `timers`, because handling an event twice would corrupt their rows or timers, and "at-least-once" for others. A
      function with both `batch` and `emits` has no default.
      `EffectivelyOnce` and `ExactlyOnce` set another `dedupe_s` than 300 seconds.
    - `every`: a cron expression in UTC, a `timedelta`, or a `Cron` with a time zone.
    - `rate`: for example "50/s", "100/10s", "600/m", "1/h" or "1000/d".
    - `start`: "earliest" (the default), "latest" or a time with a zone.

    Raises FunctionDefinitionError if the declaration contradicts itself.
    """
    specs = _to_specs(windows)
    table_specs = _to_table_specs(tables)
    ordering_name, delay_s = _parse_ordering(ordering)
    if ordering is None and per_key is not None and not (table_specs or specs or timers):
        ordering_name = "key"
    delivery_name, dedupe_s = _parse_delivery(delivery)
    has_time_order = ordering_name == "time" or (ordering_name is None and key_by and timers)
    has_state = table_specs or specs or has_time_order  # without tables, time order is for timers

    def declare(handler: Callable[P, R]) -> Function[P, R]:
        function_name = name or format_callable(handler).replace("_", "-")
        event, result = handler_types.read_annotations(handler)
        reply_types = event_options.list_items(replies)
        try:
            consumed, patterns = event_options.Inputs(())
            if on or every is None or any(map(is_event_class, event.members)):
                consumed, patterns = event_options.select_inputs(on, event, is_batch=batch is not None)
            emitted = event_options.select_outputs(emits, reply_types, result)
            new_keys = (_list_record_keys(consumed) if has_state else {}) | event_options.select_keys(key_by, consumed)
        except (EventDefinitionError, ValueError) as error:
            raise FunctionDefinitionError(f"{function_name}: {error}") from None
        if every is not None and ScheduleFired not in consumed:
            consumed = (*consumed, ScheduleFired)
        takes_none = event.is_optional(is_batch=batch is not None) and not event.mentions(Tombstone)
        declared = Function(
            name=function_name,
            handler=handler,
            on=consumed,
            emits=emitted,
            replies=reply_types,
            reads=event_options.list_items(reads),
            topic_patterns=patterns,
            ordering=ordering_name or ("time" if specs or new_keys else "partition"),
            key_by=new_keys,
            has_default_ordering=ordering is None,
            delay_s=delay_s,
            concurrency=concurrency,
            retry=retry or Retry(),
            timeout_s=timeout_s,
            start=EARLIEST if start is None else parse_start(start),
            has_default_start=start is None,
            tables=(*(table.name for table in table_specs), *(spec.name for spec in specs)),
            table_types={table.name: table.type for table in table_specs if table.type is not Any},
            shared_tables=tuple(table.name for table in table_specs if table.shared),
            windows=specs,
            timers=timers,
            resources=to_tuple(resources),
            around=to_tuple(around),
            returns_value=any(
                not is_event_class(member) and member not in (Event, Tombstone) for member in result.members
            ),
            standby=any(table.standby for table in table_specs),
            batch=batch,
            filter=(filter,) if isinstance(filter, Mapping) else tuple(filter),
            rate=_parse_rate(rate),
            per_key=per_key,
            cpu_bound=cpu_bound,
            delivery=delivery_name or ("effectively-once" if has_state else "at-least-once"),
            has_default_delivery=delivery is None,
            dedupe_s=dedupe_s,
            on_decrypt_error=on_decrypt_error,
            tombstones=takes_none or _has_tombstones(consumed, event),
            takes_none=takes_none,
            every=_parse_schedule(every),
            summary=(inspect.getdoc(handler) or "").partition("\n\n")[0].replace("\n", " "),
        )
        default_workers = ONE_WORKER if declared.has_keyed_state else STATELESS_WORKERS
        declared = replace(declared, workers=parse_workers(function_name, workers, default_workers))
        if declared.cpu_bound and declared.resources:
            raise FunctionDefinitionError(
                f"{function_name}: cpu_bound=True cannot have resources=, because the handler runs in another process; "
                "load what it needs in its module, or in a function with @functools.cache"
            )
        check(declared)
        _check_annotations(declared, event, result)
        if batch is not None and not batch.repeatable and declared.emits and delivery is None:
            raise _batch_delivery_error(declared)
        return declared

    return declare


def _batch_delivery_error(function: AnyFunction) -> FunctionDefinitionError:
    return FunctionDefinitionError(
        f"{function.name}: batch= with emits= needs delivery=, because a repeated event can be in another batch. If an "
        'emitted event covers several events, such as a sum, set delivery="exactly-once". If each belongs to one event, '
        f'delivery="{function.delivery}" is enough'
    )


def _parse_ordering(ordering: Ordering | TimeOrder | None) -> tuple[Ordering | None, float]:
    """Returns the name of `ordering`, and its `delay_s`."""
    return ("time", ordering.delay_s) if isinstance(ordering, TimeOrder) else (ordering, TimeOrder.delay_s)


def _parse_delivery(delivery: Delivery | EffectivelyOnce | ExactlyOnce | None) -> tuple[Delivery | None, float]:
    """Returns the name of `delivery`, and its `dedupe_s`."""
    if isinstance(delivery, EffectivelyOnce):
        return "effectively-once", delivery.dedupe_s
    if isinstance(delivery, ExactlyOnce):
        return "exactly-once", delivery.dedupe_s
    return delivery, DEDUPE_S


def _has_tombstones(consumed: Iterable[type[Event]], annotation: handler_types.Annotation) -> bool:
    """Whether the handler gets the deletions of classes without `rows=True`.

    A class of rows needs `Tombstone` in the annotation anyway. Beside one, it applies to other classes only if one of
    them is compacted.
    """
    declarations = [cls.__event__ for cls in consumed if is_event_class(cls)]
    others = [declared for declared in declarations if not declared.rows]
    has_rows = len(others) < len(declarations)
    is_compacted = any(declared.topic_options.compact for declared in others)
    return annotation.mentions(Tombstone) and (is_compacted or not has_rows)


def extend(function: AnyFunction, resources: tuple[Opener, ...], around: tuple[Hook, ...]) -> AnyFunction:
    """Returns `function` with the `resources` and hooks of its app before its own. Raises FunctionDefinitionError."""
    if not (resources or around) or not function.calls_user_code:
        return function
    if function.background is not None:  # the handler of a relay is Sixfold's own
        around = ()
    extended = replace(function, resources=(*resources, *function.resources), around=(*around, *function.around))
    _check_resources_and_hooks(extended)
    return extended


def to_tuple[T](value: T | Sequence[T]) -> tuple[T, ...]:
    """Returns the items of an option that takes one item, or a list or tuple of them."""
    return tuple(value) if isinstance(value, list | tuple) else (cast("T", value),)


def _check_annotations(
    function: Function[Any, Any], event: handler_types.Annotation, result: handler_types.Annotation
) -> None:
    """Raises FunctionDefinitionError if the handler's annotations contradict the options."""
    rejected = [cls.__name__ for cls in function.on if not plain.is_plain(cls) and not event.accepts(cls)]
    annotated = filter(is_event_class, event.members)
    missing = [member.__name__ for member in annotated if not any(issubclass(cls, member) for cls in function.on)]
    undeclared = [member.__name__ for member in result.members if _is_undeclared_model(member, function)]
    if function.batch is None and event.is_list and not function.plain_inputs:
        problem = "the handler takes a list, but batch= is not set; add batch=Batch()"
    elif function.batch is not None and not event.is_list and _has_event_types(function, event):
        problem = "with batch=, the handler gets a list of events; annotate its first parameter with list[…]"
    elif function.batch is not None and any(map(is_event_class, result.members)):
        problem = "a batch handler cannot return events, because each belongs to one record; use ctx[index].emit"
    elif undeclared and not function.plain_outputs and any(map(is_event_class, result.members)):
        problem = (
            f"the handler returns events, but {', '.join(undeclared)} is no event type; declare it with event_type(…)"
        )
    elif rejected:
        members = " | ".join(map(format_callable, event.members))
        problem = f"it consumes {', '.join(rejected)}, but the handler's event is annotated as {members}; correct one"
    elif missing:
        problem = f"the handler's event is annotated as {', '.join(missing)}, which on= lacks; add it, or remove on="
    elif function.row_classes and not (event.accepts(Tombstone) or function.takes_none):
        name = function.row_classes[0].__name__
        problem = f"{name} has rows=True, so the handler also gets deletions; annotate its event as {name} | Tombstone"
    else:
        return
    raise FunctionDefinitionError(f"{function.name}: {problem}")


def _has_event_types(function: Function[Any, Any], event: handler_types.Annotation) -> bool:
    return any(map(is_event_class, event.members)) or any(cls.hints != (Any,) for cls in function.plain_inputs)


def _is_undeclared_model(cls: Any, function: Function[Any, Any]) -> bool:
    """Whether `cls` is a Struct or a model, and neither an event type nor a base class of one that `function` sends."""
    if not models.has_fields(cls) or is_event_class(cls) or cls is Tombstone:
        return False
    return not any(issubclass(output, cls) for output in (*function.emits, *function.replies))


def _to_table_specs(tables: TableDeclaration) -> tuple[TableSpec, ...]:
    if isinstance(tables, Mapping):
        return tuple(TableSpec(name, value_type) for name, value_type in tables.items())
    items = (tables,) if isinstance(tables, str | TableSpec) else tables
    return tuple(item if isinstance(item, TableSpec) else TableSpec(item) for item in items)


def _to_specs(windows: Spec | Sequence[Spec]) -> tuple[Spec, ...]:
    specs = tuple(windows) if isinstance(windows, list | tuple) else (windows,)
    for spec in specs:
        if not isinstance(spec, Spec):
            raise FunctionDefinitionError(
                f"windows= contains {spec!r}, expected Tumbling(…), Hopping(…), Sliding(…) or Session(…)"
            )
    return cast("tuple[Spec, ...]", specs)


def _list_record_keys(classes: Iterable[type[Event]]) -> dict[type[Any], NewKey]:
    """Returns the `key_by=` for keys that are records. Their bytes select the partition, but state needs their text."""
    declarations = {cls: cls.__event__ for cls in classes if is_event_class(cls)}
    return {cls: declared.key for cls, declared in declarations.items() if declared.key and declared.has_record_key}


def parse_start(start: Start | StartName | datetime.datetime) -> Start:
    """Converts the option `start=` of `@function` to the position where a new consumer group starts reading.

    Raises FunctionDefinitionError for an unknown name, or for a time without a time zone.
    """
    if isinstance(start, Start):
        return start
    if isinstance(start, datetime.datetime):
        if start.tzinfo is None:
            raise FunctionDefinitionError(
                f"start={start.isoformat()} has no time zone; add one, for example datetime.UTC"
            )
        return Start("timestamp", round(start.timestamp() * 1000))
    names = {"earliest": EARLIEST, "latest": LATEST}
    if start not in names:
        raise FunctionDefinitionError(f'start={start!r}, expected "earliest", "latest" or a datetime with a zone')
    return names[start]


def _parse_schedule(every: str | datetime.timedelta | schedule.Schedule | None) -> schedule.Schedule | None:
    try:
        return None if every is None else schedule.parse(every)
    except schedule.ScheduleError as error:
        raise FunctionDefinitionError(f"every: {error}") from error


def _parse_rate(rate: str | None) -> rates.Rate | None:
    try:
        return None if rate is None else rates.parse(rate)
    except ValueError as error:
        raise FunctionDefinitionError(str(error)) from error


class _Rule(NamedTuple):
    """A rule for the options of a function. `message` is a format string, in which `f` is the function."""

    is_broken: Callable[[Function[Any, Any]], bool]
    message: str


_RULES = (
    _Rule(lambda f: f.concurrency < 1, "concurrency is {f.concurrency}, expected 1 or more"),
    _Rule(lambda f: f.timeout_s <= 0, "timeout_s is {f.timeout_s:g}, expected more than 0 seconds"),
    _Rule(lambda f: bool(f.retry.validation_error), "retry: {f.retry.validation_error}"),
    _Rule(
        lambda f: f.cpu_bound and (inspect.iscoroutinefunction(f.handler) or bool(f.tables)),
        "cpu_bound=True needs a sync handler (def, not async def) and no tables, because it runs in another process",
    ),
    _Rule(
        lambda f: f.breaker is not None and not f.breaker.reset_timeout_s >= 0,
        "retry: breaker: reset_timeout_s is {f.breaker.reset_timeout_s:g}, expected 0 or more seconds",
    ),
    _Rule(lambda f: not 0 <= f.delay_s <= 3600, "delay_s is {f.delay_s:g}, expected 0 to 3600 seconds"),
    _Rule(
        lambda f: f.every is not None and not f.filtered_classes and bool(f.filter),
        "filter= has no effect on a schedule; add a topic with on=, or remove it",
    ),
    _Rule(
        lambda f: f.on_decrypt_error == "keep" and not any(map(get_encrypted_fields, f.on)),
        'on_decrypt_error="keep" has no effect, because no consumed type has an encrypted field; remove it',
    ),
    _Rule(
        lambda f: f.breaker is not None and not f.breaker.on,
        "retry: breaker: on= is empty, so it would never open; name exceptions, or remove breaker=",
    ),
    _Rule(
        lambda f: f.ordering == "time" and f.batch is not None,
        'ordering="time" cannot take batches, because windows close and timers fire between two events. It is the default '
        'with key_by= and windows=. Remove batch=, or, without windows, set ordering="partition"',
    ),
    _Rule(
        lambda f: f.ordering == "time" and f.retry.mode == "topic",
        'ordering="time" needs Retry(mode="in_place"), because records from a retry topic arrive out of order',
    ),
    _Rule(
        lambda f: bool(f.key_by and f.topic_patterns),
        "key_by= cannot be combined with a pattern in on=, or with another topic than that of the event type; read "
        "them in another function, and emit their events with key=",
    ),
    _Rule(
        lambda f: f.workers.min == 0 and any(map(topic_patterns.is_regex, f.topic_patterns)),
        "the host of a sleeping function runs no regular expression; write the pattern with *, or keep one worker",
    ),
    _Rule(
        lambda f: len({cls.__event__.topic for cls in f.row_classes}) < len(f.row_classes),
        "expected one class of rows for each topic, found several; a deletion does not name its class, so merge them",
    ),
    _Rule(
        lambda f: bool(f.row_classes and f.filter),
        "filter= would keep the old version of a row that no longer matches; let the handler treat such a row as deleted",
    ),
    _Rule(
        lambda f: bool(f.row_classes) and (f.ordering == "none" or f.uses_retry_topic or f.retry.age_max_s is not None),
        'each change of a row must be handled, in its order; remove ordering="none", Retry(mode="topic") and age_max_s',
    ),
    _Rule(
        lambda f: f.background is None and any(cls.__event__.has_record_key for cls in f.reads),
        "reads= has a class whose keys are records, so a view would miss its deletions; consume it with on=",
    ),
    _Rule(
        lambda f: f.per_key is not None and not f.parks_keys,
        'per_key= needs ordering="key" and no batch=, because each call must belong to one key, and delay no other',
    ),
    _Rule(
        lambda f: f.per_key is not None and not _fits_concurrency(f.per_key, f.concurrency),
        "{f.per_key}: expected concurrency from 1 to the function's concurrency={f.concurrency}; change one of them",
    ),
    _Rule(
        lambda f: f.overlaps_calls and not f.key_by,
        "per_key: concurrency= needs key_by=, because the events of a record's own key stay in order; name the field "
        'that has the limit, as in key_by="tenant"',
    ),
    _Rule(
        lambda f: f.overlaps_calls and bool(f.tables),
        "per_key: concurrency= cannot have tables, because two calls of a key would write one row at once; remove it",
    ),
    _Rule(
        lambda f: bool(f.per_key and f.breaker and issubclass(errors.TemporaryError, f.breaker.on)),
        "with per_key=, TemporaryError pauses one key, but the breaker would pause all; remove it, or name only the "
        "errors of a system that all keys need in Breaker(on=…)",
    ),
    _Rule(lambda f: f.dedupe_s < 1, "dedupe_s is {f.dedupe_s:g}, expected 1 or more seconds"),
    _Rule(
        lambda f: f.delivery == "effectively-once" and f.ordering == "none",
        'delivery="effectively-once" needs ordering "partition" or "key", so that two deliveries of one event do not '
        "run at once",
    ),
    _Rule(
        lambda f: f.ordering == "key" and f.retry.mode == "topic",
        'ordering="key" needs Retry(mode="in_place"), because later events of a key do not wait for one that is '
        'retried through a topic; or set ordering="none"',
    ),
    _Rule(
        lambda f: bool(f.windows) and f.ordering != "time",
        'windows need ordering="time", found {f.ordering!r}; remove ordering=',
    ),
    _Rule(
        lambda f: any(spec.has_result for spec in f.windows) and not f.emits,
        "a window has result=, but emits= is empty; add the topic or the type of the result to emits=",
    ),
    _Rule(
        lambda f: f.timers and not f.emits,
        "timers=True, but emits= is empty; add the topics or the types of the scheduled events",
    ),
    _Rule(
        lambda f: bool(f.tables) and f.retry.mode == "topic",
        'tables need Retry(mode="in_place"), because records from a retry topic arrive out of order',
    ),
    _Rule(
        lambda f: bool(f.tables) and f.ordering == "none",
        'tables need ordering="partition", "key" or "time", found "none"; two handlers would write one row at once',
    ),
    _Rule(
        lambda f: bool(f.shared_tables) and f.ordering == "key",
        'shared tables need ordering="partition" or "time", found "key"; the handlers of two keys would write one row '
        "at once",
    ),
    _Rule(
        lambda f: f.batch is not None and not _is_within_limits(f.batch),
        "{f.batch}: expected size 1 to 10,000, window_s 0 to 300, and bytes_max 1 or more",
    ),
    _Rule(
        lambda f: f.batch is not None and f.batch.repeatable and bool(f.batch.bisect),
        "a repeatable batch is never split; remove bisect=True, and report a bad event with ctx.fail",
    ),
    _Rule(
        lambda f: f.batch is not None and f.batch.repeatable and f.batch.bytes_max > 32_000_000,
        "bytes_max is {f.batch.bytes_max:,}, expected at most 32,000,000, because the dead letters of a repeatable batch "
        "must fit into one commit",
    ),
    _Rule(
        lambda f: f.has_repeatable_batches and (f.uses_retry_topic or f.retry.age_max_s is not None),
        'a repeatable batch is retried whole, but Retry(mode="topic") and age_max_s apply to single records; remove them',
    ),
    _Rule(
        lambda f: f.has_repeatable_batches and bool(f.tables),
        "a repeatable batch cannot have tables, because its other events would keep what they have read from the rows "
        "of a failed one; keep the tables in another function, and let this one read its outputs",
    ),
    _Rule(
        lambda f: f.has_repeatable_batches and f.ordering == "key",
        'a repeatable batch is a range of one partition, so ordering="key" cannot spread its keys; set ordering="partition"',
    ),
    _Rule(
        lambda f: f.has_repeatable_batches and f.ordering == "partition" and _may_merge_topics(f),
        "a repeatable batch has the records of one topic, so it cannot keep the order between several; accept that with "
        'ordering="none", or declare one function for each topic',
    ),
    _Rule(
        lambda f: f.on_failure is not None and f.on_failure in f.topics,
        "on_failure={f.on_failure!r} is also consumed by the function, so failed records would loop; name another "
        "topic",
    ),
    _Rule(lambda f: ".shard-" in f.name, "'.shard-' is reserved in the name of a function; set another name="),
    _Rule(
        lambda f: not re.fullmatch(r"[A-Za-z0-9._-]{1,180}", f.name),
        "its topics are named after it, so expected 1 to 180 ASCII letters, digits, dots, underscores and dashes; set name=",
    ),
)


def check(function: Function[Any, Any]) -> None:
    """Raises FunctionDefinitionError if the declaration contradicts itself."""
    _check_types(function)
    _check_key_by(function)
    _check_distinct_types(function)
    _check_resources_and_hooks(function)
    value_types = {**function.table_types, **{spec.name: spec.aggregate_type for spec in function.windows}}
    for table in function.tables:
        if table in INTERNAL_TABLES:
            raise FunctionDefinitionError(f"{function.name}: the table name {table!r} is reserved; choose another")
        if function.tables.count(table) > 1:
            raise FunctionDefinitionError(f"{function.name}: the table {table!r} is declared twice; declare it once")
        try:
            row_codec.get_codec(value_types.get(table, Any))
        except (row_codec.RowTypeError, TypeError) as error:
            raise FunctionDefinitionError(f"{function.name}: table {table!r}: {error}") from error
    for rule in _RULES:
        if rule.is_broken(function):
            raise FunctionDefinitionError(f"{function.name}: {rule.message.format(f=function)}")
    check_filter(
        function.name, function.filter, function.filtered_classes, has_topic_patterns=bool(function.topic_patterns)
    )


def check_filter(
    name: str, patterns: Sequence[filters.Pattern], classes: Sequence[type[Event]], *, has_topic_patterns: bool = False
) -> None:
    """Raises FunctionDefinitionError for an invalid pattern, or one that does not fit the fields of `classes`."""
    try:
        filters.Filter(patterns)
        filter_types.check(patterns, classes, has_topic_patterns=has_topic_patterns)
    except filters.PatternError as error:
        raise FunctionDefinitionError(f"{name}: filter: {error}") from error


def _check_types(function: Function[Any, Any]) -> None:
    """Raises FunctionDefinitionError if the handler or an option has the wrong type."""
    name = function.name
    counts = (1, 2) if function.filtered_classes or function.raw_topics else (0, 1, 2)
    if not any(accepts_arguments(function.handler, count) for count in counts):
        signature = handler_types.get_signature(function.handler)
        raise FunctionDefinitionError(f"{name}: the handler takes {signature}, expected (event) or (event, ctx)")
    contexts = handler_types.CONTEXTS if function.batch is None else handler_types.BATCH_CONTEXTS
    takes_context = handler_types.count_arguments(function.handler) == 2
    if takes_context and (mismatch := handler_types.find_mismatch(function.handler, 1, contexts)):
        raise FunctionDefinitionError(
            f"{name}: {mismatch}; annotate it as that, or remove it. The first parameter gets the whole value, so take "
            "a model or a dict for several fields"
        )
    if _is_generator_function(function.handler):
        raise FunctionDefinitionError(f"{name}: the handler has `yield`; return a list, or call ctx.emit")
    for option in ("on", "emits", "replies", "reads"):
        for cls in getattr(function, option):
            if not is_event_class(cls):
                topic = "the name of a topic, or " if option in ("on", "emits") else ""
                raise FunctionDefinitionError(
                    f"{name}: {option}= contains {cls!r}, expected {topic}an event class: {EVENT_CLASS_HINT}"
                )
    for option, kind in (("retry", Retry), ("batch", Batch), ("breaker", Breaker), ("per_key", PerKey)):
        value = getattr(function, option)
        if value is not None and not isinstance(value, kind):
            raise FunctionDefinitionError(
                f"{name}: {option}={value!r}, expected a {kind.__name__}(…), such as sixfold.{kind.__name__}()"
            )
    for option, literal in (("ordering", Ordering), ("delivery", Delivery), ("on_decrypt_error", DecryptErrorPolicy)):
        if (value := getattr(function, option)) not in get_args(literal):
            raise FunctionDefinitionError(f"{name}: {option}={value!r}, expected one of {', '.join(get_args(literal))}")


def _is_generator_function(target: object) -> bool:
    return inspect.isgeneratorfunction(target) or inspect.isasyncgenfunction(target)


def check_resources(name: str, resources: Iterable[Opener]) -> None:
    """Raises FunctionDefinitionError, whose message starts with `name`, for an opener that cannot be called as such."""
    for opener in resources:
        is_opener = callable(opener) and (accepts_arguments(opener, 0) or accepts_arguments(opener, 1))
        if not is_opener or isinstance(opener, contextlib.ContextDecorator | contextlib.AsyncContextDecorator):
            raise FunctionDefinitionError(
                f"{name}: resources= contains {format_callable(opener)}, expected a function without "
                "parameters that opens the resource; pass the function and not its result"
            )
        if not accepts_arguments(opener, 0) and (mismatch := handler_types.find_mismatch(opener, 0, ["Process"])):
            raise FunctionDefinitionError(
                f"{name}: resources= contains {format_callable(opener)}, but {mismatch}; give it a default"
            )


def _check_resources_and_hooks(function: Function[Any, Any]) -> None:
    """Raises FunctionDefinitionError for an opener or a hook that cannot be called as such."""
    check_resources(function.name, function.resources)
    check_hooks(function.name, function.around, is_plain=function.has_plain_code)


def check_hooks(name: str, hooks: Sequence[Hook], *, is_plain: bool) -> None:
    """Raises FunctionDefinitionError unless `hooks` can run around a handler, which with `is_plain` runs in a thread."""
    for hook in hooks:
        is_generator = callable(hook) and any(map(_is_generator_function, (hook, inspect.unwrap(hook))))
        if not is_generator or not accepts_arguments(hook, 2):
            raise FunctionDefinitionError(
                f"{name}: around= contains {format_callable(hook)}, expected a function (event, ctx) with a "
                "`yield`, at which the handler runs"
            )
        if mismatch := handler_types.find_mismatch(hook, 1, handler_types.ALL_CONTEXTS):
            raise FunctionDefinitionError(
                f"{name}: around= contains {format_callable(hook)}, but {mismatch}; annotate it as that"
            )
    if is_plain:
        for outer, inner in itertools.pairwise(hooks):
            if is_async(inner) and not is_async(outer):
                raise FunctionDefinitionError(
                    f"{name}: the plain hook {format_callable(outer)} runs in the handler's thread, so it "
                    f"cannot be around the async hook {format_callable(inner)}; define both in the same way"
                )


def _check_key_by(function: Function[Any, Any]) -> None:
    """Raises FunctionDefinitionError if `key_by` cannot give a tombstone its new key."""
    for cls, key in function.key_by.items():
        needs_value = function.is_regrouped(cls) and not (isinstance(key, KeyFunction) and key.takes_record)
        if function.tombstones and needs_value and not cls.__event__.rows:
            field = f"event[{key!r}]" if isinstance(key, str) and plain.is_plain(cls) and dict in cls.hints else "KEY"
            raise FunctionDefinitionError(
                f"{function.name}: a tombstone of {cls.__name__} has no field {key!r} for key_by=. To let a deletion "
                f"keep the key of its record, pass lambda event, record: {field} if record.value else record.key. Or "
                "remove Tombstone and None from the annotation, or give each class whose events replace each other "
                "key= and rows=True"
            )


def _check_distinct_types(function: Function[Any, Any]) -> None:
    """Raises FunctionDefinitionError if neither the topic nor the type tells two consumed classes apart."""
    for first, second in itertools.combinations(dict.fromkeys(function.on), 2):
        has_same_topic = first.__event__.topic == second.__event__.topic
        is_merged = function.topic_patterns or first in function.key_by or second in function.key_by
        if first.__event__.type == second.__event__.type and (has_same_topic or is_merged):
            raise FunctionDefinitionError(
                f"{function.name}: the classes {first.__name__} of {first.__event__.topic} and {second.__name__} of "
                f"{second.__event__.topic} both have the type {first.__event__.type}; give each its own with type="
            )


def _fits_concurrency(limits: PerKey, concurrency: int) -> bool:
    """Raises FunctionDefinitionError for an invalid rate."""
    return limits.interval_s >= 0 and limits.concurrency in range(1, concurrency + 1)


def _may_merge_topics(function: Function[Any, Any]) -> bool:
    names = function.topic_patterns or {*map(function.get_input_topic, function.filtered_classes), *function.raw_topics}
    return len(names) > 1 or any(map(topic_patterns.has_wildcard, names))


def _is_within_limits(batch: Batch) -> bool:
    return 1 <= batch.size <= 10_000 and 0 <= batch.window_s <= 300 and batch.bytes_max >= 1


AnyFunction = Function[Any, Any]
Handler = Callable[..., Awaitable[Any] | Any]


class FunctionGroup:
    """A declaration that runs as several functions, such as a workflow."""

    @abc.abstractmethod
    def list_functions(self) -> list[AnyFunction]:
        """Returns its functions, without duplicates. Each call returns the same objects."""
