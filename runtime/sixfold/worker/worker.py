"""Runs one function as a consumer-group member: fetch, handle, commit; releases revoked partitions.

Delivery is at least once. The offset of a record is committed after its handler returned and its outputs and rows are
stored, or after the record was sent to the dead-letter topic. `retry.py` decides about each attempt, `queues.py` about
concurrency, `dispatcher.py` calls handlers, `committer.py` decides when to commit, and `fetcher.py` how much to fetch.

Crash points. Before a commit: the records are delivered again. During a commit: the guarantees of `bus/base.py` hold;
on the embedded bus, a commit is atomic. External side effects of a handler may happen again, with the same
`ctx.event_id`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import structlog

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import keeps_places
from sixfold.bus.base import BusUnavailableError, FencedError, Record, TopicPartition
from sixfold.function import AnyFunction
from sixfold.process import Process
from sixfold.state.copartitioning import Copartitioning, CopartitioningError
from sixfold.state.deduplication import Deduplicator
from sixfold.state.journal import Journal
from sixfold.telemetry.metrics import Counters
from sixfold.worker.committer import Committer
from sixfold.worker.dead_letters import FailureTopics
from sixfold.worker.dispatcher import Dispatcher
from sixfold.worker.executor import WorkerSlot
from sixfold.worker.fetcher import Fetcher, FetchLock
from sixfold.worker.partition import OutputValidator, Partition, PartitionState
from sixfold.worker.settings import DEFAULT, EXACTLY_ONCE_BACKLOG, REVOKE_SHARE, DrainTimeouts, WorkerSettings
from sixfold.worker.timer_service import TimerService

# Detection of stuck workers: there is work, the bus responds, and nothing moves. Free of I/O and time.
#
# `runner.py` checks each worker regularly and replaces a stuck one. The watchdog counts checks, not seconds. So a
# suspended machine or a blocked event loop causes no false alarm.
#
# A worker is not stuck while it waits for an event that will come: the end of a handler within its time limit, the time
# of a retry or of a batch's window, the pause of a circuit breaker, or a bus that is unavailable or has a full disk. A
# fetch that never returns always counts as stuck, because no new records could arrive.

LOOKS = 4
"""Checks without progress, including the first, until a worker counts as stuck."""
LAG_LOOKS = 3
"""Checks without progress until the bus is asked for unread records. Most functions are idle most of the time."""
JOINING_LOOKS = 12
"""The same while a worker joins its group. A rebalance may wait for the slowest member, and tables are restored
then."""


class StuckError(errors.SixfoldError):
    """A worker has work but makes no progress. The message describes its state."""


class ProgressSnapshot(NamedTuple):
    """A worker's progress at one moment. The watchdog compares consecutive snapshots to detect a stuck worker."""

    joined: bool
    """Whether the worker is a member of its group."""
    fetches: int
    """Number of fetches that returned, successful or not."""
    moved: tuple[int, ...]
    """Counters that change when a record is fetched, tried, finished or committed, and at each rebalance."""
    waits: bool
    """Whether the worker waits for something that will happen, such as the end of a handler; see the comment above
    `LOOKS`."""
    backlog: int
    """Number of fetched, unfinished records."""
    settling: bool
    """Whether results wait to be committed."""


class Watchdog:
    """Detects a stuck worker by comparing snapshots of its progress that are taken at regular intervals."""

    def __init__(self) -> None:
        self._last: ProgressSnapshot | None = None
        self._still = 0
        self._hanging = 0

    def look(self, sight: ProgressSnapshot) -> str:
        """Compares the worker's progress `sight` with the previous one. Returns why the worker seems stuck, or "".

        If a reason is returned, the caller must ask the bus for the consumer lag and pass it to the method `confirm`.
        """
        last, self._last = self._last, sight
        if last is None or not (last.joined or sight.joined):
            self._hanging = self._hanging + 1 if last is not None else 0
            return "" if last is None else "joining the group does not finish"
        hanging = last.joined and sight.fetches == last.fetches
        self._hanging = self._hanging + 1 if hanging else 0
        still = sight.moved == last.moved and not sight.waits
        self._still = self._still + 1 if still else 0
        if self._hanging >= LAG_LOOKS:
            return "a fetch does not return"
        return "no record makes progress" if self._still >= LAG_LOOKS else ""

    def confirm(self, *, lag: int, answers: bool) -> bool:
        """Returns whether the worker is stuck, judged by its recent progress.

        `lag` is the number of records that it has not read yet. `answers` is True if the bus responded.
        """
        sight = self._last
        if sight is None or not answers:
            self._still = self._hanging = 0
            return False
        if not (lag or sight.backlog or sight.settling):
            self._still = 0
        if not sight.joined:
            return self._hanging >= JOINING_LOOKS
        return self._hanging >= LOOKS or self._still >= LOOKS


