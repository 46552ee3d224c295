"""Nodes in a simulated world whose records start with a mark."""

from __future__ import annotations

import itertools
from pathlib import Path

from tests.models.volume.lossy import LossyDisk
from tests.models.volume.world import World
from tests.models.volume.writer import Writer, stabilize

from sixfold_functions.volume.nodes.disk import Disk, LogDamagedError
from sixfold_functions.volume.storage import frames, segment_log

A1 = Path("/volume/a1")
LABEL = "node a1 of volume default"
SEGMENT_BYTES = 3000
MARK = b"secret-payload"


def build_world(appends: int = 60, *, size: int = SEGMENT_BYTES) -> World:
    """A volume whose records start with MARK."""
    world = World(3, segment_bytes_max=size)
    append(world, appends, "w")
    return world


def append(world: World, appends: int, name: str, *, records: int = 1) -> None:
    writer = Writer(world, f"{MARK.decode()}-{name}")
    stabilize(world, writer)
    for _ in range(appends):
        writer.append(records)
        world.deliver_all()
        writer.listen()
    stabilize(world, writer, rounds=3)


def restart(world: World, node: str = "a1", *, lost: str = "") -> None:
    """Start a node again, where it has lost a file without that one."""
    if node in world.nodes:
        world.nodes[node].close()
    world.disks[node].end_process()
    if lost:
        world.disks[node].lose(Path("/volume") / node / lost)
    world.start(node)


def payloads(world: World, node: str = "a1", first: int = 1, count: int = 5000) -> list[bytes]:
    """What a reader gets who knows that all is durable. Raises LogDamagedError."""
    epoch = world.nodes[node].acceptor.epoch
    reply = world.request(node, first, count, raw=False, epoch=epoch, durable_lsn=1 << 40)
    if reply.error:
        raise LogDamagedError(reply.error)
    return reply.payloads


def content(disk: LossyDisk) -> dict[str, bytes]:
    return {name: disk.open(A1 / name).read_at(0, 1 << 30) for name in disk.names(A1)}


def boundaries(data: bytes) -> list[int]:
    """Where the frames of a segment start, and where the last one ends."""
    positions = [0]
    while (frame := frames.decode(data, positions[-1])) is not None:
        positions.append(positions[-1] + frame.size)
    return positions


class Crash(BaseException):
    """The machine is gone."""


def crash_at(disk: LossyDisk, change: int) -> None:
    """Have the machine end before its change number `change` of what is on the disk."""
    changes = itertools.count(1)

    def count() -> None:
        if next(changes) >= change:
            raise Crash

    disk.before = count


def log(disk: Disk, *, size: int = SEGMENT_BYTES, label: str = LABEL, directory: Path = A1) -> segment_log.SegmentLog:
    return segment_log.SegmentLog(disk, directory, label=label, segment_bytes_max=size)
