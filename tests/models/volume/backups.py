"""A volume's backup in a simulated world: processes that are killed between any two calls, a store whose responses are lost.

What it promises is looked at when the life is over: at each moment that was ever called restorable, the backup has the
records that were durable then, no more and no fewer.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from pathlib import Path

from tests.models.volume.lossy import LossyDisk
from tests.models.volume.outcomes import ViolationError
from tests.models.volume.world import World
from tests.support.object_store import MemoryStore

from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeReadRequested, VolumeRedoBatch
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume.backup import archive, chain, restore, restore_plan
from sixfold_functions.volume.storage.node import StorageNode

RETENTION_MS = 24 * 3_600_000
MOMENTS = 8
"""Random ones that are looked at in the end, besides those that were called the latest restorable time."""

COMPARED_FIELDS = operator.attrgetter("first_lsn", "origin_epoch", "committed_at_ms", "payloads")
"""What a backup has of a batch as a node has it."""


class Killed(Exception):  # noqa: N818 (nobody's error: the process is gone)
    """The process that backs up is no more."""


class LossyStore(MemoryStore):
    """Objects in memory; what `fail` raises is lost: before a change is made the request, or after it the response."""

    def fail(self) -> None:
        """Called before and after an object is created or deleted."""

    def create(self, name: str, data: bytes) -> bool:
        self.fail()
        is_created = super().create(name, data)
        self.fail()
        return is_created

    def delete(self, name: str) -> None:
        self.fail()
        super().delete(name)
        self.fail()


class _Store(LossyStore):
    """A call may be its process's last."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world
        self.reliable = False

    def fail(self) -> None:
        fate = 1.0 if self.reliable else self._world.rng.random()
        if fate < 0.05:
            self._world.hits["backup killed"] += 1
            raise Killed
        if fate < 0.12:
            self._world.hits["object store failed"] += 1
            raise object_store.StoreError("the connection was lost")


