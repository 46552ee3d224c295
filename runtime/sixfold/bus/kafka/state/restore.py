"""Restores local replicas of changelogs after a rebalance, and keeps standby replicas up to date.

A replica continues at its last offset. It is rebuilt if it may be wrong: the topic was created again, the log has
lost records of the replica, or the replica is so old that compaction may have deleted tombstones that it never read.
In the first two cases, `lost_rows.py` saves its rows first, unless the changelog has the replica's last commit.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

import structlog

from sixfold.bus import changelog_topics
from sixfold.bus.base import BusUnavailableError, Consumer, FatalBusError, Offsets, TopicPartition
from sixfold.bus.kafka import changelog, leader_epochs, offsets, positions
from sixfold.bus.kafka.client import aiokafka_internals, topic_versions
from sixfold.bus.kafka.context import ClientContext
from sixfold.bus.kafka.state import lost_rows, store
from sixfold.bus.reader import read_to_end
from sixfold.machine import clock as clocks

BATCH_ROWS = 1000
"""Rows read, stored or deleted at once. Takes about ten milliseconds, during which no heartbeat is sent."""
END_RETRY_DELAY_S = 0.05
LOG_INTERVAL_S = 2.0
"""A longer restore is logged repeatedly, because its partitions are paused meanwhile."""
_TOMBSTONE_SETTING = "delete.retention.ms"

Logs = Mapping[TopicPartition, str]
"""Partitions of changelogs, with the names of their tables."""


class RestoreRange(NamedTuple):
    """The offsets of a changelog partition that must still be read to bring a table's local replica up to date."""

    topic_id: bytes | None
    start: int
    end: int
    synced_ms: int
    """When the replica was last complete."""
    as_of_ms: int
    """When `end` was determined. After the replica has read everything below `end`, it is complete as of this time."""
    leader_epoch: int


Spans = Mapping[TopicPartition, RestoreRange]


async def read_pages(
    read_page: Callable[[bytes, bytes | None, int], list[tuple[bytes, bytes]]],
    start: bytes,
    end: bytes | None,
    limit: int | None,
) -> list[tuple[bytes, bytes]]:
    """Returns the first `limit` rows of a replica from `start` to before `end`. Calls `read_page(start, end, count)`."""
    rows: list[tuple[bytes, bytes]] = []
    while True:
        count = BATCH_ROWS if limit is None else min(BATCH_ROWS, limit - len(rows))
        page = read_page(start, end, count)
        rows += [row for row in page if row[0] != changelog.PROGRESS_KEY]
        if len(page) < count or len(rows) == limit:
            return rows
        last_key, _ = page[-1]
        start = last_key + b"\0"
        await asyncio.sleep(0)  # reading a large table must not delay heartbeats


class RestoreProgress:
    """Tracks and logs the progress of restoring state tables from their changelog topics."""

    def __init__(
        self,
        clock: clocks.Clock,
        group: str,
        *,
        subject: str = "tables",
        pause_factor: float = 0.0,
        is_logged: bool = True,
    ) -> None:
        """Starts to track one restore. `subject` names the restored data in log messages.

        `pause_factor` slows the restore down: the pause after each batch is `pause_factor` times the time needed to
        store the batch.
        """
        self.remaining: dict[TopicPartition, int] = {}
        """Remaining offsets, which are an upper bound of the remaining records."""
        self.pause_factor = pause_factor
        self.rows = 0
        self.reader: Consumer | None = None
        """The consumer that reads the changelogs."""
        self._clock = clock
        self._subject = subject
        self._is_logged = is_logged
        self._log = structlog.get_logger().bind(group=group)
        self._started_s = self._logged_s = clock.monotonic()

    @property
    def is_advancing(self) -> bool:
        """Whether rows have arrived or are arriving. A restore that stalls afterwards fails by itself."""
        return self.rows > 0 or (self.reader is not None and self.reader.is_transferring)

    def add_rows(self, rows: int) -> None:
        """Adds `rows` to the number of restored rows. Logs the progress at most once in `LOG_INTERVAL_S` seconds."""
        self.rows += rows
        if self._is_logged and self._clock.monotonic() - self._logged_s >= LOG_INTERVAL_S:
            self._logged_s = self._clock.monotonic()
            offsets_left = sum(self.remaining.values())
            self._log.info(
                f"restoring {self._subject}",
                action=f"{self._subject}.restoring",
                rows=self.rows,
                offsets_left=offsets_left,
            )

    def finish(self) -> None:
        """Logs how many rows were restored and how long it took, if there were any."""
        if not self.rows or not self._is_logged:
            return
        seconds = self._clock.monotonic() - self._started_s
        write_log = self._log.info if seconds >= LOG_INTERVAL_S else self._log.debug
        write_log(
            f"{self._subject} restored", action=f"{self._subject}.restored", rows=self.rows, seconds=round(seconds, 3)
        )


