"""The relay publishes the rows of an outbox, and deletes them.

It always takes the oldest rows. It keeps no position, so a transaction that commits late is not skipped. A row that is
added after another one was committed has a higher id, and so follows it.

A relay notes each attempt in the rows first. If it dies before the deletion, the next one looks for them in their topics.
So a row is published once, also after an outage that is longer than any function's `dedupe_s`.

One poller publishes the ready rows. A second one measures the table and retries the failed rows, which so delay nothing.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import math
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NamedTuple

import structlog

from sixfold import errors, topics
from sixfold.bus import is_same_log
from sixfold.concurrency.repeat_filter import RepeatFilter, remove_values
from sixfold.concurrency.tasks import race
from sixfold.declaration.functions import AnyFunction
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.sql import outbox_table
from sixfold.sql.database import BINDING_TABLE, OUTBOX_TABLE, Begin, Cursor
from sixfold.sql.outbox_table import Backlog, Predecessor, Row
from sixfold.sql.poller import Poller
from sixfold.sql.row_publisher import RowPublisher
from sixfold.telemetry.metrics import NO_PROGRESS, Counters

POLL_INTERVAL_S = 0.05
MEASURE_INTERVAL_S = 1.0
STALL_S = 10.0
"""A relay without progress reports that after this time."""
LOG_INTERVAL_S = 10.0
"""Between two log lines with the same action."""
LOGGED_TABLES_MAX = 10
CLAIM_MS = 1000
"""A relay leaves rows alone that another one has taken this recently."""
RETRY_INTERVAL = datetime.timedelta(minutes=1)
"""Between the starts of two passes over the failed rows."""
RETRY_BATCHES = 5
"""For each measurement."""

OpenDatabase = Callable[[AnyFunction, Process], AbstractAsyncContextManager[Begin]]
Select = Callable[[Cursor], list[Row]]


class _Batch(NamedTuple):
    rows: list[Row]
    predecessors: dict[str, Predecessor]
    is_sqlite: bool

    def is_next(self, row: Row) -> bool:
        """Whether all earlier rows of its key are in the batch."""
        return row.key_hash not in self.predecessors or row.id < self.predecessors[row.key_hash].id

    def list_blocked(self) -> list[Row]:
        """Returns the ready rows behind a failed or blocked one."""
        waiting = [row for row in self.rows if row.is_stopping_key is None and not self.is_next(row)]
        return [row for row in waiting if self.predecessors[row.key_hash].is_stopping]


class _Outcome(NamedTuple):
    selected: list[Row]
    has_progress: bool = False
    """Whether a row was deleted, or has another state."""


class Relay:
    """Implements `Background` for the function of `outbox.declare_relay`. Any number of them may use one outbox."""

    def __init__(self, open_database: OpenDatabase, relay: AnyFunction, process: Process, clock: clocks.Clock) -> None:
        """`clock` is for waits."""
        self._open_database = functools.partial(open_database, relay, process)
        self._name = relay.name
        self._process = process
        self._clock = clock
        self._log = structlog.get_logger().bind(function=relay.name)
        self._repeats = RepeatFilter(LOG_INTERVAL_S)
        self._daily_repeats = RepeatFilter(24 * 3600)
        self._publisher = RowPublisher(relay, process)
        self._ready_poller = Poller(self._open_database, self._poll_ready_rows, clock)
        self._failed_poller = Poller(self._open_database, self._poll_failed_rows, clock)
        self._bus_id = ""
        self._other_outboxes: set[str] = set()
        self._is_running = False
        self._backlog: Backlog | None = None
        self._checked_backlog: Backlog | None = None
        """With this one, no blocked row could be freed."""
        self._measured_s = 0.0
        self._polled_s = 0.0
        self._progress_s = 0.0
        self._first_ready_id = 0
        self._published_rows = 0
        self._retry_due_s = -math.inf
        self._retried_id: int | None = None
        """The position of the current pass over the failed rows."""

    async def run(self) -> None:
        self._is_running = True
        self._progress_s = self._clock.monotonic()
        try:
            await race(self._ready_poller.run(), self._failed_poller.run(), self._log_problems())
        finally:
            self._is_running = False
            self._backlog = None

    async def run_once(self) -> bool:
        async with self._open_database() as begin, self._failed_poller.lock, self._ready_poller.lock:
            await self._connect(self._ready_poller)
            has_progress = await self._maintain(begin, is_alone=True)
            outcome = await self._relay(begin, self._ready_poller, outbox_table.select_ready, is_alone=True)
            return has_progress or outcome.has_progress or self._retried_id is not None

    def update_gauges(self, counters: Counters) -> None:
        backlog = self._backlog or Backlog()
        problem = self._find_problem()
        counters.outbox_lag_s = self._compute_lag_s()
        counters.outbox_failed_rows = backlog.failed_rows
        counters.outbox_published_rows = self._published_rows
        counters.retrying += backlog.failed_rows + bool(problem)
        if backlog.failed_rows and not problem:
            problem = f"a row of its outbox cannot be published: {backlog.error}"
        counters.problem = problem

    def _compute_lag_s(self) -> float | None:
        """If the measurement is old, a row may have arrived directly after it."""
        if self._backlog is None:
            return None
        if self._backlog.oldest_ms is not None:
            return max(0.0, clocks.SystemClock().now() - self._backlog.oldest_ms / 1000)
        age_s = self._clock.monotonic() - self._measured_s
        return age_s if age_s > STALL_S else 0.0

    def _find_problem(self) -> str:
        if not self._is_running:
            return ""
        now_s = self._clock.monotonic()
        if now_s - self._progress_s > STALL_S:
            reason = self._ready_poller.describe_wait()
            if now_s - self._polled_s < STALL_S / 2:
                reason = (
                    f"another session has locked the row {self._first_ready_id} of {OUTBOX_TABLE}; if that is a relay "
                    "that hangs, end it or its connection"
                )
            return f"{NO_PROGRESS} for {now_s - self._progress_s:.0f} s: {reason}"
        error = self._ready_poller.error or self._failed_poller.error
        return error and f"its outbox is not relayed: {error}"

    async def _log_problems(self) -> None:
        while True:
            await self._clock.sleep(MEASURE_INTERVAL_S)
            if (problem := self._find_problem()) and self._is_log_due(problem):
                self._log.warning("the relay does not work; retrying", action="outbox.waiting", reason=problem)

    def _log_failures(self, reasons: Mapping[Row, str]) -> None:
        for row, reason in reasons.items():
            if self._is_log_due(reason):
                self._log.error(
                    "a row of the outbox cannot be published", action="outbox.failed", row=row.id, reason=reason
                )

    def _is_log_due(self, reason: str) -> bool:
        """Reasons have durations and the values of rows, which make no new error."""
        return self._repeats.is_new(remove_values(reason), self._clock.monotonic())

    async def _poll_ready_rows(self, begin: Begin) -> float:
        await self._connect(self._ready_poller)
        outcome = await self._relay(begin, self._ready_poller, outbox_table.select_ready)
        self._polled_s = self._clock.monotonic()
        first_id = outcome.selected[0].id if outcome.selected else 0
        if outcome.has_progress or not outcome.selected or first_id != self._first_ready_id:
            self._progress_s = self._polled_s
        self._first_ready_id = first_id
        return 0.0 if outcome.has_progress else POLL_INTERVAL_S

    async def _poll_failed_rows(self, begin: Begin) -> float:
        await self._connect(self._failed_poller)
        return 0.0 if await self._maintain(begin) else MEASURE_INTERVAL_S

    async def _connect(self, poller: Poller) -> None:
        """Does the work of the first poll."""
        if self._bus_id:
            return
        with poller.waiting("the bus does not respond"):
            self._bus_id = await self._process.require_bus().read_id(topics.TICKS.name)

    async def _report_other_outboxes(self, begin: Begin) -> None:
        tables = await _run(begin, outbox_table.list_other_outboxes)
        if new_tables := sorted(tables - self._other_outboxes):
            self._log.warning(
                "other schemas have an outbox that this relay does not read; run a relay for each, or drop them",
                action="outbox.unread",
                tables=new_tables[:LOGGED_TABLES_MAX],
                count=len(new_tables),
            )
        self._other_outboxes = tables

    async def _report_several_writers(self, begin: Begin) -> None:
        has_several_writers = await _run(begin, outbox_table.has_several_writers)
        if has_several_writers and self._daily_repeats.is_new("several writers", self._clock.monotonic()):
            self._log.warning(
                "auto_increment_increment is above 1, so several servers may give out ids; the events of a key keep their "
                "order only if all requests write to one server",
                action="outbox.unordered",
            )

    def _check_binding(self, cursor: Cursor) -> None:
        """Raises DeclarationError if the outbox belongs to another bus. The bus of a test is gone after it, so it binds none."""
        bus_id = outbox_table.select_bus_id(cursor)
        if bus_id is None:
            if self._process.is_test:
                return
            outbox_table.bind(self._bus_id, cursor)
            bus_id = outbox_table.select_bus_id(cursor)
            self._log.info("the outbox now belongs to one bus", action="outbox.bound", bus_id=bus_id)
        if bus_id is None or not is_same_log(bus_id, self._bus_id):
            raise self._other_bus_error(bus_id)
        if bus_id < self._bus_id:  # the topic has got its id; a missing one is zero
            outbox_table.rebind(self._bus_id, cursor)

    def _other_bus_error(self, bus_id: str | None) -> errors.DeclarationError:
        advice = (
            "check SIXFOLD_BUS and the data directory. To move the outbox to this bus, run in its database: "
            f"UPDATE {BINDING_TABLE} SET bus_id = '{self._bus_id}'"
        )
        if self._process.is_test:
            advice = f"give the tests their own database. If no other relay uses this one: DELETE FROM {BINDING_TABLE}"
        return errors.DeclarationError(f"the outbox belongs to the bus {bus_id}, found {self._bus_id}; {advice}")

    async def _maintain(self, begin: Begin, *, is_alone: bool = False) -> bool:
        """Measures the table, frees blocked rows, and retries some failed ones. Returns whether a row has changed."""
        await _run(begin, self._check_binding)
        backlog = await _run(begin, outbox_table.measure)
        self._backlog = backlog
        self._measured_s = self._clock.monotonic()

        now_s = self._process.clock.monotonic()
        if self._retried_id is None and now_s >= self._retry_due_s:
            await self._report_other_outboxes(begin)
            await self._report_several_writers(begin)
            self._retry_due_s = now_s + RETRY_INTERVAL.total_seconds()
            self._retried_id = 0 if backlog.failed_rows else None
            self._checked_backlog = None
        has_progress = False
        if backlog.blocked_rows and (is_alone or backlog != self._checked_backlog):
            ids = await _run(begin, outbox_table.select_unblocked)
            await _run(begin, functools.partial(outbox_table.unblock, ids))
            has_progress = bool(ids)
            self._checked_backlog = None if ids else backlog

        for _ in range(RETRY_BATCHES):
            if self._retried_id is not None:
                select = functools.partial(outbox_table.select_failed, self._retried_id)
                outcome = await self._relay(begin, self._failed_poller, select, is_alone=is_alone)
                self._retried_id = outcome.selected[-1].id if outcome.selected else None
                has_progress |= outcome.has_progress
        return has_progress

    async def _relay(self, begin: Begin, poller: Poller, select: Select, *, is_alone: bool = False) -> _Outcome:
        """Publishes one batch. Unless `is_alone`, it leaves rows to another relay that has begun with them."""
        read = functools.partial(self._read_batch, select)
        batch = await _run(begin, read)
        async with contextlib.AsyncExitStack() as stack:
            if batch.rows and batch.is_sqlite:
                # SQLite has no locks on rows, and its own lock would stop the application while the bus is down.
                lock = await _run(begin, self._create_lock)
                with poller.waiting("another relay has locked the outbox; end it if it hangs"):
                    await stack.enter_async_context(lock.hold(self._clock))
                batch = await _run(begin, read)
                is_alone = True

            now_ms = clocks.now_ms(self._process.clock)
            attempts_ms = [row.attempted_at_ms for row in batch.rows if row.attempted_at_ms is not None]
            if not is_alone and any(abs(now_ms - attempt_ms) < CLAIM_MS for attempt_ms in attempts_ms):
                return _Outcome(batch.rows)
            return _Outcome(batch.rows, await self._publish(begin, poller, batch, may_wait=is_alone))

    def _create_lock(self, cursor: Cursor) -> FileLock:
        """All relays of an SQLite file share one lock. A database in memory has no directory for it."""
        path = outbox_table.find_sqlite_file(cursor) or self._process.data_dir / self._name
        return FileLock(Path(f"{path}-outbox.lock"))

    def _read_batch(self, select: Select, cursor: Cursor) -> _Batch:
        rows = select(cursor)
        predecessors = {}
        if rows:
            self._check_binding(cursor)
            predecessors = outbox_table.find_predecessors(rows, cursor)
        return _Batch(rows, predecessors, is_sqlite=cursor.dialect == "sqlite")

    async def _publish(self, begin: Begin, poller: Poller, batch: _Batch, *, may_wait: bool) -> bool:
        """Returns `_Outcome.has_progress`."""
        # 1. Encode. A row that fails as it did before needs no write.
        with poller.waiting("the bus or the schema registry does not respond"):
            events, failures = await self._publisher.encode(filter(batch.is_next, batch.rows))
        self._log_failures(failures.reasons)
        reasons = {row: reason for row, reason in failures.reasons.items() if not row.has_failed_with(reason)}
        blocked = batch.list_blocked()
        if not (events or reasons or blocked):
            return False

        # 2. Commit the attempt, and the new states.
        now_ms = clocks.now_ms(self._process.clock)

        def claim(cursor: Cursor) -> list[Row] | None:
            if not outbox_table.lock([*events, *reasons, *blocked], cursor, may_wait=may_wait):
                return None
            outbox_table.mark_failed(reasons, cursor)
            outbox_table.block(blocked, cursor)
            return outbox_table.claim(events, now_ms, cursor)

        rows = await _run(begin, claim)
        is_ready_batch = poller is self._ready_poller
        if not rows:
            return rows is not None and is_ready_batch

        # 3. Publish and delete, with the rows locked.
        async with contextlib.AsyncExitStack() as stack:
            if not batch.is_sqlite:
                transaction = await stack.enter_async_context(begin())
                await transaction(outbox_table.set_isolation)
                if not await transaction(functools.partial(outbox_table.lock, rows)):
                    return False
            with poller.waiting("the bus does not respond"):
                claimed = dict(zip(rows, events.values(), strict=True))
                delivery = await self._publisher.publish(claimed, now_ms)
            self._log_failures(delivery.failures.reasons)
            certain_rows = [row for row in rows if row not in delivery.uncertain]
            finish = functools.partial(outbox_table.finish, certain_rows, delivery.published, delivery.failures.reasons)
            await (_run(begin, finish) if batch.is_sqlite else transaction(finish))
        self._published_rows += len(delivery.published)
        return bool(delivery.published) or is_ready_batch


async def _run[T](begin: Begin, work: Callable[[Cursor], T]) -> T:
    """Does `work` in a transaction of its own."""

    def work_isolated(cursor: Cursor) -> T:
        outbox_table.set_isolation(cursor)
        return work(cursor)

    async with begin() as transaction:
        return await transaction(work_isolated, is_last=True)
