"""The service `mysql.rows`: follows a database's log, and publishes the changes of its subscribed tables.

It reads the log once for all tables. Each table has its own position, which is stored only after its events.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Iterable, Iterator

import structlog

from sixfold import publisher, schema_registry
from sixfold import topics as system_topics
from sixfold.bus.base import NewRecord, TopicSpec
from sixfold.concurrency.tasks import race
from sixfold.machine import clock as clocks
from sixfold.process import Process, run_with_restarts
from sixfold.schema_registry import settings as registry_settings
from sixfold_events.formats import avro, canonical
from sixfold_events.types.mysql import Cascade, DatabaseDefined, DatabaseRowRejected, RowSubscription, TableProgress
from sixfold_events.types.system import SchemaAnnounced
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.errors import PositionError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import binlog, statements, tables
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.columns import RowError
from sixfold_functions.mysql.replication.log import EventBatch, TransactionLog
from sixfold_functions.mysql.replication.statements import Effect
from sixfold_functions.mysql.replication.tables import Name, Row, Table
from sixfold_functions.mysql.rows import catalog, envelope, progress, transactions
from sixfold_functions.mysql.rows.envelope import Envelope, RowChange

CHECKPOINT_S = 1.0
"""Interval between checkpoints. After a crash, the events since the last checkpoint are published again."""
PENDING_BYTES_MAX = 1 << 20
"""Reading pauses when this many bytes wait to be sent to the bus."""
REWIND_TRANSACTIONS = 1024
"""How many transactions the first search for an XA PREPARE goes back. Each further search goes 16 times as far."""
_RECORD_OVERHEAD_BYTES = 1500
"""Maximum size of a record's headers. They contain the topic's name twice."""
_KEY_CHARS_MAX = 1000
_NO_COLUMNS = Table((), ())
_RESTRICT = "use RESTRICT, and change them with your own statements"
_REASONS = {
    Effect.ALTERS: "DDL may have added, changed or removed rows without events; subscribe the table again with --snapshot",
    Effect.CASCADES: f"a new foreign key, or one to a renamed table, changes rows without events; {_RESTRICT}",
    Effect.WRITES: "expected rows in the binlog, found a statement; set binlog_format=ROW",
    Effect.WRITES_INDIRECTLY: "expected rows in the binlog, found a statement that may change this table through a view, "
    "trigger or function; set binlog_format=ROW",
}


Cascades = dict[Name, list[tuple[Name, Cascade]]]
"""For a table, the subscribed tables that its changes can reach through foreign keys."""


class _TargetReached(Exception):  # noqa: N818 (no error)
    """Raised to stop reading the log when the wanted transaction is reached. It is not an error."""


class _UnknownPrepareError(Exception):
    """The PREPARE of an XA transaction is before the position at which reading started, so reading must start earlier."""


class _Subscriber:
    """The state of one subscribed table."""

    def __init__(self, subscription: RowSubscription, stored: TableProgress, spec: TopicSpec) -> None:
        self.subscription = subscription
        self.spec = spec
        self.gtid = None if stored.gtid is None else binlog.parse_gtid(stored.gtid)
        self.snapshot_ms = stored.snapshot_ms
        self.published = stored.published
        self.rejected = stored.rejected
        self.incomplete_since = stored.incomplete_since
        self.error = ""
        self.envelopes: dict[Table, Envelope] = {}
        self.table: Table | None = None
        """The table's columns at the time of its last event."""

    def needs(self, gtid: Gtid) -> bool:
        """Whether the row changes of the transaction `gtid` still have to be published for this subscription."""
        return not self.error and self.gtid is not None and gtid.sequence > self.gtid.sequence

    def get_progress(self) -> TableProgress:
        return TableProgress(
            topic=self.subscription.topic,
            added_ms=self.subscription.added_ms,
            gtid=None if self.gtid is None else str(self.gtid),
            snapshot_ms=self.snapshot_ms,
            published=self.published,
            rejected=self.rejected,
            incomplete_since=self.incomplete_since,
            error=self.error,
        )


def build_table_topic(subscription: RowSubscription) -> TopicSpec:
    """Returns the settings for a table's new topic. It has one partition, which keeps the order of commits."""
    return TopicSpec(name=subscription.topic, partitions=1)


