"""The outbox: events that are committed with the user's rows, and the relay that publishes them.

The relay always takes the oldest rows, and deletes them after they are published. It keeps no position, so a transaction
that commits late is not skipped. A row that is added after another one was committed has a higher id, and so follows it.

A relay notes each attempt in the rows first. If it dies before the deletion, the next one looks for them in their topics.
So a row is published once, also after an outage that is longer than any function's `dedupe_s`.
"""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import functools
import hashlib
import os
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple, TypeVar

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import encryption, errors
from sixfold.bus import reader
from sixfold.bus.base import (
    BusRejectedError,
    NewRecord,
    PartialWriteError,
    RecordTooLargeError,
    Start,
    UnknownTopicError,
)
from sixfold.concurrency.backoff import Backoff
from sixfold.declaration.functions import AnyFunction, EventTypes, Opener, function
from sixfold.files.lock import FileLock
from sixfold.invocation.context import Context
from sixfold.invocation.dry_run_mode import check_outbox_use
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.schema_registry.resolver import open_schemas
from sixfold.sql import stored_events
from sixfold.sql.database import OUTBOX_TABLE, Begin, Cursor, Parameters
from sixfold.sql.stored_events import StoredEvent
from sixfold.telemetry import logs
from sixfold.telemetry.metrics import Counters
from sixfold_events import cloudevents
from sixfold_events.errors import DecodeError
from sixfold_events.event import get_key
from sixfold_events.types.system import ScheduleFired

T = TypeVar("T")

BATCH_ROWS = 200
POLL_INTERVAL_S = 0.05
MEASURE_INTERVAL_S = 1.0
CLAIM_MS = 1000
"""A relay leaves rows alone that another one has taken this recently."""
CLOCK_SKEW_MS = 10_000
"""How much the clocks of two relays may differ."""
RETRY_INTERVAL = datetime.timedelta(minutes=1)
"""For rows that cannot be published."""
_ERROR_CHARS_MAX = 1000
_REJECTIONS = (BusRejectedError, PartialWriteError, RecordTooLargeError, UnknownTopicError)

OpenDatabase = Callable[[AnyFunction, Process], AbstractAsyncContextManager[Begin]]


def add(cursor: Cursor, events: Sequence[Any]) -> None:
    """Inserts `events`. If one raises EventDefinitionError or EventDataError, none is inserted."""
    check_outbox_use()
    payloads = [stored_events.to_text(stored_events.store(event)) for event in events]
    now_ms = clocks.now_ms(clocks.SystemClock())
    for event, payload in zip(events, payloads, strict=True):
        event_id = uuid.uuid4().hex
        key = get_key(event)
        key_hash = event_id if key is None else hashlib.blake2b(key, digest_size=16).hexdigest()
        cursor.execute(
            f"INSERT INTO {OUTBOX_TABLE} (event_id, key_hash, payload, created_at_ms, attempts) "
            "VALUES (:event_id, :key_hash, :payload, :now_ms, 0)",
            {"event_id": event_id, "key_hash": key_hash, "payload": payload, "now_ms": now_ms},
        )


def declare_relay(
    name: str, events: EventTypes, resources: Sequence[Opener], open_database: OpenDatabase
) -> AnyFunction:
    """Returns the function that publishes the rows with `events`. Raises FunctionDefinitionError."""

    async def retry_failed_rows(_tick: ScheduleFired, ctx: Context) -> None:
        """Publishes the events in an outbox."""
        async with open_database(ctx.function, ctx.process) as begin:
            if ids := await _run(begin, _select_failed):
                await _run(begin, functools.partial(_update, ids, "is_stopping_key = 0", {}))

    declare = function(name=name, every=RETRY_INTERVAL, emits=events, reads=events, resources=resources, workers=1)
    relay = declare(retry_failed_rows)
    if not relay.emits:
        raise errors.UsageError(f"relay {name}: expected the event classes of the outbox in events=, found none")
    return dataclasses.replace(relay, background=functools.partial(Relay, open_database))


class _Row(NamedTuple):
    id: int
    event_id: str
    key_hash: str
    payload: str
    attempts: int
    """Each claim raises it, so a relay notices that another one has taken the row."""
    attempted_at_ms: int | None
    """Set if it may have been published since."""