class Restorer:
    """Restores the state tables of `group`: copies their changelog topics into `state_store`, the replicas on local disk."""

    def __init__(self, context: ClientContext, group: str, state_store: store.StateStore) -> None:
        self._context = context
        self._group = group
        self._store = state_store
        self.table_names: Collection[str] | None = None
        """All tables that the group can have. Without them, all topics of the cluster must be searched."""

    async def list_changelogs(self) -> Logs:
        """The partitions of all existing changelogs of the group."""
        tables = {}
        names = None
        if self.table_names is not None:
            names = [changelog_topics.format_topic_name(self._group, table) for table in self.table_names]
        # A function has no ACLs for internal tables that it does not use. Its start has checked the others.
        for name, entry in (await self._context.admin.describe(names, skip_denied=True)).items():
            table = changelog_topics.parse_table_name(self._group, name)
            if table is not None:
                tables.update({TopicPartition(name, index): table for index in range(len(entry["partitions"]))})
        return tables

    async def plan_ranges(
        self, logs: Collection[TopicPartition], written: Mapping[TopicPartition, int]
    ) -> dict[TopicPartition, RestoreRange]:
        """Returns, for each changelog partition in `logs`, the offsets that its local replica has not read yet.

        Empties replicas that must be rebuilt. `written` maps partitions to an offset that is known to exist. The call
        waits until the brokers report a higher end offset for each of these partitions. Raises FatalBusError if the
        first records of a changelog were deleted.
        """
        if not logs:
            return {}
        now_ms = clocks.now_ms(self._context.clock)  # read before the ends, so that later deletions have a later time
        versions = await self._validate_replicas(logs)
        deadline_s = self._context.clock.monotonic() + self._context.settings.leader_timeout_s
        while True:
            ranges = await self._context.reader.fetch_ranges(logs)
            if not (behind := [log for log, offset in written.items() if ranges[log].end <= offset]):
                break
            if self._context.clock.monotonic() >= deadline_s:
                raise BusUnavailableError(
                    f"a broker still reports an old end of {behind[0]}; check that it is in sync, and that "
                    "`kafka-transactions.sh find-hanging` finds nothing there"
                )
            client = await self._context.reader.get_client()
            aiokafka_internals.get_network_client(client).force_metadata_update()
            await self._context.clock.sleep(END_RETRY_DELAY_S)
        for log, (start, _) in ranges.items():
            if start and not changelog_topics.is_truncation_accepted(log.topic):  # compaction does not move the start
                raise FatalBusError(
                    f"topic {log.topic} has lost rows: partition {log.partition} starts at offset {start}, expected 0; "
                    "`sixfold --app APP doctor` says how to repair it"
                )
        for log in logs:
            checkpoint = self._store.find(*log)
            if checkpoint is not None and checkpoint.next_offset > ranges[log].end + 1:  # see `_plan_range`
                await self._save_and_drop(log)
        lifetimes_ms = await self._fetch_tombstone_lifetimes(ranges)
        return {
            log: self._plan_range(log, versions.get(log.topic), ranges[log], now_ms, lifetimes_ms[log.topic])
            for log in logs
        }

    async def _fetch_tombstone_lifetimes(self, ranges: Mapping[TopicPartition, Offsets]) -> dict[str, int]:
        """Returns for how many milliseconds each changelog certainly keeps a tombstone.

        An administrator may have set `delete.retention.ms` lower than Sixfold does. That matters only for a replica
        that is behind, so no request is sent if there is none.
        """
        default_ms = self._context.settings.delete_retention_ms
        behind = {
            log.topic
            for log, (_, end) in ranges.items()
            if (checkpoint := self._store.find(*log)) is not None and checkpoint.next_offset < end
        }
        lifetimes_ms = {log.topic: default_ms for log in ranges}
        for name, settings in (
            await self._context.admin.describe_configs(sorted(behind), [_TOMBSTONE_SETTING])
        ).items():
            lifetimes_ms[name] = min(default_ms, int(settings.get(_TOMBSTONE_SETTING, default_ms)))
        return lifetimes_ms

    async def _validate_replicas(self, logs: Collection[TopicPartition]) -> dict[str, topic_versions.TopicVersion]:
        """Discards the replicas that have records which their changelog has lost. Returns the changelogs' versions."""
        deadline_s = self._context.clock.monotonic() + self._context.settings.leader_timeout_s
        while True:
            versions = await self._context.admin.fetch_versions({log.topic for log in logs})
            outdated: dict[TopicPartition, positions.LogVersion] = {}
            for log in logs:
                checkpoint = self._store.find(*log)
                current = positions.get_log_version(versions, log)
                if checkpoint is None or current is None:
                    continue
                is_same_topic = checkpoint.topic_id == versions[log.topic].topic_id
                if (checkpoint.topic_id and not is_same_topic) or 0 <= current.leader_epoch < checkpoint.leader_epoch:
                    await self._save_and_drop(log)
                elif checkpoint.leader_epoch == current.leader_epoch:
                    continue
                elif is_same_topic and 0 <= checkpoint.leader_epoch < current.leader_epoch:
                    outdated[log] = current._replace(leader_epoch=checkpoint.leader_epoch)
                else:
                    self._store.drop(*log)
            changes = await leader_epochs.find_changes(self._context.admin, outdated, versions)
            for log, change in changes.items():
                checkpoint = self._store.find(*log)
                if checkpoint is not None and checkpoint.next_offset <= change.common_end:
                    self._store.store(*log, checkpoint._replace(leader_epoch=change.log.leader_epoch), {})
                else:
                    await self._save_and_drop(log)
            if not (unanswered := outdated.keys() - changes.keys()):
                return versions
            if self._context.clock.monotonic() >= deadline_s:
                raise BusUnavailableError(f"{min(unanswered)} has no leader that responds; check the brokers")
            await self._context.clock.sleep(offsets.RETRY_DELAY_S)

    async def _save_and_drop(self, log: TopicPartition) -> None:
        """Discards a replica that may be ahead of its changelog. Saves it, unless the changelog has its last commit."""
        checkpoint = self._store.find(*log)
        if checkpoint is not None and not await self._has_last_commit(log, checkpoint):
            await lost_rows.save(self._store, self._group, log, checkpoint)
        self._store.drop(*log)

    async def _has_last_commit(self, log: TopicPartition, checkpoint: store.Checkpoint) -> bool:
        """Whether the changelog is known to have all commits up to the replica's last one.

        Offsets and epochs cannot prove a loss. A replica has the epoch that was last seen, but its rows or their
        transaction marker may have reached the next leader.
        """
        progress_row = self._store.get_partition(*log).get(changelog.PROGRESS_KEY)
        written = (await self._context.reader.fetch_written_ranges([log]))[log]
        start = max(0, checkpoint.next_offset - BATCH_ROWS)
        end = min(written.end, checkpoint.next_offset)
        has_lost_first_rows = written.start > 0
        if progress_row is None or has_lost_first_rows or start >= end:
            return False

        is_found = False
        async with self._context.bus.assign([log]) as reader:
            await reader.seek(log, start)
            with contextlib.suppress(BusUnavailableError):  # a transaction whose marker was lost never ends
                async for records in read_to_end(
                    reader, {log: end}, stalled_s=self._context.settings.request_timeout_s
                ):
                    rows = [(record.key, record.value) for record in records]
                    is_found |= (changelog.PROGRESS_KEY, progress_row) in rows
        return is_found

    def _plan_range(
        self,
        log: TopicPartition,
        version: topic_versions.TopicVersion | None,
        offsets: Offsets,
        now_ms: int,
        tombstone_ms: int,
    ) -> RestoreRange:
        leader = None if version is None else version.leaders.get(log.partition)
        topic_id, epoch = (version.topic_id, leader.epoch) if version and leader else (None, positions.NO_EPOCH)
        checkpoint = self._store.find(*log)
        if checkpoint is not None and topic_id is not None and checkpoint.topic_id == topic_id:
            # A tombstone is kept for `tombstone_ms` after compaction first saw it. Half of this is a margin for
            # clock differences.
            age_ms = now_ms - checkpoint.synced_ms
            age_ms_max = tombstone_ms // 2
            nothing_new = checkpoint.next_offset >= offsets.end
            # The end may not include the last transaction marker yet. A larger difference means that the log has lost
            # records.
            if offsets.start <= checkpoint.next_offset <= offsets.end + 1 and (0 <= age_ms < age_ms_max or nothing_new):
                if nothing_new and not 0 <= age_ms < age_ms_max // 4:  # rarely, because it writes
                    self._store.store(*log, checkpoint._replace(synced_ms=now_ms), {})
                return RestoreRange(topic_id, checkpoint.next_offset, offsets.end, checkpoint.synced_ms, now_ms, epoch)
        self._store.drop(*log)
        self._store.store(*log, store.Checkpoint(topic_id, offsets.start, now_ms, epoch), {})
        return RestoreRange(topic_id, offsets.start, offsets.end, now_ms, now_ms, epoch)

    async def read(self, spans: Spans, progress: RestoreProgress) -> None:
        """Copies the ranges `spans` of changelog partitions into the local replicas. Reports the progress to `progress`.

        After a cancellation or an error, each replica is valid up to its stored offset.
        """
        pending = {log: span for log, span in spans.items() if span.start < span.end}
        if not pending:
            return
        async with self._context.bus.assign(list(pending)) as reader:
            progress.reader = reader
            await self._copy(reader, pending, progress)

    async def _copy(self, reader: Consumer, spans: Spans, progress: RestoreProgress) -> None:
        for log, span in spans.items():
            await reader.seek(log, span.start)
        until = {log: span.end for log, span in spans.items()}
        stalled_s = self._context.settings.request_timeout_s
        async for records in read_to_end(reader, until, records_max=BATCH_ROWS, stalled_s=stalled_s):
            started_s = self._context.clock.monotonic()
            log = TopicPartition(records[0].topic, records[0].partition)
            span = spans[log]
            checkpoint = store.Checkpoint(span.topic_id, reader.position(log), span.synced_ms, span.leader_epoch)
            self._store.store(*log, checkpoint, {record.key or b"": record.value for record in records})
            progress.remaining.update(
                {partition: max(0, span.end - reader.position(partition)) for partition, span in spans.items()}
            )
            progress.add_rows(sum(record.key != changelog.PROGRESS_KEY for record in records))
            if progress.pause_factor:
                await self._context.clock.sleep(progress.pause_factor * (self._context.clock.monotonic() - started_s))
        for log, span in spans.items():  # including offsets without rows
            progress.remaining[log] = 0
            checkpoint = store.Checkpoint(span.topic_id, reader.position(log), span.as_of_ms, span.leader_epoch)
            self._store.store(*log, checkpoint, {})

    async def sweep(self) -> None:
        """Deletes remaining rows of discarded replicas."""
        has_more = True
        while has_more:
            has_more = self._store.sweep(BATCH_ROWS)
            await asyncio.sleep(0)