async def run(process: Process, database: DatabaseDefined, keys: Keys) -> None:
    """Publishes a database's row changes until the process stops. After a failure, resumes at the stored position."""

    async def publish() -> None:
        await Publisher(process, database, keys, TransactionLog(process, database.volume, keys)).run()

    def on_error(error: Exception) -> None:
        structlog.get_logger().warning("row events start again", action="mysql.rows.failed", error=str(error))

    process.ready()
    await run_with_restarts(process, publish, on_error=on_error)


class Publisher:
    """Publishes the row changes of subscribed tables. It reads the database's log from the last checkpoint on."""

    def __init__(self, process: Process, database: DatabaseDefined, keys: Keys, log: TransactionLog) -> None:
        self._process = process
        self._database = database
        self._keys = keys
        self._log = log
        self._subscribers: dict[Name, _Subscriber] = {}
        self._cascades: Cascades = {}
        self._pending_records: list[NewRecord] = []
        self._pending_bytes = 0
        self._send_lock = asyncio.Lock()
        self._checkpoint_lock = asyncio.Lock()
        self._has_records = asyncio.Event()
        self._has_progress = asyncio.Event()
        self._is_broken = False
        """Whether a send failed, so that the bus may lack records. No checkpoint may be stored after that."""
        self._logger = structlog.get_logger().bind(database=database.name)

    async def run(self) -> None:
        """Runs until the process stops. Raises SixfoldError or OSError, and cannot be used afterwards."""
        bus = self._process.require_bus()
        subscriptions = self._database.rows
        existing = await bus.topics(
            [topics.REJECTED_ROWS.name, *(subscription.topic for subscription in subscriptions)]
        )
        specs = [existing.get(subscription.topic) or build_table_topic(subscription) for subscription in subscriptions]
        await bus.create_topics([spec for spec in (*specs, topics.REJECTED_ROWS) if spec.name not in existing])
        stored = await progress.load(self._process, self._database)
        for subscription, table_progress, spec in zip(subscriptions, stored, specs, strict=True):
            name = subscription.schema, subscription.table
            self._subscribers[name] = _Subscriber(subscription, table_progress, spec)
            for cascade in subscription.cascades:
                self._cascades.setdefault((cascade.schema, cascade.table), []).append((name, cascade))
        self._has_progress.set()
        await race(self._read_until_stopped(), self._keep_sending(), self._keep_checkpoints())

    async def _read_until_stopped(self) -> None:
        await self._process.unless_stopped(self._read())
        await self._write_checkpoint()

    async def _read(self) -> None:
        for name, subscriber in self._subscribers.items():
            if subscriber.snapshot_ms != subscriber.subscription.snapshot_ms:
                try:
                    await self._publish_snapshot(name, subscriber)
                except (RowError, schema_registry.RegistryError) as error:
                    self._stop(subscriber, f"its snapshot failed: {error}")
        await self._follow()
        await asyncio.Event().wait()  # all tables are stopped

    # -- snapshots ------------------------------------------------------------------------------------------------

    async def _publish_snapshot(self, name: Name, subscriber: _Subscriber) -> None:
        """Publishes all rows of a table, after the changes that precede the snapshot."""
        async with catalog.open_connection(self._process, self._database, self._keys) as primary:
            gtid = await catalog.start_snapshot(primary)
            definition = await catalog.read_definition(primary, name)
            await self._wait_until_durable(gtid)
            # A row of an interrupted snapshot may have been deleted since, so the changes up to here come first.
            await self._follow(until=gtid)
            if subscriber.error:
                await self._reject(subscriber, gtid, f"changes before this snapshot are missing: {subscriber.error}")
            subscriber.gtid = gtid
            subscriber.error = ""
            subscriber.incomplete_since = ""
            await self._write_checkpoint()
            await self._publish_rows(subscriber, definition.table, catalog.read_rows(primary, definition), gtid)
        subscriber.snapshot_ms = subscriber.subscription.snapshot_ms
        await self._write_checkpoint()

    async def _publish_rows(self, subscriber: _Subscriber, table: Table, rows: AsyncIterator[Row], gtid: Gtid) -> None:
        """Publishes a snapshot's rows, and marks its last event. Each row waits for the next one that is not rejected."""
        subscriber.table = table
        number = 0
        at_ms = self._log.now_ms()
        last = RowChange(envelope.TRUNCATE, None, None, gtid, 0, at_ms)  # for an empty table
        last_records: list[NewRecord] = []
        async for row in rows:
            position = envelope.MIDDLE if last_records else envelope.FIRST
            change = RowChange(envelope.READ, None, row, gtid, number, at_ms, position)
            if records := await self._encode(subscriber, table, change):
                await self._publish(subscriber, last_records)
                last = change
                last_records = records
            number += 1
        if last_records or not subscriber.spec.cleanup.is_compacted:
            last_records = await self._encode(subscriber, table, last._replace(snapshot=envelope.LAST))
            await self._publish(subscriber, last_records)

    async def _wait_until_durable(self, gtid: Gtid) -> None:
        """Waits until the transaction `gtid` is durable in the log. Raises PositionError if it never will be.

        This is needed because a server makes schema changes (DDL) visible before they are durable.
        """

        async def stop(_: EventBatch) -> None:
            raise _TargetReached

        with contextlib.suppress(_TargetReached):
            await self._log.follow(gtid, stop)

    # -- the log --------------------------------------------------------------------------------------------------

    def _list_positions(self) -> list[Gtid]:
        gtids = (
            table_subscriber.gtid
            for table_subscriber in self._subscribers.values()
            if table_subscriber.gtid is not None and not table_subscriber.error
        )
        return sorted(gtids, key=lambda gtid: gtid.sequence)

    async def _follow(self, until: Gtid | None = None) -> None:
        """Publishes row changes from the log, up to the transaction `until` or until no table is published any more."""
        rewind = 0
        while (positions := self._list_positions()) and (until is None or positions[0].sequence < until.sequence):
            start = positions[0]
            is_first = False
            if rewind:
                target_sequence = max(start.sequence - rewind, 0)
                _, start = await self._log.find(start._replace(sequence=target_sequence))
                is_first = not target_sequence or start.sequence > target_sequence
                start = min(start, positions[0], key=lambda gtid: gtid.sequence)
            try:
                with contextlib.suppress(_TargetReached):
                    await self._follow_from(start, until, is_first=is_first)
            except _UnknownPrepareError:
                rewind = max(16 * rewind, REWIND_TRANSACTIONS)
            except PositionError:
                self._stop_lost(positions[0])

    def _stop_lost(self, gtid: Gtid) -> None:
        for subscriber in self._subscribers.values():
            if subscriber.gtid == gtid and not subscriber.error:
                name = f"{subscriber.subscription.schema}.{subscriber.subscription.table}"
                self._stop(
                    subscriber,
                    f"expected the changes after {str(gtid) or 'the start'} in the log, but it no longer has them. Begin "
                    f"again with: sixfold mysql rows add {name} --database {self._database.name} --snapshot",
                )

    async def _follow_from(self, start: Gtid, until: Gtid | None, *, is_first: bool) -> None:
        """Reads the log after `start`, and publishes the row changes of its transactions.

        `is_first` means that the log has no transactions before `start`.
        """
        names = {*self._subscribers, *self._cascades}
        assembler = transactions.TransactionAssembler(names, self._keys, self._process.data_dir)

        async def deliver(batch: EventBatch) -> None:
            for event in batch.events:
                if (transaction := assembler.add(event)) is None:
                    continue
                gtid = transaction.gtid
                pending_subscribers = {
                    name: table_subscriber
                    for name, table_subscriber in self._subscribers.items()
                    if table_subscriber.needs(gtid)
                }
                if pending_subscribers and transaction.events is None and not is_first:
                    raise _UnknownPrepareError
                if pending_subscribers:
                    await self._publish_all(pending_subscribers, transaction)
                    self._has_progress.set()
                for subscriber in pending_subscribers.values():
                    subscriber.gtid = subscriber.gtid if subscriber.error else gtid
                if until is not None and gtid.sequence >= until.sequence:
                    raise _TargetReached

        with contextlib.closing(assembler):
            await self._log.follow(start, deliver)

    async def _publish_all(
        self, pending_subscribers: dict[Name, _Subscriber], transaction: transactions.Transaction
    ) -> None:
        gtid = transaction.gtid
        numbers = dict.fromkeys(pending_subscribers, 0)
        for name, change in _decode_changes(pending_subscribers, self._cascades, transaction.events):
            subscriber = pending_subscribers[name]
            if subscriber.error:
                continue
            if isinstance(change, RowError):
                await self._reject(subscriber, gtid, str(change))
                continue
            if isinstance(change, Effect):
                if change is not Effect.WRITES_INDIRECTLY or not subscriber.incomplete_since:
                    await self._reject(subscriber, gtid, _REASONS[change])
                continue
            table, op, before, after = change
            try:
                row_change = RowChange(op, before, after, gtid, numbers[name], transaction.at_ms)
                await self._publish(subscriber, await self._encode(subscriber, table, row_change))
            except schema_registry.RegistryError as error:
                self._stop(subscriber, f"the schema registry rejects its columns at {gtid}: {error}")
            numbers[name] += 1

    # -- the bus --------------------------------------------------------------------------------------------------

    async def _publish(self, subscriber: _Subscriber, records: list[NewRecord]) -> None:
        """Publishes the records of one change, if there are any."""
        if records:
            subscriber.published += 1
            await self._enqueue(records)

    async def _encode(self, subscriber: _Subscriber, table: Table, change: RowChange) -> list[NewRecord]:
        """Returns the records of a change. If it cannot be published, reports that and returns none."""
        if change.op == envelope.TRUNCATE:
            table = subscriber.table or table
        if table not in subscriber.envelopes:
            subscriber.envelopes[table] = await self._register_envelope(subscriber.subscription, table)
        subscriber.table = table
        table_envelope = subscriber.envelopes[table]
        spec = subscriber.spec
        try:
            records = table_envelope.records(change, clocks.now_ms(self._process.clock))
            if (size := max(map(_estimate_size, records))) > spec.record_bytes_max:
                raise RowError(f"expected an event of at most {spec.record_bytes_max:,} bytes, found about {size:,}")
            if spec.cleanup.is_compacted and records[0].key is None:
                raise RowError(f"a change of the kind {change.op!r} has no key, but the topic is compacted by key")
        except RowError as error:
            for key in table_envelope.format_keys(change):
                await self._reject(subscriber, change.gtid, str(error), key)
            return []
        return records

    async def _register_envelope(self, subscription: RowSubscription, table: Table) -> Envelope:
        """Makes the schemas of a table known to readers: in the schema registry, or else on the bus."""
        process = self._process
        table_envelope = Envelope(self._database.name, subscription, table)
        settings = registry_settings.from_environment(os.environ)
        for part, schema in table_envelope.schemas.items():
            if settings.urls:
                from sixfold.schema_registry.client import RegistryClient  # it imports httpx

                async with RegistryClient(settings, data_dir=process.data_dir, clock=process.clock) as registry:
                    find = registry.register if settings.auto_register else registry.lookup
                    try:
                        schema_id = (await find(f"{subscription.topic}-{part}", schema)).id
                    except schema_registry.IncompatibleError as error:
                        names = table_envelope.list_changed_fields(
                            (await registry.version(f"{subscription.topic}-value")).schema
                        )
                        raise schema_registry.IncompatibleError(
                            f"columns with another type: {', '.join(names) or 'none'}. {error}"
                        ) from error
            else:
                schema_id = avro.fingerprint(schema)
                text = canonical.to_text(schema)
                event = SchemaAnnounced(
                    guid=str(canonical.compute_guid(text)),
                    schema_id=schema_id,
                    event_type=subscription.topic,
                    schema=text,
                )
                await process.require_bus().create_topics([system_topics.SCHEMAS])
                await process.require_bus().publish(
                    [publisher.create_record(event, source="/mysql", clock=process.clock)]
                )
            table_envelope.prefixes[part] = avro.build_id_prefix(schema_id).prefix
        return table_envelope

    async def _reject(self, subscriber: _Subscriber, gtid: Gtid, reason: str, row_key: str = "") -> None:
        database = self._database.name
        topic = subscriber.subscription.topic
        event = DatabaseRowRejected(
            database=database, topic=topic, gtid=str(gtid), row_key=row_key[:_KEY_CHARS_MAX], reason=reason
        )
        subscriber.rejected += 1
        subscriber.incomplete_since = subscriber.incomplete_since or str(gtid)
        if subscriber.rejected.bit_count() == 1:  # at 1, 2, 4, 8…; without the reason, which may contain user data
            self._logger.warning(
                "a change was not published; see: sixfold tail mysql.rejected-rows",
                action="mysql.rows.rejected",
                topic=topic,
                count=subscriber.rejected,
            )
        await self._enqueue([publisher.create_record(event, source=f"/mysql/{database}", clock=self._process.clock)])

    def _stop(self, subscriber: _Subscriber, reason: str) -> None:
        subscriber.error = reason
        self._has_progress.set()
        topic = subscriber.subscription.topic
        self._logger.error("a table's events have stopped", action="mysql.rows.stopped", topic=topic, error=reason)

    async def _enqueue(self, records: list[NewRecord]) -> None:
        self._pending_records += records
        self._pending_bytes += sum(map(_estimate_size, records))
        self._has_records.set()
        self._has_progress.set()
        if self._pending_bytes >= PENDING_BYTES_MAX:
            await self._send()

    async def _send(self) -> None:
        async with self._send_lock:
            records, self._pending_records, self._pending_bytes = self._pending_records, [], 0
            try:
                if records and not self._is_broken:
                    await self._process.require_bus().publish(records)
            except BaseException:
                self._is_broken = True
                raise

    async def _keep_sending(self) -> None:
        while True:
            await self._has_records.wait()
            self._has_records.clear()
            await self._send()

    async def _keep_checkpoints(self) -> None:
        while True:
            await self._has_progress.wait()
            await self._write_checkpoint()
            await self._process.clock.sleep(CHECKPOINT_S)

    async def _write_checkpoint(self) -> None:
        async with self._checkpoint_lock:
            self._has_progress.clear()
            table_progress = [table_subscriber.get_progress() for table_subscriber in self._subscribers.values()]
            await self._send()
            if not self._is_broken:
                await progress.store(self._process, self._database.name, table_progress)


