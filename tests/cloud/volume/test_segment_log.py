"""A node's log: segments on a disk that tears, rots, fills up and fails; its checkpoints, its index, and their repair."""

from __future__ import annotations

import errno
import os
import random
from copy import deepcopy
from pathlib import Path
from typing import Any, cast
from unittest import mock

import msgspec
import pytest
from tests.cloud.volume import simulated_nodes
from tests.cloud.volume.sample_events import batch
from tests.cloud.volume.simulated_nodes import A1, boundaries, payloads, restart
from tests.models.volume import maintenance
from tests.models.volume.decoding import REAL as REGISTRY
from tests.models.volume.life import Simulation
from tests.models.volume.lossy import LossyDisk, LossyFile, StillClock
from tests.models.volume.outcomes import Plan
from tests.models.volume.world import World
from tests.models.volume.writer import Writer, stabilize
from tests.support.examples import seeds

from sixfold.bus.base import Record
from sixfold_functions.volume.nodes.disk import (
    OPEN_MAX,
    PLENTY_S,
    Disk,
    FreeSpace,
    LogDamagedError,
    LogFailedError,
    LogForeignError,
    LogFullError,
    OsDisk,
)
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.storage import frames, index, segment_log, segment_repair
from sixfold_functions.volume.storage.node import NodeLockedError, StorageNode
from sixfold_functions.volume.storage.scrub import (
    FILE,
    Scrub,
    Scrubber,
    ScrubPosition,
    load_position,
    repair_rows,
    save_position,
)
from sixfold_functions.volume.storage.segment_repair import CorruptRange, RepairFailedError

SEGMENT_BYTES = 1500


def log(disk: Disk, **options: Any) -> segment_log.SegmentLog:
    return simulated_nodes.log(disk, **{"size": 1 << 20, **options})


def stored_offsets(disk: Disk) -> list[int]:
    """Offsets of the entries that a fresh opening finds."""
    return [entry.offset for _, frame in log(disk).replay() for entry in frame.entries if entry.offset >= 0]


def write(node_log: segment_log.SegmentLog, *offsets: int) -> None:
    for offset in offsets:
        node_log.prepare_next_location()
        node_log.append([frames.FrameEntry(frames.EntryKind.BATCH, offset, b"x" * 50)])


def open_log(disk: Disk, **options: Any) -> segment_log.SegmentLog:
    node_log = log(disk, **options)
    list(node_log.replay())
    return node_log


def test_a_stray_file_and_a_torn_record_that_looks_like_a_frame_stop_no_start() -> None:
    disk = LossyDisk()
    write(node_log := open_log(disk), 1)
    node_log.close()
    inner = frames.encode(3, [frames.FrameEntry(cast("frames.EntryKind", 99), 2, b"")])
    disk.open(disk.segments()[0]).append(
        frames.encode(3, [frames.FrameEntry(frames.EntryKind.BATCH, 2, inner + b"x")])[:-1]
    )
    assert stored_offsets(disk) == [1]
    disk.write(A1 / "00000001 node.seg", b"")
    assert stored_offsets(disk) == [1]


def test_damage_in_the_middle_stops_the_node_with_a_clear_message() -> None:
    """A valid frame after an invalid one means that fsynced data changed."""
    disk = LossyDisk()
    write(open_log(disk), 1, 2, 3)
    path = disk.segments()[0]
    disk.damage(path, boundaries(disk.open(path).read_at(0, 1 << 20))[2] + 40)
    with pytest.raises(LogDamagedError, match=r"expected frame 3 at byte \d+, found damaged bytes.*move .* away"):
        stored_offsets(disk)


def test_a_missing_or_foreign_file_is_rejected() -> None:
    disk = LossyDisk()
    write(open_log(disk, size=100), 1, 2, 3)
    with pytest.raises(LogForeignError, match="belongs to node a1 of volume default, expected node b1"):
        list(log(disk, label="node b1").replay())
    disk.lose(disk.segments()[1])
    with pytest.raises(LogDamagedError, match="a file is missing"):
        stored_offsets(disk)


def test_after_a_failed_fsync_nothing_is_written_any_more() -> None:
    """Nobody knows what the disk holds then."""
    disk = LossyDisk()
    node_log = open_log(disk)
    disk.sync_error = OSError(errno.EIO, "Input/output error")
    with pytest.raises(LogFailedError, match="cannot write to"):
        write(node_log, 1)
    disk.sync_error = None
    with pytest.raises(LogFailedError, match="restart the process"):
        write(node_log, 2)