class _Outcome(NamedTuple):
    published: set[_Row]
    failures: dict[_Row, str]
    """The reason for each row that cannot be published."""


class Relay:
    """Implements `Background` for the function of `declare_relay`. Any number of them may use one outbox."""

    def __init__(self, open_database: OpenDatabase, relay: AnyFunction, process: Process, clock: clocks.Clock) -> None:
        """`clock` is for waits."""
        self._open_database = functools.partial(open_database, relay, process)
        self._function = relay
        self._process = process
        self._clock = clock
        self._source = f"/outboxes/{relay.name}"
        self._log = structlog.get_logger().bind(function=relay.name)
        self._publisher: Publisher | None = None
        self._running = asyncio.Lock()
        self._is_sqlite = False
        self._oldest_ms: int | None = None
        self._failed_rows = 0
        self._row_problem = ""
        self._problem = ""

    async def run(self) -> None:
        backoff = Backoff(0.1, 2.0)
        measured_s = -MEASURE_INTERVAL_S
        async with self._open_database() as begin:
            while True:
                try:
                    if self._clock.monotonic() - measured_s >= MEASURE_INTERVAL_S:
                        measured_s = self._clock.monotonic()
                        await _run(begin, self._measure)
                    has_worked = await self._relay(begin)
                except errors.DeclarationError:
                    raise
                except Exception as error:  # drivers have no common class of errors
                    self._problem = f"its outbox is not relayed: {_describe(error)}"
                    self._log.warning("the relay has failed; retrying", action="outbox.waiting", reason=self._problem)
                    await self._clock.sleep(backoff.next_delay_s())
                    continue
                backoff.reset()
                self._problem = ""
                if not has_worked:
                    await self._clock.sleep(POLL_INTERVAL_S)

    async def run_once(self) -> bool:
        async with self._open_database() as begin:
            return await self._relay(begin, is_alone=True)

    def update_gauges(self, counters: Counters) -> None:
        now_ms = clocks.now_ms(clocks.SystemClock())
        counters.outbox_lag_s = 0.0 if self._oldest_ms is None else max(0.0, (now_ms - self._oldest_ms) / 1000)
        counters.outbox_failed_rows = self._failed_rows
        counters.problem = self._problem or self._row_problem
        counters.retrying += self._failed_rows + bool(self._problem)

    def _measure(self, cursor: Cursor) -> None:
        oldest = cursor.execute(f"SELECT created_at_ms FROM {OUTBOX_TABLE} ORDER BY id LIMIT 1", {}).rows
        statement = f"SELECT COUNT(*), MIN(error) FROM {OUTBOX_TABLE} WHERE is_stopping_key = 1"
        [(self._failed_rows, error)] = cursor.execute(statement, {}).rows
        self._row_problem = f"a row of its outbox cannot be published: {error}" if self._failed_rows else ""
        # Last, so that the event loop never sees a new lag without the failed rows that explain it.
        self._oldest_ms = oldest[0][0] if oldest else None

    async def _relay(self, begin: Begin, *, is_alone: bool = False) -> bool:
        """Publishes the oldest rows. Returns whether there were any that no other relay has."""
        async with self._running:
            rows = await _run(begin, self._select_oldest)
            if not rows:
                return False
            if self._is_sqlite:
                return await self._relay_from_sqlite(begin)
            now_ms = clocks.now_ms(self._process.clock)
            attempts_ms = [row.attempted_at_ms for row in rows if row.attempted_at_ms is not None]
            if not is_alone and any(abs(now_ms - attempt_ms) < CLAIM_MS for attempt_ms in attempts_ms):
                return False
            async with begin() as transaction:
                if not await transaction(functools.partial(_lock, rows)):
                    return False
                rows = await transaction(functools.partial(_claim, rows, now_ms))
            async with begin() as transaction:
                if not await transaction(functools.partial(_lock, rows)):
                    return False
                outcome = await self._publish(rows, now_ms)
                await transaction(functools.partial(_finish, rows, outcome))
            return True

    async def _relay_from_sqlite(self, begin: Begin) -> bool:
        """SQLite has no locks on rows, and its own lock would stop the application while the bus is down."""
        async with FileLock(self._process.data_dir / f"{self._function.name}.outbox.lock").hold(self._clock):
            rows = await _run(begin, self._select_oldest)
            now_ms = clocks.now_ms(self._process.clock)
            rows = await _run(begin, functools.partial(_claim, rows, now_ms))
            outcome = await self._publish(rows, now_ms)
            await _run(begin, functools.partial(_finish, rows, outcome))
        return bool(rows)

    def _select_oldest(self, cursor: Cursor) -> list[_Row]:
        self._is_sqlite = cursor.dialect == "sqlite"
        statement = f"""
            SELECT id, event_id, key_hash, payload, attempts, attempted_at_ms FROM {OUTBOX_TABLE}
            WHERE key_hash NOT IN (SELECT key_hash FROM {OUTBOX_TABLE} WHERE is_stopping_key = 1)
            ORDER BY id LIMIT {BATCH_ROWS}"""
        return [_Row(*values) for values in cursor.execute(statement, {}).rows]

    async def _publish(self, rows: Sequence[_Row], claimed_ms: int) -> _Outcome:
        """Raises BusError."""
        records: dict[_Row, NewRecord] = {}
        failures: dict[_Row, str] = {}
        for row in rows:
            if not _is_stopped(row, failures):
                try:
                    records[row] = await self._encode(row)
                except (DecodeError, msgspec.DecodeError, encryption.KeyRejectedError) as error:
                    failures[row] = _describe(error)
        uncertain = {row: record for row, record in records.items() if row.attempted_at_ms is not None}
        published = await self._find_published(uncertain, claimed_ms)
        bus = self._process.require_bus()
        try:
            for batch in _split({row: record for row, record in records.items() if row not in published}):
                await bus.publish(batch)
            published = set(records)
        except _REJECTIONS:  # which of them is rejected, and which are stored, is unknown
            published |= await self._find_published(records, claimed_ms)
            for row, record in records.items():
                if row not in published and not _is_stopped(row, failures):
                    try:
                        await bus.publish([record])
                        published.add(row)
                    except _REJECTIONS as error:
                        failures[row] = _describe(error)
        for row, reason in failures.items():
            self._log.error(
                "a row of the outbox cannot be published", action="outbox.failed", row=row.id, reason=reason
            )
        return _Outcome(published, failures)

    async def _encode(self, row: _Row) -> NewRecord:
        if self._publisher is None:
            process = self._process
            is_encrypted = encryption.has_encrypted_fields(self._function.emits)
            self._publisher = Publisher(
                process.require_bus(),
                source=self._source,
                clock=process.clock,
                schemas=await process.resources.get(open_schemas),
                encryptor=await process.resources.get(encryption.open_encryptor) if is_encrypted else None,
            )
        event = stored_events.load(msgspec.json.decode(row.payload, type=StoredEvent), self._function.emits)
        return await self._publisher.record(event, event_id=row.event_id)

    async def _find_published(self, records: dict[_Row, NewRecord], claimed_ms: int) -> set[_Row]:
        """Returns those of the rows whose records their topics have. Raises BusError."""
        if not records:
            return set()
        bus = self._process.require_bus()
        by_identity = {row.event_id: row for row in records}  # without the source: a relay can be renamed
        since_ms = min(row.attempted_at_ms or claimed_ms for row in records) - CLOCK_SKEW_MS
        topics = await bus.topics({record.topic for record in records.values()})
        partitions = [partition for topic in topics for partition in await reader.list_partitions(bus, topic)]
        if not partitions:
            return set()
        # Also records behind another producer's open transaction.
        ends = {partition: offsets.end for partition, offsets in (await bus.written_offsets(partitions)).items()}
        identities = set()
        async with bus.assign(partitions, start=Start("timestamp", max(0, since_ms))) as consumer:
            async for fetched in reader.read_to_end(consumer, ends):
                identities |= by_identity.keys() & {
                    cloudevents.parse_attributes(item.headers, 0, item.value).id for item in fetched
                }
        return {by_identity[identity] for identity in identities}


