"""Decides which records to add to a volume's backup, and which objects to read, merge and delete. Does no I/O.

An object's name contains its first and last LSN and the times of their commits, with 20 digits each. So a listing is in
the order of LSNs. Objects never change. Several objects may contain the same records, because two processes may back up
one volume, and small objects are merged into larger ones. The function `build_chain` selects objects that together have
every record.
"""

from __future__ import annotations

import bisect
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeRedoBatch
from sixfold_functions.volume.protocol.epoch import format_epoch
from sixfold_functions.volume.protocol.membership import INITIAL, Membership
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, Quorum

OBJECT_BYTES_MAX = 64 * 1024 * 1024
"""Maximum size of a merged object. An object is read, checked and written in memory."""
_NAME = re.compile(r"redo/(\d)/(\d{20})-(\d{20})-(\d{20})-(\d{20})")
_IDLE_MARKER = re.compile(r"quiet/(\d{20})-(\d{20})")
_HOUR_MS = 3_600_000


class BackupBatch(msgspec.Struct, frozen=True, array_like=True):
    """A batch of records as a backup stores it.

    Unlike a batch on a storage node, it does not say which writer sent it last, or which requests it came from.
    """

    first_lsn: int
    origin_epoch: int
    backlink_epoch: int
    committed_at_ms: int
    consistency_points: list[int]
    payloads: list[bytes]

    @property
    def last_lsn(self) -> int:
        return self.first_lsn + len(self.payloads) - 1

    def matches(self, node_batch: VolumeRedoBatch) -> bool:
        """Whether a storage node's batch has the same records, with the same LSNs, epoch and time."""
        return (
            self.first_lsn == node_batch.first_lsn
            and self.origin_epoch == node_batch.origin_epoch
            and self.committed_at_ms == node_batch.committed_at_ms
            and self.payloads == node_batch.payloads
        )


class BackupObject(NamedTuple):
    """Describes one object in a backup by the range of records that it contains: their LSNs and commit times."""

    level: int
    """Merge level: 0 is the original object, 1 covers five minutes, 2 an hour, 3 a day."""
    first_lsn: int
    last_lsn: int
    first_ms: int
    last_ms: int
    size: int = 0
    timeline: int = 0
    stored_lsn: int = 0
    stored_ms: int = 0
    """Last LSN and time of the stored object, if a later timeline uses only its beginning; else 0."""

    @property
    def stored(self) -> BackupObject:
        """Returns a copy of this piece of the backup, extended to all LSNs that its stored object contains.

        The object may end with records that the backup does not use.
        """
        if not self.stored_lsn:
            return self
        return self._replace(last_lsn=self.stored_lsn, last_ms=self.stored_ms, stored_lsn=0, stored_ms=0)

    @property
    def name(self) -> str:
        span = "-".join(f"{number:020d}" for number in self.stored[1:5])
        return f"{format_timeline_prefix(self.timeline)}redo/{self.level}/{span}"


def format_timeline_prefix(timeline: int) -> str:
    """Returns the name prefix of a timeline's objects in the backup: `timelines/N/`, or empty for timeline 0."""
    return f"timelines/{timeline}/" if timeline else ""


class IdleMarker(NamedTuple):
    """A marker in a backup that says the volume was idle: no record after `last_lsn` was committed by `until_ms`."""

    until_ms: int
    last_lsn: int

    @property
    def name(self) -> str:
        return f"quiet/{self.until_ms:020d}-{self.last_lsn:020d}"


def parse_object_name(name: str, size: int, timeline: int = 0) -> BackupObject | None:
    """Parses the name of a backup object into its LSNs and times. Returns None if it is not an object with records."""
    if (match := _NAME.fullmatch(name)) is None:
        return None
    level, first_lsn, last_lsn, first_ms, last_ms = map(int, match.groups())
    return BackupObject(level, first_lsn, last_lsn, first_ms, last_ms, size, timeline)


def parse_idle_marker(name: str) -> IdleMarker | None:
    """Parses an object name of the form `quiet/TIME-LSN`. Returns None for any other name.

    Such a backup object says that the volume committed no record after LSN until TIME.
    """
    match = _IDLE_MARKER.fullmatch(name)
    return IdleMarker(*map(int, match.groups())) if match else None


