"""Subscribes tables, and replays their row events into a model of each table."""

from __future__ import annotations

import asyncio
import contextlib
import io
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Any, NamedTuple

import fastavro
import msgspec
from tests.cloud.mysql.databases import Database
from tests.support.waiting import eventually_sync

from sixfold import bus
from sixfold.bus import reader
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold_events.formats import avro
from sixfold_events.types.mysql import RowSubscription
from sixfold_functions.mysql import keys, topics
from sixfold_functions.mysql.replication.binlog import parse_gtid
from sixfold_functions.mysql.replication.tables import Name
from sixfold_functions.mysql.rows import catalog, envelope


class Replay(NamedTuple):
    """What the events of one table add up to."""

    rows: Counter[tuple[Any, ...]]
    """The values of the columns `n` and `v`."""
    unmatched: list[str]
    """The events that change a row which no earlier event has created."""


class RowEvents:
    """The row events of tables that are empty at first, and get no DDL."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._schemas: dict[Name, avro.Schema] = {}
        """The Avro schema of each table whose changes all become events."""

    def subscribe(self, names: Sequence[Name]) -> None:
        """Stores the subscriptions together, because `rows add` restarts the publisher for each table."""
        asyncio.run(self._define(names))
        self._database.sixfold.run_ok("mysql", "rows", "add", ".".join(names[0]), "--database", self._database.name)

    def replay(self) -> dict[Name, Replay]:
        """Waits until all commits are published. Leaves out the tables that are reported as incomplete."""
        ((last,),) = self._database.run("SELECT @@gtid_binlog_pos")
        statuses: list[dict[str, Any]] = []

        def is_published() -> bool:
            statuses[:] = self._database.sixfold.json("mysql", "rows", "list", "--database", self._database.name)
            assert not [status for status in statuses if status["error"]]
            return all(parse_gtid(status["gtid"]).sequence >= parse_gtid(last).sequence for status in statuses)

        eventually_sync(is_published, "all row events are published", 60)
        complete = {status["table"] for status in statuses if not status["incomplete_since"]}
        return asyncio.run(self._replay_tables([name for name in self._schemas if ".".join(name) in complete]))

    @contextlib.asynccontextmanager
    async def _open_process(self) -> AsyncIterator[Process]:
        data_dir = self._database.sixfold.data_dir
        async with bus.open_bus("embedded:", data_dir=data_dir) as event_bus:
            yield Process(name="cli", data_dir=data_dir, registry=load_catalog().registry, bus=event_bus)

    async def _define(self, names: Sequence[Name]) -> None:
        async with self._open_process() as process:
            database = await topics.load_definition(process, self._database.name)
            database_keys = await keys.unlock(process, database, wait=False)
            subscriptions = []
            async with catalog.open_connection(process, database, database_keys) as primary:
                gtid = await catalog.start_snapshot(primary)
                for schema, table in names:
                    definition = await catalog.read_definition(primary, (schema, table))
                    subscription = RowSubscription(
                        schema=schema,
                        table=table,
                        topic=f"{database.name}.{schema}.{table}",
                        added_ms=1,
                        after_gtid=str(gtid),
                        period=definition.period,
                        as_string=[name for name, _ in definition.table.columns if name.startswith("x")],
                    )
                    subscriptions.append(subscription)
                    if not await catalog.find_cascades(primary, (schema, table)):  # the docs exclude their changes
                        schemas = envelope.Envelope(database.name, subscription, definition.table).schemas
                        self._schemas[schema, table] = schemas["value"]
            await topics.define(process, msgspec.structs.replace(database, rows=subscriptions), previous=database)

    async def _replay_tables(self, names: Sequence[Name]) -> dict[Name, Replay]:
        by_topic = {".".join((self._database.name, *name)): name for name in names}
        partitions = [bus.TopicPartition(topic, 0) for topic in by_topic]
        values: dict[Name, dict[bytes | None, bytes]] = {name: {} for name in names}
        async with self._open_process() as process, process.require_bus().assign(partitions) as consumer:
            ends = await reader.end_offsets(process.require_bus(), partitions)
            async for records in reader.read_to_end(consumer, ends):
                for record in records:
                    if record.value is not None:  # an event may come again, with the same id
                        values[by_topic[record.topic]].setdefault(dict(record.headers)["ce_id"], record.value)
        return {name: _replay(self._schemas[name], list(values[name].values())) for name in names}


def _replay(schema: avro.Schema, values: Sequence[bytes]) -> Replay:
    prefix = avro.build_id_prefix(avro.fingerprint(schema)).prefix
    parsed_schema = fastavro.parse_schema(schema)
    replay = Replay(Counter(), [])
    for value in values:
        assert value.startswith(prefix), f"expected an event with the schema {schema}"
        event: Any = fastavro.schemaless_reader(io.BytesIO(value[len(prefix) :]), parsed_schema)
        if before := event["before"]:
            if replay.rows[before["n"], before["v"]]:
                replay.rows[before["n"], before["v"]] -= 1
            else:
                replay.unmatched.append(f"{event['op']} of {before} at {event['source']['gtid']}")
        if after := event["after"]:
            replay.rows[after["n"], after["v"]] += 1
    return replay
