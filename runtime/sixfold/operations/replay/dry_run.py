"""Calls a function as a worker does, but without publishing, storing or committing. Returns the results.

Used by the commands `sixfold invoke` and `replay`. A call sees the table rows of earlier calls if their
results were passed to the method `DryRun.commit`. External side effects of a handler (files, calls to other systems) do
happen, and failed attempts are not retried. An inbox commits only for Lambda's Invoke, which is a real delivery.
"""

from __future__ import annotations

import asyncio
import functools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from typing import Any, cast

import msgspec

from sixfold import encryption, errors
from sixfold.bus import binding
from sixfold.bus.base import NewRecord, Record, State, TopicPartition, decode_outputs
from sixfold.concurrency.context_variables import copy_context
from sixfold.concurrency.coroutines import await_in_steps
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation import handled_values, unawaited
from sixfold.invocation.context import BatchContext, get_effects
from sixfold.invocation.dry_run_mode import MODE, DryRunError, Mode, inbox_error
from sixfold.invocation.effects import BatchEffects, Effects, ScheduledEvent
from sixfold.invocation.resources import FunctionResources
from sixfold.outcomes import Skip, judge_repeat
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state import rows as state_rows
from sixfold.state import timers
from sixfold.state.deduplication import Digests, compute_digests
from sixfold.state.overlay import Overlay
from sixfold.state.ownership import Ownership
from sixfold.state.table import TableReader
from sixfold.worker.calls import handler_call
from sixfold.worker.control import settings
from sixfold.worker.failures import retry
from sixfold.worker.partition import Partition
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import Event, Tombstone
from sixfold_events.classes import models
from sixfold_events.records import cloudevents, plain

Scheduled = ScheduledEvent | None
"""None cancels a timer."""
THREADS_MAX = 64
"""Maximum number of sync handlers that run at once, with those that have timed out and still run."""


@functools.cache
def _get_thread_pool() -> futures.ThreadPoolExecutor:
    """Returns the pool for sync handlers. In the event loop's own pool, hung handlers would block the whole gateway."""
    return futures.ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="dry-run")


@dataclass(frozen=True, kw_only=True)
class DryRunResult:
    """What a handler did with one record in a dry run: emitted events, table changes, timers, reply, or error."""

    record: Record
    """The record as in its original topic."""
    event_id: str
    emitted: Sequence[Event | Tombstone] = ()
    outputs: Sequence[NewRecord] = ()
    """`emitted` as the records that would be published, in the same order. Without the reply."""
    rows: State = field(default_factory=dict)
    """Table writes, and rows for `timers`."""
    timers: dict[str, Scheduled] = field(default_factory=dict)
    reply: Event | None = None
    result: Any = None
    error: BaseException | None = None
    skipped: bool = False
    """Whether a worker would skip it, because of its type, the filter, or because it was handled before."""
    duration_s: float = 0.0

    @property
    def verdict(self) -> str:
        """What a worker would do next: `ack` (commit), `retry`, `dead_letter` or `halt` (stop the
        function)."""
        return "ack" if self.error is None else retry.get_rule(self.error).value


