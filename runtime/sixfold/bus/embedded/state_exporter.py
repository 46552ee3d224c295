"""Reads the tables and offsets of one group of the embedded log as of one moment. `export.py` is the broker's side."""

from __future__ import annotations

import collections
from collections.abc import Collection
from dataclasses import dataclass, field

from sixfold.bus import export_format
from sixfold.bus.base import Bus, GroupOffsets, OffsetAndMetadata, RowSink, TopicPartition
from sixfold.bus.embedded import protocol
from sixfold.bus.embedded.connection import BrokerConnection


@dataclass(eq=False)
class EmbeddedStateExporter:
    """Implements `StateExporter`."""

    bus: Bus
    connection: BrokerConnection
    number: int
    group: str
    tables: Collection[str]
    _metadata: dict[TopicPartition, str] = field(default_factory=dict, init=False)

    async def read(self, sink: RowSink) -> GroupOffsets:
        page = await self._read_page(sink)
        while not page.complete:
            page = await self._read_page(sink)
        topics = {topic.id: topic.spec.name for topic in page.topics}
        offsets = {}
        log_ids = {}
        for commit in page.commits:
            if commit.group == self.group:
                topic = topics[commit.topic_id]
                partition = TopicPartition(topic, commit.partition)
                offsets[partition] = OffsetAndMetadata(commit.offset, self._metadata.get(partition, ""))
                if topic not in log_ids:
                    log_ids[topic] = f"{await self.bus.read_id(topic)}:{commit.topic_id}"
        return GroupOffsets(offsets, log_ids)

    async def _read_page(self, sink: RowSink) -> export_format.Page:
        request = protocol.Export(number=self.number, positions={}, without=(), group=self.group)
        page = (await self.connection.call(request, protocol.Exported)).page
        if page.clears_tables:
            self._metadata.clear()
            sink.clear()
        state: dict[tuple[str, int], dict[bytes, bytes | None]] = collections.defaultdict(dict)
        for row in (row for row in page.rows if row.group == self.group):
            if row.table == protocol.OFFSET_METADATA_TABLE:
                self._metadata[TopicPartition(row.key.decode(), row.partition)] = (row.value or b"").decode()
            elif row.table in self.tables:
                state[row.table, row.partition][row.key] = row.value
        sink.apply_writes(state)
        return page
