"""Gaps: parts of a database's log that do not reproduce the primary, and what can be restored in spite of them.

MariaDB logs DDL as text, without most session variables. So a copy may reject a transaction, or get another result. Only
a snapshot from the primary's files leads past such a transaction (`primary.py`).

Transactions are named by the sequence numbers of their GTIDs. Lists of snapshots have the oldest first.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import structlog

from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseGapFound
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.replication.binlog import START
from sixfold_functions.mysql.replication.log import SnapshotLabel, TransactionLog, parse_label
from sixfold_functions.volume import client as volumes

Gaps = Sequence[DatabaseGapFound]
EMPTY = SnapshotLabel(START)
"""The label of a new server, for a restore without a snapshot."""
REPAIR = "the repair keeps the primary's data, and removes any rows that only the log and the replicas have"


class Period(msgspec.Struct, frozen=True):
    """The times from one to another, both included, in Unix milliseconds."""

    from_ms: int
    to_ms: int


class _Base(NamedTuple):
    """A state from which a restore starts."""

    at_ms: int
    label: SnapshotLabel


def find_crossed(gaps: Gaps, base: SnapshotLabel, sequence: float = math.inf) -> DatabaseGapFound | None:
    """Returns the first gap that prevents a right copy at the transaction `sequence`, made from `base` and the log.

    A snapshot after a rejected transaction proves that it is behind the copy. A snapshot after a transaction with another
    result is right only if its files were copied from the primary after that transaction.
    """
    crossed = [
        gap for gap in gaps if gap.good < sequence and gap.bad > (base.copied_at if gap.differs else base.gtid).sequence
    ]
    return min(crossed, key=lambda gap: gap.good, default=None)


def filter_right(gaps: Gaps, snapshots: Sequence[volumes.Snapshot]) -> list[volumes.Snapshot]:
    """Returns the snapshots that were not made by applying a transaction which gave another result."""
    differences = [gap for gap in gaps if gap.differs]
    labels = [parse_label(snapshot.label) for snapshot in snapshots]
    return [
        snapshot
        for snapshot, label in zip(snapshots, labels, strict=True)
        if not find_crossed(differences, label, label.gtid.sequence)
    ]


def find_open(gaps: Gaps, snapshots: Sequence[volumes.Snapshot]) -> DatabaseGapFound | None:
    """Returns the first gap that no snapshot leads past; None if a right copy of the present can be made."""
    right = filter_right(gaps, snapshots)
    return find_crossed(gaps, parse_label(right[-1].label) if right else EMPTY)


def find_closing(gaps: Gaps, snapshots: Sequence[volumes.Snapshot]) -> list[volumes.Snapshot]:
    """Returns the snapshots with which a restorable period starts after a gap."""
    right = filter_right(gaps, snapshots)
    closing = {
        next((snapshot for snapshot in right if not find_crossed([gap], parse_label(snapshot.label))), None)
        for gap in gaps
    }
    return [snapshot for snapshot in right if snapshot in closing]


def compute_periods(
    gaps: Gaps, snapshots: Sequence[volumes.Snapshot], empty_ms: int | None, latest_ms: int
) -> list[Period]:
    """Returns the periods that can be restored, the oldest first. A restore starts with the last snapshot before its time.

    `empty_ms` is the time of the first transaction if a restore needs no snapshot, and `latest_ms` the end of the backup.
    """
    bases = [] if empty_ms is None else [_Base(empty_ms, EMPTY)]
    bases += [_Base(snapshot.committed_ms, parse_label(snapshot.label)) for snapshot in snapshots]
    periods: list[Period] = []
    for index, base in enumerate(bases):
        to_ms = min([latest_ms, *(later.at_ms - 1 for later in bases[index + 1 : index + 2])])
        if gap := find_crossed(gaps, base.label):
            to_ms = min(to_ms, gap.good_ms)
        if base.at_ms > to_ms:
            continue
        is_adjacent = periods and periods[-1].to_ms + 1 >= base.at_ms
        periods.append(Period(periods.pop().from_ms if is_adjacent else base.at_ms, to_ms))
    return periods


def describe(gap: DatabaseGapFound) -> str:
    """Says where the log stops to reproduce the primary."""
    problem = "gives other data than on the primary" if gap.differs else "cannot be applied"
    return f"the log after {times.format_optional_time(gap.good_ms)} (transaction {gap.good}) {problem}"


async def load(process: Process, volume: str) -> list[DatabaseGapFound]:
    """Returns the known gaps of `volume`, also closed ones. Raises BusError."""
    return await topics.load_backup_events(process, volume, DatabaseGapFound)


async def load_open(process: Process, volume: str) -> DatabaseGapFound | None:
    """Returns the first gap of `volume` that no snapshot leads past, or None. Raises BusError or StoreError."""
    known_gaps = await load(process, volume)
    return find_open(known_gaps, await volumes.Backup(process, volume).all()) if known_gaps else None


async def report(process: Process, log: TransactionLog, *, good: int, bad: int, differs: bool) -> None:
    """Publishes a gap, so that the primary takes a snapshot. Waits while the volume is unavailable. Raises BusError.

    The log reproduces the primary up to the transaction `good`. At `bad` a copy `differs`, or else has rejected it.
    """
    gap = DatabaseGapFound(
        id=f"{log.volume}/{good}-{bad}{'-differs' if differs else ''}",
        volume=log.volume,
        good=good,
        bad=bad,
        differs=differs,
        good_ms=await log.find_last_ms(good),
        at_ms=clocks.now_ms(process.clock),
    )
    if all(known_gap.id != gap.id for known_gap in await load(process, log.volume)):
        structlog.get_logger().warning(
            f"{describe(gap)}; {REPAIR}", action="mysql.backup.gap", volume=log.volume, good=good, bad=bad
        )
        await topics.publish_to_backups(process, gap)