class ReplicaCleaner:
    """Deletes the replicas of partitions that a member has not owned for `delay_s`. Their pages are used again."""

    def __init__(self, state_store: store.StateStore, restorer: Restorer, clock: clocks.Clock, delay_s: float) -> None:
        self._store = state_store
        self._restorer = restorer
        self._clock = clock
        self._delay_s = delay_s
        self._due_s: dict[TopicPartition, float] = {}

    async def run(self, owned: Collection[int]) -> None:
        """Cancel it before the member takes over other partition numbers than `owned`."""
        due_s = self._clock.monotonic() + self._delay_s
        with contextlib.suppress(BusUnavailableError):  # the next write to the disk reports it
            logs = self._store.list_partitions()
            self._due_s = {log: self._due_s.get(log, due_s) for log in logs if log.partition not in owned}
            for log in sorted(self._due_s, key=self._due_s.__getitem__):
                await self._clock.sleep(max(0.0, self._due_s[log] - self._clock.monotonic()))
                self._store.drop(*log)
                await self._restorer.sweep()


# Standby replicas: copies of partitions that other members own, for a fast takeover.
# A member regularly reads the changelogs of the partition numbers that it does not own into its file. The rules are
# those of a restore: invalid replicas are rebuilt, and only committed rows are read. After a rebalance, the restore
# continues where the last update ended. The owner of a number writes its replica itself, so updates stop before a
# takeover and continue without the new numbers.
# All members keep standby replicas. In Kafka Streams, only `num.standby.replicas` members do, and the assignor prefers
# them. Here any member can take over quickly; the cost is disk space on each member, and reading each changelog.

