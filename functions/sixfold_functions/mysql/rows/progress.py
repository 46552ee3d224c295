"""The checkpoint of a database's row events. It is the last record in the topic `mysql.rows.NAME`."""

from __future__ import annotations

from collections.abc import Iterable

from sixfold import publisher
from sixfold.bus import reader
from sixfold.bus.base import Cleanup, TopicPartition, TopicSpec
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined, DatabaseRowsPublished, TableProgress


def build_checkpoint_topic(name: str) -> TopicSpec:
    """The topic with the checkpoints of the database `name`."""
    return TopicSpec(name=f"mysql.rows.{name}", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)


async def load(process: Process, database: DatabaseDefined) -> list[TableProgress]:
    """Returns how far the changes of each subscribed table of `database` are published. Raises BusError."""
    if not database.rows:
        return []
    bus = process.require_bus()
    spec = build_checkpoint_topic(database.name)
    await bus.create_topics([spec])
    partition = TopicPartition(spec.name, 0)
    stored: dict[tuple[str, int], TableProgress] = {}
    if (record := await reader.record_at(bus, partition, (await bus.offsets(partition)).end - 1)) is not None:
        event = process.registry.decode_as(DatabaseRowsPublished, record.value, record.headers)
        assert isinstance(event, DatabaseRowsPublished)
        stored = {(table.topic, table.added_ms): table for table in event.tables}
    return [
        stored.get((subscription.topic, subscription.added_ms))
        or TableProgress(topic=subscription.topic, added_ms=subscription.added_ms, gtid=subscription.after_gtid)
        for subscription in database.rows
    ]


async def store(process: Process, name: str, tables: Iterable[TableProgress]) -> None:
    """Stores how far the row changes of each table of the database `name` have been published. Raises BusError."""
    event = DatabaseRowsPublished(database=name, tables=list(tables))
    topic = build_checkpoint_topic(name).name
    record = publisher.create_record(event, source=f"/mysql/{name}", clock=process.clock, topic=topic)
    await process.require_bus().publish([record])