class OverlayTables:
    """The tables of a function in dry runs. Writes stay in memory, and reads see them on top of the stored rows."""

    get_row_nowait = None

    def __init__(self, base: TableReader | None = None) -> None:
        self._base = base
        self.written: defaultdict[tuple[str, int], Overlay] = defaultdict(Overlay)

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        """Returns the value of `key`: the last one written in a dry run, else the stored one. None if there is none."""
        written = self.written[table, partition].rows
        if key in written:
            return written[key]
        return None if self._base is None else await self._base.get_row(table, partition, key)

    async def scan_rows(
        self, table: str, partition: int, *, start: bytes = b"", end: bytes | None = None, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        """Does the same as `Consumer.scan_rows`, including the rows that dry runs have written."""
        written = self.written[table, partition]
        return await written.scan(self._base, table, partition, start=start, end=end, limit=limit)

    def apply_writes(self, state: State) -> None:
        """Adds the rows that a handler wrote."""
        for partition_key, rows in state.items():
            self.written[partition_key].update(rows)


class DryRun:
    """Calls one function with records, without side effects on the bus."""

    def __init__(
        self, function: AnyFunction, process: Process, reader: TableReader | None = None, *, mode: Mode = Mode.REJECT
    ) -> None:
        """Prepares a dry run of `function`. `reader` has the tables' initial rows; without it, they are empty.

        Raises DryRunError for a relay, and for an inbox that `mode` rejects.
        """
        if function.background is not None:
            raise DryRunError(
                f"expected a function with a handler, found the relay {function.name}, which would change its outbox; "
                "start it with `sixfold run`"
            )
        if mode is Mode.REJECT and function.has_inbox:
            raise inbox_error(function.name)
        unawaited.watch(function.module)
        self._mode = mode
        self.function = function
        self.rows = OverlayTables(reader)
        self._process = process
        self._decoder = create_decoder(function, process.registry)
        self._handled_digests: set[int] = set()
        self._ownerships: dict[int, Ownership] = {}

    async def call(self, records: Sequence[Record], *, events: Sequence[Any] | None = None) -> list[DryRunResult]:
        """Calls the function with `records`, and returns one result for each. A batch function is called only once.

        If the records are already decoded, pass them as `events`. In that case, the function's filters are not applied.
        The function's resources are opened first, and stay open until the process closes them. If one cannot be opened,
        raises ResourceError. Raises DryRunError if the handler uses an inbox or an outbox against the mode.
        """
        resources = await self._process.resources.get(FunctionResources)
        await resources.open([self.function], settings.DEFAULT.open_s)
        if not self.function.raw_topics:
            records = [binding.verify(record) for record in records]
        if self.function.batch is not None:
            results = await self._call_batch(records, events)
        else:
            results = []
            for index, record in enumerate(records):
                results.append(await self._call_single(record, None if events is None else events[index]))
        for result in results:
            if isinstance(result.error, DryRunError):
                raise result.error
        return results

    def commit(self, results: Iterable[DryRunResult]) -> None:
        """Treats the successful `results` as committed, in memory only.

        Later handler calls see the table writes of these results. Unless its delivery is "at-least-once", it skips the
        handled events if they come again.
        """
        for result in results:
            if result.error is None:
                self.rows.apply_writes(result.rows)
                self._handled_digests.update(self.compute_digests(result.record))

    def compute_digests(self, record: Record) -> Digests:
        """Returns the digests by which a worker of the function recognizes the event of `record`, if it does."""
        if not self.function.skips_duplicates:
            return ()
        return compute_digests(record, has_ciphertext=encryption.has_encrypted_fields(self.function.on))

    def _parse_retry(self, record: Record) -> retry.RetriedRecord:
        is_retry = record.topic == self.function.retry_topic
        return retry.parse_retry_record(record) if is_retry else retry.RetriedRecord(record, 1)

    async def _call_single(self, record: Record, event: Any) -> DryRunResult:
        retried = self._parse_retry(record)
        effects = Effects(self.function, retried.record, self._process, self.rows, retried.attempt, keeps_objects=True)
        started_s = self._now()
        try:
            if event is None:
                event = await self._decode(retried.record)
            if event is None:
                return DryRunResult(record=retried.record, event_id=effects.event_id, skipped=True)
            effects.event = event
            effects.ownership = await self._load_ownership(retried.record.partition)
            result = await self._call_handler(event, effects)
            await self._encrypt_outputs(effects)
            return await self._build_result(
                effects, effects.reply if result is None else result, self._now() - started_s
            )
        except Exception as error:
            return DryRunResult(
                record=retried.record, event_id=effects.event_id, error=error, duration_s=self._now() - started_s
            )

    async def _call_batch(self, records: Sequence[Record], events: Sequence[Any] | None) -> list[DryRunResult]:
        results: dict[int, DryRunResult] = {}
        deliverable: list[tuple[int, Record, Any]] = []
        attempts: list[int] = []
        for index, record in enumerate(records):
            retried = self._parse_retry(record)
            original = retried.record
            event_id = Effects(self.function, original, self._process, self.rows).event_id
            try:
                event = events[index] if events is not None else await self._decode(original)
            except Exception as error:
                results[index] = DryRunResult(record=original, event_id=event_id, error=error)
                continue
            if event is None:
                results[index] = DryRunResult(record=original, event_id=event_id, skipped=True)
            else:
                deliverable.append((index, original, event))
                attempts.append(retried.attempt)
        if deliverable:
            results.update(await self._run_batch(deliverable, attempts))
        return [results[index] for index in sorted(results)]

    async def _run_batch(
        self, deliverable: Sequence[tuple[int, Record, Any]], attempts: Sequence[int]
    ) -> dict[int, DryRunResult]:
        partition_keys = {(record.topic, record.partition) for _, record, _ in deliverable}
        partitions = {
            partition_key: Partition(TopicPartition(*partition_key), self.rows) for partition_key in partition_keys
        }
        records = [record for _, record, _ in deliverable]
        record_partitions = [partitions[record.topic, record.partition] for record in records]
        events = [event for _, _, event in deliverable]
        ownerships = [await self._load_ownership(record.partition) for record in records]
        effects = BatchEffects(
            self.function, records, record_partitions, self._process, attempts, events, ownerships, keeps_objects=True
        )
        ctx = BatchContext(effects)
        result: Any = None
        error: BaseException | None = None
        started_s = self._now()
        try:
            if self.function.prepare is not None:  # the start of a Lambda handler does not count toward its timeout
                await self.function.prepare(ctx)
            result = await self._call_handler(list(events), effects)
        except Exception as raised:
            error = raised
        duration_s = self._now() - started_s
        results = {}
        for position, (index, _, _) in enumerate(deliverable):
            failure = error or effects.failures.get(position)
            if failure is None:
                try:
                    await self._encrypt_outputs(effects[position])
                    results[index] = await self._build_result(effects[position], result, duration_s)
                    continue
                except Exception as raised:
                    failure = raised
            record_context = ctx[position]
            results[index] = DryRunResult(
                record=record_context.record,
                event_id=get_effects(record_context).event_id,
                error=failure,
                duration_s=duration_s,
            )
        return results

    async def _load_ownership(self, number: int) -> Ownership:
        if number not in self._ownerships:
            ownership = Ownership()
            for table in self.function.tables:
                if row := await self.rows.get_row(table, number, state_rows.USAGE_KEY):
                    ownership.load(table, row)
            self._ownerships[number] = ownership
        return self._ownerships[number]

    async def _decode(self, record: Record) -> Any:
        """Decodes `record`; None if it must be skipped. Raises DecodeError, and ConflictError."""
        digests = self.compute_digests(record)
        if digests and digests[0] in self._handled_digests:
            judge_repeat(record, has_same_content=digests[1] in self._handled_digests)
            return None
        decode = functools.partial(self._decoder.decode, record)
        event = await resolver.decode_with_lookup(self._process, decode, record.timestamp_ms)
        if isinstance(event, Skip):
            return None
        return await encryption.decrypt(self._process, self.function, event) if isinstance(event, Event) else event

    async def _call_handler(self, event: Any, effects: Effects | BatchEffects) -> Any:
        limit_s = self.function.timeout_s
        limit = asyncio.timeout(limit_s)
        handled_values.remember(effects, event)
        context = copy_context()
        context.run(MODE.set, self._mode)
        context.run(unawaited.CALLS.set, effects.unawaited_calls)
        try:
            async with limit:
                call = handler_call.call_handler(event, effects, _get_thread_pool().submit)
                with unawaited.explain_failure(self.function.name, effects.unawaited_calls):
                    result = await await_in_steps(call, context.run)  # as in a worker
            unawaited.check(self.function.name, effects.unawaited_calls)  # of a hook, after its `yield`
            return result
        except SystemExit as error:
            raise retry.to_handler_exited_error(error) from error
        except TimeoutError as error:
            if limit.expired():
                raise retry.AttemptTimeoutError(f"took longer than timeout_s={limit_s:g}") from error
            raise
        finally:
            effects.close()

    async def _encrypt_outputs(self, effects: Effects) -> None:
        """Encrypts the secret fields of the handler's outputs, so that a dry run does not show their values."""
        if encryption.emits_encrypted_fields(self.function):
            await effects.encrypt()

    async def _build_result(self, effects: Effects, result: Any, duration_s: float) -> DryRunResult:
        if effects.timers:
            effects.check_timers_declared()
        emitted = tuple(cast("Event | Tombstone", entry.event) for entry in effects.emitted)
        rows = dict(effects.encode_writes())
        for changes in effects.windows:
            rows.update(changes.encode())
        return DryRunResult(
            record=effects.record,
            event_id=effects.event_id,
            emitted=emitted,
            outputs=decode_outputs(effects.encode_outputs()[: len(emitted)]),  # a reply comes last
            rows=rows,
            timers=dict(effects.timers),
            reply=cast("Event | None", effects.reply),
            result=result,
            duration_s=duration_s,
        )

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()


# Results as plain data, which can be printed, compared and stored.


class Outcome(msgspec.Struct, kw_only=True):
    """What a handler did with one record in a dry run, as JSON values that can be printed, compared and stored."""

    outputs: list[dict[str, Any]] = []
    """CloudEvents in JSON format, with their `topic`."""
    tables: dict[str, dict[str, Any]] = {}
    """Written rows by table and key; null for deleted ones."""
    timers: list[dict[str, Any]] = []
    """`name`, `at`, `type`, `topic` and `data`; `at` is null for cancelled timers."""
    reply: dict[str, Any] | None = None
    error: str | None = None
    """Type and message of the handler's exception."""
    skipped: bool = False


def to_outcome(result: DryRunResult, outputs: Sequence[NewRecord] | None = None) -> Outcome:
    """Converts `result`, the result of a dry run, to JSON values.

    If `outputs` is given, these records are used instead of the dry run's own output records.
    """
    records = result.outputs if outputs is None else outputs
    return Outcome(
        outputs=[_to_cloudevent(event, record) for event, record in zip(result.emitted, records, strict=True)],
        tables=_serialize_tables(result.rows),
        timers=[_serialize_timer(name, entry) for name, entry in result.timers.items()],
        reply=None if result.reply is None else _serialize_event(result.reply),
        error=None if result.error is None else f"{type(result.error).__name__}: {errors.get_message(result.error)}",
        skipped=result.skipped,
    )


def to_json(value: Any) -> Any:
    """Converts `value` to JSON types, or to its `repr` if that is impossible. A tombstone becomes None."""
    if isinstance(value, Tombstone):
        return None
    if isinstance(value, cloudevents.Payload):
        return plain.to_json_data(value.value)
    try:
        return models.to_json_data(value, str_keys=True)
    except TypeError, ValueError:
        return repr(value)


def decode_row(value: bytes | None) -> Any:
    """Decodes the MessagePack value of a table row to JSON types. None, a deleted row, stays None."""
    return None if value is None else to_json(msgspec.msgpack.decode(value))


def _serialize_tables(state: State) -> dict[str, dict[str, Any]]:
    tables: dict[str, dict[str, Any]] = {}
    for (table, _), rows in state.items():
        if table != timers.TABLE:
            for key, stored in rows.items():
                if key < state_rows.INDEX_START:
                    tables.setdefault(table, {})[key.decode()] = decode_row(state_rows.unwrap(stored, time_ms=0))
    return tables


def _serialize_timer(key: str, entry: Scheduled) -> dict[str, Any]:
    name = key.removeprefix(timers.NAMED_PREFIX) if key.startswith(timers.NAMED_PREFIX) else None
    if entry is None:
        return {"name": name, "at": None}
    event = cast("Event", entry.event)
    return {"name": name, "at": cloudevents.format_rfc3339(entry.due_ms).decode(), **_serialize_event(event)}


def _serialize_event(event: Event) -> dict[str, Any]:
    return {"type": event.__event__.type, "topic": event.__event__.topic, "data": to_json(event)}


def _to_cloudevent(event: Event | Tombstone, record: NewRecord) -> dict[str, Any]:
    headers = {
        name.removeprefix("ce_"): (value or b"").decode(errors="backslashreplace")
        for name, value in record.headers
        if name not in ("content-type", binding.HEADER)
    }
    key = {} if record.key is None else {"partitionkey": record.key.decode(errors="replace")}
    return {
        "type": "",
        **headers,
        **key,
        "datacontenttype": "application/json",
        "topic": record.topic,
        "data": to_json(event),
    }
