"""Garbage collector of a storage node: deletes old segments of its log and their rows in the index.

`protocol/retention.py` decides which segments are needed. The new first segment is stored in the file `floor` and
synced before older segments are deleted. If a crash leaves some of them, they are deleted at the next start. All this
needs no free disk space, and a start collects garbage before it writes anything. So a node with a full disk recovers
without help.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import structlog

from sixfold.machine import clock as clocks
from sixfold_events.types.volume import VolumeRedoBatch
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.protocol import retention
from sixfold_functions.volume.protocol.acceptor import to_entry
from sixfold_functions.volume.protocol.log import LogEnd
from sixfold_functions.volume.storage import control_files, index, replay, segment_log

POLL_INTERVAL_S = 1.0
IDLE_POLL_INTERVAL_S = 5.0
"""The same while the log has one segment, which is never deleted."""
SEGMENTS_MAX = 16
"""Segments deleted in one pass (about 1 GiB). Deleting large files is slow."""
ROWS_MIN = 4096
"""Minimum number of index rows deleted at once (160 kB), because the index file must be written again without them. For
the same reason, at least as many rows are deleted as stay."""


class GarbageCollector:
    """Deletes the old segment files of one storage node when their records are no longer needed. Call `open` first."""

    def __init__(
        self,
        log: segment_log.SegmentLog,
        rows: index.Index,
        log_start: control_files.LogStartFile,
        *,
        volume: str,
        node: str,
        retention_limits: Callable[[], retention.RetentionLimits],
        batch: Callable[[index.BatchLocation], VolumeRedoBatch],
    ) -> None:
        self._volume = volume
        self._node = node
        self.retention_limits = retention_limits
        """Returns up to which LSN each part of the system no longer needs the records."""
        self._batch = batch
        """Returns the batch at a place in the log. Raises LogDamagedError."""
        self._log = log
        self._rows = rows
        self._log_start = log_start
        self.rows_min = ROWS_MIN
        self._checkpoints: dict[int, replay.Checkpoint | None] = {}
        """Checkpoints of the segments that are checked next."""

    def open(self) -> None:
        """Deletes the segments that a crash has left behind, and those that are no longer needed.

        Call this method after the node has read its log. Raises LogFailedError.
        """
        if self._log.has_orphan_segments():
            self._log_start.confirm()
            self._log.delete_before(self._log_start.segment)
        newest = self._get_checkpoint(self._log.newest)
        if newest is not None and newest.is_reset and self._log.newest > self._log.first:
            self.retain_newest()
        self.collect()

    def collect(self) -> bool:
        """Deletes segments that are no longer needed. Returns False if there are none. Raises LogFailedError."""
        lsn = retention.compute_collectable_lsn(self.retention_limits())
        if lsn <= self._log_start.lsn:
            return False
        newest = min(self._log.newest, self._log.first + SEGMENTS_MAX)
        first_segment = retention.find_oldest_needed_segment(
            self._log.first, newest, lsn, self._find_highest_lsn_before
        )
        if first_segment == self._log.first:
            return False
        checkpoint = self._get_checkpoint(first_segment)
        assert checkpoint is not None
        try:
            compacted_lsn = self._round_to_batch_end(retention.get_highest_lsn(checkpoint.node.prefix))
        except disk.LogDamagedError:
            return False  # a row of the index is damaged; it is repaired first
        self._delete_before(first_segment, max(compacted_lsn, self._log_start.lsn), checkpoint)
        return True

    def delete_old_rows(self) -> None:
        """Deletes the index rows from before the log's first segment, however few they are. Raises LogFailedError."""
        checkpoint = self._get_checkpoint(self._log.first)
        if checkpoint is not None and checkpoint.index_rows > self._rows.base:
            self._rows.truncate_prefix(checkpoint.index_rows, checkpoint.node.prefix.floor.last_lsn)

    def has_old_segments(self) -> bool:
        """Whether there are segments that could be deleted."""
        return self._log.newest > self._log.first

    def retain_newest(self) -> None:
        """Deletes all segments except the newest, which becomes the start of the log. Raises LogFailedError."""
        checkpoint = self._get_checkpoint(self._log.newest)
        assert checkpoint is not None
        self._delete_before(self._log.newest, checkpoint.node.prefix.floor.last_lsn, checkpoint)

    def end(self) -> LogEnd:
        """Returns the position after the last deleted record, which is where this node's log starts.

        Another node can start a new log from this position. Raises LogDamagedError.
        """
        checkpoint = self._get_checkpoint(self._log.first)
        if checkpoint is None:
            return LogEnd()
        prefix = checkpoint.node.prefix
        entries = {entry.location: entry for entry in (*prefix.entries, *prefix.staged, *prefix.out_of_order)}
        end = prefix.floor
        for row in self._rows.between(end.last_lsn + 1, self._log_start.lsn):
            end = end.after(entries.get(row.location) or to_entry(self._batch(row.location), row.location))
        return end

    def _delete_before(self, segment: int, compacted_lsn: int, checkpoint: replay.Checkpoint) -> None:
        """Deletes all segments before `segment`, so that the log starts with that segment.

        `checkpoint` is the checkpoint at the start of that segment. `compacted_lsn` is the last LSN that counts as
        deleted.
        """
        self._log_start.advance(segment, compacted_lsn)
        self._log.delete_before(segment)
        self._checkpoints = {number: cached for number, cached in self._checkpoints.items() if number > segment}
        remaining_rows = len(self._rows) - checkpoint.index_rows
        deleted_rows = checkpoint.index_rows - self._rows.base
        if deleted_rows >= max(self.rows_min, remaining_rows):
            self._rows.truncate_prefix(checkpoint.index_rows, checkpoint.node.prefix.floor.last_lsn)
        structlog.get_logger().info(
            "deleted old segments",
            action="volume.node.collected",
            volume=self._volume,
            node=self._node,
            first_lsn=compacted_lsn + 1,
            first_segment=segment,
        )

    def _get_checkpoint(self, segment: int) -> replay.Checkpoint | None:
        if segment not in self._checkpoints:
            data = self._log.read_checkpoint(segment)
            try:
                self._checkpoints[segment] = None if data is None else msgspec.json.decode(data, type=replay.Checkpoint)
            except msgspec.DecodeError:
                self._checkpoints[segment] = None  # written by another version
        return self._checkpoints[segment]

    def _find_highest_lsn_before(self, segment: int) -> int | None:
        checkpoint = self._get_checkpoint(segment)
        return None if checkpoint is None else retention.get_highest_lsn(checkpoint.node.prefix)

    def _round_to_batch_end(self, lsn: int) -> int:
        """Rounds `lsn` down to the last LSN of a durable batch. Raises LogDamagedError."""
        row = self._rows.find_row(lsn + 1)
        return min(lsn, self._rows.last_lsn if row is None else row.first_lsn - 1)


async def run(collector: GarbageCollector, clock: clocks.Clock) -> None:
    """Collects garbage regularly until cancelled. Raises LogFailedError, which stops the node."""
    while True:
        idle_s = clocks.compute_tick_delay_s(clock.monotonic(), IDLE_POLL_INTERVAL_S)
        await clock.sleep(POLL_INTERVAL_S if collector.has_old_segments() else idle_s)
        collector.collect()
