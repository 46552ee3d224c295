"""Sets the offsets of a group that has no members, and makes its tables agree with them."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable, Mapping
from typing import Any

from aiokafka.protocol.commit import OffsetCommitRequest

from sixfold import errors
from sixfold.bus import validation
from sixfold.bus.base import FencedError, State, TopicPartition
from sixfold.bus.kafka import changelog, positions, transactions
from sixfold.bus.kafka.admin import CommittedOffset
from sixfold.bus.kafka.client import aiokafka_internals, client_lifecycle, error_codes
from sixfold.bus.kafka.context import ClientContext
from sixfold.machine import clock as clocks

POLL_INTERVAL_S = 0.005


async def reset_offsets(
    context: ClientContext,
    group: str,
    offsets: Mapping[TopicPartition, int],
    logs: Mapping[TopicPartition, str],
    metadata: Mapping[TopicPartition, str],
    state: Iterable[State],
) -> None:
    """Implements `Bus.reset_offsets`. `logs` has the partitions of the group's changelogs, with their tables' names.

    The offsets are written first. If the call ends there, they name a commit that the tables lack, so a worker stops.
    """
    for partition, offset in offsets.items():
        validation.check_offset(partition, offset)
        await context.admin.check(partition)
    if not offsets:
        return
    versions = await context.admin.fetch_versions({partition.topic for partition in offsets})
    committed = await context.admin.committed(group)
    noted = [positions.decode(transactions.remove_atomic_marker(entry.metadata)) for entry in committed.values()]
    sequence = changelog.next_sequence(max((p.sequence for p in noted if p), default=0), clocks.now_ms(context.clock))
    tables_by_number: dict[int, list[str]] = {}
    for changelog_partition, table in logs.items():
        tables_by_number.setdefault(changelog_partition.partition, []).append(table)
    targets = {}
    for partition, offset in offsets.items():
        log = positions.get_log_version(versions, partition)
        if log is None:
            raise client_lifecycle.unknown_topic_error(partition.topic)
        tables = tables_by_number.get(partition.partition, [])
        progress = changelog.Progress(sequence if tables else 0, dict.fromkeys(tables, sequence), {})
        targets[partition] = progress.to_position(log, offset, metadata.get(partition, ""))
    entries = {partition: CommittedOffset(target.offset, target.encode()) for partition, target in targets.items()}
    await commit_without_member(context, group, entries)
    writer = transactions.Transactions(group, context.admin.connector, context.settings)
    try:
        were_atomic = {partition for partition, entry in committed.items() if transactions.is_atomic(entry.metadata)}
        await writer.open([p for p in offsets if p.partition in tables_by_number or p in were_atomic])
        if were_atomic:  # a former owner may have committed until it was fenced
            await commit_without_member(context, group, entries)
        progress_by_number = {}
        for number in sorted(tables_by_number.keys() & {partition.partition for partition in offsets}):
            tables = tables_by_number[number]
            texts = {p.topic: target.encode() for p, target in targets.items() if p.partition == number}
            if any(partition.partition == number for partition in committed.keys() ^ offsets.keys()):
                texts = await _read_inputs(context, group, tables, number) | texts  # there may be other inputs
            progress_by_number[number] = changelog.Progress(sequence, dict.fromkeys(tables, sequence), texts)
        empty_pages: list[State] = [{(table, n): {} for table in tables_by_number[n]} for n in progress_by_number]
        await _write_pages(context, group, writer, offsets, progress_by_number, itertools.chain(empty_pages, state))
    finally:
        await writer.close()


async def _write_pages(
    context: ClientContext,
    group: str,
    writer: transactions.Transactions,
    offsets: Mapping[TopicPartition, int],
    progress: Mapping[int, changelog.Progress],
    pages: Iterable[State],
) -> None:
    """Writes each page in a transaction, with the `progress` of its partition number."""
    last_offsets: dict[TopicPartition, int] = {}
    for page in pages:
        (number,) = {number for _, number in page}
        writes = [
            changelog.build_write(group, table, number, rows, progress[number]) for (table, _), rows in page.items()
        ]
        first = min(partition for partition in offsets if partition.partition == number)
        written = await writer.run([first], [], writes, {}, {}, context)
        last_offsets.update(zip((write.log for write in writes), written, strict=True))
    if last_offsets:
        await _wait_until_readable(context, last_offsets)


async def _read_inputs(context: ClientContext, group: str, tables: list[str], number: int) -> dict[str, str]:
    """Returns the positions that the tables of a partition number reflect, by topic. It reads the whole tables."""
    rows = [await context.bus.read_row(group, table, number, changelog.PROGRESS_KEY) for table in tables]
    return changelog.select_newest(map(changelog.decode_progress, rows)).inputs


async def _wait_until_readable(context: ClientContext, last_offsets: Mapping[TopicPartition, int]) -> None:
    """Kafka acknowledges a transaction before it writes the markers that make its rows readable."""
    with client_lifecycle.translate_errors(context.bootstrap, "waiting for the end of a transaction"):
        async with asyncio.timeout(context.settings.leader_timeout_s):
            while True:
                ranges = await context.reader.fetch_ranges(last_offsets)
                if all(ranges[log].end > offset for log, offset in last_offsets.items()):
                    return
                await context.clock.sleep(POLL_INTERVAL_S)


async def commit_without_member(
    context: ClientContext, group: str, entries: Mapping[TopicPartition, CommittedOffset]
) -> None:
    """Commits offsets with their raw metadata. Raises UsageError if the group has members."""
    topics: dict[str, list[tuple[int, int, str]]] = {}
    for partition, entry in entries.items():
        topics.setdefault(partition.topic, []).append((partition.partition, *entry))
    request = OffsetCommitRequest(group, -1, "", -1, list(topics.items()))

    async def send_commit(client: Any) -> None:
        response = await aiokafka_internals.send_request(client, request, await client.find_coordinator(group))
        for code in (code for _, partitions in response.topics for _, code in partitions if code):
            error = error_codes.get_class(code)
            if error_codes.look_up(code).bus_error is FencedError:
                raise errors.UsageError(f"the group {group!r} has members at {context.bootstrap}; stop them first")
            raise error()

    await context.admin.call(f"committing the offsets of {group!r}", send_commit)
