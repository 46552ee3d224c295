"""Decides which records to add to a volume's backup, and which objects to read, merge and delete. Does no I/O.

An object's name contains its first and last LSN and the times of their commits, with 20 digits each. So a listing is in
the order of LSNs. Objects never change. Several objects may contain the same records, because two processes may back up
one volume, and small objects are merged into larger ones. The function `chain` selects objects that together have every
record.
"""

from __future__ import annotations

import bisect
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeRedoBatch
from sixfold_functions.volume.protocol.epoch import text
from sixfold_functions.volume.protocol.membership import FIRST, Membership
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, Quorum

OBJECT_BYTES_MAX = 64 * 1024 * 1024
"""Maximum size of a merged object. An object is read, checked and written in memory."""
_NAME = re.compile(r"redo/(\d)/(\d{20})-(\d{20})-(\d{20})-(\d{20})")
_QUIET = re.compile(r"quiet/(\d{20})-(\d{20})")
_HOUR_MS = 3_600_000


class Batch(msgspec.Struct, frozen=True, array_like=True):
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


class Piece(NamedTuple):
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
    def stored(self) -> Piece:
        """Returns a copy of this piece of the backup, extended to all LSNs that its stored object contains.

        The object may end with records that the backup does not use.
        """
        if not self.stored_lsn:
            return self
        return self._replace(last_lsn=self.stored_lsn, last_ms=self.stored_ms, stored_lsn=0, stored_ms=0)

    @property
    def name(self) -> str:
        span = "-".join(f"{number:020d}" for number in self.stored[1:5])
        return f"{folder(self.timeline)}redo/{self.level}/{span}"


def folder(timeline: int) -> str:
    """Returns the name prefix of a timeline's objects in the backup: `timelines/N/`, or empty for timeline 0."""
    return f"timelines/{timeline}/" if timeline else ""


class Quiet(NamedTuple):
    """A marker in a backup that says the volume was idle: no record after `last_lsn` was committed by `until_ms`."""

    until_ms: int
    last_lsn: int

    @property
    def name(self) -> str:
        return f"quiet/{self.until_ms:020d}-{self.last_lsn:020d}"


def piece(name: str, size: int, timeline: int = 0) -> Piece | None:
    """Parses the name of a backup object into its LSNs and times. Returns None if it is not an object with records."""
    if (found := _NAME.fullmatch(name)) is None:
        return None
    level, first_lsn, last_lsn, first_ms, last_ms = map(int, found.groups())
    return Piece(level, first_lsn, last_lsn, first_ms, last_ms, size, timeline)


def quiet(name: str) -> Quiet | None:
    """Parses an object name of the form `quiet/TIME-LSN`. Returns None for any other name.

    Such a backup object says that the volume committed no record after LSN until TIME.
    """
    found = _QUIET.fullmatch(name)
    return Quiet(*map(int, found.groups())) if found else None


def of_redo(batch: VolumeRedoBatch) -> Batch:
    """Converts a storage node's batch to a batch of a backup."""
    return Batch(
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

    def taken(self, batches: Iterable[VolumeRedoBatch], commit_lsn: int) -> Iterator[Batch]:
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
                    f"the record at LSN {batch.first_lsn} follows one of epoch {text(batch.backlink_epoch)} "
                    f"and was committed at {batch.committed_at_ms} ms, but the last record in the backup is "
                    f"of epoch {text(tail.origin_epoch)} and was committed at {tail.last_ms} ms"
                )
            tail = Tail(last_lsn, batch.origin_epoch, batch.committed_at_ms)
            yield of_redo(batch)


def promise(
    acks: Iterable[VolumeNodeAcknowledged], quorum: Quorum = FOUR_OF_SIX, *, membership: Membership = FIRST
) -> Quiet | None:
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
    stored_ms = quorum.joint_durable_lsn({ack.copy: ack.heard_ms for ack in voting}, membership.counting)
    found = [
        Quiet(min(stored_ms, ack.heard_ms) - 1, ack.commit_lsn)
        for ack in voting
        if ack.log_epoch == epoch and not ack.missing_last_lsn and ack.complete_lsn == ack.commit_lsn
    ]
    best = max(found, default=None)
    return best if best is not None and best.until_ms > 0 else None


# -- contents ---------------------------------------------------------------------------------------------------------


