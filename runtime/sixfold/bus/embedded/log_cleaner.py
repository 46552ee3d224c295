"""Retention and compaction of the embedded log. They run in small steps, between reads and writes.

Retention by age spares the records that a group has not committed, within the limits of `Settings`.

Compaction keeps the newest record of each key at its offset, and deletes tombstones after a delay. It works like
Kafka's cleaner. First, it reads the part that is not compacted yet, to find the newest offset of each key. Then it
rewrites the log up to the end of that part in short steps, so no commit waits long. Each step may be interrupted,
because a record is deleted only after a newer one with its key was stored durably. The last record of a partition
always stays, so that a reader can reach the partition's end.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

import apsw
import msgspec
import structlog

from sixfold.bus.base import TopicSpec
from sixfold.bus.embedded import Settings, integrity
from sixfold.bus.embedded.metadata import TopicCatalog
from sixfold.bus.embedded.storage import OFFSET_MAX, BatchHead, PartitionLog, Store, get_row_id_range, to_row_id
from sixfold.clock_guard import TOLERANCE_MS, ClockGuard
from sixfold.machine import clock as clocks
from sixfold_events.types.system import ScheduleFired

STEP_BYTES = 512 * 1024
"""Size of one step, which takes a few milliseconds."""

_Entry = tuple[bytes | None, msgspec.Raw, int, msgspec.Raw]
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(tuple[list[int] | None, list[_Entry]])
_NIL = b"\xc0"


class BatchRow(msgspec.Struct, frozen=True, gc=False):
    """A stored batch of records, as compaction reads it from the SQLite file and writes it back."""

    base: int
    last: int
    timestamp_seen: int
    bytes_total: int
    payload: bytes


class Compaction:
    """One run of log compaction over one partition, done in short steps. Call `step` until it returns False."""

    def __init__(self, store: Store, partition: int, *, tombstones_until_ms: int, batch_bytes_max: int):
        log = store.logs[partition]
        self._store = store
        self.partition = partition
        self._end = log.end
        self._newest: dict[bytes, int] = {}
        self._mapped = max(log.clean, log.start)
        self._rewritten = log.start
        self._tombstones_until_ms = tombstones_until_ms
        self._batch_bytes_max = batch_bytes_max
        self.bytes_left = 0
        """Size of the compacted part so far."""

    def step(self) -> bool:
        """Does the next step of the compaction. Returns whether more steps are left.

        A step that writes uses its own transaction.
        """
        if self.partition not in self._store.logs:
            return False  # the topic was deleted meanwhile
        if self._mapped < self._end:
            rows = self._read(self._mapped)
            for row in rows:
                for offset, (key, _, _, _) in _decode_entries(row):
                    if key is not None:
                        self._newest[key] = offset
            self._mapped = rows[-1].last + 1 if rows else self._end
            return True
        if self._rewritten < self._end:
            rows = self._read(self._rewritten)
            self._rewrite(rows)
            self._rewritten = rows[-1].last + 1 if rows else self._end
            return True
        with self._store.transaction():
            self._store.mark_compacted(self.partition, self._end)
        return False

    def _read(self, offset: int) -> list[BatchRow]:
        first, _ = get_row_id_range(self.partition)
        rows: list[BatchRow] = []
        budget = STEP_BYTES
        for row_id, last, timestamp_seen, total, payload in self._store.execute(
            "SELECT position, last_offset, timestamp_seen, bytes_total, payload FROM contents"
            " WHERE position >= ? AND position < ? ORDER BY position",
            (first + offset, first + self._end),
        ):
            rows.append(BatchRow(row_id - first, last, timestamp_seen, total, payload))
            budget -= len(payload)
            if budget <= 0:
                break
        return rows

    def _is_retained(self, offset: int, entry: _Entry) -> bool:
        key, value, timestamp_ms, _ = entry
        if key is None or offset == self._end - 1:
            return True
        if self._newest.get(key, -1) > offset:
            return False
        return bytes(value) != _NIL or timestamp_ms > self._tombstones_until_ms

    def _rewrite(self, rows: list[BatchRow]) -> None:
        retained: list[tuple[int, _Entry, BatchRow]] = []
        read_count = 0
        for row in rows:
            for offset, entry in _decode_entries(row):
                read_count += 1
                if self._is_retained(offset, entry):
                    retained.append((offset, entry, row))
        rewritten = list(self._pack(retained))
        self.bytes_left += sum(len(row.payload) for row in rewritten)
        if len(retained) == read_count and len(rewritten) >= len(rows):
            return  # nothing to delete
        with self._store.transaction():
            first, _ = get_row_id_range(self.partition)
            self._store.execute(
                "DELETE FROM batches WHERE position BETWEEN ? AND ?", (first + rows[0].base, first + rows[-1].base)
            )
            for row in rewritten:
                self._insert(row)

    def _pack(self, retained: list[tuple[int, _Entry, BatchRow]]) -> list[BatchRow]:
        packed: list[BatchRow] = []
        chunk: list[tuple[int, _Entry, BatchRow]] = []
        size = 0
        for retained_record in retained:
            key, value, _, headers = retained_record[1]
            length = len(key or b"") + len(bytes(value)) + len(bytes(headers))
            if chunk and size + length > self._batch_bytes_max:
                packed.append(_build_row(chunk))
                chunk = []
                size = 0
            chunk.append(retained_record)
            size += length
        if chunk:
            packed.append(_build_row(chunk))
        return packed

    def _insert(self, row: BatchRow) -> None:
        self._store.execute(
            f"INSERT INTO batches VALUES(?,?,?,?,?,?,0,0,0,?,{integrity.END_MARKER})",
            (
                to_row_id(self.partition, row.base),
                row.last,
                max(timestamp_ms for _, (_, _, timestamp_ms, _) in _decode_entries(row)),
                row.timestamp_seen,
                len(row.payload),
                row.bytes_total,
                row.payload,
            ),
        )


def _build_row(chunk: list[tuple[int, _Entry, BatchRow]]) -> BatchRow:
    base = chunk[0][0]
    last = chunk[-1][0]
    source = chunk[-1][2]
    payload = _encoder.encode(([offset - base for offset, _, _ in chunk], [entry for _, entry, _ in chunk]))
    return BatchRow(base, last, source.timestamp_seen, source.bytes_total, payload)


def _decode_entries(row: BatchRow) -> list[tuple[int, _Entry]]:
    distances, entries = _decoder.decode(row.payload)
    if distances is None:
        return list(enumerate(entries, row.base))
    return list(zip((row.base + distance for distance in distances), entries, strict=True))


# Retention: deletes old batches, and all batches of deleted topics.

PARTITIONS_PER_STEP = 20
"""Partitions checked in one transaction."""
BATCHES_PER_STEP = 200
"""Deleting this many batches takes a few milliseconds, for which commits may have to wait."""


class Retention(NamedTuple):
    """Which records of one partition may be deleted now."""

    cutoff_ms: int
    """Records before this time have expired."""
    bytes_max: int | None
    uncommitted: int = OFFSET_MAX
    """From this offset on, a group still needs the records."""


def is_retention_due(log: PartitionLog, store: Store, retention: Retention) -> bool:
    """Whether the oldest batch of a partition exceeds the topic's retention limits and must be deleted now.

    The batch's metadata is cached in `log`, so repeated calls do not read the file.
    """
    if log.start == log.end:
        return False
    if log.head is None:
        log.head = _read_first_head(log, store)
    return log.head is not None and _is_expired(log.head, log, retention, store.settings)


def _is_expired(head: BatchHead, log: PartitionLog, retention: Retention, settings: Settings) -> bool:
    later_bytes = log.bytes_total - head.bytes_total
    # As Kafka: delete the oldest batch only if at least `retention_bytes` remain.
    if retention.bytes_max is not None and later_bytes >= retention.bytes_max:
        return True
    is_spared = head.last_offset >= retention.uncommitted and later_bytes < settings.uncommitted_bytes_max
    return head.timestamp_max < retention.cutoff_ms - (settings.uncommitted_ms_max if is_spared else 0)


def _read_uncommitted_offsets(store: Store, catalog: TopicCatalog) -> dict[int, int]:
    """Returns the lowest offset that a group still needs, by partition id. A schedule needs no ticks of the past."""
    offsets: dict[tuple[int, str], dict[int, int]] = defaultdict(dict)
    for group, partition, offset in store.execute("SELECT grp, partition, offset FROM offsets"):
        log = store.logs.get(partition)
        if log is not None and log.topic != ScheduleFired.__event__.topic:
            offsets[group, log.topic][partition] = offset
    lowest: dict[int, int] = {}
    for (_, topic), committed in offsets.items():
        for partition in catalog.topics[topic].partitions:  # also those that were added since the group has run
            lowest[partition] = min(committed.get(partition, 0), lowest.get(partition, OFFSET_MAX))
    return lowest


def _read_first_head(log: PartitionLog, store: Store) -> BatchHead | None:
    return next(store.iter_heads(log.id, log.start), None)


def expire(log: PartitionLog, store: Store, retention: Retention) -> bool:
    """Deletes the oldest batches of a partition that exceed the retention limits, at most `BATCHES_PER_STEP`.

    Returns whether more must be deleted. Call it inside a transaction.
    """
    start = log.start
    for count, head in enumerate(store.iter_heads(log.id, log.start)):
        if count == BATCHES_PER_STEP or not _is_expired(head, log, retention, store.settings):
            break
        start = head.last_offset + 1
    if start == log.start:
        return False
    store.truncate(log.id, start)
    return is_retention_due(store.logs[log.id], store, retention)


def sweep(store: Store) -> bool:
    """Deletes up to `BATCHES_PER_STEP` record batches that deleted topics have left behind.

    Returns whether more may be left. Call it inside a transaction.
    """
    partition = store.execute("SELECT partition FROM trash LIMIT 1").get
    if partition is None:
        return False
    first, last = get_row_id_range(int(partition))
    store.execute(
        "DELETE FROM batches WHERE position IN"
        " (SELECT position FROM batches WHERE position BETWEEN ? AND ? ORDER BY position LIMIT ?)",
        (first, last, BATCHES_PER_STEP),
    )
    if not store.connection.changes():
        store.execute("DELETE FROM trash WHERE partition = ?", (partition,))
    return True


# Schedules the steps. Every `housekeeping_s`, all partitions are checked in memory. Only due work, and measuring
# uncompacted records, reads the file.

_log = structlog.get_logger(__name__)
_NEVER_MS = -(2**63)
"""A time before all records."""
_PAUSE_S = 0.002
"""Pause between two steps, in which requests are served."""


class LogCleaner:
    """Applies retention and compaction to all partitions, periodically and in short steps.

    Only the broker thread uses it.
    """

    def __init__(
        self,
        store: Store,
        catalog: TopicCatalog,
        settings: Settings,
        clock: clocks.Clock,
        loop: asyncio.AbstractEventLoop,
        *,
        initial_delay_s: float,
        flush_writes: Callable[[], None],
        on_disk_error: Callable[[Exception], None],
    ) -> None:
        """Schedules the first cleanup of the log in `initial_delay_s` seconds.

        The callback `flush_writes` runs before each database transaction. The callback `on_disk_error` runs after a
        disk error.
        """
        self._store = store
        self._catalog = catalog
        self._settings = settings
        self._clock = clock
        self._guard = ClockGuard(store.path.parent.parent, clock)  # the log is in `bus` in the data directory
        self._guard.observe()
        self._awake_since_s = clock.monotonic()
        self._suspended_s = self._measure_suspended_s()
        self._cutoffs_ms: dict[int, int] = {}
        """Results of `_compute_cutoff_ms` in the current step, by age."""
        self._uncommitted: dict[int, int] | None = None
        """Result of `_read_uncommitted_offsets` in the current step."""
        self._loop = loop
        self._flush_writes = flush_writes
        self._on_disk_error = on_disk_error
        self._compaction: Compaction | None = None
        self._clean_bytes: dict[int, int] = {}
        self._has_trash = bool(store.execute("SELECT count(*) FROM trash").get)
        self._timer = loop.call_later(initial_delay_s, self._on_timer)

    def close(self) -> None:
        """Cancels the next scheduled step, so that retention and compaction stop."""
        self._timer.cancel()

    def on_topic_deleted(self) -> None:
        """Notes that a topic was deleted, so that the next steps delete its records."""
        self._has_trash = True

    def _on_timer(self) -> None:
        delay_s = self._settings.housekeeping_s
        try:
            if self._step():
                delay_s = _PAUSE_S
        except apsw.FullError as error:
            self._compaction = None  # the next step then applies retention first, which may free space
            _log.warning("disk full: the log cannot be cleaned up", action="bus.housekeeping.full", error=str(error))
        except (apsw.Error, msgspec.DecodeError) as error:
            self._on_disk_error(error)
            return
        self._timer = self._loop.call_later(delay_s, self._on_timer)

    def _step(self) -> bool:
        """Does one step of retention or compaction, if one is due. Returns whether more may be due."""
        if self._compaction is not None:
            return self._compact(self._compaction)
        self._read_clocks()
        now_ms = clocks.now_ms(self._clock)
        self._uncommitted = None
        expiring = []
        for log in self._store.logs.values():
            if not log.end:
                continue  # most partitions of a new system
            spec = self._catalog.topics[log.topic].spec
            if spec.has_retention and (retention := self._find_due_retention(log, spec)):
                expiring.append((log.id, retention))
            elif spec.cleanup.is_compacted and self._compaction is None and self._is_compaction_due(log, now_ms):
                self._compaction = self._start_compaction(log)
        if not (expiring or self._has_trash or self._compaction):
            return False
        has_more = self._compaction is not None
        if expiring or self._has_trash:
            self._flush_writes()
            with self._store.transaction():
                for partition, retention in expiring[:PARTITIONS_PER_STEP]:
                    has_more |= expire(self._store.get_for_update(partition), self._store, retention)
                self._has_trash = self._has_trash and sweep(self._store)
        return has_more or self._has_trash or len(expiring) > PARTITIONS_PER_STEP

    def _find_due_retention(self, log: PartitionLog, spec: TopicSpec) -> Retention | None:
        """Returns what may be deleted in `log`; None if nothing. It reads the offsets only if a batch has expired."""
        retention = Retention(self._compute_cutoff_ms(spec.retention_ms), spec.retention_bytes)
        if not is_retention_due(log, self._store, retention):
            return None
        if self._uncommitted is None:
            self._uncommitted = _read_uncommitted_offsets(self._store, self._catalog)
        retention = retention._replace(uncommitted=self._uncommitted.get(log.id, OFFSET_MAX))
        return retention if is_retention_due(log, self._store, retention) else None

    def _measure_suspended_s(self) -> float:
        return self._clock.boot_time().seconds - self._clock.monotonic()

    def _read_clocks(self) -> None:
        """Notices a step of the clock, and the end of a suspend."""
        self._guard.observe()
        self._cutoffs_ms.clear()
        suspended_s = self._measure_suspended_s()
        if (suspended_s - self._suspended_s) * 1000 > TOLERANCE_MS:
            self._awake_since_s = self._clock.monotonic()
        self._suspended_s = suspended_s

    def _compute_cutoff_ms(self, age_ms: int | None) -> int:
        """Returns the time before which records with the retention `age_ms` may be deleted."""
        if age_ms is None:
            return _NEVER_MS
        if age_ms not in self._cutoffs_ms:
            awake_s = self._clock.monotonic() - self._awake_since_s
            has_caught_up = awake_s >= min(self._settings.catch_up_s, age_ms / 1000)
            self._cutoffs_ms[age_ms] = self._guard.compute_cutoff_ms(age_ms) if has_caught_up else _NEVER_MS
        return self._cutoffs_ms[age_ms]

    def _is_compaction_due(self, log: PartitionLog, now_ms: int) -> bool:
        if log.clean >= log.end:
            return False
        if not 0 < log.dirty_since_ms <= now_ms:
            log.dirty_since_ms = now_ms  # left by an earlier owner, or the clock was set back; count from now
        clean = self._clean_bytes.get(log.id)
        if clean is None:
            clean = self._clean_bytes[log.id] = self._store.count_bytes_between(log.id, log.start, log.clean)
        dirty = self._store.count_bytes_between(log.id, log.clean, log.end)
        is_old = now_ms - log.dirty_since_ms >= self._settings.dirty_age_max_ms
        return is_old or dirty >= self._settings.dirty_ratio_min * (clean + dirty)

    def _start_compaction(self, log: PartitionLog) -> Compaction:
        return Compaction(
            self._store,
            log.id,
            tombstones_until_ms=self._compute_cutoff_ms(self._settings.tombstone_ms),
            batch_bytes_max=self._settings.batch_bytes_max,
        )

    def _compact(self, compaction: Compaction) -> bool:
        self._flush_writes()
        if not compaction.step():
            self._clean_bytes[compaction.partition] = compaction.bytes_left
            self._compaction = None
        return True
