"""Seeded faults for `sixfold.testing.Harness`: duplicates, crashes, rebalances, slow handlers::

    async with Harness(accept, faults=Faults(seed=7, duplicate=0.1, crash_before_commit=0.05)) as harness:
        ...

Whether a fault happens depends only on the seed and the record's position, not on the order of calls. For
`duplicate`, the number of records published before it takes the place of the position. So the same seed gives the same
faults in each run. `Chaos.injected` lists the faults that happened. Inside `simulation.run`, the order of all steps is
the same as well, so a failure can be replayed.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import inspect
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self, cast

from sixfold import errors
from sixfold.bus.base import Bus, BusError, BusUnavailableError, Consumer, NewRecord, Position, Record, TopicPartition
from sixfold.concurrency.backoff import Backoff
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.context import BatchContext, Context
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.worker import Worker

TURNS_MAX = 50
"""Turns of the event loop that other tasks get while a slow handler waits."""
EXTRA_WORKER_S = 0.05
"""A second worker leaves the group after it handled a record, or after this time on the event loop's clock."""
JOIN_TIMEOUT_S = 5.0
POLL_INTERVALS_S = (0.002, 0.2)
"""First and longest wait between two checks of a second worker."""

KINDS = (
    "duplicate",
    "crash_before_commit",
    "crash_after_outputs",
    "crash_after_commit",
    "commit_timeout",
    "rebalance",
    "slow_handler",
)
"""The fields of `Faults` that are probabilities."""

InjectedFault = tuple[str, str, str, int, int]
"""Kind, function (empty for `duplicate`), topic, partition and offset. For `duplicate`, 0 and the record's number."""


@dataclass(frozen=True, kw_only=True)
class Faults:
    """The probability of each fault that a test `Harness` injects. A probability outside 0 to 1 raises UsageError."""

    seed: int = 0
    duplicate: float = 0.0
    """Per record published with `Bus.publish`, by the test or by a handler itself; not for emitted events. The record
    is stored twice with the same event id, as after a producer's retry."""
    crash_before_commit: float = 0.0
    """Per record: the worker crashes just before it commits this record. Nothing is committed and handlers are
    cancelled."""
    crash_after_outputs: float = 0.0
    """Per record: the worker crashes during the commit of this record. The emitted events are stored, but not the rows
    and offsets, as can happen on Kafka. Not for "exactly-once", whose commits are atomic."""
    crash_after_commit: float = 0.0
    """Per record: the commit of this record is stored, but the worker crashes before it gets the response."""
    commit_timeout: float = 0.0
    """Per record: the commit of this record is stored, but its outcome is unknown to the worker, which repeats it. The
    emitted events are then stored twice. Not for "exactly-once"."""
    rebalance: float = 0.0
    """Per fetched record: a second worker joins the group, takes over partitions, and leaves again."""
    slow_handler: float = 0.0
    """Per record: the handler waits up to `slow_s` while other records are handled. Async handlers only."""
    slow_s: float = 5.0
    """Seconds on the harness's clock. They count toward the handler's `timeout_s`."""

    def __post_init__(self) -> None:
        for name in KINDS:
            if not 0 <= getattr(self, name) <= 1:
                raise errors.UsageError(f"Faults: {name}={getattr(self, name)!r}, expected a probability from 0 to 1")

    def draw(self, kind: str, *position: object) -> random.Random | None:
        """Decides from the seed whether the fault `kind` happens to the record that `position` identifies.

        Returns None if not. Otherwise returns a seeded random generator for the details of the fault.
        """
        rng = random.Random(f"{self.seed}/{kind}/{'/'.join(map(str, position))}")  # noqa: S311 (it must be repeatable)
        return rng if rng.random() < getattr(self, kind) else None


class InjectedCrashError(BusError):
    """The test crashed this worker on purpose. The worker can no longer use the bus."""