class Chain(NamedTuple):
    """The objects of a backup that together contain all records from the start of the log, without a gap."""

    pieces: list[Piece]
    beyond: list[Piece]
    """Objects after a gap. Their records cannot be restored."""

    @property
    def last_lsn(self) -> int:
        return self.pieces[-1].last_lsn if self.pieces else 0

    @property
    def last_ms(self) -> int:
        return self.pieces[-1].last_ms if self.pieces else 0

    @property
    def first_ms(self) -> int:
        """The earliest time to which the backup can be restored."""
        return self.pieces[0].first_ms if self.pieces else 0


def chain(pieces: Iterable[Piece], start_lsn: int = 0) -> Chain:
    """Selects the fewest backup objects from `pieces` that together contain every record after `start_lsn`."""
    waiting = sorted(pieces, key=lambda each: (-each.first_lsn, each.last_lsn, each.level))
    found: list[Piece] = []
    best: Piece | None = None
    lsn = start_lsn
    while True:
        while waiting and waiting[-1].first_lsn <= lsn + 1:
            each = waiting.pop()
            if best is None or (each.last_lsn, each.level) > (best.last_lsn, best.level):
                best = each
        if best is None or best.last_lsn <= lsn:
            return Chain(found, waiting[::-1])
        found.append(best)
        lsn = best.last_lsn


def latest_ms(whole: Chain, quiets: Iterable[Quiet]) -> int:
    """Returns the latest time to which a backup can be restored; 0 if there is none.

    `whole` lists the backup's objects. `quiets` mark times at which the volume had no new records.
    """
    # The next record may have the same timestamp as the last one.
    known = [whole.last_ms - 1, *(each.until_ms for each in quiets if each.last_lsn <= whole.last_lsn)]
    return max(0, *known)


# -- merging ---------------------------------------------------------------------------------------------------------


class Step(NamedTuple):
    """A rule for merging backup objects: all objects in the same time window become one object.

    The field `window_ms` is the length of the window, and the field `level` is the compaction level of the merged
    object.
    """

    level: int
    window_ms: int


LADDER = (Step(1, 300_000), Step(2, _HOUR_MS))
TOP = Step(3, 24 * _HOUR_MS)
"""Merge level for records that are older than the retention. A restore still needs them if there is no snapshot. So
they are kept, in as few objects as possible."""


class Merge(NamedTuple):
    """A plan to merge adjacent objects of a backup into one larger object, which replaces them."""

    pieces: list[Piece]
    level: int


def merges(whole: Chain, latest: int, *, retention_ms: int, bytes_max: int = OBJECT_BYTES_MAX) -> list[Merge]:
    """Plans which adjacent objects of a backup to merge now.

    Objects are merged if they belong to the same time window, such as an hour, and that window has ended. `whole` lists
    the backup's objects. `latest` is the latest time to which the backup can be restored.
    """
    for step, until_ms in [(TOP, latest - retention_ms), *((step, latest) for step in reversed(LADDER))]:
        found = list(_merges(whole.pieces, step, until_ms, bytes_max))
        if found:
            return found
    return []


def _merges(pieces: Sequence[Piece], step: Step, until_ms: int, bytes_max: int) -> Iterator[Merge]:
    run: list[Piece] = []
    size = window = 0
    for each in pieces:
        its = each.last_ms // step.window_ms
        over = (its + 1) * step.window_ms <= until_ms
        if run and (not over or each.level >= step.level or its != window or size + each.size > bytes_max):
            if len(run) > 1:
                yield Merge(run, step.level)
            run, size = [], 0
        if over and each.level < step.level:
            run.append(each)
            size, window = size + each.size, its
    if len(run) > 1:
        yield Merge(run, step.level)


def superseded(pieces: Iterable[Piece], whole: Chain) -> Iterator[tuple[Piece, Piece]]:
    """Finds backup objects that are redundant, because one object in `whole` has all their records.

    Yields pairs of (redundant object, object in `whole` that replaces it).
    """
    kept = set(whole.pieces)
    firsts = [each.first_lsn for each in whole.pieces]
    for each in pieces:
        place = bisect.bisect_right(firsts, each.first_lsn) - 1
        if each not in kept and place >= 0 and each.last_lsn <= whole.pieces[place].last_lsn:
            yield each, whole.pieces[place]
