"""Restores local replicas of changelogs after a rebalance, and keeps standby replicas up to date.

A replica continues at its last offset. It is rebuilt if it may be wrong: the topic was created again, the log is
shorter than the replica, or the replica is so old that compaction may have deleted tombstones that it never read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import structlog

from sixfold import clock as clocks
from sixfold.bus.base import Bus, BusUnavailableError, Consumer, Offsets, Record, TopicPartition
from sixfold.bus.kafka import admin, offsets
from sixfold.bus.kafka.settings import KafkaSettings
from sixfold.bus.kafka.state import changelog, store
from sixfold.bus.reader import read_to_end

ROWS_AT_ONCE = 1000
"""Rows read, stored or deleted at once. Takes about ten milliseconds, during which no heartbeat is sent."""
END_AGAIN_S = 0.05
TOLD_AFTER_S = 2.0
"""A longer restore is logged repeatedly, because its partitions are paused meanwhile."""

Logs = Mapping[TopicPartition, str]
"""Partitions of changelogs, with the names of their tables."""


class RestoreRange(NamedTuple):
    """The offsets of a changelog partition that must still be read to bring a table's local replica up to date."""

    topic_id: bytes | None
    begin: int
    end: int
    synced_ms: int
    """When the replica was last complete."""
    as_of_ms: int
    """When `end` was determined. After the replica has read everything below `end`, it is complete as of this time."""


Spans = Mapping[TopicPartition, RestoreRange]


class RestoreProgress:
    """Tracks and logs the progress of restoring state tables from their changelog topics."""

    def __init__(self, clock: clocks.Clock, group: str, *, what: str = "tables", rest: float = 0.0) -> None:
        """Starts to track one restore. `what` names the restored data in log messages.

        `rest` slows the restore down: the pause after each batch is `rest` times the time needed to store the batch.
        """
        self.left: dict[TopicPartition, int] = {}
        """Remaining offsets, which are an upper bound of the remaining records."""
        self.rest = rest
        self.rows = 0
        self._clock = clock
        self._what = what
        self._log = structlog.get_logger().bind(group=group)
        self._begun_s = self._told_s = clock.monotonic()

    def took(self, rows: int) -> None:
        """Adds `rows` to the number of restored rows. Logs the progress at most once in `TOLD_AFTER_S` seconds."""
        self.rows += rows
        if self._clock.monotonic() - self._told_s >= TOLD_AFTER_S:
            self._told_s = self._clock.monotonic()
            offsets_left = sum(self.left.values())
            self._log.info(
                f"restoring {self._what}", action=f"{self._what}.restoring", rows=self.rows, offsets_left=offsets_left
            )

    def over(self) -> None:
        """Logs how many rows were restored and how long it took, if there were any."""
        if not self.rows:
            return
        seconds = self._clock.monotonic() - self._begun_s
        tell = self._log.info if seconds >= TOLD_AFTER_S else self._log.debug
        tell(f"{self._what} restored", action=f"{self._what}.restored", rows=self.rows, seconds=round(seconds, 3))


class Restorer:
    """Restores the state tables of `group`: copies their changelog topics into `kept`, the replicas on local disk."""

    def __init__(
        self,
        group: str,
        bus: Bus,
        admin: admin.TopicAdmin,
        reader: offsets.OffsetReader,
        clock: clocks.Clock,
        settings: KafkaSettings,
        kept: store.StateStore,
    ) -> None:
        self._group = group
        self._bus = bus
        self._admin = admin
        self._reader = reader
        self._clock = clock
        self._settings = settings
        self._copies = kept

    async def changelogs(self) -> Logs:
        """The partitions of all existing changelogs of the group."""
        found = {}
        for name, entry in (await self._admin.describe(None)).items():
            table = changelog.table_of(self._group, name)
            if table is not None:
                found.update({TopicPartition(name, number): table for number in range(len(entry["partitions"]))})
        return found

    async def spans(
        self, logs: Collection[TopicPartition], written: Mapping[TopicPartition, int]
    ) -> dict[TopicPartition, RestoreRange]:
        """Returns, for each changelog partition in `logs`, the offsets that its local replica has not read yet.

        Empties replicas that must be rebuilt. `written` maps partitions to an offset that is known to exist. The call
        waits until the brokers report a higher end offset for each of these partitions.
        """
        if not logs:
            return {}
        now_ms = clocks.now_ms(self._clock)  # read before the ends, so that later deletions have a later time
        topic_ids = await self._admin.ids({log.topic for log in logs})
        deadline_s = self._clock.monotonic() + self._settings.leader_timeout_s
        while True:
            found = await self._reader.ranges(logs)
            if not (behind := [log for log, offset in written.items() if found[log].end <= offset]):
                break
            if self._clock.monotonic() >= deadline_s:
                raise BusUnavailableError(f"a broker still reports an old end of {behind[0]}; check that it is in sync")
            (await self._reader.client())._client.force_metadata_update()
            await self._clock.sleep(END_AGAIN_S)
        return {log: self._span(log, topic_ids.get(log.topic), found[log], now_ms) for log in logs}

    def _span(self, log: TopicPartition, topic_id: bytes | None, offsets: Offsets, now_ms: int) -> RestoreRange:
        copy = self._copies.find(*log)
        if copy is not None and topic_id is not None and copy.topic_id == topic_id:
            # A tombstone is kept for `delete_retention_ms` after compaction first saw it. Half of this is a margin for
            # clock differences.
            age_ms, age_ms_max = now_ms - copy.synced_ms, self._settings.delete_retention_ms // 2
            nothing_new = copy.next_offset >= offsets.end
            # The end may not include the last transaction marker yet. A larger difference means that the log has lost
            # records.
            if offsets.start <= copy.next_offset <= offsets.end + 1 and (0 <= age_ms < age_ms_max or nothing_new):
                if nothing_new and not 0 <= age_ms < age_ms_max // 4:  # rarely, because it writes
                    self._copies.store(*log, copy._replace(synced_ms=now_ms), {}, {})
                return RestoreRange(topic_id, copy.next_offset, offsets.end, copy.synced_ms, now_ms)
        self._copies.drop(*log)
        self._copies.store(*log, store.Copy(topic_id, offsets.start, now_ms), {}, {})
        return RestoreRange(topic_id, offsets.start, offsets.end, now_ms, now_ms)

    async def read(self, spans: Spans, watch: RestoreProgress) -> None:
        """Copies the ranges `spans` of changelog partitions into the local replicas. Reports the progress to `watch`.

        After a cancellation or an error, each replica is valid up to its stored offset.
        """
        new = {log: span for log, span in spans.items() if span.begin < span.end}
        if not new:
            return
        async with self._bus.assign(list(new)) as reader:
            await self._copy(reader, new, watch)

    async def _copy(self, reader: Consumer, spans: Spans, watch: RestoreProgress) -> None:
        for log, span in spans.items():
            await reader.seek(log, span.begin)
        until = {log: span.end for log, span in spans.items()}
        stalled_s = self._settings.request_timeout_s
        async for records in read_to_end(reader, until, records_max=ROWS_AT_ONCE, stalled_s=stalled_s):
            begun_s = self._clock.monotonic()
            log = TopicPartition(records[0].topic, records[0].partition)
            self._take(log, spans[log], reader, records)
            watch.left.update({each: max(0, span.end - reader.position(each)) for each, span in spans.items()})
            watch.took(len(records))
            if watch.rest:
                await self._clock.sleep(watch.rest * (self._clock.monotonic() - begun_s))
        for log, span in spans.items():  # including offsets without rows
            watch.left[log] = 0
            self._copies.store(*log, store.Copy(span.topic_id, reader.position(log), span.as_of_ms), {}, {})

    def _take(self, log: TopicPartition, span: RestoreRange, reader: Consumer, records: Sequence[Record]) -> None:
        reflected: dict[str, int] = {}
        for record in records:
            for topic, offset in changelog.reflected(record.headers).items():
                reflected[topic] = max(offset, reflected.get(topic, 0))
        copy = store.Copy(span.topic_id, reader.position(log), span.synced_ms)
        self._copies.store(*log, copy, {record.key or b"": record.value for record in records}, reflected)

    async def sweep(self) -> None:
        """Deletes remaining rows of discarded replicas."""
        more = True
        while more:
            more = self._copies.sweep(ROWS_AT_ONCE)
            await asyncio.sleep(0)


