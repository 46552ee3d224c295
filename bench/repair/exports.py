"""Exports two tables while a member of their group commits, and compares each file with the state at its offsets."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
from tests.support import brokers

from sixfold.bus import changelog_topics, has_changelogs, reader
from sixfold.bus.base import Bus, Consumer, TopicPartition, TopicSpec
from sixfold.declaration.functions import Function
from sixfold.machine.clock import SystemClock
from sixfold.operations.tables import exporting

PARTITIONS = 3
TABLES = ("left", "right")
LOADING_COMMITS = 25
CHANGED_ROWS = 20
"""In each table and later commit."""
COMPACTION = {"cleanup.policy": "compact", "segment.ms": "500", "min.cleanable.dirty.ratio": "0"}

_Rows = dict[tuple[str, int, str], int | None]


class Report(NamedTuple):
    exact: int
    longest_s: float
    commits: int
    """While the exports ran."""
    compacted_records: int


def _generate_commits(number: int, key_count: int) -> Iterator[_Rows]:
    """Yields the rows of the commits with the offsets 1, 2, … of a partition. None deletes a row."""
    rng = random.Random(number)
    for first in range(LOADING_COMMITS):
        yield {(table, number, str(key)): 0 for table in TABLES for key in range(first, key_count, LOADING_COMMITS)}
    for value in itertools.count(1):
        keys = itertools.product(rng.sample(TABLES, rng.randrange(3)), rng.sample(range(key_count), CHANGED_ROWS))
        yield {(table, number, str(key)): None if rng.random() < 0.02 else value for table, key in keys}


class _Writer:
    def __init__(self, consumer: Consumer, key_count: int) -> None:
        self.offset = 0
        self.records = 0
        self.is_stopping = False
        self._consumer = consumer
        self._commits = {tp: _generate_commits(tp.partition, key_count) for tp in consumer.assignment()}

    async def commit(self) -> None:
        self.offset += 1
        for partition, commits in self._commits.items():
            state: dict[tuple[str, int], dict[bytes, bytes | None]] = {}
            for (table, number, key), value in next(commits).items():
                encoded = None if value is None else msgspec.msgpack.encode(value)
                state.setdefault((table, number), {})[key.encode()] = encoded
            await self._consumer.commit(state=state, offsets={partition: self.offset})
            self.records += sum(len(rows) + 1 for rows in state.values())

    async def run(self) -> None:
        while not self.is_stopping:
            await self.commit()


def _is_exact(path: Path, key_count: int, offset_min: int) -> bool:
    lines = msgspec.json.Decoder().decode_lines(path.read_bytes())
    path.unlink()
    offsets = {line["partition"]: line["offset"] for line in lines if "topic" in line}
    expected: _Rows = {}
    for number in range(PARTITIONS):
        for rows in itertools.islice(_generate_commits(number, key_count), offsets[number]):
            expected |= rows
    actual = {(line["table"], line["partition"], line["key"]): line["value"] for line in lines if "table" in line}
    is_current = min(offsets.values()) >= offset_min
    return is_current and actual == {row: value for row, value in expected.items() if value is not None}


async def _count_records(bus: Bus, topics: list[str]) -> int:
    partitions = [TopicPartition(topic, number) for topic in topics for number in range(PARTITIONS)]
    ends = {partition: offsets.end for partition, offsets in (await bus.written_offsets(partitions)).items()}
    async with bus.assign(partitions) as consumer:
        return sum([len(records) async for records in reader.read_to_end(consumer, ends)])


async def measure(bus: Bus, name: str, directory: Path, rows: int, exports: int) -> Report:
    """`name` is that of a new group and its topic."""
    function = Function(name=name, handler=print, on=(), raw_topics=(name,), tables=TABLES)
    key_count = rows // PARTITIONS // len(TABLES)
    await bus.create_topics([TopicSpec(name=name, partitions=PARTITIONS)])
    await bus.create_tables(name, TABLES, PARTITIONS)
    changelogs = [changelog_topics.format_topic_name(name, table) for table in TABLES if has_changelogs(bus.url)]
    for topic in changelogs:
        await brokers.configure(bus.url, topic, COMPACTION)
    exact = 0
    longest_s = 0.0
    async with (
        bus.assign(await reader.list_partitions(bus, name), group=name) as consumer,
        asyncio.TaskGroup() as tasks,
    ):
        writer = _Writer(consumer, key_count)
        for _ in range(LOADING_COMMITS):
            await writer.commit()
        tasks.create_task(writer.run())
        for number in range(1, exports + 1):
            started_s = time.monotonic()
            offset_min = writer.offset - 1
            await exporting.export(bus, function, directory / "export.jsonl", SystemClock())
            longest_s = max(longest_s, time.monotonic() - started_s)
            exact += _is_exact(directory / "export.jsonl", key_count, offset_min)
            print(f"{bus.url} {exact} of {number} exports are exact", flush=True)
        writer.is_stopping = True
    compacted = writer.records - await _count_records(bus, changelogs) if changelogs else 0
    return Report(exact, round(longest_s, 1), (writer.offset - LOADING_COMMITS) * PARTITIONS, compacted)