def _split(records: dict[_Row, NewRecord]) -> Iterator[list[NewRecord]]:
    """Yields batches in which each key has one topic. A batch keeps its order only within a partition."""
    batch: list[NewRecord] = []
    topics: dict[str, str] = {}
    for row, record in records.items():
        if topics.get(row.key_hash, record.topic) != record.topic:
            yield batch
            batch = []
            topics.clear()
        batch.append(record)
        topics[row.key_hash] = record.topic
    if batch:
        yield batch


def _is_stopped(row: _Row, failures: dict[_Row, str]) -> bool:
    return any(failed.key_hash == row.key_hash and failed.id < row.id for failed in failures)


def _describe(error: Exception) -> str:
    """SQLAlchemy adds the statement with its values in further lines."""
    line = errors.get_message(error).partition("\n")[0]
    text = logs.hide_secrets(f"{type(error).__name__}: {line}", os.environ)[:_ERROR_CHARS_MAX]
    return text.encode("unicode_escape").decode()


async def _run(begin: Begin, work: Callable[[Cursor], T]) -> T:
    async with begin() as transaction:
        return await transaction(work, is_last=True)


def _select_failed(cursor: Cursor) -> list[int]:
    rows = cursor.execute(f"SELECT id FROM {OUTBOX_TABLE} WHERE is_stopping_key = 1", {}).rows
    return [row_id for (row_id,) in rows]