def from_redo_batch(batch: VolumeRedoBatch) -> BackupBatch:
    """Converts a storage node's batch to a batch of a backup."""
    return BackupBatch(
        batch.first_lsn,
        batch.origin_epoch,
        batch.backlink_epoch,
        batch.committed_at_ms,
        batch.consistency_points,
        batch.payloads,
    )


# -- adding-----------------------------------------------------------------------------------------------------------


class HistoryError(ValueError):
    """A record does not continue the backup, because it belongs to another volume with the same name."""


class Tail(NamedTuple):
    """The LSN, epoch and time of the last record in a backup. The next record must follow this one."""

    last_lsn: int = 0
    origin_epoch: int = 0
    last_ms: int = 0

    def select_next_batches(self, batches: Iterable[VolumeRedoBatch], commit_lsn: int) -> Iterator[BackupBatch]:
        """Yields the `batches` from a storage node that continue the backup and end at or before `commit_lsn`.

        Later batches may still change. Raises HistoryError if a batch belongs to another volume with the same name.
        """
        tail = self
        for batch in batches:
            last_lsn = batch.first_lsn + len(batch.payloads) - 1
            if last_lsn <= tail.last_lsn:
                continue
            if last_lsn > commit_lsn or batch.first_lsn != tail.last_lsn + 1:
                return
            if batch.backlink_epoch != tail.origin_epoch or batch.committed_at_ms < tail.last_ms:
                raise HistoryError(
                    f"the record at LSN {batch.first_lsn} follows one of epoch {format_epoch(batch.backlink_epoch)} "
                    f"and was committed at {batch.committed_at_ms} ms, but the last record in the backup is "
                    f"of epoch {format_epoch(tail.origin_epoch)} and was committed at {tail.last_ms} ms"
                )
            tail = Tail(last_lsn, batch.origin_epoch, batch.committed_at_ms)
            yield from_redo_batch(batch)


def find_latest_idle_marker(
    acks: Iterable[VolumeNodeAcknowledged], quorum: Quorum = FOUR_OF_SIX, *, membership: Membership = INITIAL
) -> IdleMarker | None:
    """Finds the latest time up to which all records of the volume are known, from the nodes' acknowledgements.

    This lets the backup of an idle volume be restored to a recent time. Returns None if `acks` prove no such time, or
    if a node knows a newer membership.

    The proof has two parts. First, if a node has no gap and all its records are durable, it has every record that is
    older than the last timestamp from its writer. Second, once a write quorum has stored a timestamp, every later
    writer uses higher timestamps.
    """
    voting = [ack for ack in acks if not ack.joining]
    epoch = max((ack.epoch for ack in voting), default=0)
    voting = [ack for ack in voting if ack.epoch == epoch]
    if any(ack.membership_version > membership.version for ack in voting):
        return None  # the caller does not know that membership yet
    stored_ms = quorum.compute_joint_durable_lsn(
        {ack.node: ack.last_batch_ms for ack in voting}, membership.quorum_sets
    )
    markers = [
        IdleMarker(min(stored_ms, ack.last_batch_ms) - 1, ack.commit_lsn)
        for ack in voting
        if ack.log_epoch == epoch and not ack.missing_last_lsn and ack.complete_lsn == ack.commit_lsn
    ]
    best = max(markers, default=None)
    return best if best is not None and best.until_ms > 0 else None


# -- contents ---------------------------------------------------------------------------------------------------------


class Chain(NamedTuple):
    """The objects of a backup that together contain all records from the start of the log, without a gap."""

    objects: list[BackupObject]
    after_gap: list[BackupObject]
    """Objects after a gap. Their records cannot be restored."""

    @property
    def last_lsn(self) -> int:
        return self.objects[-1].last_lsn if self.objects else 0

    @property
    def last_ms(self) -> int:
        return self.objects[-1].last_ms if self.objects else 0

    @property
    def first_ms(self) -> int:
        """The earliest time to which the backup can be restored."""
        return self.objects[0].first_ms if self.objects else 0