def _estimate_size(record: NewRecord) -> int:
    return len(record.key or b"") + len(record.value or b"") + _RECORD_OVERHEAD_BYTES


def _decode_changes(
    pending_subscribers: dict[Name, _Subscriber], cascades: Cascades, events: Iterable[bytes] | None
) -> Iterator[tuple[Name, tuple[Table, str, Row | None, Row | None] | RowError | Effect]]:
    """Yields (table name, row change) for the binlog `events` of one transaction.

    Only the tables that are keys of `pending_subscribers` are included. An unreadable change is replaced by a RowError,
    and a statement that changes rows by its Effect.
    """
    if events is None:
        unknown = RowError("an XA transaction was prepared before the log begins, and may have changed this table")
        yield from ((name, unknown) for name in pending_subscribers)
        return
    table_maps: dict[bytes, bytes] = {}
    reported: set[Name] = set()
    for event in events:
        if event[4] == tables.TABLE_MAP:
            table_maps[event[tables.TABLE_ID]] = event
        elif event[4] in statements.EVENTS:
            statement = statements.Statement(event)
            for name, effect in statement.find_effects(pending_subscribers):
                yield name, (_NO_COLUMNS, envelope.TRUNCATE, None, None) if effect is Effect.TRUNCATES else effect
            children = {child for name in statement.find_new_cascades(cascades) for child, _ in cascades[name]}
            yield from ((child, Effect.CASCADES) for child in children if child in pending_subscribers)
        else:
            table_map = table_maps[event[tables.TABLE_ID]]
            name = tables.parse_table_name(table_map)
            for child, cascade in cascades.get(name, ()):
                if child in pending_subscribers and child not in reported and _may_cascade(cascade, table_map, event):
                    reported.add(child)
                    yield (
                        child,
                        RowError(f"a foreign key may have changed rows after a change of {name[1]}; {_RESTRICT}"),
                    )
            if name in pending_subscribers:
                period = tuple(pending_subscribers[name].subscription.period)
                yield from ((name, change) for change in _decode_rows(table_map, event, period))


def _decode_rows(
    table_map: bytes, event: bytes, period: tuple[str, ...]
) -> Iterator[tuple[Table, str, Row | None, Row | None] | RowError]:
    try:
        reader = tables.get_reader(table_map, period)
        for before, after in reader.read_changes(event):
            if before is None:
                op = envelope.CREATE
            elif after is None:
                op = envelope.DELETE
            else:
                op = envelope.UPDATE
            yield reader.table, op, before, after
    except RowError as error:
        yield error


def _may_cascade(cascade: Cascade, table_map: bytes, event: bytes) -> bool:
    """Whether a row event of the table that `cascade` names can have changed rows through a foreign key."""
    for change in _decode_rows(table_map, event, ("row_start", "row_end")):
        if isinstance(change, RowError):
            return True
        _, _, before, after = change
        if before is None:
            return False
        if after is None:
            if cascade.on_delete:
                return True
        elif any(key not in before or before[key] != after[key] for key in cascade.on_update):  # it may be renamed
            return True
    return False