def _lock(rows: Sequence[_Row], cursor: Cursor) -> bool:
    """Locks `rows`. Returns False if another relay has taken or deleted one of them."""
    table, condition = _format_source([row.id for row in rows], cursor)
    locked = cursor.execute(f"SELECT id, attempts FROM {table} WHERE {condition} ORDER BY id FOR UPDATE", {}).rows
    attempts = {row_id: count for row_id, count in locked}  # noqa: C416 (the rows are not tuples)
    return attempts == {row.id: row.attempts for row in rows}


def _claim(rows: Sequence[_Row], now_ms: int, cursor: Cursor) -> list[_Row]:
    """Notes an attempt. The returned rows have its number, and the time of an earlier one."""
    assignments = "attempts = attempts + 1, attempted_at_ms = COALESCE(attempted_at_ms, :now_ms)"
    _update([row.id for row in rows], assignments, {"now_ms": now_ms}, cursor)
    return [row._replace(attempts=row.attempts + 1) for row in rows]


def _finish(rows: Sequence[_Row], outcome: _Outcome, cursor: Cursor) -> None:
    if outcome.published:
        target = OUTBOX_TABLE if cursor.dialect == "mysql" else ""
        table, condition = _format_source(sorted(row.id for row in outcome.published), cursor)
        cursor.execute(f"DELETE {target} FROM {table} WHERE {condition}", {})
    # Nobody has published these, so the next attempt need not search for them.
    unsent = [row.id for row in rows if row not in outcome.published and row.attempted_at_ms is None]
    _update(unsent, "attempted_at_ms = NULL", {}, cursor)
    for row, reason in outcome.failures.items():
        _update([row.id], "is_stopping_key = 1, error = :error", {"error": reason}, cursor)


def _update(ids: Sequence[int], assignments: str, parameters: Parameters, cursor: Cursor) -> None:
    if ids:
        table, condition = _format_source(ids, cursor)
        cursor.execute(f"UPDATE {table} SET {assignments} WHERE {condition}", parameters)


def _format_source(ids: Sequence[int], cursor: Cursor) -> tuple[str, str]:
    """Returns the table and the condition of a statement that locks these rows and no others."""
    if cursor.dialect != "mysql":
        numbers = ", ".join(f"{row_id:d}" for row_id in ids)
        return OUTBOX_TABLE, f"id IN ({numbers})"
    # For `id IN (…)`, MariaDB 10.11 can scan the whole index, even with FORCE INDEX. It then waits for open
    # transactions, and blocks new ones. A join looks up each row.
    numbers = " UNION ALL ".join(f"SELECT {row_id:d} AS chosen_id" for row_id in ids)
    return f"({numbers}) AS chosen STRAIGHT_JOIN {OUTBOX_TABLE} FORCE INDEX (PRIMARY)", "id = chosen_id"
