"""What nodes of a simulated world do with their logs: read them back, repair them from others, change their data keys."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from tests.simulation.world import World

from sixfold_functions.volume import disk
from sixfold_functions.volume.storage import segment_repair
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.storage.reencryption import DiskFullError
from sixfold_functions.volume.storage.scrub import Scrub, ScrubPosition

UNDAMAGED_SCRUB_CHANCE = 0.1
"""Chance that a node is read back of which nothing is damaged: it costs more than all else in a step."""


def scrub_any(world: World, reached_by: Callable[[str], Collection[str]]) -> None:
    """Where there is something to find, and now and then where there is nothing."""
    names = sorted(world.flipped & set(world.nodes))
    if not names and world.rng.random() < UNDAMAGED_SCRUB_CHANCE:
        names = sorted(world.nodes)
    if names:
        name = world.rng.choice(names)
        scrub(world, name, reached_by(name))


def scrub(world: World, name: str, reachable: Collection[str]) -> None:
    """A whole reading, and the repair: what the service does, in one step."""
    try:
        if _scrub(world, name, reachable):
            world.flipped.discard(name)
    except disk.LogError as error:
        world.broken(name, error)


def _scrub(world: World, name: str, reachable: Collection[str]) -> bool:
    """True if damage was found and all of it is repaired."""
    repair = world.nodes[name].create_segment_repair()
    repair.remove_temporary_files()
    scan = Scrub(repair, ScrubPosition())
    for _ in scan.iter_steps():
        pass
    if any(damage.segment == repair.log.newest for damage in scan.damages):
        full = repair.log.newest
        repair.log.roll()
        scan.damages = [damage for damage in scan.damages if damage.segment != full] + _find_damage(repair, full)
    is_repaired = True
    for damage in scan.damages:
        world.hits["damage found by scrubbing"] += 1
        try:
            for _ in repair_steps(world, repair, damage, name, reachable):
                pass
            world.hits["damage repaired"] += 1
        except segment_repair.RepairFailedError:
            is_repaired = False
    remaining = [
        corrupt_range
        for segment in sorted({damage.segment for damage in scan.damages})
        for corrupt_range in _find_damage(repair, segment)
    ]
    assert not is_repaired or not remaining, remaining
    return is_repaired and bool(scan.damages)


def repair_steps(
    world: World,
    repair: segment_repair.SegmentRepair,
    damage: segment_repair.CorruptRange,
    name: str,
    reachable: Collection[str],
) -> Iterator[int]:
    """The steps of rewriting a segment, with what other nodes have."""
    missing = [missing_batch for step in repair.iter_missing_batches(damage) for missing_batch in step]
    batches = {
        missing_batch.location: _fetch_batch(world, repair, missing_batch, name, reachable) for missing_batch in missing
    }
    return repair.write(damage, repair.build_replacement(damage, batches))


def _find_damage(repair: segment_repair.SegmentRepair, segment: int) -> list[segment_repair.CorruptRange]:
    """What is damaged in a segment."""
    scan = Scrub(repair, ScrubPosition(segment=segment))
    for _ in scan.check_segment(segment):
        pass
    return scan.damages


def _fetch_batch(
    world: World,
    repair: segment_repair.SegmentRepair,
    missing: segment_repair.MissingBatch,
    name: str,
    reachable: Collection[str],
) -> bytes:
    for peer in world.names:
        if peer == name or peer not in reachable or peer not in world.nodes:
            continue
        reply = world.request_retained(peer, missing.first_lsn, missing.last_lsn - missing.first_lsn + 1)
        if reply is None:
            continue
        for value, batch in zip(reply.batches, world.nodes[peer].decode_batches(reply), strict=True):
            if repair.is_same_batch(missing, reply, batch):
                return value
    raise segment_repair.RepairFailedError(f"nobody has {missing}")


class Rotation:
    """Of the nodes of a world that are encrypted at rest."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._running: dict[str, tuple[StorageNode, Iterator[int] | None]] = {}
        """Which process rewrites a segment, and how far it is."""

    def rotate(self) -> None:
        """A node takes a new data key, and is to rewrite everything under it."""
        if not self._world.nodes:
            return
        self._world.hits["data key rotated"] += 1
        node = self._world.rng.choice(sorted(self._world.nodes))
        try:
            self._world.nodes[node].rotate(self._world.keys[node].fresh(), reencrypt=True)
        except disk.LogError as error:
            self._world.broken(node, error)

    def rewrite(self) -> None:
        """Some steps of what a node is to rewrite; what a crash leaves of them the next process takes away."""
        if not self._world.nodes:
            return
        node, steps = self._world.rng.choice(sorted(self._world.nodes)), self._world.rng.choice([1, 3, 10])
        if len(self._world.keys[node].created) == 1:
            return  # all is under the one data key that it ever had
        storage_node, (process, work) = self._world.nodes[node], self._running.get(node, (None, None))
        try:
            if process is not storage_node:
                storage_node.create_rewriter().remove_temporary_files()
                work = None
            if work is None:
                stale = storage_node.create_rewriter().list_stale_segments()
                if not stale:
                    return
                work = storage_node.create_rewriter().rewrite(self._world.rng.choice(stale).segment)
            self._running[node] = storage_node, work
            for _ in range(steps):
                next(work)
        except StopIteration:
            self._world.hits["segment rewritten"] += 1
            self._running[node] = storage_node, None
        except (disk.LogDamagedError, DiskFullError):  # it stays as it is, until someone reads it
            self._running[node] = storage_node, None
        except disk.LogError as error:
            self._world.broken(node, error)
