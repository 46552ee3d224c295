"""Storage node protocol: which records a node stores and rejects, and what it acknowledges.

`epoch` is the newest epoch that the node knows. It accepts records only from the writer of that epoch. `log_epoch` is
the epoch whose log the node's records are a prefix of. After a new epoch starts, the two differ until the node holds
all records that the new epoch started with. Only then do its acknowledgements count for the new writer and for later
recoveries. Comparing only the epoch of the last record would not be safe: a recovery could choose a node that has a
newer epoch but lacks durable records (see Raft and Neon).

A node that lost its log may have acknowledged records that it no longer has, so a recovery must not rely on it. Such a
node is `joining`: it fetches all records from the other nodes, and its acknowledgements do not count. They count again
once the writer has told it the last LSN of the volume (`VolumeNodeAdmitted`) and it holds all records up to there.

Every event that changes the node's state is stored first. On start, the stored events are replayed through the same
methods.
"""

from __future__ import annotations

import msgspec

from sixfold_events.types.volume import (
    VolumeEpochStarted,
    VolumeLogTruncated,
    VolumeMembershipChanged,
    VolumeNodeAcknowledged,
    VolumeNodeAdmitted,
    VolumeRedoBatch,
    VolumeRestored,
)
from sixfold_functions.volume.protocol.log import ContiguousLog, LogEnd, LogEntry, PrefixState
from sixfold_functions.volume.protocol.membership import INITIAL, from_event


class NodeState[P](msgspec.Struct, frozen=True):
    """The protocol state of a storage node. A checkpoint stores it, so that a restart need not read the whole log."""

    incarnation: int
    epoch: int
    writer: str
    log_epoch: int
    durable_lsn: int
    reported_durable_lsn: int
    epoch_start_lsn: int | None
    joining: int
    admitted_lsn: int | None
    prefix: PrefixState[P]
    clock_ms: int = 0
    last_batch_ms: int = 0
    origin: VolumeRestored | None = None
    epoch_start: VolumeLogTruncated | None = None
    low_water_lsn: int = 0
    membership: VolumeMembershipChanged | None = None
    backup_lsn: int = 0
    trimmed_lsn: int = 0


Redo = (
    VolumeRedoBatch
    | VolumeEpochStarted
    | VolumeLogTruncated
    | VolumeNodeAdmitted
    | VolumeMembershipChanged
    | VolumeRestored
)


def to_entry[P](event: VolumeRedoBatch, location: P) -> LogEntry[P]:
    """Returns the log entry for the batch `event`: its LSNs and epochs, and `location`, the batch's location on disk."""
    return LogEntry(
        first_lsn=event.first_lsn,
        last_lsn=event.first_lsn + len(event.payloads) - 1,
        backlink_epoch=event.backlink_epoch,
        origin_epoch=event.origin_epoch,
        consistent_lsn=event.consistency_points[-1] if event.consistency_points else 0,
        append_offset=max(event.request_offsets) + 1 if event.request_offsets else 0,
        location=location,
    )