@pytest.mark.parametrize("failures", [1, 2])
def test_what_a_failed_sync_left_readable_is_on_the_disk_before_the_next_process_counts_it(failures: int) -> None:
    """The kernel marks such pages clean, so a mere sync would not write them."""
    simulated, writer = world()
    writer.append()
    simulated.deliver_all()
    writer.append(3)
    disk = simulated.disks["a1"]
    for _ in range(failures):
        disk.sync_errors = [OSError(errno.EIO, "Input/output error")]
        if "a1" in simulated.nodes:
            simulated.deliver("a1")
        else:
            simulated.start("a1")
        assert "a1" not in simulated.nodes
    simulated.start("a1")
    simulated.deliver("a1")
    assert simulated.nodes["a1"].acceptor.prefix.complete_lsn == 4
    simulated.lose_power("a1")
    simulated.start("a1")
    assert simulated.nodes["a1"].acceptor.prefix.complete_lsn == 4


def test_a_file_whose_name_was_not_synced_has_it_before_the_next_process_counts_it() -> None:
    disk = LossyDisk()
    disk.sync_errors = [None, OSError(errno.EIO, "Input/output error")]
    with pytest.raises(LogFailedError, match="cannot write to"):
        open_log(disk)
    again = open_log(disk)
    again.rewrite_tail()
    write(again, 1)
    disk.lose_power(random.Random(1))
    assert stored_offsets(disk) == [1]


def test_a_full_disk_is_named_and_harms_nothing_that_was_kept() -> None:
    disk = LossyDisk()
    node_log = open_log(disk)
    disk.room_bytes = 200
    write(node_log, 1, 2)  # they fit, but not the zeros after them
    with pytest.raises(LogFullError, match="free some space, then start it again"):
        write(node_log, 3)
    disk.room_bytes = None
    write(open_log(disk), 4)
    assert stored_offsets(disk) == [1, 2, 4]


def test_an_index_closes_the_new_file_that_does_not_fit_on_the_disk() -> None:
    disk = LossyDisk()
    rows = index.Index(disk, Path("/a1"), label="a1")
    rows.open()
    disk.room_bytes = 0
    with mock.patch.object(LossyFile, "close") as close:
        assert (rows.truncate_prefix(0, 0), close.call_count) == (False, 1)
    disk.room_bytes = None
    disk.sync_errors = [None, OSError(errno.ENOSPC, "the directory is not synced")]
    with pytest.raises(LogFullError):  # the old file is already replaced
        rows.truncate_prefix(0, 0)