class Backups:
    """Two processes that back the world's volume up, now the one and now the other."""

    def __init__(self, world: World, on_created: Callable[[Backups], None] = lambda backups: None) -> None:
        self._world = world
        self.store = _Store(world)
        self._processes: list[archive.Archive | None] = [None, None]
        self.up_to: Callable[[VolumeNodeAcknowledged], int] = lambda ack: ack.commit_lsn
        """Which records of a node are taken; a test may cripple it."""
        self.last_lsn = 0
        """All up to here is in the store."""
        self._restorable: dict[int, int] = {}
        """Each latest restorable time, and the last LSN that was in the backup then."""
        on_created(self)

    def back_up(self) -> None:
        """One of the processes takes what is durable, and merges. Raises ViolationError."""
        number = self._world.rng.randrange(len(self._processes))
        try:
            backup = self._processes[number] or self._open_archive()
            self._processes[number] = backup
            self._upload(backup)
            if self._world.rng.random() < 0.2:
                backup.refresh()
                backup.compact(retention_ms=RETENTION_MS)
            self._restorable.setdefault(backup.latest_ms, backup.chain.last_lsn)
            self.last_lsn = max(self.last_lsn, backup.chain.last_lsn)
        except object_store.StoreError, archive.BackupError, Killed:
            self._processes[number] = None  # the next one lists what there is

    def _open_archive(self) -> archive.Archive:
        backup = archive.Archive(self.store, "default")
        backup.refresh()
        return backup

    def _upload(self, backup: archive.Archive) -> None:
        world = self._world
        reachable = world.rng.sample(sorted(world.nodes), min(len(world.nodes), world.rng.choice([4, 5, 6])))
        acks = sorted(
            (world.nodes[name].acceptor.build_acknowledgement() for name in reachable), key=lambda ack: -self.up_to(ack)
        )
        tail = backup.read_tail()
        for newest in acks[:1]:
            last_lsn = self.up_to(newest)
            while tail.last_lsn < last_lsn and newest.node in world.nodes:
                stored = world.batches(newest.node, tail.last_lsn + 1, last_lsn)
                batches = self._next_batches(tail, stored, last_lsn)
                if not batches:
                    break
                backup.add(batches)
                tail = chain.Tail(batches[-1].last_lsn, batches[-1].origin_epoch, batches[-1].committed_at_ms)
        membership = max(world.announced, key=lambda candidate: candidate.key)
        if (quiet := chain.find_latest_idle_marker(acks, world.quorum, membership=membership)) is not None:
            backup.store_idle_marker(quiet)

    def _next_batches(self, tail: chain.Tail, stored: list[VolumeRedoBatch], last_lsn: int) -> list[chain.BackupBatch]:
        try:
            return list(tail.select_next_batches(stored, last_lsn))
        except chain.HistoryError as error:
            raise ViolationError("I5", f"the backup does not go on: {error}") from error

    # -- in the end ------------------------------------------------------------------------------------------------

    def check(self, committed: dict[int, VolumeRedoBatch]) -> None:
        """All nodes are level, and `committed` is what they had: compare every moment. Raises ViolationError."""
        self.store.reliable = True
        backup = self._open_archive()
        self._upload(backup)
        truth = [batch for _, batch in sorted(committed.items())]
        self._compare(truth, list(backup.read_batches()))
        first_ms = truth[0].committed_at_ms
        latest_ms = backup.latest_ms
        first_ms = min(first_ms, latest_ms)  # a shortened life may store all within its first millisecond: none is sure
        for at_ms, backed_up_lsn in self._restorable.items():
            point = _truth_at(truth, at_ms)
            if point > backed_up_lsn:
                raise ViolationError("I5", f"at {at_ms} ms the volume had LSN {point}, the backup LSN {backed_up_lsn}")
        moments = [self._world.rng.randint(first_ms, latest_ms) for _ in range(MOMENTS)]
        restorable = [at_ms for at_ms in self._restorable if at_ms >= first_ms]
        for at_ms in (*moments, *restorable[:: len(restorable) // MOMENTS + 1]):
            restored_lsn = backup.find_point(at_ms).last_lsn
            if restored_lsn != _truth_at(truth, at_ms):
                raise ViolationError(
                    "I5", f"at {at_ms} ms the volume had LSN {_truth_at(truth, at_ms)}, restored {restored_lsn}"
                )
        self._restore(backup, truth, moments[0])

    def _compare(self, truth: list[VolumeRedoBatch], backed_up: list[chain.BackupBatch]) -> None:
        for expected, actual in zip(truth, backed_up, strict=False):
            if COMPARED_FIELDS(expected) != COMPARED_FIELDS(actual):
                raise ViolationError(
                    "I5", f"the backup has {actual.payloads} at LSN {actual.first_lsn}, not {expected.payloads}"
                )
        if len(backed_up) > len(truth):
            raise ViolationError("I5", f"the backup has LSN {backed_up[-1].last_lsn}, which the volume has not")

    def _restore(self, backup: archive.Archive, truth: list[VolumeRedoBatch], at_ms: int) -> None:
        point = backup.find_point(at_ms)
        if not point.last_lsn:
            return
        origin = restore_plan.build_restored_event(point, at_ms, volume="again", url=backup.url, source="default")
        node = StorageNode(LossyDisk(), Path("/again"), volume="again", name="a1", registry=self._world.registry)
        node.open(1)
        for group in restore.read_event_groups(origin, backup):
            node.apply_from_peer(*group)
        expected = [payload for batch in truth for payload in batch.payloads][: point.last_lsn]
        restored = read_payloads(node)
        if restored != expected:
            raise ViolationError(
                "I5", f"restored at {at_ms} ms it has {len(restored)} records, expected {len(expected)}"
            )


def read_payloads(node: StorageNode) -> list[bytes]:
    """All that a reader gets of a node."""
    payloads: list[bytes] = []
    while True:
        request = VolumeReadRequested(
            volume=node.acceptor.volume,
            node=node.acceptor.node,
            request_id="",
            from_lsn=len(payloads) + 1,
            count=1 << 30,
        )
        reply = node.handle_read(request)
        if not reply.payloads:
            return payloads
        payloads.extend(reply.payloads)


def _truth_at(truth: list[VolumeRedoBatch], at_ms: int) -> int:
    """The plain model: the last consistency point of what was committed up to then."""
    points = [lsn for batch in truth if batch.committed_at_ms <= at_ms for lsn in batch.consistency_points]
    return max(points, default=0)