class Chaos:
    """Injects faults into the functions of a test: duplicate records, crashes, rebalances and slow handlers."""

    def __init__(self, faults: Faults, bus: Bus, clock: clocks.Clock) -> None:
        self.bus = cast("Bus", _FaultyBus(bus, self))
        """The bus to give to the functions."""
        self.injected: set[InjectedFault] = set()
        """All faults that happened."""
        self._faults = faults
        self._clock = clock
        self._stored = 0
        self._pending_rebalances: list[AnyFunction] = []
        self._rebalance_task: asyncio.Task[None] | None = None
        self._create_worker: Callable[[AnyFunction], Worker] | None = None
        self._functions: dict[str, AnyFunction] = {}

    def prepare(
        self,
        functions: Sequence[AnyFunction],
        process: Process,
        settings: WorkerSettings,
        bus_clock: clocks.Clock,
        on_change: Callable[[], None],
    ) -> list[AnyFunction]:
        """Returns copies of `functions` in which the test can inject delays into async handlers.

        Stores the other arguments. They are needed later to start extra workers, which cause rebalances.
        """
        prepared = [
            self._with_delays(function) if inspect.iscoroutinefunction(function.handler) else function
            for function in functions
        ]
        self._functions = {function.name: function for function in prepared}
        rng = random.Random(self._faults.seed)  # noqa: S311 (it must be repeatable)
        self._create_worker = functools.partial(
            Worker, process=process, settings=settings, rng=rng, bus_clock=bus_clock, on_change=on_change
        )
        return prepared

    @property
    def is_rebalancing(self) -> bool:
        """Whether an additional worker, which causes a rebalance, is running or about to start."""
        return bool(self._pending_rebalances) or (self._rebalance_task is not None and not self._rebalance_task.done())

    async def close(self) -> None:
        """Cancels the rebalances that the test has planned but not yet caused.

        If an extra worker is running to cause a rebalance, waits until that worker has stopped.
        """
        self._pending_rebalances.clear()
        if self._rebalance_task is not None:
            await self._rebalance_task

    def choose_duplicates(self, records: Sequence[NewRecord]) -> list[NewRecord]:
        """Chooses which of `records` are published twice, to simulate a producer's retry."""
        duplicates = []
        for record in records:
            self._stored += 1
            if self._draw_fault("duplicate", "", record.topic, 0, self._stored) is not None:
                duplicates.append(record)
        return duplicates

    def after_fetch(self, group: str, records: Sequence[Record]) -> None:
        """Called when a worker of `group` has fetched `records`. May start another worker to cause a rebalance."""
        for record in records:
            if self._draw_fault("rebalance", group, record.topic, record.partition, record.offset) is not None:
                self._pending_rebalances.append(self._functions[group])
        if self._pending_rebalances and (self._rebalance_task is None or self._rebalance_task.done()):
            self._rebalance_task = asyncio.create_task(self._run_extra_workers(), name="second workers")

    def has_commit_fault(self, kind: str, group: str, records: Sequence[tuple[TopicPartition, int]]) -> bool:
        """Decides whether the fault `kind` happens to the commit of `records` by a worker of `group`."""
        return any(
            self._draw_fault(kind, group, topic, partition, offset) is not None
            for (topic, partition), offset in records
        )

    def _draw_fault(self, kind: str, group: str, topic: str, partition: int, offset: int) -> random.Random | None:
        """Decides whether to inject a fault of type `kind` for the record at `offset`.

        If so, returns a random generator for choosing the fault's details; otherwise None. Each fault is injected only
        once per record, or the record could never be completed.
        """
        fault = (kind, group, topic, partition, offset)
        rng = None if fault in self.injected else self._faults.draw(*fault)
        if rng is not None:
            self.injected.add(fault)
        return rng

    async def _run_extra_workers(self) -> None:
        while self._pending_rebalances:
            assert self._create_worker is not None
            worker = self._create_worker(self._pending_rebalances.pop(0))
            stopping = asyncio.Event()
            worker_task = asyncio.create_task(worker.run(stopping), name=f"{worker.function.name} second worker")
            await _wait_until(lambda: worker_task.done() or bool(worker.count_backlog()), JOIN_TIMEOUT_S)  # noqa: B023 (used at once)
            await _wait_until(lambda: worker_task.done() or worker.counters.records > 0, EXTRA_WORKER_S)  # noqa: B023
            stopping.set()
            with contextlib.suppress(
                errors.SixfoldError
            ):  # an injected crash, or a bug in the function, which the first worker reports
                await worker_task

    def _with_delays(self, function: AnyFunction) -> AnyFunction:
        handler = function.handler

        @functools.wraps(handler)
        async def call_slowly(event: Any, ctx: Context | BatchContext) -> Any:
            for record in ctx.records if isinstance(ctx, BatchContext) else [ctx.record]:
                position = function.name, record.topic, record.partition, record.offset
                rng = self._draw_fault("slow_handler", *position)
                if rng is not None:
                    await self._delay(rng)
            return await handler(event, ctx)

        return dataclasses.replace(function, handler=call_slowly)

    async def _delay(self, rng: random.Random) -> None:
        for _ in range(rng.randint(1, TURNS_MAX)):
            await asyncio.sleep(0)
        seconds = rng.uniform(0, self._faults.slow_s)
        advance = getattr(self._clock, "advance", None)
        if advance is None:
            await self._clock.sleep(seconds)
        else:
            advance(seconds)


