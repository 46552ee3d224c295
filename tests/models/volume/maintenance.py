"""What nodes of a simulated world do with their logs: read them back, and repair them from others."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from tests.models.volume.world import World

from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.storage import segment_repair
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
            world.repaired.add(name)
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