def build_chain(objects: Iterable[BackupObject], start_lsn: int = 0) -> Chain:
    """Selects the fewest backup objects from `objects` that together contain every record after `start_lsn`."""
    candidates = sorted(
        objects, key=lambda backup_object: (-backup_object.first_lsn, backup_object.last_lsn, backup_object.level)
    )
    selected_objects: list[BackupObject] = []
    best: BackupObject | None = None
    lsn = start_lsn
    while True:
        while candidates and candidates[-1].first_lsn <= lsn + 1:
            backup_object = candidates.pop()
            if best is None or (backup_object.last_lsn, backup_object.level) > (best.last_lsn, best.level):
                best = backup_object
        if best is None or best.last_lsn <= lsn:
            return Chain(selected_objects, candidates[::-1])
        selected_objects.append(best)
        lsn = best.last_lsn


def find_latest_ms(object_chain: Chain, idle_markers: Iterable[IdleMarker]) -> int:
    """Returns the latest time to which a backup can be restored; 0 if there is none.

    `object_chain` lists the backup's objects. `idle_markers` mark times at which the volume had no new records.
    """
    # The next record may have the same timestamp as the last one.
    times_ms = [
        object_chain.last_ms - 1,
        *(marker.until_ms for marker in idle_markers if marker.last_lsn <= object_chain.last_lsn),
    ]
    return max(0, *times_ms)


# -- merging ---------------------------------------------------------------------------------------------------------


class MergeRule(NamedTuple):
    """A rule for merging backup objects: all objects in the same time window become one object.

    The field `window_ms` is the length of the window, and the field `level` is the compaction level of the merged
    object.
    """

    level: int
    window_ms: int


MERGE_RULES = (MergeRule(1, 300_000), MergeRule(2, _HOUR_MS))
TOP_RULE = MergeRule(3, 24 * _HOUR_MS)
"""Merge level for records that are older than the retention. A restore still needs them if there is no snapshot. So
they are kept, in as few objects as possible."""


class Merge(NamedTuple):
    """A plan to merge adjacent objects of a backup into one larger object, which replaces them."""

    objects: list[BackupObject]
    level: int


def plan_merges(
    object_chain: Chain, latest: int, *, retention_ms: int, bytes_max: int = OBJECT_BYTES_MAX
) -> list[Merge]:
    """Plans which adjacent objects of a backup to merge now.

    Objects are merged if they belong to the same time window, such as an hour, and that window has ended.
    `object_chain` lists the backup's objects. `latest` is the latest time to which the backup can be restored.
    """
    for rule, until_ms in [(TOP_RULE, latest - retention_ms), *((rule, latest) for rule in reversed(MERGE_RULES))]:
        merges = list(_plan_merges_for_rule(object_chain.objects, rule, until_ms, bytes_max))
        if merges:
            return merges
    return []


def _plan_merges_for_rule(
    objects: Sequence[BackupObject], rule: MergeRule, until_ms: int, bytes_max: int
) -> Iterator[Merge]:
    run: list[BackupObject] = []
    size = window = 0
    for backup_object in objects:
        object_window = backup_object.last_ms // rule.window_ms
        has_window_ended = (object_window + 1) * rule.window_ms <= until_ms
        if run and (
            not has_window_ended
            or backup_object.level >= rule.level
            or object_window != window
            or size + backup_object.size > bytes_max
        ):
            if len(run) > 1:
                yield Merge(run, rule.level)
            run = []
            size = 0
        if has_window_ended and backup_object.level < rule.level:
            run.append(backup_object)
            size = size + backup_object.size
            window = object_window
    if len(run) > 1:
        yield Merge(run, rule.level)


def find_redundant(objects: Iterable[BackupObject], object_chain: Chain) -> Iterator[tuple[BackupObject, BackupObject]]:
    """Finds backup objects that are redundant, because one object in `object_chain` has all their records.

    Yields pairs of (redundant object, object in `object_chain` that replaces it).
    """
    chain_objects = set(object_chain.objects)
    firsts = [backup_object.first_lsn for backup_object in object_chain.objects]
    for backup_object in objects:
        index = bisect.bisect_right(firsts, backup_object.first_lsn) - 1
        if (
            backup_object not in chain_objects
            and index >= 0
            and backup_object.last_lsn <= object_chain.objects[index].last_lsn
        ):
            yield backup_object, object_chain.objects[index]