@pytest.mark.parametrize(("free_bytes", "later_s"), [(1 << 29, 0.0), (1 << 39, 2 * PLENTY_S)], ids=["little", "plenty"])
def test_a_node_notices_that_its_disk_has_filled_up(
    free_bytes: int, later_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = StillClock()
    free = [0, free_bytes]
    monkeypatch.setattr("sixfold_functions.volume.nodes.disk.disk_usage", lambda _: (free.pop(), 1 << 40))
    space = FreeSpace(Path("a1"), "a1", clock)
    assert space.has_space_for(batch(1, 1))
    clock.seconds += later_s
    assert not space.has_space_for(batch(2, 2))


def world() -> tuple[World, Writer]:
    simulated = World(5)
    writer = Writer(simulated, "w")
    stabilize(simulated, writer)
    return simulated, writer


def test_what_is_written_to_a_file_without_a_name_is_not_acknowledged(tmp_path: Path) -> None:
    node_log = open_log(OsDisk(), directory=tmp_path / "a1")
    write(node_log, 1)
    node_log.path(1).unlink()
    with pytest.raises(LogFailedError, match="the file was deleted while it was being written"):
        write(node_log, 2)
    node_log.close()


def test_a_batch_of_records_costs_one_fsync_and_gives_one_acknowledgement() -> None:
    simulated, writer = world()
    for _ in range(7):
        writer.append()
    before = simulated.disks["a1"].syncs
    ack_count = len(simulated.acks)
    simulated.deliver("a1")
    assert simulated.disks["a1"].syncs == before + 1
    assert len(simulated.acks) == ack_count + 1
    assert simulated.acks[-1].complete_lsn == 7


def test_a_directory_belongs_to_one_process() -> None:
    simulated, _ = world()
    with pytest.raises(NodeLockedError, match="another process uses /volume/a1"):
        simulated.start("a1")


def test_rubbish_in_the_partition_does_not_stop_a_node() -> None:
    simulated, writer = world()
    for value in (None, b"", b"\0\0\0\0\1rubbish"):
        simulated.partitions["a1"].append(
            Record(
                "volume.redo", 0, len(simulated.partitions["a1"]), 0, None, value, [("ce_type", b"volume.redo.batch")]
            )
        )
    writer.append()
    simulated.deliver("a1")
    assert simulated.acks[-1].complete_lsn == 1


def test_frames_of_every_kind_are_read_back() -> None:
    entries = [frames.FrameEntry(kind, 7, bytes(range(kind))) for kind in frames.EntryKind]
    data = frames.encode(3, entries)
    frame = frames.decode(data)
    assert frame is not None
    assert (frame.sequence, frame.entries, frame.size) == (3, entries, len(data))
    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 1
        assert frames.decode(bytes(damaged)) is None


def build_world(appends: int = 150) -> World:
    return simulated_nodes.build_world(appends, size=SEGMENT_BYTES)


def node_snapshot(world: World, node: str = "a1") -> tuple[object, list[index.IndexRow], int]:
    """All that a node knows, without what differs from start to start and what is only hearsay.

    The index rows of deleted segments do not count, because they are removed later, many at once.
    """
    storage_node = world.nodes[node]
    state = storage_node.acceptor.state()
    state = msgspec.structs.replace(state, incarnation=0, prefix=msgspec.structs.replace(state.prefix, seen_lsn=0))
    return (
        (state, storage_node.acceptor.membership, storage_node.compacted_lsn),
        list(storage_node._index.between(storage_node.compacted_lsn + 1, 1 << 40)),
        storage_node.position,
    )


def frame_boundaries(world: World, number: int) -> tuple[Path, list[int]]:
    """A segment of node a1, and where its frames start and end."""
    path = world.disks["a1"].segments()[number]
    return path, boundaries(world.disks["a1"].open(path).read_at(0, 1 << 30))


@pytest.mark.parametrize("seed", seeds(3))
def test_a_start_reads_the_newest_segment_only_even_after_a_loss_of_power(seed: int) -> None:
    record_count = 150 + seed % 50
    world = build_world(record_count)
    disk = world.disks["a1"]
    assert len(disk.segments()) > 10
    world.nodes["a1"].close()
    disk.lose_power(random.Random(seed))
    before = disk.read_bytes
    world.start("a1")
    assert disk.read_bytes - before < 4 * SEGMENT_BYTES
    assert payloads(world) == payloads(world, "b1")
    assert len(payloads(world)) == record_count


@pytest.mark.parametrize("seed", [*seeds(5), 290282886, 453810309])
def test_a_node_from_its_checkpoint_is_the_same_as_one_from_its_whole_log(seed: int) -> None:
    """Whatever happened to it. Only after a repair may it refuse to start without its index."""
    simulation = Simulation(Plan(seed, steps=400))
    simulation.run()
    world = simulation.world
    for node in sorted(world.nodes.keys() - world.flipped):
        restart(world, node)
        from_checkpoint = node_snapshot(world, node)
        try:
            restart(world, node, lost="index")
        except LogDamagedError as error:
            if node not in world.repaired or "cannot be rebuilt" not in str(error):
                raise
        else:
            assert node_snapshot(world, node) == from_checkpoint


def test_a_checkpoint_of_another_version_is_skipped_unless_the_log_begins_with_it() -> None:
    world = build_world(30)
    with mock.patch.object(world.nodes["a1"]._log, "_checkpoint", return_value=b"{}"):
        world.nodes["a1"]._log.roll()
    restart(world)
    assert payloads(world) == payloads(world, "b1")
    world.nodes["a1"]._log_start.advance(world.nodes["a1"]._log.newest, 30)
    with pytest.raises(LogDamagedError, match="a checkpoint that another version"):
        restart(world)


def test_a_sealed_segment_that_lost_its_end_stops_the_node() -> None:
    world = build_world()
    world.nodes["a1"].close()
    path, starts = frame_boundaries(world, 4)
    for size in (starts[-1] - 1, starts[-1] - 41, starts[-1] - 60, starts[-1] - 300, starts[3], starts[2]):
        disk = deepcopy(world.disks["a1"])
        disk.cut(path, size)
        message = "the end of this file is missing" if size in starts else r"00000005\.seg.*move /volume/a1 away"
        with pytest.raises(LogDamagedError, match=message):
            list(log(disk).replay())


def test_damage_in_a_sealed_segment_is_an_error_to_its_readers_and_does_not_stop_the_node() -> None:
    world = build_world()
    path, starts = frame_boundaries(world, 4)
    world.disks["a1"].damage(path, starts[-4] + 50)  # the last is the seal
    restart(world)
    with pytest.raises(LogDamagedError, match=r"00000005\.seg: the frame at byte \d+ is damaged"):
        payloads(world)
    assert payloads(world, "a1", 120) == payloads(world, "b1", 120)


def test_a_damaged_index_is_named_and_rebuilt_if_it_is_missing() -> None:
    world = build_world()
    disk = world.disks["a1"]
    restart(world)
    disk.damage(A1 / "index", 100 * index.ROW_BYTES + 3)
    with pytest.raises(LogDamagedError, match=r"/volume/a1/index is damaged.*delete this file and start node a1"):
        payloads(world, "a1", 100)
    assert "index is damaged" in world.request("a1", 101, 1).error, "a peer that asks for batches is told so"
    for lose in (lambda path: disk.damage(path, disk.size(path) - 1), lambda path: disk.cut(path, 500), disk.remove):
        world.nodes["a1"].close()
        lose(A1 / "index")
        world.start("a1")
        assert payloads(world, "a1", 100) == payloads(world, "b1", 100)


def test_a_node_has_few_files_open_and_little_in_memory(tmp_path: Path) -> None:
    world = build_world(10)
    storage_node = StorageNode(
        OsDisk(), tmp_path, volume="default", name="a1", registry=REGISTRY, segment_bytes_max=1500
    )
    storage_node.open(1)
    world.nodes["a1"] = storage_node
    simulated_nodes.append(world, 400, "again", records=4)
    assert len(list(tmp_path.glob("*.seg"))) > 40
    assert len(payloads(world)) == 10 + 4 * 400
    links = [os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")]
    assert len([link for link in links if link.startswith(str(tmp_path))]) <= OPEN_MAX + 3
    assert len(storage_node.acceptor.state().prefix.entries) <= 2
    assert len(storage_node._index._tail) <= index.TAIL_ROWS_MAX
    storage_node.close()


def read_back(world: World) -> Scrub:
    scrub = Scrub(world.nodes["a1"].create_segment_repair(), ScrubPosition())
    for _ in scrub.iter_steps():
        pass
    return scrub


def repair_range(world: World, damage: CorruptRange) -> None:
    for _ in maintenance.repair_steps(world, world.nodes["a1"].create_segment_repair(), damage, "a1", placement.NODES):
        pass


def test_an_intact_log_has_nothing_to_repair() -> None:
    world = build_world()
    repair = world.nodes["a1"].create_segment_repair()
    scrub = Scrub(repair, ScrubPosition())
    total = scrub.count_remaining_bytes()
    assert sum(scrub.iter_steps()) == total
    assert (scrub.damages, scrub.wrong_rows) == ([], [])
    assert scrub.position.segment == repair.log.newest + 1
    assert scrub.position.row == len(repair.rows)
    save_position(repair, scrub.position)
    assert load_position(repair) == scrub.position
    world.disks["a1"].cut(A1 / FILE, 3)
    assert load_position(repair) == ScrubPosition()


@pytest.mark.parametrize("seed", seeds(3))
def test_damage_anywhere_in_a_full_segment_is_found_and_repaired_in_place(seed: int) -> None:
    """A flipped bit, or several frames in a row, up to the segment's end."""
    rng = random.Random(seed)
    world = build_world()
    before = node_snapshot(world)
    disk = world.disks["a1"]
    path, starts = frame_boundaries(world, rng.randrange(1, len(disk.segments()) - 1))
    first = rng.randrange(1, len(starts) - 1)
    last = (first + 1, rng.randrange(first + 1, len(starts)), len(starts) - 1)[seed % 3]
    several = range(starts[first], starts[last], 3)
    for position in several if seed % 3 else [rng.choice(several)]:
        disk.damage(path, position)
    (damage,) = read_back(world).damages
    assert (damage.start, damage.end) == (starts[first], starts[last])
    repair_range(world, damage)
    scrub = read_back(world)
    assert (scrub.damages, scrub.wrong_rows) == ([], [])
    is_single_frame = last == first + 1  # what several frames held goes into the first of them
    assert not is_single_frame or frame_boundaries(world, int(path.stem) - 1) == (path, starts)
    for lost in ("", "index"):
        assert payloads(world) == payloads(world, "b1")
        restart(world, lost=lost)
        assert not is_single_frame or node_snapshot(world)[1:] == before[1:]
    assert payloads(world) == payloads(world, "b1")


def build_damaged_world() -> tuple[World, CorruptRange]:
    """A node with one damaged frame."""
    world = build_world()
    path, starts = frame_boundaries(world, 5)
    world.disks["a1"].damage(path, starts[6] + 30)
    (damage,) = read_back(world).damages
    return world, damage


@pytest.mark.parametrize("whole", [False, True])
def test_a_loss_of_power_while_a_segment_is_repaired_leaves_it_as_it_was(whole: bool) -> None:
    world, damage = build_damaged_world()
    if whole:
        repair_range(world, damage)
    else:
        next(maintenance.repair_steps(world, world.nodes["a1"].create_segment_repair(), damage, "a1", placement.NODES))
    world.lose_power("a1")
    world.start("a1")
    world.nodes["a1"].create_segment_repair().remove_temporary_files()
    assert [name for name in world.disks["a1"].names(A1) if name.endswith(segment_repair.TEMP_SUFFIX)] == []
    if not whole:
        assert read_back(world).damages == [damage]
        repair_range(world, damage)
    assert read_back(world).damages == []
    assert payloads(world) == payloads(world, "b1")


def test_a_batch_of_another_history_is_not_taken() -> None:
    world, damage = build_damaged_world()
    repair = world.nodes["a1"].create_segment_repair()
    (missing,) = [missing_batch for step in repair.iter_missing_batches(damage) for missing_batch in step]
    reply = world.request("b1", missing.first_lsn, 1)
    (batch,) = world.nodes["b1"].decode_batches(reply)
    assert repair.is_same_batch(missing, reply, batch)
    replace = msgspec.structs.replace
    assert not repair.is_same_batch(missing, reply, replace(batch, payloads=[*batch.payloads, b"more"]))
    assert not repair.is_same_batch(missing, reply, replace(batch, backlink_epoch=batch.backlink_epoch + 1))
    assert not repair.is_same_batch(missing, reply, replace(batch, origin_epoch=batch.origin_epoch + 1))
    behind = replace(reply, status=replace(reply.status, commit_lsn=missing.last_lsn - 1))
    assert not repair.is_same_batch(missing, behind, batch)


def test_index_rows_that_are_damaged_or_point_to_another_batch_are_rewritten() -> None:
    world = build_world()
    restart(world)
    repair = world.nodes["a1"].create_segment_repair()
    before = node_snapshot(world)[1]
    repair.rows.sync()
    damaged = [0, 70, 71, 72, len(before) - 1]
    for number in damaged:
        world.disks["a1"].damage(A1 / "index", number * index.ROW_BYTES + 3)
    repair.rows.repair(50, msgspec.structs.replace(before[50], location=before[51].location))
    scrub = read_back(world)
    assert scrub.wrong_rows == sorted([50, *damaged])
    list(repair_rows(repair, scrub.wrong_rows))
    assert (scrub.wrong_rows, read_back(world).wrong_rows, node_snapshot(world)[1]) == ([], [], before)


def test_a_segment_whose_start_is_damaged_is_repaired() -> None:
    world = build_world()
    world.disks["a1"].damage(world.disks["a1"].segments()[5], 30)
    damage = read_back(world).damages[0]
    assert damage.start == 0
    repair_range(world, damage)
    assert read_back(world).damages == []
    restart(world)
    assert payloads(world) == payloads(world, "b1")


def test_rows_that_point_into_known_damage_are_not_taken_for_wrong() -> None:
    world, _ = build_damaged_world()
    scrubber = Scrubber(world.nodes["a1"], mock.Mock(), registry=REGISTRY, clock=StillClock(), report=mock.AsyncMock())
    scrub = Scrub(world.nodes["a1"].create_segment_repair(), ScrubPosition())
    for _ in scrub.iter_steps():
        scrubber._record_damage(scrub)  # as in the background
    assert scrubber.damaged == 1


def test_segments_may_be_deleted_during_a_repair() -> None:
    world, damage = build_damaged_world()
    repair = world.nodes["a1"].create_segment_repair()
    wrong = [140]
    repair.rows.sync()
    steps = repair_rows(repair, wrong)
    next(steps)
    repair.log.delete_before(damage.segment + 1)
    list(steps)
    assert wrong == []
    with pytest.raises(RepairFailedError, match="was deleted"):
        repair.build_replacement(damage, {})