ASK_S = 10.0
"""If the bus does not report the lag within this time, it counts as unavailable."""


class Activity(NamedTuple):
    """What a worker is doing at one moment."""

    busy: bool
    """Whether it joins its group, runs a handler, or has records to handle or to commit."""
    due_s: tuple[float, ...]
    """Times of the next attempts of failed records, on the process's monotonic clock."""


class Worker:
    """Runs one function as a member of its consumer group: fetches, handles and commits records. Call `run` once."""

    def __init__(
        self,
        function: AnyFunction,
        process: Process,
        *,
        topics: Sequence[str] | None = None,
        whole: Sequence[str] = (),
        counters: Counters | None = None,
        limits: WorkerSettings = DEFAULT,
        rng: random.Random | None = None,
        bus_clock: clocks.Clock | None = None,
        on_change: Callable[[], None] = lambda: None,
        journal: Journal | None = None,
    ) -> None:
        """Creates a worker that runs `function` on `topics`, by default on the function's own input topics.

        The topics listed in `whole` are read from the beginning. `bus_clock` measures waits for the bus. By default it
        is the machine's clock, because a test that controls `process.clock` does not control the bus.
        """
        self.function = function
        self.counters = counters or Counters(function.name)
        if function.delivery == "exactly-once" and function.ordering != "partition":
            backlog = min(limits.backlog_records_max, EXACTLY_ONCE_BACKLOG)
            limits = dataclasses.replace(limits, backlog_records_max=backlog)
        if function.batch is not None:
            held = function.concurrency + 1  # one batch that each slot handles, and one that fills up
            limits = limits.for_batches(function.batch, held, by_partition=function.ordering == "partition")
        bus = process.require_bus()
        if keeps_places(bus.url):  # Kafka: only a fetch reports errors of the group
            limits = dataclasses.replace(limits, idle_wait_s=limits.fetch_wait_s)
        self._limits = limits
        self._log = structlog.get_logger().bind(function=function.name)
        self._bus_clock = bus_clock = bus_clock or clocks.SystemClock()
        self._process = process
        self._bus = bus
        self._joined = False
        self._opened = False
        self._assignments = 0
        self.topics = tuple(function.sources if topics is None else topics)
        self._consumer = bus.subscribe(
            function.name,
            self.topics,
            # The retry topic may contain redriven records before this worker finds the topic.
            start=function.start._replace(whole=(function.retry_topic, *whole)),
            listener=self,
            member=process.member,
            revoke_timeout_s=limits.revoke_s,
            standby=function.standby,
        )
        self._settler = Committer(
            function.name,
            self._consumer,
            FailureTopics(bus, function, bus_clock, self.counters),
            bus_clock,
            limits,
            self.counters,
            on_change,
        )
        self._settler.atomic = function.delivery == "exactly-once"
        self._fetcher = Fetcher(
            function.name,
            self._consumer,
            bus_clock,
            limits,
            self.counters,
            self._take_in,
        )
        self._alarms = TimerService(function, process.clock, self._fetcher.partitions, self._settler, self.counters)
        self._places = Copartitioning(function, bus, self.topics)
        self._outputs = OutputValidator(self._places, limits.result_bytes_max)
        self._handling = Dispatcher(
            function,
            process,
            returning=function.retry_topic in self.topics,
            outputs=self._outputs,
            settler=self._settler,
            counters=self.counters,
            limits=limits,
            rng=rng or random.Random(),  # noqa: S311 (spreads retries, guards nothing)
            progressed=self._fetcher.progressed,
            on_change=on_change,
            journal=journal,
        )
        self._journal = journal

    async def run(self, stopping: asyncio.Event) -> None:
        """Runs until `stopping` is set. Then finishes running handlers, commits and leaves the group.

        Also returns when the topics that match the function's patterns have changed; then start a new worker. Raises
        DeclarationError if the function's code contradicts its declaration, and errors of the bus that a retry cannot
        fix. Nothing is lost then: the next worker continues after the committed offsets.
        """
        known = await self._bus.topics()
        self._outputs.learn(known)
        await self._places.begin(known)
        tasks: list[asyncio.Task[Any]] = []
        try:
            async with self._consumer:
                self._opened = True
                turn = await self._process.resources.get(FetchLock)
                fetching = asyncio.create_task(self._fetcher.run(turn), name=f"{self.function.name} fetch")
                settling = asyncio.create_task(self._settler.run(), name=f"{self.function.name} settle")
                alarms = asyncio.create_task(self._alarms.run(), name=f"{self.function.name} alarms")
                tasks += [fetching, settling, alarms, *self._handling.start(stopping)]
                over: list[asyncio.Task[Any]] = [
                    asyncio.create_task(stopping.wait(), name=f"{self.function.name} stop")
                ]
                if self.function.topic_patterns or not self.function.uses_retry_topic:
                    over.append(asyncio.create_task(self._outdated(), name=f"{self.function.name} topics"))
                try:
                    await _until(over, tasks)
                except BaseException:
                    for partition in self._fetcher.partitions.values():
                        partition.abandon_gap()  # the slot that would have closed it may be gone
                    raise
                finally:
                    await _cancel([fetching])
                    if not settling.done():
                        await self._drain(self._fetcher.partitions.values(), self._limits.drain_s)
        except CopartitioningError:
            await self._places.explain()
            raise
        finally:
            await _cancel([*tasks, *self._handling.close()])
            await self._handling.gone()

    async def _outdated(self) -> None:
        """Waits until the set of topics that the function must read changes.

        This happens when its topic patterns match different topics, or when its retry topic is created.
        """
        while True:
            # All functions of the process do this at the same moment, so that they can share the response.
            await self._bus_clock.sleep(clocks.until_tick_s(self._bus_clock.monotonic(), self._limits.topics_s))
            with contextlib.suppress(BusUnavailableError):
                if self.function.sources_among(await self._bus.topics()) != self.topics:
                    return

    def activity(self) -> Activity:
        """What the worker is doing now."""
        joining = not self._joined and not self._fetcher.began
        busy = joining or self._handling.busy or not self._settler.idle() or self._alarms.overdue
        return Activity(busy, (*self._handling.due_s(), *self._alarms.retries_s()))

    def sight(self) -> ProgressSnapshot:
        """Returns a snapshot of the worker's progress, from which the watchdog decides whether the worker is stuck."""
        counters, partitions = self.counters, self._fetcher.partitions.values()
        return ProgressSnapshot(
            joined=self._opened,
            fetches=self._fetcher.returned,
            moved=(
                counters.records,
                counters.attempts,
                counters.failures,
                self._settler.settles,
                self._assignments,
                sum(each.next_offset for each in partitions),
            ),
            waits=self._settler.away
            or self._settler.blocked
            or self._fetcher.away
            or self._handling.waits(self._process.clock.monotonic()),
            backlog=sum(each.backlog_records for each in partitions),
            settling=not self._settler.idle(),
        )

    async def unread(self) -> tuple[int, bool]:
        """Number of unread records in the worker's partitions, and whether the bus responded."""
        try:
            async with asyncio.timeout(ASK_S):
                lag = await self._bus.lag(self.function.name, self.topics)
                behind = [tp for tp in self._fetcher.partitions if lag.get(tp)]
                ends = {tp: (await self._bus.offsets(tp)).end for tp in behind}
        except (errors.SixfoldError, TimeoutError):
            return 0, False
        held = self._consumer.assignment()
        # Not the lag itself: records of an open transaction cannot be read yet.
        return sum(max(0, end - self._consumer.position(tp)) for tp, end in ends.items() if tp in held), True

    def backlog(self) -> dict[TopicPartition, int]:
        """Number of fetched, unfinished records by partition."""
        return {tp: partition.backlog_records for tp, partition in self._fetcher.partitions.items()}

    def count(self) -> None:
        """Updates the worker's gauge metrics: running handlers, circuit breaker, standby lag and pending retries."""
        self.counters.running = self._handling.running
        self.counters.breaker = self._handling.breaker
        self.counters.standby_lag = self._consumer.standby_lag
        self.counters.retrying = self._handling.retrying + len(self._alarms.retries_s())

    async def on_assigned(self, partitions: Sequence[TopicPartition]) -> None:
        """Starts to handle newly assigned partitions. The bus calls this during a rebalance."""
        bases = {tp: self._consumer.position(tp) for tp in partitions}
        numbers = {} if self._journal is None else self._journal.numbers(partitions)
        taken = []
        for tp, base in bases.items():
            note = await self._consumer.metadata(tp)
            partition = Partition(tp, self._consumer, state=self._state(tp.partition), base=base, note=note)
            self._fetcher.partitions[tp] = partition
            taken.append(partition)
            if self.function.start.at == "latest" and not note:
                # Otherwise reading would start at the end again, and skip records that arrived meanwhile.
                partition.offset_advanced = True
                self._settler.add(partition, 0, records=0)
            if self._journal is not None:
                partition.journal_number = numbers[tp]
                self._suspect(partition, self._journal.died.pop(tp, {}))
        for partition in taken:
            with contextlib.suppress(FencedError):  # revoked meanwhile; the listener will be called
                await self._alarms.take(partition)
        self._joined = True
        self._assignments += 1
        self._log.info("partitions assigned", action="assigned", partitions=_names(partitions))

    def _suspect(self, partition: Partition, attempts: Mapping[int, int]) -> None:
        """Marks the records that the previous process was handling when it died, so that each is retried alone.

        `attempts` maps the offset of each such record to the number of the interrupted attempt.
        """
        if not attempts:
            return
        partition.suspect(attempts)
        self._settler.add(partition, 0, records=0)
        self._log.error(
            "the previous process ended while it handled these records; each is now retried alone, and the "
            "attempt counts",
            action="handler.died",
            topic=partition.tp.topic,
            partition=partition.tp.partition,
            offset=min(attempts),
            records=len(attempts),
            attempt=max(attempts.values()),
        )

    def calls(self) -> Sequence[tuple[float, WorkerSlot]]:
        """The running calls of the handler, each with its start time."""
        return self._handling.calls()

    def _state(self, number: int) -> PartitionState:
        """Returns the state that partition `number` of all input topics shares. Creates the state if necessary."""
        for partition in self._fetcher.partitions.values():
            if partition.tp.partition == number and partition.owned:
                return partition.state
        state = PartitionState(
            number,
            self._consumer,
            share_bytes_max=self._limits.settle_bytes_max,
            on_timer=self._alarms.changed,
        )
        if self.function.delivery == "effectively-once":
            state.seen = Deduplicator(number, state.tables, self.function.dedupe_s)
        return state

    async def on_revoked(self, partitions: Sequence[TopicPartition]) -> None:
        """Waits for the running handlers of `partitions`, and commits their results.

        The bus calls this method during a rebalance, before it gives the partitions to another member of the group.
        """
        held = [self._fetcher.partitions[tp] for tp in partitions if tp in self._fetcher.partitions]
        await self._drain(held, self._limits.revoke_s * REVOKE_SHARE)
        await self.on_lost(partitions)

    async def on_lost(self, partitions: Sequence[TopicPartition]) -> None:
        """Drops all state of these partitions, because another member of the group handles them now."""
        self._assignments += 1
        for tp in partitions:
            partition = self._fetcher.partitions.pop(tp, None)
            if partition is not None:
                self._handling.forget(partition)
                partition.state.partitions.remove(partition)
        self._log.info("partitions released", action="gone", partitions=_names(partitions))

    def _take_in(self, partition: Partition, records: Sequence[Record]) -> None:
        if records:
            self._handling.take_in(partition, records)
        if partition.state.dirty:  # records finished by an earlier owner, or offsets without a record
            self._settler.add(partition, 0, records=0)

    async def _drain(self, partitions: Iterable[Partition], within_s: float) -> None:
        """Waits up to `within_s` for running handlers of `partitions`, cancels the rest, and commits."""
        draining, deadlines = list(partitions), DrainTimeouts.within(within_s)
        for partition in draining:
            self._handling.give_up(partition)
        if not await self._handling.until_quiet(draining, deadlines.handlers_s):
            self._log.warning(
                "handlers cancelled after the drain timeout; their records will be redelivered",
                action="drain.abandoned",
                handlers=self._handling.end(draining),
                within_s=within_s,
            )
            await self._handling.until_quiet(draining, deadlines.ended_s)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._settler.flush(draining), deadlines.settle_s)


async def _until(over: Sequence[asyncio.Task[Any]], tasks: Sequence[asyncio.Task[Any]]) -> None:
    """Waits until a task in either list ends. Then cancels all tasks in the list `over`, but none in `tasks`.

    If the task that ended has failed, raises its exception.
    """
    try:
        ended, _ = await asyncio.wait([*over, *tasks], return_when=asyncio.FIRST_COMPLETED)
        failures = [task.exception() for task in ended if not task.cancelled()]
        for failure in sorted(filter(None, failures), key=lambda each: not isinstance(each, errors.DeclarationError)):
            raise failure
    finally:
        await _cancel(over)


async def _cancel(tasks: Sequence[asyncio.Task[Any]]) -> None:
    """Cancels `tasks` and waits for their end. Their exceptions were raised before or no longer matter."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.exception()


def _names(partitions: Sequence[TopicPartition]) -> str:
    return ", ".join(f"{topic}:{partition}" for topic, partition in sorted(partitions))