class Acceptor[P]:
    """State machine of one storage node.

    The method `apply` applies an event from the writer, and returns whether the event must be stored on disk. The
    method `build_acknowledgement` returns the message that the node must send to the writer.
    """

    def __init__(self, volume: str, node: str) -> None:
        self.volume = volume
        self.node = node
        self.incarnation = 0
        self._ack_sequence = 0
        self.epoch = 0
        self.writer = ""
        self.log_epoch = 0
        self.prefix: ContiguousLog[P] = ContiguousLog()
        self.last_truncation: VolumeLogTruncated | None = None
        """A truncation that the node rejected, because it would remove records that the node knows to be durable; None
        if there was none. This happens only if more nodes were lost than the quorum tolerates."""
        self._durable_lsn = 0
        self._reported_durable_lsn = 0
        self._epoch_start_lsn: int | None = None
        """Last LSN that `epoch` took over from earlier epochs; None until the epoch's truncation was read."""
        self.epoch_start: VolumeLogTruncated | None = None
        """The truncation that started `epoch`, to send to nodes that did not receive it. None until it was read."""
        self._joining = 0
        """Incarnation in which the node started without a log; 0 if its acknowledgements count."""
        self._admitted_lsn: int | None = None
        self.clock_ms = 0
        """Highest timestamp that the node has stored. Once a quorum has stored it, no later writer uses a lower one."""
        self.low_water_lsn = 0
        """Low-water mark: no reader needs a state below this LSN. Such states may be deleted, as far as this node knows
        them to be durable."""
        self.backup_lsn = self.trimmed_lsn = 0
        """Last LSN that every backup has, and last LSN that the user allowed to delete."""
        self._last_batch_ms = 0
        """Highest timestamp from the writer of `epoch`. The clock of an earlier writer may have been ahead."""
        self.origin: VolumeRestored | None = None
        """The event that says from which backup the volume was restored or cloned; None if it was not."""
        self.membership = INITIAL
        self.membership_event: VolumeMembershipChanged | None = None
        """Event that set `membership`; None if no writer has published a membership yet."""

    @property
    def is_removed(self) -> bool:
        """Whether the node was replaced and is no longer a member."""
        return self.membership.is_removed(self.node)

    @property
    def commit_lsn(self) -> int:
        """The highest LSN up to which this node has all records and knows them to be durable.

        No recovery can change these records.
        """
        complete_lsn = self.prefix.end.last_lsn
        return complete_lsn if complete_lsn < self._durable_lsn else self._durable_lsn

    @property
    def joining(self) -> bool:
        """Whether this storage node has lost its log and does not count towards a quorum yet."""
        return self._joining != 0

    def start(self, incarnation: int) -> None:
        """Notes that the storage node's process has started.

        `incarnation` identifies this run of the process. Acknowledgements are numbered from 1 again.
        """
        self.incarnation = incarnation
        self._ack_sequence = 0

    def join(self) -> None:
        """Marks the node as joining: it is new or lost its log, and must get the records from other nodes.

        Its acknowledgements do not count until it has caught up.
        """
        self._joining = self.incarnation

    def apply(self, event: Redo, location: P) -> bool:
        """Applies an event that the writer sent to this node. Returns True if the node's state changed.

        `location` is the event's position on disk. If the result is True, the caller must store the event there.
        """
        if event.volume != self.volume or event.epoch < self.epoch:
            return False  # another volume, or the writer of an older epoch
        if isinstance(event, VolumeRestored) and self.epoch:
            return False  # only a new volume can start from a backup
        changed = event.epoch > self.epoch
        if isinstance(event, VolumeLogTruncated) and self._removes_durable_records(event):
            self.last_truncation = event
            return False
        if changed:
            self.epoch = event.epoch
            self.writer = ""
            self._epoch_start_lsn = None
            self._reported_durable_lsn = 0
            self._admitted_lsn = None
            self._last_batch_ms = 0
            self.epoch_start = None
            self.prefix.drop_out_of_order()
        match event:  # most events are batches
            case VolumeRedoBatch():
                changed = self._apply_batch(event, location) or changed
            case VolumeEpochStarted():
                changed = changed or self.writer != event.writer
                self.writer = event.writer
            case VolumeLogTruncated():
                changed = self._truncate(event) or changed
            case VolumeNodeAdmitted():
                changed = self._admit(event) or changed
            case VolumeRestored():
                changed = self._start_restored(event) or changed
            case VolumeMembershipChanged():
                changed = self._update_membership(event) or changed
        return changed

    def _removes_durable_records(self, event: VolumeLogTruncated) -> bool:
        is_new = event.epoch > self.epoch or self._epoch_start_lsn is None
        return is_new and event.durable_lsn < self.prefix.compacted_lsn

    def _truncate(self, event: VolumeLogTruncated) -> bool:
        if self._epoch_start_lsn is not None:
            return False
        self._epoch_start_lsn = event.durable_lsn
        self.epoch_start = event
        if self.log_epoch == event.source_epoch:
            self.prefix.truncate(event.durable_lsn)  # both logs are prefixes of the same log
        else:
            # Only durable records are certain to match the new epoch's log. The others stay until they can be replaced:
            # they may be durable without this node knowing it, and another recovery may need them before this node is
            # repaired.
            self.prefix.branch(min(self.commit_lsn, event.durable_lsn))
        self._connect()
        return True

    def _start_restored(self, event: VolumeRestored) -> bool:
        self.origin = event
        self.clock_ms = max(self.clock_ms, event.at_ms)
        self._epoch_start_lsn = 0
        if event.shared:
            self._epoch_start_lsn = self._durable_lsn = event.last_lsn
            self.prefix.start_after(LogEnd(event.last_lsn, event.last_epoch, event.last_lsn, event.last_epoch))
        self._connect()
        return True

    def reset_to(self, end: LogEnd, clock_ms: int) -> bool:
        """Replaces the node's log by an empty one that continues after `end`, a position in another node's log.

        All records up to `end` must be durable, and this node must be in an epoch in which they were known to be
        durable. Otherwise a later truncation could remove them. `clock_ms` is the other node's highest timestamp.

        Returns False, and changes nothing, if this node already has the record at `end`, because the records after it
        may be durable. If this node has a different record there, no later record can be durable, so the log is
        replaced.
        """
        if end.last_lsn <= self.prefix.chained_lsn or self.prefix.has(end.last_lsn, end.origin_epoch):
            return False
        self.clock_ms = max(self.clock_ms, clock_ms)
        self._durable_lsn = max(self._durable_lsn, end.last_lsn)
        self.prefix.reset_to(end)
        self._connect()
        return True

    def _admit(self, event: VolumeNodeAdmitted) -> bool:
        if event.node != self.node or not self._joining or event.incarnation < self._joining:
            return False
        self._admitted_lsn = event.last_lsn
        self.prefix.seen_lsn = max(self.prefix.seen_lsn, event.last_lsn)
        self._connect()
        return True

    def _update_membership(self, event: VolumeMembershipChanged) -> bool:
        membership = from_event(event)
        if membership.key <= self.membership.key:
            return False
        self.membership = membership
        self.membership_event = event
        return True

    def _apply_batch(self, event: VolumeRedoBatch, location: P) -> bool:
        before = self._reported_durable_lsn, self._durable_lsn
        commit_lsn_before = self.commit_lsn
        self._reported_durable_lsn = max(self._reported_durable_lsn, event.durable_lsn)
        entry = to_entry(event, location)
        if self.log_epoch != self.epoch:
            self._confirm_prefix(event)
        self.prefix.seen_lsn = max(self.prefix.seen_lsn, entry.last_lsn)
        is_buffered = bool(event.payloads) and not self.prefix.contains(entry) and self.prefix.buffer(entry)
        self._connect()
        is_heartbeat = not event.payloads and event.committed_at_ms > self._last_batch_ms
        if is_buffered or is_heartbeat:
            self._last_batch_ms = max(self._last_batch_ms, event.committed_at_ms)
            self.clock_ms = max(self.clock_ms, event.committed_at_ms)
        if is_buffered or is_heartbeat or self.commit_lsn > commit_lsn_before:
            self.low_water_lsn = max(self.low_water_lsn, event.low_water_lsn)
            self.backup_lsn = max(self.backup_lsn, event.backup_lsn)
            self.trimmed_lsn = max(self.trimmed_lsn, event.trimmed_lsn)
            return True
        # A batch that is not stored must not change the state. Otherwise the state would differ after a restart.
        self._reported_durable_lsn, self._durable_lsn = before
        return False

    def _confirm_prefix(self, event: VolumeRedoBatch) -> None:
        """Marks this node's records before the batch `event` as durable, if they match the writer's log.

        Each batch names the record that precedes it. The logs match if this node has that record. Nothing is marked
        unless the batch also reports that record as durable.
        """
        lsn = event.backlink_lsn
        if self.commit_lsn < lsn <= event.durable_lsn and self.prefix.has(lsn, event.backlink_epoch):
            self._durable_lsn = lsn
            self.prefix.confirm_prefix(lsn)
            self.prefix.release(lsn)

    def _connect(self) -> None:
        if self.log_epoch != self.epoch:
            if self._epoch_start_lsn is None:
                return
            if self.prefix.chained_lsn < self._epoch_start_lsn:
                # Far behind: add the durable records to the prefix now, so that they do not stay in memory until the
                # rest arrives.
                if self.prefix.connect_durable(self._reported_durable_lsn):
                    self._durable_lsn = max(self._durable_lsn, self.prefix.complete_lsn)
                    self.prefix.release(self.commit_lsn)
                return
            self.log_epoch = self.epoch
        self.prefix.connect()
        self._durable_lsn = max(self._durable_lsn, self._reported_durable_lsn)
        self.prefix.release(self.commit_lsn)
        if self._admitted_lsn is not None and self.prefix.complete_lsn >= self._admitted_lsn:
            self._joining = 0
            self._admitted_lsn = None

    @property
    def knows_epoch_start(self) -> bool:
        """Whether the node knows at which LSN its current epoch started.

        Until the node knows this LSN, the gaps in its log cannot be repaired.
        """
        return self._epoch_start_lsn is not None or self.log_epoch == self.epoch

    def find_first_gap(self) -> tuple[int, int]:
        """First and last LSN of the first gap in the node's log; (0, 0) if there is none.

        Also (0, 0) during a recovery, which will decide which records belong there.
        """
        return self.prefix.find_first_gap(self._epoch_start_lsn or 0) if self.knows_epoch_start else (0, 0)

    def build_acknowledgement(self) -> VolumeNodeAcknowledged:
        """Creates the message that tells the writer which records this node has.

        Send it only after all events that the node has accepted are synced to disk.
        """
        self._ack_sequence += 1
        missing_first, missing_last = self.find_first_gap()
        end = self.prefix.end
        return VolumeNodeAcknowledged(
            volume=self.volume,
            node=self.node,
            incarnation=self.incarnation,
            sequence=self._ack_sequence,
            epoch=self.epoch,
            writer=self.writer,
            log_epoch=self.log_epoch,
            complete_lsn=end.last_lsn,
            consistent_lsn=end.consistent_lsn,
            consistent_epoch=end.consistent_epoch,
            commit_lsn=self.commit_lsn,
            missing_first_lsn=missing_first,
            missing_last_lsn=missing_last,
            append_offset=end.append_offset,
            joining=self.joining,
            clock_ms=self.clock_ms,
            last_batch_ms=self._last_batch_ms,
            membership_version=self.membership.version,
            membership_epoch=self.membership.epoch,
            membership_committed=self.membership.is_committed,
        )

    def compute_readable_lsn(self, epoch: int, durable_lsn: int) -> int:
        """Returns the highest LSN that this node may give to a reader.

        The reader knows that all records up to `durable_lsn` are durable in `epoch`.
        """
        matching_lsn = min(durable_lsn, self.prefix.complete_lsn) if self.log_epoch >= epoch else 0
        return max(matching_lsn, self.commit_lsn)

    def state(self) -> NodeState[P]:
        """Returns the storage node's protocol state for a checkpoint. The method `restore` loads this state."""
        return NodeState(
            incarnation=self.incarnation,
            epoch=self.epoch,
            writer=self.writer,
            log_epoch=self.log_epoch,
            durable_lsn=self._durable_lsn,
            reported_durable_lsn=self._reported_durable_lsn,
            epoch_start_lsn=self._epoch_start_lsn,
            joining=self._joining,
            admitted_lsn=self._admitted_lsn,
            prefix=self.prefix.state(),
            clock_ms=self.clock_ms,
            epoch_start=self.epoch_start,
            low_water_lsn=self.low_water_lsn,
            last_batch_ms=self._last_batch_ms,
            origin=self.origin,
            membership=self.membership_event,
            backup_lsn=self.backup_lsn,
            trimmed_lsn=self.trimmed_lsn,
        )

    def restore(self, state: NodeState[P]) -> None:
        """Sets the storage node's state to `state`, which comes from a checkpoint."""
        self.incarnation = state.incarnation
        self.epoch = state.epoch
        self.writer = state.writer
        self.log_epoch = state.log_epoch
        self._epoch_start_lsn = state.epoch_start_lsn
        self._durable_lsn = state.durable_lsn
        self._reported_durable_lsn = state.reported_durable_lsn
        self._joining = state.joining
        self._admitted_lsn = state.admitted_lsn
        self.clock_ms = state.clock_ms
        self.low_water_lsn = state.low_water_lsn
        self.backup_lsn = state.backup_lsn
        self.trimmed_lsn = state.trimmed_lsn
        self.epoch_start = state.epoch_start
        self.origin = state.origin
        self._last_batch_ms = state.last_batch_ms
        self.membership_event = state.membership
        self.membership = INITIAL if state.membership is None else from_event(state.membership)
        self.prefix.restore(state.prefix)
