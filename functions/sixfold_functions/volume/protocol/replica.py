"""Read replica protocol: which records may be applied, in which order, and which are missing.

Two rules come from Aurora: nothing above the durable LSN is applied, and records that became durable together are
applied together.

A replica receives redo batches, which may be lost, repeated, out of order or merged, and announcements of the durable
LSN. Each announcement names its epoch. A batch belongs to the log of the epoch in which it was sent, and every later
epoch starts with all records that were durable before. So the replica follows the newest epoch that it knows and holds
only batches of that epoch's log. It returns batches once an announcement of this or an older epoch covers them, because
no recovery can remove those. When a newer epoch starts, all batches that are not covered yet are dropped, because the
recovery may have removed them. (The new epoch's truncation says which batches stay, but not that they are durable: the
recovery may not complete.)

Records that are missing below the durable LSN must be read from a storage node (`find_first_gap`, `on_reply`). Source:
Verbitski et al., "Amazon Aurora", SIGMOD 2017, section 4.2.4.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from sixfold_events.types.volume import (
    VolumeDurableAdvanced,
    VolumeEpochStarted,
    VolumeLogTruncated,
    VolumeMembershipChanged,
    VolumeNodeAcknowledged,
    VolumeNodeAdmitted,
    VolumeRedoBatch,
    VolumeRestored,
)
from sixfold_functions.volume.protocol.acceptor import Redo

STAMPS_MAX = 1024
"""Maximum number of LSNs for which `LagMeter` keeps the time at which they became durable, until they are visible. A
further one replaces the newest, because the oldest determines the lag."""


class LagMeter:
    """Measures the lag of a read replica: the time from the commit of a record until the replica has applied it.

    The writer announces each durable LSN with its commit time. Times are Unix milliseconds. Commit times come from the
    writer's clock, so a lag can be negative; it then counts as 0.
    """

    def __init__(self) -> None:
        self._waiting: collections.deque[tuple[int, int]] = collections.deque()
        self._newest_lsn = 0
        self.last_ms: float | None = None
        """Lag of the last measured record."""

    def on_durable(self, lsn: int, at_ms: int) -> None:
        """Notes that all records up to `lsn` became durable at `at_ms` (0 if unknown)."""
        if not at_ms or lsn <= self._newest_lsn:
            return
        if len(self._waiting) >= STAMPS_MAX:
            self._waiting.pop()
        self._newest_lsn = lsn
        self._waiting.append((lsn, at_ms))

    def on_applied(self, lsn: int, now_ms: float) -> None:
        """Notes that the replica has applied all records up to `lsn` at the time `now_ms`, and measures their lag."""
        while self._waiting and self._waiting[0][0] <= lsn:
            self.last_ms = max(now_ms - self._waiting.popleft()[1], 0.0)

    def compute_lag_ms(self, now_ms: float) -> float | None:
        """Returns the age of the oldest durable record that the replica has not applied yet.

        If the replica has applied all of them, returns the last measured lag.
        """
        return max(now_ms - self._waiting[0][1], 0.0) if self._waiting else self.last_ms


BUFFERED_RECORDS_MAX = 200_000
BUFFERED_BYTES_MAX = 134_217_728
"""Maximum number of records and bytes that a replica holds until they can be applied. It is twice what a writer has in
flight at most (`WriterLimits.ahead_records_max`, `window_bytes_max`). One half is for records above the writer's
durable LSN. The other half is for durable records that wait for an announcement or for a missing batch."""


class ConsistencyPoint(NamedTuple):
    """A group of records that a replica must apply together, because they belong to one append."""

    first_lsn: int
    records: list[bytes]

    @property
    def last_lsn(self) -> int:
        """LSN of the last record in this group of records, which all belong to one append."""
        return self.first_lsn + len(self.records) - 1


class Replica:
    """Decides which records a read replica may apply. It does no I/O.

    The caller passes in the writer's batches and the announcements of the durable LSN. The method `pop_applicable`
    returns the durable records in order, each of them once.
    """

    def __init__(
        self,
        volume: str,
        *,
        start_lsn: int = 0,
        buffered_records_max: int = BUFFERED_RECORDS_MAX,
    ) -> None:
        """Creates the protocol's state for a replica that has already applied all records up to `start_lsn`.

        If `start_lsn` is in the middle of an append, the replica starts with the remaining records of that append.
        `buffered_records_max` and `BUFFERED_BYTES_MAX` limit the records that wait in memory until they can be applied.
        """
        self.volume = volume
        self.epoch = 0
        self.durable_lsn = start_lsn
        """Highest LSN known to be durable."""
        self.received_lsn = start_lsn
        """Highest LSN seen in the partition in this epoch."""
        self.low_water_lsn = 0
        """The writer knows of no reader that reads below this LSN, so the volume may delete older states."""
        self.delivered_lsn = start_lsn
        """LSN of the last consistency point that `pop_applicable` returned."""
        self.lag = LagMeter()
        self.diverged = ""
        """Why no more records are returned: the volume's log does not match the records returned so far. Empty if it
        does."""
        self._buffered_records_max = buffered_records_max
        self._buffered: dict[int, VolumeRedoBatch] = {}
        """Batches by first LSN. Each belongs to the log of `epoch` or is durable."""
        self._buffered_records = self._buffered_bytes = 0
        self._start_lsn = self._end_lsn = start_lsn
        """`_end_lsn` is the last LSN that was taken from the held batches. At first, it is the LSN after which the
        replica starts."""
        self._end_origin = None if start_lsn else 0
        """Epoch in which the record at `_end_lsn` was first written; None if unknown."""
        self._open: list[bytes] = []
        """Records after `delivered_lsn` that wait for their consistency point."""
        self._points: list[ConsistencyPoint] = []

    # -- input -----------------------------------------------------------------------------------------------------

    def on_redo(self, event: Redo) -> None:
        """Handles an event that the writer sent to the storage nodes: a batch of records or a truncation."""
        if event.volume != self.volume:
            return
        match event:
            case VolumeRedoBatch():
                self._raise_durable_lsn(event.epoch, event.durable_lsn, event.durable_at_ms)
                self._enter_epoch(event.epoch)
                if event.epoch == self.epoch:
                    self.low_water_lsn = max(self.low_water_lsn, event.low_water_lsn)
                    self.received_lsn = max(self.received_lsn, event.first_lsn + len(event.payloads) - 1)
                    self._buffer_batch(event)
            case VolumeLogTruncated():
                self._truncate(event)
            case VolumeEpochStarted() | VolumeNodeAdmitted() | VolumeMembershipChanged() | VolumeRestored():
                return  # the records of the new epoch are not known yet; durable records of the old one stay durable
        self._advance()

    def on_announcement(self, event: VolumeDurableAdvanced) -> None:
        """Handles the writer's announcement that all records up to an LSN are durable."""
        if event.volume == self.volume:
            self._raise_durable_lsn(event.epoch, event.durable_lsn, event.durable_at_ms)
            self._advance()

    def on_reply(self, status: VolumeNodeAcknowledged, batches: Iterable[VolumeRedoBatch] = ()) -> None:
        """Handles a storage node's reply to a read: `batches` from its log, and its `status` during the read."""
        if status.volume != self.volume:
            return
        self._raise_durable_lsn(status.epoch, status.commit_lsn, 0)
        self._enter_epoch(status.log_epoch)
        for batch in batches:
            is_committed = batch.first_lsn + len(batch.payloads) - 1 <= status.commit_lsn
            if is_committed or status.log_epoch == self.epoch:
                self._buffer_batch(batch)
                self._advance()
        self._advance()

    def _raise_durable_lsn(self, epoch: int, durable_lsn: int, at_ms: int) -> None:
        if durable_lsn > self.durable_lsn:
            self._enter_epoch(epoch)  # first, because this announcement does not cover batches of an older epoch
            self.durable_lsn = durable_lsn
        self.lag.on_durable(durable_lsn, at_ms)

    def _enter_epoch(self, epoch: int, retained_lsn: int = 0) -> None:
        """Switches to `epoch` if it is newer than the replica's epoch.

        The switch drops the batches that are not applied yet. It keeps those that are durable, and those that end at or
        before `retained_lsn`.
        """
        if epoch <= self.epoch:
            return
        self.epoch = epoch
        self.received_lsn = self.durable_lsn
        retained_lsn = max(retained_lsn, self.durable_lsn)
        buffered, self._buffered, self._buffered_records, self._buffered_bytes = self._buffered, {}, 0, 0
        for batch in buffered.values():
            if batch.first_lsn + len(batch.payloads) - 1 <= retained_lsn:
                self._store_batch(batch)

    def _truncate(self, event: VolumeLogTruncated) -> None:
        if event.epoch <= self.epoch:
            return
        has_delivered = self._end_lsn > self._start_lsn  # then they were durable in our epoch or an older one
        if has_delivered and event.durable_lsn < self._end_lsn:
            self.diverged = (
                f"a writer started an epoch at LSN {event.durable_lsn}, but records up to LSN {self._end_lsn} were "
                "already durable"
            )
            return
        # If the recovery took its records from a node of our epoch, both logs are prefixes of the same log.
        self._enter_epoch(event.epoch, event.durable_lsn if event.source_epoch == self.epoch else 0)

    def _buffer_batch(self, batch: VolumeRedoBatch) -> None:
        last_lsn = batch.first_lsn + len(batch.payloads) - 1
        if last_lsn <= self._end_lsn or not batch.payloads:
            return
        if batch.first_lsn <= self._end_lsn:  # the replica started inside this batch, or has a part of a merged one
            skip_count = self._end_lsn + 1 - batch.first_lsn
            batch = msgspec.structs.replace(
                batch,
                first_lsn=self._end_lsn + 1,
                payloads=batch.payloads[skip_count:],
                backlink_epoch=self._end_origin or 0,
                consistency_points=[point for point in batch.consistency_points if point > self._end_lsn],
            )
        if (buffered := self._buffered.get(batch.first_lsn)) is not None:
            if len(buffered.payloads) >= len(batch.payloads):
                return
            self._pop_batch(batch.first_lsn)
        full = self._buffered_records >= self._buffered_records_max or self._buffered_bytes >= BUFFERED_BYTES_MAX
        if not full or batch.first_lsn == self._end_lsn + 1:
            self._store_batch(batch)

    def _store_batch(self, batch: VolumeRedoBatch) -> None:
        self._buffered[batch.first_lsn] = batch
        self._buffered_records += len(batch.payloads)
        self._buffered_bytes += sum(map(len, batch.payloads))

    def _pop_batch(self, first_lsn: int) -> VolumeRedoBatch:
        batch = self._buffered.pop(first_lsn)
        self._buffered_records -= len(batch.payloads)
        self._buffered_bytes -= sum(map(len, batch.payloads))
        return batch

    # -- output ----------------------------------------------------------------------------------------------------

    def _advance(self) -> None:
        while (batch := self._buffered.get(self._end_lsn + 1)) is not None and not self.diverged:
            last_lsn = batch.first_lsn + len(batch.payloads) - 1
            if last_lsn > self.durable_lsn:
                return
            self._pop_batch(batch.first_lsn)
            if self._end_origin is not None and batch.backlink_epoch != self._end_origin:
                self.diverged = (
                    f"the durable record at LSN {batch.first_lsn} does not continue the durable record at LSN "
                    f"{self._end_lsn}"
                )
                return
            self._deliver(batch)
            self._end_lsn = last_lsn
            self._end_origin = batch.origin_epoch
            if self._buffered:  # batches that start inside a merged one would stay forever, and hide later gaps
                for first_lsn in sorted(self._buffered.keys() & range(batch.first_lsn + 1, last_lsn + 1)):
                    self._buffer_batch(self._pop_batch(first_lsn))

    def _deliver(self, batch: VolumeRedoBatch) -> None:
        start = 0
        for point in batch.consistency_points:
            count = point - batch.first_lsn + 1
            self._open.extend(batch.payloads[start:count])
            self._points.append(ConsistencyPoint(self.delivered_lsn + 1, self._open))
            self.delivered_lsn = point
            self._open = []
            start = count
        self._open.extend(batch.payloads[start:])

    def pop_applicable(self) -> list[ConsistencyPoint]:
        """Returns the records that may now be applied, grouped by append, in order.

        Call it after each call of the methods `on_redo`, `on_announcement` and `on_reply`.
        """
        points, self._points = self._points, []
        return points

    def find_first_gap(self) -> tuple[int, int]:
        """First and last LSN of the first gap below the durable LSN; (0, 0) if there is none."""
        if self._end_lsn >= self.durable_lsn or self._end_lsn + 1 in self._buffered:
            return 0, 0
        return self._end_lsn + 1, min([self.durable_lsn, *(first - 1 for first in self._buffered)])
