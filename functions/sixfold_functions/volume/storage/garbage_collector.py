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

from sixfold import clock as clocks
from sixfold_events.types.volume import VolumeRedoBatch
from sixfold_functions.volume import disk
from sixfold_functions.volume.protocol import retention
from sixfold_functions.volume.protocol.acceptor import entry_of
from sixfold_functions.volume.protocol.log import End
from sixfold_functions.volume.storage import control_files, index, replay, segment_log

LOOK_S = 1.0
IDLE_LOOK_S = 5.0
"""The same while the log has one segment, which is never deleted."""
SEGMENTS_MAX = 16
"""Segments deleted in one pass (about 1 GiB). Deleting large files is slow."""
ROWS_MIN = 4096
"""Minimum number of index rows deleted at once (160 kB), because the index file must be written again without them. For
the same reason, at least as many rows are deleted as stay."""


class GarbageCollector:
    """Deletes the old segment files of one storage node when nobody needs their records. Call `open` first."""

    def __init__(
        self,
        log: segment_log.SegmentLog,
        rows: index.Index,
        kept: control_files.LogStartFile,
        *,
        volume: str,
        copy: str,
        needs: Callable[[], retention.Needs],
        batch: Callable[[index.Place], VolumeRedoBatch],
        rows_min: int = ROWS_MIN,
    ) -> None:
        self._volume = volume
        self._copy = copy
        self.needs = needs
        """Returns up to which LSN each part of the system no longer needs the records."""
        self._batch = batch
        """Returns the batch at a place in the log. Raises LogDamagedError."""
        self._log = log
        self._rows = rows
        self._floor = kept
        self.rows_min = rows_min
        self._known: dict[int, replay.Checkpoint | None] = {}
        """Checkpoints of the segments that are checked next."""

    def open(self) -> None:
        """Deletes the segments that a crash has left behind, and those that are no longer needed.

        Call this method after the node has read its log. Raises LogFailedError.
        """
        if self._log.strays():
            self._floor.confirm()
            self._log.begin_with(self._floor.segment)
        newest = self._checkpoint(self._log.newest)
        if newest is not None and newest.afresh and self._log.newest > self._log.first:
            self.begin_with_newest()
        self.collect()

    def collect(self) -> bool:
        """Deletes segments that are no longer needed. Returns False if there are none. Raises LogFailedError."""
        lsn = retention.collectable_lsn(self.needs())
        if lsn <= self._floor.lsn:
            return False
        newest = min(self._log.newest, self._log.first + SEGMENTS_MAX)
        kept = retention.first_kept(self._log.first, newest, lsn, self._highest)
        if kept == self._log.first:
            return False
        checkpoint = self._checkpoint(kept)
        assert checkpoint is not None
        try:
            compacted_lsn = self._end(retention.highest_lsn(checkpoint.node.prefix))
        except disk.LogDamagedError:
            return False  # a row of the index is damaged; it is repaired first
        self._begin_with(kept, max(compacted_lsn, self._floor.lsn), checkpoint)
        return True

    def delete_old_rows(self) -> None:
        """Deletes the index rows from before the log's first segment, however few they are. Raises LogFailedError."""
        checkpoint = self._checkpoint(self._log.first)
        if checkpoint is not None and checkpoint.index_rows > self._rows.base:
            self._rows.let_go(checkpoint.index_rows, checkpoint.node.prefix.floor.last_lsn)

    def has_old_segments(self) -> bool:
        """Whether there are segments that could be deleted."""
        return self._log.newest > self._log.first

    def begin_with_newest(self) -> None:
        """Deletes all segments except the newest, which becomes the start of the log. Raises LogFailedError."""
        checkpoint = self._checkpoint(self._log.newest)
        assert checkpoint is not None
        self._begin_with(self._log.newest, checkpoint.node.prefix.floor.last_lsn, checkpoint)

    def end(self) -> End:
        """Returns the position after the last deleted record, which is where this node's log begins.

        Another node can start a new log from this position. Raises LogDamagedError.
        """
        checkpoint = self._checkpoint(self._log.first)
        if checkpoint is None:
            return End()
        prefix = checkpoint.node.prefix
        known = {entry.place: entry for entry in (*prefix.entries, *prefix.staged, *prefix.islands)}
        end = prefix.floor
        for row in self._rows.between(end.last_lsn + 1, self._floor.lsn):
            end = end.after(known.get(row.place) or entry_of(self._batch(row.place), row.place))
        return end

    def _begin_with(self, segment: int, compacted_lsn: int, checkpoint: replay.Checkpoint) -> None:
        """Deletes all segments before `segment`, so that the log begins with that segment.

        `checkpoint` is the checkpoint at the start of that segment. `compacted_lsn` is the last LSN that counts as
        deleted.
        """
        self._floor.rise(segment, compacted_lsn)
        self._log.begin_with(segment)
        self._known = {number: known for number, known in self._known.items() if number > segment}
        left, gone_rows = len(self._rows) - checkpoint.index_rows, checkpoint.index_rows - self._rows.base
        if gone_rows >= max(self.rows_min, left):
            self._rows.let_go(checkpoint.index_rows, checkpoint.node.prefix.floor.last_lsn)
        structlog.get_logger().info(
            "deleted old segments",
            action="volume.copy.collected",
            volume=self._volume,
            copy=self._copy,
            first_lsn=compacted_lsn + 1,
            first_segment=segment,
        )

    def _checkpoint(self, segment: int) -> replay.Checkpoint | None:
        if segment not in self._known:
            data = self._log.checkpoint_of(segment)
            try:
                self._known[segment] = None if data is None else msgspec.json.decode(data, type=replay.Checkpoint)
            except msgspec.DecodeError:
                self._known[segment] = None  # written by another version
        return self._known[segment]

    def _highest(self, segment: int) -> int | None:
        checkpoint = self._checkpoint(segment)
        return None if checkpoint is None else retention.highest_lsn(checkpoint.node.prefix)

    def _end(self, lsn: int) -> int:
        """Rounds `lsn` down to the last LSN of a durable batch. Raises LogDamagedError."""
        row = self._rows.at(lsn + 1)
        return min(lsn, self._rows.last_lsn if row is None else row.first_lsn - 1)


async def run(collector: GarbageCollector, clock: clocks.Clock) -> None:
    """Collects garbage regularly until cancelled. Raises LogFailedError, which stops the node."""
    while True:
        idle_s = clocks.until_tick_s(clock.monotonic(), IDLE_LOOK_S)
        await clock.sleep(LOOK_S if collector.has_old_segments() else idle_s)
        collector.collect()
