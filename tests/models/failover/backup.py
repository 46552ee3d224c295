"""A model of a database's backup. The decisions about gaps and snapshots are real; the copying of files is not."""

from __future__ import annotations

import asyncio
import contextlib
import types
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.models.failover.files import DDL, Files, Transaction, find_promotion
from tests.models.failover.network import Link

from sixfold_events import Event
from sixfold_functions.mysql.backup import gaps, primary
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.log import SnapshotLabel

RECORD_BYTES = 20_000_000


class Snapshot(NamedTuple):
    label: str
    transactions: list[Transaction]
    copied: int
    size_bytes: int = 0

    @property
    def lsn(self) -> int:
        return len(self.transactions)  # a record can have several, so the real one is lower


class Backup:
    """Takes the place of `volumes.Backup`."""

    def __init__(self, process: Any, volume: str) -> None:
        self._link: Link = process.bus

    async def all(self) -> list[Any]:
        return sorted(self._link.network.snapshots, key=lambda snapshot: len(snapshot.transactions))

    async def window(self) -> Any:
        return types.SimpleNamespace(url="file:backup")

    async def measure_log_bytes(self, after_lsn: int) -> int:
        """Records are large here, so that a server often asks the primary for a snapshot."""
        return RECORD_BYTES * max(len(self._link.network.records) - after_lsn, 0)

    def save(self, copy: Files, copied_at: Gtid) -> Snapshot:
        """Stores `copy`, which was made from a primary's files."""
        label = SnapshotLabel(copy.gtid, copied_at)
        self._link.network.snapshots.append(snapshot := Snapshot(str(label), copy.transactions, copy.copied))
        return snapshot


class TopicView:
    """Takes the place of a view of the topic `mysql.backups`."""

    def __init__(self, link: Link, registry: object, clock: object, topic: str, apply: Callable[[Event], None]) -> None:
        self._link = link
        self._apply = apply
        self._offset = 0

    async def catch_up(self) -> None:
        await self._link.partition.wait_until_off()
        for event in self._link.network.backup_events[self._offset :]:
            self._offset += 1
            self._apply(event)

    async def close(self) -> None:
        pass


async def publish_to_backups(process: Any, event: Event) -> None:
    await process.bus.travel()
    process.bus.network.backup_events.append(event)


async def load_backup_events(process: Any, volume: str, event_type: type[Event]) -> list[Event]:
    await process.bus.partition.wait_until_off()
    return [event for event in process.bus.network.backup_events[::-1] if isinstance(event, event_type)]


async def unpack_newest(process: Any, database: object, keys: object, data: Files) -> bool:
    right: list[Any] = gaps.filter_right(await gaps.load(process, ""), await Backup(process, "").all())
    if right:
        await asyncio.sleep(0.3)
        data.transactions = right[-1].transactions[:]
        data.committed = len(data.transactions)
        data.copied = right[-1].copied
    return bool(right)


class PrimarySnapshots(primary.PrimarySnapshots):
    """The real class, without its steps that copy files."""

    _member: Any

    async def _take(self) -> None:
        machine = self._member.machine
        mariadb = machine.mariadb
        await mariadb.commit(DDL, "start of a snapshot")
        await machine.work(0.5)
        await mariadb.respond()
        transactions = mariadb.files.transactions[: mariadb.files.committed]
        await machine.work(0.5)
        machine.note(f"stores a snapshot at {transactions[-1].gtid}")
        Backup(self._process, "").save(
            Files(transactions, len(transactions), copied=len(transactions)), transactions[-1].gtid
        )

    def _open_scratch_engine(self) -> Any:
        return contextlib.nullcontext()


async def recover_snapshot(member: Any, files: Files, scratch: object, bad: int) -> Snapshot:
    """Takes the place of `recovery.save_snapshot`."""
    machine = member.machine
    await machine.work(1.0)
    await machine.link.travel()
    durable = machine.cluster.list_durable()
    left = files.transactions if files.boot in (None, machine.boot) else files.list_synced()
    gtids = {transaction.gtid for transaction in durable}
    copy = Files([transaction for transaction in left if transaction.gtid in gtids])
    copied = copy.committed = copy.copied = len(copy.transactions)
    if files.is_corrupt or not copied:
        raise DatabaseError("MariaDB did not start")
    promotion = find_promotion(copy.transactions)
    if promotion is None or promotion.content != member.name:
        raise DatabaseError("these files have since been a replica")
    copied_at = copy.gtid
    for transaction in durable[copied:]:
        if not copy.can_apply(transaction):
            raise DatabaseError(f"cannot apply transaction {transaction.gtid}")
        copy.apply(transaction, 1)
    copy.read_verification().check(copy.committed)
    machine.note(f"recovers a snapshot at {copy.transactions[-1].gtid}")
    return Backup(member.process, "").save(copy, copied_at if copied >= bad else copy.gtid)