CONCURRENT_LOGS_MAX = 8
"""Changelog partitions read concurrently. Up to this number times `fetch_partition_bytes` is buffered in memory."""
STANDBY_PAUSE_FACTOR = 4.0
"""Limits storing to a fifth of the process's time; the rest is for functions."""


class Standby:
    """Keeps local replicas of the state tables that other group members own, so that a takeover is fast."""

    def __init__(self, context: ClientContext, group: str, restorer: Restorer) -> None:
        self._context = context
        self._group = group
        self._restorer = restorer
        self._task: asyncio.Task[None] | None = None
        self._remaining: dict[TopicPartition, int] | None = None

    @property
    def lag(self) -> int | None:
        """How many changelog offsets the standby replicas were behind at their last update; None before the first."""
        return None if self._remaining is None else sum(self._remaining.values())

    def follow(self, owned: Collection[int]) -> None:
        """Starts a task that keeps local copies of table partitions up to date, except for the partitions in `owned`.

        Call `stop` to end the task.
        """
        self._task = asyncio.create_task(self._follow(frozenset(owned)), name=f"{self._group} standby")

    async def stop(self) -> None:
        """Stops updating the standby replicas of the state tables, and waits for the end. May be called repeatedly."""
        if self._task is not None:
            if not self._task.cancelling():
                self._task.cancel()
            await asyncio.wait({self._task})
            self._task = None
        self._remaining = None

    async def _follow(self, owned: frozenset[int]) -> None:
        last_error = ""
        while True:
            try:
                await self._update_once(owned)
                last_error = ""
            except Exception as error:  # an error of the standby replicas must not stop the function
                if last_error != (last_error := f"{type(error).__name__}: {error}"):
                    structlog.get_logger().warning(
                        "standby replicas are not up to date",
                        action="standby.failed",
                        group=self._group,
                        reason=last_error,
                    )
            await self._context.clock.sleep(self._context.settings.standby_s)

    async def _update_once(self, owned: frozenset[int]) -> None:
        logs = sorted(log for log in await self._restorer.list_changelogs() if log.partition not in owned)
        spans = await self._restorer.plan_ranges(logs, {})
        progress = RestoreProgress(
            self._context.clock, self._group, subject="standby", pause_factor=STANDBY_PAUSE_FACTOR
        )
        progress.remaining = self._remaining = {log: max(0, span.end - span.start) for log, span in spans.items()}
        for first in range(0, len(logs), CONCURRENT_LOGS_MAX):
            await self._restorer.read({log: spans[log] for log in logs[first : first + CONCURRENT_LOGS_MAX]}, progress)
        progress.finish()
        await self._restorer.sweep()