class _FaultyBus:
    """A bus that injects faults into consumer groups and duplicates published records."""

    def __init__(self, bus: Bus, chaos: Chaos) -> None:
        self._bus = bus
        self._chaos = chaos

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bus, name)

    async def publish(self, records: Sequence[NewRecord]) -> list[Position]:
        positions = await self._bus.publish(records)
        duplicates = self._chaos.choose_duplicates(records)
        if duplicates:
            await self._bus.publish(duplicates)
        return positions

    def subscribe(self, group: str, topics: Sequence[str], **options: Any) -> Consumer:
        return cast("Consumer", _FaultyConsumer(self._bus.subscribe(group, topics, **options), group, self._chaos))


class _FaultyConsumer:
    def __init__(self, consumer: Consumer, group: str, chaos: Chaos) -> None:
        self._consumer = consumer
        self._group = group
        self._chaos = chaos
        self._fetched_offsets: dict[TopicPartition, list[int]] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._consumer, name)

    async def __aenter__(self) -> Self:
        await self._consumer.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._consumer.__aexit__(kind, error, trace)

    async def fetch(self, **options: Any) -> dict[TopicPartition, list[Record]]:
        fetched = await self._consumer.fetch(**options)
        for partition, records in fetched.items():
            self._fetched_offsets.setdefault(partition, []).extend(record.offset for record in records)
            self._chaos.after_fetch(self._group, records)
        return fetched

    async def commit(self, **arguments: Any) -> None:
        committing = []
        for partition, end in (arguments.get("offsets") or {}).items():
            offsets = self._fetched_offsets.get(partition, [])
            committing += [(partition, offset) for offset in offsets if offset < end]
        outputs = arguments.get("records")
        if outputs and not committing:  # timers, or records that finished out of order
            committing = list((arguments.get("offsets") or {}).items())
        is_atomic = arguments.get("atomic", False)
        if self._chaos.has_commit_fault("crash_before_commit", self._group, committing):
            raise InjectedCrashError(f"{self._group} was killed before a commit")
        if outputs and not is_atomic and self._chaos.has_commit_fault("crash_after_outputs", self._group, committing):
            await self._consumer.commit(records=outputs)
            raise InjectedCrashError(f"{self._group} was killed between the outputs and the offsets of a commit")
        await self._consumer.commit(**arguments)
        if self._chaos.has_commit_fault("crash_after_commit", self._group, committing):
            raise InjectedCrashError(f"{self._group} was killed after a commit")
        if not is_atomic and self._chaos.has_commit_fault("commit_timeout", self._group, committing):
            raise BusUnavailableError("the test dropped the response to a commit")
        for partition, end in (arguments.get("offsets") or {}).items():
            self._fetched_offsets[partition] = [
                offset for offset in self._fetched_offsets.get(partition, []) if offset >= end
            ]


async def _wait_until(check: Callable[[], bool], within_s: float) -> None:
    backoff = Backoff(*POLL_INTERVALS_S)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while not check():  # noqa: ASYNC110 (a worker does not signal that it was assigned partitions)
                await asyncio.sleep(backoff.next_delay_s())