# Standby replicas: copies of partitions that other members own, for a fast takeover.
#
# A member regularly reads the changelogs of the partition numbers that it does not own into its file. The rules are
# those of a restore: invalid replicas are rebuilt, and only committed rows are read. After a rebalance, the restore
# continues where the last update ended. The owner of a number writes its replica itself, so updates stop before a
# takeover and continue without the new numbers.
#
# All members keep standby replicas. In Kafka Streams, only `num.standby.replicas` members do, and the assignor prefers
# them. Here any member can take over quickly; the cost is disk space on each member, and reading each changelog.

LOGS_AT_ONCE = 8
"""Changelog partitions read concurrently. Up to this number times `fetch_partition_bytes` is buffered in memory."""
REST = 4.0
"""Limits storing to a fifth of the process's time; the rest is for functions."""


class Standby:
    """Keeps local replicas of the state tables that other group members own, so that a takeover is fast."""

    def __init__(self, group: str, restorer: Restorer, clock: clocks.Clock, settings: KafkaSettings) -> None:
        self._group = group
        self._restorer = restorer
        self._clock = clock
        self._settings = settings
        self._following: asyncio.Task[None] | None = None
        self._left: dict[TopicPartition, int] | None = None

    @property
    def lag(self) -> int | None:
        """How many changelog offsets the standby replicas were behind at their last update; None before the first."""
        return None if self._left is None else sum(self._left.values())

    def follow(self, owned: Collection[int]) -> None:
        """Starts a task that keeps local copies of table partitions up to date, except for the partitions in `owned`.

        Call `stop` to end the task.
        """
        self._following = asyncio.create_task(self._follow(frozenset(owned)), name=f"{self._group} standby")

    async def stop(self) -> None:
        """Stops updating the standby replicas of the state tables, and waits for the end. May be called repeatedly."""
        if self._following is not None:
            if not self._following.cancelling():
                self._following.cancel()
            await asyncio.wait({self._following})
            self._following = None
        self._left = None

    async def _follow(self, owned: frozenset[int]) -> None:
        told = ""
        while True:
            try:
                await self._round(owned)
                told = ""
            except Exception as error:  # an error of the standby replicas must not stop the function
                if told != (told := f"{type(error).__name__}: {error}"):
                    structlog.get_logger().warning(
                        "standby replicas are not up to date", action="standby.failed", group=self._group, why=told
                    )
            await self._clock.sleep(self._settings.standby_s)

    async def _round(self, owned: frozenset[int]) -> None:
        logs = sorted(log for log in await self._restorer.changelogs() if log.partition not in owned)
        spans = await self._restorer.spans(logs, {})
        watch = RestoreProgress(self._clock, self._group, what="standby", rest=REST)
        watch.left = self._left = {log: max(0, span.end - span.begin) for log, span in spans.items()}
        for first in range(0, len(logs), LOGS_AT_ONCE):
            await self._restorer.read({log: spans[log] for log in logs[first : first + LOGS_AT_ONCE]}, watch)
        watch.over()
        await self._restorer.sweep()
