"""Tells a reader outside a group whether an empty table has never had rows, or whether its changelog was deleted."""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from sixfold.bus import changelog_topics, reader
from sixfold.bus.base import Bus, BusRejectedError, TopicPartition
from sixfold.bus.kafka import changelog, positions, start_positions, transactions
from sixfold.bus.kafka.context import ClientContext

TAIL_OFFSETS = 10
"""A changelog's last commit usually ends among these."""


async def check_table(context: ClientContext, group: str, table: str, declared: Collection[str]) -> None:
    """Implements `Bus.check_table`. Only tables without any commit can be blamed, because the group may be running."""
    committed = await context.admin.committed(group)
    if not committed:
        return
    versions = await context.admin.fetch_versions({partition.topic for partition in committed})
    progress: dict[str, dict[int, changelog.Progress]] = {}
    for name in [*sorted(set(declared) - {table}), table]:  # last, so that it has each commit that the others name
        with contextlib.suppress(BusRejectedError):
            progress[name] = await _read_progress(context.bus, group, name)

    for partition, entry in sorted(committed.items()):
        number = partition.partition
        tables = {name: by_number[number] for name, by_number in progress.items() if number in by_number}
        empty_tables = progress.keys() - tables.keys()
        log = positions.get_log_version(versions, partition)
        if table in empty_tables and log is not None:
            unmarked = entry._replace(metadata=transactions.remove_atomic_marker(entry.metadata))
            evidence = start_positions.Evidence(partition, log, unmarked, None)
            blamed = {table} if tables else empty_tables  # another one may have got its first commit meanwhile
            start_positions.check_complete(group, evidence, tables, blamed, context.data_dir)


async def _read_progress(bus: Bus, group: str, table: str) -> dict[int, changelog.Progress]:
    """Returns the last commit of each partition of a table that has one."""
    topic = changelog_topics.format_topic_name(group, table)
    logs = [TopicPartition(topic, number) for number in range(await bus.count_table_partitions(group, table))]
    written = [log for log, offsets in (await bus.written_offsets(logs)).items() if offsets.end]
    records = await reader.read_last_records(bus, await reader.end_offsets(bus, written), TAIL_OFFSETS)
    rows = {record.partition: record.value for record in records if record.key == changelog.PROGRESS_KEY}
    for _, number in written:
        if number not in rows:  # it ends with open or aborted transactions
            rows[number] = await bus.read_row(group, table, number, changelog.PROGRESS_KEY)
    return {number: changelog.decode_progress(row) for number, row in rows.items() if row}
